"""Decides which weights yield to inference on their way to this node (`meshmoe.mesh.pace`)."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, nullcontext

from meshmoe.core.expert_sets import ExpertSet
from meshmoe.core.ids import NodeId
from meshmoe.mesh.pace import SMALL_BYTES, weights_share
from meshmoe.transport.pacer import BackgroundPacer


class WeightPacer:
    """Paces the weights that a node fetches or loads. Use it only on the trio thread.

    Attributes:
        queue: The node's queue of background transfers, which the KV cache uses too.
        should_yield: Returns whether some experts must give way to this node's inference now. At first, none do.
        is_needed: Returns whether a request of this node is waiting for any of some experts.
        readers: `UnitChunk.readers` of each peer's latest piece.
    """

    def __init__(self) -> None:
        self.queue = BackgroundPacer()
        self.readers: dict[NodeId | None, int] = {}
        self.reset()

    def reset(self) -> None:
        """Forget the model whose inference has set the pace."""
        self.should_yield: Callable[[ExpertSet], bool] = lambda _: False
        self.is_needed: Callable[[ExpertSet], bool] = lambda _: False

    def piece(self, peer: NodeId | None, experts: ExpertSet, size_bytes: int) -> AbstractAsyncContextManager[None]:
        """Wait until the block may fetch so many bytes from a peer, or without one, load them from disk.

        ``experts`` are those that the bytes belong to, and none for the trunk and for files.
        """
        if size_bytes < SMALL_BYTES:
            return nullcontext()

        def share() -> float:
            readers = self.readers.get(peer, 0)
            return weights_share(
                is_needed=self.is_needed(experts), decodes=self.should_yield(experts), source_readers=readers
            )

        return self.queue.piece(peer, size_bytes, share)
