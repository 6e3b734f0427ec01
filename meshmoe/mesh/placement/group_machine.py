"""The state machine that decides which group a node leads. It does no I/O.

Every node predicts the same groups from the links and the experts' present holders
(`meshmoe.mesh.placement.cost.groups`), and each leader invites its followers. A group ends when a member fails, when
another arrangement saves the margin, or when it measures slower than the alternative. Its leader then withdraws its
links to those members for a growing time, so that placement returns to a pipeline and stays there. While weights move,
a group is neither judged nor changed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from meshmoe.core.ids import NodeId
from meshmoe.mesh.gossip.values import NodeInfo
from meshmoe.mesh.placement.cost.groups import Group, groups_of, pipeline_s, saving, speedups
from meshmoe.mesh.placement.cost.inputs import Floats, Mask, MeshCosts
from meshmoe.mesh.placement.cost.paging import mean_miss_times, miss_times, paged_shares
from meshmoe.mesh.placement.cost.token_time import layer_times
from meshmoe.mesh.placement.settings import SETTINGS

WAIT_S_MAX = 4 * 3600.0
"""The longest that a link is left unused or untimed."""


@dataclass(frozen=True)
class Placed:
    """An event: the links or the experts' holders may have changed.

    Attributes:
        mesh: The costs of the nodes that are able to be in a group.
        held: ``[nodes, layers, experts]``, their resident experts.
        leaders: The nodes that lead a group now.
        is_follower: Whether this node is in another node's group.
        moving: Whether weights are moving.
    """

    mesh: MeshCosts
    held: Mask
    leaders: Collection[str]
    is_follower: bool
    moving: bool


@dataclass(frozen=True)
class Observed:
    """An event: the state of the group that this node leads.

    Attributes:
        moving: Whether weights are moving.
        failure: The member with which an exchange has failed, and a description; otherwise None.
        gone: The members that are no longer able to be in a group.
        is_forced: Whether all members run with ``--groups always``.
        slow_speedup: Its measured speed relative to one node's, if that is below `Lead.speedup_min`; otherwise None.
        slowest: The follower with the least share of the work.
        trial_speed: Its measured speed relative to the group that it has replaced, if that is lower; otherwise None.
        move_s: For each follower, the time to send it as many bytes as this node's experts take.
    """

    moving: bool
    failure: tuple[NodeId, str] | None = None
    gone: Sequence[str] = ()
    is_forced: bool = False
    slow_speedup: float | None = None
    slowest: NodeId | None = None
    trial_speed: float | None = None
    move_s: Mapping[NodeId, float] = field(default_factory=dict)


@dataclass(frozen=True)
class Lead:
    """An effect: invite the followers. Once they have all accepted, pass it back as an event.

    Attributes:
        members: The group's nodes, beginning with this one.
        layers: The model's layers that they compute.
        speedup_min: The least speed relative to this node's at which the group beats the alternative.
        is_on_trial: Whether it must measure faster than the group that it replaces, which had fewer members.
    """

    members: tuple[NodeId, ...]
    layers: range
    speedup_min: float
    is_on_trial: bool


@dataclass(frozen=True)
class Dissolve:
    """An effect: end the group. As an event, it says that the group has been ended for another reason."""

    reason: str


@dataclass(frozen=True)
class Withdraw:
    """An effect: do not offer the link to a peer for a while; see `Withdrawal`."""

    peer: NodeId
    problem: str
    least_s: float


@dataclass(frozen=True)
class ForgetSpeed:
    """An effect: discard what the group has measured so far."""


type GroupEvent = Placed | Observed | Lead | Dissolve
type GroupEffect = Lead | Dissolve | Withdraw | ForgetSpeed


def next_wait_s(least_s: float, last_wait_s: float, last_until_s: float, now: float) -> float:
    """Return for how long to withdraw a link: briefly at first, and then four times as long as the last time."""
    # The cause may have been a disturbance, for which the planner moves no weights:
    # test_a_group_that_was_slow_once_is_tried_again_before_weights_move.
    if now >= last_until_s + 10 * max(last_wait_s, least_s):
        return min(least_s, SETTINGS.disturbance_s)
    # A group that is always slow should cost little: test_a_group_that_is_always_slow_is_tried_only_a_few_times_a_day.
    return min(WAIT_S_MAX, max(least_s, 4 * last_wait_s))


class Withdrawal:
    """Whether the link to a peer's run is offered for groups, or for how long it is withdrawn and until when."""

    problem_wait_s = 0.0
    problem_until_s = -np.inf
    is_blocked = False
    """Whether the problem is that neither node can connect to the other's port."""
    is_slowed = False
    """Whether either end is slower than usual for now."""

    def withdraw(self, least_s: float, now: float) -> None:
        """Stop offering the link, for as long as `next_wait_s` says."""
        self.problem_wait_s = next_wait_s(least_s, self.problem_wait_s, self.problem_until_s, now)
        self.problem_until_s = now + self.problem_wait_s

    def follow_slowdown(self, *, is_slowed: bool) -> None:
        """End a withdrawal when an end becomes slow or recovers, because the link was not to blame then."""
        if is_slowed != self.is_slowed and not self.is_blocked:
            self.problem_until_s = -np.inf
        self.is_slowed = is_slowed

    def may_offer(self, ends: Iterable[NodeInfo | None], now: float) -> bool:
        """Follow the speeds that the link's ends have published, and return whether it may be offered."""
        self.follow_slowdown(is_slowed=any(info is not None and info.slowdown_percent > 100 for info in ends))
        return now >= self.problem_until_s


class GroupMachine:
    """One node's decisions as a leader. It consumes events and returns effects.

    Attributes:
        group: The group that it leads, if any.
        predicted: The predicted speedup of a group with each peer that has a link.
    """

    def __init__(self, node: NodeId, moe_layers: Sequence[int], tied: Collection[int] = ()) -> None:
        """``moe_layers`` has each layer's index among the MoE layers, or -1. No group begins at a ``tied`` one."""
        self._node = node
        self._moe = list(moe_layers)
        self._tied = tied
        self._replaced: Lead | None = None
        self.group: Lead | None = None
        self.predicted: dict[NodeId, float] = {}

    def handle(self, event: GroupEvent) -> list[GroupEffect]:
        """Return an event's effects in order."""
        match event:
            case Placed():
                return self._choose(event)
            case Observed():
                return [] if self.group is None else self._judge(self.group, event)
            case Lead():
                self.group = event
            case Dissolve():
                self._end(event.reason)
        return []

    def _end(self, reason: str) -> Dissolve:
        self.group = None
        self._replaced = None
        return Dissolve(reason)

    # -- ending a group ----------------------------------------------------------------------------------------------

    def _judge(self, group: Lead, seen: Observed) -> list[GroupEffect]:
        if seen.failure is not None:
            member, problem = seen.failure
            peer = group.members[1] if member == self._node else member  # A fault of its own needs a pause too.
            return [Withdraw(peer, problem, SETTINGS.group_failed_s), self._end(problem)]
        if seen.gone:
            return [self._end(f"{seen.gone[0]} is not available")]
        # Moving weights make any group measure slow:
        # test_a_third_machine_disturbs_nothing_and_takes_over_after_a_crash.
        if seen.moving:
            return [ForgetSpeed()]
        if seen.is_forced:
            return []
        # A further member can slow down a group that is still faster than one node:
        # test_a_further_member_that_slows_the_group_is_left_out.
        if seen.trial_speed is not None and self._replaced is not None:
            causes = [member for member in group.members if member not in self._replaced.members]
            problem = f"the group measured {seen.trial_speed:.2f}× its speed without {', '.join(causes)}"
        # The measurement outranks the prediction: test_a_group_that_measures_slow_is_not_tried_again_soon.
        elif seen.slow_speedup is not None and seen.slowest is not None:
            causes = [seen.slowest]  # It may be the only cause, so the others get another chance.
            problem = f"the group measured {seen.slow_speedup:.2f}× the speed of one node"
        else:
            return []
        effects: list[GroupEffect] = []
        for member in causes:
            # Each new trial moves experts: test_a_group_that_measures_slow_is_not_tried_again_soon.
            wait_s = min(SETTINGS.repaid_s, SETTINGS.group_retry_moves * seen.move_s[member])
            # The prediction that formed the group would form it again at once:
            # test_a_group_that_is_always_slow_is_tried_only_a_few_times_a_day.
            effects.append(Withdraw(member, problem, max(SETTINGS.group_slow_s, wait_s)))
        return [*effects, self._end(problem)]

    # -- choosing a group --------------------------------------------------------------------------------------------

    def _choose(self, placed: Placed) -> list[GroupEffect]:
        mesh = placed.mesh
        me = mesh.nodes.index(self._node)
        plain_s = layer_times(mesh, placed.held).mean(axis=2)
        wired = [] if mesh.wires is None else np.flatnonzero(np.isfinite(mesh.wires.exchange_s[me])).tolist()
        pairs = {mesh.nodes[peer]: [me, peer] for peer in wired if peer != me}
        self.predicted = {name: float(speedups(mesh, placed.held, plain_s, pair).max()) for name, pair in pairs.items()}
        leaders = [at for at, name in enumerate(mesh.nodes) if name in placed.leaders]
        best = next((group for group in groups_of(mesh, placed.held, plain_s, leaders) if me in group.members), None)
        if (group := self.group) is not None:
            if self._should_stay(group, best, placed, plain_s):
                return []
            ended = self._end("another arrangement is faster")
            self._replaced = group
            return [ended]
        if best is None or best.members[0] != me or placed.is_follower:
            return []
        members = tuple(mesh.nodes[at] for at in best.members)
        layers = self._model_layers(best.layers)
        former = self._replaced
        is_on_trial = former is not None and former.layers == layers and set(former.members) < set(members)
        return [Lead(members, layers, _speedup_min(mesh, best.members), is_on_trial)] if layers else []

    def _should_stay(self, group: Lead, best: Group | None, placed: Placed, plain_s: Floats) -> bool:
        mesh = placed.mesh
        if mesh.wires is None or not set(mesh.nodes) >= set(group.members):
            return False
        moe = [at for at in self._moe[group.layers.start : group.layers.stop] if at >= 0]
        members = [mesh.nodes.index(name) for name in group.members]
        saved = saving(speedups(mesh, placed.held, plain_s, members)[moe])
        if saved <= 0:
            return False
        if best is None:
            return True
        total = len(plain_s[0])
        # The last few layers never save the margin by themselves: test_a_group_takes_all_layers_as_soon_as_it_can.
        if len(moe) < len(best.layers) == total and set(best.members) == set(members):
            return False
        # Each layer that arrives would rebuild the group: test_a_group_is_not_rebuilt_for_each_layer_that_arrives.
        if placed.moving:
            return True
        is_forced = mesh.always_grouped.issuperset(mesh.nodes[at] for at in best.members)
        if best.members[0] != members[0] or (is_forced and len(best.members) > len(members)):
            return False
        best_saved = saving(speedups(mesh, placed.held, plain_s, best.members)[best.layers])
        # A new group starts cold, and a smaller gain may be noise: test_a_group_is_rebuilt_only_for_a_clear_gain.
        return not SETTINGS.is_faster(total - best_saved, total - saved)

    def _model_layers(self, moe_layers: range) -> range:
        """Add the dense layers to a range of MoE layers, and start it where no state comes from earlier layers."""
        moe = self._moe
        begin = moe.index(moe_layers.start) if moe_layers.start else 0
        end = moe.index(moe_layers.stop) if moe_layers.stop in moe else len(moe)
        return range(next((at for at in range(begin, end) if at not in self._tied), end), end)


def _speedup_min(mesh: MeshCosts, members: Sequence[int]) -> float:
    """Return the speed of the best alternative to a group, relative to its leader's. It is at most 1.

    That is a pipeline of the members, or the leader alone with the rest of the model on its disk.
    """
    leader = members[0]
    reads = mesh.model.mean_reads
    layer_s = float(mesh.trunk_s[leader] + reads * mesh.expert_s[leader])
    other_s = pipeline_s(mesh, members)
    if mesh.can_page[leader]:
        whole = np.zeros((len(mesh.nodes), *mesh.model.exists.shape), bool)
        whole[leader] = mesh.model.exists
        paging_s = reads * float(miss_times(mesh, whole, paged_shares(mesh, whole))[leader].mean())
        other_s = min(other_s, layer_s + paging_s)
    return min(1.0, (layer_s + reads * float(mean_miss_times(mesh)[leader])) / other_s)
