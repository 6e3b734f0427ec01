"""Local models on an emulated GPU."""

import shutil

import pytest

from meshmoe.engine import loaded_model
from meshmoe.engine.backends.native.gpu_division import RESERVE_BYTES_MIN
from meshmoe.lab.emulation.gpu import EmulatedGpu
from meshmoe.node.local import gpus
from tests.node.local.serving_support import expected_tokens, loaded, until
from tests.node.local.support import client_of, complete, in_trio, install, tokens_of
from tests.node.support import open_test_mesh

pytestmark = [pytest.mark.slow, pytest.mark.skipif(shutil.which("g++") is None, reason="emulated GPUs need g++")]


@in_trio
async def test_a_local_model_runs_on_the_gpu_while_all_of_it_fits(tiny, tmp_path, monkeypatch):
    gpu = EmulatedGpu(2 << 30)
    opened = iter([[], [gpu]])  # the mesh's model computes on the CPU
    monkeypatch.setattr(loaded_model, "_open_gpus", lambda _: next(opened))
    monkeypatch.setattr(gpus, "_idle", {"auto": []})
    small = install(tiny(seed=1), tmp_path / "models", "Org/Small")
    async with open_test_mesh(tmp_path) as mesh:
        node = await mesh.add("a", tiny(), 1.0, models_dir=tmp_path / "models", device="auto")
        await mesh.settle()
        client = await client_of(node, mesh)
        expected = await expected_tokens(small, node)
        assert tokens_of(await complete(client, "small")) == expected
        launches = gpu.count("launches")
        assert launches

        await node.models.residency.unload("Org/Small")
        await until(lambda: not loaded(node))
        assert gpu.count("bytes") == 0
        gpu.take(gpu.free_bytes() - RESERVE_BYTES_MIN - 4096)
        assert tokens_of(await complete(client, "small")) == expected
        assert gpu.count("launches") == launches
