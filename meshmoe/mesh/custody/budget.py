"""What a node tells its custody machine and its peers: plans, capacity, urgent needs and progress. It does no I/O."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.mesh.custody.events import CustodyEvent, Need, Planned, SetCapacity, Want
from meshmoe.mesh.custody.machine import CustodyMachine
from meshmoe.mesh.custody.records import Memory

_NEED_S = 30.0
"""How long an expert that a request had to wait for is kept without a plan. By then its holder is back or dead."""

OVERDRAFT_SHARE = 0.03
"""The share of its capacity by which a node that maps its experts may exceed it while it exchanges them with peers."""


class ExpertBudget:
    """The bytes of experts that a node may hold. Those beyond its memory are mapped, and paged from its disk.

    Attributes:
        memory_bytes: The memory for experts.
    """

    def __init__(self, memory_bytes: int, expert_bytes: Mapping[ExpertId, int]) -> None:
        self.memory_bytes = memory_bytes
        self._expert_bytes = expert_bytes
        self._planned_bytes = memory_bytes
        self._admitted_bytes = 0

    @property
    def pool_bytes(self) -> int:
        """The capacity that the pool needs. It includes paged experts, and those begun before a plan shrank."""
        return max(self._planned_bytes, self._admitted_bytes)

    def size_of(self, experts: Iterable[ExpertId]) -> int:
        """Return the bytes that some experts take."""
        return sum(self._expert_bytes[expert] for expert in experts)

    def plan(self, wanted: Iterable[ExpertId]) -> list[SetCapacity]:
        """Make space for the experts of a plan. Returns the events for the custody machine."""
        wanted_bytes = self.size_of(wanted)
        before_bytes = self._planned_bytes
        self._planned_bytes = self.memory_bytes
        if wanted_bytes > self.memory_bytes:
            self._planned_bytes = wanted_bytes + max(self._expert_bytes.values())
        return [] if self._planned_bytes == before_bytes else [SetCapacity(self._planned_bytes)]

    def admit(self, memory: Memory) -> None:
        """Allow for all that the custody machine has reserved."""
        self._admitted_bytes = max(memory.capacity_bytes, memory.taken_bytes) + sum(memory.paged.values())


class NeededExperts:
    """The experts that requests have lately had to wait for. Its methods return the events for the custody machine."""

    def __init__(self) -> None:
        self._until_s: dict[ExpertId, float] = {}

    def __contains__(self, expert: ExpertId) -> bool:
        return expert in self._until_s

    def __len__(self) -> int:
        return len(self._until_s)

    def add(self, experts: Iterable[ExpertId], now_s: float) -> list[Need]:
        """Record that a request cannot reach any holder of these experts."""
        return self._replace(self._until_s | dict.fromkeys(experts, now_s + _NEED_S))

    def expire(self, now_s: float) -> list[Need]:
        """Forget the experts that no request has waited for in `_NEED_S`."""
        return self._replace({expert: until_s for expert, until_s in self._until_s.items() if until_s > now_s})

    def _replace(self, until_s: dict[ExpertId, float]) -> list[Need]:
        has_changed = len(until_s) != len(self._until_s)
        self._until_s = until_s
        # Requests wait for these experts, so custody must hear of them before any plan:
        # test_requests_get_the_experts_of_a_crashed_machine_first.
        return [Need(tuple(until_s))] if has_changed else []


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
        wanted: The experts that placement wants resident here, most wanted first.
    """

    def __init__(self, machine: CustodyMachine, feed: Callable[[CustodyEvent], None], *, maps: bool) -> None:
        """``feed`` queues an event for the new machine. ``maps`` is whether experts can be paged."""
        memory = machine.context.memory
        if maps:
            memory.overdraft_bytes = int(OVERDRAFT_SHARE * memory.capacity_bytes)
        self.machine = machine
        self.budget = ExpertBudget(memory.capacity_bytes, machine.context.expert_bytes)
        self.needs = NeededExperts()
        self.loading = LoadingProgress()
        self.wanted: tuple[ExpertId, ...] = ()
        self._feed = feed
        self._lacking: list[ExpertId] = []

    @property
    def has_needs(self) -> bool:
        """Whether a request has lately had to wait for an expert."""
        return bool(self.needs)

    def take_plans(self, wants: tuple[ExpertId, ...], holders: Mapping[ExpertId, tuple[NodeId, ...]]) -> None:
        """Make space for this node's plan, and have the machine follow it."""
        self.wanted = wants
        self._feed_all([*self.budget.plan(wants), Planned(holders), Want(wants)])

    def take_needs(self, experts: Iterable[ExpertId], now_s: float) -> None:
        """Have the machine load experts next, because a request cannot reach any holder of them."""
        self._feed_all(self.needs.add(experts, now_s))

    def keep_current(self, resident: Container[ExpertId], now_s: float) -> None:
        """Expire the needs, and update the progress. Call it once per second."""
        self._feed_all(self.needs.expire(now_s))
        loaded_bytes = self.budget.size_of(expert for expert in self._lacking if expert in resident)
        self._lacking = [expert for expert in self.wanted if expert not in resident]
        self.loading.sample(self.budget.size_of(self._lacking) if self.machine.is_loading else 0, loaded_bytes)

    def _feed_all(self, events: Iterable[CustodyEvent]) -> None:
        for event in events:
            self._feed(event)
