"""All models that a node answers for: the mesh's, its own local models, and those that its peers announce."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import msgspec
import trio

from meshmoe.chat.defaults import Modelfile
from meshmoe.core.errors import MeshmoeError, NotReadyError, RequestError
from meshmoe.core.files import model_path
from meshmoe.core.ids import NodeId
from meshmoe.core.units import format_age
from meshmoe.encoders.embedding_files.files import kind_of
from meshmoe.library.history import ModelHistory
from meshmoe.library.matching import DEFAULT_NAME, NAME_CHARS_MAX, best_match, is_among, is_default, is_taken, not_found
from meshmoe.library.places import listed_library_name
from meshmoe.mesh.gossip.messages import LocalModelInfo, LocalModels
from meshmoe.mesh.gossip.store import NodeView
from meshmoe.mesh.gossip.whereabouts import MemberRecord
from meshmoe.mesh.switching.records import ModelRef
from meshmoe.mesh.table.events import Request, SharedModel
from meshmoe.mesh.table.machine import ModelTable
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.files.names import LIBRARY_HOST, HubName, listed, parse_hub_name
from meshmoe.model.kinds import ModelKind
from meshmoe.network.network import Network
from meshmoe.node.local.cards import Cards
from meshmoe.node.local.catalog import Catalog, CatalogEntry
from meshmoe.node.local.copying import FILES_PATH, FileServer
from meshmoe.node.local.forwarding import Forwarding, Handler, Output, Write
from meshmoe.node.local.listing import Listing
from meshmoe.node.local.loading import ModelCard, card_of, open_local_model, read_card
from meshmoe.node.local.memory import ModelMemory
from meshmoe.node.local.ranking import Attempt
from meshmoe.node.local.references import References
from meshmoe.node.local.spreading import PRELOAD_PATH, Spreading
from meshmoe.node.local.usage import PATHS_MAX, Usage, read_usage, write_usage
from meshmoe.node.served_model import MeshModel, ServedModel, leaving_error, switching_error
from meshmoe.node.serving.requests import Meters
from meshmoe.node.switch.driver import SwitchDriver
from meshmoe.node.table.driver import Reserve, TableDriver
from meshmoe.node.table.shared import SharedDriver, key_of
from meshmoe.node.worker import Worker
from meshmoe.sharing.weights.source import ModelSource
from meshmoe.state.paths import REFERENCES_FILE, model_name
from meshmoe.state.settings import NodeSettings
from meshmoe.status.availability import last_seen, start_advice
from meshmoe.status.schema import LocalModelStatus, SharedModelStatus
from meshmoe.transport.messages import Patience, RequestHead

_DRAIN_POLL_S = 0.05


class Host(Protocol):
    """The node, as its registry sees it."""

    settings: NodeSettings
    network: Network | None
    model_source: ModelSource | None
    worker: Worker | None

    @property
    def phase(self) -> str:
        """What it is doing."""

    def pinned(self) -> AbstractContextManager[ServedModel]:
        """Hold the mesh's current model for one request."""


class Selection(NamedTuple):
    """The model that a name selects.

    Attributes:
        name: The name under which it is listed.
        kind: The requests that it answers.
        entry: Its files, if it is a local model of this node.
        peers: The other nodes that have it as a local model. `meshmoe.node.local.ranking` says which may answer.
        modelfile: For the mesh's model, the one that the name has on this node, if any.
        shared: Which of the mesh's shared models it is; None means the current one.
    """

    name: str
    kind: ModelKind = "generate"
    entry: CatalogEntry | None = None
    peers: Sequence[NodeId] = ()
    shared: SharedModel | None = None
    modelfile: Modelfile | None = None

    @property
    def listed_name(self) -> str:
        """The name of the model with its Modelfile."""
        return self.name if self.modelfile is None else self.modelfile.name

    @property
    def is_mesh_model(self) -> bool:
        """Whether the mesh shares it."""
        return self.entry is None and not self.peers


class ModelRegistry:
    """Finds a model by name and holds it for a request. All methods need the trio thread.

    Without a ``host`` node, there are no local models.

    Attributes:
        table: Loads and unloads the models, and holds the requests that wait for them.
        memory: Says where a further model would fit; None without ``shared``.
        spreading: Shares bursts with the peers that have the same model; None until `run` has started.
        references: What the names have meant so far.
        forwarding: Exchanges requests with peers; None until `connect` is called.
        handler: Answers the requests that peers forward. The API sets it.
        is_closed: Whether it accepts no further requests, because the node is about to restart.
    """

    def __init__(
        self,
        mesh: ServedModel,
        host: Host | None = None,
        switcher: SwitchDriver | None = None,
        shared: SharedDriver | None = None,
    ) -> None:
        self.mesh = mesh
        self.host = host
        self._switcher = switcher
        self._accepted = 0
        self.is_closed = False
        self._shared = shared
        self._usage = Usage()
        self._lists_bundled = False
        """Whether a request has named the bundled model."""
        self._saving = trio.Lock()
        self.table = shared.table if shared is not None else new_table(None if host is None else host.settings)
        self.table.on_change = self.announce
        self.memory = ModelMemory(mesh, self.table) if shared is not None and isinstance(mesh, MeshModel) else None
        self.spreading: Spreading | None = None
        self.references = References()
        self.forwarding: Forwarding | None = None
        self.handler: Handler | None = None
        self._listing = Listing(self._note_scan)
        self._cards = Cards()
        self._files = FileServer()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Host this node's local models until cancelled. They stay loaded while the mesh switches its model."""
        settings = self._node.settings
        if settings.local_memory_bytes != 0:
            self._listing.catalog = Catalog.of_node(settings)
        self.references = await trio.to_thread.run_sync(References, settings.state_dir / REFERENCES_FILE)
        self._usage = await trio.to_thread.run_sync(read_usage, settings.state_dir)
        self._listing.catalog.added = self._added_paths()
        async with trio.open_nursery() as nursery:
            await nursery.start(self.table.run, self._open)
            self.spreading = Spreading(self, self._node, nursery)
            self.table.on_use = self.spreading.wake
            self.references.on_change = self.spreading.wake
            nursery.start_soon(self.spreading.run)
            await nursery.start(self._listing.run)
            task_status.started()

    def connect(self, network: Network, nursery: trio.Nursery) -> None:
        """Exchange requests with peers over a new network, whose tasks run in ``nursery``."""
        self.forwarding = Forwarding(network.messenger, network.calls, self._serve_peer, nursery)
        nursery.start_soon(_cancel_for_lost_peers, network, self.forwarding)

    @property
    def _node(self) -> Host:
        return self.host or MeshModel()

    async def refresh(self) -> None:
        """Search the disk for models again, and announce any change. A drive that stalls delays this only briefly."""
        await self._listing.refresh()

    def _note_scan(self) -> None:
        self.table.keep_only(self._own().values())
        self._cards.forget_unused()
        self.announce()
        if self.spreading is not None:
            self.spreading.wake()  # A peer may have got one of the loaded models.
        if self._node.network is not None:  # A member that has been listed must be remembered, however soon it fails.
            self._node.network.roster.observe()

    # -- what the user has run ---------------------------------------------------------------------------------------

    async def add(self, path: Path) -> str:
        """List a model's file or directory from now on, unless it is listed, and return its name.

        Raises:
            CheckpointError: It is damaged or not supported.
            RequestError: Another model has its name.
        """
        path = await trio.to_thread.run_sync(model_path, path)
        real_path = await trio.to_thread.run_sync(path.resolve)
        await self._listing.refresh(is_needed=True)
        if (name := self._name_at(path, real_path)) is not None:
            return name
        name = await trio.to_thread.run_sync(_checked_name, path, self._node.settings.cache_dir)
        replaced = self._listing.entries.get(name)  # of two files with one name, the one that was run last is meant
        others = [one for one in self._usage.paths if Path(one) not in (path, replaced and replaced.path)]
        await self._save(msgspec.structs.replace(self._usage, paths=(str(path), *others)[:PATHS_MAX]))
        await self._listing.refresh(is_needed=True)
        if self._name_at(path, real_path) is None or is_among(name, [DEFAULT_NAME, *self.mesh_names()]):
            raise RequestError(f"another model is already named {name!r}: rename {path}", http_status=409)
        return name

    def _name_at(self, path: Path, real_path: Path) -> str | None:
        source = self._node.model_source
        if source is not None and source.path is not None and _is_same_model((path, real_path), source.places):
            return self.mesh.model_name
        found = (
            name
            for name, entry in self._own().items()
            if not entry.created and _is_same_model(self._places(entry), (path, real_path))
        )
        return next(found, None)

    def _places(self, entry: CatalogEntry) -> tuple[Path, Path]:
        return entry.path, self._listing.real_paths[entry.path]

    def _added_paths(self) -> list[Path]:
        paths = [Path(path) for path in self._usage.paths]
        return [*paths, bundled_model_dir()] if self._lists_bundled else paths

    @property
    def _offers_bundled(self) -> bool:
        """Whether a request may name the bundled model, as it may on a node that was started without arguments."""
        return self.shares_none and self._node.settings.local_memory_bytes != 0

    async def bundled_status(self) -> list[LocalModelStatus]:
        """Describe the bundled model if a request may name it, for a list that would be empty without it."""
        if not self._offers_bundled:
            return []
        found = await trio.to_thread.run_sync(Catalog(None, [bundled_model_dir()]).scan)
        return [_status_of(self._node.settings.node, _info_of(entry)) for entry in found.values()]

    async def note_run(self, name: str) -> None:
        """Make a model the one that ``default`` means while there is no shared one."""
        if self.host is not None and name != self._usage.last_name:
            await self._save(msgspec.structs.replace(self._usage, last_name=name))

    async def adopt_last_shared(self, history: ModelHistory) -> None:
        """Keep a lone node's last shared model available, and the default, when it starts without one."""
        last = history.models[-1] if history.models else None
        if last is not None and last.ollama_name:
            await self.note_run(last.ollama_name)
        elif last is not None and last.path:
            with suppress(MeshmoeError, OSError):
                await self.note_run(await self.add(Path(last.path)))

    async def _save(self, usage: Usage) -> None:
        self._usage = usage
        self._listing.catalog.added = self._added_paths()
        with trio.CancelScope(shield=True):  # the client of a finished response may already have gone
            async with self._saving:
                await trio.to_thread.run_sync(write_usage, self._node.settings.state_dir, self._usage)

    # -- names -------------------------------------------------------------------------------------------------------

    def mesh_names(self) -> list[str]:
        """Return all names of the mesh's model, including those that it was downloaded under."""
        if not self.mesh.model_name:
            return []
        names = [self.mesh.model_name, *self.mesh.model_aliases]
        if (source := self._node.model_source) is None:
            return names
        if (origin := parse_hub_name(source.origin)) is not None:
            names += [str(HubName(origin.repository, origin.tag)), source.origin]
        names += filter(None, [source.hub_name])
        same = [one for one in self._listing.entries.values() if _is_same_model(self._places(one), source.places)]
        # Ollama's other names for the file have Modelfiles of their own.
        return names + [entry.name for entry in same if source.ollama_name in ("", entry.name) and not entry.created]

    def listed_name(self, name: str) -> str:
        """Return the short name with which a model was pulled, or else the model's own name."""
        names = self.mesh_names() if name == self.mesh.model_name else [name]
        if any(
            "@" in one and one in self._listing.entries for one in names
        ):  # the short name means an update of it now
            return name
        short_names = [self._listing.catalog.pulled_as.get(one) for one in names]
        if name == self.mesh.model_name:  # another member may have pulled it
            origins = [parse_hub_name(one) for one in names if one.startswith(f"{LIBRARY_HOST}/")]
            short_names += [listed_library_name(origin) for origin in origins if origin is not None]
        return next(filter(None, short_names), name)

    def _own(self) -> dict[str, CatalogEntry]:
        """Return this node's local models, except those with a name of the mesh's model."""
        taken = [DEFAULT_NAME, *self.mesh_names(), self.listed_name(self.mesh.model_name)]
        usable = [entry for entry in self._listing.entries.values() if entry.has_files or self._on_shared(entry)]
        return {entry.name: entry for entry in usable if not is_taken(entry.name, taken)}

    def _of_peers(self) -> dict[str, list[tuple[NodeId, LocalModelInfo]]]:
        """Return the peers' local models by name. The reference comes first, and then the oldest member."""
        views = self._serving_peers()
        members = self._node.network.peers.roster.records if self._node.network is not None else {}
        taken = self.mesh_names()
        ordered = [views[node] for node in dict.fromkeys([*members, *views]) if node in views]
        pairs = [(view, model) for view in ordered for model in view.models if not is_taken(model.name, taken)]

        def is_stand_in(pair: tuple[NodeView, LocalModelInfo]) -> bool:
            reference = self.references.get(pair[1].name)
            return reference is None or reference.node != pair[0].node

        found: dict[str, list[tuple[NodeId, LocalModelInfo]]] = {}
        for view, model in sorted(pairs, key=is_stand_in):
            found.setdefault(model.name, []).append((view.node, model))
        return found

    def _unavailable(self) -> dict[str, list[MemberRecord]]:
        """Return, by model name, the members that have a local model but take no requests now."""
        found: dict[str, list[MemberRecord]] = {}
        if (network := self._node.network) is not None:
            taken = self.mesh_names()
            for record in network.peers.roster.unavailable(network.gossip.view.nodes):
                for name in record.models or ():
                    if not is_taken(name, taken):
                        found.setdefault(name, []).append(record)
        return found

    def require_present(self, name: str, node: NodeId) -> None:
        """Raise `NotReadyError` if a member has a local model, but takes no requests now."""
        if holders := [record for record in self._unavailable().get(name, ()) if record.node == node]:
            raise self._absence(name, holders)

    def _absence(self, name: str, holders: Sequence[MemberRecord]) -> NotReadyError:
        """Build the refusal for a model that only unavailable members have."""
        assert self._node.network is not None
        if running := [record.node for record in holders if record.node in self._node.network.gossip.view.nodes]:
            return NotReadyError(f"{name} is on node {running[0]}, which is unavailable now: try again in a moment")
        age = format_age(time.time() - holders[0].seen_s)
        where = f"node {holders[0].node}, which is unavailable (last seen {age})"
        if len(holders) > 1:
            where = f"nodes {last_seen(holders, time.time())}, which are unavailable"
        nodes = [record.node for record in holders]
        peers = self._node.network.peers
        advice = start_advice(peers.roster, self._node.network.gossip.view.nodes, nodes, is_one_enough=True)
        return NotReadyError(f"{name} is on {where}: {advice}")

    def only_models(self) -> dict[NodeId, list[str]]:
        """Return, for each running or absent member that has any, its local models that no other serving node has."""
        if (network := self._node.network) is None:
            return {}
        taken = self.mesh_names()
        found = network.peers.roster.only_models(network.gossip.view.nodes)
        found = {node: [name for name in names if not is_taken(name, taken)] for node, names in found.items()}
        return {node: names for node, names in found.items() if names}

    def names_of(self, kind: ModelKind) -> list[str]:
        """Return the names of all members' local models of one kind, including those of absent members."""
        names = {model.name for model in self.status() if model.kind == kind}
        away = self._unavailable().items()
        return sorted(names | {name for name, holders in away if (holders[0].models or {}).get(name) == kind})

    def _serving_peers(self) -> dict[NodeId, NodeView]:
        views = self._node.network.peers.serving() if self._node.network is not None else {}
        return {node: view for node, view in views.items() if view.takes_requests}

    @property
    def is_unsettled(self) -> bool:
        """Whether the node is starting or switching, so that it does not know all models now."""
        if self._shared is not None:
            self._shared.update()
        return self.table.machine.is_unsettled

    async def wait(self) -> None:
        """Wait while `is_unsettled`. Raises `NotReadyError` if the queue is full or that takes too long."""
        async with self.table.use(Request(None)):
            pass

    async def select_now(self, name: str | None) -> Selection | None:
        """Do what `select` does, but return None if the request has to `wait` first."""
        try:
            selection = await self.select(name)
        except MeshmoeError:
            if self.is_unsettled:
                return None
            raise
        # A peer's model may be the one that a user is sharing, which a change of turns never is.
        decided = None if self._switcher is None else self._switcher.ledger.decided
        may_change = self.is_unsettled and not (decided is not None and decided.is_turn)
        return None if selection.entry is None and selection.peers and may_change else selection

    async def select(self, name: str | None) -> Selection:
        """Find the model that a request names. This never starts a download.

        Raises:
            RequestError: No model has this name, or several have.
            MeshmoeError: The node does not know the mesh's model yet, or the node with the model is unavailable.
        """
        name = name or DEFAULT_NAME
        if is_default(name) or is_among(name, self.mesh.model_aliases):
            if shared := self._shared_models():
                source = self._node.model_source
                is_loaded = source is not None and key_of(source) == shared[0]
                modelfile = self._modelfile_of_shared(self.mesh.model_name) if is_loaded else None
                return Selection(shared[0].name, shared=shared[0], modelfile=modelfile)
            if self.shares_none:
                return await self._select_last()
        if self._offers_bundled and is_among(name, [bundled_model_dir().name]):
            self._lists_bundled = True
            self._listing.catalog.added = self._added_paths()
        is_known = is_default(name) or is_among(name, [*self.mesh_names(), *(one.name for one in self.table.loaded)])
        if not is_known:
            await self._listing.refresh(is_needed=self._is_unheard_of(name))
        if is_default(name):
            self._require_known_mesh(name)
            return self._select_shared(self.mesh.model_name)
        own = self._own()
        theirs = self._of_peers()
        away = self._unavailable()
        groups = [self.mesh_names(), own, {*theirs, *away}]
        # A peer's model whose name fits better takes over no name that has selected another, unless it is exact.
        if (before := self.references.full_name(name)) is not None and any(before in group for group in groups):
            groups[2] = {one for one in groups[2] if one == before or is_taken(name, [one]) or is_among(name, [one])}
        match = best_match(name, groups)
        if (turn := self._waiting_model(name, match)) is not None:
            match = best_match(turn.hub_name, groups) if match is None and turn.hub_name else match
            if match is None or match[0] == 0 or not self._fits_one_node(turn, match[1]):
                return Selection(turn.name, shared=SharedModel(turn.digest, turn.name))
        match = match or self._match_former(name, groups)
        if match is None or match[0] == 2:
            self._require_known_mesh(name)
        if match is None:
            raise not_found(name, self.mesh.model_name, {*own, *theirs, *away})
        group, found = match
        self.references.put_full_name(name[:NAME_CHARS_MAX], found)
        if group == 2 and found not in theirs:
            raise self._absence(found, away[found])
        if group == 0:
            return self._select_shared(found)
        entry = own.get(found)
        if entry is not None and (on_shared := self._on_shared(entry)) is not None:
            return on_shared
        holders = theirs.get(found, [])
        kind = holders[0][1].kind if entry is None else entry.kind
        return Selection(found, kind, entry, [node for node, model in holders if model.kind == kind])

    def _select_shared(self, name: str) -> Selection:
        """Select the mesh's model by one of its names, with the Modelfile that this name has on disk now."""
        return self._select_loaded()._replace(modelfile=self._modelfile_of_shared(name))

    def _modelfile_of_shared(self, name: str) -> Modelfile | None:
        source = self._node.model_source
        pulled = [one for one in self.mesh_names() if one.startswith(f"{LIBRARY_HOST}/")]
        for one in (name, source.ollama_name, *pulled) if source is not None else ():
            entry = self._listing.entries.get(one)
            if entry is not None and entry.modelfile is not None and self._has_shared_files(entry):
                return entry.modelfile
        return None

    def _on_shared(self, entry: CatalogEntry) -> Selection | None:
        """Select the shared model whose weights a created model has, with its Modelfile. None if there is none."""
        if entry.created is None:
            return None
        source = self._node.model_source
        digest = entry.created.shared_digest
        if source is not None and entry.has_files and self._has_shared_files(entry):
            digest = source.manifest.model_digest
        shared = next((model for model in self._shared_models() if model.digest == digest), None)
        return None if shared is None else Selection(shared.name, shared=shared, modelfile=entry.modelfile)

    def _has_shared_files(self, entry: CatalogEntry) -> bool:
        source = self._node.model_source
        return source is not None and _is_same_model(self._places(entry), source.places)

    def _is_unheard_of(self, name: str) -> bool:
        """Return whether only a new search of the disk could find a model of this name."""
        shared = [model.name for model in self._shared_models()]
        return best_match(name, [[*self._listing.entries, *self._of_peers(), *shared]]) is None

    def _select_loaded(self) -> Selection:
        """Select the shared model that this node has. Raises `NotReadyError` while the mesh is changing to another."""
        source = self._node.model_source
        if self._shared is None or source is None:
            return Selection(self.mesh.model_name)
        if key_of(source) != self._shared.current():
            raise switching_error()
        return Selection(self.mesh.model_name, shared=key_of(source))

    def _shared_models(self) -> tuple[SharedModel, ...]:
        return () if self._shared is None else self._shared.models()

    def _waiting_model(self, name: str, match: tuple[int, str] | None) -> ModelRef | None:
        """Find a name among the shared models that this node has not opened. ``match`` is what it selects else."""
        if self._switcher is None or not self._shared_models():
            return None
        source = self._node.model_source
        digest = None if source is None else source.manifest.model_digest
        refs = [one.ref for one in self._switcher.ledger.shared_models if one.ref.digest != digest]
        by_name = {one: ref for ref in reversed(refs) for one in (ref.name, ref.hub_name) if one}
        if match is not None and match[0] != 0 and match[1] in by_name:
            return by_name[match[1]]
        if (found := best_match(name, [by_name])) is None:
            return None
        is_closer = match is None or best_match(name, [[match[1]], [found[1]]]) == (1, found[1])
        return by_name[found[1]] if is_closer else None

    def _fits_one_node(self, model: ModelRef, name: str) -> bool:
        """Return whether a node has a shared model as a local one too, and the memory to run it alone.

        Raises:
            NotReadyError: The mesh is switching, and the nodes do not know their memory.
        """
        if self.is_unsettled:
            raise switching_error()
        views = self._serving_peers()
        offers = [view.load.offer for node, _ in self._of_peers().get(name, ()) if (view := views[node]).load]
        if name in self._own() and self.memory is not None:
            offers.append(self.memory.offer())
        size_bytes = model.trunk_bytes + model.expert_bytes_total
        return any(offer is None or size_bytes <= offer.free_bytes + (offer.gpu_bytes or 0) for offer in offers)

    def shared_status(self) -> list[SharedModelStatus]:
        """List the models that the mesh shares, the default one first."""
        if self._shared is None or self._switcher is None:
            return []
        current = self._shared.current()
        refs = {known.ref.digest: known.ref for known in self._switcher.history.models}
        refs |= {one.ref.digest: one.ref for one in self._switcher.ledger.shared_models}
        sizes = {digest: ref.trunk_bytes + ref.expert_bytes_total for digest, ref in refs.items()}
        return [
            SharedModelStatus(
                name=model.name,
                digest=model.digest,
                size_bytes=sizes.get(model.digest, 0),
                is_current=model == current,
                is_default=place == 0,
            )
            for place, model in enumerate(self._shared_models())
        ]

    def waiting_shared(self) -> list[SharedModelStatus]:
        """List the shared models that this node has not opened, unless they are listed as local ones."""
        local = [*self._own(), *self._of_peers()]
        others = (model for model in self.shared_status() if model.name != self.mesh.model_name)
        return [model for model in others if best_match(model.name, [local]) is None]

    def holders_of(self, name: str) -> list[NodeId]:
        """Return the peers that have a local model of some name."""
        theirs = self._of_peers()
        match = best_match(name, [theirs])
        return [] if match is None else [node for node, _ in theirs[match[1]]]

    def select_shared(self, name: str) -> SharedModel:
        """Find a name among the shared models alone. Raises `RequestError`."""
        current = self._shared and self._shared.current()
        if (ref := self._waiting_model(name, best_match(name, [self.mesh_names()]))) is not None:
            return SharedModel(ref.digest, ref.name)
        if current and best_match(name, [self.mesh_names()]):
            return current
        shared = [model.name for model in self._shared_models()]
        known = f"it shares {listed(shared)}" if shared else "it shares none"
        raise RequestError(f"the mesh does not share {name[:NAME_CHARS_MAX]!r}: {known}", http_status=404)

    @property
    def shares_none(self) -> bool:
        """Whether the node has started, and its mesh shares no model."""
        return self._node.phase == "idle"

    @property
    def has_only_unshared(self) -> bool:
        """Whether no shared model is about to appear: there is none, or the node is away from its mesh without it."""
        return self.shares_none or (isinstance(self.mesh, MeshModel) and self.mesh.waits_for_mesh)

    def _require_known_mesh(self, name: str) -> None:
        """Raise `MeshmoeError` while a name may yet turn out to be that of the shared model."""
        if self.mesh.model_name or self.shares_none:
            return
        try:
            self.mesh.require_ready()
        except NotReadyError as error:
            if is_default(name) or not self.has_only_unshared:
                raise
            raise NotReadyError(f"{error}, or download the model to this machine with `meshmoe pull NAME`") from None

    @property
    def default_name(self) -> str:
        """The model that ``default`` means: the shared one, or else the last one that was run. It may be empty."""
        if shared := self._shared_models():
            return shared[0].name
        return self._usage.last_name if self.shares_none else self.mesh.model_name

    async def _select_last(self) -> Selection:
        if self._usage.last_name:
            with suppress(RequestError):
                return await self.select(self._usage.last_name)
        await self.refresh()
        names = self.names_of("generate")
        why = f"{self._usage.last_name} is gone" if self._usage.last_name else "none has been run yet"
        advice = f"name one of {listed(names)}" if names else "download one with `meshmoe pull NAME`"
        what = f"there is no default model, because {why}: {advice}"
        raise RequestError(what, param="model", code="model_not_found", http_status=404)

    def _match_former(self, name: str, groups: Sequence[Collection[str]]) -> tuple[int, str] | None:
        """Find an earlier model of the mesh among the local ones, where it has its name on the hub.

        Raises:
            RequestError: The name is that of an earlier model, which no node offers.
        """
        if self._switcher is not None:
            for known in reversed(self._switcher.history.models):
                if best_match(name, [[known.ref.name, known.ref.hub_name]]) is None:
                    continue
                if known.ref.hub_name and (match := best_match(known.ref.hub_name, groups)) is not None:
                    return match
                if not self.mesh.model_name:
                    return None
                raise RequestError(
                    f"the mesh serves {self.mesh.model_name!r} now, not {known.ref.name!r}: ask for {DEFAULT_NAME!r} "
                    "to follow every switch, switch with `meshmoe model use NAME`, or serve both by restarting with "
                    "--local-model PATH",
                    param="model",
                    code="model_not_found",
                    http_status=404,
                )
        return None

    async def own_entry(self, name: str) -> CatalogEntry | None:
        """Return the files of this node's local model that generates text and has exactly this name."""
        await self.refresh()
        entry = self._own().get(name)
        return entry if entry is not None and entry.kind == "generate" and not entry.created else None

    def select_own(self, name: str) -> Selection:
        """Find the local model that a peer has forwarded a request for, by the name that this node announced.

        Raises:
            NotReadyError: This node no longer has it.
        """
        if (entry := self._own().get(name)) is None:
            raise NotReadyError(f"{name} is no longer on the node that had it: try again")
        return self._on_shared(entry) or Selection(name, entry.kind, entry)

    # -- using a model -----------------------------------------------------------------------------------------------

    @contextmanager
    def accepted(self) -> Iterator[None]:
        """Count a request for any model, which `drain` then waits for, for the duration of the block.

        Raises:
            NotReadyError: The node is leaving.
        """
        if self.host is not None and (self.is_closed or self.host.phase == "leaving"):
            raise leaving_error(self.host.settings.node)
        self._accepted += 1
        try:
            yield
        finally:
            self._accepted -= 1

    @property
    def accepted_count(self) -> int:
        """The number of `accepted` requests that run or wait."""
        return self._accepted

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
        if selection.is_mesh_model and self._shared is None:
            yield self.mesh
            return
        if selection.is_mesh_model:
            if (key := self._key_of(selection)) is None:
                raise switching_error()
            async with self.table.use(Request(key), keep_alive_s, is_use=not only_describes) as pinned:
                yield pinned
            return
        assert selection.entry is not None
        if self.spreading is None:
            raise NotReadyError(f"node {self._node.settings.node} is {self._node.phase}: try again in a moment")
        attempt = attempt or Attempt(self._node.settings.node)
        may_load = attempt.patience is not Patience.LOADED
        request = Request(selection.entry, attempt.patience is Patience.WAIT)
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

    def _key_of(self, selection: Selection) -> SharedModel | None:
        """Return which shared model a selection is, if it is one and the mesh's models are known."""
        if not selection.is_mesh_model or self._shared is None:
            return None
        return selection.shared or self._shared.current()

    def delays(self, selection: Selection) -> bool:
        """Return whether `use` would make a request wait for a model of this node."""
        if selection.entry is not None:
            return self.table.machine.delays(selection.entry)
        if self._shared is None or (key := self._key_of(selection)) is None:
            return False
        self._shared.update()
        return self.table.machine.delays(key)

    @property
    def shared_expires_s(self) -> int | None:
        """The Unix time at which this node lets the idle shared model sleep; None for never."""
        key = self._key_of(Selection(""))
        return None if key is None else self.table.expires_s(key)

    async def unload(self, selection: Selection) -> None:
        """Unload a model of this node as soon as it is idle, unless it is the shared one and must stay loaded."""
        if self._shared is not None and (key := self._key_of(selection)) is not None:
            await self._shared.unload(key)
        else:
            await self.table.unload(selection.name)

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
        source = self._node.model_source
        key = selection.shared
        async with AsyncExitStack() as stack:
            if key is not None and self._switcher is not None and (source is None or key != key_of(source)):
                source = await stack.enter_async_context(self._switcher.open_shared(key.digest))
            if source is None:
                node = self._node.settings.node
                raise NotReadyError(f"node {node} has no files of {selection.name} yet: try again")
            yield source

    async def read_card(self, entry: CatalogEntry) -> ModelCard:
        """Describe a local model without loading it. Raises `CheckpointError`."""
        return await self._cards.get(entry, partial(read_card, entry, self._node.settings.cache_dir))

    async def drain(self, timeout_s: float) -> None:
        """Wait until the `accepted` requests have been answered, by whichever node, and unload all models."""
        with trio.move_on_after(timeout_s):
            while self._accepted or (self.forwarding and not self.forwarding.is_idle):  # noqa: ASYNC110 - once
                await trio.sleep(_DRAIN_POLL_S)
            await self.table.drain()

    def _open(self, entry: CatalogEntry, reserve: Reserve, meters: Meters) -> Any:
        return open_local_model(entry, self._node.settings, reserve, meters)

    async def _serve_peer(self, head: RequestHead, body: bytes, write: Write) -> None:
        if head.path == PRELOAD_PATH:
            with suppress(MeshmoeError):
                if self.spreading is not None and (entry := self._own().get(head.model)) is not None:
                    await self.spreading.preload(entry)
            await write(Output(None, b"", more=False))
        elif head.path == FILES_PATH:
            await self._files.serve(self._listing.entries, body, write)
        elif self.handler is not None:
            await self.handler(head, body, write)

    # -- listing -----------------------------------------------------------------------------------------------------

    def status(self) -> list[LocalModelStatus]:
        """List the local models of all nodes: this node's first, and then in the order in which they are asked."""
        own = [(self._node.settings.node, model) for model in self._describe_own()]
        theirs = [pair for _, holders in sorted(self._of_peers().items()) for pair in holders]
        return [_status_of(node, model) for node, model in own + theirs]

    def encoder_backends(self) -> dict[str, str]:
        """Return what computes this node's loaded embedding models, and the vision encoders of its unshared models."""
        backends = {}
        for name, entry in sorted(self._own().items()):
            if (model := self.table.loaded.get(entry)) is None:
                continue
            encoder = model.vision if entry.kind == "generate" else model
            if encoder is not None and encoder.backend:
                backends[name] = encoder.backend
        return backends

    def _describe_own(self) -> list[LocalModelInfo]:
        described = []
        for _, entry in sorted(self._own().items()):
            info = _info_of(entry)
            if (model := self.table.loaded.get(entry)) is not None:
                context_tokens = model.context_tokens if entry.kind == "generate" else model.tokens_max
                info = msgspec.structs.replace(
                    info,
                    memory_bytes=self.table.taken_by(entry),
                    context_tokens=context_tokens,
                    expires_s=self.table.expires_s(entry),
                    offer=None if self.spreading is None else self.spreading.offer(entry),
                )
            described.append(info)
        return described

    def announce(self) -> None:
        """Publish this node's local models if they have changed. Peers use them only while this node is serving."""
        if (network := self._node.network) is None:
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


def _checked_name(path: Path, cache_dir: Path) -> str:
    """Return the name under which a path is listed. Raises `CheckpointError` if there is no model. Blocks."""
    if not path.exists() or kind_of(path) == "generate":
        Checkpoint.open(path, cache_dir=cache_dir)
    return model_name(path)


def _info_of(entry: CatalogEntry) -> LocalModelInfo:
    return LocalModelInfo(entry.name, entry.kind, entry.size_bytes, entry.modified_s, entry.stamp)


def _status_of(node: NodeId, model: LocalModelInfo) -> LocalModelStatus:
    fields = msgspec.structs.asdict(model)
    del fields["offer"]
    return LocalModelStatus(node=node, **fields)


def _is_same_model(entry: tuple[Path, Path], mesh: tuple[Path, Path]) -> bool:
    """Compare two `ModelSource.places`. An entry may be a directory, while the mesh's is the one GGUF file in it."""
    return mesh[1] == entry[1] or (mesh[0].parent == entry[0] and mesh[0].suffix.lower() == ".gguf")


def new_table(settings: NodeSettings | None) -> TableDriver:
    """Create a node's table of models, or one that stays empty for a program's own service."""
    if settings is None:
        return TableDriver(ModelTable(0.0, 0))
    return TableDriver(ModelTable(settings.keep_alive_s, settings.local_memory_bytes, settings.shared_keep_alive_s))
