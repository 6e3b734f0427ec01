"""The state that dispatch, failover and a handler share about one request."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from typing import Any, Literal, Protocol

from starlette.requests import Request

from meshmoe.chat.defaults import RequestDefaults
from meshmoe.engine.generation import GenerationRequest
from meshmoe.mesh.gossip.usage import KeyUsage
from meshmoe.node.local.directory import Selection
from meshmoe.node.local.ranking import Attempt
from meshmoe.node.served_model import ServedModel
from meshmoe.node.serving.metering import RequestMeter
from meshmoe.transport.messages import RequestHead, ResponseOrigin

BODY_BYTES_MAX = 64 << 20
"""Large, because a client resends all images of a conversation with each message."""

STATE_KEY = "meshmoe"
"""The key of the `RequestState` in an ASGI scope."""

MEMORY_KEY = "meshmoe.memory"
"""The key of the `meshmoe.node.serving.request_memory.RequestLease`."""

ARRIVAL_KEY = "meshmoe.arrived_s"
"""The key of the time, by `time.perf_counter`, at which the first node has received the request's headers."""


@dataclass(slots=True)
class Lease:
    """A request's claim on a model of this node.

    Attributes:
        selection: The model.
        keep_alive: The request's field of that name, as it was sent.
        stack: Releases the model when the response has been sent.
        attempt: The terms on which this node answers. None if no other node could.
    """

    selection: Selection
    keep_alive: object
    stack: AsyncExitStack
    attempt: Attempt | None = None


class _Journal(Protocol):
    """The part of `meshmoe.api.http.journal.Journal` that a stream uses."""

    async def attach(
        self, model: ServedModel, generations: Sequence[GenerationRequest], dialect: Any
    ) -> tuple[list[GenerationRequest], Any]:
        """Return the generations that have yet to finish, and the dialect that continues the stream."""


@dataclass(slots=True)
class RequestState:
    """What is known about a request besides its body and headers.

    Attributes:
        forwarded: Its head, if a peer has forwarded it.
        defaults: The defaults of that peer.
        response_id: The id that the response must have, because the client may know it already.
        origin: The randomness and time of a stream that another node may have to continue.
        calls: The journal of the part of that stream which the client has received.
        journal: Records that stream.
        line: Where it waits among the embedding requests.
        lease: Set once its model has been selected.
        model: Set while it holds that model: a `ServedModel` or an `Embedder`.
        meter: Counts its time and its tokens.
        priority: See `meshmoe.engine.generation.Sender`.
        is_transient: Whether it has ``store: false``.
        service_tier: The tier that serves it, if it has asked for any.
    """

    forwarded: RequestHead | None = None
    defaults: RequestDefaults | None = None
    response_id: str = ""
    origin: ResponseOrigin | None = None
    calls: bytes = b""
    journal: _Journal | None = None
    line: tuple[Hashable, ...] | None = None
    lease: Lease | None = None
    model: Any = None
    meter: RequestMeter = field(default_factory=lambda: RequestMeter(KeyUsage("")))
    priority: int = 0
    is_transient: bool = False
    service_tier: Literal["default", "flex"] | None = None


def state_of(request: Request) -> RequestState:
    """Return a request's state, which is empty at first."""
    state: RequestState | None = request.scope.get(STATE_KEY)
    if state is None:
        state = request.scope[STATE_KEY] = RequestState()
    return state
