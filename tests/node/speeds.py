"""Fixed speeds for the nodes of test meshes, whose plans, routes and groups then do not depend on the machine."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from dataclasses import dataclass, field

from meshmoe.core.config import LinkShape
from meshmoe.network.peers import Peers
from meshmoe.node.measure.calibration import ExpertTimes
from meshmoe.node.measure.cpu_contention import CpuTimes
from meshmoe.node.measure.gpu_prefill import GpuPrefill
from meshmoe.node.measure.speeds import SpeedSource
from meshmoe.routes.stages import ROW_SHARE

_LAN = LinkShape(rtt_s=0.3e-3, rate_bytes_per_s=125e6)
_CALL_S = 200e-6
_GPU_FASTER = 10


@dataclass(frozen=True)
class FixedSpeeds(SpeedSource):
    """A machine that never measures itself, and that no other program disturbs.

    Attributes:
        memory_bytes_per_s: The rate at which the CPU reads weights. A GPU is ten times as fast.
        disk_rate_bytes_per_s: The disk's rate. It is so low that paging a test model's tiny expert costs more than
            calling a peer, as it does for a real model's.
        links: The links by peer. All others are gigabit Ethernet.
    """

    memory_bytes_per_s: float = 5e9
    disk_rate_bytes_per_s: int = 100_000
    links: Mapping[str, LinkShape] = field(default_factory=dict)

    async def provisional_times(self, engine, peers, is_moving):
        byte_s = 1 / self.memory_bytes_per_s
        gpu_byte_s = math.inf if engine.backend.gpu is None else byte_s / _GPU_FASTER
        yield ExpertTimes(_CALL_S, byte_s, gpu_byte_s=gpu_byte_s, row_byte_s=ROW_SHARE * min(byte_s, gpu_byte_s))

    async def idle_times(self, engine, is_busy):
        return
        yield

    def speed_watch(self, engine):
        return None

    async def ram_row_byte_s(self, engine):
        return ROW_SHARE / self.memory_bytes_per_s

    async def gpu_prefill(self, engine, model):
        return GpuPrefill()

    def cpu_kind(self, threads):
        return ""

    def disk_bytes_per_s(self, directory):
        return self.disk_rate_bytes_per_s

    def cpu_times(self):
        return CpuTimes(time.monotonic(), cores=1, others_s=0.0)

    def peers(self, node, view, changes, membership):
        return _FixedPeers(self.links, node, view, changes, membership)


class FixedLinks(SpeedSource):
    """A machine that measures itself, but whose links are all gigabit Ethernet."""

    def peers(self, node, view, changes, membership):
        return _FixedPeers({}, node, view, changes, membership)


class _FixedPeers(Peers):
    def __init__(self, links, *arguments):
        super().__init__(*arguments)
        self._links = links

    def rtt_s(self, peer):
        return self._links.get(peer, _LAN).rtt_s

    def link_s(self, peer):
        return self.rtt_s(peer)

    def rate_bytes_per_s(self, peer):
        return self._links.get(peer, _LAN).rate_bytes_per_s
