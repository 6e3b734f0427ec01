"""When parcels arrive on an emulated link, given its delay, rate, jitter and loss. No clock and no I/O."""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

from meshmoe.core.config import LinkShape
from meshmoe.core.messages import Lane
from meshmoe.transport.base import ParcelQueue, QueuedParcel

# Byte counts below this are rounding errors.
_DUST_BYTES = 1e-6


class Arrival(NamedTuple):
    """A parcel that has come out at the other end."""

    lane: Lane
    parcel: QueuedParcel


class _LaneState:
    def __init__(self, queue: ParcelQueue) -> None:
        self.queue = queue
        self.held = False
        # Bytes of the queue's first parcel that are still to be sent; None until sending it has begun.
        self.unsent_bytes: float | None = None
        self.in_flight: deque[tuple[float, QueuedParcel]] = deque()
        self.last_arrival_s = -math.inf


class LinkModel:
    """A pure model of one direction of a link. It has no clock and no tasks; times are passed in and returned.

    - *Rate.* The three lanes are three TCP connections that share the link. Lanes with data to send get equal shares at
      every instant, as an ideal fair queue would give them. (RFC 8290's FQ-CoDel, the default on many systems,
      approximates that per packet, and three TCP connections with equal round trips come close without it.) So a
      300-byte probe during a bulk transfer takes twice its own wire time, and never waits for a chunk to finish. Only
      payload bytes are counted; headers would add 6 % on Ethernet.
    - *Delay.* Half the round trip, plus jitter drawn uniformly from zero to ``jitter_s`` for every parcel.
    - *Loss* appears as delay; see `_retransmission_delay_s`.
    - *Order.* A parcel never arrives before its predecessor on the lane, so jitter and loss also delay later parcels.
    - *Back-pressure.* A held lane sends nothing, and a blocked link sends nothing on any lane.

    Departures are computed lazily, when the first arrival that could follow from them is due, which halves the number
    of wake-ups. Call `advance` before changing anything, so that the past is computed under the old settings.

    Attributes:
        shape: The link's delay, rate, jitter and loss.
        blocked: Whether the link is partitioned.
        settled_s: The time up to which the link has been simulated.
    """

    def __init__(
        self, shape: LinkShape, queues: Mapping[Lane, ParcelQueue], chance: random.Random, now_s: float
    ) -> None:
        """Make an idle link.

        Args:
            shape: The link's delay, rate, jitter and loss.
            queues: Each lane's send queue, from which the model pops sent parcels. Call `advance` before appending.
            chance: The source of randomness for jitter and loss.
            now_s: The current time.
        """
        self.shape = shape
        self.blocked = False
        self.settled_s = now_s
        self._lanes = {lane: _LaneState(queue) for lane, queue in queues.items()}
        self._chance = chance

    def hold(self, lane: Lane, held: bool) -> None:
        """Stop or resume sending on one lane, as a receiver that does not read would."""
        self._lanes[lane].held = held

    def forget_lane(self, lane: Lane) -> int:
        """Drop the parcels in flight on ``lane`` and restart its first queued one. Returns the number dropped."""
        state = self._lanes[lane]
        dropped = len(state.in_flight)
        state.in_flight.clear()
        state.unsent_bytes = None
        return dropped

    def advance(self, now_s: float) -> list[Arrival]:
        """Let time pass until ``now_s``; returns what has arrived, in order."""
        self._settle(now_s)
        arrived: list[tuple[float, Arrival]] = []
        for lane, state in self._lanes.items():
            while state.in_flight and state.in_flight[0][0] <= now_s:
                arrival_s, parcel = state.in_flight.popleft()
                arrived.append((arrival_s, Arrival(lane, parcel)))
        arrived.sort(key=lambda item: item[0])
        return [arrival for _, arrival in arrived]

    def next_event_s(self) -> float:
        """Return the latest time at which `advance` must be called again, or infinity if the link is idle."""
        next_s = min((state.in_flight[0][0] for state in self._lanes.values() if state.in_flight), default=math.inf)
        active = self._active()
        if active:
            first_departure_s = self.settled_s + min(self._unsent(state) for state in active) / self._share(active)
            next_s = min(next_s, first_departure_s + self.shape.rtt_s / 2)
        return next_s

    def _active(self) -> list[_LaneState]:
        if self.blocked:
            return []
        return [state for state in self._lanes.values() if len(state.queue) and not state.held]

    def _share(self, active: list[_LaneState]) -> float:
        return self.shape.rate_bytes_per_s / len(active)

    def _unsent(self, state: _LaneState) -> float:
        if state.unsent_bytes is None:
            state.unsent_bytes = float(state.queue.head().size_bytes)
        return state.unsent_bytes

    def _settle(self, now_s: float) -> None:
        """Send until ``now_s``: from one departure to the next all active lanes get equal shares."""
        if now_s < self.settled_s:
            return
        while active := self._active():
            share = self._share(active)
            step_s = min(self._unsent(state) for state in active) / share
            if self.settled_s + step_s > now_s:
                sent_bytes = (now_s - self.settled_s) * share
                self.settled_s = now_s
                self._send(active, sent_bytes)
                return
            self.settled_s += step_s
            # A link with an infinite rate sends in zero time, and zero times infinity would be NaN.
            self._send(active, step_s * share if step_s else 0.0)
        self.settled_s = now_s

    def _send(self, active: list[_LaneState], sent_bytes: float) -> None:
        for state in active:
            left_bytes = self._unsent(state) - sent_bytes
            state.unsent_bytes = left_bytes
            if left_bytes <= _DUST_BYTES or math.isinf(self.shape.rate_bytes_per_s):
                self._depart(state)

    def _depart(self, state: _LaneState) -> None:
        parcel = state.queue.pop()
        state.unsent_bytes = None
        state.in_flight.append((self._arrival_s(state, parcel.size_bytes), parcel))

    def _arrival_s(self, state: _LaneState, size_bytes: int) -> float:
        """Return the arrival time of a parcel that has just been sent."""
        shape = self.shape
        arrival_s = self.settled_s + shape.rtt_s / 2 + self._chance.random() * shape.jitter_s
        if shape.loss:
            arrival_s += _retransmission_delay_s(
                size_bytes,
                followed=len(state.queue) > 0,
                rtt_s=shape.rtt_s,
                segment_s=_SEGMENT_BYTES / shape.rate_bytes_per_s,
                loss=shape.loss,
                chance=self._chance,
            )
        arrival_s = max(state.last_arrival_s, arrival_s)
        state.last_arrival_s = arrival_s
        return arrival_s


_SEGMENT_BYTES = 1448
_RACK_RTTS = 1.25
_TLP_RTTS = 2.0
_TLP_SLACK_S = 0.002
_RTO_MIN_S = 0.2
_RETRIES_MAX = 8


def _retransmission_delay_s(
    size_bytes: int, *, followed: bool, rtt_s: float, segment_s: float, loss: float, chance: random.Random
) -> float:
    """Return the extra time that packet loss adds before a parcel can be read completely from a TCP stream.

    The model, from RFC 8985 (RACK-TLP), RFC 6298 (RTO), and Linux, which has both:

    - A parcel is cut into segments of 1448 bytes (1500 less 40 of headers and 12 of timestamps), each lost with the
      link's probability, independently.
    - A lost segment that others follow is noticed by RACK one round trip later plus a reordering window of a quarter of
      it, and is sent again at once: 1.25 RTT. Later segments have arrived by then, but must wait for it.
    - A lost last segment that nothing follows is probed for after 2 RTT (TLP; Linux adds 2 ms).
    - A segment all alone in flight is only sent again by the retransmission timer: RTT + 200 ms, Linux's minimum. (TLP
      would wait for 2 RTT + 200 ms, to allow for a delayed ACK.)
    - What is sent again can be lost again; from the second time on the retransmission timer does it, and doubles.

    The congestion window is not modelled: at loss ``p`` a long transfer of a real link is also bounded to about
    ``1448 / RTT x 1.22 / sqrt(p)`` bytes/s (Mathis et al. 1997). With the presets, that is no limit below 0.1 % loss.

    Args:
        size_bytes: The size of the parcel.
        followed: Whether more data of the same connection follows right behind it.
        rtt_s: Round trip of the link.
        segment_s: Time that one segment takes to leave.
        loss: Probability that a segment is lost.
        chance: The source of randomness.

    Returns:
        Seconds, usually zero.
    """
    segments = max(1, math.ceil(size_bytes / _SEGMENT_BYTES))
    worst_s = 0.0
    # Counted from the last segment backwards; what was lost earlier than a repair takes is repaired in time.
    behind = _segments_until_loss(loss, chance)
    while behind < segments:
        repair_s = _repair_s(behind, segments, followed=followed, rtt_s=rtt_s)
        repair_s += _further_losses_s(rtt_s, loss, chance)
        worst_s = max(worst_s, repair_s - behind * segment_s)
        if behind * segment_s > _RACK_RTTS * rtt_s + _RTO_MIN_S:
            break
        behind += 1 + _segments_until_loss(loss, chance)
    return worst_s


def _repair_s(behind: int, segments: int, *, followed: bool, rtt_s: float) -> float:
    if behind or followed:
        return _RACK_RTTS * rtt_s
    if segments > 1:
        return _TLP_RTTS * rtt_s + _TLP_SLACK_S
    return rtt_s + _RTO_MIN_S


def _further_losses_s(rtt_s: float, loss: float, chance: random.Random) -> float:
    total_s = 0.0
    timeout_s = rtt_s + _RTO_MIN_S
    for _ in range(_RETRIES_MAX):
        if chance.random() >= loss:
            break
        total_s += timeout_s
        timeout_s *= 2
    return total_s


def _segments_until_loss(loss: float, chance: random.Random) -> int:
    """Draw the number of segments that pass before one is lost, from a geometric distribution."""
    if loss <= 0:
        return 1 << 62
    if loss >= 1:
        return 0
    return int(math.log(1.0 - chance.random()) / math.log1p(-loss))
