"""Released attributes of a request that meshmoe itself no longer uses."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from meshmoe.engine.kvcache.remote import RoutedPrefix
from meshmoe.engine.scheduler.in_flight import Flight, StepsInFlight
from meshmoe.engine.scheduler.transfer_state import Phase, TransferState

_CHUNKING = "meshmoe.engine.scheduler.chunking"
"""That module imports the request's, so it cannot be imported while the request's class is being extended."""


class ReleasedRequest:
    """Presents the states of a request's ``transfer`` and ``flight`` as attributes that released programs use."""

    transfer: TransferState
    flight: StepsInFlight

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
