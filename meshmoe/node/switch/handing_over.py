"""Copies a leaving node's parts of the waiting shared models to its peers' disks. No model is loaded for that.

The leaving node divides the experts that no other node has among those that stay, in proportion to their capacity. If
one of them makes no progress, as with a full disk, those that have finished get its part.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

import trio

from meshmoe.core.errors import MeshmoeError, cause
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Lane
from meshmoe.loading.closing import close_weights
from meshmoe.loading.source import ModelSource
from meshmoe.mesh.gossip.values import pack_bitmap, unpack_bitmap
from meshmoe.mesh.switching.records import ModelRef
from meshmoe.model.store.unit_names import UnitName
from meshmoe.network.network import Network
from meshmoe.node.switch.driver import SwitchDriver
from meshmoe.node.switch.waiting import WaitingModels, preparations_for
from meshmoe.sharing.weights.fetching import fetch_model
from meshmoe.sharing.weights.unit_server import UnitServer
from meshmoe.state.paths import store_for
from meshmoe.status.schema import LeaveProgress
from meshmoe.tasks import start_unless_closed
from meshmoe.transport.base import Parcel
from meshmoe.transport.codec import Decoded
from meshmoe.transport.messages import KeepExperts

logger = logging.getLogger(__name__)

_ASK_S = 0.5
"""The interval at which the leaving node repeats its requests, and reports its progress."""

_STALL_S = 20.0
"""A peer has failed to take its part if nothing was sent for this long. It covers verifying a large trunk."""

_RETRY_S = 5.0


class HandOver:
    """Both ends of the hand-over, on one node."""

    def __init__(self, switcher: SwitchDriver, network: Network, server: UnitServer, state_dir: Path) -> None:
        self._switcher = switcher
        self._network = network
        self._server = server
        self._state_dir = state_dir
        self._waiting = WaitingModels(switcher, network, state_dir)
        self._taking: set[str] = set()
        self._nursery: trio.Nursery | None = None
        network.messenger.on(KeepExperts, self._asked)

    async def run(self) -> None:
        """Publish this node's parts, and take those of leaving peers, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            await self._waiting.run()

    # -- the node that leaves ------------------------------------------------------------------------------------------

    async def give(self, deadline_s: float) -> AsyncIterator[LeaveProgress]:
        """Hand over every waiting model, and yield the progress. Ends early at a deadline, or if no peer takes more."""
        for model in self._switcher.ledger.waiting_models:
            async with self._switcher.files.open_shared(model.digest) as source:
                if source is None:
                    continue
                self._server.offer(model.digest, source.source)
                try:
                    async for step in self._give(model, source, deadline_s):
                        yield step
                finally:
                    self._server.withdraw(model.digest)

    async def _give(self, model: ModelRef, source: ModelSource, deadline_s: float) -> AsyncIterator[LeaveProgress]:
        weights = source.source
        own = {number for number, expert in enumerate(weights.experts()) if weights.has_expert(expert)}
        what = f"{weights.architecture.part}s of {model.name}"
        missing = own - self._copied(model)
        total = len(missing)
        failed: set[NodeId] = set()
        while missing and (takers := self._takers(model, failed)):
            parts = divide(sorted(missing), takers)
            progress = None
            until_s = trio.current_time() + _STALL_S
            while missing and trio.current_time() < min(until_s, deadline_s):
                for peer, part in parts.items():
                    if wanted := missing.intersection(part):
                        self._network.messenger.try_post(
                            peer, Lane.CONTROL, KeepExperts(model.digest, pack_bitmap(wanted))
                        )
                yield LeaveProgress(len(missing), total, f"{what} handed over")
                await trio.sleep(_ASK_S)
                missing -= self._copied(model)
                if progress != (self._server.sent_bytes, len(missing)):
                    progress = self._server.sent_bytes, len(missing)
                    until_s = trio.current_time() + _STALL_S
            failed.update(peer for peer, part in parts.items() if missing.intersection(part))
        if missing:
            words = f"warning: no other node has taken {len(missing):,} {what}, which cannot be served without this one"
            yield LeaveProgress(0, 0, words, is_warning=True)
        elif total:
            yield LeaveProgress(0, total, f"{what} handed over")

    def _copied(self, model: ModelRef) -> set[int]:
        """Return the experts that the staying peers have on their disks."""
        entries = (view.waiting and view.waiting.of(model.digest) for view in self._network.peers.serving().values())
        return {number for entry in entries if entry and entry.has_trunk for number in unpack_bitmap(entry.stored)}

    def _takers(self, model: ModelRef, failed: Collection[NodeId]) -> dict[NodeId, int]:
        """Return the peers that may take experts, each with its capacity."""
        peers = {node: view for node, view in self._network.peers.serving().items() if node not in failed}
        nodes = preparations_for(model, peers) or {}
        return {node: max(1, nodes[node].capacity_bytes) if node in nodes else 1 for node in peers}

    # -- the nodes that stay -------------------------------------------------------------------------------------------

    def _asked(self, parcel: Parcel, decoded: Decoded[KeepExperts]) -> None:
        message = decoded.message
        model = next((one for one in self._switcher.ledger.waiting_models if one.digest == message.model), None)
        if model is not None and model.digest not in self._taking and self._nursery is not None:
            self._taking.add(model.digest)
            start_unless_closed(self._nursery, self._take, parcel.sender, model, list(unpack_bitmap(message.experts)))

    async def _take(self, peer: NodeId, model: ModelRef, numbers: Sequence[int]) -> None:
        try:
            await self._fetch(peer, model, numbers)
            await self._waiting.publish()
        except Exception as group:
            error = cause(group)
            if not isinstance(error, MeshmoeError | OSError):
                raise
            logger.warning("cannot take over weights of %s from %s: %s", model.name, peer, error)
            await self._waiting.publish()
            await trio.sleep(_RETRY_S)
        finally:
            self._taking.discard(model.digest)

    async def _fetch(self, peer: NodeId, model: ModelRef, numbers: Sequence[int]) -> None:
        network = self._network
        client = network.client_for(model.digest)
        async with self._switcher.files.open_shared(model.digest) as opened:
            with ExitStack() as stack:
                source = opened
                if source is None:
                    store_dir = (await trio.to_thread.run_sync(store_for, self._state_dir, model.digest)).parent
                    source = await fetch_model(model, store_dir, client, lambda: [peer])
                    stack.callback(close_weights, source.source)
                if (store := source.store) is None:
                    return
                experts = list(store.experts())
                for number in numbers:
                    if number < len(experts) and not store.has_expert(experts[number]):
                        await client.fetch(store, UnitName.of_expert(experts[number]), lambda: [peer])
                await trio.to_thread.run_sync(store.sync)


def divide(experts: Sequence[int], capacities: Mapping[NodeId, int]) -> dict[NodeId, Sequence[int]]:
    """Divide some experts into consecutive parts, one for each node, in proportion to positive capacities."""
    total_bytes = sum(capacities.values())
    parts = {}
    begin = 0
    before_bytes = 0
    for node in sorted(capacities):
        before_bytes += capacities[node]
        end = len(experts) * before_bytes // total_bytes
        parts[node] = experts[begin:end]
        begin = end
    return parts
