"""Keeps what `meshmoe.node.local.ranking` needs to know about the copies of local models, and lends this node's.

Each node announces a `ModelOffer` for the loaded models that a peer has too. A burst is spread only over copies with
an offer, so no request waits for a load. Meanwhile, the other peers are asked to load the model for later requests.
"""

from __future__ import annotations

import logging
import math
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

import trio
from msgspec.structs import replace

from meshmoe.core.errors import NotReadyError, PeerError
from meshmoe.core.ids import NodeId
from meshmoe.mesh.gossip.values import LocalModelInfo, ModelOffer
from meshmoe.mesh.table.events import Request
from meshmoe.model.kinds import ModelKind
from meshmoe.network.peers import RATE_UNKNOWN_BYTES_PER_S
from meshmoe.node.local.assignments import Assignments, Copy, Prompt
from meshmoe.node.local.catalog import CatalogEntry, Weights
from meshmoe.node.local.directory import Host
from meshmoe.node.local.forwarding import Forwarding
from meshmoe.node.local.identity import identity_of, revision_of
from meshmoe.node.local.ranking import Attempt, Failure, Failures, Holder, Reference, rank
from meshmoe.node.local.references import References
from meshmoe.node.table.driver import TableDriver
from meshmoe.transport.messages import CONTEXT_UNKNOWN, ExpectedModel, RequestHead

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

    table: TableDriver
    forwarding: Forwarding | None
    references: References

    def announce(self) -> None:
        """Publish this node's local models if they have changed."""

    def in_use(self) -> list[CatalogEntry]:
        """List the local models that have been asked for since their weights were loaded."""


class CannotStandInError(NotReadyError):
    """This node's copy of a model does not meet the terms of a request."""

    def __init__(self, message: str, failure: Failure) -> None:
        super().__init__(message)
        self.failure = failure


@dataclass
class _Model:
    """What this node knows about its own copy of a model.

    Attributes:
        revision: See `revision_of`. None until it is needed, and empty if the files could not be read.
        identity: See `identity_of`. Until the model has been loaded, it assumes the native backend where possible.
        was_loaded: Whether it has been identified while it was loaded.
        identifying: Held while those are computed.
        offer: The latest offer, which outlasts unloading.
        context_tokens: The context when the model was last loaded; 0 if it generates no text.
    """

    revision: str | None = None
    identity: str = ""
    was_loaded: bool = False
    identifying: trio.Lock = field(default_factory=trio.Lock)
    offer: ModelOffer | None = None
    context_tokens: int = CONTEXT_UNKNOWN


@dataclass
class _Traffic:
    """The requests of this node's clients for one name.

    Attributes:
        assignments: Those that are running.
        avoided_s: For each peer that has failed, when it is trusted again.
        preloaded_s: For each peer, when it was last asked to load the model.
    """

    assignments: Assignments = field(default_factory=Assignments)
    avoided_s: dict[NodeId, float] = field(default_factory=dict)
    preloaded_s: dict[NodeId, float] = field(default_factory=dict)


class Spreading:
    """Both ends of spreading: the node that the client talks to, and the peer that lends its copy."""

    def __init__(self, registry: _Registry, host: Host, nursery: trio.Nursery) -> None:
        """Peers are asked to load models in ``nursery``."""
        self._registry = registry
        self._host = host
        self._nursery = nursery
        self._models: dict[CatalogEntry, _Model] = {}
        self._traffic = defaultdict[str, _Traffic](_Traffic)
        self._lent = Counter[Weights]()
        self._woken = trio.Event()

    def wake(self) -> None:
        """Have the offers updated soon."""
        self._woken.set()

    async def run(self) -> None:
        """Keep this node's offers and references current until cancelled."""
        while True:
            await self._woken.wait()
            self._woken = trio.Event()
            for entry in self._registry.in_use():
                model = self._loaded(entry)
                if model is not None and (entry.kind != "generate" or model.is_hashed):  # or it is being hashed
                    await self.identity(entry)
            if any(one.identity for one in self._models.values()):
                self._registry.announce()
            await self._registry.references.save()
            await trio.sleep(_INTERVAL_S)

    async def identity(self, entry: CatalogEntry) -> str:
        """Return a model's `identity_of`. Empty if it has not been loaded or cannot be read."""
        own = await self.describe(entry)
        return own.identity if own is not None and self._model(entry).was_loaded else ""

    async def describe(self, entry: CatalogEntry) -> ExpectedModel | None:
        """Describe this node's copy, which may take one reading of its weights. Returns None if they cannot be read."""
        state = self._model(entry)
        async with state.identifying:
            model = self._loaded(entry)
            if state.revision is None or (model is not None and not state.was_loaded):
                is_native = entry.kind == "generate" and (model is None or bool(model.engine.model.native))
                await self._identify(entry, state, is_native)
                state.was_loaded = model is not None
        own = self.known_copy(entry)
        if own is not None and self._loaded(entry) is not None:
            self._registry.references.put(entry.name, Reference(self._host.settings.node, own))
        return own

    def known_copy(self, entry: CatalogEntry) -> ExpectedModel | None:
        """Return what `describe` has found, with the latest context."""
        state = self._model(entry)
        if entry.kind != "generate":
            state.context_tokens = 0
        elif (model := self._loaded(entry)) is not None:
            state.context_tokens = model.context_tokens
        return ExpectedModel(state.identity, state.context_tokens, state.revision) if state.revision else None

    async def _identify(self, entry: CatalogEntry, state: _Model, is_native: bool) -> None:
        settings = self._host.settings
        try:
            reading = partial(revision_of, entry, settings)
            revision = state.revision or await trio.to_thread.run_sync(reading, abandon_on_cancel=True)
            identify = partial(identity_of, entry, settings, is_native=is_native, revision=revision)
            state.identity = await trio.to_thread.run_sync(identify, abandon_on_cancel=True)
            state.revision = revision
        except Exception as error:  # no file, however damaged, may stop the node
            logger.warning("this node's copy of %s cannot be compared with others: %s", entry.name, error)
            state.revision = ""

    def offer(self, entry: CatalogEntry) -> ModelOffer | None:
        """Return the offer for a model. None unless it is loaded and identified, and a peer may have it too."""
        state = self._model(entry)
        model = self._loaded(entry)
        worker = self._host.worker
        if model is None or not state.was_loaded or not state.identity or not self._alike(entry):
            return None
        if worker is None or not worker.rates.read_bytes_per_s:
            return None
        # The speeds are those measured with the mesh's model, on the device that computes this one.
        is_on_gpu = entry.kind == "generate" and model.engine.backend.gpu is not None
        if worker.engine.backend.gpu is None or is_on_gpu:
            read_bytes_per_s = worker.rates.read_bytes_per_s
            rows_per_s = worker.rates.expert_rows_per_s
        else:
            read_bytes_per_s = worker.rates.memory_bytes_per_s
            rows_per_s = worker.rates.memory_rows_per_s
        if not read_bytes_per_s or not rows_per_s:
            return None
        # While the mesh's model computes, the two share the cores.
        slowdown = worker.rates.slowdown * (2 if worker.engine.is_computing() else 1)
        size_bytes = entry.weights.size_bytes * slowdown
        row_bytes_per_s = rows_per_s * worker.placement.model.mean_expert_bytes
        state.offer = ModelOffer(
            identity=state.identity,
            step_ns=math.ceil(1e9 * size_bytes / read_bytes_per_s),
            token_ns=math.ceil(1e9 * size_bytes / row_bytes_per_s),
            requests=max(0, self._users(entry) - self._lent[entry.weights]),
        )
        return state.offer

    # -- the node that the client talks to ---------------------------------------------------------------------------

    def attempts(
        self,
        name: str,
        kind: ModelKind,
        entry: CatalogEntry | None,
        failures: Failures,
        *,
        prompt: Prompt,
        tokens_max: float | None,
        begun_on: ExpectedModel | None = None,
    ) -> list[tuple[Attempt, Holder]]:
        """Have the holders of a model ranked for a request. ``entry`` is this node's copy; see `rank` for the rest."""
        holders = {holder.node: holder for holder in self._holders(name, kind, entry, prompt)}
        assignments = self._traffic[name].assignments
        for holder in holders.values():
            is_loaded = self._loaded(entry) is not None if holder.is_own else holder.offer is not None
            if not is_loaded and not holder.running:
                assignments.forget(holder.node)

        def choose(home: Holder, equal: Sequence[Holder]) -> NodeId:
            copies = [_timed(holder) for holder in equal]
            # The reference's offer counts this node's requests too, and a stand-in's leaves them out.
            first = _timed(home)._replace(others=max(0, _timed(home).others - home.running))
            return assignments.choose(prompt, first, copies, trio.current_time())

        reference = self.reference(name, entry, failures)
        if tokens_max is not None and reference is not None and reference.node in holders:
            self._preload(name, holders[reference.node], entry)
        ranked = rank(
            list(holders.values()), reference, failures, tokens_max=tokens_max, choose=choose, begun_on=begun_on
        )
        return [(attempt, holders[attempt.node]) for attempt in ranked]

    def reference(self, name: str, entry: CatalogEntry | None, failures: Failures) -> Reference | None:
        """Return the copy that defines a name: this node's, or if that is missing or damaged, the last to answer."""
        node = self._host.settings.node
        remembered = self._registry.references.get(name)
        if entry is None:
            return remembered
        is_damaged = any(attempt.node == node and why is Failure.DAMAGED for attempt, why in failures.items())
        if is_damaged or self._model(entry).revision == "":
            is_tried = any(attempt.node == node for attempt in failures)
            return (remembered if is_tried else None) or Reference(node)
        return Reference(node, self.known_copy(entry))

    @contextmanager
    def running(self, name: str, prompt: Prompt, holder: Holder) -> Iterator[None]:
        """Count a request as running at a node for the duration of the block."""
        assignments = self._traffic[name].assignments
        assignment = assignments.assign(prompt, _timed(holder), trio.current_time())
        try:
            yield
        finally:
            assignments.finish(assignment)

    def distrust(self, name: str, peer: NodeId) -> None:
        """Spread no requests for a model to a peer for a while, because it has failed one."""
        traffic = self._traffic[name]
        traffic.avoided_s[peer] = trio.current_time() + _AVOIDED_S
        traffic.assignments.forget(peer)

    def _holders(self, name: str, kind: ModelKind, entry: CatalogEntry | None, prompt: Prompt) -> list[Holder]:
        """Describe the nodes that have a model: this one first, and then the members in the order of their joining."""
        holders = [] if entry is None else [self._own_holder(entry)]
        if (network := self._host.network) is None:
            return holders
        links = network.peers
        traffic = self._traffic[name]
        serving = self._serving(name)
        away = {record.node: record.models or {} for record in links.roster.unavailable(network.gossip.view.nodes)}
        for peer in dict.fromkeys([*links.roster.records, *serving]):
            if peer in serving and (info := serving[peer]).kind == kind:
                is_avoided = trio.current_time() < traffic.avoided_s.get(peer, -math.inf)
                rate_bytes_per_s = links.rate_bytes_per_s(peer) or RATE_UNKNOWN_BYTES_PER_S
                holder = Holder(
                    peer,
                    is_trusted=not is_avoided and not network.gossip.view.nodes[peer].suspect,
                    size_bytes=info.size_bytes,
                    context_tokens=info.context_tokens if kind == "generate" else 0,
                    offer=info.offer,
                    delay_s=links.rtt_s(peer) + prompt.prefixes[-1][1] / rate_bytes_per_s,
                    running=traffic.assignments.running(peer),
                )
                holders.append(holder)
            elif away.get(peer, {}).get(name) == kind:
                holders.append(Holder(peer, is_present=False))
        return holders

    def _own_holder(self, entry: CatalogEntry) -> Holder:
        node = self._host.settings.node
        offer = self.offer(entry) or self._model(entry).offer
        own = self.known_copy(entry)
        return Holder(
            node,
            is_own=True,
            size_bytes=entry.weights.size_bytes,
            context_tokens=0 if own is None else own.context_tokens,
            offer=None if offer is None else replace(offer, requests=self._users(entry)),
            delay_s=0.0 if self._loaded(entry) is not None else entry.weights.size_bytes / _LOAD_BYTES_PER_S,
            running=self._traffic[entry.name].assignments.running(node),
        )

    def _preload(self, name: str, home: Holder, entry: CatalogEntry | None) -> None:
        """If the reference is busy, ask the peers that may have its weights to load them."""
        if not home.running and not (entry is not None and self._users(entry)):
            return
        asked_s = self._traffic[name].preloaded_s
        now_s = trio.current_time()
        for peer, info in self._serving(name).items():
            is_due = now_s >= asked_s.get(peer, -math.inf) + _PRELOAD_INTERVAL_S
            if is_due and peer != home.node and info.size_bytes == home.size_bytes and not info.context_tokens:
                asked_s[peer] = now_s
                self._nursery.start_soon(self._ask_to_load, peer, name)

    async def _ask_to_load(self, peer: NodeId, name: str) -> None:
        if (forwarding := self._registry.forwarding) is not None:
            with suppress(PeerError):
                async with forwarding.request(peer, RequestHead(PRELOAD_PATH, name, 0), b"") as read:
                    await read()

    # -- the node that lends its copy --------------------------------------------------------------------------------

    async def preload(self, entry: CatalogEntry) -> None:
        """Load a model for a peer's burst, unless models in use hold the memory. Raises `MeshmoeError`."""
        if self._host.phase != "leaving":
            async with self._registry.table.use(Request(entry.weights, may_wait=False)):
                pass

    async def require_revision(self, entry: CatalogEntry, expected: ExpectedModel) -> None:
        """Raise `CannotStandInError` if a model has other files than the expected copy. It loads nothing."""
        if expected.revision:
            own = await self.describe(entry)
            if own is None or own.revision != expected.revision:
                raise self._refusal(f"has another revision of {entry.name}", Failure.OTHER_COPY)

    @asynccontextmanager
    async def lend(
        self,
        entry: CatalogEntry,
        request: Request,
        expected: ExpectedModel,
        *,
        may_load: bool = False,
        context_tokens_min: int = 0,
        keep_alive_s: float | None = None,
    ) -> AsyncIterator[Any]:
        """Hold a model to stand in for another copy. Its context is cut to that one's, which decides where output ends.

        Raises:
            CannotStandInError: It is not the expected model, is not loaded and ``may_load`` is false, or has less
                context than both the model and ``context_tokens_min``.
            MeshmoeError: It does not fit or cannot be loaded.
        """
        table = self._registry.table
        if table.machine.delays(entry.weights) and not may_load:
            raise self._refusal(f"has unloaded {entry.name}", Failure.BUSY)
        await self.require_revision(entry, expected)
        self._lent[entry.weights] += 1
        try:
            async with table.use(request, keep_alive_s) as model:
                if (expected.identity or not expected.revision) and await self.identity(entry) != expected.identity:
                    raise self._refusal(f"computes {entry.name} with other files or bits", Failure.OTHER_COPY)
                if entry.kind == "generate" and model.context_tokens < context_tokens_min and model.context_is_limited:
                    raise self._refusal(f"has a shorter context for {entry.name}", Failure.SHORT_CONTEXT)
                if entry.kind == "generate" and model.context_tokens > expected.context_tokens:
                    model = model.limited_to(expected.context_tokens)
                yield model
        finally:
            self._lent[entry.weights] -= 1

    def _refusal(self, what: str, failure: Failure) -> CannotStandInError:
        return CannotStandInError(f"node {self._host.settings.node} {what}: try again", failure)

    # -- lookups -----------------------------------------------------------------------------------------------------

    def _model(self, entry: CatalogEntry) -> _Model:
        if entry not in self._models:
            used = self._registry.in_use()
            self._models = {one: state for one, state in self._models.items() if one.name != entry.name or one in used}
            self._models[entry] = _Model()
        return self._models[entry]

    def _loaded(self, entry: CatalogEntry | None) -> Any:
        return None if entry is None else self._registry.table.loaded.get(entry.weights)

    def _users(self, entry: CatalogEntry) -> int:
        return self._registry.table.requests(entry.weights)

    def _serving(self, name: str) -> dict[NodeId, LocalModelInfo]:
        """Return the serving peers that have a model of this name."""
        views = self._host.network.peers.serving() if self._host.network is not None else {}
        return {
            peer: info
            for peer, view in views.items()
            if view.takes_requests
            for info in view.models
            if info.name == name
        }

    def _alike(self, entry: CatalogEntry) -> bool:
        """Return whether a peer may have the same model, because its name and size are the same."""
        return any(info.size_bytes == entry.weights.size_bytes for info in self._serving(entry.name).values())


def _timed(holder: Holder) -> Copy:
    if (offer := holder.offer) is None:
        return Copy(holder.node, 0.0, 0.0)
    return Copy(holder.node, offer.step_ns / 1e9, offer.token_ns / 1e9, offer.requests, holder.delay_s)
