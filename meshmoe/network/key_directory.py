"""Tells a node's API which keys are valid, from the node's start and through all of its reconnections."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import trio

from meshmoe.core.errors import NotReadyError, RequestError
from meshmoe.mesh.admission.api_keys import KeyRecord, KeyTable
from meshmoe.state.security import Security

_CURRENT_S_MAX = 30.0
"""How long a request with a key waits for a starting node to compare its keys with those of its mesh."""


class KeyDirectory:
    """The mesh's API keys. A node that has been off accepts none until it has heard which were revoked meanwhile."""

    def __init__(self) -> None:
        self._security: Security | None = None
        self._is_current = trio.Event()
        self._watchers: dict[object, tuple[str, Callable[[], None]]] = {}

    def follow(self, security: Security | None) -> None:
        """Take the keys from a node's member list. ``security`` is None in an insecure mesh, which has no keys."""
        self._security = security
        if security is None:
            self.note_current()
        else:
            security.on_keys = self.note_current

    def note_current(self) -> None:
        """Record that the keys are up to date, or that no member can be asked. Ends the requests of revoked ones."""
        self._is_current.set()
        table = self._table()
        for key_id, on_revocation in list(self._watchers.values()):
            if not table.is_valid(key_id):
                on_revocation()

    async def find(self, key: str) -> KeyRecord:
        """Return the record of a valid key.

        Raises:
            RequestError: The key is unknown, or has been revoked.
            NotReadyError: The node is still looking for its mesh.
        """
        if not self._is_current.is_set():
            with trio.move_on_after(_CURRENT_S_MAX):
                await self._is_current.wait()
        if not self._is_current.is_set():
            raise NotReadyError("this node cannot check API keys before it has reached its mesh: try again later")
        record = self._table().find(key)
        if record is None:
            raise _refusal("the API key is wrong, or is for another mesh")
        if record.is_revoked:
            raise _refusal("the API key has been revoked")
        return record

    @contextmanager
    def using(self, key_id: str, on_revocation: Callable[[], None]) -> Iterator[None]:
        """Call a function if a key is revoked during the block. Raises `RequestError` if it has been already."""
        if not self._table().is_valid(key_id):
            raise _refusal("the API key has been revoked")
        watcher = object()
        self._watchers[watcher] = key_id, on_revocation
        try:
            yield
        finally:
            del self._watchers[watcher]

    def _table(self) -> KeyTable:
        member_list = None if self._security is None else self._security.member_list
        return KeyTable() if member_list is None else member_list.keys


def _refusal(what: str) -> RequestError:
    return RequestError(f"{what}: ask the mesh's owner for a new one", code="invalid_api_key", http_status=401)
