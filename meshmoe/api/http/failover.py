"""Tries the nodes that have a local model, one after the other, until a response is complete.

`meshmoe.node.local.ranking` decides the order, and the terms on which each node may answer.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial

import trio
from starlette.requests import Request
from starlette.types import Send

from meshmoe.api.callers import caller_of
from meshmoe.api.errors import ClientGoneError
from meshmoe.api.http.bridge import ResponseBridge
from meshmoe.api.http.journal import is_retryable
from meshmoe.api.http.workload import Workload, workload_of
from meshmoe.api.models import registry_of
from meshmoe.api.openai.forwarded_response import RESPONSES_PATHS, ForwardedResponse
from meshmoe.api.openai.responses import store_of
from meshmoe.api.prompt.request_body import defaults_of
from meshmoe.api.request_state import BODY_BYTES_MAX, state_of
from meshmoe.api.streaming import client_of, watching, while_wanted
from meshmoe.core.errors import CapacityError, CheckpointError, MeshmoeError, PeerError, RequestError, cause
from meshmoe.core.ids import NodeId
from meshmoe.mesh.table.events import MemoryInUseError
from meshmoe.node.local.assignments import Prompt
from meshmoe.node.local.directory import Selection
from meshmoe.node.local.ranking import FOR_LENGTH, LASTING, Attempt, Failure, Holder, Reference
from meshmoe.node.local.spreading import CannotStandInError, Spreading
from meshmoe.transport.messages import ExpectedModel, ForwardedDefaults, Patience, RequestHead, ResponseHead

logger = logging.getLogger(__name__)

_RETURN_S_MAX = 5.0
"""After a switch of the mesh's model, how long a request waits for the nodes to announce their local models again."""

_POLL_S = 0.25

_NO_PROMPT = Prompt.of([b""], 0)

_ABSENCE_WEIGHT = 5
"""A refusal that names the machine to start outweighs all of `_weight_of`."""


type _AnswerHere = Callable[[Selection, Send, Attempt | None], Awaitable[None]]
"""Answers a request with a model of this node, on the terms of an attempt if there is one."""


class LimitedContextError(RequestError):
    """A prompt is too long for a copy of a model whose context is shorter than the model's own."""


def failure_of(error: BaseException) -> Failure | None:
    """Classify a node's error. Returns None if it blames the request."""
    if isinstance(error, LimitedContextError):
        return Failure.TOO_LONG
    if isinstance(error, CannotStandInError):
        return error.failure
    if isinstance(error, MemoryInUseError):
        return Failure.BUSY
    if isinstance(error, CapacityError):
        return Failure.NO_MEMORY
    if isinstance(error, CheckpointError):
        return Failure.DAMAGED
    return None if isinstance(error, MeshmoeError) and not is_retryable(error.http_status) else Failure.UNAVAILABLE


def _failure_in(head: ResponseHead, attempt: Attempt) -> Failure | None:
    """Classify a peer's response. Returns None if the client is to get it."""
    if head.failure in list(Failure):
        return Failure(head.failure)
    if is_retryable(head.status):
        return Failure.UNAVAILABLE
    return Failure.REFUSED if head.status >= 400 and attempt.patience is not Patience.WAIT else None


def _weight_of(attempt: Attempt, failure: Failure) -> int:
    """Say how well a failure explains why no node has answered. One that a retry may overcome comes first."""
    is_reference = attempt.expected is None
    if failure is Failure.UNAVAILABLE and (is_reference or attempt.patience is Patience.WAIT):
        return 4 if is_reference else 3
    if failure in FOR_LENGTH and (is_reference or attempt.patience is Patience.WAIT):
        return 2
    return int(is_reference and failure is not Failure.BUSY)


class Failover:
    """One request for a local model that a peer has. ``answer_here`` answers it with this node's own copy."""

    def __init__(
        self,
        request: Request,
        body: bytes,
        send: Send,
        selection: Selection,
        answer_here: _AnswerHere,
        *,
        is_vector: bool,
    ) -> None:
        """Prepare to answer a request with this body. Raises `RequestError` like `ForwardedResponse`."""
        self._request = request
        self._body = body
        self._send = send
        self._selection = selection
        self._answer_here = answer_here
        self._is_vector = is_vector
        self._registry = registry_of(request)
        self._mesh_name = self._registry.mesh.model_name
        if request.url.path in RESPONSES_PATHS:
            response = ForwardedResponse(request.url.path, body, store_of(request), send)
            self._body = response.body
            send = response.send
        self._bridge = ResponseBridge(request, send, selection.name)
        self._work: Workload | None = None
        self._failures: dict[Attempt, Failure] = {}
        self._failure: Failure | None = None
        """That of the current attempt. None once its node has sent a response that the client is to get."""
        self._copy: ExpectedModel | None = None
        """The copy that the current attempt's node has described, if any."""

    async def run(self) -> None:
        """Answer the request.

        Raises:
            MeshmoeError: No node has answered, and nothing has been sent.
            ClientGoneError: The client has disconnected.
        """
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._bridge.keep_alive)
                is_complete = await self._try_all()
                nursery.cancel_scope.cancel()
        except Exception as group:
            error = cause(group)
            if not isinstance(error, MeshmoeError) or not self._bridge.has_begun:
                raise error from None
            await self._bridge.give_up(error)
        else:
            if not is_complete:
                await self._bridge.give_up()

    async def _try_all(self) -> bool:
        """Return whether the response is complete. All nodes get another try whenever the stream has advanced."""
        follows_urls = bool(self._registry.host.settings.images_from)
        path = self._request.url.path
        self._work = workload_of(path, self._body, is_vector=self._is_vector, follows_urls=follows_urls)
        while self._bridge.can_go_on:
            advances = self._bridge.advances
            while self._bridge.can_go_on and (ranked := self._ranked()):
                if await self._try(*ranked[0]):
                    return True
            if await self._select_again() or self._bridge.advances != advances:
                self._failures.clear()
            elif not self._ranked():
                break
            if self._selection.is_mesh_model and not self._bridge.has_begun:
                await self._answer_here(self._selection, self._send, None)
                return True
        self._note_absent_reference()
        return False

    @property
    def _spreading(self) -> Spreading:
        assert self._registry.spreading is not None
        return self._registry.spreading

    @property
    def _prompt(self) -> Prompt:
        return _NO_PROMPT if self._work is None else self._work.prompt

    def _ranked(self) -> list[tuple[Attempt, Holder]]:
        name, kind, entry, *_ = self._selection
        tokens_max = None if self._work is None else self._work.tokens_max
        begun_on = None if self._bridge.opening is None else self._bridge.opening.model
        return self._spreading.attempts(
            name, kind, entry, self._failures, prompt=self._prompt, tokens_max=tokens_max, begun_on=begun_on
        )

    async def _try(self, attempt: Attempt, holder: Holder) -> bool:
        """Have one node answer. Returns whether the response is complete, and otherwise records why not."""
        name, _, entry, *_ = self._selection
        advances = self._bridge.advances
        self._copy = None
        with self._spreading.running(name, self._prompt, holder):
            is_complete = await (self._try_here(attempt) if holder.is_own else self._try_peer(attempt))
        if is_complete:
            return True
        failure = self._failure or Failure.UNAVAILABLE
        if self._bridge.advances != advances:
            self._failures.clear()
        self._failures[attempt] = failure
        if not holder.is_own and failure in (Failure.UNAVAILABLE, *LASTING):
            self._spreading.distrust(name, attempt.node)
        if holder.is_own and entry is not None and failure is not Failure.DAMAGED:
            self._copy = await while_wanted(self._request, partial(self._spreading.describe, entry))
        tokens = self._copy.context_tokens if self._copy is not None and failure in FOR_LENGTH else 0
        self._bridge.weigh_failure(_weight_of(attempt, failure), tokens)
        return False

    async def _try_here(self, attempt: Attempt) -> bool:
        self._failure = None
        if self._bridge.opening is not None:
            state = state_of(self._request)
            state.origin = self._bridge.origin
            state.calls = bytes(self._bridge.journal)
            return await self._attempt(None, lambda send: self._answer_here(self._selection, send, attempt))
        try:
            await self._answer_here(self._selection, self._send, attempt)
        except MeshmoeError as error:
            self._failure = failure_of(error)
            if self._failure is None:
                raise
            self._bridge.note_failure(error)
            return False
        return True

    async def _try_peer(self, attempt: Attempt) -> bool:
        if len(self._body) > BODY_BYTES_MAX:
            what = f"with its stored turns, the conversation is larger than {BODY_BYTES_MAX >> 20} MiB: begin a new one"
            raise RequestError(what, code="body_too_large", http_status=413)
        self._failure = None
        references = self._registry.references
        known = references.get(self._selection.name)
        if attempt.expected is None and (known is None or known.copy is None):
            # Requests that arrive before its answer must not go to another revision.
            references.put(self._selection.name, Reference(attempt.node))
        with state_of(self._request).meter.forwarded():
            return await self._attempt(attempt.node, partial(self._forward, attempt))

    async def _attempt(self, peer: NodeId | None, respond: Callable[[Send], Awaitable[None]]) -> bool:
        try:
            attempting = partial(self._bridge.attempt, peer, respond, lambda: self._failure is None)
            await while_wanted(self._request, attempting)
        except ClientGoneError:
            if not self._bridge.has_ended:  # A client may disconnect as soon as it has the last byte.
                raise
        return self._bridge.has_ended

    async def _forward(self, attempt: Attempt, send: Send) -> None:
        """Send the request to a peer, and its response to ``send``. Raises `PeerError`."""
        assert self._registry.forwarding is not None
        own = defaults_of(self._request)
        body = self._body + self._bridge.journal
        head = RequestHead(
            path=self._request.url.path,
            model=self._selection.name,
            body_bytes=len(body),
            response_id=state_of(self._request).response_id,
            defaults=ForwardedDefaults(own.system_prompt, own.reasoning, dict(own.sampling)),
            expected=attempt.expected,
            origin=self._bridge.origin,
            journal_bytes=len(self._bridge.journal),
            client=f"{self._registry.host.settings.node} {client_of(self._request)}",
            patience=attempt.patience,
            context_tokens_min=attempt.context_tokens_min,
            caller_id=caller_of(self._request).id,
            caller_name=caller_of(self._request).name,
            waited_s=state_of(self._request).meter.total_s,
        )
        async with self._registry.forwarding.request(attempt.node, head, body) as read:
            output = await read()
            if output.head is None:
                raise PeerError(f"{attempt.node} sent an invalid reply")
            self._failure = _failure_in(output.head, attempt)
            self._copy = output.head.copy
            if attempt.expected is None and output.head.copy is not None:
                self._adopt(Reference(attempt.node, output.head.copy))
            headers = [(name.encode("latin-1"), value.encode("latin-1")) for name, value in output.head.headers]
            await send({"type": "http.response.start", "status": output.head.status, "headers": headers})
            while True:
                await send({"type": "http.response.body", "body": output.data, "more_body": output.more})
                if not output.more:
                    return
                output = await read()

    def _adopt(self, reference: Reference) -> None:
        """Record the copy that has answered. Warn if it replaces a damaged one, with which it cannot be compared."""
        name = self._selection.name
        known = self._registry.references.get(name)
        damaged = [attempt.node for attempt, why in self._failures.items() if why is Failure.DAMAGED]
        if damaged and (known is None or known.copy is None):
            message = (
                "%s is damaged on %s and has never answered, so it now means the copy on %s, whose revision may differ"
            )
            logger.warning(message, name, damaged[0], reference.node)
        self._registry.references.put(name, reference)

    def _note_absent_reference(self) -> None:
        name, _, entry, *_ = self._selection
        if (reference := self._spreading.reference(name, entry, self._failures)) is not None:
            try:
                self._registry.require_present(name, reference.node)
            except MeshmoeError as error:
                self._bridge.note_failure(error)
                self._bridge.weigh_failure(_ABSENCE_WEIGHT)

    async def _select_again(self) -> bool:
        """Find the nodes that have the model now. Returns whether the mesh has switched its own model meanwhile.

        The model may have become the shared one, or a local one again, which its node announces a moment later.
        """
        name = self._selection.name
        has_switched = self._registry.is_unsettled or self._registry.mesh.model_name != self._mesh_name
        async with watching(self._request):
            if self._registry.is_unsettled:
                await self._registry.wait()
            deadline_s = trio.current_time() + (_RETURN_S_MAX if has_switched else 0.0)
            while True:
                try:
                    self._selection = await self._registry.select(name)
                    break
                except MeshmoeError as error:
                    if trio.current_time() >= deadline_s:
                        self._bridge.note_failure(error)  # It names the machine that is needed.
                        self._bridge.weigh_failure(_ABSENCE_WEIGHT)
                        break
                await trio.sleep(_POLL_S)
        self._mesh_name = self._registry.mesh.model_name
        return has_switched
