"""Divides the nodes' memory for a model. ``join``, ``plan``, ``model info``, a switch and the planner all ask here.

A model has `ModelNeeds`, which depend on the options that all nodes share. Each node makes a `MemoryOffer`, which
depends on its machine and its own options, but not on the model. `divide_memory` spends the offers in this order:

1. The weights once, beside a small context.
2. The context that is wanted.
3. Second copies of the weights. A node that has all of them gives some of the rest to cached prefixes.

A node pays for the trunk and the KV cache only of the layers that it computes. If the memory suffices, every node pays
for all layers, because then any plan is possible. Otherwise each has a share of the layers, and they form a pipeline.

A GPU's memory adds to the RAM. The KV cache is always on the GPU, and the same order holds there: if the GPUs can hold
the weights beside a small context, the default context gets only what is left.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from meshmoe.core.config import Capacity
from meshmoe.core.errors import CapacityError
from meshmoe.core.units import format_size
from meshmoe.memory.needs import STATES_MAX, STATES_MIN, ContextNeeds, MemoryOffer, ModelNeeds

MEMORY_SHARE = 0.8
"""The share of its memory that a node is assumed to give to weights if it makes no offer."""

CONTEXT_TOKENS_WANTED = 65_536
"""The default context. A coding agent's first prompt can take half of it."""

_CONTEXT_TOKENS_MIN = 16_384
"""The context that a node keeps even if weights are then read from disk."""

_CONTEXT_STEP_TOKENS = 1024

_KV_SHARE = 0.25
"""The share of a node's memory that the smallest context may take from weights, and cached prefixes from other uses."""

_REQUESTED_KV_SHARE = 0.5
"""The share that ``--context`` or ``--kv-cache`` may take from weights."""

_VRAM_SHARE_MIN = 0.125
"""The share of a GPU's memory that the KV cache may take even if the trunk then does not fit."""

_REQUESTS_MAX = 24
"""No KV cache is larger than so many requests need at the model's whole context."""

_KV_BYTES_MIN = 64 << 20
"""The smallest default KV cache, unless those requests need less."""


class NodeMemory(NamedTuple):
    """One node's part of a `MemoryDivision`.

    Attributes:
        expert_bytes: Its memory for experts, which may be more than the model has.
        layers_share: The share of the layers for whose trunk and KV cache it has memory.
        kv_bytes: The size of its KV cache.
        blocks_bytes: The part of that which recurrent states must leave to the context.
        pooled_share: The share of the layers that its GPUs compute if it pools them with other nodes'; otherwise 1.
        gpu_expert_bytes: The part of ``expert_bytes`` that is on its GPUs.
    """

    expert_bytes: int
    layers_share: float
    kv_bytes: int
    blocks_bytes: int
    pooled_share: float = 1.0
    gpu_expert_bytes: int = 0


class _VramLimits(NamedTuple):
    """How large a node's KV cache may be in its GPUs' memory. The defaults are those of a node without a GPU.

    Attributes:
        context_bytes: For the default context.
        requested_bytes: For ``--context``.
        prefixes_bytes: For cached prefixes beyond the context.
        pooled_share: See `NodeMemory`.
    """

    context_bytes: float = math.inf
    requested_bytes: float = math.inf
    prefixes_bytes: float = math.inf
    pooled_share: float = 1.0


class MemoryDivision(NamedTuple):
    """How the memory of some nodes is used, and the context that they give together."""

    nodes: tuple[NodeMemory, ...]
    context_tokens: int


def divide_memory(needs: ModelNeeds, offers: Sequence[MemoryOffer], other_bytes: int = 0) -> MemoryDivision:
    """Divide the memory of a mesh's nodes, as the module's docstring describes.

    ``other_bytes`` is the memory for experts of further nodes, which make no offer.
    """
    # The context belongs to the route, so one node's wish for more counts for the nodes that state none.
    wanted = max([_default_tokens(needs.context), *(offer.context_tokens or 0 for offer in offers)])
    wanted = min(wanted, needs.context.tokens_max)
    limited = list(zip(offers, _vram_limits(needs, offers), strict=True))

    def divided(tokens: int, *, has_all_layers: bool = False) -> list[NodeMemory]:
        return [_node_memory(offer, needs, tokens, vram, has_all_layers=has_all_layers) for offer, vram in limited]

    def fit(nodes: Sequence[NodeMemory]) -> bool:
        return not missing_bytes([other_bytes, *(node.expert_bytes for node in nodes)], needs)

    partial = divided(wanted)
    whole = divided(wanted, has_all_layers=True)
    # A small machine would be left with next to no experts if it paid for all layers.
    nodes = [
        one if 2 * one.expert_bytes >= part.expert_bytes else part for one, part in zip(whole, partial, strict=True)
    ]
    if not fit(nodes):
        contexts = [*range(wanted, _CONTEXT_TOKENS_MIN, -_CONTEXT_STEP_TOKENS), min(wanted, _CONTEXT_TOKENS_MIN)]
        nodes = divided(contexts[bisect_left(contexts, True, hi=len(contexts) - 1, key=lambda one: fit(divided(one)))])
    # If the weights do not fit, each node takes on more layers than it has memory for.
    stretch = max(1.0, needs.expert_bytes / max(1, other_bytes + sum(node.expert_bytes for node in nodes)))
    nodes = [_with_least_context(node, *own, needs, stretch) for node, own in zip(nodes, limited, strict=True)]
    nodes = [_with_gpu_experts(node, offer, needs) for node, offer in zip(nodes, offers, strict=True)]
    return MemoryDivision(tuple(nodes), _context_tokens(needs, nodes, stretch))


def _default_tokens(context: ContextNeeds) -> int:
    """Return the default context, plus as many tokens as take the memory of two further sliding windows.

    Each conversation keeps a window of its own, so without that, a subagent would evict its agent's long prompt.
    """
    windows_bytes = 2 * context.window_tokens * context.window_token_bytes
    return CONTEXT_TOKENS_WANTED + min(CONTEXT_TOKENS_WANTED // 2, windows_bytes // max(1, context.token_bytes))


def _vram_bytes(offer: MemoryOffer) -> int:
    return offer.vram_bytes or offer.gpu_bytes or 0


def _memory_bytes(offer: MemoryOffer, needs: ModelNeeds) -> int:
    """Return a node's memory for weights and the KV cache. A trunk that is not mapped is in RAM and on the GPU."""
    return offer.usable_bytes + max(0, (offer.gpu_bytes or 0) - (0 if offer.maps_trunk else needs.trunk_bytes))


def _pooled_shares(needs: ModelNeeds, rooms: Sequence[int], tokens: int) -> list[float]:
    """Return each node's `NodeMemory.pooled_share`, given its GPUs' memory beside the head.

    GPUs are pooled if they hold the weights together, and no node's do so alone with a context of ``tokens``. The pool
    leaves out the smallest GPUs if it then has more context.
    """
    context = needs.context
    layers_bytes = max(0, needs.trunk_bytes - needs.trunk_bytes_for(0)) + needs.expert_bytes

    def whole_kv_bytes(pool: Sequence[int]) -> float:
        """Return the size in all layers of the largest KV cache that a pool holds beside the weights."""
        shares = {room: room / sum(pool) for room in pool}
        return min((room - share * layers_bytes) / context.share_of(share) for room, share in shares.items())

    lone_bytes = max(rooms, default=0) - layers_bytes
    least_bytes = context.size_bytes(_CONTEXT_TOKENS_MIN)
    pools = [[room for room in rooms if room >= smallest] for smallest in sorted(set(rooms) - {0})]
    pool = max(pools, key=whole_kv_bytes, default=[])
    is_enough = lone_bytes >= max(least_bytes, context.blocks_bytes(tokens) + STATES_MIN * context.state_bytes)
    if is_enough or not pool or whole_kv_bytes(pool) < max(least_bytes, lone_bytes):
        return [1.0] * len(rooms)
    return [room / sum(pool) if room in pool else 1.0 for room in rooms]


def _vram_limits(needs: ModelNeeds, offers: Sequence[MemoryOffer]) -> list[_VramLimits]:
    """Return each node's limits."""
    head_bytes = needs.trunk_bytes_for(0)
    layers_bytes = max(0, needs.trunk_bytes - head_bytes) + needs.expert_bytes
    least_bytes = needs.context.size_bytes(_CONTEXT_TOKENS_MIN)
    rooms = [max(0, _vram_bytes(offer) - head_bytes) for offer in offers]
    tokens = max((offer.context_tokens or CONTEXT_TOKENS_WANTED for offer in offers), default=0)

    def limits_of(offer: MemoryOffer, room_bytes: int, share: float) -> _VramLimits:
        vram_bytes = _vram_bytes(offer)
        if not vram_bytes:
            return _VramLimits()
        beside_trunk_bytes = vram_bytes - needs.trunk_bytes_for(share)
        spare_bytes = max(0, room_bytes - share * layers_bytes)
        context_bytes = spare_bytes
        if share == 1 and room_bytes < layers_bytes + least_bytes:
            context_bytes = max(_REQUESTED_KV_SHARE * beside_trunk_bytes, _VRAM_SHARE_MIN * vram_bytes)
        # The KV cache moves to RAM if the GPU fails.
        default_bytes = min(context_bytes, _REQUESTED_KV_SHARE * offer.free_bytes)
        prefixes_bytes = min(spare_bytes, default_bytes, _KV_SHARE * vram_bytes)
        return _VramLimits(default_bytes, max(context_bytes, beside_trunk_bytes), prefixes_bytes, share)

    return list(map(limits_of, offers, rooms, _pooled_shares(needs, rooms, tokens)))


def _lone_memory(offer: MemoryOffer, needs: ModelNeeds, tokens: int, *, has_all_layers: bool = False) -> NodeMemory:
    (vram,) = _vram_limits(needs, [offer])
    return _node_memory(offer, needs, tokens, vram, has_all_layers=has_all_layers)


def _node_memory(
    offer: MemoryOffer, needs: ModelNeeds, tokens: int, vram: _VramLimits, *, has_all_layers: bool
) -> NodeMemory:
    """Give one node as many layers as fit with a context, or else all layers and as many experts as fit."""
    context = needs.context
    tokens = offer.context_tokens or tokens
    usable_bytes = _memory_bytes(offer, needs)
    has_capacity = offer.capacity_bytes is not None or offer.capacity_share is not None
    fixed_trunk_bytes = needs.trunk_bytes_for(0) if offer.maps_trunk else needs.trunk_bytes
    layers_bytes = max(0, needs.trunk_bytes - fixed_trunk_bytes)
    left_bytes = usable_bytes - fixed_trunk_bytes
    whole_kv_bytes = context.size_bytes(tokens) if offer.kv_cache_bytes is None else offer.kv_cache_bytes
    kv_bytes_max = _kv_bytes_max(offer, vram, needs, tokens)

    def kv_bytes_for(share: float) -> int:
        own_share = context.share_of(min(share, vram.pooled_share)) if offer.kv_cache_bytes is None else 1.0
        return min(kv_bytes_max, int(own_share * whole_kv_bytes))

    def fits(share: float) -> bool:
        return share * (layers_bytes + needs.expert_bytes) + kv_bytes_for(share) <= left_bytes

    share = 1.0 if has_all_layers or has_capacity else _largest_share(fits)
    kv_bytes = kv_bytes_for(share)
    left_bytes -= int(share * layers_bytes)
    expert_bytes = max(0, left_bytes - kv_bytes)
    if has_capacity:
        expert_bytes = Capacity(offer.capacity_bytes, offer.capacity_share).resolve(needs.expert_bytes)
        kv_bytes = min(kv_bytes, max(0, left_bytes - min(expert_bytes, needs.expert_bytes)))
    if offer.kv_cache_bytes is not None:
        return NodeMemory(expert_bytes, share, offer.kv_cache_bytes, 0, vram.pooled_share)
    blocks_bytes = kv_bytes * context.blocks_bytes(tokens) // max(1, whole_kv_bytes)
    if kv_bytes == kv_bytes_max:  # Then the context comes before further recurrent states.
        kv_share = context.share_of(min(share, vram.pooled_share))
        states_bytes = kv_share * STATES_MIN * context.state_bytes
        blocks_bytes = max(blocks_bytes, int(min(kv_share * context.blocks_bytes(tokens), kv_bytes - states_bytes)))
    if offer.context_tokens is None:
        # The other half of what is spare stays free for local models.
        spare_bytes = max(0, left_bytes - min(expert_bytes, needs.expert_bytes) - kv_bytes) // 2
        useful_bytes = int(min(_KV_SHARE * usable_bytes, vram.prefixes_bytes, _kv_bytes_useful(context)))
        kv_bytes = max(kv_bytes, min(kv_bytes + spare_bytes, useful_bytes))
    return NodeMemory(expert_bytes, share, kv_bytes, blocks_bytes, vram.pooled_share)


def kv_bytes_reserved(offer: MemoryOffer, needs: ModelNeeds) -> int:
    """Return the address space for a node's KV cache. Whichever nodes join or fail, it needs no more than that."""
    (alone,) = divide_memory(needs, [offer]).nodes
    if offer.kv_cache_bytes is not None:
        return alone.kv_bytes
    whole_bytes = needs.context.size_bytes(offer.context_tokens or needs.context.tokens_max)
    return max(alone.kv_bytes, min(whole_bytes, int(_REQUESTED_KV_SHARE * _memory_bytes(offer, needs))))


def _kv_bytes_useful(context: ContextNeeds) -> int:
    return _REQUESTS_MAX * context.size_bytes(context.tokens_max)


def _kv_bytes_max(offer: MemoryOffer, vram: _VramLimits, needs: ModelNeeds, tokens: int) -> int:
    """Return the most that a node's KV cache may take from weights."""
    memory_bytes = _memory_bytes(offer, needs)
    if offer.context_tokens is not None or offer.kv_cache_bytes is not None:
        return int(min(_REQUESTED_KV_SHARE * memory_bytes, vram.requested_bytes))
    share = _KV_SHARE if tokens <= _CONTEXT_TOKENS_MIN else 1.0
    return int(min(share * memory_bytes, vram.context_bytes))


def _largest_share(fits: Callable[[float], bool]) -> float:
    """Return the largest share of the layers that fits, or 0 if none does."""
    return max(0, bisect_left(range(1001), True, key=lambda permille: not fits(permille / 1000)) - 1) / 1000


def _with_least_context(
    node: NodeMemory, offer: MemoryOffer, vram: _VramLimits, needs: ModelNeeds, stretch: float
) -> NodeMemory:
    """Return a node's memory with at least the smallest context, even if that displaces mapped weights."""
    if offer.kv_cache_bytes is not None:
        return node
    context = needs.context
    tokens = offer.context_tokens or _CONTEXT_TOKENS_MIN
    share = _kv_share(node, context, stretch) if node.expert_bytes else 1.0
    kv_bytes = min(_kv_bytes_max(offer, vram, needs, tokens), int(share * context.size_bytes(tokens)))
    blocks_bytes = kv_bytes * context.blocks_bytes(tokens) // max(1, context.size_bytes(tokens))
    if offer.context_tokens is None:
        least_bytes = _KV_BYTES_MIN + int(share * STATES_MIN * context.state_bytes)
        kv_bytes = max(kv_bytes, min(least_bytes, _kv_bytes_useful(context)))
    return node._replace(kv_bytes=max(node.kv_bytes, kv_bytes), blocks_bytes=max(node.blocks_bytes, blocks_bytes))


def _kv_share(node: NodeMemory, context: ContextNeeds, stretch: float) -> float:
    """Return the share of a sequence's KV cache that a node has."""
    return context.share_of(min(stretch * node.layers_share, node.pooled_share))


def _with_gpu_experts(node: NodeMemory, offer: MemoryOffer, needs: ModelNeeds) -> NodeMemory:
    """Return a node's memory with the GPUs' part of the experts, if they compute as many layers as fit whole."""
    room_bytes = _vram_bytes(offer) - node.kv_bytes - needs.trunk_bytes_for(0)
    layers_bytes = max(0, needs.trunk_bytes - needs.trunk_bytes_for(0))
    in_layers_bytes = room_bytes * needs.expert_bytes // (layers_bytes + needs.expert_bytes)
    gpu_bytes = min(node.expert_bytes, max(0, in_layers_bytes, room_bytes - layers_bytes))
    if node.pooled_share < 1:  # Further layers would need more KV cache too.
        whole_bytes = layers_bytes + needs.expert_bytes + node.kv_bytes / node.pooled_share
        gpu_bytes = min(gpu_bytes, math.ceil((room_bytes + node.kv_bytes) / whole_bytes * needs.expert_bytes))
    return node._replace(gpu_expert_bytes=gpu_bytes)


def _context_tokens(needs: ModelNeeds, nodes: Sequence[NodeMemory], stretch: float) -> int:
    """Return the context of the best node that has the whole model, or else that of a route through all nodes.

    If GPUs are pooled, the route passes through them.
    """
    context = needs.context

    def tokens_on(node: NodeMemory) -> int:
        blocks_bytes = max(node.blocks_bytes, node.kv_bytes // 2, node.kv_bytes - 4 * STATES_MAX * context.state_bytes)
        whole_bytes = blocks_bytes / _kv_share(node, context, stretch) + 64
        tokens = range(context.tokens_max + 1)
        return max(0, bisect_left(tokens, True, key=lambda count: context.blocks_bytes(count) > whole_bytes) - 1)

    if pooled := [node for node in nodes if node.pooled_share < 1]:
        return min(map(tokens_on, pooled))
    computing = [node for node in nodes if node.expert_bytes]
    complete = [node for node in computing if node.expert_bytes >= needs.expert_bytes]
    return max(map(tokens_on, complete)) if complete else min(map(tokens_on, computing), default=0)


def require_trunk(needs: ModelNeeds, free_bytes: int) -> None:
    """Raise `CapacityError` unless the whole trunk fits in some amount of RAM, for a node that cannot map it."""
    if needs.trunk_bytes > free_bytes:
        raise CapacityError(
            f"this node needs {format_size(needs.trunk_bytes)} of memory for the model's trunk (all weights except "
            f"the experts), and has {format_size(free_bytes)}: choose a smaller model or quantization, or "
            "leave this machine out"
        )


def expert_memory_bytes(offer: MemoryOffer, needs: ModelNeeds) -> int:
    """Return the most memory that `divide_memory` gives to a node's experts, which it does if the mesh is short."""
    return _lone_memory(offer, needs, _CONTEXT_TOKENS_MIN).expert_bytes


def holds_whole_model(offer: MemoryOffer, needs: ModelNeeds) -> bool:
    """Return whether a node alone has memory for all weights and the context that is wanted."""
    own = _lone_memory(offer, needs, _default_tokens(needs.context), has_all_layers=True)
    return own.expert_bytes >= needs.expert_bytes


def holdable_bytes(offer: MemoryOffer, needs: ModelNeeds) -> int:
    """Return how much of `ModelNeeds.expert_bytes` a node can hold. Compact experts count at their expanded size.

    Raises:
        CapacityError: The node could not take part in serving the model.
    """
    if not offer.maps_trunk or needs.head_bytes is None:
        require_trunk(needs, offer.free_bytes)
    memory_bytes = expert_memory_bytes(offer, needs)
    if memory_bytes < needs.expert_bytes_max:
        raise CapacityError(
            f"a capacity of {format_size(memory_bytes)} is too small for one of its experts "
            f"({format_size(needs.expert_bytes_max)}): stop this node, or give it more with --capacity"
        )
    percent = needs.compact_percent if offer.gpu_bytes is None else 100
    return min(needs.expert_bytes, memory_bytes * 100 // percent)


def missing_bytes(holdable: Iterable[int], needs: ModelNeeds) -> int:
    """Return how much of the experts some nodes cannot hold, given their `holdable_bytes`. Experts are not split."""
    sizes = list(holdable)
    if any(size >= needs.expert_bytes for size in sizes):
        return 0
    return max(0, needs.expert_bytes - sum(size - size % needs.expert_bytes_max for size in sizes))
