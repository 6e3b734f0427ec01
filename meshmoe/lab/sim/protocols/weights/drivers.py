"""Runs a node's own drivers of groups and routes in virtual time, on stand-ins for its engine, links and threads.

The drivers wait only for worker threads and invitations, which take no time here, so no event loop is needed.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, Protocol

from meshmoe.core.ids import NodeId
from meshmoe.engine.backends.native.group import Leader
from meshmoe.engine.routing.table import RouteTable
from meshmoe.lab.sim.protocols.process import Process
from meshmoe.mesh.gossip.machine import Gossip
from meshmoe.mesh.gossip.values import ExchangeLink, Value
from meshmoe.mesh.membership.machine import Membership
from meshmoe.mesh.placement.cost.groups import PEER_S
from meshmoe.mesh.placement.cost.inputs import Link, Mask, MeshCosts, ModelBytes, OwnUse
from meshmoe.mesh.placement.group_machine import Withdrawal
from meshmoe.mesh.placement.observer import MeshObserver
from meshmoe.native.exchange import GroupTable
from meshmoe.network.peers import Changes, Peers
from meshmoe.sharing.drivers.group.leading import Leading
from meshmoe.sharing.drivers.pass_budget import PassBudget
from meshmoe.sharing.drivers.routes import PipelineRoutes
from meshmoe.sharing.remote.group_links import BusyError

_STEPS_PER_S = 32


class _Host(Protocol):
    """The simulated node that the drivers run on."""

    name: NodeId
    process: Process
    membership: Membership
    gossip: Gossip
    observer: MeshObserver
    use: OwnUse

    @property
    def decodes(self) -> bool:
        """Whether it takes part in decode steps now."""

    def publish(self, *values: Value) -> None:
        """Publish values about it."""


class Drivers:
    """One node's `Leading` and `PipelineRoutes`.

    Attributes:
        host: The node.
        routes: Chooses the routes of the node's requests.
    """

    def __init__(
        self,
        host: _Host,
        model: ModelBytes,
        link: Link,
        running: Callable[[], Mapping[NodeId, Drivers]],
        counts: Counter[str],
        note: Callable[[str], None],
    ) -> None:
        """``running`` returns all nodes' drivers. Groups are counted in ``counts``, and logged with ``note``."""
        self.host = host
        self._counts = counts
        self._note = note
        peers = Peers(host.name, host.gossip.view, Changes(), host.membership)
        engine: Any = _Engine(host, model, self._began_to_lead)
        placement: Any = _Placement(host, peers)
        links: Any = _Links(host, link, running, self._withdrew)
        self._leading = Leading(peers, engine, placement, links, links, links, lambda: None)
        self._leading.budget = _Unlimited(engine.is_computing)
        self.routes = PipelineRoutes(placement, engine)
        self.routes.budget = self._leading.budget

    @property
    def leader(self) -> Leader | None:
        """The group that this node leads, if any."""
        return self._leading.leader

    @property
    def members(self) -> tuple[NodeId, ...]:
        """That group's nodes."""
        return () if self.leader is None else self.leader.members

    def decode(self, speedup: float, slow: Collection[NodeId]) -> None:
        """Let this node's group measure a second of decode steps that are so many times as fast as one node's.

        The ``slow`` members report that they did almost no work in that second, which is how a leader identifies them.
        """
        if (leader := self.leader) is not None:
            for member in slow:
                report = leader.exchange.table.members[leader.members.index(member)]
                report.work += 1
                report.work_ns += 10**9
            for _ in range(_STEPS_PER_S):
                leader.measure(1 / _STEPS_PER_S, speedup / _STEPS_PER_S, decode=True)

    def step(self) -> None:
        """Judge this node's group, choose another if there is cause, and publish both."""
        self._leading.check_members()
        _finish(self._leading.take_turn(self.host.publish))

    def update_routes(self) -> None:
        """Choose the routes again if there is cause."""
        before = self.routes.router.routes.decode
        _finish(self.routes.update())
        self._counts["routes"] += int(self.routes.router.routes.decode != before)

    def _began_to_lead(self, leader: Leader | None) -> None:
        if leader is None:
            self._note(f"{self.host.name} ends its group")
        else:
            self._counts["groups"] += 1
            self._note(f"{', '.join(leader.members)} form a group for layers {leader.layers}")

    def _withdrew(self, peer: NodeId, problem: str) -> None:
        self._counts["slow groups"] += int("measured" in problem)
        self._note(f"{self.host.name} withdraws its link to {peer}: {problem}")


def _finish(coroutine: Coroutine[Any, Any, object]) -> None:
    with suppress(StopIteration):
        coroutine.send(None)
        raise AssertionError(f"{coroutine} waits for an event loop")


class _Unlimited(PassBudget):
    """Runs passes at once. They take no virtual time."""

    @property
    def is_resting(self) -> bool:
        return False

    def allows_routine(self) -> bool:
        return True

    async def run[T](self, function: Callable[..., T], *arguments: object) -> T:
        return function(*arguments)


class _Engine:
    """Stands in for the engine and its backend. It has a large KV cache, and times no steps."""

    def __init__(self, host: _Host, model: ModelBytes, lead: Callable[[Leader | None], None]) -> None:
        self._host = host
        self.lead = lead
        self.backend = self
        self.model = SimpleNamespace(native=SimpleNamespace(tied=model.loop[1:]))
        self.compute = SimpleNamespace(job_loop=SimpleNamespace(post=lambda _: None))
        self.sizes = SimpleNamespace(moe=range(len(model.expert_bytes)))
        self.blocks = SimpleNamespace(capacity=1, block_bytes=1 << 30)
        self.tokens_max = 0
        self.tokens_max_before = 0
        self.routes = RouteTable()
        self.times = dict[object, object]()

    @property
    def peer_groups(self) -> set[str]:
        return {group.members[0] for group in self._host.observer.groups()} - {self._host.name}

    def is_decoding(self) -> bool:
        return self._host.decodes

    is_computing = is_decoding


class _Placement:
    """Stands in for the placement driver, whose planner `PlannerPart` runs."""

    def __init__(self, host: _Host, peers: Peers) -> None:
        self._host = host
        self.observer = host.observer
        self.peers = peers
        self.serves = True
        self.has_requests = True  # Only such nodes have routes here, and their pauses are short.
        self.computes = True

    @property
    def is_moving(self) -> bool:
        return self.observer.is_moving

    def mesh_state(self) -> None:
        """No pass is postponed, so there is nothing to compare."""

    async def present(self, nodes: Collection[NodeId], *, budget: PassBudget) -> tuple[MeshCosts, Mask]:
        return await budget.run(self.observer.prepare_costs(self._host.use, nodes))


class _Exchange:
    """Stands in for a group's connections, which fail when a follower's process ends."""

    def __init__(self, followers: Sequence[Process]) -> None:
        self._followers = followers
        self.table = GroupTable()

    @property
    def failure(self) -> tuple[int, str] | None:
        return next(((rank, "has failed") for rank, one in enumerate(self._followers, 1) if not one.alive), None)


class _Links:
    """Stands in for a node's link timer, its connector and its part as a follower. Links are timed at once."""

    always = False

    def __init__(
        self,
        host: _Host,
        link: Link,
        running: Callable[[], Mapping[NodeId, Drivers]],
        withdrew: Callable[[NodeId, str], None],
    ) -> None:
        self._host = host
        self._link = link
        self._running = running
        self._withdrew = withdrew
        self._views = host.gossip.view
        self._withdrawals = defaultdict[tuple[NodeId, int], Withdrawal](Withdrawal)

    def candidates(self) -> list[NodeId]:
        return [name for name in self._host.observer.trusted_peers() if self._views.nodes[name].group]

    def unavailable(self, members: Sequence[str]) -> list[str]:
        return [member for member in members[1:] if member not in self.candidates()]

    def shape(self, exchange: _Exchange, members: Sequence[str]) -> None:
        """No link is emulated."""

    def withdraw(self, peer: NodeId, problem: str, least_s: float) -> None:
        if (view := self._views.nodes.get(peer)) is not None:
            self._withdrawals[peer, view.generation].withdraw(least_s, self._host.process.now_s)
        self._withdrew(peer, problem)

    def is_withdrawn(self, peer: NodeId) -> bool:
        return self._host.process.now_s < self._withdrawals[peer, self._views.nodes[peer].generation].problem_until_s

    def offers(self) -> tuple[ExchangeLink, ...]:
        views = self._views.nodes
        own = views[self._host.name].info
        rtt_s, bytes_per_s = self._link
        offers = []
        for name, view in views.items():
            link = self._withdrawals[name, view.generation]
            if name != self._host.name and link.may_offer((own, view.info), self._host.process.now_s):
                offers.append(ExchangeLink(name, round(1e9 * (rtt_s / 2 + PEER_S)), round(1e12 / bytes_per_s)))
        return tuple(offers)

    async def invite(self, members: Sequence[NodeId]) -> _Exchange:
        running = self._running()
        busy = {name for one in running.values() for name in one.members}
        if refusing := [name for name in members[1:] if name in busy or name not in running]:
            raise BusyError(f"{refusing[0]} is in another group, or has gone")
        return _Exchange([running[name].host.process for name in members[1:]])

    @property
    def members(self) -> tuple[NodeId, ...]:
        return next((one.members for one in self._running().values() if self._host.name in one.members[1:]), ())

    exchange = members
