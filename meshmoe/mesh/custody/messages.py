"""Custody messages. They use the control lane, while weights are sent as ``UnitChunk`` on the bulk lane.

Claims are spread by gossip. These messages carry the confirmations that must come directly from the claimant.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from meshmoe.core.messages import Generation, Message
from meshmoe.mesh.custody.rule import Slot
from meshmoe.mesh.gossip.values import Claims
from meshmoe.mesh.gossip.whereabouts import LayerBitmaps

type AskNumber = Annotated[int, Meta(ge=1, lt=1 << 53)]


class ClaimQuestion(Message, frozen=True, tag="stands"):
    """Asks a claimant directly whether its claims on some experts still stand.

    Attributes:
        generation: The sender's process run, which the answer repeats.
        number: Identifies the question within that run.
        slot: The slot that is asked about.
        experts: The experts.
    """

    generation: Generation
    number: AskNumber
    slot: Slot
    experts: LayerBitmaps


class ClaimAnswer(Message, frozen=True, tag="standing"):
    """The reply to a `ClaimQuestion`, with those of the claims that stood when it was sent. The others did not."""

    generation: Generation
    number: AskNumber
    claims: Annotated[tuple[Claims, ...], Meta(max_length=4096)]


CUSTODY_MESSAGES = (ClaimQuestion, ClaimAnswer)
