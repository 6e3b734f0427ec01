"""Deletes models that meshmoe has fetched, and keeps the records that protect the ones that are needed.

Only files that meshmoe has written and that are unchanged are deleted (`meshmoe.model.files.ownership`), and links are
never followed. A fetched directory has a subdirectory `USERS` with a lock that every process holds while it has the
model open, and with a note from each node that has used the model for its mesh. This module does not import torch.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Literal
from weakref import WeakKeyDictionary

import msgspec

from meshmoe.core.errors import CheckpointError, ConfigError, MeshmoeError, RequestError
from meshmoe.core.files import PACKED, at_home, close_with, write_whole
from meshmoe.core.system import system
from meshmoe.library.creating import delete_created, keep_weights
from meshmoe.library.dependents import notes_of, what_depends_on
from meshmoe.library.finding import DIGEST_CHARS, removable
from meshmoe.library.matching import Copy
from meshmoe.library.places import Note, list_copies, own_models_dir, own_pointer
from meshmoe.model.files import local, ownership
from meshmoe.model.store.unit_names import (
    MANIFEST_NAME,
    MODEL_FILES,
    ORIGIN_FILE,
    STORE_FILES,
    TRUNK_NAME,
    expert_files,
)
from meshmoe.native.packed_cache import packed_models
from meshmoe.state.paths import NAME_FILE, USERS, cache_dirs, download_dirs
from meshmoe.state.saved_prompts import forget_prompts

_LOCK_FILE = "lock"

_WORK_DIRECTORY = re.compile(r"\.hub-[0-9a-f]+\Z")
"""Matches the directories in which parts of a model are downloaded."""


class Removed(msgspec.Struct, frozen=True):
    """A folder from which weights were deleted.

    Attributes:
        kind: ``fetched``, ``peers`` or ``packed``, as in `meshmoe.library.inventory.FolderKind`.
        path: The folder. It still exists if it has other files.
        size_bytes: The disk space that has become free.
        kept: The names of the model's files that stay, because they are the user's or have been changed.
        shared_bytes: The size of the deleted files whose content stays on disk, because another model links to it.
    """

    kind: Literal["fetched", "peers", "packed"]
    path: str
    size_bytes: int
    kept: tuple[str, ...] = ()
    shared_bytes: int = 0


# -- protecting a model ------------------------------------------------------------------------------------------------


_locks = WeakKeyDictionary[object, list[Callable[[], object]]]()


def mark_in_use(path: Path, owner: object) -> None:
    """Protect a model from `remove_model` until `release_in_use`, or at most for as long as ``owner`` exists.

    Nothing is written into a directory that meshmoe did not fill, because nothing is deleted from one either.
    """
    users = _users_of(path)
    with suppress(OSError):  # a read-only directory cannot be deleted from
        if users is not None:
            users.mkdir(exist_ok=True)
            descriptor = system.open_to_write(users / _LOCK_FILE)
            _locks.setdefault(owner, []).append(close_with(owner, [descriptor]))
            system.lock(descriptor, shared=True)


def release_in_use(owner: object) -> None:
    """End the protection that `mark_in_use` has given for an owner."""
    for close in _locks.pop(owner, ()):
        close()


def note_custody(path: Path, node_state: Path, digest: str) -> None:
    """Record that a node uses a model for its mesh, so that `remove_model` consults that node's state directory."""
    users = _users_of(path)
    place = str(node_state.resolve())
    with suppress(MeshmoeError, OSError, UnicodeError):
        if users is not None:
            name = hashlib.sha256(os.fsencode(place) + digest.encode()).hexdigest()[:16]
            write_whole(users / f"{name}.json", msgspec.json.encode(Note(place, digest)))


def _users_of(path: Path) -> Path | None:
    for directory in (path.parent, path.resolve().parent) if path.is_file() else (path,):
        if (directory / ORIGIN_FILE).is_file() or local.is_store(directory) or (directory / USERS).is_dir():
            return directory / USERS
    return None


# -- deleting a model --------------------------------------------------------------------------------------------------


def remove_model(name: str, node_state: Path | None = None, *, force: bool = False) -> list[Removed]:
    """Delete a model's download, the copies that nodes received from peers, its packed copies and its saved prompts.

    Args:
        name: Its name on the hub, its name in ``meshmoe list``, its directory, or the start of its digest.
        node_state: A node's state directory to look in besides the default ones.
        force: Whether to delete it although a stopped node has it in custody.

    Raises:
        RequestError: There is no such model (404), or it is in use, in custody or not meshmoe's to delete (409).
            Nothing has been deleted then.
        CheckpointError: A file cannot be deleted.
    """
    return remove_copies(find_removable(name, node_state), own_models_dir(), force=force)


def require_unneeded(copies: list[Copy], *, force: bool = False) -> None:
    """Raise the `RequestError` with which `remove_model` would refuse some copies even if no process had them open."""
    for copy in copies:
        if not force:
            _require_not_in_custody(copy)
        _require_known_files(copy)


def remove_copies(copies: list[Copy], models_dir: Path | None, *, force: bool = False) -> list[Removed]:
    """Do what `remove_model` does, given the copies and the directory of downloads."""
    try:
        with ExitStack() as locks:
            for directory in sorted({copy.directory for copy in copies}):
                _lock_unused(directory, locks)
            require_unneeded(copies, force=force)
            for copy in copies:
                keep_weights(models_dir, copy.directory)
            notes = [note for copy in copies for note in notes_of(copy)]
            doomed = [(copy, _files_of(copy)) for copy in copies]
            removed = [_delete(copy, *files) for copy, files in doomed]
        for copy in copies:
            _tidy(copy)
    except OSError as error:
        raise CheckpointError(f"cannot delete {error.filename or copies[0].name}: {error.strerror}") from error
    return removed + _remove_caches(notes)


def remove_created(models_dir: Path | None, name: str) -> None:
    """Delete the created model with a full name, and whatever only it needed. Raises `MeshmoeError`."""
    if models_dir is not None:
        _remove_caches(delete_created(models_dir, name))


def _remove_caches(notes: list[Note]) -> list[Removed]:
    for note in notes:
        forget_prompts(Path(note.state_dir), note.digest)
    return _remove_packed({note.digest for note in notes})


def is_locked(directory: Path) -> bool:
    """Return whether a process uses a directory of weights, or that cannot be determined."""
    try:
        with ExitStack() as locks:
            _lock_unused(directory, locks)
    except (RequestError, OSError):
        return True
    return False


def _lock_unused(directory: Path, locks: ExitStack) -> None:
    """Take the locks that downloads and nodes hold, so that none can start during the deletion."""
    descriptors = [system.open_to_lock(directory)]
    locks.callback(os.close, descriptors[0])
    if (directory / USERS / _LOCK_FILE).exists():
        descriptors.append(system.open_to_write(directory / USERS / _LOCK_FILE))
        locks.callback(os.close, descriptors[1])
    for descriptor in descriptors:
        try:
            system.lock(descriptor, wait=False)
        except BlockingIOError:
            raise RequestError(
                f"{directory} is in use by a node or a download: if it is shared, stop that with "
                "`meshmoe model unshare NAME`; if it is a local model, wait until it is unloaded; if it is a "
                "--draft-model or a download, stop that process",
                http_status=409,
            ) from None
        except OSError:
            raise RequestError(
                f"{directory} may be in use, and its file system has no locks to tell: remove it yourself",
                http_status=409,
            ) from None


def find_removable(text: str, node_state: Path | None) -> list[Copy]:
    """Return the copies that `remove_model` would delete for a name. Raises as `meshmoe.library.finding.removable`."""
    text = text.strip()
    path = None
    with suppress(OSError, ValueError):
        path = at_home(text).resolve(strict=True) if text else None
    return removable(text, path, list_copies(node_state))


def _require_not_in_custody(copy: Copy) -> None:
    if loss := what_depends_on(copy):
        word = system.shell_word(copy.directory.name[:DIGEST_CHARS] if copy.place == "peers" else copy.name)
        raise RequestError(
            f"{loss}: if that mesh is no longer used, delete it with `meshmoe rm --force {word}`; otherwise "
            "run `meshmoe model unshare NAME` while that node runs",
            http_status=409,
        )


def _require_known_files(copy: Copy) -> None:
    """Refuse a download whose files cannot be told from the user's."""
    directory = copy.directory
    if copy.hub_name is None or copy.place == "peers" or local.is_store(directory):
        return
    local.finish_commit(directory)
    if record := local.read_record(directory):
        is_known = str(copy.hub_name) in record
    elif (directory / local.WRITTEN_FILE).exists() or not any(directory.glob("[!.]*")):
        is_known = True
    else:
        is_known = bool(ownership.earlier_files(directory, copy.hub_name, own_pointer(str(copy.hub_name), directory)))
    if not is_known:
        raise RequestError(
            f"{directory} has no record of which files were downloaded, so nothing is deleted: remove it yourself",
            http_status=409,
        )


def _files_of(copy: Copy) -> tuple[list[Path], list[Path]]:
    """List the files of a copy that no other model in its directory needs, and those of them that must stay.

    A whole model may have been downloaded into the directory of a part, which then has both kinds of files. Large
    files are read if they have been touched.
    """
    directory = copy.directory
    if copy.hub_name is not None:
        ownership.adopt(directory, copy.hub_name, own_pointer(str(copy.hub_name), directory))
    record = local.read_record(directory)
    names = {*record.pop(str(copy.hub_name), ()), *ownership.written_digests(directory)}
    names -= {name for files in record.values() for name in files}
    files = [directory / name for name in sorted(names)]
    stored = []
    edited = []
    has_trunk = all((directory / name).is_file() for name in (MANIFEST_NAME, TRUNK_NAME))
    if copy.place == "peers" or local.is_store(directory) or has_trunk:
        stored = _store_files(copy)
        edited = _users_files_in_store(directory) if copy.place != "peers" else []
    files = [path for path in files if path not in stored] + stored
    unsure = [path for path in files if path not in stored or path in edited]
    return files, [path for path in unsure if os.path.lexists(path) and not ownership.is_ours(path)]


def _store_files(copy: Copy) -> list[Path]:
    directory = copy.directory
    inner = [one for one in (*expert_files(directory), *directory.glob("tower/*")) if not one.parent.is_symlink()]
    inner += [one for one in directory.glob(".hub-*/*") if copy.place == "peers" and not one.parent.is_symlink()]
    named = [*STORE_FILES, *([NAME_FILE] if copy.place == "peers" else [])]
    outer = [directory / (name + ending) for name in named for ending in ("", ".part")]
    return [*inner, *outer, directory / MANIFEST_NAME]  # the manifest last, so that a failed deletion can be redone


def _users_files_in_store(directory: Path) -> list[Path]:
    """List the small files that a store does not have in its manifest, or with other content. Not all exist."""
    from meshmoe.model.store.manifest import read_manifest  # imports torch

    try:
        manifest = read_manifest(directory)
    except CheckpointError:
        return [directory / name for name in MODEL_FILES]
    added = MODEL_FILES - {file.name for file in manifest.files}
    return [*(directory / name for name in added), *ownership.edited_in_store(directory, manifest)]


def _delete(copy: Copy, files: list[Path], kept: list[Path]) -> Removed:
    is_last = not local.read_record(copy.directory).keys() - {str(copy.hub_name)}
    deleted = []
    for path in [*files, *(local.partial_files(copy.directory) if is_last else ())]:
        if path not in kept and (path.is_symlink() or path.is_file()):
            deleted.append(path.lstat())
            system.remove(path)
    ownership.forget(copy.directory, str(copy.hub_name), [path.name for path in files])
    return Removed(
        "peers" if copy.place == "peers" else "fetched",
        str(copy.directory),
        sum(status.st_size for status in deleted if status.st_nlink == 1),
        tuple(path.name for path in kept),
        sum(status.st_size for status in deleted if status.st_nlink > 1),
    )


def _tidy(copy: Copy) -> None:
    """Remove the bookkeeping of a deleted copy, and the directories that have become empty."""
    directory = copy.directory
    if copy.pointer is not None:
        system.remove(copy.pointer)
    if not local.read_record(directory):
        notes = local.PULLED_FILE, local.PUBLIC_FILE, ownership.FOUND_FILE, ORIGIN_FILE
        for name in (local.RECORD_FILE, local.WRITTEN_FILE, *notes):
            system.remove(directory / name)
        unfinished = [path for path in directory.glob(".hub*") if _WORK_DIRECTORY.match(path.name)]
        for folder in (directory / USERS, directory / local.STAGING, *unfinished):
            shutil.rmtree(folder, ignore_errors=True)  # it does not follow links
    owner = [copy.pointer.parent] if copy.pointer is not None else []
    for folder in (directory / "experts", directory / "tower", directory, *owner):
        with suppress(OSError):
            if not _is_linked(folder):  # a link to nothing would look like a drive that is not mounted
                folder.rmdir()


def _is_linked(directory: Path) -> bool:
    """Return whether the user has moved a download elsewhere, and left a link in its place."""
    with suppress(ConfigError):  # a user without a home directory
        links = (path for root in download_dirs() for path in root.glob("*") if path.is_symlink())
        return str(directory) in map(os.path.realpath, links)
    return False


def _remove_packed(digests: set[str]) -> list[Removed]:
    """Delete the packed copies of these models that no process uses."""
    models = [
        one for cache in cache_dirs() for digest in sorted(digests) for one in packed_models(cache / PACKED, digest)
    ]
    removed = []
    for model in models:
        size_bytes = sum(file.lstat().st_size for file in model.path.glob("*"))
        if not model.path.is_symlink() and model.remove():
            removed.append(Removed("packed", str(model.path), size_bytes))
    return removed
