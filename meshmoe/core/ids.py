"""Identifiers of nodes and experts.

A node has a *name*, which the user chooses and which survives restarts. Each process run also has a *generation*, its
wall-clock start time in milliseconds, so that messages about an earlier run never override those about the current one.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import NamedTuple, NewType

from meshmoe.core.errors import ConfigError

NodeId = NewType("NodeId", str)
"""A node's name: lower-case letters, digits, dot, dash, underscore; at most 63 characters."""

_NODE_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}\Z")


def node_id(name: str) -> NodeId:
    """Validate a name that the user or a peer gave, and return it as a ``NodeId``.

    Raises:
        ConfigError: The name has other characters or is too long.
    """
    if not _NODE_NAME.match(name):
        raise ConfigError(
            f"node name {name!r} is not usable: start with a-z or 0-9, go on with a-z 0-9 . _ -, at most 63 characters"
        )
    return NodeId(name)


class ExpertId(NamedTuple):
    """One routed expert of the model.

    Attributes:
        layer: Ordinal of the MoE layer, counting only layers that have routed experts, from 0.
        index: Ordinal of the expert within its layer, from 0.
    """

    layer: int
    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody calls on an expert

    def __str__(self) -> str:
        return f"{self.layer}/{self.index}"


def in_runs(indices: Iterable[int]) -> str:
    """Format ascending indices as ranges, such as ``1-3, 7`` for 1, 2, 3 and 7."""
    runs: list[list[int]] = []
    for index in indices:
        if runs and index == runs[-1][1] + 1:
            runs[-1][1] = index
        else:
            runs.append([index, index])
    return ", ".join(str(first) if first == last else f"{first}-{last}" for first, last in runs)


def in_words(names: Sequence[str]) -> str:
    """Format names for a sentence, such as ``a, b and c``, or ``a, b and 4 others`` if there are more than three."""
    if len(names) > 3:
        return f"{', '.join(names[:2])} and {len(names) - 2} others"
    return f"{', '.join(names[:-1])} and {names[-1]}" if len(names) > 1 else "".join(names)
