"""The checks that every HTTP request passes before routing: authorization, body size and upload time.

- The request's `Caller` must have the permission that `meshmoe.api.http.app` lists for its route.
- A request with a key from ``meshmoe key new`` has that key's permission, even on the socket, until it is revoked.
- Over TCP with an API key configured, or on a port for other machines, the request must carry a key. Host and Origin
  are then ignored, because a foreign web page has no key and a reverse proxy changes both.
- Over TCP without a key, Host must name this machine, and Origin, if present, must be this server or an allowed origin.
  A web page that the user has open can therefore neither reach the API under its own name (DNS rebinding) nor post to
  it. The Unix socket needs no such check: browsers cannot open one, and its file mode controls access.
- A machine in a trusted network needs no key for inference. It is recognized by the connection's address, never by a
  header. Origin is checked as above, and Host must be an address or a private name, which rules out DNS rebinding too.
- The key that `meshmoe.api.http.owner` gives to the machine's owner counts as an API key. On the page's own port, it is
  the only one, and Host and Origin are checked as well.
- The whole body is read here, with a size limit and a deadline, once there is memory for it. This also keeps
  hypercorn's queue of body chunks empty. Otherwise a handler that responds without reading the body would leave the
  connection stuck.
- Any error that the application did not handle ends here, as one line in the log.
"""

from __future__ import annotations

import hmac
import logging
import os
import re
import time
from collections.abc import Collection

import trio
from starlette.datastructures import Headers
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from meshmoe.api.callers import ANONYMOUS, API_KEY, CALLER_KEY, OWNER, Caller, Permission
from meshmoe.api.errors import ClientGoneError, error_response
from meshmoe.api.http.app import permission_for
from meshmoe.api.http.lan import Network, is_private_name, is_trusted, peer_address
from meshmoe.api.http.listeners import is_loopback_name
from meshmoe.api.http.owner import OwnerAccess, keys_in
from meshmoe.api.ollama_create import FILES_ADVICE
from meshmoe.api.request_state import ARRIVAL_KEY, BODY_BYTES_MAX, MEMORY_KEY
from meshmoe.core.errors import MeshmoeError, RequestError, cause
from meshmoe.mesh.admission.api_keys import KEY_PREFIX
from meshmoe.network.key_directory import revoked_error
from meshmoe.node.node import Node
from meshmoe.node.serving.request_memory import RequestLease

_OPEN_BODY_BYTES_MAX = 1024
"""The limit for the routes that anybody can reach."""

BODY_READ_S_MAX = 30.0
DISCARD_S_MAX = 5.0

_REVOKED_GRACE_S = 1.0
"""How long the response to a revoked key gets to end with an error, before its connection is cut."""

_CONTAINER_HOSTS = ("host.docker.internal", "host.containers.internal", "host.lima.internal")
"""The names under which containers reach their host. Nobody can register a name in ``.internal``, so no web page can
have one of them and then point it at this machine."""

_ORIGIN = re.compile(r"\Ahttps?://[^/]*")

_HOST = re.compile(r"(?:\[(?P<bracketed>[0-9a-fA-F:.]+)\]|(?P<plain>[^@:/\[\]]+))(?::\d*)?\Z")

log = logging.getLogger(__name__)


class Gate:
    """The outermost ASGI application.

    Args:
        app: The application behind the checks.
        node: Has the mesh's API keys, the memory for bodies, and the setting ``--allow-pull``.
        owner: Recognizes the machine's owner.
        api_key: The node's own API key, if it has one.
        origins: Origins of web pages that may send requests without a key, as `parse_origin` returns them.
        networks: Networks whose machines may use the inference routes without a key.
        needs_key: Whether requests over TCP must carry a key: that one, or one of the mesh's.
    """

    def __init__(
        self,
        app: ASGIApp,
        node: Node,
        owner: OwnerAccess,
        api_key: str | None,
        origins: Collection[str],
        networks: Collection[Network],
        *,
        needs_key: bool,
    ) -> None:
        self._app = app
        self._node = node
        self._owner = owner
        self._api_key = api_key
        self._origins = origins
        self._networks = networks
        self._needs_key = needs_key

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Let a request through, or refuse it."""
        if scope["type"] == "websocket":
            await send({"type": "websocket.close", "code": 1000})
            return
        if scope["type"] != "http":
            return
        scope[ARRIVAL_KEY] = time.perf_counter()
        scope["path"] = _plain_path(scope["path"])
        try:
            async with trio.open_nursery() as nursery:
                with self._node.models.request_memory.lease() as scope[MEMORY_KEY]:
                    await self._serve(scope, receive, send, nursery)
                nursery.cancel_scope.cancel()
        except Exception as group:
            error = cause(group)
            # Expected errors have already been sent to the client.
            if not isinstance(error, MeshmoeError | ClientGoneError):
                log.error(
                    "%s %s for %s: %s: %s",
                    scope["method"],
                    scope["path"],
                    scope.get(CALLER_KEY, ANONYMOUS).name,
                    type(error).__name__,
                    error,
                    exc_info=error if os.environ.get("MESHMOE_DEBUG") else None,
                )

    async def _serve(self, scope: Scope, receive: Receive, send: Send, nursery: trio.Nursery) -> None:
        try:
            _check_version(scope)
            needed = permission_for(scope["path"])
            caller = scope[CALLER_KEY] = await self._identify(scope, needed)
            if caller.revocation is not None:
                nursery.start_soon(_cut_off_after, caller.revocation, scope)
            caller.require(needed, f"{scope['method']} {scope['path']}")
            if scope["path"].startswith("/api/blobs/"):  # before its body, which is a whole model
                raise RequestError(FILES_ADVICE, code="unsupported_parameter")
            unread = [await _read_body(scope, receive, BODY_BYTES_MAX if needed else _OPEN_BODY_BYTES_MAX)]
            if caller.revocation is not None and caller.revocation.is_set():
                raise revoked_error()
        except MeshmoeError as error:
            await _refuse(error, scope, receive, send)
            return

        async def receive_replayed() -> Message:
            # The application makes a copy, so the body must not be kept here too.
            return {"type": "http.request", "body": unread.pop(), "more_body": False} if unread else await receive()

        await self._app(scope, receive_replayed, send)

    async def _identify(self, scope: Scope, needed: Permission) -> Caller:
        """Find out who has sent a request. Raises `MeshmoeError` if they may not use the API from where they are."""
        is_owner = scope["state"]["over_tcp"] and self._owner.recognize(scope)
        headers = Headers(scope=scope)
        path = scope["path"]
        on_page_port = scope["state"].get("on_page_port")
        if needed and not on_page_port and (caller := await self._named_caller(headers)) is not None:
            return caller
        if not scope["state"]["over_tcp"]:
            return OWNER
        if on_page_port:
            _check_browser_headers(headers, opens_page=path == "/")
        if is_owner:
            return OWNER._replace(permission=Permission.ADMINISTER)
        if on_page_port:
            if needed or path == "/health":
                what = "this port is only for the machine's owner: run `meshmoe open` there"
                raise RequestError(what, code="owner_only", http_status=401)
            return ANONYMOUS
        if self._api_key is not None and _has_key(headers, self._api_key):
            return API_KEY
        return ANONYMOUS._replace(permission=self._permission_without_key(scope, headers, needed))

    async def _named_caller(self, headers: Headers) -> Caller | None:
        """Return the caller whose key has the form of the mesh's, if one is sent. Raises like `KeyDirectory.find`."""
        key = next((key for key in keys_in(headers) if key.startswith(KEY_PREFIX)), None)
        if key is None:
            return None
        record, revocation = await self._node.keys.find(key)
        permission = Permission.ADMINISTER if record.is_admin else Permission.READ
        return Caller(self._node.keys.table.person_of(record), record.name, permission, revocation)

    def _permission_without_key(self, scope: Scope, headers: Headers, needed: Permission) -> Permission:
        """Return what the address of a client permits. Raises like `_identify`."""
        is_in_network = bool(self._networks) and is_trusted(scope["client"][0], self._networks)
        if self._needs_key:
            if not needed:
                return Permission.NONE
            if not is_in_network or needed > Permission.RUN:
                what = "the API key is wrong" if any(keys_in(headers)) else "no API key was given"
                raise RequestError(f"{what}: send `Authorization: Bearer KEY`", code="invalid_api_key", http_status=401)
            permission = Permission.RUN
        elif (peer := peer_address(scope["client"][0])).is_loopback:
            permission = Permission.CHANGE_MODELS if self._node.settings.allow_pull else Permission.READ
        elif is_in_network:
            permission = Permission.RUN
        else:
            what = f"{peer} is not in a network that this node trusts: send a key, or add `--trust-network {peer}`"
            raise RequestError(what, code="forbidden_address", http_status=403)
        _check_browser_headers(headers, self._origins, opens_page=scope["path"] == "/", from_network=is_in_network)
        return permission


async def _cut_off_after(revocation: trio.Event, scope: Scope) -> None:
    await revocation.wait()
    await trio.sleep(_REVOKED_GRACE_S)
    scope["state"]["connection"].abort()


def _plain_path(path: str) -> str:
    """Normalize a path: drop the empty segments of a base URL with a trailing slash, and a proxy-style origin."""
    return "/" + "/".join(part for part in _ORIGIN.sub("", path).split("/") if part)


def _check_version(scope: Scope) -> None:
    if scope["http_version"] not in ("1.0", "1.1"):
        raise RequestError(f"HTTP/{scope['http_version']} is not served here: use HTTP/1.1", http_status=505)


def _check_browser_headers(
    headers: Headers, origins: Collection[str] = (), *, opens_page: bool = False, from_network: bool = False
) -> None:
    """Refuse requests that only a foreign web page would send.

    Args:
        headers: The request's headers.
        origins: Allowed origins, as `parse_origin` returns them.
        opens_page: Whether the request is for the node's own web page, which other sites may link to.
        from_network: Whether the client is in a trusted network, and so may use any address or private name as Host.

    Raises:
        RequestError: 403; Host is not this machine, or the request was made by a page from elsewhere.
    """
    host = headers.get("host", "").lower()
    welcome = (origin.partition("://")[2] for origin in origins)
    # A request without a Host header is HTTP/1.0, which no browser uses.
    name = _host_name(host)
    # A client whose OLLAMA_HOST names the listening address connects to 0.0.0.0, which can only be its own machine.
    is_ours = (
        is_loopback_name(name)
        or name in ("0.0.0.0", "::", *_CONTAINER_HOSTS)
        or (from_network and is_private_name(name))
    )
    if "host" in headers and not is_ours and host not in welcome:
        instead = "its address" if from_network else "localhost or 127.0.0.1"
        raise RequestError(
            f"the Host header {host!r} does not name this machine: use {instead}, or restart the node with "
            f"`--cors-origin http://{host}`",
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
        allowed = origin if origin is not None and "://" in origin else "ORIGIN"
        raise RequestError(
            f"requests from web pages of other origins are refused (Origin {origin!r}): restart the node with "
            f"`--cors-origin {allowed}`, or have the page send an API key (--api-key-file)",
            code="forbidden_origin",
            http_status=403,
        )


def _host_name(host: str) -> str:
    """Return the name in a Host header without the port, or an empty string if the header is missing or malformed."""
    match = _HOST.match(host)
    return (match["bracketed"] or match["plain"]) if match else ""


async def _read_body(scope: Scope, receive: Receive, bytes_max: int) -> bytes:
    headers = Headers(scope=scope)
    if (encoding := headers.get("content-encoding", "identity")).lower() != "identity":
        raise RequestError(f"the body is compressed ({encoding}): send it uncompressed", http_status=415)
    declared = headers.get("content-length", "0")
    lease: RequestLease = scope[MEMORY_KEY]
    expected_bytes = int(declared) if declared.isdecimal() else 0
    covered_bytes = 0
    left_s = BODY_READ_S_MAX
    body = bytearray()
    has_more = True
    while has_more:
        if max(expected_bytes, len(body)) > bytes_max:
            what = f"the body is larger than {f'{bytes_max >> 20} MiB' if bytes_max >> 20 else f'{bytes_max} bytes'}"
            raise RequestError(what, code="body_too_large", http_status=413)
        if max(expected_bytes, len(body)) > covered_bytes:  # A body without a length gets its memory in steps.
            covered_bytes = expected_bytes or min(bytes_max, 2 * len(body))
            await lease.for_reading(covered_bytes)
        with trio.move_on_after(left_s) as limit:
            message = await receive()
        if limit.cancelled_caught:
            what = f"the body did not arrive within {BODY_READ_S_MAX:.0f} s"
            raise RequestError(what, code="request_timeout", http_status=408)
        if message["type"] == "http.disconnect":
            raise ClientGoneError
        left_s = max(0.0, limit.deadline - trio.current_time())
        body += message.get("body", b"")
        has_more = message.get("more_body", False) or len(body) > bytes_max
    await lease.for_decoding(body)
    return bytes(body)


async def _refuse(error: MeshmoeError, scope: Scope, receive: Receive, send: Send) -> None:
    """Respond with ``error``, then drain the rest of the body for a while so that the client sees the response.

    Closing a socket with unread data makes the kernel reset the connection, and the response is lost. Content-Length
    lets the client treat the response as complete while this coroutine is still draining.
    """
    response = error_response(error, scope["path"], {"connection": "close"})
    await send({"type": "http.response.start", "status": response.status_code, "headers": response.raw_headers})
    await send({"type": "http.response.body", "body": bytes(response.body), "more_body": True})
    message: Message = {"type": "http.request", "more_body": True}
    with trio.move_on_after(DISCARD_S_MAX):
        while message.get("more_body", False):
            message = await receive()
    scope["state"]["connection"].abort()
    # hypercorn's queue may be full of body chunks, and its last message needs a free slot.
    with trio.move_on_after(DISCARD_S_MAX):
        while message["type"] != "http.disconnect":
            message = await receive()


def _has_key(headers: Headers, key: str) -> bool:
    return any(hmac.compare_digest(given.encode(), key.encode()) for given in keys_in(headers))
