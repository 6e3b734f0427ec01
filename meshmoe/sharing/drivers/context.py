"""Keeps `Backend.tokens_max_before` at the context that the whole mesh can hold, which may exceed the present one.

A client that is told that its prompt is too long shortens its conversation for good. A prompt between the two contexts
therefore gets an error that asks for a retry instead. The mesh can hold what it has held lately, even before this node
restarted, and what its memory promises while weights and routes have not settled.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import trio

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.files import write_whole
from meshmoe.engine.backends.base import Backend
from meshmoe.network.activity import Activity
from meshmoe.sharing.drivers.placement import PlacementDriver

_FILE = "mesh-context"
"""The file in the state directory with the context that this node owes to its peers, and what that applies to."""

_SHRUNK_S = 900.0
"""For so long, a shorter context counts as a passing fault, such as a machine that restarts."""

_SETTLING_S = 20.0
"""The routes have this long to follow a change of the nodes or of their experts."""

_INTERVAL_S = 0.25


class ContextDriver:
    """Watches the context of this node's requests. Use it only on the trio thread."""

    def __init__(
        self,
        backend: Backend,
        expected_tokens: Callable[[], int],
        placement: PlacementDriver,
        activity: Activity,
        directory: Path,
        key: str,
    ) -> None:
        """``expected_tokens`` is the context once the routes have settled, or 0 without peers.

        A context that is stored in ``directory`` counts only under the same ``key``: the model and the options.
        """
        self._backend = backend
        self._expected_tokens = expected_tokens
        self._placement = placement
        self._activity = activity
        self._path = directory / _FILE
        self._key = key
        self._seen_s: dict[int, float] = {}
        self._expected = 0
        self._unsettled_s = 0.0
        self._stored_tokens = 0

    async def restore(self) -> None:
        """Take over the context of the last run. Call this before the node serves."""
        with suppress(OSError, ValueError):
            key, _, tokens = (await trio.Path(self._path).read_text(encoding="utf-8")).rpartition(" ")
            if key == self._key:
                self._stored_tokens = int(tokens)
                self._seen_s[self._stored_tokens] = trio.current_time()
        self._update()

    async def run(self) -> None:
        """Work until cancelled."""
        while True:
            self._update()
            await self._store()
            await self._activity.next_beat(_INTERVAL_S)

    def _update(self) -> None:
        now_s = trio.current_time()
        self._seen_s = {tokens: at_s for tokens, at_s in self._seen_s.items() if now_s - at_s < _SHRUNK_S}
        self._seen_s[self._backend.tokens_max] = now_s
        expected = self._expected_tokens()
        if expected != self._expected or self._placement.is_moving:
            self._expected = expected
            self._unsettled_s = now_s
        is_settling = now_s - self._unsettled_s < _SETTLING_S
        self._backend.tokens_max_before = max(*self._seen_s, expected if is_settling else 0)

    async def _store(self) -> None:
        """Store the context of the last minutes if it takes peers. A lone node's follows its free memory instead."""
        tokens = max(self._seen_s)
        if tokens <= self._backend.blocks.tokens_max() or not (self._expected or self._stored_tokens):
            tokens = 0
        if tokens != self._stored_tokens:
            self._stored_tokens = tokens
            with suppress(MeshmoeError):  # a node also runs on a read-only disk
                await trio.to_thread.run_sync(write_whole, self._path, f"{self._key} {tokens}\n".encode())
