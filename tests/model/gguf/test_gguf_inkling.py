"""Inkling 2 from GGUF files, which these tests write with the names and layouts of llama.cpp's converter."""

from __future__ import annotations

import gguf
import numpy as np
import pytest
import torch

from meshmoe.core.errors import CheckpointError
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.models.random_gguf import byte_vocabulary
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.tokenizer import load_tokenizer
from tests.engine.batches import IDS, Bench
from tests.engine.support import pool_of
from tests.model.gguf.gguf_rewriting import rewrite_gguf
from tests.model.inkling_models import inkling_model
from tests.variants import slow_except


def metadata_of(config):
    local = [kind == "hybrid_sliding" for kind in config.layer_types]
    own = {
        "block_count": 8, "context_length": 512, "embedding_length": 64, "vocab_size": 320, "vocab_size_unpadded": 300,
        "attention.head_count": [4 if one else 6 for one in local],
        "attention.head_count_kv": [1 if one else 2 for one in local],
        "attention.key_length": 32, "attention.value_length": 32, "attention.key_length_swa": 16,
        "attention.value_length_swa": 16, "attention.sliding_window": 20, "attention.sliding_window_pattern": local,
        "attention.layer_norm_rms_epsilon": 1e-6, "attention.relative_length": 8, "attention.relative_extent": 27,
        "attention.qk_clip": 4.0, "attention.relative_clip": 2.0, "attention.log_scale_floor": 40,
        "attention.log_scale_alpha": 0.3, "rope.dimension_count": 0, "shortconv.l_cache": 4, "attn_res.block_size": 2,
        "expert_count": 8, "expert_used_count": config.num_experts_per_tok, "expert_feed_forward_length": 64,
        "expert_weights_scale": 3.0, "activation.situ_beta": 0.8, "activation.situ_linear_beta": 1.5,
        "final_logit_softcapping": 5.0,
    }  # fmt: skip
    architecture = config.model_type.removesuffix("_text")
    if architecture == "inkling2_loop":
        own |= {"loop.start": 2, "loop.end": 6, "loop.count": 3, "loop.gate_rank": 24, "loop.varying": False}
    prefixed = {f"{architecture}.{key}": value for key, value in own.items()}
    return {"general.architecture": architecture, **prefixed, **byte_vocabulary(320), "tokenizer.ggml.pre": "inkling2"}


def taps_of(convolution):
    """Return the weights as ``[channels, taps]``, with the oldest input's first."""
    return convolution.conv1d.weight[:, 0] if hasattr(convolution, "conv1d") else convolution.static_weight.flip(0).T


def layer_tensors(layer):
    attention = layer.self_attn
    bias = attention.relative_position_bias
    found = {
        "attn_q": attention.q_proj.linear.weight,
        "attn_q_clip": attention.q_proj.norm.scale,
        "attn_output": attention.o_proj.linear.weight,
        "attn_gate": attention.o_proj.gate_proj.weight,
        "attn_sink_proj": attention.sink_proj.weight,
        "attn_rel": bias.linear.weight,
        "attn_rel_clip": bias.norm.scale,
        "attn_rel_bias": bias.proj.T,
        "attn_post_conv": taps_of(layer.post_attention_convolution),
        "ffn_res_query": layer.mlp_input.query,
        "ffn_norm": layer.post_attention_layernorm.weight,
        "ffn_gate_inp": layer.mlp.gate.weight,
        "ffn_gate_up_exps": layer.mlp.experts.gate_up_proj,
        "ffn_down_exps": layer.mlp.experts.down_proj,
        "ffn_post_conv": taps_of(layer.post_mlp_convolution),
    }
    if layer.attention_input is not None:
        found["attn_res_query"] = layer.attention_input.query
    for name, projection in (("k", attention.k_proj), ("v", attention.v_proj)):
        found[f"attn_{name}"] = projection.linear.weight
        found[f"attn_{name}_conv"] = taps_of(projection.sconv)
        if not attention.is_sliding:
            found[f"attn_{name}_conv_proj"] = projection.sconv.weight_proj.weight
    if attention.is_sliding:
        found["attn_norm"] = layer.input_layernorm.weight
    else:
        found |= {f"attn_{name}_inp_norm": getattr(layer, f"{name}_input_layernorm").weight for name in "qkv"}
    for name in ("q", "k", "v", "ffn"):
        if gate := getattr(layer, f"{name.replace('ffn', 'mlp')}_message_gate", None):
            found[f"loop_{name}_ctrl_down"] = gate.down_proj.weight
            found[f"loop_{name}_ctrl_gain"] = gate.message_gate_proj.weight
            found[f"loop_{name}_ctrl_forget"] = gate.forget_gate_proj.weight
    return found


def tensors_of(reference):
    model = reference.model
    found = {
        "token_embd.weight": model.embed_tokens.weight,
        "token_embd_norm.weight": model.embed_tokens.embed_norm.weight,
        "output_res_query.weight": model.final_input.query,
        "output_norm.weight": model.norm.weight,
        "output.weight": torch.cat([reference.lm_head.weight, torch.ones(20, 64)]),
    }
    for at, layer in enumerate(model.layers):
        found |= {f"blk.{at}.{name}.weight": tensor for name, tensor in layer_tensors(layer).items()}
        found[f"blk.{at}.exp_probs_b.bias"] = layer.mlp.gate.e_score_correction_bias
    if hasattr(model, "message_input"):
        found |= {f"blk.{at}.loop_msg_query.weight": one for at, one in enumerate(model.message_input.query, 2)}
    return {name: tensor.detach().contiguous().numpy() for name, tensor in found.items()}


def errors_of(path, reference):
    """Return the differences between the file's logits and those of transformers."""
    checkpoint = Checkpoint.open(path)
    model = load_model(checkpoint, torch.float32, decode="lean")
    bench = Bench(model, pool_of(checkpoint, model, model.experts))
    with torch.no_grad():
        expected = reference(torch.tensor([IDS[:70]]), use_cache=False).logits[0]
    return (bench.read(bench.engine.sequence(), IDS[:70]) - expected).abs()


@pytest.mark.parametrize("looped", slow_except([True, False], True))
def test_a_float32_file_has_the_logits_of_transformers(looped, tmp_path):
    reference = inkling_model(looped=looped)
    path = rewrite_gguf(tmp_path / "model.gguf", metadata_of(reference.config), tensors_of(reference))
    assert errors_of(path, reference).max() < 1e-4


def random_nvfp4(parameter, rng):
    """Return random blocks and a scale for each expert, and set the parameter to what they mean."""
    blocks = rng.integers(0, 256, (*parameter.shape[:2], 36), np.uint8)
    blocks[..., :4] = rng.integers(48, 64, blocks[..., :4].shape)
    scales = rng.uniform(0.01, 0.04, len(blocks)).astype(np.float32)
    values = gguf.dequantize(blocks, gguf.GGMLQuantizationType.NVFP4) * scales[:, None, None]
    parameter.data.copy_(torch.from_numpy(values))
    return (blocks, gguf.GGMLQuantizationType.NVFP4), scales


@pytest.mark.slow
def test_the_published_types_differ_only_by_rounding(tmp_path):
    """NVFP4 experts with a scale each, and a trunk in Q8_0. Every token uses all experts, so no route can change."""
    reference = inkling_model(num_experts_per_tok=8)
    tensors = tensors_of(reference)
    rng = np.random.default_rng(0)
    for at, layer in enumerate(reference.model.layers):
        for name in ("gate_up", "down"):
            stem = f"blk.{at}.ffn_{name}_exps"
            parameter = getattr(layer.mlp.experts, f"{name}_proj")
            tensors[f"{stem}.weight"], tensors[f"{stem}.scale"] = random_nvfp4(parameter, rng)
    matrices = (
        "token_embd",
        "output",
        "attn_q",
        "attn_k",
        "attn_v",
        "attn_gate",
        "attn_rel",
        "_proj",
        "attn_res_query",
    )
    kind = gguf.GGMLQuantizationType.Q8_0
    for name, tensor in tensors.items():
        if name.removesuffix(".weight").endswith(matrices) and tensor.ndim > 1:
            tensors[name] = gguf.quantize(tensor, kind), kind
    path = rewrite_gguf(tmp_path / "model.gguf", metadata_of(reference.config), tensors)
    assert errors_of(path, reference).mean() < 0.1


@pytest.fixture(scope="module")
def contents():
    reference = inkling_model()
    return metadata_of(reference.config), tensors_of(reference)


@pytest.mark.parametrize(
    ("key", "value", "problem"),
    [
        ("rope.dimension_count", 32, "rope.dimension_count = 32 is not supported"),
        ("attention.log_scale_floor", None, "incomplete.*attention.log_scale_floor"),
        ("loop.end", 4, "has a tensor blk.4.loop_"),
    ],
)
def test_a_file_that_would_compute_wrongly_is_refused(contents, key, value, problem, tmp_path):
    metadata, tensors = contents
    changed = {name: one for name, one in (metadata | {f"inkling2_loop.{key}": value}).items() if one is not None}
    with pytest.raises(CheckpointError, match=problem):
        Checkpoint.open(rewrite_gguf(tmp_path / "model.gguf", changed, tensors))


def as_unsloths(metadata, tensors):
    """Rewrite a looped model as Unsloth's converter stores it."""
    visits = [0, 1, *[2, 3, 4, 5] * 3, 6, 7]
    own = {"block_count": len(visits), "num_loops": 3, "loop.core_start": 2, "loop.core_end": 6}
    for key in ("head_count", "head_count_kv", "sliding_window_pattern"):
        own[f"attention.{key}"] = [metadata[f"inkling2_loop.attention.{key}"][layer] for layer in visits]
    kept = {key: value for key, value in metadata.items() if ".loop." not in key or key.endswith("gate_rank")}
    changed = {key.replace("inkling2_loop.", "inkling2."): value for key, value in kept.items()}
    changed |= {"general.architecture": "inkling2"} | {f"inkling2.{key}": value for key, value in own.items()}
    queries = np.stack([tensors[f"blk.{at}.loop_msg_query.weight"] for at in range(2, 6)])
    renamed = {"loop_res_query.weight": queries[:, [0, 3]], "loop_kv_res_query.weight": queries[:, [1, 2]]}
    renamed = {name: np.ascontiguousarray(rows).reshape(8, -1) for name, rows in renamed.items()}
    for name, tensor in tensors.items():
        if "loop_msg_query" not in name:
            renamed[name.replace("q_ctrl", "attn").replace("ffn_ctrl", "mlp").replace("_ctrl", "")] = tensor
    return changed, renamed


def test_unsloths_layout_has_the_logits_of_transformers(tmp_path):
    reference = inkling_model()
    metadata, tensors = as_unsloths(metadata_of(reference.config), tensors_of(reference))
    assert errors_of(rewrite_gguf(tmp_path / "model.gguf", metadata, tensors), reference).max() < 1e-4
    with pytest.raises(CheckpointError, match="loop does not fit its 8 blocks"):
        Checkpoint.open(rewrite_gguf(tmp_path / "other.gguf", metadata | {"inkling2.block_count": 8}, tensors))


@pytest.mark.parametrize("count", [1, 3])
def test_a_variable_loop_runs_as_often_as_the_file_says(contents, count, tmp_path):
    metadata, tensors = contents
    changed = metadata | {"inkling2_loop.loop.varying": True, "inkling2_loop.loop.count": count}
    assert max(Checkpoint.open(rewrite_gguf(tmp_path / "model.gguf", changed, tensors)).shape.visits) == count


@pytest.mark.slow
@pytest.mark.parametrize("name", ["blk.3.loop_msg_query.weight", "blk.1.attn_k_conv_proj.weight", "output.weight"])
def test_a_missing_tensor_is_refused(contents, name, tmp_path):
    metadata, tensors = contents
    path = rewrite_gguf(tmp_path / "model.gguf", metadata, {key: one for key, one in tensors.items() if key != name})
    with pytest.raises(CheckpointError, match=r"do not belong together|missing"):
        load_model(Checkpoint.open(path))


def test_the_padding_is_not_in_the_vocabulary(contents, tmp_path):
    """Grammars and penalties need a logit for every token."""
    checkpoint = Checkpoint.open(rewrite_gguf(tmp_path / "model.gguf", *contents))
    assert checkpoint.shape.vocabulary_size == len(load_tokenizer(checkpoint.directory)) == 300


def test_a_word_with_a_token_of_its_own_needs_no_merges(contents, tmp_path):
    metadata, tensors = contents
    changed = metadata | {"tokenizer.ggml.merges": ["t h"]}
    checkpoint = Checkpoint.open(rewrite_gguf(tmp_path / "model.gguf", changed, tensors))
    assert load_tokenizer(checkpoint.directory).tokenize("the") == ["the"]
