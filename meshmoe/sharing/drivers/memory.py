"""Sizes every model's KV cache by `divide_memory`, whose answer for a shared one changes as nodes come and go.

The planner asks the same function for the experts' part of the memory. This driver decides only when to resize.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress

import trio

from meshmoe.core.errors import CapacityError, MeshmoeError
from meshmoe.core.resources import is_memory_limited
from meshmoe.core.system import system
from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.engine import Engine
from meshmoe.engine.kvcache.layout import layer_mask
from meshmoe.engine.kvcache.remote import local_layers
from meshmoe.memory.division import (
    context_refusal,
    divide_memory,
    expected_tokens,
    memory_limits,
    memory_on_routes,
    usable_offer,
)
from meshmoe.memory.machine import NodeMemory
from meshmoe.memory.needs import MemoryOffer, ModelNeeds
from meshmoe.network.peers import Peers
from meshmoe.status.schema import MemoryStatus
from meshmoe.tasks import next_beat

_INTERVAL_S = 0.5
"""The shortest interval between two divisions."""

_RETRY_S = 60.0
"""How often a GPU's KV cache tries to grow to its part, which another program may have occupied."""

_KEPT_SHARE = 0.25
_KEPT_TOKENS = 4096
"""A KV cache that gives way to small models keeps this share of its size, and this context or ``--context``."""

_SETTLED_S = 2.0
"""Weights have stopped moving when no node's experts have changed for this long."""

_IDLE_CHECK_S = 1.0
"""An engine that has computed nothing for one such interval is idle."""

_PINNED_CHECK_S = 2.0
"""How often a node with a GPU checks whether other programs need the RAM that it has pinned."""


async def release_pinned_memory(engine: Engine) -> None:
    """Have an idle node unpin its experts when RAM is short, as a busy one does between passes. Works until cancelled.

    The system cannot reclaim pinned pages, so it would otherwise end a program for lack of memory.
    """
    backend = engine.backend
    while isinstance(backend, NativeBackend) and backend.gpu is not None:
        await next_beat(_PINNED_CHECK_S)
        if backend.residents.should_unpin:
            engine.compute.job_loop.tell(lambda _: backend.refresh(), None)


async def release_workspaces(engine: Engine) -> None:
    """Return freed memory to the system whenever an engine has become idle. Works until cancelled.

    The allocator would otherwise keep the buffers of the longest prefill, which take hundreds of megabytes.
    """
    seen_tokens = 0
    has_computed = False
    while True:
        await next_beat(_IDLE_CHECK_S)
        tokens = engine.stats().tokens_written
        if engine.is_computing(within_s=_IDLE_CHECK_S) or tokens != seen_tokens:
            has_computed = True
        elif has_computed:
            has_computed = False
            await trio.to_thread.run_sync(system.release_free_memory)
        seen_tokens = tokens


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


def require_context(needs: ModelNeeds, offers: Sequence[MemoryOffer]) -> None:
    """Raise `CapacityError` if the first of some nodes would refuse a shared model for its ``--context``."""
    tokens = expected_tokens(needs, [usable_offer(offer, needs) for offer in offers])
    if (problem := context_refusal(offers[0], needs, tokens, _memory_advice(has_mesh=True))) is not None:
        raise problem


def _memory_advice(*, has_mesh: bool) -> str:
    if is_memory_limited():
        return "raise --memory"
    return "add a machine" if has_mesh else "free some memory"


class MemoryDriver:
    """Keeps the KV cache at its part of the memory. Use it only on the trio thread.

    Attributes:
        offer: The memory that this node had for the model at its start.
        lent_bytes: What the KV cache has given up for other models.
    """

    def __init__(
        self,
        offer: MemoryOffer,
        needs: ModelNeeds,
        engine: Engine,
        peers: Peers | None,
        pinned_bytes: Callable[[], int],
        *,
        can_page: bool = False,
    ) -> None:
        """``pinned_bytes`` returns the size of the planned experts. With ``can_page``, they can wait on the disk.

        A model that is not shared has no ``peers``, and needs only one `update`.
        """
        self.offer = offer
        self.lent_bytes = 0
        self._needs = needs
        self._engine = engine
        self._peers = peers
        self._pinned_bytes = pinned_bytes
        self._can_page = can_page
        self._applied: NodeMemory | None = None
        self._applied_s = 0.0
        self._routed_for: list[MemoryOffer] | None = None
        self._routed_share_max = 0.0
        self._has_held_context = False

    @property
    def expert_bytes(self) -> int:
        """The memory that the experts have beside the KV cache."""
        return min((self._applied or self._own_part()).expert_bytes, self._needs.expert_bytes)

    @property
    def expert_ram_bytes(self) -> int:
        """The part of `expert_bytes` that is not on GPUs."""
        return max(0, self.expert_bytes - (self._applied or self._own_part()).gpu_expert_bytes)

    @property
    def lendable_bytes(self) -> int:
        """What an automatic KV cache in RAM can still give up. Running requests keep room to double."""
        backend = self._engine.backend
        if self._applied is None or backend.gpu is not None:
            return 0
        kept_bytes = max(self._kept_bytes(self._applied), 2 * backend.blocks.used_bytes)
        return max(0, self._applied.kv_bytes - self.lent_bytes - kept_bytes)

    async def lend(self, size_bytes: int) -> None:
        """Shrink the KV cache for other models, or with a negative size let it grow again. Raises as `update`."""
        if size_bytes and self._applied is not None:
            lent_bytes = max(0, self.lent_bytes + size_bytes)
            await self._resize(self._applied, lent_bytes)
            self.lent_bytes = lent_bytes

    def _kept_bytes(self, part: NodeMemory) -> int:
        context = self._needs.context
        least_bytes = context.size_bytes(self.offer.context_tokens or _KEPT_TOKENS) * context.share_of(
            part.layers_share
        )
        return min(part.kv_bytes, int(max(_KEPT_SHARE * part.kv_bytes, least_bytes)))

    async def _resize(self, part: NodeMemory, lent_bytes: int) -> None:
        kv_bytes = max(part.kv_bytes - lent_bytes, self._kept_bytes(part))
        blocks_bytes = part.blocks_bytes * kv_bytes // part.kv_bytes if lent_bytes else part.blocks_bytes
        await self._engine.resize_kv_cache(kv_bytes, blocks_bytes)

    def context_problem(self) -> CapacityError | None:
        """Return the refusal for a model that cannot have its ``--context``.

        Once it has had it, a machine that fails only shortens the context, so that the others go on serving.
        """
        if self._has_held_context or self.offer.context_tokens is None:
            return None
        backend = self._engine.backend
        tokens = max(backend.tokens_max, backend.tokens_max_before, self.expected_tokens())
        problem = context_refusal(self.offer, self._needs, tokens, _memory_advice(has_mesh=self._peers is not None))
        self._has_held_context = problem is None
        return problem

    async def run(self) -> None:
        """Work until cancelled."""
        while self._peers is not None:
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
        stays = applied is not None and own.kv_bytes < applied.kv_bytes and not self._is_needed(own, applied)
        if (own != applied and not stays) or self._should_retry(own):
            await self._resize(own, self.lent_bytes)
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
        if smaller.pooled_share < 1:
            return True
        blocks = self._engine.backend.blocks
        holds_all_again = applied.pooled_share < 1 and smaller.gpu_expert_bytes >= self._needs.expert_bytes
        if holds_all_again and not blocks.used_bytes:
            return True
        if self._pinned_bytes() <= applied.expert_bytes:
            return False
        # Paging only slows a running request down, and a smaller cache would end it.
        return not self._can_page or blocks.used_bytes <= smaller.blocks_bytes

    def _routed_share(self) -> float:
        """Return the share of the layers that the routes give to this node's GPUs.

        GPUs with spare memory also keep the experts of further layers, so the node's own route counts if it has fewer.
        """
        backend = self._engine.backend
        shares = backend.routes.gpu_shares or (1.0,)
        count = len(backend.sizes.moe)
        own_layers = local_layers(backend.pipelines) & layer_mask(0, count)
        return min(sum(share > 0 for share in shares) / len(shares), own_layers.bit_count() / count)

    def _offers(self) -> list[MemoryOffer]:
        """Return the offers of the nodes that have loaded the model, this one's first."""
        if self._peers is None:
            return [self.offer]
        infos = [view.info for name, view in self._peers.serving().items() if name != self._peers.node and view.info]
        return [self.offer, *(info.memory for info in infos if info.memory is not None)]

    def _own_part(self) -> NodeMemory:
        """Return the memory function's answer for this node. The routes are one of its inputs."""
        offers = self._offers()
        return memory_on_routes(self._needs, offers, self._steady_share(offers))

    def _steady_share(self, offers: list[MemoryOffer]) -> float:
        """Return the largest `_routed_share` since this node's GPUs joined a pool in this mesh; 1 outside of one."""
        if divide_memory(self._needs, offers).nodes[0].pooled_share == 1:
            return 1.0
        share = self._routed_share()
        if share == 1 or offers != self._routed_for:
            self._routed_for = offers
            self._routed_share_max = 0.0
        if share < 1:
            # A larger cache makes the routes give this node fewer layers, so following them down would oscillate.
            self._routed_share_max = max(share, self._routed_share_max)
            share = self._routed_share_max
        return share

    def status(self) -> MemoryStatus:
        """Describe this node's part of the memory, and what limits each number."""
        offers = self._offers()
        division = divide_memory(self._needs, offers)
        own = division.nodes[0]
        limits = memory_limits(self._needs, offers)._asdict()
        present_tokens = min(self._engine.backend.tokens_max, self._needs.context.tokens_max)
        return MemoryStatus(
            context_tokens=present_tokens if self.lent_bytes else max(division.context_tokens, present_tokens),
            kv_cache_bytes=max(0, (self._applied or own).kv_bytes - self.lent_bytes),
            expert_bytes=min(own.expert_bytes, self._needs.expert_bytes),
            layers_share=own.layers_share,
            gpu_expert_bytes=min(own.gpu_expert_bytes, self._needs.expert_bytes),
            limits={number: limit.value for number, limit in limits.items() if limit is not None},
        )

    def expected_tokens(self) -> int:
        """Return the context that this node and its peers will have once the routes have settled; 0 without peers."""
        offers = self._offers()
        return expected_tokens(self._needs, offers) if len(offers) > 1 else 0
