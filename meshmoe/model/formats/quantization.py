"""Few-bit weights as published in safetensors files: how each is stored, and the same numbers as a `StoredMatrix`.

`Quantization.storage_of` recognises how a weight is stored, both for whoever loads it and for `meshmoe model info`.

A weight ``X.weight`` of a plain checkpoint becomes several tensors, its *parts*. Here ``o`` is for outputs, ``i`` for
inputs, ``g`` for a group of inputs, ``n`` and ``q`` for a code, ``z`` for a zero, ``s`` for a scale:

- FP8: ``weight`` F8_E4M3 ``[o, i]``; ``weight_scale_inv``, ``weight_scale`` or ``scale``, for all, for each row, for
  groups of a row, or for blocks. ``q * s``; in MXFP8 ``q * 2^(s-127)``
- INT8: ``weight`` I8 ``[o, i]``; ``weight_scale`` ``[o, i/g]``; perhaps ``weight_zero_point``. ``(q - z) * s``
- compressed-tensors, packed: ``weight_packed`` I32 ``[o, i/8]``; ``weight_scale`` ``[o, i/g]``; perhaps
  ``weight_zero_point`` and ``weight_g_idx``. ``(n - z) * s``
- GPTQ: ``qweight`` I32 ``[i/8, o]``; ``qzeros`` ``[i/g, o/8]``; ``scales`` ``[i/g, o]``; ``g_idx`` ``[i]``.
  ``(n - z - 1) * s``
- AWQ: ``qweight`` I32 ``[i, o/8]`` with the columns 0 2 4 6 1 3 5 7 of each eight; ``qzeros``; ``scales``.
  ``(n - z) * s``
- MXFP4: ``X_blocks`` U8 ``[o, i/32, 16]``; ``X_scales`` U8 ``[o, i/32]``; or ``weight`` ``[o, i/2]`` in bytes of either
  kind, and its scales as U8 or F8_E8M0. ``e2m1(n) * 2^(s-127)``
- NVFP4: ``weight`` or ``weight_packed`` U8 ``[o, i/2]``; ``weight_scale`` F8_E4M3 ``[o, i/16]``; ``weight_scale_2`` for
  all, or its inverse ``weight_global_scale``. ``e2m1(n) * s * s2``
- MLX: ``weight`` U32 ``[o, i*bits/32]``, numbers of 2 to 8 bits one after the other; ``scales`` and ``biases``
  ``[o, i/g]``. ``n * s + b``. Its MXFP4 and NVFP4 have no ``biases``, and scales as U8

What a number means is told by config.json: the size of blocks and groups, whether GPTQ's zeros are stored less one.
Where it has lost its entry, the tensors tell all but the latter, as long as there is one way to read their shapes.

Where one tensor holds all experts of a layer, their parts are called ``X_weight_scale`` and so on, and some models have
``[i, o]`` there; whoever reads them turns them round first.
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
from meshmoe.model.formats.tensors import DTYPE_CODES, DTYPES, TensorSpec
from meshmoe.model.gguf.families import EXPERT_PARTS
from meshmoe.native.matrix import FLOATS, Scheme, StoredMatrix, plain_matrix

WEIGHT = "weight"
"""The part that a plain checkpoint has, too."""

METHODS = ("fp8", "compressed-tensors", "gptq", "awq", "mxfp4", "mxfp8", "modelopt", "mlx")
"""Values of ``quant_method`` in config.json that are read; their variants' names begin with these."""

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
_PARTS = {
    **{f".weight_{name}": (".weight", part) for name, part in _OF_WEIGHT.items()},
    **{f"_proj_weight_{name}": ("_proj", part) for name, part in _OF_WEIGHT.items()},
    "_proj_scale": ("_proj", "scales"),
    ".scale": (".weight", "scales"),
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
    r"[._](input|output|activation|k|v|q|kv)(_global)?_(scale|scale_inv|zero_point)\Z|\.weight_shape\Z"
)
"""Tensors that are not needed: scales of inputs, keys and values, which are not rounded here, and tensors' shapes."""

_QUANTIZED = re.compile(
    r"scale|zero|absmax|quant_|packed|codebook|bitmask|SCB|g_idx|lora_|trellis|hadamard|rotation", re.IGNORECASE
)

CODES = frozenset({WEIGHT, "packed", "qweight", "blocks", *EXPERT_PARTS})
"""The parts that hold weights; the others say what these mean."""

_PACKED = frozenset({"U8", "I32", "U32"})
_QUANTISED = _PACKED | {"F8_E4M3", "I8"}
_EXPONENTS = frozenset({"U8", "F8_E8M0"})
"""Dtypes of scales that are powers of 2."""

_FUSED = frozenset({"weight_input", "weight_output"})
"""Where a rotation of compressed-tensors is part of the weights already; elsewhere inputs are rotated."""

_RAISED_FAMILIES = ("qwen3_next", "qwen3_5")
_RAISED = re.compile(r"(input_layernorm|post_attention_layernorm|model\.norm|[qk]_norm)\.weight\Z")

_AWQ_COLUMNS = torch.tensor([0, 4, 1, 5, 2, 6, 3, 7])


def check_old_gptq(directory: Path, config: Mapping[str, Any]) -> None:
    """Refuse settings that only this directory has, and that decide what the weights mean.

    Older GPTQ checkpoints tell them in a file that peers do not get. All of it follows from the tensors but one thing.

    Raises:
        CheckpointError: The weights are in GPTQ's second format, and config.json does not say so.
    """
    path = directory / "quantize_config.json"
    if not config and path.is_file() and b"gptq_v2" in path.read_bytes():
        raise CheckpointError(f"{path} says gptq_v2: put its content into config.json, as quantization_config")


def split_key(key: str) -> tuple[str, str] | None:
    """The weight that a tensor is a part of, as a plain checkpoint calls it, and which part; None for no part."""
    for ending, (replaced, part) in _PARTS.items():
        if key.endswith(ending):
            return key.removesuffix(ending) + replaced, part
    return None


def is_needless(key: str) -> bool:
    """Whether a tensor beside few-bit weights says nothing that is needed."""
    return _NEEDLESS.search(key) is not None


def owners_of_unknown(key: str) -> list[str]:
    """The weights one of which a tensor may stand beside that looks like few-bit weights of an unknown kind."""
    match = re.match(r"(.+?)(\.weight)?\.([^.]+|lora_\w+\..+)\Z", key)
    if not match or not _QUANTIZED.search(match[3]):
        return []
    stacked = re.match(r"(.+_proj)_\w+\Z", key)
    return [f"{match[1]}.weight", *([stacked[1]] if stacked else [])]


def is_plain(spec: TensorSpec) -> bool:
    """Whether a tensor without scales holds weights as they are."""
    return spec.dtype in DTYPES and spec.dtype not in _PACKED


def count_weights(parts: Iterable[tuple[str, TensorSpec]], wanted: int) -> tuple[int, int]:
    """Count weights.

    Args:
        parts: Parts of them, with dtype and shape.
        wanted: How many there should be: what tells four bits from eight where several are packed into a number.

    Returns:
        Weights, and the bits of each where they are packed; 0 bits where they are not.
    """
    plain, packed_bytes, parts = 0, 0, tuple(parts)
    if any(part == WEIGHT and spec.dtype == "U32" for part, spec in parts):  # MLX's, of any number of bits
        packed_bytes = sum(spec.size_bytes for part, spec in parts if part == WEIGHT)
        bits = packed_bytes * 8 // wanted
        return (packed_bytes * 8 // bits, bits) if bits in _AFFINE else (0, 0)
    exponents = any(part == "scales" and spec.dtype == "F8_E8M0" for part, spec in parts)
    for part, spec in parts:
        if part not in CODES:
            continue
        if spec.dtype in _PACKED or (spec.dtype == "I8" and exponents):  # two 4-bit floats a byte
            packed_bytes += spec.size_bytes
        else:
            plain += math.prod(spec.shape)
    bits = 0 if not packed_bytes else 8 if plain + packed_bytes == wanted else 4
    return plain + (packed_bytes * 8 // bits if bits else 0), bits


class Storage(StrEnum):
    """How the parts of a weight lie in the files; see the top of this file."""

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
    """The few-bit weights of a model, as its configuration describes them.

    Attributes:
        config: Its ``quantization_config``; empty for a plain checkpoint.
        method: Its ``quant_method``, in small letters; empty where it has none.
        zeros_less_one: Whether GPTQ's zeros are stored less one.
        block: Rows and columns that share a scale, where it says that FP8 weights are scaled by blocks.
        groups: How many inputs share a scale, as it says; there are several where layers differ.
    """

    def __init__(self, config: Mapping[str, Any] | None, origin: str) -> None:
        """Read ``quantization_config``.

        Args:
            config: The entry; None for a plain checkpoint.
            origin: The checkpoint's name.

        Raises:
            CheckpointError: It is a quantisation that is not read.
        """
        self.config = config or {}
        self.method = str(self.config.get("quant_method") or self.config.get("quant_algo") or "").lower()
        if not self.method and {"bits", "group_size"} <= self.config.keys():
            self.method = "mlx"
        if self.config and not _OTHER_NAMES.get(self.method, self.method).startswith(METHODS):
            raise CheckpointError(
                f"{origin} is quantised ({self.method or 'of an unknown kind'}) in a way that is not read; take one in "
                f"{', '.join(METHODS)} or GGUF"
            )
        locations = set(_values(self.config.get("transform_config"), "location"))
        if locations - _FUSED or self.config.get("rotation_config"):
            raise CheckpointError(
                f"{origin} was quantised for inputs that are rotated at each layer (transform_config), which is not "
                "computed; take the model in another format"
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
        """Recognise how a weight is stored.

        What the configuration says comes first, and tells GPTQ from AWQ; all else the names and dtypes of tensors tell.

        Args:
            parts: Dtype and shape of its tensors, by part.

        Raises:
            KeyError: In no way that is known.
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
        """The common name of the format that a weight is stored in, such as ``Q4_K`` or ``INT4``.

        Args:
            parts: As for `storage_of`.
            bits: Of a weight, as `count_weights` says.
        """
        dtype = next(spec.dtype for part, spec in parts.items() if part in CODES)
        if dtype not in _QUANTISED:
            return dtype.removeprefix("GGUF_")
        storage = self.storage_of(parts)
        packed = (Storage.COMPRESSED, Storage.GPTQ, Storage.AWQ, Storage.MLX)
        return f"INT{bits}" if storage in packed else storage.value

    def check_mlx(self, family: str, origin: str, *, turned: bool) -> None:
        """Refuse what was made for MLX and does not say so: its norms would be read wrongly.

        Args:
            family: The model's.
            origin: The checkpoint's name.
            turned: Whether its convolutions lie as MLX has them.

        Raises:
            CheckpointError: It is such a one.
        """
        if turned and self.method != "mlx" and family.startswith(_RAISED_FAMILIES):
            raise CheckpointError(
                f"{origin} was converted for MLX without being quantised, and such files do not tell how their norms "
                "are stored: take the model as its authors published it, or a quantised one for MLX"
            )

    def restore(self, family: str, parameter: str, stored: Tensor) -> Tensor:
        """A tensor of plain numbers as the model has it: MLX adds to some norms the 1 that the model's code adds."""
        raised = self.method == "mlx" and family.startswith(_RAISED_FAMILIES) and _RAISED.search(parameter)
        return stored - 1 if raised else stored

    def matrix(self, parts: Mapping[str, Tensor], bits: int) -> StoredMatrix:
        """Bring a weight's parts into the order of a `StoredMatrix`.

        Args:
            parts: Tensors by part, codes as ``[o, i]``; one expert's may all have a first axis of length 1.
            bits: Of a weight, as `count_weights` says.

        Raises:
            CheckpointError: They do not fit together; the message does not say where.
        """
        parts = _without_experts(parts)
        try:
            specs = {part: TensorSpec(DTYPE_CODES[one.dtype], tuple(one.shape)) for part, one in parts.items()}
            return self._matrix(self.storage_of(specs), parts, bits)
        except (KeyError, RuntimeError, IndexError) as error:
            shapes = ", ".join(f"{part} {list(tensor.shape)} {tensor.dtype}" for part, tensor in parts.items())
            raise CheckpointError(f"its few-bit weights are of an unknown kind ({shapes})") from error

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
        scales = scales.int().sub(127).float().exp2() if scales.dtype == torch.uint8 else scales.float()
        if scales.dim() == 4:  # [o, 1, i, 1], as ModelOpt has blocks
            scales = scales[:, 0, :, 0]
        rows, group = self.block or (128, 128)
        if tuple(scales.shape) == (-(-outputs // rows), -(-inputs // group)):
            scales = scales.repeat_interleave(rows, 0)[:outputs].contiguous()
        elif scales.numel() == 1 or tuple(scales.shape) in ((outputs,), (outputs, 1)):
            scales, group = _by_rows(scales, outputs), inputs
        elif len(scales) == outputs:
            group = self._group(inputs, scales.shape[1])
        else:
            raise IndexError(scales.shape)
        return StoredMatrix(Scheme.FP8, outputs, inputs, weight.view(torch.uint8), scales, group=group)

    def _group(self, inputs: int, count: int) -> int:
        """How many inputs share a scale, where a row has a number of them; the last group may be partial."""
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
        scales, outputs = parts["scales"], len(codes)
        inputs = codes.shape[1] * 8 // bits
        if len(scales) != outputs or inputs % scales.shape[1]:
            raise IndexError(scales.shape)
        group = inputs // scales.shape[1]
        if "added" not in parts:
            if bits == 4 and group in (16, 32):
                return _four_bit_floats(codes, parts if group == 32 else {**parts, "factor": torch.ones(())})
            if bits == 8 and group == 32:
                powers = scales.int().sub(127).float().exp2()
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
        if zeros is not None and zeros.dtype == torch.int32:  # rows packed as the weights' columns are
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
        """Whole numbers, ``codes`` as bytes of a row, with the columns of each group brought together."""
        scheme = {4: Scheme.INT4, 8: Scheme.INT8}[bits]
        outputs, inputs = len(codes), codes.shape[1] * 8 // bits
        if scales.dim() < 2 or scales.numel() == 1:
            scales, zeros = _by_rows(scales, outputs), None if zeros is None else _by_rows(zeros, outputs)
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
"""The scheme of MLX's weights, by their bits."""

_USED = {
    Storage.PLAIN: frozenset[str](),
    Storage.FP8: {"scales"},
    Storage.INT8: {"scales", "zeros", "groups"},
    Storage.MXFP4: {"scales"},
    Storage.NVFP4: {"scales", "factor", "divisor"},
    Storage.COMPRESSED: {"scales", "zeros", "groups"},
    Storage.GPTQ: {"scales", "zeros", "groups"},
    Storage.AWQ: {"scales", "zeros"},
    Storage.MLX: {"scales", "added"},
}
"""Parts beside the codes that mean something; others have to be zero."""


def _values(config: Any, name: str) -> list[Any]:
    """All values of an entry, however deep it stands."""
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
    return StoredMatrix(Scheme.NVFP4, len(codes), inputs, codes, scales, factor=factor)


def _by_rows(scales: Tensor, outputs: int) -> Tensor:
    """One scale a row, whether there is one for each or one for all."""
    return scales.reshape(-1, 1).expand(outputs, 1).contiguous()


def _numbers(codes: Tensor, bits: int) -> Tensor:
    """A byte for each code of ``[rows, bytes]``."""
    return torch.stack([codes & 15, codes >> 4], dim=-1).flatten(1) if bits == 4 else codes


def _unpack(stream: Tensor, bits: int) -> Tensor:
    """A byte for each number of some bits, which stand one after the other in ``[rows, bytes]``, lowest bit first."""
    eight = stream.view(len(stream), -1, bits).int()  # as many bytes as a number has bits hold eight of them
    found = []
    for index in range(8):
        byte, shift = divmod(index * bits, 8)
        both = eight[..., byte] | (eight[..., min(byte + 1, bits - 1)] << 8)
        found.append((both >> shift) & (2**bits - 1))
    return torch.stack(found, -1).flatten(1).to(torch.uint8)


def _pack(numbers: Tensor) -> Tensor:
    """Two numbers below 16 a byte, the first in the lower half."""
    return numbers[:, 0::2] | (numbers[:, 1::2] << 4)


def _without_experts(parts: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
    """One expert's parts without the axis of experts."""
    part, codes = next((part, tensor) for part, tensor in parts.items() if part in CODES)
    if codes.dim() < (4 if part == "blocks" else 3):
        return parts
    return {part: tensor[0] if tensor.dim() and len(tensor) == 1 else tensor for part, tensor in parts.items()}
