"""Who has sent a request, and what they may do. `meshmoe.api.http.app` says what each route needs."""

from __future__ import annotations

from enum import IntEnum
from typing import TYPE_CHECKING, NamedTuple

from meshmoe.core.errors import RequestError

if TYPE_CHECKING:  # `meshmoe join --help` imports this module, and should not wait for starlette
    import trio
    from starlette.requests import Request

CALLER_KEY = "meshmoe.caller"
"""The key of the `Caller` in an ASGI scope."""

GUEST_KEY = "meshmoe.guest"
"""The key in an ASGI scope of the account for the chats of an anonymous caller's browser, if that has one."""


class Permission(IntEnum):
    """What a caller may do. Each permission includes those before it."""

    NONE = 0
    """Check the node's health, and load the web page's files."""
    RUN = 1
    """List and run models."""
    READ = 2
    """Read the status and the metrics."""
    CHANGE_MODELS = 3
    """Download, delete and switch models."""
    ADMINISTER = 4
    """Stop and restart the node, and read its routing trace."""
    SOCKET = 5
    """Manage members and keys, and name files on the node's machine. Only the Unix socket gives it."""


class Caller(NamedTuple):
    """The sender of a request.

    Attributes:
        id: Identifies its person on every node, across restarts, and after its key has been replaced. It has only
            lowercase letters, digits and hyphens.
        name: The key's name, for the status, logs and metrics. A revoked key's name can go to somebody new.
        permission: What it may do.
        revocation: Set when its key is revoked; None if it has no key that can be.
    """

    id: str
    name: str
    permission: Permission
    revocation: trio.Event | None = None

    @property
    def is_anonymous(self) -> bool:
        """Whether it has no key, and so shares its id with all other such clients."""
        return self.id == ANONYMOUS.id

    @property
    def has_named_key(self) -> bool:
        """Whether it has a key from ``meshmoe key new``."""
        return self.id not in (OWNER.id, API_KEY.id, ANONYMOUS.id)

    def cache_salt(self, own_salt: str) -> str:
        """Return the salt that keeps its cached prefixes from other callers, given the request's own.

        The owner shares them with the node's API key, with which a response from the socket continues at a peer.
        """
        return own_salt if self.id in (OWNER.id, API_KEY.id) else f"\0{self.id}\0{own_salt}"

    def require(self, permission: Permission, what: str) -> None:
        """Raise `RequestError` unless the caller has a permission. ``what`` names the action, for the message."""
        if self.permission < permission:
            code, remedy = _REFUSALS[permission]
            raise RequestError(f"{what} {remedy}", code=code, http_status=403)


OWNER = Caller("owner", "owner", Permission.SOCKET)
"""The node's own user: on the socket, and with fewer permissions in a browser from ``meshmoe open``."""

API_KEY = Caller("api-key", "api-key", Permission.ADMINISTER)
"""A client with the key of ``--api-key-file``."""

ANONYMOUS = Caller("anonymous", "anonymous", Permission.NONE)

_MODELS_REMEDY = (
    "needs an administrator's key: use `meshmoe pull NAME`, `meshmoe rm NAME` or `meshmoe model use NAME` on the "
    "node's machine, or start it with --allow-pull to allow clients on loopback"
)

_REFUSALS = {
    Permission.RUN: ("invalid_api_key", "needs an API key: send `Authorization: Bearer KEY`"),
    Permission.READ: ("forbidden_route", "needs an API key: a trusted network may only run inference"),
    Permission.CHANGE_MODELS: ("pull_not_allowed", _MODELS_REMEDY),
    Permission.ADMINISTER: ("forbidden_route", "needs an administrator's key, or the node's Unix socket"),
    Permission.SOCKET: ("socket_only", "is possible on the Unix socket only"),
}
"""The code and the end of the message for each permission that a caller lacks."""


def caller_of(request: Request) -> Caller:
    """Return the sender of a request."""
    caller: Caller = request.scope[CALLER_KEY]
    return caller
