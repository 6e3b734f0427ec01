"""The engine's benches, small: their figures are measured, consistent, and come out as JSON and as tables."""

import json
from pathlib import Path

import pytest
import torch
import trio
from click.testing import CliRunner

from meshmoe.cli.lab.bench.command import bench
from meshmoe.core.errors import ConfigError
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.bench.cpu.calls import _two_nodes, measure_calls
from meshmoe.lab.bench.cpu.decode import decode_rate, token_bytes
from meshmoe.lab.bench.kernels import KernelTrial, _parts, parse_row
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen3_moe", "longcat_flash"])
def test_decode_as_json(family, tmp_path):
    make_tiny_checkpoint(family, tmp_path / "tiny", dtype=torch.float32)
    asked = ["kernels", str(tmp_path / "tiny"), "--row", "backends:16", "--turns", "1", "--json"]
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
    done = CliRunner().invoke(bench, ["kernels", str(tmp_path / "tiny"), "--row", "backends:8", "--turns", "1"])
    assert done.exit_code == 0, done.output
    assert "| tiny | float32 | 16 | " in done.stdout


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
        async with _two_nodes(tmp_path) as caller:
            planner = caller.worker.placement.planner
            with trio.fail_after(120):
                while not planner.quiet:
                    await trio.sleep(0.2)
            return planner.held

    monkeypatch.setattr("meshmoe.mesh.placement.planner.best_plan", page_everything)
    assert not trio.run(settled_plan).all()


@pytest.mark.soak
def test_an_expert_call_from_node_to_node_costs_more_than_a_bare_round_trip():
    figure = measure_calls(100, 1, lambda _: None)
    assert figure.node > figure.raw > 0
    assert f"takes {figure.node:.0f} us" in str(figure)


def test_the_cpu_is_compared_with_llama_cpp_at_each_number_of_threads(tmp_path, monkeypatch):
    """Its program is a stand-in here."""
    model = Path(__file__).parents[2] / "model" / "gguf_fixtures" / "qwen3moe-Q4_K_M.gguf"
    results = [
        {"n_prompt": 8, "n_depth": 8, "flash_attn": flash, "samples_ts": [rate]} for flash, rate in ((1, 30), (0, 20))
    ]
    (tmp_path / "llama-bench").write_text(f"#!/bin/sh\necho '{json.dumps(results)}'\n")
    (tmp_path / "llama-bench").chmod(0o755)
    monkeypatch.setattr("meshmoe.lab.bench.cpu.bandwidth.READ_BYTES", 1 << 20)
    asked = [
        "kernels",
        str(model),
        "--program",
        str(tmp_path),
        "--row",
        "prefill:8",
        "--row",
        "decode:8",
        "--turns",
        "1",
    ]
    done = CliRunner().invoke(bench, [*asked, "--threads", "1", "--threads", "2", "--json"], catch_exceptions=False)
    figures = json.loads(done.stdout)["figures"]
    assert [(each["threads"], each["what"], each["theirs"]) for each in figures] == [
        (threads, what, {"llama.cpp": [30, "-fa 1"]}) for threads in (1, 2) for what in ("write", "read")
    ]
    assert all((each["bandwidth_share"] is None) == (each["what"] == "read") for each in figures)
    assert "on 2 threads, llama.cpp 30.0 (-fa 1), ratio " in done.stderr


def test_sampling_brings_its_greedy_row():
    rows = [parse_row(text) for text in ("prefill:4096", "top-p:16x64", "sampled:16x64")]
    assert _parts(KernelTrial(rows=rows)) == {
        "chosen": [("write", 16, 64), ("read", 1, 4096), ("top-p", 16, 64), ("sampled", 16, 64)]
    }


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        *((["--row", text], "is not a row") for text in ("", "prefill", "prefill:0", "prefill:2x64", "decode:32k")),
        (["--row", "calls:many"], "its size is a number"),
        (["--row", "bits"], "--row bits needs a GPU"),
        (["--shape", "gpt-oss-20b", "--type", "Q2_K"], "is not available in Q2_K"),
        (["--program", "."], "has no llama-bench"),
        ([*3 * ["--program", "."], *2 * ["--program-options", "-fa 1"]], "once for each --program"),
    ],
)
def test_a_wrong_option_is_named(flags, message):
    with pytest.raises(ConfigError, match=message):
        CliRunner().invoke(bench, ["kernels", *flags], catch_exceptions=False)


def test_tokens_that_come_together_do_not_flatter_the_rate():
    assert decode_rate([[0.5, 2.0, 2.0, 3.0, 3.0], [1.0, 2.0, 2.0, 3.0, 3.0]]) == 4.0
