"""Limits how long a node keeps what it has saved of prompts: KV blocks, and encoded images.

Running engines need no notice, because a missing file is a cache miss.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import trio

from meshmoe.core.files import raise_write_error
from meshmoe.core.system import system
from meshmoe.state.paths import IMAGE_FILES, KV_FILES, weight_dirs

KEPT_S = 3 * 24 * 3600
"""How long a file is kept after its last use. It outlasts a weekend."""

_CHECK_S = 600.0

_KV_FOLDER = "[0-9a-f]" * 24


async def keep_expiring(state: Path) -> None:
    """Call `expire_prompts` now and regularly, until cancelled."""
    while True:
        await trio.to_thread.run_sync(expire_prompts, state, time.time())
        await trio.sleep(_CHECK_S)


def expire_prompts(state: Path, now_s: float) -> None:
    """Delete the files that have not been used for `KEPT_S`, or whose time is as far in the future. Blocks."""
    for _, file in _saved_files(state):
        with suppress(OSError):
            if abs(now_s - file.stat().st_mtime) > KEPT_S:
                system.remove(file)


def forget_prompts(state: Path, model_digest: str) -> None:
    """Delete a model's files, and those of earlier releases, which do not name their model. Blocks."""
    for digest, file in _saved_files(state):
        if digest in (model_digest, ""):
            with suppress(OSError):
                system.remove(file)


def forget_blocks(state: Path, prefixes: Iterable[bytes]) -> None:
    """Durably delete the KV blocks of all models whose names have some prefixes. Blocks, and raises `MeshmoeError`."""
    starts = tuple(prefix.hex() for prefix in prefixes)
    for place in weight_dirs(state):
        for folder in _listed(place / KV_FILES, _KV_FOLDER):
            files = [file for file in _listed(folder, "*") if file.name.startswith(starts)]
            try:
                for file in files:
                    system.remove(file)
                if files:
                    system.sync_directory(folder)
            except OSError as error:
                raise_write_error(folder, error, 0)


def _saved_files(state: Path) -> Iterator[tuple[str, Path]]:
    """Yield each file with the digest of its model, which is empty if it is unknown."""
    for place in weight_dirs(state):
        for folder in _listed(place / KV_FILES, _KV_FOLDER):
            labels = _listed(folder.parent, f"{folder.name}.*")
            digest = next((label.suffix.removeprefix(".") for label in labels), "")
            for file in _listed(folder, "*"):
                yield digest, file
        for file in _listed(place / IMAGE_FILES, "*.rows"):
            yield file.name.rpartition("-")[0], file


def _listed(directory: Path, pattern: str) -> Iterable[Path]:
    with suppress(OSError):  # its drive may be gone
        return list(directory.glob(pattern))
    return ()
