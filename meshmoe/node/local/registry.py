"""All models that a node answers for: the mesh's, its own local models, and those that its peers announce."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, nullcontext, suppress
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
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.files.names import LIBRARY_HOST, HubName, listed, parse_hub_name
from meshmoe.model.kinds import ModelKind
from meshmoe.network.network import Network
from meshmoe.node.local.catalog import Catalog, CatalogEntry, cached_repository
from meshmoe.node.local.forwarding import Forwarding, Handler, Output, Write
from meshmoe.node.local.loading import ModelCard, Reserve, card_of, open_local_model, read_card
from meshmoe.node.local.memory import ModelMemory, promised_bytes
from meshmoe.node.local.ranking import Attempt
from meshmoe.node.local.references import References
from meshmoe.node.local.residency import Residency
from meshmoe.node.local.spreading import PRELOAD_PATH, Spreading
from meshmoe.node.local.usage import PATHS_MAX, Usage, read_usage, write_usage
from meshmoe.node.served_model import MeshModel, PinnedModel, ServedModel, leaving_error, switching_error
from meshmoe.node.serving.requests import Meters
from meshmoe.node.serving.waiting import POLL_S, WaitQueue
from meshmoe.node.switch.driver import SwitchDriver
from meshmoe.node.switch.sleeping import SleepDriver
from meshmoe.node.worker import Worker
from meshmoe.sharing.weights.source import ModelSource
from meshmoe.state.paths import REFERENCES_FILE, model_name
from meshmoe.state.settings import NodeSettings
from meshmoe.status.availability import last_seen, start_advice
from meshmoe.status.schema import LocalModelStatus
from meshmoe.transport.base import next_beat
from meshmoe.transport.messages import Patience, RequestHead

_SCAN_INTERVAL_S = 5.0
"""How often the disk is searched for models to announce. A request for an unknown name searches at once."""


class Host(Protocol):
    """The node, as its registry sees it."""

    settings: NodeSettings
    phase: str
    network: Network | None
    model_source: ModelSource | None
    worker: Worker | None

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
    """

    name: str
    kind: ModelKind = "generate"
    entry: CatalogEntry | None = None
    peers: Sequence[NodeId] = ()
    modelfile: Modelfile | None = None

    @property
    def listed_name(self) -> str:
        """The name of the model with its Modelfile."""
        return self.name if self.modelfile is None else self.modelfile.name

    @property
    def is_mesh_model(self) -> bool:
        """Whether it is the model that the mesh shares."""
        return self.entry is None and not self.peers


class ModelRegistry:
    """Finds a model by name and holds it for a request. All methods need the trio thread.

    Without a ``host`` node, there are no local models.

    Attributes:
        residency: The loaded local models. Without ``sleep``, it is None until `run` has started.
        memory: Lets the shared model give way to them, and them to it; None without ``sleep``.
        spreading: Shares bursts with the peers that have the same model; None until `run` has started.
        references: What the names have meant so far.
        forwarding: Exchanges requests with peers; None until `connect` is called.
        handler: Answers the requests that peers forward. The API sets it.
    """

    def __init__(
        self,
        mesh: ServedModel,
        host: Host | None = None,
        switcher: SwitchDriver | None = None,
        sleep: SleepDriver | None = None,
    ) -> None:
        self.mesh = mesh
        self.host = host
        self._switcher = switcher
        self._queue = WaitQueue()
        self._accepted = 0
        self._sleep = sleep
        self._usage = Usage()
        self._lists_bundled = False
        """Whether a request has named the bundled model."""
        self._saving = trio.Lock()
        self.residency: Residency | None = None
        self.memory: ModelMemory | None = None
        if sleep is not None and isinstance(mesh, MeshModel):
            self.residency = self._new_residency()
            self.memory = ModelMemory(mesh, sleep, self.residency)
            sleep.is_forwarding = self._is_forwarding
        self.spreading: Spreading | None = None
        self.references = References()
        self.forwarding: Forwarding | None = None
        self.handler: Handler | None = None
        self._catalog = Catalog(None)
        self._scanned: dict[str, CatalogEntry] = {}
        self._scanning = trio.Lock()
        self._scans_begun = 0
        self._scan_done = 0
        """The number of the latest scan that has ended."""
        self._reading = trio.CapacityLimiter(1)
        self._resolved = "", Path()
        """The path of the mesh's model, as given and with links resolved."""

    def _new_residency(self) -> Residency:
        host = self._node
        limits = host.settings.local_memory_bytes, host.settings.keep_alive_s
        residency = Residency(self._open, *limits, lambda: promised_bytes(host.worker))
        residency.on_change = self.announce
        residency.queue = self._queue
        return residency

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Host this node's local models until cancelled. They stay loaded while the mesh switches its model."""
        settings = self._node.settings
        if settings.local_memory_bytes != 0:
            self._catalog = Catalog.of_node(settings)
        self.references = await trio.to_thread.run_sync(References, settings.state_dir / REFERENCES_FILE)
        self._usage = await trio.to_thread.run_sync(read_usage, settings.state_dir)
        self._catalog.added = self._added_paths()
        self.residency = self.residency or self._new_residency()
        async with trio.open_nursery() as nursery:
            await nursery.start(self.residency.run)
            self.spreading = Spreading(self, self._node, nursery)
            self.residency.on_use = self.spreading.wake
            self.references.on_change = self.spreading.wake
            nursery.start_soon(self.spreading.run)
            task_status.started()
            while True:
                await self.refresh()
                self.spreading.wake()  # A peer may have got one of the loaded models.
                await next_beat(_SCAN_INTERVAL_S)

    def connect(self, network: Network, nursery: trio.Nursery) -> None:
        """Exchange requests with peers over a new network, whose tasks run in ``nursery``."""
        self.forwarding = Forwarding(network.messenger, network.calls, self._serve_peer, nursery)
        nursery.start_soon(_cancel_for_lost_peers, network, self.forwarding)

    @property
    def _node(self) -> Host:
        return self.host or MeshModel()

    async def refresh(self) -> None:
        """Search the disk for models again, and announce any change."""
        if self.residency is None or self.spreading is None:
            return
        begun = self._scans_begun
        async with self._scanning:
            if self._scan_done > begun:  # The requests of a burst share a scan that began after they had arrived.
                return
            self._scans_begun += 1
            self._scanned = await trio.to_thread.run_sync(self._catalog.scan, abandon_on_cancel=True)
            self._scan_done = self._scans_begun
        self.residency.keep_only(self._own().values())
        self.announce()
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
        await self.refresh()
        if (name := self._name_at(path)) is not None:
            return name
        name = await trio.to_thread.run_sync(_checked_name, path, self._node.settings.cache_dir)
        replaced = self._scanned.get(name)  # of two files with one name, the one that was run last is meant
        others = [one for one in self._usage.paths if Path(one) not in (path, replaced and replaced.path)]
        await self._save(msgspec.structs.replace(self._usage, paths=(str(path), *others)[:PATHS_MAX]))
        await self.refresh()
        if self._name_at(path) is None or is_among(name, [DEFAULT_NAME, *self.mesh_names()]):
            raise RequestError(f"another model is already named {name!r}: rename {path}", http_status=409)
        return name

    def _name_at(self, path: Path) -> str | None:
        source = self._node.model_source
        if source is not None and source.path is not None and _is_same_model(path, model_path(source.path)):
            return self.mesh.model_name
        same = (name for name, entry in self._own().items() if not entry.created and _is_same_model(entry.path, path))
        return next(same, None)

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
        self._catalog.added = self._added_paths()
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
        if self._resolved[0] != (path := source.source.origin):
            self._resolved = path, model_path(Path(path))
        names += filter(None, [source.hub_name, cached_repository(Path(path))])
        same = [entry for entry in self._scanned.values() if _is_same_model(entry.path, self._resolved[1])]
        # Ollama's other names for the file have Modelfiles of their own.
        return names + [entry.name for entry in same if source.ollama_name in ("", entry.name) and not entry.created]

    def listed_name(self, name: str) -> str:
        """Return the short name with which a model was pulled, or else the model's own name."""
        names = self.mesh_names() if name == self.mesh.model_name else [name]
        if any("@" in one and one in self._scanned for one in names):  # the short name means an update of it now
            return name
        short_names = [self._catalog.pulled_as.get(one) for one in names]
        if name == self.mesh.model_name:  # another member may have pulled it
            origins = [parse_hub_name(one) for one in names if one.startswith(f"{LIBRARY_HOST}/")]
            short_names += [listed_library_name(origin) for origin in origins if origin is not None]
        return next(filter(None, short_names), name)

    def _own(self) -> dict[str, CatalogEntry]:
        """Return this node's local models, except those with a name of the mesh's model."""
        taken = [DEFAULT_NAME, *self.mesh_names(), self.listed_name(self.mesh.model_name)]
        usable = [entry for entry in self._scanned.values() if entry.has_files or self._runs_on_shared(entry)]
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

    def must_wait(self, name: str | None) -> bool:
        """Return whether a request should `wait` before `select`. Only loaded local models answer during a switch."""
        is_regrouping = self._sleep is not None and self._sleep.is_regrouping
        if not is_regrouping and (self._switcher is None or not self._switcher.is_switching):
            return False
        loaded = filter(self._stays_loaded, self.residency.slots) if self.residency is not None else ()
        return not is_among(name or DEFAULT_NAME, (entry.name for entry in loaded))

    async def wait(self, name: str | None) -> None:
        """Wait for the mesh to switch its model. Raises `NotReadyError` if the queue is full or that takes too long."""
        with self._queue.waiting(lambda: "the mesh is switching its model"):
            while self.must_wait(name):  # noqa: ASYNC110 - rare, and it depends on many things
                await trio.sleep(POLL_S)

    async def select(self, name: str | None) -> Selection:
        """Find the model that a request names. This never starts a download.

        Raises:
            RequestError: No model has this name, or several have.
            MeshmoeError: The node does not know the mesh's model yet, or the node with the model is unavailable.
        """
        name = name or DEFAULT_NAME
        if self.shares_none and (is_default(name) or is_among(name, self.mesh.model_aliases)):
            return await self._select_last()
        if self._offers_bundled and is_among(name, [bundled_model_dir().name]):
            self._lists_bundled = True
            self._catalog.added = self._added_paths()
        loaded = self.residency.slots if self.residency is not None else ()
        is_known = is_default(name) or is_among(name, [*self.mesh_names(), *(entry.name for entry in loaded)])
        if not is_known:
            await self.refresh()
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
        match = best_match(name, groups) or self._match_former(name, groups)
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
        if entry is not None and self._runs_on_shared(entry):
            return Selection(self.mesh.model_name, modelfile=entry.modelfile)
        holders = theirs.get(found, [])
        kind = holders[0][1].kind if entry is None else entry.kind
        return Selection(found, kind, entry, [node for node, model in holders if model.kind == kind])

    def _select_shared(self, name: str) -> Selection:
        """Select the mesh's model by one of its names, with the Modelfile that this name has on disk now."""
        source = self._node.model_source
        pulled = [one for one in self.mesh_names() if one.startswith(f"{LIBRARY_HOST}/")]
        for one in (name, source.ollama_name, *pulled) if source is not None else ():
            entry = self._scanned.get(one)
            if entry is not None and entry.modelfile is not None and _is_same_model(entry.path, self._resolved[1]):
                return Selection(self.mesh.model_name, modelfile=entry.modelfile)
        return Selection(self.mesh.model_name)

    def _runs_on_shared(self, entry: CatalogEntry) -> bool:
        """Return whether a model was created from the one that the mesh shares, whose weights it then uses."""
        if entry.created is None or not (names := self.mesh_names()):
            return False
        return _is_same_model(entry.path, self._resolved[1]) if entry.has_files else entry.created.source in names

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
        if self._runs_on_shared(entry):
            return Selection(self.mesh.model_name, modelfile=entry.modelfile)
        return Selection(name, entry.kind, entry)

    # -- using a model -----------------------------------------------------------------------------------------------

    @contextmanager
    def accepted(self) -> Iterator[None]:
        """Count a request for any model, which `drain` then waits for, for the duration of the block.

        Raises:
            NotReadyError: The node is leaving.
        """
        if self.host is not None and self.host.phase == "leaving":
            raise leaving_error(self.host.settings.node)
        self._accepted += 1
        try:
            yield
        finally:
            self._accepted -= 1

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
            sleep = self._sleep
            async with sleep.hold(self._queue, keep_alive_s, is_use=not only_describes) if sleep else nullcontext():
                if selection.name != self.mesh.model_name:  # the mesh has switched while the request waited
                    raise switching_error()
                with nullcontext(self.mesh) if self.host is None else self.host.pinned() as pinned:
                    if isinstance(pinned, PinnedModel):
                        pinned.admit()
                    yield pinned
            return
        assert selection.entry is not None
        if self.residency is None or self.spreading is None:
            raise NotReadyError(f"node {self._node.settings.node} is {self._node.phase}: try again in a moment")
        attempt = attempt or Attempt(self._node.settings.node)
        may_load = attempt.patience is not Patience.LOADED
        may_wait = attempt.patience is Patience.WAIT
        if attempt.expected is None:
            holding = self.residency.use(selection.entry, keep_alive_s, may_wait=may_wait)
        else:
            assert self.spreading is not None
            holding = self.spreading.lend(
                selection.entry,
                attempt.expected,
                may_load=may_load,
                may_wait=may_wait,
                context_tokens_min=attempt.context_tokens_min,
                keep_alive_s=keep_alive_s if may_load else None,
            )
        async with holding as model:
            yield model

    def delays(self, selection: Selection) -> bool:
        """Return whether `use` would make a request wait for a model of this node to load."""
        if selection.entry is not None:
            return self.residency is not None and self.residency.delays(selection.entry)
        return selection.is_mesh_model and self._sleep is not None and self._sleep.delays

    @property
    def shared_expires_s(self) -> int | None:
        """The Unix time at which this node lets the idle shared model sleep; None for never."""
        return None if self._sleep is None else self._sleep.expires_s

    async def unload(self, selection: Selection) -> None:
        """Unload a model of this node as soon as it is idle, unless it is the shared one and must stay loaded."""
        if selection.is_mesh_model and self._sleep is not None:
            await self._sleep.unload()
        elif self.residency is not None:
            await self.residency.unload(selection.name)

    async def card_of(self, selection: Selection) -> ModelCard:
        """Describe a model of this node without loading it. Raises `MeshmoeError`."""
        if selection.entry is not None:
            return await self.read_card(selection.entry)
        if (source := self._node.model_source) is None:
            raise NotReadyError(f"node {self._node.settings.node} is {self._node.phase}: try again in a moment")
        read = partial(card_of, source.source, selection.modelfile, has_vision=bool(source.encoder_digest))
        return await trio.to_thread.run_sync(read, limiter=self._reading, abandon_on_cancel=True)

    async def read_card(self, entry: CatalogEntry) -> ModelCard:
        """Describe a local model without loading it. Raises `CheckpointError`."""
        cache_dir = self._node.settings.cache_dir
        return await trio.to_thread.run_sync(read_card, entry, cache_dir, limiter=self._reading, abandon_on_cancel=True)

    def _stays_loaded(self, entry: CatalogEntry) -> bool:
        slot = self.residency.slots.get(entry) if self.residency is not None else None
        return slot is not None and slot.state == "loaded"

    async def drain(self, timeout_s: float) -> None:
        """Wait until the `accepted` requests have been answered, by whichever node, and unload all models."""
        with trio.move_on_after(timeout_s):
            while self._accepted or (self.forwarding and not self.forwarding.is_idle):  # noqa: ASYNC110 - once
                await trio.sleep(POLL_S)
            if self.residency is not None:
                await self.residency.drain()

    def _open(self, entry: CatalogEntry, reserve: Reserve, meters: Meters) -> Any:
        return open_local_model(entry, self._node.settings, reserve, meters)

    def _is_forwarding(self) -> bool:
        """Return whether a response to a peer may have begun. One that has not is sent again after a reconnection."""
        if self.forwarding is None or self.forwarding.is_idle or self.residency is None:
            return False
        return any(slot.users and slot.state == "loaded" for slot in self.residency.slots.values())

    async def _serve_peer(self, head: RequestHead, body: bytes, write: Write) -> None:
        if head.path == PRELOAD_PATH:
            with suppress(MeshmoeError):
                if self.spreading is not None and (entry := self._own().get(head.model)) is not None:
                    await self.spreading.preload(entry)
            await write(Output(None, b"", more=False))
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
            slot = self.residency.slots.get(entry) if self.residency is not None else None
            if slot is None or slot.state != "loaded":
                continue
            encoder = slot.model.vision if entry.kind == "generate" else slot.model
            if encoder is not None and encoder.backend:
                backends[name] = encoder.backend
        return backends

    def _describe_own(self) -> list[LocalModelInfo]:
        described = []
        for _, entry in sorted(self._own().items()):
            info = _info_of(entry)
            slot = self.residency.slots.get(entry) if self.residency is not None else None
            if slot is not None and slot.state == "loaded":
                context_tokens = slot.model.context_tokens if entry.kind == "generate" else slot.model.tokens_max
                info = msgspec.structs.replace(
                    info,
                    memory_bytes=slot.memory_bytes,
                    context_tokens=context_tokens,
                    expires_s=slot.expires_s,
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
    """Cancel the requests of each peer whose run has ended, until cancelled."""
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


def _is_same_model(entry: Path, mesh: Path) -> bool:
    """Compare paths. An entry is a directory if that holds one model, while the mesh's may be the GGUF file in it."""
    return mesh.resolve() == entry.resolve() or (mesh.parent == entry and mesh.suffix.lower() == ".gguf")
