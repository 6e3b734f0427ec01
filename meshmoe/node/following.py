"""Keeps a node on its mesh's model: finds out which that is, gets its trunk, and attaches it to the table.

The steps are ordered so that likely failures (peers, model files) come before gigabytes are read. They are repeated
whenever the mesh switches its model, on the same network. Sleeping and waking repeat none of them.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from functools import partial

import trio

from meshmoe.core.errors import cause
from meshmoe.core.token import Contact
from meshmoe.loading.source import ModelSource
from meshmoe.mesh.gossip.whereabouts import Stored
from meshmoe.network.network import Network
from meshmoe.node.arrival import TryAgainError
from meshmoe.node.attachment import Attachment, Host
from meshmoe.node.greetings import Greetings, has_peer_with_model
from meshmoe.node.handshake import JoinClient, keep_reconnecting
from meshmoe.sharing.weights.unit_server import UnitServer

logger = logging.getLogger(__name__)

_RETRY_S = 2.0
"""The pause after a failure to get the mesh's model."""


class Follower:
    """Takes one node from each model of its mesh to the next, on one network."""

    def __init__(
        self,
        node: Host,
        network: Network,
        server: UnitServer,
        greetings: Greetings,
        greeter: JoinClient,
        heard: Callable[[], Iterable[Contact]],
    ) -> None:
        """``heard`` returns the nodes that discovery has found."""
        self._node = node
        self._shared = node.shared
        self._switcher = node.shared.switcher
        self._network = network
        self._server = server
        self._greetings = greetings
        self._greeter = greeter
        self._heard = heard

    async def run(self) -> None:
        """Follow the mesh until cancelled. `drop_model` must come before another follower runs.

        Raises:
            MeshmoeError: The node cannot join, or cannot get the model.
        """
        while True:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._keep_model, nursery.cancel_scope)
                await self._shared.until(lambda: self._shared.machine.may_change_model)
                nursery.cancel_scope.cancel()
            await self.drop_model(is_connected=True)

    async def _keep_model(self, scope: trio.CancelScope) -> None:
        """Get the mesh's model and keep it. Cancels ``scope`` if the node has to begin again."""
        try:
            async with trio.open_nursery() as nursery:
                await self._take_model(nursery)
                nursery.cancel_scope.cancel()
        except Exception as group:
            if isinstance(cause(group), TryAgainError):
                logger.info("%s: trying again", cause(group))
            elif not self._switcher.machine.is_outdated:
                raise
            await trio.sleep(_RETRY_S)
        scope.cancel()

    async def _take_model(self, nursery: trio.Nursery) -> None:
        """Get the mesh's model, and run the tasks that last for as long as the node has it."""
        shared = self._shared
        switcher = self._switcher
        network = self._network
        arrival = shared.arrival
        await arrival.greet(self._greeter, network, self._greetings.hello)
        source: ModelSource | None = None
        if arrival.has_model:
            source = await arrival.model(network)
            shared.source = source
            self._node.announce()
            self._server.share(source.manifest.model_digest, source.source)
            await switcher.files.remember(source)
        elif not switcher.files.history.shares_none and switcher.ledger.latest is None:
            await self._node.models.adopt_last_shared(switcher.files.history)
        nursery.start_soon(switcher.serve, network, self._server, source)
        hello = partial(self._greetings.hello, source)
        at_once = switcher.ledger.model is not None or shared.is_asleep or source is None
        reconnect = partial(keep_reconnecting, at_once=at_once)
        nursery.start_soon(reconnect, network, self._greeter, arrival.peers, hello, self._heard)
        if source is None:
            await self._idle(nursery)
        else:
            await self._attach(Attachment(self._node, network, self._server, source))

    async def _idle(self, nursery: trio.Nursery) -> None:
        """Take part in a mesh that shares no model. Returns if a member is started with one."""
        self._network.gossip.publish(Stored(()))
        self._shared.ready.set()
        self._node.announce()
        self._shared.update()
        nursery.start_soon(self._node.memory.measure_gpus)
        await self._shared.until(lambda: self._switcher.ledger.decided is None and has_peer_with_model(self._network))

    async def _attach(self, model: Attachment) -> None:
        """Leave a model to the table, until cancelled."""
        shared = self._shared
        shared.update()
        await model.look_at_disk()
        shared.attach(model)
        await shared.until(lambda: shared.is_closed)
        shared.ready.set()
        await self._node.memory.measure_gpus()
        await model.watch_disk()

    async def drop_model(self, *, is_connected: bool) -> None:
        """Close the current model, and open the files of the next. If it ``is_connected``, the network stays."""
        shared = self._shared
        switcher = self._switcher
        shared.changes += 1
        if shared.ready.is_set():
            shared.ready = trio.Event()
        await shared.detach()
        kept = self._kept_model()
        for source in (shared.source, shared.arrival.own):  # The mesh may have switched before the node got to serve.
            if source is not None and (kept is None or source.source is not kept.source):
                switcher.files.set_aside(source)
        self._server.share(None, None)
        shared.source = None
        shared.arrival = shared.arrival.after(self._network, is_connected=is_connected)
        self._node.announce()
        switcher.drop_model()
        await switcher.files.save()
        await shared.arrival.open_next_model(kept)
        shared.update()

    def _kept_model(self) -> ModelSource | None:
        """Return the model that the node has had, if it is still the mesh's and need not be opened again."""
        source = self._shared.source or self._shared.arrival.own
        if source is None or self._switcher.ledger.model_digest not in (None, source.manifest.model_digest):
            return None
        return source
