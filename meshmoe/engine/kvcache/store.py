"""The KV blocks of a node, in RAM, in VRAM and on disk, as transfers between nodes read and write them."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial, reduce
from operator import or_
from typing import NamedTuple

import trio

from meshmoe.engine.kvcache.layout import ALL_LAYERS, BLOCK_TOKENS, BlockLayout, Pages, Prefix, Windows
from meshmoe.engine.kvcache.pool import BlockPool
from meshmoe.engine.runtime.job import Job, Priority
from meshmoe.engine.runtime.thread import ComputeThread

_PRIORITY = Priority.PEER_DECODE
"""A job copies about a megabyte. At a lower priority it would wait for a whole prefill chunk each time."""


class Holdings(NamedTuple):
    """The layers that a node holds of each block of a prefix, and of the recurrent state at each block's end."""

    blocks: Sequence[int]
    states: Sequence[int]


class Layers(NamedTuple):
    """The layers of a sequence that have pages in its KV blocks, and those that have a recurrent state.

    Its blocks are counted from ``first``, a number of blocks from which it can resume with these sliding ``windows``.
    """

    blocks: int
    states: int
    windows: Windows = Windows()
    first: int = 0

    def reach(self, holdings: Collection[Holdings]) -> int:
        """Return the length in blocks of the longest prefix that these holdings together can resume from."""
        states = _union([one.states for one in holdings])
        ends = self.resumable(_union([one.blocks for one in holdings]))
        return next((end for end in ends if not self.states & ~states[end - 1]), 0)

    def resumable(self, held: Sequence[int]) -> Iterator[int]:
        """See `Windows.resumable`."""
        return self.windows.resumable(self.blocks, held, self.first)

    def needed(self, count: int) -> list[int]:
        """Return the layers that a prefix of so many blocks needs in each."""
        behind = max(0, self.windows.first_needed((self.first + count) * BLOCK_TOKENS) - self.first)
        return [self.blocks & ~self.windows.layers] * behind + [self.blocks] * (count - behind)


def _union(nodes: Sequence[Sequence[int]]) -> list[int]:
    return [reduce(or_, masks) for masks in zip(*nodes, strict=True)]


class KvStore:
    """Gives the trio thread access to published blocks. ``state`` selects the recurrent states instead.

    The asynchronous methods raise `MeshmoeError` if the node is overloaded or stopping, or if its GPU fails.
    """

    def __init__(self, pool: BlockPool, compute: ComputeThread) -> None:
        self._blocks = pool
        self._compute = compute
        self.recurrent = pool.states is not None
        self.resumes_anywhere = not self.recurrent and not pool.layout.windows.layers
        """Whether a cached prefix implies all shorter ones. Otherwise it needs a snapshot or a window at its end."""

    def layout(self, *, state: bool) -> BlockLayout:
        """Return where the layers lie in a block."""
        return self._pool(state).layout if self.recurrent or not state else BlockLayout([0])

    def layers(self, mask: int, first: int = 0) -> Layers:
        """Split the layers that a node computes by what it stores for them. It can resume from ``first`` blocks."""
        layout = self._blocks.layout
        return Layers(mask & layout.present, mask & self.layout(state=True).present, layout.windows, first)

    def held(self, name: bytes, *, state: bool) -> int:
        """Return the layers of a block that are in memory or on disk. Safe on any thread, and only a hint."""
        files = self._blocks.files
        return self._pool(state).held(name) | (0 if files is None else files.held(name, state=state))

    def holdings(self, names: Sequence[bytes]) -> Holdings:
        """Return what `held` does for each block and state of a prefix."""
        states = [self.held(name, state=True) for name in names] if self.recurrent else [0] * len(names)
        return Holdings([self.held(name, state=False) for name in names], states)

    def usable(self, names: Sequence[bytes], mask: int) -> int:
        """Return the number of blocks that a sequence with these local layers would find cached."""
        return self.layers(mask).reach([self.holdings(names)])

    async def read(self, wanted: Mapping[bytes, int], *, state: bool) -> list[Pages] | None:
        """Return the wanted layers of each named block, or None if any is missing."""
        pool = self._pool(state)
        files = self._blocks.files
        found = await self._compute.run(_PRIORITY, lambda _: [pool.pages(*one) for one in wanted.items()])
        for (name, layers), pages in zip(wanted.items(), found, strict=True):
            lacking = layers & ~sum(1 << layer for layer in pages)
            if lacking and files is not None:
                pages.update(await trio.to_thread.run_sync(partial(files.read, name, lacking, state=state)))
            if len(pages) != layers.bit_count():
                return None
        return found

    async def write(self, blocks: Mapping[bytes, Pages], spared: Collection[bytes], *, state: bool) -> bool:
        """Publish received blocks without evicting those in ``spared``. Returns False if they do not all fit."""
        store = partial(self._pool(state).store, spared=spared, received=True)
        return await self._compute.run(_PRIORITY, lambda _: all(store(*one) for one in blocks.items()))

    async def touch(self, names: Sequence[bytes], *, beside_lent: bool = False, layers: int = ALL_LAYERS) -> bool:
        """Mark a prefix as just used, and return whether all of it would fit in the cache (see `BlockPool.fits`)."""

        def work(_: Job) -> bool:
            self._blocks.touch(names)
            return self._blocks.fits(names, beside_lent=beside_lent, layers=layers)

        return await self._compute.run(_PRIORITY, work)

    async def remember(self, prefix: Prefix) -> None:
        """Add a prefix that another node has handed over to the `recent` ones."""
        key = int.from_bytes(prefix.digests[-1], "little")
        await self._compute.run(_PRIORITY, lambda _: self._blocks.remember(key, prefix))

    async def recent(self) -> list[Prefix]:
        """Return the latest long sequences, newest first."""
        return await self._compute.run(_PRIORITY, lambda _: list(reversed(self._blocks.recent.values())))

    def _pool(self, state: bool) -> BlockPool:
        pool = self._blocks.states if state else self._blocks
        assert pool is not None
        return pool
