"""The engine's interface for copying KV blocks between nodes. `meshmoe.sharing.remote.kv` implements it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple, Protocol

import trio

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import LayerRange
from meshmoe.engine.kvcache.layout import ALL_LAYERS, Prefix, layer_mask

type Route = tuple[tuple[LayerRange, ...], ...]
"""A request's pipelines, in layer order. Its home node computes all other layers."""


class PrefillRoute(NamedTuple):
    """A route on which long prompts are faster than on the route of the decode steps.

    Attributes:
        pipelines: The route.
        saved_s: Returns the seconds that a prompt saves on it, given its uncached tokens there and on the usual route.
    """

    pipelines: Route
    saved_s: Callable[[int, int], float]


def local_layers(pipelines: Sequence[Sequence[LayerRange]]) -> int:
    """Return the mask of the layers that the home node computes on a route with these pipelines."""
    return ~sum(layer_mask(pipeline[0].begin, pipeline[-1].end) for pipeline in pipelines)


def layers_by_node(ranges: Iterable[LayerRange]) -> dict[NodeId, int]:
    """Return the mask of the layers that each node has in some ranges."""
    found = dict[NodeId, int]()
    for one in ranges:
        found[NodeId(one.node)] = found.get(NodeId(one.node), 0) | layer_mask(one.begin, one.end)
    return found


def within(ranges: Iterable[LayerRange], begin: int, end: int) -> tuple[LayerRange, ...]:
    """Return the parts of layer ranges that lie from ``begin`` up to ``end``."""
    cut = (LayerRange(one.node, max(begin, one.begin), min(end, one.end)) for one in ranges)
    return tuple(one for one in cut if one.begin < one.end)


@dataclass(frozen=True)
class RoutedPrefix:
    """The first blocks of a request, and the route whose nodes have or need them.

    Attributes:
        prefix: The blocks.
        pipelines: The route.
        layers: The mask of the layers that are meant: all, except while lost layers are being recomputed.
        followers: The members of the route's groups that do not lead, each with the layers that it needs too.
    """

    prefix: Prefix
    pipelines: Route
    layers: int = ALL_LAYERS
    followers: tuple[LayerRange, ...] = field(kw_only=True)

    def first(self, blocks: int) -> RoutedPrefix:
        """Return a copy with at most this many blocks."""
        return replace(self, prefix=self.prefix.first(blocks))


class RemoteReleases(Protocol):
    """Frees the KV cache that a request has on other nodes."""

    def release(self, sequence: int, pipelines: Route) -> None:
        """Notify the nodes of these pipelines that a sequence has ended. Safe on any thread."""


class RemoteCache(Protocol):
    """Copies KV blocks between nodes. No method raises: what cannot be copied is recomputed."""

    def cached_here(self, prefix: Prefix, layers: int = ALL_LAYERS) -> int:
        """Return how many blocks of a prefix this node has in these layers. Safe on any thread."""

    def is_worth_asking(self, wanted: RoutedPrefix, token_s: float) -> bool:
        """Return whether prefill should wait for `gather`, given its time per token. Safe on any thread."""

    async def gather(self, wanted: RoutedPrefix, token_s: float | None) -> int:
        """Have each node of a route fetch its layers of a prefix, and return how many blocks they all have.

        Args:
            wanted: The prefix and the route.
            token_s: The prefill time per token, which copying must beat. None if no request is waiting.
        """

    async def protect(self, current: Callable[[], RoutedPrefix | None], done: trio.Event) -> None:
        """Keep a second copy of each layer of a growing context, until ``done`` is set and the copies are complete."""
