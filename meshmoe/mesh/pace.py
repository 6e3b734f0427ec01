"""The pace of background transfers: weights that move, and standby copies of the KV cache. It does no I/O.

A transfer takes CPU time at both ends and fills their link, and each of these delays a token. So while either end
decodes, the receiver takes one piece at a time, and pauses in proportion to how long a piece takes. That needs no
knowledge of the link. Loads from a node's own disk are spaced likewise. `meshmoe.transport.pacer` does the waiting.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Hashable

SHARE = 0.1
"""The share of the time that weights get while a node decodes. A group waits for each of its members' shares."""

SMALL_BYTES = 256 << 10
"""A unit of weights that is smaller than this delays nothing, and is not paced."""

_PERIOD_S_MAX = 3.0
"""The longest interval between the beginnings of two pieces, so that those in line stay within their timeout."""

RECHECK_S = 0.2
"""How soon a piece in line notices that decoding has ended, or that the first piece has stalled."""

_PIECES_KEPT = 16

type _Share = Callable[[], float]
type _Wake = Callable[[], object]


def weights_share(*, is_needed: bool, decodes: bool, source_readers: int = 0) -> float:
    """Return the share of the time that a unit of weights may take on its way to this node. 1 means no limit.

    Args:
        is_needed: Whether a request of this node is waiting for it.
        decodes: Whether it has to yield to this node's decode steps.
        source_readers: How many nodes fetch from its source, if it has to yield to decode steps there; otherwise 0.
    """
    # Transfers delay decode steps at either end: test_a_transfer_pauses_while_its_source_decodes.
    # A request that waits for the weights gains nothing from a pause:
    # test_a_piece_leaves_the_line_as_soon_as_a_request_waits_for_it.
    if is_needed or not (decodes or source_readers):
        return 1.0
    # Several receivers would together take more of their source's time:
    # test_weights_yield_to_decode_steps_at_either_end.
    return SHARE / max(1, source_readers)


class Pace:
    """Keeps a node's paced pieces in line, and decides when the first may begin.

    Waiting for a busy compute thread costs that thread nothing, so a piece counts as long as the fastest recent one
    from the same source.
    """

    def __init__(self) -> None:
        self._byte_s: dict[Hashable, deque[float]] = {}
        self._ended_s = -math.inf
        self._cost_s = 0.0
        self._stalled_s = math.inf
        self._line: dict[Hashable, tuple[_Share, _Wake]] = {}
        """The paced pieces, in order. The first one may be under way."""

    def wait_s(self, piece: Hashable, share: _Share, now_s: float, wake: _Wake = lambda: None) -> float:
        """Return how long a piece waits before it asks again, unless ``wake`` is called first. With 0, it may begin."""
        if share() >= 1:
            self.leave(piece)
            return 0.0
        if now_s >= self._stalled_s:
            self.leave(next(iter(self._line)))
        self._line.setdefault(piece, (share, wake))
        if piece != next(iter(self._line)):
            return RECHECK_S
        if (left_s := self.ready_s(share()) - now_s) > 0:
            return min(RECHECK_S, left_s)
        # The pieces behind a stalled one would time out too, and be requested again faster than the line moves.
        self._stalled_s = now_s + self._cost_s + _PERIOD_S_MAX
        return 0.0

    def leave(self, piece: Hashable) -> None:
        """Take a piece out of the line, if it is there. If it was the first, wake the next."""
        was_first = piece == next(iter(self._line), None)
        self._line.pop(piece, None)
        if was_first:
            self._stalled_s = math.inf
        if was_first and self._line:
            _, wake = next(iter(self._line.values()))
            wake()

    def wake_urgent(self) -> None:
        """Wake the pieces whose share has become 1."""
        for share, wake in self._line.values():
            if share() >= 1:
                wake()

    def ready_s(self, share: float) -> float:
        """Return the time from which a piece may begin, if transfers may take this share of the time."""
        # A longer pause would time out the transfer: test_no_piece_times_out_on_a_slow_link.
        return self._ended_s + min(_PERIOD_S_MAX, self._cost_s / share) - self._cost_s

    def record(self, source: Hashable, size_bytes: int, took_s: float, now_s: float, rtt_s: float = 0.0) -> None:
        """Record a piece that has just ended. A round trip of ``rtt_s`` in its time has kept nothing busy."""
        recent = self._byte_s.setdefault(source, deque(maxlen=_PIECES_KEPT))
        recent.append(max(took_s - rtt_s, took_s / 4) / max(1, size_bytes))
        self._cost_s = size_bytes * min(recent)
        self._ended_s = now_s
