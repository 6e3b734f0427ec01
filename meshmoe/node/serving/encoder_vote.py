"""Decides which vision encoder is the mesh's, so that all nodes that take images answer alike.

A model's digest does not cover its encoder. Each node announces the encoder that it was given when it joined, or else
its own. Nodes that have started alone may disagree, so the most frequent one counts, and then the lowest digest.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from meshmoe.loading.source import ModelSource
from meshmoe.mesh.gossip.values import NodeInfo


def encoder_mismatch(source: ModelSource, peers: Iterable[NodeInfo]) -> str:
    """Return why this node must refuse images, if its vision encoder is not the mesh's. Otherwise it is empty."""
    if not source.encoder_digest:
        return ""
    announced = [peer.encoder_digest for peer in peers if peer.model_digest == source.manifest.model_digest]
    votes = Counter(filter(None, [source.announced_encoder_digest, *announced]))
    if max(sorted(votes), key=votes.__getitem__) == source.encoder_digest:
        return ""
    return (
        "this node's vision encoder differs from the mesh's: send images to another node, or give this one the "
        "same revision of the model and restart it"
    )
