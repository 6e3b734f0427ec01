"""Reads a model's headers on the hub, so that a command can say whether it fits before a download."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from meshmoe.core.files import cache_dir

if TYPE_CHECKING:
    from meshmoe.model.store.source import WeightSource


@contextmanager
def on_hub(name: str) -> Iterator[WeightSource]:
    """Open a model on the hub, downloading only its small files and headers, which are deleted afterwards.

    Raises:
        CheckpointError: The model does not exist or is not supported, or the hub cannot be reached.
    """
    from meshmoe.library.hub.parts import HubParts, looked_up

    with looked_up(name, cache_dir()) as (model, work):
        yield HubParts(model, work).weights
