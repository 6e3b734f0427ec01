"""Keeps the API's sockets open while a node's process is replaced, so that its clients wait instead of failing.

The operating system queues new connections on a listener that nobody accepts from, and keeps a request that nobody
reads. This needs a restart that keeps descriptors, which Windows does not have.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Collection
from pathlib import Path

import msgspec

_VARIABLE = "MESHMOE_KEPT_SOCKETS"

_listeners: dict[str, socket.socket] = {}
"""By the address that they were opened for: `local_address` or `tcp_address`."""

_connections: list[socket.socket] = []


def local_address(path: Path) -> str:
    """Return the address of a Unix socket's listener."""
    return path.absolute().as_uri()


def tcp_address(host: str, port: int) -> str:
    """Return the address of a TCP listener, as the options give it."""
    return f"[{host}]:{port}"


def keep_listener(address: str, listener: socket.socket) -> None:
    """Keep a listener open for the next process. The caller closes its own object."""
    _listeners[address] = listener.dup()


def keep_connection(descriptor: int) -> None:
    """Keep a client's connection open for the next process. Nothing of its next request must have been read."""
    _connections.append(socket.socket(fileno=os.dup(descriptor)))


def pass_on_sockets() -> None:
    """Let the program that replaces this one inherit the kept sockets."""
    for kept in (*_listeners.values(), *_connections):
        kept.set_inheritable(True)
    listeners = {address: listener.fileno() for address, listener in _listeners.items()}
    connections = [connection.fileno() for connection in _connections]
    os.environ[_VARIABLE] = msgspec.json.encode([os.getpid(), listeners, connections]).decode()


def inherit_sockets(addresses: Collection[str]) -> None:
    """Take over what `pass_on_sockets` has left, and close the listeners that are not for one of the ``addresses``."""
    pid, listeners, connections = msgspec.json.decode(os.environ.pop(_VARIABLE, "[0, {}, []]"))
    if pid != os.getpid():
        return
    _connections.extend(map(_inherited, connections))
    for address, descriptor in listeners.items():
        if address in addresses:
            _listeners[address] = _inherited(descriptor)
        else:
            os.close(descriptor)


def _inherited(descriptor: int) -> socket.socket:
    os.set_inheritable(descriptor, False)
    inherited = socket.socket(fileno=descriptor)
    inherited.setblocking(False)
    return inherited


def is_kept(address: str) -> bool:
    """Return whether a listener is kept for an address."""
    return address in _listeners


def kept_listener(address: str) -> socket.socket:
    """Return a listener that `is_kept`, as an object that the caller closes."""
    return _listeners[address].dup()


def take_connections() -> list[socket.socket]:
    """Return the inherited connections, and stop keeping any socket. Call it once the API listens."""
    while _listeners:
        _listeners.popitem()[1].close()
    connections = _connections.copy()
    _connections.clear()
    return connections
