"""The state machine that opens a node's models for requests, and closes them again. It does no I/O.

    closed      Requests wait for it.
      -> opening     at once; a shared model waits for its turn in the mesh, and is open whenever that is awake
    opening     It asks for memory, which other models may have to give up, and loads.
      -> open        when it has loaded. Its first requests are served before it can close again.
      -> closed      if it does not fit or cannot be loaded, which fails its waiting requests
    open        It admits requests, unless another model is waiting for its memory.
      -> closing     when it is idle, and its keep-alive time has passed or its memory is wanted
    closing     New requests wait, and open it again.

Every model has one such entry, with one count of users and one keep-alive time. Sharing adds two agreements: all nodes
close the model together (`meshmoe.mesh.switching.sleep`), and it takes turns with the mesh's other shared models.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator

from msgspec.structs import replace

from meshmoe.core.errors import CapacityError, MeshmoeError, NotReadyError
from meshmoe.mesh.switching.sleep import SleepMachine, SleepReport, Use
from meshmoe.mesh.table import events
from meshmoe.mesh.table.entries import Entry, Need
from meshmoe.mesh.table.events import (
    Admit,
    Close,
    Measure,
    Measured,
    MemoryInUseError,
    MeshState,
    ModelKey,
    ModelsChangedError,
    Open,
    Reject,
    Request,
    SharedModel,
    TableEffect,
    TableEvent,
    TakeTurn,
)
from meshmoe.mesh.table.memory import Bookings

WAIT_S_MAX = 300.0
"""How long a request waits for its model, including the load. A longer wait delays the error if it never loads."""

WAITING_MAX = 1024
"""How many requests may wait."""

RETRY_S = 30.0
"""After the shared model has failed to wake, how long requests get that error before the node tries again."""

STOP_S = 2.0
"""How long ``meshmoe stop`` overrides the other nodes' keep-alive times."""

_MEASURE_S = 0.5
"""How often the memory is measured while a model waits for it, because other programs may free some."""

type Problem = Callable[[], MeshmoeError | None]


class ModelTable:
    """One node's models.

    Attributes:
        entries: The models that are not closed, or that requests are waiting for.
        bookings: Decides about their memory.
        sleep: This node's part in closing the shared model.
        mesh: The latest state of the mesh.
        is_dormant: Whether the shared model has slept or has had to wait for its turn, and has not been ready since.
        wake_failure: Why the shared model could not be woken, for `RETRY_S` afterwards.
    """

    def __init__(self, keep_alive_s: float, budget_bytes: int | None, shared_keep_alive_s: float | None = None) -> None:
        """Take the node's ``--keep-alive``, ``--local-memory`` and ``--shared-keep-alive``."""
        self._keep_alive_s = keep_alive_s
        self.entries: dict[ModelKey, Entry] = {}
        self.bookings = Bookings(budget_bytes)
        self.sleep = SleepMachine(shared_keep_alive_s)
        self.mesh = MeshState()
        self.is_dormant = False
        self.wake_failure: MeshmoeError | None = None
        self._undecided: dict[Request, float] = {}
        """The requests that wait for the mesh to settle, as in `Entry.waiting`."""
        self._is_turn_asked = False
        self._retry_s = math.inf
        self._stopped_until_s = -math.inf
        self._measure_s = -math.inf

    # -- queries -------------------------------------------------------------------------------------------------------

    @property
    def waiting_count(self) -> int:
        """The number of requests that are waiting."""
        return len(self._undecided) + sum(len(entry.waiting) for entry in self.entries.values())

    @property
    def report(self) -> SleepReport:
        """What the node publishes."""
        next_turn = self._next_turn()
        turns_waited = 0 if next_turn is None else 1 + next_turn.turns_missed
        return replace(self.sleep.report, turns_waited=turns_waited, cannot_wake=self.wake_problem is not None)

    @property
    def wake_problem(self) -> MeshmoeError | None:
        """Why this node cannot wake the shared model, or None if it can try."""
        if self.mesh.lacks_files and self.mesh.attached == self.mesh.current:
            # This names no path, because /health shows it to clients without an API key.
            return NotReadyError("the model's files are gone from this node: restore them, or restart it to fetch them")
        return self.wake_failure

    @property
    def may_sleep(self) -> bool:
        """Whether the shared model would close if it were idle."""
        return self.sleep.keep_alive_s is not None

    @property
    def is_unsettled(self) -> bool:
        """Whether the node may not know all models now, so that an unknown name has to wait."""
        return self.mesh.is_unsettled

    @property
    def can_end_turn(self) -> bool:
        """Whether the current shared model has admitted the requests that it was opened for."""
        current = self._current()
        return current is None or not (current.is_fresh and current.waiting)

    @property
    def are_peers_awake(self) -> bool:
        """Whether all peers have opened the shared model, or will not."""
        return self.sleep.are_awake(self.mesh.peers.values())

    @property
    def has_shared_memory(self) -> bool:
        """Whether a shared model is not closed."""
        return any(entry.is_shared and entry.state != "closed" for entry in self.entries.values())

    def refusal(self, once_woken: Problem, now_open: Problem) -> MeshmoeError | None:
        """Return why the shared model would not serve a request, or None if it would.

        Waking and taking turns are no reason.

        Args:
            once_woken: Judges the nodes by their disks and their capacities.
            now_open: Judges them by what they hold.
        """
        if (problem := self.wake_problem) is not None:
            return problem
        if self.sleep.stage == "empty" or self.mesh.is_turn_due:
            return None
        return once_woken() if self.is_dormant and self.mesh.models else now_open()

    def delays(self, key: ModelKey) -> bool:
        """Return whether a client's request for a model would have to wait."""
        entry = self.entries.get(key)
        return entry is None or not self._admits(entry)

    def expires_s(self, entry: Entry) -> float:
        """Return the time until which this node keeps a model open if it stays idle."""
        default_s = self.sleep.keep_alive_s if entry.is_shared else self._keep_alive_s
        keep_alive_s = default_s if entry.keep_alive_s is None or default_s is None else entry.keep_alive_s
        return math.inf if keep_alive_s is None or keep_alive_s == math.inf else entry.used_s + keep_alive_s

    def next_deadline(self) -> float:
        """When to `Tick` next. While there is a shared model, `MeshState` must also come a few times per second."""
        times = [self._retry_s, self._measure_s if self.bookings.needs else math.inf]
        times.append(next(iter(self._undecided.values()), math.inf))
        for entry in self.entries.values():
            times.append(next(iter(entry.waiting.values()), math.inf))
            if self._may_expire(entry):
                times.append(self.expires_s(entry))
        return min(times)

    # -- events --------------------------------------------------------------------------------------------------------

    def handle(self, event: TableEvent, now: float) -> list[TableEffect]:
        """Handle one event at ``now``, in monotonic seconds, and return the effects to carry out in order."""
        out = [*self._take_in(event, now), *self._expire(now)]
        self._agree(now)
        for entry in list(self.entries.values()):
            out += self._advance(entry, now)
        out += self._release_undecided()
        out += self._take_turn()
        if isinstance(event, events.Asked) and self.waiting_count > WAITING_MAX:
            out += self._refuse_newest(event.request)
        if not isinstance(event, Measured | MeshState | events.Asked | events.Tick):
            self._measure_s = now
        if self.bookings.needs and now >= self._measure_s:
            self._measure_s = now + _MEASURE_S
            out.append(Measure())
        return out

    def _take_in(self, event: TableEvent, now: float) -> Iterator[TableEffect]:
        match event:
            case events.Asked(request, keep_alive_s):
                self._enqueue(request, keep_alive_s, now)
            case events.Ended(request, is_use):
                self._end(request, now, is_use=is_use)
            case events.Stopped(key) if key in self.entries:
                self.entries[key].keep_alive_s = 0.0
                if isinstance(key, SharedModel):
                    self._stopped_until_s = now + STOP_S
            case Measured():
                yield from self._decide_memory(event)
            case MeshState():
                yield from self._follow_mesh(event)
            case events.Entered(stage):
                self.is_dormant = stage in ("asleep", "waking")
                self.wake_failure = None
                self.sleep.enter(stage)
            case events.TurnEnded(key, error):
                self._is_turn_asked = False
                if error is not None and key in self.entries:
                    yield from _reject_all(self.entries[key], error)
            case events.Needs(key, total_bytes, least_bytes):
                self.bookings.needs[self.entries[key]] = Need(total_bytes, least_bytes)
            case events.NeedsVram(key):
                self.bookings.needs[self.entries[key]] = Need(is_vram=True)
            case events.Booked(key, total_bytes):
                self.entries[key].memory_bytes = total_bytes
            case events.Opened(key):
                self._note_open(self.entries[key], now)
            case events.Closing(key):
                yield from self._note_closing(self.entries[key])
            case events.Closed(key, error):
                yield from self._note_closed(self.entries[key], error, now)

    # -- requests ------------------------------------------------------------------------------------------------------

    def _enqueue(self, request: Request, keep_alive_s: float | None, now: float) -> None:
        if request.key is None:
            self._undecided[request] = now + WAIT_S_MAX
            return
        entry = self.entries.setdefault(request.key, Entry(request.key))
        entry.waiting[request] = now + WAIT_S_MAX
        if keep_alive_s is not None:
            entry.keep_alive_s = keep_alive_s

    def _end(self, request: Request, now: float, *, is_use: bool) -> None:
        self._undecided.pop(request, None)
        if request.key is not None and (entry := self.entries.get(request.key)) is not None:
            entry.waiting.pop(request, None)
            if request in entry.users and is_use:
                entry.used_s = now
            entry.users.discard(request)

    def _admits(self, entry: Entry) -> bool:
        if entry.state != "open":
            return False
        if not entry.is_shared:
            return entry.is_fresh or not self.bookings.is_wanted(entry)
        is_held_back = self.sleep.stage in ("drained", "asleep") or (self.sleep.is_pressed and not entry.is_fresh)
        return entry.key == self.mesh.current and not self.mesh.is_loading and not is_held_back

    def _expire(self, now: float) -> Iterator[Reject]:
        """Refuse the requests that have waited for too long, and let a model that has failed try again."""
        if now >= self._retry_s:
            self._retry_s = math.inf
            self.wake_failure = None
        for waiting in (self._undecided, *(entry.waiting for entry in self.entries.values())):
            while waiting and now >= waiting[request := next(iter(waiting))]:
                del waiting[request]
                words = f"{self._delay(request)}, and this request has waited for {WAIT_S_MAX:.0f} s: try again later"
                yield Reject(request, NotReadyError(words))

    def _refuse_newest(self, request: Request) -> Iterator[Reject]:
        waiting = self._undecided if request.key is None else self.entries[request.key].waiting
        if waiting.pop(request, None) is not None:
            words = f"{self._delay(request)}, and {self.waiting_count} requests are waiting already: try again later"
            yield Reject(request, NotReadyError(words))

    def _release_undecided(self) -> Iterator[Admit]:
        if not self.is_unsettled:
            yield from map(Admit, self._undecided)
            self._undecided = {}

    def _delay(self, request: Request) -> str:
        """Say what a request is waiting for."""
        if request.key is None:
            return "the mesh is switching its model" if self.mesh.is_switching else "this node is starting"
        entry = self.entries[request.key]
        name = request.key.name
        if (need := self.bookings.needs.get(entry)) is not None and need.victims:
            return f"{name} needs memory that requests to {' and '.join(one.key.name for one in need.victims)} hold"
        if entry.is_shared and self.mesh.current not in (None, entry.key):
            return f"{name} is waiting for its turn in the mesh"
        if entry in self.bookings.needs:
            return f"{name} is waiting for memory"
        if entry.state == "closing" or (entry.state == "open" and not entry.is_fresh):
            is_loading = entry.is_shared and self.mesh.is_loading
            return f"{name} is {'loading' if is_loading else 'being unloaded to free memory'}"
        return f"{name} is loading"

    # -- entries -------------------------------------------------------------------------------------------------------

    def _advance(self, entry: Entry, now: float) -> Iterator[TableEffect]:
        """Admit an entry's requests, and open, close or drop it as they require."""
        if entry.key == self.mesh.current and (problem := self.wake_problem) is not None:
            yield from _reject_all(entry, problem)
        if entry.is_shared and entry.state == "closed" and self.mesh.is_leaving:
            yield from _reject_all(entry, NotReadyError("this node is leaving the mesh: ask another node"))
        if self._admits(entry):
            yield from map(Admit, entry.waiting)
            entry.users.update(entry.waiting)
            entry.waiting = {}
            entry.is_fresh = False
            entry.turns_missed = 0
            self.is_dormant &= not entry.is_shared
        if entry.state == "closed" and self._should_open(entry):
            self._begin_opening(entry)
            yield Open(entry.key)
        elif entry.state == "closed" and not entry.requests:
            del self.entries[entry.key]
        elif entry.state in ("opening", "open") and self._should_close(entry, now):
            yield from self._note_closing(entry)
            yield Close(entry.key)

    def _should_open(self, entry: Entry) -> bool:
        if not entry.is_shared:
            return bool(entry.waiting)
        is_awake = self.sleep.stage != "asleep" and not self.has_shared_memory
        return is_awake and entry.key == self.mesh.attached and self._can_open_shared()

    def _should_close(self, entry: Entry, now: float) -> bool:
        if entry.is_shared:
            return self.sleep.stage == "asleep" or entry.key != self.mesh.attached
        return self._may_expire(entry) and now >= self.expires_s(entry)

    def _may_expire(self, entry: Entry) -> bool:
        return entry.state == "open" and not entry.is_shared and not entry.requests

    def _begin_opening(self, entry: Entry) -> None:
        entry.state = "opening"
        entry.is_fresh = True
        if entry.is_shared:
            self.sleep.enter("waking")

    def _note_open(self, entry: Entry, now: float) -> None:
        if entry.state != "opening":  # It has been told to close meanwhile.
            return
        entry.state = "open"
        if not entry.is_shared or not self.is_dormant:  # A peer that has woken the model keeps it awake.
            entry.used_s = now
        if entry.is_shared:
            self.sleep.enter("awake")

    def _note_closing(self, entry: Entry) -> Iterator[events.Refuse]:
        need = self.bookings.needs.pop(entry, None)
        if need is not None and entry.state == "open":  # It has failed while a request was booking more for it.
            yield events.Refuse(entry.key, CapacityError(f"{entry.key.name} has been unloaded: try again"))
        entry.state = "closing"

    def _note_closed(self, entry: Entry, error: MeshmoeError | None, now: float) -> Iterator[Reject]:
        self.bookings.forget(entry)
        if error is not None and entry.key == self.mesh.attached:
            self.wake_failure = error
            self._retry_s = now + RETRY_S
            self.is_dormant = True
            self.sleep.enter("asleep")
        if error is not None:
            # A request that may wait can have arrived since the model was refused for those that may not.
            is_passing = isinstance(error, MemoryInUseError)
            for request in [request for request in entry.waiting if not (is_passing and request.may_wait)]:
                del entry.waiting[request]
                yield Reject(request, error)
        keep_alive_s = entry.keep_alive_s if entry.waiting else None
        closed = Entry(entry.key, users=entry.users, waiting=entry.waiting, keep_alive_s=keep_alive_s)
        self.entries[entry.key] = closed

    def _decide_memory(self, measured: Measured) -> Iterator[TableEffect]:
        for entry in self.entries.values():
            if entry.key in measured.vram_bytes:
                entry.vram_bytes = measured.vram_bytes[entry.key]
            if entry.state in ("open", "closing") and entry.key in measured.booked_bytes:
                entry.memory_bytes = measured.booked_bytes[entry.key]
        yield from self.bookings.decide(self.entries.values(), measured, may_sleep=self.may_sleep)

    # -- the shared models ---------------------------------------------------------------------------------------------

    def _current(self) -> Entry | None:
        return None if self.mesh.current is None else self.entries.get(self.mesh.current)

    def _follow_mesh(self, mesh: MeshState) -> Iterator[Reject]:
        before = self.mesh
        self.mesh = mesh
        for entry in self.entries.values():
            if entry.is_shared and mesh.models != before.models:
                yield from _reject_all(entry, ModelsChangedError("the mesh is switching its model: try again"))
            elif entry.is_shared and entry.waiting and mesh.current not in (before.current, entry.key):
                entry.turns_missed += 1

    def _can_open_shared(self) -> bool:
        mesh = self.mesh
        is_at_hand = mesh.attached is not None and mesh.attached == mesh.current
        return is_at_hand and not mesh.is_leaving and self.wake_problem is None

    def _agree(self, now: float) -> None:
        """Take the next step toward waking the current shared model, or letting it sleep."""
        mesh = self.mesh
        if self.sleep.update(self._use(now), list(mesh.peers.values()), now):
            self.is_dormant = True
            self._stopped_until_s = -math.inf
        if mesh.attached is not None and mesh.attached not in self.entries and self.sleep.stage != "asleep":
            self.entries[mesh.attached] = Entry(mesh.attached)

    def _use(self, now: float) -> Use:
        mesh = self.mesh
        entry = self._current()
        default_keep_alive_s = self._keep_alive_s if mesh.may_sleep else None
        is_pinned = mesh.is_switching or mesh.is_leaving
        if entry is None or entry.state != "open":
            is_awaited = entry is not None and bool(entry.waiting)
            can_wake = self._can_open_shared()
            return Use(True, is_pinned, is_awaited, default_keep_alive_s=default_keep_alive_s, can_wake=can_wake)
        return Use(
            is_running=entry.is_in_use or mesh.is_running,
            is_pinned=is_pinned,
            is_awaited=bool(entry.waiting),
            is_kept=mesh.is_loading or mesh.is_settling or now < self.expires_s(entry),
            wants_memory=self.bookings.is_wanted(entry) or now < self._stopped_until_s,
            default_keep_alive_s=default_keep_alive_s,
        )

    def _next_turn(self) -> Entry | None:
        """Return the shared model whose requests have waited longest for its turn, if there is one."""
        others = (entry for entry in self.entries.values() if entry.is_shared and entry.key != self.mesh.current)
        waiting = [entry for entry in others if entry.waiting]
        return min(waiting, key=lambda entry: next(iter(entry.waiting.values())), default=None)

    def _take_turn(self) -> Iterator[TakeTurn]:
        """Ask for the next shared model, unless a peer has waited for more turns."""
        mesh = self.mesh
        entry = self._next_turn()
        if entry is None or self._is_turn_asked or mesh.is_switching or mesh.is_leaving or self.is_unsettled:
            return
        is_first = all(peer.turns_waited <= 1 + entry.turns_missed for peer in mesh.peers.values())
        if is_first and isinstance(entry.key, SharedModel):
            self._is_turn_asked = True
            yield TakeTurn(entry.key)


def _reject_all(entry: Entry, error: MeshmoeError) -> Iterator[Reject]:
    waiting = entry.waiting
    entry.waiting = {}
    return (Reject(request, error) for request in waiting)
