"""The parts of a forward pass that all backends share.

A *row* is one new token of one sequence. A batch may mix rows freely: one each from sixteen requests, sixty-four from
one request, or anything between. The rows of a sequence are consecutive, and each attends to the tokens before it.
Results are batch-invariant: a row's output is bit-identical whatever else is in the batch.

    batch = backend.batch(job)                                  # runs one forward pass at a time
    logits = batch.forward([Row(sequence, token, stats), ...])  # [rows that ask for logits, vocabulary]
    sequence.truncate(n)                                        # roll back to n tokens, as after a rejected draft

Each layer runs locally or in a *pipeline* of peers. When a local layer needs experts that are not resident, one call
goes out for the whole batch, the resident experts are computed meanwhile, and then all outputs are combined.

Chunks of one prompt can be in flight together, in separate batches, so that all nodes of a pipeline work at once. A
chunk enters a layer only after the previous chunk has finished it.

`Batch.forward` first reserves KV blocks, or raises `NoBlocksError`. It extends the sequences only if it succeeds. After
an error, call `KvSequence.truncate` before the next pass, because some recurrent layers may have taken the rows in.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import accumulate, compress, count, groupby
from typing import NamedTuple, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import SAMPLING_BYTES_MAX, LayerRange, SequenceRows
from meshmoe.engine.backends.peer_calls import BatchAbandonedError, CallingBackend, DirectCaller, PeerCalls
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.kvcache.blocks import GPU_ROWS_MAX, KvSequence, Progress, Row
from meshmoe.engine.kvcache.remote import (
    RemoteCache,
)
from meshmoe.engine.remote_interface import (
    PassRows,
    Pipeline,
    PipelineError,
    RangeOutput,
    RemoteLayers,
)
from meshmoe.engine.routing.table import RouteTable
from meshmoe.engine.runtime.job import Job, Wakeup
from meshmoe.engine.sampling.sampler import Prediction
from meshmoe.routes.routing_log import RoutingLog


class ModelSizes(Protocol):
    """The dimensions of a model, independent of its device."""

    @property
    def moe(self) -> Sequence[int]:
        """For each layer, its index among the MoE layers, or -1 for a dense layer."""

    @property
    def hidden(self) -> int:
        """Size of a hidden state."""

    @property
    def top_k(self) -> int:
        """The number of experts per token."""

    @property
    def vocabulary(self) -> int:
        """The vocabulary size."""

    @property
    def dtype(self) -> torch.dtype:
        """Dtype of hidden states."""


class BatchBackend(CallingBackend, Protocol):
    """The part of `meshmoe.engine.backends.base.Backend` that a forward pass uses."""

    is_batch_invariant: bool
    sizes: ModelSizes
    routing: RoutingLog
    routes: RouteTable
    remote_cache: RemoteCache | None
    direct: DirectCaller | None
    peer_groups: Mapping[NodeId, tuple[LayerRange, ...]]

    @property
    def remote_layers(self) -> RemoteLayers | None:
        """Runs layer ranges on peers. None if all layers run on this node."""


class Columns(NamedTuple):
    """The fields of a list of `Row` as columns, so that thousands of rows need no Python loop."""

    sequence: Sequence[KvSequence] = ()
    token: Sequence[int] = ()
    stats: Sequence[GenerationStats] = ()
    decode: Sequence[bool] = ()
    logits: Sequence[bool] = ()
    embedding: Sequence[Tensor | None] = ()
    ahead: Sequence[int] = ()


class Wanted(NamedTuple):
    """What a pass gives. By default, that is the logits of the rows that ask for them, and all hidden states.

    Attributes:
        sampling: `Sampler.describe` for each of those rows, joined. Unless it is empty, the device that computes the
            output head samples, and gives tokens in place of logits. Only a batch-invariant backend can do that.
        hidden_rows: The rows whose last hidden states are needed, ascending; None for all.
    """

    sampling: bytes = b""
    hidden_rows: Sequence[int] | None = None


_EVERYTHING = Wanted()

type Run = tuple[KvSequence, int, int, int]
"""Consecutive rows of one sequence: the sequence, the first row, one past the last row, and the first position."""


class Batch(ABC):
    """Runs forward passes, one at a time, and owns their working memory. Each backend has its own subclass.

    Attributes:
        peers: Makes the batch's calls to peers, and records how long the last pass waited for them.
        computed_s: Seconds that the last pass spent computing layers on this node.
        stages_s: The same for each peer of its pipelines. None if one has not reported it.
        alone: Whether its passes bypass this node's group.
        tokens: Those that the last pass has sampled; see `Wanted`.
    """

    def __init__(self, backend: BatchBackend, job: Job) -> None:
        self._backend = backend
        self._job = job
        self.peers = PeerCalls(backend, job)
        self.computed_s = 0.0
        self.stages_s: dict[str, float] | None = None
        self.alone = False
        self.tokens: Sequence[int] = ()
        self._wanted = _EVERYTHING
        self._rows: Sequence[Row] = ()
        self._columns = Columns()
        self._moe_before = list(accumulate((at >= 0 for at in backend.sizes.moe), initial=0))
        self._progress = Progress()
        self._before: set[Progress] = set()
        self._wakeup = Wakeup()
        self._follows = False
        self._away: set[int] = set()
        """The MoE layers that peers computed in this pass."""
        self._group_layers = 0.0
        """How many MoE layers' worth of this pass the other members of a group computed."""
        self._group_calls = 0.5
        """The fraction of one of their expert calls that has not been counted yet. It starts at a half, to round."""
        self._places = list[int]()
        self._added = list[Tensor]()
        """The indices of the image rows, and the image features to add to them after each early layer."""

    @property
    def waiting(self) -> bool:
        """Whether a pass is blocked on a peer or on the previous chunk."""
        return self.peers.awaited is not None or self._follows

    def close(self) -> None:  # noqa: B027 - some have none
        """Free the working memory."""

    def forward(self, rows: Sequence[Row], pipelines: Sequence[Pipeline] = ()) -> Tensor:
        """Run a forward pass.

        Args:
            rows: At most `Backend.rows_max` or `Backend.pipeline_rows_max`. Those of a sequence must be consecutive.
            pipelines: The layer ranges that peers compute, in order. Each sequence must have used them from its start.

        Returns:
            ``[n, vocabulary]`` float32 logits of the rows that ask for them.

        Raises:
            NoBlocksError: The KV cache is full.
            ExpertUnavailableError: No node can compute one of the experts.
            PipelineError: A peer did not compute its layers. The sequences must be prefilled again.
            PeerError: A peer's reply does not match the call.
            BatchAbandonedError: `abandon` was called.
            JobCancelled: The job was cancelled.
        """
        found = self.execute(rows, pipelines)
        return (
            torch.stack(list(found)) if found else torch.empty(0, self._backend.sizes.vocabulary, dtype=torch.float32)
        )

    def execute(
        self,
        rows: Sequence[Row],
        pipelines: Sequence[Pipeline] = (),
        layers: range | None = None,
        wanted: Wanted = _EVERYTHING,
    ) -> Sequence[Tensor]:
        """Like `forward`, but return a view of each row's logits, valid until the batch is reused or closed.

        If the pass samples, there are none, and `tokens` has its results. With ``layers``, only the KV cache of those
        is computed; see `meshmoe.engine.scheduler.repair`.
        """
        total = len(self._backend.sizes.moe)
        with self._reserved_rows(rows, wanted) as lengths, self._described(lengths if pipelines else {}) as sequences:
            at, end = (0, total) if layers is None else (layers.start, layers.stop)
            if (embeddings := self._input_embeddings()) is not None and at:
                self._put(embeddings, slice(0, len(rows)))
            elif embeddings is not None:
                self._set_image_rows(embeddings)
            needs_head = end == total and any(self._columns.logits)
            for pipeline in pipelines:
                if at < pipeline[0].begin:
                    self._compute_next(at, pipeline[0].begin, None)
                asked = self._pass_rows(pipelines, pipeline, sequences)
                self._run_pipeline(pipeline, lengths, asked, keeps=layers is None and pipeline is pipelines[0])
                needs_head = needs_head and not asked.sampled
                at = pipeline[-1].end
            if at < end or needs_head:
                self._compute_next(at, end, wanted.hidden_rows)
            if needs_head and self._wanted.sampling:
                self.tokens = self._tokens()
            self._wait_for_previous_chunks(self._progress.END)
            logits = () if self._wanted.sampling else self.logits()
        if layers is None:
            self._count(self._chosen(), self._columns.stats)
        return logits

    def decode_multi_step(
        self, choose: Callable[[Sequence[Prediction]], Sequence[int]], sampling: Callable[[], bytes]
    ) -> None:
        """Keep decoding with minimal overhead between passes, after an `execute` with one row per sequence.

        No other job runs meanwhile. It may stop after any pass; the last sampled tokens are not in the KV cache.

        Args:
            choose: Called with the results of each pass, starting with those of the `execute`. It returns the next
                token of each sequence, or an empty list to stop.
            sampling: Returns `Wanted.sampling` for the next pass.

        Raises:
            PipelineError: A GPU failed.
        """
        choose(self.tokens or self.logits())

    def compute_layers(
        self, rows: Sequence[Row], begin: int, end: int, hidden: Sequence[Tensor], wanted: Wanted = _EVERYTHING
    ) -> RangeOutput:
        """Run a layer range for other nodes. Raises the same errors as `forward`.

        Args:
            rows: The rows, as for `forward`.
            begin: The first layer.
            end: One past the last layer.
            hidden: Tensors that concatenate to the ``[R, H]`` input. If ``begin`` is 0, they hold only the image rows.
            wanted: What to return. Logits stay in the batch; see `logits`.
        """
        with self._reserved_rows(rows, wanted):
            if begin > 0:
                self._put(hidden[0] if len(hidden) == 1 else torch.cat(list(hidden)), slice(0, len(rows)))
            elif hidden:
                self._set_image_rows(torch.cat(list(hidden)))
            self._compute_with_images(begin, end, wanted.hidden_rows)
            chosen = self._chosen()[self._moe(begin, end)].astype(np.int16)
            return RangeOutput(self.outcome(), chosen, tokens=self._tokens() if self._wanted.sampling else ())

    def outcome(self) -> Tensor:
        """Return the ``[n, H]`` hidden states of the last pass's `Wanted.hidden_rows`, before the output norm."""
        return self._hidden(self._wanted.hidden_rows)

    def abandon(self) -> None:
        """Make the current pass raise `BatchAbandonedError` soon. Call this on the compute thread."""
        self.peers.abandon()
        self._wakeup.ring()

    # -- implemented by each backend ---------------------------------------------------------------------------------

    @abstractmethod
    def _open(self, rows: Sequence[Row], lengths: dict[KvSequence, int], runs: Sequence[Run]) -> None:
        """Prepare a pass whose KV blocks are reserved. ``lengths`` has each sequence's length after the pass."""

    def _release(self) -> None:  # noqa: B027
        """Clean up after a pass, whether or not it succeeded."""

    @abstractmethod
    def _compute(self, begin: int, end: int) -> None:
        """Run layers ``begin`` to ``end``, calling remote experts as needed. After the last layer, compute logits."""

    @abstractmethod
    def _put(self, hidden: Tensor, rows: slice | list[int]) -> None:
        """Set the input of the next layer for some rows."""

    @abstractmethod
    def _hidden(self, rows: Sequence[int] | None = None) -> Tensor:
        """Return the current hidden states of some rows, or of all, in the model's dtype, as peers get them."""

    def _expect(self, end: int, rows: Sequence[int] | None) -> None:  # noqa: B027
        """Announce that after the next `_compute`, up to ``end``, `_hidden` is called only for these rows."""

    def _tokens(self) -> Sequence[int]:
        """Return the tokens that this node has sampled. A backend that is not batch-invariant samples none."""
        return ()

    @abstractmethod
    def logits(self) -> Sequence[Tensor]:
        """Return a view of the logits of the last pass, unless that has sampled."""

    @abstractmethod
    def _chosen(self) -> NDArray[np.int32]:
        """Return a writable ``[MoE layers, rows, k]`` array of the experts selected in the last pass; -1 for none."""

    @abstractmethod
    def _resident_mask(self, chosen: NDArray[np.int32]) -> NDArray[np.bool_] | None:
        """Return a mask of the selected experts that are resident, or None if none was missing."""

    # -- shared by all backends --------------------------------------------------------------------------------------

    @contextmanager
    def _reserved_rows(self, rows: Sequence[Row], wanted: Wanted = _EVERYTHING) -> Iterator[dict[KvSequence, int]]:
        """Reserve KV blocks for the rows during a forward pass. Yields each sequence's new length."""
        self._columns = Columns._make(zip(*rows, strict=True))
        assert len(rows) <= GPU_ROWS_MAX or not self._backend.is_batch_invariant or any(self._columns.ahead)
        self._rows = self.peers.rows = rows
        self._wanted = wanted if self._backend.is_batch_invariant else wanted._replace(sampling=b"")
        self.tokens = ()
        self.peers.waited_s = 0.0
        self.computed_s = 0.0
        self.stages_s = {}
        self._away = set()
        self._group_layers = 0.0
        self._places = []
        self._added = []
        lengths: dict[KvSequence, int] = {}
        runs = []
        first = 0
        for sequence, group in groupby(self._columns.sequence):
            if sequence.lost:
                raise PipelineError("the GPU lost this request's KV cache", forgotten=True)
            if sequence.state is not None and sequence.reading < sequence.state.firm:
                raise PipelineError("a failed pass has changed this request's recurrent state", forgotten=True)
            at = lengths.get(sequence, sequence.reading)
            size = len(list(group))
            lengths[sequence] = at + size
            runs.append((sequence, first, first + size, at))
            first += size
        for sequence, length in lengths.items():
            sequence.reserve(length - sequence.reading, decode=self._decode)
        self._progress = Progress()
        failed = True
        self._before = self._progress.begin(lengths)
        try:
            self._open(rows, lengths, runs)
            yield lengths
            failed = False
        finally:
            self._progress.end(lengths, failed=failed)
            self._release()

    def _input_embeddings(self) -> Tensor | None:
        """Return the stacked embeddings of the image rows, or None if there are none."""
        embeddings = [one for one in self._columns.embedding if one is not None]
        return torch.stack(embeddings).to(self._backend.sizes.dtype) if embeddings else None

    def _wait_for_previous_chunks(self, layer: int) -> None:
        """Wait until the previous chunks of these sequences have finished all layers below ``layer``."""
        for step in self._before:
            while not step.failed and step.at < layer:
                step.followers.append(self._wakeup)
                self._follows = True
                self._backend.waits()
                try:
                    self._wakeup.wait(self._job)
                finally:
                    self._follows = False
                if self.peers.abandoned:
                    raise BatchAbandonedError
            if step.failed:
                raise PipelineError("the sequence's previous step failed")

    def _set_image_rows(self, embeddings: Tensor) -> None:
        """Set the input of the image rows, and keep the features that are added after the early layers."""
        self._places = [at for at, row in enumerate(self._rows) if row.token < 0]
        size = self._backend.sizes.hidden
        if embeddings.shape[1] < size:  # With hyper-connections, every stream begins as the embedding.
            embeddings = embeddings.repeat(1, size // embeddings.shape[1])
        first, *self._added = torch.split(embeddings, size, 1)
        self._put(first, self._places)

    def _compute_with_images(self, begin: int, end: int, hidden_rows: Sequence[int] | None) -> None:
        """Run layers, adding image features after each of the early ones (DeepStack, arXiv 2406.04334)."""
        for at in range(begin, min(end, len(self._added))):
            self._compute(at, at + 1)
            self._put(self._hidden(self._places) + self._added[at], self._places)
            begin = at + 1
        self._expect(end, hidden_rows)
        self._compute(begin, end)

    def _compute_next(self, begin: int, end: int, hidden_rows: Sequence[int] | None) -> None:
        self._wait_for_previous_chunks(end)
        self._compute_with_images(begin, end, hidden_rows)
        self._progress.reach(end)

    @contextmanager
    def _described(self, lengths: dict[KvSequence, int]) -> Iterator[list[SequenceRows]]:
        """Describe the sequences to the peers of this pass. If the pass fails, a later one repeats its digests."""
        counts = Counter(self._columns.sequence if lengths else ())
        sequences = []
        for one, length in lengths.items():
            news = one.news(one.length if self._decode else length)  # Rows that are in flight may be taken back.
            sequences.append(sequence_rows(one, one.name, length - counts[one], counts[one], *news))
        try:
            yield sequences
        except BaseException:
            for one, rows in zip(lengths, sequences, strict=True):
                one.repeat_news(rows.first)
            raise

    def _pass_rows(self, route: Sequence[Pipeline], pipeline: Pipeline, sequences: list[SequenceRows]) -> PassRows:
        """Describe this pass to one pipeline of its route."""
        backend = self._backend
        size = len(self._rows)
        sampling, hidden_rows = self._wanted
        is_last = pipeline[-1].end == len(backend.sizes.moe)
        predicted = list(compress(count(), self._columns.logits))
        if not is_last or len(sampling) > SAMPLING_BYTES_MAX or tuple(route) in backend.routes.home_heads:
            sampling = b""
        if not is_last or hidden_rows is None:
            wanted: Sequence[int] = range(size)
        else:
            wanted = hidden_rows if sampling else sorted({*hidden_rows, *predicted})
        tokens = self._columns.token if pipeline[0].begin == 0 else ()
        # The relay would bypass a leader's group.
        may_relay = not any(layers.node in backend.peer_groups for layers in pipeline)
        sampled = predicted if sampling else ()
        return PassRows(
            sequences, tokens, self._decode, wanted, size, may_relay=may_relay, sampled=sampled, sampling=sampling
        )

    def _run_pipeline(
        self, pipeline: Pipeline, lengths: dict[KvSequence, int], asked: PassRows, *, keeps: bool
    ) -> None:
        """Send the batch through a pipeline of peers, and store its output: `tokens`, or the next layer's input.

        With ``keeps``, the sequences keep the input of a prefill step, in case the pipeline fails.
        """
        peers = self._backend.remote_layers
        begin = pipeline[0].begin
        end = pipeline[-1].end
        assert peers is not None
        self._wait_for_previous_chunks(end)
        moe = self._moe(begin, end)
        direct = self._backend.direct
        self._away.update(range(moe.start, moe.stop))
        if direct is not None and (computed_s := direct.layers(self.peers, pipeline, asked)) is not None:
            self.tokens = self._tokens() if asked.sampled else ()
            self._note_stages(pipeline, computed_s)
            return
        hidden = self._input_embeddings() if begin == 0 else self._hidden()
        if keeps and begin and hidden is not None and not self._decode and self._backend.remote_cache is not None:
            for one, own in zip(lengths, torch.split(hidden, [one.rows for one in asked.sequences]), strict=True):
                one.keep_sent(lengths[one] - len(own), own)
        call = self._job.call(peers.run_pipeline, pipeline, asked, hidden)
        self._progress.reach(end)  # Calls stay in order, so the next chunk may be sent now.
        done: RangeOutput = self.peers.wait(call)
        self._put(done.hidden, slice(0, asked.size) if len(asked.wanted) == asked.size else list(asked.wanted))
        self.tokens = done.tokens
        self._chosen()[moe] = done.chosen
        self._note_stages(pipeline, done.computed_s)

    def _note_stages(self, pipeline: Pipeline, computed_s: Sequence[float]) -> None:
        if self.stages_s is None or not computed_s:
            self.stages_s = None
            return
        for layers, own_s in zip(pipeline, computed_s, strict=True):
            self.stages_s[layers.node] = self.stages_s.get(layers.node, 0.0) + own_s

    def _moe(self, begin: int, end: int) -> slice:
        """Convert a range of layers to the corresponding range of MoE layer indices."""
        return slice(self._moe_before[begin], self._moe_before[end])

    def _yield_to_scheduler(self) -> None:
        """Yield to more urgent jobs. Raises `BatchAbandonedError` if the batch has been abandoned."""
        self._job.checkpoint()
        if self.peers.abandoned:
            raise BatchAbandonedError

    @property
    def _decode(self) -> bool:
        return bool(self._rows) and self._rows[0].decode  # The same for all rows of a step.

    def _count(self, chosen: NDArray[np.int32], counters: Sequence[GenerationStats]) -> None:
        """Record the selected experts in the node's routing log and in each request's counters."""
        held = self._resident_mask(chosen)
        if held is None and chosen.item(chosen.argmin()) >= 0:
            calls = chosen.size // len(counters)
            away = len(self._away) * chosen.shape[2]
            for _, same in groupby(counters, id):
                stats, *others = same
                stats.expert_calls_local += (1 + len(others)) * (calls - away)
                stats.expert_calls_remote += (1 + len(others)) * away
        else:
            called = chosen >= 0
            held = called.copy() if held is None else held
            held[list(self._away)] = False
            counts = (some.sum(0, np.int16).sum(1).tolist() for some in (called, held))
            for stats, calls, local in zip(counters, *counts, strict=True):
                stats.expert_calls_local += local
                stats.expert_calls_remote += calls - local
        if self._group_layers:
            self._count_group(self._group_layers * chosen.shape[2], counters)
        self._backend.routing.add(chosen.transpose(1, 0, 2), decode=self._decode)

    def _count_group(self, calls_per_row: float, counters: Sequence[GenerationStats]) -> None:
        """Count calls as remote in proportion to the other members' work. Fractions carry over to later rows."""
        for stats in counters:
            self._group_calls += calls_per_row
            calls = min(int(self._group_calls), stats.expert_calls_local)
            self._group_calls %= 1
            stats.expert_calls_local -= calls
            stats.expert_calls_remote += calls


def sequence_rows(
    sequence: KvSequence, name: int, position: int, rows: int, first: int, digests: list[bytes]
) -> SequenceRows:
    """Describe a sequence's rows from ``position`` on to a peer, with the digests of its blocks from ``first`` on."""
    positions = sequence.positions(position, position + rows)
    if isinstance(positions, int):
        rotary = [] if positions == position else [positions] * 3
    else:
        rotary = positions.ravel().tolist()
    return SequenceRows(name, position, rows, sequence.long, first, digests, rotary)
