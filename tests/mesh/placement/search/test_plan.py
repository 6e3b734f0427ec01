"""Plans keep within memory, cover the model, survive a death where they can, and are as good as annealing."""

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshmoe.lab.bench.placement.compare import annealed
from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.inputs import Machine, ModelBytes
from meshmoe.mesh.placement.cost.paging import miss_times, paged_shares
from meshmoe.mesh.placement.cost.token_time import token_times
from meshmoe.mesh.placement.search.plan import best_plan, cost_s, own_choice
from tests.benchmarks.placement.added_node_planned import TOLERANCE, before_and_after
from tests.mesh.placement.meshes import BOXES, MESHES, graph_of, model_of
from tests.variants import slow_except

TINY = ModelBytes(np.full((5, 6), 1000), 2000, 64, 2)


def planned(mesh, seed=0, current=None):
    current = np.zeros((len(mesh.nodes), *mesh.model.expert_bytes.shape), bool) if current is None else current
    return best_plan(mesh, current, np.random.default_rng(seed))[0]


def taken_bytes(mesh, held):
    return (held * mesh.model.expert_bytes).sum(axis=(1, 2))


@pytest.mark.parametrize(
    "name", slow_except(["three Pis", "two sites of two", "a card, three mini PCs"], "two sites of two")
)
def test_plans_are_as_good_as_annealing(name):
    model = model_of()
    mesh = mesh_of(model, graph_of(model, *MESHES[name]), prompt_rows=0.0)
    found, best = planned(mesh), annealed(mesh, 300)
    assert cost_s(mesh, found, found) < 1.05 * cost_s(mesh, best, best)


def test_moving_layers_costs_their_kv_cache_too():
    model = model_of()
    graph = graph_of(model, *MESHES["three Pis"])
    idle = mesh_of(model, graph)
    graph.nodes["n00"]["box"] = replace(graph.nodes["n00"]["box"], context_bytes=model.total_bytes // 2)
    busy, plan = mesh_of(model, graph), planned(idle)
    moves_s = [cost_s(mesh, plan, np.zeros_like(plan)) - cost_s(mesh, plan, plan) for mesh in (idle, busy)]
    assert moves_s[1] == pytest.approx(1.5 * moves_s[0]) and moves_s[0] > 0


def test_a_node_that_stores_the_model_pays_only_for_reading_its_disk():
    model = model_of()
    graph = graph_of(model, *MESHES["three Pis"])
    fetching = mesh_of(model, graph)
    for _, node in graph.nodes(data=True):
        node["box"] = replace(node["box"], stores_model=True)
    plan = planned(fetching)
    meshes = fetching, mesh_of(model, graph)
    moves_s = [cost_s(mesh, plan, np.zeros_like(plan)) - cost_s(mesh, plan, plan) for mesh in meshes]
    assert moves_s[1] == pytest.approx(moves_s[0] / 8)  # 1 GB/s against 1 Gbit/s


def test_two_sites_that_can_hold_the_model_keep_their_tokens():
    model = model_of()
    mesh = mesh_of(model, graph_of(model, *MESHES["two sites of two"]), prompt_rows=0.0)
    at = token_times(mesh, planned(mesh)).at
    assert set(at[:2].ravel()) <= {0, 1} and set(at[2:].ravel()) <= {2, 3}


@pytest.mark.parametrize("on_gpu", [0.0, 0.3, 1.0])
def test_machines_without_a_gpu_have_a_neighbours_compute(on_gpu):
    """Alike but for that card, and each has room for all."""
    model = model_of()
    graph = graph_of(model, "mini mini mini", [1.0] * 3, 0.3)
    first = graph.nodes[next(iter(graph))]
    first["box"] = replace(first["box"], gpu_bytes=int(on_gpu * model.total_bytes), gpu_s=1 / BOXES["card"])
    if not on_gpu:
        first["box"] = replace(first["box"], gpu_s=np.inf)
    mesh = mesh_of(model, graph, prompt_rows=0.0)
    times = token_times(mesh, planned(mesh))
    assert ((times.at == 0).all(axis=1) == [True, bool(on_gpu), bool(on_gpu)]).all()
    shares = np.diff(times.token_s) > 0
    assert shares.any() == bool(on_gpu), "to a card of others it is a way"


def test_two_machines_with_half_each_hand_over_once_and_do_not_divide_layers():
    """A layer that both compute saves less than a call takes."""
    model = model_of("Qwen3-30B")
    graph = graph_of(model, "pi pi", [0.52, 0.52], 0.3)
    for _, data in graph.nodes(data=True):
        data["box"] = replace(data["box"], read_s=1 / 12e9)
    held = planned(mesh_of(model, graph, prompt_rows=0.0))
    assert (held.all(axis=2) | ~held.any(axis=2)).mean() > 0.9


def test_where_memory_allows_every_expert_has_two_holders():
    model = model_of()
    for name in ("two sites of two", "two copies: four mini PCs"):
        assert (planned(mesh_of(model, graph_of(model, *MESHES[name]))).sum(axis=0) >= 2).all()


def test_today_stays_where_nothing_is_clearly_better():
    model = model_of()
    mesh = mesh_of(model, graph_of(model, *MESHES["three desktops"]))
    held = planned(mesh)
    again = planned(mesh, seed=5, current=held)
    assert cost_s(mesh, again, held) > 0.95 * cost_s(mesh, held, held)


@pytest.mark.slow
@settings(max_examples=25, deadline=None, derandomize=True)
@given(
    st.lists(st.floats(0.1, 1.2), min_size=1, max_size=5),
    st.lists(st.sampled_from([0.1, 1.0, 20.0]), min_size=10, max_size=10),
    st.booleans(),
)
def test_any_mesh_that_can_hold_the_model_does(shares, rtts_ms, unequal):
    sizes = np.where(np.arange(5)[:, None] % 2, 1000, 1500 if unequal else 1000) * np.ones((1, 6), np.int64)
    model = ModelBytes(sizes, 2000, 64, 2)
    graph, turn = graph_of(model, "mini " * len(shares), shares, 1.0), iter(rtts_ms)
    for _, _, link in graph.edges(data=True):
        link["rtt_s"] = next(turn) / 1e3
    mesh = mesh_of(model, graph)
    held = planned(mesh)
    assert (taken_bytes(mesh, held) <= mesh.capacity_bytes).all()
    if not unequal and (mesh.capacity_bytes // 1000).sum() >= sizes.size:
        assert held.any(axis=0).all()
    alone = own_choice(mesh, held, 0)
    assert (alone[1:] == held[1:]).all() and (taken_bytes(mesh, alone) <= mesh.capacity_bytes).all()


def test_a_newcomer_takes_what_is_missing():
    graph = graph_of(TINY, "mini mini", [0.64, 0.64], 1.0)
    mesh, nothing = mesh_of(TINY, graph), np.zeros((2, 5, 6), bool)
    first = own_choice(mesh, nothing, 0)
    second = own_choice(mesh, first, 1)
    assert first[0].sum() == second[1].sum() == 18 and second.any(axis=0).all()


def is_slower_with_another_machine(seed):
    before_s, after_s = before_and_after(seed, most=2)
    return after_s > TOLERANCE * before_s


@pytest.mark.slow
def test_another_machine_never_makes_a_request_slower():
    assert not any(map(is_slower_with_another_machine, range(8)))


def test_memory_that_is_too_small_is_made_up_for_by_disks():
    graph = graph_of(TINY, "mini mini", [0.3, 0.3], 0.3)
    refused = mesh_of(TINY, graph)
    for _, data in graph.nodes(data=True):
        data["box"] = Machine(data["box"].memory_bytes, data["box"].read_s, 50 * data["box"].read_s)
    served = mesh_of(TINY, graph)
    assert not planned(refused).any(axis=0).all()
    held = planned(served)
    assert held.any(axis=0).all()
    assert (miss_times(served, held, paged_shares(served, held)).max(axis=1) > 5 * served.expert_s).all()


def test_who_holds_more_than_its_memory_gives_it_back_once_others_have_come():
    graph = graph_of(TINY, "mini mini mini", [0.4, 0.4, 0.7], 0.3)
    mesh = mesh_of(TINY, graph)
    current = np.zeros((3, 5, 6), bool)
    current[0], current[1, :3], current[2, 2:] = True, True, True
    held = planned(mesh, current=current)
    assert (taken_bytes(mesh, held) <= mesh.capacity_bytes).all() and held.any(axis=0).all()
