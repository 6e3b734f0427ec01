"""Each node's gossip grows at most linearly with the mesh, and its entries fit at the supported size."""

from functools import partial

import pytest

from meshmoe.mesh.gossip.config import DEFAULT
from meshmoe.mesh.gossip.machine import Publish
from meshmoe.mesh.gossip.values import Link, Links, Load, pack
from meshmoe.mesh.membership.config import MESH_NODES_MAX
from tests.mesh.membership.virtual import VirtualNet, bytes_per_s, sent_by


def test_links_fit_into_their_entry_whatever_the_names():
    def links(name):
        return Links.of(Link(f"{name}{at}", 100_000, 10**10, 100_000) for at in range(MESH_NODES_MAX - 1))

    assert len(links("node").links) == MESH_NODES_MAX - 1
    assert pack(links("a-machine-with-a-rather-long-name-"))


def traffic(count):
    """Return a node's bytes/s while every node's load and all of its links change each second."""
    net = VirtualNet(1, gossip=DEFAULT)
    nodes = net.mesh(count, settle_s=10)

    def measure(node):
        links = Links.of(Link(peer, net.rng.randrange(300, 3000), 10**8) for peer in node.membership.members)
        net.tell(node, Publish((Load(net.rng.randrange(10**9), 0), links)))
        net.at(1.0, partial(measure, node))

    for node in nodes:
        net.at(net.rng.random(), partial(measure, node))
    net.run(5)
    before = sent_by(nodes)
    net.run(count / 2)
    return max(bytes_per_s(nodes, before, count / 2))


@pytest.mark.slow
def test_twice_the_nodes_cost_each_about_twice_the_bytes_without_reaching_the_budget():
    small = traffic(20)
    large = traffic(40)
    assert large < 2.4 * small
    assert large < DEFAULT.budget_bytes_per_s(40) / 2, "an exhausted budget would delay all other entries"
