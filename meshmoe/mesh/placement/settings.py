"""The settings that decide when plans, routes and groups change. The cost model's own figures are beside their use."""

from __future__ import annotations

from dataclasses import dataclass

from meshmoe.routes.balance import MARGIN


@dataclass(frozen=True, slots=True)
class _PlacementConfig:
    """The parameters of planning, routing and forming groups. Nodes with different values still agree on plans.

    Attributes:
        margin: The share of the time that any change must save: a plan, after its transfer; a route; a group, or a
            further member. A lower value follows noise, and a higher one leaves speed unused. A change that only
            frees memory or adds copies may cost half of this, so that no two changes can undo each other.
        repaid_s: The period within which a plan must repay its transfer. A longer one moves weights for less gain.
        reshuffle_margin: The further share of the time that a plan must save if it replaces all experts of the working
            nodes, and in proportion if it replaces fewer. Among so many possible plans, errors of measurement always
            favor some. A lower value lets nodes swap their shares for that, and a higher one keeps a slower plan.
        second_copy_worth: How much slower than the fastest plan one may be that gives every expert two holders.
        burst_worth: How many times the slowest stage of a pipeline counts beside the time of a single request. A
            higher value moves weights for a smaller gain with concurrent requests.
        peer_speed_trust: A peer gets layers that this node holds only if it takes less than this share of the time.
            Identical machines measure different speeds, and a higher value sends them each other's layers.
        spare_slower_max: A spare route gets no requests if it decodes this many times as slowly as the usual one. A
            response's length is unknown, so a higher value risks that a long one ends a burst late.
        disturbance_s: How long a restart may take before the nodes plan without regard to the earlier plan.
        memory_change: A restarted node whose capacity has changed by more than this share plans anew. The default
            capacity varies a little.
        settle_s: The longest that estimates hold still after weights have moved, so that caches are warm again.
        moving_s_max: The longest that they hold still at all. A lower value lets a long move disturb plans, and a
            higher one lets a stuck move block them.
        calm_s: How long the mesh must be unchanged before a planning pass.
        urgent_s: The same while an expert has no planned holder.
        return_s: The same after a node has gone, or this node has restarted. A lower value moves weights for a reboot.
        starting_s_max: How long a restarted node keeps its plan while others are still starting.
        turn_s: The further delay per node, so that nodes plan in turn. It must exceed the delay of gossip.
        search_s_max: How long a node waits for a neighbor's search after the last message that it is running.
        hearing_s_max: The longest that a new node waits to learn of all others before its first plan.
        first_plan_s_max: The longest that it waits for the next of the others that are starting, and for its links to
            be timed. Both decide what it fetches, so a lower value makes it fetch experts only to exchange them.
        answer_s: How long a proposer waits for the replies of a few nodes.
        promise_s: How long a node that has accepted waits for the decision. It must exceed ``answer_s``.
        neighbors: The least number of nodes in a neighborhood. More take longer to plan for, and find better plans.
        group_failed_s: The first pause before a member that has failed is invited again.
    """

    margin: float = MARGIN
    repaid_s: float = 3600.0
    reshuffle_margin: float = 0.25
    second_copy_worth: float = 0.3
    burst_worth: float = 2.0
    peer_speed_trust: float = 0.75
    settle_s: float = 10.0
    moving_s_max: float = 600.0
    calm_s: float = 3.0
    urgent_s: float = 0.2
    return_s: float = 15.0
    starting_s_max: float = 120.0
    turn_s: float = 1.0
    search_s_max: float = 20.0
    hearing_s_max: float = 1.5
    first_plan_s_max: float = 6.0
    answer_s: float = 6.0
    promise_s: float = 9.0
    neighbors: int = 12
    group_failed_s: float = 1.0
    spare_slower_max: float = 4.0
    disturbance_s: float = 60.0
    memory_change: float = 0.1

    def is_faster(self, proposed_s: float, current_s: float) -> bool:
        """Return whether a change from one time to another saves the margin."""
        return proposed_s <= (1 - self.margin) * current_s

    def is_no_slower(self, proposed_s: float, current_s: float) -> bool:
        """Return whether a change costs so little that undoing it would not save the margin."""
        return proposed_s <= (1 + self.margin / 2) * current_s

    def is_same_memory(self, before_bytes: int, now_bytes: int) -> bool:
        """Return whether a restarted node has about the capacity that its plan was made for."""
        return abs(before_bytes - now_bytes) <= self.memory_change * now_bytes


SETTINGS = _PlacementConfig()
