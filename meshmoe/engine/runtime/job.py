"""The compute thread from within: jobs, the order in which they run, and the main greenlet that switches to them.

What is computed, and why in greenlets, is told in `meshmoe.engine.runtime.thread`.

A *job* is one call of a function on the thread, in a greenlet of its own. It gives the thread back by *parking* (it
waits for a `Call` or a `Wakeup`), by *yielding* (`Job.turn`, `Job.checkpoint`), or by ending. The *hub* picks the next
one: cancelled jobs first (they only unwind), then as `RunQueue` has it. A job visits the hub at every layer, so a
peer's call waits for one layer of a prompt, not for a whole chunk of it.

All of `JobLoop` belongs to the compute thread, but for what says *on any thread*. Other threads reach it
through one queue
of ``(method, argument)`` pairs, the *inbox*; it reaches trio through ``run_sync_soon``, which keeps the order. There is
no lock.

To cancel a job, the asker marks it. It raises `JobCancelled` where it stands: at its next checkpoint, or where it is
parked. That is a BaseException, so that no ``except Exception`` on the way swallows it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from enum import IntEnum
from queue import SimpleQueue
from time import perf_counter
from typing import Any, Generic, Protocol, TypeVar

import greenlet
import numpy as np
import outcome
import trio

from meshmoe.transport.base import run_soon

T = TypeVar("T")
A = TypeVar("A")

SHARE_MIN = 0.25
"""The least part of the time of higher classes that a waiting class earns."""

SLICE_GUESS_S = 0.005
"""Seconds that a slice of a class is taken to last before the first one has run."""


class Priority(IntEnum):
    """Classes of work, most urgent first."""

    PEER_DECODE = 0
    """Another node's token stands still until this is computed."""
    PEER_PREFILL = 1
    """Another node reads a prompt, and stands still until this is computed."""
    DECODE = 2
    """A person waits for this token."""
    PREFILL = 3
    """A prompt is being read."""


_CLASSES = len(Priority)


def earned_share(lower: Priority, higher: Priority) -> float:
    """The part of a higher class's time that a waiting class earns."""
    return 1.0 if (higher, lower) == (Priority.DECODE, Priority.PREFILL) else SHARE_MIN


class RunQueue(Generic[T]):
    """Things that wait for their turn: strict classes, and first come first served within each. Pure: no clock.

    Against starving, a class that is passed over earns `SHARE_MIN` of the time that the slices of higher classes take
    meanwhile, and has its turn when it has earned what its own last slice took. With one higher class always busy, a
    lower one so runs a fifth of the time: one part for every four. Prompts earn as much as the node's own decode steps
    take, so these two share the time evenly.
    """

    def __init__(self) -> None:
        self._queues: tuple[deque[T], ...] = tuple(deque() for _ in Priority)
        self._earned_s = [0.0 for _ in Priority]
        self._slice_s = [SLICE_GUESS_S for _ in Priority]

    def __bool__(self) -> bool:
        return any(self._queues)

    def more_urgent_than(self, priority: Priority) -> bool:
        """Whether something waits in a higher class."""
        for queue in self._queues[:priority]:  # noqa: SIM110 - a generator costs more than the question
            if queue:
                return True
        return False

    def push(self, priority: Priority, item: T) -> None:
        """Queue behind one's equals."""
        self._queues[priority].append(item)

    def push_front(self, priority: Priority, item: T) -> None:
        """Queue before one's equals: it was interrupted."""
        self._queues[priority].appendleft(item)

    def remove(self, priority: Priority, item: T) -> bool:
        """Take something out of the queue; returns whether it was there."""
        queue = self._queues[priority]
        if item not in queue:
            return False
        queue.remove(item)
        return True

    def pop(self) -> T | None:
        """Take what runs next; None when nothing waits."""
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
        """A slice of a class has run for ``took_s``: note it, and credit the lower classes that wait."""
        self._slice_s[priority] = took_s
        for lower in range(priority + 1, _CLASSES):
            if self._queues[lower]:
                self._earned_s[lower] += took_s * earned_share(Priority(lower), priority)


class JobCancelled(BaseException):
    """Raised inside a job whose asking task was cancelled."""


class CallAbandonedError(Exception):
    """A job waits for a call that was abandoned."""


class Call(Generic[T]):
    """A question that a job has asked others while it goes on."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._scope: trio.CancelScope | None = None
        self._give_up: Callable[[], bool] | None = None
        self._outcome: outcome.Value[T] | outcome.Error | None = None

    def wait(self) -> T:
        """Park the job until the call has ended; once a call.

        Returns:
            What the call returned.

        Raises:
            CallAbandonedError: It was abandoned.
            Exception: Whatever the call raised.
            JobCancelled: The asking task was cancelled.
        """
        if self._outcome is None:
            self._job._park(self)
        assert self._outcome is not None
        return self._outcome.unwrap()

    def abandon(self) -> None:
        """Cancel the call if it still runs; on any thread."""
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

    def _go_on(self, fn: Callable[[A], Awaitable[T]], argument: A) -> None:
        """Let ``await fn(argument)`` on the trio thread be the call."""
        assert self._job._nursery is not None, "a job without a nursery makes no calls"
        self._scope = trio.CancelScope()
        self._job.post(self._job._nursery.start_soon, self._serve, self._scope, fn, argument)

    async def _serve(self, scope: trio.CancelScope, fn: Callable[[A], Awaitable[T]], argument: A) -> None:
        with scope:
            try:
                self._outcome = outcome.Value(await fn(argument))
            except Exception as error:
                self._outcome = outcome.Error(error)
        if scope.cancelled_caught:
            self._outcome = outcome.Error(CallAbandonedError())
        # Sent even when nobody waits yet: the job looks at the outcome first and ignores a late message.
        if self._outcome is not None:
            self._job._wake(self)


class Wakeup:
    """Wakes one job that waits for it; anyone may ring, on any thread. A ring that nobody waits for is kept."""

    def __init__(self) -> None:
        self._rung = False
        self._job: Job | None = None

    def ring(self) -> None:
        """Wake the job, or let it not wait the next time."""
        self._rung = True
        job = self._job
        if job is not None:
            job._wake(self)

    def wait(self, job: Job) -> None:
        """Park the job until the bell rings, or for no reason.

        Raises:
            JobCancelled: The asking task was cancelled.
        """
        self._job = job
        try:
            if not self._rung:
                job._park(self)
        finally:
            self._rung, self._job = False, None


class Job:
    """One function on the compute thread. Its methods are for that function, which gets the job as first argument.

    Attributes:
        priority: The class that it is queued in.
        cancelled: Whether the asking task no longer wants the result.
        stop: Where the C library looks whether it should come back.
        ended: Told when it has ended, on the compute thread as a rule; must not raise.
        outcome: Then; None if it was cancelled or never ran.
    """

    def __init__(
        self,
        hub: JobLoop,
        priority: Priority,
        fn: Callable[..., Any],
        args: tuple[Any, ...],
        nursery: trio.Nursery | None,
        ended: Callable[[Job], None],
    ) -> None:
        self.priority = priority
        self.cancelled = False
        self.stop = hub.stop_flag.address
        self.ended = ended
        self.outcome: outcome.Value[Any] | outcome.Error | None = None
        self._hub = hub
        self._work: tuple[Callable[..., Any], tuple[Any, ...]] | None = (fn, args)
        self._nursery = nursery
        self._greenlet: greenlet.greenlet | None = None
        self._waits_for: Call[Any] | Wakeup | None = None

    @property
    def may_call(self) -> bool:
        """Whether it was given a nursery for its calls."""
        return self._nursery is not None

    def checkpoint(self) -> None:
        """Let more urgent jobs go first, then go on.

        Raises:
            JobCancelled: The asking task was cancelled.
        """
        self._raise_if_cancelled()
        self._hub.preempt(self)
        self._hub.flush()
        self._raise_if_cancelled()

    def turn(self, priority: Priority) -> None:
        """End the slice: go on as a job of ``priority``, after those that already wait in that class.

        Raises:
            JobCancelled: The asking task was cancelled.
        """
        self.priority = priority
        self._raise_if_cancelled()
        self._hub.requeue(self)
        self._raise_if_cancelled()

    def call(self, fn: Callable[..., Callable[[], bool]], *args: Any) -> Call[Any]:
        """Begin ``fn(*args, done)`` here, which has ``done`` called with a result or an exception, once, on any thread.

        It returns what gives it up, which tells whether there still was something to give up.
        """
        call: Call[Any] = Call(self)
        call._give_up = fn(*args, call._settle)
        return call

    def ask(self, fn: Callable[[A], Awaitable[T]], argument: A) -> Call[T]:
        """Begin ``await fn(argument)`` on trio, in the nursery given to the job."""
        call: Call[T] = Call(self)
        call._go_on(fn, argument)
        return call

    def post(self, fn: Callable[..., object], *args: Any) -> None:
        """Run ``fn(*args)`` on the trio thread soon; calls keep their order, and ``fn`` must not raise."""
        self._hub.post(fn, *args)

    def _raise_if_cancelled(self) -> None:
        if self.cancelled:
            raise JobCancelled

    def _park(self, call: Call[Any] | Wakeup) -> None:
        self._raise_if_cancelled()
        self._waits_for = call
        self._hub.park()
        self._raise_if_cancelled()

    def _wake(self, call: Call[Any] | Wakeup) -> None:
        self._hub.tell(self._hub.wake, (self, call))

    def _body(self) -> None:
        assert self._work is not None
        (fn, args), self._work = self._work, None
        try:
            self.outcome = outcome.Value(fn(self, *args))
        except JobCancelled:
            pass
        except BaseException as error:
            self.outcome = outcome.Error(error)


class StopFlag:
    """A number in memory, at which the C library looks between two layers.

    Attributes:
        address: Of the int32.
    """

    def __init__(self) -> None:
        self._number = np.zeros(16, np.int32)  # a line of cache: other threads write it
        self.address = int(self._number.ctypes.data)

    @property
    def is_set(self) -> bool:
        """Whether somebody wants the thread."""
        return self._number.item(0) != 0

    def set(self) -> None:
        """Let the library come back soon; on any thread."""
        self._number[0] = 1

    def clear(self) -> None:
        """The thread is about to look at everything for which it may have been set."""
        self._number[0] = 0


class IdleTask(Protocol):
    """Work that the thread does, and waits in, when no job wants it (`meshmoe.engine.backends.native.relay`)."""

    @property
    def waiting(self) -> bool:
        """Whether there is something for `look`."""
        ...

    @property
    def computed_s(self) -> float:
        """Seconds for which `wait` has computed so far."""
        ...

    def look(self) -> None:
        """See to what is waiting."""
        ...

    def wait(self) -> None:
        """Work, and come back when there is something for `look`, or after `wake_up`."""
        ...

    def wake_up(self) -> None:
        """End `wait`, also one that has not begun; on any thread."""
        ...


class JobLoop:
    """The thread's main greenlet. Made on the trio thread.

    Attributes:
        beside: What it also does; None for nothing.
        stop_flag: Set while somebody wants the thread.
        jobs: All that have been submitted and have not ended.
    """

    def __init__(self) -> None:
        self.stop_flag = StopFlag()
        self.beside: IdleTask | None = None
        self.jobs: set[Job] = set()
        self._token = trio.lowlevel.current_trio_token()
        self._inbox: SimpleQueue[tuple[Callable[[Any], None], Any]] = SimpleQueue()
        self._idle_s = 0.0
        self._idle_since: float | None = None
        self._greenlet: greenlet.greenlet
        self._unwinding: deque[Job] = deque()
        self._queue: RunQueue[Job] = RunQueue()
        self._began = (Priority.PREFILL, 0.0)
        """Class and beginning of the slice under way."""
        self._stopping = False
        self._deferred: deque[tuple[Callable[[Any], object], Any]] = deque()

    # -- on any thread ---------------------------------------------------------------------------------------------

    @property
    def idle(self) -> bool:
        """Whether the thread has nothing to do right now."""
        return self._idle_since is not None

    @property
    def idle_s(self) -> float:
        """Seconds that the thread has had nothing to do since it started."""
        since = self._idle_since
        return self._idle_s + (perf_counter() - since if since is not None else 0.0)

    def tell(self, fn: Callable[[Any], None], argument: Any) -> None:
        """Run ``fn(argument)`` on the compute thread, between two slices; it must not raise."""
        self._inbox.put((fn, argument))
        self.stop_flag.set()
        if self._idle_since is not None and self.beside is not None:
            self.beside.wake_up()

    def post(self, fn: Callable[..., object], *args: Any) -> None:
        """See `run_soon`."""
        run_soon(self._token, fn, *args)

    # -- on the compute thread, between slices -----------------------------------------------------------------------

    def run(self) -> None:
        """Compute until `stop`, and until every job has ended."""
        self._greenlet = greenlet.getcurrent()
        try:
            while (job := self._next()) is not None:
                self._slice(job)
        finally:
            # Greenlet gives up a thread's main one, when that ends, by whom it finds with `gc.get_referrers`; that does
            # not see objects which `gc.freeze` has put aside, and this one would be freed under our hands.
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
        """Let a job unwind."""
        job.cancelled = True
        # A job that runs right now (this is its checkpoint reading the inbox) sees the mark; all others unwind next.
        parked = job._waits_for is not None
        job._waits_for = None
        if parked or self._queue.remove(job.priority, job):
            self._unwinding.append(job)

    def wake(self, job_and_call: tuple[Job, Call[Any] | Wakeup]) -> None:
        """Queue a job again if it is parked for this call or bell."""
        job, call = job_and_call
        if job._waits_for is call:
            job._waits_for = None
            self._queue.push(job.priority, job)

    def stop(self, _: None) -> None:
        """Let all jobs unwind, and `run` return."""
        self._stopping = True
        for job in tuple(self.jobs):
            self.cancel(job)

    # -- on the compute thread, for the job under way ------------------------------------------------------------------

    @property
    def wanted(self) -> bool:
        """Whether anything else waits for the thread."""
        return self.stop_flag.is_set or bool(self._unwinding or self._queue)

    def defer(self, fn: Callable[[A], object], argument: A) -> None:
        """`post` at the job's next checkpoint, or when it gives the thread back.

        A checkpoint comes right before the C library computes. A trio thread that is woken earlier takes the
        interpreter's lock while the next step is prepared.
        """
        self._deferred.append((fn, argument))

    def flush(self) -> None:
        """Post what was deferred."""
        while self._deferred:
            self.post(*self._deferred.popleft())

    def park(self) -> None:
        """Give the thread back until somebody queues the job."""
        self._greenlet.switch()

    def preempt(self, job: Job) -> None:
        """Give way to more urgent jobs only, and come back before one's equals."""
        self._read_inbox()
        if self._unwinding or self._queue.more_urgent_than(job.priority):
            self._queue.push_front(job.priority, job)
            self._switch(job)
        else:
            self._go_on(job)

    def requeue(self, job: Job) -> None:
        """Give way to everyone who waits."""
        self._read_inbox()
        if self._unwinding or self._queue:
            self._queue.push(job.priority, job)
            self._switch(job)
        else:
            self._go_on(job)

    # -- within --------------------------------------------------------------------------------------------------------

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
        """Wait for something to do."""
        beside, computed_s = self.beside, 0.0
        self._idle_since = perf_counter()
        if beside is None:
            fn, argument = self._inbox.get()
        elif self._inbox.empty():  # what is put in from now on rouses it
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
                raise  # it had begun: where it stands now nobody can say
            job.outcome = outcome.Error(error)
            self._end(job)
            return
        self.flush()
        self._account()
        if job._greenlet.dead:
            self._end(job)

    def _switch(self, job: Job) -> None:
        """Give the thread away; who has it back while more urgent jobs wait has it for one layer."""
        self._greenlet.switch()
        if self._queue.more_urgent_than(job.priority):
            self.stop_flag.set()

    def _account(self) -> None:
        priority, began = self._began
        self._queue.account(priority, perf_counter() - began)

    def _go_on(self, job: Job) -> None:
        """The job keeps the thread: what comes is another slice all the same, so that slices stay comparable."""
        self._account()
        self._began = (job.priority, perf_counter())

    def _end(self, job: Job) -> None:
        self.jobs.discard(job)
        job._greenlet = job._work = job._waits_for = None
        job.ended(job)

    def _read_inbox(self) -> None:
        self.stop_flag.clear()  # before, because what is put in later has to set it again
        if self.beside is not None and self.beside.waiting:
            self.beside.look()
        while not self._inbox.empty():
            fn, argument = self._inbox.get()
            fn(argument)
