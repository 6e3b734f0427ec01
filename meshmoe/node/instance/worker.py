"""The parts of a node that need its model: the engine, custody, placement, and the servers for peers."""

from __future__ import annotations

import contextlib
import math
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random

import numpy as np
import trio
from torch import Tensor

from meshmoe.core.errors import CapacityError, MeshmoeError
from meshmoe.core.units import format_size
from meshmoe.custody.rule import NodeRun
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.engine import Engine, EngineLimits, gpu_shares, open_engine
from meshmoe.engine.kvcache.disk import KvDisk
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.engine.remote_interface import LayerCall
from meshmoe.model.store.source import WeightSource
from meshmoe.native.gpu import GpuError
from meshmoe.native.packed_files import SIZE_BYTES_MIN
from meshmoe.node.cluster.network import Network
from meshmoe.node.instance.calibration import ExpertTimes, measurements
from meshmoe.node.instance.custody_driver import CustodyDriver, CustodyFile
from meshmoe.node.instance.pipeline_routes import PipelineRoutes
from meshmoe.node.instance.placement_driver import PlacementDriver
from meshmoe.node.instance.relay_links import PAUSE_S, RelayLinks, open_relay
from meshmoe.node.instance.serving import Coverage, Serving
from meshmoe.node.instance.vision import VisionService, fetch_encoder
from meshmoe.node.instance.warm_up import warm_up
from meshmoe.node.model_source import ModelSource
from meshmoe.node.paths import KV_FILES, PACKED
from meshmoe.node.settings import NodeSettings, auto_capacity_bytes
from meshmoe.placement.mesh import ModelBytes
from meshmoe.remote.calls import Home
from meshmoe.remote.client import Client
from meshmoe.remote.peer_times import SpotChecks
from meshmoe.remote.server import Server

DISK_FREE_BYTES = 10 << 30
"""Bytes of the disk that stay free beside packed weights."""


@dataclass(slots=True)
class Worker:
    """Made by `open_worker`.

    Attributes:
        model: The trunk.
        pool: Experts that are resident here.
        engine: Computes.
        serving: This node's own requests.
        coverage: Whether they can be served.
        client: Has peers compute.
        server: Computes for them.
        custody: Keeps every expert.
        placement: Decides who should hold what.
        routes: Which layers peers compute; None where all are computed here.
        relay_links: Where questions to peers pass without Python; None where they do not.
        maps_experts: Whether it may hold more than its memory.
        times: How fast this box computes; None until it is measured.
        warm: Whether its cards are ready for requests.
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

    async def run(self) -> None:
        """Work until cancelled."""
        async with trio.open_nursery() as nursery:
            parts = self.server, self.client, self.custody, self.placement, self.routes, self.relay_links
            for part in parts:
                if part is not None:
                    nursery.start_soon(part.run, name=type(part).__name__)
            nursery.start_soon(self.serving.keep_history)
            nursery.start_soon(self._warm_up)
            async for times in measurements(self.engine, self.placement.peers, self.client):
                self.times = times

    async def _warm_up(self) -> None:
        while self.problem() is not None:
            with trio.move_on_after(1.0):
                await self.placement.peers.wait_changed()
            await trio.sleep(PAUSE_S)
        await warm_up(self.engine)
        self.warm = True

    def problem(self) -> MeshmoeError | None:
        """The reason why the mesh cannot serve a request; None when it can."""
        return self.coverage.problem(lambda: self.custody.machine.missing_bytes)

    @property
    def shares_layers(self) -> bool:
        """Whether it computes runs of layers for peers."""
        return self.server.ranges

    @property
    def read_bytes_per_s(self) -> int:
        """Weights that this box computes with for one token, on its card if it has one; 0 until it is measured."""
        if self.times is None:
            return 0
        model = self.placement.model
        layer_bytes = model.trunk_bytes + model.top_k * float(model.expert_bytes[model.exists].mean())
        return round(max(1 / self.times.byte_s, 1 / self.times.gpu_byte_s, layer_bytes / self.times.layer_s))

    @property
    def memory_bytes_per_s(self) -> int:
        """The same beside a card: with experts that only the box's memory has; 0 until it is measured."""
        return 0 if self.times is None or self.engine.backend.gpu is None else round(1 / self.times.byte_s)

    @property
    def expert_rows_per_s(self) -> int:
        """Rows of a prompt that one expert takes; 0 until it is measured."""
        if self.times is None:
            return 0
        share = self.times.row_byte_s / min(self.times.byte_s, self.times.gpu_byte_s)
        return round(self.read_bytes_per_s / (share * float(np.mean(self.model.expert_bytes))))


@asynccontextmanager
async def open_worker(
    settings: NodeSettings,
    network: Network,
    source: ModelSource,
    model: LoadedModel,
    file: CustodyFile,
    life: NodeRun,
    nursery: trio.Nursery,
) -> AsyncIterator[Worker]:
    """Compute for as long as the block lasts.

    Args:
        settings: Of the node.
        network: Its way to peers.
        source: Where its weights come from.
        model: The trunk, loaded.
        file: What it has promised in earlier lives.
        life: The present one.
        nursery: For tasks that nobody waits for.

    Raises:
        CapacityError: There is no room for a single expert.
    """
    network.gossip.view.limit([layer.n_experts for layer in model.layers])
    maps = await trio.to_thread.run_sync(maps_experts, model, settings.cache_dir / PACKED, source.manifest.model_digest)
    kept = KvDisk(
        settings.state_dir / KV_FILES, f"{source.manifest.model_digest} {settings.weights}", settings.kv_disk_bytes
    )
    limits = EngineLimits(
        drafts=settings.drafts,
        threads=settings.threads,
        kv_cache_bytes=settings.kv_cache_bytes,
        kv_disk=kept if settings.kv_disk_bytes else None,
    )
    pool = make_pool(settings, source, model, limits, maps=maps)
    pool.subscribe(network.gossip.publish_change)

    async def compute_here(call: LayerCall) -> dict[int, Tensor]:
        return await engine.answer(call, deadline=math.inf)

    checks = None
    if settings.spot_check:
        checks = SpotChecks(settings.spot_check, Random(life.generation), nursery.start_soon)
    home = Home(pool.__contains__, compute_here)
    client = Client(network.messenger, network.calls, network.peers, home=home, model=model, checks=checks)
    shares_layers = settings.spans and model.divisible
    # Spot checks are about single experts, so a node with them passes no layers on.
    passes_on = shares_layers and not settings.spot_check
    async with open_engine(model, pool, client, limits, remote_layers=client if passes_on else None) as engine:
        server = Server(network.messenger, network.peers, engine, ranges=shares_layers, basis=network.calls.basis)
        custody = CustodyDriver(network, source, model, pool, file, life, client.latency.take_p99_s)
        known = model_bytes(model, source.source)
        placement = PlacementDriver(settings, network, known, life, engine.routing.take, custody.follow)
        fetch = partial(fetch_encoder, network)
        vision = VisionService(source.source, model, fetch, limits.kv_disk, settings.images_from)
        yield Worker(
            model=model,
            pool=pool,
            engine=engine,
            serving=Serving(engine, vision),
            coverage=Coverage(network.peers, model.experts, source.source.architecture.part),
            client=client,
            server=server,
            custody=custody,
            placement=placement,
            routes=PipelineRoutes(placement, engine, client) if passes_on else None,
            relay_links=open_relay(network, engine, client),
            maps_experts=maps,
        )


def make_pool(
    settings: NodeSettings, source: ModelSource, model: LoadedModel, limits: EngineLimits, *, maps: bool
) -> ExpertPool:
    """Room for experts, as much as the settings say or the box can spare.

    Args:
        settings: Of the node.
        source: The model's files.
        model: Loaded.
        limits: Of the engine to come.
        maps: Whether experts are mapped from files: those on a card need no memory of the box then.

    Raises:
        CapacityError: It is too little for one expert.
    """
    sizes = [model.expert_bytes[expert.layer] for expert in model.experts]
    if settings.capacity is not None:
        capacity_bytes = settings.capacity.resolve(sum(sizes))
    else:
        capacity_bytes = auto_capacity_bytes(source.source.trunk_bytes - source.source.table_bytes)
        if maps and model.gpus:
            with contextlib.suppress(GpuError):  # then the engine does without, or ends the node
                capacity_bytes += gpu_shares(model, limits).expert_bytes
    if capacity_bytes < min(sizes):
        raise CapacityError(
            f"capacity {format_size(capacity_bytes)} is too small for one "
            f"{source.source.architecture.part} of this model ({format_size(min(sizes))}): give more with --capacity"
        )
    return ExpertPool(min(capacity_bytes, sum(sizes)))


def maps_experts(model: LoadedModel, packed: Path, digest: str) -> bool:
    """Whether experts are mapped from files, for which there is room: then a node may hold more than its memory.

    Args:
        model: Loaded.
        packed: Where packed weights of all models lie.
        digest: Of this one.
    """
    if model.files is None or min(model.expert_bytes) < SIZE_BYTES_MIN:
        return False
    total_bytes = sum(model.expert_bytes[expert.layer] for expert in model.experts)
    there_bytes = 0
    for path in packed.glob(f"*{digest[:16]}*/*"):
        with contextlib.suppress(FileNotFoundError):  # another node of this box has just finished it
            there_bytes += path.stat().st_size
    return shutil.disk_usage(packed).free + there_bytes > total_bytes + DISK_FREE_BYTES


def model_bytes(model: LoadedModel, source: WeightSource) -> ModelBytes:
    """The sizes of a model, for placement."""
    sizes = np.zeros((len(model.layers), max(layer.n_experts for layer in model.layers)), np.int64)
    for expert in model.experts:
        sizes[expert.layer, expert.index] = model.expert_bytes[expert.layer]
    row_bytes = int(model.config.hidden_size) * model.dtype.itemsize
    top_k = max(layer.top_k or 1 for layer in model.layers)
    streams = 1 if model.native is None else model.native.hidden // int(model.config.hidden_size)
    return ModelBytes(sizes, source.layer_trunk_bytes, row_bytes, top_k, source.head_bytes, streams)
