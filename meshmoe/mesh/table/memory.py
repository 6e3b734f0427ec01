"""Decides which models give way to one that needs memory.

Idle models close first, the least recently used one first, and the shared one last, because all nodes must then let it
sleep. If that is not enough, the fewest models in use stop taking requests, and close when theirs have ended. Nothing
is closed for a model that would not fit anyway.

Models load at the same time, so one whose drive stalls blocks no other. How much of its booking a loading model has
taken is unknown, so all of it is subtracted from the free memory. A model that fits only without that waits for the
load to end. One that fits into the free memory passes those that wait, but each of them only once, unless it leaves
them enough.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from meshmoe.core.errors import CapacityError
from meshmoe.core.units import format_size
from meshmoe.mesh.table.entries import Entry, Need
from meshmoe.mesh.table.events import Close, Grant, Measured, MemoryInUseError, Refuse, TableEffect


class Bookings:
    """The needs of the opening models, in the order of their arrival.

    Attributes:
        budget_bytes: The most RAM for the models that are not shared; None for whatever is free.
        needs: What each of them is waiting for.
    """

    def __init__(self, budget_bytes: int | None) -> None:
        self.budget_bytes = budget_bytes
        self.needs: dict[Entry, Need] = {}

    def is_wanted(self, entry: Entry) -> bool:
        """Return whether another model is waiting for this one's memory."""
        return any(entry in need.victims for need in self.needs.values())

    def forget(self, entry: Entry) -> None:
        """Drop a model that has closed from all needs."""
        self.needs.pop(entry, None)
        for need in self.needs.values():
            need.victims = [victim for victim in need.victims if victim is not entry]

    def spare_bytes(self, entries: Collection[Entry], measured: Measured, entry: Entry | None, total_bytes: int) -> int:
        """Return the RAM that would remain if a model had so much in all. It may be negative."""
        return min(self._limits(entries, measured, entry, total_bytes))[0]

    def _limits(
        self, entries: Collection[Entry], measured: Measured, entry: Entry | None, total_bytes: int
    ) -> Iterator[tuple[int, str]]:
        """Yield what each limit would leave, with the advice for a model that exceeds it."""
        free_bytes = measured.free_bytes - total_bytes + (0 if entry is None else entry.memory_bytes)
        free_bytes -= _bytes_of(_loading(entries, entry))
        if self.budget_bytes is None:
            advice = "free some memory, or restart the node with `--local-memory SIZE` to reserve it"
            yield free_bytes - measured.promised_bytes, "raise --memory" if measured.is_limited else advice
            return
        yield free_bytes, "raise --memory" if measured.is_limited else "free some memory"
        if entry is not None and entry.is_shared and entry.state == "open":
            return
        booked_bytes = sum(other.memory_bytes for other in entries if other is not entry and not other.is_shared)
        yield self.budget_bytes - booked_bytes - total_bytes, "raise --local-memory"

    def yielding(self, entries: Collection[Entry], *, may_sleep: bool) -> list[Entry]:
        """Return the models whose RAM another can get. With a budget, the shared one has a part of its own."""
        loaded = (entry for entry in entries if entry.state in ("open", "closing") and entry.memory_bytes)
        has_shared = self.budget_bytes is None
        return [one for one in loaded if not one.is_shared or (has_shared and (may_sleep or one.state == "closing"))]

    def decide(self, entries: Collection[Entry], measured: Measured, *, may_sleep: bool) -> Iterator[TableEffect]:
        """Take the next step for each need. ``may_sleep`` is whether the shared model can give way."""
        earlier: list[Entry] = []
        for entry, need in list(self.needs.items()):
            if need.is_vram:
                yield from self._free_vram(entry, need, entries, may_sleep=may_sleep)
            else:
                yield from self._free_ram(entry, entries, measured, earlier, may_sleep=may_sleep)
            if entry in self.needs and not any(other.state == "opening" for other in need.earlier_loads or ()):
                earlier.append(entry)

    def _grant(self, entry: Entry, spare_bytes: int) -> Grant:
        del self.needs[entry]
        return Grant(entry.key, spare_bytes)

    def _refuse(self, entry: Entry, error: CapacityError) -> Refuse:
        del self.needs[entry]
        return Refuse(entry.key, error)

    def _free_vram(
        self, entry: Entry, need: Need, entries: Collection[Entry], *, may_sleep: bool
    ) -> Iterator[TableEffect]:
        """Close one idle model that has VRAM. One in use keeps its GPU, because the new one can do with the CPU."""
        if not need.freed_bytes:
            loaded = (one for one in entries if one.state in ("open", "closing") and one.vram_bytes)
            idle = [one for one in loaded if not one.is_in_use and (may_sleep or not one.is_shared)]
            if idle:
                victim = _first_to_close(idle, need)
                need.freed_bytes = victim.vram_bytes
                yield from _give_way(victim, need)
        if not need.victims or not _is_awaited(entry):
            yield self._grant(entry, 0 if need.victims else need.freed_bytes)

    def _free_ram(
        self, entry: Entry, entries: Collection[Entry], measured: Measured, earlier: Sequence[Entry], *, may_sleep: bool
    ) -> Iterator[TableEffect]:
        need = self.needs[entry]
        spare_bytes, advice = min(self._limits(entries, measured, entry, need.total_bytes))
        yielding = self.yielding(entries, may_sleep=may_sleep and _is_awaited(entry))
        others = [other for other in yielding if other is not entry]
        # The earlier ones may be waiting for the request that asks, or for the memory that this model has taken.
        earlier = () if entry.memory_bytes else earlier
        idle = [other for other in others if not other.is_in_use]
        busy = [other for other in others if other.is_in_use]
        missing_bytes = -spare_bytes - _bytes_of(idle)
        may_wait = _may_wait(entry)
        # Two loading models that both ask for more must not wait for each other.
        loading = [other for other in _loading(entries, entry) if not (entry.memory_bytes and other in self.needs)]
        if need.earlier_loads is None:
            need.earlier_loads = loading
        # A loading model may be counted twice: in what it has taken, and in its booking.
        later_bytes = _bytes_of(busy) + 2 * _bytes_of(loading) + need.total_bytes - need.least_bytes
        if loading and entry.state == "opening" and (_bytes_of(busy) if may_wait else 0) < missing_bytes <= later_bytes:
            if not may_wait:
                words = _shortage(entry, need.total_bytes, missing_bytes, advice, [*busy, *loading])
                yield self._refuse(entry, MemoryInUseError(words))
            return
        # A request that may not wait has another copy to try, which beats paging. Nothing is paged with a budget.
        takes_less = missing_bytes > _bytes_of(busy) and (may_wait or self.budget_bytes is not None)
        needed_bytes = need.least_bytes if takes_less else need.total_bytes
        missing_bytes -= need.total_bytes - needed_bytes
        if not needed_bytes:  # It does with whatever there is.
            missing_bytes = min(missing_bytes, _bytes_of(busy))
        if missing_bytes > (_bytes_of(busy) if may_wait else 0):
            could_run = missing_bytes - _bytes_of(busy) <= needed_bytes - need.least_bytes
            words = _shortage(entry, needed_bytes, missing_bytes, advice, busy)
            yield self._refuse(entry, MemoryInUseError(words) if could_run else CapacityError(words))
        elif missing_bytes > 0:
            _choose_victims(need, busy, missing_bytes)
        elif spare_bytes < 0 and idle:
            if not earlier:
                yield from _give_way(_first_to_close(idle, need), need)
        elif self._may_pass(entry, earlier, spare_bytes):
            entry.memory_bytes = max(0, need.total_bytes + min(0, spare_bytes))
            yield self._grant(entry, spare_bytes)

    def _may_pass(self, entry: Entry, earlier: Sequence[Entry], spare_bytes: int) -> bool:
        """Return whether a model may take its memory ahead of some others, and record it if so."""
        needs = [self.needs[other] for other in earlier]
        hindered = [need for need in needs if spare_bytes + _bytes_of(need.victims) < need.total_bytes]
        if any(entry.key in need.passed_by for need in hindered):
            return False
        for need in hindered:
            need.passed_by.add(entry.key)
        return True


def _is_awaited(entry: Entry) -> bool:
    """Return whether a model's load is worth a wait. The shared one may be loading for a peer's request."""
    return entry.is_shared or bool(entry.waiting)


def _may_wait(entry: Entry) -> bool:
    if entry.state == "open":  # Two models in use could wait for each other.
        return False
    return entry.is_shared or any(request.may_wait for request in entry.waiting)


def _loading(entries: Collection[Entry], entry: Entry | None) -> list[Entry]:
    """Return the other models that have been granted RAM and are still loading."""
    return [other for other in entries if other is not entry and other.state == "opening" and other.memory_bytes]


def _bytes_of(entries: Collection[Entry]) -> int:
    return sum(entry.memory_bytes for entry in entries)


def _first_to_close(idle: Collection[Entry], need: Need) -> Entry:
    return min(idle, key=lambda one: (one.state != "closing", one not in need.victims, one.is_shared, one.used_s))


def _give_way(victim: Entry, need: Need) -> Iterator[Close]:
    """Close an idle model. The shared one closes only when all nodes have agreed."""
    if victim not in need.victims:
        need.victims.append(victim)
    if victim.state == "open" and not victim.is_shared:
        victim.state = "closing"
        yield Close(victim.key)


def _choose_victims(need: Need, busy: Collection[Entry], missing_bytes: int) -> None:
    """Have the fewest further models in use stop taking requests."""
    for entry in sorted(busy, key=lambda one: (one not in need.victims, one.is_shared, -one.memory_bytes)):
        if missing_bytes > 0 and entry not in need.victims:
            need.victims.append(entry)
        missing_bytes -= entry.memory_bytes


def _shortage(entry: Entry, needed_bytes: int, missing_bytes: int, advice: str, busy: Collection[Entry]) -> str:
    waiting = f", or wait for the requests to {', '.join(other.key.name for other in busy)} to finish" if busy else ""
    return (
        f"{entry.key.name} needs at least {format_size(needed_bytes)} of memory, of which "
        f"{format_size(missing_bytes)} ({missing_bytes} bytes) are missing: {advice}{waiting}"
    )
