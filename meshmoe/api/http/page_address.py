"""Keeps the address to which ``meshmoe open`` leads, because bookmarks and browsers' keys belong to it.

The page has a loopback port of its own, which no change of ``--http`` affects. It is at the API's address instead if
that is where the node's browsers are likely to be: on a node from before this rule, whose page was always there, and on
one that serves other machines or HTTPS from its first start, as in a container.
"""

from __future__ import annotations

import logging
import re
import secrets
import socket
from contextlib import suppress
from pathlib import Path

from meshmoe.api.http.listeners import listen_http
from meshmoe.core.errors import ConfigError, MeshmoeError
from meshmoe.core.files import write_whole
from meshmoe.core.local_socket import LOOPBACK
from meshmoe.state.paths import CUSTODY_FILE, was_member

_PORT_FILE = "page-port"

_API_FILE = "page-at-api"
"""The API's URL if the page is there, and otherwise empty. The first start writes it."""

_PORTS = range(20_000, 32_000)
"""Below the ports that systems give to outgoing connections, which could take the page's while the node is stopped."""

_TRIES_MAX = 20

log = logging.getLogger(__name__)


def is_page_at_api(state_dir: Path, api_url: str, *, is_public: bool) -> bool:
    """Return whether the page is at the API's URL, which is empty without ``--http``. Call it before the node runs.

    ``is_public`` says whether the API serves other machines or HTTPS.
    """
    kept = _read(state_dir / _API_FILE)
    if kept is None:
        has_run = was_member(state_dir) or (state_dir / CUSTODY_FILE).exists()
        kept = api_url if has_run or is_public else ""
        _write(state_dir / _API_FILE, kept)
    if kept and former_api_port(state_dir) is None:  # the page's own port cannot stand in for that address
        kept = api_url
    return bool(api_url) and kept == api_url


def stay_on_own_port(state_dir: Path) -> None:
    """Keep the page of a node that has had no ``--http`` where it is, even if the node is from before this rule."""
    if (state_dir / _PORT_FILE).exists() and not (state_dir / _API_FILE).exists():
        _write(state_dir / _API_FILE, "")


def take_over_address(state_dir: Path, earlier_dir: Path) -> None:
    """Give a new node the page's address of the node that it replaces, unless it has one."""
    if _read(state_dir / _PORT_FILE) is None and (port := _own_port(earlier_dir)) is not None:
        _write(state_dir / _PORT_FILE, str(port))


def former_api_port(state_dir: Path) -> int | None:
    """Return the loopback port that the page has shared with the API, if there is one."""
    found = re.fullmatch(rf"http://{re.escape(LOOPBACK)}:(\d{{1,5}})", _read(state_dir / _API_FILE) or "")
    return int(found[1]) if found else None


def listen_for_page(state_dir: Path) -> socket.socket:
    """Open the page's own port, which is the same at every start unless another program has taken it.

    Raises:
        ConfigError: No port is free.
    """
    own = _own_port(state_dir)
    for port in filter(None, (former_api_port(state_dir), own)):
        with suppress(ConfigError):
            return listen_http(LOOPBACK, port)
        log.warning("port %d is in use, so the page gets another one, at which browsers need `meshmoe open`", port)
    for _ in range(_TRIES_MAX):
        port = secrets.choice(_PORTS)
        with suppress(ConfigError):
            listener = listen_http(LOOPBACK, port)
            if own is None:
                _write(state_dir / _PORT_FILE, str(port))
            return listener
    raise ConfigError("no port is free for the web page: close programs that listen on ports from 20000 to 31999")


def _own_port(state_dir: Path) -> int | None:
    with suppress(ValueError):
        port = int(_read(state_dir / _PORT_FILE) or "")
        return port if port in _PORTS else None
    return None


def _read(file: Path) -> str | None:
    try:
        return file.read_text("utf-8", "replace").strip()
    except OSError:
        return None


def _write(file: Path, text: str) -> None:
    with suppress(MeshmoeError):  # a node also runs on a read-only disk
        write_whole(file, text.encode())
