"""Estimates of the KV cache of a paging node and of a GPU. Nodes use `meshmoe.memory.division.divide_memory` instead.

A node of a mesh fills its spare memory with second copies of experts, which leaves little for the KV cache. If it maps
its experts from files, the two can share memory: the KV cache takes pages only as it fills, and the operating system
then evicts the experts that were used least.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from meshmoe.core.resources import memory
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.backends.native.gpu_division import GpuShares, gpu_room, idle_vram_bytes, own_bytes
from meshmoe.engine.engine import EngineLimits, default_kv_cache_bytes
from meshmoe.engine.kvcache.layout import BLOCK_TOKENS
from meshmoe.engine.kvcache.state import STATES_ENOUGH
from meshmoe.engine.loaded_model import LoadedModel

KV_CACHE_BYTES_MIN = 64 << 20
"""The smallest default KV cache, however little memory is free."""

_CONTEXT_TOKENS_WANTED = 16_384

_WORKING_BYTES_MAX = 1 << 30
"""A tenth of the free memory, but at most this much, stays free for activations and calls from peers."""


class KvBudget(NamedTuple):
    """A KV cache that is larger than the engine's default.

    Attributes:
        kv_bytes: Its size.
        expert_bytes: The RAM that remains for experts when it is full. A node that holds more must map them.
    """

    kv_bytes: int
    expert_bytes: int


def enlarged_kv_budget(model: LoadedModel, limits: EngineLimits, pool: ExpertPool) -> KvBudget | None:
    """Return the budget of a CPU node that can page and has no experts yet, or None if the default is as large."""
    free_bytes = memory().available_bytes
    tokens = min(_CONTEXT_TOKENS_WANTED, model.context_length) + BLOCK_TOKENS  # no sequence can use the last block
    tokens_bytes = tokens * model.cache.token_bytes
    states_bytes = min(tokens_bytes, STATES_ENOUGH * model.cache.fixed_bytes)
    kv_bytes = min(tokens_bytes + states_bytes, free_bytes // 4)
    if kv_bytes <= default_kv_cache_bytes(model, limits.active_max, pool):
        return None
    return KvBudget(kv_bytes, free_bytes - kv_bytes - min(free_bytes // 10, _WORKING_BYTES_MAX))


KV_SHARE = 0.25
KV_BYTES_MIN = 64 << 20
UNIFIED_KV_SHARE = 0.1


def default_expert_bytes(memory_bytes: Sequence[int], trunk_bytes: int) -> int:
    """Return the memory for experts on idle GPUs if the KV cache has `KV_SHARE` of what the trunk leaves."""
    return int((1 - KV_SHARE) * (idle_vram_bytes(memory_bytes) - trunk_bytes))


def added_capacity_bytes(shares: GpuShares, spare_bytes: int) -> int:
    """Return how many more bytes of experts fit on a machine with these GPUs than in its RAM alone.

    Unified memory adds only what the firmware has set aside for the GPU. The KV cache and the reserve come out of it
    and of the RAM that experts leave free anyway, ``spare_bytes``. If they need more, the result is negative.
    """
    devices = [share.device for share in shares.gpus]
    if not any(device.integrated for device in devices):
        return max(0, shares.expert_bytes)
    return min(sum(map(own_bytes, devices)), gpu_room(devices).added_bytes + spare_bytes - shares.kv_bytes)
