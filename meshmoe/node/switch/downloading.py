"""One node's part in downloading a proposed model from the hub, so that no machine needs all of it.

Each node downloads and hashes its own part of the experts. The proposer also downloads the trunk, verifies all parts
against the publisher's digests (`gathering`), and computes the manifest. In the ordinary switch that follows, the nodes
move their parts into their stores, and copy the rest from each other.

Every node looks the model up itself. In any switch, only experts that are on no disk come from the hub. If a node
fails, stalls or cannot use the hub, the others divide its part, and one of them stands in for the proposer.
"""

from __future__ import annotations

__lazy_modules__ = [
    "meshmoe.library.hub.assembling",
    "meshmoe.library.hub.parts",
    "meshmoe.library.hub.resuming",
    "meshmoe.library.hub.verifying",
    "meshmoe.node.switch.gathering",
]

import logging
import math
import shutil
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, closing
from functools import partial
from itertools import accumulate, pairwise
from pathlib import Path

import msgspec
import trio

from meshmoe.core.errors import CapacityError, CheckpointError, MeshmoeError, PeerError, WireError
from meshmoe.core.expert_sets import NO_EXPERTS, ExpertSet, ExpertSizes
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.library.hub.assembling import assemble_store
from meshmoe.library.hub.parts import HubParts, open_parts
from meshmoe.library.hub.resuming import DamagedFileError
from meshmoe.library.hub.staging import Staging, create_staging, staging_store
from meshmoe.library.hub.verifying import file_checks
from meshmoe.library.inventory import directory_bytes
from meshmoe.library.removal import mark_in_use, release_in_use
from meshmoe.mesh.switching.records import ModelRef, Preparation, Switch
from meshmoe.mesh.switching.shares import download_of, missing_experts
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.store.partial import SPARE_BYTES, PartialStore
from meshmoe.model.store.source import WeightSource
from meshmoe.network.network import Network
from meshmoe.node.switch.gathering import Gathering, offering_part
from meshmoe.node.switch.reusing import Reuse
from meshmoe.sharing.weights.unit_server import UnitServer
from meshmoe.state.paths import store_for
from meshmoe.state.settings import NodeSettings
from meshmoe.tasks import open_service_nursery

logger = logging.getLogger(__name__)

BATCH_BYTES = 64 << 20
"""How much is downloaded at a time. That takes a few requests, and bounds the memory and an interruption's cost."""

_BATCHES_AT_ONCE = 2
"""The link stays busy with one batch while the other is hashed and written."""

_LOOK_S = 0.2
"""The interval at which a node with nothing to download looks at the others' reports."""

STALL_S = 20.0
"""A node that has waited this long for a byte leaves its part to the others, until bytes arrive again."""

RETRY_S = 30.0
_FAILURES_MAX = 3
"""After an error, a node takes part again after that pause, unless it has had this many in a row."""

type Preparations = Callable[[], Mapping[NodeId, Preparation | None]]
"""Returns the progress of each present node."""

type _Put = Callable[[int, Mapping[int, memoryview]], None]
"""Stores some experts, given their layer and their units by index. Blocks."""


def disk_space_for(model: ModelRef, state_dir: Path) -> int:
    """Return how much of a model's experts a node's disk can take beside the trunk, in bytes of memory. Blocks."""
    store = store_for(state_dir, model.digest)
    free_bytes = shutil.disk_usage(next(filter(Path.exists, (store, *store.parents)))).free
    here_bytes = sum(map(directory_bytes, {store, staging_store(state_dir, model)}))
    space_bytes = free_bytes + here_bytes - model.other_file_bytes - SPARE_BYTES
    return max(0, space_bytes) * model.expert_bytes_total // max(1, model.expert_file_bytes)


async def adopt_download(state_dir: Path, model: ModelRef, store: PartialStore, moved: Callable[[], None]) -> None:
    """Move this node's part of a download, if it has one, into the model's store. ``moved`` follows each batch."""
    place = await trio.to_thread.run_sync(staging_store, state_dir, model)
    if await trio.to_thread.run_sync(place.exists):
        staging = await trio.to_thread.run_sync(Staging, place, store.manifest.layout_digest)
        while await trio.to_thread.run_sync(staging.move_batch, store):
            moved()


class Downloader:
    """Downloads one node's part for one proposal.

    Attributes:
        total_bytes: What the node has downloaded, and what it still intends to.
    """

    def __init__(
        self, settings: NodeSettings, switch: Switch, preparations: Preparations, report: Callable[..., None]
    ) -> None:
        """``report`` changes fields of this node's `Preparation`."""
        self._settings = settings
        self._switch = switch
        self._model = switch.model
        self._preparations = preparations
        self._report = report
        self._parts: HubParts | None = None
        self._problem: MeshmoeError | None = None
        self._failures = 0
        self._failed_at_bytes = 0
        self._retry_s = math.inf
        self._open_requests = 0
        self._sizes = ExpertSizes({})
        self._starts = [0]
        """The number in reports of each layer's first expert, followed by the count of all."""
        self._stored = NO_EXPERTS
        self._running = NO_EXPERTS
        self._writing = trio.Lock()
        self._opening = trio.Lock()
        self._offset_bytes = 0
        """The downloads of earlier attempts, less the headers."""
        self._kept_bytes = 0
        """The downloads that are on the disk."""
        self._other_bytes = 0
        """The trunk and the other weights, if this node still has to download them."""
        self.total_bytes = 0

    @property
    def done_bytes(self) -> int:
        """How much of `total_bytes` has arrived."""
        received_bytes = 0 if self._parts is None else self._parts.received_bytes
        return min(self.total_bytes, self._offset_bytes + received_bytes)

    def close(self) -> None:
        """End all reading from the hub, and delete the headers."""
        release_in_use(self)
        if self._parts is not None:
            self._parts.close()

    # -- a model that no node has --------------------------------------------------------------------------------------

    async def download(self, network: Network, server: UnitServer, reuse: Reuse) -> ModelRef:
        """Download this node's part of a new model. Only the node that verifies all parts returns, with the model.

        Raises:
            DamagedFileError: A file differs from the publisher's.
            MeshmoeError: The disk is full, or no node can use the hub.
        """
        place = await trio.to_thread.run_sync(create_staging, self._settings.state_dir, self._model)
        await trio.to_thread.run_sync(mark_in_use, place, self)
        async with self._watching_hub():
            parts = await self._open_patiently(place)
            staging = await self._resume(place, parts, reuse)
            with offering_part(server, self._model.digest, parts, staging):
                await self._begin(staging.digests)
                async with open_service_nursery() as nursery:
                    nursery.start_soon(self._download_parts, place, staging.put_experts)
                    await self._until_leading()
                    return await self._assemble(network, parts, staging)

    async def discard(self, file: str) -> None:
        """Delete what this node has downloaded of a file that has turned out damaged. Call it before `close`."""
        if (parts := self._parts) is None:
            return

        def delete() -> None:
            staging = Staging(staging_store(self._settings.state_dir, self._model), parts.layout_digest)
            for check in file_checks(parts.listed, parts.weights):
                if check.file.name.endswith(file):
                    staging.discard(check.experts, trunk=check.has_trunk)

        await trio.to_thread.run_sync(delete)

    async def _open_patiently(self, place: Path) -> HubParts:
        while True:
            try:
                return await self._open(place)
            except MeshmoeError as error:
                self._give_up(error)
            while self._problem is not None:
                self._require_helper()
                await trio.sleep(_LOOK_S)

    async def _resume(self, place: Path, parts: HubParts, reuse: Reuse) -> Staging:
        """Take up what this node has from earlier attempts, and from an earlier revision with the same weights."""
        staging = await trio.to_thread.run_sync(Staging, place, parts.layout_digest)
        is_proposer = self._switch.by == self._settings.node
        await self._count_kept(staging.resume(), staging.trunk_bytes)
        async with reuse.open() as earlier:
            if earlier is not None and earlier.manifest.layout_digest == parts.layout_digest:
                await self._count_kept(reuse.copy(earlier.source, staging, BATCH_BYTES, trunk=is_proposer))
        if is_proposer:
            self._other_bytes = self._model.other_file_bytes - staging.trunk_bytes
        self._describe(parts.weights)
        return staging

    async def _count_kept(self, sizes: Iterator[int], size_bytes: int = 0) -> None:
        """Report ``size_bytes``, and then each size that a blocking iterator yields, as being on the disk."""
        while True:
            self._kept_bytes += size_bytes
            self._offset_bytes += size_bytes
            self._report(done_bytes=self._kept_bytes)
            if not (size_bytes := await trio.to_thread.run_sync(next, sizes, 0)):
                return

    async def _download_parts(self, place: Path, put: _Put) -> None:
        """Download until cancelled, because the part of a node that fails is divided again until all are verified."""
        while True:
            await self._download_missing(place, put)
            await trio.sleep(_LOOK_S)

    async def _until_leading(self) -> None:
        """Wait until this node is to assemble the model: as the proposer, or as the first to stand in for that."""
        proposer = NodeId(self._switch.by)
        since_s = trio.current_time()
        while proposer != self._settings.node and trio.current_time() <= since_s + STALL_S:
            await trio.sleep(_LOOK_S)
            reports = self._reports()
            able = [node for node, one in reports.items() if one.can_download]
            if (
                proposer not in reports
                or reports[proposer].can_download is not False
                or able[:1] != [self._settings.node]
            ):
                since_s = trio.current_time()

    async def _assemble(self, network: Network, parts: HubParts, staging: Staging) -> ModelRef:
        """Download all that is no expert, verify the parts of all nodes, and make the model's first store."""
        model = self._model
        if parts.listed.digests != model.files:
            raise CheckpointError(f"{model.name} has just been updated: repeat the command to resume the download")
        self._other_bytes = model.other_file_bytes - staging.trunk_bytes
        while staging.trunk_bytes < parts.weights.trunk_bytes:
            self._wanted()
            content = await self._insist(partial(parts.read_trunk, staging.trunk_bytes, BATCH_BYTES))
            async with self._writing:
                await trio.to_thread.run_sync(staging.append_to_trunk, content)
            self._kept_bytes += len(content)
            self._other_bytes -= len(content)
        with closing(await self._insist(partial(parts.fetch_other_weights, staging.directory))) as heads:
            digests = await self._verify(Gathering(network, model.digest, parts, staging), heads)
            assemble = partial(assemble_store, heads, staging, digests, self._settings.state_dir, model.name)
            manifest, encoder_digest = await trio.to_thread.run_sync(assemble)
        return msgspec.structs.replace(
            model,
            digest=manifest.model_digest,
            manifest_bytes=len(manifest.encode()),
            encoder_digest=encoder_digest or None,
        )

    async def _verify(self, gathering: Gathering, heads: Checkpoint) -> dict[ExpertId, bytes]:
        """Wait for all parts, and verify them. That begins again if a node fails."""
        failures = 0
        while True:
            await trio.sleep(_LOOK_S)
            if missing_experts(self._reports().values(), self._model):
                continue
            peers = [node for node, one in self._reports().items() if one.stored and node != self._settings.node]
            try:
                digests = await gathering.verify(heads, peers, lambda done: self._report(verified_bytes=done))
            except PeerError as error:
                logger.info("verifying the download: %s", error)
                self._report(verified_bytes=0)
                with trio.move_on_after(STALL_S) as waiting:
                    while all(peer in self._reports() for peer in peers):  # noqa: ASYNC110
                        await trio.sleep(_LOOK_S)
                failures += waiting.cancelled_caught  # The peer runs, so nobody takes over its part.
                if failures == _FAILURES_MAX:
                    raise
                continue
            if digests is not None:
                return digests

    async def _insist[Result](self, read: Callable[[], Result]) -> Result:
        """Get something from the hub that only this node downloads. While it cannot, another node may stand in."""
        while True:
            while self._problem is not None:
                self._require_helper()
                await trio.sleep(_LOOK_S)
            try:
                return await self._ask_hub(read)
            except (DamagedFileError, CapacityError):
                raise
            except MeshmoeError as error:
                self._give_up(error)

    # -- a model that has a manifest -----------------------------------------------------------------------------------

    async def complete(self, store: PartialStore) -> None:
        """Download this node's part of the experts that are on no disk, and wait until the others have theirs.

        Raises:
            MeshmoeError: The disk is full, or no node can use the hub.
        """

        def put(layer: int, units: Mapping[int, memoryview]) -> None:
            try:
                store.put_experts(layer, units)
            except WireError:
                raise CheckpointError(f"the hub has other weights than the mesh for {self._model.origin}") from None

        def report_stored() -> None:
            self._report(stored=self._bitmap(store.stored_experts()))

        self._describe(store)
        await adopt_download(self._settings.state_dir, self._model, store, report_stored)
        await self._begin(store.stored_experts())
        async with self._watching_hub():
            await self._download_missing(store.directory, put)
        # If a node fails now, no part of its experts must be left to this one.
        self._report(can_download=False, awaits_hub=False)

    # -- both ----------------------------------------------------------------------------------------------------------

    def _describe(self, weights: WeightSource) -> None:
        self._sizes = ExpertSizes({expert: weights.expert_bytes(expert) for expert in weights.experts()})
        self._starts = [0, *accumulate(layer.n_experts for layer in weights.layers)]

    def _bitmap(self, experts: Iterable[ExpertId]) -> bytes:
        """Return some experts in the form of `Preparation.stored`."""
        bits = sum(row << self._starts[layer] for layer, row in ExpertSet.of(experts).layers().items())
        return bits.to_bytes((bits.bit_length() + 7) // 8, "little")

    def _set_of(self, bits: int) -> ExpertSet:
        rows = (bits >> start & (1 << end - start) - 1 for start, end in pairwise(self._starts))
        return ExpertSet.of_layers(dict(enumerate(rows)))

    async def _begin(self, stored: Iterable[ExpertId]) -> None:
        """Report what this node has, and wait until all have done so, or nothing is missing."""
        self._stored = ExpertSet.of(stored)
        self._report(stored=self._bitmap(self._stored), can_download=True)
        while missing_experts(self._reports().values(), self._model) and not all(  # noqa: ASYNC110
            one is not None and (one.ready or one.can_download is not None) for one in self._preparations().values()
        ):
            await trio.sleep(_LOOK_S)

    def _reports(self) -> dict[NodeId, Preparation]:
        return {node: one for node, one in self._preparations().items() if one is not None}

    def _wanted(self) -> ExpertSet:
        """Return the experts that this node has yet to request, and update `total_bytes`."""
        reports = self._reports()
        own = download_of(self._settings.node, reports, self._model)
        wanted = self._set_of(own & missing_experts(reports.values(), self._model)) - self._stored
        self.total_bytes = self._kept_bytes + self._other_bytes + self._sizes.bytes_of(wanted | self._running)
        return wanted - self._running

    async def _download_missing(self, place: Path, put: _Put) -> None:
        """Download batches until every expert is on some disk. ``place`` is as for `_open`."""

        async def work() -> None:
            while True:
                if wanted := self._wanted():
                    await self._download_batch(self._sizes.batch(wanted, BATCH_BYTES), place, put)
                else:
                    await trio.sleep(_LOOK_S)

        async with open_service_nursery() as nursery:  # Its end abandons the requests whose experts others have got.
            for _ in range(_BATCHES_AT_ONCE if missing_experts(self._reports().values(), self._model) else 0):
                nursery.start_soon(work)
            while missing_experts(self._reports().values(), self._model):
                self._require_helper()
                await trio.sleep(_LOOK_S)
        self._wanted()

    async def _download_batch(self, batch: ExpertSet, place: Path, put: _Put) -> None:
        layer = batch.lowest().layer
        indices = [expert.index for expert in batch]
        self._running |= batch
        try:
            try:
                parts = await self._open(place)
                units = await self._ask_hub(partial(parts.read_experts, layer, indices))
            except MeshmoeError as error:
                self._give_up(error)
                return
            async with self._writing:
                await trio.to_thread.run_sync(put, layer, dict(zip(indices, units, strict=True)))
                self._stored |= batch
            self._kept_bytes += self._sizes.bytes_of(batch)
            self._report(stored=self._bitmap(self._stored))
        finally:
            self._running -= batch

    # -- the hub -------------------------------------------------------------------------------------------------------

    async def _open(self, place: Path) -> HubParts:
        """Look the model up at its first use. ``place`` receives its headers."""
        model = self._model
        async with self._opening:
            if self._problem is not None:
                raise self._problem
            if self._parts is None:
                self._parts = await self._ask_hub(
                    partial(open_parts, model.origin, place, model.name, model.files.weights)
                )
                self._offset_bytes -= self._parts.received_bytes
            if len(self._parts.weights.layout.experts()) != model.experts:
                raise CheckpointError(f"{model.name} has other experts than {self._switch.by} reported")
            return self._parts

    async def _ask_hub[Result](self, read: Callable[[], Result]) -> Result:
        self._open_requests += 1
        try:
            return await trio.to_thread.run_sync(read, abandon_on_cancel=True)
        finally:
            self._open_requests -= 1

    @asynccontextmanager
    async def _watching_hub(self) -> AsyncIterator[None]:
        async with open_service_nursery() as nursery:
            nursery.start_soon(self._watch_hub)
            yield

    async def _watch_hub(self) -> None:
        """Report whether this node waits for the hub, and whether the others should do its part, until cancelled."""
        received_bytes = 0
        received_s = trio.current_time()
        while True:
            await trio.sleep(_LOOK_S)
            now_s = trio.current_time()
            before_bytes = received_bytes
            received_bytes = 0 if self._parts is None else self._parts.received_bytes
            if received_bytes != before_bytes or not self._open_requests:
                received_s = now_s
            if now_s >= self._retry_s:
                self._problem = None
                self._retry_s = math.inf
            is_able = self._problem is None and now_s <= received_s + STALL_S
            own = self._reports().get(self._settings.node)
            has_begun = len(self._starts) > 1  # Until then, `Preparation.stored` is not complete.
            can_download = None if is_able and not has_begun else is_able
            if own is not None and (own.can_download, own.awaits_hub) != (can_download, bool(self._open_requests)):
                self._report(can_download=can_download, awaits_hub=bool(self._open_requests))

    def _give_up(self, error: MeshmoeError) -> None:
        if self._problem is None:
            logger.warning("this node leaves the download to the others for now: %s", error)
            has_advanced = self._kept_bytes > self._failed_at_bytes
            self._failed_at_bytes = self._kept_bytes
            self._failures = 1 if has_advanced else self._failures + 1
            self._retry_s = trio.current_time() + RETRY_S if self._failures < _FAILURES_MAX else math.inf
        self._problem = error
        self._report(can_download=False)

    def _require_helper(self) -> None:
        """Raise this node's error, if it has one, unless another node may yet get the weights from the hub."""
        others = [one for node, one in self._preparations().items() if node != self._settings.node]
        may_help = (
            one is None or one.awaits_hub or (one.can_download is not False and not one.ready) for one in others
        )
        if self._problem is not None and not any(may_help):
            raise self._problem
