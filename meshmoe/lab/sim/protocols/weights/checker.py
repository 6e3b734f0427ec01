"""Checks the safety invariants from outside, by comparing each node's real state with its messages and actions.

S1 is checked with the custody rule's repair windows. An expert's window opens when a custodian crashes. It closes when
every wanted slot has a live custodian again and no earlier claim query is outstanding. `may_crash` decides which nodes
can crash without breaking S1's assumption. Experts affected by crashes beyond that assumption are exempted.
"""

from __future__ import annotations

from collections import defaultdict

from meshmoe.core.expert_sets import NO_EXPERTS, ExpertMap, ExpertSet, union
from meshmoe.core.ids import NodeId
from meshmoe.lab.sim import InvariantError
from meshmoe.lab.sim.protocols.weights.world import Watcher, WeightsNode, WeightsWorld
from meshmoe.mesh.custody.context import DEFAULT
from meshmoe.mesh.custody.events import Adopted, CustodyEffect, Drop, Intake, PublishClaims
from meshmoe.mesh.custody.messages import ClaimAnswer
from meshmoe.mesh.custody.rule import SLOTS_MAX, claim_of
from meshmoe.mesh.custody.stamps import stamps_in
from meshmoe.mesh.membership.events import Send

_WINDOW_S = DEFAULT.ask_timeout_s / 0.9
"""The time after which outstanding claim queries have expired, even on the slowest clock."""

_CLAIMS_EVERY = 4
"""Claims are compared only at every n-th check. The comparison is slow, and a violation stays visible."""


class Checker(Watcher):
    """Checks the invariants of one world."""

    def __init__(self, world: WeightsWorld) -> None:
        world.watcher = self
        self._world = world
        self._looks = 0
        self._kept = NO_EXPERTS
        """Experts that have had a custodian, and must have one from then on."""
        self._hit_s = ExpertMap[float]()
        self._forgiven_until_s = ExpertMap[float]()
        self._epochs = defaultdict[tuple[NodeId, int, int], ExpertMap[int]](ExpertMap)
        """The last published epochs, by node, disk and slot."""
        self._seen = defaultdict[tuple[NodeId, int, int], ExpertMap[int]](ExpertMap)
        """The epochs that were last found in the records, by node, generation and slot."""

    # -- node actions ------------------------------------------------------------

    def effect(self, node: WeightsNode, effect: CustodyEffect) -> None:
        """Check a custody effect before it is carried out."""
        assert node.custody is not None
        resident = node.custody.resident
        everything = self._world.sizes.experts
        match effect:
            case Send(message=ClaimAnswer(claims=claims)):
                if absent := union(experts for _, experts in stamps_in(claims, everything)) - resident:
                    raise InvariantError(f"S2: {node.name} confirms {absent} without weights")
            case PublishClaims(claims=claims):
                for stamp, experts in stamps_in(claims, everything):
                    slot, claim = claim_of(stamp, node.name, node.generation)
                    if absent := experts - resident:
                        raise InvariantError(f"S2: {node.name} publishes a claim on {absent} without weights")
                    if fallen := _raise(self._epochs[node.name, node.disk.serial, slot], experts, claim.epoch):
                        raise InvariantError(
                            f"S4: {node.name} claims {fallen} with epoch {claim.epoch}, after a higher"
                        )
            case Drop(experts=experts):
                if promised := experts & node.custody.machine.custody:
                    raise InvariantError(f"S1: {node.name} drops {promised}, which it has promised")
            case Adopted(experts=experts):
                self._world.counts["custody moves"] += len(experts)
            case Intake(experts=experts):
                if twice := experts & node.custody.memory:
                    raise InvariantError(f"S3: {node.name} loads {twice} twice")

    def has_ended(self, node: WeightsNode) -> None:
        """Record that a custodian crashed or left. Experts that it reported as not handed over lose their guarantee."""
        if node.custody is not None and node.phase != "gone":
            self._hit_s.put(node.custody.machine.custody, self._world.clock.now)
        self._kept -= ExpertSet.of(expert for expert, _ in node.kept) - self._covered()
        self.coverage()

    # -- state ------------------------------------------------------------

    def custody_changed(self, node: WeightsNode) -> None:
        """A node has made or released claims."""
        assert node.custody is not None
        self._keep(node.custody.machine.custody)
        self.coverage()

    def look(self) -> None:
        """Check all invariants that must hold at every moment."""
        self._looks += 1
        for node in self._world.living():
            if node.custody is not None:
                self._memory(node)
                if self._looks % _CLAIMS_EVERY == 0:
                    self._claims_seen(node)
                self._keep(node.custody.machine.custody)
        self.coverage()

    def _keep(self, experts: ExpertSet) -> None:
        self._kept |= experts - _from_on(self._forgiven_until_s, self._world.clock.now)

    def _memory(self, node: WeightsNode) -> None:
        assert node.custody is not None
        used_bytes = self._world.sizes.bytes_of(node.custody.memory)
        if max(used_bytes, node.custody.machine.context.memory.taken_bytes) > node.limit_bytes:
            raise InvariantError(f"S3: {node.name} uses {used_bytes} of {node.limit_bytes} bytes")

    def _claims_seen(self, node: WeightsNode) -> None:
        assert node.custody is not None
        for record, experts in node.custody.machine.context.book.records(self._world.sizes.experts):
            for slot, seen in enumerate(record.seen):
                if fallen := _raise(self._seen[node.name, node.generation, slot], experts, seen.epoch):
                    raise InvariantError(f"S4: {node.name} has forgotten a claim on {fallen}")

    def coverage(self) -> None:
        """S1, for every expert that ever had a custodian."""
        missing = self._kept - self._covered()
        if missing:
            raise InvariantError(f"S1: no living custodian of {missing}")

    def _covered(self) -> ExpertSet:
        return union(node.custody.custody() for node in self._world.living() if node.custody is not None)

    # -- permitted faults ------------------------------------------------------------

    def forgive(self, experts: ExpertSet) -> None:
        """Exempt experts from S1, because their custodian crashes beyond what the mesh guarantees to survive.

        They need not have a custodian, nor keep their current one, until replies from the dead node have expired.
        """
        self._kept -= experts
        self._forgiven_until_s.put(experts, self._world.clock.now + _WINDOW_S)

    def may_crash(self, victim: WeightsNode) -> bool:
        """Whether every expert of the victim keeps a custodian by the custody rule."""
        if victim.custody is None:
            return True
        own = victim.custody.machine
        if own.custody & _from_on(self._hit_s, self._world.clock.now - _WINDOW_S):
            return False
        living = [node.custody.machine for node in self._world.living() if node.custody is not None]
        books = [machine.context.book for machine in living if machine is not own]
        for slot in range(SLOTS_MAX):
            elsewhere = union(book.standing - book.in_slot(slot) for book in books)
            if own.context.book.in_slot(slot) - elsewhere:
                return False
        for machine in living:
            book = machine.context.book
            # Where only one slot is wanted, surviving a crash is not guaranteed.
            single = union(experts - book.in_slot(ask.slot) for ask, experts in book.asks.groups())
            if own.custody & (single | (book.standing - machine.context.doubled)):
                return False
        return True


def _raise(epochs: ExpertMap[int], experts: ExpertSet, epoch: int) -> ExpertSet:
    """Record the epoch of some experts, and return those whose earlier one was higher."""
    fallen = union(some for earlier, some in epochs.groups(experts) if earlier > epoch)
    epochs.put(experts, epoch)
    return fallen


def _from_on(times_s: ExpertMap[float], first_s: float) -> ExpertSet:
    """Forget the experts whose time is before this one, and return the others."""
    times_s.remove(union(experts for at_s, experts in times_s.groups() if at_s < first_s))
    return times_s.experts
