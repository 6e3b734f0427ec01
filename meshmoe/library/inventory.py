"""The models on this machine and the disk space that they take, for ``list``, ``disk`` and the web page."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec

from meshmoe.core.files import PACKED
from meshmoe.library.created import read_created
from meshmoe.library.finding import DIGEST_CHARS, Copy, revision_note
from meshmoe.library.pinning import pin_roots
from meshmoe.library.places import can_serve, downloads, list_copies, own_models_dir
from meshmoe.model.files.local import is_unfinished, weight_files
from meshmoe.model.files.replacements import replacement_of
from meshmoe.model.store.unit_names import HEADERS
from meshmoe.native.packed_cache import packed_models
from meshmoe.state.paths import MODELS, cache_dirs, data_dir, name_of_store, state_dirs, stores_of

_PLACES = ("fetched", "ollama", "lm studio", "served", "hub cache", "peers", "bundled")
"""The order of a listing. A file that is in several places is listed under the first."""


class StoredModel(msgspec.Struct):
    """A model on this machine.

    Attributes:
        name: The name that the user knows it by. It selects the model, and resumes an interrupted download.
        full_name: Its name on the hub, if it has one, and else the same.
        place: A `meshmoe.library.finding.Place`, ``created``, or ``packed`` if only a packed copy is left.
        path: Its directory or its first GGUF file.
        size_bytes: The size of its files. For an interrupted download, that is what has arrived.
        packed_bytes: The size of its packed copies, which take disk space in addition.
        is_interrupted: Whether it is a download that lacks files. It may also be running now.
        revision: Which revision it is, if this machine has several.
        source: For a created model, the one whose weights it has taken. It has no path.
    """

    name: str
    full_name: str
    place: str
    path: str
    size_bytes: int
    packed_bytes: int = 0
    is_interrupted: bool = False
    revision: str = ""
    source: str = ""


class Folder(NamedTuple):
    """A folder in which meshmoe keeps weights.

    Attributes:
        name: The model's name, or the start of its digest if that is not known.
        kind: Whether it has a download, weights that a node received from its mesh, a packed copy, or the
            weights of created models.
        directory: Its path.
        size_bytes: The size of its files.
    """

    name: str
    kind: Literal["fetched", "peers", "packed", "pinned"]
    directory: Path
    size_bytes: int


def stored_models() -> list[StoredModel]:
    """List the models on this machine. Each packed copy counts for one of them."""
    everything = list_copies()
    copies = [copy for copy in everything if copy.is_complete or copy.place == "ollama" or _is_interrupted(copy)]
    packed = list(_packed_folders())
    models = []
    for copy in _distinct(copies):
        with suppress(OSError):  # it has just been deleted
            own = [folder for folder in packed if _is_packed_from(folder, copy)]
            model = StoredModel(copy.listed_name, copy.name, copy.place, str(copy.path.resolve()), _size_bytes(copy))
            model.packed_bytes = sum(folder.size_bytes for folder in own)
            model.is_interrupted = _is_interrupted(copy)
            model.revision = revision_note(copy, copies)
            models.append(model)
            packed = [folder for folder in packed if folder not in own]
    created = read_created(own_models_dir())
    models += [StoredModel(one.name, one.name, "created", "", one.size_bytes, source=one.source) for one in created]
    models.sort(key=lambda one: one.place not in ("fetched", "created"))  # these own their names
    return models + [StoredModel(one.name, one.name, "packed", str(one.directory), 0, one.size_bytes) for one in packed]


def _is_interrupted(copy: Copy) -> bool:
    with suppress(OSError):
        if copy.place == "peers":  # a node's part of a download
            return not copy.is_complete
        return copy.place == "fetched" and not copy.is_complete and is_unfinished(copy.directory)
    return False


def _distinct(copies: list[Copy]) -> Iterator[Copy]:
    """Yield the copies in the order of `_PLACES`. One place may have several names for a file, which all count."""
    bundled = {copy.name for copy in copies if copy.place == "bundled"}
    earlier: set[Path] = set()
    for place in _PLACES:
        by_name: dict[str, Copy] = {}
        for copy in copies:
            is_bundled = place != "bundled" and copy.name in bundled
            if copy.place == place and not is_bundled and copy.path.resolve() not in earlier:
                by_name.setdefault(copy.name, copy)
        earlier |= {copy.path.resolve() for copy in by_name.values()}
        yield from by_name.values()


def _size_bytes(copy: Copy) -> int:
    if copy.path.is_file():
        return sum(file.stat().st_size for file in weight_files(copy.path) if file.is_file())
    return directory_bytes(copy.path)


def _is_packed_from(folder: Folder, copy: Copy) -> bool:
    """Match by the digest. Nothing records that of another program's file, so only its name can tell."""
    digests = {copy.directory.name} if copy.place == "peers" else copy.digests
    if digests:
        return any(f"-{digest[:DIGEST_CHARS]}-" in folder.directory.name for digest in digests)
    names = copy.name, copy.name.removesuffix(":latest"), copy.path.name.removesuffix(".gguf")
    return copy.place != "fetched" and folder.name in (re.sub(r"[^\w.-]+", "-", name) for name in names)


def replacement_for(name: str, path: Path) -> str:
    """Return the download that is known to replace one of Ollama's models, if that cannot be served."""
    replacement = replacement_of(name)
    return replacement if replacement and not can_serve(path) else ""


def folders() -> Iterator[Folder]:
    """Yield the folders in which meshmoe keeps weights."""
    for path in dict.fromkeys(copy.directory for copy in downloads(data_dir() / MODELS)):
        yield Folder(path.name, "fetched", path, directory_bytes(path))
    for path in [store for state in state_dirs() for store in stores_of(state) if store.is_dir()]:
        yield Folder(name_of_store(path) or path.name[:DIGEST_CHARS], "peers", path, directory_bytes(path))
    for path in [path for root in pin_roots(data_dir() / MODELS) for path in sorted(root.glob("*"))]:
        yield Folder(path.name.rpartition("-")[0], "pinned", path, directory_bytes(path))
    yield from _packed_folders()


def _packed_folders() -> Iterator[Folder]:
    for path in [model.path for cache in cache_dirs() for model in packed_models(cache / PACKED)]:
        if path.is_dir() and not path.is_symlink() and (size_bytes := directory_bytes(path)):
            yield Folder(path.name.rsplit("-", 3)[0], "packed", path, size_bytes)


def directory_bytes(directory: Path) -> int:
    """Return the size of all files under a directory."""
    return _files_bytes(directory.rglob("*"))


def folders_bytes(some: Iterable[Folder]) -> int:
    """Return the disk space of several folders, which may share files."""
    return _files_bytes(path for folder in some for path in folder.directory.rglob("*"))


def _files_bytes(paths: Iterable[Path]) -> int:
    """Add up the sizes of files. One that has several names counts once, where the file system shows that."""
    sizes = {}
    for path in paths:
        with suppress(FileNotFoundError):  # a running node renames and deletes experts
            if HEADERS not in path.parts and path.is_file():
                status = path.stat()
                sizes[status.st_dev, status.st_ino or path] = status.st_size
    return sum(sizes.values())
