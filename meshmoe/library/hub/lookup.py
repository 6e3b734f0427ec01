"""Finds out which files of a model on a Hugging Face hub or in Ollama's registry must be downloaded.

The configuration comes first, so that an unsupported model is refused before gigabytes are transferred. Only the files
that a node uses are chosen, since repositories often hold the same weights in several formats.
"""

from __future__ import annotations

import io
import logging
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path, PurePosixPath
from typing import Any

from huggingface_hub import HfApi, ModelInfo

from meshmoe.core.errors import CheckpointError, ConfigError, UnknownModelError
from meshmoe.encoders.embedding_files.directory import check_settings, files_to_download
from meshmoe.library.hub.client import (
    PROXY_ADVICE,
    RangeReader,
    RevisionGoneError,
    translate_errors,
    use_patient_client,
)
from meshmoe.library.hub.registry import look_up_blob, look_up_in_registry
from meshmoe.library.hub.remote import ASKED_MAX, SMALL_FILES, HubFile, HubModel
from meshmoe.library.hub.resuming import fetch_one
from meshmoe.library.hub.reuse import Stock
from meshmoe.model.architecture import Architecture
from meshmoe.model.checkpoint import is_assistant
from meshmoe.model.config_file import load_config
from meshmoe.model.files import local, ownership
from meshmoe.model.files.names import (
    INDEX_FILE,
    NO_MODEL,
    PICKLE_FILE,
    SINGLE_FILE,
    AmbiguousModelError,
    HubName,
    choose_entry,
    choose_gguf,
    choose_mmproj,
    choose_mtp,
    choose_safetensors,
    is_index,
    is_mmproj,
    is_pickled,
    parse_hub_name,
    stem_of,
)
from meshmoe.model.gguf.files import read_header
from meshmoe.model.kinds import MODULES_FILE, kind_of_directory

logger = logging.getLogger(__name__)

_HEADER_STEP_BYTES = 2 << 20
"""How much of a header is requested at a time, when no weights are needed."""

_WITHOUT_MTP = ("deepseek4", "glm5-next", "mimo2", "nemotron_h_moe", "step35")
"""GGUF architectures that are published with an MTP layer that `meshmoe.model.mtp` cannot build."""


def look_up(name: str, revision: str | None, directory: Path, stock: Stock | None = None) -> HubModel:
    """Download a model's configuration and determine which other files it needs.

    Args:
        name: A name or URL that `parse_hub_name` accepts.
        revision: A branch, git tag or commit. None for the one in the name, or else the main branch.
        directory: Where the model will be stored.
        stock: See `HubModel`.

    Raises:
        CheckpointError: The model does not exist or is not supported, the name is ambiguous, or a file of the
            user's is in the way.
        ConfigError: The name specifies a different revision.
    """
    use_patient_client()
    wanted = parse_hub_name(name) or HubName(name)
    if revision and wanted.revision not in ("", revision):
        raise ConfigError(f"--revision {revision} contradicts the revision in {name}: give only one")
    with translate_errors(wanted.repository):
        if wanted.is_in_library:
            found = look_up_in_registry(replace(wanted, revision=revision or wanted.revision))
            return replace(found, requested=str(wanted), stock=stock or Stock(), is_public=True)
        info = _model_info(wanted.repository, revision or wanted.revision or None)
        files = {
            file.rfilename: HubFile(
                file.rfilename, file.size or 0, str(file.lfs.sha256 if file.lfs is not None else file.blob_id or "")
            )
            for file in info.siblings or ()
        }
        reader = RangeReader(str(info.id), str(info.sha))
        reader.listed_bytes = {file.name: file.size_bytes for file in files.values()}
        stock = stock or Stock()
        ownership.adopt(directory, wanted)
        if wanted.tag or not (_is_safetensors(files) or is_pickled(files)):
            found = _gguf_model(reader, files, wanted.tag)
        else:
            found = _safetensors_model(reader, files, directory, stock)
        return replace(found, requested=str(wanted), stock=stock, is_public=not (info.private or info.gated))


def look_up_again(origin: str, name: str, weights_digest: bytes, directory: Path) -> HubModel:
    """Look up the weights of ``origin``, even if the hub no longer has that commit. Raises as `look_up`.

    Ollama's registry forgets a manifest when its tag moves on, and Hugging Face forgets commits that are squashed. The
    other files may then be those of a later revision, or missing.

    Args:
        origin: ``owner/name[:tag]@commit``.
        name: The model's name in the catalog, which says from which branch it is.
        weights_digest: `FileDigests.weights`. If that is empty, the caller must verify what it reads.
        directory: As for `look_up`.
    """
    try:
        return look_up(origin, None, directory)
    except (RevisionGoneError, UnknownModelError) as error:
        pinned = parse_hub_name(origin) or HubName(origin)
        if pinned.is_in_library and weights_digest:
            with translate_errors(pinned.repository):
                return look_up_blob(pinned, weights_digest.hex())
        branch = (parse_hub_name(name) or HubName(name)).revision
        found = look_up(str(replace(pinned, revision=branch)), None, directory)
        if weights_digest not in (b"", found.digests.weights):
            raise CheckpointError(f"the hub no longer has the weights of {origin}") from error
        return found


def _model_info(repository: str, revision: str | None) -> ModelInfo:
    try:
        return HfApi().model_info(repository, revision=revision, files_metadata=True)
    except (KeyError, TypeError, UnicodeError):  # huggingface_hub does not validate the response
        raise CheckpointError(
            f"{repository} cannot be fetched now: the hub's answer does not describe a model: {PROXY_ADVICE}"
        ) from None


def _is_safetensors(files: Collection[str]) -> bool:
    """Return whether a repository's model is a safetensors checkpoint. Beside GGUF files, it needs the usual names."""
    weights = [file for file in files if file.endswith(".safetensors") and "/" not in file]
    if any(file == SINGLE_FILE or file.startswith("model-") for file in weights):
        return True
    if any(file.lower().endswith(".gguf") for file in files):
        return False
    return INDEX_FILE in files or (bool(weights) and "config.json" in files)


def _safetensors_model(reader: RangeReader, files: dict[str, HubFile], directory: Path, stock: Stock) -> HubModel:
    if "config.json" not in files:
        raise CheckpointError(f"{reader.name} has no config.json: it is not a checkpoint in Hugging Face's layout")
    work = local.download_dir(directory)

    def obtain(file: HubFile) -> None:
        stocks = (Stock([directory / file.local]), stock)
        if not any(one.supply(work / file.local, file.size_bytes, file.digest) for one in stocks):
            fetch_one(reader, file, work)

    obtain(files["config.json"])
    steps = files_to_download(files)
    if steps:
        obtain(files[MODULES_FILE])
    if kind_of_directory(work) == "generate":
        if not is_assistant(work):
            Architecture(load_config(work), reader.name)  # raises for an unsupported model
    else:
        check_settings(work, reader.name)
    files = files | {name: replace(files[name], saved_as=flat) for name, flat in steps.items()}
    wanted = [file for file in files if file in SMALL_FILES and file != "config.json"] + list(steps)
    entry = choose_entry(files, local.configured_weights(work))
    if is_index(entry):
        obtain(files[entry])
        wanted.append(entry)
    stored = [file for file in files if file.endswith(".safetensors")]
    weights = choose_safetensors(reader.name, stored, local.indexed_shards(work, entry), entry)
    if is_pickled(files) and kind_of_directory(work) != "generate":
        weights = [PICKLE_FILE]
    if not weights:
        raise CheckpointError(f"{reader.name} has neither {INDEX_FILE} nor a complete set of shards")
    return replace(_chosen(reader, files, wanted + weights), config_digest=files["config.json"].digest)


def _gguf_model(reader: RangeReader, files: dict[str, HubFile], tag: str) -> HubModel:
    shards = choose_gguf(reader.name, files, tag)
    if "/" in tag or tag.lower().endswith(".gguf"):
        tag = stem_of(shards[0])  # the form that stored origins have
    ggufs = [file for file in files if file.lower().endswith(".gguf")]
    beside = [file for file in ggufs if PurePosixPath(file).parent == PurePosixPath(shards[0]).parent]
    nearby = beside if any(map(is_mmproj, beside)) else ggufs
    others = [file for file in nearby if not NO_MODEL.search(file)]
    try:
        mmproj = choose_mmproj(shards[0], others, list(filter(is_mmproj, nearby)), published=True)
    except AmbiguousModelError as error:
        logger.warning("%s: no vision encoder is downloaded: %s", reader.name, error)
        mmproj = None
    mtp = choose_mtp(shards[0], [file for file in ggufs if not NO_MODEL.search(file)], sorted({*ggufs} - {*shards}))
    found = _chosen(reader, files, [*shards, *filter(None, (mmproj, mtp))])
    sized = {file.name: file for file in found.files}
    own = found.files[: len(shards)]
    found = replace(found, files=own, tag=tag, mmproj=sized.get(mmproj or ""))
    if mtp is None:
        return found
    if not all(_may_use_mtp_file(reader, file) for file in own):
        return replace(found, skipped_bytes=found.skipped_bytes + sized[mtp].size_bytes)
    return replace(found, mtp=sized[mtp])


def _may_use_mtp_file(reader: RangeReader, file: HubFile) -> bool:
    """Return False if the header of a GGUF file on the hub shows the MTP layer itself, or a family that uses none."""
    with io.BufferedReader(_RemoteFile(reader, file), _HEADER_STEP_BYTES) as stream:
        metadata, names = read_header(stream, file.size_bytes)
    has_layer = any(name.endswith(".nextn.eh_proj.weight") for name in names)
    return not has_layer and metadata.get("general.architecture") not in _WITHOUT_MTP


class _RemoteFile(io.RawIOBase):
    """Reads a file on the hub from its start, with one request for each call."""

    def __init__(self, reader: RangeReader, file: HubFile) -> None:
        self._reader = reader
        self._file = file
        self._position = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        out = memoryview(buffer)[: self._file.size_bytes - self._position]
        if out:
            self._reader.read_into(self._file.name, self._position, out)
        self._position += len(out)
        return len(out)


def _chosen(reader: RangeReader, files: dict[str, HubFile], wanted: Sequence[str]) -> HubModel:
    """Describe the wanted files, and request their sizes if the hub's listing omits them."""

    def sized(name: str) -> HubFile:
        file = files[name]
        return file if file.size_bytes else replace(file, size_bytes=reader.size_bytes(name))

    with ThreadPoolExecutor(ASKED_MAX) as pool:
        chosen = tuple(pool.map(sized, wanted))
    skipped_bytes = sum(file.size_bytes for name, file in files.items() if name not in {*wanted, "config.json"})
    return HubModel(reader.name, reader.commit, chosen, skipped_bytes)
