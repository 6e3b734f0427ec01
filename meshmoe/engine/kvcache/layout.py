"""How KV blocks are named, which *pages* they have for each layer, and how many of those a sequence needs.

A set of layers is an integer mask, with bit i for layer i.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from fractions import Fraction
from functools import lru_cache
from itertools import pairwise
from typing import NamedTuple

from meshmoe.core.chat_tags import prefix_in

BLOCK_TOKENS = 32
"""The number of tokens in a KV block."""

DIGEST_BYTES = 16
"""The size of a block's digest, and of its name."""

TRANSIENT_MARK = b"\xffRAM"
"""Begins the first digest of a sequence that must not be saved to disk. Every node that computes for it has that."""

LONG_BLOCKS = 32
"""A sequence of at least this many blocks (1,024 tokens) is worth saving to disk or copying ahead of need."""

SNAPSHOT_TOKENS = 256
"""Recurrent states and sliding windows are kept for resuming a sequence at multiples of this."""

LASTING_TOKENS = 2048
"""Those at multiples of this are checkpoints, for sequences that diverge after a long common prefix."""

ROWS_MAX = 256
"""Maximum number of rows in a decode step. Every node accepts a prefill step of this size."""

ALL_LAYERS = -1

_CHUNK_TOKENS = 256
"""Attention reads whole chunks of positions (``CHUNK`` in ``source/math/numbers.h``)."""

_UNDO_TOKENS = 64
"""How far a sequence with sliding windows can be rolled back beyond its last step, as steps on wrong drafts need."""

_WINDOWS_PER_CHECKPOINT = 8
"""A higher value spends less memory on checkpoints, and recomputes more after a prompt has diverged."""

_EMPTY_BLOCK_BYTES = 4096
"""What a block without pages counts as, so that their number has a limit."""

type Pages = dict[int, memoryview]
"""The bytes of some layers of one block, by layer."""


def layer_mask(begin: int, end: int) -> int:
    """Return the mask of the layers from ``begin`` up to but excluding ``end``."""
    return (1 << end) - (1 << begin)


def layers_in(mask: int) -> Iterator[int]:
    """Yield the layers of a finite mask in ascending order."""
    return (layer for layer in range(mask.bit_length()) if mask >> layer & 1)


@lru_cache(maxsize=1 << 14)
def block_name(long: bool, digest: bytes) -> bytes:
    """Return the name under which a block is cached and looked up. The digest cannot be recovered from it."""
    prefix = prefix_in(digest)
    return prefix + hashlib.blake2b(bytes([long]) + digest, digest_size=DIGEST_BYTES).digest()[len(prefix) :]


class Prefix(NamedTuple):
    """The first blocks of a sequence, identified by their content.

    Attributes:
        long: Whether the sequence uses the long-context RoPE frequencies.
        digests: Each block's digest; see `meshmoe.engine.scheduler.request.block_digests`.
    """

    long: bool
    digests: Sequence[bytes]

    def names(self) -> list[bytes]:
        """Return the `block_name` of each block."""
        return [block_name(self.long, digest) for digest in self.digests]

    def first(self, blocks: int) -> Prefix:
        """Return a copy with at most this many blocks."""
        return Prefix(self.long, self.digests[:blocks])


class Windows:
    """Which blocks the layers with a sliding window need.

    Attributes:
        layers: The mask of those layers.
        tokens_max: The most tokens for which a sequence has their pages between two steps.
    """

    def __init__(self, sizes: Mapping[int, int] | None = None) -> None:
        """``sizes`` has each such layer's window in tokens. A negative one means attention within aligned chunks."""
        sizes = sizes or {}
        self.layers = sum(1 << layer for layer in sizes)
        self._sizes = set(sizes.values())
        longest = max(map(abs, self._sizes), default=0)
        is_unaligned = any(size < 0 and size % _CHUNK_TOKENS for size in self._sizes)
        chunks = -(-longest // _CHUNK_TOKENS) + is_unaligned
        self.tokens_max = chunks * _CHUNK_TOKENS + SNAPSHOT_TOKENS + _UNDO_TOKENS
        self._checkpoint_tokens = max(1, -(-_WINDOWS_PER_CHECKPOINT * longest // LASTING_TOKENS)) * LASTING_TOKENS

    def first_needed(self, tokens: int) -> int:
        """Return the first block that is needed to continue a sequence of this length."""
        firsts = (tokens - tokens % -size if size < 0 else tokens - size + 1 for size in self._sizes)
        return max(0, min(firsts, default=0)) // _CHUNK_TOKENS * _CHUNK_TOKENS // BLOCK_TOKENS

    def first_kept(self, tokens: int) -> int:
        """Return the first block that such a sequence keeps, so that it can be resumed from a little earlier."""
        return self.first_needed(max(0, tokens - _UNDO_TOKENS) // SNAPSHOT_TOKENS * SNAPSHOT_TOKENS)

    def is_in_checkpoint(self, block: int) -> bool:
        """Return whether the window of a checkpoint includes a block, given by its index in a sequence."""
        checkpoint = (block * BLOCK_TOKENS // self._checkpoint_tokens + 1) * self._checkpoint_tokens
        return block >= self.first_needed(checkpoint)

    def resumable(self, layers: int, held: Sequence[int], first: int = 0) -> Iterator[int]:
        """Yield the numbers of blocks from which a sequence can be resumed, the highest first, and never 0.

        Args:
            layers: The layers whose pages it needs.
            held: The layers that exist of each of its blocks from ``first`` on. The numbers count from there too.
            first: A number of blocks from which it is known to be resumable.
        """
        full = layers & ~self.layers
        count = next((at for at, own in enumerate(held) if full & ~own), len(held))
        gaps = [at for at in range(count) if layers & ~held[at]]
        for end in range(count, 0, -1):
            if gaps and gaps[-1] >= end:
                gaps.pop()
            if not gaps or first + gaps[-1] < self.first_needed((first + end) * BLOCK_TOKENS):
                yield end


class BlockLayout:
    """The byte ranges of the layers in a KV block or in a recurrent state.

    Attributes:
        pages: For each layer, the offsets of its first byte and of the byte after its last.
        present: The mask of the layers whose page is not empty.
        gaps: Whether computing a block may leave some of its bytes unwritten. Such blocks are zeroed on allocation,
            because those bytes would carry an earlier conversation's data to other nodes.
        windows: The layers with a sliding window.
        sources: For each layer, the first of the layers whose pages must be allocated in one piece with its own.
    """

    def __init__(
        self, offsets: Sequence[int], *, gaps: bool = False, windows: Windows | None = None, sources: Sequence[int] = ()
    ) -> None:
        """``offsets`` has the start of each layer's page, followed by the size of the block."""
        self.windows = windows or Windows()
        self.sources = list(sources or range(len(offsets) - 1))
        self.pages = list(pairwise(offsets))
        self.gaps = gaps
        self.present = sum(1 << layer for layer, (begin, end) in enumerate(self.pages) if begin < end)
        self._spans: dict[int, list[tuple[int, int]]] = {}
        self._empty_bytes = min([_EMPTY_BLOCK_BYTES, *map(self.page_bytes, layers_in(self.present))])

    def page_bytes(self, layer: int) -> int:
        """Return the size of a layer's page."""
        begin, end = self.pages[layer]
        return end - begin

    def size_bytes(self, layers: int) -> int:
        """Return the total size of some layers' pages."""
        return sum(size_bytes for _, size_bytes in self.spans(layers))

    def cost_bytes(self, layers: int) -> int:
        """Return how much of a cache's budget a block with these layers takes."""
        return self.size_bytes(layers) or self._empty_bytes

    def budget_share(self, layers: int) -> Fraction:
        """Return the share of a cache's budget for which a device with some of the layers needs memory.

        A block may have all layers or only those without a window, so the devices' shares can add up to more than 1.
        """
        blocks = ALL_LAYERS, ~self.windows.layers
        return max(Fraction(self.size_bytes(layers & block), self.size_bytes(block) or 1) for block in blocks)

    def sequence_bytes(self, layers: int, tokens: int) -> int:
        """Return the budget with which a sequence reaches a length. It is the inverse of `tokens_max`."""
        blocks = -(-tokens // BLOCK_TOKENS)
        whole = min(blocks, self.window_blocks())
        return (whole + 1) * self.cost_bytes(layers) + (blocks - whole) * self.cost_bytes(layers & ~self.windows.layers)

    def tokens_max(
        self, layers: int, budget_bytes: int, rows: int = ROWS_MAX, cost: Callable[[int], int] | None = None
    ) -> int:
        """Return the longest sequence that fits in a budget, if it is computed in steps of ``rows`` tokens.

        ``cost`` replaces `cost_bytes`.
        """
        cost = cost or self.cost_bytes
        # One block is spare for copy-on-write, when a sequence continues in the middle of a shared block.
        whole = min(budget_bytes // cost(layers) - 1, self.window_blocks(rows))
        if whole < self.window_blocks(rows):
            return max(0, whole) * BLOCK_TOKENS
        left_bytes = budget_bytes - (whole + 1) * cost(layers)
        return (whole + left_bytes // cost(layers & ~self.windows.layers)) * BLOCK_TOKENS

    def window_blocks(self, rows: int = ROWS_MAX) -> int:
        """Return the most blocks of a sequence that have the pages of sliding windows, during a step of ``rows``."""
        return -(-(self.windows.tokens_max + rows) // BLOCK_TOKENS)

    def spans(self, layers: int) -> list[tuple[int, int]]:
        """Return the offset and size of each contiguous run of these layers' pages."""
        found = self._spans.get(layers)
        if found is None:
            found = []
            for layer in layers_in(layers & self.present):
                begin, end = self.pages[layer]
                if found and sum(found[-1]) == begin:
                    begin = found.pop()[0]
                found.append((begin, end - begin))
            if len(self._spans) < 256:  # Peers choose the masks, so there could be any number of them.
                self._spans[layers] = found
        return found
