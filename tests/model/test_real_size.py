"""Large published models at their real size, as sparse files, with 4 GiB of memory."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from meshmoe.core.errors import CapacityError
from tests.model import sparse_models

GB = 10**9


@pytest.fixture
def start(tmp_path):
    def start_command(*arguments):
        own = {f"XDG_{kind}_HOME": str(tmp_path / kind) for kind in ("STATE", "DATA")}
        return subprocess.Popen(
            [sys.executable, "-m", "tests.model.limited_memory", *map(str, arguments)],
            cwd=Path(__file__).parents[2],
            env=os.environ | own | {"MESHMOE_SOCKET": str(tmp_path / "s"), "COLUMNS": "300"},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    return start_command


def written(name, tmp_path):
    (tmp_path / name).mkdir()
    return getattr(sparse_models, name)(tmp_path / name)


def cases(in_ci, others):
    """The largest models take too long to run every command on them in every CI run."""
    return [
        *(pytest.param(*case, marks=pytest.mark.slow) for case in in_ci),
        *(pytest.param(*case, marks=pytest.mark.soak) for case in others),
    ]


@pytest.mark.parametrize(
    ("name", "size_gb"),
    cases(
        [("kimi_k2_fp8", 1029), ("qwen38_flash_gguf", 100)],
        [("kimi_k2_gguf", 621)],
    ),
)
def test_info_describes_the_model_and_ends_with_a_verdict(start, tmp_path, name, size_gb):
    process = start("show", written(name, tmp_path))
    out, err = process.communicate()
    assert process.returncode == 0, err
    assert sum(path.stat().st_size for path in (tmp_path / name).iterdir()) / GB == pytest.approx(size_gb, rel=0.05)
    assert "GiB is missing" in out.splitlines()[-1], "a trunk that is larger than the RAM stays on disk"


@pytest.mark.parametrize(
    ("name", "experts_gb"),
    cases([("qwen3_30b_bf16", 58), ("kimi_k2_gguf", 626)], [("kimi_k2_fp8", 1014)]),
)
def test_plan_places_all_experts(start, tmp_path, name, experts_gb):
    process = start("plan", "three-rooms", "--model", written(name, tmp_path), "--json")
    out, err = process.communicate()
    assert process.returncode == 0, err
    assert sum(node["held_bytes"] for node in json.loads(out)[-1]["nodes"]) >= (experts_gb - 1) * GB


@pytest.mark.parametrize(
    ("name", "words"),
    cases(
        [("kimi_k2_gguf", "7.07 GiB of memory for the model's trunk"), ("qwen3_30b_bf16", "experts need 54.0 GiB")],
        [("kimi_k2_fp8", "13.3 GiB of memory for the model's trunk"), ("qwen38_flash_gguf", "experts need 63.3 GiB")],
    ),
)
def test_join_says_what_is_missing_before_it_reads_the_weights(start, tmp_path, name, words):
    options = ["--listen", "127.0.0.1:0", "--no-discovery", "--device", "cpu", "--log-format", "human"]
    if "trunk" in words:
        options += ["--packed-copy", "off"]  # otherwise the trunk stays on disk
    with start("join", "--model", written(name, tmp_path), *options) as process:
        try:
            assert any(words in line for line in process.stderr)
            if "trunk" in words:
                assert process.wait(60) == CapacityError.exit_code
            else:
                assert any("computing the model's digest" in line for line in process.stderr)
        finally:
            process.kill()
