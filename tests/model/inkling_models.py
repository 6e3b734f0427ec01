"""Small Inkling 2 models in which every weight and setting matters."""

from __future__ import annotations

import torch
from transformers import AutoConfig, AutoModelForCausalLM

from meshmoe.lab.models.tiny import byte_tokenizer, randomize
from meshmoe.model.architecture import quiet_transformers

LOOP = range(2, 6)

_SIZES = {
    "vocab_size": 320,
    "unpadded_vocab_size": 300,
    "hidden_size": 64,
    "num_hidden_layers": 8,
    "n_layers_per_attn_res_block": 2,
    "layer_types": ["hybrid_sliding", "hybrid"] * 4,
    "num_attention_heads": 6,
    "num_key_value_heads": 2,
    "head_dim": 32,
    "swa_num_attention_heads": 4,
    "swa_num_key_value_heads": 1,
    "swa_head_dim": 16,
    "sliding_window_size": 20,
    "d_rel": 8,
    "rel_extent": 27,
    "log_scaling_n_floor": 40,
    "log_scaling_alpha": 0.3,
    "qk_l2_clip_threshold": 4.0,
    "rel_l2_clip_threshold": 2.0,
    "moe_intermediate_size": 64,
    "n_routed_experts": 8,
    "num_experts_per_tok": 2,
    "route_scale": 3.0,
    "mlp_gate_softcap": 0.8,
    "mlp_up_softcap": 1.5,
    "final_logit_softcapping": 5.0,
    "eos_token_id": 2,
    "max_position_embeddings": 512,
}
_LOOP = {"loop_layer_index_start": LOOP.start, "loop_layer_index_end": LOOP.stop, "loop_gate_rank": 24}


def inkling_model(*, looped=True, **changes):
    """Return a transformers model with random norms, queries and scales, which `randomize` leaves nearly neutral."""
    kind = "inkling2_loop_text" if looped else "inkling2_text"
    config = AutoConfig.for_model(kind, **{**_SIZES, **(_LOOP if looped else {}), **changes})
    model = AutoModelForCausalLM.from_config(config).eval()
    randomize(model, 0)
    generator = torch.Generator().manual_seed(1)
    for name, tensor in model.state_dict().items():
        noise = torch.randn(tensor.shape, generator=generator)
        if name.endswith(("norm.weight", "norm.scale")):
            tensor.copy_(1 + noise / 4)
        elif name.endswith(".query"):
            tensor.copy_(noise)
        elif name.endswith((".proj", ".static_weight", "correction_bias")):
            tensor.copy_(noise / 4)
    return model


def save_inkling(model, directory):
    with quiet_transformers():
        model.save_pretrained(directory)
    byte_tokenizer().save_pretrained(directory)
    return directory
