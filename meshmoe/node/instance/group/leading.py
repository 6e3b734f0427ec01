"""Chooses the group that this node should lead, forms it, and ends it."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np
import trio

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.ids import NodeId
from meshmoe.engine.backends.native.group import Leader
from meshmoe.engine.backends.native.group_trial import Trial
from meshmoe.engine.engine import Engine
from meshmoe.native.exchange import Exchange
from meshmoe.node.cluster.peers import RATE_UNKNOWN_BYTES_PER_S, Peers
from meshmoe.node.instance.group.following import Following
from meshmoe.node.instance.group.timing import FAILED_S, SLOWER_S, LinkTimer
from meshmoe.node.instance.placement_driver import PlacementDriver
from meshmoe.placement.groups import SPEEDUP_MIN, groups_of, pipeline_s, saving, speedups
from meshmoe.placement.mesh import Mask, MeshCosts, are_weights_moving
from meshmoe.placement.plan import REPAID_S
from meshmoe.placement.token_time import layer_times
from meshmoe.remote.group_links import BlockedError, GroupLinks

logger = logging.getLogger(__name__)

STILL_S_MAX = 3.0
"""Weights count as moving for as long after an expert's arrival as a layer's transfer takes, but at most this long."""

MOVING_GAIN = 2.0
"""While weights move, a group is only formed again if it then saves this many times as much, or has all layers."""

RETRY_MOVES = 50
"""Trying a group again moves its members' experts. The pause before that is this many times as long as the move."""


class Leading:
    """This node as a leader. Use it only on the trio thread.

    Attributes:
        leader: The group that it leads, if any.
        predicted: The predicted speedup of a group with each peer that has a link.
        failures: How many of its groups have ended because an exchange failed.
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
        self.predicted: dict[NodeId, float] = {}
        self.failures = 0
        self._peers = peers
        self._node = peers.node
        self._engine = engine
        self._placement = placement
        self._connector = connector
        self._timer = timer
        self._following = following
        self._wake = wake
        self._ended_waited_s = 0.0
        self._holders_version = -1
        self._moving_until_s = -math.inf
        self._replaced: Leader | None = None
        """The group that this node has ended for another, which must then prove faster if it has more members."""

    @property
    def waited_s(self) -> float:
        """The total time that this node has spent in exchanges as a leader."""
        return self._ended_waited_s + (self.leader.exchange.table.waited_ns / 1e9 if self.leader else 0.0)

    def check_members(self) -> None:
        """End this node's group if a member has failed or gone, or if the group has measured slower."""
        self._watch_weights()
        leader = self.leader
        if leader is None:
            return
        self._timer.shape(leader.exchange, leader.members)
        if (failure := leader.exchange.failure) is not None:
            self.failures += 1
            problem = f"{leader.members[failure[0]]} {failure[1]}"
            self._timer.withdraw(
                leader.members[failure[0] or 1], problem, FAILED_S
            )  # A fault of its own needs a pause too.
            self.dissolve(problem)
        elif gone := self._timer.unavailable(leader.members):
            self.dissolve(f"{gone[0]} is not available")
        elif self._is_forced(leader.members):
            return
        elif leader.trial is not None and leader.trial.speed is not None and self._replaced is not None:
            added = [member for member in leader.members if member not in self._replaced.members]
            problem = f"the group measured {leader.trial.speed:.2f}× its speed without {', '.join(added)}"
            self._end_as_slow(added, problem)
        elif leader.is_too_slow:
            # The slowest member may be the only cause, so the others get another chance.
            slowest = min(leader.members[1:], key=lambda member: leader.shares[leader.members.index(member)])
            self._end_as_slow([slowest], f"the group measured {leader.speedup:.2f}× the speed of one node")

    def _end_as_slow(self, causes: Sequence[NodeId], problem: str) -> None:
        """End this node's group, and form none with the members that slowed it down for a good while."""
        for member in causes:
            rate = self._peers.rate_bytes_per_s(member) or RATE_UNKNOWN_BYTES_PER_S
            wait_s = min(REPAID_S, RETRY_MOVES * self._engine.pool.used_bytes / rate)
            self._timer.withdraw(member, problem, max(SLOWER_S, wait_s))
        self.dissolve(problem)

    def _is_forced(self, members: Sequence[NodeId]) -> bool:
        """Return whether all members of this node's group run with ``--groups always``."""
        others = (self._peers.view.nodes[member].group for member in members[1:])
        return self._timer.always and all(group and (group.always or group.has_free_links) for group in others)

    def _watch_weights(self) -> None:
        """Discard the group's measured speed if any node has been loading weights, which slows down the others too."""
        view = self._peers.view
        has_moved = view.holders_version != self._holders_version
        if has_moved:
            self._holders_version = view.holders_version
            layer_bytes = int(self._placement.model.expert_bytes.sum(axis=1).max())
            self._moving_until_s = trio.current_time() + min(STILL_S_MAX, layer_bytes / RATE_UNKNOWN_BYTES_PER_S)
        is_starting = any(node.info is None or node.info.state == "starting" for node in view.nodes.values())
        if self.leader is not None and (has_moved or is_starting):
            self.leader.forget_speedup()

    def dissolve(self, reason: str) -> None:
        """End the group that this node leads, if any, and log a reason that is not empty."""
        leader = self.leader
        self.leader = None
        self._replaced = None
        if leader is not None:
            if reason:
                logger.info("the group of %s has ended: %s", ", ".join(leader.members), reason)
            self._ended_waited_s += leader.exchange.table.waited_ns / 1e9
            self._engine.lead(None)

    async def decide(self) -> bool:
        """Form the group that this node should lead, if any. Returns False if that has to be tried again soon."""
        own = self._peers.view.nodes[self._node].group
        if own is None or not own.links or not self._placement.serves:
            self.predicted = {}
            self.dissolve("its links are gone")
            return True
        mesh, held = await self._placement.present({self._node, *self._timer.candidates()})
        current = self.leader.members if self.leader else self._following.members
        leaders = {*self._engine.backend.peer_groups, *current[:1]}
        is_loading = are_weights_moving(self._peers.view.nodes)
        is_settling = not is_loading and trio.current_time() < self._moving_until_s
        wanted = await trio.to_thread.run_sync(self._choose, mesh, held, leaders, is_loading or is_settling)
        if self.leader is not None and wanted != (self.leader.members, self.leader.layers):
            replaced = self.leader
            self.dissolve("another arrangement is faster")
            self._replaced = replaced
            return False
        if wanted is None or self.leader or self._following.members:
            return not (self.leader and is_settling)  # it may grow, and no further change will say when
        members, layers = wanted
        try:
            exchange = await self._connector.invite(members)
        except BlockedError as error:
            self._timer.withdraw(error.peer, error, SLOWER_S)
        except MeshmoeError as error:
            logger.debug("no group: %s", error)
        else:
            self._lead(mesh, exchange, members, layers)
        return self.leader is not None

    def _lead(self, mesh: MeshCosts, exchange: Exchange, members: Sequence[NodeId], layers: range) -> None:
        assert mesh.wires is not None
        some = [mesh.nodes.index(member) for member in members]
        grid = np.ix_(some, some)
        layer_s = mesh.trunk_s + mesh.model.top_k * mesh.expert_s
        link = float(mesh.wires.exchange_s[grid].max()), float(mesh.wires.byte_s[grid].max())
        speeds = (mesh.model.layer_bytes * (1 + mesh.wires.row_share * mesh.wires.prompt_rows) / layer_s)[some].tolist()
        wake = partial(self._engine.compute.hub.post, self._wake)
        self._timer.shape(exchange, members)
        self.leader = Leader(exchange, members, layers, speeds, link, wake)
        self.leader.speedup_min = min(1.0, float(layer_s[some[0]]) / pipeline_s(mesh, some))
        replaced = self._replaced
        if replaced is not None and replaced.layers == layers and set(replaced.members) < set(members):
            self.leader.trial = Trial(replaced.step_times)
        self._engine.lead(self.leader)
        logger.info("%s compute layers %d-%d as a group", ", ".join(members), layers.start, layers.stop - 1)

    def _choose(
        self, mesh: MeshCosts, held: Mask, leaders: set[str], is_moving: bool
    ) -> tuple[tuple[NodeId, ...], range] | None:
        """Return the members and layers of the group that this node should lead. Runs in a thread."""
        place = {name: at for at, name in enumerate(mesh.nodes)}
        me = place[self._node]
        plain_s = layer_times(mesh, held).mean(axis=2)
        leader = self.leader
        if mesh.wires is None:
            self.predicted = {}
            return None
        self.predicted = {
            name: float(speedups(mesh, held, plain_s, [me, at]).max())
            for name, at in place.items()
            if at != me and math.isfinite(mesh.wires.exchange_s[me, at])
        }
        groups = groups_of(mesh, held, plain_s, [at for name, at in place.items() if name in leaders])
        best = next((group for group in groups if me in group.members), None)
        if leader is not None and place.keys() >= set(leader.members) and (best is None or best.members[0] == me):
            moe = [at for at in self._engine.backend.sizes.moe[leader.layers.start : leader.layers.stop] if at >= 0]
            now = saving(speedups(mesh, held, plain_s, [place[name] for name in leader.members])[moe])
            then = 0.0 if best is None else saving(speedups(mesh, held, plain_s, best.members)[best.layers])
            # More layers are always taken, as when the last experts have arrived. Fewer must be clearly better.
            grows = best is not None and set(self._model_layers(best.layers)) > set(leader.layers)
            grows |= self._timer.always and best is not None and len(best.members) > len(leader.members)
            gain_min = 1 if grows else SPEEDUP_MIN
            is_completed = grows and best is not None and len(best.layers) == held.shape[1]
            if now > 0 and then < (MOVING_GAIN if is_moving and not is_completed else gain_min) * now:
                return leader.members, leader.layers
        if best is None or best.members[0] != me or not (layers := self._model_layers(best.layers)):
            return None
        return tuple(mesh.nodes[at] for at in best.members), layers

    def _model_layers(self, moe_layers: range) -> range:
        """Add the dense layers to a range of MoE layers, and start it where no state comes from earlier layers."""
        moe = list(self._engine.backend.sizes.moe)
        native = self._engine.model.native
        assert native is not None
        begin = moe.index(moe_layers.start) if moe_layers.start else 0
        end = moe.index(moe_layers.stop) if moe_layers.stop in moe else len(moe)
        return range(next((at for at in range(begin, end) if at not in native.tied), end), end)
