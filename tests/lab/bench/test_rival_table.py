"""The table of ``meshmoe bench rivals`` takes llama.cpp's best way for each figure."""

import pytest

from meshmoe.core.errors import ConfigError
from meshmoe.lab.bench.lifecycle.llama import cpu_features, find_builds, find_llama
from meshmoe.lab.bench.lifecycle.rival_table import (
    ALONE,
    LIMIT,
    LLAMA_DEFAULTS,
    MESHMOE,
    PACKING,
    RivalFigures,
    rivals_table,
)


def figures(setting, program, cost, speed):
    return RivalFigures(setting, program, *5 * [cost], *3 * [speed])


def test_the_lowest_cost_and_the_highest_speed_count():
    found = [
        figures(ALONE, MESHMOE, 6.0, 10.0),
        figures(ALONE, "llama.cpp (quick to start)", 3.0, 4.0),
        figures(ALONE, "llama.cpp (fast)", 9.0, 8.0),
        figures(LIMIT, MESHMOE, 6.0, 18.0),
        figures("gbe", MESHMOE, 7.0, 15.0),
    ]
    lines = rivals_table(found).replace("\N{MULTIPLICATION SIGN}", "x").splitlines()
    assert "| restart until a token, s | 6.0 / 3.0, 2.00x | 7.0 / - |" in lines
    assert "| decode, tokens/s | 10.0 / 8.0, 1.25x | 15.0 / - |" in lines
    assert "| decode | 1.80x | 1.50x |" in lines


def test_only_measured_rows_are_shown_and_llamas_defaults_stand_beside_its_best():
    found = [
        RivalFigures(ALONE, MESHMOE, restart_s=6.0, restart_cpu_s=9.0, burst_tokens_per_s=10.0),
        RivalFigures(ALONE, LLAMA_DEFAULTS, restart_s=5.0, restart_cpu_s=4.5),
        RivalFigures(ALONE, "llama.cpp (without repacking)", restart_s=3.0, restart_cpu_s=1.0),
        RivalFigures("gbe", MESHMOE, burst_tokens_per_s=17.0, prefill_tokens_per_s=90.0, grouped=True),
    ]
    found[-1].pipeline_prefill_tokens_per_s = 100.0
    text = rivals_table(found).replace("\N{MULTIPLICATION SIGN}", "x")
    lines = text.splitlines()
    assert "| restart until a token, s | 6.0 / 3.0, 2.00x | 6.0 / 5.0, 1.20x | - |" in lines
    assert "| CPU time of a restart, s | 9.0 / 1.0, 9.00x | 9.0 / 4.5, 2.00x | - |" in lines
    assert "| burst of 6 requests | 1.70x |" in lines
    assert lines[-2:] == ["| prefill, tokens/s | 90.0 / 100.0, 0.90x |", "| the nodes were a group | yes |"]
    assert "decode" not in text


def test_each_program_has_its_own_table():
    found = [
        RivalFigures(ALONE, MESHMOE, decode_tokens_per_s=12.0),
        RivalFigures(ALONE, LLAMA_DEFAULTS, decode_tokens_per_s=4.0),
        RivalFigures(ALONE, "ik_llama.cpp (defaults)", decode_tokens_per_s=6.0),
        RivalFigures(ALONE, "ik_llama.cpp (repacked)", decode_tokens_per_s=8.0),
    ]
    llama, ik = rivals_table(found).replace("\N{MULTIPLICATION SIGN}", "x").split("\n\n")
    assert llama.startswith("| meshmoe / llama.cpp |")
    assert llama.endswith("| 12.0 / 4.0, 3.00x | 12.0 / 4.0, 3.00x |")
    assert ik.startswith("| meshmoe / ik_llama.cpp | one machine | one machine, ik_llama.cpp's defaults |")
    assert ik.endswith("| 12.0 / 8.0, 1.50x | 12.0 / 6.0, 2.00x |")


def test_the_speed_while_packing_has_a_table_of_its_own():
    found = [RivalFigures(PACKING, MESHMOE, early_tokens_per_s=9.0, later_tokens_per_s=10.0)]
    lines = rivals_table(found).replace("\N{MULTIPLICATION SIGN}", "x").splitlines()
    assert lines[0] == f"| meshmoe at first / later | {PACKING} |"
    assert lines[2:] == ["| responses after a first start, tokens/s | 9.0 / 10.0, 0.90x |"]


def test_a_build_needs_a_server_but_no_rpc_server(tmp_path):
    with pytest.raises(ConfigError, match="has no llama-server"):
        find_llama(tmp_path)
    (tmp_path / "llama-server").touch(0o755)
    assert find_llama(tmp_path / "llama-server") == (tmp_path / "llama-server", None)


def test_builds_are_told_apart_and_name_their_instruction_sets(tmp_path):
    scripts = {
        "llama": "echo 'system_info: n_threads = 1 (n_threads_batch = 1) / 1 | CPU : SSE3 = 1 | AVX2 = 1 | ' >&2",
        "ik": """echo --run-time-repack; echo 'system info | n_threads=1 system_info="AVX2 = 1 | AVX512 = 0 | "'""",
    }
    for name, script in scripts.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "llama-server").write_text(f"#!/bin/sh\n{script}")
        (tmp_path / name / "llama-server").chmod(0o755)
    builds = find_builds([tmp_path / "ik", tmp_path / "llama"])
    features = {project: cpu_features(programs.server) for project, programs in builds.items()}
    assert features == {"ik_llama.cpp": "AVX2", "llama.cpp": "SSE3, AVX2"}
    with pytest.raises(ConfigError, match=r"second build of ik_llama\.cpp"):
        find_builds([tmp_path / "ik", tmp_path / "ik"])
