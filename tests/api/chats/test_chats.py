"""The node keeps each key's chats, answers them by itself, and loses nothing."""

import sqlite3
import stat
from contextlib import contextmanager
from html.parser import HTMLParser

import httpx2
import pytest
from markdown_it import MarkdownIt

from meshmoe.api.chats import store
from meshmoe.api.chats.moving import move_chats
from meshmoe.api.chats.records import Turn
from meshmoe.api.chats.transcript import markdown_of
from meshmoe.api.http.owner import OwnerAccess
from meshmoe.state.paths import PAGE_KEYS_FILE
from tests.api.chatting import ChattingService
from tests.api.scripted import TEXT, ScriptedService
from tests.api.serving import Served

API_KEY = "0123456789abcdef"
CHAT = "/mesh/chats/a"


@contextmanager
def node(state, service=None, **options):
    """Yield a server that keeps its chats in a state directory, and a client on its socket."""
    service = service or ChattingService("Yes.")
    served = Served(service, state / "m.sock", ("127.0.0.1", 0), owner=OwnerAccess(state), **options)
    with served, served.client() as client:
        yield served, client


def on_port(served, key=None):
    headers = {} if key is None else {"authorization": f"Bearer {key}"}
    return httpx2.Client(base_url=f"http://127.0.0.1:{served.addresses.http[1]}", headers=headers)


def guest(served):
    with on_port(served) as anonymous:
        return on_port(served, anonymous.post("/mesh/session/key", json={"can_sign": False}).json()["key"])


def ask(served, client, **question):
    """Have the chat answered, and return its turns."""
    client.post(f"{CHAT}/answer", json={"action": "send", **question}).raise_for_status()
    served.wait_until(lambda: client.get(CHAT).json()["progress"] is None)
    return client.get(CHAT).json()["turns"]


def titles(client):
    return [chat["title"] for chat in client.get("/mesh/chats").json()["chats"]]


def test_an_answer_that_the_nodes_end_interrupts_is_there_after_a_restart(tmp_path):
    service = ScriptedService()
    service.stays_at = 20
    with node(tmp_path, service) as (served, client):
        client.post(f"{CHAT}/answer", json={"action": "send", "mode": "continue", "text": "Once"})
        served.wait_until(lambda: "the mesh answers" in client.get(CHAT).json()["progress"]["answer"])
        assert client.post(f"{CHAT}/answer", json={"action": "send", "text": "Twice"}).status_code == 409
    assert stat.S_IMODE((tmp_path / "chats.sqlite").stat().st_mode) == 0o600
    successor = tmp_path / "successor"
    successor.mkdir()
    for state in (successor, tmp_path):
        move_chats(tmp_path, state)
        assert list(tmp_path.rglob("chats.sqlite*")) == [state / "chats.sqlite"]
        with node(state) as (_, client):
            (turn,) = client.get(CHAT).json()["turns"]
            assert turn["answer"].startswith("the mesh answers")
            assert TEXT.startswith(turn["answer"])
            assert (turn["is_cut"], turn["note"]) == (True, "Interrupted, because the node has stopped.")


@pytest.mark.parametrize(("typed", "value"), [(".7", 0.7), ("00.50", 0.5), ("1e-1", 0.1), ("1.0", 1), ("-0", 0)])
def test_a_setting_may_be_any_number_that_a_browser_accepts(tmp_path, typed, value):
    with node(tmp_path) as (served, client):
        client.patch(CHAT, json={"settings": {"temperature": typed, "top_k": "1e1", "seed": "09007199254740993"}})
        ask(served, client, text="Hi")
        sampling = served.service.requests[0].sampling
        assert (sampling.temperature, sampling.top_k, sampling.seed) == (value, 10, 9007199254740993)


def test_a_caller_reaches_only_its_own_chats(tmp_path):
    with node(tmp_path) as (served, owner), on_port(served) as anonymous, guest(served) as one, guest(served) as other:
        file = one.post(f"{CHAT}/files", json={"name": "a.txt", "text": "secret"}).json()
        ask(served, one, text="a guest's", files=[file["id"]])
        ask(served, owner, text="the owner's")
        assert [titles(client) for client in (owner, one, other, anonymous)] == [["the owner's"], ["a guest's"], [], []]
        for client in (other, anonymous):
            assert client.get(f"{CHAT}/files/{file['id']}").status_code == 404
            assert client.get(f"{CHAT}/export?format=json").json() == []
        assert anonymous.patch(CHAT, json={"draft": {"text": "mine"}}).status_code == 401
        other.delete(CHAT)
        assert titles(one) == ["a guest's"]
    with node(tmp_path, api_key=API_KEY) as (served, _), on_port(served, API_KEY) as phone:
        assert titles(phone) == ["the owner's"]


def test_the_owner_can_recover_the_chats_of_a_browser_that_has_lost_its_storage(tmp_path):
    with node(tmp_path) as (served, owner), guest(served) as browser:
        ask(served, browser, text="Orphaned")
        owner.post("/mesh/keys/anonymous/chats").raise_for_status()
        assert (titles(owner), titles(browser)) == (["Orphaned"], [])


def test_recovering_one_browsers_chats_leaves_those_of_another(tmp_path):
    with node(tmp_path) as (served, owner), guest(served) as mine, guest(served) as other:
        ask(served, other, text="Not mine")
        ask(served, mine, text="Orphaned")
        assert "2 browsers" in owner.post("/mesh/keys/anonymous/chats").json()["error"]["message"]
        assert owner.post("/mesh/keys/anonymous/chats?browser=owner").status_code == 404
        lines = (tmp_path / PAGE_KEYS_FILE).read_text().splitlines()
        owner.post(f"/mesh/keys/anonymous/chats?browser={lines[0].split()[2]}").raise_for_status()
        assert (titles(owner), titles(other)) == (["Orphaned"], ["Not mine"])


def test_a_guest_who_opens_the_owners_link_keeps_its_chats(tmp_path):
    with node(tmp_path) as (served, owner), guest(served) as browser:
        ask(served, browser, text="Early")
        browser.post("/mesh/session", json={"secret": owner.post("/mesh/page").json()["secret"]})
        assert titles(owner) == ["Early"]


@pytest.mark.parametrize("is_sent", [False, True])
def test_a_deleted_chat_takes_its_system_prompt_along(tmp_path, is_sent):
    with node(tmp_path) as (served, client):
        client.patch(CHAT, json={"settings": {"system": "confidential", "temperature": "0.5"}})
        if is_sent:
            ask(served, client, text="Hello")
        client.patch("/mesh/chats/next", json={"model": ""})  # an empty chat in another tab
        client.delete("/mesh/chats/unknown")
        assert client.get("/mesh/chats/new").json()["head"]["settings"]["system"] == "confidential"
        client.delete(CHAT)
        for chat_id in ("next", "new"):
            assert client.get(f"/mesh/chats/{chat_id}").json()["head"]["settings"] == {"temperature": "0.5"}
    assert all(b"confidential" not in path.read_bytes() for path in tmp_path.glob("chats*"))


def test_a_deleted_chat_leaves_no_trace_in_the_file(tmp_path):
    with node(tmp_path) as (served, client):
        file = client.post(f"{CHAT}/files", json={"name": "a.txt", "text": "confidential " * 1000}).json()
        ask(served, client, text="confidential", files=[file["id"]])
        client.delete(CHAT)
    assert all(b"confidential" not in path.read_bytes() for path in tmp_path.glob("chats*"))


def test_drafts_that_two_tabs_type_at_once_are_both_kept(tmp_path):
    def write(text, writer, sequence, base=0):
        draft = {"text": text, "writer": writer, "sequence": sequence, "base": base}
        receipt = client.patch(CHAT, json={"draft": draft}).json()
        return receipt["revision"], client.get(CHAT).json()["head"]["draft"]["text"]

    with node(tmp_path) as (_, client):
        write("one", "first", 2)
        assert write("o", "first", 1)[1] == "one"
        revision, text = write("two", "second", 1)
        assert text == "one\n\ntwo"
        assert write("three", "first", 3, revision)[1] == "three"
        assert titles(client) == ["Draft: three"]
        write("", "first", 4)
        assert titles(client) == []


def test_importing_a_chat_again_adds_only_what_has_changed(tmp_path):
    def put(*answers):
        turns = [{"text": "Why?", "answer": answer} for answer in answers]
        client.put(CHAT, json={"title": "Old", "used_s": 1, "settings": {}, "turns": turns}).raise_for_status()
        return [len(versions) for _, versions in client.get(CHAT).json()["path"]]

    with node(tmp_path) as (_, client):
        client.post(f"{CHAT}/files", json={"text": "from an interrupted import"})
        assert [put("A", "B"), put("A", "B"), put("A", "C", "D")] == [[1, 1], [1, 1], [1, 2, 1]]
        assert client.get(CHAT).json()["head"]["draft"]["files"] == []


def test_an_answer_that_cannot_be_stored_is_shown_until_it_can(tmp_path, monkeypatch):
    def refuse(*_):
        raise sqlite3.OperationalError("database or disk is full")

    service = ScriptedService()
    service.stays_at = 20
    with node(tmp_path, service) as (served, client):
        client.post(f"{CHAT}/answer", json={"action": "send", "mode": "continue", "text": "Once"})
        with monkeypatch.context() as patch:
            patch.setattr(store.Account, "put", refuse)
            service.stays_at = None
            served.wait_until(lambda: "disk is full" in client.get(CHAT).json()["problem"])
            answer = client.get(CHAT).json()["progress"]["answer"]
        news = client.get(CHAT).json()
        assert (news["problem"], news["progress"], news["turns"][0]["answer"]) == ("", None, answer)
        assert news["turns"][0]["note"].startswith("32 tokens")


def test_bad_requests_and_a_damaged_file_get_one_line(tmp_path, monkeypatch):
    monkeypatch.setattr(store, "ACCOUNT_BYTES_MAX", 1000)
    with node(tmp_path) as (served, client), guest(served) as browser:
        responses = [
            client.get(f"{CHAT}?revision=x"),
            client.get("/mesh/chats/a.b"),
            client.get(f"{CHAT}/files/{'9' * 30}"),
            client.patch(CHAT, json={"settings": {"messages": "x"}}),
            client.patch(CHAT, json={"version": 10**30}),
            client.post(f"{CHAT}/answer", json={"action": "regenerate", "turn": 5}),
            client.post(f"{CHAT}/files", json={"images": ["file:///etc/hostname"]}),
            browser.post(f"{CHAT}/files", json={"text": "x" * 2000}),
        ]
        assert [response.status_code for response in responses] == [400, 404, 400, 400, 404, 404, 400, 413]
        client.patch(CHAT, json={"settings": {"max_tokens": "many"}})
        assert "max_tokens" in ask(served, client, text="Hi")[0]["note"]
    (tmp_path / "chats.sqlite").write_bytes(b"damaged" * 1000)
    with node(tmp_path) as (_, client):
        assert "move that file away" in client.get("/mesh/chats").json()["error"]["message"]
    assert (tmp_path / "chats.sqlite").read_bytes() == b"damaged" * 1000


@pytest.mark.parametrize(
    "answer",
    [
        "```py\nx",
        "````\n```\nx",
        "~~~\n```",
        "1. So:\n   ```\n   x",
        "- ```\n  x",
        "```\nx\n```",
        "```\n    ```",
        "`` x",
    ],
)
def test_an_export_has_all_later_turns_outside_code(answer):
    markdown = markdown_of("T", [Turn(text=answer, answer=answer), Turn(text="Next")], {}, read=None)
    assert MarkdownIt().render(markdown).count("<h2>") == 4
    assert MarkdownIt().render(markdown).count("<pre>") == (0 if answer == "`` x" else 2)


@pytest.mark.parametrize(
    "answer",
    [
        "<!-- note",
        "<!-- a -->\n<!-- b\n\nc",
        "- <!-- note",
        "<div>\n<!-- note",
        "<!--\n```\n-->",
        "<?php\necho 1;",
        "<![CDATA[ x",
        "<!DOCTYPE html",
        "<SCRIPT>\nx = 1",
        "<pre>\nx",
        "Use a <textarea> here.",
    ],
)
def test_an_export_has_all_later_turns_outside_html(answer):
    markdown = markdown_of(answer.split("\n")[0], [Turn(answer=answer), Turn(text="Next")], {}, read=None)
    parser = HTMLParser()
    tags = []
    parser.handle_starttag = lambda tag, _: tags.append(tag)
    parser.feed(MarkdownIt().render(markdown))
    assert tags.count("h2") == 4
    assert answer in markdown.replace("&lt;", "<")


@pytest.mark.parametrize(
    "answer", ["`<!--` opens one", "```php\n<?php\n```", "<!-- a\n\nb -->", "<pre>x</pre>", "a < b"]
)
def test_an_export_leaves_code_and_complete_html_unchanged(answer):
    assert answer in markdown_of("T", [Turn(answer=answer)], {}, read=None)
