"""The file format of packed matrices.

    arrays, each aligned to 64 bytes | index (MessagePack, with a checksum) | its length | checksum

A file is verified whenever it is opened, and its matrices are then used where they lie, through a memory mapping. A
file may also describe the `Original` bytes that its matrices were packed from, and can then stand in for those.

The checksums show that a file is as it was written, and its *origin* shows that it is the right file.

Stores keep their only copy of an expert in this format, so a change needs a migration. A later format must keep the
last three fields, by which this release tells it from damage. New fields go at the end of the index, where earlier
releases ignore them.
"""

from __future__ import annotations

import mmap
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from ctypes import c_char
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from meshmoe.core.checksums import CHECKSUM_BYTES, checked, checksum_of_start, new_checksum, with_checksum
from meshmoe.core.errors import CheckpointError
from meshmoe.core.system import system
from meshmoe.native.library import MatrixTable
from meshmoe.native.matrix import LAYOUT, PANEL, Matrix, Scheme, StoredMatrix, restore, restored_row_bytes, schemes_of

_ALIGNMENT_BYTES = 64
_LENGTH_BYTES = 8
_TAIL_BYTES = 4096
"""One read of this much nearly always has the whole index."""

REORDERED = frozenset(
    Scheme(name)
    for name in ("Q4_0", "Q4_1", "Q5_0", "Q5_1", "Q8_0", "Q2_K", "Q3_K", "Q4_K", "Q5_K", "Q6_K", "IQ4_NL", "IQ4_XS")
)
"""The schemes whose packing only reorders and inverts bits, so that any bytes can be restored."""

_LAYOUT_IN_VARIANT = re.compile(r"-(\d+)\b")


class DamagedFileError(CheckpointError):
    """A file of packed matrices does not have the content that was written."""


class ForeignFileError(CheckpointError):
    """A file of packed matrices is not damaged, but has other weights or is in the format of a later release."""


class _Entry(msgspec.Struct, array_like=True, frozen=True):
    """One matrix in a file: the fields of `MatrixTable`, with file offsets in place of pointers."""

    kind: int
    outputs: int
    inputs: int
    group: int
    factor: float
    panel_bytes: int
    panels: int
    bias: int | None
    perm: int | None


NUMBERS = ("kind", "outputs", "inputs", "group", "factor", "panel_bytes")
"""The fields of `MatrixTable` that are stored as they are."""


class _Span(msgspec.Struct, array_like=True, frozen=True):
    """A range of the original bytes that are the rows of a matrix, in a scheme."""

    begin: int
    end: int
    matrix: str
    scheme: Scheme


class _Index(msgspec.Struct, array_like=True, frozen=True):
    """The contents of a file. ``rest`` is the file offset of `Original.rest`."""

    matrices: dict[str, _Entry]
    variant: str = ""
    size_bytes: int = 0
    spans: tuple[_Span, ...] = ()
    rest: int = 0
    origin: bytes = b""


# Created at import, because msgspec crashes if two threads use a type for the first time at once.
_INDEX = msgspec.msgpack.Decoder(_Index)


@dataclass(frozen=True, slots=True)
class Original:
    """The bytes that some matrices were packed from, without those that can be restored from the matrices.

    Attributes:
        variant: Names the options with which they were packed.
        size_bytes: The size of the original.
        spans: The ranges that can be restored, ascending.
        rest: All other bytes, in order.
    """

    variant: str
    size_bytes: int
    spans: tuple[_Span, ...]
    rest: bytes

    @classmethod
    def of(cls, variant: str, content: memoryview, bounds: Sequence[int], matrices: Mapping[str, Matrix]) -> Original:
        """Find the matrices in the content, by restoring each and comparing. The result is thus exact for any format.

        A matrix is only sought where it would begin or end at one of ``bounds``, the offsets between stored tensors.
        """
        original = np.frombuffer(content, np.uint8)
        spans = list[_Span]()
        for name, matrix in matrices.items():
            for scheme in schemes_of(matrix):
                rows = restore(matrix, scheme).reshape(-1)
                begins = sorted({at - back for at in bounds for back in (0, len(rows)) if at >= back})
                places = (slice(begin, begin + len(rows)) for begin in begins)
                free = (one for one in places if all(one.stop <= span.begin or span.end <= one.start for span in spans))
                place = next((one for one in free if _equal(original[one], rows)), None)
                if place is not None:
                    spans.append(_Span(place.start, place.stop, name, scheme))
                    break
        spans.sort(key=lambda span: span.begin)
        rest = b"".join(content[begin:end] for begin, end in _gaps(spans, len(original)))
        return cls(variant, len(original), tuple(spans), rest)

    @classmethod
    def known(cls, variant: str, stored: Mapping[str, tuple[int, StoredMatrix]]) -> Original | None:
        """Return what `of` would find in a content that consists of these matrices, each at its offset.

        Returns None if that depends on the content. Restoring and comparing takes three times as long as packing.
        """
        if not stored or not all(matrix.scheme in REORDERED for _, matrix in stored.values()):
            return None
        spans = [_Span(at, at + matrix.codes.nbytes, name, matrix.scheme) for name, (at, matrix) in stored.items()]
        spans.sort(key=lambda span: span.begin)
        return cls(variant, spans[-1].end, tuple(spans), b"")


def _equal(one: NDArray[np.uint8], other: NDArray[np.uint8]) -> bool:
    return np.array_equal(one[:_ALIGNMENT_BYTES], other[:_ALIGNMENT_BYTES]) and np.array_equal(one, other)


def _gaps(spans: Sequence[_Span], size_bytes: int) -> list[tuple[int, int]]:
    """Return the ranges before, between and after some spans."""
    return list(zip([0, *(span.end for span in spans)], [*(span.begin for span in spans), size_bytes], strict=True))


def arrays_of(matrix: Matrix) -> dict[str, memoryview]:
    """Return the bytes that a matrix's table points to, by the name of the pointer."""
    sizes = {"panels": matrix.size_bytes, "bias": 4 * matrix.outputs, "perm": 4 * matrix.inputs}
    return {
        part: memoryview((c_char * size_bytes).from_address(address))
        for part, size_bytes in sizes.items()
        if (address := getattr(matrix.table, part))
    }


def write_matrices(
    descriptor: int, matrices: Mapping[str, Matrix], original: Original | None = None, origin: bytes = b""
) -> None:
    """Replace the content of an open file with these matrices. ``origin`` identifies the weights. Raises `OSError`."""
    if os.fstat(descriptor).st_size:  # ext4 writes a truncated file out when it is closed, which delays every sync
        os.ftruncate(descriptor, 0)
    parts: list[bytes | memoryview] = []
    end_bytes = 0

    def put(content: memoryview) -> int:
        nonlocal end_bytes
        begin = end_bytes + -end_bytes % _ALIGNMENT_BYTES
        parts.extend((bytes(begin - end_bytes), content))
        end_bytes = begin + len(content)
        return begin

    entries = {}
    for name, matrix in matrices.items():
        offsets = {part: put(content) for part, content in arrays_of(matrix).items()}
        entries[name] = _Entry(
            **{field: getattr(matrix.table, field) for field in NUMBERS},
            panels=offsets.get("panels", 0),
            bias=offsets.get("bias"),
            perm=offsets.get("perm"),
        )
    index = _Index(entries, origin=origin)
    if original is not None:
        rest = put(memoryview(original.rest))
        index = _Index(entries, original.variant, original.size_bytes, original.spans, rest, origin)
    encoded = with_checksum(msgspec.msgpack.encode(index))
    parts.append(encoded + len(encoded).to_bytes(_LENGTH_BYTES, "little"))
    checksum = new_checksum()
    for part in parts:
        checksum.update(part)
    # Linux caches a file in pages that are no larger than its writes, and an expert is read faster from a huge page.
    system.write_parts(descriptor, [*parts, checksum.digest()])


class _OpenFile(NamedTuple):
    """A file whose index is intact, with that index, its status and the checksum that it should have."""

    descriptor: int
    contents: _Index
    status: os.stat_result
    checksum: bytes


@contextmanager
def _opened(path: Path) -> Iterator[_OpenFile]:
    """Open a file and read its index. Raises as `map_matrices`.

    The file is read and not mapped until it has been verified, because a bad sector in a mapping kills the process.
    System calls are few, because a model has thousands of files, and after each call a thread must wait for the GIL.
    """
    descriptor = system.open_to_read(path)
    try:
        status = os.fstat(descriptor)
        tail = _read_tail(descriptor, status.st_size, _TAIL_BYTES)
        trailer_bytes = _LENGTH_BYTES + CHECKSUM_BYTES
        index_bytes = trailer_bytes + int.from_bytes(tail[-trailer_bytes:-CHECKSUM_BYTES], "little")
        if len(tail) < index_bytes <= status.st_size:
            tail = _read_tail(descriptor, status.st_size, index_bytes)
        encoded = checked(tail[-index_bytes:-trailer_bytes]) if index_bytes <= len(tail) else None
        if encoded is None:
            raise DamagedFileError(f"{path} is damaged")
        later = ForeignFileError(f"{path} was written by a later release of meshmoe: upgrade this node again")
        try:
            index = _INDEX.decode(encoded)
        except msgspec.MsgspecError:
            raise later from None
        layout = _LAYOUT_IN_VARIANT.search(index.variant)
        if layout is not None and int(layout[1]) > LAYOUT:
            raise later
        yield _OpenFile(descriptor, index, status, tail[-CHECKSUM_BYTES:])
    finally:
        os.close(descriptor)


def _read_tail(descriptor: int, size_bytes: int, length_bytes: int) -> bytes:
    return _read(descriptor, max(0, size_bytes - length_bytes), min(size_bytes, length_bytes))


def _read(descriptor: int, offset_bytes: int, length_bytes: int) -> bytes:
    """Read a range of a file, cut off at its end."""
    content = b""
    while len(content) < length_bytes:
        if not (more := system.read_at(descriptor, length_bytes - len(content), offset_bytes + len(content))):
            break
        content += more
    return content


def variant_of(path: Path) -> str:
    """Return a file's `Original.variant`. Raises as `map_matrices`."""
    with _opened(path) as file:
        return file.contents.variant


def origin_of(path: Path) -> bytes:
    """Return the origin that a file was written with, which is empty in store format 2. Raises as `map_matrices`."""
    with _opened(path) as file:
        return file.contents.origin


def verify_file(path: Path) -> None:
    """Verify a file's checksum. Raises as `map_matrices`."""
    with _opened(path) as file:
        _verify_checksum(file, path)


def _verify_checksum(file: _OpenFile, path: Path) -> None:
    if checksum_of_start(file.descriptor, file.status.st_size - CHECKSUM_BYTES) != file.checksum:
        raise DamagedFileError(f"{path} is damaged")


def read_original(path: Path, offset_bytes: int, length_bytes: int) -> memoryview:
    """Restore a range of a file's `Original`, cut off at its end, without verifying it. Raises as `map_matrices`."""
    with _opened(path) as (file, index, *_):
        stop = max(offset_bytes, min(offset_bytes + length_bytes, index.size_bytes))
        found = bytearray(stop - offset_bytes)
        rest = index.rest
        for begin, end in _gaps(index.spans, index.size_bytes):
            first = max(begin, offset_bytes)
            last = min(end, stop)
            if first < last:
                found[first - offset_bytes : last - offset_bytes] = _read(file, rest + first - begin, last - first)
            rest += end - begin
        for span in index.spans:
            first = max(span.begin, offset_bytes)
            last = min(span.end, stop)
            if first < last:
                rows = _restore_range(file, index.matrices[span.matrix], span.scheme, first - span.begin, last - first)
                found[first - offset_bytes : last - offset_bytes] = rows
    return memoryview(found)


def _restore_range(file: int, entry: _Entry, scheme: Scheme, offset_bytes: int, length_bytes: int) -> memoryview:
    """Restore some bytes of a matrix's rows, reading only the panels that have them."""
    step_bytes = PANEL * restored_row_bytes(scheme, entry.inputs)
    first, skipped = divmod(offset_bytes, step_bytes)
    count = -(-(skipped + length_bytes) // step_bytes)
    content = _read(file, entry.panels + first * entry.panel_bytes, count * entry.panel_bytes)
    panels = np.frombuffer(content.ljust(count * entry.panel_bytes), np.uint8)  # even if the file has just shrunk
    table = MatrixTable(panels=panels.ctypes.data, **{field: getattr(entry, field) for field in NUMBERS})
    table.outputs = count * PANEL
    return restore(Matrix(table, panels), scheme).reshape(-1)[skipped : skipped + length_bytes].data


class MappedFile:
    """The file that some matrices lie in. Whatever changes it also changes them, so a node checks it again at times.

    Attributes:
        path: Where the file is, unless it has been deleted or replaced.
        size_bytes: Its size when it was mapped.
    """

    def __init__(self, path: Path, status: os.stat_result, mapping: mmap.mmap, checksum: bytes) -> None:
        self.path = path
        self._status = status
        self.size_bytes = len(mapping)
        self._mapping = mapping
        self._checksum = checksum

    @property
    def identity(self) -> tuple[Path, int]:
        """What all mappings of one file have in common, and a later file at its path does not."""
        return self.path, self._status.st_ino

    def close(self) -> None:
        """Unmap the file. Nothing may compute with its matrices afterwards."""
        with suppress(BufferError):  # A thread is touching its pages, and the last reference unmaps it.
            self._mapping.close()

    @staticmethod
    def of(matrix: Matrix) -> MappedFile | None:
        """Return a matrix's file, or None if it is only in memory."""
        return next((owner for owner in matrix.owners if isinstance(owner, MappedFile)), None)

    def is_modified(self) -> bool:
        """Return whether the file's size or time has changed since it was last verified. This takes microseconds."""
        try:
            now = self.path.stat()
        except OSError:
            return False
        then = self._status
        return os.path.samestat(now, then) and (now.st_size, now.st_mtime_ns) != (then.st_size, then.st_mtime_ns)

    def is_intact(self) -> bool:
        """Read the file, and return whether that works and it has the content that was mapped."""
        checked_bytes = self.size_bytes - CHECKSUM_BYTES
        try:
            with suppress(FileNotFoundError), os.fdopen(system.open_to_read(self.path), "rb") as file:
                status = os.fstat(file.fileno())
                if os.path.samestat(status, self._status):
                    self._status = status
                    return checksum_of_start(file.fileno(), checked_bytes) == self._checksum
            if system.has_shrunk(self._mapping):
                return False
        except OSError:
            return False
        checksum = new_checksum()  # the file has no name any more, and only the mapping can read it
        checksum.update(memoryview(self._mapping)[:checked_bytes])
        return checksum.digest() == self._checksum


def map_matrices(path: Path, origin: bytes | None = None, *, is_new: bool = False) -> Mapping[str, Matrix]:
    """Verify a file, and map its matrices. It must have been written with this ``origin``, unless that is None.

    A file that this process has just written (``is_new``) is not read again, since that would only test the page cache.

    Raises:
        DamagedFileError: Its checksum is wrong.
        ForeignFileError: It has another origin, or a later release wrote it.
        OSError: It is missing, the disk cannot read it, or this process lacks a resource.
    """
    with _opened(path) as file:
        if origin not in (None, file.contents.origin):
            raise ForeignFileError(f"{path} has other weights than its name says")
        if not is_new:
            _verify_checksum(file, path)
        mapping = system.map_file(file.descriptor)
    mapped = MappedFile(path, file.status, mapping, file.checksum)
    base = np.frombuffer(mapping, np.uint8).ctypes.data  # An array that stayed would keep the mapping from closing.
    return {
        name: Matrix(
            MatrixTable(
                panels=base + entry.panels,
                bias=None if entry.bias is None else base + entry.bias,
                perm=None if entry.perm is None else base + entry.perm,
                **{field: getattr(entry, field) for field in NUMBERS},
            ),
            mapping,
            mapped,
        )
        for name, entry in file.contents.matrices.items()
    }
