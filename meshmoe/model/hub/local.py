"""Downloaded models on disk: whether one is complete, which files a name stands for, and how an update is committed.

A directory that already holds a complete model is updated through `STAGING`, so the old revision can be served until
the new one is complete. The switch is journaled: if a process dies in the middle, the next one to look finishes it.
This module does not import torch.
"""

from __future__ import annotations

import filecmp
import json
import logging
import shutil
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from meshmoe.core.errors import CheckpointError
from meshmoe.core.files import decode_text, gguf_files, sync_directory, write_whole
from meshmoe.core.system import system
from meshmoe.model.hub.names import (
    INDEX_FILE,
    NO_MODEL,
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
from meshmoe.model.store.unit_names import MANIFEST_NAME, MODEL_FILES, ORIGIN_FILE, PROCESSOR_FILES

logger = logging.getLogger(__name__)

STAGING = ".update"
"""The subdirectory into which a new revision is downloaded."""

RECORD_FILE = ".fetched"
"""Lists the files that were downloaded for each name, since several GGUF models may share a directory."""

FOUND_FILE = ".found"
"""Lists the files that were in the directory before their model was downloaded. They are the user's own."""

_JOURNAL_FILE = ".commit"
_TOKENIZER_FILES = ("tokenizer.json", "tokenizer.model", "vocab.json", "vocab.txt", "spiece.model", "tiktoken.model")


class _Index(msgspec.Struct):
    weight_map: dict[str, str]


class _Journal(msgspec.Struct):
    """The files to move out of the staging directory, and the files to delete."""

    moved: list[str]
    deleted: list[str]


def read_index(path: Path) -> dict[str, str]:
    """Read a safetensors index. Returns the shard of each tensor.

    Raises:
        CheckpointError: The index is invalid.
    """
    try:
        text = path.read_bytes()
        weight_map = msgspec.convert(json.loads(text), _Index).weight_map
        if not weight_map or any(Path(name).name != name for name in set(weight_map.values())):
            raise ValueError("weight_map must map tensors to plain file names")
    except (OSError, ValueError) as error:
        raise CheckpointError(f"{path} is not a valid index ({error}); download it again") from error
    return weight_map


def configured_weights(directory: Path) -> str:
    """Return the weight file or index that a directory's config.json names in ``transformers_weights``, or nothing."""
    try:
        name = json.loads(decode_text((directory / "config.json").read_bytes()))["transformers_weights"]
    except (OSError, ValueError, KeyError, TypeError, RecursionError):  # loading the configuration reports its damage
        return ""
    is_weights = isinstance(name, str) and (name.endswith(".safetensors") or is_index(name))
    return name if is_weights and _are_plain([name]) else ""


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
    files = {path.name for path in directory.glob("*") if path.is_file()}
    entry = entry_in(directory)
    return choose_safetensors(str(directory), files, indexed_shards(directory, entry), entry)


def has_safetensors(directory: Path) -> bool:
    """Return whether a directory is a safetensors checkpoint, complete or not."""
    return bool(entry_in(directory)) or any(directory.glob("model-*-of-*.safetensors"))


def has_pickle(directory: Path) -> bool:
    """Return whether a directory holds a sentence-transformers model whose only weights are ``pytorch_model.bin``."""
    return is_pickled({path.name for path in directory.glob("*")})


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
            f"{SINGLE_FILE}, or run `meshmoe model fetch` again"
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
    names = {path.name for path in directory.glob("*") if path.suffix.lower() == ".gguf" and path.is_file()}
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


def _model_in(directory: Path, tag: str, where: str) -> Path | None:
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
    files = [path.relative_to(directory) for path in directory.rglob("*") if path.is_file()]
    visible = [path.as_posix() for path in files if not any(part.startswith(".") for part in path.parts)]
    return directory / choose_gguf(where, visible, tag)[0]


def cached_model(folder: Path, name: HubName) -> Path | None:
    """Find a complete model in a repository's folder of the hub's cache. Returns and raises as `_model_in`."""
    for snapshot in snapshots(folder, name.revision):
        found = _model_in(snapshot, name.tag, name.repository)
        if found is not None and (found.is_file() or any((found / file).is_file() for file in _TOKENIZER_FILES)):
            return found if name.tag else _as_directory(snapshot, found)
    return None


def _as_directory(directory: Path, model: Path) -> Path:
    """Return the directory instead of a GGUF file if that is its only model. A model is listed under this name."""
    if model == directory or model.parent != directory:
        return model
    others = {path.name for path in gguf_files(directory) if not NO_MODEL.search(path.name)} - {*shards_of(model.name)}
    return model if others or has_safetensors(directory) or (directory / MANIFEST_NAME).exists() else directory


def snapshots(folder: Path, revision: str = "") -> list[Path]:
    """Return the cached snapshots of a revision. Without a revision, return all: the main branch, then the newest."""
    found = [path for path in folder.glob("snapshots/*") if path.is_dir()]
    commit = revision
    with suppress(OSError, ValueError):
        commit = (folder / "refs" / (revision or "main")).read_text("utf-8-sig").strip()
    if revision:
        return [path for path in found if len(commit) >= 7 and path.name.startswith(commit)]
    return sorted(found, key=lambda path: (path.name != commit, -path.stat().st_mtime))


def snapshot_of(file: Path) -> Path | None:
    """Return the snapshot of the hub's cache that a file is in, or None for a file elsewhere."""
    return next((folder for folder in file.absolute().parents if folder.match("models--*/snapshots/*")), None)


def origin_of(directory: Path) -> HubName | None:
    """Return the model that was last downloaded into a directory, with its commit as the revision."""
    with suppress(OSError, ValueError, CheckpointError):
        return parse_hub_name((directory / ORIGIN_FILE).read_text("utf-8"))
    return None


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
        record = msgspec.json.decode((directory / RECORD_FILE).read_bytes(), type=dict[str, list[str]])
        return {name: files for name, files in record.items() if files and _are_plain(files)}
    return {}


def files_found(directory: Path) -> set[str]:
    """Return the names in a directory's `FOUND_FILE`."""
    try:
        return set((directory / FOUND_FILE).read_text("utf-8", "replace").splitlines())
    except FileNotFoundError:
        return set()


def note_found(directory: Path, model: HubName, names: Iterable[str]) -> None:
    """Before a download, record which of the model's files are in the directory without having been downloaded."""
    record = read_record(directory)
    origin = origin_of(directory)
    if not record and origin is not None and origin.repository == model.repository and origin.tag in ("", model.tag):
        return  # an interrupted download of this model, or one by the first release, which kept no record
    downloaded = {file for files in record.values() for file in files}
    if found := {name for name in names if name not in downloaded and (directory / name).exists()}:
        write_whole(directory / FOUND_FILE, "\n".join(sorted(found | files_found(directory))).encode())


def require_replaceable(directory: Path, work: Path, outdated: Collection[str]) -> None:
    """Refuse a download that would replace or delete a file that was in the directory before it.

    ``outdated`` names the files that the download replaces or deletes, besides those already staged in ``work``.

    Raises:
        CheckpointError: One of these is the user's own.
    """
    for name in sorted(files_found(directory)):
        own = directory / name
        if not own.is_file():
            continue
        is_restaged = (work / name).is_file() and not filecmp.cmp(own, work / name, shallow=False)
        if name in outdated or is_restaged:
            raise CheckpointError(
                f"{own} is not meshmoe's download and differs from the hub's file: move it away, or choose another "
                "directory with --to"
            )


def _are_plain(names: Iterable[str]) -> bool:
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
    elif record and (origin is None or origin.repository != name.repository or name.revision or not name.tag):
        return None  # another model has replaced it
    elif (chosen := _model_in(directory, name.tag, name.repository)) is None:
        return None
    else:
        found = chosen
    return _as_directory(directory, found)


def download_dir(directory: Path) -> Path:
    """Return where to download a model: its directory, or the staging directory if a complete model is there."""
    finish_commit(directory)
    if is_unfinished(directory):
        return directory
    (directory / STAGING).mkdir(exist_ok=True)
    for link in filter(system.is_linked_file, (directory / STAGING).iterdir()):  # files that an earlier attempt reused
        system.remove(link)
    return directory / STAGING


def stale_files(directory: Path, name: str, files: Collection[str], *, is_gguf: bool) -> list[str]:
    """Return the files of an earlier download that must go when a new revision is committed.

    ``files`` and ``is_gguf`` describe the new revision. The user's own files in ``directory`` are never listed.

    Raises:
        CheckpointError: Files that were not downloaded by meshmoe would be loaded as part of the model. In an update,
            a small file such as the user's own chat template only causes a warning.
    """
    record = read_record(directory)
    origin = origin_of(directory)
    present = {path.name for path in directory.glob("*") if path.is_file()}
    weights = {INDEX_FILE, SINGLE_FILE, *(path.name for path in directory.glob("model-*-of-*.safetensors"))} & present
    earlier = set(record.get(name, ()))
    is_update = origin is not None and (name in record or str(HubName(origin.repository, origin.tag)) == name)
    if is_update and not record:
        # Without a record, a second format may be the user's own conversion of the download, or its source.
        models = gguf_models({file for file in present if file.endswith(".gguf") and not NO_MODEL.search(file)})
        if not weights and len(models) == 1:
            earlier = set(*models.values())
        elif not is_gguf or not (models or ":" in name):
            earlier = weights
    earlier -= {file for other, theirs in record.items() if other != name for file in theirs}
    if not is_gguf:
        loaded = (weights | present & {*MODEL_FILES, *PROCESSOR_FILES}) - set(files)
        earlier |= loaded & {file for theirs in record.values() for file in theirs}
        for file in sorted(loaded - earlier):
            problem = f"{directory} has {file}, which is not part of {name} but would be loaded with it"
            if file in weights or not is_update:
                raise CheckpointError(f"{problem}: remove the file, or choose another directory with --to")
            logger.warning("%s: remove the file unless you added it", problem)
    return sorted((earlier & present) - set(files))


def commit(directory: Path, name: str, files: list[str], origin: str, stale: list[str]) -> None:
    """Make a downloaded revision the current one, by moving the staged files into place and deleting stale ones.

    Args:
        directory: Where the model is stored.
        name: The model's name, for the record.
        files: The files of the revision, with the first GGUF file first. Each is either staged or in place already.
        origin: ``owner/name[:tag]@commit``.
        stale: The result of `stale_files`.
    """
    staging = directory / STAGING
    moved = [file for file in files if (staging / file).is_file() and not system.is_linked_file(staging / file)]
    changed = {*moved, *stale}
    record = {
        other: theirs
        for other, theirs in read_record(directory).items()
        if not any(file in changed and not is_optional(file) for file in theirs)
    }
    write_whole(staging / RECORD_FILE, msgspec.json.encode(record | {name: files}))
    write_whole(staging / ORIGIN_FILE, origin.encode())
    write_whole(staging / _JOURNAL_FILE, msgspec.json.encode(_Journal([*moved, RECORD_FILE, ORIGIN_FILE], stale)))
    finish_commit(directory)


def finish_commit(directory: Path) -> None:
    """Carry out a journaled commit, if there is one. Safe to repeat.

    Raises:
        CheckpointError: The directory cannot be written.
    """
    staging = directory / STAGING
    try:
        journal = msgspec.json.decode((staging / _JOURNAL_FILE).read_bytes(), type=_Journal)
    except (OSError, msgspec.MsgspecError):
        return
    if not _are_plain([*journal.moved, *journal.deleted]):
        return
    try:
        for file in journal.deleted:
            system.remove(directory / file)
        for file in journal.moved:
            with suppress(FileNotFoundError):  # moved before the interruption
                system.replace(staging / file, directory / file)
        sync_directory(directory)
        (staging / _JOURNAL_FILE).unlink(missing_ok=True)
    except OSError as error:
        raise CheckpointError(f"cannot finish the update of {directory}: {error.strerror}") from error
    shutil.rmtree(staging, ignore_errors=True)
