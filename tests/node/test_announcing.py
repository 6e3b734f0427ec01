"""What a node publishes: links only when they have changed, and new fields so that older nodes can read them."""

from types import SimpleNamespace

import msgspec
import pytest

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Endpoints
from meshmoe.mesh.gossip.messages import MISS_PERCENT_MAX, Link, Load, NodeInfo
from meshmoe.node.announcing import _link_news

ME, PEER = NodeId("a"), NodeId("b")


def news(told, *, median_ms, least_ms, rate):
    """What there is to tell of the link to `PEER`, of which ``told`` is known."""
    peers = SimpleNamespace(node=ME, link_s=lambda _: least_ms / 1000, rate_bytes_per_s=lambda _: rate)
    machine = SimpleNamespace(rtt=lambda _: SimpleNamespace(median_ms=median_ms))
    view = SimpleNamespace(nodes={ME: SimpleNamespace(links={PEER: told})})
    membership = SimpleNamespace(present=lambda: [PEER], machine=machine)
    return _link_news(SimpleNamespace(peers=peers, membership=membership, gossip=SimpleNamespace(view=view)))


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


@pytest.mark.parametrize(
    ("entry", "field", "default"),
    [
        (
            NodeInfo("serving", Endpoints("127.0.0.1", 7337), "", gpu_miss_percent=150),
            "gpu_miss_percent",
            MISS_PERCENT_MAX,
        ),
        (Load(1, 2, gpu_served_percent=90), "gpu_served_percent", None),
    ],
    ids=["node", "load"],
)
def test_nodes_that_do_not_know_the_gpus_misses_exchange_entries_with_those_that_do(entry, field, default):
    fields = msgspec.structs.fields(entry)
    known = fields[: entry.__struct_fields__.index(field)]
    older = msgspec.defstruct("Older", [(one.name, one.type) for one in known], array_like=True)
    there = msgspec.msgpack.decode(msgspec.msgpack.encode(entry), type=older)
    here = msgspec.msgpack.decode(msgspec.msgpack.encode(there), type=type(entry))
    assert here == msgspec.structs.replace(entry, **{field: default})
