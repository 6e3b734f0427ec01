"""Downloads a whole model from a Hugging Face hub or from Ollama's registry.

The configuration comes first, so that an unsupported model is refused before gigabytes are transferred. After that,
only the files that a node uses are downloaded, since repositories often hold the same weights in several formats.

Downloads resume. A partial file is named after the digest of its content, and only its missing range is requested. A
finished file is recognized by its digest too, because files of other revisions often have the same size. An update
replaces the previous revision only when it is complete, and never a file of the user's: see
`meshmoe.model.files.ownership`. A file that is elsewhere on this machine is reused: see `meshmoe.library.hub.reuse`.
"""

from __future__ import annotations

import filecmp
import hashlib
import io
import logging
import shutil
import tempfile
import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path, PurePosixPath
from typing import Any, Literal

from huggingface_hub import HfApi, ModelInfo

from meshmoe.core.errors import CheckpointError, ConfigError
from meshmoe.core.system import system
from meshmoe.core.units import format_size
from meshmoe.encoders.embedding_files.description import EmbeddingModel
from meshmoe.encoders.embedding_files.directory import check_settings, files_to_download
from meshmoe.encoders.embedding_files.files import kind_of, open_embedding_model
from meshmoe.library.hub import remote
from meshmoe.library.hub.client import PROXY_ADVICE, RangeReader, translate_errors, use_patient_client
from meshmoe.library.hub.registry import look_up_in_registry
from meshmoe.library.hub.remote import ASKED_MAX, SMALL_FILES, HubFile, HubModel, hiding_path, write_heads
from meshmoe.library.hub.reuse import Stock
from meshmoe.model.architecture import Architecture
from meshmoe.model.checkpoint import Checkpoint, is_assistant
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
from meshmoe.model.store.unit_names import ORIGIN_FILE
from meshmoe.model.tokenizer import load_tokenizer
from meshmoe.native.packed_cache import free_disk_space

logger = logging.getLogger(__name__)

type Progress = Callable[[str, int, int], None]
"""Receives the current activity, the bytes done and the total bytes. May be called on any thread."""

type _OnWeights = Callable[[dict[HubFile, Path]], None]

_SPARE_BYTES = 256 << 20
"""Disk space that is left free, so that a download does not bring the machine to a halt."""

_HEADER_STEP_BYTES = 2 << 20
"""How much of a header is requested at a time, when no weights are needed."""

_SEAM_BYTES = 1 << 20
"""The end of a broken response that may be a proxy's error page instead of the file."""

_COMPARED_BYTES = 64
"""Enough to tell two files apart."""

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
            return replace(found, requested=str(wanted), stock=stock or Stock())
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
        return replace(found, requested=str(wanted), stock=stock)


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
    return _chosen(reader, files, wanted + weights)


def _gguf_model(reader: RangeReader, files: dict[str, HubFile], tag: str) -> HubModel:
    shards = choose_gguf(reader.name, files, tag)
    if "/" in tag or tag.lower().endswith(".gguf"):
        tag = stem_of(shards[0])  # the form that nodes of release 8900a2f understand in an origin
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


def fetch(
    model: HubModel,
    directory: Path,
    progress: Progress,
    on_weights: _OnWeights | None = None,
    before_replacing: Callable[[], None] = lambda: None,
) -> Checkpoint | EmbeddingModel | None:
    """Download the files that are missing, and replace any earlier revision in the directory.

    Before the weights of a first revision are downloaded, ``on_weights`` receives each file's path while it grows.
    If the download would change a model in the directory, ``before_replacing`` may raise to prevent that. It is called
    before the download, and again before the commit.

    Returns:
        The model, or None for an assistant, which can be opened only with the model that it drafts for.

    Raises:
        CheckpointError: The disk is too small, the hub is unreachable, the files are not a usable checkpoint, or one
            of them would replace a file of the user's.
    """
    name = model.requested or str(HubName(model.name, model.tag))
    with translate_errors(model.name):
        ownership.adopt(directory, parse_hub_name(name) or HubName(name))
        work = local.download_dir(directory)
        model = _keep_other_mmproj(model, name, directory)
        names = [file.local for file in model.all_files] + ([] if model.is_gguf else ["config.json"])
        stale = ownership.stale_files(directory, name, names, is_gguf=model.is_gguf)
        missing = _missing(model, directory, work, progress)
        ownership.note_verified(directory, {one.local: one.digest for one in model.all_files if one not in missing})
        staged = _drop_unneeded(names, directory, work)
        changed = [*(file.local for file in missing), *staged, *stale]
        ownership.require_ours(directory, changed)
        is_replacing = work != directory and _changes_model(directory, name, changed, is_gguf=model.is_gguf)
        if is_replacing:
            before_replacing()
        # Nothing of another revision may stay where it could look like a finished file of this one.
        for file_name in [file.local for file in missing] + (stale if work == directory else []):
            system.remove(work / file_name)
        (work / ORIGIN_FILE).write_text(model.origin, "utf-8")
        _download(model, _not_in_stock(model, missing, work, progress), directory, work, progress, on_weights)
        if work != directory and changed:
            _check_staged(model, names, directory, work)
        if is_replacing:
            before_replacing()
        ownership.commit(directory, name, names, model.origin, stale)
        for path in local.partial_files(directory):  # left by revisions that were never finished
            system.remove(path)
    return _open(model.path_in(directory))


def _changes_model(directory: Path, name: str, changed: Collection[str], *, is_gguf: bool) -> bool:
    """Return whether writing or deleting some files changes a model in a directory. Restoring a lost file does not."""
    if any((directory / file).exists() for file in changed):
        return True
    return not is_gguf and not set(changed) <= set(local.read_record(directory).get(name, ()))


def _drop_unneeded(names: Collection[str], directory: Path, work: Path) -> list[str]:
    """Delete the staged files that are another revision's or equal those in place. Returns the names of the others."""
    staged = []
    for path in sorted(work.glob("[!.]*")) if work != directory else ():
        current = directory / path.name
        if path.name in names and not (current.is_file() and filecmp.cmp(current, path, shallow=False)):
            staged.append(path.name)
        else:
            system.remove(path)
    return staged


def _not_in_stock(model: HubModel, missing: list[HubFile], work: Path, progress: Progress) -> list[HubFile]:
    """Take files from elsewhere on this machine. Returns those that must be downloaded."""
    rest = []
    for file in missing:
        if model.stock.supply(work / file.local, file.size_bytes, file.digest):
            progress("reusing files on this machine", file.size_bytes, file.size_bytes)
        else:
            rest.append(file)
    return rest


def _open(path: Path) -> Checkpoint | EmbeddingModel | None:
    if is_assistant(path):
        return None
    return Checkpoint.open(path) if kind_of(path) == "generate" else open_embedding_model(path)


def _keep_other_mmproj(model: HubModel, name: str, directory: Path) -> HubModel:
    """Save the vision encoder under the model's name if its own name is taken by another model's file."""
    mmproj = model.mmproj
    if mmproj is None or not (directory / mmproj.local).exists():
        return model
    owners = [other for other, files in local.read_record(directory).items() if mmproj.local in files]
    if owners == [name] or (mmproj.digest and _is_there(mmproj, directory, model.commit)):
        return model
    return replace(model, mmproj=replace(mmproj, saved_as=f"mmproj-{stem_of(model.files[0].name)}.gguf"))


def _missing(model: HubModel, directory: Path, work: Path, progress: Progress) -> list[HubFile]:
    """Return the files that are not finished yet. Checking the digest of a large file takes seconds."""
    missing = []
    paths = {file: _current(file.local, directory, work) for file in model.all_files}
    here_bytes = sum(path.stat().st_size for path in paths.values() if path.is_file())
    with summed("checking existing files", here_bytes, progress) as advance:
        for file, path in paths.items():
            is_there = _is_there(file, path.parent, model.commit)
            if not is_there and path.parent != directory:  # staged for another revision
                system.remove(path)
                is_there = _is_there(file, directory, model.commit)
            elif is_there and path.parent != directory:  # an earlier release may have staged it
                ownership.note_staged(path, file.digest)
            if is_there:
                advance(file.size_bytes)
            else:
                missing.append(file)
    return missing


def _current(name: str, directory: Path, work: Path) -> Path:
    """Return the path of a file: the staged one if there is one."""
    return work / name if (work / name).is_file() else directory / name


def _download(
    model: HubModel,
    missing: list[HubFile],
    directory: Path,
    work: Path,
    progress: Progress,
    on_weights: _OnWeights | None,
) -> None:
    """Download files into ``work``. The weights come last, so complete weights imply a complete model."""
    begun_bytes = sum(path.stat().st_size for file in missing if (path := _part(file, work, model.commit)).exists())
    missing_bytes = sum(file.size_bytes for file in missing) - begun_bytes
    instead = "" if work == directory else ", or delete the old revision, which is kept until the new one is complete"
    require_disk_space(model.name, directory, missing_bytes, instead)
    reader = model.reader()
    small = [file for file in missing if file.name in SMALL_FILES]
    large = sorted((file for file in missing if file not in small), key=lambda file: file in model.files)
    with summed("fetching", model.size_bytes, progress) as advance:
        advance(model.size_bytes - missing_bytes)
        for file in small:
            fetch_one(reader, file, work, advance)
        if model.is_gguf and any(file in missing for file in model.files):
            _check_gguf_heads(model, missing, reader, directory, work, advance)
        elif large and not model.is_gguf and not is_assistant(work):
            names = ["config.json", *(file.local for file in model.files if file.name in SMALL_FILES)]
            with _with_unchanged(names, directory, work):
                load_tokenizer(work)
        if large and on_weights is not None and work == directory:
            on_weights(
                {one: _part(one, work, model.commit) if one in large else work / one.local for one in model.files}
            )
        for file in large:
            try:
                with translate_errors(model.name):
                    fetch_one(reader, file, work, advance)
            except CheckpointError as error:
                if file is not model.mtp:
                    raise
                logger.warning("%s is left out, which only costs speed: %s", file.name, error)


@contextmanager
def _with_unchanged(names: Sequence[str], directory: Path, work: Path) -> Iterator[None]:
    """Make the files that an update does not change visible in the staging directory, for the duration of the block."""
    unchanged = [name for name in names if (directory / name).exists() and not (work / name).exists()]
    try:
        for name in unchanged:
            try:
                system.link_file(work / name, (directory / name).resolve())
            except OSError:  # a file system without symbolic links
                shutil.copyfile(directory / name, work / name)
        yield
    finally:
        for name in unchanged:
            system.remove(work / name)


def _check_staged(model: HubModel, names: Sequence[str], directory: Path, work: Path) -> None:
    """Open a new revision before it replaces one that works."""
    try:
        with _with_unchanged(names, directory, work):
            _open(model.path_in(work))
    except CheckpointError as error:
        raise CheckpointError(f"{model.origin} cannot be served, so {directory} is unchanged: {error}") from None


@contextmanager
def summed(what: str, total_bytes: int, progress: Progress) -> Iterator[Callable[[int], None]]:
    """Yield a thread-safe function that adds bytes to a running total and reports it to ``progress``."""
    lock = threading.Lock()
    done_bytes = 0

    def advance(more_bytes: int) -> None:
        nonlocal done_bytes
        with lock:
            done_bytes += more_bytes
            progress(what, done_bytes, total_bytes)

    yield advance


def _check_gguf_heads(
    model: HubModel,
    missing: list[HubFile],
    reader: RangeReader,
    directory: Path,
    work: Path,
    advance: Callable[[int], None],
) -> None:
    """Download the headers of a GGUF model, and refuse it if they show that it is not supported."""
    parts = {file: _part(file, work, reader.commit) for file in model.files if file in missing}
    resumed = {file: part for file, part in parts.items() if part.exists()}
    for file, part in parts.items():
        with part.open("ab") as out:
            reader.append_to(out, file.name, advance, remote.HEAD_BYTES)
    reader.copies = {file.name: parts.get(file) or _current(file.local, directory, work) for file in model.files}
    try:
        _open_heads(model, reader, work)
    except CheckpointError:
        if not resumed:
            raise
        _open_heads(model, model.reader(), work)
        for file, part in resumed.items():
            if not _begins_as_on_hub(model.reader(), file, part):  # a power cut has damaged it
                advance(-part.stat().st_size)
                system.remove(part)


def _begins_as_on_hub(reader: RangeReader, file: HubFile, part: Path) -> bool:
    head = bytearray(min(remote.HEAD_BYTES, file.size_bytes))
    reader.read_into(file.name, 0, memoryview(head))
    with part.open("rb") as ours:
        return ours.read(len(head)) == head


def _open_heads(model: HubModel, reader: RangeReader, work: Path) -> None:
    with tempfile.TemporaryDirectory(dir=work, prefix=".heads-") as made, hiding_path(Path(made), model.name):
        write_heads(model, Path(made), reader.read_into)
        _open(model.path_in(Path(made)))


def fetch_one(
    reader: RangeReader, file: HubFile, directory: Path, advance: Callable[[int], None] = lambda _: None
) -> None:
    """Download one file, resuming an earlier attempt. It gets its name only once it is verified and synced.

    ``advance`` receives the newly downloaded bytes, not those that were already on disk.

    Bytes from before the last response are given up only when they are suspect in two calls: see `_repair`.
    """
    part = _part(file, directory, reader.commit)
    suspicion = _part(replace(file, digest=f"suspect {file.digest}"), directory, reader.commit)
    with _Growing(part) as out:
        last_begin = reader.append_to(out, file.name, advance)
        if last_begin and not out.is_right(file) and _repair(last_begin, reader, file, out, advance) == "suspect":
            if suspicion.exists():
                logger.warning("%s is damaged, so its download starts over", file.name)
                last_begin = 0
                _fetch_from(0, reader, file, out, advance)
            suspicion.touch()
        if last_begin and not out.is_right(file):
            out.truncate(last_begin)
            raise CheckpointError(
                f"{reader.name}: {file.name} arrived damaged: check your proxy and try again to resume the download, "
                "or delete the download with `meshmoe rm NAME`"
            )
        suspicion.unlink(missing_ok=True)
        if not out.is_right(file):
            part.unlink()
            raise CheckpointError(
                f"{reader.name}: {file.name} arrived damaged and was deleted: the same command fetches it again"
            )
        digest = out.digest_like(file.digest)
        system.sync(out.fileno())  # or a power cut could leave a model of the right size with wrong weights
    ownership.put(part, directory / file.local, digest)


def _repair(
    last_begin: int, reader: RangeReader, file: HubFile, out: _Growing, advance: Callable[[int], None]
) -> Literal["repaired", "bad server", "suspect"]:
    """Request the last response of a damaged file again, and then the bytes just before it.

    The server is bad if it contradicts itself, or sends another file. Otherwise, the earlier bytes are suspect.
    """
    first_digest = out.sha256.digest()
    _fetch_from(last_begin, reader, file, out, advance)
    if out.sha256.digest() != first_digest:
        return "repaired" if out.is_right(file) else "bad server"
    begin = max(0, last_begin - _SEAM_BYTES)
    ours = out.between(begin, last_begin)
    theirs = bytearray(ours)
    reader.copies.pop(file.name, None)
    with suppress(CheckpointError):  # for example, the server sends only whole files
        reader.read_into(file.name, begin, memoryview(theirs))
    if theirs == ours:
        return "suspect"
    advance(-len(ours))  # Whoever hashes the growing file notices the change by this.
    out.overwrite(begin, theirs)
    advance(len(ours))
    if out.is_right(file):
        return "repaired"
    out.overwrite(begin, ours)
    start = ours[:_COMPARED_BYTES]
    return "suspect" if theirs.startswith(start) or not any(start) else "bad server"  # A power cut leaves zeros.


def _fetch_from(begin: int, reader: RangeReader, file: HubFile, out: _Growing, advance: Callable[[int], None]) -> None:
    advance(begin - out.tell())
    out.truncate(begin)
    reader.append_to(out, file.name, advance)


class _Growing(io.FileIO):
    """A file that is hashed while it is appended to, which saves reading it back from the disk."""

    def __init__(self, path: Path) -> None:
        super().__init__(path, "a+")
        self._path = path
        self._hash_all()

    def _hash_all(self) -> None:
        self.seek(0)
        self.sha256 = hashlib.file_digest(self, "sha256")

    def digest_like(self, other: str) -> str:
        """Return the digest so far: git's SHA-1 if ``other`` is one, and otherwise the SHA-256."""
        return ownership.file_digest(self._path, other) if len(other) == 40 else self.sha256.hexdigest()

    def is_right(self, file: HubFile) -> bool:
        """Return whether it has a file's digest, if that is known."""
        return file.digest in ("", self.digest_like(file.digest))

    def write(self, data: Any) -> int:
        """Append all of the data. A nearly full disk accepts only a part, and may have space again a moment later."""
        rest = memoryview(data)
        while rest:
            written = super().write(rest)
            self.sha256.update(rest[:written])
            rest = rest[written:]
        return len(data)

    def between(self, begin: int, end: int) -> bytes:
        """Read the bytes between two offsets."""
        with self._path.open("rb") as file:
            file.seek(begin)
            return file.read(end - begin)

    def overwrite(self, begin: int, data: bytes | bytearray) -> None:
        """Replace bytes that the file already has."""
        with self._path.open("r+b") as file:
            file.seek(begin)
            file.write(data)
        self._hash_all()

    def truncate(self, size: int | None = None) -> int:
        """Cut the file, and continue from its new end."""
        size_bytes = super().truncate(size)
        self._hash_all()
        return size_bytes


def _part(file: HubFile, directory: Path, commit: str) -> Path:
    """Return the path of a partial download. It depends on the content, so that revisions never mix."""
    return directory / f".{file.local}.{hashlib.sha256((file.digest or commit).encode()).hexdigest()[:16]}.part"


def _is_there(file: HubFile, directory: Path, commit: str) -> bool:
    """Return whether a directory has the finished file of this revision."""
    path = directory / file.local
    if not path.is_file() or path.stat().st_size != file.size_bytes:
        return False
    if not file.digest:  # only the commit can tell revisions apart
        with suppress(FileNotFoundError):
            return (directory / ORIGIN_FILE).read_text("utf-8", "replace").endswith(f"@{commit}")
        return True
    return ownership.file_digest(path, file.digest) == file.digest


def require_disk_space(name: str, directory: Path, needed_bytes: int, instead: str = "") -> None:
    """Check that a disk has enough free space for a download.

    Raises:
        CheckpointError: It does not. ``instead`` is appended to the advice in the message.
    """
    free_bytes = free_disk_space(directory, needed_bytes + _SPARE_BYTES)
    if needed_bytes + _SPARE_BYTES > free_bytes:
        raise CheckpointError(
            f"{name} needs {format_size(max(0, needed_bytes))} more, the disk of {directory} has "
            f"{format_size(free_bytes)} free: free some space, or choose another disk with "
            f"`meshmoe pull NAME --to DIR`{instead}"
        )
