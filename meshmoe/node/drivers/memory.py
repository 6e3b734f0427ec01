"""Sizes this node's KV cache by `meshmoe.memory.division.divide_memory`, whose answer changes as nodes come and go.

The planner asks the same function for the experts' part of the memory.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import trio

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.system import system
from meshmoe.engine.engine import Engine
from meshmoe.engine.kvcache.layout import layer_mask
from meshmoe.engine.kvcache.remote import local_layers
from meshmoe.memory.division import NodeMemory, divide_memory
from meshmoe.memory.needs import MemoryOffer, ModelNeeds
from meshmoe.node.cluster.peers import Peers

_INTERVAL_S = 0.5
"""The shortest interval between two divisions."""

_RETRY_S = 60.0
"""How often a GPU's KV cache tries to grow to its part, which another program may have occupied."""

_SETTLED_S = 2.0
"""Weights have stopped moving when no node's experts have changed for this long."""


async def release_buffers(peers: Peers) -> None:
    """Return freed memory to the system whenever weights have stopped moving. Works until cancelled.

    The allocator would otherwise keep the buffers in which they were packed or sent.
    """
    version = None
    while True:
        while version == peers.view.holders_version:
            await peers.wait_changed()
        while version != peers.view.holders_version:
            version = peers.view.holders_version
            await trio.sleep(_SETTLED_S)
        await trio.to_thread.run_sync(system.release_free_memory)


class MemoryDriver:
    """Keeps the KV cache at its part of the memory. Use it only on the trio thread.

    Attributes:
        offer: The memory that this node had for the model at its start.
    """

    def __init__(
        self, offer: MemoryOffer, needs: ModelNeeds, engine: Engine, peers: Peers, pinned_bytes: Callable[[], int]
    ) -> None:
        """``pinned_bytes`` returns the size of the planned experts that the operating system could not page out."""
        self.offer = offer
        self._needs = needs
        self._engine = engine
        self._peers = peers
        self._pinned_bytes = pinned_bytes
        self._applied: NodeMemory | None = None
        self._applied_s = 0.0
        self._inputs: object = None
        self._divided: NodeMemory | None = None

    async def run(self) -> None:
        """Work until cancelled."""
        while True:
            with trio.move_on_after(_RETRY_S):
                await self._peers.wait_changed()
            with suppress(MeshmoeError):  # The node is overloaded or stopping, and the next change tries again.
                await self.update()
            await trio.sleep(_INTERVAL_S)

    async def update(self) -> None:
        """Resize the KV cache if its part has changed. Raises `MeshmoeError` if the compute thread is overloaded.

        It shrinks only once experts need the memory, so that long requests and standby copies outlast a failure.
        """
        if self.offer.kv_cache_bytes is not None:
            return
        own = self._own_part()
        applied = self._applied
        if own.pooled_share < 1 and self._routed_share() == 1:
            (own,) = divide_memory(self._needs, [self.offer]).nodes
        stays = applied is not None and own.kv_bytes < applied.kv_bytes and not self._is_needed(own, applied)
        if (own != applied and not stays) or self._should_retry(own):
            await self._engine.resize_kv_cache(own.kv_bytes, own.blocks_bytes)
            # Running requests keep their blocks, and the cache then shrinks further at a later change.
            self._applied = own if self._engine.backend.blocks.budget_bytes <= own.kv_bytes else applied
            self._applied_s = trio.current_time()

    def _should_retry(self, own: NodeMemory) -> bool:
        """Return whether a GPU's KV cache is smaller than its part, and has not tried to grow lately."""
        backend = self._engine.backend
        is_short = backend.gpu is not None and backend.kv_cache_bytes < own.kv_bytes
        return is_short and trio.current_time() - self._applied_s >= _RETRY_S

    def _is_needed(self, smaller: NodeMemory, applied: NodeMemory) -> bool:
        """Return whether experts need the memory that a smaller KV cache would free, in RAM or on GPUs."""
        if smaller.pooled_share < 1 and self._has_routes_of(smaller):
            return True
        holds_all_again = applied.pooled_share < 1 and smaller.gpu_expert_bytes >= self._needs.expert_bytes
        if holds_all_again and not self._engine.backend.blocks.used_bytes:
            return True
        return self._pinned_bytes() > applied.expert_bytes

    def _has_routes_of(self, own: NodeMemory) -> bool:
        """Return whether the routes give this node's GPUs about as many layers as its KV cache would have, or fewer."""
        routed_share = self._routed_share()
        # A loop can have most of the KV cache, and the tolerance of one layer would then allow any route.
        return routed_share < 1 and routed_share <= own.pooled_share + self._needs.context.layer_share

    def _routed_share(self) -> float:
        """Return the share of the layers that the routes give to this node's GPUs.

        GPUs with spare memory also keep the experts of further layers, so the node's own route counts if it has fewer.
        """
        backend = self._engine.backend
        shares = backend.routes.gpu_shares or (1.0,)
        count = len(backend.sizes.moe)
        own_layers = local_layers(backend.pipelines) & layer_mask(0, count)
        return min(sum(share > 0 for share in shares) / len(shares), own_layers.bit_count() / count)

    def _own_part(self) -> NodeMemory:
        infos = [view.info for name, view in self._peers.serving().items() if name != self._peers.node and view.info]
        offers = [self.offer, *(info.memory for info in infos if info.memory is not None)]
        other_bytes = sum(info.capacity_bytes for info in infos if info.memory is None)
        if self._divided is None or self._inputs != (offers, other_bytes):
            self._inputs = offers, other_bytes
            self._divided = divide_memory(self._needs, offers, other_bytes).nodes[0]
        return self._divided
