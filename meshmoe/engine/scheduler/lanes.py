"""Spreads a node's requests over its routes. `meshmoe.placement.balance` makes the choice.

A *lane* has the requests of one route. The routes share no node, so the scheduler batches each lane by itself, and all
of them compute at once. Wherever its layers run, a request is sampled and streamed by this node.

A request stays in its lane, unless that route fails or is withdrawn, or a clearly faster one falls idle. It then joins
the usual lane, and its KV cache follows as after any change of route (`meshmoe.engine.scheduler.kv_transfers`). When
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


class Lane:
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


class Lanes:
    """A scheduler's lanes. They belong to the compute thread.

    Attributes:
        usual: The lane of the usual route.
    """

    def __init__(self, backend: Backend, requests: Sequence[Request]) -> None:
        """``requests`` is the scheduler's own list, oldest first."""
        self._backend = backend
        self._requests = requests
        self.usual = Lane(None)
        self._spares: dict[Route, Lane] = {}
        self._balancer = Balancer[Route](BLOCK_TOKENS)
        self._offers: Mapping[Route, RouteOffer] = {}
        self._usual_route: Route = ()
        """The usual route when those offers were made."""
        self._avoided_until_s: dict[Route, float] = {}

    @property
    def is_spread(self) -> bool:
        """Whether any request is on a spare route."""
        return bool(self._spares) and any(lane.requests for lane in self._spares.values())

    def in_use(self) -> list[Lane]:
        """Return the lanes that have requests. This node's own route is last, so peers get their work first."""
        lanes = [lane for lane in (*reversed(self._spares.values()), self.usual) if lane.requests]
        return sorted(lanes, key=lambda lane: not self._route_of(lane))

    def of(self, request: Request) -> Lane:
        """Return a request's lane."""
        return self.usual if request.spare_route is None else self._spares.get(request.spare_route, self.usual)

    def prefill_s(self, lane: Lane) -> float:
        """Predict the time for a lane's remaining prompts. It is infinite if its route is not offered."""
        offer = self._offers.get(self._route_of(lane))
        return math.inf if offer is None else lane.load.prompt_tokens * offer.speed.prefill_s

    def assign(self, request: Request) -> None:
        """Choose the lane of a request that has just been added to the scheduler's list."""
        self._take_offers()
        if len(self._offers) > 1:
            usable = {route: offer for route, offer in self._offers.items() if self._is_usable(route, request)}
            loads = {self._route_of(lane): lane.load for lane in (self.usual, *self._spares.values())}
            digests = request.digests()
            response_tokens = min(request.writer.room, self._backend.routes.response_tokens)
            choice = self._balancer.choose(usable, loads, digests, len(request.writer.ids), response_tokens)
            if choice.route != self._usual_route:
                request.spare_route = choice.route
                self._spares.setdefault(choice.route, Lane(choice.route))
            request.expected_cached_tokens = choice.cached_tokens
            request.is_spread = any(one.spare_route is not None for one in self._requests)
            self._balancer.keep_only(self._offers)
            self._balancer.remember(choice.route, digests)
        self.of(request).requests.append(request)

    def remove(self, request: Request) -> None:
        """Take out a request that has ended, and remember where its conversation can continue."""
        lane = self.of(request)
        lane.requests.remove(request)
        if len(self._offers) > 1:
            is_computed = request.stats.completion_tokens > 0
            self._balancer.remember(self._route_of(lane), request.digests(), is_computed=is_computed)

    def fail(self, request: Request) -> None:
        """Move a request whose pipeline has failed to the usual lane."""
        if request.spare_route is not None:
            self._avoided_until_s[request.spare_route] = perf_counter() + _AVOIDED_S
            self._recall(request)

    def review(self) -> None:
        """Follow the router's offers, and give an idle usual lane a request from a clearly slower one."""
        self._take_offers()
        if self.usual.requests or not self._spares:
            return
        usual = self._offers[self._usual_route]
        if usual.others.requests:
            return
        for lane in self.in_use():
            token_s = self._offers[self._route_of(lane)].speed.token_s
            if SETTINGS.peer_speed_trust * token_s > usual.speed.token_s and lane.requests[0].decoding:
                self._recall(lane.requests[0])
                return

    def _is_usable(self, route: Route, request: Request) -> bool:
        if route == self._usual_route:
            return True
        return request.can_take(route) and perf_counter() >= self._avoided_until_s.get(route, 0.0)

    def _take_offers(self) -> None:
        """Empty the lanes of withdrawn routes. A burst's requests stay on a usual route that has become a spare one."""
        offers = self._backend.routes.offers
        if offers is self._offers:
            return
        before = self._usual_route
        self._offers = offers
        self._usual_route, *spares = offers or [self._backend.pipelines]
        if before in spares and self.is_spread:
            lane = self._spares.setdefault(before, Lane(before))
            for request in [one for one in self.usual.requests if one.can_take(before)]:
                self.usual.requests.remove(request)
                request.spare_route = before
                lane.requests.append(request)
        for route in [route for route in self._spares if route not in spares]:
            for request in self._spares[route].requests.copy():
                self._recall(request)
            del self._spares[route]
            self._avoided_until_s.pop(route, None)

    def _route_of(self, lane: Lane) -> Route:
        return self._usual_route if lane.route is None else lane.route

    def _recall(self, request: Request) -> None:
        self.of(request).requests.remove(request)
        request.spare_route = None
        self.usual.requests.append(request)
        self.usual.requests.sort(key=self._requests.index)
