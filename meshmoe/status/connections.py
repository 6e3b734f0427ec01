"""What the status says about nodes that cannot be dialed."""

from __future__ import annotations

from collections.abc import Sequence

from meshmoe.core.ids import NodeId
from meshmoe.mesh.gossip.reach import Reach, depended_on, only_dials_out
from meshmoe.mesh.gossip.roster import Views
from meshmoe.mesh.gossip.view import reaches_of
from meshmoe.status.schema import DIRECT, PeerStatus


def add_connections(peers: Sequence[PeerStatus], me: NodeId, views: Views) -> None:
    """Fill in how each running node is connected."""
    reaches = reaches_of(views)
    own = reaches.get(me) or Reach()
    kinds = {DIRECT: own.dialed, "call-back": own.called_back, "through members": own.indirect}
    for peer in peers:
        node = NodeId(peer.node)
        if node in reaches:
            peer.dials_out_only = only_dials_out(reaches, node)
            peer.depends_on = list(depended_on(reaches, node))
            peer.connection = next((kind for kind, names in kinds.items() if node in names), "")
