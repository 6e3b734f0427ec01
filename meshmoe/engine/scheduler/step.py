"""A step of the scheduler, and the worker that runs it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from meshmoe.engine.backends.batch import Batch
from meshmoe.engine.kvcache.remote import Route
from meshmoe.engine.runtime.job import Wakeup
from meshmoe.engine.scheduler.request import Request
from meshmoe.engine.scheduler.route_queues import RouteQueue


@dataclass(frozen=True)
class ScheduledStep:
    """The work scheduled for one forward pass.

    Attributes:
        requests: The requests in the batch. All of them use the same pipelines and layers.
        chunks: The number of prompt tokens to prefill for each request. Empty in a decode step.
        beside: Whether other requests decode during this prefill step.
    """

    requests: Sequence[Request]
    chunks: Sequence[int] = ()
    beside: bool = False

    @property
    def pipelines(self) -> Route:
        """The layer ranges that peers compute."""
        return self.requests[0].pipelines

    @property
    def abandoned(self) -> bool:
        """Whether all of the step's requests are cancelled, or have no use for it after an error."""
        return all(request.is_interrupted for request in self.requests)


class LargeStep(ScheduledStep):
    """A prefill step that is sized for throughput, so that short prompts and decode steps go before it."""


class Worker:
    """The state of one scheduler greenlet.

    Attributes:
        bell: Wakes the worker when there may be new work.
        running: Whether the worker has a job on the compute thread.
        step: Its current step, if any.
        queue: The queue of its latest step.
        step_number: That step's serial number.
        began_s: The ``perf_counter()`` time at which that step was scheduled.
        batch: The batch with which it runs forward passes.
    """

    def __init__(self) -> None:
        self.bell = Wakeup()
        self.running = False
        self.step: ScheduledStep | None = None
        self.queue: RouteQueue | None = None
        self.step_number = 0
        self.began_s = 0.0
        self.batch: Batch | None = None

    @property
    def prefills(self) -> bool:
        """Whether the current step is a prefill step."""
        return self.step is not None and bool(self.step.chunks)

    @property
    def computing(self) -> bool:
        """Whether the worker is in a forward pass and is not waiting for peers."""
        return self.step is not None and self.batch is not None and not self.batch.waiting
