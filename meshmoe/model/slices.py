"""Dense models as models of experts that are all called: their feed-forward blocks are cut into slices.

``down(act(gate x) * up x)`` is a sum over the width between the projections. So a *slice* of that width (rows of gate
and up, columns of down) is an expert like any other; a token calls all of them, each with a weight of 1. The bias of
the sum is the first slice's.

The slices are made while weights are read: checkpoints stay as they were published. Where a slice ends is decided here,
from the shapes of what is stored, so every node finds the same.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import torch
import torch.nn.functional as functional
from torch import Tensor, nn

from meshmoe.model.formats.tensors import BLOCKS, TensorSpec

SLICES_MAX = 8
"""Slices of a layer at most; so many boxes can share it."""

WIDTH_MIN = 512
"""The least width of a slice. A box computes slices of this width as fast as the whole layer, and slices of 192 a tenth
more slowly."""

_BLOCK = 32
"""Inputs that are rounded together: a slice of fewer would round otherwise than the whole."""


_PACKED = ("I32", "U32")
"""Several weights a number, of 2 to 8 bits each: 32 of them fill whole numbers."""


class FeedForward(NamedTuple):
    """The names of a dense block's linear layers.

    Attributes:
        gate: None where there is none; the same as ``up`` where one layer has the rows of both, the gate's first.
        up: Beside it.
        down: Back to the hidden size.
    """

    gate: str | None
    up: str
    down: str


_NAMES = (
    FeedForward("gate_proj", "up_proj", "down_proj"),
    FeedForward("w1", "w3", "w2"),
    FeedForward("gate_up_proj", "gate_up_proj", "down_proj"),
    FeedForward("input_linear", "input_linear", "output_linear"),
    FeedForward(None, "up_proj", "down_proj"),
    FeedForward(None, "fc1", "fc2"),
    FeedForward(None, "c_fc", "c_proj"),
    FeedForward(None, "dense_h_to_4h", "dense_4h_to_h"),
)


def feed_forward_of(module: nn.Module) -> FeedForward | None:
    """Recognise a dense feed-forward block by its linear layers, which may have lost their weights."""
    linear = {name for name, child in module.named_children() if isinstance(child, nn.Linear)}
    return next((one for one in _NAMES if linear == {one.gate or one.up, one.up, one.down}), None)


def activation_of_block(module: Any) -> Callable[[Tensor], Tensor]:
    """The activation between a block's projections; SiLU where the block names none."""
    named = (getattr(module, name, None) for name in ("act_fn", "activation_fn", "act", "activation"))
    return next((one for one in named if callable(one)), functional.silu)


def computes_by_slices(module: nn.Module) -> bool:
    """Whether a block computes what its slices add up to: tried on a few numbers, with small matrices in its place."""
    form, hidden, width = feed_forward_of(module), 4, 6
    assert form is not None
    small = copy.copy(module)
    small._modules = dict(module._modules)
    generator = torch.Generator().manual_seed(0)
    matrices = {}
    for name in dict.fromkeys((form.gate or form.up, form.up, form.down)):
        inputs, outputs = (width, hidden) if name == form.down else (hidden, width * (2 if form.gate == form.up else 1))
        weights = torch.randn(outputs, inputs, generator=generator)
        small._modules[name] = matrices[name] = nn.Linear(inputs, outputs, bias=False, device="cpu")
        matrices[name].weight = nn.Parameter(weights, requires_grad=False)
    x, act = torch.randn(3, hidden, generator=generator), activation_of_block(module)
    up = functional.linear(x, matrices[form.up].weight)
    gate = None if form.gate is None else functional.linear(x, matrices[form.gate].weight)
    if form.gate == form.up:
        gate, up = up.chunk(2, -1)
    try:
        with torch.no_grad(), torch.device("cpu"):
            inner = act(up) if gate is None else act(gate) * up
            found = small.eval()(x)
            return torch.allclose(found, functional.linear(inner, matrices[form.down].weight), atol=1e-5)
    except Exception:  # whatever a block makes of being called so
        return False


class Cut(NamedTuple):
    """How a stored tensor belongs to slices.

    Attributes:
        axis: Along which it is cut; None where every slice has all of it.
        runs: Equal parts that follow each other in it, of each of which a slice has its share.
    """

    axis: int | None
    runs: int


def cut_of(part: str, shape: tuple[int, ...], *, inputs: bool, turned: bool, halves: int) -> Cut:
    """Tell how to cut one tensor of a weight ``[outputs, inputs]``.

    Args:
        part: Which part of the weight it is, see `meshmoe.model.formats.quantization`.
        shape: Its own.
        inputs: Whether the weight is cut along its inputs (down) or its outputs (gate, up).
        turned: Whether its parts are stored as ``[inputs, outputs]``.
        halves: 2 where the outputs of gate and up follow each other.
    """
    axis: int | None
    if len(shape) < 2:
        of_inputs = part == "groups"
        axis = 0 if shape and shape[0] > 1 and of_inputs == inputs else None
    else:
        axis = int(inputs != turned) * (2 if len(shape) == 4 else 1)
        axis = axis if shape[axis] > 1 else None
    return Cut(None, 1) if axis is None else Cut(axis, math.prod(shape[:axis]) * halves)


def count_slices(width: int, cuts: Iterable[tuple[TensorSpec, Cut, int]], *, shuffled: bool = False) -> int:
    """Into how many slices a layer's feed-forward is cut: as many as blocks of weights allow, within the limits above.

    Args:
        width: Between the projections.
        cuts: Each stored tensor, its cut, and how many matrices follow each other along the axis.
        shuffled: Whether inputs that share a scale may stand anywhere, which leaves no place to cut.
    """
    if shuffled:
        return 1
    sizes = {width // _BLOCK if width % _BLOCK == 0 else 1}
    for spec, cut, halves in cuts:
        if cut.axis is not None:
            size, block = (
                spec.shape[cut.axis] // halves,
                BLOCKS[spec.dtype][0] if cut.axis == len(spec.shape) - 1 else 1,
            )
            group, rest = divmod(width, size)
            # Groups have a power of 2 of weights; where these are none, the last group is smaller.
            whole = spec.dtype in _PACKED or not (rest or group & (group - 1))
            sizes.add(size // block if whole else 1)
    common = math.gcd(*sizes)
    most = max(1, min(SLICES_MAX, width // WIDTH_MIN))
    return next(count for count in range(most, 0, -1) if common % count == 0)
