"""Checkpoints as Apple's MLX has them (``mlx-community``), under the names of those that they were made from.

mlx-lm stacks a layer's experts, gate and up apart, and turns the weights of convolutions round. Other checkpoints have
a tensor for each expert, which is what `MlxFiles` makes of a stack: a place in the file for each.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path

from meshmoe.model.formats.tensors import TensorFiles, TensorPlace

_STACK = re.compile(r"(.+?)(?:\.experts)?\.switch_(?:mlp|glu)\.(\w+\.(?:weight|scales|biases|bias))\Z")
_STACK_OF_GPT_OSS = re.compile(r"(.+)\.experts\.((?:gate|up|down)_proj\.(?:weight|scales|biases|bias))\Z")


class MlxFiles(TensorFiles):
    """Safetensors files; those that were not made for MLX stay as they are.

    Attributes:
        turned: Whether convolutions lie as only MLX has them.
    """

    def __init__(self, directory: Path) -> None:
        """Open them; see `TensorFiles`."""
        super().__init__(directory)
        self.turned = any(_is_turned(key, place.spec.shape) for key, place in self._places.items())
        self._places = _as_elsewhere(self._places)
        self.tensors = {key: place.spec for key, place in self._places.items()}


def _is_turned(key: str, shape: tuple[int, ...]) -> bool:
    return key.endswith("conv1d.weight") and len(shape) == 3 and shape[2] == 1 < shape[1]


def _as_elsewhere(places: Mapping[str, TensorPlace]) -> dict[str, TensorPlace]:
    """Where the tensors lie, by the keys that they have in other checkpoints."""
    found: dict[str, TensorPlace] = {}
    packed = {key.partition(".experts.")[0] for key, place in places.items() if place.spec.dtype == "U32"}
    for key, place in places.items():
        shape = place.spec.shape
        if _is_turned(key, shape):
            found[key] = place._replace(spec=place.spec._replace(shape=(shape[0], 1, shape[1])))
            continue
        stack = _STACK.match(key)
        if stack is None and (other := _STACK_OF_GPT_OSS.match(key)) is not None and other[1] in packed:
            stack = other
        if stack is None:
            found[key] = place
            continue
        each = place.spec._replace(shape=shape[1:])
        for index in range(shape[0]):
            begin = place.begin + index * each.size_bytes
            found[f"{stack[1]}.experts.{index}.{stack[2]}"] = place._replace(begin=begin, spec=each)
    return found
