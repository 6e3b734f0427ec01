"""Simulates one to four nodes with the real table of models, on the nodes of `meshmoe.lab.sim.switching`.

Clients ask for shared, local and forwarded models in little memory. Users stop models, delete their files, and share
others. Nodes crash, return, pause and part. `run_table_seed` checks the properties of a switch, and these:

- No model closes under a request of its own node, and the models never take more memory than there is.
- Once the faults have ended, every request is served within `_WAIT_S_MAX`, unless its model fits nowhere or is gone.
- Then no run ends under a request of any node, and no node runs custody before its peers have woken.
- An idle mesh closes all its models, and stays so. Every expert stays on some disk.
"""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import dataclass
from functools import partial

from meshmoe.core.errors import CheckpointError, MeshmoeError, NotReadyError
from meshmoe.core.ids import NodeId
from meshmoe.lab.sim.checker import InvariantError
from meshmoe.lab.sim.switching import EXPERTS, FIRST, SMALL, STEP_S, SwitchNode, SwitchWorld
from meshmoe.mesh.gossip.messages import pack_bitmap
from meshmoe.mesh.switching import machine as protocol
from meshmoe.mesh.switching.records import ModelRef, Preparation, SharedRef, SwitchId
from meshmoe.mesh.switching.sleep import REGROUP_S_MAX, SleepReport
from meshmoe.mesh.table import events
from meshmoe.mesh.table.events import MeshState, ModelKey, ModelsChangedError, Request, SharedModel
from meshmoe.mesh.table.machine import ModelTable

_KEEP_ALIVE_S = 3.0
_UPDATE_S = 0.25
_PEERS_LOAD_S = 30.0
_FAULTS_S = 40.0
_CALM_S = 60.0
_WAIT_S_MAX = 90.0
_SHARED_BYTES = 80


@dataclass(frozen=True, slots=True)
class _Local:
    """A model that every node has on its disk."""

    name: str
    size_bytes: int


_LOCALS = (_Local("tiny", 15), _Local("chat", 70), _Local("coder", 90), _Local("huge", 1000))


@dataclass(eq=False)
class _Client:
    """One request of a client, through all its attempts. ``model`` is None for the default one."""

    node: NodeId
    model: ModelKey | None
    is_forwarded: bool
    asked_s: float


class _TableWorld(SwitchWorld):
    """A mesh whose nodes open and close their models.

    Attributes:
        is_calm: Whether all faults have ended, and the mesh has recovered.
        deleted: The local models whose files are gone, each with its node.
        clients: The requests that have arrived in the calm, and have not ended.
    """

    def __init__(self, seed: int, table: type[ModelTable]) -> None:
        self.table = table
        self.is_calm = False
        self.hosts: dict[NodeId, _TableNode] = {}
        self.deleted: set[tuple[NodeId, ModelKey]] = set()
        self.clients: set[_Client] = set()
        super().__init__(seed, nodes=1 + seed % 4)
        self.capacities = dict.fromkeys(self.capacities, 200)

    def new_node(self, name: NodeId) -> SwitchNode:
        self.hosts[name] = _TableNode(self, name)
        return self.hosts[name]

    def use(self, name: NodeId, model: ModelRef) -> None:
        """Share only models that load everywhere, so that the oracle knows the outcome of each turn."""
        super().use(name, model if model == FIRST else SMALL)

    def act(self) -> None:
        """Have a random node get a request, a burst of them, a `meshmoe stop` or a `meshmoe rm`."""
        rng = self.rng
        node = self.hosts[rng.choice(sorted(self.hosts))]
        local = rng.choice(_LOCALS)
        model = rng.choice((None, None, local, local, rng.choice((None, *node.shared_models()))))
        match rng.choices(("ask", "burst", "stop", "rm"), (20, 4, 3, 1))[0]:
            case "stop":
                node.process.run(partial(node.tell, events.Stopped(model or node.current)))
            case "rm":
                self.deleted.add((node.name, local))
                node.process.run(partial(node.tell, events.Stopped(local)))
            case kind:
                is_forwarded = model is local and len(self.hosts) > 1 and rng.random() < 0.5
                for number in range(1 if kind == "ask" else 30):
                    self.clock.after(number * STEP_S, partial(self._arrive, node.name, model, is_forwarded))

    def _arrive(self, name: NodeId, model: ModelKey | None, is_forwarded: bool) -> None:
        client = _Client(name, model, is_forwarded, self.clock.now)
        if self.is_calm:
            self.clients.add(client)
        self.deliver(client)

    def deliver(self, client: _Client) -> None:
        """Send a request to its node, or send it again."""
        node = self.hosts[client.node]
        node.process.run(partial(node.ask, client))

    def may_refuse(self, client: _Client) -> bool:
        """Return whether the oracle finds no way to serve a request."""
        if client not in self.clients:
            return True
        model = client.model
        is_too_large = isinstance(model, _Local) and model.size_bytes > self.hosts[client.node].memory_bytes
        return is_too_large or (client.node, model) in self.deleted

    def run_with_clients(self, duration_s: float, *, has_faults: bool) -> None:
        """Let clients act, with pauses that are often about as long as the keep-alive time, to provoke races."""
        rng = self.rng
        until_s = self.clock.now + duration_s
        while self.clock.now < until_s:
            self.act()
            if has_faults and rng.random() < 0.5:
                self.inject_fault()
            self.pass_time(rng.choice((rng.expovariate(2), rng.expovariate(1), rng.uniform(3.0, 6.0))))

    def pass_time(self, duration_s: float) -> None:
        """Run, and check that no request has waited for too long."""
        self.clock.run_until(self.clock.now + duration_s)
        if late := [client for client in self.clients if self.clock.now - client.asked_s > _WAIT_S_MAX]:
            raise InvariantError(f"a request is not served: {min(late, key=lambda client: client.asked_s)}")

    def wake_and_settle(self) -> None:
        """Keep the shared model in use until all nodes serve it together."""
        for node in self.hosts.values():
            node.is_kept = True
        self.clock.run_until(self.clock.now + 2 * REGROUP_S_MAX)
        self.settle()
        self.clock.run_until(self.clock.now + REGROUP_S_MAX)
        for node in self.hosts.values():
            node.is_kept = False

    def require_rest(self) -> None:
        """Check that all requests end, and that all models then close."""
        self.pass_time(30 * STEP_S)
        while self.clients:
            self.pass_time(1.0)
        self.pass_time(20.0)
        for _ in range(5):
            self.pass_time(1.0)
            states = {name: (node.table.sleep.stage, list(node.table.entries)) for name, node in self.hosts.items()}
            if any(state != ("asleep", []) for state in states.values()):
                raise InvariantError(f"the idle mesh is not at rest: {states}")


class _TableNode(SwitchNode):
    """One process of a node. It follows `meshmoe.node.table`.

    Attributes:
        memory_bytes: The RAM for its models.
        is_kept: Whether it acts as if a request for the shared model were always running.
    """

    world: _TableWorld

    def __init__(self, world: _TableWorld, name: NodeId) -> None:
        super().__init__(world, name)
        self.table = world.table(_KEEP_ALIVE_S, None, _KEEP_ALIVE_S)
        self.memory_bytes = world.rng.choice((100, 170, 250))
        self.is_kept = False
        self._events: deque[events.TableEvent] = deque()
        self._clients: dict[Request, _Client] = {}
        self._admitted: set[Request] = set()
        self._taken_bytes: dict[ModelKey, int] = {}
        self._opened: SharedModel | None = None
        self._is_connected = False
        self._can_wake = False
        if world.rng.random() < 0.5:
            self.tell(events.Entered("asleep"))
        self.process.after(_UPDATE_S, self._keep_updating)

    @property
    def current(self) -> SharedModel:
        """The shared model whose turn it is."""
        return _key_of(self.machine.ledger.model or FIRST)

    def shared_models(self) -> tuple[SharedModel, ...]:
        """Return the shared models, the default one first."""
        return tuple(_key_of(one.ref) for one in self.machine.ledger.shared_models or (SharedRef(FIRST),))

    # -- the table -----------------------------------------------------------------------------------------------------

    def tell(self, event: events.TableEvent) -> None:
        """Pass an event to the table, and carry out the effects."""
        self._events.append(event)
        if len(self._events) > 1:
            return
        while self._events:
            for effect in self.table.handle(self._events[0], self.process.now_s):
                self._carry_out(effect)
            self._events.popleft()
        if self._is_connected:
            self._publish()

    def _publish(self) -> None:
        assert self._mesh is not None
        if self._mesh.gossip.view.nodes[self.name].sleep != self.table.report:
            self._mesh.publish(self.table.report)

    def _carry_out(self, effect: events.TableEffect) -> None:
        match effect:
            case events.Admit(request):
                self._serve(request)
            case events.Reject(request, error):
                self._refuse(request, error)
            case events.Measure():
                shared_bytes = None if self._opened is None else self._taken_bytes.get(self._opened)
                self.tell(events.Measured(self.memory_bytes - sum(self._taken_bytes.values()), 0, shared_bytes))
            case events.Open(_Local() as model):
                self.process.after(0.1, partial(self._open_local, model))
            case events.Open():
                self._later(0.0, self._load)
            case events.Grant(key, spare_bytes):
                self._take(key, spare_bytes)
            case events.Refuse(key, error):
                self.process.after(0.05, partial(self.tell, events.Closed(key, error)))
            case events.Close(_Local() as model):
                self._require(all(one.key != model for one in self._admitted), "a model closes under a request")
                self.process.after(0.2, partial(self._free, model))
            case events.Close():
                self.world.stages["asleep"] += 1
                self._publish()
                self._end_run()
            case events.TakeTurn(key):
                self.process.after(0.0, partial(self._take_turn, key))

    def _keep_updating(self) -> None:
        self.process.after(_UPDATE_S, self._keep_updating)
        self._update()
        if self.is_kept and not self._clients:
            self.ask(_Client(self.name, self.current, False, self.world.clock.now))

    def _view_changed(self) -> None:
        super()._view_changed()
        self._update()

    def _update(self) -> None:
        if self._mesh is None:
            return
        ledger = self.machine.ledger
        is_complete = self.loaded and (len(self._serving()) == len(self.world.nodes) or not self.world.is_calm)
        is_turn = ledger.preparing is not None and ledger.preparing.is_turn
        mesh = MeshState(
            models=self.shared_models(),
            current=self.current,
            peers=self._reports(),
            is_connected=self._is_connected,
            can_wake=self._can_wake,
            is_loading=not is_complete or not self._accepting,
            is_switching=bool(ledger.preparing or ledger.loading) or not self._accepting,
            is_about_to_part=is_turn or not self._accepting,
            is_running=not self.loaded or self.is_kept,
        )
        self.tell(mesh)

    def _reports(self) -> dict[NodeId, SleepReport]:
        assert self._mesh is not None
        views = [view for node, view in self._mesh.gossip.view.nodes.items() if node != self.name]
        alike = [view for view in views if view.info is not None and view.info.model_digest == self.model.digest]
        return {view.node: view.sleep for view in alike if view.sleep is not None}

    # -- requests ------------------------------------------------------------------------------------------------------

    def ask(self, client: _Client) -> None:
        """Receive a request."""
        self._update()
        request = Request(client.model or self.shared_models()[0], is_forwarded=client.is_forwarded)
        self._clients[request] = client
        self.tell(events.Asked(request, self.world.rng.choice((None, None, None, 0.0, 5.0))))

    def _begin_request(self) -> None:
        """Requests come from `ask`."""

    def _serve(self, request: Request) -> None:
        self._require(request.key in self._taken_bytes, "a request is admitted to a model that is not loaded")
        self.world.stages["served"] += 1
        self.world.clients.discard(self._clients[request])
        self._admitted.add(request)
        self._requests += isinstance(request.key, SharedModel)
        self.process.after(self.world.rng.uniform(0.1, 4 * STEP_S), partial(self._end, request))

    def _end(self, request: Request) -> None:
        if request in self._admitted:
            self._admitted.remove(request)
            self._requests -= isinstance(request.key, SharedModel)
        if self._clients.pop(request, None) is not None:
            self.tell(events.Ended(request))

    def _refuse(self, request: Request, error: MeshmoeError) -> None:
        client = self._clients[request]
        self._end(request)
        if isinstance(error, ModelsChangedError):
            client.model = client.model if client.model in self.shared_models() else None
            self.process.after(0.0, partial(self.ask, client))
            return
        self._require(self.world.may_refuse(client), f"{client} is refused: {error}")
        self.world.clients.discard(client)

    # -- memory --------------------------------------------------------------------------------------------------------

    def _open_local(self, model: _Local) -> None:
        if (self.name, model) in self.world.deleted:
            self.tell(events.Closed(model, CheckpointError("its files are gone")))
        else:
            self.tell(events.Needs(model, model.size_bytes, model.size_bytes))

    def _take(self, key: ModelKey, spare_bytes: int) -> None:
        self._taken_bytes[key] = key.size_bytes if isinstance(key, _Local) else _SHARED_BYTES
        is_within = spare_bytes >= 0 and sum(self._taken_bytes.values()) <= self.memory_bytes
        self._require(is_within, f"the models take too much memory: {self._taken_bytes}")
        if isinstance(key, _Local):
            self.process.after(self.world.rng.uniform(0.1, 2.0), partial(self.tell, events.Opened(key)))
        else:
            self._later(self.world.rng.uniform(0.1, 3.0), self._trunk_loaded)

    def _free(self, key: ModelKey) -> None:
        self._taken_bytes.pop(key, None)
        self.tell(events.Closed(key))

    # -- runs ----------------------------------------------------------------------------------------------------------

    def _begin_run(self) -> None:
        decided = self.machine.ledger.decided
        is_other = self._mesh is not None and self.model != (self.machine.ledger.model or FIRST)
        if is_other or self.table.sleep.stage != "asleep":
            self.tell(events.Entered("waking" if is_other and decided and decided.is_turn else "starting"))
        if self._opened is not None:
            self._free(self._opened)
            self._opened = None
        super()._begin_run()

    def _announce(self) -> None:
        self._is_connected = True
        self._update()
        super()._announce()

    def _end_run(self) -> None:
        if not self._is_connected:
            return
        world = self.world
        cut = [one for one in self._clients if one.is_forwarded or (one in self._admitted and one.key == self._opened)]
        if world.is_calm:
            busy = [name for name, node in world.hosts.items() if node.is_busy_with(self.model)]
            self._require(not busy, f"its run ends under the requests of {busy}")
        self._is_connected = False
        self._can_wake = False
        super()._end_run()
        if self._opened is not None:
            self.tell(events.Closing(self._opened))
        for request in cut:
            world.clock.after(1.0, partial(world.deliver, self._clients[request]))
            self._end(request)

    def is_busy_with(self, model: ModelRef) -> bool:
        """Return whether this node has requests that need its peers' runs with some model."""
        return self.model == model and any(one.is_forwarded or one.key == self._opened for one in self._admitted)

    def _load(self) -> None:
        if not self._is_connected or self._opened is not None:
            return
        if self.table.sleep.stage == "asleep":
            self._can_wake = True
            self._update()
            return
        self._opened = _key_of(self.model)
        self.tell(events.Opening(self._opened))
        self.tell(events.Needs(self._opened, _SHARED_BYTES, 0))

    def _trunk_loaded(self) -> None:
        if self._is_connected and self._opened is not None:
            self.tell(events.Opened(self._opened))
            self._wait_for_peers(self.process.now_s + _PEERS_LOAD_S)

    def _wait_for_peers(self, until_s: float) -> None:
        if not self._is_connected:
            return
        is_timely = self.process.now_s < until_s
        if self.table.is_dormant and not self.table.sleep.are_peers_awake and is_timely:
            self._later(_UPDATE_S, partial(self._wait_for_peers, until_s))
            return
        if self.world.is_calm and is_timely:
            late = [name for name, node in self.world.hosts.items() if node.table.sleep.stage in ("asleep", "waking")]
            self._require(not late, f"custody runs before {late} have woken")
        self._serve_model()

    def _serve_model(self) -> None:
        if self.model.digest in self.disk.weights:
            super()._load()
            return
        if any(self.model.digest in self.world.disks[node].weights for node in self._serving()):
            self.disk.weights[self.model.digest] = set()
        self._later(1.0, self._serve_model)

    # -- turns ---------------------------------------------------------------------------------------------------------

    def _take_turn(self, key: SharedModel) -> None:
        ledger = self.machine.ledger
        wanted = next((one.ref for one in ledger.shared_models if one.ref.digest == key.digest), None)
        if wanted is None or key == self.current or ledger.preparing or ledger.loading:
            self._update()
            self.tell(events.TurnEnded(key))
            return
        self.world.stages["turn"] += 1
        self.feed(protocol.Propose(wanted, ledger.model or FIRST, int(1000 * self.process.now_s), is_turn=True))
        self._await_turn(key, self.machine.ledger.last_id)

    def _await_turn(self, key: SharedModel, switch_id: SwitchId) -> None:
        ledger = self.machine.ledger
        switch = next((one for one in (ledger.decided, ledger.proposed) if one and one.id == switch_id), None)
        if switch is not None and switch.stage in ("preparing", "loading"):
            self.process.after(_UPDATE_S, partial(self._await_turn, key, switch_id))
            return
        self._update()
        self.tell(events.TurnEnded(key, NotReadyError(switch.failure) if switch and switch.failure else None))

    def _prepare(self) -> None:
        proposal = self._proposal
        weights = None if proposal is None else self.disk.weights.get(proposal.model.digest)
        if proposal is None or not proposal.is_turn or weights is None:
            super()._prepare()
            return
        self._update()
        ready = self._share is not None and self.table.can_end_turn
        self.feed(protocol.Prepared(Preparation(proposal.id, 200, True, pack_bitmap(weights), ready=ready)))


def _key_of(model: ModelRef) -> SharedModel:
    return SharedModel(model.digest, model.name)


def run_table_seed(seed: int, table: type[ModelTable] = ModelTable) -> Counter[str]:
    """Run one seed, and count the ``served`` requests, each ``turn``, falling ``asleep``, and the stages of switches.

    Tests pass a faulty ``table`` to see it caught.

    Raises:
        InvariantError: One of the properties in the module's docstring does not hold.
    """
    world = _TableWorld(seed, table)
    world.run_with_clients(_FAULTS_S, has_faults=True)
    world.heal()
    world.wake_and_settle()
    if seed % 3:
        world.use(min(world.nodes), SMALL)
        world.wake_and_settle()
    world.is_calm = True
    world.run_with_clients(_CALM_S, has_faults=False)
    world.require_rest()
    for shared in world.hosts[min(world.hosts)].shared_models():
        if len(set[int]().union(*(disk.weights.get(shared.digest, ()) for disk in world.disks.values()))) != EXPERTS:
            raise InvariantError(f"experts of {shared.name} are lost")
    return world.stages
