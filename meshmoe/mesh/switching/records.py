"""The state that nodes share about model switches: the `Ledger` of the whole mesh, and each node's `SwitchReport`.

Every node keeps a copy of the ledger, and any node may advance it. Copies merge by taking maxima over a total order, so
nodes that have received the same records agree, in whatever order and however often the records arrived.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from enum import StrEnum
from hashlib import sha256
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from meshmoe.core.messages import ByteCount, Digest, Generation, NodeName
from meshmoe.memory.needs import ContextNeeds, ModelNeeds

EXPERTS_MAX = 40_000
"""The most experts of a model that a mesh can switch to. A bitmap of them must fit into one gossip entry."""

NAME_CHARS_MAX = 128
REVISION_CHARS_MAX = 64
TEXT_CHARS_MAX = 200
"""The limits on names, commits and reasons, which keep a ledger within one gossip entry."""

type Name = Annotated[str, Meta(max_length=NAME_CHARS_MAX)]
type Text = Annotated[str, Meta(max_length=TEXT_CHARS_MAX)]


class Outcome(StrEnum):
    """How a switch has ended."""

    HELD = "held"
    NO_CAPACITY = "capacity"
    NO_FILES = "files"
    FAILED = "failed"


class Failure(NamedTuple):
    """Why a switch cannot succeed: the kind, which code may test, and the words for the user."""

    outcome: Outcome
    text: str


class FileDigests(msgspec.Struct, frozen=True, array_like=True):
    """Identifies a download by the digests that its publisher lists, whatever its name and its commit.

    Attributes:
        weights: The SHA-256 of its only file of weights, or else a digest of those of all. Empty if it is not known.
        everything: A digest of those of all its files, including the tokenizer's.
    """

    weights: Annotated[bytes, Meta(max_length=32)] = b""
    everything: Annotated[bytes, Meta(max_length=16)] = b""

    @classmethod
    def of(cls, weights: Sequence[str], others: Sequence[str]) -> FileDigests:
        """Combine the files' digests, which are in hex where the publisher lists any."""
        combined = sha256(" ".join(sorted(weights)).encode()).digest()
        if len(weights) == 1 and re.fullmatch("[0-9a-f]{64}", weights[0]):
            combined = bytes.fromhex(weights[0])
        return cls(combined, sha256(" ".join(sorted([*weights, *others])).encode()).digest()[:16])


class ModelRef(msgspec.Struct, frozen=True, array_like=True):
    """A model, described well enough for a node to decide whether it fits and to fetch it from peers.

    Attributes:
        digest: The digest of its manifest.
        name: Its full name in the catalog. For a download, earlier releases stored one without owner and branch.
        hub_name: ``owner/name[:tag]`` if it was downloaded from a hub.
        manifest_bytes: The size of its manifest.
        encoder_digest: The digest of its vision encoder, if it has one.
        trunk_bytes: The memory that its trunk takes on every node.
        experts: The number of its experts.
        expert_bytes_total: The memory that all its experts take.
        expert_bytes_max: The memory that its largest expert takes.
        compact_percent: See `ModelNeeds`.
        head_bytes, context, gpus_max: The same.
        revision: The commit of ``hub_name`` from which nodes may download its experts; empty if there is none.
        expert_file_bytes: The size of its experts in files.
        other_file_bytes: The size of its other weights in files.
        files: Its files on the hub, by which nodes find its experts there once ``revision`` is gone.
    """

    digest: Digest
    name: Name
    hub_name: Name
    manifest_bytes: ByteCount
    encoder_digest: Digest | None
    trunk_bytes: ByteCount
    experts: Annotated[int, Meta(ge=1, lt=1 << 32)]
    expert_bytes_total: Annotated[int, Meta(ge=1, lt=1 << 50)]
    expert_bytes_max: Annotated[int, Meta(ge=1, lt=1 << 50)]
    compact_percent: Annotated[int, Meta(ge=1, le=100)] = 100
    head_bytes: ByteCount | None = None
    context: ContextNeeds = ContextNeeds()
    gpus_max: Annotated[int, Meta(ge=0, le=1)] | None = None
    revision: Annotated[str, Meta(max_length=REVISION_CHARS_MAX)] = ""
    expert_file_bytes: ByteCount = 0
    other_file_bytes: ByteCount = 0
    files: FileDigests = FileDigests()

    @property
    def origin(self) -> str:
        """``owner/name[:tag]@commit``, or an empty string if nodes cannot download it."""
        return self.revision and f"{self.hub_name}@{self.revision}"

    @property
    def names(self) -> list[str]:
        """Its name, and the one on the hub, unless that means the main branch while this is another."""
        return [self.name] if "@" in self.name else list(dict.fromkeys(filter(None, (self.name, self.hub_name))))

    @property
    def needs(self) -> ModelNeeds:
        """Its sizes, for deciding whether it fits."""
        compact_bytes = max(1, self.expert_bytes_total * self.compact_percent // 100)
        sizes = self.trunk_bytes, self.expert_bytes_total, self.expert_bytes_max, compact_bytes
        return ModelNeeds(*sizes, self.head_bytes, self.context, self.gpus_max)


NO_MODEL = ModelRef("0" * 40, "no model", "", 0, None, 0, 1, 1, 1)
"""Stands for the model of a mesh that shares none: in handshakes, in reports, and as `Switch.previous`."""

type SwitchId = tuple[Generation, NodeName]
"""A switch's number and the node that proposed it. The greater id is the later switch."""


class Switch(msgspec.Struct, frozen=True, array_like=True):
    """One ``meshmoe model use`` or one change of turns, and how far it has come.

    Attributes:
        number: The proposer's wall clock in milliseconds, but greater than every number that it has seen.
        by: The proposer.
        model: The model to switch to.
        previous: The model to return to if the switch fails.
        forced: Whether the check of the mesh's memory is skipped.
        outcome: How it has ended; None while it is in progress.
        failure: The words for an outcome that is a failure.
        may_sleep: Whether the model sleeps when it is idle.
        previous_may_sleep: The same for the previous model.
        is_turn: Whether a request has asked for a model that is shared already. No weights move then.
        is_download: Whether it is the record of `meshmoe.mesh.switching.download`, whose model has only a stand-in
            for its digest until it is held.
        damaged_file: For such a record, the file that differed from the publisher's. Nodes delete their parts of it.
    """

    number: Generation
    by: NodeName
    model: ModelRef
    previous: ModelRef
    forced: bool = False
    outcome: Outcome | None = None
    failure: Text = ""
    may_sleep: bool = False
    previous_may_sleep: bool = False
    is_turn: bool = False
    is_download: bool = False
    damaged_file: Text = ""

    @property
    def id(self) -> SwitchId:
        """Identifies the switch from its proposal to its end."""
        return self.number, self.by

    @property
    def rank(self) -> tuple[SwitchId, int, bytes]:
        """The order in which records replace each other. The encoding breaks ties, such as two reasons to refuse.

        ``held`` beats a failure, because the previous model may be deleted once any node has seen the new one held.
        """
        return self.id, {None: 0, Outcome.HELD: 2}.get(self.outcome, 1), msgspec.msgpack.encode(self)

    @property
    def has_failed(self) -> bool:
        """Whether it was refused before its decision, or reverted after it."""
        return self.outcome not in (None, Outcome.HELD)

    def failed(self, outcome: Outcome, reason: str) -> Switch:
        """Return the record of its failure. A reason that is too long loses its middle."""
        failure = reason if len(reason) <= TEXT_CHARS_MAX else f"{reason[:90]} ... {reason[95 - TEXT_CHARS_MAX :]}"
        return msgspec.structs.replace(self, outcome=outcome, failure=failure)


class SharedRef(msgspec.Struct, frozen=True, array_like=True):
    """A model that the mesh shares, and whether it sleeps when it is idle."""

    ref: ModelRef
    may_sleep: bool = False


class SharedList(msgspec.Struct, frozen=True, array_like=True):
    """The shared models as earlier releases stored them, the default one first, with the switches up to ``id``."""

    id: SwitchId
    models: tuple[SharedRef, ...]


class Sharing(msgspec.Struct, frozen=True, array_like=True):
    """The latest that a user has asked for one model: to share it, or to stop that if ``model`` is None."""

    id: SwitchId
    digest: Digest
    model: SharedRef | None = None


_FIRST: SwitchId = (1, "0")
"""Precedes every change. The model that a mesh began with is shared from then on."""

_SHARINGS_BYTES_MAX = 5120
"""The oldest records are forgotten beyond this size, which holds about 20 shared models and as many former ones."""


class Ledger(msgspec.Struct, frozen=True, array_like=True):
    """The last decided switch, any later proposal, and the shared models. Its gossip key is ``ledger``.

    The first two are kept apart so that a proposal that fails cannot undo a switch that has succeeded elsewhere. Each
    model has its own record in ``sharings``, so that changes to different models commute.
    """

    decided: Switch | None = None
    proposed: Switch | None = None
    shared: SharedList | None = None
    sharings: tuple[Sharing, ...] = ()

    def __post_init__(self) -> None:
        """Validate the proposal. msgspec also calls this when it decodes."""
        if self.proposed is not None and self.proposed.outcome == Outcome.HELD:
            raise ValueError("a switch cannot be held before it is decided")
        if self.proposed is not None and self.proposed.model.experts > EXPERTS_MAX:
            raise ValueError("the proposed model has too many experts")

    def merged(self, other: Ledger) -> Ledger:
        """Return the ledger that has the later records of both."""
        if other == self:
            return self
        decided = _later(self.decided, other.decided)
        proposed = _later(self.proposed, other.proposed)
        if decided is not None and proposed is not None and proposed.id <= decided.id:
            proposed = None
        lists = filter(None, (self.shared, other.shared))
        shared = max(lists, key=lambda one: (one.id, msgspec.msgpack.encode(one)), default=None)
        sharings = _latest_sharings([*self._all_sharings(), *other._all_sharings()])
        while len(sharings) > 1 and len(msgspec.msgpack.encode([shared, sharings])) > _SHARINGS_BYTES_MAX:
            sharings.pop()
        return Ledger(decided, proposed, shared, tuple(sharings))

    def _all_sharings(self) -> list[Sharing]:
        """Return the records, and those that the decided switch implies: both of its models are shared."""
        found = list(self.sharings)
        if (switch := self.decided) is not None:
            found.append(Sharing(_FIRST, switch.previous.digest, SharedRef(switch.previous, switch.previous_may_sleep)))
            if switch.outcome == Outcome.HELD and not switch.is_turn:
                found.append(Sharing(switch.id, switch.model.digest, SharedRef(switch.model, switch.may_sleep)))
        return [one for one in found if one.digest != NO_MODEL.digest]

    def _listed(self) -> list[Sharing]:
        """Return one record for each model that is or was shared, the latest first."""
        stored = self.shared
        found = [one for one in _latest_sharings(self._all_sharings()) if stored is None or one.id > stored.id]
        earlier = [] if stored is None else [Sharing(stored.id, one.ref.digest, one) for one in stored.models]
        return found + [one for one in earlier if all(one.digest != other.digest for other in found)]

    @property
    def last_id(self) -> SwitchId:
        """The id of the latest record."""
        return max((one.id for one in (self.latest, self.shared, *self.sharings) if one is not None), default=(0, "-"))

    @property
    def shared_models(self) -> tuple[SharedRef, ...]:
        """The models that take turns, the default one first. Empty if no switch has been decided."""
        models = [one.model for one in self._listed() if one.model is not None]
        if (switch := self.decided) is not None:
            is_chosen = switch.outcome is None and not switch.is_turn
            models.insert(0 if is_chosen else len(models), SharedRef(self._chosen, self.may_sleep))
        by_name: dict[str, SharedRef] = {}
        for one in models:  # A new revision replaces the model of its name, unless that is still the current one.
            is_known = any(one.ref.digest == other.ref.digest for other in by_name.values())
            if one.ref != NO_MODEL and not is_known:
                is_current = one.ref.digest == self.model_digest
                by_name.setdefault(one.ref.digest if is_current and one.ref.name in by_name else one.ref.name, one)
        return tuple(by_name.values())

    def with_default(self, change: SwitchId, model: SharedRef) -> Ledger:
        """Return the ledger in which a model is shared, and is the default one."""
        return self.merged(Ledger(sharings=(Sharing(change, model.ref.digest, model),)))

    def without(self, change: SwitchId, model: ModelRef) -> Ledger:
        """Return the ledger in which a model is not shared, and neither are the revisions that it has replaced."""
        shown = {one.ref.digest for one in self.shared_models}
        named = [one.digest for one in self._listed() if one.model is not None and one.model.ref.name == model.name]
        digests = {model.digest, *(digest for digest in named if digest not in shown)}
        return self.merged(Ledger(sharings=tuple(Sharing(change, digest) for digest in digests)))

    @property
    def serves_unshared(self) -> bool:
        """Whether the last switch has ended with a model that a user has stopped sharing."""
        is_settled = self.decided is not None and self.loading is None
        return is_settled and any(one.digest == self.model_digest and one.model is None for one in self._listed())

    @property
    def model(self) -> ModelRef | None:
        """The model that the mesh should serve. None if no switch has succeeded, so that it is as it began."""
        return None if self.decided is None or self.model_digest == NO_MODEL.digest else self._chosen

    @property
    def model_digest(self) -> str | None:
        """The digest that every node must have, which may be that of `NO_MODEL`. None if no switch has been decided."""
        return None if self.decided is None else self._chosen.digest

    @property
    def _chosen(self) -> ModelRef:
        assert self.decided is not None
        return self.decided.previous if self.decided.has_failed else self.decided.model

    @property
    def may_sleep(self) -> bool:
        """Whether `model` was shared on the terms that it sleeps when it is idle."""
        if self.decided is None:
            return False
        return self.decided.previous_may_sleep if self.decided.has_failed else self.decided.may_sleep

    @property
    def waiting_models(self) -> list[ModelRef]:
        """The shared models whose turn it is not."""
        return [one.ref for one in self.shared_models if one.ref.digest != self.model_digest]

    def replaced_digests(self) -> set[str]:
        """Return the digests of the downloads that a complete update has replaced, so that nodes may delete them.

        A name without an owner, as earlier releases stored, may belong to several models, which are all kept.
        """
        if self.preparing or self.loading:
            return set()
        shared = [one.ref for one in self.shared_models]
        updated = {(ref.name, ref.hub_name) for ref in shared if ref.origin and "/" in ref.name}
        listed = [one.model.ref for one in self._listed() if one.model is not None]
        replaced = {ref.digest for ref in listed if ref.origin and (ref.name, ref.hub_name) in updated}
        retried = [switch.model for switch in (self.decided, self.proposed) if switch is not None]
        return replaced - {ref.digest for ref in (*shared, *retried)}

    @property
    def preparing(self) -> Switch | None:
        """The proposal that nodes are preparing for, if there is one."""
        return self.proposed if self.proposed is not None and self.proposed.outcome is None else None

    @property
    def loading(self) -> Switch | None:
        """The decided switch, while the mesh does not hold its model fully yet."""
        return self.decided if self.decided is not None and self.decided.outcome is None else None

    @property
    def latest(self) -> Switch | None:
        """The most recent switch, at whatever stage."""
        return self.proposed or self.decided

    def find(self, switch: SwitchId) -> Switch | None:
        """Return a switch, unless a later one has replaced it."""
        return next((one for one in (self.decided, self.proposed) if one is not None and one.id == switch), None)

    def stage_of(self, switch: Switch) -> str:
        """Name the stage of a download, or of one of the ledger's two switches."""
        if switch == self.proposed or switch.is_download:
            return "refused" if switch.has_failed else "preparing"
        return "reverted" if switch.has_failed else switch.outcome or "loading"

    def needed(self) -> set[str]:
        """Return the digests of the models whose weights must be kept: the mesh's, and both sides of a switch."""
        models = [self.model]
        for switch in filter(None, (self.preparing, self.loading)):
            models += [switch.model, switch.previous]
        return {model.digest for model in models if model is not None}


def _latest_sharings(records: list[Sharing]) -> list[Sharing]:
    """Return the latest record of each model, the latest of all first. The encoding breaks ties."""
    by_digest: dict[str, Sharing] = {}
    for one in sorted(records, key=lambda one: (one.id, msgspec.msgpack.encode(one)), reverse=True):
        by_digest.setdefault(one.digest, one)
    return list(by_digest.values())


def _later(one: Switch | None, other: Switch | None) -> Switch | None:
    return max(filter(None, (one, other)), key=lambda switch: switch.rank, default=None)


class Preparation(msgspec.Struct, frozen=True, array_like=True):
    """How far one node has prepared for a proposal.

    Attributes:
        switch: The proposal's id.
        capacity_bytes: The memory that the node would have for the model's experts.
        has_trunk: Whether peers can fetch the trunk and the small files from it.
        stored: A little-endian bitmap of the experts on its disk, numbered layer by layer.
        done_bytes: The bytes that it has fetched.
        total_bytes: The bytes that it intends to fetch.
        ready: Whether it has fetched its share and checked that the model loads.
        arithmetic: How it would compute the model; empty if it has not loaded the model on trial.
        bytes_per_s: The recent rate at which it fetches.
        disk_bytes: How much of the experts its disk can take, counted like ``capacity_bytes``; None for no limit.
        can_download: Whether it takes a part of the experts that are on no disk; None until ``stored`` is complete.
        awaits_hub: Whether it has open requests to the hub. The hub's client limits that wait, as it does for ``pull``.
        verified_bytes: How much of a download it has checked against the publisher's digests.
    """

    switch: SwitchId
    capacity_bytes: ByteCount
    has_trunk: bool = False
    stored: Annotated[bytes, Meta(max_length=EXPERTS_MAX // 8)] = b""
    done_bytes: ByteCount = 0
    total_bytes: ByteCount = 0
    ready: bool = False
    arithmetic: Text = ""
    bytes_per_s: ByteCount = 0
    disk_bytes: ByteCount | None = None
    can_download: bool | None = None
    awaits_hub: bool = False
    verified_bytes: ByteCount = 0

    @property
    def space_bytes(self) -> int:
        """How much of the experts it can both store and hold."""
        return self.capacity_bytes if self.disk_bytes is None else min(self.capacity_bytes, self.disk_bytes)


class SwitchReport(msgspec.Struct, frozen=True, array_like=True):
    """One node's part in a switch. Its gossip key is ``switch``.

    Attributes:
        model_digest: The model of the node's current run, if that is known.
        preparation: Its progress on the current proposal.
    """

    model_digest: Digest | None = None
    preparation: Preparation | None = None


class DownloadReport(msgspec.Struct, frozen=True, array_like=True):
    """A node's copy of the record of the mesh's latest download, and its part in it. Its gossip key is ``download``."""

    download: Switch
    preparation: Preparation | None = None

    def __post_init__(self) -> None:
        """Validate the record. msgspec also calls this when it decodes."""
        if self.download.model.experts > EXPERTS_MAX:
            raise ValueError("the model has too many experts")
