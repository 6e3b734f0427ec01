"""One node's part in downloading a proposed model from the hub, so that no machine needs all of it.

A model that is new to the mesh takes two proposals. In the first, each node downloads and hashes its own part of the
experts, and the proposer also the trunk. The proposer then gathers the digests into the manifest, and proposes the real
model. In that ordinary switch, the nodes move their parts into their stores, and copy the rest from each other.

Every node looks the model up itself, by its name and commit. In any switch, only experts that are on no disk come from
the hub. If a node fails, or cannot use the hub, the others divide its part.
"""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.library.hub.assembling", "meshmoe.library.hub.parts"]

import io
import logging
import random
import shutil
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from functools import partial
from itertools import accumulate, pairwise
from pathlib import Path

import msgspec
import trio

from meshmoe.core.errors import CheckpointError, MeshmoeError, PeerError, WireError
from meshmoe.core.expert_sets import NO_EXPERTS, ExpertSet, ExpertSizes
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.library.hub.assembling import assemble_store
from meshmoe.library.hub.parts import HubParts, open_parts
from meshmoe.library.hub.staging import Staging, create_staging, staging_store
from meshmoe.library.inventory import directory_bytes
from meshmoe.library.removal import mark_in_use, release_in_use
from meshmoe.mesh.switching.machine import SwitchMachine
from meshmoe.mesh.switching.records import ModelRef, Preparation, Switch
from meshmoe.mesh.switching.shares import download_of, missing_experts
from meshmoe.model.store.partial import SPARE_BYTES, PartialStore
from meshmoe.model.store.source import WeightSource
from meshmoe.model.store.unit_names import DIGEST_BYTES, UnitName, digest_of
from meshmoe.network.transfers.transfer import UnitClient
from meshmoe.sharing.weights.unit_server import UnitServer
from meshmoe.state.paths import store_for
from meshmoe.state.settings import NodeSettings

logger = logging.getLogger(__name__)

BATCH_BYTES = 64 << 20
"""How much is downloaded at a time. That takes a few requests, and bounds the memory and an interruption's cost."""

_BATCHES_AT_ONCE = 2
"""The link stays busy with one batch while the other is hashed and written."""

_LOOK_S = 0.2
"""The interval at which a node with nothing to download looks at the others' reports."""

_UNKNOWN = bytes(DIGEST_BYTES)

type _Put = Callable[[int, Mapping[int, memoryview]], None]
"""Stores some experts, given their layer and their units by index. Blocks."""


def disk_space_for(model: ModelRef, state_dir: Path) -> int:
    """Return how much of a model's experts a node's disk can take beside the trunk, in bytes of memory. Blocks."""
    store = store_for(state_dir, model.digest)
    free_bytes = shutil.disk_usage(next(filter(Path.exists, (store, *store.parents)))).free
    here_bytes = sum(map(directory_bytes, {store, staging_store(state_dir, model.origin)}))
    space_bytes = free_bytes + here_bytes - model.other_file_bytes - SPARE_BYTES
    return max(0, space_bytes) * model.expert_bytes_total // max(1, model.expert_file_bytes)


async def adopt_download(state_dir: Path, origin: str, store: PartialStore, moved: Callable[[], None]) -> None:
    """Move this node's part of a download, if it has one, into the model's store. ``moved`` follows each batch."""
    place = await trio.to_thread.run_sync(staging_store, state_dir, origin)
    if await trio.to_thread.run_sync(place.exists):
        staging = await trio.to_thread.run_sync(Staging, place, store.manifest.layout_digest)
        while await trio.to_thread.run_sync(staging.move_batch, store):
            moved()


class _DigestList:
    """What a node serves of a model that is being downloaded, in place of a manifest.

    That is the layout's digest, followed by that of every expert, which is zero unless the node has it.
    """

    def __init__(self, parts: HubParts, staging: Staging) -> None:
        self._parts = parts
        self._staging = staging
        self._experts = list(parts.weights.experts())

    def has_unit(self, unit: UnitName) -> bool:
        return unit.kind == "manifest"

    def unit_bytes(self, unit: UnitName) -> int:
        return DIGEST_BYTES * (1 + len(self._experts))

    def read_verified(self, unit: UnitName, offset_bytes: int, length_bytes: int) -> memoryview:
        digests = self._staging.digests
        content = b"".join([self._parts.layout_digest, *(digests.get(one, _UNKNOWN) for one in self._experts)])
        return memoryview(content)[offset_bytes : offset_bytes + length_bytes]


class Downloader:
    """Downloads one node's part for one proposal.

    Attributes:
        total_bytes: What the node has downloaded, and what it still intends to.
    """

    def __init__(
        self, settings: NodeSettings, switch: Switch, machine: SwitchMachine, report: Callable[..., None]
    ) -> None:
        """``report`` changes fields of this node's `Preparation`."""
        self._settings = settings
        self._switch = switch
        self._model = switch.model
        self._machine = machine
        self._report = report
        self._parts: HubParts | None = None
        self._problem: MeshmoeError | None = None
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

    # -- the first proposal --------------------------------------------------------------------------------------------

    async def download(self, client: UnitClient, server: UnitServer) -> ModelRef:
        """Download this node's part of a new model. Only the proposer returns, with the real model.

        Raises:
            MeshmoeError: The disk is full, no node can use the hub, or two nodes have got different bytes from it.
        """
        model = self._model
        is_proposer = self._switch.by == self._settings.node
        place = await trio.to_thread.run_sync(staging_store, self._settings.state_dir, model.origin)
        await trio.to_thread.run_sync(create_staging, place, model.origin, model.name)
        await trio.to_thread.run_sync(mark_in_use, place, self)
        try:
            parts = await self._open(place)
        except MeshmoeError as error:
            if is_proposer:
                raise
            self._give_up(error)
            await trio.sleep_forever()
        staging = await trio.to_thread.run_sync(Staging, place, parts.layout_digest)
        server.offer(model.digest, _DigestList(parts, staging))
        self._kept_bytes = staging.trunk_bytes + sum(map(parts.weights.expert_bytes, staging.digests))
        self._offset_bytes += self._kept_bytes
        if is_proposer:
            self._other_bytes = model.other_file_bytes - staging.trunk_bytes
        self._describe(parts.weights)
        await self._begin(staging.digests)
        while is_proposer and staging.trunk_bytes < parts.weights.trunk_bytes:
            self._wanted()
            read = partial(parts.read_trunk, staging.trunk_bytes, BATCH_BYTES)
            content = await trio.to_thread.run_sync(read, abandon_on_cancel=True)
            await trio.to_thread.run_sync(staging.append_to_trunk, content)
            self._kept_bytes += len(content)
            self._other_bytes -= len(content)
        digests = None
        while digests is None:  # Until the proposer has all digests, the part of a node that fails is divided again.
            await trio.sleep(_LOOK_S)
            await self._download_missing(place, staging.put_experts)
            if is_proposer:
                digests = await self._gather(parts, staging, client)
        heads = await trio.to_thread.run_sync(parts.fetch_other_weights, abandon_on_cancel=True)
        with closing(heads):
            assemble = partial(assemble_store, heads, staging, digests, self._settings.state_dir, model.name)
            manifest, encoder_digest = await trio.to_thread.run_sync(assemble)
        return msgspec.structs.replace(
            model,
            digest=manifest.model_digest,
            manifest_bytes=len(manifest.encode()),
            encoder_digest=encoder_digest or None,
        )

    async def _gather(self, parts: HubParts, staging: Staging, client: UnitClient) -> dict[ExpertId, bytes] | None:
        """Collect the digests of all experts. Returns None if a node that has some has gone away.

        One expert of each peer is downloaded here too, as is any on which nodes disagree. That exposes a peer whose hub
        has other weights under the same name.
        """
        claims: dict[ExpertId, dict[NodeId, bytes]] = defaultdict(dict)
        doubted = set()
        for node in [node for node, one in self._reports().items() if one.stored]:
            theirs = staging.digests
            if node != self._settings.node:
                try:
                    theirs = await self._digests_of(node, parts, client)
                except PeerError as error:
                    logger.info("fetching digests from %s: %s", node, error)
                    continue
                doubted.update(random.sample(list(theirs), min(1, len(theirs))))
            for expert, digest in theirs.items():
                claims[expert][node] = digest
        if len(claims) < self._model.experts:
            return None
        doubted.update(expert for expert, by_node in claims.items() if len(set(by_node.values())) > 1)
        for expert in sorted(doubted):
            read = partial(parts.read_experts, expert.layer, [expert.index])
            (unit,) = await trio.to_thread.run_sync(read, abandon_on_cancel=True)
            right = await trio.to_thread.run_sync(digest_of, unit)
            for node in [node for node, digest in claims[expert].items() if digest != right]:
                raise CheckpointError(
                    f"the hub sends other weights than {node} has got: check $HF_ENDPOINT and the proxy of both, and "
                    f"delete the download on {node} with `meshmoe rm {self._model.digest[:12]}`"
                )
        return {expert: next(iter(by_node.values())) for expert, by_node in claims.items()}

    async def _digests_of(self, peer: NodeId, parts: HubParts, client: UnitClient) -> dict[ExpertId, bytes]:
        out = io.BytesIO()
        await client.fetch_to(peer, UnitName("manifest"), out, DIGEST_BYTES * (1 + self._model.experts))
        content = out.getvalue()
        digests = [content[at : at + DIGEST_BYTES] for at in range(0, len(content), DIGEST_BYTES)]
        if digests[:1] != [parts.layout_digest] or len(content) != DIGEST_BYTES * (1 + self._model.experts):
            raise CheckpointError(f"{peer} divides the model differently: run the same release on all nodes")
        return {expert: one for expert, one in zip(self._sizes.experts, digests[1:], strict=True) if one != _UNKNOWN}

    # -- any other proposal --------------------------------------------------------------------------------------------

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
        await adopt_download(self._settings.state_dir, self._model.origin, store, report_stored)
        await self._begin(store.stored_experts())
        await self._download_missing(store.directory, put)
        self._report(can_download=False)  # If a node fails now, no part of its experts must be left to this one.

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
            one is not None and (one.ready or one.can_download is not None)
            for one in self._machine.preparations().values()
        ):
            await trio.sleep(_LOOK_S)

    def _reports(self) -> dict[NodeId, Preparation]:
        return {node: one for node, one in self._machine.preparations().items() if one is not None}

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
            while missing_experts(self._reports().values(), self._model):
                if wanted := self._wanted():
                    await self._download_batch(self._sizes.batch(wanted, BATCH_BYTES), place, put)
                elif self._problem is not None and not any(one.can_download for one in self._reports().values()):
                    raise self._problem
                else:
                    await trio.sleep(_LOOK_S)

        async with trio.open_nursery() as nursery:
            for _ in range(_BATCHES_AT_ONCE):
                nursery.start_soon(work)
        self._wanted()

    async def _download_batch(self, batch: ExpertSet, place: Path, put: _Put) -> None:
        layer = batch.lowest().layer
        indices = [expert.index for expert in batch]
        self._running |= batch
        try:
            parts = await self._open(place)
            units = await trio.to_thread.run_sync(parts.read_experts, layer, indices, abandon_on_cancel=True)
        except MeshmoeError as error:
            self._give_up(error)
        else:
            async with self._writing:
                await trio.to_thread.run_sync(put, layer, dict(zip(indices, units, strict=True)))
            self._stored |= batch
            self._kept_bytes += self._sizes.bytes_of(batch)
            self._report(stored=self._bitmap(self._stored))
        self._running -= batch

    async def _open(self, place: Path) -> HubParts:
        """Look the model up at its first use. ``place`` receives its headers."""
        async with self._opening:
            if self._problem is not None:
                raise self._problem
            if self._parts is None:
                parts = await trio.to_thread.run_sync(open_parts, self._model.origin, place, abandon_on_cancel=True)
                self._parts = parts
                self._offset_bytes -= parts.received_bytes
            if len(self._parts.weights.layout.experts()) != self._model.experts:
                raise CheckpointError(f"{self._model.name} has other experts than {self._switch.by} reported")
            return self._parts

    def _give_up(self, error: MeshmoeError) -> None:
        if self._problem is None:
            logger.warning("this node leaves the download to the others: %s", error)
        self._problem = error
        self._report(can_download=False)
