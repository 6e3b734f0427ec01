"""Which models exist in a mesh, under which names, and on which nodes."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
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
from meshmoe.library.finding import former_names
from meshmoe.library.history import KnownModel, ModelHistory
from meshmoe.library.matching import DEFAULT_NAME, Copy, Names, is_among, is_default
from meshmoe.library.places import served_copies
from meshmoe.loading.source import ModelSource
from meshmoe.mesh.availability import last_seen, start_advice
from meshmoe.mesh.gossip.values import LocalModelInfo
from meshmoe.mesh.gossip.view import NodeView
from meshmoe.mesh.gossip.whereabouts import MemberRecord
from meshmoe.mesh.switching.records import ModelRef
from meshmoe.mesh.table.events import SharedModel
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.kinds import ModelKind
from meshmoe.network.network import Network
from meshmoe.node.local.catalog import CatalogEntry, Weights, has_files
from meshmoe.node.local.listing import Listing
from meshmoe.node.local.references import References
from meshmoe.node.local.usage import PATHS_MAX, Usage, write_usage
from meshmoe.node.table.shared import SharedDriver
from meshmoe.node.worker import Worker
from meshmoe.state.paths import model_name
from meshmoe.state.settings import NodeSettings
from meshmoe.status.schema import SharedModelStatus


class Host(Protocol):
    """The node, as its local models see it."""

    settings: NodeSettings

    @property
    def network(self) -> Network | None:
        """Its connections."""

    @property
    def model_source(self) -> ModelSource | None:
        """The files of the mesh's model."""

    @property
    def worker(self) -> Worker | None:
        """The components of that model."""

    @property
    def phase(self) -> str:
        """What it is doing."""


class Selection(NamedTuple):
    """The model that a name selects.

    Attributes:
        name: The name under which it is listed.
        kind: The requests that it answers.
        entry: Its files, if it is a local model of this node.
        peers: The other nodes that have it as a local model. `meshmoe.node.local.ranking` says which may answer.
        shared: Which of the mesh's shared models it is; None means the current one.
        preset: The entry on this node's disk that gives the name its Modelfile and its license, if any.
    """

    name: str
    kind: ModelKind = "generate"
    entry: CatalogEntry | None = None
    peers: Sequence[NodeId] = ()
    shared: SharedModel | None = None
    preset: CatalogEntry | None = None

    @property
    def modelfile(self) -> Modelfile | None:
        """The one that the name has on this node, if any."""
        return None if self.preset is None else self.preset.modelfile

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
        names: All of them: the shared models', this node's, and those of all other members, running or not.
        shared: Those of the shared models alone.
        former: Those of the models that this node has seen shared.
        own: This node's local models, except those with a name of the shared model that it has open.
        theirs: The same for the other members.
        waiting: The shared models that this node has not opened, by digest.
        shared_weights: The files on this node's disk that a shared model has, each with its digest.
    """

    names: Names
    shared: Names
    former: Names
    own: dict[str, CatalogEntry]
    theirs: set[str]
    waiting: dict[str, ModelRef]
    shared_weights: dict[Weights, str]


class ModelDirectory:
    """The mesh's shared models, this node's local ones, and those that its peers announce.

    All methods need the trio thread.
    """

    def __init__(self, host: Host, mesh: SharedDriver) -> None:
        self.mesh = mesh
        self.host = host
        self.references = References()
        """What the names have meant so far."""
        self._switcher = mesh.switcher
        self._usage = Usage()
        self._saving = trio.Lock()
        self._listing = Listing(self._note_scan)
        self._indexed: tuple[object, _Index] | None = None

    @property
    def _entries(self) -> dict[str, CatalogEntry]:
        """The listed models that clients and peers may see, which with ``--local-memory off`` are none."""
        return {} if self.host.settings.local_memory_bytes == 0 else self._listing.entries

    @property
    def _history(self) -> ModelHistory:
        return self._switcher.files.history

    async def refresh(self) -> None:
        """Search the disk for models again, and announce any change. A drive that stalls delays this only briefly."""
        self.mesh.disks.wake()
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
        name = await trio.to_thread.run_sync(_checked_name, path, self.host.settings.cache_dir)
        replaced = self._entries.get(name)  # of two files with one name, the one that was run last is meant
        others = [one for one in self._usage.paths if Path(one) not in (path, replaced and replaced.path)]
        await self._save(msgspec.structs.replace(self._usage, paths=(str(path), *others)[:PATHS_MAX]))
        await self._listing.refresh(is_needed=True)
        if self._name_at(path, real_path) is None or is_among(name, [DEFAULT_NAME, *self.mesh_names()]):
            raise RequestError(f"another model is already named {name!r}: rename {path}", http_status=409)
        return name

    def _name_at(self, path: Path, real_path: Path) -> str | None:
        source = self.host.model_source
        if source is not None and source.path is not None and _is_same_model((path, real_path), source.places):
            return self.mesh.model_name
        own = (one for one in self._own().values() if not one.created)
        return next((one.name for one in own if _is_same_model((one.path, one.real_path), (path, real_path))), None)

    @property
    def _offers_bundled(self) -> bool:
        """Whether a request may name the bundled model, as it may on a node that was started without arguments."""
        return self.shares_none and self.host.settings.local_memory_bytes != 0

    async def note_run(self, name: str) -> None:
        """Make a model the one that ``default`` means while there is no shared one."""
        if name != self._usage.last_name:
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
        self._listing.catalog.added = usage.paths
        with trio.CancelScope(shield=True):  # the client of a finished response may already have gone
            async with self._saving:
                await trio.to_thread.run_sync(write_usage, self.host.settings.state_dir, self._usage)

    # -- names -------------------------------------------------------------------------------------------------------

    def _index(self) -> _Index:
        """Return the index of all names. It is built again only if something that it depends on has changed."""
        network = self.host.network
        announced = [view.models for view in self._serving_peers().values()]
        absent = [] if network is None else network.peers.roster.unavailable(network.gossip.view.nodes)
        remembered = [(record.models or {}, record.preceding) for record in absent]
        shared = self.host.model_source, self.mesh.models(), self.mesh.model_name, self.mesh.model_aliases
        key = self._entries, announced, remembered, shared, self._history.models
        index = self._indexed[1] if self._indexed is not None and self._indexed[0] == key else None
        if index is None:
            members = [
                Copy("member", model.name, is_exact=model.is_exact, precedes_shared=model.precedes_shared)
                for models in announced
                for model in models
            ]
            for names, preceding in remembered:
                members += [Copy("member", name, precedes_shared=name in preceding) for name in names]
            index = self._build_index(members)
        self._indexed = key, index  # the new key's parts are compared by identity next time
        return index

    def _build_index(self, members: Sequence[Copy]) -> _Index:
        digests = {model.digest for model in self.mesh.models()}
        refs = [one.ref for one in self._history.ledger.shared_models if one.ref.digest in digests]
        waiting = {ref.digest: ref for ref in refs if ref.digest != self._open_digest}
        first = list(self._shared_copies(waiting))
        shared = Names(copy for copy in first if copy.place == "mesh")
        places = {digest: self._places_of(digest) for digest in (*waiting, self._open_digest)}
        same = {entry.weights: digest for digest, at in places.items() for entry in self._entries_at(at)}
        index = _Index(Names(), shared, Names(former_names(reversed(self._history.models))), {}, set(), waiting, same)
        for copy in sorted([*first, *self._entries.values(), *members], key=lambda one: not one.precedes_shared):
            # A peer's download of ``ollama.com/NAME`` does not answer for the ``NAME:latest`` that was created here.
            owner = index.names.owner(copy.listed_name if copy.place == "member" else copy.name)
            if owner is None:
                index.names.add(copy)
            elif not _is_another_copy(copy, owner, waiting):
                continue
            is_usable = has_files(copy) or (copy.created is not None and copy.created.shared_digest in digests)
            if copy.place == "member":
                index.theirs.add(copy.name)
            elif isinstance(copy, CatalogEntry) and is_usable and copy.place != "mesh" and not is_default(copy.name):
                index.own.setdefault(copy.name, copy)
        return index

    def _shared_copies(self, waiting: dict[str, ModelRef]) -> Iterator[Copy]:
        """Yield all names of the shared models, beginning with the one that this node has open."""
        names = [self.mesh.model_name, *self.mesh.model_aliases] if self.mesh.model_name else []
        taken = {model.name for model in self.mesh.models()}
        if (source := self.host.model_source) is None:
            yield from (Copy("mesh", name) for name in names)
        elif names:
            on_hub = [] if "@" in source.name else [source.origin.partition("@")[0], source.hub_name]
            names += [source.origin, *(name for name in on_hub if name not in taken)]
            yield from self._copies_of(self._open_digest, names, source.ollama_name)
        for ref in waiting.values():
            known = self._history.of_digest(ref.digest) or KnownModel(ref)
            names = [ref.name, *(name for name in ref.names if name not in taken)]
            yield from self._copies_of(ref.digest, names, known.ollama_name)

    def _places_of(self, digest: str) -> tuple[Path, Path]:
        """Return where this node has a shared model's files, as `ModelSource.places` does."""
        if (source := self.host.model_source) is not None and digest == self._open_digest:
            return source.places
        known = self._history.of_digest(digest)
        path = Path("" if known is None else known.path)
        return path, path

    def _copies_of(self, digest: str, names: list[str], ollama_name: str) -> Iterator[Copy]:
        """Yield a shared model under some names, and under those that its files have here with the same Modelfile.

        If it has none, Ollama's names for its files keep their own Modelfiles, which only this node can apply.
        """
        same = [entry for entry in self._entries_at(self._places_of(digest)) if not entry.created]
        plain = {one.name: one for one in same if one.name == ollama_name or not (ollama_name or one.is_exact)}
        for name in dict.fromkeys(filter(None, [*names, *plain])):
            copy = plain.get(name) or Copy("mesh", name, short_name=self._short_name([name]))
            yield replace(copy, place="mesh", digest=digest)
        yield from (replace(one, precedes_shared=True) for one in same if one.is_exact and not ollama_name)

    def _entries_at(self, places: tuple[Path, Path]) -> list[CatalogEntry]:
        entries = self._entries.values()
        return [one for one in entries if one.has_files and _is_same_model((one.path, one.real_path), places)]

    @property
    def _open_digest(self) -> str:
        source = self.host.model_source
        return "" if source is None else source.manifest.model_digest

    def mesh_names(self, digest: str = "") -> list[str]:
        """Return all names of a shared model, by default the open one, including those that it was downloaded under."""
        return [copy.name for copy in self._index().shared.copies if copy.digest == (digest or self._open_digest)]

    def _short_name(self, names: Sequence[str]) -> str:
        """Return the short name with which a model that has these names was pulled, on any member. It may be empty."""
        if any("@" in name and name in self._entries for name in names):  # the short name means an update of it now
            return ""
        copies = (self._entries.get(name) or Copy("member", name) for name in names)
        return next((copy.listed_name for copy in copies if copy.listed_name != copy.name), "")

    def _own(self) -> dict[str, CatalogEntry]:
        return self._index().own

    def _of_peers(self, name: str | None = None) -> dict[str, list[tuple[NodeId, LocalModelInfo]]]:
        """Return the peers' local models by name, or only one. The reference comes first, then the oldest member."""
        views = self._serving_peers()
        members = self.host.network.peers.roster.records if self.host.network is not None else {}
        names = self._index().theirs if name is None else {name}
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
        if (network := self.host.network) is not None:
            names = self._index().theirs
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
        assert self.host.network is not None
        if running := [record.node for record in holders if record.node in self.host.network.gossip.view.nodes]:
            return NotReadyError(f"{name} is on node {running[0]}, which is unavailable now: try again in a moment")
        age = format_age(time.time() - holders[0].seen_s)
        where = f"node {holders[0].node}, which is unavailable (last seen {age})"
        if len(holders) > 1:
            where = f"nodes {last_seen(holders, time.time())}, which are unavailable"
        nodes = [record.node for record in holders]
        peers = self.host.network.peers
        advice = start_advice(peers.roster, self.host.network.gossip.view.nodes, nodes, is_one_enough=True)
        return NotReadyError(f"{name} is on {where}: {advice}")

    def only_models(self) -> dict[NodeId, list[str]]:
        """Return, for each running or absent member that has any, its local models that no other serving node has."""
        if (network := self.host.network) is None:
            return {}
        shared = self._index().shared  # what a shared model needs is in `PeerStatus.turn_needs`
        found = network.peers.roster.only_models(network.gossip.view.nodes)
        found = {node: [name for name in names if not shared.owner(name)] for node, names in found.items()}
        return {node: names for node, names in found.items() if names}

    def names_of(self, kind: ModelKind) -> list[str]:
        """Return the names of all members' local models of one kind, including those of absent members."""
        names = {name for name, entry in self._own().items() if entry.kind == kind}
        names |= {name for name, holders in self._of_peers().items() if any(one.kind == kind for _, one in holders)}
        away = self._unavailable().items()
        return sorted(names | {name for name, holders in away if (holders[0].models or {}).get(name) == kind})

    def _serving_peers(self) -> dict[NodeId, NodeView]:
        views = self.host.network.peers.serving() if self.host.network is not None else {}
        return {node: view for node, view in views.items() if view.takes_requests}

    # -- the shared models -------------------------------------------------------------------------------------------

    async def shareable(self) -> Names:
        """Return the names that a switch may be asked for. Files come first, because they may be an update.

        ``--local-memory off`` does not hide them, because it does not prevent a switch.
        """
        await self.refresh()
        served = await trio.to_thread.run_sync(served_copies, self._history, abandon_on_cancel=True)
        entries = [one for one in self._listing.entries.values() if one.kind == "generate"]
        members = [Copy("member", name) for name in self._of_peers()]
        return Names([*entries, *served, *self._index().former.copies, *members])

    def shared_status(self) -> list[SharedModelStatus]:
        """List the models that the mesh shares, the default one first."""
        current = self.mesh.current()
        refs = {known.ref.digest: known.ref for known in self._history.models}
        refs |= {one.ref.digest: one.ref for one in self._history.ledger.shared_models}
        found = []
        for place, model in enumerate(self.mesh.models()):
            ref = refs.get(model.digest)
            names = self.mesh_names(model.digest)
            status = SharedModelStatus(
                name=model.name,
                digest=model.digest,
                size_bytes=0 if ref is None else ref.trunk_bytes + ref.expert_bytes_total,
                is_current=model == current,
                is_default=place == 0,
                may_sleep=model == current and self.mesh.machine.shared.may_sleep,
                short_name=self._short_name(names),
                aliases=[name for name in names if name != model.name],
            )
            found.append(status)
        return found

    @property
    def shares_none(self) -> bool:
        """Whether the node has started, and its mesh shares no model."""
        return self.host.phase == "idle"

    @property
    def has_only_unshared(self) -> bool:
        """Whether no shared model is about to appear: there is none, or the node is away from its mesh without it."""
        return self.shares_none or self.mesh.waits_for_mesh

    @property
    def default_name(self) -> str:
        """The model that ``default`` means: the shared one, or else the last one that was run. It may be empty."""
        if shared := self.mesh.models():
            return shared[0].name
        return self._usage.last_name if self.shares_none else self.mesh.model_name


def _is_another_copy(copy: Copy, owner: Copy, waiting: Collection[str]) -> bool:
    """Return whether a model may answer for the one that has taken its name. A shared one must be waiting for that."""
    return owner.digest in waiting and not copy.created if owner.place == "mesh" else owner.name == copy.name


def _checked_name(path: Path, cache_dir: Path) -> str:
    """Return the name under which a path is listed. Raises `CheckpointError` if there is no model. Blocks."""
    if not path.exists() or kind_of(path) == "generate":
        Checkpoint.open(path, cache_dir=cache_dir).close()
    return model_name(path)


def _is_same_model(entry: tuple[Path, Path], mesh: tuple[Path, Path]) -> bool:
    """Compare two `ModelSource.places`. An entry may be a directory, while the mesh's is the one GGUF file in it."""
    return mesh[1] == entry[1] or (mesh[0].parent == entry[0] and mesh[0].suffix.lower() == ".gguf")
