"""A node of the table's simulator. It carries out the table's effects as `meshmoe.node.table` does."""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import Protocol

from meshmoe.core.errors import CheckpointError, MeshmoeError, NotReadyError
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.lab.sim.switching import EXPERTS, FIRST, STEP_S, SwitchNode, SwitchWorld
from meshmoe.lab.sim.table.clients import SHARED_BYTES, STALLED, Client, ForwardedRequest, LocalModel, key_of
from meshmoe.mesh.gossip.machine import Withdraw
from meshmoe.mesh.gossip.messages import Holdings, NodeInfo, pack_bitmap
from meshmoe.mesh.gossip.roster import Roster, Views, is_serving, sleep_reports
from meshmoe.mesh.gossip.whereabouts import Stored
from meshmoe.mesh.membership.events import Farewell
from meshmoe.mesh.switching import machine as protocol
from meshmoe.mesh.switching.records import Preparation, SharedRef, SwitchId
from meshmoe.mesh.switching.shares import share_of
from meshmoe.mesh.table import events
from meshmoe.mesh.table.events import MeshState, ModelKey, ModelsChangedError, Request, SharedModel
from meshmoe.mesh.table.machine import ModelTable
from meshmoe.status.availability import Availability, OwnState

_KEEP_ALIVE_S = 3.0
_UPDATE_S = 0.25
_PEERS_LOAD_S = 30.0
_LEAVE_S = 4.0
_SEARCH_S = 2.0
"""How long custody looks for an expert's source after the last node has loaded, before it calls the expert lost."""

_ALL_EXPERTS = [ExpertId(0, index) for index in range(EXPERTS)]


class World(Protocol):
    """What a node needs of `meshmoe.lab.sim.table.world.TableWorld`.

    Attributes:
        table: The class of the nodes' tables.
        is_calm: Whether all faults have ended, and the mesh has noticed what remains of them.
        is_slow: Whether the drive of `STALLED` stalls, and the trunk for a newcomer does not arrive.
        hosts: The members' latest processes.
        deleted: The local models whose files are gone, each with its node.
        clients: The requests that the oracle judges, until they have been answered.
    """

    table: type[ModelTable]
    is_calm: bool
    is_slow: bool
    hosts: dict[NodeId, TableNode]
    deleted: set[tuple[NodeId, ModelKey]]
    clients: set[Client]

    def may_refuse(self, client: Client, model: ModelKey) -> bool:
        """Return whether there is no way to serve a request."""

    def remove(self, name: NodeId) -> None:
        """End a node for good."""


class TableNode(SwitchNode):
    """One process of a node.

    Attributes:
        table: Its table of models.
        memory_bytes: The RAM for its models.
        is_kept: Whether it acts as if a request for the shared model were always running.
        is_leaving: Whether it has begun to leave.
    """

    def __init__(self, mesh: SwitchWorld, world: World, name: NodeId) -> None:
        super().__init__(mesh, name)
        self._world = world
        self.table = world.table(_KEEP_ALIVE_S, None, _KEEP_ALIVE_S)
        self.memory_bytes = mesh.rng.choice((100, 170, 250))
        self.is_kept = False
        self.is_leaving = False
        self._roster = Roster(name)
        self._events: deque[events.TableEvent] = deque()
        self._clients: dict[Request, Client] = {}
        self._admitted: set[Request] = set()
        self._taken_bytes: dict[ModelKey, int] = {}
        self._has_trunk = False
        self._is_attached = False
        self._has_slept = False
        self._searches_until_s = 0.0
        self._openings = 0
        """Counts the shared model's openings and closings, so that a load notices when it has been cancelled."""
        if self.disk.weights and mesh.rng.random() < 0.5:
            self.tell(events.Entered("asleep"))
            self._has_slept = True
        self.process.after(_UPDATE_S, self._keep_updating)

    @property
    def is_newcomer(self) -> bool:
        """Whether it has no trunk at all."""
        return not self.disk.weights

    @property
    def current(self) -> SharedModel:
        """The shared model whose turn it is."""
        return key_of(self.machine.ledger.model or FIRST)

    def shared_models(self) -> tuple[SharedModel, ...]:
        """Return the shared models, the default one first."""
        return tuple(key_of(one.ref) for one in self.machine.ledger.shared_models or (SharedRef(FIRST),))

    @property
    def _views(self) -> Views:
        assert self._mesh is not None
        return self._mesh.gossip.view.nodes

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
        if self._mesh is not None and self._views[self.name].sleep != self.table.report:
            self._mesh.publish(self.table.report)

    def _carry_out(self, effect: events.TableEffect) -> None:
        match effect:
            case events.Admit(request):
                self._serve(request)
            case events.Reject(request, error):
                self._refuse(request, error)
            case events.Measure():
                taken_bytes = dict(self._taken_bytes)
                self.tell(events.Measured(self.memory_bytes - sum(taken_bytes.values()), 0, taken_bytes))
            case events.Open(LocalModel() as model):
                self.process.after(0.1, partial(self._open_local, model))
            case events.Open(key):
                self._openings += 1
                self.tell(events.Needs(key, SHARED_BYTES, 0))
            case events.Grant(key, spare_bytes):
                self._take(key, spare_bytes)
            case events.Refuse(key, error):
                self.process.after(0.05, partial(self.tell, events.Closed(key, error)))
            case events.Close(LocalModel() as model):
                self._require(all(one.key != model for one in self._admitted), "a model closes under a request")
                self.process.after(0.2, partial(self._free, model))
            case events.Close(key):
                self._close_shared(key)
            case events.TakeTurn(key):
                self.process.after(0.0, partial(self._take_turn, key))

    def _keep_updating(self) -> None:
        self.process.after(_UPDATE_S, self._keep_updating)
        self._update()
        if self.is_kept and not any(isinstance(request.key, SharedModel) for request in self._clients):
            self.ask(Client(self.name, self.current, self.world.clock.now))

    def _view_changed(self) -> None:
        super()._view_changed()
        self._update()

    def _update(self) -> None:
        if self._mesh is None:
            return
        if not all(map(is_serving, self._views.values())):
            self._searches_until_s = self.world.clock.now + _SEARCH_S
        ledger = self.machine.ledger
        mesh = MeshState(
            models=self.shared_models(),
            current=self.current,
            attached=key_of(self.model) if self._is_attached else None,
            peers=sleep_reports(self._views, self.name, self.model.digest),
            is_loading=isinstance(self._problem(), NotReadyError),
            is_switching=bool(ledger.preparing or ledger.loading) or not self._accepting,
            is_turn_due=not self._accepting and ledger.decided is not None and ledger.decided.is_turn,
            is_leaving=self.is_leaving,
            is_running=not self.loaded or self.is_kept,
        )
        self.tell(mesh)

    # -- the status ----------------------------------------------------------------------------------------------------

    def refusal(self) -> MeshmoeError | None:
        """Return what the node's status says about the shared model."""
        self._update()
        return self.table.refusal(self._problem_once_woken, self._problem)

    def _on_disk(self) -> frozenset[ExpertId]:
        return frozenset(_ALL_EXPERTS[index] for index in self.disk.weights.get(self.model.digest, ()))

    def _problem_once_woken(self) -> MeshmoeError | None:
        own = OwnState(self._on_disk(), is_dormant=True)
        return self._availability.problem(self._views, own, self.world.clock.now) if self._has_slept else None

    def _problem(self) -> MeshmoeError | None:
        if not self.loaded or not self._accepting:
            return NotReadyError("it is loading or switching")
        unfound = _ALL_EXPERTS if self.world.clock.now > self._searches_until_s else ()
        own = OwnState(self._on_disk(), unfound, self._availability.missing_bytes(self._views))
        return self._availability.problem(self._views, own, self.world.clock.now)

    # -- requests ------------------------------------------------------------------------------------------------------

    def ask(self, client: Client) -> None:
        """Receive a request."""
        self._update()
        request = (ForwardedRequest if client.is_forwarded else Request)(client.model or self.shared_models()[0])
        self._clients[request] = client
        self.tell(events.Asked(request, client.keep_alive_s))

    def _begin_request(self) -> None:
        """Requests come from `ask`."""

    def _serve(self, request: Request) -> None:
        self._require(request.key in self._taken_bytes, "a request is admitted to a model that is not loaded")
        is_shared = isinstance(request.key, SharedModel)
        if is_shared and (problem := self._problem()) is not None:
            self._refuse(request, problem)
            return
        self.world.stages["forwarded" if isinstance(request, ForwardedRequest) else "served"] += 1
        self._world.clients.discard(self._clients[request])
        self._admitted.add(request)
        self._requests += is_shared
        takes_s = self._clients[request].takes_s or self.world.rng.uniform(0.1, 4 * STEP_S)
        self.process.after(takes_s, partial(self._end, request))

    def _end(self, request: Request) -> None:
        if request in self._admitted:
            self._admitted.remove(request)
            self._requests -= isinstance(request.key, SharedModel)
        if self._clients.pop(request, None) is not None:
            self.tell(events.Ended(request))

    def _refuse(self, request: Request, error: MeshmoeError) -> None:
        assert request.key is not None
        client = self._clients[request]
        self._end(request)
        if isinstance(error, ModelsChangedError):
            client.model = client.model if client.model in self.shared_models() else None
            self.process.after(0.0, partial(self.ask, client))
            return
        self._require(self._world.may_refuse(client, request.key), f"{client} is refused: {error}")
        self.world.stages["refused"] += client in self._world.clients
        self._world.clients.discard(client)

    # -- memory --------------------------------------------------------------------------------------------------------

    def _open_local(self, model: LocalModel) -> None:
        if (self.name, model) in self._world.deleted:
            self.tell(events.Closed(model, CheckpointError("its files are gone")))
        else:
            self.tell(events.Needs(model, model.size_bytes, model.size_bytes))

    def _take(self, key: ModelKey, spare_bytes: int) -> None:
        """Have a model take its memory, at some moment of its load."""
        self._require(spare_bytes >= 0, f"{key.name} gets too little memory")
        load_s = self.world.rng.uniform(0.1, 3.0)
        openings = self._openings

        def take() -> None:
            if isinstance(key, LocalModel) or openings == self._openings:
                self._taken_bytes[key] = key.size_bytes if isinstance(key, LocalModel) else SHARED_BYTES
            is_within = sum(self._taken_bytes.values()) <= self.memory_bytes
            self._require(is_within, f"the models take too much memory: {self._taken_bytes}")

        self.process.after(self.world.rng.uniform(0, load_s), take)
        if isinstance(key, LocalModel):
            self.process.after(load_s, partial(self._finish_local, key))
        else:
            self.process.after(load_s, partial(self._finish_shared, key, openings))

    def _finish_local(self, model: LocalModel) -> None:
        if model == STALLED and self._world.is_slow:
            self.process.after(1.0, partial(self._finish_local, model))
        else:
            self.tell(events.Opened(model))

    def _free(self, key: ModelKey) -> None:
        self._taken_bytes.pop(key, None)
        self.tell(events.Closed(key))

    # -- the shared model ----------------------------------------------------------------------------------------------

    def _take_model(self) -> None:
        ledger = self.machine.ledger
        model = ledger.model or FIRST
        self._has_trunk = model.digest in self.disk.weights
        is_first = self._views[self.name].info is None
        if not is_first or not self._has_trunk:
            is_turn = self._has_trunk and ledger.decided is not None and ledger.decided.is_turn
            self.tell(events.Entered("waking" if is_turn else "starting"))
            self._has_slept = False
        sizes = dict.fromkeys(_ALL_EXPERTS, model.expert_bytes_max)
        self._availability = Availability(self.name, model.digest, sizes, "expert", self._roster)
        super()._take_model()

    def _load(self) -> None:
        """Get the trunk, and leave the model to the table."""
        digest = self.model.digest
        if digest not in self.disk.weights:
            has_source = any(digest in self.world.disks[node].weights for node in self._views if self._reaches(node))
            if not has_source or (self._world.is_slow and self.is_newcomer):
                self._later(1.0, self._load)
                return
            self.disk.weights[digest] = set()
        self._has_trunk = True
        self._is_attached = True
        self._announce()
        self._update()

    def _finish_shared(self, key: ModelKey, openings: int) -> None:
        assert self._mesh is not None
        if openings == self._openings:
            self._mesh.publish(self._stored())
            self.tell(events.Opened(key))
            self._wait_for_peers(openings, self.process.now_s + _PEERS_LOAD_S)

    def _wait_for_peers(self, openings: int, until_s: float) -> None:
        if openings != self._openings:
            return
        is_timely = self.process.now_s < until_s
        if self.table.is_dormant and not self.table.are_peers_awake and is_timely:
            self.process.after(_UPDATE_S, partial(self._wait_for_peers, openings, until_s))
            return
        if self._world.is_calm and is_timely and self.table.is_dormant and self._accepting:
            peers = (
                node for node in self._world.hosts.values() if not node.is_leaving and node.current == self.current
            )
            late = [
                node.name for node in peers if node.table.is_dormant and key_of(node.model) not in node._taken_bytes
            ]
            self._require(not late, f"custody runs before {late} have woken")
        self.loaded = True
        self._announce()
        self._update()

    def _close_shared(self, key: ModelKey) -> None:
        if self._world.is_calm and self.loaded:
            nodes = self._world.hosts.values()
            busy = [
                node.name for node in nodes if not node.is_leaving and any(one.key == key for one in node._admitted)
            ]
            self._require(not busy, f"the shared model closes under the requests of {busy}")
        if self.table.sleep.stage == "asleep":
            self.world.stages["asleep"] += 1
            self._has_slept = True
        self._openings += 1
        self.loaded = False
        for request in [request for request in self._admitted if request.key == key]:
            self._end(request)
        self.process.after(0.0, self._withdraw)
        self.process.after(0.2, partial(self._free, key))

    def _withdraw(self) -> None:
        assert self._mesh is not None
        self._mesh.tell(Withdraw((self._stored(),)))
        self._announce()

    def _drop_model(self) -> None:
        self._is_attached = False
        self._update()
        self._later(0.3, self._take_model)

    def _announce(self) -> None:
        assert self._mesh is not None
        info = NodeInfo(
            state="leaving" if self.is_leaving else "serving" if self.loaded else "starting",
            endpoints=self.world.endpoints[self.name],
            software="sim",
            model_digest=self.model.digest if self._has_trunk else None,
            capacity_bytes=self.world.capacities[self.name] if self.loaded else 0,
        )
        self._mesh.publish(self.table.report, info)
        if self._has_trunk and (self.loaded or self._has_slept):
            self._mesh.publish(self._stored())

    def _stored(self) -> Stored:
        experts = pack_bitmap(self.disk.weights.get(self.model.digest, ()))
        return Stored((experts,), self.world.capacities[self.name] if self._has_slept else None)

    def _coverage(self) -> protocol.Coverage:
        """Stand in for placement and custody: hold this node's share, and copy what the disk lacks of it."""
        assert self._mesh is not None
        self._roster.observe(self._views, self.world.clock.now)
        digest = self.model.digest
        if self.loaded and not self.is_leaving:
            capacities = {node: self.world.capacities[node] for node, view in self._views.items() if is_serving(view)}
            share = set(share_of(self.name, capacities, self.model))
            for node in filter(self._reaches, self._views):
                self.disk.weights[digest] |= share & self.world.disks[node].weights.get(digest, set())
            self._mesh.publish(Holdings.of(0, share & self.disk.weights[digest]))
        self._announce()
        problem = self._problem()
        is_lasting = problem is not None and not isinstance(problem, NotReadyError)
        return protocol.Coverage(self.loaded, problem is None, str(problem) if is_lasting else "")

    # -- turns ---------------------------------------------------------------------------------------------------------

    def _take_turn(self, key: SharedModel) -> None:
        ledger = self.machine.ledger
        wanted = next((one.ref for one in ledger.shared_models if one.ref.digest == key.digest), None)
        if wanted is None or key == self.current or ledger.preparing or ledger.loading or self.is_leaving:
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
        if proposal is None or not self._is_attached:
            return
        weights = self.disk.weights.get(proposal.model.digest)
        if not proposal.is_turn or weights is None:
            super()._prepare()
            return
        self._update()
        ready = self._share is not None and self.table.can_end_turn
        capacity_bytes = self.world.capacities[self.name]
        self.feed(protocol.Prepared(Preparation(proposal.id, capacity_bytes, True, pack_bitmap(weights), ready=ready)))

    # -- leaving -------------------------------------------------------------------------------------------------------

    def feed(self, event: protocol.SwitchEvent) -> None:
        """Pass an event to the switching machine, which a leaving node has paused."""
        if not self.is_leaving:
            super().feed(event)

    def leave(self) -> None:
        """Announce that the node is leaving, and end it once its peers have had the time to report its experts."""
        assert self._mesh is not None
        self.is_leaving = True
        self._announce()
        self._update()
        self.process.after(_LEAVE_S, partial(self._mesh.feed, Farewell()))
        self.process.after(_LEAVE_S + 1, partial(self._world.remove, self.name))
