"""Replaces several files together, for a restore: after any failure, either all of them are new or none is.

The new files are written beside their places and read back. Writing a journal then commits the change. If the process
dies while it renames them, the next command finishes that before it reads anything.
"""

from __future__ import annotations

import errno
import json
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from meshmoe.core.errors import ConfigError, MeshmoeError
from meshmoe.core.files import forget_settings, user_dir
from meshmoe.core.system import system

_JOURNAL = "restore-journal"


def replace_together(files: Mapping[Path, bytes | Path], deleted: Sequence[Path] = ()) -> None:
    """Give private files a new content, or replace each with a finished file on the same disk, and delete others.

    Raises:
        OSError: Nothing has changed.
        MeshmoeError: The change is committed, and `finish_replacing` has yet to complete it.
    """
    journal = user_dir("state") / _JOURNAL
    paths = [[os.fspath(path.absolute()) for path in some] for some in (files, deleted)]
    try:
        for path, content in (*files.items(), (journal, json.dumps(paths).encode())):
            _stage(path, content)
        system.replace(_staged(journal), journal)
    except BaseException:
        if not journal.exists():
            for path in (journal, *files):
                with suppress(OSError):
                    system.remove(_staged(path))
        raise
    finish_replacing()


def finish_replacing() -> None:
    """Complete a committed change, if there is one. Raises `MeshmoeError`."""
    try:
        journal = user_dir("state") / _JOURNAL
    except ConfigError:  # a user without a home directory has none
        return
    if not os.path.lexists(journal):
        return
    try:
        replaced, deleted = ([Path(path) for path in some] for some in json.loads(journal.read_bytes()))
        system.sync_directory(journal.parent)
        for path in deleted:
            system.remove(path)
        for path in replaced:
            with suppress(FileNotFoundError):  # it has been renamed already
                system.replace(_staged(path), path)
        for directory in {path.parent for path in replaced if path.parent.is_dir()}:
            system.sync_directory(directory)
        system.remove(journal)
        system.sync_directory(journal.parent)
    except (OSError, ValueError, TypeError) as error:
        remedy = f"repair the disk and run `meshmoe status` to finish it, or delete {journal} and restore again"
        raise MeshmoeError(f"a restore is not finished ({error}): {remedy}") from None
    forget_settings()


def _staged(path: Path) -> Path:
    return path.with_name(f".{path.name}.restored")


def _stage(path: Path, content: bytes | Path) -> None:
    staged = _staged(path)
    if path.is_dir():
        raise OSError(errno.EISDIR, "it is a directory", str(path))
    path.parent.mkdir(parents=True, exist_ok=True)
    system.remove(staged)  # a leftover file would keep its old mode
    if isinstance(content, Path):
        system.replace(content, staged)
    else:
        with os.fdopen(system.open_to_write(staged, 0o600), "wb") as file:
            file.write(content)
    system.sync_files([staged])
    if isinstance(content, bytes) and staged.read_bytes() != content:
        raise OSError(errno.EIO, "it differs from what was written", str(path))
