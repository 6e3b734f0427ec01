"""What ``meshmoe status`` reports about the exchange of KV blocks."""

from __future__ import annotations

import msgspec


class ContextStatus(msgspec.Struct, kw_only=True):
    """The standby copies of one of this node's long requests.

    Attributes:
        tokens: The length of its context, in full KV blocks.
        protected_tokens: How many of these have a second copy. A crash of another node costs only the rest.
        standbys: The nodes that keep the copies.
        unprotected: Why copies cannot be made; empty if they can.
    """

    tokens: int
    protected_tokens: int
    standbys: list[str]
    unprotected: str = ""


class KvCacheStatus(msgspec.Struct, kw_only=True):
    """This node's exchange of KV blocks with other nodes.

    Attributes:
        sharing: The value of ``--kv-sharing``.
        sent_bytes: Bytes of KV blocks sent since the node started.
        received_bytes: Bytes of KV blocks received.
        rejected: Transfers that were damaged, truncated or of other blocks.
        contexts: The running requests of at least 1,024 tokens, and finished ones that are still being copied.
    """

    sharing: str
    sent_bytes: int
    received_bytes: int
    rejected: int
    contexts: list[ContextStatus]
