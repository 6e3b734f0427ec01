"""Cooperative, prioritized scheduling of jobs on the compute thread.

`meshmoe.engine.runtime.thread` explains why jobs are greenlets.

A *job* is one function call in its own greenlet. It gives up the thread by *parking* (waiting for a `Call` or a
`Wakeup`), by *yielding* (`Job.requeue`, `Job.checkpoint`), or by ending. The time between two such points is a *slice*.
The `JobLoop` then picks the next job: cancelled jobs first, since they only unwind, then by `RunQueue`. Jobs
yield after every layer, so a peer's call waits for one layer of a prefill chunk, not for the whole chunk.

`JobLoop` belongs to the compute thread, except for the methods marked "on any thread". Other threads reach it through
the *inbox*, a queue of ``(method, argument)`` pairs. It reaches trio through ``run_sync_soon``, which preserves order.
There are no locks.

A cancelled job raises `JobCancelled` at its next checkpoint, or where it is parked. That is a BaseException, so that
``except Exception`` cannot swallow it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from enum import IntEnum
from queue import SimpleQueue
from time import perf_counter
from typing import Any, Protocol

import greenlet
import numpy as np
import outcome
import trio

from meshmoe.tasks import run_soon

_SHARE_MIN = 0.25
"""The smallest fraction of higher priorities' run time that a waiting priority earns as credit."""

_LONG_PREFILL_SHARE = 1 / 64
"""The same for a large chunk behind this node's own steps. A layer of half a second then runs twice a minute."""

_SLICE_GUESS_S = 0.005
"""The assumed duration of a slice in seconds, until one of that priority has run."""


class Priority(IntEnum):
    """Priority classes, most urgent first."""

    PEER_DECODE = 0
    """Part of another node's decode step, which is blocked until this finishes."""
    PEER_PREFILL = 1
    """Part of another node's prefill, which is blocked until this finishes."""
    DECODE = 2
    """A decode step of this node's own requests."""
    PREFILL = 3
    """A prefill step of this node's own requests."""
    LONG_PREFILL = 4
    """Such a step with a large chunk, of which even one layer would be a noticeable pause in a response."""


_CLASSES = len(Priority)


def earned_share(lower: Priority, higher: Priority) -> float:
    """Return the fraction of the run time of ``higher`` that ``lower`` earns as credit while it waits."""
    if lower is Priority.LONG_PREFILL and higher >= Priority.DECODE:
        return _LONG_PREFILL_SHARE
    is_even = (higher, lower) in ((Priority.DECODE, Priority.PREFILL), (Priority.PEER_DECODE, Priority.PEER_PREFILL))
    return 1.0 if is_even else _SHARE_MIN


class RunQueue[T]:
    """A priority queue that is first come, first served within each class. It reads no clock itself.

    To prevent starvation, a waiting class earns `_SHARE_MIN` of the time that higher classes run, and gets a slice once
    it has earned the duration of its own last slice. If one higher class is always busy, the lower one therefore runs a
    fifth of the time. Prefill earns the full duration of the decode steps, so those two share the time evenly, for this
    node's requests as for its peers'. A large chunk earns little, because the small chunks that follow it share the
    time with far shorter pauses.
    """

    def __init__(self) -> None:
        self._queues: tuple[deque[T], ...] = tuple(deque() for _ in Priority)
        self._earned_s = [0.0 for _ in Priority]
        self._slice_s = [_SLICE_GUESS_S for _ in Priority]

    def __bool__(self) -> bool:
        return any(self._queues)

    def more_urgent_than(self, priority: Priority) -> bool:
        """Whether an item is waiting in a higher class."""
        for queue in self._queues[:priority]:  # noqa: SIM110 - a generator costs more than the question
            if queue:
                return True
        return False

    def push(self, priority: Priority, item: T) -> None:
        """Add an item at the back of its class."""
        self._queues[priority].append(item)

    def push_front(self, priority: Priority, item: T) -> None:
        """Add a preempted item at the front of its class."""
        self._queues[priority].appendleft(item)

    def remove(self, priority: Priority, item: T) -> bool:
        """Remove an item, and return whether it was queued."""
        queue = self._queues[priority]
        if item not in queue:
            return False
        queue.remove(item)
        return True

    def pop(self) -> T | None:
        """Remove and return the item to run next, or None if the queue is empty."""
        chosen = -1
        for priority, queue in enumerate(self._queues):
            if queue:
                if chosen < 0:
                    chosen = priority
                elif self._earned_s[priority] >= self._slice_s[priority]:
                    chosen = priority
                    break
        if chosen < 0:
            return None
        self._earned_s[chosen] = 0.0
        return self._queues[chosen].popleft()

    def account(self, priority: Priority, took_s: float) -> None:
        """Record that a slice ran for ``took_s`` seconds, and credit the waiting lower classes."""
        self._slice_s[priority] = took_s
        for lower in range(priority + 1, _CLASSES):
            if self._queues[lower]:
                self._earned_s[lower] += took_s * earned_share(Priority(lower), priority)


class JobCancelled(BaseException):
    """Raised inside a job when the task that submitted it is cancelled."""


class CallAbandonedError(Exception):
    """The call that a job waits for was abandoned."""


class Call[T]:
    """A future for an asynchronous operation that a job has started."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._scope: trio.CancelScope | None = None
        self._give_up: Callable[[], bool] | None = None
        self._outcome: outcome.Value[T] | outcome.Error | None = None

    @property
    def done(self) -> bool:
        """Whether the call has ended, even if its job has not resumed yet."""
        return self._outcome is not None

    def wait(self) -> T:
        """Park the job until the call ends, and return its result. Use this only once per call.

        Raises:
            CallAbandonedError: The call was abandoned.
            Exception: Whatever the call raised.
            JobCancelled: The job was cancelled.
        """
        if self._outcome is None:
            self._job._park(self)
        assert self._outcome is not None
        return self._outcome.unwrap()

    def abandon(self) -> None:
        """Cancel the call if it is still running. Safe on any thread."""
        if self._outcome is not None:
            return
        if self._scope is not None:
            self._job.post(self._scope.cancel)
        elif self._give_up is not None and self._give_up():
            self._end(outcome.Error(CallAbandonedError()))

    def _settle(self, result: T | Exception) -> None:
        self._end(outcome.Error(result) if isinstance(result, Exception) else outcome.Value(result))

    def _end(self, result: outcome.Value[T] | outcome.Error) -> None:
        self._outcome = result
        self._job._wake(self)

    def _go_on[A](self, fn: Callable[[A], Awaitable[T]], argument: A) -> None:
        """Run ``await fn(argument)`` on the trio thread as this call."""
        assert self._job._nursery is not None, "a job without a nursery makes no calls"
        self._scope = trio.CancelScope()
        self._job.post(self._job._nursery.start_soon, self._serve, self._scope, fn, argument)

    async def _serve[A](self, scope: trio.CancelScope, fn: Callable[[A], Awaitable[T]], argument: A) -> None:
        with scope:
            try:
                self._outcome = outcome.Value(await fn(argument))
            except Exception as error:
                self._outcome = outcome.Error(error)
        if scope.cancelled_caught:
            self._outcome = outcome.Error(CallAbandonedError())
        # Sent even if the job is not waiting yet: it checks the outcome first, and ignores a late wakeup.
        if self._outcome is not None:
            self._job._wake(self)


class Wakeup:
    """An event that wakes one job. It can be rung on any thread, and remembers a ring while no job is waiting."""

    def __init__(self) -> None:
        self._rung = False
        self._job: Job | None = None

    @property
    def is_rung(self) -> bool:
        """Whether the next `wait` would return immediately, without letting any other job run."""
        return self._rung

    def ring(self) -> None:
        """Wake the waiting job, or make the next `wait` return immediately."""
        self._rung = True
        job = self._job
        if job is not None:
            job._wake(self)

    def wait(self, job: Job) -> None:
        """Park the job until `ring` is called. Spurious wakeups are possible.

        Raises:
            JobCancelled: The job was cancelled.
        """
        self._job = job
        try:
            if not self._rung:
                job._park(self)
        finally:
            self._rung = False
            self._job = None


class Job:
    """One function call on the compute thread. The function receives the job as its first argument.

    Attributes:
        priority: The job's current priority class.
        cancelled: Whether the job has been cancelled.
        stop: The address of the `StopFlag`, which makes the C library return early.
        ended: Called when the job ends, normally on the compute thread. It must not raise.
        outcome: The result or exception of the ended job. None if it was cancelled or never ran.
    """

    def __init__(
        self,
        job_loop: JobLoop,
        priority: Priority,
        fn: Callable[..., Any],
        args: tuple[Any, ...],
        nursery: trio.Nursery | None,
        ended: Callable[[Job], None],
    ) -> None:
        self.priority = priority
        self.cancelled = False
        self.stop = job_loop.stop_flag.address
        self.ended = ended
        self.outcome: outcome.Value[Any] | outcome.Error | None = None
        self._job_loop = job_loop
        self._work: tuple[Callable[..., Any], tuple[Any, ...]] | None = (fn, args)
        self._nursery = nursery
        self._greenlet: greenlet.greenlet | None = None
        self._waits_for: Call[Any] | Wakeup | None = None

    @property
    def may_call(self) -> bool:
        """Whether the job has a nursery, which `ask` requires."""
        return self._nursery is not None

    def checkpoint(self) -> None:
        """Yield to more urgent jobs, if there are any.

        Raises:
            JobCancelled: The job was cancelled.
        """
        self._raise_if_cancelled()
        self._job_loop.preempt(self)
        self._job_loop.flush()
        self._raise_if_cancelled()

    def requeue(self, priority: Priority) -> None:
        """End the current slice, and requeue the job at the back of the class ``priority``.

        Raises:
            JobCancelled: The job was cancelled.
        """
        self.priority = priority
        self._raise_if_cancelled()
        self._job_loop.requeue(self)
        self._raise_if_cancelled()

    def call(self, fn: Callable[..., Callable[[], bool]], *args: Any) -> Call[Any]:
        """Start a callback-based operation by calling ``fn(*args, done)`` on this thread.

        The operation must call ``done`` once, on any thread, with a result or an exception. ``fn`` returns a function
        that abandons the operation and returns whether it was still pending.
        """
        call: Call[Any] = Call(self)
        call._give_up = fn(*args, call._settle)
        return call

    def ask[A, T](self, fn: Callable[[A], Awaitable[T]], argument: A) -> Call[T]:
        """Start ``await fn(argument)`` on the trio thread, in the job's nursery."""
        call: Call[T] = Call(self)
        call._go_on(fn, argument)
        return call

    def post(self, fn: Callable[..., object], *args: Any) -> None:
        """Run ``fn(*args)`` on the trio thread soon; calls keep their order, and ``fn`` must not raise."""
        self._job_loop.post(fn, *args)

    def _raise_if_cancelled(self) -> None:
        if self.cancelled:
            raise JobCancelled

    def _park(self, call: Call[Any] | Wakeup) -> None:
        self._raise_if_cancelled()
        self._waits_for = call
        self._job_loop.park()
        self._raise_if_cancelled()

    def _wake(self, call: Call[Any] | Wakeup) -> None:
        self._job_loop.tell(self._job_loop.wake, (self, call))

    def _body(self) -> None:
        assert self._work is not None
        fn, args = self._work
        self._work = None
        try:
            self.outcome = outcome.Value(fn(self, *args))
        except JobCancelled:
            pass
        except BaseException as error:
            self.outcome = outcome.Error(error)


class StopFlag:
    """An int32 flag at ``address`` that the C library polls between layers, and that makes it return early."""

    def __init__(self) -> None:
        self._number = np.zeros(16, np.int32)  # A whole cache line, because other threads write to it.
        self.address = int(self._number.ctypes.data)

    @property
    def is_set(self) -> bool:
        """Whether other work is waiting for the compute thread."""
        return self._number.item(0) != 0

    def set(self) -> None:
        """Ask the C library to return soon. Safe on any thread."""
        self._number[0] = 1

    def clear(self) -> None:
        """Reset the flag. The caller must then check for everything that may have set it."""
        self._number[0] = 0


class IdleTask(Protocol):
    """Work that the compute thread does while no job is runnable; see `meshmoe.engine.backends.native.relay`."""

    @property
    def waiting(self) -> bool:
        """Whether there is pending work for `look`."""

    @property
    def computed_s(self) -> float:
        """Total seconds that `wait` has spent computing."""

    def look(self) -> None:
        """Handle the pending work."""

    def wait(self) -> None:
        """Run until there is pending work for `look`, or until `wake_up` is called."""

    def wake_up(self) -> None:
        """Make the current or the next `wait` return. Safe on any thread."""


type Message = tuple[Callable[[Any], None], Any]
"""A function to call on the compute thread, and its argument."""


class Inbox(Protocol):
    """The queue through which other threads reach a `JobLoop`."""

    def put(self, message: Message, /) -> None:
        """Append a message. Safe on any thread."""

    def get(self) -> Message:
        """Remove the oldest message, and block the thread until there is one."""

    def empty(self) -> bool:
        """Return whether there is no message."""


class JobLoop:
    """The job loop: the compute thread's main greenlet, which runs the jobs. Create it on the trio thread.

    Attributes:
        beside: The task to run while idle, if any.
        stop_flag: Set while other work is waiting for the thread.
        jobs: All submitted jobs that have not ended.
    """

    def __init__(self, inbox: Inbox | None = None) -> None:
        self.stop_flag = StopFlag()
        self.beside: IdleTask | None = None
        self.jobs: set[Job] = set()
        self._token = trio.lowlevel.current_trio_token()
        self._inbox: Inbox = inbox or SimpleQueue[Message]()
        self._idle_s = 0.0
        self._idle_since: float | None = None
        self._greenlet: greenlet.greenlet
        self._unwinding: deque[Job] = deque()
        self._queue: RunQueue[Job] = RunQueue()
        self._began = (Priority.PREFILL, 0.0)
        """The priority and start time of the current slice."""
        self._stopping = False
        self._deferred: deque[tuple[Callable[[Any], object], Any]] = deque()

    # -- on any thread ---------------------------------------------------------------------------------------------

    @property
    def idle(self) -> bool:
        """Whether the thread is idle right now."""
        return self._idle_since is not None

    @property
    def idle_s(self) -> float:
        """Total seconds that the thread has been idle."""
        since = self._idle_since
        return self._idle_s + (perf_counter() - since if since is not None else 0.0)

    def tell(self, fn: Callable[[Any], None], argument: Any) -> None:
        """Run ``fn(argument)`` on the compute thread, between two slices; it must not raise."""
        self._inbox.put((fn, argument))
        self.stop_flag.set()
        if self._idle_since is not None and self.beside is not None:
            self.beside.wake_up()

    def post(self, fn: Callable[..., object], *args: Any) -> None:
        """Run ``fn(*args)`` on the trio thread soon; see `run_soon`."""
        run_soon(self._token, fn, *args)

    # -- on the compute thread, between slices -----------------------------------------------------------------------

    def run(self) -> None:
        """Run jobs until `stop` has been called and every job has ended."""
        self._greenlet = greenlet.getcurrent()
        try:
            while (job := self._next()) is not None:
                self._slice(job)
        finally:
            # When a thread ends, greenlet uses `gc.get_referrers` to decide whether to free its main greenlet. That
            # misses objects frozen by `gc.freeze`, so the greenlet could be freed while this reference still exists.
            del self._greenlet

    def submit(self, job: Job) -> None:
        """Queue a job."""
        self.jobs.add(job)
        if self._stopping:
            job.cancelled = True
            self._unwinding.append(job)
        else:
            self._queue.push(job.priority, job)

    def cancel(self, job: Job) -> None:
        """Cancel a job, and schedule it to unwind."""
        job.cancelled = True
        # A running job (whose checkpoint is reading the inbox) sees the flag itself. Any other job unwinds next.
        parked = job._waits_for is not None
        job._waits_for = None
        if parked or self._queue.remove(job.priority, job):
            self._unwinding.append(job)

    def reprioritize(self, job: Job, priority: Priority) -> None:
        """Move a job to another class, whether or not it is queued."""
        if job.priority is not priority and self._queue.remove(job.priority, job):
            self._queue.push(priority, job)
        job.priority = priority

    def wake(self, job_and_call: tuple[Job, Call[Any] | Wakeup]) -> None:
        """Requeue a job if it is parked on this call or wakeup."""
        job, call = job_and_call
        if job._waits_for is call:
            job._waits_for = None
            self._queue.push(job.priority, job)

    def stop(self, _: None) -> None:
        """Cancel all jobs, so that `run` returns."""
        self._stopping = True
        for job in tuple(self.jobs):
            self.cancel(job)

    # -- on the compute thread, for the running job --------------------------------------------------------------------

    @property
    def wanted(self) -> bool:
        """Whether anything else waits for the thread."""
        return self.stop_flag.is_set or bool(self._unwinding or self._queue)

    def defer[A](self, fn: Callable[[A], object], argument: A) -> None:
        """Like `post`, but delayed until the job's next checkpoint or the end of its slice.

        A checkpoint comes right before the C library computes and releases the GIL. If the trio thread woke earlier,
        it would take the GIL while the next step is being prepared.
        """
        self._deferred.append((fn, argument))

    def flush(self) -> None:
        """Post all deferred calls now."""
        while self._deferred:
            self.post(*self._deferred.popleft())

    def park(self) -> None:
        """Suspend the running job until it is queued again."""
        self._greenlet.switch()

    def preempt(self, job: Job) -> None:
        """Yield to more urgent jobs only, and resume before other jobs of the same priority."""
        self._read_inbox()
        if self._unwinding or self._queue.more_urgent_than(job.priority):
            self._queue.push_front(job.priority, job)
            self._switch(job)
        else:
            self._go_on(job)

    def requeue(self, job: Job) -> None:
        """Yield, and move the job to the back of its class."""
        self._read_inbox()
        if self._unwinding or self._queue:
            self._queue.push(job.priority, job)
            self._switch(job)
        else:
            self._go_on(job)

    # -- internals -----------------------------------------------------------------------------------------------------

    def _next(self) -> Job | None:
        while True:
            self._read_inbox()
            if self._unwinding:
                return self._unwinding.popleft()
            if (job := self._queue.pop()) is not None:
                return job
            if self._stopping and not self.jobs:
                return None
            self._idle()

    def _idle(self) -> None:
        """Block until there is work, running the idle task if there is one."""
        beside = self.beside
        computed_s = 0.0
        self._idle_since = perf_counter()
        if beside is None:
            fn, argument = self._inbox.get()
        elif self._inbox.empty():  # Any message that arrives from now on wakes the idle task.
            computed_s -= beside.computed_s
            beside.wait()
            computed_s += beside.computed_s
        self._idle_s += perf_counter() - self._idle_since - computed_s
        self._idle_since = None
        if beside is None:
            fn(argument)

    def _slice(self, job: Job) -> None:
        if job._greenlet is None:
            if job.cancelled:
                self._end(job)
                return
            job._greenlet = greenlet.greenlet(job._body, self._greenlet)
        self._began = (job.priority, perf_counter())
        try:
            job._greenlet.switch()
        except MemoryError as error:
            if job._greenlet:
                raise  # The job had started, so its state is unknown.
            job.outcome = outcome.Error(error)
            self._end(job)
            return
        self.flush()
        self._account()
        if job._greenlet.dead:
            self._end(job)

    def _switch(self, job: Job) -> None:
        """Switch to the job loop. If the job resumes while more urgent ones wait, it may run for only one layer."""
        self._greenlet.switch()
        if self._queue.more_urgent_than(job.priority):
            self.stop_flag.set()

    def _account(self) -> None:
        priority, began = self._began
        self._queue.account(priority, perf_counter() - began)

    def _go_on(self, job: Job) -> None:
        """Start a new slice without switching jobs, so that slice durations stay comparable."""
        self._account()
        self._began = (job.priority, perf_counter())

    def _end(self, job: Job) -> None:
        self.jobs.discard(job)
        job._greenlet = job._work = job._waits_for = None
        job.ended(job)

    def _read_inbox(self) -> None:
        self.stop_flag.clear()  # Cleared first, so that any later message sets it again.
        if self.beside is not None and self.beside.waiting:
            self.beside.look()
        while not self._inbox.empty():
            fn, argument = self._inbox.get()
            fn(argument)
