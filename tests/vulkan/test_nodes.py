"""Nodes that compute through Vulkan: in a mesh, with a lost device, and in the self-test."""

import sys
from ctypes import CFUNCTYPE, c_char_p, c_int, c_uint32, c_void_p, cast

import pytest
import torch
import trio

from meshmoe.engine.backends.native import self_test
from meshmoe.lab.local_mesh import open_local_mesh
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native import gpu_probe
from meshmoe.native.gpu import GpuError, GpuMemory
from meshmoe.native.vulkan.device import create_setup, open_gpus
from tests.engine.backends.gpu.gpu_faults import flip_a_bit, start
from tests.node.support import GREEDY, SEEDED, open_test_mesh, written, written_alone

pytestmark = pytest.mark.vulkan

PROMPT = tuple(range(5, 17))
FIND = CFUNCTYPE(c_void_p, c_void_p, c_char_p)
SUBMIT = CFUNCTYPE(c_int, c_void_p, c_uint32, c_void_p, c_void_p)
DEVICE_LOST = -4

# A node's warm-up takes minutes on a software renderer.
WITHOUT_WARM_UP = (
    "import sys; from meshmoe.cli.main import main; from meshmoe.node.measure import warm_up;"
    "warm_up.UPLOAD_S_MAX = 0; warm_up.IDLE_S = 1e6; del sys.argv[1:4]; main()"
)


class FailingDriver:
    """Reports a lost device once `submissions_left` have been made."""

    submissions_left = 1 << 60

    def create_setup(self, adapter, shared_bytes):
        setup = create_setup(adapter, shared_bytes)
        find = FIND(setup.find_function)
        submit = SUBMIT(find(setup.device, b"vkQueueSubmit"))

        @SUBMIT
        def counted(*arguments):
            self.submissions_left -= 1
            return DEVICE_LOST if self.submissions_left < 0 else submit(*arguments)

        @FIND
        def find_counted(device, name):
            return cast(counted, c_void_p).value if name == b"vkQueueSubmit" else find(device, name)

        self._callbacks = counted, find_counted
        setup.find_function = cast(find_counted, c_void_p)
        return setup


@pytest.fixture(autouse=True)
def _without_warm_up(monkeypatch):
    monkeypatch.setattr("meshmoe.node.measure.warm_up.UPLOAD_S_MAX", 0)
    monkeypatch.setattr("meshmoe.node.measure.warm_up.IDLE_S", 1e6)


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return make_tiny_checkpoint("qwen3_moe", tmp_path_factory.mktemp("vulkan") / "model")


def test_a_mesh_of_a_vulkan_node_and_a_cpu_node(model, tmp_path):
    (alone,) = trio.run(written_alone, model, [PROMPT], [GREEDY])

    async def on_vulkan_alone():
        """This also fills the driver's cache, so that no peer's call waits for a compiler."""
        async with open_test_mesh(tmp_path / "alone") as mesh:
            node = await mesh.add("vulkan", model, 1.0, device="vulkan", kv_cache_bytes=16 << 20)
            await mesh.settle()
            return await written(node, PROMPT, GREEDY)

    (tmp_path / "alone").mkdir()
    assert trio.run(on_vulkan_alone) == alone

    async def main():
        async with open_local_mesh(tmp_path) as mesh:
            for device in ("vulkan", "cpu"):
                flags = "--capacity", "60%", "--threads", "1", "--kv-cache", "16MiB", "--device", device
                mesh.add(device, "--model", str(model), *flags)
            gpu, cpu = mesh.nodes.values()
            gpu.prefix = [sys.executable, "-c", WITHOUT_WARM_UP]
            gpu.start()
            cpu.start("--peer", await mesh.join_token("vulkan"))
            await mesh.wait_serving(timeout_s=600)
            for node in (gpu, cpu):
                body = {"model": "default", "prompt": PROMPT, "max_tokens": GREEDY.max_tokens, "temperature": 0}
                answer = await node.complete({**body, "ignore_eos": True})
                assert answer["choices"][0]["meshmoe"]["token_ids"] == [token for token, _ in alone]
            status = await gpu.status()
            assert status["gpu"]["name"].endswith("(Vulkan)")
            assert status["gpu"]["experts"] > 0

    trio.run(main)


def test_a_request_continues_when_the_device_is_lost(model, tmp_path, monkeypatch):
    driver = FailingDriver()
    monkeypatch.setattr("meshmoe.native.vulkan.device.create_setup", driver.create_setup)
    gpu = open_gpus(required=True)[0]

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            node = await mesh.add("vulkan", model, 1.0, device=gpu, kv_cache_bytes=16 << 20)
            await mesh.settle()
            assert node.status().gpu is not None
            driver.submissions_left = 8
            return await written(node, PROMPT, SEEDED), node.status().gpu

    assert trio.run(main) == (*trio.run(written_alone, model, [PROMPT], [SEEDED]), None)
    with pytest.raises(GpuError, match="the device is lost"):
        gpu.free_bytes()


def test_copies_larger_than_the_staging_buffer_and_a_full_gpu():
    gpu = open_gpus(required=True)[0]
    content = torch.randint(256, (40_000_003,), dtype=torch.uint8)
    memory = GpuMemory(gpu, 2 * len(content))
    memory.put(0, content)
    memory.copy(len(content), 0, len(content))
    with pytest.raises(GpuError) as raised:
        gpu.allocate(1 << 50)
    assert raised.value.out_of_memory
    assert torch.equal(memory.get(len(content), len(content)), content)


def test_the_self_test_covers_vulkan(model, monkeypatch, tmp_path):
    def refused(what):
        return pytest.RaisesGroup(pytest.RaisesExc(GpuError, match=what), flatten_subgroups=True, allow_unwrapped=True)

    checkpoint, gpu = Checkpoint.open(model), open_gpus(required=True)[0]
    monkeypatch.delenv(gpu_probe.SELF_TEST_VARIABLE)
    monkeypatch.setattr(gpu_probe, "_directory", lambda: tmp_path)
    if gpu.adapter.kind == "software":
        with refused("its bits differ from the CPU's in denormal numbers"):
            start(checkpoint, gpu)
        monkeypatch.setattr(self_test, "inexact_operations", lambda _: [])
    with monkeypatch.context() as patch:
        patch.setattr(self_test, "_PASSES", self_test._PASSES[:2])
        flip_a_bit(patch, lambda _, rows: rows == 1)
        with refused("its bits differ from the CPU's in decode"):
            start(checkpoint, open_gpus(required=True)[0])
    monkeypatch.setattr(self_test, "_PASSES", self_test._PASSES[:5])  # long contexts are slow here
    assert start(checkpoint, gpu) == (True, "", None)
