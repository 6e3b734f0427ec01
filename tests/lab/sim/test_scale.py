"""What a change costs must not grow faster than the mesh. ``meshmoe sim --nodes`` counts it at full size."""

import pytest
from click.testing import CliRunner

from meshmoe.cli.main import cli
from meshmoe.lab.sim.protocols.weights.scale import change_costs

SMALL = 8, 16


def costs_of(nodes, shape=SMALL, **options):
    return {cost.change: cost for cost in change_costs(nodes, shape, **options)}


def test_a_change_costs_a_small_mesh_a_few_searches():
    assert all(1 <= cost.searches <= 4 for cost in costs_of(3).values())


@pytest.mark.slow
def test_searches_do_not_grow_with_the_nodes_and_gossip_grows_at_most_linearly():
    few, many = (costs_of(nodes, has_custody=False) for nodes in (20, 40))
    for change in ("crash", "join"):
        assert max(few[change].searches, many[change].searches) <= 3
        assert many[change].rest_bytes_per_s <= 2.2 * few[change].rest_bytes_per_s
    assert few["join"].moved_experts == many["join"].moved_experts == 0
    assert many["start"].gossip_bytes <= 3 * few["start"].gossip_bytes, "a start also takes longer"


@pytest.mark.slow
def test_the_command_prints_the_counts_for_a_large_model():
    result = CliRunner().invoke(cli, ["sim", "--nodes", "4"])
    assert result.exit_code == 0, result.output
    assert [line.split()[2] for line in result.output.splitlines()] == ["start:", "crash:", "join:"]
