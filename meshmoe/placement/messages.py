"""The messages with which nodes agree on a plan. They use the control lane, and may be lost or duplicated."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from meshmoe.core.messages import CallMessage, NodeName

Held = Annotated[bytes, Meta(max_length=16_384)]
"""See `meshmoe.placement.mesh.pack_held`."""


Answer = Literal["yes", "busy", "old", "loss"]


class PlanRow(msgspec.Struct, frozen=True, array_like=True):
    """The experts that one node should hold, and the version of its plan that the proposal is based on."""

    version: Annotated[int, Meta(ge=0, lt=1 << 62)]
    held: Held


class PlanProposal(CallMessage, frozen=True, tag="plan"):
    """Proposes new experts for these nodes. It is sent to each of them."""

    rows: Annotated[dict[NodeName, PlanRow], Meta(max_length=64)]


class PlanAnswer(CallMessage, frozen=True, tag="planned"):
    """The reply to a `PlanProposal`. After ``yes``, the node waits for the `PlanDecision`.

    ``busy`` means that the node is considering another proposal, ``old`` that its plan has changed since, and ``loss``
    that it sees no gain in its own view.
    """

    answer: Answer


class PlanDecision(CallMessage, frozen=True, tag="plan-decided"):
    """Ends a proposal. ``done`` is true if all nodes accepted and must apply it, and false if it is discarded."""

    done: bool


PLAN_MESSAGES = (PlanProposal, PlanAnswer, PlanDecision)
