"""Loads a model that one node runs alone: with the shared model's loader and memory rule, but without a mesh."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import trio
from gguf import LlamaFileType

from meshmoe.chat.defaults import Modelfile
from meshmoe.chat.formats.modelfile import add_modelfile
from meshmoe.core.errors import CapacityError, CheckpointError
from meshmoe.core.expert_sets import ExpertSet
from meshmoe.core.files import is_gguf
from meshmoe.core.ids import ExpertId
from meshmoe.encoders.embedding import Embedder, memory_needed
from meshmoe.encoders.embedding_files.files import open_embedding_model
from meshmoe.encoders.vision.encoder import unsupported_reason
from meshmoe.encoders.vision.mmproj import find_mmproj
from meshmoe.engine.backends.native.families import FAMILIES
from meshmoe.engine.encoder_gpus import encoder_gpus
from meshmoe.engine.engine import Engine
from meshmoe.engine.loaded_model import recommended_sampling
from meshmoe.engine.runtime.thread import ComputeError
from meshmoe.library.needs import needs_of
from meshmoe.library.removal import mark_in_use, note_custody, release_in_use
from meshmoe.mesh.memory.division import context_loss, usable_offer
from meshmoe.mesh.memory.lone import resident_bytes, wanted_ram_bytes, with_resident_weights
from meshmoe.mesh.memory.needs import MemoryOffer, ModelNeeds
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.files.local import weight_files
from meshmoe.model.gguf.files import GgufFiles, read_metadata
from meshmoe.model.store.forms import may_write_files
from meshmoe.model.store.source import WeightSource
from meshmoe.model.tokenizer import load_tokenizer
from meshmoe.model.trunk import generation_config_of
from meshmoe.native.packed_files import are_experts_large
from meshmoe.node.engine_plan import EnginePlan, OpenEngine, plan_engine
from meshmoe.node.local.catalog import CatalogEntry, Weights, modelfile_of
from meshmoe.node.local.first_use import FirstUse, answers_first
from meshmoe.node.measure.warm_up import warm_up
from meshmoe.node.served_model import ServedModel, fingerprint_of
from meshmoe.node.serving.account import Usage
from meshmoe.node.serving.leases import grammar_bytes, overhead_bytes
from meshmoe.node.serving.requests import Meters, Serving
from meshmoe.node.table.driver import Reserve
from meshmoe.sharing.drivers.memory import MemoryDriver, release_pinned_memory, release_workspaces
from meshmoe.sharing.weights.closing import close_loaded, close_weights
from meshmoe.sharing.weights.rechecks import FileChecks
from meshmoe.sharing.weights.reloader import Reloader
from meshmoe.sharing.weights.source import drafter_bytes_for, load_for_node, open_checkpoint
from meshmoe.state.offers import gpus_of, offer_with
from meshmoe.state.settings import NodeSettings


class ModelCard(NamedTuple):
    """What is known about a model without loading its weights.

    ``tokenizer`` is None unless it generates text, and ``dimensions`` is 0 unless it computes embeddings.
    ``storage`` has the format of its files, its number of parameters and its quantization, as Ollama shows them.
    """

    family: str
    context_tokens: int
    tokenizer: Any
    sampling: Mapping[str, float]
    has_vision: bool
    dimensions: int = 0
    storage: tuple[str, str, str] = ("", "", "")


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
        return ModelCard(
            str(model.config.model_type), model.tokens_max, None, {}, False, dimensions, _encoder_storage(entry)
        )
    return card_of(Checkpoint.open(entry.path, cache_dir=cache_dir), modelfile_of(entry))


def card_of(source: WeightSource, modelfile: Modelfile | None = None, *, has_vision: bool = False) -> ModelCard:
    """Do what `read_card` does for an opened model. ``has_vision`` is for one whose weights have come from peers."""
    if isinstance(source, Checkpoint):
        with suppress(CheckpointError):
            has_vision = find_mmproj(source) is not None or not unsupported_reason(source)
    tokenizer = load_tokenizer(source.directory)
    add_modelfile(modelfile, tokenizer)
    sampling = recommended_sampling(generation_config_of(source))
    return ModelCard(source.family, source.context_length, tokenizer, sampling, has_vision, storage=storage_of(source))


def storage_of(source: WeightSource) -> tuple[str, str, str]:
    """Return `ModelCard.storage`. Weights from peers have no format of files."""
    size_bytes = source.trunk_bytes + sum(layer.expert_bytes * layer.n_experts for layer in source.layers)
    count = 8 * size_bytes / source.weight_bits
    scale, letter = next((unit for unit in ((1e9, "B"), (1e6, "M")) if count >= unit[0]), (1e3, "K"))
    parameters = f"{count / scale:.1f}{letter}"
    if not isinstance(source, Checkpoint):
        return "", parameters, source.formats[0]
    if not isinstance(source.files, GgufFiles):
        return "safetensors", parameters, source.formats[0]
    return "gguf", parameters, _file_type(source.files.metadata) or source.formats[0]


def _encoder_storage(entry: CatalogEntry) -> tuple[str, str, str]:
    first = weight_files(entry.path)[0]
    if is_gguf(first):
        return "gguf", "", _file_type(read_metadata(first, vocabulary=False))
    return "safetensors" if first.suffix == ".safetensors" else "pytorch", "", ""


def _file_type(metadata: Mapping[str, Any]) -> str:
    """Name the mix of quantizations that a GGUF file states, such as ``Q4_K_M``."""
    with suppress(KeyError, ValueError):
        return LlamaFileType(metadata["general.file_type"]).name.partition("_")[2]
    return ""


@asynccontextmanager
async def make_room(settings: NodeSettings, needs: ModelNeeds, reserve: Reserve) -> AsyncIterator[int]:
    """Free the VRAM that a model can use, and yield the RAM that it then wants. The GPUs stay open meanwhile."""
    gpus = () if needs.gpus_max == 0 else await trio.to_thread.run_sync(gpus_of, settings)
    if gpus:
        await reserve.free_vram(lambda: _lacks_vram(offer_with(settings, gpus), needs))
    yield await trio.to_thread.run_sync(
        lambda: wanted_ram_bytes(usable_offer(offer_with(settings, gpus), needs), needs)
    )


def _lacks_vram(offer: MemoryOffer, needs: ModelNeeds) -> bool:
    return offer.vram_bytes < resident_bytes(needs) or bool(context_loss(offer, needs))


def unshared_settings(settings: NodeSettings, family: str | None = None) -> NodeSettings:
    """Return a node's options as they apply to a model that it runs alone.

    The options that divide the memory with the mesh do not. Nor is a model refused because an option demands a GPU or
    the native backend for the shared one. An engine launches kernels from its own thread, so it cannot use a GPU that
    has been opened for another.
    """
    device = settings.device if isinstance(settings.device, str) else "cpu"
    settings = replace(settings, capacity=None, local_memory_bytes=None, peers=(), device=device)
    if family is None or family in FAMILIES:
        return replace(settings, decode="auto") if settings.decode == "lean" else settings
    return replace(settings, decode="auto", kv_cache_type="auto", device="cpu")


def open_local_model(
    weights: Weights, settings: NodeSettings, reserve: Reserve, meters: Meters
) -> AbstractAsyncContextManager[ServedModel | Embedder]:
    """Load a model of any kind for the duration of the block. ``reserve`` is called before memory is taken.

    Raises:
        CapacityError: It does not fit.
        CheckpointError: It is damaged or not supported.
        ComputeError: Its compute thread has failed. The block is cancelled.
    """
    if weights.kind == "generate":
        return _open_generator(weights, settings, reserve, meters)
    return _open_embedder(weights, settings, reserve)


@asynccontextmanager
async def _open_embedder(weights: Weights, settings: NodeSettings, reserve: Reserve) -> AsyncIterator[Embedder]:
    await reserve(await trio.to_thread.run_sync(memory_needed, weights.path))
    threads = max(settings.threads, settings.threads_max)
    embedder = await trio.to_thread.run_sync(Embedder.load, weights.path, threads, encoder_gpus(settings.device))
    try:
        await trio.to_thread.run_sync(mark_in_use, weights.path, embedder)
        reserve.account.track("weights", lambda: Usage(embedder.memory_bytes, vram_bytes=embedder.vram_bytes))
        yield embedder
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(embedder.close)
        release_in_use(embedder)


@asynccontextmanager
async def _open_generator(
    weights: Weights, settings: NodeSettings, reserve: Reserve, meters: Meters
) -> AsyncIterator[ServedModel]:
    async with AsyncExitStack() as stack:
        plan, (engine, conditions, scores, ahead) = await _open_engine(weights, settings, reserve, stack)
        nursery = await stack.enter_async_context(trio.open_nursery())
        serving = Serving(engine, await trio.to_thread.run_sync(plan.vision, _never_fetched), reserve.account)
        serving.meters = meters
        has_budget = settings.local_memory_bytes is not None
        sizing = await _size_kv_cache(plan, engine, has_budget=has_budget)
        loader = Reloader(plan.model, plan.files, plan.pool, conditions, engine.is_computing)
        loader.ahead = ahead
        await _load_experts(plan, loader)
        plan.track_weights(reserve.account, engine, sizing, loader, has_budget=has_budget)
        await warm_up(engine)
        model = ServedModel(weights.name, engine, serving)
        model.fingerprint = fingerprint_of(plan.settings)
        checks = FileChecks(
            plan.files, plan.pool, None, engine, plan.damage_guard(engine), _raise_damage, _never_fetched
        )
        for task in (serving.vision.run, scores.run, checks.run):
            nursery.start_soon(task)
        for watch in (_raise_on_failure, release_pinned_memory, release_workspaces):
            nursery.start_soon(watch, engine)
        first_use = FirstUse(plan, engine, model) if plan.source.is_provisional else None
        if first_use is not None:
            nursery.start_soon(first_use.run)
        try:
            yield model
        finally:
            model.close()
            await serving.vision.close()
        if first_use is not None:
            await first_use.finish()
        nursery.cancel_scope.cancel()


async def _open_engine(
    weights: Weights, node_settings: NodeSettings, reserve: Reserve, stack: AsyncExitStack
) -> tuple[EnginePlan, OpenEngine]:
    """Reserve memory, which needs only the model's headers, and then read its trunk. ``stack`` closes all of it."""
    opening = partial(Checkpoint.open, weights.path, cache_dir=node_settings.cache_dir)
    checkpoint = await trio.to_thread.run_sync(opening, abandon_on_cancel=True)
    stack.callback(close_weights, checkpoint)
    settings = unshared_settings(node_settings, checkpoint.family)
    needs = await trio.to_thread.run_sync(needs_of, checkpoint, settings.weights, settings.dtype)
    other_bytes = await trio.to_thread.run_sync(lambda: overhead_bytes(checkpoint.shape.vocabulary_size))
    other_bytes += await trio.to_thread.run_sync(drafter_bytes_for, settings, checkpoint)
    is_large = are_experts_large(needs.expert_bytes_max, needs.expert_bytes)
    has_files = is_large and may_write_files(settings.packed_copy, is_from_peers=False)
    can_page = has_files and node_settings.local_memory_bytes is None
    async with make_room(settings, needs, reserve) as wanted_bytes:
        least_bytes = min(wanted_bytes, resident_bytes(needs, settings.context_tokens, can_page=can_page))
        spare_bytes = await reserve(wanted_bytes + other_bytes, least_bytes=least_bytes + other_bytes)
        is_provisional = spare_bytes >= 0 and await trio.to_thread.run_sync(answers_first, checkpoint, needs, settings)
        source = await open_checkpoint(
            weights.path, settings.cache_dir, lambda *_: None, checkpoint=checkpoint, is_provisional=is_provisional
        )
        if not is_provisional:  # From this note, `meshmoe rm` learns which packed copy to delete with the model.
            await trio.to_thread.run_sync(note_custody, weights.path, settings.state_dir, source.manifest.model_digest)
        load = partial(load_for_node, settings, source, is_shared=False)
        model = await trio.to_thread.run_sync(load, abandon_on_cancel=True)
    stack.callback(close_loaded, model)
    async with reserve.sizing:
        # Other models may have been loading meanwhile, and must not count on what this one's KV cache may take.
        spare_bytes = min(spare_bytes, reserve.spare_bytes(needs.trunk_bytes + model.early_expert_bytes + other_bytes))
        plan = await plan_engine(settings, source, model, wanted_bytes + spare_bytes)
        reserve.settle(reserve.booked_bytes + max(0, min(spare_bytes, plan.limits.kv_cache_bytes_max or 0)))
        opened = await stack.enter_async_context(plan.open(is_alone=True))
    if can_page and not plan.maps and spare_bytes < 0:  # the disk has no space for the packed experts
        await reserve(min(wanted_bytes, resident_bytes(needs, settings.context_tokens)) + other_bytes)
    return plan, opened


async def _size_kv_cache(plan: EnginePlan, engine: Engine, *, has_budget: bool) -> MemoryDriver:
    """Give the KV cache what the weights leave. Raises `CapacityError` if the model cannot have its ``--context``."""
    can_page = plan.maps and not has_budget and not plan.source.is_provisional
    # Without paged experts to give way, an empty KV cache would otherwise make the first schema or tool call fail.
    kept_bytes = 0 if can_page else grammar_bytes(plan.model.vocabulary_size)
    plan.offer = with_resident_weights(plan.offer, plan.needs, can_page=can_page, kept_bytes=kept_bytes)
    sizing = await plan.size_kv_cache(engine)
    if (problem := sizing.context_problem()) is not None:
        raise CapacityError(f"{plan.source.name} cannot be loaded: {problem}")
    return sizing


async def _load_experts(plan: EnginePlan, loader: Reloader) -> None:
    """Load all experts, each in the form that it would have in the shared model."""
    model = plan.model
    loader.plan(ExpertSet.of(model.experts))
    plan.pool.capacity_bytes = plan.needs.expert_bytes  # those beyond the memory are paged
    await trio.to_thread.run_sync(loader.announce_copy)

    def load_some(experts: Iterator[ExpertId]) -> None:
        for expert in experts:
            trio.from_thread.check_cancelled()
            plan.pool.add(expert, loader.load(expert))

    remaining = iter(model.experts)
    async with trio.open_nursery() as nursery:
        for _ in range(max(plan.settings.threads, plan.settings.threads_max)):
            nursery.start_soon(trio.to_thread.run_sync, load_some, remaining)
    await trio.to_thread.run_sync(loader.drop_unused_copies)


async def _raise_on_failure(engine: Engine) -> None:
    error = await engine.compute.wait_failed()
    raise ComputeError(f"its compute thread failed ({type(error).__name__}: {error})")


def _raise_damage(expert: ExpertId) -> None:
    """End the model, whose next load packs the expert again."""
    raise CheckpointError(f"the packed copy of its expert {expert} was damaged while in use: try again")


async def _never_fetched(*_: object) -> None:
    raise AssertionError("a complete checkpoint has all of its files")
