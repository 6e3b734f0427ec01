"""Plans and routes count every visit to a looped layer, and never cut the loop."""

from dataclasses import replace

import numpy as np
import pytest

from meshmoe.mesh.placement.cost.chunks import chunk_costs
from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.inputs import ModelBytes
from meshmoe.mesh.placement.cost.request_time import request_times
from meshmoe.mesh.placement.cost.token_time import layer_costs, token_times
from meshmoe.mesh.placement.search.plan import best_plan
from tests.mesh.placement.meshes import graph_of

PLAIN = ModelBytes(np.full((8, 16), 4_000_000), 30_000_000, 4608, 4)
LOOP = range(2, 6)
LOOPED = replace(PLAIN, loop=LOOP, loop_visits=3)


def mesh_for(model, share):
    return mesh_of(model, graph_of(model, "mini mini", [share, share], 5.0))


def halves():
    held = np.zeros((2, 8, 16), bool)
    held[0, :4] = True
    held[1, 4:] = True
    return held


def test_a_looped_layer_takes_its_time_at_every_visit():
    """That includes the calls to a peer's experts."""
    meshes = [mesh_for(model, 1.0) for model in (PLAIN, LOOPED)]
    plain, looped = (layer_costs(mesh, halves()) for mesh in meshes)
    visits = np.array([1, 1, 3, 3, 3, 3, 1, 1])
    assert looped.choices.layer_s == pytest.approx(plain.choices.layer_s * visits)
    plain, looped = chunk_costs(meshes[0], plain, 1000), chunk_costs(meshes[1], looped, 1000)
    assert looped.layer_s == pytest.approx(plain.layer_s * visits)
    assert looped.asked_s == pytest.approx(plain.asked_s * visits[:, None])


def test_no_route_cuts_the_loop():
    assert (token_times(mesh_for(PLAIN, 1.0), halves()).at == [0, 0, 0, 0, 1, 1, 1, 1]).all()
    times = request_times(mesh_for(LOOPED, 1.0), halves())
    for route in (*times.decode.at, *times.prefill_at):
        assert len(set(route[LOOP])) == 1


@pytest.mark.parametrize("seed", range(3))
def test_a_node_with_enough_memory_holds_the_whole_loop(seed):
    mesh = mesh_for(LOOPED, 0.76)
    held, _ = best_plan(mesh, np.zeros((2, 8, 16), bool), np.random.default_rng(seed))
    assert mesh.is_complete(held)
    for route in token_times(mesh, held).at:
        assert held[route[LOOP.start], LOOP].all()


@pytest.mark.parametrize("loop", [range(4), range(1, 5), LOOP, range(4, 8)])
def test_one_of_two_nodes_holds_the_loop_and_the_other_the_layers_around_it(loop):
    mesh = mesh_for(replace(LOOPED, loop=loop), 0.51)
    held, _ = best_plan(mesh, np.zeros((2, 8, 16), bool), np.random.default_rng(0))
    for route in token_times(mesh, held).at:
        assert held[route, range(8)].all()
        assert np.flatnonzero(route == route[loop.start]).tolist() == list(loop)
