"""Lets the machine's owner, and nobody else, use the web page without an API key.

``meshmoe open`` gets a secret on the Unix socket, and passes it to the browser in the fragment of the page's URL. The
page exchanges it, once, for a key that lasts until ``meshmoe open --revoke``. With that key it may also download,
delete and switch models. Membership is still managed on the socket only.

On the page's own loopback port (`meshmoe.api.http.page_address`), everything but its static files needs such a key. The
key is not a cookie, because browsers send cookies to all ports of a host, and so to other users' servers.
"""

from __future__ import annotations

import hashlib
import logging
import secrets
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec
import trio
from starlette.datastructures import Headers
from starlette.requests import Request

from meshmoe.api.errors import JsonResponse
from meshmoe.api.prompt.json_body import decode_json
from meshmoe.core.errors import MeshmoeError, RequestError
from meshmoe.core.files import write_whole

SESSION_PATH = "/mesh/session"

SECRET_S_MAX = 300.0
"""How long an unused secret stays valid."""

_KEPT_MAX = 256
"""The most secrets, and the most keys. A further one ends the oldest."""

_KEYS_FILE = "page-keys"
"""In the state directory: the digests of the browsers' keys in hexadecimal, one on each line and the oldest first."""

log = logging.getLogger(__name__)


class OwnerAccess:
    """The page's address, and the digests of the secrets and keys that have been issued.

    Args:
        state_dir: Where browsers' keys are kept across restarts. Without it, they end with the process.

    Attributes:
        url: Where the page is served. Empty until there is a port.
        open_port: Opens the page's own port, and returns its URL. The server sets it.
    """

    def __init__(self, state_dir: Path | None = None) -> None:
        self.url = ""
        self.open_port: Callable[[], str] | None = None
        self._deadlines_s: dict[bytes, float] = {}
        self._file = None if state_dir is None else state_dir / _KEYS_FILE
        self._keys: dict[bytes, None] = {}
        self._passing_keys: dict[bytes, None] = {}
        if self._file is not None:
            with suppress(OSError, ValueError):  # after damage, browsers need a new link
                self._keys = dict.fromkeys(map(bytes.fromhex, self._file.read_text("ascii").split()))

    @property
    def has_browsers(self) -> bool:
        """Whether a browser has a key, and so may come without a link."""
        return bool(self._keys)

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

    def redeem(self, secret: str, *, is_lasting: bool = True) -> str:
        """Exchange a secret for a key. Unless that ``is_lasting``, it ends with the node's process.

        Raises:
            RequestError: The secret is wrong, used or too old.
        """
        deadline_s = self._deadlines_s.pop(_digest(secret), None)
        if deadline_s is None or deadline_s < trio.current_time():
            what = "this link has been used or has expired: run `meshmoe open` for a new one"
            raise RequestError(what, code="invalid_secret", http_status=403)
        key = secrets.token_urlsafe(32)
        keys = self._keys if is_lasting else self._passing_keys
        keys[_digest(key)] = None
        if len(keys) > _KEPT_MAX:
            del keys[next(iter(keys))]
        if is_lasting:
            try:
                self._save()
            except MeshmoeError as error:
                log.warning("this browser's access ends when the node stops: %s", error)
        return key

    def revoke(self) -> None:
        """End all secrets and keys. Raises `MeshmoeError` if a restart would bring keys back."""
        self._deadlines_s.clear()
        self._keys.clear()
        self._passing_keys.clear()
        self._save()

    def _save(self) -> None:
        if self._file is not None:
            write_whole(self._file, "".join(f"{digest.hex()}\n" for digest in self._keys).encode(), 0o600)

    def is_owner(self, headers: Headers) -> bool:
        """Return whether a request carries a key from `redeem`."""
        return any(digest in self._keys or digest in self._passing_keys for digest in map(_digest, keys_in(headers)))


def keys_in(headers: Headers) -> list[str]:
    """Return the keys of a request as Anthropic's clients send one, and as others do. A missing one is empty."""
    scheme, _, bearer = headers.get("authorization", "").partition(" ")
    return [headers.get("x-api-key", "").strip(), bearer.strip() if scheme.lower() == "bearer" else ""]


def _digest(text: str) -> bytes:
    """Hash a secret or a key, so that the time of a lookup reveals nothing about it."""
    return hashlib.sha256(text.encode(errors="replace")).digest()


class _SessionBody(msgspec.Struct):
    secret: str


async def new_link(request: Request) -> JsonResponse:
    """Answer ``POST /mesh/page``, only on the socket, with the page's ``url`` and a one-time ``secret``.

    ``DELETE`` ends all secrets and keys instead.
    """
    owner: OwnerAccess = request.app.state.owner
    if request.method == "DELETE":
        owner.revoke()
        return JsonResponse({"revoked": True})
    return JsonResponse({"url": owner.page_url(), "secret": owner.new_secret()})


async def new_session(request: Request) -> JsonResponse:
    """Answer ``POST /mesh/session``: exchange the body's ``secret`` for a ``key``."""
    owner: OwnerAccess = request.app.state.owner
    secret = decode_json(await request.body(), _SessionBody).secret
    # On the socket, `meshmoe launch` gets a key for each run of an agent. Those must not crowd out the browsers'.
    return JsonResponse({"key": owner.redeem(secret, is_lasting=request.scope["state"]["over_tcp"])})
