"""Published variants of several families on the native backend, with every norm, bias and scale drawn at random.

The tiny models of the other tests have norms of ones, with which two norms that are mixed up give the same result.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import trio
from transformers import AutoConfig, AutoModelForImageTextToText

from meshmoe.core.errors import CheckpointError
from meshmoe.engine.backends.native.gpu import GpuResidentExperts
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.engine import open_engine
from meshmoe.engine.loaded_model import ARITHMETIC, load_model
from meshmoe.lab.bench.gpu.measure import equal_shares, fill
from meshmoe.lab.models import tiny
from meshmoe.model.architecture import text_model
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.network.compatibility import arithmetic_of
from tests.changed_models import make
from tests.emulated_gpu.device import EmulatedGpu
from tests.engine.backends.dense_support import TOKENS, greedy
from tests.engine.backends.gpu.gpu_outputs import outputs
from tests.engine.backends.variant_support import PROMPT, generated
from tests.engine.support import Scattered, complete, pool_of
from tests.families import sample_ids, stock_model
from tests.model.gguf_fixtures.known import known_weight
from tests.variants import slow_except

GGUF_FIXTURES = Path(__file__).parents[2] / "model" / "gguf_fixtures"

VARIANTS = {
    "qwen3_vl": ("qwen3_vl_text", {}),
    "gemma4-e2b": ("gemma4_text-e2b", {"num_key_value_heads": 1}),
    "muse_glimmer": ("muse_glimmer_text", {}),
    "laguna": ("laguna", {}),
    "laguna-m.1": ("laguna", {"gating": "per-element", "sliding_window": 0, "layer_types": ["full_attention"] * 3}),
    "cohere2_moe": ("cohere2_moe", {}),
    "cohere2_moe-softmax-average": ("cohere2_moe-shared", {}),
    "cohere2_moe-sigmoid-sum": (
        "cohere2_moe-shared",
        {"expert_selection_fn": "sigmoid", "shared_expert_combination_strategy": "sum"},
    ),
    "afmoe": ("afmoe", {}),
    "hy_v3": ("hy_v3", {}),
}


@pytest.mark.parametrize("variant", VARIANTS)
@pytest.mark.slow
def test_tokens_are_those_of_transformers(variant, tmp_path):
    found = generated(make(tmp_path, *VARIANTS[variant]), "lean")
    ids, logprobs = greedy(stock_model(tmp_path), PROMPT)
    assert tuple(found.ids) == ids
    assert found.logprobs == pytest.approx(logprobs, abs=5e-5)


@pytest.mark.parametrize(
    "family", slow_except(["hy_v4", "mistral_large4_text", "qwen4_text", "bailing_hybrid"], "hy_v4")
)
def test_families_with_indexers_and_their_own_layers(family, tmp_path):
    """The prompt is longer than the indexers' selection."""
    checkpoint, prompt = make(tmp_path, family, {}), tuple(sample_ids(1, 70)[0].tolist())
    found = generated(checkpoint, "lean", prompt)
    ids, logprobs = greedy(stock_model(tmp_path), prompt)
    assert tuple(found.ids) == ids
    assert found.logprobs == pytest.approx(logprobs, abs=5e-5)
    assert bool(load_model(checkpoint, torch.float32).native.gpu_unsupported) == (family != "qwen4_text")


@pytest.mark.parametrize("decode", ["lean", "generic"])
def test_muse_glimmer_scales_and_caps_its_logits(decode, tmp_path):
    """transformers does that in the class for images and text, which meshmoe does not use."""
    vision = {"hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 32}
    text = tiny.tiny_config("muse_glimmer_text").to_dict()
    sizes = {"out_hidden_size": 128, "projector_hidden_size": 32}
    config = AutoConfig.for_model("muse_glimmer", text_config=text, vision_config=vision, **sizes)
    whole = AutoModelForImageTextToText.from_config(config, dtype=torch.float32).eval()
    tiny.randomize(whole, 2)
    whole.save_pretrained(tmp_path)
    tiny.byte_tokenizer().save_pretrained(tmp_path)
    found = generated(Checkpoint.open(tmp_path), decode)
    ids, logprobs = greedy(whole, PROMPT)
    assert tuple(found.ids) == ids
    assert found.logprobs == pytest.approx(logprobs, abs=2e-5)


@pytest.mark.slow_after(2)
@pytest.mark.parametrize("name", ["qwen3vl", "gemma4-e2b", "muse-glimmer", "laguna", "cohere2moe", "afmoe", "hy_v3"])
def test_a_file_of_llama_cpp_computes_the_model_it_was_made_from(name):
    """The tolerance is for 8-bit weights and activations in layers that are only 32 wide."""
    file = f"{name}-Q8_0"
    settings = json.loads((GGUF_FIXTURES / "configs.json").read_text())[file]
    model_class, config = text_model(AutoConfig.for_model(**settings), file)
    stock = model_class._from_config(config, dtype=torch.float32).eval()
    for key, parameter in stock.named_parameters():
        parameter.data = torch.from_numpy(known_weight(key, tuple(parameter.shape)))
    prompt = [token % 70 for token in PROMPT]
    found = generated(Checkpoint.open(GGUF_FIXTURES / f"{file}.gguf"), "lean", prompt)
    with torch.no_grad():
        scores = stock(input_ids=torch.tensor([[*prompt, *found.ids[:-1]]])).logits[0, -TOKENS:].log_softmax(-1)
    assert found.logprobs == pytest.approx(scores[range(TOKENS), list(found.ids)].tolist(), abs=0.25)


def test_a_tied_head_keeps_its_bias(tmp_path):
    found = generated(make(tmp_path, "phimoe", {"tie_word_embeddings": True, "lm_head_bias": True}), "lean")
    ids, logprobs = greedy(stock_model(tmp_path), PROMPT)
    assert tuple(found.ids) == ids
    assert found.logprobs == pytest.approx(logprobs, abs=5e-5)


def test_a_model_with_only_recurrent_layers(tmp_path):
    """transformers computes it only without a cache."""
    checkpoint = make(tmp_path, "qwen3_next", {"layer_types": ["linear_attention"] * 4})
    found = generated(checkpoint, "lean")
    with torch.no_grad():
        logits = stock_model(tmp_path)(input_ids=torch.tensor([[*PROMPT, *found.ids[:-1]]]), use_cache=False).logits
    best = logits[0, -TOKENS:].log_softmax(-1).max(-1)
    assert list(found.ids) == best.indices.tolist()
    assert found.logprobs == pytest.approx(best.values.tolist(), abs=5e-5)
    with pytest.raises(CheckpointError, match="cannot compute"):
        load_model(checkpoint, torch.float32, "generic")


def test_sparsemixer_with_one_expert_stays_on_the_transformers_backend():
    assert load_model(Checkpoint.open(GGUF_FIXTURES / "phimoe-Q8_0.gguf"), torch.float32).native is None


def test_a_soft_capped_router_stays_on_the_transformers_backend(tmp_path):
    checkpoint = make(tmp_path, "laguna", {"moe_router_logit_softcapping": 1.0})
    assert load_model(checkpoint, torch.float32).native is None


@pytest.mark.parametrize(("decode", "backend"), [("auto", ""), ("generic", ", transformers backend with torch 2.99.1")])
def test_nodes_announce_the_version_of_torch_only_where_it_decides_bits(decode, backend, tmp_path, monkeypatch):
    model = load_model(Checkpoint.open(tiny.make_tiny_checkpoint("hy_v3", tmp_path)), torch.float32, decode)
    monkeypatch.setattr(torch, "__version__", "2.99.1+cpu")
    announced = arithmetic_of(SimpleNamespace(weights="published"), model)
    assert announced == f"published weights in float32 (arithmetic {ARITHMETIC}{backend})"


def test_nodes_that_know_no_images_do_not_compute_pooled_index_keys_for_newer_ones(tmp_path):
    model = load_model(Checkpoint.open(tiny.make_tiny_checkpoint("qwen4_exp_text", tmp_path)), torch.float32)
    released = "published weights in float32 (arithmetic 2)"
    assert arithmetic_of(SimpleNamespace(weights="published"), model) != released


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("g++") is None, reason="emulated GPUs need g++")
@pytest.mark.parametrize(("dtype", "weights"), [(torch.float32, "published"), (torch.bfloat16, "4bit")])
@pytest.mark.parametrize("variant", VARIANTS)
def test_a_gpu_has_the_bits_of_the_cpu(variant, dtype, weights, tmp_path):
    checkpoint = make(tmp_path, *VARIANTS[variant])
    model = load_model(checkpoint, dtype, "lean", weights=weights)
    pool, passes = pool_of(checkpoint, model, model.experts), [[1], [3, 1], [40], [1], [1], [1], [1, 1]]
    residents = GpuResidentExperts(model.native, pool, equal_shares(model.native, 1 << 30, EmulatedGpu()))
    while fill(residents):
        pass
    assert len(residents.placed) == len(model.experts)
    expected = outputs(ResidentExperts(model.native, pool), passes)
    for counts, ours, theirs in zip(passes, outputs(residents, passes), expected, strict=True):
        assert torch.equal(ours, theirs), counts


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("g++") is None, reason="emulated GPUs need g++")
@pytest.mark.parametrize(("variant", "gpus"), [("gemma4-e2b", 2), ("cohere2_moe-softmax-average", 1)])
def test_the_cpu_finishes_a_gpus_layer_when_a_peer_has_experts(variant, gpus, tmp_path):
    """Of two GPUs, a model with a shared KV cache uses one."""
    checkpoint = make(tmp_path, *VARIANTS[variant])
    plain = load_model(checkpoint, torch.float32)
    model = load_model(checkpoint, torch.float32, device=[EmulatedGpu() for _ in range(gpus)])

    async def main():
        async with (
            open_engine(plain, pool_of(checkpoint, plain, plain.experts)) as peer,
            open_engine(model, pool_of(checkpoint, model, model.experts[::2]), Scattered([peer])) as engine,
        ):
            assert len(engine.backend.residents.gpus) == 1
            return [await complete(one, PROMPT, max_tokens=6, ignore_eos=True, logprobs=0) for one in (engine, peer)]

    found, expected = trio.run(main)
    assert found.finish.stats.expert_calls_remote
    assert (found.ids, found.logprobs) == (expected.ids, expected.logprobs)
