"""Keeps the weights of a created model as they were, whatever becomes of the model that it was created from.

A model's record has the digest of each of its files. The files are also *pinned*: hard-linked into a directory of
meshmoe's, which takes no space while the source has them too. A file counts only if it has the recorded content, so a
created model never answers with other weights. This module does not import torch.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from hashlib import sha256
from pathlib import Path

import msgspec

from meshmoe.core.errors import MeshmoeError, RequestError
from meshmoe.core.files import raise_write_error
from meshmoe.core.system import system
from meshmoe.library.created import CreatedModel, FileRecord, created_dir
from meshmoe.model.files import ownership
from meshmoe.model.files.local import is_store, other_files, weight_files
from meshmoe.model.files.ollama import projector_of
from meshmoe.state.paths import USERS, download_dirs

_BLOB = re.compile(r"(?:sha256-)?([0-9a-f]{64})")
"""Matches the names that Ollama and Hugging Face's cache give to large files, which are their digests."""


def with_files(model: CreatedModel, *moved_to: Path) -> CreatedModel:
    """Record the files at a model's path, or else at one of ``moved_to``, unless it has them. Raises `RequestError`."""
    if model.files or not model.path:
        return model
    for path in (Path(model.path), *moved_to):
        if is_store(path):  # it has only some of the experts
            return msgspec.structs.replace(model, path="")
        if path.exists() and weight_files(path):
            try:
                files = [FileRecord(name, _digest(one, _state(one)), _state(one)) for name, one in _files(path).items()]
            except OSError as error:
                raise RequestError(f"{error.filename} cannot be read: {error.strerror}", http_status=409) from None
            return msgspec.structs.replace(model, path=str(path), files=tuple(files))
    return model


def locate(models_dir: Path, model: CreatedModel, *moved_to: Path) -> Path | None:
    """Return where a created model's weights are now, or None if no place has them unchanged.

    Its source's files come first, at their old path or one of ``moved_to``, so that the two share one load.
    """
    if not model.files:
        return None
    sources = [Path(model.path), *moved_to]
    for path in sources:
        with suppress(OSError):
            if _has_files(path, model, may_read=False) and len(_files(path)) == len(model.files):
                return path
    pins = [_model_in(directory, model) for directory in sorted(pins_of(models_dir, [model]))]
    return next((path for path in (*pins, *sources) if _has_files(path, model, may_read=True)), None)


def pin(models_dir: Path, model: CreatedModel, path: Path, *, may_copy: bool = False) -> None:
    """Pin a model's files, which are at ``path``, unless they are pinned already.

    Where they cannot be linked, as on another drive, they are copied if ``may_copy`` is set, and otherwise left alone.

    Raises:
        MeshmoeError: The copy cannot be written.
    """
    if any(_has_files(_model_in(one, model), model, may_read=True) for one in pins_of(models_dir, [model])):
        return
    tries = [(root, False) for root in pin_roots(models_dir)] + [(pin_roots(models_dir)[-1], True)] * may_copy
    for root, is_copy in tries:
        directory = root / pin_name(model)
        partial = root / f".{directory.name}.part"
        try:
            shutil.rmtree(partial, ignore_errors=True)
            _fill(partial, model, path, is_copy=is_copy)
            shutil.rmtree(directory, ignore_errors=True)
            partial.rename(directory)
            system.sync_directory(root)
        except OSError as error:
            if is_copy:
                raise_write_error(directory, error, model.size_bytes)
        else:
            return
        finally:
            shutil.rmtree(partial, ignore_errors=True)


def download_roots(models_dir: Path) -> list[Path]:
    """List the directories that hold downloads: the given one, and last the one in ``storage``."""
    with suppress(OSError, MeshmoeError):  # the drive of `storage` may be gone while a node runs
        return [models_dir, *download_dirs()[:-1]]
    return [models_dir]


def pin_roots(models_dir: Path) -> list[Path]:
    """List the directories that hold pinned weights: beside the downloads, and last beside those in ``storage``."""
    return [created_dir(root) / "weights" for root in download_roots(models_dir)]


def pins_of(models_dir: Path, models: Iterable[CreatedModel]) -> set[Path]:
    """Return the existing directories in which the weights of some models are pinned."""
    names = {pin_name(model) for model in models if model.files}
    return {root / name for root in pin_roots(models_dir) for name in names if (root / name).is_dir()}


def pin_name(model: CreatedModel) -> str:
    """Return the name of the directory in which a model's weights are pinned."""
    digest = sha256(repr([(file.name, file.digest) for file in model.files]).encode()).hexdigest()
    source = re.sub(r"[^\w.-]+", "-", model.source.rpartition("/")[2].removesuffix(":latest"))
    return f"{source.strip('.')[:80]}-{digest[:12]}"


def _model_in(directory: Path, model: CreatedModel) -> Path:
    name = Path(model.path).name
    return directory / name if any(file.name == name for file in model.files) else directory


def _files(path: Path) -> dict[str, Path]:
    """Return the files that determine a model's answers, by their paths within its directory."""
    directory = path if path.is_dir() else path.parent
    return {file.relative_to(directory).as_posix(): file for file in (*weight_files(path), *other_files(path))}


def _fill(directory: Path, model: CreatedModel, path: Path, *, is_copy: bool) -> None:
    source_dir = path if path.is_dir() else path.parent
    files = {file.name: source_dir / file.name for file in model.files}
    files |= {file.name: file for file in source_dir.glob("mtp-*.gguf")}
    if (projector := projector_of(path)) is not None:
        files["mmproj.gguf"] = projector
    weights = weight_files(path)
    (directory / USERS).mkdir(parents=True)
    for name, source in files.items():
        target = directory / name
        target.parent.mkdir(exist_ok=True)
        if not is_copy and (source in weights or name.endswith(".gguf")):
            target.hardlink_to(source.resolve())
        else:  # small files are always copied, because users edit them
            shutil.copyfile(source, target)
            with target.open("r+b") as copy:
                system.sync(copy.fileno())
    for file in model.files:
        if "/" not in file.name:
            ownership.note_staged(directory / file.name, file.digest)


def _has_files(path: Path, model: CreatedModel, *, may_read: bool) -> bool:
    """Return whether a path has a model's files. Without ``may_read``, it hashes no large file of the user's."""
    directory = path if path.is_dir() else path.parent
    try:
        for recorded in model.files:
            file = directory / recorded.name
            state = _state(file)
            is_alike = state[0] == recorded.state[0] and (may_read or _is_cheap(file, state[0]))
            if state != recorded.state and not (is_alike and _digest(file, state, recorded.digest) == recorded.digest):
                return False
    except OSError:
        return False
    return path.exists()


def _state(file: Path) -> tuple[int, int, int]:
    status = file.stat()
    return status.st_size, status.st_mtime_ns, status.st_ino


def _is_cheap(file: Path, size_bytes: int) -> bool:
    return size_bytes <= ownership.SMALL_BYTES or file.name in ownership.written_digests(file.parent)


@lru_cache(maxsize=4096)
def _digest(file: Path, _state: tuple[int, int, int], like: str = "") -> str:
    """Return the digest of a file in some state, as `ownership.file_digest` does, but read it only if necessary."""
    blob = _BLOB.fullmatch(file.resolve().name)
    written = ownership.written_digests(file.parent).get(file.name, "")
    if blob is not None and len(like) in (0, 64):
        return blob[1]
    if written and len(like) in (0, len(written)) and ownership.is_ours(file):
        return written
    return ownership.file_digest(file, like)
