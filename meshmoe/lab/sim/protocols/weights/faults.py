"""The safety phase of one simulation: fault rates, random plans, and fault injection."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from meshmoe.core.expert_sets import NO_EXPERTS, ExpertSet
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.lab.sim.protocols.process import Weather
from meshmoe.lab.sim.protocols.weights.checker import Checker
from meshmoe.lab.sim.protocols.weights.custody import Disk
from meshmoe.lab.sim.protocols.weights.world import WeightsNode, WeightsWorld
from meshmoe.mesh.custody.context import DEFAULT
from meshmoe.mesh.custody.events import Planned, Want
from meshmoe.mesh.custody.guardians import planned_slots

_LOOK_S = 0.25
"""The interval between full invariant checks."""

_STAYING_MIN = 2
"""The minimum number of nodes that are running and not leaving. If all left at once, no node would remember the mesh,
and re-forming it would depend on the addresses given to ``--peer`` rather than on the state machines."""

_NEW_PLAN_SHARE = 0.2
"""The share of events that are a new plan, in seeds with random plans."""

_HEARS = 0.8
"""The probability that a node receives a new plan."""

_FORGETS = 0.1
"""The share of new plans that are empty, which returns nodes to the guardian rule."""

_CLOCK_RATES = (0.0, 0.001, 0.05)
"""Maximum relative clock drifts: none, that of a cheap quartz, and far worse than any real clock."""


@dataclass(frozen=True)
class FaultRates:
    """The severity of one seed's safety phase, ranging from no faults to worse than any home network.

    Attributes:
        weather: Loss, duplication, delay and jitter on all links.
        damage: The share of units that are found damaged when loaded.
        weights: The relative frequency of each kind of event.
        event_gap_s: The mean time between two events.
        wipe: The share of crashes that also wipe the disk.
        moves: The share of restarts that use a new address.
        stays_down: The share of stopped nodes that are not restarted when the faults end.
        one_way: The share of partitions that cut only one direction.
        beyond: Whether a node that holds an expert's last valid claim may crash. Its disk is then kept.
        skew: The maximum relative difference between a clock's rate and true time.
        wants_plan: Whether placement requests replicas in the liveness phase, as it does in a real node.
    """

    weather: Weather
    damage: float
    weights: dict[str, float]
    event_gap_s: float
    wipe: float
    moves: float
    stays_down: float
    one_way: float
    beyond: bool
    skew: float
    wants_plan: bool


def draw_rates(rng: Random) -> FaultRates:
    """Draw the fault rates for one seed."""
    weather = Weather(
        loss=rng.choice((0.0, 0.02, 0.1, 0.3)),
        duplication=rng.choice((0.0, 0.02, 0.2)),
        delay_s=rng.choice((0.0002, 0.003, 0.02)),
        jitter_s=rng.choice((0.0005, 0.005, 0.05, 0.4)),
        rate_bytes_per_s=rng.choice((2e6, 2e7, 1e8)),
    )
    kinds = ("crash", "restart", "move", "want", "leave", "split", "clog", "pause", "slow")
    usual = (1.0, 1.2, 1.5, 0.5, 0.3, 0.4, 0.4, 0.4, 0.2)
    # Each seed omits some kinds of faults, because faults that always occur together hide each other's effects.
    weights = {kind: weight * rng.choice((0.0, 0.3, 1.0, 1.0, 3.0)) for kind, weight in zip(kinds, usual, strict=True)}
    weights["restart"] = max(weights["restart"], 0.3 * weights["crash"])
    weights["nothing"] = 0.1
    return FaultRates(
        weather=weather,
        damage=rng.choice((0.0, 0.0, 0.1)),
        weights=weights,
        event_gap_s=rng.choice((0.3, 0.6, 1.5)),
        wipe=rng.choice((0.0, 0.3, 0.7)),
        moves=rng.choice((0.0, 0.2)),
        stays_down=rng.choice((0.0, 0.0, 0.6)),
        one_way=rng.choice((0.0, 0.5, 1.0)),
        beyond=rng.random() < 0.15,
        skew=rng.choice(_CLOCK_RATES),
        wants_plan=rng.random() < 0.5,
    )


class Plans:
    """Hands out arbitrary random plans, because custody must stay safe under any plan.

    Every expert gets a holder and some get copies, within each node's budget and with one slot kept free. A node may
    miss a new plan. In other seeds the nodes run the real planner.
    """

    def __init__(self, world: WeightsWorld, rng: Random) -> None:
        self._world = world
        self._rng = rng
        self._dealt_to: frozenset[tuple[NodeId, int]] = frozenset()

    def maybe_deal(self) -> None:
        """Called for each event. Occasionally hands out a new plan."""
        if self._rng.random() < _NEW_PLAN_SHARE:
            nodes = self._serving()
            some = [node for node in nodes if self._rng.random() < _HEARS]
            self._deal(nodes, some, none=self._rng.random() < _FORGETS)

    def keep_up(self) -> None:
        """After the faults have ended, send all nodes a new plan whenever the set of nodes has changed."""
        nodes = self._serving()
        lives = frozenset((node.name, node.generation) for node in nodes)
        if lives != self._dealt_to:
            self._dealt_to = lives
            self._world.last_change_s = self._world.clock.now
            self._deal(nodes, nodes, none=False)

    def _serving(self) -> list[WeightsNode]:
        living = self._world.living()
        return [node for node in living if node.phase == "serving" and node.custody is not None]

    def _deal(self, nodes: list[WeightsNode], to: list[WeightsNode], *, none: bool) -> None:
        held = {} if none else _by_node(self._plan(nodes))
        self._world.counts["plans"] += 1
        self._world.note(f"a new plan reaches {', '.join(node.name for node in to) or 'nobody'}")
        for node in to:
            assert node.custody is not None
            node.custody.feed(Planned(held))
            node.custody.feed(Want(held.get(node.name, NO_EXPERTS)))

    def _plan(self, nodes: list[WeightsNode]) -> dict[ExpertId, tuple[NodeId, ...]]:
        """Choose random owners and copies within the nodes' capacities."""
        rng = self._rng
        sizes = self._world.expert_bytes
        place_bytes = max(sizes.values())
        total_bytes = sum(sizes.values())
        room = {
            node.name: node.capacity_bytes - (place_bytes if node.capacity_bytes < total_bytes else 0) for node in nodes
        }
        holders: dict[ExpertId, tuple[NodeId, ...]] = {}
        for copies in (1, rng.choice((1, 2, 3))):
            experts = sorted(sizes)
            rng.shuffle(experts)
            for expert in experts:
                named = holders.get(expert, ())
                able = [name for name in room if room[name] >= sizes[expert] and name not in named]
                if able and len(named) < copies and (not named or rng.random() < 0.6):
                    name = rng.choice(able)
                    room[name] -= sizes[expert]
                    holders[expert] = (*named, name)
        return holders


class Chaos:
    """Injects random faults into a world."""

    def __init__(self, world: WeightsWorld, checker: Checker, rates: FaultRates, rng: Random) -> None:
        """Create a fault injector.

        Args:
            world: The simulated mesh.
            checker: Decides which faults are permitted.
            rates: The fault rates.
            rng: Chooses the faults and their times. It is separate from the world's, so each can be varied alone.
        """
        self.plans: Plans | None = None
        """The source of random plans, in seeds that have them."""
        self.down: dict[NodeId, Disk] = {}
        self._world = world
        self._checker = checker
        self._rates = rates
        self._rng = rng
        self._moved: dict[ExpertId, tuple[NodeId, ...]] = {}
        self._deeds: dict[str, Callable[[], None]] = {
            "crash": self._crash,
            "restart": self._restart,
            "move": self._move,
            "want": self._want,
            "leave": self._leave,
            "split": self._split,
            "clog": self._clog,
            "pause": self._pause,
            "slow": self._slow,
            "nothing": lambda: None,
        }

    def run(self, duration_s: float) -> None:
        """Let faults happen for a while."""
        world = self._world
        rng = self._rng
        rates = self._rates
        world.network.weather = rates.weather
        world.damage = rates.damage
        end_s = world.clock.now + duration_s
        next_s = world.clock.now
        while world.clock.now < end_s:
            world.run_until(min(world.clock.now + _LOOK_S, end_s))
            self._collect_left()
            if world.clock.now >= next_s:
                next_s = world.clock.now + rng.expovariate(1.0 / rates.event_gap_s)
                kind = rng.choices(list(rates.weights), list(rates.weights.values()))[0]
                self._deeds[kind]()
                if self.plans is not None:
                    self.plans.maybe_deal()

    def heal(self) -> None:
        """End all faults. Most stopped nodes are restarted, and nodes that are leaving continue to leave."""
        world = self._world
        world.damage = 0.0
        self._collect_left()
        world.heal()
        for name in sorted(self.down):
            if self._rng.random() < self._rates.stays_down and len(self.down) + len(world.living()) > 2:
                world.note(f"{name} stays down")
                del self.down[name]
        self.restart_all()
        if self._moved:
            for node in world.living():
                if node.custody is not None:
                    node.custody.feed(Planned({}))
        if self.plans is not None:
            self.plans.keep_up()
        elif world.plans:
            for node in world.living():
                node.follow_plan()
        elif self._rates.wants_plan:
            self._want_plan()
        else:
            for node in world.living():
                if node.custody is not None:
                    node.custody.feed(Want(NO_EXPERTS))

    def restart_all(self) -> None:
        """Restart every node that is down or has left."""
        self._collect_left()
        for name in sorted(self.down):
            self._world.start(name, self.down.pop(name))

    def _want_plan(self) -> None:
        """Have placement request the experts that each guardian is assigned."""
        world = self._world
        capacities = {node.name: node.capacity_bytes for node in world.living()}
        plan = planned_slots(world.sizes, capacities, DEFAULT.slots, {})
        for node in world.living():
            if node.custody is not None:
                node.custody.feed(Want(plan.of(node.name)))

    # -- faults ------------------------------------------------------------

    def _crash(self) -> None:
        world = self._world
        victim = self._victim()
        if victim is None or len(self._able()) <= _STAYING_MIN:
            return
        within = self._checker.may_crash(victim)
        if not within and not self._rates.beyond:
            return
        self._world.counts["crashes" if within else "crashes beyond"] += 1
        if not within and victim.custody is not None:
            self._checker.forgive(victim.custody.machine.custody)
        world.crash(victim)
        wiped = within and self._rng.random() < self._rates.wipe
        self.down[victim.name] = world.new_disk(whole_model=False) if wiped else victim.disk

    def _restart(self) -> None:
        if self.down:
            self._world.counts["restarts"] += 1
            name = self._rng.choice(sorted(self.down))
            self._world.start(name, self.down.pop(name), moves=self._rng.random() < self._rates.moves)

    def _move(self) -> None:
        """Assign some experts to other guardians, and notify only some of the nodes."""
        if self.plans is not None or self._world.plans:
            return
        for _ in range(self._rng.choice((1, 1, 5))):
            node = self._someone()
            if node is not None:
                self._moved[self._rng.choice(sorted(self._world.expert_bytes))] = (node.name,)
        self._world.counts["moves"] += 1
        for node in self._able():
            if node.custody is not None and self._rng.random() < _HEARS:
                node.custody.feed(Planned(_by_node(self._moved)))

    def _want(self) -> None:
        node = self._someone()
        if node is not None and node.custody is not None:
            experts = sorted(self._world.expert_bytes)
            wanted: list[ExpertId] = self._rng.sample(experts, self._rng.randint(0, len(experts) // 2))
            node.custody.feed(Want(ExpertSet.of(wanted)))

    def _leave(self) -> None:
        node = self._someone()
        if node is not None and len(self._able()) > _STAYING_MIN:
            self._world.counts["leaves"] += 1
            self._world.note(f"{node.name} is leaving")
            node.leave()

    def _split(self) -> None:
        rng = self._rng
        # Usually long enough for each side to declare the other dead and repair its missing experts.
        duration_s = rng.choice((2.0, 8.0, 15.0)) * rng.uniform(0.5, 1.5)
        self._world.split(duration_s, one_way=rng.random() < self._rates.one_way)

    def _clog(self) -> None:
        sender, receiver = self._rng.sample(sorted(self._world.machines), 2)
        duration_s = self._rng.uniform(0.5, 15.0)
        self._world.counts["clogs"] += 1
        self._world.note(f"{sender} to {receiver} is clogged for {duration_s:.1f} s")
        self._world.network.clog((sender, receiver), self._world.clock.now + duration_s)

    def _pause(self) -> None:
        node = self._someone()
        if node is not None:
            self._world.pause(node, self._rng.choice((0.5, 3.0, 12.0)) * self._rng.uniform(0.5, 1.5))

    def _slow(self) -> None:
        node = self._someone()
        if node is not None:
            node.process.lag_s = self._rng.choice((0.0, 0.05, 0.4))
            self._world.counts["slow"] += 1
            self._world.note(f"{node.name} handles everything {node.process.lag_s} s late")

    def _victim(self) -> WeightsNode | None:
        """Pick a node to crash. Half of the time it is one whose claim is being checked, when a crash matters most."""
        asked = {peer for node in self._world.living() if node.custody for peer in node.custody.machine.asked}
        asked_able = [node for node in self._able() if node.name in asked]
        return self._rng.choice(asked_able) if asked_able and self._rng.random() < 0.5 else self._someone()

    def _someone(self) -> WeightsNode | None:
        able = self._able()
        return self._rng.choice(able) if able else None

    def _able(self) -> list[WeightsNode]:
        """Return the nodes that are running and not leaving."""
        living = self._world.living()
        return [node for node in living if not node.process.paused and node.phase not in ("leaving", "parting")]

    def _collect_left(self) -> None:
        for name, node in list(self._world.left.items()):
            self.down[name] = node.disk
            del self._world.left[name]


def _by_node(holders: dict[ExpertId, tuple[NodeId, ...]]) -> dict[NodeId, ExpertSet]:
    """Return each node's experts, given each expert's nodes."""
    nodes = sorted({node for named in holders.values() for node in named})
    return {node: ExpertSet.of(expert for expert, named in holders.items() if node in named) for node in nodes}
