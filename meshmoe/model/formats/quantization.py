"""Recognize the quantization formats of safetensors checkpoints, and convert their weights to a `StoredMatrix` exactly.

`Quantization.storage_of` identifies a weight's format, both for loading and for `meshmoe show`.

Quantization turns a weight ``X.weight`` into several tensors, its *parts*. Below, ``o`` is the number of outputs, ``i``
the number of inputs and ``g`` the group size. ``n`` and ``q`` are codes, ``z`` is a zero point and ``s`` a scale:

- FP8: ``weight`` F8_E4M3 ``[o, i]``; ``weight_scale_inv``, ``weight_scale``, ``scale`` or ``qscale_weight``, per
  tensor, row, group or block. ``q * s``; in MXFP8 ``q * 2^(s-127)``
- INT8: ``weight`` I8 ``[o, i]``; ``weight_scale`` ``[o, i/g]``; perhaps ``weight_zero_point``. ``(q - z) * s``
- compressed-tensors, packed: ``weight_packed`` I32 ``[o, i/8]``; ``weight_scale`` ``[o, i/g]``; perhaps
  ``weight_zero_point`` and ``weight_g_idx``. ``(n - z) * s``
- GPTQ: ``qweight`` I32 ``[i/8, o]``; ``qzeros`` ``[i/g, o/8]``; ``scales`` ``[i/g, o]``; ``g_idx`` ``[i]``.
  ``(n - z - 1) * s``
- AWQ: ``qweight`` I32 ``[i, o/8]`` with the columns 0 2 4 6 1 3 5 7 of each eight; ``qzeros``; ``scales``.
  ``(n - z) * s``
- MXFP4: ``X_blocks`` U8 ``[o, i/32, 16]``; ``X_scales`` U8 ``[o, i/32]``; or ``weight`` ``[o, i/2]`` in bytes of either
  kind, and its scales as U8 or F8_E8M0. ``e2m1(n) * 2^(s-127)``
- NVFP4: ``weight`` or ``weight_packed`` U8 ``[o, i/2]``; ``weight_scale`` F8_E4M3 ``[o, i/16]``; a per-tensor
  ``weight_scale_2``, or its inverse ``weight_global_scale``. ``e2m1(n) * s * s2``. In Inkling 2, ``s2`` is each
  expert's ``weight_amax`` divided by one ``weight_outer_scale_denominator``
- MLX: ``weight`` U32 ``[o, i*bits/32]``, numbers of 2 to 8 bits one after the other; ``scales`` and ``biases``
  ``[o, i/g]``. ``n * s + b``. Its MXFP4 and NVFP4 have no ``biases``, and scales as U8

config.json gives the block and group sizes, and whether GPTQ's zero points are stored minus one. If it lacks its
quantization entry, the sizes are inferred from the tensors, provided that their shapes allow only one reading.

If one tensor stacks all experts of a layer, its parts are named ``X_weight_scale`` and so on. Some models store these
as ``[i, o]``, and the caller must transpose them first.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping
from enum import StrEnum
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from meshmoe.core.errors import CheckpointError
from meshmoe.model.formats.tensors import DTYPE_CODES, DTYPES, GGUF_FP8, TensorSpec
from meshmoe.model.gguf.families import EXPERT_PARTS
from meshmoe.native.matrix import FLOATS, Scheme, StoredMatrix, plain_matrix

WEIGHT = "weight"
"""The part that an unquantized checkpoint also has."""

FACTOR = "factor"
"""The part that scales a whole matrix."""

DENOMINATOR = "denominator"
"""The part that divides the factors of all experts of a layer."""

_METHODS = ("fp8", "compressed-tensors", "gptq", "awq", "mxfp4", "mxfp8", "modelopt", "mlx")
"""The supported values of ``quant_method`` in config.json. Names of variants start with one of these."""

_OTHER_NAMES = {
    "compressed_tensors": "compressed-tensors",
    "fbgemm_fp8": "fp8",
    "auto-round": "gptq",
    "intel/auto-round": "gptq",
}

_OF_WEIGHT = {
    "packed": "packed",
    "scale_inv": "scales",
    "scale": "scales",
    "scale_2": "factor",
    "global_scale": "divisor",
    "zero_point": "zeros",
    "g_idx": "groups",
}
INKLING_PARTS = {
    f".experts.{matrix}_weight_{name}": (f".experts.{matrix}_weight", part)
    for matrix in ("w13", "w2")
    for name, part in (("scale", "scales"), ("amax", FACTOR), ("outer_scale_denominator", DENOMINATOR))
}
"""The parts of Inkling 2's experts. transformers' name mapping takes some of them for the weight itself."""

_PARTS = {
    **INKLING_PARTS,
    **{f".weight_{name}": (".weight", part) for name, part in _OF_WEIGHT.items()},
    **{f"_proj_weight_{name}": ("_proj", part) for name, part in _OF_WEIGHT.items()},
    "_proj_scale": ("_proj", "scales"),
    ".scale": (".weight", "scales"),
    ".qscale_weight": (".weight", "scales"),
    ".qweight": (".weight", "qweight"),
    ".qzeros": (".weight", "zeros"),
    ".scales": (".weight", "scales"),
    ".biases": (".weight", "added"),
    ".g_idx": (".weight", "groups"),
    "_blocks": ("", "blocks"),
    "_scales": ("", "scales"),
    "_scale_inv": ("", "scales"),
}

_NEEDLESS = re.compile(
    r"[._](input|output|activation|k|v|q|kv)(_global)?_(scale|scale_inv|zero_point)\Z|\.(weight_shape|qscale_act)\Z"
)
"""Unused tensors: stored shapes, and scales for activations and the KV cache, which are not quantized that way here."""

_QUANTIZED = re.compile(
    r"scale|zero|absmax|quant_|packed|codebook|bitmask|SCB|g_idx|lora_|trellis|hadamard|rotation", re.IGNORECASE
)

CODES = frozenset({WEIGHT, "packed", "qweight", "blocks", *EXPERT_PARTS})
"""The parts that hold the quantized values. The other parts hold scales, zero points and groups."""

_PACKED = frozenset({"U8", "I32", "U32"})
_QUANTISED = _PACKED | {"F8_E4M3", "I8"}
_EXPONENTS = frozenset({"U8", "F8_E8M0"})
"""Dtypes of scales that are powers of 2."""

_FUSED = frozenset({"weight_input", "weight_output"})
"""Locations at which a compressed-tensors rotation is already folded into the weights. Others rotate activations."""

_RAISED_FAMILIES = ("qwen3_next", "qwen3_5")
_RAISED = re.compile(r"(input_layernorm|post_attention_layernorm|model\.norm|[qk]_norm)\.weight\Z")

_AWQ_COLUMNS = torch.tensor([0, 4, 1, 5, 2, 6, 3, 7])


def check_old_gptq(directory: Path, config: Mapping[str, Any]) -> None:
    """Refuse an old GPTQ checkpoint whose weights cannot be interpreted without ``quantize_config.json``.

    Peers do not exchange that file. All of its settings except the format version can be inferred from the tensors.

    Raises:
        CheckpointError: The weights are in the ``gptq_v2`` format, and config.json does not record that.
    """
    path = directory / "quantize_config.json"
    if not config and path.is_file() and b"gptq_v2" in path.read_bytes():
        raise CheckpointError(f"{path} says gptq_v2: put its content into config.json, as quantization_config")


def split_key(key: str) -> tuple[str, str] | None:
    """Return the unquantized name of the weight that a tensor belongs to, and its part. None if it is not a part."""
    for ending, (replaced, part) in _PARTS.items():
        if key.endswith(ending):
            return key.removesuffix(ending) + replaced, part
    return None


def is_needless(key: str) -> bool:
    """Return whether a tensor that accompanies quantized weights can be ignored."""
    return _NEEDLESS.search(key) is not None


def owners_of_unknown(key: str) -> list[str]:
    """If a tensor looks like part of an unknown quantization format, return the weights that it may belong to."""
    match = re.match(r"(.+?)(\.weight)?\.([^.]+|lora_\w+\..+)\Z", key)
    if not match or not _QUANTIZED.search(match[3]):
        return []
    stacked = re.match(r"(.+_proj)_\w+\Z", key)
    return [f"{match[1]}.weight", *([stacked[1]] if stacked else [])]


def is_plain(spec: TensorSpec) -> bool:
    """Return whether a tensor's dtype can hold unquantized weights."""
    return spec.dtype in DTYPES and spec.dtype not in _PACKED


def count_weights(parts: Iterable[tuple[str, TensorSpec]], wanted: int) -> tuple[int, int]:
    """Count the weights that some tensors hold.

    Args:
        parts: The part name, dtype and shape of each tensor.
        wanted: The expected count, which distinguishes 4-bit from 8-bit packing.

    Returns:
        The number of weights, and the bits per weight if they are packed, else 0.
    """
    plain = 0
    packed_bytes = 0
    parts = tuple(parts)
    if any(part == WEIGHT and spec.dtype == "U32" for part, spec in parts):  # MLX, with any bit width
        packed_bytes = sum(spec.size_bytes for part, spec in parts if part == WEIGHT)
        bits = packed_bytes * 8 // wanted
        return (packed_bytes * 8 // bits, bits) if bits in _AFFINE else (0, 0)
    exponents = any(part == "scales" and spec.dtype == "F8_E8M0" for part, spec in parts)
    for part, spec in parts:
        if part not in CODES:
            continue
        if spec.dtype in _PACKED or (spec.dtype == "I8" and exponents):  # two 4-bit floats per byte
            packed_bytes += spec.size_bytes
        else:
            plain += math.prod(spec.shape)
    bits = 0
    if packed_bytes:
        bits = 8 if plain + packed_bytes == wanted else 4
    return plain + (packed_bytes * 8 // bits if bits else 0), bits


class Storage(StrEnum):
    """A weight's storage format. The module docstring describes each one."""

    PLAIN = "plain"
    FP8 = "FP8"
    INT8 = "INT8"
    MXFP4 = "MXFP4"
    NVFP4 = "NVFP4"
    COMPRESSED = "compressed-tensors"
    GPTQ = "GPTQ"
    AWQ = "AWQ"
    MLX = "MLX"


class Quantization:
    """A model's quantization, as its configuration describes it.

    Attributes:
        config: The ``quantization_config``. Empty for an unquantized checkpoint.
        method: The ``quant_method`` in lower case, or an empty string.
        zeros_less_one: Whether GPTQ's zero points are stored minus one.
        block: The rows and columns that share a scale, if the configuration declares FP8 block scaling.
        groups: The declared group sizes. There are several if layers differ.
    """

    def __init__(self, config: Mapping[str, Any] | None, origin: str) -> None:
        """Read ``quantization_config``, which is None for an unquantized checkpoint.

        Raises:
            CheckpointError: The quantization method is not supported.
        """
        self.config = config or {}
        self.method = str(self.config.get("quant_method") or self.config.get("quant_algo") or "").lower()
        if not self.method and {"bits", "group_size"} <= self.config.keys():
            self.method = "mlx"
        if self.config and not _OTHER_NAMES.get(self.method, self.method).startswith(_METHODS):
            raise CheckpointError(
                f"{origin} uses an unsupported quantization ({self.method or 'of an unknown kind'}); use a model in "
                f"{', '.join(_METHODS)} or GGUF"
            )
        locations = set(_values(self.config.get("transform_config"), "location"))
        if locations - _FUSED or self.config.get("rotation_config"):
            raise CheckpointError(
                f"{origin} was quantized for activations that are rotated at each layer (transform_config), which is "
                "not supported; use the model in another format"
            )
        packing = str(self.config.get("packing_format") or self.config.get("backend") or "gptq")
        self.zeros_less_one = self.config.get("checkpoint_format") != "gptq_v2"
        if "auto-round" in self.method:  # named after the program for which the weights were packed
            self.method = "awq" if "awq" in packing else "gptq"
            self.zeros_less_one = "gptq" in packing and "gptqmodel" not in packing
        blocks = [*_values(self.config, "weight_block_size"), *_values(self.config, "block_structure")]
        self.block: tuple[int, int] | None = (int(blocks[0][0]), int(blocks[0][1])) if blocks else None
        self.groups = frozenset(size for size in _values(self.config, "group_size") if isinstance(size, int))

    def storage_of(self, parts: Mapping[str, TensorSpec]) -> Storage:
        """Identify a weight's storage format from its tensors, by part.

        The configuration distinguishes GPTQ from AWQ if it can. All else follows from the tensors' names and dtypes.

        Raises:
            KeyError: The format is unknown.
        """
        scales = parts.get("scales", TensorSpec("", ()))
        if "blocks" in parts:
            return Storage.MXFP4
        if "qweight" in parts:
            if self.method in ("gptq", "awq"):
                return Storage(self.method.upper())
            return Storage.GPTQ if parts["qweight"].shape[-1:] == scales.shape[-1:] else Storage.AWQ
        dtype = parts["packed" if "packed" in parts else WEIGHT].dtype
        if dtype == "U32":
            return Storage.MLX
        if dtype == "U8" or (dtype == "I8" and scales.dtype == "F8_E8M0"):
            return Storage.MXFP4 if scales.dtype in _EXPONENTS else {"F8_E4M3": Storage.NVFP4}[scales.dtype]
        if len(parts) == 1 and dtype in FLOATS:
            return Storage.PLAIN
        return {"I32": Storage.COMPRESSED, "I8": Storage.INT8, "F8_E4M3": Storage.FP8}[dtype]

    def name_of(self, parts: Mapping[str, TensorSpec], bits: int) -> str:
        """Return the common name of a weight's format, such as ``Q4_K`` or ``INT4``, with `count_weights`' ``bits``."""
        dtype = next(spec.dtype for part, spec in parts.items() if part in CODES)
        if dtype not in _QUANTISED:
            return "FP8" if dtype == GGUF_FP8 else dtype.removeprefix("GGUF_")
        storage = self.storage_of(parts)
        packed = (Storage.COMPRESSED, Storage.GPTQ, Storage.AWQ, Storage.MLX)
        return f"INT{bits}" if storage in packed else storage.value

    def check_mlx(self, family: str, origin: str, *, turned: bool) -> None:
        """Refuse an MLX conversion whose configuration does not declare it, because its norms would be misread.

        ``turned`` is whether its convolution weights have MLX's layout.

        Raises:
            CheckpointError: The checkpoint is such a conversion.
        """
        if turned and self.method != "mlx" and family.startswith(_RAISED_FAMILIES):
            raise CheckpointError(
                f"{origin} was converted for MLX without being quantized, and such files do not record how their norms "
                "are stored: use the original checkpoint or a quantized MLX one"
            )

    def restore(self, family: str, parameter: str, stored: Tensor) -> Tensor:
        """Undo MLX's change to an unquantized tensor: for some norms it stores the 1 that the model's code adds."""
        raised = self.method == "mlx" and family.startswith(_RAISED_FAMILIES) and _RAISED.search(parameter)
        return stored - 1 if raised else stored

    def matrix(self, parts: Mapping[str, Tensor], bits: int) -> StoredMatrix:
        """Convert a weight's parts to a `StoredMatrix`.

        Args:
            parts: The tensors by part, with codes as ``[o, i]``. An expert's may all have a first axis of length 1.
            bits: Bits per weight, from `count_weights`.

        Raises:
            CheckpointError: The parts do not fit together. The caller must add the weight's name to the message.
        """
        parts = _without_experts(parts)
        try:
            specs = {part: TensorSpec(DTYPE_CODES[one.dtype], tuple(one.shape)) for part, one in parts.items()}
            return self._matrix(self.storage_of(specs), parts, bits)
        except (KeyError, RuntimeError, IndexError) as error:
            shapes = ", ".join(f"{part} {list(tensor.shape)} {tensor.dtype}" for part, tensor in parts.items())
            raise CheckpointError(f"its quantized weights are of an unknown kind ({shapes})") from error

    def _matrix(self, storage: Storage, parts: Mapping[str, Tensor], bits: int) -> StoredMatrix:
        codes = next(tensor for part, tensor in parts.items() if part in CODES)
        if unused := [part for part in parts.keys() - _USED[storage] if part not in CODES and bool(parts[part].any())]:
            raise IndexError(unused)
        match storage:
            case Storage.PLAIN:
                return plain_matrix(codes)
            case Storage.FP8:
                return self._eight_bit_floats(codes, parts["scales"])
            case Storage.INT8:
                zeros = None if "zeros" not in parts else (parts["zeros"].short() + 128).to(torch.uint8)
                return self._integers(codes.view(torch.uint8) ^ 128, parts["scales"], zeros, parts.get("groups"), 8)
            case Storage.MXFP4 | Storage.NVFP4:
                return _four_bit_floats(codes.flatten(1), parts)
            case Storage.COMPRESSED:
                return self._compressed(parts, bits)
            case Storage.GPTQ:
                return self._gptq(parts, bits)
            case Storage.AWQ:
                return self._awq(parts)
            case Storage.MLX:
                return self._mlx(codes.contiguous().view(torch.uint8), parts, bits)

    def _eight_bit_floats(self, weight: Tensor, scales: Tensor) -> StoredMatrix:
        outputs, inputs = weight.shape
        scales = _powers_of_two(scales) if scales.dtype == torch.uint8 else scales.float()
        if scales.dim() == 4:  # ModelOpt stores block scales as [o, 1, i, 1]
            scales = scales[:, 0, :, 0]
        rows, group = self.block or (128, 128)
        if tuple(scales.shape) == (-(-outputs // rows), -(-inputs // group)):
            scales = scales.repeat_interleave(rows, 0)[:outputs].contiguous()
        elif scales.numel() == 1 or tuple(scales.shape) in ((outputs,), (outputs, 1)):
            scales = _by_rows(scales, outputs)
            group = inputs
        elif len(scales) == outputs:
            group = self._group(inputs, scales.shape[1])
        else:
            raise IndexError(scales.shape)
        return StoredMatrix(Scheme.FP8, outputs, inputs, weight.view(torch.uint8), scales, group=group)

    def _group(self, inputs: int, count: int) -> int:
        """Return the group size of a row with `count` scales. The last group may be partial."""
        told = {size for size in self.groups if size > 0 and -(-inputs // size) == count}
        if len(told) == 1 and count > 1:
            return told.pop()
        if inputs % count:
            raise IndexError(f"{count} groups of {inputs} inputs")
        return inputs // count

    def _awq(self, parts: Mapping[str, Tensor]) -> StoredMatrix:
        def columns(packed: Tensor) -> Tensor:
            numbers = _numbers(packed.contiguous().view(torch.uint8), 4)
            return numbers.view(len(packed), -1, 8)[..., _AWQ_COLUMNS].flatten(1).T.contiguous()

        scales = parts["scales"].T.contiguous()
        codes = columns(parts["qweight"])
        if len(codes) != len(scales):
            raise IndexError(scales.shape)
        return self._integers(_pack(codes), scales, columns(parts["zeros"]) if "zeros" in parts else None, None, 4)

    def _mlx(self, codes: Tensor, parts: Mapping[str, Tensor], bits: int) -> StoredMatrix:
        scales = parts["scales"]
        outputs = len(codes)
        inputs = codes.shape[1] * 8 // bits
        if len(scales) != outputs or inputs % scales.shape[1]:
            raise IndexError(scales.shape)
        group = inputs // scales.shape[1]
        if "added" not in parts:
            if bits == 4 and group in (16, 32):
                return _four_bit_floats(codes, parts if group == 32 else {**parts, "factor": torch.ones(())})
            if bits == 8 and group == 32:
                powers = _powers_of_two(scales)
                return StoredMatrix(Scheme.FP8, outputs, inputs, codes, powers, group=group)
        if parts["added"].shape != scales.shape or bits not in _AFFINE:
            raise IndexError(scales.shape)
        scheme = _AFFINE[bits]
        if bits not in (4, 8):
            codes = _unpack(codes, bits)
            codes = _pack(codes) if scheme is Scheme.AFFINE4 else codes
        return StoredMatrix(scheme, outputs, inputs, codes, scales, parts["added"], group)

    def _compressed(self, parts: Mapping[str, Tensor], bits: int) -> StoredMatrix:
        codes = parts["packed"].view(torch.uint8)
        zeros = parts.get("zeros")
        if zeros is not None and zeros.dtype == torch.int32:  # packed along rows, as the weights are along columns
            zeros = _numbers(zeros.T.contiguous().view(torch.uint8), bits).T[: len(codes)].contiguous()
        elif zeros is not None:
            zeros = (zeros.to(torch.int16) + 2 ** (bits - 1)).to(torch.uint8)
        return self._integers(codes, parts["scales"], zeros, parts.get("groups"), bits)

    def _gptq(self, parts: Mapping[str, Tensor], bits: int) -> StoredMatrix:
        codes = parts["qweight"].T.contiguous().view(torch.uint8)
        scales = parts["scales"].T.contiguous()
        zeros = None
        if "zeros" in parts:
            zeros = _numbers(parts["zeros"].contiguous().view(torch.uint8), bits)
            zeros = (zeros + self.zeros_less_one) & (2**bits - 1)
            zeros = zeros.T.contiguous()
        return self._integers(codes, scales, zeros, parts.get("groups"), bits)

    def _integers(
        self, codes: Tensor, scales: Tensor, zeros: Tensor | None, groups: Tensor | None, bits: int
    ) -> StoredMatrix:
        """Build an integer matrix from the bytes of its rows, reordering columns to make each group contiguous."""
        scheme = {4: Scheme.INT4, 8: Scheme.INT8}[bits]
        outputs = len(codes)
        inputs = codes.shape[1] * 8 // bits
        if scales.dim() < 2 or scales.numel() == 1:
            scales = _by_rows(scales, outputs)
            zeros = None if zeros is None else _by_rows(zeros, outputs)
        group = self._group(inputs, scales.shape[1])
        if len(scales) != outputs or (zeros is not None and zeros.shape != scales.shape):
            raise IndexError(scales.shape)
        if zeros is not None and bool((zeros == 2 ** (bits - 1)).all()):
            zeros = None
        order = None
        if groups is not None and int(groups.min()) >= 0 and not torch.equal(groups, torch.arange(inputs) // group):
            order = groups.argsort(stable=True)
            if not torch.equal(groups[order], torch.arange(inputs) // group):
                raise IndexError("groups differ in size")
            numbers = _numbers(codes, bits)[:, order]
            codes = _pack(numbers) if bits == 4 else numbers
            order = order.int()
        return StoredMatrix(scheme, outputs, inputs, codes, scales, zeros, group, perm=order)


_AFFINE = {
    2: Scheme.AFFINE4,
    3: Scheme.AFFINE4,
    4: Scheme.AFFINE4,
    5: Scheme.AFFINE6,
    6: Scheme.AFFINE6,
    8: Scheme.AFFINE8,
}
"""The scheme for MLX's weights, by bit width."""

_USED = {
    Storage.PLAIN: frozenset[str](),
    Storage.FP8: {"scales"},
    Storage.INT8: {"scales", "zeros", "groups"},
    Storage.MXFP4: {"scales"},
    Storage.NVFP4: {"scales", "factor", "divisor", DENOMINATOR},
    Storage.COMPRESSED: {"scales", "zeros", "groups"},
    Storage.GPTQ: {"scales", "zeros", "groups"},
    Storage.AWQ: {"scales", "zeros"},
    Storage.MLX: {"scales", "added"},
}
"""The parts that each format uses in addition to the codes. Any other part must be all zeros."""


def _values(config: Any, name: str) -> list[Any]:
    """Collect all values of the entry `name`, at any depth."""
    if isinstance(config, list):
        return [value for part in config for value in _values(part, name)]
    if not isinstance(config, Mapping):
        return []
    own = [config[name]] if config.get(name) else []
    return own + [value for part in config.values() for value in _values(part, name)]


def _four_bit_floats(codes: Tensor, parts: Mapping[str, Tensor]) -> StoredMatrix:
    codes, scales, inputs = codes.view(torch.uint8), parts["scales"], 2 * codes.shape[1]
    exponents = scales.dtype != torch.float8_e4m3fn and "factor" not in parts
    if scales.shape != (len(codes), inputs // (32 if exponents else 16)):
        raise IndexError(scales.shape)
    scales = scales.view(torch.uint8)
    if exponents:
        return StoredMatrix(Scheme.MXFP4, len(codes), inputs, codes, scales)
    factor = float(parts["factor"]) if "factor" in parts else 1 / float(parts["divisor"])
    if DENOMINATOR in parts:
        factor = float(parts[FACTOR].float() / parts[DENOMINATOR].float())
    return StoredMatrix(Scheme.NVFP4, len(codes), inputs, codes, scales, factor=factor)


def _powers_of_two(exponents: Tensor) -> Tensor:
    """Convert E8M0 scales to float32. They are its exponent bits, except that the smallest is a subnormal number."""
    return (exponents.int() << 23).clamp(min=1 << 22).view(torch.float32)


def _by_rows(scales: Tensor, outputs: int) -> Tensor:
    """Expand per-row or per-tensor scales to one per row."""
    return scales.reshape(-1, 1).expand(outputs, 1).contiguous()


def _numbers(codes: Tensor, bits: int) -> Tensor:
    """Unpack ``[rows, bytes]`` of 4-bit or 8-bit codes to one byte per code."""
    return torch.stack([codes & 15, codes >> 4], dim=-1).flatten(1) if bits == 4 else codes


def _unpack(stream: Tensor, bits: int) -> Tensor:
    """Unpack ``[rows, bytes]`` of `bits`-bit codes, stored least significant bit first, to one byte per code."""
    eight = stream.view(len(stream), -1, bits).int()  # `bits` bytes hold eight codes
    found = []
    for index in range(8):
        byte, shift = divmod(index * bits, 8)
        both = eight[..., byte] | (eight[..., min(byte + 1, bits - 1)] << 8)
        found.append((both >> shift) & (2**bits - 1))
    return torch.stack(found, -1).flatten(1).to(torch.uint8)


def _pack(numbers: Tensor) -> Tensor:
    """Pack two 4-bit codes into each byte, with the first in the low nibble."""
    return numbers[:, 0::2] | (numbers[:, 1::2] << 4)


def _without_experts(parts: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
    """Drop the expert axis from one expert's parts."""
    part, codes = next((part, tensor) for part, tensor in parts.items() if part in CODES)
    if codes.dim() < (4 if part == "blocks" else 3):
        return parts
    return {part: tensor[0] if tensor.dim() and len(tensor) == 1 else tensor for part, tensor in parts.items()}
