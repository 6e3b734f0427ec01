"""Single experts over real sockets: asked for and computed without Python, with the tokens of one node alone."""

from __future__ import annotations

import msgspec
import pytest
import torch
import trio

from meshmoe.core.ids import NodeId
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from tests.node.support import GREEDY, SEEDED, open_test_mesh, written, written_alone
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
