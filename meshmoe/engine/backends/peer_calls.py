"""A batch's calls to peers: for experts that a layer lacks here, and for layers of a pipeline."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from time import perf_counter
from typing import Any, Protocol

from torch import Tensor

from meshmoe.core.errors import ExpertUnavailableError, PeerError
from meshmoe.core.ids import ExpertId
from meshmoe.engine.kvcache.blocks import Row
from meshmoe.engine.remote_interface import LayerCall, Pipeline, RemoteExperts, StepRows
from meshmoe.engine.runtime.job import Call, CallAbandonedError, Job, JobCancelled


class BatchAbandonedError(Exception):
    """`meshmoe.engine.backends.base.Batch.abandon` was called."""


class DirectCaller(Protocol):
    """Has peers compute for a decode step, out of its workspace and into it; within the batch's job.

    Both return whether that was done. If not, the batch asks by the way that every engine has, for every case.
    """

    def layers(self, batch: PeerCalls, pipeline: Pipeline, rows: StepRows) -> bool:
        """Have a pipeline computed; to be tried for every step of it. Raises as `PeerCalls.wait`."""
        ...

    def experts(self, batch: PeerCalls, layer: int, meanwhile: Callable[[], None]) -> bool:
        """Have the experts computed that a MoE layer lacks here, and the others ``meanwhile``."""
        ...


class CallingBackend(Protocol):
    """The part of a backend that calls to peers use."""

    remote: RemoteExperts | None

    def waits(self) -> None:
        """Report that a batch begins to wait for a peer."""


class PeerCalls:
    """The calls of one batch, one at a time.

    Attributes:
        job: In which the batch computes.
        workspace: Where the C library's working memory of the batch lies; 0 if it has none.
        rows: What the batch reads.
        awaited: What it waits for right now.
        abandoned: Whether the batch should give up; whoever begins a forward takes this back first.
        waited_s: Seconds for which it had nothing to do but wait.
        served_s: Seconds for which a peer computed the last experts that `DirectCaller` brought.
    """

    def __init__(self, backend: CallingBackend, job: Job) -> None:
        self._backend, self.job, self.workspace = backend, job, 0
        self.rows: Sequence[Row] = ()
        self.awaited: Call[Any] | None = None
        self.abandoned = False
        self.waited_s = self.served_s = 0.0

    def abandon(self) -> None:
        """Give up the call that is awaited, and all later ones."""
        self.abandoned = True
        if self.awaited is not None:
            self.awaited.abandon()

    def ask(self, layer: int, hidden: Tensor, wanted: dict[int, list[int]]) -> Call[dict[int, Tensor]]:
        """Ask for experts; see `LayerCall`. Raises `ExpertUnavailableError` where there is nobody to ask."""
        remote, row = self._backend.remote, self.rows[0]
        if remote is None or not self.job.may_call:
            named = ", ".join(str(ExpertId(layer, expert)) for expert in wanted)
            raise ExpertUnavailableError(f"not resident, and there are no peers to ask: experts {named}")
        self._asked = LayerCall(layer, hidden, wanted, row.decode, row.stats)
        return self.job.ask(remote.compute, self._asked)

    def outputs(self, call: Call[dict[int, Tensor]]) -> dict[int, Tensor]:
        """Wait for the outputs that `ask` has asked for, in order. Raises as `wait`, and `PeerError` for others."""
        answers, (layer, hidden, wanted, *_) = self.wait(call), self._asked
        for expert, rows in wanted.items():
            answer = answers.get(expert)
            if answer is None or answer.shape != (len(rows), hidden.shape[1]) or answer.dtype != hidden.dtype:
                raise PeerError(f"expert {layer}/{expert}: the mesh did not answer what was asked")
        return {expert: answers[expert] for expert in wanted}

    def wait(self, call: Call[Any], rounds: int = 1) -> Any:
        """Let others compute until a call is answered. Raises `BatchAbandonedError`, and what the call raises."""
        began, self.awaited, requests = perf_counter(), call, {id(row.stats): row for row in self.rows}.values()
        if self.abandoned:  # it may have come before there was a call to see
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
