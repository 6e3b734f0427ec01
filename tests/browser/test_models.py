"""Choosing a model on the page, from an empty machine to an answer."""

import os
import re
import tempfile
from contextlib import ExitStack
from pathlib import Path

import httpx2
import pytest
from playwright.sync_api import expect

from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.library.recommended import RECOMMENDED
from meshmoe.mesh.memory.needs import MemoryOffer
from tests.browser.support import limit, send
from tests.docs.machine import Machine
from tests.library.hub.hub_support import open_hub

SMALLEST = RECOMMENDED[0]


def card(page, name):
    return page.locator(".card", has=page.get_by_role("heading", name=name, exact=True))


@pytest.mark.slow
def test_without_permission_the_list_has_estimates_and_commands(url, opened, service):
    status = service.status()
    status.model.name = "<img src=x onerror=alert(1)>"
    for peer in status.peers:
        peer.memory_offer = MemoryOffer(3 << 30)
        peer.read_bytes_per_s = 20 * 10**9
    service.status = lambda: status
    page = opened(f"{url}#models")
    expect(card(page, status.model.name)).to_contain_text("In use")
    expect(page.locator("#model option")).to_have_text([status.model.name])
    assert page.locator("img").count() == 0
    facts = r"Fits this mesh · context of .*\d tokens · about \d+ tokens/s"
    expect(card(page, SMALLEST.name).locator(".facts")).to_have_text(re.compile(facts))
    expect(card(page, "gemma4:26b")).to_contain_text("Does not fit")
    expect(card(page, "gemma4:26b").locator("code")).to_have_text("meshmoe model use gemma4:26b")
    expect(page.get_by_role("button", name="Download")).to_have_count(0)


@pytest.mark.slow
def test_a_download_waits_for_an_earlier_one_and_its_tab_asks_before_closing(url, opened):
    def would_ask():
        return not page.evaluate("dispatchEvent(new Event('beforeunload', { cancelable: true }))")

    page = opened(url)
    listed = httpx2.get(f"{url}mesh/models").json() | {"may_change": True}
    page.route("**/mesh/models", lambda route: route.fulfill(json=listed))
    busy = {"error": f"{SMALLEST.hub_name} is being downloaded already: wait for that pull to end"}
    page.route("**/api/pull", lambda route: route.fulfill(json=busy))
    page.get_by_role("link", name="Models").click()
    card(page, SMALLEST.name).get_by_role("button", name="Download", exact=True).click()
    expect(card(page, SMALLEST.name)).to_contain_text("Waiting for an earlier download")
    page.get_by_role("link", name="New chat").click()
    assert would_ask()
    page.get_by_role("link", name="Models").click()
    page.get_by_role("button", name="Pause").click()
    expect(card(page, SMALLEST.name)).to_contain_text("Paused")
    assert not would_ask()


@pytest.mark.slow
def test_a_named_model_is_downloaded_and_the_mesh_is_switched_only_with_consent(url, opened):
    def pull(route):
        pulled.append(route.request.post_data_json)
        listed["models"].append({"name": "org/big", "state": "downloaded", "size_bytes": 1, "command": ""})
        route.fulfill(json={"status": "success"})

    def switch(route):
        switches.append(route.request.post_data_json)
        route.fulfill(json={"done": True})

    pulled = []
    switches = []
    listed = httpx2.get(f"{url}mesh/models").json() | {"may_change": True}
    page = opened(url)
    page.route("**/mesh/models", lambda route: route.fulfill(json=listed))
    page.route("**/mesh/models/*", lambda route: route.fulfill(json={"fits": True, "verdict": "fits"}))
    page.route("**/mesh/place", lambda route: route.fulfill(json={"model": "org/big", "place": "mesh", "text": "Big"}))
    page.route("**/api/pull", pull)
    page.route("**/mesh/model", switch)
    page.get_by_role("link", name="Models").click()
    page.get_by_label("Any other model").fill(" ollama run hf.co/org/big ")
    page.keyboard.press("Enter")
    chat = card(page, "org/big").get_by_role("button", name="Chat")
    with page.expect_event("dialog") as question:
        page.once("dialog", lambda dialog: dialog.dismiss())
        chat.click()
    assert question.value.message == "Big. Switch the mesh to it?"
    expect(page.locator("#models-named .card")).to_have_count(0)
    page.once("dialog", lambda dialog: dialog.accept())
    chat.click()
    expect(page.locator("#prompt")).to_be_visible()
    assert pulled == [{"model": "hf.co/org/big"}]
    assert switches == [{"name": "org/big", "may_sleep": True}]


@pytest.mark.slow
def test_an_embedding_model_is_listed_and_can_be_deleted(url, opened):
    def delete(route):
        listed["others"] = [one for one in listed["others"] if one["name"] != route.request.post_data_json["model"]]
        route.fulfill(body="")

    vectors = {"name": "org/vectors", "kind": "embed", "size_bytes": 1, "short_name": "", "can_be_deleted": True}
    listed = httpx2.get(f"{url}mesh/models").json() | {"may_change": True, "others": [vectors]}
    page = opened(url)
    page.route("**/mesh/models", lambda route: route.fulfill(json=listed))
    page.route("**/api/delete", delete)
    page.on("dialog", lambda dialog: dialog.accept())
    page.get_by_role("link", name="Models").click()
    expect(card(page, "org/vectors")).to_contain_text("For embeddings")
    card(page, "org/vectors").get_by_role("button").click()
    expect(card(page, "org/vectors")).to_have_count(0)


@pytest.mark.slow
@pytest.mark.mesh
def test_from_an_empty_machine_to_an_answer_that_outlasts_its_tab(opened):
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))  # short, because it gets a socket
        repository = make_tiny_checkpoint("qwen3_moe", root / "repository")
        (repository / "chat_template.jinja").write_text("{% for one in messages %}{{ one.content }}\n{% endfor %}")
        hub = stack.enter_context(open_hub(repository, SMALLEST.hub_name))
        environment = {**os.environ, "HF_HOME": str(root / "hf"), "HF_ENDPOINT": hub.url, "HF_HUB_DISABLE_XET": "1"}
        machine = Machine("laptop", root / "laptop", environment)
        stack.callback(machine.cut_power)
        machine.type("meshmoe join --no-model")
        link = machine.type("meshmoe open --print").strip()
        url = link.partition("#")[0]
        page = opened(link)
        page.get_by_role("link", name="Get a model").click()
        smallest = card(page, SMALLEST.name)
        expect(smallest).to_contain_text("Fits this mesh")

        page.get_by_label("Any other model").fill("org/misspelled")
        page.keyboard.press("Enter")
        expect(card(page, "org/misspelled").get_by_role("alert")).to_contain_text("org/misspelled")
        card(page, "org/misspelled").get_by_role("button", name="Dismiss").click()
        expect(card(page, "org/misspelled")).to_have_count(0)
        hub.stall_after_bytes = 100_000
        smallest.get_by_role("button", name="Download and use").click()
        expect(smallest.locator(".step")).to_contain_text("Downloading")
        assert hub.stalled.wait(300)
        smallest.get_by_role("button", name="Pause").click()
        expect(smallest.locator(".step")).to_contain_text("Paused")
        page.reload()  # half a download does not pass for a model
        smallest.get_by_role("button", name="Download and use").click()
        # The node takes a moment to end the paused download, so the hub stalls until here to keep it incomplete.
        hub.stall_after_bytes = None
        hub.released.set()

        expect(page.locator("#prompt")).to_be_visible()
        expect(page.locator("#model")).to_have_value(SMALLEST.hub_name)
        expect(page.locator("#mode")).to_have_value("chat")
        limit(page, 8)
        send(page, "Hello")
        expect(page.locator(".after")).to_contain_text("tokens/s")
        expect(page.locator("#send")).to_be_visible()
        answer = page.locator(".answer").text_content()
        page.close()

        page = opened(url, beside=page)
        page.get_by_role("link", name="Hello").click()
        expect(page.locator(".after")).to_contain_text("tokens/s")
        assert page.locator(".answer").text_content() == answer
        page.get_by_role("link", name="Models").click()
        page.on("dialog", lambda dialog: dialog.accept())
        card(page, SMALLEST.name).get_by_role("button", name="Delete").click()
        expect(card(page, SMALLEST.name)).to_contain_text("to download")
        assert SMALLEST.name not in machine.type("meshmoe list")
        expect(page.locator("#model option")).to_have_text(["no model"])
        page.get_by_role("link", name="Mesh", exact=True).click()
        expect(page.locator("#model-line")).to_contain_text("no model is shared")

        assert "secret" not in page.url
        for address in (url, link):  # other browsers, without the secret and with the used one
            other = opened(address)
            expect(other.locator("#state-text")).to_contain_text("run `meshmoe open`")
            expect(other.locator("#key-form")).to_be_hidden()
            other.close()
        opened.problems[:] = [text for text in opened.problems if not re.search("status of 40[13]", text)]
        for path in ("api/pull", "mesh/model"):
            assert httpx2.post(url + path, json={"name": SMALLEST.hub_name}).status_code == 401

        # The permission covers listed models, but neither paths nor the mesh's membership.
        key = {"authorization": "Bearer " + page.evaluate("localStorage.getItem('meshmoe-owner')")}
        for path, body in (("mesh/model", {"path": str(repository)}), ("mesh/tokens", {})):
            assert httpx2.post(url + path, json=body, headers=key).json()["error"]["code"] == "socket_only"
        assert httpx2.post(f"{url}mesh/model", json={"name": str(repository)}, headers=key).status_code == 404
