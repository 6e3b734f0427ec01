"""What a node tells its custody machine and its peers: plans, capacity, urgent needs and progress. It does no I/O."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping

from meshmoe.core.expert_sets import NO_EXPERTS, ExpertMap, ExpertSet, ExpertSizes
from meshmoe.core.ids import NodeId
from meshmoe.mesh.custody.events import CustodyEvent, Need, Planned, SetCapacity, Want
from meshmoe.mesh.custody.machine import CustodyMachine
from meshmoe.mesh.custody.memory import Memory

_NEED_S = 30.0
"""How long an expert that a request had to wait for is kept without a plan. By then its holder is back or dead."""

OVERDRAFT_SHARE = 0.03
"""The share of its capacity by which a node that maps its experts may exceed it while it exchanges them with peers."""


class ExpertBudget:
    """The bytes of experts that a node may hold. Those beyond its memory are mapped, and paged from its disk.

    Attributes:
        memory_bytes: The memory for experts.
    """

    def __init__(self, memory_bytes: int, sizes: ExpertSizes) -> None:
        self.memory_bytes = memory_bytes
        self._sizes = sizes
        self._planned_bytes = memory_bytes
        self._admitted_bytes = 0

    @property
    def pool_bytes(self) -> int:
        """The capacity that the pool needs. It includes paged experts, and those begun before a plan shrank."""
        return max(self._planned_bytes, self._admitted_bytes)

    def size_of(self, experts: ExpertSet) -> int:
        """Return the bytes that some experts take."""
        return self._sizes.bytes_of(experts)

    def plan(self, wanted: ExpertSet) -> list[SetCapacity]:
        """Make space for the experts of a plan. Returns the events for the custody machine."""
        wanted_bytes = self.size_of(wanted)
        before_bytes = self._planned_bytes
        self._planned_bytes = self.memory_bytes
        if wanted_bytes > self.memory_bytes:
            self._planned_bytes = wanted_bytes + self._sizes.largest_bytes
        return [] if self._planned_bytes == before_bytes else [SetCapacity(self._planned_bytes)]

    def admit(self, memory: Memory) -> None:
        """Allow for all that the custody machine has reserved."""
        self._admitted_bytes = max(memory.capacity_bytes, memory.taken_bytes) + memory.paged_bytes


class NeededExperts:
    """The experts that requests have lately had to wait for. Its methods return the events for the custody machine."""

    def __init__(self) -> None:
        self._until_s = ExpertMap[float]()

    @property
    def experts(self) -> ExpertSet:
        """The experts."""
        return self._until_s.experts

    def add(self, experts: ExpertSet, now_s: float) -> list[Need]:
        """Record that a request cannot reach any holder of these experts."""
        before = self.experts
        self._until_s.put(experts, math.ceil(now_s) + _NEED_S)  # Whole seconds keep the groups few.
        return self._news(before)

    def expire(self, now_s: float) -> list[Need]:
        """Forget the experts that no request has waited for in `_NEED_S`."""
        before = self.experts
        for until_s, experts in self._until_s.groups():
            if until_s <= now_s:
                self._until_s.remove(experts)
        return self._news(before)

    def _news(self, before: ExpertSet) -> list[Need]:
        # Requests wait for these experts, so custody must hear of them before any plan:
        # test_requests_get_the_experts_of_a_crashed_machine_first.
        return [Need(self.experts)] if self.experts != before else []


class LoadingProgress:
    """How far a node is with loading its plan.

    Attributes:
        left_bytes: The planned experts that are not resident yet, while any are being loaded.
        done_bytes: The planned experts that have become resident since the node started, as of the same sample.
        bytes_per_s: The recent rate at which they become resident.
    """

    def __init__(self) -> None:
        self.left_bytes = 0
        self.done_bytes = 0
        self.bytes_per_s = 0.0

    def sample(self, left_bytes: int, loaded_bytes: int = 0) -> None:
        """Update the amounts and the rate. Call it once per second, with the bytes loaded since the last call."""
        self.done_bytes += loaded_bytes
        rate = self.left_bytes - left_bytes
        self.left_bytes = left_bytes
        if not left_bytes:
            self.bytes_per_s = 0.0
        elif rate >= 0:
            self.bytes_per_s = 0.8 * (self.bytes_per_s or rate) + 0.2 * rate


class CustodyInputs:
    """The part of a node's custody driver that needs no I/O. The life-cycle simulator runs it too.

    Attributes:
        machine: The state machine that makes the decisions.
        budget: The bytes of experts that this node may hold.
        needs: The experts that requests have lately had to wait for.
        loading: How far this node is with loading its plan.
        wanted: The experts that placement wants resident here.
    """

    def __init__(self, machine: CustodyMachine, feed: Callable[[CustodyEvent], None], *, maps: bool) -> None:
        """``feed`` queues an event for the new machine. ``maps`` is whether experts can be paged."""
        memory = machine.context.memory
        if maps:
            memory.overdraft_bytes = int(OVERDRAFT_SHARE * memory.capacity_bytes)
        self.machine = machine
        self.budget = ExpertBudget(memory.capacity_bytes, machine.context.sizes)
        self.needs = NeededExperts()
        self.loading = LoadingProgress()
        self.wanted = NO_EXPERTS
        self._feed = feed
        self._lacking = NO_EXPERTS

    @property
    def has_needs(self) -> bool:
        """Whether a request has lately had to wait for an expert."""
        return bool(self.needs.experts)

    def take_plans(self, held: Mapping[NodeId, ExpertSet], first: ExpertSet = NO_EXPERTS) -> None:
        """Make space for this node's part of the plans, and have the machine follow them. See `Want` for ``first``."""
        self.wanted = held.get(self.machine.context.me, NO_EXPERTS)
        self._feed_all([*self.budget.plan(self.wanted), Planned(held), Want(self.wanted, first)])

    def take_needs(self, experts: ExpertSet, now_s: float) -> None:
        """Have the machine load experts next, because a request cannot reach any holder of them."""
        self._feed_all(self.needs.add(experts, now_s))

    def keep_current(self, now_s: float) -> None:
        """Expire the needs, and update the progress. Call it once per second."""
        self._feed_all(self.needs.expire(now_s))
        loaded_bytes = self.budget.size_of(self._lacking & self.machine.resident)
        self._lacking = self.wanted - self.machine.resident
        self.loading.sample(self.budget.size_of(self._lacking) if self.machine.is_loading else 0, loaded_bytes)

    def _feed_all(self, events: Iterable[CustodyEvent]) -> None:
        for event in events:
            self._feed(event)
