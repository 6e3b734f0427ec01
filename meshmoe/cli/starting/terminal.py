"""Decides whether a command may ask questions and start a node. It is quick to import, as every prompt needs it."""

from __future__ import annotations

import sys
from pathlib import Path

from meshmoe.core import local_socket
from meshmoe.core.files import check_length
from meshmoe.core.process.starting import starting_activity
from meshmoe.core.system import system

_CONNECT_S_MAX = 5.0


def can_ask() -> bool:
    """Return whether a user can see a question and answer it."""
    return sys.stdin is not None and sys.stdin.isatty() and is_watched() and system.is_in_foreground(0)


def is_watched() -> bool:
    """Return whether a user has typed this command at a terminal, even if its input or its output is a pipe."""
    return sys.stderr is not None and sys.stderr.isatty() and system.is_in_foreground(2)


def lacks_node(socket_path: Path) -> bool:
    """Return whether a user at a terminal has no node at a socket. For scripts, a node is never started."""
    return is_watched() and not is_listening(socket_path)


def node_runs(socket_path: Path) -> bool:
    """Return whether a node serves at a socket, or is starting there. Raises as `is_listening`."""
    return starting_activity(socket_path) is not None or is_listening(socket_path)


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
