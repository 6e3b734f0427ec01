"""Divides the nodes' memory for a model. ``join``, ``plan``, ``show``, a switch and the planner all ask here.

A model has `ModelNeeds`, which depend on the options that all nodes share. Each node makes a `MemoryOffer`, which
depends on its machine and its own options, but not on the model. `divide_memory` spends the offers in this order:

1. The least context: ``--context``, or else a small one.
2. The weights once.
3. The default context.
4. Second copies of the weights. A node that has all of them gives some of the rest to cached prefixes.

A node pays for the trunk and the KV cache only of the layers that it computes. If the memory suffices, every node pays
for all layers, because then any plan is possible. Otherwise each has a share of the layers, and they form a pipeline.

A GPU's memory adds to the RAM. The KV cache is always on the GPU, where the default context comes before experts. A
node decides on its GPU before it knows its mesh. So it uses one only if that holds as much of the default context as
the node would without it, both alone and as a stage of any pipeline (`usable_offer`).

A further machine never takes the context below the default or ``--context``. The context is chosen first, as the best
that any of the nodes give together, and a node that cannot hold it for its layers then gets fewer layers.

`memory_limits` returns the rule that limits each number.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from typing import NamedTuple

from meshmoe.core.errors import CapacityError
from meshmoe.core.units import format_size
from meshmoe.memory.limits import MemoryLimits, limits_of
from meshmoe.memory.machine import (
    CONTEXT_TOKENS_MIN,
    CONTEXT_TOKENS_WANTED,
    Machine,
    NodeMemory,
    Stage,
    default_tokens,
    holds,
    largest,
    tokens_in,
)
from meshmoe.memory.needs import MemoryOffer, ModelNeeds

MEMORY_SHARE = 0.8
"""The share of its memory that a node is assumed to give to weights if it makes no offer."""

TRUNK_SHARE_MIN = 0.5
"""A GPU is used only if this share of its layers' trunk fits. A node may have to compute all layers, and would then
copy the rest to the GPU for every token."""

_ADVISED_STEP_TOKENS = 1024
"""An advised context is a multiple of this."""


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


def memory_limits(needs: ModelNeeds, offers: Sequence[MemoryOffer]) -> MemoryLimits:
    """Return the rule that limits each number of `divide_memory`, for the first node."""
    mesh = _mesh_of(needs, tuple(offers), 0)
    return limits_of(mesh.machines, mesh.division.nodes, mesh.division.context_tokens, mesh.promised_tokens)


def memory_on_routes(needs: ModelNeeds, offers: Sequence[MemoryOffer], share: float) -> NodeMemory:
    """Return the first node's memory, if the routes give its GPUs this share of the layers.

    `divide_memory` says which GPUs have the memory to be pooled. Whether that is faster depends on the links, so the
    routes decide it. The KV cache follows them, and the context is the same either way or longer in the pool.
    """
    mesh = _mesh_of(needs, tuple(offers), 0)
    own = mesh.division.nodes[0]
    if own.pooled_share == 1 or share <= own.pooled_share:
        return own
    if share == 1:
        return mesh.unpooled.nodes[0]
    machine = mesh.machines[0]
    tokens = min(mesh.division.context_tokens, mesh.promised_tokens)
    return machine.with_context(own, tokens, share, machine.kv_bytes_most(share))


def expected_tokens(needs: ModelNeeds, offers: Sequence[MemoryOffer]) -> int:
    """Return the context to expect once the routes have settled, which may exceed the division's lower bound."""
    return _pipeline_tokens(needs, divide_memory(needs, offers))


@lru_cache(maxsize=4)
def _pipeline_tokens(needs: ModelNeeds, division: MemoryDivision) -> int:
    """If no node has all experts, each computes only a part of the layers, even if its KV cache is sized for all."""
    nodes = [node for node in division.nodes if node.expert_bytes]
    if not nodes or any(node.expert_bytes >= needs.expert_bytes for node in nodes):
        return division.context_tokens
    total_bytes = sum(node.expert_bytes for node in nodes)
    tokens = min(tokens_in(node, node.expert_bytes / total_bytes, needs.context) for node in nodes)
    return max(tokens, division.context_tokens)


@lru_cache(maxsize=64)  # Every planning pass asks, and the offers change only when a node comes or goes.
def _mesh_of(needs: ModelNeeds, offers: tuple[MemoryOffer, ...], other_bytes: int) -> _Mesh:
    return _Mesh(needs, tuple(_machine_of(offer, needs) for offer in offers), other_bytes)


@lru_cache(maxsize=64)
def _machine_of(offer: MemoryOffer, needs: ModelNeeds) -> Machine:
    """Return what a node can do with its memory."""
    if offer.gpu_bytes is None or offer.kv_cache_bytes is not None:
        return Machine(offer, needs)
    # The engine decides on its GPUs before the node's other options are known, and must come to the same result.
    plain = MemoryOffer(offer.free_bytes, context_tokens=offer.context_tokens, maps_trunk=True)
    alone = _Mesh(needs, (Machine(plain, needs),), 0)
    tokens = alone.promised_tokens
    whole = Stage(min(tokens, alone.division.context_tokens), 1.0)
    return Machine(offer, needs, cpu_stages=(whole, alone.machines[0].stage(tokens)))


@dataclass(frozen=True)
class _Mesh:
    """The stages of `divide_memory`, in the order in which they depend on each other.

    Each context is the longest that passes a test, and a further machine can only help to pass it.
    """

    needs: ModelNeeds
    machines: tuple[Machine, ...]
    other_bytes: int

    @cached_property
    def wanted_tokens(self) -> int:
        """The context that is wanted. It belongs to the route, so one node's wish for more counts for the others."""
        wishes = (machine.offer.context_tokens or 0 for machine in self.machines)
        return min(max([default_tokens(self.needs.context), *wishes]), self.needs.context.tokens_max)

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

        def memory(machine: Machine, tokens: int) -> NodeMemory:
            node = machine.memory(tokens)
            # Without its GPU, it would have held the context for some layers.
            gives_way = machine.vram_bytes and tokens <= self.promised_tokens
            return machine.within_context(node, tokens) if gives_way else node

        def is_possible(tokens: int) -> bool:
            nodes = (memory(machine, tokens) for machine in self.machines)
            return self._fits(node for node in nodes if holds(node, tokens, node.layers_share, self.needs.context))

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
        if tokens < min(CONTEXT_TOKENS_MIN, promised) or not tokens:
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
        return largest(self.needs.context.tokens_max, lambda tokens: tokens < wanted and is_possible(tokens))

    def _fits(self, nodes: Iterable[NodeMemory]) -> bool:
        return not missing_bytes([self.other_bytes, *(node.expert_bytes for node in nodes)], self.needs)

    def _tokens_in_pool(self, machines: Sequence[Machine]) -> int:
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
        nodes = list(map(Machine.with_least_context, self.machines, nodes, shares))
        if self._has_bottleneck(nodes, shares, tokens):
            nodes, shares = self._without_bottlenecks(nodes, tokens)
        if tokens >= self.promised_tokens:
            tokens = max(tokens, self._cached_tokens(nodes, shares))
        return MemoryDivision(tuple(map(Machine.with_gpu_experts, self.machines, nodes)), tokens)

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

        That does no harm if the other nodes all have it for all layers, because they then need no route. But a GPU
        that is too small for the default context would take that from its own node's requests.
        """
        context = self.needs.context
        least_tokens = min(tokens, self.promised_tokens, CONTEXT_TOKENS_WANTED)
        for machine, node, share in zip(self.machines, nodes, shares, strict=True):
            is_automatic = machine.offer.context_tokens is None and machine.offer.kv_cache_bytes is None
            if machine.vram_bytes and is_automatic and not holds(node, least_tokens, share, context):
                return True
        pairs = [(node, share) for node, share in zip(nodes, shares, strict=True) if node.expert_bytes]
        holding = [node for node, share in pairs if holds(node, tokens, share, context)]
        need_no_route = all(node.pooled_share == 1 and holds(node, tokens, 1.0, context) for node in holding)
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
        tokens = {node: tokens_in(node, share, self.needs.context) for node, share in zip(nodes, shares, strict=True)}
        if pooled := [tokens[node] for node in nodes if node.pooled_share < 1]:
            return min(pooled)
        if complete := [tokens[node] for node in nodes if node.expert_bytes >= self.needs.expert_bytes]:
            return max(complete)
        return min((tokens[node] for node in nodes if node.expert_bytes), default=0)


# -- whether a model fits ----------------------------------------------------------------------------------------------


def kv_bytes_reserved(offer: MemoryOffer, needs: ModelNeeds) -> int:
    """Return the address space for a node's KV cache. Whichever nodes join or fail, it needs no more than that."""
    (alone,) = divide_memory(needs, [offer]).nodes
    if offer.kv_cache_bytes is not None:
        return alone.kv_bytes
    whole_bytes = needs.context.size_bytes(needs.context.tokens_max)
    machine = _machine_of(offer, needs)
    return max(alone.kv_bytes, min(whole_bytes, machine.kv_bytes_reserved), machine.prefixes_bytes_max)


def usable_offer(offer: MemoryOffer, needs: ModelNeeds) -> MemoryOffer:
    """Return an offer with only those GPUs that the node would use for a model that it has not loaded.

    They must not be more than `ModelNeeds.gpus_max`, must hold `TRUNK_SHARE_MIN` of the trunk with the KV cache, and
    must not cause a `context_loss`.
    """
    if needs.gpus_max == 0:
        return offer.without_gpus()
    if not offer.vram_bytes:  # It has no GPU, or reports only what that adds.
        return offer
    if needs.gpus_max == 1:
        offer = offer.with_largest_gpu()
    (alone,) = divide_memory(needs, [offer]).nodes
    is_large_enough = offer.vram_bytes >= needs.trunk_bytes_for(TRUNK_SHARE_MIN) + alone.kv_bytes
    return offer if is_large_enough and not context_loss(offer, needs) else offer.without_gpus()


def context_loss(offer: MemoryOffer, needs: ModelNeeds) -> str:
    """Describe how a node's GPUs would take its context below the default or ``--context``. Empty if they would not."""
    machine = _machine_of(offer, needs)
    if not machine.lost_tokens:
        return ""
    tokens = machine.gpu_tokens_max(1.0)
    loss = f"it is too small for a context of {machine.lost_tokens:,} tokens beside the model's trunk"
    advised_tokens = tokens - tokens % _ADVISED_STEP_TOKENS
    return f"{loss} (it is used with --context {advised_tokens} or less)" if advised_tokens else loss


def context_refusal(offer: MemoryOffer, needs: ModelNeeds, tokens: int, advice: str) -> CapacityError | None:
    """Return the error for a node whose ``--context`` exceeds so many tokens, or None if it holds.

    ``advice`` says how the node would get more memory.
    """
    if offer.context_tokens is None or tokens >= min(offer.context_tokens, needs.context.tokens_max):
        return None
    advice = advice if offer.kv_cache_bytes is None else "omit --kv-cache"
    return CapacityError(
        f"there is capacity for a context of {tokens:,} tokens, but --context asks for "
        f"{offer.context_tokens:,}: lower --context, or {advice}"
    )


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
    return _machine_of(offer, needs).expert_bytes_max


def holds_whole_model(offer: MemoryOffer, needs: ModelNeeds) -> bool:
    """Return whether a node alone has memory for all weights and the context that is wanted."""
    own = _machine_of(offer, needs).memory(default_tokens(needs.context), has_all_layers=True)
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
