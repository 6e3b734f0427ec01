"""A text generation model as the API sees it, and the means to keep a request on one model while the mesh switches."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, nullcontext
from typing import Any, NamedTuple, cast

import trio

from meshmoe.chat.defaults import RequestDefaults
from meshmoe.core.errors import ExpertUnavailableError, MeshmoeError, NotReadyError
from meshmoe.engine.engine import Engine
from meshmoe.engine.generation import GenerationEvent, GenerationRequest
from meshmoe.engine.loaded_model import FINGERPRINT
from meshmoe.network.network import Network
from meshmoe.node.serving.requests import Serving
from meshmoe.node.serving.vision import VisionService
from meshmoe.node.worker import Worker
from meshmoe.sharing.weights.source import ModelSource
from meshmoe.state.phase import Phase
from meshmoe.state.settings import NodeSettings

_INTERRUPT_S = 5.0
"""How long interrupted requests may take to leave the engine."""


def switching_error() -> NotReadyError:
    """Return the error for a request that arrives, or is still running, when the mesh changes its model."""
    return NotReadyError("the mesh is switching its model: try again in a moment")


def leaving_error(node: str) -> NotReadyError:
    """Return the error for a request that arrives after its node has begun to leave."""
    return NotReadyError(f"node {node} is leaving the mesh: ask another node")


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
        with trio.move_on_after(_INTERRUPT_S):
            while self.generations:  # noqa: ASYNC110 - rare, and over in a moment
                await trio.sleep(0.01)


class _Assignable[T]:
    """A computed attribute that, unlike a property, can be assigned. The assigned value then takes its place."""

    def __init__(self, compute: Callable[[Any], T]) -> None:
        self._compute = compute
        self.__doc__ = compute.__doc__

    def __get__(self, instance: object, owner: type | None = None) -> T:
        return cast(T, self) if instance is None else self._compute(instance)


class _LocalWorker(NamedTuple):
    """The two parts of a `Worker` that a local model has too."""

    engine: Engine
    serving: Serving


class ServedModel:
    """A model that generates text, whether the mesh shares it or one node runs it alone.

    Properties that need the weights raise what `require_ready` does while the model is not loaded.

    Attributes:
        worker: Has the engine that runs the model; None while the model is not loaded.
        model_aliases: Other names under which it is listed.
        defaults: What is filled in where a request says nothing: the node's. A Modelfile is in the tokenizer.
        fingerprint: Identifies the version, the arithmetic and the rounding options, which determine an answer's bits.
        is_hashed: Whether its digest is known. See `meshmoe.node.local.first_use`.
    """

    worker: Worker | _LocalWorker | None = None
    model_aliases: Sequence[str] = ()
    defaults = RequestDefaults()
    fingerprint = FINGERPRINT
    is_hashed = True

    def __init__(self, name: str = "", engine: Engine | None = None, serving: Serving | None = None) -> None:
        """Wrap an engine and the `Serving` that runs requests on it. Without them, the model is not loaded."""
        self._name = name
        self._gate = RequestGate()
        if engine is not None and serving is not None:
            self.worker = _LocalWorker(engine, serving)

    @_Assignable
    def model_name(self) -> str:
        """The name under which the model is listed."""
        return self._name

    @property
    def tokenizer(self) -> Any:
        """The transformers tokenizer."""
        return self._loaded().engine.model.tokenizer

    @property
    def vision(self) -> VisionService | None:
        """The service that encodes images; None while the model is not loaded."""
        return self.worker.serving.vision if self.worker is not None else None

    @_Assignable
    def vocabulary_size(self) -> int:
        """The number of token ids, which is often padded beyond the tokenizer's."""
        return self._loaded().engine.model.vocabulary_size

    @_Assignable
    def context_tokens(self) -> int:
        """The most tokens of a prompt and its completion together.

        It falls only minutes after a machine has failed, so that nobody shortens a conversation for a passing fault.
        """
        engine = self._loaded().engine
        before = getattr(engine.backend, "tokens_max_before", 0)  # A program may have assigned a worker of its own.
        return max(usable_context(engine), min(engine.model.context_length, before))

    @property
    def context_is_limited(self) -> bool:
        """Whether the KV cache holds less than the model's own context."""
        return self.context_tokens < self._loaded().engine.model.context_length

    @_Assignable
    def sampling(self) -> Mapping[str, float]:
        """The sampling parameters that the model's files recommend."""
        return self._loaded().engine.model.sampling

    def require_ready(self) -> None:
        """Return if a request would be served now, without any wait for the model.

        Raises:
            CapacityError: The mesh cannot hold the model; the message says how many bytes are missing.
            ExpertUnavailableError: No running node has some weights; the message names the members that do.
            MeshmoeError: The model has been unloaded, or the node is starting, switching its model or leaving.
        """
        if (problem := self._problem()) is not None:
            raise problem

    def generate(self, request: GenerationRequest) -> AbstractAsyncContextManager[AsyncIterator[GenerationEvent]]:
        """Run a generation; leaving the context early cancels it everywhere. Raises what `require_ready` does."""
        self.require_ready()
        return self._generate(request, self._loaded().serving)

    def admit(self) -> None:
        """Make a switch that begins from now on wait for this request. Only a `PinnedModel` stands for a request."""

    def close(self) -> None:
        """Release the weights, even if a finished request still refers to this object. Its sizes stay readable."""
        if self.worker is not None:
            # Assigning stores the values, which cannot be computed without the worker.
            self.vocabulary_size = self.vocabulary_size
            self.context_tokens = self.context_tokens
            self.sampling = self.sampling
        self.worker = None

    def _problem(self) -> MeshmoeError | None:
        """Return the reason why a request cannot be served now, or None if it can."""
        return NotReadyError(f"{self.model_name} has been unloaded: try again") if self.worker is None else None

    def _loaded(self) -> Worker | _LocalWorker:
        if self.worker is None:
            raise self._problem() or switching_error()
        return self.worker

    @asynccontextmanager
    async def _generate(
        self, request: GenerationRequest, serving: Serving
    ) -> AsyncIterator[AsyncIterator[GenerationEvent]]:
        self.require_ready()
        if serving is not self._loaded().serving:  # the request was made for the previous model
            raise switching_error()
        self.admit()
        with trio.CancelScope() as scope:
            self._gate.generations.add(scope)
            try:
                async with serving.generate(request) as events:
                    yield events
            except ExpertUnavailableError:
                self.require_ready()  # Its error says which machine to start.
                raise
            finally:
                self._gate.generations.discard(scope)
        if scope.cancelled_caught:
            raise switching_error()


class MeshModel(ServedModel):
    """A node, as the holder of the mesh's model. `meshmoe.node.node` shows which attributes exist when."""

    settings: NodeSettings
    started_s: int
    network: Network | None = None
    model_source: ModelSource | None = None
    worker: Worker | None = None

    @property
    def phase(self) -> str:
        """What the node is doing; see `meshmoe.state.phase.Phase`."""
        return Phase.STARTING

    @_Assignable
    def model_name(self) -> str:
        """The name under which the model is listed; empty until the model is known."""
        return self.model_source.name if self.model_source is not None else ""

    @property
    def model_aliases(self) -> Sequence[str]:  # type: ignore[override]
        """The values of ``--served-model-name``."""
        return self.settings.served_model_names

    @property
    def defaults(self) -> RequestDefaults:  # type: ignore[override]
        """The node's defaults for requests."""
        return self.settings.defaults

    @property
    def fingerprint(self) -> str:  # type: ignore[override]
        """The fingerprint, with this node's rounding options."""
        return fingerprint_of(self.settings)

    @property
    def waits_for_mesh(self) -> bool:
        """Whether it has no files of the mesh's model, and no member has answered it."""
        return False

    def pinned(self) -> AbstractContextManager[ServedModel]:
        """Hold the mesh's current model for one request."""
        return nullcontext(self)


class PinnedModel(MeshModel):
    """One request's snapshot of the mesh's model, so that its tokenizer and its engine always belong together.

    A request that has not been admitted when the mesh switches gets a retryable error. One that has been admitted, at
    the latest by its first generation, may finish, including further generations.
    """

    def __init__(self, node: MeshModel, gate: RequestGate, problem: Callable[[], MeshmoeError | None]) -> None:
        """Pin a node's current model. ``problem`` returns why the node cannot serve, apart from a closed gate."""
        super().__init__()
        self.settings = node.settings
        self.started_s = node.started_s
        self.model_source = node.model_source
        self.worker = node.worker
        self._node = node
        self._gate = gate
        self._node_problem = problem

    def admit(self) -> None:
        """Make a switch that begins from now on wait for this request, even before it generates."""
        if self._gate.accepting:
            self._gate.requests.add(self)

    def release(self) -> None:
        """End the request, so that a switch no longer waits for it."""
        self._gate.requests.discard(self)

    def _problem(self) -> MeshmoeError | None:
        may_go_on = self.worker is self._node.worker and (self._gate.accepting or self in self._gate.requests)
        return self._node_problem() or (None if may_go_on else switching_error())


def fingerprint_of(settings: NodeSettings) -> str:
    """Return `ServedModel.fingerprint` for a model that is loaded with these options."""
    rounded = settings.weights, settings.kv_cache_type
    return "-".join([FINGERPRINT, *(word for word in rounded if word not in ("published", "auto"))])


def usable_context(engine: Engine) -> int:
    """Return the longest sequence that fits both the model's context and the engine's KV cache."""
    return min(engine.model.context_length, engine.backend.tokens_max)
