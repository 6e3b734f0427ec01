"""The policy of custody: which experts to claim, to load and to drop.

`Custodian.review` decides about all experts, and is called whenever anything may have changed. The custody rule limits
what it may do. Its policy is meant to reach these goals from any state, even while views disagree:

- **Every slot filled** (`meshmoe.mesh.custody.vacancies`).
- **Claims where the plan has them.** A guardian that is no custodian fetches the expert, and then mints a greater claim
  in the slot of a custodian that is no guardian. It asks no one first; the overtaken node finds out through gossip.
- **One claim per slot, and no more slots than capacity allows** (`meshmoe.mesh.custody.questions`).
- **Nothing unwanted.** Unclaimed resident experts that placement does not want are dropped, but not while a slot is
  vacant in our view. They are also evicted when custody needs their memory.

Invariant S3: nothing is loaded without memory reserved for it, except by a node that can page experts from its disk.
"""

from __future__ import annotations

from collections.abc import Callable

from meshmoe.core.expert_sets import NO_EXPERTS, ExpertMap, ExpertSet, union
from meshmoe.mesh.custody.context import Context
from meshmoe.mesh.custody.events import Drop, Intake
from meshmoe.mesh.custody.intake import Intakes
from meshmoe.mesh.custody.vacancies import Repairs, Vacancies

_DOUBLINGS_MAX = 10
"""How often the wait before a takeover doubles at most."""

_STALLED_START_S = 5.0
"""If a starting mesh has got no further expert for this long, second copies no longer wait for it."""

type _Admit = Callable[[ExpertSet], ExpertSet]
"""Admits as many of some experts to memory as it can, and returns those."""


class Custodian:
    """Applies the custody policy, for one custody machine."""

    def __init__(self, context: Context, intakes: Intakes) -> None:
        self._context = context
        self._intakes = intakes
        self._vacancies = Vacancies(context)
        self._misplaced_since_s = ExpertMap[float]()
        self._takeovers = ExpertMap[int]()
        """How often each expert was taken over since the guardians last changed."""
        self._dropping = NO_EXPERTS
        self._damaged = NO_EXPERTS
        """Residents whose file is lost. They are dropped as soon as they can be fetched again."""
        self._startable = NO_EXPERTS
        """During a review, the experts for which an intake could still start."""
        self._lacking_count: int | None = None
        """How many experts no node has held at the last review. It stays 0 once all have had a holder."""
        self._lacking_changed_s = 0.0

    @property
    def to_take_over(self) -> ExpertSet:
        """The experts that this node should take over from others."""
        return self._misplaced_since_s.experts

    def review(self) -> None:
        """Decide what to do about all experts."""
        context = self._context
        self._drop(self._damaged & context.obtainable)
        if context.leaving:  # it keeps computing only what it already holds
            self._misplaced_since_s.remove(self.to_take_over)
            return
        repairs = self._vacancies.review(self._intakes.experts)
        takeovers = self._take_over()
        self._drop(self._replicas() - context.wants)
        self._start_intakes(repairs, takeovers)

    def guardians_changed(self) -> None:
        """Forget the takeovers under the earlier guardians."""
        self._takeovers = ExpertMap[int]()

    def damaged(self, experts: ExpertSet, *, is_usable: bool) -> None:
        """See `Damaged`."""
        context = self._context
        experts &= context.book.resident
        context.book.forfeit(experts)
        context.unsynced |= experts
        self._damaged |= experts
        if not is_usable:
            self._drop(experts)

    def dropped(self, experts: ExpertSet) -> None:
        """Record that the memory of dropped experts is free."""
        self._dropping -= experts
        self._context.memory.free(experts)
        self._context.memory.admit_paged(self._context.wants)

    # -- taking over ------------------------------------------------------------

    def _take_over(self) -> ExpertSet:
        """Claim the resident experts that fall to us, and whose custodian is no guardian. Returns all that are due."""
        context = self._context
        plan = context.plan
        unclaimed = plan.of(context.me) - context.book.standing - self._vacancies.experts
        if not unclaimed:
            self._misplaced_since_s.remove(self.to_take_over)
            return NO_EXPERTS
        staying = {node: peer for node, peer in context.survey.peers.items() if not peer.is_leaving}
        misplaced_first, misplaced_second = (
            (filled & unclaimed) - union(peer.in_slot[slot] & plan.of(node) for node, peer in staying.items())
            for slot, filled in enumerate(context.survey.filled)
        )
        self._misplaced_since_s.follow(misplaced_first | misplaced_second, context.now)
        due = union(
            experts
            for since_s, misplaced in self._misplaced_since_s.groups()
            for count, experts in self._takeovers.split(misplaced, 0)
            if context.has_come(since_s + context.config.succeed_after_s * 2**count)
        )
        # Where both custodians are misplaced, the second guardian leaves the first slot to the first.
        second_heir = union(plan.first.get(node, NO_EXPERTS) - peer.claimed for node, peer in staying.items())
        in_second_slot = misplaced_second - (misplaced_first - second_heir)
        claimed = context.claim(due - in_second_slot, 0) | context.claim(due & in_second_slot, 1)
        self._misplaced_since_s.remove(claimed)
        for count, experts in self._takeovers.split(claimed, 0):
            self._takeovers.put(experts, min(_DOUBLINGS_MAX, count + 1))
        return due

    # -- starting intakes ------------------------------------------------------------

    def _start_intakes(self, repairs: Repairs, takeovers: ExpertSet) -> None:
        """Start the intakes that fit in memory: vacancies, then takeovers, then what placement wants.

        Only the first two evict replicas. An expert that placement wants waits until memory is free. One that a request
        needs comes before all of these, and waits for nothing.
        """
        context = self._context
        self._startable = self._intakes.startable()
        self._start(context.needed, self._admit_by_paging, context.needed, is_urgent=True)
        self._startable -= self._copies_that_wait()
        # The mesh cannot serve without the experts that no node holds.
        for experts in (repairs.own - context.survey.held, repairs.own):
            self._start(experts, self._admit_own_vacancies, repairs.from_hub)
        self._start(repairs.neglected, self._admit_by_evicting, repairs.from_hub)
        self._start(takeovers, self._admit_takeovers)
        if (repairs.own | repairs.neglected) <= context.memory.admitted:
            for experts in (context.wants & context.wants_first, context.wants):
                self._start(experts, context.memory.reserve)

    def _copies_that_wait(self) -> ExpertSet:
        """Return the experts that a starting mesh fetches only once it serves, because it already has a copy of them.

        They would take links and cores from the experts that it lacks:
        test_a_starting_mesh_fetches_second_copies_only_once_it_can_serve.
        """
        context = self._context
        if self._lacking_count == 0:
            return NO_EXPERTS
        held = context.survey.held | context.book.resident
        if (count := len(context.sizes.experts - held)) != self._lacking_count:
            self._lacking_count = count
            self._lacking_changed_s = context.now
        if not count or context.has_come(self._lacking_changed_s + _STALLED_START_S):
            return NO_EXPERTS
        return held - context.on_disk

    def _start(
        self, experts: ExpertSet, admit: _Admit, from_hub: ExpertSet = NO_EXPERTS, *, is_urgent: bool = False
    ) -> None:
        """Start intakes for some experts, as far as memory and the limits on intakes allow."""
        sizes = self._context.sizes
        while waiting := experts & self._startable:
            batch = self._intakes.next_batch(waiting, from_hub, is_urgent=is_urgent)
            if batch is None:
                return
            admitted = admit(batch.experts)
            self._startable -= batch.experts
            if admitted:
                self._intakes.start(Intake(admitted, batch.source))
            for size_bytes, _ in sizes.groups(batch.experts - admitted):
                self._startable -= sizes.larger_than(size_bytes - 1)

    def _admit_by_paging(self, experts: ExpertSet) -> ExpertSet:
        memory = self._context.memory
        memory.page(experts - memory.reserve(experts))
        return experts

    def _admit_by_evicting(self, experts: ExpertSet) -> ExpertSet:
        """Admit those of some experts that fit, and start dropping replicas for the others, least wanted first."""
        context = self._context
        sizes = context.sizes
        admitted = context.memory.reserve(experts)
        if admitted == experts:
            return admitted
        short_bytes = sizes.bytes_of(experts - admitted) - context.memory.free_bytes - sizes.bytes_of(self._dropping)
        replicas = self._replicas() - context.memory.paged
        for some in (replicas - context.wants_first, replicas & context.wants_first):
            for size_bytes, alike in sizes.groups(some):
                evicted = alike.last(max(0, -(-short_bytes // size_bytes)))
                short_bytes -= size_bytes * len(evicted)
                self._drop(evicted)
        return admitted

    def _admit_own_vacancies(self, experts: ExpertSet) -> ExpertSet:
        """A guardian that maps its experts fills a vacancy even while it is full of those that others take over."""
        context = self._context
        admitted = self._admit_by_evicting(experts)
        if context.memory.overdraft_bytes:
            paged = (experts - admitted) & context.plan.of(context.me)
            context.memory.page(paged)
            admitted |= paged
        return admitted

    def _admit_takeovers(self, experts: ExpertSet) -> ExpertSet:
        """The plan fits, so an overdraft ends when the other nodes have taken over what the plan gives to them."""
        admitted = self._context.memory.reserve(experts & self._context.wants, overdraw=True)
        return admitted | self._admit_by_evicting(experts - admitted)

    # -- dropping ------------------------------------------------------------

    def _replicas(self) -> ExpertSet:
        """Return the residents that we neither claim nor are about to claim, and that no request needs."""
        context = self._context
        kept = context.book.standing | self._vacancies.experts | self.to_take_over | context.needed
        return context.book.resident - kept

    def _drop(self, experts: ExpertSet) -> None:
        context = self._context
        if experts:
            context.book.dropped(experts)
            context.unsynced -= experts
            self._damaged -= experts
            self._dropping |= experts
            context.out.append(Drop(experts))
