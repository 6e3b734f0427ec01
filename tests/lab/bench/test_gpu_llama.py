"""What ``meshmoe bench card`` asks of llama.cpp's programs, and what it makes of their answers."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from meshmoe.cli.lab.bench.command import bench
from meshmoe.core.errors import ConfigError
from meshmoe.lab.bench.gpu.llama import LlamaBench, llama_directory
from meshmoe.lab.bench.gpu.measure import GpuFigure, GpuReport, GpuTrial, _parts, decode_rate, parse_row

SINGLE = """case "$*" in
*"-ngl 99 -fa 1 -t 3 -ncmoe 24 -p 0 -n 8 -d 64 "*) echo '{"n_prompt": 0, "n_depth": 64, "samples_ts": [ 1, 300 ]}';;
*"-p 512 -n 0 "*) echo '{"n_prompt": 512, "n_depth": 0, "samples_ts": [ 1, 8000 ]}';;
esac"""
BATCHED = """echo; echo '{"pp": 64, "pl": 4, "speed_tg": 1.0}'; echo '{"pp": 64, "pl": 4, "speed_tg": 700.0}'"""


def programs(directory, batched=BATCHED):
    for name, script in (("llama-bench", SINGLE), ("llama-batched-bench", batched)):
        (directory / name).write_text(f"#!/bin/sh\n{script}\n")
        (directory / name).chmod(0o755)
    return directory


@pytest.mark.parametrize("fails", [False, True])
def test_rates_are_read_and_a_failure_costs_only_its_rows(fails, tmp_path):
    told, directory = [], programs(tmp_path, "echo out of memory >&2; exit 1" if fails else BATCHED)
    rates = LlamaBench(directory, tmp_path / "a.gguf", 3, 24, 1, told.append).rates([(1, 64), (4, 64)], [512], 8)
    assert rates == {("write", 1, 64): 300, ("read", 1, 512): 8000} | ({} if fails else {("write", 4, 64): 700})
    assert told[-1].endswith("exit code 1: out of memory") == fails


def test_missing_programs_are_named(tmp_path):
    with pytest.raises(ConfigError, match="has no llama-bench"):
        llama_directory(tmp_path)
    with pytest.raises(ConfigError, match="/mistyped has no llama-bench"):
        llama_directory(programs(tmp_path) / "mistyped")


def test_the_flags_reach_the_trial(tmp_path, monkeypatch):
    trials = []
    monkeypatch.setattr(
        "meshmoe.lab.bench.gpu.measure.try_gpus", lambda _, trial, __: trials.append(trial) or GpuReport()
    )
    flags = ["--program", str(programs(tmp_path) / "llama-bench"), "--skip", "api", "--skip", "half", "--type", "Q4_0"]
    assert CliRunner().invoke(bench, ["gpu", *flags, "--row", "decode:32000"]).exit_code == 0
    assert trials[0].rows == [("write", 1, 32000)]
    assert (trials[0].llama, trials[0].skip, trials[0].shape.kinds) == (tmp_path, ("api", "half"), ("Q4_0",))


def test_chosen_rows_replace_the_others_and_sampling_brings_its_greedy_row():
    rows = [parse_row(text) for text in ("prefill:4096", "top-p:16x64", "sampled:16x64")]
    assert _parts(GpuTrial(rows=rows)) == {
        "chosen": [("write", 16, 64), ("read", 1, 4096), ("top-p", 16, 64), ("sampled", 16, 64)]
    }


@pytest.mark.parametrize("text", ["", "prefill", "prefill:0", "prefill:2x64", "decode:32k", "decode:0x64", "api:64"])
def test_a_mistyped_row_is_named(text):
    with pytest.raises(ConfigError, match=f"--row: '{text}' is not a row"):
        parse_row(text)


def test_a_row_has_the_ratio():
    assert str(GpuFigure("m", "write", 4, 64, 1400.0, 1.0, theirs=700.0)).endswith("llama.cpp 700.0, ratio 2.00")


def test_tokens_that_come_together_do_not_flatter_the_rate():
    assert decode_rate([[0.5, 2.0, 2.0, 3.0, 3.0], [1.0, 2.0, 2.0, 3.0, 3.0]]) == 4.0
