"""A lone node with a GPU loads its experts while the kernels are compiled, and loads none of them again."""

import logging
import os
import shutil
import threading
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from meshmoe.core.errors import CheckpointError
from meshmoe.core.ids import ExpertId
from meshmoe.engine import engine, loaded_model
from meshmoe.loading.loading_ahead import ExpertsAhead
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.store.expert_store import open_expert_store
from meshmoe.native.packed_files import PackedFiles
from tests.emulated_gpu.device import EmulatedGpu
from tests.model.store.stores import map_small_experts, small_gguf
from tests.node.support import GREEDY, open_test_mesh, written, written_alone

PROMPT = (5, 6, 7)
EXPERTS = [ExpertId(0, index) for index in range(4)]


def mapped(mapped_range=(1, 1)):
    return SimpleNamespace(up=SimpleNamespace(mapped_range=mapped_range, owners=()))


def ahead_of(load, monkeypatch):
    monkeypatch.setattr("meshmoe.loading.loading_ahead.cores", lambda: 1)
    model = SimpleNamespace(experts=EXPERTS, load_expert=lambda _, expert: load(expert))
    return ExpertsAhead(model, SimpleNamespace(source=None))


def taken(ahead):
    return [expert.index for expert in EXPERTS if ahead.take(expert) is not None]


def test_only_planned_experts_are_kept_and_each_is_handed_over_once(monkeypatch):
    ahead = ahead_of(lambda _: mapped(), monkeypatch)
    trio.run(ahead.run)
    ahead.stop(EXPERTS[1:3])
    assert taken(ahead) == [1, 2]
    assert taken(ahead) == []


def test_an_expert_that_arrives_after_the_stop_is_not_kept(monkeypatch):
    def load(expert):
        if expert.index == 2:
            ahead.stop(EXPERTS)
        return mapped()

    ahead = ahead_of(load, monkeypatch)
    trio.run(ahead.run)
    assert taken(ahead) == [0, 1]


@pytest.mark.parametrize("fault", ["damage", "full disk"])
def test_a_fault_leaves_the_remaining_experts_to_custody(fault, monkeypatch):
    def load(expert):
        if expert.index == 1 and fault == "damage":
            raise CheckpointError("damaged")
        return mapped(None) if expert.index == 1 else mapped()

    ahead = ahead_of(load, monkeypatch)
    trio.run(ahead.run)
    assert taken(ahead) == [0]


@pytest.mark.parametrize("damage", ["truncated", "overwritten"])
def test_an_expert_whose_file_has_changed_since_it_was_mapped_is_not_handed_over(damage, tmp_path, monkeypatch):
    map_small_experts(monkeypatch)
    checkpoint = Checkpoint.open(small_gguf(tmp_path / "m.gguf", "Q4_0", layers=1))
    model = loaded_model.load_model(checkpoint, files=partial(PackedFiles, tmp_path / "packed", "test", "0" * 64))
    ahead = ExpertsAhead(model, open_expert_store(checkpoint, model.files))
    trio.run(ahead.run)
    path = min(model.files.expert_files())
    path.write_bytes(bytes(100 if damage == "truncated" else path.stat().st_size))
    os.utime(path, (0, 0))  # the file system's clock may not have ticked yet
    assert taken(ahead) == [1, 2, 3]


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("g++") is None, reason="emulated GPUs need g++")
def test_experts_are_packed_and_mapped_once_while_the_engine_opens(tmp_path, monkeypatch, caplog):
    path = small_gguf(tmp_path / "m.gguf", "Q4_0", layers=2)
    (expected,) = trio.run(written_alone, path, [PROMPT], [GREEDY])
    map_small_experts(monkeypatch)
    monkeypatch.setenv("MESHMOE_GPU_SELF_TEST", "off")
    monkeypatch.setattr("meshmoe.node.measure.warm_up.STEP_ROWS_MAX", 2)
    caplog.set_level(logging.INFO, "meshmoe")
    packed = []
    loads = []
    has_ended = threading.Event()
    run = ExpertsAhead.run
    load = loaded_model.LoadedModel.load_expert
    pack = loaded_model.pack_experts
    open_backend = engine._open_backend

    def counted_pack(source, dtype, rounded, experts, *more, **form):
        packed.extend(experts)
        return pack(source, dtype, rounded, experts, *more, **form)

    def counted_load(model, source, expert, **form):
        loads.append(expert)
        return load(model, source, expert, **form)

    async def run_and_tell(ahead):
        await run(ahead)
        has_ended.set()

    def open_after_all_loads(model, *more):
        assert has_ended.wait(60)
        return open_backend(model, *more)

    monkeypatch.setattr(loaded_model, "pack_experts", counted_pack)
    monkeypatch.setattr(loaded_model.LoadedModel, "load_expert", counted_load)
    monkeypatch.setattr(ExpertsAhead, "run", run_and_tell)
    monkeypatch.setattr(engine, "_open_backend", open_after_all_loads)

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            node = await mesh.add("a", path, 1.0, device=EmulatedGpu())
            await mesh.settle()
            assert await written(node, PROMPT, GREEDY) == expected
            assert sorted(packed) == sorted(loads) == sorted(node.worker.model.experts)

    trio.run(main)
    assert caplog.text.count("a packed copy of the experts will take") == 1
