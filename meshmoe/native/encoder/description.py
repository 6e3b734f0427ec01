"""What a stack of encoder layers computes, and the same as structs for the C library."""

from __future__ import annotations

from collections.abc import Sequence
from ctypes import Structure, addressof, c_int32, c_void_p
from dataclasses import dataclass
from enum import IntEnum
from math import inf
from typing import NamedTuple

import torch
from torch import Tensor

from meshmoe.native.key_factors import key_factors
from meshmoe.native.library import Activation, ExpertTable, Kind, LayerTable, ModelTable, Norm, QkNorm
from meshmoe.native.matrix import PANEL, Matrix

_HEAD_DIM_MAX = 256
_UNLIMITED_WINDOW = 1 << 24
_NO_BOUNDS = (-inf, inf, -inf, inf)


class Ungated(IntEnum):
    """The activations that have no gate."""

    GELU = -2
    """The tanh approximation."""
    ERF_GELU = -3
    TANH = -4


GATED_ACTIVATIONS = {"silu": Activation.SILU, "swish": Activation.SILU, "gelu_pytorch_tanh": Activation.GELU}
UNGATED_ACTIVATIONS = {"gelu": Ungated.ERF_GELU, "gelu_new": Ungated.GELU, "gelu_pytorch_tanh": Ungated.GELU}
"""The activations that an encoder can have, by their names in transformers."""


class NormWeights(NamedTuple):
    """The factors of a norm, and its bias if it has one."""

    weight: Tensor
    bias: Tensor | None = None


class Linear(NamedTuple):
    """A linear layer. ``bounds`` are the lowest and the highest input, and then output, if it clamps them."""

    matrix: Matrix
    bounds: tuple[float, ...] = _NO_BOUNDS


@dataclass(frozen=True, kw_only=True)
class EncoderLayer:
    """Attention and an MLP, each of which reads a norm of the hidden state and adds to that state.

    Attributes:
        gate: None if the MLP has no gate.
        q_norm: With ``k_norm``, the weights of an RMSNorm of each head before RoPE.
        attention_out_norm: With ``mlp_out_norm``, the weights of an RMSNorm of a sublayer's output.
        reach: The distance of the farthest position that a row attends to; None for no limit.
        rotary: Which of two RoPE tables it uses.
    """

    attention_norm: NormWeights
    q: Linear
    k: Linear
    v: Linear
    o: Linear
    mlp_norm: NormWeights
    up: Linear
    down: Linear
    gate: Linear | None = None
    q_norm: Tensor | None = None
    k_norm: Tensor | None = None
    attention_out_norm: Tensor | None = None
    mlp_out_norm: Tensor | None = None
    reach: int | None = None
    rotary: int = 0

    @property
    def linears(self) -> tuple[Linear | None, ...]:
        """Its linear layers, in the order of the C library's bounds."""
        return self.q, self.k, self.v, self.o, self.gate, self.up, self.down


@dataclass(frozen=True, kw_only=True)
class EncoderDescription:
    """Layers of equal shapes, and their common settings.

    Attributes:
        scale: The factor of attention's scores.
        rotates: Whether RoPE is applied to whole heads, pairing dimension ``i`` with ``i + head_dim / 2``.
        bidirectional: Whether rows attend to later ones too.
        norms_in_place: Whether a norm's result replaces the hidden state, as in BERT.
        values_normed: Whether each head's values pass through an RMSNorm without weights.
        final_norm: Follows the last layer.
    """

    layers: Sequence[EncoderLayer]
    head_dim: int
    scale: float
    activation: Activation | Ungated
    norm: Norm
    eps: float
    rotates: bool = True
    bidirectional: bool = True
    norms_in_place: bool = False
    values_normed: bool = False
    final_norm: NormWeights | None = None


def suits_kernels(hidden: int, heads: int, head_dim: int) -> bool:
    """Return whether an encoder may have these sizes."""
    return hidden % PANEL == 0 and heads * head_dim % PANEL == 0 and head_dim % 4 == 0 and head_dim <= _HEAD_DIM_MAX


class EncoderTable(Structure):
    """The C struct ``Encoder``."""

    _fields_ = (("model", c_void_p), ("bounds", c_void_p), ("bidirectional", c_int32), ("norms_in_place", c_int32))


class EncoderBatchTable(Structure):
    """The C struct ``EncoderBatch``: the rows of whole sequences."""

    _fields_ = (
        *((name, c_void_p) for name in ("x", "lengths")),
        ("rotations", c_void_p * 2),
        *((name, c_int32) for name in ("sequences", "rows")),
    )


class EncoderTables:
    """An encoder's structs. It keeps alive all that they point to.

    Attributes:
        layers: The array of ``Layer``.
        model: The ``Model``.
        encoder: The ``Encoder``.
        matrices: The matrices of all layers.
    """

    def __init__(self, description: EncoderDescription) -> None:
        self._description = description
        self._vectors = list[Tensor]()
        first = description.layers[0]
        self._qk_norm = QkNorm.NONE if first.q_norm is None else QkNorm.HEAD
        self.layers = (LayerTable * len(description.layers))(*map(self._layer_table, description.layers))
        self.model = ModelTable(
            layers=addressof(self.layers),
            layer_count=len(self.layers),
            hidden=first.q.matrix.inputs,
            top_k=1,
            kv_dtype=Kind.F32 if first.q.matrix.table.kind == Kind.F32 else Kind.F16,
            norm_kind=description.norm,
            qk_norm=self._qk_norm,
            activation=description.activation,
            norm_eps=description.eps,
            qk_norm_eps=description.eps,
            attention_scale=description.scale,
        )
        if description.final_norm is not None:
            self.model.norm = self._address(description.final_norm.weight)
            self.model.norm_bias = self._address(description.final_norm.bias)
        linears = [linear for layer in description.layers for linear in layer.linears]
        bounds = [_NO_BOUNDS if linear is None else linear.bounds for linear in linears]
        self.matrices = [linear.matrix for linear in linears if linear is not None]
        self.encoder = EncoderTable(
            model=addressof(self.model),
            bounds=None if set(bounds) == {_NO_BOUNDS} else self._address(torch.tensor(bounds)),
            bidirectional=description.bidirectional,
            norms_in_place=description.norms_in_place,
        )

    def _layer_table(self, layer: EncoderLayer) -> LayerTable:
        description = self._description
        head_dim = description.head_dim
        mlp = ExpertTable(up=layer.up.matrix.table, down=layer.down.matrix.table)
        if layer.gate is not None:
            mlp.gate = layer.gate.matrix.table
        table = LayerTable(
            in_norm=self._address(layer.attention_norm.weight),
            in_norm_bias=self._address(layer.attention_norm.bias),
            post_norm=self._address(layer.mlp_norm.weight),
            post_norm_bias=self._address(layer.mlp_norm.bias),
            q_norm=self._address(layer.q_norm),
            k_norm=self._address(layer.k_norm),
            mixer_out_norm=self._address(layer.attention_out_norm),
            out_norm=self._address(layer.mlp_out_norm),
            q=layer.q.matrix.table,
            k=layer.k.matrix.table,
            v=layer.v.matrix.table,
            o=layer.o.matrix.table,
            dense=mlp,
            moe=-1,
            heads=layer.q.matrix.outputs // head_dim,
            kv_heads=layer.k.matrix.outputs // head_dim,
            head_dim=head_dim,
            value_dim=head_dim,
            rotary_dim=head_dim if description.rotates else 0,
            rotary=layer.rotary,
            values_normed=description.values_normed,
        )
        if layer.reach is not None:
            table.window = layer.reach + 1
        elif description.bidirectional:
            table.window = _UNLIMITED_WINDOW
        if (factors := key_factors(table, self._qk_norm)) is not None:
            table.key_factors = self._address(torch.from_numpy(factors))
        return table

    def _address(self, vector: Tensor | None) -> int | None:
        if vector is None:
            return None
        self._vectors.append(vector.detach().float().contiguous().clone())
        return self._vectors[-1].data_ptr()


class EncoderBatch:
    """The rows of whole sequences, one sequence after the other.

    Attributes:
        x: float32 ``[rows, hidden]``. The layers change it in place.
        lengths: The rows of each sequence.
        table: The struct for the C library.
    """

    def __init__(self, x: Tensor, lengths: Sequence[int], rotations: Sequence[Tensor] = ()) -> None:
        """``rotations`` has float32 ``[rows, 2, head dim]`` cosines and sines for each RoPE table of the layers."""
        assert x.dtype == torch.float32
        assert len(x) == sum(lengths)
        assert all(len(one) == len(x) for one in rotations)
        self.x = x.contiguous()
        self.lengths = lengths
        self._lengths = torch.tensor(lengths, dtype=torch.int32)
        self._rotations = [one.contiguous() for one in rotations]
        self.table = EncoderBatchTable(
            x=self.x.data_ptr(), lengths=self._lengths.data_ptr(), sequences=len(lengths), rows=len(x)
        )
        for index, one in enumerate(self._rotations):
            self.table.rotations[index] = one.data_ptr()
