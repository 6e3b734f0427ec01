"""Plans of faults, and what a report says of a run."""

from __future__ import annotations

import io
import itertools
import tempfile
import xml.etree.ElementTree as ElementTree

import pytest
from click.testing import CliRunner
from rich.console import Console

from meshmoe.cli.main import cli
from meshmoe.lab.chaos.plan import CALM_S, HEAL_S, KINDS, RESTARTS, Fault, make_plan
from meshmoe.lab.chaos.report import Findings, show, timeline
from meshmoe.lab.chaos.run import _run_directory
from meshmoe.lab.chaos.waves import ChaosRequest

NODES = ["n1", "n2", "n3", "n4"]


@pytest.mark.parametrize("seed", range(20))
def test_one_thing_at_a_time_is_taken_away_and_all_is_whole_again_before_the_end(seed):
    plan = make_plan(seed, NODES, 600)
    assert plan == make_plan(seed, NODES, 600) == sorted(plan)
    assert plan[0].at_s >= CALM_S
    assert {fault.kind for fault in plan} == set(KINDS), "in ten minutes every kind has its turn"
    taking = [fault for fault in plan if KINDS[fault.kind].takes_away]
    for one, next_one in itertools.pairwise(taking):
        assert one.at_s + one.lasts_s + HEAL_S <= next_one.at_s
    assert max(fault.at_s + fault.lasts_s for fault in plan) + HEAL_S <= 600


@pytest.mark.parametrize("seed", range(20))
def test_what_takes_nothing_away_is_done_to_nodes_that_are_there(seed):
    plan = make_plan(seed, NODES, 300)
    for gone in (fault for fault in plan if fault.kind in RESTARTS):
        meanwhile = [f for f in plan if gone.at_s < f.at_s + f.lasts_s and f.at_s < gone.at_s + gone.lasts_s]
        assert [fault for fault in meanwhile if fault.node == gone.node] == [gone]


def test_a_short_run_removes_resources_from_any_node():
    plans = [make_plan(seed, NODES, 40) for seed in range(20)]
    taking = [[fault for fault in plan if KINDS[fault.kind].takes_away] for plan in plans]
    assert min(map(len, taking)) >= 1
    assert {fault.node for faults in taking for fault in faults} == set(NODES)
    assert max(fault.at_s + fault.lasts_s for plan in plans for fault in plan) < 40


def test_other_seeds_are_other_plans():
    assert len({tuple(make_plan(seed, NODES, 300)) for seed in range(20)}) == 20


def test_chosen_kinds_only():
    assert {fault.kind for fault in make_plan(1, NODES, 300, ["kill", "noise"])} == {"kill", "noise"}


def test_without_faults_there_is_an_empty_plan():
    assert make_plan(1, NODES, 300, []) == []


def test_ambiguous_flags_get_a_one_line_error():
    result = CliRunner().invoke(cli, ["chaos", "--join", "--drafts 'off"])
    assert result.exit_code == 2
    assert "--join: No closing quotation" in result.stderr


def test_the_timeline_is_an_svg_with_every_fault_and_request():
    spans = [(Fault(1.0, "kill", "n2", 5.0), 1.0, 6.5), (Fault(9.0, "noise", "n3", 2.0), 9.0, 11.0)]
    requests = [ChaosRequest("n1", 0.0, 2.0, "finished"), ChaosRequest("n2", 1.0, 1.5, "cut", "gone")]
    root = ElementTree.fromstring(timeline(Findings(3, 30.0, 4), NODES, spans, requests))
    drawn = [text.text for text in root.iter("{http://www.w3.org/2000/svg}title")]
    assert drawn == ["kill 1-6 s", "noise 9-11 s"]
    assert len([r for r in root.iter("{http://www.w3.org/2000/svg}rect") if r.get("opacity")]) == 2


def said(findings: Findings) -> str:
    console = Console(file=io.StringIO(), width=80)
    show(console, findings, [])
    return console.file.getvalue()


def test_a_report_does_not_claim_what_was_not_looked_at():
    text = said(Findings(3, 30.0, 4, left_out=2, problems=["n2 has ended with code 1: out of luck"]))
    assert "experts lost: not counted; all agree on who holds what: never" in text
    assert "memory and descriptors: not measured, no process lived for long enough" in text
    assert "left out: 2" in text
    assert "PROBLEM: n2 has ended with code 1: out of luck" in text
    assert text.endswith("promises were broken\n")


def test_a_report_of_a_good_run():
    good = Findings(
        3, 30.0, 4, {"kill": 2}, lost_experts=0, agreed_after_s=7.4, memory_growth=1.03, descriptor_growth=-1
    )
    text = said(good)
    assert "experts lost: 0; all agree on who holds what: 7 s after the last fault" in text
    assert "memory: at most 1.03 times that of the first minute; descriptors: at most -1" in text
    assert text.endswith("every promise was kept\n")


@pytest.mark.parametrize("problems", [[], ["1 requests hung"]])
def test_a_failed_run_keeps_the_logs_and_nothing_else(tmp_path, monkeypatch, problems):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    console = Console(file=io.StringIO())
    with _run_directory(console, Findings(3, 30.0, 4, problems=problems)) as directory:
        (directory / "n1").mkdir()
        (directory / "n1" / "node.log").write_text("last words")
        (directory / "n1" / "node.key").write_text("secret")
    kept = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert [(path.name, path.read_text()) for path in kept] == [("n1.log", "last words")] * len(problems)
    assert all(str(path.parent) in console.file.getvalue() for path in kept)
