"""Decides whether a command may ask questions and start a node. It is quick to import, as every prompt needs it."""

from __future__ import annotations

import sys
from pathlib import Path

from meshmoe.core import local_socket
from meshmoe.core.files import check_length
from meshmoe.core.system import system

_CONNECT_S_MAX = 5.0


def can_ask() -> bool:
    """Return whether a user can see a question and answer it."""
    return all(
        stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr)
    ) and system.is_in_foreground(0)


def lacks_node(socket_path: Path) -> bool:
    """Return whether a user at a terminal has no node at a socket. For scripts, a node is never started."""
    return can_ask() and not is_listening(socket_path)


def is_listening(socket_path: Path) -> bool:
    """Return False if a node could be started at a socket. Raises `ConfigError` if its path is too long."""
    check_length(socket_path)
    try:
        local_socket.connect(socket_path, _CONNECT_S_MAX).close()
    except (FileNotFoundError, ConnectionRefusedError):
        return False
    except OSError:  # the node is busy or another user's, which the request will report
        pass
    return True
