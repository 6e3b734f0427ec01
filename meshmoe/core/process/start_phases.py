"""Records when each phase of this process's start began and ended, for one line in the log. Thread-safe.

Phases overlap, and one that is entered several times lasts from its first beginning to its last end.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

_ORIGIN_S = time.monotonic()

_began_s = dict[str, float]()
_ended_s = dict[str, float]()


@contextmanager
def start_phase(name: str) -> Iterator[None]:
    """Count the block, or the function that this decorates, toward a phase."""
    _began_s.setdefault(name, time.monotonic() - _ORIGIN_S)
    try:
        yield
    finally:
        _ended_s[name] = time.monotonic() - _ORIGIN_S


def describe_start() -> str:
    """Return a line with the phases that have ended, in seconds since this module was imported."""
    ended_s = _ended_s.copy()
    phases = [f"{name} {_began_s[name]:.1f}-{ended_s[name]:.1f}" for name in sorted(ended_s, key=_began_s.__getitem__)]
    return f"the start took {max(ended_s.values(), default=0.0):.1f} s: {', '.join(phases)}"
