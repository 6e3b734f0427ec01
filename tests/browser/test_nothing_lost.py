"""A chat is what is sent, and nothing that a user has typed, attached or received is lost."""

import copy
import itertools
import random
import re
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from hashlib import sha256
from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace
from playwright.sync_api import expect

from meshmoe.api.http import dispatch
from meshmoe.api.http.owner import OwnerAccess
from meshmoe.chat.images import PreparedImage
from meshmoe.cli.chat.files import read_messages
from meshmoe.core.errors import NotReadyError
from meshmoe.engine.generation import TokenEvent
from meshmoe.status.schema import LocalModelStatus
from tests.api.chatting import CHATML, ChattingService
from tests.api.serving import Served
from tests.browser.support import (
    answered,
    assert_accessible,
    attach,
    choose,
    data_url,
    edit,
    limit,
    new_chat,
    png,
    send,
    url_of,
)

pytestmark = pytest.mark.slow

LOCAL = LocalModelStatus(name="", node="c", kind="generate", size_bytes=1, modified_s=0, stamp="")

IMAGE_MARK = "<image>"
CONTENT_WITH_IMAGES = (
    "{% if message.content is string %}{{ message.content }}{% else %}{% for part in message.content %}"
    "{{ part.text if part.type == 'text' else '<image>' }}{% endfor %}{% endif %}"
)


class Moody(ChattingService):
    """Answers request N with ``aN bN.``. By its ``mood``, it waits or fails before that or after the first word."""

    def __init__(self):
        super().__init__("")
        self.mood = "answers"
        self.is_looking = False

    def see(self):
        async def look(data):
            while self.is_looking:
                await trio.sleep(0.01)
            return PreparedImage(sha256(data).digest(), "", 0, {})

        async def mark():
            return IMAGE_MARK

        self._own_tokenizer = copy.deepcopy(self.tokenizer)
        self._own_tokenizer.chat_template = CHATML.replace("{{ message.content }}", CONTENT_WITH_IMAGES)
        self.vision = SimpleNamespace(
            unsupported_reason="", places=(), look=look, mark=mark, place=lambda request, _: request
        )

    @asynccontextmanager
    async def generate(self, request):
        self.requests.append(request)
        yield self._moody(request, len(self.requests))

    async def _moody(self, request, number):
        await self._act("at once")
        async for event in self._write(request, f"a{number} b{number}."):
            if isinstance(event, TokenEvent) and event.text == " ":
                await self._act("later")
            yield event

    async def _act(self, when):
        while self.mood == f"waits {when}":
            await trio.sleep(0.01)
        if self.mood == f"fails {when}":
            raise NotReadyError("start laptop")


@pytest.fixture
def service():
    return Moody()


def press(page, name):
    page.get_by_role("button", name=name, exact=True).last.click()


def stop(page):
    page.locator("#stop").click()
    expect(page.locator("#send")).to_be_visible()


def hold(page, pattern):
    """Hold back requests, and return a function that lets the first one go on."""
    held = []
    page.route(pattern, lambda route: held.append(route), times=1)

    def release():
        while not held:
            page.wait_for_timeout(10)
        held[0].continue_()

    return release


@pytest.mark.parametrize("mood", ["waits at once", "fails at once"])
def test_a_message_without_an_answer_is_still_sent(url, opened, service, mood):
    service.mood = mood
    page = opened(url)
    attach(page, "a.txt", b"the file")
    send(page, "first")
    if mood == "waits at once":
        expect(page.locator(".after")).to_contain_text("Reading the prompt")
        stop(page)
    expect(page.locator(".after")).to_have_text(re.compile("stopped|start laptop"))
    service.mood = "answers"
    answered(page, "second")
    assert service.prompt().startswith("<|im_start|>user\nFile: a.txt\n```\nthe file\n```\n\nfirst\n\nsecond<|im_end|>")


def test_a_refused_file_holds_back_the_message_and_all_errors_stay(url, opened, service):
    page = opened(url)
    release = hold(page, "**/v1/documents/text")
    attach(page, "a.txt", b"")
    attach(page, "b.bin", b"\x7fELF\0\0")
    send(page, "Why?")
    expect(page.locator("#shown")).to_contain_text("Reading a.txt before sending")
    release()
    expect(page.locator("#notice")).to_have_text(re.compile(r"a.txt is empty\.\sb.bin is not plain text"))
    expect(page.locator("#prompt")).to_be_editable()
    expect(page.locator("#prompt")).to_have_value("Why?")
    assert not service.requests
    opened.problems[:] = [text for text in opened.problems if "status of 400" not in text]


def test_an_old_answer_outlasts_a_stopped_regeneration_and_a_failed_edit(url, opened, service):
    page = opened(url)
    answered(page, "Why?")
    service.mood = "waits at once"
    press(page, "Regenerate")
    stop(page)
    expect(page.locator(".answer")).to_have_text("a1 b1.")
    service.mood = "fails at once"
    press(page, "Regenerate")
    expect(page.locator(".after")).to_have_text("No new answer: start laptop.")
    expect(page.locator(".answer")).to_have_text("a1 b1.")
    edit(page, 0, "How?")
    expect(page.locator(".after")).to_have_text("start laptop")
    press(page, "Previous version")
    expect(page.locator(".answer")).to_have_text("a1 b1.")


def test_a_draft_and_its_files_belong_to_their_chat(url, opened):
    page = opened(url)
    answered(page, "first")
    release = hold(page, "**/v1/documents/text")
    attach(page, "slow.txt", b"slow")
    send(page, "with a file")
    new_chat(page)
    attach(page, "kept.txt", b"kept")
    page.locator("#prompt").fill("a draft")
    release()
    expect(page.locator("#shown")).to_have_text("kept.txt ×")
    page.get_by_role("link", name="first").click()
    expect(page.locator(".said")).to_have_text(["first", "with a file"])
    expect(page.locator(".file summary")).to_have_text(["slow.txt"])
    expect(page.locator("#shown")).to_be_empty()
    page.get_by_role("link", name="Draft: a draft").click()
    expect(page.locator("#prompt")).to_have_value("a draft")
    page.locator("#prompt").press_sequentially(", longer")
    page.reload()
    expect(page.locator("#prompt")).to_have_value("a draft, longer")
    expect(page.locator("#shown")).to_have_text("kept.txt ×")


def test_what_is_typed_during_a_first_answer_outlasts_a_reload_and_an_edit_keeps_its_file(url, opened, service):
    page = opened(url)
    service.mood = "waits later"
    attach(page, "sent.txt", b"sent")
    send(page, "first")
    expect(page.locator("#stop")).to_be_visible()
    attach(page, "next.txt", b"next")
    expect(page.locator("#shown")).to_have_text("next.txt ×")
    page.locator("#prompt").fill("typed meanwhile")
    page.reload()
    service.mood = "answers"
    expect(page.locator(".after")).to_contain_text("tokens/s")
    expect(page.locator(".theirs")).to_contain_text("a1 b1.")
    expect(page.locator("#prompt")).to_have_value("typed meanwhile")
    expect(page.locator("#shown")).to_have_text("next.txt ×")
    edit(page, 0, "second")
    expect(page.locator(".said")).to_have_text(["second"])
    expect(page.locator(".file summary")).to_have_text(["sent.txt"])


def test_the_page_says_what_the_node_does_before_the_first_token(url, opened, service, monkeypatch):
    async def select_after_loading(*arguments):
        while is_loading:
            await trio.sleep(0.01)
        return await select(*arguments)

    select = dispatch._select
    is_loading = True
    service.see()
    service.is_looking = True
    page = opened(url)
    attach(page, "a.png", png("red"))
    expect(page.locator("#shown img")).to_have_count(1)
    monkeypatch.setattr(dispatch, "_select", select_after_loading)
    send(page, "What is it?")
    expect(page.locator(".after")).to_have_text(re.compile(r"Loading the model … \d+ s"))
    expect(page.locator("#state")).to_have_text("loading the model")
    is_loading = False
    expect(page.locator(".after")).to_contain_text("Encoding images")
    service.is_looking = False
    expect(page.locator(".after")).to_contain_text("tokens/s")


def test_two_tabs_follow_one_chat(url, opened, service):
    first = opened(url)
    answered(first, "one")
    second = opened(first.url, beside=first)
    press(second, "Edit")
    second.get_by_label("Edited message").fill("half an edit")
    service.mood = "waits later"
    limit(first, 50)
    send(first, "two")
    expect(second.locator(".answer")).to_have_text(["a1 b1.", "a2"])
    expect(second.locator("#max-tokens")).to_have_value("50")
    stop(second)
    expect(first.locator(".after").last).to_have_text("stopped")
    service.mood = "answers"
    edit(first, 0, "another beginning")
    expect(second.locator(".said").last).to_have_text("another beginning")
    expect(second.get_by_label("Edited message")).to_have_value("half an edit")
    expect(second.locator("#chats a")).to_have_text(["one"])


def test_a_chosen_model_is_used_by_continue_and_outlasts_a_reload(url, opened, service):
    status = service.status()
    status.local_models = [replace(LOCAL, name="Org/Small")]
    service.status = lambda: status
    page = opened(url)
    page.route("**/api/show", lambda route: route.fulfill(json={"template": "", "capabilities": [], "parameters": ""}))
    page.route("**/mesh/place", lambda route: route.fulfill(json={"place": "peer"}))
    limit(page, 2)
    answered(page, "Hi")
    page.select_option("#model", "Org/Small")
    page.reload()
    expect(page.locator("#model")).to_have_value("Org/Small")
    with page.expect_request("**/answer") as asked:
        press(page, "Continue")
    assert asked.value.post_data_json["model"] == "Org/Small"
    expect(page.locator(".after.bad")).to_contain_text("Org/Small")
    expect(page.locator(".theirs .who")).to_have_text("the mesh")  # the other model has added nothing


def test_images_that_a_model_cannot_read_are_refused_before_sending(url, opened, service):
    service.see()
    status = service.status()
    status.local_models = [replace(LOCAL, name="Org/Blind")]
    service.status = lambda: status
    page = opened(url)
    page.route("**/mesh/place", lambda route: route.fulfill(json={"place": "peer"}))
    attach(page, "photo.heic", b"\0\0\0\x18ftypheic" + bytes(100))
    expect(page.locator("#notice")).to_have_text(
        "photo.heic cannot be read as an image: save it as PNG, JPEG, WebP or GIF."
    )
    attach(page, "a.png", png("red"))
    expect(page.locator("#shown img")).to_have_count(1)
    page.route("**/api/show", lambda route: route.fulfill(json={"template": "", "capabilities": [], "parameters": ""}))
    page.select_option("#model", "Org/Blind")
    send(page, "What is it?")
    expect(page.locator("#notice")).to_have_text("This model reads only text: remove a.png, or choose a vision model.")
    assert not service.requests
    page.select_option("#model", "")
    answered(page, "What is it?")
    press(page, "Edit")
    press(page, "Remove a.png")
    press(page, "Send again")
    expect(page.locator(".answer")).to_have_text("a2 b2.")
    expect(page.locator(".mine img")).to_have_count(0)


def test_a_scanned_pdf_is_removed_with_its_pages(url, opened, service):
    service.see()
    page = opened(url)
    scan = {"text": "", "notes": [], "images": [data_url(png("red"))] * 2}
    page.route("**/v1/documents/text", lambda route: route.fulfill(json=scan))
    attach(page, "scan.pdf", b"%PDF-")
    expect(page.locator("#shown")).to_have_text("scan.pdf and 2 of its pages as images ×")
    press(page, "Remove scan.pdf")
    expect(page.locator("#shown")).to_be_empty()
    answered(page, "Hi")
    assert service.prompt().startswith("<|im_start|>user\nHi<|im_end|>")


def test_the_settings_send_nothing_and_an_invalid_one_stops_every_request(url, opened, service):
    page = opened(url)
    answered(page, "one")
    page.locator("#prompt").fill("a draft")
    limit(page, 50)
    temperature = page.locator("[name=temperature]")
    temperature.fill("0.5")
    temperature.press("Enter")
    temperature.fill("5")
    press(page, "Regenerate")
    expect(temperature).to_be_focused()
    temperature.fill("")
    temperature.press_sequentially(".7")
    press(page, "Regenerate")
    expect(page.locator(".answer")).to_have_text("a2 b2.")
    expect(page.locator("#prompt")).to_have_value("a draft")
    assert [request.sampling.temperature for request in service.requests[1:]] == [0.7]


def test_a_full_chat_goes_on_without_its_oldest_turns(url, opened, service):
    service.context_tokens = 200
    page = opened(url)
    for word in ("one ", "two "):
        answered(page, word * 12)
    send(page, "three " * 10)
    expect(page.locator(".after").last).to_have_text("This is more than fits in the model's context.")
    press(page, "Leave out the oldest turns")
    expect(page.locator(".after").last).to_contain_text("tokens/s")
    assert ("one" in service.prompt(), "two" in service.prompt()) == (False, True)
    page.reload()
    expect(page.locator(".left-out .said")).to_have_text(["one " * 12])
    assert_accessible(page)
    page.get_by_role("button", name="Regenerate").nth(1).click()
    expect(page.locator(".answer")).to_have_text(["a1 b1.", "a4 b4."])
    expect(page.locator(".divider:visible")).to_have_count(1)
    assert "one" not in service.prompt()
    press(page, "Include them")
    expect(page.locator(".left-out")).to_have_count(0)


def test_a_new_chat_keeps_its_system_prompt_and_model_whatever_another_tab_does(url, opened, service):
    status = service.status()
    status.local_models = [replace(LOCAL, name="Org/Small")]
    service.status = lambda: status
    page = opened(url)
    page.context.route("**/api/show", lambda route: route.fulfill(json={"template": "", "capabilities": []}))
    page.context.route("**/mesh/place", lambda route: route.fulfill(json={"place": "peer"}))
    answered(page, "one")
    earlier = page.url
    new_chat(page)
    page.select_option("#model", "Org/Small")
    limit(page, 5)
    page.locator("#system").fill("Be brief.")
    expect(opened(url, beside=page).locator("#system")).to_have_value("Be brief.")
    other = opened(earlier, beside=page)
    limit(other, 7)
    answered(other, "two")
    page.locator("#prompt").fill("a draft")
    expect(page.get_by_role("link", name="Draft: a draft")).to_be_visible()
    page.reload()
    expect(page.locator("#system")).to_have_value("Be brief.")
    expect(page.locator("#model")).to_have_value("Org/Small")


def test_each_part_of_an_answer_names_its_model(url, opened):
    page = opened(url)
    limit(page, 2)
    answered(page, "Hi")

    def ask_by_name(route):
        route.continue_(post_data={**route.request.post_data_json, "model": "default"})

    page.route("**/answer", ask_by_name)
    press(page, "Continue")
    expect(page.locator(".answer")).to_have_text("a1a2")
    expect(page.locator(".theirs .who")).to_have_text("the mesh up to “…a1”, then default")


def test_an_answer_that_the_nodes_end_interrupts_says_so_also_in_its_exports(opened, service, tmp_path):
    service.mood = "waits later"
    with Served(service, tmp_path / "m.sock", ("127.0.0.1", 0), owner=OwnerAccess(tmp_path)) as served:
        page = opened(url_of(served))
        send(page, "one")
        expect(page.locator(".answer")).to_have_text("a1")
    with Served(service, tmp_path / "m.sock", served.addresses.http, owner=OwnerAccess(tmp_path)):
        expect(page.locator(".after")).to_have_text("Interrupted, because the node has stopped.")
        for export in ("Export Markdown", "Export JSON"):
            with page.expect_download() as download:
                choose(page, 0, export)
            assert "Interrupted, because the node has stopped." in download.value.path().read_text()
        assert read_messages(download.value.path())[1]["content"] == "a1"
    opened.problems[:] = [text for text in opened.problems if "status of 401" not in text]


def test_a_draft_waits_for_a_node_that_is_gone(opened, service, tmp_path):
    with Served(service, tmp_path / "m.sock", ("127.0.0.1", 0), owner=OwnerAccess(tmp_path)) as served:
        page = opened(url_of(served))
        answered(page, "one")
    send(page, "two")
    expect(page.locator("#notice")).to_contain_text("not saved yet")
    assert not page.evaluate("dispatchEvent(new Event('beforeunload', { cancelable: true }))")
    with Served(service, tmp_path / "m.sock", served.addresses.http, owner=OwnerAccess(tmp_path)):
        expect(page.locator("#notice")).not_to_contain_text("not saved yet")
        expect(page.locator("#notice")).to_contain_text("Sending your message has failed")
        page.reload()
        expect(page.locator("#prompt")).to_have_value("two")
        expect(page.locator(".answer")).to_have_text(["a1 b1."])
    opened.problems[:] = [text for text in opened.problems if "status of 401" not in text]


# -- random use --------------------------------------------------------------------------------------------------------

SHOWN = """() => [...document.querySelectorAll(".turn")].map((turn) => [
  [...turn.querySelectorAll(".file summary")].map((name) => name.textContent),
  turn.querySelector(".said").textContent,
  turn.querySelector(".answer").textContent,
  turn.querySelector(".versions span").textContent,
])"""


@dataclass(eq=False)
class Version:
    """What a user expects of a turn. Each attached file's content is its name."""

    files: list
    text: str
    answer: str = ""
    followers: list = field(default_factory=list)
    shown: "Version | None" = None
    """The follower that was shown last."""


class User:
    """Uses one chat in two tabs, and keeps track of what it must contain."""

    def __init__(self, tabs, service, chance):
        self.tabs = tabs
        self.service = service
        self.chance = chance
        self.path = [Version([], "")]
        self.draft = ""
        self.files = []
        self.words = (f"w{number}" for number in itertools.count())

    def check(self):
        """Wait until both tabs show the expected turns, versions and draft."""
        shown = [
            [turn.files, turn.text, turn.answer, f"{before.followers.index(turn) + 1}/{len(before.followers)}"]
            for before, turn in itertools.pairwise(self.path)
        ]
        for tab in self.tabs:
            tab.wait_for_function(f"(shown) => JSON.stringify(({SHOWN})()) === JSON.stringify(shown)", arg=shown)
            expect(tab.locator("#send")).to_be_visible()
            expect(tab.locator("#prompt")).to_have_value(self.draft)
            expect(tab.locator("#shown .chip")).to_have_text([f"{name} ×" for name in self.files])

    def type(self, tab):
        self.draft += next(self.words)
        tab.locator("#prompt").fill(self.draft)

    def attach(self, tab):
        self.files = [*self.files, f"{next(self.words)}.txt"]
        attach(tab, self.files[-1], self.files[-1].encode())

    def reload(self, tab):
        self.type(tab)
        tab.reload()

    def send(self, tab):
        self.type(tab)
        self._add(len(self.path), Version(self.files, self.draft))
        self.draft = ""
        self.files = []
        self._answer(tab, lambda: tab.locator("#prompt").press("Enter"))

    def edit(self, tab):
        at = self.chance.randrange(1, len(self.path))
        text = next(self.words)
        self._add(at, Version(self.path[at].files, text))
        self._answer(tab, lambda: edit(tab, at - 1, text))

    def regenerate(self, tab):
        at = self.chance.randrange(1, len(self.path))
        old = self.path[at]
        if old.answer or old.followers:
            self._add(at, Version(old.files, old.text))
        self._answer(tab, tab.get_by_role("button", name="Regenerate").nth(at - 1).click)
        if self.path[at] is not old and not self.path[at].answer:
            self.path[at - 1].followers.pop()
            self._show(at, old)

    def switch(self, tab):
        at = max(range(1, len(self.path)), key=lambda at: (len(self.path[at - 1].followers) > 1, self.chance.random()))
        versions = self.path[at - 1].followers
        index = versions.index(self.path[at])
        steps = [step for step in (-1, 1) if 0 <= index + step < len(versions)]
        if steps:
            step = self.chance.choice(steps)
            tab.locator(".turn").nth(at - 1).get_by_label("Next version" if step > 0 else "Previous version").click()
            self._show(at, versions[index + step])

    def _add(self, at, version):
        self.path[at - 1].followers.append(version)
        self._show(at, version)

    def _show(self, at, version):
        self.path[at - 1].shown = version
        self.path[at:] = [version]
        while self.path[-1].shown:
            self.path.append(self.path[-1].shown)

    def _answer(self, tab, ask):
        """Ask for an answer, which may be stopped or fail. Its request must be what the other tab then shows."""
        mood = self.chance.choice(["answers"] * 3 + ["waits at once", "waits later", "fails at once", "fails later"])
        self.service.mood = mood
        number = len(self.service.requests) + 1
        ask()
        while len(self.service.requests) < number:
            tab.wait_for_timeout(10)
        assert re.findall(r"[abw]\d+(?:\.txt)?|user|assistant", self.service.prompt()) == self._expected_request()
        self.path[-1].answer = f"a{number} b{number}." if mood == "answers" else f"a{number}" * ("later" in mood)
        if mood.startswith("waits"):
            other = self.chance.choice(self.tabs)
            if self.chance.random() < 0.5:
                other.reload()
            expect(other.locator("#stop")).to_be_visible()
            expect(other.locator(".answer").last).to_have_text(self.path[-1].answer)
            stop(other)
        expect(tab.locator("#prompt")).to_be_editable()

    def _expected_request(self):
        words = ["user"]
        for turn in self.path[1:]:
            words += [name for name in turn.files for _ in range(2)] + re.findall(r"w\d+", turn.text)
            if turn.answer:
                words += ["assistant", *turn.answer.rstrip(".").split(), "user"]
        return [*words, "assistant"]


@pytest.mark.parametrize("seed", range(3))
def test_random_use_in_two_tabs_loses_nothing_and_sends_what_is_shown(url, opened, service, seed):
    chance = random.Random(seed)
    first = opened(url)
    user = User([first], service, chance)
    user.send(first)
    user.check()
    user.tabs.append(opened(first.url, beside=first))
    actions = [user.type, user.attach, user.reload, user.send, user.send, user.edit, user.regenerate, user.switch]
    for action in [*chance.sample(actions * 3, 3 * len(actions)), user.switch]:
        user.check()
        action(chance.choice(user.tabs))
    user.check()
