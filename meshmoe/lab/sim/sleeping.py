"""Simulates a shared model that sleeps and wakes, on the nodes of `meshmoe.lab.sim.switching` and with its faults.

Requests come in bursts, and nodes want the memory now and then. `run_sleep_seed` checks the properties of a switch,
and these:

- No run ends for sleep under a request of its own. Without faults, none ends under a request of any node.
- Every expert stays on some disk. Without faults, no node runs custody before its peers have woken, so none moves.
- Once the faults have ended, every request is served, whichever node gets it.
- An idle mesh falls asleep on all nodes, and stays so.
"""

from __future__ import annotations

import math
from collections import Counter
from functools import partial

from msgspec.structs import replace

from meshmoe.core.ids import NodeId
from meshmoe.lab.sim.checker import InvariantError
from meshmoe.lab.sim.switching import EXPERTS, FIRST, STEP_S, SwitchNode, SwitchWorld
from meshmoe.mesh.switching.sleep import SleepMachine, SleepReport, Use

_KEEP_ALIVE_S = 3.0
_UPDATE_S = 0.25
_REGROUP_S = 15.0
_PEERS_LOAD_S = 30.0
_FAULTS_S = 50.0
_CALM_S = 40.0
_WAIT_S_MAX = 60.0


class _SleepWorld(SwitchWorld):
    """A mesh whose model may sleep.

    Attributes:
        is_calm: Whether all faults have ended, and the mesh has recovered.
    """

    def __init__(self, seed: int, sleep_machine: type[SleepMachine]) -> None:
        self.sleep_machine = sleep_machine
        self.is_calm = False
        self.sleepers: dict[NodeId, _SleepNode] = {}
        super().__init__(seed)

    def new_node(self, name: NodeId) -> SwitchNode:
        self.sleepers[name] = _SleepNode(self, name)
        return self.sleepers[name]

    def act(self) -> None:
        """Send a request to a random node, or have it want the memory."""
        node = self.sleepers[self.rng.choice(sorted(self.sleepers))]
        node.process.run(node.ask if self.rng.random() < 0.75 else node.want_memory)

    def run_with_clients(self, duration_s: float, *, has_faults: bool) -> None:
        """Let clients act, with pauses that are often about as long as the keep-alive time, to provoke races."""
        until_s = self.clock.now + duration_s
        while self.clock.now < until_s:
            self.act()
            if has_faults and self.rng.random() < 0.5:
                self.inject_fault()
            pause_s = self.rng.choice(
                (self.rng.expovariate(1), self.rng.uniform(3.0, 6.0), self.rng.uniform(3.0, 12.0))
            )
            self.clock.run_until(self.clock.now + pause_s)

    def wake_and_settle(self) -> None:
        """Keep the model in use until all nodes serve it together."""
        for node in self.sleepers.values():
            node.is_kept = True
        self.settle()
        self.clock.run_until(self.clock.now + _REGROUP_S)
        for node in self.sleepers.values():
            node.is_kept = False

    def require_rest(self) -> None:
        """Check that all requests end, and that the model then sleeps on all nodes, or on none."""
        self.clock.run_until(self.clock.now + _WAIT_S_MAX / 2)
        for _ in range(10):
            self.clock.run_until(self.clock.now + 1.0)
            stages = {name: (node.sleep.stage, node.waiting) for name, node in self.sleepers.items()}
            if any(waiting or stage != "asleep" for stage, waiting in stages.values()):
                raise InvariantError(f"the idle mesh is not at rest: {stages}")


class _SleepNode(SwitchNode):
    """One process of a node. It follows `meshmoe.node.switch.sleeping`.

    Attributes:
        waiting: The arrival times of the requests that wait for the model.
        is_kept: Whether it acts as if a request were always waiting.
    """

    world: _SleepWorld

    def __init__(self, world: _SleepWorld, name: NodeId) -> None:
        super().__init__(world, name)
        self.sleep = world.sleep_machine(_KEEP_ALIVE_S)
        self.sleep.stage = world.rng.choice(("starting", "asleep"))
        self.waiting: list[float] = []
        self.is_kept = False
        self._has_slept = self.sleep.stage == "asleep"
        self._is_between_runs = True
        self._expected: set[NodeId] = set()
        self._regroup_until_s = 0.0
        self._memory_wanted_until_s = 0.0

    def ask(self) -> None:
        """Receive a request."""
        self.waiting.append(self.process.now_s)
        self._update()

    def want_memory(self) -> None:
        """Need the shared model's memory for another model."""
        self._memory_wanted_until_s = self.process.now_s + 4.0
        self._update()

    def _begin_run(self) -> None:
        if self.sleep.stage != "asleep":
            self.sleep.stage = "starting"
            self._has_slept = False
        super()._begin_run()
        self._is_between_runs = False
        self._keep_updating()

    def _end_run(self) -> None:
        self._is_between_runs = True
        super()._end_run()

    def _announce(self) -> None:
        assert self._mesh is not None
        self._mesh.publish(self.sleep.report)
        super()._announce()

    def _reports(self) -> dict[NodeId, SleepReport | None]:
        assert self._mesh is not None
        views = self._mesh.gossip.view.nodes
        return {node: view.sleep for node, view in views.items() if node != self.name and view.info is not None}

    def _load(self) -> None:
        if self.sleep.stage == "asleep" and self.machine.ledger.loading is None:
            self._later(_UPDATE_S, self._load)
        else:
            self.sleep.stage = "waking"
            self._later(self.world.rng.uniform(0.1, 4.0), self._trunk_loaded)

    def _trunk_loaded(self) -> None:
        self.sleep.enter("awake")
        self._wait_for_peers(self.process.now_s + _PEERS_LOAD_S)

    def _wait_for_peers(self, until_s: float) -> None:
        now_s = self.process.now_s
        is_regrouping = bool(self._expected) and now_s < self._regroup_until_s
        is_early = any(one is not None and one.stage in ("asleep", "waking") for one in self._reports().values())
        if self._has_slept and (is_regrouping or is_early) and now_s < until_s:
            self._later(_UPDATE_S, partial(self._wait_for_peers, until_s))
            return
        if self.world.is_calm:
            late = [name for name, node in self.world.sleepers.items() if node.sleep.stage in ("asleep", "waking")]
            self._require(not late, f"custody runs before {late} have woken")
        if not self._has_slept:
            self.sleep.note_use(now_s)
        super()._load()

    def _begin_request(self) -> None:
        """Requests come from `ask`."""

    def _request_ended(self) -> None:
        super()._request_ended()
        self.sleep.note_use(self.process.now_s)

    def _view_changed(self) -> None:
        super()._view_changed()
        self._update()

    def _keep_updating(self) -> None:
        self._later(_UPDATE_S, self._keep_updating)
        self._update()

    def _update(self) -> None:
        if self._mesh is None or self._is_between_runs:
            return
        now_s = self.process.now_s
        reports = self._reports()
        if self.sleep.stage == "drained":
            self._expected |= reports.keys()
        else:
            self._expected -= {node for node, one in reports.items() if one is None or one.stage != "drained"}
        self._serve_waiting()
        ledger = self.machine.ledger
        is_switching = bool(ledger.preparing or ledger.loading) or not self._accepting
        is_waking_for_one = self._has_slept and bool(self.waiting)
        use = Use(
            is_running=not self.loaded or bool(self._requests) or is_waking_for_one,
            is_pinned=is_switching,
            is_awaited=bool(self.waiting) or self.is_kept,
            wants_memory=self.loaded and now_s < self._memory_wanted_until_s,
        )
        falls_asleep = self.sleep.update(use, list(filter(None, reports.values())), now_s)
        report = replace(self.sleep.report, stage="drained") if falls_asleep else self.sleep.report
        if self._mesh.gossip.view.nodes[self.name].sleep != report:
            self._mesh.publish(report)
        if falls_asleep:
            self._fall_asleep(set(reports))

    def _serve_waiting(self) -> None:
        is_complete = self.loaded and (len(self._serving()) == len(self.world.nodes) or not self.world.is_calm)
        is_held_back = self.sleep.stage == "drained" or (self.sleep.is_pressed and not self._has_slept)
        if is_complete and self._accepting and not is_held_back:
            self._has_slept = False
            for _ in self.waiting:
                self.world.stages["served"] += 1
                self._requests += 1
                self._later(self.world.rng.expovariate(1 / STEP_S), self._request_ended)
            self.waiting.clear()
        waited_s = self.process.now_s - min(self.waiting, default=math.inf)
        self._require(not self.world.is_calm or waited_s < _WAIT_S_MAX, "a request is not served")

    def _fall_asleep(self, peers: set[NodeId]) -> None:
        world = self.world
        self._require(not self._requests, "it falls asleep under its own request")
        if world.is_calm:
            busy = [name for name, node in world.sleepers.items() if node._requests]
            self._require(not busy, f"it falls asleep under the requests of {busy}")
        world.stages["asleep"] += 1
        self._has_slept = True
        self._expected |= peers
        self._regroup_until_s = self.process.now_s + _REGROUP_S
        self._end_run()


def run_sleep_seed(seed: int, machine: type[SleepMachine] = SleepMachine) -> Counter[str]:
    """Run one seed, and return how often nodes fell ``asleep``, ``served`` a request, and saw each stage of a switch.

    Raises:
        InvariantError: One of the properties in the module's docstring does not hold.
    """
    world = _SleepWorld(seed, machine)
    world.run_with_clients(_FAULTS_S, has_faults=True)
    world.heal()
    world.wake_and_settle()
    world.is_calm = True
    world.run_with_clients(_CALM_S, has_faults=False)
    world.require_rest()
    model = world.nodes[min(world.nodes)].machine.ledger.model or FIRST
    if len(set[int]().union(*(disk.weights.get(model.digest, ()) for disk in world.disks.values()))) != EXPERTS:
        raise InvariantError(f"experts of {model.name} are lost")
    return world.stages
