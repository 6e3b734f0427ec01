"""Releases a model's files, locks and mappings when it closes, without waiting for the garbage collector."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.library.removal import release_in_use
from meshmoe.model.store.source import WeightSource


def close_weights(weights: WeightSource) -> None:
    """Close a model's own files, and let `meshmoe rm` delete them."""
    release_in_use(weights)
    weights.close()


@contextmanager
def closed_on_error(weights: WeightSource) -> Iterator[None]:
    """Close a model's files if the block fails or is cancelled, because the traceback would keep them open."""
    try:
        yield
    except BaseException:
        close_weights(weights)
        raise


def close_loaded(model: LoadedModel) -> None:
    """Close what loading a model has opened: its draft model, and the lock that keeps its packed copy."""
    if model.stream is not None:
        model.stream.close()
    if model.files is not None:
        model.files.close()
    if model.draft_model is not None:
        model.draft_model.source.close()


def unmap_weights(model: LoadedModel) -> None:
    """Unmap a model and its drafters once its engine has stopped. Touching their weights afterwards would crash."""
    if model.files is not None:
        model.files.unmap()
    if model.draft_model is not None:
        model.draft_model.source.unmap_tensors()
    model.source.unmap_tensors()
