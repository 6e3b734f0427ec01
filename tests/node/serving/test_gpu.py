"""A mesh of a box with a card, emulated here, and one without."""

from __future__ import annotations

import shutil

import msgspec
import numpy as np
import pytest
import torch
import trio

from meshmoe.core.messages import LayerRange
from meshmoe.core.resources import Memory
from meshmoe.engine.backends.native.gpu import GpuResidentExperts
from meshmoe.engine.backends.native.offload import pinning
from meshmoe.engine.backends.native.offload.gpu_layers import GpuLayers
from meshmoe.engine.generation import GenerationRequest, TokenEvent
from meshmoe.engine.scheduler import step_plan
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from tests.emulated_gpu.device import EmulatedGpu
from tests.node.support import GREEDY, generating, open_test_mesh, written, written_alone
from tests.sharing.remote.pipelines import run_pipelines
from tests.variants import slow_except

PROMPT = (5, 17, 40, 8, 91, 23)
BEGUN = 5

pytestmark = pytest.mark.skipif(shutil.which("g++") is None, reason="emulated cards need g++")


@pytest.fixture(autouse=True)
def short_warm_up(monkeypatch):
    """An emulated card takes long for each row."""
    monkeypatch.setattr("meshmoe.node.measure.warm_up.STEP_ROWS_MAX", 2)
    monkeypatch.setattr("meshmoe.engine.backends.native.gpu.GPU_ROWS_MAX", 256)


@pytest.mark.slow
def test_a_text_begun_on_a_gpu_goes_on_without_one(tmp_path):
    directory = make_tiny_checkpoint("qwen3_moe", tmp_path / "model")

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            gpu = await mesh.add("card", directory, 1.0, device=EmulatedGpu(), kv_cache_bytes=16 << 20)
            plain = await mesh.add("plain", directory, 1.0)
            await mesh.settle()
            assert isinstance(gpu.worker.engine.backend.residents, GpuResidentExperts)
            assert "MESHMOE_GPU_SELF_TEST=off" in gpu.status().gpu_warning
            assert plain.status().gpu_warning == ""
            begun = []
            async with generating(gpu, GenerationRequest(prompt_ids=PROMPT, sampling=GREEDY)) as events:
                async for event in events:
                    begun.append((event.token_id, event.logprob))
                    if len(begun) == BEGUN:
                        break
                gpu.stop()
            ids = tuple(token for token, _ in begun)
            return begun + await written(plain, PROMPT + ids, GREEDY)

    text = trio.run(main)
    (alone,) = trio.run(written_alone, directory, [PROMPT], [GREEDY])
    assert text[: GREEDY.max_tokens] == alone


@pytest.mark.slow
def test_a_node_serves_once_its_gpu_is_ready(tmp_path):
    """With all experts there, and all kernels that texts need."""
    directory = make_tiny_checkpoint("qwen3_moe", tmp_path / "model")
    device = EmulatedGpu()
    compiled, compile_kernels = list[str](), device.kernels
    device.kernels = lambda names, source: compiled.append(source) or compile_kernels(names, source)

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            node = await mesh.add("card", directory, 1.0, device=device, kv_cache_bytes=16 << 20, wait=False)
            reasons = set()
            while not (status := node.status().serving).ready:
                reasons.add(status.reason)
                await trio.sleep(0.001)
            assert "node card is preparing its GPU: try again in a moment" in reasons
            assert node.status().gpu.experts == len(node.worker.model.experts)
            known = list(compiled)
            await written(node, PROMPT, GREEDY)
            assert compiled == known

    trio.run(main)


@pytest.mark.slow
def test_a_restarted_gpu_has_the_scores_of_its_last_run_and_peers_see_its_hits(tmp_path):
    directory = make_tiny_checkpoint("qwen3_moe", tmp_path / "model")

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            node = await mesh.add("card", directory, 1.0, device=EmulatedGpu(), kv_cache_bytes=16 << 20)
            plain = await mesh.add("plain", directory, 1.0)
            await mesh.settle()
            with trio.fail_after(60):
                while not any(peer.gpu_served_share == 1 for peer in plain.status().peers):
                    await written(node, PROMPT, GREEDY)
            assert node.status().gpu.served_share == 1
            residents = node.worker.engine.backend.residents
            await mesh.remove(plain)
            await mesh.remove(node)
            node = await mesh.add("card", directory, 1.0, device=EmulatedGpu(), kv_cache_bytes=16 << 20)
            return residents.expert_scores, node.worker.engine.backend.expert_scores

    before, after = trio.run(main)
    assert np.corrcoef(before.ravel(), after.ravel())[0, 1] > 0.99


@pytest.mark.slow
def test_a_node_goes_on_whose_gpu_fails_while_it_is_idle(tmp_path, monkeypatch):
    """News of the mesh have it look at its card outside any pass."""
    directory = make_tiny_checkpoint("qwen3_moe", tmp_path / "model")
    device = EmulatedGpu()
    monkeypatch.setattr("meshmoe.engine.backends.native.gpu.LOOK_S", 0.0)

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            node = await mesh.add("card", directory, 1.0, device=device, kv_cache_bytes=16 << 20)
            await mesh.settle()
            expected = await written(node, PROMPT, GREEDY)
            device.fail()
            await mesh.add("plain", directory, 1.0)
            with trio.fail_after(60):
                while node.status().gpu is not None:
                    await trio.sleep(0.01)
            assert await written(node, PROMPT, GREEDY) == expected

    trio.run(main)


@pytest.mark.slow
def test_an_idle_node_unpins_its_experts_when_other_programs_need_the_ram(tmp_path, monkeypatch):
    directory = make_tiny_checkpoint("qwen3_moe", tmp_path / "model")
    device = EmulatedGpu()
    monkeypatch.setattr("meshmoe.native.packed_files.SIZE_BYTES_MIN", 0)
    monkeypatch.setattr("meshmoe.engine.backends.native.gpu.LOOK_S", 0.0)
    monkeypatch.setattr("meshmoe.sharing.drivers.memory._PINNED_CHECK_S", 0.01)
    # News of the mesh would wake the node too.
    monkeypatch.setattr("meshmoe.sharing.relay_links.RelayLinks.run", staticmethod(trio.sleep_forever))
    monkeypatch.setattr(GpuLayers, "_expert_room_bytes", lambda _: 0)
    monkeypatch.setattr(pinning, "memory", lambda: Memory(32 << 30, 16 << 30))

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            node = await mesh.add("card", directory, 1.0, device=device, kv_cache_bytes=16 << 20)
            await mesh.settle()
            expected = await written(node, PROMPT, GREEDY)
            with trio.fail_after(60):
                while device.count("registered") < node.worker.pool.used_bytes:
                    await trio.sleep(0.01)
                monkeypatch.setattr(pinning, "memory", lambda: Memory(32 << 30, 1 << 30))
                while device.count("registered"):
                    await trio.sleep(0.01)
            assert await written(node, PROMPT, GREEDY) == expected

    trio.run(main)


@pytest.mark.slow
@pytest.mark.parametrize("offloads", [True, False])
def test_only_offloaded_experts_allow_a_chunk_more_time(offloads, tmp_path, monkeypatch):
    """The limits are extreme, so that the machine's speed decides nothing."""
    directory = make_tiny_checkpoint("qwen3_moe", tmp_path / "model")
    prompt = tuple(range(3, 153))
    monkeypatch.setattr(step_plan, "CHUNK_LAYER_S", 1e-9)
    monkeypatch.setattr(step_plan, "_CHUNK_OFFLOADING_S", 1e9)
    monkeypatch.setattr(step_plan, "_rows_alone", lambda *_: None)
    if offloads:
        monkeypatch.setattr(GpuLayers, "_expert_room_bytes", lambda _: 0)
    passes = []
    run = GpuResidentExperts.run

    def counted(residents, workspace, *arguments):
        passes.append(workspace.count)
        return run(residents, workspace, *arguments)

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            node = await mesh.add("card", directory, 1.0, device=EmulatedGpu(), kv_cache_bytes=16 << 20)
            await mesh.settle()
            await written(node, prompt[::-1], GREEDY)  # The first chunk has no time to go by.
            monkeypatch.setattr(GpuResidentExperts, "run", counted)
            return await written(node, prompt, GREEDY)

    assert [trio.run(main)] == trio.run(written_alone, directory, [prompt], [GREEDY])
    assert (max(passes) > len(prompt) // 2) == offloads, passes


@pytest.mark.slow
def test_a_chain_of_gpus(tmp_path):
    """Each card computes one layer; steps pass from card to card without Python, whichever end is asked."""
    directory = make_tiny_checkpoint("qwen3_moe", tmp_path / "model", dtype=torch.bfloat16)
    long = msgspec.structs.replace(GREEDY, max_tokens=40)

    async def main():
        (alone,) = await written_alone(directory, [PROMPT], [long])
        gpus = {f"card-{at}": EmulatedGpu(number=at) for at in range(3)}
        ranges = tuple(LayerRange(name, at, at + 1) for at, name in enumerate(gpus))
        async with open_test_mesh(tmp_path) as mesh:
            for name, gpu in gpus.items():
                await mesh.add(name, directory, 1.0, device=gpu, kv_cache_bytes=16 << 20)
            await mesh.settle()
            with trio.fail_after(60):
                while any(len(node.worker.engine.backend.relay.reached) < 2 for node in mesh.nodes):
                    await trio.sleep(0.05)
            for home, pipeline in ((mesh.nodes[0], ranges[1:]), (mesh.nodes[2], ranges[:2])):
                run_pipelines(home, (pipeline,))
                before = gpus["card-1"].count("launches")
                assert await written(home, PROMPT, long) == alone
                assert gpus["card-1"].count("launches") - before >= home.worker.client.pipeline_calls["relayed"] > 0

    trio.run(main)


@pytest.mark.parametrize("what", slow_except(["the card fails", "its node dies"], "its node dies"))
def test_layers_computed_on_a_peers_gpu(what, tmp_path):
    """A text whose layers have been computed there goes on when that ends."""
    directory = make_tiny_checkpoint("qwen3_moe", tmp_path / "model", dtype=torch.float32)

    async def main():
        device = EmulatedGpu()
        async with open_test_mesh(tmp_path) as mesh:
            plain = await mesh.add("plain", directory, 1.0)
            gpu = await mesh.add("card", directory, 1.0, device=device, kv_cache_bytes=16 << 20)
            await mesh.settle()
            assert gpu.status().gpu.name == device.name
            run_pipelines(plain, ((LayerRange("card", 0, plain.worker.model.config.num_hidden_layers),),))
            text = []
            async with generating(plain, GenerationRequest(prompt_ids=PROMPT, sampling=GREEDY)) as events:
                async for event in events:
                    if not isinstance(event, TokenEvent):
                        break
                    text.append((event.token_id, event.logprob))
                    if len(text) == BEGUN and what == "the card fails":
                        device.fail()
                    elif len(text) == BEGUN:
                        gpu.stop()
            assert plain.worker.client.pipeline_calls["answered"] >= BEGUN
            assert await written(plain, PROMPT, GREEDY) == text  # the first may have ended before it was heard
            assert what != "the card fails" or gpu.status().gpu is None
            return text

    (alone,) = trio.run(written_alone, directory, [PROMPT], [GREEDY])
    assert trio.run(main) == alone
