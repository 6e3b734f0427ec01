"""The scenarios of the table: what users and machines do, and the oracle that judges the outcome."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from functools import partial

from meshmoe.core.errors import NotReadyError
from meshmoe.core.ids import NodeId
from meshmoe.lab.sim import InvariantError, Outcome
from meshmoe.lab.sim.protocols.process import Weather
from meshmoe.lab.sim.protocols.table.clients import LOCAL_MODELS, SEARCH_MODELS, STALLED, Client, LocalModel, key_of
from meshmoe.lab.sim.protocols.table.node import TableMesh, TableNode
from meshmoe.lab.sim.protocols.table.switching import (
    BROKEN,
    EXPERTS,
    FIRST,
    HUGE,
    LARGE,
    SMALL,
    STEP_S,
    Disk,
)
from meshmoe.lab.sim.protocols.world import Say
from meshmoe.mesh.switching.machine import SwitchMachine
from meshmoe.mesh.switching.records import ModelRef
from meshmoe.mesh.switching.shares import share_of
from meshmoe.mesh.switching.target import Reason
from meshmoe.mesh.table import events
from meshmoe.mesh.table.events import ModelKey
from meshmoe.mesh.table.machine import ModelTable

_FAULTS_S = 30.0
_HEALTHY_S = 70.0
_DAMAGED_S = 30.0
_DETECTION_S = 30.0
"""Membership has declared a crashed node dead after so long, and a restarted one has loaded."""

_WAIT_S_MAX = 90.0
_RACING_REQUESTS = 100
_QUESTIONS = 20
_NODES_MAX = 4
_MODELS = {key_of(model): model for model in (FIRST, SMALL)}


class TableWorld(TableMesh):
    """A mesh whose nodes open and close their models for clients."""

    may_sleep = True

    def __init__(self, seed: int, say: Say, table: type[ModelTable]) -> None:
        super().__init__(seed, say, SwitchMachine, table)
        self._crashed: set[tuple[NodeId, ModelKey]] = set()

    def _equip(self, names: Sequence[NodeId]) -> None:
        """Give the nodes enough capacity together, and each only its share of the experts."""
        while sum(self.capacities.values()) < FIRST.expert_bytes_total:
            self.capacities = {name: self.rng.choice((40, 70, 130)) for name in names}
        for name in names:
            self.disks[name] = Disk(weights={FIRST.digest: set(share_of(name, self.capacities, FIRST))})

    def use(self, name: NodeId, model: ModelRef) -> None:
        """Share only models that load everywhere, so that the oracle knows the outcome of each turn."""
        super().use(name, model if model == FIRST else SMALL)

    def _staying(self) -> list[TableNode]:
        return [node for _, node in sorted(self.nodes.items()) if node.alive and not node.is_leaving]

    # -- the oracle ----------------------------------------------------------------------------------------------------

    def can_serve(self, model: ModelRef, nodes: Collection[TableNode]) -> bool:
        """Return whether some nodes have the weights and the capacity for a shared model."""
        stored = set[int]().union(*(node.disk.weights.get(model.digest, ()) for node in nodes))
        capacity_bytes = sum(self.capacities[node.name] for node in nodes)
        return len(stored) == EXPERTS and capacity_bytes >= model.expert_bytes_total

    def may_refuse(self, client: Client, model: ModelKey) -> bool:
        """Return whether there is no way to serve a request."""
        if client not in self.clients:
            return True
        if isinstance(model, LocalModel):
            return model.size_bytes > self.nodes[client.node].memory_bytes or (client.node, model) in self.deleted
        assert isinstance(model, events.SharedModel)
        return not self.can_serve(_MODELS[model], [node for node in self.nodes.values() if node.alive])

    def look(self) -> None:
        """Compare each status with the oracle. A node that starts, or follows a user's switch, may not know yet."""
        if not self.is_calm:
            return
        running = [node for node in self.nodes.values() if node.alive]
        for node in self._staying():
            refusal = node.refusal()
            if isinstance(refusal, NotReadyError) and node.table.shared.mesh.is_loading:
                continue
            if (refusal is None) != self.can_serve(_MODELS[node.current], running):
                raise InvariantError(f"{node.name}: the status is wrong: {refusal}")
            self.counts["ready" if refusal is None else "not ready"] += 1

    def pass_time(self, duration_s: float) -> None:
        """Run, and check the status and that no request has waited for too long."""
        self.wait(duration_s, STEP_S)
        if late := [client for client in self.clients if self.clock.now - client.asked_s > _WAIT_S_MAX]:
            raise InvariantError(f"a request is not served: {min(late, key=lambda client: client.asked_s)}")

    def finish_requests(self) -> None:
        """Run until the last burst has arrived, and all requests have ended."""
        self.pass_time(30 * STEP_S)
        while self.clients:
            self.pass_time(1.0)

    def require_rest(self) -> None:
        """Check that all models close, and stay so."""
        self.pass_time(30.0)
        for _ in range(5):
            self.pass_time(1.0)
            states = {node.name: (node.table.report.is_resting, list(node.table.entries)) for node in self._staying()}
            if any(state != (True, []) for state in states.values()):
                raise InvariantError(f"the idle mesh is not at rest: {states}")

    # -- clients -------------------------------------------------------------------------------------------------------

    def run_with_clients(self, duration_s: float) -> None:
        """Let clients act, with pauses that are often about as long as the keep-alive time, to provoke races."""
        rng = self.rng
        until_s = self.clock.now + duration_s
        while self.clock.now < until_s:
            self._act()
            if not self.is_calm and rng.random() < 0.5:
                self.inject_fault()
            self.pass_time(rng.choice((rng.expovariate(2), rng.expovariate(1), rng.uniform(3.0, 6.0))))

    def _act(self) -> None:
        """Have a random node get a request, a burst of them, a `meshmoe stop`, a `meshmoe rm` or a crash."""
        rng = self.rng
        if not (nodes := self._staying()):
            return
        node = rng.choice(nodes)
        local = rng.choice(LOCAL_MODELS)
        model = rng.choice((None, None, local, local, rng.choice((None, *node.shared_models()))))
        match rng.choices(("ask", "burst", "stop", "rm", "crash"), (20, 4, 3, 1, 2))[0]:
            case "stop":
                node.process.run(partial(node.tell, events.Stopped(model or node.current)))
            case "rm":
                self.deleted.add((node.name, local))
                node.process.run(partial(node.tell, events.Stopped(local, Reason.FILES)))
            case "crash":
                node.process.run(partial(self._crash, node, model or node.current))
            case kind:
                is_forwarded = model is local and len(nodes) > 1 and rng.random() < 0.5
                for number in range(1 if kind == "ask" else 30):
                    self.clock.after(number * STEP_S, partial(self.ask, node, model, is_forwarded=is_forwarded))

    def _crash(self, node: TableNode, model: ModelKey) -> None:
        """Have a computation fail. The same one fails only once, because the table then pauses before the next load."""
        is_settled = all(one.loaded for one in self._staying()) or isinstance(model, LocalModel)
        if is_settled and (node.name, model) not in self._crashed and node.crash(model):
            self._crashed.add((node.name, model))

    def ask(
        self, node: TableNode, model: ModelKey | None, *, is_forwarded: bool = False, keep_alive_s: float | None = None
    ) -> None:
        """Send a request to a node. The oracle judges it if the faults have ended, and the node can answer."""
        if not node.alive or node.is_leaving:
            return
        if keep_alive_s is None:
            keep_alive_s = self.rng.choice((None, None, None, 0.0, 5.0))
        client = Client(node.name, model, self.clock.now, is_forwarded, keep_alive_s)
        if self.is_calm and model != STALLED and (isinstance(model, LocalModel) or not node.is_newcomer):
            self.clients.add(client)
        node.process.run(partial(node.ask, client))

    def forward_stream(self) -> None:
        """Have a node get overlapping forwarded requests for a small model, for longer than any other may wait."""
        node = self.rng.choice(self._staying())
        for number in range(int(2 * (_WAIT_S_MAX + 10) / STEP_S)):
            self.clock.after(number * STEP_S / 2, partial(self.ask, node, LOCAL_MODELS[0], is_forwarded=True))

    def race_with_sleep(self) -> None:
        """Send requests without a keep-alive time over slow links, so that many meet a mesh as it falls asleep."""
        rng = self.rng
        self.network.weather = Weather(delay_s=0.2)
        self.clock.after(rng.uniform(0, 10.0), self.join)
        for _ in range(_RACING_REQUESTS):
            node = rng.choice(self._staying())
            client = Client(node.name, None, self.clock.now, keep_alive_s=0.0, takes_s=rng.choice((0.02, 0.02, 0.5)))
            self.clients.add(client)
            node.process.run(partial(node.ask, client))
            self.pass_time(rng.expovariate(3))
        self.finish_requests()

    def answer(self, node: TableNode, model: ModelKey, keep_alive_s: float | None = None) -> Client:
        """Send a short request, and run until it has ended."""
        client = Client(node.name, model, self.clock.now, keep_alive_s=keep_alive_s, takes_s=0.1)
        self.clients.add(client)
        node.process.run(partial(node.ask, client))
        while self.clients:
            self.pass_time(STEP_S / 2)
        self.pass_time(STEP_S / 2)
        return client

    def search_documents(self) -> None:
        """Ask an embedder, a reranker and the shared model in turn, none of which may be loaded a second time."""
        node = self.rng.choice(self._staying())
        models: list[ModelKey] = [*SEARCH_MODELS, node.current]
        self.rng.shuffle(models)
        before = node.loads.copy()
        for _ in range(_QUESTIONS):
            for model in models:
                self.answer(node, model, keep_alive_s=20.0)
        if any(count > 1 for count in (node.loads - before).values()):
            raise InvariantError(f"a document search loads its models again: {node.loads - before}")

    def check_context(self) -> None:
        """Change something while the mesh sleeps, and compare the context in a status with what a request gets."""
        node = self.rng.choice(self._staying())
        self.answer(node, node.current)
        self.require_rest()
        other = self.rng.choice(self._staying())
        match self.rng.choice(("nothing", "embedder", "restart")):
            case "embedder":
                for model in SEARCH_MODELS:
                    self.answer(other, model, keep_alive_s=20.0)
                self.pass_time(5.0)
            case "restart":
                self.restart_one()
        node = self.nodes[node.name]
        claimed = node.claimed_context()
        if claimed > (context := self.answer(node, node.current).context) > 0:
            raise InvariantError(f"the status claims a context of {claimed}, and a request gets {context}")
        self.counts["context known" if claimed else "context unknown"] += 1

    def keep_alive_for_ever(self) -> None:
        """Ask for one shared model with an endless keep-alive time, and then for the other, which must not get it."""
        node = self._staying()[0]
        models = [key for key in node.shared_models() if self.can_serve(_MODELS[key], self._staying())]
        if len(models) == 2:
            for model, keep_alive_s in zip(models, (math.inf, None), strict=True):
                client = Client(node.name, model, self.clock.now, keep_alive_s=keep_alive_s)
                self.clients.add(client)
                node.process.run(partial(node.ask, client))
                self.finish_requests()

    # -- machines ------------------------------------------------------------------------------------------------------

    def wake_and_settle(self) -> None:
        """Keep the shared model in use until all nodes serve it together."""
        for node in self.nodes.values():
            node.is_kept = True
        self.clock.run_until(self.clock.now + 30 * STEP_S)
        self.agreed_ledger()
        self.clock.run_until(self.clock.now + 10.0)
        for node in self.nodes.values():
            node.is_kept = False

    def share_other_model(self) -> None:
        """Run ``meshmoe model use`` for the model whose turn it is not, while a request is waiting for that."""
        node = self.rng.choice(self._staying())
        model = SMALL if node.current == key_of(FIRST) else FIRST
        if not node.table.shared.mesh.is_switching:
            self.use(node.name, model)
            self.ask(node, key_of(model) if key_of(model) in node.shared_models() else None)

    def join(self) -> None:
        """Add a node that has no files, unless the mesh is full."""
        if len(self.nodes) >= _NODES_MAX:
            return
        name = NodeId(f"n{len(self.disks)}")
        self.capacities[name] = 70
        self.disks[name] = Disk(self._staying()[0].machine.ledger)
        self.start(name)
        self.counts["joined"] += 1

    def leave(self) -> None:
        """Have a node leave, if the others have the capacity for every shared model."""
        node = self.rng.choice(self._staying())
        rest = [other for other in self._staying() if other is not node and not other.is_newcomer]
        capacity_bytes = sum(self.capacities[other.name] for other in rest)
        if capacity_bytes < FIRST.expert_bytes_total or node.machine.ledger.preparing:
            return
        self.clients -= {client for client in self.clients if client.node == node.name}
        for digest, experts in node.disk.weights.items():
            for expert in sorted(experts):
                self.rng.choice(rest).disk.weights.setdefault(digest, set()).add(expert)
        node.process.run(node.leave)
        self.counts["left"] += 1

    def restart_one(self) -> None:
        """Restart a node's process, and wait until the others have noticed."""
        node = self.rng.choice(self._staying())
        self.is_calm = False
        self.crash(node)
        self.clock.after(1.0, partial(self.restart, node.name))
        self.pass_time(_DETECTION_S)
        self.is_calm = True
        self.counts["restarted"] += 1

    def damage(self) -> None:
        """Switch a node off for good, or have it come back without some experts."""
        node = self.rng.choice(self._staying())
        self.is_calm = False
        self.crash(node)
        if len(self.nodes) > 1 and self.rng.random() < 0.6:
            del self.nodes[node.name]
        else:
            for experts in node.disk.weights.values():
                experts.difference_update(self.rng.sample(range(EXPERTS), 4))
            self.clock.after(1.0, partial(self.restart, node.name))
        self.pass_time(_DETECTION_S)
        self.is_calm = True

    def run_healthy(self) -> None:
        """Run the second part of a seed."""
        rng = self.rng
        self.network.weather = Weather(delay_s=rng.choice((0.0005, 0.2)))
        self.is_calm = True
        self.is_slow = True
        self.ask(rng.choice(self._staying()), STALLED)
        if rng.random() < 0.3:
            self.forward_stream()
        for _ in range(rng.randrange(4)):
            self.clock.after(rng.uniform(0, _HEALTHY_S / 3), self.share_other_model)
        if rng.random() < 0.4:
            self.clock.after(rng.uniform(_HEALTHY_S / 2, _HEALTHY_S), self.join)
        if rng.random() < 0.5:
            self.clock.after(rng.uniform(_HEALTHY_S / 2, _HEALTHY_S), self.leave)
        self.run_with_clients(_HEALTHY_S)
        self.finish_requests()
        self.is_slow = False
        self.finish_requests()


def run_table_seed(seed: int, say: Say = None, table: type[ModelTable] = ModelTable) -> Outcome:
    """Run one seed, and count what has happened, such as ``served``, ``refused``, ``turn`` and ``crashed``.

    Tests pass a faulty ``table`` to see it caught.

    Raises:
        InvariantError: One of the properties in the package's docstring does not hold.
    """
    world = TableWorld(seed, say, table)
    with world.running():
        world.form(1 + seed % _NODES_MAX)
        world.run_with_clients(_FAULTS_S)
        world.heal()
        world.wake_and_settle()
        world.run_healthy()
        world.race_with_sleep()
        world.keep_alive_for_ever()
        world.require_rest()
        world.search_documents()
        world.check_context()
        if world.rng.random() < 0.5:
            world.wake_and_settle()
        world.damage()
        world.run_with_clients(_DAMAGED_S)
        world.finish_requests()
        world.require_rest()
    return world.outcome()


def run_switch_seed(
    seed: int, say: Say = None, machine: type[SwitchMachine] = SwitchMachine, table: type[ModelTable] = ModelTable
) -> Outcome:
    """Have users switch among good and bad models during faults, and count how often a ledger enters each stage.

    Raises:
        InvariantError: One of the properties in the package's docstring does not hold.
    """
    world = TableMesh(seed, say, machine, table)
    with world.running():
        world.form(world.rng.randint(3, 5))
        world.agreed_ledger()
        until_s = world.clock.now + _FAULTS_S
        while world.clock.now < until_s:
            world.inject_fault()
            world.run_until(world.clock.now + world.rng.expovariate(1 / 2.5))
        world.heal()
        before = world.agreed_ledger().model or FIRST
        model = world.rng.choice((FIRST, SMALL, LARGE, HUGE, BROKEN))
        world.use(world.rng.choice(sorted(world.nodes)), model)
        ledger = world.agreed_ledger()
        after = ledger.model or FIRST
        expected = before if model in (HUGE, BROKEN) else model
        # A request that has waited since an earlier switch may get its model's turn right after the last one.
        has_turned = ledger.decided is not None and ledger.decided.is_turn and ledger.decided.previous == expected
        if after != expected and not has_turned:
            raise InvariantError(f"after switching from {before.name} to {model.name}, the mesh serves {after.name}")
    return world.outcome()
