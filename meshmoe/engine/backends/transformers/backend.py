"""The transformers backend's forward passes, in which transformers' own modules compute the trunk.

Each sequence's rows go through the model's ``forward`` in a greenlet that can pause between layers. If a peer computes
the next layers, the greenlet resumes after them with the peer's output. Anything that may suspend the job is handed to
the job's own greenlet.

torch's matrix products give different bits for different numbers of rows. So a prompt is always split at the same
positions, each sequence is computed on its own, and there is no speculative decoding.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from time import perf_counter
from typing import Any

import greenlet
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from meshmoe.core.ids import ExpertId
from meshmoe.engine.backends.base import Backend
from meshmoe.engine.backends.batch import Batch, Run
from meshmoe.engine.backends.expert_pool import Expert, ExpertPool
from meshmoe.engine.backends.transformers.experts import aligned, combine, current_runner, group_by_expert
from meshmoe.engine.backends.transformers.model import TransformersModel, new_cache
from meshmoe.engine.kvcache.blocks import BLOCK_TOKENS, BlockPool, KvSequence, Row, State
from meshmoe.engine.kvcache.layout import ALL_LAYERS
from meshmoe.engine.remote_interface import Pipeline, PipelineError, RemoteExperts
from meshmoe.engine.runtime.job import Job
from meshmoe.engine.speculative import OFF
from meshmoe.model.architecture import ExpertsModule
from meshmoe.native.library import ThreadPool

_BLOCK_BYTES_MIN = 1024
"""The block size for models whose caches do not grow with the context."""


class TransformersBackend(Backend):
    """The backend for model families that the C library does not implement."""

    is_batch_invariant = False

    def __init__(
        self,
        model: TransformersModel,
        config: Any,
        layers: Sequence[ExpertsModule],
        pool: ExpertPool,
        remote: RemoteExperts | None,
        kv_bytes: int,
        threads: ThreadPool,
    ) -> None:
        # The pool only accounts for memory. Its blocks are empty, and each sequence's real cache is its `State`.
        blocks = BlockPool(max(_BLOCK_BYTES_MIN, BLOCK_TOKENS * model.cache.token_bytes), kv_bytes)
        super().__init__(model, blocks, remote, threads, OFF)
        self.model = model
        self.config = config
        self.layers = layers
        self.pool = pool

    def slow_paths(self) -> list[str]:
        """See `Backend.slow_paths`."""
        text = "the transformers backend computes this model, without batching, prefix caching or drafts"
        return [f"{text}: for more speed, choose one that the native backend runs"]

    def batch(self, job: Job) -> Batch:
        """See `Backend.batch`."""
        return TransformersBatch(self, job)

    def sequence(self, long: bool = False, pipelines: Sequence[Pipeline] = (), layers: int = ALL_LAYERS) -> KvSequence:
        """See `Backend.sequence`."""
        sequence = super().sequence(long, pipelines, layers)
        sequence.state = _Cache(self.blocks)
        return sequence

    def chunk(self, begin: int, prompt: int, length: int) -> int | None:
        """See `Backend.chunk`."""
        return self.model.cache.piece(begin, prompt, length)

    def serve(self, layer: int, experts: Sequence[Expert], rows: Sequence[Sequence[int]], hidden: Tensor) -> Tensor:
        """See `Backend.serve`."""
        module = self.layers[layer].module
        threads = self.threads.address
        held = zip(experts, rows, strict=True)
        return torch.cat([expert.compute(module, hidden[list(own)], threads) for expert, own in held])


class _Cache(State):
    """One sequence's transformers cache. It cannot be rolled back or shared.

    Attributes:
        cache: The transformers cache; None before the first pass.
        length: Number of tokens that all local layers have processed.
        reading: `length` plus the tokens in flight; -1 after a pass that did not finish.
    """

    possible = True
    count = 0

    def __init__(self, pool: BlockPool) -> None:
        super().__init__(pool)
        self.cache: Any = None
        self.length = self.reading = 0

    def reserve(self) -> None:
        """Do nothing, because the cache grows by itself."""

    def begin(self, digests: Sequence[bytes]) -> int:
        """Return 0, because there is no prefix caching."""
        return 0

    def go_back(self, length: int) -> int:
        """Keep the cache if it has exactly `length` tokens, and otherwise clear it. Returns its length."""
        if length and length == self.length == self.reading:
            return length
        self.cache = None
        self.length = 0
        self.reading = 0
        return 0

    def publish(self, digests: Sequence[bytes], first: int, length: int) -> None:
        """Do nothing, because there is no prefix caching."""


class TransformersBatch(Batch):
    """A `Batch` that runs one `SequencePass` per sequence."""

    def __init__(self, engine: TransformersBackend, job: Job) -> None:
        super().__init__(engine, job)
        self.engine = engine
        self.hidden = torch.empty(0)
        """The hidden states between two layers, ``[R, H]``."""
        self._passes: list[SequencePass] = []
        self._routed: NDArray[np.int32] = np.zeros((0, 0, 0), np.int32)
        self._held: NDArray[np.bool_] = np.zeros((0, 0, 0), np.bool_)

    def _open(self, rows: Sequence[Row], lengths: dict[KvSequence, int], runs: Sequence[Run]) -> None:
        model = self.engine.model
        self._routed = np.full((len(self.engine.layers), len(rows), model.top_k), -1, np.int32)
        self._held = np.zeros(self._routed.shape, np.bool_)
        self.hidden = torch.zeros(len(rows), model.hidden, dtype=model.dtype)
        self._passes = []
        for _, begin, end, position in runs:
            self._passes.append(SequencePass(self, slice(begin, end), rows[begin:end], position))

    def _release(self) -> None:
        for reading in self._passes:
            reading.close()
        self._passes = []

    def _compute(self, begin: int, end: int) -> None:
        began = perf_counter()
        waited_s = self.peers.waited_s
        for reading in self._passes:
            reading.compute(begin, end)
        self.computed_s += perf_counter() - began - (self.peers.waited_s - waited_s)

    def _put(self, hidden: Tensor, rows: slice | list[int]) -> None:
        self.hidden[rows] = hidden

    def _hidden(self, rows: Sequence[int] | None = None) -> Tensor:
        return self.hidden if rows is None else self.hidden[list(rows)]

    def logits(self) -> Sequence[Tensor]:
        """See `Batch.logits`."""
        return [row for reading in self._passes if reading.logits is not None for row in reading.logits.float()]

    def _chosen(self) -> NDArray[np.int32]:
        return self._routed

    def _resident_mask(self, chosen: NDArray[np.int32]) -> NDArray[np.bool_]:
        return self._held

    def compute_experts(
        self, reading: SequencePass, experts: ExpertsModule, hidden: Tensor, index: Tensor, weights: Tensor
    ) -> Tensor:
        """Compute a layer's experts for one sequence; see `LayerRunner.run`."""
        reading.in_job(self._yield_to_scheduler)
        layer = experts.layer
        place = reading.place
        groups = group_by_expert(index, weights)
        held = {at: self.engine.pool.get(ExpertId(layer, at)) for at in groups}
        away = {at: groups[at].rows.tolist() for at in groups if held[at] is None and at < experts.n_experts}
        pending = self.peers.ask(layer, aligned(hidden), away) if away else None
        outputs = dict[int, Tensor]()
        try:
            for at, expert in held.items():
                if at not in away:
                    x = hidden.index_select(0, groups[at].rows)
                    outputs[at] = x if expert is None else expert.compute(experts.module, x, reading.threads)
        except BaseException:
            if pending is not None:
                pending.call.abandon()
            raise
        if pending is not None:
            outputs |= reading.in_job(partial(self.peers.outputs, pending))
        chosen = index.reshape(place.stop - place.start, -1).numpy()
        chosen = np.where(chosen < experts.n_experts, chosen, -1)
        self._routed[layer, place, : chosen.shape[1]] = chosen
        self._held[layer, place, : chosen.shape[1]] = (chosen >= 0) & ~np.isin(chosen, list(away))
        return combine(experts.module, hidden, groups, outputs)


class SequencePass:
    """One sequence's run through the model's ``forward``. It implements `LayerRunner`.

    Attributes:
        place: The slice of the batch that holds this sequence's rows.
        logits: The logits of the rows that asked for them, once the last layer is done.
    """

    def __init__(self, batch: TransformersBatch, place: slice, rows: Sequence[Row], position: int) -> None:
        state = rows[0].sequence.state
        assert isinstance(state, _Cache)
        if state.reading != position:
            raise PipelineError("the KV cache of this request's earlier tokens is gone", forgotten=True)
        self.place = place
        self.position = position
        self.threads = batch.engine.threads.address
        self.logits: Tensor | None = None
        self._batch = batch
        self._model = batch.engine.model
        self._rows = rows
        self._state = state
        self._wanted = [at for at, row in enumerate(rows) if row.logits]
        self._begin = self._end = 0
        self._forward = greenlet.greenlet(self._read)
        state.reading = position + len(rows)

    def compute(self, begin: int, end: int) -> None:
        """Compute a range of layers, and the logits after the model's last. Call this on the job's greenlet."""
        self._begin = begin
        self._end = end
        asked = self._forward.switch()
        while asked is not None:
            try:
                found = asked()
            except BaseException as error:
                asked = self._forward.throw(error)
            else:
                asked = self._forward.switch(found)

    def close(self) -> None:
        """End the pass. If it started but did not finish, the sequence has to be prefilled again."""
        begun = bool(self._forward) or self._forward.dead
        until = self.position + len(self._rows)
        if self._forward:
            self._forward.throw()
        if self._rows[0].sequence.length >= until:
            self._state.length = until
        elif begun:
            self._state.reading = -1
        elif self._state.reading == until:
            self._state.reading = self.position

    def in_job(self, function: Callable[[], Any]) -> Any:
        """Call a function on the job's greenlet, where it may suspend the job."""
        return self._forward.parent.switch(function)

    def run(self, experts: ExpertsModule, hidden: Tensor, index: Tensor, weights: Tensor) -> Tensor:
        """See `LayerRunner.run`."""
        return self._batch.compute_experts(self, experts, hidden, index, weights)

    def enter(self, layer: int, hidden: Tensor, compute: Callable[[Tensor], Any]) -> Any:
        """Compute the layer, skip it if a peer has computed it, or pause first if it is past the current range."""
        between = self._batch.hidden
        if layer == self._end:
            between[self.place] = hidden[0]
            self._forward.parent.switch(None)
        if layer < self._begin:
            return between[self.place].unsqueeze(0).clone() if layer == self._begin - 1 else hidden
        out = compute(hidden)
        if layer == len(self._model.moe) - 1 and not self._wanted:
            between[self.place] = out[0]
            self._forward.parent.switch(None)  # never resumed, since no row needs logits
        return out

    def _read(self) -> None:
        current_runner.set(self)
        state = self._state
        if state.cache is None:
            state.cache = new_cache(self._batch.engine.config, self._model.cache)
        tokens = [row.token for row in self._rows]
        logits, state.cache = self._model.read(tokens, self.position, state.cache, self._wanted)
        self.logits = logits if self._wanted else None
