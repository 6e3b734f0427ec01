"""Reads checkpoints converted for Apple's MLX (``mlx-community``) under the tensor names of the original model.

mlx-lm stacks the experts of a layer, transposes convolution weights, and renames some tensors. `MlxFiles` undoes all of
that without copying data: each expert of a stack becomes a tensor of its own at its place in the file.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path

from meshmoe.model.formats.tensors import TensorFiles, TensorPlace

_STACK = re.compile(r"(.+?)(?:\.experts)?\.switch_(?:mlp|glu)\.(\w+\.(?:weight|scales|biases|bias))\Z")
_STACK_OF_GPT_OSS = re.compile(r"(.+)\.experts\.((?:gate|up|down)_proj\.(?:weight|scales|biases|bias))\Z")

_STACK_NAMES = {"fc1": "up_proj", "fc2": "down_proj"}
"""Nemotron's expert matrices."""

_LFM2_NAMES = {"gate_proj": "w1", "down_proj": "w2", "up_proj": "w3"}
_LFM2_MATRIX = re.compile(r"(?<=\.feed_forward\.)(?:gate|down|up)_proj(?=\.)")
_KIMI_CONV = re.compile(r"(?<=\.self_attn\.[qkv]_conv)\.conv(?=\.weight\Z)")

LATENT_HALF = re.compile(r"(.+)\.(embed_q|unembed_out)\.(?:weight|scales|biases)\Z")
"""Matches the tensors into which mlx-lm splits ``kv_b_proj`` of multi-head latent attention."""

LATENT_PARTS = {"embed_q": "attn_k_b.weight", "unembed_out": "attn_v_b.weight"}
"""GGUF's names for the same two halves, which it lays out in the same way."""


class MlxFiles(TensorFiles):
    """Safetensors files with MLX's changes undone. Other checkpoints are unaffected.

    Attributes:
        turned: Whether convolution weights are transposed, which only MLX does.
    """

    def __init__(self, directory: Path) -> None:
        """Open the files. Raises as `TensorFiles`."""
        super().__init__(directory)
        self.places = _renamed(self.places)
        self.turned = any(_is_turned(key, place.spec.shape) for key, place in self.places.items())
        self.places = _as_elsewhere(self.places)


def _renamed(places: Mapping[str, TensorPlace]) -> dict[str, TensorPlace]:
    """Undo the renamings that are specific to LFM2 and Kimi Linear, each recognized by its convolutions."""
    keys = list(places)
    if any(key.endswith(".conv.conv.weight") for key in keys):
        keys = [_LFM2_MATRIX.sub(lambda match: _LFM2_NAMES[match[0]], key) for key in keys]
    if any(map(_KIMI_CONV.search, keys)):
        keys = [_KIMI_CONV.sub("1d", key).replace(".mlp.e_score_", ".mlp.gate.e_score_") for key in keys]
    return dict(zip(keys, places.values(), strict=True))


def _is_turned(key: str, shape: tuple[int, ...]) -> bool:
    return key.endswith(("conv1d.weight", ".conv.conv.weight")) and len(shape) == 3 and shape[2] == 1 < shape[1]


def _as_elsewhere(places: Mapping[str, TensorPlace]) -> dict[str, TensorPlace]:
    """Return the tensors' places by the keys and in the shapes that other checkpoints have."""
    found: dict[str, TensorPlace] = {}
    packed = {key.partition(".experts.")[0] for key, place in places.items() if place.spec.dtype == "U32"}
    for key, place in places.items():
        shape = place.spec.shape
        if _is_turned(key, shape):
            found[key] = place._replace(spec=place.spec._replace(shape=(shape[0], 1, shape[1])))
            continue
        if LATENT_HALF.match(key) and len(shape) == 3:  # the matrices of all heads, one below the other
            found[key] = place._replace(spec=place.spec._replace(shape=(shape[0] * shape[1], shape[2])))
            continue
        stack = _STACK.match(key)
        if stack is None and (other := _STACK_OF_GPT_OSS.match(key)) is not None and other[1] in packed:
            stack = other
        if stack is None:
            found[key] = place
            continue
        each = place.spec._replace(shape=shape[1:])
        matrix, _, part = stack[2].partition(".")
        name = f"{_STACK_NAMES.get(matrix, matrix)}.{part}"
        for index in range(shape[0]):
            begin = place.begin + index * each.size_bytes
            found[f"{stack[1]}.experts.{index}.{name}"] = place._replace(begin=begin, spec=each)
    return found
