"""The one source of the speeds that a node publishes, and that plans, routes and groups follow."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from pathlib import Path

from meshmoe.core.disk_speed import read_bytes_per_s
from meshmoe.core.ids import NodeId
from meshmoe.core.system import system
from meshmoe.engine.engine import Engine
from meshmoe.mesh.gossip.view import View
from meshmoe.mesh.membership.machine import Membership
from meshmoe.mesh.placement.cost.inputs import ModelBytes
from meshmoe.network.peers import Changes, Peers
from meshmoe.node.measure.calibration import ExpertTimes, Measurement, idle_times, measure_ram_rows, provisional_times
from meshmoe.node.measure.cpu_contention import CpuTimes, read_cpu_times
from meshmoe.node.measure.gpu_prefill import GpuPrefill, measure_gpu_prefill
from meshmoe.node.measure.speed_watch import SpeedWatch

_CPU_NAME_CHARS_MAX = 100


class SpeedSource:
    """Measures this machine and its links.

    Tests pass a subclass with fixed values to `Node`, so that their routes do not depend on the machine's load.
    """

    def provisional_times(
        self, engine: Engine, peers: Peers, is_moving: Callable[[], bool]
    ) -> AsyncIterator[ExpertTimes]:
        """Yield the compute times of a node that has none yet, whatever else it is doing."""
        return provisional_times(engine, peers, is_moving)

    def idle_times(self, engine: Engine, is_busy: Callable[[], bool]) -> AsyncIterator[Measurement]:
        """Yield the compute times when the machine is idle, until they are final."""
        return idle_times(engine, is_busy, self.cpu_times)

    def speed_watch(self, engine: Engine) -> SpeedWatch | None:
        """Return what notices a lasting slowdown, or None if this machine's speed never changes."""
        return SpeedWatch(engine)

    async def ram_row_byte_s(self, engine: Engine) -> float:
        """Return the prefill time per byte and row of the experts beside a GPU; infinite if there are none."""
        return await measure_ram_rows(engine)

    async def gpu_prefill(self, engine: Engine, model: ModelBytes) -> GpuPrefill:
        """Return the speeds of the GPU's prefill."""
        return await measure_gpu_prefill(engine, model)

    def cpu_kind(self, threads: int) -> str:
        """Return a text that is the same on all machines that should prefill equally fast; empty if that is unknown."""
        name = system.cpu_name()[:_CPU_NAME_CHARS_MAX]
        return f"{name}, {threads} threads" if name else ""

    def disk_bytes_per_s(self, directory: Path) -> int:
        """Return the read rate of a directory's disk; 0 if that is unknown. It blocks."""
        return read_bytes_per_s(directory)

    def cpu_times(self) -> CpuTimes:
        """Return the CPU time that other programs have used so far."""
        return read_cpu_times()

    def peers(self, node: NodeId, view: View, changes: Changes, membership: Membership) -> Peers:
        """Create the node's view of its peers, which knows the latency and bandwidth to each."""
        return Peers(node, view, changes, membership)
