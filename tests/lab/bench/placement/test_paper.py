"""The paper's setting is as stated, and its findings hold in it."""

import json
from xml.etree import ElementTree

import numpy as np
import pytest
from click.testing import CliRunner

from meshmoe.cli.lab.bench.command import bench
from meshmoe.cli.lab.bench.paper import sweep_charts
from meshmoe.core.errors import ConfigError
from meshmoe.lab.bench.placement.paper import (
    MODELS,
    POLICIES,
    Servers,
    as_task,
    draw_sets,
    drawn_tasks,
    recorded_task,
    requests_of,
    setting,
    simulate,
)
from meshmoe.lab.bench.placement.paper_grid import GridCell, grid_table, score_grid_cell
from meshmoe.lab.bench.placement.plot import charts_svg
from meshmoe.lab.bench.placement.tables import paper_table


def tasks_of(model, evenness):
    return [as_task(model, task) for task in drawn_tasks(model, evenness, 3, np.random.default_rng(0))]


def room_of(known):
    """What servers have room for, as shares of the model."""
    return np.array([machine.memory_bytes for _, machine in known.graph.nodes(data="box")]) / known.model.total_bytes


@pytest.mark.parametrize("model", MODELS, ids=lambda m: m.name)
def test_capacities_are_as_stated(model):
    room = room_of(setting(model, tasks_of(model, 0.3), 0, Servers()))
    assert room.sum() == pytest.approx(model.redundancy, abs=0.01)
    assert room[2] / room[0] == pytest.approx(2, abs=0.03)


def test_tasks_differ_more_where_evenness_is_low():
    apart = []
    for evenness in (0.1, 1.0):
        tasks = drawn_tasks(MODELS[1], evenness, 3, np.random.default_rng(0))
        apart.append(np.abs(tasks[0] - tasks[1]).sum(axis=1).mean())
    assert apart[0] > apart[1]


def test_sets_are_distinct_experts_as_often_as_they_are_popular():
    rng = np.random.default_rng(0)
    popularity = np.array([[0.7, 0.2, 0.05, 0.05]])
    sets = draw_sets(rng, popularity, 4000, 2)
    assert (np.diff(np.sort(sets, axis=2), axis=2) > 0).all()
    assert np.mean(sets[:, 0, 0] == 0) == pytest.approx(0.7, abs=0.03)


def test_a_request_has_a_prompt_and_tokens():
    requests = requests_of(MODELS[0], tasks_of(MODELS[0], 0.3), 10.0, 2, 0)
    assert len(requests) == 6
    for request in requests:
        assert [int(step.sum()) for step in request.steps] == [2 * 32 * tokens for tokens in request.tokens]


def test_more_servers_share_the_same_memory():
    tasks = [as_task(MODELS[1], task) for task in drawn_tasks(MODELS[1], 0.3, 7, np.random.default_rng(0))]
    known = setting(MODELS[1], tasks, 0, Servers(servers=7, mbit_per_s=100))
    room = room_of(known)
    assert room.sum() == pytest.approx(1.4, abs=0.01)
    assert room[5] == pytest.approx(2 * room[6], rel=0.05)
    assert {link["rate_bytes_per_s"] for _, _, link in known.graph.edges(data=True)} == {12.5e6}


def test_a_recorded_task_reads_what_was_recorded():
    windows = np.arange(2 * 5 * 3 * 2).reshape(2, 5, 3, 2)
    sets = recorded_task(windows)(np.random.default_rng(0), 7)
    assert sets.shape == (7, 3, 2)
    assert {tuple(one) for one in sets[:, 0]} <= {tuple(one) for one in windows[:, :, 0].reshape(-1, 2)}


@pytest.mark.slow
def test_at_home_the_policies_are_in_the_papers_order():
    scores = list(simulate(MODELS[1], 0.1, (10.0,), 1, 0, Servers(), POLICIES))
    *others, ours = scores
    at_home = sorted(others, key=lambda score: score.home_mean_s)
    assert [score.policy for score in at_home] == ["DanceMoE", "EPLB global", "redundance", "SmartMoE", "uniform"]
    assert all(ours.mean_s <= score.mean_s <= score.home_mean_s for score in others)
    assert f"| {at_home[0].home_mean_s:.2f} / " in paper_table(scores)
    assert len(ElementTree.fromstring(charts_svg(sweep_charts(scores))).findall("{*}g")) == 6


@pytest.mark.slow
def test_the_planner_matches_dancemoe_where_layer_ranges_are_three_times_slower():
    score = score_grid_cell(GridCell(MODELS[1], 0.03, 1.4, "wan", 10.0), 1)
    assert score.ratio > 0.95
    assert "ahead in 0 of 1 cells" in grid_table([score])


@pytest.mark.slow
def test_migration_restores_the_local_share_after_the_tasks_change(tmp_path):
    plot = tmp_path / "shift.svg"
    result = CliRunner().invoke(bench, ["paper", "--shift", "--requests", "1", "--json", "--plot", str(plot)])
    first, *_, last = json.loads(result.stdout)
    assert last["static_local_share"] < 0.7 * first["local_share"]
    assert last["local_share"] > 0.95 * first["local_share"] and last["mean_s"] < last["static_mean_s"]
    assert len(ElementTree.parse(plot).findall(".//{*}polyline")) == 4


@pytest.mark.parametrize(
    ("flags", "words"), [(["--grid", "--shift"], "only one"), (["--plot", "out.svg"], "--plot needs")]
)
def test_options_that_contradict_each_other_are_refused(flags, words):
    with pytest.raises(ConfigError, match=words):
        CliRunner().invoke(bench, ["paper", *flags], catch_exceptions=False)
