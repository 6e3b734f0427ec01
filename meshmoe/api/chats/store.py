"""Keeps the chats in an SQLite file in the node's state directory. Calls block, and must not overlap."""

# ruff: noqa: S608 - only the names of this module's tables are formatted into queries

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import cached_property
from pathlib import Path

import msgspec

from meshmoe.api.callers import OWNER
from meshmoe.api.chats.records import FileContent, Head, Turn, title_of
from meshmoe.core.errors import RequestError
from meshmoe.core.system import system
from meshmoe.core.units import format_size
from meshmoe.state.paths import CHATS_FILE

ACCOUNT_BYTES_MAX = 1 << 30
"""The most that the chats of one key may take, unless it is the owner's."""

_DEFAULTS = ""
"""The id of the record with the model and the settings for an account's new chats."""

_TABLES = ("chats", "turns", "files")

_SCHEMA = """
PRAGMA secure_delete = ON;
CREATE TABLE IF NOT EXISTS chats (
    account TEXT, chat TEXT, title TEXT, used_s REAL, revision INTEGER, record BLOB, PRIMARY KEY (account, chat));
CREATE TABLE IF NOT EXISTS turns (account TEXT, chat TEXT, id INTEGER, record BLOB, PRIMARY KEY (account, chat, id));
CREATE TABLE IF NOT EXISTS files (account TEXT, chat TEXT, id INTEGER, record BLOB, PRIMARY KEY (account, chat, id));
"""


class ChatStore:
    """The chats of all accounts. An account is the id of a caller. Without a ``state_dir``, they are kept in memory."""

    def __init__(self, state_dir: Path | None) -> None:
        self._path = None if state_dir is None else state_dir / CHATS_FILE
        self._connection: sqlite3.Connection | None = None

    @contextmanager
    def transaction(self, account: str) -> Iterator[Account]:
        """Read or change an account's chats. If the block fails, nothing has changed.

        Raises:
            RequestError: The file cannot be read or written.
        """
        try:
            self._connection = self._connection or _connect(self._path)
            with self._connection:
                yield Account(self._connection, account)
        except (sqlite3.Error, OSError, msgspec.DecodeError) as error:
            self.close()
            is_damaged = type(error) is sqlite3.DatabaseError or isinstance(error, msgspec.DecodeError)
            remedy = "restore that file, or move it away" if is_damaged else "make sure that its disk can be written"
            what = f"the node cannot keep chats in {self._path} ({error}): {remedy}"
            raise RequestError(what, code="chats_unavailable", http_status=507) from None

    def close(self) -> None:
        """Close the file. The next transaction opens it again."""
        if self._connection is not None:
            self._connection.close()
        self._connection = None


def _connect(path: Path | None) -> sqlite3.Connection:
    if path is not None and not path.exists():
        system.make_private_directory(path.parent)
        os.close(system.open_to_write(path, 0o600))
    connection = sqlite3.connect(path or ":memory:", check_same_thread=False)
    try:
        connection.executescript(_SCHEMA)
    except sqlite3.Error:
        connection.close()
        raise
    return connection


def take_over_chats(state_dir: Path, earlier_dir: Path) -> None:
    """Give a new node a copy of the chats of the stopped node that it replaces, unless it has chats of its own."""
    if (earlier_dir / CHATS_FILE).exists() and not (state_dir / CHATS_FILE).exists():
        with (
            suppress(sqlite3.Error, OSError),  # they stay in the earlier directory
            closing(_connect(earlier_dir / CHATS_FILE)) as earlier,
            closing(_connect(state_dir / CHATS_FILE)) as copy,
        ):
            earlier.backup(copy)


class Account:
    """The chats of one account, during a transaction."""

    def __init__(self, connection: sqlite3.Connection, account: str) -> None:
        self._execute = connection.execute
        self._account = account

    def chat(self, chat_id: str) -> StoredChat:
        """Return a chat. One that does not exist is empty, and has the model and the settings that were last chosen."""
        return StoredChat(self, chat_id)

    def stamp(self) -> str:
        """Return a text that changes whenever a chat does."""
        query = "SELECT count(*) || '-' || coalesce(max(revision), 0) FROM chats WHERE account = ?"
        return str(self._execute(query, (self._account,)).fetchone()[0])

    def titles(self) -> list[tuple[str, str]]:
        """List the id and the title of each chat, the latest first."""
        query = "SELECT chat, title FROM chats WHERE account = ? AND chat != ? ORDER BY used_s DESC"
        return self._execute(query, (self._account, _DEFAULTS)).fetchall()

    def keep_defaults(self, head: Head) -> None:
        """Begin new chats with the model, the mode and the settings of this one."""
        self.put_head(_DEFAULTS, Head(model=head.model, mode=head.mode, settings=head.settings), "")

    def adopt(self, other: str) -> None:
        """Take over the chats of another account."""
        self._execute("DELETE FROM chats WHERE account = ? AND chat = ?", (other, _DEFAULTS))
        for table in _TABLES:
            self._execute(f"UPDATE OR IGNORE {table} SET account = ? WHERE account = ?", (self._account, other))

    def require_room(self, added_bytes: int) -> None:
        """Raise `RequestError` if the account would exceed its limit."""
        if self._account == OWNER.id:
            return
        queries = (f"SELECT total(length(record)) FROM {table} WHERE account = ?" for table in _TABLES)
        used_bytes = sum(self._execute(query, (self._account,)).fetchone()[0] for query in queries)
        if used_bytes + added_bytes > ACCOUNT_BYTES_MAX:
            what = f"the chats of one key may take {format_size(ACCOUNT_BYTES_MAX)}: delete some with large files"
            raise RequestError(what, code="chats_full", http_status=413)

    def records(self, table: str, chat_id: str, record_id: int | None = None) -> list[bytes]:
        """Read a chat's records in one table: all of them, or the one with an id."""
        query = f"SELECT record FROM {table} WHERE account = ? AND chat = ?"
        if record_id is None:
            return [record for (record,) in self._execute(query, (self._account, chat_id))]
        return [record for (record,) in self._execute(f"{query} AND id = ?", (self._account, chat_id, record_id))]

    def put_head(self, chat_id: str, head: Head, title: str) -> None:
        """Write a chat's head, and the title under which it is listed."""
        values = (self._account, chat_id, title, head.used_s, head.revision, msgspec.json.encode(head))
        self._execute("INSERT OR REPLACE INTO chats VALUES (?, ?, ?, ?, ?, ?)", values)

    def put(self, table: str, chat_id: str, record_id: int, record: Turn | FileContent) -> None:
        """Write a turn or a file."""
        values = (self._account, chat_id, record_id, msgspec.json.encode(record))
        self._execute(f"INSERT OR REPLACE INTO {table} VALUES (?, ?, ?, ?)", values)

    def remove(self, table: str, chat_id: str, record_id: int) -> None:
        """Delete a turn or a file."""
        query = f"DELETE FROM {table} WHERE account = ? AND chat = ? AND id = ?"
        self._execute(query, (self._account, chat_id, record_id))

    def delete(self, chat_id: str) -> None:
        """Delete a chat with its turns and files."""
        for table in _TABLES:
            self._execute(f"DELETE FROM {table} WHERE account = ? AND chat = ?", (self._account, chat_id))


class StoredChat:
    """One chat, during a transaction. Changes to its ``head`` take effect with `save`."""

    def __init__(self, account: Account, chat_id: str) -> None:
        self.account = account
        self.id = chat_id
        records = account.records("chats", chat_id) or account.records("chats", _DEFAULTS)
        self.head = msgspec.json.decode(records[0], type=Head) if records else Head()

    @cached_property
    def turns(self) -> dict[int, Turn]:
        """All of its turns by id, the oldest first."""
        turns = [msgspec.json.decode(record, type=Turn) for record in self.account.records("turns", self.id)]
        return {turn.id: turn for turn in sorted(turns, key=lambda turn: turn.id)}

    def turn(self, turn_id: int) -> Turn:
        """Return a turn. Raises `RequestError` if there is none with this id."""
        if turn_id not in self.turns:
            raise RequestError("that message has been deleted in another tab", code="not_found", http_status=404)
        return self.turns[turn_id]

    def file(self, file_id: int) -> FileContent:
        """Return the content of an attachment. Raises `RequestError` if there is none with this id."""
        records = self.account.records("files", self.id, file_id)
        if not records:
            raise RequestError("that file has been removed in another tab", code="not_found", http_status=404)
        return msgspec.json.decode(records[0], type=FileContent)

    def put_turn(self, turn: Turn) -> None:
        """Write a new or a changed turn, in a new revision. A new one gets its id here."""
        turn.revision = self.head.advance()
        turn.id = turn.id or turn.revision
        self.head.turns_revision = turn.revision
        self.turns[turn.id] = turn
        self.account.put("turns", self.id, turn.id, turn)

    def save(self) -> None:
        """Write the head in a new revision. A chat without turns and without a draft is not kept."""
        head = self.head
        head.advance()
        if head.last or head.draft.text or head.draft.files:
            title = head.title or f"Draft: {title_of(head.draft.text, head.draft.files)}"
            self.account.put_head(self.id, head, title)
        else:
            self.account.delete(self.id)
