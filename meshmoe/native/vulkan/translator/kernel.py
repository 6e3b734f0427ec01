"""Translates one kernel: walks its nested blocks, and connects values, memory accesses and arithmetic.

A block with one predecessor becomes an arm of that block's if statement. Every other block runs if its flag is set.
Phis, and values that are used behind their loop, pass through variables, which the driver turns back into registers.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from meshmoe.native.vulkan.translator import cooperative
from meshmoe.native.vulkan.translator.control_flow import Nesting
from meshmoe.native.vulkan.translator.instructions import Arithmetic, name_of
from meshmoe.native.vulkan.translator.llvm import UNDEFINED, Function, Instruction, Module, Value, bits_of, literal_bits
from meshmoe.native.vulkan.translator.memory import (
    ARGUMENT_BYTES,
    BLOCKS_AT,
    FIRST_BLOCK_AT,
    HEADER_BYTES,
    Address,
    Memories,
    Vector,
    find_vectors,
)
from meshmoe.native.vulkan.translator.pointers import GLOBAL, SHARED
from meshmoe.native.vulkan.translator.spirv import Builder, Decoration, Scope, Storage

_EXACT = {"fdiv": "vk_divide", "llvm.sqrt": "vk_sqrt"}
"""Operations that Vulkan only approximates, and the functions of ``vulkan/platform.h`` that replace them."""

_BUILT_INS = {"vk_thread": 27, "vk_block": 26, "vk_warp": 40, "vk_lane": 41}
_BARRIERS = {"vk_sync_block": Scope.WORKGROUP, "vk_sync_warp": Scope.SUBGROUP}
_WORKGROUP_SIZE = 25
_IGNORED = ("alloca", "llvm.lifetime", "llvm.assume", "llvm.experimental", "vk_arguments", "vk_share_global")
_ATOMICS = {"add": "IAdd", "and": "And", "or": "Or", "xchg": "Exchange"}
_ATOMICS |= {"max": "SMax", "min": "SMin", "umax": "UMax", "umin": "UMin"}
_END = "end"


class Kernel(NamedTuple):
    """A translated kernel.

    Attributes:
        argument_bytes: The size of its argument struct.
        shared_bytes: The size of its static shared memory.
        tables: Its constant tables. It expects their GPU address before its arguments.
        code: Its SPIR-V.
    """

    argument_bytes: int
    shared_bytes: int
    tables: bytes
    code: bytes


def translate(module: Module, *, guarded: bool = False) -> dict[str, Kernel]:
    """Translate all kernels of a module. ``guarded`` adapts them to lavapipe."""
    found = dict[str, Kernel]()
    for name, function in module.functions.items():
        instructions = (one for block in function.blocks.values() for one in block)
        marker = next((one for one in instructions if one.detail == "vk_arguments"), None)
        if marker is None:
            continue
        argument_bytes = int(marker.operands[0].name)
        try:
            if HEADER_BYTES + argument_bytes > ARGUMENT_BYTES:
                raise NotImplementedError(f"{argument_bytes} bytes of arguments")
            shader = _Shader(module, guarded)
            entry, memories = shader.emit(name)
        except NotImplementedError as error:
            raise NotImplementedError(f"{name}: {error}") from error
        found[name] = Kernel(argument_bytes, memories.shared_bytes, memories.tables, shader.out.finish(entry))
    return found


class _Shader:
    """What the functions of one SPIR-V module share."""

    def __init__(self, module: Module, guarded: bool) -> None:
        self.module = module
        self.guarded = guarded
        self.out = out = Builder()
        self.arithmetic = Arithmetic(out)
        self._functions = dict[str, tuple[int, Memories]]()
        self._built_ins = dict[str, int]()
        self._triple = out.type("Vector", out.u32, 3)
        self.threads = out.specialized(0)
        size = out.new_global("SpecConstantComposite", self._triple, self.threads, out.constant(1), out.constant(1))
        out.decorate(size, Decoration.BUILT_IN, _WORKGROUP_SIZE)

    def emit(self, name: str) -> tuple[int, Memories]:
        """Emit a function unless that has been done, and return its id and its memories."""
        if name not in self._functions:
            function = self.module.functions[name]
            found = self.out.new_id()
            type_of = self.arithmetic.type_of
            scalars = [parameter for parameter in function.parameters if parameter.type != "ptr"]
            with self.out.function(found, type_of(function.type), *(type_of(one.type) for one in scalars)) as ids:
                body = _Body(self, function, {one.name: id_ for one, id_ in zip(scalars, ids, strict=True)})
                body.emit()
            self._functions[name] = found, body.memories
        return self._functions[name]

    def built_in(self, name: str, axis: int | None = None) -> int:
        """Load the number of a warp or a lane, or one axis of a thread's or a block's index."""
        out = self.out
        type_ = self.out.u32 if axis is None else self._triple
        if name not in self._built_ins:
            self._built_ins[name] = out.variable(Storage.INPUT, type_)
            out.decorate(self._built_ins[name], Decoration.BUILT_IN, _BUILT_INS[name])
        found = out.op("Load", type_, self._built_ins[name])
        return found if axis is None else out.op("CompositeExtract", out.u32, found, axis)


def _blocks_from(function: Function, callee: str) -> set[str]:
    """Return the blocks that call a function, and all that can run after them."""
    found = set[str]()
    pending = [name for name, block in function.blocks.items() if any(one.detail == callee for one in block)]
    while pending:
        if (name := pending.pop()) not in found:
            found.add(name)
            pending += function.blocks[name][-1].labels
    return found


class _Body:
    """Emits the code of one function."""

    def __init__(self, shader: _Shader, function: Function, parameters: dict[str, int]) -> None:
        self._shader = shader
        self._out = shader.out
        self._arithmetic = shader.arithmetic
        self._function = function
        self._nesting = Nesting(function)
        thread = shader.built_in("vk_thread", 0) if shader.guarded else 0
        self.memories = Memories(shader.out, function, shader.module.variables, thread)
        self._tables = self.memories.tables_address() if self.memories.tables else 0
        self._ids = parameters
        self._sharing_global = _blocks_from(function, "vk_share_global")
        self._matrices = cooperative.Matrices(shader.out, self._read, self._shared_pointer)
        self._variables = dict[tuple[str, str], int]()
        self._block = self._nesting.entry
        self._vectors = dict[Instruction, Vector]()
        self._words = dict[Instruction, int]()
        self._definitions = {
            one.result: (one, block) for block, instructions in function.blocks.items() for one in instructions
        }
        self._outliving = {
            value.name
            for block, instructions in function.blocks.items()
            for one in instructions
            for at, value in enumerate(one.operands)
            if self._is_behind_loop(value.name, one.labels[at] if one.op == "phi" else block)
        }

    def emit(self) -> None:
        out = self._out
        self._emit_block(self._nesting.entry)
        if self._function.type == "void":
            out.do("Return")
        else:
            type_ = self._arithmetic.type_of(self._function.type)
            out.do("ReturnValue", out.op("Load", type_, self._variable("result", "", type_)))

    # -- values ------------------------------------------------------------------------------------------------------

    def _variable(self, use: str, name: str, type_: int) -> int:
        if (use, name) not in self._variables:
            self._variables[use, name] = self._out.variable(Storage.FUNCTION, type_)
        return self._variables[use, name]

    def _type(self, one: Instruction) -> int:
        is_offset = one.type == "ptr" and self.memories.is_narrow(one.result)
        return self._out.u32 if is_offset else self._arithmetic.type_of(one.type)

    def _is_behind_loop(self, name: str, block: str) -> bool:
        loop = self._nesting.innermost.get(self._definitions[name][1]) if name in self._definitions else None
        return loop is not None and block not in self._nesting.loops[loop]

    def _define(self, one: Instruction, id_: int) -> None:
        self._ids[one.result] = id_
        if one.result in self._outliving:
            self._out.do("Store", self._variable("kept", one.result, self._type(one)), id_)

    def _register(self, name: str) -> int:
        if self._matrices.holds(name):
            raise NotImplementedError("a matrix that is kept in memory, or chosen at run time")
        if self._is_behind_loop(name, self._block):
            type_ = self._type(self._definitions[name][0])
            return self._out.op("Load", type_, self._variable("kept", name, type_))
        return self._ids[name]

    def _base(self, pointer: Value) -> tuple[int, int]:
        """Return the id and the constant offset whose sum is a pointer, in the pointer's own width."""
        if pointer.name not in self.memories.starts:
            return self._register(pointer.name), pointer.offset
        base = self._out.constant(0) if self.memories.is_narrow(pointer.name) else self._tables
        return base, self.memories.starts[pointer.name] + pointer.offset

    def _read(self, value: Value, *, narrow: bool = False) -> int:
        """Return the id of an operand. A pointer has 64 bits, unless ``narrow``."""
        out = self._out
        if value.name[0] not in "%@":
            return out.constant(literal_bits(value), out.u32 if narrow else self._arithmetic.type_of(value.type))
        if value.type != "ptr":
            return self._register(value.name)
        found, offset = self._base(value)
        type_ = out.u32 if self.memories.is_narrow(value.name) else out.u64
        if offset:
            found = out.op("IAdd", type_, found, out.constant(offset, type_))
        if type_ == out.u32 and not narrow:
            # Bit 40 keeps a negative offset from borrowing from the memory's number.
            tag = self.memories.number(self.memories.of(value.name)[0]) << 56 | 1 << 40
            return out.op("IAdd", out.u64, out.op("SConvert", out.u64, found), out.constant(tag, out.u64))
        return out.op("UConvert", out.u32, found) if narrow and type_ == out.u64 else found

    def _read_like(self, one: Instruction, value: Value) -> int:
        """Return an operand in the representation of an instruction's result."""
        return self._read(value, narrow=one.type == "ptr" and self.memories.is_narrow(one.result))

    # -- blocks ------------------------------------------------------------------------------------------------------

    def _emit_block(self, block: str) -> set[str]:
        """Emit a block with all that it dominates, and return the blocks where threads may go next."""
        if block not in self._nesting.loops:
            return self._emit_scope(block)
        behind = self._nesting.behind[block]
        inside = self._nesting.loops[block]
        self._clear_flags(behind)
        with self._out.loop(self._variable("again", block, self._out.bool), may_unroll=not self._shader.guarded):
            kept = (self._definitions[name] for name in sorted(self._outliving))
            self._forget("kept", [one for one, home in kept if home in inside])
            self._forget("phi", [one for later in behind for one in self._phis(later)])
            wanted = self._emit_scope(block)
        return self._emit_in_turn(behind, wanted - {block})

    def _emit_scope(self, block: str) -> set[str]:
        *instructions, last = self._function.blocks[block]
        predecessors = self._nesting.predecessors
        within = self._nesting.within[block]
        arms = [one for one in within if last.op == "br" and predecessors[one] == [block]]
        later = [one for one in within if one not in arms]
        self._block = block
        self._vectors = find_vectors(self._function.blocks[block])
        for one in instructions:
            if found := self._emit_instruction(one):
                self._define(one, found)
        self._clear_flags(later)
        self._forget("phi", [one for target in later if target not in last.labels for one in self._phis(target)])
        return self._emit_in_turn(later, self._emit_branch(last, arms))

    def _emit_in_turn(self, blocks: Sequence[str], wanted: set[str]) -> set[str]:
        out = self._out
        for block in blocks:
            if wanted == {block}:
                wanted = self._emit_block(block)
                continue
            for _ in out.branches(out.op("Load", out.bool, self._variable("go", block, out.bool)), True):
                wanted = wanted - {block} | self._emit_block(block)
        return wanted

    def _emit_branch(self, last: Instruction, arms: Sequence[str]) -> set[str]:
        out = self._out
        block = self._block
        if last.op in ("ret", "unreachable"):
            for value in last.operands:
                out.do("Store", self._variable("result", "", self._type(last)), self._read(value))
            return {_END}
        conditions = self._conditions(last)
        for target, condition in conditions.items():
            # Storing for a branch that is not taken does no harm: a block's true predecessor stores last.
            for phi in self._phis(target):
                value = phi.operands[phi.labels.index(block)]
                out.do("Store", self._variable("phi", phi.result, self._type(phi)), self._read_like(phi, value))
            if target not in arms:
                flag = "again" if self._nesting.is_backward(block, target) else "go"
                out.do("Store", self._variable(flag, target, out.bool), condition)
        wanted = conditions.keys() - set(arms)
        if arms and len(conditions) == 1:
            return self._emit_block(arms[0])
        if arms:
            for outcome in out.branches(conditions[last.labels[0]], *(arm == last.labels[0] for arm in arms)):
                wanted |= self._emit_block(last.labels[not outcome])
        return wanted

    def _conditions(self, branch: Instruction) -> dict[str, int]:
        """Return the id of the condition under which a branch takes each of its targets."""
        out = self._out
        first, *others = branch.labels
        if set(others) <= {first}:
            return {first: out.constant(1, out.bool)}
        value, *cases = map(self._read, branch.operands)
        if branch.op == "br":
            return {first: value, others[0]: out.op("LogicalNot", out.bool, value)}
        found = dict[str, int]()
        any_case = out.constant(0, out.bool)
        for case, target in zip(cases, others, strict=True):
            if target != first:
                matches = out.op("IEqual", out.bool, value, case)
                found[target] = out.op("LogicalOr", out.bool, matches, found.get(target, out.constant(0, out.bool)))
                any_case = out.op("LogicalOr", out.bool, matches, any_case)
        return found | {first: out.op("LogicalNot", out.bool, any_case)}

    def _phis(self, block: str) -> list[Instruction]:
        return [one for one in self._function.blocks[block] if one.op == "phi"]

    def _clear_flags(self, blocks: Sequence[str]) -> None:
        for block in blocks:
            self._out.do("Store", self._variable("go", block, self._out.bool), self._out.constant(0, self._out.bool))

    def _forget(self, use: str, instructions: Sequence[Instruction]) -> None:
        """Make variables undefined, or the driver would keep their old values in registers around a loop."""
        for one in instructions:
            type_ = self._type(one)
            self._out.do("Store", self._variable(use, one.result, type_), self._out.shared_global("Undef", type_))

    # -- instructions ------------------------------------------------------------------------------------------------

    def _emit_instruction(self, one: Instruction) -> int:
        out = self._out
        name = name_of(one)
        if name in _IGNORED:
            return 0
        if name == "phi":
            return out.op("Load", self._type(one), self._variable("phi", one.result, self._type(one)))
        if name == "select":
            condition, *values = one.operands
            return out.op("Select", self._type(one), self._read(condition), *(self._read_like(one, v) for v in values))
        if name == "getelementptr":
            return self._emit_address(one)
        if name in ("load", "store", "atomicrmw", "llvm.memcpy", "llvm.memmove", "llvm.memset"):
            return self._emit_access(one, name)
        if name.startswith(cooperative.PREFIX):
            return self._matrices.translate(one)
        if name in (*_BUILT_INS, "vk_blocks", "vk_threads"):
            return self._emit_index(name, *(int(axis.name) for axis in one.operands))
        if name in _BARRIERS:
            self._arithmetic.barrier(_BARRIERS[name], orders_global=self._block in self._sharing_global)
            return 0
        if name == "icmp" and self._are_offsets_alike(one.operands):
            signed = one.detail if one.detail in ("eq", "ne") else f"s{one.detail[1:]}"
            as_words = Instruction("", "icmp", "i1", [Value("i32", "")], signed)
            return self._arithmetic.translate(as_words, [self._read(value, narrow=True) for value in one.operands])
        operands = list(map(self._read, one.operands))
        if name in _EXACT:
            words = [out.op("Bitcast", out.u32, operand) for operand in operands]
            return out.op(
                "Bitcast", out.f32, out.op("FunctionCall", out.u32, self._shader.emit(_EXACT[name])[0], *words)
            )
        return self._arithmetic.translate(one, operands)

    def _emit_index(self, name: str, axis: int | None = None) -> int:
        """The host may run a grid in slices, so it passes the grid's size and the slice's first block."""
        if axis is None:
            return self._shader.threads if name == "vk_threads" else self._shader.built_in(name)
        if name == "vk_blocks":
            return self.memories.header_word(BLOCKS_AT + 4 * axis)
        found = self._shader.built_in(name, axis)
        if name == "vk_block":
            return self._out.op("IAdd", self._out.u32, found, self.memories.header_word(FIRST_BLOCK_AT + 4 * axis))
        return found

    def _are_offsets_alike(self, values: Sequence[Value]) -> bool:
        a, b = (value.name for value in values)
        return self.memories.is_narrow(a) and self.memories.is_narrow(b) and self.memories.of(a) == self.memories.of(b)

    def _emit_address(self, one: Instruction) -> int:
        out = self._out
        type_ = self._type(one)
        base, *indices = one.operands
        found = self._read_like(one, base)
        for index, stride in zip(indices, one.numbers, strict=True):
            width = "i32" if type_ == out.u32 else "i64"
            term = self._arithmetic.resized(index.type, self._read(index), width, signed=True)
            if stride != 1:
                term = out.op("IMul", type_, term, out.constant(stride, type_))
            found = out.op("IAdd", type_, found, term)
        return found

    def _emit_access(self, one: Instruction, name: str) -> int:
        out = self._out
        alignment = one.numbers[0] if one.numbers else 4
        if one in self._vectors:
            return self._emit_part_of_vector(one, self._vectors[one])
        if name == "load":
            size_bytes = (bits_of(one.type) + 7) // 8
            words = self._load(one.operands[0], size_bytes, alignment, one.volatile)
            return words[0] if one.type == "ptr" and self._type(one) == out.u32 else self._from_words(one.type, words)
        if name == "store":
            value, pointer = one.operands
            self._store(pointer, (bits_of(value.type) + 7) // 8, alignment, self._to_words(value), one.volatile)
            return 0
        if name == "atomicrmw":
            return self._emit_atomic(one)
        to, source, size, volatile = one.operands
        if size.name[0] == "%":
            raise NotImplementedError(f"{name} of a size that is known only at run time")
        size_bytes = int(size.name)
        is_volatile = volatile.name == "true"
        if name == "llvm.memset":
            words = [out.op("IMul", out.u32, self._read(source), out.constant(0x01010101))] * size_bytes
        else:
            words = self._load(source, size_bytes, one.numbers[1], is_volatile)
        self._store(to, size_bytes, alignment, words, is_volatile)
        return 0

    def _emit_part_of_vector(self, one: Instruction, vector: Vector) -> int:
        """Load a vector at its first member, or store it at its last."""
        start, size_bytes, members = vector
        if one.op == "load":
            if one is members[0]:
                words = self._load(start, size_bytes, size_bytes, False)
                self._words |= {load: words[(load.operands[0].offset - start.offset) // 4] for load in members}
            return self._from_words(one.type, [self._words.pop(one)])
        if one is members[-1]:
            stores = sorted(members, key=lambda store: store.operands[1].offset)
            self._store(
                start, size_bytes, size_bytes, [self._to_words(store.operands[0])[0] for store in stores], False
            )
        return 0

    def _emit_atomic(self, one: Instruction) -> int:
        out = self._out
        pointer, value = one.operands
        if one.detail not in _ATOMICS or value.type != "i32" or len(self.memories.of(pointer.name)) != 1:
            raise NotImplementedError(f"this atomic {one.detail}")
        (address,) = self._addresses(pointer)
        scope = out.constant(Scope.QUEUE if address.memory == GLOBAL else Scope.WORKGROUP)
        operands = self.memories.pointer(address, 4), scope, out.constant(0), self._read(value)
        return out.op(f"Atomic{_ATOMICS[one.detail]}", out.u32, *operands)

    def _shared_pointer(self, pointer: Value, size_bytes: int) -> int:
        if self.memories.of(pointer.name) != [SHARED]:
            raise NotImplementedError("a matrix outside shared memory")
        (address,) = self._addresses(pointer)
        return self.memories.pointer(address, size_bytes)

    def _addresses(self, pointer: Value) -> Iterator[Address]:
        """Yield a pointer's address in each memory that it may be in, under a test that it is there."""
        out = self._out
        memories = self.memories.of(pointer.name)
        if not memories or pointer.name in UNDEFINED:  # code that never runs
            return
        base, offset = self._base(pointer)

        def among(first: str, *others: str) -> Iterator[Address]:
            is_offset = first == GLOBAL or self.memories.is_narrow(pointer.name)
            address = Address(first, base if is_offset else out.op("UConvert", out.u32, base), offset)
            if not others:
                yield address
                return
            number = out.op("ShiftRightLogical", out.u64, base, out.constant(56))
            is_there = out.op("IEqual", out.bool, number, out.constant(self.memories.number(first), out.u64))
            for outcome in out.branches(is_there, True, False):
                yield from [address] if outcome else among(*others)

        yield from among(*memories)

    def _load(self, pointer: Value, size_bytes: int, alignment: int, volatile: bool) -> list[int]:
        out = self._out
        if len(self.memories.of(pointer.name)) == 1:
            (address,) = self._addresses(pointer)
            return self.memories.load(address, size_bytes, alignment, volatile)
        variables = [self._variable("word", str(at), out.u32) for at in range(0, size_bytes, 4)]
        for address in self._addresses(pointer):
            for variable, word in zip(
                variables, self.memories.load(address, size_bytes, alignment, volatile), strict=True
            ):
                out.do("Store", variable, word)
        return [out.op("Load", out.u32, variable) for variable in variables]

    def _store(self, pointer: Value, size_bytes: int, alignment: int, words: Sequence[int], volatile: bool) -> None:
        for address in self._addresses(pointer):
            self.memories.store(address, size_bytes, alignment, words, volatile)

    def _from_words(self, type_: str, words: Sequence[int]) -> int:
        out = self._out
        if len(words) == 2:
            return out.op("Bitcast", out.u64, out.op("CompositeConstruct", out.type("Vector", out.u32, 2), *words))
        if type_ == "float":
            return out.op("Bitcast", out.f32, words[0])
        return self._arithmetic.resized("i32", words[0], "i1") if type_ == "i1" else words[0]

    def _to_words(self, value: Value) -> list[int]:
        out = self._out
        found = self._read(value)
        if value.type == "float":
            return [out.op("Bitcast", out.u32, found)]
        if bits_of(value.type) <= 32:
            return [self._arithmetic.resized(value.type, found, "i32")]
        pair = out.op("Bitcast", out.type("Vector", out.u32, 2), found)
        return [out.op("CompositeExtract", out.u32, pair, at) for at in range(2)]
