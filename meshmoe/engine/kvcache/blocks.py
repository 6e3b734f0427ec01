"""The paged KV cache, with prefix caching (Kwon et al. 2023, "PagedAttention").

The cache is one allocation in host or GPU memory, divided into *blocks* that each hold `BLOCK_TOKENS` tokens for all
layers. Kernels find a sequence's blocks through its table of addresses. Blocks are allocated on demand, so a growing
sequence is never copied, and it wastes at most one partly filled block.

A full block can be *published* under a digest of all tokens up to its end. Other sequences with that prefix then share
it. This is exact, because a row's result depends only on the tokens before it, not on chunking or batching.

Invariants:

- A block is free, in use by one or more sequences, or *kept* (published but unused). When no free block is left, kept
  blocks are evicted, least recently used first.
- Published and shared blocks are read-only. To write to one after `KvSequence.truncate`, a sequence copies or
  unpublishes it.
- Memory never exceeds the budget. Only used blocks are touched, and the most recently freed are reused first.
- A recurrent state (see below) can be rolled back only within the last step, and only if that step was short.
  Otherwise the whole sequence must be recomputed.
- The blocks of peers' sequences are *lent* (see `meshmoe.engine.scheduler.layer_server`). They can be reclaimed at any
  time, so they count as available.

A block's layout is ``[layers, 2, kv_heads]`` in the model's dtype, with keys ``[d, 32]`` before values ``[32, d]``.
Untouched host memory costs nothing, so a sequence uses memory only for the layers that this node computes. Only the
compute thread uses this module.

Recurrent layers (linear attention, Mamba) keep one *state* per sequence, which every token updates. States have their
own pool, with one block per sequence. Every `SNAPSHOT_TOKENS` tokens the state is copied to a *snapshot*, which is
published like a KV block so that sequences with the same prefix can resume from it. The newest snapshots of the prompt
and of the output are kept. So is every snapshot at a multiple of `LASTING_TOKENS`, for sequences that diverge after a
long common prefix. Positions count from the start of the sequence, so all nodes of a pipeline have the same snapshots.
"""

from __future__ import annotations

import random
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol

import numpy as np
import torch
from numpy.typing import NDArray

from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.runtime.job import Wakeup
from meshmoe.native.library import TAKEN_BACK

Table = NDArray[np.int64]

BLOCK_TOKENS = 32
"""The number of tokens in a KV block."""

SNAPSHOT_TOKENS = 256
"""States are snapshotted at multiples of this: the last one in each step, and all multiples of `LASTING_TOKENS`."""

LASTING_TOKENS = 2048

STATES_MAX = 64
"""Maximum number of recurrent states, counting both live sequences and snapshots."""


ROWS_MAX = 256
"""Maximum number of rows in a step."""

GPU_ROWS_MAX = 4096
"""Maximum number of rows in a prefill step on a GPU."""


class NoBlocksError(Exception):
    """All blocks are in use."""


class Memory(Protocol):
    """The host or GPU memory that backs a block pool.

    Attributes:
        address: The start address.
    """

    address: int

    def copy(self, to: int, source: int, size_bytes: int) -> None:
        """Copy bytes within this memory. ``to`` and ``source`` are offsets from its start."""
        ...

    def get(self, place: int, size_bytes: int) -> torch.Tensor:
        """Copy the bytes at offset ``place`` to a new uint8 tensor in host memory."""
        ...

    def put(self, place: int, content: torch.Tensor) -> None:
        """Copy a uint8 tensor from host memory to offset ``place``."""
        ...


class HostMemory:
    """A `Memory` in RAM. It is only reserved: the operating system commits each page when it is first written."""

    def __init__(self, blocks: int, block_bytes: int) -> None:
        self._bytes = torch.empty(blocks * block_bytes, dtype=torch.uint8)
        self.address = self._bytes.data_ptr()

    def copy(self, to: int, source: int, size_bytes: int) -> None:
        """Copy bytes from one offset to another."""
        self._bytes[to : to + size_bytes] = self._bytes[source : source + size_bytes]

    def get(self, place: int, size_bytes: int) -> torch.Tensor:
        """Return a copy of the bytes at an offset."""
        return self._bytes[place : place + size_bytes].clone()

    def put(self, place: int, content: torch.Tensor) -> None:
        """Write bytes at an offset."""
        self._bytes[place : place + len(content)] = content


class BlockArchive(Protocol):
    """Keeps KV blocks after the pool has evicted them; see `meshmoe.engine.kvcache.disk`."""

    def restore(self, digests: Sequence[bytes]) -> None:
        """Publish the archived part of the prefix with these block digests."""

    def note(self, digests: list[bytes]) -> None:
        """Schedule the published blocks of a sequence for archiving."""


class BlockPool:
    """Allocates reference-counted KV blocks, and indexes the published ones for prefix caching.

    Attributes:
        block_bytes: The size of a block.
        capacity: The number of blocks that fit in the budget.
        lent: A lower bound on the number of blocks that `reclaim` can free.
        reclaim: Frees some lent blocks, and returns whether there were any.
        memory: The memory that holds the blocks.
        states: The pool of recurrent states. None for models without recurrent layers.
        files: The on-disk prefix cache, if any.
    """

    def __init__(
        self, block_bytes: int, capacity_bytes: int, memory: Callable[[int, int], Memory] = HostMemory
    ) -> None:
        """Allocate as many blocks as fit in ``capacity_bytes``, by calling ``memory(blocks, block_bytes)``."""
        self.block_bytes = block_bytes
        self.capacity = capacity_bytes // block_bytes
        self.memory = memory(self.capacity, block_bytes)
        self._free = list(range(self.capacity - 1, -1, -1))
        self._users = [0] * self.capacity
        self._digests: list[bytes | None] = [None] * self.capacity
        self._published: dict[bytes, int] = {}
        self._kept: OrderedDict[int, None] = OrderedDict()
        self.lent = 0
        self.reclaim: Callable[[], bool] = lambda: False
        self.states: BlockPool | None = None
        self.files: BlockArchive | None = None

    @classmethod
    def for_sequences(
        cls,
        block_bytes: int,
        state_bytes: int,
        capacity_bytes: int,
        memory: Callable[[int, int], Memory] = HostMemory,
        states_memory: Callable[[int, int], Memory] = HostMemory,
    ) -> BlockPool:
        """Create a pool, giving up to half of the budget to recurrent states. At least two states always fit."""
        if not state_bytes:
            return cls(block_bytes, capacity_bytes, memory)
        states = max(2, min(STATES_MAX, capacity_bytes // 2 // state_bytes))
        pool = cls(block_bytes, max(capacity_bytes // 2, capacity_bytes - states * state_bytes), memory)
        pool.states = cls(state_bytes, states * state_bytes, states_memory)
        return pool

    def lose(
        self,
        memory: Callable[[int, int], Memory] = HostMemory,
        states_memory: Callable[[int, int], Memory] = HostMemory,
    ) -> None:
        """Switch to new memory after a GPU failure. All contents are lost, so sequences must be prefilled again."""
        self.memory = memory(self.capacity, self.block_bytes)
        self._free += self._kept
        self._kept.clear()
        self._published.clear()
        self._digests = [None] * self.capacity
        self.files = None  # The files hold blocks that the GPU computed.
        if self.states is not None:
            self.states.lose(states_memory)

    @property
    def available(self) -> int:
        """The number of blocks that can be allocated: free, kept or lent."""
        return len(self._free) + len(self._kept) + self.lent

    @property
    def used_bytes(self) -> int:
        """Bytes of the blocks that sequences use."""
        own = (self.capacity - self.available) * self.block_bytes
        return own + (0 if self.states is None else self.states.used_bytes)

    def new_state(self) -> State | None:
        """Make the recurrent state of a new sequence; None for models without recurrent layers."""
        return None if self.states is None else State(self.states)

    def address(self, block: int) -> int:
        """Return the address of a block."""
        return self.memory.address + block * self.block_bytes

    def content(self, digest: bytes) -> torch.Tensor | None:
        """Return a ``[block_bytes]`` uint8 copy of the block published under ``digest``, or None if there is none."""
        block = self._published.get(digest)
        return None if block is None else self.memory.get(block * self.block_bytes, self.block_bytes)

    def fill(self, block: int, content: torch.Tensor) -> None:
        """Write the result of `content` into a block that the caller holds."""
        self.memory.put(block * self.block_bytes, content)

    def take(self) -> int:
        """Allocate a block, evicting a cached one if necessary. Raises `NoBlocksError`."""
        while not self._free and not self._kept and self.reclaim():
            pass
        if self._free:
            block = self._free.pop()
        elif self._kept:
            block, _ = self._kept.popitem(last=False)
            self._forget(block)
        else:
            raise NoBlocksError(f"all {self.capacity} KV cache blocks are in use")
        self._users[block] = 1
        return block

    def share(self, digest: bytes) -> int | None:
        """Take a reference to the block published under ``digest``. Returns None if there is none."""
        block = self._published.get(digest)
        if block is not None:
            self._users[block] += 1
            self._kept.pop(block, None)
        return block

    def give(self, block: int) -> None:
        """Release a reference to a block."""
        self._users[block] -= 1
        if self._users[block]:
            return
        if self._digests[block] is None:
            self._free.append(block)
        else:
            self._kept[block] = None

    def publish(self, block: int, digest: bytes) -> None:
        """Add a full block that the caller holds to the prefix cache, unless it or its digest is there already."""
        if self._digests[block] is None and digest not in self._published:
            self._digests[block] = digest
            self._published[digest] = block

    def own(self, block: int) -> int:
        """Exchange a block for a writable one with the same content (copy-on-write)."""
        if self._users[block] == 1:
            if self._digests[block] is not None:
                self._forget(block)
            return block
        copy = self.copy(block)
        self.give(block)
        return copy

    def copy(self, block: int) -> int:
        """Allocate a copy of a block. Raises `NoBlocksError`."""
        copy, size = self.take(), self.block_bytes
        self.memory.copy(copy * size, block * size, size)
        return copy

    def knows(self, digest: bytes) -> bool:
        """Return whether a block is published under ``digest``."""
        return digest in self._published

    def withdraw(self, digest: bytes) -> None:
        """Free a published block, unless it is in use."""
        block = self._published.get(digest)
        if block is not None and block in self._kept:
            del self._kept[block]
            self._forget(block)
            self._free.append(block)

    def _forget(self, block: int) -> None:
        digest = self._digests[block]
        assert digest is not None
        self._digests[block] = None
        del self._published[digest]


class KvSequence:
    """The KV cache of one sequence. It must be closed. Sequences share blocks only if their ``layers`` are equal.

    Attributes:
        length: The number of tokens in the cache.
        reading: ``length`` plus the tokens of the steps in flight.
        last: The latest step in flight, if any.
        long: Whether the sequence uses the long-context RoPE frequencies (see `NativeModel.rotation`).
        name: The sequence's id on peers. It is random, because anyone who knows it can alter a peer's KV cache for it.
        digests: The digests of its first blocks; see `meshmoe.engine.scheduler.request.block_digests`.
        table: The block table: the int64 address of each block, for the C library.
        table_at: The address of ``table``, cached because asking numpy costs more than the rest of a row's setup.
        state: The state of the recurrent layers, if the model has any.
    """

    def __init__(self, pool: BlockPool, long: bool = False, layers: str = "") -> None:
        self.length = self.reading = 0
        self.last: Progress | None = None
        self.long = long
        self.name = random.getrandbits(62)
        self.digests: list[bytes] = []
        self._digests_sent = 0
        self._label = f"{long} {layers} ".encode()
        self.table = np.zeros(8, np.int64)
        self.table_at = int(self.table.ctypes.data)
        self._positions: tuple[int, NDArray[np.int32]] = 0, np.zeros((3, 0), np.int32)
        self._kept_alive: list[object] = []
        """Objects that steps in flight may still read."""
        self._pool = pool
        self._memory = pool.memory
        self._blocks: list[int] = []
        self.state = pool.new_state()

    def turn(self, first: int, positions: NDArray[np.int32]) -> None:
        """Set RoPE positions that differ from the rows' indices in the sequence, as they do for images (M-RoPE).

        Args:
            first: The index of the first of these rows.
            positions: ``[3, n]``. The three components are equal for text tokens. Later rows count on from the last.
        """
        self._positions = first, positions

    def turned(self, begin: int, end: int) -> int | NDArray[np.int32]:
        """Return the ``[3, n]`` RoPE positions of a range of rows, or only the first if they are consecutive."""
        first, given = self._positions
        if not given.shape[1]:
            return begin
        last = first + int(given.shape[1])
        shift = int(given[0, -1]) - (last - 1)
        if begin >= last:
            return begin + shift
        found: NDArray[np.int32] = np.repeat(np.arange(begin + shift, end + shift, dtype=np.int32)[None], 3, 0)
        known = slice(max(begin, first), min(end, last))
        found[:, known.start - begin : known.stop - begin] = given[:, known.start - first : known.stop - first]
        if (found == found[0, 0] + np.arange(end - begin)).all():
            return int(found[0, 0])
        return found

    def keep(self, what: object) -> None:
        """Keep an object alive until no step is in flight."""
        self._kept_alive.append(what)

    @property
    def lost(self) -> bool:
        """Whether `BlockPool.lose` discarded this sequence's cache, so that it must be prefilled again."""
        return self._memory is not self._pool.memory and bool(self._blocks)

    @property
    def state_at(self) -> int:
        """The address of the recurrent state, or 0 without one."""
        return 0 if self.state is None else self.state.address

    def snapshot(self, begin: int, end: int, *, decode: bool) -> dict[int, int]:
        """Plan the state snapshots for a range of tokens. Returns the destination address by token position."""
        return {} if self.state is None else self.state.advance(begin, end, self.length, decode=decode)

    def lend(self, times: int) -> None:
        """Count the sequence's blocks as lent (``times`` is 1), or stop counting them (-1)."""
        self._pool.lent += times * len(self._blocks)
        if self.state is not None and self._pool.states is not None:
            self._pool.states.lent += times * self.state.count

    @property
    def blocks(self) -> Sequence[int]:
        """The sequence's blocks, in order. Do not modify the list."""
        return self._blocks

    def news(self, length: int) -> tuple[int, list[bytes]]:
        """Return how many block digests peers have been sent, and the unsent ones within ``length`` tokens."""
        first, self._digests_sent = (
            self._digests_sent,
            max(self._digests_sent, min(length // BLOCK_TOKENS, len(self.digests))),
        )
        return first, self.digests[first : self._digests_sent]

    def reserve(self, tokens: int) -> None:
        """Allocate blocks for ``tokens`` more tokens. Raises `NoBlocksError` without allocating any."""
        needed = -(-(self.reading + tokens) // BLOCK_TOKENS)
        if needed - len(self._blocks) > self._pool.available:
            raise NoBlocksError(f"{needed - len(self._blocks)} KV cache blocks needed, {self._pool.available} left")
        if self.state is not None:
            self.state.reserve()
        if self.reading % BLOCK_TOKENS:
            at = self.reading // BLOCK_TOKENS
            self._put(at, self._pool.own(self._blocks[at]))
        while len(self._blocks) < needed:
            self._blocks.append(0)
            self._put(len(self._blocks) - 1, self._pool.take())

    def lacking(self, tokens: int) -> int:
        """Return how many blocks `reserve` would allocate, or more than exist if no recurrent state is available."""
        if self.state is not None and not self.state.possible:
            return self._pool.capacity + 1
        return max(0, -(-(self.reading + tokens) // BLOCK_TOKENS) - len(self._blocks))

    def truncate(self, length: int) -> None:
        """Keep only the first ``length`` tokens, or none if the recurrent state cannot be rolled back that far."""
        assert 0 <= length <= self.length and self.last is None
        if self.state is not None:
            length = self.state.go_back(length)
        self.length = self.reading = length
        self._kept_alive.clear()
        while len(self._blocks) > -(-length // BLOCK_TOKENS):
            self._pool.give(self._blocks.pop())

    def close(self) -> None:
        """Release all blocks."""
        self.truncate(0)

    def share(self, digests: Iterable[bytes]) -> int:
        """Start an empty sequence from the longest cached prefix, and return that prefix's length in tokens.

        Args:
            digests: The digests of the prompt's blocks; see `meshmoe.engine.scheduler.request.block_digests`.
        """
        assert not self._blocks
        found, labelled = list[int](), [self._label + digest for digest in digests]
        if self._pool.files is not None:
            self._pool.files.restore(labelled)
        for digest in labelled:
            block = self._pool.share(digest)
            if block is None:
                break
            found.append(block)
        if self.state is not None:  # A recurrent model can resume only from a snapshot.
            most = self.state.begin(labelled[: len(found)])
            while len(found) > most:
                self._pool.give(found.pop())
        for block in found:
            self._blocks.append(block)
            self._put(len(self._blocks) - 1, block)
        self.length = self.reading = len(found) * BLOCK_TOKENS
        return self.length

    def publish(self, digests: Sequence[bytes], first: int = 0) -> None:
        """Add the sequence's full blocks to the prefix cache.

        Args:
            digests: The digests of the blocks from ``first`` on. Digests beyond the cached tokens are ignored.
            first: The index of the first block to publish.
        """
        if self.lost:
            return
        full = self._blocks[first : self.length // BLOCK_TOKENS]
        for block, digest in zip(full, digests, strict=False):
            self._pool.publish(block, self._label + digest)
        if self.state is not None:
            self.state.publish([self._label + digest for digest in digests], first, self.length)
        if self._pool.files is not None and digests:
            self._pool.files.note([self._label + digest for digest in self.digests[: self.length // BLOCK_TOKENS]])

    def _put(self, at: int, block: int) -> None:
        self._blocks[at], self._memory = block, self._pool.memory
        if at >= len(self.table):
            self._kept_alive.append(self.table)
            self.table = np.concatenate([self.table, np.zeros_like(self.table)])
            self.table_at = int(self.table.ctypes.data)
        self.table[at] = self._pool.address(block)


class _Snapshot:
    """A copy of a recurrent state.

    Attributes:
        position: The number of tokens that the state covers.
        decode: Whether it was taken during decode.
        block: Its block in the pool. This is valid only until the snapshot is published.
        digest: Its digest, once it is published.
    """

    def __init__(self, position: int, block: int, *, decode: bool) -> None:
        self.position, self.block, self.decode = position, block, decode
        self.digest: bytes | None = None


class State:
    """The state of a sequence's recurrent layers, and its snapshots.

    Attributes:
        address: The state's address, or 0 until it is allocated.
        firm: The smallest length that the state can be rolled back to.
    """

    def __init__(self, pool: BlockPool) -> None:
        self.address = self.firm = 0
        self._pool = pool
        self._block: int | None = None
        self._snapshots: list[_Snapshot] = []

    @property
    def count(self) -> int:
        """The number of blocks in use."""
        return (self._block is not None) + sum(one.digest is None for one in self._snapshots)

    @property
    def possible(self) -> bool:
        """Whether the state is allocated, or could be."""
        return self._block is not None or self._pool.available > 0

    def reserve(self) -> None:
        """Allocate the state if necessary. Raises `NoBlocksError`."""
        if self._block is None:
            self._hold(self._pool.take())

    def begin(self, digests: Sequence[bytes]) -> int:
        """Resume from the latest published snapshot of this prefix, and return how many KV blocks it covers."""
        known = next((count for count in range(len(digests), 0, -1) if self._pool.knows(digests[count - 1])), 0)
        if not known or not self._pool.available:
            return 0
        theirs = self._pool.share(digests[known - 1])
        assert theirs is not None
        try:
            self._hold(self._pool.copy(theirs))
        except NoBlocksError:  # The only available block was the snapshot itself.
            known = 0
        self._pool.give(theirs)
        self.firm = known * BLOCK_TOKENS
        return known

    def advance(self, begin: int, end: int, done: int, *, decode: bool) -> dict[int, int]:
        """Implement `KvSequence.snapshot`. ``done`` is the sequence's length without the steps in flight."""
        self.firm = begin if end - begin <= TAKEN_BACK else end
        last, copies = end // SNAPSHOT_TOKENS * SNAPSHOT_TOKENS, dict[int, int]()
        lasting = range((begin // LASTING_TOKENS + 1) * LASTING_TOKENS, last, LASTING_TOKENS)
        for position in (last, *lasting):
            # Leave half of the pool for new sequences.
            if position <= begin or 2 * self._pool.available < self._pool.capacity or not self._pool.available:
                break
            for old in [one for one in self._snapshots if one.decode == decode and one.position <= done]:
                if old.position % LASTING_TOKENS:
                    self._drop(old)
            self._snapshots.append(_Snapshot(position, self._pool.take(), decode=decode))
            copies[position - 1] = self._pool.address(self._snapshots[-1].block)
        return copies

    def go_back(self, length: int) -> int:
        """Roll back to ``length`` tokens. Returns the new length, which is 0 if the state cannot go back that far."""
        length = length if length >= self.firm else 0
        for late in [one for one in self._snapshots if one.position > length and one.digest is None]:
            self._drop(late)
        if not length and self._block is not None:
            self._pool.give(self._block)
            self._block, self.address, self.firm = None, 0, 0
        return length

    def publish(self, digests: Sequence[bytes], first: int, length: int) -> None:
        """Add the snapshots to the prefix cache. The arguments are those of `KvSequence.publish`."""
        for one in self._snapshots:
            at = one.position // BLOCK_TOKENS - 1 - first
            if one.digest is None and 0 <= at < len(digests) and one.position <= length:
                one.digest = digests[at]
                self._pool.publish(one.block, one.digest)
                self._pool.give(one.block)

    def _hold(self, block: int) -> None:
        self._block, self.address = block, self._pool.address(block)

    def _drop(self, one: _Snapshot) -> None:
        self._snapshots.remove(one)
        if one.digest is None:
            self._pool.give(one.block)
        else:
            self._pool.withdraw(one.digest)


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
            sequence.last, sequence.reading = self, length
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
                sequence.last, sequence.reading = None, sequence.length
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
        seen: For an image row on the home node: its embedding, followed by the features that are added after the early
            layers. See `meshmoe.model.vision.encoder.PreparedImage`.
        ahead: The number of later rows that it attends to in sliding-window layers. They must be in the same step.
    """

    sequence: KvSequence
    token: int
    stats: GenerationStats
    decode: bool = True
    logits: bool = True
    seen: torch.Tensor | None = None
    ahead: int = 0
