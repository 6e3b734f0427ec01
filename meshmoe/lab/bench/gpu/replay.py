"""Replays recorded hits on a GPU's drafter, because no MTP layer or assistant predicts random weights.

The drafter does all of its work on the GPU. Only the tokens that it returns are replaced.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from unittest.mock import patch

from meshmoe.engine.backends.base import Backend
from meshmoe.engine.speculative import DraftSequence, PromptLookup
from meshmoe.native.library import SamplingTable

_CONFIDENCE = 0.7
"""The same for every token, so it says nothing about which of them are right."""


@contextmanager
def replayed_drafts(backend: Backend, tokens: Sequence[int], hits: str) -> Iterator[None]:
    """Script the drafts of the requests that start within the block, and turn prompt lookup off.

    Args:
        backend: Its ``mtp`` must be on a GPU.
        tokens: The prompt, followed by the tokens that will be generated.
        hits: Repeats over the output, with a ``1`` where a draft token is right, and a ``0`` where it is wrong.
    """
    drafts = backend.mtp
    assert drafts is not None
    new_sequence = drafts.sequence

    def scripted() -> DraftSequence:
        sequence = new_sequence()
        draft_run = sequence.draft_run

        def replay(
            ids: Sequence[int], ahead: Sequence[int], count: int, sampling: SamplingTable
        ) -> list[tuple[int, float]]:
            drafted = draft_run(ids, ahead, count, sampling)
            true_tokens = tokens[len(ids) + len(ahead) :][: len(drafted)]
            return [
                (token if hits[place % len(hits)] == "1" else int(token == 0), _CONFIDENCE)
                for place, token in enumerate(true_tokens, sampling.place)
            ]

        vars(sequence)["draft_run"] = replay
        return sequence

    with patch.object(drafts, "sequence", scripted), patch.object(PromptLookup, "draft", lambda *_: None):
        yield


def drafts_on_gpu(backend: Backend) -> bool:
    """Return whether a backend has an MTP layer or an assistant on a GPU."""
    device = getattr(backend.mtp, "device", None)
    return device is not None and device.gpu is not None
