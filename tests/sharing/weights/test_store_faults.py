"""Whatever happens to a node's disk, an expert that it has claimed survives, and no wrong byte leaves its store."""

from __future__ import annotations

import os
import shutil
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path
from random import Random

import pytest
import trio
import trio.testing

from meshmoe.core.errors import CheckpointError, MeshmoeError, cause
from meshmoe.core.expert_sets import NO_EXPERTS, ExpertSet
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.system.base import System
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.models import tiny as tiny_models
from meshmoe.mesh.custody.events import Damaged, Intake, IntakeEnded, Synced
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.store.durability import Unsynced
from meshmoe.model.store.expert_store import open_expert_store
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.unit_names import UnitName
from meshmoe.native.matrix import LAYOUT
from meshmoe.native.packed_files import PackedFiles
from meshmoe.native.packed_format import arrays_of
from meshmoe.network.transfers.pacing import WeightPacer
from meshmoe.sharing.weights.unit_intake import ExpertIntake
from tests.model.formats import packers
from tests.model.formats.packers import gptq, pack_checkpoint
from tests.model.store.stores import as_format_2, fill, map_small_experts, small_gguf
from tests.sharing.weights.faulty_disk import FaultyDisk

EXPERTS = [ExpertId(0, 0), ExpertId(0, 1), ExpertId(1, 2), ExpertId(1, 3)]
SEEDS = int(os.environ.get("MESHMOE_STORE_SEEDS", "6"))
KINDS = ["Q4_K_M", "IQ1_M", "float", "8bit", "gpt_oss", "gptq"]


class Weights:
    """A model of one kind, the right bytes of some of its experts, and a store with its trunk."""

    def __init__(self, kind: str, tiny, directory: Path, monkeypatch) -> None:
        if kind in ("Q4_K_M", "IQ1_M"):
            path = small_gguf(directory / "m.gguf", kind)
        elif kind == "gptq":
            config = tiny_models.tiny_config("qwen3_moe")
            config.moe_intermediate_size = 64
            monkeypatch.setattr(tiny_models, "tiny_config", lambda _: config)
            monkeypatch.setattr(packers, "GROUP", 32)
            path = tiny_models.make_tiny_checkpoint("qwen3_moe", directory / "model")
            pack_checkpoint(path, gptq(4), {"quant_method": "gptq", "bits": 4, "group_size": 32})
        else:
            path = tiny("gpt_oss" if kind == "gpt_oss" else "qwen3_moe")
        self.checkpoint = Checkpoint.open(path)
        self.model = load_model(self.checkpoint, weights="8bit" if kind == "8bit" else "published")
        self.store = PartialStore(directory / "template", self.checkpoint.manifest())
        fill(self.checkpoint, self.store, [])
        self.published = {expert: bytes(self.checkpoint.read_expert_unit(expert)) for expert in EXPERTS}
        load = partial(self.model.load_expert, self.checkpoint)
        self.packed = {one: [bytes_of(load(one, compact=form)) for form in (False, True)] for one in EXPERTS}

    def open(self, directory: Path) -> PartialStore:
        """Open a directory of experts as a store."""
        shutil.copytree(self.store.directory, directory, dirs_exist_ok=True)
        store = PartialStore(directory, self.store.manifest)
        store._skeleton = self.store.architecture, self.store.layout
        return store


def bytes_of(expert) -> list[bytes]:
    return [bytes(array) for matrix in expert.matrices.values() for array in arrays_of(matrix).values()]


class Life:
    """One disk through several runs of a node. The test stands in for custody and the peers.

    Attributes:
        promised: The experts of which this disk may have the only copy.
    """

    def __init__(self, weights: Weights, directory: Path, seed: int, monkeypatch) -> None:
        directory.mkdir()
        self.weights = weights
        self.rng = Random(seed)
        self.names = (directory / str(number) for number in count())
        self.cache = directory / "cache"
        self.model = replace(weights.model, files=PackedFiles(self.cache, "m", "0" * 40, "published"))
        self.directory = next(self.names)
        self.seen = Counter()
        self.transfers = {}
        self.is_compact = False
        self.promised = set(EXPERTS[:2])
        store = weights.open(self.directory)
        fill(weights.checkpoint, store, map(UnitName.of_expert, EXPERTS[:2]))  # as in format 1
        self.model.load_expert(store, EXPERTS[1])
        for path in self.directory.glob("experts/*.packed"):
            as_format_2(path)
        self.disk = FaultyDisk(monkeypatch, directory / "vault", self.rng)
        self.disk.mount(self.directory / "experts")
        self.disk.before_write = lambda: self.rng.random() < 0.1 and shutil.rmtree(self.cut_power())

    def cut_power(self) -> Path:
        """Return what a power cut leaves, after checking it."""
        after = next(self.names)
        after.mkdir()
        self.disk.write_after_power_cut(after / "experts")
        with self.disk.paused():
            store = PartialStore(shutil.copytree(after, next(self.names)), self.weights.store.manifest)
            for expert in EXPERTS:
                try:
                    found = store.read_verified(UnitName.of_expert(expert), 0, 1 << 30)
                except CheckpointError as error:
                    assert expert not in self.promised, f"a claimed expert is lost: {error}"
                else:
                    assert found == self.weights.published[expert]
            shutil.rmtree(store.directory)
        self.seen["cuts"] += 1
        return after

    async def run_node(self) -> None:
        with self.disk.paused():
            self.store = self.weights.open(self.directory)
        self.pool = ExpertPool(1 << 30)
        self.files = open_expert_store(self.store, self.model.files)
        self.intake = ExpertIntake(self.files, self.pool, self, self.load_expert, self.feed)
        self.intake.report_changes()
        self.incoming = NO_EXPERTS
        self.transfers.clear()
        self.pacer = WeightPacer()
        self.disk.failure_rate = self.rng.choice([0, 0, 0.02, 0.1])
        steps = [self.take, self.take, self.take, self.change_form, self.hand_over, self.prepare_switch, self.clean]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.intake.run)
            await trio.sleep(0.001)
            for _ in range(self.rng.randrange(2, 12)):
                await self.rng.choice(steps)(self.rng.choice(EXPERTS))
                await trio.sleep(self.rng.choice([0.001, 0.001, 0.001, 1, 30]))
                for expert, weights in self.pool.weights().items():
                    assert bytes_of(weights) in self.weights.packed[expert]
            nursery.cancel_scope.cancel()
        self.store.close()
        after = self.cut_power()
        if self.rng.random() < 0.5:  # otherwise only the process was killed
            self.directory = after
            self.disk.mount(after / "experts")

    # -- what the intake calls

    def load_expert(self, expert):
        return self.model.load_expert(self.store, expert, compact=self.is_compact)

    async def fetch_experts(self, peer, experts, size_bytes):
        self.promised -= set(experts)  # a peer has them
        return {expert: [self.weights.published[expert]] for expert in experts}

    def feed(self, event) -> None:
        self.seen[type(event)] += 1
        match event:
            case IntakeEnded():
                self.incoming -= event.intake.experts
                self.promised.update(event.loaded - event.unsynced)
                self.seen["failures"] += event.loaded != event.intake.experts
            case Synced():
                self.promised.update(event.experts)
            case Damaged():
                self.pool.evict(*event.experts)

    # -- steps

    async def take(self, expert: ExpertId) -> None:
        for unit in self.store.set_aside():
            with suppress(CheckpointError):
                self.store.verify(unit)
        is_stored = self.store.has_expert(expert)
        alike = (one for one in EXPERTS if one.layer == expert.layer and self.store.has_expert(one) == is_stored)
        if batch := ExpertSet.of(one for one in alike if one not in self.pool) - self.incoming:
            self.incoming |= batch
            self.intake.start(Intake(batch, None if is_stored else NodeId("peer")))

    async def change_form(self, expert: ExpertId) -> None:
        self.is_compact = self.rng.random() < 0.3
        self.model.files.variant = f"{self.rng.choice(['published', '8bit'])}-{LAYOUT}"  # the file is written again
        await self.intake.reload(expert)

    async def hand_over(self, expert: ExpertId) -> None:
        published = self.weights.published[expert]
        with suppress(CheckpointError):
            for at in range(0, len(published), step := len(published) // 3):
                assert self.store.read_verified(UnitName.of_expert(expert), at, step) == published[at : at + step]
            self.promised.discard(expert)
            self.pool.evict(expert)
            if self.rng.random() < 0.5:
                await self.intake.delete(ExpertSet.of([expert]))

    async def prepare_switch(self, expert: ExpertId) -> None:
        """Store an expert ahead, as for the mesh's next model."""
        if self.store.has_expert(expert):
            return
        with suppress(MeshmoeError):
            self.promised.discard(expert)  # a peer has it
            self.store.put_experts(expert.layer, {expert.index: self.weights.published[expert]})
            self.store.sync()
            self.promised.add(expert)

    async def clean(self, _: ExpertId) -> None:
        shutil.rmtree(self.cache, ignore_errors=True)


def live(weights: Weights, directory: Path, seeds: range, monkeypatch) -> Counter:
    """Run some lives without threads and in virtual time. Returns how often each kind of event occurred."""

    async def inline(function, *arguments, limiter=None):
        await trio.lowlevel.checkpoint()
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", inline)
    monkeypatch.setattr(trio._core._run, "_ALLOW_DETERMINISTIC_SCHEDULING", True)
    seen = Counter()
    for seed in seeds:
        with monkeypatch.context() as patch:
            patch.setattr(trio._core._run, "_r", Random(seed))
            life = Life(weights, directory / f"seed-{seed}", seed, patch)
            for _ in range(4):
                trio.run(life.run_node, clock=trio.testing.MockClock(autojump_threshold=0))
        shutil.rmtree(directory / f"seed-{seed}")
        seen += life.seen
    return seen


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.slow
def test_no_claimed_expert_is_lost_and_no_wrong_byte_is_returned(kind, tiny, tmp_path, monkeypatch):
    map_small_experts(monkeypatch)
    seen = live(Weights(kind, tiny, tmp_path, monkeypatch), tmp_path, range(SEEDS), monkeypatch)
    assert all(seen[what] for what in ("cuts", IntakeEnded, Synced, "failures"))


@pytest.mark.parametrize("removed", [(Unsynced, "has"), (System, "sync_files")], ids=["no wait", "no sync"])
def test_claims_without_a_sync_would_be_noticed(removed, tiny, tmp_path, monkeypatch):
    map_small_experts(monkeypatch)
    monkeypatch.setattr(*removed, lambda *_: False)
    with pytest.raises((AssertionError, ExceptionGroup)) as raised:
        live(Weights("8bit", tiny, tmp_path, monkeypatch), tmp_path, range(SEEDS), monkeypatch)
    assert "a claimed expert is lost" in str(cause(raised.value))
