"""The vision encoders that the C library computes: those of Qwen3-VL and its successors, and Gemma 4's.

Their layers are an `EncoderStack`. The patch embedding, the position tables and the projector run on the CPU, in an
order that gives the same bits on every machine. Each class follows the family's ``get_image_features`` in transformers.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from math import isqrt, sqrt
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from transformers.vision_utils import get_vision_interpolation_indices_and_weights, get_vision_position_ids

from meshmoe.native.elementary import cos_sin, power
from meshmoe.native.encoder.description import (
    GATED_ACTIVATIONS,
    UNGATED_ACTIVATIONS,
    EncoderBatch,
    EncoderDescription,
    EncoderLayer,
    Linear,
    NormWeights,
    Ungated,
    suits_kernels,
)
from meshmoe.native.encoder.gpu import GpuSource
from meshmoe.native.encoder.operations import activated, normalized, ordered_sum
from meshmoe.native.encoder.stack import EncoderStack
from meshmoe.native.library import Norm, ThreadPool
from meshmoe.native.matrix import FLOATS, Matrix, pack, plain_matrix

_QWENS = frozenset({"qwen3_vl", "qwen3_vl_moe", "qwen3_5", "qwen3_5_moe", "qwen4_exp"})
_QWEN_EPS = 1e-6


class _Weights:
    """Copies tensors out of their files, by their names below the model's ``model``, and adds up their size."""

    def __init__(self, tensors: Mapping[str, Tensor], threads: int) -> None:
        self._tensors = tensors
        self._threads = threads
        self.size_bytes = 0

    def stored(self, name: str) -> Tensor:
        """Return a tensor that may still be mapped from its file."""
        return self._tensors[name]

    def floats(self, name: str) -> Tensor:
        found = self._tensors[name].to(torch.float32, copy=True)
        self.size_bytes += found.nbytes
        return found

    def norm(self, name: str) -> NormWeights:
        has_bias = f"{name}.bias" in self._tensors
        return NormWeights(self.floats(f"{name}.weight"), self.floats(f"{name}.bias") if has_bias else None)

    def matrix(self, name: str, rows: slice | Tensor = slice(None)) -> Matrix:
        """Pack some or all rows of a linear layer. A convolution's kernel counts as one row for each output."""
        weight = self._tensors[f"{name}.weight"].flatten(1)[rows]
        bias = self._tensors.get(f"{name}.bias")
        stored = plain_matrix(weight if weight.dtype in FLOATS.values() else weight.float())
        packed = pack(stored, None if bias is None else bias[rows], threads=self._threads)
        self.size_bytes += packed.size_bytes
        return packed


class VisionSizes(NamedTuple):
    """The patches that make up one row of an encoder's output, and the floats of that row."""

    row_patches: int
    row_floats: int


class NativeVision(ABC):
    """A loaded vision encoder with its projector.

    Attributes:
        stack: Its layers.
        weight_bytes: The RAM that its weights take.
        sizes: What an image costs.
    """

    def __init__(
        self, description: EncoderDescription, weights: _Weights, gpus: GpuSource | None, side: int, row_floats: int
    ) -> None:
        """A square of patches with this ``side`` becomes one row of ``row_floats`` values."""
        self.stack = EncoderStack(description, gpus)
        self.weight_bytes = weights.size_bytes
        self.sizes = VisionSizes(side * side, row_floats)

    @abstractmethod
    def encode(self, inputs: Mapping[str, Tensor], threads: ThreadPool, check: Callable[[], None]) -> Tensor:
        """Return `PreparedImage.rows` for the processor's output for one image. For ``check``, see `EncoderStack`."""


def is_native(config: Any) -> bool:
    """Return whether the C library can compute the vision encoder of a model's configuration."""
    vision = config.vision_config
    if config.model_type in _QWENS:
        head_dim = vision.hidden_size // vision.num_heads
        return vision.hidden_act in UNGATED_ACTIVATIONS and suits_kernels(
            vision.hidden_size, vision.num_heads, head_dim
        )
    return (
        config.model_type == "gemma4"
        and vision.hidden_activation in GATED_ACTIVATIONS
        and suits_kernels(vision.hidden_size, vision.num_attention_heads, vision.head_dim)
    )


def load_native(config: Any, tensors: Mapping[str, Tensor], threads: int, gpus: GpuSource | None) -> NativeVision:
    """Load an encoder for which `is_native` holds. The tensors must be complete, and have the right shapes."""
    family = _QwenVision if config.model_type in _QWENS else _GemmaVision
    return family(config.vision_config, _Weights(tensors, threads), gpus)


def _axial_rotation(positions: Tensor, head_dim: int, theta: float) -> Tensor:
    """Return the RoPE table of ``[rows, 2]`` positions. Each half of a head has a quarter for each of the two axes."""
    exponents = np.arange(0, head_dim // 2, 2, dtype=np.float32) / np.float32(head_dim // 2)
    frequencies = np.reciprocal(power(np.float32(theta), exponents).astype(np.float32))
    angles = np.arange(int(positions.max()) + 1, dtype=np.float32)[:, None] * frequencies
    table = torch.from_numpy(np.stack(cos_sin(angles), axis=1).astype(np.float32))
    return torch.cat([table[positions[:, 0]], table[positions[:, 1]]] * 2, dim=2)


class _QwenMerger:
    """Turns each square of patches into one row for the text model."""

    def __init__(self, weights: _Weights, name: str) -> None:
        self._norm = weights.norm(f"{name}.norm")
        self._first = weights.matrix(f"{name}.linear_fc1")
        self._second = weights.matrix(f"{name}.linear_fc2")

    def __call__(self, x: Tensor, threads: ThreadPool) -> Tensor:
        # DeepStack's mergers normalize a whole square, and the last merger each patch.
        normed = normalized(x.view(-1, len(self._norm.weight)), Norm.LAYER, _QWEN_EPS, threads, self._norm)
        inner = self._first(normed.view(-1, self._first.inputs), threads.address)
        return self._second(activated(inner, Ungated.ERF_GELU, threads), threads.address)


class _QwenVision(NativeVision):
    def __init__(self, config: Any, weights: _Weights, gpus: GpuSource | None) -> None:
        self._config = config
        self._head_dim = config.hidden_size // config.num_heads
        self._patches = weights.matrix("visual.patch_embed.proj")
        self._positions = weights.floats("visual.pos_embed.weight")
        self._merger = _QwenMerger(weights, "visual.merger")
        has_deepstack = config.model_type.startswith("qwen3_vl")
        self._deepstack = {
            layer: _QwenMerger(weights, f"visual.deepstack_merger_list.{index}")
            for index, layer in enumerate(config.deepstack_visual_indexes if has_deepstack else ())
            if layer < config.depth
        }
        description = EncoderDescription(
            layers=[self._layer(weights, f"visual.blocks.{index}") for index in range(config.depth)],
            head_dim=self._head_dim,
            scale=1 / sqrt(self._head_dim),
            activation=UNGATED_ACTIVATIONS[config.hidden_act],
            norm=Norm.LAYER,
            eps=_QWEN_EPS,
        )
        row_floats = config.out_hidden_size * (1 + len(self._deepstack))
        super().__init__(description, weights, gpus, config.spatial_merge_size, row_floats)

    def _layer(self, weights: _Weights, name: str) -> EncoderLayer:
        n = self._config.hidden_size
        q, k, v = (Linear(weights.matrix(f"{name}.attn.qkv", slice(first, first + n))) for first in (0, n, 2 * n))
        return EncoderLayer(
            attention_norm=weights.norm(f"{name}.norm1"),
            q=q,
            k=k,
            v=v,
            o=Linear(weights.matrix(f"{name}.attn.proj")),
            mlp_norm=weights.norm(f"{name}.norm2"),
            up=Linear(weights.matrix(f"{name}.mlp.linear_fc1")),
            down=Linear(weights.matrix(f"{name}.mlp.linear_fc2")),
        )

    def encode(self, inputs: Mapping[str, Tensor], threads: ThreadPool, check: Callable[[], None]) -> Tensor:
        grid = inputs["image_grid_thw"]
        merge = self._config.spatial_merge_size
        x = self._patches(inputs["pixel_values"].float().view(-1, self._patches.inputs), threads.address)
        x += self._position_embeddings(grid)
        positions = get_vision_position_ids(grid, merge)
        rotation = _axial_rotation(positions, self._head_dim, self._config.rope_parameters["rope_theta"])
        batch = EncoderBatch(x, [len(x)], [rotation])
        features = []
        begin = 0
        for layer, merger in sorted(self._deepstack.items()):
            self.stack.run(batch, threads, check, range(begin, layer + 1))
            features.append(merger(batch.x, threads))
            begin = layer + 1
        self.stack.run(batch, threads, check, range(begin, self.stack.layer_count))
        return torch.cat([self._merger(batch.x, threads), *features], dim=1)

    def _position_embeddings(self, grid: Tensor) -> Tensor:
        """Interpolate the square table of learned positions bilinearly."""
        side = isqrt(len(self._positions))
        corners, shares = get_vision_interpolation_indices_and_weights(
            grid, side, mode="bilinear", align_corners=True, spatial_merge_size=self._config.spatial_merge_size
        )
        total = self._positions[corners[:, 0]].mul_(shares[:, :1])
        for corner in range(1, corners.shape[1]):
            total += self._positions[corners[:, corner]].mul_(shares[:, corner, None])
        return total


class _GemmaVision(NativeVision):
    def __init__(self, config: Any, weights: _Weights, gpus: GpuSource | None) -> None:
        self._config = config
        self._patches = weights.matrix("vision_tower.patch_embedder.input_proj")
        self._positions = weights.floats("vision_tower.patch_embedder.position_embedding_table")
        names = ("std_bias", "std_scale") if config.standardize else ()
        self._standardization = [weights.floats(f"vision_tower.{name}") for name in names]
        self._projection = weights.matrix("embed_vision.embedding_projection")
        layers = range(config.num_hidden_layers)
        description = EncoderDescription(
            layers=[self._layer(weights, f"vision_tower.encoder.layers.{index}") for index in layers],
            head_dim=config.head_dim,
            scale=1.0,
            activation=GATED_ACTIVATIONS[config.hidden_activation],
            norm=Norm.RMS,
            eps=config.rms_norm_eps,
            values_normed=True,
        )
        super().__init__(description, weights, gpus, config.pooling_kernel_size, self._projection.outputs)

    def _layer(self, weights: _Weights, name: str) -> EncoderLayer:
        config = self._config

        def linear(part: str, rows: slice | Tensor = slice(None)) -> Linear:
            matrix = weights.matrix(f"{name}.{part}_proj.linear", rows)
            if not config.use_clipped_linears:
                return Linear(matrix)
            limits = ("input_min", "input_max", "output_min", "output_max")
            return Linear(matrix, tuple(float(weights.stored(f"{name}.{part}_proj.{limit}")) for limit in limits))

        return EncoderLayer(
            attention_norm=weights.norm(f"{name}.input_layernorm"),
            q=linear("self_attn.q", self._rotated_order(config.num_attention_heads)),
            k=linear("self_attn.k", self._rotated_order(config.num_key_value_heads)),
            v=linear("self_attn.v"),
            o=linear("self_attn.o"),
            q_norm=weights.floats(f"{name}.self_attn.q_norm.weight")[self._rotated_order(1)],
            k_norm=weights.floats(f"{name}.self_attn.k_norm.weight")[self._rotated_order(1)],
            attention_out_norm=weights.floats(f"{name}.post_attention_layernorm.weight"),
            mlp_norm=weights.norm(f"{name}.pre_feedforward_layernorm"),
            gate=linear("mlp.gate"),
            up=linear("mlp.up"),
            down=linear("mlp.down"),
            mlp_out_norm=weights.floats(f"{name}.post_feedforward_layernorm.weight"),
        )

    def _rotated_order(self, heads: int) -> Tensor:
        """Gemma rotates each half of a head by one axis. Exchanging the middle quarters gives `_axial_rotation`."""
        return torch.arange(heads * self._config.head_dim).view(heads, 2, 2, -1).transpose(1, 2).flatten()

    def encode(self, inputs: Mapping[str, Tensor], threads: ThreadPool, check: Callable[[], None]) -> Tensor:
        config = self._config
        is_patch = (inputs["image_position_ids"][0] != -1).all(dim=1)  # the others are padding
        positions = inputs["image_position_ids"][0][is_patch]
        x = self._patches(2 * (inputs["pixel_values"][0][is_patch].float() - 0.5), threads.address)
        x += self._positions[0][positions[:, 0]] + self._positions[1][positions[:, 1]]
        rotation = _axial_rotation(positions, config.head_dim, config.rope_parameters["rope_theta"])
        batch = EncoderBatch(x, [len(x)], [rotation])
        self.stack.run(batch, threads, check)
        pooled = self._pooled(batch.x, positions)
        if self._standardization:
            bias, scale = self._standardization
            pooled = (pooled - bias) * scale
        normed = normalized(pooled, Norm.RMS, config.rms_norm_eps, threads)
        return self._projection(normed, threads.address).contiguous()

    def _pooled(self, x: Tensor, positions: Tensor) -> Tensor:
        """Average each square of patches, in reading order, and scale the result by the root of its size."""
        side = self._config.pooling_kernel_size
        across, down = (positions // side).unbind(1)
        order = torch.argsort(across + (across.max() + 1) * down, stable=True)
        total = ordered_sum(x[order.view(-1, side * side).T])
        return total.mul_(sqrt(x.shape[1]) / side**2)
