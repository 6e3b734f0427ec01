"""The released way to choose a node for a local model's request, which `meshmoe.node.local.ranking` has replaced."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from meshmoe.core.ids import NodeId
from meshmoe.node.local.assignments import Prompt
from meshmoe.node.local.catalog import CatalogEntry
from meshmoe.transport.messages import ExpectedModel


class Lender(NamedTuple):
    """A peer that is to answer a request in place of this node, and what its copy must be like."""

    node: NodeId
    expected: ExpectedModel


class ReleasedSpreading:
    """The released methods of `meshmoe.node.local.spreading.Spreading`."""

    @contextmanager
    def assign(self: Any, entry: CatalogEntry, prompt: Prompt, tokens_max: float) -> Iterator[Lender | None]:
        """Choose the node for a request, and count the request there during the block. Yields None for this node."""
        attempt, holder = self.attempts(entry.name, entry.kind, entry, {}, prompt=prompt, tokens_max=tokens_max)[0]
        with self.running(entry.name, prompt, holder):
            yield None if holder.is_own else Lender(attempt.node, attempt.expected)

    def avoid(self: Any, entry: CatalogEntry, peer: NodeId) -> None:
        """Send no requests for a model to a peer for a while, because it has failed one."""
        self.distrust(entry.name, peer)
