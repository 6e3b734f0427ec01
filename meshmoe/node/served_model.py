"""A text generation model as the API sees it, and the means to keep a request on one model while the mesh switches."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, nullcontext
from typing import Any

import trio

from meshmoe.core.errors import MeshmoeError, NotReadyError
from meshmoe.engine.engine import Engine
from meshmoe.engine.generation import GenerationEvent, GenerationRequest
from meshmoe.engine.loaded_model import FINGERPRINT
from meshmoe.node.cluster.network import Network
from meshmoe.node.instance.serving import Serving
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
    """Tracks the requests that have begun to generate on one model.

    Attributes:
        accepting: Whether further requests may begin.
        requests: The pinned requests that were admitted and have not ended.
        generations: The cancel scopes of the running generations.
    """

    def __init__(self) -> None:
        self.accepting = True
        self.requests: set[object] = set()
        self.generations: set[trio.CancelScope] = set()

    @property
    def is_idle(self) -> bool:
        """Whether no request is running."""
        return not self.requests and not self.generations

    async def interrupt(self) -> None:
        """Make the running generations fail with a retryable error, and wait until they have left the engine."""
        self.requests.clear()
        for scope in self.generations:
            scope.cancel()
        with trio.move_on_after(INTERRUPT_S):
            while self.generations:  # noqa: ASYNC110 - rare, and over in a moment
                await trio.sleep(0.01)


class ServedModel:
    """A model that generates text, whether the mesh shares it or one node runs it alone.

    Properties that need the weights raise what `require_ready` does while the model is not loaded.

    Attributes:
        model_aliases: Other names under which it is listed.
        fingerprint: Identifies the version, the arithmetic and the rounding options, which determine an answer's bits.
    """

    model_aliases: Sequence[str] = ()
    fingerprint = FINGERPRINT

    def __init__(self, name: str, engine: Engine | None = None, serving: Serving | None = None) -> None:
        """Wrap an engine and the `Serving` that runs requests on it. Without them, the model is not loaded."""
        self._name, self._gate = name, RequestGate()
        self._parts = None if engine is None or serving is None else (engine, serving)

    @property
    def model_name(self) -> str:
        """The name under which the model is listed."""
        return self._name

    @property
    def tokenizer(self) -> Any:
        """The transformers tokenizer."""
        return self._loaded()[0].model.tokenizer

    @property
    def vision(self) -> VisionService | None:
        """The service that encodes images; None while the model is not loaded."""
        return self._parts[1].vision if self._parts is not None else None

    @property
    def vocabulary_size(self) -> int:
        """The number of token ids, which is often padded beyond the tokenizer's."""
        return self._loaded()[0].model.vocabulary_size

    @property
    def context_tokens(self) -> int:
        """The most tokens of a prompt and its completion together."""
        return usable_context(self._loaded()[0])

    @property
    def context_is_limited(self) -> bool:
        """Whether the KV cache holds less than the model's own context."""
        return self.context_tokens < self._loaded()[0].model.context_length

    @property
    def sampling(self) -> Mapping[str, float]:
        """The model's default sampling parameters."""
        return self._loaded()[0].model.sampling

    @property
    def unused_bytes(self) -> int:
        """The memory that its KV cache has reserved but not yet taken from the operating system."""
        return 0 if self._parts is None else unused_kv_bytes(self._parts[0])

    def require_ready(self) -> None:
        """Return if a request would be served now.

        Raises:
            CapacityError: The mesh cannot hold the model; the message says how many bytes are missing.
            MeshmoeError: The model has been unloaded, or the node is starting, switching its model or leaving.
        """
        if (problem := self._problem()) is not None:
            raise problem

    def generate(self, request: GenerationRequest) -> AbstractAsyncContextManager[AsyncIterator[GenerationEvent]]:
        """Run a generation; leaving the context early cancels it everywhere. Raises what `require_ready` does."""
        self.require_ready()
        return self._generate(request, self._gate)

    def close(self) -> None:
        """Release the weights, even if a finished request still refers to this object."""
        self._parts = None

    def _problem(self) -> MeshmoeError | None:
        """Return the reason why a request cannot be served now, or None if it can."""
        return NotReadyError(f"{self.model_name} has been unloaded: try again") if self._parts is None else None

    def _loaded(self) -> tuple[Engine, Serving]:
        if self._parts is None:
            raise self._problem() or switching_error()
        return self._parts

    @asynccontextmanager
    async def _generate(
        self, request: GenerationRequest, gate: RequestGate
    ) -> AsyncIterator[AsyncIterator[GenerationEvent]]:
        self.require_ready()
        if gate is not self._gate:  # the request was made for the previous model
            raise switching_error()
        with trio.CancelScope() as scope:
            gate.generations.add(scope)
            if isinstance(self, PinnedModel):
                gate.requests.add(self)
            try:
                async with self._loaded()[1].generate(request) as events:
                    yield events
            finally:
                gate.generations.discard(scope)
        if scope.cancelled_caught:
            raise switching_error()


class Host(ServedModel):
    """A node as its registry and its switch driver see it. `meshmoe.node.node` shows what exists when."""

    settings: NodeSettings
    started_s: int
    phase: str
    network: Network | None = None
    model_source: ModelSource | None = None
    worker: Worker | None = None

    def pinned(self) -> AbstractContextManager[ServedModel]:
        """Hold the mesh's current model for one request."""
        return nullcontext(self)


class PinnedModel(ServedModel):
    """One request's copy of the mesh's model, whose tokenizer and engine belong together whenever it uses them.

    A request that has not begun to generate when the mesh switches gets a retryable error. One that has begun may
    finish, including further generations.
    """

    def __init__(self, node: Host, gate: RequestGate, problem: Callable[[], MeshmoeError | None]) -> None:
        """Pin a node's current model. ``problem`` returns why the node cannot serve, apart from a closed gate."""
        super().__init__(node.model_name, *(node._parts or ()))
        self.model_aliases, self.fingerprint = node.model_aliases, node.fingerprint
        self.settings, self.started_s = node.settings, node.started_s
        self.model_source, self.worker = node.model_source, node.worker
        self._gate, self._node_problem = gate, problem

    def admit(self) -> None:
        """Make a switch that begins from now on wait for this request, even before it generates."""
        if self._gate.accepting:
            self._gate.requests.add(self)

    def release(self) -> None:
        """End the request, so that a switch no longer waits for it."""
        self._gate.requests.discard(self)

    def _problem(self) -> MeshmoeError | None:
        is_admitted = self._parts is not None and (self._gate.accepting or self in self._gate.requests)
        return self._node_problem() or (None if is_admitted else switching_error())


def usable_context(engine: Engine) -> int:
    """Return the longest sequence that fits both the model's context and the engine's KV cache."""
    return min(engine.model.context_length, engine.backend.tokens_max)


def unused_kv_bytes(engine: Engine) -> int:
    """Return the RAM that an engine's KV cache may still take."""
    return 0 if engine.backend.gpu is not None else engine.backend.blocks.free_bytes
