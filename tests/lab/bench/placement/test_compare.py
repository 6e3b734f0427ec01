"""The comparison's cells are what they say, and ours keeps its promise in one of each kind."""

import numpy as np
import pytest

from meshmoe.lab.bench.placement.compare import LINKS, REDUNDANCIES, Cell, cells, score_cell, setting_of_cell
from meshmoe.lab.bench.placement.tables import score_tables, verdicts
from meshmoe.mesh.placement.cost.inputs import count_calls
from meshmoe.planning.policies import POLICIES
from meshmoe.planning.recorded import load_recorded


def test_cells_cover_every_setting():
    assert len(cells(["a", "b"], quick=False)) == 2 * len(REDUNDANCIES) * 2 * len(LINKS)


def test_capacity_is_the_redundancy_asked_for():
    setting = setting_of_cell(load_recorded("edge-12m"), Cell("edge-12m", 1.13, "1:1:2", "wifi"))
    room = np.array([machine.memory_bytes for _, machine in setting.graph.nodes(data="box")])
    assert room.sum() / setting.model.total_bytes == pytest.approx(1.13, abs=0.01)
    assert room[2] / room[0] == pytest.approx(2, abs=0.03)
    assert {link["rtt_s"] for _, _, link in setting.graph.edges(data=True)} == {6e-3}
    assert (setting.fit["prose"][:50] != setting.judge["prose"][:50]).any()


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("redundancy", [1.0, 1.5])
def test_ours_beats_the_published_on_text_it_has_not_seen(redundancy):
    cell = Cell("edge-12m", redundancy, "equal", "wan")
    *others, ours = score_cell(setting_of_cell(load_recorded("edge-12m"), cell), cell)
    assert len(others) == 6 and ours.policy == "meshmoe"
    assert all(ours.token_ms < 0.7 * other.token_ms and ours.request_ms < other.request_ms for other in others)
    assert all(other.token_ms <= other.home_token_ms for other in others)
    assert ours.home_token_ms > ours.token_ms
    assert "in 1 of 1 cells" in verdicts([*others, ours])
    assert score_tables([*others, ours]).count("\n| ") == 8


@pytest.mark.slow
def test_ours_beats_the_published_on_a_published_models_routing():
    cell = Cell("granite-3.1-1b-a400m", 1.0, "equal", "edge")
    *others, ours = score_cell(setting_of_cell(load_recorded(cell.trace), cell), cell)
    assert all(ours.token_ms < 0.95 * other.token_ms and ours.rounds < 0.2 * other.rounds for other in others)


@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize("capacity", ["equal", "1:1:2"])
def test_policies_hold_everything_within_their_capacity(policy, capacity):
    setting = setting_of_cell(load_recorded("edge-28m"), Cell("edge-28m", 1.2, capacity, "lan"))
    mesh = setting.mesh()
    demand = np.stack([count_calls(setting.model, setting.fit[name]) for name in mesh.nodes])
    held = POLICIES[policy](mesh, demand)
    assert held.any(axis=0).all()
    assert ((held * setting.model.expert_bytes).sum(axis=(1, 2)) <= mesh.capacity_bytes).all()
