"""Limits the *spare* experts of a node: those that are on its disk, but that it neither holds nor wants.

They are left over when placement changes. After a peer's crash they load without a transfer, so some are kept. The
others are deleted once the node has settled, or at once if the disk is short. An expert is only ever deleted while
another serving node has it in custody.
"""

from __future__ import annotations

import logging
import shutil
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import batched

import trio

from meshmoe.core.expert_sets import ExpertSet, union
from meshmoe.core.ids import ExpertId
from meshmoe.core.units import format_size
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.model.store.expert_store import ExpertStore
from meshmoe.native.packed_cache import reserved_disk_bytes
from meshmoe.network.peers import Peers
from meshmoe.sharing.drivers.custody.driver import CustodyDriver
from meshmoe.tasks import next_beat

logger = logging.getLogger(__name__)

LOOK_S = 5.0

QUIET_S = 20.0
"""How long no weights must have moved before spares are deleted. A plan often changes again soon after a change."""


_DELETED_AT_ONCE = 64


def surplus(sizes: Mapping[ExpertId, int], copies: Callable[[ExpertId], int], kept_bytes: float) -> list[ExpertId]:
    """Choose the spare experts to delete. Those with the most copies go first, since a crash will not take them all.

    Args:
        sizes: The disk space of every spare expert.
        copies: Returns how many other nodes hold an expert, or 0 if it must not be deleted.
        kept_bytes: The space that spare experts may take.
    """
    excess_bytes = sum(sizes.values()) - kept_bytes
    if excess_bytes <= 0:
        return []
    chosen = []
    for count, expert in sorted(((copies(expert), expert) for expert in sizes), reverse=True):
        if excess_bytes <= 0 or not count:
            break
        chosen.append(expert)
        excess_bytes -= sizes[expert]
    return chosen


class SpareExperts:
    """Deletes the surplus of a store that the node has filled from its peers.

    Attributes:
        size_bytes: The disk space of the spare experts, as of the last check.
    """

    def __init__(
        self, store: ExpertStore, share: float, pool: ExpertPool, custody: CustodyDriver, peers: Peers
    ) -> None:
        """Keep spare experts of up to ``share`` times the size of those in the pool."""
        self._store = store
        self._share = share
        self._pool = pool
        self._custody = custody
        self._peers = peers
        self._sizes: dict[ExpertId, int] = {}
        self.size_bytes = 0

    async def run(self) -> None:
        """Work until cancelled."""
        seen = None
        changed_s = trio.current_time()
        while True:
            await next_beat(LOOK_S)
            now = self._pool.changes, self._custody.settled, self._custody.on_disk
            if now != seen or self._custody.machine.intakes:
                seen = now
                changed_s = trio.current_time()
                self._sizes = await trio.to_thread.run_sync(self._measure, self._spares())
                self.size_bytes = sum(self._sizes.values())
            # A leaving node will want the same experts when it returns.
            if self._sizes and self._custody.wanted and not self._custody.machine.context.leaving:
                with suppress(OSError):  # the directory was removed
                    await self._trim(is_quiet=trio.current_time() >= changed_s + QUIET_S)

    def _spares(self) -> ExpertSet:
        return self._custody.on_disk - self._custody.machine.resident - self._custody.wanted

    def _measure(self, experts: ExpertSet) -> dict[ExpertId, int]:
        return {expert: self._store.disk_bytes(expert) for expert in experts}

    async def _trim(self, *, is_quiet: bool) -> None:
        usage = await trio.to_thread.run_sync(shutil.disk_usage, self._store.directory)
        awaited_bytes = self._custody.budget.size_of(self._custody.wanted - self._custody.on_disk)
        kept_bytes: float = self.size_bytes + usage.free - reserved_disk_bytes(usage.total) - awaited_bytes
        if is_quiet:
            kept_bytes = min(kept_bytes, self._share * self._pool.used_bytes)
        if self.size_bytes <= kept_bytes:
            return
        deleted_bytes = 0
        kept = self._kept_by_others()
        chosen = surplus(self._sizes, lambda one: len(self._peers.view.holders(one)) if one in kept else 0, kept_bytes)
        for some in batched(chosen, _DELETED_AT_ONCE):
            # Deleting thousands takes seconds, in which a peer may fail.
            gone = await self._custody.intake.delete(ExpertSet.of(some) & self._kept_by_others())
            deleted_bytes += sum(self._sizes.pop(expert) for expert in gone)
        if deleted_bytes:
            self.size_bytes -= deleted_bytes
            logger.info("deleted %s of spare experts that other nodes keep", format_size(deleted_bytes))

    def _kept_by_others(self) -> ExpertSet:
        """Return the experts that a healthy and staying node has in custody."""
        return union(view.claimed for view in self._peers.serving().values() if not view.suspect)
