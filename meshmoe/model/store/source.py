"""The interface for reading weights, shared by complete checkpoints and partial stores."""

from __future__ import annotations

import math
import mmap
import re
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import cached_property
from pathlib import Path
from typing import Any
from weakref import WeakSet

import torch

from meshmoe.core.ids import ExpertId
from meshmoe.model.architecture import Architecture, is_bias
from meshmoe.model.formats.quantization import CODES, count_weights
from meshmoe.model.formats.tensors import TensorSpec, aligned_buffer, bytes_of
from meshmoe.model.layout import Layout, MoeLayer, is_table, trunk_weight_count
from meshmoe.model.shape import ModelShape
from meshmoe.model.store.unit_names import UnitName
from meshmoe.native.packed_format import MappedFile

_OF_LAYER = re.compile(r"\.\d+\.")
"""Matches the keys of tensors that belong to a layer."""

type Progress = Callable[[int], None]
"""Receives the number of bytes done so far, at intervals, on a worker thread."""


class WeightSource(ABC):
    """A source of the trunk and some or all experts. Thread-safe.

    Attributes:
        directory: Holds ``config.json`` and the tokenizer's files.
        origin: Its name in messages.
        architecture: The model's structure, without weights. A store raises `CheckpointError` if it has not received
            ``config.json`` yet, or if that does not match the manifest.
        layout: The division of the tensors into trunk and experts. It raises likewise.
        is_closed: Whether `close` has been called.
    """

    directory: Path
    origin: str
    architecture: Architecture
    layout: Layout
    is_closed = False

    @cached_property
    def closing(self) -> ExitStack:
        """The files and the locks that `close` releases."""
        return ExitStack()

    @cached_property
    def _mappings(self) -> WeakSet[mmap.mmap]:
        """Those of the trunk's tensors that have been mapped instead of read."""
        return WeakSet()

    @cached_property
    def mapped_experts(self) -> WeakSet[MappedFile]:
        """The files that its loaded experts lie in, whether they have reached a pool or not."""
        return WeakSet()

    def close(self) -> None:
        """Release its files and locks. What it knows about the model stays readable, but its weights do not."""
        self.is_closed = True
        self.closing.close()

    @abstractmethod
    def keep_open(self, is_kept: bool) -> None:
        """Choose whether files stay open between their uses, as they do at first. True may block."""

    def unmap_tensors(self) -> None:
        """Unmap what `read_trunk_tensor` has mapped, and `mapped_experts`. Nothing may touch them afterwards."""
        for mapping in list(self._mappings):
            mapping.close()
        for file in list(self.mapped_experts):
            file.close()

    @abstractmethod
    def has_expert(self, expert: ExpertId) -> bool:
        """Return whether the expert's unit can be read here."""

    @abstractmethod
    def read_expert_into(self, expert: ExpertId, pieces: Sequence[memoryview]) -> None:
        """Read an expert's unit into one writable buffer for each of ``layout.layer_of(expert).pieces``, of its size.

        Raises:
            CheckpointError: It is not here, cannot be read, or differs from the manifest.
        """

    def read_expert_unit(
        self, expert: ExpertId, allocate: Callable[[int], torch.Tensor] = aligned_buffer
    ) -> memoryview:
        """Read an expert's whole unit into memory from ``allocate``, which by default is fresh and 64-byte aligned.

        Raises:
            CheckpointError: It is not here, cannot be read, or differs from the manifest.
        """
        layer = self.layout.layer_of(expert)
        unit = bytes_of(allocate(layer.expert_bytes))
        self.read_expert_into(expert, [unit[p.offset_bytes : p.offset_bytes + p.spec.size_bytes] for p in layer.pieces])
        return unit

    def read_experts(self, experts: Sequence[ExpertId], allocate: Callable[[int], torch.Tensor]) -> memoryview:
        """Read the units of some experts of one layer, one after the other. The memory may come from ``allocate``.

        Raises:
            CheckpointError: One is not here, cannot be read, or differs from the manifest.
        """
        if len(experts) == 1:
            return self.read_expert_unit(experts[0], allocate)
        return memoryview(b"".join([self.read_expert_unit(expert) for expert in experts]))

    def evict_expert(self, expert: ExpertId) -> None:  # noqa: B027
        """Free the page cache that an expert's published bytes take, if they stay on disk but are not needed soon."""

    @abstractmethod
    def trunk_spec(self, key: str) -> TensorSpec:
        """Return the dtype and shape of a trunk tensor."""

    @abstractmethod
    def read_trunk_tensor(self, key: str, *, mapped: bool = False) -> torch.Tensor:
        """Read a trunk tensor as stored into new, 64-byte aligned memory, or memory-map it if ``mapped`` is set.

        Raises:
            CheckpointError: It is not here, cannot be read, or differs from the manifest.
        """

    def verify_trunk(self) -> None:  # noqa: B027
        """Raise `CheckpointError` if the trunk is damaged. A source that checks only what it reads does nothing."""

    @abstractmethod
    def has_unit(self, unit: UnitName) -> bool:
        """Return whether ``read_unit`` can serve the whole unit."""

    @abstractmethod
    def unit_bytes(self, unit: UnitName) -> int:
        """Return the size of one of the model's units, whether or not it is stored here.

        Raises:
            CheckpointError: The model has no such unit.
        """

    @abstractmethod
    def read_unit(self, unit: UnitName, offset_bytes: int, length_bytes: int) -> memoryview:
        """Read a range of a unit, without verifying it. The range is cut off at the unit's end.

        Raises:
            CheckpointError: It is not here or cannot be read.
        """

    @abstractmethod
    def read_verified(self, unit: UnitName, offset_bytes: int, length_bytes: int) -> memoryview:
        """Like `read_unit`, but check the bytes against the manifest, if there is one and it covers the unit.

        Raises:
            CheckpointError: It is not here, cannot be read, or differs from the manifest.
        """

    def read_trunk(self, offset_bytes: int, length_bytes: int) -> memoryview:
        """Read part of the trunk's bytes, as `read_unit` does."""
        return self.read_unit(UnitName("trunk"), offset_bytes, length_bytes)

    @property
    def is_identified(self) -> bool:
        """Whether what is read of the weights is checked against the model's digest before anything is stored of it."""
        return False

    @property
    def config_directory(self) -> Path:
        """Like `directory`, but only the configuration's files need to be there."""
        return self.directory

    @property
    def config(self) -> Any:
        """The transformers configuration."""
        return self.architecture.config

    @property
    def shape(self) -> ModelShape:
        """The dimensions of the trunk."""
        return self.architecture.shape

    @property
    def family(self) -> str:
        """transformers model type, such as ``qwen3_moe``."""
        return self.architecture.family

    @property
    def layers(self) -> tuple[MoeLayer, ...]:
        """The MoE layers in the model's order."""
        return self.layout.layers

    @cached_property
    def dtype(self) -> torch.dtype:
        """The dtype in which ``from_pretrained(dtype="auto")`` would load the model."""
        return self.architecture.dtype(self.trunk_spec(key) for key in self.layout.trunk)

    @property
    def context_length(self) -> int:
        """The longest sequence that the model was trained for, in tokens."""
        return self.architecture.context_length

    @cached_property
    def formats(self) -> list[str]:
        """The formats of the weight matrices, such as ``Q4_K`` or ``BF16``, sorted by total size, largest first."""
        sizes: dict[str, int] = defaultdict(int)

        def add(parts: Mapping[str, TensorSpec], bits: int, times: int = 1) -> None:
            codes_bytes = sum(spec.size_bytes for part, spec in parts.items() if part in CODES)
            sizes[self.architecture.quantization.name_of(parts, bits)] += times * codes_bytes

        for layer in self.layers:
            for weight in layer.weights():
                pieces = [piece for piece in layer.pieces if piece.weight == weight]
                if not is_bias(parameter := pieces[0].parameter):
                    add({piece.part: piece.spec for piece in pieces}, layer.bits[parameter], layer.n_experts)
        for one in self.layout.trunk_weights:
            shape = self.architecture.parameters[one.parameter]
            if len(shape) > 1:
                parts = {part: self.trunk_spec(key) for part, key in one.parts.items()}
                add(parts, count_weights(parts.items(), trunk_weight_count(self.architecture, one))[1])
        return sorted(sizes.keys() - {"I32", "I64"}, key=lambda name: (-sizes[name], name))

    @property
    def weight_bits(self) -> float:
        """The average number of bits per weight, including scales."""
        experts = sum(
            math.prod(shape) * layer.n_experts for layer in self.layers for shape in layer.parameters.values()
        )
        trunk = {
            weight.parameter: self.architecture.parameters[weight.parameter] for weight in self.layout.trunk_weights
        }
        size_bytes = self.trunk_bytes + self.expert_bytes_total
        return 8 * size_bytes / (experts + sum(map(math.prod, trunk.values())))

    @property
    def trunk_bytes(self) -> int:
        """Size of the trunk as stored."""
        return self.layout.trunk_bytes

    @cached_property
    def expert_bytes_total(self) -> int:
        """Size of all routed experts as stored."""
        return sum(layer.expert_bytes * layer.n_experts for layer in self.layers)

    @property
    def table_bytes(self) -> int:
        """Bytes of the trunk that need no memory: see `is_table`."""
        return sum(self.trunk_spec(key).size_bytes for key in self._table_keys())

    @property
    def layer_trunk_bytes(self) -> int:
        """The average size of one layer's trunk weights."""
        return sum(self._trunk_sizes(of_layers=True)) // self.shape.layer_count

    @property
    def head_bytes(self) -> int:
        """The size of the output head, which is read once per token. It equals that of the embedding table."""
        return max(self._trunk_sizes(of_layers=False), default=0)

    def _table_keys(self) -> set[str]:
        tables = (weight for weight in self.layout.trunk_weights if is_table(weight.parameter))
        return {key for weight in tables for key in weight.parts.values()}

    def _trunk_sizes(self, *, of_layers: bool) -> list[int]:
        tables = self._table_keys()
        keys = [key for key in self.layout.trunk if key not in tables and bool(_OF_LAYER.search(key)) == of_layers]
        return [self.trunk_spec(key).size_bytes for key in keys]

    def experts(self) -> Iterator[ExpertId]:
        """Iterate over all routed experts layer by layer, whether or not they are stored here."""
        return iter(self.layout.experts())

    def expert_bytes(self, expert: ExpertId) -> int:
        """Return the size of an expert's unit as stored.

        Raises:
            CheckpointError: The model has no such expert.
        """
        return self.layout.layer_of(expert).expert_bytes
