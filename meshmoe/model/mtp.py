"""Open a checkpoint's multi-token prediction (MTP) layer as a separate one-layer model, for speculative decoding.

Many checkpoints have such a layer after their last one. It is an ordinary layer that takes a token's final hidden state
and the next token's embedding, and predicts the token after that (DeepSeek-V3, arXiv 2412.19437, section 2.2). The
output does not depend on it, so it is not part of the model's digest and peers do not exchange it.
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
"""The vocabulary size of the one-layer model. It must have an embedding, but that is never used."""


class _Names(NamedTuple):
    """The names of the layer's tensors in a checkpoint.

    Attributes:
        layer: The prefix of the tensors that every layer has.
        joining: The matrix that projects an embedding and a hidden state to one hidden state.
        embedding_norm: The norm applied to the embedding before that projection.
        hidden_norm: The norm applied to the hidden state before that projection.
        norm: The norm before the output head.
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
    """The weights of a multi-token prediction layer. ``H`` is the hidden size.

    Attributes:
        checkpoint: A one-layer model. Its embedding and output head are placeholders.
        joining: ``[H, 2 H]``. Its input is an embedding followed by a hidden state.
        embedding_norm: ``[H]``, in transformers' convention for the family's norms.
        hidden_norm: ``[H]``, likewise.
    """

    checkpoint: Checkpoint
    joining: StoredMatrix
    embedding_norm: Tensor
    hidden_norm: Tensor


def open_mtp(checkpoint: Checkpoint) -> MtpLayer | None:
    """Open a checkpoint's MTP layer. Returns None if it has none.

    Raises:
        CheckpointError: The layer is incomplete or stored in an unsupported format.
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
        raise CheckpointError(f"{checkpoint.origin}: {key} is stored in {spec.dtype}, which is not supported for it")
    outputs, inputs = spec.shape
    return StoredMatrix(Scheme(spec.dtype), outputs, inputs, stored.reshape(outputs, -1))


def _config(config: Any) -> Any:
    """Derive the configuration of a model with one layer, which has full attention and experts."""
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
