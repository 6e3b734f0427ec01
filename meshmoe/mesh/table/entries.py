"""The rows of a node's table of models."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from meshmoe.mesh.switching.target import RunnerState, Unloading
from meshmoe.mesh.table.events import ModelKey, Request
from meshmoe.mesh.table.slot import Slot


@dataclass(eq=False, slots=True)
class Need:
    """The memory that a model is waiting for.

    Attributes:
        total_bytes, least_bytes: See `meshmoe.mesh.table.events.Needs`.
        is_vram: Whether it wants any VRAM instead.
        victims: The models that have to give way. None is taken off the list before it has closed.
        passed_by: The models that have been loaded ahead of it.
        freed_bytes: The VRAM of its victim.
        lent_before_bytes: What the KV caches had lent when the first of them gave way to it; None until then.
        earlier_loads: The models that were loading when it asked. Until they have, it holds no other model back.
    """

    total_bytes: int = 0
    least_bytes: int = 0
    is_vram: bool = False
    victims: list[Entry] = field(default_factory=list)
    passed_by: set[ModelKey] = field(default_factory=set)
    freed_bytes: int = 0
    lent_before_bytes: int | None = None
    earlier_loads: list[Entry] | None = None


@dataclass(eq=False, slots=True)
class Entry:
    """A model, from the first request for it until its memory is free again.

    Attributes:
        key: The model.
        slot: Says whether it should be loaded.
        state: Its only state on this node.
        users: The requests that have been admitted, which nothing else counts.
        waiting: The other requests, in the order of their arrival, each with the time at which it is refused.
        keep_alive_s: A request's own keep-alive time, if one has had any.
        used_s: When it was last used.
        has_been_ready: Whether it has been able to admit requests since it was opened.
        stop: Why it is to close as soon as it is idle, if it is.
        unloading: Why it has drained or is closing.
        memory_bytes: The RAM that is booked for it.
        vram_bytes: Its memory on GPUs, as of the latest measurement.
        lent_bytes: The RAM that its KV cache has given up for other models, as of that measurement.
        is_resizing: Whether its KV cache is giving up more of it, or taking some back.
        turns_missed: How often another model of its slot has had its turn while this one's requests waited.
    """

    key: ModelKey
    slot: Slot
    state: RunnerState = "closed"
    users: set[Request] = field(default_factory=set)
    waiting: dict[Request, float] = field(default_factory=dict)
    keep_alive_s: float | None = None
    used_s: float = -math.inf
    has_been_ready: bool = False
    stop: Unloading | None = None
    unloading: Unloading | None = None
    memory_bytes: int = 0
    vram_bytes: int = 0
    lent_bytes: int = 0
    is_resizing: bool = False
    turns_missed: int = 0

    @property
    def requests(self) -> int:
        """The number of requests that use it or wait for it."""
        return len(self.users) + len(self.waiting)

    @property
    def has_loaded(self) -> bool:
        """Whether it has finished loading, and still has its memory."""
        return self.state in ("open", "drained", "closing")

    @property
    def owes_requests(self) -> bool:
        """Whether it has yet to admit the requests that it was opened for, before which it does not give way."""
        return bool(self.waiting) and not self.has_been_ready and self.state in ("opening", "open")

    @property
    def is_in_use(self) -> bool:
        """Whether it may not close."""
        return bool(self.users) or self.owes_requests

    @property
    def admits(self) -> bool:
        """Whether a request may use it now."""
        is_ready = self.state == "open" and not self.is_resizing and not self.slot.mesh.is_loading
        return is_ready and self.key == self.slot.wanted

    @property
    def expires_s(self) -> float:
        """The time until which this node keeps it open if it stays idle."""
        default_s = self.slot.keep_alive_s
        keep_alive_s = default_s if self.keep_alive_s is None or default_s is None else self.keep_alive_s
        return math.inf if keep_alive_s is None or keep_alive_s == math.inf else self.used_s + keep_alive_s
