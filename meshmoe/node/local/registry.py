"""Holds a node's models for requests, its own and its peers', and announces the local ones."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Any

import msgspec
import trio

from meshmoe.core.errors import MeshmoeError, NotReadyError
from meshmoe.core.ids import NodeId
from meshmoe.loading.source import ModelSource
from meshmoe.mesh.gossip.values import LocalModelInfo, LocalModels
from meshmoe.mesh.table.events import Request, SharedModel
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.network.network import Network
from meshmoe.node.local.cards import Cards
from meshmoe.node.local.catalog import Catalog, CatalogEntry
from meshmoe.node.local.copying import FILES_PATH, FileServer
from meshmoe.node.local.directory import Host, Selection
from meshmoe.node.local.forwarding import Forwarding, Handler, Output, Write
from meshmoe.node.local.loading import ModelCard, card_of, open_local_model, read_card
from meshmoe.node.local.ranking import Attempt
from meshmoe.node.local.references import References
from meshmoe.node.local.selecting import ModelSelector
from meshmoe.node.local.spreading import PRELOAD_PATH, Spreading
from meshmoe.node.local.usage import read_usage
from meshmoe.node.served_model import leaving_error, switching_error
from meshmoe.node.serving.accepted import AcceptedRequests
from meshmoe.node.serving.request_memory import RequestMemory
from meshmoe.node.table.runner import Runner
from meshmoe.node.table.shared import SharedDriver, key_of
from meshmoe.state.paths import REFERENCES_FILE
from meshmoe.status.schema import LocalModelStatus
from meshmoe.transport.messages import Patience, RequestHead


class ModelRegistry(ModelSelector):
    """The models that a node answers for, as the API sees them. Its base classes list them and find one by name.

    Attributes:
        spreading: Shares bursts with the peers that have the same model; None until `run` has started.
        forwarding: Exchanges requests with peers; None until `connect` is called.
        handler: Answers the requests that peers forward. The API sets it.
        accepted: The requests for any model that run or wait.
        request_memory: Grants the memory for their bodies.
        changing: Held while a request creates or deletes a model.
    """

    def __init__(self, host: Host, mesh: SharedDriver) -> None:
        super().__init__(host, mesh)
        self.accepted = AcceptedRequests()
        self.request_memory = RequestMemory(
            lambda: sum(one.account.usage().promised_bytes for one in self.table.runners.values() if one.model)
        )
        self.table.request_bytes = self.request_memory.large_bytes
        self.changing = trio.Lock()
        self.table.on_change = self.announce
        self.spreading: Spreading | None = None
        self.forwarding: Forwarding | None = None
        self.handler: Handler | None = None
        self._cards = Cards()
        self._files = FileServer()
        self._used: dict[CatalogEntry, None] = {}

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Host this node's local models until cancelled. They stay loaded while the mesh switches its model."""
        settings = self.host.settings
        self._listing.catalog = Catalog.of_node(settings)
        self.references = await trio.to_thread.run_sync(References, settings.state_dir / REFERENCES_FILE)
        self._usage = await trio.to_thread.run_sync(read_usage, settings.state_dir)
        self._listing.catalog.added = self._usage.paths
        async with trio.open_nursery() as nursery:
            await nursery.start(self.table.run, self._open)
            self.spreading = Spreading(self, self.host, nursery)
            self.table.on_use = self.spreading.wake
            self.references.on_change = self.spreading.wake
            nursery.start_soon(self.spreading.run)
            await nursery.start(self._listing.run)
            task_status.started()

    def connect(self, network: Network, nursery: trio.Nursery) -> None:
        """Exchange requests with peers over a new network, whose tasks run in ``nursery``."""
        self.forwarding = Forwarding(network.messenger, network.calls, self._serve_peer, nursery, self.request_memory)
        nursery.start_soon(_cancel_for_lost_peers, network, self.forwarding)

    def _note_scan(self) -> None:
        own = self._own()
        self.table.keep_only({entry.weights for entry in own.values() if self._on_shared(entry) is None})
        self._used = dict.fromkeys(entry for entry in self.in_use() if entry.name in own)
        self._cards.forget_unused()
        self.announce()
        if self.spreading is not None:
            self.spreading.wake()  # A peer may have got one of the loaded models.
        if self.host.network is not None:  # A member that has been listed must be remembered, however soon it fails.
            self.host.network.roster.observe()

    # -- using a model -----------------------------------------------------------------------------------------------

    def departure(self) -> NotReadyError | None:
        """Return the error for a new request if the node is about to restart, or is leaving."""
        if self.accepted.is_paused:
            return NotReadyError(f"node {self.host.settings.node} is restarting: try again in a moment")
        return leaving_error(self.host.settings.node) if self.host.phase == "leaving" else None

    @asynccontextmanager
    async def use(
        self,
        selection: Selection,
        keep_alive_s: float | None = None,
        attempt: Attempt | None = None,
        *,
        only_describes: bool = False,
    ) -> AsyncIterator[Any]:
        """Hold a model of this node for the duration of the block, loading it if necessary.

        It then stays loaded for ``keep_alive_s`` at least. None keeps the previous time. An ``attempt`` sets the
        terms, without which the request waits for memory. A request that ``only_describes`` the shared model does not
        keep it loaded for longer.

        Yields:
            A `ServedModel` if its kind is ``generate``, and otherwise an `Embedder`.

        Raises:
            MeshmoeError: It does not fit or cannot be loaded, does not meet the terms, or the node is starting.
        """
        if selection.is_mesh_model:
            if (key := self._key_of(selection)) is None:
                raise switching_error()
            async with self.table.use(Request(key), keep_alive_s, is_use=not only_describes) as model:
                yield model
            return
        assert selection.entry is not None
        if self.spreading is None:
            raise NotReadyError(f"node {self.host.settings.node} is {self.host.phase}: try again in a moment")
        attempt = attempt or Attempt(self.host.settings.node)
        may_load = attempt.patience is not Patience.LOADED
        self._note_use(selection.entry)
        request = Request(selection.entry.weights, attempt.patience is Patience.WAIT)
        if attempt.expected is None:
            holding = self.table.use(request, keep_alive_s)
        else:
            holding = self.spreading.lend(
                selection.entry,
                request,
                attempt.expected,
                may_load=may_load,
                context_tokens_min=attempt.context_tokens_min,
                keep_alive_s=keep_alive_s if may_load else None,
            )
        async with holding as model:
            yield model

    def _note_use(self, entry: CatalogEntry) -> None:
        self._used.pop(entry, None)
        self._used[entry] = None

    def in_use(self) -> list[CatalogEntry]:
        """List the local models that have been asked for since their weights were loaded, the most recent last."""
        return [entry for entry in self._used if entry.weights in self.table.machine.entries]

    def _key_of(self, selection: Selection) -> SharedModel | None:
        """Return which shared model a selection is, if it is one and the mesh's models are known."""
        if not selection.is_mesh_model:
            return None
        return selection.shared or self.mesh.current()

    def delays(self, selection: Selection) -> bool:
        """Return whether `use` would make a request wait for a model of this node."""
        if selection.entry is not None:
            return self.table.machine.delays(selection.entry.weights)
        if (key := self._key_of(selection)) is None:
            return False
        self.mesh.update()
        return self.table.machine.delays(key)

    @property
    def shared_expires_s(self) -> int | None:
        """The Unix time at which the idle shared model sleeps; None for never."""
        key = self._key_of(Selection(""))
        return None if key is None else self.mesh.expires_s(key)

    async def unload(self, selection: Selection, release: Callable[[], Awaitable[None]]) -> None:
        """Unload a model of this node as soon as it is idle, unless it is the shared one and must stay loaded.

        ``release`` ends the caller's own use of it.
        """
        if (key := self._key_of(selection)) is not None:
            await self.mesh.unload(key, release)
            return
        await release()
        if selection.entry is not None:
            await self.table.unload(selection.entry.weights)

    async def unload_named(self, name: str) -> None:
        """Unload the local model with a full name as soon as it is idle."""
        if (entry := self._own().get(name)) is not None and not entry.created:  # Its source may go on running.
            await self.table.unload(entry.weights)

    async def card_of(self, selection: Selection) -> ModelCard:
        """Describe a model of this node without loading it. Raises `MeshmoeError`."""
        if selection.entry is not None:
            return await self.read_card(selection.entry)
        async with self.open_source(selection) as source:
            read = partial(card_of, source.source, selection.modelfile, has_vision=bool(source.encoder_digest))
            return await self._cards.get((key_of(source), selection.modelfile), read)

    @asynccontextmanager
    async def open_source(self, selection: Selection) -> AsyncIterator[ModelSource]:
        """Open this node's files of a shared model for the duration of the block. Raises `MeshmoeError`."""
        source = self.host.model_source
        key = selection.shared
        async with AsyncExitStack() as stack:
            if key is not None and (source is None or key != key_of(source)):
                source = await stack.enter_async_context(self._switcher.files.open_shared(key.digest))
            if source is None:
                node = self.host.settings.node
                raise NotReadyError(f"node {node} has no files of {selection.name} yet: try again")
            yield source

    async def read_card(self, entry: CatalogEntry) -> ModelCard:
        """Describe a local model without loading it. Raises `CheckpointError`."""
        return await self._cards.get(entry, partial(read_card, entry, self.host.settings.cache_dir))

    async def drain(self, timeout_s: float) -> None:
        """Wait until the `accepted` requests have been answered, by whichever node, and unload all models."""
        with trio.move_on_after(timeout_s):
            await self.accepted.until_none()
            if self.forwarding is not None:
                await self.forwarding.until_idle()
            await self.table.drain()

    def _open(self, runner: Runner) -> Any:
        return open_local_model(runner, self.host.settings)

    async def _serve_peer(self, head: RequestHead, body: bytes, write: Write) -> None:
        if head.path == PRELOAD_PATH:
            with suppress(MeshmoeError):
                if self.spreading is not None and (entry := self._own().get(head.model)) is not None:
                    self._note_use(entry)
                    await self.spreading.preload(entry)
            await write(Output(None, b"", more=False))
        elif head.path == FILES_PATH:
            digests = {model.digest for model in self.mesh.models()}
            shared = {weights for weights, digest in self._index().shared_weights.items() if digest in digests}
            await self._files.serve(self._entries, shared, body, write)
        elif self.handler is not None:
            await self.handler(head, body, write)

    # -- listing -----------------------------------------------------------------------------------------------------

    def status(self) -> list[LocalModelStatus]:
        """List the local models of all nodes: this node's first, and then in the order in which they are asked."""
        own = [(self.host.settings.node, model) for model in self._describe_own()]
        theirs = [pair for _, holders in sorted(self._of_peers().items()) for pair in holders]
        return [_status_of(node, model, self._short_name([model.name])) for node, model in own + theirs]

    async def bundled_status(self) -> list[LocalModelStatus]:
        """Describe the bundled model if a request may name it, for a list that would be empty without it."""
        if not self._offers_bundled:
            return []
        found = await trio.to_thread.run_sync(Catalog(None, [bundled_model_dir()]).scan)
        return [_status_of(self.host.settings.node, _info_of(entry)) for entry in found.values()]

    def loaded_by_name(self) -> dict[str, Any]:
        """Return each loaded model that is not shared, a `ServedModel` or an `Embedder`, under one of its names."""
        names = {entry.weights: name for name, entry in sorted(self._own().items(), reverse=True)}
        return {name: self.table.loaded[weights] for weights, name in names.items() if weights in self.table.loaded}

    def encoder_backends(self) -> dict[str, str]:
        """Return what computes this node's loaded embedding models, and the vision encoders of its unshared models."""
        backends = {}
        for name, entry in sorted(self._own().items()):
            if (model := self.table.loaded.get(entry.weights)) is None:
                continue
            encoder = model.vision if entry.kind == "generate" else model
            if encoder is not None and encoder.backend:
                backends[name] = encoder.backend
        return backends

    def _describe_own(self) -> list[LocalModelInfo]:
        described = []
        own = self._own()
        used = [own[entry.name] for entry in self.in_use() if entry.name in own]
        holders = {entry.weights: entry.name for entry in (*reversed(own.values()), *used)}
        for _, entry in sorted(own.items()):
            info = _info_of(entry)
            if (model := self.table.loaded.get(entry.weights)) is not None:
                context_tokens = model.context_tokens if entry.kind == "generate" else model.tokens_max
                size_bytes = max(1, self.table.runners[entry.weights].account.usage().size_bytes)
                info = msgspec.structs.replace(
                    info,
                    memory_bytes=size_bytes if holders[entry.weights] == entry.name else 0,
                    context_tokens=context_tokens,
                    expires_s=self.table.expires_s(entry.weights),
                    offer=None if self.spreading is None else self.spreading.offer(entry),
                )
            else:
                info = msgspec.structs.replace(info, unloading=self.table.unloaded.get(entry.weights))
            described.append(info)
        return described

    def announce(self) -> None:
        """Publish this node's local models if they have changed. Peers use them only while this node is serving."""
        if (network := self.host.network) is None:
            return
        announced = LocalModels.of(self._describe_own())
        if announced.models != network.gossip.view.nodes[network.peers.node].models:
            network.gossip.publish(announced)


async def _cancel_for_lost_peers(network: Network, forwarding: Forwarding) -> None:
    """Cancel the requests of each peer whose process has ended, until cancelled."""
    runs: set[tuple[NodeId, int]] = set()
    while True:
        before = runs
        runs = {(node, view.generation) for node, view in network.gossip.view.nodes.items()}
        for node, _ in before - runs:
            forwarding.drop_requests_of(node)
        await network.gossip.changes.wait()


def _info_of(entry: CatalogEntry) -> LocalModelInfo:
    facts = entry.name, entry.kind, entry.weights.size_bytes, entry.modified_s, entry.stamp
    return LocalModelInfo(*facts, is_exact=entry.is_exact, precedes_shared=entry.precedes_shared)


def _status_of(node: NodeId, model: LocalModelInfo, short_name: str = "") -> LocalModelStatus:
    fields = msgspec.structs.asdict(model)
    del fields["offer"], fields["is_exact"], fields["precedes_shared"]
    fields["unloaded_because"] = str(fields.pop("unloading") or "")
    return LocalModelStatus(node=node, short_name=short_name, **fields)
