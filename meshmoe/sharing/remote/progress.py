"""Tells a slow pipeline from a lost pipeline call.

A pipeline call crosses several one-way connections, and its home node sees only the first one break. Any of the others
can drop the call, or its reply, in an outage that is too short for membership to declare a node dead. A fixed deadline
cannot detect that, because a prefill chunk may take minutes on a slow node. So a node reports once per second on the
calls that it has queued or is computing (`ProgressReporter`), and the home node gives up on a call that nobody has
reported on for `SILENCE_S` (`ProgressWatch`).

Nobody reports on a call that is crossing a link. So the home node also allows the time that its data, and the data in
front of it, need at the links' present bandwidth. A call that takes much longer than that has the links measured
again, long before it is given up. The home node also learns from the replies, late ones included, how long a silence
can last while a call is still alive.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import trio

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Lane
from meshmoe.network.transfers.calls import CallTable, LateError
from meshmoe.tasks import next_beat
from meshmoe.transport.messages import PROGRESS_CALLS_MAX, PipelineCall, PipelineProgress
from meshmoe.transport.messenger import Messenger

REPORT_INTERVAL_S = 1.0

SILENCE_S = 10.0
"""A call is considered lost after this long without a report. A lower value recovers sooner, but mistakes a brief stall
for a loss, which costs a new prefill."""

TRANSIT_FACTOR = 4
"""Multiplies the expected time of a call on the links, because the bandwidth is an estimate and may be shared."""

_STALL_S = 0.25
"""A call may take this much longer on the links without putting their bandwidth in doubt, as when a thread is late."""

REMEMBER_S = 600.0
"""How long a silence that ended in a reply keeps extending the patience with the nodes of that pipeline."""


class ProgressReporter:
    """Reports the pipeline calls that this node is working on to their home nodes."""

    def __init__(self, messenger: Messenger) -> None:
        self._messenger = messenger
        self._held: dict[int, PipelineCall] = {}

    def hold(self, call: PipelineCall) -> None:
        """Start reporting on a call. Thread-safe."""
        self._held[id(call)] = call

    def release(self, call: PipelineCall) -> None:
        """Stop reporting on a call. Thread-safe."""
        self._held.pop(id(call), None)

    async def run(self) -> None:
        """Send reports until cancelled."""
        while True:
            await next_beat(REPORT_INTERVAL_S)
            by_home: dict[NodeId, list[int]] = {}
            for call in self._held.copy().values():
                by_home.setdefault(NodeId(call.home), []).append(call.id)
            for home, numbers in by_home.items():
                # The control lane, because on the data lane a report would wait behind hidden states.
                self._messenger.try_post(home, Lane.CONTROL, PipelineProgress(numbers[:PROGRESS_CALLS_MAX]))


@dataclass(slots=True)
class _WatchedCall:
    """A pipeline call of this node.

    Attributes:
        nodes: The pipeline's nodes, in order.
        size_bytes: The size of its hidden states and logits.
        ahead_bytes: That of the calls to the same nodes that were under way when it was sent.
        sent_s: When it was sent.
        heard_s: When the call was sent or last reported on.
        given_up: Whether it has failed for silence. It is then kept only to learn from a late reply.
    """

    nodes: Sequence[NodeId]
    size_bytes: int
    ahead_bytes: int
    sent_s: float
    heard_s: float
    given_up: bool = False


class ProgressWatch:
    """Fails this node's pipeline calls when no node reports on them. Thread-safe, except for `run`."""

    def __init__(
        self, calls: CallTable, link_s: Callable[[NodeId, int], float], on_slow_link: Callable[[NodeId], None]
    ) -> None:
        """Create a watch without calls.

        Args:
            calls: The table in which they are.
            link_s: Returns the expected time for so many bytes to reach a node.
            on_slow_link: Is called, on any thread, with each node of a call that is late on the links.
        """
        self._calls = calls
        self._link_s = link_s
        self._on_slow_link = on_slow_link
        self._clock = trio.lowlevel.current_clock()
        self._watched: dict[int, _WatchedCall] = {}
        self._survived: dict[NodeId, tuple[float, float]] = {}
        """For each node, the longest recent silence that ended in a reply, and the time at which to forget it."""

    def watch(self, number: int, nodes: Sequence[NodeId], size_bytes: int) -> None:
        """Start watching a call of the table, before it is sent with hidden states of this size."""
        under_way = (call for other, call in self._watched.copy().items() if other in self._calls)
        ahead_bytes = sum(call.size_bytes for call in under_way if not set(nodes).isdisjoint(call.nodes))
        now_s = self._clock.current_time()
        self._watched[number] = _WatchedCall(nodes, size_bytes, ahead_bytes, now_s, now_s)

    def reported(self, sender: NodeId, numbers: Sequence[int]) -> None:
        """Record that ``sender`` is working on these calls."""
        for number in numbers:
            call = self._watched.get(number)
            if call is not None and sender in call.nodes:
                call.heard_s = self._clock.current_time()

    def replied(self, sender: NodeId, number: int, held_s: float) -> None:
        """Record a reply, even one that comes after its call was given up. The call spent ``held_s`` on the nodes."""
        call = self._watched.get(number)
        if call is None or sender not in call.nodes:
            return
        self._watched.pop(number, None)
        now_s = self._clock.current_time()
        self._check_links(call, now_s - call.sent_s - held_s)
        for node in call.nodes:
            silent_s = now_s - call.heard_s
            survived_s = self._survived_s(node, now_s)
            if 2 * silent_s >= survived_s:  # a silence of similar length shows that the node is still this slow
                self._survived[node] = max(silent_s, survived_s), now_s + REMEMBER_S

    async def run(self) -> None:
        """Fail silent calls with `LateError`, until cancelled."""
        while True:
            await next_beat(REPORT_INTERVAL_S)
            now_s = trio.current_time()
            for number, call in self._watched.copy().items():
                silent_s = now_s - call.heard_s
                if number not in self._calls:
                    if not call.given_up or silent_s > REMEMBER_S:
                        self._watched.pop(number, None)
                elif silent_s > self._allowed_silence_s(call, now_s):
                    call.given_up = True
                    error = LateError(f"no reply or progress from {', '.join(call.nodes)} for {silent_s:.0f} s")
                    self._calls.settle(number, call.nodes[0], error)
                else:
                    self._check_links(call, silent_s - REPORT_INTERVAL_S)

    def _check_links(self, call: _WatchedCall, on_links_s: float) -> None:
        if on_links_s > _STALL_S and on_links_s > _STALL_S + self._transit_s(call):
            for node in call.nodes:
                self._on_slow_link(node)

    def _transit_s(self, call: _WatchedCall) -> float:
        """Return the time allowed for a call to cross the links to its nodes and back."""
        size_bytes = call.size_bytes + call.ahead_bytes
        return TRANSIT_FACTOR * sum(self._link_s(node, size_bytes) for node in (*call.nodes, call.nodes[-1]))

    def _allowed_silence_s(self, call: _WatchedCall, now_s: float) -> float:
        survived_s = max(self._survived_s(node, now_s) for node in call.nodes)
        return max(SILENCE_S + self._transit_s(call), 2 * survived_s)

    def _survived_s(self, node: NodeId, now_s: float) -> float:
        silence_s, until_s = self._survived.get(node, (0.0, now_s))
        return silence_s if now_s < until_s else 0.0
