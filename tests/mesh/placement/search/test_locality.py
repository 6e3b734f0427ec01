"""The planner keeps tokens at home where workloads differ, and only on enough evidence."""

import numpy as np
import pytest

from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.inputs import ModelBytes, OwnUse, count_calls
from meshmoe.mesh.placement.cost.token_time import token_times
from meshmoe.mesh.placement.demand import DemandKeeper, smoothed
from meshmoe.mesh.placement.search.locality import local_placement
from meshmoe.mesh.placement.view import PlannerView
from meshmoe.planning.agreed import agreed
from meshmoe.planning.dancemoe import dancemoe_placement
from meshmoe.planning.recorded import load_recorded
from tests.mesh.placement.local_demand import MODEL, demand_of, graph_with, published, routed
from tests.mesh.placement.meshes import graph_of


def stays_home(demand, use=None):
    graph = graph_with()
    held = agreed(MODEL, graph, use, demand=demand).held()
    assert held.any(axis=0).all()
    mesh = PlannerView(graph, {}, demand, OwnUse(), True).mesh(MODEL, prompt_rows=0.0)
    return bool((token_times(mesh, held).at == np.arange(3)[:, None]).all())


@pytest.mark.slow
def test_distinct_workloads_stay_at_home():
    assert stays_home(demand_of())


@pytest.mark.parametrize("narrow", range(3))
def test_a_narrow_workload_stays_at_home_beside_broad_ones(narrow):
    graph = graph_with(0.6)
    planned = agreed(MODEL, graph)
    name = list(graph)[narrow]
    planned.demand |= demand_of(spread=44) | {name: demand_of()[name]}
    planned.used({one: OwnUse(version=1) for one in graph})
    planned.rest()
    mesh = PlannerView(graph, {}, planned.demand, OwnUse(), True).mesh(MODEL, prompt_rows=0.0)
    routes = token_times(mesh, planned.held()).at
    assert [bool((route == home).all()) for home, route in enumerate(routes)] == [home == narrow for home in range(3)]


def test_workloads_that_use_all_experts_get_layer_ranges():
    assert not stays_home(demand_of(spread=48))


@pytest.mark.slow
def test_a_short_history_is_not_taken_for_a_distinct_workload():
    assert not stays_home(demand_of(tokens=8, spread=48))


@pytest.mark.slow
def test_long_prompts_keep_the_pipeline_if_their_chunks_would_wait():
    demand = {name: smoothed(rates, 0.05) for name, rates in demand_of().items()}
    assert stays_home(demand, OwnUse(prompt_rows=1.0))
    assert not stays_home(demand, OwnUse(prompt_rows=100.0))


@pytest.mark.parametrize(("share", "copies"), [(0.34, 1), (0.7, 2)])
def test_every_expert_gets_its_holders_within_the_capacities(share, copies):
    mesh = mesh_of(MODEL, graph_with(share))
    alike = np.stack([published(routed(0, 100))] * 3)
    held = local_placement(mesh, alike, copies, np.zeros(alike.shape, bool))
    assert held.sum(axis=0).min() == copies
    assert ((held * MODEL.expert_bytes).sum(axis=(1, 2)) <= mesh.capacity_bytes).all()


def test_a_node_sees_its_own_tokens_as_often_as_its_rates_say():
    demand = demand_of()
    demand["n01"][:, 16] = demand["n01"][:, 17:].sum(axis=1)  # every token calls this expert
    mesh = PlannerView(graph_with(), {}, demand, OwnUse(), True).mesh(MODEL)
    part = mesh.part([1, 2])
    calls = part.calls[part.callers == 0]
    assert (calls == 16).any(axis=2).mean() > 0.99
    assert np.isin(calls, range(16, 32)).all()


def test_a_lone_users_sample_includes_the_calls_that_it_has_not_seen():
    use = OwnUse(routed(0, 500), unseen=0.3)
    calls = PlannerView(graph_with(), {}, {}, use, True).mesh(MODEL).calls
    assert (calls >= 16).mean() == pytest.approx(0.3 * 32 / 48, abs=0.02)


def test_growing_evidence_and_idleness_change_the_unseen_share():
    keeper = DemandKeeper(6, 48, 600.0, 0.0)
    keeper.add(routed(0, 8), 0.0, decode=True)
    early = keeper.use(0.0)
    for tokens in range(64, 72):
        keeper.add(routed(0, tokens), 100.0, decode=True)
    assert early.unseen == 1 and keeper.use(100.0).unseen == 0
    assert keeper.use(7200.0).unseen > 0.2


@pytest.mark.parametrize("domain", ["prose", "c"])
def test_published_rates_promise_a_plan_no_fewer_remote_calls_than_new_text_makes(domain):
    """The bundled model's recorded routing, on a node that lacks the rarest fifth of the experts after four texts."""
    windows = load_recorded("edge-12m").windows[domain][:, :64].astype(np.int16)
    shares = []
    for seed in range(20):
        shuffled = np.random.default_rng(seed).permutation(windows)
        keeper = DemandKeeper(8, 32, 600.0, 0.0)
        for block in shuffled[:4]:
            keeper.add(block, 0.0, decode=True)
        counted = keeper.rates(1.0)
        published = smoothed(counted, keeper.use(1.0).unseen)
        lacking = counted.ravel().argsort().argsort().reshape(8, 32) < 51
        real = lacking[np.arange(8)[:, None], shuffled[4:]].mean()
        shares.append((counted[lacking].sum() / counted.sum(), real, published[lacking].sum() / published.sum()))
    in_sample, real, promised = np.mean(shares, axis=0)
    assert in_sample < 0.8 * real
    assert 0.95 * real < promised < 1.5 * real


def test_a_slow_node_is_routed_by_its_own_calls_beside_a_fast_one():
    demand = demand_of()
    demand["n01"] *= 200
    mesh = PlannerView(graph_with(), {}, demand, OwnUse(), True).mesh(MODEL, prompt_rows=0.0)
    held = local_placement(mesh, mesh.demand, 1, np.zeros(mesh.demand.shape, bool))
    assert (token_times(mesh, held).at == np.arange(3)[:, None]).all()


def test_a_sample_has_as_many_calls_of_rare_experts_as_the_rates_say():
    demand = {name: smoothed(rates, 0.06) for name, rates in demand_of().items()}
    mesh = PlannerView(graph_with(), {}, demand, OwnUse(), True).mesh(MODEL)
    for home in range(3):
        is_rare = mesh.calls[mesh.callers == home] // 16 != home
        assert is_rare.mean() == pytest.approx(0.06 * 32 / 48, rel=0.06)


def test_more_counts_of_the_same_workloads_move_few_experts():
    windows = load_recorded("edge-12m").windows
    model = ModelBytes(np.full((8, 32), 1000), 1000, 100, 4)
    mesh = mesh_of(model, graph_of(model, "pi pi pi", [0.8] * 3, 5.0))
    held = np.zeros((3, 8, 32), bool)
    for texts in (14, 28):
        calls = [np.concatenate(windows[kind][:texts]) for kind in ("prose", "arithmetic", "c")]
        before = held
        held = local_placement(mesh, np.stack([count_calls(model, own) for own in calls]), 2, before)
    assert (held & ~before).sum() < 0.05 * held.sum()


def round_trips(held, calls, rows=1):
    """Count the layers in which the nodes' steps of so many rows call a remote expert."""
    total = 0
    for own, sets in zip(held, calls, strict=True):
        steps = sets[: len(sets) // rows * rows].reshape(-1, rows, *sets.shape[1:])
        total += (~own[np.arange(len(own))[:, None], steps]).any(axis=(1, 3)).sum()
    return total


def recorded_mesh(capacity, prompt_tokens):
    windows = load_recorded("edge-12m").windows
    model = ModelBytes(np.full((8, 32), 1000), 1000, 100, 4)
    graph = graph_of(model, "pi pi pi", [capacity] * 3, 5.0)
    mesh = mesh_of(model, graph, prompt_rows=prompt_tokens / 32, response_tokens=32)
    calls = [np.concatenate(windows[kind]) for kind in ("prose", "arithmetic", "c")]
    return mesh, calls, np.stack([count_calls(model, own) for own in calls])


@pytest.mark.parametrize("capacity", [0.45, 0.8, 0.9])
def test_tokens_make_fewer_round_trips_than_with_dancemoe(capacity):
    mesh, calls, demand = recorded_mesh(capacity, prompt_tokens=0)
    ours = local_placement(mesh, demand, 1, np.zeros(demand.shape, bool))
    assert round_trips(ours, calls) < 0.95 * round_trips(dancemoe_placement(mesh, demand), calls)


def test_short_prompts_wait_in_few_layers():
    found = []
    for prompt_tokens in (0, 20):
        mesh, calls, demand = recorded_mesh(0.9, prompt_tokens)
        found.append(round_trips(local_placement(mesh, demand, 2, np.zeros(demand.shape, bool)), calls, rows=20))
    assert found[1] < 0.95 * found[0]


def test_a_drift_away_from_the_plan_causes_a_planning_pass():
    demand = demand_of()
    mesh = agreed(MODEL, graph_with(), demand=demand)
    planner = mesh.planners["n00"]
    for drift, quiet in ((0.001, True), (0.2, False)):
        mesh.demand["n00"] = smoothed(demand["n00"], drift)
        mesh.used({})
        mesh.wait(0.1)
        assert planner.quiet == quiet
