"""A loaded model that generates text, as the API sees it."""

from __future__ import annotations

import copy
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

import trio

from meshmoe.core.errors import ExpertUnavailableError, MeshmoeError, NotReadyError
from meshmoe.engine.engine import Engine
from meshmoe.engine.generation import GenerationEvent, GenerationRequest
from meshmoe.engine.loaded_model import FINGERPRINT
from meshmoe.engine.runtime.thread import ComputeError
from meshmoe.node.serving.requests import Serving
from meshmoe.node.serving.vision import VisionService
from meshmoe.state.settings import NodeSettings

_INTERRUPT_S = 5.0
"""How long interrupted requests may take to leave the engine."""


def switching_error() -> NotReadyError:
    """Return the error for a request that arrives, or is still running, when the mesh changes its model."""
    return NotReadyError("the mesh is switching its model: try again in a moment")


def leaving_error(node: str) -> NotReadyError:
    """Return the error for a request that arrives after its node has begun to leave."""
    return NotReadyError(f"node {node} is leaving the mesh: ask another node")


class ServedModel:
    """One load of a model, whether the mesh shares it or one node runs it alone.

    Its tokenizer and its engine always belong together. After `close`, the properties that need the weights raise what
    `require_ready` does.

    Attributes:
        model_name: The name under which it is listed.
        fingerprint: Identifies the version, the arithmetic and the rounding options, which determine an answer's bits.
        vocabulary_size: The number of token ids, which is often padded beyond the tokenizer's.
        sampling: The sampling parameters that the model's files recommend.
        is_hashed: Whether its digest is known. See `meshmoe.node.local.first_use`.
        problem: Returns why it cannot serve although it is loaded, or None if it can.
        is_lending: Returns whether a KV cache of it has given way to another model, on any node.
    """

    def __init__(self, name: str, engine: Engine, serving: Serving, settings: NodeSettings) -> None:
        """Wrap an engine and the `Serving` that runs requests on it."""
        rounded = settings.weights, settings.kv_cache_type
        self.model_name = name
        self.fingerprint = "-".join([FINGERPRINT, *(word for word in rounded if word not in ("published", "auto"))])
        self.vocabulary_size = engine.model.vocabulary_size
        self.sampling: Mapping[str, float] = engine.model.sampling
        self.is_hashed = True
        self.problem: Callable[[], MeshmoeError | None] = lambda: None
        self.is_lending: Callable[[], bool] = lambda: False
        self._parts: tuple[Engine, Serving] | None = engine, serving
        self._own_context_tokens = engine.model.context_length
        self._tokens_max = engine.model.context_length
        self._generations: dict[trio.CancelScope, trio.Event] = {}

    @property
    def is_loaded(self) -> bool:
        """Whether it has not been closed."""
        return self._parts is not None

    @property
    def engine(self) -> Engine:
        """Computes it."""
        return self._loaded()[0]

    @property
    def serving(self) -> Serving:
        """Runs its requests."""
        return self._loaded()[1]

    @property
    def tokenizer(self) -> Any:
        """The transformers tokenizer."""
        return self.engine.model.tokenizer

    @property
    def vision(self) -> VisionService | None:
        """The service that encodes images; None once the model has been closed."""
        return None if self._parts is None else self.serving.vision

    @property
    def context_tokens(self) -> int:
        """The most tokens of a prompt and its completion together.

        It falls only minutes after a machine has failed, so that nobody shortens a conversation for a passing fault.
        """
        if self._parts is None:
            return self._tokens_max
        backend = self.engine.backend
        return min(self._tokens_max, max(backend.tokens_max, 0 if self.is_lending() else backend.tokens_max_before))

    @property
    def context_is_limited(self) -> bool:
        """Whether the KV cache holds less than the model's own context."""
        return self.context_tokens < self._own_context_tokens

    def limited_to(self, context_tokens: int) -> ServedModel:
        """Return the same model with at most this context, for one request."""
        limited = copy.copy(self)
        limited._tokens_max = min(self._tokens_max, context_tokens)
        return limited

    def require_ready(self) -> None:
        """Return if a request would be served now.

        Raises:
            CapacityError: The mesh cannot hold the model; the message says how many bytes are missing.
            ExpertUnavailableError: No running node has some weights; the message names the members that do.
            MeshmoeError: The model has been unloaded, or the mesh is still loading it.
        """
        self._loaded()
        if (problem := self.problem()) is not None:
            raise problem

    def generate(self, request: GenerationRequest) -> AbstractAsyncContextManager[AsyncIterator[GenerationEvent]]:
        """Run a generation; leaving the context early cancels it everywhere. Raises what `require_ready` does."""
        self.require_ready()
        return self._generate(request)

    async def interrupt(self) -> None:
        """Close it, make the running generations fail with a retryable error, and wait until they have ended."""
        self.close()
        for scope in self._generations:
            scope.cancel()
        with trio.move_on_after(_INTERRUPT_S):
            for ended in list(self._generations.values()):
                await ended.wait()

    def close(self) -> None:
        """Release the weights, even if a finished request still refers to this object. Its sizes stay readable."""
        self._tokens_max = self.context_tokens
        self._parts = None
        self.problem = lambda: None

    def _loaded(self) -> tuple[Engine, Serving]:
        if self._parts is None:
            raise NotReadyError(f"{self.model_name} has been unloaded: try again")
        return self._parts

    @asynccontextmanager
    async def _generate(self, request: GenerationRequest) -> AsyncIterator[AsyncIterator[GenerationEvent]]:
        self.require_ready()
        with trio.CancelScope() as scope:
            self._generations[scope] = trio.Event()
            try:
                async with self.serving.generate(request) as events:
                    yield events
            except ExpertUnavailableError:
                self.require_ready()  # Its error says which machine to start.
                raise
            except ComputeError as error:
                raise ComputeError(f"{self.model_name} has failed or stopped on this node: try again") from error
            finally:
                self._generations.pop(scope).set()
        if scope.cancelled_caught:
            raise switching_error()


def usable_context(engine: Engine) -> int:
    """Return the longest sequence that fits both the model's context and the engine's KV cache."""
    return min(engine.model.context_length, engine.backend.tokens_max)
