"""Pieces of weights, whose requests and answers may overtake each other, reach custody in the order asked for."""

import random
import threading

import pytest
import trio
import trio.testing

from meshmoe.core.errors import CapacityError, PeerError
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.mesh.custody.events import PieceArrived, PieceFailed, RequestPiece, UnitLoaded
from meshmoe.model.store.expert_store import open_expert_store
from meshmoe.network.transfers.pacing import WeightPacer
from meshmoe.sharing.weights.unit_intake import ExpertIntake

EXPERT, OTHER, PEER = ExpertId(0, 1), ExpertId(0, 2), NodeId("peer")
PIECE = 1 << 20


class Source:
    def unit_bytes(self, unit):
        return 64 * PIECE


class Client:
    """Answers after a while drawn at random; some pieces never."""

    def __init__(self, seed, failing=()):
        self.transfers = {}
        self.pacer = WeightPacer()
        self._rng, self._failing = random.Random(seed), failing

    async def fetch_piece(self, peer, unit, offset, total_bytes):
        await trio.sleep(self._rng.random())
        if offset in self._failing:
            raise PeerError("lost")
        return bytes(PIECE)


def outcomes(seed, offsets, failing=()):
    """What custody is told of two experts, whose pieces are asked for in turns."""
    told = []

    async def main():
        intake = ExpertIntake(open_expert_store(Source(), None), None, Client(seed, failing), None, told.append)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(intake.run)
            await trio.testing.wait_all_tasks_blocked()
            for offset in offsets:
                for expert in (EXPERT, OTHER):
                    intake.request(RequestPiece(expert, PEER, offset, PIECE))
            await trio.sleep(2)
            assert not intake._reported, "nothing is kept of what is over"
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    return {expert: [event for event in told if event.expert == expert] for expert in (EXPERT, OTHER)}


@pytest.mark.parametrize("seed", range(5))
def test_pieces_are_reported_in_the_order_of_their_requests(seed):
    offsets = [number * PIECE for number in range(6)]
    for expert, events in outcomes(seed, offsets).items():
        assert events == [PieceArrived(expert, PEER, offset, PIECE) for offset in offsets]


def test_a_piece_that_fails_is_reported_in_its_place():
    offsets = [number * PIECE for number in range(4)]
    for expert, events in outcomes(7, offsets, failing=(PIECE,)).items():
        assert [type(event) for event in events] == [PieceArrived, PieceFailed, PieceArrived, PieceArrived]
        assert events[1] == PieceFailed(expert, PEER)


def test_a_full_disk_does_not_flood_the_log(caplog):
    """Custody tries again every few seconds, for each expert that the node should have."""

    class Full(Source):
        def has_expert(self, expert):
            raise CapacityError("the disk is full")

        def experts(self):
            return ()

    async def main():
        intake = ExpertIntake(open_expert_store(Full(), None), None, Client(0), None, lambda event: None)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(intake.run)
            await trio.testing.wait_all_tasks_blocked()
            for _ in range(100):
                intake.open(EXPERT)
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()

    trio.run(main)
    lines = [record.getMessage() for record in caplog.records]
    assert len(lines) == 7
    assert lines[-1] == "expert 0/1 could not be loaded (64 failures so far): the disk is full"


def test_weights_are_loaded_on_a_thread_of_their_own():
    # It reads from a disk, and a copy to a card waits for the card; nobody's probes may wait with it.
    class Weights:
        size_bytes = 64

    class Whole(Source):
        def has_expert(self, expert):
            return True

    def load(expert):
        threads.append(threading.current_thread())
        return weights

    pool, threads, told, weights = ExpertPool(PIECE), [], [], Weights()

    async def main():
        intake = ExpertIntake(open_expert_store(Whole(), None), pool, Client(0), load, told.append)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(intake.run)
            await trio.testing.wait_all_tasks_blocked()
            intake.load(EXPERT)
            while not told:
                await trio.sleep(0.01)
            nursery.cancel_scope.cancel()

    trio.run(main)
    assert told == [UnitLoaded(EXPERT)]
    assert pool.get(EXPERT) is weights
    assert threads[0] is not threading.current_thread()


@pytest.mark.parametrize("turns", range(6))
def test_custody_may_ask_in_any_moment_of_a_stop(turns):
    """A nursery closes a turn of the loop before its task goes on, and trio shuffles the tasks of a turn."""
    told = []

    class Whole(Source):
        def has_expert(self, expert):
            return True

    async def main():
        intake = ExpertIntake(open_expert_store(Whole(), None), ExpertPool(1), Client(0), None, told.append)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(intake.run)
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
            for _ in range(turns):
                await trio.lowlevel.cancel_shielded_checkpoint()
            intake.load(EXPERT)
            intake.request(RequestPiece(OTHER, PEER, 0, PIECE))

    for _ in range(20):
        trio.run(main)
    assert told == []
