"""Whether the mesh has the weights to serve a request now, and whether it would have them without one of its nodes.

Sleeping nodes report their disks and their capacities, so both answers hold whether the model is awake or asleep. They
come from gossip and the roster alone, without I/O, so the simulator asks the same code as a real node.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence, Set
from dataclasses import dataclass
from math import gcd
from operator import is_
from typing import Literal, NamedTuple

from meshmoe.core.errors import CapacityError, ExpertUnavailableError, MeshmoeError, NotReadyError
from meshmoe.core.expert_sets import NO_EXPERTS, ExpertSet, ExpertSizes, union
from meshmoe.core.ids import ExpertId, NodeId, in_words
from meshmoe.core.units import format_age, format_size, plural
from meshmoe.mesh.gossip.roster import (
    Roster,
    Views,
    can_page,
    cannot_wake,
    capacity_of,
    held_bitmaps,
    is_dormant,
    is_serving,
    parts_without,
    stored_bitmaps,
)
from meshmoe.mesh.gossip.view import NodeView
from meshmoe.mesh.gossip.whereabouts import LayerBitmaps, MemberRecord

_NAMED_MAX = 8
"""A message describes at most this many absent members."""


CRASH_WAIT_S = 30.0
"""How long a member must have been away before the experts that only it has are downloaded again."""

START_WAIT_S = 300.0
"""How long a node that starts waits for such a member instead, as machines come back one by one after a power cut."""


@dataclass(slots=True)
class HubAccess:
    """A node's access to the hub: the Unix times of the node's start, and of its next try after a failure."""

    started_s: float
    retry_s: float = 0.0

    def has_waited_for(self, absent: MemberRecord, now_s: float) -> bool:
        """Return whether a member has been away for so long that what only it has is downloaded again."""
        has_crashed = absent.seen_s >= self.started_s
        return now_s >= (absent.seen_s + CRASH_WAIT_S if has_crashed else self.started_s + START_WAIT_S)


class OwnState(NamedTuple):
    """What only a node itself knows about its weights.

    Attributes:
        on_disk: The experts on its disk.
        unfound: The experts for which custody has long found no source.
        missing_bytes: The capacity that the mesh lacks; 0 if this node can make up for it by paging.
        has_served: Whether it has seen a holder for every expert since it started.
        can_page: Whether it can load an expert for a request, however full its memory is.
        blocked: The experts that it should load but cannot, because of a problem with its disk.
        is_dormant: Whether its model sleeps or is waking, so that a request waits for all that the mesh can load.
    """

    on_disk: Set[ExpertId] = NO_EXPERTS
    unfound: Collection[ExpertId] = ()
    missing_bytes: int = 0
    has_served: bool = False
    can_page: bool = False
    blocked: Collection[ExpertId] = ()
    is_dormant: bool = False


class SwitchOff(NamedTuple):
    """What switching a node off would cost, and why. If it is the ``service``, the note says what would change that.

    ``models`` means that the mesh's model would still be served, but some local models would not.
    """

    cost: Literal["nothing", "speed", "models", "service"]
    note: str = ""


class _NodeSets(NamedTuple):
    """The experts in a node's memory, those in its memory or on its disk, and the entries that say so."""

    entries: tuple[object, ...]
    held: ExpertSet
    anywhere: ExpertSet


class Availability:
    """Finds out where one model's experts are."""

    def __init__(
        self, me: NodeId, digest: str, expert_bytes: Mapping[ExpertId, int], part: str, roster: Roster
    ) -> None:
        """Describe the model with this digest. ``part`` is the noun that messages use for one of its experts."""
        self.hub: HubAccess | None = None
        """None if the model cannot be downloaded."""
        self._me = me
        self._digest = digest
        self._part = part
        self._roster = roster
        self._sizes = ExpertSizes(expert_bytes)
        self._all = self._sizes.experts
        self._total_bytes = self._sizes.total_bytes
        self._step_bytes = gcd(*set(expert_bytes.values()))
        self._sets: dict[NodeId, _NodeSets] = {}

    @property
    def expert_count(self) -> int:
        """The number of the model's experts."""
        return len(self._all)

    # -- now ---------------------------------------------------------------------------------------------------------

    def problem(self, views: Views, own: OwnState, now_s: float) -> MeshmoeError | None:
        """Return why the mesh lacks the weights for a request, or None if it has them. ``now_s`` is the Unix time.

        Once the mesh has served, the experts of a failed node need not be loaded yet, provided that they have a source.
        A request then waits for those that it calls.
        """
        problem = self._problem(views, own, now_s)
        if isinstance(problem, ExpertUnavailableError | CapacityError):
            failing = sorted(node for node, view in views.items() if cannot_wake(view))
            if failing:
                return ExpertUnavailableError(
                    f"the model cannot be loaded on {in_words(failing)}: see `meshmoe status` there"
                )
        return problem

    def _problem(self, views: Views, own: OwnState, now_s: float) -> MeshmoeError | None:
        lacking = self._lacking(views)
        if not lacking:
            return None
        nowhere = self._nowhere(views, own.on_disk)
        absent = self._roster.absent(views)
        if self.needs_hub(views, own.on_disk, now_s):
            count = self._count(len(nowhere))
            return None if own.is_dormant else NotReadyError(f"{count} must be downloaded again: try again later")
        if any(nowhere & self._had(record) for record in absent):
            may_download = self.hub is not None and self.hub.retry_s <= now_s and not self.missing_bytes(views)
            other_way = ", or wait until the others have downloaded them" if may_download else ""
            return ExpertUnavailableError(self._absence(nowhere, absent, views, now_s) + other_way)
        if lost := self._count_lost(nowhere, views, own):
            return ExpertUnavailableError(
                f"no running node has {self._count(lost)} of the model, and no known member had them: start a "
                "node that has the model's files, with --model"
            )
        if own.is_dormant:
            missing_bytes = self.missing_bytes(views)
            return CapacityError(self._shortage(missing_bytes, absent, views, now_s)) if missing_bytes else None
        if own.missing_bytes:
            return CapacityError(self._shortage(own.missing_bytes, absent, views, now_s, len(lacking)))
        blocked = len(lacking & ExpertSet.of(own.blocked))
        if own.has_served and (own.can_page or not blocked) and self._can_restore(lacking, views, own.on_disk):
            return None
        if blocked:  # This names no file, because /health shows it to clients without an API key.
            return NotReadyError(
                f"{blocked} {self._part}s are missing, because of a problem with the files or the disk of {self._me}"
            )
        counts = f"{len(lacking)} of {len(self._all)}"
        return NotReadyError(f"{counts} {self._part}s are still being loaded: try again in a moment")

    def needs_hub(self, views: Views, on_disk: Set[ExpertId], now_s: float) -> bool:
        """Return whether to download experts: no running node has them, they would fit, and waiting has not helped."""
        hub = self.hub
        if hub is None or now_s < hub.retry_s or not (nowhere := self._nowhere(views, on_disk)):
            return False
        is_unsure = any(cannot_wake(view) or (_may_have_more(view) and not is_dormant(view)) for view in views.values())
        if is_unsure or self.missing_bytes(views):
            return False
        return all(hub.has_waited_for(one, now_s) for one in self._roster.absent(views) if nowhere & self._had(one))

    def missing_bytes(self, views: Views) -> int:
        """Return the capacity that the nodes lack once all have loaded. 0 if one can page, or has not reported yet."""
        staying = [view for view in views.values() if view.info is None or view.info.state != "leaving"]
        if any(can_page(view) or not _is_available(view) for view in staying):
            return 0
        return self._short_bytes(staying)

    def _count_lost(self, nowhere: ExpertSet, views: Views, own: OwnState) -> int:
        """Count the experts that no known member has. Custody, which looks for them, does not run during a sleep."""
        if not own.is_dormant:
            return len(self.lost(views, own))
        return len(nowhere) if all(map(_is_available, views.values())) else 0

    def lost(self, views: Views, own: OwnState) -> ExpertSet:
        """Return the experts that no known member has, whether it is running or not."""
        if not own.unfound or any(map(_may_have_more, views.values())):
            return NO_EXPERTS
        unknown = self._nowhere(views, own.on_disk) - union(map(self._had, self._roster.absent(views)))
        return unknown & ExpertSet.of(own.unfound)

    def needs(self, views: Views, on_disk: Set[ExpertId]) -> tuple[int, dict[str, int]]:
        """Return the number of experts that only absent members have, and how many of these each of them has."""
        absent = self._roster.absent(views)
        nowhere = self._nowhere(views, on_disk) if absent else NO_EXPERTS
        has = {record.node: nowhere & self._had(record) for record in absent}
        return len(union(has.values())), {node: len(experts) for node, experts in has.items()}

    def is_self_sufficient(self, views: Views) -> bool:
        """Return whether the nodes that are not leaving hold every expert."""
        return not self._lacking({view.node: view for view in views.values() if is_serving(view)})

    def _can_restore(self, lacking: ExpertSet, views: Views, on_disk: Set[ExpertId]) -> bool:
        """Return whether this node can get all of some experts. Custody fetches none from a peer's partial store."""
        peers = (view for view in views.values() if view.node != self._me and not view.suspect)
        if any(view.info and view.info.stores_model and view.info.state != "leaving" for view in peers):
            return True
        return not lacking - on_disk

    def _absence(self, nowhere: ExpertSet, absent: Sequence[MemberRecord], views: Views, now_s: float) -> str:
        """Name the absent members that have some experts, and the fewest that would bring them back."""
        has = {record.node: nowhere & self._had(record) for record in absent}
        left = union(has.values())
        count = self._count(len(left))
        described = last_seen([record for record in absent if has[record.node]], now_s)
        if enough := [node for node in has if has[node] == left]:
            advice = start_advice(self._roster, views, enough, is_one_enough=True)
        else:
            chosen = []
            while left:
                chosen.append(max((len(has[node] & left), node) for node in has)[1])
                left -= has[chosen[-1]]
            advice = start_advice(self._roster, views, sorted(chosen), is_one_enough=False)
        return f"no running node has {count} of the model, only {described}: {advice}"

    def _shortage(
        self, missing_bytes: int, absent: Sequence[MemberRecord], views: Views, now_s: float, lacking_count: int = 0
    ) -> str:
        advice = "start another node, or raise --capacity"
        if helpful := [record for record in absent if record.capacity_bytes]:
            cut_off = [record.node for record in helpful if _is_unlinked(self._roster, views, record.node)]
            advice = f"start {last_seen(helpful, now_s)}, or raise --capacity"
            if cut_off:
                advice = f"{start_advice(self._roster, views, cut_off, is_one_enough=False)}, or raise --capacity"
        unheld = f", and no node holds {lacking_count} {self._part}s" if lacking_count else ""
        return (
            f"the mesh cannot hold the whole model: {format_size(missing_bytes)} ({missing_bytes} bytes) of "
            f"capacity are missing{unheld}; {advice}"
        )

    # -- without a node ----------------------------------------------------------------------------------------------

    def switch_off(
        self,
        views: Views,
        slowdowns: Mapping[NodeId, float],
        only_models: Mapping[NodeId, Sequence[str]] | None = None,
    ) -> dict[NodeId, SwitchOff]:
        """Predict the effect of cutting each running node's power. Empty if the mesh cannot serve with all of them.

        ``slowdowns`` has the nodes without which placement expects requests to take longer, each with the factor.
        ``only_models`` has each node's local models that no other node has.
        """
        serving = list(filter(_is_available, views.values()))
        if self._obstacle(serving):
            return {}
        held = {view.node: self._sets_of(view).held for view in serving}
        found = {}
        for node in views:
            rest = [view for view in serving if view.node != node]
            alone = held.get(node, NO_EXPERTS) - union(held[view.node] for view in rest)
            parts = parts_without(views, node)
            if obstacle := self._obstacle(rest) or self._stranding(parts, rest):
                found[node] = SwitchOff("service", obstacle)
            elif only_models and only_models.get(node):
                found[node] = SwitchOff("models", f"no other node has {in_words(only_models[node])}")
            elif len(parts) > 1:
                found[node] = SwitchOff("speed", "the others reach each other only through it, and would work apart")
            elif short_bytes := self._short_bytes(rest) if node in held else 0:
                found[node] = SwitchOff("speed", f"the others would page {format_size(short_bytes)} from disk")
            elif node in slowdowns:
                found[node] = SwitchOff("speed", f"requests would take {slowdowns[node]:.1f}× as long")
            elif alone:
                found[node] = SwitchOff("speed", f"the others would first have to load {self._amount(alone)}")
            else:
                found[node] = SwitchOff("nothing")
        return found

    def short_bytes_without(self, views: Views, node: NodeId) -> int:
        """Return the memory that the other nodes would lack after a serving node has left. 0 if there are no others."""
        rest = [view for view in views.values() if _is_available(view) and view.node != node]
        return self._short_bytes(rest) if rest and node in views and _is_available(views[node]) else 0

    def _stranding(self, parts: Sequence[set[NodeId]], serving: Sequence[NodeView]) -> str:
        """Return why some nodes could not serve if the mesh fell into these parts. Empty if all could."""
        groups = ([view for view in serving if view.node in part] for part in parts)
        stranded = sorted(view.node for group in groups if group and self._obstacle(group) for view in group)
        if not stranded:
            return ""
        return f"it is the only way from {in_words(stranded)} to the other nodes; open the ports of a second machine"

    def _obstacle(self, nodes: Sequence[NodeView]) -> str:
        """Return why some nodes could not serve without the last one, and what would change that. Empty if they can."""
        if not nodes:
            return f"it is the only node; add a machine with {format_size(self._total_bytes)} for {self._part}s"
        nowhere = self._all - union(map(self._has, nodes))
        short_bytes = self._short_bytes(nodes)
        more = f"give the others {format_size(short_bytes)} more memory"
        if short_bytes and not any(map(can_page, nodes)):
            return f"the others cannot hold the model; add a machine, or {more}"
        if not nowhere:
            return ""
        advice = "start another node with --model and the model's files"
        advice += f", or {more}" if short_bytes else ", or wait until the others have made their copies"
        only = self._amount(nowhere) + ("" if self.hub is None else ", which the others would have to download")
        return f"it has the only copy of {only}; {advice}. `meshmoe leave` on it hands them over first"

    def _short_bytes(self, nodes: Sequence[NodeView]) -> int:
        """Return the memory that some nodes lack to hold every expert once. Each can only hold whole experts."""
        return max(0, self._total_bytes - sum(size - size % self._step_bytes for size in map(capacity_of, nodes)))

    # -- sets of experts ---------------------------------------------------------------------------------------------

    def _among(self, bitmaps: LayerBitmaps) -> ExpertSet:
        return self._all.among(enumerate(bitmaps))

    def _lacking(self, views: Views) -> ExpertSet:
        return self._all - union(self._sets_of(view).held for view in views.values())

    def _nowhere(self, views: Views, on_disk: Set[ExpertId]) -> ExpertSet:
        """Return the experts that no running node has in memory or on disk."""
        others = union(self._has(view) for view in views.values() if view.node != self._me)
        return self._lacking(views) - others - on_disk

    def _has(self, view: NodeView) -> ExpertSet:
        """Return the experts in a running node's memory or on its disk."""
        if view.info is not None and view.info.stores_model and view.info.model_digest == self._digest:
            return self._all
        if view.info is None or (view.info.state == "starting" and view.stored is None):
            record = self._roster.records.get(view.node)
            return NO_EXPERTS if record is None else self._had(record)
        return self._sets_of(view).anywhere

    def _sets_of(self, view: NodeView) -> _NodeSets:
        """Return a running node's sets, which are converted only when its entries have changed."""
        entries = view.holdings, view.stored, view.runner
        known = self._sets.get(view.node)
        if known is None or not all(map(is_, known.entries, entries)):
            held = self._among(held_bitmaps(view))
            known = _NodeSets(entries, held, held | self._among(stored_bitmaps(view)))
            self._sets[view.node] = known
        return known

    def _had(self, record: MemberRecord) -> ExpertSet:
        if record.model_digest != self._digest:
            return NO_EXPERTS
        return self._all if record.stores_model else self._among(record.experts)

    def _count(self, count: int) -> str:
        return plural(count, self._part)

    def _amount(self, experts: ExpertSet) -> str:
        return f"{self._count(len(experts))} ({format_size(self._sizes.bytes_of(experts))})"


def _is_available(view: NodeView) -> bool:
    """Return whether a node takes part in answering a request, if necessary after waking."""
    return is_serving(view) or is_dormant(view)


def _may_have_more(view: NodeView) -> bool:
    """Return whether a node may have experts on its disk that it has not reported."""
    if view.info is None or view.info.state == "starting":
        return not cannot_wake(view)
    return view.stored is None and view.load is not None and view.load.loading_bytes > 0


def start_advice(roster: Roster, views: Views, nodes: Sequence[str], *, is_one_enough: bool) -> str:
    """Advise starting some absent members, or one of them. One that may only be cut off needs its gateway first."""
    gateways = {node: roster.gateways_to(NodeId(node), views) for node in nodes}
    closed = [node for node in nodes if not gateways[node] and _is_unlinked(roster, views, node)]
    if is_one_enough:
        if reachable := [node for node in nodes if not gateways[node] and node not in closed]:
            return f"start {' or '.join(reachable[:_NAMED_MAX])}"
        nodes = [min(nodes, key=lambda node: (node in closed, len(gateways[node])))]
    cut_off = [node for node in nodes if gateways[node]]
    first = sorted({*nodes, *(gateway for node in nodes for gateway in gateways[node])} - set(cut_off))
    advice = f"start {in_words(first)}"
    if cut_off:
        advice += f", without which {in_words(cut_off)} cannot be reached even while running"
    if closed := [node for node in closed if node in nodes]:
        advice += f", and open the ports of {in_words(closed)} or of this machine, which cannot reach each other"
    return advice


def _is_unlinked(roster: Roster, views: Views, node: str) -> bool:
    """Return whether an absent member had a link to none of the running nodes."""
    record = roster.records.get(NodeId(node))
    return record is not None and bool(record.unlinked) and views.keys() <= set(record.unlinked)


def last_seen(records: Sequence[MemberRecord], now_s: float) -> str:
    """Name some absent members, each with the time since it last answered."""
    described = [f"{record.node} (last seen {format_age(now_s - record.seen_s)})" for record in records[:_NAMED_MAX]]
    if len(records) > _NAMED_MAX:
        described.append(f"{len(records) - _NAMED_MAX} others")
    return f"{', '.join(described[:-1])} and {described[-1]}" if len(described) > 1 else described[0]
