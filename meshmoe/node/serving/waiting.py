"""Bounds the requests that wait for a model, in number and in time."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import trio

from meshmoe.core.errors import NotReadyError

WAIT_S_MAX = 300.0
"""How long a request waits for its model. A longer wait delays the error if the model never loads."""

WAITING_MAX = 256
"""How many requests may wait."""

POLL_S = 0.05


class WaitQueue:
    """The requests that are waiting. ``length`` is their number."""

    def __init__(self) -> None:
        self.length = 0

    @contextmanager
    def waiting(self, reason: Callable[[], str]) -> Iterator[None]:
        """Count a request as waiting for the duration of the block. ``reason`` returns what it is waiting for.

        Raises:
            NotReadyError: The queue is full, or the block has taken `WAIT_S_MAX` and was cancelled.
        """
        if self.length >= WAITING_MAX:
            raise NotReadyError(f"{reason()}, and {self.length} requests are waiting already: try again later")
        self.length += 1
        try:
            with trio.move_on_after(WAIT_S_MAX) as scope:
                yield
        finally:
            self.length -= 1
        if scope.cancelled_caught:
            raise NotReadyError(f"{reason()}, and this request has waited for {WAIT_S_MAX:.0f} s: try again later")
