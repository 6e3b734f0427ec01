"""Tells a slow pipeline from a lost pipeline call.

A pipeline call crosses several one-way connections, and its home node sees only the first one break. Any of the others
can drop the call, or its reply, in an outage that is too short for membership to declare a node dead. A fixed deadline
cannot detect that, because a prefill chunk may take minutes on a slow node. So a node reports once per second on the
calls that it has queued or is computing (`ProgressReporter`), and the home node gives up on a call that nobody has
reported on for `SILENCE_S` (`ProgressWatch`).

Nodes of the first release send no reports, and nobody reports on a call that is crossing a slow link. The home node
therefore also learns from the replies, late ones included, how long a silence can last while a call is still alive.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import trio

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Lane
from meshmoe.network.transfers.calls import CallTable, LateError
from meshmoe.transport.base import next_beat
from meshmoe.transport.messages import PROGRESS_CALLS_MAX, PipelineCall, PipelineProgress
from meshmoe.transport.messenger import Messenger

REPORT_INTERVAL_S = 1.0

SILENCE_S = 10.0
"""A call is considered lost after this long without a report. A lower value recovers sooner, but mistakes a brief stall
for a loss, which costs a new prefill."""

REMEMBER_S = 600.0
"""How long a silence that ended in a reply keeps extending the patience with the nodes of that pipeline."""


class ProgressReporter:
    """Reports the pipeline calls that this node is working on to their home nodes."""

    def __init__(self, messenger: Messenger) -> None:
        self._messenger = messenger
        self._held: dict[int, PipelineCall] = {}

    def hold(self, call: PipelineCall) -> None:
        """Start reporting on a call, if its home node asked for reports. Thread-safe."""
        if call.progress:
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
        transit_s: Time allowed for the hidden states to cross the links.
        heard_s: When the call was sent or last reported on.
        given_up: Whether it has failed for silence. It is then kept only to learn from a late reply.
    """

    nodes: Sequence[NodeId]
    transit_s: float
    heard_s: float
    given_up: bool = False


class ProgressWatch:
    """Fails this node's pipeline calls when no node reports on them. Thread-safe, except for `run`."""

    def __init__(self, calls: CallTable) -> None:
        self._calls = calls
        self._clock = trio.lowlevel.current_clock()
        self._watched: dict[int, _WatchedCall] = {}
        self._survived: dict[NodeId, tuple[float, float]] = {}
        """For each node, the longest recent silence that ended in a reply, and the time at which to forget it."""

    def watch(self, number: int, nodes: Sequence[NodeId], transit_s: float) -> None:
        """Start watching a call of the table, before it is sent. ``transit_s`` is added to the allowed silence."""
        self._watched[number] = _WatchedCall(nodes, transit_s, self._clock.current_time())

    def reported(self, sender: NodeId, numbers: Sequence[int]) -> None:
        """Record that ``sender`` is working on these calls."""
        for number in numbers:
            call = self._watched.get(number)
            if call is not None and sender in call.nodes:
                call.heard_s = self._clock.current_time()

    def replied(self, sender: NodeId, number: int) -> None:
        """Record a reply, even one that comes after its call was given up."""
        call = self._watched.get(number)
        if call is None or sender not in call.nodes:
            return
        self._watched.pop(number, None)
        now_s = self._clock.current_time()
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

    def _allowed_silence_s(self, call: _WatchedCall, now_s: float) -> float:
        survived_s = max(self._survived_s(node, now_s) for node in call.nodes)
        return max(SILENCE_S + call.transit_s, 2 * survived_s)

    def _survived_s(self, node: NodeId, now_s: float) -> float:
        silence_s, until_s = self._survived.get(node, (0.0, now_s))
        return silence_s if now_s < until_s else 0.0
