"""Says which routes a request can use: its KV cache must fit on all nodes, and its prompt must allow pipelines."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Protocol

from meshmoe.core.errors import CapacityError
from meshmoe.core.messages import LayerRange
from meshmoe.engine.kvcache.layout import ALL_LAYERS, ROWS_MAX
from meshmoe.engine.kvcache.remote import Route, local_layers
from meshmoe.engine.remote_interface import Pipeline


class Caches(Protocol):
    """The KV caches of this node and its peers. `meshmoe.engine.backends.base.Backend` implements it."""

    @property
    def tokens_max(self) -> int:
        """The longest sequence that fits on the usual route, on an overflow one, or on this node alone."""

    def tokens_max_here(self, layers: int, rows: int) -> int:
        """Return the longest sequence for which this node can hold a mask of layers, in steps of ``rows``."""

    def tokens_max_on_peers(self, ranges: Iterable[LayerRange]) -> float:
        """Return the longest sequence that peers can hold for these layers."""

    def followers(self, route: Sequence[Pipeline]) -> tuple[LayerRange, ...]:
        """Return the followers of the groups on a route, each with the layers whose KV cache it needs."""

    def peer_followers(self, route: Sequence[Pipeline]) -> tuple[LayerRange, ...]:
        """Return the same without the followers of this node's own group."""


@dataclass(frozen=True, slots=True)
class Needs:
    """What a request requires of a route at one moment. Safe on any thread.

    Attributes:
        caches: The caches in which it must fit.
        tokens: Its length.
        response_tokens_max: The most tokens that it may still generate.
        layers: The mask of the layers that it computes: all, except while lost layers are being recomputed.
        whole_image_rows: The rows of its largest image with bidirectional attention, which one step on one node must
            compute; 0 without one.
        image_layers: The number of early layers that must stay with the first one, because only that node receives the
            image features that are added after them (DeepStack).
        is_one_chunk: Whether the backend must prefill it in one chunk that is larger than peers accept.
    """

    caches: Caches
    tokens: int
    response_tokens_max: int
    layers: int = ALL_LAYERS
    whole_image_rows: int = 0
    image_layers: int = 0
    is_one_chunk: bool = False

    def has_room(self, route: Route) -> bool:
        """Return whether the KV caches of a route can hold its tokens."""
        return self.tokens <= min(self._tokens_max_here(route), self.caches.tokens_max_on_peers(chain(*route)))

    def can_take(self, route: Route) -> bool:
        """Return whether it can use all pipelines of a route, and has room for its other layers for a while."""
        return len(self.usable_part(route)) == len(route) and self._foreseen_tokens <= self._tokens_max_here(route)

    def usable_part(self, route: Route) -> Route:
        """Return those pipelines of a route that it can use together. A peer may be in several of them."""
        if self.is_one_chunk or self.whole_image_rows:
            return ()
        usable: Route = ()
        for pipeline in route:
            splits_images = any(0 < layers.begin < self.image_layers for layers in pipeline)
            if not splits_images and self._fits_on([*chain(*usable), *pipeline]):
                usable += (pipeline,)
        return usable

    def followers_on(self, route: Route, *, bypasses_group: bool = False) -> tuple[LayerRange, ...]:
        """Return the followers that need its KV cache on a route, if all of them can hold it."""
        if self.whole_image_rows:
            return ()
        followers = self.caches.peer_followers(route) if bypasses_group else self.caches.followers(route)
        return followers if followers and self._fits_on(followers) else ()

    def no_room_error(self) -> CapacityError:
        """Return the error for a request that does not fit on any route."""
        tokens_max = self.caches.tokens_max
        if self.tokens <= tokens_max and not (self.whole_image_rows or self.image_layers or self.is_one_chunk):
            tokens_max = self._tokens_max_here(())  # The usual route would hold it, but has failed.
        if self.tokens > tokens_max:
            return CapacityError(
                f"this request has {self.tokens} tokens, but the machines that are running now have a KV cache for "
                f"only {tokens_max}; start the missing ones (see `meshmoe status`), or shorten the request"
            )
        return CapacityError(
            f"this request has {self.tokens} tokens, but it cannot be divided among the machines, and this one alone "
            f"has a KV cache for {self._tokens_max_here(())}; shorten the request, or leave its images out"
        )

    @property
    def _foreseen_tokens(self) -> int:
        """Its length a little later. It leaves a node before that is full, so that its KV cache can move meanwhile."""
        return self.tokens + min(self.response_tokens_max, ROWS_MAX)

    def _tokens_max_here(self, route: Route) -> int:
        return self.caches.tokens_max_here(local_layers(route) & self.layers, max(ROWS_MAX, self.whole_image_rows))

    def _fits_on(self, ranges: Sequence[LayerRange]) -> bool:
        """Return whether the KV cache of each of these peers can hold it, for a while or for longer than here."""
        tokens_max = self.caches.tokens_max_on_peers(ranges)
        if self._foreseen_tokens <= tokens_max:
            return True
        return self.tokens <= tokens_max and self._tokens_max_here(()) < tokens_max
