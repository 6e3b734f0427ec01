"""The API keys of a mesh's people and programs. Members store and exchange only their hashes.

The table only grows, and a revocation is permanent, so copies that have merged the same records are equal. A key has
256 random bits, so a fast hash protects it as well as a slow one would.
"""

from __future__ import annotations

import hashlib
import re
import secrets
from collections.abc import Iterable
from typing import Annotated

import msgspec
from msgspec import Meta

from meshmoe.core.errors import RequestError
from meshmoe.core.messages import NodeName
from meshmoe.core.token import WallClockS

KEY_PREFIX = "mmk-"
"""Tells a key from the placeholder that many clients send, so that an invalid one is refused where none is needed."""

KEYS_MAX = 512
"""The most keys, including revoked ones. They take about 32 KiB of a message."""

_KEYS_CREATED_MAX = 500
"""The rest is for keys that several members create at the same time."""

_NAME = r"^[\w][\w.@-]{0,31}\Z"

_RESERVED_NAMES = ("owner", "api-key", "anonymous")
"""The names of the callers that have no such key."""

type KeyName = Annotated[str, Meta(pattern=_NAME)]


class KeyRecord(msgspec.Struct, frozen=True, array_like=True):
    """What a mesh knows of an API key.

    Attributes:
        digest: The key's SHA-256.
        name: Its person or program.
        is_admin: Whether it may change models, and stop nodes.
        created_s: The wall-clock time of its creation.
        by: The node on which it was created.
        is_revoked: Whether it has been revoked.
    """

    digest: Annotated[bytes, Meta(min_length=32, max_length=32)]
    name: KeyName
    is_admin: bool
    created_s: WallClockS
    by: NodeName
    is_revoked: bool = False

    @property
    def id(self) -> str:
        """Identifies the key in public, even after its name has been given to another."""
        return self.digest[:8].hex()


class KeyTable:
    """One member's copy of the keys."""

    def __init__(self, records: Iterable[KeyRecord] = ()) -> None:
        self._by_id = {record.id: record for record in records}

    @property
    def records(self) -> list[KeyRecord]:
        """All keys, oldest first. Equal tables give equal lists."""
        return sorted(self._by_id.values(), key=lambda record: (record.created_s, record.digest))

    def find(self, key: str) -> KeyRecord | None:
        """Return the record of a key as a client sends it, even if it has been revoked."""
        digest = _digest(key)
        record = self._by_id.get(digest[:8].hex())
        return record if record is not None and record.digest == digest else None

    def is_valid(self, key_id: str) -> bool:
        """Return whether a key is known, and has not been revoked."""
        record = self._by_id.get(key_id)
        return record is not None and not record.is_revoked

    def create(self, name: str, by: str, now_s: float, *, is_admin: bool) -> tuple[str, KeyRecord]:
        """Add a new key, and return it with its record.

        Raises:
            RequestError: The name is invalid or in use, or the table is full.
        """
        if not re.match(_NAME, name):
            what = f"{name[:40]!r} is not a name for a key: use up to 32 letters, digits, and . _ @ -"
            raise RequestError(what, param="name")
        if name.casefold() in _RESERVED_NAMES:
            raise RequestError(f"the name {name} is reserved: choose another", param="name")
        if self._named(name):
            what = f"a key named {name} exists: choose another name, or first run `meshmoe key revoke {name}`"
            raise RequestError(what, param="name", http_status=409)
        if len(self._by_id) >= _KEYS_CREATED_MAX:
            what = f"this mesh has had {_KEYS_CREATED_MAX} keys, which is the limit: share one, or start a new mesh"
            raise RequestError(what, http_status=409)
        key = KEY_PREFIX + secrets.token_urlsafe(32)
        record = KeyRecord(_digest(key), name, is_admin, int(now_s), by)
        self._by_id[record.id] = record
        return key, record

    def revoke(self, name: str) -> None:
        """Revoke the key with a name. Members that were apart may have created several, and then all are revoked.

        Raises:
            RequestError: No valid key has that name.
        """
        records = self._named(name)
        if not records:
            raise RequestError(f"there is no valid key named {name[:40]!r}: see `meshmoe key list`", http_status=404)
        self.merge(msgspec.structs.replace(record, is_revoked=True) for record in records)

    def merge(self, records: Iterable[KeyRecord]) -> bool:
        """Add another member's records. Returns whether that has changed the table."""
        has_changed = False
        for record in records:
            known = self._by_id.get(record.id)
            is_new = known is None and len(self._by_id) < KEYS_MAX
            if is_new or (known is not None and record.is_revoked and not known.is_revoked):
                self._by_id[record.id] = record
                has_changed = True
        return has_changed

    def _named(self, name: str) -> list[KeyRecord]:
        return [one for one in self._by_id.values() if one.name.casefold() == name.casefold() and not one.is_revoked]


def _digest(key: str) -> bytes:
    return hashlib.sha256(key.encode(errors="replace")).digest()
