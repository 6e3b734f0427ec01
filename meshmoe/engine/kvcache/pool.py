"""A pool of reference-counted KV blocks within a budget of bytes, and the index for prefix caching.

A block has pages only for some layers (`meshmoe.engine.kvcache.pages`), and each reference names the layers that it
uses. A full block can be *published* under its name (`meshmoe.engine.kvcache.layout.block_name`). Layers of the same
name that are computed or received later are added to that block, which does not disturb the sequences that use it.

Invariants:

- A page is free, in use by one or more sequences, or *kept* (published but unused). When the budget is spent, kept
  pages are evicted (`meshmoe.engine.kvcache.eviction`), even from a block whose other layers are in use. So a standby
  copy never shortens a context.
- The layers that a published block holds are read-only.
- The pages never exceed the budget.
- The blocks of peers' sequences are *lent* (see `meshmoe.engine.scheduler.remote_sequences`). They can be reclaimed at
  any time, so they count as available. A received copy never takes them, however long they have been idle.

Only the compute thread uses a pool, except for `BlockPool.held` and the sizes.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from functools import reduce
from operator import or_
from typing import Protocol

import numpy as np
import torch

from meshmoe.engine.kvcache.eviction import LEASE_LENGTHS, Evictable, EvictionOrder, Lease, WindowUse
from meshmoe.engine.kvcache.layout import ALL_LAYERS, BLOCK_TOKENS, ROWS_MAX, BlockLayout, Pages, Prefix, layers_in
from meshmoe.engine.kvcache.memory import HostMemory, Memory
from meshmoe.engine.kvcache.pages import PageStore, Region

_RECENT_MAX = 32
"""The number of long sequences that a pool remembers, so that a leaving node can hand them over."""

type Devices = Callable[[int, int], Memory] | Sequence[Region]
"""Where a pool's memory is: a function that allocates so many pieces of a size, or one for each device's layers."""


class NoBlocksError(Exception):
    """All blocks are in use."""


class _BlockArchive(Protocol):
    """Keeps KV blocks after the pool has evicted them; see `meshmoe.engine.kvcache.disk`."""

    def restore(self, digests: Sequence[bytes], layers: int = ALL_LAYERS) -> None:
        """Publish some layers of the archived part of the prefix with these block names."""

    def held(self, name: bytes, *, state: bool) -> int:
        """Return the archived layers of a block or of a recurrent state. Safe on any thread."""

    def read(self, name: bytes, layers: int, *, state: bool) -> Pages:
        """Return those of the layers that can be read. This blocks, and is safe on any thread."""

    def note(self, digests: list[bytes]) -> None:
        """Schedule the published blocks of a sequence for archiving."""


@dataclass(slots=True)
class _Block:
    """The bookkeeping of one block. Sets of layers are masks.

    Attributes:
        digest: The name under which it is published, if it is.
        layers: The layers that are published.
        received: Those of them that came from other nodes.
        allocated: The layers that have pages.
        users: For each reference, the layers without a sliding window that it uses.
        window_users: The layers with one, for the references that still use them.
        window_use: Why the pages of those are kept afterwards.
        used_bytes: How much of the budget its references take.
        lease: The latest-ending lease of the conversations that it belongs to.
    """

    digest: bytes | None = None
    layers: int = 0
    received: int = 0
    allocated: int = 0
    users: list[int] = field(default_factory=list)
    window_users: list[int] = field(default_factory=list)
    window_use: WindowUse = WindowUse.NONE
    used_bytes: int = 0
    lease: Lease | None = None

    @property
    def used(self) -> int:
        """The layers that any reference uses."""
        return reduce(or_, self.users + self.window_users, 0)


class BlockPool:
    """Allocates reference-counted KV blocks, and indexes the published ones for prefix caching.

    Attributes:
        block_bytes: The size of a block with all layers.
        layout: Where the layers lie in such a block.
        budget_bytes: The most that all blocks may take.
        capacity: That budget in blocks with all layers.
        lent_bytes: The size of peers' idle sequences. `reclaim` frees less if they share blocks.
        reclaim: Frees some lent blocks, and returns whether there were any.
        on_release: Called whenever `available_bytes` grows.
        recent: The latest long sequences by id, oldest first. Their blocks may have been evicted since.
        page_store: The blocks' pages.
        memory: Their memory on the first device. It is replaced when the contents are lost.
        states: The pool of recurrent states. None for models without recurrent layers.
        files: The on-disk prefix cache, if any.
    """

    def __init__(
        self,
        block_bytes: int,
        capacity_bytes: int,
        memory: Devices = HostMemory,
        layout: BlockLayout | None = None,
        reserved_bytes: int = 0,
    ) -> None:
        """Begin with a budget of ``capacity_bytes``, which can grow to ``reserved_bytes``.

        Without a layout, each block has room for all layers.
        """
        self.block_bytes = block_bytes
        self.layout = layout or BlockLayout([0, block_bytes])
        self.budget_bytes = capacity_bytes
        self.capacity = capacity_bytes // block_bytes
        self._reserved_bytes = max(capacity_bytes, reserved_bytes)
        self._is_by_layer = layout is not None
        self._open_pages(memory)
        self._blocks: list[_Block] = []
        self._free: list[int] = []
        self._allocated_bytes = 0
        self._used_bytes = 0
        self._blocks_taken = 0
        self._published: dict[bytes, int] = {}
        self._kept = EvictionOrder()
        self._turns: dict[bytes, list[bytes]] = {}
        self.lent_bytes = 0
        self.reclaim: Callable[[], bool] = lambda: False
        self.on_release: Callable[[], None] = lambda: None
        self.recent: OrderedDict[int, Prefix] = OrderedDict()
        self.states: BlockPool | None = None
        self.files: _BlockArchive | None = None

    def _open_pages(self, memory: Devices) -> None:
        regions = memory if isinstance(memory, Sequence) else [Region(ALL_LAYERS, memory)]
        layout = self.layout if self._is_by_layer else None
        self.page_store = PageStore(self.block_bytes, self._reserved_bytes, regions, layout)
        self.page_store.resize(self.budget_bytes)
        self.memory = self.page_store.memory

    def lose(self, memory: Devices = HostMemory, states_memory: Devices = HostMemory) -> None:
        """Switch to new memory after a GPU failure. All contents are lost, so sequences must be prefilled again."""
        for block in list(self._published.values()):
            self._unpublish(block)
        self._open_pages(memory)
        held = [block for block, own in enumerate(self._blocks) if own.users]
        self._allocated_bytes = len(held) * self.cost_bytes(0)
        for block in held:
            self._blocks[block].allocated = 0
            self._update(block)
        if self.states is not None:
            self.states.lose(states_memory)

    def resize(self, budget_bytes: int) -> None:
        """Change the budget, within what was reserved. It shrinks only as far as the blocks in use allow.

        Raises:
            GpuError: A GPU has no memory for the larger budget, which then stays as it was.
        """
        budget_bytes = max(min(budget_bytes, self._reserved_bytes), self._used_bytes)
        self.page_store.resize(max(budget_bytes, self.budget_bytes))
        self.budget_bytes = budget_bytes
        self.capacity = self.budget_bytes // self.block_bytes
        self._evict_for(0)
        self.page_store.resize(self.budget_bytes)
        self.on_release()

    # -- sizes -------------------------------------------------------------------------------------------------------

    @property
    def available_bytes(self) -> int:
        """The part of the budget that can be allocated: free, kept or lent."""
        return self.budget_bytes - self._used_bytes + self.lent_bytes

    @property
    def free_bytes(self) -> int:
        """The part of the budget that holds nothing, which includes all memory that has never been written."""
        return self.budget_bytes - self._allocated_bytes + (0 if self.states is None else self.states.free_bytes)

    @property
    def used_bytes(self) -> int:
        """The size of the pages that this node's own sequences use."""
        return self._used_bytes - self.lent_bytes + (0 if self.states is None else self.states.used_bytes)

    @property
    def available(self) -> int:
        """`available_bytes` in blocks with all layers."""
        return self.available_bytes // self.block_bytes

    def cost_bytes(self, layers: int) -> int:
        """Return how much of the budget a block with these layers takes."""
        return self.page_store.cost_bytes(layers)

    def tokens_max(self, layers: int = ALL_LAYERS, rows: int = ROWS_MAX) -> int:
        """Return the longest sequence with these layers that fits, if it is computed in steps of ``rows`` tokens."""
        return self.layout.tokens_max(layers, self.budget_bytes, rows, self.cost_bytes)

    def fits(self, digests: Sequence[bytes], *, beside_lent: bool, layers: int = ALL_LAYERS) -> bool:
        """Return whether a prefix fits beside this node's own requests, and optionally beside those of peers."""
        windows = self.layout.windows
        first = windows.first_needed(len(digests) * BLOCK_TOKENS)
        needed_bytes = 0
        for at, digest in enumerate(digests):
            own = self._find(digest) or _Block()
            wanted = layers if at >= first else layers & ~windows.layers
            needed_bytes += self.cost_bytes(own.used | wanted) - own.used_bytes
        return needed_bytes <= self.available_bytes - (self.lent_bytes if beside_lent else 0)

    # -- contents ----------------------------------------------------------------------------------------------------

    def address(self, block: int) -> int:
        """Return the address of a block, or if it has a page for each layer, of the list of their addresses."""
        entries = self.page_store.entries(block)
        return int(entries.ctypes.data if self._is_by_layer else entries[0])

    def read(self, block: int, layers: int = ALL_LAYERS) -> torch.Tensor:
        """Return a uint8 copy of those of the layers that a block has pages for, concatenated."""
        spans = self.page_store.spans(block, layers & self._blocks[block].allocated, self.layout)
        parts = [memory.get(place, size_bytes) for memory, place, size_bytes in spans]
        return parts[0] if len(parts) == 1 else torch.cat([torch.empty(0, dtype=torch.uint8), *parts])

    def fill(self, block: int, content: torch.Tensor, layers: int = ALL_LAYERS) -> None:
        """Write the result of `read` into a block."""
        begin = 0
        spans = self.page_store.spans(block, layers & self._blocks[block].allocated, self.layout)
        for memory, place, size_bytes in spans:
            memory.put(place, content[begin : begin + size_bytes])
            begin += size_bytes

    def clear(self, block: int, layers: int) -> None:
        """Zero some layers of a new block, if computing them might leave stale bytes."""
        if not self.layout.gaps:
            return
        zeros = dict[tuple[Memory, int], int]()
        for memory, place, size_bytes in self.page_store.spans(block, layers, self.layout):
            source = zeros.setdefault((memory, size_bytes), place)
            if source == place or isinstance(memory, HostMemory):
                memory.clear(place, size_bytes)
            else:  # On a GPU, this takes fewer calls.
                memory.copy(place, source, size_bytes)

    def pages(self, digest: bytes, layers: int) -> Pages:
        """Return a copy of those of the layers that the block published under ``digest`` holds."""
        if not (layers := layers & self.held(digest)):
            return {}
        spans = self.page_store.spans(self._published[digest], layers, self.layout)
        copies = (memory.get(place, size_bytes).numpy().data for memory, place, size_bytes in spans)
        return dict(zip(layers_in(layers), copies, strict=True))

    def store(self, digest: bytes, pages: Pages, spared: Collection[bytes], *, received: bool) -> bool:
        """Publish pages that were not computed just now. Returns False if there is no room for them.

        Args:
            digest: The block's name.
            pages: Its layers. Those that the pool holds already are ignored.
            spared: Names of blocks that must not be evicted for it.
            received: Whether the pages came from another node.
        """
        layers = sum(1 << layer for layer in pages) & ~self.held(digest)
        if digest not in self._published:
            if not self._evict_for(self.cost_bytes(layers), spared):
                return False
            fresh = self.take(layers)
            self.publish(fresh, digest, 0)
            self.give(fresh, layers)
        block = self._published[digest]
        if not self._add_pages(block, layers, spared):
            return False
        own = self._blocks[block]
        if layers:
            content = np.concatenate([np.frombuffer(pages[layer], np.uint8) for layer in layers_in(layers)])
            self.fill(block, torch.from_numpy(content), layers)
            own.layers |= layers
            own.received |= layers if received else 0
        if layers & self.layout.windows.layers:
            own.window_use |= WindowUse.LAST
        self._update(block)
        return True

    def _copy_layers(self, to: int, source: int, layers: int) -> None:
        spans = (self.page_store.spans(block, layers, self.layout) for block in (to, source))
        for (memory, place, size_bytes), other in zip(*spans, strict=True):
            memory.copy(place, other.place, size_bytes)

    # -- references --------------------------------------------------------------------------------------------------

    def take(self, layers: int = ALL_LAYERS) -> int:
        """Allocate a block with some layers, evicting cached ones if necessary. Raises `NoBlocksError`."""
        size_bytes = self.cost_bytes(layers)
        while not self._evict_for(size_bytes):
            if not self.reclaim():
                raise NoBlocksError("all of the KV cache is in use")
        if not self._free:
            self._free.append(len(self._blocks))
            self._blocks.append(_Block())
        block = self._free.pop()
        self._blocks_taken += 1
        self._blocks[block].allocated = self.page_store.covering(layers)
        self.page_store.allocate(block, self._blocks[block].allocated)
        self._allocated_bytes += size_bytes
        self._add_user(block, layers)
        return block

    def share(self, digest: bytes, layers: int = ALL_LAYERS) -> int | None:
        """Take a reference to the block published under ``digest``. Returns None unless it holds these layers."""
        if not self.knows(digest, layers):
            return None
        block = self._published[digest]
        self._kept.remove(Evictable(block))
        self._add_user(block, layers)
        return block

    def _add_user(self, block: int, layers: int) -> None:
        own = self._blocks[block]
        own.users.append(self.page_store.covering(layers & ~self.layout.windows.layers))
        if windowed := layers & self.layout.windows.layers:
            own.window_users.append(windowed)
        self._update(block)

    def give(self, block: int, layers: int = ALL_LAYERS) -> None:
        """Release a reference to a block. ``layers`` are those that it still uses."""
        own = self._blocks[block]
        before_bytes = self._used_bytes
        if windowed := layers & self.layout.windows.layers:
            own.window_users.remove(windowed)
        own.users.remove(self.page_store.covering(layers & ~self.layout.windows.layers))
        self._kept.touch(Evictable(block))
        self._update(block)
        if self._used_bytes < before_bytes:
            self.on_release()

    def give_window(self, block: int, layers: int) -> None:
        """Keep a reference to a block, but stop using those of its ``layers`` that have a sliding window."""
        self._blocks[block].window_users.remove(layers & self.layout.windows.layers)
        self._update(block)
        self.on_release()

    def lend_bytes(self, size_bytes: int) -> None:
        """Count more bytes as lent, or fewer if the number is negative."""
        self.lent_bytes += size_bytes
        if size_bytes > 0:
            self.on_release()

    def is_shared(self, block: int) -> bool:
        """Return whether several sequences use a block."""
        return len(self._blocks[block].users) > 1

    def own(self, block: int, layers: int = ALL_LAYERS) -> int:
        """Exchange a block for a writable one with the same content in these layers (copy-on-write)."""
        if not self.is_shared(block):
            if self._blocks[block].digest is not None:
                self._unpublish(block)
            return block
        copy = self.copy(block, layers)
        self.give(block, layers)
        return copy

    def copy(self, block: int, layers: int = ALL_LAYERS) -> int:
        """Allocate a copy of some layers of a block that the caller uses. Raises `NoBlocksError`."""
        copy = self.take(layers)
        self._copy_layers(copy, block, layers)
        return copy

    # -- the prefix cache --------------------------------------------------------------------------------------------

    def publish(self, block: int, digest: bytes, layers: int = ALL_LAYERS) -> None:
        """Add some layers of a full block that the caller holds to the prefix cache."""
        own = self._blocks[block]
        if own.digest is not None:
            return
        layers &= self.layout.present & own.allocated
        other = self._published.get(digest)
        if other is not None and self._blocks[other].users:
            self._merge(other, block, layers)
            self._blocks[other].received &= ~layers
            return
        own.layers = layers
        if other is not None:  # The caller's block replaces the kept one, which could be evicted while the caller runs.
            self._absorb(block, other)
        own.digest = digest
        self._published[digest] = block
        self._update(block)

    def _merge(self, block: int, source: int, layers: int) -> None:
        """Copy the layers that a published block lacks from an equal one, if there is room for them."""
        own = self._blocks[block]
        layers &= ~own.layers
        if layers and self._add_pages(block, layers):
            self._copy_layers(block, source, layers)
            own.layers |= layers
            self._update(block)

    def _absorb(self, block: int, other: int) -> None:
        """Give a block the further layers of an equal, unused one, and free that."""
        own = self._blocks[block]
        theirs = self._blocks[other]
        layers = theirs.layers & ~own.layers
        moved = self.page_store.covering(layers) & ~own.allocated
        self._copy_layers(block, other, layers & ~moved)
        self.page_store.hand_over(block, other, moved)
        self._set_allocated(own, own.allocated | moved)
        self._set_allocated(theirs, theirs.allocated & ~moved)
        own.received = theirs.received & layers
        own.layers |= layers
        own.window_use |= theirs.window_use
        self._unpublish(other)

    def knows(self, digest: bytes, layers: int = ALL_LAYERS) -> bool:
        """Return whether a block with these layers is published under ``digest``."""
        own = self._find(digest)
        return own is not None and not layers & self.layout.present & ~own.layers

    def held(self, digest: bytes) -> int:
        """Return the layers that are published under ``digest``. On another thread, the answer is only a hint."""
        own = self._find(digest)
        return 0 if own is None else own.layers

    def received(self, digest: bytes) -> int:
        """Return those of the `held` layers that came from other nodes."""
        own = self._find(digest)
        return 0 if own is None else own.received

    def worth_saving(self, digest: bytes) -> int:
        """Return the `held` layers that this node has computed, without windows from which nothing should resume."""
        own = self._find(digest) or _Block()
        return own.layers & ~own.received & (ALL_LAYERS if own.window_use else ~self.layout.windows.layers)

    def _find(self, digest: bytes) -> _Block | None:
        block = self._published.get(digest)
        return None if block is None else self._blocks[block]

    def remember(self, sequence: int, prefix: Prefix) -> None:
        """Add a sequence to `recent`."""
        self.recent[sequence] = prefix
        self.recent.move_to_end(sequence)
        if len(self.recent) > _RECENT_MAX:
            self.recent.popitem(last=False)

    # -- eviction ----------------------------------------------------------------------------------------------------

    def touch(self, digests: Sequence[bytes]) -> None:
        """Mark a prefix as just used, so that it is evicted last and from its end, and only its last window matters."""
        first = self.layout.windows.first_needed(len(digests) * BLOCK_TOKENS)
        for at, digest in reversed(list(enumerate(digests))):
            if (block := self._published.get(digest)) is None:
                continue
            self._kept.touch(Evictable(block))
            self._blocks[block].lease = None  # An old one would have it evicted early.
            if at >= first:
                self.mark_window(block, add=WindowUse.LAST)
            elif self._blocks[block].received:
                self.mark_window(block, remove=WindowUse.LAST)

    def lease(self, digests: Sequence[bytes]) -> None:
        """Give a conversation's published blocks a `Lease`, if the model has sliding windows."""
        if not self.layout.windows.layers:
            return
        lease = Lease(self._blocks_taken + LEASE_LENGTHS * len(digests))
        for own in map(self._find, digests):
            if own is not None and (own.lease is None or own.lease.until <= lease.until):
                own.lease = lease

    def window_use(self, block: int) -> WindowUse:
        """Return why a block's sliding-window pages are kept."""
        return self._blocks[block].window_use

    def mark_window(self, block: int, *, add: WindowUse = WindowUse.NONE, remove: WindowUse = WindowUse.NONE) -> None:
        """Change why a block's sliding-window pages are kept, and mark them as just used."""
        own = self._blocks[block]
        if self.layout.windows.layers and (add or own.window_use):
            own.window_use = own.window_use & ~remove | add
            self._kept.touch(Evictable(block, is_window=True))
            self._update(block)

    def withdraw(self, digest: bytes) -> None:
        """Free a published block, unless it is in use or holds another node's standby copy."""
        own = self._find(digest)
        if own is not None and not own.users and not own.received:
            self._unpublish(self._published[digest])

    def withdraw_all(self) -> None:
        """Free all published blocks and recurrent states that are not in use."""
        for block in list(self._published.values()):
            if not self._blocks[block].users:
                self._unpublish(block)
        self.recent.clear()
        if self.states is not None:
            self.states.withdraw_all()

    def add_to_turn(self, digest: bytes, turn: list[bytes]) -> None:
        """Append a published snapshot to ``turn``, the list of those from which one request can be continued."""
        if digest in self._published:
            turn.append(digest)
            self._turns[digest] = turn

    def turn_of(self, digest: bytes) -> list[bytes]:
        """Return the list to which a snapshot was last added, or else a list of only that snapshot."""
        return self._turns.get(digest, [digest])

    def supersede(self, digest: bytes) -> None:
        """Have a kept block evicted before the others. It stays cached until its memory is needed."""
        if digest in self._published:
            self._kept.supersede(Evictable(self._published[digest]))

    def _add_pages(self, block: int, layers: int, spared: Collection[bytes] = ()) -> bool:
        """Give a published block pages for further layers. Returns False if there is no room for them."""
        own = self._blocks[block]
        allocated = own.allocated | self.page_store.covering(layers)
        if not self._evict_for(self.cost_bytes(allocated) - self.cost_bytes(own.allocated), spared, block):
            return False
        self.page_store.allocate(block, allocated & ~own.allocated)
        self._set_allocated(own, allocated)
        return True

    def _evict_for(self, size_bytes: int, spared: Collection[bytes] = (), extended: int | None = None) -> bool:
        """Evict until so many bytes are free, and return whether they are. The block that is ``extended`` stays."""

        def may_evict(item: Evictable) -> bool:
            is_needed = self._blocks[item.block].digest in spared
            return item.block != extended and (not is_needed or (item.is_window and self._kept.is_superseded(item)))

        while self._allocated_bytes + size_bytes > self.budget_bytes:
            item = self._victim(filter(may_evict, self._kept.candidates(self.budget_bytes)))
            if item is None:
                return False
            own = self._blocks[item.block]
            if item.is_window or own.users:
                windowed = self.layout.windows.layers
                self._free_pages(item.block, ~own.used & (windowed if item.is_window else ~windowed))
                self._update(item.block)
            else:
                self._unpublish(item.block)
        return True

    def _victim(self, candidates: Iterator[Evictable]) -> Evictable | None:
        """Return the first candidate, or if a lease protects that, the first unused one whose lease ends sooner."""
        first = next(candidates, None)
        if first is None:
            return None
        own = self._blocks[first.block]
        is_needed = not own.users and (not first.is_window or WindowUse.LAST in own.window_use)
        if not is_needed or own.lease is None or own.lease.until <= self._blocks_taken:
            return first
        for item in candidates:
            other = self._blocks[item.block]
            if not other.users and other.lease is not None and other.lease.until < own.lease.until:
                return item
        own.lease.until = 0
        return first

    def _unpublish(self, block: int) -> None:
        own = self._blocks[block]
        assert own.digest is not None
        del self._published[own.digest]
        self._turns.pop(own.digest, None)
        own.digest = None
        own.lease = None
        own.layers = 0
        own.received = 0
        self._update(block)

    def _update(self, block: int) -> None:
        """Account for a change of a block's references or pages, and free what is neither used nor published."""
        own = self._blocks[block]
        used = own.used
        used_bytes = self.cost_bytes(used) if own.users else 0
        self._used_bytes += used_bytes - own.used_bytes
        own.used_bytes = used_bytes
        if own.digest is None:
            self._free_pages(block, ~used)
        windowed = self.layout.windows.layers
        idle = own.allocated & ~used
        if own.digest is not None and (not own.users or idle & ~windowed):
            self._kept.add(Evictable(block))
        else:
            self._kept.remove(Evictable(block))
        if idle & windowed:
            self._kept.add_window(Evictable(block, is_window=True), own.window_use, self.cost_bytes(idle & windowed))
        elif windowed:
            self._kept.remove(Evictable(block, is_window=True))
        if own.digest is None and not own.users:
            self._allocated_bytes -= self.cost_bytes(0)
            own.window_use = WindowUse.NONE
            self._free.append(block)

    def _free_pages(self, block: int, layers: int) -> None:
        own = self._blocks[block]
        if layers := layers & own.allocated:
            own.layers &= ~layers
            own.received &= ~layers
            self.page_store.free(block, layers)
            self._set_allocated(own, own.allocated & ~layers)

    def _set_allocated(self, own: _Block, layers: int) -> None:
        self._allocated_bytes += self.cost_bytes(layers) - self.cost_bytes(own.allocated)
        own.allocated = layers
