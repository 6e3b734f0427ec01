"""Spreads a node's requests over its routes. `meshmoe.placement.balance` makes the choice.

A *queue* has the requests of one route. The routes share no node, so the scheduler batches each queue by itself, and
all of them compute at once. Wherever its layers run, a request is sampled and streamed by this node.

A request stays in its queue, unless that route fails or is withdrawn, or a clearly faster one falls idle. It then joins
the usual queue, and its KV cache follows as after any change of route (`meshmoe.engine.scheduler.kv_transfers`). When
the usual route becomes a spare one during a burst, its requests stay on it.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from time import perf_counter

from meshmoe.engine.backends.base import Backend
from meshmoe.engine.kvcache.blocks import BLOCK_TOKENS
from meshmoe.engine.kvcache.remote import Route
from meshmoe.engine.scheduler.chunking import ChunkRows
from meshmoe.engine.scheduler.request import Request
from meshmoe.placement.balance import Balancer, RouteLoad, RouteOffer
from meshmoe.placement.settings import SETTINGS

_AVOIDED_S = 60.0
"""How long a spare route gets no requests after it has failed one."""


class RouteQueue:
    """The requests of one route, and the times of its steps.

    Attributes:
        route: A spare route, or None for the usual one.
        requests: Its requests, oldest first.
        chunk_rows: Sizes its prefill chunks.
        decode_s: The time that this node computes in one of its decode steps; 0 before the first.
    """

    def __init__(self, route: Route | None) -> None:
        self.route = route
        self.requests: list[Request] = []
        self.chunk_rows = ChunkRows()
        self.decode_s = 0.0

    @property
    def load(self) -> RouteLoad:
        """The work that is left."""
        prompts = (request for request in self.requests if not request.decoding)
        return RouteLoad(len(self.requests), sum(request.unprefilled for request in prompts))


class RouteQueues:
    """A scheduler's queues. They belong to the compute thread.

    Attributes:
        usual: The queue of the usual route.
    """

    def __init__(self, backend: Backend, requests: Sequence[Request]) -> None:
        """``requests`` is the scheduler's own list, oldest first."""
        self._backend = backend
        self._requests = requests
        self.usual = RouteQueue(None)
        self._spares: dict[Route, RouteQueue] = {}
        self._balancer = Balancer[Route](BLOCK_TOKENS)
        self._offers: Mapping[Route, RouteOffer] = {}
        self._usual_route: Route = ()
        """The usual route when those offers were made."""
        self._avoided_until_s: dict[Route, float] = {}

    @property
    def is_spread(self) -> bool:
        """Whether any request is on a spare route."""
        return bool(self._spares) and any(queue.requests for queue in self._spares.values())

    def in_use(self) -> list[RouteQueue]:
        """Return the queues that have requests. This node's own route is last, so peers get their work first."""
        queues = [queue for queue in (*reversed(self._spares.values()), self.usual) if queue.requests]
        return sorted(queues, key=lambda queue: not self._route_of(queue))

    def of(self, request: Request) -> RouteQueue:
        """Return a request's queue."""
        return self.usual if request.spare_route is None else self._spares.get(request.spare_route, self.usual)

    def prefill_s(self, queue: RouteQueue) -> float:
        """Predict the time for a queue's remaining prompts. It is infinite if its route is not offered."""
        offer = self._offers.get(self._route_of(queue))
        return math.inf if offer is None else queue.load.prompt_tokens * offer.speed.prefill_s

    def assign(self, request: Request) -> None:
        """Choose the queue of a request that has just been added to the scheduler's list."""
        self._take_offers()
        if len(self._offers) > 1:
            usable = {route: offer for route, offer in self._offers.items() if self._is_usable(route, request)}
            loads = {self._route_of(queue): queue.load for queue in (self.usual, *self._spares.values())}
            digests = request.digests()
            response_tokens = min(request.emitter.room, self._backend.routes.response_tokens)
            choice = self._balancer.choose(usable, loads, digests, len(request.emitter.ids), response_tokens)
            if choice.route != self._usual_route:
                request.spare_route = choice.route
                self._spares.setdefault(choice.route, RouteQueue(choice.route))
            request.expected_cached_tokens = choice.cached_tokens
            request.is_spread = any(one.spare_route is not None for one in self._requests)
            self._balancer.keep_only(self._offers)
            self._balancer.remember(choice.route, digests)
        self.of(request).requests.append(request)

    def remove(self, request: Request) -> None:
        """Take out a request that has ended, and remember where its conversation can continue."""
        queue = self.of(request)
        queue.requests.remove(request)
        if len(self._offers) > 1:
            is_computed = request.stats.completion_tokens > 0
            self._balancer.remember(self._route_of(queue), request.digests(), is_computed=is_computed)

    def fail(self, request: Request) -> None:
        """Move a request whose pipeline has failed to the usual queue."""
        if request.spare_route is not None:
            self._avoided_until_s[request.spare_route] = perf_counter() + _AVOIDED_S
            self._recall(request)

    def review(self) -> None:
        """Follow the router's offers, and give an idle usual queue a request from a clearly slower one."""
        self._take_offers()
        if self.usual.requests or not self._spares:
            return
        usual = self._offers[self._usual_route]
        if usual.others.requests:
            return
        for queue in self.in_use():
            token_s = self._offers[self._route_of(queue)].speed.token_s
            if SETTINGS.peer_speed_trust * token_s > usual.speed.token_s and queue.requests[0].decoding:
                self._recall(queue.requests[0])
                return

    def _is_usable(self, route: Route, request: Request) -> bool:
        if route == self._usual_route:
            return True
        return request.can_take(route) and perf_counter() >= self._avoided_until_s.get(route, 0.0)

    def _take_offers(self) -> None:
        """Empty the queues of withdrawn routes. A burst stays on a usual route that has become a spare one."""
        offers = self._backend.routes.offers
        if offers is self._offers:
            return
        before = self._usual_route
        self._offers = offers
        self._usual_route, *spares = offers or [self._backend.pipelines]
        if before in spares and self.is_spread:
            queue = self._spares.setdefault(before, RouteQueue(before))
            for request in [one for one in self.usual.requests if one.can_take(before)]:
                self.usual.requests.remove(request)
                request.spare_route = before
                queue.requests.append(request)
        for route in [route for route in self._spares if route not in spares]:
            for request in self._spares[route].requests.copy():
                self._recall(request)
            del self._spares[route]
            self._avoided_until_s.pop(route, None)

    def _route_of(self, queue: RouteQueue) -> Route:
        return self._usual_route if queue.route is None else queue.route

    def _recall(self, request: Request) -> None:
        self.of(request).requests.remove(request)
        request.spare_route = None
        self.usual.requests.append(request)
        self.usual.requests.sort(key=self._requests.index)
