"""Takes a node out of its mesh in order: hands its weights over, finishes its requests, and says farewell."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Protocol

import trio

from meshmoe.core.errors import MeshmoeError, StartAgainError
from meshmoe.library.dependents import Member, what_depends_on
from meshmoe.network.network import Network
from meshmoe.node.local.registry import ModelRegistry
from meshmoe.node.restart_file import write_restart_state
from meshmoe.node.served_model import leaving_error
from meshmoe.node.switch.driver import SwitchDriver
from meshmoe.node.switch.handing_over import HandOver
from meshmoe.node.table.shared import SharedDriver
from meshmoe.node.worker import Worker
from meshmoe.sharing.weights.source import ModelSource
from meshmoe.state.settings import NodeSettings
from meshmoe.status.schema import LeaveProgress, NodeStatus

_HANDOVER_TIMEOUT_S = 600.0
"""Maximum time for a leaving node to hand over its experts: 30 GiB at 1 Gbit/s. Custody gives up much earlier if no
other node accepts any."""

DRAIN_TIMEOUT_S = 30.0
"""How long the requests that a leaving node has accepted may go on."""

_RESTART_DRAIN_S_MAX = 3600.0
"""The same before a restart, which is never urgent, and so waits for a whole batch job."""

_RESTART_POLL_S = 0.25


class _Node(Protocol):
    """The part of `meshmoe.node.node.Node` that leaves."""

    settings: NodeSettings
    switcher: SwitchDriver
    shared: SharedDriver
    models: ModelRegistry
    network: Network | None
    model_source: ModelSource | None
    worker: Worker | None
    hand_over: HandOver | None
    is_leaving: bool

    @property
    def is_stopping(self) -> bool:
        """Whether the node is about to stop."""

    def status(self) -> NodeStatus:
        """Return a snapshot of the node's status."""

    def announce(self) -> None:
        """Publish the node's state."""

    def stop(self, failure: BaseException | None = None) -> None:
        """Stop the node at once."""


async def leave(node: _Node, *, restarts: bool) -> AsyncIterator[LeaveProgress]:
    """Leave the mesh and stop the node, and yield the progress. A node that ``restarts`` keeps its weights."""
    if not restarts and _must_wake(node) and (current := node.shared.current()) is not None:
        yield LeaveProgress(0, 0, f"waking {current.name}, to hand its weights over")
        with trio.move_on_after(_HANDOVER_TIMEOUT_S), suppress(MeshmoeError):
            await node.shared.wake_all()
    loss = what_depends_on(Member(node.status(), node.settings.node))
    node.is_leaving = True
    node.switcher.pause()
    node.announce()
    node.shared.update()
    if loss and not restarts:
        yield LeaveProgress(0, 0, f"warning: {loss}", is_warning=True)
    network = node.network
    worker = node.worker
    deadline_s = trio.current_time() + _HANDOVER_TIMEOUT_S
    if worker is not None and network is not None and network.membership.present() and not restarts:
        async for step in worker.custody.hand_over(_HANDOVER_TIMEOUT_S, node.status().part):
            yield step
    if node.hand_over is not None and network is not None and network.membership.present() and not restarts:
        async for step in node.hand_over.give(deadline_s):
            yield step
    with trio.move_on_after(DRAIN_TIMEOUT_S):
        await node.models.drain(timeout_s=DRAIN_TIMEOUT_S)
        if worker is not None:
            await worker.serving.drain(timeout_s=DRAIN_TIMEOUT_S)  # generations that did not come through the API
    if worker is not None and worker.kv is not None:
        async for step in worker.kv.hand_over():
            yield step
    if worker is not None and restarts and (source := node.model_source) is not None:
        state = worker.restart_state(source.manifest.model_digest)
        await trio.to_thread.run_sync(write_restart_state, node.settings.state_dir, state)
    if network is not None:
        await network.membership.leave()
    yield LeaveProgress(0, 0, "left")
    node.stop(StartAgainError("restarting, as requested") if restarts else None)


async def restart(node: _Node) -> AsyncIterator[LeaveProgress]:
    """Answer the requests that a node has accepted, and then `leave` for a restart. Raises `NotReadyError`."""
    # The node stays a full member until then, because its peers do not plan while it restarts.
    until_s = trio.current_time() + _RESTART_DRAIN_S_MAX
    total = node.models.accepted_count
    while node.models.accepted_count and trio.current_time() < until_s:
        yield LeaveProgress(node.models.accepted_count, total, "requests answered")
        await trio.sleep(_RESTART_POLL_S)
    if node.is_leaving or node.is_stopping:
        raise leaving_error(node.settings.node)
    if node.network is not None:
        await node.network.restarts.announce()
    async for step in leave(node, restarts=True):
        yield step


def _must_wake(node: _Node) -> bool:
    """Return whether the model sleeps, and peers may need weights that only this node has."""
    peers = node.network.peers.serving().values() if node.network is not None else ()
    is_stored = any(view.info is not None and view.info.stores_model for view in peers)
    return node.shared.is_dormant and bool(peers) and not is_stored
