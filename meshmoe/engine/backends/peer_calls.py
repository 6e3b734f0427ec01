"""A batch's calls to peers, for experts that are not resident and for the layers of a pipeline."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from time import perf_counter
from typing import Any, NamedTuple, Protocol

from torch import Tensor

from meshmoe.core.errors import ExpertUnavailableError, PeerError
from meshmoe.core.ids import ExpertId
from meshmoe.engine.kvcache.blocks import Row
from meshmoe.engine.remote_interface import LayerCall, PassRows, Pipeline, RemoteExperts
from meshmoe.engine.runtime.job import Call, CallAbandonedError, Job, JobCancelled


class BatchAbandonedError(Exception):
    """`meshmoe.engine.backends.batch.Batch.abandon` was called."""


class DirectCaller(Protocol):
    """A fast path for the remote calls of a decode step, which reads and writes the batch's workspace directly.

    Both methods run in the batch's job. If they do not handle the call, the batch uses the general path through
    `RemoteLayers` or `RemoteExperts`.
    """

    def layers(self, batch: PeerCalls, pipeline: Pipeline, rows: PassRows) -> Sequence[float] | None:
        """Try to run a pipeline. Must be called for each of its steps. Raises the same errors as `PeerCalls.wait`.

        Returns:
            The nodes' times as in `RangeOutput.computed_s`, or None if the step was not handled.
        """

    def experts(self, batch: PeerCalls, layer: int, meanwhile: Callable[[], None]) -> bool:
        """Try to have a peer compute an MoE layer's missing experts, and return whether that has happened.

        ``meanwhile`` computes the resident ones.
        """


class CallingBackend(Protocol):
    """The part of a backend that calls to peers use."""

    remote: RemoteExperts | None

    def waits(self) -> None:
        """Report that a batch begins to wait for a peer."""


class AskedExperts(NamedTuple):
    """A remote expert call that is under way."""

    asked: LayerCall
    call: Call[dict[int, Tensor]]


class PeerCalls:
    """Makes one batch's calls to peers, and waits for one at a time.

    Attributes:
        job: The job in which the batch runs.
        workspace: The address of the batch's workspace in the C library; 0 if it has none.
        rows: The rows of the current forward pass.
        awaited: The call that the batch is waiting for, if any.
        abandoned: Whether the batch should give up. The caller resets this before each forward pass.
        waited_s: Seconds that the batch spent waiting for peers.
    """

    def __init__(self, backend: CallingBackend, job: Job) -> None:
        self._backend = backend
        self.job = job
        self.workspace = 0
        self.rows: Sequence[Row] = ()
        self.awaited: Call[Any] | None = None
        self.abandoned = False
        self.waited_s = 0.0

    def abandon(self) -> None:
        """Abandon the awaited call and all later ones."""
        self.abandoned = True
        if self.awaited is not None:
            self.awaited.abandon()

    def ask(self, layer: int, hidden: Tensor, wanted: dict[int, list[int]], parts: int = 1) -> AskedExperts:
        """Start a remote expert call; see `LayerCall`. Raises `ExpertUnavailableError` if the node has no peers."""
        remote = self._backend.remote
        row = self.rows[0]
        if remote is None or not self.job.may_call:
            named = ", ".join(str(ExpertId(layer, expert)) for expert in wanted)
            raise ExpertUnavailableError(f"not resident, and there are no peers to ask: experts {named}")
        asked = LayerCall(layer, hidden, wanted, row.decode, row.stats, parts)
        return AskedExperts(asked, self.job.ask(remote.compute, asked))

    def outputs(self, pending: AskedExperts, rounds: int = 1) -> dict[int, Tensor]:
        """Wait for the outputs of `ask`, in the requested order. Raises like `wait`, or `PeerError` for a bad reply."""
        answers = self.wait(pending.call, rounds)
        layer, hidden, wanted, *_ = pending.asked
        for expert, rows in wanted.items():
            answer = answers.get(expert)
            if answer is None or answer.shape != (len(rows), hidden.shape[1]) or answer.dtype != hidden.dtype:
                raise PeerError(f"expert {layer}/{expert}: the mesh's reply does not match the call")
        return {expert: answers[expert] for expert in wanted}

    def wait(self, call: Call[Any], rounds: int = 1) -> Any:
        """Run other jobs until a call completes. Raises `BatchAbandonedError`, or the call's own error."""
        began = perf_counter()
        self.awaited = call
        requests = {id(row.stats): row for row in self.rows}.values()
        if self.abandoned:  # The batch may have been abandoned before this call existed.
            call.abandon()
        self._backend.waits()
        try:
            found = call.wait()
        except CallAbandonedError:
            raise BatchAbandonedError from None
        except JobCancelled:
            call.abandon()
            raise
        finally:
            self.awaited = None
            took_s = perf_counter() - began
            self.waited_s += took_s
            for row in requests:
                row.stats.remote_wait_s += took_s
        for row in requests:
            row.stats.decode_rounds += rounds * row.decode
            row.stats.prefill_rounds += rounds * (not row.decode)
        return found
