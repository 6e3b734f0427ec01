from __future__ import annotations

import os
import re
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser, ConsoleMessage, Page, Playwright, expect, sync_playwright

from meshmoe.api.admin import choices
from tests.api.scripted import tokenizer
from tests.api.serving import Served
from tests.browser.support import ThreeNodes, url_of

CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)

LOOPBACK_ONLY = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost"
"""Chromium would otherwise contact its maker for updates, accounts and autofill."""

WAIT_MS_MAX = int(os.environ.get("MESHMOE_BROWSER_WAIT_MS", "300000"))
"""This only catches a hang. Playwright's defaults are too short for a busy machine. Lower it while you debug."""

NODE_IS_GONE = re.compile(r"net::ERR_(CONNECTION_|EMPTY_RESPONSE|INCOMPLETE_CHUNKED|CONTENT_LENGTH|SOCKET_)")
"""A page outlives the node of its test, and any request may be under way when that stops."""

ESTIMATE_IS_LATE = re.compile(r"status of 404 .* at \S+/mesh/models/")
"""The page estimates each model's fit after a change, and expects that the next change may overtake that request."""


@pytest.fixture(scope="module")
def playwright() -> Iterator[Playwright]:
    if CHROMIUM is None:
        pytest.skip("there is no Chromium on this machine: apt-get install chromium (.ci/run does where it can)")
    expect.set_options(timeout=WAIT_MS_MAX)
    with sync_playwright() as running:
        yield running


@pytest.fixture(scope="module")
def browser(playwright: Playwright) -> Iterator[Browser]:
    # No sandbox: tests may run as root, and open nothing but this project's own page.
    browser = playwright.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox", LOOPBACK_ONLY])
    yield browser
    browser.close()


@pytest.fixture
def opened(browser: Browser) -> Iterator[Callable[..., Page]]:
    """Open a page, in the browser profile of the page ``beside`` if that is given.

    At the end nothing may have gone wrong in it, and nothing been asked of another host.
    """
    pages: list[Page] = []
    problems: list[str] = []
    hosts: set[str] = set()

    def note(said: ConsoleMessage) -> None:
        is_status = "net::ERR_" in said.text and re.search(r"/mesh/(status|chats)", said.location["url"])
        problem = f"{said.text} at {said.location['url']}"
        is_expected = is_status or NODE_IS_GONE.search(problem) or ESTIMATE_IS_LATE.search(problem)
        if said.type in ("error", "warning") and not is_expected:
            problems.append(problem)

    def open_page(url: str, beside: Page | None = None, **options: Any) -> Page:
        options = {"viewport": {"width": 1280, "height": 1000}, **options}
        page = (browser.new_context(**options) if beside is None else beside.context).new_page()
        page.set_default_timeout(WAIT_MS_MAX)
        page.on("pageerror", lambda error: problems.append(str(error)))
        page.on("console", note)
        page.on("request", lambda request: hosts.add(request.url.split("/")[2]))
        page.goto(url)
        pages.append(page)
        hosts.discard(url.split("/")[2])
        return page

    open_page.problems = problems  # type: ignore[attr-defined]
    open_page.hosts = hosts  # type: ignore[attr-defined]
    yield open_page
    for context in {page.context for page in pages}:
        context.close()
    assert not problems
    assert len(hosts) <= 1, hosts


@pytest.fixture(autouse=True)
def _no_models_to_manage(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a node in this process from listing the machine's own models, and from offering to change them."""
    monkeypatch.setattr(choices, "list_copies", list)
    monkeypatch.setattr(choices, "may_change_models", lambda _: False)


@pytest.fixture
def service() -> ThreeNodes:
    tokenizer()  # importing transformers would else be a wait in the first chat
    return ThreeNodes()


@pytest.fixture
def url(service: ThreeNodes, tmp_path: Path) -> Iterator[str]:
    with Served(service, tmp_path / "m.sock", ("127.0.0.1", 0)) as served:
        yield url_of(served)
