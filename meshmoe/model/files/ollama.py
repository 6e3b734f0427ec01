"""Finds the models that Ollama has downloaded. Its files are only ever read.

Ollama keeps a manifest for each name in ``manifests-v2/HOST/NAMESPACE/MODEL/TAG``, or before version 0.40 in
``manifests/``. That lists layers, which are the files ``blobs/sha256-DIGEST``, and one of them is the GGUF file. A name
may instead have a list of manifests, one for each of Ollama's runners. This module does not import torch.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from hashlib import sha256
from pathlib import Path

import msgspec

from meshmoe.chat.defaults import Modelfile
from meshmoe.core.errors import CheckpointError
from meshmoe.core.files import at_home, decode_text, path_setting
from meshmoe.core.nesting import parse_json
from meshmoe.model.files.local import origin_of, weight_files
from meshmoe.model.files.names import HubName, short_name_of

logger = logging.getLogger(__name__)

_DEFAULT_DIRS = ("~/.ollama/models", "/usr/share/ollama/.ollama/models")
"""Where Ollama keeps its models when the user runs it, and when its Linux service does."""

REGISTRY_VARIABLE = "MESHMOE_OLLAMA_REGISTRY"
"""Has the URL of a mirror of Ollama's registry, or ``off``."""

_LIBRARY_HOSTS = ("registry.ollama.ai", "ollama.com")

COMMIT_CHARS = 40
"""How much of a manifest's SHA-256 is its model's commit."""

SMALL_BYTES_MAX = 1 << 20
"""The largest manifest, and the largest layer of a Modelfile."""

MODELFILE_LAYERS = ("template", "system", "params", "messages")
"""The kinds of layers that `Modelfile` has, in its order."""

_DAMAGED = (OSError, ValueError, msgspec.MsgspecError)
"""What reading a missing or damaged file raises."""

_RUNNER_RANKS = {"llamacpp": 0, "ggml": 1}
"""The order in which Ollama chooses from a list. It converts its older files to llama.cpp's layout, and keeps both."""

_INTERNAL_NAME = re.compile(r"(?:llamacpp|ggml|mlx):[0-9a-f]{64}")
"""Matches the names that keep an older Ollama from deleting a converted file."""


class _Layer(msgspec.Struct, rename="camel"):
    media_type: str
    digest: str


class _Variant(msgspec.Struct):
    digest: str = ""
    runner: str = ""


class _Manifest(msgspec.Struct):
    layers: list[_Layer] | None = None
    config: _Layer | None = None
    manifests: list[_Variant] | None = None


class _Config(msgspec.Struct):
    model_family: str = ""
    renderer: str = ""


def is_registry_off() -> bool:
    """Return whether the user has turned Ollama's registry off, so that none of its names is looked up."""
    return os.environ.get(REGISTRY_VARIABLE, "").strip().lower() == "off"


def ollama_dirs() -> tuple[Path, ...]:
    """Return where to look: in the setting ``ollama-models``, or else ``$OLLAMA_MODELS``, or else the usual places."""
    if (chosen := path_setting("ollama-models")) is not None:
        return (chosen,)
    named = os.environ.get("OLLAMA_MODELS", "").strip()
    return tuple(at_home(place).absolute() for place in ((named,) if named else _DEFAULT_DIRS))


def ollama_models(directories: Iterable[Path]) -> dict[str, Path]:
    """Return the GGUF files of Ollama's complete models, by the names that ``ollama list`` shows.

    A model whose manifest is damaged is left out, with one warning.
    """
    found: dict[str, Path] = {}
    for directory in directories:
        with suppress(OSError):  # it may belong to another user
            for name, path in manifests_in(directory).items():
                if (blob := _preferred_weights(name, path, directory)) is not None:
                    found.setdefault(name, blob)
    return found


def _preferred_weights(name: str, path: Path, directory: Path) -> Path | None:
    try:
        return next(iter(_by_weights(path, directory)), None)
    except OSError:  # it has just been removed, or belongs to another user
        return None
    except _DAMAGED as error:
        _warn_once(f"Ollama's {name} is left out, because {path} is damaged ({error}): run `ollama pull {name}`")
        return None


@lru_cache(maxsize=256)  # a node lists the models again and again
def _warn_once(text: str) -> None:
    logger.warning("%s", text)


def read_modelfile(name: str, weights: Path, named_files: Mapping[str, Path] | None = None) -> Modelfile:
    """Read the other layers of one of `ollama_models`. ``named_files`` spares listing its store's manifests again.

    Raises:
        CheckpointError: A layer is missing or damaged.
    """
    directory = weights.parent.parent
    try:
        path = (named_files or manifests_in(directory)).get(name)
        if path is None:
            raise FileNotFoundError(f"{directory} has no manifest for it")
        manifests = _by_weights(path, directory)
        manifest = manifests.get(weights) or next(iter(manifests.values()), None) or _read_manifest(path)
        layers = {layer.media_type.rpartition(".")[2]: layer for layer in manifest.layers or ()}
        texts = [_text_of(layers.get(kind), directory) for kind in MODELFILE_LAYERS]
        config = _Config()
        with suppress(FileNotFoundError):
            config = parse_json(_text_of(manifest.config, directory) or "{}", _Config)
    except _DAMAGED as error:
        raise CheckpointError(f"Ollama's {name} is damaged ({error}): run `ollama pull {name}`") from None
    return _modelfile(name, config, texts)


def _modelfile(name: str, config: _Config, texts: Iterable[str]) -> Modelfile:
    template, system, parameters, messages = texts
    return Modelfile(name, config.model_family, config.renderer, template, system, parameters, messages)


def layers_of(name: str, weights: Path) -> tuple[str, dict[str, Path]]:
    """Return the commit of one of `ollama_models`, and the files that a pull would get by their kinds, weights first.

    Raises:
        CheckpointError: Its manifest is damaged or gone.
    """
    directory = weights.parent.parent
    try:
        path = manifests_in(directory)[name]
        manifest = _by_weights(path, directory)[weights]
        layers = {layer.media_type.rpartition(".")[2]: layer for layer in manifest.layers or ()}
        layers |= {} if manifest.config is None else {"config": manifest.config}
        kinds = [kind for kind in ("model", "projector", *MODELFILE_LAYERS, "config", "license") if kind in layers]
        commit = sha256(_read_small(path)).hexdigest()[:COMMIT_CHARS]
        return commit, {kind: _blob(layers[kind].digest, directory) for kind in kinds}
    except (*_DAMAGED, KeyError) as error:
        raise CheckpointError(f"Ollama's {name} is damaged ({error}): run `ollama pull {name}`") from None


def projector_of(weights: Path) -> Path | None:
    """Return the vision encoder that a manifest lists beside one of `ollama_models`. None for any other file."""
    directory = weights.parent.parent
    if weights.parent.name != "blobs" or not weights.name.startswith("sha256-"):
        return None
    for path in manifests_in(directory).values():
        with suppress(*_DAMAGED, KeyError):
            for layer in _by_weights(path, directory)[weights].layers or ():
                if layer.media_type.endswith(".projector"):
                    return _blob(layer.digest, directory)
    return None


def modelfile_beside(weights: Path) -> Modelfile | None:
    """Read the layers that were pulled from the registry with a GGUF file. Returns None for any other file.

    They are the files ``STEM.template``, ``STEM.config`` and so on, which the user may edit or delete.

    Raises:
        CheckpointError: One of them is damaged.
    """
    paths = [weights.with_suffix(f".{kind}") for kind in ("config", *MODELFILE_LAYERS)]
    origin = origin_of(weights.parent)
    if origin is None or not origin.is_in_library or not any(path.exists() for path in paths):
        return None
    try:
        config_text, *texts = (decode_text(_read_small(path)) if path.exists() else "" for path in paths)
        config = parse_json(config_text or "{}", _Config)
    except _DAMAGED as error:
        raise CheckpointError(f"a file beside {weights} is damaged ({error}): delete it, and pull again") from None
    name = short_name_of(HubName(origin.repository, origin.tag))
    return _modelfile(name, config, texts)


def license_of(name: str, model: Path) -> str:
    """Return the licenses of one of `ollama_models`, or of a model that was pulled from the registry. Blocks."""
    with suppress(*_DAMAGED, KeyError):
        if model.parent.name != "blobs":
            paths = (file.with_suffix(".license") for file in weight_files(model))
            return "".join(decode_text(_read_small(path)) for path in paths if path.exists())
        directory = model.parent.parent
        layers = _by_weights(manifests_in(directory)[name], directory)[model].layers or ()
        return "\n".join(_text_of(layer, directory) for layer in layers if layer.media_type.endswith(".license"))
    return ""


def runner_rank(runner: str) -> int:
    """Return the place of a manifest in the order of preference, given its runner."""
    return _RUNNER_RANKS.get(runner, len(_RUNNER_RANKS))


def _text_of(layer: _Layer | None, directory: Path) -> str:
    if layer is None:
        return ""
    return _read_small(_blob(layer.digest, directory)).decode()  # text mode would change the line endings


def _blob(digest: str, directory: Path) -> Path:
    name = digest.replace(":", "-")
    if not re.fullmatch(r"sha256-[0-9a-f]+", name):
        raise ValueError(f"{name[:80]!r} is not a digest")
    return directory / "blobs" / name


def _read_small(path: Path) -> bytes:
    if path.stat().st_size > SMALL_BYTES_MAX or not path.is_file():
        raise ValueError(f"{path.name[:80]!r} is not a small file")
    return path.read_bytes()


def _read_manifest(path: Path) -> _Manifest:
    return parse_json(_read_small(path), _Manifest)


def manifests_in(directory: Path) -> dict[str, Path]:
    """Return the manifest or the list of each name. Names ignore letter case, and the newer layout comes first."""
    found: dict[str, tuple[str, Path]] = {}
    for layout in ("manifests-v2", "manifests"):
        for path in sorted(directory.glob(f"{layout}/*/*/*/*")):
            if path.name.startswith("."):  # No tag begins so, but a file manager's own files do.
                continue
            name = _name_of(path)
            if name.isprintable() and not _INTERNAL_NAME.fullmatch(name) and os.path.isfile(path):  # noqa: PTH113
                found.setdefault(name.lower(), (name, path))
    return dict(sorted(found.values()))


def _name_of(manifest: Path) -> str:
    host, namespace, model, tag = manifest.parts[-4:]
    if host not in _LIBRARY_HOSTS:
        return f"{host.replace('%3A', ':')}/{namespace}/{model}:{tag}"
    return f"{model}:{tag}" if namespace == "library" else f"{namespace}/{model}:{tag}"


def _by_weights(path: Path, directory: Path) -> dict[Path, _Manifest]:
    """Return the usable manifests of a name by their GGUF files, with the preferred one first."""
    named = _read_manifest(path)
    manifests = [named]
    for variant in sorted(named.manifests or (), key=lambda one: runner_rank(one.runner)):
        with suppress(*_DAMAGED):  # a pull gets the files of only one runner
            manifests.append(_read_manifest(_blob(variant.digest, directory)))
    found: dict[Path, _Manifest] = {}
    for manifest in manifests:
        if (blob := _weights_of(manifest, directory)) is not None:
            found.setdefault(blob, manifest)
    return found


def _weights_of(manifest: _Manifest, directory: Path) -> Path | None:
    """Return a model's GGUF file. None for a cloud model, an unfinished download, or one that needs an adapter too."""
    layers = manifest.layers or []
    kinds = [layer.media_type.removeprefix("application/vnd.ollama.image.") for layer in layers]
    if kinds.count("model") != 1 or "adapter" in kinds:
        return None
    blob = _blob(layers[kinds.index("model")].digest, directory)
    return blob if blob.is_file() else None
