"""The memory that a model wants on one node, which decides whether other models are unloaded for it.

`meshmoe.memory.division` divides the memory that a node has. These functions ask it how much the node would need.
"""

from __future__ import annotations

from bisect import bisect_left

from msgspec.structs import replace

from meshmoe.memory.division import divide_memory
from meshmoe.memory.needs import MemoryOffer, ModelNeeds

_CONTEXT_TOKENS_MIN = 4096
"""Idle models are unloaded to give a new one this context or ``--context``, or its own if that is shorter."""

_STEP_BYTES = 1 << 20
_STEPS_MAX = 1 << 24


def wanted_ram_bytes(offer: MemoryOffer, needs: ModelNeeds) -> int:
    """Return the least `MemoryOffer.free_bytes` with which a node holds all weights and the least context."""

    def outcome(steps: int) -> tuple[int, int]:
        division = divide_memory(needs, [replace(offer, free_bytes=steps * _STEP_BYTES)])
        expert_bytes = min(division.nodes[0].expert_bytes, needs.expert_bytes)
        return expert_bytes, min(division.context_tokens, offer.context_tokens or _CONTEXT_TOKENS_MIN)

    best = outcome(_STEPS_MAX)
    return _STEP_BYTES * bisect_left(range(_STEPS_MAX), True, key=lambda steps: outcome(steps) == best)


def with_resident_weights(offer: MemoryOffer, needs: ModelNeeds, *, can_page: bool, kept_bytes: int) -> MemoryOffer:
    """Limit the KV cache in RAM of a model that is not shared to what its weights leave, or to the least context.

    No further machine will relieve it, so only experts that it ``can_page`` give way to the default context.
    ``kept_bytes`` stay free for what its requests will book.
    """
    if offer.gpu_bytes is not None:
        return offer
    (own,) = divide_memory(needs, [offer]).nodes
    expert_bytes = min(own.expert_bytes, needs.expert_bytes) if can_page else needs.expert_bytes
    unused_bytes = offer.free_bytes - needs.trunk_bytes - expert_bytes - kept_bytes
    left_bytes = max(_least_cache_bytes(needs, offer.context_tokens), unused_bytes)
    return replace(offer, kv_bytes_max=left_bytes) if left_bytes < own.kv_bytes else offer


def _least_cache_bytes(needs: ModelNeeds, context_tokens: int | None = None) -> int:
    """Return the size of the KV cache for the least context. ``context_tokens`` is ``--context``."""
    return needs.context.size_bytes(context_tokens or _CONTEXT_TOKENS_MIN)


def resident_bytes(needs: ModelNeeds, context_tokens: int | None = None, *, can_page: bool = False) -> int:
    """Return the memory for the least context and the weights, without the experts if they can be paged from disk."""
    expert_bytes = needs.expert_bytes_max if can_page else needs.expert_bytes
    return needs.trunk_bytes + expert_bytes + _least_cache_bytes(needs, context_tokens)
