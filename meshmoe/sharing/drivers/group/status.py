"""Describes the mesh's groups, and explains why this node is in none with a peer."""

from __future__ import annotations

import trio

from meshmoe.core.ids import NodeId
from meshmoe.mesh.placement.settings import SETTINGS
from meshmoe.network.peers import Peers
from meshmoe.sharing.drivers.group.following import Following
from meshmoe.sharing.drivers.group.leading import Leading
from meshmoe.sharing.drivers.group.timing import Link, LinkTimer
from meshmoe.status.groups import GroupsStatus, GroupStatus


def groups_status(
    peers: Peers, timer: LinkTimer, leading: Leading, following: Following, obstacle: str
) -> GroupsStatus:
    """Return the mesh's groups, this node's waits, and why it is in no group with each other peer."""
    leader = leading.leader
    groups = []
    for name, view in sorted(peers.view.nodes.items()):
        if view.group is not None and view.group.members:
            own = leader if name == peers.node else None
            shares = [] if own is None else [round(share / sum(own.shares), 3) for share in own.shares]
            layers = f"{view.group.begin}-{view.group.end - 1}"
            groups.append(GroupStatus(list(view.group.members), layers, shares, own.gain.speedup if own else None))
    members = leader.members if leader else following.members
    others = [] if obstacle else sorted(name for name in peers.serving() if name not in members)
    return GroupsStatus(
        groups=groups,
        waited_s=round(leading.waited_s + following.waited_s, 6),
        failures=leading.failures,
        disabled=obstacle,
        reasons={name: _reason(peers, timer, name, leading.machine.predicted.get(name)) for name in others},
        blocked=[name for name in others if peers.view.nodes[name].group and _is_blocked(timer.link(name))],
    )


def _is_blocked(link: Link) -> bool:
    return link.is_blocked and (link.is_withdrawn or link.times is None)


def _reason(peers: Peers, timer: LinkTimer, peer: NodeId, predicted: float | None) -> str:
    """Explain why this node is not in a group with a peer."""
    theirs = peers.view.nodes[peer].group
    link = timer.link(peer)
    if theirs is None:
        return "it has a GPU, has groups turned off, or is still loading"
    if link.is_withdrawn:
        return f"{link.problem}; next try in {link.problem_until_s - trio.current_time():.0f} s"
    if link.times is None:
        return link.problem or timer.hopeless(peer) or "the link has not been timed"
    if predicted is None:
        has_link = any(one.peer == peers.node for one in theirs.links)
        return "a KV cache is too small for the running requests" if has_link else "see that node's status"
    if not predicted:
        return "the two do not hold any layer's experts between them"
    exchange = f"{1e6 * link.times.latency_s:.0f} µs and {8e-6 / link.times.byte_s:,.0f} Mbit/s per exchange"
    reason = f"predicted {predicted:.2f}× with {exchange}"
    return f"{reason}; another group is faster" if SETTINGS.is_faster(1.0, predicted) else reason
