"""``meshmoe join --model OWNER/NAME`` where the model is still on the hub."""

from __future__ import annotations

import json
import shutil
import signal
import time
from pathlib import Path

import pytest
import trio
import trio.testing

from meshmoe.cli.client import NodeClient
from meshmoe.core.ids import ExpertId
from meshmoe.lab.local_mesh import Running
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.store.partial import PartialStore
from meshmoe.model.store.unit_names import UnitName
from meshmoe.network.transfers.hub_units import TransferTimes, open_hub_units
from tests.forked import fork
from tests.library.hub.hub_in_process import in_this_process
from tests.library.hub.hub_support import COMMIT, REPO, Hub, environment, open_hub, wait_for_bytes


def join(hub: Hub, root: Path, name: str = REPO, *others: str) -> tuple[Running, Path]:
    """Start a node that is told the model's name, or whom to join."""
    root.mkdir(exist_ok=True)
    said = root / f"said-{time.monotonic_ns()}"
    places = {"XDG_STATE_HOME": str(root / "state"), "XDG_CACHE_HOME": str(root / "cache")}
    flags = ["--listen", "127.0.0.1:0", "--socket", str(root / "s.sock"), "--log-format", "human", "--threads", "1"]
    command = ["join", *(others or ("--model", name)), "--name", root.name, *flags]
    return fork(command, {**environment(hub, root / "model"), **places}, [said, said]), said


def token_of(root: Path) -> str:
    return json.loads(NodeClient(root / "s.sock").get("/mesh/status"))["join_command"].split()[-1]


def wait_for(words: str, process: Running, said: Path) -> str:
    deadline_s = time.monotonic() + 100
    while time.monotonic() < deadline_s:
        text = said.read_text()
        if words in text:
            return text
        assert process.poll() is None, text
        time.sleep(0.1)
    raise AssertionError(said.read_text())


@pytest.mark.slow
def test_a_model_is_fetched_then_served_and_an_interrupted_fetch_goes_on(tmp_path: Path) -> None:
    repository = tmp_path / "repository"
    make_tiny_checkpoint("qwen3_moe", repository)
    with open_hub(repository) as hub:
        hub.stall_after_bytes = 600_000
        process, said = join(hub, tmp_path / "box")
        assert hub.stalled.wait(100)
        wait_for_bytes(tmp_path / "box", ".model.safetensors.*.part")
        process.send_signal(signal.SIGINT)
        assert process.wait(30) == 130
        assert "the same command resumes the download" in said.read_text()
        hub.stall_after_bytes = None
        hub.released.set()
        process, said = join(hub, tmp_path / "box")
        text = wait_for(" serves ", process, said)
        assert "tiny-moe" in text
        assert (
            hub.gets("model.safetensors")[-1].startswith("bytes=") and hub.gets("model.safetensors")[-1] != "bytes=0-"
        )
        process.send_signal(signal.SIGINT)
        process.wait(60)
        asked = len(hub.asked)
        process, said = join(hub, tmp_path / "box")
        wait_for(" serves ", process, said)
        process.send_signal(signal.SIGINT)
        process.wait(60)
        assert len(hub.asked) == asked, "what is here is served without the hub"


@pytest.mark.slow
def test_a_member_starts_without_any_of_the_files_that_its_flags_name(tmp_path: Path) -> None:
    repository = make_tiny_checkpoint("qwen3_moe", tmp_path / "repository")
    drive = tmp_path / "drive"
    shutil.copytree(repository, drive / "model")
    with open_hub(repository) as hub:
        first, said = join(hub, tmp_path / "first", str(repository))
        wait_for("check it: ", first, said)
        token = token_of(tmp_path / "first")
        flags = ["--peer", token, "--model", str(drive / "model")]
        second, said = join(hub, tmp_path / "second", "", *flags)
        wait_for(" serves ", second, said)
        second.send_signal(signal.SIGINT)
        second.wait(60)
        shutil.rmtree(drive)
        flags += ["--draft-model", "org/none", "--local-model", str(drive / "own"), "--images-from", str(drive)]
        second, said = join(hub, tmp_path / "second", "", *flags)
        text = " ".join(wait_for(" serves ", second, said).split())
        for process in (second, first):
            process.send_signal(signal.SIGINT)
            process.wait(60)
    assert "gets the model from its mesh" in text
    assert "--draft-model is off: there is no model org/none" in text
    assert text.count(" is missing") == 2


@pytest.mark.slow
def test_a_wrong_name_and_no_network_are_one_line_each(tmp_path: Path) -> None:
    repository = tmp_path / "repository"
    repository.mkdir()
    with open_hub(repository) as hub:
        process, said = join(hub, tmp_path / "box", "org/none")
        assert process.wait(100) == 3
        assert said.read_text().startswith("meshmoe: there is no model org/none on the hub, or it is private")
    process, later = join(hub, tmp_path / "box")
    assert process.wait(100) == 3
    assert f"{REPO} cannot be fetched now: {hub.url} cannot be reached" in later.read_text()
    assert said.read_text().count("\n") == later.read_text().count("\n") == 1


def test_experts_from_the_hub_are_those_of_the_mesh(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    repository = tmp_path / "repository"
    make_tiny_checkpoint("qwen3_moe", repository)
    checkpoint = Checkpoint.open(repository)
    store = PartialStore(tmp_path / "store", checkpoint.manifest())
    for unit in store.missing():
        store.begin(unit)
        store.append(unit, 0, checkpoint.read_unit(unit, 0, checkpoint.unit_bytes(unit)))
        store.finish(unit)
    with open_hub(repository) as hub:
        monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", hub.url)
        in_this_process(hub, monkeypatch)
        units = open_hub_units(f"{REPO}@{COMMIT}", store)
        unit = UnitName.of_expert(ExpertId(1, 5))
        piece = trio.run(units.read, unit, 100, 1000)
        assert piece == checkpoint.read_unit(unit, 100, 1000)
        hub.damaged = "nothing"
        hub.refusals = [(404, "")] * 9
        assert trio.run(units.read, unit, 100, 1000) is None, "and peers are asked"


def test_pieces_are_asked_for_where_they_come_sooner() -> None:
    hub, peers = TransferTimes(), TransferTimes()

    async def main() -> list[int]:
        counts = [0, 0]

        async def fetch() -> None:
            at = int(hub.expected_s() < peers.expected_s())
            counts[at] += 1
            with (peers, hub)[at].measured():
                await trio.sleep((0.3, 0.1)[at] * (1 + (peers, hub)[at].waiting))

        async def worker() -> None:
            for _ in range(100):
                await fetch()

        async with trio.open_nursery() as nursery:
            for _ in range(4):
                nursery.start_soon(worker)
        return counts

    from_peers, from_hub = trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert from_hub > 2 * from_peers > 0
