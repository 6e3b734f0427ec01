"""Chooses the route of each request by the load at that moment. It does no I/O.

The router offers a node its usual route, and *spare* routes that share no node with it or with each other. A request
takes the one on which it would end first, behind the work that is already there. The balancer remembers which prefixes
it has sent where, as SGLang's cache-aware router does, so a conversation stays with its KV cache. A prefix
that a finished request has left can also be copied to another route, so requests with a common prompt spread too.

The copies of a local model are routes as well (`meshmoe.node.local.assignments`).
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Hashable, Mapping, Sequence
from typing import NamedTuple

MARGIN = 0.05
"""The share of the time that any change must save. A lower value follows noise, a higher one leaves speed unused."""

MOVED_SHARE_MAX = 0.75
"""A request leaves a viable route only for one that needs less than this share of the time, because it has to move its
KV cache."""

ROUTE_CHANGE_S = 1.0
"""What it takes a request to change its route, besides moving its KV cache. A higher value keeps longer prompts on the
route of their decode steps."""

_BLOCKS_MAX = 16384
"""The most KV blocks that are remembered for each route. A route's nodes may have dropped some of them."""


class RouteSpeed(NamedTuple):
    """The predicted speed of a route.

    Attributes:
        prefill_s: The time per token of a prompt.
        token_s: The time of a decode step for one request.
        further_s: What each further request adds to that step.
        copy_s: The time per token to copy a cached prefix from another route. It is infinite if that is impossible.
    """

    prefill_s: float
    token_s: float
    further_s: float
    copy_s: float = math.inf


class RouteLoad(NamedTuple):
    """The work on a route.

    Attributes:
        requests: The number of requests.
        prompt_tokens: The tokens that they have yet to prefill.
    """

    requests: float = 0.0
    prompt_tokens: float = 0.0


class RouteOffer(NamedTuple):
    """A route's speed, and the work that other nodes have given to it."""

    speed: RouteSpeed
    others: RouteLoad = RouteLoad()

    def end_s(self, own: RouteLoad, prompt_tokens: float, response_tokens: float) -> float:
        """Predict the time of a further request, behind the others' work and this node's ``own``."""
        speed, others = self
        prefill_s = (others.prompt_tokens + own.prompt_tokens + prompt_tokens) * speed.prefill_s
        return prefill_s + response_tokens * (speed.token_s + (others.requests + own.requests) * speed.further_s)


class RouteChoice[Route: Hashable](NamedTuple):
    """A request's route, and the tokens of its prompt that it is not expected to prefill there."""

    route: Route
    cached_tokens: int


class Balancer[Route: Hashable]:
    """Assigns one node's requests to routes."""

    def __init__(self, block_tokens: int) -> None:
        """``block_tokens`` is the number of tokens in a KV block."""
        self._block_tokens = block_tokens
        self._sent: dict[Route, OrderedDict[bytes, bool]] = {}
        """The digests of each route's blocks, least recently used first, each with whether it has been computed yet."""

    def choose(
        self,
        offers: Mapping[Route, RouteOffer],
        loads: Mapping[Route, RouteLoad],
        digests: Sequence[bytes],
        prompt_tokens: int,
        response_tokens: float,
    ) -> RouteChoice[Route]:
        """Choose the route for a new request: the one with the least of `times_s`."""
        times_s = self.times_s(offers, loads, digests, prompt_tokens, response_tokens)
        return min(times_s, key=times_s.__getitem__)

    def times_s(
        self,
        offers: Mapping[Route, RouteOffer],
        loads: Mapping[Route, RouteLoad],
        digests: Sequence[bytes],
        prompt_tokens: int,
        response_tokens: float,
    ) -> dict[RouteChoice[Route], float]:
        """Predict when a new request would end on each route, with the prefix that is there or with a copied one.

        Args:
            offers: The routes that it can use. The one with its longest prefix, or else the first if that is idle,
                has the margin taken off its time.
            loads: This node's own work on each route that has any.
            digests: Those of the full blocks of its prompt.
            prompt_tokens: The length of its prompt.
            response_tokens: The expected length of its response.
        """
        cached = {route: self.cached_tokens(route, digests) for route in offers}
        most_cached = max(cached.values())
        computed = max(self.cached_tokens(route, digests, only_computed=True) for route in offers)

        def time_s(choice: RouteChoice[Route]) -> float:
            offer = offers[choice.route]
            copied = choice.cached_tokens - cached[choice.route]
            copy_s = copied * offer.speed.copy_s + ROUTE_CHANGE_S if copied else 0.0
            # Tokens that another route has cached count twice, because computing them again also delays later requests.
            tokens = prompt_tokens - choice.cached_tokens + most_cached - choice.cached_tokens
            return copy_s + offer.end_s(loads.get(choice.route, RouteLoad()), tokens, response_tokens)

        in_place = [RouteChoice(route, tokens) for route, tokens in cached.items()]
        with_copy = [RouteChoice(route, computed) for route, tokens in cached.items() if tokens < computed]
        kept = max(in_place, key=lambda choice: choice.cached_tokens)
        times_s = {choice: time_s(choice) for choice in in_place + with_copy}
        # If no cache would be lost, a margin would give the first route more than its part of a burst.
        if most_cached or not loads.get(kept.route, RouteLoad()).requests:
            times_s[kept] *= 1 - MARGIN
        return times_s

    def cached_tokens(self, route: Route, digests: Sequence[bytes], *, only_computed: bool = False) -> int:
        """Return the length of the longest prefix that a route has been given, or that it has already computed."""
        sent = self._sent.get(route, OrderedDict())
        has = sent.get if only_computed else sent.__contains__
        blocks = next((at for at, digest in enumerate(digests) if not has(digest)), len(digests))
        return blocks * self._block_tokens

    def remember(self, route: Route, digests: Sequence[bytes], *, is_computed: bool = False) -> None:
        """Record that a route has a prefix, or is about to compute it."""
        sent = self._sent.setdefault(route, OrderedDict())
        for digest in reversed(digests):  # A prefix is forgotten from its end.
            sent[digest] = sent.pop(digest, False) or is_computed
        while len(sent) > _BLOCKS_MAX:
            sent.popitem(last=False)

    def forget(self, route: Route) -> None:
        """Forget the prefixes of a route that has lost its cache."""
        self._sent.pop(route, None)

    def keep_only(self, routes: Mapping[Route, object]) -> None:
        """Forget the prefixes of all other routes."""
        self._sent = {route: sent for route, sent in self._sent.items() if route in routes}
