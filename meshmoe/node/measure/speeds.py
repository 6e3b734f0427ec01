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
from meshmoe.mesh.slowdown import Slowdown
from meshmoe.network.peers import Changes, Peers
from meshmoe.node.measure.calibration import ExpertTimes, measure_ram_rows, measurements
from meshmoe.node.measure.cpu_contention import CpuTimes, read_cpu_times
from meshmoe.node.measure.gpu_prefill import GpuPrefill, measure_gpu_prefill
from meshmoe.node.measure.speed_watch import later_measurements, watch_speed
from meshmoe.sharing.remote.client import Client

_CPU_NAME_CHARS_MAX = 100


class SpeedSource:
    """Measures this machine and its links.

    Tests pass a subclass with fixed values to `Node`, so that their routes do not depend on the machine's load.
    """

    def expert_times(
        self, engine: Engine, peers: Peers, client: Client, is_moving: Callable[[], bool]
    ) -> AsyncIterator[ExpertTimes]:
        """Yield the compute times of the first few minutes. Each replaces the one before."""
        return measurements(engine, peers, client, is_moving)

    def later_expert_times(self, engine: Engine, may_probe: Callable[[], bool]) -> AsyncIterator[ExpertTimes]:
        """Yield the compute times of an idle node from then on. Only improvements count."""
        return later_measurements(engine, may_probe)

    async def watch_slowdown(self, engine: Engine, slowdown: Slowdown, may_probe: Callable[[], bool]) -> None:
        """Keep ``slowdown`` current until cancelled."""
        await watch_speed(engine, slowdown, may_probe)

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

    def miss_percent(self, observed_percent: int) -> int:
        """Return the cost of paging to publish, given that of the recent decode steps, in percent of the estimate."""
        return observed_percent

    def cpu_times(self) -> CpuTimes:
        """Return the CPU time that other programs have used so far."""
        return read_cpu_times()

    def peers(self, node: NodeId, view: View, changes: Changes, membership: Membership) -> Peers:
        """Create the node's view of its peers, which knows the latency and bandwidth to each."""
        return Peers(node, view, changes, membership)
