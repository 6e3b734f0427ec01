"""The experts that are resident on a node, within a memory budget.

The trio thread adds and evicts experts; `meshmoe.mesh.custody` reserves capacity for the ones still loading. The
compute thread only reads. It takes a reference to an expert's weights for the duration of a layer, so a concurrent
eviction is safe, and only delays freeing the memory.

A real model's weights are memory-mapped from files (`meshmoe.native.packed_files`), so a pool's capacity may exceed the
machine's RAM. The operating system then pages experts in on demand.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping
from ctypes import addressof
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from meshmoe.core.errors import CapacityError, PeerError
from meshmoe.core.expert_sets import NO_EXPERTS, ExpertSet
from meshmoe.core.ids import ExpertId
from meshmoe.core.units import format_size
from meshmoe.model.architecture import expert_form, experts_kind
from meshmoe.model.formats.tensors import aligned_buffer
from meshmoe.model.slices import activation_of_block
from meshmoe.native.library import ExpertTable, Kind
from meshmoe.native.matrix import ExpertMatrices, Matrix, StoredMatrix, pack, packed_bytes, packed_kind


class NotResidentError(PeerError):
    """A peer asked for experts that are not resident here.

    Attributes:
        experts: All missing experts of the call, ascending.
    """

    def __init__(self, experts: Iterable[ExpertId]) -> None:
        self.experts = tuple(experts)
        super().__init__(f"not resident here: experts {', '.join(map(str, self.experts))}")


class PoolChange(NamedTuple):
    """Some experts were added (``resident``) or evicted."""

    experts: ExpertSet
    resident: bool


type Listener = Callable[[PoolChange], None]


class ExpertPool:
    """Resident experts by id.

    Attributes:
        capacity_bytes: The memory budget.
        ram_bytes: The RAM that the experts may take without a GPU. If they all fit, they may be pinned for uploads.
        resident: The resident experts. It is replaced as a whole, so any thread may read it.
        changes: The number of additions, replacements and evictions so far.
    """

    def __init__(self, capacity_bytes: int) -> None:
        self.capacity_bytes = capacity_bytes
        self.ram_bytes = 0
        self.resident = NO_EXPERTS
        self.changes = 0
        self._lock = threading.Lock()
        self._resident: dict[ExpertId, Expert] = {}
        self._used_bytes = 0
        self._listeners: list[Listener] = []

    @property
    def used_bytes(self) -> int:
        """Bytes of all resident experts."""
        return self._used_bytes

    @property
    def free_bytes(self) -> int:
        """The unused part of the budget."""
        return max(0, self.capacity_bytes - self._used_bytes)

    def get(self, expert: ExpertId) -> Expert | None:
        """The expert's weights, or None when it is not resident. Safe on any thread, without a lock."""
        return self._resident.get(expert)

    def __contains__(self, expert: object) -> bool:
        return expert in self._resident

    def experts(self) -> dict[ExpertId, int]:
        """A snapshot of the resident experts with their sizes in bytes, ascending."""
        return {expert: weights.size_bytes for expert, weights in sorted(self.weights().items())}

    def weights(self) -> dict[ExpertId, Expert]:
        """References to the weights of all resident experts at this moment."""
        return self._resident.copy()

    def take(self, experts: Iterable[ExpertId]) -> list[Expert]:
        """Return references to the weights of several experts.

        Raises:
            NotResidentError: Some are not resident. The error names all of them.
        """
        asked = list(experts)
        found = [self._resident.get(expert) for expert in asked]
        weights = [w for w in found if w is not None]
        if len(weights) != len(asked):
            raise NotResidentError(sorted(e for e, w in zip(asked, found, strict=True) if w is None))
        return weights

    def add(self, expert: ExpertId, weights: Expert) -> None:
        """Make an expert resident. Raises as `add_all`."""
        self.add_all({expert: weights})

    def add_all(self, weights: Mapping[ExpertId, Expert]) -> None:
        """Make some experts resident, as one change.

        Raises:
            CapacityError: They do not fit, or one is already resident. None is added then.
        """
        size_bytes = sum(one.size_bytes for one in weights.values())
        added = ExpertSet.of(weights)
        with self._lock:
            if twice := weights.keys() & self._resident.keys():
                raise CapacityError(f"expert {min(twice)} is already resident")
            if size_bytes > self.free_bytes:
                raise CapacityError(
                    f"expert {added} of {format_size(size_bytes)} does not fit: "
                    f"{format_size(self.free_bytes)} of {format_size(self.capacity_bytes)} are free; "
                    "evict others first or give the node more memory"
                )
            self._used_bytes += size_bytes
            self._resident.update(weights)
            self.resident |= added
            self.changes += len(weights)
        self._notify(added, resident=True)

    def replace(self, expert: ExpertId, weights: Expert) -> None:
        """Exchange an expert's weights for the same ones in another form, unless it has been evicted meanwhile."""
        with self._lock:
            if expert in self._resident:
                self._used_bytes += weights.size_bytes - self._resident[expert].size_bytes
                self._resident[expert] = weights
                self.changes += 1

    def evict(self, *experts: ExpertId) -> bool:
        """Drop some experts, and return whether any was resident. Layers that are using them still finish."""
        with self._lock:
            evicted = {expert: self._resident.pop(expert) for expert in experts if expert in self._resident}
            self._used_bytes -= sum(weights.size_bytes for weights in evicted.values())
            gone = ExpertSet.of(evicted)
            self.resident -= gone
            self.changes += len(evicted)
        self._notify(gone, resident=False)
        return bool(evicted)

    def subscribe(self, listener: Listener) -> None:
        """Call ``listener`` after every change, on the thread that made it, outside the pool's lock."""
        self._listeners.append(listener)

    def _notify(self, changed: ExpertSet, *, resident: bool) -> None:
        if not changed:
            return
        for listener in self._listeners:
            listener(PoolChange(changed, resident))


class Expert:
    """The packed matrices of one routed expert. The C library computes them for every model family.

    ``gate`` is None for an ungated expert. ``table`` describes the matrices to the C library. ``content`` is the same
    object only in experts that are known to have the same bytes.
    """

    __slots__ = ("content", "down", "gate", "size_bytes", "table", "up")

    def __init__(self, gate: Matrix | None, up: Matrix, down: Matrix) -> None:
        self.gate = gate
        self.up = up
        self.down = down
        self.content = object()
        self.table = ExpertTable(up=up.table, down=down.table)
        if gate is not None:
            self.table.gate = gate.table
        self.size_bytes = up.size_bytes + down.size_bytes + (0 if gate is None else gate.size_bytes)

    @property
    def address(self) -> int:
        """Address of the table."""
        return addressof(self.table)

    @property
    def matrices(self) -> dict[str, Matrix]:
        """The expert's matrices, keyed by the constructor's argument names."""
        found = {"gate": self.gate, "up": self.up, "down": self.down}
        return {name: matrix for name, matrix in found.items() if matrix is not None}

    @classmethod
    def of(
        cls,
        matrices: ExpertMatrices,
        rounded: Kind | None = None,
        *,
        compact: bool = False,
        allocate: Callable[[int], Tensor] = aligned_buffer,
    ) -> Expert:
        """Pack an expert's matrices into memory from ``allocate``. For the rest, see `meshmoe.native.matrix.pack`."""
        # One mapping for all matrices: huge pages are faster to read, and freeing returns all of it to the system.
        rest = allocate(expert_bytes(matrices, rounded, compact=compact))

        def packed(matrix: StoredMatrix, bias: Tensor | None) -> Matrix:
            nonlocal rest
            size_bytes = _bytes(matrix, rounded, compact)
            room = rest[:size_bytes]
            rest = rest[size_bytes:]
            return pack(matrix, bias, rounded, room, compact=compact)

        gate = None if matrices.gate is None else packed(matrices.gate, matrices.gate_bias)
        return cls(gate, packed(matrices.up, matrices.up_bias), packed(matrices.down, matrices.down_bias))

    def compute(self, module: nn.Module, x: Tensor, threads: int | None = None) -> Tensor:
        """Compute rows as the layer's own module would, before the router's weight is applied.

        Args:
            module: The layer's experts module, which supplies the activation function.
            x: ``[n, H]``, in any dtype.
            threads: See `ThreadPool.address`.

        Returns:
            ``[n, H]``, in the same dtype.
        """
        m: Any = module
        rows = x.float()
        kind = experts_kind(module)
        up = self.up(rows, threads)
        if kind == "slices":
            act = activation_of_block(m)
            inner = act(up) if self.gate is None else act(self.gate(rows, threads)) * up
        elif self.gate is None:
            inner = m.act_fn(up)
        else:
            gate = self.gate(rows, threads)
            if kind == "dbrx":
                inner = m.mlp.activation_fn(gate) * up
            elif kind == "llama4" or not hasattr(m, "_apply_gate"):
                inner = m.act_fn(gate) * up
            elif expert_form(m).interleaved:
                inner = m._apply_gate(torch.stack([gate, up], -1).flatten(-2))
            else:
                inner = m._apply_gate(torch.cat([gate, up], -1))
        out = self.down(inner, threads).to(x.dtype)
        if getattr(m, "has_post_expert_norm", False):
            out = m.post_expert_norm(out)
        return out


def expert_bytes(matrices: ExpertMatrices, rounded: Kind | None = None, *, compact: bool = False) -> int:
    """Return the size of an expert once it is packed."""
    present = (matrix for matrix in (matrices.gate, matrices.up, matrices.down) if matrix is not None)
    return sum(_bytes(matrix, rounded, compact) for matrix in present)


def _bytes(matrix: StoredMatrix, rounded: Kind | None, compact: bool) -> int:
    kind = packed_kind(matrix.scheme, rounded)
    return packed_bytes(kind, matrix.outputs, matrix.inputs, matrix.group or matrix.inputs, compact=compact)
