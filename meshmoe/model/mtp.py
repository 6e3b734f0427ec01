"""The layer that predicts a token further (multi-token prediction, MTP), opened as a small model of its own.

Many checkpoints have one behind their last layer: an ordinary layer that reads a token's last hidden state beside the
embedding of the next token, and tells the one after that (DeepSeek-V3, arXiv 2412.19437, section 2.2). No text depends
on it, so it is no part of the model's digests, and peers do not send it to each other.
"""

from __future__ import annotations

import copy
from typing import Any, NamedTuple

from torch import Tensor

from meshmoe.core.errors import CheckpointError
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.formats.quantization import WEIGHT, is_plain
from meshmoe.model.gguf.families import EMBEDDING
from meshmoe.native.matrix import Scheme, StoredMatrix, plain_matrix

_ROWS = 16
"""Rows of the embedding that the layer's own model must have; nobody uses it."""


class _Names(NamedTuple):
    """The names of the layer's tensors in a checkpoint.

    Attributes:
        layer: Before the names that every layer has.
        joining: Makes one hidden state of a token's embedding and the last hidden state.
        embedding_norm: Of the embedding, before that.
        hidden_norm: Of the hidden state.
        norm: Before the head.
    """

    layer: str
    joining: str
    embedding_norm: str
    hidden_norm: str
    norm: str


_QWEN = ("fc", "pre_fc_norm_embedding", "pre_fc_norm_hidden", "norm")
_DEEPSEEK = ("eh_proj", "enorm", "hnorm", "shared_head.norm")
_GGUF = ("nextn.eh_proj", "nextn.enorm", "nextn.hnorm", "nextn.shared_head_norm")


class MtpLayer(NamedTuple):
    """See the module.

    Attributes:
        checkpoint: A model of one layer; its embedding and its head are of no use.
        joining: ``[H, 2 H]``, for an embedding followed by a hidden state.
        embedding_norm: ``[H]``, as transformers has norms of the family.
        hidden_norm: The same.
    """

    checkpoint: Checkpoint
    joining: StoredMatrix
    embedding_norm: Tensor
    hidden_norm: Tensor


def open_mtp(checkpoint: Checkpoint) -> MtpLayer | None:
    """Open a checkpoint's layer; None if it has none.

    Raises:
        CheckpointError: It is incomplete, or stored in a way that is not read.
    """
    tensors, number = checkpoint.tensors, checkpoint.config.num_hidden_layers
    known = [("mtp.layers.0.", "mtp.", _QWEN), ("model.mtp.layers.0.", "model.mtp.", _QWEN)]
    known += [(at, at, _DEEPSEEK) for at in (f"model.layers.{number}.", f"model.language_model.layers.{number}.")]
    known.append((f"blk.{number}.", f"blk.{number}.", _GGUF))
    found = (_Names(layer, *(f"{rest}{name}.weight" for name in names)) for layer, rest, names in known)
    names = next((names for names in found if names.joining in tensors), None)
    if names is None:
        return None
    if missing := [key for key in names[1:] if key not in tensors]:
        raise CheckpointError(f"{checkpoint.origin}: tensor {missing[0]} is missing")
    gguf = checkpoint.layout.gguf
    layer, norm, *tables = (
        ("model.layers.0.", "model.norm.weight", "model.embed_tokens.weight", "lm_head.weight")
        if gguf is None
        else ("blk.0.", "output_norm.weight", EMBEDDING, "output.weight")
    )
    own = [key for key in tensors if key.startswith(names.layer) and key not in names and ".nextn." not in key]
    keys = {layer + key.removeprefix(names.layer): key for key in own} | {norm: names.norm}
    embedding = next(one for one in checkpoint.layout.trunk_weights if one.parameter == "model.embed_tokens.weight")
    small = checkpoint.excerpt(_config(checkpoint.config), keys, dict.fromkeys(tables, embedding.parts[WEIGHT]))
    norms = [checkpoint.read_trunk_tensor(key) for key in (names.embedding_norm, names.hidden_norm)]
    if gguf is not None:
        norms = [gguf.restore("model.norm.weight", stored) for stored in norms]
    return MtpLayer(small, _matrix(checkpoint, names.joining), *norms)


def _matrix(checkpoint: Checkpoint, key: str) -> StoredMatrix:
    spec, stored = checkpoint.tensors[key], checkpoint.read_trunk_tensor(key)
    if is_plain(spec):
        return plain_matrix(stored)
    if checkpoint.layout.gguf is None:
        raise CheckpointError(f"{checkpoint.origin}: {key} is stored in {spec.dtype}, which is not read there")
    outputs, inputs = spec.shape
    return StoredMatrix(Scheme(spec.dtype), outputs, inputs, stored.reshape(outputs, -1))


def _config(config: Any) -> Any:
    """The configuration of a model that has this one layer, with attention and experts."""
    small = copy.deepcopy(config)
    changes = {
        "num_hidden_layers": 1,
        "layer_types": ["full_attention"],
        "mlp_layer_types": ["sparse"],
        "first_k_dense_replace": 0,
        "mlp_only_layers": [],
        "vocab_size": _ROWS,
        "tie_word_embeddings": False,
        "pad_token_id": None,
    }
    for name, value in changes.items():
        if getattr(small, name, None) is not None:
            setattr(small, name, value)
    return small
