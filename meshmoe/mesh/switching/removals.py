"""The records with which ``meshmoe rm --everywhere`` reaches every member, also one that is off. It does no I/O.

A record lists the members that still have to delete the model, and each takes itself off that list. Copies merge by
intersecting their lists, so a machine that joins later is never asked to delete anything.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from meshmoe.core.messages import Digest, Generation, NodeName, ShortText
from meshmoe.mesh.switching.records import SwitchId, Text

REMOVALS_BYTES_MAX = 5120
NAMES_BYTES_MAX = 2048
"""The sizes of the two lists of a `DiskReport`, which must fit into one gossip entry."""


class Removal(msgspec.Struct, frozen=True, array_like=True):
    """One ``rm --everywhere``.

    Attributes:
        number: The Unix time of the command in milliseconds, but greater than that of every switch before it.
        by: The node on which it was given.
        name: The model's full name.
        left: The members that have not deleted it yet.
        absent: The members that were not running. They keep a copy that they have downloaded since.
        digest: The digest under which the mesh has shared the model, if it has.
        hub_name: That model's `ModelRef.hub_name`.
    """

    number: Generation
    by: NodeName
    name: ShortText
    left: frozenset[NodeName]
    absent: frozenset[NodeName] = frozenset()
    digest: Digest | None = None
    hub_name: ShortText = ""

    @property
    def id(self) -> SwitchId:
        """Identifies it, and orders it among switches."""
        return self.number, self.by

    def without(self, nodes: Iterable[str]) -> Removal:
        """Return the record in which some members have nothing left to do."""
        left = self.left.difference(nodes)
        return replace(self, left=left, absent=self.absent & left)


class DiskReport(msgspec.Struct, frozen=True, array_like=True):
    """What a node reports about its disk. Its gossip key is ``disk``.

    Attributes:
        stores: The names of the models of which it has weights from the mesh.
        is_full: Whether the disk for those has no space left.
        removals: Its copy of the records.
        problem: Why it has not carried out a removal; empty as a rule.
    """

    stores: tuple[ShortText, ...] = ()
    is_full: bool = False
    removals: Annotated[tuple[Removal, ...], Meta(max_length=1024)] = ()
    problem: Text = ""


def merged(removals: Iterable[Removal]) -> tuple[Removal, ...]:
    """Merge copies of records. Beyond `REMOVALS_BYTES_MAX`, the oldest are forgotten, and completed ones first."""
    by_id: dict[SwitchId, Removal] = {}
    for one in removals:
        known = by_id.get(one.id, one)
        by_id[one.id] = known.without(known.left - one.left)
    kept = sorted(by_id.values(), key=lambda one: (bool(one.left), one.id), reverse=True)
    while len(msgspec.msgpack.encode(kept)) > REMOVALS_BYTES_MAX:
        kept.pop()
    return tuple(kept)
