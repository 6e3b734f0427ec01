"""Read ``config.json``, which may come from a peer: no code is run or downloaded, and sizes are bounded."""

from __future__ import annotations

import json
import re
import shutil
import tempfile
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import transformers
from huggingface_hub.errors import StrictDataclassError
from transformers.models.auto.configuration_auto import CONFIG_MAPPING

from meshmoe.core.errors import CheckpointError, brief
from meshmoe.core.files import decode_text
from meshmoe.core.nesting import NestingError, check_json
from meshmoe.model.formats import mimo
from meshmoe.model.store.unit_names import LAYERS_MAX, MODEL_FILES

_RENAMED = {"kimi_k2": "deepseek_v3", "mimo_v2": mimo.FAMILY, "minimax_m3": "minimax_m3_vl_text"}
"""Model types that are published under their own name, and the transformers type that each one is."""

_RENAMED_TYPE = re.compile(rf'("model_type"\s*:\s*")({"|".join(_RENAMED)})"')
_ROPE_BY_LAYER_TYPE = re.compile(r'"rope_scaling"(?=\s*:\s*\{\s*"(?:full|sliding)_attention")')
_NO_ROPE_SCALING = re.compile(r'"rope_scaling"(?=\s*:\s*null)')
_WITHOUT_ROPE = re.compile(r'"model_type"\s*:\s*"(?:kimi_linear|glm5_next_text|nemotron_h)"')
_TEXTS = frozenset(name for name in MODEL_FILES if name.endswith((".json", ".jinja")))

CONFIG_FILES = ("config.json", "generation_config.json")


def load_config(directory: Path) -> Any:
    """Read the ``config.json`` in a directory as a transformers configuration.

    Raises:
        CheckpointError: The file is missing or not JSON, names an unknown architecture, needs remote code, or has
            impossible values.
    """
    path = directory / "config.json"
    if not path.exists():
        raise CheckpointError(f"{directory} has no config.json: give the directory of a Hugging Face checkpoint")
    content = _json_in(path)
    family = content.get("model_type") if isinstance(content, dict) else None
    if not isinstance(family, str):
        raise CheckpointError(f"{path} names no model_type: choose a model in transformers' format")
    family = _RENAMED.get(family, family)
    if family not in CONFIG_MAPPING:
        own_code = " (it needs remote code, which is never run)" if "auto_map" in content else ""
        raise CheckpointError(
            f"{path}: transformers {transformers.__version__} does not know the architecture {family!r}{own_code}; "
            "update transformers, or choose another model"
        )
    _check_values(path, content)
    with in_utf8(directory, CONFIG_FILES) as clean:
        try:
            config = transformers.AutoConfig.from_pretrained(clean, local_files_only=True, trust_remote_code=False)
            if family == mimo.FAMILY:
                config = type(config)(**config.to_dict() | mimo.translate_config(content, str(path)))
        except CheckpointError:
            raise
        except Exception as error:  # configuration classes raise all sorts of exceptions for bad values
            raise CheckpointError(f"{path} cannot be used: {brief(error)}; fix it or download it again") from error
    # GGUF files turn these off with a 0, which transformers would take literally. The file stays as it is, because it
    # is part of the model's digest.
    for name in ("sliding_window", "final_logit_softcapping"):
        if content.get(name) == 0 and f"use_{name}" not in content:  # Qwen has a flag for it, and uses 0 itself
            with suppress(StrictDataclassError):  # Laguna's window must be a number, and only sliding layers read it
                setattr(config, name, None)
    return config


@contextmanager
def in_utf8(directory: Path, names: Collection[str] = MODEL_FILES) -> Iterator[Path]:
    """Yield a directory with the checkpoint's small files of these names, in a form that transformers can read.

    This is `directory` itself, or a temporary copy if a file is not UTF-8 or a model type or key must be renamed.
    """
    texts = {path.name: path for path in map(directory.joinpath, _TEXTS.intersection(names)) if path.is_file()}
    changed = {name: text for name, path in texts.items() if (text := _changed(path)) is not None}
    if not changed:
        yield directory
        return
    with tempfile.TemporaryDirectory(prefix="meshmoe-") as made:
        for path in map(directory.joinpath, names):
            if path.name in changed:
                (Path(made) / path.name).write_text(changed[path.name], encoding="utf-8")
            elif path.is_file():
                shutil.copyfile(path, Path(made) / path.name)
        yield Path(made)


def _changed(path: Path) -> str | None:
    """Return the text that must replace a file's content, or None if the file can be used as it is."""
    if path.name == "tokenizer.json":  # it has tens of megabytes, and whatever parses it reports invalid text
        with suppress(OSError), path.open("rb") as file:
            if json.detect_encoding(file.read(4)) == "utf-8":
                return None
    encoding, text = _text_in(path)
    if path.name == "config.json":
        renamed = _RENAMED_TYPE.sub(lambda found: f'{found[1]}{_RENAMED[found[2]]}"', text)
        renamed = _with_rope_parameters(renamed)
        return renamed if encoding != "utf-8" or renamed != text else None
    return text if encoding != "utf-8" else None


def _with_rope_parameters(text: str) -> str:
    """Rename ``rope_scaling`` in a config.json where transformers would not convert it, but warn that it is deprecated.

    The files cannot be corrected, because they are part of the model's digest.
    """
    if '"rope_parameters"' in text:
        return text
    text = _ROPE_BY_LAYER_TYPE.sub('"rope_parameters"', text)
    if _WITHOUT_ROPE.search(text):
        text = _NO_ROPE_SCALING.sub('"rope_parameters"', text)
    return text


def require_json(directory: Path) -> None:
    """Check that the checkpoint's JSON files parse. The libraries' own errors do not name the damaged file.

    Raises:
        CheckpointError: A file is not valid JSON.
    """
    for path in map(directory.joinpath, sorted(_TEXTS)):
        if path.suffix == ".json" and path.is_file():
            _json_in(path)


def _json_in(path: Path) -> Any:
    try:
        return json.loads(_text_in(path)[1])
    except ValueError as error:
        raise CheckpointError(f"{path} is not valid JSON ({brief(error)}); download it again") from error


def _text_in(path: Path) -> tuple[str, str]:
    """Return a file's encoding and text. Raises `CheckpointError`, also for JSON that is nested too deeply."""
    try:
        data = path.read_bytes()
        text = decode_text(data)
        if path.suffix == ".json":
            check_json(text)
        return json.detect_encoding(data), text
    except OSError as error:
        raise CheckpointError(f"{path} cannot be read: {error.strerror}") from error
    except NestingError as error:
        raise CheckpointError(f"{path} cannot be used ({error}); download it again") from error
    except ValueError as error:
        raise CheckpointError(f"{path} cannot be read: {error}, or download it again") from error


def _check_values(path: Path, content: dict[str, Any]) -> None:
    for key, value in _entries(content):
        if "layers" in key and isinstance(value, int) and value > LAYERS_MAX:
            raise CheckpointError(f"{path}: {key} is {value}, but no model has more than {LAYERS_MAX} layers")
        if key.endswith("_implementation") and isinstance(value, str) and not value.isidentifier():
            raise CheckpointError(f"{path}: {key} asks for {value!r}, which is remote code; remove the entry")


def _entries(content: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield all entries, including those of nested configurations."""
    for key, value in content.items():
        yield key, value
        if isinstance(value, dict):
            yield from _entries(value)
