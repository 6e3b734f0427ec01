"""What a node publishes: links only when they have changed."""

from types import SimpleNamespace

import pytest

from meshmoe.core.ids import NodeId
from meshmoe.mesh.gossip.values import Link
from meshmoe.node.announcing import _link_news

ME, PEER = NodeId("a"), NodeId("b")


def news(told, *, median_ms, least_ms, rate):
    """What there is to tell of the link to `PEER`, of which ``told`` is known."""
    peers = SimpleNamespace(node=ME, rate_bytes_per_s=lambda _: rate)
    machine = SimpleNamespace(rtt=lambda _: SimpleNamespace(median_ms=median_ms))
    view = SimpleNamespace(nodes={ME: SimpleNamespace(links={PEER: told})})
    membership = SimpleNamespace(present=lambda: [PEER], machine=machine)
    network = SimpleNamespace(peers=peers, membership=membership, gossip=SimpleNamespace(view=view))
    network.activity = SimpleNamespace(is_idle=False)
    observer = SimpleNamespace(link=lambda _: (least_ms / 1000, rate))
    return _link_news(network, SimpleNamespace(placement=SimpleNamespace(observer=observer)))


@pytest.mark.parametrize(
    ("median_ms", "least_ms", "rate", "should_log"),
    [
        (2.5, 0.5, 1e8, False),  # the box was busy
        (8.0, 0.5, 1e8, True),
        (1.0, 0.8, 1e8, True),
        (1.0, 0.5, 2e8, True),
    ],
)
def test_links_are_announced_when_they_have_changed(median_ms, least_ms, rate, should_log):
    told = Link(PEER, 1000, 100_000_000, 500)
    assert bool(news(told, median_ms=median_ms, least_ms=least_ms, rate=rate)) == should_log
