"""Runs ``meshmoe``, but with ``--draft-model`` replaced by a drafter that replays recorded hits.

No draft model predicts random weights. This one is told the tokens that a prompt will get, and is right or wrong where
a real pair of models was. It keeps the CPU busy for as long as a draft would take, but reads no weights, and its
confidence says nothing. Prompt lookup is off. It exists only for benchmarks.
"""

from __future__ import annotations

import hashlib
import os
import runpy
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from time import perf_counter
from typing import Any, cast

import msgspec
import torch
from torch import Tensor

from meshmoe.engine.loaded_model import LoadedModel
from meshmoe.engine.speculative import DraftSequence, PromptLookup
from meshmoe.loading import trunk

SCRIPT_VARIABLE = "MESHMOE_REPLAY_SCRIPT"
"""The environment variable that names the JSON file with the next request's `Script`."""

HITS = {
    "code": (
        (
            "1111111111101111111111111111111110111110011111111111111111111111"
            "1111111111001110111011011011111111111011111111111111111111111111"
        ),
        (
            "1010111011111111111011111111111111111110100101011111111111111111"
            "1111111101110111111111111111111011111111111111111111111111111111"
        ),
    ),
    "prose": (
        (
            "0001010111111001000001011111011111110011100111101010101011101101"
            "1011011010011110111111010011010011111101001110110010100011011110"
        ),
        (
            "0110010111111110011111110100101111011101110100100110111101101011"
            "0111000111111111111101000011010010110010010011110101111001011101"
        ),
    ),
}
"""Where SmolLM2-135M-Instruct predicted SmolLM2-1.7B-Instruct's next token, in 8 bits at temperature 0, for the prompts
of `meshmoe.lab.bench.servers.texts`."""

_BUSY_WORK = bytes(64 << 10)
"""Hashing this much releases the GIL, as the C library does."""


class Script(msgspec.Struct):
    """A request's length of prompt, its output, the `HITS` for it, and the seconds that a draft token takes."""

    prompt_tokens: int
    tokens: list[int]
    hits: str
    token_s: float


class ReplaySequence(DraftSequence):
    """Drafts one request according to the script."""

    def __init__(self, vocabulary: int) -> None:
        self._vocabulary = vocabulary
        self._script = cast("Script | None", None)

    def logits(self, ids: Sequence[int], ahead: Sequence[int]) -> Tensor | None:
        """See `DraftSequence.logits`."""
        began_s = perf_counter()
        path = Path(os.environ[SCRIPT_VARIABLE])
        if self._script is None and path.exists():
            self._script = msgspec.json.decode(path.read_bytes(), type=Script)
        script = self._script
        if script is None or not 0 <= (at := len(ids) + len(ahead) - script.prompt_tokens) < len(script.tokens):
            return None
        logits = torch.full((self._vocabulary,), -torch.inf)
        logits[(script.tokens[at] + (script.hits[at] == "0")) % self._vocabulary] = 0.0
        while perf_counter() < began_s + script.token_s:
            hashlib.sha256(_BUSY_WORK)
        return logits

    def close(self) -> None:
        """Do nothing, because it has no KV cache."""


class _ReplayModel:
    """Stands in for `DraftWeights` and for what that opens."""

    kv_bytes = 0

    def __init__(self, vocabulary: int) -> None:
        self._vocabulary = vocabulary

    def open(self, *_: object) -> _ReplayModel:
        """Return itself, because it has no working state."""
        return self

    def sequence(self) -> ReplaySequence:
        """Begin drafting for one request."""
        return ReplaySequence(self._vocabulary)


def _with_replay(model: LoadedModel, *_: object) -> LoadedModel:
    return replace(model, draft_model=cast(Any, _ReplayModel(model.vocabulary_size)))


if __name__ == "__main__":
    vars(trunk)["with_draft_model"] = _with_replay
    cast(Any, PromptLookup).draft = lambda *_: None
    runpy.run_module("meshmoe.cli.main", run_name="__main__")
