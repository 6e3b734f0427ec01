"""Tells a node's API which keys are valid, from the node's start, before it has a network."""

from __future__ import annotations

import math

import trio

from meshmoe.core.errors import NotReadyError, RequestError
from meshmoe.core.system import system
from meshmoe.mesh.admission.api_keys import KeyRecord, KeyTable
from meshmoe.state.security import Security
from meshmoe.tasks import next_beat

_CURRENT_S_MAX = 30.0
"""How long a request with a key waits for a starting node to compare its keys with those of its mesh."""

_BEAT_S = 1.0
_SUSPENDED_S = 5.0
"""A longer gap between two beats means that the machine was suspended, and may have missed a revocation."""

_RESUMED_S_MAX = 10.0
"""How long such a machine waits for a member's keys, before it trusts its own. It may have woken far from its mesh."""


class KeyDirectory:
    """The mesh's API keys. A node that has been off accepts none until it has heard which were revoked meanwhile.

    Attributes:
        changed: Set, and replaced, when the keys change.
    """

    def __init__(self) -> None:
        self._security: Security | None = None
        self._is_current = trio.Event()
        self._has_compared = trio.Event()
        self._resumed_s = -math.inf
        """When the machine last woke from a suspend, on trio's clock. ``_has_compared`` counts from then."""
        self._beat_s = math.inf
        self._revocations: dict[str, trio.Event] = {}
        self.changed = trio.Event()
        self._records: list[KeyRecord] = []

    @property
    def has_mesh(self) -> bool:
        """Whether the node belongs to a secured mesh, so that `table` has the keys."""
        return self._security is not None and self._security.member_list is not None

    @property
    def table(self) -> KeyTable:
        """The keys as this node knows them now."""
        member_list = None if self._security is None else self._security.member_list
        return KeyTable() if member_list is None else member_list.keys

    def follow(self, security: Security | None) -> None:
        """Take the keys from a node's member list. ``security`` is None in an insecure mesh, which has no keys."""
        self._security = security
        if security is None:
            self.note_current()
        else:
            security.on_keys = self.note_current
            self._note_changes()

    async def run(self) -> None:
        """Watch for suspends, until cancelled."""
        while True:
            self._beat()
            await next_beat(_BEAT_S)

    def note_current(self) -> None:
        """Record that the keys are up to date, or that no member can be asked. Ends the requests of revoked ones."""
        self._beat()
        self._is_current.set()
        self._has_compared.set()
        self._note_changes()
        table = self.table
        for key_id in [key_id for key_id in self._revocations if not table.is_valid(key_id)]:
            self._revocations.pop(key_id).set()

    async def find(self, key: str) -> tuple[KeyRecord, trio.Event]:
        """Return the record of a valid key, and an event that is set when it is revoked.

        Raises:
            RequestError: The key is unknown, or has been revoked.
            NotReadyError: The node is still looking for its mesh.
        """
        if not self._is_current.is_set():
            with trio.move_on_after(_CURRENT_S_MAX):
                await self._is_current.wait()
        if not self._is_current.is_set():
            raise NotReadyError("this node cannot check API keys before it has reached its mesh: try again later")
        self._beat()
        if not self._has_compared.is_set():
            with trio.move_on_at(self._resumed_s + _RESUMED_S_MAX):
                await self._has_compared.wait()
        record = self.table.find(key)
        if record is None:
            raise _refusal("the API key is wrong, or is for another mesh")
        if record.is_revoked:
            raise revoked_error()
        return record, self._revocations.setdefault(record.id, trio.Event())

    def _beat(self) -> None:
        now_s = system.uptime_s()  # It includes the time of a suspend.
        has_peers = self._security is not None and len(self._security.members) > 1
        if now_s > self._beat_s + _SUSPENDED_S and has_peers:
            self._resumed_s = trio.current_time()
            if self._has_compared.is_set():
                self._has_compared = trio.Event()
        self._beat_s = now_s

    def _note_changes(self) -> None:
        if (records := self.table.records) != self._records:
            self._records = records
            self.changed.set()
            self.changed = trio.Event()


def revoked_error() -> RequestError:
    """Return the error for a request whose key was revoked before it arrived, or while it ran."""
    return _refusal("the API key has been revoked")


def _refusal(what: str) -> RequestError:
    return RequestError(f"{what}: ask the mesh's owner for a new one", code="invalid_api_key", http_status=401)
