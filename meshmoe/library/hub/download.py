"""Downloads the files that `meshmoe.library.hub.lookup` has chosen, and puts them in place of an earlier revision.

A finished file is recognized by its digest, because files of other revisions often have the same size. An update
replaces the previous revision only when it is complete, and never a file of the user's: see
`meshmoe.model.files.ownership`. A file that is elsewhere on this machine is reused: see `meshmoe.library.hub.reuse`.
"""

from __future__ import annotations

import filecmp
import logging
import shutil
import tempfile
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from meshmoe.core.errors import CheckpointError
from meshmoe.core.system import system
from meshmoe.core.units import format_size
from meshmoe.encoders.embedding_files.description import EmbeddingModel
from meshmoe.encoders.embedding_files.files import kind_of, open_embedding_model
from meshmoe.library.hub import remote
from meshmoe.library.hub.client import RangeReader, translate_errors
from meshmoe.library.hub.remote import SMALL_FILES, HubFile, HubModel, hiding_path, write_heads
from meshmoe.library.hub.resuming import fetch_one, part_path
from meshmoe.library.hub.visibility import note_visibility
from meshmoe.model.checkpoint import Checkpoint, is_assistant
from meshmoe.model.files import local, ownership
from meshmoe.model.files.names import HubName, parse_hub_name, stem_of
from meshmoe.model.store.unit_names import ORIGIN_FILE
from meshmoe.model.tokenizer import load_tokenizer
from meshmoe.native.packed_cache import free_disk_space

logger = logging.getLogger(__name__)

type Progress = Callable[[str, int, int], None]
"""Receives the current activity, the bytes done and the total bytes. May be called on any thread."""

type _OnWeights = Callable[[dict[HubFile, Path]], None]

_SPARE_BYTES = 256 << 20
"""Disk space that is left free, so that a download does not bring the machine to a halt."""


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
        note_visibility(directory, model.name, is_public=model.is_public)
        for file in model.all_files:
            require_space = partial(require_disk_space, model.name, directory, file.size_bytes)
            model.stock.separate(directory / file.local, file.digest, require_space)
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
        require_space = partial(require_disk_space, model.name, work, file.size_bytes)
        if model.stock.supply(work / file.local, file.size_bytes, file.digest, require_space):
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
    advance = _summed("checking existing files", here_bytes, progress)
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
    begun_bytes = sum(path.stat().st_size for file in missing if (path := part_path(file, work, model.commit)).exists())
    missing_bytes = sum(file.size_bytes for file in missing) - begun_bytes
    instead = "" if work == directory else ", or delete the old revision, which is kept until the new one is complete"
    require_disk_space(model.name, directory, missing_bytes, instead)
    reader = model.reader()
    small = [file for file in missing if file.name in SMALL_FILES]
    large = sorted((file for file in missing if file not in small), key=lambda file: file in model.files)
    advance = _summed("fetching", model.size_bytes, progress)
    advance(model.size_bytes - missing_bytes)
    for file in small:
        fetch_one(reader, file, work, advance)
    if model.is_gguf and any(file in missing for file in model.files):
        _check_gguf_heads(model, missing, reader, directory, work, advance)
    elif large and not model.is_gguf and not is_assistant(work):
        names = ["config.json", *(file.local for file in model.files if file.name in SMALL_FILES)]
        with linking_files(names, directory, work):
            load_tokenizer(work)
    if large and on_weights is not None and work == directory:
        on_weights(
            {one: part_path(one, work, model.commit) if one in large else work / one.local for one in model.files}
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
def linking_files(names: Sequence[str], directory: Path, work: Path) -> Iterator[None]:
    """Make those of a directory's files that ``work`` lacks visible there, for the duration of the block."""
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
        with linking_files(names, directory, work):
            _open(model.path_in(work))
    except CheckpointError as error:
        raise CheckpointError(f"{model.origin} cannot be served, so {directory} is unchanged: {error}") from None


def _summed(what: str, total_bytes: int, progress: Progress) -> Callable[[int], None]:
    """Return a function that adds bytes to a running total and reports it to ``progress``."""
    done_bytes = 0

    def advance(more_bytes: int) -> None:
        nonlocal done_bytes
        done_bytes += more_bytes
        progress(what, done_bytes, total_bytes)

    return advance


def _check_gguf_heads(
    model: HubModel,
    missing: list[HubFile],
    reader: RangeReader,
    directory: Path,
    work: Path,
    advance: Callable[[int], None],
) -> None:
    """Download the headers of a GGUF model, and refuse it if they show that it is not supported."""
    parts = {file: part_path(file, work, reader.commit) for file in model.files if file in missing}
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
