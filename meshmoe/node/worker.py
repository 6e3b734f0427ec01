"""The parts of a node that need its model: the engine, custody, placement, and the servers for peers."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from random import Random
from typing import cast

import trio

from meshmoe.core.errors import CapacityError, MeshmoeError, NotReadyError
from meshmoe.core.expert_sets import ExpertSet
from meshmoe.core.resources import is_memory_limited, memory
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.backends.native.gpu_division import GpuRoom
from meshmoe.engine.engine import Engine
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.library.needs import placement_sizes
from meshmoe.memory.needs import MemoryOffer
from meshmoe.mesh.custody.rule import NodeRun
from meshmoe.native.packed_files import are_experts_large
from meshmoe.network.network import Network
from meshmoe.network.peers import Peers
from meshmoe.network.transfers.calls import Home
from meshmoe.network.transfers.peer_times import SpotChecks
from meshmoe.node.coverage import Coverage
from meshmoe.node.engine_plan import EnginePlan, OpenEngine
from meshmoe.node.measure.cpu_contention import CpuContention
from meshmoe.node.measure.rates import MeasuredRates
from meshmoe.node.measure.speeds import SpeedSource
from meshmoe.node.measure.speeds_file import SpeedsFile
from meshmoe.node.measure.warm_up import upload_weights, warm_up
from meshmoe.node.readiness import Readiness
from meshmoe.node.restart_file import RestartState, take_restart_state
from meshmoe.node.serving.account import Usage
from meshmoe.node.serving.requests import Serving
from meshmoe.sharing.drivers.context import ContextDriver
from meshmoe.sharing.drivers.custody.driver import CustodyDriver
from meshmoe.sharing.drivers.custody.file import CustodyFile
from meshmoe.sharing.drivers.custody.hub import HubFallback
from meshmoe.sharing.drivers.custody.spare_experts import SpareExperts
from meshmoe.sharing.drivers.group.driver import GroupDriver
from meshmoe.sharing.drivers.memory import MemoryDriver, release_buffers
from meshmoe.sharing.drivers.placement import PlacementDriver
from meshmoe.sharing.drivers.plan_file import PlanFile
from meshmoe.sharing.drivers.routes import PipelineRoutes
from meshmoe.sharing.kv_sharing import KvSharing
from meshmoe.sharing.relay_links import PAUSE_S, RelayLinks, open_relay
from meshmoe.sharing.remote.client import Client
from meshmoe.sharing.remote.releases import SequenceReleases
from meshmoe.sharing.remote.server import Server
from meshmoe.sharing.weights.disk_use import DiskUse
from meshmoe.sharing.weights.rechecks import FileChecks
from meshmoe.state.offers import next_offer
from meshmoe.state.settings import NodeSettings

_DECODING_S = 0.5
"""Moving weights yield for this long after a decode step for a peer."""

_SHARING_BYTES = 56 << 20
"""What a shared model takes beyond a local one: custody, placement, speed measurements and the servers for peers."""


@dataclass(slots=True)
class Worker:
    """The components of a node that has loaded its model. `create_worker` creates it.

    Attributes:
        model: The loaded trunk.
        pool: The experts that are resident here.
        engine: Runs the computation.
        serving: Runs this node's own requests.
        coverage: Tracks whether every expert has a holder.
        client: Sends calls to peers.
        server: Answers calls from peers.
        custody: Makes sure that no expert is lost.
        placement: Decides which node should hold which experts.
        routes: Chooses the layers that peers compute; None if this node computes all layers itself.
        relay_links: The connections of the C relay; None if all calls go through Python.
        maps_experts: Whether experts are mapped from files, so that the node can hold more than fits in memory.
        mtp_digest: The digest of the MTP layer that this node offers to peers, if any.
        warm: Whether the GPUs have their weights.
        kv: Exchanges KV blocks with peers; None on the transformers backend, which has no prefix caching.
        groups: Forms and dissolves this node's group.
        spares: Limits the unused experts on disk; None unless the weights came from peers.
        hub: Downloads the experts that no node has any more.
        rechecks: Checks the files of the weights again while they are in use.
        disk_use: Measures the space that those take.
        cpu: How much of the CPU other programs take.
        disk: Measures the disk that it pages experts from; None if it cannot page.
        settings: The node's options.
        speeds: The source of all measured speeds.
        memory: Sizes the KV cache.
        gpu_room: The memory that its working GPUs had before it used any.
        context: Decides which prompts only have to wait for the mesh.
        rates: How fast this machine computes.
        readiness: Decides whether the mesh has the weights for a request.
    """

    model: LoadedModel
    pool: ExpertPool
    engine: Engine
    serving: Serving
    coverage: Coverage
    client: Client
    server: Server
    custody: CustodyDriver
    placement: PlacementDriver
    routes: PipelineRoutes | None
    relay_links: RelayLinks | None
    maps_experts: bool
    kv: KvSharing | None
    groups: GroupDriver
    spares: SpareExperts | None
    hub: HubFallback
    cpu: CpuContention
    rechecks: FileChecks
    disk_use: DiskUse
    settings: NodeSettings
    speeds: SpeedSource
    rates: MeasuredRates
    memory: MemoryDriver
    gpu_room: GpuRoom | None
    context: ContextDriver
    warm: bool = False
    mtp_digest: str | None = None
    readiness: Readiness = field(init=False)

    def __post_init__(self) -> None:
        self.readiness = Readiness(
            self.coverage, self.custody, self.client, self.engine, self.placement, self.missing_bytes, self.maps_experts
        )

    async def run(self, on_warm: Callable[[], None]) -> None:
        """Work until cancelled. ``on_warm`` is called when the GPUs have their weights."""
        async with trio.open_nursery() as nursery:
            parts = self.server, self.client, self.custody, self.placement, self.routes, self.relay_links, self.kv
            upkeep = self.groups, self.spares, self.rechecks, self.disk_use, self.memory, self.context, self.hub
            for part in (*parts, *upkeep):
                if part is not None:
                    nursery.start_soon(part.run, name=type(part).__name__)
            nursery.start_soon(self._warm_up, on_warm)
            nursery.start_soon(release_buffers, self.placement.peers)
            await self.rates.run()

    def restart_state(self, model_digest: str) -> RestartState:
        """Return what the node's next process should continue from."""
        now_s = time.monotonic()
        return RestartState(
            model_digest=model_digest,
            saved_s=time.time(),
            planner=self.placement.planner.snapshot(now_s),
            resident=frozenset(self.pool.experts()),
            demand=self.placement.keeper.saved(now_s),
            lengths=list(self.serving.lengths),
        )

    def resume(self, state: RestartState) -> None:
        """Continue from the counts of the previous process. Call it before `run`."""
        self.custody.held_before = ExpertSet.of(state.resident)
        self.placement.keeper.restore(state.demand, time.monotonic() - state.age_s)
        self.serving.lengths.extend(state.lengths)
        if self.rates.times is None:
            self.placement.planner.doubt_snapshot(time.monotonic())

    @property
    def moves_kv(self) -> bool:
        """Whether this node both offers and receives KV blocks."""
        return self.kv is not None and self.settings.kv_sharing == "on"

    async def _warm_up(self, on_warm: Callable[[], None]) -> None:
        while self.problem() is not None:
            with trio.move_on_after(1.0):
                await self.placement.peers.wait_changed()
            await trio.sleep(PAUSE_S)
        await upload_weights(self.engine)
        self.warm = True
        on_warm()
        await warm_up(self.engine)
        await self.rates.measure_gpu_prefill()

    def should_delay(self, experts: ExpertSet) -> bool:
        """Return whether a batch of experts, or without any another unit, must yield to inference on its way."""
        arriving = experts.lowest() if experts and experts.lowest() not in self.pool else None
        decodes = self.engine.is_decoding(within_s=_DECODING_S)
        return self.placement.observer.should_delay(arriving, decodes=decodes, has_needs=self.custody.has_needs)

    @property
    def is_busy(self) -> bool:
        """Whether it is computing or loading weights."""
        return self.engine.is_computing() or self.engine.serves_sequences or self.custody.intake.is_busy

    def problem(self) -> MeshmoeError | None:
        """See `Readiness.problem` and `MemoryDriver.context_problem`."""
        return self.readiness.problem() or self.memory.context_problem()

    def request_problem(self) -> MeshmoeError | None:
        """Return why the engine cannot serve a request now, or None if it can."""
        if (problem := self.problem()) is not None:
            return problem
        if not self.warm and self.engine.backend.gpu is not None:
            return NotReadyError(f"node {self.placement.peers.node} is preparing its GPU: try again in a moment")
        if not self.engine.backend.tokens_max:
            return CapacityError("the KV cache is too small for any request: raise --kv-cache or --context")
        return None

    def missing_bytes(self) -> int:
        """Return the capacity that the mesh lacks in order to serve: none if this node can page experts from disk."""
        if self.maps_experts:
            return 0
        saved_bytes = self.placement.model.total_bytes * (100 - self.compact_percent) // 100
        return max(0, self.custody.machine.missing_bytes - saved_bytes)

    def memory_offer(self) -> MemoryOffer:
        """Return the memory that this node would have for another model, once it has dropped this one."""
        free_bytes = free_share_bytes(self.placement.peers) + self.serving.account.usage().taken_bytes
        room = None if self.engine.backend.gpu is None else self.gpu_room
        return next_offer(self.settings, self.model, free_bytes, room)

    @property
    def compact_percent(self) -> int:
        """How small this node keeps the experts if memory is short, in percent of their full packed size."""
        if self.maps_experts:
            return 100
        least_bytes = sum(
            size * layer.n_experts for size, layer in zip(self.model.least_expert_bytes, self.model.layers, strict=True)
        )
        return -(-100 * least_bytes // self.placement.model.total_bytes)

    @property
    def kv_tokens_max(self) -> int:
        """The longest sequence that the KV cache can hold in all layers, or 0 if it holds the model's whole context."""
        tokens = self.engine.backend.blocks.tokens_max()
        return max(1, tokens) if tokens < self.model.context_length else 0

    @property
    def kv_blocks_bytes(self) -> int:
        """The budget that any layers' KV blocks can use. It is 0 if they are whole, or divided among several GPUs."""
        blocks = self.engine.backend.blocks
        return blocks.budget_bytes if blocks.page_store.is_uniform else 0

    @property
    def mtp_reads_prompts(self) -> bool:
        """Whether this node drafts with an MTP layer that needs the hidden states of all prompt tokens."""
        return bool(getattr(self.engine.backend.mtp, "reads_prompts", False))

    @property
    def shares_layers(self) -> bool:
        """Whether this node computes ranges of layers for peers."""
        return self.server.ranges


def connect_engine(plan: EnginePlan, network: Network, node_run: NodeRun, nursery: trio.Nursery) -> None:
    """Have a planned engine call its peers for the experts that it lacks. Spot checks run in ``nursery``."""
    settings = plan.settings
    plan.pool.subscribe(network.gossip.publish_change)
    checks = None
    if settings.spot_check:
        checks = SpotChecks(settings.spot_check, Random(node_run.generation), nursery.start_soon)
    home = Home(plan.pool.__contains__, lambda call: cast(Engine, plan.engine).answer(call, deadline=math.inf))
    plan.client = Client(network.messenger, network.calls, network.peers, home=home, model=plan.model, checks=checks)
    plan.client.on_slow_link = network.peers.rates.doubt
    # Spot checks compare single experts, so a node that makes them does not send layers to peers.
    plan.passes_on = settings.spans and plan.model.divisible and not settings.spot_check


async def create_worker(
    plan: EnginePlan,
    opened: OpenEngine,
    serving: Serving,
    sizing: MemoryDriver,
    network: Network,
    file: CustodyFile,
    node_run: NodeRun,
    speeds: SpeedSource,
) -> Worker:
    """Create what sharing adds to a running engine, whose plan has been through `connect_engine`."""
    settings = plan.settings
    source = plan.source
    model = plan.model
    files = plan.files
    maps = plan.maps
    pool = plan.pool
    client = plan.client
    assert client is not None
    engine = opened.engine
    shares_layers = settings.spans and model.divisible
    server = Server(network.messenger, network.peers, engine, ranges=shares_layers, basis=network.calls.basis)
    engine.backend.remote_releases = SequenceReleases(network.messenger, network.peers.node, engine.release_layers)
    custody = CustodyDriver(
        network, source, model, pool, file, node_run, conditions=opened.conditions, is_computing=engine.is_computing
    )
    if maps:
        client.on_lacking = custody.need
    plan.track_weights(serving.account, engine, sizing, custody.reloader, has_budget=False)
    serving.account.track("sharing", lambda: Usage(_SHARING_BYTES))
    known = replace(placement_sizes(source.source, model.dtype, model.rounded), needs=plan.needs)
    network.peers.row_bytes = known.row_bytes
    is_large = are_experts_large(min(model.expert_bytes), known.total_bytes)  # Others are fetched in moments.
    plans = None
    if is_large or source.planned:
        fits = custody.budget.size_of(ExpertSet.of(source.planned)) <= custody.budget.memory_bytes
        share = source.planned if source.planned and (fits or maps) else source.share
        plans = await trio.to_thread.run_sync(
            PlanFile, settings.state_dir, source.manifest.model_digest, custody.budget.memory_bytes, share
        )
    speeds_file = await trio.to_thread.run_sync(SpeedsFile, settings.state_dir, source.manifest.model_digest)
    earlier = await trio.to_thread.run_sync(take_restart_state, settings.state_dir, source.manifest.model_digest)
    before = None if earlier is None else earlier.snapshot_for(node_run.node, custody.budget.memory_bytes)
    placement = PlacementDriver(
        settings, network, known, node_run, engine.routing.take, custody.follow, plans, engine.is_computing, before
    )
    file_key = f"{source.manifest.model_digest} {settings.context_tokens} {settings.kv_cache_bytes}"
    context = ContextDriver(
        engine.backend, sizing.expected_tokens, placement, network.activity, settings.state_dir, file_key
    )
    await context.restore()
    spares = None
    if files.is_from_peers and source.path is None:  # a partial download is the user's to delete
        spares = SpareExperts(files, settings.spare_share, pool, custody, network.peers)
    worker = Worker(
        model=model,
        pool=pool,
        engine=engine,
        serving=serving,
        coverage=Coverage(network.peers, model.experts, custody.availability),
        client=client,
        server=server,
        custody=custody,
        placement=placement,
        routes=PipelineRoutes(placement, engine) if plan.passes_on else None,
        relay_links=open_relay(network, engine, client),
        maps_experts=maps,
        kv=KvSharing(network, engine, settings.kv_sharing) if model.modules is None else None,
        groups=GroupDriver(settings, network, engine, placement),
        spares=spares,
        hub=HubFallback(network, source, custody),
        disk_use=DiskUse(source, settings.cache_dir, pool, network.activity),
        rechecks=FileChecks(
            files,
            pool,
            custody.intake,
            engine,
            plan.damage_guard(engine, network.gossip),
            custody.reloader.mark_damaged,
            partial(network.unit_client.fetch, peers=lambda: network.peers.nearest_first(network.peers.serving())),
        ),
        rates=MeasuredRates(speeds, engine, placement, speeds_file, files.directory if maps else None),
        cpu=CpuContention(settings.threads if engine.backend.gpu is None else 1),
        settings=settings,
        speeds=speeds,
        memory=sizing,
        gpu_room=plan.rooms.working(engine.backend),
        context=context,
    )
    if earlier is not None:
        worker.resume(earlier)
    network.pacer.should_yield = worker.should_delay
    network.pacer.is_needed = lambda experts: bool(experts & custody.needs.experts)
    return worker


def free_share_bytes(peers: Peers) -> int:
    """Return this node's share of the free RAM. Nodes on one machine divide it evenly, unless ``--memory`` does."""
    if is_memory_limited():
        return memory().available_bytes
    hosts = {name: view.info.endpoints.host for name, view in peers.view.nodes.items() if view.info is not None}
    return memory().available_bytes // max(1, list(hosts.values()).count(hosts.get(peers.node, "")))
