"""The simulation without queues is arithmetic; with them, work at one place waits its turn."""

import networkx as nx
import numpy as np
import pytest

from meshmoe.lab.bench.placement.paper import PaperRequest, Simulation, poisson_arrivals
from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.inputs import HOP_S, Machine, ModelBytes

MODEL = ModelBytes(np.full((2, 4), 1_000_000), 1_000_000, 1000, 2)
RTT_S = 2e-3


def mesh_with():
    graph = nx.Graph()
    for name in "ab":
        graph.add_node(name, box=Machine(MODEL.total_bytes, 1e-9))
    graph.add_edge("a", "b", rtt_s=RTT_S, rate_bytes_per_s=1e7)
    return mesh_of(MODEL, graph, prompt_rows=0.0)


def one_token(rows):
    """A step whose layers call experts 0 and 1 with so many rows each."""
    step = np.zeros((2, 4), np.int32)
    step[:, :2] = rows
    return step


def held_by(node):
    held = np.zeros((2, 2, 4), bool)
    held[node] = True
    return held


def test_all_at_home_is_compute():
    found = Simulation(mesh_with(), held_by(0), 0.1).run([PaperRequest(0, 5.0, [one_token(1)], [1])])
    assert found.total_s == [pytest.approx(2 * 3e-3)]
    assert found.first_s == found.total_s


def test_away_is_a_hop_there_and_one_back():
    found = Simulation(mesh_with(), held_by(1), 0.1).run([PaperRequest(0, 0.0, [one_token(3)], [3])])
    hops_s = 2 * (RTT_S / 2 + HOP_S + 3 * 1000 / 1e7)
    assert found.total_s == [pytest.approx(hops_s + 2 * (1.2e-3 + 2.4e-3))]


def test_missing_experts_are_asked_for():
    shared = held_by(0)
    shared[0, :, 1], shared[1, :, 1] = False, True
    found = Simulation(mesh_with(), shared, 0.1).run([PaperRequest(0, 0.0, [one_token(1)], [1])])
    ask_s = RTT_S + 2 * HOP_S + 2 * 1000 / 1e7 + 1e-3
    assert found.total_s == [pytest.approx(2 * (1e-3 + ask_s))]


def test_requests_at_once_wait_for_the_device():
    requests = [PaperRequest(0, 0.0, [one_token(1)] * 3, [1] * 3) for _ in range(4)]
    alone = Simulation(mesh_with(), held_by(0), 0.1).run(requests[:1]).total_s[0]
    together = Simulation(mesh_with(), held_by(0), 0.1).run(requests)
    assert len(together.total_s) == 4
    assert max(together.total_s) == pytest.approx(4 * alone, rel=0.05)
    assert all(first < total for first, total in zip(sorted(together.first_s), sorted(together.total_s), strict=True))


def test_arrivals_have_their_rate():
    times = poisson_arrivals(np.random.default_rng(0), 10.0, 4000)
    assert (np.diff(times) > 0).all()
    assert times[-1] / 4000 == pytest.approx(10.0, rel=0.05)
