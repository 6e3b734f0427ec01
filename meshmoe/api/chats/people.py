"""Carries out on this node's chats what the mesh's keys say: whose they are now, and whose have been erased."""

from __future__ import annotations

import logging

import trio

from meshmoe.api.callers import OWNER
from meshmoe.api.chats.keeper import ChatKeeper
from meshmoe.core.durable import RETRY_S
from meshmoe.core.errors import RequestError, should_log
from meshmoe.network.key_directory import KeyDirectory

log = logging.getLogger(__name__)


class People:
    """Keeps the accounts of a node's chats in line with the mesh's keys. Its methods raise like `ChatKeeper`'s."""

    def __init__(self, chats: ChatKeeper, keys: KeyDirectory) -> None:
        self._chats = chats
        self._keys = keys

    async def run(self) -> None:
        """Call `apply_keys` whenever the keys change, and until it succeeds. So a node that was off catches up."""
        failures = 0
        while True:
            changed = self._keys.changed
            try:
                if self._keys.table.records:
                    await self.apply_keys()
            except RequestError as error:
                failures += 1
                if should_log(failures):
                    log.warning("cannot check the chats against the mesh's keys, so this is retried: %s", error)
                await trio.sleep(RETRY_S)
            else:
                await changed.wait()

    async def apply_keys(self) -> str:
        """Delete the chats of erased people, and join those of people who have become one. Returns any warning."""
        keys = self._keys.table
        for account in await self._chats.accounts():
            if (record := keys.get(account)) is None:
                continue
            if record.is_erased:
                await self._chats.erase(account)
            elif (person := keys.person_of(record)) != account:
                await self._chats.adopt(person, account)
        return await self._chats.tidy()

    async def erase_guests(self) -> str:
        """Delete the chats of browsers without a key, and those of another mesh's keys. Returns any warning."""
        for account in await self._chats.accounts():
            is_unknown = self._keys.has_mesh and account != OWNER.id and self._keys.table.get(account) is None
            if is_unknown or _is_guest(account):
                await self._chats.erase(account)
        return await self._chats.tidy()

    def count_guest_chats(self) -> int:
        """Count the chats of browsers without a key, once the file is open."""
        return sum(count for account, count in self._chats.counts.items() if _is_guest(account))

    async def inherit_guests(self) -> str:
        """Give the owner the chats of browsers without a key, whose storage may be lost. Returns any warning."""
        for account in filter(_is_guest, await self._chats.accounts()):
            await self._chats.adopt(OWNER.id, account)
        return await self._chats.tidy()


def _is_guest(account: str) -> bool:
    return "guest-" in account  # see `meshmoe.api.http.owner`
