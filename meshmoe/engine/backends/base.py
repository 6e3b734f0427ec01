"""The interface of a backend, and the parts of a forward pass that all backends share.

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

import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from itertools import accumulate, groupby
from typing import NamedTuple, Protocol, runtime_checkable

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.engine.backends.expert_pool import Expert
from meshmoe.engine.backends.peer_calls import BatchAbandonedError, DirectCaller, PeerCalls
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.kvcache.blocks import GPU_ROWS_MAX, ROWS_MAX, BlockPool, KvSequence, Progress, Row
from meshmoe.engine.kvcache.layout import ALL_LAYERS
from meshmoe.engine.kvcache.remote import (
    RemoteCache,
    RemoteReleases,
    Route,
    layers_by_node,
    local_layers,
    within,
)
from meshmoe.engine.pipeline.times import RouteTimes
from meshmoe.engine.remote_interface import (
    LOGITS_ROWS_MAX,
    PassRows,
    Pipeline,
    PipelineError,
    RangeOutput,
    RemoteExperts,
    RemoteLayers,
)
from meshmoe.engine.routing.health import RouteHealth
from meshmoe.engine.routing.table import RouteTable
from meshmoe.engine.runtime.job import Job, Wakeup
from meshmoe.engine.speculative import DraftLengths, DraftMode, DraftModel
from meshmoe.mesh.placement.demand import RoutingLog
from meshmoe.native.gpu import GpuUse
from meshmoe.native.library import ThreadPool
from meshmoe.transport.messages import LayerRange, SequenceRows


class Columns(NamedTuple):
    """The fields of a list of `Row` as columns, so that thousands of rows need no Python loop."""

    sequence: Sequence[KvSequence] = ()
    token: Sequence[int] = ()
    stats: Sequence[GenerationStats] = ()
    decode: Sequence[bool] = ()
    logits: Sequence[bool] = ()
    embedding: Sequence[Tensor | None] = ()
    ahead: Sequence[int] = ()


type Run = tuple[KvSequence, int, int, int]
"""Consecutive rows of one sequence: the sequence, the first row, one past the last row, and the first position."""


class Batch(ABC):
    """Runs forward passes, one at a time, and owns their working memory. Each backend has its own subclass.

    Attributes:
        peers: Makes the batch's calls to peers, and records how long the last pass waited for them.
        computed_s: Seconds that the last pass spent computing layers on this node.
        stages_s: The same for each peer of its pipelines. None if one has not reported it.
        alone: Whether its passes bypass this node's group.
        wants_all_hidden: Whether `outcome` must have all rows, even if a peer computes the last layer.
    """

    def __init__(self, backend: Backend, job: Job) -> None:
        self._backend = backend
        self._job = job
        self.peers = PeerCalls(backend, job)
        self.computed_s = 0.0
        self.stages_s: dict[str, float] | None = None
        self.alone = False
        self.wants_all_hidden = False
        self._rows: Sequence[Row] = ()
        self._columns = Columns()
        self._moe_before = list(accumulate((at >= 0 for at in backend.sizes.moe), initial=0))
        self._progress = Progress()
        self._before: set[Progress] = set()
        self._turn = Wakeup()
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
        self, rows: Sequence[Row], pipelines: Sequence[Pipeline] = (), layers: range | None = None
    ) -> Sequence[Tensor]:
        """Like `forward`, but return a view of each row's logits, valid until the batch is reused or closed.

        With ``layers``, only the KV cache of those is computed; see `meshmoe.engine.scheduler.repair`.
        """
        count = len(self._backend.sizes.moe)
        with self._reserved_rows(rows) as lengths, self._described(lengths if pipelines else {}) as sequences:
            at, end = (0, count) if layers is None else (layers.start, layers.stop)
            if (embeddings := self._input_embeddings()) is not None and at:
                self._put(embeddings, slice(0, len(rows)))
            elif embeddings is not None:
                self._set_image_rows(embeddings)
            remote_logits = None
            for pipeline in pipelines:
                if at < pipeline[0].begin:
                    self._compute_next(at, pipeline[0].begin)
                asked = self._pass_rows(pipelines, pipeline, lengths, sequences)
                keeps = layers is None and pipeline is pipelines[0]
                remote_logits = self._run_pipeline(pipeline, lengths, asked, keeps=keeps)
                at = pipeline[-1].end
            if remote_logits is None and (at < end or end == count):
                self._compute_next(at, end)
            self._wait_for_previous_chunks(self._progress.END)
            logits = self._logits() if remote_logits is None else remote_logits.unbind()
        if layers is None:
            self._count(self._chosen(), self._columns.stats)
        return logits

    def decode_multi_step(self, choose: Callable[[Sequence[Tensor]], Sequence[int]]) -> None:
        """Keep decoding with minimal overhead between passes, after an `execute` with one row per sequence.

        No other job runs meanwhile. It may stop after any pass; the last sampled tokens are not in the KV cache.

        Args:
            choose: Called with the logits of each pass, starting with those of the `execute`. It returns the next token
                of each sequence, or an empty list to stop.

        Raises:
            PipelineError: A GPU failed.
        """
        choose(self._logits())

    def compute_layers(self, rows: Sequence[Row], begin: int, end: int, hidden: Sequence[Tensor]) -> RangeOutput:
        """Run a layer range for other nodes. Raises the same errors as `forward`.

        Args:
            rows: The rows, as for `forward`.
            begin: The first layer.
            end: One past the last layer.
            hidden: Tensors that concatenate to the ``[R, H]`` input. If ``begin`` is 0, they hold only the image rows.
        """
        with self._reserved_rows(rows):
            if begin > 0:
                self._put(torch.cat(list(hidden)), slice(0, len(rows)))
            elif hidden:
                self._set_image_rows(torch.cat(list(hidden)))
            self._compute_with_images(begin, end)
            chosen = self._chosen()[self._moe(begin, end)].astype(np.int16)
            has_logits = end == len(self._backend.sizes.moe) and any(self._columns.logits)
            return RangeOutput(self._hidden(), chosen, logits=torch.stack(list(self._logits())) if has_logits else None)

    def outcome(self) -> Tensor:
        """Return the last pass's ``[R, H]`` final hidden states, before the output norm.

        If a peer computed the last layer, only the rows that asked for logits are valid; see `wants_all_hidden`.
        """
        return self._hidden()

    def abandon(self) -> None:
        """Make the current pass raise `BatchAbandonedError` soon. Call this on the compute thread."""
        self.peers.abandon()
        self._turn.ring()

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
    def _hidden(self) -> Tensor:
        """Return the current ``[R, H]`` hidden states in the model's dtype, as they are sent to peers."""

    @abstractmethod
    def _logits(self) -> Sequence[Tensor]:
        """Return the logits for `execute`."""

    @abstractmethod
    def _chosen(self) -> NDArray[np.int32]:
        """Return a writable ``[MoE layers, rows, k]`` array of the experts selected in the last pass; -1 for none."""

    @abstractmethod
    def _resident_mask(self, chosen: NDArray[np.int32]) -> NDArray[np.bool_] | None:
        """Return a mask of the selected experts that are resident, or None if none was missing."""

    # -- shared by all backends --------------------------------------------------------------------------------------

    @contextmanager
    def _reserved_rows(self, rows: Sequence[Row]) -> Iterator[dict[KvSequence, int]]:
        """Reserve KV blocks for the rows during a forward pass. Yields each sequence's new length."""
        self._columns = Columns._make(zip(*rows, strict=True))
        assert len(rows) <= GPU_ROWS_MAX or not self._backend.is_batch_invariant or any(self._columns.ahead)
        self._rows = self.peers.rows = rows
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
            count = len(list(group))
            lengths[sequence] = at + count
            runs.append((sequence, first, first + count, at))
            first += count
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
                step.followers.append(self._turn)
                self._follows = True
                self._backend.waits()
                try:
                    self._turn.wait(self._job)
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

    def _compute_with_images(self, begin: int, end: int) -> None:
        """Run layers, adding image features after each of the early ones (DeepStack, arXiv 2406.04334)."""
        for at in range(begin, min(end, len(self._added))):
            self._compute(at, at + 1)
            self._put(self._hidden()[self._places] + self._added[at], self._places)
            begin = at + 1
        self._compute(begin, end)

    def _compute_next(self, begin: int, end: int) -> None:
        self._wait_for_previous_chunks(end)
        self._compute_with_images(begin, end)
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

    def _pass_rows(
        self,
        route: Sequence[Pipeline],
        pipeline: Pipeline,
        lengths: dict[KvSequence, int],
        sequences: list[SequenceRows],
    ) -> PassRows:
        """Describe this pass to one pipeline of its route."""
        backend = self._backend
        is_last = pipeline[-1].end == len(backend.sizes.moe)
        wants_all = self.wants_all_hidden or not is_last
        wanted = [at for at, row in enumerate(self._rows) if row.logits or wants_all]
        tokens = [row.token for row in self._rows] if pipeline[0].begin == 0 else []
        rows_max = min(LOGITS_ROWS_MAX, backend.routes.remote_head_rows.get(tuple(route), 0)) if is_last else 0
        wants_logits = backend.is_batch_invariant and 0 < sum(self._columns.logits) == len(wanted) <= rows_max
        # The relay bypasses a leader's group, and it carries no logits.
        has_group = any(layers.node in backend.peer_groups for layers in pipeline)
        may_relay = not has_group and not wants_logits
        size = len(self._rows)
        return PassRows(sequences, tokens, self._decode, wanted, size, may_relay=may_relay, wants_logits=wants_logits)

    def _run_pipeline(
        self, pipeline: Pipeline, lengths: dict[KvSequence, int], asked: PassRows, *, keeps: bool
    ) -> Tensor | None:
        """Send the batch through a pipeline of peers, and store its output as the next layer's input.

        With ``keeps``, the sequences keep the input of a prefill step, in case the pipeline fails. Returns the logits
        if the pipeline's last node has computed them.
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
            self._note_stages(pipeline, computed_s)
            return None
        hidden = self._input_embeddings() if begin == 0 else self._hidden()
        if keeps and begin and hidden is not None and not self._decode and self._backend.remote_cache is not None:
            for one, own in zip(lengths, torch.split(hidden, [one.rows for one in asked.sequences]), strict=True):
                one.keep_sent(lengths[one] - len(own), own)
        call = self._job.call(peers.run_pipeline, pipeline, asked, hidden)
        self._progress.reach(end)  # Calls stay in order, so the next chunk may be sent now.
        done: RangeOutput = self.peers.wait(call)
        self._put(done.hidden, list(asked.wanted))
        self._chosen()[moe] = done.chosen
        self._note_stages(pipeline, done.computed_s)
        return done.logits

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
            for stats in counters:
                stats.expert_calls_local += calls - away
                stats.expert_calls_remote += away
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


type RelayKey = tuple[NodeId, int, int, int]
"""A peer's sequence: its home node, its id there, and the layers computed here as a half-open range."""


class StepRelay(Protocol):
    """Serves peers' decode steps without Python; see `meshmoe.engine.backends.native.relay`."""

    @property
    def pairs(self) -> int:
        """The number of (row, expert) pairs computed for peers."""

    @property
    def steps(self) -> int:
        """The number of decode steps computed for peers."""

    def traffic(self, peer: NodeId) -> tuple[int, int]:
        """Return the bytes sent to a peer and received from it."""

    def prepare(self, key: RelayKey, call: int, sequence: KvSequence) -> None:
        """Hand a peer's sequence to the relay for its next decode steps."""

    def take_back(self, key: RelayKey) -> None:
        """Take a sequence back from the relay, with the tokens that it has added."""

    def reset_sequences(self) -> None:
        """Forget all prepared sequences, because their KV cache is gone."""


@runtime_checkable
class SharesRoutes(RemoteLayers, Protocol):
    """A `RemoteLayers` that reports failed nodes."""

    def share_routes(self, backend: Backend) -> None:
        """Use this backend's ``routes`` and ``health`` from now on."""


class Backend(ABC):
    """Runs a model on the CPU or on GPUs. The scheduler and the mesh use only this interface.

    Any thread may read an attribute, but each has one writer:

    - The compute thread changes ``blocks``, ``cut``, ``draft_lengths``, the drafters' state and a native backend's
      ``residents``. It also adds to ``times``, and to ``routing``, which placement empties.
    - The trio thread assigns the ``remote`` attributes, ``relay``, ``direct`` and ``on_wait`` before the first request.
      It assigns ``mtp``, ``draft_warning``, ``peer_groups`` and a native backend's ``group`` at any time.
      Each is replaced whole, and a request or a pass keeps the ``mtp`` or ``group`` with which it began.
    - The node's drivers assign ``routes`` and ``tokens_max_before``.
    - All others are constant once the engine is open.

    Attributes:
        is_batch_invariant: Whether a row's result is independent of its batch. If not, each pass holds one sequence,
            prompts are always split at the same positions (see `chunk`), and speculative decoding is off.
        sizes: The model's dimensions.
        blocks: The KV cache's block pool.
        remote: Computes individual experts on peers. None on a node without peers.
        routing: The log of experts that this node's own requests were routed to.
        threads: The C library's thread pool.
        drafts: The speculative decoding mode of requests that do not choose one.
        mtp: The model's multi-token prediction layer, if it has one.
        draft_model: The small model that drafts for it, if the node has one.
        draft_lengths: The measurements that decide which tokens are drafted.
        draft_warning: Why it cannot use a draft source that the node has; empty if it can.
        remote_cache: Copies KV blocks between nodes. None without peers, or without prefix caching.
        remote_releases: Frees sequences on peers if there is no ``remote_cache``, which otherwise does that.
        routes: What route planning has found.
        cut: The cut that replaces the usual route. It stays after its requests have ended, as their prefixes do.
        health: The record of failed routes. Any thread may add to it.
        tokens_max_before: The context of the whole mesh; see `meshmoe.sharing.drivers.context`.
        peer_groups: For each peer that leads a group, its followers with the group's layers.
        pauses: The number of parts of a forward pass between which more urgent jobs can run.
        relay: Forwards decode steps between nodes without Python, if available.
        direct: Calls peers through the relay. None without a relay.
        gpu_warning: Why a GPU is unused, slower or untested since the start; empty if none is.
        times: What steps have taken on each route that is planned or in use.
        on_wait: Callbacks that run on the compute thread when a batch starts to wait, so that another can compute.
    """

    is_batch_invariant = True

    def __init__(
        self,
        sizes: ModelSizes,
        blocks: BlockPool,
        remote: RemoteExperts | None,
        threads: ThreadPool,
        drafts: DraftMode,
    ) -> None:
        self.sizes = sizes
        self.blocks = blocks
        self.remote = remote
        self.routing = RoutingLog()
        self.threads = threads
        self.drafts = drafts
        self.mtp: DraftModel | None = None
        self.draft_model: DraftModel | None = None
        self.draft_lengths = DraftLengths()
        self.draft_warning = ""
        self._remote_layers: RemoteLayers | None = None
        self.remote_cache: RemoteCache | None = None
        self.remote_releases: RemoteReleases | None = None
        self.relay: StepRelay | None = None
        self.direct: DirectCaller | None = None
        self.peer_groups: Mapping[NodeId, tuple[LayerRange, ...]] = {}
        self.routes = RouteTable()
        self.cut: Route | None = None
        self.health = RouteHealth()
        self.tokens_max_before = 0
        self.pauses = 1
        self.gpu_warning = ""
        self.times: dict[Route, RouteTimes] = {}
        self.on_wait: list[Callable[[], None]] = []

    @property
    def remote_layers(self) -> RemoteLayers | None:
        """Runs layer ranges on peers. None if all layers run on this node."""
        return self._remote_layers

    @remote_layers.setter
    def remote_layers(self, peers: RemoteLayers | None) -> None:
        self._remote_layers = peers
        self.routes = replace(self.routes, usual=() if peers is None else tuple(peers.pipelines))
        if isinstance(peers, SharesRoutes):
            peers.share_routes(self)

    @property
    def tokens_max(self) -> int:
        """The longest sequence that fits in the KV caches of the usual route or a roomy one, or in this node's."""
        table = self.routes
        return int(max(map(self.tokens_max_on, {(), table.usual, *table.roomy})))

    def tokens_max_on(self, route: Sequence[Pipeline]) -> float:
        """Return the longest sequence that fits in the KV caches of a route. Safe on any thread."""
        stages = [layers for pipeline in route for layers in pipeline]
        return min(self.blocks.tokens_max(local_layers(route)), self.tokens_max_on_peers(stages))

    @property
    def kv_cache_bytes(self) -> int:
        """The budget of the KV blocks and the recurrent states."""
        return self.blocks.budget_bytes + (0 if self.blocks.states is None else self.blocks.states.budget_bytes)

    def resize_kv_cache(self, kv_bytes: int, blocks_bytes: int = 0) -> None:
        """Change the KV cache's size, to at most that which was reserved. Call this on the compute thread.

        Recurrent states leave at least ``blocks_bytes`` to the blocks.
        """
        self.blocks.resize(kv_bytes)

    def measuring(self) -> AbstractContextManager[None]:
        """Return a context for passes that serve no request. The layers that they load do not stay in RAM."""
        return nullcontext()

    def tokens_max_here(self, layers: int, rows: int) -> int:
        """Return the longest sequence for which this node can hold a mask of layers. Safe on any thread."""
        return self.blocks.tokens_max(layers, rows)

    def tokens_max_on_peers(self, ranges: Iterable[LayerRange], rows: int = ROWS_MAX) -> float:
        """Return the longest sequence that peers can hold for these layers, in steps of ``rows``. Safe on any thread.

        It is infinite if none of them has published a limit.
        """
        found = math.inf
        for node, layers in layers_by_node(ranges).items():
            if budget_bytes := self.routes.peer_kv_bytes.get(node):
                found = min(found, self.blocks.layout.tokens_max(layers, budget_bytes, rows))
            else:
                found = min(found, self.routes.peer_tokens_max.get(node, math.inf))
        return found

    @property
    def rows_max(self) -> int:
        """The maximum number of rows in a prefill step."""
        return ROWS_MAX

    @property
    def pipeline_rows_max(self) -> int:
        """The maximum number of rows in a prefill step that several nodes compute."""
        return ROWS_MAX

    @property
    def gpu_only(self) -> bool:
        """Whether local GPUs run all layers. Their passes are short and costly to interrupt, and gaps idle the GPU."""
        return self.gpu is not None and not self.pipelines

    @property
    def offloads(self) -> bool:
        """Whether a GPU lacks experts of its layers, which every prefill chunk then copies to it."""
        return False

    @property
    def gpu(self) -> GpuUse | None:
        """The GPU memory usage, or None without a GPU. Safe on any thread."""
        return None

    @property
    def placed(self) -> Collection[ExpertId]:
        """The experts that are in GPU memory. Use this on the compute thread."""
        return ()

    @property
    def gpu_served_share(self) -> float | None:
        """The share of the recent expert calls in decode that GPUs served; None before any. Safe on any thread."""
        return None

    @property
    def expert_scores(self) -> NDArray[np.float64] | None:
        """A copy of the ``[MoE layers, experts]`` scores by which GPUs keep experts, or None. Safe on any thread."""
        return None

    def restore_expert_scores(self, scores: NDArray[np.float64]) -> None:  # noqa: B027
        """Continue from the `expert_scores` of an earlier run. Safe on any thread."""

    @property
    def pipelines(self) -> tuple[Pipeline, ...]:
        """The usual route."""
        return self.routes.usual

    def is_remote(self, route: Sequence[Pipeline]) -> bool:
        """Return whether peers compute all layers of a route."""
        return len(route) == 1 and route[0][0].begin == 0 and route[0][-1].end == len(self.sizes.moe)

    def followers(self, route: Sequence[Pipeline], sequence: KvSequence | None = None) -> tuple[LayerRange, ...]:
        """Return the followers of the groups on a route, each with the layers whose KV cache it needs.

        With ``sequence``, this node's own group counts only if none of its members was left out. Safe on any thread.
        """
        return self.peer_followers(route)

    def peer_followers(self, route: Sequence[Pipeline]) -> tuple[LayerRange, ...]:
        """Like `followers`, but only for the groups that peers lead."""
        stages = (layers for pipeline in route for layers in pipeline)
        return tuple(part for one in stages for part in within(self.peer_groups.get(one.node, ()), one.begin, one.end))

    def sequence(self, long: bool = False, pipelines: Sequence[Pipeline] = (), layers: int = ALL_LAYERS) -> KvSequence:
        """Create an empty sequence.

        Args:
            long: Whether it will exceed the model's `CacheTraits.switch_tokens`.
            pipelines: The layer ranges that peers compute.
            layers: The mask of the layers that are computed at all.
        """
        return KvSequence(self.blocks, long, layers & local_layers(pipelines))

    def waits(self) -> None:
        """Report that a batch starts to wait, by running the `on_wait` callbacks."""
        for callback in self.on_wait:
            callback()

    def chunk(self, begin: int, prompt: int, length: int) -> int | None:
        """Return the required size of a sequence's next chunk, or None if any size will do.

        Args:
            begin: The number of tokens already processed.
            prompt: The length of the request's prompt.
            length: The length of the sequence, including generated tokens.
        """
        return None

    @abstractmethod
    def batch(self, job: Job) -> Batch:
        """Create a `Batch` that runs forward passes within ``job``."""

    @abstractmethod
    def serve(self, layer: int, experts: Sequence[Expert], rows: Sequence[Sequence[int]], hidden: Tensor) -> Tensor:
        """Compute experts for a peer. Call this on the compute thread.

        Args:
            layer: Index among the MoE layers.
            experts: The experts' weights, each listed once.
            rows: For each expert, the rows of ``hidden`` that it computes.
            hidden: ``[U, H]`` in the model's dtype.

        Returns:
            ``[sum of rows, H]`` in the same dtype, the experts' outputs concatenated.
        """
