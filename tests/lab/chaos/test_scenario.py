"""The meshes that seeds draw."""

from itertools import product

import pytest

from meshmoe.lab.chaos.scenario import FAMILIES, LAYOUT_RTT_MS, draw_scenario, flag_value
from meshmoe.lab.models.tiny import DENSE_FAMILIES, TINY_FAMILIES

NAMES = ["n1", "n2", "n3"]
KIND_OF = {family: kind for kind, families in FAMILIES.items() for family in families}


def test_fifteen_consecutive_seeds_cover_every_kind_of_tiny_model_in_every_layout():
    scenarios = [draw_scenario(seed, NAMES) for seed in range(7, 22)]
    assert scenarios == [draw_scenario(seed, NAMES) for seed in range(7, 22)]
    pairs = {(KIND_OF[one.family], one.layout) for one in scenarios}
    assert pairs == set(product(FAMILIES, LAYOUT_RTT_MS)) - {("bundled", "groups")}
    assert KIND_OF.keys() - {*TINY_FAMILIES, *DENSE_FAMILIES} == {"edge-12m"}


@pytest.mark.parametrize("count", [3, 5, 9])
def test_the_other_nodes_can_hold_the_model_when_any_one_fails(count):
    for seed in range(200):
        nodes = draw_scenario(seed, [f"n{at}" for at in range(count)]).nodes
        capacities = [node.capacity_percent for node in nodes.values()]
        assert sum(capacities) - max(capacities) >= 110


def test_the_layout_for_drafts_gets_pipelines_and_draft_models():
    for seed in range(2, 15, 3):
        scenario = draw_scenario(seed, NAMES)
        assert all(node.has_draft_model and node.capacity_percent < 100 for node in scenario.nodes.values())


def test_the_lastflag_value_a_flag_counts():
    assert flag_value("--groups", ["--groups", "always", "--drafts", "3", "--groups=off"]) == "off"
    assert flag_value("--kv-cache", ["--kv-cache-disk", "off"]) is None
