"""Drafts tokens for speculative decoding with a small model that has the served model's vocabulary.

The draft model runs on the CPU, on the engine's compute thread. It starts on a request only after the first token has
been sent, and prefills a few rows before each decode step until it has caught up.

It sees a window of the request: the first few tokens, on which attention depends (Xiao et al. 2023, "Attention Sinks"),
and the latest ones. That bounds its time and memory for any prompt, and prompt lookup still finds the earlier text.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from ctypes import byref
from dataclasses import dataclass
from typing import cast
from weakref import finalize

import numpy as np
import torch
from torch import Tensor

from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.backends.native.backend import NativeBackend, NativeBatch
from meshmoe.engine.backends.native.model import NativeModel
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.kvcache.blocks import BLOCK_TOKENS, KvSequence, NoBlocksError, Row
from meshmoe.engine.runtime.job import Job
from meshmoe.engine.speculative import OFF, DraftSequence, common_length
from meshmoe.model.store.source import WeightSource
from meshmoe.native.library import TAKEN_BACK, ThreadPool, library

WINDOW_TOKENS = 2048
"""The most tokens that a draft model sees. A full window starts again from its last quarter."""

SINK_TOKENS = 4
"""The number of a request's first tokens that always stay in the window."""

PREFILL_ROWS = 64
"""The most rows that a draft model prefills before one decode step."""

SEQUENCES = 3
"""The number of full windows that its KV cache holds: one for each request that ``--drafts auto`` lets it draft for."""


@dataclass(frozen=True, slots=True)
class DraftWeights:
    """A loaded draft model. It is read-only, so several engines may share it.

    Attributes:
        native: Its trunk.
        pool: All its experts.
        window_tokens: The most tokens that it sees.
        served_logits: The number of logits of the served model, which may be padded differently.
        source: Its files, from which some tables may be mapped.
    """

    native: NativeModel
    pool: ExpertPool
    window_tokens: int
    served_logits: int
    source: WeightSource

    @property
    def weight_bytes(self) -> int:
        """The RAM that its weights take."""
        return self.native.ram_bytes + self.pool.used_bytes

    @property
    def kv_bytes(self) -> int:
        """The memory that an engine reserves for its KV cache."""
        blocks = SEQUENCES * (self.window_tokens // BLOCK_TOKENS + 1)
        return blocks * self.native.block_bytes + 2 * SEQUENCES * self.native.state_bytes

    def open(self, threads: ThreadPool, flush: Callable[[], None]) -> ModelDrafts:
        """Allocate the working state for one engine. ``flush`` delivers the tokens that have been generated."""
        return ModelDrafts(self, threads, flush)


@dataclass(frozen=True, slots=True)
class _UninterruptedJob:
    """Stands in for a `Job` in passes that never yield, so that all requests can share one workspace."""

    checkpoint: Callable[[], None]
    stop: None = None


class ModelDrafts:
    """A draft model's working state in one engine. Only the compute thread may use it."""

    def __init__(self, weights: DraftWeights, threads: ThreadPool, flush: Callable[[], None]) -> None:
        self.weights = weights
        self.backend = NativeBackend(
            ResidentExperts(weights.native, weights.pool), None, weights.kv_bytes, threads, OFF
        )
        self._batch = NativeBatch(self.backend, cast(Job, _UninterruptedJob(flush)))
        self._stats = GenerationStats()
        self._padded = np.full(weights.served_logits, -np.inf, np.float32)
        # The batch leads back to this object through `flush`, so a finalizer that held it would keep the engine alive.
        finalize(self, library().meshmoe_clear, byref(self._batch.workspace)).atexit = False

    def sequence(self) -> ModelSequence:
        """Begin drafting for one request."""
        return ModelSequence(self)

    def read(self, sequence: KvSequence, tokens: Sequence[int], *, logits: bool) -> Tensor | None:
        """Append tokens to a sequence. With ``logits``, return those after the last one, in the served model's size.

        Raises:
            NoBlocksError: The KV cache is full.
            MemoryError: The workspace cannot be allocated.
        """
        rows = [Row(sequence, token, self._stats, logits=False) for token in tokens]
        rows[-1] = rows[-1]._replace(logits=logits)
        for found in self._batch.execute(rows):
            if len(found) >= len(self._padded):
                return found[: len(self._padded)]
            self._padded[: len(found)] = found.numpy()
            return torch.from_numpy(self._padded)
        return None


class ModelSequence(DraftSequence):
    """One request's window in a draft model."""

    def __init__(self, drafts: ModelDrafts) -> None:
        self._drafts = drafts
        self._sequence = drafts.backend.sequence()
        self._tokens: list[int] = []
        """The tokens in the KV cache."""
        self._start = SINK_TOKENS
        self._seen = 0
        """The request's position at which the window continues after the sinks, and its length at the last call."""

    def logits(self, ids: Sequence[int], ahead: Sequence[int]) -> Tensor | None:
        """See `DraftSequence.logits`. It returns None until the prefill has caught up."""
        sequence = self._sequence
        verified = self._window(ids, len(ahead))
        wanted = verified + self._known(ahead)
        if not verified or len(wanted) > self._drafts.weights.window_tokens:
            return None
        # A recurrent state rolls back only within the last pass, so every pass then includes all unverified tokens.
        firm = len(wanted) if sequence.state is None else len(verified)
        sequence.truncate(min(common_length(self._tokens, wanted), firm - 1))
        try:
            if len(wanted) - sequence.length > TAKEN_BACK and sequence.length < len(verified) - 1:
                end = min(len(verified) - 1, sequence.length + PREFILL_ROWS)
                self._drafts.read(sequence, verified[sequence.length : end], logits=False)
            if len(wanted) - sequence.length > TAKEN_BACK:
                return None
            return self._drafts.read(sequence, wanted[sequence.length :], logits=True)
        except (NoBlocksError, MemoryError):  # generation continues without drafts
            sequence.close()
            return None
        finally:
            self._tokens = wanted[: sequence.length]

    def close(self) -> None:
        """Free the KV cache."""
        self._sequence.close()
        self._tokens = []

    def _window(self, ids: Sequence[int], ahead: int) -> list[int]:
        """Return the verified tokens that the model should see, moving the window if it is full or far behind."""
        most = self._drafts.weights.window_tokens
        if len(ids) - self._seen > most // 4 or SINK_TOKENS + len(ids) - self._start + ahead > most:
            self._start = max(SINK_TOKENS, len(ids) - most // 4)
        self._seen = len(ids)
        return self._known([*ids[:SINK_TOKENS], *ids[self._start :]])

    def _known(self, tokens: Sequence[int]) -> list[int]:
        """Leave out image rows, and tokens that only the served model has."""
        vocabulary = self._drafts.weights.native.vocabulary
        return [token for token in tokens if 0 <= token < vocabulary]
