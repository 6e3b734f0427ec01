"""The rows of a node's table of models."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Literal

from meshmoe.mesh.table.events import ModelKey, Request, SharedModel


@dataclass(eq=False, slots=True)
class Need:
    """The memory that an opening model is waiting for.

    Attributes:
        total_bytes, least_bytes: See `meshmoe.mesh.table.events.Needs`.
        is_vram: Whether it wants any VRAM instead.
        victims: The models that have to give way. They take no further requests, and none is ever taken off the list.
        passed_by: The models that have been loaded ahead of it.
        freed_bytes: The VRAM of its victim.
        earlier_loads: The models that were loading when it asked. Until they have, it holds no other model back.
    """

    total_bytes: int = 0
    least_bytes: int = 0
    is_vram: bool = False
    victims: list[Entry] = field(default_factory=list)
    passed_by: set[ModelKey] = field(default_factory=set)
    freed_bytes: int = 0
    earlier_loads: list[Entry] | None = None


@dataclass(eq=False, slots=True)
class Entry:
    """A model, from the first request for it until its memory is free again.

    Attributes:
        key: The model.
        state: Where it is in its life.
        users: The requests that have been admitted.
        waiting: The other requests, in the order of their arrival, each with the time at which it is refused.
        keep_alive_s: A request's own keep-alive time, if one has had any.
        used_s: When it was last used.
        memory_bytes: The RAM that is booked for it.
        vram_bytes: Its memory on GPUs, as of the latest measurement.
        is_fresh: Whether it has yet to admit the requests that it was opened for.
        turns_missed: How often another shared model has had its turn while this one's requests waited.
    """

    key: ModelKey
    state: Literal["closed", "opening", "open", "closing"] = "closed"
    users: set[Request] = field(default_factory=set)
    waiting: dict[Request, float] = field(default_factory=dict)
    keep_alive_s: float | None = None
    used_s: float = -math.inf
    memory_bytes: int = 0
    vram_bytes: int = 0
    is_fresh: bool = False
    turns_missed: int = 0

    @property
    def is_shared(self) -> bool:
        """Whether the mesh shares it."""
        return isinstance(self.key, SharedModel)

    @property
    def requests(self) -> int:
        """The number of requests that use it or wait for it."""
        return len(self.users) + len(self.waiting)

    @property
    def is_in_use(self) -> bool:
        """Whether it may not close. A model serves the requests that it was opened for before it gives way."""
        return bool(self.users) or (self.is_fresh and bool(self.waiting))
