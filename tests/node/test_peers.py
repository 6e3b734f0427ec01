from types import SimpleNamespace

import pytest

from meshmoe.core.ids import NodeId
from meshmoe.membership.table import RttEstimate
from meshmoe.node.cluster.peers import Peers
from meshmoe.placement.mesh import HOP_S

A, B, C = (NodeId(name) for name in "abc")


def test_a_peer_is_as_far_as_calls_show():
    rtt = {B: RttEstimate(median_ms=8.0, min_ms=1.0, samples=16)}
    peers = Peers(A, None, None, SimpleNamespace(rtt=rtt.get))
    assert peers.link_s(B) == pytest.approx(1e-3)
    for _ in range(20):
        peers.observe_call(B, 6e-3)
    assert peers.link_s(B) == pytest.approx(6e-3 - 2 * HOP_S)
    peers.observe_call(B, 5.0)
    assert peers.link_s(B) == pytest.approx(6e-3 - 2 * HOP_S), "one that was late tells nothing"
    peers.observe_call(C, 5.0)
    assert peers.link_s(C) is None, "nothing is known of it"
