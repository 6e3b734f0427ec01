"""The file of a backup: an SQLite database, followed by `_MARK` and the checksum of the database.

The database has the tables of the chats' file, and the rest as one record of `Saved`. Backups of earlier releases have
another application id, and end with the database.
"""

from __future__ import annotations

import errno
import os
import shutil
import sqlite3
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from glob import escape
from pathlib import Path
from typing import NamedTuple

import click
import msgspec

from meshmoe.api.chats.copying import Digests, digests_of, is_intact, save_chats
from meshmoe.api.chats.database import connect
from meshmoe.cli.manage.backup.contents import Saved, collect
from meshmoe.core.checksums import CHECKSUM_BYTES, checksum_of_start, file_checksum
from meshmoe.core.errors import ConfigError
from meshmoe.core.files import lock_directory
from meshmoe.core.system import system

_APPLICATION_ID = b"mmb2"
_UNCHECKED_ID = b"mmb1"
"""Marks a backup of an earlier release, which has no checksum."""

_MARK = b"\nmeshmoe backup\n"
_TRAILER_BYTES = len(_MARK) + CHECKSUM_BYTES

_WORKSPACE_SUFFIX = ".backup-part"


class DamagedBackupError(ConfigError):
    """A backup is not what was written."""

    def __init__(self, file: Path, why: object) -> None:
        super().__init__(f"{file} is damaged or incomplete ({why}): copy it again, or use an older one")


class Backup(NamedTuple):
    """An open backup that has been checked."""

    database: sqlite3.Connection
    saved: Saved
    chats: Digests


class _Ends(NamedTuple):
    application_id: bytes
    trailer: bytes


def _ends_of(file: Path) -> _Ends:
    with file.open("rb") as opened:
        header = opened.read(72)
        opened.seek(max(0, opened.seek(0, os.SEEK_END) - _TRAILER_BYTES))
        return _Ends(header[68:] if header.startswith(b"SQLite format 3\0") else b"", opened.read())


def is_backup(file: Path) -> bool:
    """Return whether a file is a backup, even a damaged one."""
    with suppress(OSError):
        if file.is_file():
            application_id, trailer = _ends_of(file)
            return application_id in (_APPLICATION_ID, _UNCHECKED_ID) or trailer.startswith(_MARK)
    return False


@contextmanager
def opened_backup(file: Path) -> Iterator[Backup]:
    """Open a backup, after reading all of it.

    Raises:
        DamagedBackupError: Any part of it is damaged.
        ConfigError: It is no backup.
    """
    if not is_backup(file):
        problem = "is not a backup" if os.access(file, os.R_OK) else "cannot be read"
        raise ConfigError(f"{file} {problem}: give a file that `meshmoe backup FILE` has written")
    try:
        _require_checksum(file)
        database = connect(file, is_read_only=True)
    except (OSError, sqlite3.Error) as error:
        raise DamagedBackupError(file, error) from None
    with closing(database):
        yield _read(file, database)


def _require_checksum(file: Path) -> None:
    application_id, trailer = _ends_of(file)
    if application_id == _UNCHECKED_ID and not trailer.startswith(_MARK):
        return
    with file.open("rb") as opened:
        checksum = checksum_of_start(opened.fileno(), file.stat().st_size - _TRAILER_BYTES)
    if trailer != _MARK + checksum:
        raise DamagedBackupError(file, "its checksum is wrong")


def _read(file: Path, database: sqlite3.Connection) -> Backup:
    try:
        (record,) = database.execute("SELECT CAST(record AS BLOB) FROM saved").fetchone() or (b"",)
        backup = Backup(database, msgspec.json.decode(record or b"", type=Saved), digests_of(database))
        if None in backup.chats.values() or not is_intact(database):
            raise DamagedBackupError(file, "a chat cannot be read")
    except (sqlite3.Error, msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise DamagedBackupError(file, error) from None
    return backup


@contextmanager
def workspace_for(file: Path) -> Iterator[Path]:
    """Yield a private directory beside a backup, once no other backup is being written there. Raises `OSError`."""
    prefix = f".{file.name[:100]}."
    file.parent.stat()
    unlock = lock_directory(file.parent, workspace_for, lambda: click.echo("waiting for another backup", err=True))
    try:
        for left in file.parent.glob(f"{escape(prefix)}*{_WORKSPACE_SUFFIX}"):  # by a backup that was killed
            shutil.rmtree(left, ignore_errors=True)
        # Its name is unique, because some file systems have no locks.
        with tempfile.TemporaryDirectory(_WORKSPACE_SUFFIX, prefix, file.parent, ignore_cleanup_errors=True) as made:
            yield Path(made)
    finally:
        unlock()


def write_backup(file: Path, state: Path) -> tuple[Saved, Digests]:
    """Write a backup of a node into a workspace, durably, and read it back. Returns what the node has.

    Raises:
        MeshmoeError: The node's files cannot be read.
        OSError, sqlite3.Error: The backup cannot be written, or differs from what was written.
    """
    os.close(system.open_to_write(file, 0o600))
    with closing(connect(file)) as database:
        # One flush at the end is enough.
        database.executescript("PRAGMA synchronous = OFF; PRAGMA journal_mode = MEMORY")
        database.execute(f"PRAGMA application_id = {int.from_bytes(_APPLICATION_ID)}")
        chats, lineage = save_chats(state, database, file.parent)
        saved = collect(state, lineage)  # after the chats, so that it has the key of each
        database.execute("CREATE TABLE saved (record BLOB)")
        database.execute("INSERT INTO saved VALUES (?)", (msgspec.json.encode(saved),))
    trailer = _MARK + file_checksum(file)
    with file.open("ab") as opened:
        opened.write(trailer)
        opened.flush()
        system.sync(opened.fileno())
    whole = {key: digests for key, digests in chats.items() if digests is not None}
    with suppress(ConfigError), opened_backup(file) as written:
        if (msgspec.json.encode(written.saved), written.chats) == (msgspec.json.encode(saved), whole):
            return saved, chats
    raise OSError(errno.EIO, "it differs from what was written")
