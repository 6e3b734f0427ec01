"""The state machine with which a mesh lets its shared model sleep, and wakes it. It does no I/O.

    awake       The model is loaded, and this node uses it or has used it recently.
      -> idle        when its keep-alive time has passed, or when any node needs the memory and no request is running
    idle        It still takes requests, and one makes it awake again.
      -> drained     when every present node is idle in the same round
    drained     New requests wait. It is idle again if a peer has begun a request meanwhile.
      -> asleep      when every present node is drained in that round, or one has fallen asleep in it
    asleep      It has closed the model, whose weights and claims are on its disk, and stays a member.
      -> waking      when it gets a request, or when a peer is waking or awake
    waking      It loads the model.

Reports arrive late. So a node that is awake again starts a new round, in which the earlier reports do not count.

To custody, a sleeping node is one that has restarted and has not loaded its model yet. Custody is safe through
restarts, so no expert is lost if nodes disagree, for example across a partition. The stages only keep requests from
being interrupted, and weights from moving.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from meshmoe.core.messages import Generation

type SleepStage = Literal["starting", "empty", "waking", "awake", "idle", "drained", "asleep"]
"""A node is ``starting`` while it looks for its mesh or fetches the trunk, and ``empty`` without a shared model."""

DRAINED_S_MAX = 10.0
"""How long a drained node makes requests wait for its peers, which may see a node that this one cannot."""


class SleepReport(msgspec.Struct, frozen=True, array_like=True):
    """One node's part in letting the shared model sleep. Its gossip key is ``sleep``.

    Attributes:
        stage: See the module's docstring.
        keep_alive_s: Its ``--shared-keep-alive``, which may be infinite; None if it was not given one.
        wants_memory: Whether it needs the shared model's memory, so that no node waits for its keep-alive time.
        is_pinned: Whether it has work other than requests that keeps the model loaded, such as a switch.
        round: The attempt to fall asleep that its stage belongs to.
        turns_waited: 0 unless its requests wait for another shared model, and one more for each turn that passes them.
        slept_round: The round in which it last fell asleep. It may have woken again before a peer sees that.
        cannot_wake: Whether its files are gone, or it has just failed to load them. No peer waits for it.
        expires_s: The Unix time at which its own keep-alive time ends; 0 if that has passed, and None for never.
    """

    stage: SleepStage = "starting"
    keep_alive_s: Annotated[float, Meta(ge=0)] | None = None
    wants_memory: bool = False
    is_pinned: bool = False
    round: Generation = 0
    turns_waited: Generation = 0
    slept_round: Generation | None = None
    cannot_wake: bool = False
    expires_s: Annotated[int, Meta(ge=0, lt=1 << 37)] | None = 0


@dataclass(frozen=True, slots=True)
class Use:
    """What a node needs the shared model for.

    Attributes:
        is_running: Whether it has requests that sleeping would interrupt.
        is_pinned: See `SleepReport`.
        is_awaited: Whether requests are waiting for the model.
        is_kept: Whether its keep-alive time is running, or weights are moving. The need for memory overrides that.
        wants_memory: See `SleepReport`.
        default_keep_alive_s: The keep-alive time if no node has a ``--shared-keep-alive``; None keeps it loaded.
        can_wake: Whether it could open the model now.
    """

    is_running: bool = False
    is_pinned: bool = False
    is_awaited: bool = False
    is_kept: bool = False
    wants_memory: bool = False
    default_keep_alive_s: float | None = None
    can_wake: bool = True


class SleepMachine:
    """One node's part in the protocol.

    Attributes:
        stage: Its stage.
        keep_alive_s: How long the model stays loaded after its last use; None if it may not sleep.
        is_pressed: Whether some node needs its memory, and only requests keep it loaded. New ones wait then.
    """

    def __init__(self, own_keep_alive_s: float | None = None) -> None:
        """``own_keep_alive_s`` is the node's ``--shared-keep-alive``."""
        self._own_keep_alive_s = own_keep_alive_s
        self.stage: SleepStage = "starting"
        self.keep_alive_s: float | None = None
        self.is_pressed = False
        self._use = Use()
        self._round = 0
        self._slept_round: int | None = None
        self._drained_s = 0.0

    @property
    def report(self) -> SleepReport:
        """This node's own report."""
        use = self._use
        return SleepReport(
            self.stage, self._own_keep_alive_s, use.wants_memory, use.is_pinned, self._round, 0, self._slept_round
        )

    def are_awake(self, peers: Collection[SleepReport]) -> bool:
        """Return whether all peers have woken. A node that ran custody before that would fetch their experts."""
        slept_round = -1 if self._slept_round is None else self._slept_round
        are_falling = any(peer.stage in ("idle", "drained") and peer.round <= slept_round for peer in peers)
        return not are_falling and all(peer.cannot_wake or peer.stage not in ("asleep", "waking") for peer in peers)

    def enter(self, stage: SleepStage) -> None:
        """Follow the progress of the model."""
        if stage == "awake" and self.stage != "awake":
            self._round += 1
        self.stage = stage

    def update(self, use: Use, peers: Collection[SleepReport], now: float) -> bool:
        """Take the next step, and return whether the model has fallen asleep with it.

        Call it whenever an input has changed, and a few times per second. ``peers`` has the reports of the other
        present nodes that have introduced themselves.
        """
        self._use = use
        self.keep_alive_s = self._agreed_keep_alive_s(use, peers)
        is_wanted = use.wants_memory or any(peer.wants_memory for peer in peers)
        is_pinned = use.is_pinned or any(peer.is_pinned for peer in peers)
        self.is_pressed = is_wanted and not is_pinned and self.keep_alive_s is not None
        is_called = use.is_awaited or any(peer.stage in ("waking", "awake") for peer in peers)
        if self.stage == "asleep" and use.can_wake and is_called:
            self.stage = "waking"
        if self.stage == "drained" and any(peer.slept_round == self._round for peer in peers):
            self._fall_asleep()
            return True
        latest = max([self._round, *(peer.round for peer in peers)])
        is_same_round = latest == self._round
        self._round = latest
        if self.stage not in ("awake", "idle", "drained"):
            return False
        # A newcomer may fetch the trunk for minutes, and resumes that. Only an idle mesh can afford to wait for it.
        ignored = ("asleep", "starting", "empty") if self.is_pressed else ("asleep",)
        consenting = [peer for peer in peers if peer.stage not in ignored]
        return self._step(use, consenting, now, is_same_round=is_same_round) == "asleep"

    def _step(self, use: Use, peers: Collection[SleepReport], now: float, *, is_same_round: bool) -> SleepStage:
        """Return the next stage of a node whose model is loaded. ``peers`` are those whose consent is needed."""
        are_idle = all(peer.stage in ("idle", "drained") for peer in peers)
        # A peer may have fallen asleep because this node has reported that it is drained.
        is_committed = self.stage == "drained" and are_idle and is_same_round
        is_committed = is_committed and now < self._drained_s + DRAINED_S_MAX
        is_kept = use.is_awaited or use.is_kept
        if use.is_running or use.is_pinned or (is_kept and not self.is_pressed and not is_committed):
            self.enter("awake")
        elif not are_idle or any(peer.round != self._round for peer in peers):
            self.enter("idle")
        elif all(peer.stage == "drained" for peer in peers):
            self._fall_asleep()
        elif self.stage != "drained":
            self.enter("drained")
            self._drained_s = now
        return self.stage

    def _fall_asleep(self) -> None:
        self.stage = "asleep"
        self._slept_round = self._round
        self._round += 1

    def _agreed_keep_alive_s(self, use: Use, reports: Collection[SleepReport]) -> float | None:
        """Return the longest ``--shared-keep-alive`` of any node, so that it has to be set on only one of them."""
        given = [self._own_keep_alive_s, *(report.keep_alive_s for report in reports)]
        return max((time_s for time_s in given if time_s is not None), default=use.default_keep_alive_s)
