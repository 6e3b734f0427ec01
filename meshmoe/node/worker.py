"""The parts of a node that need its model: the engine, custody, placement, and the servers for peers."""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from random import Random

import msgspec
import numpy as np
import trio

from meshmoe.core.errors import CapacityError, MeshmoeError
from meshmoe.core.ids import ExpertId
from meshmoe.core.resources import memory
from meshmoe.core.slowdown import Slowdown
from meshmoe.core.system import system
from meshmoe.core.units import format_size
from meshmoe.custody.rule import NodeRun
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.backends.native.gpu_division import GpuRoom, gpu_room
from meshmoe.engine.engine import Engine, EngineLimits, gpu_shares, open_engine
from meshmoe.engine.kvcache.disk import KvDisk
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.model.hub.local import is_download
from meshmoe.model.store.expert_store import ExpertStore, open_expert_store
from meshmoe.model.store.forms import Conditions, Form, form_of
from meshmoe.model.store.unit_names import UnitName
from meshmoe.native.gpu import GpuError
from meshmoe.native.packed_files import SIZE_BYTES_MIN
from meshmoe.node.cluster.network import Network
from meshmoe.node.drivers.custody.driver import CustodyDriver
from meshmoe.node.drivers.custody.file import CustodyFile
from meshmoe.node.drivers.custody.spare_experts import SpareExperts
from meshmoe.node.drivers.group.driver import GroupDriver
from meshmoe.node.drivers.memory import MemoryDriver, release_buffers
from meshmoe.node.drivers.placement import PlacementDriver
from meshmoe.node.drivers.plan_file import PlanFile
from meshmoe.node.drivers.routes import PipelineRoutes
from meshmoe.node.measure.calibration import ExpertTimes
from meshmoe.node.measure.cpu_contention import CpuContention
from meshmoe.node.measure.gpu_prefill import GpuPrefill
from meshmoe.node.measure.speed_watch import DiskWatch
from meshmoe.node.measure.speeds import SpeedSource
from meshmoe.node.measure.warm_up import warm_up
from meshmoe.node.models.needs import needs_of_loaded, placement_sizes
from meshmoe.node.models.source import ModelSource
from meshmoe.node.paths import KV_FILES, PACKED, weight_dirs
from meshmoe.node.serving.kv_sharing import KvSharing
from meshmoe.node.serving.relay_links import PAUSE_S, RelayLinks, open_relay
from meshmoe.node.serving.requests import Coverage, Serving
from meshmoe.node.serving.vision import VisionService, fetch_encoder
from meshmoe.node.settings import NodeSettings, memory_offer
from meshmoe.node.status.availability import OwnState
from meshmoe.node.weights.rechecks import FileChecks
from meshmoe.node.weights.reloader import conditions_of
from meshmoe.remote.calls import Home
from meshmoe.remote.client import Client
from meshmoe.remote.peer_times import SpotChecks
from meshmoe.remote.releases import SequenceReleases
from meshmoe.remote.server import Server
from meshmoe.switching.fit import MemoryOffer, ModelNeeds, expert_memory_bytes, kv_bytes_reserved

_log = logging.getLogger("meshmoe.node.instance.worker")

DISK_FREE_BYTES = 10 << 30
"""The most disk space that must remain free after packed weights are written to the cache."""

_DECODING_S = 0.5
"""Moving weights yield for this long after a decode step for a peer."""

_ON_DEMAND_BYTES_MIN = 512 << 20
"""A node waits until all experts of a smaller model are loaded, which takes about a second."""

_WATCHED_LAYER_BYTES = 4 << 20
"""With smaller layers, a token's time goes to overheads that the machine's speed says little about."""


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
        times: How fast this machine computes; None until it is measured.
        mtp_digest: The digest of the MTP layer that this node offers to peers, if any.
        warm: Whether the GPU warm-up has finished.
        kv: Exchanges KV blocks with peers; None on the transformers backend, which has no prefix caching.
        groups: Forms and dissolves this node's group.
        spares: Limits the unused experts on disk; None unless the weights came from peers.
        rechecks: Checks the files of the weights again while they are in use.
        cpu: How much of the CPU other programs take.
        slowdown: How much slower than usual this machine is now.
        disk: Measures the disk that it pages experts from; None if it cannot page.
        memory_rows_per_s: On a node with a GPU, `expert_rows_per_s` for the experts in RAM; 0 until measured.
        gpu_prefill: How fast its GPU prefills.
        was_complete: Whether this node has ever seen a holder for every expert.
        serves_early: Whether it has accepted requests before that, and loads their experts first.
        settings: The node's options.
        trunk_bytes: The memory that the trunk takes.
        speeds: The source of all speeds above.
        memory: Sizes the KV cache.
        gpu_room: The memory that its GPUs had before it used them.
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
    times: ExpertTimes | None = None
    warm: bool = False
    kv: KvSharing | None = None
    mtp_digest: str | None = None
    groups: GroupDriver | None = None
    spares: SpareExperts | None = None
    cpu: CpuContention = field(default_factory=CpuContention)
    was_complete: bool = False
    rechecks: FileChecks | None = None
    settings: NodeSettings | None = None
    trunk_bytes: int = 0
    slowdown: Slowdown = field(default_factory=Slowdown)
    disk: DiskWatch | None = None
    memory_rows_per_s: int = 0
    gpu_prefill: GpuPrefill = field(default_factory=GpuPrefill)
    serves_early: bool = False
    speeds: SpeedSource = field(default_factory=SpeedSource)
    memory: MemoryDriver | None = None
    gpu_room: GpuRoom | None = None

    async def run(self) -> None:
        """Work until cancelled."""
        async with trio.open_nursery() as nursery:
            parts = self.server, self.client, self.custody, self.placement, self.routes, self.relay_links, self.kv
            for part in (*parts, self.groups, self.spares, self.rechecks, self.memory, self.serving.vision):
                if part is not None:
                    nursery.start_soon(part.run, name=type(part).__name__)
            nursery.start_soon(self.serving.keep_history)
            nursery.start_soon(self._warm_up)
            nursery.start_soon(release_buffers, self.placement.peers)
            if self.placement.model.layer_bytes >= _WATCHED_LAYER_BYTES:
                nursery.start_soon(self.speeds.watch_slowdown, self.engine, self.slowdown, self._may_probe)
                nursery.start_soon(self._calibrate_later)
            if self.disk is not None:
                nursery.start_soon(self.disk.run, lambda: self.placement.is_moving, self._doubts_disk)
            await self._calibrate()

    @property
    def moves_kv(self) -> bool:
        """Whether this node both offers and receives KV blocks."""
        return self.kv is not None and (self.settings is None or self.settings.kv_sharing == "on")

    def _may_probe(self) -> bool:
        return self.times is not None and self.placement.observer.may_probe(self.slowdown.factor)

    async def _calibrate(self) -> None:
        """Measure this machine's speeds, repeatedly at first."""
        placement = self.placement
        all_times = self.speeds.expert_times(self.engine, placement.peers, self.client, lambda: placement.is_moving)
        async for times in all_times:
            await self._adopt_times(times)

    async def _calibrate_later(self) -> None:
        async for times in self.speeds.later_expert_times(self.engine, self._may_probe):
            await self._adopt_times(times.least(self.times or times))

    async def _adopt_times(self, times: ExpertTimes) -> None:
        self.times = times
        if self.engine.backend.gpu is not None:
            rows_per_s = 1 / (await self.speeds.ram_row_byte_s(self.engine) * self.placement.model.mean_expert_bytes)
            self.memory_rows_per_s = max(self.memory_rows_per_s, round(rows_per_s))
        if self.warm:  # Before that, the GPU's kernels are not compiled.
            await self._measure_gpu_prefill()

    def _doubts_disk(self) -> bool:
        return self.routes is not None and self.routes.is_disk_in_doubt

    async def _measure_gpu_prefill(self) -> None:
        if self.engine.backend.gpu is None:  # It may have failed.
            self.gpu_prefill = GpuPrefill()
        else:
            measured = await self.speeds.gpu_prefill(self.engine, self.placement.model)
            self.gpu_prefill = self.gpu_prefill.least(measured)

    async def _warm_up(self) -> None:
        while self.problem() is not None:
            with trio.move_on_after(1.0):
                await self.placement.peers.wait_changed()
            await trio.sleep(PAUSE_S)
        await warm_up(self.engine)
        await self._measure_gpu_prefill()
        self.warm = True

    def should_delay(self, unit: UnitName) -> bool:
        """Return whether a unit that is sent or loaded must yield to inference."""
        arriving = unit.expert_id if unit.kind == "expert" and unit.expert_id not in self.pool else None
        decodes = self.engine.is_decoding(within_s=_DECODING_S)
        return self.placement.observer.should_delay(arriving, decodes=decodes, has_needs=self.custody.has_needs)

    def problem(self) -> MeshmoeError | None:
        """Return why the mesh lacks the weights for a request, or None if it has them.

        A node that has served before does not wait for the experts of a peer that has failed, if it can load them.
        Nor does a starting node wait for those on its own disk.
        """
        if not self.coverage.lacking():
            self.was_complete = True
            self.client.before_call = None
            return None
        if self.maps_experts and self._can_serve_early():
            return None
        blocked = self.custody.wanted if self.custody.intake.problem else ()
        own = OwnState(self.custody.on_disk, has_served=self.was_complete, can_page=self.maps_experts, blocked=blocked)
        return self.coverage.problem(self.missing_bytes, own)

    def _can_serve_early(self) -> bool:
        """Return whether a starting node lacks only experts that it is about to load from its own disk.

        Once it has accepted requests, it goes on doing so if a new plan gives some of these experts to a peer.
        """
        is_large = self.placement.model.total_bytes >= _ON_DEMAND_BYTES_MIN
        if self.was_complete or not is_large or self.engine.backend.gpu is not None:  # a GPU warms up with all of them
            return False
        lacking = self.coverage.lacking()
        if self.custody.intake.problem or not self.custody.on_disk.issuperset(lacking):
            return False
        if not self.serves_early and set(self.custody.wanted).issuperset(lacking):
            self.serves_early = True
            self.client.before_call = self._load_first
        return self.serves_early

    async def _load_first(self, experts: list[ExpertId]) -> None:
        """Wait until those of some experts that have no holder are loaded from this node's disk, ahead of others."""
        peers = self.placement.peers
        while not self.custody.intake.problem:
            stored = (expert for expert in experts if expert in self.custody.on_disk)
            experts = [expert for expert in stored if expert not in self.pool and not peers.holders(expert)]
            if not experts:
                return
            self.custody.need(experts)
            with trio.move_on_after(1.0):
                await peers.wait_changed()

    def missing_bytes(self) -> int:
        """Return the capacity that the mesh lacks in order to serve: none if this node can page experts from disk."""
        if self.maps_experts:
            return 0
        saved_bytes = self.placement.model.total_bytes * (100 - self.compact_percent) // 100
        return max(0, self.custody.machine.missing_bytes - saved_bytes)

    def memory_offer(self, settings: NodeSettings) -> MemoryOffer:
        """Return the memory that this node would have for another model, once it has dropped this one."""
        infos = [view.info for view in self.placement.peers.view.nodes.values() if view.info is not None]
        own = self.placement.peers.view.nodes.get(self.placement.peers.node)
        host = own.info.endpoints.host if own is not None and own.info is not None else None
        nodes_here = max(1, sum(info.endpoints.host == host for info in infos))
        # Linux does not count mapped files as available, and other systems do.
        is_in_ram = not self.maps_experts or form_of(0, self.custody.reloader.conditions) is not Form.MAPPED
        resident_bytes = self.pool.used_bytes if is_in_ram else system.mapped_bytes()
        free_bytes = memory().available_bytes // nodes_here + self._trunk_used_bytes()
        free_bytes += min(self.pool.used_bytes, resident_bytes) + self.serving.vision.weight_bytes
        backend = self.engine.backend
        gpu = backend.gpu
        if gpu is None or self.gpu_room is None:
            return memory_offer(settings, free_bytes)
        assert isinstance(backend, NativeBackend)
        on_gpu_bytes = backend.residents.weights_vram_bytes + backend.kv_cache_bytes
        unified_bytes = max(0, on_gpu_bytes - (gpu.memory_bytes - gpu.unified_bytes))
        return memory_offer(settings, free_bytes + unified_bytes).with_gpus(*self.gpu_room)

    def _trunk_used_bytes(self) -> int:
        """Return the RAM that the trunk takes now."""
        backend = self.engine.backend
        if self.model.maps_trunk and isinstance(backend, NativeBackend):
            return self.model.trunk_ram_bytes + backend.residents.mapped_trunk_bytes
        return self.trunk_bytes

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

    @property
    def read_bytes_per_s(self) -> int:
        """The rate at which this node reads weights when decoding, on its GPU if it has one; 0 until measured."""
        if self.times is None:
            return 0
        layer_bytes = self.placement.model.layer_bytes
        return round(max(1 / self.times.byte_s, 1 / self.times.gpu_byte_s, layer_bytes / self.times.layer_s))

    @property
    def memory_bytes_per_s(self) -> int:
        """On a node with a GPU, the rate at which the CPU reads experts that are only in RAM; 0 until measured."""
        return 0 if self.times is None or self.engine.backend.gpu is None else round(1 / self.times.byte_s)

    @property
    def expert_rows_per_s(self) -> int:
        """Prefill throughput of one expert, in rows/s; 0 until measured."""
        if self.times is None:
            return 0
        if self.gpu_prefill.row_byte_s < math.inf:
            return max(1, round(1 / (self.gpu_prefill.row_byte_s * self.placement.model.mean_expert_bytes)))
        share = self.times.row_byte_s / min(self.times.byte_s, self.times.gpu_byte_s)
        return round(self.read_bytes_per_s / (share * float(np.mean(self.model.expert_bytes))))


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
    room = _gpu_room(model, limits)
    offer = _first_offer(settings, model, needs.trunk_bytes, room, maps=maps)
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
    async with open_engine(model, pool, client, limits, remote_layers=client if passes_on else None) as engine:
        server = Server(network.messenger, network.peers, engine, ranges=shares_layers, basis=network.calls.basis)
        if model.modules is not None:
            releases = SequenceReleases(network.messenger, network.peers.node, engine.release_layers)
            engine.backend.remote_releases = releases
        # --capacity may exceed the RAM.
        in_ram = msgspec.structs.replace(offer, capacity_bytes=None, capacity_share=None, gpu_bytes=None, vram_bytes=0)
        ram_bytes = pool.capacity_bytes if settings.capacity is None else expert_memory_bytes(in_ram, needs)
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
        if maps:
            client.on_lacking = custody.need
        if engine.backend.gpu is None:
            offer = msgspec.structs.replace(offer, gpu_bytes=None, vram_bytes=0)
        sizing = MemoryDriver(
            offer, needs, engine, network.peers, lambda: 0 if maps else custody.budget.size_of(custody.wanted)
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
            routes=PipelineRoutes(placement, engine, client) if passes_on else None,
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
            gpu_room=room,
        )
        network.pacer.should_yield = worker.should_delay
        network.pacer.is_needed = lambda unit: unit.kind == "expert" and unit.expert_id in custody.needs
        yield worker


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


def make_pool(
    settings: NodeSettings, source: ModelSource, model: LoadedModel, limits: EngineLimits, *, maps: bool
) -> ExpertPool:
    """Create the expert pool, with the configured capacity or as much memory as the machine can spare.

    ``maps`` is whether experts are mapped from files, in which case those on a GPU need no RAM.

    Raises:
        CapacityError: The capacity is too small for a single expert.
    """
    needs = needs_of_loaded(model)
    offer = _first_offer(settings, model, needs.trunk_bytes, _gpu_room(model, limits), maps=maps)
    return _pool_for(offer, needs, settings, source, model, maps=maps)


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


def _first_offer(
    settings: NodeSettings, model: LoadedModel, trunk_bytes: int, room: GpuRoom | None, *, maps: bool
) -> MemoryOffer:
    """Return the memory that a node has for a model whose trunk it has just loaded."""
    free_bytes = memory().available_bytes + (model.trunk_ram_bytes if model.maps_trunk else trunk_bytes)
    reserved_bytes = 0 if model.draft_model is None else model.draft_model.kv_bytes  # its weights are in memory
    offer = memory_offer(settings, free_bytes, reserved_bytes=reserved_bytes)
    offer = msgspec.structs.replace(offer, maps_trunk=model.maps_trunk)
    if room is None:
        return offer
    # Experts without files stay in RAM too.
    return offer.with_gpus(room.vram_bytes, room.added_bytes if maps else min(0, room.added_bytes))


def _gpu_room(model: LoadedModel, limits: EngineLimits) -> GpuRoom | None:
    """Return the memory of the GPUs that the engine will use. With None, it runs without them, or stops the node."""
    if model.gpus:
        with suppress(GpuError):
            return gpu_room([share.device for share in gpu_shares(model, limits).gpus])
    return None
