"""Fetches and loads experts' weights: from the local disk as far as they are there, then piece by piece from peers.

Each incoming expert has one intake, whether repair, a takeover or placement wants it. Its states are:

    state     what happens             next      effects
    --------  -----------------------  --------  ----------------------------------------------
    OPENING   unit is whole on disk    LOADING   LoadUnit
    OPENING   unit is part on disk     FETCHING  RequestPiece ...
    FETCHING  the next piece arrives   FETCHING  StorePiece, RequestPiece
    FETCHING  the last piece arrives   LOADING   StorePiece, LoadUnit
    FETCHING  another piece arrives    FETCHING  -          (thrown away; it is asked for again when it is due)
    FETCHING  peer fails, or is late   FETCHING  RequestPiece ... from the next source, with pauses once all have failed
    LOADING   verified and resident    (over)
    LOADING   digest wrong             OPENING   OpenUnit, the next source first
    any       too many failures        (over)    AbandonUnit

- Pieces are stored in order (go-back-N). The stored part of a unit is always a prefix, so an attempt resumes where the
  last one ended, even after a crash.
- As many pieces are outstanding as have arrived in the last `_AHEAD_S`, but at least ``credit``. Urgent intakes come
  first and then the oldest, and a token bucket paces the requests. Requested pieces delay expert calls in a slow link's
  queues, and must arrive before their timeout.
- Any peer may send any piece: weights are immutable, and the whole unit's digest is verified.
- Memory is reserved before the first step, and released only when no part of the expert can be in memory.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import Enum, auto

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.token_bucket import TokenBucket
from meshmoe.mesh.custody.context import NEVER_S, Context, succession
from meshmoe.mesh.custody.events import (
    AbandonUnit,
    LoadUnit,
    OpenUnit,
    PieceArrived,
    PieceFailed,
    RequestPiece,
    StorePiece,
    UnitFailed,
    UnitOpened,
)

PAUSE_S = 1.0
"""After the n-th failure in a row an intake pauses n times as long."""

_SILENT_S = 60.0
"""For how long others are preferred to a source that has not answered. Each further try can cost a whole timeout."""

RATE_MIN_BYTES_PER_S = 250_000.0
"""Weights always move at 2 Mbit/s or more: a repair must end."""

RATE_MAX_BYTES_PER_S = 1.25e9
"""10 Gbit/s: as good as unlimited."""

_AHEAD_S = 0.1
"""The outstanding pieces keep a fast link busy this long, such as while custody writes its file and requests none."""

_CREDIT_MAX = 16
"""The most outstanding pieces, which is what a peer's send queue holds."""


class IntakeState(Enum):
    """The states in the module's table."""

    OPENING = auto()
    FETCHING = auto()
    LOADING = auto()


_FETCHING = IntakeState.FETCHING
"""Looking up a member of an enum is slow for a test that every event makes of hundreds of intakes."""


@dataclass(slots=True)
class Intake:
    """The progress of one incoming expert.

    Attributes:
        stored_bytes: Length of the prefix that is on disk.
        requested_bytes: Pieces up to here are on disk or on their way.
        total_bytes: The unit's size on disk.
        tries: Failures since the last piece.
        all_failures: Failures in all.
        ready_s: When a pause ends, or the bucket lets another request go.
        late_s: When the next piece is late.
        source: The peer that is asked for pieces, until it fails.
        failures: How often each peer has failed.
        is_urgent: Whether a request is waiting for the expert.
    """

    state: IntakeState = IntakeState.OPENING
    stored_bytes: int = 0
    requested_bytes: int = 0
    total_bytes: int = 0
    tries: int = 0
    all_failures: int = 0
    ready_s: float = NEVER_S
    late_s: float = NEVER_S
    source: NodeId | None = None
    failures: Counter[NodeId] = field(default_factory=Counter)
    is_urgent: bool = False


class Intakes:
    """All intakes of one node."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._burst_bytes = context.config.credit * context.config.piece_bytes
        self._bucket = TokenBucket(RATE_MAX_BYTES_PER_S, self._burst_bytes, context.now)
        self._intakes: dict[ExpertId, Intake] = {}
        self._resting_until_s: dict[ExpertId, float] = {}
        self._silent_until_s: dict[NodeId, float] = {}
        """Until when the sources that have let a piece time out are asked last, for any expert."""
        self._arrivals_s: deque[float] = deque(maxlen=_CREDIT_MAX)

    def __contains__(self, expert: ExpertId) -> bool:
        return expert in self._intakes

    def __len__(self) -> int:
        return len(self._intakes)

    def __iter__(self) -> Iterator[ExpertId]:
        return iter(self._intakes)

    @property
    def is_under_way(self) -> bool:
        """Whether weights are arriving or loading. They are not if the disk refuses them, however often it is asked."""
        intakes = self._intakes.values()
        is_refused = all(one.state is IntakeState.OPENING for one in intakes) and any(one.tries for one in intakes)
        # A full disk would otherwise keep all estimates still:
        # test_a_machine_with_a_full_disk_does_not_keep_a_slow_one_in_use.
        return bool(intakes) and not is_refused

    def resting_until_s(self, expert: ExpertId) -> float:
        """Return the time before which an abandoned intake is not tried again."""
        return self._resting_until_s.get(expert, 0.0)

    def start(self, expert: ExpertId, *, may_page: bool = False, overdraw: bool = False, urgent: bool = False) -> bool:
        """Start an intake if the expert fits (see `Memory.reserve`) or ``may_page``, and return whether one runs."""
        context = self._context
        if (intake := self._intakes.get(expert)) is not None:
            if urgent and not intake.is_urgent:
                intake.is_urgent = True
                self._request_more()
            return True
        if expert in context.memory:
            return False  # still being dropped
        if not context.memory.reserve(expert, context.expert_bytes[expert], overdraw=overdraw):
            if not may_page:
                return False
            context.memory.page(expert, context.expert_bytes[expert])
        self._intakes[expert] = Intake(is_urgent=urgent)
        context.out.append(OpenUnit(expert))
        return True

    def cancel(self, expert: ExpertId) -> bool:
        """Cancel an intake, and return whether that was possible. It is not once loading has begun."""
        intake = self._intakes.get(expert)
        if intake is None or intake.state is IntakeState.LOADING:
            return False
        self._end(expert)
        return True

    # -- events ------------------------------------------------------------

    def opened(self, event: UnitOpened) -> None:
        """Load a complete unit, or fetch the rest of a partial one."""
        intake = self._intakes.get(event.expert)
        if intake is None or intake.state is not IntakeState.OPENING:
            return
        intake.total_bytes = event.total_bytes
        intake.stored_bytes = intake.requested_bytes = event.offset_bytes
        if event.offset_bytes >= event.total_bytes:
            self._load(event.expert, intake)
        else:
            intake.state = IntakeState.FETCHING
            self._request_more()

    def arrived(self, event: PieceArrived) -> None:
        """Store a piece if it is the next one and complete."""
        intake = self._intakes.get(event.expert)
        if intake is None or intake.state is not IntakeState.FETCHING or event.offset != intake.stored_bytes:
            return
        if event.length != min(self._context.config.piece_bytes, intake.total_bytes - event.offset):
            self._failed(event.expert, intake)
            return
        self._context.out.append(StorePiece(event.expert, event.offset))
        self._arrivals_s.append(self._context.now)
        intake.stored_bytes += event.length
        intake.requested_bytes = max(intake.requested_bytes, intake.stored_bytes)
        intake.tries = 0
        outstanding = intake.requested_bytes > intake.stored_bytes
        intake.late_s = self._context.now + self._context.config.piece_timeout_s if outstanding else NEVER_S
        if intake.stored_bytes == intake.total_bytes:
            self._load(event.expert, intake)
        self._request_more()

    def peer_failed(self, event: PieceFailed) -> None:
        """Count a source that lacks the unit or is unreachable as a failure."""
        intake = self._intakes.get(event.expert)
        if intake is not None and intake.state is IntakeState.FETCHING and event.peer == intake.source:
            self._failed(event.expert, intake)

    def loaded(self, expert: ExpertId) -> None:
        """End an intake. Its reservation now belongs to the resident expert."""
        self._intakes.pop(expert, None)
        self._resting_until_s.pop(expert, None)

    def unit_failed(self, event: UnitFailed) -> None:
        """Start over from another source after a disk error or a wrong digest."""
        intake = self._intakes.get(event.expert)
        if intake is None or intake.state is IntakeState.FETCHING:
            return
        intake.state = IntakeState.OPENING
        self._failed(event.expert, intake)

    def set_rate(self, bytes_per_s: float) -> None:
        """Set the rate limit of incoming weights."""
        rate = min(RATE_MAX_BYTES_PER_S, max(RATE_MIN_BYTES_PER_S, bytes_per_s))
        self._bucket.set_rate(rate, self._burst_bytes, self._context.now)

    def tick(self) -> None:
        """Do what is due."""
        now = self._context.now
        for expert, intake in list(self._intakes.items()):
            if intake.late_s <= now:
                if intake.source is not None:
                    self._silent_until_s[intake.source] = now + _SILENT_S
                self._failed(expert, intake)
            elif intake.ready_s <= now and intake.state is IntakeState.OPENING:
                intake.ready_s = NEVER_S
                self._context.out.append(OpenUnit(expert))
            elif intake.ready_s <= now:
                self._request(expert, intake)
        self._request_more()

    def next_s(self) -> float:
        """When `tick` has something to do."""
        return min((min(intake.ready_s, intake.late_s) for intake in self._intakes.values()), default=NEVER_S)

    # -- parts ------------------------------------------------------------

    def _source(self, expert: ExpertId, intake: Intake) -> NodeId | None:
        """Choose the peer to request pieces from: of those that have the expert, the one that has failed least."""
        survey = self._context.survey
        holders = survey.holders(expert)
        sources = list(succession(expert, holders)) + list(succession(expert, survey.disks(expert) - holders))

        def doubts(node: NodeId) -> tuple[int, bool]:
            is_silent = self._context.now < self._silent_until_s.get(node, 0.0)
            # Every expert would wait for the same timeout:
            # test_a_source_that_does_not_answer_is_not_asked_for_every_expert.
            return intake.failures[node], is_silent or survey.nodes[node].suspect

        return min(sources, key=doubts, default=None)

    def _has_credit(self, intake: Intake) -> bool:
        config = self._context.config
        # The pieces of other intakes may be waiting for the pacer, and an urgent one must not wait with them.
        counted = (one for one in self._intakes.values() if one.is_urgent or not intake.is_urgent)
        outstanding_bytes = sum(one.requested_bytes - one.stored_bytes for one in counted)
        arrived = sum(at_s > self._context.now - _AHEAD_S for at_s in self._arrivals_s)
        return outstanding_bytes < max(config.credit, arrived) * config.piece_bytes

    def _request_more(self) -> None:
        """Continue the intakes that wait only for credit."""
        fetching = [item for item in self._intakes.items() if item[1].state is _FETCHING]
        for expert, intake in sorted(fetching, key=lambda item: not item[1].is_urgent):
            if intake.state is IntakeState.FETCHING and intake.ready_s == NEVER_S:
                self._request(expert, intake)

    def _request(self, expert: ExpertId, intake: Intake) -> None:
        """Ask for pieces as far as credit and pace allow."""
        context = self._context
        if intake.requested_bytes == intake.stored_bytes:  # with pieces in flight, their source may yet fail
            intake.source = self._source(expert, intake)
        source = intake.source
        if source is None:
            self._failed(expert, intake)
            return
        intake.ready_s = NEVER_S
        while intake.requested_bytes < intake.total_bytes and self._has_credit(intake):
            length = min(context.config.piece_bytes, intake.total_bytes - intake.requested_bytes)
            if self._bucket.level(context.now) <= 0:
                intake.ready_s = self._bucket.ready_at_s(context.now)
                break
            self._bucket.overdraw(length, context.now)  # by one request at most, so that any size passes at last
            if intake.late_s == NEVER_S:
                intake.late_s = context.now + context.config.piece_timeout_s
            context.out.append(RequestPiece(expert, source, intake.requested_bytes, length))
            intake.requested_bytes += length

    def _load(self, expert: ExpertId, intake: Intake) -> None:
        intake.state = IntakeState.LOADING
        intake.ready_s = intake.late_s = NEVER_S
        self._context.out.append(LoadUnit(expert))

    def _failed(self, expert: ExpertId, intake: Intake) -> None:
        """Count a failure: pause, or give up."""
        intake.tries += 1
        intake.all_failures += 1
        if intake.tries > self._context.config.intake_tries:
            self._resting_until_s[expert] = self._context.now + self._context.config.intake_retry_s
            self._end(expert)
            return
        intake.requested_bytes = intake.stored_bytes
        intake.late_s = NEVER_S
        intake.ready_s = self._context.now + PAUSE_S * intake.tries
        if intake.source is not None:
            intake.failures[intake.source] += 1
            intake.source = None
            if (other := self._source(expert, intake)) is not None and not intake.failures[other]:
                intake.ready_s = self._context.now

    def _end(self, expert: ExpertId) -> None:
        del self._intakes[expert]
        self._context.memory.free(expert)
        self._context.agenda.add([expert])
        self._context.out.append(AbandonUnit(expert))
        self._request_more()
