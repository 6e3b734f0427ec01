"""``meshmoe bench http`` with real nodes, and with a stand-in for llama.cpp."""

import json
import os
import sys
from pathlib import Path

import psutil
import pytest
from click.testing import CliRunner

from meshmoe.cli.lab.bench.command import bench
from meshmoe.core.errors import ConfigError
from meshmoe.lab.bench.meshes import http_servers
from meshmoe.lab.bench.openai_stream import ServerError
from meshmoe.model.bundled import bundled_model_dir
from tests.benchmarks import fake_llama
from tests.namespaces import skip_without_namespaces
from tests.replicas.encoders import write_replica
from tests.vision_models import seeing

BRIEFLY = ("--tokens", "40", "--max-tokens", "4", "--streams", "2", "--seconds", "0", "--json")


def figures_of(directory, *flags, model=None):
    words = [
        "http",
        str(model or bundled_model_dir()),
        *BRIEFLY,
        "--directory",
        str(directory / "logs"),
        *map(str, flags),
    ]
    before = psutil.Process().children()
    try:
        result = CliRunner().invoke(bench, words, catch_exceptions=False)
    finally:
        assert set(psutil.Process().children()) <= set(before)
    return {figure["name"]: figure for figure in json.loads(result.stdout)["figures"]}


@pytest.fixture
def one_core_for_all(monkeypatch):
    core = min(os.sched_getaffinity(0))
    monkeypatch.setattr(http_servers, "divide_cores", lambda nodes, _: [[core]] * nodes)


@pytest.mark.slow
@pytest.mark.usefixtures("one_core_for_all")
def test_llama_cpp_is_measured_with_its_rpc_servers(tmp_path):
    for name in ("llama-server", "rpc-server"):
        (tmp_path / name).write_text(f"#!{sys.executable}\n{Path(fake_llama.__file__).read_text()}")
        (tmp_path / name).chmod(0o755)
    figures = figures_of(tmp_path, "--program", tmp_path, "--nodes", 2)
    assert list(figures) == ["first start", "prefill of 40", "decode", "burst of 2", "restart"]
    samples = figures["decode"]["samples"]
    assert len(samples) == 5
    assert figures["decode"]["median"] == sorted(samples)[2]


@pytest.mark.slow
def test_a_mesh_is_started_measured_and_restarted(tmp_path):
    nodes = min(2, len(os.sched_getaffinity(0)))
    figures = figures_of(tmp_path, "--nodes", nodes, "--turns", 1, "--join", "--device cpu")
    assert len(figures) == 5
    logs = sorted((tmp_path / "logs").iterdir())
    assert [log.name for log in logs] == [f"{at}.log" for at in range(nodes)]
    assert f"n{nodes - 1} serves" in logs[-1].read_text()


@pytest.mark.slow
@pytest.mark.usefixtures("one_core_for_all")
def test_a_mesh_on_an_emulated_link_reports_its_longest_pause(tmp_path):
    skip_without_namespaces()
    figures = figures_of(tmp_path, "--nodes", 2, "--link", "gbe", "--row", "pause", "--turns", 1)
    assert list(figures) == ["first start", "longest pause in a burst of 2"]
    assert "n1 is here (10.77.0.2:" in (tmp_path / "logs" / "0.log").read_text()


@pytest.mark.soak
def test_encoders_are_measured(tmp_path, monkeypatch):
    monkeypatch.setattr("meshmoe.lab.bench.meshes.http_timing._TOKEN_IDS", range(10, 200))
    seeing(tmp_path / "vision", "qwen3_vl")
    figures = figures_of(tmp_path, "--row", "image", "--turns", 1, model=tmp_path / "vision")
    assert list(figures) == ["first start", "first token after an image", "its vision encoder"]
    write_replica(tmp_path / "small.gguf", "bert", 1, 32, 2, 64, 512)
    figures = figures_of(tmp_path, "--row", "embed", "--turns", 1, model=tmp_path / "small.gguf")
    assert figures["embedding 96 texts"]["median"] > 0


def test_another_checkout_is_the_server_even_inside_this_one(tmp_path, monkeypatch):
    monkeypatch.chdir(Path(http_servers.__file__).parents[4])
    for name, text in {
        "__init__.py": "",
        "cli/main.py": "raise SystemExit('the other checkout')",
        "native/library.py": "def library(): pass",
    }.items():
        (tmp_path / "meshmoe" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "meshmoe" / name).write_text(text)
    with pytest.raises(ServerError, match="ended with code 1: the other checkout"):
        figures_of(tmp_path, "--checkout", tmp_path)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--cores", "9999"], "lower --nodes or --cores"),
        (["--row", "embed", "--row", "decode"], "goes without other rows"),
        (["--fields", "[1]"], "not a JSON object"),
        (["--join", "'"], "--join: No closing quotation"),
        (["--checkout", bundled_model_dir()], "has no package meshmoe"),
    ],
)
def test_a_wrong_option_is_refused_before_anything_starts(tmp_path, flags, message):
    with pytest.raises(ConfigError, match=message):
        figures_of(tmp_path, *flags)
