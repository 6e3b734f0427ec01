"""Finds the model that a request names, and decides whether the mesh, this node or a peer answers for it."""

from __future__ import annotations

from contextlib import suppress

from meshmoe.core.errors import MeshmoeError, NotReadyError, RequestError
from meshmoe.library.matching import DEFAULT_NAME, NAME_CHARS_MAX, Copy, Match, is_among, is_default, not_found, resolve
from meshmoe.memory.needs import MemoryOffer
from meshmoe.mesh.switching.records import ModelRef
from meshmoe.mesh.table.events import Request, SharedModel
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.model.files.names import listed
from meshmoe.node.local.catalog import CatalogEntry
from meshmoe.node.local.directory import Host, ModelDirectory, Selection
from meshmoe.node.local.memory import ModelMemory
from meshmoe.node.served_model import switching_error
from meshmoe.node.table.shared import SharedDriver, key_of


class ModelSelector(ModelDirectory):
    """Matches names against the directory.

    Attributes:
        table: Loads and unloads the models, and holds the requests that wait for them.
        memory: Says where a further model would fit.
    """

    def __init__(self, host: Host, mesh: SharedDriver) -> None:
        super().__init__(host, mesh)
        self.table = mesh.table
        self.memory = ModelMemory(host.settings, mesh)

    @property
    def is_unsettled(self) -> bool:
        """Whether the node is starting or switching, so that it does not know all models now."""
        self.mesh.update()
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
        decided = self._switcher.ledger.decided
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
            if shared := self.mesh.models():
                owner = self._index().names.owner(shared[0].name)
                if owner is None or not owner.precedes_shared:
                    return self._with_preset(Selection(shared[0].name, shared=shared[0]))
                name = owner.name
            elif self.shares_none:
                return await self._select_last()
        if self._offers_bundled and is_among(name, [bundled_model_dir().name]):
            self._listing.catalog.own = [*self.host.settings.local_models, bundled_model_dir()]
        if is_default(name):
            self._require_known_mesh(name)
            return self._select_open()
        if not self._is_loaded(name):  # What is about to be loaded may have been updated, or not be known yet.
            await self._listing.refresh(is_needed=self._meaning(name) is None)
        return self.select_listed(name)

    def select_listed(self, name: str) -> Selection:
        """Do what `select` does with the latest listing, for a name other than ``default``. It reads no file."""
        index = self._index()
        found = self._meaning(name) or self._successor(name)
        if found is None or found.place == "member":
            self._require_known_mesh(name)
        if found is None:
            raise not_found(name, self.mesh.model_name, {*index.own, *index.theirs})
        self.references.put_full_name(name[:NAME_CHARS_MAX], found.name)
        if (ref := index.waiting.get(found.digest)) is None:
            return self._select_open() if found.place == "mesh" else self._select_local(found.name)
        local = next((one for one in self.mesh_names(ref.digest) if one in index.own or one in index.theirs), None)
        if local is not None and self._fits_one_node(ref, local):
            return self._select_local(local)
        return Selection(ref.name, shared=SharedModel(ref.digest, ref.name))

    def _meaning(self, name: str) -> Copy | None:
        """`resolve` a name. A peer's model takes over one that has selected another only if that is its full name."""
        names = self._index().names
        before = names.owner(self.references.full_name(name) or "")
        found = resolve(name, names, Match.FULL)
        return found or resolve(name, names, among=lambda one: before in (None, one) or one.place != "member")

    def _successor(self, name: str) -> Copy | None:
        """Find an earlier model of the mesh among the local ones, where it has its name on the hub.

        Raises:
            RequestError: The name is that of an earlier model, which no node offers.
        """
        former = resolve(name, self._index().former, Match.FULL)
        if former is None or (known := self._history.of_digest(former.digest)) is None:
            return None
        found = resolve(known.ref.names[-1], self._index().names) if known.ref.hub_name else None
        if found is not None or not self.mesh.model_name:
            return found
        what = (
            f"the mesh serves {self.mesh.model_name!r} now, not {known.ref.name!r}: ask for {DEFAULT_NAME!r} to follow "
            "every switch, switch with `meshmoe model use NAME`, or serve both by restarting with --local-model PATH"
        )
        raise RequestError(what, param="model", code="model_not_found", http_status=404)

    def _is_loaded(self, name: str) -> bool:
        """Return whether a name is in full that of a model whose weights this node has open."""
        index = self._index()
        found = resolve(name, index.names, Match.FULL)
        if isinstance(found, CatalogEntry):
            return found.weights in self.table.loaded or index.shared_weights.get(found.weights) == self._open_digest
        return found is not None and found.place == "mesh" and found.digest not in index.waiting

    def _select_local(self, name: str) -> Selection:
        """Select a local model of this node or of its peers by its full name."""
        holders = self._of_peers(name).get(name, [])
        if (entry := self._own().get(name)) is None and not holders:
            if absent := self._unavailable().get(name):
                raise self._absence(name, absent)
            advice = f"create it again, or delete it with `meshmoe rm {name}`"
            what = f"the weights that {name} was created from have changed or are gone: {advice}"
            raise RequestError(what, param="model", code="model_not_found", http_status=404)
        if entry is not None and (on_shared := self._on_shared(entry)) is not None:
            return on_shared
        kind = holders[0][1].kind if entry is None else entry.kind
        return Selection(name, kind, entry, [node for node, model in holders if model.kind == kind], preset=entry)

    def _on_shared(self, entry: CatalogEntry) -> Selection | None:
        """Select the shared model whose weights a name has, with the name's Modelfile. None if there is none."""
        index = self._index()
        digest = None if entry.modelfile is None else index.shared_weights.get(entry.weights)
        if digest in index.waiting and self._shares_local_load(entry, index.waiting[digest]):
            digest = None
        if digest is None and entry.created is not None:
            digest = entry.created.shared_digest
        shared = next((model for model in self.mesh.models() if model.digest == digest), None)
        return None if shared is None else Selection(shared.name, shared=shared, preset=entry)

    def _shares_local_load(self, entry: CatalogEntry, waiting: ModelRef) -> bool:
        """Return whether a name for the weights of a waiting model goes without a turn, as that model's own do."""
        names = self.mesh_names(waiting.digest)
        is_local_too = any(name in self._own() for name in names)
        return entry.name in names or (is_local_too and _fits(waiting, self.memory.offer()))

    def _select_open(self) -> Selection:
        """Select the shared model that this node has. Raises `NotReadyError` while the mesh is changing to another."""
        source = self.host.model_source
        if source is None:
            return Selection(self.mesh.model_name)
        if key_of(source) != self.mesh.current():
            raise switching_error()
        return self._with_preset(Selection(self.mesh.model_name, shared=key_of(source)))

    def _with_preset(self, selection: Selection) -> Selection:
        """Give the open shared model the Modelfile that it has on disk now."""
        is_open = selection.shared is not None and selection.shared.digest == self._open_digest
        copies = (one for one in self._index().shared.copies if is_open and one.digest == self._open_digest)
        return selection._replace(preset=next((one for one in copies if isinstance(one, CatalogEntry)), None))

    def _fits_one_node(self, model: ModelRef, name: str) -> bool:
        """Return whether a node has a shared model as a local one too, and the memory to run it alone.

        Raises:
            NotReadyError: The mesh is switching, and the nodes do not know their memory.
        """
        if self.is_unsettled:
            raise switching_error()
        views = self._serving_peers()
        offers = [view.load.offer for node, _ in self._of_peers(name).get(name, ()) if (view := views[node]).load]
        if name in self._own():
            offers.append(self.memory.offer())
        return any(_fits(model, offer) for offer in offers)

    def select_shared(self, name: str) -> SharedModel:
        """Find a name among the shared models alone. Raises `RequestError`."""
        shared = {model.digest: model for model in self.mesh.models()}
        if (found := resolve(name, self._index().shared)) is not None and found.digest in shared:
            return shared[found.digest]
        known = f"it shares {listed(model.name for model in shared.values())}" if shared else "it shares none"
        raise RequestError(f"the mesh does not share {name[:NAME_CHARS_MAX]!r}: {known}", http_status=404)

    def select_stored(self, name: str) -> str:
        """Return the full name of the one model that a name means, wherever it is stored. Raises `RequestError`."""
        index = self._index()
        names = {
            *(model.name for model in self.mesh.models()),
            *index.own,
            *index.theirs,
            *self.mesh.disks.stored_names(),
        }
        if (download := self.mesh.downloads.machine.pending) is not None:
            names.add(download.model.name)
        found = resolve(name, index.shared, Match.FULL)
        if shared := [model.name for model in self.mesh.models() if found is not None and model.digest == found.digest]:
            return shared[0]
        if (found := resolve(name, [Copy("member", one) for one in sorted(names)], Match.NO_TAG)) is not None:
            return found.name
        if (found := resolve(name, index.former, Match.FULL)) is not None:  # A member that is off may have parts of it.
            return found.name
        what = f"no machine has a model named {name[:NAME_CHARS_MAX]!r}: `meshmoe list` shows their models"
        raise RequestError(what, code="model_not_found", http_status=404)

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

    def select_own(self, name: str) -> Selection:
        """Find the local model that a peer has forwarded a request for, by the name that this node announced.

        Raises:
            NotReadyError: This node no longer has it.
        """
        if (entry := self._own().get(name)) is None:
            raise NotReadyError(f"{name} is no longer on the node that had it: try again")
        return self._on_shared(entry) or Selection(name, entry.kind, entry, preset=entry)


def _fits(model: ModelRef, offer: MemoryOffer | None) -> bool:
    """Return whether a node could run a model alone. One whose memory is not known gets the benefit of the doubt."""
    return offer is None or model.trunk_bytes + model.expert_bytes_total <= offer.free_bytes + (offer.gpu_bytes or 0)
