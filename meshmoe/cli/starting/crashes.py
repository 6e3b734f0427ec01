"""Keeps the log of a background node, and reports its crash, whether a command or a login has started it.

The next start moves a crashed node's log aside. That start may be a service manager's, which nobody watches, so the
report waits in a file beside the socket until a command shows it.
"""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.cli.logs"]

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TextIO

import click

from meshmoe.cli.advice import addressed
from meshmoe.cli.logs import LogCopy
from meshmoe.core.errors import cause
from meshmoe.core.process.starting import background_note, crash_log, describe_crash, remove_background_note
from meshmoe.core.system import system
from meshmoe.core.system.base import BACKGROUND_VARIABLE

LOG_FILE = "node.log"
"""In the state directory: the log of the node that was last started in the background."""

_EARLIER_LOG_FILE = "node.log.1"

_CRASH_LOG_FILE = "crash.log"
"""The log of the last node that has crashed, which later starts leave alone."""


def open_new_log(socket_path: Path, state: Path) -> TextIO:
    """Move the last node's log out of the way, and open an empty one. Raises `OSError`."""
    _keep_crash_log(socket_path)
    with suppress(OSError):  # there is none
        system.replace(state / LOG_FILE, state / _EARLIER_LOG_FILE)
    system.make_private_directory(state)
    descriptor = system.open_to_write(state / LOG_FILE, 0o600)  # it will have a join token
    os.ftruncate(descriptor, 0)
    return os.fdopen(descriptor, "w", encoding="utf-8", errors="backslashreplace")


def warn_of_crash(socket_path: Path) -> None:
    """Warn once if the node at a socket has been started again after a crash."""
    if report := _take_report(socket_path):
        click.echo(addressed(f"warning: {report}"), err=True)


def _take_report(socket_path: Path) -> str:
    """Describe a crash that no command has reported since the start that followed it; empty if there is none."""
    with suppress(OSError):
        log = Path(os.fsdecode(_report_path(socket_path).read_bytes()))
        system.remove(_report_path(socket_path))
        return describe_crash(log, has_restarted=True)
    return ""


@contextmanager
def recording_crashes(socket_path: Path, state: Path) -> Iterator[None]:
    """Run a node in the block. In the background, it has a log, and an error or its death is reported later."""
    if not os.environ.get(BACKGROUND_VARIABLE):
        _keep_crash_log(socket_path)
        if report := _take_report(socket_path):
            logging.getLogger("meshmoe").warning("%s", report)
        yield
        return
    with _logging_to_file(socket_path, state), background_note(socket_path, (state / LOG_FILE).absolute()):
        yield


@contextmanager
def _logging_to_file(socket_path: Path, state: Path) -> Iterator[None]:
    """Copy the log to its file, unless standard error is that file. A service manager still receives the original."""
    file = None
    with suppress(OSError):  # a node also runs on a read-only disk
        if not _is_standard_error(state / LOG_FILE):
            file = open_new_log(socket_path, state)
    if file is None:
        yield
        return
    handler = LogCopy(file)
    logging.getLogger().addHandler(handler)
    try:
        yield
    except Exception as error:
        handler.write(f"error: {' '.join(str(cause(error)).split()) or type(cause(error)).__name__}")
        raise
    finally:
        logging.getLogger().removeHandler(handler)
        with suppress(OSError):
            file.close()


def _is_standard_error(path: Path) -> bool:
    return path.exists() and os.path.samestat(path.stat(), os.fstat(2))


def _keep_crash_log(socket_path: Path) -> None:
    """If the last node has crashed, move its log aside and leave a report. Never fails."""
    if (log := crash_log(socket_path)) is not None:
        with suppress(OSError):
            system.replace(log, log.with_name(_CRASH_LOG_FILE))
            log = log.with_name(_CRASH_LOG_FILE)
        with suppress(OSError):
            _report_path(socket_path).write_bytes(os.fsencode(log))
    remove_background_note(socket_path)


def _report_path(socket_path: Path) -> Path:
    return Path(f"{socket_path}.crashed")
