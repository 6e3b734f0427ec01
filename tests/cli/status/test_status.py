from __future__ import annotations

import io
import json
import re
import time
from collections.abc import Callable

import msgspec
import pytest
from click.testing import Result
from msgspec.structs import replace
from rich.console import Console

from meshmoe.cli.client import NodeClient
from meshmoe.cli.views import status_view
from meshmoe.cli.views.status_details import detail_lines, format_long_duration
from meshmoe.cli.views.status_summary import summary_lines
from meshmoe.cli.views.status_view import show_status
from meshmoe.core.ids import in_runs
from meshmoe.status.findings import with_findings
from meshmoe.status.groups import GroupsStatus, GroupStatus
from meshmoe.status.schema import (
    AgreementStatus,
    ExchangeStatus,
    GpuStatus,
    LocalModelStatus,
    NodeStatus,
    PlacementStatus,
    ServingStatus,
    WaitStatus,
)
from meshmoe.status.usage import KeyUsageStatus
from meshmoe.status.weights import RequestRoutes, RouteStatus
from tests.api.scripted import ScriptedService
from tests.api.serving import Served

type Invoke = Callable[..., Result]


def test_json_is_the_schema_as_it_is(served: Served, invoke: Invoke) -> None:
    result = invoke("status", "--json")
    assert result.exit_code == 0
    assert msgspec.json.decode(result.stdout, type=NodeStatus) == with_findings(served.service.status())
    assert json.loads(result.stdout)["schema"] == 2


def test_the_summary(served: Served, invoke: Invoke) -> None:
    assert invoke("status").stdout.splitlines() == [
        "Mesh      degraded but serving: 1 of 2 nodes up; 1 expert lost (requests that",
        "          need one fail); b-with-a-longer-name is not responding",
        "Model     edge-12m (22.0 MiB, context 512 tokens)",
        "Speed     first token in 12.5 ms",
        "",
        "  NODE                  STATE    DEVICE    WEIGHTS  LAYERS         PING",
        "* a                     alive    unknown  8.00 MiB  50% of 0-1        -",
        "  b-with-a-longer-name  suspect  unknown  6.00 MiB  38% of 0-1  1.25 ms",
        "* is this node. The option -v shows more.",
    ]


def test_details_are_under_verbose(served: Served, invoke: Invoke) -> None:
    result = invoke("status", "-v")
    assert result.exit_code == 0
    assert "\x1b" not in result.stdout
    for words in (
        "qwen3_moe, computed in bfloat16, digest 0123456789ab",
        "7 of 8 experts are loaded",
        "the mesh needs 2.00 MiB more capacity",
        "layer 1 lacks expert 3",
        "1 arriving, 2 migrations in progress",
        "3 handed over and 4 taken over",
        "1 lost, because no known member has a copy: 1/3",
        "10.0.0.2:7337",
        "500 Mbit/s",
        "777",
        "50% of 2.00 MiB",
        "25% of 4.00 MiB",
        "Faults    since the start: timeouts 2",
        "0 running, 0 queued, 0 finished, 0 failed, 0 cancelled (on this node)",
        "Placement changing: copying 2 experts from b and b-with-a-longer-name; handing 1",
        "2.50 tokens per pass, 40% of draft tokens accepted",
        "time to first token: median 12.5 ms, p99 250 ms",
        "1 min ago: expert 0/3 given to b-with-a-longer-name",
        "expert 1/1 taken from b-with-a-longer-name",
    ):
        assert words in result.stdout, words
    assert "retries" not in result.stdout


@pytest.mark.parametrize("flags", ["", "-v", "--json", "--experts", "--watch", "--watch --json"])
@pytest.mark.parametrize("on_screen", [False, True])
def test_no_output_has_a_join_token(
    invoke: Invoke, monkeypatch: pytest.MonkeyPatch, flags: str, on_screen: bool
) -> None:
    monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda _: on_screen)
    status = ScriptedService().status()
    status.join_command = "meshmoe join --peer mm1-secret"
    monkeypatch.setattr(NodeClient, "get", lambda *_: msgspec.json.encode(status))
    monkeypatch.setattr(status_view, "watched", lambda _: [status])
    result = invoke("status", *flags.split())
    assert result.exit_code == 0
    assert result.stdout
    assert "mm1-" not in result.output


def test_why_experts_move(monkeypatch: pytest.MonkeyPatch) -> None:
    status = healthy(2)
    status.secured = False
    status.agreement = AgreementStatus(digest="ab", equal=False, differ=["b", "c"])
    status.waits = [WaitStatus(what="layers 4-7", peers=["b"], waited_s=5.2)]
    exchange = ExchangeStatus(
        at_s=time.time() - 7500,
        partner="b",
        plan_version=7,
        adds=["0/1", "0/2"],
        drops=["1/1"],
        gained=1,
        given=0,
        gain_ms_per_token=1.2345,
        cost_bytes=3 << 20,
        cost_s=0.25,
    )
    status.placement = PlacementStatus(
        rule="exchange",
        plan_version=7,
        quiet=True,
        settled=2,
        decision_ms_max=4.0,
        exchanges=[exchange],
        expected_ms=12.5,
        requests=[
            RequestRoutes(
                prompt_tokens=4096,
                routes=[
                    RouteStatus(ranges=[("b", 4, 8)], followers=[], reason="it is long"),
                    RouteStatus(ranges=[], followers=["b"], reason="it is fast"),
                ],
            ),
            *2 * [RequestRoutes(prompt_tokens=5, routes=[RouteStatus(ranges=[], followers=[], reason="it is near")])],
        ],
    )
    text = shown(monkeypatch, status, 120, verbose=True)
    for words in (
        "2 prompts of 5 tokens ran on this node, because it is near",
        "Placement changing: waiting for updates from b and c",
        "Waiting   5 s for layers 4-7 from b",
        "version 7, no better placement found",
        "predicts 12.5 ms/token",
        "2 h ago: plan 7 with b adds 2 experts here and drops 1, saves 1.23 ms/token, moves 3.00 MiB in 250 ms",
        "4,096 tokens ran with layers 4-7 on b, because it is long; then on this node in a group with b",
        "not encrypted",
    ):
        assert words in text, words


@pytest.mark.parametrize(("tokens_per_s", "is_explained"), [(32.6, True), (4.0, True), (9.0, False), (0.0, False)])
def test_a_prediction_far_from_the_measured_speed_is_explained(monkeypatch, tokens_per_s, is_explained):
    status = healthy(2)
    status.serving.decode_tokens_per_s = tokens_per_s
    status.placement = PlacementStatus(
        rule="exchange", plan_version=1, quiet=True, settled=1, decision_ms_max=0, exchanges=[], expected_ms=113
    )
    text = shown(monkeypatch, status, 250, verbose=True)
    assert "predicts 113 ms/token" in text
    assert ("but the latest took" in text) == is_explained


def healthy(count: int) -> NodeStatus:
    """Build the status of a mesh whose nodes hold four layers each. The second node has a GPU."""
    status = ScriptedService().status()
    status.peers = [
        replace(status.peers[min(i, 1)], node=f"node-{i}", state="alive", cpu_cores=16, ram_bytes=64 << 30)
        for i in range(count)
    ]
    status.peers[1].gpu_name, status.peers[1].gpu_memory_bytes = "NVIDIA GeForce RTX 4090", 24 << 30
    assert status.coverage is not None
    status.coverage.holders_by_layer = [[[layer // 4]] * 4 for layer in range(4 * count)]
    status.custody, status.transfers, status.migrations = None, [], []
    return status


def shown(monkeypatch: pytest.MonkeyPatch, status: NodeStatus, width: int, *, verbose: bool = False) -> str:
    """Return what a terminal of that width and 24 lines shows."""
    out = io.StringIO()
    console = Console(file=out, force_terminal=True, width=width, height=24, color_system=None, highlight=False)
    monkeypatch.setattr(status_view, "Console", lambda **_options: console)
    show_status(status, verbose=verbose)
    return re.sub(r"\x1b\[\d+m", "", out.getvalue())


def test_the_share_of_calls_that_gpus_serve_is_in_the_details(monkeypatch: pytest.MonkeyPatch) -> None:
    status = healthy(2)
    status.gpu = GpuStatus(name="a GPU", memory_bytes=8 << 30, experts=9, expert_bytes=1 << 30, served_share=0.934)
    status.peers[1].gpu_served_share = 0.61
    text = shown(monkeypatch, status, 160, verbose=True)
    assert "which served 93% of the recent calls" in text
    assert re.search(r"node-1 +NVIDIA GeForce RTX 4090 +61%", text)


def test_unified_memory_is_not_shown_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    status = healthy(3)
    for peer, own_bytes in zip(status.peers[1:], (0, 64 << 30), strict=True):
        peer.gpu_name, peer.gpu_memory_bytes, peer.gpu_unified_bytes = "8060S", own_bytes + (32 << 30), 32 << 30
    rows = shown(monkeypatch, status, 80).splitlines()[6:8]
    assert [row.split()[3] for row in rows] == ["shared", "64.0"]


def test_devices_memory_and_layers_of_eight_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    status = healthy(8)
    assert status.coverage is not None
    status.coverage.holders_by_layer[8][0] = [1, 2]
    status.coverage.covered = status.coverage.total
    lines = shown(monkeypatch, status, 80).splitlines()
    assert lines[0] == "Mesh      healthy: 8 of 8 nodes up, the whole model is loaded"
    assert lines[4:8] == [
        "  NODE    STATE  DEVICE             VRAM       RAM   WEIGHTS  LAYERS",
        "* node-0  alive  CPU, 16 cores         -  64.0 GiB  8.00 MiB  0-3",
        "  node-1  alive  RTX 4090       24.0 GiB  64.0 GiB  6.00 MiB  4-7 + 25% of 8",
        "  node-2  alive  CPU, 16 cores         -  64.0 GiB  6.00 MiB  8-11",
    ]
    assert lines[12].startswith("  node-7")


@pytest.mark.parametrize("width", [120, 80, 60, 45])
def test_a_large_mesh_fits_on_one_screen_and_shows_who_is_down(monkeypatch: pytest.MonkeyPatch, width: int) -> None:
    status = healthy(40)
    status.peers[1].gpu_name = "2 x NVIDIA RTX PRO 6000 Blackwell Workstation Edition"
    status.peers[2].node = "n" * 63
    status.peers[39].state = "dead"
    lines = shown(monkeypatch, status, width).splitlines()
    assert len(lines) == 23
    assert max(map(len, lines)) <= width
    assert lines[-3].split()[:2] == ["node-39", "dead"]
    listed = sum("alive  " in line for line in lines)
    assert lines[-2] == f"... and {39 - listed} more ({39 - listed} alive)"
    assert max(map(len, shown(monkeypatch, status, width, verbose=True).splitlines())) <= width


def test_a_node_that_has_just_started(monkeypatch: pytest.MonkeyPatch) -> None:
    status = ScriptedService().status()
    status.model = status.coverage = None
    status.peers, status.transfers, status.migrations = [], [], []
    status.serving = ServingStatus(ready=False, reason="fetching the trunk")
    assert shown(monkeypatch, status, 80) == "Mesh      not serving: fetching the trunk\nModel     not known yet\n"
    assert "This node" in shown(monkeypatch, status, 80, verbose=True)


def test_a_mesh_that_does_not_serve_names_the_file_that_is_at_fault() -> None:
    status = healthy(2)
    status.serving = ServingStatus(ready=False, reason="3 experts are missing")
    status.peers[0].disk_problem = "m.gguf has shrunk"
    assert "cannot load some experts: m.gguf has shrunk" in summary_of(status)


def test_a_peer_cannot_control_the_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    status = healthy(2)
    status.peers[1].gpu_name = status.peers[1].software = "\x1b]0;title\x07"
    assert "\x1b" not in shown(monkeypatch, status, 200, verbose=True)


def test_older_nodes_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    status = healthy(3)
    old, *others = status.peers
    old.software = "0.1.0"
    for peer in others:
        peer.software = "0.2.20270102030405+g12345678"
    assert f"{old.node} runs an older meshmoe than {others[0].node} (0.2.2027" in shown(monkeypatch, status, 200)
    old.state = "left"
    assert "older" not in shown(monkeypatch, status, 200)


def test_the_speed_and_the_format_are_those_that_the_user_knows(monkeypatch: pytest.MonkeyPatch) -> None:
    status = healthy(2)
    assert status.model is not None
    status.model.formats = ["MXFP4", "BF16"]
    status.serving.tokens_per_s = 4.7
    status.serving.decode_tokens_per_s = 9.0
    text = shown(monkeypatch, status, 200, verbose=True)
    assert "9.0 tokens/s per request" in text
    assert "in MXFP4 and BF16, computed in" in text


def test_names_are_not_markup(monkeypatch: pytest.MonkeyPatch) -> None:
    status = ScriptedService().status()
    assert status.model is not None
    status.model.name = "[red]x[/red]"
    assert "[red]x[/red]" in shown(monkeypatch, status, 100)


def test_ranges() -> None:
    assert in_runs([1, 2, 3, 7, 9, 10]) == "1-3, 7, 9-10"


@pytest.mark.parametrize(
    ("uptime_s", "text"),
    [(8.9, "8 s"), (65, "1 min 5 s"), (3 * 3600 + 125, "3 h 2 min"), (50 * 3600.0, "2 d 2 h")],
)
def test_uptime(uptime_s: float, text: str) -> None:
    assert format_long_duration(uptime_s) == text


def summary_of(status: NodeStatus) -> str:
    return " ".join(" ".join(line.plain for line in summary_lines(status, 80)).split())


def details_of(status: NodeStatus) -> str:
    return " ".join(" ".join(line.plain for line in detail_lines(status, 80, 80)).split())


def test_blocked_ports_are_in_the_summary_and_groups_and_other_reasons_in_the_details() -> None:
    reasons = {"c": "no connection to c: open TCP port 7", "d": "predicted 0.80×"}
    group = GroupStatus(["a", "b"], "0-47", [0.6, 0.4], 1.5)
    groups = GroupsStatus(groups=[group], waited_s=2.5, failures=1, reasons=reasons, blocked=["c"])
    status = replace(ScriptedService().status(), groups=groups)
    assert "open TCP port 7" in summary_of(status)
    assert "predicted" not in summary_of(status)
    for words in (
        "Groups a (60%) and b (40%) compute layers 0-47 in parallel, 1.50x one node's speed",
        "2.5 s sending and waiting",
        "1 group ended",
        "no tensor parallelism with d: predicted 0.80",
    ):
        assert words in details_of(status)


@pytest.mark.parametrize("phase", ["serving", "asleep"])
@pytest.mark.parametrize("name", ["small", "unsloth/Qwen3.6-35B-A3B-GGUF:UD-Q4_K_M"])
def test_a_healthy_mesh_of_three_takes_twelve_lines_whatever_it_does(phase, name):
    status = replace(healthy(3), phase=phase, transfers=ScriptedService().status().transfers, encoders={"e": "native"})
    status.model = replace(status.model, name=name, context_tokens=93_408, model_context_tokens=262_144)
    status.coverage.covered = status.coverage.total
    status.serving = replace(status.serving, active=8, decode_tokens_per_s=112.5, tokens_per_s_now=640.5)
    status.groups = GroupsStatus(groups=[GroupStatus(["node-0", "node-2"], "0-3", [0.6, 0.4], 1.5)])
    usage = KeyUsageStatus(name="", running=1, waiting=0, requests=5, prompt_tokens=100, completion_tokens=100)
    status.usage = [replace(usage, name=f"key-{number}") for number in range(8)]
    stored = LocalModelStatus(name="Org/Small", node="node-1", kind="generate", size_bytes=1, modified_s=0, stamp="")
    status.local_models = [replace(stored, name=f"Org/Small-{number}", memory_bytes=1) for number in range(4)]
    for peer in status.peers:
        peer.adds = "adds memory (the others alone would be 6.00 GiB short)"
        peer.switch_off = "service"
        peer.switch_off_note = "the others cannot hold the model"
        peer.dials_out_only = not peer.is_self
    lines = summary_lines(status, 80)
    assert lines[0].plain.startswith("Mesh      healthy: 3 of 3 nodes up")
    assert len(lines) <= 12
    verbose = " ".join(line.plain for line in summary_lines(status, 80, verbose=True)) + details_of(status)
    for words in ("key-7: 1 running", "Org/Small-3", "node-2 adds", "Keep on node-0", "dial out", "in parallel"):
        assert words in verbose


@pytest.mark.parametrize("count", range(1, 6))
def test_the_summary_names_all_keys_or_none(count):
    status = healthy(3)
    usage = KeyUsageStatus(name="", running=0, waiting=0, requests=5, prompt_tokens=100, completion_tokens=100)
    status.usage = [replace(usage, name=f"key-{number}") for number in range(count)]
    assert sum("key-" in line.plain for line in summary_lines(status, 120)) == (count if count <= 2 else 0)


def test_loading_is_named_with_the_time_left() -> None:
    status = replace(ScriptedService().status(), custody=None)
    status.peers = [replace(status.peers[0], node="den", loading_bytes=3 << 30, loading_bytes_per_s=100 << 20)]
    assert "until experts are loaded on den (3.00 GiB to go at 100 MiB/s, about 31 s left)" in summary_of(status)
    assert status.coverage is not None
    status.coverage.covered = status.coverage.total
    assert summary_of(status).startswith(
        "Mesh healthy: 1 of 1 node up, the whole model is loaded; den is loading more experts (3.00 GiB to go"
    )


def test_a_small_model_is_not_called_loaded_while_experts_are_restored() -> None:
    status = healthy(2)
    assert status.coverage is not None
    status.coverage.total = 24
    status.coverage.covered = 21
    assert summary_of(status).startswith("Mesh degraded but serving: 2 of 2 nodes up; still loading 3 of 24 experts ")


def test_a_busy_cpu_is_named_in_the_first_line() -> None:
    status = healthy(2)
    status.peers[1].cpu_taken_percent = 50
    assert summary_of(status).startswith(
        "Mesh healthy but slow: 2 of 2 nodes up; other programs keep the CPU busy on node-1 "
    )


def test_paging_from_disk_is_not_healthy() -> None:
    status = replace(ScriptedService().status(), custody=None)
    assert status.coverage is not None
    status.peers, status.coverage.paged_bytes = status.peers[:1], 61 << 20
    assert summary_of(status).startswith(
        "Mesh degraded but serving: 1 of 1 node up; 61.0 MiB of memory is missing, so experts are paged from disk"
    )
    status.coverage.paged_bytes = 0
    status.coverage.covered = status.coverage.total
    assert summary_of(status).startswith("Mesh healthy")


def test_a_local_model_is_loaded_only_where_it_is() -> None:
    stored = LocalModelStatus(name="Org/Small", node="b", kind="generate", size_bytes=1, modified_s=0, stamp="")
    status = replace(ScriptedService().status(), local_models=[stored, replace(stored, node="a", memory_bytes=1)])
    assert "Loaded Org/Small on a NODE" in summary_of(status)
    assert "Org/Small (loaded on a; stored on b)" in details_of(status)
