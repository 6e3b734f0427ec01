"""Simulated meshes whose nodes cannot all dial each other."""

import pytest

from meshmoe.lab.sim.protocols.firewalls import Firewalls, draw_firewalls
from meshmoe.lab.sim.protocols.weights.lifecycle import Household, machine, run_lifecycle_seed
from meshmoe.lab.sim.protocols.weights.seed import run_seed
from meshmoe.lab.sim.protocols.weights.serving import Truth

SEEDS = [seed for seed in range(50) if draw_firewalls(seed, "abc") is not None]

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", SEEDS)
def test_a_connected_mesh_with_one_way_links_loses_no_expert_and_comes_to_rest(seed):
    assert set(run_seed(seed).settled_s) == {"membership", "custody", "gossip"}
    assert run_lifecycle_seed(seed).counts["plans"] >= 2


def test_plans_and_routes_see_only_the_links_that_exist():
    household = Household(Truth(dict.fromkeys("abc", machine(0.4, disk_slower=100)), frozenset("b"), is_wired=False), 0)
    household.world.firewalls = Firewalls({("b", "a"), ("c", "a")})
    for name in "bc":
        household.wait(2.0)
        household.start(name)
    household.settle()
    home = household.world.serving()["b"]
    graph = home.observer.planner_view(home.use, timing=False).graph
    assert {"".join(sorted(edge)) for edge in graph.edges} == {"ab", "ac"}
    costs, _ = home.costs()
    a, b, c = map(costs.nodes.index, "abc")
    assert costs.byte_s[b, c] == pytest.approx(costs.byte_s[b, a] + costs.byte_s[a, c])
    assert set(home.router.routes.decode) == set("abc")
