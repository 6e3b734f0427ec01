"""What every HTTP request passes before it is routed: who may ask, how much, and how long it may take to ask.

- Over TCP with an API key, the key must be there. Host and Origin then do not matter: a page of somebody else has no
  key, and a proxy in front changes both.
- Over TCP without one, Host must name this machine and Origin, if there is one, must be this server: a web page that a
  user has open can neither reach the API through a name of its own (DNS rebinding) nor post to it. Origins that the
  user allows are let in. The Unix socket needs no such check: browsers cannot open one, and its mode says who may.
- The body is read in full here, within a bound and a deadline. That also keeps hypercorn's queue of body chunks empty:
  a handler that answers without reading would otherwise leave the connection stuck behind it.
- Whatever goes wrong further in, and was not answered there, ends here: one line in the log.
"""

from __future__ import annotations

import hmac
import logging
import os
import re
from collections.abc import Collection

import trio
from starlette.datastructures import Headers
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from meshmoe.api.errors import ClientGoneError, error_response
from meshmoe.api.http.listeners import is_loopback_name
from meshmoe.core.errors import MeshmoeError, RequestError, cause

BODY_BYTES_MAX = 64 << 20
"""A conversation brings all of its pictures with each message."""

BODY_READ_S_MAX = 30.0
DISCARD_S_MAX = 5.0

OPEN_PATHS = frozenset({"/health", "/"})
"""Answered without a key: for whoever watches whether the node serves, and the page, which then asks for the key."""

OPEN_PREFIX = "/page/"
"""The page's files, which are the same at every node."""

_ORIGIN = re.compile(r"\Ahttps?://[^/]*")

_HOST = re.compile(r"(?:\[(?P<bracketed>[0-9a-fA-F:.]+)\]|(?P<plain>[^@:/\[\]]+))(?::\d*)?\Z")

log = logging.getLogger("meshmoe.api")


class Gate:
    """The outermost ASGI application.

    Args:
        app: What is behind it.
        api_key: What requests over TCP must bring; None asks for none.
        origins: Of web pages that may ask without a key, as `parse_origin` returns them.
    """

    def __init__(self, app: ASGIApp, api_key: str | None = None, origins: Collection[str] = ()) -> None:
        self._app = app
        self._api_key = api_key
        self._origins = origins

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Let a request through, or refuse it."""
        if scope["type"] == "websocket":
            await send({"type": "websocket.close", "code": 1000})
            return
        if scope["type"] != "http":
            return
        scope["path"] = plain_path(scope["path"])
        try:
            await self._serve(scope, receive, send)
        except ClientGoneError:
            pass
        except Exception as group:
            error = cause(group)
            # What is meant for people has been told to them already.
            if not isinstance(error, MeshmoeError | ClientGoneError):
                log.error(
                    "%s %s: %s: %s",
                    scope["method"],
                    scope["path"],
                    type(error).__name__,
                    error,
                    exc_info=error if os.environ.get("MESHMOE_DEBUG") else None,
                )

    async def _serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            _check_version(scope)
            if scope["state"]["over_tcp"]:
                headers = Headers(scope=scope)
                if self._api_key is not None:
                    check_api_key(self._api_key, scope["path"], headers)
                else:
                    check_browser_headers(headers, self._origins, opens_page=scope["path"] == "/")
            body = await _read_body(scope, receive)
        except RequestError as error:
            await _refuse(error, scope, receive, send)
            return
        replayed = False

        async def receive_replayed() -> Message:
            nonlocal replayed
            if replayed:
                return await receive()
            replayed = True
            return {"type": "http.request", "body": body, "more_body": False}

        await self._app(scope, receive_replayed, send)


def plain_path(path: str) -> str:
    """The path that is meant where a base URL ended with a slash, or where a client asks as it would ask a proxy."""
    return "/" + "/".join(part for part in _ORIGIN.sub("", path).split("/") if part)


def _check_version(scope: Scope) -> None:
    if scope["http_version"] not in ("1.0", "1.1"):
        raise RequestError(f"HTTP/{scope['http_version']} is not served here: use HTTP/1.1", http_status=505)


def check_browser_headers(headers: Headers, origins: Collection[str] = (), *, opens_page: bool = False) -> None:
    """Refuse what only a web page of somebody else would send.

    Args:
        headers: Of the request.
        origins: Of pages that are welcome, as `parse_origin` returns them.
        opens_page: Whether the node's own page is asked for: to that, others may link.

    Raises:
        RequestError: 403; Host is not this machine, or the request was made by a page from elsewhere.
    """
    host = headers.get("host", "").lower()
    welcome = (origin.partition("://")[2] for origin in origins)
    # Without any, it is HTTP/1.0, which no browser speaks.
    if "host" in headers and not is_loopback_name(_host_name(host)) and host not in welcome:
        raise RequestError(
            f"the Host header {host!r} does not name this machine: use localhost or 127.0.0.1",
            code="forbidden_host",
            http_status=403,
        )
    origin = headers.get("origin")
    if origin is not None:
        foreign = origin.lower() not in (f"http://{host}", f"https://{host}", *origins)
    else:
        follows_link = opens_page and headers.get("sec-fetch-mode") == "navigate"
        foreign = headers.get("sec-fetch-site") in ("cross-site", "same-site") and not follows_link
    if foreign:
        raise RequestError(
            f"requests from web pages of elsewhere are refused (Origin {origin!r}): allow a page's with "
            "`meshmoe join --cors-origin ORIGIN`, or have it send an API key (--api-key-file)",
            code="forbidden_origin",
            http_status=403,
        )


def _host_name(host: str) -> str:
    """The name in a Host header, without the port; empty if there is none, or if it is no host at all."""
    match = _HOST.match(host)
    return (match["bracketed"] or match["plain"]) if match else ""


async def _read_body(scope: Scope, receive: Receive) -> bytes:
    headers = Headers(scope=scope)
    if (encoding := headers.get("content-encoding", "identity")).lower() != "identity":
        raise RequestError(f"the body is compressed ({encoding}): send it as it is", http_status=415)
    declared = headers.get("content-length", "0")
    too_large = declared.isdecimal() and int(declared) > BODY_BYTES_MAX
    body = bytearray()
    with trio.move_on_after(BODY_READ_S_MAX):
        while not too_large:
            message = await receive()
            if message["type"] == "http.disconnect":
                raise ClientGoneError
            body += message.get("body", b"")
            too_large = len(body) > BODY_BYTES_MAX
            if not (too_large or message.get("more_body", False)):
                return bytes(body)
    if too_large:
        what = f"the body is larger than {BODY_BYTES_MAX >> 20} MiB"
        raise RequestError(what, code="body_too_large", http_status=413)
    raise RequestError(
        f"the body did not arrive within {BODY_READ_S_MAX:.0f} s", code="request_timeout", http_status=408
    )


async def _refuse(error: RequestError, scope: Scope, receive: Receive, send: Send) -> None:
    """Answer with ``error``, then take in what is left of the body for a while, so that the client sees the answer.

    A server that closes with unread data makes the kernel reset the connection, and the answer is lost. The response
    is complete for the client by its Content-Length before this coroutine says that it is.
    """
    response = error_response(error, scope["path"], {"connection": "close"})
    await send({"type": "http.response.start", "status": response.status_code, "headers": response.raw_headers})
    await send({"type": "http.response.body", "body": bytes(response.body), "more_body": True})
    message: Message = {"type": "http.request", "more_body": True}
    with trio.move_on_after(DISCARD_S_MAX):
        while message.get("more_body", False):
            message = await receive()
    scope["state"]["connection"].abort()
    # hypercorn's queue may be full of body; its last message needs room.
    while message["type"] != "http.disconnect":
        message = await receive()


def check_api_key(key: str, path: str, headers: Headers) -> None:
    """Refuse a request that does not bring the key.

    Raises:
        RequestError: 401, as OpenAI's clients expect it.
    """
    scheme, _, bearer = headers.get("authorization", "").partition(" ")
    given = [headers.get("x-api-key", ""), bearer if scheme.lower() == "bearer" else ""]  # Anthropic's clients, others
    good = any(hmac.compare_digest(each.strip().encode(), key.encode()) for each in given)
    if not good and path not in OPEN_PATHS and not path.startswith(OPEN_PREFIX):
        what = "the API key is wrong" if any(given) else "no API key was given"
        raise RequestError(f"{what}: send `Authorization: Bearer KEY`", code="invalid_api_key", http_status=401)
