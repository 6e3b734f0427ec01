"""``meshmoe join --model OWNER/NAME`` where the model is still on the hub."""

from __future__ import annotations

import json
import shutil
import signal
import time
from pathlib import Path

import pytest

from meshmoe.cli.client import NodeClient
from meshmoe.lab.local_mesh import Running
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from tests.forked import fork
from tests.library.hub.hub_support import REPO, Hub, environment, open_hub, wait_for_bytes


def join(hub: Hub, root: Path, name: str = REPO, *others: str) -> tuple[Running, Path]:
    """Start a node that is told the model's name, or whom to join."""
    root.mkdir(exist_ok=True)
    said = root / f"said-{time.monotonic_ns()}"
    places = {"XDG_STATE_HOME": str(root / "state"), "XDG_CACHE_HOME": str(root / "cache")}
    flags = ["--listen", "127.0.0.1:0", "--socket", str(root / "s.sock"), "--log-format", "human", "--threads", "1"]
    command = ["join", *(others or ("--model", name)), "--name", root.name, *flags]
    return fork(command, {**environment(hub, root / "model"), **places}, [said, said]), said


def token_of(root: Path) -> str:
    return json.loads(NodeClient(root / "s.sock").get("/mesh/own-token"))["word"]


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
