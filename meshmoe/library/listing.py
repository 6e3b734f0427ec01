"""The one list of models. ``list``, ``ps``, ``/v1/models``, ``/api/tags``, ``/api/ps`` and the web page all show it.

A model has one row, however many places have it and whatever the mesh does with it. Nothing here does I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Literal

import msgspec

from meshmoe.core.ids import in_words
from meshmoe.library.inventory import StoredModel
from meshmoe.library.matching import exact_names
from meshmoe.library.recommended import full_name, name_to_pull
from meshmoe.status.schema import LocalModelStatus, NodeStatus, SharedModelStatus

type ModelState = Literal[
    "downloading", "interrupted", "stored", "loading", "loaded", "waiting", "asleep", "unavailable", "missing"
]


class ModelRow(StoredModel, kw_only=True):
    """A model. The inherited fields describe this machine's files, and ``path`` is empty if it has none.

    Its ``place`` is ``mesh`` if it is shared, and otherwise ``on NODES`` if this machine keeps it in no place.

    Attributes:
        kind: ``generate``, ``embed`` or ``rerank``. Empty if no running node offers it.
        state: ``downloading``, ``interrupted`` while it was, ``stored`` on a disk, or ``loaded``. A shared model may
            also be ``loading``, ``waiting`` for its turn, or ``asleep``. It is ``unavailable`` if it cannot be served
            now. Only the web page lists the recommended models that are ``missing``.
        disk_bytes: What it takes on this machine's disk, with its packed copies.
        nodes: The running nodes that have it, with the one that answers for it first.
        needs: The absent members without which it is unavailable.
        copies: How each of those nodes runs it by itself.
        shared: Its entry among the shared models, if it has one.
    """

    kind: str = ""
    state: ModelState = "stored"
    disk_bytes: int = 0
    nodes: list[str] = msgspec.field(default_factory=list)
    needs: list[str] = msgspec.field(default_factory=list)
    copies: list[LocalModelStatus] = msgspec.field(default_factory=list)
    shared: SharedModelStatus | None = None

    @property
    def is_offered(self) -> bool:
        """Whether a running node accepts requests for it."""
        return self.shared is not None or bool(self.copies)


def list_models(
    status: NodeStatus | None, stored: Sequence[StoredModel] = (), downloading: Collection[str] = ()
) -> list[ModelRow]:
    """List the models of a mesh and of this machine: first the shared ones, beginning with the default one.

    Args:
        status: That of this machine's node, if one runs.
        stored: The result of `stored_models`. Without it, there are only the models that nodes know of.
        downloading: The names that the node is pulling.
    """
    table = _Table()
    for shared in _shared_models(status):
        assert status is not None
        row = table.add(shared.short_name or shared.name, shared.name, *shared.aliases)
        _describe_shared(row, shared, status)
    for files in stored:
        _add_files(table, files, status)
    for copy in status.local_models if status is not None else ():
        _add_copy(table.find(copy.name) or table.add(copy.short_name or copy.name, copy.name), copy)
    for peer in status.peers if status is not None else ():
        for name in peer.only_models if peer.last_seen_s is not None else ():
            if not (row := table.find(name) or table.add(name, name)).is_offered:
                row.state = "unavailable"
                row.needs.append(peer.node)
    for name in downloading:
        on_hub = str(name_to_pull(name) or full_name(name))
        (table.find(on_hub) or table.add(name, on_hub)).state = "downloading"
    for row in table.rows:
        row.place = row.place or (f"on {in_words(row.nodes or row.needs)}" if row.nodes or row.needs else "fetched")
    return table.rows


class _Table:
    """The rows so far, which can be found by any of their full names."""

    def __init__(self) -> None:
        self.rows: list[ModelRow] = []
        self._by_name: dict[str, ModelRow] = {}

    def add(self, name: str, *full_names: str) -> ModelRow:
        row = ModelRow(name, full_names[0], "", "", 0)
        self.rows.append(row)
        for one in (form for name in full_names for form in exact_names(name)):
            self._by_name.setdefault(one, row)
        return row

    def find(self, name: str) -> ModelRow | None:
        """Return a name's row. Ollama's ``NAME:latest`` and the download ``ollama.com/NAME`` have the same one."""
        names = exact_names(name)
        return self._by_name.get(names[0]) or self._by_name.get(names[-1])


def _shared_models(status: NodeStatus | None) -> list[SharedModelStatus]:
    """Return the shared models. A node that is away from its mesh, or a program's own service, reports only one."""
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
    row.shared = shared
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


def _add_files(table: _Table, files: StoredModel, status: NodeStatus | None) -> None:
    """Add what this machine has of a model. Further copies under one name add only to its disk space."""
    served = None if status is None else status.model
    is_served = served is not None and files.place != "ollama" and bool(files.path) and files.path == served.path
    row = table.find(served.name if served is not None and is_served else files.full_name)
    row = row or table.add(files.name, files.full_name)
    row.disk_bytes += files.packed_bytes + (0 if files.source else files.size_bytes)
    row.packed_bytes += files.packed_bytes
    if row.shared is not None:
        row.path = row.path or files.path
        row.revision = row.revision or files.revision
    elif not row.place or (row.is_interrupted and files.place not in ("packed", "peers")):
        for field in ("name", "place", "path", "size_bytes", "is_interrupted", "revision", "source"):
            setattr(row, field, getattr(files, field))
        row.state = "interrupted" if files.is_interrupted else "stored"


def _add_copy(row: ModelRow, copy: LocalModelStatus) -> None:
    row.copies.append(copy)
    row.kind = row.kind or copy.kind
    row.size_bytes = row.size_bytes or copy.size_bytes
    if row.shared is None:
        row.nodes.append(copy.node)
    if copy.memory_bytes or copy.context_tokens:
        row.state = "loaded"
