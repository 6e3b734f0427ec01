"""Every error that a user or a peer can cause.

A message is one line that says what is wrong, where, and what to do about it. The command line prints it after
``meshmoe:`` and exits with ``exit_code``. The API returns it as an OpenAI error object with ``http_status``, from which
`_error_of` rebuilds the exception for the commands and the client.
"""

from __future__ import annotations

import json
from typing import Any


class MeshmoeError(Exception):
    """The base of all errors whose message is meant for users."""

    exit_code = 1
    http_status = 500
    kind = "server_error"

    def __init__(self, message: str) -> None:
        super().__init__(" ".join(message.split()))


class ConfigError(MeshmoeError):
    """An option, profile or topology file is invalid."""

    exit_code = 2
    http_status = 400
    kind = "invalid_request_error"


class SocketInUseError(ConfigError):
    """A node runs at the socket at which another one was to start. ``problem`` is the message without its advice."""

    def __init__(self, problem: str) -> None:
        super().__init__(f"{problem}: give another with --socket")
        self.problem = problem


class CheckpointError(MeshmoeError):
    """The checkpoint is missing, damaged or unsupported."""

    exit_code = 3


class HubAccessError(CheckpointError):
    """The hub refuses a model, or cannot be reached, for a reason that a variable of the environment would remove."""


class UnknownModelError(CheckpointError):
    """A hub or a registry has no model of this name."""


class CapacityError(MeshmoeError):
    """A node or the whole mesh has too little memory or disk space."""

    exit_code = 4
    http_status = 503
    kind = "capacity_error"


class JoinError(MeshmoeError):
    """The mesh could not be joined, for example because it is unreachable, serves another model or has this name."""

    exit_code = 5


class StartAgainError(JoinError):
    """The node's process must start again: to adopt another model, or because its user asks for that."""


class PeerError(MeshmoeError):
    """A peer is unreachable, is too slow, or sent an invalid reply."""

    http_status = 503
    kind = "mesh_error"


class WireError(PeerError):
    """A peer sent bytes that are not a valid message."""


class ExpertUnavailableError(PeerError):
    """The request needs an expert that no reachable node holds."""


class RequestError(MeshmoeError):
    """A client's request is invalid or unsupported."""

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
    """The request queue is full, and the client should retry later."""

    http_status = 429
    kind = "rate_limit_error"


class NotReadyError(MeshmoeError):
    """The node is starting, leaving or stopping. Retry later, or use another node."""

    http_status = 503
    kind = "not_serving_error"


class NoNodeError(MeshmoeError):
    """No node answers at the socket."""


def cause(error: BaseException) -> BaseException:
    """Return the root cause inside the exception groups that trio's nurseries raise.

    A `MeshmoeError` is preferred, because the other exceptions in its group are usually its consequences.
    """
    if not isinstance(error, BaseExceptionGroup):
        return error
    leaves = [cause(inner) for inner in error.exceptions]
    meant_for_people = [leaf for leaf in leaves if isinstance(leaf, MeshmoeError)]
    ordinary = [leaf for leaf in leaves if isinstance(leaf, Exception)]
    return (meant_for_people or ordinary or leaves)[0]


def should_log(count: int) -> bool:
    """Return whether to log the ``count``-th fault of a kind. Only powers of two are logged, to avoid a flood."""
    return count & (count - 1) == 0


_BY_KIND = {kind.kind: kind for kind in (CapacityError, NotReadyError, OverloadedError, PeerError)}


def raise_if_error(answer: Any) -> None:
    """Raise the error that ``answer`` describes, if it describes one."""
    if isinstance(answer, dict) and "error" in answer:
        raise _error_of(answer)


def raise_for(status: int, body: bytes) -> None:
    """Raise the error that a response with a status of 400 and above describes."""
    try:
        answer = json.loads(body)
    except ValueError:
        answer = None
    raise _error_of(answer, f"the node answers with HTTP {status}")


def _error_of(answer: Any, otherwise: str = "the node answers with an error") -> MeshmoeError:
    """Rebuild the exception that an API error object describes."""
    inner = answer.get("error") if isinstance(answer, dict) else None
    if not isinstance(inner, dict):
        return MeshmoeError(otherwise)
    message = str(inner.get("message", otherwise))
    if inner.get("type") == RequestError.kind:
        return RequestError(message, param=inner.get("param"), code=inner.get("code"))
    return _BY_KIND.get(str(inner.get("type")), MeshmoeError)(message)


_MESSAGE_CHARS = 300


def brief(error: Exception) -> str:
    """Shorten a library's error so that it fits into a one-line message."""
    text = " ".join(str(error).split()) or type(error).__name__
    text = f"unknown: {text}" if isinstance(error, KeyError) else text
    return text if len(text) <= _MESSAGE_CHARS else text[:_MESSAGE_CHARS] + "..."
