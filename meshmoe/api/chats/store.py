"""Reads and changes the chats of each account in a `Database`. Calls block.

An account is the id of a caller. Deleting a chat first replaces its head by a row without a record. Its turns and files
follow in steps, each of which fits in the disk's reserve, and which go on after a restart.
"""

# ruff: noqa: S608 - only the names of this module's tables are formatted into queries

from __future__ import annotations

import secrets
import sqlite3
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path

import msgspec

from meshmoe.api.callers import OWNER
from meshmoe.api.chats.database import (
    PADDING,
    DamagedChatError,
    DamagedFileError,
    Database,
    is_damage,
    lineage_of,
    set_lineage,
)
from meshmoe.api.chats.records import Defaults, FileContent, Head, Turn, choices_of, title_of
from meshmoe.core.chat_tags import tag_for
from meshmoe.core.errors import RequestError
from meshmoe.core.units import format_size
from meshmoe.state.paths import CHATS_FILE

ACCOUNT_BYTES_MAX = 1 << 30
"""The most that one person's chats may take, unless that is the owner."""

_DEFAULTS = ""
"""The id of the record with the model and the settings for an account's new chats."""

_UNSENT_MAX = 8

_TABLES = ("chats", "turns", "files")

_STEP_ROWS = {"files": 1, "turns": 32}
"""How many rows one step of a deletion takes."""

_DAMAGED_TITLE = "A damaged chat"


class ChatStore:
    """The chats of all accounts.

    Its methods raise `meshmoe.api.chats.database.UnavailableError` if the file cannot be used.

    Attributes:
        database: The file.
        counts: The number of chats of each account, once the file is open. It is replaced, and never changed.
    """

    def __init__(self, state_dir: Path) -> None:
        self.database = Database(state_dir / CHATS_FILE, self._take_stock)
        self.counts: dict[str, int] = {}
        self._deleting: dict[tuple[str, str], None] = {}
        """The account and the id of each deleted chat that may still have rows."""
        self._lock = threading.RLock()

    @property
    def is_tidy(self) -> bool:
        """Whether nothing is left of what has been deleted."""
        return self.database.is_tidy and not self._deleting

    def read[Result](self, account: str, use: Callable[[Account], Result]) -> Result:
        """Call ``use`` with a snapshot of an account. Any number of threads may do so, even during a write."""
        return self.database.read(lambda connection: use(Account(connection, account)))

    def write[Result](self, account: str, use: Callable[[Account], Result], *, deletes: bool = False) -> Result:
        """Call ``use`` in a transaction; see `Database.write`."""

        def change(connection: sqlite3.Connection) -> tuple[Account, Result]:
            opened = Account(connection, account, is_writing=True)
            return opened, use(opened)

        with self._lock:
            opened, result = self.database.write(change, deletes=deletes)
            opened.added.update(self.counts)
            self.counts = dict(+opened.added)
            self._deleting |= dict.fromkeys(opened.deleted)
        return result

    def accounts(self) -> list[str]:
        """List the accounts that have stored anything."""
        query = "SELECT DISTINCT account FROM chats ORDER BY account"
        return self.database.read(lambda connection: [account for (account,) in connection.execute(query)])

    def tidy_step(self) -> None:
        """Do a part of what is left to do until the store `is_tidy`."""
        with self._lock:
            if not self._deleting:
                self.database.tidy()
                return
            with suppress(DamagedFileError):  # the rows on other pages can still be deleted
                self.database.tidy(may_convert=False)
            account, chat_id = next(iter(self._deleting))
            self._deleting[account, chat_id] = self._deleting.pop((account, chat_id))  # a damaged one blocks no other
            if self.write(account, partial(Account.purge_step, chat_id=chat_id), deletes=True):
                del self._deleting[account, chat_id]

    def _take_stock(self, connection: sqlite3.Connection) -> None:
        try:
            rows = connection.execute("SELECT account, chat, record IS NULL AND revision = 0 FROM chats").fetchall()
        except sqlite3.DatabaseError as error:
            _require_damage(error)
            rows = connection.execute("SELECT account, chat, 0 FROM chats ORDER BY account, chat").fetchall()
        self.counts = dict(Counter(account for account, chat_id, is_deleted in rows if chat_id and not is_deleted))
        self._deleting = {(account, chat_id): None for account, chat_id, is_deleted in rows if is_deleted}


def _require_damage(error: sqlite3.DatabaseError) -> None:
    if not is_damage(error):
        raise error


class Account:
    """The chats of one account, during a transaction.

    Attributes:
        added: By how many chats each account has grown in it.
        deleted: The account and the id of each chat that it has deleted.
    """

    def __init__(self, connection: sqlite3.Connection, account: str, *, is_writing: bool = False) -> None:
        self._connection = connection
        self._execute = connection.execute
        self._account = account
        self._is_writing = is_writing
        self.added: Counter[str] = Counter()
        self.deleted: set[tuple[str, str]] = set()

    def chat(self, chat_id: str) -> StoredChat:
        """Return a chat. One that does not exist is empty, and has the model and the settings that were last chosen."""
        if self._is_writing and self._is_deleted(chat_id):  # its id is used again
            while not self.purge_step(chat_id):
                pass
        return StoredChat(self, chat_id)

    def ids(self) -> list[str]:
        """List the ids of its chats, and that of its defaults. It may include chats that are being deleted."""
        query = "SELECT chat FROM chats WHERE account = ? ORDER BY chat"
        return [chat_id for (chat_id,) in self._execute(query, (self._account,))]

    def stamp(self) -> str:
        """Return a text that changes whenever a chat does."""
        query = "SELECT count(record) || '-' || coalesce(max(revision), 0) FROM chats WHERE account = ?"
        try:
            return str(self._execute(query, (self._account,)).fetchone()[0])
        except sqlite3.DatabaseError as error:
            _require_damage(error)
        return secrets.token_hex(8)

    def used_s(self) -> float:
        """Return the Unix time of its last message, or 0 if that is unknown."""
        query = "SELECT coalesce(max(CAST(used_s AS REAL)), 0) FROM chats WHERE account = ?"
        try:
            return float(self._execute(query, (self._account,)).fetchone()[0])
        except sqlite3.DatabaseError as error:
            _require_damage(error)
        return 0.0

    def titles(self) -> list[tuple[str, str]]:
        """List the id and the title of each chat, the latest first."""
        columns = "chat, ltrim(coalesce(title, '')), coalesce(CAST(used_s AS REAL), 0)"
        query = f"SELECT {columns} FROM chats WHERE account = ? AND record IS NOT NULL"
        try:
            rows = self._execute(query, (self._account,)).fetchall()
        except sqlite3.DatabaseError as error:
            _require_damage(error)
            rows = [row for chat_id in self.ids() for row in self._rows_despite_damage(query, chat_id)]
        return [(chat_id, title) for chat_id, title, _ in sorted(rows, key=lambda row: -row[2]) if chat_id != _DEFAULTS]

    def _rows_despite_damage(self, query: str, chat_id: str) -> list[tuple[str, str, float]]:
        try:
            return self._execute(f"{query} AND chat = ?", (self._account, chat_id)).fetchall()
        except sqlite3.DatabaseError as error:
            _require_damage(error)
        return [(chat_id, _DAMAGED_TITLE, 0.0)]

    def tag(self, chat_id: str, used_since_s: float = 0.0) -> bytes | None:
        """Return the tag of a chat's KV blocks. None if it has no turns, or no message since the given time."""
        query = "SELECT min(id) FROM turns WHERE account = ? AND chat = ?"
        (first,) = self._execute(query, (self._account, chat_id)).fetchone()
        query = "SELECT 1 FROM chats WHERE account = ? AND chat = ? AND used_s < ?"
        is_old = self._execute(query, (self._account, chat_id, used_since_s)).fetchone()
        return None if first is None or is_old else tag_for(first)

    def defaults(self) -> Defaults:
        """Return what new chats begin with."""
        with suppress(DamagedChatError):  # the next choice replaces damaged defaults
            return next(iter(self.records("chats", _DEFAULTS, Defaults)), Defaults())
        return Defaults()

    def keep_defaults(self, head: Head) -> None:
        """Begin new chats with the model, the mode and the settings of this one."""
        defaults = Defaults(model=head.model, mode=head.mode, settings=head.settings, unsent=self.defaults().unsent)
        self.put_head(_DEFAULTS, defaults, "")

    def keep_unsent(self, chat_id: str, head: Head | None) -> None:
        """Keep the choices of an empty chat, so that those in another tab do not replace them. None forgets them."""
        defaults = self.defaults()
        unsent = {other: choices for other, choices in defaults.unsent.items() if other != chat_id}
        if head is not None:
            unsent[chat_id] = choices_of(head)
        if unsent != defaults.unsent:
            defaults.unsent = dict(list(unsent.items())[-_UNSENT_MAX:])
            self.put_head(_DEFAULTS, defaults, "")

    def pass_on(self, chat_id: str, heir: str) -> None:
        """Give a chat to another account. It gets a new id if that has a chat with the same one."""
        if chat_id == _DEFAULTS:
            self.delete(chat_id)
        if not self.has(chat_id):
            return
        is_taken = self._execute("SELECT 1 FROM chats WHERE account = ? AND chat = ?", (heir, chat_id)).fetchone()
        new_id = secrets.token_hex(16) if is_taken else chat_id
        for table in _TABLES:
            query = f"UPDATE {table} SET account = ?, chat = ? WHERE account = ? AND chat = ?"
            self._execute(query, (heir, new_id, self._account, chat_id))
        self.added[self._account] -= 1
        self.added[heir] += 1
        self._count_deletion()

    def require_room(self, added_bytes: int) -> None:
        """Raise `RequestError` if the account would exceed its limit."""
        if self._account == OWNER.id:
            return
        used_bytes = 0
        for table in _TABLES:
            query = f"SELECT total(length(record)) FROM {table} WHERE account = ?"
            try:
                used_bytes += self._execute(query, (self._account,)).fetchone()[0]
            except sqlite3.DatabaseError as error:
                _require_damage(error)
        if used_bytes + added_bytes > ACCOUNT_BYTES_MAX:
            what = f"one person's chats may take {format_size(ACCOUNT_BYTES_MAX)}: delete some with large files"
            raise RequestError(what, code="chats_full", http_status=413)

    def has(self, chat_id: str) -> bool:
        """Return whether a chat is stored."""
        query = "SELECT 1 FROM chats WHERE account = ? AND chat = ?"
        return bool(self._execute(query, (self._account, chat_id)).fetchone()) and not self._is_deleted(chat_id)

    def _is_deleted(self, chat_id: str) -> bool:
        query = "SELECT 1 FROM chats WHERE account = ? AND chat = ? AND record IS NULL AND revision = 0"
        return bool(self._execute(query, (self._account, chat_id)).fetchone())

    def records[Record](self, table: str, chat_id: str, kind: type[Record], record_id: int = -1) -> list[Record]:
        """Read a chat's records in one table: all of them, or the one with an id. Raises `DamagedChatError`."""
        query = f"SELECT CAST(record AS BLOB) FROM {table} WHERE account = ? AND chat = ?"
        try:
            if self._is_deleted(chat_id):
                return []
            if record_id < 0:
                rows = self._execute(query, (self._account, chat_id))
            else:
                rows = self._execute(f"{query} AND id = ?", (self._account, chat_id, record_id))
            return [msgspec.json.decode(record or b"", type=kind) for (record,) in rows]
        except sqlite3.DatabaseError as error:
            _require_damage(error)
            raise DamagedChatError(error) from None
        except (msgspec.DecodeError, UnicodeDecodeError):
            raise DamagedChatError(f"a record of its {table} cannot be read") from None

    def put_head(self, chat_id: str, head: Head, title: str) -> None:
        """Write a chat's head, and the title under which it is listed."""
        self.added[self._account] += chat_id != _DEFAULTS and not self.has(chat_id)
        values = (self._account, chat_id, PADDING + title, head.used_s, head.revision, msgspec.json.encode(head))
        self._execute("INSERT OR REPLACE INTO chats VALUES (?, ?, ?, ?, ?, ?)", values)

    def put(self, table: str, chat_id: str, record_id: int, record: Turn | FileContent) -> None:
        """Write a turn or a file."""
        values = (self._account, chat_id, record_id, PADDING.encode() + msgspec.json.encode(record))
        self._execute(f"INSERT OR REPLACE INTO {table} VALUES (?, ?, ?, ?)", values)

    def remove(self, table: str, chat_id: str, record_id: int) -> None:
        """Delete a turn or a file."""
        query = f"DELETE FROM {table} WHERE account = ? AND chat = ? AND id = ?"
        self._execute(query, (self._account, chat_id, record_id))

    def delete(self, chat_id: str) -> None:
        """Delete a chat. `ChatStore.tidy_step` removes its turns and files."""
        if self.has(chat_id):
            self._execute("REPLACE INTO chats VALUES (?, ?, NULL, 0, 0, NULL)", (self._account, chat_id))
            self.added[self._account] -= chat_id != _DEFAULTS
            self.deleted.add((self._account, chat_id))
            self._count_deletion()

    def _count_deletion(self) -> None:
        lineage = lineage_of(self._connection)
        set_lineage(self._connection, lineage._replace(deletions=lineage.deletions + 1))

    def forget_system_prompt(self, chat_id: str) -> None:
        """Remove a chat's system prompt from the defaults, and from the empty chats that have got it there."""
        defaults = self.defaults()
        prompts = [defaults.unsent.pop(chat_id, Head()).settings.get("system")]
        heirs = [defaults, *defaults.unsent.values()]
        try:
            prompts += [head.settings.get("system") for head in self.records("chats", chat_id, Head)]
        except DamagedChatError:  # any of them may be its own
            prompts += [heir.settings.get("system") for heir in heirs]
        for heir in heirs:
            if heir.settings.get("system") in prompts:
                heir.settings.pop("system", None)
        if defaults != self.defaults():
            self.put_head(_DEFAULTS, defaults, "")

    def purge_step(self, chat_id: str) -> bool:
        """Remove some rows of a deleted chat. Returns whether none is left."""
        if not self._is_deleted(chat_id):
            return True
        for table, count in _STEP_ROWS.items():
            rows = f"SELECT rowid FROM {table} WHERE account = ? AND chat = ? LIMIT {count}"
            query = f"DELETE FROM {table} WHERE rowid IN ({rows})"
            if self._execute(query, (self._account, chat_id)).rowcount == count:
                return False
        self._execute("DELETE FROM chats WHERE account = ? AND chat = ?", (self._account, chat_id))
        return True


class StoredChat:
    """One chat, during a transaction. Changes to its ``head`` take effect with `save`."""

    def __init__(self, account: Account, chat_id: str) -> None:
        self.account = account
        self.id = chat_id
        if heads := account.records("chats", chat_id, Head):
            self.head = heads[0]
        else:
            defaults = account.defaults()
            self.head = choices_of(defaults.unsent.get(chat_id, defaults))

    @cached_property
    def turns(self) -> dict[int, Turn]:
        """All of its turns by id, the oldest first."""
        turns: dict[int, Turn] = {}
        for turn in sorted(self.account.records("turns", self.id, Turn), key=lambda turn: turn.id):
            if turn.id <= 0 or (turn.parent and turn.parent not in turns):
                raise DamagedChatError("a message follows one that is missing")
            turns[turn.id] = turn
        if self.head.last and self.head.last not in turns:
            raise DamagedChatError("its last message is missing")
        return turns

    def verify(self) -> None:
        """Read all of its turns and attachments. Raises `DamagedChatError` if one cannot be read."""
        for files in (self.head.draft.files, *(turn.files for turn in self.turns.values())):
            for file in files:
                self.account.records("files", self.id, FileContent, file.id)

    def turn(self, turn_id: int) -> Turn:
        """Return a turn. Raises `RequestError` if there is none with this id."""
        if turn_id not in self.turns:
            raise RequestError("that message has been deleted in another tab", code="not_found", http_status=404)
        return self.turns[turn_id]

    def file(self, file_id: int) -> FileContent:
        """Return the content of an attachment. Raises `RequestError` if there is none with this id."""
        records = self.account.records("files", self.id, FileContent, file_id)
        if not records:
            raise RequestError("that file has been removed in another tab", code="not_found", http_status=404)
        return records[0]

    def put_turn(self, turn: Turn) -> None:
        """Write a new or a changed turn, in a new revision. A new one gets its id here."""
        turns = self.turns
        turn.revision = self.head.advance()
        turn.id = turn.id or turn.revision
        self.head.turns_revision = turn.revision
        turns[turn.id] = turn
        self.account.put("turns", self.id, turn.id, turn)

    def save(self) -> None:
        """Write the head in a new revision. Of a chat without turns and without a draft, only the choices are kept."""
        head = self.head
        is_empty = not (head.last or head.draft.text or head.draft.files)
        if is_empty or not self.account.has(self.id):
            self.account.keep_unsent(self.id, head if is_empty else None)
        head.advance()
        if not is_empty:
            title = head.title or f"Draft: {title_of(head.draft.text, head.draft.files)}"
            self.account.put_head(self.id, head, title)
        else:
            self.account.delete(self.id)
