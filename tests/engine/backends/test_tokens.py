"""The C library writes the tokens of transformers' modules, for every family that it knows, here or over a mesh."""

from __future__ import annotations

import random
from functools import cache, partial

import pytest
import torch
import trio
from safetensors.torch import load_file, save_file

from meshmoe.core.errors import CheckpointError
from meshmoe.engine.backends.native.families import FAMILIES
from meshmoe.engine.engine import open_engine
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.loaded_model import load_model
from meshmoe.engine.speculative import OFF
from meshmoe.lab.models import tiny as tiny_models
from meshmoe.lab.models.tiny import TINY_FAMILIES, make_tiny_checkpoint, tiny_config
from meshmoe.model.checkpoint import Checkpoint
from tests.engine.support import Scattered, called, complete, pool_of
from tests.variants import slow_except

UNDRAFTED = EngineLimits(drafts=OFF)
"""So that counts are of the tokens that were written."""

OPTIONS = {"max_tokens": 16, "ignore_eos": True, "logprobs": 0}


POPULAR = ("qwen3_moe", "qwen3_5_moe_text", "gpt_oss", "deepseek_v3")


@pytest.fixture(scope="module", params=slow_except(sorted(set(FAMILIES) & set(TINY_FAMILIES)), *POPULAR))
def family(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp(request.param)
    make_tiny_checkpoint(request.param, directory, seed=5)
    return Checkpoint.open(directory)


def prompts_of(checkpoint):
    rng = random.Random(checkpoint.config.model_type)
    return [tuple(rng.randrange(3, 288) for _ in range(length)) for length in (270, 9, 1)]


def written(checkpoint, dtype, decode, here=None):
    """Texts and log-probabilities, on a node that has the experts ``here`` (all if None) and a peer with the others."""
    model = load_model(checkpoint, dtype, decode=decode)
    assert (model.native is not None) == (decode != "generic")
    here = model.experts if here is None else here
    there = [expert for expert in model.experts if expert not in here]

    async def main():
        async with (
            open_engine(model, pool_of(checkpoint, model, there)) as peer,
            open_engine(model, pool_of(checkpoint, model, here), Scattered([peer], 0.0003), UNDRAFTED) as engine,
        ):
            found = []
            for prompt in prompts_of(checkpoint):
                result = await complete(engine, prompt, **OPTIONS)
                found.append((result.ids, result.logprobs))
            return found, result.finish.stats, called(engine.routing.take(), decode=True)

    return trio.run(main)


@pytest.fixture(scope="module")
def whole(family):
    """What a node that has all experts writes, once for all tests that compare with it."""
    return cache(partial(written, family))


@pytest.mark.slow_after(2)
def test_float32_tokens_are_those_of_transformers(whole):
    generic, stats, calls = whole(torch.float32, "generic")
    native, native_stats, native_calls = whole(torch.float32, "lean")
    for (ids, logprobs), (native_ids, native_logprobs) in zip(generic, native, strict=True):
        assert native_ids == ids
        assert native_logprobs == pytest.approx(logprobs, abs=2e-5)
    assert native_stats.expert_calls_local == stats.expert_calls_local
    assert native_stats.decode_steps == stats.decode_steps
    assert native_calls == calls


@pytest.mark.slow_after(2)
def test_bfloat16_tokens_part_from_the_exact_ones_only_at_near_ties(whole):
    """Coarse rounding: where the texts part, both tokens are about as likely."""
    exact, native = whole(torch.float32, "generic")[0], whole(torch.bfloat16, "lean")[0]
    near = []
    for (ids, logprobs), (native_ids, native_logprobs) in zip(exact, native, strict=True):
        for theirs, ours, their_logprob, our_logprob in zip(ids, native_ids, logprobs, native_logprobs, strict=True):
            near.append(abs(our_logprob - their_logprob) < 0.2)
            if theirs != ours:
                break
    assert len(near) > 2 * len(exact), "more than the first tokens"
    # A router has near ties too: a few tokens then come from another expert, and are further apart.
    assert sum(near) >= 0.8 * len(near)


@pytest.mark.slow
def test_placement_changes_no_bit(family, whole):
    check_placement(family, whole, share=0.6)


@pytest.mark.parametrize(
    ("name", "share"),
    slow_except([("qwen3_moe", 0.0), ("gpt_oss", 0.6), ("nemotron_h", 0.6)], ("qwen3_moe", 0.0), ("gpt_oss", 0.6)),
)
@pytest.mark.slow_after(1)
def test_a_peer_computes_the_experts_that_a_node_lacks(name, share, tmp_path):
    checkpoint = Checkpoint.open(make_tiny_checkpoint(name, tmp_path, seed=5))
    check_placement(checkpoint, partial(written, checkpoint), share)


def check_placement(family, whole, share):
    dtype = torch.bfloat16
    rng = random.Random(f"{share} {family.config.model_type}")
    here = [expert for expert in load_model(family, dtype).experts if rng.random() < share]
    expected, stats, called_here = whole(dtype, "lean")
    split, split_stats, split_called = written(family, dtype, "lean", here)
    assert split == expected
    calls = split_stats.expert_calls_local + split_stats.expert_calls_remote
    assert calls == stats.expert_calls_local
    assert split_stats.expert_calls_remote > 0
    assert split_stats.decode_rounds > 0
    assert split_called == called_here


def test_a_family_that_the_library_does_not_know(tmp_path):
    checkpoint = Checkpoint.open(make_tiny_checkpoint("longcat_flash", tmp_path))
    assert load_model(checkpoint, torch.float32).native is None
    with pytest.raises(CheckpointError, match="longcat_flash is not implemented"):
        load_model(checkpoint, torch.float32, decode="lean")


@pytest.mark.slow
def test_a_table_of_ngrams_in_eight_bits(tmp_path):
    """As Qwen publishes it: parts in FP8 with one scale for all."""
    found = []
    for plain in (True, False):
        directory = make_tiny_checkpoint("qwen4_exp_text", tmp_path / str(plain), seed=6)
        path, scale = directory / "model.safetensors", torch.tensor([0.01], dtype=torch.bfloat16)
        weights = load_file(path)
        for key in [key for key in weights if ".shard_" in key]:
            codes = (weights[key] / scale.float()).to(torch.float8_e4m3fn)
            weights[key] = codes.float() * scale.float() if plain else codes
            if not plain:
                weights[key.partition("shard_")[0] + "weight_scale"] = scale
        save_file(weights, path, metadata={"format": "pt"})
        found.append(written(Checkpoint.open(directory), torch.float32, "lean")[0])
    assert found[0] == found[1]


PECULIAR = {
    "qwen3_moe": {"attention_bias": True, "mlp_only_layers": [1], "norm_topk_prob": False},
    "qwen2_moe": {"norm_topk_prob": True, "qkv_bias": False},
    "olmoe": {"clip_qkv": 0.5, "norm_topk_prob": True, "num_key_value_heads": 4},
    "phimoe": {"attention_bias": True, "lm_head_bias": True, "router_jitter_noise": 0.2},
    "glm4_moe": {"use_qk_norm": True, "norm_topk_prob": False, "routed_scaling_factor": 2.5, "attention_bias": True},
    "mixtral": {"num_key_value_heads": 1, "tie_word_embeddings": True},
    "lfm2_moe": {"conv_bias": True, "conv_L_cache": 5, "use_expert_bias": False},
    "nemotron_h": {"moe_latent_size": 40},
    "llama4_text": {"use_qk_norm": False, "attn_temperature_tuning": False},
    "mimo_v2_flash": {"v_head_dim": 32, "attention_value_scale": None, "attention_bias": True},
    "qwen4_exp_text": {
        "ple_layer_ids": [1, 3],
        "ngram_size": 4,
        "ple_conv_kernel_size": 3,
        "eos_token_id": 187,  # which stands in the longest prompt four times
        "hc_count": 4,
        "indexer_compress_ratio": 8,
        "output_gate_type": None,
        "norm_topk_prob": False,
    },
    "hunyuan_v1_moe": {
        "rope_parameters": {"rope_type": "dynamic", "rope_theta": 1e4, "alpha": 1000.0, "factor": 1.0},
        "moe_topk": [1, 3, 2],
    },
}


@pytest.mark.parametrize("name", sorted(PECULIAR))
@pytest.mark.slow
def test_what_configurations_may_switch_on(name, tmp_path, monkeypatch):
    config = tiny_config(name)
    for key, value in PECULIAR[name].items():
        assert hasattr(config, key)
        setattr(config, key, value)
    monkeypatch.setattr(tiny_models, "tiny_config", lambda _: config)
    checkpoint = Checkpoint.open(make_tiny_checkpoint(name, tmp_path, seed=6))
    generic, native = (written(checkpoint, torch.float32, decode)[0] for decode in ("generic", "lean"))
    assert [ids for ids, _ in native] == [ids for ids, _ in generic]
    for (_, ours), (_, theirs) in zip(native, generic, strict=True):
        assert ours == pytest.approx(theirs, abs=2e-5)
