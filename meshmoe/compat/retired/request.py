"""Released attributes of a request that meshmoe itself no longer uses."""

from __future__ import annotations

from dataclasses import replace
from importlib import import_module
from typing import Any

from meshmoe.core.errors import CapacityError
from meshmoe.engine.kvcache.remote import PrefillRoute, Route, RoutedPrefix
from meshmoe.engine.routing.choice import Choice
from meshmoe.engine.routing.needs import Needs
from meshmoe.engine.scheduler.in_flight import Flight, StepsInFlight
from meshmoe.engine.scheduler.transfer_state import Phase, TransferState
from meshmoe.transport.messages import LayerRange

_CHUNKING = "meshmoe.engine.scheduler.chunking"
"""That module imports the request's, so it cannot be imported while the request's class is being extended."""


class ReleasedRequest:
    """Presents a request's ``route``, ``transfer`` and ``flight`` as released programs use them."""

    transfer: TransferState
    flight: StepsInFlight
    route: Choice
    needs: Needs
    pipelines: Route

    def best_route(self) -> Route:
        """Return the pipelines that the request would use if it started now."""
        return self.route.now.pipelines

    def decode_route(self) -> Route:
        """Return the pipelines for its decode steps."""
        return self.route.decode.pipelines

    def prefill_route(self: Any) -> PrefillRoute | None:
        """Return the route for long prompts, if there is one that the request can use."""
        route: PrefillRoute | None = self._backend.routes.prefill
        if route is None or self.pipeline_failures or route.pipelines == self.decode_route():
            return None
        return route if self.can_take(route.pipelines) else None

    def can_take(self, route: Route) -> bool:
        """See `Needs.can_take`."""
        return self.needs.can_take(route)

    def has_room(self, route: Route | None = None) -> bool:
        """Return whether the KV caches of a route, by default its own, can hold its tokens."""
        return self.needs.has_room(self.pipelines if route is None else route)

    def no_room_error(self) -> CapacityError:
        """See `Needs.no_room_error`."""
        return self.needs.no_room_error()

    def followers_on(self, route: Route) -> tuple[LayerRange, ...]:
        """See `Needs.followers_on`."""
        return self.needs.followers_on(route)

    @property
    def spare_route(self) -> Route | None:
        """The route of its queue, unless that is the usual one. Only a request without a queue may be given one."""
        return self.route.queue if self.route.is_spare else None

    @spare_route.setter
    def spare_route(self: Any, route: Route | None) -> None:
        queue = self._backend.pipelines if route is None else route
        self.route = replace(self.route, queue=queue, is_spare=route is not None)

    @property
    def expected_cached_tokens(self) -> int:
        """How much of its prompt its queue had been given before."""
        return self.route.cached_tokens

    @expected_cached_tokens.setter
    def expected_cached_tokens(self, tokens: int) -> None:
        self.route = replace(self.route, cached_tokens=tokens)

    @property
    def is_spread(self) -> bool:
        """Whether it is on a spare route, unless a program has assigned this. It has no effect."""
        return bool(vars(self).get("is_spread", self.route.is_spare))

    @is_spread.setter
    def is_spread(self, is_spread: bool) -> None:
        vars(self)["is_spread"] = is_spread

    @property
    def planned_rows(self: Any) -> int | None:
        """The chunk size that the router has chosen for its route and its length; None if there is none."""
        rows: int | None = import_module(_CHUNKING).routers_size(self._backend, self)
        return rows

    def uncut(self, count: int) -> int:
        """Adjust a chunk size so that the chunk does not split an image with bidirectional attention."""
        return int(import_module(_CHUNKING).around_images(self, count))

    @property
    def stale(self) -> bool:
        """Whether all steps in flight rest on a wrong draft."""
        return self.flight.state is Flight.STALE

    @stale.setter
    def stale(self, is_stale: bool) -> None:
        self._set_flight(self.flight.error, is_stale=is_stale)

    @property
    def broken(self) -> Exception | None:
        """The first error of the steps in flight."""
        return self.flight.error

    @broken.setter
    def broken(self, error: Exception | None) -> None:
        self._set_flight(error, is_stale=self.stale)

    def _set_flight(self, error: Exception | None, *, is_stale: bool) -> None:
        flight = self.flight
        flight.error = error
        if is_stale:
            flight.state = Flight.STALE
        elif error is not None:
            flight.state = Flight.FAILED
        else:
            flight.state = Flight.VALID if flight.count else Flight.SETTLED

    @property
    def gathering(self) -> RoutedPrefix | None:
        """The prefix that is being fetched, if any."""
        return self.transfer.prefix if self.transfer.phase is Phase.FETCHING else None

    @gathering.setter
    def gathering(self, prefix: RoutedPrefix | None) -> None:
        self._set_phase(Phase.FETCHING, is_on=prefix is not None)
        if prefix is not None:
            self.transfer.prefix = prefix

    @property
    def gathered(self) -> RoutedPrefix | None:
        """The prefix that has been fetched, if any."""
        return self.transfer.prefix if self.transfer.phase is Phase.FETCHED else None

    @gathered.setter
    def gathered(self, prefix: RoutedPrefix | None) -> None:
        self._set_phase(Phase.FETCHED, is_on=prefix is not None)
        if prefix is not None:
            self.transfer.prefix = prefix

    @property
    def moving(self) -> bool:
        """Whether the request is moving to another route."""
        return self.transfer.phase is Phase.MOVING

    @moving.setter
    def moving(self, is_moving: bool) -> None:
        self._set_phase(Phase.MOVING, is_on=is_moving)

    def _set_phase(self, phase: Phase, *, is_on: bool) -> None:
        state = self.transfer
        if is_on:
            state.phase = phase
        elif state.phase is phase:
            state.phase = Phase.NEW if state.published is None else Phase.RUNNING
