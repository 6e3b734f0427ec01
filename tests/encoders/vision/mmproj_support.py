"""The vision encoder fixtures and their configurations."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import gguf
import numpy as np

from meshmoe.model.store.encoder_unit import ENCODER_KEY
from tests.model.gguf.gguf_rewriting import rewrite_gguf
from tests.vision_models import FAMILIES

FIXTURES = Path(__file__).parents[2] / "model" / "tower_fixtures"
KNOWN = ("qwen3_vl_moe", "qwen3_5_moe", "gemma4", "mistral3")


def config_of(family: str) -> tuple[Any, Any]:
    """A tiny model's, and its processor."""
    config, processor = FAMILIES[family]()
    config.vision_config.position_embedding_size = 64
    if family == "mistral3":  # the converter takes the projector's second part for a layer's
        config.vision_config.num_hidden_layers = 3
    return config, processor


SMOLVLM, MMPROJ = FIXTURES / "smolvlm" / "smolvlm-F16.gguf", FIXTURES / "smolvlm" / "mmproj-F16.gguf"


def write_glm_mmproj(model: Any, path: Path, kind: str = "glm5v", limit_key: str = "swiglu_clamp") -> Path:
    """Write GLM-5.3-Flash's encoder as llama.cpp's converters do, with the tensor names of their ``gguf`` package."""
    config = model.config.vision_config
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.MMPROJ, config.depth)
    tensors = {}
    for key, tensor in model.state_dict().items():
        if key.endswith("patch_embed.proj.weight"):
            frames = (np.ascontiguousarray(frame) for frame in tensor.unbind(2))
            tensors |= dict(zip(("v.patch_embd.weight", "v.patch_embd.weight.1"), frames, strict=True))
        elif ENCODER_KEY.search(key):
            tensors[names.get_name(key.removeprefix("model."), (".weight", ".bias"))] = tensor.numpy()
    vision = {
        "embedding_length": config.hidden_size,
        "projection_dim": config.out_hidden_size,
        "block_count": config.depth,
        "attention.head_count": config.num_heads,
        "patch_size": config.patch_size,
        "image_mean": [0.48145466, 0.4578275, 0.40821073],
        "image_std": [0.26862954, 0.26130258, 0.27577711],
        limit_key: config.swiglu_limit,
    }
    metadata = {"general.architecture": "clip", "clip.projector_type": kind}
    return rewrite_gguf(path, metadata | {f"clip.vision.{key}": value for key, value in vision.items()}, tensors)
