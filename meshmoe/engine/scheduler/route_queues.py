"""Gives each request its route, and a queue to each route. `meshmoe.engine.routing.choice` makes the choice.

A *queue* has the requests of one offered route. Those routes share no node, so the scheduler batches each queue by
itself, and all of them compute at once. Wherever its layers run, a request is sampled and streamed by this node.

This is the only module that assigns `Request.route`. If a request has a target,
`meshmoe.engine.scheduler.kv_transfers` moves it. That can take long or fail, so a request is always in the queue of
its current route.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from time import perf_counter
from typing import NamedTuple

from meshmoe.engine.backends.base import Backend
from meshmoe.engine.kvcache.layout import ALL_LAYERS, BLOCK_TOKENS
from meshmoe.engine.kvcache.remote import Route
from meshmoe.engine.pipeline.times import RouteTimes, assumed_costs
from meshmoe.engine.routing.choice import AssignedRoute, Choice, History, Loads, Reason, choose, splits_group
from meshmoe.engine.routing.health import Avoided
from meshmoe.engine.scheduler.request import Request
from meshmoe.routes.balance import Balancer, RouteLoad

_RECORDS_KEPT = 5

_IDLE = Loads()


class RouteQueue:
    """The requests of one offered route.

    Attributes:
        route: That route.
        requests: Its requests, oldest first.
        held_until_s: While its responses wait for its prompts, the ``perf_counter()`` time of their next step.
    """

    def __init__(self, route: Route) -> None:
        self.route = route
        self.requests: list[Request] = []
        self.held_until_s = math.inf

    @property
    def load(self) -> RouteLoad:
        """The work that is left."""
        return RouteLoad(len(self.requests), sum(map(_prompt_tokens, self.requests)))


class RouteRecord(NamedTuple):
    """The routes on which a request has computed, in order, and the length of its prompt."""

    prompt_tokens: int
    choices: tuple[AssignedRoute, ...]


class RouteQueues:
    """A scheduler's queues. They belong to the compute thread.

    Attributes:
        records: The routes of the latest requests that have ended. Any thread may copy it.
    """

    def __init__(
        self, backend: Backend, requests: Sequence[Request], uncached_tokens: Callable[[Request], int]
    ) -> None:
        """``requests`` is the scheduler's list, oldest first. ``uncached_tokens`` estimates a waiting one's work."""
        self._uncached_tokens = uncached_tokens
        self._backend = backend
        self._requests = requests
        self._queues: dict[Route, RouteQueue] = {}
        """Those that have requests."""
        self._balancer = Balancer[Route](BLOCK_TOKENS)
        self._table = backend.routes
        self._avoided = Avoided()
        self._caches = self._describe_caches()
        self._is_split = False
        self._is_due = False
        """Whether all routes must be chosen again."""
        self._due_tokens: dict[Request, int] = {}
        """For each request, the length at which its route is chosen again."""
        self._used: dict[Request, list[AssignedRoute]] = {}
        self.records: deque[RouteRecord] = deque(maxlen=_RECORDS_KEPT)

    # -- queues and their times --------------------------------------------------------------------------------------

    @property
    def is_spread(self) -> bool:
        """Whether any request is on a spare route."""
        return len(self._queues) > (self._table.usual in self._queues)

    def in_use(self) -> list[RouteQueue]:
        """Return the queues that have requests. This node's own route is last, so peers get their work first.

        Safe on any thread.
        """
        queues = list(self._queues.values())
        if len(queues) > 1:
            queues.sort(key=lambda queue: (not queue.route, queue.route == self._table.usual))
        return queues

    def of(self, request: Request) -> RouteQueue:
        """Return a request's queue."""
        return self._queues[request.route.current.queue]

    def times(self, route: Route) -> RouteTimes:
        """Return the record of a route's steps. It ends with the route, because it says nothing about another."""
        records = self._backend.times
        if route not in records:
            predicted = self._table.costs.get(route) or assumed_costs(route, len(self._backend.sizes.moe))
            records[route] = RouteTimes(predicted)
        return records[route]

    def unsent_tokens(self, request: Request) -> int:
        """Estimate how many tokens of a prompt are neither cached nor in a step."""
        return request.pending if request.running else self._uncached_tokens(request)

    def prefill_s(self, queue: RouteQueue) -> float:
        """Predict the time for a queue's remaining prompts. It is infinite if its route is not offered."""
        offer = self._table.offered(bypasses_group=self._is_split).get(queue.route)
        return math.inf if offer is None else queue.load.prompt_tokens * offer.speed.prefill_s

    # -- the events that call for a choice ---------------------------------------------------------------------------

    def assign(self, request: Request) -> None:
        """Choose the first route of a request that has just been added to the scheduler's list."""
        self._take_news()
        self._review_split()
        self._route(request, None, self._loads())

    def reroute(self, request: Request) -> None:
        """Choose a request's route again by what is known about its KV cache."""
        if request in self._due_tokens:
            self._route(request, request.route, self._loads())

    def fail(self, request: Request) -> None:
        """Record that a request's pipeline has failed. Its route is chosen again before it starts."""
        if request.pipelines:
            self._backend.health.route_failed(request.pipelines, perf_counter())

    def remove(self, request: Request) -> None:
        """Take out a request that has ended, and remember where its conversation can continue."""
        route = self.of(request).route
        self._leave_queue(request)
        del self._due_tokens[request]
        self._is_due = self._is_due or self._table.has_peers
        if used := self._used.pop(request, None):
            self.records.append(RouteRecord(request.stats.prompt_tokens, tuple(used)))
        if self._table.width > 1:
            is_computed = request.stats.completion_tokens > 0
            self._balancer.remember(route, request.digests(), is_computed=is_computed)

    def clear(self) -> None:
        """Forget all requests. Any thread may call this once no worker is running."""
        self._queues = {}
        self._due_tokens = {}
        self._used = {}

    def review(self) -> None:
        """Choose the routes again whose grounds have changed. This runs before every step, and is quick otherwise."""
        self._take_news()
        due = [one for one, tokens in self._due_tokens.items() if len(one.emitter.ids) >= tokens]
        if self._is_due:
            self._is_due = False
            self._review_split()
            due = list(self._due_tokens)
        loads = None
        for request in due:
            before = request.route
            loads = loads or self._loads()
            self._route(request, before, loads)
            if _queues_and_reason(before) != _queues_and_reason(request.route):
                loads = None

    def has_new_routes(self) -> bool:
        """Return whether `review` would find other routes, or other ones to avoid. Safe on any thread."""
        return self._backend.routes is not self._table or self._avoided_now() != self._avoided

    def has_news(self) -> bool:
        """Return whether the mesh has changed in a way that `take_all_news` notices. Safe on any thread."""
        return self.has_new_routes() or self._describe_caches() != self._caches

    def take_all_news(self) -> None:
        """Like `review`, but also follow changes of the KV caches and the groups."""
        self._caches = self._describe_caches()
        self._is_due = True
        self.review()

    def note_step(self, request: Request) -> None:
        """Record for `records` that a request has computed a prompt chunk, as it does first on every route."""
        used = self._used.setdefault(request, [])
        current = request.route.current
        is_new = not used or used[-1].stages != current.stages
        if is_new and current.pipelines == request.pipelines and len(used) < _RECORDS_KEPT:
            used.append(current)

    # -- choosing ----------------------------------------------------------------------------------------------------

    def _describe_caches(self) -> object:
        backend = self._backend
        return backend.blocks.budget_bytes, backend.followers(()), backend.peer_groups

    def _avoided_now(self) -> Avoided:
        return self._backend.health.avoided(perf_counter())

    def _take_news(self) -> None:
        table = self._backend.routes
        avoided = self._avoided_now()
        if table is self._table and avoided == self._avoided:
            return
        backend = self._backend
        self._table = table
        self._avoided = avoided
        self._is_due = True
        in_use = {request.pipelines for request in self._requests}
        backend.times = {route: one for route, one in backend.times.items() if route in table or route in in_use}
        for route, times in backend.times.items():
            times.predicted = table.costs.get(route, times.predicted)
        self._balancer.keep_only({**table.offers, **table.ungrouped})

    def _review_split(self) -> None:
        """Decide whether the followers serve as copies. When they begin to, they share the waiting requests."""
        was_split = self._is_split
        prompts = list(map(_prompt_tokens, self._requests)) if self._table.ungrouped else []
        self._is_split = splits_group(self._table, prompts, is_split=was_split)
        if self._is_split == was_split:
            return
        self._is_due = True
        if self._is_split:
            grouped = [one for one in self._due_tokens if one.route.destination.queue == self._table.usual]
            for at, request in enumerate(grouped):
                self._route(request, None, replace(self._loads(), queues=self._planned(without=grouped[at:])))

    def _planned(self, without: Collection[Request] = ()) -> dict[Route, RouteLoad]:
        """Return the work that each queue will have once all requests have moved to their routes."""
        loads = dict[Route, RouteLoad]()
        for request in self._due_tokens:
            if request not in without:
                queue = request.route.destination.queue
                load = loads.get(queue, RouteLoad())
                loads[queue] = RouteLoad(load.requests + 1, load.prompt_tokens + _prompt_tokens(request))
        return loads

    def _loads(self) -> Loads:
        if not self._table.has_peers:
            return _IDLE
        queues = {route: queue.load for route, queue in self._queues.items()}
        lends_followers = any(_borrows_followers(request.route) for request in self._due_tokens)
        has_long_prompt = any(one.running and one.route.wanted.reason is Reason.LONG_PROMPT for one in self._due_tokens)
        return Loads(
            queues,
            self._balancer,
            self._is_split,
            lends_followers,
            has_long_prompt,
            self._planned(),
            self._backend.is_group_held_up,
        )

    def _route(self, request: Request, before: Choice | None, loads: Loads) -> None:
        """Choose and assign a request's route. Without a choice from ``before``, ``loads`` must not count it."""
        table = self._table
        if loads.lends_followers and _borrows_followers(request.route):
            others = (one for one in self._due_tokens if one is not request)
            loads = replace(loads, lends_followers=any(_borrows_followers(one.route) for one in others))
        # A repair computes only some layers, on the route on which the request will then continue with all.
        needs = replace(request.needs, layers=ALL_LAYERS)
        choice = choose(table, needs, self._history(request, before), loads, self._avoided)
        if before is None and table.width > 1:
            self._balancer.remember(choice.destination.queue, request.digests())
        if _borrows_followers(choice) != _borrows_followers(request.route):
            self._is_due = True
        is_new = request not in self._due_tokens
        changes_queue = not is_new and choice.current.queue != request.route.current.queue
        if changes_queue:
            self._leave_queue(request)
        request.route = choice
        if is_new or changes_queue:
            self._join_queue(request)
        if choice.wanted.bypasses_group:
            request.leave_group()
        is_settled = request.decoding and not request.transfer.has_standby
        self._due_tokens[request] = len(request.emitter.ids) + (BLOCK_TOKENS if is_settled else 1)

    def _history(self, request: Request, before: Choice | None) -> History:
        state = request.transfer
        is_new = request not in self._due_tokens
        has_begun = request.running and (request.busy or request.sequence.reading > 0)
        return History(
            before=before,
            digests=request.digests() if is_new and self._table.width > 1 else (),
            computed_tokens=0 if is_new else len(request.emitter.ids) - request.unprefilled,
            running_on=request.route.current if has_begun else None,
            is_decoding=request.decoding,
            cached_tokens={route: len(one.prefix.digests) * BLOCK_TOKENS for route, one in state.gathered.items()},
            failures=request.pipeline_failures,
            has_standby=state.has_standby,
            generated_tokens=len(request.emitter.ids) - request.stats.prompt_tokens,
        )

    def _join_queue(self, request: Request) -> None:
        route = request.route.current.queue
        queue = self._queues.setdefault(route, RouteQueue(route))
        queue.requests.append(request)
        if request is not self._requests[-1]:
            queue.requests.sort(key=self._requests.index)

    def _leave_queue(self, request: Request) -> None:
        queue = self.of(request)
        queue.requests.remove(request)
        if not queue.requests:
            del self._queues[queue.route]


def _prompt_tokens(request: Request) -> int:
    return 0 if request.decoding else request.unprefilled


def _borrows_followers(choice: Choice) -> bool:
    return choice.wanted.reason is Reason.LONG_PROMPT and choice.wanted.bypasses_group


def _queues_and_reason(choice: Choice) -> tuple[Route, Route, Reason]:
    """Return the parts of a choice on which `Loads` depends."""
    return choice.current.queue, choice.destination.queue, choice.wanted.reason
