"""The interface through which the engine has other nodes compute. `meshmoe.sharing.remote` implements it.

There are two kinds of remote work:

- Pipeline parallelism (`RemoteLayers`). A node that holds all experts of consecutive layers computes that *layer range*
  entirely, attention included. Adjacent layer ranges form a *pipeline*: hidden states travel from node to node, and
  only the last one replies to the request's *home* node. If that has the last layer, it samples, and returns tokens.
- Expert parallelism (`RemoteExperts`). In any other layer, only the experts that this node lacks are computed remotely.

Each node keeps the KV cache of the layers that it computes. It may lose a sequence's cache at any time, because it
needs the memory or fails. The sequence is then *forgotten*, and the home node starts it again. Like a new request, it
first gets the longest prefix that exists anywhere in the mesh (`meshmoe.engine.kvcache.remote`), and prefills the
rest.

Every node runs the same code on the same inputs, so the result is bit-identical whichever node computes a layer.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import LayerRange, SequenceRows
from meshmoe.engine.generation import GenerationStats

type Pipeline = tuple[LayerRange, ...]
"""Adjacent layer ranges, in order. Never empty."""


@dataclass(frozen=True)
class PassRows:
    """Describes the rows (tokens) of one forward pass to a peer.

    Attributes:
        sequences: The sequences in the batch, each once, in the order of their rows.
        tokens: Each row's token id, or -1 for an image row. Empty unless the pipeline begins at the first layer.
        decode: True for a decode step, False for prefill.
        wanted: Indices of the rows whose hidden states are needed.
        size: Total number of rows.
        may_relay: Whether the step may take the relay's fast path.
        sampled: Indices of the rows for which the node with the last layer computes the output head, and samples.
        sampling: How it samples them; see `meshmoe.engine.backends.batch.Wanted`.
    """

    sequences: Sequence[SequenceRows]
    tokens: Sequence[int]
    decode: bool
    wanted: Sequence[int]
    size: int
    may_relay: bool = field(kw_only=True)
    sampled: Sequence[int] = field(default=(), kw_only=True)
    sampling: bytes = field(default=b"", kw_only=True)


@dataclass(frozen=True)
class RangeOutput:
    """The output of some layers for a step's rows.

    Attributes:
        hidden: ``[wanted rows, H]`` in the model's dtype, the input of the next layer.
        chosen: int16 ``[MoE layers, R, k]``, the experts that the routers selected; -1 for none.
        tokens: Those of the sampled rows. A negative one stands for an error of sampling.
        computed_s: The time that each range has taken, without queues. Empty if one has shared a pass with other steps.
    """

    hidden: Tensor
    chosen: NDArray[np.int16]
    tokens: Sequence[int] = field(default=(), kw_only=True)
    computed_s: Sequence[float] = field(default=(), kw_only=True)


class PipelineError(Exception):
    """A pipeline could not be computed.

    Attributes:
        forgotten: Whether the only problem is that a node no longer has a sequence's KV cache.
    """

    def __init__(self, text: str, *, forgotten: bool = False) -> None:
        super().__init__(text)
        self.forgotten = forgotten


class DraftRequest(NamedTuple):
    """Asks for draft tokens from the node that has the KV cache of a sequence's last layers.

    Attributes:
        layers: That node's part of the sequence's route.
        sequence: The sequence's name.
        position: The number of verified tokens in the KV cache.
        hidden: ``[1, H]``, the final hidden state of the last of those.
        tokens: The verified token that follows them, and the drafts after that.
        drafts: The number of further tokens.
        sampling: How to sample the first of those, as a ``SamplingTable``.
    """

    layers: LayerRange
    sequence: int
    position: int
    hidden: Tensor
    tokens: Sequence[int]
    drafts: int
    sampling: bytes


class Drafted(NamedTuple):
    """The answer to a `DraftRequest`: tokens with their probabilities, or none and perhaps a lasting reason."""

    tokens: Sequence[tuple[int, float]] = ()
    problem: str = ""


class RemoteLayers(Protocol):
    """Runs layer ranges on other nodes."""

    @property
    def pipelines(self) -> Sequence[Pipeline]:
        """The usual route with which an engine begins, in layer order."""

    def run_pipeline(
        self,
        pipeline: Pipeline,
        rows: PassRows,
        hidden: Tensor | None,
        done: Callable[[RangeOutput | Exception], None],
    ) -> Callable[[], bool]:
        """Start a pipeline. Called on the compute thread by `meshmoe.engine.runtime.job.Job.call`; calls stay in order.

        Args:
            pipeline: A pipeline of the request's route.
            rows: The rows to compute.
            hidden: ``[R, H]`` in the model's dtype. If the pipeline begins at the first layer, this holds only the
                image rows, and is None without any.
            done: Called with the output, or with a `PipelineError` if a node on the route failed.

        Returns:
            A function that abandons the call, and returns whether it was still pending.
        """

    def draft(self, request: DraftRequest, done: Callable[[Drafted], None]) -> Callable[[], bool]:
        """Like `run_pipeline`, but ask for draft tokens. If the node fails or is late, there are none."""


class PeerStep(NamedTuple):
    """A peer's request to run a layer range on this node.

    Attributes:
        home: The node that owns the sequences.
        begin: The first layer.
        end: One past the last layer.
        rows: The rows to compute.
        hidden: ``[R, H]``, the input of the rows that have no token id. None if all have one.
        expires_s: The ``perf_counter()`` time after which the result is no longer needed.
        answer: Called with the result or the error, on any thread.
        call: The home node's id for this call.
    """

    home: NodeId
    begin: int
    end: int
    rows: PassRows
    hidden: Tensor | None
    expires_s: float
    answer: Callable[[RangeOutput | Exception], None]
    call: int = 0


class LayerCall(NamedTuple):
    """The experts of one layer that a step needs from other nodes.

    Attributes:
        layer: Index among the MoE layers.
        hidden: ``[T, H]``, the layer's input for all tokens of the step, in the model's dtype, contiguous, on the CPU.
        rows: For each missing expert (ascending), the rows of ``hidden`` routed to it, in canonical order.
        decode: True for a decode step, False for prefill.
        stats: The request's counters. The implementation adds bytes and retries to them.
        parts: The number of such calls that the step makes at once, each for some of its tokens. They share the links.
    """

    layer: int
    hidden: Tensor
    rows: dict[int, list[int]]
    decode: bool
    stats: GenerationStats
    parts: int = 1


class RemoteExperts(Protocol):
    """Runs individual experts on other nodes."""

    async def compute(self, call: LayerCall) -> dict[int, Tensor]:
        """Compute every expert of ``call``, and return ``[len(rows), H]`` outputs by expert index.

        Runs on the trio thread, and is cancelled with the request.

        Raises:
            ExpertUnavailableError: No node can compute one of the experts. The message names it.
        """
