"""Background transfers take only a share of the time while either end decodes. The clock is virtual."""

from random import Random

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from meshmoe.core.expert_sets import NO_EXPERTS
from meshmoe.mesh.pace import RECHECK_S, SHARE, SMALL_BYTES
from meshmoe.network.transfers.credit import CREDIT, PIECE_TIMEOUT_S
from meshmoe.network.transfers.pacing import WeightPacer
from tests.mesh.custody.support import some

PIECES = 40
TRUNK = NO_EXPERTS
NEEDED = some(3)


def run(main):
    return trio.run(main, clock=MockClock(autojump_threshold=0))


def pacer_of(*, decodes=False, readers=0):
    pacer = WeightPacer()
    pacer.should_yield = lambda _: decodes
    pacer.readers["a"] = readers
    return pacer


async def fetch(pacer, peer="a", piece_s=0.01, size_bytes=SMALL_BYTES):
    """Fetch pieces over one link, with several requests in flight. Returns the total and the longest time."""
    link = trio.Lock()
    pieces = iter(range(PIECES))
    waits_s = []

    async def work():
        for _ in pieces:
            began_s = trio.current_time()
            async with pacer.piece(peer, TRUNK, size_bytes), link:
                await trio.sleep(piece_s)
            waits_s.append(trio.current_time() - began_s)

    async with trio.open_nursery() as nursery:
        for _ in range(CREDIT):
            nursery.start_soon(work)
    return trio.current_time(), max(waits_s)


@pytest.mark.parametrize(
    ("decodes", "readers", "peer", "size_bytes", "share"),
    [
        (False, 0, "a", SMALL_BYTES, 1.0),
        (True, 1, "a", SMALL_BYTES - 1, 1.0),
        (True, 0, "a", SMALL_BYTES, SHARE),
        (False, 1, "a", SMALL_BYTES, SHARE),
        (False, 3, "a", SMALL_BYTES, SHARE / 3),
        (True, 0, None, SMALL_BYTES, SHARE),
    ],
)
def test_weights_yield_to_decode_steps_at_either_end(decodes, readers, peer, size_bytes, share):
    took_s, _ = run(lambda: fetch(pacer_of(decodes=decodes, readers=readers), peer, size_bytes=size_bytes))
    assert PIECES * 0.01 / took_s == pytest.approx(share, rel=0.05)


def test_weights_and_standby_copies_share_one_budget():
    pacer = pacer_of(decodes=True)

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fetch, pacer)
            for _ in range(PIECES):
                async with pacer.queue.piece("KV cache", SMALL_BYTES, lambda: SHARE):
                    await trio.sleep(0.01)
        return trio.current_time()

    assert 2 * PIECES * 0.01 / run(main) == pytest.approx(SHARE, rel=0.05)


def test_no_piece_times_out_on_a_slow_link():
    _, longest_s = run(lambda: fetch(pacer_of(readers=8), piece_s=4.0))
    assert longest_s < PIECE_TIMEOUT_S


def test_a_piece_leaves_the_line_as_soon_as_a_request_waits_for_it():
    pacer = pacer_of(readers=1)
    began_s = []

    async def last_in_line():
        async with pacer.piece("a", NEEDED, SMALL_BYTES):
            began_s.append(trio.current_time())

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fetch, pacer, "a", 0.2)
            await trio.sleep(1.0)
            nursery.start_soon(last_in_line)
            await trio.sleep(0.5)
            pacer.is_needed = lambda experts: experts == NEEDED
            pacer.queue.release_urgent()

    run(main)
    assert began_s == [1.5]


@pytest.mark.parametrize("seed", range(20))
def test_a_piece_begins_before_its_timeout_whatever_happens_to_those_ahead(seed):
    """The pieces ahead of it arrive, stall or are cancelled. Custody's timeout includes the time in line."""
    rng = Random(seed)
    pacer = pacer_of(decodes=True)

    async def ahead(piece_s, cancelled_s):
        with trio.move_on_after(cancelled_s):
            async with pacer.piece("b", TRUNK, SMALL_BYTES):
                await trio.sleep(piece_s)

    async def main():
        async with trio.open_nursery() as nursery:
            for _ in range(CREDIT - 1):
                nursery.start_soon(ahead, rng.choice([0, 0.5, 4, PIECE_TIMEOUT_S]), rng.choice([0, 0.5, 3, 100, 100]))
                await wait_all_tasks_blocked()
            with trio.fail_after(PIECE_TIMEOUT_S):
                async with pacer.piece("a", TRUNK, SMALL_BYTES):
                    await trio.lowlevel.checkpoint()

    run(main)


def test_the_line_dissolves_when_decoding_ends_even_if_its_first_piece_has_stalled():
    pacer = WeightPacer()
    pacer.should_yield = lambda _: trio.current_time() < 1.0

    async def main():
        with trio.fail_after(PIECE_TIMEOUT_S):
            async with pacer.piece("silent", TRUNK, SMALL_BYTES), pacer.piece("a", TRUNK, SMALL_BYTES):
                return trio.current_time()

    assert 1.0 <= run(main) <= 1.0 + RECHECK_S


def test_a_slow_link_is_not_taken_for_a_stalled_source():
    """Pieces that are requested together would wait for each other on the link, within their timeout."""
    pacer = pacer_of(decodes=True)
    began_s = []

    async def fetch_one():
        async with pacer.piece("a", TRUNK, SMALL_BYTES):
            began_s.append(trio.current_time())
            await trio.sleep(8.0)

    async def main():
        await fetch_one()
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(fetch_one)

    run(main)
    assert began_s == [0.0, 8.0, 16.0]
