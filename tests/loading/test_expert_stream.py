"""A lone node loads its experts beside the trunk and the kernels, and loads none of them again."""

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
from meshmoe.engine.backends.expert_stream import ExpertStream
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.packed_files import PackedFiles
from tests.emulated_gpu.device import EmulatedGpu
from tests.model.store.stores import map_small_experts, small_gguf
from tests.node.support import GREEDY, open_test_mesh, written, written_alone

PROMPT = (5, 6, 7)
EXPERTS = [ExpertId(0, index) for index in range(4)]


def mapped(mapped_range=(1, 1)):
    return {"up": SimpleNamespace(mapped_range=mapped_range, owners=())}


@pytest.fixture(autouse=True)
def one_thread(monkeypatch):
    monkeypatch.setattr("meshmoe.engine.backends.expert_stream.cores", lambda: 1)


def taken(stream):
    stream._threads.shutdown()
    return [expert.index for expert in EXPERTS if stream.take(expert) is not None]


def test_only_planned_experts_are_kept_and_each_is_handed_over_once():
    stream = ExpertStream(EXPERTS, lambda _: mapped(), may_use_ram=False)
    stream.keep(EXPERTS[1:3])
    assert taken(stream) == [1, 2]
    assert taken(stream) == []


def test_an_expert_that_its_taker_loads_is_not_loaded_by_the_stream_too():
    loaded = []
    may_go_on = threading.Event()

    def load(expert):
        assert may_go_on.wait(60)
        loaded.append(expert)
        return mapped()

    stream = ExpertStream(EXPERTS, load, may_use_ram=False)
    assert stream.take(EXPERTS[2]) is None
    may_go_on.set()
    assert taken(stream) == [0, 1, 3]
    assert EXPERTS[2] not in loaded


@pytest.mark.parametrize("fault", ["damage", "full disk"])
def test_a_fault_leaves_the_remaining_experts_to_the_taker(fault):
    def load(expert):
        if expert.index == 1 and fault == "damage":
            raise CheckpointError("damaged")
        return mapped(None) if expert.index == 1 else mapped()

    assert taken(ExpertStream(EXPERTS, load, may_use_ram=False)) == [0]


@pytest.mark.parametrize("damage", ["truncated", "overwritten"])
def test_an_expert_whose_file_has_changed_since_it_was_mapped_is_not_handed_over(damage, tmp_path, monkeypatch):
    map_small_experts(monkeypatch)
    monkeypatch.setattr("meshmoe.native.packed_files._COPY_BYTES_MIN", 0)
    checkpoint = Checkpoint.open(small_gguf(tmp_path / "m.gguf", "Q4_0", layers=1))
    files = partial(PackedFiles, tmp_path / "packed", "test", "0" * 64)
    model = loaded_model.load_model(checkpoint, files=files, has_all_experts=True)
    model.stream._threads.shutdown()
    path = min(model.files.expert_files())
    path.write_bytes(bytes(100 if damage == "truncated" else path.stat().st_size))
    os.utime(path, (0, 0))  # the file system's clock may not have ticked yet
    assert taken(model.stream) == [1, 2, 3]


def test_a_stream_ends_when_its_model_is_closed(tmp_path, monkeypatch):
    map_small_experts(monkeypatch)
    monkeypatch.setattr("meshmoe.native.packed_files._COPY_BYTES_MIN", 0)
    checkpoint = Checkpoint.open(small_gguf(tmp_path / "m.gguf", "Q4_0", layers=1))
    files = PackedFiles(tmp_path / "packed", "test", "0" * 64, "float32")
    sizes = loaded_model.packed_expert_bytes(checkpoint, checkpoint.dtype)
    start = partial(loaded_model._stream_experts, checkpoint, files, checkpoint.dtype, None, sizes, has_gpu=False)
    assert taken(start()) == [0, 1, 2, 3]
    checkpoint.close()
    assert taken(start()) == []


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
    load = loaded_model.LoadedModel.load_expert
    pack = loaded_model.pack_experts
    open_backend = engine._open_backend

    def counted_pack(source, dtype, rounded, experts, *more, **form):
        packed.extend(experts)
        return pack(source, dtype, rounded, experts, *more, **form)

    def counted_load(model, source, expert, **form):
        loads.append(expert)
        return load(model, source, expert, **form)

    def open_after_all_loads(model, *more):
        model.stream._threads.shutdown()
        assert len(packed) == len(model.experts)
        return open_backend(model, *more)

    monkeypatch.setattr(loaded_model, "pack_experts", counted_pack)
    monkeypatch.setattr(loaded_model.LoadedModel, "load_expert", counted_load)
    monkeypatch.setattr(engine, "_open_backend", open_after_all_loads)

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            node = await mesh.add("a", path, 1.0, device=EmulatedGpu())
            await mesh.settle()
            assert await written(node, PROMPT, GREEDY) == expected
            assert sorted(packed) == sorted(loads) == sorted(node.worker.model.experts)

    trio.run(main)
    assert caplog.text.count("a packed copy of the experts will take") == 1
