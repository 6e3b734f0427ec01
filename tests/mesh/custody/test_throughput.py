"""The intakes keep a link busy although every step takes time; in virtual time."""

import heapq
from itertools import count

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshmoe.mesh.custody.context import DEFAULT
from meshmoe.mesh.custody.events import (
    Drop,
    Dropped,
    LoadUnit,
    OpenUnit,
    Persist,
    PieceArrived,
    PublishClaims,
    RequestPiece,
    UnitLoaded,
    UnitOpened,
    Want,
)
from meshmoe.mesh.membership.events import Tick
from tests.mesh.custody.support import Alone, view

EXPERTS = 100
EXPERT_BYTES = 3_000_000
DELAY_S = 0.01
"""What a piece takes besides the link: reading, encrypting, decrypting, and waking threads."""
LOAD_S = 0.05
PERSIST_S = 0.02


class Fetching(Alone):
    """A node that fetches over one link. As in its driver, effects wait while the custody file is written."""

    def __init__(self, bytes_per_s):
        self.bytes_per_s = bytes_per_s
        self.due = []
        self.order = count()
        self.written_s = 0.0
        self.link_free_s = 0.0
        self.queued_s_max = 0.0
        super().__init__(EXPERTS, capacity=10**6, on_disk=(), sizes=dict.fromkeys(range(EXPERTS), EXPERT_BYTES))

    def later(self, at_s, event):
        heapq.heappush(self.due, (at_s, next(self.order), event))

    def feed(self, event):
        for effect in self.machine.handle(event, self.now):
            at_s = max(self.now, self.written_s)
            match effect:
                case Persist():
                    self.written_s = at_s + PERSIST_S
                case OpenUnit(expert=expert):
                    self.later(at_s + DELAY_S / 2, UnitOpened(expert, 0, EXPERT_BYTES))
                case RequestPiece(expert=expert, peer=peer, offset=offset, length=length):
                    self.link_free_s = max(self.link_free_s, at_s) + length / self.bytes_per_s
                    self.queued_s_max = max(self.queued_s_max, self.link_free_s - at_s)
                    self.later(self.link_free_s + DELAY_S, PieceArrived(expert, peer, offset, length))
                case LoadUnit(expert=expert):
                    self.later(at_s + LOAD_S, UnitLoaded(expert))

    def fetch_all(self):
        """Return the share of the time in which the link was busy."""
        began_s = self.now
        self.see(view("far", capacity=10**6, claims=dict.fromkeys(range(EXPERTS), 0)))
        self.feed(Want(tuple(self.experts)))
        while self.due:
            if (tick_s := self.machine.next_deadline()) < self.due[0][0]:
                self.later(tick_s, Tick())
            at_s, _, event = heapq.heappop(self.due)
            self.now = max(self.now, at_s)
            self.feed(event)
        assert len(self.machine.resident) == EXPERTS
        return EXPERTS * EXPERT_BYTES / self.bytes_per_s / (self.link_free_s - began_s)


@pytest.mark.parametrize("bytes_per_s", [117e6, 12e6, 1e6])
def test_experts_of_3_mb_fill_the_link_without_a_long_queue(bytes_per_s):
    node = Fetching(bytes_per_s)
    assert node.fetch_all() > 0.95
    assert node.queued_s_max < max(0.25, (DEFAULT.credit + 1) * DEFAULT.piece_bytes / bytes_per_s)


class Batching(Alone):
    """A node whose disk reports several results at once."""

    def __init__(self, count, capacity, batch_size):
        self.batch_size = batch_size
        self.inbox = []
        super().__init__(count, capacity=capacity)

    def feed(self, event):
        self.inbox.append(event)
        while events := self.inbox[: self.batch_size]:
            del self.inbox[: self.batch_size]
            effects = self.machine.handle_all(events, self.now)
            self.effects += effects
            for effect in effects:
                match effect:
                    case OpenUnit(expert=expert):
                        self.inbox.append(UnitOpened(expert, self.experts[expert], self.experts[expert]))
                    case LoadUnit(expert=expert):
                        self.inbox.append(UnitLoaded(expert))
                    case Drop(expert=expert):
                        self.inbox.append(Dropped(expert))


def after_a_start(count, capacity, batch_size):
    node = Batching(count, capacity, batch_size)
    node.feed(Want(tuple(node.experts)))
    node.wait(60)
    return node


@given(count=st.integers(1, 40), capacity=st.integers(1, 40), batch_size=st.integers(2, 50))
def test_batches_from_the_disk_end_like_single_events(count, capacity, batch_size):
    single = after_a_start(count, capacity, 1)
    batched = after_a_start(count, capacity, batch_size)
    assert batched.machine.resident == single.machine.resident
    assert batched.told() == single.told()
    assert batched.of(Persist)[-1] == single.of(Persist)[-1]


def test_a_batch_of_loaded_experts_is_claimed_at_once():
    assert len(after_a_start(40, 40, 50).of(PublishClaims)) <= 2
