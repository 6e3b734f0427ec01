"""Loads the model that ``--draft-model`` names, and checks that it suits the served model."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

from meshmoe.core.errors import CapacityError, CheckpointError
from meshmoe.core.resources import memory
from meshmoe.core.units import format_size
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.backends.native.draft_model import WINDOW_TOKENS, DraftWeights
from meshmoe.engine.loaded_model import LoadedModel, load_model
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.tokenizer import load_tokenizer

DIFFERENT_SHARE_MAX = 0.03
"""The share of the served model's tokens that may differ. Models of one family differ in special and unused tokens."""

MEMORY_SHARE_MAX = 0.5
"""The share of the machine's free memory that a draft model may take."""

_BITS = 8.5
"""Bits per weight in Q8_0."""


def with_draft_model(model: LoadedModel, path: Path, cache_dir: Path | None = None) -> LoadedModel:
    """Return the model with a draft model, whose float weights are quantized to 8 bits.

    Args:
        model: The served model.
        path: The draft model's directory or GGUF file.
        cache_dir: See `Checkpoint.open`.

    Raises:
        CheckpointError: It is damaged, or cannot draft for this model. The message gives the reason.
        CapacityError: There is too little memory for it.
    """
    if model.native is None:
        raise CheckpointError("the served model runs on the transformers backend, which does not verify drafts")
    source = Checkpoint.open(path, cache_dir=cache_dir)
    _check_vocabulary(model.tokenizer, load_tokenizer(source.directory))
    stored_bytes = source.trunk_bytes + sum(map(source.expert_bytes, source.experts()))
    size_bytes = int(stored_bytes * min(1.0, _BITS / source.weight_bits))
    if size_bytes > MEMORY_SHARE_MAX * (free_bytes := memory().available_bytes):
        raise CapacityError(f"it needs {format_size(size_bytes)}, and only {format_size(free_bytes)} of memory is free")
    small = load_model(source, weights="8bit")
    if small.native is None:
        raise CheckpointError(f"the native backend does not run this {source.family} model")
    pool = ExpertPool(sum(small.expert_bytes[expert.layer] for expert in small.experts))
    for expert in small.experts:
        pool.add(expert, small.load_expert(source, expert))
    window_tokens = min(WINDOW_TOKENS, small.context_length, small.cache.switch_tokens or WINDOW_TOKENS)
    return replace(model, draft_model=DraftWeights(small.native, pool, window_tokens, model.native.logits))


def _check_vocabulary(served: Any, drafting: Any) -> None:
    """Raise `CheckpointError` unless the two tokenizers give nearly all tokens the same ids."""
    ours, theirs = served.get_vocab(), drafting.get_vocab()
    different = sum(theirs.get(token) != number for token, number in ours.items())
    if different > DIFFERENT_SHARE_MAX * len(ours):
        raise CheckpointError(f"its vocabulary differs in {different:,} of the served model's {len(ours):,} tokens")
