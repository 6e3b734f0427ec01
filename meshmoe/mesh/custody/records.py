"""One node's custody records for all experts, and the state file that survives a restart.

Experts with equal records share one, so a transition costs the same for a thousand of them as for one.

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
from collections import defaultdict
from collections.abc import Callable
from functools import cached_property
from typing import Annotated

import msgspec
from msgspec import Meta

from meshmoe.core.errors import CheckpointError
from meshmoe.core.expert_sets import NO_EXPERTS, ExpertMap, ExpertSet, ExpertSizes, indices_of, union
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Digest, ExpertIndex, Generation, LayerIndex, NodeName
from meshmoe.mesh.custody.rule import (
    NO_CLAIM,
    SLOTS_MAX,
    Ask,
    AskId,
    Claim,
    Custody,
    CustodyRule,
    Epoch,
    NodeRun,
    Slot,
    stamp_of,
)
from meshmoe.mesh.custody.stamps import Stamps, entries_of
from meshmoe.mesh.gossip.values import Claims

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
    """This node's `Custody` record of every expert, and the changes that are not yet persisted or published.

    Attributes:
        resident: The experts whose weights are here.
        claims: The standing claims, as numbers of `stamp_of`.
        claimed_bytes: The total size of the experts in this node's custody.
        asks: The outstanding questions.
        restored: The experts that were in this node's custody when its previous run ended.
    """

    def __init__(
        self, node_run: NodeRun, model_digest: str, sizes: ExpertSizes, rule: CustodyRule, state: CustodyState | None
    ) -> None:
        """Create the records of a new run, whose generation is above that of an earlier run's ``state``, if any."""
        self.node_run = node_run
        self._rule = rule
        self._model_digest = model_digest
        self._sizes = sizes
        self._records = ExpertMap[Custody]()
        self.resident = NO_EXPERTS
        self.claims = ExpertMap[int]()
        self.claimed_bytes = 0
        self.asks = ExpertMap[Ask]()
        self.restored = NO_EXPERTS
        self._questions = 0
        self._layers: dict[int, list[MintedClaim]] = {}
        """The entries of the state file, as of the last flush."""
        self._changed = NO_EXPERTS
        """The experts whose claims have changed since then."""
        self._must_persist = True  # the generation, before anything is sent
        if state is not None:
            self._restore(state)

    @property
    def standing(self) -> ExpertSet:
        """The experts in this node's custody."""
        return self.claims.experts

    def in_slot(self, slot: int) -> ExpertSet:
        """Return the experts on which this node has a claim in a slot."""
        return union(experts for stamp, experts in self.claims.groups() if stamp % SLOTS_MAX == slot)

    def records(self, experts: ExpertSet) -> list[tuple[Custody, ExpertSet]]:
        """Return the distinct records of some experts, each with the experts that have it."""
        return self._records.split(experts, _BLANK)

    # -- transitions ------------------------------------------------------------

    def loaded(self, experts: ExpertSet) -> None:
        """Record that experts have become resident."""
        self._change(experts, self._rule.loaded)

    def dropped(self, experts: ExpertSet) -> None:
        """Record that experts are being dropped. From now on no question about them is answered with yes."""
        self._change(experts, self._rule.dropped)

    def forfeit(self, experts: ExpertSet) -> None:
        """End our claims, where they stand, because the weights are damaged. To the rule, this is a crash."""
        self._change(experts, lambda record: record._replace(claim=None, ask=None))

    def see(self, experts: ExpertSet, slot: int, claim: Claim) -> None:
        """Record another node's claims. Only their epoch matters later, and the minter's name would split records."""
        anonymous = NO_CLAIM._replace(epoch=claim.epoch)
        self._change(experts, lambda record: self._rule.see(record, slot, anonymous))

    def mint(self, experts: ExpertSet, slot: int) -> None:
        """Become custodian, or renew the claims that stand in the slot."""
        self._change(experts, lambda record: self._rule.mint(record, slot, self.node_run))
        self._must_persist = True

    def askable(self, experts: ExpertSet, slot: int, claim: Claim, slots: int) -> ExpertSet:
        """Return those of some experts for which `CustodyRule.may_ask` is true."""
        return union(some for record, some in self.records(experts) if self._rule.may_ask(record, slot, claim, slots))

    def ask(self, experts: ExpertSet, slot: int, peer: NodeId, until_s: float) -> AskId:
        """Record one question to ``peer`` about some experts, and return its id."""
        earlier = self._questions
        self._questions += 1

        def ask(record: Custody) -> Custody:
            # One count for all experts numbers each one's questions uniquely too, and lets equal records stay equal.
            return self._rule.ask(record._replace(asks=earlier), slot, peer, self.node_run, until_s)._replace(asks=0)

        self._change(experts, ask)
        return AskId(self.node_run.generation, self._questions)

    def answers(self, experts: ExpertSet, slot: int) -> Stamps:
        """Return the claims with which the rule answers a question about some experts."""
        claims = ((self._rule.answer(record, slot), some) for record, some in self.records(experts))
        return [(stamp_of(slot, claim), some) for claim, some in claims if claim is not None]

    def confirmed(self, experts: ExpertSet, ask_id: AskId, slot: int, claim: Claim, now_s: float) -> ExpertSet:
        """Apply a positive answer by the minter of ``claim``, and return the experts whose claims it has released."""
        before = self.standing
        self.see(experts, slot, claim)
        self._change(experts, lambda record: self._rule.confirmed(record, ask_id, slot, claim.node, claim, now_s))
        return before - self.standing

    def denied(self, experts: ExpertSet, ask_id: AskId) -> None:
        """Apply a negative answer."""
        self._change(experts, lambda record: self._rule.denied(record, ask_id))

    def expire(self, experts: ExpertSet, now_s: float) -> None:
        """Forget the questions about some experts that have timed out."""
        self._change(experts, lambda record: self._rule.expire(record, now_s))

    def _change(self, experts: ExpertSet, transition: Callable[[Custody], Custody]) -> None:
        """Apply a transition to the records of some experts, and update what is derived from them."""
        for before, some in self.records(experts):
            after = transition(before)
            if after == before:
                continue
            self._records.put(some, after)
            if after.resident != before.resident:
                self.resident ^= some
            if after.ask is None:
                self.asks.remove(some)
            else:
                self.asks.put(some, after.ask)
            if after.claim != before.claim:
                self._changed |= some
                self.claims.remove(some)
                if after.claim is not None:
                    self.claims.put(some, stamp_of(after.slot, after.claim))
                self.claimed_bytes = self._sizes.bytes_of(self.standing)

    # -- persisting and publishing ------------------------------------------------------------

    def flush(self) -> tuple[CustodyState | None, tuple[Claims, ...]]:
        """Return the state to persist, and the claims to publish after that, for the changes since the last call."""
        claims: tuple[Claims, ...] = ()
        if self._changed:
            layers = self._changed.layers()
            self._changed = NO_EXPERTS
            self._layers |= {layer: self._file_entries(layer) for layer in layers}
            entries = entries_of(self.claims.groups())
            claims = tuple(entries.get(layer, Claims(layer)) for layer in layers)
        if not self._must_persist:
            return None, claims
        self._must_persist = False
        minted = dict(sorted(self._layers.items()))
        return CustodyState(self._model_digest, self.node_run.node, self.node_run.generation, minted), claims

    def _file_entries(self, layer: int) -> _Layer:
        entries = _Layer()
        for record, experts in self.records(self._sizes.experts.in_layer(layer)):
            indices = indices_of(experts.layers()[layer])
            for slot, epoch in enumerate(record.minted):
                if epoch:
                    stands = record.claim is not None and record.slot == slot
                    entries += (MintedClaim(index, slot, epoch, stands) for index in indices)
        return entries

    def _restore(self, state: CustodyState) -> None:
        by_epochs = defaultdict[tuple[int, ...], list[ExpertId]](list)
        standing = []
        for expert, claims in state.claims().items():
            minted = list(_BLANK.minted)
            for claim in claims:
                minted[claim.slot] = claim.epoch
            by_epochs[tuple(minted)].append(expert)
            if any(claim.standing for claim in claims):
                standing.append(expert)
        for epochs, listed in by_epochs.items():
            experts = self._sizes.experts & ExpertSet.of(listed)
            self._records.put(experts, self._rule.restarted(Custody(minted=epochs), disk=True))
            self._changed |= experts
        self.restored = self._sizes.experts & ExpertSet.of(standing)
