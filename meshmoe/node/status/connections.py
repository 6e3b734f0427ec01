"""What the status says about nodes that cannot be dialed."""

from __future__ import annotations

from collections.abc import Sequence

from meshmoe.core.ids import NodeId, in_words
from meshmoe.gossip.reach import Reach, depended_on, only_dials_out
from meshmoe.gossip.roster import Views
from meshmoe.gossip.store import reaches_of
from meshmoe.node.status.schema import PeerStatus

DIRECT = "direct"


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


def describe_connections(peers: Sequence[PeerStatus]) -> str:
    """Say which nodes only dial out, and which members nodes depend on. Empty if all can dial each other."""
    alike: dict[tuple[bool, tuple[str, ...]], list[str]] = {}
    for peer in peers:
        if peer.dials_out_only or peer.depends_on:
            alike.setdefault((peer.dials_out_only, tuple(peer.depends_on)), []).append(peer.node)
    sentences = []
    for (dials_out_only, members), names in alike.items():
        ending = "s" if len(names) == 1 else ""
        facts = [f"only dial{ending} out"] if dials_out_only else []
        facts += [f"depend{ending} on {in_words(members)}"] if members else []
        sentences.append(f"{in_words(names)} {', and '.join(facts)}")
    return "; ".join(sentences)
