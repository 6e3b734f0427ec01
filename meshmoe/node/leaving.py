"""Takes a node out of its mesh in order: hands its weights over, finishes its requests, and says farewell."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing, suppress

import trio

from meshmoe.core.errors import MeshmoeError, NotReadyError, StartAgainError, cause
from meshmoe.library.dependents import Member, what_depends_on
from meshmoe.node.attachment import Host
from meshmoe.node.restart_file import write_restart_state
from meshmoe.node.served_model import leaving_error
from meshmoe.status.schema import LeaveProgress

_HANDOVER_TIMEOUT_S = 600.0
"""Maximum time for a leaving node to hand over its experts: 30 GiB at 1 Gbit/s. Custody gives up much earlier if no
other node accepts any."""

DRAIN_TIMEOUT_S = 30.0
"""How long the requests that a leaving node has accepted may go on."""

_CHECK_VALID_S = 5.0
"""A node that has waited longer for its requests checks its next start again."""

type StartCheck = Callable[[], Awaitable[None]]
"""Raises `MeshmoeError` if the node would not start again."""


async def leave(node: Host, *, restarts: bool) -> AsyncIterator[LeaveProgress]:
    """Leave the mesh and stop the node, and yield the progress. A node that ``restarts`` keeps its weights."""
    if not restarts and _must_wake(node) and (current := node.shared.current()) is not None:
        yield LeaveProgress(0, 0, f"waking {current.name}, to hand its weights over")
        with trio.move_on_after(_HANDOVER_TIMEOUT_S), suppress(MeshmoeError):
            await node.shared.wake_all()
    loss = what_depends_on(Member(node.status(), node.settings.node))
    node.shared.is_leaving = True
    node.shared.switcher.pause()
    node.announce()
    node.shared.update()
    if loss and not restarts:
        yield LeaveProgress(0, 0, f"warning: {loss}", is_warning=True)
    network = node.shared.network
    worker = node.shared.worker
    deadline_s = trio.current_time() + _HANDOVER_TIMEOUT_S
    if worker is not None and network is not None and network.membership.present() and not restarts:
        async for step in worker.custody.hand_over(_HANDOVER_TIMEOUT_S, node.status().part):
            yield step
    if node.hand_over is not None and network is not None and network.membership.present() and not restarts:
        async for step in node.hand_over.give(deadline_s):
            yield step
    await node.models.drain(timeout_s=DRAIN_TIMEOUT_S)
    if worker is not None and worker.kv is not None:
        async for step in worker.kv.hand_over():
            yield step
    if worker is not None and restarts and (source := node.shared.source) is not None:
        state = worker.restart_state(source.manifest.model_digest)
        await trio.to_thread.run_sync(write_restart_state, node.settings.state_dir, state)
    if network is not None:
        await network.membership.leave()
    yield LeaveProgress(0, 0, "left")
    node.stop(StartAgainError("restarting, as requested") if restarts else None)


async def restart(node: Host, check_start: StartCheck | None, cancelled: trio.Event) -> AsyncGenerator[LeaveProgress]:
    """Check the next start, serve until no request runs, and then `leave` for a restart.

    The node stays a full member until then, because its peers do not plan while it restarts.

    Raises:
        MeshmoeError: The node would not come back, is leaving or restarting, or ``cancelled`` was set in time.
    """
    accepted = node.models.accepted
    if accepted.restart.locked():
        raise NotReadyError(f"node {node.settings.node} is restarting already")

    def require_wanted() -> None:
        if node.shared.is_leaving or node.is_stopping:
            raise leaving_error(node.settings.node)
        if cancelled.is_set():
            raise NotReadyError("the restart has been cancelled")

    async with accepted.restart:
        try:
            require_wanted()
            await _check_unless_cancelled(check_start, cancelled)
            checked_s = trio.current_time()
            async with aclosing(accepted.drain()) as counts:
                async for remaining, total in counts:
                    require_wanted()
                    yield LeaveProgress(remaining, total, "requests answered")
            if trio.current_time() > checked_s + _CHECK_VALID_S:
                await _check_unless_cancelled(check_start, cancelled)
            require_wanted()
        except BaseException:
            accepted.resume()
            raise
        if node.shared.network is not None:
            await node.shared.network.restarts.announce()
        async for step in leave(node, restarts=True):
            yield step


async def _check_unless_cancelled(check_start: StartCheck | None, cancelled: trio.Event) -> None:
    async def watch() -> None:
        await cancelled.wait()
        nursery.cancel_scope.cancel()

    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            if check_start is not None:
                await check_start()
            nursery.cancel_scope.cancel()
    except Exception as group:
        raise cause(group) from None


def _must_wake(node: Host) -> bool:
    """Return whether the model sleeps, and peers may need weights that only this node has."""
    peers = node.shared.network.peers.serving().values() if node.shared.network is not None else ()
    is_stored = any(view.info is not None and view.info.stores_model for view in peers)
    return node.shared.machine.is_dormant and bool(peers) and not is_stored
