"""Spreads a burst of requests for a local model over the nodes that have the same model.

Each node announces a `ModelOffer` for the loaded models that a peer has too. A request goes only to a peer whose offer
has the identity of this node's own copy, so it never waits for a load. During a burst, the other peers are asked to
load the model for later requests.
"""

from __future__ import annotations

import copy
import logging
import math
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple, Protocol

import trio

from meshmoe.core.errors import MeshmoeError, NotReadyError, PeerError
from meshmoe.core.ids import NodeId
from meshmoe.gossip.messages import LocalModelInfo, ModelOffer
from meshmoe.node.cluster.network import Network
from meshmoe.node.cluster.peers import RATE_UNKNOWN_BYTES_PER_S
from meshmoe.node.local.assignments import Assignments, Copy, Prompt
from meshmoe.node.local.catalog import CatalogEntry
from meshmoe.node.local.forwarding import Forwarding
from meshmoe.node.local.identity import identity_of
from meshmoe.node.local.residency import Residency
from meshmoe.node.settings import NodeSettings
from meshmoe.node.worker import Worker
from meshmoe.transport.messages import ExpectedModel, RequestHead

logger = logging.getLogger(__name__)

PRELOAD_PATH = "preload"
"""The path of a forwarded request that only asks for its model to be loaded, and has no response."""

_INTERVAL_S = 0.25
"""The shortest interval between two announcements of the load."""

_PRELOAD_INTERVAL_S = 60.0
"""A peer is asked to load a model at most this often, because it may lack the memory."""

_AVOIDED_S = 30.0
"""How long a peer that has failed a request gets no further ones."""

_LOAD_BYTES_PER_S = 500e6
"""The assumed rate at which this node loads a model again."""


class _Registry(Protocol):
    """The part of `meshmoe.node.local.registry.ModelRegistry` that spreading uses."""

    residency: Residency | None
    forwarding: Forwarding | None

    def announce(self) -> None:
        """Publish this node's local models if they have changed."""


class _Host(Protocol):
    """The part of the node that spreading uses."""

    settings: NodeSettings
    phase: str
    network: Network | None
    worker: Worker | None


class Lender(NamedTuple):
    """A peer that is to answer a request in place of this node, and what its copy must be like."""

    node: NodeId
    expected: ExpectedModel


@dataclass
class _Model:
    """This node's state for one of its local models.

    Attributes:
        assignments: The running requests of this node's clients.
        identity: See `identity_of`. None until it is needed, and empty if the files could not be read.
        identifying: Held while the identity is computed.
        offer: The latest offer, which outlasts unloading.
        context_tokens: The context when the model was last loaded.
        avoided_s: For each peer that has failed, when it may be used again.
        preloaded_s: For each peer, when it was last asked to load the model.
    """

    assignments: Assignments = field(default_factory=Assignments)
    identity: str | None = None
    identifying: trio.Lock = field(default_factory=trio.Lock)
    offer: ModelOffer | None = None
    context_tokens: int = 0
    avoided_s: dict[NodeId, float] = field(default_factory=dict)
    preloaded_s: dict[NodeId, float] = field(default_factory=dict)


class Spreading:
    """Both ends of spreading: the node that the client talks to, and the peer that lends its copy."""

    def __init__(self, registry: _Registry, host: _Host, nursery: trio.Nursery) -> None:
        """Peers are asked to load models in ``nursery``."""
        self._registry = registry
        self._host = host
        self._nursery = nursery
        self._models: dict[CatalogEntry, _Model] = {}
        self._lent = Counter[CatalogEntry]()
        self._woken = trio.Event()

    def wake(self) -> None:
        """Have the offers updated soon."""
        self._woken.set()

    async def run(self) -> None:
        """Keep this node's offers current until cancelled."""
        while True:
            await self._woken.wait()
            self._woken = trio.Event()
            for entry in list(self._loaded()):
                if self._holders(entry):
                    await self.identity(entry)
            if any(one.identity for one in self._models.values()):
                self._registry.announce()
            await trio.sleep(_INTERVAL_S)

    async def identity(self, entry: CatalogEntry) -> str:
        """Return a model's `identity_of`, which is computed once. Empty if it has not been loaded or cannot be read."""
        state = self._model(entry)
        async with state.identifying:
            if state.identity is None and entry in self._loaded():
                state.identity = await self._identify(entry, _is_native(entry, self._loaded()[entry]))
        return state.identity or ""

    async def _identify(self, entry: CatalogEntry, is_native: bool) -> str:
        identify = partial(identity_of, entry, self._host.settings, is_native=is_native)
        try:
            return await trio.to_thread.run_sync(identify, abandon_on_cancel=True)
        except (MeshmoeError, OSError) as error:
            logger.warning("requests for %s cannot move to other nodes: %s", entry.name, error)
            return ""

    def offer(self, entry: CatalogEntry) -> ModelOffer | None:
        """Return the offer for a model. None unless it is loaded and identified, and this node knows its speed."""
        state = self._model(entry)
        model = self._loaded().get(entry)
        worker = self._host.worker
        if model is None or not state.identity or worker is None or not worker.rates.read_bytes_per_s:
            return None
        # The speeds are those measured with the mesh's model, on the device that computes this one.
        is_on_gpu = entry.kind == "generate" and model.worker.engine.backend.gpu is not None
        if worker.engine.backend.gpu is None or is_on_gpu:
            read_bytes_per_s = worker.rates.read_bytes_per_s
            rows_per_s = worker.rates.expert_rows_per_s
        else:
            read_bytes_per_s = worker.rates.memory_bytes_per_s
            rows_per_s = worker.rates.memory_rows_per_s
        if not read_bytes_per_s or not rows_per_s:
            return None
        # While the mesh's model computes, the two share the cores.
        slowdown = worker.rates.slowdown.factor * (2 if worker.engine.is_computing() else 1)
        size_bytes = entry.size_bytes * slowdown
        row_bytes_per_s = rows_per_s * worker.placement.model.mean_expert_bytes
        state.context_tokens = model.context_tokens if entry.kind == "generate" else 0
        state.offer = ModelOffer(
            identity=state.identity,
            step_ns=math.ceil(1e9 * size_bytes / read_bytes_per_s),
            token_ns=math.ceil(1e9 * size_bytes / row_bytes_per_s),
            requests=max(0, self._users(entry) - self._lent[entry]),
        )
        return state.offer

    # -- the node that the client talks to ---------------------------------------------------------------------------

    @contextmanager
    def assign(self, entry: CatalogEntry, prompt: Prompt, tokens_max: float) -> Iterator[Lender | None]:
        """Choose the node for a request, and count the request there during the block. Yields None for this node.

        Args:
            entry: This node's copy of the model.
            prompt: The request's work.
            tokens_max: An upper limit of its prompt and response together, which may be infinite.
        """
        state = self._model(entry)
        node = self._host.settings.node
        is_loaded = entry in self._loaded()
        own = self.offer(entry) or state.offer
        if not is_loaded and not state.assignments.running(node):
            state.assignments.forget(node)
        if state.assignments.running(node) or self._users(entry):
            self._preload(entry)
        if own is None:
            home = Copy(node, 0.0, 0.0)
            peers = []
        else:
            others = max(0, self._users(entry) - state.assignments.running(node))
            load_s = 0.0 if is_loaded else entry.size_bytes / _LOAD_BYTES_PER_S
            home = Copy(node, own.step_ns / 1e9, own.token_ns / 1e9, others, load_s)
            peers = self._equal_copies(entry, min(tokens_max, state.context_tokens), prompt.prefixes[-1][1])
        assignment = state.assignments.assign(prompt, home, peers, trio.current_time())
        expected = ExpectedModel(state.identity or "", state.context_tokens)
        try:
            yield None if assignment.node == node else Lender(assignment.node, expected)
        finally:
            state.assignments.finish(assignment)

    def avoid(self, entry: CatalogEntry, peer: NodeId) -> None:
        """Send no requests for a model to a peer for a while, because it has failed one."""
        state = self._model(entry)
        state.avoided_s[peer] = trio.current_time() + _AVOIDED_S
        state.assignments.forget(peer)

    def _equal_copies(self, entry: CatalogEntry, context_tokens: float, prompt_bytes: int) -> list[Copy]:
        """Return the peers' copies that would give the same answer to a request that needs this much context."""
        state = self._model(entry)
        copies = []
        for peer, info in self._holders(entry).items():
            offer = info.offer
            if offer is None or offer.identity != state.identity:
                state.assignments.forget(peer)
            elif info.context_tokens >= context_tokens and trio.current_time() >= state.avoided_s.get(peer, -math.inf):
                assert self._host.network is not None
                links = self._host.network.peers
                link_s = links.rtt_s(peer) + prompt_bytes / (links.rate_bytes_per_s(peer) or RATE_UNKNOWN_BYTES_PER_S)
                copies.append(Copy(peer, offer.step_ns / 1e9, offer.token_ns / 1e9, offer.requests, link_s))
        return copies

    def _preload(self, entry: CatalogEntry) -> None:
        asked_s = self._model(entry).preloaded_s
        now_s = trio.current_time()
        for peer, info in self._holders(entry).items():
            if not info.memory_bytes and now_s >= asked_s.get(peer, -math.inf) + _PRELOAD_INTERVAL_S:
                asked_s[peer] = now_s
                self._nursery.start_soon(self._ask_to_load, peer, entry.name)

    async def _ask_to_load(self, peer: NodeId, name: str) -> None:
        if (forwarding := self._registry.forwarding) is not None:
            with suppress(PeerError):
                async with forwarding.request(peer, RequestHead(PRELOAD_PATH, name, 0), b"") as read:
                    await read()

    # -- the node that lends its copy --------------------------------------------------------------------------------

    async def preload(self, entry: CatalogEntry) -> None:
        """Load a model for a peer's burst, unless models in use hold the memory. Raises `MeshmoeError`."""
        residency = self._registry.residency
        if residency is not None and self._host.phase == "serving":
            async with residency.use(entry, may_wait=False):
                pass

    @asynccontextmanager
    async def lend(self, entry: CatalogEntry, expected: ExpectedModel, *, may_load: bool = False) -> AsyncIterator[Any]:
        """Hold a model to stand in for another copy. Its context is cut to that one's, which decides where output ends.

        Raises:
            NotReadyError: It is not the expected model, or is not loaded and ``may_load`` is false.
            MeshmoeError: It does not fit or cannot be loaded.
        """
        residency = self._registry.residency
        refusal = NotReadyError(f"node {self._host.settings.node} has unloaded or replaced {entry.name}: try again")
        if residency is None or (residency.delays(entry) and not may_load):
            raise refusal
        self._lent[entry] += 1
        try:
            async with residency.use(entry) as model:
                if await self.identity(entry) != expected.identity:
                    raise refusal
                if entry.kind == "generate" and model.context_tokens > expected.context_tokens:
                    model = copy.copy(model)
                    model.context_tokens = expected.context_tokens
                yield model
        finally:
            self._lent[entry] -= 1

    # -- lookups -----------------------------------------------------------------------------------------------------

    def _model(self, entry: CatalogEntry) -> _Model:
        if entry not in self._models:
            loaded = self._loaded()
            self._models = {
                one: state for one, state in self._models.items() if one.name != entry.name or one in loaded
            }
            self._models[entry] = _Model()
        return self._models[entry]

    def _loaded(self) -> dict[CatalogEntry, Any]:
        slots = self._registry.residency.slots if self._registry.residency is not None else {}
        return {entry: slot.model for entry, slot in slots.items() if slot.state == "loaded"}

    def _users(self, entry: CatalogEntry) -> int:
        slot = self._registry.residency.slots.get(entry) if self._registry.residency is not None else None
        return 0 if slot is None else slot.users

    def _holders(self, entry: CatalogEntry) -> dict[NodeId, LocalModelInfo]:
        """Return the healthy peers that may have the same model, because its name and size are the same."""
        views = self._host.network.peers.serving() if self._host.network is not None else {}
        return {
            peer: info
            for peer, view in views.items()
            if view.info and view.info.state == "serving" and not view.suspect
            for info in view.models
            if (info.name, info.kind, info.size_bytes) == (entry.name, entry.kind, entry.size_bytes)
        }


def _is_native(entry: CatalogEntry, model: Any) -> bool:
    return entry.kind == "generate" and bool(model.worker.engine.model.native)
