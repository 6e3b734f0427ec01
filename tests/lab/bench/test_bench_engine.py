"""The engine's benches, small: their figures are measured, consistent, and come out as JSON and as tables."""

import json
from pathlib import Path

import pytest
import torch
import trio
from click.testing import CliRunner

from meshmoe.cli.lab.bench.command import bench
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.bench.cpu.calls import _SHAPE, _two_nodes, call_table, measure_calls
from meshmoe.lab.bench.cpu.decode import token_bytes
from meshmoe.lab.bench.turns import in_turns
from meshmoe.lab.models.random_checkpoint import make_bench_checkpoint
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint


def test_candidates_are_measured_in_turns_and_the_first_turn_does_not_count():
    log = []

    def candidate(name, figures):
        left = iter(figures)

        def measure():
            log.append(name)
            return next(left)

        return measure

    found = in_turns({"a": candidate("a", [99, 1, 5, 3]), "b": candidate("b", [99, 2, 2, 8])}, 3)
    assert found == {"a": 3, "b": 2}
    assert log == ["a", "b"] * 4


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen3_moe", "longcat_flash"])
def test_decode_as_json(family, tmp_path):
    make_tiny_checkpoint(family, tmp_path / "tiny", dtype=torch.float32)
    asked = ["decode", "--model", str(tmp_path / "tiny"), "--tokens", "16", "--turns", "1", "--json"]
    done = CliRunner().invoke(bench, asked)
    assert done.exit_code == 0, done.output
    report = json.loads(done.stdout)
    (figure,) = report["figures"]
    assert len(report["load"]) == 3
    if family == "qwen3_moe":
        assert figure["agree"] == figure["compared"] == 4
        assert min(figure["lean"], figure["generic"]) > 0
    else:
        assert figure["lean"] is None
        assert figure["compared"] == 0


def test_decode_as_a_table(tmp_path):
    make_tiny_checkpoint("qwen3_moe", tmp_path / "tiny", dtype=torch.float32)
    done = CliRunner().invoke(bench, ["decode", "--model", str(tmp_path / "tiny"), "--tokens", "8", "--turns", "1"])
    assert done.exit_code == 0, done.output
    assert "| tiny | float32 | 16 | " in done.stdout
    assert "load of this machine" in done.stdout


def test_the_bytes_of_a_token(tmp_path):
    checkpoint = Checkpoint.open(make_tiny_checkpoint("qwen3_moe", tmp_path, dtype=torch.bfloat16))
    model = load_model(checkpoint)
    hidden, vocabulary, layers = 64, 288, 3
    attention = hidden * (4 * 16) * 2 + hidden * (2 * 16) * 2
    # Outputs stand in panels of 16, so a router of 8 is as large as one of 16.
    one_layer = attention + 16 * hidden + 2 * 3 * hidden * 48
    # The embedding table is the head as well if the two are tied; it is read once either way.
    assert token_bytes(model) == 2 * (layers * one_layer + vocabulary * hidden)


@pytest.mark.soak
def test_the_caller_goes_on_lacking_experts_where_it_would_rather_page_them(tmp_path, monkeypatch):
    def page_everything(mesh, today, rng):
        then = today.copy()
        then[mesh.nodes.index("asker")] = True
        return then, float((then != today).any())

    async def settled_plan():
        async with _two_nodes(tmp_path, make_bench_checkpoint(tmp_path / "model", _SHAPE)) as caller:
            planner = caller.worker.placement.planner
            with trio.fail_after(120):
                while not planner.quiet:
                    await trio.sleep(0.2)
            return planner.held

    monkeypatch.setattr("meshmoe.mesh.placement.planner.best_plan", page_everything)
    assert not trio.run(settled_plan).all()


@pytest.mark.soak
def test_an_expert_call_from_node_to_node_costs_more_than_its_parts():
    figure = measure_calls(100, 1, lambda _: None)
    assert figure.node > figure.raw > 0
    assert all(took_us > 0 for took_us in figure.steps.values())
    assert "| two blocking DEALER sockets (raw ZeroMQ) |" in call_table(figure)


def test_files_are_made_of_a_checkpoint_for_llama_cpp(tmp_path, monkeypatch):
    """Its programs are stand-ins here: what they are asked for is what counts."""
    make_tiny_checkpoint("llama", tmp_path / "tiny")
    fixture = Path(__file__).parents[2] / "model" / "gguf_fixtures" / "qwen3moe-Q4_K_M.gguf"
    (tmp_path / "convert.py").write_text(f"import shutil, sys\nshutil.copy({str(fixture)!r}, sys.argv[5])\n")
    rows = [{"n_threads": count, "samples_ts": [rate]} for count, rate in ((2, 20), (1, 10), (2, 30))]
    answer = f"""[ "$1" = --help ] || echo "$@" >> asked; echo '{json.dumps(rows)}'"""
    for name, does in (("llama-quantize", 'cp "$1" "$2"'), ("llama-bench", answer)):
        (tmp_path / name).write_text(f"#!/bin/sh\n{does}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("meshmoe.lab.bench.cpu.bandwidth.READ_BYTES", 1 << 20)
    not_in_path = CliRunner().invoke(bench, ["llama", "./tiny", "--program", "convert.py"])
    assert "convert.py is not a program that can be run" in not_in_path.stderr
    asked = ["llama", "./tiny", "--program", "./llama-bench", "--length", "8"]
    asked += ["--threads", "1", "--threads", "2", "--context", "40", "--program-options", "-fa 0,1"]
    asked += ["--turns", "1", "--json", "--converter"]
    done = CliRunner().invoke(bench, [*asked, str(tmp_path / "convert.py")])
    assert done.exit_code == 0, done.output
    figures = json.loads(done.stdout)["figures"]
    assert [(each["file"], each["what"], each["tokens"], each["threads"], each["theirs"]) for each in figures] == [
        (f"tiny-{kind}", *case, *threads)
        for kind in ("Q8_0", "Q4_0")
        for case in (("read", 8), ("write", 8), ("write", 40))
        for threads in ((1, 10), (2, 30))
    ]
    assert all((each["bandwidth_share"] is None) == (each["what"] == "read") for each in figures)
    runs = (tmp_path / "asked").read_text().splitlines()
    assert len(runs) == 6
    assert runs[-1].endswith("-fa 0,1 -t 2,1 -r 1 -o json -p 0 -n 32 -d 40")
    failed = CliRunner().invoke(bench, [*asked, str(tmp_path / "none.py")])
    assert "none.py could not convert" in str(failed.exception)
