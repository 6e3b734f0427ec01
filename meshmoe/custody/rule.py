"""The custody rule: when a claim may be minted, and when it may be released. Everything else is policy.

The rule in words:

1. **Mint** only for weights that are resident and whose digest was verified; in at most one slot of an expert at a
   time; with an epoch above every epoch seen in the slot, and above every one that this node ever minted there.
2. **Answer** a question about a slot with the claim that stands there *now*, never with one that stood once, never on
   the ground of merely holding the weights, and never while a question of one's own is out.
3. **Release** a claim only when a question that this life asked is answered within the suspicion timeout, by its
   addressee, with a greater claim of the same slot; or, when one slot is all that is wanted, with any claim of another.
4. **Drop** weights only while no claim stands.

A *claim* is a promise: "I hold this expert's weights and shall not drop them until a greater claim stands". An expert
has one *slot* for every copy that must outlive a crash; each slot has its own chain of claims, and claims of different
slots are never compared. A claim *stands* from the moment its minter made it until the minter releases it, renews it by
a greater one, or crashes; nobody but the minter can know whether it stands.

docs/decisions/custody-rule.md has the proof. The functions below are pure; the custodian calls them, and so does the
exhaustive check (tests/custody/exhaustive), which tries every order of events. They are methods of an object only so
that the check can be handed broken ones.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple, TypeVar

from msgspec import Meta

from meshmoe.core.ids import NodeId

_T = TypeVar("_T")


SLOTS_MAX = 2
"""Slots of an expert, where capacity allows: with two, one crash in a repair window is survived."""

Slot = Annotated[int, Meta(ge=0, lt=SLOTS_MAX)]
Epoch = Annotated[int, Meta(ge=1, lt=1 << 53)]


class Claim(NamedTuple):
    """One promise of one life of one node, in one slot of one expert.

    Claims of a slot are ordered as tuples: by epoch, then by name, then by generation. The epoch of a new claim exceeds
    every epoch that its minter has seen in the slot, so that later claims win wherever news has travelled; where it has
    not, any total order will do, as long as all nodes have the same one.

    Attributes:
        epoch: Grows with every claim of the slot; 0 only in `NO_CLAIM`.
        node: The minter.
        generation: The minter's life: a claim ends with it.
    """

    epoch: int
    node: NodeId
    generation: int


NO_CLAIM = Claim(0, NodeId(""), 0)
"""Less than every claim."""


def stamp_of(slot: int, claim: Claim) -> int:
    """Slot and epoch as the one number that gossip's `Claims` have for an expert; their owner is the minter."""
    return claim.epoch * SLOTS_MAX + slot


def claim_of(stamp: int, node: NodeId, generation: int) -> tuple[int, Claim]:
    """Slot and claim of a gossiped number."""
    epoch, slot = divmod(stamp, SLOTS_MAX)
    return slot, Claim(epoch, node, generation)


class NodeRun(NamedTuple):
    """Who a node is from one start to the next."""

    node: NodeId
    generation: int


class AskId(NamedTuple):
    """Names one question of one life about one expert; the answer repeats it, so that no other question can take it."""

    generation: int
    number: int


class Ask(NamedTuple):
    """The question that a custodian has put to another one, and waits to have answered.

    Attributes:
        id: Names the question.
        slot: The slot asked about.
        peer: Who was asked.
        until_s: Answers that come then or later are not believed: the peer may have crashed meanwhile.
    """

    id: AskId
    slot: int
    peer: NodeId
    until_s: float


class Custody(NamedTuple):
    """What one node keeps about one expert. The empty record is that of a node that has never heard of the expert.

    Attributes:
        resident: Whether the weights are here, verified and ready to compute.
        slot: The slot in which a claim of ours stands; meaningless while ``claim`` is None.
        claim: Our standing claim. At most one, in one slot: two slots on one node would fall in one crash.
        minted: By slot, the greatest epoch that we ever minted; of earlier lives too, where a disk remembers.
        seen: By slot, the greatest claim that we know of, ours or another's, standing or not. It only rises.
        ask: The question that is out.
        asks: How many questions this life has asked.
    """

    resident: bool = False
    slot: int = 0
    claim: Claim | None = None
    minted: tuple[int, ...] = (0,) * SLOTS_MAX
    seen: tuple[Claim, ...] = (NO_CLAIM,) * SLOTS_MAX
    ask: Ask | None = None
    asks: int = 0


class CustodyRule:
    """Transitions of a `Custody` record; each returns a new one. ``may_...`` guards tell what is allowed."""

    def loaded(self, custody: Custody) -> Custody:
        """The weights have become resident and their digest was verified."""
        return custody._replace(resident=True)

    def see(self, custody: Custody, slot: int, claim: Claim) -> Custody:
        """Somebody's claim was heard of, by whatever way."""
        if claim <= custody.seen[slot]:
            return custody
        return custody._replace(seen=_put(custody.seen, slot, claim))

    def may_mint(self, custody: Custody, slot: int) -> bool:
        """Whether a claim may be minted in ``slot``: a first one, or a greater one where ours stands already."""
        return custody.resident and (custody.claim is None or custody.slot == slot)

    def mint(self, custody: Custody, slot: int, life: NodeRun) -> Custody:
        """Make the promise. The caller writes it to disk, then publishes it."""
        assert self.may_mint(custody, slot), "minted without weights, or in a second slot"
        epoch = max(custody.seen[slot].epoch, custody.minted[slot]) + 1
        claim = Claim(epoch, life.node, life.generation)
        return custody._replace(
            slot=slot,
            claim=claim,
            minted=_put(custody.minted, slot, epoch),
            seen=_put(custody.seen, slot, claim),
        )

    def may_ask(self, custody: Custody, slot: int, claim: Claim, slots: int) -> bool:
        """Whether to ask the minter of ``claim``, heard of in ``slot``, if it stands.

        Args:
            custody: The record.
            slot: Where the claim was made.
            claim: The claim heard of.
            slots: How many slots of the expert are wanted.
        """
        if custody.claim is None or claim.node == custody.claim.node:
            return False
        return claim > custody.claim if slot == custody.slot else slots == 1

    def ask(self, custody: Custody, slot: int, peer: NodeId, life: NodeRun, until_s: float) -> Custody:
        """Put a question; an earlier one is forgotten."""
        number = custody.asks + 1
        return custody._replace(ask=Ask(AskId(life.generation, number), slot, peer, until_s), asks=number)

    def answer(self, custody: Custody, slot: int) -> Claim | None:
        """What to say to whoever asks about ``slot``: our claim there, if it stands and no question of ours is out."""
        return custody.claim if custody.slot == slot and custody.ask is None else None

    def confirmed(
        self, custody: Custody, ask_id: AskId, slot: int, peer: NodeId, claim: Claim, now_s: float
    ) -> Custody:
        """An answer came: release our claim if the rule allows.

        Args:
            custody: The record.
            ask_id: The question, as the answer repeats it.
            slot: The slot that the answer speaks of.
            peer: Who answered.
            claim: The claim that stood there when the peer answered.
            now_s: Time now.

        Returns:
            The record without a standing claim, or as it was.
        """
        ask = custody.ask
        if ask is None or custody.claim is None or now_s >= ask.until_s:
            return custody
        if (ask_id, slot, peer, peer) != (ask.id, ask.slot, ask.peer, claim.node):
            return custody
        if slot == custody.slot and claim <= custody.claim:
            return custody
        return custody._replace(claim=None, ask=None)

    def denied(self, custody: Custody, ask_id: AskId) -> Custody:
        """The answer to a question was no: it is over."""
        return custody._replace(ask=None) if custody.ask is not None and custody.ask.id == ask_id else custody

    def expire(self, custody: Custody, now_s: float) -> Custody:
        """Forget a question whose time is over."""
        if custody.ask is None or now_s < custody.ask.until_s:
            return custody
        return custody._replace(ask=None)

    def may_drop(self, custody: Custody) -> bool:
        """Whether the weights may go."""
        return custody.claim is None

    def dropped(self, custody: Custody) -> Custody:
        """The weights are gone."""
        assert self.may_drop(custody), "dropped weights that are promised"
        return custody._replace(resident=False)

    def restarted(self, custody: Custody, *, disk: bool) -> Custody:
        """What a new life knows of the old one's record: with a disk, the epochs minted; else nothing."""
        return Custody(minted=custody.minted) if disk else Custody()


def _put(values: tuple[_T, ...], index: int, value: _T) -> tuple[_T, ...]:
    return (*values[:index], value, *values[index + 1 :])
