"""Decides when the KV cache of this node's requests moves between nodes. `RemoteCache` does the copying.

- Before a request prefills, the nodes of its route fetch the longest prefix that exists in the mesh. The request waits
  for that, and other requests do not. The same happens when it starts again after a failure.
- When the route changes, the new nodes fetch the request's blocks while it keeps running on the old route. It then
  switches, and recomputes only the tokens after the last full block or snapshot. A follower that has joined a
  group on the route, or has lost the request's KV cache, is filled in the same way.
- A long prompt may take a route of its own, if that saves more than copying its cached prefix takes.
  The nodes of the usual route fetch its blocks while it is prefilled, and it then changes its route as above.
- A long request is copied to standby nodes in the background. If its pipeline fails before that, only the lost layers
  are recomputed (`meshmoe.engine.scheduler.repair`).
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from time import perf_counter

import trio

from meshmoe.engine.backends.base import Backend
from meshmoe.engine.kvcache.layout import BLOCK_TOKENS, LONG_BLOCKS, block_name
from meshmoe.engine.kvcache.remote import RemoteCache, Route, RoutedPrefix, local_layers
from meshmoe.engine.kvcache.state import SNAPSHOT_TOKENS
from meshmoe.engine.runtime.thread import ComputeThread
from meshmoe.engine.scheduler.repair import plan_repair
from meshmoe.engine.scheduler.request import Request
from meshmoe.engine.scheduler.transfer_state import Phase, TransferState
from meshmoe.transport.base import next_beat

LOOK_S = 0.2
"""Interval at which a running request compares its route with the current one."""

TAIL_TOKENS = 2 * SNAPSHOT_TOKENS
"""The most tokens that a request recomputes in order to switch routes."""

_RETRY_S = 2.0
RETRY_S_MAX = 60.0
"""How long a request waits before it tries the same route again. The time doubles with each attempt."""

_ESTIMATE_S_MIN = 2e-4
"""The least prefill time per token that is assumed without a measurement. Estimates are too low for small models."""

_MEMORY_TOKENS = 2048
"""The prefill time is averaged over roughly this many recent tokens."""

_FORGOTTEN_MAX = 2
"""After this many pipeline failures with no token in between, a forgotten request is computed from its start."""

_ROOM_WAIT_S = 30.0
"""How long a request that fits on no route waits for one. After a failure, the other nodes may take the layers over."""

_FINISHED_MAX = 8
"""The most finished requests whose standby copies are still being completed."""

_log = logging.getLogger(__name__)


class KvTransfers:
    """Connects the scheduler to a `RemoteCache`. Without one, it does nothing."""

    def __init__(
        self, backend: Backend, compute: ComputeThread, nursery: trio.Nursery, wake: Callable[[], None]
    ) -> None:
        """``wake`` makes the scheduler look for work."""
        self._backend = backend
        self._compute = compute
        self._nursery = nursery
        self._wake = wake
        self._prefill_s = self._prefill_tokens = self._prefill_ended_s = 0.0
        self._finished: deque[trio.CancelScope] = deque()

    # -- on the compute thread ---------------------------------------------------------------------------------------

    @property
    def token_s(self) -> float:
        """The measured prefill time per token, including the time spent on peers."""
        if self._prefill_tokens < BLOCK_TOKENS:
            return max(_ESTIMATE_S_MIN, self._backend.routes.prefill_token_s)
        return self._prefill_s / self._prefill_tokens

    def prefilled(self, tokens: int, began_s: float) -> None:
        """Record a prefill step that has just ended. Chunks overlap in a pipeline, and that time counts once."""
        now_s = perf_counter()
        kept = 0.5 ** (tokens / _MEMORY_TOKENS)
        self._prefill_s = kept * self._prefill_s + now_s - max(began_s, self._prefill_ended_s)
        self._prefill_tokens = kept * self._prefill_tokens + tokens
        self._prefill_ended_s = now_s

    def ready(self, request: Request) -> bool:
        """Return whether a request may start to prefill. If not, it is waiting for its prefix to be fetched."""
        remote = self._backend.remote_cache
        state = request.transfer
        if state.phase is Phase.FETCHED and self._cached_blocks(request, state.known_blocks) > state.known_blocks:
            state.discard_fetched()  # While it was queued, an earlier request has prefilled more of its prefix.
        fetched = state.fetched
        if fetched is not None and not request.has_room(fetched.pipelines) and request.has_room(request.best_route()):
            state.discard_fetched()
        if remote is None or state.phase is Phase.FETCHED:
            return True
        if state.phase is not Phase.FETCHING:
            wanted = request.wanted()
            may_gain = remote.is_worth_asking(wanted, self.token_s) or _may_prefill_apart(remote, request, wanted)
            if not may_gain and request.has_room(wanted.pipelines):
                return True
            state.fetch(wanted)
            self._compute.job_loop.post(lambda: state.fetch_wanted.set())
        return False

    def uncached_tokens(self, request: Request) -> int:
        """Estimate how many tokens a waiting request has to prefill, from what this node has in memory or on disk."""
        wanted = request.wanted()
        pool = self._backend.blocks
        long, digests = wanted.prefix
        state = request.transfer
        count = min(state.cached_blocks, len(digests))
        while count < len(digests):
            name = block_name(long, digests[count])
            if not pool.knows(name, 0) and not (pool.files is not None and pool.files.held(name, state=False)):
                break
            count += 1
        state.cached_blocks = count
        return request.pending - count * BLOCK_TOKENS

    def _cached_blocks(self, request: Request, first: int) -> int:
        """Return where a request's prefix ends in this node's memory, counting on from block ``first``."""
        wanted = request.wanted()
        pool = self._backend.blocks
        long, digests = wanted.prefix
        own = wanted.layers & local_layers(wanted.pipelines)
        lacking = (at for at in range(first, len(digests)) if not pool.knows(block_name(long, digests[at]), own))
        return next(lacking, len(digests))

    def restart(self, request: Request, *, forgotten: bool) -> None:
        """Start a request again after its pipeline has failed, or has ``forgotten`` its KV cache."""
        remote = self._backend.remote_cache
        state = request.transfer
        context = state.published
        has_standby = False
        if remote and context and context.pipelines and _is_long(context) and state.repair is None:
            prefix = request.wanted().prefix
            has_standby = _missing_tokens(context, remote.cached_here(prefix)) <= TAIL_TOKENS
            if not has_standby:
                layers = len(self._backend.sizes.moe)
                state.repair = plan_repair(remote, prefix, request.sequence, context.pipelines, layers)
        # Without a remote cache, nothing tells how much of a prefix the peers still have.
        request.restart(alone=forgotten and (remote is None or request.pipeline_failures > _FORGOTTEN_MAX))
        state.discard_fetched()
        if has_standby and request.has_room(()):
            # The request continues here at once, and moves to the next route while it runs.
            wanted = request.wanted()
            state.found(replace(wanted, pipelines=(), followers=()), len(wanted.prefix.digests))
        if request.pipelines and not forgotten:  # Returning to a route that still fails would pause the stream again.
            avoided = {request.pipelines: (perf_counter() + RETRY_S_MAX, RETRY_S_MAX)}
            self._compute.job_loop.post(state.routes_tried.update, avoided)

    # -- on the trio thread ------------------------------------------------------------------------------------------

    def attend(self, request: Request) -> trio.CancelScope:
        """Make the transfers that a request needs, until the returned scope is cancelled."""
        scope = trio.CancelScope()
        if self._backend.remote_cache is not None:
            self._nursery.start_soon(self._attend, self._backend.remote_cache, request, scope)
        return scope

    async def _attend(self, remote: RemoteCache, request: Request, scope: trio.CancelScope) -> None:
        state = request.transfer
        with scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._follow_route, remote, request)
                nursery.start_soon(self._protect_when_long, remote, request)
                while True:
                    await state.fetch_wanted.wait()
                    state.fetch_wanted = trio.Event()
                    wanted = state.prefix
                    assert wanted is not None
                    if not request.has_room(wanted.pipelines):
                        wanted = replace(wanted, pipelines=await _route_with_room(request), followers=())
                    blocks = await remote.gather(wanted, self.token_s)
                    here = remote.cached_here(wanted.prefix) if wanted.followers and not wanted.pipelines else 0
                    if (here - blocks) * BLOCK_TOKENS > TAIL_TOKENS:  # Leaving a follower out beats recomputing.
                        wanted = replace(wanted, followers=())
                        blocks = here
                    apart = await self._gather_apart(remote, request, wanted, blocks)
                    found = apart or wanted.first(blocks)
                    self._compute.job_loop.tell(partial(self._gathered, request, apart=apart is not None), found)

    async def _gather_apart(
        self, remote: RemoteCache, request: Request, wanted: RoutedPrefix, blocks: int
    ) -> RoutedPrefix | None:
        """Return a prompt's start on the route for long prompts, or None if it is faster on the usual route.

        ``blocks`` is how much of the ``wanted`` prefix the usual route has cached.
        """
        route = request.prefill_route()
        usual_tokens = len(request.emitter.ids) - blocks * BLOCK_TOKENS
        if route is None or (saved_s := route.saved_s(usual_tokens, usual_tokens)) <= 0:
            return None
        there = replace(wanted, pipelines=route.pipelines, followers=request.followers_on(route.pipelines))
        # Copying the cached prefix there must not take longer than the route saves.
        copied = await remote.gather(there, min(self.token_s, saved_s / max(1, blocks * BLOCK_TOKENS)))
        tokens = len(request.emitter.ids) - copied * BLOCK_TOKENS
        return there.first(copied) if route.saved_s(tokens, usual_tokens) > 0 else None

    def _gathered(self, request: Request, found: RoutedPrefix, *, apart: bool) -> None:
        """On the compute thread."""
        state = request.transfer
        state.prefills_apart = apart
        state.found(found, self._cached_blocks(request, len(found.prefix.digests)))
        if state.repair is not None and len(found.prefix.digests) * BLOCK_TOKENS not in state.repair.tokens:
            state.cancel_repair()  # As a rule, another node had the lost layers after all.
        self._wake()

    async def _follow_route(self, remote: RemoteCache, request: Request) -> None:
        state = request.transfer
        copied = None
        while True:
            await next_beat(LOOK_S)
            if state.prefills_apart and (context := state.published) not in (None, copied):
                copied = context
                await _copy_ahead(remote, request)
            route = request.best_route()
            context = state.published
            next_s, wait_s = state.routes_tried.get(route, (0.0, _RETRY_S))
            is_due = state.phase is not Phase.MOVING and perf_counter() >= next_s
            if context is None or _is_on(request, context, route) or not is_due or not request.has_room(route):
                continue
            if await self._copy_to(remote, request, route):
                _log.info("a request moves to another route, with its KV cache")
                self._compute.job_loop.tell(TransferState.move, state)
                self._wake()
            state.routes_tried[route] = perf_counter() + wait_s, min(RETRY_S_MAX, 2 * wait_s)

    async def _copy_to(self, remote: RemoteCache, request: Request, route: Route) -> bool:
        """Copy a growing context to a route until only a short tail is missing. Returns whether that succeeded."""
        copied = -1
        while (context := request.transfer.published) is not None and route == request.best_route():
            if _is_on(request, context, route):
                break
            if copied >= 0 and _missing_tokens(context, copied) <= TAIL_TOKENS:
                return True
            wanted = replace(context, pipelines=route, followers=request.followers_on(route))
            before = copied
            copied = await remote.gather(wanted, None)
            if copied <= before:
                break
        return False

    async def _protect_when_long(self, remote: RemoteCache, request: Request) -> None:
        try:
            while not _is_long(request.transfer.published):
                await next_beat(LOOK_S)
        finally:  # The copy outlives the request, because the conversation may continue.
            if _is_long(request.transfer.published):
                self._nursery.start_soon(self._protect, remote, request)

    async def _protect(self, remote: RemoteCache, request: Request) -> None:
        scope = trio.CancelScope()

        async def limit() -> None:
            await request.done.wait()
            self._finished.append(scope)
            if len(self._finished) > _FINISHED_MAX:
                self._finished.popleft().cancel()

        with scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(limit)
                await remote.protect(lambda: request.transfer.published, request.done)
        if scope in self._finished:
            self._finished.remove(scope)


async def _route_with_room(request: Request) -> Route:
    """Return a request's best route, once its KV caches can hold the request or `_ROOM_WAIT_S` have passed."""
    with trio.move_on_after(_ROOM_WAIT_S):
        while not request.has_room(request.best_route()):
            await next_beat(LOOK_S)
    return request.best_route()


def _may_prefill_apart(remote: RemoteCache, request: Request, wanted: RoutedPrefix) -> bool:
    """Return whether the part of a prompt that this node has not cached is faster on the route for long prompts."""
    route = request.prefill_route()
    if route is None:
        return False
    tokens = len(request.emitter.ids) - remote.cached_here(wanted.prefix) * BLOCK_TOKENS
    return route.saved_s(tokens, tokens) > 0


async def _copy_ahead(remote: RemoteCache, request: Request) -> None:
    """Copy the blocks that a prompt has so far to the route on which it will decode."""
    if (context := request.transfer.published) is not None:
        route = request.decode_route()
        await remote.gather(replace(context, pipelines=route, followers=request.followers_on(route)), None)


def _is_on(request: Request, context: RoutedPrefix, route: Route) -> bool:
    """Return whether all nodes of a route, including the followers of its groups, take part in a request."""
    return context.pipelines == route and set(context.followers) >= set(request.followers_on(route))


def _is_long(context: RoutedPrefix | None) -> bool:
    return context is not None and len(context.prefix.digests) >= LONG_BLOCKS


def _missing_tokens(context: RoutedPrefix, blocks: int) -> int:
    return (len(context.prefix.digests) - blocks) * BLOCK_TOKENS
