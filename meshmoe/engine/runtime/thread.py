"""The compute thread, as trio sees it. All model computation runs there, so the event loop stays responsive.

A forward pass is a deep stack of synchronous calls, and a layer in the middle may need a reply from a peer. Each *job*
(one function call on the thread, see `meshmoe.engine.runtime.job`) therefore runs in a greenlet, which can be suspended
while the thread runs other jobs. A thread per request would instead compete for the GIL. The *job loop* is the thread's
main greenlet, which picks the next job and switches to it.

When the trio task in `ComputeThread.run` is cancelled, the job raises `JobCancelled` at its current position. ``run``
exits only after the job has unwound.

Torch's grad mode is per thread, and is disabled once. A ``no_grad()`` around a greenlet switch would leak into other
jobs.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import AsyncIterator, Callable
from typing import Any, cast

import torch
import trio

from meshmoe.core.errors import MeshmoeError, OverloadedError
from meshmoe.engine.runtime.job import Job, JobLoop, Priority
from meshmoe.native.library import ThreadPool

_log = logging.getLogger(__name__)


class ComputeError(MeshmoeError):
    """The compute thread is stopping or has failed."""

    http_status = 503


class ComputeThread:
    """Submits jobs to the compute thread's loop, ``job_loop``. Create it with `open_compute`."""

    def __init__(self, threads: int, jobs_max: int, job_loop: JobLoop | None = None) -> None:
        self.job_loop = job_loop or JobLoop()
        self.threads = ThreadPool(threads)
        self._jobs_max = jobs_max
        self._live: set[Job] = set()
        self._failure: BaseException | None = None
        self._closing = False
        self._stopped = trio.Event()
        self.is_left_behind = False
        """Whether `stop` has given up waiting for the thread, which may then still read the weights."""

    @property
    def live(self) -> int:
        """The number of submitted jobs that have not ended."""
        return len(self._live)

    async def run[T](
        self, priority: Priority, fn: Callable[..., T], *args: Any, nursery: trio.Nursery | None = None
    ) -> T:
        """Run ``fn(job, *args)`` on the compute thread, and return its result.

        `Job.ask` is unavailable without a ``nursery``, which must outlive this call.

        Raises:
            OverloadedError: There are too many jobs.
            ComputeError: The thread is stopping.
            Exception: Whatever ``fn`` raises.
        """
        done = trio.Event()
        job = self.submit(priority, fn, *args, nursery=nursery, ended=lambda _: self.job_loop.post(done.set))
        try:
            await done.wait()
        except trio.Cancelled:
            self.cancel(job)
            with trio.CancelScope(shield=True):
                await done.wait()
            raise
        # Removed from the job to avoid a reference cycle: an exception's traceback points back to this frame.
        result = job.outcome
        job.outcome = None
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
        """Queue a job like `run`, without waiting for it. Safe on any thread.

        ``ended`` is called with the finished job, and must not raise. A cancelled job's ``outcome`` is None.

        Raises:
            OverloadedError: There are too many jobs.
            ComputeError: The thread is stopping.
        """
        if self._closing or self._failure is not None:
            raise ComputeError("the compute thread is not running; the node is stopping") from self._failure
        if len(self._live) >= self._jobs_max:
            raise OverloadedError(
                f"{len(self._live)} computations are waiting on this node already; try again in a moment"
            )

        def end(job: Job) -> None:
            if job in self._live:
                self._live.discard(job)
                ended(job)

        job = Job(self.job_loop, priority, fn, args, nursery, end)
        self._live.add(job)
        self.job_loop.tell(self.job_loop.submit, job)
        return job

    def cancel(self, job: Job) -> None:
        """Cancel a job. Safe on any thread."""
        job.cancelled = True  # Set here, because the job may reach a checkpoint before the inbox is read.
        self.job_loop.tell(self.job_loop.cancel, job)

    async def wait_failed(self) -> BaseException:
        """Wait until the compute thread crashes, and return its exception. Nothing can be computed after that."""
        await self._stopped.wait()
        if self._failure is None:
            await trio.sleep_forever()
        assert self._failure is not None
        return self._failure

    def _release(self) -> None:
        """Release everything that waits for a job, because no more will run. Runs on the trio thread."""
        self._stopped.set()
        for job in list(self._live):
            job.ended(job)

    async def stop(self, timeout_s: float) -> None:
        """Cancel all jobs and wait for the thread to end. After ``timeout_s`` it is abandoned, with a logged error."""
        self._closing = True
        self.job_loop.tell(self.job_loop.stop, None)
        with trio.move_on_after(timeout_s, shield=True):
            await self._stopped.wait()
        if not self._stopped.is_set():
            _log.error("the compute thread did not stop within %.1f s and is left behind", timeout_s)
            self.is_left_behind = True
            self._release()

    def main(self) -> None:
        """Run jobs until `stop`. This is the body of the compute thread."""
        torch.set_grad_enabled(False)
        torch.set_num_threads(self.threads.size)
        try:
            with self.threads:
                self.job_loop.run()
        except BaseException as error:  # A bug in the job loop, which must be reported to every job.
            _log.exception("the compute thread failed")
            self._failure = error
        finally:
            self.job_loop.post(self._release)


@contextlib.asynccontextmanager
async def open_compute(
    *,
    threads: int,
    jobs_max: int,
    stop_timeout_s: float = 5.0,
) -> AsyncIterator[ComputeThread]:
    """Run a compute thread for the duration of the ``async with`` block.

    Args:
        threads: Number of threads for one operation of the C library or of torch.
        jobs_max: Maximum number of running, queued and parked jobs. Further ones are refused.
        stop_timeout_s: How long a running job may take to reach its next checkpoint when the block exits. After that,
            the thread (a daemon) is abandoned and an error is logged.
    """
    compute = ComputeThread(threads, jobs_max)
    thread = threading.Thread(target=compute.main, name="meshmoe-compute", daemon=True)
    thread.start()
    try:
        yield compute
    finally:
        await compute.stop(stop_timeout_s)
