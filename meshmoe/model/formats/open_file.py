"""A file of weights that several threads read, and that is open between reads only while its model is loaded."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from meshmoe.core.errors import CheckpointError
from meshmoe.core.files import close_with
from meshmoe.core.system import system


class OpenFile:
    """A descriptor that is never closed during a read. Thread-safe."""

    def __init__(self, path: Path) -> None:
        """The first read opens the file."""
        self._path = path
        self._lock = threading.Lock()
        """Never held while the file is opened, because its drive may stall."""
        self._opened: tuple[int, Callable[[], object]] | None = None
        """The descriptor, and the function that closes it."""
        self._size_bytes: int | None = None
        self._readers = 0
        self._is_kept = True
        self._is_closed = False

    @contextmanager
    def reading(self) -> Iterator[int]:
        """Yield the descriptor. Raises `CheckpointError` after `close`, or if the file cannot be opened."""
        with self._lock:
            if self._is_closed:
                raise CheckpointError(f"{self._path} has been closed, because its model was unloaded: try again")
            self._readers += 1
        try:
            yield (self._opened or self._open())[0]
        finally:
            with self._lock:
                self._readers -= 1
            self._close_if_unused()

    def keep_open(self, is_kept: bool) -> None:
        """Choose whether the file stays open between reads. True opens it now if that is possible, which blocks."""
        self._is_kept = is_kept
        if is_kept:
            with suppress(CheckpointError), self.reading():  # The next read reports an error.
                pass
        self._close_if_unused()

    def close(self) -> None:
        """Close the file for good, as soon as no read is running."""
        self._is_closed = True
        self._close_if_unused()

    def _open(self) -> tuple[int, Callable[[], object]]:
        """Open the file. A copy may have replaced it, whose content the model's manifest checks."""
        try:
            descriptor = system.open_to_read(self._path)
            close = close_with(self, [descriptor])
            size_bytes = os.fstat(descriptor).st_size
        except OSError as error:
            raise CheckpointError(f"{self._path} cannot be read: {error.strerror}") from error
        if self._size_bytes not in (None, size_bytes):
            close()
            raise CheckpointError(f"{self._path} has changed since it was opened; restore it and start again")
        self._size_bytes = size_bytes
        with self._lock:
            opened = self._opened or (descriptor, close)
            self._opened = opened
        if opened[0] != descriptor:  # Another thread was faster.
            close()
        return opened

    def _close_if_unused(self) -> None:
        with self._lock:
            if self._opened is None or self._readers or (self._is_kept and not self._is_closed):
                return
            _, close = self._opened
            self._opened = None
        close()
