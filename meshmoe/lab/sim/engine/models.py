"""The simulation's models: a tiny one for each kind of KV cache, on both backends, with every kind of drafter."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Literal, NamedTuple
from unittest import mock

import torch
from safetensors.torch import load, save_file

from meshmoe.core.ids import ExpertId
from meshmoe.engine.backends.expert_pool import Expert
from meshmoe.engine.draft_loading import with_draft_model
from meshmoe.engine.loaded_model import Decode, LoadedModel, load_model
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.lab.models.tiny_drafters import make_assistant, make_with_mtp
from meshmoe.model.architecture import quiet_transformers
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.packed_files import PackedFiles

_CONTEXT_TOKENS = 1536
"""Long enough for standby copies and for the repair of lost layers."""

_SWITCH_TOKENS = 68
"""Many prompts end near two full blocks, so their responses cross this."""

_LONG_ROPE = {
    "rope_type": "longrope",
    "rope_theta": 10000.0,
    "factor": _CONTEXT_TOKENS / _SWITCH_TOKENS,
    "short_factor": [1.0] * 8,
    "long_factor": [1.0 + at for at in range(8)],
    "short_mscale": 1.0,
    "long_mscale": 1.2,
    "original_max_position_embeddings": _SWITCH_TOKENS,
}


class _ModelKind(NamedTuple):
    """How to make a model.

    Attributes:
        family: A name that `meshmoe.lab.models.tiny.tiny_config` accepts.
        share: Its relative frequency among the seeds. The transformers backend is many times slower.
        dtype: The dtype of its weights.
        decode: Chooses the backend; see `load_model`.
        drafter: Its own drafter, if any. On the native backend, it can also be its own draft model.
        context_tokens: Its context length.
        switches_rope: Whether a sequence changes its RoPE frequencies at `_SWITCH_TOKENS`, and is then computed again.
    """

    family: str
    share: float
    dtype: torch.dtype = torch.float32
    decode: Decode = "lean"
    drafter: Literal["mtp", "assistant"] | None = None
    context_tokens: int = _CONTEXT_TOKENS
    switches_rope: bool = False


KINDS = {
    "full attention": _ModelKind("qwen3_moe", 4, torch.bfloat16),
    "linear attention": _ModelKind("qwen3_next", 4, drafter="mtp"),
    "state space": _ModelKind("nemotron_h", 1),
    "sliding window": _ModelKind("gpt_oss", 1),
    "sliding window with an assistant": _ModelKind("gemma4_text", 1, drafter="assistant"),
    "latent attention": _ModelKind("deepseek_v3", 2, drafter="mtp"),
    "long RoPE": _ModelKind("phimoe", 1, switches_rope=True),
    "transformers": _ModelKind("qwen3_moe", 0.5, decode="generic", context_tokens=640),
    "transformers with long RoPE": _ModelKind("phimoe", 0.3, decode="generic", context_tokens=384, switches_rope=True),
    "transformers with linear attention": _ModelKind("qwen3_next", 0.2, decode="generic", context_tokens=320),
}


@dataclass(frozen=True, slots=True)
class Model:
    """A loaded model. It is read-only, so all nodes and seeds share it.

    Attributes:
        plain: The model without drafters.
        drafting: The model with each of its combinations of drafters.
        experts: The weights of all experts.
    """

    plain: LoadedModel
    drafting: tuple[LoadedModel, ...]
    experts: dict[ExpertId, Expert]


class _SmallFiles(PackedFiles):
    """Maps a tiny trunk as a real one is mapped, however full the disk is."""

    def is_worth_a_file(self, size_bytes: int) -> bool:
        return True

    def _has_room(self, size_bytes: int) -> bool:
        return True


@cache
def _directory() -> TemporaryDirectory[str]:
    """Return the directory of this process's checkpoints, which is deleted when the process ends."""
    return TemporaryDirectory(prefix="meshmoe-sim-", ignore_cleanup_errors=True)


@cache
def load_kind(name: str) -> Model:
    """Make and load one of `KINDS`."""
    with quiet_transformers(), mock.patch("meshmoe.native.packed_files.SIZE_BYTES_MIN", 0):
        return _load(KINDS[name], Path(_directory().name) / name.replace(" ", "-"))


def _load(kind: _ModelKind, path: Path) -> Model:
    _write(kind, path)
    checkpoint = Checkpoint.open(path)
    files = partial(_SmallFiles, path.with_suffix(".packed"), "model", "0" * 40)
    # Each mapping holds a file descriptor, and those of the drafters would exceed the default limit of macOS.
    own_files = files if kind.drafter is None else None
    own = load_model(checkpoint, decode=kind.decode, files=own_files, mtp=kind.drafter == "mtp", map_trunk=True)
    plain = replace(own, mtp=None)
    if kind.drafter == "assistant":
        make_assistant(checkpoint.config, path.with_suffix(".assistant"))
        own = with_draft_model(plain, path.with_suffix(".assistant"))
    drafting = [] if kind.drafter is None else [own]
    if plain.native is not None:
        small = with_draft_model(plain, path).draft_model
        drafting += [replace(model, draft_model=small) for model in (plain, *drafting)]
    experts = {expert: plain.load_expert(checkpoint, expert, in_ram=True) for expert in plain.experts}
    return Model(plain, tuple(drafting), experts)


def _write(kind: _ModelKind, path: Path) -> None:
    make = make_with_mtp if kind.drafter == "mtp" else make_tiny_checkpoint
    make(kind.family, path, dtype=kind.dtype)
    config = json.loads((path / "config.json").read_text("utf-8"))
    config["max_position_embeddings"] = kind.context_tokens
    if "original_max_position_embeddings" in (rope := config.get("rope_parameters") or {}):
        rope["original_max_position_embeddings"] = kind.context_tokens // 4
        rope["factor"] = 4.0
    if kind.switches_rope:
        config["original_max_position_embeddings"] = _SWITCH_TOKENS
        config["rope_parameters"] = _LONG_ROPE
    (path / "config.json").write_text(json.dumps(config), "utf-8")
    # Random recurrent states fade within a few tokens, which would hide a damaged one. Trained states last.
    tensors = load((path / "model.safetensors").read_bytes())
    for key, tensor in tensors.items():
        if key.endswith("A_log"):
            tensor.fill_(-6.0)
    save_file(tensors, path / "model.safetensors", {"format": "pt"})
