"""Prevents a hang when a process starts a thread while it is out of memory.

A new thread may reuse an old thread's cached stack, and then fail to allocate its first Python frame. It dies before it
signals that it has started, and CPython's `Thread.start` waits for that signal forever. trio starts threads from its
event loop, so the node would neither respond nor exit, even after memory is free again.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from meshmoe.core.system import system

_THREAD_BYTES = 16 << 20
"""Address space for a thread's stack, usually 8 MiB, and its first frames, with a margin."""


@contextmanager
def checked_thread_starts() -> Iterator[None]:
    """Within the block, make `Thread.start` raise `MemoryError` if memory is short. This also affects libraries."""
    unchecked = threading.Thread.start

    def start(self: threading.Thread) -> None:
        try:
            system.map_memory(_THREAD_BYTES).close()
        except OSError as error:
            raise MemoryError from error
        unchecked(self)

    threading.Thread.start = start  # type: ignore[method-assign]
    try:
        yield
    finally:
        threading.Thread.start = unchecked  # type: ignore[method-assign]
