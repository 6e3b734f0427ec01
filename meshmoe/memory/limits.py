"""The rules that limit the numbers of `meshmoe.memory.division`, as ``meshmoe status -v`` shows them."""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from typing import NamedTuple

from meshmoe.memory.machine import CONTEXT_TOKENS_MIN, Machine, NodeMemory, default_tokens, holds

_ROUNDING_TOKENS = 64
"""Two KV blocks of a cache are spare, so a context may differ from its aim by this much."""


class Limit(Enum):
    """Why a number is not larger. Each value completes the sentence "It is limited by"."""

    MODEL = "the model, which can use no more"
    DEFAULT = "the default; --context raises it"
    CONTEXT_OPTION = "--context"
    KV_CACHE_OPTION = "--kv-cache"
    CAPACITY_OPTION = "--capacity"
    CONTEXT = "what the context needs"
    KV_CACHE = "the size of the KV cache"
    PREFIXES = "the share of spare memory that cached prefixes may take"
    MEMORY = "free memory; another machine adds to it"
    WEIGHTS = "the memory that the weights leave; another machine adds to it, and --context takes it from them"
    VRAM = "the VRAM that the weights leave"
    FALLBACK = "half of the RAM, to which the KV cache moves if the GPU fails; --context lifts that"
    VRAM_BESIDE_CONTEXT = "the VRAM that the trunk and the KV cache leave; a shorter --context leaves more"
    HELD = "the experts that the node holds"
    POOL = "its share of the GPUs that hold the model together"


class MemoryLimits(NamedTuple):
    """The rule that limits the mesh's context, and those that limit the numbers of one `NodeMemory`.

    ``gpu_experts`` is None for a node without a GPU.
    """

    context: Limit
    kv_cache: Limit
    experts: Limit
    layers: Limit
    gpu_experts: Limit | None


def limits_of(machines: Sequence[Machine], nodes: Sequence[NodeMemory], tokens: int, promised: int) -> MemoryLimits:
    """Name the first node's limits, if the mesh has a context of ``tokens`` and aims at the ``promised`` one."""
    machine = machines[0]
    node = nodes[0]
    is_held_back = machine.share_within(tokens) <= node.layers_share < 1 and node.pooled_share == 1
    room = Limit.CONTEXT if is_held_back else Limit.MEMORY
    return MemoryLimits(
        context=_context_limit(machines, nodes, tokens, promised),
        kv_cache=_kv_cache_limit(machine, node),
        experts=_experts_limit(machine, node, room),
        layers=Limit.MODEL if node.layers_share == 1 else room,
        gpu_experts=_gpu_experts_limit(machine, node) if machine.vram_bytes else None,
    )


def _context_limit(machines: Sequence[Machine], nodes: Sequence[NodeMemory], tokens: int, promised: int) -> Limit:
    context = machines[0].needs.context
    if tokens >= context.tokens_max:
        return Limit.MODEL
    longer_tokens = tokens + _ROUNDING_TOKENS
    full = {
        _kv_cache_limit(machine, node)
        for machine, node in zip(machines, nodes, strict=True)
        if node.expert_bytes and not holds(node, longer_tokens, node.layers_share, context)
    }
    if Limit.KV_CACHE_OPTION in full:
        return Limit.KV_CACHE_OPTION
    wishes = {machine.offer.context_tokens for machine in machines}
    if longer_tokens >= promised:
        if promised in wishes and tokens <= promised + _ROUNDING_TOKENS:
            return Limit.CONTEXT_OPTION
        return Limit.DEFAULT if tokens <= default_tokens(context) + _ROUNDING_TOKENS else Limit.KV_CACHE
    for limit in (Limit.VRAM, Limit.FALLBACK):
        if limit in full:
            return limit
    return Limit.MEMORY if promised in wishes or longer_tokens < CONTEXT_TOKENS_MIN else Limit.WEIGHTS


def _kv_cache_limit(machine: Machine, node: NodeMemory) -> Limit:
    offer = machine.offer
    if offer.kv_cache_bytes is not None:
        return Limit.KV_CACHE_OPTION
    if node.kv_bytes >= machine.offered_kv_bytes:
        return Limit.VRAM if machine.vram_bytes else Limit.MEMORY
    machine = machine.pooled(node.pooled_share, 0)
    if offer.context_tokens is not None:
        is_full = machine.vram_bytes and machine.kv_bytes_most(node.pooled_share) <= node.kv_bytes
        return Limit.VRAM if is_full and node.kv_bytes < machine.kv_bytes_reserved else Limit.CONTEXT
    bounds = {Limit.FALLBACK: machine.fallback_bytes, Limit.VRAM: machine.default_vram_bytes}
    if reached := [limit for limit, size_bytes in bounds.items() if size_bytes < node.kv_bytes + 1]:
        return min(reached, key=bounds.__getitem__)
    if node.kv_bytes >= machine.kv_bytes_useful:
        return Limit.MODEL
    context = machine.needs.context
    has_prefixes = node.kv_bytes > context.size_bytes(default_tokens(context))
    return Limit.PREFIXES if has_prefixes else Limit.CONTEXT


def _experts_limit(machine: Machine, node: NodeMemory, room: Limit) -> Limit:
    if node.expert_bytes >= machine.needs.expert_bytes:
        return Limit.MODEL
    return Limit.CAPACITY_OPTION if machine.has_capacity and node.expert_bytes >= machine.expert_bytes_max else room


def _gpu_experts_limit(machine: Machine, node: NodeMemory) -> Limit:
    if node.gpu_expert_bytes >= machine.needs.expert_bytes:
        return Limit.MODEL
    if node.gpu_expert_bytes >= node.expert_bytes:
        return Limit.HELD
    has_its_share = node.pooled_share < 1 and node.gpu_expert_bytes >= node.pooled_share * machine.needs.expert_bytes
    return Limit.POOL if has_its_share else Limit.VRAM_BESIDE_CONTEXT
