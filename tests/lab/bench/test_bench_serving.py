"""``meshmoe bench mesh`` with real node processes, as small as can be."""

import json
import os
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio
from click.testing import CliRunner

from meshmoe.cli.lab.bench.command import bench
from meshmoe.lab.bench.meshes import contest
from meshmoe.lab.bench.meshes.contest import Wanted, open_contestants
from meshmoe.lab.bench.servers.machines import Machine
from meshmoe.lab.bench.servers.mesh_server import MeshServer
from meshmoe.lab.local_mesh import START_TIMEOUT_S, LocalNode, NodeFailedError
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.planning.topology import parse_topology
from tests.namespaces import skip_without_namespaces

pytestmark = pytest.mark.mesh

TOPOLOGY = """
[default_link]
rtt = "2ms"
rate = "100Mbit/s"

[nodes.left]
capacity = "60%"
threads = 1

[nodes.right]
capacity = "60%"
threads = 1
"""


@pytest.mark.soak
@pytest.mark.parametrize("links", ["emulated", "namespaces"])
def test_a_mesh_over_a_topology_files_links(tmp_path, links):
    if links == "namespaces":
        skip_without_namespaces()
    (tmp_path / "pair.toml").write_text(TOPOLOGY)
    make_tiny_checkpoint("qwen3_moe", tmp_path / "tiny")
    asked = ["mesh", "--model", str(tmp_path / "tiny"), "--topology", str(tmp_path / "pair.toml"), "--turns", "1"]
    asked += ["--links", links]
    # Experts of a tiny model with random weights need not find their places for this.
    done = CliRunner().invoke(bench, [*asked, "--adapt", "2", "--streams", "2", "--max-tokens", "6", "--json"])
    assert done.exit_code == 0, done.output
    single, double = json.loads(done.stdout)["figures"]
    assert (single["case"], double["case"]) == ("1 in all", "2 on each node")
    for figure, streams in ((single, 2), (double, 4)):
        assert figure["rtt_ms"] == pytest.approx(2.0)
        load = figure["load"]
        assert load["tokens"] == 6 * streams
        assert load["failed"] == load["refused"] == 0
        # A round cannot be faster than the link that it went over.
        assert load["token_ms"] > 2.0 * load["rounds_per_token"] > 0
        assert (load["wire_bytes"] or 0) > 0 if links == "namespaces" else load["wire_bytes"] is None
    assert ("measured" in done.stderr) == (links == "namespaces")


@pytest.fixture
def started(monkeypatch):
    """The commands of the nodes, which are not run and whose experts never settle, and the time that they get."""

    async def moving(nodes, timeout_s):
        seen.settle_s = timeout_s
        raise NodeFailedError("the mesh has not settled")

    seen = SimpleNamespace(commands=[], settle_s=None)
    monkeypatch.setattr(trio, "run_process", AsyncMock(return_value=SimpleNamespace(returncode=0)))
    monkeypatch.setattr(Machine, "run", lambda self, command, environment: seen.commands.append(" ".join(command)))
    monkeypatch.setattr(LocalNode, "join_token", AsyncMock(return_value="TOKEN"))
    monkeypatch.setattr(MeshServer, "wait_for", AsyncMock())
    monkeypatch.setattr(contest, "wait_serving", AsyncMock())
    monkeypatch.setattr(contest, "wait_settled", moving)
    return seen


def progress_of(wanted):
    async def main():
        async with open_contestants(wanted, parse_topology(TOPOLOGY, "pair.toml"), "pair.toml", words.append):
            pass

    words = []
    trio.run(main)
    return words


@pytest.mark.parametrize("on_every_disk", [False, True])
def test_nodes_get_the_topologys_flags_and_then_the_users(tmp_path, started, on_every_disk):
    words = progress_of(Wanted(tmp_path, "--threads 4", on_every_disk=on_every_disk, settle_s=9))
    left, right = started.commands
    flags = "--links pair.toml --capacity 60% --threads 1 --threads 4"
    assert "--name left" in left and left.endswith(flags)
    assert "--name right" in right and right.endswith(f"{flags} --peer TOKEN")
    assert [f"--model {tmp_path}" in command for command in (left, right)] == [True, on_every_disk]
    assert "--drafts" not in left
    assert (started.settle_s, words[-1]) == (9, "meshmoe is serving, but experts are still moving")


def test_by_default_a_mesh_must_settle_in_a_time_that_grows_with_its_model(tmp_path, started):
    (tmp_path / "model.safetensors").touch()
    os.truncate(tmp_path / "model.safetensors", 20_000_000_000)
    with pytest.raises(NodeFailedError, match="has not settled"):
        progress_of(Wanted(tmp_path))
    assert started.settle_s == START_TIMEOUT_S + 100
