"""Downloaded models on disk: whether one is complete, which files a name stands for, and how an update is finished.

A directory that already holds a complete model is updated through `STAGING`, so the old revision can be served until
the new one is complete. The switch is journaled: if a process dies in the middle, the next one to look finishes it.
This module does not import torch.
"""

from __future__ import annotations

import logging
import shutil
from collections.abc import Iterable
from contextlib import suppress
from itertools import count
from pathlib import Path

import msgspec

from meshmoe.core.errors import CheckpointError
from meshmoe.core.files import decode_text, gguf_files
from meshmoe.core.nesting import parse_json, parse_lenient_json
from meshmoe.core.system import system
from meshmoe.model.files.names import (
    INDEX_FILE,
    NO_MODEL,
    PICKLE_FILE,
    SINGLE_FILE,
    AmbiguousModelError,
    HubName,
    choose_entry,
    choose_gguf,
    choose_safetensors,
    gguf_models,
    is_index,
    is_optional,
    is_pickled,
    parse_hub_name,
    shards_of,
)
from meshmoe.model.store.unit_names import MANIFEST_NAME, ORIGIN_FILE

logger = logging.getLogger(__name__)

STAGING = ".update"
"""The subdirectory into which a new revision is downloaded."""

RECORD_FILE = ".fetched"
"""Lists the files that were downloaded for each name, since several GGUF models may share a directory."""

WRITTEN_FILE = ".written"
"""Lists the files that meshmoe wrote, with their digests; see `meshmoe.model.files.ownership`."""

JOURNAL_FILE = ".commit"

PULLED_FILE = ".pulled-as"
"""Holds the recommended model's short name with which a download was requested. Lists show that name."""

PUBLIC_FILE = ".public"
"""Holds the name of a download's repository, if that was neither private nor gated."""


class _Index(msgspec.Struct):
    weight_map: dict[str, str]


class Journal(msgspec.Struct):
    """The files to move out of the staging directory, those to delete, and the `file_state` of each that they end."""

    moved: list[str]
    deleted: list[str]
    replaced: dict[str, list[int]] = {}


def read_index(path: Path) -> dict[str, str]:
    """Read a safetensors index. Returns the shard of each tensor.

    Raises:
        CheckpointError: The index is invalid.
    """
    try:
        text = path.read_bytes()
        weight_map = msgspec.convert(parse_lenient_json(text), _Index).weight_map
        if not weight_map or any(Path(name).name != name for name in set(weight_map.values())):
            raise ValueError("weight_map must map tensors to plain file names")
    except (OSError, ValueError) as error:
        raise CheckpointError(f"{path} is not a valid index ({error}); download it again") from error
    return weight_map


def files_in(directory: Path) -> set[str]:
    """Return the names of a directory's files, without hidden ones such as the ``._NAME`` that macOS adds to each."""
    return {path.name for path in directory.glob("[!.]*") if path.is_file()}


def weight_files(model: Path) -> list[Path]:
    """List the weight files of a checkpoint's directory or of a GGUF model."""
    if model.is_file():
        return [model.with_name(name) for name in shards_of(model.name)]
    if has_pickle(model):
        return [model / PICKLE_FILE]
    return sorted(model.glob("[!.]*.safetensors")) if has_safetensors(model) else gguf_files(model)


def configured_weights(directory: Path) -> str:
    """Return the weight file or index that a directory's config.json names in ``transformers_weights``, or nothing."""
    try:
        name = parse_lenient_json(decode_text((directory / "config.json").read_bytes()))["transformers_weights"]
    except (OSError, ValueError, KeyError, TypeError):  # loading the configuration reports its damage
        return ""
    is_weights = isinstance(name, str) and (name.endswith(".safetensors") or is_index(name))
    return name if is_weights and are_plain([name]) else ""


def entry_in(directory: Path) -> str:
    """Return the name of the file that holds or lists a directory's safetensors weights; see `choose_entry`."""
    configured = configured_weights(directory)
    present = []
    for name in filter(None, (configured, SINGLE_FILE, INDEX_FILE)):
        with suppress(OSError):  # a name that is too long for this file system
            if (directory / name).is_file():
                present.append(name)
    return choose_entry(present, configured)


def indexed_shards(directory: Path, entry: str) -> set[str]:
    """Return the shards that a directory's entry file names, or none if it is not an index. Raises as `read_index`."""
    return set(read_index(directory / entry).values()) if is_index(entry) else set()


def safetensors_in(directory: Path) -> list[str]:
    """Return the names of a checkpoint's weight files, or an empty list. Raises as `choose_safetensors`."""
    entry = entry_in(directory)
    return choose_safetensors(str(directory), files_in(directory), indexed_shards(directory, entry), entry)


def has_safetensors(directory: Path) -> bool:
    """Return whether a directory is a safetensors checkpoint, complete or not."""
    return bool(entry_in(directory)) or any(directory.glob("model-*-of-*.safetensors"))


def is_store(directory: Path) -> bool:
    """Return whether a directory is a store rather than a checkpoint."""
    return (directory / MANIFEST_NAME).is_file() and not has_safetensors(directory)


def has_pickle(directory: Path) -> bool:
    """Return whether a directory holds a sentence-transformers model whose only weights are ``pytorch_model.bin``."""
    return is_pickled(files_in(directory))


def require_one_revision(directory: Path) -> None:
    """Refuse a downloaded checkpoint whose ``model.safetensors`` was left behind by an update to sharded weights.

    Raises:
        AmbiguousModelError: The directory has both, and the shards are newer.
    """
    single = directory / SINGLE_FILE
    index = directory / INDEX_FILE
    if not (single.is_file() and index.is_file() and (directory / ORIGIN_FILE).is_file()):
        return
    shards = [directory / name for name in sorted(set(read_index(index).values()))]
    if all(shard.is_file() and shard.stat().st_mtime > single.stat().st_mtime for shard in shards):
        raise AmbiguousModelError(
            f"{directory} has the weights of two revisions, {SINGLE_FILE} and the newer {shards[0].name}: delete "
            f"{SINGLE_FILE}, or run `meshmoe pull NAME` again"
        )


def partial_files(directory: Path) -> list[Path]:
    """Return the unfinished downloads in a directory. Their names have 16 hex digits, unlike other programs' files."""
    return list(directory.glob(f".*.{'[0-9a-f]' * 16}.part"))


def is_unfinished(directory: Path) -> bool:
    """Return whether a directory lacks a complete model. Partial downloads beside a complete one do not count."""
    if (directory / MANIFEST_NAME).exists():
        return False  # a store with some of the experts, whose peers supply the rest
    if _has_checkpoint(directory):
        return False
    names = {name for name in files_in(directory) if name.lower().endswith(".gguf")}
    models = gguf_models({name for name in names if not is_optional(name)})
    return not any(names.issuperset(shards) for shards in models.values())


def _has_checkpoint(directory: Path) -> bool:
    try:
        weights = safetensors_in(directory)
    except AmbiguousModelError:
        return True  # opening it reports the candidates
    except CheckpointError:
        return False
    # Release 8900a2f replaced shards in place, so a partial file for one of several may mean mixed revisions.
    is_mixed = len(weights) > 1 and any(any(directory.glob(f".{name}.*.part")) for name in weights)
    return bool(weights or has_pickle(directory)) and not is_mixed and (directory / "config.json").is_file()


def model_in(directory: Path, tag: str, where: str) -> Path | None:
    """Find the complete model that a tag selects in a copy of a repository, by the rules that apply on the hub.

    Returns:
        The directory for a safetensors checkpoint, the first file of a GGUF model, or None if it is not there.

    Raises:
        AmbiguousModelError: Several models fit. The message calls the directory ``where``.
    """
    if not tag and _has_checkpoint(directory):
        return directory
    try:
        return gguf_in(directory, tag, where)
    except AmbiguousModelError:
        raise
    except CheckpointError:
        return None


def gguf_in(directory: Path, tag: str, where: str) -> Path:
    """Return the first file of the GGUF model that a tag selects below a directory. Raises as `choose_gguf`."""
    return directory / choose_gguf(where, visible_files(directory), tag)[0]


def visible_files(directory: Path) -> list[str]:
    """Return the relative paths of the files below a directory, without hidden ones."""
    files = [path.relative_to(directory) for path in directory.rglob("*") if path.is_file()]
    return [path.as_posix() for path in files if not any(part.startswith(".") for part in path.parts)]


def as_directory(directory: Path, model: Path) -> Path:
    """Return the directory instead of a GGUF file if that is its only model. A model is listed under this name."""
    if model == directory or model.parent != directory:
        return model
    others = {path.name for path in gguf_files(directory) if not NO_MODEL.search(path.name)} - {*shards_of(model.name)}
    return model if others or has_safetensors(directory) or (directory / MANIFEST_NAME).exists() else directory


def is_snapshot(directory: Path) -> bool:
    """Return whether a directory is a snapshot in the hub's cache, by its path alone."""
    return directory.match("models--*/snapshots/*")


def snapshot_of(file: Path) -> Path | None:
    """Return the snapshot that a file is in, or None for a file elsewhere."""
    return next(filter(is_snapshot, file.absolute().parents), None)


def origin_of(directory: Path) -> HubName | None:
    """Return the model that was last downloaded into a directory, with its commit as the revision."""
    with suppress(OSError, ValueError, CheckpointError):
        return parse_hub_name((directory / ORIGIN_FILE).read_text("utf-8"))
    return None


def pulled_as(directory: Path) -> str:
    """Return the content of a directory's `PULLED_FILE`, or an empty string."""
    with suppress(OSError, ValueError):
        return (directory / PULLED_FILE).read_text("utf-8").strip()
    return ""


def is_download(model: Path) -> bool:
    """Return whether meshmoe has downloaded a model's directory or GGUF file, which is otherwise the user's own."""
    directory = model.parent if model.is_file() else model
    downloaded = {file for files in read_record(directory).values() for file in files}
    if directory != model and downloaded and model.name not in downloaded:
        return False
    return origin_of(directory) is not None


def read_record(directory: Path) -> dict[str, list[str]]:
    """Return the downloaded files by model name. Empty for a directory without a readable `RECORD_FILE`."""
    with suppress(OSError, msgspec.MsgspecError):
        record = parse_json((directory / RECORD_FILE).read_bytes(), dict[str, list[str]])
        return {name: files for name, files in record.items() if files and are_plain(files)}
    return {}


def are_plain(names: Iterable[str]) -> bool:
    """Return whether names from a file stay within one directory."""
    return all(Path(name).name == name and name not in ("", "..") for name in names)


def fetched_model(directory: Path, name: HubName) -> Path | None:
    """Find the complete model that was downloaded into a directory under a name.

    Returns:
        The directory if the model is the only one in it, else the model's first GGUF file. None if it is not there.

    Raises:
        AmbiguousModelError: The directory has no record, and several of its models fit.
    """
    finish_commit(directory)
    record = read_record(directory)
    origin = origin_of(directory)
    spelled = (
        str(name) if str(name) in record else next((one for one in record if one.lower() == str(name).lower()), "")
    )
    if files := record.get(spelled):
        if not all((directory / file).is_file() for file in files if not is_optional(file)):
            return None
        found = directory / files[0] if files[0].lower().endswith(".gguf") else directory
    elif (directory / MANIFEST_NAME).exists():
        return directory
    elif not record and (directory / WRITTEN_FILE).exists():
        return None  # it has not been committed
    elif record and (origin is None or origin.repository != name.repository or name.revision or not name.tag):
        return None  # another model has replaced it
    elif (chosen := model_in(directory, name.tag, name.repository)) is None:
        return None
    else:
        found = chosen
    return as_directory(directory, found)


def download_dir(directory: Path) -> Path:
    """Return where to download a model: its directory, or the staging directory if a complete model is there."""
    finish_commit(directory)
    if is_unfinished(directory):
        return directory
    (directory / STAGING).mkdir(exist_ok=True)
    return directory / STAGING


def file_state(path: Path) -> list[int]:
    """Return the size in bytes and the modification time in ns of a file or link, or nothing if it does not exist."""
    with suppress(FileNotFoundError):
        return [path.lstat().st_size, path.lstat().st_mtime_ns]
    return []


def finish_commit(directory: Path) -> None:
    """Carry out a journaled commit, if there is one. Safe to repeat.

    A file that the user has changed after the commit was interrupted is kept, with ``.kept`` added to its name.

    Raises:
        CheckpointError: The directory cannot be written.
    """
    staging = directory / STAGING
    try:
        journal = parse_json((staging / JOURNAL_FILE).read_bytes(), Journal)
    except (OSError, msgspec.MsgspecError):
        return
    if not are_plain([*journal.moved, *journal.deleted, *journal.replaced]):
        return
    try:
        for file, state in journal.replaced.items():
            is_pending = file in journal.deleted or (staging / file).exists()
            if is_pending and file_state(directory / file) not in (state, []):
                kept = next(one for at in count(1) if not file_state(one := directory / (file + at * ".kept")))
                system.replace(directory / file, kept)
                logger.warning("%s was changed during an update, and is now %s", directory / file, kept.name)
        for file in journal.deleted:
            system.remove(directory / file)
        for file in journal.moved:
            with suppress(FileNotFoundError):  # moved before the interruption
                system.replace(staging / file, directory / file)
        system.sync_directory(directory)
        (staging / JOURNAL_FILE).unlink(missing_ok=True)
    except OSError as error:
        raise CheckpointError(f"cannot finish the update of {directory}: {error.strerror}") from error
    shutil.rmtree(staging, ignore_errors=True)


def small_files_stamp(path: Path | None) -> list[tuple[str, int, int]]:
    """Return a value that changes with a model's configuration and tokenizer. Empty if there are none. Blocks."""
    try:
        stats = [] if path is None else [(file.name, file.stat()) for file in other_files(path)]
    except OSError:
        return []
    return [(name, stat.st_size, stat.st_mtime_ns) for name, stat in stats]


def other_files(path: Path) -> list[Path]:
    """List the files besides the weights that determine a model's answers, such as its tokenizer and chat template."""
    patterns = "*.json", "*.jinja", "*.txt", "*.model", "*mmproj*.gguf", "additional_chat_templates/*", "[0-9]_*/*"
    found = path.parent.glob("*mmproj*.gguf") if path.is_file() else (one for p in patterns for one in path.glob(p))
    return sorted(file for file in found if file.is_file() and not file.name.startswith("."))
