"""Copies chats into a backup and out of one, chat by chat. So nothing deleted is copied, and damage costs one chat.

A node's own file is only read here. What is written is compared with its source by the digests of each chat.
"""

# ruff: noqa: S608 - only the names of tables are formatted into queries

from __future__ import annotations

import errno
import os
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import batched
from pathlib import Path
from typing import Any, NamedTuple

from xxhash import xxh3_128_digest

from meshmoe.api.chats.database import (
    PADDING,
    TABLES,
    DamagedChatError,
    Lineage,
    connect,
    is_damage,
    lineage_of,
    set_lineage,
    side_files,
)
from meshmoe.api.chats.edits import INTERRUPTED
from meshmoe.api.chats.store import Account, ChatStore
from meshmoe.core.checksums import file_checksum
from meshmoe.core.errors import MeshmoeError
from meshmoe.core.system import system
from meshmoe.state.paths import CHATS_FILE

_TOGETHER = 256
"""The number of chats that one transaction restores."""

type Key = tuple[str, str]
"""A chat's account and id. The record without an id has the account's defaults for new chats."""

type Digests = dict[Key, ChatDigests | None]
"""The chats of a file. A damaged one has None."""


class ChatDigests(NamedTuple):
    """Stands for the content of a chat.

    Attributes:
        revision: That of its head.
        whole: The digest of all its rows.
        parts: The digests of the rows that change only with their revision, by table, id and revision.
        turns: The revision of each turn, by its id.
        running: The ids of the turns whose answers have not ended. Such a turn may yet be taken back.
        has_draft: Whether it has text or files that have not been sent.
    """

    revision: int
    whole: bytes
    parts: dict[tuple[str, int, int], bytes]
    turns: dict[int, int]
    running: frozenset[int]
    has_draft: bool

    def is_behind(self, other: ChatDigests) -> bool:
        """Return whether another copy of the chat is newer, or has a turn that this one lacks."""
        return self.revision < other.revision or not self.lacking_turns_of(other) <= other.running

    def is_superseded_by(self, other: ChatDigests) -> bool:
        """Return whether another copy is newer, and has all that people have written in this one."""
        has_all = not other.lacking_turns_of(self) and not self.has_draft
        return bool(self.turns) and self.revision < other.revision and has_all

    def lacking_turns_of(self, other: ChatDigests) -> set[int]:
        """Return the turns of another copy that this one lacks, or has in an older state."""
        return {turn for turn, revision in other.turns.items() if self.turns.get(turn, -1) < revision}


class _Chat(NamedTuple):
    """The rows of a chat, without their padding."""

    head: tuple[Any, ...]
    records: dict[tuple[str, int], bytes]
    digests: ChatDigests


class StagedChats(NamedTuple):
    """A new file of chats, with the numbers of a backup's chats that were added to it, and that it had already."""

    file: Path
    added: int
    present: int


def chats_file(state: Path) -> Path:
    """Return where a node's chats really are. The user may have moved them to another disk, and left a link."""
    return Path(os.path.realpath(state / CHATS_FILE))


def save_chats(state: Path, backup: sqlite3.Connection, workspace: Path) -> tuple[Digests, Lineage]:
    """Copy a snapshot of a node's chats into an empty database, even while the node runs. Describes the snapshot."""
    backup.executescript(TABLES)
    chats: Digests = {}
    with _snapshot(chats_file(state), workspace, "no backup was written") as source, backup:
        backup.execute("BEGIN")
        for key, chat in _chats(source):
            chats[key] = None if chat is None else chat.digests
            if chat is not None:
                _insert(backup, key, chat)
        return chats, lineage_of(source)


def stage_chats(
    backup: sqlite3.Connection,
    saved: Digests,
    lineage: Lineage,
    state: Path,
    workspace: Path,
    heir_of: Callable[[str], str | None],
) -> StagedChats:
    """Write a file that has a stopped node's chats, and those of a backup that it lacks or has in an older state.

    Args:
        backup: The backup's database.
        saved: Its chats.
        lineage: That of the file from which it was made. The new file continues it.
        state: The node's state directory.
        workspace: Where the file is written, on the disk of `chats_file`.
        heir_of: Returns the account for one of the backup, or None.

    Raises:
        MeshmoeError: The node's own file is too damaged.
        OSError, sqlite3.Error: The new file cannot be written, or differs from what was written.
    """
    file = workspace / CHATS_FILE
    with _snapshot(chats_file(state), workspace, "nothing was restored") as source:
        own = digests_of(source)
        was_intact = is_intact(source)
        os.close(system.open_to_write(file, 0o600))
        with closing(connect(file)) as copy:
            source.backup(copy)
    heirs = {key: (heir, key[1]) for key in saved if (heir := heir_of(key[0])) is not None}
    new = {heir: key for key, heir in heirs.items() if heir not in own or _is_outdated(own[heir], saved[key])}
    departed = sum(heirs.get(key) != key for key in saved)
    store = ChatStore(workspace)
    with closing(store.database):
        store.database.tidy()
        while not store.is_tidy:
            store.tidy_step()
        for some in batched(new.items(), _TOGETHER):
            store.database.write(partial(_add, backup, dict(some)))
        continued = store.database.write(partial(_continue_lineage, lineage, departed))
        store.database.tidy()
    expected = own | {heir: saved[key] for heir, key in new.items()}
    with closing(connect(file)) as written:
        if (digests_of(written), lineage_of(written)) != (expected, continued) or was_intact > is_intact(written):
            raise OSError(errno.EIO, "it differs from what was written", str(file))
    added = sum(bool(chat_id) for _, chat_id in new)
    return StagedChats(file, added, sum(bool(chat_id) for _, chat_id in heirs) - added)


def _is_outdated(own: ChatDigests | None, saved: ChatDigests | None) -> bool:
    return own is not None and saved is not None and own.is_superseded_by(saved)


def _add(backup: sqlite3.Connection, keys: dict[Key, Key], target: sqlite3.Connection) -> None:
    """Copy some chats of a backup. ``keys`` has their keys there by the new ones."""
    for heir, key in keys.items():
        if (chat := _read(backup, key)) is not None:
            for table in ("chats", "turns", "files"):
                target.execute(f"DELETE FROM {table} WHERE account = ? AND chat = ?", heir)
            _insert(target, heir, chat)


def _continue_lineage(saved: Lineage, departed: int, target: sqlite3.Connection) -> Lineage:
    """Let the next backup compare itself with the restored one, whose ``departed`` chats are not where they were."""
    own = lineage_of(target)
    if saved.id:
        deletions = max(own.deletions, saved.deletions) if own.id == saved.id else saved.deletions
        own = Lineage(saved.id, deletions + departed)
        set_lineage(target, own)
    return own


def count_chats(state: Path) -> int:
    """Return the number of a node's chats. Raises `MeshmoeError` if they cannot be read."""
    if not (state / CHATS_FILE).exists():
        return 0
    store = ChatStore(state)
    with closing(store.database):
        store.accounts()
    return sum(store.counts.values())


def digests_of(database: sqlite3.Connection) -> Digests:
    """Read all chats of a file."""
    return {key: None if chat is None else chat.digests for key, chat in _chats(database)}


def is_intact(database: sqlite3.Connection) -> bool:
    """Return whether a file's pages and indexes are consistent."""
    with suppress(sqlite3.DatabaseError):
        return bool(database.execute("PRAGMA integrity_check(1)").fetchone() == ("ok",))
    return False


@contextmanager
def _snapshot(file: Path, workspace: Path, outcome: str) -> Iterator[sqlite3.Connection]:
    """Open a node's chats for one read transaction. A file that is missing or empty has no chats."""
    try:
        with closing(_opened(file, workspace)) as source:
            _listed(source)
            yield source
    except sqlite3.DatabaseError as error:
        if error.sqlite_errorcode & 0xFF not in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR):
            raise
        problem = f"{outcome}, because {file} is too damaged to list its chats"
        raise MeshmoeError(f"{problem}: move it away, and get them from a backup with `meshmoe restore FILE`") from None


def _opened(file: Path, workspace: Path) -> sqlite3.Connection:
    if not file.exists() or not file.stat().st_size:
        empty = sqlite3.connect(":memory:", isolation_level=None)
        empty.executescript(TABLES)
        return empty
    try:
        return _begun(connect(file, is_read_only=True))
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode & 0xFF in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
            raise
    # Even a reader needs the index of the log, which cannot be made on a disk that is read-only or full.
    copy = workspace / "source.sqlite"
    for path, copied in zip((file, *side_files(file)), (copy, *side_files(copy)), strict=True):
        if path.exists():
            shutil.copyfile(path, copied)
            if file_checksum(copied) != file_checksum(path):
                raise OSError(errno.EIO, "it differs from what was written", str(copied))
    return _begun(connect(copy))


def _begun(connection: sqlite3.Connection) -> sqlite3.Connection:
    try:
        connection.executescript("BEGIN; SELECT count(*) FROM sqlite_master")
    except sqlite3.Error:
        connection.close()
        raise
    return connection


def _listed(source: sqlite3.Connection) -> list[Key]:
    """List the chats that the index or the table has. Either may be damaged, and SQLite does not always notice."""
    queries = ("SELECT account, chat FROM chats ORDER BY account, chat", "SELECT account, chat FROM chats NOT INDEXED")
    keys: dict[Key, None] = {}
    errors = []
    for query in queries:
        try:
            keys |= dict.fromkeys(source.execute(query).fetchall())
        except sqlite3.DatabaseError as error:
            errors.append(error)
            if not is_damage(error) or len(errors) == len(queries):
                raise
    return list(keys)


def _chats(source: sqlite3.Connection) -> Iterator[tuple[Key, _Chat | None]]:
    """Yield the chats that have not been deleted, with None for a damaged one."""
    for key in _listed(source):
        try:
            if (chat := _read(source, key)) is not None:
                yield key, chat
        except (sqlite3.DatabaseError, DamagedChatError) as error:
            if isinstance(error, sqlite3.DatabaseError) and not is_damage(error):
                raise
            yield key, None


def _read(source: sqlite3.Connection, key: Key) -> _Chat | None:
    """Read one chat, or return None for one that has been deleted. Raises `DamagedChatError`."""
    where = "WHERE account = ? AND chat = ?"
    columns = "ltrim(coalesce(title, '')), used_s, revision, CAST(record AS BLOB)"
    head = source.execute(f"SELECT {columns} FROM chats {where}", key).fetchone()
    if head is None:
        raise DamagedChatError("its table and its index disagree")
    if head[2:] == (0, None):
        return None
    stored = Account(source, key[0]).chat(key[1])
    stored.verify()  # SQLite does not notice damage within a record
    records = {}
    parts = {("chats", 0, stored.head.revision): xxh3_128_digest(repr(head).encode())}
    whole = list(parts.values())
    for table in ("turns", "files"):
        for row_id, padded in source.execute(f"SELECT id, CAST(record AS BLOB) FROM {table} {where} ORDER BY id", key):
            record = (padded or b"").lstrip()
            records[table, row_id] = record
            whole.append(xxh3_128_digest(f"{table} {row_id} ".encode() + record))
            if table == "files":
                parts[table, row_id, 0] = whole[-1]
            elif (turn := stored.turns.get(row_id)) and turn.note != INTERRUPTED:  # a running answer grows
                parts[table, row_id, turn.revision] = whole[-1]
    turns = {turn.id: turn.revision for turn in stored.turns.values()}
    running = frozenset(turn.id for turn in stored.turns.values() if turn.note == INTERRUPTED)
    has_draft = bool(stored.head.draft.text or stored.head.draft.files)
    digests = ChatDigests(stored.head.revision, xxh3_128_digest(b"".join(whole)), parts, turns, running, has_draft)
    return _Chat(head, records, digests)


def _insert(target: sqlite3.Connection, key: Key, chat: _Chat) -> None:
    title, *others = chat.head
    target.execute("INSERT INTO chats VALUES (?, ?, ?, ?, ?, ?)", (*key, PADDING + title, *others))
    for (table, row_id), record in chat.records.items():
        target.execute(f"REPLACE INTO {table} VALUES (?, ?, ?, ?)", (*key, row_id, PADDING.encode() + record))
