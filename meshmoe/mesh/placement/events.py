"""The events and effects of `meshmoe.mesh.placement.planner.Planner`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from meshmoe.core.expert_sets import ExpertSet
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Message
from meshmoe.mesh.gossip.values import Plan
from meshmoe.mesh.membership.events import Send
from meshmoe.mesh.placement.view import PlannerView


@dataclass(frozen=True)
class MessageReceived:
    """An event: a peer's message has arrived."""

    peer: NodeId
    message: Message


@dataclass(frozen=True)
class Wake:
    """An event: the deadline from `Planner.next_deadline` has passed."""


@dataclass(frozen=True)
class PeerRestarting:
    """An event: a peer is restarting. Pass it about once a second, in place of views, until that peer is back."""


@dataclass(frozen=True)
class PublishPlan:
    """An effect: publish this node's plan by gossip."""

    plan: Plan


@dataclass(frozen=True)
class Changed:
    """An effect: report that this node's plan has changed.

    Attributes:
        version: The new version of its plan.
        proposer: The node that proposed the change, or None for this node.
        adds, drops: The experts added to and removed from its plan.
        gained, given: How many added experts had no other planned holder, and how many removed ones still have one.
        gain_s: The predicted saving per token, averaged over the neighborhood.
    """

    version: int
    proposer: NodeId | None
    adds: ExpertSet
    drops: ExpertSet
    gained: int
    given: int
    gain_s: float


@dataclass(frozen=True)
class Follow:
    """An effect: move weights to where the plans say. ``held`` has the experts that each node should hold."""

    held: Mapping[NodeId, ExpertSet]


type PlannerEvent = PlannerView | MessageReceived | Wake | PeerRestarting
type PlannerEffect = Send | PublishPlan | Changed | Follow
