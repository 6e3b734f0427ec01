"""The page in a real Chromium, against a service whose mesh does what a test wants."""

from __future__ import annotations

import random
import re
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace

import httpx2
import pytest
from msgspec.structs import replace
from playwright.sync_api import expect

from meshmoe.chat.content import IMAGE
from meshmoe.chat.images import PreparedImage
from meshmoe.status.weights import MoveStatus
from tests.api.scripted import tokenizer
from tests.api.serving import Served
from tests.browser.support import Opened, ThreeNodes, assert_accessible, chat_of, limit, png, send, url_of


def test_shows_nodes_links_and_experts(url: str, opened: Opened) -> None:
    page = opened(url)
    expect(page.locator("#state")).to_have_text("healthy: 3 of 3 nodes up")
    expect(page.locator("#prompt")).to_be_focused()
    expect(page.locator("#graph")).to_be_hidden()
    page.locator("#state").click()
    expect(page.locator("#nodes tbody tr")).to_have_count(3)
    expect(page.locator("#graph")).to_have_attribute("aria-label", re.compile("3 nodes: a alive, b alive, c alive"))
    expect(page.locator("#graph canvas").first).to_be_visible()
    expect(page.locator("#nodes")).to_contain_text("500 Mbit/s")
    expect(page.locator("#mesh-models tbody td")).to_contain_text(["Org/Vectors", "embeddings", "On c", "3 MiB"])
    expect(page.locator("#health")).to_have_text("The mesh is healthy: 3 of 3 nodes up, the whole model is loaded.")
    expect(page.locator("#machines li")).to_contain_text(["b (40%) compute layers 0-1 in parallel, 1.50x", "2.5 s"])
    expect(page.locator("#problems .word-warn")).to_have_text("no tensor parallelism with c: open TCP port 7")
    expect(page.locator("#legend")).to_contain_text("1.00 copies on average")
    expect(page.locator("#figure-p99")).to_have_text("9.5 ms")
    expect(page.locator("#figure-pass")).to_have_text("2.50")
    expect(page.locator("#figure-drafts")).to_have_text("40 % of drafts accepted")
    expect(page.locator("#moving")).to_contain_text("expert 1/2 from b-with-a-longer-name, fetching")
    expect(page.locator("#placement li")).to_contain_text(
        [
            "changing: copying 2 experts",
            "version 4, no better placement found",
            "plan 4 with b adds 2 experts here and drops 1, saves 1.23 ms/token, moves 3.00 MiB",
            "expert 1/1 taken from b-with-a-longer-name",
        ]
    )
    expect(page.locator("#charts")).to_contain_text("up to 7.00")
    shown = page.evaluate("document.querySelector('.chart .line').getAttribute('d').length")
    assert shown > 500  # a hundred samples drawn


@pytest.mark.slow
def test_a_node_that_dies_turns_and_one_that_comes_appears(url: str, opened: Opened, service: ThreeNodes) -> None:
    page = opened(f"{url}#mesh")
    expect(page.locator("#nodes tbody tr").nth(2)).to_contain_text("alive")
    service.states["c"] = "dead"
    expect(page.locator("#nodes tbody tr").nth(2)).to_contain_text("dead")
    expect(page.locator("#state")).to_have_text("degraded but serving: 2 of 3 nodes up")
    expect(page.locator("#graph")).to_have_attribute("aria-label", re.compile("c dead"))
    service.states["c"] = "alive"
    expect(page.locator("#state")).to_have_text("healthy: 3 of 3 nodes up")


@pytest.mark.parametrize(("mode", "given"), [("continue", "Once upon a time"), ("chat", "What is a mesh?")])
def test_a_chat_streams(url: str, opened: Opened, service: ThreeNodes, mode: str, given: str) -> None:
    service.stays_at = 20
    page = opened(url)
    page.locator("#mode").select_option(mode)
    limit(page, 40)
    page.locator("#prompt").fill(given)
    page.locator("#prompt").press("Enter")
    answer = page.locator(".message.theirs")
    expect(answer).to_contain_text("the mesh answers")
    assert page.locator(".after").text_content() == ""  # it comes while it is written
    service.stays_at = None
    expect(page.locator(".after")).to_contain_text("40 tokens")
    expect(page.locator(".after")).to_have_text(re.compile(r"\d+ tokens · [\d.]+ tokens/s(?! ·)"))
    expect(page.locator("#messages")).to_contain_text(given)


def test_images_go_with_a_message(url: str, opened: Opened, service: ThreeNodes) -> None:
    """By button, paste and drop; the service's own eyes tell what has arrived."""
    seen = list[bytes]()

    async def look(data: bytes) -> PreparedImage:
        seen.append(data)
        return PreparedImage(sha256(data).digest(), "", 0, {})

    async def mark() -> str:
        return IMAGE

    service.vision = SimpleNamespace(
        unsupported_reason="", places=(), look=look, mark=mark, place=lambda request, _: request
    )
    page = opened(url)
    expect(page.locator("#mode")).to_have_value("continue")  # The page has asked what the model can do.
    files = [{"name": f"{name}.png", "mimeType": "image/png", "buffer": png(name)} for name in ("red", "blue")]
    page.locator("#file").set_input_files(files)
    expect(page.locator("#shown img")).to_have_count(2)
    page.get_by_role("button", name="Remove red.png").click()
    for kind, where in (("paste", "#prompt"), ("drop", "#chat-form")):
        page.evaluate(
            """([kind, where, bytes]) => {
                const data = new DataTransfer();
                data.items.add(new File([new Uint8Array(bytes)], "a.png", { type: "image/png" }));
                const event = kind === "drop"
                    ? new DragEvent(kind, { dataTransfer: data, bubbles: true, cancelable: true })
                    : new ClipboardEvent(kind, { clipboardData: data, bubbles: true, cancelable: true });
                document.querySelector(where).dispatchEvent(event);
            }""",
            [kind, where, list(png("black" if kind == "drop" else "white"))],
        )
    expect(page.locator("#shown img")).to_have_count(3)
    page.locator("#prompt").fill("What is it?")
    page.locator("#prompt").press("Enter")
    expect(page.locator(".message.mine img")).to_have_count(3)
    expect(page.locator(".message.theirs")).to_contain_text("the mesh answers")
    assert sorted(seen) == sorted(map(png, ("black", "white", "blue")))
    expect(page.locator("#shown img")).to_have_count(0)


def test_a_chat_stops_and_errors_are_words(url: str, opened: Opened, service: ThreeNodes) -> None:
    service.stays_at = 20
    page = opened(url)
    expect(page.locator("#mode")).to_have_value("continue")
    page.locator("#send").click()
    expect(page.locator(".message.theirs")).to_contain_text("the mesh")
    page.locator("#stop").click()
    expect(page.locator(".after")).to_have_text("stopped")
    service.fail_after = (3, RuntimeError("it broke"))
    page.locator("#send").click()
    expect(page.locator(".after").nth(1)).to_contain_text("see the node's log")


@pytest.mark.slow
def test_a_system_prompt_and_sampling_outlast_a_reload_and_commands_are_refused(opened: Opened, tmp_path: Path) -> None:
    with chat_of("Yes.", path=tmp_path) as served:
        page = opened(url_of(served))
        page.locator("#settings summary").click()
        # A closing tab can save only once the browser has its session, which the first save fetches.
        with page.expect_response(lambda response: response.request.method == "PATCH" and response.ok):
            page.locator("#system").fill("Be brief.")
        page.locator("[name=temperature]").fill("0.25")
        page.reload()
        expect(page.locator("[name=temperature]")).to_have_value("0.25")  # The closing tab's request may arrive late.
        expect(page.locator("#mode")).to_have_value("chat")
        send(page, "/set system Be long.")
        expect(page.locator("#prompt")).to_have_value("/set system Be long.")
        send(page, "one\ntwo")
        expect(page.locator(".answer")).to_have_text("Yes.")
        (request,) = served.service.requests
        assert request.sampling.temperature == 0.25
        assert "Be brief." in served.service.prompt()
        assert "one\ntwo" in served.service.prompt()


@pytest.mark.slow
def test_a_conversation_goes_on_after_a_reload(opened: Opened, tmp_path: Path) -> None:
    with chat_of("<think>What was it?</think>A *net*.", "No.", "Yes.", path=tmp_path) as served:
        page = opened(url_of(served))
        expect(page.locator("#mode")).to_have_value("chat")  # as the model was taught
        send(page, "What is a mesh?")
        expect(page.locator(".answer em")).to_have_text("net")
        expect(page.locator(".reasoning summary")).to_have_text("Reasoning")
        expect(page.locator(".thought")).to_be_hidden()
        page.locator(".reasoning summary").click()
        expect(page.locator(".thought")).to_have_text("What was it?")
        expect(page.locator(".after")).to_contain_text("tokens/s")  # The response has ended.
        page.reload()
        expect(page.locator(".answer em")).to_have_text("net")
        send(page, "Is it large?")
        expect(page.locator(".answer").nth(1)).to_have_text("No.")
        expect(page.locator("#send")).to_be_visible()
        before = served.service.prompt()
        assert "What is a mesh?" in before
        assert "A *net*." in before
        assert "What was it?" not in before
        page.get_by_role("button", name="Regenerate").last.click()
        expect(page.locator(".answer").nth(1)).to_have_text("Yes.")
        assert served.service.prompt() == before
        page.get_by_role("link", name="New chat").click()
        expect(page.locator(".message")).to_have_count(0)
        send(page, "Hello?")
        expect(page.locator(".answer")).to_have_text("Yes.")
        assert "mesh" not in served.service.prompt()


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["continue", "chat"])
def test_what_was_stopped_can_go_on(url: str, opened: Opened, service: ThreeNodes, mode: str) -> None:
    service.stays_at = 20
    page = opened(url)
    page.locator("#mode").select_option(mode)
    send(page, "hello")
    expect(page.locator(".answer")).to_contain_text("the mesh answers")
    page.locator("#stop").click()
    expect(page.locator(".after")).to_have_text("stopped")
    written = page.locator(".answer").text_content() or ""
    limit(page, 3)
    page.get_by_role("button", name="Continue").click()
    expect(page.locator(".after")).to_contain_text("3 tokens")
    prompt = tokenizer().decode(service.requests[1].prompt_ids)
    assert prompt == ("User: hello\nAssistant: " if mode == "chat" else "hello") + written
    expect(page.locator(".answer")).to_have_text(written + "the mes")


@pytest.mark.slow
def test_how_far_the_prompt_is(url: str, opened: Opened, service: ThreeNodes) -> None:
    service.reads, service.stays_at = (0, 1), 2
    page = opened(url)
    send(page, "hello, you")
    expect(page.locator(".after")).to_have_text(re.compile("Reading the prompt: 1 of [0-9]+ tokens"))


PARTS = [
    "Some *text*\nwith `code`.\n\n",
    "- a\n- b\n\n  loose\n- c\n\n",
    "1. x\n2. y\n",
    "\n```py\nprint(1)\n\n# no\n```\n\n",
    "| a | b |\n|---|--:|\n| 1 | 2 |\n\n",
    "> q\nlazy\n\n> r\n\n",
    "Title\n=====\n\n",
    "    indented\n\n    more\n\n",
    "see [x][r] and [r]\n\n",
    "<b>bold</b>\r\n\r\n",
    "text\n- list right after\n\n\n",
]

IN_PIECES = """async (texts) => {
  const { Markdown } = await import("/page/markdown.js");
  const shown = (text, size) => {
    const markdown = new Markdown(document.createElement("div"));
    for (let i = 0; i < text.length; i += size) {
      markdown.text += text.slice(i, i + size);
      markdown.draw();
    }
    markdown.end();
    return markdown.container;
  };
  const size = (text, i) => text.startsWith(">>") ? text.length / 2 : 1 + (i % 6); // marked is slow over these
  return texts.filter((text, i) => !shown(text, size(text, i)).isEqualNode(shown(text, text.length)));
}"""


@pytest.mark.slow
def test_markdown_in_pieces_is_the_same(url: str, opened: Opened) -> None:
    chance = random.Random(7)
    texts = ["".join(chance.choices(PARTS, k=8)) + "\n[r]: https://example.org\n" for _ in range(20)]
    assert opened(url).evaluate(IN_PIECES, [*texts, ">" * 400 + "deep", ">" * 9000 + "too deep"]) == []


MARKDOWN = """\
# Title

Some *text* &amp; a <b id="bad">tag</b><br>here, `code <i>`, [good](https://example.org/a)
and [bad](javascript:alert(1)).
![picture](https://example.org/secret.png)

1. one
   - two

```python
print("<script>alert(2)</script>")
```

| a | b |
|---|--:|
| 1 | 2 |

<script>alert(3)</script>
<img src=x onerror=alert(4)>
<iframe src="https://example.org"></iframe>
"""


def test_markdown_is_shown_and_html_is_text(opened: Opened, tmp_path: Path) -> None:
    with chat_of(MARKDOWN, path=tmp_path) as served:
        page = opened(url_of(served))
        expect(page.locator("#mode")).to_have_value("chat")
        send(page, "<img src=x onerror=alert(0)>")
        expect(page.locator(".after")).to_contain_text("tokens/s")
        answer = page.locator(".answer")
        expect(page.locator(".message.mine")).to_contain_text("<img src=x onerror=alert(0)>")
        expect(answer.locator("h3")).to_have_text("Title")
        expect(answer.locator("p").first).to_contain_text('Some text &amp; a <b id="bad">tag</b>')
        expect(answer.locator("ol > li > ul > li")).to_have_text("two")
        expect(answer.locator("pre")).to_have_text('print("<script>alert(2)</script>")')
        expect(answer.locator("td.right")).to_have_text("2")
        expect(answer).to_contain_text("<img src=x onerror=alert(4)>")
        assert answer.locator("img, script, iframe, b, #bad").count() == 0
        links = answer.locator("a").evaluate_all("links => links.map((link) => link.href)")
        assert links == ["https://example.org/a", "https://example.org/secret.png"]
        # And if it were read as HTML, the browser would refuse.
        refused = "try { document.body.innerHTML = '<p>'; 'no' } catch (error) { error.name }"
        assert page.evaluate(refused) == "TypeError"
        page.wait_for_timeout(50)
    opened.problems.clear()  # type: ignore[attr-defined]  # Chromium reports that


@pytest.mark.slow
def test_by_keyboard_alone(url: str, opened: Opened) -> None:
    page = opened(url)
    expect(page.locator("#prompt")).to_be_focused()
    expect(page.locator("#base-hint")).to_be_visible()
    for _ in range(3):
        page.keyboard.press("Shift+Tab")
    expect(page.locator("#state")).to_be_focused()
    page.keyboard.press("Enter")
    expect(page.locator("#nodes tbody tr")).to_have_count(3)
    page.locator("[data-node=b]").focus()
    page.keyboard.press("Enter")
    expect(page.locator("[data-node=b]")).to_have_attribute("aria-pressed", "true")
    page.wait_for_timeout(1200)  # a status comes in between
    expect(page.locator("[data-node=b]")).to_be_focused()
    page.locator("#heat").focus()
    page.keyboard.press("ArrowRight")
    page.keyboard.press("ArrowRight")
    expect(page.locator("#heat-reading")).to_have_text("Layer 0, expert 1: a, b")
    page.keyboard.press("ArrowDown")
    page.keyboard.press("ArrowRight")
    page.keyboard.press("ArrowRight")
    expect(page.locator("#heat-reading")).to_have_text("Layer 1, expert 3: no node holds it")


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize("width", [1280, 360])
def test_accessible(url: str, opened: Opened, service: ThreeNodes, scheme: str, width: int) -> None:
    page = opened(url, color_scheme=scheme, viewport={"width": width, "height": 900}, reduced_motion="reduce")
    page.locator("#mode").select_option("chat")
    service.text, service.once = MARKDOWN, True
    send(page, "hello")
    expect(page.locator(".after")).to_contain_text("tokens/s")
    assert_accessible(page)
    page.locator("#state").click()
    expect(page.locator("#nodes tbody tr")).to_have_count(3)
    assert_accessible(page)
    if width < 760:
        page.locator("#menu").click()
        assert_accessible(page)
    page.get_by_role("link", name="Models").click()
    expect(page.locator(".card .facts").first).to_contain_text("context")
    assert_accessible(page)


@pytest.mark.slow
def test_the_charts_have_names_before_their_samples_arrive(url, opened):
    page = opened(url)
    page.route("**/mesh/history", lambda route: None)
    page.locator("#state").click()
    expect(page.locator("#nodes tbody tr")).to_have_count(3)
    expect(page.get_by_role("img", name="Round trips per token")).to_be_visible()
    assert_accessible(page)


@pytest.mark.slow
def test_the_node_goes_and_comes_back(service: ThreeNodes, opened: Opened, tmp_path: Path) -> None:
    with Served(service, tmp_path / "m.sock", ("127.0.0.1", 0)) as served:
        assert served.addresses is not None
        assert served.addresses.http is not None
        port = served.addresses.http[1]
        page = opened(f"http://127.0.0.1:{port}/#mesh")
        expect(page.locator("#state")).to_have_text("healthy: 3 of 3 nodes up")
    expect(page.locator("#state")).to_contain_text("the node does not answer")
    expect(page.locator("#lost")).to_contain_text("a does not answer: run “meshmoe start”")
    expect(page.locator("#nodes td:nth-child(2)")).to_have_text(["dead", "unknown", "unknown"])
    with Served(service, tmp_path / "m.sock", ("127.0.0.1", port)):
        expect(page.locator("#state")).to_have_text("healthy: 3 of 3 nodes up")
    opened.problems.clear()  # type: ignore[attr-defined]  # Chromium reports refused connections


def test_the_files_and_their_headers(url: str) -> None:
    index = httpx2.get(url)
    assert "script-src 'self'" in index.headers["content-security-policy"]
    again = httpx2.get(url, headers={"if-none-match": index.headers["etag"]})
    assert (again.status_code, again.content) == (304, b"")
    assert httpx2.get(f"{url}page/vendor/cytoscape.LICENSE.txt").text.startswith(
        "Copyright (c) 2016-2026, The Cytoscape Consortium."
    )
    for path in ("page/", "page/../page.py", "page/%2e%2e/app.py", "page/none.js"):
        assert httpx2.get(url + path).status_code == 404
    root = Path(__file__).parents[2] / "meshmoe/api/page_files"
    with httpx2.Client(base_url=url) as client:
        for file in filter(Path.is_file, root.rglob("*")):
            assert client.get(f"page/{file.relative_to(root).as_posix()}").content == file.read_bytes()


@pytest.mark.slow
def test_a_phone_begins_with_the_chat_and_nothing_is_cut_off(url: str, opened: Opened) -> None:
    page = opened(url, viewport={"width": 390, "height": 780})
    expect(page.locator("#send")).to_be_in_viewport(ratio=1)
    page.locator("#state").click()
    expect(page.locator("#nodes tbody tr")).to_have_count(3)
    assert page.evaluate("document.documentElement.scrollWidth") == 390
    assert page.locator(".scroll").evaluate_all(OVERFLOW) == [0, 0]
    expect(page.locator("#mesh-models")).to_be_visible()
    labels = page.locator(".mesh td").evaluate_all(
        "cells => cells.map((td) => getComputedStyle(td, ':before').content)"
    )
    assert {'"round trip"', '"capacity used"', '"where"'} < set(labels)


@pytest.mark.slow
def test_send_is_visible_on_small_laptops(url: str, opened: Opened) -> None:
    page = opened(url)
    page.select_option("#mode", "chat")
    for width, height in ((1366, 768), (1366, 625), (1280, 585), (1024, 640), (820, 1000)):  # also less toolbars
        page.set_viewport_size({"width": width, "height": height})
        expect(page.locator("#send")).to_be_in_viewport(ratio=1)


@pytest.mark.slow
def test_line_breaks_slash_words_and_reasoning_off(opened: Opened, tmp_path: Path) -> None:
    with chat_of("first\nsecond", path=tmp_path) as served:
        page = opened(url_of(served))
        expect(page.locator("#mode")).to_have_value("chat")
        page.select_option("#reasoning", "none")
        send(page, "/no_think Why?")
        expect(page.locator(".after")).to_contain_text("tokens/s")
        assert page.locator(".answer").inner_text() == "first\nsecond"
        assert "/no_think Why?" in served.service.prompt()
        assert served.service.prompt().rstrip().endswith("</think>")


@pytest.mark.slow
def test_held_experts_and_transfers(url: str, opened: Opened, service: ThreeNodes) -> None:
    status = service.status()
    status.peers[1] = replace(status.peers[1], layers="0-23", loading_bytes=1 << 30, loading_bytes_per_s=10 << 20)
    service.status = lambda: status  # type: ignore[method-assign]
    page = opened(f"{url}#mesh")
    expect(page.locator("#nodes td:nth-child(3)").nth(1)).to_contain_text("3 in layers 0-1")
    expect(page.locator("#moving")).to_contain_text("b is loading experts for layers 0-23: 1 GiB to go at 10 MiB/s")


OVERFLOW = "boxes => boxes.map((box) => box.scrollWidth - box.clientWidth)"


@pytest.mark.slow
def test_figures_tables_and_map_of_a_deep_model(url: str, opened: Opened, service: ThreeNodes) -> None:
    status = service.status()
    assert status.coverage is not None
    status.coverage.holders_by_layer = [[[0], [0, 1], [1, 2]]] * 30
    status.coverage.paged_bytes = 61 << 20
    status.serving.decode_tokens_per_s, status.serving.tokens_per_s_now = 34.2, 0.676
    for peer in status.peers:
        peer.layers = "0-3, 5-11, 14-29 (67% of each)"
    service.status = lambda: status  # type: ignore[method-assign]
    page = opened(f"{url}#mesh", viewport={"width": 1440, "height": 900})
    expect(page.locator("#figure-speed")).to_have_text("34.2")
    expect(page.locator("#state")).to_have_text("degraded but serving: 3 of 3 nodes up")
    expect(page.locator("#health")).to_contain_text("61.0 MiB of memory is missing")
    status.coverage.covered -= 1
    status.coverage.holders_by_layer = [[[0], [0, 1], []], *status.coverage.holders_by_layer[1:]]
    expect(page.locator("#legend")).to_contain_text("1 missing")
    assert page.locator("#heat").evaluate("map => map.clientHeight") == 320
    for width in (1440, 1200, 1000, 700):
        page.set_viewport_size({"width": width, "height": 900})
        assert page.locator(".scroll").evaluate_all(OVERFLOW) == [0, 0], width


@pytest.mark.slow
def test_the_chat_asks_the_chosen_model(url: str, opened: Opened, service: ThreeNodes) -> None:
    status = service.status()
    status.local_models.append(replace(status.local_models[0], name="Org/Small", kind="generate"))
    service.status = lambda: status  # type: ignore[method-assign]
    page = opened(url)
    expect(page.locator("#model option")).to_have_text(["edge-12m", "Org/Small"])
    card = {"template": "{{ messages }}", "capabilities": ["completion"], "parameters": ""}
    page.route("**/api/show", lambda route: route.fulfill(json=card))
    page.route("**/mesh/place", lambda route: route.fulfill(json={"model": "Org/Small", "place": "peer", "text": ""}))
    expect(page.locator("#mode")).to_have_value("continue")
    page.locator("#model").select_option("Org/Small")
    expect(page.locator("#mode")).to_have_value("chat")
    with page.expect_request("**/answer") as asked:
        send(page, "hello")
    assert (asked.value.post_data_json or {})["model"] == "Org/Small"
    expect(page.locator(".after.bad")).to_be_visible()  # The service does not really have that model.
    page.reload()
    expect(page.locator("#model")).to_have_value("Org/Small")
    expect(page.locator(".theirs .who")).to_have_text("Org/Small")


@pytest.mark.slow
def test_a_node_that_only_dials_out_names_the_machine_that_it_needs(
    url: str, opened: Opened, service: ThreeNodes
) -> None:
    status = service.status()
    needed = status.peers[0].node
    status.peers[1] = replace(status.peers[1], dials_out_only=True, depends_on=[needed])
    service.status = lambda: status  # type: ignore[method-assign]
    expect(opened(f"{url}#mesh").get_by_text(f"only dials out, and depends on {needed}")).to_have_count(1)


@pytest.mark.slow
def test_a_sleeping_mesh_that_lacks_a_node_is_red_and_names_it(url, opened, service):
    status = service.status()
    status.phase = "asleep"
    status.coverage = None
    status.peers[0] = replace(status.peers[0], layers="0-1", switch_off="service")
    service.status = lambda: status
    page = opened(f"{url}#mesh")
    expect(page.locator("#state.good")).to_have_text("healthy: 3 of 3 nodes up")
    expect(page.locator("#nodes tbody tr").first).to_contain_text(re.compile("4 in layers 0-1.*no service"))
    status.serving = replace(status.serving, ready=False, reason="start laptop")
    expect(page.locator("#state.bad")).to_have_text("not serving: start laptop")


@pytest.mark.slow
def test_the_mesh_view_says_what_each_machine_adds_and_what_the_last_move_saved(url, opened, service):
    status = service.status()
    status.peers[1].adds = "makes decode 2.4× as fast"
    status.placement.last_move = MoveStatus(at_s=0, text="saves 14 ms per token")
    service.status = lambda: status
    page = opened(url)
    page.locator("#state").click()
    expect(page.locator("#machines li").first).to_have_text("Machines b makes decode 2.4× as fast")
    expect(page.locator("#placement")).to_contain_text(re.compile("Last move .* ago: saves 14 ms per token"))


@pytest.mark.slow
def test_a_narrow_phone_shows_the_models_name_and_whole_labels(url, opened, service):
    service.model_name = "HuggingFaceTB/SmolLM2-135M-Instruct"
    page = opened(url, viewport={"width": 360, "height": 740})
    page.select_option("#mode", "chat")
    expect(page.locator("#model option")).to_have_text(["SmolLM2-135M-Instruct"])
    lacking_pixels = """(menus) => menus.map((menu) => {
      const shown = menu.offsetWidth;
      Object.assign(menu.style, { flex: "none", width: "max-content" });
      return Math.max(0, menu.offsetWidth - shown);
    })"""
    assert page.locator("select").evaluate_all(lacking_pixels) == [0, 0, 0]
