"""Loads a local model, and runs it with an engine of its own."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import trio

from meshmoe.core.errors import CheckpointError
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.embedding import Embedder, memory_needed
from meshmoe.engine.engine import STATES_MIN, Engine, EngineLimits, open_engine
from meshmoe.engine.kvcache.layout import BLOCK_TOKENS
from meshmoe.engine.loaded_model import LoadedModel, load_model
from meshmoe.engine.runtime.thread import ComputeError
from meshmoe.model.chat_formats.modelfile import apply_template
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.embedding.files import open_embedding_model
from meshmoe.model.hub.local import is_download
from meshmoe.model.hub.ollama import read_modelfile
from meshmoe.model.store.expert_store import open_expert_store
from meshmoe.model.store.forms import Form, form_of, may_write_files
from meshmoe.model.store.source import WeightSource
from meshmoe.model.tokenizer import load_tokenizer
from meshmoe.model.vision.encoder import unsupported_reason
from meshmoe.model.vision.mmproj import find_mmproj
from meshmoe.native.packed_files import PackedFiles
from meshmoe.node.local.catalog import CatalogEntry
from meshmoe.node.local.gpus import on_gpus_with_room
from meshmoe.node.models.modelfile_defaults import defaults_in, pulled_defaults
from meshmoe.node.models.removal import mark_in_use, note_custody
from meshmoe.node.models.source import open_checkpoint
from meshmoe.node.paths import PACKED
from meshmoe.node.served_model import ServedModel
from meshmoe.node.serving.requests import Meters, Serving
from meshmoe.node.serving.vision import VisionService
from meshmoe.node.settings import NodeSettings, RequestDefaults
from meshmoe.node.weights.reloader import conditions_of

OVERHEAD_BYTES = 64 << 20
"""Counted for every model beside its weights and KV cache: the tokenizer, activations and a compute thread."""

_KV_TOKENS_MIN = 4096
"""Idle models are unloaded to give a new one a KV cache of this many tokens, or of its context if that is shorter."""

_KV_TOKENS_WANTED = 32_768
_KV_SPARE_SHARE = 0.25
"""A KV cache grows to the model's context or to `_KV_TOKENS_WANTED`, using at most this share of the spare memory."""


class ModelCard(NamedTuple):
    """What is known about a model without loading its weights.

    ``tokenizer`` is None unless it generates text, and ``dimensions`` is 0 unless it computes embeddings.
    """

    family: str
    context_tokens: int
    tokenizer: Any
    sampling: Mapping[str, float]
    has_vision: bool
    dimensions: int = 0


def read_card(entry: CatalogEntry, cache_dir: Path) -> ModelCard:
    """Read a model's configuration and tokenizer, which takes up to a few seconds.

    Raises:
        CheckpointError: It is damaged or not supported.
    """
    if entry.kind != "generate":
        model = open_embedding_model(entry.path)
        is_plain = entry.kind == "embed" and not model.projections
        dimensions = len(model.pooling) * int(model.config.hidden_size) if is_plain else 0
        dimensions = min(dimensions, model.dimensions_max or dimensions)
        return ModelCard(str(model.config.model_type), model.tokens_max, None, {}, False, dimensions)
    source = Checkpoint.open(entry.path, cache_dir=cache_dir)
    has_vision = False
    with suppress(CheckpointError):
        has_vision = find_mmproj(source) is not None or not unsupported_reason(source)
    tokenizer = load_tokenizer(source.directory)
    sampling = _apply_modelfile(entry, tokenizer).sampling
    return ModelCard(source.family, source.context_length, tokenizer, sampling, has_vision)


def _apply_modelfile(entry: CatalogEntry, tokenizer: Any) -> RequestDefaults:
    """Give one of Ollama's models its chat format, and return its own defaults. Raises `CheckpointError`."""
    if not entry.is_ollamas:
        return pulled_defaults(tokenizer) or RequestDefaults()
    modelfile = read_modelfile(entry.name, entry.path)
    apply_template(modelfile, tokenizer)
    return defaults_in(modelfile, tokenizer)


class Reserve(Protocol):
    """Reserves memory for the model that is being loaded."""

    async def __call__(self, total_bytes: int, /) -> int:
        """Set the model's reservation, unloading idle models if necessary. Returns the bytes that remain spare.

        Raises:
            CapacityError: It does not fit. The message says how many bytes are missing.
        """


def open_local_model(
    entry: CatalogEntry, settings: NodeSettings, reserve: Reserve, meters: Meters
) -> AbstractAsyncContextManager[ServedModel | Embedder]:
    """Load a model of any kind for the duration of the block. ``reserve`` is called before memory is taken.

    The mesh's rounding options do not apply, so every node that has the model gives the same answer.

    Raises:
        CapacityError: It does not fit.
        CheckpointError: It is damaged or not supported.
        ComputeError: Its compute thread has failed. The block is cancelled.
    """
    if entry.kind == "generate":
        return _open_generator(entry, settings, reserve, meters)
    return _open_embedder(entry, settings, reserve)


@asynccontextmanager
async def _open_embedder(entry: CatalogEntry, settings: NodeSettings, reserve: Reserve) -> AsyncIterator[Embedder]:
    await reserve(await trio.to_thread.run_sync(memory_needed, entry.path))
    embedder = await trio.to_thread.run_sync(Embedder.load, entry.path, settings.threads)
    try:
        mark_in_use(entry.path, in_use := _InUse())
        yield embedder
        del in_use
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(embedder.close)


class _InUse:
    """Keeps ``meshmoe model rm`` from deleting a model for as long as it exists."""


@asynccontextmanager
async def _open_generator(
    entry: CatalogEntry, settings: NodeSettings, reserve: Reserve, meters: Meters
) -> AsyncIterator[ServedModel]:
    spare_bytes = await reserve(entry.size_bytes + OVERHEAD_BYTES)
    source = await open_checkpoint(entry.path, settings.cache_dir, lambda *_: None)
    # From this note, `meshmoe model rm` learns which packed copy to delete with the model.
    await trio.to_thread.run_sync(note_custody, entry.path, settings.state_dir, source.manifest.model_digest)
    files = partial(PackedFiles, settings.cache_dir / PACKED, source.name, source.manifest.model_digest)
    place = files if may_write_files(settings.packed_copy, is_from_peers=False) else None
    load = partial(load_model, source.source, files=place, mtp=settings.drafts.kind in ("auto", "fixed"))
    model = await trio.to_thread.run_sync(load, abandon_on_cancel=True)
    defaults = await trio.to_thread.run_sync(_apply_modelfile, entry, model.tokenizer)
    kv_bytes = _kv_cache_bytes(model, spare_bytes)
    pool = ExpertPool(sum(model.expert_bytes[expert.layer] for expert in model.experts))
    spare_bytes = await reserve(source.source.trunk_bytes + pool.capacity_bytes + OVERHEAD_BYTES + kv_bytes)
    limits = EngineLimits(
        threads=settings.threads, threads_max=settings.threads_max, drafts=settings.drafts, kv_cache_bytes=kv_bytes
    )
    async with AsyncExitStack() as stack:
        placed = await stack.enter_async_context(on_gpus_with_room(model, limits, settings.device, spare_bytes))
        await trio.to_thread.run_sync(_load_experts, pool, placed, source.source, entry, settings)
        engine = await stack.enter_async_context(open_engine(placed, pool, limits=limits))
        nursery = await stack.enter_async_context(trio.open_nursery())
        vision = VisionService(source.source, model, _never_fetched, None, settings.images_from, settings.image_tokens)
        serving = Serving(engine, vision)
        serving.meters = meters
        local = ServedModel(entry.name, engine, serving)
        local.defaults = defaults
        nursery.start_soon(_raise_on_failure, engine)
        nursery.start_soon(vision.run)
        try:
            yield local
        finally:
            local.close()
        nursery.cancel_scope.cancel()


def _load_experts(
    pool: ExpertPool, model: LoadedModel, source: WeightSource, entry: CatalogEntry, settings: NodeSettings
) -> None:
    """Load all experts in the form that they would have in the mesh's model, on a node with the RAM for them."""
    files = open_expert_store(source, model.files)
    conditions = conditions_of(
        model,
        files,
        pool.capacity_bytes,
        can_page=False,
        packed_copy=settings.packed_copy,
        is_download=is_download(entry.path),
    )
    in_ram = form_of(0, conditions) is Form.RAM
    if in_ram and files.has_copies() and not files.are_copies_shared():
        files.drop_copies(model.experts)
    for expert in model.experts:
        trio.from_thread.check_cancelled()
        pool.add(expert, model.load_expert(source, expert, in_ram=in_ram))


def _kv_cache_bytes(model: LoadedModel, spare_bytes: int) -> int:
    cache = model.cache
    context = model.context_length
    states_bytes = STATES_MIN * cache.fixed_bytes
    least_bytes = cache.bytes_for(min(2 * context, _KV_TOKENS_MIN)) + states_bytes
    # No sequence can use the last block.
    most_bytes = cache.bytes_for(max(context + BLOCK_TOKENS, min(8 * context, _KV_TOKENS_WANTED))) + states_bytes
    return max(least_bytes, min(most_bytes, int(spare_bytes * _KV_SPARE_SHARE)))


async def _raise_on_failure(engine: Engine) -> None:
    error = await engine.compute.wait_failed()
    raise ComputeError(f"its compute thread failed ({type(error).__name__}: {error})")


async def _never_fetched(_file: Path) -> None:
    raise AssertionError("a complete checkpoint has its own vision encoder")
