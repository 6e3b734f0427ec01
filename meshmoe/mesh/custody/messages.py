"""Custody messages. They use the control lane, while weights are sent as ``UnitChunk`` on the bulk lane.

Claims are spread by gossip. These messages carry the confirmations that must come directly from the claimant.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from meshmoe.core.messages import ByteCount, CallMessage, ExpertIndex, Generation, LayerIndex, Message
from meshmoe.mesh.custody.rule import Epoch, Slot

BATCH_MAX = 256
"""Maximum number of queries or answers in one message, which is about 3 kB."""

RefusalReason = Literal["room", "custodian", "leaving", "busy", "unknown", "failed"]
AskNumber = Annotated[int, Meta(ge=1, lt=1 << 53)]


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


# Nodes of older releases still send the following messages. They are decoded, so that they count as no offense, and
# then ignored: a node works out by itself what to take over.


class MigrationOffer(CallMessage, frozen=True, tag="offer"):
    """A custodian asks the receiver to take over an expert. Only nodes of an older release need this exchange.

    Attributes:
        id: Unique among all offers that the custodian has ever made.
        layer: The expert's layer.
        index: The expert's index in its layer.
        slot: The slot that the receiver should claim.
        epoch: The epoch of the custodian's claim, which the receiver's claim must exceed.
        size_bytes: The memory that the expert takes.
    """

    layer: LayerIndex
    index: ExpertIndex
    slot: Slot
    epoch: Epoch
    size_bytes: ByteCount


class MigrationReserved(CallMessage, frozen=True, tag="reserved"):
    """The receiver of an offer has accepted it and is fetching the weights."""

    done_bytes: ByteCount = 0


class MigrationRefused(CallMessage, frozen=True, tag="refused"):
    """The receiver of an offer refuses it or withdraws its acceptance. The custodian keeps the expert."""

    reason: RefusalReason


class MigrationClaimed(CallMessage, frozen=True, tag="claimed"):
    """The receiver of an offer has made this claim. The message is repeated until it is acknowledged."""

    layer: LayerIndex
    index: ExpertIndex
    slot: Slot
    epoch: Epoch


class MigrationAcked(CallMessage, frozen=True, tag="acked"):
    """The custodian has released its claim."""


class MigrationCancelled(CallMessage, frozen=True, tag="cancelled"):
    """The custodian withdraws its offer. This has no effect once the claim has been made."""


CUSTODY_MESSAGES = (
    ClaimQuestions,
    ClaimAnswers,
    MigrationOffer,
    MigrationReserved,
    MigrationRefused,
    MigrationClaimed,
    MigrationAcked,
    MigrationCancelled,
)
