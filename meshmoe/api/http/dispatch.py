"""Sends a request to the model that it names: to a handler on this node, or to the peer that has the model.

A forwarded request is the client's own HTTP request, so forwarding works alike for every route and API. The peer runs
it through the same `_ModelRoute`, for exactly the model that this node selected, and never forwards it again.
`meshmoe.node.local.ranking` decides which nodes may answer, and in which order. Whenever one fails, the next takes
over, and the client receives one response (`meshmoe.api.http.bridge`).
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager, nullcontext, suppress
from functools import partial
from types import SimpleNamespace
from typing import Any

import msgspec
import trio
from starlette.requests import Request
from starlette.routing import Route
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from meshmoe.api.callers import CALLER_KEY, Caller, Permission, caller_of
from meshmoe.api.errors import ClientGoneError, error_response
from meshmoe.api.http.early_stream import PREAMBLES, EarlyStream, preamble_of
from meshmoe.api.http.failover import Failover, LimitedContextError, failure_of
from meshmoe.api.http.journal import Journal
from meshmoe.api.http.precheck import Handler, with_precheck
from meshmoe.api.models import lenient_keep_alive_s, registry_of
from meshmoe.api.prompt.json_body import decode_json
from meshmoe.api.request_state import ARRIVAL_KEY, MEMORY_KEY, STATE_KEY, Lease, RequestState, state_of
from meshmoe.api.streaming import while_wanted
from meshmoe.chat.defaults import RequestDefaults
from meshmoe.chat.fields import GenerationFields
from meshmoe.chat.origin import originating
from meshmoe.core.errors import MeshmoeError, RequestError, cause
from meshmoe.library.matching import DEFAULT_NAME
from meshmoe.mesh.table.events import ModelsChangedError
from meshmoe.node.local.directory import Selection
from meshmoe.node.local.forwarding import Output, Write
from meshmoe.node.local.ranking import FOR_LENGTH, Attempt, Failure
from meshmoe.node.local.registry import ModelRegistry
from meshmoe.node.serving.key_usage import UsageBook
from meshmoe.transport.messages import (
    CONTEXT_UNKNOWN,
    ExpectedModel,
    ForwardedDefaults,
    RequestHead,
    ResponseHead,
)

logger = logging.getLogger(__name__)


class ModelFields(msgspec.Struct):
    """The fields of a request that concern the choice of its model, and the wait for it."""

    model: str | None = None
    name: Any = None
    """Ollama's older spelling of ``model``, which its command line still sends."""
    keep_alive: Any = None
    stream: Any = None
    store: bool | None = None
    priority: int | None = None
    service_tier: Any = None


def model_route(path: str, handler: Handler, *, is_queued: bool = False) -> Route:
    """Build a POST route whose JSON body names a model. Its handler may call `use_model` or `use_embedder`.

    With ``is_queued``, its requests wait in the node's `VectorQueue`.
    """
    return Route(path, _ModelRoute(handler, is_queued=is_queued), methods=["POST"], name=path)


class _ModelRoute:
    """The ASGI application of such a route."""

    def __init__(self, handler: Handler, *, is_queued: bool = False) -> None:
        self._handler = handler
        self._is_queued = is_queued

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer a request. The node that the client talks to keeps a stream alive until the response begins."""
        request = Request(scope, receive, send)
        if MEMORY_KEY in scope:
            await self._answer_metered(request, send)
            return
        with registry_of(request).request_memory.lease() as scope[MEMORY_KEY]:  # for a peer, or a chat of the page
            await scope[MEMORY_KEY].for_decoding(await request.body())
            await self._answer_metered(request, send)

    async def _answer_metered(self, request: Request, send: Send) -> None:
        scope = request.scope
        fields = decode_json(await request.body(), ModelFields)
        preamble = preamble_of(scope["path"], fields.stream, fields.model or DEFAULT_NAME)
        state = state_of(request)
        state.is_transient = fields.store is False
        state.priority = max(1, fields.priority or 0) if fields.service_tier == "flex" else fields.priority or 0
        if fields.service_tier is not None:
            state.service_tier = "flex" if fields.service_tier == "flex" else "default"
        caller = caller_of(request)
        log_level = logging.INFO if caller.has_named_key else logging.DEBUG
        waited_s = time.perf_counter() - scope.get(ARRIVAL_KEY, time.perf_counter())
        metering = request.app.state.usage.request(caller.id, caller.name, scope["path"], log_level, waited_s)
        if (departure := registry_of(request).departure()) is not None:
            raise departure
        with registry_of(request).accepted.count(), metering as state.meter:
            if preamble is None or state.forwarded is not None:
                await self._queue_and_answer(request, fields, send)
            else:
                state.response_id = preamble.response_id
                await EarlyStream(preamble, send).run(partial(self._queue_and_answer, request, fields))

    async def _queue_and_answer(self, request: Request, fields: ModelFields, send: Send) -> None:
        """Wait in the route's queue, if it has one. A forwarded generation has queued at the sender."""
        queue = request.app.state.vector_queue if self._is_queued else None
        if request.scope["path"] in PREAMBLES and state_of(request).forwarded is None:
            queue = request.app.state.request_queue
        async with nullcontext() if queue is None else queue.place(request, fields.model or ""):
            state_of(request).meter.end_queuing()
            await self._answer(request, fields, send)

    async def _answer(self, request: Request, fields: ModelFields, send: Send) -> None:
        """Select a request's model, and have one of the nodes with that model answer."""
        if (head := state_of(request).forwarded) is not None:
            selection = registry_of(request).select_own(head.model)
            await self._answer_here(request, fields, selection, send, _terms_of(head, registry_of(request)))
            return
        older = fields.name if request.scope["path"].startswith("/api/") and isinstance(fields.name, str) else None
        while True:
            selection = await _select(request, fields.model or older)
            answer_here = partial(self._answer_here, request, fields)
            with suppress(ModelsChangedError):  # It has only waited so far.
                if selection.peers:
                    body = await request.body()
                    await Failover(request, body, send, selection, answer_here, is_vector=self._is_queued).run()
                else:
                    await answer_here(selection, send)
                break
        unloads = lenient_keep_alive_s(fields.keep_alive) == 0
        if selection.kind == "generate" and request.scope["path"] in PREAMBLES and not unloads:
            await registry_of(request).note_run(selection.name)

    async def _answer_here(
        self, request: Request, fields: ModelFields, selection: Selection, send: Send, attempt: Attempt | None = None
    ) -> None:
        """Answer with a model of this node, on the terms of ``attempt`` if that is given."""
        state = state_of(request)
        registry = registry_of(request)
        usage: UsageBook = request.app.state.usage
        entry = selection.entry
        state.meter.model = usage.shared_models if entry is None else usage.local_models[entry.weights.name]
        async with AsyncExitStack() as stack:
            state.lease = Lease(selection, fields.keep_alive, stack, attempt)
            stack.callback(setattr, state, "model", None)
            stack.enter_context(originating(state.origin))
            if selection.entry is None and not registry.delays(selection):
                # It is held at once, so that the mesh cannot switch to a model of another name.
                keep_alive_s = lenient_keep_alive_s(fields.keep_alive)
                using = registry.use(selection, keep_alive_s, only_describes=request.scope["path"] == "/api/show")
                with state.meter.loading():
                    state.model = await stack.enter_async_context(using)
            elif selection.entry is not None and (spreading := registry.spreading) is not None:
                if state.origin is not None:
                    state.journal = Journal(state.origin, state.calls, partial(spreading.identity, selection.entry))
                if attempt is not None and attempt.expected is not None:  # also for routes that load no model
                    await spreading.require_revision(selection.entry, attempt.expected)
            with _noting_limited_context(state):
                response = await self._handle(request, selection)
                await response(request.scope, request.receive, send)

    async def _handle(self, request: Request, selection: Selection) -> ASGIApp:
        can_stream = request.scope["path"] in PREAMBLES and selection.kind == "generate"
        if can_stream and state_of(request).model is None and registry_of(request).delays(selection):
            return await with_precheck(request, self._handler, selection.entry)
        return await self._handler(request)


@contextmanager
def _noting_limited_context(state: RequestState) -> Iterator[None]:
    """Mark the refusal of a prompt that another copy of the model may have the memory for."""
    try:
        yield
    except RequestError as error:
        if error.code == "context_length_exceeded" and getattr(state.model, "context_is_limited", False):
            raise LimitedContextError(str(error), param=error.param, code=error.code) from None
        raise


async def _select(request: Request, name: str | None) -> Selection:
    """Find the model that a request names, if necessary after the node has started or the mesh has switched."""
    registry = registry_of(request)
    while (selection := await registry.select_now(name)) is None:
        with state_of(request).meter.loading():
            await while_wanted(request, registry.wait)
    return selection


def _terms_of(head: RequestHead, registry: ModelRegistry) -> Attempt | None:
    """Return the terms on which this node answers a forwarded request. None if its copy is the reference."""
    if head.expected is None:
        return None
    return Attempt(registry.host.settings.node, head.patience, head.expected, head.context_tokens_min)


async def _used_copy(state: RequestState, registry: ModelRegistry, failure: Failure | None) -> ExpectedModel | None:
    """Describe the copy that is too small for a forwarded request, or that answers it as the reference."""
    lease = state.lease
    if lease is None or lease.selection.entry is None or registry.spreading is None:
        return None
    is_reference = state.model is not None and lease.attempt is None
    if not is_reference and failure not in FOR_LENGTH:
        return None
    return await registry.spreading.describe(lease.selection.entry)


def _failure_for_peer(error: BaseException, state: RequestState, registry: ModelRegistry) -> Failure | None:
    """Classify the error of a forwarded request. A prompt may be too long for a stand-in, but not for the reference."""
    lease = state.lease
    if not isinstance(error, RequestError) or error.code != "context_length_exceeded":
        return failure_of(error)
    if lease is None or lease.attempt is None or lease.selection.entry is None or registry.spreading is None:
        return failure_of(error)
    own = registry.spreading.known_copy(lease.selection.entry)
    expected = lease.attempt.expected
    if own is not None and expected is not None and own.context_tokens < expected.context_tokens < CONTEXT_UNKNOWN:
        return Failure.SHORT_CONTEXT
    return failure_of(error)


def _checked_defaults(sent: ForwardedDefaults) -> Any:
    """Validate a peer's defaults like the fields of a request. Raises `RequestError`."""
    fields = decode_json(msgspec.json.encode(sent.sampling), GenerationFields)
    sampling = {name: getattr(fields, name) for name in sent.sampling if name in fields.__struct_fields__}
    return RequestDefaults(sent.system_prompt, sent.reasoning, sampling)


async def serve_forwarded(app: Any, head: RequestHead, body: bytes, write: Write) -> None:
    """Answer a request that a peer has forwarded. Only routes that name a model can be reached this way."""
    # The request ends by cancellation when its client disconnects, so this event is never set.
    connection = {"over_tcp": True, "connection": SimpleNamespace(gone=trio.Event())}
    body_bytes = len(body) - head.journal_bytes
    state = RequestState(head, response_id=head.response_id, origin=head.origin, calls=body[body_bytes:])
    scope: dict[str, Any] = {"type": "http", "method": "POST", "path": head.path, "query_string": b"", "headers": []}
    scope |= {"app": app, "state": connection, STATE_KEY: state, ARRIVAL_KEY: time.perf_counter() - head.waited_s}
    scope[CALLER_KEY] = Caller(head.caller_id, head.caller_name, Permission.RUN)
    body = body[:body_bytes]
    response: ResponseHead | None = None
    failure: Failure | None = None
    started = False

    async def receive() -> Message:
        return {"type": "http.request", "body": body, "more_body": False}

    async def send(message: Message) -> None:
        nonlocal response, started
        if message["type"] == "http.response.start":
            headers = [(name.decode("latin-1"), value.decode("latin-1")) for name, value in message["headers"]]
            copy = await _used_copy(state, app.state.models, failure)
            response = ResponseHead(message["status"], headers, failure or "", copy)
            started = True
        else:
            first = response
            response = None
            await write(Output(first, message["body"], message.get("more_body", False)))

    try:
        route = next((route.endpoint for route in app.routes if route.path == head.path), None)
        if not isinstance(route, _ModelRoute):
            what = f"the node that has {head.model} runs no model for {head.path}: check the path"
            raise RequestError(what, code="unknown_url", http_status=404)
        if head.defaults is not None:
            state.defaults = _checked_defaults(head.defaults)
        with suppress(ClientGoneError):
            await route(scope, receive, send)
    except Exception as group:
        error = cause(group)
        if not isinstance(error, MeshmoeError):
            logger.error("forwarded POST %s: %s: %s", head.path, type(error).__name__, error)
        if not started:
            failure = _failure_for_peer(error, state, app.state.models)
            await error_response(error, head.path)(scope, receive, send)
