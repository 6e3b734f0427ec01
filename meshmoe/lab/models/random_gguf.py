"""Large random GGUF files for benchmarks, with the shapes and quantization types of published ones.

The weights are meaningless, but hidden states keep their scale and routing is spread over the experts. So speed and
memory use are those of the real file. llama.cpp can load these files too.
"""

from __future__ import annotations

__lazy_modules__ = ["gguf", "tokenizers.pre_tokenizers"]

import os
import shutil
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from itertools import accumulate
from math import log2, prod
from pathlib import Path
from typing import Any

import gguf
import numpy as np
from numpy.typing import NDArray
from tokenizers.pre_tokenizers import ByteLevel

from meshmoe.core.errors import CapacityError
from meshmoe.core.resources import cores
from meshmoe.core.system import system
from meshmoe.core.units import format_size
from meshmoe.model.formats.tensors import BLOCKS
from meshmoe.model.gguf.files import GGML_TYPES

_GAIN = 0.6
_ROUTER_GAIN = 3.0
"""The same values as in `meshmoe.lab.models.tiny`."""

_ALIGNMENT = 32

_BLOCK_SCALES: dict[str, tuple[int, float, float]] = {
    "IQ2_XXS": (0, 53.0, 0.0),
    "IQ3_XXS": (0, 150.0, 0.0),
    "IQ3_S": (0, 141.0, 0.0),
    "IQ4_NL": (0, 67.0, 0.0),
    "IQ4_XS": (0, 1245.0, 0.0),
    "Q1_0": (0, 1.0, 0.0),
    "Q2_0": (0, 1.22, 0.0),
    "Q4_0": (0, 4.6, 0.0),
    "Q5_1": (0, 9.2, -15.5),
    "Q8_0": (0, 74.0, 0.0),
    "Q3_K": (108, 43.3, 0.0),
    "Q4_K": (0, 258.0, 7.5),
    "Q5_K": (0, 527.0, 15.5),
    "Q6_K": (208, 1367.0, 0.0),
}
"""How to set the scales of a block whose other bytes are random.

Each entry has the scale's byte offset, the weights' standard deviation for a scale of 1, and the ratio of the second
scale to the first that makes the weights' mean 0 (0 if the format has no second scale).
"""

type Tensors = dict[str, tuple[int, ...]]


@dataclass(frozen=True)
class RandomTensor:
    """A tensor of a random file.

    Attributes:
        kind: Its type, a key of `meshmoe.model.formats.tensors.BLOCKS`.
        shape: Its shape, outermost axis first.
        deviation: The standard deviation of its values.
        mean: Their mean, or one for each column. Quantized tensors always have the mean 0.
    """

    kind: str
    shape: tuple[int, ...]
    deviation: float
    mean: float | tuple[float, ...] = 0.0

    @property
    def size_bytes(self) -> int:
        """Its size in the file."""
        return _size_bytes(self.kind, self.shape)


@dataclass(frozen=True)
class GgufShape:
    """The shape of a published model.

    Attributes:
        architecture: llama.cpp's name for the architecture.
        layers: Number of layers.
        vocabulary: The vocabulary size.
        hidden: The hidden size.
        settings: The architecture's metadata.
        attention: The tensors of an attention layer.
        recurrent: The tensors of the recurrent layers between those; empty if all layers have attention.
        experts: The tensors that all layers have.
        kinds: The quantization types that the model is commonly published in.
        mtp: The tensors that a multi-token prediction layer has besides those of an attention layer; empty for none.
        others: The tensors besides the layers', the embedding and the head; empty for the final norm alone.
    """

    architecture: str
    layers: int
    vocabulary: int
    hidden: int
    settings: Mapping[str, Any]
    attention: Tensors
    recurrent: Tensors
    experts: Tensors
    kinds: tuple[str, ...] = ("Q4_0", "Q4_K_M")
    mtp: Tensors = field(default_factory=dict)
    others: Tensors = field(default_factory=dict)

    def tensors(self, layers: int) -> Tensors:
        """Return the shapes of all tensors of a model with that many layers, by name, outermost axis first."""
        found = {
            "token_embd.weight": (self.vocabulary, self.hidden),
            **(self.others or {"output_norm.weight": (self.hidden,)}),
            "output.weight": (self.vocabulary, self.hidden),
        }
        for at in range(layers):
            own = self.recurrent if self.recurrent and at % 4 != 3 else self.attention
            found |= {f"blk.{at}.{name}": shape for name, shape in (own | self.experts).items()}
        if self.mtp:
            found |= {
                f"blk.{layers}.{name}": shape for name, shape in (self.attention | self.experts | self.mtp).items()
            }
        return found

    def metadata(self, layers: int) -> dict[str, Any]:
        """Return the metadata of a model with that many layers, without its tokenizer."""
        own: dict[str, Any] = {"block_count": layers + bool(self.mtp)}
        if self.mtp:
            own["nextn_predict_layers"] = 1
        own |= {"embedding_length": self.hidden, **self.settings}
        prefixed = {f"{self.architecture}.{key}": value for key, value in own.items()}
        return {"general.architecture": self.architecture, **prefixed}

    def size_bytes(self, weights: str, layers: int) -> int:
        """Return the total size of a file's tensors."""
        tensors = self.tensors(layers)
        return sum(_size_bytes(_kind_of(name, size, layers, weights), size) for name, size in tensors.items())


def _norms(**sizes: int) -> Tensors:
    return {f"{name}.weight": (size,) for name, size in sizes.items()}


def _experts(count: int, width: int, hidden: int) -> Tensors:
    return {
        "ffn_gate_inp.weight": (count, hidden),
        "ffn_gate_exps.weight": (count, width, hidden),
        "ffn_up_exps.weight": (count, width, hidden),
        "ffn_down_exps.weight": (count, hidden, width),
    }


def _attention(hidden: int, queries: int, keys: int, values: int) -> Tensors:
    return {
        "attn_q.weight": (queries, hidden),
        "attn_k.weight": (keys, hidden),
        "attn_v.weight": (keys, hidden),
        "attn_output.weight": (hidden, values),
    }


def _connection(name: str, wide: int, rank: int) -> Tensors:
    return {f"{name}_norm.weight": (wide,), f"{name}_down.weight": (rank, wide), f"{name}_up.weight": (wide, rank)}


def _mtp(hidden: int, streams: int) -> Tensors:
    norms = {"nextn.enorm.weight": (hidden,), "nextn.hnorm.weight": (streams * hidden,)}
    return {"nextn.eh_proj.weight": (hidden, 2 * hidden), **norms}


GGUF_SHAPES: dict[str, GgufShape] = {
    "qwen3-30b": GgufShape(
        "qwen3moe", 48, 151_936, 2048,
        {
            "context_length": 40_960, "attention.head_count": 32, "attention.head_count_kv": 4,
            "attention.key_length": 128, "attention.value_length": 128, "rope.freq_base": 1e6,
            "attention.layer_norm_rms_epsilon": 1e-6, "feed_forward_length": 6144,
            "expert_count": 128, "expert_used_count": 8, "expert_feed_forward_length": 768,
        },
        _attention(2048, 4096, 512, 4096) | _norms(attn_q_norm=128, attn_k_norm=128),
        {},
        _experts(128, 768, 2048) | _norms(attn_norm=2048, ffn_norm=2048),
    ),
    "qwen3.6-35b": GgufShape(
        "qwen35moe", 40, 248_320, 2048,
        {
            "context_length": 262_144, "attention.head_count": 16, "attention.head_count_kv": 2,
            "attention.key_length": 256, "attention.value_length": 256, "rope.freq_base": 1e7,
            "rope.dimension_count": 64, "rope.dimension_sections": [11, 11, 10, 0],
            "attention.layer_norm_rms_epsilon": 1e-6, "full_attention_interval": 4,
            "expert_count": 256, "expert_used_count": 8, "expert_feed_forward_length": 512,
            "expert_shared_feed_forward_length": 512, "ssm.conv_kernel": 4, "ssm.state_size": 128,
            "ssm.group_count": 16, "ssm.time_step_rank": 32, "ssm.inner_size": 4096,
        },
        _attention(2048, 8192, 512, 4096) | _norms(attn_q_norm=256, attn_k_norm=256),
        {
            "attn_qkv.weight": (8192, 2048), "attn_gate.weight": (4096, 2048), "ssm_out.weight": (2048, 4096),
            "ssm_alpha.weight": (32, 2048), "ssm_beta.weight": (32, 2048), "ssm_conv1d.weight": (8192, 4),
            "ssm_a": (32,), "ssm_dt.bias": (32,), "ssm_norm.weight": (128,),
        },
        _experts(256, 512, 2048) | _norms(attn_norm=2048, post_attention_norm=2048, ffn_gate_inp_shexp=2048)
        | {"ffn_gate_shexp.weight": (512, 2048), "ffn_up_shexp.weight": (512, 2048),
           "ffn_down_shexp.weight": (2048, 512)},
        mtp=_mtp(2048, 1) | {"nextn.shared_head_norm.weight": (2048,)},
    ),
    "qwen3.8-flash": GgufShape(  # its n-gram table has a million rows instead of 320 million
        "qwen4exp", 48, 248_320, 2560,
        {
            "context_length": 262_144, "attention.head_count": 24, "attention.head_count_kv": 2,
            "attention.key_length": 256, "attention.value_length": 256, "rope.freq_base": 1e7,
            "rope.dimension_count": 64, "rope.dimension_sections": [11, 11, 10, 0],
            "attention.layer_norm_rms_epsilon": 1e-6, "full_attention_interval": 4,
            "expert_count": 512, "expert_used_count": 10, "expert_feed_forward_length": 640,
            "expert_shared_feed_forward_length": 640, "ssm.conv_kernel": 4, "ssm.state_size": 128,
            "ssm.group_count": 16, "ssm.time_step_rank": 48, "ssm.inner_size": 6144,
            "hyper_connection.count": 4, "hyper_connection.low_rank": 320, "attention.indexer.head_count": 4,
            "attention.indexer.key_length": 128, "attention.indexer.top_k": 2048,
            "attention.compress_ratios": [0, 0, 0, 4], "ple.layers": [1], "ple.ngram_size": 3,
            "ple.heads_per_ngram": 8, "ple.conv_kernel": 4, "ple.eos_token_id": 2,
            "embedding_length_per_layer_input": 160, "ple.layer_multipliers": [1_000_003, 998_244_353, 700_000_001],
            "ple.head_vocab_sizes": [65_521] * 16, "ple.head_offsets": [65_521 * at for at in range(16)],
        },
        _attention(2560, 12_288, 512, 6144) | _norms(attn_q_norm=256, attn_k_norm=256)
        | {"indexer.q_proj.weight": (512, 2560), "indexer.k_proj.weight": (128, 2560),
           "indexer.q_norm.weight": (128,), "indexer.k_norm.weight": (128,)},
        {
            "attn_qkv.weight": (10_240, 2560), "attn_gate.weight": (6144, 2560), "ssm_out.weight": (2560, 6144),
            "ssm_alpha.weight": (48, 2560), "ssm_beta.weight": (48, 2560), "ssm_conv1d.weight": (10_240, 4),
            "ssm_a": (48,), "ssm_dt.bias": (48,), "ssm_norm.weight": (128,),
        },
        _experts(512, 640, 2560) | _norms(ffn_gate_inp_shexp=2560)
        | {"ffn_gate_shexp.weight": (640, 2560), "ffn_up_shexp.weight": (640, 2560),
           "ffn_down_shexp.weight": (2560, 640), "hc_attn_inject.weight": (4, 10_240),
           "hc_ffn_inject.weight": (4, 10_240)}
        | _connection("hc_attn", 10_240, 320) | _connection("hc_ffn", 10_240, 320),
        ("Q2_0",),
        mtp=_mtp(2560, 4) | _connection("nextn.hc_head", 10_240, 320),
        others=_connection("output_hc", 10_240, 320)
        | {f"blk.1.ple_norm_{name}.weight": (10_240,) for name in ("key", "query", "conv")}
        | {"per_layer_token_embd.weight": (1 << 20, 160), "blk.1.ple_conv1d.weight": (10_240, 4),
           "blk.1.ple_key.weight": (10_240, 2560), "blk.1.ple_value.weight": (2560, 2560)},
    ),
    "gpt-oss-20b": GgufShape(
        "gpt-oss", 24, 201_088, 2880,
        {
            "context_length": 131_072, "attention.head_count": 64, "attention.head_count_kv": 8,
            "attention.key_length": 64, "attention.value_length": 64, "rope.freq_base": 150_000.0,
            "rope.scaling.type": "yarn", "rope.scaling.factor": 32.0,
            "rope.scaling.original_context_length": 4096, "rope.scaling.yarn_beta_fast": 32.0,
            "rope.scaling.yarn_beta_slow": 1.0, "attention.layer_norm_rms_epsilon": 1e-5,
            "attention.sliding_window": 128, "feed_forward_length": 2880,
            "expert_count": 32, "expert_used_count": 4, "expert_feed_forward_length": 2880,
        },
        _attention(2880, 4096, 512, 4096)
        | {"attn_q.bias": (4096,), "attn_k.bias": (512,), "attn_v.bias": (512,), "attn_output.bias": (2880,),
           "attn_sinks.weight": (64,)},
        {},
        _experts(32, 2880, 2880) | _norms(attn_norm=2880, post_attention_norm=2880)
        | {"ffn_gate_inp.bias": (32,), "ffn_gate_exps.bias": (32, 2880), "ffn_up_exps.bias": (32, 2880),
           "ffn_down_exps.bias": (32, 2880)},
        ("MXFP4",),
    ),
}  # fmt: skip
"""Shapes from published configurations, keyed by the names that `meshmoe bench kernels --shape` accepts."""


def narrow_shape(experts: int, width: int) -> GgufShape:
    """Return Qwen3's architecture with a small trunk, and ``experts`` experts of ``width`` rows in each layer."""
    hidden = 512
    whole = GGUF_SHAPES["qwen3-30b"]
    settings = {"expert_count": experts, "expert_feed_forward_length": width}
    settings |= {"attention.head_count": 2, "attention.head_count_kv": 1}
    return replace(
        whole,
        vocabulary=4096,
        hidden=hidden,
        settings={**whole.settings, **settings},
        attention=_attention(hidden, 256, 128, 256) | _norms(attn_q_norm=128, attn_k_norm=128),
        experts=_experts(experts, width, hidden) | _norms(attn_norm=hidden, ffn_norm=hidden),
    )


def _kind_of(name: str, shape: tuple[int, ...], layers: int, weights: str) -> str:
    """Return the type in which llama.cpp's quantizer stores a tensor, in a file of the type `weights`."""
    if len(shape) == 1 or name.endswith(("bias", "ffn_gate_inp.weight", "conv1d.weight")):
        return "F32"
    if weights in ("MXFP4", "NVFP4"):
        return f"GGUF_{weights}" if "_exps" in name else "Q8_0"
    if name == "output.weight":
        return "Q8_0" if shape[-1] % BLOCKS["Q6_K"][0] else "Q6_K"
    if weights in ("IQ1_M", "IQ2_XXS", "IQ3_XXS", "Q1_0", "Q2_0", "Q4_0"):
        return "Q4_0" if shape[-1] % BLOCKS[weights][0] else weights
    if "attn_qkv" in name:
        return "Q5_K"
    if "attn_v" in name or "ffn_down" in name:
        at = int(name.split(".")[1])
        eighth = layers // 8
        return "Q6_K" if at < eighth or at >= 7 * layers // 8 or (at - eighth) % 3 == 2 else "Q4_K"
    return "Q4_K"


def _size_bytes(kind: str, shape: tuple[int, ...]) -> int:
    weights, size_bytes = BLOCKS[kind]
    return prod(shape) // weights * size_bytes


def quantized_tensors(tensors: Tensors, layers: int, weights: str) -> dict[str, RandomTensor]:
    """Give tensors their types in a file of the type `weights`, and values that keep the scale of hidden states."""
    return {name: _usual_tensor(name, _kind_of(name, size, layers, weights), size) for name, size in tensors.items()}


def _usual_tensor(name: str, kind: str, shape: tuple[int, ...]) -> RandomTensor:
    if len(shape) == 1 or name.endswith("bias"):
        value = -1.0 if name.endswith("ssm_a") else float("bias" not in name and "sinks" not in name)
        return RandomTensor(kind, shape, 0.0, value)
    return RandomTensor(kind, shape, _GAIN / shape[-1] ** 0.5 * (_ROUTER_GAIN if "ffn_gate_inp" in name else 1))


def _draw_floats(tensor: RandomTensor, rng: np.random.Generator) -> NDArray[Any]:
    values = rng.standard_normal(tensor.shape, np.float32)
    values *= np.float32(tensor.deviation)
    values += np.array(tensor.mean, np.float32)
    return (values.view(np.uint32) >> 16).astype(np.uint16) if tensor.kind == "BF16" else values


def _draw(tensor: RandomTensor, rng: np.random.Generator) -> NDArray[Any]:
    kind = tensor.kind
    if kind in ("F32", "BF16"):
        return _draw_floats(tensor, rng)
    gain = tensor.deviation
    count = tensor.size_bytes
    blocks = rng.integers(0, 1 << 64, -(-count // 8), np.uint64).view(np.uint8)[:count].reshape(-1, BLOCKS[kind][1])
    if kind == "GGUF_MXFP4":
        blocks[:, 0] = 127 + round(log2(gain / 2.9))
        return blocks
    if kind == "GGUF_NVFP4":
        blocks[:, :4] = max(1, round(gain / 2.9 * 2**9))  # small E4M3 numbers are multiples of 2^-9
        return blocks
    if kind == "IQ1_M":  # the scale is spread over the high nibbles of four bytes
        nibbles = np.float16(gain / 7.5).view(np.uint16) >> np.arange(0, 16, 4) & 15
        blocks[:, 49::2] = blocks[:, 49::2] & 15 | (nibbles << 4).astype(np.uint8)
        return blocks
    at, deviation, second = _BLOCK_SCALES[kind]
    scales = np.array([gain / deviation, second * gain / deviation][: 2 if second else 1], np.float16)
    blocks[:, at : at + scales.nbytes] = scales.view(np.uint8)
    if not second:  # the mean of codes is not 0: with scales of one sign, all tokens would choose the same experts
        blocks[:, at + 1] |= rng.integers(0, 2, len(blocks), np.uint8) << 7
    return blocks


def make_random_gguf(
    path: Path, shape: GgufShape, weights: str, layers: int = 0, seed: int = 0, *, embedding_scale: float = 1.0
) -> Path:
    """Write a random GGUF file.

    Args:
        path: The file to write.
        shape: The model's shape.
        weights: The file's quantization type, such as ``Q4_0`` or ``Q4_K_M``; see `GgufShape.kinds`.
        layers: Number of layers, to make the model smaller; 0 for all.
        seed: The same seed gives the same file.
        embedding_scale: Multiplies the embeddings. With small ones, the tokens of a long context all call much the same
            experts. With large ones, each token calls its own.

    Returns:
        `path`.

    Raises:
        CapacityError: The disk has too little free space. Nothing is written in that case.
    """
    layers = layers or shape.layers
    tensors = quantized_tensors(shape.tensors(layers), layers, weights)
    embedding = tensors["token_embd.weight"]
    tensors["token_embd.weight"] = replace(embedding, deviation=embedding_scale * embedding.deviation)
    write_random_gguf(path, shape.metadata(layers) | byte_vocabulary(shape.vocabulary), tensors, seed)
    return path


def write_random_gguf(
    path: Path, metadata: Mapping[str, Any], tensors: Mapping[str, RandomTensor], seed: int = 0, *, sparse: bool = False
) -> None:
    """Write a GGUF file with any metadata and random tensors.

    Args:
        path: The file to write.
        metadata: The entries by their full keys. An `int` is stored in 32 bits, and NumPy integers in their own type.
        tensors: The tensors by name.
        seed: The same seed gives the same file.
        sparse: Leave holes in place of the tensors. Such a file takes no disk space, and cannot generate.

    Raises:
        CapacityError: The disk has too little free space. Nothing is written in that case.
    """
    offsets = [0, *accumulate(_aligned(tensor.size_bytes) for tensor in tensors.values())]
    path.parent.mkdir(parents=True, exist_ok=True)
    if not sparse and offsets[-1] > (free_bytes := shutil.disk_usage(path.parent).free):
        raise CapacityError(
            f"{path.parent} has {format_size(free_bytes)} free, and the model takes {format_size(offsets[-1])}: free "
            "some space, or give another directory"
        )
    _write_header(path, metadata, tensors)
    begin = _aligned(path.stat().st_size)
    descriptor = system.open_to_write(path)

    def write(number: int, tensor: RandomTensor) -> None:
        rng = np.random.Generator(np.random.SFC64([seed, number]))
        data = _draw(tensor, rng).reshape(-1).view(np.uint8).data
        system.write_at(descriptor, data, begin + offsets[number])

    try:
        system.extend(descriptor, begin + offsets[-1])
        if sparse:
            return
        with ThreadPoolExecutor(cores()) as pool:
            for _ in pool.map(write, range(len(tensors)), tensors.values()):
                pass
    finally:
        os.close(descriptor)


def _aligned(size_bytes: int) -> int:
    return -(-size_bytes // _ALIGNMENT) * _ALIGNMENT


def _write_header(path: Path, metadata: Mapping[str, Any], tensors: Mapping[str, RandomTensor]) -> None:
    kinds = gguf.GGUFValueType
    integers = {int: kinds.UINT32, np.uint16: kinds.UINT16, np.int32: kinds.INT32}
    writer = gguf.GGUFWriter(path, "")
    writer.kv_data[0].clear()  # the later shards of a model name no architecture
    for key, value in metadata.items():
        if isinstance(value, np.ndarray):
            writer.add_key_value(key, value.tolist(), kinds.ARRAY, kinds[value.dtype.name.upper()])
        else:
            writer.add_key_value(key, value, integers.get(type(value)) or kinds.get_type(value))
    numbers: dict[str, Any] = {kind: number for number, kind in GGML_TYPES.items()}  # `gguf` lacks the newest types
    for name, tensor in tensors.items():
        writer.add_tensor_info(name, tensor.shape, np.dtype(np.float32), tensor.size_bytes, numbers[tensor.kind])
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_ti_data_to_file()
    writer.close()


def byte_vocabulary(size: int) -> dict[str, Any]:
    """Return the metadata of a tokenizer with one token per byte, padded to that size with unused tokens."""
    tokens = ["<pad>", "<s>", "</s>", *sorted(ByteLevel.alphabet()), "th", "the"]
    tokens += [f"<{number}>" for number in range(size - len(tokens))]
    return {
        "tokenizer.ggml.model": "gpt2",
        "tokenizer.ggml.pre": "qwen2",
        "tokenizer.ggml.tokens": tokens,
        "tokenizer.ggml.token_type": [3] * 3 + [1] * (size - 3),
        "tokenizer.ggml.merges": ["t h", "th e"],
        "tokenizer.ggml.bos_token_id": 1,
        "tokenizer.ggml.eos_token_id": 2,
    }
