"""Which models exist in a mesh, under which names, and on which nodes."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple, Protocol

import msgspec
import trio

from meshmoe.chat.defaults import Modelfile
from meshmoe.core.errors import MeshmoeError, NotReadyError, RequestError
from meshmoe.core.files import model_path
from meshmoe.core.ids import NodeId
from meshmoe.core.units import format_age
from meshmoe.encoders.embedding_files.files import kind_of
from meshmoe.library.history import ModelHistory
from meshmoe.library.matching import DEFAULT_NAME, Names, best_match, exact_names, is_among
from meshmoe.library.places import listed_library_name
from meshmoe.mesh.gossip.messages import LocalModelInfo
from meshmoe.mesh.gossip.store import NodeView
from meshmoe.mesh.gossip.whereabouts import MemberRecord
from meshmoe.mesh.switching.records import ModelRef
from meshmoe.mesh.table.events import SharedModel
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.files.names import LIBRARY_HOST, HubName, parse_hub_name
from meshmoe.model.kinds import ModelKind
from meshmoe.network.network import Network
from meshmoe.node.local.catalog import CatalogEntry, Weights
from meshmoe.node.local.listing import Listing
from meshmoe.node.local.references import References
from meshmoe.node.local.usage import PATHS_MAX, Usage, write_usage
from meshmoe.node.served_model import MeshModel, ServedModel
from meshmoe.node.switch.driver import SwitchDriver
from meshmoe.node.table.shared import SharedDriver
from meshmoe.node.worker import Worker
from meshmoe.sharing.weights.source import ModelSource
from meshmoe.state.paths import model_name
from meshmoe.state.settings import NodeSettings
from meshmoe.status.availability import last_seen, start_advice
from meshmoe.status.schema import SharedModelStatus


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
        modelfile: The one that the name has on this node, if any.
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
        return self.name if self.modelfile is None or self.entry is not None else self.modelfile.name

    @property
    def is_mesh_model(self) -> bool:
        """Whether the mesh shares it."""
        return self.entry is None and not self.peers


class _Index(NamedTuple):
    """The names that a node knows. It is built when they change, so that a request only looks its name up.

    Attributes:
        mesh: All names of the mesh's current model.
        own: This node's local models, except those with one of these names.
        own_names: Their names.
        peers_names: Those of the local models of all other members, running or not.
        shared_weights: The files on this node's disk that the mesh's current model has.
    """

    mesh: Names
    own: dict[str, CatalogEntry]
    own_names: Names
    peers_names: Names
    shared_weights: set[Weights]


class ModelDirectory:
    """The mesh's shared models, this node's local ones, and those that its peers announce.

    Without a ``host`` node, there are no local models. All methods need the trio thread.
    """

    def __init__(
        self, mesh: ServedModel, host: Host | None, switcher: SwitchDriver | None, shared: SharedDriver | None
    ) -> None:
        self.mesh = mesh
        self.host = host
        self.references = References()
        """What the names have meant so far."""
        self._switcher = switcher
        self._shared = shared
        self._usage = Usage()
        self._lists_bundled = False
        """Whether a request has named the bundled model."""
        self._saving = trio.Lock()
        self._listing = Listing(self._note_scan)
        self._indexed: tuple[object, _Index] | None = None

    @property
    def _node(self) -> Host:
        return self.host or MeshModel()

    @property
    def _entries(self) -> dict[str, CatalogEntry]:
        """The listed models that clients and peers may see, which with ``--local-memory off`` are none."""
        is_off = self.host is not None and self.host.settings.local_memory_bytes == 0
        return {} if is_off else self._listing.entries

    async def refresh(self) -> None:
        """Search the disk for models again, and announce any change. A drive that stalls delays this only briefly."""
        await self._listing.refresh()

    def _note_scan(self) -> None:
        """React to a search of the disk that has ended."""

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
        replaced = self._entries.get(name)  # of two files with one name, the one that was run last is meant
        others = [one for one in self._usage.paths if Path(one) not in (path, replaced and replaced.path)]
        await self._save(msgspec.structs.replace(self._usage, paths=(str(path), *others)[:PATHS_MAX]))
        await self._listing.refresh(is_needed=True)
        if self._name_at(path, real_path) is None or is_among(name, [DEFAULT_NAME, *self._index().mesh]):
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

    def _index(self) -> _Index:
        """Return the index of all names. It is built again only if something that it depends on has changed."""
        network = self._node.network
        announced = [view.models for view in self._serving_peers().values()]
        absent = [] if network is None else network.peers.roster.unavailable(network.gossip.view.nodes)
        remembered = [record.models or {} for record in absent]
        shared = self._node.model_source, self._shared_models(), self.mesh.model_name, self.mesh.model_aliases
        key = self._entries, announced, remembered, shared
        index = self._indexed[1] if self._indexed is not None and self._indexed[0] == key else None
        if index is None:
            theirs = [model for models in announced for model in models]
            names = [*(model.name for model in theirs), *(name for models in remembered for name in models)]
            index = self._build_index(names, {model.name for model in theirs if model.is_exact})
        self._indexed = key, index  # the new key's parts are compared by identity next time
        return index

    def _build_index(self, peers_names: Sequence[str], peers_exact: set[str]) -> _Index:
        entries = self._entries.values()
        source = self._node.model_source
        names = [self.mesh.model_name, *self.mesh.model_aliases] if self.mesh.model_name else []
        same = []
        if source is not None and names:
            same = [one for one in entries if one.has_files and _is_same_model(self._places(one), source.places)]
            if (origin := parse_hub_name(source.origin)) is not None:
                names += [str(HubName(origin.repository, origin.tag)), source.origin]
            names += filter(None, [source.hub_name, *_plain_names(same, source.ollama_name)])
        exact = {entry.name for entry in entries if entry.is_exact}
        mesh = Names(names, exact)
        taken = Names([DEFAULT_NAME, *mesh, self._short_name(names)])
        digests = {model.digest for model in self._shared_models()}
        usable = (one for one in entries if one.has_files or (one.created and one.created.shared_digest in digests))
        own = {entry.name: entry for entry in usable if not taken.takes(entry.name)}
        own_names = Names(own, exact)
        # A peer's download of ``ollama.com/NAME`` does not answer for the ``NAME:latest`` that was created here.
        others = [name for name in peers_names if name in own or not own_names.takes(exact_names(name)[-1])]
        theirs = Names((name for name in others if not mesh.takes(name)), peers_exact)
        return _Index(mesh, own, own_names, theirs, {entry.weights for entry in same})

    def mesh_names(self) -> list[str]:
        """Return all names of the mesh's current model, including those that it was downloaded under."""
        return list(self._index().mesh)

    def _short_name(self, names: Sequence[str]) -> str:
        """Return the short name with which a model that has these names was pulled, on any member. It may be empty."""
        entries = [self._entries[name] for name in names if name in self._entries]
        if any("@" in entry.name for entry in entries):  # the short name means an update of it now
            return ""
        origins = [parse_hub_name(name) for name in names if name.startswith(f"{LIBRARY_HOST}/")]
        short_names = [*(entry.short_name for entry in entries), *map(listed_library_name, filter(None, origins))]
        return next(filter(None, short_names), "")

    def _own(self) -> dict[str, CatalogEntry]:
        return self._index().own

    def _of_peers(self, name: str | None = None) -> dict[str, list[tuple[NodeId, LocalModelInfo]]]:
        """Return the peers' local models by name, or only one. The reference comes first, then the oldest member."""
        views = self._serving_peers()
        members = self._node.network.peers.roster.records if self._node.network is not None else {}
        names = self._index().peers_names if name is None else {name}
        ordered = [views[node] for node in dict.fromkeys([*members, *views]) if node in views]
        pairs = [(view, model) for view in ordered for model in view.models if model.name in names]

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
            names = self._index().peers_names
            for record in network.peers.roster.unavailable(network.gossip.view.nodes):
                for name in filter(names.__contains__, record.models or ()):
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
        shared = [name for model in self.shared_status() for name in (model.name, *model.aliases)]
        taken = Names([*self._index().mesh, *shared])  # what a shared model needs is in `PeerStatus.turn_needs`
        found = network.peers.roster.only_models(network.gossip.view.nodes)
        found = {node: [name for name in names if not taken.takes(name)] for node, names in found.items()}
        return {node: names for node, names in found.items() if names}

    def names_of(self, kind: ModelKind) -> list[str]:
        """Return the names of all members' local models of one kind, including those of absent members."""
        names = {name for name, entry in self._own().items() if entry.kind == kind}
        names |= {name for name, holders in self._of_peers().items() if any(one.kind == kind for _, one in holders)}
        away = self._unavailable().items()
        return sorted(names | {name for name, holders in away if (holders[0].models or {}).get(name) == kind})

    def _serving_peers(self) -> dict[NodeId, NodeView]:
        views = self._node.network.peers.serving() if self._node.network is not None else {}
        return {node: view for node, view in views.items() if view.takes_requests}

    # -- the shared models -------------------------------------------------------------------------------------------

    async def shareable(self) -> dict[str, Weights]:
        """Return the files that the mesh can switch to, by full name: those in the latest listing, and earlier models.

        ``--local-memory off`` does not hide them, because it does not prevent a switch.
        """
        entries = [one for one in self._listing.entries.values() if one.kind == "generate" and one.has_files]
        found = {entry.name: replace(entry.weights, path=entry.path) for entry in entries}
        for known in reversed(() if self._switcher is None else self._switcher.history.models):
            path = Path(known.path)
            is_listed = any(one.path in (path, path.parent) for one in found.values())
            if known.path and not is_listed and await trio.to_thread.run_sync(known.has_files, abandon_on_cancel=True):
                ref = known.ref
                size_bytes = ref.trunk_bytes + ref.expert_bytes_total
                found.setdefault(ref.name, Weights(ref.name, path, "generate", size_bytes, 0, ref.digest[:16]))
        return found

    def _shared_models(self) -> tuple[SharedModel, ...]:
        return () if self._shared is None else self._shared.models()

    def _modelfile_of_shared(self, name: str) -> Modelfile | None:
        source = self._node.model_source
        index = self._index()
        pulled = [one for one in index.mesh if one.startswith(f"{LIBRARY_HOST}/")]
        for one in (name, source.ollama_name, *pulled) if source is not None else ():
            entry = self._entries.get(one)
            if entry is not None and entry.modelfile is not None and entry.weights in index.shared_weights:
                return entry.modelfile
        return None

    def _on_shared(self, entry: CatalogEntry) -> Selection | None:
        """Select the shared model whose weights a name has, with the name's Modelfile. None if there is none."""
        source = self._node.model_source
        digest = "" if entry.created is None else entry.created.shared_digest
        if source is not None and entry.modelfile is not None and entry.weights in self._index().shared_weights:
            digest = source.manifest.model_digest
        shared = next((model for model in self._shared_models() if model.digest == digest), None)
        return None if shared is None else Selection(shared.name, shared=shared, modelfile=entry.modelfile)

    def entry_of(self, selection: Selection) -> CatalogEntry | None:
        """Return a selected model's entry on this node's disk. A shared one may have it under another name."""
        if not selection.is_mesh_model:
            return selection.entry
        names = [selection.listed_name, *(self.mesh_names() if selection.name == self.mesh.model_name else ())]
        index = self._index()
        entries = filter(None, map(self._entries.get, names))
        return next((one for one in entries if one.weights in index.shared_weights or self._on_shared(one)), None)

    def _names_of_waiting(self, ref: ModelRef) -> list[str]:
        """Return the other names of a shared model that this node has not opened."""
        known = None if self._switcher is None else self._switcher.history.of_digest(ref.digest)
        if known is None or not known.path:
            return [ref.hub_name]
        path = Path(known.path)
        same = [one for one in self._entries.values() if _is_same_model((one.path, one.path), (path, path))]
        return _plain_names(same, known.ollama_name) or [ref.hub_name]

    def shared_status(self) -> list[SharedModelStatus]:
        """List the models that the mesh shares, the default one first."""
        if self._shared is None or self._switcher is None:
            return []
        current = self._shared.current()
        refs = {known.ref.digest: known.ref for known in self._switcher.history.models}
        refs |= {one.ref.digest: one.ref for one in self._switcher.ledger.shared_models}
        found = []
        for place, model in enumerate(self._shared_models()):
            ref = refs.get(model.digest)
            source = self._node.model_source
            is_open = source is not None and source.manifest.model_digest == model.digest
            names = self.mesh_names() if is_open or ref is None else self._names_of_waiting(ref)
            status = SharedModelStatus(
                name=model.name,
                digest=model.digest,
                size_bytes=0 if ref is None else ref.trunk_bytes + ref.expert_bytes_total,
                is_current=model == current,
                is_default=place == 0,
                may_sleep=model == current and self._shared.table.machine.may_sleep,
                short_name=self._short_name(names),
                aliases=[name for name in names if name and name != model.name],
            )
            found.append(status)
        return found

    def holders_of(self, name: str) -> list[NodeId]:
        """Return the peers that have a local model of some name."""
        theirs = self._of_peers()
        match = best_match(name, [theirs])
        return [] if match is None else [node for node, _ in theirs[match[1]]]

    @property
    def shares_none(self) -> bool:
        """Whether the node has started, and its mesh shares no model."""
        return self._node.phase == "idle"

    @property
    def has_only_unshared(self) -> bool:
        """Whether no shared model is about to appear: there is none, or the node is away from its mesh without it."""
        return self.shares_none or (isinstance(self.mesh, MeshModel) and self.mesh.waits_for_mesh)

    @property
    def default_name(self) -> str:
        """The model that ``default`` means: the shared one, or else the last one that was run. It may be empty."""
        if shared := self._shared_models():
            return shared[0].name
        return self._usage.last_name if self.shares_none else self.mesh.model_name


def _plain_names(entries: Iterable[CatalogEntry], ollama_name: str) -> list[str]:
    """Select, among the names of a shared model's files, those that have no other Modelfile than it has."""
    return [entry.name for entry in entries if ollama_name in ("", entry.name) and entry.created is None]


def _checked_name(path: Path, cache_dir: Path) -> str:
    """Return the name under which a path is listed. Raises `CheckpointError` if there is no model. Blocks."""
    if not path.exists() or kind_of(path) == "generate":
        Checkpoint.open(path, cache_dir=cache_dir)
    return model_name(path)


def _is_same_model(entry: tuple[Path, Path], mesh: tuple[Path, Path]) -> bool:
    """Compare two `ModelSource.places`. An entry may be a directory, while the mesh's is the one GGUF file in it."""
    return mesh[1] == entry[1] or (mesh[0].parent == entry[0] and mesh[0].suffix.lower() == ".gguf")
