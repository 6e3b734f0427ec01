"""Helpers for trio's tasks: periodic wake-ups, calls from other threads, and nurseries that may have closed."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress

import trio


async def next_beat(interval_s: float) -> None:
    """Sleep until the clock reaches a multiple of ``interval_s``, so that periodic tasks share one wake-up."""
    beats = trio.current_time() / interval_s + 1e-6  # Exactly on a beat, rounding could choose the same one again.
    await trio.sleep_until((beats // 1 + 1) * interval_s)


def run_soon(token: trio.lowlevel.TrioToken, fn: Callable[..., object], *args: object) -> None:
    """Schedule ``fn(*args)`` on the trio thread, in order with earlier calls. Thread-safe; ``fn`` must not raise.

    A closed event loop, nursery or connection is ignored, because it means that the node is shutting down.
    """
    with suppress(trio.RunFinishedError):
        token.run_sync_soon(_run_unless_closed, fn, args)


def start_unless_closed(nursery: trio.Nursery, fn: Callable[..., Awaitable[object]], *args: object) -> None:
    """Start a task in another task's nursery; nothing happens if that has closed, as it does when a node stops.

    The owner cannot signal this in time with a flag, because a nursery closes one loop pass before its owner resumes.
    """
    _run_unless_closed(nursery.start_soon, (fn, *args))


def _run_unless_closed(fn: Callable[..., object], args: tuple[object, ...]) -> None:
    try:
        fn(*args)
    except trio.ClosedResourceError:
        pass
    except RuntimeError as error:  # how a closed nursery refuses a new task; trio would end the whole process
        if "closed" not in str(error):
            raise


@asynccontextmanager
async def open_service_nursery() -> AsyncIterator[trio.Nursery]:
    """Open a nursery for a context manager's background tasks, which are cancelled when the body ends.

    A plain nursery wraps the body's ``ValueError`` in an exception group, which would surprise a caller of
    ``open_zmq_transport``, who sees no nursery. This one unwraps a single exception. If both the body and a background
    task fail, it still raises a group.
    """
    try:
        async with trio.open_nursery() as nursery:
            try:
                yield nursery
            finally:
                nursery.cancel_scope.cancel()
    except BaseExceptionGroup as group:
        if len(group.exceptions) != 1:
            raise
        only = group.exceptions[0]
        context = only.__context__
        try:
            raise only
        finally:
            # Raising it here has set the group as its context; give it back its own.
            only.__context__ = context
