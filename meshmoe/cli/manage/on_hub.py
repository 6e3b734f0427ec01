"""Reads a model's headers on the hub, so that a command can say whether it fits before a download."""

from __future__ import annotations

__lazy_modules__ = ["meshmoe.model.files.local"]

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from meshmoe.core.files import cache_dir
from meshmoe.model.files.local import download_dir

if TYPE_CHECKING:
    from meshmoe.library.hub.remote import HubModel
    from meshmoe.model.store.source import WeightSource


@contextmanager
def on_hub(name: str) -> Iterator[WeightSource]:
    """Open a model on the hub, downloading only its small files and headers, which are deleted afterwards.

    Raises:
        CheckpointError: The model does not exist or is not supported, or the hub cannot be reached.
    """
    from meshmoe.library.hub.parts import fetch_headers

    with looked_up(name) as (model, work):
        yield fetch_headers(model, work, lambda _: ()).remote


@contextmanager
def looked_up(name: str) -> Iterator[tuple[HubModel, Path]]:
    """Yield the files of a model on the hub, and a temporary directory for its headers. Raises as `on_hub`."""
    from meshmoe.library.hub.download import look_up

    cache_dir().mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(prefix=".info-", dir=cache_dir(), ignore_cleanup_errors=True) as directory:
        model = look_up(name, None, Path(directory))
        work = download_dir(Path(directory))
        work.mkdir(exist_ok=True)
        yield model, work
