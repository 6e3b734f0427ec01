"""Chats are on the node. The browser hands over those that it has, and keeps nothing of use to another user."""

import hashlib
import json
import re
from contextlib import asynccontextmanager, contextmanager

import httpx2
import pytest
from playwright.sync_api import expect

from meshmoe.api.http.owner import OwnerAccess
from tests.api.chatting import ChattingService
from tests.api.serving import Served
from tests.browser.support import answered, attach, data_url, new_chat, png, released_chat, save_in_browser, url_of
from tests.node.support import open_test_mesh

pytestmark = pytest.mark.slow

API_KEY = "0123456789abcdef0123"

READABLE = """async () => {
  const found = [...Object.values(localStorage), ...Object.values(sessionStorage), document.cookie];
  const result = (request) => new Promise((resolve) => { request.onsuccess = () => resolve(request.result); });
  for (const { name } of await indexedDB.databases()) {
    const database = await result(indexedDB.open(name));
    for (const store of database.objectStoreNames) {
      for (const value of await result(database.transaction(store).objectStore(store).getAll())) {
        found.push(value instanceof CryptoKey && !value.extractable ? "" : JSON.stringify(value));
      }
    }
  }
  return found.filter(Boolean);
}"""
"""All that a script at the page's address can take out of the browser."""


@contextmanager
def node(state, address=("127.0.0.1", 0), api_key=API_KEY):
    with Served(
        ChattingService("Yes."), state / "m.sock", address, api_key=api_key, owner=OwnerAccess(state)
    ) as served:
        yield served


def link_of(served):
    with served.client() as client:
        return "{url}/#secret={secret}".format(**client.post("/mesh/page").json())


def sign_in(page, key=API_KEY):
    page.locator("#key").fill(key)
    page.locator("#key").press("Enter")


@pytest.fixture(autouse=True)
def _refusals_are_expected(opened):
    yield
    opened.problems[:] = [text for text in opened.problems if "status of 401" not in text]


def test_chats_outlast_the_browser_and_the_address_and_appear_on_a_phone(opened, tmp_path):
    with node(tmp_path) as served:
        page = opened(link_of(served))
        answered(page, "What is a mesh?")
        page.context.close()
    with node(tmp_path) as served:
        phone = opened(url_of(served))
        sign_in(phone)
        phone.get_by_role("link", name="What is a mesh?").click()
        expect(phone.locator(".answer")).to_have_text("Yes.")
    opened.hosts.clear()


@pytest.mark.parametrize("who", ["owner", "key", "guest"])
def test_what_the_browser_holds_is_of_no_use_once_the_node_has_stopped(opened, tmp_path, who):
    api_key = None if who == "guest" else API_KEY
    with node(tmp_path, api_key=api_key) as served:
        page = opened(link_of(served) if who == "owner" else url_of(served))
        if who == "key":
            sign_in(page)
        page.locator("#settings summary").click()
        page.locator("#system").fill("confidential rules")
        answered(page, "confidential question")
        page.locator("#prompt").fill("confidential draft")
    taken = page.evaluate(READABLE)
    assert len(taken) == 1
    assert not re.search(f"confidential|{API_KEY}", taken[0])
    with node(tmp_path, served.addresses.http, api_key) as served:
        stolen = {"authorization": f"Bearer {taken[0]}"}
        assert httpx2.get(f"{url_of(served)}mesh/chats", headers=stolen).status_code == 401
        bookmark = opened(url_of(served), beside=page)
        if who == "key":
            sign_in(bookmark)
        expect(bookmark.locator("#chats a")).to_have_text(["confidential question"])


def test_a_guest_decides_whether_its_chats_pass_to_the_nodes_shared_key(opened, tmp_path):
    with node(tmp_path, api_key=None) as served:
        page = opened(url_of(served))
        answered(page, "Early")
    with node(tmp_path, served.addresses.http):
        page.once("dialog", lambda question: question.dismiss())
        sign_in(page)
        expect(page.get_by_role("button", name="Sign out")).to_be_visible()
        expect(page.locator("#chats a")).to_have_count(0)
    with node(tmp_path, served.addresses.http):
        page.once("dialog", lambda question: question.accept())
        sign_in(page)
        expect(page.locator("#key-form")).to_be_hidden()
        page.reload()
        expect(page.locator("#chats a")).to_have_text(["Early"])


def test_a_wrong_key_gets_the_form_again_and_a_right_one_serves_all_tabs(opened, tmp_path):
    with node(tmp_path) as served:
        page = opened(url_of(served))
        for wrong in ("wrong", "ключ"):
            page.reload()
            sign_in(page, wrong)
            expect(page.locator("#key-problem")).to_have_text("That is not a valid key for this node.")
            expect(page.locator("#state")).to_have_text("the node needs an API key")
            expect(page.locator("#key")).to_be_focused()
        sign_in(page, f" {API_KEY} ")
        expect(page.locator("#key-form")).to_be_hidden()
        expect(opened(url_of(served), beside=page).locator("#state")).to_contain_text(" up")


def test_the_chats_and_the_key_of_the_earlier_release_are_taken_over_whole(opened, tmp_path):
    image = data_url(png("red"))
    exchanges = [
        {
            "text": "Why?",
            "images": [image],
            "files": [{"name": "a.txt", "text": "A"}],
            "answer": "So.",
            "reasoning": "Hm.",
        },
        {"text": "Once", "mode": "continue", "model": "Org/Old", "answer": " upon", "note": "stopped", "cut": True},
        {"text": "And?", "answer": "", "note": "start laptop", "failed": True},
    ]
    newer = released_chat(
        exchanges, title="Renamed", settings={"system": "Be brief.", "temperature": "0.5", "seed": ""}
    )
    older = released_chat([{"text": "Half \ud83d", "answer": "Hello."}], id="b", updated=1)
    (tmp_path / "page-keys").write_text(hashlib.sha256(b"released").hexdigest() + "\n")
    with node(tmp_path) as served:
        page = opened(f"{url_of(served)}health")
        save_in_browser(page, older, newer)
        page.evaluate("localStorage.setItem('meshmoe-owner', 'released')")
        page.evaluate("kept => localStorage.setItem('meshmoe-settings', kept)", json.dumps({"system": "Be kind."}))
        page.evaluate("kept => sessionStorage.setItem('meshmoe-chat', kept)", json.dumps([exchanges[1]]))
        page.goto(f"{url_of(served)}#chat/a")
        expect(page.locator("#import-offer")).to_contain_text("everybody who has its API key would see them")
        with served.client() as client:
            assert client.get("/mesh/chats").json()["chats"] == []
        page.get_by_role("button", name="Move them there").click()
        expect(page.locator("#chats a")).to_have_text(["Once", "Renamed", "Old"])
        expect(page.locator(".answer")).to_have_text(["So.", "upon", ""])
        expect(page.locator(".after")).to_have_text(["", "stopped", "start laptop"])
        expect(page.locator(".thought").first).to_have_text("Hm.")
        expect(page.locator(".mine img")).to_have_attribute("src", image)
        expect(page.locator("#shown")).to_be_empty()
        expect(page.locator("[name=temperature]")).to_have_value("0.5")
        with served.client() as client:
            system, first, *_ = client.get("/mesh/chats/a/export?format=json").json()
        assert (system["content"], first["content"][1]["text"]) == ("Be brief.", "File: a.txt\n```\nA\n```\n\nWhy?")
        page.get_by_role("link", name="New chat").click()
        expect(page.locator("#system")).to_have_value("Be kind.")
        while len(page.evaluate(READABLE)) > 1:  # only the session stays
            page.wait_for_timeout(10)
        page.reload()
        expect(page.locator("#chats a")).to_have_count(3)
    opened.problems[:] = [text for text in opened.problems if "status of 404" not in text]  # the icon of /health


OPENING = """() => new Promise((resolve) => {
  const check = () => {
    const isShown = document.querySelector(".answer") && document.querySelectorAll("#chats a").length === 1000;
    if (isShown) resolve([performance.now(), document.querySelectorAll(".turn").length]);
    else requestAnimationFrame(check);
  };
  check();
})"""


def test_among_a_thousand_chats_one_of_a_thousand_turns_opens_from_its_end(opened, tmp_path):
    """With ``-s``, this prints the time from the navigation until the list and the last turns are shown."""
    answer = "Text with $x^2$ and **bold** words.\n\n```python\ndef f(): return 1\n```\n\n- one\n- two"
    with node(tmp_path) as served, served.client() as client:
        for number in range(1000):
            turns = [{"text": f"Question {turn}", "answer": answer} for turn in range(1 if number else 1000)]
            chat = {"title": f"Chat {number}", "used_s": number, "settings": {}, "turns": turns}
            client.put(f"/mesh/chats/c{number}", json=chat).raise_for_status()
        first = opened(link_of(served))
        expect(first.locator("#chats a")).to_have_count(1000)
        first.close()
        page = opened(f"{url_of(served)}#chat/c0", beside=first)
        opened_ms, turns_shown = page.evaluate(OPENING)
        print(f"opened in {opened_ms:.0f} ms, with {turns_shown} turns")  # noqa: T201
        expect(page.locator(".said").last).to_have_text("Question 999")
        expect(page.locator(".formula")).to_have_count(1000)
        expect(page.locator(".answer").last).to_be_in_viewport()


@contextmanager
def office(state):
    """Yield a real node that asks for a key, a client on its socket, and the keys of Anna and Ben."""

    @asynccontextmanager
    async def opened():
        async with open_test_mesh(state) as mesh:
            yield await mesh.add("a", None, 1.0, no_model=True)

    served = Served(None, state / "m.sock", ("127.0.0.1", 0), opened, api_key=API_KEY, owner=OwnerAccess(state))
    with served, served.client() as admin:
        yield served, admin, *(admin.post("/mesh/keys", json={"name": name}).json()["key"] for name in ("anna", "ben"))


def titles_of(served, key):
    listed = httpx2.get(f"{url_of(served)}mesh/chats", headers={"authorization": f"Bearer {key}"})
    return [chat["title"] for chat in listed.json()["chats"]] if listed.is_success else listed.status_code


TYPING = """(field, text) => {
  field.value = text;
  field.dispatchEvent(new Event("input"));
}"""


def test_a_persons_chats_leave_the_screen_with_their_key(opened, tmp_path):
    with office(tmp_path) as (served, admin, anna, _):
        page = opened(url_of(served))
        sign_in(page, anna)
        expect(page.get_by_role("button", name="Sign out")).to_be_visible()
        page.locator("#prompt").fill("Anna's secret")
        expect(page.locator("#chats a")).to_have_count(1)
        replaced = admin.put("/mesh/keys/anna").json()["key"]
        expect(page.locator("#chats a")).to_have_count(0)
        expect(page.locator("#prompt")).to_be_hidden()
        expect(page.locator("#messages")).to_be_hidden()
        sign_in(page, replaced)
        expect(page.locator("#chats a")).to_have_count(1)
        expect(page.locator("#prompt")).to_be_visible()
        expect(page.locator("#prompt")).to_have_value("Anna's secret")


def test_a_draft_does_not_pass_to_the_next_person(opened, tmp_path):
    with office(tmp_path) as (served, admin, anna, ben):
        page = opened(url_of(served))
        sign_in(page, anna)
        expect(page.get_by_role("button", name="Sign out")).to_be_visible()
        other = opened(url_of(served), beside=page)
        expect(other.get_by_role("button", name="Sign out")).to_be_visible()
        admin.delete("/mesh/keys/anna").raise_for_status()
        for tab in (page, other):
            tab.locator("#prompt").evaluate(TYPING, "Anna's secret")  # the form may have left the screen already
            expect(tab.locator("#notice")).to_contain_text("not saved yet")
        sign_in(page, ben)
        for tab in (page, other):
            expect(tab.locator("#prompt")).to_have_value("")
            expect(tab.get_by_role("button", name="Sign out")).to_be_visible()
        assert titles_of(served, ben) == []
    opened.problems[:] = [text for text in opened.problems if "status of 409" not in text]


ARRIVING_LATE = """(session) => {
  const open = indexedDB.open;
  indexedDB.open = (...words) => {
    indexedDB.open = open;
    localStorage.setItem("meshmoe-session", session);
    return indexedDB.open(...words);
  };
}"""
"""Store a session while the page next looks for its key. Another tab's write may arrive after that tab's lock."""


@pytest.mark.parametrize("is_loading", [False, True])
def test_a_tab_keeps_the_session_that_another_has_just_stored(opened, tmp_path, is_loading):
    with node(tmp_path) as served:
        first = opened(url_of(served))
        sign_in(first)
        expect(first.get_by_role("button", name="Sign out")).to_be_visible()
        (session,) = first.evaluate(READABLE)
        page = opened(url_of(served))
        expect(page.locator("#key-form")).to_be_visible()
        if is_loading:
            page.add_init_script(f"({ARRIVING_LATE})({json.dumps(session)})")
            page.reload()
        else:
            page.evaluate(ARRIVING_LATE, session)
        expect(page.get_by_role("button", name="Sign out")).to_be_visible()


@pytest.mark.parametrize("who", ["owner", "key"])
def test_signing_out_clears_the_drafts_and_ends_the_access_of_this_browser_only(opened, tmp_path, who):
    with node(tmp_path) as served:
        phone = opened(url_of(served))
        sign_in(phone)
        page = opened(link_of(served) if who == "owner" else url_of(served))
        if who == "key":
            sign_in(page)
        answered(page, "Kept")
        other = opened(page.url, beside=page)
        expect(other.locator(".said")).to_have_text("Kept")
        new_chat(page)
        attach(page, "a.txt", b"secret")
        page.locator("#prompt").fill("secret")
        expect(phone.locator("#chats a")).to_have_text(["Draft: secret", "Kept"])
        expect(page.locator("#shown")).to_have_text("a.txt ×")
        (session,) = page.evaluate(READABLE)
        page.get_by_role("button", name="Sign out").click()
        for tab in (page, other):
            expect(tab.locator("#key-form")).to_be_visible()
            expect(tab.locator("#chats a, .message")).to_have_count(0)
            expect(tab.locator("#prompt")).to_have_value("")
        assert (page.evaluate(READABLE), titles_of(served, session)) == ([], 401)
        expect(phone.locator("#chats a")).to_have_text(["Kept"])
        page.context.close()  # it would go on asking without a key


def test_a_link_that_has_been_used_says_so(opened, tmp_path):
    with node(tmp_path) as served:
        link = link_of(served)
        expect(opened(link).locator("#state")).to_contain_text(" up")
        late = opened(link)
        expect(late.locator("#state")).to_have_text(
            "this link has been used or has expired: run “meshmoe open” for a new one"
        )
        late.close()
    opened.problems[:] = [text for text in opened.problems if "status of 403" not in text]
