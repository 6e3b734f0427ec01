"""A lone node with a GPU packs its experts while the kernels are compiled, and packs none of them again."""

import logging
import shutil
import threading

import pytest
import trio

from meshmoe.engine import engine, loaded_model
from meshmoe.lab.emulation.gpu import EmulatedGpu
from tests.model.store.stores import map_small_experts, small_gguf
from tests.node.support import GREEDY, open_test_mesh, written, written_alone

PROMPT = (5, 6, 7)


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("g++") is None, reason="emulated GPUs need g++")
def test_experts_are_packed_once_while_the_engine_opens(tmp_path, monkeypatch, caplog):
    path = small_gguf(tmp_path / "m.gguf", "Q4_0", layers=2)
    (expected,) = trio.run(written_alone, path, [PROMPT], [GREEDY])
    map_small_experts(monkeypatch)
    monkeypatch.setenv("MESHMOE_GPU_SELF_TEST", "off")
    monkeypatch.setattr("meshmoe.node.measure.warm_up.STEP_ROWS_MAX", 2)
    caplog.set_level(logging.INFO, "meshmoe")
    packed = []
    reads = threading.Semaphore(0)
    read = loaded_model.load_expert_matrices
    open_backend = engine._open_backend

    def counted_read(source, expert, *more):
        packed.append(expert)
        reads.release()
        return read(source, expert, *more)

    def open_after_all_reads(model, *more):
        assert all(reads.acquire(timeout=60) for _ in model.experts)
        return open_backend(model, *more)

    monkeypatch.setattr(loaded_model, "load_expert_matrices", counted_read)
    monkeypatch.setattr(engine, "_open_backend", open_after_all_reads)

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            node = await mesh.add("a", path, 1.0, device=EmulatedGpu())
            await mesh.settle()
            assert await written(node, PROMPT, GREEDY) == expected
            assert sorted(packed) == sorted(node.worker.model.experts)

    trio.run(main)
    assert caplog.text.count("a packed copy of the experts will take") == 1
