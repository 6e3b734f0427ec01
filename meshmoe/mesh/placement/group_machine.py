"""The state machine that decides which group a node leads. It does no I/O.

Every node predicts the same groups from the links and the experts' present holders
(`meshmoe.mesh.placement.cost.groups`), and each leader invites its followers. A group ends when a member fails, or when
another arrangement saves the margin. While weights move, a group is neither judged nor changed.

A group that measures slower than its members' pipeline is *held up*, as a rule by another program on one member. New
requests then bypass it for a moment, but it does not end. If a member stays slow, that member's class changes
(`meshmoe.mesh.speed_classes`). If the group stays slow on idle machines, its link to the slowest member is withdrawn.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

import numpy as np

from meshmoe.core.ids import NodeId
from meshmoe.mesh.gossip.values import NodeInfo
from meshmoe.mesh.placement.cost.groups import Group, groups_of, pipeline_s, saving, speedups
from meshmoe.mesh.placement.cost.inputs import Floats, Mask, MeshCosts
from meshmoe.mesh.placement.cost.paging import mean_miss_times, miss_times, paged_shares
from meshmoe.mesh.placement.cost.token_time import layer_times
from meshmoe.mesh.placement.settings import SETTINGS
from meshmoe.mesh.speed_classes import LASTING_S

HELD_UP_S = 10.0
"""How long new requests bypass a group that is held up. Only requests can show whether it has recovered."""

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
        now_s: The time, in monotonic seconds.
        moving: Whether weights are moving.
        failure: The member with which an exchange has failed, and a description; otherwise None.
        gone: The members that are no longer able to be in a group.
        is_forced: Whether all members run with ``--groups always``.
        speedup: Its measured speed relative to one node's; None until enough steps have shown it.
        slowest: The follower with the least share of the work.
        is_busy: Whether other programs are using a member's cores.
    """

    now_s: float
    moving: bool
    failure: tuple[NodeId, str] | None = None
    gone: Sequence[str] = ()
    is_forced: bool = False
    speedup: float | None = None
    slowest: NodeId | None = None
    is_busy: bool = False


@dataclass(frozen=True)
class Lead:
    """An effect: invite the followers. Once they have all accepted, pass it back as an event.

    Attributes:
        members: The group's nodes, beginning with this one.
        layers: The model's layers that they compute.
        speedup_min: The least speed relative to this node's at which the group beats the alternative.
    """

    members: tuple[NodeId, ...]
    layers: range
    speedup_min: float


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


@dataclass(frozen=True)
class Bypass:
    """An effect: let new requests bypass the group for `HELD_UP_S`, and measure its speed anew."""


type GroupEvent = Placed | Observed | Lead | Dissolve
type GroupEffect = Lead | Dissolve | Withdraw | ForgetSpeed | Bypass


def next_wait_s(least_s: float, last_wait_s: float, last_until_s: float, now: float) -> float:
    """Return for how long to withdraw a link: ``least_s`` at first, and then four times as long as the last time."""
    if now >= last_until_s + 10 * max(last_wait_s, least_s):
        return least_s
    # A member that keeps failing should cost little: test_a_member_that_always_fails_is_tried_only_a_few_times_a_day.
    return min(WAIT_S_MAX, max(least_s, 4 * last_wait_s))


class Withdrawal:
    """Whether the link to a peer's run may carry a group, or for how long it is withdrawn and until when."""

    problem_wait_s = 0.0
    problem_until_s = -np.inf
    is_blocked = False
    """Whether the problem is that neither node can connect to the other's port."""
    is_slowed = False
    """Whether either end is slower than usual for now."""

    def withdraw(self, least_s: float, now: float) -> None:
        """Stop using the link, for as long as `next_wait_s` says."""
        self.problem_wait_s = next_wait_s(least_s, self.problem_wait_s, self.problem_until_s, now)
        self.problem_until_s = now + self.problem_wait_s

    def follow_slowdown(self, *, is_slowed: bool) -> None:
        """End a withdrawal when an end becomes slow or recovers, because the link was not to blame then."""
        if is_slowed != self.is_slowed and not self.is_blocked:
            self.problem_until_s = -np.inf
        self.is_slowed = is_slowed

    def may_offer(self, ends: Iterable[NodeInfo | None], now: float) -> bool:
        """Follow the speeds that the link's ends have published, and return whether plans may count on it."""
        self.follow_slowdown(is_slowed=any(info is not None and info.slowdown_percent > 100 for info in ends))
        # Weights would move and then move back: test_a_short_pause_of_a_link_is_hidden_from_plans.
        return now >= self.problem_until_s or self.problem_wait_s < LASTING_S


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
        self._held_up_s = 0.0
        """For how long requests have bypassed the group since it was last fast, or since a member was last busy."""
        self._bypassed_until_s = -np.inf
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
        self._held_up_s = 0.0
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
        if seen.is_forced or seen.speedup is None or seen.now_s < self._bypassed_until_s:
            return []
        if seen.speedup >= group.speedup_min:
            self._held_up_s = 0.0
            return []
        # Other programs come and go: test_a_busy_member_never_ends_a_group.
        self._held_up_s = 0.0 if seen.is_busy else self._held_up_s + HELD_UP_S
        # The measurement outranks the prediction: test_a_group_that_stays_slow_on_idle_machines_ends.
        if self._held_up_s < LASTING_S or seen.slowest is None:
            self._bypassed_until_s = seen.now_s + HELD_UP_S
            return [Bypass()]
        problem = f"the group measured {seen.speedup:.2f}× the speed of one node"
        # The slowest member may be the only cause, so the others stay available.
        return [Withdraw(seen.slowest, problem, SETTINGS.repaid_s), self._end(problem)]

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
            return [self._end("another arrangement is faster")]
        if best is None or best.members[0] != me or placed.is_follower:
            return []
        members = tuple(mesh.nodes[at] for at in best.members)
        layers = self._model_layers(best.layers)
        return [Lead(members, layers, _speedup_min(mesh, best.members))] if layers else []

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
