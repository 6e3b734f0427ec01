"""Counts the input that a model did not get."""

from __future__ import annotations

import msgspec


class DroppedInput(msgspec.Struct, frozen=True, kw_only=True):
    """What the model did not get of a request's input. The response reports it to the client.

    Attributes:
        turns: The oldest turns of a chat that did not fit into the context.
        tokens: The tokens that were cut from texts. Of a text that is many times too long, only a part is counted.
        attachments: The unreadable images, files and other parts that a note to the model has replaced.
        tools: The offered tools that only their vendor's servers can run.
    """

    turns: int = 0
    tokens: int = 0
    attachments: int = 0
    tools: int = 0

    def __bool__(self) -> bool:
        """Return whether anything was dropped."""
        return self != DroppedInput()
