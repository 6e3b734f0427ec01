"""Tensors in a checkpoint's files: their dtypes, shapes and locations, and the buffers that they are read into.

Dtype codes are those of the safetensors format, plus GGUF's for quantized blocks. Buffers are newly allocated and
64-byte aligned, because matrix kernels choose their code path by alignment, and an expert's result must not depend on
where its weights were in a file.

Each large buffer is a separate memory mapping. The C allocator would take them from its heap once a few had been freed,
and that heap never shrinks as experts come and go: 300 experts of 3 MB took 1.4× their size, and none of it was
returned [measured, glibc 2.36]. A mapping costs exactly its pages and is released with its last tensor.

Weights are read sequentially, and each page boundary costs the CPU a TLB lookup and stops its prefetcher. Buffers
therefore request as many of Linux's 2 MiB huge pages as fit into them whole.
"""

from __future__ import annotations

import contextlib
import ctypes
import math
import mmap
import os
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple
from weakref import WeakSet

import numpy as np
import torch
from numpy.typing import NDArray
from safetensors import SafetensorError, safe_open

from meshmoe.core.errors import CapacityError, CheckpointError
from meshmoe.core.resources import descriptor_limit
from meshmoe.core.system import system
from meshmoe.core.units import format_size
from meshmoe.model.files import names
from meshmoe.model.files.local import entry_in, read_index, require_one_revision, safetensors_in
from meshmoe.model.files.truncation import require_whole
from meshmoe.model.formats.open_file import OpenFile
from meshmoe.native.matrix import GGUF_BLOCKS

ALIGNMENT_BYTES = 64

_MAPPED_BYTES_MIN = 64 << 10

_PART_BYTES = 4 << 20
_READERS = 8

_scratch = threading.local()

DTYPES: dict[str, torch.dtype] = {
    "F64": torch.float64,
    "F32": torch.float32,
    "F16": torch.float16,
    "BF16": torch.bfloat16,
    "F8_E4M3": torch.float8_e4m3fn,
    "F8_E5M2": torch.float8_e5m2,
    "F8_E8M0": torch.float8_e8m0fnu,
    "I64": torch.int64,
    "GGUF_I32": torch.int32,
    "I32": torch.int32,
    "U32": torch.uint32,
    "I16": torch.int16,
    "I8": torch.int8,
    "U8": torch.uint8,
    "BOOL": torch.bool,
}
"""The dtype codes of unblocked tensors. ``GGUF_I32`` is separate because GGUF never packs weights into integers."""

DTYPE_CODES: dict[torch.dtype, str] = {dtype: code for code, dtype in DTYPES.items()}

GGUF_FP8 = "GGUF_F8_E4M3"
"""GGUF's 8-bit floats. Unlike those of safetensors they are read as bytes, and have at most one scale per matrix."""

BLOCKS: dict[str, tuple[int, int]] = {
    **{code: (1, dtype.itemsize) for code, dtype in DTYPES.items()},
    **{scheme.value: block for scheme, block in GGUF_BLOCKS.items()},
    GGUF_FP8: (1, 1),
}
"""The elements and bytes per block for every supported dtype. A block is the smallest part of a tensor."""


class TensorSpec(NamedTuple):
    """The dtype and shape of one stored tensor.

    Attributes:
        dtype: A key of ``BLOCKS``.
        shape: The size of each axis in elements, outermost first. Empty for a scalar.
    """

    dtype: str
    shape: tuple[int, ...]

    @property
    def size_bytes(self) -> int:
        """Bytes of the contiguous tensor."""
        numbers, block_bytes = BLOCKS[self.dtype]
        return math.prod(self.shape) // numbers * block_bytes

    @property
    def torch_dtype(self) -> torch.dtype:
        """The torch dtype. Quantized blocks are ``uint8``."""
        return DTYPES.get(self.dtype, torch.uint8)

    @property
    def torch_shape(self) -> tuple[int, ...]:
        """The shape of the tensor in memory. For quantized blocks, the last axis counts bytes."""
        numbers, block_bytes = BLOCKS[self.dtype]
        if numbers == 1:
            return self.shape
        return (*self.shape[:-1], self.shape[-1] // numbers * block_bytes)


def aligned_buffer(size_bytes: int) -> torch.Tensor:
    """Allocate an uninitialized, 64-byte aligned ``uint8`` tensor of shape ``[size_bytes]``.

    Raises:
        CapacityError: There is not enough memory.
    """
    try:
        if size_bytes < _MAPPED_BYTES_MIN:
            return torch.empty(size_bytes, dtype=torch.uint8)
        if system.huge_page_bytes is not None and size_bytes >= system.huge_page_bytes:
            with contextlib.suppress(OSError):  # the address space is limited: fall back to ordinary pages
                return _buffer_of_huge_pages(size_bytes, system.huge_page_bytes)
        return torch.frombuffer(system.map_memory(size_bytes, populate=True), dtype=torch.uint8)
    except (OSError, RuntimeError) as error:
        raise CapacityError(f"there is no memory for {format_size(size_bytes)} of weights: {error}") from error


def lazy_buffer(size_bytes: int) -> torch.Tensor:
    """Like `aligned_buffer`, but each page takes memory only once it is written. Raises what ``torch.empty`` does."""
    if system.huge_page_bytes is not None and size_bytes >= system.huge_page_bytes:
        with contextlib.suppress(OSError, OverflowError):
            return _buffer_of_huge_pages(size_bytes, system.huge_page_bytes)
    return torch.empty(size_bytes, dtype=torch.uint8)


def _buffer_of_huge_pages(size_bytes: int, page_bytes: int) -> torch.Tensor:
    """Map a buffer aligned to a huge page. The padding around it is never touched, so it uses no memory."""
    mapping = system.map_memory(size_bytes + page_bytes)
    whole = torch.frombuffer(mapping, dtype=torch.uint8)
    begin = -whole.data_ptr() % page_bytes
    with contextlib.suppress(OSError):  # the kernel has no huge pages
        # Exclude the final partial page: a huge page there would use more memory than the weights need.
        system.advise_huge_pages(mapping, begin, size_bytes // page_bytes * page_bytes)
    return whole[begin : begin + size_bytes]


def bytes_of(buffer: torch.Tensor) -> memoryview:
    """The bytes of a contiguous CPU tensor as a writable view, without a copy."""
    return memoryview(buffer.reshape(-1).view(torch.uint8).numpy())


def tensor_of(content: memoryview) -> torch.Tensor:
    """View bytes as a one-dimensional ``uint8`` tensor, without a copy."""
    if not content:
        return torch.empty(0, dtype=torch.uint8)
    return torch.frombuffer(content, dtype=torch.uint8)


def view_as(buffer: torch.Tensor, spec: TensorSpec) -> torch.Tensor:
    """View a one-dimensional ``uint8`` tensor of ``spec.size_bytes`` as the tensor that it encodes.

    torch refuses to view bytes at an offset that is not a multiple of the item size; those are copied first.
    """
    if buffer.storage_offset() % spec.torch_dtype.itemsize:
        buffer = buffer.clone()
    return buffer.view(spec.torch_dtype).view(spec.torch_shape)


def mapped_tensor(
    path: Path,
    begin_bytes: int,
    spec: TensorSpec,
    *,
    writable: bool = False,
    mappings: WeakSet[mmap.mmap] | None = None,
) -> torch.Tensor:
    """Memory-map a tensor in its file, so that only the parts that are accessed are read.

    Systems reserve memory for all of a ``writable`` mapping, so only a read-only one can be larger than RAM. Writes
    never reach the file. The mapping is added to ``mappings``, and closing it makes the tensor invalid.
    """
    before = begin_bytes % mmap.ALLOCATIONGRANULARITY
    with os.fdopen(system.open_to_read(path), "rb") as file:
        mapping = system.map_file(file.fileno(), before + spec.size_bytes, begin_bytes - before, copy=writable)
    system.advise(mapping, "random")
    # torch warns about read-only buffers, so it gets the same memory as a ctypes array, which keeps the mapping alive.
    address = np.frombuffer(mapping, np.uint8, offset=before).ctypes.data
    buffer: Any = (ctypes.c_uint8 * spec.size_bytes).from_address(address)
    buffer.owner = mapping
    if mappings is not None:
        mappings.add(mapping)
    return torch.frombuffer(buffer, dtype=spec.torch_dtype).view(spec.torch_shape)


def scratch_buffer(size_bytes: int, purpose: str = "reading") -> torch.Tensor:
    """Like `aligned_buffer`, but the memory belongs to this thread, whose next call for that purpose returns it again.

    The operating system has to clear fresh memory, which takes longer than reading an expert from the page cache.
    """
    buffer: torch.Tensor | None = getattr(_scratch, purpose, None)
    if buffer is None or buffer.nbytes < size_bytes:
        with torch.inference_mode(False):  # a later call may be outside of that mode
            buffer = aligned_buffer(size_bytes)
        setattr(_scratch, purpose, buffer)
    return buffer[:size_bytes]


def aligned_views(
    specs: Sequence[TensorSpec], allocate: Callable[[int], torch.Tensor] = aligned_buffer
) -> list[torch.Tensor]:
    """Allocate several uninitialized tensors in one buffer, each 64-byte aligned."""
    offsets = []
    end_bytes = 0
    for spec in specs:
        offsets.append(end_bytes)
        end_bytes += -(-spec.size_bytes // ALIGNMENT_BYTES) * ALIGNMENT_BYTES
    buffer = allocate(end_bytes)
    return [view_as(buffer[at : at + spec.size_bytes], spec) for at, spec in zip(offsets, specs, strict=True)]


def file_bytes(path: Path) -> int:
    """Return the size of a file in bytes.

    Raises:
        CheckpointError: The file is missing or inaccessible.
    """
    try:
        return path.stat().st_size
    except OSError as error:
        raise CheckpointError(f"{path} cannot be read: {error.strerror}") from error


def read_range(path: Path, offset_bytes: int, length_bytes: int) -> memoryview:
    """Read part of a file into new, 64-byte aligned memory. The result is shorter if the file ends first.

    Raises:
        CheckpointError: It cannot be read.
    """
    try:
        with os.fdopen(system.open_to_read(path), "rb", buffering=0) as file:
            size_bytes = os.fstat(file.fileno()).st_size
            end_bytes = max(offset_bytes, min(offset_bytes + length_bytes, size_bytes))
            out = bytes_of(aligned_buffer(end_bytes - offset_bytes))
            done = 0
            while done < len(out):
                got = system.read_into_at(file.fileno(), out[done:], offset_bytes + done)
                if got == 0:
                    raise CheckpointError(f"{path} has shrunk while it was read")
                done += got
    except OSError as error:
        raise CheckpointError(f"{path} cannot be read: {error.strerror}") from error
    return out


SINGLE_FILE = names.SINGLE_FILE
INDEX_FILE = names.INDEX_FILE

_POINTER = b"version https://git-lfs"


class Runs(NamedTuple):
    """A strided range of a tensor's bytes: runs of ``run_bytes`` that start every ``step_bytes`` from ``begin``."""

    begin: int
    run_bytes: int
    step_bytes: int


class TensorPlace(NamedTuple):
    """The location of a tensor: a file and a byte offset."""

    path: Path
    begin: int
    spec: TensorSpec


type _Scan = Callable[[Path, int], Iterator[tuple[str, TensorPlace]]]
"""Reads a file's header, given its path and descriptor, and yields each tensor's key and location."""


class TensorFiles:
    """The tensors in a checkpoint directory's safetensors files, and their locations.

    The safetensors library opens each file once, to validate it and list the tensors in file order. A valid file has no
    gaps, so order, shapes and file size determine each tensor's offset.

    The bytes are then read with ``preadv`` into our own buffers. The library's lazy tensors are views of a memory map,
    so touched pages count as this process's memory until the file's last view is gone, and a file that shrinks kills
    the process with SIGBUS. Its ``pread`` backend reads a whole tensor for a slice, and holds the GIL meanwhile
    [measured, safetensors 0.8].

    Attributes:
        paths: The safetensors files, and the index if there is one.
        places: The location of every tensor, by key.
    """

    def __init__(self, directory: Path) -> None:
        """Open all files and read their headers.

        Raises:
            CheckpointError: Files are missing, truncated, damaged, contradict each other, or hold unusable dtypes.
        """
        entry = directory / entry_in(directory)
        files, indexed = _find_files(directory, entry)
        self.paths: tuple[Path, ...] = (*files, *([entry] if indexed else []))
        self._open(files, _scan)
        for key, name in indexed.items():
            if key not in self.places or self.places[key].path.name != name:
                raise CheckpointError(f"{entry} names tensor {key}, which {name} lacks; download the checkpoint again")

    @staticmethod
    def of_file(path: Path) -> TensorFiles:
        """Open one safetensors file of any name. Raises as the constructor."""
        files = TensorFiles.__new__(TensorFiles)
        files.paths = (path,)
        files._open(files.paths, _scan)
        return files

    def _open(self, files: Iterable[Path], scan: _Scan) -> None:
        """Open files that have no tensor in common.

        Raises:
            CheckpointError: A file cannot be read, ``scan`` rejects it, or a tensor occurs twice.
        """
        self.places: dict[str, TensorPlace] = {}
        self._open_files: dict[Path, OpenFile] = {}
        system.raise_descriptor_limit(descriptor_limit())  # some models have more shards than macOS allows by default
        for path in files:
            self._open_files[path] = OpenFile(path)
            with self._open_files[path].reading() as descriptor:
                places = list(scan(path, descriptor))
            for key, place in places:
                if key in self.places:
                    raise CheckpointError(f"tensor {key} is in both {self.places[key].path} and {path}; remove one")
                self.places[key] = place

    def close(self) -> None:
        """Close the files. A read that comes later raises `CheckpointError`."""
        for file in self._open_files.values():
            file.close()

    def keep_open(self, is_kept: bool) -> None:
        """Call `OpenFile.keep_open` for all files."""
        for file in self._open_files.values():
            file.keep_open(is_kept)

    @cached_property
    def tensors(self) -> dict[str, TensorSpec]:
        """The dtype and shape of every tensor, by key. `places` must not change after the first use."""
        return {key: place.spec for key, place in self.places.items()}

    def read(self, key: str) -> torch.Tensor:
        """Read a tensor into new, aligned memory. Quantized blocks are returned as bytes. Raises as `read_into`."""
        buffer = aligned_buffer(self.tensors[key].size_bytes)
        self._read_whole(key, bytes_of(buffer))
        return view_as(buffer, self.tensors[key])

    def _read_whole(self, key: str, out: memoryview) -> None:
        """Fill fresh memory on several threads, because one core clears and copies pages far below RAM's rate."""
        if len(out) <= _PART_BYTES:
            self.read_into(key, 0, out)
            return

        def read_part(offset_bytes: int) -> None:
            self.read_into(key, offset_bytes, out[offset_bytes : offset_bytes + _PART_BYTES])

        with ThreadPoolExecutor(_READERS, thread_name_prefix="meshmoe-read") as readers:
            list(readers.map(read_part, range(0, len(out), _PART_BYTES)))

    def read_into(self, key: str, offset_bytes: int, out: memoryview) -> None:
        """Fill ``out`` with the tensor's bytes from ``offset_bytes`` on. Safe from any thread; releases the GIL.

        Raises:
            CheckpointError: The file can no longer be read, or has shrunk.
        """
        place = self.places[key]
        assert offset_bytes >= 0 and offset_bytes + len(out) <= place.spec.size_bytes, (key, offset_bytes, len(out))
        done = 0
        while done < len(out):
            try:
                with self._open_files[place.path].reading() as descriptor:
                    got = system.read_into_at(descriptor, out[done:], place.begin + offset_bytes + done)
            except OSError as error:
                raise CheckpointError(f"{place.path} cannot be read: {error.strerror}") from error
            if got == 0:
                raise CheckpointError(f"{place.path} has shrunk since it was opened; restore it and start again")
            done += got

    def read_runs_into(self, key: str, runs: Runs, offset_bytes: int, out: memoryview) -> None:
        """Fill ``out`` from a tensor's concatenated runs, starting at ``offset_bytes``. Raises as `read_into` does."""
        first, within = divmod(offset_bytes, runs.run_bytes)
        if within + len(out) <= runs.run_bytes:
            self.read_into(key, runs.begin + first * runs.step_bytes + within, out)
            return
        count = -(-(within + len(out)) // runs.run_bytes)
        begin = runs.begin + first * runs.step_bytes
        region = self._region(key, begin, (count - 1) * runs.step_bytes + runs.run_bytes)
        rows = np.lib.stride_tricks.as_strided(region, (count, runs.run_bytes), (runs.step_bytes, 1), writeable=False)
        target = np.frombuffer(out, np.uint8)
        if len(out) == rows.size:
            np.copyto(target.reshape(rows.shape), rows)
        else:
            target[:] = rows.reshape(-1)[within : within + len(out)]

    def evict(self, key: str, offset_bytes: int, size_bytes: int) -> None:
        """Drop part of a tensor from the page cache."""
        place = self.places[key]
        with self._open_files[place.path].reading() as descriptor:
            system.evict(descriptor, place.begin + offset_bytes, size_bytes)

    def _region(self, key: str, begin_bytes: int, size_bytes: int) -> NDArray[np.uint8]:
        """Memory-map part of a tensor for strided reads, which is faster than copying all of it."""
        place = self.places[key]
        before = (place.begin + begin_bytes) % mmap.ALLOCATIONGRANULARITY
        try:
            with self._open_files[place.path].reading() as descriptor:
                if os.fstat(descriptor).st_size < place.begin + begin_bytes + size_bytes:
                    raise CheckpointError(f"{place.path} has shrunk since it was opened; restore it and start again")
                mapping = system.map_file(descriptor, before + size_bytes, place.begin + begin_bytes - before)
        except OSError as error:
            raise CheckpointError(f"{place.path} cannot be read: {error.strerror}") from error
        return np.frombuffer(mapping, np.uint8, offset=before)


class Excerpt(TensorFiles):
    """A subset of another checkpoint's tensors, under new keys."""

    def __init__(self, whole: TensorFiles, keys: Mapping[str, str], tables: Mapping[str, str], rows: int) -> None:
        """Select the tensors.

        Args:
            whole: The checkpoint's files.
            keys: Maps each new key to the tensor's key in ``whole``.
            tables: The same, for tensors of which only the first rows are wanted. A vector counts as one row.
            rows: The number of those rows.
        """
        self.paths = whole.paths
        self._open_files = whole._open_files
        self.places = {key: whole.places[old] for key, old in keys.items()}
        for key, old in tables.items():
            place = whole.places[old]
            self.places[key] = place._replace(spec=TensorSpec(place.spec.dtype, (rows, place.spec.shape[-1])))

    def close(self) -> None:
        """Do nothing, because the files belong to the whole checkpoint."""


def refuse_pointer(path: Path) -> None:
    """Refuse a file from a repository that was cloned without Git LFS.

    Raises:
        CheckpointError: The file is a Git LFS pointer.
    """
    with path.open("rb") as file:
        if file.read(len(_POINTER)) == _POINTER:
            raise CheckpointError(f"{path} is a Git LFS pointer, not the file itself; run git lfs pull there")


def _find_files(directory: Path, entry: Path) -> tuple[list[Path], dict[str, str]]:
    """Return a checkpoint's safetensors files, and the map from tensor to file if ``entry`` is their index."""
    require_one_revision(directory)
    weights = safetensors_in(directory)
    if not weights:
        others = sorted(p.name for p in directory.glob("*.bin"))
        hint = f"it has {others[0]}: save it again as safetensors" if others else "download the weights"
        raise CheckpointError(f"{directory} has neither {SINGLE_FILE} nor {INDEX_FILE}; {hint}")
    weight_map = read_index(entry) if names.is_index(entry.name) else {}
    return [directory / name for name in weights], weight_map if set(weight_map.values()) == set(weights) else {}


def _scan(path: Path, descriptor: int) -> Iterator[tuple[str, TensorPlace]]:
    try:
        # For torch, the library maps the whole file writable, which systems refuse if it is larger than their memory.
        with safe_open(path, framework="numpy") as handle:
            ordered = list(handle.offset_keys())
            specs = [_spec(path, key, handle.get_slice(key)) for key in ordered]
    except (SafetensorError, OSError) as error:
        raise CheckpointError(_damage(path, error)) from error
    size_bytes = os.fstat(descriptor).st_size
    begin = size_bytes - sum(spec.size_bytes for spec in specs)
    for key, spec in zip(ordered, specs, strict=True):
        yield key, TensorPlace(path, begin, spec)
        begin += spec.size_bytes


def _spec(path: Path, key: str, stored: Any) -> TensorSpec:
    dtype = str(stored.get_dtype())
    if dtype not in DTYPES:
        raise CheckpointError(f"{path}: tensor {key} has dtype {dtype}, which is not supported; convert it to BF16")
    return TensorSpec(dtype, tuple(stored.get_shape()))


def _damage(path: Path, error: Exception) -> str:
    """Build the error message for a file that the library rejected."""
    refuse_pointer(path)
    if require_whole(path):
        return f"{path} is damaged ({error}); download it again"
    return f"{path} ({format_size(path.stat().st_size)}) is not a safetensors file ({error}); download it again"
