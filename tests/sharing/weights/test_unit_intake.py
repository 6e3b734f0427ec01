"""A batch of experts is verified, stored and loaded in one step, and custody learns what became of each."""

import shutil
import threading
from functools import partial
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from meshmoe.core.errors import PeerError
from meshmoe.core.expert_sets import NO_EXPERTS
from meshmoe.core.ids import NodeId
from meshmoe.core.system import system
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.loaded_model import load_model
from meshmoe.mesh.custody.events import Intake, IntakeEnded, Synced
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.store import incoming
from meshmoe.model.store.expert_store import open_expert_store
from meshmoe.model.store.partial import PartialStore
from meshmoe.native.packed_files import PackedFiles
from meshmoe.network.transfers.pacing import WeightPacer
from meshmoe.sharing.weights.unit_intake import ExpertIntake
from tests.mesh.custody.support import some
from tests.model.store.stores import fill, map_small_experts, small_gguf

BATCH = Intake(some(1, 2, 5), NodeId("peer"))


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory):
    return Checkpoint.open(small_gguf(tmp_path_factory.mktemp("model") / "m.gguf", "Q4_K_M"))


class Receiver:
    """A node's store and intake. The test stands in for custody and for the peer."""

    def __init__(self, checkpoint, directory):
        self.checkpoint = checkpoint
        self.store = PartialStore(directory / "store", checkpoint.manifest())
        fill(checkpoint, self.store, [])
        self.model = load_model(checkpoint, files=partial(PackedFiles, directory / "cache", "m", "0" * 40))
        self.pool = ExpertPool(1 << 30)
        self.transfers = {}
        self.pacer = WeightPacer()
        self.garbled = NO_EXPERTS
        self.events = []
        self.threads = set()
        files = open_expert_store(self.store, self.model.files)
        self.intake = ExpertIntake(files, self.pool, self, self.load, self.events.append)

    def load(self, expert):
        self.threads.add(threading.current_thread())
        return self.model.load_expert(self.store, expert)

    async def fetch_experts(self, peer, experts, size_bytes):
        if peer == "gone":
            raise PeerError("it is gone")
        read = self.checkpoint.read_expert_unit
        return {expert: [bytes(size_bytes) if expert in self.garbled else read(expert)] for expert in experts}

    def take_in(self, *intakes, until=IntakeEnded):
        """Carry out intakes one after the other, and return the outcome of the last."""

        async def main():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.intake.run)
                await trio.testing.wait_all_tasks_blocked()
                for intake in intakes:
                    self.events.clear()
                    self.intake.start(intake)
                    while not any(isinstance(event, until) for event in self.events):
                        await trio.sleep(0.001)
                nursery.cancel_scope.cancel()

        trio.run(main)
        return next(event for event in self.events if isinstance(event, IntakeEnded))

    def files(self):
        return sorted(path.name for path in self.store.directory.glob("experts/*"))


@pytest.fixture
def node(checkpoint, tmp_path, monkeypatch):
    map_small_experts(monkeypatch)
    return Receiver(checkpoint, tmp_path)


def test_a_batch_is_one_change_and_one_sync_and_each_expert_is_written_once(node, monkeypatch):
    changes = []
    written = []
    syncs = []
    node.pool.subscribe(changes.append)
    open_to_write = system.open_to_write
    monkeypatch.setattr(system, "open_to_write", lambda path, mode: written.append(path) or open_to_write(path, mode))
    monkeypatch.setattr(system, "sync_files", syncs.append)
    assert node.take_in(BATCH, until=Synced) == IntakeEnded(BATCH, BATCH.experts, unsynced=BATCH.experts)
    assert node.events[-1] == Synced(BATCH.experts)
    assert node.files() == ["000-001.packed", "000-002.packed", "000-005.packed"]
    assert (len(changes), len(written), len(syncs)) == (1, 3, 1)
    assert threading.current_thread() not in node.threads, "no probe may wait for a disk"
    reopened = PartialStore.open(node.store.directory)
    assert all(reopened.read_expert_unit(one) == node.checkpoint.read_expert_unit(one) for one in BATCH.experts)


def test_a_garbled_expert_costs_only_itself_and_is_blamed_on_its_source(node):
    node.garbled = some(2)
    assert node.take_in(BATCH) == IntakeEnded(BATCH, some(1, 5), some(1, 5), is_source_at_fault=True)
    assert node.files() == ["000-001.packed", "000-005.packed"]
    assert not node.store.has_expert(some(2).lowest())


def test_a_source_that_fails_is_blamed(node):
    intake = Intake(BATCH.experts, NodeId("gone"))
    assert node.take_in(intake) == IntakeEnded(intake, NO_EXPERTS, is_source_at_fault=True)


def test_a_full_disk_is_noticed_before_the_transfer_and_does_not_flood_the_log(node, monkeypatch, caplog):
    """Custody tries again every few seconds."""
    usage = shutil.disk_usage(node.store.directory)._replace(free=0)
    monkeypatch.setattr(incoming, "disk_usage", lambda _: usage)
    monkeypatch.setattr(incoming, "free_disk_space", lambda *_: 0)
    intake = Intake(BATCH.experts, NodeId("gone"))
    assert node.take_in(*[intake] * 20) == IntakeEnded(intake, NO_EXPERTS)
    lines = [record.getMessage() for record in caplog.records]
    assert len(lines) == 5
    assert lines[-1].startswith("experts 0/1-2, 5 could not be loaded (16 failures so far): there is no space for")


@pytest.mark.parametrize("turns", range(6))
def test_custody_may_ask_in_any_moment_of_a_stop(checkpoint, turns):
    """A nursery closes a turn of the loop before its task goes on, and trio shuffles the tasks of a turn."""
    told = []
    client = SimpleNamespace(pacer=WeightPacer())

    async def main():
        intake = ExpertIntake(open_expert_store(checkpoint, None), ExpertPool(1), client, None, told.append)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(intake.run)
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
            for _ in range(turns):
                await trio.lowlevel.cancel_shielded_checkpoint()
            intake.start(Intake(BATCH.experts, None))

    for _ in range(20):
        trio.run(main)
    assert told == []
