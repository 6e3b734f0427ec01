"""What one node can do with its memory, whatever the others have. `meshmoe.memory.division` combines the nodes."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

from meshmoe.core.config import Capacity
from meshmoe.memory.needs import STATES_MAX, STATES_MIN, ContextNeeds, MemoryOffer, ModelNeeds

CONTEXT_TOKENS_WANTED = 65_536
"""The default context. A coding agent's first prompt can take half of it."""

CONTEXT_TOKENS_MIN = 16_384
"""The context that a node keeps even if weights are then read from disk."""

_KV_SHARE = 0.25
"""The share of a node's memory that the smallest context may take from weights, and cached prefixes from other uses."""

_REQUESTED_KV_SHARE = 0.5
"""The share that ``--context`` or ``--kv-cache`` may take from weights."""

_VRAM_SHARE_MIN = 0.125
"""The share of a GPU's memory that the KV cache may take even if the trunk then does not fit."""

_TRUNK_SHARE_KEPT = 0.8
"""The share of the layers' trunk that must stay on a GPU beside the context that its node has without it. The rest is
copied there for every token, about five times as slowly as the CPU would read it."""

_REQUESTS_MAX = 24
"""No KV cache is larger than so many requests need at the model's whole context."""

_SHARE_STEPS = 1024
"""Shares of the layers are multiples of one over this. It is a power of two, so that their sums are exact."""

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


class Stage(NamedTuple):
    """A context, and the share of the layers for which a node holds it."""

    tokens: int
    share: float


@dataclass(frozen=True)
class Machine:
    """What one node can do with its memory, whatever the others have.

    Attributes:
        offer: Its memory and options.
        needs: The model.
        cpu_stages: If it has GPUs, what it would hold without them: alone, and with peers that lack no memory.
        pooled_share: See `NodeMemory`.
        pooled_tokens: The context that its GPUs must hold in a pool, even if that displaces weights.
    """

    offer: MemoryOffer
    needs: ModelNeeds
    cpu_stages: tuple[Stage, ...] = ()
    pooled_share: float = 1.0
    pooled_tokens: int = 0

    def pooled(self, share: float, tokens: int) -> Machine:
        """Return the machine with its GPUs in a pool, unless they would compute all layers."""
        return self if share == 1 else replace(self, pooled_share=share, pooled_tokens=tokens)

    @cached_property
    def memory_bytes(self) -> int:
        """Its memory for weights and the KV cache. A trunk that is not mapped is in RAM and on the GPU."""
        offer = self.offer
        second_trunk_bytes = 0 if offer.maps_trunk else self.needs.trunk_bytes
        return offer.usable_bytes + max(0, (offer.gpu_bytes or 0) - second_trunk_bytes)

    @cached_property
    def vram_bytes(self) -> int:
        """All that its GPUs can hold; 0 without any."""
        return self.offer.vram_bytes or self.offer.gpu_bytes or 0

    @cached_property
    def expert_bytes_max(self) -> int:
        """Its memory for experts beside its least context. That is the capacity with which the node starts."""
        unpooled = replace(self, pooled_share=1.0, pooled_tokens=0)
        return unpooled._spend(CONTEXT_TOKENS_MIN, has_all_layers=False).expert_bytes

    @cached_property
    def _least_memory(self) -> NodeMemory:
        """Its memory with its least context in all layers."""
        return self.with_least_context(self.memory(CONTEXT_TOKENS_MIN), 1.0)

    # How large its KV cache may be

    def _spare_vram_bytes(self, share: float) -> int:
        """Return the VRAM beside all weights of a share of the layers. It is negative if they do not fit."""
        return self.vram_bytes - self.needs.trunk_bytes_for(share) - int(share * self.needs.expert_bytes)

    def _kv_vram_bytes_max(self, share: float) -> float:
        """Return the most VRAM that the KV cache of some layers can take without making its GPUs slower than a CPU."""
        trunk_bytes = self.needs.trunk_bytes_for(_TRUNK_SHARE_KEPT * share)
        return max(self.vram_bytes - trunk_bytes, _VRAM_SHARE_MIN * self.vram_bytes)

    def gpu_tokens_max(self, share: float) -> int:
        """Return the longest context that fits in `_kv_vram_bytes_max`."""
        context = self.needs.context
        most_bytes = self._kv_vram_bytes_max(share)
        return largest(context.tokens_max, lambda tokens: _cache_bytes_min(context, tokens, share) <= most_bytes)

    @cached_property
    def lost_tokens(self) -> int:
        """The longest context among `cpu_stages` that its GPUs cannot hold; 0 if they hold all."""
        return max((tokens for tokens, share in self.cpu_stages if tokens > self.gpu_tokens_max(share)), default=0)

    @cached_property
    def _cpu_cache_bytes(self) -> int:
        """The KV cache for `cpu_stages`. 0 if its GPUs cannot hold it anyway."""
        if self.lost_tokens:
            return 0
        return max((_cache_bytes_min(self.needs.context, *stage) for stage in self.cpu_stages), default=0)

    def _kv_bytes_owed(self, share: float) -> float:
        """Return the KV cache that no limit of its GPUs may undercut, because it would have that without them."""
        return min(self._cpu_cache_bytes, self._kv_vram_bytes_max(share))

    @cached_property
    def offered_kv_bytes(self) -> float:
        """`MemoryOffer.kv_bytes_max`, but enough for the context that it would have without GPUs, up to the default."""
        offered_bytes = self.offer.kv_bytes_max
        if offered_bytes is None:
            return math.inf
        stages = () if self.lost_tokens else self.cpu_stages
        capped = ((min(tokens, CONTEXT_TOKENS_WANTED), share) for tokens, share in stages)
        return max([offered_bytes, *(_cache_bytes_min(self.needs.context, *stage) for stage in capped)])

    @cached_property
    def default_vram_bytes(self) -> float:
        """The VRAM that the KV cache takes of its own accord. Only the default context takes it from experts that fit.

        If they do not fit beside a small context, it may take half of what the trunk leaves.
        """
        if not self.vram_bytes:
            return math.inf
        context = self.needs.context
        spare_bytes = self._spare_vram_bytes(self.pooled_share)
        if self.pooled_share < 1:
            return max(spare_bytes, _cache_bytes_min(context, self.pooled_tokens, self.pooled_share))
        beside_trunk_bytes = self.vram_bytes - self.needs.trunk_bytes
        default_bytes = min(_cache_bytes_min(context, CONTEXT_TOKENS_WANTED, 1.0), beside_trunk_bytes)
        promised_bytes = max(default_bytes, self._kv_bytes_owed(1.0))
        if spare_bytes >= context.size_bytes(CONTEXT_TOKENS_MIN):
            return max(promised_bytes, spare_bytes)
        return max(promised_bytes, _REQUESTED_KV_SHARE * beside_trunk_bytes, _VRAM_SHARE_MIN * self.vram_bytes)

    @cached_property
    def fallback_bytes(self) -> float:
        """The limit for a KV cache that the user has not asked for, because it moves to RAM if the GPU fails.

        The least context may take all of the RAM, and so may the default one on GPUs that hold all weights beside it.
        Otherwise a further machine would take layers from them for the sake of the context.
        """
        if not self.vram_bytes:
            return math.inf
        least_bytes = min(_cache_bytes_min(self.needs.context, CONTEXT_TOKENS_MIN, 1.0), self.offer.free_bytes)
        limit_bytes = max(_REQUESTED_KV_SHARE * self.offer.free_bytes, least_bytes, self._cpu_cache_bytes)
        default_bytes = _cache_bytes_min(self.needs.context, CONTEXT_TOKENS_WANTED, 1.0)
        if default_bytes > self._spare_vram_bytes(1.0):
            return limit_bytes
        return max(limit_bytes, min(default_bytes, self.offer.usable_bytes))

    @cached_property
    def kv_bytes_reserved(self) -> int:
        """The most of its memory that an automatic KV cache ever takes for the context."""
        context = self.needs.context
        requested_bytes = int(_REQUESTED_KV_SHARE * self.memory_bytes)
        if self.offer.context_tokens is not None:
            spare_bytes = self.memory_bytes - self.needs.trunk_bytes - self.needs.expert_bytes
            return min(context.size_bytes(self.offer.context_tokens), max(requested_bytes, spare_bytes))
        return max(requested_bytes, min(self.memory_bytes, context.size_bytes(default_tokens(context))))

    @property
    def kv_bytes_useful(self) -> int:
        """The largest KV cache that requests could fill."""
        context = self.needs.context
        return _REQUESTS_MAX * context.size_bytes(context.tokens_max)

    @cached_property
    def prefixes_bytes_max(self) -> int:
        """The size up to which an automatic KV cache takes spare memory, for cached prefixes."""
        if self.offer.context_tokens is not None:
            return 0
        memory_bytes = min(self.memory_bytes, self.vram_bytes or math.inf)
        return int(min(_KV_SHARE * memory_bytes, self.kv_bytes_useful, self.fallback_bytes, self.offered_kv_bytes))

    def kv_bytes_most(self, share: float) -> int:
        """Return the most that its KV cache takes from weights for a context that the mesh has promised."""
        offer = self.offer
        if offer.kv_cache_bytes is not None:
            return offer.kv_cache_bytes
        beside_trunk_bytes = self.vram_bytes - self.needs.trunk_bytes_for(share)
        vram_bytes = max(self.default_vram_bytes, beside_trunk_bytes, self._kv_bytes_owed(share))
        fallback_bytes = self.fallback_bytes if offer.context_tokens is None else math.inf
        return int(min(self.kv_bytes_reserved, vram_bytes, fallback_bytes, self.offered_kv_bytes))

    def _kv_bytes_usual(self, tokens: int) -> int:
        """Return the most that its KV cache takes from weights of its own accord."""
        if self.offer.context_tokens is not None or self.offer.kv_cache_bytes is not None:
            return self.kv_bytes_most(self.pooled_share)
        memory_bytes = _KV_SHARE * self.memory_bytes if tokens <= CONTEXT_TOKENS_MIN else self.kv_bytes_reserved
        return int(min(memory_bytes, self.default_vram_bytes, self.fallback_bytes, self.offered_kv_bytes))

    # How many layers it can compute

    def _can_hold(self, tokens: int, share: float, kv_bytes_max: int) -> bool:
        empty = NodeMemory(0, share, self.offer.kv_cache_bytes or 0, 0)
        return holds(self.with_context(empty, tokens, share, kv_bytes_max), tokens, share, self.needs.context)

    def share_within(self, tokens: int) -> float:
        """Return the largest share of the layers for which its KV cache can be made to hold a context."""
        share = _largest_share(lambda share: self._can_hold(tokens, share, self.kv_bytes_most(share)))
        return min(share, self.pooled_share)

    def share_kept(self, tokens: int) -> float:
        """Return the share of the layers for which it keeps a context even if weights are then read from disk.

        A node that has memory for all layers does not give some away for that.
        """
        offer = self.offer
        own_tokens = offer.context_tokens or CONTEXT_TOKENS_MIN
        if not self.expert_bytes_max:
            return 0.0
        if holds(self._least_memory, tokens, 1.0, self.needs.context):
            return 1.0
        is_whole = self.has_capacity or self.expert_bytes_max >= self.needs.expert_bytes
        if is_whole or (offer.kv_cache_bytes is None and tokens > own_tokens):
            return 0.0
        kv_bytes_max = self._kv_bytes_usual(own_tokens)
        return _largest_share(lambda share: self._can_hold(tokens, share, kv_bytes_max))

    def stage(self, tokens: int) -> Stage:
        """Return its part of a pipeline that aims at a context, if peers have memory for all other layers."""
        node = self.memory(tokens)
        steps = min(_SHARE_STEPS, math.ceil(_SHARE_STEPS * node.expert_bytes / self.needs.expert_bytes))
        return Stage(min(tokens, tokens_in(node, node.layers_share, self.needs.context)), steps / _SHARE_STEPS)

    def share_in_pool(self, tokens: int) -> float:
        """Return the largest share of the layers that its GPUs hold with all their weights and a context."""

        def fits(share: float) -> bool:
            spare_bytes = self._spare_vram_bytes(share)
            if spare_bytes < (self.offer.kv_cache_bytes or 0):
                return False
            kv_bytes_max = min(spare_bytes, self.kv_bytes_most(share))
            expert_bytes = min(self.needs.expert_bytes, share * self.needs.expert_bytes + self.needs.expert_bytes_max)
            return expert_bytes <= self.expert_bytes_max and self._can_hold(tokens, share, kv_bytes_max)

        is_wanted = tokens <= (self.offer.context_tokens or tokens)
        return _largest_share(fits) if self.vram_bytes and is_wanted else 0.0

    # How it spends its memory

    @property
    def has_capacity(self) -> bool:
        """Whether ``--capacity`` decides its memory for experts."""
        return self.offer.capacity_bytes is not None or self.offer.capacity_share is not None

    def memory(self, tokens: int, *, has_all_layers: bool = False) -> NodeMemory:
        """Give it as many layers as fit with a context, or else all layers and as many experts as fit."""
        node = self._spend(max(tokens, CONTEXT_TOKENS_MIN), has_all_layers=has_all_layers)
        return node._replace(expert_bytes=min(node.expert_bytes, self.expert_bytes_max))

    def generous_memory(self, wanted_tokens: int, least_tokens: int) -> NodeMemory:
        """Give it the wanted context in all layers, unless that costs it half of its experts or the least context."""
        whole = self.memory(wanted_tokens, has_all_layers=True)
        part = self.memory(wanted_tokens)
        context = self.needs.context
        is_narrower = holds(part, least_tokens, part.layers_share, context) > holds(whole, least_tokens, 1.0, context)
        return part if is_narrower or 2 * whole.expert_bytes < part.expert_bytes else whole

    def _spend(self, tokens: int, *, has_all_layers: bool) -> NodeMemory:
        offer = self.offer
        needs = self.needs
        tokens = offer.context_tokens or tokens
        fixed_trunk_bytes = needs.trunk_bytes_for(0) if offer.maps_trunk else needs.trunk_bytes
        layers_bytes = max(0, needs.trunk_bytes - fixed_trunk_bytes)
        left_bytes = self.memory_bytes - fixed_trunk_bytes
        whole_kv_bytes = needs.context.size_bytes(tokens)
        kv_bytes_max = self._kv_bytes_usual(tokens)

        def kv_bytes_for(share: float) -> int:
            if offer.kv_cache_bytes is not None:
                return min(offer.kv_cache_bytes, int(_REQUESTED_KV_SHARE * self.memory_bytes))
            kv_share = needs.context.share_of(min(share, self.pooled_share))
            return min(kv_bytes_max, math.ceil(kv_share * whole_kv_bytes))

        def fits(share: float) -> bool:
            return share * (layers_bytes + needs.expert_bytes) + kv_bytes_for(share) <= left_bytes

        share = 1.0 if has_all_layers or self.has_capacity else _largest_share(fits)
        kv_bytes = kv_bytes_for(share)
        left_bytes -= int(share * layers_bytes)
        expert_bytes = max(0, left_bytes - kv_bytes)
        if self.has_capacity:
            expert_bytes = Capacity(offer.capacity_bytes, offer.capacity_share).resolve(needs.expert_bytes)
        left_bytes = max(0, left_bytes - min(expert_bytes, needs.expert_bytes))
        node = NodeMemory(expert_bytes, share, offer.kv_cache_bytes or 0, 0, self.pooled_share)
        node = self.with_context(node, tokens, share, min(kv_bytes, left_bytes) if self.has_capacity else kv_bytes)
        return self._with_prefixes(node, left_bytes - node.kv_bytes)

    def _with_prefixes(self, node: NodeMemory, spare_bytes: int) -> NodeMemory:
        """Give half of the spare memory to cached prefixes. The other half stays free for local models."""
        if self.offer.kv_cache_bytes is not None:
            return node
        kv_bytes = min(node.kv_bytes + spare_bytes // 2, self.prefixes_bytes_max)
        if self.vram_bytes:
            kv_bytes = int(min(kv_bytes, self._spare_vram_bytes(self.pooled_share), self.default_vram_bytes))
        return node._replace(kv_bytes=max(node.kv_bytes, kv_bytes))

    def with_context(self, node: NodeMemory, tokens: int, share: float, kv_bytes_max: int) -> NodeMemory:
        """Enlarge an automatic KV cache for a context in a share of the layers, as far as a limit allows."""
        if self.offer.kv_cache_bytes is not None:
            return node
        context = self.needs.context
        kv_share = context.share_of(min(share, self.pooled_share))
        kv_bytes = min(kv_bytes_max, math.ceil(kv_share * context.size_bytes(tokens)))
        # In a cache that is cut short, the context comes before further recurrent states.
        beside_states_bytes = kv_bytes - int(kv_share * STATES_MIN * context.state_bytes)
        even_bytes = kv_bytes * context.blocks_bytes(tokens) // max(1, context.size_bytes(tokens))
        blocks_bytes = max(even_bytes, min(math.ceil(kv_share * context.blocks_bytes(tokens)), beside_states_bytes))
        return node._replace(kv_bytes=max(node.kv_bytes, kv_bytes), blocks_bytes=max(node.blocks_bytes, blocks_bytes))

    def with_least_context(self, node: NodeMemory, share: float) -> NodeMemory:
        """Give it at least its own least context in a share of the layers, even if that displaces mapped weights."""
        tokens = self.offer.context_tokens or CONTEXT_TOKENS_MIN
        node = self.with_context(node, tokens, share, self._kv_bytes_usual(tokens))
        if self.offer.context_tokens is not None or self.offer.kv_cache_bytes is not None:
            return node
        context = self.needs.context
        least_bytes = _KV_BYTES_MIN + int(context.share_of(share) * STATES_MIN * context.state_bytes)
        least_bytes = int(min(least_bytes, self.kv_bytes_useful, self.offered_kv_bytes))
        return node._replace(kv_bytes=max(node.kv_bytes, least_bytes))

    def within_context(self, node: NodeMemory, tokens: int) -> NodeMemory:
        """Make it hold a context for its layers: with memory from its experts, and then by taking layers away.

        Routes go where the experts are, so it keeps only those of its remaining layers.
        """
        share = min(node.layers_share, self.pooled_share)
        if holds(node, tokens, share, self.needs.context):
            return node
        limit = self.share_within(tokens)
        if not limit:
            return node._replace(expert_bytes=0, layers_share=0.0)
        enlarged = self.with_context(node, tokens, min(share, limit), self.kv_bytes_most(min(share, limit)))
        expert_bytes = node.expert_bytes
        if not self.has_capacity:
            expert_bytes = max(0, expert_bytes - (enlarged.kv_bytes - node.kv_bytes))
        if limit >= share:
            return enlarged._replace(expert_bytes=expert_bytes)
        expert_bytes = min(expert_bytes, int(limit * self.needs.expert_bytes))
        return enlarged._replace(expert_bytes=expert_bytes, layers_share=limit)

    def with_gpu_experts(self, node: NodeMemory) -> NodeMemory:
        """Add the GPUs' part of the experts, if they compute as many layers as fit whole."""
        needs = self.needs
        room_bytes = self.vram_bytes - node.kv_bytes - needs.trunk_bytes_for(0)
        layers_bytes = max(0, needs.trunk_bytes - needs.trunk_bytes_for(0))
        in_layers_bytes = room_bytes * needs.expert_bytes // (layers_bytes + needs.expert_bytes)
        gpu_bytes = min(node.expert_bytes, max(0, in_layers_bytes, room_bytes - layers_bytes))
        if node.pooled_share < 1:  # Further layers would need more KV cache too.
            whole_bytes = layers_bytes + needs.expert_bytes + node.kv_bytes / node.pooled_share
            gpu_bytes = min(gpu_bytes, math.ceil((room_bytes + node.kv_bytes) / whole_bytes * needs.expert_bytes))
        return node._replace(gpu_expert_bytes=gpu_bytes)


def largest(most: int, is_possible: Callable[[int], bool]) -> int:
    """Return the largest number up to ``most`` that passes a test, or 0 if none does."""
    return bisect_left(range(1, most + 1), True, key=lambda number: not is_possible(number))


def _largest_share(fits: Callable[[float], bool]) -> float:
    """Return the largest share of the layers that fits, or 0 if none does."""
    return 1.0 if fits(1.0) else largest(_SHARE_STEPS - 1, lambda steps: fits(steps / _SHARE_STEPS)) / _SHARE_STEPS


# -- KV caches ---------------------------------------------------------------------------------------------------------


def default_tokens(context: ContextNeeds) -> int:
    """Return the default context, plus as many tokens as take the memory of two further sliding windows.

    Each conversation keeps a window of its own, so without that, a subagent would evict its agent's long prompt.
    """
    windows_bytes = 2 * context.window_tokens * context.window_token_bytes
    return CONTEXT_TOKENS_WANTED + min(CONTEXT_TOKENS_WANTED // 2, windows_bytes // max(1, context.token_bytes))


def _cache_bytes_min(context: ContextNeeds, tokens: int, share: float) -> int:
    """Return the smallest KV cache that holds a context in a share of the layers."""
    return math.ceil(context.share_of(share) * (context.blocks_bytes(tokens) + STATES_MIN * context.state_bytes))


def holds(node: NodeMemory, tokens: int, share: float, context: ContextNeeds) -> bool:
    """Return whether a node's KV cache holds a context in a share of the layers, or in its share of a pool."""
    blocks_bytes = max(node.blocks_bytes, node.kv_bytes // 2, node.kv_bytes - 4 * STATES_MAX * context.state_bytes)
    return context.blocks_bytes(tokens) <= blocks_bytes / context.share_of(min(share, node.pooled_share)) + 64


def tokens_in(node: NodeMemory, share: float, context: ContextNeeds) -> int:
    """Return the longest context that a node's KV cache `holds`."""
    return largest(context.tokens_max, lambda tokens: holds(node, tokens, share, context))
