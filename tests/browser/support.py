"""A scripted mesh for the page, and what a user does there."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Page

from meshmoe.node.serving.requests import HistorySample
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

Opened = Callable[..., Page]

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
        status.coverage.holders_by_layer = [[[0], [0, 1], [1], [2]], [[0], [0], [1, 2], []]]
        return status


def send(page: Page, text: str) -> None:
    page.locator("#prompt").fill(text)
    page.locator("#prompt").press("Enter")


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
