"""The state of a sequence's recurrent layers (linear attention, Mamba), which every token updates.

States have their own pool, with one block per sequence. Every `SNAPSHOT_TOKENS` tokens the state is copied to a
*snapshot*, which is published like a KV block so that sequences with the same prefix can resume from it. The newest
snapshots of the prompt and of the output are kept. So is every snapshot at a multiple of `LASTING_TOKENS`, for
sequences that diverge after a long common prefix. Positions count from the start of the sequence, so all nodes of a
pipeline have the same snapshots.

When the next turn of a conversation has taken a snapshot, those of the previous turn are *superseded*, and are evicted
first. Otherwise one busy conversation would push all others out of the small pool.

A state can be rolled back only within the last step, and only if that step was short. Otherwise the sequence must be
recomputed from a snapshot.
"""

from __future__ import annotations

from collections.abc import Sequence

from meshmoe.engine.kvcache.layout import ALL_LAYERS, BLOCK_TOKENS, LASTING_TOKENS, SNAPSHOT_TOKENS
from meshmoe.engine.kvcache.pool import BlockPool, NoBlocksError
from meshmoe.native.library import TAKEN_BACK

STATES_MAX = 64
"""Maximum number of recurrent states, counting both live sequences and snapshots."""

STATES_ENOUGH = 24
"""One state for each request that may run by default. More get only a small share of a KV cache whose tokens need the
memory more."""


_TOKENS_PER_STATE = 1024
_STATES_SHARE_MIN = 1 / 8
"""Beyond `STATES_ENOUGH`, there is one state for so many tokens, or as many as fit in this share of the budget."""


def split_budget(budget_bytes: int, block_bytes: int, state_bytes: int, context_bytes: int = 0) -> tuple[int, int]:
    """Divide a KV cache between blocks and recurrent states, and return the bytes of each.

    States get up to half, but leave ``context_bytes`` to the blocks. At least two states always fit.
    """
    if not state_bytes:
        return budget_bytes, 0
    share = state_bytes / (state_bytes + _TOKENS_PER_STATE // BLOCK_TOKENS * block_bytes)
    useful = max(STATES_ENOUGH, int(max(share, _STATES_SHARE_MIN) * budget_bytes) // state_bytes)
    least_bytes = max(budget_bytes // 2, context_bytes)
    states_bytes = state_bytes * max(2, min(STATES_MAX, useful, (budget_bytes - least_bytes) // state_bytes))
    return max(least_bytes, budget_bytes - states_bytes), states_bytes


class _Snapshot:
    """A copy of a recurrent state.

    Attributes:
        position: The number of tokens that the state covers.
        decode: Whether it was taken during decode.
        block: Its block in the pool. This is valid only until the snapshot is published.
        digest: Its digest, once it is published.
    """

    def __init__(self, position: int, block: int, *, decode: bool) -> None:
        self.position = position
        self.block = block
        self.decode = decode
        self.digest: bytes | None = None


class State:
    """The state of a sequence's recurrent layers, and its snapshots.

    Attributes:
        address: The `BlockPool.address` of the state, or 0 until it is allocated.
        firm: The smallest length that the state can be rolled back to.
        layers: The layers that this node computes for the sequence.
    """

    def __init__(self, pool: BlockPool, layers: int = ALL_LAYERS) -> None:
        self.address = self.firm = 0
        self.layers = layers
        self._pool = pool
        self._block: int | None = None
        self._snapshots: list[_Snapshot] = []
        self._resumed: bytes | None = None
        """The previous turn's snapshot from which the sequence began, until the sequence has one of its own."""
        self._turn: list[bytes] = []

    @property
    def count(self) -> int:
        """The number of blocks in use."""
        return (self._block is not None) + sum(one.digest is None for one in self._snapshots)

    @property
    def possible(self) -> bool:
        """Whether the state is allocated, or could be."""
        return self._block is not None or self._has_room()

    def reserve(self) -> None:
        """Allocate the state if necessary. Raises `NoBlocksError`."""
        if self._block is None:
            self._hold(self._allocate())

    def copy_from(self, other: State) -> None:
        """Overwrite the state with one in another pool. Both must be allocated."""
        assert self._block is not None and other._block is not None
        self._pool.fill(self._block, other._pool.read(other._block, self.layers), self.layers)

    def can_resume(self, digest: bytes) -> bool:
        """Return whether the snapshot at the end of a block is published, or this node has no recurrent layer."""
        return not self.layers & self._pool.layout.present or self._pool.knows(digest, self.layers)

    def begin(self, digests: Sequence[bytes]) -> int:
        """Resume from the latest published snapshot of this prefix, and return how many KV blocks it covers."""
        pool = self._pool
        layers = self.layers
        if not digests or not self._has_room():
            return 0
        if not layers & pool.layout.present:  # Other nodes compute all recurrent layers.
            self.firm = len(digests) * BLOCK_TOKENS
            return len(digests)
        known = next((count for count in range(len(digests), 0, -1) if pool.knows(digests[count - 1], layers)), 0)
        if not known:
            return 0
        theirs = pool.share(digests[known - 1], layers)
        assert theirs is not None
        try:
            self._hold(pool.copy(theirs, layers))
        except NoBlocksError:  # The only available block was the snapshot itself.
            known = 0
        pool.give(theirs, layers)
        self.firm = known * BLOCK_TOKENS
        if self.firm % LASTING_TOKENS:  # Different conversations share the lasting ones.
            self._resumed = digests[known - 1]
        return known

    def advance(self, begin: int, end: int, done: int, *, decode: bool) -> dict[int, int]:
        """Implement `KvSequence.snapshot`. ``done`` is the sequence's length without the steps in flight."""
        self.firm = begin if end - begin <= TAKEN_BACK else end
        last = end // SNAPSHOT_TOKENS * SNAPSHOT_TOKENS
        copies = dict[int, int]()
        lasting = range((begin // LASTING_TOKENS + 1) * LASTING_TOKENS, last, LASTING_TOKENS)
        for position in (last, *lasting):
            # Leave half of the pool for new sequences.
            if position <= begin or not self._is_half_available():
                break
            for old in [one for one in self._snapshots if one.decode == decode and one.position <= done]:
                if old.position % LASTING_TOKENS:
                    self._drop(old)
            self._snapshots.append(_Snapshot(position, self._allocate(), decode=decode))
            copies[position - 1] = self._pool.address(self._snapshots[-1].block)
        return copies

    def go_back(self, length: int) -> int:
        """Roll back to ``length`` tokens. Returns the new length, which is 0 if the state cannot go back that far."""
        length = length if length >= self.firm else 0
        for late in [one for one in self._snapshots if one.position > length and one.digest is None]:
            self._drop(late)
        if not length:
            if self._block is not None:
                self._pool.give(self._block, self.layers)
            self._block = None
            self.address = 0
            self.firm = 0
        return length

    def publish(self, digests: Sequence[bytes], first: int, length: int) -> None:
        """Add the snapshots to the prefix cache. The arguments are those of `KvSequence.publish`."""
        for one in self._snapshots:
            at = one.position // BLOCK_TOKENS - 1 - first
            if one.digest is None and 0 <= at < len(digests) and one.position <= length:
                one.digest = digests[at]
                self._pool.publish(one.block, one.digest, self.layers)
                self._pool.give(one.block, self.layers)
                self._supersede_previous_turn(decode=one.decode)
                if one.position % LASTING_TOKENS:
                    self._pool.add_to_turn(one.digest, self._turn)

    def _supersede_previous_turn(self, *, decode: bool) -> None:
        """Call this when the sequence has published a snapshot, of its output or else of its prompt."""
        resumed = self._resumed
        if resumed is None:
            return
        self._resumed = None
        for digest in self._pool.turn_of(resumed):
            if digest != resumed or not decode:
                self._pool.supersede(digest)
        if decode:  # The next prompt may leave this output's reasoning out, and then needs the older snapshot.
            self._pool.add_to_turn(resumed, self._turn)

    def _has_room(self) -> bool:
        return self._pool.available_bytes >= self._pool.cost_bytes(self.layers)

    def _is_half_available(self) -> bool:
        size_bytes = self._pool.cost_bytes(self.layers)
        return 2 * (self._pool.available_bytes // size_bytes) >= max(1, self._pool.budget_bytes // size_bytes)

    def _allocate(self) -> int:
        block = self._pool.take(self.layers)
        self._pool.clear(block, self.layers)
        return block

    def _hold(self, block: int) -> None:
        self._block = block
        self.address = self._pool.address(block)

    def _drop(self, one: _Snapshot) -> None:
        self._snapshots.remove(one)
        if one.digest is None:
            self._pool.give(one.block, self.layers)
        else:
            self._pool.withdraw(one.digest)
