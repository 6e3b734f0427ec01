"""Released names for what `meshmoe.engine.routes.RouteTable` holds. In their offers, None is the usual route."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from importlib import import_module
from time import perf_counter
from typing import TYPE_CHECKING, Any

from meshmoe.compat.retired.constants import ReleasedBackend

if TYPE_CHECKING:
    from meshmoe.core.ids import NodeId
    from meshmoe.engine.kvcache.remote import Route
    from meshmoe.gossip.messages import RoutedWork
    from meshmoe.placement.balance import RouteOffer, RouteSpeed


def _of_table(field: str) -> Any:
    """Return a property of a backend that reads and replaces one field of its routes."""

    def read(backend: Any) -> Any:
        return getattr(backend.routes, field)

    def write(backend: Any, value: Any) -> None:
        backend.routes = replace(backend.routes, **{field: value})

    return property(read, write)


def _released_offers(offers: Mapping[Route, RouteOffer]) -> dict[Route | None, RouteOffer]:
    return {route if at else None: offer for at, (route, offer) in enumerate(offers.items())}


def offers_of(
    home: NodeId, speeds: Mapping[tuple[NodeId, ...], RouteSpeed], others: Iterable[RoutedWork]
) -> dict[Route | None, RouteOffer]:
    """Return `ReleasedRoutes.route_offers`, given a router's speeds and the work that other nodes have published."""
    return _released_offers(import_module("meshmoe.node.drivers.routes").route_offers(home, speeds, others))


class ReleasedRoutes:
    """The released attributes of `meshmoe.engine.backends.base.Backend` that ``routes`` has replaced."""

    long_chunks = ReleasedBackend.long_chunks
    prefill_route = _of_table("prefill")
    chunk_rows = _of_table("chunk_rows")
    compute_bound = _of_table("compute_bound")
    link_s = _of_table("link_s")
    prefill_token_s = _of_table("prefill_token_s")
    response_tokens = _of_table("response_tokens")
    peer_tokens_max = _of_table("peer_tokens_max")
    gpu_shares = _of_table("gpu_shares")

    @property
    def route_offers(self: Any) -> dict[Route | None, RouteOffer]:
        """The usual route under the key None, and then each spare route; empty if there is no spare one."""
        return _released_offers(self.routes.offers)

    @route_offers.setter
    def route_offers(self: Any, offers: Mapping[Route | None, RouteOffer]) -> None:
        usual = {self.pipelines: offers[None]} if offers else {}
        spares = {route: offer for route, offer in offers.items() if route is not None and route not in usual}
        self.routes = replace(self.routes, offers=usual | spares)


class ReleasedPrefillPlanner:
    """The released method of a prefill planner that ``holds_decode_back`` has replaced."""

    def goes_before_decode(self: Any, oldest: Any) -> bool:
        """Return whether the pending prompts arrived with the oldest decoding request, and go first on a GPU."""
        prefill = import_module("meshmoe.engine.scheduler.prefill")
        rows = sum(request.pending for request in self._requests if not request.decoding)
        is_new = perf_counter() - oldest.arrived_s < prefill.TOGETHER_S
        return bool(self._backend.gpu_only and is_new and rows <= prefill.GPU_ROWS_MAX)
