"""Models in few bits: texts are those of the weights as published, on one node and over several, bit for bit."""

from __future__ import annotations

import random

import pytest
import torch
import trio

from meshmoe.core.errors import CheckpointError
from meshmoe.engine.backends.transformers import model as model_module
from meshmoe.engine.engine import open_engine
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.models import tiny as tiny_models
from meshmoe.lab.models.tiny import make_tiny_checkpoint, tiny_config
from meshmoe.model.checkpoint import Checkpoint
from tests.engine.support import Scattered, complete, pool_of
from tests.model.formats import packers
from tests.model.gguf.gguf_support import plain_tensors, write_gguf
from tests.variants import slow_except

PROMPT = tuple(random.Random(2).choices(range(3, 280), k=60))
SAFETENSORS = {
    "fp8": (
        packers.fp8(lambda _: (32, 32), "weight_scale_inv"),
        {"quant_method": "fp8", "weight_block_size": [32, 32]},
    ),
    "gptq with act-order": (packers.gptq(4, shuffled=True), {"quant_method": "gptq", "bits": 4}),
    "awq": (packers.awq, {"quant_method": "awq"}),
    "nvfp4": (packers.nvfp4(), {"quant_method": "modelopt", "quant_algo": "NVFP4"}),
}
GGUF = ("Q4_0", "Q5_1", "Q8_0", "MXFP4")


@pytest.fixture(params=slow_except([*SAFETENSORS, *GGUF], "fp8", "gptq with act-order", "Q4_0"))
def quantized(request, tmp_path, monkeypatch):
    config = tiny_config("qwen3_moe")
    if request.param not in GGUF:
        config.moe_intermediate_size = 64  # whole groups, as published models have them
        monkeypatch.setattr(tiny_models, "tiny_config", lambda _: config)
        monkeypatch.setattr(packers, "GROUP", 32)
    plain = make_tiny_checkpoint("qwen3_moe", tmp_path / "plain", seed=5)
    if request.param in GGUF:
        write_gguf(tmp_path / "tiny.gguf", plain_tensors(plain), request.param)
        return Checkpoint.open(tmp_path / "tiny.gguf")
    packers.pack_checkpoint(plain, *SAFETENSORS[request.param])
    return Checkpoint.open(plain)


async def read(engine, logprobs=0):
    return await complete(engine, PROMPT, max_tokens=8, ignore_eos=True, logprobs=logprobs)


@pytest.mark.slow_after(1)
def test_texts_are_those_of_the_published_weights(quantized, monkeypatch):
    model, modules = load_model(quantized, torch.float32), load_model(quantized, torch.float32, "generic")
    monkeypatch.setattr(model_module, "_packed", lambda *_: None)  # the reference: transformers with plain weights
    reference = load_model(quantized, torch.float32, "generic")
    rng = random.Random(4)
    places = {expert: rng.randrange(3) for expert in model.experts}
    pools = [pool_of(quantized, model, [e for e, at in places.items() if at == node]) for node in range(3)]
    assert all(pool.used_bytes == sum(model.expert_bytes[e.layer] for e in pool.experts()) for pool in pools)

    async def main():
        async with (
            open_engine(model, pool_of(quantized, model, model.experts)) as alone,
            open_engine(reference, pool_of(quantized, reference, model.experts)) as transformers,
            open_engine(modules, pool_of(quantized, modules, model.experts)) as packed,
            open_engine(model, pools[1]) as one,
            open_engine(model, pools[2]) as other,
            open_engine(model, pools[0], Scattered([one, other], 0.0003)) as mesh,
        ):
            return [await read(engine) for engine in (alone, mesh, transformers, packed)]

    alone, mesh, transformers, packed = trio.run(main)
    assert (mesh.ids, mesh.logprobs) == (alone.ids, alone.logprobs)
    assert mesh.finish.stats.expert_calls_remote > 0
    # The trunk's products round inputs to eight bits, as llama.cpp's do; transformers computes with them as they are.
    for other in (alone, packed):
        same = next((at for at, (a, b) in enumerate(zip(other.ids, transformers.ids, strict=True)) if a != b), 8)
        assert same > 0
        assert other.logprobs[:same] == pytest.approx(transformers.logprobs[:same], abs=0.05)


def test_groups_that_nobody_publishes_are_refused(tmp_path):
    packers.pack_checkpoint(make_tiny_checkpoint("qwen3_moe", tmp_path), packers.awq, {"quant_method": "awq"})
    with pytest.raises(CheckpointError, match="INT4 weights in groups of 16 are not supported, only multiples of 32"):
        load_model(Checkpoint.open(tmp_path))
