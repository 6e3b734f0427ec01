"""What is told until a node serves, and what to try then."""

import io
import re
import shlex
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
import trio.testing
from msgspec.structs import replace
from rich.console import Console

from meshmoe.cli import serve
from meshmoe.cli.join import join
from meshmoe.cli.progress import Step, first_request, print_join_command, show_loading, steps
from meshmoe.mesh.custody.budget import LoadingProgress
from meshmoe.state.settings import NodeSettings
from meshmoe.status.context import context_note
from meshmoe.status.schema import CoverageStatus, ServingStatus
from tests.api.engine_service import engine_service
from tests.api.scripted import ScriptedService
from tests.api.serving import Served


def test_it_serves_when_a_request_would_be_and_says_before_what_it_waits_for(tmp_path):
    """As in a mesh with too little room: the command for another box comes first, "serves" with that box."""
    lacking = ServingStatus(ready=False, reason="the mesh cannot hold the whole model")
    coverage = CoverageStatus(
        covered=4, total=8, replicas_mean=1, missing_bytes=9 << 20, holder_map_digest="", holders_by_layer=[]
    )
    service = ScriptedService()
    waits = replace(service.status(), serving=lacking, coverage=coverage, transfers=[])
    serves = replace(
        waits, serving=ServingStatus(ready=True, reason=""), coverage=replace(coverage, covered=8, missing_bytes=0)
    )
    said = io.StringIO()

    async def main():
        ready = trio.Event()
        ready.set()
        node = SimpleNamespace(
            ready=ready,
            settings=NodeSettings(node="a", socket_path=Path("/s"), state_dir=tmp_path, cache_dir=Path()),
            shared=SimpleNamespace(loaded=lambda: service),
            status=lambda: waits,
            join_token=service.join_token,
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve._announce, node, ("0.0.0.0", 8080), Console(file=said, width=80), None)
            with trio.fail_after(60):
                while "4 of 8 experts" not in said.getvalue():
                    await trio.sleep(0.01)
            before = said.getvalue()
            assert "cannot hold the whole model" in before
            assert re.search("add a machine: .*meshmoe token new", before)
            assert "meshmoe join x" not in before
            assert " serves " not in before
            node.status = lambda: serves

    trio.run(main)
    assert "a serves edge-12m on /s\n" in said.getvalue()
    assert re.search(r"page: http://(?!0\.0\.0\.0)[0-9.]+:8080/", said.getvalue())


@pytest.mark.parametrize("host", ["127.0.0.1", "[::1]", "192.0.2.7"])
def test_the_join_command_has_all_that_a_second_node_needs(host, tmp_path):
    status = replace(ScriptedService().status(), secured=True)
    status.peers[0].address, status.peers[1].node = f"{host}:7337", "node2"
    socket = tmp_path / "my nodes" / "a.sock"
    settings = NodeSettings(node="a", socket_path=socket, state_dir=Path(), cache_dir=Path(), weights="8bit")
    said = io.StringIO()
    print_join_command(Console(file=said, force_terminal=True, color_system=None), status, settings, lambda: "mm1-x")
    given = join.make_context("join", shlex.split(said.getvalue().splitlines()[-1])[2:]).params
    assert (given["peers"], given["weights"], given["kv_cache_type"]) == (("mm1-x",), "8bit", "auto")
    if host == "192.0.2.7":
        assert (given["name"], given["listen"]) == (None, None)
    else:
        assert (given["name"], given["listen"]) == ("node3", f"{host}:0")
        assert given["socket_path"] == socket.with_name("node3.sock")


@pytest.mark.slow
def test_what_is_to_be_tried_first_writes_good_text(invoke, tmp_path, monkeypatch):
    monkeypatch.setenv("MESHMOE_SOCKET", str(tmp_path / "m.sock"))
    with Served(None, tmp_path / "m.sock", opened=engine_service):
        _, *arguments = shlex.split(first_request("edge-12m", chats=False))
        result = invoke(*arguments)
    assert result.stdout == " instrument for measuring the amount of light\n"


@pytest.mark.parametrize("chats", [True, False])
def test_a_model_that_was_taught_to_answer_is_asked(chats):
    assert ("--chat" in shlex.split(first_request("Qwen3-30B-A3B", chats=chats))) == chats


@pytest.mark.parametrize("is_early", [False, True])
@pytest.mark.parametrize(("share", "ending"), [(1, "holds the whole model"), (2, "relies on the other nodes")])
def test_a_transfer_after_the_start_is_shown_and_so_is_its_end(share, ending, is_early):
    status = ScriptedService().status()
    pool = SimpleNamespace(used_bytes=0, weights=dict)
    loading = LoadingProgress()
    worker = SimpleNamespace(pool=pool, custody=SimpleNamespace(loading=loading), model=SimpleNamespace(experts=[0]))
    worker.readiness = SimpleNamespace(serves_early=is_early)
    node = SimpleNamespace(worker=worker, status=lambda: status)
    status.experts_wanted = status.peers[0].experts_held = status.model.experts // share
    said = io.StringIO()

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(show_loading, node, Console(file=said, width=200))
            for done_mib in range(11):
                assert "finished:" not in said.getvalue()
                loading.sample((10 - done_mib) << 20, min(1, done_mib) << 20)
                for _ in range(4):  # experts keep arriving between two samples
                    await trio.sleep(0.3)
                    pool.used_bytes += 1 << 18
            await trio.sleep(60)
            node.worker = None

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    *steps, last = said.getvalue().splitlines()
    assert ("from its disk" in steps[0]) == is_early
    shown = [found for line in steps if (found := re.match(r"loading experts: .* of (.*), about (.*) left", line))]
    assert len({found[1] for found in shown}) == 1, "the total stays the same"
    assert [found[2] for found in shown[-3:]] == ["3 s", "2 s", "1 s"]
    assert last.startswith("loading has finished: ")
    assert ending in last


def test_a_node_takes_back_that_it_holds_the_whole_model():
    status = ScriptedService().status()
    status.experts_wanted = status.peers[0].experts_held = status.model.experts
    pool = SimpleNamespace(used_bytes=0, weights=dict)
    custody = SimpleNamespace(loading=LoadingProgress())
    worker = SimpleNamespace(pool=pool, custody=custody, model=SimpleNamespace(experts=[0]))
    worker.readiness = SimpleNamespace(serves_early=True)
    node = SimpleNamespace(worker=worker, status=lambda: status)
    said = io.StringIO()

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(show_loading, node, Console(file=said, width=200))
            for used_gib, dropped in ((0, 0), (3, 0), (2, 1), (1, 1)):
                pool.used_bytes = used_gib << 30
                status.peers[0].experts_held -= dropped
                await trio.sleep(30)
            node.worker = None

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    *_, whole, last = said.getvalue().splitlines()
    assert "holds the whole model" in whole
    assert "now relies on the other nodes" in last


def test_a_context_that_has_changed_since_the_last_start_is_explained(tmp_path):
    model = replace(ScriptedService().status().model, model_context_tokens=4000)
    notes = [context_note(replace(model, context_tokens=tokens), tmp_path, None) for tokens in (4000, 3000, 3000)]
    why = (
        "; the model allows 4,000, but free memory limits it: another machine adds to it, and --context TOKENS sets it"
    )
    assert notes == [
        "context: 4,000 tokens",
        f"context: 3,000 tokens (4,000 at the last start){why}",
        f"context: 3,000 tokens{why}",
    ]
    whole = replace(model, context_tokens=4000)
    assert context_note(whole, tmp_path, None, 8192).endswith("the model allows no more, despite --context 8192")


@pytest.mark.parametrize("phase", ["joining", "fetching"])
def test_a_lone_node_does_not_speak_of_a_mesh(phase):
    status = replace(ScriptedService().status(), phase=phase, coverage=None, transfers=[])
    assert "mesh" in steps(status)[0].what
    assert steps(replace(status, peers=status.peers[:1])) == [Step("starting")]
