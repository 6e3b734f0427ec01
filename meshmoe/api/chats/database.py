"""The SQLite file of a node's chats: its format, its transactions, and what keeps deleted text out of it.

- **Readers block nobody.** The file is in WAL mode, and every reader has a connection of its own.
- **The file has only what is stored.** After each write, its free pages are cut off, and the log is emptied.
- **Text is only in overflow pages.** When SQLite rebalances a tree, it leaves old copies of rows in the unused part of
  a page, despite ``secure_delete``. Every text therefore follows `PADDING`, which is more than a tree keeps of a row.

Writes follow the rule of `meshmoe.core.durable`. All calls block.
"""

from __future__ import annotations

import logging
import os
import secrets
import shutil
import sqlite3
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote

from meshmoe.core import durable
from meshmoe.core.errors import CapacityError, RequestError
from meshmoe.core.system import system

_PAGE_BYTES = 1024

PADDING = " " * _PAGE_BYTES
"""Precedes each title, and each record of a turn or a file. JSON ignores it."""

TABLES = """
CREATE TABLE IF NOT EXISTS chats (
    account TEXT, chat TEXT, title TEXT, used_s REAL, revision INTEGER, record BLOB, PRIMARY KEY (account, chat));
CREATE TABLE IF NOT EXISTS turns (account TEXT, chat TEXT, id INTEGER, record BLOB, PRIMARY KEY (account, chat, id));
CREATE TABLE IF NOT EXISTS files (account TEXT, chat TEXT, id INTEGER, record BLOB, PRIMARY KEY (account, chat, id));
"""

_CONVERSION = f"""
BEGIN IMMEDIATE;
{TABLES}
UPDATE chats SET title = '{PADDING}' || title WHERE title NOT LIKE ' %';
UPDATE turns SET record = CAST('{PADDING}' || record AS BLOB) WHERE substr(record, 1, 1) != x'20';
UPDATE files SET record = CAST('{PADDING}' || record AS BLOB) WHERE substr(record, 1, 1) != x'20';
COMMIT;
PRAGMA page_size = {_PAGE_BYTES};
PRAGMA auto_vacuum = INCREMENTAL;
VACUUM;
"""  # noqa: S608 - only constants are formatted into it
"""Gives today's format to an empty file, or to one of an earlier release, which has the same tables."""

_BUSY_S = 2.0
"""How long to wait for another program that writes to the file."""

_STEP_PAGES_MIN = 64
"""The fewest free pages that are cut off at once. On a full disk, the log of that fits in the reserve."""

_LINEAGE_MAX = (1 << 31) - 1

_MAKE_ROOM = "delete some chats, or make room"

type Use[Result] = Callable[[sqlite3.Connection], Result]

log = logging.getLogger(__name__)


class Lineage(NamedTuple):
    """Lets a backup tell deleted chats from lost ones. The file's header has it, as application id and user version.

    Attributes:
        id: A random number that the file gets when it is created; 0 until this release has opened it.
        deletions: How many chats have ever been deleted from it, or have passed to another account.
    """

    id: int = 0
    deletions: int = 0


class UnavailableError(RequestError):
    """The file cannot be used."""

    def __init__(self, message: str) -> None:
        super().__init__(message, code="chats_unavailable", http_status=507)


class _DiskError(UnavailableError, CapacityError):
    """Its disk refuses a write. SQLite reports a full one in several ways."""


class DamagedFileError(UnavailableError):
    """One of its pages is damaged."""


class DamagedChatError(Exception):
    """A chat's records are not what was written."""


class Database:
    """A file of chats, which is created when it is first used.

    Args:
        path: The file.
        on_open: Called with the writing connection whenever the file has been opened.

    Attributes:
        is_tidy: Whether the file is known to have nothing that has been deleted or replaced.
    """

    def __init__(self, path: Path, on_open: Use[None] = lambda _: None) -> None:
        self.path = path
        self.is_tidy = True
        self._on_open = on_open
        self._lock = threading.RLock()
        self._writer: sqlite3.Connection | None = None
        self._inode = 0

    def read[Result](self, use: Use[Result]) -> Result:
        """Call ``use`` with a snapshot. Raises `UnavailableError`."""
        with self._explained():
            if not self._is_open():
                self._open()
            with closing(connect(self.path)) as reader:
                reader.executescript("PRAGMA query_only = ON; BEGIN")
                return use(reader)

    def write[Result](self, use: Use[Result], *, deletes: bool = False) -> Result:
        """Call ``use`` in a transaction, which is durable afterwards. If it raises, nothing has changed.

        A change that ``deletes`` also works on a full disk, and may call ``use`` more than once.

        Raises:
            UnavailableError: The file cannot be read or written.
        """
        with self._lock:
            self._open()
            durable.fill_reserve(self.path.parent)
            try:
                return self._commit(use)
            except _DiskError:
                if not deletes:
                    raise
            return durable.with_reserve(self.path.parent, partial(self._commit, use, is_cramped=True))

    def tidy(self, *, may_convert: bool = True) -> None:
        """Remove what has been deleted from the disk. Raises `UnavailableError` if that has to wait.

        A file of an earlier release shrinks only if this ``may_convert`` it, which needs room for two copies.
        """
        with self._lock:
            self._open()
            durable.with_reserve(self.path.parent, partial(self._tidy, may_convert=may_convert))

    def close(self) -> None:
        """Close the file. The next call opens it again."""
        with self._lock:
            if self._writer is not None:
                self._writer.close()
            self._writer = None

    def _is_open(self) -> bool:
        """Return whether the writer has the file that is at the path now. The user may have moved a damaged one."""
        with suppress(OSError):
            return self._writer is not None and self.path.stat().st_ino == self._inode
        return False

    def _open(self) -> None:
        with self._lock:
            if not self._is_open():
                durable.with_reserve(self.path.parent, self._connect)  # the log's index needs space, even for reading

    def _connect(self) -> None:
        self.close()
        with self._explained():
            if not self.path.exists():
                system.make_private_directory(self.path.parent)
                os.close(system.open_to_write(self.path, 0o600))
                system.sync_directory(self.path.parent)
            self._inode = self.path.stat().st_ino
            writer = connect(self.path)
            try:
                self._convert(writer)
                self._on_open(writer)
            except BaseException:
                writer.close()
                raise
        self._writer = writer
        self.is_tidy = False

    def _convert(self, writer: sqlite3.Connection) -> None:
        """Bring the file into today's format. One of an earlier release also works as it is, so that may wait."""
        try:
            if not _pragma(writer, "auto_vacuum"):
                writer.executescript(_CONVERSION)
            writer.executescript("PRAGMA journal_mode = WAL")
            if not lineage_of(writer).id:
                set_lineage(writer, Lineage(1 + secrets.randbelow(_LINEAGE_MAX)))
        except sqlite3.Error as error:
            writer.rollback()
            if not writer.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]:
                raise
            log.debug("%s keeps its earlier format for now: %s", self.path, error)

    def _commit[Result](self, use: Use[Result], *, is_cramped: bool = False) -> Result:
        """Make a change. If the disk ``is_cramped``, freed pages are only cut off: zeroing them would fill the log."""
        writer = self._writer
        assert writer is not None
        try:
            with self._explained(), writer:
                writer.execute(f"PRAGMA secure_delete = {'FAST' if is_cramped else 'ON'}")
                writer.execute("BEGIN IMMEDIATE")
                pages = _pragma(writer, "page_count")
                result = use(writer)
                if not is_cramped:
                    self._require_room((_pragma(writer, "page_count") - pages) * _PAGE_BYTES)
            return result
        finally:
            self.is_tidy = False
            with suppress(UnavailableError):
                self._tidy(may_convert=False)

    def _require_room(self, added_bytes: int) -> None:
        """Refuse a change that fits in the log, but not in the file too. The log could never be emptied."""
        if added_bytes > 0 and self._free_bytes() < 2 * added_bytes + _STEP_PAGES_MIN * _PAGE_BYTES:
            raise _DiskError(f"the node cannot keep chats in {self.path} (the disk is full): {_MAKE_ROOM}")

    def _tidy(self, *, may_convert: bool) -> None:
        writer = self._writer
        assert writer is not None
        with self._explained():
            if may_convert and not _pragma(writer, "auto_vacuum") and _pragma(writer, "freelist_count"):
                with writer:  # a script that fails leaves its transaction open
                    writer.executescript(f"{_CONVERSION} PRAGMA journal_mode = WAL")
            self._empty_log(writer)
            while _pragma(writer, "auto_vacuum") and _pragma(writer, "freelist_count"):
                pages = max(_STEP_PAGES_MIN, min(self._free_bytes() // (8 * _PAGE_BYTES), 1 << 16))
                writer.executescript(f"PRAGMA incremental_vacuum({pages})")
                self._empty_log(writer)
            self.is_tidy = not _pragma(writer, "freelist_count")

    def _empty_log(self, writer: sqlite3.Connection) -> None:
        writer.execute("PRAGMA busy_timeout = 0")
        try:
            is_busy = _pragma(writer, "wal_checkpoint(TRUNCATE)")
        finally:
            writer.execute(f"PRAGMA busy_timeout = {round(_BUSY_S * 1000)}")
        if is_busy:
            raise UnavailableError(f"another program is reading {self.path}: close it")

    def _free_bytes(self) -> int:
        return shutil.disk_usage(self.path.parent).free

    @contextmanager
    def _explained(self) -> Iterator[None]:
        """Turn failures into `UnavailableError`, with the file's name and a remedy."""
        try:
            yield
        except DamagedChatError as error:
            remedy = "delete it, and get it from a backup with `meshmoe restore FILE`"
            raise UnavailableError(f"this chat is damaged in {self.path} ({error}): {remedy}") from None
        except (sqlite3.Error, OSError) as error:
            problem = f"the node cannot keep chats in {self.path} ({error})"
            code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_IOERR) & 0xFF
            if code in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
                raise UnavailableError(f"{problem}: close the program that is writing to that file") from None
            if code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR):
                remedy = "save the rest with `meshmoe backup FILE`, move that file away, and run `meshmoe restore FILE`"
                raise DamagedFileError(f"{problem}: {remedy}") from None
            remedy = _MAKE_ROOM if code == sqlite3.SQLITE_FULL else "make sure that its disk can be written"
            raise _DiskError(f"{problem}: {remedy}") from None


def connect(path: Path, *, is_read_only: bool = False) -> sqlite3.Connection:
    """Open a file of chats, without beginning transactions by itself."""
    name = f"file:{quote(os.fsencode(path.absolute()), safe='')}?mode=ro" if is_read_only else path
    connection = sqlite3.connect(name, timeout=_BUSY_S, isolation_level=None, check_same_thread=False, uri=is_read_only)
    connection.text_factory = partial(bytes.decode, errors="replace")  # a damaged title must not hide the others
    try:
        # Without `fullfsync`, macOS leaves the data in the drive's cache.
        connection.executescript("PRAGMA synchronous = EXTRA; PRAGMA fullfsync = ON; PRAGMA cell_size_check = ON")
    except sqlite3.Error:
        connection.close()
        raise
    return connection


def side_files(path: Path) -> list[Path]:
    """Return the files that SQLite may keep beside a database, and that are part of it."""
    return [path.with_name(path.name + suffix) for suffix in ("-wal", "-shm", "-journal")]


def lineage_of(connection: sqlite3.Connection) -> Lineage:
    """Read a file's `Lineage`."""
    return Lineage(_pragma(connection, "application_id"), _pragma(connection, "user_version"))


def set_lineage(connection: sqlite3.Connection, lineage: Lineage) -> None:
    """Write a file's `Lineage`, as part of the running transaction if there is one."""
    connection.execute(f"PRAGMA application_id = {lineage.id:d}")
    connection.execute(f"PRAGMA user_version = {lineage.deletions:d}")


def is_damage(error: sqlite3.DatabaseError) -> bool:
    """Return whether an error says that a page is damaged. That must cost only the chats on that page."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_CORRUPT


def _pragma(connection: sqlite3.Connection, name: str) -> int:
    return int(connection.execute(f"PRAGMA {name}").fetchall()[0][0])
