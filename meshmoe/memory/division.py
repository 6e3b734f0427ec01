"""Divides the nodes' memory for a model. ``join``, ``plan``, ``model info``, a switch and the planner all ask here.

A model has `ModelNeeds`, which depend on the options that all nodes share. Each node makes a `MemoryOffer`, which
depends on its machine and its own options, but not on the model. `divide_memory` spends the offers in this order:

1. The least context: ``--context``, or else a small one.
2. The weights once.
3. The default context.
4. Second copies of the weights. A node that has all of them gives some of the rest to cached prefixes.

A node pays for the trunk and the KV cache only of the layers that it computes. If the memory suffices, every node pays
for all layers, because then any plan is possible. Otherwise each has a share of the layers, and they form a pipeline.

A GPU's memory adds to the RAM. The KV cache is always on the GPU, and the same order holds there: if the GPUs can hold
the weights beside a small context, the default context gets only what is left.

A further machine never takes the context below the default or ``--context``. The context is chosen first, as the best
that any of the nodes give together, and a node that cannot hold it for its layers then gets fewer layers.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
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

_KV_SHARE = 0.25
"""The share of a node's memory that the smallest context may take from weights, and cached prefixes from other uses."""

_REQUESTED_KV_SHARE = 0.5
"""The share that ``--context`` or ``--kv-cache`` may take from weights."""

_VRAM_SHARE_MIN = 0.125
"""The share of a GPU's memory that the KV cache may take even if the trunk then does not fit."""

TRUNK_SHARE_MIN = 0.5
"""A GPU is used only if this share of its layers' trunk fits. A node may have to compute all layers, and would then
copy the rest to the GPU for every token."""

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


class MemoryDivision(NamedTuple):
    """How the memory of some nodes is used, and the context that they give together."""

    nodes: tuple[NodeMemory, ...]
    context_tokens: int


# -- the mesh ----------------------------------------------------------------------------------------------------------


def divide_memory(needs: ModelNeeds, offers: Sequence[MemoryOffer], other_bytes: int = 0) -> MemoryDivision:
    """Divide the memory of a mesh's nodes, as the module's docstring describes.

    ``other_bytes`` is the memory for experts of further nodes, which make no offer.
    """
    return _mesh_of(needs, tuple(offers), other_bytes).division


def memory_on_routes(needs: ModelNeeds, offers: Sequence[MemoryOffer], other_bytes: int, share: float) -> NodeMemory:
    """Return the first node's memory, if the routes give its GPUs this share of the layers.

    `divide_memory` says which GPUs have the memory to be pooled. Whether that is faster depends on the links, so the
    routes decide it. The KV cache follows them, and the context is the same either way or longer in the pool.
    """
    mesh = _mesh_of(needs, tuple(offers), other_bytes)
    own = mesh.division.nodes[0]
    if own.pooled_share == 1 or share <= own.pooled_share:
        return own
    if share == 1:
        return mesh.unpooled.nodes[0]
    machine = mesh.machines[0]
    tokens = min(mesh.division.context_tokens, mesh.promised_tokens)
    return machine.with_context(own, tokens, share, machine.kv_bytes_most(share))


@lru_cache(maxsize=4)
def pipeline_tokens(needs: ModelNeeds, division: MemoryDivision) -> int:
    """Return the context to expect once the routes have settled, which may exceed the division's lower bound.

    If no node has all experts, each computes only a part of the layers, even if its KV cache is sized for all.
    """
    nodes = [node for node in division.nodes if node.expert_bytes]
    if not nodes or any(node.expert_bytes >= needs.expert_bytes for node in nodes):
        return division.context_tokens
    total_bytes = sum(node.expert_bytes for node in nodes)
    tokens = min(_tokens_in(node, node.expert_bytes / total_bytes, needs.context) for node in nodes)
    return max(tokens, division.context_tokens)


@lru_cache(maxsize=64)  # Every planning pass asks, and the offers change only when a node comes or goes.
def _mesh_of(needs: ModelNeeds, offers: tuple[MemoryOffer, ...], other_bytes: int) -> _Mesh:
    return _Mesh(needs, tuple(_Machine(offer, needs) for offer in offers), other_bytes)


@dataclass(frozen=True)
class _Mesh:
    """The stages of `divide_memory`, in the order in which they depend on each other.

    Each context is the longest that passes a test, and a further machine can only help to pass it.
    """

    needs: ModelNeeds
    machines: tuple[_Machine, ...]
    other_bytes: int

    @cached_property
    def wanted_tokens(self) -> int:
        """The context that is wanted. It belongs to the route, so one node's wish for more counts for the others."""
        wishes = (machine.offer.context_tokens or 0 for machine in self.machines)
        return min(max([_default_tokens(self.needs.context), *wishes]), self.needs.context.tokens_max)

    @cached_property
    def promised_tokens(self) -> int:
        """The context below which no further machine may take the mesh."""
        wishes = (machine.offer.context_tokens or CONTEXT_TOKENS_WANTED for machine in self.machines)
        return min(max(wishes, default=0), self.needs.context.tokens_max)

    @cached_property
    def least_tokens(self) -> int:
        """The context that the nodes keep even if weights are then read from disk."""
        return self._longest(lambda tokens: sum(machine.share_kept(tokens) for machine in self.machines) >= 1)

    @cached_property
    def tightest(self) -> MemoryDivision:
        """The division with the least context, which leaves the most memory to the weights."""
        return self._finish([machine.memory(self.least_tokens) for machine in self.machines], self.least_tokens)

    @cached_property
    def tokens(self) -> int:
        """The longest context beside which the weights fit, on those nodes that can hold it for their layers."""

        def is_possible(tokens: int) -> bool:
            nodes = (machine.memory(tokens) for machine in self.machines)
            return self._fits(node for node in nodes if _holds(node, tokens, node.layers_share, self.needs.context))

        return self._longest(lambda tokens: tokens <= self.least_tokens or is_possible(tokens))

    @cached_property
    def unpooled(self) -> MemoryDivision:
        """The division in which every GPU has a KV cache for all of its node's layers."""
        return self._beside_weights(self.tokens) or self.tightest

    @cached_property
    def division(self) -> MemoryDivision:
        """The result. GPUs are pooled if they hold the weights together, and no node's do so alone with the context."""
        promised = self.promised_tokens
        tokens = self._tokens_in_pool(self.machines)
        if tokens < min(_CONTEXT_TOKENS_MIN, promised) or not tokens:
            return self.unpooled
        enough = min(tokens, promised)
        if self.tokens >= enough and any(machine.share_in_pool(enough) == 1 for machine in self.machines):
            return self.unpooled
        shares = self._pooled_shares(tokens)
        # The context that the nodes have without a pool comes before the weights on the GPUs.
        tokens = max(tokens, min(self.tokens, promised))
        machines = tuple(machine.pooled(share, tokens) for machine, share in zip(self.machines, shares, strict=True))
        if any(machine.share_within(tokens) < machine.pooled_share < 1 for machine in machines):
            return self.unpooled
        return replace(self, machines=machines)._beside_weights(tokens) or self.unpooled

    def _longest(self, is_possible: Callable[[int], bool]) -> int:
        """Return the longest context, up to the wanted one, that passes a test."""
        wanted = self.wanted_tokens
        if is_possible(wanted):
            return wanted
        return _largest(self.needs.context.tokens_max, lambda tokens: tokens < wanted and is_possible(tokens))

    def _fits(self, nodes: Iterable[NodeMemory]) -> bool:
        return not missing_bytes([self.other_bytes, *(node.expert_bytes for node in nodes)], self.needs)

    def _tokens_in_pool(self, machines: Sequence[_Machine]) -> int:
        """Return the longest context that the GPUs of some machines hold beside all weights."""
        return self._longest(lambda tokens: sum(machine.share_in_pool(tokens) for machine in machines) >= 1)

    def _pooled_shares(self, tokens: int) -> list[float]:
        """Return each node's `NodeMemory.pooled_share`. The smallest GPUs stay out if the others hold that context."""
        shares = [machine.share_in_pool(tokens) for machine in self.machines]
        smallest = max(one for one in shares if sum(share for share in shares if share >= one) >= 1)
        total = math.fsum(share for share in shares if share >= smallest)
        return [share / total if share >= smallest else 1.0 for share in shares]

    def _beside_weights(self, tokens: int) -> MemoryDivision | None:
        """Return the most generous division with at least this context in which the weights fit, if there is one."""
        generous = [machine.generous_memory(self.wanted_tokens, tokens) for machine in self.machines]
        frugal = [machine.memory(tokens) for machine in self.machines]
        divisions = (self._finish(nodes, tokens) for nodes in (generous, frugal))
        return next((division for division in divisions if self._fits(division.nodes)), None)

    def _finish(self, nodes: Sequence[NodeMemory], tokens: int) -> MemoryDivision:
        """Make sure that the nodes' routes have a context, and give their GPUs' remaining memory to experts."""
        shares = self._computed_shares(nodes, [machine.pooled_share for machine in self.machines])
        nodes = list(map(_Machine.with_least_context, self.machines, nodes, shares))
        if self._has_bottleneck(nodes, shares, tokens):
            nodes, shares = self._without_bottlenecks(nodes, tokens)
        if tokens >= self.promised_tokens:
            tokens = max(tokens, self._cached_tokens(nodes, shares))
        return MemoryDivision(tuple(map(_Machine.with_gpu_experts, self.machines, nodes)), tokens)

    def _computed_shares(self, nodes: Sequence[NodeMemory], limits: Sequence[float]) -> list[float]:
        """Return the share of the layers that each node may have to compute, up to its limit.

        If the weights do not fit, each node takes on more layers than it has memory for.
        """
        pairs = list(zip(nodes, limits, strict=True))
        if self._fits(nodes):
            return [min(node.layers_share if node.expert_bytes else 1.0, limit) for node, limit in pairs]
        shares = list(limits)
        left_share = 1 - self.other_bytes / self.needs.expert_bytes
        left_bytes = sum(node.expert_bytes for node in nodes)
        computing = (at for at, node in enumerate(nodes) if node.expert_bytes)
        # The nodes that reach their limits first leave the rest to the others.
        for at in sorted(computing, key=lambda at: limits[at] / nodes[at].expert_bytes):
            share = min(limits[at], left_share * nodes[at].expert_bytes / left_bytes)
            shares[at] = min(limits[at], max(round(share, 6), nodes[at].layers_share))
            left_share -= share
            left_bytes -= nodes[at].expert_bytes
        return shares

    def _has_bottleneck(self, nodes: Sequence[NodeMemory], shares: Sequence[float], tokens: int) -> bool:
        """Return whether a route could pass through a node whose KV cache is too small for the context.

        That does no harm if the other nodes all have it for all layers, because they then need no route.
        """
        context = self.needs.context
        pairs = [(node, share) for node, share in zip(nodes, shares, strict=True) if node.expert_bytes]
        holding = [node for node, share in pairs if _holds(node, tokens, share, context)]
        need_no_route = all(node.pooled_share == 1 and _holds(node, tokens, 1.0, context) for node in holding)
        return len(holding) < len(pairs) and not (holding and need_no_route)

    def _without_bottlenecks(self, nodes: Sequence[NodeMemory], tokens: int) -> tuple[list[NodeMemory], list[float]]:
        """Give every node the context for its layers, or else fewer layers. Also returns their `_computed_shares`."""
        nodes = [machine.within_context(node, tokens) for machine, node in zip(self.machines, nodes, strict=True)]
        limits = [
            max(machine.share_within(tokens), min(node.layers_share, node.pooled_share))
            for machine, node in zip(self.machines, nodes, strict=True)
        ]
        shares = self._computed_shares(nodes, limits)
        enlarged = [
            machine.with_context(node, tokens, share, machine.kv_bytes_most(share)) if node.expert_bytes else node
            for machine, node, share in zip(self.machines, nodes, shares, strict=True)
        ]
        return enlarged, shares

    def _cached_tokens(self, nodes: Sequence[NodeMemory], shares: Sequence[float]) -> int:
        """Return the context that the KV caches hold, including their memory for cached prefixes.

        It is that of the pool, or else that of the best node that has the whole model, or else that of all nodes.
        """
        tokens = {node: _tokens_in(node, share, self.needs.context) for node, share in zip(nodes, shares, strict=True)}
        if pooled := [tokens[node] for node in nodes if node.pooled_share < 1]:
            return min(pooled)
        if complete := [tokens[node] for node in nodes if node.expert_bytes >= self.needs.expert_bytes]:
            return max(complete)
        return min((tokens[node] for node in nodes if node.expert_bytes), default=0)


# -- one node ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class _Machine:
    """What one node can do with its memory, whatever the others have.

    Attributes:
        offer: Its memory and options.
        needs: The model.
        pooled_share: See `NodeMemory`.
        pooled_tokens: The context that its GPUs must hold in a pool, even if that displaces weights.
    """

    offer: MemoryOffer
    needs: ModelNeeds
    pooled_share: float = 1.0
    pooled_tokens: int = 0

    def pooled(self, share: float, tokens: int) -> _Machine:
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
        return _Machine(self.offer, self.needs)._spend(_CONTEXT_TOKENS_MIN, has_all_layers=False).expert_bytes

    @cached_property
    def _least_memory(self) -> NodeMemory:
        """Its memory with its least context in all layers."""
        return self.with_least_context(self.memory(_CONTEXT_TOKENS_MIN), 1.0)

    # How large its KV cache may be

    def _spare_vram_bytes(self, share: float) -> int:
        """Return the VRAM beside all weights of a share of the layers. It is negative if they do not fit."""
        return self.vram_bytes - self.needs.trunk_bytes_for(share) - int(share * self.needs.expert_bytes)

    @cached_property
    def _default_vram_bytes(self) -> float:
        """The VRAM that the default context may take: what the weights leave, if they fit beside a small context."""
        if not self.vram_bytes:
            return math.inf
        context = self.needs.context
        spare_bytes = self._spare_vram_bytes(self.pooled_share)
        if self.pooled_share < 1:
            return max(spare_bytes, _cache_bytes_min(context, self.pooled_tokens, self.pooled_share))
        if spare_bytes >= context.size_bytes(_CONTEXT_TOKENS_MIN):
            return spare_bytes
        return max(_REQUESTED_KV_SHARE * (self.vram_bytes - self.needs.trunk_bytes), _VRAM_SHARE_MIN * self.vram_bytes)

    @cached_property
    def _fallback_bytes(self) -> float:
        """The limit for a KV cache that the user has not asked for, because it moves to RAM if the GPU fails."""
        return _REQUESTED_KV_SHARE * self.offer.free_bytes if self.vram_bytes else math.inf

    @cached_property
    def kv_bytes_reserved(self) -> int:
        """The most of its memory that an automatic KV cache ever takes for the context."""
        context = self.needs.context
        requested_bytes = int(_REQUESTED_KV_SHARE * self.memory_bytes)
        if self.offer.context_tokens is not None:
            return min(context.size_bytes(self.offer.context_tokens), requested_bytes)
        return max(requested_bytes, min(self.memory_bytes, context.size_bytes(_default_tokens(context))))

    @cached_property
    def prefixes_bytes_max(self) -> int:
        """The size up to which an automatic KV cache takes spare memory, for cached prefixes."""
        if self.offer.context_tokens is not None:
            return 0
        memory_bytes = min(self.memory_bytes, self.vram_bytes or math.inf)
        return int(min(_KV_SHARE * memory_bytes, _kv_bytes_useful(self.needs.context), self._fallback_bytes))

    def kv_bytes_most(self, share: float) -> int:
        """Return the most that its KV cache takes from weights for a context that the mesh has promised."""
        offer = self.offer
        if offer.kv_cache_bytes is not None:
            return offer.kv_cache_bytes
        beside_trunk_bytes = max(self._default_vram_bytes, self.vram_bytes - self.needs.trunk_bytes_for(share))
        fallback_bytes = self._fallback_bytes if offer.context_tokens is None else math.inf
        return int(min(self.kv_bytes_reserved, beside_trunk_bytes, fallback_bytes))

    def _kv_bytes_usual(self, tokens: int) -> int:
        """Return the most that its KV cache takes from weights of its own accord."""
        if self.offer.context_tokens is not None or self.offer.kv_cache_bytes is not None:
            return self.kv_bytes_most(self.pooled_share)
        memory_bytes = _KV_SHARE * self.memory_bytes if tokens <= _CONTEXT_TOKENS_MIN else self.kv_bytes_reserved
        return int(min(memory_bytes, self._default_vram_bytes, self._fallback_bytes))

    # How many layers it can compute

    def _can_hold(self, tokens: int, share: float, kv_bytes_max: int) -> bool:
        empty = NodeMemory(0, share, self.offer.kv_cache_bytes or 0, 0)
        return _holds(self.with_context(empty, tokens, share, kv_bytes_max), tokens, share, self.needs.context)

    def share_within(self, tokens: int) -> float:
        """Return the largest share of the layers for which its KV cache can be made to hold a context."""
        share = _largest_share(lambda share: self._can_hold(tokens, share, self.kv_bytes_most(share)))
        return min(share, self.pooled_share)

    def share_kept(self, tokens: int) -> float:
        """Return the share of the layers for which it keeps a context even if weights are then read from disk.

        A node that has memory for all layers does not give some away for that.
        """
        offer = self.offer
        own_tokens = offer.context_tokens or _CONTEXT_TOKENS_MIN
        if not self.expert_bytes_max:
            return 0.0
        if _holds(self._least_memory, tokens, 1.0, self.needs.context):
            return 1.0
        is_whole = self._has_capacity or self.expert_bytes_max >= self.needs.expert_bytes
        if is_whole or (offer.kv_cache_bytes is None and tokens > own_tokens):
            return 0.0
        kv_bytes_max = self._kv_bytes_usual(own_tokens)
        return _largest_share(lambda share: self._can_hold(tokens, share, kv_bytes_max))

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
    def _has_capacity(self) -> bool:
        return self.offer.capacity_bytes is not None or self.offer.capacity_share is not None

    def memory(self, tokens: int, *, has_all_layers: bool = False) -> NodeMemory:
        """Give it as many layers as fit with a context, or else all layers and as many experts as fit."""
        node = self._spend(max(tokens, _CONTEXT_TOKENS_MIN), has_all_layers=has_all_layers)
        return node._replace(expert_bytes=min(node.expert_bytes, self.expert_bytes_max))

    def generous_memory(self, wanted_tokens: int, least_tokens: int) -> NodeMemory:
        """Give it the wanted context in all layers, unless that costs it half of its experts or the least context."""
        whole = self.memory(wanted_tokens, has_all_layers=True)
        part = self.memory(wanted_tokens)
        context = self.needs.context
        is_narrower = _holds(part, least_tokens, part.layers_share, context) > _holds(whole, least_tokens, 1.0, context)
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

        share = 1.0 if has_all_layers or self._has_capacity else _largest_share(fits)
        kv_bytes = kv_bytes_for(share)
        left_bytes -= int(share * layers_bytes)
        expert_bytes = max(0, left_bytes - kv_bytes)
        if self._has_capacity:
            expert_bytes = Capacity(offer.capacity_bytes, offer.capacity_share).resolve(needs.expert_bytes)
        left_bytes = max(0, left_bytes - min(expert_bytes, needs.expert_bytes))
        node = NodeMemory(expert_bytes, share, offer.kv_cache_bytes or 0, 0, self.pooled_share)
        node = self.with_context(node, tokens, share, min(kv_bytes, left_bytes) if self._has_capacity else kv_bytes)
        return self._with_prefixes(node, left_bytes - node.kv_bytes)

    def _with_prefixes(self, node: NodeMemory, spare_bytes: int) -> NodeMemory:
        """Give half of the spare memory to cached prefixes. The other half stays free for local models."""
        if self.offer.kv_cache_bytes is not None:
            return node
        kv_bytes = min(node.kv_bytes + spare_bytes // 2, self.prefixes_bytes_max)
        if self.vram_bytes:
            kv_bytes = int(min(kv_bytes, self._spare_vram_bytes(self.pooled_share), self._default_vram_bytes))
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
        tokens = self.offer.context_tokens or _CONTEXT_TOKENS_MIN
        node = self.with_context(node, tokens, share, self._kv_bytes_usual(tokens))
        if self.offer.context_tokens is not None or self.offer.kv_cache_bytes is not None:
            return node
        context = self.needs.context
        least_bytes = _KV_BYTES_MIN + int(context.share_of(share) * STATES_MIN * context.state_bytes)
        return node._replace(kv_bytes=max(node.kv_bytes, min(least_bytes, _kv_bytes_useful(context))))

    def within_context(self, node: NodeMemory, tokens: int) -> NodeMemory:
        """Make it hold a context for its layers: with memory from its experts, and then by taking layers away.

        Routes go where the experts are, so it keeps only those of its remaining layers.
        """
        share = min(node.layers_share, self.pooled_share)
        if _holds(node, tokens, share, self.needs.context):
            return node
        limit = self.share_within(tokens)
        if not limit:
            return node._replace(expert_bytes=0, layers_share=0.0)
        enlarged = self.with_context(node, tokens, min(share, limit), self.kv_bytes_most(min(share, limit)))
        expert_bytes = node.expert_bytes
        if not self._has_capacity:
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


def _largest(most: int, is_possible: Callable[[int], bool]) -> int:
    """Return the largest number up to ``most`` that passes a test, or 0 if none does."""
    return bisect_left(range(1, most + 1), True, key=lambda number: not is_possible(number))


def _largest_share(fits: Callable[[float], bool]) -> float:
    """Return the largest share of the layers that fits, or 0 if none does."""
    return 1.0 if fits(1.0) else _largest(_SHARE_STEPS - 1, lambda steps: fits(steps / _SHARE_STEPS)) / _SHARE_STEPS


# -- KV caches ---------------------------------------------------------------------------------------------------------


def _default_tokens(context: ContextNeeds) -> int:
    """Return the default context, plus as many tokens as take the memory of two further sliding windows.

    Each conversation keeps a window of its own, so without that, a subagent would evict its agent's long prompt.
    """
    windows_bytes = 2 * context.window_tokens * context.window_token_bytes
    return CONTEXT_TOKENS_WANTED + min(CONTEXT_TOKENS_WANTED // 2, windows_bytes // max(1, context.token_bytes))


def _kv_bytes_useful(context: ContextNeeds) -> int:
    return _REQUESTS_MAX * context.size_bytes(context.tokens_max)


def _cache_bytes_min(context: ContextNeeds, tokens: int, share: float) -> int:
    """Return the smallest KV cache that holds a context in a share of the layers."""
    return math.ceil(context.share_of(share) * (context.blocks_bytes(tokens) + STATES_MIN * context.state_bytes))


def _holds(node: NodeMemory, tokens: int, share: float, context: ContextNeeds) -> bool:
    """Return whether a node's KV cache holds a context in a share of the layers, or in its share of a pool."""
    blocks_bytes = max(node.blocks_bytes, node.kv_bytes // 2, node.kv_bytes - 4 * STATES_MAX * context.state_bytes)
    return context.blocks_bytes(tokens) <= blocks_bytes / context.share_of(min(share, node.pooled_share)) + 64


def _tokens_in(node: NodeMemory, share: float, context: ContextNeeds) -> int:
    return _largest(context.tokens_max, lambda tokens: _holds(node, tokens, share, context))


# -- whether a model fits ----------------------------------------------------------------------------------------------


def kv_bytes_reserved(offer: MemoryOffer, needs: ModelNeeds) -> int:
    """Return the address space for a node's KV cache. Whichever nodes join or fail, it needs no more than that."""
    (alone,) = divide_memory(needs, [offer]).nodes
    if offer.kv_cache_bytes is not None:
        return alone.kv_bytes
    whole_bytes = needs.context.size_bytes(needs.context.tokens_max)
    machine = _Machine(offer, needs)
    return max(alone.kv_bytes, min(whole_bytes, machine.kv_bytes_reserved), machine.prefixes_bytes_max)


def usable_offer(offer: MemoryOffer, needs: ModelNeeds) -> MemoryOffer:
    """Return an offer with only those GPUs that the node would use for a model that it has not loaded.

    They must not be more than `ModelNeeds.gpus_max`, and must hold `TRUNK_SHARE_MIN` of the trunk with the KV cache.
    """
    if needs.gpus_max == 0:
        return offer.without_gpus()
    if not offer.vram_bytes:  # It has no GPU, or reports only what that adds.
        return offer
    if needs.gpus_max == 1:
        offer = offer.with_largest_gpu()
    (alone,) = divide_memory(needs, [offer]).nodes
    is_large_enough = offer.vram_bytes >= needs.trunk_bytes_for(TRUNK_SHARE_MIN) + alone.kv_bytes
    return offer if is_large_enough else offer.without_gpus()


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
    return _Machine(offer, needs).expert_bytes_max


def holds_whole_model(offer: MemoryOffer, needs: ModelNeeds) -> bool:
    """Return whether a node alone has memory for all weights and the context that is wanted."""
    own = _Machine(offer, needs).memory(_default_tokens(needs.context), has_all_layers=True)
    return own.expert_bytes >= needs.expert_bytes


def holdable_bytes(offer: MemoryOffer, needs: ModelNeeds, peers: Sequence[MemoryOffer] = ()) -> int:
    """Return how much of `ModelNeeds.expert_bytes` a node can hold. Compact experts count at their expanded size.

    ``peers`` are the other nodes' offers, whose contexts it may have to hold for its layers too.

    Raises:
        CapacityError: The node could not take part in serving the model.
    """
    offer, *others = (usable_offer(one, needs) for one in (offer, *peers))
    if not offer.maps_trunk or needs.head_bytes is None:
        require_trunk(needs, offer.free_bytes)
    memory_bytes = expert_memory_bytes(offer, needs)
    if memory_bytes < needs.expert_bytes_max:
        raise CapacityError(
            f"a capacity of {format_size(memory_bytes)} is too small for one of its experts "
            f"({format_size(needs.expert_bytes_max)}): stop this node, or give it more with --capacity"
        )
    if others:
        mesh = _mesh_of(needs, (offer, *others), 0)
        memory_bytes = max(mesh.tightest.nodes[0].expert_bytes, mesh.division.nodes[0].expert_bytes)
    percent = needs.compact_percent if offer.gpu_bytes is None else 100
    return min(needs.expert_bytes, memory_bytes * 100 // percent)


def missing_bytes(holdable: Iterable[int], needs: ModelNeeds) -> int:
    """Return how much of the experts some nodes cannot hold, given their `holdable_bytes`. Experts are not split."""
    sizes = list(holdable)
    if any(size >= needs.expert_bytes for size in sizes):
        return 0
    return max(0, needs.expert_bytes - sum(size - size % needs.expert_bytes_max for size in sizes))
