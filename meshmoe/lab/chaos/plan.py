"""Plans which faults happen when. The plan is a pure function of a seed, so that a run can be repeated.

Only one fault at a time removes a resource (a node, its links, its disk). The mesh guarantees to survive one such
fault, and a run must not mistake too many faults for a bug. Other faults (slow links, garbage) may overlap with it.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import NamedTuple

CALM_S = 15.0
"""The time before the first fault."""

HEAL_S = 12.0
"""The pause between two faults that remove a resource: detection takes 5 s, and repair some more."""

_SHORT_RUN_S = 80.0
"""A shorter run gets the faults of a run of this length, with all times compressed."""

RESTARTS = ("kill", "leave", "wipe")
_COMES_BACK_S = 20.0
"""How long a restarted node may take to serve again on a busy machine."""


class FaultKind(NamedTuple):
    """A kind of fault.

    Attributes:
        weight: Its frequency relative to the other kinds.
        lasts_s: Its shortest and longest duration.
        takes_away: Whether it removes a resource from the mesh.
        what: A description for the report.
    """

    weight: float
    lasts_s: tuple[float, float]
    takes_away: bool
    what: str


KINDS: dict[str, FaultKind] = {
    "kill": FaultKind(2, (5, 15), True, "SIGKILL, started again later"),
    "stop": FaultKind(2, (1, 12), True, "SIGSTOP, then SIGCONT"),
    "leave": FaultKind(1, (5, 10), True, "SIGTERM: leaves gracefully, joins again later"),
    "wipe": FaultKind(1, (5, 10), True, "SIGKILL and all weights deleted, started again later"),
    "partition": FaultKind(2, (2, 15), True, "all links of a node blocked"),
    "loss": FaultKind(1, (5, 15), False, "5 % of packets lost on all links of a node"),
    "delay": FaultKind(1, (5, 15), False, "40 ms more on all links of a node"),
    "disk-full": FaultKind(1, (5, 15), False, "no file of a node may grow"),
    "noise": FaultKind(1, (2, 5), False, "random bytes to a node's ports, without a key"),
    "stranger": FaultKind(1, (2, 5), False, "a peer with a key but without a token, sending garbage"),
    "corrupt": FaultKind(1, (2, 5), False, "an admitted member that sends damaged messages at full speed"),
}


class Fault(NamedTuple):
    """One fault of a plan; times are seconds since the run began."""

    at_s: float
    kind: str
    node: str
    lasts_s: float


def make_plan(seed: int, nodes: Sequence[str], duration_s: float, kinds: Sequence[str] = tuple(KINDS)) -> list[Fault]:
    """Return the faults in order of their start. All of them end at least `HEAL_S` before the run does.

    That time shrinks with all others in a run of less than `_SHORT_RUN_S`.

    Args:
        seed: The random seed, which determines the whole plan.
        nodes: The names of the nodes.
        duration_s: The length of the run.
        kinds: The kinds of fault to choose from.
    """
    if duration_s < _SHORT_RUN_S:
        scale = duration_s / _SHORT_RUN_S
        longer = make_plan(seed, nodes, _SHORT_RUN_S, kinds)
        return [fault._replace(at_s=scale * fault.at_s, lasts_s=scale * fault.lasts_s) for fault in longer]
    rng = Random(seed)
    plan: list[Fault] = []
    for takes_away, gap_s in ((True, HEAL_S), (False, 6.0)):
        some = [kind for kind in kinds if KINDS[kind].takes_away is takes_away]
        if not some:
            continue
        # Use every kind once before choosing at random, so that a run of a few minutes includes them all.
        queue = rng.sample(some, len(some))
        now_s = CALM_S + rng.uniform(0, 5)
        while True:
            kind = queue.pop() if queue else rng.choices(some, [KINDS[k].weight for k in some])[0]
            lasts_s = rng.uniform(*KINDS[kind].lasts_s)
            if now_s + lasts_s + HEAL_S > duration_s:
                break
            there = list(nodes) if takes_away else _there(plan, nodes, now_s, now_s + lasts_s)
            plan.append(Fault(now_s, kind, rng.choice(there), lasts_s))
            now_s += lasts_s + gap_s + rng.uniform(0, 6)
    return sorted(plan)


def _there(plan: Sequence[Fault], nodes: Sequence[str], from_s: float, to_s: float) -> list[str]:
    """Return the nodes that should be running for the whole interval; a fault on a killed node would do nothing."""
    gone = {
        fault.node
        for fault in plan
        if fault.kind in RESTARTS and fault.at_s < to_s and fault.at_s + fault.lasts_s + _COMES_BACK_S > from_s
    }
    return [node for node in nodes if node not in gone] or list(nodes)
