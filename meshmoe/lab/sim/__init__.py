"""Two seeded, deterministic simulators: `protocols` runs the mesh's state machines, and `engine` generates tokens.

A seed is a function ``(seed, say) -> Outcome`` that raises `InvariantError`, and passes each event to ``say``. All of
its randomness comes from the number, so a failure can be replayed.
"""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple


class InvariantError(AssertionError):
    """An invariant does not hold; the message names it."""


class Outcome(NamedTuple):
    """What a seed that passes has done.

    Attributes:
        subject: What it has simulated, such as its model or its number of nodes.
        counts: How often each noteworthy event has happened.
        digest: A hash of its events with their virtual times. A replay has the same.
        settled_s: The time from the end of the faults until each condition held permanently.
    """

    subject: str
    counts: Counter[str]
    digest: str
    settled_s: dict[str, float]
