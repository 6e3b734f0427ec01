"""What ``meshmoe status`` reports about the KV cache and the exchange of its blocks."""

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
    """This node's KV cache, and its exchange of KV blocks with other nodes.

    Attributes:
        sharing: The value of ``--kv-sharing``.
        sent_bytes: Bytes of KV blocks sent since the node started.
        received_bytes: Bytes of KV blocks received.
        rejected: Transfers that were damaged, truncated or of other blocks.
        contexts: The running requests of at least 1,024 tokens, and finished ones that are still being copied.
        used_bytes: Bytes of the blocks and recurrent states that running requests and steps use. The prefix cache
            does not count.
        lent_bytes: Bytes that peers' sequences hold between their steps. This node takes them back if it needs them.
    """

    sharing: str
    sent_bytes: int
    received_bytes: int
    rejected: int
    contexts: list[ContextStatus]
    used_bytes: int = 0
    lent_bytes: int = 0
