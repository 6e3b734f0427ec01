"""Detects a scheduler that makes no progress, which `meshmoe.engine.scheduler.block_account` rules out.

Should a bug cause that all the same, the node logs the state of its requests, fails the one that is stuck, and reports
it on ``/health``. Slow work never counts as a stall, however long a forward pass, a peer or a client takes. Neither
does a compute thread that is busy with other work, because each check waits for its turn like a prefill step.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from time import perf_counter
from typing import NamedTuple

from meshmoe.core.errors import MeshmoeError
from meshmoe.engine.kvcache.blocks import BlockPool
from meshmoe.engine.runtime.job import Job, Priority
from meshmoe.engine.runtime.thread import ComputeThread
from meshmoe.engine.scheduler.request import Request
from meshmoe.engine.scheduler.transfer_state import Phase
from meshmoe.tasks import next_beat

CHECK_S = 2.0
CHECKS_MAX = 10
"""The interval of the checks, and how many in a row must find neither progress nor a reason to wait."""

REPORT_S = 60.0
"""How long ``/health`` reports a stall."""

_log = logging.getLogger(__name__)


class StalledError(MeshmoeError):
    """A request was failed because the scheduler made no progress."""

    http_status = 503


class Activity(NamedTuple):
    """What the scheduler's workers are doing.

    Attributes:
        steps: The steps that are computing, or ready to. Only their identity matters.
        waits_for_peers: Whether a step waits for a call, or a peer's step holds blocks here. Both have deadlines.
    """

    steps: Sequence[object]
    waits_for_peers: bool


class StallWatch:
    """Watches one scheduler.

    Attributes:
        passes: The number of forward passes that have succeeded. The compute thread counts it up.
    """

    def __init__(
        self,
        pool: BlockPool,
        requests: Sequence[Request],
        activity: Callable[[], Activity],
        wake: Callable[[], None],
    ) -> None:
        """``requests`` is the scheduler's own list, oldest first, and ``wake`` makes it look for work."""
        self.passes = 0
        self._pool = pool
        self._requests = requests
        self._activity = activity
        self._wake = wake
        self._checks = 0
        self._steps: Sequence[object] = ()
        self._report = ""
        self._reported_s = 0.0

    @property
    def report(self) -> str:
        """A description of the latest stall if it is recent, and otherwise an empty string. Safe on any thread."""
        return self._report if perf_counter() < self._reported_s + REPORT_S else ""

    async def run(self, compute: ComputeThread, has_requests: Callable[[], bool]) -> None:
        """Watch for as long as there are requests. Runs on the trio thread."""
        checked_passes = -1
        while has_requests():
            passes = self.passes
            await next_beat(CHECK_S)
            if passes == self.passes:
                with suppress(MeshmoeError):  # The node is overloaded or stopping.
                    await compute.run(Priority.PREFILL, self._check, passes == checked_passes)
                checked_passes = passes

    def _check(self, _: Job, is_repeated: bool) -> None:
        """On the compute thread. ``is_repeated`` is whether no pass has succeeded since the previous check."""
        activity = self._activity()
        is_computing = any(step is earlier for step in activity.steps for earlier in self._steps)
        self._steps = activity.steps
        waits = any(one.transfer.phase is Phase.FETCHING or not one.has_event_capacity for one in self._requests)
        if not is_repeated or not self._requests or is_computing or waits or activity.waits_for_peers:
            self._checks = 0
            return
        self._checks += 1
        if self._checks >= CHECKS_MAX:
            self._checks = 0
            self._fail_oldest()

    def _fail_oldest(self) -> None:
        summary = f"the scheduler made no progress for {CHECKS_MAX * CHECK_S:.0f} s"
        blocks = f"{self._pool.available} of {self._pool.capacity} KV blocks are available"
        _log.error("%s: %s; requests: %s", summary, blocks, "; ".join(map(_described, self._requests)))
        self._report = f"{summary}, and a request was failed; this is a bug, please report it with the node's log"
        self._reported_s = perf_counter()
        stuck = next((one for one in self._requests if one.running), self._requests[0])
        stuck.failure = stuck.failure or StalledError(f"{summary}; send the request again, and report the node's log")
        self._wake()


def _described(request: Request) -> str:
    sequence = request.sequence
    return (
        f"{'running' if request.running else 'waiting'} with {sequence.length} of {len(request.emitter.ids)} tokens in "
        f"{len(sequence.blocks)} blocks, {request.steps_in_flight} steps in flight, "
        f"KV transfer {request.transfer.phase.name}"
    )
