"""Replicas of the models that docs/models.md recommends: their repositories, with random weights.

Metadata, widths, tensor types, file names and shards are rebuilt from the logs that llama.cpp prints when it loads the
published files. A replica has either the published size, or a few layers with a few experts each.

Write one with ``python -m tests.replicas.models NAME DIRECTORY [LAYERS]``. It has all layers unless a number is given.

No package has the vocabulary of MiniMax or Inkling 2, so those replicas pad gpt-oss's. Qwen3.6, 3.8 and 4 have
Qwen3.5's template, MiniMax-M2.5 has M2's, Gemma has the 31B model's, and Inkling-2-Mini has Inkling-2-Small's.
"""

from __future__ import annotations

import math
import sys
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate, islice
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from meshmoe.lab.models.random_gguf import (
    GGUF_SHAPES,
    GgufShape,
    RandomTensor,
    _attention,
    _connection,
    _experts,
    _mtp,
    _norms,
    quantized_tensors,
    write_random_gguf,
)
from tests.model.sparse_models import in_shards, write_shards
from tests.replicas import vocabularies

_NGRAM_TABLE = "per_layer_token_embd.weight"


class Size(NamedTuple):
    """`tokens` shortens a vocabulary that another replica has in full, since it is most of a small replica's bytes.

    `ngrams` is the least number of rows that each head has in a table of n-gram embeddings.
    """

    layers: int
    experts: int = 0
    encoder_layers: int = 0
    tokens: int = 0
    ngrams: int = 0


class Contents(NamedTuple):
    metadata: dict[str, Any]
    tensors: dict[str, RandomTensor]


@dataclass(frozen=True)
class Replica:
    """A repository.

    Attributes:
        name: The model's name in the docs.
        stem: The path of the model's file, without shard number and extension.
        vocabulary: Returns the tokenizer's metadata.
        model: Returns the model's other metadata, and its tensors.
        published: The published size.
        small: The size for tests that generate. It has every kind of layer. None if other replicas cover the model's
            architecture and tensor types, so that only its sizes are checked.
        encoder: Returns the ``mmproj`` file, if there is one.
        assistant: Returns the MTP file, if there is one.
        has_mtp: Whether the model's file has an MTP layer.
        shards: The number of files. The first of several has only the metadata. A table of n-gram embeddings is in
            a further file.
        reads_images: Whether meshmoe supports the encoder.
    """

    name: str
    stem: str
    vocabulary: Callable[..., dict[str, Any]]
    model: Callable[[Size], Contents]
    published: Size
    small: Size | None = None
    encoder: Callable[[Size], Contents] | None = None
    assistant: Callable[[], Contents] | None = None
    has_mtp: bool = False
    shards: int = 1
    reads_images: bool = True

    @property
    def repository(self) -> str:
        return self.name.partition(":")[0]

    def write(self, directory: Path, size: Size, *, sparse: bool = False) -> Path:
        """Write all files, and return the model's first one."""
        vocabulary = self.vocabulary(size.tokens) if size.tokens else self.vocabulary()
        if self.encoder:
            write_random_gguf(directory / "mmproj-BF16.gguf", *self.encoder(size), sparse=sparse)
        if self.assistant:
            metadata, tensors = self.assistant()
            name = Path(self.repository).name.removesuffix("-GGUF")
            write_random_gguf(directory / f"mtp-{name}.gguf", metadata | vocabulary, tensors, sparse=sparse)
        metadata, tensors = self.model(size)
        metadata |= {"general.type": "model", **vocabulary}
        if size.ngrams:
            table = {_NGRAM_TABLE: tensors.pop(_NGRAM_TABLE)}
            return write_shards(directory / self.stem, metadata, [tensors, table], sparse=sparse)
        if self.shards > 1:
            return write_shards(directory / self.stem, metadata, [{}, *_split(tensors, self.shards - 1)], sparse=sparse)
        path = directory / f"{self.stem}.gguf"
        write_random_gguf(path, metadata, tensors, sparse=sparse)
        return path


def _split(tensors, count):
    """Divide tensors into that many shards of about the same size."""
    sizes = [tensor.size_bytes for tensor in tensors.values()]
    limit_bytes = sum(sizes) // count
    while len(shards := in_shards(tensors, limit_bytes)) > count:
        limit_bytes += max(sizes) // 8
    return shards


def _matrix(kind, *shape, gain=1.0):
    return RandomTensor(kind, shape, gain / math.sqrt(shape[-1]))


def _scale(size, mean=1.0):
    return RandomTensor("F32", (size,), 0.1 * mean, mean)


def _bias(size):
    return RandomTensor("F32", (size,), 0.02)


def _prefixed(prefix, entries):
    return {f"{prefix}.{key}": value for key, value in entries.items()}


def _quantized(shape, layers, weights):
    """Return a model as llama-quantize stores it. Norms and biases vary, so that one in the wrong place shows."""
    tensors = quantized_tensors(shape.tensors(layers), layers, weights)
    varied = {name: replace(tensor, deviation=tensor.deviation or 0.1) for name, tensor in tensors.items()}
    for name, tensor in tensors.items():
        if name.endswith("ssm_a"):  # a slow decay, so that the recurrent state matters
            varied[name] = replace(tensor, deviation=0.01, mean=-0.05)
        elif name.endswith(("attn_q_norm.weight", "attn_k_norm.weight")):  # attention that prefers some tokens
            varied[name] = _scale(*tensor.shape, mean=1.5)
    varied["output.weight"] = _matrix(tensors["output.weight"].kind, *tensors["output.weight"].shape, gain=2.0)
    return Contents(shape.metadata(layers), varied)


def _retype(tensors, kinds):
    """Give the tensors whose names end as a key of `kinds` does that key's type."""
    for name, tensor in tensors.items():
        for ending, kind in kinds.items():
            if name.endswith(f"{ending}.weight"):
                tensors[name] = replace(tensor, kind=kind)


def _dense_qwen(layers, *, hidden, heads, kv_heads, value_heads, width):
    moe = GGUF_SHAPES["qwen3.6-35b"]
    values = 128 * value_heads
    settings = {key: value for key, value in moe.settings.items() if not key.startswith("expert")}
    settings |= {"attention.head_count": heads, "attention.head_count_kv": kv_heads, "feed_forward_length": width}
    settings |= {"ssm.time_step_rank": value_heads, "ssm.inner_size": values}
    attention = _attention(hidden, 512 * heads, 256 * kv_heads, 256 * heads) | _norms(attn_q_norm=256, attn_k_norm=256)
    recurrent = {
        "attn_qkv.weight": (4096 + values, hidden), "attn_gate.weight": (values, hidden),
        "ssm_out.weight": (hidden, values), "ssm_alpha.weight": (value_heads, hidden),
        "ssm_beta.weight": (value_heads, hidden), "ssm_conv1d.weight": (4096 + values, 4), "ssm_a": (value_heads,),
        "ssm_dt.bias": (value_heads,), "ssm_norm.weight": (128,),
    }  # fmt: skip
    dense = {"ffn_gate.weight": (width, hidden), "ffn_up.weight": (width, hidden), "ffn_down.weight": (hidden, width)}
    dense |= _norms(attn_norm=hidden, post_attention_norm=hidden)
    return GgufShape("qwen35", layers, moe.vocabulary, hidden, settings, attention, recurrent, dense)


def _qwen35(size, *, is_tied=True, **widths):
    metadata, tensors = _quantized(_dense_qwen(size.layers, **widths), size.layers, "Q4_K_M")
    if is_tied:
        tensors["token_embd.weight"] = tensors.pop("output.weight")
    _retype(tensors, {"attn_v": "Q6_K", "ssm_out": "Q5_K", "ssm_alpha": "Q8_0", "ssm_beta": "Q8_0"})
    return Contents(metadata, tensors)


_QWEN38_MIXTURES = {
    ("ffn_gate", "ffn_up", "ffn_down"): Counter(IQ4_XS=88, Q4_K=36, Q5_K=50, Q3_K=7, IQ4_NL=7, IQ3_S=4),
    ("attn_qkv", "attn_gate", "ssm_out", "attn_q", "attn_output"): Counter(Q5_K=73, Q4_K=67, IQ4_XS=29, Q6_K=7),
    ("attn_k", "attn_v"): Counter(Q6_K=16, Q8_0=8, Q5_K=8),
}
"""The number of matrices of each type in UD-Q4_K_M. Totals and file size are the published ones; places are made up."""


def _qwen38(size):
    shape = _dense_qwen(size.layers, hidden=5120, heads=24, kv_heads=4, value_heads=48, width=17_408)
    mtp = _mtp(5120, 1) | {"nextn.shared_head_norm.weight": (5120,)}
    shape = replace(shape, mtp=mtp, vocabulary=size.tokens or shape.vocabulary)
    metadata, tensors = _quantized(shape, size.layers, "Q4_K_M")
    return Contents(metadata, {name: _in_8_bits(tensor) for name, tensor in tensors.items()})


def _in_8_bits(tensor):
    return tensor if tensor.kind == "F32" else replace(tensor, kind="Q8_0")


def _qwen38_dynamic(size):
    """Unsloth chooses a type for each matrix. Here the types take turns, so that a few layers have all of them."""
    metadata, tensors = _qwen38(size)
    for parts, counts in _QWEN38_MIXTURES.items():
        kinds = [kind for turn in range(counts.total()) for kind in counts if turn < counts[kind]]
        names = [name for at in range(size.layers) for part in parts if (name := f"blk.{at}.{part}.weight") in tensors]
        tensors |= {name: replace(tensors[name], kind=kind) for name, kind in zip(names, kinds, strict=False)}
    of_mtp = ("attn_q", "attn_output", "ffn_gate", "ffn_up", "ffn_down", "nextn.eh_proj")
    _retype(tensors, {f"blk.{size.layers}.{part}": "Q6_K" for part in of_mtp})
    tensors["token_embd.weight"] = replace(tensors["token_embd.weight"], kind="Q4_K")
    tensors["output.weight"] = replace(tensors["output.weight"], kind="Q6_K")
    return Contents(metadata, tensors)


def _with_experts(shape, count):
    """Return a shape with another number of experts."""
    routed = {name: size for name, size in shape.experts.items() if "_exps." in name or "ffn_gate_inp." in name}
    experts = shape.experts | {name: (count, *size[1:]) for name, size in routed.items()}
    return replace(shape, settings=shape.settings | {"expert_count": count}, experts=experts, mtp={})


def _qwen36(size):
    """Unsloth's dynamic quantization keeps the trunk in 8 bits."""
    shape = _with_experts(GGUF_SHAPES["qwen3.6-35b"], size.experts)
    metadata, tensors = _quantized(replace(shape, vocabulary=size.tokens or shape.vocabulary), size.layers, "Q4_K_M")
    for name, tensor in tensors.items():
        if tensor.kind != "F32" and "_exps" not in name and name != "output.weight":
            tensors[name] = replace(tensor, kind="Q8_0")
    _retype(tensors, {"ssm_alpha": "F32", "ssm_beta": "F32", "ffn_down_exps": "Q5_K"})
    _retype(tensors, {f"blk.{size.layers - back}.ffn_down_exps": "Q6_K" for back in (6, 2, 1)})
    tensors |= {name: _bias(*one.shape) for name, one in tensors.items() if "ffn_gate_inp_shexp" in name}
    return Contents(metadata, tensors)


def _primes(least, count):
    candidates = range(least, 2 * least)
    return list(islice((one for one in candidates if all(one % by for by in range(2, math.isqrt(one) + 1))), count))


def _qwen4_shape(size):
    """Qwen3.6's widths, with hyper-connections, an indexer and n-gram embeddings. Some matrices are fused."""
    base = _with_experts(GGUF_SHAPES["qwen3.6-35b"], size.experts)
    tokens = size.tokens or base.vocabulary
    recurrent = [at % 4 != 3 for at in range(size.layers)] + [False]
    rows = _primes(size.ngrams, 16)
    *offsets, table_rows = accumulate(rows, initial=0)
    settings = base.settings | {
        "context_length": 1_048_576, "attention.recurrent_layers": recurrent, "hyper_connection.count": 4,
        "hyper_connection.low_rank": 256, "attention.indexer.head_count": 4, "attention.indexer.key_length": 128,
        "attention.indexer.top_k": 2048, "attention.compress_ratios": [0 if one else 4 for one in recurrent],
        "ple.layers": [1], "ple.ngram_size": 3, "ple.heads_per_ngram": 8, "ple.conv_kernel": 4,
        "ple.eos_token_id": tokens - 276, "ple.image_token_id": tokens - 264, "embedding_length_per_layer_input": 128,
        "ple.layer_multipliers": np.uint64([23_703_573_157_769, 20_109_073_645_365, 8_052_911_324_071]),
        "ple.head_offsets": np.uint64(offsets), "ple.head_vocab_sizes": np.uint64(rows),
    }  # fmt: skip
    attention = base.attention | {"indexer.q_proj.weight": (512, 2048), "indexer.k_proj.weight": (128, 2048)}
    attention |= {f"indexer.{part}_norm.weight": (128,) for part in "qk"}
    apart = ("attn_qkv.weight", "attn_gate.weight", "ssm_alpha.weight", "ssm_beta.weight")
    delta_net = {name: shape for name, shape in base.recurrent.items() if name not in apart}
    delta_net |= {"attn_qkv_gate.weight": (12_288, 2048), "ssm_beta_alpha.weight": (64, 2048)}
    layer = {name: shape for name, shape in base.experts.items() if not name.endswith("norm.weight")}
    for part in ("hc_attn", "hc_ffn"):
        layer |= {f"{part}_norm.weight": (8192,), f"{part}_down_inject.weight": (260, 8192)}
        layer[f"{part}_up.weight"] = (8192, 256)
    others = _connection("output_hc", 8192, 256) | {_NGRAM_TABLE: (-(-table_rows // 512) * 512, 128)}
    others |= {f"blk.1.ple_norm_{name}.weight": (8192,) for name in ("key", "query", "conv")}
    others |= {"blk.1.ple_key.weight": (8192, 2048), "blk.1.ple_value.weight": (2048, 2048)}
    others["blk.1.ple_conv1d.weight"] = (8192, 4)
    mtp = _mtp(2048, 4) | _connection("nextn.hc_head", 8192, 256)
    return GgufShape("qwen4exp", size.layers, tokens, 2048, settings, attention, delta_net, layer, (), mtp, others)


def _qwen4(size):
    """The counts of types are a published header's, but for one F16 convolution. The experts' places are made up."""
    metadata, tensors = _quantized(_qwen4_shape(size), size.layers, "Q4_K_M")
    tensors = {name: _in_8_bits(tensor) for name, tensor in tensors.items()}
    for at in range(size.layers):
        gate_up = "Q5_K" if at % 5 < 2 else "Q4_K"
        down = "Q5_K" if at % 5 > 2 else "Q6_K"
        kinds = {"ffn_gate_exps": gate_up, "ffn_up_exps": gate_up, "ffn_down_exps": down}
        _retype(tensors, _prefixed(f"blk.{at}", kinds))
    for name, tensor in tensors.items():
        if name.startswith(f"blk.{size.layers}.") and tensor.kind != "F32":
            tensors[name] = replace(tensor, kind="Q5_K")
        elif "ffn_gate_inp_shexp" in name:
            tensors[name] = _bias(*tensor.shape)
    _retype(tensors, dict.fromkeys(("indexer.q_proj", "indexer.k_proj", "ple_key", "ple_value"), "BF16"))
    _retype(tensors, {"token_embd": "IQ4_NL"})  # the n-gram table's name ends like that too
    tensors["output.weight"] = replace(tensors["output.weight"], kind="Q6_K")
    return Contents(metadata, tensors)


def _gpt_oss(size):
    return _quantized(_with_experts(GGUF_SHAPES["gpt-oss-20b"], size.experts), size.layers, "MXFP4")


def _minimax(size):
    settings = {
        "context_length": 196_608, "feed_forward_length": 1536, "attention.head_count": 48,
        "attention.head_count_kv": 8, "rope.freq_base": 5e6, "attention.layer_norm_rms_epsilon": 1e-6,
        "expert_count": size.experts, "expert_used_count": 8, "expert_gating_func": 2, "attention.key_length": 128,
        "attention.value_length": 128, "expert_feed_forward_length": 1536, "rope.dimension_count": 64,
    }  # fmt: skip
    attention = _attention(3072, 6144, 1024, 6144) | _norms(attn_q_norm=6144, attn_k_norm=1024)
    experts = _experts(size.experts, 1536, 3072) | _norms(attn_norm=3072, ffn_norm=3072)
    experts["exp_probs_b.bias"] = (size.experts,)
    shape = GgufShape("minimax-m2", size.layers, 200_064, 3072, settings, attention, {}, experts)
    return _quantized(shape, size.layers, "Q4_K_M")


def _inkling_layer(experts, experts_kind, *, is_sliding):
    hidden = 2304
    rows = {"q": 3072, "k": 1024, "v": 1024, "gate": 3072, "sink_proj": 24, "rel": 384}
    if not is_sliding:
        rows |= {"k_conv_proj": 32, "v_conv_proj": 32}
    layer = {f"attn_{name}": _matrix("Q8_0", count, hidden) for name, count in rows.items()}
    norms = ["attn_norm"] if is_sliding else [f"attn_{name}_inp_norm" for name in "qkv"]
    layer |= {name: _scale(hidden) for name in (*norms, "ffn_norm")}
    channels = {"attn_k": 1024, "attn_v": 1024, "attn_post": hidden, "ffn_post": hidden}
    layer |= {f"{name}_conv": _matrix("F32", count, 4, gain=0.5) for name, count in channels.items()}
    return layer | {
        "attn_q_clip": RandomTensor("F32", (24, 128), 0.3, 3.0),
        "attn_rel_clip": RandomTensor("F32", (24, 16), 0.1, 1.0),
        "attn_rel_bias": _matrix("F32", 1024, 16),
        "attn_output": _matrix("Q8_0", hidden, 3072),
        "attn_res_query": _matrix("F32", *([] if is_sliding else [3]), hidden),
        "ffn_res_query": _matrix("F32", hidden),
        "ffn_gate_inp": _matrix("F32", experts, hidden, gain=2.0),
        "ffn_gate_up_exps": _matrix(experts_kind, experts, 2304, hidden),
        "ffn_down_exps": _matrix(experts_kind, experts, hidden, 1152, gain=0.5),
    }


def _inkling(size):
    """The middle half of the layers is looped, and the last sixth has experts in 8 bits."""
    hidden = 2304
    block = size.layers // 4
    loop = range(block, 3 * block)
    sliding = [(at + 1) % max(block, 2) != 0 for at in range(size.layers)]
    settings = {
        "block_count": size.layers, "context_length": 1_048_576, "embedding_length": hidden, "vocab_size": 201_024,
        "vocab_size_unpadded": 200_058, "attention.head_count": [24] * size.layers,
        "attention.head_count_kv": [8] * size.layers,
        "attention.key_length": 128, "attention.value_length": 128, "attention.key_length_swa": 128,
        "attention.value_length_swa": 128, "attention.sliding_window": 1024,
        "attention.sliding_window_pattern": sliding, "attention.layer_norm_rms_epsilon": 1e-6,
        "attention.relative_length": 16, "attention.relative_extent": 1024, "attention.qk_clip": 22.627417,
        "attention.relative_clip": 8.0, "attention.log_scale_floor": 8192, "attention.log_scale_alpha": 0.1,
        "rope.dimension_count": 0, "shortconv.l_cache": 4, "attn_res.block_size": block, "expert_count": size.experts,
        "expert_used_count": 8, "expert_feed_forward_length": 1152, "expert_weights_scale": 8.0,
        "activation.situ_beta": 4.0, "activation.situ_linear_beta": 25.0, "final_logit_softcapping": 30.0,
        "loop.start": loop.start, "loop.end": loop.stop, "loop.count": 3, "loop.gate_rank": 64, "loop.varying": False,
    }  # fmt: skip
    gates = {"loop_msg_query": _matrix("F32", 4, hidden)}
    for name in ("q", "k", "v", "ffn"):
        gates[f"loop_{name}_ctrl_down"] = _matrix("F32", 64, 2 * hidden)
        gates |= {f"loop_{name}_ctrl_{gate}": _matrix("F32", hidden, 64) for gate in ("gain", "forget")}
    tensors = {
        "token_embd.weight": _matrix("Q8_0", 201_024, hidden),
        "token_embd_norm.weight": _scale(hidden),
        "output_res_query.weight": _matrix("F32", hidden),
        "output_norm.weight": _scale(hidden),
        "output.weight": _matrix("Q8_0", 201_024, hidden, gain=2.0),
    }
    for at, is_sliding in enumerate(sliding):
        layer = _inkling_layer(size.experts, "IQ4_NL" if at < size.layers * 5 // 6 else "Q8_0", is_sliding=is_sliding)
        tensors |= {f"blk.{at}.{name}.weight": one for name, one in (layer | (gates if at in loop else {})).items()}
        tensors[f"blk.{at}.exp_probs_b.bias"] = _bias(size.experts)
    del tensors["blk.0.attn_res_query.weight"]  # the first layer has only the embedding to read
    return Contents({"general.architecture": "inkling2_loop", **_prefixed("inkling2_loop", settings)}, tensors)


def _unsloths_mainline_inkling(size):
    """Unsloth's file for llama.cpp itself. Most experts are in NVFP4, with a scale each."""
    metadata, tensors = _inkling(size)
    for name, tensor in list(tensors.items()):
        if name.endswith(("sink_proj.weight", "conv_proj.weight")):
            tensors[name] = replace(tensor, kind="BF16")
        elif tensor.kind == "IQ4_NL":
            tensors[name] = replace(tensor, kind="GGUF_NVFP4")
            tensors[name.replace(".weight", ".scale")] = _scale(size.experts)
        elif name.endswith("gate_up_exps.weight"):
            tensors[name] = replace(tensor, kind="Q5_K")
    return Contents(metadata | {"inkling2_loop.feed_forward_length": 1152}, tensors)


def _unsloths_inkling(size):
    """Unsloth's main files count each visit of a layer as a block, and name the loop's tensors differently."""
    metadata, tensors = _unsloths_mainline_inkling(size)
    own = {key.removeprefix("inkling2_loop."): value for key, value in metadata.items() if key.startswith("inkling2")}
    start, end, count, _ = (own.pop(f"loop.{key}") for key in ("start", "end", "count", "varying"))
    visits = [*range(start), *list(range(start, end)) * count, *range(end, size.layers)]
    own |= {key: [value[layer] for layer in visits] for key, value in own.items() if isinstance(value, list)}
    own |= {"block_count": len(visits), "num_loops": count, "loop.core_start": start, "loop.core_end": end}
    renamed = {f"loop_{name}_query.weight": _matrix("F32", 2 * (end - start), 2304) for name in ("res", "kv_res")}
    for name, tensor in tensors.items():
        if "loop_msg_query" not in name:
            renamed[name.replace("q_ctrl", "attn").replace("ffn_ctrl", "mlp").replace("_ctrl", "")] = tensor
    return Contents({"general.architecture": "inkling2", **_prefixed("inkling2", own)}, renamed)


def _inkling_encoder(size):
    """meshmoe does not support this encoder, so only its type and its size are the published ones."""
    metadata = {"general.architecture": "clip", "general.type": "mmproj", "clip.has_vision_encoder": True}
    tensors = {"v.patch_embd.weight": _matrix("BF16", size.encoder_layers, 1000, 1000)}
    return Contents(metadata | {"clip.vision.projector_type": "inkling2v"}, tensors)


def _gemma_base(architecture, sliding, hidden, width, **settings):
    """Return what Gemma 4 and its assistant have in common. `sliding` says which layers have a sliding window."""
    own = {
        "block_count": len(sliding), "context_length": 262_144, "embedding_length": hidden,
        "feed_forward_length": width, "attention.head_count": 16,
        "attention.head_count_kv": [8 if one else 2 for one in sliding], "rope.freq_base": 1e6,
        "rope.freq_base_swa": 1e4, "attention.layer_norm_rms_epsilon": 1e-6, "attention.key_length": 512,
        "attention.value_length": 512, "attention.sliding_window": 1024, "attention.shared_kv_layers": 0,
        "embedding_length_per_layer_input": 0, "attention.sliding_window_pattern": sliding,
        "attention.key_length_swa": 256, "attention.value_length_swa": 256, "rope.dimension_count": 512,
        "rope.dimension_count_swa": 256,
    }  # fmt: skip
    tensors = {
        "output_norm.weight": _scale(hidden),
        "rope_freqs.weight": RandomTensor("F32", (256,), 0.0, (1.0,) * 64 + (1e30,) * 192),
        "token_embd.weight": _matrix("Q8_0", 262_144, hidden),
    }
    for at, is_sliding in enumerate(sliding):
        head = 256 if is_sliding else 512
        layer = {
            "attn_q.weight": _matrix("Q8_0", 16 * head, hidden),
            "attn_q_norm.weight": _scale(head),
            "attn_output.weight": _matrix("Q8_0", hidden, 16 * head),
            "ffn_gate.weight": _matrix("Q8_0", width, hidden),
            "ffn_up.weight": _matrix("Q8_0", width, hidden),
            "ffn_down.weight": _matrix("Q8_0", hidden, width),
            "layer_output_scale.weight": _scale(1, 0.7),
        }
        layer |= {f"{name}_norm.weight": _scale(hidden) for name in ("attn", "ffn", "post_attention", "post_ffw")}
        tensors |= _prefixed(f"blk.{at}", layer)
    return Contents({"general.architecture": architecture, **_prefixed(architecture, own | settings)}, tensors)


def _gemma(size):
    hidden = 2816
    sliding = [at % 6 != 5 for at in range(size.layers)]
    routing = {"expert_count": size.experts, "expert_used_count": 8, "expert_feed_forward_length": 704}
    metadata, tensors = _gemma_base("gemma4", sliding, hidden, 2112, **routing, final_logit_softcapping=30.0)
    for at, is_sliding in enumerate(sliding):
        layer = {
            "attn_k.weight": _matrix("Q8_0", 2048 if is_sliding else 1024, hidden),
            "attn_k_norm.weight": _scale(256 if is_sliding else 512, 0.1),
            "ffn_gate_inp.weight": _matrix("F32", size.experts, hidden, gain=3.0),
            "ffn_gate_inp.scale": _scale(hidden, 30.0),
            "ffn_gate_up_exps.weight": _matrix("Q4_K", size.experts, 1408, hidden),
            "ffn_down_exps.weight": _matrix("Q8_0" if at == size.layers - 1 else "Q5_1", size.experts, hidden, 704),
            "ffn_down_exps.scale": _scale(size.experts),
        }
        layer |= {f"{name}.weight": _scale(hidden) for name in ("post_ffw_norm_1", "post_ffw_norm_2", "pre_ffw_norm_2")}
        if is_sliding:  # the other layers use their keys as values
            layer["attn_v.weight"] = _matrix("Q8_0", 2048, hidden)
        tensors |= _prefixed(f"blk.{at}", layer)
    return Contents(metadata, tensors)


def _gemma_assistant():
    settings = {"attention.shared_kv_layers": 4, "embedding_length_out": 2816, "nextn_predict_layers": 4}
    metadata, tensors = _gemma_base("gemma4-assistant", [True, True, True, False], 1024, 8192, **settings)
    tensors["nextn.pre_projection.weight"] = _matrix("Q8_0", 1024, 2 * 2816)
    tensors["nextn.post_projection.weight"] = _matrix("Q8_0", 2816, 1024)
    return Contents(metadata, tensors)


def _encoder_metadata(layers, output, hidden, width, **own):
    vision = {
        "projection_dim": output, "patch_size": 16, "embedding_length": hidden, "feed_forward_length": width,
        "block_count": layers, "attention.head_count": 16, "attention.layer_norm_epsilon": 1e-6, **own,
    }  # fmt: skip
    general = {"general.architecture": "clip", "general.type": "mmproj", "clip.has_vision_encoder": True}
    return general | _prefixed("clip.vision", vision)


def _patch_embedding(hidden):
    return RandomTensor("F32", (hidden, 3, 16, 16), 1 / math.sqrt(3 * 16 * 16))


def _linear(name, rows, columns, gain=0.7):
    return {f"{name}.weight": _matrix("BF16", rows, columns, gain=gain), f"{name}.bias": _bias(rows)}


def _layer_norm(name, size):
    return {f"{name}.weight": _scale(size), f"{name}.bias": _bias(size)}


def _qwen_encoder(size, *, output, hidden=1024, width=4096):
    layers = size.encoder_layers
    own = {"image_size": 768, "image_mean": [0.5] * 3, "image_std": [0.5] * 3, "spatial_merge_size": 2}
    metadata = _encoder_metadata(layers, output, hidden, width, **own, is_deepstack_layers=[False] * layers)
    metadata |= {"clip.projector_type": "qwen3vl_merger", "clip.use_gelu": True}
    tensors = {
        "v.patch_embd.weight": _patch_embedding(hidden),
        "v.patch_embd.weight.1": _patch_embedding(hidden),
        "v.patch_embd.bias": _bias(hidden),
        "v.position_embd.weight": _matrix("F32", 2304, hidden, gain=5.0),
    }
    tensors |= _layer_norm("v.post_ln", hidden)
    tensors |= _linear("mm.0", 4 * hidden, 4 * hidden) | _linear("mm.2", output, 4 * hidden, gain=0.1)
    layer = _layer_norm("ln1", hidden) | _linear("attn_qkv", 3 * hidden, hidden) | _linear("attn_out", hidden, hidden)
    layer |= _layer_norm("ln2", hidden) | _linear("ffn_up", width, hidden) | _linear("ffn_down", hidden, width)
    for at in range(layers):
        tensors |= _prefixed(f"v.blk.{at}", layer)
    return Contents(metadata, tensors)


def _gemma_encoder(size):
    hidden = 1152
    width = 4304
    own = {"image_size": 224, "image_mean": [0.0] * 3, "image_std": [1.0] * 3, "projector_type": "gemma4v"}
    tensors = {
        "mm.input_projection.weight": _matrix("BF16", 2816, hidden),
        "v.patch_embd.weight": _patch_embedding(hidden),
        "v.position_embd.weight": _matrix("F32", 2, 10_240, hidden, gain=5.0),
        "v.std_bias": _bias(hidden),
        "v.std_scale": _scale(hidden),
    }
    layer = {f"attn_{name}.weight": _matrix("BF16", hidden, hidden) for name in ("q", "k", "v", "out")}
    layer |= {f"ffn_{name}.weight": _matrix("BF16", width, hidden) for name in ("gate", "up")}
    layer |= {f"{name}.weight": _scale(hidden) for name in ("ln1", "ln2", "attn_post_norm", "ffn_post_norm")}
    layer |= {"attn_q_norm.weight": _scale(72), "attn_k_norm.weight": _scale(72, 0.2)}
    layer["ffn_down.weight"] = _matrix("BF16", hidden, width)
    for at in range(size.encoder_layers):
        tensors |= _prefixed(f"v.blk.{at}", layer)
    return Contents(_encoder_metadata(size.encoder_layers, 2816, hidden, width, **own), tensors)


REPLICAS = {
    "qwen3.5-2b": Replica(
        name="unsloth/Qwen3.5-2B-GGUF",
        stem="Qwen3.5-2B-Q4_K_M",
        vocabulary=vocabularies.qwen,
        model=partial(_qwen35, hidden=2048, heads=8, kv_heads=2, value_heads=16, width=6144),
        published=Size(24, encoder_layers=24),
        small=Size(4, encoder_layers=1),
        encoder=partial(_qwen_encoder, output=2048),
    ),
    "qwen3.5-4b": Replica(
        name="unsloth/Qwen3.5-4B-GGUF",
        stem="Qwen3.5-4B-Q4_K_M",
        vocabulary=vocabularies.qwen,
        model=partial(_qwen35, hidden=2560, heads=16, kv_heads=4, value_heads=32, width=9216),
        published=Size(32, encoder_layers=24),
        encoder=partial(_qwen_encoder, output=2560),
    ),
    "qwen3.5-9b": Replica(
        name="unsloth/Qwen3.5-9B-GGUF",
        stem="Qwen3.5-9B-Q4_K_M",
        vocabulary=vocabularies.qwen,
        model=partial(_qwen35, hidden=4096, heads=16, kv_heads=4, value_heads=32, width=12_288, is_tied=False),
        published=Size(32, encoder_layers=27),
        encoder=partial(_qwen_encoder, output=4096, hidden=1152, width=4304),
    ),
    "qwen3.8": Replica(
        name="unsloth/Qwen3.8-27B-GGUF:UD-Q4_K_M",
        stem="Qwen3.8-27B-UD-Q4_K_M",
        vocabulary=vocabularies.qwen,
        model=_qwen38_dynamic,
        published=Size(64, encoder_layers=27),
        small=Size(4, encoder_layers=1, tokens=16_384),
        encoder=partial(_qwen_encoder, output=5120, hidden=1152, width=4304),
        has_mtp=True,
    ),
    "qwen3.8-8bit": Replica(
        name="unsloth/Qwen3.8-27B-GGUF:Q8_0",
        stem="Qwen3.8-27B-Q8_0",
        vocabulary=vocabularies.qwen,
        model=_qwen38,
        published=Size(64, encoder_layers=27),
        encoder=partial(_qwen_encoder, output=5120, hidden=1152, width=4304),
        has_mtp=True,
    ),
    "gemma-4": Replica(
        name="unsloth/gemma-4-26B-A4B-it-GGUF",
        stem="gemma-4-26B-A4B-it-UD-Q4_K_M",
        vocabulary=vocabularies.gemma,
        model=_gemma,
        published=Size(30, 128, 27),
        small=Size(6, 12, 1),
        encoder=_gemma_encoder,
        assistant=_gemma_assistant,
    ),
    "inkling": Replica(
        name="ggml-org/Inkling-2-Mini-GGUF:IQ4_NL",
        stem="Inkling-2-Mini-IQ4_NL",
        vocabulary=vocabularies.inkling,
        model=_inkling,
        published=Size(24, 128, 321),
        small=Size(4, 12, 1),
        encoder=_inkling_encoder,
        reads_images=False,
    ),
    "qwen3.6": Replica(
        name="unsloth/Qwen3.6-35B-A3B-GGUF:UD-Q4_K_M",
        stem="Qwen3.6-35B-A3B-UD-Q4_K_M",
        vocabulary=vocabularies.qwen,
        model=_qwen36,
        published=Size(40, 256, 27),
        small=Size(4, 16, 1, tokens=16_384),
        encoder=partial(_qwen_encoder, output=2048, hidden=1152, width=4304),
    ),
    "gpt-oss": Replica(
        name="ggml-org/gpt-oss-120b-GGUF",
        stem="gpt-oss-120b-MXFP4",
        vocabulary=vocabularies.gpt_oss,
        model=_gpt_oss,
        published=Size(36, 128),
        small=Size(2, 8),
    ),
    "minimax": Replica(
        name="unsloth/MiniMax-M2.5-GGUF:Q4_K_M",
        stem="Q4_K_M/MiniMax-M2.5-Q4_K_M",
        vocabulary=vocabularies.minimax,
        model=_minimax,
        published=Size(62, 256),
        small=Size(2, 12),
        shards=4,
    ),
}

UNSLOTHS_INKLINGS = {
    f"inkling-unsloth{suffix}": replace(
        REPLICAS["inkling"], name="unsloth/Inkling-2-Mini-GGUF", stem="Inkling-2-Mini-UD-Q4_K_M", model=model
    )
    for suffix, model in (("", _unsloths_inkling), ("-mainline", _unsloths_mainline_inkling))
}
"""The most downloaded files of this model, which the docs do not recommend."""

QWEN4 = Replica(
    name="unsloth/Qwen4-35B-A3B-GGUF:UD-Q4_K_XL",
    stem="UD-Q4_K_XL/Qwen4-35B-A3B-UD-Q4_K_XL",
    vocabulary=vocabularies.qwen4,
    model=_qwen4,
    published=Size(40, 256, 27, ngrams=10_000_000),
    small=Size(4, 16, 1, tokens=16_384, ngrams=10_000),
    encoder=partial(_qwen_encoder, output=2048, hidden=1152, width=4304),
    has_mtp=True,
)
"""The docs do not recommend this model, and conda-forge's llama.cpp predates it."""

if __name__ == "__main__":
    chosen = (REPLICAS | UNSLOTHS_INKLINGS | {"qwen4": QWEN4})[sys.argv[1]]
    layers = int(sys.argv[3]) if sys.argv[3:] else chosen.published.layers
    chosen.write(Path(sys.argv[2]), chosen.published._replace(layers=layers))
