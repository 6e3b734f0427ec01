"""The fixtures in float32, with the metadata of published files. `record.py` runs them in llama.cpp."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import gguf
import numpy as np

from tests.model.gguf.gguf_rewriting import read_gguf, rewrite_gguf
from tests.model.gguf_fixtures.known import FIXTURES

RECORDED = Path(__file__).with_name("llama_cpp.json")
PROMPT = [3 + at * at % 67 for at in range(150)]
LENGTHS = (7, 150)
TOKENS = (10, 25, 40, 55)

_SIGMOID = {"expert_gating_func": 2}
_DEEPSEEK_YARN = {
    "rope.scaling.type": "yarn",
    "rope.scaling.factor": 40.0,
    "rope.scaling.original_context_length": 4096,
    "rope.scaling.yarn_log_multiplier": 0.1,
    "context_length": 163840,
}
_LAGUNA_YARN = {
    "rope.scaling.factor": 32.0,
    "rope.scaling.original_context_length": 8192,
    "rope.scaling.yarn_attn_factor": 1.0,
    "rope.scaling.yarn_beta_fast": 32.0,
    "context_length": 262144,
}
_QWEN_YARN = {"rope.scaling.type": "yarn", "rope.scaling.factor": 4.0, "rope.scaling.original_context_length": 32768}
_OLMO3_YARN = {**_QWEN_YARN, "rope.scaling.factor": 8.0, "rope.scaling.original_context_length": 8192}
_NO_WINDOW = dict.fromkeys(("attention.sliding_window", "rope.freq_base_swa", "rope.dimension_count_swa"))
_UNUSABLE = (
    *("qwen35moe-Q4_0", "qwen3next-Q4_0", "joint-Q8_0", "deepseek32-Q8_0", "dots1-Q8_0"),  # other fixtures stand in
    *("deepseek4-Q8_0", "glm5-next-Q8_0", "qwen3.5-Q8_0"),  # that build cannot compute their shapes or tensors
    *("lfm3-Q8_0", "qwen4-35b-Q8_0", "qwen4-dense-Q8_0"),  # that build predates them
    *("gpt-oss-MXFP4", "phimoe-Q8_0"),  # llama.cpp departs from the publisher's YaRN, and from SparseMixer
)

HEADERS: dict[str, tuple[str, dict[str, Any]]] = {
    **{file: (file, {}) for file in FIXTURES if file not in _UNUSABLE},
    **{f"{name}-Q8_0": (f"{name}-Q8_0", _SIGMOID) for name in ("exaone-moe", "glm-4.7-flash", "minimax-m3")},
    "step35-Q8_0": ("step35-Q8_0", {"expert_weights_norm": True}),
    "afmoe-Q8_0": ("afmoe-Q8_0", {"expert_weights_norm": True}),
    # Only 14 blocks score above 0. A larger selection would end in a tie, which each program breaks its own way.
    "qwen4exp-Q8_0": ("qwen4exp-Q8_0", {"rope.dimension_sections": [1, 1, 0, 0], "attention.indexer.top_k": 48}),
    "qwen3vl-Q8_0": ("qwen3vl-Q8_0", {"rope.dimension_sections": [4, 2, 2, 0]}),
    "ernie4_5-moe-Q4_0": ("ernie4_5-moe-Q4_0", {"expert_shared_feed_forward_length": 32}),
    "Laguna S 2.1": ("laguna-Q8_0", _LAGUNA_YARN),
    "Laguna M.1": ("laguna-Q8_0", _LAGUNA_YARN | _NO_WINDOW),
    "DeepSeek-V3": ("deepseek2-Q4_0", _DEEPSEEK_YARN | {"expert_weights_scale": 2.5}),
    "DeepSeek-V3.2": ("deepseek-v3.2-Q8_0", _DEEPSEEK_YARN),
    "gpt-oss without YaRN": ("gpt-oss-MXFP4", {"rope.scaling.factor": 1.0}),
    "Qwen3 128K": ("qwen3moe-Q4_K_M", _QWEN_YARN | {"context_length": 131072}),
    "Gemma 3 12B": ("gemma3-Q8_0", {"rope.scaling.type": "linear", "rope.scaling.factor": 8.0}),
    "OLMo 3": ("olmo3-Q8_0", _OLMO3_YARN | {"rope.freq_base": 5e5}),
    "SmolLM3 128K": ("smollm3-Q8_0", _QWEN_YARN),
    "Granite 4.0 H": ("granitehybrid-Q8_0", {"rope.scaling.finetuned": False}),
    "Granite 4.0 H with RoPE": ("granitehybrid-Q8_0", {"rope.scaling.finetuned": True}),
    "LFM2 with two experts": ("lfm2moe-Q8_0", {"expert_used_count": 2}),
    "ERNIE with two experts": ("ernie4_5-moe-Q4_0", {"expert_used_count": 2, "expert_shared_feed_forward_length": 32}),
    "Kimi-Linear with two experts": ("kimi-linear-Q8_0", {"expert_used_count": 2}),
    "Mistral 4 with two experts": ("mistral4-Q8_0", {"expert_used_count": 2}),
}
"""A fixture, and other values for keys of its architecture. None removes a key."""


def write_float32(name: str, path: Path) -> Path:
    """Write a fixture, or one of `HEADERS`. Without quantization, two programs agree to several digits."""
    fixture, keys = HEADERS.get(name, (name, {}))
    metadata, tensors = read_gguf(Path(__file__).with_name(f"{fixture}.gguf"))
    metadata |= {f"{metadata['general.architecture']}.{key}": value for key, value in keys.items()}
    for key, tensor in tensors.items():
        numbers = gguf.dequantize(*tensor) if isinstance(tensor, tuple) else tensor
        tensors[key] = numbers.astype(np.float32) if numbers.dtype == np.float16 else numbers
    if metadata["general.architecture"] in ("exaone-moe", "step35"):  # llama.cpp does not tie their heads
        tensors["output.weight"] = tensors["token_embd.weight"]
    return rewrite_gguf(path, {key: value for key, value in metadata.items() if value is not None}, tensors)
