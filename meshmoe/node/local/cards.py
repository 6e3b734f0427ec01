"""Lets the requests that wait for a model share one reading of its tokenizer."""

from __future__ import annotations

from collections.abc import Callable

import trio

from meshmoe.node.local.loading import ModelCard

_KEPT_S = 3.0
"""A card that nobody has asked for in this long is dropped, because a tokenizer takes up to 300 MiB."""


class Cards:
    """Reads one card at a time, and keeps the latest for a moment."""

    def __init__(self) -> None:
        self._reading = trio.Lock()
        self._latest: tuple[object, ModelCard] | None = None
        self._used_s = 0.0

    async def get(self, key: object, read: Callable[[], ModelCard]) -> ModelCard:
        """Return a model's card. ``read`` may block, and its errors are raised."""
        async with self._reading:
            if self._latest is None or self._latest[0] != key:
                self._latest = None
                self._latest = key, await trio.to_thread.run_sync(read, abandon_on_cancel=True)
            self._used_s = trio.current_time()
            return self._latest[1]

    def forget_unused(self) -> None:
        """Drop the card unless it has been asked for lately."""
        if trio.current_time() > self._used_s + _KEPT_S:
            self._latest = None
