"""Lets the machine's owner use the web page without an API key, and keeps every lasting secret out of browsers.

``meshmoe open`` gets a secret on the Unix socket, and passes it to the browser in the fragment of the page's URL. The
page exchanges it, once, for a key. With that it may also download, delete and switch models. Membership is still
managed on the socket only. On the page's own loopback port (`meshmoe.api.http.page_address`), everything but its static
files needs such a key. It is not a cookie, because browsers send cookies to all ports of a host.

While the node is stopped, another user can serve a page at its address, and so read what the browser stores for it.
Therefore all that a browser can hand over ends with the node's process:

- The page imports the digest of its key into Web Crypto, from where no script can read it, and forgets the key. It
  sends the HMAC of a challenge, which is new in each process. That works until ``meshmoe open --revoke``, but only on
  the port at which the key was issued: the other user may hold that one while the node runs on another.
- The page exchanges an API key for a session, which stands for that key until the process ends or it signs out.

On a port that needs no key, a browser gets such a key as a guest. It permits nothing, and only keeps its chats apart.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import msgspec
import trio
from starlette.datastructures import Headers, MutableHeaders
from starlette.requests import Request
from starlette.types import Scope

from meshmoe.api.callers import GUEST_KEY, OWNER, caller_of
from meshmoe.api.chats.routes import account_of
from meshmoe.api.errors import JsonResponse
from meshmoe.api.prompt.json_body import decode_json
from meshmoe.core.errors import MeshmoeError, RequestError
from meshmoe.state.paths import PAGE_KEYS_FILE
from meshmoe.state.stored_file import StoredFile

SESSION_PATH = "/mesh/session"

SECRET_S_MAX = 300.0
"""How long an unused secret stays valid."""

_KEPT_MAX = 256
"""The most secrets, and the most keys of each kind. A further one ends the oldest, unless that is a guest's."""

_PLAIN_GUEST = "plain-guest-"
"""Begins the account of a guest who sends the key itself. Browsers have Web Crypto only on loopback and with HTTPS."""


@dataclass
class _Browser:
    """A browser with a lasting key. `PAGE_KEYS_FILE` has a line for each; earlier releases wrote only the digest.

    Attributes:
        digest: The key's digest in hexadecimal.
        port: The port at which it is valid; 0 for a key from an earlier release, until its next use.
        account: Whose chats it reaches: the owner's, or those of a guest.
    """

    digest: str
    port: int = 0
    account: str = OWNER.id


class OwnerAccess:
    """The page's address, and the secrets, keys and sessions that have been issued.

    Args:
        state_dir: Where browsers' keys are kept across restarts.

    Attributes:
        state_dir: As given.
        url: Where the page is served. Empty until there is a port.
        open_port: Opens the page's own port, and returns its URL. The server sets it.
        challenge: What browsers sign to show this process that they have a key.
    """

    def __init__(self, state_dir: Path) -> None:
        self.state_dir = state_dir
        self.url = ""
        self.open_port: Callable[[], str] | None = None
        self.challenge = secrets.token_hex(16)
        self._deadlines_s: dict[bytes, float] = {}
        self._browsers: dict[bytes, _Browser] = {}
        """By the digest of what they send."""
        self._passing_keys: dict[bytes, None] = {}
        self._api_keys: dict[bytes, str] = {}
        """By the digest of their session."""
        self._file = StoredFile(state_dir / PAGE_KEYS_FILE, self._encode)
        with suppress(OSError, ValueError):  # after damage, browsers need a new link
            for line in (state_dir / PAGE_KEYS_FILE).read_text("ascii").splitlines():
                digest, port, account = line.split() if " " in line else (line, "0", OWNER.id)
                self._add(_Browser(digest, int(port), account))

    async def run(self) -> None:
        """Store the changes that could not be stored at once, until cancelled."""
        await self._file.run()

    @property
    def has_browsers(self) -> bool:
        """Whether a browser has the owner's key, and so may come without a link."""
        return any(browser.account == OWNER.id for browser in self._browsers.values())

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

    def redeem(self, secret: str, port: int | None = None) -> str:
        """Exchange a secret for a key, which ends with the process. Signatures with it last at ``port``, if any.

        Raises:
            RequestError: The secret is wrong, used or too old.
        """
        deadline_s = self._deadlines_s.pop(_digest(secret), None)
        if deadline_s is None or deadline_s < trio.current_time():
            what = "this link has been used or has expired: run `meshmoe open` for a new one"
            raise RequestError(what, code="invalid_secret", http_status=403)
        key = secrets.token_urlsafe(32)
        self._passing_keys[_digest(key)] = None
        if len(self._passing_keys) > _KEPT_MAX:
            del self._passing_keys[next(iter(self._passing_keys))]
        if port is not None:
            own = [signed for signed, browser in self._browsers.items() if browser.account == OWNER.id]
            if len(own) >= _KEPT_MAX:
                del self._browsers[own[0]]
            self._add(_Browser(_digest(key).hex(), port))
            self._try_to_save()
        return key

    def admit_guest(self, port: int, *, can_sign: bool) -> str:
        """Return the key for a new guest. Raises `RequestError` if there are too many: none may lose its chats."""
        if sum(browser.account != OWNER.id for browser in self._browsers.values()) >= _KEPT_MAX:
            what = "this node keeps the chats of too many browsers without a key: run `meshmoe open`"
            raise RequestError(what, code="too_many_guests", http_status=403)
        key = secrets.token_urlsafe(32)
        prefix = "guest-" if can_sign else _PLAIN_GUEST
        self._add(_Browser(_digest(key).hex(), port, prefix + secrets.token_hex(8)))
        self._try_to_save()
        return key

    def open_session(self, api_key: str) -> str:
        """Return a new session that stands for an API key. Each browser has its own, so that it can sign out alone."""
        own = [digest for digest, key in self._api_keys.items() if key == api_key]
        if len(own) >= _KEPT_MAX:
            del self._api_keys[own[0]]
        session = secrets.token_hex(32)
        self._api_keys[_digest(session)] = api_key
        return session

    def sign_out(self, sent: str) -> None:
        """End the session or the owner's key that a browser sends. A guest's stays, because its chats have no other."""
        digest = _digest(sent)
        self._api_keys.pop(digest, None)
        self._passing_keys.pop(digest, None)
        if (browser := self._browsers.get(digest)) is not None and browser.account == OWNER.id:
            del self._browsers[digest]
            self._passing_keys.pop(bytes.fromhex(browser.digest), None)
            self._try_to_save()

    def revoke(self) -> None:
        """End the owner's secrets and keys. Raises `MeshmoeError` if a restart would bring keys back."""
        self._deadlines_s.clear()
        self._browsers = {signed: one for signed, one in self._browsers.items() if one.account != OWNER.id}
        self._passing_keys.clear()
        self._file.save_now()

    def recognize(self, scope: Scope) -> bool:
        """Return whether a request over TCP is the owner's.

        In its ``scope``, a session is replaced by its API key, and a guest's account is added as `GUEST_KEY`.
        """
        for digest in map(_digest, keys_in(Headers(scope=scope))):
            if digest in self._passing_keys:
                return True
            if digest in self._api_keys:
                MutableHeaders(scope=scope)["authorization"] = f"Bearer {self._api_keys[digest]}"
            browser = self._browsers.get(digest)
            if browser is None or browser.port not in (0, _port_of(scope)):
                continue
            if not browser.port:
                browser.port = _port_of(scope)
                self._try_to_save()
            if browser.account == OWNER.id:
                return True
            scope[GUEST_KEY] = browser.account
        return False

    def guest_with(self, proof: str, port: int) -> str:
        """Return the account of the guest who sends a proof, or an empty string."""
        browser = self._browsers.get(_digest(proof))
        return "" if browser is None or browser.port != port or browser.account == OWNER.id else browser.account

    def _add(self, browser: _Browser) -> None:
        digest = bytes.fromhex(browser.digest)
        if browser.account.startswith(_PLAIN_GUEST):
            self._browsers[digest] = browser
        elif digest:  # an empty line would be a key that everybody has
            self._browsers[_digest(hmac.digest(digest, self.challenge.encode(), "sha256").hex())] = browser

    def _try_to_save(self) -> None:
        """Store a new key. A failure is only logged, because the page must open for deleting chats."""
        with suppress(MeshmoeError):
            self._file.save_now()

    def _encode(self) -> bytes:
        return "".join(f"{one.digest} {one.port} {one.account}\n" for one in self._browsers.values()).encode()


def keys_in(headers: Headers) -> list[str]:
    """Return the keys of a request as Anthropic's clients send one, and as others do. A missing one is empty."""
    scheme, _, bearer = headers.get("authorization", "").partition(" ")
    return [headers.get("x-api-key", "").strip(), bearer.strip() if scheme.lower() == "bearer" else ""]


def _port_of(scope: Scope) -> int:
    return int(scope["server"][1])


def _digest(text: str) -> bytes:
    """Hash a secret or a key, so that the time of a lookup reveals nothing about it."""
    return hashlib.sha256(text.encode(errors="replace")).digest()


class _SessionBody(msgspec.Struct):
    secret: str
    can_sign: bool = True


class _SignOutBody(msgspec.Struct):
    """All that a browser can send as its bearer."""

    sessions: Annotated[list[str], msgspec.Meta(max_length=4)]


class _ExchangeBody(msgspec.Struct):
    """``proof`` is what the browser has sent as a guest, whose chats then pass to the API key.

    All who have the node's own key share their chats, so that one gets them only with ``shares_chats``.
    """

    can_sign: bool = True
    proof: str | None = None
    shares_chats: bool = False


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
    """Answer ``POST /mesh/session``: exchange the body's ``secret`` for a ``key``. ``GET`` gives the ``challenge``.

    ``DELETE`` signs a browser out.
    """
    owner: OwnerAccess = request.app.state.owner
    if request.method == "DELETE":
        for sent in decode_json(await request.body(), _SignOutBody).sessions:
            owner.sign_out(sent)
        return JsonResponse({})
    if request.method != "POST":
        return JsonResponse({"challenge": owner.challenge}, headers={"cache-control": "no-store"})
    body = decode_json(await request.body(), _SessionBody)
    # On the socket, `meshmoe launch` gets a key for each run of an agent. Those must not crowd out the browsers'.
    is_lasting = body.can_sign and request.scope["state"]["over_tcp"]
    key = owner.redeem(body.secret, _port_of(request.scope) if is_lasting else None)
    if (guest := request.scope.get(GUEST_KEY)) is not None:  # the new key replaces that guest's
        await request.app.state.chats.adopt(OWNER.id, guest)
    return JsonResponse({"key": key})


async def exchange_key(request: Request) -> JsonResponse:
    """Answer ``POST /mesh/session/key`` with a ``session`` for the request's API key, or else a guest's ``key``."""
    owner: OwnerAccess = request.app.state.owner
    caller = caller_of(request)
    body = decode_json(await request.body(), _ExchangeBody)
    port = _port_of(request.scope)
    if caller.is_anonymous:
        return JsonResponse({"key": owner.admit_guest(port, can_sign=body.can_sign)})
    other, bearer = keys_in(request.headers)
    if caller.id == OWNER.id or other:  # then the bearer may be any text
        raise RequestError("send an API key, as `Authorization: Bearer KEY`", code="invalid_api_key", http_status=401)
    unshared = 0
    if guest := owner.guest_with(body.proof or "", port):
        chats = request.app.state.chats
        if body.shares_chats or account_of(request) != OWNER.id:
            await chats.adopt(account_of(request), guest)
        else:
            unshared = chats.counts.get(guest, 0)
    return JsonResponse({"session": owner.open_session(bearer), "unshared_chats": unshared})
