"""A few seeds of the engine's simulation; CI runs a minute of them."""

import os
import subprocess
import sys
from collections import Counter

import pytest
from click.testing import CliRunner

from meshmoe.cli.main import cli
from meshmoe.engine.backends.native import backend
from meshmoe.engine.backends.native.residents import ResidentExperts
from meshmoe.engine.backends.native.trunk.layer_use import LayerUse
from meshmoe.engine.scheduler.remote_sequences import RemoteSequences
from meshmoe.engine.scheduler.request import Request
from meshmoe.lab.sim import InvariantError
from meshmoe.lab.sim.engine.seed import run_seed

pytestmark = pytest.mark.xdist_group("engine simulation")  # They share their models.


@pytest.mark.slow
def test_responses_are_a_plain_nodes_and_everything_is_released():
    counts = sum((run_seed(seed).counts for seed in (0, 1, 4, 5, 9, 16, 55, 63)), Counter())
    assert counts["compared tokens"] and counts["pipeline calls"]
    assert counts["released window blocks"] and counts["released layers"] and counts["reloaded layers"]


@pytest.mark.slow
def test_no_token_of_a_prompt_is_scheduled_twice(monkeypatch):
    """In this seed, a prompt's last chunk waits for the compute thread while another worker looks for a step."""
    prefill_rows = Request.prefill_rows
    excess = []

    def noted(request, count):
        excess.append(count - request.pending)
        return prefill_rows(request, count)

    monkeypatch.setattr(Request, "prefill_rows", noted)
    run_seed(36)
    assert max(excess) == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "name", "fault", "problem"),
    [
        (LayerUse, "unused", lambda _: [], "keeps the unused layers"),
        (ResidentExperts, "_release", lambda self, layer: self._use.forget(layer), "but the node counts"),
        (backend, "_divided", lambda _, kv_bytes, *__: (8 * kv_bytes, kv_bytes), "the KV cache takes"),
    ],
    ids=["layers stay", "pages stay", "the KV cache is too large"],
)
def test_a_node_that_exceeds_its_memory_fails_a_seed(owner, name, fault, problem, monkeypatch):
    monkeypatch.setattr(owner, name, fault)
    with pytest.raises(InvariantError, match=problem):
        for seed in range(4, 60):
            run_seed(seed)


@pytest.mark.slow
def test_a_leak_fails_its_seed_and_the_command_says_how_to_replay_it(monkeypatch):
    monkeypatch.setattr(RemoteSequences, "release", lambda *_: None)
    monkeypatch.setattr(RemoteSequences, "expire", lambda *_: None)
    for seed in range(10):  # Not every seed lets a peer compute layers.
        result = CliRunner().invoke(cli, ["sim", "--engine", "--seed", str(seed)])
        if result.exit_code:
            break
    assert result.exit_code == 1
    assert "with no request running" in result.output
    assert f"replay: meshmoe sim --engine --seed {seed} --verbose" in result.output


@pytest.mark.slow
def test_a_seed_repeats_itself_in_another_process():
    command = [sys.executable, "-m", "meshmoe", "sim", "--engine", "--seed", "4", "--count", "3", "--verbose"]
    other = subprocess.run(
        command, env=os.environ | {"PYTHONHASHSEED": "7"}, capture_output=True, text=True, check=True
    )
    for seed in (6, 5, 4):
        assert f"digest {run_seed(seed).digest}" in other.stdout
