"""Lets the machine's owner, and nobody else, use the web page without an API key.

``meshmoe open`` gets a secret on the Unix socket, and passes it to the browser in the fragment of the page's URL. The
page exchanges it, once, for a key that lasts as long as the node's process. With that key it may also download and
switch models. Membership is still managed on the socket only.

A node without ``--http`` serves the page on a loopback port of its own. There, everything but the page's static files
needs such a key. The key is not a cookie, because browsers send cookies to all ports of a host, and so to other users'
servers.
"""

from __future__ import annotations

import hashlib
import logging
import secrets
import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec
import trio
from starlette.datastructures import Headers
from starlette.requests import Request

from meshmoe.api.errors import JsonResponse
from meshmoe.api.http.listeners import listen_http
from meshmoe.api.prompt.json_body import decode_json
from meshmoe.core.errors import ConfigError, MeshmoeError, RequestError
from meshmoe.core.files import write_whole
from meshmoe.core.local_socket import LOOPBACK

SESSION_PATH = "/mesh/session"

SECRET_S_MAX = 300.0
"""How long an unused secret stays valid."""

_KEPT_MAX = 256
"""The most secrets, and the most keys. A further one ends the oldest."""

_PORT_FILE = "page-port"

_PORTS = range(20_000, 32_000)
"""Below the ports that systems give to outgoing connections, which could take the page's while the node is stopped."""

_TRIES_MAX = 20

log = logging.getLogger("meshmoe.api")


class OwnerAccess:
    """The page's address, and the digests of the secrets and keys that have been issued.

    Attributes:
        url: Where the page is served. Empty until there is a port.
        open_port: Opens the page's own port, and returns its URL. The server sets it.
    """

    def __init__(self) -> None:
        self.url = ""
        self.open_port: Callable[[], str] | None = None
        self._deadlines_s: dict[bytes, float] = {}
        self._keys: dict[bytes, None] = {}

    def page_url(self) -> str:
        """Return the page's URL, after opening its port if there is none. Raises `ConfigError` if that fails."""
        if not self.url and self.open_port is not None:
            self.url = self.open_port()
        return self.url

    def new_secret(self) -> str:
        """Return a secret that `redeem` accepts once."""
        secret = secrets.token_urlsafe(32)
        self._deadlines_s[_digest(secret)] = trio.current_time() + SECRET_S_MAX
        if len(self._deadlines_s) > _KEPT_MAX:
            del self._deadlines_s[next(iter(self._deadlines_s))]
        return secret

    def redeem(self, secret: str) -> str:
        """Exchange a secret for a key. Raises `RequestError` if it is wrong, used or too old."""
        deadline_s = self._deadlines_s.pop(_digest(secret), None)
        if deadline_s is None or deadline_s < trio.current_time():
            what = "this link has been used or has expired: run `meshmoe open` for a new one"
            raise RequestError(what, code="invalid_secret", http_status=403)
        key = secrets.token_urlsafe(32)
        self._keys[_digest(key)] = None
        if len(self._keys) > _KEPT_MAX:
            del self._keys[next(iter(self._keys))]
        return key

    def is_owner(self, headers: Headers) -> bool:
        """Return whether a request carries a key from `redeem`."""
        return any(_digest(key) in self._keys for key in keys_in(headers))


def keys_in(headers: Headers) -> list[str]:
    """Return the keys of a request as Anthropic's clients send one, and as others do. A missing one is empty."""
    scheme, _, bearer = headers.get("authorization", "").partition(" ")
    return [headers.get("x-api-key", "").strip(), bearer.strip() if scheme.lower() == "bearer" else ""]


def _digest(text: str) -> bytes:
    """Hash a secret or a key, so that the time of a lookup reveals nothing about it."""
    return hashlib.sha256(text.encode(errors="replace")).digest()


def listen_for_page(state_dir: Path | None) -> socket.socket:
    """Open the page's own port. A node keeps it across starts, because browsers store chats by address.

    Raises:
        ConfigError: No port is free.
    """
    kept = None
    if state_dir is not None:
        with suppress(OSError, ValueError):
            kept = _PORTS[_PORTS.index(int((state_dir / _PORT_FILE).read_bytes()))]
    if kept is not None:
        with suppress(ConfigError):
            return listen_http(LOOPBACK, kept)
        log.warning("port %d is in use, so the page gets another one, at which it lacks its earlier chats", kept)
    for _ in range(_TRIES_MAX):
        port = secrets.choice(_PORTS)
        with suppress(ConfigError):
            listener = listen_http(LOOPBACK, port)
            if state_dir is not None and kept is None:
                with suppress(MeshmoeError):  # a node also runs on a read-only disk
                    write_whole(state_dir / _PORT_FILE, str(port).encode())
            return listener
    raise ConfigError("no port is free for the web page: start the node with --http")


class _SessionBody(msgspec.Struct):
    secret: str


async def new_link(request: Request) -> JsonResponse:
    """Answer ``POST /mesh/page``, only on the socket, with the page's ``url`` and a one-time ``secret``."""
    if request.scope["state"]["over_tcp"]:
        raise RequestError("links to the page are given on the Unix socket only", code="socket_only", http_status=403)
    owner: OwnerAccess = request.app.state.owner
    return JsonResponse({"url": owner.page_url(), "secret": owner.new_secret()})


async def new_session(request: Request) -> JsonResponse:
    """Answer ``POST /mesh/session``: exchange the body's ``secret`` for a ``key``."""
    owner: OwnerAccess = request.app.state.owner
    return JsonResponse({"key": owner.redeem(decode_json(await request.body(), _SessionBody).secret)})
