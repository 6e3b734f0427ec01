"""The steps that one request has in flight.

There is usually one. In a pipeline there can be several consecutive chunks of a prompt. Until the last one has ended,
nothing may roll the request's sequence back, so a failure is first only recorded::

    SETTLED --begin--> VALID --fail--> FAILED
                         |               |
                         +----discard----+--> STALE

`StepsInFlight.settle` leads from every state back to SETTLED.
"""

from __future__ import annotations

from enum import Enum, auto


class Flight(Enum):
    """The states of `StepsInFlight`."""

    SETTLED = auto()
    """No step is in flight, and the sequence holds only verified tokens."""
    VALID = auto()
    """Steps are in flight, and further ones may follow them."""
    FAILED = auto()
    """A step has failed. Earlier ones may still deliver their output, but no step may begin."""
    STALE = auto()
    """The request has ended. Its remaining steps are abandoned, and may fail unseen."""


class StepsInFlight:
    """One request's steps in flight. It belongs to the compute thread.

    Attributes:
        state: Its state.
        count: The number of steps.
        error: The first error of a step that was not stale.
    """

    def __init__(self) -> None:
        self.state = Flight.SETTLED
        self.count = 0
        self.error: Exception | None = None

    @property
    def is_interrupted(self) -> bool:
        """Whether no further step may begin before `settle`."""
        return self.state is Flight.FAILED or self.state is Flight.STALE

    def begin(self) -> None:
        """Record that a step has been scheduled."""
        self.count += 1
        if self.state is Flight.SETTLED:
            self.state = Flight.VALID

    def fail(self, error: Exception) -> None:
        """Record a step's error. A stale step's is ignored."""
        if self.state is Flight.VALID:
            self.state = Flight.FAILED
            self.error = error

    def discard(self) -> None:
        """Record that the steps after the current one, if there are any, are of no use."""
        if self.count > 1:
            self.state = Flight.STALE

    def end(self) -> None:
        """Record that a step has ended, in whatever way."""
        self.count -= 1

    def settle(self) -> Exception | None:
        """Forget the steps, all of which have ended, and return the error that is left to handle."""
        error = self.error
        self.state = Flight.SETTLED
        self.error = None
        return error
