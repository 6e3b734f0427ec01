"""Finds the models that LM Studio has downloaded. Its files are only ever read.

LM Studio keeps a repository's files in ``OWNER/NAME`` below its models directory, which its settings may move. This
module does not import torch.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from meshmoe.core.errors import CheckpointError
from meshmoe.core.files import at_home, decode_text
from meshmoe.core.nesting import parse_json
from meshmoe.model.files import local
from meshmoe.model.files.names import NO_MODEL, HubName, gguf_models, parse_hub_name, quantization_of, stem_of

_HOMES = ("~/.lmstudio", "~/.cache/lm-studio")
"""Where LM Studio keeps its data, and where it did before version 0.3."""

_HOME_POINTER = "~/.lmstudio-home-pointer"


class _Settings(msgspec.Struct, rename="camel"):
    downloads_folder: str = ""


def lm_studio_dirs() -> tuple[Path, ...]:
    """Return the directories in which LM Studio may keep models."""
    homes = [at_home(home) for home in _HOMES]
    with suppress(OSError, ValueError):
        homes.insert(0, Path(decode_text(at_home(_HOME_POINTER).read_bytes()).strip()))
    found = []
    for home in homes:
        with suppress(OSError, ValueError, msgspec.MsgspecError):
            settings = parse_json(decode_text((home / "settings.json").read_bytes()), _Settings)
            found.append(at_home(settings.downloads_folder))
        found.append(home / "models")
    return tuple(dict.fromkeys(place for place in found if place.is_absolute()))


def lm_studio_models(directories: Iterable[Path]) -> dict[str, Path]:
    """Return LM Studio's complete models: GGUF files as ``OWNER/NAME:TAG``, and MLX checkpoints as ``OWNER/NAME``."""
    found: dict[str, Path] = {}
    for directory in directories:
        with suppress(OSError, ValueError):  # it may belong to another user, or be no path at all
            for repository in sorted(directory.glob("[!.]*/[!.]*")):
                with suppress(OSError, CheckpointError):
                    found = dict(_models_in(repository)) | found
    return dict(sorted(found.items()))


def _models_in(repository: Path) -> Iterator[tuple[str, Path]]:
    name = f"{repository.parent.name}/{repository.name}"
    if not repository.is_dir() or parse_hub_name(name) is None:
        return
    if local.has_safetensors(repository):
        if not local.is_unfinished(repository):
            yield name, repository
        return
    files = {file for file in local.visible_files(repository) if file.lower().endswith(".gguf")}
    models = gguf_models({file for file in files if not NO_MODEL.search(file)})
    firsts = [shards[0] for shards in models.values() if files.issuperset(shards)]
    quantizations = [quantization_of(file) for file in firsts]
    for file, quantization in zip(firsts, quantizations, strict=True):
        tag = quantization if quantization and quantizations.count(quantization) == 1 else stem_of(file)
        yield str(HubName(name, tag)), repository / file
