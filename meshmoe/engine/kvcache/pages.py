"""Allocates the pages of KV blocks, one for each layer, so that a block takes memory only for the layers that it has.

Pages have a few different sizes, which share memory in *slabs*. A slab holds pages of one size. When one size runs out
of slabs, the pages of the others are moved together. So any set of pages fits if its total size is within the budget.

Kernels find a page by its address, which is in a block's *entries* and in sequences' block tables. A move updates them
all. That is safe even in the middle of a forward pass, because it happens on the compute thread between two layers.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from fractions import Fraction
from itertools import groupby
from typing import NamedTuple
from weakref import WeakValueDictionary

import numpy as np
from numpy.typing import NDArray

from meshmoe.engine.kvcache.layout import ALL_LAYERS, BlockLayout, layer_mask, layers_in
from meshmoe.engine.kvcache.memory import Memory

type Table = NDArray[np.int64]

_SLAB_PAGES_MAX = 16
"""The largest slab, in pages of the largest size. A larger one may divide more evenly into the other sizes."""

_MASKS_KEPT = 256
"""How many sets of layers have their results cached. Peers choose the sets, so there could be any number of them."""


class Region(NamedTuple):
    """The layers whose pages are on one device, and the function that allocates so many slabs of a size there."""

    layers: int
    allocate: Callable[[int, int], Memory]


class Span(NamedTuple):
    """Consecutive bytes of a block: their memory, their offset in it, and their number."""

    memory: Memory
    place: int
    size_bytes: int


class _Slabs:
    """One device's memory. A page is identified by its offset, and belongs to a key that the caller chooses."""

    def __init__(
        self, region: Region, sizes: Collection[int], budget_bytes: int, moved: Callable[[int, int], None]
    ) -> None:
        """Reserve memory for pages of these sizes. ``moved`` gets the key and the new offset of a page that moves."""
        self._free: dict[int, list[int]] = {size: [] for size in sorted(sizes)}
        candidates = (count * max(sizes) for count in range(1, _SLAB_PAGES_MAX + 1))
        self._slab_bytes = min(candidates, key=lambda size: size * self._slabs_for(budget_bytes, size))
        self._limit = self._slabs_for(budget_bytes, self._slab_bytes)
        self.memory = region.allocate(self._limit, self._slab_bytes)
        self._moved = moved
        self._sizes: list[int] = []
        """The size of the pages in each slab that has been used. The later slabs have never been written."""
        self._spare: list[int] = []
        self._keys: dict[int, int] = {}

    def _slabs_for(self, budget_bytes: int, slab_bytes: int) -> int:
        """Return how many slabs any pages of this total size need. All sizes but one may leave a slab nearly empty."""
        if len(self._free) == 1:
            return -(-(budget_bytes // min(self._free)) // (slab_bytes // min(self._free)))
        filled_bytes = min(slab_bytes // size * size for size in self._free)
        return -(-budget_bytes // filled_bytes) + len(self._free) - 1

    def take(self, size: int, keys: Sequence[int]) -> list[int]:
        """Allocate a page for each key. The most recently freed ones are reused first."""
        while len(self._free[size]) < len(keys):
            self._add_slab(size)
        free = self._free[size]
        places = free[: -len(keys) - 1 : -1]
        del free[-len(keys) :]
        self.assign(places, keys)
        return places

    def assign(self, places: Sequence[int], keys: Sequence[int]) -> None:
        """Give allocated pages to other keys."""
        self._keys.update(zip(places, keys, strict=True))

    def give(self, size: int, places: Sequence[int]) -> None:
        """Free pages."""
        self._free[size] += reversed(places)
        for place in places:
            del self._keys[place]

    def resize(self, budget_bytes: int) -> None:
        """Use only the memory that a budget needs. The allocated pages must be within it."""
        limit = self._slabs_for(budget_bytes, self._slab_bytes)
        self.memory.resize(max(limit, len(self._sizes)) * self._slab_bytes)
        self._limit = limit
        beyond = {slab: self._sizes[slab] for slab in range(self._limit, len(self._sizes))}
        if beyond:
            self._spare = [slab for slab in self._spare if slab < self._limit]
            del self._sizes[self._limit :]
            self._empty(beyond)
            self.memory.resize(limit * self._slab_bytes)

    def _add_slab(self, size: int) -> None:
        if not self._spare and len(self._sizes) < self._limit:
            self._spare.append(len(self._sizes))
            self._sizes.append(size)
        if not self._spare:
            self._compact(size)
        slab = self._spare.pop()
        self._sizes[slab] = size
        self._free[size][:0] = reversed(self._places_in(slab, size))

    def _compact(self, wanted: int) -> None:
        """Free as many slabs of the other sizes as possible, choosing those that need the fewest moves."""
        for size in [size for size in self._free if size != wanted]:
            counts = Counter(place // self._slab_bytes for place in self._free[size])
            emptiest = counts.most_common(counts.total() // (self._slab_bytes // size))
            self._empty({slab: size for slab, _ in emptiest})
            self._spare += (slab for slab, _ in emptiest)

    def _empty(self, slabs: dict[int, int]) -> None:
        """Move all pages out of some slabs, each given with the size of its pages."""
        for size in set(slabs.values()):
            self._free[size] = [place for place in self._free[size] if place // self._slab_bytes not in slabs]
        for slab, size in slabs.items():
            for old in self._places_in(slab, size):
                if (key := self._keys.pop(old, None)) is not None:
                    (new,) = self.take(size, [key])
                    self.memory.copy(new, old, size)
                    self._moved(key, new)

    def _places_in(self, slab: int, size: int) -> range:
        return range(slab * self._slab_bytes, (slab + 1) * self._slab_bytes - size + 1, size)


class _Part(NamedTuple):
    """The layers that share one allocation, as a rule a single one, and their range of a block's bytes."""

    layers: int
    begin: int
    size_bytes: int
    region: int


class _Batch(NamedTuple):
    """Parts of one size on one device, which are allocated together: their block tables, and offsets in a block."""

    slabs: _Slabs
    size_bytes: int
    tables: Table
    begins: Table


class PageStore:
    """The pages of a pool's blocks. It does not check the budget.

    Attributes:
        tables: The number of block tables that a sequence has, or 0 if each block is allocated in one piece.
        memory: The memory on the first device.
        is_uniform: Whether every block costs just the size of its layers.
    """

    def __init__(
        self, block_bytes: int, budget_bytes: int, regions: Sequence[Region], layout: BlockLayout | None = None
    ) -> None:
        """Reserve memory for the largest budget; `resize` sets the first. Without a layout, a block is one piece."""
        self._block_bytes = block_bytes
        self._layout = layout
        self.tables = 0 if layout is None else len(layout.pages)
        self._parts = {0: _Part(ALL_LAYERS, 0, block_bytes, 0)} if layout is None else _parts_of(layout, regions)
        self._shares = {
            at: Fraction(1) if layout is None else layout.budget_share(regions[at].layers)
            for at in sorted({part.region for part in self._parts.values()})
        }
        self._slabs = dict[int, _Slabs]()
        for at in self._shares:
            sizes = {part.size_bytes for part in self._parts.values() if part.region == at}
            self._slabs[at] = _Slabs(regions[at], sizes, self._share_of(budget_bytes, at), self._move)
        self.memory = next(iter(self._slabs.values())).memory
        self.is_uniform = layout is not None and len(self._slabs) == 1
        self._places: defaultdict[int, Table] = defaultdict(self._new_row)
        self._entries: defaultdict[int, Table] = defaultdict(self._new_row)
        self._watched = WeakValueDictionary[int, Table]()
        self._batches: dict[int, list[_Batch]] = {}
        self._costs: dict[int, int] = {}

    def covering(self, layers: int) -> int:
        """Return the layers that get memory if these are allocated."""
        if self._layout is None:
            return ALL_LAYERS
        layers &= self._layout.present
        if len(self._parts) == self._layout.present.bit_count():
            return layers
        return sum(part.layers for part in self._parts.values() if part.layers & layers)

    def cost_bytes(self, layers: int) -> int:
        """Return how much of the budget a block with these layers takes.

        Each of several GPUs has memory for its `BlockLayout.budget_share`, so the one that fills first counts.
        """
        if self._layout is None:
            return self._block_bytes
        found = self._costs.get(layers)
        if found is None:
            sizes = Counter[int]()
            for part in self._parts.values():
                sizes[part.region] += part.size_bytes if part.layers & layers else 0
            found = max(math.ceil(size / self._shares[at]) for at, size in sizes.items())
            found = found or self._layout.cost_bytes(0)
            if len(self._costs) < _MASKS_KEPT:
                self._costs[layers] = found
        return found

    def resize(self, budget_bytes: int) -> None:
        """Change the budget, to at most the reserved one. The allocated pages must be within it."""
        for at, slabs in self._slabs.items():
            slabs.resize(self._share_of(budget_bytes, at))

    def allocate(self, block: int, layers: int) -> None:
        """Give a block the pages of some layers that it lacks."""
        for slabs, size_bytes, tables, begins in self._batches_of(layers):
            places = slabs.take(size_bytes, self._keys(block, tables))
            self._places[block][tables] = places
            self._entries[block][tables] = self._addresses(slabs.memory, places) - begins

    def free(self, block: int, layers: int) -> None:
        """Free some pages of a block."""
        for slabs, size_bytes, tables, _ in self._batches_of(layers):
            slabs.give(size_bytes, self._places[block][tables].tolist())

    def hand_over(self, to: int, source: int, layers: int) -> None:
        """Make some pages of one block those of another, which lacks them."""
        for slabs, _, tables, _ in self._batches_of(layers):
            slabs.assign(self._places[source][tables].tolist(), self._keys(to, tables))
            self._places[to][tables] = self._places[source][tables]
            self._entries[to][tables] = self._entries[source][tables]

    def entries(self, block: int) -> Table:
        """Return a block's entry for each block table: a page's address less its layer's offset. It follows moves."""
        return self._entries[block]

    def watch(self, table: Table) -> None:
        """Update a sequence's concatenated block tables when pages move, for as long as the array exists."""
        self._watched[id(table)] = table

    def spans(self, block: int, layers: int, layout: BlockLayout) -> Iterator[Span]:
        """Yield the bytes of some layers of a block, in the order of the layers."""
        places = self._places[block].tolist()
        for layer in layers_in(layers & layout.present):
            table = layout.sources[layer] if self.tables else 0
            part = self._parts[table]
            begin, end = layout.pages[layer]
            yield Span(self._slabs[part.region].memory, places[table] + begin - part.begin, end - begin)

    def _keys(self, block: int, tables: Table) -> list[int]:
        keys: list[int] = (block * max(1, self.tables) + tables).tolist()
        return keys

    def _new_row(self) -> Table:
        return np.zeros(max(1, self.tables), np.int64)

    def _share_of(self, budget_bytes: int, region: int) -> int:
        return int(budget_bytes * self._shares[region])

    def _addresses(self, memory: Memory, places: Sequence[int]) -> Table:
        if not self.tables:  # GPUs translate the addresses of whole blocks themselves.
            return np.array(places, np.int64) + memory.address
        # Block tables are signed, and AMD's addresses are high.
        return np.fromiter(map(memory.address_of, places), np.uint64, len(places)).view(np.int64)

    def _batches_of(self, layers: int) -> list[_Batch]:
        found = self._batches.get(layers)
        if found is None:
            wanted = sorted((one.region, one.size_bytes, at) for at, one in self._parts.items() if one.layers & layers)
            found = []
            for (region, size_bytes), alike in groupby(wanted, key=lambda one: one[:2]):
                tables = [at for *_, at in alike]
                begins = [self._parts[at].begin for at in tables]
                found.append(_Batch(self._slabs[region], size_bytes, np.array(tables), np.array(begins)))
            if len(self._batches) < _MASKS_KEPT:
                self._batches[layers] = found
        return found

    def _move(self, key: int, place: int) -> None:
        block, at = divmod(key, max(1, self.tables))
        part = self._parts[at]
        old = self._entries[block][at]
        (new,) = self._addresses(self._slabs[part.region].memory, [place]) - part.begin
        self._places[block][at] = place
        self._entries[block][at] = new
        for tables in self._watched.values():
            own = tables.reshape(max(1, self.tables), -1)[at]
            own[own == old] = new


def _parts_of(layout: BlockLayout, regions: Sequence[Region]) -> dict[int, _Part]:
    """Return the parts of a block by the block table that has their addresses."""
    lasts = {layout.sources[layer]: layer for layer in layers_in(layout.present)}
    parts = {}
    for first, last in lasts.items():
        begin = layout.pages[first][0]
        region = next(at for at, one in enumerate(regions) if one.layers >> first & 1)
        parts[first] = _Part(layer_mask(first, last + 1) & layout.present, begin, layout.pages[last][1] - begin, region)
    return parts
