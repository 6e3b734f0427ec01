"""One custody machine among others that exist only as entries of gossip."""

from meshmoe.core.expert_sets import NO_EXPERTS, ExpertSet, ExpertSizes
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Endpoints
from meshmoe.mesh.custody.context import DEFAULT
from meshmoe.mesh.custody.events import (
    Drop,
    Dropped,
    Intake,
    IntakeEnded,
    OnDisk,
    Planned,
    PublishClaims,
    ViewChanged,
)
from meshmoe.mesh.custody.machine import CustodyMachine
from meshmoe.mesh.custody.messages import ClaimAnswer, ClaimQuestion
from meshmoe.mesh.custody.rule import Claim, NodeRun, stamp_of
from meshmoe.mesh.custody.stamps import entries_of, stamps_in
from meshmoe.mesh.gossip.values import Holdings, Load, NodeInfo, pack_bitmap
from meshmoe.mesh.gossip.view import NodeView
from meshmoe.mesh.gossip.whereabouts import Stored
from meshmoe.mesh.membership.events import Received, Send, Tick

ME = NodeId("me")
SIZE = 1000
DIGEST = "5a" * 20


def experts(count):
    return {ExpertId(0, index): SIZE for index in range(count)}


def some(*indices):
    """Return experts of layer 0."""
    return ExpertSet.of(ExpertId(0, index) for index in indices)


def planned(**held):
    """Return the event for plans that give each node the experts with these indices."""
    return Planned({NodeId(name): some(*indices) for name, indices in held.items()})


def claim_entries(claims, epoch):
    """Return the gossip entries of some claims, which are given as the slot by expert index."""
    slots = {slot: some(*(index for index in claims if claims[index] == slot)) for slot in claims.values()}
    return entries_of([(stamp_of(slot, Claim(epoch, ME, 0)), in_slot) for slot, in_slot in slots.items()])


def view(
    name,
    *,
    capacity=10,
    claims=None,
    free=0,
    stores=False,
    state="serving",
    generation=7,
    copies=(),
    on_disk=(),
    epoch=1,
    **more,
):
    """What ``name`` tells: ``claims`` is slot by expert index; it holds what it claims, and ``copies``."""
    claims = claims or {}
    info = NodeInfo(state, Endpoints("10.0.0.1", 7337), "test", DIGEST, capacity * SIZE, stores_model=stores, **more)
    return NodeView(
        NodeId(name),
        generation,
        info=info,
        load=Load(free * SIZE, len(claims) * SIZE),
        holdings={0: Holdings.of(0, {*claims, *copies}).resident},
        claims=claim_entries(claims, epoch),
        stored=Stored((pack_bitmap(on_disk),)),
    )


class Alone:
    """The machine, its disk and memory, which work at once. Its messages and fetches go nowhere but into `effects`."""

    def __init__(self, count, *, capacity, on_disk=None, sizes=None, layers=1, state=None):
        """``sizes`` are those of single experts, by index, where they are not `SIZE`."""
        self.now = 100.0
        sizes = sizes or {}
        places = (ExpertId(layer, index) for layer in range(layers) for index in range(count))
        self.sizes = ExpertSizes({expert: sizes.get(expert.index, SIZE) for expert in places})
        self.experts = self.sizes.experts
        self.machine = CustodyMachine(DEFAULT, NodeRun(ME, 9), DIGEST, self.sizes, capacity * SIZE, state, self.now)
        self.effects = []
        self.feed(OnDisk(self.experts if on_disk is None else some(*on_disk)))

    @property
    def custody(self):
        """The slot of each expert in its custody."""
        book = self.machine.context.book
        return {expert: slot for slot in (0, 1) for expert in book.in_slot(slot)}

    @property
    def fetches(self):
        """The intakes from peers so far."""
        return [intake for intake in self.of(Intake) if intake.source is not None]

    def feed(self, event):
        effects = self.machine.handle([event], self.now)
        self.effects += effects
        for effect in effects:
            match effect:
                case Intake(source=None):
                    self.complete(effect)
                case Drop(experts=dropped):
                    self.feed(Dropped(dropped))

    def complete(self, intake):
        self.feed(IntakeEnded(intake, intake.experts))

    def fail(self, intake):
        self.feed(IntakeEnded(intake, NO_EXPERTS, is_source_at_fault=True))

    def see(self, *views):
        self.feed(ViewChanged({one.node: one for one in views}))

    def wait(self, duration_s):
        end_s = self.now + duration_s
        while (when_s := self.machine.next_deadline()) <= end_s:
            self.now = max(self.now, when_s)
            self.feed(Tick())
        self.now = end_s

    def hear(self, sender, message, generation=7):
        self.feed(Received(NodeId(sender), generation, message))

    def answer(self, epoch):
        """Answer its last question: with claims of this epoch on all of the experts, or with none for None."""
        peer, question = self.sent(ClaimQuestion)[-1]
        indices = [] if epoch is None else [expert.index for expert in ExpertSet.of_bitmaps(question.experts)]
        entries = claim_entries(dict.fromkeys(indices, question.slot), epoch)
        self.hear(peer, ClaimAnswer(question.generation, question.number, tuple(entries.values())))

    def sent(self, kind):
        return [(e.peer, e.message) for e in self.effects if isinstance(e, Send) and isinstance(e.message, kind)]

    def of(self, kind):
        return [effect for effect in self.effects if isinstance(effect, kind)]

    def told(self):
        """The stamps of layer 0 as they were published last, by expert index."""
        stamps = stamps_in(self.of(PublishClaims)[-1].claims, self.experts)
        return {expert.index: stamp for stamp, claimed in stamps for expert in claimed}
