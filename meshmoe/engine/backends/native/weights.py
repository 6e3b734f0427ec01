"""Packs the weights of transformers' modules for the C library, and builds a model's RoPE tables."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Mapping, Sequence
from ctypes import addressof
from dataclasses import replace
from functools import cache, cached_property
from typing import Any, Protocol
from weakref import WeakValueDictionary

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from meshmoe.core.errors import CapacityError
from meshmoe.core.resources import memory
from meshmoe.core.system import system
from meshmoe.core.units import format_size
from meshmoe.engine.backends.native.rope import Rotation, rotation_of
from meshmoe.engine.backends.transformers.model import switch_tokens
from meshmoe.engine.kvcache.blocks import BLOCK_TOKENS
from meshmoe.model.gguf.names import parts_of
from meshmoe.model.trunk import QuantizedWeights
from meshmoe.native.elementary import exp, log
from meshmoe.native.library import Kind, LayerTable, MatrixTable, Mixer
from meshmoe.native.matrix import BLOCK, Matrix, StoredMatrix, dequantize, plain_matrix
from meshmoe.native.packed_files import PackedFiles, pack_trunk, trunk_name
from meshmoe.native.packed_format import MappedFile

_ROUTER_GROUP = 64
"""The number of consecutive inputs in each partial sum of a router's score, as in ``source/blocks/router.h``."""

_RAM_SHARE_MAX = 0.9
"""The most of a machine's RAM that a trunk may take. Memory that is not free now counts, as systems can reclaim it."""


class UnsupportedModelError(Exception):
    """The native backend cannot run a model. The message names the unsupported feature."""


def require(condition: bool, otherwise: str) -> None:
    """Raise `UnsupportedModelError` with the message `otherwise` unless the condition holds."""
    if not condition:
        raise UnsupportedModelError(otherwise)


def _trunk_ram_bytes_max() -> int:
    return int(_RAM_SHARE_MAX * memory().total_bytes)


def require_ram(trunk_bytes: int) -> None:
    """Raise `CapacityError` where keeping so much of a trunk in RAM would get the process killed."""
    most_bytes = _trunk_ram_bytes_max()
    if trunk_bytes > most_bytes:
        raise CapacityError(
            f"this node needs at least {format_size(trunk_bytes)} of memory for the model's trunk (all weights except "
            f"the experts), and has {format_size(most_bytes)}. Only the native backend can leave the trunk on disk, "
            "in a packed copy: omit --packed-copy off and --decode generic, free disk space, or choose a smaller model"
        )


def cache_bytes(layer: LayerTable, kv_dtype: Kind) -> int:
    """Return the bytes of a layer's keys and values in one KV block, without compressed entries and indexer keys."""
    if layer.kv_distance or layer.mixer not in (Mixer.ATTENTION, Mixer.LATENT, Mixer.COMPRESSED):
        return 0
    key_dim = layer.head_dim if layer.mixer == Mixer.ATTENTION else layer.head_dim - layer.value_dim
    return int(BLOCK_TOKENS * layer.kv_heads * _record_bytes(kv_dtype, key_dim, layer.value_dim))


def _record_bytes(kv_dtype: Kind, *dims: int) -> int:
    """Return the bytes of one head's key and value at one position, as ``source/attention/codes.h`` lays them out."""
    if kv_dtype == Kind.F32:
        return 4 * sum(dims)
    if kv_dtype != Kind.Q8_0:
        return sum(-(-dim // 16) * 32 for dim in dims) + 16
    blocks = sum(-(-dim // BLOCK) for dim in dims)
    return blocks * BLOCK + -(-(8 + blocks) // 16) * 16


class TrunkWeights:
    """Packs a trunk's weights, and keeps the packed memory alive.

    Attributes:
        size_bytes: Total size of the matrices packed so far.
        ram_bytes: The part of it that is not mapped from files.
        groups: The matrices that were packed between each `release` and the next.
    """

    def __init__(
        self,
        trunk: nn.Module,
        quantized: Mapping[str, StoredMatrix],
        rounded: Kind | None,
        files: PackedFiles | None = None,
    ) -> None:
        """Prepare to pack a model.

        Args:
            trunk: The model without its routed experts.
            quantized: The quantized matrices, which the modules do not hold, by parameter name.
            rounded: The format to quantize float matrices to, if any.
            files: Where to map the packed matrices from; None to keep them in RAM.
        """
        self._names = {id(module): name for name, module in trunk.named_modules()}
        self._quantized = quantized
        self._rounded = rounded
        self._files = files
        self.groups: list[list[Matrix]] = [[]]
        self._kept: list[object] = []
        self._used: dict[int, Any] = {}
        self._divided: StoredMatrix | None = None
        """The matrix whose rows were packed last. Holding it saves reading it again for its other rows."""
        self._ram_bytes_max = _trunk_ram_bytes_max()
        self.size_bytes = 0
        self.ram_bytes = 0

    def stored(self, module: Any) -> StoredMatrix:
        """Return a module's matrix in its published format."""
        weight = module.weight
        found = self._quantized.get(f"{self._names[id(module)]}.weight")
        if found is None and (parts := self.parts(module)):  # their rows follow each other
            found = stacked([parts[name] for name in parts_of(f"{self._names[id(module)]}.weight")])
        if found is None:
            require(weight.device.type == "cpu", "weights that are not in CPU memory")
            found = plain_matrix(weight.data)
        self._used[id(module)] = module
        return found

    def is_tied(self, one: Any, other: Any) -> bool:
        """Return whether two modules share their weight, without reading it."""
        if not (one.weight.is_meta or other.weight.is_meta):
            return bool(one.weight.data_ptr() == other.weight.data_ptr())
        names = [f"{self._names[id(module)]}.weight" for module in (one, other)]
        return isinstance(self._quantized, QuantizedWeights) and names[0] in self._quantized.same(names[1])

    def parts(self, module: Any) -> dict[str, StoredMatrix]:
        """Return the parts of a module's matrix by name, if the checkpoint splits it; otherwise an empty dict."""
        name = f"{self._names[id(module)]}.weight/"
        return {whole.removeprefix(name): self._quantized[whole] for whole in self._quantized if whole.startswith(name)}

    def matrix(
        self, module: Any, rows: Tensor | None = None, *, exact: bool = False, times: float = 1.0
    ) -> MatrixTable:
        """Pack a module's weight and bias.

        Args:
            module: A linear layer, an embedding or a router. None gives an empty matrix.
            rows: The output rows to pack, in order; None for all.
            exact: Whether to keep float weights unquantized in any case.
            times: Factor of the outputs.
        """
        if module is None:
            return MatrixTable()
        bias = getattr(module, "bias", None)
        if bias is not None:
            bias = (bias.data if rows is None else bias.data[rows]) * times
        rounded = None if exact else self._rounded
        name = self._file_name(module, rows, bias, rounded)
        found = None if self._files is None or name is None else self._files.find(name)
        if found is not None:
            self._used[id(module)] = module
            (table,) = self._count(list(found.values()))
        else:
            stored = self.stored(module) if rows is None else self._rows(module, rows)
            (table,) = self._add([stored], bias, rounded, name)
        table.factor *= times
        return table

    def _file_name(self, module: Any, rows: Tensor | None, bias: Tensor | None, rounded: Kind | None) -> str | None:
        """Name the packed file of a module's matrix without reading that. Returns None if only its content can."""
        identity = self._quantized.identity if isinstance(self._quantized, QuantizedWeights) else None
        if identity is None or not module.weight.is_meta:
            return None
        return trunk_name((identity, self._names[id(module)], rounded), [rows, bias])

    def _rows(self, module: Any, rows: Tensor) -> StoredMatrix:
        """Return some rows of a module's matrix. Those of one part stay quantized even if the parts' scales differ."""
        named = self.parts(module)
        parts = [named[name] for name in parts_of(f"{self._names[id(module)]}.weight") if name in named]
        if len({part.scheme for part in parts}) == 1:
            begin = 0
            for part in parts:
                if begin <= int(rows.min()) and int(rows.max()) < begin + part.outputs:
                    self._used[id(module)] = module
                    return part.rows(rows - begin)
                begin += part.outputs
        self._divided = self.stored(module)
        return self._divided.rows(rows)

    def router(self, module: Any) -> MatrixTable:
        """Pack a router, or the gate of a shared expert. Float weights stay unquantized, and are summed in groups."""
        table = self.matrix(module, exact=True)
        if table.kind < Kind.FP8:
            table.group = _ROUTER_GROUP
        return table

    def pack(self, stored: StoredMatrix, bias: Tensor | None = None, *, exact: bool = False) -> MatrixTable:
        """Pack a matrix."""
        return self._add([stored], bias, None if exact else self._rounded)[0]

    def heads(self, matrices: Iterable[StoredMatrix]) -> int:
        """Pack one matrix per head. Returns the address of the array of their tables."""
        tables = self._add(list(matrices), None, self._rounded)
        return self.hold((MatrixTable * len(tables))(*tables))

    def _add(
        self, stored: Sequence[StoredMatrix], bias: Tensor | None, rounded: Kind | None, name: str | None = None
    ) -> list[MatrixTable]:
        return self._count(pack_trunk(self._files, stored, bias, rounded, name))

    def _count(self, matrices: list[Matrix]) -> list[MatrixTable]:
        """Keep packed matrices alive, add their sizes to the totals, and return their tables."""
        self.groups[-1] += matrices
        self.size_bytes += sum(matrix.size_bytes for matrix in matrices)
        self.ram_bytes += sum(matrix.size_bytes for matrix in matrices if MappedFile.of(matrix) is None)
        if self.ram_bytes > self._ram_bytes_max:
            require_ram(self.ram_bytes)
        return [matrix.table for matrix in matrices]

    def hold(self, thing: Any) -> int:
        """Keep a structure or tensor alive as long as this object, and return its address."""
        self._kept.append(thing)
        return int(thing.data_ptr()) if isinstance(thing, Tensor) else addressof(thing)

    def numbers(self, owner: Any, name: str = "weight") -> int | None:
        """Return the address of a float32 copy of a module's vector, or None if the module has none."""
        tensor = getattr(owner, name, None)
        return None if tensor is None else self.keep(tensor.data)

    def norm(self, module: Any) -> int | None:
        """Return the address of a norm's effective weights, or None if there is no norm or it has no weights."""
        weight = getattr(module, "weight", None)
        return None if weight is None else self.keep(weight.data.float() + norm_offset(module.__class__))

    def keep(self, numbers: Tensor) -> int:
        """Keep a float32 copy of a tensor, and return its address. Raises `ValueError` if it is quantized."""
        if numbers.is_meta:
            raise ValueError(f"a tensor of shape {list(numbers.shape)} that is no weight matrix is quantized")
        # Copy even float32 tensors, because the trunk may be freed.
        copy = numbers.to(torch.float32, copy=True).contiguous()
        self._kept.append(copy)
        return int(copy.data_ptr())

    def retain(self, module: Any) -> None:
        """Keep a module's weight through the next `release`, because later layers pack other rows of it."""
        self._used.pop(id(module), None)

    def release(self) -> None:
        """Free the original weights of the modules that have been packed."""
        for module in self._used.values():
            module.weight = nn.Parameter(torch.empty(0), requires_grad=False)
        self._used.clear()
        self._divided = None
        self.groups.append([])
        if self._files is not None:  # The allocator may otherwise keep the freed copies of many layers.
            system.release_free_memory()


class TrunkShapes(TrunkWeights):
    """A `TrunkWeights` for dry runs, which reads, packs and frees nothing."""

    def __init__(self, trunk: nn.Module) -> None:
        """Prepare a dry run on a model without its routed experts."""
        super().__init__(trunk, {}, None)

    def stored(self, module: Any) -> StoredMatrix:
        """Return a matrix with the module's shape and no data."""
        return plain_matrix(torch.empty(module.weight.shape, dtype=torch.float32, device="meta"))

    def _add(
        self, stored: Sequence[StoredMatrix], bias: Tensor | None, rounded: Kind | None, name: str | None = None
    ) -> list[MatrixTable]:
        """Return tables that have only the shapes."""
        return [MatrixTable(outputs=one.outputs, inputs=one.inputs) for one in stored]

    def heads(self, matrices: Iterable[StoredMatrix]) -> int:
        """Return a null address."""
        return 0

    def keep(self, numbers: Tensor) -> int:
        """Return a null address."""
        return 0


def stacked(parts: Sequence[StoredMatrix]) -> StoredMatrix:
    """Concatenate the parts' rows. Parts with different formats or factors are dequantized, which is lossless."""
    if len({(part.scheme, part.factor, part.group) for part in parts}) > 1:
        return plain_matrix(torch.cat([torch.from_numpy(dequantize(part)) for part in parts]))
    codes = torch.cat([part.codes for part in parts])
    scales = [part.scales for part in parts if part.scales is not None]
    return replace(parts[0], outputs=len(codes), codes=codes, scales=torch.cat(scales) if scales else None)


def transposed(matrix: StoredMatrix) -> StoredMatrix:
    """Transpose a matrix. A quantized one is dequantized first, losslessly, since its scales would no longer fit."""
    plain = matrix.scheme in ("F32", "F16", "BF16")
    return plain_matrix((matrix.codes if plain else torch.from_numpy(dequantize(matrix))).T)


@cache
def norm_offset(kind: Any) -> float:
    """Return the number that a norm class adds to its weights: 1 if it stores them as offsets from 1, else 0."""
    probe = kind(1)
    with torch.no_grad():
        probe.weight.zero_()
        return float(probe(torch.ones(1, dtype=torch.float32)).round()) if not isinstance(probe, nn.LayerNorm) else 0.0


ROTATED = 256
"""RoPE tables are computed in aligned blocks of this many positions."""

_LASTING_ROPE_BYTES = 128 << 20
"""The tables of the first positions stay in memory up to this size. Those of Gemma 4 take 6 KiB per position."""

_HELD_BEHIND_TOKENS = 1024
"""How far before its computed length a sequence still holds the tables."""

_KNOWN = ("default", "linear", "llama3", "yarn", "longrope", "proportional")

_HALVES = ("GptOssRotaryEmbedding", "DeepseekV2RotaryEmbedding", "Llama4TextRotaryEmbedding")
"""These modules return one half of each table, which applies to both halves of a head."""

_INTERLEAVED = ("Cohere2MoeRotaryEmbedding", "DeepseekV4RotaryEmbedding")
"""These modules return each number twice in a row."""


@cache
def _log_of(number: int) -> float:
    return float(log(number))


class _RopeUser(Protocol):
    """The part of `meshmoe.engine.kvcache.blocks.KvSequence` that keeps tables alive while its steps point to them."""

    rope_blocks: dict[tuple[int, bool], object]

    @property
    def length(self) -> int:
        """The number of tokens that it has computed."""


class _RopeBlock:
    """The cosines and sines of `ROTATED` positions in each table, with their addresses and bytes per position."""

    def __init__(self, tables: list[tuple[Tensor, Tensor]]) -> None:
        self.tables = tables
        places = [(numbers.data_ptr(), numbers[0].nbytes) for pair in tables for numbers in pair]
        self.places = [*places, (0, 0), (0, 0)][:4]
        self.size_bytes = ROTATED * sum(size_bytes for _, size_bytes in places)


class RopeTables:
    """The cosines and sines of RoPE, with the same bits on every machine.

    A model has one table, two if its layer types differ, or none if it does not use RoPE.

    Addresses stay valid for good, unless the caller names the ``user`` of a position, and that position's ``index`` in
    it. The tables of late positions then last only until that sequence has left them behind.

    Attributes:
        switch_tokens: See `CacheTraits`.
    """

    def __init__(self, config: Any, module: Any, dtype: torch.dtype) -> None:
        """Prepare a model's tables, which are computed on first use. ``module`` is its rotary embedding, or None.

        Raises:
            UnsupportedModelError: The frequencies depend on more than a token's position, or are not the module's.
        """
        rope = getattr(config, "rope_parameters", None) or {}
        for one in [rope, *(value for value in rope.values() if isinstance(value, dict))]:
            kind = one.get("rope_type", "default")
            # Hunyuan calls its RoPE "dynamic", but with `alpha` the base is scaled only once.
            require(
                kind in _KNOWN or bool(one.get("alpha")),
                f"RoPE of type {kind}, whose frequencies change with the sequence length",
            )
        self.switch_tokens = switch_tokens(config)
        self._config = config
        self._module = module
        self._dtype = dtype
        self._temperature_beta = float(rope.get("llama_4_scaling_beta") or getattr(config, "attn_scale", 0) or 0)
        self._temperature_step: int = rope.get("original_max_position_embeddings") or 1
        self._counts_itself = hasattr(config, "floor_scale")
        if self._counts_itself:
            self._temperature_step = config.floor_scale
        by_layer = module is not None and "layer_type" in inspect.signature(module.forward).parameters
        self._types: list[str] = config.layer_types if by_layer else []
        if "compress" in rope:  # DeepSeek-V4 has other names for its layer types
            self._types = ["main" if one == "sliding_attention" else "compress" for one in self._types]
        self._kinds: list[str | None] = [*sorted(set(self._types) - {"conv"})] or [None]
        require(len(self._kinds) <= 2, "more than two RoPE configurations")
        lengths = []
        if module is not None:
            lengths = [False] if self.switch_tokens is None else [False, True]
        self._rotations = {(kind, long): self._rotation(kind, long=long) for kind in self._kinds for long in lengths}
        self._lasting: dict[tuple[int, bool], _RopeBlock] = {}
        self._in_use = WeakValueDictionary[tuple[int, bool], _RopeBlock]()

    def of(self, attention: Any) -> tuple[int, int]:
        """Return the index of a layer's table, and how many dimensions of each head it rotates."""
        if self._module is None:
            return 0, 0
        kind = self._kinds.index(self._types[attention.layer_idx]) if len(self._kinds) > 1 else 0
        return kind, self._block(self._kinds[kind], 0, long=False)[0].shape[1]

    def rotations(
        self, position: int, *, long: bool, user: _RopeUser | None = None, index: int = 0
    ) -> tuple[int, int, int, int]:
        """Return the addresses of one position's cosines and sines in both tables, each ``[rotary dim]`` float32.

        ``long`` selects LongRoPE's frequencies for sequences longer than `switch_tokens`.
        """
        if self._module is None:
            return 0, 0, 0, 0
        block, row = divmod(position, ROTATED)
        made = self._lasting.get((block, long)) or self._take(block, long, user, position - index)
        (cos, size), (sin, _), (other_cos, other_size), (other_sin, _) = made.places
        return cos + row * size, sin + row * size, other_cos + row * other_size, other_sin + row * other_size

    def rotated(
        self, begin: int, end: int, *, long: bool, user: _RopeUser | None = None, index: int = 0
    ) -> NDArray[np.int64]:
        """Return the `rotations` of consecutive positions, as ``[4, end - begin]``. ``index`` is the first one's."""
        found = np.zeros((4, end - begin), np.int64)
        for block in range(begin // ROTATED, -(-end // ROTATED) if self._module is not None else 0):
            first = max(begin, block * ROTATED)
            last = min(end, (block + 1) * ROTATED)
            made = self._lasting.get((block, long)) or self._take(block, long, user, begin - index)
            rows = np.arange(first - block * ROTATED, last - block * ROTATED)
            for at, (address, size_bytes) in enumerate(made.places):
                found[at, first - begin : last - begin] = address + rows * size_bytes
        return found

    def rotated_to(self, positions: NDArray[np.int32]) -> tuple[NDArray[np.int64], object]:
        """Like `rotated`, for M-RoPE positions ``[3, n]``. Also returns the tensors that must outlive the addresses.

        The values are taken from the tables for text tokens, so a row's bits do not depend on its batch.
        """
        whole = [self._block(None, number, long=False) for number in range(int(positions.max()) // ROTATED + 1)]
        first, second = self._parts
        made = []
        for side in range(2):
            table = torch.cat([block[side] for block in whole])
            rows = [table[torch.from_numpy(one).long()] for one in positions]
            made.append(torch.where(first, rows[0], torch.where(second, rows[1], rows[2])).contiguous())
        found = np.zeros((4, positions.shape[1]), np.int64)
        for side, numbers in enumerate(made):
            found[side] = numbers.data_ptr() + np.arange(len(numbers)) * numbers.shape[1] * numbers.element_size()
        return found, made

    @cached_property
    def _parts(self) -> list[Tensor]:
        """Masks of the frequencies that follow the first and the second component of an M-RoPE position."""
        turns = []
        for part in range(2):
            position = torch.zeros(3, 1, 1, dtype=torch.int64)
            position[part] = 1
            _, sin = self._module(torch.zeros(1, 1, dtype=torch.float32), position_ids=position)
            turns.append(sin[0, 0] != 0)
        return turns

    def query_scales(self, begin: int, end: int) -> float | list[float]:
        """Return the `query_scale` of consecutive positions."""
        return [self.query_scale(at) for at in range(begin, end)] if self._temperature_beta else 1.0

    def query_scale(self, position: int) -> float:
        """Return the factor of a token's queries. Some models raise it at long positions (temperature tuning)."""
        if not self._temperature_beta:
            return 1.0
        return 1.0 + self._temperature_beta * _log_of(1 + (position + self._counts_itself) // self._temperature_step)

    def _block(self, kind: str | None, number: int, *, long: bool) -> tuple[Tensor, Tensor]:
        made = self._lasting.get((number, long)) or self._take(number, long, None, 0)
        return made.tables[self._kinds.index(kind)]

    def _take(self, number: int, long: bool, user: _RopeUser | None, shift: int) -> _RopeBlock:
        """Return a block and keep it alive. ``shift`` is a position less its index, which only falls along a text."""
        key = number, long
        made = self._in_use.get(key)
        if made is None:
            made = _RopeBlock([self._rotate(kind, number * ROTATED, long=long) for kind in self._kinds])
            self._in_use[key] = made
        if user is None or (number + 1) * made.size_bytes <= _LASTING_ROPE_BYTES:
            self._lasting[key] = made
        elif key not in user.rope_blocks:
            first = (user.length + shift - _HELD_BEHIND_TOKENS) // ROTATED
            user.rope_blocks = {old: block for old, block in user.rope_blocks.items() if old[0] >= min(first, number)}
            user.rope_blocks[key] = made
        return made

    def _rotate(self, kind: str | None, begin: int, *, long: bool) -> tuple[Tensor, Tensor]:
        rotation, dtype = self._rotations[kind, long and self.switch_tokens is not None]
        tables = rotation.tables(np.arange(begin, begin + ROTATED))
        cos, sin = (torch.from_numpy(np.tile(half, 2)).to(dtype).float() for half in tables)
        return cos, sin

    def _rotation(self, kind: str | None, *, long: bool) -> tuple[Rotation, torch.dtype]:
        """Return the rotation that the model's module computes, and the dtype that the module rounds its tables to."""
        cos, sin = (table.numpy() for table in self._module_tables(kind, torch.float32, long=long))
        for dim in (2 * len(cos), 2 * len(cos) - 1):  # a fraction of a head can be an odd number of dimensions
            rotation = rotation_of(self._config, kind, dim, long=long)
            if isinstance(learned := getattr(self._module, "alpha", None), Tensor):  # Mistral Large 4
                factors = exp(learned.data.float().numpy()).astype(np.float32)
                rotation = rotation._replace(frequencies=rotation.frequencies * factors)
            if np.allclose(np.concatenate(rotation.tables(np.array([1]))), [cos, sin], rtol=1e-4, atol=1e-12):
                return rotation, self._module_tables(kind, self._dtype, long=long)[0].dtype
        raise UnsupportedModelError(f"the RoPE frequencies of {type(self._module).__name__}")

    def _module_tables(self, kind: str | None, dtype: torch.dtype, *, long: bool) -> tuple[Tensor, Tensor]:
        """Return the module's cosines and sines of position 1, one for each pair of dimensions."""
        positions = torch.tensor([[1, self.switch_tokens if long else 1]])  # it infers the length from the highest
        options = {} if kind is None else {"layer_type": kind}
        with torch.no_grad():
            found = self._module(torch.zeros(1, 1, dtype=dtype), position_ids=positions, **options)
        if isinstance(found, Tensor):  # complex numbers, for interleaved pairs
            found = found.real, found.imag
        cos, sin = (part[0, 0] for part in found)
        name = type(self._module).__name__
        pairs = slice(0, None, 2) if name in _INTERLEAVED else slice(None if name in _HALVES else len(cos) // 2)
        return cos[pairs], sin[pairs]
