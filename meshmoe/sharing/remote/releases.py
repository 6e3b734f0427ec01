"""Tells the nodes of a route when a sequence has ended, so that they free its KV cache."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Lane
from meshmoe.engine.kvcache.remote import Route
from meshmoe.transport.base import Parcel
from meshmoe.transport.codec import Decoded
from meshmoe.transport.kv_messages import KvRelease
from meshmoe.transport.messenger import Messenger


class SequenceReleases:
    """Sends and receives `KvRelease`. One that is lost is not repeated, because idle sequences expire.

    A release takes the same path as pipeline steps, past both event loops. The scheduler gives a sequence's blocks to
    the next request at once. If that one's step came first, a full peer would evict a sequence that is still running.
    """

    def __init__(self, messenger: Messenger, node: NodeId, released: Callable[[NodeId, int], None]) -> None:
        """``released`` is called with the home node and the id of a sequence that ``node`` need not keep.

        It must be safe on any thread.
        """
        self._messenger = messenger
        self._node = node
        self._released = released
        messenger.on(KvRelease, self._receive, anywhere=True)

    def release(self, sequence: int, pipelines: Route) -> None:
        """See `meshmoe.engine.kvcache.remote.RemoteReleases.release`."""
        message = KvRelease(sequence)
        for node in sorted({layers.node for pipeline in pipelines for layers in pipeline}):
            if node == self._node:  # It follows the leader that computed its request.
                self._released(node, sequence)
            else:
                self._messenger.post_in_order(node, message, tensor=None, later=partial(self._send, node, message))

    def _send(self, node: NodeId, message: KvRelease) -> None:
        if self._messenger.transport.reachable(node, Lane.DATA):
            self._messenger.try_post(node, Lane.DATA, message)

    def _receive(self, parcel: Parcel, decoded: Decoded[KvRelease]) -> None:
        self._released(parcel.sender, decoded.message.sequence)
