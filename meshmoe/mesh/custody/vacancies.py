"""Decides which vacant slots this node fills, and when.

A slot is vacant once it has had no claim of a staying node for a grace period. The candidates to fill it have one order
(`Vacancies._places`). The first start at once and each later one waits longer, so that not every node loads the same
expert, yet a failed successor does not leave the slot vacant.
"""

from __future__ import annotations

from typing import NamedTuple

from meshmoe.core.expert_sets import NO_EXPERTS, ExpertMap, ExpertNumbers, ExpertSet, union
from meshmoe.core.ids import NodeId
from meshmoe.mesh.custody.context import Context
from meshmoe.mesh.custody.events import Lost
from meshmoe.mesh.custody.guardians import succession
from meshmoe.mesh.placement.settings import SETTINGS

_EXPERT_COST_BYTES = 200_000
"""Loading a tiny expert on a busy machine takes about as long as this many bytes take on a slow link."""


class Repairs(NamedTuple):
    """The vacancies for which this node should load weights.

    Attributes:
        own: Those for which it is among the first candidates.
        neglected: Those that the candidates before it have not filled in time.
        from_hub: Those of both that it may take from the hub. For the others, an earlier candidate does that first.
    """

    own: ExpertSet = NO_EXPERTS
    neglected: ExpertSet = NO_EXPERTS
    from_hub: ExpertSet = NO_EXPERTS


class _Opening(NamedTuple):
    """When slots became vacant, and how much was vacant then in all. The candidates may be busy with that for long."""

    since_s: float
    vacant_bytes: int


class Vacancies:
    """The experts that lack a custodian in this node's view, and that it has not claimed."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._openings = ExpertMap[_Opening]()
        self._lost = NO_EXPERTS
        self._restarted_s = context.now if context.book.restored else None
        everything = context.sizes.experts
        self._layers = [(layer, everything.in_layer(layer)) for layer in everything.layers()]
        self._preceded_by: dict[NodeId, ExpertSet] = {}

    @property
    def experts(self) -> ExpertSet:
        """The experts with a vacant slot, as of the last `review`."""
        return self._openings.experts

    def review(self, incoming: ExpertSet) -> Repairs:
        """Claim the resident experts whose turn has come, and return what to load. ``incoming`` is being loaded."""
        context = self._context
        first, second = context.survey.filled
        unclaimed = context.sizes.experts - first - second
        vacant = (unclaimed | (first ^ second) & context.plan.doubled) - context.book.standing
        self._open(vacant)
        can_be_had = vacant & (context.obtainable | context.book.resident | incoming)
        self._report_lost(vacant - can_be_had)
        if self._awaits_peers():
            can_be_had &= context.on_disk | context.book.resident | context.wants | context.survey.abandoned
        if not can_be_had:
            return Repairs()
        places = self._places(can_be_had, unclaimed)
        lacking_two = can_be_had & unclaimed & context.plan.doubled
        second_in_line = _at_place(places, 1, lacking_two)
        # These were ours before a restart, so load them at once, and claim them when the view is complete.
        ours = can_be_had & context.book.restored & context.on_disk
        leading = _at_place(places, 0, can_be_had) | second_in_line | ours
        due_first = self._past_grace(leading)
        later = can_be_had - leading - self._can_wait()
        due_later = self._overdue(later - lacking_two, places, 0) | self._overdue(later & lacking_two, places, 1)
        due = due_first | due_later
        in_second_slot = first | second_in_line
        self._openings.remove(context.claim(due - in_second_slot, 0) | context.claim(due & in_second_slot, 1))
        from_hub = NO_EXPERTS
        if context.has_hub:
            from_hub = (due - second_in_line) | self._overdue(second_in_line, places, 0)
        return Repairs(due_first | ours, due_later, from_hub)

    def _open(self, vacant: ExpertSet) -> None:
        context = self._context
        vacant_bytes = max(context.sizes.bytes_of(vacant), len(vacant) * _EXPERT_COST_BYTES)
        self._openings.follow(vacant, _Opening(context.now, vacant_bytes))

    def _report_lost(self, without_source: ExpertSet) -> None:
        context = self._context
        groups = self._openings.groups(without_source)
        after_s = context.config.lost_after_s
        lost = union(experts for opening, experts in groups if context.has_come(opening.since_s + after_s))
        if lost != self._lost:
            self._lost = lost
            context.out.append(Lost(lost))

    # -- waiting ------------------------------------------------------------

    def _awaits_peers(self) -> bool:
        """Return whether this node has just restarted, and the custodians of vacant slots may be doing the same.

        After a power cut, it would otherwise fetch what they are about to load from their disks.
        """
        if self._restarted_s is None:
            return False
        peers = self._context.survey.peers.values()
        is_any_starting = any(not (peer.is_serving or peer.is_leaving) for peer in peers)
        wait_s = SETTINGS.starting_s_max if is_any_starting else SETTINGS.return_s
        return not self._context.has_come(self._restarted_s + wait_s)

    def _can_wait(self) -> ExpertSet:
        """Return the experts that a later candidate leaves alone, because they are served and a peer is loading.

        The earlier candidates are then slow rather than gone, and a fetch would take the link from them.
        """
        context = self._context
        if not any(peer.is_loading and not peer.view.suspect for peer in context.survey.peers.values()):
            return NO_EXPERTS
        return context.survey.held - context.book.resident

    def _graced(self, vacant: ExpertSet) -> list[tuple[float, float, ExpertSet]]:
        """Group some vacancies by the end of their grace period, and the time for one node's share of the repair."""
        context = self._context
        # A leaving node's slot is certainly vacant, and requests cannot wait for an expert whose last holder is gone.
        # Otherwise a claim may just not have arrived yet.
        certain = vacant & context.survey.abandoned
        bytes_per_s = (1 + len(context.survey.peers)) * context.config.stagger_bytes_per_s
        return [
            (opening.since_s + grace_s, opening.vacant_bytes / bytes_per_s, experts)
            for grace_s, some in ((0.0, certain), (context.config.grace_s, vacant - certain))
            for opening, experts in self._openings.groups(some)
        ]

    def _past_grace(self, vacant: ExpertSet) -> ExpertSet:
        return union(experts for end_s, _, experts in self._graced(vacant) if self._context.has_come(end_s))

    def _overdue(self, vacant: ExpertSet, places: ExpertNumbers, last_place: int) -> ExpertSet:
        """Return the vacancies for which our wait is over, if the candidates up to ``last_place`` had none."""
        context = self._context
        overdue = NO_EXPERTS
        for end_s, repair_s, opened in self._graced(vacant):
            if not context.has_come(end_s + repair_s):
                continue
            for size_bytes, alike in context.sizes.groups(opened):
                stagger_s = context.config.stagger_of_s(size_bytes)
                for place, experts in places.ascending(alike):
                    if not context.has_come(end_s + repair_s + (place - last_place) * stagger_s):
                        break
                    overdue |= experts
        return overdue

    # -- the order of the candidates ------------------------------------------------------------

    def _places(self, vacant: ExpertSet, unclaimed: ExpertSet) -> ExpertNumbers:
        """Count the candidates before this node, for each of some vacancies.

        Nodes where the expert is resident come first. Full nodes come last if it is ``unclaimed`` altogether; with a
        claimant, they have time to free memory. Otherwise the guardians come first, and then the order of succession.
        While no later candidate's wait can be over, counting stops at two.
        """
        context = self._context
        plan = context.plan
        memory = context.memory
        guarded = plan.of(context.me)
        held = context.book.resident
        unclaimed_bytes = memory.capacity_bytes - context.book.claimed_bytes
        hindered = (self._too_full(context.me, unclaimed_bytes, maps=memory.overdraft_bytes > 0) & unclaimed) - held
        places = ExpertNumbers()
        is_early = all(context.now < end_s + repair_s for end_s, repair_s, _ in self._graced(vacant))
        favored = (held | guarded) - hindered
        is_favored = vacant <= favored
        counted = vacant
        # Guardians come first, so that most of a large mesh is skipped.
        for node, peer in sorted(context.survey.peers.items(), key=lambda item: item[0] not in plan.guarded):
            if not counted:
                break
            if not peer.is_serving or (is_favored and not (peer.held & counted or plan.of(node) & counted)):
                continue
            ahead = plan.first.get(node, NO_EXPERTS) | (plan.of(node) | self._precedes(node)) - guarded
            too_full = self._too_full(node, peer.unclaimed_bytes, maps=peer.maps)
            if too_full or hindered:
                ahead = _decided(ahead, wins=hindered, loses=(too_full & unclaimed) - peer.held)
            ahead = _decided(ahead, wins=peer.held, loses=held)
            if ahead := (ahead & counted) - peer.claimed:
                places.add_one(ahead)
                if is_early:
                    counted -= union(places.digits[1:])
                    is_favored = counted <= favored
        return places

    def _too_full(self, node: NodeId, unclaimed_bytes: int, *, maps: bool) -> ExpertSet:
        """Return the experts that a node could take only after others have taken something over from it.

        A guardian that maps its experts takes them anyway. Any other node would fetch the weights only to pass them on.
        """
        too_large = self._context.sizes.larger_than(unclaimed_bytes)
        return too_large - self._context.plan.of(node) if maps and too_large else too_large

    def _precedes(self, node: NodeId) -> ExpertSet:
        """Return the experts in whose order of succession a node comes before this one."""
        if node not in self._preceded_by:
            me = self._context.me
            earlier = (experts for layer, experts in self._layers if succession(layer, node) < succession(layer, me))
            self._preceded_by[node] = union(earlier)
        return self._preceded_by[node]


def _decided(ahead: ExpertSet, *, wins: ExpertSet, loses: ExpertSet) -> ExpertSet:
    """Return where a node is ahead by a further criterion, and where that is a tie, by the earlier result."""
    differs = wins ^ loses
    return (ahead - differs) | (wins & differs)


def _at_place(places: ExpertNumbers, wanted: int, among: ExpertSet) -> ExpertSet:
    for place, experts in places.ascending(among):
        if place >= wanted:
            return experts if place == wanted else NO_EXPERTS
    return NO_EXPERTS
