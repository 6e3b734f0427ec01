"""Prepares a node for another model while it serves the current one: estimate memory, fetch weights, load on trial."""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.library.hub.parts", "meshmoe.library.hub.resuming"]

import gc
import logging
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from pathlib import Path

import msgspec
import trio

from meshmoe.chat.tokenizers import template_problem
from meshmoe.core.errors import CapacityError, CheckpointError, JoinError, MeshmoeError, PeerError, cause
from meshmoe.core.expert_sets import ExpertSet, ExpertSizes
from meshmoe.core.ids import NodeId
from meshmoe.core.resources import memory
from meshmoe.core.system import system
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.library.hub.parts import HubParts, looked_up
from meshmoe.library.hub.resuming import DamagedFileError
from meshmoe.library.hub.staging import download_digest, staging_store
from meshmoe.library.inventory import directory_bytes
from meshmoe.library.needs import needs_of, needs_of_loaded, stored_needs
from meshmoe.loading.source import ModelSource
from meshmoe.loading.trunk import load_for_node
from meshmoe.memory.division import holdable_bytes
from meshmoe.memory.needs import MemoryOffer, ModelNeeds
from meshmoe.mesh.custody.context import DEFAULT as CUSTODY
from meshmoe.mesh.gossip.values import pack_bitmap, unpack_bitmap
from meshmoe.mesh.switching.download import Downloaded, DownloadMachine
from meshmoe.mesh.switching.machine import Failed, Prepared, SwitchMachine
from meshmoe.mesh.switching.records import (
    NAME_CHARS_MAX,
    NO_MODEL,
    REVISION_CHARS_MAX,
    TEXT_CHARS_MAX,
    ModelRef,
    Outcome,
    Preparation,
    Switch,
)
from meshmoe.mesh.switching.shares import missing_experts
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.source import WeightSource
from meshmoe.model.tokenizer import load_tokenizer
from meshmoe.native.packed_files import are_experts_large
from meshmoe.network.compatibility import arithmetic_of
from meshmoe.network.network import Network
from meshmoe.network.peers import Peers
from meshmoe.network.transfers.transfer import from_any_peer
from meshmoe.node.switch.downloading import Downloader, disk_space_for
from meshmoe.node.switch.reusing import OpenWeights, Reuse
from meshmoe.sharing.drivers.custody.hub import hub_access_for
from meshmoe.sharing.drivers.memory import require_context
from meshmoe.sharing.weights.fetching import fetch_model
from meshmoe.sharing.weights.unit_server import UnitServer
from meshmoe.state.offers import idle_offer
from meshmoe.state.paths import store_for
from meshmoe.state.settings import NodeSettings

logger = logging.getLogger(__name__)

REPORT_S = 0.5
"""The interval between progress reports, and between attempts to get the trunk."""

_RATE_REPORTS = 20
"""The reported rate is that since so many reports ago."""

_BATCHES_AT_ONCE = 4
"""Batches of experts that are fetched concurrently, so that the link stays busy while one is verified and written."""

_TRIAL_MEMORY_FACTOR = 2
"""A trial load is skipped unless this many times the trunk's size is free, so that it cannot starve the old model."""


@dataclass(frozen=True, slots=True)
class Candidate:
    """A model that this node may serve next.

    Attributes:
        source: Its weights, which include the trunk.
        arithmetic: How this node computes it; empty if the trial load was skipped, and None before it.
    """

    source: ModelSource
    arithmetic: str | None = None


def describe(source: ModelSource, loaded: LoadedModel | None = None, needs: ModelNeeds | None = None) -> ModelRef:
    """Describe a model. Unless it is ``loaded`` or its ``needs`` are given, its sizes on disk stand in for them."""
    needs = needs or (stored_needs(source.source) if loaded is None else needs_of_loaded(loaded))
    ref = _describe(source.source, needs, source.manifest.model_digest, source.name, source.origin)
    return msgspec.structs.replace(
        ref,
        hub_name=ref.hub_name or source.hub_name[:NAME_CHARS_MAX],
        manifest_bytes=len(source.manifest.encode()),
        encoder_digest=source.announced_encoder_digest,
        files=source.files,
    )


def describe_on_hub(settings: NodeSettings, name: str) -> ModelRef:
    """Describe a model by its headers on the hub, for a download. Blocks.

    Raises:
        MeshmoeError: The model does not exist or is not supported, or the hub cannot be reached.
    """
    with looked_up(name, settings.cache_dir) as (listed, work), closing(HubParts(listed, work)) as parts:
        weights = parts.weights
        if problem := template_problem(load_tokenizer(weights.directory)):
            raise CheckpointError(f"{name}: {problem}: download it with `meshmoe pull NAME`, and correct that")
        needs = needs_of(weights, settings.weights, settings.dtype)
        ref = _describe(weights, needs, NO_MODEL.digest, listed.requested, listed.origin)
    if not ref.origin or ref.name != listed.requested:
        raise CheckpointError(f"the name {name} is too long for a mesh: download it with `meshmoe pull NAME` first")
    ref = msgspec.structs.replace(ref, other_file_bytes=listed.size_bytes - ref.expert_file_bytes, files=listed.digests)
    return msgspec.structs.replace(ref, digest=download_digest(ref))


def _describe(weights: WeightSource, needs: ModelNeeds, digest: str, name: str, origin: str) -> ModelRef:
    hub_name, _, revision = origin.rpartition("@")
    is_whole = 0 < len(hub_name) <= NAME_CHARS_MAX and len(revision) <= REVISION_CHARS_MAX
    return ModelRef(
        digest=digest,
        name=name[:NAME_CHARS_MAX],
        hub_name=hub_name[:NAME_CHARS_MAX],
        manifest_bytes=0,
        encoder_digest=None,
        trunk_bytes=needs.trunk_bytes,
        experts=sum(layer.n_experts for layer in weights.layers),
        expert_bytes_total=needs.expert_bytes,
        expert_bytes_max=needs.expert_bytes_max,
        compact_percent=needs.compact_percent,
        head_bytes=needs.head_bytes,
        context=needs.context,
        gpus_max=needs.gpus_max,
        revision=revision if is_whole else "",
        expert_file_bytes=sum(layer.expert_bytes * layer.n_experts for layer in weights.layers),
        other_file_bytes=weights.trunk_bytes,
    )


def try_model(settings: NodeSettings, source: ModelSource) -> tuple[ModelRef, str]:
    """Load a model's trunk on the CPU with this node's options, and drop it again. Blocks.

    Returns:
        The model's description and this node's arithmetic for it, which is empty if there was no memory for the trial.

    Raises:
        CheckpointError: This node cannot run the model.
    """
    ref = describe(source, needs=needs_of(source.source, settings.weights, settings.dtype))
    if problem := template_problem(load_tokenizer(source.source.directory)):
        raise CheckpointError(f"{source.name}: {problem}: correct it, or download the model again")
    if _TRIAL_MEMORY_FACTOR * ref.trunk_bytes > memory().available_bytes:
        logger.info("there is too little free memory to load %s on trial", source.name)
        return ref, ""
    loaded = load_for_node(settings, source, trial=True)
    found = describe(source, loaded), arithmetic_of(settings, loaded)[:TEXT_CHARS_MAX]
    del loaded
    gc.collect()  # modules refer to each other, and the trunk is large
    return found


def can_page(model: ModelRef) -> bool:
    """Return whether a model's experts can be paged, so that it may have been shared although it does not fit."""
    return are_experts_large(model.expert_bytes_max, model.expert_bytes_total)


def may_download_again(model: ModelRef, network: Network) -> bool:
    """Return whether a turn may get lost experts from the hub. Absent members get as long as for the loaded model."""
    hub = hub_access_for(model)
    absent = network.peers.roster.absent(network.gossip.view.nodes)
    return hub is not None and all(hub.has_waited_for(record, time.time()) for record in absent)


def failure(switch: Switch, node: NodeId, error: BaseException) -> Failed:
    """Return the event that ends a switch because of an error on a node."""
    what = str(error) if isinstance(error, MeshmoeError) else f"{type(error).__name__}: {error}".rstrip(": ")
    outcome = Outcome.NO_CAPACITY if isinstance(error, CapacityError) else Outcome.FAILED
    if isinstance(error, DamagedFileError):  # Any node may have got the wrong bytes.
        reason = f"{error.file} arrived damaged and was deleted: the same command fetches it again"
        return Failed(switch.id, reason, outcome, error.file)
    return Failed(switch.id, f"on {node}, {what}".encode(errors="replace").decode(), outcome)


async def release_buffers(switch: Switch) -> None:
    """Return the buffers in which weights arrived to the system, so that they do not count as taken in an offer."""
    if switch.model.origin and not switch.is_turn:
        gc.collect()  # The tracebacks of a download's cancelled tasks refer to them.
    await trio.to_thread.run_sync(system.release_free_memory)


def _capacity(model: ModelRef, offer: MemoryOffer, peers: Peers) -> int:
    """Estimate how much of a model's experts a node can hold. Raises `CapacityError` if it cannot take part."""
    loads = (view.load for view in peers.serving().values())
    offers = [load.offer for load in loads if load is not None and load.offer is not None]
    return holdable_bytes(offer, model.needs, offers)


def _any_exists(*paths: Path) -> bool:
    return any(map(Path.exists, paths))


class Preparer:
    """One node's work for one proposal. Only weights that are on no node's disk come from the hub.

    Attributes:
        candidate: The proposed model on this node; None until it has the trunk.
        leftover: The store that this preparation has created, if the disk turned out to be too small for it.
    """

    def __init__(
        self,
        settings: NodeSettings,
        network: Network,
        server: UnitServer,
        switch: Switch,
        machine: SwitchMachine | DownloadMachine,
        feed: Callable[[Prepared | Failed], None],
        until_turn_may_end: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
    ) -> None:
        """Create the preparer for the proposal ``switch``. ``feed`` delivers progress and failure to the machine.

        It is ready for a turn only once ``until_turn_may_end`` has returned.
        """
        self._until_turn_may_end = until_turn_may_end
        self._settings = settings
        self._network = network
        self._server = server
        self._switch = switch
        self._machine = machine
        self._feed = feed
        self._client = network.client_for(switch.model.digest)
        self._state = Preparation(switch.id, 0)
        self._share: Sequence[int] = ()
        self._may_fetch = trio.Event()
        self._done_bytes = 0
        self._downloader: Downloader | None = None
        self.candidate: Candidate | None = None
        self.leftover: Path | None = None

    def fetch(self, share: Sequence[int]) -> None:
        """Start fetching the trunk and these experts, now that the model is known to fit the mesh."""
        self._share = () if self._switch.is_turn else share
        self._may_fetch.set()

    async def run(self, candidate: Candidate | None, offer: MemoryOffer | None, *, in_service: bool) -> None:
        """Prepare, and then keep the weights available to peers until cancelled.

        Args:
            candidate: What this node already has of the model.
            offer: The memory that this node would have for it; None for the RAM that is free now.
            in_service: Whether the proposed model is the current one, whose store only custody may write to.
        """
        store = await trio.to_thread.run_sync(store_for, self._settings.state_dir, self._switch.model.digest)
        staging = await trio.to_thread.run_sync(staging_store, self._settings.state_dir, self._switch.model)
        is_new = not await trio.to_thread.run_sync(_any_exists, store, staging)
        try:
            has_files = candidate is not None and candidate.source.store is None
            space = await self._space(offer, needs_disk=not (in_service or has_files), in_service=in_service)
            self._report(**space, **self._has(candidate))
            await self._may_fetch.wait()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._report_progress)
                candidate = await self._prepare(candidate, in_service=in_service)
                nursery.cancel_scope.cancel()
            await release_buffers(self._switch)
            self._report(ready=True, done_bytes=self._state.total_bytes, **self._has(candidate))
            await trio.sleep_forever()
        except* Exception as group:  # whatever is wrong with the new model, the old one must keep serving
            if is_new and isinstance(cause(group), CapacityError):
                self.leftover = store
            self._feed(failure(self._switch, self._settings.node, cause(group)))
        finally:
            self._server.withdraw(self._switch.model.digest)

    async def download(
        self,
        offer: MemoryOffer | None,
        machine: DownloadMachine,
        finish: Callable[[Downloaded], None],
        open_earlier: OpenWeights,
    ) -> None:
        """Do this node's part of a download, until it has ended. ``offer`` is as for `run`."""
        switch = self._switch
        with self._downloading() as downloader:
            try:
                offer = (offer or idle_offer(self._settings)).after_download()
                self._report(**await self._space(offer, needs_disk=True), has_trunk=True)
                await self._may_fetch.wait()
                experts_max = (self._state.disk_bytes or 0) * switch.model.experts // switch.model.expert_bytes_total
                reuse = Reuse(open_earlier, self._share, experts_max)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._report_progress)
                    model = await downloader.download(self._network, self._server, reuse)
                    nursery.cancel_scope.cancel()
                finish(Downloaded(switch.id, model))
            except* Exception as group:
                self._feed(failure(switch, self._settings.node, cause(group)))
            finally:
                if (ended := machine.latest) is not None and ended.id == switch.id and ended.damaged_file:
                    with trio.CancelScope(shield=True), suppress(MeshmoeError, OSError):
                        await downloader.discard(ended.damaged_file)

    async def _space(
        self, offer: MemoryOffer | None, *, needs_disk: bool, in_service: bool = False
    ) -> dict[str, object]:
        """Return the fields of the report that say how much of the model this node can take. Raises `CapacityError`."""
        model = self._switch.model
        offer = offer or idle_offer(self._settings)
        capacity_bytes = _capacity(model, offer, self._network.peers)
        if not (in_service or self._switch.forced or self._switch.is_turn):
            self._require_context(offer)
        disk_bytes = None
        if model.origin and needs_disk:
            disk_bytes = await trio.to_thread.run_sync(disk_space_for, model, self._settings.state_dir)
        return {"capacity_bytes": capacity_bytes, "disk_bytes": disk_bytes}

    def _has_lost_experts(self) -> bool:
        model = self._switch.model
        is_lacking = missing_experts(filter(None, self._machine.preparations().values()), model)
        return bool(is_lacking) and may_download_again(model, self._network)

    def _require_context(self, offer: MemoryOffer) -> None:
        """Refuse a model that cannot have ``--context``, unless a peer's memory is not known yet."""
        loads = (view.load for view in self._network.peers.serving().values())
        others = [None if load is None else load.offer for load in loads]
        if offer.context_tokens is not None and None not in others:
            require_context(self._switch.model.needs, [offer, *filter(None, others)])

    async def _prepare(self, candidate: Candidate | None, *, in_service: bool) -> Candidate:
        model = self._switch.model
        if candidate is None:
            staging = await trio.to_thread.run_sync(staging_store, self._settings.state_dir, model)
            share_bytes = len(self._share) * (model.expert_file_bytes or model.expert_bytes_total) // model.experts
            downloaded_bytes = await trio.to_thread.run_sync(directory_bytes, staging)
            self._report(total_bytes=model.trunk_bytes + max(0, share_bytes - downloaded_bytes))
            candidate = Candidate(await self._fetch_trunk())
            self._done_bytes = candidate.source.source.trunk_bytes
            self._report(**self._has(candidate))
        if self._switch.is_turn:
            if candidate.source.store is not None and not in_service and self._has_lost_experts():
                with self._downloading() as downloader:
                    await downloader.complete(candidate.source.store)
            await self._until_turn_may_end()
            return candidate
        if candidate.arithmetic is None and not in_service:
            _, arithmetic = await trio.to_thread.run_sync(try_model, self._settings, candidate.source)
            candidate = replace(candidate, arithmetic=arithmetic)
            self._report(**self._has(candidate))
        if candidate.source.store is not None and not in_service:
            if model.origin:
                with self._downloading() as downloader:
                    await downloader.complete(candidate.source.store)
            await self._fetch_experts(candidate.source.store)
        experts = list(candidate.source.source.experts())
        if len(self._share) < len(experts) and not in_service:
            share = tuple(experts[number] for number in self._share if number < len(experts))
            candidate = replace(candidate, source=replace(candidate.source, share=share))
        return candidate

    def _has(self, candidate: Candidate | None) -> dict[str, object]:
        """Offer a candidate's weights to peers, and return the fields of the report that describe them."""
        self.candidate = candidate
        if candidate is None:
            return {}
        weights = candidate.source.source
        self._server.offer(self._switch.model.digest, weights)
        stored = pack_bitmap(number for number, expert in enumerate(weights.experts()) if weights.has_expert(expert))
        return {"has_trunk": True, "stored": stored, "arithmetic": candidate.arithmetic or ""}

    def _report(self, **changes: object) -> None:
        self._state = msgspec.structs.replace(self._state, **changes)
        self._feed(Prepared(self._state))

    @contextmanager
    def _downloading(self) -> Iterator[Downloader]:
        """Yield a downloader, whose bytes count as progress."""
        with closing(
            Downloader(self._settings, self._switch, self._machine.preparations, self._report)
        ) as self._downloader:
            yield self._downloader
        self._done_bytes += self._downloader.done_bytes
        self._downloader = None

    async def _report_progress(self) -> None:
        recent = deque[tuple[float, int]](maxlen=_RATE_REPORTS)
        while True:
            await trio.sleep(REPORT_S)
            done_bytes = self._done_bytes + sum(one.done_bytes for one in self._client.transfers.values())
            total_bytes = self._state.total_bytes
            if self._downloader is not None and self._downloader.total_bytes:
                done_bytes += self._downloader.done_bytes
                total_bytes = self._done_bytes + self._downloader.total_bytes
            done_bytes = min(done_bytes, total_bytes)
            if total_bytes:  # Until then, the bytes of an earlier attempt are not known.
                recent.append((trio.current_time(), done_bytes))
            rate = (done_bytes - recent[0][1]) / (recent[-1][0] - recent[0][0]) if len(recent) > 1 else 0
            self._report(done_bytes=done_bytes, total_bytes=total_bytes, bytes_per_s=max(0, round(rate)))

    def _peers_with(self, has: Callable[[Preparation], object]) -> list[NodeId]:
        found = [node for node, one in self._machine.preparations().items() if one is not None and has(one)]
        return self._network.peers.nearest_first(node for node in found if node != self._settings.node)

    async def _fetch_trunk(self) -> ModelSource:
        """Fetch the manifest, the small files and the trunk. The machine ends the attempts if no peer has them."""
        model = self._switch.model
        store_dir = (await trio.to_thread.run_sync(store_for, self._settings.state_dir, model.digest)).parent
        peers = partial(self._peers_with, lambda one: one.has_trunk)
        while True:
            try:
                source = await fetch_model(model, store_dir, self._client, peers, self._settings.cache_dir)
            except JoinError as error:
                logger.debug("fetching %s: %s", model.name, error)
                await trio.sleep(REPORT_S)
                continue
            if len(source.source.layout.experts()) != model.experts:
                raise CheckpointError(f"{model.name} has other experts than {self._switch.by} reported")
            return source

    async def _fetch_experts(self, store: PartialStore) -> None:
        """Fetch this node's share. Experts that no peer supplies are left out, and the machine sees them missing."""
        experts = list(store.experts())
        sizes = ExpertSizes({expert: store.expert_bytes(expert) for expert in experts})

        def numbered(numbers: Iterable[int]) -> ExpertSet:
            return sizes.experts & ExpertSet.of(experts[number] for number in numbers if number < len(experts))

        wanted = numbered(self._share) - store.stored_experts()
        self._report(total_bytes=self._done_bytes + sizes.bytes_of(wanted))
        stored_by = lru_cache(maxsize=256)(lambda bitmap: numbered(unpack_bitmap(bitmap)))
        busy = Counter[NodeId]()

        def holders(batch: ExpertSet) -> list[NodeId]:
            """Return the peers that have a batch, the least busy first."""
            return sorted(self._peers_with(lambda one: batch <= stored_by(one.stored)), key=busy.__getitem__)

        async def fetch_from(batch: ExpertSet, peer: NodeId) -> None:
            first = batch.lowest()
            busy[peer] += 1
            try:
                received = await self._client.fetch_experts(peer, batch, store.expert_bytes(first))
            finally:
                busy[peer] -= 1
            contents = {expert.index: b"".join(pieces) for expert, pieces in received.items()}
            await trio.to_thread.run_sync(store.put_experts, first.layer, contents)

        async def fetch_some(batches: Iterator[ExpertSet]) -> None:
            for batch in batches:
                # No one peer may have all of a batch.
                for part in [batch] if holders(batch) else sizes.batches(batch, 0):
                    try:
                        if holders(part):
                            await from_any_peer(
                                f"experts {part}", partial(holders, part), partial(fetch_from, part), 0.0
                            )
                    except PeerError as error:
                        logger.info("%s", error)
                self._done_bytes += sizes.bytes_of(batch)

        remaining = sizes.batches(wanted, CUSTODY.batch_bytes)
        async with trio.open_nursery() as nursery:
            for _ in range(_BATCHES_AT_ONCE):
                nursery.start_soon(fetch_some, remaining)
        await trio.to_thread.run_sync(store.sync)
