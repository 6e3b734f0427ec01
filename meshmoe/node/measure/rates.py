"""Keeps this machine's speeds measured, and converts them to the rates that peers plan with."""

from __future__ import annotations

import math
from functools import cached_property

import msgspec
import numpy as np
import trio

from meshmoe.engine.engine import Engine
from meshmoe.mesh.placement.cost.gpu_memory import usual_miss_shares
from meshmoe.mesh.slowdown import Slowdown
from meshmoe.node.measure.calibration import ExpertTimes
from meshmoe.node.measure.gpu_misses import GpuMisses
from meshmoe.node.measure.gpu_prefill import GpuPrefill
from meshmoe.node.measure.speeds import SpeedSource
from meshmoe.sharing.drivers.placement import PlacementDriver
from meshmoe.sharing.remote.client import Client

_WATCHED_LAYER_BYTES = 4 << 20
"""With smaller layers, a token's time goes to overheads that the machine's speed says little about."""


class SavedSpeeds(msgspec.Struct, frozen=True):
    """The attributes of `MeasuredRates` for the node's next process. They hold only with the same ``setup``."""

    setup: str
    times: ExpertTimes
    memory_rows_per_s: int
    gpu_prefill: GpuPrefill


class MeasuredRates:
    """How fast this machine computes its model.

    Attributes:
        times: The latest measurement; None until there is one.
        slowdown: How much slower than usual this machine is now.
        memory_rows_per_s: On a node with a GPU, `expert_rows_per_s` for the experts in RAM; 0 until measured.
        gpu_prefill: How fast its GPU prefills.
        gpu_misses: How many expert calls miss its GPU.
    """

    def __init__(self, speeds: SpeedSource, engine: Engine, placement: PlacementDriver, client: Client) -> None:
        self.times: ExpertTimes | None = None
        self.slowdown = Slowdown()
        self.memory_rows_per_s = 0
        self.gpu_prefill = GpuPrefill()
        self.gpu_misses = GpuMisses()
        self._speeds = speeds
        self._engine = engine
        self._placement = placement
        self._client = client
        self._is_gpu_warm = False
        self._restored: SavedSpeeds | None = None

    def saved(self) -> SavedSpeeds | None:
        """Return the measurements, or None if there are none yet."""
        if self.times is None:
            return None
        return SavedSpeeds(self.setup(), self.times, self.memory_rows_per_s, self.gpu_prefill)

    def restore(self, saved: SavedSpeeds) -> None:
        """Continue from the measurements of the previous process. Only improvements replace them."""
        self._restored = saved
        self.times = saved.times
        self.memory_rows_per_s = saved.memory_rows_per_s
        self.gpu_prefill = saved.gpu_prefill

    def setup(self) -> str:
        """Describe what the speeds depend on: the CPU and its threads, the GPU, and the form of the weights."""
        backend = self._engine.backend
        gpu_name = "" if backend.gpu is None else backend.gpu.name
        return f"{self.cpu_kind}; {backend.threads.size}; {gpu_name}; {self._placement.model.total_bytes}"

    async def run(self) -> None:
        """Measure the speeds, repeatedly at first. With a large model, it goes on watching them until cancelled."""
        placement = self._placement
        speeds = self._speeds
        async with trio.open_nursery() as nursery:
            if placement.model.layer_bytes >= _WATCHED_LAYER_BYTES:
                nursery.start_soon(speeds.watch_slowdown, self._engine, self.slowdown, self._may_probe)
                nursery.start_soon(self._calibrate_later)
            all_times = speeds.expert_times(self._engine, placement.peers, self._client, lambda: placement.is_moving)
            async for times in all_times:
                await self._adopt_times(times)

    def _may_probe(self) -> bool:
        return self.times is not None and self._placement.observer.may_probe(self.slowdown.factor)

    async def _calibrate_later(self) -> None:
        async for times in self._speeds.later_expert_times(self._engine, self._may_probe):
            await self._adopt_times((self.times or times).improved(times))

    async def _adopt_times(self, times: ExpertTimes) -> None:
        if self._restored is not None and self._restored.setup == self.setup():  # The GPU may have failed.
            times = times.least(self._restored.times)
        self.times = times
        if self._engine.backend.gpu is not None:
            row_s = await self._speeds.ram_row_byte_s(self._engine) * self._placement.model.mean_expert_bytes
            self.memory_rows_per_s = max(self.memory_rows_per_s, round(1 / row_s))
        if self._is_gpu_warm:
            await self.measure_gpu_prefill()

    async def measure_gpu_prefill(self) -> None:
        """Measure the GPU now, and from then on with the other speeds. Call it once its kernels are compiled."""
        if self._engine.backend.gpu is None:  # It may have failed.
            self.gpu_prefill = GpuPrefill()
        else:
            measured = await self._speeds.gpu_prefill(self._engine, self._placement.model)
            self.gpu_prefill = self.gpu_prefill.least(measured)
        self._is_gpu_warm = True

    def sample_gpu_misses(self) -> None:
        """Update `gpu_misses` if this node is decoding. Call it about once a second."""
        engine = self._engine
        gpu = engine.backend.gpu
        served_share = engine.backend.gpu_served_share
        if gpu is None or served_share is None or not engine.is_decoding():
            return
        # The layers that the routes give to this node have the largest share.
        on_gpu = max(engine.backend.routes.gpu_shares or [gpu.experts / max(1, len(engine.pool.resident))])
        expected = usual_miss_shares(self._placement.model, np.array(on_gpu))
        self.gpu_misses.add(served_share, float(expected), trio.current_time())

    @cached_property
    def cpu_kind(self) -> str:
        """The same on all machines whose CPUs should prefill equally fast; empty if that is unknown."""
        return self._speeds.cpu_kind(self._engine.backend.threads.size)

    @property
    def read_bytes_per_s(self) -> int:
        """The rate at which this node reads weights when decoding, on its GPU if it has one; 0 until measured."""
        if self.times is None:
            return 0
        layer_bytes = self._placement.model.layer_bytes
        return round(max(1 / self.times.byte_s, 1 / self.times.gpu_byte_s, layer_bytes / self.times.layer_s))

    @property
    def memory_bytes_per_s(self) -> int:
        """On a node with a GPU, the rate at which the CPU reads experts that are only in RAM; 0 until measured."""
        return 0 if self.times is None or self._engine.backend.gpu is None else round(1 / self.times.byte_s)

    @property
    def expert_rows_per_s(self) -> int:
        """Prefill throughput of one expert, in rows/s; 0 until measured."""
        if self.times is None:
            return 0
        if self.gpu_prefill.row_byte_s < math.inf:
            return max(1, round(1 / (self.gpu_prefill.row_byte_s * self._placement.model.mean_expert_bytes)))
        share = self.times.row_byte_s / min(self.times.byte_s, self.times.gpu_byte_s)
        return round(self.read_bytes_per_s / (share * float(np.mean(self._engine.model.expert_bytes))))
