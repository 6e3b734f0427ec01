"""Models that are wide enough to reach a GPU's limits."""

import torch

from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.bench.cpu.decode import resident_pool
from tests.changed_models import make

GEMMA = {"num_hidden_layers": 2, "layer_types": ["sliding_attention", "full_attention"]}
HEADS = {"head_dim": 128, "global_head_dim": 512, "num_attention_heads": 2, "num_key_value_heads": 1}
LATENT = {"kv_lora_rank": 512, "qk_rope_head_dim": 64, "num_hidden_layers": 2}
MAMBA = {"num_hidden_layers": 1, "layer_types": ["mamba"], "mamba_expand": 48, "mamba_d_head": 384}
WIDE_LAYERS = {
    "float32 router": ("qwen3_moe", {"hidden_size": 1444, "head_dim": 16}, torch.float32),
    "large heads": ("gemma4_text", GEMMA | HEADS | {"hidden_size": 2816}, torch.bfloat16),
    "published latents": ("glm4_moe_lite", LATENT, torch.bfloat16),
    "spilled rows": ("gemma4_text", GEMMA | {"hidden_size": 8192}, torch.bfloat16),
    "spilled recurrence": ("granitemoehybrid", MAMBA | {"mamba_d_state": 128}, torch.bfloat16),
}
"""Tiny models whose layers take compact forms in 32 KiB."""


def wide_model(name, directory):
    family, sizes, dtype = WIDE_LAYERS[name]
    checkpoint = make(directory, family, sizes)
    model = load_model(checkpoint, dtype, "lean")
    return model.native, resident_pool(model, checkpoint)
