"""One node's custody records for all experts, the state file that survives a restart, and its memory budget.

Only this module changes a record. Every change goes through the custody rule. `CustodyRecords.flush` returns what must
be persisted and published as a result, and the state machine does that before any other effect of the same event. So
the file is on disk

- before a new process run sends anything, because a generation must never be used twice;
- before a claim is published or used in an answer, because a node's claims only rise (invariant S4).

No expert's safety depends on the file: a node whose disk is lost or damaged rejoins empty, which the exhaustive check
covers. A release need not be written first: a claim that the file wrongly shows as standing only makes the next run
load that expert first.
"""

from __future__ import annotations

import hashlib
from collections.abc import Container, Mapping
from functools import cached_property
from typing import Annotated

import msgspec
from msgspec import Meta

from meshmoe.core.errors import CheckpointError
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Digest, ExpertIndex, Generation, LayerIndex, NodeName
from meshmoe.mesh.custody.rule import SLOTS_MAX, AskId, Claim, Custody, CustodyRule, Epoch, NodeRun, Slot, stamp_of
from meshmoe.mesh.gossip.messages import Claims

_MAGIC = b"meshmoe custody 1\n"
_DIGEST_BYTES = 20


class MintedClaim(msgspec.Struct, frozen=True, array_like=True):
    """The last claim that this node minted for one expert in one slot. It usually encodes to five bytes."""

    index: ExpertIndex
    slot: Slot
    epoch: Epoch
    standing: bool


class _Layer(list[MintedClaim]):
    """One layer's claims, which never change. The file is written for every new claim, but these are encoded once."""

    @cached_property
    def encoded(self) -> msgspec.Raw:
        return msgspec.Raw(msgspec.msgpack.encode(list(self)))


class CustodyState(msgspec.Struct, frozen=True, array_like=True):
    """The file's contents.

    Attributes:
        model_digest: The digest of the model that the claims refer to.
        node: The node that minted them.
        generation: The last process run that wrote the file.
        layers: Claims minted, by layer.
    """

    model_digest: Digest
    node: NodeName
    generation: Generation
    layers: dict[LayerIndex, Annotated[list[MintedClaim], Meta(max_length=65_536 * SLOTS_MAX)]] = {}

    def encode(self) -> bytes:
        """Encode the file: a line that names the format, a digest of the payload, and the payload."""
        layers = {at: minted.encoded if isinstance(minted, _Layer) else minted for at, minted in self.layers.items()}
        body = msgspec.msgpack.encode([self.model_digest, self.node, self.generation, layers])
        return _MAGIC + hashlib.blake2b(body, digest_size=_DIGEST_BYTES).digest() + body

    def claims(self) -> dict[ExpertId, list[MintedClaim]]:
        """Return the claims by expert."""
        found: dict[ExpertId, list[MintedClaim]] = {}
        for layer, minted in self.layers.items():
            for claim in minted:
                found.setdefault(ExpertId(layer, claim.index), []).append(claim)
        return found


def decode_state(data: bytes) -> CustodyState:
    """Decode the whole file of an earlier run; see `check_state`.

    Raises:
        CheckpointError: The file is damaged; the node then starts without it.
    """
    body = data[len(_MAGIC) + _DIGEST_BYTES :]
    digest = hashlib.blake2b(body, digest_size=_DIGEST_BYTES).digest()
    if data[: len(_MAGIC) + _DIGEST_BYTES] != _MAGIC + digest:
        raise CheckpointError("the custody state is damaged: this node rejoins without its earlier claims")
    try:
        return msgspec.msgpack.decode(body, type=CustodyState)
    except msgspec.MsgspecError as error:
        raise CheckpointError(f"the custody state cannot be read ({error}): rejoining without it") from error


def check_state(state: CustodyState, *, model_digest: str, node: str) -> None:
    """Check that a state is this node's, for the model that the mesh serves.

    Raises:
        CheckpointError: It is another model's or node's; the node then starts without it.
    """
    if state.model_digest != model_digest:
        raise CheckpointError(
            f"the custody state is of another model ({state.model_digest[:12]}): rejoining without it"
        )
    if state.node != node:
        raise CheckpointError(f"the custody state is of another node ({state.node}): rejoining without it")


def next_generation(state: CustodyState | None, wall_ms: int) -> int:
    """Return the generation of a run that starts now: wall-clock milliseconds, but above the last one on disk.

    A machine without a battery-backed clock may boot with a time in the past.
    """
    return wall_ms if state is None else max(wall_ms, state.generation + 1)


_BLANK = Custody()


class CustodyRecords:
    """This node's `Custody` record of every expert, and the changes that are not yet persisted or published."""

    def __init__(
        self,
        node_run: NodeRun,
        model_digest: str,
        expert_bytes: Mapping[ExpertId, int],
        rule: CustodyRule,
        state: CustodyState | None,
    ) -> None:
        """Create the records of a new run, whose generation is above that of an earlier run's ``state``, if any."""
        self.node_run = node_run
        self.rule = rule
        self._model_digest = model_digest
        self.claimed_bytes = 0
        """The total size of the experts in this node's custody."""
        self._expert_bytes = expert_bytes
        self._records = dict.fromkeys(expert_bytes, _BLANK)
        self._minted: dict[int, dict[tuple[int, int], MintedClaim]] = {}
        """The entries for the state file, by layer, and then by expert index and slot."""
        self._stamps: dict[int, dict[int, int]] = {}
        """The standing claims for gossip, by layer and expert index."""
        self._layers: dict[int, list[MintedClaim]] = {}
        """`_minted` as of the last flush."""
        self._changed_layers: set[int] = set()
        self._must_persist = True  # the generation, before anything is sent
        self.restored: set[ExpertId] = set()
        """Experts that were in this node's custody when its previous run ended."""
        self.asking: set[ExpertId] = set()
        """Experts with an outstanding question."""
        self._kept: set[ExpertId] = set()
        self.spare: set[ExpertId] = set()
        """Residents that are not in this node's custody."""
        for expert, minted in ({} if state is None else state.claims()).items():
            if expert in self._records:
                self._restore(expert, minted)

    def __contains__(self, expert: ExpertId) -> bool:
        """Whether the model has such an expert."""
        return expert in self._records

    def __getitem__(self, expert: ExpertId) -> Custody:
        """The record of an expert."""
        return self._records[expert]

    def get(self, expert: ExpertId) -> Custody | None:
        """The record of an expert; None if the model has no such expert."""
        return self._records.get(expert)

    def standing(self) -> list[ExpertId]:
        """Experts in this node's custody."""
        return list(self._kept)

    # -- transitions ------------------------------------------------------------

    def loaded(self, expert: ExpertId) -> None:
        """The expert has become resident."""
        self._put(expert, self.rule.loaded(self._records[expert]))

    def dropped(self, expert: ExpertId) -> None:
        """Record that the expert is being dropped. From now on no question about it is answered with yes."""
        self._put(expert, self.rule.dropped(self._records[expert]))

    def forfeit(self, expert: ExpertId) -> None:
        """End our claim, if one stands, because the weights are damaged. To the rule, this is a crash."""
        record = self._records[expert]
        self._put(expert, record._replace(claim=None, ask=None))
        self.asking.discard(expert)
        if record.claim is not None:
            self.claimed_bytes -= self._expert_bytes[expert]
            self._note_claims(expert)

    def see(self, expert: ExpertId, slot: int, claim: Claim) -> None:
        """Record another node's claim."""
        self._records[expert] = self.rule.see(self._records[expert], slot, claim)

    def mint(self, expert: ExpertId, slot: int) -> None:
        """Become custodian, or renew the claim that stands in the slot."""
        if self._records[expert].claim is None:
            self.claimed_bytes += self._expert_bytes[expert]
        self._put(expert, self.rule.mint(self._records[expert], slot, self.node_run))
        self._note_claims(expert)
        self._must_persist = True

    def ask(self, expert: ExpertId, slot: int, peer: NodeId, until_s: float) -> AskId:
        """Record a question to ``peer`` and return its id."""
        record = self._records[expert] = self.rule.ask(self._records[expert], slot, peer, self.node_run, until_s)
        assert record.ask is not None
        self.asking.add(expert)
        return record.ask.id

    def answered(
        self, expert: ExpertId, ask_id: AskId, slot: int, peer: NodeId, claim: Claim | None, now_s: float
    ) -> bool:
        """Apply a positive answer, and return whether it released our claim."""
        before = self._records[expert]
        if claim is not None:
            self.see(expert, slot, claim)
            after = self.rule.confirmed(self._records[expert], ask_id, slot, peer, claim, now_s)
        else:
            after = self.rule.denied(before, ask_id)
        self._put(expert, after)
        if after.ask is None:
            self.asking.discard(expert)
        released = before.claim is not None and after.claim is None
        if released:
            self.claimed_bytes -= self._expert_bytes[expert]
            self._note_claims(expert)
        return released

    def expire(self, now_s: float) -> list[ExpertId]:
        """Forget questions that have timed out, and return their experts."""
        over = []
        for expert in list(self.asking):
            record = self._records[expert] = self.rule.expire(self._records[expert], now_s)
            if record.ask is None:
                self.asking.discard(expert)
                over.append(expert)
        return over

    def ask_deadline_s(self) -> float:
        """Return when the next question times out."""
        asks = (self._records[expert].ask for expert in self.asking)
        return min((ask.until_s for ask in asks if ask is not None), default=float("inf"))

    # -- persisting and publishing ------------------------------------------------------------

    def flush(self) -> tuple[CustodyState | None, tuple[Claims, ...]]:
        """Return the state to persist, and the claims to publish after that, for the changes since the last call."""
        for layer in self._changed_layers:
            self._layers[layer] = _Layer(self._minted[layer].values())
        state = None
        if self._must_persist:
            layers = {layer: minted for layer, minted in sorted(self._layers.items()) if minted}
            state = CustodyState(self._model_digest, self.node_run.node, self.node_run.generation, layers)
        claims = tuple(Claims.of(layer, self._stamps[layer]) for layer in sorted(self._changed_layers))
        self._changed_layers.clear()
        self._must_persist = False
        return state, claims

    def _put(self, expert: ExpertId, record: Custody) -> None:
        self._records[expert] = record
        (self.spare.add if record.resident and record.claim is None else self.spare.discard)(expert)
        (self._kept.discard if record.claim is None else self._kept.add)(expert)

    def _note_claims(self, expert: ExpertId) -> None:
        """Update one expert's entries for the state file and for gossip."""
        record = self._records[expert]
        minted = self._minted.setdefault(expert.layer, {})
        for slot, epoch in enumerate(record.minted):
            if epoch:
                stands = record.claim is not None and record.slot == slot
                minted[expert.index, slot] = MintedClaim(expert.index, slot, epoch, stands)
        stamps = self._stamps.setdefault(expert.layer, {})
        if record.claim is None:
            stamps.pop(expert.index, None)
        else:
            stamps[expert.index] = stamp_of(record.slot, record.claim)
        self._changed_layers.add(expert.layer)

    def _restore(self, expert: ExpertId, claims: list[MintedClaim]) -> None:
        minted = list(_BLANK.minted)
        for claim in claims:
            minted[claim.slot] = claim.epoch
        self._records[expert] = self.rule.restarted(Custody(minted=tuple(minted)), disk=True)
        self._note_claims(expert)
        if any(claim.standing for claim in claims):
            self.restored.add(expert)


class Memory:
    """Accounts for resident and reserved experts, so that reservations never exceed the capacity (invariant S3).

    An expert that is being dropped keeps its reservation until the runtime reports that the memory is free.

    Attributes:
        paged: The experts that were admitted beyond the capacity, to be paged from disk, with their sizes.
        overdraft_bytes: How far takeovers may exceed the capacity, on a node that can page. Two full nodes could
            otherwise exchange only one expert at a time, and wait for gossip after each.
    """

    def __init__(self, capacity_bytes: int) -> None:
        self.capacity_bytes = capacity_bytes
        self._taken: dict[ExpertId, int] = {}
        self.taken_bytes = 0
        self.paged: dict[ExpertId, int] = {}
        self.overdraft_bytes = 0

    def __contains__(self, expert: ExpertId) -> bool:
        return expert in self._taken

    @property
    def free_bytes(self) -> int:
        """The unreserved capacity; negative if the capacity was lowered below what is reserved."""
        return self.capacity_bytes - self.taken_bytes

    def reserve(self, expert: ExpertId, size_bytes: int, *, overdraw: bool = False) -> bool:
        """Reserve memory for an expert, and return whether it fits. Reserving twice has no effect."""
        if expert in self._taken:
            return True
        if size_bytes > self.free_bytes + (self.overdraft_bytes if overdraw else 0):
            return False
        self._taken[expert] = size_bytes
        self.taken_bytes += size_bytes
        return True

    def page(self, expert: ExpertId, size_bytes: int) -> None:
        """Admit an expert that does not fit. It takes none of the capacity, so it delays no planned expert."""
        self._taken[expert] = 0
        self.paged[expert] = size_bytes

    def admit_paged(self, wanted: Container[ExpertId]) -> None:
        """Give free capacity to the paged experts that are to stay."""
        while (expert := next((one for one in self.paged if one in wanted), None)) is not None:
            if self.paged[expert] > self.free_bytes:
                return
            self._taken[expert] = self.paged.pop(expert)
            self.taken_bytes += self._taken[expert]

    def free(self, expert: ExpertId) -> None:
        """Release an expert's reservation, if it has one."""
        self.taken_bytes -= self._taken.pop(expert, 0)
        self.paged.pop(expert, None)
