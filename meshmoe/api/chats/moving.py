"""Moves a node's chats to the state directory of its new name. They are never in two places.

The directory that they have left keeps a note of where they are. So they come back if the node is started there again,
as after a join that has failed.
"""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.api.chats.database", "meshmoe.state.saved_prompts"]

import errno
import logging
import os
import shutil
from contextlib import closing, suppress
from pathlib import Path

from meshmoe.api.chats.database import Database
from meshmoe.core import durable
from meshmoe.core.chat_tags import prefix_for
from meshmoe.core.errors import MeshmoeError
from meshmoe.core.system import system
from meshmoe.state.paths import CHATS_FILE, PAGE_KEYS_FILE, is_running
from meshmoe.state.saved_prompts import forget_blocks

_NOTE = "chats-moved-to"

_ARRIVING = f"{CHATS_FILE}.part"
"""A copy from another disk. It is whole once the original is gone."""

log = logging.getLogger(__name__)


def move_chats(earlier: Path, state: Path) -> None:
    """Give a starting node the chats that another state directory has or has had, unless it has chats. Never fails.

    With its own directory as ``earlier``, it gets back those that it has had.
    """
    try:
        trail = _trail(earlier)
        holder = next((one for one in trail if (one / CHATS_FILE).exists()), None)
        for copy in [one / _ARRIVING for one in trail if (one / _ARRIVING).exists()]:  # a move was interrupted
            if holder is None:
                holder = copy.parent
                system.replace(copy, holder / CHATS_FILE)
            else:
                durable.delete(copy)
        if holder is not None and not (state / CHATS_FILE).exists() and not is_running(holder):
            _move(holder, state)
    except (OSError, MeshmoeError) as error:
        log.warning("the chats of %s cannot be moved to %s, and stay where they are: %s", earlier, state, error)


def _trail(state: Path) -> list[Path]:
    """List a state directory, and those to which its chats have moved."""
    trail = []
    with suppress(FileNotFoundError, NotADirectoryError):
        while state not in trail:
            trail.append(state)
            state = Path(os.fsdecode((state / _NOTE).read_bytes()))
    return trail


def _move(holder: Path, state: Path) -> None:
    with closing(Database(holder / CHATS_FILE)) as database:
        database.tidy()  # a crash may have left changes in the log
    with suppress(FileNotFoundError):
        if not (state / PAGE_KEYS_FILE).exists():  # they prove which browser has which chats
            durable.store(state / PAGE_KEYS_FILE, (holder / PAGE_KEYS_FILE).read_bytes())
    forget_blocks(holder, [prefix_for(b"")])  # no node would delete them with their chats
    durable.store(holder / _NOTE, os.fsencode(state.absolute()), reserve_in=holder)
    _rename(holder / CHATS_FILE, state)
    durable.delete(state / _NOTE)
    durable.delete(holder / PAGE_KEYS_FILE)


def _rename(file: Path, state: Path) -> None:
    try:
        system.replace(file, state / CHATS_FILE)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        _copy(file, state / _ARRIVING)
        durable.delete(file)
        system.replace(state / _ARRIVING, state / CHATS_FILE)
    system.sync_directory(state)
    system.sync_directory(file.parent)


def _copy(file: Path, copy: Path) -> None:
    try:
        with file.open("rb") as source, os.fdopen(system.open_to_write(copy, 0o600), "wb") as target:
            target.truncate()
            shutil.copyfileobj(source, target)
        system.sync_files([copy])
    except OSError:
        system.remove(copy)
        raise
