"""Requests of every kind share a pipeline's steps, and each gets the events that it would get alone on one node."""

import random
import shutil

import msgspec
import pytest
import torch
import trio

from meshmoe.core.messages import LayerRange
from meshmoe.engine.generation import FinishEvent, GenerationRequest, SamplingParams
from meshmoe.engine.speculative import AUTO, OFF, parse_draft_mode
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from tests.emulated_gpu.device import EmulatedGpu
from tests.model.mtp_layers import make_assistant, make_with_mtp
from tests.node.support import generating, open_test_mesh
from tests.sharing.remote.kv.support import until
from tests.sharing.remote.pipelines import fix_routes, run_pipelines

pytestmark = pytest.mark.slow

needs_compiler = pytest.mark.skipif(shutil.which("g++") is None, reason="emulated GPUs need g++")

TWO_DRAFTS = parse_draft_mode("2")
PENALTIES = {"repetition_penalty": 1.3, "frequency_penalty": 0.7, "presence_penalty": -0.4}
TOKENS_RETURN = {
    "greedy": {"temperature": 0.0},
    "a negative seed": {"seed": -1, "top_p": 0.9},
    "penalties": PENALTIES,
    "penalties with drafts": {**PENALTIES, "penalty_tokens": 5, "drafts": TWO_DRAFTS},
    "drafts that are right": {"logit_bias": ((7, 9.0), (8, 9.0)), "frequency_penalty": 0.1, "drafts": TWO_DRAFTS},
    "extreme filters": {"temperature": 100.0, "top_k": 1 << 40, "top_p": 1e-300, "min_p": 1.0},
    "top-k and min-p": {"top_k": 3, "min_p": 0.05, "drafts": AUTO},
    "a stop token": {"logit_bias": ((9, 4.0), (10, -100.0)), "stop_token_ids": (9,), "drafts": TWO_DRAFTS},
    "a stop string": {"stop": ("e", "th")},
    "one token": {"max_tokens": 1},
}
LOGITS_RETURN = {
    "log probabilities": {"logprobs": 3, "drafts": TWO_DRAFTS, "max_tokens": 6},
    "a grammar": {"json_schema": '{"type": "array", "items": {"type": "boolean"}, "minItems": 2}', "ignore_eos": False},
    "prompt scores": {"logprobs": 1, "max_tokens": 2},
}


def requests_of(kinds, tokens):
    requests = {}
    for name, changes in kinds.items():
        rng = random.Random(name)
        prompt = tuple(rng.choices(range(3, 200), k=rng.randrange(1, tokens)))
        sampling = {"max_tokens": tokens, "temperature": 0.9, "seed": 7, "ignore_eos": True, "drafts": OFF, **changes}
        scores = name == "prompt scores"
        requests[name] = GenerationRequest(prompt_ids=prompt, sampling=SamplingParams(**sampling), scores_prompt=scores)
    return requests


async def events_of(node, request, meanwhile=None):
    """Return a request's events without their statistics. ``meanwhile`` runs after the second."""
    found = []
    async with generating(node, request) as events:
        async for event in events:
            found.append(msgspec.structs.replace(event, stats=None) if isinstance(event, FinishEvent) else event)
            if len(found) == 2 and meanwhile is not None:
                await meanwhile()
    return found


async def cancel(node, request):
    async with generating(node, request) as events:
        await anext(aiter(events))


async def all_at_once(node, requests, meanwhile=None):
    found = {}

    async def ask(name):
        found[name] = await events_of(node, requests[name], meanwhile if name == "penalties" else None)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(cancel, node, requests["penalties with drafts"])
        for name in requests:
            nursery.start_soon(ask, name)
    return found


def make_model(family, directory):
    """Return a model with the drafter of its family, and the settings that a node needs for that."""
    if family in ("qwen3_next", "deepseek_v3"):
        return make_with_mtp(family, directory / "model", dtype=torch.bfloat16), {}
    model = make_tiny_checkpoint(family, directory / "model", dtype=torch.bfloat16)
    if family != "gemma4_text":
        return model, {}
    make_assistant(Checkpoint.open(model).config, directory / "assistant")
    return model, {"draft_model": directory / "assistant"}


@pytest.mark.parametrize(
    ("family", "gpus"),
    [
        *((family, "") for family in ("qwen3_moe", "gemma4_text", "qwen3_next", "deepseek_v4")),
        pytest.param("gemma4_text", "ac", marks=needs_compiler),
        pytest.param("qwen3_next", "ac", marks=needs_compiler),
    ],
)
def test_every_kind_of_request_gets_the_events_of_one_node(tmp_path, monkeypatch, family, gpus):
    monkeypatch.setattr("meshmoe.node.measure.warm_up.STEP_ROWS_MAX", 2)
    monkeypatch.setattr("meshmoe.engine.backends.native.gpu.GPU_ROWS_MAX", 256)
    model, settings = make_model(family, tmp_path)
    layers = Checkpoint.open(model).config.num_hidden_layers
    tokens = 12 if gpus else 40
    sampled = requests_of(TOKENS_RETURN, tokens)
    mixed = sampled | requests_of(LOGITS_RETURN, tokens)
    two_nodes = ((LayerRange("c", 1, layers),),)
    three_nodes = ((LayerRange("b", 0, 1), LayerRange("c", 1, layers)),)

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            for number, name in enumerate("abc"):
                device = [EmulatedGpu(number=number)] if name in gpus else "cpu"
                node = await mesh.add(name, model, 1.0, device=device, kv_cache_bytes=64 << 20, **settings)
                run_pipelines(node, ())
                fix_routes(node, home_heads=())
            await mesh.settle()
            home, middle, last = mesh.nodes
            await until(lambda: all(len(node.worker.engine.backend.relay.reached) == 2 for node in mesh.nodes))
            expected = {name: await events_of(middle, request) for name, request in mixed.items()}
            calls = home.worker.client.pipeline_calls

            async def check(route, requests, meanwhile=None):
                run_pipelines(home, route)
                relayed = calls["relayed"]
                with trio.fail_after(300):
                    found = await all_at_once(home, requests, meanwhile)
                assert found == {name: expected[name] for name in requests}
                assert meanwhile or (calls["relayed"] > relayed and not calls["failed"])

            await check(two_nodes, sampled)
            await check(three_nodes, mixed)
            # As the penalized tokens become more, their list outgrows a message.
            monkeypatch.setattr("meshmoe.engine.backends.batch.SAMPLING_BYTES_MAX", 24 * tokens)
            await check(two_nodes, {name: sampled[name] for name in ("penalties", "penalties with drafts")})
            monkeypatch.undo()
            await check(three_nodes, mixed, lambda: mesh.remove(last))

    trio.run(main)
