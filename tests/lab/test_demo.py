"""The demo shows experts that follow the requests, and a response that survives a crash."""

import re

import pytest

from meshmoe.lab import demo


@pytest.mark.slow
def test_the_default_demo_saves_round_trips_and_survives_a_crash(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "120")
    monkeypatch.setattr(demo, "_ADAPT_S_MAX", 300.0)  # A busy machine takes longer to generate as many tokens.
    demo.run_demo("three-cities", None, 128, None)
    output = capsys.readouterr().out
    rounds = [(float(before), float(after)) for before, after in re.findall(r"(\d\.\d\d) > (\d\.\d\d)", output)]
    assert len(rounds) == 3 and all(before >= 1 for before, _ in rounds)
    assert sum(after for _, after in rounds) < 2
    assert re.search(r"was killed after token \d+ of \d+", output)
    assert "identical to a single node's: yes" in output


def status_of(*held):
    """Describe nodes that hold these experts of one layer with four. Later nodes are nearer."""
    peers = [{"node": "abc"[at], "experts_held": len(own), "rtt_ms": 10 - at} for at, own in enumerate(held)]
    holders = [[at for at, own in enumerate(held) if expert in own] for expert in range(4)]
    return {"peers": peers, "coverage": {"holders_by_layer": [holders]}}


@pytest.mark.parametrize(
    ("held", "victim"),
    [(([0, 1, 2], [1, 2, 3], [0, 1, 2]), "b"), (([0, 1, 2], [1, 2, 3], [0, 1, 3]), "c"), (([0], [1, 2], [3]), None)],
    ids=["the only holder", "the nearer holder", "too little memory"],
)
def test_the_node_that_the_response_needs_most_is_killed_if_the_others_can_do_without_it(held, victim):
    assert demo._victim(status_of(*held), "a") == victim
