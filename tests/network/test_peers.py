from types import SimpleNamespace

import pytest
import trio
import trio.testing

from meshmoe.core.ids import NodeId
from meshmoe.mesh.membership.table import RttEstimate
from meshmoe.network.peers import Peers
from meshmoe.transport.link_rates import SAMPLES_KEPT

A, B, C = (NodeId(name) for name in "abc")


def test_a_peer_is_as_far_as_its_shortest_round_trip():
    rtt = {B: RttEstimate(median_ms=8.0, min_ms=1.0)}
    peers = Peers(A, None, None, SimpleNamespace(rtt=rtt.get))
    assert peers.link_s(B) == pytest.approx(1e-3)
    assert peers.link_s(C) is None, "nothing is known of it"


def test_the_bandwidth_is_that_of_the_fastest_recent_transfer():
    async def main():
        peers = Peers(A, None, None, None)
        peers.observe_transfer(B, 0, 2.0)
        assert peers.rate_bytes_per_s(B) is None, "a peer that has stalled says nothing about its link"
        assert peers.rates.recent(B, 30) < 1, "but the next KV pull should avoid it"
        peers.observe_transfer(B, 100_000_000, 1.0)
        await trio.sleep(60)
        assert peers.rates.recent(B, 30) is None
        for _ in range(SAMPLES_KEPT):
            assert peers.rate_bytes_per_s(B) == 100e6
            peers.observe_transfer(B, 5_000_000, 1.0)
        assert peers.rate_bytes_per_s(B) == 5e6

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
