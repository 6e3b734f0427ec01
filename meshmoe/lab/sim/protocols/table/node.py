"""A node of the table's simulator. It carries out the table's effects as `meshmoe.node.table` does."""

from __future__ import annotations

from collections import Counter, deque
from functools import partial

from meshmoe.core.errors import CapacityError, CheckpointError, MeshmoeError, NotReadyError
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Endpoints
from meshmoe.lab.sim.protocols.process import Alarm
from meshmoe.lab.sim.protocols.table.clients import (
    KV_BYTES,
    LENDABLE_BYTES,
    SHARED_BYTES,
    STALLED,
    Client,
    ForwardedRequest,
    LocalModel,
    key_of,
)
from meshmoe.lab.sim.protocols.table.switching import BROKEN, EXPERTS, FIRST, FLAKY, STEP_S, SwitchNode, SwitchWorld
from meshmoe.lab.sim.protocols.world import Say
from meshmoe.mesh.availability import Availability, OwnState
from meshmoe.mesh.gossip.machine import Withdraw
from meshmoe.mesh.gossip.roster import Roster, is_serving, runner_reports
from meshmoe.mesh.gossip.values import Holdings, LocalModelInfo, LocalModels, NodeInfo, pack_bitmap
from meshmoe.mesh.gossip.whereabouts import Stored
from meshmoe.mesh.switching import machine as protocol
from meshmoe.mesh.switching.machine import SwitchMachine
from meshmoe.mesh.switching.records import Failure, Outcome, Preparation, SharedRef, SwitchId
from meshmoe.mesh.switching.shares import share_of
from meshmoe.mesh.switching.target import Reason, Unloading
from meshmoe.mesh.table import events
from meshmoe.mesh.table.events import MeshState, ModelKey, ModelMemory, ModelsChangedError, Request, SharedModel
from meshmoe.mesh.table.machine import ModelTable
from meshmoe.status.context import LastContext

_DRAIN_S = 15.0
_KEEP_ALIVE_S = 3.0
_POLL_S = 0.25
_PEERS_LOAD_S = 30.0
_LEAVE_S = 4.0
_SEARCH_S = 2.0
"""How long custody looks for an expert's source after the last node has loaded, before it calls the expert lost."""

_ALL_EXPERTS = [ExpertId(0, index) for index in range(EXPERTS)]


class TableMesh(SwitchWorld["TableNode"]):
    """A mesh of `TableNode`. Unless a subclass lets them sleep, they keep their shared model in use.

    Attributes:
        table: The class of the nodes' tables. Tests set a faulty one to see it caught.
        may_sleep: Whether the nodes have a ``--shared-keep-alive``.
        is_calm: Whether all faults have ended, and the mesh has noticed what remains of them.
        is_slow: Whether the drive of `STALLED` stalls, and the trunk for a newcomer does not arrive.
        deleted: The local models whose files are gone, each with its node.
        clients: The requests that the oracle judges, until they have been answered.
    """

    may_sleep = False

    def __init__(self, seed: int, say: Say, machine: type[SwitchMachine], table: type[ModelTable]) -> None:
        super().__init__(seed, say, machine)
        self.table = table
        self.is_calm = False
        self.is_slow = False
        self.deleted: set[tuple[NodeId, ModelKey]] = set()
        self.clients: set[Client] = set()

    def _new_node(self, name: NodeId, generation: int, endpoints: Endpoints) -> TableNode:
        return TableNode(self, name, generation, endpoints)

    def may_refuse(self, client: Client, model: ModelKey) -> bool:
        """Return whether there is no way to serve a request. This class judges none."""
        return True


class TableNode(SwitchNode):
    """One process of a node. Only events and the table's own deadlines make the table take a step.

    Attributes:
        table: Its table of models.
        memory_bytes: The RAM for its models.
        is_kept: Whether it always has a request for the shared model.
        is_leaving: Whether it has begun to leave.
        loads: How often it has loaded each model.
    """

    world: TableMesh

    def __init__(self, world: TableMesh, name: NodeId, generation: int, endpoints: Endpoints) -> None:
        super().__init__(world, name, generation, endpoints)
        self.table = world.table(_KEEP_ALIVE_S, None, _KEEP_ALIVE_S if world.may_sleep else None, name)
        self.table.drain_s = _DRAIN_S
        self.memory_bytes = world.rng.choice((100, 170, 250))
        self.is_kept = not world.may_sleep
        self.is_leaving = False
        self.loads = Counter[ModelKey]()
        self._roster = Roster(name)
        self._table_alarm = Alarm(self.process, self.table.next_deadline, self._update)
        self._events: deque[events.TableEvent] = deque()
        self._clients: dict[Request, Client] = {}
        self._admitted: set[Request] = set()
        self._taken_bytes: dict[ModelKey, int] = {}
        self._last_context: LastContext | None = None
        self._has_trunk = False
        self._is_attached = False
        self._is_dropping = False
        self._has_slept = False
        self._searches_until_s = 0.0
        self._openings = 0
        """Counts the shared model's openings and closings, so that a load notices when it has been cancelled."""
        if world.may_sleep and self.disk.weights and world.rng.random() < 0.5:
            self.tell(events.BeganAsleep())
            self._has_slept = True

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
        self._table_alarm.set()
        if self.views[self.name].runner != self.table.report:
            self.publish(self.table.report)
        if self.table.may_change_model and not self._is_dropping:
            self._is_dropping = True
            self._later(0.0, self._drop_model)

    def _carry_out(self, effect: events.TableEffect) -> None:
        match effect:
            case events.Admit(request):
                self._serve(request)
            case events.Reject(request, error):
                self._refuse(request, error)
            case events.Measure():
                self._measure()
            case events.Open(LocalModel() as model):
                self.process.after(0.1, partial(self._open_local, model))
            case events.Open(key):
                self._openings += 1
                self.tell(events.Needs(key, SHARED_BYTES - LENDABLE_BYTES, 0))
            case events.Grant(key, spare_bytes):
                self._take(key, spare_bytes)
            case events.Refuse(key, error):
                self.process.after(0.05, partial(self.tell, events.Closed(key, error)))
            case events.Lend(key, size_bytes):
                self.process.after(0.05, partial(self._lend, key, size_bytes, self._openings))
            case events.Close(key, unloading):
                self._check_closing(key, unloading)
                self._close(key)
            case events.TakeTurn(key):
                self.process.after(0.0, partial(self._take_turn, key))

    def _step(self) -> None:
        super()._step()
        if self.is_kept and not any(isinstance(request.key, SharedModel) for request in self._clients):
            self.ask(Client(self.name, self.current, self.world.clock.now, keep_alive_s=_KEEP_ALIVE_S))

    def _update(self) -> None:
        if not all(map(is_serving, self.views.values())):
            self._searches_until_s = self.world.clock.now + _SEARCH_S
        ledger = self.machine.ledger
        mesh = MeshState(
            models=self.shared_models(),
            current=self.current,
            attached=key_of(self.model) if self._is_attached else None,
            switch=None if ledger.decided is None else ledger.decided.id,
            peers=runner_reports(self.views, self.name, self.current.digest),
            lacks_trunk=self.current.digest not in self.disk.weights,
            is_loading=isinstance(self._problem(), NotReadyError),
            is_switching=bool(ledger.preparing or ledger.loading),
            is_turn=ledger.decided is not None and ledger.decided.is_turn,
            is_outdated=self.machine.is_outdated,
            must_load=ledger.loading is not None,
            is_leaving=self.is_leaving,
        )
        self.tell(mesh)

    # -- the status ----------------------------------------------------------------------------------------------------

    def refusal(self) -> MeshmoeError | None:
        """Return what the node's status says about the shared model."""
        self._update()
        return self.table.refusal(self._problem_once_woken, self._problem)

    def claimed_context(self) -> int:
        """Return the context in the node's status, which is 0 if that does not know it."""
        if self.loaded:
            return self._context()
        return 0 if self._last_context is None else self._last_context.expected_tokens(self.views)

    def _context(self) -> int:
        """Stand in for the routes, on which each node adds what the smallest KV cache holds."""
        hosts = [host for host in self.world.nodes.values() if host.alive and host.name in self.views]
        sizes = [host._taken_bytes.get(key_of(self.model), SHARED_BYTES) - SHARED_BYTES + KV_BYTES for host in hosts]
        return len(sizes) * min(sizes)

    def _on_disk(self) -> frozenset[ExpertId]:
        return frozenset(_ALL_EXPERTS[index] for index in self.disk.weights.get(self.model.digest, ()))

    def _problem_once_woken(self) -> MeshmoeError | None:
        own = OwnState(self._on_disk(), is_dormant=True)
        return self._availability.problem(self.views, own, self.world.clock.now) if self._has_slept else None

    def _problem(self) -> MeshmoeError | None:
        if not self.loaded or self.machine.is_outdated:
            return NotReadyError("it is loading or switching")
        unfound = _ALL_EXPERTS if self.world.clock.now > self._searches_until_s else ()
        own = OwnState(self._on_disk(), unfound, self._availability.missing_bytes(self.views))
        return self._availability.problem(self.views, own, self.world.clock.now)

    # -- requests ------------------------------------------------------------------------------------------------------

    def ask(self, client: Client) -> None:
        """Receive a request."""
        self._update()
        request = (ForwardedRequest if client.is_forwarded else Request)(client.model or self.shared_models()[0])
        self._clients[request] = client
        self.tell(events.Asked(request, client.keep_alive_s))

    def _serve(self, request: Request) -> None:
        self._require(request.key in self._taken_bytes, "a request is admitted to a model that is not loaded")
        is_shared = isinstance(request.key, SharedModel)
        if is_shared and (problem := self._problem()) is not None:
            self._refuse(request, problem)
            return
        self.world.counts["forwarded" if isinstance(request, ForwardedRequest) else "served"] += 1
        self.world.clients.discard(self._clients[request])
        self._admitted.add(request)
        self._clients[request].context = self._context()
        takes_s = self._clients[request].takes_s or self.world.rng.uniform(0.1, 4 * STEP_S)
        self.process.after(takes_s, partial(self._end, request))

    def _end(self, request: Request) -> None:
        self._admitted.discard(request)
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
        self._require(self.world.may_refuse(client, request.key), f"{client} is refused: {error}")
        self.world.counts["refused"] += client in self.world.clients
        self.world.clients.discard(client)

    # -- memory --------------------------------------------------------------------------------------------------------

    def _open_local(self, model: LocalModel) -> None:
        if (self.name, model) in self.world.deleted:
            self.tell(events.Closed(model, CheckpointError("its files are gone")))
        else:
            self.tell(events.Needs(model, model.size_bytes, model.size_bytes))

    def _measure(self) -> None:
        models = {key: ModelMemory(size_bytes) for key, size_bytes in self._taken_bytes.items()}
        for key, size_bytes in self._taken_bytes.items():
            if isinstance(key, SharedModel):
                lent_bytes = SHARED_BYTES - size_bytes
                models[key] = ModelMemory(size_bytes, 0, LENDABLE_BYTES - lent_bytes, lent_bytes)
        self.tell(events.Measured(self.memory_bytes - sum(self._taken_bytes.values()), 0, models))

    def _hold(self, key: ModelKey, size_bytes: int) -> None:
        self._taken_bytes[key] = size_bytes
        is_within = sum(self._taken_bytes.values()) <= self.memory_bytes
        self._require(is_within, f"the models take too much memory: {self._taken_bytes}")

    def _take(self, key: ModelKey, spare_bytes: int) -> None:
        """Have a model take its memory, at some moment of its load. A KV cache begins with what is spare."""
        self._require(spare_bytes >= 0, f"{key.name} gets too little memory")
        load_s = self.world.rng.uniform(0.1, 3.0)
        openings = self._openings

        def take() -> None:
            if isinstance(key, LocalModel):
                self._hold(key, key.size_bytes)
            elif openings == self._openings:
                self._hold(key, SHARED_BYTES - LENDABLE_BYTES)

        self.process.after(self.world.rng.uniform(0, load_s), take)
        if isinstance(key, LocalModel):
            self.process.after(load_s, partial(self._finish_local, key))
        else:
            self.process.after(load_s, partial(self._finish_shared, key, openings))

    def _lend(self, key: ModelKey, size_bytes: int, openings: int) -> None:
        if openings == self._openings:
            self._hold(key, self._taken_bytes[key] - size_bytes)
            self.world.counts["lent" if size_bytes > 0 else "repaid"] += 1
            self.tell(events.Resized(key))

    def _finish_local(self, model: LocalModel) -> None:
        if model == STALLED and self.world.is_slow:
            self.process.after(1.0, partial(self._finish_local, model))
        else:
            self._note_open(model)

    def _note_open(self, key: ModelKey) -> None:
        self.loads[key] += 1
        self.world.note(f"{self.name} has loaded {key.name}")
        self.tell(events.Opened(key))
        self._measure()
        self._announce()

    def _check_closing(self, key: ModelKey, unloading: Unloading) -> None:
        """Check that a model closes under no request, unless that has delayed a switch for too long."""
        self.world.counts[f"unloaded: {unloading.reason}"] += 1
        self.world.note(f"{self.name} unloads {key.name}: {unloading.reason}")
        if self.process.now_s >= self.table.shared.drain_ends_s and unloading.reason in (Reason.TURN, Reason.SWITCH):
            return
        self._require(all(one.key != key for one in self._admitted), "a model closes under a request of its node")
        if self.world.is_calm and self.loaded and isinstance(key, SharedModel):
            nodes = (node for node in self.world.nodes.values() if not node.is_leaving)
            busy = [node.name for node in nodes if any(one.key == key for one in node._admitted)]
            self._require(not busy, f"the shared model closes under the requests of {busy}")

    def crash(self, key: ModelKey) -> bool:
        """Have a model's computation fail, if it is open. Returns whether it was."""
        entry = self.table.entries.get(key)
        if entry is None or entry.state != "open":
            return False
        self.world.counts["crashed"] += 1
        self.tell(events.Closing(key))
        self._close(key, NotReadyError("its compute thread has failed"))
        return True

    def _close(self, key: ModelKey, error: MeshmoeError | None = None) -> None:
        if isinstance(key, SharedModel):
            if key == self.current:
                self._has_slept = True
                self._last_context = LastContext.of(self._context(), self.views) if self.loaded else None
            self._openings += 1
            self.loaded = False
            self.process.after(0.0, self._withdraw)
        for request in [request for request in self._admitted if request.key == key]:
            self._end(request)
        self.process.after(0.2, partial(self._free, key, error))

    def _free(self, key: ModelKey, error: MeshmoeError | None) -> None:
        self._taken_bytes.pop(key, None)
        self.tell(events.Closed(key, error))
        self._announce()

    # -- the shared model ----------------------------------------------------------------------------------------------

    def _take_model(self) -> None:
        model = self.machine.ledger.model or FIRST
        self._has_trunk = model.digest in self.disk.weights
        if self._is_dropping or not self._has_trunk:
            self._has_slept = False
        self._last_context = None
        sizes = dict.fromkeys(_ALL_EXPERTS, model.expert_bytes_max)
        self._availability = Availability(self.name, model.digest, sizes, "expert", self._roster)
        super()._take_model()
        self._is_dropping = False

    def _load(self) -> None:
        digest = self.model.digest
        if digest not in self.disk.weights:
            has_source = any(digest in self.world.disks[node].weights for node in self.views if self._reaches(node))
            if not has_source or (self.world.is_slow and self.is_newcomer):
                self._later(1.0, self._load)
                return
            self.disk.weights[digest] = set()
        self._has_trunk = True
        self._is_attached = not self._is_dropping
        self._announce()
        self._update()

    def _finish_shared(self, key: ModelKey, openings: int) -> None:
        if openings != self._openings:
            return
        loading = self.machine.ledger.loading
        fails = self.model == BROKEN or (self.model == FLAKY and self.name == "n0")
        if fails and loading is not None and loading.model == self.model:
            self.feed(protocol.Failed(loading.id, "it cannot be loaded"))
            if openings == self._openings:  # Otherwise the revert has closed it.
                self._free(key, CheckpointError("it cannot be loaded"))
            return
        self.publish(self._stored())
        self._note_open(key)
        self._wait_for_peers(openings, self.process.now_s + _PEERS_LOAD_S)

    def _wait_for_peers(self, openings: int, until_s: float) -> None:
        if openings != self._openings:
            return
        is_timely = self.process.now_s < until_s
        if not self.table.may_run_custody and is_timely:
            self.process.after(_POLL_S, partial(self._wait_for_peers, openings, until_s))
            return
        if self.world.is_calm and is_timely and self.table.is_dormant and not self.machine.is_outdated:
            peers = (node for node in self.world.nodes.values() if not node.is_leaving)
            dormant = (node for node in peers if node.current == self.current and node.table.is_dormant)
            late = [node.name for node in dormant if key_of(node.model) not in node._taken_bytes]
            self._require(not late, f"custody runs before {late} have woken")
        self.loaded = True
        self._announce()
        self._update()

    def _withdraw(self) -> None:
        self._to_gossip(Withdraw((self._stored(),)))
        self._announce()

    def _drop_model(self) -> None:
        self._is_attached = False
        self._update()
        if self.table.occupant(self.table.shared) is None:
            self._later(0.1, self._take_model)
        else:
            self._later(0.2, self._drop_model)

    def _announce(self) -> None:
        info = NodeInfo(
            state="leaving" if self.is_leaving else "serving" if self.loaded else "starting",
            endpoints=self.endpoints,
            software="sim",
            model_digest=self.model.digest if self._has_trunk else None,
            capacity_bytes=self.world.capacities[self.name] if self.loaded else 0,
        )
        local = (key for key in self._taken_bytes if isinstance(key, LocalModel))
        models = LocalModels.of(LocalModelInfo(key.name, "embed", 1, 1, "0" * 16, key.size_bytes) for key in local)
        self.publish(self.table.report, info, models)
        if self._has_trunk and (self.loaded or self._has_slept):
            self.publish(self._stored())

    def _stored(self) -> Stored:
        experts = pack_bitmap(self.disk.weights.get(self.model.digest, ()))
        return Stored((experts,), self.world.capacities[self.name] if self._has_slept else None)

    def _coverage(self) -> protocol.Coverage:
        """Stand in for placement and custody: hold this node's share, and copy what the disk lacks of it."""
        self._roster.observe(self.views, self.world.clock.now)
        digest = self.model.digest
        if self.loaded and not self.is_leaving:
            capacities = {node: self.world.capacities[node] for node, view in self.views.items() if is_serving(view)}
            share = set(share_of(self.name, capacities, self.model))
            for node in filter(self._reaches, self.views):
                self.disk.weights[digest] |= share & self.world.disks[node].weights.get(digest, set())
            self.publish(Holdings.of(0, share & self.disk.weights[digest]))
        self._announce()
        problem = self._problem()
        if problem is None or isinstance(problem, NotReadyError):
            return protocol.Coverage(self.loaded, problem is None)
        outcome = Outcome.NO_CAPACITY if isinstance(problem, CapacityError) else Outcome.NO_FILES
        return protocol.Coverage(self.loaded, False, Failure(outcome, str(problem)))

    # -- turns ---------------------------------------------------------------------------------------------------------

    def _take_turn(self, key: SharedModel) -> None:
        ledger = self.machine.ledger
        wanted = next((one.ref for one in ledger.shared_models if one.ref.digest == key.digest), None)
        if wanted is None or key == self.current or ledger.preparing or ledger.loading or self.is_leaving:
            self._update()
            self.tell(events.TurnEnded(key))
            return
        self.world.counts["turn"] += 1
        self.feed(protocol.Propose(wanted, ledger.model or FIRST, int(1000 * self.process.now_s), is_turn=True))
        self._await_turn(key, self.machine.ledger.last_id)

    def _await_turn(self, key: SharedModel, switch_id: SwitchId) -> None:
        switch = self.machine.ledger.find(switch_id)
        if switch is not None and switch.outcome is None:
            self.process.after(_POLL_S, partial(self._await_turn, key, switch_id))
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
        self.is_leaving = True
        self._announce()
        self._update()
        self.process.after(_LEAVE_S, self.say_farewell)
