"""Opens a model on a hub by its headers, so that parts of it can be read."""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection
from dataclasses import dataclass
from pathlib import Path

from meshmoe.core.ids import ExpertId
from meshmoe.encoders.embedding_files.directory import check_settings
from meshmoe.encoders.embedding_files.files import EncoderSummary, summarize_encoder
from meshmoe.library.hub.client import RangeReader, translate_errors, use_patient_client
from meshmoe.library.hub.download import (
    fetch_one,
)
from meshmoe.library.hub.remote import HubModel, hiding_path, open_remote, write_heads
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.kinds import kind_of_directory, require_generator
from meshmoe.model.layout import Layout


@dataclass(frozen=True)
class WantedParts:
    """A partial download whose headers have been read.

    Attributes:
        remote: The model on the hub.
        wanted: The experts to download.
        work: The directory for headers and the journal.
        stop: Setting it ends all reading from the hub.
    """

    remote: Checkpoint
    wanted: frozenset[ExpertId]
    work: Path
    stop: threading.Event


def work_dir(directory: Path, commit: str) -> Path:
    """Return the directory for headers and the journal of a download into ``directory``."""
    return directory / f".hub-{commit[:16]}"


def fetch_headers(model: HubModel, work: Path, choose: Callable[[Layout], Collection[ExpertId]]) -> WantedParts:
    """Download a model's small files and the headers of its weight files.

    `look_up` must have put ``config.json`` and the index into ``work``, which is the model's `work_dir`. A file
    that is in the model's stock is read there instead of on the hub, now and later.

    Raises:
        CheckpointError: It is not a usable checkpoint, or the hub cannot be reached.
    """
    require_generator(kind_of_directory(work), model.name)
    stop = threading.Event()
    with translate_errors(model.name):
        remote = open_remote(model, _fetch_small_files(model, work, stop), work)
    return WantedParts(remote, frozenset(choose(remote.layout)), work, stop)


def fetch_encoder_summary(model: HubModel, work: Path) -> EncoderSummary | None:
    """Describe an embedding or reranking model without its weights. Returns None for a model that generates text.

    ``work`` is as for `fetch_headers`, which can use the headers that are left there.

    Raises:
        CheckpointError: It is not supported, or the hub cannot be reached.
    """
    if not model.is_gguf:
        kind = kind_of_directory(work)
        if kind == "generate":
            return None
        # Pickled weights have no header, so only the configuration is read.
        return EncoderSummary(kind, check_settings(work, model.name).model_type, model.size_bytes)
    with translate_errors(model.name), hiding_path(work, model.name):
        write_heads(model, work, _fetch_small_files(model, work, threading.Event()).read_into)
        return summarize_encoder(model.path_in(work))


def _fetch_small_files(model: HubModel, work: Path, stop: threading.Event) -> RangeReader:
    """Download the files that have no weights, and return a reader of the others."""
    use_patient_client(stop)
    reader = model.reader(stop)
    for file in model.files:
        path = work / file.local
        if model.is_gguf or file.name.endswith(".safetensors"):
            if (copy := model.stock.find(file.local, file.size_bytes, file.digest)) is not None:
                reader.copies[file.name] = copy
        elif not (path.is_file() or model.stock.supply(path, file.size_bytes, file.digest)):
            fetch_one(reader, file, work)
    return reader
