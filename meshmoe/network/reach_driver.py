"""Publishes how this node is connected to each peer, and gives its tunnels the paths that gossip shows."""

from __future__ import annotations

import logging

from meshmoe.core.ids import NodeId, in_words
from meshmoe.mesh.gossip.machine import Publish
from meshmoe.mesh.gossip.reach import Reach, members_between
from meshmoe.mesh.gossip.view import trusted_reaches
from meshmoe.network.peers import GossipDriver
from meshmoe.transport.base import CALL_BACK, THROUGH_MEMBERS, TUNNEL_WAYS, Parcel
from meshmoe.transport.codec import Decoded
from meshmoe.transport.messenger import Messenger
from meshmoe.transport.tunnel_messages import TunnelRequest
from meshmoe.transport.tunnels import Paths
from meshmoe.transport.zmq.transport import ZmqTransport

logger = logging.getLogger(__name__)

_LOOK_S = 0.5


class ReachDriver:
    """Connects the transport's tunnels to gossip. Use it only on the trio thread."""

    def __init__(self, node: NodeId, messenger: Messenger, transport: ZmqTransport, gossip: GossipDriver) -> None:
        self._node = node
        self._transport = transport
        self._gossip = gossip
        self._ways: dict[NodeId, str] = {}
        """How each running peer is connected, or was last."""
        self._found: tuple[int, dict[NodeId, tuple[NodeId, ...]]] = -1, {}
        """The paths for one version of the view."""
        transport.tunnels.paths = Paths(self._through, self._extends)
        messenger.on(TunnelRequest, self._requested)

    async def run(self) -> None:
        """Work until cancelled."""
        while True:
            await self._gossip.activity.next_beat(_LOOK_S)
            self._publish()

    def _publish(self) -> None:
        views = self._gossip.view.nodes
        now = {peer: way for peer in views if (way := self._transport.way_to(peer)) is not None}
        for peer, way in now.items():
            if way != self._ways.get(peer):
                self._log(peer, way)
        self._ways = {peer: way for peer, way in (self._ways | now).items() if peer in views}
        reach = Reach.of(
            dialed=(peer for peer, way in now.items() if way not in TUNNEL_WAYS),
            called_back=(peer for peer, way in now.items() if way == CALL_BACK),
            # A tunnel that is being reopened must not look like a new link, which plans would count on.
            indirect=(peer for peer, way in self._ways.items() if way == THROUGH_MEMBERS),
        )
        if reach != views[self._node].reach:
            self._gossip.feed(Publish((reach,), urgent=bool(reach.called_back or reach.indirect)))

    def _log(self, peer: NodeId, way: str) -> None:
        if way == CALL_BACK:
            logger.info("%s cannot be dialed, so it opens the connections of both directions", peer)
        elif way == THROUGH_MEMBERS:
            logger.info(
                "%s cannot be dialed, and is reached through %s", peer, in_words(self._through(peer) or ["others"])
            )

    def _through(self, peer: NodeId) -> tuple[NodeId, ...]:
        view = self._gossip.view
        if self._found[0] != view.version:
            self._found = view.version, {}
        paths = self._found[1]
        if peer not in paths:
            paths[peer] = members_between(trusted_reaches(view.nodes), self._node, peer)
        return paths[peer]

    def _extends(self, member: NodeId) -> bool:
        view = self._gossip.view.nodes.get(member)
        return view is not None and view.reach is not None

    def _requested(self, parcel: Parcel, decoded: Decoded[TunnelRequest]) -> None:
        self._transport.tunnels.serve(parcel.sender, decoded.message)
