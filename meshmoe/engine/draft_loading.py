"""Loads what ``--draft-model`` names, checks that it suits the served model, and gives a backend its drafters."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any
from weakref import ref

from meshmoe.core.errors import CapacityError, CheckpointError
from meshmoe.core.resources import memory
from meshmoe.core.units import format_size
from meshmoe.engine.backends.base import Backend
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.backends.native.drafters.assistant import Assistant, AssistantDrafts
from meshmoe.engine.backends.native.drafters.draft_model import WINDOW_TOKENS, DraftWeights, ModelDrafts
from meshmoe.engine.backends.native.drafters.mtp import MEMORY_SHARE_MAX as MTP_SHARE_MAX
from meshmoe.engine.backends.native.drafters.mtp import MtpDrafts, MtpModel
from meshmoe.engine.kvcache.pool import BlockPool
from meshmoe.engine.kvcache.remote import local_layers
from meshmoe.engine.loaded_model import NO_DRAFTS, LoadedModel, load_model, load_mtp
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.mtp_files import open_mtp_files
from meshmoe.model.tokenizer import load_tokenizer

_DIFFERENT_SHARE_MAX = 0.03
"""The share of the served model's tokens that may differ. Models of one family differ in special and unused tokens."""

_MEMORY_SHARE_MAX = 0.5
"""The share of the machine's free memory that a draft model may take."""

_BITS = 8.5
"""Bits per weight in Q8_0."""


def with_draft_model(model: LoadedModel, path: Path, cache_dir: Path | None = None) -> LoadedModel:
    """Return the model with a draft model, whose float weights are quantized to 8 bits.

    ``path`` is the directory or GGUF file of a small model, of an MTP layer, or of a Gemma 4 assistant.

    Raises:
        CheckpointError: It is damaged, or cannot draft for this model. The message gives the reason.
        CapacityError: There is too little memory for it.
    """
    if model.native is None:
        raise CheckpointError(NO_DRAFTS)
    if (found := open_mtp_files(path, model.source)) is not None:
        with closing(found):
            layer = load_mtp(model.source, found, model.native, model.files)
        base = replace(model, draft_warning="")  # the new layer replaces the model's own
        return replace(base, assistant=layer) if isinstance(layer, Assistant) else replace(base, mtp=layer)
    source = Checkpoint.open(path, cache_dir=cache_dir)
    try:
        return replace(model, draft_model=_load_draft_model(source, model.tokenizer, model.native.logits))
    except BaseException:
        source.close()
        raise


def _load_draft_model(source: Checkpoint, served_tokenizer: Any, served_logits: int) -> DraftWeights:
    _check_vocabulary(served_tokenizer, load_tokenizer(source.directory))
    size_bytes = draft_model_bytes(source)
    if size_bytes > _MEMORY_SHARE_MAX * (free_bytes := memory().available_bytes):
        raise CapacityError(f"it needs {format_size(size_bytes)}, and only {format_size(free_bytes)} of memory is free")
    small = load_model(source, weights="8bit")
    if small.native is None:
        raise CheckpointError(f"the native backend does not run this {source.family} model")
    pool = ExpertPool(sum(small.expert_bytes[expert.layer] for expert in small.experts))
    for expert in small.experts:
        pool.add(expert, small.load_expert(source, expert))
    window_tokens = min(WINDOW_TOKENS, small.context_length, small.cache.switch_tokens or WINDOW_TOKENS)
    return DraftWeights(small.native, pool, window_tokens, served_logits, source)


def draft_model_bytes(source: Checkpoint) -> int:
    """Estimate the RAM of a draft model's weights from its headers."""
    stored_bytes = source.trunk_bytes + sum(map(source.expert_bytes, source.experts()))
    return int(stored_bytes * min(1.0, _BITS / source.weight_bits))


def drafter_weight_bytes(backend: Backend) -> int:
    """Return the size of the weights of a backend's drafters, including an MTP layer that has come from a peer."""
    size_bytes = 0
    if isinstance(backend.mtp, MtpDrafts | AssistantDrafts):
        size_bytes += backend.mtp.model.weight_bytes
    if isinstance(backend.draft_model, ModelDrafts):
        size_bytes += backend.draft_model.weights.weight_bytes
    return size_bytes


def drafter_kv_caches(backend: Backend) -> list[BlockPool]:
    """Return the KV caches that a backend's drafters have in RAM."""
    caches = []
    if isinstance(backend.mtp, MtpDrafts) and backend.mtp.device.gpu is None:
        caches.append(backend.mtp.blocks)
    if isinstance(backend.draft_model, ModelDrafts):
        caches.append(backend.draft_model.backend.blocks)
    return caches


def attach_drafters(backend: Backend, model: LoadedModel, flush: Callable[[], None]) -> None:
    """Give a new backend the model's draft model and assistant. ``flush`` delivers the tokens generated so far."""
    if model.draft_model is not None:
        backend.draft_model = model.draft_model.open(backend.threads, flush)
    if model.assistant is not None:
        attach_mtp(backend, model.assistant)


def attach_mtp(backend: Backend, layer: MtpModel | Assistant) -> None:
    """Let the requests that start from now on draft with an MTP layer or an assistant."""
    if isinstance(layer, MtpModel):
        kv_bytes = backend.blocks.capacity * layer.native.block_bytes
        backend.mtp = MtpDrafts(layer, kv_bytes, backend.threads, ref(backend))
    else:
        backend.mtp = AssistantDrafts(layer, backend.threads, ref(backend))


def move_mtp_to_gpu(backend: Backend) -> None:
    """Copy a new backend's MTP layer or assistant to its GPU, which the first request would otherwise wait for."""
    if isinstance(backend.mtp, MtpDrafts | AssistantDrafts):
        backend.mtp.update_device()


def draft_warning(backend: Backend, model: LoadedModel) -> str:
    """Return why a draft source is turned off or slow at present, or nothing."""
    mtp = backend.mtp
    if isinstance(mtp, AssistantDrafts) and mtp.model.layers_read & ~local_layers(backend.pipelines):
        if mtp.model.stage_of(backend.pipelines) is None:
            return "the Gemma assistant is off, because the two layers that it reads are on different nodes"
        return mtp.peer_problem and f"the Gemma assistant is off: {mtp.peer_problem}"
    return "; ".join(filter(None, (_device_warning(backend), model.draft_warning, backend.draft_warning)))


def _device_warning(backend: Backend) -> str:
    """Return why the drafters of a model on a GPU do not run there, or nothing."""
    mtp = backend.mtp
    if isinstance(mtp, MtpDrafts | AssistantDrafts):
        if problem := mtp.device.problem:
            what = "the CPU computes the MTP layer" if isinstance(mtp, MtpDrafts) else "the Gemma assistant is off"
            return f"{what}: {problem}; free VRAM or lower --context, and run `meshmoe restart`"
        if (gpu := mtp.device.gpu) is not None and gpu.failure and backend.gpu is not None:
            return f"drafts are skipped, because {gpu.failure}: close other programs that use the GPU"
    if backend.draft_model is not None and backend.gpu is not None:
        return "the CPU computes the draft model, although a GPU serves: compare the speed without --draft-model"
    return ""


def has_memory_for_mtp(model: LoadedModel) -> bool:
    """Return whether an MTP layer like the model's last one could be loaded, with its experts in 4 bits."""
    if model.native is None:
        return False
    last = model.source.layers[-1]
    size_bytes = last.expert_bytes * last.n_experts * min(1.0, 4.5 / model.source.weight_bits)
    return size_bytes <= MTP_SHARE_MAX * memory().available_bytes


def _check_vocabulary(served: Any, drafting: Any) -> None:
    """Raise `CheckpointError` unless the two tokenizers give nearly all tokens the same ids."""
    ours = served.get_vocab()
    theirs = drafting.get_vocab()
    different = sum(theirs.get(token) != number for token, number in ours.items())
    if different > _DIFFERENT_SHARE_MAX * len(ours):
        raise CheckpointError(f"its vocabulary differs in {different:,} of the served model's {len(ours):,} tokens")
