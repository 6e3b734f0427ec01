"""Compares a response that a second node generates again with what the first one has already delivered.

With the same seed, every node generates the same tokens. A response therefore survives the failure of its node:
another starts from the beginning, and only what is new is passed on. `meshmoe.api.http.journal` does that on a node,
for a model that is not shared, and `meshmoe.client.failover` does it in the client.
"""

from __future__ import annotations

from collections.abc import Sequence

from meshmoe.core.errors import NotReadyError

_DIVERGED = (
    "a node has failed, and the next one generates another response: check that both serve the same model, and try "
    "again"
)


class Delivered[Item]:
    """The tokens or characters of a response that have been passed on, and how many the current node has repeated."""

    def __init__(self) -> None:
        self._items: list[Item] = []
        self._repeated = 0

    def __len__(self) -> int:
        return len(self._items)

    def restart(self) -> None:
        """Expect the response from its beginning again."""
        self._repeated = 0

    def add(self, items: Sequence[Item]) -> list[Item]:
        """Take the current node's next items, and return those that are new.

        Raises:
            NotReadyError: They contradict what has been delivered.
        """
        known = self._items[self._repeated : self._repeated + len(items)]
        if list(items[: len(known)]) != known:
            raise NotReadyError(_DIVERGED)
        new = list(items[len(known) :])
        self._items += new
        self._repeated += len(items)
        return new

    def finish(self) -> None:
        """Record that the current node has ended the response. Raises `NotReadyError` if more has been delivered."""
        if self._repeated < len(self._items):
            raise NotReadyError(_DIVERGED)
