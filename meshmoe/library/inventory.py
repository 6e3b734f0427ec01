"""The one list of models. ``list``, ``ps``, ``disk``, ``/v1/models``, ``/api/tags`` and the web page all show it.

A model has one row, however many places have it and whatever the mesh does with it.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Literal

import msgspec

from meshmoe.core.files import PACKED
from meshmoe.core.ids import in_words
from meshmoe.core.system import system
from meshmoe.library.finding import DIGEST_CHARS
from meshmoe.library.matching import Copy, exact_form, of_repository
from meshmoe.library.pinning import pin_name, pin_roots
from meshmoe.library.places import downloads, own_models_dir
from meshmoe.library.recommended import name_to_pull
from meshmoe.model.files.local import is_unfinished, weight_files
from meshmoe.model.store.unit_names import HEADERS
from meshmoe.native.packed_cache import packed_models
from meshmoe.state.paths import cache_dirs, name_of_store, state_dirs, stores_of
from meshmoe.status.schema import LocalModelStatus, NodeStatus, SharedModelStatus

type ModelState = Literal[
    "downloading", "interrupted", "stored", "loading", "loaded", "waiting", "asleep", "unavailable", "missing"
]

type FolderKind = Literal["fetched", "peers", "packed", "pinned"]
"""A download, weights that a node has received from its mesh, a packed copy, or the weights of created models."""


class ModelRow(msgspec.Struct):
    """A model.

    Attributes:
        name: The name that the user knows it by. It selects the model, and resumes an interrupted download.
        full_name: Its name on the hub, if it has one, and else the same.
        place: A `Place`, which is ``mesh`` if it is shared, or ``on NODES`` if this machine does not have it. It is
            ``packed`` if only a packed copy is left, and ``leftover`` for other folders without a usable model.
        path: Its directory or its first GGUF file on this machine. Empty for a created model.
        size_bytes: The size of its files. For an interrupted download, that is what has arrived.
        packed_bytes: The size of its packed copies, which take disk space in addition.
        disk_bytes: What it takes on this machine's disk, with those.
        folders: The paths in which meshmoe keeps its weights. A folder of several models counts for the first.
        is_interrupted: Whether it is a download that lacks files. It may also be running now.
        revision: Which revision it is, if this machine has several.
        source: For a created model, the one whose weights it has taken.
        kind: ``generate``, ``embed`` or ``rerank``. Empty if no running node offers it.
        state: ``downloading``, ``interrupted`` while it was, ``stored`` on a disk, or ``loaded``. A shared model may
            also be ``loading``, ``waiting`` for its turn, or ``asleep``. It is ``unavailable`` if it cannot be served
            now. Only the web page lists the recommended models that are ``missing``.
        nodes: The running nodes that have it, with the one that answers for it first.
        needs: The absent members without which it is unavailable.
        copies: How each of those nodes runs it by itself.
        shared: Its entry among the shared models, if it has one.
    """

    name: str
    full_name: str
    place: str = ""
    path: str = ""
    size_bytes: int = 0
    packed_bytes: int = 0
    disk_bytes: int = 0
    folders: dict[str, FolderKind] = {}
    is_interrupted: bool = False
    revision: str = ""
    source: str = ""
    kind: str = ""
    state: ModelState = "stored"
    nodes: list[str] = []
    needs: list[str] = []
    copies: list[LocalModelStatus] = []
    shared: SharedModelStatus | None = None

    @property
    def is_offered(self) -> bool:
        """Whether a running node accepts requests for it."""
        return self.shared is not None or bool(self.copies)

    @property
    def resume_command(self) -> str:
        """The command that resumes its download, which is the mesh's if this machine has only a part of it."""
        return f"meshmoe {'model use' if self.place == 'peers' else 'pull'} {system.shell_word(self.name)}"

    @property
    def names(self) -> list[str]:
        """All its names in full."""
        return [self.name, self.full_name, *(self.shared.aliases if self.shared is not None else ())]


def list_models(
    status: NodeStatus | None, copies: Sequence[Copy] = (), downloading: Collection[str] = ()
) -> list[ModelRow]:
    """List the models of a mesh and of this machine: first the shared ones, beginning with the default one.

    Args:
        status: That of this machine's node, if one runs.
        copies: The result of `list_copies`, whose files are then measured. Without it, nothing is read, and there are
            only the models that nodes know of.
        downloading: The names that the node is pulling.
    """
    table = _Table()
    for shared in _shared_models(status):
        assert status is not None
        row = table.add(ModelRow(shared.short_name or shared.name, shared.name, shared=shared))
        _describe_shared(row, shared, status)
    if copies:
        _add_folders(table, _add_files(table, copies, status))
    for local in status.local_models if status is not None else ():
        _add_copy(table.row(Copy("member", local.name, short_name=local.short_name)), local)
    for peer in status.peers if status is not None else ():
        for name in peer.only_models if peer.last_seen_s is not None else ():
            if not (row := table.row(Copy("member", name))).is_offered:
                row.state = "unavailable"
                row.needs.append(peer.node)
    for name in downloading:
        table.row(Copy("fetched", str(name_to_pull(name) or name), short_name=name)).state = "downloading"
    if status is not None and (switch := status.switch) and switch.is_download and switch.stage == "preparing":
        row = table.row(Copy("peers", switch.model))
        row.place = row.place or "peers"
        row.state = row.state if row.is_offered else "downloading"
        row.is_interrupted = False
    for row in table.rows:
        row.place = row.place or (f"on {in_words(row.nodes or row.needs)}" if row.nodes or row.needs else "fetched")
    return sorted(table.rows, key=lambda row: row.place == "bundled")


class _Table:
    """The rows so far, by each of their names."""

    def __init__(self) -> None:
        self.rows: list[ModelRow] = []
        self._by_name: dict[str, ModelRow] = {}

    def add(self, row: ModelRow) -> ModelRow:
        self.rows.append(row)
        for name in row.names:
            self._by_name.setdefault(exact_form(name), row)
        return row

    def row(self, copy: Copy) -> ModelRow:
        """Return the row that has a model's full or listed name, or else a new one."""
        known = self._by_name.get(exact_form(copy.name)) or self._by_name.get(exact_form(copy.listed_name))
        return known or self.add(ModelRow(copy.listed_name, copy.name))


def _shared_models(status: NodeStatus | None) -> list[SharedModelStatus]:
    """Return the shared models. A node that is away from its mesh reports only one."""
    if status is None or status.shared_models or (model := status.model) is None:
        return [] if status is None else status.shared_models
    size_bytes = model.trunk_bytes + model.expert_bytes_total
    only = SharedModelStatus(
        name=model.name, digest=model.digest, size_bytes=size_bytes, is_current=True, is_default=True
    )
    return [only]


def _describe_shared(row: ModelRow, shared: SharedModelStatus, status: NodeStatus) -> None:
    model = status.model if status.model is not None and status.model.digest == shared.digest else None
    running = [peer for peer in status.peers if peer.state == "alive"]
    absent = [peer for peer in status.peers if peer.last_seen_s is not None]
    row.kind = "generate"
    row.place = "mesh"
    row.size_bytes = shared.size_bytes if model is None else model.trunk_bytes + model.expert_bytes_total
    row.path = "" if model is None else model.path
    row.nodes = [peer.node for peer in running] or [status.node]
    if not shared.is_current:
        row.needs = [peer.node for peer in absent if shared.name in peer.turn_needs]
        row.state = "unavailable" if row.needs else "waiting"
    elif not status.serving.ready:
        row.needs = [peer.node for peer in absent if peer.needed_experts]
        if status.phase == "asleep" or (status.coverage is not None and status.coverage.missing_bytes):
            row.needs = row.needs or [peer.node for peer in absent]  # the others have the files, but not the memory
        row.state = "unavailable" if row.needs or status.phase in ("serving", "asleep", "leaving") else "loading"
        if not row.needs and status.switch is not None and status.switch.stage in ("draining", "loading"):
            row.state = "loaded" if status.switch.stage == "draining" and status.phase == "serving" else "loading"
    elif status.phase == "asleep":
        row.state = "asleep"
    else:
        row.state = "loaded" if model is not None and status.phase == "serving" else "loading"
        row.nodes = [peer.node for peer in running if peer.experts_held or peer.is_self] or row.nodes


def _add_copy(row: ModelRow, copy: LocalModelStatus) -> None:
    row.copies.append(copy)
    row.kind = row.kind or copy.kind
    row.size_bytes = row.size_bytes or copy.size_bytes
    if row.shared is None:
        row.nodes.append(copy.node)
    if copy.memory_bytes or copy.context_tokens:
        row.state = "loaded"


def _add_files(table: _Table, copies: Sequence[Copy], status: NodeStatus | None) -> dict[Copy, ModelRow]:
    """Add this machine's models, and return their rows. Files that are in several places count for the first."""
    served = None if status is None else status.model
    rows: dict[Copy, ModelRow] = {}
    firsts: dict[Path, Copy] = {}
    for copy in copies:
        with suppress(OSError):  # it has just been deleted
            is_unfinished_here = copy.place == "peers" or (copy.place == "fetched" and is_unfinished(copy.directory))
            if not (copy.is_complete or is_unfinished_here or copy.place == "ollama"):
                continue
            path = copy.path.resolve()
            first = copy if copy.created else firsts.setdefault(path, copy)
            if first in rows and (first.place != copy.place or first.name == copy.name):
                rows[copy] = rows[first]
                continue
            is_served = served is not None and not copy.is_exact and str(path) == served.path
            rows[copy] = table.row(Copy("mesh", served.name) if served is not None and is_served else copy)
            _describe_files(rows[copy], copy, "" if copy.created else str(path))
            rows[copy].revision = rows[copy].revision or _revision_note(copy, copies)
    return rows


def _describe_files(row: ModelRow, copy: Copy, path: str) -> None:
    """Add what this machine has of a model. Further copies under one name add only to its disk space."""
    files = weight_files(copy.path) if copy.path.is_file() else [copy.path]
    size_bytes = copy.created.size_bytes if copy.created else directory_bytes(*files)
    row.disk_bytes += 0 if copy.created else size_bytes
    row.path = row.path or path
    if not row.place or (row.is_interrupted and copy.place != "peers"):
        row.name = copy.listed_name
        row.place = copy.place
        row.path = path
        row.size_bytes = size_bytes
        row.source = copy.created.source if copy.created else ""
        row.is_interrupted = not copy.is_complete and copy.place != "ollama"
        row.state = "interrupted" if row.is_interrupted else "stored"


def _revision_note(copy: Copy, copies: Sequence[Copy]) -> str:
    """Say which revision a download is, or nothing if this machine has no other revision of its model."""
    name = copy.hub_name
    if copy.place != "fetched" or name is None:
        return ""
    same = [one for one in of_repository(name, copies) if one.place == "fetched" and one.is_complete]
    if len({one.directory for one in same if one.hub_name and one.hub_name.tag.lower() == name.tag.lower()}) < 2:
        return ""
    commit = copy.origin.revision[:12] if copy.origin is not None else ""
    if name.revision:
        is_commit = commit.startswith(name.revision[:12])
        return f"earlier revision {commit}" if is_commit else f"revision {name.revision}"
    return f"latest revision {commit}".strip()


def _add_folders(table: _Table, rows: dict[Copy, ModelRow]) -> None:
    """Give each of meshmoe's folders to the first model that it belongs to, or else to a row of its own."""
    for kind, name, folder in _folders():
        row = next((row for copy, row in rows.items() if _has_folder(copy, kind, name, folder)), None)
        row = row or (table.row(Copy("served", name)) if kind == "packed" else table.add(ModelRow(name, name)))
        row.place = row.place or ("packed" if kind == "packed" else "leftover")
        row.folders[str(folder)] = kind
        if kind == "packed":
            size_bytes = directory_bytes(folder)
            row.packed_bytes += size_bytes
            row.disk_bytes += size_bytes


def _folders() -> Iterator[tuple[FolderKind, str, Path]]:
    """Yield the folders in which meshmoe keeps weights, each with its kind and the name that it has by itself."""
    if (models := own_models_dir()) is not None:
        yield from (("fetched", path.name, path) for path in dict.fromkeys(one.directory for one in downloads(models)))
        pins = [path for root in pin_roots(models) for path in sorted(root.glob("*"))]
        yield from (("pinned", path.name.rpartition("-")[0], path) for path in pins)
    for path in [store for state in state_dirs() for store in stores_of(state) if store.is_dir()]:
        yield "peers", name_of_store(path) or path.name[:DIGEST_CHARS], path
    for path in [model.path for cache in cache_dirs() for model in packed_models(cache / PACKED)]:
        if not path.is_symlink() and directory_bytes(path):
            yield "packed", path.name.rsplit("-", 3)[0], path


def _has_folder(copy: Copy, kind: FolderKind, name: str, folder: Path) -> bool:
    """Return whether a folder is a model's. Nothing records the digest of another program's file, so its name tells."""
    if kind == "pinned":
        return copy.created is not None and folder.name == pin_name(copy.created)
    if kind != "packed" or copy.created:
        return copy.directory == folder.resolve()
    if digests := {copy.directory.name} if copy.place == "peers" else copy.digests:
        return any(f"-{digest[:DIGEST_CHARS]}-" in folder.name for digest in digests)
    names = copy.name, copy.name.removesuffix(":latest"), copy.path.name.removesuffix(".gguf")
    return copy.place != "fetched" and name in (re.sub(r"[^\w.-]+", "-", one) for one in names)


def directory_bytes(*paths: Path) -> int:
    """Add up the sizes of the files at or under some paths. One with several names counts once, where that shows."""
    sizes = {}
    for file in (file for path in paths for file in (path, *path.rglob("*"))):
        with suppress(FileNotFoundError):  # a running node renames and deletes experts
            if HEADERS not in file.parts and file.is_file():
                status = file.stat()
                sizes[status.st_dev, status.st_ino or file] = status.st_size
    return sum(sizes.values())
