"""Records when each phase of a start began and ended, for one line in the log. Thread-safe.

Phases overlap, and one that is entered several times lasts from its first beginning to its last end.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakSet


class StartPhases:
    """The phases that all threads go through, from this object's creation on."""

    def __init__(self) -> None:
        self._origin_s = time.monotonic()
        self._spans = dict[str, tuple[float, float]]()
        with _lock:
            _recorders.add(self)

    def add(self, name: str, began_s: float, ended_s: float) -> None:
        """Count an interval of the monotonic clock toward a phase, unless it has begun before this object."""
        if began_s >= self._origin_s:
            first_s, last_s = self._spans.get(name, (began_s, ended_s))
            self._spans[name] = min(first_s, began_s), max(last_s, ended_s)

    def __str__(self) -> str:
        """Return the time until the latest end of a phase, and the phases that have ended, in seconds."""
        origin_s = self._origin_s
        with _lock:
            spans = sorted((first - origin_s, last - origin_s, name) for name, (first, last) in self._spans.items())
        phases = ", ".join(f"{name} {first_s:.1f}-{last_s:.1f}" for first_s, last_s, name in spans)
        return f"{max((last_s for _, last_s, _ in spans), default=0.0):.1f} s: {phases}"


_lock = threading.Lock()
_recorders = WeakSet[StartPhases]()
_of_process = StartPhases()


@contextmanager
def start_phase(name: str) -> Iterator[None]:
    """Count the block, or the function that this decorates, toward a phase."""
    began_s = time.monotonic()
    try:
        yield
    finally:
        ended_s = time.monotonic()
        with _lock:
            for recorder in _recorders:
                recorder.add(name, began_s, ended_s)


def describe_start() -> str:
    """Return a line with the phases of this process, in seconds since this module was imported."""
    return f"the start took {_of_process}"
