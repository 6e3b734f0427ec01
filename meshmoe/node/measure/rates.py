"""Measures this machine's speeds once, stores them, and converts them to the rates that peers plan with."""

from __future__ import annotations

import logging
import math
import os
from functools import cached_property
from pathlib import Path

import numpy as np
import trio

from meshmoe import __version__
from meshmoe.engine.engine import Engine
from meshmoe.mesh.placement.cost.gpu_memory import usual_miss_shares
from meshmoe.mesh.speed_classes import Slowdown
from meshmoe.node.measure.calibration import ExpertTimes, Measurement
from meshmoe.node.measure.gpu_misses import GpuMisses
from meshmoe.node.measure.gpu_prefill import GpuPrefill
from meshmoe.node.measure.speeds import SpeedSource
from meshmoe.node.measure.speeds_file import Speeds, SpeedsFile
from meshmoe.sharing.drivers.placement import PlacementDriver
from meshmoe.tasks import next_beat

logger = logging.getLogger(__name__)

_REVIEW_S = 5.0
"""The interval at which the node checks whether its stored speeds still apply."""

_WATCHED_LAYER_BYTES = 4 << 20
"""With smaller layers, a token's time goes to overheads that the machine's speed says little about."""


class MeasuredRates:
    """How fast this machine computes its model.

    Attributes:
        times: The shortest measured times; None until there are any.
        memory_rows_per_s: On a node with a GPU, `expert_rows_per_s` for the experts in RAM; 0 until measured.
        disk_bytes_per_s: The read rate of the disk that it pages from; 0 if that is unknown.
        gpu_prefill: How fast its GPU prefills.
        gpu_misses: How many expert calls miss its GPU.
    """

    def __init__(
        self, speeds: SpeedSource, engine: Engine, placement: PlacementDriver, file: SpeedsFile, disk: Path | None
    ) -> None:
        """Begin with the speeds in ``file`` if they still hold. ``disk`` is the directory that the node pages from."""
        self.times: ExpertTimes | None = None
        self.memory_rows_per_s = 0
        self.disk_bytes_per_s = 0
        self.gpu_prefill = GpuPrefill()
        self.gpu_misses = GpuMisses()
        self._speeds = speeds
        self._engine = engine
        self._placement = placement
        self._file = file
        self._writing = trio.Lock()
        self._disk = disk
        self._watch = speeds.speed_watch(engine) if placement.model.layer_bytes >= _WATCHED_LAYER_BYTES else None
        self._is_final = False
        self._is_gpu_warm = False
        self._setup = self._describe_setup()
        if file.at_start is not None and file.at_start.setup == self._setup:
            self._restore(file.at_start)
        self._stored_slowdown = self.slowdown

    @property
    def slowdown(self) -> float:
        """How many times as long as measured this machine lastingly takes now; 1 as a rule."""
        return 1.0 if self._watch is None else self._watch.slowdown.factor

    def _describe_setup(self) -> str:
        """Describe what the speeds depend on: the release, the backend, the CPU, the GPU, and the weights' form."""
        backend = self._engine.backend
        gpu_name = "" if backend.gpu is None else backend.gpu.name
        hardware = f"{self.cpu_kind}; {backend.threads.size}; {gpu_name}"
        return f"{__version__}; {type(backend).__name__}; {hardware}; {self._placement.model.total_bytes}"

    def _describe_disk(self) -> bytes:
        return b"" if self._disk is None else os.fsencode(self._disk)

    def _restore(self, stored: Speeds) -> None:
        self.times = stored.times
        self.memory_rows_per_s = stored.memory_rows_per_s
        self.gpu_prefill = stored.gpu_prefill
        self.disk_bytes_per_s = stored.disk_bytes_per_s if stored.disk == self._describe_disk() else 0
        self._is_final = stored.is_final
        if self._watch is not None:
            self._watch.usual_s.update(stored.trials_s)
            self._watch.slowdown = Slowdown(stored.slowdown)

    async def _store(self) -> None:
        # Times from the middle of a move are far too long, and the next process might never be idle to correct them.
        if self.times is None or (self._placement.is_moving and not self._is_final):
            return
        speeds = Speeds(
            setup=self._setup,
            times=self.times,
            is_final=self._is_final,
            memory_rows_per_s=self.memory_rows_per_s,
            gpu_prefill=self.gpu_prefill,
            disk_bytes_per_s=self.disk_bytes_per_s,
            trials_s={} if self._watch is None else dict(self._watch.usual_s),
            disk=self._describe_disk(),
            slowdown=self.slowdown,
        )
        self._stored_slowdown = speeds.slowdown
        async with self._writing:
            await trio.to_thread.run_sync(self._file.write, speeds)

    async def _store_slowdowns(self) -> None:
        """Store each new class, so that a node that keeps restarting does not alternate between two."""
        while True:
            await next_beat(_REVIEW_S)
            if self.slowdown != self._stored_slowdown:
                await self._store()

    async def run(self) -> None:
        """Measure the speeds unless they are stored, and watch for a lasting slowdown, until cancelled."""
        async with trio.open_nursery() as nursery:
            if self._watch is not None:
                layer_bytes = self._placement.model.layer_bytes
                nursery.start_soon(self._watch.run, layer_bytes, lambda: self.read_bytes_per_s, self._may_sample)
                nursery.start_soon(self._store_slowdowns)
            if not self.disk_bytes_per_s:
                nursery.start_soon(self._measure_and_store_disk)
            if self._engine.backend.gpu is not None:
                await self._calibrate_until_gpu_failure()
            await self._calibrate()

    def _may_sample(self) -> bool:
        return self.times is not None and self._placement.observer.may_sample(self.slowdown)

    async def _calibrate_until_gpu_failure(self) -> None:
        """Calibrate, and return without any speeds if the GPU fails, because they do not hold for the CPU."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._calibrate)
            while self._engine.backend.gpu is not None:
                await next_beat(_REVIEW_S)
            nursery.cancel_scope.cancel()
        self.times = None
        self.memory_rows_per_s = 0
        self.gpu_prefill = GpuPrefill()
        self._is_final = False
        self._setup = self._describe_setup()
        if self._watch is not None:
            self._watch.slowdown = Slowdown()
            self._watch.usual_s.clear()

    async def _calibrate(self) -> None:
        """Measure until the speeds are final, and once more for each reason to doubt them."""
        placement = self._placement
        if self.times is None:
            async for times in self._speeds.provisional_times(
                self._engine, placement.peers, lambda: placement.is_moving
            ):
                await self._adopt(Measurement(times))
        if not self._is_final:
            await self._measure_when_idle()
        if self._watch is None and self._engine.backend.gpu is None:
            return
        doubts = [self._is_faster_than_measured, self._lacks_a_speed]
        while doubts:
            await next_beat(_REVIEW_S)
            if (doubt := next((one for one in doubts if one()), None)) is not None:
                doubts.remove(doubt)
                await self._measure_when_idle()

    def _is_faster_than_measured(self) -> bool:
        return self._watch is not None and self._watch.slowdown.is_faster

    def _lacks_a_speed(self) -> bool:
        """Return whether experts have come to a device that had none when it was measured."""
        gpu = self._engine.backend.gpu
        if gpu is None or self.times is None:
            return False
        lacks_gpu_speed = gpu.experts > 0 and self.times.gpu_byte_s == math.inf
        lacks_cpu_speed = gpu.experts < len(self._engine.pool.resident) and self.times.byte_s == math.inf
        return lacks_gpu_speed or lacks_cpu_speed

    async def _measure_when_idle(self) -> None:
        def is_busy() -> bool:
            is_cold = self._engine.backend.gpu is not None and not self._is_gpu_warm
            return is_cold or self._placement.is_moving

        async for measured in self._speeds.idle_times(self._engine, is_busy):
            await self._adopt(measured)

    async def _adopt(self, measured: Measurement) -> None:
        """Take a measurement's times, and measure the other speeds with them."""
        is_first = self.times is None
        self.times = measured.times.least(self.times or measured.times)
        logger.debug("here a layer takes %.3g ms, an expert %.3g ms", 1e3 * self.times.layer_s, 1e3 * self.times.call_s)
        if self._engine.backend.gpu is not None:
            row_s = await self._speeds.ram_row_byte_s(self._engine) * self._placement.model.mean_expert_bytes
            self.memory_rows_per_s = max(self.memory_rows_per_s, round(1 / row_s))
            if self._is_gpu_warm:
                await self._time_gpu_prefill()
        if not is_first:  # The first request may be waiting.
            await self._measure_disk()
            if self._watch is not None:
                # The class lags by two minutes, and says nothing about a machine that has just become idle.
                await self._watch.time_usual_trial()
        self._is_final = measured.is_final
        await self._store()

    async def _measure_disk(self) -> None:
        if self._disk is not None:
            bytes_per_s = await trio.to_thread.run_sync(self._speeds.disk_bytes_per_s, self._disk)
            self.disk_bytes_per_s = max(self.disk_bytes_per_s, bytes_per_s)  # Other reads can only lower it.

    async def _measure_and_store_disk(self) -> None:
        await self._measure_disk()
        if self.disk_bytes_per_s:
            await self._store()

    async def measure_gpu_prefill(self) -> None:
        """Measure the GPU's prefill unless that is stored. Call it once its kernels are compiled."""
        if self._engine.backend.gpu is not None and self.gpu_prefill.row_byte_s == math.inf:
            await self._time_gpu_prefill()
            await self._store()
        self._is_gpu_warm = True

    async def _time_gpu_prefill(self) -> None:
        measured = await self._speeds.gpu_prefill(self._engine, self._placement.model)
        self.gpu_prefill = self.gpu_prefill.least(measured)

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
