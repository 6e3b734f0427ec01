"""The state machine that opens a node's models for requests, and closes them again. It does no I/O.

    closed      Requests wait for it.
      -> opening     when its slot's record names it, which the first request brings about
    opening     It asks for memory, which other models may have to give up, and loads.
      -> open        when it has loaded. Its first requests are served before it gives way.
      -> closed      if it does not fit or cannot be loaded, which fails its waiting requests
    open        It admits requests for as long as the record names it.
      -> drained     when the record no longer does, and its last request has ended
      -> closing     if it fails, or if its requests have delayed a switch for too long
    drained     New requests wait, and may change the record back.
      -> closing     when its peers have drained too
      -> open        when the record names it again, and no peer has closed it
    closing     New requests wait, and open it again.

Every model follows these rules, whether it is shared or not. `meshmoe.mesh.table.slot` explains the record, and
`meshmoe.mesh.table.unloading` the reasons for which it ceases to name a model.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator

from meshmoe.core.errors import CapacityError, MeshmoeError, NotReadyError
from meshmoe.core.ids import NodeId
from meshmoe.mesh.switching.target import Reason, RunnerReport, Target, Unloading, Use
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
from meshmoe.mesh.table.slot import Slot
from meshmoe.mesh.table.unloading import give_up, reason_to_unload, use_of, why_unwanted

WAIT_S_MAX = 300.0
"""How long a request waits for its model, including the load. A longer wait delays the error if it never loads."""

WAITING_MAX = 1024
"""How many requests may wait."""

DRAIN_S_MAX = 300.0
"""How long running requests may delay a switch. New requests wait meanwhile."""

RETRY_S = 30.0
"""How long requests get a failed load's error, if the record still asks for the model, before the node tries again."""

_CRASH_LOOP_S = 300.0
"""A model that fails while it runs is loaded again at once, unless it has done so within this time."""

_MEASURE_S = 0.5
"""How often the memory is measured while a model waits for it, because other programs may free some."""

_RECHECK_S = 1.0
"""How soon the mesh is looked at again while its loading holds a request or an expiry back. Time alone can end that."""

type Problem = Callable[[], MeshmoeError | None]


class ModelTable:
    """One node's models.

    Attributes:
        entries: The models that are not closed, that should be loaded, or that requests are waiting for.
        bookings: Decides about their memory.
        shared: The slot of the mesh's models.
        drain_s: See `DRAIN_S_MAX`.
    """

    def __init__(
        self, keep_alive_s: float, budget_bytes: int | None, shared_keep_alive_s: float | None = None, node: str = ""
    ) -> None:
        """Take the node's ``--keep-alive``, ``--local-memory``, ``--shared-keep-alive`` and name."""
        self._keep_alive_s = keep_alive_s
        self._node = node
        self.entries: dict[ModelKey, Entry] = {}
        self.bookings = Bookings(budget_bytes)
        self.shared = Slot(MeshState(), keep_alive_s, shared_keep_alive_s)
        self.drain_s = DRAIN_S_MAX
        self._undecided: dict[Request, float] = {}
        """The requests that wait for the mesh to settle, as in `Entry.waiting`."""
        self._begins_asleep = False
        self._is_turn_asked = False
        self._crashed_s: dict[ModelKey, float] = {}
        self._measure_s = -math.inf
        self._now = -math.inf

    # -- queries -------------------------------------------------------------------------------------------------------

    @property
    def waiting_count(self) -> int:
        """The number of requests that are waiting."""
        return len(self._undecided) + sum(len(entry.waiting) for entry in self.entries.values())

    def delays(self, key: ModelKey) -> bool:
        """Return whether a client's request for a model would have to wait."""
        entry = self.entries.get(key)
        return entry is None or not entry.admits

    def entry_of(self, key: ModelKey) -> Entry:
        """Return a model's entry, or a new one that is not in the table. This alone tells shared models from others."""
        if key in self.entries:
            return self.entries[key]
        return Entry(key, self.shared if isinstance(key, SharedModel) else Slot.of_one(key, self._keep_alive_s))

    def occupant(self, slot: Slot) -> Entry | None:
        """Return the model of a slot that is not closed, if there is one."""
        return next((entry for entry in self.entries.values() if entry.slot is slot and entry.state != "closed"), None)

    def next_deadline(self) -> float:
        """When to send the latest `MeshState` or a `Tick`. An idle table has no deadline but its keep-alive times."""
        times = [self._measure_s if self.bookings.needs else math.inf, self.shared.retry_s]
        times.append(next(iter(self._undecided.values()), math.inf))
        if self.shared.mesh.is_outdated:
            times.append(self.shared.drain_ends_s if self._now < self.shared.drain_ends_s else math.inf)
        for entry in self.entries.values():
            times.append(next(iter(entry.waiting.values()), math.inf))
            if entry.state == "open":
                times.append(self._next_look_s(entry))
        return min(times)

    def _next_look_s(self, entry: Entry) -> float:
        mesh = entry.slot.mesh
        has_expired = not entry.requests and self._now >= entry.expires_s
        if (mesh.is_loading and entry.waiting) or ((mesh.is_loading or mesh.is_settling) and has_expired):
            return self._now + _RECHECK_S
        return math.inf if entry.requests or has_expired else entry.expires_s

    # -- queries about the shared models -------------------------------------------------------------------------------

    @property
    def report(self) -> RunnerReport:
        """What the node publishes."""
        slot = self.shared
        mesh = slot.mesh
        entry = self.occupant(slot)
        key = mesh.attached if entry is None else entry.key
        use = use_of(slot, entry, self._now)
        next_turn = self._next_turn()
        return RunnerReport(
            target=slot.target,
            model=key.digest if isinstance(key, SharedModel) else None,
            state="closed" if entry is None else entry.state,
            use=Use.KEEP_ALIVE if use == Use.REQUESTS else use,
            lacks_trunk=mesh.lacks_trunk,
            cannot_wake=slot.problem is not None,
            is_dormant=self.is_dormant or mesh.shares_none,
            is_lending=entry is not None and entry.lent_bytes > 0,
            keep_alive_s=slot.own_keep_alive_s,
            turns_waited=0 if next_turn is None else 1 + next_turn.turns_missed,
        )

    @property
    def is_dormant(self) -> bool:
        """Whether the shared model has slept, failed or waited for its turn, and has not been ready since."""
        slot = self.shared
        is_returning = slot.has_closed or slot.target.changes != 1 or slot.mesh.is_turn
        return is_returning and not (slot.is_starting or slot.mesh.lacks_trunk or self._has_been_ready)

    @property
    def is_changing(self) -> bool:
        """Whether the previous shared model takes no more requests, and the next one is not ready yet."""
        slot = self.shared
        is_first_load = slot.target.changes == 1 and not slot.has_closed and not self._has_been_ready
        is_loading = is_first_load and slot.wanted is not None and not slot.is_starting and slot.problem is None
        return not slot.mesh.is_leaving and (slot.mesh.is_outdated or is_loading)

    @property
    def is_unsettled(self) -> bool:
        """Whether the node may not know all models now, so that an unknown name has to wait."""
        return self.shared.mesh.seeks_model or self.is_changing

    @property
    def may_change_model(self) -> bool:
        """Whether the node has another model's files than the mesh has switched to, and the drain is over."""
        slot = self.shared
        return slot.mesh.is_outdated and (not self.busy_nodes() or self._now >= slot.drain_ends_s)

    def busy_nodes(self) -> list[NodeId]:
        """Return the nodes that may still run requests on a shared model that should not be loaded."""
        entry = self.occupant(self.shared)
        is_busy = entry is not None and entry.state == "open" and entry.key != self.shared.wanted
        return sorted([*self.shared.busy_peers(), *([NodeId(self._node)] if is_busy else [])])

    @property
    def can_end_turn(self) -> bool:
        """Whether the current shared model has admitted the requests that it was opened for."""
        entry = self._current()
        return entry is None or entry.has_been_ready or not entry.waiting

    @property
    def may_run_custody(self) -> bool:
        """Whether no peer is still waking. A node that ran custody before that would fetch their experts."""
        return self.shared.are_peers_open if self.is_dormant else not self.shared.are_peers_waking

    def refusal(self, once_woken: Problem, now_open: Problem) -> MeshmoeError | None:
        """Return why the shared model would not serve a request, or None if it would.

        Waking and taking turns are no reason.

        Args:
            once_woken: Judges the nodes by their disks and their capacities.
            now_open: Judges them by what they hold.
        """
        mesh = self.shared.mesh
        if (problem := self.shared.problem) is not None:
            return problem
        if mesh.shares_none or (mesh.is_outdated and mesh.is_turn):
            return None
        return once_woken() if self.is_dormant and mesh.models else now_open()

    def _current(self) -> Entry | None:
        key = self.shared.mesh.current
        return None if key is None else self.entries.get(key)

    @property
    def _has_been_ready(self) -> bool:
        entry = self._current()
        return entry is not None and entry.has_been_ready

    # -- events --------------------------------------------------------------------------------------------------------

    def handle(self, event: TableEvent, now: float) -> list[TableEffect]:
        """Handle one event at ``now``, in monotonic seconds, and return the effects to carry out in order."""
        self._now = now
        out = [*self._take_in(event), *self._expire()]
        if (key := self.shared.mesh.current) is not None:
            self.entries[key] = self.entry_of(key)
        for entry in list(self.entries.values()):
            out += self._advance(entry)
        out += self._release_undecided()
        out += self._take_turn()
        if isinstance(event, events.Asked) and self.waiting_count > WAITING_MAX:
            out += self._refuse_newest(event.request)
        if not isinstance(event, Measured | MeshState | events.Asked | events.Tick):
            self._measure_s = now
        may_repay = isinstance(event, events.Closed) and any(entry.lent_bytes for entry in self.entries.values())
        if (self.bookings.needs or may_repay) and now >= self._measure_s:
            self._measure_s = now + _MEASURE_S
            out.append(Measure())
        return out

    def _take_in(self, event: TableEvent) -> Iterator[TableEffect]:
        match event:
            case events.Asked(request, keep_alive_s):
                self._enqueue(request, keep_alive_s)
            case events.Ended(request, is_use):
                self._end(request, is_use=is_use)
            case events.Stopped(key, reason) if key in self.entries and self.entries[key].slot.may_sleep:
                self.entries[key].keep_alive_s = 0.0
                self.entries[key].stop = Unloading(reason, self._node)
            case Measured():
                yield from self._decide_memory(event)
            case MeshState():
                yield from self._follow_mesh(event)
            case events.BeganAsleep():
                self._begins_asleep = True
                self.shared.begin_unloaded()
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
            case events.Resized(key):
                self.entries[key].is_resizing = False
            case events.Opened(key):
                self._note_open(self.entries[key])
            case events.Closing(key) if self.entries[key].state != "closing":
                yield from self._begin_closing(self.entries[key], Unloading(Reason.FAILED, self._node))
            case events.Closed(key, error):
                yield from self._note_closed(self.entries[key], error)

    def _decide_memory(self, measured: Measured) -> Iterator[TableEffect]:
        for entry in self.entries.values():
            if entry.has_loaded and entry.key in measured.models:
                entry.memory_bytes, entry.vram_bytes, _, entry.lent_bytes = measured.models[entry.key]
        yield from self.bookings.decide(self.entries.values(), measured)

    # -- requests ------------------------------------------------------------------------------------------------------

    def _enqueue(self, request: Request, keep_alive_s: float | None) -> None:
        if request.key is None:
            self._undecided[request] = self._now + WAIT_S_MAX
            return
        entry = self.entry_of(request.key)
        self.entries[request.key] = entry
        entry.waiting[request] = self._now + WAIT_S_MAX
        if keep_alive_s is not None:
            entry.keep_alive_s = keep_alive_s
            entry.stop = None

    def _end(self, request: Request, *, is_use: bool) -> None:
        self._undecided.pop(request, None)
        if request.key is not None and (entry := self.entries.get(request.key)) is not None:
            entry.waiting.pop(request, None)
            if request in entry.users and is_use:
                entry.used_s = self._now
            entry.users.discard(request)

    def _expire(self) -> Iterator[Reject]:
        """Refuse the requests that have waited for too long, and let a model that has failed try again."""
        if self._now >= self.shared.retry_s:
            self.shared.clear_failure()
        for waiting in (self._undecided, *(entry.waiting for entry in self.entries.values())):
            while waiting and self._now >= waiting[request := next(iter(waiting))]:
                del waiting[request]
                words = f"{self._delay(request)}, and this request has waited for {WAIT_S_MAX:.0f} s: try again later"
                yield Reject(request, NotReadyError(words))

    def _refuse_newest(self, request: Request) -> Iterator[Reject]:
        entry = None if request.key is None else self.entries.get(request.key)
        waiting = self._undecided if entry is None else entry.waiting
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
            return "the mesh is switching its model" if self.is_changing else "this node is starting"
        entry = self.entries[request.key]
        name = request.key.name
        if (need := self.bookings.needs.get(entry)) is not None and need.victims:
            return f"{name} needs memory that requests to {' and '.join(one.key.name for one in need.victims)} hold"
        if entry.slot.mesh.current not in (None, entry.key):
            return f"{name} is waiting for its turn in the mesh"
        if entry in self.bookings.needs:
            return f"{name} is waiting for memory"
        if entry.has_loaded and entry.slot.target.unloading is not None:
            return f"{name} is being unloaded, because {entry.slot.target.unloading}"
        return f"{name} is loading"

    # -- the record ----------------------------------------------------------------------------------------------------

    def _change_record(self, entry: Entry) -> None:
        """Have the model whose turn it is loaded or unloaded, if this node has a reason to."""
        slot = entry.slot
        if slot.target.unloading is not None:
            if self._should_load(entry, slot.target.unloading):
                slot.load()
        elif entry.state == "open":
            unloading = reason_to_unload(entry, self.bookings.claimant(entry), self._node, self._now)
            if unloading is not None:
                entry.stop = None
                slot.unload(unloading)
        elif slot.failure is not None:
            give_up(slot, self._node)

    def _should_load(self, entry: Entry, unloading: Unloading) -> bool:
        slot = entry.slot
        if entry.state in ("closed", "closing"):
            return entry.state == "closed" and (bool(entry.waiting) or slot.must_load) and slot.can_open
        is_own_need = (unloading.reason, unloading.node) == (Reason.MEMORY, self._node)
        has_lapsed = is_own_need and self.bookings.claimant(entry) is None
        return has_lapsed or use_of(slot, entry, self._now) > unloading.reason.overrides

    # -- entries -------------------------------------------------------------------------------------------------------

    def _advance(self, entry: Entry) -> Iterator[TableEffect]:
        """Let an entry follow its slot's record, and admit or refuse its requests."""
        slot = entry.slot
        if entry.key == slot.mesh.current:
            if (problem := slot.problem) is not None:
                yield from _reject_all(entry, problem)
            self._change_record(entry)
        if entry.state == "closed":
            yield from self._open_or_drop(entry)
        elif entry.state != "closing":
            yield from self._drain(entry)
        if entry.admits:
            yield from map(Admit, entry.waiting)
            entry.users.update(entry.waiting)
            entry.waiting = {}
            entry.has_been_ready = True
            slot.is_starting = False
            entry.turns_missed = 0

    def _open_or_drop(self, entry: Entry) -> Iterator[TableEffect]:
        slot = entry.slot
        if slot.mesh.is_leaving:
            yield from _reject_all(entry, NotReadyError("this node is leaving the mesh: ask another node"))
        if entry.key == slot.wanted and slot.can_open and self.occupant(slot) is None:
            entry.state = "opening"
            yield Open(entry.key)
        elif not entry.requests:
            del self.entries[entry.key]

    def _drain(self, entry: Entry) -> Iterator[TableEffect]:
        """Take the next step of the drain, for a model that is opening, open or drained."""
        slot = entry.slot
        is_wanted = entry.key == slot.wanted
        if not is_wanted:
            entry.unloading = why_unwanted(entry, self._node)
            if entry.state == "open" and not entry.users:
                entry.state = "drained"
            is_overdue = slot.mesh.is_outdated and self._now >= slot.drain_ends_s
            should_close = is_overdue or (entry.state != "open" and not slot.busy_peers())
        else:
            if entry.state == "drained" and slot.have_peers_answered and not slot.have_peers_closed:
                entry.state = "open"
            should_close = entry.state == "drained" and slot.have_peers_answered
            entry.unloading = entry.unloading if entry.state == "drained" else None
        if should_close or entry.key != slot.mesh.attached:
            unloading = entry.unloading or why_unwanted(entry, self._node)
            yield from self._begin_closing(entry, unloading)
            yield Close(entry.key, unloading)

    def _note_open(self, entry: Entry) -> None:
        if entry.state != "opening":  # It has been told to close meanwhile.
            return
        entry.state = "open"
        if not (entry.slot.has_peers and self.is_dormant):  # Otherwise the node that has woken it keeps it awake.
            entry.used_s = self._now

    def _begin_closing(self, entry: Entry, unloading: Unloading) -> Iterator[events.Refuse]:
        need = self.bookings.needs.pop(entry, None)
        if need is not None and entry.has_loaded:  # It has failed while a request was booking more for it.
            yield events.Refuse(entry.key, CapacityError(f"{entry.key.name} has been unloaded: try again"))
        entry.state = "closing"
        entry.unloading = unloading
        entry.has_been_ready = False
        entry.slot.has_closed |= entry.key == entry.slot.mesh.current

    def _note_closed(self, entry: Entry, error: MeshmoeError | None) -> Iterator[Reject]:
        self.bookings.forget(entry)
        if error is not None and entry.key == entry.slot.mesh.current:
            yield from self._note_failure(entry, error)
        keep_alive_s = entry.keep_alive_s if entry.waiting else None
        closed = Entry(entry.key, entry.slot, users=entry.users, waiting=entry.waiting, keep_alive_s=keep_alive_s)
        self.entries[entry.key] = closed

    def _note_failure(self, entry: Entry, error: MeshmoeError) -> Iterator[Reject]:
        """Refuse the requests that a model could not be loaded for. If it has run, they may load it again."""
        slot = entry.slot
        slot.has_closed = True
        slot.is_starting = False
        give_up(slot, self._node)
        if entry.state != "opening":
            self._crashed_s = {key: at_s for key, at_s in self._crashed_s.items() if self._now < at_s + _CRASH_LOOP_S}
            is_first = entry.key not in self._crashed_s
            self._crashed_s[entry.key] = self._now
            if is_first or slot.wanted is None:
                return
        if slot.wanted is not None:
            slot.failure = error
            slot.retry_s = self._now + RETRY_S
        # A request that may wait can have arrived since the model was refused for those that may not.
        is_passing = isinstance(error, MemoryInUseError)
        for request in [request for request in entry.waiting if not (is_passing and request.may_wait)]:
            del entry.waiting[request]
            yield Reject(request, error)

    # -- the mesh ------------------------------------------------------------------------------------------------------

    def _follow_mesh(self, mesh: MeshState) -> Iterator[Reject]:
        slot = self.shared
        before = slot.mesh
        slot.mesh = mesh
        digest = mesh.current.digest if isinstance(mesh.current, SharedModel) else None
        if (mesh.switch, digest) != (slot.target.switch, slot.target.model):
            slot.follow_switch(Target(mesh.switch, digest), self._now + self.drain_s)
            if self._begins_asleep:
                slot.begin_unloaded()
        slot.merge_peers()
        self._begins_asleep &= mesh.attached is None and not mesh.shares_none
        slot.is_starting &= not mesh.shares_none
        for entry in self._shared_entries():
            if mesh.models != before.models:
                yield from _reject_all(entry, ModelsChangedError("the mesh is switching its model: try again"))
            elif entry.waiting and mesh.current not in (before.current, entry.key):
                entry.turns_missed += 1

    def _shared_entries(self) -> list[Entry]:
        return [entry for entry in self.entries.values() if entry.slot is self.shared]

    def _next_turn(self) -> Entry | None:
        """Return the shared model whose requests have waited longest for its turn, if there is one."""
        others = [entry for entry in self._shared_entries() if entry.waiting and entry.key != self.shared.mesh.current]
        return min(others, key=lambda entry: next(iter(entry.waiting.values())), default=None)

    def _take_turn(self) -> Iterator[TakeTurn]:
        """Ask for the next shared model, unless a peer has waited for more turns."""
        mesh = self.shared.mesh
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
