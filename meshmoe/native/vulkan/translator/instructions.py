"""Translates arithmetic, comparisons, casts and the built-in functions of ``kernels/vulkan/platform.h``.

Integers of up to 32 bits are ``u32`` and wider ones ``u64``, with their unused high bits zero.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from meshmoe.native.vulkan.translator.llvm import Instruction, bits_of
from meshmoe.native.vulkan.translator.spirv import Builder, Decoration, Scope

_WRAPPING = {"add": "IAdd", "sub": "ISub", "mul": "IMul", "shl": "ShiftLeftLogical"}
_UNSIGNED = {"and": "BitwiseAnd", "or": "BitwiseOr", "xor": "BitwiseXor", "lshr": "ShiftRightLogical"}
_UNSIGNED |= {"udiv": "UDiv", "urem": "UMod", "llvm.umin": "UMin", "llvm.umax": "UMax"}
_SIGNED = {"sdiv": "SDiv", "ashr": "ShiftRightArithmetic", "llvm.smin": "SMin", "llvm.smax": "SMax"}
_LOGICAL = {"and": "LogicalAnd", "or": "LogicalOr", "xor": "LogicalNotEqual"}
_ROUNDED = {"fadd": "FAdd", "fsub": "FSub", "fmul": "FMul", "llvm.fma": "Fma"}
_FLOAT = {"llvm.maxnum": "NMax", "llvm.minnum": "NMin", "llvm.floor": "Floor", "llvm.ceil": "Ceil"}
_FLOAT |= {"llvm.rint": "RoundEven", "llvm.trunc": "Trunc", "vk_rough_divide": "FDiv", "vk_rough_sqrt": "Sqrt"}
_ORDERS = {"lt": "LessThan", "le": "LessThanEqual", "gt": "GreaterThan", "ge": "GreaterThanEqual"}
_OPPOSITES = {"ne": "eq", "lt": "ge", "le": "gt", "gt": "le", "ge": "lt"}
_SUBGROUP = {"vk_shuffle": "Shuffle", "vk_shuffle_xor": "ShuffleXor", "vk_first": "BroadcastFirst"}
_SUBGROUP |= {"vk_of_quad": "QuadBroadcast"}
_REDUCTIONS = {"vk_max": "UMax", "vk_sum": "IAdd"}
_SIGN = 1 << 31

# Acquire and release, making writes available and visible: for shared memory, and for buffers too.
_SHARED_FENCE = 0x8 | 0x2000 | 0x4000 | 0x100
_FENCE = _SHARED_FENCE | 0x40


def name_of(one: Instruction) -> str:
    """Return an instruction's operation; for a call, its callee without the suffixes that name types."""
    return ".".join(one.detail.split(".")[:2]) if one.op == "call" else one.op


class Arithmetic:
    """Emits the instructions that touch no memory."""

    def __init__(self, out: Builder) -> None:
        self._out = out

    def type_of(self, type_: str) -> int:
        """Return the SPIR-V type of an LLVM type."""
        out = self._out
        if type_ in ("void", "i1", "float"):
            return {"void": out.void, "i1": out.bool, "float": out.f32}[type_]
        return out.u32 if bits_of(type_) <= 32 else out.u64

    def translate(self, one: Instruction, operands: Sequence[int]) -> int:
        """Emit an instruction whose operands have these ids, and return its result, or 0 if it has none."""
        out = self._out
        name = name_of(one)
        type_ = self.type_of(one.type)
        if one.type == "i1" and name in _LOGICAL:
            return out.op(_LOGICAL[name], type_, *operands)
        if name in _WRAPPING:
            return self._masked(one.type, out.op(_WRAPPING[name], type_, *operands))
        if name in _UNSIGNED or name in _FLOAT:
            return out.op(_UNSIGNED.get(name) or _FLOAT[name], type_, *operands)
        if name in _SIGNED:
            signed = [self._signed(one.type, operand) for operand in operands]
            return self._masked(one.type, out.op(_SIGNED[name], type_, *signed))
        if name in _ROUNDED:
            found = out.op(_ROUNDED[name], type_, *operands)
            out.decorate(found, Decoration.NO_CONTRACTION)
            return found
        if name in _SUBGROUP:
            return out.op(f"GroupNonUniform{_SUBGROUP[name]}", type_, out.constant(Scope.SUBGROUP), *operands)
        if name in _REDUCTIONS:
            return out.op(f"GroupNonUniform{_REDUCTIONS[name]}", type_, out.constant(Scope.SUBGROUP), 0, *operands)
        method: Callable[..., int] | None = getattr(self, f"_emit_{name.replace('.', '_')}", None)
        if method is None:
            raise NotImplementedError(one.detail if one.op == "call" else one.op)
        return method(one, *operands)

    def resized(self, type_: str, value: int, to: str, *, signed: bool = False) -> int:
        """Convert an integer to another width."""
        out = self._out
        goal = self.type_of(to)
        if type_ == "i1":
            true = out.constant((1 << bits_of(to)) - 1 if signed else 1, goal)
            return out.op("Select", goal, value, true, out.constant(0, goal))
        if to == "i1":
            bit = out.op("BitwiseAnd", out.u32, self.resized(type_, value, "i32"), out.constant(1))
            return out.op("INotEqual", goal, bit, out.constant(0))
        value = self._signed(type_, value) if signed else value
        if self.type_of(type_) != goal:
            value = out.op("SConvert" if signed else "UConvert", goal, value)
        return self._masked(to, value) if signed or bits_of(to) < bits_of(type_) else value

    def _masked(self, type_: str, value: int) -> int:
        if bits_of(type_) in (32, 64):
            return value
        own = self.type_of(type_)
        return self._out.op("BitwiseAnd", own, value, self._out.constant((1 << bits_of(type_)) - 1, own))

    def _signed(self, type_: str, value: int) -> int:
        """Fill the unused high bits with the sign."""
        if bits_of(type_) in (32, 64):
            return value
        out = self._out
        own = self.type_of(type_)
        unused = self._out.constant(-bits_of(type_) % 32)
        return out.op("ShiftRightArithmetic", own, out.op("ShiftLeftLogical", own, value, unused), unused)

    def _word(self, op: str, value: int, constant: int) -> int:
        return self._out.op(op, self._out.u32, value, self._out.constant(constant))

    def _bits(self, value: int) -> int:
        return self._out.op("Bitcast", self._out.u32, value)

    def _float(self, bits: int) -> int:
        return self._out.op("Bitcast", self._out.f32, bits)

    # -- casts and comparisons ---------------------------------------------------------------------------------------

    def _emit_zext(self, one: Instruction, value: int) -> int:
        return self.resized(one.operands[0].type, value, one.type, signed=one.op == "sext")

    _emit_sext = _emit_trunc = _emit_inttoptr = _emit_ptrtoint = _emit_zext

    def _emit_sitofp(self, one: Instruction, value: int) -> int:
        type_ = one.operands[0].type
        signed = one.op == "sitofp"
        value = self.resized(type_, value, "i32" if bits_of(type_) <= 32 else "i64", signed=signed)
        return self._out.op("ConvertSToF" if signed else "ConvertUToF", self._out.f32, value)

    _emit_uitofp = _emit_sitofp

    def _emit_fptosi(self, one: Instruction, value: int) -> int:
        op = "ConvertFToS" if one.op == "fptosi" else "ConvertFToU"
        return self._masked(one.type, self._out.op(op, self.type_of(one.type), value))

    _emit_fptoui = _emit_fptosi

    def _emit_bitcast(self, one: Instruction, value: int) -> int:
        return self._out.op("Bitcast", self.type_of(one.type), value)

    def _emit_icmp(self, one: Instruction, a: int, b: int) -> int:
        type_ = one.operands[0].type
        signed = one.detail[0] == "s"
        if type_ == "i1":
            a, b = (self.resized(type_, value, "i32", signed=signed) for value in (a, b))
        elif signed:
            a, b = (self._signed(type_, value) for value in (a, b))
        equalities = {"eq": "IEqual", "ne": "INotEqual"}
        op = equalities.get(one.detail) or one.detail[0].upper() + _ORDERS[one.detail[1:]]
        return self._out.op(op, self._out.bool, a, b)

    def _emit_fcmp(self, one: Instruction, a: int, b: int) -> int:
        out = self._out

        def ordered(how: str) -> int:
            if how == "ne":
                return out.op("LogicalOr", out.bool, ordered("lt"), ordered("gt"))
            return out.op(f"FOrd{_ORDERS.get(how, 'Equal')}", out.bool, a, b)

        if one.detail in ("uno", "ord"):
            is_nan = out.op("LogicalOr", out.bool, out.op("IsNan", out.bool, a), out.op("IsNan", out.bool, b))
            return is_nan if one.detail == "uno" else out.op("LogicalNot", out.bool, is_nan)
        if one.detail[0] == "o":
            return ordered(one.detail[1:])
        return out.op("LogicalNot", out.bool, ordered(_OPPOSITES.get(one.detail[1:], "ne")))

    # -- integers ----------------------------------------------------------------------------------------------------

    def _emit_srem(self, one: Instruction, a: int, b: int) -> int:
        # Vulkan leaves the remainder of negative numbers undefined.
        out = self._out
        type_ = self.type_of(one.type)
        quotient = out.op("SDiv", type_, self._signed(one.type, a), self._signed(one.type, b))
        return self._masked(one.type, out.op("ISub", type_, a, out.op("IMul", type_, quotient, b)))

    def _emit_llvm_abs(self, one: Instruction, value: int, _is_poison: int) -> int:
        return self._masked(one.type, self._out.op("SAbs", self.type_of(one.type), self._signed(one.type, value)))

    def _emit_llvm_usub(self, one: Instruction, a: int, b: int) -> int:
        if ".sat." not in one.detail:
            raise NotImplementedError(one.detail)
        type_ = self.type_of(one.type)
        return self._out.op("ISub", type_, self._out.op("UMax", type_, a, b), b)

    def _emit_llvm_fshl(self, one: Instruction, high: int, low: int, by: int) -> int:
        out = self._out
        type_ = self.type_of(one.type)
        bits = bits_of(one.type)
        by = out.op("UMod", type_, by, out.constant(bits, type_))
        rest = out.op("ISub", type_, out.constant(bits - 1, type_), by)
        low = out.op("ShiftRightLogical", type_, out.op("ShiftRightLogical", type_, low, out.constant(1)), rest)
        return self._masked(one.type, out.op("BitwiseOr", type_, out.op("ShiftLeftLogical", type_, high, by), low))

    def _only_words(self, one: Instruction, op: str, value: int) -> int:
        if bits_of(one.type) > 32:
            raise NotImplementedError(one.detail)
        return self._out.op(op, self._out.u32, value)

    def _emit_llvm_ctpop(self, one: Instruction, value: int) -> int:
        return self._only_words(one, "BitCount", value)

    def _emit_llvm_ctlz(self, one: Instruction, value: int, _is_poison: int) -> int:
        last = self._out.constant(bits_of(one.type) - 1)
        return self._out.op("ISub", self._out.u32, last, self._only_words(one, "FindUMsb", value))

    def _emit_llvm_cttz(self, one: Instruction, value: int, _is_poison: int) -> int:
        return self._word("UMin", self._only_words(one, "FindILsb", value), bits_of(one.type))

    def _emit_vk_dot(self, _: Instruction, a: int, b: int) -> int:
        return self._out.op("SDot", self._out.u32, a, b, 0)

    # -- floats: signs are changed as bits, which keeps denormals and NaN on every driver ----------------------------

    def _emit_fneg(self, _: Instruction, value: int) -> int:
        return self._float(self._word("BitwiseXor", self._bits(value), _SIGN))

    def _emit_llvm_fabs(self, _: Instruction, value: int) -> int:
        return self._float(self._word("BitwiseAnd", self._bits(value), _SIGN - 1))

    def _emit_llvm_copysign(self, _: Instruction, size: int, sign: int) -> int:
        parts = self._word("BitwiseAnd", self._bits(size), _SIGN - 1), self._word("BitwiseAnd", self._bits(sign), _SIGN)
        return self._float(self._out.op("BitwiseOr", self._out.u32, *parts))

    def _emit_vk_half(self, one: Instruction, pair: int, _: int) -> int:
        out = self._out
        halves = out.op("Bitcast", out.type("Vector", out.type("Float", 16), 2), pair)
        half = out.op("CompositeExtract", out.type("Float", 16), halves, int(one.operands[1].name))
        found = out.op("FConvert", out.f32, half)
        out.decorate(found, Decoration.NO_CONTRACTION)
        return found

    def _emit_vk_pack_halves(self, _: Instruction, low: int, high: int) -> int:
        out = self._out
        half = self._out.type("Float", 16)
        halves = [out.op("FConvert", half, value) for value in (low, high)]
        for found in halves:  # Mesa otherwise removes a conversion that is undone later
            out.decorate(found, Decoration.NO_CONTRACTION)
        return self._bits(out.op("CompositeConstruct", out.type("Vector", half, 2), *halves))

    # -- warps and blocks --------------------------------------------------------------------------------------------

    def _emit_vk_ballot(self, _: Instruction, yes: int) -> int:
        out = self._out
        votes = out.op("GroupNonUniformBallot", out.type("Vector", out.u32, 4), out.constant(Scope.SUBGROUP), yes)
        return out.op("CompositeExtract", out.u32, votes, 0)

    def barrier(self, scope: Scope, *, orders_global: bool) -> None:
        """Emit a barrier that orders shared memory, and perhaps global memory."""
        out = self._out
        semantics = out.constant(_FENCE if orders_global else _SHARED_FENCE)
        out.do("ControlBarrier", out.constant(scope), out.constant(scope), semantics)

    def _emit_vk_fence(self, _: Instruction) -> int:
        self._out.do("MemoryBarrier", self._out.constant(Scope.QUEUE), self._out.constant(_FENCE))
        return 0
