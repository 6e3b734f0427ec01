"""Converts a vocabulary only once during a download, which opens the model's header under several paths."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from meshmoe.core.checksums import generated_directory, new_checksum

_kept_in = list[Path]()
"""The directory of each `converting_once` block that is running."""


@contextmanager
def converting_once() -> Iterator[None]:
    """Keep what `write_converted` generates on any thread, for the duration of the block."""
    with tempfile.TemporaryDirectory(prefix="meshmoe-converted-", ignore_cleanup_errors=True) as directory:
        _kept_in.append(Path(directory))
        try:
            yield
        finally:
            _kept_in.remove(Path(directory))


def write_converted(directory: Path, inputs: object, convert: Callable[[Path], None]) -> None:
    """Put the files that ``convert`` writes into a directory. ``inputs`` is plain data that determines them."""
    if not _kept_in:
        convert(directory)
        return
    kept = _kept_in[0] / new_checksum(msgspec.msgpack.encode(inputs)).hexdigest()
    generated_directory(kept, convert)
    for path in kept.glob("[!.]*"):
        shutil.copyfile(path, directory / path.name)
