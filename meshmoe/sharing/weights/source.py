"""Where this node's weights come from: a checkpoint on its disk, or a store that it fills from peers."""

from __future__ import annotations

import io
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import trio

from meshmoe.chat.defaults import Modelfile
from meshmoe.chat.tokenizers import template_problem
from meshmoe.core.errors import CheckpointError, JoinError, MeshmoeError, PeerError, brief
from meshmoe.core.files import PACKED, lock_directory, model_path, write_whole
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.process.start_phases import start_phase
from meshmoe.core.units import format_size
from meshmoe.engine.backends.native.families import FAMILIES
from meshmoe.engine.backends.native.weights import require_ram
from meshmoe.engine.draft_loading import with_draft_model
from meshmoe.engine.loaded_model import LoadedModel, load_model
from meshmoe.library.hub_cache import cached_repository
from meshmoe.library.needs import DTYPES, drafter_bytes, needs_of
from meshmoe.library.places import modelfile_named
from meshmoe.library.removal import mark_in_use
from meshmoe.memory.division import expert_memory_bytes, holds_whole_model
from meshmoe.memory.needs import ModelNeeds
from meshmoe.mesh.switching.records import ModelRef
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.files.local import is_store, origin_of, read_record
from meshmoe.model.store.encoder_unit import ENCODER, expect_digest, expected_digest
from meshmoe.model.store.forms import may_write_files
from meshmoe.model.store.manifest import MANIFEST_BYTES_MAX, Manifest, decode_manifest, has_manifest
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.source import WeightSource
from meshmoe.model.store.unit_names import MANIFEST_NAME, UnitName
from meshmoe.native.gpu import GpuError
from meshmoe.native.packed_files import DeferredFiles, PackedFiles
from meshmoe.network.network import Network
from meshmoe.network.transfers.transfer import UnitClient, from_any_peer
from meshmoe.sharing.weights.closing import close_weights, closed_on_error
from meshmoe.state.offers import idle_offer
from meshmoe.state.paths import NAME_FILE, model_name, name_of_store, store_for
from meshmoe.state.settings import NodeSettings
from meshmoe.transport.messages import Welcome

logger = logging.getLogger(__name__)

_OUTAGE_S = 60.0
"""How long a node that has no model yet waits for an absent peer. One that is loading a large model on a busy machine
can be silent for long enough to be declared dead."""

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
        encoder_digest: The digest of the model's vision encoder in hex, or empty.
        path: The path that a user gave for the model; None if its weights came from peers.
        hub_name: Its name on a hub without a commit, where ``origin`` is empty because nothing may be downloaded.
        share: After a switch, the experts that this node has prepared to hold, unless it can hold all of them.
        planned: After a sleep or another model's turn, the experts that this node held before it.
        ollama_name: The name in Ollama's store whose Modelfile is part of it; empty if there is none.
        places: Its `model_path`, and that with all links resolved. They are found once, because a drive may stall.
        is_provisional: Whether ``manifest`` is `Checkpoint.provisional_manifest`, under which nothing may be stored.
    """

    source: WeightSource
    manifest: Manifest
    name: str
    whole: bool
    origin: str = ""
    encoder_digest: str = ""
    path: Path | None = None
    hub_name: str = ""
    share: tuple[ExpertId, ...] = ()
    planned: tuple[ExpertId, ...] = ()
    ollama_name: str = ""
    places: tuple[Path, Path] = (Path(), Path())
    is_provisional: bool = False

    @property
    def store(self) -> PartialStore | None:
        """The source if it has been received from peers or as a partial download, and can receive more."""
        return self.source if isinstance(self.source, PartialStore) else None

    def has_encoder(self, digest: str | None) -> bool:
        """Return whether its vision encoder and image settings are the mesh's. ``digest`` is None if that is unknown.

        The model's digest covers neither, although they decide the answers about images.
        """
        return digest in (None, self.encoder_digest)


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
        return ModelSource(
            checkpoint,
            manifest,
            model_name(directory),
            whole=True,
            origin=_origin_of(directory),
            encoder_digest=checkpoint.encoder_digest(cache_dir=cache_dir).hex(),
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
    needs = _require_trunk(settings, source, has_files=may_write_files(settings.packed_copy, is_from_peers=False))
    memory_bytes = expert_memory_bytes(idle_offer(settings), needs)
    if settings.capacity is None and not settings.peers and memory_bytes < needs.compact_bytes:
        logger.warning(
            "this model's %ss need %s, and this machine's RAM has room for %s: the rest must go to a GPU or to other "
            "nodes, or be paged from disk",
            source.architecture.part,
            format_size(needs.compact_bytes),
            format_size(memory_bytes),
        )


def _require_trunk(settings: NodeSettings, source: WeightSource, *, has_files: bool) -> ModelNeeds:
    """Return a model's needs, or raise `CapacityError` where loading its trunk would get the process killed."""
    needs = needs_of(source, settings.weights, settings.dtype)
    if not has_files or settings.decode == "generic" or source.family not in FAMILIES:
        require_ram(needs.trunk_bytes)
    return needs


def _must_map_trunk(settings: NodeSettings, needs: ModelNeeds) -> bool:
    """Return whether a node cannot hold the whole model. One that can needs no packed copy of the trunk on its disk."""
    offers = map(idle_offer, (settings, replace(settings, capacity=None)))
    return not all(holds_whole_model(offer, needs) for offer in offers)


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
    if await trio.to_thread.run_sync(is_store, directory):
        return await _open_store(directory, cache_dir)
    modelfile = await trio.to_thread.run_sync(_modelfile_for, asked, directory) if asked else None
    if modelfile is None:
        return await open_checkpoint(directory, cache_dir, progress, settings)
    opening = partial(Checkpoint.open, directory, cache_dir=cache_dir, modelfile=modelfile)
    checkpoint = await trio.to_thread.run_sync(opening)
    source = await open_checkpoint(directory, cache_dir, progress, settings, checkpoint=checkpoint)
    return replace(source, name=modelfile.name, ollama_name=modelfile.name)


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


def load_for_node(
    settings: NodeSettings, source: ModelSource, *, trial: bool = False, is_shared: bool = True
) -> LoadedModel:
    """Load the trunk of any model that generates text, with a node's options. Blocks.

    A ``trial`` uses neither a GPU nor the disk. Unless the model ``is_shared``, the CPU computes it if the GPU of
    ``--device`` cannot.

    Raises:
        MeshmoeError: See `load_model`.
    """
    kind = DeferredFiles if source.is_provisional else PackedFiles
    files = partial(kind, settings.cache_dir / PACKED, source.name, source.manifest.model_digest)
    has_files = not trial and may_write_files(settings.packed_copy, is_from_peers=source.store is not None)
    needs = _require_trunk(settings, source.source, has_files=has_files)
    load = partial(
        load_model,
        source.source,
        None if settings.dtype == "auto" else DTYPES[settings.dtype],
        settings.decode,
        weights=settings.weights,
        files=files if has_files else None,
        mtp=not trial and settings.drafts.uses_models,
        kv_cache_type=settings.kv_cache_type,
        map_trunk=_must_map_trunk(settings, needs),
        has_all_experts=not is_shared,
    )
    try:
        model = load(device="cpu" if trial else settings.device)
    except GpuError as error:
        if is_shared:
            raise
        logger.warning("%s: %s is computed on the CPU", error, source.name)
        model = load(device="cpu")
    model = model if is_shared else replace(model, gpu_wanted=False)
    if model.maps_trunk:
        logger.info("only the layers that this node computes take RAM: the trunk is in %s", settings.cache_dir / PACKED)
    if not trial and (problem := template_problem(model.tokenizer)):
        logger.warning("%s cannot chat: %s", source.name, problem)
    return model if trial else _with_draft_option(settings, source, model)


def drafter_bytes_for(settings: NodeSettings, source: WeightSource) -> int:
    """Estimate the RAM of the drafters that `load_for_node` will load. Blocks."""
    if settings.decode == "generic":
        return 0
    return drafter_bytes(source, settings.draft_model, settings.cache_dir, uses_own=settings.drafts.uses_models)


def _with_draft_option(settings: NodeSettings, source: ModelSource, model: LoadedModel) -> LoadedModel:
    """Return the model with the ``--draft-model``, if there is one, or with the reason why that is off."""
    problem = settings.draft_warning
    if settings.draft_model is not None:
        name = model_name(settings.draft_model)
        try:
            return replace(with_draft_model(model, settings.draft_model, settings.cache_dir), draft_name=name)
        except Exception as error:  # the model generates the same tokens without it
            problem = f"{name} cannot draft for {source.name}: {brief(error)}"
            logger.warning("%s", problem)
    return replace(model, draft_warning="; ".join(filter(None, (problem, model.draft_warning))))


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
            await trio.to_thread.run_sync(_protect_and_verify, store, settings.cache_dir)
            if not store.missing():
                name = await trio.to_thread.run_sync(name_of_store, directory)
                return await _stored_model(store, name or model_digest[:12])
        close_weights(store)
        return None
    except CheckpointError as error:
        logger.warning("%s", error)
        return None


async def model_of_mesh(
    welcome: Welcome, own: ModelSource | None, network: Network, settings: NodeSettings
) -> ModelSource:
    """Return the mesh's model: this machine's own files if they have the same digest, or else a store filled by peers.

    Raises:
        MeshmoeError: No peer supplies the files that are needed.
    """
    if own is None:
        with suppress(CheckpointError):
            own = await open_checkpoint(bundled_model_dir(), settings.cache_dir, lambda *_: None)
    if own is not None and own.manifest.model_digest == welcome.model_digest:
        own = await trio.to_thread.run_sync(_with_encoder_digest, own, welcome.encoder_digest)
        return own if welcome.model_digest.startswith(welcome.model_name) else replace(own, name=welcome.model_name)
    first = NodeId(welcome.node)

    def peers() -> list[NodeId]:
        """Return the node that answered the join request, and then the others, nearest first."""
        others = network.peers.nearest_first(network.peers.serving())
        return [first, *(peer for peer in others if peer != first)]

    store_dir = (await trio.to_thread.run_sync(store_for, settings.state_dir, welcome.model_digest)).parent
    return await fetch_model(welcome, store_dir, network.unit_client, peers)


async def fetch_model(
    described: Welcome | ModelRef,
    store_dir: Path,
    unit_client: UnitClient,
    peers: Callable[[], Sequence[NodeId]],
) -> ModelSource:
    """Fetch the configuration, tokenizer and trunk of the mesh's model, resuming any earlier transfer.

    Args:
        described: The model.
        store_dir: The parent directory of this node's stores.
        unit_client: Performs the transfers.
        peers: Returns the nodes to try, best first.

    Raises:
        JoinError: No peer could supply the files.
        CheckpointError: The store on disk has damage that fetching cannot repair.
    """
    if isinstance(described, ModelRef):
        model_digest = described.digest
        name = described.name
        origin = described.origin
    else:
        model_digest = described.model_digest
        name = described.model_name
        origin = described.model_origin
    directory = store_dir / model_digest
    try:
        if not await trio.to_thread.run_sync(has_manifest, directory):
            manifest = await _fetch_manifest(model_digest, described.manifest_bytes, unit_client, peers)
            store = await trio.to_thread.run_sync(PartialStore, directory, manifest)
        else:
            store = await trio.to_thread.run_sync(PartialStore.open, directory, model_digest)
        with closed_on_error(store):
            await trio.to_thread.run_sync(_protect_and_verify, store)
            with suppress(MeshmoeError):  # not essential: the mesh sends the name again at the next join
                await trio.to_thread.run_sync(write_whole, directory / NAME_FILE, name.encode())
            for unit in store.missing():
                await unit_client.fetch(store, unit, peers, outage_s=_OUTAGE_S)
    except PeerError as error:
        raise JoinError(f"cannot get the model of the mesh: {error}; start this node again to resume") from error
    except OSError as error:
        reason = error.strerror or type(error).__name__
        raise CheckpointError(
            f"cannot use {directory} for the model: {reason}: choose another directory with --state"
        ) from error
    await trio.to_thread.run_sync(lambda: store.layout)  # takes seconds for thousands of experts, once
    source = ModelSource(store, store.manifest, name, whole=False, origin=origin)
    return await trio.to_thread.run_sync(_with_encoder_digest, source, described.encoder_digest)


def _with_encoder_digest(model: ModelSource, digest: str | None) -> ModelSource:
    """Store the mesh's encoder digest, so that an encoder from a peer is checked against it, also after a restart.

    A node with the model's own files keeps using the encoder in them.
    """
    if model.store is None:
        if model.encoder_digest and digest not in (None, model.encoder_digest):
            logger.warning(
                "the vision encoder in %s differs from that of the mesh, so nodes answer differently about images: "
                "give all of them the same revision of the model",
                model.source.origin,
            )
        return model
    place = model.source.directory / ENCODER
    if digest is not None:
        expect_digest(place, digest)
    return replace(model, encoder_digest=expected_digest(place))


async def _fetch_manifest(
    model_digest: str, manifest_bytes: int, unit_client: UnitClient, peers: Callable[[], Sequence[NodeId]]
) -> Manifest:
    unit = UnitName("manifest")

    async def fetch(peer: NodeId) -> Manifest:
        out = io.BytesIO()
        await unit_client.fetch_to(peer, unit, out, min(manifest_bytes, MANIFEST_BYTES_MAX))
        return decode_manifest(out.getvalue(), model_digest)

    return await from_any_peer(unit, peers, fetch, _OUTAGE_S)


def _protect_and_verify(store: PartialStore, cache_dir: Path | None = None) -> None:
    """Mark a store as in use, and verify a trunk from an earlier run. A damaged one is deleted, to be fetched again."""
    mark_in_use(store.directory, store)
    try:
        if store.has_unit(UnitName("trunk")):
            store.verify_trunk(cache_dir)
    except CheckpointError as error:
        logger.warning("%s", error)
