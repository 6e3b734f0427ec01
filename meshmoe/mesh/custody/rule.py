"""The custody rule: when a claim may be minted, and when it may be released. Everything else is policy.

The rule in words:

1. **Mint** only for weights that are resident and whose digest was verified; in at most one slot of an expert at a
   time; with an epoch above every epoch seen in the slot, and above every one that this node ever minted there.
2. **Answer** a question about a slot with the claim that stands there *now*, never with one that stood once, never on
   the ground of merely holding the weights, and never while a question of one's own is out.
3. **Release** a claim only when a question from this process run is answered within the suspicion timeout, by its
   addressee, with a greater claim of the same slot; or, when one slot is all that is wanted, with any claim of another.
4. **Drop** weights only while no claim stands.

A *claim* is a promise: "I hold this expert's weights and shall not drop them until a greater claim stands". An expert
has one *slot* for every copy that must outlive a crash; each slot has its own chain of claims, and claims of different
slots are never compared. A claim *stands* from the moment its minter made it until the minter releases it, renews it by
a greater one, or crashes; nobody but the minter can know whether it stands.

docs/decisions/custody-rule.md has the proof. The functions below are pure; the custodian calls them, and so does the
exhaustive check (tests/mesh/custody/exhaustive), which tries every order of events. They are methods of an object only
so that the check can be handed broken ones.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

from msgspec import Meta

from meshmoe.core.ids import NodeId

SLOTS_MAX = 2
"""Slots of an expert, where capacity allows: with two, one crash in a repair window is survived."""

type Slot = Annotated[int, Meta(ge=0, lt=SLOTS_MAX)]
type Epoch = Annotated[int, Meta(ge=1, lt=1 << 53)]


class Claim(NamedTuple):
    """A promise by one run of one node, in one slot of one expert.

    Claims of a slot are ordered as tuples: by epoch, then by name, then by generation. The epoch of a new claim exceeds
    every epoch that its minter has seen in the slot, so a later claim wins wherever gossip has arrived. Elsewhere any
    total order will do, as long as all nodes use the same one.

    Attributes:
        epoch: Grows with every claim of the slot; 0 only in `NO_CLAIM`.
        node: The minter.
        generation: The minter's process run; a claim ends with it.
    """

    epoch: int
    node: NodeId
    generation: int


NO_CLAIM = Claim(0, NodeId(""), 0)
"""Less than every claim."""


def stamp_of(slot: int, claim: Claim) -> int:
    """Encode slot and epoch as the one number per expert in gossip's `Claims`, whose owner is the minter."""
    return claim.epoch * SLOTS_MAX + slot


def claim_of(stamp: int, node: NodeId, generation: int) -> tuple[int, Claim]:
    """Decode a gossiped number into its slot and claim."""
    epoch, slot = divmod(stamp, SLOTS_MAX)
    return slot, Claim(epoch, node, generation)


class NodeRun(NamedTuple):
    """Identifies a node's process from one start to the next."""

    node: NodeId
    generation: int


class AskId(NamedTuple):
    """Identifies one question about one expert. The answer repeats it, so that it cannot match another question."""

    generation: int
    number: int


class Ask(NamedTuple):
    """A question that a custodian has sent to another one and that is not answered yet.

    Attributes:
        id: Identifies the question.
        slot: The slot asked about.
        peer: The node that was asked.
        until_s: Answers from this time on are ignored, because the peer may have crashed meanwhile.
    """

    id: AskId
    slot: int
    peer: NodeId
    until_s: float


class Custody(NamedTuple):
    """One node's record of one expert. The default record is that of a node that has never seen the expert.

    Attributes:
        resident: Whether the weights are here, verified and ready to compute.
        slot: The slot in which a claim of ours stands; meaningless while ``claim`` is None.
        claim: Our standing claim. There is at most one, because two slots on one node would be lost in one crash.
        minted: By slot, the greatest epoch that we ever minted, including earlier runs if the state file survived.
        seen: By slot, the greatest claim that we have seen, ours or another's, standing or not. It only rises.
        ask: The outstanding question.
        asks: The number of questions that this run has asked.
    """

    resident: bool = False
    slot: int = 0
    claim: Claim | None = None
    minted: tuple[int, ...] = (0,) * SLOTS_MAX
    seen: tuple[Claim, ...] = (NO_CLAIM,) * SLOTS_MAX
    ask: Ask | None = None
    asks: int = 0


class CustodyRule:
    """The transitions of a `Custody` record, each returning a new one, and their ``may_...`` preconditions."""

    def loaded(self, custody: Custody) -> Custody:
        """The weights have become resident and their digest was verified."""
        return custody._replace(resident=True)

    def see(self, custody: Custody, slot: int, claim: Claim) -> Custody:
        """Record another node's claim, however it was received."""
        if claim <= custody.seen[slot]:
            return custody
        return custody._replace(seen=_put(custody.seen, slot, claim))

    def may_mint(self, custody: Custody, slot: int) -> bool:
        """Whether a claim may be minted in ``slot``: a first one, or a greater one where ours stands already."""
        return custody.resident and (custody.claim is None or custody.slot == slot)

    def mint(self, custody: Custody, slot: int, node_run: NodeRun) -> Custody:
        """Make the promise. The caller writes it to disk, then publishes it."""
        assert self.may_mint(custody, slot), "minted without weights, or in a second slot"
        epoch = max(custody.seen[slot].epoch, custody.minted[slot]) + 1
        claim = Claim(epoch, node_run.node, node_run.generation)
        return custody._replace(
            slot=slot,
            claim=claim,
            minted=_put(custody.minted, slot, epoch),
            seen=_put(custody.seen, slot, claim),
        )

    def may_ask(self, custody: Custody, slot: int, claim: Claim, slots: int) -> bool:
        """Return whether to ask the minter of ``claim`` if it still stands. The expert should have ``slots`` slots."""
        if custody.claim is None or claim.node == custody.claim.node:
            return False
        return claim > custody.claim if slot == custody.slot else slots == 1

    def ask(self, custody: Custody, slot: int, peer: NodeId, node_run: NodeRun, until_s: float) -> Custody:
        """Record a new question, which replaces any earlier one."""
        number = custody.asks + 1
        return custody._replace(ask=Ask(AskId(node_run.generation, number), slot, peer, until_s), asks=number)

    def answer(self, custody: Custody, slot: int) -> Claim | None:
        """Answer a question about ``slot`` with our claim there, if it stands and we have no question outstanding."""
        return custody.claim if custody.slot == slot and custody.ask is None else None

    def confirmed(
        self, custody: Custody, ask_id: AskId, slot: int, peer: NodeId, claim: Claim, now_s: float
    ) -> Custody:
        """Apply a positive answer: release our claim if the rule allows.

        Args:
            custody: The record.
            ask_id: The question, as the answer repeats it.
            slot: The slot that the answer refers to.
            peer: The node that answered.
            claim: The claim that stood there when the peer answered.
            now_s: The current time.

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
        """End a question that was answered with no."""
        return custody._replace(ask=None) if custody.ask is not None and custody.ask.id == ask_id else custody

    def expire(self, custody: Custody, now_s: float) -> Custody:
        """Forget a question that has timed out."""
        if custody.ask is None or now_s < custody.ask.until_s:
            return custody
        return custody._replace(ask=None)

    def may_drop(self, custody: Custody) -> bool:
        """Return whether the weights may be dropped."""
        return custody.claim is None

    def dropped(self, custody: Custody) -> Custody:
        """The weights are gone."""
        assert self.may_drop(custody), "dropped weights that are promised"
        return custody._replace(resident=False)

    def restarted(self, custody: Custody, *, disk: bool) -> Custody:
        """Return the record after a restart: the minted epochs if the disk survived, and otherwise nothing."""
        return Custody(minted=custody.minted) if disk else Custody()


def _put[T](values: tuple[T, ...], index: int, value: T) -> tuple[T, ...]:
    return (*values[:index], value, *values[index + 1 :])
