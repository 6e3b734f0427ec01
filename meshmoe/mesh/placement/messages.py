"""The messages with which nodes agree on a plan. They use the control lane, and may be lost or duplicated."""

from __future__ import annotations

import zlib
from typing import Annotated, Literal

import msgspec
import numpy as np
from msgspec import Meta

from meshmoe.core.expert_sets import ExpertSet
from meshmoe.core.messages import CallMessage, Message, NodeName
from meshmoe.mesh.placement.cost.inputs import Mask, ModelBytes

type Held = Annotated[bytes, Meta(max_length=16_384)]
"""See `pack_held`."""


type Answer = Literal["yes", "busy", "old", "loss"]


class PlanRow(msgspec.Struct, frozen=True, array_like=True):
    """The experts that one node should hold, and the version of its plan that the proposal is based on."""

    version: Annotated[int, Meta(ge=0, lt=1 << 62)]
    held: Held


class PlanProposal(CallMessage, frozen=True, tag="plan"):
    """Proposes new experts for these nodes. It is sent to each of them."""

    rows: Annotated[dict[NodeName, PlanRow], Meta(max_length=256)]


class PlanAnswer(CallMessage, frozen=True, tag="planned"):
    """The reply to a `PlanProposal`. After ``yes``, the node waits for the `PlanDecision`.

    ``busy`` means that the node is considering another proposal, ``old`` that it sees other nodes or plans, and
    ``loss`` that it sees no gain in its own view.
    """

    answer: Answer


class PlanDecision(CallMessage, frozen=True, tag="plan-decided"):
    """Ends a proposal. ``done`` is true if all nodes accepted and must apply it, and false if it is discarded."""

    done: bool


class SearchBegan(Message, frozen=True, tag="plan-search"):
    """Tells a node's neighbors that it searches for a better plan, so that they need not."""


class SearchEnded(Message, frozen=True, tag="plan-searched"):
    """Ends a search. If it found no better plan, ``kept`` is a digest of the nodes and plans that it has covered."""

    kept: Annotated[bytes, Meta(max_length=16)] | None = None


PLAN_MESSAGES = (PlanProposal, PlanAnswer, PlanDecision, SearchBegan, SearchEnded)


def pack_held(held: Mask) -> bytes:
    """Compress a ``[layers, experts]`` mask for the wire. A range of whole layers takes a few bytes."""
    return zlib.compress(np.packbits(held).tobytes(), 9)


def unpack_held(data: bytes, model: ModelBytes) -> Mask:
    """Decode a mask from `pack_held`, without any experts that the model does not have.

    Raises:
        ValueError: The data is damaged or belongs to another model.
    """
    size = -(-model.expert_bytes.size // 8)
    try:
        bits = zlib.decompressobj().decompress(data, size + 1)
    except zlib.error as error:
        raise ValueError(f"a plan that cannot be read: {error}") from None
    if len(bits) != size:
        raise ValueError("a plan for another model")
    held = np.unpackbits(np.frombuffer(bits, np.uint8), count=model.expert_bytes.size).astype(bool)
    return held.reshape(model.expert_bytes.shape) & model.exists


def as_set(mask: Mask) -> ExpertSet:
    """Return the experts of a ``[layers, experts]`` mask."""
    rows = np.packbits(mask, axis=1, bitorder="little")
    return ExpertSet(int.from_bytes(rows.tobytes(), "little"), 8 * rows.shape[1])
