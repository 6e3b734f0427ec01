"""Describes a model on this machine for another member of the mesh, which can then take it instead of downloading it.

The description has the digests that the files had on the hub, and the names that a download gives them. So the other
machine verifies and stores them like any download. Importing this module does not import torch.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from meshmoe.core.errors import CheckpointError
from meshmoe.model.files import local, ownership
from meshmoe.model.files.names import LIBRARY_HOST, HubName, is_index, is_optional, library_file_name, parse_hub_name
from meshmoe.model.files.ollama import layers_of
from meshmoe.model.store.unit_names import MODEL_FILES, PROCESSOR_FILES

RANGE_BYTES_MAX = 8 << 20
"""The most of a file that one request reads."""

_DIGEST = r"\A(?:[0-9a-f]{40}|[0-9a-f]{64})\Z"


class OfferedFile(msgspec.Struct, frozen=True):
    """A file, with its SHA-256 or git's SHA-1. Its name can neither leave a directory nor be one of our records."""

    name: Annotated[str, Meta(pattern=r"\A\w[^/\\:\x00-\x1f]{0,200}\Z")]
    size_bytes: Annotated[int, Meta(ge=0, lt=1 << 50)]
    digest: Annotated[str, Meta(pattern=_DIGEST)]


class Offer(msgspec.Struct, frozen=True):
    """A model that a member has.

    Attributes:
        origin: ``owner/name[:tag]@commit``.
        files: All its files. Those of a GGUF model begin with its first one.
        node: The member, which the receiving node fills in.
    """

    origin: Annotated[str, Meta(max_length=400)]
    files: Annotated[list[OfferedFile], Meta(min_length=1, max_length=4096)]
    node: str = ""


class OwnOffer(NamedTuple):
    """An offer of this machine, and the path of each of its files."""

    offer: Offer
    paths: dict[str, Path]


class _Source(NamedTuple):
    path: Path
    digest: str = ""


def offer_of(name: str, path: Path) -> OwnOffer:
    """Describe the model that is listed under a name: a download, or one in Ollama's store or Hugging Face's cache.

    It blocks, and reads the files whose digests are not known.

    Raises:
        CheckpointError: It is the user's own, or has been changed since its download.
        OSError: A file cannot be read.
    """
    directory = path if path.is_dir() else path.parent
    if directory.name == "blobs":
        origin, sources = _in_ollama(name, path)
    elif local.is_snapshot(directory):
        origin, sources = _in_snapshot(name, path, directory)
    else:
        origin, sources = _in_download(name, directory)
    files = [
        OfferedFile(file, source.path.stat().st_size, source.digest or ownership.file_digest(source.path))
        for file, source in sources.items()
    ]
    return OwnOffer(Offer(origin, files), {file: source.path for file, source in sources.items()})


def _in_download(name: str, directory: Path) -> tuple[str, dict[str, _Source]]:
    origin = local.origin_of(directory)
    recorded = local.read_record(directory).get(name)
    if origin is None or not recorded:
        raise CheckpointError(f"{name} has no record of its download")
    files = [file for file in recorded if (directory / file).exists() or not is_optional(file)]
    if changed := [file for file in files if not ownership.is_ours(directory / file)]:
        raise CheckpointError(f"{changed[0]} has been changed since its download")
    digests = ownership.written_digests(directory)
    return str(origin), {file: _Source(directory / file, digests[file]) for file in files}


def _in_ollama(name: str, weights: Path) -> tuple[str, dict[str, _Source]]:
    hub_name = parse_hub_name(f"{LIBRARY_HOST}/{name}")
    assert hub_name is not None
    commit, layers = layers_of(name, weights)
    sources = {
        library_file_name(hub_name, kind): _Source(blob, blob.name.removeprefix("sha256-"))
        for kind, blob in layers.items()
    }
    return str(HubName(hub_name.repository, hub_name.tag, commit)), sources


def _in_snapshot(name: str, path: Path, snapshot: Path) -> tuple[str, dict[str, _Source]]:
    from meshmoe.encoders.embedding_files.directory import files_to_download  # imports torch

    present = local.visible_files(snapshot)
    weights = [file.name for file in local.weight_files(path)]
    if weights[0].lower().endswith(".gguf"):
        others = [file for file in present if is_optional(file) and "/" not in file]
    else:
        others = [file for file in present if file in (*MODEL_FILES, *PROCESSOR_FILES) or is_index(file)]
    names = {file: file for file in (*weights, *others)} | files_to_download(present)
    sources = {}
    for file, saved_as in names.items():
        blob = (snapshot / file).resolve()  # the cache names it after its digest, where links are possible
        sources[saved_as] = _Source(blob, blob.name if re.match(_DIGEST, blob.name) else "")
    return f"{name}@{snapshot.name}", sources
