"""Choosing a model on the page, from an empty machine to an answer."""

import os
import re
import tempfile
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import httpx2
import pytest
from msgspec.structs import replace
from playwright.sync_api import expect

from meshmoe.api.admin import choices
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.library import inventory
from meshmoe.library.matching import Copy, Names
from meshmoe.library.recommended import RECOMMENDED
from meshmoe.memory.needs import MemoryOffer
from meshmoe.node.local.directory import ModelDirectory
from meshmoe.status.progress import MeshProgress
from meshmoe.status.schema import SharedModelStatus, SwitchStatus
from tests.browser.support import assert_accessible, card, limit, send
from tests.docs.machine import Machine
from tests.library.hub.hub_support import open_hub

SMALLEST = RECOMMENDED[0]


@pytest.mark.slow
def test_without_permission_the_list_has_estimates_and_commands(url, opened, service):
    status = service.status()
    status.model.name = "<img src=x onerror=alert(1)>"
    for peer in status.peers:
        peer.memory_offer = MemoryOffer(3 << 30)
        peer.read_bytes_per_s = 20 * 10**9
    service.status = lambda: status
    page = opened(f"{url}#models")
    expect(card(page, status.model.name)).to_contain_text("Shared by the mesh · loaded")
    expect(page.locator("#model option")).to_have_text([status.model.name])
    assert page.locator("img").count() == 0
    facts = r"Fits this mesh · context of .*\d tokens · about \d+ tokens/s"
    expect(card(page, SMALLEST.name).locator(".facts")).to_have_text(re.compile(facts))
    expect(card(page, "gemma4:26b")).to_contain_text("Does not fit")
    expect(card(page, "gemma4:26b").locator("code")).to_have_text("meshmoe model use gemma4:26b")
    expect(page.get_by_role("button", name="Download")).to_have_count(0)


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "smallest"), [(1, "Fits this machine"), (3, "Fits this mesh")])
def test_a_capacity_in_percent_neither_adds_memory_nor_takes_it_away(url, opened, service, nodes, smallest):
    status = service.status()
    del status.peers[nodes:]
    for peer in status.peers:
        peer.memory_offer = MemoryOffer(8 << 30, capacity_share=0.6, maps_trunk=True)
    service.status = lambda: status
    page = opened(f"{url}#models")
    expect(card(page, SMALLEST.name)).to_contain_text(smallest)
    expect(card(page, max(RECOMMENDED, key=lambda model: model.download_gb).name)).to_contain_text("Does not fit")


@pytest.fixture
def table(url, opened, service, monkeypatch):
    """The page of a node that may change models, with its ``status`` and its ``stored`` models for a test to set."""

    async def listed(_choices, _request, status):
        return inventory.list_models(status, stored)

    async def shareable(*_):
        return Names(Copy("served", one.name) for one in stored if one.place == "fetched" and one.is_complete)

    stored = []
    status = service.status()
    service.status = lambda: status
    monkeypatch.setattr(choices, "may_change_models", lambda _: True)
    monkeypatch.setattr(choices.ModelChoices, "listed", listed)
    monkeypatch.setattr(inventory, "directory_bytes", lambda *_: 1 << 20)
    monkeypatch.setattr(inventory, "_folders", list)
    monkeypatch.setattr(inventory, "is_unfinished", lambda _: True)
    monkeypatch.setattr(ModelDirectory, "shareable", shareable)
    page = opened(url)
    page.route("**/mesh/models/*", lambda route: route.fulfill(json={"fits": True, "verdict": "fits"}))
    return SimpleNamespace(page=page, status=status, stored=stored)


def files(name, place="fetched", **fields):
    return Copy(place, name, Path(place, name), Path(place, name), **fields)


def shared(name, *, is_current):
    return SharedModelStatus(name=name, digest=name, size_bytes=1, is_current=is_current, is_default=is_current)


def actions(item):
    return item.locator(".actions button")


@pytest.mark.slow
def test_a_download_waits_for_an_earlier_one_and_its_tab_asks_before_closing(table, opened):
    def would_ask():
        return not page.evaluate("dispatchEvent(new Event('beforeunload', { cancelable: true }))")

    page = table.page
    busy = {"error": f"{SMALLEST.hub_name} is being downloaded already: wait for that pull to end"}
    page.route("**/api/pull", lambda route: route.fulfill(status=409, json=busy))
    page.get_by_role("link", name="Models").click()
    card(page, SMALLEST.name).get_by_role("button", name="Download", exact=True).click()
    expect(card(page, SMALLEST.name)).to_contain_text("Waiting for an earlier download")
    page.get_by_role("link", name="New chat").click()
    assert would_ask()
    page.get_by_role("link", name="Models").click()
    page.get_by_role("button", name="Pause").click()
    expect(card(page, SMALLEST.name)).to_contain_text("Paused")
    assert not would_ask()
    page.close()
    opened.problems[:] = [problem for problem in opened.problems if "409 (Conflict)" not in problem]


@pytest.mark.slow
def test_a_named_model_is_downloaded_and_the_mesh_is_switched_only_with_consent(table):
    def pull(route):
        pulled.append(route.request.post_data_json)
        table.stored.append(files("org/big:Q4_K_M"))
        route.fulfill(json={"status": "success"})

    def place(route):  # Its memory has been taken since the download began.
        route.fulfill(json={"model": "org/big", "place": "mesh" if pulled else "here", "text": "Big"})

    def switch(route):
        switches.append(route.request.post_data_json)
        route.fulfill(json={"done": True, "model": "org/big"})

    pulled = []
    switches = []
    page = table.page
    page.route("**/mesh/place", place)
    page.route("**/api/pull", pull)
    page.route("**/api/show", lambda route: route.fulfill(json={"template": "", "capabilities": [], "parameters": ""}))
    page.route("**/mesh/model", switch)
    page.get_by_role("link", name="Models").click()
    page.get_by_label("Any other model").fill(" ollama run hf.co/org/big ")
    page.keyboard.press("Enter")
    chat = card(page, "org/big:Q4_K_M").get_by_role("button", name="Chat")
    with page.expect_event("dialog") as question:
        page.once("dialog", lambda dialog: dialog.dismiss())
        chat.click()
    assert question.value.message == "Big. Share it with the mesh?"
    expect(page.locator(".card", has_text="org/big")).to_have_count(1)
    page.once("dialog", lambda dialog: dialog.accept())
    chat.click()
    expect(page.locator("#prompt")).to_be_visible()
    assert pulled == [{"model": "hf.co/org/big"}]
    assert switches == [{"name": "org/big", "may_sleep": True}]


@pytest.mark.slow
def test_a_model_that_no_machine_has_is_shared_and_shown_as_the_meshs_download(table):
    def change(route):
        changes.append((route.request.method, route.request.post_data_json))
        if route.request.method == "DELETE":
            status.switch = replace(status.switch, stage="refused", failure="it was cancelled on a")
        route.fulfill(json={"done": True, "model": "org/big"})

    changes = []
    page = table.page
    status = table.status
    page.route("**/mesh/place", lambda route: route.fulfill(json={"model": "org/big", "place": "mesh", "text": "Big"}))
    page.route("**/mesh/model", change)
    page.get_by_role("link", name="Models").click()
    page.get_by_label("Any other model").fill("org/big")
    with page.expect_event("dialog") as question:
        page.once("dialog", lambda dialog: dialog.dismiss())
        page.keyboard.press("Enter")
    assert question.value.message == "Big. Share it with the mesh? Each machine downloads its part."
    big = card(page, "org/big")
    expect(actions(big)).to_have_text(["Dismiss", "Download", "Share"])
    page.once("dialog", lambda dialog: dialog.accept())
    with page.expect_response("**/mesh/model"):
        big.get_by_role("button", name="Share").click()

    table.stored.append(files("org/big", "peers", is_complete=False))
    amounts = {"done_bytes": 1 << 20, "total_bytes": 4 << 20, "is_download": True}
    status.switch = SwitchStatus(model="org/big", previous="edge-12m", by="b", stage="preparing", **amounts)
    expect(big.locator(".step")).to_have_text("Each machine downloads its part: 1 MiB of 4 MiB")
    expect(big.locator(".place")).to_have_text("The mesh is downloading it")
    expect(actions(big)).to_have_text(["Cancel"])
    big.get_by_role("button", name="Cancel").click()
    expect(actions(big)).to_have_text(["Delete", "Resume"])
    with page.expect_response("**/mesh/model"):
        big.get_by_role("button", name="Resume").click()
    expect(page.locator(".card", has_text="org/big")).to_have_count(1)
    download = ("POST", {"name": "org/big", "may_sleep": True, "download": True})
    assert changes == [download, ("DELETE", {"name": "org/big"}), download]


@pytest.mark.slow
def test_an_address_of_ollamas_library_means_its_model(table):
    table.stored.append(files("ollama.com/tiny:1b"))
    table.page.route("**/api/pull", lambda route: route.fulfill(json={"status": "success"}))
    table.page.get_by_role("link", name="Models").click()
    table.page.get_by_label("Any other model").fill("https://ollama.com/library/tiny:1b")
    with table.page.expect_response("**/api/pull"):
        table.page.keyboard.press("Enter")
    expect(table.page.locator("#models-named .card")).to_have_count(0)


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["key", "node"])
def test_the_cards_go_while_the_page_has_no_status(table, opened, loss):
    refusal = {"error": {"message": "run `meshmoe open`", "code": "owner_only"}}
    page = table.page
    page.get_by_role("link", name="Models").click()
    expect(card(page, "edge-12m")).to_be_visible()
    page.route(
        "**/mesh/status", lambda route: route.abort() if loss == "node" else route.fulfill(status=401, json=refusal)
    )
    expect(card(page, "edge-12m")).to_be_hidden()
    for line in ("#models-note", "#state-text"):
        expect(page.locator(line)).to_contain_text("run “meshmoe")
    page.unroute("**/mesh/status")
    expect(card(page, "edge-12m")).to_be_visible()
    opened.problems[:] = [text for text in opened.problems if "status of 401" not in text]


@pytest.mark.slow
def test_the_page_explains_parts_shared_weights_faults_and_joining(table):
    page = table.page
    status = table.status
    status.shared_models = [shared("edge-12m", is_current=True), shared("night", is_current=False)]
    status.shared_models[1].stored_shares = {"a": 0.6, "b": 0.4}
    status.local_models.append(replace(status.local_models[0], name="mine", node="a", memory_bytes=0, context_tokens=9))
    status.faults = {"unreachable": 11}
    status.peers[0].address = "127.0.0.1:7337"
    page.get_by_role("link", name="Mesh", exact=True).click()
    expect(page.locator("#mesh-models")).to_contain_text("waiting for its turn · stored: 60 % on a, 40 % on b")
    expect(page.locator("#machines")).to_contain_text("unreachable 11 (messages not sent because")
    expect(page.locator("#join")).to_contain_text("meshmoe token new")
    page.get_by_role("link", name="Models").click()
    expect(card(page, "mine").locator(".place")).to_contain_text("its weights are loaded on a")
    stop = card(page, "edge-12m").get_by_role("button", name="Stop sharing")
    expect(stop).to_be_visible()
    status.switch = SwitchStatus(model="edge-12m", previous="night", by="b", stage="loading")
    expect(stop).to_have_count(0)


@pytest.mark.slow
def test_an_embedding_model_is_listed_and_can_be_deleted(table):
    def delete(route):
        assert route.request.post_data_json == {"model": "Org/Vectors"}
        table.stored.clear()
        table.status.local_models.clear()
        route.fulfill(body="")

    page = table.page
    table.stored.append(files("Org/Vectors"))
    page.route("**/api/delete", delete)
    page.on("dialog", lambda dialog: dialog.accept())
    page.get_by_role("link", name="Models").click()
    expect(card(page, "Org/Vectors")).to_contain_text("For embeddings")
    card(page, "Org/Vectors").get_by_role("button", name="Delete").click()
    expect(card(page, "Org/Vectors")).to_have_count(0)


@pytest.mark.slow
def test_each_model_has_one_card_with_its_state_and_its_actions(table):
    def generate(route):
        body = route.request.post_data_json
        loaded.memory_bytes = 0 if body.get("keep_alive") == 0 else 700 << 20
        route.fulfill(json={"done": True})

    page = table.page
    status = table.status
    loaded = replace(status.local_models[0], name="org/here", node="a", kind="generate", memory_bytes=700 << 20)
    status.local_models += [loaded, replace(loaded, name="org/there", node="b", memory_bytes=0)]
    status.local_models.append(replace(loaded, name="org/night", memory_bytes=0))
    status.phase = "asleep"
    status.shared_models = [shared("edge-12m", is_current=True), shared("night", is_current=False)]
    status.shared_models[1].aliases = ["org/night"]
    status.shared_models.append(shared("large", is_current=False))
    status.peers[2] = replace(status.peers[2], state="dead", last_seen_s=1, turn_needs={"large": "memory"})
    table.stored += [files("org/here"), files("org/here", "peers"), files("org/half", is_complete=False)]
    table.stored += [files("earlier", "peers"), files("org/night")]
    page.route("**/api/generate", generate)
    page.get_by_role("link", name="Models").click()
    expected = {
        "edge-12m": ("Shared by the mesh · asleep until a request needs it", ["Stop sharing", "Load", "Chat"]),
        "night": ("Shared by the mesh · waiting for its turn", ["Stop sharing", "Load", "Chat"]),
        "large": ("Shared by the mesh · unavailable without c", ["Stop sharing"]),
        "org/here": ("On this machine · loaded on a, with 700 MiB of memory", ["Delete", "Share", "Unload", "Chat"]),
        "org/there": ("On b", ["Load", "Chat"]),
        "Org/Vectors": ("On c", ["Load"]),
        "org/half": ("Partly downloaded", ["Delete", "Resume"]),
        "earlier": ("Parts from when the mesh shared it", ["Delete"]),
    }
    expect(page.locator("#models-here .card")).to_have_count(len(expected))
    for name, (place, labels) in expected.items():
        expect(card(page, name).locator(".place")).to_have_text(place)
        expect(actions(card(page, name))).to_have_text(labels)
    expect(card(page, "org/here")).to_contain_text("2 MiB on this disk")
    expect(page.locator("#model option")).to_have_text(["edge-12m", "large", "night", "org/here", "org/there"])
    for label, place in (("Unload", "On this machine"), ("Load", expected["org/here"][0])):
        card(page, "org/here").get_by_role("button", name=label, exact=True).click()
        expect(card(page, "org/here").locator(".place")).to_have_text(place)
    page.set_viewport_size({"width": 360, "height": 740})
    assert_accessible(page)


@pytest.mark.slow
def test_every_tab_shows_the_progress_of_a_switch_and_nothing_that_is_untrue_meanwhile(table):
    page = table.page
    status = table.status
    table.stored.append(files("org/big"))
    amounts = {"done_bytes": 1 << 20, "total_bytes": 4 << 20, "waiting_for": ["b"]}
    amounts["progress"] = MeshProgress(done_bytes=1 << 20, left_bytes=3 << 20)
    status.switch = SwitchStatus(model="big", previous="edge-12m", by="b", stage="preparing", **amounts)
    page.get_by_role("link", name="Models").click()
    expect(card(page, "org/big").locator(".step")).to_have_text("Copying to the other nodes: 1 MiB of 4 MiB")
    page.get_by_role("link", name="Mesh", exact=True).click()
    expect(page.locator("#switch")).to_have_text(
        "Switching to big: copying it to the other nodes (1.00 MiB of 4.00 MiB)"
    )
    assert_accessible(page)
    status.switch = replace(status.switch, stage="draining", total_bytes=0, progress=None)
    status.serving = replace(status.serving, ready=False, reason="the mesh is switching")
    expect(page.locator("#switch")).to_contain_text("waiting for requests to finish on b")
    expect(page.locator("#mesh-models .place").first).to_have_text("Shared by the mesh · loaded")
    for line in ("#model-line", "#legend", "#placement"):
        expect(page.locator(line)).to_be_hidden()
    status.switch = replace(status.switch, stage="held")
    expect(page.locator("#switch")).to_be_hidden()
    expect(page.locator("#legend")).to_be_visible()
    page.get_by_role("link", name="Models").click()
    expect(card(page, "org/big").locator(".step")).to_be_empty()


@pytest.mark.slow
def test_sharing_begins_and_ends_only_after_a_question(table):
    def change(route):
        changes.append((route.request.method, route.request.post_data_json["name"]))
        route.fulfill(json={"done": True})

    page = table.page
    changes = []
    table.stored.append(files("org/big"))
    page.route("**/mesh/model", change)
    page.get_by_role("link", name="Models").click()
    for name, label in (("org/big", "Share"), ("edge-12m", "Stop sharing")):
        page.once("dialog", lambda dialog: dialog.dismiss())
        card(page, name).get_by_role("button", name=label).click()
        page.once("dialog", lambda dialog: dialog.accept())
        with page.expect_response("**/mesh/model"):
            card(page, name).get_by_role("button", name=label).click()
    assert changes == [("POST", "org/big"), ("DELETE", "edge-12m")]


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["an absent node", "another model", "something that the node does not report"])
def test_an_error_goes_when_its_cause_does(table, opened, cause):
    page = table.page
    status = table.status
    status.peers[2].state = "dead"
    status.local_models.append(replace(status.local_models[0], name="org/other", memory_bytes=1 << 30))
    page.route(
        "**/api/generate", lambda route: route.fulfill(status=503, json={"error": "start c with `meshmoe start`"})
    )
    page.get_by_role("link", name="Models").click()
    card(page, "Org/Vectors").get_by_role("button", name="Load").click()
    problem = card(page, "Org/Vectors").locator("[role=alert]")
    expect(problem).to_have_text("start c with “meshmoe start”.")
    for _ in range(2):
        page.wait_for_event("response", lambda response: response.url.endswith("/mesh/status"))
    expect(problem).not_to_be_empty()
    if cause == "an absent node":
        status.peers[2].state = "alive"
    elif cause == "another model":
        status.local_models[1].memory_bytes = 0
    else:
        page.get_by_role("link", name="New chat").click()
        expect(page.locator("#prompt")).to_be_visible()
        page.get_by_role("link", name="Models").click()
    expect(problem).to_be_empty()
    assert "503" in opened.problems.pop()


@pytest.mark.slow
def test_a_download_says_that_it_is_retrying(table):
    page = table.page
    page.evaluate(
        """() => {
          const usual = fetch;
          const body = new ReadableStream({ start: (stream) => { window.pull = stream; } });
          const headers = { "content-type": "application/x-ndjson" };
          const response = new Response(body.pipeThrough(new TextEncoderStream()), { headers });
          window.fetch = async (path, options) => (path === "api/pull" ? response : usual(path, options));
        }"""
    )
    page.clock.install()
    page.get_by_role("link", name="Models").click()
    card(page, SMALLEST.name).get_by_role("button", name="Download", exact=True).click()
    step = card(page, SMALLEST.name).locator(".step")
    for line, words in (({"status": "retrying"}, "Retrying"), ({"total": 2, "completed": 1}, "Downloading")):
        page.evaluate("line => pull.enqueue(JSON.stringify(line) + '\\n')", line)
        expect(step).to_contain_text(words)
    page.clock.fast_forward(11_000)
    expect(step).to_contain_text("Retrying")


@pytest.mark.slow
@pytest.mark.mesh
def test_from_an_empty_machine_to_an_answer_that_outlasts_its_tab(opened):
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))  # short, because it gets a socket
        repository = make_tiny_checkpoint("qwen3_moe", root / "repository")
        (repository / "chat_template.jinja").write_text("{% for one in messages %}{{ one.content }}\n{% endfor %}")
        hub = stack.enter_context(open_hub(repository, SMALLEST.hub_name))
        environment = {**os.environ, "HF_HOME": str(root / "hf"), "HF_ENDPOINT": hub.url}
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
        expect(page.get_by_label("Any other model")).to_have_value("org/misspelled")
        card(page, "org/misspelled").get_by_role("button", name="Dismiss").click()
        expect(card(page, "org/misspelled")).to_have_count(0)
        hub.stall_after_bytes = 100_000
        smallest.get_by_role("button", name="Download and use").click()
        expect(smallest.locator(".step")).to_contain_text("Downloading")
        assert hub.stalled.wait(300)
        smallest.get_by_role("button", name="Pause").click()
        expect(smallest.locator(".step")).to_contain_text("Paused")
        page.reload()  # half a download does not pass for a model
        expect(smallest).to_contain_text("Partly downloaded")
        smallest.get_by_role("button", name="Resume").click()
        # The node takes a moment to end the paused download, so the hub stalls until here to keep it incomplete.
        hub.stall_after_bytes = None
        hub.released.set()
        smallest.get_by_role("button", name="Chat").click()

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
        expect(card(page, SMALLEST.name)).to_contain_text(re.compile("on this disk.*On this machine · loaded on"))
        card(page, SMALLEST.name).get_by_role("button", name="Unload").click()
        expect(card(page, SMALLEST.name).get_by_role("button", name="Load", exact=True)).to_be_visible()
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
            expect(other.locator("#state-text")).to_contain_text("run “meshmoe open”")
            expect(other.locator("#key-form")).to_be_hidden()
            other.close()
        opened.problems[:] = [text for text in opened.problems if not re.search("status of 40[13]", text)]
        for path in ("api/pull", "mesh/model"):
            assert httpx2.post(url + path, json={"name": SMALLEST.hub_name}).status_code == 401

        # The permission covers listed models, but neither paths nor the mesh's membership.
        key = {"authorization": "Bearer " + page.evaluate("localStorage.getItem('meshmoe-session')")}
        for path, body in (("mesh/model", {"path": str(repository)}), ("mesh/tokens", {})):
            assert httpx2.post(url + path, json=body, headers=key).json()["error"]["code"] == "socket_only"
        assert httpx2.post(f"{url}mesh/model", json={"name": str(repository)}, headers=key).status_code == 404
