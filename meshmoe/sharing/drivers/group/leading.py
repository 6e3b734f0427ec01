"""Forms the group that this node leads, and ends it, as `meshmoe.mesh.placement.group_machine` decides."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np
from msgspec.structs import replace

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.ids import NodeId
from meshmoe.engine.backends.native.group import Leader
from meshmoe.engine.engine import Engine
from meshmoe.mesh.gossip.values import Grouping
from meshmoe.mesh.placement.cost.inputs import MeshCosts
from meshmoe.mesh.placement.group_machine import (
    HELD_UP_S,
    Bypass,
    Dissolve,
    ForgetSpeed,
    GroupEffect,
    GroupMachine,
    Lead,
    Observed,
    Placed,
    Withdraw,
)
from meshmoe.mesh.speed_classes import LASTING_S
from meshmoe.native.exchange import Exchange
from meshmoe.network.peers import Peers
from meshmoe.sharing.drivers.group.following import Following
from meshmoe.sharing.drivers.group.timing import LinkTimer
from meshmoe.sharing.drivers.pass_budget import PassBudget
from meshmoe.sharing.drivers.placement import PlacementDriver
from meshmoe.sharing.remote.group_links import BlockedError, GroupLinks

logger = logging.getLogger(__name__)


class Leading:
    """This node as a leader. Use it only on the trio thread.

    Attributes:
        leader: The group that it leads, if any.
        machine: The state machine that makes the decisions.
        failures: How many of its groups have ended because an exchange failed.
        budget: Counts the CPU time of its decisions.
    """

    def __init__(
        self,
        peers: Peers,
        engine: Engine,
        placement: PlacementDriver,
        connector: GroupLinks,
        timer: LinkTimer,
        following: Following,
        wake: Callable[[], None],
    ) -> None:
        """``wake`` is called when the group needs `check_members`."""
        self.leader: Leader | None = None
        tied = engine.model.native.tied if engine.model.native else ()
        self.machine = GroupMachine(peers.node, engine.backend.sizes.moe, tied)
        self.failures = 0
        self.budget = PassBudget(engine.is_computing)
        self._peers = peers
        self._node = peers.node
        self._engine = engine
        self._placement = placement
        self._connector = connector
        self._timer = timer
        self._following = following
        self._wake = wake
        self._ended_waited_s = 0.0

    @property
    def waited_s(self) -> float:
        """The total time that this node has spent in exchanges as a leader."""
        return self._ended_waited_s + (self.leader.exchange.table.waited_ns / 1e9 if self.leader else 0.0)

    def check_members(self) -> None:
        """End this node's group if a member has failed or gone, and have it bypassed while it is held up."""
        if (leader := self.leader) is not None:
            self._timer.shape(leader.exchange, leader.members)
            self.failures += leader.exchange.failure is not None
            self._carry_out(self.machine.handle(self._observed(leader)))

    def _observed(self, leader: Leader) -> Observed:
        members = leader.members
        failure = leader.exchange.failure
        views = map(self._peers.view.nodes.get, members)
        return Observed(
            now_s=self._placement.observer.clock(),
            moving=self._placement.is_moving,
            failure=None if failure is None else (members[failure[0]], f"{members[failure[0]]} {failure[1]}"),
            gone=self._timer.unavailable(members),
            is_forced=self._is_forced(members),
            speedup=leader.speedup,
            slowest=min(members[1:], key=lambda member: leader.shares[members.index(member)]),
            is_busy=any(view and view.load and view.load.cpu_taken_percent for view in views),
        )

    def _is_forced(self, members: Sequence[NodeId]) -> bool:
        """Return whether all members of this node's group run with ``--groups always``."""
        views = (self._peers.view.nodes.get(member) for member in members[1:])
        others = (view and view.group for view in views)
        return self._timer.always and all(group and group.always for group in others)

    def _carry_out(self, effects: Sequence[GroupEffect]) -> None:
        for effect in effects:
            match effect:
                case Withdraw():
                    self._timer.withdraw(effect.peer, effect.problem, effect.least_s)
                case Dissolve():
                    self._stop_leading(effect.reason)
                case ForgetSpeed() if self.leader is not None:
                    self.leader.forget_speedup()
                case Bypass() if self.leader is not None:
                    self.leader.bypass(HELD_UP_S)

    def dissolve(self, reason: str) -> None:
        """End the group that this node leads, if any, and log a reason that is not empty."""
        self.machine.handle(Dissolve(reason))
        self._stop_leading(reason)

    def _stop_leading(self, reason: str) -> None:
        leader = self.leader
        self.leader = None
        if leader is not None:
            if reason:
                logger.info("the group of %s has ended: %s", ", ".join(leader.members), reason)
            self._ended_waited_s += leader.exchange.table.waited_ns / 1e9
            self._engine.lead(None)

    async def take_turn(self, publish: Callable[[Grouping], None]) -> bool:
        """Publish this node's links and group, and `decide` if there is news. Returns False as `decide` does."""
        observer = self._placement.observer
        publish(self._grouping())
        if observer.postpones_group(computes=self._placement.computes, is_resting=self.budget.is_resting):
            return False
        refreshes = self._engine.is_decoding() and self.budget.allows_routine()
        if not observer.take_group_news((self._following.exchange, self._usable()), decodes=refreshes):
            return True
        is_decided = await self.decide()
        if not is_decided:
            observer.retry_group()
        publish(self._grouping())
        return is_decided

    def _usable(self) -> list[NodeId]:
        """Return the peers that this node may invite now."""
        return [peer for peer in self._timer.candidates() if not self._timer.is_withdrawn(peer)]

    def _grouping(self) -> Grouping:
        blocks = self._engine.backend.blocks
        own = Grouping(self._timer.offers(), blocks.capacity * blocks.block_bytes, always=self._timer.always)
        if (leader := self.leader) is not None:
            own = replace(own, members=leader.members, begin=leader.layers.start, end=leader.layers.stop)
        return own

    async def decide(self) -> bool:
        """Form the group that this node should lead, if any. Returns False if that has to be tried again soon."""
        own = self._peers.view.nodes[self._node].group
        if own is None or not own.links or not self._placement.serves:
            self.machine.predicted = {}
            self.dissolve("its links are gone")
            return True
        mesh, held = await self._placement.present({self._node, *self._usable()}, budget=self.budget)
        current = self.leader.members if self.leader else self._following.members
        leaders = {*self._engine.backend.peer_groups, *current[:1]}
        placed = Placed(mesh, held, leaders, bool(self._following.members), self._placement.is_moving)
        effects = await self.budget.run(self.machine.handle, placed)
        self._carry_out(effects)
        for effect in effects:
            if isinstance(effect, Lead) and not self._following.members:
                await self._invite(mesh, effect)
                return self.leader is not None
        return not effects

    async def _invite(self, mesh: MeshCosts, group: Lead) -> None:
        try:
            exchange = await self._connector.invite(group.members)
        except BlockedError as error:
            self._timer.withdraw(error.peer, error, LASTING_S)
        except MeshmoeError as error:
            logger.debug("no group: %s", error)
        else:
            self._lead(mesh, exchange, group)

    def _lead(self, mesh: MeshCosts, exchange: Exchange, group: Lead) -> None:
        assert mesh.wires is not None
        members = group.members
        layers = group.layers
        some = [mesh.nodes.index(member) for member in members]
        grid = np.ix_(some, some)
        link = float(mesh.wires.exchange_s[grid].max()), float(mesh.wires.byte_s[grid].max())
        speeds = (mesh.model.layer_bytes / (mesh.trunk_s + mesh.model.mean_reads * mesh.expert_s))[some].tolist()
        wake = partial(self._engine.compute.job_loop.post, self._wake)
        self._timer.shape(exchange, members)
        self.leader = Leader(exchange, members, layers, speeds, link, wake)
        self.leader.speedup_min = group.speedup_min
        self.machine.handle(group)
        self._engine.lead(self.leader)
        logger.info("%s compute layers %d-%d as a group", ", ".join(members), layers.start, layers.stop - 1)
