"""Single experts over real sockets: asked for and computed without Python, with the tokens of one node alone."""

from __future__ import annotations

import msgspec
import pytest
import torch
import trio

from meshmoe.core.ids import NodeId
from meshmoe.engine.backends.native.offload.gpu_layers import GpuLayers
from meshmoe.engine.speculative import OFF
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from tests.emulated_gpu.device import EmulatedGpu
from tests.node.support import GREEDY, SEEDED, open_test_mesh, written, written_alone
from tests.sharing.remote.kv.support import until
from tests.variants import slow_except

PROMPT = tuple(range(5, 45))


@pytest.mark.parametrize(
    ("family", "dtype"),
    slow_except(
        [("qwen3_moe", torch.float32), ("llama4_text", torch.bfloat16), ("nemotron_3_super", torch.bfloat16)],
        ("qwen3_moe", torch.float32),
    ),
)
def test_experts_of_a_peer(tmp_path, family, dtype):
    """Also where experts read something else than the layer's other parts."""
    model = make_tiny_checkpoint(family, tmp_path / "model", dtype=dtype)

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            asker = await mesh.add("asker", model, 0.3, spans=False)
            holder = await mesh.add("holder", model, 1.0, spans=False)
            await mesh.settle()
            relay = asker.worker.engine.backend.relay
            with trio.fail_after(60):
                while NodeId("holder") not in relay.reached:
                    await trio.sleep(0.05)
                expected = await written_alone(model, [PROMPT], [GREEDY, SEEDED])
                before = holder.worker.engine.backend.relay.pairs
                assert [await written(asker, PROMPT, sampling) for sampling in (GREEDY, SEEDED)] == expected
            assert holder.worker.engine.backend.relay.pairs - before > GREEDY.max_tokens
            assert not asker.network.messenger.faults

    trio.run(main)


@pytest.mark.slow
@pytest.mark.parametrize("offloads", [False, True])
def test_two_gpus_call_each_other_at_the_same_time(offloads, tmp_path, monkeypatch):
    """Without offloading, no CPU computes an expert. With it, the relayed calls guide the holder's cache."""
    monkeypatch.setattr("meshmoe.node.measure.warm_up.STEP_ROWS_MAX", 2)
    monkeypatch.setattr("meshmoe.engine.backends.native.gpu.GPU_ROWS_MAX", 256)
    if offloads:
        monkeypatch.setattr(GpuLayers, "_expert_room_bytes", lambda own: max(own._sizes.experts) if own._sizes else 0)
    model = make_tiny_checkpoint("qwen3_moe", tmp_path / "model", dtype=torch.bfloat16)
    sampling = msgspec.structs.replace(SEEDED, max_tokens=40)
    prompts = [PROMPT, PROMPT[::-1], PROMPT[7:], PROMPT[:9]]

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            for number, name in enumerate("ab"):
                gpu = EmulatedGpu(number=number)
                gpu.offer_graphs()
                await mesh.add(name, model, 0.55, device=[gpu], spans=False, kv_cache_bytes=16 << 20, drafts=OFF)
            await mesh.settle()
            backends = [node.worker.engine.backend for node in mesh.nodes]
            await until(lambda: all(backend.relay.reached for backend in backends))
            expected = await written_alone(model, prompts, [sampling])

            async def check(at):
                assert await written(mesh.nodes[at % 2], prompts[at], sampling) == expected[at]

            await check(1)
            holder = backends[1].residents
            scores = holder.expert_scores
            steps = []
            follow = holder.gpus[0].experts.follow
            holder.gpus[0].experts.follow = lambda policy: steps.append(follow(policy))
            await check(0)
            assert (holder.expert_scores != scores).any()
            assert (len(steps) > 10) == offloads
            measures = [backend.residents.gpus[0].gpu.measures for backend in backends]
            before = sum(one.cpu_pairs for one in measures)
            async with trio.open_nursery() as nursery:
                for at in range(4):
                    nursery.start_soon(check, at)
            assert (sum(one.cpu_pairs for one in measures) > before) == offloads
            assert all(backend.relay.pairs > 40 for backend in backends)

    trio.run(main)


@pytest.mark.slow
def test_a_peer_returns_rows_in_the_order_of_the_transformers_backend(tmp_path):
    """With short prompts, one expert often gets all rows of a call, ordered by the router's rank and not by token."""
    model = make_tiny_checkpoint("flex_olmo", tmp_path / "model")
    prompts = [PROMPT[at : at + 3] for at in range(12)]
    first = msgspec.structs.replace(GREEDY, max_tokens=1)

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            asker = await mesh.add("asker", model, 0.3, spans=False)
            await mesh.add("holder", model, 1.0, spans=False)
            await mesh.settle()
            assert asker.worker.model.native is None
            expected = await written_alone(model, prompts, [first])
            assert [await written(asker, prompt, first) for prompt in prompts] == expected
            assert asker.worker.client.calls_by_peer["holder"] >= len(prompts)

    trio.run(main)
