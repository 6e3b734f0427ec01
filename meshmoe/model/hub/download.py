"""Getting a whole checkpoint from a hub.

The configuration comes first, so that a model which cannot be served is refused before gigabytes are read. Of the rest
only what a node uses is fetched: configuration, tokenizer, and the safetensors files that the index names;
repositories often hold the same weights again in other formats. What was begun is resumed: unfinished files stay
beside the finished ones, under names with the digest of their content, and the missing range is asked for. A finished
file is known by its digest, too: another revision, or another owner's model of the same name, has files of equal sizes.
"""

from __future__ import annotations

import hashlib
import io
import json
import re
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from huggingface_hub import HfApi

from meshmoe.core.errors import CheckpointError
from meshmoe.core.units import format_size
from meshmoe.model.architecture import Architecture
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.config_file import load_config
from meshmoe.model.formats.tensors import INDEX_FILE, SINGLE_FILE
from meshmoe.model.gguf.files import NO_MODEL, gguf_name
from meshmoe.model.hub.client import RangeReader, translate_errors, use_patient_client
from meshmoe.model.store.unit_names import MODEL_FILES, ORIGIN_FILE, PROCESSOR_FILES
from meshmoe.model.tokenizer import load_tokenizer
from meshmoe.native.packed_files import free_disk_space

Progress = Callable[[str, int, int], None]
"""Told what is being done, bytes done, and bytes in all; on any thread."""

SPARE_BYTES = 256 << 20
"""Left free on the disk, so that fetching a model does not stop the box."""

HEAD_BYTES = 32 << 20
"""Bytes of each GGUF file that are read first: more than any header has, most of which is the vocabulary."""

ASKED_MAX = 8
"""Questions for sizes at once."""

_SMALL_FILES = MODEL_FILES.union(PROCESSOR_FILES)

USUAL = ("Q4_K_M", "MXFP4", "Q4_0")
"""GGUF models taken where nobody says which, as others do."""


@dataclass(frozen=True)
class HubFile:
    """A file to fetch.

    Attributes:
        name: In the repository.
        size_bytes: As the hub's list says, which may leave it out; `look_up` then asks for it.
        digest: SHA-256 of a large one, git's SHA-1 of a small one, in hex digits; empty where a hub tells none.
    """

    name: str
    size_bytes: int
    digest: str

    @property
    def local(self) -> str:
        """Its name on this box: without directories."""
        return self.name.rsplit("/", 1)[-1]


@dataclass(frozen=True)
class HubModel:
    """The files of a repository that are to be fetched.

    Attributes:
        name: ``owner/name``, the present one where it was renamed.
        commit: Its revision, fixed once, so that all files are of the same.
        files: Without ``config.json``, which is there already.
        skipped_bytes: What the repository holds beside them.
        tag: Which of several GGUF models was asked for.
    """

    name: str
    commit: str
    files: tuple[HubFile, ...]
    skipped_bytes: int
    tag: str = ""

    @property
    def origin(self) -> str:
        """The name that always means the same files: ``owner/name[:tag]@commit``."""
        return f"{self.name}{self.tag and f':{self.tag}'}@{self.commit}"

    @property
    def size_bytes(self) -> int:
        """Size of all files together."""
        return sum(file.size_bytes for file in self.files)

    @property
    def is_gguf(self) -> bool:
        """Whether it has its configuration and tokenizer within its weights."""
        return self.files[0].name.endswith(".gguf")


def look_up(name: str, revision: str | None, directory: Path) -> HubModel:
    """Fetch the configuration, and find out what else is needed.

    Args:
        name: ``owner/name`` on the hub; with ``:TAG`` one of several GGUF models.
        revision: Branch, tag or commit; None for the main branch.
        directory: Where the checkpoint is to be.

    Raises:
        CheckpointError: There is no such model, or it is not one that can be served; the message says why.
    """
    use_patient_client(threading.Event())
    name, _, tag = name.partition(":")
    with translate_errors(name):
        info = HfApi().model_info(name, revision=revision, files_metadata=True)
        name, commit = str(info.id), str(info.sha)
        files = {
            file.rfilename: HubFile(
                file.rfilename, file.size or 0, str(file.lfs.sha256 if file.lfs is not None else file.blob_id or "")
            )
            for file in info.siblings or ()
        }
        reader = RangeReader(name, commit)
        if tag or not {INDEX_FILE, SINGLE_FILE} & files.keys():
            return replace(_chosen(reader, files, choose_gguf(name, files, tag)), tag=tag)
        if "config.json" not in files:
            raise CheckpointError(f"{name} has no config.json: it is not a checkpoint in Hugging Face's layout")
        fetch_one(reader, files["config.json"], directory)
        Architecture(load_config(directory), name)  # refuses what could not be served
        weights = _weight_files(name, reader, files, directory)
        small = [file for file in files if file in _SMALL_FILES and file != "config.json"]
        return _chosen(reader, files, small + weights)


def _chosen(reader: RangeReader, files: dict[str, HubFile], wanted: Sequence[str]) -> HubModel:
    """The files to fetch, with their sizes, which some hubs leave out of their lists."""

    def sized(name: str) -> HubFile:
        file = files[name]
        return file if file.size_bytes else replace(file, size_bytes=reader.size_bytes(name))

    with ThreadPoolExecutor(ASKED_MAX) as pool:
        chosen = tuple(pool.map(sized, wanted))
    skipped_bytes = sum(file.size_bytes for name, file in files.items() if name not in {*wanted, "config.json"})
    return HubModel(reader.name, reader.commit, chosen, skipped_bytes)


def fetch(model: HubModel, directory: Path, progress: Progress) -> Checkpoint:
    """Fetch what is missing.

    Raises:
        CheckpointError: The disk is too small, the hub cannot be reached, or what came is not a checkpoint.
    """
    with translate_errors(model.name):
        _forget_other_revision(model, directory)
        missing = _missing(model, directory, progress)
        begun = {
            path: path.stat().st_size for file in missing if (path := _part(file, directory, model.commit)).exists()
        }
        missing_bytes = sum(file.size_bytes for file in missing) - sum(begun.values())
        require_disk_space(model.name, directory, missing_bytes)
        reader = RangeReader(model.name, model.commit)
        with summed("fetching", model.size_bytes, progress) as advance:
            advance(model.size_bytes - missing_bytes)
            small = [file for file in missing if file.name in _SMALL_FILES]
            for file in small:
                fetch_one(reader, file, directory, advance)
            if len(small) < len(missing):
                _require_usable(model, reader, directory, advance)
            for file in missing:
                if file not in small:
                    fetch_one(reader, file, directory, advance)
    for path in directory.glob(".*.part"):  # of revisions that nobody has finished
        path.unlink()
    return Checkpoint.open(directory)


def _missing(model: HubModel, directory: Path, progress: Progress) -> list[HubFile]:
    """The files that are not finished. Large ones take seconds to look at."""
    missing = []
    here_bytes = sum(path.stat().st_size for file in model.files if (path := directory / file.local).is_file())
    with summed("checking what is there", here_bytes, progress) as advance:
        for file in model.files:
            if _is_there(file, directory):
                advance(file.size_bytes)
            else:
                missing.append(file)
    return missing


def _forget_other_revision(model: HubModel, directory: Path) -> None:
    """Where a hub tells no digests, files of another revision would look finished: begin again."""
    note = directory / ORIGIN_FILE
    if note.is_file() and not note.read_text("utf-8", "replace").endswith(f"@{model.commit}"):
        for file in model.files:
            if not file.digest:
                (directory / file.local).unlink(missing_ok=True)
    note.write_text(model.origin, "utf-8")


@contextmanager
def summed(what: str, total_bytes: int, progress: Progress) -> Iterator[Callable[[int], None]]:
    """Adds up what is told on any thread."""
    lock, done_bytes = threading.Lock(), 0

    def advance(more_bytes: int) -> None:
        nonlocal done_bytes
        with lock:
            done_bytes += more_bytes
            progress(what, done_bytes, total_bytes)

    yield advance


def _require_usable(model: HubModel, reader: RangeReader, directory: Path, advance: Callable[[int], None]) -> None:
    """Refuse a model for what the small files lack, or the headers of large ones tell."""
    if not model.is_gguf:
        load_tokenizer(directory)
        return
    heads = []
    for file in model.files:
        head = directory / file.local
        if not head.is_file():
            head = _part(file, directory, reader.commit)
            with head.open("ab") as out:
                reader.append_to(out, file.name, advance, HEAD_BYTES)
        heads.append((head, file.local, file.size_bytes))
    check_heads(heads, directory)


def _weight_files(name: str, reader: RangeReader, files: dict[str, HubFile], directory: Path) -> list[str]:
    if INDEX_FILE in files:
        fetch_one(reader, files[INDEX_FILE], directory)
        try:
            named: dict[str, Any] = json.loads((directory / INDEX_FILE).read_text(encoding="utf-8"))["weight_map"]
            shards = sorted(set(map(str, named.values())))
        except (ValueError, KeyError, AttributeError):
            raise CheckpointError(f"{name}: {INDEX_FILE} is not an index of weights") from None
    else:
        return [SINGLE_FILE]
    missing = [shard for shard in shards if shard not in files or "/" in shard or not shard.endswith(".safetensors")]
    if missing:
        raise CheckpointError(f"{name}: its index names {missing[0]!r}, which is not there")
    return [INDEX_FILE, *shards]


def fetch_one(
    reader: RangeReader, file: HubFile, directory: Path, advance: Callable[[int], None] = lambda _: None
) -> None:
    """Fetch one file, going on where an earlier process ended; it gets its name when its content is certain.

    ``advance`` is told of what comes, not of what was there.
    """
    part = _part(file, directory, reader.commit)
    with _Growing(part) as out:
        reader.append_to(out, file.name, advance)
        out.seek(0)
        digest = out.sha256.hexdigest() if len(file.digest) == 64 else file.digest and _digest(out, file)
        if digest != file.digest:
            part.unlink()
            raise CheckpointError(
                f"{reader.name}: {file.name} arrived damaged and was deleted: the same command fetches it again"
            )
    part.replace(directory / file.local)


class _Growing(io.FileIO):
    """A file that is appended to, and digested meanwhile: a large one would have to be read from the disk again."""

    def __init__(self, path: Path) -> None:
        super().__init__(path, "a+")
        self.seek(0)
        self.sha256 = hashlib.file_digest(self, "sha256")

    def write(self, data: Any) -> int:
        """Append; a full disk takes a part of ``data``, and refuses the next piece."""
        written = super().write(data)
        self.sha256.update(memoryview(data)[:written])
        return written

    def truncate(self, size: int | None = None) -> int:
        """Begin again from the start: nobody asks for anything else."""
        self.sha256 = hashlib.sha256()
        return super().truncate(size)


def _part(file: HubFile, directory: Path, commit: str) -> Path:
    """Where a file grows. Another revision has another name, so that two never mix."""
    return directory / f".{file.local}.{hashlib.sha256((file.digest or commit).encode()).hexdigest()[:16]}.part"


def _is_there(file: HubFile, directory: Path) -> bool:
    """Whether a file is finished, and of this revision."""
    path = directory / file.local
    if not path.is_file() or path.stat().st_size != file.size_bytes:
        return False
    with path.open("rb") as whole:
        return not file.digest or _digest(whole, file) == file.digest


def _digest(whole: io.BufferedReader | io.FileIO, file: HubFile) -> str:
    """The digest of a file in the hub's way."""
    if len(file.digest) == 64:
        return hashlib.file_digest(whole, "sha256").hexdigest()
    head = f"blob {file.size_bytes}\0".encode()  # git's name of a file
    return hashlib.sha1(head + whole.read(), usedforsecurity=False).hexdigest()


def require_disk_space(name: str, directory: Path, needed_bytes: int, instead: str = "") -> None:
    """Make sure that a disk has room for what is fetched.

    Raises:
        CheckpointError: It has not; ``instead`` says what else helps.
    """
    free_bytes = free_disk_space(directory, needed_bytes + SPARE_BYTES)
    if needed_bytes + SPARE_BYTES > free_bytes:
        raise CheckpointError(
            f"{name} needs {format_size(max(0, needed_bytes))} more, the disk of {directory} has "
            f"{format_size(free_bytes)} free: make room, or fetch it with `meshmoe model fetch --to` another place"
            f"{instead}"
        )


def choose_gguf(repository: str, files: Iterable[str], tag: str) -> list[str]:
    """The files of one model, in the order of its parts.

    Args:
        repository: For messages.
        files: Of the repository.
        tag: How the model's name ends, such as ``Q4_K_M``; empty for the usual one.

    Raises:
        CheckpointError: There is none, or several; they are named.
    """
    models: dict[str, list[str]] = {}
    for file in sorted(files):
        if file.endswith(".gguf") and not NO_MODEL.search(file):
            models.setdefault(gguf_name(Path(file)), []).append(file)
    for wanted in (tag,) if tag else USUAL:
        found = [name for name in models if re.search(rf"(^|[-._]){re.escape(wanted)}$", name, re.IGNORECASE)]
        if found:
            return models[min(found, key=len)]
    if len(models) == 1 and not tag:
        return next(iter(models.values()))
    if not models:
        raise CheckpointError(f"{repository} has no weights in safetensors or GGUF: other formats are not read")
    tags = ", ".join(sorted({re.split(r"[-.]", name)[-1] for name in models}))
    raise CheckpointError(f"{repository} has several models: say which one, like {repository}:TAG with a TAG of {tags}")


def check_heads(heads: Sequence[tuple[Path, str, int]], directory: Path) -> None:
    """Refuse a model by what its files begin with.

    Args:
        heads: For each file its beginning, its name, and its whole size.
        directory: For files that only look whole.

    Raises:
        CheckpointError: It could not be served.
    """
    with tempfile.TemporaryDirectory(dir=directory, prefix=".heads-") as made:
        for begun, name, size_bytes in heads:
            with begun.open("rb") as file, (Path(made) / name).open("wb") as out:
                out.write(file.read(HEAD_BYTES))
                out.truncate(size_bytes)
        try:
            Checkpoint.open(Path(made))
        except CheckpointError as error:
            raise CheckpointError(str(error).replace(f"{made}/", "")) from None
