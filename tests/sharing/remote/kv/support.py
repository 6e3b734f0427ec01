"""Meshes in one process, and requests that count the tokens which they did not have to compute."""

from __future__ import annotations

import random
from dataclasses import dataclass, field

import msgspec
import pytest
import torch
import trio

from meshmoe.engine.generation import FinishEvent, GenerationRequest, GenerationStats
from meshmoe.engine.kvcache.layout import BLOCK_TOKENS
from meshmoe.engine.speculative import OFF
from meshmoe.lab.models import tiny
from tests.node.support import SEEDED, generating, open_test_mesh, written_alone
from tests.sharing.remote.pipelines import run_pipelines

SHORT = tuple(random.Random(4).choices(range(3, 200), k=300))
"""Too short for a standby copy, so its blocks move only on demand."""

LONG = tuple(random.Random(5).choices(range(3, 200), k=1100))

ENDLESS = msgspec.structs.replace(SEEDED, max_tokens=120)
"""Long enough that the request is still running when its consumer stops after a few tokens."""


def long_model(family, directory, dtype=torch.float32, **changes):
    config = tiny.tiny_config(family)
    config.update({"max_position_embeddings": 2048, **changes})
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tiny, "tiny_config", lambda _: config)
        return tiny.make_tiny_checkpoint(family, directory, dtype=dtype)


def full_blocks(prompt):
    """The tokens of a prompt that can come from a cache."""
    return (len(prompt) - 1) // BLOCK_TOKENS * BLOCK_TOKENS


def run_mesh(directory, model, case, names="ab", **settings):
    """Run ``case(mesh, *nodes)``. Each node holds all experts, and computes alone until `run_pipelines` says otherwise.

    A setting named after a node is a dict of that node's own settings.
    """
    settings = {"drafts": OFF, **settings}
    own = {name: settings.pop(name, {}) for name in names}

    async def main():
        async with open_test_mesh(directory) as mesh:
            nodes = [await mesh.add(name, model, 1.0, **(settings | own[name])) for name in names]
            for node in nodes:
                run_pipelines(node, ())
            with trio.fail_after(200):
                await until(lambda: all(is_connected(node, len(nodes) - 1) for node in nodes))
                await case(mesh, *nodes)

    trio.run(main)


def is_connected(node, peers):
    return node.status().serving.ready and len(node.worker.kv.keepers()) == peers


async def until(condition):
    while not condition():
        await trio.sleep(0.02)


@dataclass
class Answer:
    """Token ids with their log probabilities, and the request's counters."""

    tokens: list = field(default_factory=list)
    stats: GenerationStats | None = None


async def ask(node, prompt, sampling=SEEDED, meanwhile=None):
    """Generate. ``meanwhile`` runs after the fourth token; the request pauses within 32 tokens until it returns."""
    answer = Answer()
    request = (
        prompt if isinstance(prompt, GenerationRequest) else GenerationRequest(prompt_ids=prompt, sampling=sampling)
    )
    async with generating(node, request) as events:
        async for event in events:
            if isinstance(event, FinishEvent):
                answer.stats = event.stats
                continue
            answer.tokens.append((event.token_id, event.logprob))
            if len(answer.tokens) == 4 and meanwhile is not None:
                await meanwhile()
    return answer


async def expected(model, prompt, sampling=SEEDED):
    (tokens,) = await written_alone(model, [prompt], [sampling])
    return tokens


def contexts(node):
    return node.worker.kv.status().contexts


def is_protected(node, tokens):
    return any(context.protected_tokens >= tokens for context in contexts(node))
