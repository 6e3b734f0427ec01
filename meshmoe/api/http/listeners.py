"""The API's listeners and their access settings: the Unix socket, the optional TCP port, its key and allowed origins.

The socket file is private to this user. It is taken over from a dead node, never from a running one. Every step from
checking an old file to listening happens under a lock on the directory, so that when two nodes start at the same moment
the second cannot delete the new socket of the first. On Windows the socket is a loopback port (`local_port`).

The TCP port serves programs that cannot open a Unix socket. With an API key or trusted networks, it may also serve
other machines.
"""

from __future__ import annotations

import errno
import ipaddress
import os
import re
import socket
import stat
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from meshmoe.api.http.local_port import listening_port
from meshmoe.core.errors import ConfigError, SocketInUseError
from meshmoe.core.files import check_length, decode_text, prepare_directory
from meshmoe.core.local_socket import uses_port
from meshmoe.core.process.kept_sockets import is_kept, kept_listener, local_address, tcp_address
from meshmoe.core.system import system
from meshmoe.core.tcp import has_listener

LOCK_WAIT_S_MAX = 3.0
_PROBE_S_MAX = 1.0
BACKLOG = 4096
"""Programs that index documents open hundreds of connections at once. The operating system may allow fewer."""

_KEY_VARIABLE = "MESHMOE_API_KEY"
_KEY_CHARS_MIN = 16
_KEY_CHARS_MAX = 512

_ORIGIN = re.compile(r"[a-z][a-z0-9+.-]*://[^\s/?#@]+")


@contextmanager
def listening_unix_socket(path: Path) -> Iterator[socket.socket]:
    """Listen on a Unix socket at ``path`` with mode 0600. The file is removed on exit, unless it is replaced or kept.

    Raises:
        ConfigError: The path cannot be used; the message says why and what to do.
    """
    path = path.absolute()
    check_length(path)
    prepare_directory(path)
    if uses_port():
        with ExitStack() as stack:
            with _locked(path.parent):
                listener = stack.enter_context(listening_port(path, BACKLOG))
            yield listener
        return
    with _locked(path.parent):
        if is_kept(local_address(path)) and path.is_socket():
            listener = kept_listener(local_address(path))
        else:
            _clear(path)
            listener = _listen(path)
    made = path.lstat()
    try:
        yield listener
    finally:
        with suppress(OSError), _locked(path.parent):
            now = path.lstat()
            if (now.st_dev, now.st_ino) == (made.st_dev, made.st_ino) and not is_kept(local_address(path)):
                path.unlink()
        listener.close()


def _listen(path: Path) -> socket.socket:
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        listener.bind(os.fspath(path))
        # Connections are impossible before listen(), so other users cannot get in before the chmod.
        path.chmod(0o600)
        listener.listen(BACKLOG)
        listener.setblocking(False)
    except OSError as error:
        listener.close()
        raise ConfigError(f"cannot create the socket {path}: {error.strerror}: give another with --socket") from error
    return listener


def _clear(path: Path) -> None:
    """Remove a stale socket file, one that no process listens on."""
    try:
        mode = path.lstat().st_mode
    except FileNotFoundError:
        return
    except OSError as error:
        raise ConfigError(f"cannot use the socket path {path}: {error.strerror}") from error
    if not stat.S_ISSOCK(mode):
        raise ConfigError(f"{path} exists and is not a socket: give another path with --socket")
    probe = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    probe.settimeout(_PROBE_S_MAX)
    try:
        probe.connect(os.fspath(path))
    except OSError as error:
        if error.errno != errno.ECONNREFUSED:
            # The backlog is full, or the file belongs to another user. Either way it must not be removed.
            raise ConfigError(
                f"socket {path} cannot be taken over ({error.strerror or error}): give another with --socket"
            ) from error
    else:
        pid = system.peer_pid(probe) or "unknown"
        raise SocketInUseError(f"socket {path} is in use by a running node (pid {pid})")
    finally:
        probe.close()
    try:
        path.unlink(missing_ok=True)
    except OSError as error:
        raise ConfigError(f"cannot remove the stale socket {path}: {error.strerror}") from error


@contextmanager
def _locked(directory: Path) -> Iterator[None]:
    """Hold the lock on ``directory``; it is freed by the kernel if this process dies."""
    descriptor = system.open_to_lock(directory)
    try:
        deadline_s = time.monotonic() + LOCK_WAIT_S_MAX
        while True:
            try:
                system.lock(descriptor, wait=False)
                break
            except BlockingIOError:
                if time.monotonic() > deadline_s:
                    raise ConfigError(f"another process keeps {directory} locked: give another --socket") from None
                time.sleep(0.01)
        yield
    finally:
        os.close(descriptor)


def is_loopback_name(name: str) -> bool:
    """Return whether ``name`` can only mean this machine: a loopback address, or ``localhost``."""
    if name.lower() == "localhost" or name.lower().endswith(".localhost"):
        return True
    try:
        return ipaddress.ip_address(name).is_loopback
    except ValueError:
        return False


def parse_http_address(text: str, *, keyed: bool = False) -> tuple[str, int]:
    """Parse ``HOST:PORT``, or ``PORT`` alone for 127.0.0.1. Port 0 means any free port.

    Other machines may reach the port only if it is ``keyed``: an API key or trusted networks restrict the clients.

    Raises:
        ConfigError: It is not an address, or it is not a loopback address and there is no key.
    """
    host, _, port = text.strip().rpartition(":")
    host = host.removeprefix("[").removesuffix("]") or "127.0.0.1"
    if not (port.isascii() and port.isdecimal() and int(port) <= 65535):
        raise ConfigError(f"{text!r} is not an address for HTTP: write it like 127.0.0.1:8080")
    if not keyed and not is_loopback_name(host):
        raise ConfigError(
            f"without a key HTTP is served on this machine only, not on {host!r}: use 127.0.0.1:{port}, or create a "
            "key with `meshmoe key new NAME`, or give one with --api-key-file, or name your network with "
            "--trust-network"
        )
    return ("127.0.0.1" if host.lower().endswith("localhost") else host), int(port)


def parse_origin(text: str, *, keyed: bool = False) -> str:
    """Parse the origin of web pages that may use the API: ``https://chat.lan``, or ``*`` for all.

    Raises:
        ConfigError: It is not an origin, or it is ``*`` and there is no key.
    """
    origin = text.strip().lower().removesuffix("/")
    if origin == "*" and not keyed:
        raise ConfigError("--cors-origin '*' would let every web page in: name the origins, or give an --api-key-file")
    if origin != "*" and not _ORIGIN.fullmatch(origin):
        raise ConfigError(
            f"--cors-origin: {text!r} is not an origin: write it like https://chat.lan or http://host:3000"
        )
    return origin


def listen_http(host: str, port: int, *, keyed: bool = False) -> socket.socket:
    """Open a listening TCP socket. Port 0 takes a free one, and ``keyed`` is as for `parse_http_address`.

    Raises:
        ConfigError: The host is not allowed, or the port is taken or not allowed.
    """
    host, port = parse_http_address(f"[{host}]:{port}", keyed=keyed)
    if is_kept(tcp_address(host, port)):
        return kept_listener(tcp_address(host, port))
    listener = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM)
    try:
        if has_listener(host, port):
            raise OSError(errno.EADDRINUSE, "in use")
        system.prepare_listener(listener)
        listener.bind((host, port))
        listener.listen(BACKLOG)
        listener.setblocking(False)
    except (OSError, UnicodeError) as error:
        listener.close()
        if isinstance(error, UnicodeError):
            raise ConfigError(f"{host!r} is not a host name: give an address of this machine with --http") from error
        if error.errno == errno.EADDRINUSE:
            raise ConfigError(f"port {port} of {host} is in use: give another with --http") from error
        raise ConfigError(f"HTTP cannot listen on {host}:{port}: {error.strerror}") from error
    return listener


def read_api_key(file: Path | None) -> str | None:
    """Return the API key: the first non-empty line of ``file``, or else ``$MESHMOE_API_KEY``, or else None.

    No flag takes the key itself, because every user of a machine can read the command lines of its processes.

    Raises:
        ConfigError: The file cannot be read, or the key is too short to be safe.
    """
    where = f"--api-key-file {file}" if file is not None else f"${_KEY_VARIABLE}"
    if file is not None:
        try:
            text = decode_text(file.read_bytes())
        except OSError as error:
            raise ConfigError(f"{where}: cannot read it: {error.strerror}") from None
        except ValueError as error:
            raise ConfigError(f"{where}: cannot read it: {error}") from None
        key = text.strip().partition("\n")[0].strip()
    else:
        key = os.environ.get(_KEY_VARIABLE, "").strip()
        if not key:
            return None
    if not _KEY_CHARS_MIN <= len(key) <= _KEY_CHARS_MAX or not (key.isascii() and key.isprintable()):
        raise ConfigError(
            f"{where}: a key has {_KEY_CHARS_MIN} to {_KEY_CHARS_MAX} printable ASCII characters: make one with "
            "`openssl rand -hex 24`"
        )
    return key
