"""Requests for weights keep a link busy although each takes time, and build no long queue; in virtual time."""

import pytest
import trio
from trio.testing import MockClock

from meshmoe.network.transfers.credit import CREDIT, Credit
from meshmoe.transport.messages import CHUNK_BYTES

PIECES = 300
DELAY_S = 0.03
"""What a piece takes besides the link: the round trip, reading, encrypting, decrypting, and waking threads."""


@pytest.mark.parametrize("sources", [1, 4])
@pytest.mark.parametrize("bytes_per_s", [117e6, 12e6, 1e6])
def test_pieces_fill_the_link_without_a_long_queue(bytes_per_s, sources):
    link = trio.Lock()
    waits_s = []

    async def fetch(credit):
        began_s = trio.current_time()
        async with link:
            await trio.sleep(CHUNK_BYTES / bytes_per_s)
        waits_s.append(trio.current_time() - began_s)
        await trio.sleep(DELAY_S)
        credit.give_back(has_arrived=True)

    async def fetch_all(nursery):
        credit = Credit()
        for _ in range(PIECES // sources):
            await credit.take(sources)
            nursery.start_soon(fetch, credit)

    async def main():
        async with trio.open_nursery() as nursery:
            for _ in range(sources):
                nursery.start_soon(fetch_all, nursery)
        return trio.current_time()

    took_s = trio.run(main, clock=MockClock(autojump_threshold=0))
    assert PIECES * CHUNK_BYTES / bytes_per_s / took_s > 0.95
    assert max(waits_s) < max(0.25, (CREDIT + 1) * CHUNK_BYTES / bytes_per_s)
