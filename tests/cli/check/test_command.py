"""``meshmoe check`` with real nodes."""

import json
import os
import shutil
import socket
import sys

import pytest
import trio
from click.testing import CliRunner

from meshmoe.cli.check.command import _read_text
from meshmoe.cli.main import cli
from meshmoe.lab.local_mesh import open_local_mesh
from tests.cli.check.faults import FAULTS, with_fault
from tests.processes.published_models import fetched

SMOLLM = "HuggingFaceTB/SmolLM2-135M-Instruct"


@pytest.fixture
def check(tmp_path):
    def run(*arguments, socket_path=tmp_path / "none.sock"):
        options = ["--minutes", "600", "--socket", socket_path]
        return CliRunner().invoke(cli, ["check", *map(str, [*options, *arguments])])

    return run


def states(result):
    """Return the state of each step in a JSON report, whose verdict must match the exit code."""
    report = json.loads(result.stdout)
    assert result.exit_code == (report["verdict"] != "passed")
    return {finding["what"]: finding["state"] for finding in report["findings"]}


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((), "runs no node, so name a model"),
        (("qwen3.5:2b",), "get it with `meshmoe pull qwen3.5:2b`"),
        (("x", "--text", "absent.txt"), "absent.txt: cannot read it"),
        (("x", "--text", "binary.txt"), "binary.txt: line 1"),
        (("x", "--text", "long.txt"), "long.txt has more than 2 MiB"),
    ],
)
def test_bad_input_gets_one_line_before_any_node_starts(check, tmp_path, monkeypatch, arguments, message):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    (tmp_path / "binary.txt").write_bytes(b"a\xff\xfe\xfd")
    (tmp_path / "long.txt").write_bytes(b"a" * (3 << 20))
    result = check(*arguments)
    assert result.exit_code > 1 and not result.stdout
    assert message in result.stderr and result.stderr.count("\n") == 1


def test_flags_reach_the_plan(check, monkeypatch):
    plans = []

    def stop(*arguments, **keywords):
        plans.append(keywords)
        raise SystemExit(0)

    monkeypatch.setattr("meshmoe.cli.check.command.Plan", stop)
    assert check("edge-12m", "--base", "--recall-tokens", 3000).exit_code == 0
    assert (plans[0]["is_base"], plans[0]["recall_tokens"]) == (True, 3000)


@pytest.mark.parametrize(("encoding", "expected"), [("utf-8-sig", "\ufeffa\r\nb"), ("utf-16", "a\nb")])
def test_a_text_is_read_as_llama_perplexity_reads_it_where_that_can(tmp_path, encoding, expected):
    (tmp_path / "text").write_bytes("a\r\nb".encode(encoding))
    assert _read_text(tmp_path / "text") == expected.replace(os.linesep, "\n")


@pytest.mark.mesh
@pytest.mark.slow
def test_random_weights_fail_although_two_nodes_agree_and_the_report_names_nobody(check, tiny):
    model = tiny()
    result = check(model, "--nodes", "2", "--only", "facts", "--only", "bits", "--only", "speed", "--json")
    found = states(result)
    assert (found["facts"], found["bits"], found["speed"], found["verdict"]) == ("fail", "ok", "ok", "fail")
    assert "a mesh of 2 nodes" in result.stdout and "because of --only: perplexity, chat" in result.stdout
    for private in (str(model.parent), socket.gethostname(), "127.0.0.1"):
        assert f" {private}" not in result.stdout


@pytest.mark.mesh
@pytest.mark.slow
def test_a_check_without_time_is_incomplete(check, tiny):
    result = check(tiny(), "--minutes", "0.0001")
    assert result.exit_code == 1
    assert "model: not judged: time ran out" in result.stdout and "verdict: incomplete" in result.stdout


@pytest.mark.mesh
@pytest.mark.skipif(shutil.which("g++") is None, reason="emulated cards need g++")
@pytest.mark.parametrize(
    ("wrapper", "self_test", "expected"),
    [
        pytest.param("tests.cli.check.inexact_gpu", "off", {"bits": "fail"}, marks=pytest.mark.slow),
        pytest.param("tests.cli.check.inexact_gpu", "on", {"nodes": "fail", "bits": "note"}, marks=pytest.mark.soak),
        pytest.param("tests.processes.with_gpu", "off", {"bits": "ok"}, marks=pytest.mark.soak),
    ],
)
def test_a_running_nodes_gpu_is_compared_with_the_cpu(check, tiny, tmp_path, wrapper, self_test, expected):
    async def main():
        async with open_local_mesh(tmp_path) as mesh:
            environment = {"MESHMOE_GPU_SELF_TEST": self_test}
            node = mesh.add("gpu", "--model", str(tiny()), "--kv-cache", "16MiB", environment=environment)
            node.prefix = [sys.executable, "-m", wrapper]
            node.start()
            await mesh.wait_serving()
            return await trio.to_thread.run_sync(
                lambda: check("--only", "bits", "--json", socket_path=node.socket_path)
            )

    result = trio.run(main)
    assert expected.items() <= states(result).items(), result.stdout


@pytest.mark.mesh
@pytest.mark.soak
@pytest.mark.parametrize(
    "name", [SMOLLM, "HuggingFaceTB/SmolVLM-256M-Instruct", "ibm-granite/granite-3.1-1b-a400m-instruct"]
)
def test_published_models_pass(check, name):
    result = check(fetched(name))
    assert result.exit_code == 0, result.stdout


@pytest.mark.mesh
@pytest.mark.soak
@pytest.mark.parametrize("fault", FAULTS)
def test_a_planted_fault_fails(check, tmp_path, fault):
    step = next((step for word, step in (("template", "chat"), ("RoPE", "copying")) if word in fault), "perplexity")
    result = check(with_fault(fetched(SMOLLM), fault, tmp_path / "model"), "--only", step, "--json")
    assert states(result)[step] == "fail", result.stdout
