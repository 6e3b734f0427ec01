"""Divide a checkpoint's tensors into routed experts, the trunk, and unused tensors.

An expert's *unit* is the concatenation of its raw tensor pieces in ascending order of their checkpoint keys (with
``{}`` for the expert's index). A unit depends only on keys and contents, so the same weights give the same unit however
they are sharded. A tensor that holds a whole layer's experts is cut along its first axis.

A quantized weight is stored in several tensors (`meshmoe.model.formats.quantization`), which all go where the weight
goes.

The experts of a dense layer are slices of its feed-forward block (`meshmoe.model.slices`). A slice has some rows or
columns of each tensor, or all of a scale that applies to the whole matrix.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate, pairwise
from typing import NamedTuple

from transformers.core_model_loading import dot_natural_key

from meshmoe.core.errors import CheckpointError
from meshmoe.core.ids import ExpertId
from meshmoe.model.architecture import Architecture, ExpertsShape, bias_of
from meshmoe.model.formats import mimo
from meshmoe.model.formats.mlx import LATENT_HALF, LATENT_PARTS
from meshmoe.model.formats.quantization import (
    CODES,
    DENOMINATOR,
    FACTOR,
    INKLING_PARTS,
    WEIGHT,
    count_weights,
    is_needless,
    is_plain,
    owners_of_unknown,
    split_key,
)
from meshmoe.model.formats.tensors import Runs, TensorSpec
from meshmoe.model.gguf.families import EMBEDDING, EXPERT_PARTS
from meshmoe.model.gguf.names import GgufNames
from meshmoe.model.slices import count_slices, cut_of

INDEX_MARK = "{}"
WHOLE = "-"
"""Replaces the axis in a piece's key if every expert of the layer has the whole tensor."""


def split_axis(key: str) -> tuple[str, int | None]:
    """Split a piece's key into the checkpoint key and the axis along which the tensor is cut (None if it is not)."""
    stored, _, axis = key.rpartition(":")
    if stored and (axis == WHOLE or axis in ("1", "2")):
        return stored, None if axis == WHOLE else int(axis)
    return key, 0


def is_table(key: str) -> bool:
    """Return whether a tensor is part of a lookup table that stays on disk, since a token reads only a few rows."""
    return ".ngram_embedding." in key


@dataclass(frozen=True, slots=True)
class Piece:
    """One tensor, or one slice of a tensor, of every expert of a layer.

    Attributes:
        key: The checkpoint key, with ``{}`` for the expert's index. Without ``{}``, the tensor holds all experts of the
            layer, and expert ``e`` has the ``e``-th of ``n_experts`` equal parts of its first axis. A suffix ``:N``
            selects axis N instead, and ``:-`` gives every expert the whole tensor.
        spec: Dtype and shape of one expert's part (of a fused ``[E, a, b]`` tensor: ``[1, a, b]``).
        parameter: Name of the model's parameter that it becomes (part of), relative to the experts module.
        pattern: The converter's source pattern that its weight matches; None when it is used as it is.
        offset_bytes: Its offset in the unit.
        weight: The key that its weight would have in an unquantized checkpoint.
        part: Its role in that weight, such as codes or scales.
        runs: The number of equal consecutive sections in the tensor. An expert has its share of each.
    """

    key: str
    spec: TensorSpec
    parameter: str
    pattern: str | None
    offset_bytes: int
    weight: str
    part: str
    runs: int = 1

    @property
    def fused(self) -> bool:
        """Whether the checkpoint's tensor holds all experts of the layer."""
        return INDEX_MARK not in self.key

    @property
    def is_stacked(self) -> bool:
        """Whether the experts' parts follow each other in one tensor, each of them in a single range."""
        return self.fused and self.runs == 1 and split_axis(self.key)[1] is not None

    def key_of(self, index: int) -> str:
        """The checkpoint key of expert ``index``'s tensor."""
        return split_axis(self.key)[0].replace(INDEX_MARK, str(index))

    def place_of(self, index: int, n_experts: int) -> Runs:
        """Return where the bytes of expert ``index`` of ``n_experts`` are in the tensor."""
        size_bytes = self.spec.size_bytes // self.runs
        if not self.fused or split_axis(self.key)[1] is None:
            return Runs(0, size_bytes, size_bytes)
        return Runs(index * size_bytes, size_bytes, n_experts * size_bytes)


@dataclass(frozen=True, slots=True)
class MoeLayer:
    """One layer with routed experts.

    Attributes:
        ordinal: Its index among such layers, as in ``ExpertId.layer``.
        name: Path of the experts module in the model.
        n_experts: Routed experts.
        top_k: The number of experts that a token is routed to, or None if the model does not expose it.
        pieces: The pieces of an expert, in the order of the unit.
        expert_bytes: The size of one expert's unit. All experts of a layer have the same size.
        parameters: The shapes of a loaded expert, by parameter name.
        bits: Bits per weight by parameter name, or 0 where the weights are not packed.
        plain: Whether the experts are unquantized tensors, which transformers' converters accept.
    """

    ordinal: int
    name: str
    n_experts: int
    top_k: int | None
    pieces: tuple[Piece, ...]
    expert_bytes: int
    parameters: Mapping[str, tuple[int, ...]]
    bits: Mapping[str, int]
    plain: bool

    def weights(self) -> list[str]:
        """Return the unquantized keys of an expert's weights, in the order of the unit."""
        return list(dict.fromkeys(piece.weight for piece in self.pieces))


@dataclass(frozen=True, slots=True)
class TrunkWeight:
    """A weight outside the routed experts.

    Attributes:
        key: Its key in an unquantized checkpoint. In a GGUF model it is the parameter's name, followed by ``/`` and
            the part's name if the parameter is stored in parts.
        parameter: The model's parameter that it becomes (part of).
        pattern: The converter's source pattern that it matches; None when it is used as it is.
        parts: The checkpoint's tensors, by part.
        rows: Its first row and end row in a tensor that fuses several parameters, or None for all rows.
    """

    key: str
    parameter: str
    pattern: str | None
    parts: Mapping[str, str]
    rows: tuple[int, int] | None = None

    @property
    def name(self) -> str:
        """The parameter's name, followed by ``/`` and the part's name if the parameter is stored in parts."""
        if is_table(self.parameter):
            return f"{self.parameter}/{self.key}"
        return self.key if "/" in self.key else self.parameter


@dataclass(frozen=True, slots=True)
class Layout:
    """The division of a checkpoint into experts and trunk.

    Attributes:
        layers: The MoE layers in the model's order.
        trunk: Keys of all other tensors that the model uses, ascending; the trunk's bytes are theirs, in this order.
        ignored: Keys that the model does not use, such as those of multi-token prediction layers.
        trunk_bytes: Size of the trunk as stored.
        trunk_weights: The weights that the trunk's tensors store.
        gguf: The tensor name mapping of a GGUF model, or None for other formats.
    """

    layers: tuple[MoeLayer, ...]
    trunk: tuple[str, ...]
    ignored: tuple[str, ...]
    trunk_bytes: int
    trunk_weights: tuple[TrunkWeight, ...]
    gguf: GgufNames | None

    def experts(self) -> tuple[ExpertId, ...]:
        """All routed experts, layer by layer."""
        return tuple(ExpertId(layer.ordinal, index) for layer in self.layers for index in range(layer.n_experts))

    def has(self, expert: ExpertId) -> bool:
        """Whether the model has such an expert."""
        return 0 <= expert.layer < len(self.layers) and 0 <= expert.index < self.layers[expert.layer].n_experts

    def layer_of(self, expert: ExpertId) -> MoeLayer:
        """The layer of an expert.

        Raises:
            CheckpointError: The model has no such expert.
        """
        if not self.has(expert):
            raise CheckpointError(f"the model has no expert {expert}: it has {len(self.layers)} layers with experts")
        return self.layers[expert.layer]


class _Use(NamedTuple):
    """The parameter that a tensor is a part of; the fields are those of `TrunkWeight`."""

    parameter: str
    pattern: str | None
    weight: str
    part: str


class _Part(NamedTuple):
    """What one expert has of a tensor; the fields are those of `Piece`."""

    key: str
    spec: TensorSpec
    use: _Use
    runs: int = 1


def plan_layout(architecture: Architecture, tensors: Mapping[str, TensorSpec], origin: str) -> Layout:
    """Assign every tensor of the checkpoint ``origin`` to an expert or the trunk, or mark it as unused.

    Raises:
        CheckpointError: Expert tensors are missing, have the wrong shape, or are named in no recognizable way; or there
            are scales that nothing would use.
    """
    gguf = GgufNames(architecture) if EMBEDDING in tensors else None
    uses = _gguf_uses(gguf, tensors, origin) if gguf else _uses(architecture, tensors, origin)
    _check_scales_distinct(uses, origin)
    owners = {f"{e.name}.{name}": (e.name, name) for e in architecture.experts for name in e.parameters}
    expert_uses: dict[str, dict[str, _Use]] = defaultdict(dict)
    trunk: dict[str, dict[str, str]] = defaultdict(dict)
    joint = _joint_weights(gguf, architecture, tensors) if gguf else _mimo_weights(architecture, tensors, origin)
    in_joint = {key for weight in joint for key in weight.parts.values()}
    for key, use in uses.items():
        if use.parameter in owners:
            module, name = owners[use.parameter]
            expert_uses[module][key] = use._replace(parameter=name)
        elif key not in in_joint:
            trunk[use.weight][use.part] = key
    for weight in [one for one, parts in trunk.items() if is_table(one) and WEIGHT not in parts]:
        scales = trunk.pop(weight)  # one for all parts of the table
        for part in (one for one in trunk if one.startswith(weight.removesuffix("weight"))):
            trunk[part].update(scales)
    used = uses.keys() | in_joint
    layers = []
    ignored = [key for key in tensors if key not in used]
    # A GPTQ model's groups may be in any order unless its configuration rules that out.
    shuffled = architecture.quantization.config.get("desc_act") is not False
    plan = partial(_plan_slices, shuffled=shuffled) if architecture.dense else _plan_layer
    for ordinal, shape in enumerate(architecture.experts):
        layer, unused = plan(ordinal, shape, expert_uses[shape.name], tensors, origin)
        layers.append(layer)
        ignored.extend(unused)
    weights = joint
    for weight, parts in trunk.items():
        use = uses[next(iter(parts.values()))]
        weights.append(TrunkWeight(weight, use.parameter, use.pattern, parts))
        _check_parts(weight, {part: tensors[key] for part, key in parts.items()}, origin)
    weights.sort(key=lambda weight: dot_natural_key(weight.key))
    keys = sorted({key for weight in weights for key in weight.parts.values()})
    trunk_bytes = sum(tensors[key].size_bytes for key in keys)
    return Layout(tuple(layers), tuple(keys), tuple(sorted(ignored)), trunk_bytes, tuple(weights), gguf)


def _check_scales_distinct(uses: Mapping[str, _Use], origin: str) -> None:
    """Refuse two tensors that have the same role in one weight, because only one of them would be applied."""
    known = dict[tuple[str, str], str]()
    for key, use in uses.items():
        role = FACTOR if use.part == "divisor" else use.part
        if role not in CODES and (other := known.setdefault((use.weight, role), key)) != key:
            raise CheckpointError(f"{origin}: {other} and {key} scale the same weight; use the model in another format")


def _gguf_uses(names: GgufNames, tensors: Mapping[str, TensorSpec], origin: str) -> dict[str, _Use]:
    uses = {}
    factors = names.factors(tensors)
    for key in sorted(tensors.keys() - factors.values()):
        if names.joint(key):
            continue
        try:
            parameter = names.resolve(key)
        except CheckpointError as error:
            raise CheckpointError(f"{origin}: {error}") from None
        if parameter is not None:
            part = next((part for part in EXPERT_PARTS if f".{part}." in key and not key.endswith(".scale")), None)
            whole = parameter.partition("/")[0]
            uses[key] = _Use(whole, None, parameter, WEIGHT) if part is None else _Use(parameter, None, key, part)
    for weight, key in factors.items():
        use = uses.get(weight)
        if use is None and not names.joint(weight):  # such as those of an MTP layer, which checks its own
            continue
        stacked = use is not None and use.part != WEIGHT
        count = tensors[weight].shape[0] if stacked else 1
        if tensors[key] != TensorSpec("F32", (count,)):
            raise CheckpointError(f"{origin}: {key} is not {count} x float32, as {weight} needs; try another file")
        if use is not None:
            uses[key] = use._replace(part=f"{use.part}.{FACTOR}" if stacked else FACTOR)
    return uses


def _joint_weights(
    names: GgufNames, architecture: Architecture, tensors: Mapping[str, TensorSpec]
) -> list[TrunkWeight]:
    """Return the weights that share a fused tensor."""
    found = []
    factors = names.factors(tensors)
    for key in sorted(tensors):
        factor = {FACTOR: factors[key]} if key in factors else {}
        found += _in_rows(architecture, names.joint(key), {WEIGHT: key, **factor})
    return found


def _mimo_weights(architecture: Architecture, tensors: Mapping[str, TensorSpec], origin: str) -> list[TrunkWeight]:
    """Return the weights that share MiMo's fused tensors or blocks (`meshmoe.model.formats.mimo`)."""
    found = []
    if architecture.family == mimo.FAMILY:
        for key in sorted(tensors):
            if key.endswith(".k_proj.weight") and key in architecture.parameters:
                found += _mimo_keys_and_values(architecture, tensors, key)
            parameters = [key.removesuffix(mimo.FUSED) + name for name in mimo.PROJECTIONS]
            if not key.endswith(mimo.FUSED) or parameters[0] not in architecture.parameters:
                continue
            if architecture.quantization.method != "fp8" or f"{key}_scale_inv" not in tensors:
                raise CheckpointError(
                    f"{origin}: {key} was converted from the published FP8, and such files do not record the order of "
                    "its rows; use the original checkpoint or a GGUF file"
                )
            found += _in_rows(architecture, parameters, {WEIGHT: key, "scales": f"{key}_scale_inv"})
    return found


def _mimo_keys_and_values(
    architecture: Architecture, tensors: Mapping[str, TensorSpec], keys: str
) -> list[TrunkWeight]:
    """Return the weights ``k_proj`` and ``v_proj`` of a layer if they share FP8 blocks, and otherwise none."""
    values = keys.replace(".k_proj.", ".v_proj.")
    parts = {WEIGHT: keys, "scales": f"{keys}_scale_inv"}
    parts |= {mimo.VALUE_PARTS[WEIGHT]: values, mimo.VALUE_PARTS["scales"]: f"{values}_scale_inv"}
    if not all(key in tensors for key in parts.values()):
        return []
    shards = architecture.config.num_key_value_heads
    if not mimo.shares_blocks(architecture.quantization, tensors[keys], tensors[parts["scales"]], shards):
        return []
    return _in_rows(architecture, [keys, values], parts)


def _in_rows(architecture: Architecture, parameters: list[str], parts: Mapping[str, str]) -> list[TrunkWeight]:
    """Return the weights whose rows follow each other in one tensor."""
    bounds = pairwise([0, *accumulate(architecture.parameters[name][0] for name in parameters)])
    return [TrunkWeight(name, name, None, parts, rows) for name, rows in zip(parameters, bounds, strict=True)]


def _uses(architecture: Architecture, tensors: Mapping[str, TensorSpec], origin: str) -> dict[str, _Use]:
    """Find the parameter of each tensor; tensors that the model does not use are left out."""
    uses: dict[str, _Use] = {}
    packed: dict[str, tuple[str | None, str | None]] = {}
    for key in sorted(tensors):
        weight, part = split_key(key) or (key, WEIGHT)
        if (half := LATENT_HALF.match(key)) and (whole := architecture.resolve(f"{half[1]}.kv_b_proj.weight")[0]):
            if any(f"{half[1]}.{name}.weight" not in tensors for name in LATENT_PARTS):
                raise CheckpointError(f"{origin}: tensors for {whole} are missing; the checkpoint is incomplete")
            uses[key] = _Use(whole, None, f"{whole}/{LATENT_PARTS[half[2]]}", part)
            continue
        if weight not in packed:
            parameter, pattern = architecture.resolve(key)
            # This includes parameters whose names only look like a quantization part.
            if parameter is not None and not key.endswith(tuple(INKLING_PARTS)):
                uses[key] = _Use(parameter, pattern, key, WEIGHT)
                continue
            if part != WEIGHT:
                packed[weight] = architecture.resolve(weight)
            elif not is_needless(key) and (
                owner := next((one for one in owners_of_unknown(key) if architecture.resolve(one)[0]), None)
            ):
                raise CheckpointError(
                    f"{origin}: nothing would use the tensor {key}: {owner} is stored in an unsupported format; use "
                    "the model in another format"
                )
        parameter, pattern = packed.get(weight, (None, None))
        if parameter is not None and not is_needless(key):
            uses[key] = _Use(parameter, pattern, weight, part)
    return uses


def trunk_weight_count(architecture: Architecture, weight: TrunkWeight) -> int:
    """Return how many numbers a weight has. One half of a split ``kv_b_proj`` has only its share of the parameter's."""
    held = architecture.split_into(weight.parameter, weight.pattern)
    count: int = sum(math.prod(architecture.parameters[name]) for name in held)
    config = architecture.config
    half = weight.name.rpartition("/")[2]
    if half not in LATENT_PARTS.values():
        return int(count)
    own = config.qk_nope_head_dim if half == LATENT_PARTS["embed_q"] else config.v_head_dim
    return int(count * own // (config.qk_nope_head_dim + config.v_head_dim))


def _check_parts(weight: str, parts: Mapping[str, TensorSpec], origin: str) -> None:
    """Make sure that there are codes, and scales only beside codes."""
    if not CODES.intersection(parts):
        raise CheckpointError(f"{origin}: {weight} has {min(parts)} but no weights; download the checkpoint again")
    if len(parts) > 1 and parts.get(WEIGHT, TensorSpec("U8", ())).dtype in ("F64", "F32", "F16", "BF16"):
        raise CheckpointError(
            f"{origin}: {weight} is stored in {parts[WEIGHT].dtype}, and nothing would use its "
            f"{min(part for part in parts if part != WEIGHT)}; use the model in another format"
        )


def _plan_layer(
    ordinal: int,
    shape: ExpertsShape,
    uses: Mapping[str, _Use],
    tensors: Mapping[str, TensorSpec],
    origin: str,
) -> tuple[MoeLayer, list[str]]:
    """Plan one MoE layer. Also returns the keys of surplus experts, beyond the configured number."""
    if not uses:
        raise CheckpointError(
            f"{origin} has no weights for {shape.name}, though its configuration names {shape.n_experts} experts: it "
            "is incomplete, or a dense model; download it again, or choose another checkpoint"
        )
    groups: dict[tuple[str, str | None, str], list[str]] = defaultdict(list)
    for key, use in uses.items():
        groups[use.parameter, use.pattern, use.part].append(key)
    found: list[_Part] = []
    unused: list[str] = []
    for group in groups.values():
        if uses[group[0]].part == DENOMINATOR and math.prod(tensors[group[0]].shape) == 1:
            found.append(_Part(f"{group[0]}:{WHOLE}", tensors[group[0]], uses[group[0]]))
        elif len(group) == 1 and shape.n_experts > 1:
            spec = tensors[group[0]]
            if not spec.shape or spec.shape[0] % shape.n_experts:
                raise CheckpointError(
                    f"{origin}: tensor {group[0]} of shape {list(spec.shape)} cannot be cut into "
                    f"{shape.n_experts} experts; the checkpoint does not fit its config.json"
                )
            part = TensorSpec(spec.dtype, (spec.shape[0] // shape.n_experts, *spec.shape[1:]))
            found.append(_Part(group[0], part, uses[group[0]]))
        else:
            template, beyond = _template(group, shape, tensors, origin)
            unused.extend(beyond)
            use = uses[template.replace(INDEX_MARK, "0")]
            weight = (split_key(template) or (template,))[0] if use.part != WEIGHT else template
            found.append(_Part(template, tensors[template.replace(INDEX_MARK, "0")], use._replace(weight=weight)))
    bits = _bits_per_weight(shape, found, origin)
    return _layer_of(ordinal, shape, found, bits, origin), unused


def _bits_per_weight(shape: ExpertsShape, parts: list[_Part], origin: str) -> dict[str, int]:
    """Return `MoeLayer.bits`, after checking that the parts hold all numbers of an expert or a dense block."""
    bits = {}
    for name, wanted in shape.parameters.items():
        own = [(one.use.part, one.spec) for one in parts if one.use.parameter == name]
        stored, bits[name] = count_weights(own, math.prod(wanted))
        if stored != math.prod(wanted):
            numbers = "numbers" if shape.form.sliced else "numbers per expert"
            raise CheckpointError(
                f"{origin}: {shape.name}.{name} needs {math.prod(wanted)} {numbers}, but the files hold {stored}; the "
                "checkpoint is incomplete, or does not fit its config.json"
            )
    return bits


def _layer_of(ordinal: int, shape: ExpertsShape, parts: list[_Part], bits: dict[str, int], origin: str) -> MoeLayer:
    """Lay out an expert's parts as its unit."""
    pieces = []
    offset_bytes = 0
    for key, spec, use, runs in sorted(parts):
        pieces.append(Piece(key, spec, use.parameter, use.pattern, offset_bytes, use.weight, use.part, runs))
        offset_bytes += spec.size_bytes
    plain = all(piece.part == WEIGHT and is_plain(piece.spec) for piece in pieces)
    layer = MoeLayer(
        ordinal, shape.name, shape.n_experts, shape.top_k, tuple(pieces), offset_bytes, shape.parameters, bits, plain
    )
    for weight in layer.weights():
        _check_parts(weight, {piece.part: piece.spec for piece in pieces if piece.weight == weight}, origin)
    return layer


def _plan_slices(
    ordinal: int,
    shape: ExpertsShape,
    uses: Mapping[str, _Use],
    tensors: Mapping[str, TensorSpec],
    origin: str,
    *,
    shuffled: bool,
) -> tuple[MoeLayer, list[str]]:
    """Plan a dense layer, whose experts are slices. It never has unused tensors."""
    form = shape.form
    bits = _bits_per_weight(shape, [_Part(key, tensors[key], use) for key, use in uses.items()], origin)
    cuts = {}
    halves = 2 if form.gate == form.up else 1
    for key, use in uses.items():
        inputs = use.parameter in (form.down, bias_of(form.down))
        turned = "qweight" in {one.part for one in uses.values() if one.weight == use.weight}
        cut = cut_of(use.part, tensors[key].shape, inputs=inputs, turned=turned, halves=1 if inputs else halves)
        cuts[key] = tensors[key], cut, 1 if inputs else halves
    grouped = any(use.part == "groups" and use.parameter == form.down for use in uses.values())
    count = count_slices(shape.parameters[form.down][1], cuts.values(), shuffled=grouped and shuffled)
    found = []
    for key, (spec, cut, _) in cuts.items():
        ending = "" if cut.axis == 0 else f":{WHOLE if cut.axis is None else cut.axis}"
        part = TensorSpec(spec.dtype, _slice_shape(spec.shape, count, cut.axis))
        found.append(_Part(key + ending, part, uses[key], cut.runs))
    axes = {form.down: 1, bias_of(form.down): None}  # all other parameters are cut along their rows
    cut_parameters = {name: _slice_shape(sizes, count, axes.get(name, 0)) for name, sizes in shape.parameters.items()}
    sliced = replace(shape, n_experts=count, top_k=count, parameters=cut_parameters)
    return _layer_of(ordinal, sliced, found, bits, origin), []


def _slice_shape(shape: tuple[int, ...], count: int, cut: int | None) -> tuple[int, ...]:
    return tuple(size // count if axis == cut else size for axis, size in enumerate(shape))


def _template(
    group: list[str], shape: ExpertsShape, tensors: Mapping[str, TensorSpec], origin: str
) -> tuple[str, list[str]]:
    """Find the position of the expert index in keys like ``...experts.7.w1.weight``, and check that none is missing."""
    group = sorted(group, key=dot_natural_key)
    parts = [key.split(".") for key in group]
    varying = [i for i, column in enumerate(zip(*parts, strict=False)) if len(set(column)) > 1]
    if len(group) == 1:
        varying = [i for i, part in enumerate(parts[0]) if part == "0"][-1:]
    if len(varying) != 1 or not all(part[varying[0]].isdecimal() for part in parts):
        raise CheckpointError(f"{origin}: cannot tell the experts of {shape.name} apart by keys such as {group[0]}")
    (column,) = varying
    indices = {int(part[column]) for part in parts}
    template = ".".join([*parts[0][:column], INDEX_MARK, *parts[0][column + 1 :]])
    for index in range(shape.n_experts):
        key = template.replace(INDEX_MARK, str(index))
        if index not in indices:
            raise CheckpointError(f"{origin}: tensor {key} is missing; the checkpoint is incomplete, download it again")
        if tensors[key] != tensors[template.replace(INDEX_MARK, "0")]:
            raise CheckpointError(f"{origin}: tensor {key} differs in dtype or shape from expert 0's; it is damaged")
    return template, [key for key, part in zip(group, parts, strict=True) if int(part[column]) >= shape.n_experts]
