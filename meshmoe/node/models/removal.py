"""Deletes models that meshmoe has fetched, and keeps the records that protect the ones that are needed.

Only files that meshmoe has written and that are unchanged are deleted (`meshmoe.model.hub.ownership`), and links are
never followed. A fetched directory has a subdirectory `USERS` with a lock that every process holds while it has the
model open, and with a note from each node that has used the model for its mesh. This module does not import torch.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal
from urllib.parse import unquote

import msgspec

from meshmoe.core.errors import CheckpointError, MeshmoeError, RequestError, WireError
from meshmoe.core.files import PACKED, at_home, close_with, write_whole
from meshmoe.core.system import system
from meshmoe.custody.records import decode_state
from meshmoe.model.hub import local, ownership
from meshmoe.model.hub.names import HubName, parse_hub_name
from meshmoe.model.store.unit_names import (
    MANIFEST_NAME,
    MODEL_FILES,
    ORIGIN_FILE,
    STORE_FILES,
)
from meshmoe.node.cluster.security import member_keys
from meshmoe.node.models.history import read_history
from meshmoe.node.paths import (
    CUSTODY_FILE,
    MODELS,
    NAME_FILE,
    cache_dirs,
    data_dir,
    download_dirs,
    name_of_store,
    own_pointer,
    state_dirs,
    stores_of,
)

USERS = ".users"
_LOCK_FILE = "lock"

_DIGEST = re.compile(r"[0-9a-f]{40}\Z")
_DIGEST_CHARS_MIN = 12
"""The shortest start of a digest that names a model."""

_WORK_DIRECTORY = re.compile(r"\.hub-[0-9a-f]+\Z")
"""Matches the directories that ``meshmoe model fetch --part`` works in."""

_EXPERT = re.compile(r"\d+-\d+\.(bin|packed)(\.part)?\Z")


class Removed(msgspec.Struct, frozen=True):
    """A folder from which weights were deleted.

    Attributes:
        kind: ``fetched``, ``peers`` or ``packed``, as in ``meshmoe model list``.
        path: The folder. It still exists if it has other files.
        size_bytes: The size of the deleted files.
        kept: The names of the model's files that stay, because they are the user's or have been changed.
    """

    kind: Literal["fetched", "peers", "packed"]
    path: str
    size_bytes: int
    kept: tuple[str, ...] = ()


class _Note(msgspec.Struct):
    """Says that the node with this state directory has used a directory's model, and which digest that has."""

    state_dir: str
    digest: str


# -- protecting a model ------------------------------------------------------------------------------------------------


def mark_in_use(path: Path, owner: object) -> None:
    """Protect a model from `remove_model` until ``owner`` is garbage-collected or the process ends.

    Nothing is written into a directory that meshmoe did not fill, because nothing is deleted from one either.
    """
    users = _users_of(path)
    with suppress(OSError):  # a read-only directory cannot be deleted from
        if users is not None:
            users.mkdir(exist_ok=True)
            descriptor = system.open_to_write(users / _LOCK_FILE)
            close_with(owner, [descriptor])
            system.lock(descriptor, shared=True)


def note_custody(path: Path, node_state: Path, digest: str) -> None:
    """Record that a node uses a model for its mesh, so that `remove_model` consults that node's state directory."""
    users = _users_of(path)
    place = str(node_state.resolve())
    with suppress(MeshmoeError, OSError, UnicodeError):
        if users is not None:
            name = hashlib.sha256(os.fsencode(place) + digest.encode()).hexdigest()[:16]
            write_whole(users / f"{name}.json", msgspec.json.encode(_Note(place, digest)))


def _users_of(path: Path) -> Path | None:
    for directory in (path.parent, path.resolve().parent) if path.is_file() else (path,):
        if (directory / ORIGIN_FILE).is_file() or _is_store(directory):
            return directory / USERS
    return None


def _is_store(directory: Path) -> bool:
    return (directory / MANIFEST_NAME).is_file() and not local.has_safetensors(directory)


# -- finding a model ---------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class _Copy:
    """A model's weights in one directory.

    Attributes:
        kind: Where they came from.
        directory: The resolved directory.
        name: The model's name on the hub, if it is known.
        pointer: The pointer from that name to the directory, if there is one.
        aliases: Further names for it, in lower case.
        state: The state directory of the node that received it from peers.
    """

    kind: Literal["fetched", "peers"]
    directory: Path
    name: HubName | None = None
    pointer: Path | None = None
    aliases: set[str] = field(default_factory=set)
    state: Path | None = None

    def is_called(self, text: str) -> bool:
        """Return whether a user's text names this copy: in any case, and with or without owner and tag."""
        if self.kind == "peers" and len(text) >= _DIGEST_CHARS_MIN and self.directory.name.startswith(text.lower()):
            return True
        names = set(self.aliases)
        if self.name is not None:
            full = {str(self.name).lower(), self.name.repository.lower()}
            names |= full | {name.partition("/")[2] for name in full}
        return str(parse_hub_name(text) or text).lower().removesuffix(":latest") in names


def _fetched_copies() -> Iterator[_Copy]:
    root = data_dir() / MODELS
    pointed = set()
    for pointer in sorted(root.glob("*/*")):
        if (pointer.parent / ORIGIN_FILE).exists() or _is_store(pointer.parent) or pointer.parent.is_symlink():
            continue  # a model's directory, and not an owner's
        directory = system.read_pointer(pointer)
        name = parse_hub_name(f"{pointer.parent.name}/{unquote(pointer.name)}")
        if directory is not None and name is not None and directory.is_dir():
            pointed.add(directory)
            yield _Copy("fetched", directory, name, pointer, {directory.name.lower()})
    for directory in sorted(path for downloads in download_dirs() for path in downloads.glob("*")):
        origin = local.origin_of(directory)
        if origin is not None and not directory.is_symlink() and directory.resolve() not in pointed:
            name = HubName(origin.repository, origin.tag)
            yield _Copy("fetched", directory.resolve(), name, None, {directory.name.lower()})


def _peer_copies(node_state: Path | None) -> Iterator[_Copy]:
    states = {path.resolve() for path in (node_state, *state_dirs()) if path is not None}
    for state in sorted(states):
        history = read_history(state)
        for directory in stores_of(state):
            if _DIGEST.match(directory.name) and not directory.is_symlink() and _is_store(directory):
                known = history.of_digest(directory.name)
                aliases = {name_of_store(directory).lower(), known.ref.name.lower() if known is not None else ""} - {""}
                name = parse_hub_name(known.ref.hub_name) if known is not None else None
                yield _Copy("peers", directory.resolve(), name, None, aliases, state)


def _find(text: str, node_state: Path | None) -> list[_Copy]:
    """Return the copies of the one model that a text names."""
    copies = [*_fetched_copies(), *_peer_copies(node_state)]
    text = text.strip()
    found = [copy for copy in copies if text and copy.is_called(text)]
    exact = [copy for copy in found if copy.name is not None and str(copy.name).lower() == text.lower()]
    with suppress(OSError, ValueError):
        if not found and text and at_home(text).exists():
            found = [copy for copy in copies if copy.directory == at_home(text).resolve()]
            if not found:
                raise RequestError(
                    f"{text} was not fetched by meshmoe, so it is not deleted: remove it yourself", http_status=409
                )
    if not found:
        raise RequestError(
            f"no model named {text[:200]!r} was fetched: `meshmoe model list` shows those that were",
            code="model_not_found",
            http_status=404,
        )
    found = exact or found
    names = sorted({str(copy.name) for copy in found if copy.name is not None})
    digests = sorted({copy.directory.name[:16] for copy in found if copy.kind == "peers"})
    for several in (names, digests):
        if len(several) > 1:
            raise RequestError(f"{text} fits several models: give one of {', '.join(several)}", http_status=409)
    return found


# -- deleting a model --------------------------------------------------------------------------------------------------


def remove_model(name: str, node_state: Path | None = None, *, force: bool = False) -> list[Removed]:
    """Delete a model's download, the copies that nodes received from peers, and its packed copies. Blocks.

    Args:
        name: Its name on the hub, its name or directory in ``meshmoe model list``, or the start of its digest.
        node_state: A node's state directory to look in besides the default ones.
        force: Whether to delete it although a stopped node has it in custody.

    Raises:
        RequestError: There is no such model (404), or it is in use, in custody or not meshmoe's to delete (409).
            Nothing has been deleted then.
        CheckpointError: A file cannot be deleted.
    """
    copies = _find(name, node_state)
    try:
        with ExitStack() as locks:
            for directory in sorted({copy.directory for copy in copies}):
                _lock_unused(directory, locks)
            digests = {note.digest for copy in copies for note in _notes(copy)}
            if not force:
                for copy in copies:
                    _require_not_in_custody(copy)
            for copy in copies:
                _require_known_files(copy)
            doomed = [(copy, _files_of(copy)) for copy in copies]
            removed = [_delete(copy, files) for copy, files in doomed]
        for copy in copies:
            _tidy(copy)
    except OSError as error:
        raise CheckpointError(f"cannot delete {error.filename or name}: {error.strerror}") from error
    return removed + _remove_packed(digests)


def removal_obstacle(directory: str) -> str:
    """Return why `remove_model` would refuse a model's directory now, or an empty string if it would not."""
    try:
        for copy in _find(directory, None):
            with ExitStack() as locks:
                _lock_unused(copy.directory, locks)
                _require_not_in_custody(copy)
                _require_known_files(copy)
    except MeshmoeError as error:
        return str(error).replace(directory, "it", 1)
    except OSError as error:
        return f"it cannot be opened: {error.strerror}"
    return ""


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
                f"{directory} is in use by a node or a download: if it is the mesh's model, switch to another with "
                "`meshmoe model use`; if it is a local model, wait until it is unloaded; if it is a "
                "--draft-model or a download, stop that process",
                http_status=409,
            ) from None
        except OSError:
            raise RequestError(
                f"{directory} may be in use, and its file system has no locks to tell: remove it yourself",
                http_status=409,
            ) from None


def _notes(copy: _Copy) -> list[_Note]:
    notes = [] if copy.state is None else [_Note(str(copy.state), copy.directory.name)]
    for path in (copy.directory / USERS).glob("*.json"):
        with suppress(OSError, msgspec.MsgspecError):
            notes.append(msgspec.json.decode(path.read_bytes(), type=_Note))
    return notes


def _require_not_in_custody(copy: _Copy) -> None:
    """Refuse weights that a mesh counts on, even if the node that keeps them is not running."""
    for note in _notes(copy):
        state = Path(note.state_dir)
        ledger = read_history(state).ledger
        needed = ledger.needed()
        if ledger.model is None:
            with suppress(OSError, CheckpointError):
                needed.add(decode_state((state / CUSTODY_FILE).read_bytes()).model_digest)
        is_alone = len(member_keys(state)) == 1
        if note.digest in needed and (not is_alone or ledger.preparing or ledger.loading):
            raise RequestError(
                f"{copy.directory} is in the custody of the node in {state}, whose mesh may need it: if that mesh "
                "is no longer used, delete it with `meshmoe model rm --force`; otherwise start that node and switch to "
                "another model with `meshmoe model use`",
                http_status=409,
            )


def _require_known_files(copy: _Copy) -> None:
    """Refuse a download whose files cannot be told from the user's."""
    directory = copy.directory
    if copy.name is None or _is_store(directory):
        return
    local.finish_commit(directory)
    if record := local.read_record(directory):
        is_known = str(copy.name) in record
    elif (directory / local.WRITTEN_FILE).exists() or not any(directory.glob("[!.]*")):
        is_known = True
    else:
        is_known = bool(ownership.earlier_files(directory, copy.name, own_pointer(str(copy.name), directory)))
    if not is_known:
        raise RequestError(
            f"{directory} has no record of which files were downloaded, so nothing is deleted: remove it yourself",
            http_status=409,
        )


def _files_of(copy: _Copy) -> list[Path]:
    """List the files of a copy that no other model in its directory needs."""
    directory = copy.directory
    if _is_store(directory):
        folders = [directory / name for name in ("experts", "tower") if not (directory / name).is_symlink()]
        inner = [one for part in folders for one in part.glob("*") if part.name == "tower" or _EXPERT.match(one.name)]
        named = [*STORE_FILES, *([NAME_FILE] if copy.kind == "peers" else [])]
        outer = [directory / (name + ending) for name in named for ending in ("", ".part")]
        return [*inner, *outer, directory / MANIFEST_NAME]  # the manifest last, so that a failed deletion can be redone
    if copy.name is not None:
        ownership.adopt(directory, copy.name, own_pointer(str(copy.name), directory))
    record = local.read_record(directory)
    names = {*record.pop(str(copy.name), ()), *ownership.written_digests(directory)}
    names -= {name for files in record.values() for name in files}
    return [directory / name for name in sorted(names)]


def _users_files(copy: _Copy, files: list[Path]) -> list[Path]:
    """Select the files of a copy that must stay. Large ones are read if they have been touched."""
    if not _is_store(copy.directory):
        return [path for path in files if os.path.lexists(path) and not ownership.is_ours(path)]
    if copy.kind == "peers":
        return []
    from meshmoe.model.store.manifest import decode_manifest  # imports torch

    try:
        manifest = decode_manifest((copy.directory / MANIFEST_NAME).read_bytes())
    except WireError:
        return [path for path in files if path.name in MODEL_FILES and path.exists()]
    listed = {unit.path for unit in manifest.units()}
    added = [path for path in files if path.name in MODEL_FILES - listed and path.exists()]
    return [*added, *ownership.edited_in_store(copy.directory, manifest)]


def _delete(copy: _Copy, files: list[Path]) -> Removed:
    kept = _users_files(copy, files)
    is_last = not local.read_record(copy.directory).keys() - {str(copy.name)}
    size_bytes = 0
    for path in [*files, *(local.partial_files(copy.directory) if is_last else ())]:
        if path not in kept and (path.is_symlink() or path.is_file()):
            size_bytes += path.lstat().st_size
            system.remove(path)
    ownership.forget(copy.directory, str(copy.name), [path.name for path in files])
    return Removed(copy.kind, str(copy.directory), size_bytes, tuple(path.name for path in kept))


def _tidy(copy: _Copy) -> None:
    """Remove the bookkeeping of a deleted copy, and the directories that have become empty."""
    directory = copy.directory
    if copy.pointer is not None:
        system.remove(copy.pointer)
    if not local.read_record(directory):
        for name in (local.RECORD_FILE, local.WRITTEN_FILE, ownership.FOUND_FILE, ORIGIN_FILE):
            system.remove(directory / name)
        unfinished = [path for path in directory.glob(".hub*") if _WORK_DIRECTORY.match(path.name)]
        for folder in (directory / USERS, directory / local.STAGING, *unfinished):
            shutil.rmtree(folder, ignore_errors=True)  # it does not follow links
    owner = [copy.pointer.parent] if copy.pointer is not None else []
    for folder in (directory / "experts", directory / "tower", directory, *owner):
        with suppress(OSError):
            folder.rmdir()


def _remove_packed(digests: set[str]) -> list[Removed]:
    """Delete the packed copies of these models that no process uses."""
    patterns = [f"{PACKED}/*-{digest[:16]}-*" for digest in sorted(digests)]
    paths = [path for cache in cache_dirs() for pattern in patterns for path in cache.glob(pattern)]
    removed = []
    for path in paths:
        from meshmoe.native.packed_files import PackedModel  # imports torch, which only a packed copy is worth

        size_bytes = sum(file.lstat().st_size for file in path.glob("*"))
        if not path.is_symlink() and PackedModel(path, 0.0).remove():
            removed.append(Removed("packed", str(path), size_bytes))
    return removed
