"""A node dies with the states and latents of other people's texts: they write on as transformers would."""

from __future__ import annotations

import random
import re
import signal
from typing import Any

import pytest
import torch
import trio

from meshmoe.lab.local_mesh import LocalNode, open_local_mesh
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from tests.families import stock_model
from tests.mesh.failover import FROZEN_S, Stream, start

pytestmark = pytest.mark.mesh

TOKENS = 200
SHARES = {"ant": "30%", "bee": "100%", "dog": "100%"}
"""The first asks; it has to have layers computed by one of the others, who dies."""

DRAFTS = (0, 2)
BIAS = {5: 30.0, 6: 30.0, 7: 30.0}
"""So that texts repeat themselves, and something can be drafted."""


def prompts_of(family: str) -> list[list[int]]:
    """One that is being answered when the node dies, and one that is being read then."""
    rng = random.Random(family)
    return [[rng.randrange(3, 259) for _ in range(length)] * 3 for length in (7, 90)]


def likeliest(model: Any, prompt: list[int], tokens: list[int]) -> list[int]:
    """What transformers would write at each place of an answer."""
    with torch.no_grad():
        logits = model(torch.tensor([prompt + tokens])).logits[0, len(prompt) - 1 : -1]
    logits[:, list(BIAS)] += torch.tensor(list(BIAS.values()))
    return logits.argmax(1).tolist()


FAMILIES = [
    "qwen3_5_moe_text",
    *(pytest.param(name, marks=pytest.mark.slow) for name in ("glm4_moe_lite", "nemotron_h")),
]


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.slow
def test_a_node_dies_while_it_reads_prompts_and_writes_answers(family, tmp_path):
    model = make_tiny_checkpoint(family, tmp_path / "model", seed=5)
    prompts = prompts_of(family)

    async def ask(node: LocalNode, prompt: list[int], drafts: int, stream: Stream) -> None:
        body = {"model": "default", "prompt": prompt, "max_tokens": TOKENS, "temperature": 0, "ignore_eos": True}
        body |= {"logit_bias": BIAS, "meshmoe": {"drafts": drafts}}
        async for chunk in node.stream(body):
            stream.report = chunk.get("meshmoe") or stream.report
            for choice in chunk["choices"]:
                stream.tokens += choice["meshmoe"]["token_ids"]

    async def main() -> list[list[Stream]]:
        async with open_local_mesh(tmp_path) as mesh:
            await start(mesh, SHARES, ["--model", str(model)])
            ant = mesh.nodes["ant"]

            def passed_on() -> list[str]:
                return re.findall(r"layers computed elsewhere: .* at (\w+)", ant.log_path.read_text())

            while not passed_on():
                await trio.sleep(0.05)
            streams = [[Stream() for _ in DRAFTS] for _ in prompts]
            with trio.fail_after(60):
                async with trio.open_nursery() as nursery:
                    for prompt, some in zip(prompts, streams, strict=True):
                        for drafts, stream in zip(DRAFTS, some, strict=True):
                            nursery.start_soon(ask, ant, prompt, drafts, stream)
                        if prompt is prompts[0]:  # these write when it dies, and the others read
                            while min(len(stream.tokens) for stream in some) < 2:
                                await trio.sleep(0.001)
                            victim = mesh.nodes[passed_on()[-1]]  # as it is now: plans change while a mesh is young
                            victim.send_signal(signal.SIGSTOP)
                    await trio.sleep(FROZEN_S)
                    victim.send_signal(signal.SIGKILL)
            return streams

    found = trio.run(main)
    stock = stock_model(model)
    for prompt, some in zip(prompts, found, strict=True):
        assert len(some[0].tokens) == TOKENS and some[0].tokens == likeliest(stock, prompt, some[0].tokens)
        for drafts, stream in zip(DRAFTS, some, strict=True):
            assert stream.tokens == some[0].tokens
            assert (stream.report["drafted_tokens"] > 0) == (drafts > 0)
    assert any(stream.report["retries"] for some in found for stream in some), "the victim was needed when it died"
