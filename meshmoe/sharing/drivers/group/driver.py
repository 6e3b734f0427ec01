"""Forms and dissolves this node's group (tensor parallelism).

A node times exchanges with its nearest peers and publishes the results. `meshmoe.mesh.placement.group_machine` decides
from those which group it leads, and it follows a leader that invites it.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

import trio

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import LayerRange
from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.engine import Engine
from meshmoe.mesh.placement.observer import GROUP_REFRESH_S
from meshmoe.mesh.speed_classes import LASTING_S
from meshmoe.native.exchange import Exchange, cipher
from meshmoe.network.network import Network
from meshmoe.sharing.drivers.group import timing
from meshmoe.sharing.drivers.group.following import Following
from meshmoe.sharing.drivers.group.leading import Leading
from meshmoe.sharing.drivers.group.status import groups_status
from meshmoe.sharing.drivers.group.timing import LinkTimer
from meshmoe.sharing.drivers.placement import PlacementDriver
from meshmoe.sharing.remote.group_links import NOT_YET, BlockedError, GroupLinks
from meshmoe.state.settings import NodeSettings
from meshmoe.status.groups import GroupsStatus
from meshmoe.transport.group_messages import GroupInvite

_INTERVAL_S_MIN = 0.5
"""The shortest interval between two decisions."""


def obstacle(settings: NodeSettings, engine: Engine) -> str:
    """Return why a node can be in no group, or an empty string if it can."""
    if settings.groups == "off":
        return "this node runs with --groups off"
    if not settings.spans:
        return "this node runs with --no-spans"
    if settings.spot_check:
        return "this node runs with --spot-check"
    if not isinstance(engine.backend, NativeBackend) or not engine.model.divisible:
        return "this model runs on the transformers backend"
    if engine.backend.gpu is not None:
        return "this node computes on a GPU"
    try:
        cipher()
    except (ImportError, AttributeError):
        return "PyNaCl cannot be loaded: install meshmoe again"
    return ""


class GroupDriver:
    """Decides on this node's group, and tells its backend about the groups of others. Use it only on the trio thread.

    Attributes:
        obstacle: Why this node can be in no group; empty if it can.
    """

    def __init__(self, settings: NodeSettings, network: Network, engine: Engine, placement: PlacementDriver) -> None:
        self.obstacle = obstacle(settings, engine)
        self._network = network
        self._engine = engine
        self._placement = placement
        self._peers = network.peers
        self._node = network.peers.node
        self._woken = trio.Event()
        self._connector = GroupLinks(self._node, network.messenger, network.calls, self._refusal, self._joined)
        self._timer = LinkTimer(settings, network, placement)
        if not self.obstacle:
            placement.is_timing = self._timer.is_timing
        self._following = Following(network, engine, self._timer)
        self._leading = Leading(
            self._peers, engine, placement, self._connector, self._timer, self._following, self._wake
        )

    async def run(self) -> None:
        """Work until cancelled."""
        rng = Random(self._node)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._connector.run)
            nursery.start_soon(self._follow_view)
            try:
                while True:
                    self._woken = trio.Event()
                    is_decided = True
                    if not self.obstacle:
                        self._following.check_members()
                        self._leading.check_members()
                        if await self._timer.probe(self._connector, self._members()):
                            self._woken.set()
                        is_decided = await self._leading.take_turn(self._network.gossip.publish)
                    with trio.move_on_after(self._sleep_s() if is_decided else 0):
                        await self._woken.wait()
                    await trio.sleep(_INTERVAL_S_MIN * rng.uniform(1, 1.5))  # two busy nodes must not collide again
            finally:
                self._leading.dissolve("")

    def _sleep_s(self) -> float:
        """Return the time until a withdrawn link may be used again, or until the next decision is due anyhow."""
        # A group may change once weights have stopped moving, and no news marks that moment.
        longest_s = _INTERVAL_S_MIN if self._leading.leader and self._placement.is_moving else GROUP_REFRESH_S
        return min(longest_s, self._timer.next_return_s())

    async def _follow_view(self) -> None:
        """Keep the backend's list of the peers' groups current, for the routes of this node's requests."""
        while True:
            self._engine.backend.peer_groups = {
                name: tuple(LayerRange(NodeId(one), group.begin, group.end) for one in group.members[1:])
                for name, view in self._peers.serving().items()
                if (group := view.group) is not None and group.members
            }
            self._woken.set()
            await self._peers.wait_changed()
            await trio.sleep(_INTERVAL_S_MIN / 10)

    def _wake(self) -> None:
        self._woken.set()

    def _members(self) -> Sequence[str]:
        """Return the group that this node leads or follows in."""
        leader = self._leading.leader
        return leader.members if leader else self._following.members

    def _refusal(self, leader: NodeId, invite: GroupInvite) -> str:
        if self.obstacle or leader not in self._timer.candidates():
            return NOT_YET
        return "is in another group" if self._members() and not invite.probe else ""

    async def _joined(self, invite: GroupInvite, found: Exchange | BlockedError) -> None:
        """Take over the connections of an invitation that this node has accepted."""
        if isinstance(found, BlockedError):
            self._timer.withdraw(found.peer, found, timing.PROBE_S if invite.probe else LASTING_S)
        elif invite.probe:
            await self._timer.time(NodeId(invite.members[0]), found)
        elif self._members():  # It has begun to lead meanwhile.
            found.close()
            return
        else:
            await self._following.follow(invite.members, found)
        self._wake()

    def status(self) -> GroupsStatus:
        """Return the mesh's groups, this node's waits, and why it is in no group with each other peer."""
        return groups_status(self._peers, self._timer, self._leading, self._following, self.obstacle)
