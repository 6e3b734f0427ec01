"""The interface between the engine and other nodes.

The engine knows no peers. Where another node holds all experts of consecutive layers, a step goes there instead of
asking for the experts of each layer: the hidden states travel to the node that has such a *layer range*, which computes
attention and experts, and they travel on. Layer ranges that follow each other are a *pipeline*: the hidden states go
from one node to the next, and only from the last one home. At any other layer that lacks experts, these are computed
elsewhere (`RemoteExperts`).

Keys and values stay where they are made. What a node remembers of a sequence may go at any time, when the node needs
the room, dies, or is left out: then it has *forgotten* the sequence, and home prefills it again from the beginning.
Chunks of a prompt follow each other through the pipeline, so all of its nodes compute at the same time, and a sequence
is prefilled again in little more than its slowest node takes: less than it would take to keep, and send, hidden states
for that.

A layer range is computed by the code that would compute it at home, from the same numbers, so a step has the same bits
whoever computes which layers.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from meshmoe.core.ids import NodeId
from meshmoe.engine.generation import GenerationStats
from meshmoe.transport.messages import LayerRange, SequenceRows

Pipeline = tuple[LayerRange, ...]
"""Layer ranges that follow each other; never empty."""


class StepRows(NamedTuple):
    """The rows that a step reads.

    Attributes:
        sequences: Each once; the rows stand in their order.
        tokens: Of each row, where the first layer is the model's first, -1 for one of a picture; else none.
        decode: Whether someone waits for these very tokens.
        wanted: Rows whose hidden states home needs.
        size: Rows of all sequences.
    """

    sequences: Sequence[SequenceRows]
    tokens: Sequence[int]
    decode: bool
    wanted: Sequence[int]
    size: int


class LayerOutput(NamedTuple):
    """The output of some layers for a step's rows.

    Attributes:
        hidden: ``[R, H]`` in the model's dtype: the input of the next layer; at home, of the wanted rows alone.
        chosen: int16 ``[MoE layers, R, k]``: the experts, -1 for none.
    """

    hidden: Tensor
    chosen: NDArray[np.int16]


class PipelineError(Exception):
    """A pipeline was not computed.

    Attributes:
        forgotten: Whether a node does not remember a sequence, and all is well else.
    """

    def __init__(self, text: str, *, forgotten: bool = False) -> None:
        super().__init__(text)
        self.forgotten = forgotten


class RemoteLayers(Protocol):
    """Computes layers elsewhere."""

    @property
    def pipelines(self) -> Sequence[Pipeline]:
        """Which layers of a step are best computed elsewhere now, in order. On any thread."""
        ...

    def run_pipeline(
        self,
        pipeline: Pipeline,
        rows: StepRows,
        hidden: Tensor | None,
        done: Callable[[LayerOutput | Exception], None],
    ) -> Callable[[], bool]:
        """Have a pipeline computed; on the compute thread, see `meshmoe.engine.runtime.job.Job.call`. Calls
        keep their order.

        Args:
            pipeline: One of `pipelines`, now or before.
            rows: What is read.
            hidden: ``[R, H]`` in the model's dtype. Where the pipeline begins at the first layer, of rows without
                a token; None if there are none.
            done: Gets the outcome: a `PipelineError` if somebody on the way could not do it.
        """
        ...


class PeerStep(NamedTuple):
    """A step through some layers that a peer asks for.

    Attributes:
        home: Whose sequences these are.
        begin: First layer.
        end: Behind the last one.
        rows: What is read.
        hidden: ``[R, H]``, the input of rows without tokens; None if all have one.
        expires_s: ``perf_counter()`` after which nobody wants it.
        answer: Gets the result, or what went wrong; on any thread.
        call: Home's number for it.
    """

    home: NodeId
    begin: int
    end: int
    rows: StepRows
    hidden: Tensor | None
    expires_s: float
    answer: Callable[[LayerOutput | Exception], None]
    call: int = 0


class LayerCall(NamedTuple):
    """The experts of one layer that a step needs from elsewhere.

    Attributes:
        layer: MoE layer ordinal.
        hidden: ``[T, H]``, the layer's input for all tokens of the step, in the model's dtype, contiguous, on the CPU.
        rows: For each missing expert (ascending), the rows of ``hidden`` routed to it, in canonical order.
        decode: Whether someone waits for these very tokens.
        stats: The request's counters; the mesh side adds bytes and retries.
    """

    layer: int
    hidden: Tensor
    rows: dict[int, list[int]]
    decode: bool
    stats: GenerationStats


class RemoteExperts(Protocol):
    """Computes single experts elsewhere."""

    async def compute(self, call: LayerCall) -> dict[int, Tensor]:
        """Compute every expert of ``call`` somewhere; the result maps expert index to ``[len(rows), H]``. On trio.

        Cancelled when the request is. Raises `ExpertUnavailableError` when an expert cannot be had, with its name.
        """
        ...
