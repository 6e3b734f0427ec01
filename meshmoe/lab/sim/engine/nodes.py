"""A simulated mesh: nodes made of the product's engine and remote calls, and their view of each other."""

from __future__ import annotations

import ctypes
import math
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from random import Random
from typing import cast

import numpy as np
import torch
import trio
from numpy.typing import NDArray
from torch import Tensor

from meshmoe.core.errors import ExpertUnavailableError
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Lane
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.backends.native.backend import NO_MEMORY, NativeBackend
from meshmoe.engine.backends.native.model import NativeModel
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.engine import Engine, open_engine
from meshmoe.engine.kvcache.blocks import BLOCK_TOKENS, NoBlocksError
from meshmoe.engine.kvcache.store import KvStore
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.engine.remote_interface import LayerCall
from meshmoe.engine.scheduler.emitter import EventQueue
from meshmoe.lab.sim.engine import audit
from meshmoe.lab.sim.engine.models import Model
from meshmoe.lab.sim.engine.network import Network, Port
from meshmoe.lab.sim.engine.threads import Simulation, VirtualThread
from meshmoe.lab.sim.engine.trunk import TrunkPages
from meshmoe.native.library import ROW, WorkspaceTable
from meshmoe.network.transfers.calls import CallTable, Home
from meshmoe.sharing.remote.client import Client
from meshmoe.sharing.remote.kv.exchange import KvExchange
from meshmoe.sharing.remote.kv.link import KvLink
from meshmoe.sharing.remote.releases import SequenceReleases
from meshmoe.sharing.remote.server import Server
from meshmoe.transport.base import Transport
from meshmoe.transport.messenger import Messenger

_MIXED_FAILURE_FACTOR = 20
"""A failed batch of several sequences is retried for each, which is rare unless the simulation seeks it out."""


@dataclass(frozen=True, slots=True)
class Machine:
    """What stays the same when a node restarts.

    Attributes:
        name: The node's name.
        model: The model with this node's drafters.
        limits: Its engine's limits.
        experts: The experts that it holds when it starts.
        layer_s: The virtual time of one layer for a single row.
        switch_chance: See `VirtualThread`.
        shares_kv: Whether it copies KV blocks to and from its peers.
        calls_max: The most calls of peers that it accepts at once.
        row_share: The time that one more row adds to a layer, as a fraction of ``layer_s``.
        head_s: The virtual time of the output head, however many rows need it.
        jitter: The share by which its speed varies either way, from one run of layers to the next.
    """

    name: NodeId
    model: LoadedModel
    limits: EngineLimits
    experts: tuple[ExpertId, ...]
    layer_s: float
    switch_chance: float
    shares_kv: bool = True
    calls_max: int = 256
    row_share: float = 0.05
    head_s: float = 0.0
    jitter: float = 0.0


class Mesh:
    """The state that membership and gossip would spread.

    Attributes:
        simulation: The virtual clock.
        network: Connects the nodes.
        model: The served model.
        rng: Decides everything that happens on the nodes.
        members: The nodes that are believed to be alive. A crashed one stays until its death is detected.
        failure_chance: The probability that a forward pass runs out of memory, or that an expert call finds no holder.
        scheduling_failure_chance: The probability that a scheduler runs out of memory while it chooses a step.
        audit_chance: The probability that a compute thread is checked for a missing wake-up before it sleeps.
        publishes_budgets: Whether nodes know their peers' KV caches, and so take requests that only a route can hold.
        counts: How often each noteworthy event has happened.
        fail: Is called with a description of each problem that a node's audit finds.
    """

    def __init__(self, simulation: Simulation, network: Network, model: Model, rng: Random) -> None:
        self.simulation = simulation
        self.network = network
        self.model = model
        self.rng = rng
        self.members: dict[NodeId, Node] = {}
        self.failure_chance = 0.0
        self.scheduling_failure_chance = 0.0
        self.audit_chance = 0.0
        self.publishes_budgets = False
        self.fail: Callable[[str], None] = lambda _problem: None
        self.counts = Counter[str]()
        self._changed = trio.Event()

    def fails(self, rows: int, sequences: int = 1) -> bool:
        """Decide whether a computation fails. Large and mixed batches fail more often, and have more to lose."""
        chance = self.failure_chance * math.sqrt(rows) * (1 if sequences == 1 else _MIXED_FAILURE_FACTOR)
        if not chance or self.rng.random() >= chance:
            return False
        self.counts["failed batches"] += 1
        return True

    def changed(self) -> None:
        """Wake the calls that wait for an expert's holder, and tell the nodes the sizes of each other's KV caches."""
        backends = {name: node.engine.backend for name, node in self.members.items()}
        if self.publishes_budgets:
            budgets = {name: backend.blocks.budget_bytes for name, backend in backends.items()}
            for backend in backends.values():
                backend.routes = replace(backend.routes, peer_kv_bytes=budgets)
        self._changed.set()
        self._changed = trio.Event()

    async def wait_changed(self) -> None:
        """Wait for `changed`."""
        await self._changed.wait()

    def declare_dead(self, name: NodeId) -> None:
        """Do what the other nodes do when they detect a crash."""
        del self.members[name]
        for node in self.members.values():
            node.calls.fail_peer(name, "died")
            node.engine.release_layers(name, None)
        self.changed()


class Node:
    """One run of a node. It implements `MeshKnowledge` and `KvPeers` for its own parts.

    Attributes:
        node: Its name.
        machine: Its settings.
        pool: Its experts.
        calls: Its calls in flight.
        client: Sends them.
        engine: Its engine, once it runs.
        server: Serves its peers with that engine.
        thread: That engine's compute thread.
        kv_counts: The counters of its KV transfers.
        life: Cancelling it ends the node.
        doomed: The event queues of the requests that may end with an error, because the simulation made them fail.
        scheduler_failed_s: When the simulation last made its scheduler fail.
    """

    engine: Engine
    server: Server

    def __init__(self, mesh: Mesh, machine: Machine, generation: int = 1) -> None:
        self.node = machine.name
        self.machine = machine
        self.pool = ExpertPool(sys.maxsize)
        for expert in machine.experts:
            self.pool.add(expert, mesh.model.experts[expert])
        self._mesh = mesh
        self._port = Port(mesh.network, machine.name, generation)
        self._messenger = Messenger(cast(Transport, self._port))
        self.calls = CallTable(mesh.rng.getrandbits(31) + 1)
        self._port.deliver = self._messenger.deliver
        self._port.lost = lambda peer: self.calls.fail_peer(peer, "has lost its connection")
        home = Home(self.pool.__contains__, lambda call: self.engine.answer(call, deadline=math.inf))
        self.client = Client(self._messenger, self.calls, self, home=home, model=machine.model)
        self.thread = VirtualThread(mesh.simulation, mesh.rng, machine.switch_chance, machine.layer_s / 8)
        self.kv_counts = Counter[str]()
        self.life = trio.CancelScope()
        self.doomed = set[EventQueue]()
        self.scheduler_failed_s = -math.inf

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Start the node, join the mesh, and work until `life` is cancelled."""
        mesh = self._mesh
        machine = self.machine
        opened = open_engine(
            machine.model,
            self.pool,
            self,
            machine.limits,
            mesh.simulation.clock.current_time,
            remote_layers=self.client,
            open_thread=self.thread.open_compute,
        )
        with self.life:
            async with opened as self.engine, trio.open_nursery() as nursery:
                backend = self.engine.backend
                self.server = Server(self._messenger, self, self.engine, ranges=True, concurrent_max=machine.calls_max)
                self.thread.before_sleep = self._audit
                audit.before_scheduling(self.engine, self._before_step)
                nursery.start_soon(self.server.run)
                nursery.start_soon(self.client.run)
                if isinstance(backend, NativeBackend):
                    backend.residents = _TimedExperts(backend.model, self, mesh)
                    token_s = machine.row_share * machine.layer_s * len(backend.sizes.moe)
                    backend.routes = replace(backend.routes, prefill_token_s=token_s)
                nursery.start_soon(self._share_kv().run)
                mesh.network.attach(self._port)
                mesh.members[self.node] = self
                mesh.changed()
                task_status.started()
                await trio.sleep_forever()

    def _audit(self) -> Callable[[], None] | None:
        mesh = self._mesh
        if self.life.cancel_called or not mesh.audit_chance or mesh.rng.random() >= mesh.audit_chance:
            return None
        if damage := audit.damage(self.engine):
            mesh.fail(f"on {self.node}, {damage}")
        found = audit.wake_needlessly(self.engine)

        def check() -> None:
            if work := found():
                mesh.fail(f"{self.node} was about to sleep although it had {work}")

        return check

    def check_memory(self) -> None:
        """Fail the seed if the KV cache or the trunk exceeds its part of the node's budget. Use the compute thread."""
        backend = self.engine.backend
        kv_bytes = self.machine.limits.kv_cache_bytes
        excess = "" if kv_bytes is None else audit.kv_excess(self.engine, kv_bytes)
        if isinstance(backend, NativeBackend) and isinstance(backend.residents, _TimedExperts):
            excess = excess or backend.residents.pages.excess(backend.residents)
        if excess:
            self._mesh.fail(f"on {self.node}, {excess}")

    def _before_step(self) -> None:
        mesh = self._mesh
        self.check_memory()
        if mesh.scheduling_failure_chance and mesh.rng.random() < mesh.scheduling_failure_chance:
            mesh.counts["failed schedulers"] += 1
            self.scheduler_failed_s = mesh.simulation.clock.current_time()
            raise MemoryError

    def rewrite_shared_blocks(self) -> None:
        """Share each request's prefix, roll back into its last block, and overwrite that. Use the compute thread.

        A peer's retried step does this, but too rarely for the simulation to reach a copy-on-write that way.
        """
        pool = self.engine.backend.blocks
        if pool.states is not None:  # A recurrent state cannot be rolled back that far.
            return
        for request in audit.running_requests(self.engine):
            theirs = request.sequence
            sequence = self.engine.backend.sequence(theirs.long, layers=theirs.layers)
            with closing(sequence), suppress(NoBlocksError):
                if sequence.share(theirs.digests[: theirs.published]):
                    sequence.truncate(sequence.length - BLOCK_TOKENS // 2)
                    sequence.reserve(1)
                    pool.fill(sequence.blocks[-1], torch.zeros(pool.block_bytes, dtype=torch.uint8))

    def _share_kv(self) -> KvLink:
        engine = self.engine
        store = KvStore(engine.backend.blocks, engine.compute)
        link = KvLink(self._messenger, self.calls, self, store, engine.is_decoding, computing=engine.is_computing)
        self.kv_counts = link.counts
        if engine.model.native is not None:
            shares = self.machine.shares_kv
            engine.backend.remote_cache = KvExchange(link, offers=shares, receives=shares)
        engine.backend.remote_releases = SequenceReleases(self._messenger, self.node, engine.release_layers)
        return link

    async def compute(self, call: LayerCall) -> dict[int, Tensor]:
        """Implement `RemoteExperts`, with a chance of failure."""
        if self._mesh.fails(len(call.hidden)):
            self.doomed.update(one.events for one in audit.running_requests(self.engine) if one.stats is call.stats)
            raise ExpertUnavailableError("the simulation made an expert unavailable")
        return await self.client.compute(call)

    # -- the view of the mesh ----------------------------------------------------------------------------------------

    def holders(self, expert: ExpertId) -> Sequence[NodeId]:
        """See `MeshKnowledge.holders`."""
        return self._reachable(name for name, node in self._mesh.members.items() if expert in node.pool)

    def is_lost(self, expert: ExpertId) -> bool:
        """See `MeshKnowledge.is_lost`."""
        return False

    def call_time_s(self, peer: NodeId, payload_bytes: int) -> float:
        """See `MeshKnowledge.call_time_s`."""
        return self.rtt_s(peer) + payload_bytes / self._mesh.network.bytes_per_s

    async def wait_changed(self) -> None:
        """See `MeshKnowledge.wait_changed`."""
        await self._mesh.wait_changed()

    @property
    def alone(self) -> bool:
        """See `KvPeers.alone`."""
        return len(self._mesh.members) < 2

    def sources(self) -> list[NodeId]:
        """See `KvPeers.sources`."""
        return self._reachable(self._mesh.members)

    def keepers(self) -> list[NodeId]:
        """See `KvPeers.keepers`."""
        return self.sources()

    def rtt_s(self, peer: NodeId) -> float:
        """See `KvPeers.rtt_s`."""
        return 3 * self._mesh.network.latency_s

    def _reachable(self, names: Iterable[NodeId]) -> list[NodeId]:
        return [name for name in names if name != self.node and self._port.reachable(name, Lane.DATA)]


class _TimedExperts(ResidentExperts):
    """Makes the C library's computations take virtual time, and lets some of them fail after a few layers.

    Attributes:
        pages: Observes which layers of the trunk it reads and releases.
    """

    def __init__(self, model: NativeModel, node: Node, mesh: Mesh) -> None:
        self.pages = TrunkPages(model, mesh.counts)
        super().__init__(self.pages.model, node.pool)
        self._node = node
        self._thread = node.thread
        self._mesh = mesh

    def refresh(self) -> None:
        """See `ResidentExperts.refresh`."""
        had_experts = self.addresses.any(axis=1)
        super().refresh()
        for moe in np.flatnonzero(had_experts & ~self.addresses.any(axis=1)).tolist():
            self.pages.lose_experts(self.native.moe.index(moe))

    def join(self, workspace: WorkspaceTable, layer: int) -> int:
        """See `ResidentExperts.join`."""
        self.pages.read(layer)
        return super().join(workspace, layer)

    def run(self, workspace: WorkspaceTable, begin: int, end: int) -> int:
        """See `ResidentExperts.run`. Work that arrives meanwhile makes it return after the current layer."""
        self._node.check_memory()
        if self._mesh.failure_chance and self._fails(workspace):
            if begin < end:
                self._run_timed(workspace, begin, self._mesh.rng.randint(begin + 1, end))
            return NO_MEMORY
        return self._run_timed(workspace, begin, end)

    def _run_timed(self, workspace: WorkspaceTable, begin: int, end: int) -> int:
        machine = self._node.machine
        slowness = 1 + machine.jitter * self._mesh.rng.uniform(-1, 1) if machine.jitter else 1.0
        at = self._run_layers(workspace, begin, end, slowness)
        if at == len(self.native.layers) and machine.head_s and _rows_of(workspace)["wants_logits"].any():
            self._thread.spend(slowness * machine.head_s)
        return at

    def _run_layers(self, workspace: WorkspaceTable, begin: int, end: int, slowness: float) -> int:
        machine = self._node.machine
        at = begin
        while at < end:
            self._thread.spend(slowness * machine.layer_s * (1 + machine.row_share * workspace.count))
            self.pages.add_pass(range(at, at + 1))
            at = super().run(workspace, at, at + 1)
            if at < 0 or at == end or self._node.engine.compute.job_loop.stop_flag.is_set:
                return at
        self.pages.add_pass(range(begin, end))
        return super().run(workspace, begin, end)

    def _fails(self, workspace: WorkspaceTable) -> bool:
        tables = set(_rows_of(workspace)["pages"].tolist())
        if not self._mesh.fails(int(workspace.count), len(tables)):
            return False
        if len(tables) == 1:  # Several sequences are retried one by one.
            self._node.doomed.update(one.events for one in audit.requests_in(self._node.engine, workspace))
        return True


def _rows_of(workspace: WorkspaceTable) -> NDArray[np.void]:
    return np.frombuffer(ctypes.string_at(workspace.rows, int(workspace.count) * np.dtype(ROW).itemsize), ROW)
