"""Helpers for requests that reuse a prefix from another node."""

from meshmoe.core.messages import LayerRange
from meshmoe.engine.kvcache.layout import BLOCK_TOKENS, SNAPSHOT_TOKENS


def at(node, begin=1, end=3):
    return ((LayerRange(node.settings.node, begin, end),),)


def tail_tokens(node):
    """The most that a request recomputes if all published blocks survive: a peer is one block behind at worst."""
    return 2 * BLOCK_TOKENS + (SNAPSHOT_TOKENS if node.worker.model.native.state_bytes else 0)
