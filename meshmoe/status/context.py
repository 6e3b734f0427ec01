"""Explains a starting node's context length, which follows the mesh's free memory unless an option sets it."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from meshmoe.core.ids import NodeId
from meshmoe.mesh.gossip.roster import Views
from meshmoe.status.schema import ModelStatus

_FILE = "context"
"""The file in the state directory with the model's digest and the context length of the last start."""


def context_note(
    model: ModelStatus, state_dir: Path, kv_cache_bytes: int | None, context_tokens: int | None = None
) -> str:
    """Describe the context and how it differs from that of the last start, and record it for the next. Blocks."""
    file = state_dir / _FILE
    before = None
    with suppress(OSError, ValueError):
        digest, tokens = file.read_text(encoding="utf-8").split()
        before = int(tokens) if digest == model.digest else None
    note = f"context: {model.context_tokens:,} tokens"
    if before != model.context_tokens:
        with suppress(OSError):  # a node also runs on a read-only disk
            file.write_text(f"{model.digest} {model.context_tokens}\n", encoding="utf-8")
        if before is not None:
            note += f" ({before:,} at the last start)"
    if model.context_tokens >= model.model_context_tokens:
        is_cut = context_tokens is not None and context_tokens > model.model_context_tokens
        return f"{note}; the model allows no more, despite --context {context_tokens}" if is_cut else note
    why = "free memory limits it: another machine adds to it, and --context TOKENS sets it"
    if kv_cache_bytes is not None:
        why = "--kv-cache limits it"
    elif context_tokens is not None and model.context_tokens >= context_tokens:
        why = "--context limits it"
    elif context_tokens is not None:
        why = f"the machines so far have too little memory for --context {context_tokens}"
    return f"{note}; the model allows {model.model_context_tokens:,}, but {why}"


class LastContext(NamedTuple):
    """The context that the shared model had when it was unloaded, and what else had the nodes' memory then."""

    tokens: int
    neighbors: Mapping[tuple[NodeId, int], frozenset[str]]

    @classmethod
    def of(cls, tokens: int, views: Views) -> LastContext:
        """Record the present context."""
        return cls(tokens, _neighbors(views))

    def expected_tokens(self, views: Views) -> int:
        """Return the context that a request would get; 0 if other processes or further models make that uncertain."""
        now = _neighbors(views)
        is_as_before = now.keys() == self.neighbors.keys() and all(now[run] <= self.neighbors[run] for run in now)
        return self.tokens if is_as_before else 0


def _neighbors(views: Views) -> dict[tuple[NodeId, int], frozenset[str]]:
    """Return the loaded local models of each running process."""
    return {
        (node, view.generation): frozenset(model.name for model in view.models if model.memory_bytes)
        for node, view in views.items()
    }
