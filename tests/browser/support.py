"""A scripted mesh for the page, and what a user does there."""

from __future__ import annotations

import base64
import io
from collections.abc import Callable
from pathlib import Path
from typing import Any

from axe_playwright_python.sync_playwright import Axe
from PIL import Image
from playwright.sync_api import Page, expect

from meshmoe.node.serving.history import HistorySample
from meshmoe.status.groups import GroupsStatus, GroupStatus
from meshmoe.status.schema import (
    AgreementStatus,
    ExchangeStatus,
    LinkStatus,
    LocalModelStatus,
    NodeStatus,
    PlacementStatus,
)
from tests.api.chatting import ChattingService
from tests.api.scripted import ScriptedService
from tests.api.serving import Served

type Opened = Callable[..., Page]

_EXCHANGE = ExchangeStatus(
    at_s=0.0,
    partner="b",
    plan_version=4,
    adds=["0/1", "0/2"],
    drops=["1/1"],
    gained=1,
    given=0,
    gain_ms_per_token=1.2345,
    cost_bytes=3 << 20,
    cost_s=0.25,
)


class ThreeNodes(ScriptedService):
    """The scripted service with a third node, and states that a test sets."""

    def __init__(self) -> None:
        super().__init__()
        self.states = {"a": "alive", "b": "alive", "c": "alive"}
        self.samples = [
            HistorySample(at_s=1000.0 + 5 * i, tokens_per_s=10.0 + i % 7, hit_ratio=0.4 + i / 200, rounds_per_token=7.0)
            for i in range(100)
        ]

    def status(self) -> NodeStatus:
        status = super().status()
        me, other = status.peers
        third = super().status().peers[1]
        other.node, third.node = "b", "c"
        status.peers = [me, other, third]
        for peer in status.peers:
            peer.state = self.states[peer.node]
        status.links = [
            LinkStatus(nodes=pair, rtt_ms=5.25, rate_bytes_per_s=12.5e6)
            for pair in (("a", "b"), ("a", "c"), ("b", "c"))
        ]
        status.local_models = [
            LocalModelStatus(name="Org/Vectors", node="c", kind="embed", size_bytes=3 << 20, modified_s=0, stamp="")
        ]
        group = GroupStatus(["a", "b"], "0-1", [0.6, 0.4], 1.5)
        status.groups = GroupsStatus(groups=[group], waited_s=2.5, reasons={"c": "open TCP port 7"}, blocked=["c"])
        status.agreement = AgreementStatus(digest="ab", equal=False, differ=["c"])
        status.placement = PlacementStatus(
            rule="exchange", plan_version=4, quiet=True, settled=1, decision_ms_max=2.0, exchanges=[_EXCHANGE]
        )
        assert status.coverage is not None
        status.coverage.covered = status.coverage.total
        status.custody = None
        status.coverage.holders_by_layer = [[[0], [0, 1], [1], [2]], [[0], [0], [1, 2], []]]
        return status


def send(page: Page, text: str) -> None:
    page.locator("#prompt").fill(text)
    page.locator("#prompt").press("Enter")


def answered(page, text):
    """Send a message, and wait until its answer has ended."""
    count = page.locator(".after").count()
    send(page, text)
    expect(page.locator(".after").nth(count)).to_contain_text("tokens/s")


def new_chat(page):
    page.get_by_role("link", name="New chat").click()
    expect(page).to_have_url(page.url.partition("#")[0] + "#chat")
    expect(page.locator(".message")).to_have_count(0)
    expect(page.locator("#prompt")).to_be_empty()


def choose(page, row, action):
    """Choose one of the options of a chat in the list."""
    item = page.locator("#chats li").nth(row)
    if item.locator(".actions").is_hidden():
        item.locator(".more").click()
    item.get_by_role("button", name=action, exact=True).click()


def card(page, name):
    return page.locator(".card", has=page.get_by_role("heading", name=name, exact=True))


def attach(page, name, content):
    page.locator("#file").set_input_files({"name": name, "mimeType": "application/octet-stream", "buffer": content})


def edit(page, number, text):
    page.get_by_role("button", name="Edit").nth(number).click()
    page.get_by_label("Edited message").fill(text)
    page.keyboard.press("Enter")
    expect(page.get_by_label("Edited message")).to_have_count(0)


def png(color):
    file = io.BytesIO()
    Image.new("RGB", (24, 24), color).save(file, "PNG")
    return file.getvalue()


def data_url(image):
    return f"data:image/png;base64,{base64.b64encode(image).decode()}"


_SAVE_AS_RELEASED = """async (chats) => {
  const opening = indexedDB.open("meshmoe", 1);
  opening.onupgradeneeded = () => ["summaries", "bodies"].forEach((name) => opening.result.createObjectStore(name));
  await new Promise((resolve) => { opening.onsuccess = resolve; });
  const writing = opening.result.transaction(["summaries", "bodies"], "readwrite");
  for (const { id, title, updated, exchanges, settings } of chats) {
    writing.objectStore("summaries").put({ id, title, updated, revision: 1 }, id);
    writing.objectStore("bodies").put({ exchanges, settings }, id);
  }
  await new Promise((resolve) => { writing.oncomplete = resolve; });
  opening.result.close();
}"""


def released_chat(exchanges, **fields):
    """Return a chat as the release that kept them in the browser has saved it."""
    blank = {"model": "", "mode": "chat", "images": [], "files": [], "reasoning": ""}
    whole = [blank | one for one in exchanges]
    return {"id": "a", "title": "Old", "updated": 1_700_000_000_000, "exchanges": whole, "settings": {}, **fields}


def save_in_browser(page, *chats):
    page.evaluate(_SAVE_AS_RELEASED, list(chats))


def store_chat(page, exchanges):
    """Have the page import a chat, and open it."""
    save_in_browser(page, released_chat(exchanges))
    page.reload()
    page.get_by_role("link", name="Old").click()
    expect(page.locator(".answer")).to_have_count(len(exchanges))


def chat_of(*answers: str, path: Path) -> Served:
    """A model that was taught to chat, and says this."""
    return Served(ChattingService(*answers), path / "m.sock", ("127.0.0.1", 0))


def url_of(served: Served) -> str:
    assert served.addresses is not None
    assert served.addresses.http is not None
    return f"http://127.0.0.1:{served.addresses.http[1]}/"


def limit(page: Page, tokens: int) -> None:
    """Set the most tokens of an answer."""
    page.locator("#settings").evaluate("settings => { settings.open = true; }")
    page.locator("#max-tokens").fill(str(tokens))


def assert_accessible(page: Page) -> None:
    found: dict[str, Any] = Axe().run(page).response
    violations = [(each["id"], each["nodes"][0]["target"]) for each in found["violations"]]
    assert not violations, violations
    assert len(found["passes"]) > 15
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
