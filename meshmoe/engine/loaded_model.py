"""Load a model for serving: its trunk, its tokenizer, and the facts about it that the engine needs."""

from __future__ import annotations

import contextlib
import logging
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal

import torch
from torch import nn

from meshmoe import __version__
from meshmoe.core.errors import CheckpointError, brief
from meshmoe.core.ids import ExpertId
from meshmoe.core.process.start_phases import start_phase
from meshmoe.core.system import system
from meshmoe.engine.backends.expert_packing import pack_experts, stored_dtype
from meshmoe.engine.backends.expert_pool import Expert, ExpertPool, expert_bytes
from meshmoe.engine.backends.expert_stream import ExpertStream
from meshmoe.engine.backends.native.compiling import compile_for_shapes, compile_for_trunk
from meshmoe.engine.backends.native.drafters.assistant import Assistant
from meshmoe.engine.backends.native.drafters.draft_model import DraftWeights
from meshmoe.engine.backends.native.drafters.mtp import MtpDrafts, MtpModel
from meshmoe.engine.backends.native.families import FAMILIES, limit_of
from meshmoe.engine.backends.native.model import NativeModel
from meshmoe.engine.backends.native.self_test import random_expert
from meshmoe.engine.backends.native.weights import UnsupportedModelError, require_ram
from meshmoe.engine.backends.transformers.experts import bind_experts
from meshmoe.engine.backends.transformers.model import CacheTraits, TransformersModel
from meshmoe.model.architecture import ExpertsModule
from meshmoe.model.config_file import load_config
from meshmoe.model.experts import expert_shapes
from meshmoe.model.layout import MoeLayer
from meshmoe.model.mtp import open_mtp
from meshmoe.model.mtp_files import MtpFiles, find_mtp
from meshmoe.model.shape import ModelShape
from meshmoe.model.store.expert_store import open_expert_store
from meshmoe.model.store.source import WeightSource
from meshmoe.model.tokenizer import load_tokenizer
from meshmoe.model.trunk import Trunk, load_trunk
from meshmoe.native.cuda import CudaGpu, find_compiler, open_gpus
from meshmoe.native.gpu import Device, GpuError
from meshmoe.native.library import Kind, ThreadPool
from meshmoe.native.matrix import Matrix
from meshmoe.native.packed_files import DeferredFiles, PackedFiles, are_experts_large
from meshmoe.native.packed_format import MappedFile
from meshmoe.native.vulkan import device as vulkan

_log = logging.getLogger(__name__)

_SAMPLING_FIELDS = ("temperature", "top_k", "top_p", "min_p", "repetition_penalty")
"""Fields of generation_config.json that have the same meaning here."""

type Decode = Literal["auto", "lean", "generic"]

type KvCacheType = Literal["auto", "q8_0"]

type Rounding = Literal["published", "8bit", "4bit"]
"""The precision that plain weights are rounded to when loaded: ``4bit`` means 4 bits for experts and 8 for the rest."""

_TRUNK_KINDS: dict[Rounding, Kind | None] = {"published": None, "8bit": Kind.Q8_0, "4bit": Kind.Q8_0}
_EXPERT_KINDS: dict[Rounding, Kind | None] = {"published": None, "8bit": Kind.Q8_0, "4bit": Kind.Q4_0}

ARITHMETIC = 2
"""The arithmetic id. It grows with every change after which the same weights and tokens give other bits, and nodes with
different ids do not compute for each other."""

NO_DRAFTS = "the served model runs on the transformers backend, which does not verify drafts"

FINGERPRINT = f"meshmoe-{__version__}-arithmetic{ARITHMETIC}"
"""The API's ``system_fingerprint``, without any rounding options."""


@dataclass(frozen=True, slots=True)
class LoadedModel:
    """The part of a model that every node holds. Read-only after loading, so several engines may share it.

    Attributes:
        trunk: The transformers causal language model without its routed experts.
        tokenizer: Its transformers tokenizer.
        config: The transformers configuration of the text model.
        layers: The MoE layers, by ordinal.
        experts: All routed experts, layer by layer.
        dtype: The dtype in which trunk and experts compute.
        context_length: The most tokens of a prompt and its completion together.
        vocabulary_size: The number of token ids that the model accepts.
        eos_ids: The tokens that end a completion.
        cache: How its KV cache behaves.
        expert_bytes: The size of an expert in memory, by layer ordinal.
        native: The model for the native backend; None if the transformers backend runs it.
        modules: The model for the transformers backend; None if the native backend runs it.
        gpus: The GPUs to compute on; empty for the CPU alone.
        gpu_wanted: Whether an engine that cannot use the GPUs fails instead of falling back to the CPU.
        gpu_warning: Why it has no ``gpus`` although the machine has a GPU; otherwise empty.
        rounded: The format to which unquantized experts are quantized on loading, if any.
        files: Where packed experts are stored and memory-mapped from. With None they stay in RAM, so a pool's capacity
            must not exceed it.
        mtp: The multi-token prediction layer for speculative decoding, if the checkpoint has a usable one.
        sizes: See `meshmoe.engine.backends.batch.ModelSizes`.
        sampling: The fields of `SamplingParams` that the model's authors recommend.
        never: The tokens that must never be generated, and those that must not be generated first.
        source: The weights that it was loaded from.
        assistant: Gemma 4's counterpart of ``mtp``.
        draft_model: The small model that drafts for it, if any; see `meshmoe.engine.draft_loading`.
        draft_name: The name of what ``--draft-model`` gave, if it is loaded.
        draft_warning: Why that, or the drafter that comes with the model, is not loaded; empty if all are.
        compact_bytes: Like ``expert_bytes``, with IQ formats kept compact.
        stream: The experts whose loading began together with the trunk's, if any.
    """

    trunk: nn.Module
    tokenizer: Any
    config: Any
    layers: tuple[ExpertsModule, ...]
    experts: tuple[ExpertId, ...]
    dtype: torch.dtype
    context_length: int
    vocabulary_size: int
    eos_ids: frozenset[int]
    cache: CacheTraits
    expert_bytes: tuple[int, ...]
    native: NativeModel | None
    modules: TransformersModel | None
    gpus: tuple[Device, ...]
    gpu_wanted: bool
    rounded: Kind | None
    files: PackedFiles | None
    mtp: MtpModel | None
    sizes: TransformersModel | NativeModel
    sampling: dict[str, float]
    never: tuple[tuple[int, ...], tuple[int, ...]]
    source: WeightSource
    compact_bytes: tuple[int, ...]
    assistant: Assistant | None = None
    draft_model: DraftWeights | None = None
    draft_name: str = ""
    draft_warning: str = ""
    gpu_warning: str = ""
    stream: ExpertStream | None = None

    @property
    def shape(self) -> ModelShape:
        """The dimensions of the trunk."""
        return self.source.shape

    @property
    def maps_trunk(self) -> bool:
        """Whether the trunk is mapped from files, so that only the parts that are computed take RAM."""
        return self.native is not None and bool(self.native.mapped_files)

    @property
    def trunk_ram_bytes(self) -> int:
        """The RAM that the trunk takes whichever layers are computed."""
        return self.source.trunk_bytes - self.source.table_bytes if self.native is None else self.native.ram_bytes

    @property
    def early_expert_bytes(self) -> int:
        """The RAM of the experts that were packed while the trunk was loaded."""
        return self.files.expert_bytes if isinstance(self.files, DeferredFiles) else 0

    @property
    def least_expert_bytes(self) -> tuple[int, ...]:
        """The smallest size that an expert can have in this node's memory, by layer. GPUs need the full form."""
        return self.expert_bytes if self.gpus else self.compact_bytes

    def load_expert(
        self, source: WeightSource, expert: ExpertId, *, compact: bool = False, in_ram: bool = False
    ) -> Expert:
        """Load an expert from this model's weights, ready to compute; on any thread.

        It is mapped from a packed file where possible, unless ``in_ram`` is set. With ``compact``, it takes only
        `least_expert_bytes` of RAM, and computes the same bits more slowly.

        Raises:
            CheckpointError: It is not here, damaged, or cannot be read.
        """
        size_bytes = (self.least_expert_bytes if compact else self.expert_bytes)[expert.layer]
        is_compact = size_bytes < self.expert_bytes[expert.layer]
        pack = partial(pack_experts, source, self.dtype, self.rounded, compact=is_compact)
        files = None if in_ram or is_compact else self.files
        found = None if files is None or self.stream is None else self.stream.take(expert)
        if found is None:
            found = open_expert_store(source, files).map(expert, size_bytes, pack)
        if (file := MappedFile.of(found["up"])) is not None:
            source.mapped_experts.add(file)
        loaded = Expert(found.get("gate"), found["up"], found["down"])
        loaded.table.up.limit = limit_of(self.layers[expert.layer].module)
        return loaded

    def stand_in_pool(self) -> ExpertPool:
        """Make a pool for the GPU self-test, in which one expert of each shape and quantization stands for all like it.

        It is a real expert where this node has one, and otherwise has random weights.
        """
        source = self.source
        alike = defaultdict[object, list[ExpertId]](list)
        for layer in source.layout.layers:
            alike[_form_of(layer)] += [expert for expert in self.experts if expert.layer == layer.ordinal]
        pool = ExpertPool(sys.maxsize)
        for experts in alike.values():
            weights = None
            if (stored := next(filter(source.has_expert, experts), None)) is not None:
                with contextlib.suppress(CheckpointError):  # the node fetches a damaged expert again once it runs
                    weights = self.load_expert(source, stored, in_ram=True)  # no upload releases its pages
            if weights is None:
                dtype = stored_dtype(source, [source.layout.layer_of(experts[0])], self.dtype)
                weights = Expert.of(random_expert(expert_shapes(source, experts[0].layer, dtype)), self.rounded)
                weights.table.up.limit = limit_of(self.layers[experts[0].layer].module)
            for expert in experts:
                pool.add(expert, weights)
        return pool

    @property
    def self_test_key(self) -> str:
        """Describes everything about this model that decides which GPU kernels run."""
        forms = [_form_of(layer) for layer in self.source.layout.layers]
        return repr((self.config.to_json_string(), self.source.formats, forms, self.numbers, self.rounded))

    @property
    def numbers(self) -> str:
        """Describes the precision that it computes in. Nodes compare this text, so its wording must not change."""
        kept = self.native is not None and self.native.table.kv_dtype == Kind.Q8_0
        return str(self.dtype).removeprefix("torch.") + (", keys and values in q8_0" if kept else "")

    @property
    def divisible(self) -> bool:
        """Whether ranges of its layers can be computed separately, as pipeline parallelism needs."""
        return self.modules is None or self.modules.divisible


def _stream_experts(
    source: WeightSource,
    files: PackedFiles,
    dtype: torch.dtype,
    rounded: Kind | None,
    sizes: Sequence[int],
    *,
    has_gpu: bool,
) -> ExpertStream | None:
    """Begin to load all experts, if it is already certain that they will be kept in the form that ``files`` gives."""
    store = open_expert_store(source, files)
    total_bytes = sum(sizes[expert.layer] for expert in source.experts())
    is_deferred = isinstance(files, DeferredFiles)
    has_space = files.has_space_for_experts(total_bytes) if has_gpu else files.repays_copy(total_bytes)
    if not are_experts_large(min(sizes), total_bytes) or not has_space:
        return None
    if not store.has_copies():
        store.announce_copy(total_bytes)

    def load(expert: ExpertId) -> Mapping[str, Matrix]:
        if source.is_closed:  # A cancelled load leaves its thread behind, and the process could not exit.
            raise CheckpointError(f"{source.origin} has been closed")
        return store.map(expert, sizes[expert.layer], partial(pack_experts, source, dtype, rounded))

    return ExpertStream(source.experts(), load, may_use_ram=is_deferred)


def recommended_sampling(generation_config: object) -> dict[str, float]:
    """Return the sampling parameters that a model's authors recommend."""
    wishes = {name: getattr(generation_config, name, None) for name in _SAMPLING_FIELDS}
    return {name: wish for name, wish in wishes.items() if isinstance(wish, int | float) and wish >= 0}


def load_model(
    source: WeightSource,
    dtype: torch.dtype | None = None,
    decode: Decode = "auto",
    device: Device | list[Device] | torch.device | str | None = None,
    weights: Rounding = "published",
    files: Callable[[str], PackedFiles] | None = None,
    mtp: bool = False,
    kv_cache_type: KvCacheType = "auto",
    *,
    map_trunk: bool = False,
    has_all_experts: bool = False,
) -> LoadedModel:
    """Load the trunk and the tokenizer, and bind the MoE layers.

    Args:
        source: A checkpoint, or a node's store with the trunk in it.
        dtype: The dtype to compute in; None for the checkpoint's own.
        decode: ``lean`` for the native backend, ``generic`` for the transformers backend, ``auto`` for the native
            backend where it supports the family.
        device: The GPUs to compute on, ``cuda`` or ``vulkan`` for all of the machine's through that API, ``auto`` for
            those if there are any, or None for the CPU.
        weights: The precision to which unquantized weights are rounded.
        files: Returns the directory for packed weights of a given precision; None to pack them in RAM.
        mtp: Whether to load the multi-token prediction layer, if there is one.
        kv_cache_type: ``q8_0`` for an 8-bit KV cache, ``auto`` for one with as many bits as ``dtype``.
        map_trunk: Whether the native backend maps the trunk from ``files``, as it always does beside a GPU, and
            if `PackedFiles.repays_copy`. Loading then takes RAM for one matrix at a time, both as stored and packed.
            Later loads do not read those matrices from the source, if `WeightSource.is_identified`.
        has_all_experts: Whether all experts will be loaded next. If they have packed files, that begins at once.

    Raises:
        CapacityError: The trunk cannot be mapped, and does not fit in RAM.
        CheckpointError: Something is missing, damaged or unsupported, or the native backend was required and cannot
            run this model.
        GpuError: A GPU was required and none can be used.
    """
    dtype = dtype or source.dtype
    gpus, gpu_wanted, gpu_warning = _gpus(device)
    rounded = _EXPERT_KINDS[weights]
    sizes = packed_expert_bytes(source, dtype, rounded)
    is_unified = any(gpu.integrated for gpu in gpus)
    place: PackedFiles | None = None
    if files is not None and (is_unified or are_experts_large(max(sizes), source.expert_bytes_total)):
        with contextlib.suppress(OSError):
            stored = str(stored_dtype(source, source.layers, dtype)).removeprefix("torch.")
            place = files(stored if weights == "published" else weights)
    may_be_native = decode != "generic" and source.family in FAMILIES
    is_repaid = place is not None and place.repays_copy(source.trunk_bytes - source.table_bytes)
    trunk_files = place if may_be_native and (map_trunk or gpus or is_repaid) else None
    if trunk_files is not None:
        trunk_files.map_trunk_ahead()
    stream = None
    if has_all_experts and place is not None:
        stream = _stream_experts(source, place, dtype, rounded, sizes, has_gpu=bool(gpus))
    with _closed_on_error(stream), _explaining_errors(source):
        trunk = load_trunk(source, dtype, lazy=trunk_files is not None)
        layers = bind_experts(trunk.module)
        native = _native_model(source, trunk, layers, dtype, weights, decode, kv_cache_type, trunk_files, gpus)
        if native is None and trunk_files is not None:  # the transformers backend computes with the parameters
            require_ram(source.trunk_bytes - source.table_bytes)
            trunk = load_trunk(source, dtype)
            layers = bind_experts(trunk.module)
        module = trunk.module
        if native is None and kv_cache_type != "auto":
            raise CheckpointError(f"{source.origin}: only the native backend supports --kv-cache-type: omit it")
        modules = None if native else TransformersModel(trunk, layers, module.config, dtype)
        if gpus and (native is None or native.gpu_unsupported):
            only_native = "GPUs compute only the model families of the native backend"
            reason = only_native if native is None else f"GPUs do not compute {native.gpu_unsupported}"
            gpus = ()
            gpu_warning = _cpu_warning(GpuError(reason), insists=gpu_wanted)
        if native is not None:
            compile_for_trunk(gpus, native)
        with start_phase("tokenizer"):  # It holds the GIL, which the compilers do not need.
            tokenizer = load_tokenizer(source.directory)
    own = native or modules
    assert own is not None
    if native is not None and getattr(source.config, "ple_layer_ids", None):
        native.table.pad_token = _image_token(source, tokenizer)
    drafter = None
    draft_warning = ""
    try:
        drafter = _own_mtp(source, native, place) if mtp else None
    except Exception as error:  # the model generates the same tokens without it
        draft_warning = f"the model's own drafter is off: {brief(error)}"
        _log.info("%s", draft_warning)
    if place is not None:
        place.remove_unused_trunk()
    if native is not None and native.mapped_files:
        native.release_all_pages()
        system.release_free_memory()
    return LoadedModel(
        trunk=module,
        tokenizer=tokenizer,
        config=source.config,
        layers=layers,
        experts=tuple(ExpertId(layer.layer, index) for layer in layers for index in range(layer.n_experts)),
        dtype=dtype,
        context_length=source.context_length,
        vocabulary_size=source.shape.vocabulary_size,
        eos_ids=_eos_ids(module, tokenizer),
        cache=own.cache,
        expert_bytes=sizes,
        compact_bytes=packed_expert_bytes(source, dtype, rounded, compact=True),
        native=native,
        modules=modules,
        gpus=gpus,
        gpu_wanted=gpu_wanted,
        gpu_warning=gpu_warning,
        rounded=rounded,
        files=place,
        mtp=drafter if isinstance(drafter, MtpModel) else None,
        assistant=drafter if isinstance(drafter, Assistant) else None,
        sizes=own,
        sampling=recommended_sampling(module.generation_config),
        never=(_tokens(module, "suppress_tokens"), _tokens(module, "begin_suppress_tokens")),
        source=source,
        draft_warning=draft_warning,
        stream=stream,
    )


@contextlib.contextmanager
def _closed_on_error(stream: ExpertStream | None) -> Iterator[None]:
    try:
        yield
    except BaseException:
        if stream is not None:
            stream.close()
        raise


@contextlib.contextmanager
def _explaining_errors(source: WeightSource) -> Iterator[None]:
    """Turn the errors that torch and transformers raise in a model's first forward pass into a `CheckpointError`."""
    try:
        yield
    except (RuntimeError, ValueError) as error:
        raise CheckpointError(
            f"{source.origin}: this {source.family} model cannot compute: {brief(error)}; "
            "compare its config.json with the published one"
        ) from error


def _image_token(source: WeightSource, tokenizer: Any) -> int:
    """Return the token that Qwen4's n-grams hash for an image row. A GGUF model's config.json does not name it."""
    named = getattr(load_config(source.directory), "image_token_id", None)
    return int(tokenizer.get_added_vocab().get("<|image_pad|>", 0) if named is None else named)


def _tokens(module: Any, name: str) -> tuple[int, ...]:
    """Return the valid token ids of a list in generation_config.json."""
    vocabulary = module.get_input_embeddings().num_embeddings
    found = getattr(module.generation_config, name, None) or ()
    return tuple(token for token in found if isinstance(token, int) and 0 <= token < vocabulary)


@start_phase("trunk")
def _native_model(
    source: WeightSource,
    trunk: Trunk,
    layers: tuple[ExpertsModule, ...],
    dtype: torch.dtype,
    weights: Rounding,
    decode: Decode,
    kv_cache_type: KvCacheType,
    files: PackedFiles | None,
    gpus: Sequence[Device],
) -> NativeModel | None:
    if decode == "generic":
        return None
    try:
        kept = Kind.Q8_0 if kv_cache_type == "q8_0" else None
        on_shapes = partial(compile_for_shapes, gpus, source, dtype, _EXPERT_KINDS[weights])
        return NativeModel(trunk.module, layers, dtype, trunk.matrices, _TRUNK_KINDS[weights], kept, files, on_shapes)
    except ValueError as error:
        raise CheckpointError(f"{source.origin}: {error}") from error
    except UnsupportedModelError as error:
        if decode == "lean":
            known = ", ".join(sorted(FAMILIES))
            raise CheckpointError(
                f"{source.directory}: the native backend cannot run it: {error}; "
                f"use generic or auto (native families: {known})"
            ) from error
        _log.info("the transformers backend runs this model: %s", error)
        return None


def load_mtp(
    source: WeightSource, found: MtpFiles, native: NativeModel, files: PackedFiles | None
) -> MtpModel | Assistant:
    """Load a model's multi-token prediction layer or assistant.

    Raises:
        CheckpointError: It is damaged, belongs to another model, or cannot be run here.
    """
    if found.sliding:
        try:
            return Assistant(found, native, files)
        except ValueError as error:
            raise CheckpointError(f"{found.origin}: {error}") from error
    try:
        if (layer := open_mtp(source, found)) is None:
            raise ValueError("its tensors are missing")
        model = MtpModel(layer, native, files)
        _draft_once(model, native)
        model.release_pages()
    except Exception as error:  # the layer is built by its family's code, which may expect a whole model
        # A message about the one-layer model would blame the checkpoint, so only its first part applies.
        reason = brief(error).removeprefix(f"{source.origin}: ").partition("; ")[0]
        raise CheckpointError(f"this node cannot run the MTP layer of this {source.family} model ({reason})") from error
    return model


def _draft_once(model: MtpModel, main: NativeModel) -> None:
    """Draft one token, so that a layer that cannot compute fails now and not in a request."""
    sequence = MtpDrafts(model, 2 * model.native.block_bytes, ThreadPool(1)).sequence()
    sequence.note(0, torch.ones(1, main.hidden))
    sequence.logits([0, 0], [])
    sequence.close()


@start_phase("drafter")
def _own_mtp(
    source: WeightSource, native: NativeModel | None, files: PackedFiles | None
) -> MtpModel | Assistant | None:
    """Load the MTP layer or assistant that comes with a model, if there is one. Raises as `load_mtp`."""
    found = find_mtp(source)
    if found is None:
        return None
    with contextlib.closing(found):
        if native is None:
            raise CheckpointError(NO_DRAFTS)
        return load_mtp(source, found, native, files)


def _open_gpus(device: torch.device | str) -> Sequence[Device]:
    """Open the GPUs that ``--device`` names. ``auto`` prefers CUDA to Vulkan."""
    if device == "vulkan":
        return vulkan.open_gpus(required=True)
    if device != "auto":
        return open_gpus(torch.device(device).index)
    found = list[Device]()
    try:
        found = open_gpus(None)
        if isinstance(found[0], CudaGpu):
            find_compiler()
    except GpuError as error:
        if others := vulkan.instead_of_cuda(error):
            return others
        if not found:
            raise
    return [gpu for gpu in found if not gpu.integrated] or found


def usable_gpus(device: str) -> Sequence[Device]:
    """Open the GPUs that a value of ``--device`` names. Returns none if they cannot be opened."""
    try:
        return () if device == "cpu" else _open_gpus(device)
    except GpuError:
        return ()


def _gpus(device: Device | list[Device] | torch.device | str | None) -> tuple[tuple[Device, ...], bool, str]:
    """Return the GPUs to compute on, whether the user requires them, and `LoadedModel.gpu_warning`."""
    if device is None or str(device) == "cpu":
        return (), False, ""
    insists = device != "auto"
    try:
        if isinstance(device, str | torch.device):
            gpus = _open_gpus(device)
        else:
            gpus = device if isinstance(device, list) else [device]
        return tuple(gpus), insists, ""
    except GpuError as error:
        return (), False, _cpu_warning(error, insists=insists)


def _cpu_warning(error: GpuError, *, insists: bool) -> str:
    """Log and return why the CPU computes beside a GPU. Raises `GpuError` if the user ``insists`` on one."""
    if insists:
        raise GpuError(f"no GPU can be used: {error}; omit --device, or use --device cpu") from error
    if error.no_gpu:
        return ""
    warning = f"{error}: this node computes with its processor (CPU) instead"
    if error.needs_restart:
        warning += f"; {error.restart_advice}"
    _log.warning("%s", warning)
    return warning


def packed_expert_bytes(
    source: WeightSource, dtype: torch.dtype, rounded: Kind | None = None, *, compact: bool = False
) -> tuple[int, ...]:
    """Return the size in bytes of one packed expert, by MoE layer."""
    known: dict[tuple[object, ...], int] = {}

    def size_of(layer: MoeLayer) -> int:
        kind = _form_of(layer)
        if kind not in known:
            shapes = expert_shapes(source, layer.ordinal, stored_dtype(source, [layer], dtype))
            try:
                known[kind] = expert_bytes(shapes, rounded, compact=compact)
            except ValueError as error:
                raise CheckpointError(f"{source.origin}: {error}") from error
        return known[kind]

    return tuple(map(size_of, source.layout.layers))


def _form_of(layer: MoeLayer) -> tuple[object, ...]:
    """Return a key that is equal for layers whose experts have the same shapes and quantization."""
    return tuple((piece.spec, piece.part, piece.parameter) for piece in layer.pieces)


def _eos_ids(trunk: Any, tokenizer: Any) -> frozenset[int]:
    """Every token that the tokenizer, the configuration or the generation configuration names as an end.

    They often differ after a fine-tune. A configuration that names none has its family's default, which can be an
    ordinary token of this vocabulary: ends are tokens that were added to it.
    """
    named: set[int] = set()
    for ids in (
        tokenizer.eos_token_id,
        trunk.generation_config.eos_token_id,
        getattr(trunk.config, "eos_token_id", None),
    ):
        if ids is not None:
            named.update(ids if isinstance(ids, (list, tuple)) else [ids])
    return frozenset(named & tokenizer.added_tokens_decoder.keys() or named)
