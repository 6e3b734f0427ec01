"""Creates, replaces and deletes the names of `meshmoe.library.created`, and keeps their weights for as long as needed.

Every change holds a lock on the directory of records, so the changes of all threads and processes happen one after
the other. Everything here blocks. This module does not import torch.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from meshmoe.core import durable
from meshmoe.core.errors import RequestError
from meshmoe.core.files import lock_directory, raise_write_error
from meshmoe.library.created import CreatedModel, created_dir, read_created, record_path
from meshmoe.library.dependents import what_depends_on
from meshmoe.library.matching import is_default
from meshmoe.library.pinning import locate, pin, pins_of, with_files
from meshmoe.library.places import Note, notes_in

_NAME = re.compile(r"(?:\w[\w-]{0,31}/)?\w[\w.-]{0,79}(:\w[\w.-]{0,79})?", re.ASCII)


def name_for_created(text: str, param: str) -> str:
    """Return a new model's name with its tag, as Ollama lists it. Raises `RequestError` for the field ``param``."""
    match = _NAME.fullmatch(text.strip())
    if match is None or is_default(text):
        form = "[OWNER/]NAME[:TAG], of letters, digits, '_', '-' and '.', other than 'default'"
        raise RequestError(f"{param}: {text[:80]!r} cannot be a model's name: use {form}", param=param)
    return match[0] if match[1] else f"{match[0]}:latest"


def save_created(models_dir: Path, model: CreatedModel) -> CreatedModel:
    """Store a model `with_files` in place of any created one with its name, and pin those. Returns what is stored.

    Raises:
        MeshmoeError: It cannot be written, or a mesh needs the weights of the model that it would replace.
    """
    model = with_files(model)
    with _changing(models_dir):
        _replace(models_dir, model.name, model)
    return model


def delete_created(models_dir: Path, name: str) -> list[Note]:
    """Delete the record with a full name, and the pins that only it needs. Returns the notes of those pins' users.

    Raises:
        RequestError: A mesh needs its weights.
    """
    with _changing(models_dir):
        return _replace(models_dir, name, None)


def upgraded(models_dir: Path, model: CreatedModel, *moved_to: Path) -> CreatedModel:
    """Pin the weights of a record from an earlier release, which has only their path. Raises `MeshmoeError`."""
    if (described := with_files(model, *moved_to)) != model:
        with _changing(models_dir):
            if model in read_created(models_dir):
                _replace(models_dir, model.name, described)
    return described


def keep_weights(models_dir: Path | None, directory: Path) -> None:
    """Pin the weights that created models have in a directory, which is about to be changed or deleted.

    Most are pinned already. This copies those that could not be linked. Raises `MeshmoeError`.
    """
    if models_dir is None or not (models := read_created(models_dir)):
        return
    for model in models:
        upgraded(models_dir, model)
    with _changing(models_dir):
        for model in read_created(models_dir):
            path = locate(models_dir, model, directory, directory / Path(model.path).name)
            if path is not None and path.resolve().is_relative_to(directory.resolve()):
                pin(models_dir, model, path, may_copy=True)


def _replace(models_dir: Path, name: str, model: CreatedModel | None) -> list[Note]:
    """Point a name to a model or to nothing, and delete the pins that no name needs then. Returns their notes."""
    before = read_created(models_dir)
    after = filter(None, [model, *(one for one in before if one.name.lower() != name.lower())])
    unused = pins_of(models_dir, before) - pins_of(models_dir, after)
    for loss in filter(None, map(what_depends_on, unused)):
        raise RequestError(f"{loss}: switch to another model with `meshmoe model use NAME` first", http_status=409)
    notes = [note for directory in unused for note in notes_in(directory)]
    if model is None:
        durable.delete(record_path(models_dir, name))
    else:
        if (path := locate(models_dir, model)) is not None:
            pin(models_dir, model, path)
        durable.store(record_path(models_dir, name), msgspec.json.encode(model))
    for directory in unused:
        shutil.rmtree(directory, ignore_errors=True)  # `meshmoe disk` lists what Windows keeps while it is open
    return notes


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
