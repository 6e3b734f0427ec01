"""Every error that a user or a peer can cause.

A message is one line that says what is wrong, where, and what to do about it. The command line prints it after
``meshmoe:`` and exits with ``exit_code``; the API puts it into an OpenAI error object with ``http_status``, of which
`error_of` makes the same error again for the commands and the client.
"""

from __future__ import annotations

import json
from typing import Any


class MeshmoeError(Exception):
    """Base of all errors with a message meant for people."""

    exit_code = 1
    http_status = 500
    kind = "server_error"

    def __init__(self, message: str) -> None:
        super().__init__(" ".join(message.split()))


class ConfigError(MeshmoeError):
    """A flag, profile or topology file that cannot be used."""

    exit_code = 2
    http_status = 400
    kind = "invalid_request_error"


class CheckpointError(MeshmoeError):
    """The checkpoint is missing, damaged or unsupported."""

    exit_code = 3


class CapacityError(MeshmoeError):
    """A node, or the whole mesh, that cannot hold what it is asked to hold."""

    exit_code = 4
    http_status = 503
    kind = "capacity_error"


class JoinError(MeshmoeError):
    """A mesh that could not be joined: unreachable, another model, a name already taken."""

    exit_code = 5


class StartAgainError(JoinError):
    """A node that has to begin anew, to take another model than it had."""


class PeerError(MeshmoeError):
    """A peer that did not do what was asked of it: unreachable, too slow, or answering nonsense."""

    http_status = 503
    kind = "mesh_error"


class WireError(PeerError):
    """Bytes from a peer that are not a valid message."""


class ExpertUnavailableError(PeerError):
    """No node that can be reached holds an expert which the request needs."""


class RequestError(MeshmoeError):
    """A client's request that cannot be served as it stands."""

    exit_code = 2
    http_status = 400
    kind = "invalid_request_error"

    def __init__(
        self, message: str, *, param: str | None = None, code: str | None = None, http_status: int = 400
    ) -> None:
        super().__init__(message)
        self.param = param
        self.code = code
        self.http_status = http_status


class OverloadedError(MeshmoeError):
    """Too many requests at once; the client should come back."""

    http_status = 429
    kind = "rate_limit_error"


class NotReadyError(MeshmoeError):
    """The node is starting, leaving or stopping: another moment, or another node, would serve the request."""

    http_status = 503
    kind = "not_serving_error"


class NoNodeError(MeshmoeError):
    """Nobody answers at the socket."""


def cause(error: BaseException) -> BaseException:
    """Find what really went wrong inside the exception groups that nurseries make.

    A message meant for people wins over anything else in the group, because the rest is usually its consequence.
    """
    if not isinstance(error, BaseExceptionGroup):
        return error
    leaves = [cause(inner) for inner in error.exceptions]
    meant_for_people = [leaf for leaf in leaves if isinstance(leaf, MeshmoeError)]
    ordinary = [leaf for leaf in leaves if isinstance(leaf, Exception)]
    return (meant_for_people or ordinary or leaves)[0]


def should_log(count: int) -> bool:
    """Whether the log has a line for the ``count``-th fault of a kind: the 1st, 2nd, 4th, 8th ..., no flood."""
    return count & (count - 1) == 0


_BY_KIND = {kind.kind: kind for kind in (CapacityError, OverloadedError, PeerError)}


def raise_if_error(answer: Any) -> None:
    """Raise the error that ``answer`` describes, if it describes one."""
    if isinstance(answer, dict) and "error" in answer:
        raise error_of(answer)


def raise_for(status: int, body: bytes) -> None:
    """Raise the error that a response with a status of 400 and above describes."""
    try:
        answer = json.loads(body)
    except ValueError:
        answer = None
    raise error_of(answer, f"the node answers with HTTP {status}")


def error_of(answer: Any, otherwise: str = "the node answers with an error") -> MeshmoeError:
    """The error that the node met, of the class that it has there."""
    inner = answer.get("error") if isinstance(answer, dict) else None
    if not isinstance(inner, dict):
        return MeshmoeError(otherwise)
    message = str(inner.get("message", otherwise))
    if inner.get("type") == RequestError.kind:
        return RequestError(message)
    return _BY_KIND.get(str(inner.get("type")), MeshmoeError)(message)
