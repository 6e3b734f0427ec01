"""A node has the context of its best peer."""

from dataclasses import replace
from itertools import groupby
from types import SimpleNamespace
from typing import NamedTuple

import msgspec
import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from meshmoe.engine.backends.base import Backend
from meshmoe.engine.kvcache.layout import ALL_LAYERS, BLOCK_TOKENS, ROWS_MAX, BlockLayout
from meshmoe.engine.routing.choice import History, Loads, choose
from meshmoe.engine.routing.health import Avoided
from meshmoe.engine.routing.needs import Needs
from meshmoe.engine.routing.table import RouteTable
from meshmoe.mesh.gossip.values import Load, LongestRoute
from meshmoe.sharing.drivers.routes import PipelineRoutes
from tests.mesh.placement.unequal_meshes import WHOLE, holding, machine, mesh_with

LAYOUT = BlockLayout(range(len(WHOLE) + 1))
"""A page takes one byte."""


class Member(NamedTuple):
    """A node that holds the experts of some layers, and whose KV cache has so many pages."""

    layers: range
    pages: int
    bytes_per_s: float = 10e9
    spans: bool = True


class Caches:
    """The part of a backend that knows what fits in the KV caches."""

    tokens_max = Backend.tokens_max
    tokens_max_on = Backend.tokens_max_on
    tokens_max_here = Backend.tokens_max_here
    tokens_max_on_peers = Backend.tokens_max_on_peers

    def __init__(self, pages):
        def tokens_max(layers=ALL_LAYERS, rows=ROWS_MAX):
            return LAYOUT.tokens_max(layers, pages, rows)

        self.blocks = SimpleNamespace(layout=LAYOUT, tokens_max=tokens_max)
        self.sizes = SimpleNamespace(moe=WHOLE)
        self.routes = RouteTable()

    def followers(self, _route):
        return ()


class RoutedMesh:
    """Nodes with the real router and route driver, whose loads pass through the wire format."""

    def __init__(self, members):
        self.members = dict(zip("abcd", members, strict=False))
        self.caches = {name: Caches(member.pages) for name, member in self.members.items()}
        self.views = {name: self._view(name) for name in self.members}
        self.drivers = {name: self._driver(name) for name in self.members}

    def _view(self, name):
        tokens = self.caches[name].blocks.tokens_max()
        info = SimpleNamespace(state="serving", kv_tokens_max=tokens, kv_blocks_bytes=self.members[name].pages)
        return SimpleNamespace(info=info, load=None)

    def _driver(self, name):
        def serving():
            return {peer: view for peer, view in self.views.items() if peer != name}

        model = SimpleNamespace(native=None, context_length=1 << 20)
        engine = SimpleNamespace(backend=self.caches[name], model=model, is_computing=bool)
        return PipelineRoutes(SimpleNamespace(peers=SimpleNamespace(node=name, serving=serving)), engine)

    def choose_routes(self):
        members = self.members.values()
        shares = np.array([len(member.layers) / len(WHOLE) for member in members])
        machines = (replace(machine(1.0, member.bytes_per_s), spans=member.spans) for member in members)
        tokens = np.array([view.info.kv_tokens_max for view in self.views.values()])
        mesh = replace(mesh_with(*machines, prompt_tokens=256), kv_tokens=tokens / shares)
        for name, driver in self.drivers.items():
            driver.router.update(mesh, holding(*(member.layers for member in members)), [])
            self.caches[name].routes = driver._table(mesh, is_measured=True)

    def publish(self):
        for name, driver in self.drivers.items():
            load = Load(0, 0, longest_route=driver.longest_route())
            self.views[name].load = msgspec.msgpack.decode(msgspec.msgpack.encode(load), type=Load)

    def tokens_on(self, nodes):
        """Count the tokens that fit if each layer is on one of these nodes. A cache keeps one block spare."""
        blocks = (self.members[name].pages // len(list(layers)) - 1 for name, layers in groupby(sorted(nodes)))
        return BLOCK_TOKENS * min(blocks)

    def nodes_of(self, home, route):
        nodes = [home] * len(WHOLE)
        for stage in (stage for pipeline in route for stage in pipeline):
            nodes[stage.begin : stage.end] = [stage.node] * (stage.end - stage.begin)
        return nodes


@st.composite
def members(draw):
    """Return nodes whose ranges cover the layers, and overlap."""
    cuts = sorted(draw(st.sets(st.integers(1, len(WHOLE) - 1), min_size=1, max_size=3)))
    found = []
    for begin, end in zip([0, *cuts], [*cuts, len(WHOLE)], strict=True):
        layers = range(draw(st.integers(0, begin)), draw(st.integers(end, len(WHOLE))))
        found.append(Member(layers, draw(st.integers(400, 2000)), draw(st.sampled_from([5e9, 10e9, 20e9]))))
    return found


OVERLAPPING = [Member(range(6), 1200), Member(range(3, 8), 1200)]


@settings(max_examples=15)
@given(members())
@example(OVERLAPPING)
def test_no_other_node_would_have_answered_a_refused_request(members):
    mesh = RoutedMesh(members)
    mesh.choose_routes()
    mesh.publish()
    mesh.choose_routes()
    tables = {home: caches.routes for home, caches in mesh.caches.items()}
    candidates = [
        mesh.nodes_of(home, one) for home, table in tables.items() for one in ((), table.usual, *table.overflow)
    ]
    longest_tokens = max(map(mesh.tokens_on, candidates))
    for home, caches in mesh.caches.items():
        assert caches.tokens_max == longest_tokens
        choice = choose(caches.routes, Needs(caches, longest_tokens, 1), History(), Loads(), Avoided())
        assert mesh.tokens_on(mesh.nodes_of(home, choice.destination.pipelines)) >= longest_tokens


def test_a_peers_route_serves_only_the_requests_that_need_it_and_ends_when_the_peer_gives_it_up():
    mesh = RoutedMesh([Member(WHOLE, 800), Member(WHOLE, 800)])
    mesh.choose_routes()
    mesh.views["b"].load = Load(0, 0, longest_route=LongestRoute(6368, (("a", 4), ("b", 4))))
    mesh.choose_routes()
    caches = mesh.caches["a"]
    assert caches.tokens_max == 6368
    assert choose(caches.routes, Needs(caches, 3000, 1), History(), Loads(), Avoided()).destination.pipelines == ()
    mesh.publish()
    mesh.choose_routes()
    assert caches.tokens_max == 3168


@pytest.mark.parametrize("stages", [(), (("a", 4), ("b", 5)), (("a", 4), ("gone", 4)), (("a", 4), ("c", 4))])
def test_a_peers_route_is_ignored_if_this_node_cannot_take_it(stages):
    mesh = RoutedMesh([Member(WHOLE, 800), Member(WHOLE, 800), Member(WHOLE, 2000, spans=False)])
    mesh.views["b"].load = Load(0, 0, longest_route=LongestRoute(6368, stages))
    mesh.choose_routes()
    assert mesh.caches["a"].tokens_max == 3168
