"""Reports how far a leaving node is with handing over its experts."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable

import trio

from meshmoe.core.units import format_size
from meshmoe.mesh.custody.events import HandOverEnded, HandOverProgress
from meshmoe.network.peers import Changes
from meshmoe.status.schema import LeaveProgress


class HandOverWatch:
    """Follows custody's reports on a hand-over.

    Attributes:
        progress: The latest report.
        finished: The outcome, once the hand-over has ended.
        changes: Notifies of each report.
    """

    def __init__(self) -> None:
        self.progress = HandOverProgress(0, 0)
        self.finished: HandOverEnded | None = None
        self.changes = Changes()

    def record(self, effect: HandOverProgress | HandOverEnded) -> None:
        """Take custody's next report."""
        if isinstance(effect, HandOverEnded):
            self.finished = effect
        else:
            self.progress = effect
        self.changes.tell()

    async def steps(
        self, timeout_s: float, part: str, missing_bytes: Callable[[], int]
    ) -> AsyncIterator[LeaveProgress]:
        """Yield the progress until the hand-over has ended or timed out.

        ``part`` is the noun for an expert, and ``missing_bytes`` returns the capacity that the other nodes lack.
        """
        deadline_s = trio.current_time() + timeout_s
        while self.finished is None:
            with trio.move_on_at(deadline_s) as scope:  # no yield in here: a scope must not outlive its task's step
                await self.changes.wait()
            if scope.cancelled_caught:
                return
            step = self.progress
            yield LeaveProgress(step.total - step.done, step.total, f"{part}s handed over to other nodes")
        if kept := self.finished.kept:
            expert, reason = kept[0]
            short_bytes = missing_bytes()
            why = f"the others lack {format_size(short_bytes)} of capacity" if short_bytes else f"{expert}: {reason}"
            text = f"{len(kept)} {part}s could not be handed over ({why})"
            yield LeaveProgress(len(kept), self.progress.total, text, is_warning=True)
