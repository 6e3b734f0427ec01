"""Loads a model that one node runs alone: with the shared model's loader and memory rule, but without a mesh."""

from __future__ import annotations

__lazy_modules__ = ["gguf"]

import logging
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, closing, suppress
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
from meshmoe.core.process.start_phases import StartPhases, start_phase
from meshmoe.encoders.embedding import Embedder, memory_needed
from meshmoe.encoders.embedding_files.files import open_embedding_model
from meshmoe.encoders.vision.encoder import unsupported_reason
from meshmoe.encoders.vision.mmproj import find_mmproj
from meshmoe.engine.backends.native.families import FAMILIES
from meshmoe.engine.encoder_gpus import encoder_gpus
from meshmoe.engine.engine import Engine
from meshmoe.engine.loaded_model import LoadedModel, recommended_sampling
from meshmoe.library.needs import needs_of
from meshmoe.library.removal import mark_in_use, note_custody, release_in_use
from meshmoe.loading.closing import close_weights
from meshmoe.loading.reloader import Reloader
from meshmoe.loading.source import ModelSource, open_checkpoint
from meshmoe.loading.trunk import drafter_bytes_for, load_for_node
from meshmoe.memory.lone import resident_bytes, with_resident_weights
from meshmoe.memory.needs import ModelNeeds
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.files.local import weight_files
from meshmoe.model.gguf.files import GgufFiles, read_metadata
from meshmoe.model.store.forms import may_write_files
from meshmoe.model.store.source import WeightSource
from meshmoe.model.tokenizer import load_tokenizer
from meshmoe.model.trunk import generation_config_of
from meshmoe.native.gpu import GpuError
from meshmoe.native.packed_files import are_experts_large
from meshmoe.node.engine_plan import EnginePlan, OpenEngine, plan_engine
from meshmoe.node.local.catalog import CatalogEntry, Weights, modelfile_of
from meshmoe.node.local.first_use import FirstUse, first_use_bytes
from meshmoe.node.measure.warm_up import upload_weights, warm_up
from meshmoe.node.served_model import ServedModel
from meshmoe.node.serving.account import Usage
from meshmoe.node.serving.leases import grammar_bytes, overhead_bytes
from meshmoe.node.table.assembly import make_room, open_generator
from meshmoe.node.table.runner import Runner
from meshmoe.sharing.drivers.memory import MemoryDriver
from meshmoe.sharing.weights.rechecks import FileChecks
from meshmoe.state.settings import NodeSettings

logger = logging.getLogger(__name__)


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
    with closing(Checkpoint.open(entry.path, cache_dir=cache_dir)) as checkpoint:
        return card_of(checkpoint, modelfile_of(entry))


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


def open_local_model(runner: Runner, settings: NodeSettings) -> AbstractAsyncContextManager[ServedModel | Embedder]:
    """Load a runner's `Weights`, of any kind, for the duration of the block. Raises as `open_generator`."""
    if runner.key.kind == "generate":
        return open_generator(runner, _LoneLoader(runner, settings))
    return _open_embedder(runner, settings)


@asynccontextmanager
async def _open_embedder(runner: Runner, settings: NodeSettings) -> AsyncIterator[Embedder]:
    weights: Weights = runner.key
    await runner.reserve(await trio.to_thread.run_sync(memory_needed, weights.path))
    threads = max(settings.threads, settings.threads_max)
    embedder = await trio.to_thread.run_sync(Embedder.load, weights.path, threads, encoder_gpus(settings.device))
    try:
        await trio.to_thread.run_sync(mark_in_use, weights.path, embedder)
        runner.account.track("weights", lambda: Usage(embedder.memory_bytes, vram_bytes=embedder.vram_bytes))
        yield embedder
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(embedder.close)
        release_in_use(embedder)


class _LoneLoader:
    """The `meshmoe.node.table.assembly.Loader` of a model that has all of its experts on this node."""

    _source: ModelSource
    _needs: ModelNeeds

    def __init__(self, runner: Runner, settings: NodeSettings) -> None:
        self._runner = runner
        self._settings = settings
        self._has_budget = settings.local_memory_bytes is not None
        self._can_page = False
        self._wanted_bytes = 0
        self._other_bytes = 0
        self._spare_bytes = 0
        self._phases = StartPhases()

    async def load_trunk(self, stack: AsyncExitStack) -> LoadedModel:
        """Reserve memory, which needs only the model's headers, and then read its trunk."""
        path: Path = self._runner.key.path
        opening = partial(Checkpoint.open, path, cache_dir=self._settings.cache_dir, defers_tokenizer=True)
        with start_phase("headers"):
            checkpoint = await trio.to_thread.run_sync(opening, abandon_on_cancel=True)
        stack.callback(close_weights, checkpoint)
        settings = unshared_settings(self._settings, checkpoint.family)
        self._settings = settings
        needs = await trio.to_thread.run_sync(needs_of, checkpoint, settings.weights, settings.dtype)
        self._needs = needs
        self._other_bytes = await trio.to_thread.run_sync(lambda: overhead_bytes(checkpoint.shape.vocabulary_size))
        self._other_bytes += await trio.to_thread.run_sync(drafter_bytes_for, settings, checkpoint)
        is_large = are_experts_large(needs.expert_bytes_max, needs.expert_bytes)
        has_files = may_write_files(settings.packed_copy, is_from_peers=False)
        self._can_page = has_files and is_large and not self._has_budget
        async with make_room(settings, needs, self._runner) as self._wanted_bytes:
            total_bytes = self._wanted_bytes + self._other_bytes
            self._spare_bytes = await self._runner.reserve(total_bytes, least_bytes=self._least_bytes(self._can_page))
            is_provisional = await self._reserve_for_first_use(checkpoint)
            self._source = await open_checkpoint(
                path, settings.cache_dir, lambda *_: None, checkpoint=checkpoint, is_provisional=is_provisional
            )
            if not is_provisional:  # From this note, `meshmoe rm` learns which packed copy to delete with the model.
                await trio.to_thread.run_sync(
                    note_custody, path, settings.state_dir, self._source.manifest.model_digest
                )
            return await trio.to_thread.run_sync(_load_on_any_device, settings, self._source, abandon_on_cancel=True)

    async def _reserve_for_first_use(self, checkpoint: Checkpoint) -> bool:
        """Return whether the model answers before it is hashed. Beside a GPU, that takes more RAM for a while."""
        if self._spare_bytes < 0:
            return False
        settings = self._settings
        added_bytes = await trio.to_thread.run_sync(first_use_bytes, checkpoint, self._needs, settings)
        if added_bytes is None or added_bytes > self._spare_bytes:
            return False
        if added_bytes:
            self._wanted_bytes += added_bytes
            self._spare_bytes = await self._runner.reserve(self._wanted_bytes + self._other_bytes)
        return True

    def _least_bytes(self, can_page: bool) -> int:
        least_bytes = resident_bytes(self._needs, self._settings.context_tokens, can_page=can_page)
        return min(self._wanted_bytes, least_bytes) + self._other_bytes

    async def plan(self, trunk: LoadedModel, nursery: trio.Nursery) -> EnginePlan:
        runner = self._runner
        # Other models may have been loading meanwhile, and must not count on what this one's KV cache may take.
        taken_bytes = self._needs.trunk_bytes + trunk.early_expert_bytes + self._other_bytes
        self._spare_bytes = min(self._spare_bytes, runner.spare_bytes(taken_bytes))
        plan = await plan_engine(self._settings, self._source, trunk, self._wanted_bytes + self._spare_bytes)
        runner.rebook(runner.entry.memory_bytes + max(0, min(self._spare_bytes, plan.limits.kv_cache_bytes_max or 0)))
        return plan

    async def size_kv_cache(self, plan: EnginePlan, engine: Engine) -> MemoryDriver:
        """Give the KV cache what the weights leave. Raises `CapacityError` if that is less than ``--context``."""
        can_page = plan.maps and not self._has_budget and not plan.source.is_provisional
        # Without paged experts to give way, an empty KV cache would otherwise make the first schema or tool call fail.
        kept_bytes = 0 if can_page else grammar_bytes(plan.model.vocabulary_size)
        plan.offer = with_resident_weights(plan.offer, plan.needs, can_page=can_page, kept_bytes=kept_bytes)
        sizing = await plan.size_kv_cache(engine)
        if (problem := sizing.context_problem()) is not None:
            raise CapacityError(f"{plan.source.name} cannot be loaded: {problem}")
        return sizing

    async def fetch_encoder(self, place: Path) -> None:
        await _never_fetched()

    def image_refusal(self, source: ModelSource) -> str:
        return ""

    @asynccontextmanager
    async def hold_experts(self, plan: EnginePlan, opened: OpenEngine, model: ServedModel) -> AsyncIterator[None]:
        runner = self._runner
        engine = opened.engine
        if self._can_page and not plan.maps and self._spare_bytes < 0:  # The disk has no space for the packed experts.
            await runner.reserve(self._least_bytes(can_page=False))
        loader = Reloader(plan.model, plan.files, plan.pool, opened.conditions, engine.is_computing)
        await _load_experts(plan, loader)
        if isinstance(checkpoint := plan.source.source, Checkpoint):  # Otherwise it could be a mix of two versions.
            await trio.to_thread.run_sync(checkpoint.require_unchanged, abandon_on_cancel=True)
        assert runner.kv_cache is not None
        plan.track_weights(runner.account, engine, runner.kv_cache, loader, has_budget=self._has_budget)
        await upload_weights(engine)
        logger.info("loading %s took %s", plan.source.name, str(self._phases))
        guard = plan.damage_guard(engine)
        checks = FileChecks(plan.files, plan.pool, None, engine, guard, _raise_damage, _never_fetched)
        first_use = FirstUse(plan, engine, model) if plan.source.is_provisional else None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(checks.run)
            nursery.start_soon(warm_up, engine)
            if first_use is not None:
                nursery.start_soon(first_use.run)
            yield
            model.close()
            if first_use is not None:
                await first_use.finish()
            nursery.cancel_scope.cancel()


def _load_on_any_device(settings: NodeSettings, source: ModelSource) -> LoadedModel:
    """Load a trunk for the GPU of ``--device``, or else for the CPU: only a shared model must obey that. Blocks."""
    try:
        model = load_for_node(settings, source, has_all_experts=True)
    except GpuError as error:
        logger.warning("%s: %s is computed on the CPU", error, source.name)
        model = load_for_node(replace(settings, device="cpu"), source, has_all_experts=True)
    return replace(model, gpu_wanted=False)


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


def _raise_damage(expert: ExpertId) -> None:
    """End the model, whose next load packs the expert again."""
    raise CheckpointError(f"the packed copy of its expert {expert} was damaged while in use: try again")


async def _never_fetched(*_: object) -> None:
    raise AssertionError("a complete checkpoint has all of its files")
