"""Load routed experts from their stored bytes, as transformers parameters or as matrices in the published format.

transformers' converters build parameters by stacking, concatenating and transposing the stored pieces. For most
families the result is just the pieces one after another. They can then be read from disk straight into place, which
takes one pass over fresh memory instead of three. No list of families records this: it is detected by converting random
data once for each kind of layer.

Quantized weights cannot pass through the converters. Row numbers are converted in their place, which shows the stored
rows that make up each matrix.
"""

from __future__ import annotations

import dataclasses
import threading
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any
from weakref import WeakKeyDictionary

import torch

from meshmoe.core.errors import CheckpointError
from meshmoe.core.ids import ExpertId
from meshmoe.model.architecture import Architecture, ExpertForm, ExpertWeights, bias_of, is_bias
from meshmoe.model.formats.quantization import DENOMINATOR, FACTOR, WEIGHT
from meshmoe.model.formats.tensors import (
    DTYPE_CODES,
    DTYPES,
    TensorSpec,
    aligned_buffer,
    aligned_views,
    bytes_of,
    view_as,
)
from meshmoe.model.gguf.matrices import gguf_matrix
from meshmoe.model.layout import MoeLayer, Piece
from meshmoe.model.store.source import WeightSource
from meshmoe.native.matrix import GGUF_BLOCKS, ExpertMatrices, StoredMatrix, dequantize, plain_matrix

_LOCK = threading.Lock()
_PLACES: WeakKeyDictionary[Architecture, dict[Any, tuple[int, ...] | None]] = WeakKeyDictionary()
_ROWS: WeakKeyDictionary[Architecture, dict[Any, torch.Tensor]] = WeakKeyDictionary()
_ROWS_MAX = 1 << 24

type _Allocate = Callable[[int], torch.Tensor]


def load_expert(
    source: WeightSource, expert: ExpertId, dtype: torch.dtype | None = None, allocate: _Allocate = aligned_buffer
) -> ExpertWeights:
    """Load one expert in the layout that the model computes with, in ``dtype`` or else the checkpoint's own.

    ``allocate`` provides the memory for the result.

    Returns:
        Contiguous tensors by parameter name (``gate_up_proj``, ``down_proj``, biases), without the expert axis. They
        are in private, 64-byte aligned memory, so results do not depend on where an expert was loaded.

    Raises:
        CheckpointError: The expert is missing, damaged or unreadable.
    """
    layer = source.layout.layer_of(expert)
    target = dtype or source.dtype
    specs = [TensorSpec(DTYPE_CODES[target], shape) for shape in layer.parameters.values()]
    weights: ExpertWeights = dict(zip(layer.parameters, aligned_views(specs, allocate), strict=True))
    if not layer.plain:
        form = source.architecture.experts[layer.ordinal].form
        matrices = load_expert_matrices(source, expert)
        for name, tensor in dequantized_weights(form, matrices).items():
            weights[name].copy_(tensor)
        return weights
    places = piece_places(source.architecture, layer)
    if places is not None and all(piece.spec.torch_dtype == target for piece in layer.pieces):
        flat = {name: bytes_of(tensor) for name, tensor in weights.items()}
        outs = [
            flat[piece.parameter][at : at + piece.spec.size_bytes]
            for piece, at in zip(layer.pieces, places, strict=True)
        ]
        source.read_expert_into(expert, outs)
        return weights
    stored = [view_as(aligned_buffer(piece.spec.size_bytes), piece.spec) for piece in layer.pieces]
    source.read_expert_into(expert, [bytes_of(tensor) for tensor in stored])
    for name, tensor in _convert_expert(source.architecture, layer, expert.index, stored).items():
        weights[name].copy_(tensor)
    return weights


def load_expert_matrices(
    source: WeightSource, expert: ExpertId, dtype: torch.dtype | None = None, allocate: _Allocate = aligned_buffer
) -> ExpertMatrices:
    """Load one expert's matrices in their published format. Quantized weights stay quantized.

    Arguments and errors are those of `load_expert`. ``dtype`` applies only to unquantized weights.
    """
    layer = source.layout.layer_of(expert)
    form = source.architecture.experts[layer.ordinal].form
    if layer.plain:
        found = plain_matrices(form, load_expert(source, expert, dtype, allocate))
    else:
        stored = aligned_views([piece.spec for piece in layer.pieces], allocate)
        source.read_expert_into(expert, [bytes_of(tensor) for tensor in stored])
        try:
            found = _stored_matrices(source.architecture, layer, expert.index, stored)
        except CheckpointError as error:
            raise CheckpointError(f"{source.origin}: {error}") from None
    # The down projection's bias is added once, so only the first slice has it.
    return found._replace(down_bias=None) if form.sliced and expert.index else found


def expert_shapes(source: WeightSource, ordinal: int, dtype: torch.dtype | None = None) -> ExpertMatrices:
    """Return placeholder matrices with the shapes and formats of a layer's experts, without reading any weights."""
    layer = source.layout.layers[ordinal]
    if layer.plain:
        weights = {
            name: torch.empty(shape, dtype=dtype or source.dtype, device="meta")
            for name, shape in layer.parameters.items()
        }
        return plain_matrices(source.architecture.experts[ordinal].form, weights)
    # All-zero group indices would be invalid, and the column order that they define does not matter here.
    pieces = tuple(piece for piece in layer.pieces if piece.part != "groups")
    blank = [view_as(torch.zeros(piece.spec.size_bytes, dtype=torch.uint8), piece.spec) for piece in pieces]
    for piece, tensor in zip(pieces, blank, strict=True):
        if piece.part in ("divisor", DENOMINATOR):
            tensor.fill_(1)
    return _stored_matrices(source.architecture, dataclasses.replace(layer, pieces=pieces), 0, blank)


def matrices_in_unit(architecture: Architecture, layer: MoeLayer) -> dict[str, tuple[int, StoredMatrix]]:
    """Return each matrix's offset in a layer's units, with a placeholder for it, by its name in `ExpertMatrices`.

    The result is empty unless a unit consists of nothing but matrices of GGUF blocks, each of them in one range.
    """
    if not all(piece.spec.dtype in GGUF_BLOCKS for piece in layer.pieces):
        return {}
    unit = torch.empty(layer.expert_bytes, dtype=torch.uint8)
    pieces = [view_as(unit[piece.offset_bytes :][: piece.spec.size_bytes], piece.spec) for piece in layer.pieces]
    stored = _stored_matrices(architecture, layer, 0, pieces)
    named = {"gate": stored.gate, "up": stored.up, "down": stored.down}
    found = {name: (one.codes.data_ptr() - unit.data_ptr(), one) for name, one in named.items() if one is not None}
    are_views = all(0 <= offset < layer.expert_bytes and one.codes.is_contiguous() for offset, one in found.values())
    is_whole = sum(one.codes.nbytes for _, one in found.values()) == layer.expert_bytes
    return found if are_views and is_whole else {}


def plain_matrices(form: ExpertForm, weights: ExpertWeights) -> ExpertMatrices:
    """View an expert's transformers parameters as matrices ``[outputs, inputs]``, without copying where possible."""

    def halves(tensor: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        if form.interleaved:
            return tensor[0::2], tensor[1::2]
        gate, up = tensor.chunk(2)
        return gate, up

    matrices = {name: tensor.T if name in form.transposed else tensor for name, tensor in weights.items()}
    biases = {name: tensor.float() for name, tensor in weights.items() if is_bias(name)}
    gate = None if form.gate is None else matrices[form.gate]
    up = matrices[form.up]
    gate_bias = biases.get(bias_of(form.gate or ""))
    up_bias = biases.get(bias_of(form.up))
    if form.gate == form.up:
        gate, up = halves(up)
        gate_bias, up_bias = (None, None) if up_bias is None else halves(up_bias)
    return ExpertMatrices(
        None if gate is None else plain_matrix(gate),
        plain_matrix(up),
        plain_matrix(matrices[form.down]),
        *(None if bias is None else bias.contiguous() for bias in (gate_bias, up_bias, biases.get(bias_of(form.down)))),
    )


def dequantized_weights(form: ExpertForm, matrices: ExpertMatrices) -> ExpertWeights:
    """Dequantize matrices of any format to float32 transformers parameters. This reverses `plain_matrices`."""

    def both(gate: torch.Tensor, up: torch.Tensor) -> torch.Tensor:
        return torch.stack([gate, up], dim=1).flatten(0, 1) if form.interleaved else torch.cat([gate, up])

    up, down = (torch.from_numpy(dequantize(matrix)) for matrix in (matrices.up, matrices.down))
    weights = {form.up: up, form.down: down}
    if matrices.gate is not None and form.gate is not None:
        gate = torch.from_numpy(dequantize(matrices.gate))
        weights[form.gate] = both(gate, up) if form.gate == form.up else gate
    weights = {name: tensor.T if name in form.transposed else tensor for name, tensor in weights.items()}
    gate_bias = matrices.gate_bias
    up_bias = matrices.up_bias
    if gate_bias is not None and up_bias is not None and form.gate == form.up:
        up_bias = both(gate_bias, up_bias)
        gate_bias = None
    for name, bias in ((form.gate, gate_bias), (form.up, up_bias), (form.down, matrices.down_bias)):
        if name is not None and bias is not None:
            weights[bias_of(name)] = bias
    return weights


def _convert_expert(
    architecture: Architecture, layer: MoeLayer, index: int, pieces: Sequence[torch.Tensor]
) -> dict[str, torch.Tensor]:
    """Convert one expert's tensors, which have the order, dtypes and shapes of ``layer.pieces``.

    Returns:
        Tensors by parameter name, with the shapes of ``layer.parameters`` and the stored dtype. They may be views.

    Raises:
        CheckpointError: A result's shape differs from the model's parameter.
    """
    parts: dict[str, list[tuple[str, str | None, torch.Tensor]]] = defaultdict(list)
    for piece, tensor in zip(layer.pieces, pieces, strict=True):
        parts[piece.parameter].append((piece.key_of(index), piece.pattern, tensor))
    return {name: _convert(architecture, layer, name, parts[name]) for name in layer.parameters}


def _convert(
    architecture: Architecture, layer: MoeLayer, name: str, parts: Sequence[tuple[str, str | None, torch.Tensor]]
) -> torch.Tensor:
    tensor = architecture.convert(f"{layer.name}.{name}", parts)
    shape = layer.parameters[name]
    if tensor.shape == (1, *shape):  # drop the expert axis, which has length 1 here
        tensor = tensor[0]
    if tensor.shape != shape:
        raise CheckpointError(
            f"{layer.name}.{name}: an expert's part has the shape {list(tensor.shape)}, "
            f"but config.json says {list(shape)}"
        )
    return tensor


def piece_places(architecture: Architecture, layer: MoeLayer) -> tuple[int, ...] | None:
    """Find where each piece's bytes end up in its parameter, if conversion keeps the pieces intact.

    Returns:
        For each of ``layer.pieces`` the offset in bytes within the parameter; None if the converter rearranges them.

    Raises:
        CheckpointError: As `_convert_expert`.
    """
    signature = tuple((piece.spec, piece.parameter, piece.pattern) for piece in layer.pieces)
    with _LOCK:
        known = _PLACES.setdefault(architecture, {})
        if signature not in known:
            known[signature] = _find_places(architecture, layer)
        return known[signature]


def _find_places(architecture: Architecture, layer: MoeLayer) -> tuple[int, ...] | None:
    """Convert random data, then search the result for each piece."""
    generator = torch.Generator().manual_seed(0)
    noise = []
    for piece in layer.pieces:
        buffer = aligned_buffer(piece.spec.size_bytes)
        buffer.random_(generator=generator)
        noise.append(view_as(buffer, piece.spec))
    converted = _convert_expert(architecture, layer, 0, noise)
    places = [0] * len(layer.pieces)
    for name, tensor in converted.items():
        if not tensor.is_contiguous():
            return None
        whole = bytes_of(tensor)
        # Stacking and concatenating along rows keeps the pieces whole, in some order.
        left = [number for number, piece in enumerate(layer.pieces) if piece.parameter == name]
        at = 0
        while left:
            fits = [n for n in left if whole[at : at + layer.pieces[n].spec.size_bytes] == bytes_of(noise[n])]
            if len(fits) != 1:
                return None
            places[fits[0]] = at
            at += layer.pieces[fits[0]].spec.size_bytes
            left.remove(fits[0])
    return tuple(places)


def _stored_matrices(
    architecture: Architecture, layer: MoeLayer, index: int, pieces: Sequence[torch.Tensor]
) -> ExpertMatrices:
    """Build one expert's matrices from quantized or GGUF tensors, one for each of ``layer.pieces``.

    Raises:
        CheckpointError: The tensors do not fit together.
    """
    parts: dict[str, dict[str, tuple[Piece, torch.Tensor]]] = defaultdict(dict)
    for piece, tensor in zip(layer.pieces, pieces, strict=True):
        parts[piece.weight][piece.part] = (piece, tensor)
    form = architecture.experts[layer.ordinal].form
    if any("ffn_down_exps" in held for held in parts.values()):
        return _gguf_matrices([found for held in parts.values() for found in held.values()])
    whole: dict[str, list[tuple[Piece, StoredMatrix, bool]]] = defaultdict(list)
    biases: dict[str, list[tuple[str, str | None, torch.Tensor]]] = defaultdict(list)
    for weight, held in parts.items():
        piece = next(iter(held.values()))[0]
        if is_bias(piece.parameter):
            biases[piece.parameter].append((piece.key_of(index), piece.pattern, held[piece.part][1]))
            continue
        try:
            tensors = {part: tensor for part, (_, tensor) in held.items()}
            if form.sliced and "groups" in tensors:  # a slice numbers its groups from 0
                tensors["groups"] = tensors["groups"] - tensors["groups"].min()
            turned = _is_turned(form, layer, held)
            if turned:
                tensors = {part: one.mT.contiguous() if one.dim() > 2 else one for part, one in tensors.items()}
            spec = held[WEIGHT][0].spec if WEIGHT in held else piece.spec
            if spec.dtype not in DTYPES:
                matrix = gguf_matrix(spec, tensors[WEIGHT], float(tensors.get(FACTOR, 1)))
            else:
                matrix = architecture.quantization.matrix(tensors, layer.bits[piece.parameter])
            whole[piece.parameter].append((piece, matrix, turned))
        except CheckpointError as error:
            raise CheckpointError(f"{weight.replace('{}', str(index))}: {error}") from None
    bias = {name: _convert(architecture, layer, name, found).float() for name, found in biases.items()}
    rows = {name: _stored_rows(architecture, layer, name, found) for name, found in whole.items()}

    def cut(name: str, chosen: slice) -> StoredMatrix:
        numbers = rows[name][chosen]
        number, first = divmod(int(numbers[0]), _ROWS_MAX)
        matrix = whole[name][number][1]
        numbers = numbers - number * _ROWS_MAX
        if int(numbers.min()) < 0 or int(numbers.max()) >= matrix.outputs:
            raise CheckpointError(f"{layer.name}.{name}: quantized weights are not supported for this family")
        if torch.equal(numbers, torch.arange(first, first + len(numbers))):
            return matrix.rows(slice(first, first + len(numbers)))
        return matrix.rows(numbers)

    everything = slice(None)
    if form.gate != form.up:
        gate = None if form.gate is None else cut(form.gate, everything)
        return ExpertMatrices(
            gate,
            cut(form.up, everything),
            cut(form.down, everything),
            bias.get(bias_of(form.gate or "")),
            bias.get(bias_of(form.up)),
            bias.get(bias_of(form.down)),
        )
    half = len(rows[form.up]) // 2
    ours, theirs = (slice(0, None, 2), slice(1, None, 2)) if form.interleaved else (slice(half), slice(half, None))
    both = bias.get(bias_of(form.up))
    return ExpertMatrices(
        cut(form.up, ours),
        cut(form.up, theirs),
        cut(form.down, everything),
        None if both is None else both[ours].contiguous(),
        None if both is None else both[theirs].contiguous(),
        bias.get(bias_of(form.down)),
    )


def _is_turned(form: ExpertForm, layer: MoeLayer, held: Mapping[str, tuple[Piece, torch.Tensor]]) -> bool:
    """Return whether a tensor that stacks all experts stores each one transposed, as ``[inputs, outputs]``."""
    piece = next((piece for part, (piece, _) in held.items() if part in (WEIGHT, "packed")), None)
    if piece is None or not piece.fused or len(piece.spec.shape) < 3:
        return False
    usual = piece.parameter in form.transposed
    inputs = layer.parameters[piece.parameter][0 if usual else 1]
    bits = layer.bits[piece.parameter]
    each = piece.spec.torch_dtype.itemsize * 8 // bits if bits else 1
    found = [size * each == inputs for size in piece.spec.shape[-2:]]
    return found[0] if found[0] != found[1] else usual


def _gguf_matrices(pieces: Sequence[tuple[Piece, torch.Tensor]]) -> ExpertMatrices:
    found: dict[str, Any] = {"gate": None}
    factors = {piece.weight: float(tensor) for piece, tensor in pieces if piece.part.endswith(FACTOR)}
    for piece, tensor in pieces:
        name = piece.part.removeprefix("ffn_").removesuffix("_exps")
        if piece.key.endswith(".bias"):
            found[f"{name}_bias"] = tensor[0].float()
        elif not piece.part.endswith(FACTOR):
            found[name] = gguf_matrix(piece.spec, tensor, factors.get(piece.weight, 1.0))
    if "gate_up" in found:
        both = found.pop("gate_up")
        half = both.outputs // 2
        found |= {"gate": both.rows(slice(half)), "up": both.rows(slice(half, None))}
    return ExpertMatrices(**found)


def _stored_rows(
    architecture: Architecture, layer: MoeLayer, name: str, found: Sequence[tuple[Piece, StoredMatrix, bool]]
) -> torch.Tensor:
    """Return the source of each output row of a parameter, encoded as ``matrix number * _ROWS_MAX + row``."""
    signature = (name, tuple((piece.pattern, one.outputs, one.inputs, turned) for piece, one, turned in found))
    with _LOCK:
        known = _ROWS.setdefault(architecture, {})
        if signature in known:
            return known[signature]
        if len(found) == 1 and found[0][0].pattern is None:
            rows = torch.arange(found[0][1].outputs)
        else:
            parts = [
                (piece.weight.replace("{}", "0"), piece.pattern, _row_numbers(number, piece, matrix, turned=turned))
                for number, (piece, matrix, turned) in enumerate(found)
            ]
            converted = _convert(architecture, layer, name, parts)
            if name in architecture.experts[layer.ordinal].form.transposed:
                converted = converted.T
            rows = converted[:, 0].clone()
            if not torch.equal(converted, rows[:, None].expand_as(converted)):
                raise CheckpointError(f"{layer.name}.{name}: quantized weights are not supported for this family")
        known[signature] = rows
        return rows


def _row_numbers(number: int, piece: Piece, matrix: StoredMatrix, *, turned: bool) -> torch.Tensor:
    """Return a tensor with the shape of the unquantized weight, in which every element encodes its row."""
    rows = (torch.arange(matrix.outputs) + number * _ROWS_MAX)[:, None].expand(matrix.outputs, matrix.inputs)
    rows = rows.T if turned else rows
    return rows[None] if piece.fused else rows
