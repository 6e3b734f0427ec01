"""The paged KV cache of a sequence, with prefix caching (Kwon et al. 2023, "PagedAttention").

The cache (`meshmoe.engine.kvcache.pool`) has *blocks* of `BLOCK_TOKENS` tokens, and a block has a *page* for each layer
that this node computes for it. Kernels find a sequence's pages through its tables of addresses, one for each layer.
Blocks are allocated on demand, so a growing sequence is never copied, and it wastes at most one partly filled block.

In layers with a sliding window, a sequence releases the pages that have left the window. They stay cached like any
others, but are evicted first, except where a later request is likely to resume (`meshmoe.engine.kvcache.eviction`).
Those are the places at which snapshots of a recurrent state are kept too (`meshmoe.engine.kvcache.state`).

A full block is *published* under a digest of all tokens up to its end. Other sequences with that prefix then share it,
on this node or on another. This is exact, because a row's result depends only on the tokens before it, not on chunking,
batching or the device. To write to a published block after `KvSequence.truncate`, a sequence copies or unpublishes it.

Only the compute thread uses this module.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from meshmoe.core.ids import NodeId
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.kvcache.eviction import WindowUse
from meshmoe.engine.kvcache.layout import (
    ALL_LAYERS,
    BLOCK_TOKENS,
    LASTING_TOKENS,
    LONG_BLOCKS,
    ROWS_MAX,
    SNAPSHOT_TOKENS,
    TRANSIENT_MARK,
    Prefix,
    block_name,
)
from meshmoe.engine.kvcache.memory import HostMemory, Memory
from meshmoe.engine.kvcache.pages import Table
from meshmoe.engine.kvcache.pool import BlockPool, NoBlocksError
from meshmoe.engine.kvcache.state import State
from meshmoe.engine.runtime.job import Wakeup

__all__ = [
    "BLOCK_TOKENS",
    "GPU_ROWS_MAX",
    "LASTING_TOKENS",
    "ROWS_MAX",
    "SNAPSHOT_TOKENS",
    "BlockPool",
    "HostMemory",
    "KvSequence",
    "Memory",
    "NoBlocksError",
    "Progress",
    "Replica",
    "Row",
    "State",
]

GPU_ROWS_MAX = 4096
"""Maximum number of rows in a prefill step on a GPU."""


@dataclass(slots=True)
class Replica:
    """The copies that a group's followers have of some layers of a sequence.

    Attributes:
        group: The group.
        followers: The mask of the ranks that have taken part in every pass since the group first saw the sequence. One
            that has missed a pass never returns, because it might still hold rows that were taken back.
        digests_sent: The number of block digests that they have been sent.
        step_mark: When the sequence's latest pass began, if it was a decode step; see `StepGain.mark`.
    """

    group: object
    followers: int
    digests_sent: int = 0
    step_mark: tuple[float, float] | None = None


class KvSequence:
    """The KV cache of one sequence. It must be closed.

    Attributes:
        length: The number of tokens in the cache.
        reading: ``length`` plus the tokens of the steps in flight.
        last: The latest step in flight, if any.
        long: Whether the sequence uses the long-context RoPE frequencies (see `NativeModel.rotation`).
        layers: The mask of the layers that this node computes for it.
        published: The number of its blocks that are in the prefix cache.
        name: The sequence's id on peers. It is random, because anyone who knows it can alter a peer's KV cache for it.
        call: For a peer's sequence, the id of its latest step.
        origin: For a peer's sequence, its home node and its name there.
        replicas: Its copies in the group that this node leads, by their first layer and one past their last.
        digests: The digests of its first blocks; see `meshmoe.engine.scheduler.request.block_digests`.
        table: The block tables of all layers for the C library, concatenated. See ``Row`` in ``source/model.h``.
        table_stride: The length of each; 0 if all layers have the same.
        table_at: The address of ``table``, cached because asking numpy costs more than the rest of a row's setup.
        state: The state of the recurrent layers, if the model has any.
        sent: The hidden states of consecutive prefill chunks, as they were sent to its first pipeline.
        sent_from: The position of the first of them.
        rope_blocks: The RoPE tables that its steps point to; see `meshmoe.engine.backends.native.weights.RopeTables`.
    """

    def __init__(self, pool: BlockPool, long: bool = False, layers: int = ALL_LAYERS) -> None:
        self.length = self.reading = 0
        self.last: Progress | None = None
        self.long = long
        self.layers = layers
        self.published = self.sent_from = self._sent_until = 0
        self.sent: list[torch.Tensor] = []
        self.name = random.getrandbits(62)
        self.call = 0
        self.origin: tuple[NodeId, int] | None = None
        self.replicas: dict[tuple[int, int], Replica] = {}
        self.digests: list[bytes] = []
        self.rope_blocks: dict[tuple[int, bool], object] = {}
        self._digests_sent = 0
        self._positions: tuple[int, NDArray[np.int32]] = 0, np.zeros((3, 0), np.int32)
        self._kept_alive: list[object] = []
        """Objects that steps in flight may still read."""
        self._pool = pool
        self._memory = pool.memory
        self._blocks: list[int] = []
        self._windows = pool.layout.windows
        self._window_from = 0
        """The first of its blocks in which it uses the layers with a sliding window."""
        self._has_decoded = False
        self._is_recomputing = False
        """Whether its latest published block was cached already, but without a window to resume from."""
        self._lent_bytes = 0
        self._lent_state_bytes = 0
        self._set_tables(np.zeros((max(1, pool.page_store.tables), 8), np.int64))
        self.state = None if pool.states is None else State(pool.states, layers)

    def set_positions(self, first: int, positions: NDArray[np.int32]) -> None:
        """Set RoPE positions that differ from the rows' indices in the sequence, as they do for images (M-RoPE).

        The earlier rows of the first one's block keep theirs, because a sparse indexer may still need them.

        Args:
            first: The index of the first of these rows.
            positions: ``[3, n]``. The three components are equal for text tokens. Later rows count on from the last.
        """
        if first % BLOCK_TOKENS and (self.has_positions or positions.size):
            earlier = self._positions_of(first - first % BLOCK_TOKENS, first)
            own = positions if positions.size else np.full((3, 1), first, np.int32)
            positions = np.concatenate([earlier, own], 1)
            first -= first % BLOCK_TOKENS
        self._positions = first, positions

    @property
    def has_positions(self) -> bool:
        """Whether `set_positions` has set any positions."""
        return self._positions[1].size > 0

    def positions(self, begin: int, end: int) -> int | NDArray[np.int32]:
        """Return the ``[3, n]`` RoPE positions of a range of rows, or only the first if they are consecutive."""
        first, given = self._positions
        if not given.size:
            return begin
        if begin >= first + given.shape[1]:
            return begin + self._shift()
        found = self._positions_of(begin, end)
        if (found == found[0, 0] + np.arange(end - begin)).all():
            return int(found[0, 0])
        return found

    def _shift(self) -> int:
        """Return how far the positions of rows after the given ones are from their indices."""
        first, given = self._positions
        return int(given[0, -1]) - (first + int(given.shape[1]) - 1) if given.size else 0

    def _positions_of(self, begin: int, end: int) -> NDArray[np.int32]:
        first, given = self._positions
        found: NDArray[np.int32] = np.repeat(np.arange(begin, end, dtype=np.int32)[None] + self._shift(), 3, 0)
        known = slice(max(begin, first), min(end, first + given.shape[1]))
        if known.start < known.stop:
            found[:, known.start - begin : known.stop - begin] = given[:, known.start - first : known.stop - first]
        return found

    def keep_sent(self, position: int, hidden: torch.Tensor) -> None:
        """Add a chunk to `sent`, so that the layers before the pipeline need not run again if it fails."""
        if position != self._sent_until:
            self.sent = []
            self.sent_from = position
        self.sent.append(hidden)
        self._sent_until = position + len(hidden)

    def keep(self, what: object) -> None:
        """Keep an object alive until no step is in flight."""
        self._kept_alive.append(what)

    @property
    def lost(self) -> bool:
        """Whether `BlockPool.lose` discarded this sequence's cache, so that it must be prefilled again."""
        return self._memory is not self._pool.memory and bool(self._blocks or self.state_at)

    @property
    def state_at(self) -> int:
        """The address of the recurrent state, or 0 without one."""
        return 0 if self.state is None else self.state.address

    def snapshot(self, begin: int, end: int, *, decode: bool) -> dict[int, int]:
        """Plan the state snapshots for a range of tokens. Returns the destination address by token position."""
        return {} if self.state is None else self.state.advance(begin, end, self.length, decode=decode)

    def lend(self, times: int) -> None:
        """Count the sequence's blocks as lent (``times`` is 1), or stop counting them (-1)."""
        pool = self._pool
        if times > 0:
            self._lent_bytes = self.size_bytes
        pool.lend_bytes(times * self._lent_bytes)
        if self.state is not None and pool.states is not None:
            if times > 0:
                self._lent_state_bytes = self.state.count * pool.states.cost_bytes(self.layers)
            pool.states.lend_bytes(times * self._lent_state_bytes)

    @property
    def size_bytes(self) -> int:
        """How much of the pool's budget its blocks take, including those that it shares."""
        return self._bytes_of(len(self._blocks), len(self._blocks) - self._window_from)

    def _bytes_of(self, blocks: int, in_window: int) -> int:
        cost = self._pool.cost_bytes
        return in_window * cost(self.layers) + (blocks - in_window) * cost(self.layers & ~self._windows.layers)

    @property
    def blocks(self) -> Sequence[int]:
        """The sequence's blocks, in order. Do not modify the list."""
        return self._blocks

    def news(self, length: int) -> tuple[int, list[bytes]]:
        """Return how many block digests peers have been sent, and the unsent ones within ``length`` tokens."""
        first = self._digests_sent
        self._digests_sent = max(first, min(length // BLOCK_TOKENS, len(self.digests)))
        return first, self.digests[first : self._digests_sent]

    def repeat_news(self, first: int) -> None:
        """Count the digests from ``first`` on as unsent, because a peer may have skipped the step that had them."""
        self._digests_sent = min(self._digests_sent, first)

    def reserve(self, tokens: int, *, decode: bool = False) -> None:
        """Allocate blocks for ``tokens`` more tokens. After a `NoBlocksError`, `truncate` frees any that it got."""
        if decode and not self._has_decoded:
            self._has_decoded = True
            self._mark_window(self.length, WindowUse.LAST)
        self.slide()
        needed = -(-(self.reading + tokens) // BLOCK_TOKENS)
        if (needed - len(self._blocks)) * self._pool.cost_bytes(self.layers) > self._pool.available_bytes:
            raise NoBlocksError(f"the KV cache has no room for {needed - len(self._blocks)} more blocks")
        if not self._blocks and not self.state_at:
            self._memory = self._pool.memory
        if self.state is not None:
            self.state.reserve()
        if self.reading % BLOCK_TOKENS:
            at = self.reading // BLOCK_TOKENS
            block = self._pool.own(self._blocks[at], self.layers)
            if block != self._blocks[at]:
                self._put(at, block)
        while len(self._blocks) < needed:
            self._append(self._pool.take(self.layers))
            self._pool.clear(self._blocks[-1], self.layers)

    def slide(self) -> None:
        """Release the pages that have left the sliding windows. The step before can then no longer be taken back."""
        if not self.layers & self._windows.layers:
            return
        for at in range(self._window_from, self._windows.first_kept(self.length)):
            if self._windows.is_in_checkpoint(at):
                self._pool.mark_window(self._blocks[at], add=WindowUse.CHECKPOINT)
            self._window_from = at + 1
            self._pool.give_window(self._blocks[at], self.layers)

    def _mark_window(self, tokens: int, use: WindowUse) -> None:
        """Have the window kept from which a sequence resumes after about so many tokens."""
        if self._windows.layers:
            for block in reversed(self._blocks[self._windows.first_kept(tokens) : tokens // BLOCK_TOKENS]):
                self._pool.mark_window(block, add=use)

    def lacking(self, tokens: int) -> int:
        """Return how many blocks `reserve` would allocate, or more than exist if no recurrent state is available."""
        if self.state is not None and not self.state.possible:
            return self._pool.budget_bytes // self._pool.cost_bytes(self.layers) + 1
        reading = self.reading
        is_copied = reading % BLOCK_TOKENS > 0 and self._pool.is_shared(self._blocks[reading // BLOCK_TOKENS])
        return max(0, -(-(reading + tokens) // BLOCK_TOKENS) - len(self._blocks)) + is_copied

    def lacking_bytes(self, tokens: int) -> int:
        """Return the most by which it grows for more tokens, if those are computed in steps of `ROWS_MAX`."""
        blocks = self.lacking(tokens)
        if self.state is not None and not self.state.possible:
            return self._bytes_of(blocks, blocks)
        in_window = self._pool.layout.window_blocks() + 1 - (len(self._blocks) - self._window_from)
        return self._bytes_of(blocks, max(0, min(blocks, in_window)))

    def has_window_at(self, length: int) -> bool:
        """Return whether it still has the pages that sliding windows read after its first ``length`` tokens."""
        return self._windows.first_needed(length) >= self._window_from

    def truncate(self, length: int) -> None:
        """Keep only the first ``length`` tokens, or none if a window or a recurrent state cannot go back that far."""
        assert 0 <= length <= self.length and self.last is None
        if not self.has_window_at(length):
            length = 0
        if self.state is not None:
            length = self.state.go_back(length)
        if not length:
            self._mark_window(self.length, WindowUse.LAST)
            self._has_decoded = False
            self._is_recomputing = False
        self.length = self.reading = length
        self.published = min(self.published, length // BLOCK_TOKENS)
        self._kept_alive.clear()
        while len(self._blocks) > -(-length // BLOCK_TOKENS):
            block = self._blocks.pop()
            self._pool.give(block, self._layers_at(len(self._blocks)))
        self._window_from = min(self._window_from, len(self._blocks))

    def _layers_at(self, at: int) -> int:
        """Return the layers that it uses in one of its blocks."""
        return self.layers if at >= self._window_from else self.layers & ~self._windows.layers

    def copy_from(self, other: KvSequence) -> None:
        """Overwrite the contents with those of a sequence in another pool, which has had the same steps."""
        for at, (block, source) in enumerate(zip(self._blocks, other._blocks, strict=True)):
            self._pool.fill(block, other._pool.read(source, self._layers_at(at)), self._layers_at(at))
        if self._blocks and self.state is not None and other.state is not None:
            self.state.copy_from(other.state)

    def close(self) -> None:
        """Release all blocks."""
        self.truncate(0)
        self.sent = []
        self.sent_from = 0
        self._sent_until = 0

    def share(self, digests: Iterable[bytes]) -> int:
        """Start an empty sequence from the longest cached prefix, and return that prefix's length in tokens.

        For ``digests``, see `meshmoe.engine.scheduler.request.block_digests`.
        """
        assert not self._blocks
        pool = self._pool
        names = self._names(digests)
        if pool.files is not None:
            pool.files.restore(names, self.layers)
        ends = self._windows.resumable(self.layers & pool.layout.present, [pool.held(name) for name in names])
        count = next((end for end in ends if self.state is None or self.state.can_resume(names[end - 1])), 0)
        if self.layers & self._windows.layers:
            self._window_from = self._windows.first_needed(count * BLOCK_TOKENS)
        found = self._take_references(names[:count])
        if len(found) < count or (self.state is not None and self.state.begin(names[:count]) < count):
            for at, block in found.items():
                pool.give(block, self._layers_at(at))
            self._window_from = 0
            return 0
        if count and self._windows.layers:
            self._supersede_windows(found)
        for block in reversed(found.values()):
            self._append(block)
        self.published = count
        self.length = self.reading = count * BLOCK_TOKENS
        return self.length

    def _supersede_windows(self, prefix: Mapping[int, int]) -> None:
        """Of the windows that earlier turns have left in a prefix, keep only the one at its end, and checkpoints."""
        first = self._windows.first_kept(len(prefix) * BLOCK_TOKENS)
        before = self._pool.window_use(prefix[len(prefix) - 1])
        is_next_turn = WindowUse.LAST in before and WindowUse.RESUMED not in before
        use = WindowUse.RESUMED if is_next_turn else WindowUse.CHECKPOINT
        for at, block in prefix.items():
            added = use if at >= first else WindowUse.NONE
            self._pool.mark_window(block, add=added, remove=WindowUse.LAST | WindowUse.RESUMED)

    def _take_references(self, names: Sequence[bytes]) -> dict[int, int]:
        """Return the blocks of a cached prefix by their index, the last first. Some are missing if memory is short."""
        found = dict[int, int]()
        for at in reversed(range(len(names))):
            layers = self._layers_at(at)
            if not layers & self._pool.layout.present:  # Other nodes may hold all of its pages.
                self._pool.store(names[at], {}, (), received=False)
            if (block := self._pool.share(names[at], layers)) is None:
                break
            found[at] = block
        return found

    def publish(self, digests: Sequence[bytes], first: int = 0) -> None:
        """Add the sequence's full blocks to the prefix cache.

        Args:
            digests: The digests of the blocks from ``first`` on. Digests beyond the cached tokens are ignored.
            first: The index of the first block to publish.
        """
        if self.lost:
            return
        names = self._names(digests[: max(0, self.length // BLOCK_TOKENS - first)])
        for at, (block, name) in enumerate(zip(self._blocks[first:], names, strict=False), first):
            if at >= self.published and self._windows.layers:
                self._notice_branch(at, name)
            self._pool.publish(block, name, self._layers_at(at))
        if self.state is not None:
            self.state.publish(names, first, self.length)
        if first <= self.published:
            self.published = max(self.published, first + len(names))

    def _notice_branch(self, at: int, name: bytes) -> None:
        """Make a checkpoint where the sequence leaves a prefix that it had to recompute, such as a system prompt."""
        is_cached = self._pool.knows(name, self.layers & ~self._windows.layers)
        if self._is_recomputing and not is_cached:
            self._mark_window(at * BLOCK_TOKENS, WindowUse.CHECKPOINT)
        self._is_recomputing = is_cached

    def publish_new(self) -> None:
        """Publish the blocks that have been filled, and whose `digests` are known, since the last time."""
        if self.published < min(self.length // BLOCK_TOKENS, len(self.digests)):
            self.publish(self.digests[self.published :], self.published)

    def archive(self) -> None:
        """Publish all full blocks. If there are many, also save them to disk, and list the sequence as recent."""
        self.publish(self.digests)
        self._mark_window(self.length, WindowUse.LAST)
        prefix = Prefix(self.long, self.digests[: self.published])
        names = prefix.names()
        self._pool.lease(names)
        if self._pool.files is not None and names and not self.digests[0].startswith(TRANSIENT_MARK):
            self._pool.files.note(names)
        if self.published >= LONG_BLOCKS:
            self._pool.remember(self.name, prefix)

    def _names(self, digests: Iterable[bytes]) -> list[bytes]:
        return [block_name(self.long, digest) for digest in digests]

    def _append(self, block: int) -> None:
        self._blocks.append(block)
        self._put(len(self._blocks) - 1, block)

    def _put(self, at: int, block: int) -> None:
        self._blocks[at] = block
        self._memory = self._pool.memory
        if at >= self._tables.shape[1]:
            self._kept_alive.append(self.table)
            self._set_tables(np.concatenate([self._tables, np.zeros_like(self._tables)], axis=1))
        self._pool.page_store.watch(self.table)
        self._tables[:, at] = self._pool.page_store.entries(block)

    def _set_tables(self, tables: Table) -> None:
        self._tables = tables
        self.table = tables.reshape(-1)
        self.table_at = int(self.table.ctypes.data)
        self.table_stride = tables.shape[1] if self._pool.page_store.tables else 0


class Progress:
    """The progress of a step in flight, for the later chunks of the same sequences.

    A token attends to all earlier ones, so a chunk may enter a layer only after the previous chunk has finished it.

    Attributes:
        at: The number of layers whose KV cache later chunks can rely on.
        failed: Whether the step ended without computing its rows.
        followers: The wakeups to ring when ``at`` or ``failed`` changes.
    """

    END = 1 << 30
    """The value of ``at`` once the step has ended."""

    def __init__(self) -> None:
        self.at = 0
        self.failed = False
        self.followers: list[Wakeup] = []

    def begin(self, lengths: Mapping[KvSequence, int]) -> set[Progress]:
        """Start extending sequences to ``lengths``, and return the steps in flight that this one follows."""
        before = {sequence.last for sequence in lengths if sequence.last is not None}
        for sequence, length in lengths.items():
            sequence.last = self
            sequence.reading = length
        return before

    def reach(self, layer: int) -> None:
        """Let later chunks run the layers below ``layer``."""
        self.at = layer
        while self.followers:
            self.followers.pop().ring()

    def end(self, lengths: Mapping[KvSequence, int], *, failed: bool = False) -> None:
        """Finish the step. Unless it ``failed``, the sequences take their new lengths."""
        for sequence, length in lengths.items():
            if not failed:
                sequence.length = length
            if sequence.last is self:
                sequence.last = None
                sequence.reading = sequence.length
        self.failed = failed
        self.reach(self.END)


class Row(NamedTuple):
    """One token in a forward pass.

    Attributes:
        sequence: The sequence that it extends, after the cached tokens and the batch's earlier rows of that sequence.
        token: The token id, or -1 for an image row.
        stats: The request's counters.
        decode: True in a decode step, False in prefill. The same for all rows of a step.
        logits: Whether to compute its logits.
        embedding: For an image row on the home node: its embedding, followed by the features that are added after the
            early layers. See `meshmoe.chat.images.PreparedImage`. In a pass that skips the first layers, every
            row has its hidden state here.
        ahead: The number of later rows that it attends to in sliding-window layers. They must be in the same step.
    """

    sequence: KvSequence
    token: int
    stats: GenerationStats
    decode: bool = True
    logits: bool = True
    embedding: torch.Tensor | None = None
    ahead: int = 0
