"""The lines of ``meshmoe status`` that say who uses the mesh."""

from __future__ import annotations

import time
from collections.abc import Sequence

from meshmoe.status.usage import KeyUsageStatus

_KEYS_SHOWN_MAX = 6


def describe_usage(usage: Sequence[KeyUsageStatus], since_s: int) -> list[str]:
    """Return a line for the whole mesh, and one for each key. An idle mesh that only its owner uses gets none."""
    running = sum(key.running for key in usage)
    waiting = sum(key.waiting for key in usage)
    if not running and not waiting and all(key.name == "owner" for key in usage):
        return []
    since = time.strftime("%Y-%m-%d %H:%M", time.localtime(since_s))
    lines = [f"{running:,} running and {waiting:,} waiting in the whole mesh; totals since {since}"]
    lines += map(_describe, usage[:_KEYS_SHOWN_MAX])
    if len(usage) > _KEYS_SHOWN_MAX:
        lines.append(f"{len(usage) - _KEYS_SHOWN_MAX} more keys: see `meshmoe status --json`")
    return lines


def _describe(key: KeyUsageStatus) -> str:
    now = f"{key.running:,} running, {key.waiting:,} waiting, " if key.running or key.waiting else ""
    requests = f"{key.requests:,} request{'' if key.requests == 1 else 's'}"
    return f"{key.name}: {now}{requests}, {key.prompt_tokens:,} prompt and {key.completion_tokens:,} generated tokens"
