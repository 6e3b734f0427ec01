"""The KV cache: keys and values in blocks of 32 tokens, under a byte budget, shared by sequences that begin alike.

The keys and values of a *sequence* lie in *blocks*, each for `BLOCK_TOKENS` tokens of all layers, anywhere in one large
piece of memory, of the box or of a card; the C library finds them through the sequence's table of addresses. Blocks are
taken when tokens need them and given back one by one, so nothing is copied when a sequence grows, and memory is lost to
at most one unfilled block a sequence (as Kwon et al. 2023, "PagedAttention").

A full block may be *published* under a digest of its tokens and all before them. Another sequence that begins with the
same tokens then shares it (prefix caching). That is exact, because a row's bits depend on the tokens before it and on
nothing else: neither on how the sequence was cut into chunks nor on what else was in the batch.

Invariants:

- A block is free, or used by at least one sequence, or kept: published and used by none. Kept blocks are taken, the
  longest unused first, when no free one is left.
- Nobody writes to a published block, or one that others use: who wants to (after `KvSequence.truncate`) gets a copy, or
  takes it off the list.
- Memory never exceeds the budget. It is touched only where blocks are used, the most recently used first.
- A sequence's state (below) goes back no further than to the last step, or with a larger step before it nowhere: then
  all has to be read again.
- What peers' sequences use is *lent* (`meshmoe.engine.scheduler.layer_server`): it can be had back at any
time, so it counts as
  available.

One block: ``[layers, 2, kv_heads]`` in the model's dtype, keys ``[d, 32]`` before values ``[32, d]``. The box's memory
costs nothing where it is never touched, so a sequence of which only some layers are computed here takes the room of
these layers alone. Only the compute thread uses this.

Recurrent layers (linear attention, Mamba) know a sequence by one *state*, which every token changes. It lies in a pool
of its own, one block a sequence, and is copied every `SNAPSHOT_TOKENS` tokens: such a *snapshot* is published like keys
and values, and a sequence that begins alike goes on from there. Of a prompt and of what was written behind it the
newest snapshot is kept, and each at a multiple of `LASTING_TOKENS`, where sequences with a long beginning in common may
part. Places are counted from the beginning, so that all nodes that compute layers of a sequence have the same ones.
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
"""Tokens in a block of keys and values."""

SNAPSHOT_TOKENS = 256
"""States are copied behind multiples of this: the last one of a step, and those that last."""

LASTING_TOKENS = 2048

STATES_MAX = 64
"""Sequences and snapshots, at most."""


ROWS_MAX = 256
"""Rows of a step at most."""

GPU_ROWS_MAX = 4096
"""Rows of a step at most that reads prompts on a card."""


class NoBlocksError(Exception):
    """All blocks are in use."""


class Memory(Protocol):
    """A piece of memory for blocks, in the box or on a card.

    Attributes:
        address: Where it begins.
    """

    address: int

    def copy(self, to: int, source: int, size_bytes: int) -> None:
        """Copy within it; places count from its beginning."""
        ...

    def get(self, place: int, size_bytes: int) -> torch.Tensor:
        """A copy of bytes in the box's own memory: uint8."""
        ...

    def put(self, place: int, content: torch.Tensor) -> None:
        """Copy bytes of the box's own memory to a place."""
        ...


class HostMemory:
    """The box's own memory. It is only reserved: the system gives it page by page, as it is written to."""

    def __init__(self, blocks: int, block_bytes: int) -> None:
        self._bytes = torch.empty(blocks * block_bytes, dtype=torch.uint8)
        self.address = self._bytes.data_ptr()

    def copy(self, to: int, source: int, size_bytes: int) -> None:
        """See `Memory`."""
        self._bytes[to : to + size_bytes] = self._bytes[source : source + size_bytes]

    def get(self, place: int, size_bytes: int) -> torch.Tensor:
        """See `Memory`."""
        return self._bytes[place : place + size_bytes].clone()

    def put(self, place: int, content: torch.Tensor) -> None:
        """See `Memory`."""
        self._bytes[place : place + len(content)] = content


class BlockArchive(Protocol):
    """Keeps KV blocks after the pool has evicted them; see `meshmoe.engine.kvcache.disk`."""

    def restore(self, digests: Sequence[bytes]) -> None:
        """Publish the archived part of the prefix with these block digests."""

    def note(self, digests: list[bytes]) -> None:
        """Schedule the published blocks of a sequence for archiving."""


class BlockPool:
    """See above.

    Attributes:
        block_bytes: Size of a block.
        capacity: Blocks that the budget has room for.
        lent: Blocks that `reclaim` would free at least.
        reclaim: Frees some of them; returns whether there were any.
        memory: Where they lie.
        states: The pool for recurrent layers; None for models without.
        files: Where blocks are kept beyond the pool's life; None without.
    """

    def __init__(
        self, block_bytes: int, capacity_bytes: int, memory: Callable[[int, int], Memory] = HostMemory
    ) -> None:
        """Take ``memory`` for as many blocks as the budget has room for."""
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
        """Divide a budget: half of it is for states, unless they need less; for two there is always room."""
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
        """Lie in other memory from now on: what the blocks held is lost, and texts have to be read again."""
        self.memory = memory(self.capacity, self.block_bytes)
        self._free += self._kept
        self._kept.clear()
        self._published.clear()
        self._digests = [None] * self.capacity
        self.files = None  # they are of what computed on the card
        if self.states is not None:
            self.states.lose(states_memory)

    @property
    def available(self) -> int:
        """Blocks that can be taken."""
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
        """Where a block lies."""
        return self.memory.address + block * self.block_bytes

    def content(self, digest: bytes) -> torch.Tensor | None:
        """A copy of a published block, ``[block_bytes]`` uint8; None if there is none of that text."""
        block = self._published.get(digest)
        return None if block is None else self.memory.get(block * self.block_bytes, self.block_bytes)

    def fill(self, block: int, content: torch.Tensor) -> None:
        """Have a block that the caller uses hold such a copy."""
        self.memory.put(block * self.block_bytes, content)

    def take(self) -> int:
        """Take a block. Raises `NoBlocksError`."""
        while not self._free and not self._kept and self.reclaim():
            pass
        if self._free:
            block = self._free.pop()
        elif self._kept:
            block, _ = self._kept.popitem(last=False)
            self._forget(block)
        else:
            raise NoBlocksError(f"all {self.capacity} key-value blocks are in use")
        self._users[block] = 1
        return block

    def share(self, digest: bytes) -> int | None:
        """Use a published block too; None if there is none of that digest."""
        block = self._published.get(digest)
        if block is not None:
            self._users[block] += 1
            self._kept.pop(block, None)
        return block

    def give(self, block: int) -> None:
        """Stop using a block."""
        self._users[block] -= 1
        if self._users[block]:
            return
        if self._digests[block] is None:
            self._free.append(block)
        else:
            self._kept[block] = None

    def publish(self, block: int, digest: bytes) -> None:
        """Let others share a full block that the caller uses; does nothing if such a one is published already."""
        if self._digests[block] is None and digest not in self._published:
            self._digests[block] = digest
            self._published[digest] = block

    def own(self, block: int) -> int:
        """A block with the same content that the caller may write to, in exchange for this one."""
        if self._users[block] == 1:
            if self._digests[block] is not None:
                self._forget(block)
            return block
        copy = self.copy(block)
        self.give(block)
        return copy

    def copy(self, block: int) -> int:
        """Take a block with the same content. Raises `NoBlocksError`."""
        copy, size = self.take(), self.block_bytes
        self.memory.copy(copy * size, block * size, size)
        return copy

    def knows(self, digest: bytes) -> bool:
        """Whether there is a published block of that digest."""
        return digest in self._published

    def withdraw(self, digest: bytes) -> None:
        """Free a published block, unless somebody uses it."""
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
    """Tokens that have been read, by their keys and values. Close it. Only those of the same ``layers`` share blocks.

    Attributes:
        length: Tokens that have been read.
        reading: The same with those that steps under way read.
        last: The step under way that reads the last of them.
        long: Whether it is read with the position frequencies of long ones (see `NativeModel.rotation`).
        name: What peers know it by. Drawn at random, since whoever knows it could change what a peer remembers of it.
        digests: Of its first blocks, see `meshmoe.engine.scheduler.request.block_digests`.
        table: The int64 addresses of the blocks, for the C library.
        table_at: Where the table lies; asking numpy each time takes longer than all else that a row needs.
        state: What it has beside its blocks.
    """

    def __init__(self, pool: BlockPool, long: bool = False, layers: str = "") -> None:
        self.length = self.reading = 0
        self.last: Progress | None = None
        self.long = long
        self.name = random.getrandbits(62)
        self.digests: list[bytes] = []
        self._told = 0
        self._label = f"{long} {layers} ".encode()
        self.table = np.zeros(8, np.int64)
        self.table_at = int(self.table.ctypes.data)
        self._turned: tuple[int, NDArray[np.int32]] = 0, np.zeros((3, 0), np.int32)
        self._outgrown: list[object] = []
        """Steps under way may still read these."""
        self._pool = pool
        self._memory = pool.memory
        self._blocks: list[int] = []
        self.state = pool.new_state()

    def turn(self, first: int, positions: NDArray[np.int32]) -> None:
        """Say by which positions rows are rotated, where these are not their places in the text.

        Args:
            first: Place of the first of these rows.
            positions: ``[3, n]``: three parts each, of which texts have equal ones. Later rows go on behind the last.
        """
        self._turned = first, positions

    def turned(self, begin: int, end: int) -> int | NDArray[np.int32]:
        """The positions of some rows, as for `turn`; the first alone where the others follow it."""
        first, told = self._turned
        if not told.shape[1]:
            return begin
        last = first + int(told.shape[1])
        shift = int(told[0, -1]) - (last - 1)
        if begin >= last:
            return begin + shift
        found: NDArray[np.int32] = np.repeat(np.arange(begin + shift, end + shift, dtype=np.int32)[None], 3, 0)
        known = slice(max(begin, first), min(end, last))
        found[:, known.start - begin : known.stop - begin] = told[:, known.start - first : known.stop - first]
        if (found == found[0, 0] + np.arange(end - begin)).all():
            return int(found[0, 0])
        return found

    def keep(self, what: object) -> None:
        """Have something live until no step is under way."""
        self._outgrown.append(what)

    @property
    def lost(self) -> bool:
        """Whether what was read went with the pool's memory (`BlockPool.lose`): then the text has to be read again."""
        return self._memory is not self._pool.memory and bool(self._blocks)

    @property
    def state_at(self) -> int:
        """Where the state lies; 0 without one."""
        return 0 if self.state is None else self.state.address

    def snapshot(self, begin: int, end: int, *, decode: bool) -> dict[int, int]:
        """Say that these tokens will be read now; returns behind which the state is to be copied, and where to."""
        return {} if self.state is None else self.state.advance(begin, end, self.length, decode=decode)

    def lend(self, times: int) -> None:
        """Count all that it has as lent: 1 from now on, -1 no longer."""
        self._pool.lent += times * len(self._blocks)
        if self.state is not None and self._pool.states is not None:
            self._pool.states.lent += times * self.state.count

    @property
    def blocks(self) -> Sequence[int]:
        """The blocks in order; not to be changed."""
        return self._blocks

    def news(self, length: int) -> tuple[int, list[bytes]]:
        """Tell peers of the blocks of the first ``length`` tokens: how many they know, and digests of the others."""
        first, self._told = self._told, max(self._told, min(length // BLOCK_TOKENS, len(self.digests)))
        return first, self.digests[first : self._told]

    def reserve(self, tokens: int) -> None:
        """Have room for as many more tokens. Raises `NoBlocksError`, and then has taken none."""
        needed = -(-(self.reading + tokens) // BLOCK_TOKENS)
        if needed - len(self._blocks) > self._pool.available:
            raise NoBlocksError(f"{needed - len(self._blocks)} key-value blocks needed, {self._pool.available} left")
        if self.state is not None:
            self.state.reserve()
        if self.reading % BLOCK_TOKENS:
            at = self.reading // BLOCK_TOKENS
            self._put(at, self._pool.own(self._blocks[at]))
        while len(self._blocks) < needed:
            self._blocks.append(0)
            self._put(len(self._blocks) - 1, self._pool.take())

    def lacking(self, tokens: int) -> int:
        """How many blocks `reserve` would take; more than there are where it would fail for another reason."""
        if self.state is not None and not self.state.possible:
            return self._pool.capacity + 1
        return max(0, -(-(self.reading + tokens) // BLOCK_TOKENS) - len(self._blocks))

    def truncate(self, length: int) -> None:
        """Forget all tokens from position ``length`` on; all, if the state does not go back so far."""
        assert 0 <= length <= self.length and self.last is None
        if self.state is not None:
            length = self.state.go_back(length)
        self.length = self.reading = length
        self._outgrown.clear()
        while len(self._blocks) > -(-length // BLOCK_TOKENS):
            self._pool.give(self._blocks.pop())

    def close(self) -> None:
        """Give all blocks back."""
        self.truncate(0)

    def share(self, digests: Iterable[bytes]) -> int:
        """Begin with published blocks; only for an empty sequence.

        Args:
            digests: Of what is to be read, see `meshmoe.engine.scheduler.request.block_digests`.

        Returns:
            Tokens that need not be read.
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
        if self.state is not None:  # only up to where there is a snapshot
            most = self.state.begin(labelled[: len(found)])
            while len(found) > most:
                self._pool.give(found.pop())
        for block in found:
            self._blocks.append(block)
            self._put(len(self._blocks) - 1, block)
        self.length = self.reading = len(found) * BLOCK_TOKENS
        return self.length

    def publish(self, digests: Sequence[bytes], first: int = 0) -> None:
        """Publish full blocks.

        Args:
            digests: Of the blocks from ``first`` on; of more than have been read is no harm.
            first: Number of the first one.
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
            self._outgrown.append(self.table)
            self.table = np.concatenate([self.table, np.zeros_like(self.table)])
            self.table_at = int(self.table.ctypes.data)
        self.table[at] = self._pool.address(block)


class _Snapshot:
    """A copy of a state.

    Attributes:
        position: Tokens that it has taken in.
        decode: Whether the last of them was written.
        block: Where it lies, as long as nobody else can have it.
        digest: Once they can.
    """

    def __init__(self, position: int, block: int, *, decode: bool) -> None:
        self.position, self.block, self.decode = position, block, decode
        self.digest: bytes | None = None


class State:
    """The state of a sequence's recurrent layers, and its snapshots.

    Attributes:
        address: Where it lies; 0 as long as there is none.
        firm: It goes back to no fewer tokens.
    """

    def __init__(self, pool: BlockPool) -> None:
        self.address = self.firm = 0
        self._pool = pool
        self._block: int | None = None
        self._snapshots: list[_Snapshot] = []

    @property
    def count(self) -> int:
        """Blocks in use."""
        return (self._block is not None) + sum(one.digest is None for one in self._snapshots)

    @property
    def possible(self) -> bool:
        """Whether there is one, or room for one."""
        return self._block is not None or self._pool.available > 0

    def reserve(self) -> None:
        """Have room. Raises `NoBlocksError`."""
        if self._block is None:
            self._hold(self._pool.take())

    def begin(self, digests: Sequence[bytes]) -> int:
        """Begin with the snapshot of one that begins alike; returns how many blocks of it that spares."""
        known = next((count for count in range(len(digests), 0, -1) if self._pool.knows(digests[count - 1])), 0)
        if not known or not self._pool.available:
            return 0
        theirs = self._pool.share(digests[known - 1])
        assert theirs is not None
        try:
            self._hold(self._pool.copy(theirs))
        except NoBlocksError:  # the only one left was the snapshot itself
            known = 0
        self._pool.give(theirs)
        self.firm = known * BLOCK_TOKENS
        return known

    def advance(self, begin: int, end: int, done: int, *, decode: bool) -> dict[int, int]:
        """See `KvSequence.snapshot`; ``done`` tokens have been read, and steps under way may read others."""
        self.firm = begin if end - begin <= TAKEN_BACK else end
        last, copies = end // SNAPSHOT_TOKENS * SNAPSHOT_TOKENS, dict[int, int]()
        lasting = range((begin // LASTING_TOKENS + 1) * LASTING_TOKENS, last, LASTING_TOKENS)
        for position in (last, *lasting):
            # Others may want to begin: half of the room is theirs.
            if position <= begin or 2 * self._pool.available < self._pool.capacity or not self._pool.available:
                break
            for old in [one for one in self._snapshots if one.decode == decode and one.position <= done]:
                if old.position % LASTING_TOKENS:
                    self._drop(old)
            self._snapshots.append(_Snapshot(position, self._pool.take(), decode=decode))
            copies[position - 1] = self._pool.address(self._snapshots[-1].block)
        return copies

    def go_back(self, length: int) -> int:
        """Forget tokens; returns how many are left, which are none where the state cannot go back so far."""
        length = length if length >= self.firm else 0
        for late in [one for one in self._snapshots if one.position > length and one.digest is None]:
            self._drop(late)
        if not length and self._block is not None:
            self._pool.give(self._block)
            self._block, self.address, self.firm = None, 0, 0
        return length

    def publish(self, digests: Sequence[bytes], first: int, length: int) -> None:
        """Let others begin with snapshots; the arguments are those of `KvSequence.publish`."""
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
    """A step under way, as those see it that read on in the same sequences while it waits for peers.

    A token attends to all before it, so a step may read a layer only when whoever reads the tokens before has done so.

    Attributes:
        at: Layers whose keys and values whoever follows may count on.
        failed: Whether it has ended without having read its rows.
        followers: Whom to wake when either changes.
    """

    END = 1 << 30
    """Where a step is that has ended."""

    def __init__(self) -> None:
        self.at = 0
        self.failed = False
        self.followers: list[Wakeup] = []

    def begin(self, lengths: Mapping[KvSequence, int]) -> set[Progress]:
        """Read on in some sequences, up to these lengths; returns who else does."""
        before = {sequence.last for sequence in lengths if sequence.last is not None}
        for sequence, length in lengths.items():
            sequence.last, sequence.reading = self, length
        return before

    def reach(self, layer: int) -> None:
        """Let followers go on to a layer."""
        self.at = layer
        while self.followers:
            self.followers.pop().ring()

    def end(self, lengths: Mapping[KvSequence, int], *, failed: bool = False) -> None:
        """Take leave of the sequences: they are as long as they should be, or the step has ``failed``."""
        for sequence, length in lengths.items():
            if not failed:
                sequence.length = length
            if sequence.last is self:
                sequence.last, sequence.reading = None, sequence.length
        self.failed = failed
        self.reach(self.END)


class Row(NamedTuple):
    """One token to read.

    Attributes:
        sequence: Whose; the token comes behind what it has read and behind the rows of it before this one.
        token: Its id; -1 for a row of a picture.
        stats: Counters of the request.
        decode: Whether someone waits for this very token; otherwise it is part of a prompt. Alike in a whole step.
        logits: Whether its logits are wanted.
        seen: What a row of a picture begins as, in place of a token's embedding, and what it adds behind the first
            layers, see `meshmoe.model.vision.encoder.Look`; at home only.
        ahead: Rows behind this one that it sees where a layer has a window; all are in the same step.
    """

    sequence: KvSequence
    token: int
    stats: GenerationStats
    decode: bool = True
    logits: bool = True
    seen: torch.Tensor | None = None
    ahead: int = 0
