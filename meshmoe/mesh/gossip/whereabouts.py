"""The gossip entries that say where weights are besides memory: on a disk, or on a machine that is off."""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from meshmoe.core.messages import ByteCount, Digest, Generation, NodeName, ShortText
from meshmoe.mesh.switching.records import EXPERTS_MAX

type LayerBitmaps = Annotated[tuple[Annotated[bytes, Meta(max_length=8192)], ...], Meta(max_length=4096)]
"""A set of experts, as one bitmap for each layer up to the last one that has any."""


class Stored(msgspec.Struct, frozen=True, array_like=True):
    """The experts on a node's disk. Its key is ``stored``.

    Attributes:
        experts: Those experts.
        capacity_bytes: How much of the experts it will hold once it has woken; None unless its model has slept.
        can_page: Whether it will then load further ones from its disk as they are needed.
    """

    experts: LayerBitmaps
    capacity_bytes: ByteCount | None = None
    can_page: bool = False


class WaitingModel(msgspec.Struct, frozen=True, array_like=True):
    """What a node has on its disk of a shared model. The last two fields are those of `Preparation`."""

    digest: Digest
    has_trunk: bool
    stored: Annotated[bytes, Meta(max_length=EXPERTS_MAX // 8)]


class Waiting(msgspec.Struct, frozen=True, array_like=True):
    """A node's parts of the shared models, if some of them wait for their turn. Its key is ``waiting``."""

    models: Annotated[tuple[WaitingModel, ...], Meta(max_length=64)]

    def of(self, digest: str) -> WaitingModel | None:
        """Return one model's entry; None if the node has not looked for it yet."""
        return next((model for model in self.models if model.digest == digest), None)


class Standing(IntEnum):
    """What became of a member's run. Of two records of one run, that with the higher value is the later one."""

    MEMBER = 0
    LEFT = 1
    """It has left with experts that no other node holds yet."""
    FORGOTTEN = 2


UNLINKED_MAX = 256
"""The most names in `MemberRecord.unlinked`."""


class MemberRecord(msgspec.Struct, frozen=True, array_like=True):
    """A member as it was last seen.

    Attributes:
        node: Its name.
        generation: Its last known run.
        standing: Whether it still belongs to the mesh.
        seen_s: The Unix time at which it last answered, by the clock of the node that saw it.
        address: ``host:port`` of its control lane.
        model_digest: The model to which the next three fields refer.
        capacity_bytes: Its memory for experts.
        stores_model: Whether it has all experts on its disk.
        experts: Otherwise, those that it has.
        models: The kind of each of its local models, by name. None if they are unknown, as after a gossip entry without
            room for them.
        unlinked: The members that it could reach only through others.
        preceding: Those of its ``models`` that keep their names before the shared model; see `LocalModelInfo`.
    """

    node: NodeName
    generation: Generation
    standing: Standing
    seen_s: Annotated[int, Meta(ge=0, lt=1 << 37)]
    address: ShortText = ""
    model_digest: Digest | None = None
    capacity_bytes: ByteCount = 0
    stores_model: bool = False
    experts: LayerBitmaps = ()
    models: dict[ShortText, Literal["generate", "embed", "rerank"]] | None = None
    unlinked: Annotated[tuple[NodeName, ...], Meta(max_length=UNLINKED_MAX)] = ()
    preceding: tuple[ShortText, ...] = ()


class Absent(msgspec.Struct, frozen=True, array_like=True):
    """A node's records of the members that are not running, including forgotten ones. Its key is ``absent``."""

    members: tuple[MemberRecord, ...]
