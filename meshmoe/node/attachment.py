"""What sharing adds when the table opens a model: custody, placement and routes, attached to the node's network."""

from __future__ import annotations

import importlib
import logging
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Protocol

import msgspec
import trio

from meshmoe.core.errors import CheckpointError, JoinError, MeshmoeError, NotReadyError
from meshmoe.engine.engine import Engine
from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.library.needs import needs_of
from meshmoe.loading.source import ModelSource
from meshmoe.loading.trunk import drafter_bytes_for, load_for_node
from meshmoe.mesh.custody.records import next_generation
from meshmoe.mesh.custody.rule import NodeRun
from meshmoe.mesh.gossip.whereabouts import Stored
from meshmoe.network.compatibility import ModelFingerprint, arithmetic_of
from meshmoe.network.network import Network
from meshmoe.node.engine_plan import EnginePlan, OpenEngine, plan_engine
from meshmoe.node.local.memory import ModelMemory
from meshmoe.node.local.registry import ModelRegistry
from meshmoe.node.measure.speeds import SpeedSource
from meshmoe.node.mtp_sharing import share_mtp
from meshmoe.node.served_model import ServedModel, switching_error, usable_context
from meshmoe.node.serving.encoder_vote import encoder_mismatch
from meshmoe.node.serving.key_usage import UsageBook
from meshmoe.node.serving.vision import fetch_encoder
from meshmoe.node.switch.handing_over import HandOver
from meshmoe.node.switch.preparing import failure
from meshmoe.node.table.assembly import make_room, open_generator
from meshmoe.node.table.dormant import DiskCheck, DormantModel, Share, publish_dormant, stored_entry
from meshmoe.node.table.runner import Runner
from meshmoe.node.table.shared import SharedDriver, key_of
from meshmoe.node.worker import Worker, connect_engine, create_worker
from meshmoe.sharing.drivers.custody.file import CustodyFile
from meshmoe.sharing.drivers.memory import MemoryDriver
from meshmoe.sharing.weights.rechecks import DamagedTrunkError
from meshmoe.sharing.weights.unit_server import UnitServer
from meshmoe.state.offers import gpus_of
from meshmoe.state.security import Security
from meshmoe.state.settings import NodeSettings
from meshmoe.status.context import LastContext
from meshmoe.status.schema import NodeStatus, TransferStatus

logger = logging.getLogger(__name__)

_DISK_CHECK_S = 2.0
"""How often a sleeping model's files are checked."""

_DISK_CHECK_EXPERTS_PER_S = 1000
"""A large model is checked less often, because each expert takes a few microseconds."""


class Host(Protocol):
    """The part of `meshmoe.node.node.Node` that follows the mesh's model, reports on it, and leaves."""

    settings: NodeSettings
    generation: int
    began_s: float
    reading: list[TransferStatus]
    security: Security | None
    usage: UsageBook
    hand_over: HandOver | None
    shared: SharedDriver
    models: ModelRegistry
    memory: ModelMemory
    speeds: SpeedSource
    custody_file: CustodyFile

    @property
    def is_stopping(self) -> bool:
        """Whether the node is about to stop."""

    def status(self) -> NodeStatus:
        """Return a snapshot of the node's status."""

    def announce(self) -> None:
        """Publish the node's state."""

    def stop(self, failure: BaseException | None = None) -> None:
        """Stop the node at once."""


class Attachment:
    """One shared model on one node, from the arrival of its trunk until the mesh switches to another.

    Attributes:
        key: Its key in the table.
        worker: Its components while it is open, from the moment that the peers have opened it too.
        dormant: What the node had of it when it last fell asleep; None if it never has.
        lacks_files: Whether it sleeps, and files that it needs to wake are gone.
    """

    def __init__(self, node: Host, network: Network, server: UnitServer, source: ModelSource) -> None:
        self.key = key_of(source)
        self.worker: Worker | None = None
        self.dormant: DormantModel | None = None
        self.lacks_files = False
        self._node = node
        self._network = network
        self._server = server
        self._source = source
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
            await shared.until(lambda: shared.is_closed)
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
            self._node.shared.source = self._source

    @asynccontextmanager
    async def open(self, runner: Runner) -> AsyncIterator[ServedModel]:
        """Load the model, and serve it for the duration of the block. Leaving it fails the requests that remain."""
        if self.dormant is not None:
            if problem := await trio.to_thread.run_sync(self._disk.problem, abandon_on_cancel=True):
                raise CheckpointError(problem)
            await self._follow_updated_files()
        loader = _MeshLoader(self, self._node, self._network, self._source, runner)
        try:
            await trio.to_thread.run_sync(self._source.source.keep_open, True)
            async with open_generator(runner, loader) as model:
                yield model
        finally:
            self._source.source.keep_open(False)
            self._detach()

    async def _follow_updated_files(self) -> None:
        """If the user has updated the model's files while it slept, switch to those."""
        source = self._source
        shared = self._node.shared
        stamp = await trio.to_thread.run_sync(self._disk.read_stamp, abandon_on_cancel=True)
        if source.path is not None and stamp != self._disk.opened_stamp:
            logger.info("the files of %s have changed", source.name)
            await shared.commands.use(source.path, may_sleep=shared.switcher.ledger.may_sleep, asked=source.ollama_name)
            self._disk.opened_stamp = stamp

    @asynccontextmanager
    async def serving(self, runner: Runner, worker: Worker, model: ServedModel) -> AsyncIterator[None]:
        """Work with the peers for the duration of the block, once they are awake."""
        shared = self._node.shared
        model.problem = lambda: worker.request_problem() if self.worker is worker else switching_error()
        slot = shared.machine.shared
        model.is_lending = lambda: (
            runner.entry.lent_bytes > 0 or any(one.is_lending for one in slot.mesh.peers.values())
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._serve, worker)
            try:
                yield
            finally:
                self._set_aside(runner, worker)
            if not self._node.is_stopping:
                await model.interrupt()
            nursery.cancel_scope.cancel()
        self._detach()  # Peers must not wait for the engine to close.

    async def _serve(self, worker: Worker) -> None:
        shared = self._node.shared
        await shared.until(lambda: shared.machine.entries[self.key].state != "opening")
        await shared.until_peers_are_awake()
        if shared.machine.entries[self.key].state == "closing":
            return
        self.worker = worker
        self._node.announce()
        shared.update()
        shared.ready.set()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(worker.run, shared.update)
            nursery.start_soon(share_mtp, self._network, self._source, worker, self._server)

    def _set_aside(self, runner: Runner, worker: Worker) -> None:
        """Take a closing model from the node, and keep what is needed to open it again."""
        shared = self._node.shared
        if self._node.is_stopping:  # A node that stops keeps its last status.
            return
        if self.worker is worker:  # Otherwise it has had no plan yet.
            context = LastContext.of(usable_context(worker.engine), self._network.gossip.view.nodes)
            shared.shares[self.key.digest] = Share.of(worker, runner.memory(), context)
        if self.key == shared.current():
            self.dormant = DormantModel(self._network, worker.custody.availability, worker.custody.on_disk)
        self.worker = None
        shared.update()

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

    def fail(self, error: BaseException) -> MeshmoeError:
        """Revert the switch that has brought a failing model. A first load that fails, or damage, stops the node."""
        node = self._node
        shared = node.shared
        switcher = shared.switcher
        if switcher.ledger.loading is not None and shared.arrival.is_member and not switcher.machine.is_outdated:
            switcher.feed(failure(switcher.ledger.loading, node.settings.node, error))
        is_first = shared.machine.shared.is_starting and not switcher.machine.is_outdated
        if is_first or isinstance(error, DamagedTrunkError):
            node.stop(error)
        why = str(error) if isinstance(error, MeshmoeError) else f"{type(error).__name__}: {error}"
        return NotReadyError(f"{self.key.name} cannot be loaded on {node.settings.node}: {why}")


class _MeshLoader:
    """The `meshmoe.node.table.assembly.Loader` of a shared model, whose experts custody provides."""

    def __init__(
        self, attachment: Attachment, node: Host, network: Network, source: ModelSource, runner: Runner
    ) -> None:
        self._attachment = attachment
        self._node = node
        self._network = network
        self._runner = runner
        self._share = node.shared.shares.get(attachment.key.digest)
        if self._share is not None and node.shared.machine.is_dormant:
            source = replace(source, planned=self._share.planned, share=())
        self._source = source
        # Each opening has a generation of its own in custody, so that no answer can match an earlier one's question.
        self._run = NodeRun(node.settings.node, next_generation(node.custody_file.state, node.generation))
        self._worker: Worker | None = None
        self._lent_bytes = 0

    async def load_trunk(self, stack: AsyncExitStack) -> LoadedModel:
        node = self._node
        await self._make_room()
        await trio.to_thread.run_sync(importlib.import_module, "networkx")  # Planning would block the loop for that.
        await trio.to_thread.run_sync(node.custody_file.change_to, self._attachment.key.digest)
        is_alone = not node.settings.peers and not self._network.membership.present() and self._source.store is None
        # A CPU serves early instead, and loads the experts of its requests first.
        has_all = is_alone and bool(await trio.to_thread.run_sync(gpus_of, node.settings))
        loading = partial(load_for_node, node.settings, self._source, has_all_experts=has_all)
        return await trio.to_thread.run_sync(loading)

    async def _make_room(self) -> None:
        """Close the models whose memory it needs. Those that its KV cache has given way to before may stay."""
        settings = self._node.settings
        weights = self._source.source
        needs = await trio.to_thread.run_sync(needs_of, weights, settings.weights, settings.dtype)
        drafter_bytes = await trio.to_thread.run_sync(drafter_bytes_for, settings, weights)
        # Opening the GPUs takes time, and only another model could have their memory.
        measured = settings if self._node.shared.table.local_entries else replace(settings, device="cpu")
        async with make_room(measured, needs, self._runner) as wanted_bytes:
            if settings.local_memory_bytes is None:  # otherwise each side has its own part of the RAM
                before_bytes = 0 if self._share is None else self._share.ram_bytes
                known = filter(None, (wanted_bytes + drafter_bytes, before_bytes))  # With --capacity it may want none.
                await self._runner.reserve(min(known, default=1), least_bytes=0)

    async def plan(self, trunk: LoadedModel, nursery: trio.Nursery) -> EnginePlan:
        settings = self._node.settings
        shared = self._node.shared
        arithmetic = arithmetic_of(settings, trunk)
        self._network.attach(ModelFingerprint(self._attachment.key.digest, arithmetic))
        if (welcome := shared.arrival.welcome) is not None and welcome.arithmetic not in ("", arithmetic):
            raise JoinError(
                f"{welcome.node} computes with {welcome.arithmetic}, this node with {arithmetic}: "
                "run the same release on all nodes, with the same --weights, --dtype, --kv-cache-type and --decode"
            )
        await shared.switcher.files.remember(self._source, trunk)
        self._network.gossip.view.limit([layer.n_experts for layer in trunk.layers])
        loading_bytes = 0
        if settings.local_memory_bytes is None:  # With it, the part of the local models is set aside anyway.
            loading_bytes = self._runner.others_loading_bytes
            # It plans as if the small models were not there, so that no experts move, and lends them their memory.
            lendable_bytes = 0 if self._share is None else self._share.lendable_bytes
            self._lent_bytes = min(lendable_bytes, shared.table.local_usage.taken_bytes)
        plan = await plan_engine(settings, self._source, trunk, loading_bytes=loading_bytes - self._lent_bytes)
        connect_engine(plan, self._network, self._run, nursery)
        return plan

    async def size_kv_cache(self, plan: EnginePlan, engine: Engine) -> MemoryDriver:
        def planned_bytes() -> int:
            return 0 if self._worker is None else self._worker.custody.budget.size_of(self._worker.custody.wanted)

        sizing = await plan.size_kv_cache(engine, self._network.peers, planned_bytes)
        await sizing.lend(min(self._lent_bytes, sizing.lendable_bytes))
        return sizing

    async def fetch_encoder(self, place: Path) -> None:
        await fetch_encoder(self._network, place)

    def image_refusal(self, source: ModelSource) -> str:
        return encoder_mismatch(source, (view.info for view in self._network.peers.serving().values() if view.info))

    @asynccontextmanager
    async def hold_experts(self, plan: EnginePlan, opened: OpenEngine, model: ServedModel) -> AsyncIterator[None]:
        node = self._node
        sizing = self._runner.kv_cache
        assert sizing is not None
        self._worker = await create_worker(
            plan, opened, model.serving, sizing, self._network, node.custody_file, self._run, node.speeds
        )
        async with self._attachment.serving(self._runner, self._worker, model):
            yield
