"""Copies chats into a backup and out of one, chat by chat. So nothing deleted is copied, and damage costs one chat."""

# ruff: noqa: S608 - only the names of tables are formatted into queries

from __future__ import annotations

import sqlite3
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import closing
from functools import partial
from itertools import batched
from pathlib import Path
from typing import Literal

from meshmoe.api.chats.database import PADDING, TABLES, DamagedChatError, DamagedFileError, Database, is_damage
from meshmoe.api.chats.store import Account, ChatStore
from meshmoe.core.errors import MeshmoeError
from meshmoe.state.paths import CHATS_FILE

_TOGETHER = 256
"""The number of chats that one transaction restores."""

type Outcome = Literal["copied", "present", "damaged"]


def save_chats(state: Path, backup: sqlite3.Connection) -> Counter[Outcome]:
    """Copy a snapshot of a node's chats into an empty database, even while the node runs. Counts the chats."""
    backup.executescript(TABLES)
    if not (state / CHATS_FILE).exists():
        return Counter()
    try:
        with closing(Database(state / CHATS_FILE)) as database:
            return database.read(partial(_save, backup=backup))
    except DamagedFileError:  # its own advice is to make a backup
        problem = f"no backup was written, because {state / CHATS_FILE} is too damaged to list its chats"
        raise MeshmoeError(f"{problem}: move it away, and get them from a backup with `meshmoe restore FILE`") from None


def _save(source: sqlite3.Connection, backup: sqlite3.Connection) -> Counter[Outcome]:
    try:
        with backup:
            backup.execute("BEGIN")
            return _copy_all(source, backup, _listed(source), lambda account: account)
    except sqlite3.OperationalError as error:  # `Database` would blame the file that it reads
        raise MeshmoeError(f"no backup was written ({error}): check its disk's free space") from None


def restore_chats(backup: sqlite3.Connection, state: Path, heir_of: Callable[[str], str | None]) -> Counter[Outcome]:
    """Add the chats that a stopped node lacks. ``heir_of`` returns the account for one of the backup, or None."""
    outcomes: Counter[Outcome] = Counter()
    store = ChatStore(state)
    with closing(store.database):
        for chats in batched(_listed(backup), _TOGETHER):
            store.database.tidy()
            while not store.is_tidy:
                store.tidy_step()
            outcomes += store.database.write(partial(_copy_all, backup, chats=chats, heir_of=heir_of))
    return outcomes


def count_chats(state: Path) -> int:
    """Return the number of a node's chats. Raises `MeshmoeError` if they cannot be read."""
    if not (state / CHATS_FILE).exists():
        return 0
    store = ChatStore(state)
    with closing(store.database):
        store.accounts()
    return sum(store.counts.values())


def _listed(source: sqlite3.Connection) -> list[tuple[str, str]]:
    """List the account and the id of each chat: from the index, or if that is damaged from the table."""
    try:
        return source.execute("SELECT account, chat FROM chats ORDER BY account, chat").fetchall()
    except sqlite3.DatabaseError as error:
        if not is_damage(error):
            raise
    return source.execute("SELECT account, chat FROM chats NOT INDEXED").fetchall()


def _copy_all(
    source: sqlite3.Connection,
    target: sqlite3.Connection,
    chats: Iterable[tuple[str, str]],
    heir_of: Callable[[str], str | None],
) -> Counter[Outcome]:
    outcomes: Counter[Outcome] = Counter()
    for account, chat_id in chats:
        if (heir := heir_of(account)) is None:
            continue
        target.execute("SAVEPOINT chat")
        try:
            outcome = _copy(source, target, (account, chat_id), heir)
        except (sqlite3.DatabaseError, DamagedChatError) as error:
            if isinstance(error, sqlite3.DatabaseError) and not is_damage(error):
                raise
            target.execute("ROLLBACK TO chat")
            outcome = "damaged"
        target.execute("RELEASE chat")
        if outcome is not None and chat_id:  # the record without an id has the defaults for new chats
            outcomes[outcome] += 1
    return outcomes


def _copy(source: sqlite3.Connection, target: sqlite3.Connection, chat: tuple[str, str], heir: str) -> Outcome | None:
    """Copy one chat. Returns None for one that has been deleted."""
    where = "WHERE account = ? AND chat = ?"
    new = (heir, chat[1])
    columns = "ltrim(coalesce(title, '')), used_s, revision, record"
    head = source.execute(f"SELECT {columns} FROM chats {where} AND record IS NOT NULL", chat).fetchone()
    if head is None:
        return None
    if target.execute(f"SELECT 1 FROM chats {where}", new).fetchone():
        return "present"
    Account(source, chat[0]).chat(chat[1]).verify()  # SQLite does not notice damage within a record
    target.execute("INSERT INTO chats VALUES (?, ?, ?, ?, ?, ?)", (*new, PADDING + head[0], *head[1:]))
    for table in ("turns", "files"):
        for row_id, record in source.execute(f"SELECT id, CAST(record AS BLOB) FROM {table} {where}", chat):
            padded = PADDING.encode() + (record or b"").lstrip()
            target.execute(f"REPLACE INTO {table} VALUES (?, ?, ?, ?)", (*new, row_id, padded))
    return "copied"
