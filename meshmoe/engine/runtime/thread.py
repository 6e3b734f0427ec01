"""One thread computes; trio waits. Jobs are greenlets on that thread, so a job can stop in the middle of a forward.

A transformers forward is a deep stack of synchronous Python, and a layer in its middle may need a peer's answer.
A greenlet parks that stack, and the thread takes up another job until the answer has come. The trio loop never
computes, so it stays punctual, and there is no thread a request that would fight for the interpreter lock.

A *job* (`meshmoe.engine.runtime.job`) is one call of a function on the compute thread. The *hub* is the
thread's main greenlet:
it picks the next job and switches to it. A *slice* is what runs until the job gives the thread back.

To cancel, the trio task that waits in `ComputeThread.run` has the hub cancel the job, and the job raises
`JobCancelled` where it stands. ``run`` returns only after that, so when it has returned nothing of the job is left.

Grad mode is per thread and is switched off once; a ``no_grad()`` that spans a switch would leak into the other jobs.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import AsyncIterator, Callable
from typing import Any, TypeVar, cast

import torch
import trio

from meshmoe.core.errors import MeshmoeError, OverloadedError
from meshmoe.engine.runtime.job import Job, JobLoop, Priority
from meshmoe.native.library import ThreadPool

T = TypeVar("T")

_log = logging.getLogger(__name__)


class ComputeError(MeshmoeError):
    """The compute thread is stopping or has failed."""

    http_status = 503


class ComputeThread:
    """The thread, as trio sees it. Made by `open_compute`.

    Attributes:
        hub: The same from within, and for other threads.
        threads: Shares what the C library computes.
    """

    def __init__(self, threads: int, jobs_max: int) -> None:
        self.hub = JobLoop()
        self.threads = ThreadPool(threads)
        self._jobs_max = jobs_max
        self._live: set[Job] = set()
        self._failure: BaseException | None = None
        self._closing = False
        self._stopped = trio.Event()

    @property
    def live(self) -> int:
        """Jobs that have been asked for and have not ended."""
        return len(self._live)

    async def run(self, priority: Priority, fn: Callable[..., T], *args: Any, nursery: trio.Nursery | None = None) -> T:
        """Compute ``fn(job, *args)`` on the thread and wait for it.

        Args:
            priority: Its class at first.
            fn: Gets its `Job` as first argument.
            args: The others.
            nursery: Where `Job.call` runs its calls; without one the job can make none. It must outlive this call.

        Returns:
            What ``fn`` returns.

        Raises:
            OverloadedError: There are too many jobs.
            ComputeError: The thread is stopping.
            Exception: Whatever ``fn`` raises.
        """
        done = trio.Event()
        job = self.submit(priority, fn, *args, nursery=nursery, ended=lambda _: self.hub.post(done.set))
        try:
            await done.wait()
        except trio.Cancelled:
            self.cancel(job)
            with trio.CancelScope(shield=True):
                await done.wait()
            raise
        # Taken off the job, because an exception's traceback leads back to this frame: that would be a cycle.
        result, job.outcome = job.outcome, None
        try:
            if result is None:
                raise ComputeError("the compute thread stopped before the work was done") from self._failure
            return cast(T, result.unwrap())
        finally:
            del result, job

    def submit(
        self,
        priority: Priority,
        fn: Callable[..., object],
        *args: Any,
        ended: Callable[[Job], None],
        nursery: trio.Nursery | None = None,
    ) -> Job:
        """The same without waiting, on any thread; ``ended`` hears of it.

        It gets the job, whose ``outcome`` is None if it was cancelled, and must not raise.

        Raises:
            OverloadedError: There are too many jobs.
            ComputeError: The thread is stopping.
        """
        if self._closing or self._failure is not None:
            raise ComputeError("the compute thread is not running; the node is stopping") from self._failure
        if len(self._live) >= self._jobs_max:
            raise OverloadedError(
                f"{len(self._live)} computations are waiting on this node already; come back in a moment"
            )

        def end(job: Job) -> None:
            if job in self._live:
                self._live.discard(job)
                ended(job)

        job = Job(self.hub, priority, fn, args, nursery, end)
        self._live.add(job)
        self.hub.tell(self.hub.submit, job)
        return job

    def cancel(self, job: Job) -> None:
        """Let a job unwind; on any thread."""
        job.cancelled = True  # at once: its next checkpoint may come before the inbox is read
        self.hub.tell(self.hub.cancel, job)

    async def wait_failed(self) -> BaseException:
        """Wait until the thread has ended by a fault of its own, after which nothing can be computed any more."""
        await self._stopped.wait()
        if self._failure is None:
            await trio.sleep_forever()
        assert self._failure is not None
        return self._failure

    def _release(self) -> None:
        """On the trio thread: nothing more will be computed, so nobody may wait for it."""
        self._stopped.set()
        for job in list(self._live):
            job.ended(job)

    def _main(self) -> None:
        torch.set_grad_enabled(False)
        torch.set_num_threads(self.threads.size)
        try:
            with self.threads:
                self.hub.run()
        except BaseException as error:  # a fault in the hub: every job must hear of it
            _log.exception("the compute thread failed")
            self._failure = error
        finally:
            self.hub.post(self._release)


@contextlib.asynccontextmanager
async def open_compute(
    *,
    threads: int,
    jobs_max: int,
    stop_timeout_s: float = 5.0,
) -> AsyncIterator[ComputeThread]:
    """Run a compute thread for as long as the block lasts.

    Args:
        threads: For one operation, of the C library or of torch.
        jobs_max: Jobs at once, running, queued or parked; one more is refused.
        stop_timeout_s: At the end of the block, how long a job that computes may take to reach its next checkpoint.
            A thread that takes longer is left behind (it is a daemon) and the log says so.
    """
    compute = ComputeThread(threads, jobs_max)
    thread = threading.Thread(target=compute._main, name="meshmoe-compute", daemon=True)
    thread.start()
    try:
        yield compute
    finally:
        compute._closing = True
        compute.hub.tell(compute.hub.stop, None)
        with trio.move_on_after(stop_timeout_s, shield=True):
            await compute._stopped.wait()
        if not compute._stopped.is_set():
            _log.error("the compute thread did not stop within %.1f s and is left behind", stop_timeout_s)
            compute._release()
