"""Translates the ``vk_matrix_`` functions of ``kernels/vulkan/matrix_units.h`` into cooperative matrix instructions.

C++ holds a matrix as a number, which it may only pass from one of these functions to another.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from meshmoe.native.vulkan.translator.llvm import Instruction, Value
from meshmoe.native.vulkan.translator.memory import NON_PRIVATE
from meshmoe.native.vulkan.translator.spirv import Builder, Scope

PREFIX = "vk_matrix_"

_CAPABILITY = 6022
_EXTENSION = "SPV_KHR_cooperative_matrix"
_S8, _F16, _S32, _F32 = range(4)
_BITS = {_S8: 8, _F16: 16, _S32: 32, _F32: 32}
_ALL_SIGNED = 0xF


class _Type(NamedTuple):
    element: int
    use: int
    rows: int
    columns: int


class Matrices:
    """Emits the matrix instructions of one function."""

    def __init__(self, out: Builder, read: Callable[[Value], int], point: Callable[[Value, int], int]) -> None:
        """``read`` returns an operand's id, and ``point`` a pointer to an element of some size in shared memory."""
        self._out = out
        self._read = read
        self._point = point
        self._held = dict[str, tuple[int, _Type]]()

    def translate(self, one: Instruction) -> int:
        """Emit a call, and return its result if that is a number. Raises `NotImplementedError`."""
        out = self._out
        operands = one.operands
        out.capabilities.add(_CAPABILITY)
        out.extensions.add(_EXTENSION)
        name = one.detail.removeprefix(PREFIX)
        if name in ("zeros", "load"):
            type_ = _Type(*map(_constant, operands[:4]))
        else:
            first, type_ = self._matrix(operands[0])
        match name:
            case "zeros":
                found = out.shared_global("ConstantNull", self._type(type_))
            case "load":
                found = out.op("CooperativeMatrixLoadKHR", self._type(type_), *self._place(type_, *operands[4:]))
            case "store":
                pointer, *layout = self._place(type_, *operands[1:])
                out.do("CooperativeMatrixStoreKHR", pointer, first, *layout)
                return 0
            case "multiply_add":
                (right, _), (sums, type_) = map(self._matrix, operands[1:])
                signs = [_ALL_SIGNED] if type_.element == _S32 else []
                found = out.op("CooperativeMatrixMulAddKHR", self._type(type_), first, right, sums, *signs)
            case "to_floats":
                type_ = type_._replace(element=_F32)
                found = out.op("ConvertSToF", self._type(type_), first)
            case "insert":
                at = _constant(operands[1])
                value = self._read(operands[2])
                found = out.op("CompositeInsert", self._type(type_), value, first, at)
            case "extract":
                return out.op("CompositeExtract", out.f32, first, _constant(operands[1]))
            case _:
                raise NotImplementedError(one.detail)
        self._held[one.result] = found, type_
        return 0

    def holds(self, name: str) -> bool:
        """Return whether a register is a matrix."""
        return name in self._held

    def _matrix(self, value: Value) -> tuple[int, _Type]:
        if value.name not in self._held:
            raise NotImplementedError("a matrix that is kept in memory, or chosen at run time")
        return self._held[value.name]

    def _type(self, type_: _Type) -> int:
        out = self._out
        bits = _BITS[type_.element]
        element = out.type("Int", bits, 1) if type_.element in (_S8, _S32) else out.type("Float", bits)
        shape = map(out.constant, (Scope.SUBGROUP, type_.rows, type_.columns, type_.use))
        return out.type("CooperativeMatrixKHR", element, *shape)

    def _place(self, type_: _Type, pointer: Value, pitch_bytes: Value, by_columns: Value) -> tuple[int, ...]:
        """Return the pointer, layout, stride and memory operands of a load or a store."""
        out = self._out
        is_by_columns = _constant(by_columns)
        line_bytes = (type_.rows if is_by_columns else type_.columns) * _BITS[type_.element] // 8
        size = min(16, line_bytes)  # the alignment that Vulkan demands
        if pitch_bytes.name.isdigit():
            stride = out.constant(_constant(pitch_bytes) // size)
        else:
            stride = out.op("UDiv", out.u32, self._read(pitch_bytes), out.constant(size))
        return self._point(pointer, size), out.constant(is_by_columns), stride, NON_PRIVATE


def _constant(value: Value) -> int:
    if value.name[0] == "%":
        raise NotImplementedError("a matrix type or index that is known only at run time")
    return int(value.name == "true") if value.type == "i1" else int(value.name)
