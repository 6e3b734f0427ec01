"""Custody messages. They use the control lane, while weights are sent as ``UnitChunk`` on the bulk lane.

Claims are spread by gossip. These messages carry the confirmations that must come directly from the claimant.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from meshmoe.core.messages import ExpertIndex, Generation, LayerIndex, Message
from meshmoe.mesh.custody.rule import Epoch, Slot

BATCH_MAX = 256
"""Maximum number of queries or answers in one message, which is about 3 kB."""

type AskNumber = Annotated[int, Meta(ge=1, lt=1 << 53)]


class Question(msgspec.Struct, frozen=True, array_like=True):
    """Asks whether the receiver has a standing claim in this slot. ``number`` identifies the query."""

    layer: LayerIndex
    index: ExpertIndex
    slot: Slot
    number: AskNumber


class Standing(msgspec.Struct, frozen=True, array_like=True):
    """Answers a `Question` with the epoch of the standing claim, or with null if there is none."""

    layer: LayerIndex
    index: ExpertIndex
    slot: Slot
    number: AskNumber
    epoch: Epoch | None


class ClaimQuestions(Message, frozen=True, tag="stands"):
    """Asks a claimant directly whether its claims still stand.

    Attributes:
        generation: The sender's process run, which the answers repeat.
        questions: At most one query per expert.
    """

    generation: Generation
    questions: Annotated[list[Question], Meta(min_length=1, max_length=BATCH_MAX)]


class ClaimAnswers(Message, frozen=True, tag="standing"):
    """The reply to `ClaimQuestions`. The answers were true when they were sent."""

    generation: Generation
    answers: Annotated[list[Standing], Meta(min_length=1, max_length=BATCH_MAX)]


CUSTODY_MESSAGES = (ClaimQuestions, ClaimAnswers)
