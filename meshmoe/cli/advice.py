"""Makes the commands that a message advises reach the node that the user has named with ``--socket``."""

from __future__ import annotations

import re
from pathlib import Path

from meshmoe.core.files import default_socket_path
from meshmoe.core.system import system

NODE_COMMANDS = (
    *("run", "open", "join", "launch", "status", "leave", "list", "ps", "show", "stop", "rm", "forget", "expel"),
    *("doctor", "model use", "model info", "token new", "token list", "token revoke", "token rotate"),
)
"""The commands that take ``--socket``."""

_ADVISED = re.compile(rf"`(meshmoe (?:{'|'.join(NODE_COMMANDS)})\b[^`]*)`(?! there\b| on (?:it|a|another)\b)")
"""Matches such a command, unless it is meant for another machine."""

_sockets: list[Path] = []
"""The socket of the running command, if it has one. Errors are printed after click's context has ended."""


def note_socket(socket_path: Path | None) -> None:
    """Record the socket that `addressed` adds. None forgets it."""
    _sockets[:] = [] if socket_path is None else [socket_path]


def socket_flag(socket_path: Path) -> str:
    """Return what a command needs at its end to reach the node at a socket, which is usually nothing."""
    return "" if socket_path == default_socket_path() else f" --socket {system.shell_word(str(socket_path))}"


def addressed(message: str) -> str:
    """Add the running command's ``--socket`` to the commands in backticks that need it."""
    if not _sockets or _ADVISED.search(message) is None:
        return message
    flag = socket_flag(_sockets[0])
    return _ADVISED.sub(lambda found: found[0] if "--socket" in found[0] else f"`{found[1]}{flag}`", message)
