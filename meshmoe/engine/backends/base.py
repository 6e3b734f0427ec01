"""One step through the model: what computes it, whichever engine does.

A *row* is one token of one sequence, at the position behind what has been read of it. A batch takes any mixture: one
row of each of sixteen requests, sixty-four of one, four of one and one of another. The rows of one sequence stand in
order; each attends to those before it. A row's bits are those that it has alone, whatever else is in the batch.

    batch = backend.batch(job)                                # one forward at a time each
    logits = batch.forward([Row(sequence, token, stats), ...])  # [rows whose logits are wanted, vocabulary]
    sequence.truncate(n)                                      # forget positions from n on: a draft that was wrong

Layers are computed here, or by peers (*pipelines*). At a layer that lacks experts one call goes out for the whole
batch, resident experts are computed meanwhile, and the layer is joined when all outputs are there.

Chunks of one prompt may follow each other through batches that wait for peers: each reads a layer only when the chunk
before it has. So all nodes of a pipeline compute at the same time.

`Batch.forward` reserves room for the rows (`NoBlocksError`, before anything is computed) and counts them as read only
when it succeeds: after any error the sequences are as they were.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate, groupby
from typing import NamedTuple, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.engine.backends.expert_pool import Expert
from meshmoe.engine.backends.peer_calls import BatchAbandonedError, DirectCaller, PeerCalls
from meshmoe.engine.generation import GenerationStats
from meshmoe.engine.kvcache.blocks import BLOCK_TOKENS, ROWS_MAX, BlockPool, KvSequence, Progress, Row
from meshmoe.engine.remote_interface import LayerOutput, Pipeline, PipelineError, RemoteExperts, RemoteLayers, StepRows
from meshmoe.engine.runtime.job import Job, Wakeup
from meshmoe.engine.speculative import DraftMode, DraftModel
from meshmoe.native.gpu import GpuUse
from meshmoe.native.library import ThreadPool
from meshmoe.placement.demand import RoutingLog
from meshmoe.transport.messages import SequenceRows

STEPS_KEPT = 64


class Columns(NamedTuple):
    """The fields of some `Row`s, field by field: so thousands of rows need no loop in Python."""

    sequence: Sequence[KvSequence] = ()
    token: Sequence[int] = ()
    stats: Sequence[GenerationStats] = ()
    decode: Sequence[bool] = ()
    logits: Sequence[bool] = ()
    seen: Sequence[Tensor | None] = ()
    ahead: Sequence[int] = ()


Run = tuple[KvSequence, int, int, int]
"""Rows of one sequence that follow each other: whose, the first row, the row behind the last, the first position."""


class Batch(ABC):
    """See the module; a backend has one of its own kind. Owns the working memory of one forward.

    Attributes:
        peers: What it asks of them; knows how long the last forward had nothing to do but wait.
        computed_s: Seconds for which the last forward computed layers itself.
    """

    def __init__(self, backend: Backend, job: Job) -> None:
        self._backend, self._job, self.peers = backend, job, PeerCalls(backend, job)
        self.computed_s = 0.0
        self._rows: Sequence[Row] = ()
        self._columns = Columns()
        self._moe_before = list(accumulate((at >= 0 for at in backend.sizes.moe), initial=0))
        self._progress = Progress()
        self._before: set[Progress] = set()
        self._turn = Wakeup()
        self._follows = False
        self._away: set[int] = set()
        """MoE layers that peers have computed in this forward."""
        self._places, self._added = list[int](), list[Tensor]()
        """Rows of pictures, and what they add behind each of the first layers."""

    @property
    def waiting(self) -> bool:
        """Whether a forward is under way that waits for others right now."""
        return self.peers.awaited is not None or self._follows

    def close(self) -> None:  # noqa: B027 - some have none
        """Give the working memory back."""

    def forward(self, rows: Sequence[Row], pipelines: Sequence[Pipeline] = ()) -> Tensor:
        """Read tokens.

        Args:
            rows: 1 to `Backend.rows_max`; those of one sequence follow each other.
            pipelines: Layers that peers compute, in order: the same for all of these sequences, from the beginning on.

        Returns:
            ``[n, vocabulary]`` float32: the logits of the rows that want them.

        Raises:
            NoBlocksError: There is no room for the keys and values.
            ExpertUnavailableError: An expert cannot be had.
            PipelineError: Peers have not computed their layers: the sequences have to be prefilled again.
            PeerError: The mesh answered something else than what was asked.
            BatchAbandonedError: See `abandon`.
            JobCancelled: The job was cancelled.
        """
        found = self.read(rows, pipelines)
        return (
            torch.stack(list(found)) if found else torch.empty(0, self._backend.sizes.vocabulary, dtype=torch.float32)
        )

    def read(self, rows: Sequence[Row], pipelines: Sequence[Pipeline] = ()) -> Sequence[Tensor]:
        """The same without a copy: the logits row by row, valid until the batch is used again or closed."""
        with self._reserved_rows(rows) as lengths:
            at, layers = 0, len(self._backend.sizes.moe)
            if (seen := self._seen()) is not None:
                self._show(seen)
            for pipeline in pipelines:
                if at < pipeline[0].begin:
                    self._compute_next(at, pipeline[0].begin)
                self._pass_on(pipeline, lengths)
                at = pipeline[-1].end
            self._compute_next(at, layers)
            self._follow(self._progress.END)
            logits = self._logits()
        self._count(self._chosen(), self._columns.stats)
        return logits

    def decode_burst(self, choose: Callable[[Sequence[Tensor]], Sequence[int]]) -> None:
        """Go on behind a `read` of one row a sequence, pass after pass, with as little as possible between them.

        Nothing else has the thread meanwhile. It may end at any pass, and then the tokens chosen last are not read.

        Args:
            choose: Gets the logits of each pass, first those of the `read`; returns the next token of each sequence, or
                none to end.

        Raises:
            PipelineError: A card has failed.
        """
        choose(self._logits())

    def compute_layers(self, rows: Sequence[Row], begin: int, end: int, hidden: Sequence[Tensor]) -> LayerOutput:
        """Compute some of the layers for other nodes.

        Args:
            rows: As for `forward`.
            begin: First layer.
            end: Behind the last one.
            hidden: The input of the first, all rows' ``[R, H]`` in parts; where it is the model's first, only of rows
                without a token.

        Raises:
            Exception: As `forward`.
        """
        with self._reserved_rows(rows):
            if begin > 0:
                self._put(torch.cat(list(hidden)), slice(0, len(rows)))
            elif hidden:
                self._show(torch.cat(list(hidden)))
            self._compute_seeing(begin, end)
            return LayerOutput(self._hidden(), self._chosen()[self._moe(begin, end)].astype(np.int16))

    def outcome(self) -> Tensor:
        """``[R, H]``: what the rows of the last forward were behind the last layer, before the norm.

        Where peers compute that layer, only what they were asked for: rows whose logits were wanted.
        """
        return self._hidden()

    def abandon(self) -> None:
        """Make a forward under way raise soon; on the compute thread. Nobody wants its rows any more."""
        self.peers.abandon()
        self._turn.ring()

    # -- what a kind of engine has of its own --------------------------------------------------------------------

    @abstractmethod
    def _open(self, rows: Sequence[Row], lengths: dict[KvSequence, int], runs: Sequence[Run]) -> None:
        """Take up rows for which there is room: how long their sequences will be, and where they stand."""

    def _release(self) -> None:  # noqa: B027
        """The rows have been read, or not."""

    @abstractmethod
    def _compute(self, begin: int, end: int) -> None:
        """Compute layers, with what the mesh has to do for them; behind the last of all the logits, too."""

    @abstractmethod
    def _put(self, hidden: Tensor, rows: slice | list[int]) -> None:
        """Set the input of the next layer for some rows."""

    @abstractmethod
    def _hidden(self) -> Tensor:
        """``[R, H]`` in the model's dtype: the rows between two layers, as they travel."""

    @abstractmethod
    def _logits(self) -> Sequence[Tensor]:
        """The logits that `read` returns."""

    @abstractmethod
    def _chosen(self) -> NDArray[np.int32]:
        """``[MoE layers, rows, k]``: the experts of the last forward, -1 for none; may be written to."""

    @abstractmethod
    def _here(self, chosen: NDArray[np.int32]) -> NDArray[np.bool_] | None:
        """Tell which chosen experts this node would compute itself, in the same shape; None if it lacked none."""

    # -- what every kind needs --------------------------------------------------------------------------------

    @contextmanager
    def _reserved_rows(self, rows: Sequence[Row]) -> Iterator[dict[KvSequence, int]]:
        """Have room for rows while they are read; tells how long their sequences are then."""
        self._columns = Columns._make(zip(*rows, strict=True))
        assert len(rows) <= self._backend.rows_max or not self._backend.steady or any(self._columns.ahead)
        self._rows = self.peers.rows = rows
        self.peers.waited_s, self.computed_s, self._away = 0.0, 0.0, set()
        self._places, self._added = [], []
        lengths: dict[KvSequence, int] = {}
        runs, first = [], 0
        for sequence, group in groupby(self._columns.sequence):
            if sequence.lost:
                raise PipelineError("what a card knew of a text is lost", forgotten=True)
            at, count = lengths.get(sequence, sequence.reading), len(list(group))
            lengths[sequence] = at + count
            runs.append((sequence, first, first + count, at))
            first += count
        for sequence, length in lengths.items():
            sequence.reserve(length - sequence.reading)
        self._progress, failed = Progress(), True
        self._before = self._progress.begin(lengths)
        try:
            self._open(rows, lengths, runs)
            yield lengths
            failed = False
        finally:
            self._progress.end(lengths, failed=failed)
            self._release()

    def _seen(self) -> Tensor | None:
        """What rows of pictures begin as; None where there are none."""
        seen = [seen for seen in self._columns.seen if seen is not None]
        return torch.stack(seen).to(self._backend.sizes.dtype) if seen else None

    def _follow(self, layer: int) -> None:
        """Wait until what comes before these rows has read all layers before this one."""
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
                raise PipelineError("what comes before was not read")

    def _show(self, seen: Tensor) -> None:
        """Set what rows of pictures begin as, and what they add behind the first layers."""
        self._places = [at for at, row in enumerate(self._rows) if row.token < 0]
        first, *self._added = torch.split(seen, self._backend.sizes.hidden, 1)
        self._put(first, self._places)

    def _compute_seeing(self, begin: int, end: int) -> None:
        """Compute layers. Behind some of the first, pictures add to their rows (DeepStack, arXiv 2406.04334)."""
        for at in range(begin, min(end, len(self._added))):
            self._compute(at, at + 1)
            self._put(self._hidden()[self._places] + self._added[at], self._places)
            begin = at + 1
        self._compute(begin, end)

    def _compute_next(self, begin: int, end: int) -> None:
        self._follow(end)
        self._compute_seeing(begin, end)
        self._progress.reach(end)

    def _pass_on(self, pipeline: Pipeline, lengths: dict[KvSequence, int]) -> None:
        """Have a pipeline computed, and take what comes of it."""
        peers, begin, end = self._backend.remote_layers, pipeline[0].begin, pipeline[-1].end
        assert peers is not None
        counts = Counter(row.sequence for row in self._rows)
        sequences = [
            SequenceRows(
                one.name,
                length - counts[one],
                counts[one],
                one.long,
                *one.news(length - counts[one]),
                _told(one.turned(length - counts[one], length), length - counts[one]),
            )
            for one, length in lengths.items()
        ]
        # Behind the last layer only those rows are of use whose logits are wanted.
        wanted = [at for at, row in enumerate(self._rows) if row.logits or end < len(self._backend.sizes.moe)]
        tokens = [row.token for row in self._rows] if begin == 0 else []
        asked = StepRows(sequences, tokens, self._decode, wanted, len(self._rows))
        self._follow(end)
        moe, direct = self._moe(begin, end), self._backend.direct
        self._away.update(range(moe.start, moe.stop))
        if direct is not None and direct.layers(self.peers, pipeline, asked):
            return
        call = self._job.call(peers.run_pipeline, pipeline, asked, self._seen() if begin == 0 else self._hidden())
        self._progress.reach(end)  # calls keep their order, so whoever follows may call, too
        done = self.peers.wait(call)
        self._put(done.hidden, wanted)
        self._chosen()[moe] = done.chosen

    def _moe(self, begin: int, end: int) -> slice:
        """The ordinals of the MoE layers among some layers."""
        return slice(self._moe_before[begin], self._moe_before[end])

    def _look(self) -> None:
        """Let more urgent work go first."""
        self._job.checkpoint()
        if self.peers.abandoned:
            raise BatchAbandonedError

    @property
    def _decode(self) -> bool:
        return bool(self._rows) and self._rows[0].decode  # alike in a whole step

    def _count(self, chosen: NDArray[np.int32], counters: Sequence[GenerationStats]) -> None:
        """Tell the node's log and each row's counters what the routers have chosen."""
        held = self._here(chosen)
        if held is None and chosen.item(chosen.argmin()) >= 0:
            calls, away = chosen.size // len(counters), len(self._away) * chosen.shape[2]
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
        self._backend.routing.add(chosen.transpose(1, 0, 2), decode=self._decode)


def _told(positions: int | NDArray[np.int32], begin: int) -> list[int]:
    """Positions as `SequenceRows` has them, of rows that begin at a place."""
    if isinstance(positions, int):
        return [] if positions == begin else [positions] * 3
    found: list[int] = positions.ravel().tolist()
    return found


class ModelSizes(Protocol):
    """Sizes of a model, wherever its weights are."""

    @property
    def moe(self) -> Sequence[int]:
        """For each layer the ordinal of its experts, -1 for a dense one."""
        ...

    @property
    def hidden(self) -> int:
        """Size of a hidden state."""
        ...

    @property
    def top_k(self) -> int:
        """Experts a token is routed to."""
        ...

    @property
    def vocabulary(self) -> int:
        """Rows of the embedding."""
        ...

    @property
    def dtype(self) -> torch.dtype:
        """Dtype of hidden states."""
        ...


TextKey = tuple[NodeId, int, int, int]
"""A peer's sequence: its home node, its id there, and the layers computed here as a half-open range."""


class StepRelay(Protocol):
    """Serves peers' decode steps without Python; see `meshmoe.engine.backends.native.relay`."""

    @property
    def pairs(self) -> int:
        """The number of (row, expert) pairs computed for peers."""

    def traffic(self, peer: NodeId) -> tuple[int, int]:
        """Return the bytes sent to a peer and received from it."""

    def prepare(self, key: TextKey, call: int, sequence: KvSequence) -> None:
        """Hand a peer's sequence to the relay for its next decode steps."""

    def take_back(self, key: TextKey) -> None:
        """Take a sequence back from the relay, with the tokens that it has added."""

    def reset_sequences(self) -> None:
        """Forget all prepared sequences, because their KV cache is gone."""


class Backend(ABC):
    """Computes steps, on the host or on a card; this is what scheduler and mesh see of it.

    Attributes:
        steady: Whether a row has the same bits whatever is computed beside it. If not, each forward is for one
            sequence, which is always cut at the same places (`chunk`), and no tokens are guessed.
        sizes: Of the model.
        blocks: Room for keys and values.
        remote: Has single experts computed; None on a node without peers.
        routing: Which experts the node's own requests chose.
        threads: The threads that compute.
        drafts: How tokens are guessed ahead where a request does not say it.
        mtp: Guesses tokens by a layer of the model's own; None where there is none.
        remote_layers: Has layer ranges computed elsewhere; None where they are all computed here.
        pauses: In how many parts a forward is computed, between which more urgent work may go first.
        relay: Takes decode steps from node to node without Python; None where nothing does.
        direct: Asks peers by the relay; None without one.
        steps_s: What the last steps have taken that wrote one token each.
        on_wait: Called when a batch begins to wait for others, on the compute thread: the next may compute.
    """

    steady = True

    def __init__(
        self,
        sizes: ModelSizes,
        blocks: BlockPool,
        remote: RemoteExperts | None,
        threads: ThreadPool,
        drafts: DraftMode,
    ) -> None:
        self.sizes, self.blocks, self.remote, self.routing = sizes, blocks, remote, RoutingLog()
        self.threads, self.drafts = threads, drafts
        self.mtp: DraftModel | None = None
        self.remote_layers: RemoteLayers | None = None
        self.relay: StepRelay | None = None
        self.direct: DirectCaller | None = None
        self.pauses = 1
        self.steps_s: deque[float] = deque(maxlen=STEPS_KEPT)
        self.on_wait: list[Callable[[], None]] = []

    @property
    def tokens_max(self) -> int:
        """Tokens of one sequence that there is room for when it is alone."""
        # One block is for a copy, where a sequence goes on in the middle of a shared one.
        return (self.blocks.capacity - 1) * BLOCK_TOKENS

    @property
    def rows_max(self) -> int:
        """Rows of a step that reads prompts, at most."""
        return ROWS_MAX

    @property
    def gpu_only(self) -> bool:
        """Whether cards compute all layers: their passes are short, dear to interrupt, and they idle between them."""
        return self.gpu is not None and not self.pipelines

    @property
    def gpu(self) -> GpuUse | None:
        """The use of a card's memory; None without a card. On any thread."""
        return None

    @property
    def placed(self) -> Collection[ExpertId]:
        """Experts on the card; on the compute thread."""
        return ()

    @property
    def pipelines(self) -> tuple[Pipeline, ...]:
        """The pipelines of sequences that begin now."""
        return () if self.remote_layers is None else tuple(self.remote_layers.pipelines)

    def sequence(self, long: bool = False, pipelines: Sequence[Pipeline] = ()) -> KvSequence:
        """One of which nothing has been read; ``long`` if it exceeds the model's switch (see `CacheTraits`)."""
        return KvSequence(
            self.blocks, long, " ".join(f"not {pipeline[0].begin}-{pipeline[-1].end}" for pipeline in pipelines)
        )

    def waits(self) -> None:
        """Say that a batch begins to wait."""
        for callback in self.on_wait:
            callback()

    def chunk(self, begin: int, prompt: int, length: int) -> int | None:
        """How many tokens of a sequence are to be read at once; None for any number.

        Args:
            begin: Tokens that have been read.
            prompt: Of the request.
            length: Of the sequence.
        """
        return None

    @abstractmethod
    def batch(self, job: Job) -> Batch:
        """Make what computes batches, one after the other, within a job."""

    @abstractmethod
    def serve(self, layer: int, experts: Sequence[Expert], rows: Sequence[Sequence[int]], hidden: Tensor) -> Tensor:
        """Compute experts for a peer; on the compute thread.

        Args:
            layer: MoE layer ordinal.
            experts: Each once.
            rows: For each of them, the rows of ``hidden`` that it computes.
            hidden: ``[U, H]`` in the model's dtype.

        Returns:
            ``[sum of rows, H]`` in the same dtype, the outputs one after the other.
        """
