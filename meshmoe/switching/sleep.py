"""The state machine with which a mesh lets its shared model sleep, and wakes it. It does no I/O.

    awake       The model is loaded, and this node uses it or has used it recently.
      -> idle        when its keep-alive time has passed, or when any node needs the memory and no request is running
    idle        It still takes requests, and one makes it awake again.
      -> drained     when no present node is awake
    drained     New requests wait. It is idle again if a peer has begun a request meanwhile.
      -> asleep      when every present node is drained or asleep: it ends its run, and begins one without loading
    asleep      It takes part in membership, and has its weights and claims on disk.
      -> waking      when it gets a request, or when a peer is waking or awake
    waking      It loads the model.

To its peers, a sleeping node is one that has restarted and has not loaded its model yet. Custody is safe through
restarts, so no expert is lost if nodes disagree, for example across a partition. The stages only keep requests from
being interrupted, and weights from moving. A node of a release without sleep reports nothing, and counts as awake.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

SleepStage = Literal["starting", "empty", "waking", "awake", "idle", "drained", "asleep"]
"""A node is ``starting`` while it looks for its mesh or fetches the trunk, and ``empty`` without a shared model."""

DRAINED_S_MAX = 10.0
"""How long a drained node makes requests wait for its peers, which may see a node that this one cannot."""


class SleepReport(msgspec.Struct, frozen=True, array_like=True):
    """One node's part in letting the shared model sleep. Its gossip key is ``sleep``.

    Attributes:
        stage: See the module's docstring.
        keep_alive_s: Its ``--shared-keep-alive``, which may be infinite; None if it was not given one.
        wants_memory: Whether it needs the shared model's memory, so that no node waits for its keep-alive time.
    """

    stage: SleepStage = "starting"
    keep_alive_s: Annotated[float, Meta(ge=0)] | None = None
    wants_memory: bool = False


@dataclass(frozen=True, slots=True)
class Use:
    """What a node needs the shared model for.

    Attributes:
        is_running: Whether it has work that sleeping would interrupt, such as requests or a switch.
        is_awaited: Whether requests are waiting for the model.
        is_settling: Whether it is loading or moving weights. Only the need for memory interrupts that.
        wants_memory: See `SleepReport`.
        default_keep_alive_s: The keep-alive time if no node has a ``--shared-keep-alive``; None keeps it loaded.
    """

    is_running: bool = False
    is_awaited: bool = False
    is_settling: bool = False
    wants_memory: bool = False
    default_keep_alive_s: float | None = None


class SleepMachine:
    """One node's part in the protocol. It lives as long as the process, through all its runs.

    Attributes:
        stage: Its stage. Only the driver sets ``starting``, ``empty``, and the end of ``waking``.
        keep_alive_s: How long the model stays loaded after its last use; None if it may not sleep.
        is_pressed: Whether it may sleep, and some node needs its memory. New requests wait then.
    """

    def __init__(self, own_keep_alive_s: float | None = None) -> None:
        """``own_keep_alive_s`` is the node's ``--shared-keep-alive``."""
        self._own_keep_alive_s = own_keep_alive_s
        self.stage: SleepStage = "starting"
        self.keep_alive_s: float | None = None
        self.is_pressed = False
        self._wants_memory = False
        self._used_s = -math.inf
        self._asked_keep_alive_s: float | None = None
        self._drained_s = 0.0

    @property
    def report(self) -> SleepReport:
        """This node's own report."""
        return SleepReport(self.stage, self._own_keep_alive_s, self._wants_memory)

    @property
    def expires_s(self) -> float:
        """The time until which this node keeps the model awake."""
        if self.keep_alive_s is None:
            return math.inf
        keep_alive_s = self.keep_alive_s if self._asked_keep_alive_s is None else self._asked_keep_alive_s
        return math.inf if keep_alive_s == math.inf else self._used_s + keep_alive_s

    def note_use(self, now: float, keep_alive_s: float | None = None) -> None:
        """Restart the keep-alive time. A request's own ``keep_alive_s`` holds until the model has slept."""
        self._used_s = now
        if keep_alive_s is not None:
            self._asked_keep_alive_s = keep_alive_s

    def update(self, use: Use, peers: Collection[SleepReport | None], now: float) -> bool:
        """Take the next step, and return whether the run must end so that the model sleeps.

        Call it whenever an input has changed, and a few times per second. ``peers`` has the reports of the other
        present nodes that have introduced themselves, with None for those of a release without sleep.
        """
        reports = [report for report in peers if report is not None]
        stages = {"awake" if report is None else report.stage for report in peers}
        self._wants_memory = use.wants_memory
        self.keep_alive_s = self._agreed_keep_alive_s(use, reports) if len(reports) == len(peers) else None
        is_wanted = use.wants_memory or any(report.wants_memory for report in reports)
        self.is_pressed = is_wanted and self.keep_alive_s is not None
        if self.stage == "asleep" and (use.is_awaited or stages & {"waking", "awake"}):
            self.stage = "waking"
        if self.stage not in ("awake", "idle", "drained"):
            return False
        is_kept = use.is_awaited or use.is_settling or now < self.expires_s
        if use.is_running or (is_kept and not self.is_pressed and not self._is_committed(stages, now)):
            self.stage = "awake"
        elif stages - {"idle", "drained", "asleep"}:
            self.stage = "idle"
        elif self.stage != "drained":
            self.stage = "drained"
            self._drained_s = now
        if self.stage != "drained" or "idle" in stages:
            return False
        self.stage = "asleep"
        self._used_s = -math.inf
        self._asked_keep_alive_s = None
        return True

    def _is_committed(self, stages: Collection[str], now: float) -> bool:
        """Return whether a peer may have ended its run because this node has reported that it is drained."""
        is_agreed = all(stage in ("idle", "drained", "asleep") for stage in stages)
        return self.stage == "drained" and is_agreed and now < self._drained_s + DRAINED_S_MAX

    def _agreed_keep_alive_s(self, use: Use, reports: Collection[SleepReport]) -> float | None:
        """Return the longest ``--shared-keep-alive`` of any node, so that it has to be set on only one of them."""
        given = [self._own_keep_alive_s, *(report.keep_alive_s for report in reports)]
        return max((time_s for time_s in given if time_s is not None), default=use.default_keep_alive_s)
