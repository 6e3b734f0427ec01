"""Finds the model that a request names."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress

from meshmoe.core.errors import MeshmoeError, NotReadyError, RequestError
from meshmoe.library.matching import DEFAULT_NAME, NAME_CHARS_MAX, best_match, is_among, is_default, not_found
from meshmoe.mesh.switching.records import ModelRef
from meshmoe.mesh.table.events import Request, SharedModel
from meshmoe.mesh.table.machine import ModelTable
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.model.files.names import listed
from meshmoe.node.local.directory import Host, ModelDirectory, Selection
from meshmoe.node.local.memory import ModelMemory
from meshmoe.node.served_model import MeshModel, ServedModel, switching_error
from meshmoe.node.switch.driver import SwitchDriver
from meshmoe.node.table.driver import TableDriver
from meshmoe.node.table.shared import SharedDriver, key_of
from meshmoe.state.settings import NodeSettings


class ModelSelector(ModelDirectory):
    """Matches names against the directory.

    Attributes:
        table: Loads and unloads the models, and holds the requests that wait for them.
        memory: Says where a further model would fit; None without ``shared``.
    """

    def __init__(
        self, mesh: ServedModel, host: Host | None, switcher: SwitchDriver | None, shared: SharedDriver | None
    ) -> None:
        super().__init__(mesh, host, switcher, shared)
        self.table = shared.table if shared is not None else new_table(None if host is None else host.settings)
        self.memory = ModelMemory(mesh, self.table) if shared is not None and isinstance(mesh, MeshModel) else None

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
        if is_default(name):
            self._require_known_mesh(name)
            return self._select_shared(self.mesh.model_name)
        if not self._is_loaded(name):  # What is about to be loaded may have been updated, or not be known yet.
            await self._listing.refresh(is_needed=self._is_unheard_of(name))
        return self.resolve(name)

    def resolve(self, name: str) -> Selection:
        """Find a model by one of its names in the latest listing. It reads no file. Raises as `select`."""
        index = self._index()
        groups: list[Collection[str]] = [index.mesh, index.own_names, index.peers_names]
        match = self._match(name, groups)
        if (turn := self._waiting_model(name, match)) is not None:
            match = best_match(turn.hub_name, groups) if match is None and turn.hub_name else match
            if match is None or match[0] == 0 or not self._fits_one_node(turn, match[1]):
                return Selection(turn.name, shared=SharedModel(turn.digest, turn.name))
        match = match or self._match_former(name, groups)
        if match is None or match[0] == 2:
            self._require_known_mesh(name)
        if match is None:
            raise self._not_found(name)
        group, found = match
        self.references.put_full_name(name[:NAME_CHARS_MAX], found)
        if group == 0:
            return self._select_shared(found)
        holders = self._of_peers(found).get(found, [])
        if (entry := index.own.get(found)) is None and not holders:
            raise self._absence(found, self._unavailable()[found])
        if entry is not None and (on_shared := self._on_shared(entry)) is not None:
            return on_shared
        kind = holders[0][1].kind if entry is None else entry.kind
        peers = [node for node, model in holders if model.kind == kind]
        return Selection(found, kind, entry, peers, modelfile=None if entry is None else entry.modelfile)

    def _match(self, name: str, groups: Sequence[Collection[str]]) -> tuple[int, str] | None:
        """Match a name. A peer's model takes over a name that has selected another only if that is its exact name."""
        before = self.references.full_name(name)
        if before is None or not any(before in group for group in groups):
            return best_match(name, groups)
        theirs = self._index().peers_names
        return best_match(name, [*groups[:2], [*theirs.exactly(name), *([before] if before in theirs else [])]])

    def _not_found(self, name: str) -> RequestError:
        lost = (one for one in self._entries.values() if not one.has_files and is_among(name, [one.name]))
        if (entry := next(lost, None)) is not None and entry.created is not None:
            what = f"the weights that {entry.name} has taken from {entry.created.source} have changed or are gone"
            advice = f"create it again, or delete it with `meshmoe rm {entry.name}`"
            return RequestError(f"{what}: {advice}", param="model", code="model_not_found", http_status=404)
        return not_found(name, self.mesh.model_name, {*self._own(), *self._index().peers_names})

    def _is_loaded(self, name: str) -> bool:
        """Return whether a name is exactly that of a model whose weights this node has open."""
        index = self._index()
        entries = [index.own[one] for one in index.own_names.exactly(name)]
        is_open = any(one.weights in self.table.loaded or one.weights in index.shared_weights for one in entries)
        return is_open or bool(index.mesh.exactly(name))

    def _select_shared(self, name: str) -> Selection:
        """Select the mesh's model by one of its names, with the Modelfile that this name has on disk now."""
        return self._select_loaded()._replace(modelfile=self._modelfile_of_shared(name))

    def _is_unheard_of(self, name: str) -> bool:
        """Return whether only a new search of the disk could find a model of this name."""
        shared = [model.name for model in self._shared_models()]
        index = self._index()
        try:
            return best_match(name, [shared, index.mesh, index.own_names, index.peers_names]) is None
        except RequestError:  # it fits several
            return False

    def _select_loaded(self) -> Selection:
        """Select the shared model that this node has. Raises `NotReadyError` while the mesh is changing to another."""
        source = self._node.model_source
        if self._shared is None or source is None:
            return Selection(self.mesh.model_name)
        if key_of(source) != self._shared.current():
            raise switching_error()
        return Selection(self.mesh.model_name, shared=key_of(source))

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
        offers = [view.load.offer for node, _ in self._of_peers(name).get(name, ()) if (view := views[node]).load]
        if name in self._own() and self.memory is not None:
            offers.append(self.memory.offer())
        size_bytes = model.trunk_bytes + model.expert_bytes_total
        return any(offer is None or size_bytes <= offer.free_bytes + (offer.gpu_bytes or 0) for offer in offers)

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

    def select_own(self, name: str) -> Selection:
        """Find the local model that a peer has forwarded a request for, by the name that this node announced.

        Raises:
            NotReadyError: This node no longer has it.
        """
        if (entry := self._own().get(name)) is None:
            raise NotReadyError(f"{name} is no longer on the node that had it: try again")
        return self._on_shared(entry) or Selection(name, entry.kind, entry, modelfile=entry.modelfile)


def new_table(settings: NodeSettings | None) -> TableDriver:
    """Create a node's table of models, or one that stays empty for a program's own service."""
    if settings is None:
        return TableDriver(ModelTable(0.0, 0))
    return TableDriver(ModelTable(settings.keep_alive_s, settings.local_memory_bytes, settings.shared_keep_alive_s))
