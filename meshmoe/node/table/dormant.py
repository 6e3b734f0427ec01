"""What a node knows and publishes about its shared model while that sleeps."""

from __future__ import annotations

import time
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import trio

from meshmoe.core.errors import CapacityError, CheckpointError, MeshmoeError
from meshmoe.core.expert_sets import ExpertSet
from meshmoe.core.ids import ExpertId
from meshmoe.library.needs import needs_of
from meshmoe.loading.source import ModelSource
from meshmoe.memory.division import holdable_bytes
from meshmoe.memory.needs import ModelNeeds
from meshmoe.mesh.availability import Availability, OwnState
from meshmoe.mesh.gossip.values import pack
from meshmoe.mesh.gossip.whereabouts import Stored
from meshmoe.mesh.table.events import ModelMemory
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.files.local import small_files_stamp, weight_files
from meshmoe.model.store.forms import may_write_files
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.tokenizer import load_tokenizer
from meshmoe.native.packed_files import are_experts_large
from meshmoe.network.network import Network
from meshmoe.node.worker import Worker
from meshmoe.sharing.drivers.custody.hub import hub_access_for
from meshmoe.state.offers import idle_offer
from meshmoe.state.settings import NodeSettings
from meshmoe.status.context import LastContext


class Share(NamedTuple):
    """A node's part in a shared model that has closed, which it takes up again when the model opens.

    Attributes:
        planned: The experts that its plan gave to it.
        capacity_bytes, can_page: See `Stored`.
        ram_bytes: The RAM that it had taken or had been promised, with the smallest KV cache that it accepts.
        lendable_bytes: What that cache has beyond it, unless small models need it.
        context: The context that it had, if it has been loaded.
    """

    planned: tuple[ExpertId, ...]
    capacity_bytes: int
    can_page: bool
    ram_bytes: int = 0
    lendable_bytes: int = 0
    context: LastContext | None = None

    @classmethod
    def of(cls, worker: Worker, memory: ModelMemory, context: LastContext) -> Share:
        """Return the part that a worker has now."""
        capacity_bytes = worker.custody.budget.memory_bytes * 100 // worker.compact_percent
        ram_bytes = memory.booked_bytes - memory.lendable_bytes
        lendable_bytes = memory.lendable_bytes + memory.lent_bytes
        return cls(
            tuple(worker.custody.wanted), capacity_bytes, worker.maps_experts, ram_bytes, lendable_bytes, context
        )


@dataclass(frozen=True, slots=True)
class DormantModel:
    """A shared model that sleeps on this node."""

    network: Network
    availability: Availability
    on_disk: ExpertSet

    def problem(self) -> MeshmoeError | None:
        """Return why a request would be refused after waking the model, or None if it would be served."""
        own = OwnState(self.on_disk, is_dormant=True)
        return self.availability.problem(self.network.gossip.view.nodes, own, time.time())


class DiskCheck:
    """Finds out whether a closed model could be opened again. While nothing changes, it only looks at time stamps.

    Attributes:
        opened_stamp: The result of `read_stamp` when the model was opened.
    """

    def __init__(self, source: ModelSource, cache_dir: Path) -> None:
        self.opened_stamp: object = None
        self._store = source.store
        self._needed = [unit.path for unit in source.manifest.common_units()]
        self._path = source.path if source.store is None else None
        self._cache_dir = cache_dir
        self._checked_stamp: object = None
        self._problem = ""

    def read_stamp(self) -> object:
        """Return the state of the user's small files, and the names of the weight files that exist. Blocks."""
        weights: list[Path] = []
        if self._path is not None:
            with suppress(CheckpointError, OSError):
                weights = [file for file in weight_files(self._path) if file.exists()]
        return small_files_stamp(self._path), weights

    def problem(self) -> str:
        """Return why the model cannot be opened, or nothing. A store forgets the experts that were deleted. Blocks."""
        if self._store is not None:
            return self._check_store(self._store)
        stamp = self.read_stamp()
        if self._path is None or stamp == self.opened_stamp:
            return ""
        stamp = stamp, _modified_ns(self._path)
        if stamp != self._checked_stamp:
            self._problem = self._try_update(self._path)
            self._checked_stamp = stamp
        return self._problem

    def _check_store(self, store: PartialStore) -> str:
        for name in self._needed:
            if _modified_ns(store.directory / name) is None:
                return f"{store.directory / name} is missing"
        stamp = _modified_ns(store.directory / "experts")
        if stamp is None or stamp != self._checked_stamp:  # It may have been filled and deleted since the last check.
            store.forget_missing()
            self._checked_stamp = stamp
        return ""

    def _try_update(self, path: Path) -> str:
        try:
            with closing(Checkpoint.open(path, cache_dir=self._cache_dir)) as checkpoint:
                load_tokenizer(checkpoint.directory)
        except (CheckpointError, OSError) as error:
            return str(error)
        return ""


def _modified_ns(path: Path) -> int | None:
    try:
        return path.stat().st_mtime_ns
    except OSError:
        return None


def stored_entry(on_disk: ExpertSet, share: Share) -> tuple[Stored, ...]:
    """Return the gossip entry for a sleeping model, or nothing if it has too many experts for one: over 60,000."""
    stored = Stored(on_disk.bitmaps(), share.capacity_bytes, share.can_page)
    try:
        pack(stored)
    except ValueError:
        return ()
    return (stored,)


async def publish_dormant(settings: NodeSettings, network: Network, source: ModelSource) -> DormantModel:
    """Tell the mesh what this node has of a model that has slept since the node started."""
    weights = source.source

    def survey() -> tuple[Availability, ExpertSet, tuple[Stored, ...]]:
        needs = needs_of(weights, settings.weights, settings.dtype)
        # Capacities count the experts as they are packed in memory.
        stored_bytes = sum(layer.expert_bytes * layer.n_experts for layer in weights.layers)
        layer_bytes = [layer.expert_bytes * needs.expert_bytes // stored_bytes for layer in weights.layers]
        sizes = {expert: layer_bytes[expert.layer] for expert in weights.experts()}
        digest = source.manifest.model_digest
        availability = Availability(settings.node, digest, sizes, weights.architecture.part, network.peers.roster)
        availability.hub = hub_access_for(source)
        on_disk = ExpertSet.of(filter(weights.has_expert, sizes))
        return availability, on_disk, stored_entry(on_disk, _expected_share(settings, source, needs))

    availability, on_disk, stored = await trio.to_thread.run_sync(survey)
    network.gossip.publish(*stored)
    return DormantModel(network, availability, on_disk)


def _expected_share(settings: NodeSettings, source: ModelSource, needs: ModelNeeds) -> Share:
    has_files = may_write_files(settings.packed_copy, is_from_peers=source.store is not None)
    try:
        capacity_bytes = holdable_bytes(idle_offer(settings), needs)
    except CapacityError:
        capacity_bytes = 0
    return Share((), capacity_bytes, has_files and are_experts_large(needs.expert_bytes_max, needs.expert_bytes))
