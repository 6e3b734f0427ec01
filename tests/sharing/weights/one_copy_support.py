"""A prompt and a wait for the tests of stored experts."""

from __future__ import annotations

import trio

PROMPT = (5, 6, 7)


async def until(condition) -> None:
    with trio.fail_after(60):
        while not condition():
            await trio.sleep(0.05)
