"""The parts of a node that need its model: the engine, custody, placement, and the servers for peers."""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from random import Random

import msgspec
import trio

from meshmoe.core.errors import CapacityError, MeshmoeError
from meshmoe.core.process.start_phases import start_phase
from meshmoe.core.resources import memory
from meshmoe.core.system import system
from meshmoe.core.units import format_size
from meshmoe.custody.rule import NodeRun
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.backends.native.gpu_division import GpuRoom
from meshmoe.engine.engine import Engine, EngineLimits, open_engine
from meshmoe.engine.kvcache.disk import KvDisk
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.memory.division import expert_memory_bytes, kv_bytes_reserved
from meshmoe.memory.needs import MemoryOffer, ModelNeeds
from meshmoe.model.hub.local import is_download
from meshmoe.model.store.expert_store import ExpertStore, open_expert_store
from meshmoe.model.store.forms import Conditions, Form, form_of
from meshmoe.model.store.unit_names import UnitName
from meshmoe.native.packed_files import SIZE_BYTES_MIN
from meshmoe.node.cluster.network import Network
from meshmoe.node.cluster.peers import Peers
from meshmoe.node.drivers.context import ContextDriver
from meshmoe.node.drivers.custody.driver import CustodyDriver
from meshmoe.node.drivers.custody.file import CustodyFile
from meshmoe.node.drivers.custody.spare_experts import SpareExperts
from meshmoe.node.drivers.expert_scores import ExpertScoresFile
from meshmoe.node.drivers.group.driver import GroupDriver
from meshmoe.node.drivers.memory import MemoryDriver, release_buffers, release_pinned_memory
from meshmoe.node.drivers.placement import PlacementDriver
from meshmoe.node.drivers.plan_file import PlanFile
from meshmoe.node.drivers.routes import PipelineRoutes
from meshmoe.node.measure.cpu_contention import CpuContention
from meshmoe.node.measure.speed_watch import DiskWatch
from meshmoe.node.measure.speeds import SpeedSource
from meshmoe.node.measure.warm_up import warm_up
from meshmoe.node.models.needs import needs_of_loaded, placement_sizes
from meshmoe.node.models.source import ModelSource
from meshmoe.node.offers import GpuRooms, engine_ram_bytes, first_offer, next_offer, started_offer
from meshmoe.node.paths import KV_FILES, PACKED, weight_dirs
from meshmoe.node.rates import MeasuredRates
from meshmoe.node.readiness import Readiness
from meshmoe.node.serving.kv_sharing import KvSharing
from meshmoe.node.serving.relay_links import PAUSE_S, RelayLinks, open_relay
from meshmoe.node.serving.requests import Coverage, Serving
from meshmoe.node.serving.vision import VisionService, fetch_encoder
from meshmoe.node.settings import NodeSettings
from meshmoe.node.weights.loading_ahead import ExpertsAhead
from meshmoe.node.weights.rechecks import FileChecks
from meshmoe.node.weights.reloader import announce_packed_copy, conditions_of
from meshmoe.remote.calls import Home
from meshmoe.remote.client import Client
from meshmoe.remote.peer_times import SpotChecks
from meshmoe.remote.releases import SequenceReleases
from meshmoe.remote.server import Server

_log = logging.getLogger("meshmoe.node.instance.worker")

DISK_FREE_BYTES = 10 << 30
"""The most disk space that must remain free after packed weights are written to the cache."""

_DECODING_S = 0.5
"""Moving weights yield for this long after a decode step for a peer."""


@dataclass(slots=True)
class Worker:
    """The components of a node that has loaded its model. `open_worker` creates it.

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
        warm: Whether the GPU warm-up has finished.
        kv: Exchanges KV blocks with peers; None on the transformers backend, which has no prefix caching.
        groups: Forms and dissolves this node's group.
        spares: Limits the unused experts on disk; None unless the weights came from peers.
        rechecks: Checks the files of the weights again while they are in use.
        cpu: How much of the CPU other programs take.
        disk: Measures the disk that it pages experts from; None if it cannot page.
        settings: The node's options.
        trunk_bytes: The memory that the trunk takes.
        speeds: The source of all measured speeds.
        memory: Sizes the KV cache.
        gpu_room: The memory that its working GPUs had before it used any.
        context: Decides which prompts only have to wait for the mesh.
        expert_scores: Remembers for the next start which experts its GPUs need.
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
    warm: bool = False
    kv: KvSharing | None = None
    mtp_digest: str | None = None
    groups: GroupDriver | None = None
    spares: SpareExperts | None = None
    cpu: CpuContention = field(default_factory=CpuContention)
    rechecks: FileChecks | None = None
    settings: NodeSettings | None = None
    trunk_bytes: int = 0
    disk: DiskWatch | None = None
    speeds: SpeedSource = field(default_factory=SpeedSource)
    memory: MemoryDriver | None = None
    gpu_room: GpuRoom | None = None
    context: ContextDriver | None = None
    expert_scores: ExpertScoresFile | None = None
    rates: MeasuredRates = field(init=False)
    readiness: Readiness = field(init=False)

    def __post_init__(self) -> None:
        self.rates = MeasuredRates(self.speeds, self.engine, self.placement, self.client)
        self.readiness = Readiness(
            self.coverage, self.custody, self.client, self.engine, self.placement, self.missing_bytes, self.maps_experts
        )

    async def run(self) -> None:
        """Work until cancelled."""
        async with trio.open_nursery() as nursery:
            parts = self.server, self.client, self.custody, self.placement, self.routes, self.relay_links, self.kv
            upkeep = self.groups, self.spares, self.rechecks, self.memory, self.context, self.serving.vision
            for part in (*parts, *upkeep, self.expert_scores):
                if part is not None:
                    nursery.start_soon(part.run, name=type(part).__name__)
            nursery.start_soon(self.serving.keep_history)
            nursery.start_soon(self._warm_up)
            nursery.start_soon(release_buffers, self.placement.peers)
            nursery.start_soon(release_pinned_memory, self.engine)
            if self.disk is not None:
                nursery.start_soon(self.disk.run, lambda: self.placement.is_moving, self._doubts_disk)
            await self.rates.run()

    @property
    def moves_kv(self) -> bool:
        """Whether this node both offers and receives KV blocks."""
        return self.kv is not None and (self.settings is None or self.settings.kv_sharing == "on")

    def _doubts_disk(self) -> bool:
        return self.routes is not None and self.routes.is_disk_in_doubt

    async def _warm_up(self) -> None:
        while self.problem() is not None:
            with trio.move_on_after(1.0):
                await self.placement.peers.wait_changed()
            await trio.sleep(PAUSE_S)
        with start_phase("warm-up"):
            await warm_up(self.engine)
        await self.rates.measure_gpu_prefill()
        self.warm = True

    def should_delay(self, unit: UnitName) -> bool:
        """Return whether a unit that is sent or loaded must yield to inference."""
        arriving = unit.expert_id if unit.kind == "expert" and unit.expert_id not in self.pool else None
        decodes = self.engine.is_decoding(within_s=_DECODING_S)
        return self.placement.observer.should_delay(arriving, decodes=decodes, has_needs=self.custody.has_needs)

    def problem(self) -> MeshmoeError | None:
        """See `Readiness.problem`."""
        return self.readiness.problem()

    def missing_bytes(self) -> int:
        """Return the capacity that the mesh lacks in order to serve: none if this node can page experts from disk."""
        if self.maps_experts:
            return 0
        saved_bytes = self.placement.model.total_bytes * (100 - self.compact_percent) // 100
        return max(0, self.custody.machine.missing_bytes - saved_bytes)

    def memory_offer(self, settings: NodeSettings) -> MemoryOffer:
        """Return the memory that this node would have for another model, once it has dropped this one."""
        # Linux does not count mapped files as available, and other systems do.
        is_in_ram = not self.maps_experts or form_of(0, self.custody.reloader.conditions) is not Form.MAPPED
        expert_bytes = self.pool.used_bytes if is_in_ram else min(self.pool.used_bytes, system.mapped_bytes())
        held_bytes = expert_bytes + engine_ram_bytes(self.model, self.engine.backend, self.trunk_bytes)
        held_bytes += self.serving.vision.weight_bytes
        free_bytes = memory().available_bytes // _nodes_here(self.placement.peers) + held_bytes
        room = None if self.engine.backend.gpu is None else self.gpu_room
        return next_offer(settings, self.model, free_bytes, room)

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


@asynccontextmanager
async def open_worker(
    settings: NodeSettings,
    network: Network,
    source: ModelSource,
    model: LoadedModel,
    file: CustodyFile,
    node_run: NodeRun,
    nursery: trio.Nursery,
    speeds: SpeedSource | None = None,
) -> AsyncIterator[Worker]:
    """Create the components and keep the engine running for the duration of the block.

    Raises:
        CapacityError: The capacity is too small for a single expert.
    """
    speeds = speeds or SpeedSource()
    network.gossip.view.limit([layer.n_experts for layer in model.layers])
    files = open_expert_store(source.source, model.files)
    is_rounded = model.rounded is not None
    maps = await trio.to_thread.run_sync(partial(files.can_page, model.expert_bytes, is_rounded=is_rounded))
    kv_dir = weight_dirs(settings.state_dir)[0] / KV_FILES
    kept = KvDisk(kv_dir, f"{source.manifest.model_digest} {settings.weights}", settings.kv_disk_bytes)
    limits = EngineLimits(
        drafts=settings.drafts,
        threads=settings.threads,
        threads_max=settings.threads_max,
        kv_cache_bytes=settings.kv_cache_bytes,
        kv_disk=kept if settings.kv_disk_bytes else None,
        context_tokens=settings.context_tokens,
        expects_requests=settings.http is not None or not settings.peers,
    )
    needs = needs_of_loaded(model)
    rooms = GpuRooms(model, limits)
    offer = first_offer(settings, model, needs.trunk_bytes, rooms.planned, maps=maps)
    pool = _pool_for(offer, needs, settings, source, model, maps=maps)
    pool.subscribe(network.gossip.publish_change)
    limits = replace(limits, kv_cache_bytes_max=kv_bytes_reserved(offer, needs))

    checks = None
    if settings.spot_check:
        checks = SpotChecks(settings.spot_check, Random(node_run.generation), nursery.start_soon)
    home = Home(pool.__contains__, lambda call: engine.answer(call, deadline=math.inf))
    client = Client(network.messenger, network.calls, network.peers, home=home, model=model, checks=checks)
    shares_layers = settings.spans and model.divisible
    # Spot checks compare single experts, so a node that makes them does not send layers to peers.
    passes_on = shares_layers and not settings.spot_check
    is_alone = not settings.peers and not network.membership.present()
    ahead = None
    if model.gpus and maps and is_alone and not files.is_from_peers:  # it will map every expert
        if not await trio.to_thread.run_sync(files.has_copies):
            announce_packed_copy(model, files)
        ahead = ExpertsAhead(model, files)
        nursery.start_soon(ahead.run)
    async with open_engine(model, pool, client, limits, remote_layers=client if passes_on else None) as engine:
        expert_scores = ExpertScoresFile(engine.backend, settings.state_dir, source.manifest.model_digest)
        await expert_scores.restore()
        server = Server(network.messenger, network.peers, engine, ranges=shares_layers, basis=network.calls.basis)
        if model.modules is not None:
            releases = SequenceReleases(network.messenger, network.peers.node, engine.release_layers)
            engine.backend.remote_releases = releases
        # --capacity may exceed the RAM.
        in_ram = msgspec.structs.replace(offer.without_gpus(), capacity_bytes=None, capacity_share=None)
        pool.ram_bytes = expert_memory_bytes(in_ram, needs)
        ram_bytes = pool.capacity_bytes if settings.capacity is None else pool.ram_bytes
        conditions = await trio.to_thread.run_sync(_conditions, settings, source, model, files, pool, maps, ram_bytes)
        custody = CustodyDriver(
            network,
            source,
            model,
            pool,
            file,
            node_run,
            maps=maps,
            conditions=conditions,
            is_computing=engine.is_computing,
        )
        custody.reloader.ahead = ahead
        if maps:
            client.on_lacking = custody.need
        offer = started_offer(offer, rooms.planned, rooms.in_use(engine.backend), maps=maps)
        sizing = MemoryDriver(
            offer, needs, engine, network.peers, lambda: custody.budget.size_of(custody.wanted), can_page=maps
        )
        await sizing.update()
        known = replace(placement_sizes(source.source, model.dtype, model.rounded), needs=needs)
        network.peers.row_bytes = known.row_bytes
        # Experts that are too small for files of their own are fetched again in moments.
        is_large = min(model.expert_bytes) >= SIZE_BYTES_MIN
        plans = None
        if is_large:
            plans = PlanFile(
                settings.state_dir, source.manifest.model_digest, custody.budget.memory_bytes, source.share
            )
        placement = PlacementDriver(
            settings, network, known, node_run, engine.routing.take, custody.follow, plans, engine.is_computing
        )
        file_key = f"{source.manifest.model_digest} {settings.context_tokens} {settings.kv_cache_bytes}"
        context = ContextDriver(engine.backend, sizing.expected_tokens, placement, settings.state_dir, file_key)
        await context.restore()
        fetch = partial(fetch_encoder, network)
        vision = VisionService(source.source, model, fetch, limits.kv_disk, settings.images_from, settings.image_tokens)
        spares = None
        if files.is_from_peers and source.path is None:  # a partial download is the user's to delete
            spares = SpareExperts(files, settings.spare_share, pool, custody, network.peers)
        worker = Worker(
            model=model,
            pool=pool,
            engine=engine,
            serving=Serving(engine, vision),
            coverage=Coverage(network.peers, model.experts, availability=custody.availability),
            client=client,
            server=server,
            custody=custody,
            placement=placement,
            routes=PipelineRoutes(placement, engine) if passes_on else None,
            relay_links=open_relay(network, engine, client),
            maps_experts=maps,
            kv=KvSharing(network, engine, settings.kv_sharing) if model.modules is None else None,
            groups=GroupDriver(settings, network, engine, placement),
            spares=spares,
            rechecks=FileChecks(
                files,
                pool,
                custody.intake,
                engine,
                custody.reloader.mark_damaged,
                partial(network.unit_client.fetch, peers=lambda: network.peers.nearest_first(network.peers.serving())),
            ),
            disk=DiskWatch(files.directory, speeds.disk_bytes_per_s) if maps else None,
            cpu=CpuContention(settings.threads if engine.backend.gpu is None else 1),
            settings=settings,
            trunk_bytes=needs.trunk_bytes,
            speeds=speeds,
            memory=sizing,
            gpu_room=rooms.working(engine.backend),
            context=context,
            expert_scores=expert_scores,
        )
        network.pacer.should_yield = worker.should_delay
        network.pacer.is_needed = lambda unit: unit.kind == "expert" and unit.expert_id in custody.needs
        yield worker


def _nodes_here(peers: Peers) -> int:
    """Count the nodes that share this machine's memory."""
    hosts = {name: view.info.endpoints.host for name, view in peers.view.nodes.items() if view.info is not None}
    return max(1, list(hosts.values()).count(hosts.get(peers.node, "")))


def _conditions(
    settings: NodeSettings,
    source: ModelSource,
    model: LoadedModel,
    files: ExpertStore,
    pool: ExpertPool,
    maps: bool,
    ram_bytes: int,
) -> Conditions:
    """Gather what decides the forms of this node's experts. Blocks."""
    return conditions_of(
        model,
        files,
        pool.capacity_bytes,
        can_page=maps,
        packed_copy=settings.packed_copy,
        is_download=source.path is not None and is_download(source.path),
        ram_bytes=ram_bytes,
    )


def _pool_for(
    offer: MemoryOffer,
    needs: ModelNeeds,
    settings: NodeSettings,
    source: ModelSource,
    model: LoadedModel,
    *,
    maps: bool,
) -> ExpertPool:
    sizes = [model.expert_bytes[expert.layer] for expert in model.experts]
    capacity_bytes = expert_memory_bytes(offer, needs)
    lacks_space = not maps and settings.packed_copy != "off" and min(sizes) >= SIZE_BYTES_MIN
    if lacks_space and any(gpu.integrated for gpu in model.gpus):
        _log.warning(
            "%s has no space for the packed weights, so those on the GPU take RAM twice: keep %s free on that disk",
            settings.cache_dir / PACKED,
            format_size(sum(sizes) + DISK_FREE_BYTES),
        )
    if capacity_bytes < min(sizes):
        raise CapacityError(
            f"capacity {format_size(capacity_bytes)} is too small for one "
            f"{source.source.architecture.part} of this model ({format_size(min(sizes))}): give more with --capacity"
        )
    return ExpertPool(min(capacity_bytes, sum(sizes)))
