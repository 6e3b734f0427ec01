"""``meshmoe bench llama`` runs each program with the options that it knows, and takes its best setting.

The programs are shell scripts here, which answer as the real ones do.
"""

from pathlib import Path

import pytest
from click.testing import CliRunner

from meshmoe.cli.lab.bench.command import bench
from meshmoe.core.errors import ConfigError
from meshmoe.lab.bench.cpu.llama_bench import LlamaRunner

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
echo '{ "n_threads": 2, "n_ubatch": 1024, "repack": '$repack','
echo '  "samples_ts": [ '$rates' ] }'
echo ']'
"""
LLAMA = """
[ "$1" = --help ] || echo "$@" >> "$0.asked"
echo '[{"n_threads": 2, "flash_attn": -1, "samples_ts": [5]}]'
"""


def runner(tmp_path, script, *options, on_gpu=False, progress=print):
    program = tmp_path / "llama-bench"
    program.write_text(f"#!/bin/sh\n{script}")
    program.chmod(0o755)
    return LlamaRunner([str(program), *options], Path("a,b.gguf"), progress, on_gpu=on_gpu)


def asked(tmp_path):
    return (tmp_path / "llama-bench.asked").read_text().splitlines()


def test_ik_llama_runs_with_and_without_repacking_and_the_better_median_counts(tmp_path):
    ik = runner(tmp_path, IK_LLAMA)
    assert ik.project == "ik_llama.cpp"
    assert ik.decode(40, 32, [2], 3) == {2: (30.0, "-ub 1024 -rtr 1")}
    assert asked(tmp_path) == [
        f"-m a,b.gguf -ngl 0 -ub 1024 -rtr {repack} -t 2 -r 3 -o json -p 0 -n 0 -gp 40,32" for repack in (0, 1)
    ]


def test_llama_gets_the_same_batches_and_no_option_of_the_fork(tmp_path):
    llama = runner(tmp_path, LLAMA)
    assert llama.project == "llama.cpp"
    assert llama.decode(40, 32, [2], 1) == {2: (5.0, "-fa -1")}
    assert asked(tmp_path) == ["-m a,b.gguf -ngl 0 -ub 1024 -t 2 -r 1 -o json -p 0 -n 32 -d 40"]


def test_the_users_options_replace_the_defaults_and_no_value_of_a_list_is_ignored(tmp_path):
    runner(tmp_path, IK_LLAMA, "--run-time-repack", "1", "-ub", "64,128", "-muge", "0,1").prefill(8, [2], 1)
    assert [line.split(" -t ")[0] for line in asked(tmp_path)] == [
        f"-m a,b.gguf -ngl 0 --run-time-repack 1 -ub 64,128 -muge {merge}" for merge in (0, 1)
    ]


def test_nothing_is_repacked_for_a_gpu(tmp_path):
    runner(tmp_path, IK_LLAMA, on_gpu=True).prefill(8, [2], 1)
    assert asked(tmp_path) == ["-m a,b.gguf -ngl 99 -t 2 -r 1 -o json -p 8 -n 0"]


def test_a_setting_that_fails_is_reported_and_is_an_error_only_if_no_other_works(tmp_path, monkeypatch):
    monkeypatch.setenv("FAILS", "GGML_ASSERT failed")
    messages = []
    assert runner(tmp_path, IK_LLAMA, progress=messages.append).prefill(8, [2], 3)[2].tokens_per_s == 20
    (message,) = messages
    assert "-rtr 1 is left out" in message
    with pytest.raises(ConfigError, match="does not work as llama-bench: GGML_ASSERT failed"):
        runner(tmp_path, IK_LLAMA, "-rtr", "1").prefill(8, [2], 3)


@pytest.mark.parametrize(
    "output",
    ["", "usage", '[{"n_threads": 1, "samples_ts": [5]}]', '[{"n_threads": 2, "samples_ts": []}]', '{"n_threads": 2}'],
)
def test_a_program_without_results_is_an_error(tmp_path, output):
    with pytest.raises(ConfigError, match="it printed no results"):
        runner(tmp_path, f"echo '{output}'").prefill(8, [2], 1)


def test_options_are_for_all_programs_or_for_each(tmp_path):
    (tmp_path / "model.gguf").touch()
    words = ["llama", str(tmp_path / "model.gguf"), *3 * ["--program", "sh"], *2 * ["--program-options", "-fa 1"]]
    assert "give it once, or once for each --program" in str(CliRunner().invoke(bench, words).exception)
