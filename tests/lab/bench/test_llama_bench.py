"""``meshmoe bench kernels`` runs each program with the options that it knows, and takes its best setting.

The programs are shell scripts here, which answer as the real ones do.
"""

from pathlib import Path

import pytest

from meshmoe.lab.bench.llama_bench import LlamaRunner
from meshmoe.lab.bench.llama_builds import find_build

IK_LLAMA = """
case "$*" in
  --help) echo '  -rtr, --run-time-repack <0|1>'; exit;;
  *" -d "*) echo 'error: invalid parameter for argument: -d' >&2; exit 1;;
  *"-rtr 1"*|*"-repack 1"*) [ -z "$FAILS" ] || { echo "$FAILS" >&2; exit 1; }; repack=true; rates='90, 30, 10';;
  *) repack=false; rates='20, 20, 99';;
esac
echo "$@" >> "$0.asked"
echo '['
echo 'a message with {braces} and {"quotes'
echo '{ "n_prompt": 40, "n_ubatch": 1024, "repack": '$repack','
echo '  "samples_ts": [ '$rates' ] }'
echo ']'
"""
LLAMA = """
[ "$1" = --help ] || echo "$@" >> "$0.asked"
echo '[{"n_depth": 40, "flash_attn": -1, "samples_ts": [1, 5]}]'
"""
BATCHED = """echo; echo '{"pp": 64, "pl": 4, "speed_tg": 1.0}'; echo '{"pp": 64, "pl": 4, "speed_tg": 700.0}'"""

DECODE = ("write", 1, 40)
PREFILL = ("read", 1, 40)


def speeds(tmp_path, script, rows, *options, batched=BATCHED, tell=print, **gpu):
    for name, text in (("llama-bench", script), ("llama-batched-bench", batched)):
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}")
        (tmp_path / name).chmod(0o755)
    build = find_build(tmp_path, "llama-bench", options)
    return LlamaRunner(build, Path("a,b.gguf"), 2, 1, tell, **{"on_gpu": False, **gpu}).speeds(rows, 32)


def asked(tmp_path):
    return [
        line.removeprefix("-m a,b.gguf -t 2 ") for line in (tmp_path / "llama-bench.asked").read_text().splitlines()
    ]


def test_ik_llama_runs_with_and_without_repacking_and_the_better_median_counts(tmp_path):
    assert speeds(tmp_path, IK_LLAMA, [DECODE]) == {DECODE: (30.0, "-ub 1024 -rtr 1")}
    assert asked(tmp_path) == [f"-ngl 0 -ub 1024 -rtr {repack} -r 1 -o json -p 0 -n 0 -gp 40,32" for repack in (0, 1)]


def test_llama_gets_the_same_batches_and_no_option_of_the_fork(tmp_path):
    assert speeds(tmp_path, LLAMA, [DECODE, ("write", 1, 80)]) == {DECODE: (3.0, "-fa -1")}
    assert asked(tmp_path) == ["-ngl 0 -ub 1024 -r 1 -o json -p 0 -n 32 -d 40,80"]


def test_the_users_options_replace_the_defaults_and_no_value_of_a_list_is_ignored(tmp_path):
    speeds(tmp_path, IK_LLAMA, [PREFILL], "--run-time-repack", "1", "-ub", "64,128", "-muge", "0,1")
    assert [line.split(" -r ")[0] for line in asked(tmp_path)] == [
        f"-ngl 0 --run-time-repack 1 -ub 64,128 -muge {merge}" for merge in (0, 1)
    ]


def test_nothing_is_repacked_for_a_gpu(tmp_path):
    speeds(tmp_path, IK_LLAMA, [PREFILL], on_gpu=True, offloaded=24)
    assert asked(tmp_path) == ["-ncmoe 24 -ngl 99 -fa 1 -r 2 -o json -p 40 -n 0"]


@pytest.mark.parametrize("fails", [False, True])
def test_a_gpus_first_sample_is_dropped_and_a_failure_costs_only_its_rows(fails, tmp_path):
    told = []
    batched = "echo out of memory >&2; exit 1" if fails else BATCHED
    found = speeds(tmp_path, LLAMA, [DECODE, ("write", 4, 64)], batched=batched, tell=told.append, on_gpu=True)
    assert found == {DECODE: (5, "-fa -1")} | ({} if fails else {("write", 4, 64): (700, "")})
    assert told[-1].endswith("exit code 1: out of memory") == fails


def test_a_setting_that_fails_is_reported_and_the_others_count(tmp_path, monkeypatch):
    monkeypatch.setenv("FAILS", "GGML_ASSERT failed")
    told = []
    assert speeds(tmp_path, IK_LLAMA, [PREFILL], tell=told.append)[PREFILL].tokens_per_s == 20
    assert told[-1].endswith("FAILED with exit code 1: GGML_ASSERT failed")


@pytest.mark.parametrize("output", ["", "usage", '[{"n_prompt": 40, "samples_ts": []}]', '{"n_prompt": 40}'])
def test_a_program_without_results_is_reported(tmp_path, output):
    told = []
    assert speeds(tmp_path, f"echo '{output}'", [PREFILL], tell=told.append) == {}
    assert told[-1].endswith("it printed no results")
