"""``meshmoe bench http`` and ``start`` with real nodes, and with a stand-in for llama.cpp."""

import json
import sys
from pathlib import Path

import psutil
import pytest
from click.testing import CliRunner

import meshmoe
from meshmoe.cli.lab.bench.command import bench
from meshmoe.core.errors import ConfigError
from meshmoe.lab.bench.openai_stream import ServerError
from meshmoe.lab.bench.servers.timing import HttpFigure, Results, results_table
from meshmoe.model.bundled import bundled_model_dir
from tests.benchmarks import fake_llama
from tests.model.store.stores import small_gguf
from tests.namespaces import skip_without_limits, skip_without_namespaces
from tests.replicas.encoders import write_replica
from tests.vision_models import seeing

BRIEFLY = ("--tokens", "40", "--max-tokens", "8", "--streams", "2", "--seconds", "0", "--turns", "1")
ONE = "meshmoe, 1 node"
TWO = "meshmoe, 2 nodes on loopback"


def figures_of(directory, *flags, model=None, command=("http", *BRIEFLY)):
    """Return the figures by their name and their server."""
    words = [*command, model or bundled_model_dir(), "--directory", directory / "logs", "--json", *flags]
    before = psutil.Process().children()
    try:
        result = CliRunner().invoke(bench, list(map(str, words)), catch_exceptions=False)
    finally:
        assert set(psutil.Process().children()) <= set(before)
    report = json.loads(result.stdout)
    assert report["other_tokens"] == []
    figures = {}
    for figure in report["figures"]:
        figures.setdefault(figure["name"], {})[figure["server"]] = figure
    return figures


def rows(*names):
    return [word for name in names for word in ("--row", name)]


@pytest.fixture
def llama(tmp_path):
    for name in ("llama-server", "rpc-server"):
        (tmp_path / name).write_text(f"#!{sys.executable}\n{Path(fake_llama.__file__).read_text()}")
        (tmp_path / name).chmod(0o755)
    return tmp_path


@pytest.fixture
def gguf(tmp_path, monkeypatch):
    monkeypatch.setattr("meshmoe.lab.bench.servers.client._TOKEN_IDS", range(10, 200))
    return small_gguf(tmp_path / "small.gguf", "Q4_0", layers=2)


@pytest.mark.slow
def test_two_nodes_that_need_each_other_are_compared_with_one(tmp_path):
    flags = ["--nodes", 1, "--nodes", 2, "--capacity", "60%", "--tokens", 20, "--streams", 3, "--turns", 3]
    figures = figures_of(tmp_path, *flags, *rows("prefill", "decode", "concurrent", "memory"))
    speeds = ["prefill of 40", "prefill of 20", "decode", "2 responses", "3 responses"]
    assert list(figures) == ["first start", *speeds, "RAM of the fullest machine", "context"]
    one, two = figures["decode"][ONE], figures["decode"][TWO]
    assert two["median"] == sorted(two["samples"])[1]
    assert two["of_first"] == pytest.approx(two["median"] / one["median"])
    assert sorted(log.name for log in (tmp_path / "logs" / "2").iterdir()) == ["n1.log", "n2.log"]


@pytest.mark.slow
def test_llama_cpp_runs_both_ways_with_its_rpc_servers_on_the_same_link(tmp_path, llama, gguf):
    skip_without_namespaces()
    flags = ["--nodes", 2, "--link", "wifi", "--program", llama, *rows("burst", "restart")]
    burst = figures_of(tmp_path, *flags, model=gguf)["burst of 2"]
    ours, others, whole = burst.values()
    assert whole["server"] == "llama.cpp (all layers by RPC), 2 nodes on wifi"
    assert others["meshmoe_ratio"] == pytest.approx(ours["median"] / others["median"])
    assert "n2 is here (10.77.0.2:" in (tmp_path / "logs" / "1" / "n1.log").read_text()
    assert "--rpc 10.77.0.2:" in (tmp_path / "logs" / "2" / "n1.log").read_text()


@pytest.mark.slow
def test_start_times_a_stopped_node_and_an_unloaded_model(tmp_path, llama, gguf):
    figures = figures_of(tmp_path, "--program", llama, "--turns", 1, "--seconds", 0, model=gguf, command=["start"])
    assert list(figures.pop("that pull, on loopback")) == [ONE]
    assert list(figures) == ["first start", "restart", "reload", "first use of a file on disk", "first use after pull"]
    assert all(list(servers) == [ONE, "llama.cpp, 1 node"] for servers in figures.values())


@pytest.mark.soak
def test_a_node_is_slowed_one_joins_and_one_crashes(tmp_path):
    skip_without_limits(tmp_path)
    flags = ["--nodes", 2, "--files", 1, "--memory", "2GiB", "--disk-rate", "500MB/s", "--node", 2, "A=b --threads 1"]
    figures = figures_of(tmp_path, *flags, *rows("pause", "slowed", "join", "crash"))
    assert {"decode with a slowed node", "decode while a node joins", "pause after a crash"} < set(figures)


@pytest.mark.soak
def test_other_programs_disturb_a_mesh_and_end_with_the_row(tmp_path):
    figures = figures_of(tmp_path, "--nodes", 2, "--row", "noisy", "--seconds", 3)
    assert {"a round during the noise", "new plans, groups and moved requests"} < set(figures)


@pytest.mark.soak
def test_replayed_drafts_give_the_same_tokens(tmp_path):
    figures = figures_of(tmp_path, "--row", "text", "--replay", 0.08, "--compare", "--drafts 2", "--alternate")
    assert list(figures["decode of code"]) == list(figures["decode of prose"]) == [ONE, "meshmoe --drafts 2, 1 node"]


@pytest.mark.soak
def test_two_nodes_serve_a_model_that_is_not_shared(tmp_path, gguf):
    assert list(figures_of(tmp_path, "--unshared", "--nodes", 2, "--row", "burst", model=gguf)["burst of 2"]) == [TWO]


@pytest.mark.soak
def test_encoders_are_measured(tmp_path, monkeypatch):
    monkeypatch.setattr("meshmoe.lab.bench.servers.client._TOKEN_IDS", range(10, 200))
    seeing(tmp_path / "vision", "qwen3_vl")
    figures = figures_of(tmp_path, "--row", "image", model=tmp_path / "vision")
    assert list(figures) == ["first start", "first token after an image", "its vision encoder"]
    write_replica(tmp_path / "small.gguf", "bert", 1, 32, 2, 64, 512)
    figures = figures_of(tmp_path, "--row", "embed", model=tmp_path / "small.gguf")
    assert figures["embedding 96 texts"][ONE]["median"] > 0


def test_another_checkout_is_the_server_even_inside_this_one(tmp_path, monkeypatch):
    monkeypatch.chdir(Path(meshmoe.__file__).parents[1])
    for name, text in {
        "__init__.py": "",
        "cli/main.py": "raise SystemExit('the other checkout')",
        "native/library.py": "def library(): pass",
    }.items():
        (tmp_path / "meshmoe" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "meshmoe" / name).write_text(text)
    with pytest.raises(ServerError, match="ended with code 1: the other checkout"):
        figures_of(tmp_path, "--checkout", tmp_path)


def test_the_table_has_the_ratios_and_names_a_mesh_with_other_tokens():
    figure = HttpFigure("decode", "tokens/s", "llama.cpp, 1 node", 12.0, [12.0, 9.5], 0.5, 2.0)
    table = results_table("model", Results([figure], [TWO]))
    assert "| decode, tokens/s | llama.cpp, 1 node | 12.0 | 0.50× | 2.00× | 12.0; 9.50 |" in table
    assert table.endswith(f"OTHER TOKENS than the first server's: {TWO}")


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--cores", "9999"], "lower --nodes or --cores"),
        (rows("embed", "decode"), "goes without rows that generate"),
        (["--fields", "[1]"], "not a JSON object"),
        (["--join", "'"], "--join: No closing quotation"),
        (["--checkout", bundled_model_dir()], "has no package meshmoe"),
        (["--program", bundled_model_dir()], "has no llama-server"),
        (["--ask", "2"], "there is no node 2"),
        (["--row", "crash", "--nodes", "2", "--ask", "2"], "kills the last node"),
        (["--replay", "0.1"], "needs --row text"),
        (["--memory", "much"], "--memory"),
    ],
)
def test_a_wrong_option_is_refused_before_anything_starts(tmp_path, flags, message):
    with pytest.raises(ConfigError, match=message):
        figures_of(tmp_path, *flags)
