"""Checksums for the files that meshmoe writes for its own use.

A power cut or a worn disk can change a file's content and leave its size and times as they were. XXH3 detects that at
the speed of memory. It is no protection against a forger: content from peers is checked with BLAKE2b digests instead.
"""

from __future__ import annotations

import logging
import os
import shutil
import tempfile
import threading
from collections.abc import Callable
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

from xxhash import xxh3_128

from meshmoe.core.system import system

logger = logging.getLogger(__name__)

CHECKSUM_BYTES = 16

_CHUNK_BYTES = 4 << 20
"""Files are read in parts of about an expert's size. With smaller ones, threads would mostly wait for the GIL."""

_buffers = threading.local()

_LIST_FILE = ".checksums"

_directory_locks: WeakValueDictionary[Path, threading.Lock] = WeakValueDictionary()

_STATE_ALIGNMENT_BYTES = 64
_ZEROS = bytes(16)
"""BLAKE2b's default salt and personalization."""


@cache
def _sodium() -> Any:
    import_module("nacl.bindings")  # initializes libsodium, which then picks the fastest code for this CPU
    return import_module("nacl._sodium")  # PyNaCl's own wrapper takes only `bytes`, which would need a copy


class Blake2b:
    """Computes the digests of ``hashlib.blake2b``, twice as fast with libsodium's SIMD code. It releases the GIL."""

    def __init__(self, digest_size: int) -> None:
        self.digest_size = digest_size
        self._ffi = _sodium().ffi
        self._lib = _sodium().lib
        self._state_bytes = self._lib.crypto_generichash_statebytes()
        self._memory = self._ffi.new("char[]", self._state_bytes + _STATE_ALIGNMENT_BYTES)
        self._state = self._memory + -int(self._ffi.cast("uintptr_t", self._memory)) % _STATE_ALIGNMENT_BYTES
        self._lib.crypto_generichash_blake2b_init_salt_personal(self._state, b"", 0, digest_size, _ZEROS, _ZEROS)

    def update(self, content: bytes | bytearray | memoryview) -> None:
        """Add the next bytes."""
        with self._ffi.from_buffer("unsigned char[]", content) as data:
            self._lib.crypto_generichash_blake2b_update(self._state, data, len(data))

    def copy(self) -> Blake2b:
        """Return an independent object in the same state."""
        other = Blake2b(self.digest_size)
        self._ffi.memmove(other._state, self._state, self._state_bytes)
        return other

    def digest(self) -> bytes:
        """Return the digest of the bytes so far."""
        final = self.copy()
        digest = self._ffi.new("unsigned char[]", self.digest_size)
        self._lib.crypto_generichash_blake2b_final(final._state, digest, self.digest_size)
        return bytes(digest)

    def hexdigest(self) -> str:
        """Return `digest` in hex."""
        return self.digest().hex()


def blake2b_of(content: bytes | bytearray | memoryview, digest_size: int) -> bytes:
    """Return the digest that `Blake2b` would. One call into the library takes the place of seven."""
    ffi = _sodium().ffi
    digest = ffi.new("unsigned char[]", digest_size)
    with ffi.from_buffer("unsigned char[]", content) as data:
        hash_all = _sodium().lib.crypto_generichash_blake2b_salt_personal
        hash_all(digest, digest_size, data, len(data), b"", 0, _ZEROS, _ZEROS)
    return bytes(digest)


def new_checksum(content: bytes = b"") -> xxh3_128:
    """Return a hash object for computing a checksum incrementally, beginning with some content."""
    return xxh3_128(content)


def with_checksum(content: bytes) -> bytes:
    """Return the content, followed by its checksum."""
    return content + xxh3_128(content).digest()


def checked(data: bytes) -> bytes | None:
    """Undo `with_checksum`. Returns None if the data is damaged."""
    content = data[:-CHECKSUM_BYTES]
    return content if xxh3_128(content).digest() == data[-CHECKSUM_BYTES:] else None


def checksum_of_start(descriptor: int, size_bytes: int) -> bytes:
    """Return the checksum of an open file's first bytes, or of fewer if it ends before. Raises `OSError`."""
    chunk_bytes = min(size_bytes, _CHUNK_BYTES)
    if len(getattr(_buffers, "memory", b"")) < chunk_bytes:
        _buffers.memory = memoryview(bytearray(chunk_bytes))
    state = new_checksum()
    at = 0
    while at < size_bytes and (count := system.read_into_at(descriptor, _buffers.memory[: size_bytes - at], at)):
        state.update(_buffers.memory[:count])
        at += count
    return state.digest()


def generated_directory(directory: Path, generate: Callable[[Path], None]) -> None:
    """Make sure that a directory holds what ``generate`` writes into an empty one, and repair it if it does not.

    Files that are intact are left untouched, because other processes may use them, and other caches record their times.

    Raises:
        OSError: The directory cannot be written.
        Exception: Whatever ``generate`` raises.
    """
    with _directory_locks.setdefault(directory, threading.Lock()):  # generating a tokenizer twice would take seconds
        if not is_intact(directory):
            _generate(directory, generate)


def _generate(directory: Path, generate: Callable[[Path], None]) -> None:
    if (directory / _LIST_FILE).exists():
        logger.warning("a file in %s is damaged: generating it again", directory)
    directory.parent.mkdir(parents=True, exist_ok=True)
    fresh = Path(tempfile.mkdtemp(dir=directory.parent))
    try:
        generate(fresh)
        checksums = {path.name: _hex_checksum(path) for path in sorted(fresh.iterdir())}
        lines = "".join(f"{checksum} {name}\n" for name, checksum in checksums.items())
        (fresh / _LIST_FILE).write_bytes(with_checksum(lines.encode()))
        directory.mkdir(exist_ok=True)
        for name, checksum in checksums.items():
            if _hex_checksum(directory / name) != checksum:
                system.replace(fresh / name, directory / name)
        system.replace(fresh / _LIST_FILE, directory / _LIST_FILE)
    finally:
        shutil.rmtree(fresh, ignore_errors=True)


def is_intact(directory: Path) -> bool:
    """Return whether a `generated_directory` has all of its files, unchanged."""
    try:
        lines = checked((directory / _LIST_FILE).read_bytes())
    except OSError:
        return False
    if lines is None:
        return False
    entries = (line.split(" ", 1) for line in lines.decode().splitlines())
    return all(_hex_checksum(directory / name) == checksum for checksum, name in entries)


def file_checksum(path: Path) -> bytes:
    """Return the checksum of a whole file. Raises `OSError`."""
    with os.fdopen(system.open_to_read(path), "rb") as file:
        return checksum_of_start(file.fileno(), os.fstat(file.fileno()).st_size)


def _hex_checksum(path: Path) -> str:
    """Return a file's checksum in hex, or an empty string if it cannot be read."""
    try:
        return file_checksum(path).hex()
    except OSError:
        return ""
