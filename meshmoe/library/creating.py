"""Creates, replaces and deletes the names of `meshmoe.library.created`, and keeps their weights for as long as needed.

Every change holds a lock on the directory of records, so the changes of all threads and processes happen one after
the other. Everything here blocks. This module does not import torch.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from meshmoe.core import durable
from meshmoe.core.errors import RequestError
from meshmoe.core.files import lock_directory, raise_write_error
from meshmoe.library.created import CreatedModel, created_dir, find_created, read_created, record_path
from meshmoe.library.dependents import what_depends_on
from meshmoe.library.pinning import describe_files, locate, pin, pins_of
from meshmoe.library.places import Note, notes_in
from meshmoe.model.files.local import is_store, weight_files


def save_created(models_dir: Path, model: CreatedModel) -> CreatedModel:
    """Store a model in place of any created one with its name, and pin its weights. Returns what has been stored.

    A model without ``files`` gets those that are at its path now.

    Raises:
        MeshmoeError: It cannot be written, or a mesh needs the weights of the model that it would replace.
    """
    model = _with_files(model, [])
    with _changing(models_dir):
        _save(models_dir, model)
    return model


def delete_created(models_dir: Path | None, name: str) -> list[Note] | None:
    """Delete the created model with this name, and its pinned weights unless another has them.

    Returns:
        The notes of the nodes that have used the deleted weights. None if there is no such model.

    Raises:
        RequestError: A mesh needs its weights.
    """
    if models_dir is None or find_created(models_dir, name) is None:
        return None
    with _changing(models_dir):
        if (model := find_created(models_dir, name)) is None:
            return None
        unused = _pins_only_of(models_dir, model, None)
        notes = [note for directory in unused for note in notes_in(directory)]
        durable.delete(record_path(models_dir, model.name))
        _delete(unused)
    return notes


def keep_weights(models_dir: Path | None, directory: Path) -> None:
    """Pin the weights that created models have in a directory, which is about to be changed or deleted.

    Most are pinned already. This copies those that could not be linked. Raises `MeshmoeError`.
    """
    if models_dir is None or not read_created(models_dir):
        return
    with _changing(models_dir):
        for model in read_created(models_dir):
            moved_to = [directory, directory / Path(model.path).name]
            model = model if model.files else _upgraded(models_dir, model, [])
            path = locate(models_dir, model, moved_to if model.files else ())
            if path is not None and path.resolve().is_relative_to(directory.resolve()):
                pin(models_dir, model, path, may_copy=True)


def upgrade_created(models_dir: Path, model: CreatedModel, moved_to: Iterable[Path]) -> CreatedModel:
    """Pin the weights of a record from an earlier release, which has only their path. Raises `MeshmoeError`."""
    with _changing(models_dir):
        return _upgraded(models_dir, model, moved_to) if find_created(models_dir, model.name) == model else model


def _upgraded(models_dir: Path, model: CreatedModel, moved_to: Iterable[Path]) -> CreatedModel:
    upgraded = _with_files(model, moved_to)
    if upgraded != model:
        _save(models_dir, upgraded)
    return upgraded


def _with_files(model: CreatedModel, moved_to: Iterable[Path]) -> CreatedModel:
    """Describe the files at a model's path, or else at one of ``moved_to``, unless that has been done."""
    if model.files or not model.path:
        return model
    for path in (Path(model.path), *moved_to):
        if is_store(path):  # it has only some of the experts
            return msgspec.structs.replace(model, path="")
        if path.exists() and weight_files(path):
            try:
                return msgspec.structs.replace(model, path=str(path), files=describe_files(path))
            except OSError as error:
                raise RequestError(f"{error.filename} cannot be read: {error.strerror}", http_status=409) from None
    return model


def _save(models_dir: Path, model: CreatedModel) -> None:
    replaced = find_created(models_dir, model.name)
    if model.files and (path := locate(models_dir, model)) is not None:
        pin(models_dir, model, path)
    unused = [] if replaced is None else _pins_only_of(models_dir, replaced, model)
    durable.store(record_path(models_dir, model.name), msgspec.json.encode(model))
    _delete(unused)


def _pins_only_of(models_dir: Path, model: CreatedModel, successor: CreatedModel | None) -> list[Path]:
    """List the pins that no name needs once a model is gone. Raises `RequestError` if a mesh does."""
    others = [one for one in (*read_created(models_dir), successor) if one is not None and one.files]
    others = [one for one in others if one.name != model.name or one is successor]
    needed = {directory for one in others for directory in pins_of(models_dir, one)}
    unused = [directory for directory in pins_of(models_dir, model) if directory not in needed]
    for loss in filter(None, map(what_depends_on, unused)):
        raise RequestError(f"{loss}: switch to another model with `meshmoe model use NAME` first", http_status=409)
    return unused


def _delete(directories: Iterable[Path]) -> None:
    for directory in directories:
        shutil.rmtree(directory, ignore_errors=True)  # `meshmoe disk` lists what Windows keeps while it is open


@contextmanager
def _changing(models_dir: Path) -> Iterator[None]:
    directory = created_dir(models_dir)
    try:
        directory.mkdir(parents=True, exist_ok=True)
        unlock = lock_directory(directory, _changing, lambda: None)
        try:
            yield
        finally:
            unlock()
    except OSError as error:
        raise_write_error(directory, error, 0)
