"""Keeps a process from hanging when it starts a thread without memory.

A new thread may get the cached stack of an old one, and then no memory for its first Python frame. It dies before it
says that it has started, and CPython's `Thread.start` waits for that for ever. Trio starts threads on its event loop,
so a node would neither answer nor end, even after memory is free again.
"""

from __future__ import annotations

import mmap
import threading
from collections.abc import Iterator
from contextlib import contextmanager

THREAD_BYTES = 16 << 20
"""Address space for a thread's stack, usually 8 MiB, and its first frames, with a margin."""


@contextmanager
def checked_thread_starts() -> Iterator[None]:
    """Have `Thread.start` raise `MemoryError` within the block, in libraries too, if there is no room for a thread."""
    unchecked = threading.Thread.start

    def start(self: threading.Thread) -> None:
        try:
            mmap.mmap(-1, THREAD_BYTES, mmap.MAP_PRIVATE).close()
        except OSError as error:
            raise MemoryError from error
        unchecked(self)

    threading.Thread.start = start  # type: ignore[method-assign]
    try:
        yield
    finally:
        threading.Thread.start = unchecked  # type: ignore[method-assign]
