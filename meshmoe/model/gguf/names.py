"""Map GGUF tensors to transformers parameters, and undo the changes that llama.cpp's converter made to them."""

from __future__ import annotations

__lazy_modules__ = ["gguf", "meshmoe.model.architecture"]

import functools
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any

import gguf
import torch
from torch import Tensor

from meshmoe.core.errors import CheckpointError
from meshmoe.model.architecture import Architecture
from meshmoe.model.gguf import dense, inkling
from meshmoe.model.gguf.families import EXPERT_PARTS, FAMILIES
from meshmoe.model.gguf.matrices import ACTIVATION_SCALES
from meshmoe.native.elementary import log
from meshmoe.native.matrix import GGUF_BLOCKS, StoredMatrix

_BLOCK = re.compile(r"blk\.(\d+)\.")

_HYPER = ("fn", "base", "scale")

_OTHER_NAMES = {
    "e_score_correction_bias": "exp_probs_b.bias",
    "feed_forward.expert_bias": "exp_probs_b.bias",
    "mlp.expert_bias": "exp_probs_b.bias",
    "embed_tokens_per_layer.weight": "per_layer_token_embd.weight",
    "block_sparse_moe.router.weight": "ffn_gate_inp.weight",
    "dt_bias": "ssm_dt.bias",
    "router.scale": "ffn_gate_inp.scale",
    "router.per_expert_scale": "ffn_down_exps.scale",
    "tid2eid": "ffn_gate_tid2eid.weight",
    "self_attn.sinks": "attn_sinks.weight",
    "q_a_norm.weight": "attn_q_a_norm.weight",
    "self_attn.kv_proj.weight": "attn_kv.weight",
    "self_attn.kv_norm.weight": "attn_kv_a_norm.weight",
    "o_a_proj.weight": "attn_output_a.weight",
    "o_b_proj.weight": "attn_output_b.weight",
    "indexer.q_b_proj.weight": "indexer.attn_q_b.weight",
    "scorer.weights_proj.weight": "indexer.proj.weight",
    **{f"indexer.{name}.weight": f"indexer.{name}.weight" for name in ("q_proj", "k_proj", "q_norm", "k_norm")},
    "index_kpool_compress_ape": "indexer_compressor_ape.weight",
    "index_kpool_compress_gate": "indexer_compressor_gate.weight",
    **{
        f"compressor.{module}{ours}": f"{theirs}_compressor_{name}.weight"
        for module, theirs in (("indexer.", "indexer"), ("", "attn"))
        for ours, name in (
            ("position_bias", "ape"),
            ("kv_proj.weight", "kv"),
            ("gate_proj.weight", "gate"),
            ("kv_norm.weight", "norm"),
        )
    },
    **{f"{part}_hc.{name}": f"hc_{part}_{name}.weight" for part in ("attn", "ffn") for name in _HYPER},
    **{f"hc_head.hc_{name}": f"output_hc_{name}.weight" for name in _HYPER},
    **{
        f"{module}.{ours}.weight": f"{theirs}_{name}.weight"
        for module, theirs in (
            ("attn_hyper_connection", "hc_attn"),
            ("mlp_hyper_connection", "hc_ffn"),
            ("hyper_connection_mixer", "output_hc"),
        )
        for ours, name in (
            ("hc_norm", "norm"),
            ("input_mix_weight_down", "down"),
            ("input_mix_weight_up", "up"),
            ("block_inject_weight", "inject"),
        )
    },
    **{f"ple.{name}.weight": f"ple_{name}.weight" for name in ("norm_key", "norm_query", "norm_conv", "conv1d")},
    **{f"ple.{name}_proj.weight": f"ple_{name}.weight" for name in ("key", "value")},
    **{f"indexer.{name}_layernorm.weight": f"indexer.{name}_norm.weight" for name in "qk"},
}
"""GGUF tensor names, by the end of the parameter's name, for parameters that the gguf library cannot map."""

_OWN_NAMES: dict[str, dict[str, tuple[str, ...]]] = {
    "lfm3": {
        "embedding_norm.weight": ("output_norm.weight",),
        "post_operator_norm.weight": ("post_attention_norm.weight",),
        "post_ffn_norm.weight": ("post_ffw_norm.weight",),
        "g_proj.weight": ("attn_gate.weight",),
    },
    "bailing_hybrid": {"f_proj.weight": ("ssm_f_a.weight",), "g_proj.weight": ("ssm_g_a.weight", "attn_gate.weight")},
}
"""Like `_OTHER_NAMES`, for parameters that have other names in other families. The kind of layer decides among two."""

_SAME_NAMES = {"lfm3": ("lfm2",), "laguna": ("step35", "glm-dsa"), "muse-glimmer": ("gemma3", "afmoe")}
_MOST_NAMES = ("glm-dsa", "kimi-linear", "qwen35moe")
"""For architectures that the gguf library predates: older ones that, together, have all of their tensor names."""

_PARTED = {
    "self_attn.conv1d.weight": tuple(f"ssm_conv1d_{part}.weight" for part in "qkv"),
    "kv_b_proj.weight": ("attn_k_b.weight", "attn_v_b.weight"),
    "in_proj_qkvz.weight": ("attn_qkv.weight", "attn_gate.weight"),
    "shared_mlp.input_linear.weight": ("ffn_gate_shexp.weight", "ffn_up_shexp.weight"),
    "shared_experts.gate_up_proj.weight": ("ffn_gate_shexp.weight", "ffn_up_shexp.weight"),
    "mlp.gate_up_proj.weight": ("ffn_gate.weight", "ffn_up.weight"),
    "index_qk_proj.weight": ("indexer.q_proj.weight", "indexer.k_proj.weight"),
}
"""Parameters that may be stored in parts."""

_FUSED = {
    "attn_qkv": ("attn_q", "attn_k", "attn_v"),
    "attn_qkv_gate": ("attn_qkv", "attn_gate"),
    "ssm_beta_alpha": ("ssm_beta", "ssm_alpha"),
    **{f"hc_{part}_down_inject": (f"hc_{part}_down", f"hc_{part}_inject") for part in ("attn", "ffn")},
}
"""Tensors into which the converter may concatenate the rows of several others."""


def _interleaved_rows(config: Any, name: str) -> Tensor:
    """Row order for query and key projections, in which the converter interleaves the two halves of each head."""
    heads = config.num_attention_heads if "q_proj" in name else config.num_key_value_heads
    width = getattr(config, "head_dim", None) or config.hidden_size // config.num_attention_heads
    return torch.arange(heads * width).view(heads, width // 2, 2).transpose(1, 2).reshape(-1)


def _glm4_rows(config: Any, name: str) -> Tensor:
    """Row order for GLM-4's query and key projections: M-RoPE files separate the even and odd rotated rows."""
    heads = config.num_attention_heads if "q_proj" in name else config.num_key_value_heads
    rows = torch.arange(heads * config.head_dim).view(heads, -1)
    rotated = int(config.head_dim * config.rope_parameters["partial_rotary_factor"])
    pairs = rows[:, :rotated].reshape(heads, 2, -1).transpose(1, 2).flatten(1)
    return torch.cat([pairs, rows[:, rotated:]], 1).flatten()


def _values(config: Any, width: int) -> Tensor:
    """Row order for value heads. GGUF cycles through the groups, while transformers keeps each group together."""
    groups = config.linear_num_key_heads
    heads = config.linear_num_value_heads
    return torch.arange(heads * width).view(heads // groups, groups, width).transpose(0, 1).reshape(-1)


def _heads(config: Any, _name: str) -> Tensor:
    return _values(config, 1)


def _wide_heads(config: Any, _name: str) -> Tensor:
    return _values(config, config.linear_value_head_dim)


def _after_keys(config: Any, _name: str) -> Tensor:
    keys = 2 * config.linear_num_key_heads * config.linear_key_head_dim
    return torch.cat([torch.arange(keys), keys + _wide_heads(config, "")])


@dataclass(frozen=True)
class _Change:
    """How to undo a change that the converter made to a parameter.

    Attributes:
        rows: Returns, for each row of the parameter, its index in the stored tensor.
        columns: The same for columns.
        values: Undoes an elementwise change, or a transposition of a tensor that is never quantized.
    """

    rows: Callable[[Any, str], Tensor] | None = None
    columns: Callable[[Any, str], Tensor] | None = None
    values: Callable[[Tensor], Tensor] | None = None


def _rates(stored: Tensor) -> Tensor:
    return torch.from_numpy(log(-stored.numpy())).float()


def _minus_one(stored: Tensor) -> Tensor:
    return stored - 1


_INKLING = {
    r"static_weight$": _Change(values=lambda stored: stored.T.flip(0)),
    r"relative_position_bias\.proj$": _Change(values=torch.t),
}

_QWEN35 = {
    r"A_log$": _Change(rows=_heads, values=_rates),
    r"(dt_bias|in_proj_[ab]\.weight)$": _Change(rows=_heads),
    r"(conv1d|in_proj_qkv)\.weight$": _Change(rows=_after_keys),
    r"in_proj_z\.weight$": _Change(rows=_wide_heads),
    r"out_proj\.weight$": _Change(columns=_wide_heads),
    r"(?<!linear_attn\.)norm\.weight$": _Change(values=_minus_one),
}

_QWEN4 = {
    r"ple\.conv1d\.weight$": _Change(),
    r"(ple\.norm_\w+|[qk]_layernorm)\.weight$": _Change(values=_minus_one),
    **_QWEN35,
}

_CHANGES: dict[str, dict[str, _Change]] = {
    **{
        key: {r"[qk]_proj\.": _Change(rows=_interleaved_rows)}
        for key in ("mixtral", "llama", "ministral3", "smollm3", "granite", "olmo")
    },
    "qwen3_next": {
        r"A_log$": _Change(values=_rates),
        r"(?<!linear_attn\.)norm\.weight$": _Change(values=_minus_one),
    },
    "qwen3_5_moe_text": _QWEN35,
    "qwen3_5_text": _QWEN35,
    "qwen4_exp_text": _QWEN4,
    "qwen4_text": _QWEN4,
    **{key: {r"A_log$": _Change(values=_rates)} for key in ("nemotron_h", "kimi_linear", "glm5_next_text")},
    **{
        key: {r"norm\.weight$": _Change(values=_minus_one)}
        for key in ("step3p5", "minimax_m3_vl_text", "gemma", "gemma2", "gemma3_text")
    },
    **{key: {r"[qk]_proj\.": _Change(rows=_interleaved_rows)} for key in ("granitemoe", "granitemoeshared")},
    "muse_glimmer_text": {
        r"[qk]_proj\.": _Change(rows=_interleaved_rows),
        r"layernorm\.weight$": _Change(values=_minus_one),
    },
    "bailing_hybrid": {r"A_log$": _Change(values=lambda stored: _rates(-stored))},
    "granitemoehybrid": {r"[qk]_proj\.": _Change(rows=_interleaved_rows), r"A_log$": _Change(values=_rates)},
    **dict.fromkeys(inkling.MODEL_TYPES, _INKLING),
}
"""Keyed by ``model_type``, then by a pattern for the parameter's name. The first match applies."""


class GgufNames:
    """Finds the parameter that each tensor of a GGUF model belongs to, and undoes the converter's changes."""

    def __init__(self, architecture: Architecture) -> None:
        """Look up the names of all parameters."""
        self._family = architecture.family
        self._config = architecture.config
        self._shapes = architecture.parameters
        self._layers = int(self._config.num_hidden_layers)
        self._changes = _CHANGES.get(self._family, {})
        if getattr(self._config, dense.ROTARY_HALVES, False):
            self._changes = {r"[qk]_proj\.": _Change(rows=_glm4_rows)}
        if self._family in inkling.MODEL_TYPES:
            listed = inkling.inkling_parameters(self._config)
            self._parameters = {name: one for name, one in listed.items() if one.partition("/")[0] in self._shapes}
        else:
            self._parameters = _usual_parameters(architecture)
        if architecture.dense:
            return
        for experts in architecture.experts:
            for part, parameter in EXPERT_PARTS.items():
                own = parameter if parameter in experts.parameters else "up_proj"
                at = f"blk.{_layer_of(experts.name)}.{part}"
                self._parameters[f"{at}.weight"] = f"{experts.name}.{own}"
                self._parameters[f"{at}.bias"] = f"{experts.name}.{own}_bias"

    def resolve(self, name: str) -> str | None:
        """Return the parameter that a tensor belongs to, as ``parameter/part`` if it is stored in parts.

        Returns None for tensors of multi-token prediction layers, for those used only with images, for scales of
        activations, and for those that the converter derived from config.json, such as RoPE factors.

        Raises:
            CheckpointError: The model has no parameter for the tensor.
        """
        parameter = self._parameters.get(name)
        block = _BLOCK.match(name)
        skipped = name.startswith("rope_f") or name.endswith("exp_probs_b_vl.bias")  # the latter is for images
        skipped = skipped or name.endswith(ACTIVATION_SCALES) or self._is_unneeded(name, block)
        if parameter is None and not skipped and (block is None or int(block[1]) < self._layers):
            raise CheckpointError(
                f"the GGUF file has a tensor {name}, which {self._family} models do not use; try another file of "
                "the model"
            )
        return parameter

    def _is_unneeded(self, name: str, block: re.Match[str] | None) -> bool:
        """Return whether llama.cpp's file has a tensor of a layer for which transformers needs no parameter."""
        if block is None:
            return False
        part = name[block.end() :].partition(".")[0]
        if self._family == "muse_glimmer_text":  # they hold qk_scale_factor and ones
            return part in ("attn_q_norm", "attn_k_norm")
        # Gemma 4's checkpoints keep unused key and value weights in the layers that share a KV cache.
        first_sharing = self._layers - getattr(self._config, "num_kv_shared_layers", 0)
        return int(block[1]) >= first_sharing and part in ("attn_k", "attn_v", "attn_k_norm")

    def factors(self, names: Collection[str]) -> dict[str, str]:
        """Map the name of each weight that has a factor, as those in NVFP4 do, to the tensor with that factor."""
        scales = (name for name in names if name.endswith(".scale") and name not in self._parameters)
        found = {f"{name.removesuffix('.scale')}.weight": name for name in scales}
        return {weight: name for weight, name in found.items() if weight in names}

    def joint(self, name: str) -> list[str]:
        """Return the parameters whose rows a fused tensor holds, in order. Most tensors have none."""
        if name == "output.weight" and self._family in inkling.MODEL_TYPES:  # rows of padding follow
            return ["lm_head.weight"]
        stem, _, leaf = name.rpartition(".")
        block, _, own = stem.rpartition(".")
        if name in self._parameters:
            return []
        found = [self._parameters.get(f"{block}.{part}.{leaf}") for part in _FUSED.get(own, ())]
        return [one for one in found if one is not None]

    def restore(self, parameter: str, stored: Tensor) -> Tensor:
        """Convert an unquantized tensor to the shape, order and values that transformers expects."""
        change = self._change(parameter)
        if change.values is not None:
            stored = change.values(stored.float())
        stored = stored.reshape(self._shapes[parameter])
        if change.rows is not None:
            stored = stored[change.rows(self._config, parameter)]
        return stored if change.columns is None else stored[:, change.columns(self._config, parameter)]

    def restore_matrix(self, parameter: str, stored: StoredMatrix) -> StoredMatrix:
        """Convert a quantized matrix to the row and column order that transformers expects."""
        change = self._change(parameter)
        if change.rows is not None:
            stored = stored.rows(change.rows(self._config, parameter))
        if change.columns is None:
            return stored
        columns = change.columns(self._config, parameter)
        if stored.scheme not in GGUF_BLOCKS:  # without blocks the columns can move, and only blocks support `perm`
            return replace(stored, codes=stored.codes[:, columns].contiguous())
        return replace(stored, perm=torch.argsort(columns).int())

    def _change(self, parameter: str) -> _Change:
        return next((one for end, one in self._changes.items() if re.search(end, parameter)), _Change())


def _usual_parameters(architecture: Architecture) -> dict[str, str]:
    """Return parameters by tensor name, as the gguf library maps them."""
    families = dense.FAMILIES if architecture.dense else FAMILIES
    name = next(name for name, family in families.items() if architecture.family in family.model_types)
    by_name = {known: kind for kind, known in gguf.MODEL_ARCH_NAMES.items()}
    kinds = [by_name[one] for one in ((name,) if name in by_name else _SAME_NAMES.get(name, _MOST_NAMES))]
    names = [gguf.get_tensor_name_map(kind, int(architecture.config.num_hidden_layers)) for kind in kinds]
    parameters: dict[str, str] = {}

    def known(stem: str) -> str | None:
        stem = stem.replace("forget_gate.", "")
        stems = stem, stem.replace("model.", "backbone.", 1)
        return next((found for one in names for stem in stems if (found := one.get_name(stem))), None)

    for parameter in architecture.parameters:
        stem, _, leaf = parameter.rpartition(".")
        other = next((own for end, own in _OTHER_NAMES.items() if parameter.endswith(end)), None)
        block = f"blk.{_layer_of(parameter)}." if ".layers." in parameter else ""
        if own_names := _OWN_NAMES.get(architecture.family, {}).get(f"{stem.rpartition('.')[2]}.{leaf}"):
            parameters |= {f"{block}{own}": parameter for own in own_names}
        elif other is not None:
            parameters[f"{block}{other}"] = parameter
            if other == "exp_probs_b.bias":  # Hy3's has no suffix
                parameters[f"{block}exp_probs_b"] = parameter
        elif leaf in ("weight", "bias"):
            parameters[f"{known(stem)}.{leaf}"] = parameter
        else:
            parameters |= {f"{known(parameter)}.weight": parameter, f"{known(parameter)}": parameter}
        if parameter.endswith(".ngram_embedding.weight"):
            parameters["per_layer_token_embd.weight"] = parameter
        # A dense model either stores gate and up in one tensor or has no fused parameter.
        if architecture.dense and parameter.endswith("gate_up_proj.weight"):
            continue
        for part in parts_of(parameter):
            parameters[f"blk.{_layer_of(parameter)}.{part}"] = f"{parameter}/{part}"
    return parameters


def parts_of(parameter: str) -> tuple[str, ...]:
    """Return the names of the tensors that a parameter may be split into, in order. Most parameters have none."""
    return next((parts for end, parts in _PARTED.items() if parameter.endswith(end)), ())


def joined(parameter: str, parts: Mapping[str, Tensor], config: Any) -> Tensor:
    """Assemble a parameter from its parts, which are given as matrices."""
    if parameter.endswith("ngram_embedding.weight"):
        return torch.cat(list(parts.values()))
    if parameter == inkling.MESSAGE_QUERIES:
        return _message_queries(parts, config)
    first, second, *more = (parts[name] for name in parts_of(parameter))
    if parameter.endswith(("input_linear.weight", "gate_up_proj.weight", "index_qk_proj.weight")):
        return torch.cat([first, second])
    if more:
        return torch.cat([first, second, *more])[:, None]
    if parameter.endswith("kv_b_proj.weight"):
        heads = config.num_attention_heads
        keys = first.view(heads, -1, first.shape[1]).transpose(1, 2)
        values = second.view(heads, -1, second.shape[1])
        return torch.cat([keys, values], 1).flatten(0, 1)
    groups = config.linear_num_key_heads
    wide = config.linear_num_key_heads * config.linear_key_head_dim
    cut = torch.split(first, [wide, wide, len(first) - 2 * wide])
    return torch.cat([part.reshape(groups, -1, first.shape[1]) for part in (*cut, second)], 1).flatten(0, 1)


def _message_queries(parts: Mapping[str, Tensor], config: Any) -> Tensor:
    """Return Inkling's queries as ``[looped layers, 4, hidden]``, for Q, K, V and the MLP. Raises `CheckpointError`."""
    layers = range(config.loop_layer_index_start, config.loop_layer_index_end)
    if parts.keys() == set(map(str, layers)):
        return torch.stack([parts[str(layer)] for layer in layers])
    if {name: len(part) for name, part in parts.items()} != dict.fromkeys(inkling.QUERY_PARTS, 2 * len(layers)):
        raise CheckpointError("queries of the model's loop are missing; download it again")
    outer, inner = (parts[name] for name in inkling.QUERY_PARTS)
    return torch.stack([outer[0::2], inner[0::2], inner[1::2], outer[1::2]], 1)


@functools.cache
def _layer_of(name: str) -> int:
    return int(next(part for part in name.split(".") if part.isdecimal()))
