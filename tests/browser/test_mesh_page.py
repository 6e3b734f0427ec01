"""The page of a real node: three processes, one of which dies while somebody watches and chats.

With MESHMOE_SCREENSHOTS=DIR, `test_screenshots` saves the images for docs/images there. It may download 0.7 GB.
"""

from __future__ import annotations

import io
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import trio
from PIL import Image
from playwright.sync_api import Page, expect

from meshmoe.core.ids import NodeId
from meshmoe.lab.local_mesh import LocalMesh, open_local_mesh
from tests.browser.support import assert_accessible, limit, send

pytestmark = [pytest.mark.mesh, pytest.mark.soak]

NAMES = ("attic", "desk", "shop")

PICTURED = "--model HuggingFaceTB/SmolLM2-360M-Instruct --packed-copy off --local-memory off --groups off"
"""The options for the screenshots. Three nodes on two cores would stall each other in a group."""


@pytest.fixture
def mesh(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[LocalMesh]:
    """Three serving nodes, each with a page. The parameter has their options instead of the emulated links."""
    options = "--capacity", "70%", "--threads", "1", "--http", "127.0.0.1:0"
    started, stop, running = threading.Event(), trio.Event(), dict[str, Any]()

    async def main() -> None:
        running["token"] = trio.lowlevel.current_trio_token()
        async with open_local_mesh(tmp_path) as nodes:
            for name in NAMES:
                nodes.add(name, *options, *getattr(request, "param", ("--links", "three-rooms")))
            nodes.nodes[NodeId("attic")].start()
            address = await nodes.join_token("attic")
            for name in NAMES[1:]:
                nodes.nodes[NodeId(name)].start("--peer", address)
            await nodes.wait_serving(*NAMES)
            running["mesh"] = nodes
            started.set()
            await stop.wait()

    def run() -> None:
        try:
            trio.run(main)
        except BaseException as error:
            running["error"] = error
        finally:
            started.set()

    thread = threading.Thread(target=run)
    thread.start()
    assert started.wait(900)
    if "error" in running:
        raise running["error"]
    yield running["mesh"]
    running["token"].run_sync_soon(stop.set)
    thread.join(30)


def test_a_real_mesh_loses_a_node(mesh: LocalMesh, opened: Callable[..., Page]) -> None:
    page = opened(_url(mesh))
    expect(page.locator("#state")).to_have_text(_serving(3))
    expect(page.locator("#mode")).to_have_value("continue")
    limit(page, 48)
    page.locator("#send").click()
    expect(page.locator(".after").first).to_contain_text("48 tokens")
    page.locator("#state").click()
    expect(page.locator("#legend")).to_contain_text("shop")
    # Each figure over time has had a sample with a finished request in it.
    expect(page.locator("#charts")).not_to_contain_text("no request has finished yet")
    assert_accessible(page)
    mesh.nodes[NodeId("shop")].send_signal(signal.SIGKILL)
    row = page.locator("#nodes tbody tr", has=page.locator("[data-node=shop]"))
    expect(row).to_contain_text("dead")
    expect(page.locator("#graph")).to_have_attribute("aria-label", re.compile("shop dead"))
    # The two that are left hold every expert, or soon do.
    expect(page.locator("#state")).to_have_text(_serving(2))
    page.go_back()
    page.locator("#send").click()
    expect(page.locator(".after").nth(1)).to_contain_text("48 tokens")
    texts = page.locator(".answer").all_text_contents()
    assert texts[0] == texts[1]
    page.emulate_media(color_scheme="dark")
    assert_accessible(page)
    assert "shop is down" in _printed_status(mesh)


@pytest.mark.skipif("MESHMOE_SCREENSHOTS" not in os.environ, reason="it only takes the screenshots for the docs")
@pytest.mark.parametrize("mesh", [PICTURED.split()], indirect=True)
def test_screenshots(mesh: LocalMesh, opened: Callable[..., Page]) -> None:
    page = opened(_url(mesh), viewport={"width": 1280, "height": 760})

    def ask(question: str) -> None:
        answers = page.locator(".after").count()
        send(page, question)
        expect(page.locator(".after").nth(answers)).to_contain_text("tokens/s", timeout=600_000)

    expect(page.locator("#state")).to_contain_text("3 of 3 nodes")
    limit(page, 100)
    page.locator("[name=temperature]").fill("0")  # for the same answers every time
    ask("What is the capital of France? Answer in one sentence.")
    page.get_by_role("link", name="New chat").click()
    ask("Write a Python function that reverses a string. No explanation.")
    page.locator("#settings summary").click()
    _image(page, "page-light.png")
    mesh.nodes[NodeId("shop")].send_signal(signal.SIGKILL)
    expect(page.locator("#state")).to_have_text(re.compile("serving.*2 of 3 nodes"), timeout=600_000)
    ask("Which planet is the largest? Answer in one short sentence.")
    page.locator("#state").click()
    expect(page.locator("#nodes")).to_contain_text("dead")
    page.emulate_media(color_scheme="dark")
    page.set_viewport_size({"width": 1440, "height": 860})
    _image(page, "page-dark.png")


def _serving(alive: int) -> re.Pattern[str]:
    """Match the page's state with so many nodes alive. It is "slow" while other programs keep the CPU busy."""
    return re.compile(rf"^\s*(healthy( but slow)?|degraded but serving): {alive} of 3 nodes up\s*$")


def _url(mesh: LocalMesh) -> str:
    url = re.search(r"page: (http\S+)", mesh.nodes[NodeId("attic")].log_path.read_text())
    assert url is not None
    return url[1]


def _printed_status(mesh: LocalMesh) -> str:
    """Return the output of ``meshmoe status`` for the first node."""
    socket = str(mesh.nodes[NodeId("attic")].socket_path)
    command = [sys.executable, "-m", "meshmoe.cli.main", "status", "--socket", socket]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout


def _image(page: Page, name: str) -> None:
    """Save the window in 128 colors: small enough to be kept with the source."""
    page.mouse.move(0, 0)
    page.wait_for_timeout(2500)  # for the next status
    image = Image.open(io.BytesIO(page.screenshot())).convert("RGB").quantize(128, Image.Quantize.FASTOCTREE)
    image.save(Path(os.environ["MESHMOE_SCREENSHOTS"]) / name, optimize=True)
