"""The API keys of a mesh's people and programs. Members store and exchange only their hashes.

The table only grows, and a revocation is permanent, so copies that have merged the same records are equal. A key has
256 random bits, so a fast hash protects it as well as a slow one would.

Chats and usage belong to a *person*, who has one name and may have had several keys. A person's id is that of their
first key, and each later key ``follows`` an earlier one. One that follows none begins a new person, whatever its name.
"""

from __future__ import annotations

import hashlib
import re
import secrets
from collections.abc import Iterable
from typing import Annotated

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from meshmoe.core.errors import RequestError
from meshmoe.core.messages import NodeName
from meshmoe.core.token import WallClockS

KEY_PREFIX = "mmk-"
"""Tells a key from the placeholder that many clients send, so that an invalid one is refused where none is needed."""

KEYS_MAX = 512
"""The most keys, including revoked ones. They take about 48 KiB of a message."""

_KEYS_CREATED_MAX = 500
"""The rest is for keys that several members create at the same time."""

_NAME = r"^[\w][\w.@-]{0,31}\Z"

RESERVED_NAMES = ("owner", "api-key", "anonymous")
"""The names of the callers that have no such key, and their ids."""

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
        follows: The id of an earlier key of the same person, or nothing.
        is_erased: Whether all that its person has stored must be deleted. Such a key is revoked too.
    """

    digest: Annotated[bytes, Meta(min_length=32, max_length=32)]
    name: KeyName
    is_admin: bool
    created_s: WallClockS
    by: NodeName
    is_revoked: bool = False
    follows: Annotated[str, Meta(max_length=16)] = ""
    is_erased: bool = False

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

    def get(self, key_id: str) -> KeyRecord | None:
        """Return the record of a key or a person with an id, if there is one."""
        return self._by_id.get(key_id)

    def person_of(self, record: KeyRecord) -> str:
        """Return the id of a key's person. One who was erased on a node that knew nothing of this key begins anew."""
        trail = [record.id]
        while (earlier := self._by_id.get(record.follows)) is not None and not earlier.is_erased:
            if earlier.id in trail:  # members that were apart have joined two people both ways
                return min(trail[trail.index(earlier.id) :])
            trail.append(earlier.id)
            record = earlier
        return record.id

    def people_named(self, name: str) -> list[str]:
        """List the people who have or have had a name, unless they are erased. Those with a valid key come last."""
        records = sorted(self._named(name), key=lambda record: (not record.is_revoked, record.created_s, record.digest))
        return list(dict.fromkeys(map(self.person_of, reversed(records))))[::-1]

    def former_people(self, name: str) -> list[str]:
        """List those of `people_named` who have no valid key."""
        current = {self.person_of(record) for record in self._valid(name)}
        return [person for person in self.people_named(name) if person not in current]

    def is_valid(self, key_id: str) -> bool:
        """Return whether a key is known, and has not been revoked."""
        record = self._by_id.get(key_id)
        return record is not None and not record.is_revoked

    def create(self, name: str, by: str, now_s: float, *, is_admin: bool) -> tuple[str, KeyRecord]:
        """Add the key of a new person, and return it with its record.

        Raises:
            RequestError: The name is invalid or in use, or the table is full.
        """
        if not re.match(_NAME, name):
            what = f"{name[:40]!r} is not a name for a key: use up to 32 letters, digits, and . _ @ -"
            raise RequestError(what, param="name")
        if name.casefold() in RESERVED_NAMES:
            raise RequestError(f"the name {name} is reserved: choose another", param="name")
        if self._valid(name):
            what = f"a key named {name} exists: choose another name, or run `meshmoe key replace {name}`"
            raise RequestError(what, param="name", http_status=409)
        return self._add(name, by, now_s, is_admin=is_admin)

    def renew(self, name: str, by: str, now_s: float) -> tuple[str, KeyRecord]:
        """Give the last person with a name a new key, and revoke any other. Returns what `create` does.

        Raises:
            RequestError: Nobody has had that name, or the table is full.
        """
        earlier = self._require_named(name)
        person = self.people_named(name)[-1]
        own = [record for record in earlier if self.person_of(record) == person]
        last = max(own, key=lambda record: (not record.is_revoked, record.created_s))
        created = self._add(last.name, by, now_s, is_admin=last.is_admin, follows=person)
        self.merge(replace(record, is_revoked=True) for record in earlier)
        return created

    def revoke(self, name: str) -> None:
        """Revoke the key with a name. Members that were apart may have created several, and then all are revoked.

        Raises:
            RequestError: Nobody has had that name.
        """
        self.merge(replace(record, is_revoked=True) for record in self._require_named(name))

    def inherit(self, name: str) -> None:
        """Make the person who has a name one with the last who has had it before.

        Raises:
            RequestError: The name has no valid key, or has had no other person.
        """
        self._require_named(name)
        if not self._valid(name):
            what = f"{name} has no valid key: `meshmoe key replace {name}` creates one that has the chats"
            raise RequestError(what, http_status=409)
        if not (former := self.former_people(name)):
            raise RequestError(f"no revoked key named {name} has anything to pass on", http_status=409)
        first = self._by_id[self.people_named(name)[-1]]
        self.merge([replace(first, follows=former[-1])])

    def erase(self, name: str) -> None:
        """Have all nodes delete what the `former_people` with a name have stored.

        Raises:
            RequestError: There are none, and there have never been any.
        """
        former = self.former_people(name)
        if not former and not any(one.is_erased and _is_named(one, name) for one in self._by_id.values()):
            self._require_named(name)
            raise RequestError(f"{name} has a valid key: first run `meshmoe key revoke {name}`", http_status=409)
        self.merge([replace(one, is_erased=True) for one in self._named(name) if self.person_of(one) in former])

    def _add(self, name: str, by: str, now_s: float, *, is_admin: bool, follows: str = "") -> tuple[str, KeyRecord]:
        if len(self._by_id) >= _KEYS_CREATED_MAX:
            what = f"this mesh has had {_KEYS_CREATED_MAX} keys, which is the limit: share one, or start a new mesh"
            raise RequestError(what, http_status=409)
        key = KEY_PREFIX + secrets.token_urlsafe(32)
        # The keys of one name keep their order, even within a second or with clocks that differ.
        created_s = max([int(now_s), *(record.created_s + 1 for record in self._named(name))])
        record = KeyRecord(_digest(key), name, is_admin, created_s, by, follows=follows)
        self._by_id[record.id] = record
        return key, record

    def merge(self, records: Iterable[KeyRecord]) -> bool:
        """Add another member's records. Returns whether that has changed the table."""
        has_changed = False
        for record in records:
            known = self._by_id.get(record.id)
            if known is None and len(self._by_id) >= KEYS_MAX:
                continue
            merged = record if known is None else _merged(known, record)
            has_changed |= merged != known
            self._by_id[record.id] = merged
        return has_changed

    def _named(self, name: str) -> list[KeyRecord]:
        return [record for record in self._by_id.values() if _is_named(record, name) and not record.is_erased]

    def _valid(self, name: str) -> list[KeyRecord]:
        return [record for record in self._named(name) if not record.is_revoked]

    def _require_named(self, name: str) -> list[KeyRecord]:
        if not (records := self._named(name)):
            raise RequestError(f"there is no key named {name[:40]!r}: see `meshmoe key list`", http_status=404)
        return records


def _merged(known: KeyRecord, other: KeyRecord) -> KeyRecord:
    return replace(
        known,
        is_revoked=known.is_revoked or other.is_revoked,
        follows=max(known.follows, other.follows),
        is_erased=known.is_erased or other.is_erased,
    )


def _is_named(record: KeyRecord, name: str) -> bool:
    return record.name.casefold() == name.casefold()


def _digest(key: str) -> bytes:
    return hashlib.sha256(key.encode(errors="replace")).digest()
