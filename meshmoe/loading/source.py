"""Opens a model's weights on this node's disk: a checkpoint, or a store that has been filled from peers."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import trio

from meshmoe.chat.defaults import Modelfile
from meshmoe.core.errors import CheckpointError
from meshmoe.core.files import lock_directory, model_path
from meshmoe.core.ids import ExpertId
from meshmoe.core.process.start_phases import start_phase
from meshmoe.core.units import format_size
from meshmoe.encoders.vision.mmproj import mmproj_digest
from meshmoe.engine.backends.native.families import FAMILIES
from meshmoe.engine.backends.native.weights import require_ram
from meshmoe.library.hub_cache import cached_repository
from meshmoe.library.needs import needs_of
from meshmoe.library.places import file_digests_of, full_name_of, modelfile_named
from meshmoe.library.removal import mark_in_use
from meshmoe.loading.closing import close_weights, closed_on_error
from meshmoe.memory.division import expert_memory_bytes
from meshmoe.memory.needs import ModelNeeds
from meshmoe.mesh.switching.records import NAME_CHARS_MAX, FileDigests
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.files.local import is_store, origin_of, read_record
from meshmoe.model.store.encoder_unit import ENCODER, expected_digest
from meshmoe.model.store.forms import may_write_files
from meshmoe.model.store.manifest import Manifest
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.source import WeightSource
from meshmoe.model.store.unit_names import MANIFEST_NAME, UnitName
from meshmoe.state.offers import idle_offer
from meshmoe.state.paths import model_name, name_of_store, store_for
from meshmoe.state.settings import NodeSettings

logger = logging.getLogger(__name__)

type Progress = Callable[[str, int, int], None]
"""Receives the current activity, the bytes done and the total bytes."""


@dataclass(frozen=True, slots=True)
class ModelSource:
    """A model's weights and their description.

    Attributes:
        source: Reads the weights.
        manifest: The model's manifest.
        name: The name under which the API lists the model.
        whole: Whether the whole model is on this node's disk.
        origin: The model's name on a hub, as in `Welcome`.
        encoder_digest: The digest of the model's vision encoder in hex, or empty. For GGUF, that of its mmproj file.
        mesh_encoder_digest: The one that the mesh has reported, or empty.
        path: The path that a user gave for the model; None if its weights came from peers.
        hub_name: Its name on a hub without a commit, where ``origin`` is empty because nothing may be downloaded.
        share: After a switch, the experts that this node has prepared to hold, unless it can hold all of them.
        planned: After a sleep or another model's turn, the experts that this node held before it.
        ollama_name: The name in Ollama's store whose Modelfile is part of it; empty if there is none.
        places: Its `model_path`, and that with all links resolved. They are found once, because a drive may stall.
        files: The publisher's digests of its files, if it was downloaded.
        is_provisional: Whether ``manifest`` is `Checkpoint.provisional_manifest`, under which nothing may be stored.
    """

    source: WeightSource
    manifest: Manifest
    name: str
    whole: bool
    origin: str = ""
    encoder_digest: str = ""
    mesh_encoder_digest: str = ""
    path: Path | None = None
    hub_name: str = ""
    share: tuple[ExpertId, ...] = ()
    planned: tuple[ExpertId, ...] = ()
    ollama_name: str = ""
    places: tuple[Path, Path] = (Path(), Path())
    is_provisional: bool = False
    files: FileDigests = field(default_factory=FileDigests)

    @property
    def store(self) -> PartialStore | None:
        """The source if it has been received from peers or as a partial download, and can receive more."""
        return self.source if isinstance(self.source, PartialStore) else None

    def has_encoder(self, digest: str | None) -> bool:
        """Return whether its vision encoder and image settings are the mesh's. ``digest`` is None if that is unknown.

        The model's digest covers neither, although they decide the answers about images. Any GGUF copy will do,
        because peers could not supply a better encoder for it.
        """
        return digest in (None, self.encoder_digest) or self.source.layout.gguf is not None

    @property
    def announced_encoder_digest(self) -> str | None:
        """The digest of the mesh's vision encoder, as this node passes it on. None if it knows of none."""
        return self.mesh_encoder_digest or self.encoder_digest or None


async def _read_headers(directory: Path, cache_dir: Path) -> Checkpoint:
    return await trio.to_thread.run_sync(partial(Checkpoint.open, directory, cache_dir=cache_dir))


async def open_checkpoint(
    directory: Path,
    cache_dir: Path,
    progress: Progress,
    settings: NodeSettings | None = None,
    *,
    checkpoint: Checkpoint | None = None,
    is_provisional: bool = False,
) -> ModelSource:
    """Open a checkpoint and compute its digests, or load them from the cache.

    With a node's ``settings``, its memory is checked first, because hashing a large model takes many minutes.
    ``checkpoint`` is the directory's, if the caller has read its headers already. See `ModelSource` for the last.

    Raises:
        CapacityError: The trunk can neither be mapped nor fit in this machine's memory.
        CheckpointError: It is not usable. The message gives the reason.
    """
    with start_phase("headers"):
        if checkpoint is None:
            checkpoint = await _read_headers(directory, cache_dir)
    if settings is not None:
        await trio.to_thread.run_sync(_check_memory, settings, checkpoint)
    await trio.to_thread.run_sync(mark_in_use, directory, checkpoint)
    total_bytes = checkpoint.trunk_bytes + sum(checkpoint.expert_bytes(e) for e in checkpoint.experts())

    def report(done_bytes: int) -> None:
        progress("computing the model's digest", done_bytes, total_bytes)

    with closed_on_error(checkpoint), start_phase("digest"):
        hashing = partial(checkpoint.manifest, report, cache_dir=cache_dir)
        manifest = await trio.to_thread.run_sync(checkpoint.provisional_manifest if is_provisional else hashing)

    def describe() -> ModelSource:
        encoder_digest = b""
        if not is_provisional:  # Only a mesh compares it, and computing it reads the whole encoder.
            encoder_digest = checkpoint.encoder_digest(cache_dir=cache_dir) or mmproj_digest(checkpoint, cache_dir)
        return ModelSource(
            checkpoint,
            manifest,
            model_name(directory),
            whole=True,
            origin=_origin_of(directory),
            encoder_digest=encoder_digest.hex(),
            files=file_digests_of(directory),
            path=directory,
            hub_name=cached_repository(Path(checkpoint.origin)),
            places=_places_of(Path(checkpoint.origin)),
            is_provisional=is_provisional,
        )

    with closed_on_error(checkpoint):
        return await trio.to_thread.run_sync(describe)


def _origin_of(path: Path) -> str:
    """Return the name and commit of a downloaded checkpoint or GGUF file, unless its directory has other models too."""
    if path.is_file() and [path.name in files for files in read_record(path.parent).values()] != [True]:
        return ""
    return str(origin_of(path.parent if path.is_file() else path) or "")


def _places_of(path: Path) -> tuple[Path, Path]:
    return model_path(path), path.resolve()


def _check_memory(settings: NodeSettings, source: WeightSource) -> None:
    """Refuse a trunk that can never fit, and log how much of the experts must go elsewhere."""
    needs = require_trunk(settings, source, has_files=may_write_files(settings.packed_copy, is_from_peers=False))
    memory_bytes = expert_memory_bytes(idle_offer(settings), needs)
    if settings.capacity is None and not settings.peers and memory_bytes < needs.compact_bytes:
        logger.warning(
            "this model's %ss need %s, and this machine's RAM has room for %s: the rest must go to a GPU or to other "
            "nodes, or be paged from disk",
            source.architecture.part,
            format_size(needs.compact_bytes),
            format_size(memory_bytes),
        )


def require_trunk(settings: NodeSettings, source: WeightSource, *, has_files: bool) -> ModelNeeds:
    """Return a model's needs, or raise `CapacityError` where loading its trunk would get the process killed."""
    needs = needs_of(source, settings.weights, settings.dtype)
    if not has_files or settings.decode == "generic" or source.family not in FAMILIES:
        require_ram(needs.trunk_bytes)
    return needs


async def open_model(
    directory: Path, cache_dir: Path, progress: Progress, settings: NodeSettings | None = None, *, asked: str = ""
) -> ModelSource:
    """Open the model that the user named: a complete checkpoint, or a store with part of one.

    ``asked`` is the user's name or path for it. In Ollama's store, several names share a file, each with its own
    Modelfile. That becomes part of the model, so that peers receive it. So does the Modelfile of the name that the file
    would be listed under. Without ``asked``, the weights are opened bare, as a mesh may have shared them.

    Raises:
        CapacityError: See `open_checkpoint`.
        CheckpointError: It is not usable. The message gives the reason.
    """
    name = await trio.to_thread.run_sync(full_name_of, directory)
    if await trio.to_thread.run_sync(is_store, directory):
        return _named(await _open_store(directory, cache_dir), name)
    modelfile = await trio.to_thread.run_sync(_modelfile_for, asked, directory) if asked else None
    if modelfile is None:
        return _named(await open_checkpoint(directory, cache_dir, progress, settings), name)
    opening = partial(Checkpoint.open, directory, cache_dir=cache_dir, modelfile=modelfile)
    checkpoint = await trio.to_thread.run_sync(opening)
    source = await open_checkpoint(directory, cache_dir, progress, settings, checkpoint=checkpoint)
    return replace(source, name=modelfile.name, ollama_name=modelfile.name)


def _named(source: ModelSource, full_name: str) -> ModelSource:
    return replace(source, name=full_name) if 0 < len(full_name) <= NAME_CHARS_MAX else source


def _modelfile_for(asked: str, weights: Path) -> Modelfile | None:
    return modelfile_named(asked, weights) or modelfile_named(model_name(weights), weights)


async def _open_store(directory: Path, cache_dir: Path) -> ModelSource:
    """Open a directory with the trunk and some experts, as earlier releases downloaded them.

    Raises:
        CheckpointError: It is damaged, incomplete, or in use by another process.
    """
    store = await trio.to_thread.run_sync(PartialStore.open, directory)
    store.closing.callback(lock_directory(directory, store))
    with closed_on_error(store):
        missing = store.missing()
        if missing:
            raise CheckpointError(
                f"{directory} lacks {missing[0]}: start without --model, and share it with `meshmoe model use NAME`"
            )
        await trio.to_thread.run_sync(store.verify_trunk, cache_dir)
        return await _stored_model(store, model_name(directory), directory)


async def _stored_model(store: PartialStore, name: str, path: Path | None = None) -> ModelSource:
    layout = await trio.to_thread.run_sync(lambda: store.layout)
    whole = len(store.stored_experts()) == len(layout.experts())
    encoder = await trio.to_thread.run_sync(expected_digest, store.directory / ENCODER)
    places = await trio.to_thread.run_sync(_places_of, store.directory)
    return ModelSource(store, store.manifest, name, whole=whole, encoder_digest=encoder, path=path, places=places)


async def open_last_model(settings: NodeSettings, model_digest: str) -> ModelSource | None:
    """Open the model that this node served last, from its state directory or from the bundled files.

    Returns:
        The model. None if it came from files elsewhere, or if the trunk or a small file is missing.
    """
    directory = await trio.to_thread.run_sync(store_for, settings.state_dir, model_digest)
    if not await trio.to_thread.run_sync((directory / MANIFEST_NAME).exists):
        with suppress(CheckpointError):
            bundled = await open_checkpoint(bundled_model_dir(), settings.cache_dir, lambda *_: None)
            return bundled if bundled.manifest.model_digest == model_digest else None
        return None
    try:
        store = await trio.to_thread.run_sync(PartialStore.open, directory, model_digest)
        with closed_on_error(store):
            await trio.to_thread.run_sync(protect_and_verify, store, settings.cache_dir)
            if not store.missing():
                name = await trio.to_thread.run_sync(name_of_store, directory)
                return await _stored_model(store, name or model_digest[:12])
        close_weights(store)
        return None
    except CheckpointError as error:
        logger.warning("%s", error)
        return None


def protect_and_verify(store: PartialStore, cache_dir: Path | None = None) -> None:
    """Mark a store as in use, and verify a trunk from an earlier run. A damaged one is deleted, to be fetched again."""
    mark_in_use(store.directory, store)
    try:
        if store.has_unit(UnitName("trunk")):
            store.verify_trunk(cache_dir)
    except CheckpointError as error:
        logger.warning("%s", error)
