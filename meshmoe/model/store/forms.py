"""Chooses the form in which a node keeps each of its experts. No I/O.

`form_of` is the whole rule. `meshmoe.model.store.expert_store` writes the files of the mapped ones, and
`meshmoe.loading.reloader` converts resident experts when the answer changes. A local model follows the same
rule, as on a node with the RAM for all of its experts.

Experts in IQ formats are expanded while they are loaded, which takes more memory than their files.
If the mesh lacks the memory for that, its nodes page the expanded experts from disk. A CPU node that cannot page,
because its disk is too small or it has ``--packed-copy off``, keeps as many layers as necessary *compact*: in RAM, at
exactly their size in the file. The tokens are the same either way, and plans count the slower decode. When memory is
added, the nodes expand those layers again. ``meshmoe show`` shows both sizes. The trunk, and all experts on a
node with a GPU, are always expanded.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from functools import cached_property
from operator import mul
from typing import Literal


class Form(Enum):
    """How a resident expert is kept. Every form computes the same bits."""

    RAM = auto()
    """Packed into memory at every start. It needs no disk space, and cannot be paged out."""

    MAPPED = auto()
    """Packed once into a file, which is memory-mapped. The operating system can page it out."""

    COMPACT = auto()
    """In memory at its published size. Only IQ formats are smaller that way, and they decode half as fast."""


@dataclass(frozen=True)
class Conditions:
    """Everything that decides the forms of one node's experts. The tuples have an item for each MoE layer.

    Attributes:
        origin: Where the experts come from. A partial download counts as ``peers``, and a model in Hugging Face's cache
            or Ollama's store as ``user``.
        packed_copy: The value of ``--packed-copy``.
        has_gpu: Whether the node computes on a GPU.
        can_page: Whether its disk has the space for a packed file of every expert.
        packed_bytes: The size of a packed expert.
        compact_bytes: The size of a compact expert.
        capacity_bytes: The node's capacity for experts.
        ram_bytes: The part of that capacity that the machine's RAM can provide.
        planned: The number of experts that the current plan gives to the node.
        repays_copy: Whether the experts are slow to pack, and the disk can easily spare the space for a packed copy.
    """

    origin: Literal["peers", "download", "user"]
    packed_copy: Literal["auto", "on", "off"]
    has_gpu: bool
    can_page: bool
    packed_bytes: tuple[int, ...]
    compact_bytes: tuple[int, ...]
    capacity_bytes: int
    ram_bytes: int
    planned: tuple[int, ...] = ()
    repays_copy: bool = False

    @cached_property
    def planned_bytes(self) -> int:
        """The packed size of the planned experts."""
        return sum(map(mul, self.planned, self.packed_bytes))

    def fits(self, held_bytes: int) -> bool:
        """Return whether the RAM is enough for the plan, and for resident experts of this size."""
        return max(self.planned_bytes, held_bytes) <= self.ram_bytes

    @cached_property
    def compact_layers(self) -> frozenset[int]:
        """The fewest layers that must be compact for the plan to fit. Paging is faster, if the node is able to."""
        excess_bytes = 0 if self.can_page else self.planned_bytes - self.capacity_bytes
        layers = range(len(self.planned))
        chosen = set()
        for layer in sorted(layers, key=lambda layer: self.compact_bytes[layer] / self.packed_bytes[layer]):
            saved_bytes = self.planned[layer] * (self.packed_bytes[layer] - self.compact_bytes[layer])
            if excess_bytes > 0 and saved_bytes > 0:
                chosen.add(layer)
                excess_bytes -= saved_bytes
        return frozenset(chosen)


def may_write_files(packed_copy: str, *, is_from_peers: bool) -> bool:
    """Return whether a node has packed files at all. One that replaces a received file costs no space."""
    return is_from_peers or packed_copy != "off"


def form_of(layer: int, node: Conditions, held_bytes: int = 0, *, is_hurried: bool = False) -> Form:
    """Return the form for an expert of a layer.

    ``held_bytes`` is the size of the resident experts with this one. It exceeds the plan while a node stands in for a
    peer that has failed. ``is_hurried`` is whether requests are waiting for experts, and this one has no packed copy
    yet. Writing that takes as long again as packing, so it is left for later if the RAM allows.
    """
    if layer in node.compact_layers:
        return Form.COMPACT
    if not may_write_files(node.packed_copy, is_from_peers=node.origin == "peers"):
        return Form.RAM
    if node.origin == "peers" or not node.fits(held_bytes):
        return Form.MAPPED
    if node.has_gpu:  # without files, the experts on the GPU would take RAM as well
        return Form.MAPPED
    wants_copy = node.packed_copy == "on" or node.origin == "user" or node.repays_copy
    return Form.MAPPED if wants_copy and not is_hurried else Form.RAM
