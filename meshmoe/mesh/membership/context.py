"""State that the parts of the membership machine share: this node's identity, timers, health and outgoing effects."""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import IntEnum, auto
from random import Random
from typing import NamedTuple

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Endpoints
from meshmoe.mesh.membership.config import MembershipConfig
from meshmoe.mesh.membership.events import MembershipEffect, NameConflict
from meshmoe.mesh.membership.messages import UPDATES_MAX, Member, MemberState, MemberUpdate, update_bytes


class TimerKind(IntEnum):
    """The purpose of a timer. The comments give its subject in parentheses, if it has one."""

    ROUND = auto()  # probe the next member
    RETRY = auto()  # send a probe again (probe id)
    END = auto()  # a probe has failed (probe id)
    INDIRECT_RETRY = auto()  # send a probe for somebody else again (probe id)
    NACK = auto()  # tell the asker that the target is silent (probe id)
    INDIRECT_END = auto()  # forget a probe made for somebody else (probe id)
    VERIFY = auto()  # probe a suspect (node)
    JUDGE = auto()  # a suspect's time may be over (node)
    FORGET = auto()  # a member has been gone for long (node)
    GOSSIP = auto()  # spread news
    SYNC = auto()  # exchange the whole table with somebody
    PROBE_DEAD = auto()  # see whether one of the dead is back
    VISIT = auto()  # see whether one of those who left is back
    FAREWELL = auto()  # say goodbye again


class Timer(NamedTuple):
    """Name of a deadline."""

    kind: TimerKind
    subject: NodeId | int = 0


class Awareness:
    """Local health: how far this node may trust that a silent peer is at fault, and not itself.

    Lifeguard (arXiv 1707.00788, section IV-A, LHA-Probe) keeps one score: failed probes whose helpers also stay silent,
    and accusations that this node had to refute, raise it; answered probes lower it; it multiplies the probe interval.

    Here there are two scores, because they have different consequences. The *probe* score is Lifeguard's. The *lag*
    score is the lateness of the event loop, as on a machine saturated by compute. Both slow the probes down. Only lag
    stretches suspicions, because silence proves nothing while this node was not listening. Under packet loss every
    node's probe score rises, and stretching suspicions by it would leave real deaths undetected.
    """

    __slots__ = ("_config", "_lag", "_lag_since_s", "_probe")

    def __init__(self, config: MembershipConfig, now: float) -> None:
        self._config = config
        self._probe = 0
        self._lag = 0
        self._lag_since_s = now

    def answered(self) -> None:
        """A probe of this node was answered."""
        self._probe = max(0, self._probe - 1)

    def failed(self, nacks_expected: int, nacks: int) -> None:
        """A probe failed. A helper's nack proves this node's links sound; each missing one counts against them."""
        self._raise_probe(nacks_expected - nacks if nacks_expected else 1)

    def accused(self) -> None:
        """This node had to refute: others miss its answers."""
        self._raise_probe(1)

    def late(self, late_s: float, now: float) -> None:
        """The loop was late by ``late_s``: the lag score is at least one point for each whole ``late_unit_s``."""
        points = min(self._config.health_max - 1, int(late_s / self._config.late_unit_s))
        if points and points >= self.lag(now):
            self._lag = points
            self._lag_since_s = now

    def lag(self, now: float) -> int:
        """The lag score, after its decay of one in ``late_decay_s``."""
        return max(0, self._lag - int((now - self._lag_since_s) / self._config.late_decay_s))

    def score(self, now: float) -> int:
        """From 0, healthy, to ``health_max - 1``."""
        return min(self._config.health_max - 1, self._probe + self.lag(now))

    def _raise_probe(self, points: int) -> None:
        self._probe = min(self._config.health_max - 1, self._probe + max(0, points))


class Timers[K]:
    """Deadlines by name, on the machine's clock. Setting a name again moves it.

    Cancelled and moved entries stay in the heap until they surface: cheaper than finding them.
    """

    __slots__ = ("_at_s", "_heap", "_serial")

    def __init__(self) -> None:
        self._at_s: dict[K, tuple[float, int]] = {}
        self._heap: list[tuple[float, int, K]] = []
        self._serial = 0

    def __contains__(self, key: K) -> bool:
        return key in self._at_s

    def set(self, key: K, at_s: float) -> None:
        """Name a deadline, or move it."""
        self._serial += 1
        self._at_s[key] = (at_s, self._serial)
        heapq.heappush(self._heap, (at_s, self._serial, key))

    def cancel(self, key: K) -> None:
        """Forget a deadline; unknown names are fine."""
        self._at_s.pop(key, None)

    def clear(self) -> None:
        """Forget all."""
        self._at_s.clear()
        self._heap.clear()

    def next_s(self) -> float:
        """The earliest deadline; infinity when there is none."""
        while self._heap:
            at_s, serial, key = self._heap[0]
            if self._at_s.get(key) == (at_s, serial):
                return at_s
            heapq.heappop(self._heap)
        return math.inf

    def pop_due(self, now: float) -> K | None:
        """Take one name whose deadline is reached, earliest first; None when none is."""
        if self.next_s() > now:
            return None
        _, _, key = heapq.heappop(self._heap)
        del self._at_s[key]
        return key


class _Item:
    __slots__ = ("order", "sent", "size", "update")

    def __init__(self, update: MemberUpdate, order: int) -> None:
        self.update = update
        self.size = update_bytes(update)
        self.sent = 0
        self.order = order


class BroadcastQueue:
    """Updates waiting to be spread, one per member, each with the number of times it was sent.

    As in SWIM, section 4.1, and memberlist's ``queue.go``, updates are piggybacked on messages that are sent anyway.
    Each node sends an update a number of times logarithmic in the mesh's size, and a newer update about a member
    replaces the older one. The least sent go first, so old updates never starve fresh ones.
    """

    __slots__ = ("_items", "_order")

    def __init__(self) -> None:
        self._items: dict[NodeId, _Item] = {}
        self._order = 0

    def __len__(self) -> int:
        return len(self._items)

    def put(self, update: MemberUpdate) -> None:
        """Queue an update, replacing any queued one about the same member."""
        self._order += 1
        node = NodeId(update.node)
        self._items[node] = _Item(update, self._order)

    def discard(self, node: NodeId) -> None:
        """Drop what is queued about a member."""
        self._items.pop(node, None)

    def clear(self) -> None:
        """Drop everything."""
        self._items.clear()

    def take(self, budget_bytes: int, limit: int, *, first: MemberUpdate | None = None) -> list[MemberUpdate]:
        """Choose the updates for one message and count them as sent.

        Args:
            budget_bytes: The size limit of the result; ``first`` is included whatever its size.
            limit: The number of sends after which an update is dropped.
            first: An update that must be included and is not counted: the accusation of the recipient itself.
        """
        chosen: list[MemberUpdate] = []
        if first is not None:
            chosen.append(first)
            budget_bytes -= update_bytes(first)
        if not self._items:
            return chosen
        # Least sent first; among equals the newest, which fewest others have.
        for item in sorted(self._items.values(), key=lambda item: (item.sent, -item.order)):
            if len(chosen) == UPDATES_MAX:
                break
            if item.size > budget_bytes or (first is not None and item.update.node == first.node):
                continue
            chosen.append(item.update)
            budget_bytes -= item.size
            item.sent += 1
            if item.sent >= limit:
                del self._items[NodeId(item.update.node)]
        return chosen


@dataclass(slots=True)
class Local:
    """This node. ``silent`` once it has left or yielded its name."""

    config: MembershipConfig
    node: NodeId
    generation: int
    endpoints: Endpoints
    rng: Random
    awareness: Awareness
    is_connected: Callable[[NodeId], bool]
    timers: Timers[Timer] = field(default_factory=Timers)
    queue: BroadcastQueue = field(default_factory=BroadcastQueue)
    out: list[MembershipEffect] = field(default_factory=list)
    incarnation: int = 0
    leaving: bool = False
    silent: bool = False

    def update(self) -> MemberUpdate:
        """Return the update in which this node describes itself."""
        state = MemberState.LEFT if self.leaving else MemberState.ALIVE
        return MemberUpdate(self.node, self.generation, self.incarnation, state, self.endpoints)

    def yield_name(self, later_run: Member) -> None:
        """Report that a later run has this node's name, and fall silent."""
        self.out.append(NameConflict(self.node, self.generation, later_run, yields=True))
        self.fall_silent()

    def fall_silent(self) -> None:
        """Take no further part."""
        self.silent = True
        self.timers.clear()
        self.queue.clear()
