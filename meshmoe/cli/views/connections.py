"""The status's line about nodes that cannot be dialed."""

from __future__ import annotations

from collections.abc import Sequence

from meshmoe.core.ids import in_words
from meshmoe.status.schema import PeerStatus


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
