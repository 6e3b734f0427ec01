"""Checks any range of a unit against the manifest, at the speed of memory.

The manifest has one digest for each unit, which is slow to compute and says nothing about a part. So whenever a unit's
digest is computed, so is an XXH3 checksum of each of its blocks. Later reads are compared with those, which catches a
file that changes while a node runs. Blocks end where the pieces for peers and the trunk's tensors do, so that the usual
reads need no other bytes.

The checksums of a model's own files, and of a store's trunk, are cached, so that neither a restart nor the model's next
turn computes a digest. They can only accept bytes: if one differs, the digest decides.
"""

from __future__ import annotations

import threading
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, pairwise
from weakref import WeakMethod

from xxhash import xxh3_64, xxh3_64_intdigest

from meshmoe.core.checksums import blake2b_of
from meshmoe.model.store.unit_names import DIGEST_BYTES, UnitName, new_digest

_BLOCK_BYTES = 1 << 20
_BLOCKS_MAX = 1 << 17
"""A unit that would have more blocks gets larger ones."""

_CHUNK_BYTES = 4 << 20


def _block_ends(size_bytes: int) -> list[int]:
    step_bytes = _BLOCK_BYTES * (1 + size_bytes // (_BLOCK_BYTES * _BLOCKS_MAX))
    return [*range(step_bytes, size_bytes, step_bytes), size_bytes]


class _Checksums:
    """Computes the checksums of consecutive blocks, given the offset of the first and the end of each."""

    def __init__(self, begin: int, ends: Sequence[int]) -> None:
        self.checksums: list[int] = []
        self._at = begin
        self._ends = ends
        self._state = xxh3_64()

    def update(self, content: memoryview) -> None:
        while content and len(self.checksums) < len(self._ends):
            end = self._ends[len(self.checksums)]
            part = content[: end - self._at]
            content = content[len(part) :]
            self._state.update(part)
            self._at += len(part)
            if self._at == end:
                self.checksums.append(self._state.intdigest())
                self._state.reset()


class UnitHash:
    """Computes a unit's digest and the checksums of its blocks in one pass."""

    def __init__(self, ends: Sequence[int]) -> None:
        """``ends`` are the offsets at which the blocks end."""
        self._digest = new_digest()
        self._blocks = _Checksums(0, ends)

    def update(self, content: bytes | bytearray | memoryview) -> None:
        """Add the unit's next bytes."""
        self._digest.update(content)
        self._blocks.update(memoryview(content))

    def digest(self) -> bytes:
        """Return the digest of the bytes so far."""
        return self._digest.digest()

    @property
    def checksums(self) -> list[int]:
        """The checksums of the complete blocks."""
        return self._blocks.checksums


def hash_expert(content: memoryview) -> tuple[bytes, list[int]]:
    """Return the digest of an expert's whole unit, and the checksums of its blocks."""
    blocks = pairwise([0, *_block_ends(len(content))])
    return blake2b_of(content, DIGEST_BYTES), [xxh3_64_intdigest(content[begin:end]) for begin, end in blocks]


class UnitChecks:
    """The block checksums of the units whose digest this process has verified. Thread-safe."""

    def __init__(self, read: Callable[[UnitName, int, int], memoryview], tensor_sizes: Iterable[int]) -> None:
        """``read`` reads a range of a unit unchecked. ``tensor_sizes`` are the bytes of each trunk tensor, in order."""
        tensor_ends = [0, *accumulate(tensor_sizes)]
        self._read = WeakMethod(read)  # a source's files stay locked for as long as anything refers to it
        self._trunk_ends = sorted({*tensor_ends, *_block_ends(tensor_ends[-1])} - {0})
        self._known: dict[UnitName, list[int]] = {}
        self._recalled: Mapping[str, list[int]] = {}
        self._locks: dict[UnitName, threading.Lock] = {}

    def new_hash(self, unit: UnitName, size_bytes: int) -> UnitHash:
        """Return a hash object for a unit of this size."""
        return UnitHash(self._ends(unit, size_bytes))

    def trust(self, unit: UnitName, checksums: list[int]) -> None:
        """Keep the checksums of a unit whose digest is the manifest's."""
        self._known[unit] = checksums

    def to_cache(self) -> dict[str, list[int]]:
        """Return the checksums of the verified units, by their paths."""
        return {unit.path: checksums for unit, checksums in self._known.items()}

    def recall(self, cached: Mapping[str, list[int]]) -> None:
        """Use what `to_cache` has returned in an earlier process, for the same manifest."""
        self._recalled = cached

    def confirm(self, unit: UnitName, size_bytes: int, checksums: list[int]) -> None:
        """Take a unit as verified if all of it has the checksums that `to_cache` has returned for the same manifest.

        Raises:
            CheckpointError: The unit cannot be read.
        """
        if unit in self._known:
            return
        blocks = _Checksums(0, self._ends(unit, size_bytes))
        for chunk in self._chunks(unit, size_bytes):
            blocks.update(chunk)
        if blocks.checksums == checksums:
            self._known[unit] = checksums

    def matches(self, unit: UnitName, entry: tuple[int, bytes], begin: int, pieces: Sequence[memoryview]) -> bool:
        """Return whether some consecutive bytes of a unit are the right ones.

        The first call reads the whole unit, unless it has bytes that match recalled checksums.

        Args:
            unit: The unit.
            entry: Its size in bytes and its digest, from the manifest.
            begin: The offset of the first piece.
            pieces: The bytes.

        Raises:
            CheckpointError: The unit cannot be read.
        """
        size_bytes, digest = entry
        end = begin + sum(map(len, pieces))
        recalled = None if unit in self._known else self._recalled.get(unit.path)
        if recalled and begin < end <= size_bytes and self._blocks_match(unit, size_bytes, recalled, begin, pieces):
            return True
        with self._locks.setdefault(unit, threading.Lock()):  # a peer asks for several pieces at once
            if recalled and begin == end:  # The caller asks about the whole unit.
                self.confirm(unit, size_bytes, recalled)
            if unit not in self._known:
                is_whole = (begin, end) == (0, size_bytes)
                state = self.new_hash(unit, size_bytes)
                for chunk in pieces if is_whole else self._chunks(unit, size_bytes):
                    state.update(chunk)
                if state.digest() != digest:
                    return False
                self.trust(unit, state.checksums)
                if is_whole:
                    return True
        if begin == end or end > size_bytes:
            return begin == end
        return self._blocks_match(unit, size_bytes, self._known[unit], begin, pieces)

    def _blocks_match(
        self, unit: UnitName, size_bytes: int, checksums: list[int], begin: int, pieces: Sequence[memoryview]
    ) -> bool:
        end = begin + sum(map(len, pieces))
        ends = self._ends(unit, size_bytes)
        first = bisect_right(ends, begin)
        last = bisect_left(ends, end)
        first_begin = ends[first - 1] if first else 0
        blocks = _Checksums(first_begin, ends[first : last + 1])
        for piece in (self._range(unit, first_begin, begin), *pieces, self._range(unit, end, ends[last])):
            blocks.update(piece)
        return blocks.checksums == checksums[first : last + 1]

    def _ends(self, unit: UnitName, size_bytes: int) -> Sequence[int]:
        return self._trunk_ends if unit.kind == "trunk" else _block_ends(size_bytes)

    def _chunks(self, unit: UnitName, size_bytes: int) -> Iterator[memoryview]:
        return (self._range(unit, at, at + _CHUNK_BYTES) for at in range(0, size_bytes, _CHUNK_BYTES))

    def _range(self, unit: UnitName, begin: int, end: int) -> memoryview:
        read = self._read()
        assert read is not None
        return read(unit, begin, end - begin) if begin < end else memoryview(b"")
