"""The engine's limits, and the memory for the KV cache and on GPUs that follows from them."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from meshmoe.core.resources import memory
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.backends.native.gpu_division import (
    DivisionInputs,
    GpuShares,
    LayerBytes,
    divide,
    lone_memory,
)
from meshmoe.engine.context_needs import loaded_context_needs
from meshmoe.engine.kvcache.disk import KvDisk
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.engine.speculative import AUTO, DraftMode
from meshmoe.memory.division import divide_memory
from meshmoe.memory.needs import MemoryOffer, ModelNeeds
from meshmoe.native.matrix import Matrix


@dataclass(frozen=True, slots=True)
class EngineLimits:
    """The engine's resource limits and defaults.

    Attributes:
        active_max: Number of concurrent requests for each route, besides the spare places of a `FairQueue`.
        peer_calls_max: Maximum number of queued or running expert calls from peers. At 1 ms per call, 256 calls are a
            quarter of a second of waiting. A peer that is refused tries another node.
        events_max: A request pauses when its consumer falls behind by this many events.
        threads: Number of threads for one operation of the C library or of torch.
        drafts: The default speculative decoding mode.
        kv_cache_bytes: Size of the KV cache that all requests share. None uses `default_kv_cache_bytes`.
        kv_disk: Settings of the on-disk prefix cache. None disables it.
        stop_timeout_s: How long to wait for the compute thread at shutdown.
        threads_max: If above ``threads``, the native backend prefills with this many threads, and measures how many
            decode fastest, starting from ``threads`` or from two.
        kv_cache_bytes_max: Without ``kv_cache_bytes``, the size up to which `Engine.resize_kv_cache` can go.
        context_tokens: Without ``kv_cache_bytes``, the context for which GPUs are chosen. None uses the default.
        expects_requests: Whether clients are likely to send requests here. Otherwise an MTP layer or an assistant
            takes GPU memory only from the first request on.
    """

    active_max: int = 24
    peer_calls_max: int = 256
    events_max: int = 32
    threads: int = 1
    drafts: DraftMode = AUTO
    kv_cache_bytes: int | None = None
    kv_disk: KvDisk | None = None
    stop_timeout_s: float = 5.0
    threads_max: int = 0
    kv_cache_bytes_max: int = 0
    context_tokens: int | None = None
    expects_requests: bool = True


def default_kv_cache_bytes(model: LoadedModel, active_max: int, pool: ExpertPool) -> int:
    """Return the KV cache size that `divide_memory` gives to a lone engine with this pool and so many requests."""
    context = loaded_context_needs(model)
    offer = MemoryOffer(memory().available_bytes + pool.used_bytes, capacity_bytes=pool.capacity_bytes)
    expert_bytes = max(1, pool.capacity_bytes)
    (own,) = divide_memory(ModelNeeds(0, expert_bytes, 1, expert_bytes, context=context), [offer]).nodes
    return min(own.kv_bytes, active_max * context.size_bytes(model.context_length))


def gpu_shares(model: LoadedModel, limits: EngineLimits) -> GpuShares:
    """Return how the memory of this machine's GPUs would be divided now.

    Raises:
        GpuError: There is not enough GPU memory.
    """
    assert model.native is not None
    return divide(model.gpus, *gpu_needs(model, limits), model.native.kv_share)


def gpu_needs(model: LoadedModel, limits: EngineLimits) -> DivisionInputs:
    """Return what dividing a model among GPUs depends on."""
    native = model.native
    assert native is not None
    most = limits.active_max * model.cache.bytes_for(model.context_length)
    count = len(native.moe)
    head_bytes = Matrix(native.table.head).size_bytes
    experts = [0 if at < 0 else model.expert_bytes[at] * model.layers[at].n_experts for at in native.moe]
    trunk = [(native.token_trunk_bytes - head_bytes) // count] * count
    sizes = LayerBytes(trunk, native.kv_layer_bytes, experts, head_bytes)
    sizing = partial(lone_memory, sizes, loaded_context_needs(model), limits.context_tokens, insists=model.gpu_wanted)
    return DivisionInputs(sizes, most, sizing if limits.kv_cache_bytes is None else limits.kv_cache_bytes)
