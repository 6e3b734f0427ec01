"""What earlier starts have recorded in a node's state directory."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from meshmoe.state.settings import NodeSettings

FLAGS_FILE = "flags.json"
"""The `Flags` of the last start."""

ANSWER_FILE = "first-run"
"""Exists once the user has answered the first start's questions: the address of the API that was opened, or nothing."""

type Flags = dict[str, list[str]]
"""The values of flags by their keys, both as ``meshmoe settings set`` takes them."""


def recorded_flags(state: Path) -> Flags:
    """Return the flags of a node's last start."""
    with suppress(OSError, ValueError):
        flags = msgspec.json.decode((state / FLAGS_FILE).read_bytes(), type=Flags)
        return {key: words for key, words in flags.items() if words}
    return {}


def last_start_s(state: Path) -> float:
    """Return the Unix time of a node's last start, or 0."""
    with suppress(OSError):
        return (state / FLAGS_FILE).stat().st_mtime
    return 0.0


def required_http(settings: NodeSettings) -> tuple[str, int] | None:
    """Return the API's address, unless the first start has chosen it. Ollama may be the first to take that one."""
    with suppress(OSError):
        chosen = (settings.state_dir / ANSWER_FILE).read_text("utf-8", "replace")
        if settings.http is not None and chosen == f"{settings.http[0]}:{settings.http[1]}":
            return None
    return settings.http
