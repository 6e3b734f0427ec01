"""The run for the large machine, whose time is too scarce for a misspelled option."""

import pytest

from meshmoe.cli.lab.bench.command import bench
from meshmoe.lab.bench.gpu.report_steps import MESHMOE
from meshmoe.model.bundled import bundled_model_dir
from tests.benchmarks.large_machine import PARTS, Plan, ratios, remaining


@pytest.mark.parametrize("is_small", [False, True])
def test_every_benchmark_accepts_its_options_and_no_step_that_has_passed_is_repeated(is_small, tmp_path):
    report = tmp_path / "report.txt"
    report.write_text("[    9 s] racecheck: passed\n[   12 s] one node: FAILED with exit code 1\n")
    names = []
    for (step,) in remaining(Plan(tmp_path, is_small), PARTS, report):
        names.append(step.name)
        report.write_text(f"{report.read_text()}[   20 s] {step.name}: passed\n")
        if tuple(step.arguments[: len(MESHMOE)]) == MESHMOE:
            _, command, _, *options = step.arguments[len(MESHMOE) :]
            bench.commands[command].make_context(command, [str(bundled_model_dir()), *options])
    assert len(names) == len(set(names))
    assert "one node" in names
    assert "racecheck" not in names


def test_a_ratio_takes_the_last_run_of_each_step():
    text = """
[    1 s] one node: | prefill of 4,096, tokens/s | meshmoe, 1 node | 900.0 |
[    1 s] one node: | prefill of 4,096, tokens/s | meshmoe, 1 node | 400.0 |
[    2 s] one node: | decode, tokens/s | meshmoe, 1 node | 40.0 |
[    3 s] four nodes: | prefill of 4,096, tokens/s | meshmoe, 4 nodes on loopback | 1,200.0 |
[    4 s] one node: | 32 responses, tokens/s | meshmoe, 1 node | 100.0 |
[    5 s] four nodes: | 32 responses, tokens/s | meshmoe, 4 nodes on loopback | 250.0 |
"""
    assert list(ratios(text)) == [
        "four nodes against one node, prefill: 3.00×",
        "four nodes against one node, responses: 2.50×",
    ]
