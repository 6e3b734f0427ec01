"""The node's side of the loopback port that stands for its socket on Windows (see `meshmoe.core.local_socket`)."""

from __future__ import annotations

import os
import secrets
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from meshmoe.core.errors import ConfigError, SocketInUseError
from meshmoe.core.local_socket import LOOPBACK, TOKEN_BYTES, LocalPort
from meshmoe.core.system import system


@contextmanager
def listening_port(path: Path, backlog: int) -> Iterator[socket.socket]:
    """Listen on a free loopback port, and describe it in a private file. A lock on the file shows that the node lives.

    Enter it while holding the lock on the file's directory.

    Raises:
        ConfigError: The path cannot be used; the message says why and what to do.
    """
    with ExitStack() as stack:
        try:
            _clear(path)
            listener = stack.enter_context(socket.socket())
            system.prepare_listener(listener)
            listener.bind((LOOPBACK, 0))
            listener.listen(backlog)
            listener.setblocking(False)
            descriptor = system.open_to_write(path, 0o600)
            stack.callback(_withdraw, path, descriptor)
            system.lock(descriptor, wait=False)
            if not system.is_private(path):
                raise ConfigError(f"{path} is on a drive without access lists: give another path with --socket")
            local = LocalPort(listener.getsockname()[1], os.getpid(), secrets.token_bytes(TOKEN_BYTES))
            system.write_at(descriptor, local.encode(), 0)
        except OSError as error:
            raise ConfigError(
                f"cannot create the socket {path}: {error.strerror}: give another with --socket"
            ) from error
        yield listener


def _clear(path: Path) -> None:
    """Remove the file of a node that has died."""
    try:
        descriptor = system.open_to_read(path)
    except FileNotFoundError:
        return
    try:
        found = LocalPort.read(descriptor)
        if found is None and os.fstat(descriptor).st_size:
            raise ConfigError(f"{path} exists and is not a socket: give another path with --socket")
        system.lock(descriptor, wait=False)
    except BlockingIOError:
        pid = f" (pid {found.pid})" if found else ""
        raise SocketInUseError(f"socket {path} is in use by a running node{pid}") from None
    finally:
        os.close(descriptor)
    system.remove(path)


def _withdraw(path: Path, descriptor: int) -> None:
    """Remove the file unless it has been replaced, and release its lock."""
    with suppress(OSError):
        if os.path.samestat(path.stat(), os.fstat(descriptor)):
            system.remove(path)
    os.close(descriptor)
