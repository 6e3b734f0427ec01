"""Carries out on this node's chats what the mesh's keys say: whose they are now, and whose have been erased."""

from __future__ import annotations

import logging

import msgspec
import trio

from meshmoe.api.callers import OWNER
from meshmoe.api.chats.keeper import ChatKeeper
from meshmoe.api.chats.store import Account
from meshmoe.core.durable import RETRY_S
from meshmoe.core.errors import RequestError, should_log
from meshmoe.network.key_directory import KeyDirectory

log = logging.getLogger(__name__)


class Guest(msgspec.Struct):
    """A browser without a key: its account, the number of its chats, and the Unix time of its last message."""

    id: str
    chats: int
    used_s: float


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

    async def guests(self) -> list[Guest]:
        """List the browsers without a key that have chats, the most recently used first."""
        await self._chats.open()
        counts = {account: count for account, count in self._chats.counts.items() if _is_guest(account)}
        found = [
            Guest(one, count, await self._chats.read_account(one, Account.used_s)) for one, count in counts.items()
        ]
        return sorted(found, key=lambda guest: -guest.used_s)

    async def inherit_guest(self, browser: str) -> str:
        """Give the owner the chats of one browser without a key, whose storage may be lost. Returns any warning.

        ``browser`` may be empty if there is only one. The others may be other people's, so their chats stay.
        """
        found = [guest.id for guest in await self.guests() if browser in ("", guest.id)]
        if not found:
            what = "no such browser has chats without a key: run `meshmoe key list`"
            raise RequestError(what, code="not_found", http_status=404)
        if len(found) > 1:
            what = f"{len(found)} browsers without a key have chats: name one of `meshmoe key list` with --browser"
            raise RequestError(what, param="browser", code="invalid_value")
        await self._chats.adopt(OWNER.id, found[0])
        return await self._chats.tidy()


def _is_guest(account: str) -> bool:
    return "guest-" in account  # see `meshmoe.api.http.owner`
