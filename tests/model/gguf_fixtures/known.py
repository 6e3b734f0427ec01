"""Weights that a name and a shape decide, so that nobody has to keep them."""

from __future__ import annotations

import zlib

import numpy as np
import torch
from numpy.typing import NDArray

FIXTURES = {
    "qwen3moe-Q4_K_M": "qwen3_moe",
    "qwen3moe-Q2_K": "qwen3_moe",
    "qwen3moe-IQ4_XS": "qwen3_moe",
    "mixtral-Q4_0": "mixtral",
    "gpt-oss-MXFP4": "gpt_oss",
    "qwen35moe-Q4_0": "qwen3_5_moe_text",
    "qwen3next-Q4_0": "qwen3_next",
    "deepseek2-Q4_0": "deepseek_v3",
    "ernie4_5-moe-Q4_0": "ernie4_5_moe",
    "joint-Q8_0": "qwen3_next",
    "lfm2moe-Q8_0": "lfm2_moe",
    "granitemoe-Q8_0": "granitemoeshared",
    "granitehybrid-Q8_0": "granitemoehybrid",
    "deepseek32-Q8_0": "deepseek_v32",
    "deepseek4-Q8_0": "deepseek_v4",
    "dots1-Q8_0": "dots1",
    "exaone-moe-Q8_0": "exaone_moe",
    "kimi-linear-Q8_0": "kimi_linear",
    "mistral4-Q8_0": "mistral4",
    "step35-Q8_0": "step3p5",
    "glm5-next-Q8_0": "glm5_next_text",
    "minimax-m3-Q8_0": "minimax_m3_vl_text",
    "qwen4exp-Q8_0": "qwen4_exp_text",
    "qwen4-35b-Q8_0": "qwen4_moe_text",
    "qwen4-dense-Q8_0": "qwen4_text",
    "phimoe-Q8_0": "phimoe",
    "llama-Q8_0": "llama",
    "mistral3-Q8_0": "ministral3",
    "smollm3-Q8_0": "smollm3",
    "qwen2-Q8_0": "qwen2",
    "qwen3-Q8_0": "qwen3",
    "gemma-Q8_0": "gemma",
    "gemma2-Q8_0": "gemma2",
    "gemma3-Q8_0": "gemma3_text",
    "granite-Q8_0": "granite",
    "olmo-Q8_0": "olmo",
    "olmo2-Q8_0": "olmo2",
    "olmo3-Q8_0": "olmo3",
    "lfm2-Q8_0": "lfm2",
    "lfm3-Q8_0": "lfm3",
    "bailingmoe3-Q8_0": "bailing_hybrid",
    "qwen3vl-Q8_0": "qwen3_vl_text",
    "gemma4-e2b-Q8_0": "gemma4_text",
    "muse-glimmer-Q8_0": "muse_glimmer_text",
    "laguna-Q8_0": "laguna",
    "cohere2moe-Q8_0": "cohere2_moe",
    "afmoe-Q8_0": "afmoe",
    "hy_v3-Q8_0": "hy_v3",
    "qwen2-57b-Q8_0": "qwen2_moe",
    "deepseek-v3.2-Q8_0": "deepseek_v32",
    "dots.llm1-Q8_0": "dots1",
    "olmoe-Q8_0": "olmoe",
    "glm-4.7-Q8_0": "glm4_moe",
    "glm-4.7-flash-Q8_0": "glm4_moe_lite",
    "glm-5.2-Q8_0": "glm_moe_dsa",
    "deepseek-v2-lite-Q8_0": "deepseek_v2",
    "minimax-m2-Q8_0": "minimax_m2",
    "hunyuan-a13b-Q8_0": "hunyuan_v1_moe",
    "llama4-scout-Q8_0": "llama4_text",
    "nemotron-3-super-Q8_0": "nemotron_h",
    "qwen3-vl-moe-Q8_0": "qwen3_vl_moe_text",
    "qwen3.5-Q8_0": "qwen3_5_text",
    "qwen3.6-moe-Q8_0": "qwen3_5_moe_text",
    "qwen3-next-Q8_0": "qwen3_next",
    "gemma4-26b-Q8_0": "gemma4_text",
    "gemma4-12b-Q8_0": "gemma4_unified_text",
    "phi4-mini-Q8_0": "phi3",
    "glm4-0414-Q8_0": "glm4",
}
"""The model type of each file."""


def known_weight(name: str, shape: tuple[int, ...]) -> NDArray[np.float32]:
    """The weights of a parameter; numpy promises to draw these numbers for ever."""
    noise = np.random.RandomState(zlib.crc32(name.encode())).standard_normal(shape)
    return (noise / shape[-1] ** 0.5 if len(shape) > 1 else 1 + noise / 10).astype(np.float32)


def known_table(shape: torch.Size) -> torch.Tensor:
    """Experts that tokens are sent to."""
    return torch.arange(shape.numel()).view(shape) % 2
