"""Decides which files of a download are meshmoe's to replace or delete, and commits a new revision.

There is one rule. A file is ours if `WRITTEN_FILE` lists it and it still has the content that we wrote. Anything else
is the user's: a file that was there first, an edited one, or a link in its place. A file is listed before it gets its
name, so a kill never leaves one of ours unlisted. This module does not import torch.
"""

from __future__ import annotations

import hashlib
import logging
import os
import re
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from meshmoe.core.errors import CheckpointError
from meshmoe.core.files import write_whole
from meshmoe.core.nesting import parse_json
from meshmoe.core.system import system
from meshmoe.model.files import local
from meshmoe.model.files.local import JOURNAL_FILE, RECORD_FILE, STAGING, WRITTEN_FILE
from meshmoe.model.files.names import INDEX_FILE, NO_MODEL, SINGLE_FILE, HubName, gguf_models, is_mmproj, is_optional
from meshmoe.model.store.unit_names import MANIFEST_NAME, MODEL_FILES, ORIGIN_FILE, PROCESSOR_FILES, digest_of

if TYPE_CHECKING:
    from meshmoe.model.store.manifest import Manifest

logger = logging.getLogger(__name__)

FOUND_FILE = ".found"
"""In downloads of earlier releases: the files that were in the directory first, and are the user's own."""

SMALL_BYTES = 32 << 20
"""Smaller files are always hashed, because file times are too coarse to show an edit that follows at once."""

_SAME_WRITE_NS = 2_000_000_000
"""A file whose status changed later than this after it was modified has been copied, or given other permissions."""


class _Written(msgspec.Struct, frozen=True, array_like=True):
    """A file as we left it. ``digest`` is as in `file_digest`, and empty for one that `adopt` has not read."""

    digest: str
    size_bytes: int
    modified_ns: int
    changed_ns: int
    is_link: bool = False


def new_file_digest(size_bytes: int, like: str = "") -> hashlib._Hash:
    """Begin a file's digest as the hub does: git's SHA-1 if ``like`` is one, and otherwise SHA-256."""
    if len(like) == 40:
        return hashlib.sha1(f"blob {size_bytes}\0".encode(), usedforsecurity=False)
    return hashlib.sha256()


def file_digest(path: Path, like: str = "") -> str:
    """Compute the `new_file_digest` of a whole file."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, lambda: new_file_digest(path.stat().st_size, like)).hexdigest()


def _entry(path: Path, digest: str) -> _Written:
    status = path.stat()
    return _Written(digest, status.st_size, status.st_mtime_ns, system.changed_ns(path), path.is_symlink())


def _read(directory: Path) -> dict[str, _Written]:
    with suppress(OSError, msgspec.MsgspecError, UnicodeError):
        return parse_json((directory / WRITTEN_FILE).read_bytes(), dict[str, _Written])
    return {}


def _write(directory: Path, entries: Mapping[str, _Written]) -> None:
    write_whole(directory / WRITTEN_FILE, msgspec.json.encode(entries))


def written_digests(directory: Path) -> dict[str, str]:
    """Return the digests of the files that we wrote into a directory, by name. The files may have changed since."""
    return {name: one.digest for name, one in _read(directory).items() if local.are_plain([name])}


def is_ours(path: Path) -> bool:
    """Return whether we wrote a file, and it has not changed since. It is read unless its times show that."""
    written = _read(path.parent).get(path.name)
    if written is None or written.is_link != path.is_symlink():
        return False
    if not path.is_file():
        return written.is_link  # the other program has deleted its target
    now = _entry(path, written.digest)
    if not written.digest:  # a copy or a move changes the status time
        return (now.size_bytes, now.modified_ns) == (written.size_bytes, written.modified_ns)
    if now == written and now.size_bytes > SMALL_BYTES:
        return True
    return now.size_bytes == written.size_bytes and file_digest(path, written.digest) == written.digest


def require_ours(directory: Path, names: Iterable[str]) -> None:
    """Check that files may be replaced or deleted. Those that do not exist may.

    Raises:
        CheckpointError: One of them is the user's.
    """
    for name in sorted(names):
        path = directory / name
        if os.path.lexists(path) and not is_ours(path):
            if not path.exists():
                raise CheckpointError(f"{path} is a link to a missing file: mount its drive, or delete the link")
            is_listed = name in _read(directory)
            what = "has been changed since its download" if is_listed else "is not meshmoe's download, or was changed"
            raise CheckpointError(
                f"{path} {what}, so it is not replaced: move or delete it, or choose another directory with "
                "`meshmoe pull NAME --to DIR`"
            )


def put(part: Path, path: Path, digest: str) -> None:
    """Give a finished file its name, and list it as ours. Raises as `require_ours`."""
    if path.parent.name != STAGING:
        if path.is_file() and path.stat().st_size == part.stat().st_size and file_digest(path, digest) == digest:
            system.remove(part)  # whoever owns the file keeps it
            return
        require_ours(path.parent, [path.name])
    system.remove(path)
    entries = _read(path.parent)
    _write(path.parent, entries | {path.name: _entry(part, digest)})
    system.replace(part, path)
    _write(path.parent, entries | {path.name: _entry(path, digest)})  # the rename has changed its status time


def note_staged(path: Path, digest: str) -> None:
    """List a verified file in the staging directory, so that `commit` moves it into place."""
    _write(path.parent, _read(path.parent) | {path.name: _entry(path, digest)})


def note_verified(directory: Path, digests: Mapping[str, str]) -> None:
    """Store the digests of adopted files that have just been read, so that they stay ours wherever they are copied."""
    entries = _read(directory)
    adopted = [name for name, one in entries.items() if not one.digest and digests.get(name)]
    if found := {name: _entry(directory / name, digests[name]) for name in adopted if is_ours(directory / name)}:
        _write(directory, entries | found)


def forget(directory: Path, name: str, files: Collection[str]) -> None:
    """Remove a deleted model from a directory's records. Those of its ``files`` that still exist are the user's."""
    record = local.read_record(directory)
    if record.pop(name, None) is not None:
        write_whole(directory / RECORD_FILE, msgspec.json.encode(record))
        _write(directory, {file: one for file, one in _read(directory).items() if file not in files})


def rename(directory: Path, name: str, new_name: str) -> None:
    """Record a download's files under another name."""
    record = local.read_record(directory)
    if renamed := {new_name if other.lower() == name.lower() else other: files for other, files in record.items()}:
        write_whole(directory / RECORD_FILE, msgspec.json.encode(renamed))


def edited_in_store(directory: Path, manifest: Manifest) -> list[Path]:
    """List the small files of a partial download that differ from its manifest."""
    found = []
    for unit in manifest.units():
        path = directory / unit.path
        entry = manifest.unit_entry(unit)
        if unit.kind == "file" and entry is not None and path.is_file() and digest_of(path.read_bytes()) != entry[1]:
            found.append(path)
    return found


# -- downloads of earlier releases -------------------------------------------------------------------------------------


def files_found(directory: Path) -> set[str]:
    """Return the names in a directory's `FOUND_FILE`."""
    try:
        return set((directory / FOUND_FILE).read_text("utf-8", "replace").splitlines())
    except FileNotFoundError:
        return set()


def adopt(directory: Path, name: HubName, pointer: Path | None = None) -> None:
    """Give a download of an earlier release its `WRITTEN_FILE` and `RECORD_FILE`. See `earlier_files`."""
    local.finish_commit(directory)
    if (directory / WRITTEN_FILE).exists() or (directory / MANIFEST_NAME).exists():
        return
    files = earlier_files(directory, name, pointer)
    if files and not local.read_record(directory) and not local.is_unfinished(directory):
        write_whole(directory / RECORD_FILE, msgspec.json.encode({str(name): files}))
    if files:
        _write(directory, {file: _entry(directory / file, "") for file in files})


def earlier_files(directory: Path, name: HubName, pointer: Path | None) -> list[str]:
    """List the files that an earlier release has downloaded, and that are no newer than the end of that download.

    Releases up to 8900a2f kept no `RECORD_FILE`. The last thing that they wrote was the ``pointer`` from the model's
    name. Give it only for a directory that meshmoe has chosen, where none of the user's files came first.
    """
    present = {file for file in local.files_in(directory) if not (directory / file).is_symlink()}
    present -= files_found(directory)
    if recorded := {file for files in local.read_record(directory).values() for file in files}:
        return _older(directory, present & recorded, directory / RECORD_FILE)
    if local.is_unfinished(directory):
        origin = local.origin_of(directory)
        is_begun = origin is not None and origin.repository == name.repository
        return _model_files(directory, present, name.tag) if is_begun else []
    if pointer is None or not os.path.lexists(pointer):
        return []
    return _model_files(directory, set(_older(directory, present, pointer)), name.tag)


def _older(directory: Path, names: Iterable[str], mark: Path) -> list[str]:
    """Select the files that have not changed after ``mark`` was written."""
    end = mark.lstat()
    end_ns = system.changed_ns(mark) if mark.exists() else 0
    # The status time also shows a file that was moved in with an old date, but only until the directory is copied.
    is_in_place = not mark.is_symlink() and end_ns - end.st_mtime_ns < _SAME_WRITE_NS
    entries = {name: _entry(directory / name, "") for name in names}
    unmodified = {name: one for name, one in entries.items() if one.modified_ns <= end.st_mtime_ns}
    return [name for name, one in unmodified.items() if not is_in_place or one.changed_ns <= end_ns]


def _model_files(directory: Path, present: set[str], tag: str) -> list[str]:
    """Infer a download's files by their names. A second model may be the user's conversion, so none is certain then."""
    weights = {name for name in present if re.fullmatch(r"model(-\d+-of-\d+)?\.safetensors", name)}
    entry = local.entry_in(directory)
    with suppress(CheckpointError):
        weights |= present & {entry, *local.indexed_shards(directory, entry)}
    ggufs = gguf_models({name for name in present if name.endswith(".gguf") and not NO_MODEL.search(name)})
    if len(ggufs) + bool(weights and not tag) > 1:
        return []
    if ggufs or tag:
        return [name for name in (*next(iter(ggufs.values()), ()), *filter(is_mmproj, present)) if name in present]
    if not weights and not local.is_unfinished(directory):
        return []
    return sorted(weights | present & {INDEX_FILE, *MODEL_FILES, *PROCESSOR_FILES})


# -- updates -----------------------------------------------------------------------------------------------------------


def stale_files(directory: Path, name: str, files: Collection[str], *, is_gguf: bool) -> list[str]:
    """Return the files of an earlier download that must go when a new revision is committed.

    ``files`` and ``is_gguf`` describe the new revision. Files that we did not write are never listed.

    Raises:
        CheckpointError: Files that were not downloaded by meshmoe would be loaded as part of the model. In an update,
            a small file such as the user's own chat template only causes a warning.
    """
    record = local.read_record(directory)
    written = set(_read(directory))
    present = {path.name for path in directory.glob("*") if os.path.lexists(path)}
    earlier = written - {file for other, theirs in record.items() if other != name for file in theirs}
    if not is_gguf:
        weights = {INDEX_FILE, SINGLE_FILE, *(path.name for path in directory.glob("model-*-of-*.safetensors"))}
        loaded = present & {*weights, *MODEL_FILES, *PROCESSOR_FILES} - set(files)
        earlier |= loaded & written
        for file in sorted(loaded - earlier):
            problem = f"{directory} has {file}, which is not part of {name} but would be loaded with it"
            if file in weights or name not in record:
                raise CheckpointError(f"{problem}: remove the file, or choose another directory with --to")
            logger.warning("%s: remove the file unless you added it", problem)
    return sorted((earlier & present) - set(files))


def commit(directory: Path, name: str, files: list[str], origin: str, stale: list[str]) -> None:
    """Make a downloaded revision the current one, by moving the staged files into place and deleting stale ones.

    Args:
        directory: Where the model is stored.
        name: The model's name, for the record.
        files: The files of the revision, with the first GGUF file first. Each is either staged or in place already.
        origin: ``owner/name[:tag]@commit``.
        stale: The result of `stale_files`.

    Raises:
        CheckpointError: That would replace or delete a file of the user's. Nothing has changed then.
    """
    staging = directory / STAGING
    moved = {file: one for file, one in _read(staging).items() if file in files and (staging / file).is_file()}
    changed = {*moved, *stale}
    require_ours(directory, changed)
    record = {
        other: theirs
        for other, theirs in local.read_record(directory).items()
        if not any(file in changed and not is_optional(file) for file in theirs)
    }
    entries = {file: one for file, one in _read(directory).items() if file not in changed}
    replaced = {file: local.file_state(directory / file) for file in changed}
    journal = local.Journal([*moved, WRITTEN_FILE, RECORD_FILE, ORIGIN_FILE], stale, replaced)
    write_whole(staging / RECORD_FILE, msgspec.json.encode(record | {name: files}))
    write_whole(staging / ORIGIN_FILE, origin.encode())
    _write(staging, entries | moved)
    write_whole(staging / JOURNAL_FILE, msgspec.json.encode(journal))
    local.finish_commit(directory)
    if moved:  # the renames have changed their status times
        _write(directory, entries | {file: _entry(directory / file, one.digest) for file, one in moved.items()})
