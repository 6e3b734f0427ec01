"""The mesh's model as the API sees it, and the means to keep each request on one model while the mesh switches."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

import trio

from meshmoe.core.errors import MeshmoeError, NotReadyError
from meshmoe.engine.generation import GenerationEvent, GenerationRequest
from meshmoe.engine.loaded_model import FINGERPRINT
from meshmoe.node.instance.vision import VisionService
from meshmoe.node.instance.worker import Worker
from meshmoe.node.model_source import ModelSource
from meshmoe.node.settings import NodeSettings

INTERRUPT_S = 5.0
"""How long interrupted requests may take to leave the engine."""


def switching_error() -> NotReadyError:
    """Return the error for a request that arrives, or is still running, when the mesh changes its model."""
    return NotReadyError("the mesh is switching its model: try again in a moment")


class RequestGate:
    """Tracks the requests that have begun to generate on the mesh's model.

    Attributes:
        accepting: Whether further requests may begin.
        requests: Those that have begun and not ended.
        generations: The cancel scopes of their running generations.
    """

    def __init__(self) -> None:
        self.accepting = True
        self.requests: set[object] = set()
        self.generations: set[trio.CancelScope] = set()

    @property
    def is_idle(self) -> bool:
        """Whether no request is running."""
        return not self.requests

    async def interrupt(self) -> None:
        """Make the running generations fail with a retryable error, and wait until they have left the engine."""
        self.requests.clear()
        for scope in self.generations:
            scope.cancel()
        with trio.move_on_after(INTERRUPT_S):
            while self.generations:  # noqa: ASYNC110 - rare, and over in a moment
                await trio.sleep(0.01)


class MeshModel:
    """The properties of the mesh's model. On a `Node` they follow every switch, and on a `PinnedModel` they do not.

    Attributes:
        settings: The node's settings.
        started_s: The node's start time, in seconds since 1970.
        model_source: The source of the weights; None until the model is known.
        worker: The engine, custody and placement; None until the model is loaded.
    """

    settings: NodeSettings
    started_s: int
    model_source: ModelSource | None
    worker: Worker | None

    def _problem(self) -> MeshmoeError | None:
        """Return the reason why a request cannot be served now, or None if it can."""
        raise NotImplementedError

    def _ready_worker(self) -> Worker:
        if self.worker is None:
            raise self._problem() or switching_error()
        return self.worker

    @property
    def model_name(self) -> str:
        """The name under which the model is listed."""
        return self.model_source.name if self.model_source is not None else ""

    @property
    def fingerprint(self) -> str:
        """Identifies the version, the arithmetic and the rounding options, which determine the bits of an answer."""
        rounded = self.settings.weights, self.settings.kv_cache_type
        return "-".join([FINGERPRINT, *(word for word in rounded if word not in ("published", "auto"))])

    @property
    def model_aliases(self) -> Sequence[str]:
        """Other names under which the model is served."""
        return self.settings.served_model_names

    @property
    def tokenizer(self) -> Any:
        """The transformers tokenizer; raises while the model is not loaded."""
        return self._ready_worker().model.tokenizer

    @property
    def vision(self) -> VisionService | None:
        """The service that encodes images; None while the model is not loaded."""
        return self.worker.serving.vision if self.worker is not None else None

    @property
    def vocabulary_size(self) -> int:
        """Token ids of the model, often padded beyond the tokenizer's; raises while the model is not loaded."""
        return self._ready_worker().model.vocabulary_size

    @property
    def context_tokens(self) -> int:
        """Longest sequence of the model; raises while the model is not loaded."""
        return self._ready_worker().model.context_length

    @property
    def sampling(self) -> Mapping[str, float]:
        """The model's default sampling parameters; raises while the model is not loaded."""
        return self._ready_worker().model.sampling

    def require_ready(self) -> None:
        """Return if a request would be served now.

        Raises:
            CapacityError: The mesh cannot hold the model; the message says how many bytes are missing.
            MeshmoeError: The node is starting, switching its model or leaving.
        """
        problem = self._problem()
        if problem is not None:
            raise problem


class PinnedModel(MeshModel):
    """One request's model. Its tokenizer and its engine belong together, whenever the request uses them.

    A request that has not begun to generate when the mesh switches gets a retryable error. One that has begun may
    finish, including further generations.
    """

    def __init__(self, node: MeshModel, gate: RequestGate, problem: Callable[[], MeshmoeError | None]) -> None:
        """Pin a node's current model. ``problem`` returns why the node cannot serve, apart from a closed gate."""
        self.settings, self.started_s = node.settings, node.started_s
        self.model_source, self.worker = node.model_source, node.worker
        self._node, self._gate, self._node_problem = node, gate, problem

    def release(self) -> None:
        """End the request, so that a switch no longer waits for it."""
        self._gate.requests.discard(self)

    def _problem(self) -> MeshmoeError | None:
        problem = self._node_problem()
        is_admitted = self._gate.accepting or self in self._gate.requests
        if problem is None and not (is_admitted and self.worker is self._node.worker):
            return switching_error()
        return problem

    def generate(self, request: GenerationRequest) -> AbstractAsyncContextManager[AsyncIterator[GenerationEvent]]:
        """Run a generation; leaving the context early cancels it everywhere. Raises what `require_ready` does."""
        self.require_ready()
        return self._generate(request)

    @asynccontextmanager
    async def _generate(self, request: GenerationRequest) -> AsyncIterator[AsyncIterator[GenerationEvent]]:
        self.require_ready()
        self._gate.requests.add(self)
        with trio.CancelScope() as scope:
            self._gate.generations.add(scope)
            try:
                async with self._ready_worker().serving.generate(request) as events:
                    yield events
            finally:
                self._gate.generations.discard(scope)
        if scope.cancelled_caught:
            raise switching_error()
