"""Chooses the batches in which experts come to this node, and the source of each.

- A node fetches from several sources at once. Each batch goes to the one with the fewest in flight, so a faster source
  gets more of them.
- Any node that has an expert is a source, from the moment that it has received it. While some expert is resident
  nowhere, a node with the whole model supplies only what no other has, because all nodes then need its link.
- Each node goes through the layers in an order of its own. Two nodes that want the same experts thus mostly take
  different ones from the whole model, and the rest from each other.
- The hub supplies only what no peer can.
- A source that has failed is asked only for what no other source has. Once all have failed, the experts pause.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from meshmoe.core.expert_sets import NO_EXPERTS, ExpertMap, ExpertSet, union
from meshmoe.core.ids import NodeId
from meshmoe.mesh.custody.context import Context
from meshmoe.mesh.custody.events import HUB, Intake, IntakeEnded
from meshmoe.mesh.custody.guardians import succession

_PAUSE_S = 1.0
_PAUSES_MAX = 6
"""After the n-th failure in a row, experts pause n times as long, up to this many."""

_DOUBTED_S = 60.0
"""For how long others are preferred to a source that has failed. Each further try can cost a whole timeout."""


class Intakes:
    """All intakes of one node.

    Attributes:
        running: The intakes that have not ended.
        experts: Their experts.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self.running: list[Intake] = []
        self.experts = NO_EXPERTS
        self._failures = ExpertMap[int]()
        self._not_before_s = ExpertMap[float]()
        self._failed_s: dict[NodeId, float] = {}
        """When each source has last failed."""
        self._refused_s: float | None = None
        """When this node's disk has last refused a whole batch, unless it has taken one since."""
        self._offers: dict[NodeId, ExpertSet] | None = None

    @property
    def is_under_way(self) -> bool:
        """Whether weights are arriving or loading. They are not if the disk refuses them, however often it is asked."""
        is_refused = self._refused_s is not None and all(intake.source is not None for intake in self.running)
        # A full disk would otherwise keep all estimates still:
        # test_a_machine_with_a_full_disk_does_not_keep_a_slow_one_in_use.
        return bool(self.running) and not is_refused

    def startable(self) -> ExpertSet:
        """Begin a review. Returns the experts that have a source, and are neither in memory nor pausing."""
        context = self._context
        self._offers = None
        return context.obtainable - context.memory.admitted - context.pausing(self._not_before_s)

    def next_batch(self, waiting: ExpertSet, from_hub: ExpertSet, *, is_urgent: bool = False) -> Intake | None:
        """Return the next intake of some startable experts, or None if the limits allow none now.

        Only those in ``from_hub`` may come from the hub. Urgent intakes do not wait for the others.
        """
        context = self._context
        config = context.config
        busy = Counter(intake.source for intake in self.running if not is_urgent or intake.experts & context.needed)
        loads = busy.pop(None, 0)
        if (local := waiting & context.on_disk) and loads < config.loads_max:
            return Intake(context.sizes.batch(local, config.batch_bytes), None)
        remote = waiting - context.on_disk
        if not remote or busy.total() >= config.fetches_max:
            return None
        if self._refused_s is not None and not context.has_come(self._refused_s + _PAUSE_S):
            return None
        for source, offered in sorted(self._current_offers().items(), key=lambda offer: busy[offer[0]]):
            has_turn = busy[source] < config.fetches_per_source if busy[source] else len(busy) < config.sources_max
            experts = remote & (offered & from_hub if source == HUB else offered)
            if has_turn and experts:
                layer = min(experts.layers(), key=lambda layer: succession(layer, context.me))
                return Intake(context.sizes.batch(experts.in_layer(layer), config.batch_bytes), source)
        return None

    def start(self, intake: Intake) -> None:
        """Start an intake whose experts have been admitted to memory."""
        self.running.append(intake)
        self.experts |= intake.experts
        self._context.out.append(intake)

    def ended(self, event: IntakeEnded) -> None:
        """End an intake. The reservations of its loaded experts now belong to them, and the others are free."""
        context = self._context
        intake = event.intake
        failed = intake.experts - event.loaded
        self.running.remove(intake)
        self.experts -= intake.experts
        self._failures.remove(event.loaded)
        context.memory.free(failed)
        if intake.source is None:
            failed &= context.on_disk  # A damaged file has been deleted, and a peer can supply it at once.
        elif event.is_source_at_fault:
            self._failed_s[intake.source] = context.now
            failed -= union(offered for source, offered in self._supplies() if not self._is_doubted(source))
        else:
            self._refused_s = None if event.loaded else context.now
        for before, experts in self._failures.split(failed, 0):
            failures = min(_PAUSES_MAX, before + 1)
            self._failures.put(experts, failures)
            self._not_before_s.put(experts, context.now + _PAUSE_S * failures)

    def _supplies(self) -> Iterator[tuple[NodeId, ExpertSet]]:
        """Yield each source with the experts that it has. Those that should be spared come last."""
        context = self._context
        for node, peer in sorted(context.survey.peers.items(), key=lambda item: item[1].stores_model):
            yield node, peer.held | peer.stored
        if context.has_hub:
            yield HUB, context.sizes.experts

    def _is_doubted(self, source: NodeId) -> bool:
        peer = self._context.survey.peers.get(source)
        has_failed = source in self._failed_s and self._context.now < self._failed_s[source] + _DOUBTED_S
        # Every expert would wait for the same timeout:
        # test_a_source_that_does_not_answer_is_not_asked_for_every_expert.
        return has_failed or (peer is not None and peer.view.suspect)

    def _current_offers(self) -> dict[NodeId, ExpertSet]:
        """Return the experts that each source may be asked for."""
        if self._offers is not None:
            return self._offers
        context = self._context
        is_scarce = bool(context.sizes.experts - context.survey.held - context.book.resident)
        supplies = dict(self._supplies())
        doubted = sorted(filter(self._is_doubted, supplies), key=lambda source: self._failed_s.get(source, 0.0))
        trusted = [source for source in supplies if source != HUB and source not in doubted]
        spared = [source for source in trusted if is_scarce and context.survey.peers[source].stores_model]
        offers = {source: supplies[source] for source in trusted if source not in spared}
        from_others = union(offers.values())
        offers |= {source: supplies[source] - from_others for source in spared}
        offered = union(offers.values())
        # The hub comes next, and then the doubted sources, of which the one that has failed last is the last.
        for source in [*(source for source in supplies if source not in offers and source not in doubted), *doubted]:
            offers[source] = supplies[source] - offered
            offered |= offers[source]
        self._offers = offers
        return offers
