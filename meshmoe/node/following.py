"""Keeps a node on its mesh's model: finds out which that is, gets its trunk, and attaches it to the table.

The steps are ordered so that likely failures (peers, model files) come before gigabytes are read. They are repeated
whenever the mesh switches its model, on the same network. Sleeping and waking repeat none of them.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import Protocol

import trio

from meshmoe.core.errors import cause
from meshmoe.core.token import Contact
from meshmoe.mesh.gossip.whereabouts import Stored
from meshmoe.network.network import Network
from meshmoe.node import attachment
from meshmoe.node.arrival import Arrival, TryAgainError
from meshmoe.node.attachment import Attachment
from meshmoe.node.greetings import Greetings, has_peer_with_model
from meshmoe.node.handshake import JoinClient, keep_reconnecting
from meshmoe.node.local.registry import ModelRegistry
from meshmoe.node.serving.requests import Meters
from meshmoe.sharing.weights.source import ModelSource
from meshmoe.sharing.weights.unit_server import UnitServer
from meshmoe.state.phase import Phase

logger = logging.getLogger(__name__)

_RETRY_S = 2.0
"""The pause after a failure to get the mesh's model."""


class _Node(attachment.Host, Protocol):
    """The part of `meshmoe.node.node.Node` that follows the mesh."""

    models: ModelRegistry
    greetings: Greetings


class Follower:
    """Takes one node from each model of its mesh to the next.

    Attributes:
        arrival: Chooses the current model, and finds the mesh.
        phase: How far the node has come toward that model; None once the table has it.
        changes: How often the node has given up a model.
    """

    def __init__(self, node: _Node, heard: Callable[[], Iterable[Contact]]) -> None:
        """``heard`` returns the nodes that discovery has found."""
        self.arrival = Arrival(node.settings, node.switcher)
        self.phase: Phase | None = Phase.STARTING
        self.changes = 0
        self._node = node
        self._heard = heard
        self._scope = trio.CancelScope()

    def change_model(self) -> None:
        """Give up the current model, or the search for it, and take the one that the ledger names."""
        self._scope.cancel()

    async def run(self, network: Network, greeter: JoinClient, server: UnitServer) -> None:
        """Follow the mesh on a network, until cancelled. `drop_model` must come before another call.

        Raises:
            MeshmoeError: The node cannot join, or cannot get the model.
        """
        while True:
            with self._scope:
                try:
                    async with trio.open_nursery() as nursery:
                        await self._take_model(network, greeter, server, nursery)
                except Exception as group:
                    if isinstance(cause(group), TryAgainError):
                        logger.info("%s: trying again", cause(group))
                    elif self._node.switcher.gate.accepting:
                        raise
                    await trio.sleep(_RETRY_S)
            await self.drop_model(network, server, is_connected=True)

    async def _take_model(
        self, network: Network, greeter: JoinClient, server: UnitServer, nursery: trio.Nursery
    ) -> None:
        """Get the mesh's model, and start the tasks that last for as long as the node has it."""
        node = self._node
        arrival = self.arrival
        self.phase = Phase.JOINING
        await arrival.greet(greeter, network, partial(node.greetings.hello, network))
        source: ModelSource | None = None
        if arrival.has_model:
            self.phase = Phase.FETCHING
            source = await arrival.model(network)
            node.model_source = source
            node.announce()
            server.share(source.manifest.model_digest, source.source)
            await node.switcher.remember(source)
        elif not node.switcher.history.shares_none and node.switcher.ledger.latest is None:
            await node.models.adopt_last_shared(node.switcher.history)
        nursery.start_soon(node.switcher.serve, network, server, source)
        hello = partial(node.greetings.hello, network, source)
        at_once = node.switcher.ledger.model is not None or node.shared.is_asleep or source is None
        reconnect = partial(keep_reconnecting, at_once=at_once)
        nursery.start_soon(reconnect, network, greeter, arrival.peers, hello, self._heard)
        if source is None:
            await self._idle(network, nursery)
        else:
            await self._attach(Attachment(node, network, server, source, arrival))

    async def _idle(self, network: Network, nursery: trio.Nursery) -> None:
        """Take part in a mesh that shares no model."""
        node = self._node
        node.shared.enter("empty")
        network.gossip.publish(Stored(()))
        self.phase = Phase.IDLE
        node.announce()
        node.shared.update()
        node.ready.set()
        nursery.start_soon(node.memory.measure_gpus)
        while node.switcher.ledger.decided is not None or not has_peer_with_model(network):
            await network.gossip.changes.wait()
        self.change_model()  # A member has been started with a model.

    async def _attach(self, model: Attachment) -> None:
        """Leave a model to the table."""
        node = self._node
        shared = node.shared
        await model.look_at_disk()
        self.phase = None
        shared.attach(model)
        await shared.table.until(lambda: shared.is_closed)
        node.ready.set()
        await node.memory.measure_gpus()
        await model.watch_disk()

    async def drop_model(self, network: Network, server: UnitServer, *, is_connected: bool) -> None:
        """Close the current model, and open the files of the next. If it ``is_connected``, the network stays."""
        node = self._node
        switcher = node.switcher
        self.phase = Phase.STARTING
        self.changes += 1
        if node.ready.is_set():
            node.ready = trio.Event()
        await node.shared.detach()
        ended = node.model_source
        kept = self._kept_model()
        if ended is not None and kept is None:
            switcher.set_aside(ended)
        if kept is None or not node.shared.is_asleep:
            decided = switcher.ledger.decided
            is_turn = kept is None and decided is not None and decided.is_turn
            node.shared.enter("waking" if is_turn else "starting")
            node.shared_meters = node.shared_meters if is_turn else Meters()
        server.share(None, None)
        node.model_source = None
        vars(node).pop("model_name", None)  # An assigned name belongs to the previous model.
        node.announce()
        self.arrival = self.arrival.after(network, is_connected=is_connected)
        self._scope = trio.CancelScope()
        switcher.drop_model(loads=kept is None and switcher.ledger.model is not None)
        await switcher.save()
        await self.arrival.open_next_model(kept)
        if self.arrival.own is None:  # Its peers must not wait while it fetches the trunk.
            node.shared.enter("starting")

    def _kept_model(self) -> ModelSource | None:
        """Return the model that the node has had, if it is still the mesh's and need not be opened again."""
        source = self._node.model_source or self.arrival.own
        if source is None or self._node.switcher.ledger.model_digest not in (None, source.manifest.model_digest):
            return None
        return source
