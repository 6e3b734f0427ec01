"""Moves each request's KV cache to its route. It chooses no route, and `RemoteCache` does the copying.

- Before a request prefills, the nodes of its route fetch the longest prefix that exists in the mesh. The request waits
  for that, and other requests do not. The same happens when it starts again after a failure.
- When the route changes, the new nodes fetch the request's blocks while it keeps running on the old route. It then
  switches, and recomputes only the tokens after the last full block or snapshot. A follower that has joined a
  group on the route, or has lost the request's KV cache, is filled in the same way.
- A long prompt takes a route of its own only if that saves more than copying its cached prefix takes. So its
  destination is asked for the prefix first, and the route is chosen again after each answer.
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
from meshmoe.engine.kvcache.layout import BLOCK_TOKENS, LONG_BLOCKS, SNAPSHOT_TOKENS, block_name
from meshmoe.engine.kvcache.remote import RemoteCache, Route, RoutedPrefix, local_layers
from meshmoe.engine.routing.choice import Reason, Stages
from meshmoe.engine.runtime.thread import ComputeThread
from meshmoe.engine.scheduler.repair import plan_repair
from meshmoe.engine.scheduler.request import Request
from meshmoe.engine.scheduler.route_queues import RouteQueues
from meshmoe.engine.scheduler.transfer_state import Phase, TransferState
from meshmoe.tasks import next_beat

LOOK_S = 0.2
"""Interval at which a running request compares its route with the current one."""

TAIL_TOKENS = 2 * SNAPSHOT_TOKENS
"""The most tokens that a request recomputes in order to switch routes."""

_RETRY_S = 2.0
RETRY_S_MAX = 60.0
"""How long a request waits before it copies its KV cache to the same route again. The time doubles each time."""

_ESTIMATE_S_MIN = 2e-4
"""The least prefill time per token that is assumed without a measurement. Estimates are too low for small models."""

_UNKNOWN_ROUTE_S = 0.01
"""The least that is assumed for a route without an estimate, as what remains of a failed one. It is a CPU's time."""

_FORGOTTEN_MAX = 2
"""After this many pipeline failures with no token in between, a forgotten request is computed from its start."""

_ROOM_WAIT_S = 30.0
"""How long a request that fits on no route waits for one. After a failure, the other nodes may take the layers over."""

_FINISHED_MAX = 8
"""The most finished requests whose standby copies are still being completed."""

_log = logging.getLogger(__name__)


class KvTransfers:
    """Connects the scheduler to a `RemoteCache`. Without one, it does nothing.

    Attributes:
        queues: Chooses the routes. The step planner assigns it.
    """

    queues: RouteQueues

    def __init__(
        self, backend: Backend, compute: ComputeThread, nursery: trio.Nursery, wake: Callable[[], None]
    ) -> None:
        """``wake`` makes the scheduler look for work."""
        self._backend = backend
        self._compute = compute
        self._nursery = nursery
        self._wake = wake
        self._finished: deque[trio.CancelScope] = deque()

    # -- on the compute thread ---------------------------------------------------------------------------------------

    @property
    def token_s(self) -> float:
        """The prefill time per token on the usual route: as measured, or else as estimated."""
        table = self._backend.routes
        return self._measured_token_s(table.usual) or max(_ESTIMATE_S_MIN, table.prefill_token_s)

    def token_s_on(self, route: Route) -> float:
        """Return the prefill time per token on a route. It decides whether a prefix is copied there or recomputed."""
        table = self._backend.routes
        if route == table.usual:
            return self.token_s
        if measured_s := self._measured_token_s(route):
            return measured_s
        offers = {**table.ungrouped, **table.offers}
        if route in offers and table.usual in offers:
            return self.token_s * offers[route].speed.prefill_s / offers[table.usual].speed.prefill_s
        return self.token_s if route in table else max(self.token_s, _UNKNOWN_ROUTE_S)

    def _measured_token_s(self, route: Route) -> float | None:
        times = self._backend.times.get(route)
        return None if times is None else times.prefill_token_s

    def ready(self, request: Request) -> bool:
        """Return whether a request may start to prefill. If not, it is waiting for its prefix to be fetched."""
        remote = self._backend.remote_cache
        state = request.transfer
        if state.phase is Phase.FETCHING:
            return False
        if state.phase is Phase.FETCHED and self._cached_blocks(request, state.known_blocks) > state.known_blocks:
            state.discard_fetched()  # While it was queued, an earlier request has prefilled more of its prefix.
        self.queues.reroute(request)
        if state.fetched is not None and state.fetched.pipelines != request.wanted().pipelines:
            state.discard_fetched()
            self.queues.reroute(request)
        if remote is None or state.phase is Phase.FETCHED:
            return True
        wanted = request.wanted(request.route.destination.stages)
        token_s = self.token_s_on(wanted.pipelines)
        may_gain = request.route.wanted.reason is Reason.LONG_PROMPT or remote.is_worth_asking(wanted, token_s)
        if not may_gain and request.needs.has_room(wanted.pipelines):
            return True
        self._fetch(state, wanted)
        return False

    def _fetch(self, state: TransferState, wanted: RoutedPrefix) -> None:
        state.fetch(wanted)
        self._compute.job_loop.post(lambda: state.fetch_wanted.set())

    def _gathered(self, request: Request, found: RoutedPrefix) -> None:
        """Choose a request's route now that more is known. It may start once that route has been asked too."""
        state = request.transfer
        state.gathered = {**state.gathered, found.pipelines: found}
        self.queues.review()
        self.queues.reroute(request)
        self._wake()
        for route in (request.route.destination, request.route.wanted):
            wanted = request.wanted(route.stages)
            if wanted.pipelines not in state.gathered:
                self._fetch(state, wanted)
                return
        found = state.gathered[wanted.pipelines]
        state.found(found, self._cached_blocks(request, len(found.prefix.digests)))
        if state.repair is not None and len(found.prefix.digests) * BLOCK_TOKENS not in state.repair.tokens:
            state.cancel_repair()  # As a rule, another node had the lost layers after all.

    def _take_news(self, taken: trio.Event) -> None:
        if self.queues.has_news():  # Each request reports the same news, and taking it routes all of them again.
            self.queues.take_all_news()
        self._compute.job_loop.post(taken.set)
        self._wake()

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
        state.has_standby = has_standby
        self.queues.review()
        self.queues.reroute(request)
        if request.route.wanted.reason is Reason.STANDBY:
            # The request continues here at once, and moves to the next route while it runs.
            wanted = request.wanted()
            state.found(wanted, len(wanted.prefix.digests))
        else:
            state.has_standby = False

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
                    assert state.prefix is not None
                    found = await self._gather(remote, request, state.prefix)
                    self._compute.job_loop.tell(partial(self._gathered, request), found)

    async def _gather(self, remote: RemoteCache, request: Request, wanted: RoutedPrefix) -> RoutedPrefix:
        """Return the part of a prefix that the nodes of its route have, or can fetch in time."""
        if not request.needs.has_room(wanted.pipelines):
            wanted = await _with_room(request, wanted)
        route = request.route
        token_s = self.token_s_on(wanted.pipelines)
        usual = request.transfer.gathered.get(route.destination.pipelines)
        if route.wanted.reason is Reason.LONG_PROMPT and usual is not None:
            # Copying the cached prefix there must not take longer than the route saves.
            token_s = min(token_s, route.wanted.saved_s / max(1, len(usual.prefix.digests) * BLOCK_TOKENS))
        blocks = await remote.gather(wanted, token_s)
        here = remote.cached_here(wanted.prefix) if wanted.followers and not wanted.pipelines else 0
        if (here - blocks) * BLOCK_TOKENS > TAIL_TOKENS:  # Leaving a follower out beats recomputing.
            return replace(wanted, followers=()).first(here)
        return wanted.first(blocks)

    async def _follow_route(self, remote: RemoteCache, request: Request) -> None:
        state = request.transfer
        copied = None
        retries: dict[Stages, tuple[float, float]] = {}  # When the next copy may begin, and the wait after that.
        while True:
            await next_beat(LOOK_S)
            if self.queues.has_news():
                taken = trio.Event()
                self._compute.job_loop.tell(self._take_news, taken)
                await taken.wait()
            context = state.published
            if context is None or state.repair is not None or state.phase is Phase.MOVING:
                continue
            route = request.route
            is_long_prompt = route.wanted.reason is Reason.LONG_PROMPT and not route.is_leaving
            is_brief = is_long_prompt and self._backend.routes.prefill_decodes_slowly
            if is_brief and context != copied:
                copied = context
                await remote.gather(_on(context, route.destination.stages), None)
            stages = request.route.wanted.stages
            next_s, wait_s = retries.get(stages, (0.0, _RETRY_S))
            if _is_on(context, stages) or perf_counter() < next_s or not request.needs.has_room(stages.pipelines):
                continue
            if await _copy_to(remote, request, stages):
                _log.info("a request moves to another route, with its KV cache: %s", route.wanted.reason.value)
                self._compute.job_loop.tell(TransferState.move, state)
                self._wake()
            retries[stages] = perf_counter() + wait_s, min(RETRY_S_MAX, 2 * wait_s)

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


async def _with_room(request: Request, wanted: RoutedPrefix) -> RoutedPrefix:
    """Return a prefix on a request's destination, once that can hold the request or `_ROOM_WAIT_S` have passed."""

    def pipelines() -> Route:
        route = request.route.destination.pipelines
        repair = request.transfer.repair
        return route if repair is None else repair.within(route)

    with trio.move_on_after(_ROOM_WAIT_S):
        while not request.needs.has_room(pipelines()):
            await next_beat(LOOK_S)
    return _on(wanted, Stages(pipelines()))


async def _copy_to(remote: RemoteCache, request: Request, stages: Stages) -> bool:
    """Copy a growing context to a route until only a short tail is missing. Returns whether that succeeded."""
    copied = -1
    while (context := request.transfer.published) is not None and stages == request.route.wanted.stages:
        if _is_on(context, stages):
            break
        if copied >= 0 and _missing_tokens(context, copied) <= TAIL_TOKENS:
            return True
        before = copied
        copied = await remote.gather(_on(context, stages), None)
        if copied <= before:
            break
    return False


def _on(context: RoutedPrefix, stages: Stages) -> RoutedPrefix:
    return replace(context, pipelines=stages.pipelines, followers=stages.followers)


def _is_on(context: RoutedPrefix, stages: Stages) -> bool:
    """Return whether all nodes of a route, including the followers of its groups, take part in a request."""
    return context.pipelines == stages.pipelines and set(context.followers) >= set(stages.followers)


def _is_long(context: RoutedPrefix | None) -> bool:
    return context is not None and len(context.prefix.digests) >= LONG_BLOCKS


def _missing_tokens(context: RoutedPrefix, blocks: int) -> int:
    return (len(context.prefix.digests) - blocks) * BLOCK_TOKENS
