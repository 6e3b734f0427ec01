"""What sharing adds when the table opens a model: custody, placement and routes, attached to the node's network."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from typing import Protocol

import msgspec
import trio

from meshmoe.core.errors import CheckpointError, JoinError, MeshmoeError, NotReadyError
from meshmoe.engine.runtime.thread import ComputeError
from meshmoe.mesh.custody.records import next_generation
from meshmoe.mesh.custody.rule import NodeRun
from meshmoe.mesh.gossip.whereabouts import Stored
from meshmoe.network.compatibility import ModelFingerprint, arithmetic_of
from meshmoe.network.network import Network
from meshmoe.node.arrival import Arrival
from meshmoe.node.local.memory import ModelMemory
from meshmoe.node.measure.speeds import SpeedSource
from meshmoe.node.mtp_sharing import share_mtp
from meshmoe.node.serving.requests import Meters
from meshmoe.node.switch.driver import SwitchDriver
from meshmoe.node.switch.preparing import failure
from meshmoe.node.table.dormant import DiskCheck, DormantModel, Share, publish_dormant, stored_entry
from meshmoe.node.table.driver import Reserve
from meshmoe.node.table.shared import SharedDriver, key_of
from meshmoe.node.worker import Worker, open_worker
from meshmoe.sharing.drivers.custody.file import CustodyFile
from meshmoe.sharing.weights.closing import close_loaded
from meshmoe.sharing.weights.source import ModelSource, load_for_node
from meshmoe.sharing.weights.unit_server import UnitServer
from meshmoe.state.settings import NodeSettings

logger = logging.getLogger(__name__)

_DISK_CHECK_S = 2.0
"""How often a sleeping model's files are checked."""

_DISK_CHECK_EXPERTS_PER_S = 1000
"""A large model is checked less often, because each expert takes a few microseconds."""


class Host(Protocol):
    """The part of `meshmoe.node.node.Node` that a shared model is attached to."""

    settings: NodeSettings
    generation: int
    switcher: SwitchDriver
    shared: SharedDriver
    memory: ModelMemory
    speeds: SpeedSource
    custody_file: CustodyFile
    shared_meters: Meters
    ready: trio.Event
    model_source: ModelSource | None
    worker: Worker | None

    @property
    def is_stopping(self) -> bool:
        """Whether the node is about to stop."""

    def announce(self) -> None:
        """Publish the node's state."""

    def stop(self, failure: BaseException | None = None) -> None:
        """Stop the node at once."""


class Attachment:
    """One shared model on one node, from the arrival of its trunk until the mesh switches to another.

    Attributes:
        key: Its key in the table.
        worker: Its components while it is open. The node gets them once the peers have opened it too.
        dormant: What the node had of it when it last fell asleep; None if it never has.
        lacks_files: Whether it sleeps, and files that it needs to wake are gone.
    """

    def __init__(self, node: Host, network: Network, server: UnitServer, source: ModelSource, arrival: Arrival) -> None:
        """``arrival`` is how the node has come to the model."""
        self.key = key_of(source)
        self.worker: Worker | None = None
        self.dormant: DormantModel | None = None
        self.lacks_files = False
        self._node = node
        self._network = network
        self._server = server
        self._source = source
        self._arrival = arrival
        self._disk = DiskCheck(source, node.settings.cache_dir)

    async def look_at_disk(self) -> None:
        """Note the state of the model's files, and publish them if the node begins asleep."""
        self._disk.opened_stamp = await trio.to_thread.run_sync(self._disk.read_stamp, abandon_on_cancel=True)
        if self._node.shared.is_asleep:
            self.dormant = await publish_dormant(self._node.settings, self._network, self._source)
            self._source.source.keep_open(False)

    async def watch_disk(self) -> None:
        """Whenever the model sleeps, keep the mesh informed of files that are deleted or restored, until cancelled."""
        shared = self._node.shared
        while True:
            await shared.table.until(lambda: shared.is_closed)
            problem = await trio.to_thread.run_sync(self._disk.problem, abandon_on_cancel=True)
            if shared.is_closed and self.dormant is not None:
                self._publish_disk(self.dormant, problem)
            expert_count = 0 if self.dormant is None else len(self.dormant.on_disk)
            await trio.sleep(max(_DISK_CHECK_S, expert_count / _DISK_CHECK_EXPERTS_PER_S))

    def _publish_disk(self, dormant: DormantModel, problem: str) -> None:
        """Publish what is left of a sleeping model. ``problem`` says why it cannot be opened, if it cannot."""
        node = self._node
        store = self._source.store
        on_disk = dormant.on_disk if store is None else store.stored_experts()
        if on_disk == dormant.on_disk and bool(problem) == self.lacks_files:
            return
        if problem and not self.lacks_files:
            logger.error("%s cannot wake on this node: %s", self.key.name, problem)
        self.dormant = replace(dormant, on_disk=on_disk)
        self.lacks_files = bool(problem)
        self._set_whole(not problem and len(on_disk) == dormant.availability.expert_count)
        if (stored := self._network.gossip.view.nodes[node.settings.node].stored) is not None:
            with suppress(ValueError):  # See `stored_entry`.
                self._network.gossip.publish(msgspec.structs.replace(stored, experts=on_disk.bitmaps()))
        node.announce()
        node.shared.update()

    def _set_whole(self, whole: bool) -> None:
        if self._source.whole != whole:
            self._source = replace(self._source, whole=whole)
            self._node.model_source = self._source

    @asynccontextmanager
    async def open(self, reserve: Reserve) -> AsyncIterator[Worker]:
        """Load the model, and serve it for the duration of the block. Leaving it fails the requests that remain."""
        node = self._node
        if self.dormant is not None:
            if problem := await trio.to_thread.run_sync(self._disk.problem, abandon_on_cancel=True):
                raise CheckpointError(problem)
            await self._follow_updated_files()
        async with AsyncExitStack() as stack:
            stack.callback(self._detach)
            stack.callback(self._source.source.keep_open, False)
            await trio.to_thread.run_sync(self._source.source.keep_open, True)
            nursery = await stack.enter_async_context(trio.open_nursery())
            stack.callback(nursery.cancel_scope.cancel)
            worker = await self._open_worker(reserve, nursery, stack)
            stack.push_async_callback(worker.serving.vision.close)
            self.worker = worker
            async with trio.open_nursery() as working:
                working.start_soon(self._serve, worker)
                try:
                    yield worker
                finally:
                    self._set_aside(worker)
                if not node.is_stopping:
                    await node.switcher.gate.interrupt()
                working.cancel_scope.cancel()
            self._detach()  # Peers must not wait for the engine to close.

    async def _follow_updated_files(self) -> None:
        """If the user has updated the model's files while it slept, switch to those."""
        source = self._source
        switcher = self._node.switcher
        stamp = await trio.to_thread.run_sync(self._disk.read_stamp, abandon_on_cancel=True)
        if source.path is not None and stamp != self._disk.opened_stamp:
            logger.info("the files of %s have changed", source.name)
            await switcher.use(source.path, may_sleep=switcher.ledger.may_sleep, asked=source.ollama_name)
            self._disk.opened_stamp = stamp

    async def _open_worker(self, reserve: Reserve, nursery: trio.Nursery, stack: AsyncExitStack) -> Worker:
        node = self._node
        settings = node.settings
        source = self._source
        share = node.shared.shares.get(self.key.digest)
        if share is not None and node.shared.is_dormant:
            source = replace(source, planned=share.planned, share=())
        await node.memory.make_room_for_shared(source, reserve, 0 if share is None else share.ram_bytes)
        # Each opening has a generation of its own in custody, so that no answer can match an earlier one's question.
        node_run = NodeRun(settings.node, next_generation(node.custody_file.state, node.generation))
        await trio.to_thread.run_sync(node.custody_file.turn_to, self.key.digest)
        model = await trio.to_thread.run_sync(load_for_node, settings, source)
        stack.callback(close_loaded, model)
        arithmetic = arithmetic_of(settings, model)
        self._network.attach(ModelFingerprint(self.key.digest, arithmetic))
        if (welcome := self._arrival.welcome) is not None and welcome.arithmetic not in ("", arithmetic):
            raise JoinError(
                f"{welcome.node} computes with {welcome.arithmetic}, this node with {arithmetic}: "
                "run the same release on all nodes, with the same --weights, --dtype, --kv-cache-type and --decode"
            )
        await node.switcher.remember(source, model)
        async with reserve.sizing:
            # With --local-memory, their part is set aside anyway.
            loading_bytes = reserve.loading_bytes if settings.local_memory_bytes is None else 0
            opening = open_worker(
                settings,
                self._network,
                source,
                model,
                node.custody_file,
                node_run,
                nursery,
                reserve.account,
                node.speeds,
                loading_bytes,
            )
            return await stack.enter_async_context(opening)

    async def _serve(self, worker: Worker) -> None:
        """Begin to serve once the peers are awake, and stop the node if the compute thread fails."""
        node = self._node
        await node.shared.until_peers_are_awake()
        if self.worker is not worker:
            return
        worker.serving.meters = node.shared_meters
        node.worker = worker
        node.announce()
        node.shared.update()
        node.ready.set()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(worker.run)
            nursery.start_soon(share_mtp, self._network, self._source, worker, self._server)
            error = await worker.engine.compute.wait_failed()
            what = f"{type(error).__name__}: {error}".rstrip(": ")
            node.stop(ComputeError(f"this node cannot compute any more ({what}): start it again"))

    def _set_aside(self, worker: Worker) -> None:
        """Take a closing model from the node, and keep what is needed to open it again."""
        node = self._node
        if node.is_stopping:  # A node that stops keeps its last status.
            return
        if node.worker is worker:  # Otherwise it has had no plan yet.
            node.shared.shares[self.key.digest] = Share.of(worker)
        if node.shared.is_asleep:
            logger.info("%s falls asleep", self.key.name)
            self.dormant = DormantModel(self._network, worker.custody.availability, worker.custody.on_disk)
        node.worker = None
        self.worker = None

    def _detach(self) -> None:
        """Withdraw the model from the network, except for what is on this node's disk."""
        node = self._node
        if self._network.basis is None or node.is_stopping:
            return
        share = node.shared.shares.get(self.key.digest)
        stored: tuple[Stored, ...] = ()
        if self.dormant is not None and share is not None:
            stored = stored_entry(self.dormant.on_disk, share)
            self._set_whole(len(self.dormant.on_disk) == self.dormant.availability.expert_count)
        elif (before := self._network.gossip.view.nodes[node.settings.node].stored) is not None:
            stored = (before,)
        self._server.mtp = None
        self._network.detach(*stored)
        node.announce()

    def fail(self, error: BaseException) -> MeshmoeError | None:
        """Revert the switch that has brought a failing model, or else let it sleep again, or else stop the node."""
        node = self._node
        switcher = node.switcher
        if switcher.ledger.loading is not None and self._arrival.is_member and switcher.gate.accepting:
            switcher.feed(failure(switcher.ledger.loading, node.settings.node, error))
        if not switcher.gate.accepting:
            return None
        problem = NotReadyError(f"{self._source.name} cannot be loaded on {node.settings.node}: {error}")
        if node.shared.is_dormant and isinstance(error, MeshmoeError):
            logger.error("%s", problem)
        else:
            node.stop(error)
        return problem
