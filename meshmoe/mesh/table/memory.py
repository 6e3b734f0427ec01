"""Decides which models give way to one that needs memory.

A small model gets what the KV cache of a large one can spare, so that both stay loaded. It needs no more than its own
size from that cache, even if memory was short before, because such an exchange leaves the node no worse off.

Otherwise idle models close, the least recently used one first, and one with peers last, because all nodes must then
unload it. If that is not enough, the fewest models in use stop taking requests, and close when theirs have ended.
Nothing is closed for a model that would not fit anyway.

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
from meshmoe.mesh.table.events import Grant, Lend, Measured, MemoryInUseError, Refuse, TableEffect

_SMALL_SHARE = 0.5
"""A KV cache gives way only to a model that needs at most this share of its own model's memory."""


class Bookings:
    """The needs of the opening models, in the order of their arrival.

    Attributes:
        budget_bytes: The most RAM for the models that are not shared; None for whatever is free.
        needs: What each of them is waiting for.
    """

    def __init__(self, budget_bytes: int | None) -> None:
        self.budget_bytes = budget_bytes
        self.needs: dict[Entry, Need] = {}

    def claimant(self, entry: Entry) -> Entry | None:
        """Return the model that is waiting for this one's memory, if there is one."""
        return next((other for other, need in self.needs.items() if entry in need.victims), None)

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
        if entry is not None and entry.has_loaded and not entry.slot.is_budgeted:
            return
        booked_bytes = sum(other.memory_bytes for other in entries if other is not entry and other.slot.is_budgeted)
        yield self.budget_bytes - booked_bytes - total_bytes, "raise --local-memory"

    def yielding(self, entries: Collection[Entry], *, is_awaited: bool = True) -> list[Entry]:
        """Return the models that can be closed for another. Peers unload theirs only for one that ``is_awaited``."""
        return [one for one in self._competing(entries) if one.state == "closing" or _may_close(one, is_awaited)]

    def _competing(self, entries: Collection[Entry]) -> list[Entry]:
        """Return the models whose RAM another could use. A budget sets theirs apart from that of the others."""
        loaded = (entry for entry in entries if entry.has_loaded and entry.memory_bytes)
        return [entry for entry in loaded if entry.slot.is_budgeted or self.budget_bytes is None]

    def decide(self, entries: Collection[Entry], measured: Measured) -> Iterator[TableEffect]:
        """Take the next step for each need. Without any, let a KV cache take back what it has lent."""
        if not self.needs:
            yield from self._repay(entries, measured)
        earlier: list[Entry] = []
        for entry, need in list(self.needs.items()):
            if any(other.is_resizing for other in entries):  # The measurement does not show its outcome yet.
                return
            if need.is_vram:
                yield from self._free_vram(entry, need, entries)
            else:
                # The earlier ones may be waiting for the request that asks, or for the memory that this model has.
                yield from self._free_ram(entry, entries, measured, () if entry.memory_bytes else earlier)
            if entry in self.needs and not any(other.state == "opening" for other in need.earlier_loads or ()):
                earlier.append(entry)

    def _repay(self, entries: Collection[Entry], measured: Measured) -> Iterator[Lend]:
        lender = next((entry for entry in entries if entry.state == "open" and entry.lent_bytes), None)
        if lender is None or any(entry.is_resizing or entry.state == "opening" for entry in entries):
            return
        spare_bytes = self.spare_bytes(entries, measured, lender, lender.memory_bytes)
        is_alone = not any(entry.has_loaded for entry in entries if entry is not lender)
        if is_alone or spare_bytes > 0:
            yield _lend(lender, -(lender.lent_bytes if is_alone else min(spare_bytes, lender.lent_bytes)))

    def _grant(self, entry: Entry, spare_bytes: int) -> Grant:
        del self.needs[entry]
        return Grant(entry.key, spare_bytes)

    def _refuse(self, entry: Entry, error: CapacityError) -> Refuse:
        del self.needs[entry]
        return Refuse(entry.key, error)

    def _free_vram(self, entry: Entry, need: Need, entries: Collection[Entry]) -> Iterator[TableEffect]:
        """Close one idle model that has VRAM. One in use keeps its GPU, because the new one can do with the CPU."""
        if not need.freed_bytes:
            idle = [one for one in entries if one.has_loaded and one.vram_bytes and not one.is_in_use]
            if idle := [one for one in idle if one.slot.may_sleep]:
                need.freed_bytes = _evict_one(idle, need).vram_bytes
        if not need.victims or not _is_awaited(entry):
            yield self._grant(entry, 0 if need.victims else need.freed_bytes)

    def _free_ram(
        self, entry: Entry, entries: Collection[Entry], measured: Measured, earlier: Sequence[Entry]
    ) -> Iterator[TableEffect]:
        """Find out what is missing now, without the idle models and without the busy ones, and act on that."""
        need = self.needs[entry]
        spare_bytes, advice = min(self._limits(entries, measured, entry, need.total_bytes))
        others = [other for other in self.yielding(entries, is_awaited=_is_awaited(entry)) if other is not entry]
        idle = [other for other in others if not other.is_in_use]
        busy = [other for other in others if other.is_in_use]
        lendable = self._lendable(entry, entries, measured)
        # Two loading models that both ask for more must not wait for each other.
        loading = [other for other in _loading(entries, entry) if not (entry.memory_bytes and other in self.needs)]
        if need.earlier_loads is None:
            need.earlier_loads = loading
        missing_now = -spare_bytes
        missing_after_idle = missing_now - _bytes_of(idle)
        missing_after_busy = missing_after_idle - _bytes_of(busy)
        lent_bytes = sum(other.lent_bytes for other in entries)
        borrowed_bytes = 0 if need.lent_before_bytes is None else max(0, lent_bytes - need.lent_before_bytes)
        loan_bytes = min(missing_now, need.total_bytes - borrowed_bytes)
        may_wait = _may_wait(entry)
        optional_bytes = need.total_bytes - need.least_bytes

        if missing_now <= 0 or (borrowed_bytes and loan_bytes <= 0):
            yield from self._grant_ram(entry, earlier, max(0, spare_bytes))
        elif 0 < loan_bytes <= sum(lendable.values()):
            lender = max(lendable, key=lendable.__getitem__)
            if not earlier:
                need.lent_before_bytes = lent_bytes - borrowed_bytes
                yield _lend(lender, min(loan_bytes, lendable[lender]))
        elif missing_after_idle <= sum(size for lender, size in lendable.items() if lender not in idle):
            if not earlier:
                _evict_one(idle, need)
        elif missing_after_busy <= 0 and may_wait:
            _evict_busy(busy, need, missing_after_idle)
        # A loading model may be counted twice: in what it has taken, and in its booking.
        elif loading and not entry.has_loaded and missing_after_busy <= 2 * _bytes_of(loading) + optional_bytes:
            if not may_wait:
                words = _shortage(entry, need.total_bytes, missing_after_idle, advice, [*busy, *loading])
                yield self._refuse(entry, MemoryInUseError(words))
        else:
            yield from self._make_do(entry, idle, busy, earlier, spare_bytes, advice)

    def _make_do(
        self, entry: Entry, idle: list[Entry], busy: list[Entry], earlier: Sequence[Entry], spare: int, advice: str
    ) -> Iterator[TableEffect]:
        """Give a model that cannot have all that it wants what there is, or refuse it if that is too little."""
        need = self.needs[entry]
        may_wait = _may_wait(entry)
        missing_bytes = -spare - _bytes_of(idle)
        # A request that may not wait has another copy to try, which beats paging. Nothing is paged with a budget.
        takes_less = missing_bytes > _bytes_of(busy) and (may_wait or self.budget_bytes is not None)
        needed_bytes = need.least_bytes if takes_less else need.total_bytes
        missing_bytes -= need.total_bytes - needed_bytes
        if not needed_bytes:  # It does with whatever there is.
            missing_bytes = min(missing_bytes, _bytes_of(busy))
        awaitable_bytes = _bytes_of(busy) if may_wait else 0
        if missing_bytes > awaitable_bytes:
            could_run = missing_bytes - _bytes_of(busy) <= needed_bytes - need.least_bytes
            words = _shortage(entry, needed_bytes, missing_bytes, advice, busy)
            yield self._refuse(entry, MemoryInUseError(words) if could_run else CapacityError(words))
        elif missing_bytes > 0:
            _evict_busy(busy, need, missing_bytes)
        elif not idle:
            yield from self._grant_ram(entry, earlier, spare)
        elif not earlier:
            _evict_one(idle, need)

    def _lendable(self, entry: Entry, entries: Collection[Entry], measured: Measured) -> dict[Entry, int]:
        """Return what the KV caches of the larger models could give to one that is loading."""
        if entry.has_loaded:
            return {}
        total_bytes = self.needs[entry].total_bytes
        return {
            other: measured.models[other.key].lendable_bytes
            for other in self._competing(entries)
            if other.state == "open" and other.key in measured.models
            if total_bytes <= _SMALL_SHARE * (other.memory_bytes + other.lent_bytes) and self.claimant(other) is None
        }

    def _grant_ram(self, entry: Entry, earlier: Sequence[Entry], spare_bytes: int) -> Iterator[Grant]:
        if self._may_pass(entry, earlier, spare_bytes):
            entry.memory_bytes = max(0, self.needs[entry].total_bytes + min(0, spare_bytes))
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
    """Return whether a model's load is worth a wait."""
    return bool(entry.waiting) or entry.slot.is_expected


def _may_wait(entry: Entry) -> bool:
    if entry.has_loaded:  # Two models in use could wait for each other.
        return False
    return any(request.may_wait for request in entry.waiting) or entry.slot.is_expected


def _may_close(entry: Entry, is_awaited: bool) -> bool:
    return entry.slot.may_sleep and (is_awaited or not entry.slot.has_peers)


def _lend(lender: Entry, size_bytes: int) -> Lend:
    lender.is_resizing = True
    lender.lent_bytes += size_bytes
    return Lend(lender.key, size_bytes)


def _loading(entries: Collection[Entry], entry: Entry | None) -> list[Entry]:
    """Return the other models that have been granted RAM and are still loading."""
    return [other for other in entries if other is not entry and other.state == "opening" and other.memory_bytes]


def _bytes_of(entries: Collection[Entry]) -> int:
    return sum(entry.memory_bytes for entry in entries)


def _evict_one(idle: Collection[Entry], need: Need) -> Entry:
    """Choose an idle model that is to close, unless one is on its way already."""
    victim = min(
        idle, key=lambda one: (one.state != "closing", one not in need.victims, one.slot.has_peers, one.used_s)
    )
    if victim not in need.victims:
        need.victims.append(victim)
    return victim


def _evict_busy(busy: Collection[Entry], need: Need, missing_bytes: int) -> None:
    """Have the fewest further models in use stop taking requests."""
    for entry in sorted(busy, key=lambda one: (one not in need.victims, one.slot.has_peers, -one.memory_bytes)):
        if missing_bytes > 0 and entry not in need.victims:
            need.victims.append(entry)
        missing_bytes -= entry.memory_bytes


def _shortage(entry: Entry, needed_bytes: int, missing_bytes: int, advice: str, busy: Collection[Entry]) -> str:
    waiting = f", or wait for the requests to {', '.join(other.key.name for other in busy)} to finish" if busy else ""
    return (
        f"{entry.key.name} needs at least {format_size(needed_bytes)} of memory, of which "
        f"{format_size(missing_bytes)} ({missing_bytes} bytes) are missing: {advice}{waiting}"
    )
