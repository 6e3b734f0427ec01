"""The planner keeps tokens at home where workloads differ, and only on enough evidence."""

import numpy as np
import pytest

from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.inputs import OwnUse
from meshmoe.mesh.placement.cost.token_time import token_times
from meshmoe.mesh.placement.demand import DemandKeeper, smoothed
from meshmoe.mesh.placement.search.locality import local_placement
from meshmoe.mesh.placement.view import PlannerView
from meshmoe.planning.agreed import agreed
from tests.mesh.placement.local_demand import MODEL, demand_of, graph_with, published, routed


def stays_home(demand, use=None):
    graph = graph_with()
    held = agreed(MODEL, graph, use, demand=demand).held()
    assert held.any(axis=0).all()
    mesh = PlannerView(graph, {}, demand, OwnUse(), True).mesh(MODEL, prompt_rows=0.0)
    return bool((token_times(mesh, held).at == np.arange(3)[:, None]).all())


@pytest.mark.slow
def test_distinct_workloads_stay_at_home():
    assert stays_home(demand_of())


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
    held = local_placement(mesh, alike, copies)
    assert held.sum(axis=0).min() == copies
    assert ((held * MODEL.expert_bytes).sum(axis=(1, 2)) <= mesh.capacity_bytes).all()


def test_a_node_sees_its_own_tokens_as_often_as_its_rates_say():
    demand = demand_of()
    demand["n01"][:, 16] = demand["n01"][:, 17:].sum(axis=1)  # every token calls this expert
    mesh = PlannerView(graph_with(), {}, demand, OwnUse(), True).mesh(MODEL)
    calls = mesh.part([1, 2]).seen_by(0).calls
    assert (calls == 16).any(axis=2).mean() > 0.99
    assert np.isin(calls, range(16, 32)).all()


def test_a_lone_users_sample_includes_the_calls_that_it_has_not_seen():
    use = OwnUse(routed(0, 500), unseen=0.3)
    calls = PlannerView(graph_with(), {}, {}, use, True).mesh(MODEL).calls
    assert (calls >= 16).mean() == pytest.approx(0.3 * 32 / 48, abs=0.02)


def test_growing_evidence_and_idleness_change_the_unseen_share():
    keeper = DemandKeeper(6, 48, 600.0, 0.0)
    keeper.add(routed(0, 8), 0.0, decode=False)
    early = keeper.use(0.0)
    keeper.add(routed(0, 500), 100.0, decode=False)
    late = keeper.use(100.0)
    assert early.unseen > 0.2 and late.unseen == 0
    assert keeper.use(7200.0).unseen > 0.2


def test_a_drift_away_from_the_plan_causes_a_planning_pass():
    demand = demand_of()
    mesh = agreed(MODEL, graph_with(), demand=demand)
    planner = mesh.planners["n00"]
    for drift, quiet in ((0.001, True), (0.2, False)):
        mesh.demand["n00"] = smoothed(demand["n00"], drift)
        mesh.used({})
        mesh.wait(0.1)
        assert planner.quiet == quiet
