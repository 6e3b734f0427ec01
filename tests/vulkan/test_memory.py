"""The limits that a Vulkan driver puts on allocations, and a node on unified memory."""

import pytest
import trio

from meshmoe.core.system import system
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native import packed_files
from meshmoe.native.gpu import GpuError, GpuMemory
from meshmoe.native.vulkan.device import VulkanGpu, choose_adapters, open_gpus
from tests.engine.backends.gpu.gpu_allocations import check_several_allocations
from tests.node.support import GREEDY, open_test_mesh, written, written_alone

pytestmark = pytest.mark.vulkan

PROMPT = tuple(range(5, 17))


def test_a_kv_cache_in_several_allocations_gives_the_same_bits(tiny):
    check_several_allocations(Checkpoint.open(tiny("qwen3_moe")), open_gpus(required=True)[0])


def test_the_limit_on_the_number_of_allocations_is_a_lack_of_memory(monkeypatch):
    adapter = choose_adapters(required=True)[0]
    assert adapter.properties.allocations >= 4096, "the least that Vulkan allows"
    assert adapter.allocation_bytes_max >= 1 << 30
    monkeypatch.setattr(adapter.properties, "allocations", 5)
    gpu = VulkanGpu(adapter)
    memories = [GpuMemory(gpu, 2 << 20) for _ in range(3)]
    with pytest.raises(GpuError) as raised:
        GpuMemory(gpu, 2 << 20)
    assert raised.value.out_of_memory
    memories.pop().close()
    assert GpuMemory(gpu, 2 << 20).address


def test_a_node_on_unified_memory_maps_its_trunk_and_reports_its_carve_out(tiny, tmp_path, monkeypatch):
    monkeypatch.setattr("meshmoe.node.measure.warm_up.UPLOAD_S_MAX", 0)
    monkeypatch.setattr("meshmoe.node.measure.warm_up.IDLE_S", 1e6)
    monkeypatch.setattr(packed_files, "SIZE_BYTES_MIN", 0)
    monkeypatch.setattr(system, "gpu_carve_out_bytes", lambda *_: 64 << 20)
    gpu = open_gpus(required=True)[0]
    if not gpu.integrated:
        pytest.skip("this GPU has memory of its own")

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            node = await mesh.add("vulkan", tiny("qwen3_moe"), 1.0, device=gpu, kv_cache_bytes=16 << 20)
            await mesh.settle()
            return await written(node, PROMPT, GREEDY), node.status()

    tokens, status = trio.run(main)
    assert [tokens] == trio.run(written_alone, tiny("qwen3_moe"), [PROMPT], [GREEDY])
    assert any(tmp_path.glob("cache/packed/*/trunk-*"))
    assert status.gpu.unified_bytes == status.peers[0].gpu_unified_bytes == gpu.memory_bytes - (64 << 20)
