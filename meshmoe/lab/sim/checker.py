"""Checks the safety invariants from outside, by comparing each node's real state with its messages and actions.

S1 is checked with the custody rule's repair windows. An expert's window opens when a custodian crashes. It closes when
every wanted slot has a live custodian again and no earlier claim query is outstanding. `may_crash` decides which nodes
can crash without breaking S1's assumption. Experts affected by crashes beyond that assumption are exempted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Message
from meshmoe.lab.sim.world import SimNode, Watcher, World
from meshmoe.mesh.custody.context import DEFAULT
from meshmoe.mesh.custody.events import Adopted, CustodyEffect, Drop, LoadUnit, PublishClaims
from meshmoe.mesh.custody.messages import ClaimAnswers
from meshmoe.mesh.custody.rule import Claim, claim_of
from meshmoe.mesh.gossip.messages import GossipDelta, GossipPush
from meshmoe.mesh.membership.events import MemberDead, MemberLeft, MemberSuspect, Send

_WINDOW_S = DEFAULT.ask_timeout_s / 0.9
"""The time after which outstanding claim queries have expired, even on the slowest clock."""

_CLAIMS_EVERY = 4
"""Claims are compared only at every n-th check. The comparison is slow, and a violation stays visible."""


class InvariantError(AssertionError):
    """An invariant does not hold; the message names it."""


class Checker(Watcher):
    """Checks the invariants of one world."""

    def __init__(self, world: World) -> None:
        world.watcher = self
        self.is_calm = False
        """Set once the mesh has settled without faults. From then on, no node may be suspected."""
        self.adopted: Counter[NodeId] = Counter()
        """How often each node has become custodian of an expert."""
        self._world = world
        self._looks = 0
        self._kept: set[ExpertId] = set()
        """Experts that have had a custodian, and must have one from then on."""
        self._hit_s: dict[ExpertId, float] = {}
        self._forgiven_until_s: dict[ExpertId, float] = {}
        self._epochs: dict[tuple[NodeId, int, ExpertId, int], int] = {}
        self._seen: dict[tuple[NodeId, int], dict[ExpertId, tuple[Claim, ...]]] = {}
        self._written: dict[tuple[str, int, str, int], bytes | None] = {}
        self._farewells: set[tuple[NodeId, int]] = set()

    # -- node actions ------------------------------------------------------------

    def effect(self, node: SimNode, effect: CustodyEffect) -> None:
        """Check a custody effect before it is carried out."""
        assert node.custody is not None
        resident = node.custody.resident
        match effect:
            case Send(message=ClaimAnswers(answers=answers)):
                for answer in answers:
                    if answer.epoch is not None and ExpertId(answer.layer, answer.index) not in resident:
                        raise InvariantError(f"S2: {node.name} confirms {answer.layer}/{answer.index} without weights")
            case PublishClaims(claims=claims):
                for value in claims:
                    for index, stamp in value.epoch_of().items():
                        slot, claim = claim_of(stamp, node.name, node.generation)
                        self._told(node, ExpertId(value.layer, index), slot, claim.epoch)
            case Drop(expert=expert):
                if expert in node.custody.machine.custody:
                    raise InvariantError(f"S1: {node.name} drops {expert}, which it has promised")
            case Adopted():
                self.adopted[node.name] += 1
            case LoadUnit(expert=expert):
                if expert in node.custody.memory:
                    raise InvariantError(f"S3: {node.name} loads {expert} twice")

    def _told(self, node: SimNode, expert: ExpertId, slot: int, epoch: int) -> None:
        assert node.custody is not None
        if expert not in node.custody.resident:
            raise InvariantError(f"S2: {node.name} publishes a claim on {expert} without weights")
        key = (node.name, node.disk.serial, expert, slot)
        if epoch < self._epochs.get(key, 0):
            raise InvariantError(f"S4: {node.name} claims {expert} with epoch {epoch} after {self._epochs[key]}")
        self._epochs[key] = epoch

    def news(self, node: SimNode, effect: object) -> None:
        """Check a membership change that a node reports."""
        if isinstance(effect, MemberLeft):
            node_run = (effect.member.node, effect.member.generation)
            if node_run not in self._farewells:
                raise InvariantError(f"membership: {node.name} believes that {node_run[0]} has left, which it has not")
        if self.is_calm and isinstance(effect, MemberDead | MemberSuspect):
            raise InvariantError(f"membership: {node.name} accuses {effect.member.node}, and nothing is wrong")

    def message(self, message: Message) -> None:
        """Check an arriving message for S5: an entry has one writer, so each version of it has one value."""
        if isinstance(message, GossipPush | GossipDelta):
            for delta in message.deltas:
                for entry in delta.entries:
                    version = (delta.node, delta.generation, entry.key, entry.version)
                    if self._written.setdefault(version, entry.value) != entry.value:
                        raise InvariantError(f"S5: two values of {entry.key} of {delta.node}, version {entry.version}")

    def yielded(self, node: SimNode) -> None:
        """Fail: a node is giving up its name to a newer generation, which cannot exist in the simulation."""
        raise InvariantError(f"membership: {node.name} is told to yield to a newer generation, but there is none")

    def has_ended(self, node: SimNode, custody: set[ExpertId]) -> None:
        """Record that a custodian crashed or left. Experts that it reported as not handed over lose their guarantee."""
        for expert in custody:
            self._hit_s[expert] = self._world.clock.now
        self._kept -= {expert for expert, _ in node.kept} - self._covered()
        self.coverage()

    # -- state ------------------------------------------------------------

    def custody_changed(self, node: SimNode) -> None:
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

    def _keep(self, experts: Iterable[ExpertId]) -> None:
        now = self._world.clock.now
        self._kept |= {expert for expert in experts if now > self._forgiven_until_s.get(expert, -1.0)}

    def _memory(self, node: SimNode) -> None:
        assert node.custody is not None
        used_bytes = sum(self._world.expert_bytes[expert] for expert in node.custody.memory)
        if max(used_bytes, node.custody.machine.context.memory.taken_bytes) > node.limit_bytes:
            raise InvariantError(f"S3: {node.name} uses {used_bytes} of {node.limit_bytes} bytes")

    def _claims_seen(self, node: SimNode) -> None:
        assert node.custody is not None
        before = self._seen.setdefault((node.name, node.generation), {})
        for expert in self._world.expert_bytes:
            seen = node.custody.machine.context.book[expert].seen
            if any(now < then for now, then in zip(seen, before.get(expert, seen), strict=True)):
                raise InvariantError(f"S4: {node.name} has forgotten a claim on {expert}")
            before[expert] = seen

    def coverage(self) -> None:
        """S1, for every expert that ever had a custodian."""
        missing = self._kept - self._covered()
        if missing:
            raise InvariantError(f"S1: no living custodian of {', '.join(map(str, sorted(missing)))}")

    def _covered(self) -> set[ExpertId]:
        covered: set[ExpertId] = set()
        for node in self._world.living():
            if node.custody is not None:
                covered |= node.custody.custody().keys()
        return covered

    # -- permitted faults ------------------------------------------------------------

    def forgive(self, experts: Iterable[ExpertId]) -> None:
        """Exempt experts from S1, because their custodian crashes beyond what the mesh guarantees to survive.

        They need not have a custodian, nor keep their current one, until replies from the dead node have expired.
        """
        for expert in experts:
            self._kept.discard(expert)
            self._forgiven_until_s[expert] = self._world.clock.now + _WINDOW_S

    def says_farewell(self, node: SimNode) -> None:
        """Record that a node has begun to announce its departure."""
        self._farewells.add((node.name, node.generation))

    def may_crash(self, victim: SimNode) -> bool:
        """Whether every expert of the victim keeps a custodian by the custody rule."""
        if victim.custody is None:
            return True
        living = [node.custody.machine for node in self._world.living() if node.custody is not None]
        others = [machine for machine in living if machine is not victim.custody.machine]
        for expert, slot in victim.custody.machine.custody.items():
            if self._world.clock.now - self._hit_s.get(expert, -1e9) <= _WINDOW_S:
                return False
            slots = {machine.custody[expert] for machine in others if expert in machine.custody}
            if not slots - {slot}:
                return False
            for machine in living:
                record = machine.context.book[expert]
                if record.claim is not None and (
                    machine.context.slots(expert) == 1 or (record.ask is not None and record.ask.slot != record.slot)
                ):
                    return False  # only one slot is wanted, so surviving a crash is not guaranteed
        return True
