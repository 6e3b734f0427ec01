"""Remembers the mesh's members while they are off. It does no I/O, and its times are Unix seconds.

Membership knows a failed node for an hour at most, and not across a restart. The roster keeps each member's last
record until the member leaves, the user has it forgotten, or a month has passed. Nodes gossip their records of absent
members, so a newcomer learns of them, and a node that was off learns who has been forgotten meanwhile.

Forgetting is not expelling: a forgotten node keeps its key, and is a member again as soon as it runs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

import msgspec
from msgspec.structs import replace

from meshmoe.core.ids import NodeId
from meshmoe.mesh.gossip.reach import are_linked, connected_parts
from meshmoe.mesh.gossip.values import VALUE_BYTES_MAX
from meshmoe.mesh.gossip.view import NodeView, reaches_of
from meshmoe.mesh.gossip.whereabouts import UNLINKED_MAX, Absent, LayerBitmaps, MemberRecord, Standing
from meshmoe.mesh.switching.records import DownloadReport, Ledger, SwitchReport
from meshmoe.mesh.switching.target import RunnerReport

FORGET_AFTER_S = 30 * 24 * 3600

_RECORDS_MAX = 1024
"""Beyond this number, the records that were seen longest ago are dropped."""

type Views = Mapping[NodeId, NodeView]


def held_bitmaps(view: NodeView) -> LayerBitmaps:
    """Return the experts that are resident at a node."""
    return tuple(view.holdings.get(layer, b"") for layer in range(1 + max(view.holdings, default=-1)))


def stored_bitmaps(view: NodeView) -> LayerBitmaps:
    """Return the experts on a node's disk. Until it has published them, only the resident ones are known."""
    if cannot_wake(view):
        return ()
    return held_bitmaps(view) if view.stored is None else view.stored.experts


def is_serving(view: NodeView) -> bool:
    """Return whether a node can be relied on to answer."""
    return view.info is not None and view.info.state == "serving" and not view.suspect


def is_dormant(view: NodeView) -> bool:
    """Return whether a node's model sleeps or is waking, and the node has reported what it would offer."""
    has_slept = view.stored is not None and view.stored.capacity_bytes is not None
    return has_slept and view.info is not None and view.info.state == "starting" and not view.suspect


def cannot_wake(view: NodeView) -> bool:
    """Return whether a sleeping node is unable to load the model, so that it offers neither experts nor capacity."""
    return view.runner is not None and view.runner.cannot_wake


def capacity_of(view: NodeView) -> int:
    """Return how much of the experts a node can hold, at their full size, now or once it has woken."""
    if view.stored is not None and is_dormant(view):
        return 0 if cannot_wake(view) else view.stored.capacity_bytes or 0
    return 0 if view.info is None else view.info.capacity_bytes * 100 // view.info.compact_percent


def can_page(view: NodeView) -> bool:
    """Return whether a node loads experts from its disk as they are needed, now or once it has woken."""
    if view.stored is not None and is_dormant(view):
        return view.stored.can_page and not cannot_wake(view)
    return view.info is not None and view.info.maps


def runner_reports(views: Views, me: NodeId, digest: str | None) -> dict[NodeId, RunnerReport]:
    """Return the peers' reports. One that is leaving counts only while it has the model with this digest loaded."""
    reports = {}
    for node, view in views.items():
        if node == me or view.info is None or (report := view.runner) is None:
            continue
        if view.info.state != "leaving" or (report.model == digest and report.state in ("open", "drained")):
            reports[node] = report
    return reports


def switch_reports(views: Views, me: NodeId, ledger: Ledger) -> dict[NodeId, SwitchReport | None]:
    """Return the reports of the peers that a switch waits for. A turn does not wait for a newcomer's first trunk."""
    is_turn = ledger.preparing is not None and ledger.preparing.is_turn
    reports = {}
    for node, view in views.items():
        is_leaving = view.info is not None and view.info.state == "leaving"
        is_fetching = view.runner is not None and view.runner.lacks_trunk and not view.runner.is_dormant
        if node != me and not is_leaving and not (is_turn and is_fetching):
            reports[node] = view.switch
    return reports


def download_reports(views: Views, me: NodeId) -> dict[NodeId, DownloadReport | None]:
    """Return the reports of the peers that take part in a download."""
    staying = (view for view in views.values() if view.info is None or view.info.state != "leaving")
    return {view.node: view.download for view in staying if view.node != me}


def parts_without(views: Views, node: NodeId) -> list[set[NodeId]]:
    """Return the parts into which the other nodes would fall without one. Those that are leaving connect nothing."""
    staying = {name for name, view in views.items() if view.info is None or view.info.state != "leaving"}
    reaches = reaches_of(views)
    if not any(reach is not None and reach.indirect for reach in reaches.values()):
        return [staying - {node}] if staying - {node} else []
    return connected_parts(reaches, sorted(staying - {node}))


class Roster:
    """One node's records of the other members.

    Attributes:
        records: The latest record of each, including those of forgotten ones, in the order in which they joined.
        version: Grows with every change other than that of a time.
    """

    def __init__(
        self, me: NodeId, records: Iterable[MemberRecord] = (), is_admitted: Callable[[NodeId], bool] = lambda _: True
    ) -> None:
        """Begin with the records of an earlier run. Those that ``is_admitted`` rejects, once expelled, are ignored."""
        self._me = me
        self._is_admitted = is_admitted
        self.records = {NodeId(record.node): record for record in records if record.node != me}
        self.version = 0

    def absent(self, views: Views) -> list[MemberRecord]:
        """Return the members that are not running, by name."""
        return [record for record in self._not_running(views) if record.standing is not Standing.FORGOTTEN]

    def only_models(self, views: Views) -> dict[NodeId, list[str]]:
        """Return, for each member that has any, the names of its local models that no other serving node has.

        For a running member, they are what switching it off would cost. For an absent one, they are what is missing.
        """
        had = {NodeId(record.node): set(record.models or ()) for record in self.absent(views)}
        had |= {node: {model.name for model in view.models} for node, view in views.items()}
        serving = [node for node, view in views.items() if view.takes_requests and not view.suspect]
        only = {node: names.difference(*(had[one] for one in serving if one != node)) for node, names in had.items()}
        return {node: sorted(names) for node, names in only.items() if names}

    def gateways(self, views: Views) -> dict[NodeId, list[NodeId]]:
        """Return, for each member that others need as a gateway, those others.

        For a running member, they would be cut off without it. For an absent one, they seem absent too, and may be
        running all the while.
        """
        found: dict[NodeId, list[NodeId]] = {}
        for node in views:
            *smaller, largest = sorted(parts_without(views, node), key=len) or [set()]
            if smaller:
                is_tie = len(smaller[-1]) == len(largest)
                found[node] = sorted(set().union(*smaller, largest if is_tie else ()))
        for record in self.absent(views):
            for gateway in self.gateways_to(NodeId(record.node), views):
                found.setdefault(gateway, []).append(NodeId(record.node))
        return found

    def gateways_to(self, node: NodeId, views: Views) -> list[NodeId]:
        """Return the fewest absent members through which the running nodes can reach an absent one. Empty as a rule."""
        record = self.records.get(node)
        if record is None or node in views or not views.keys() <= set(record.unlinked):
            return []
        unlinked = {NodeId(one.node): set(one.unlinked) for one in self.absent(views)}
        paths: dict[NodeId, list[NodeId]] = {name: [] for name, far in unlinked.items() if not views.keys() <= far}
        reached = list(paths)
        for gateway in reached:  # a breadth-first search, during which the list grows
            for name, far in unlinked.items():
                if name not in paths and gateway not in far and name not in unlinked[gateway]:
                    paths[name] = [*paths[gateway], gateway]
                    reached.append(name)
        return paths.get(node, [])

    def unavailable(self, views: Views) -> list[MemberRecord]:
        """Return the members that take no requests now: the absent ones, and those that are starting or leaving."""
        return self.absent({node: view for node, view in views.items() if view.takes_requests})

    def has_forgotten(self, node: NodeId, generation: int) -> bool:
        """Return whether a run of a node has been forgotten."""
        record = self.records.get(node)
        return record is not None and record.standing is Standing.FORGOTTEN and record.generation >= generation

    def observe(self, views: Views, now_s: float) -> None:
        """Record the running nodes, learn what they know of absent ones, and forget those whose time has come."""
        for node, view in views.items():
            if node == self._me:
                continue
            self._see(view, views, int(now_s))
            for record in view.absent.members if view.absent is not None else ():
                self._learn(record, views, now_s)
        recent = [record for record in self.records.values() if now_s - record.seen_s < FORGET_AFTER_S]
        if len(self.records) > min(len(recent), _RECORDS_MAX):
            recent.sort(key=lambda record: record.seen_s)
            kept = {record.node for record in recent[-_RECORDS_MAX:]}
            self.records = {node: record for node, record in self.records.items() if node in kept}
            self.version += 1

    def note_leave(self, node: NodeId) -> None:
        """Note that a member has left. `forget_leavers` forgets it, unless the mesh cannot do without it."""
        record = self.records.get(node)
        if record is not None and record.standing is Standing.MEMBER:
            self._put(replace(record, standing=Standing.LEFT))

    def forget_leavers(self, views: Views) -> None:
        """Forget the members that have left, unless a local model or another member is missing without them.

        Call it while the nodes that stay hold every expert.
        """
        for record in self.absent(views):
            node = NodeId(record.node)
            if record.standing is not Standing.LEFT or node in {*self.only_models(views), *self.gateways(views)}:
                continue
            if len(parts_without(views, node)) < 2:  # Members that it has cut off seem to run for a few more seconds.
                self.forget(node, record.generation, record.seen_s)

    def forget(self, node: NodeId, generation: int, now_s: float) -> None:
        """Forget a member, up to its recorded run or the given later one."""
        if (record := self.records.get(node)) is not None:
            generation = max(generation, record.generation)
        self._put(MemberRecord(node, generation, Standing.FORGOTTEN, int(now_s)))

    def news(self, views: Views) -> Absent:
        """Return the entry to gossip. If not all records fit, it has those that were seen last.

        Local models take only the room that is left, so that they never displace the record of another's experts.
        """
        records = sorted(self._not_running(views), key=lambda record: -record.seen_s)
        free_bytes = VALUE_BYTES_MAX - 4
        kept: dict[str, MemberRecord] = {}
        sizes: dict[str, int] = {}
        for record in [*(replace(record, models=None, preceding=()) for record in records), *records]:
            size_bytes = len(msgspec.msgpack.encode(record))
            more_bytes = size_bytes - sizes.get(record.node, 0)
            if more_bytes <= free_bytes:
                free_bytes -= more_bytes
                kept[record.node] = record
                sizes[record.node] = size_bytes
        return Absent(tuple(kept.values()))

    def _not_running(self, views: Views) -> list[MemberRecord]:
        return [self.records[node] for node in sorted(self.records.keys() - views.keys()) if self._is_admitted(node)]

    def _see(self, view: NodeView, views: Views, now_s: int) -> None:
        info = view.info
        known = self.records.get(view.node)
        if info is None or (view.suspect and known is not None):
            return
        address = info.endpoints.address()
        record = MemberRecord(view.node, view.generation, Standing.MEMBER, now_s, address, info.model_digest)
        if view.reach is not None and view.reach.indirect:
            reaches = reaches_of(views)
            unlinked = sorted(other for other in views if not are_linked(reaches, view.node, other))
            record = replace(record, unlinked=tuple(unlinked[:UNLINKED_MAX]))
        # A sleeping node reports its disk once it has opened the model.
        if info.state != "starting" or (view.is_resting and view.stored is not None):
            experts = () if info.stores_model else stored_bitmaps(view)
            capacity_bytes = capacity_of(view) if is_dormant(view) else info.capacity_bytes
            record = replace(record, capacity_bytes=capacity_bytes, stores_model=info.stores_model)
            models = {model.name: model.kind for model in view.models}
            preceding = tuple(model.name for model in view.models if model.precedes_shared)
            self._put(replace(record, experts=experts, models=models, preceding=preceding))
        elif known is not None and known.standing is not Standing.FORGOTTEN:  # It has not looked at its disk yet.
            self._put(replace(known, generation=view.generation, standing=Standing.MEMBER, seen_s=now_s))

    def _learn(self, record: MemberRecord, views: Views, now_s: float) -> None:
        node = NodeId(record.node)
        if node == self._me or node in views or now_s - record.seen_s >= FORGET_AFTER_S:
            return
        known = self.records.get(node)
        if known is None:
            self._put(record)
            return
        earlier, later = sorted([record, known], key=_order)
        if later.models is None and later.standing is not Standing.FORGOTTEN:
            later = replace(later, models=earlier.models, preceding=earlier.preceding)
        self._put(later)

    def _put(self, record: MemberRecord) -> None:
        known = self.records.get(NodeId(record.node))
        if known is not None and known.standing is Standing.FORGOTTEN and record.standing is Standing.MEMBER:
            del self.records[NodeId(record.node)]  # It joins anew.
        self.records[NodeId(record.node)] = record
        if known is None or replace(known, seen_s=record.seen_s) != record:
            self.version += 1


def _order(record: MemberRecord) -> tuple[int, int, int]:
    """Order the records of one member. The time comes last, because clocks differ."""
    return record.generation, record.standing, record.seen_s
