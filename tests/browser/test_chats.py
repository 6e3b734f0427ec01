"""Conversations on the page: keeping, editing and exporting them, attachments, code and formulas, and several tabs."""

import base64
import json
import random
import re
from pathlib import Path

import pytest
from playwright.sync_api import expect

from meshmoe.cli.chat.files import read_messages
from tests.browser.support import chat_of, send, url_of
from tests.documents.make_files import CHINESE, FILES
from tests.documents.writing import pdf_of, text_at

HOSTILE = "<img src=x onerror=alert(1)><script>alert(2)</script>"


def answered(page, text):
    """Send a message, and wait until its answer has ended and is stored."""
    count = page.locator(".after").count()
    send(page, text)
    expect(page.locator(".after").nth(count)).to_contain_text("tokens/s")
    expect(page.locator("#send")).to_be_visible()


def new_chat(page):
    page.get_by_role("link", name="New chat").click()
    expect(page.locator(".message")).to_have_count(0)


def choose(page, row, action):
    item = page.locator("#chats li").nth(row)
    if item.locator(".actions").is_hidden():
        item.locator(".more").click()
    item.get_by_role("button", name=action, exact=True).click()


def attach(page, name, content):
    page.locator("#file").set_input_files({"name": name, "mimeType": "application/octet-stream", "buffer": content})


@pytest.mark.slow
def test_chats_outlast_their_tab_and_are_renamed_exported_and_deleted(opened, tmp_path):
    with chat_of("A net.", "Yes.", path=tmp_path) as served:
        first = opened(url_of(served))
        answered(first, "What is a mesh?")
        new_chat(first)
        answered(first, HOSTILE)
        first.close()
        page = opened(url_of(served), beside=first)
        expect(page.locator("#chats a")).to_have_text([HOSTILE, "What is a mesh?"])
        page.get_by_role("link", name="What is a mesh?").click()
        expect(page.locator(".answer")).to_have_text("A net.")
        choose(page, 1, "Rename")
        page.get_by_label("Title").fill("../<b>Nets</b>")
        page.keyboard.press("Enter")
        expect(page.locator("#chats a")).to_have_text([HOSTILE, "../<b>Nets</b>"])
        assert page.locator("#chats").locator("img, script, b").count() == 0
        with page.expect_download() as saved:
            choose(page, 1, "Export JSON")
        assert saved.value.suggested_filename == "b Nets b.json"
        assert [one["content"] for one in read_messages(Path(saved.value.path()))] == ["What is a mesh?", "A net."]
        with page.expect_download() as saved:
            choose(page, 1, "Export Markdown")
        assert Path(saved.value.path()).read_text().endswith("What is a mesh?\n\n## Assistant\n\nA net.\n")
        page.on("dialog", lambda dialog: dialog.accept())
        choose(page, 1, "Delete")
        expect(page.locator(".message")).to_have_count(0)
        page.reload()
        expect(page.locator("#chats a")).to_have_text([HOSTILE])


@pytest.mark.slow
def test_an_edited_message_is_sent_again_and_later_ones_are_kept(opened, tmp_path):
    def edit(number, text):
        page.get_by_role("button", name="Edit").nth(number).click()
        page.get_by_label("Edited message").fill(text)
        page.keyboard.press("Enter")

    with chat_of("A.", "B.", "C.", "D.", path=tmp_path) as served:
        page = opened(url_of(served))
        answered(page, "one")
        answered(page, "two")
        edit(1, "three")
        expect(page.locator(".answer")).to_have_text(["A.", "C."])
        assert "three" in served.service.prompt()
        assert "two" not in served.service.prompt()
        edit(0, "four")
        expect(page.locator(".answer")).to_have_text(["D."])
        expect(page.locator("#chats a")).to_have_text(["one (edited)", "one"])
        page.get_by_role("link", name="one", exact=True).click()
        expect(page.locator(".answer")).to_have_text(["A.", "C."])


@pytest.mark.slow
def test_an_answer_goes_on_behind_another_chat_and_survives_a_reload(url, opened, service):
    service.stays_at = 20
    page = opened(url)
    page.select_option("#mode", "continue")
    send(page, "hello")
    expect(page.locator(".answer")).to_contain_text("the mesh answers")
    new_chat(page)
    expect(page.locator("#send")).to_be_visible()
    page.get_by_role("link", name="hello").click()
    expect(page.locator("#stop")).to_be_visible()
    page.reload()
    expect(page.locator(".given")).to_have_text("hello")
    expect(page.locator(".after")).to_contain_text(re.compile("stopped|does not answer"))


@pytest.mark.slow
def test_text_files_are_read_as_people_save_them(opened, tmp_path):
    text = f"Grüße\n```\n{HOSTILE}\n"
    with chat_of("Yes.", path=tmp_path) as served:
        page = opened(url_of(served))
        refused = {
            b"\x7fELF\0\0": "not plain text",
            b"": "is empty",
            b"x" * (5 << 20): "is too long",
        }
        for content, words in refused.items():
            attach(page, "a.txt", content)
            expect(page.locator("#notice")).to_contain_text(words)
        for encoding in ("utf-8", "utf-8-sig", "utf-16"):
            new_chat(page)
            attach(page, "<b>a</b>.txt", text.replace("\n", "\r\n").encode(encoding))
            with page.expect_request("**/v1/chat/completions") as asked:
                answered(page, "Why?")
            (message,) = asked.value.post_data_json["messages"]
            assert message["content"] == f"File: <b>a</b>.txt\n````\n{text}````\n\nWhy?"
        page.reload()
        expect(page.locator(".file summary")).to_have_text("<b>a</b>.txt")
        assert page.locator(".file pre").text_content() == text
        assert page.locator("#messages").locator("img, script, b").count() == 0


SHOWN = """async (texts) => {
  const { Markdown } = await import("/page/markdown.js");
  return texts.map((text) => {
    const markdown = new Markdown(document.createElement("div"));
    for (const character of text) {
      markdown.text += character;
      markdown.draw();
    }
    markdown.end();
    const count = (selector) => markdown.container.querySelectorAll(selector).length;
    const unwanted = count("img, script, [id], [href], h3, li");
    return [count(".formula"), unwanted, count(".hljs-keyword"), markdown.container.textContent];
  });
}"""

FORMULAS = {
    r"so $x^2$ and \(a_1 * b_1 * c\)": 2,
    "Then\n$$\na\n=\nb\n- c\n$$\nholds": 1,
    "\\[\n\\frac{1}{2}\n\n+ 1\n\n+ 2\n\n+ 3\n\\]": 1,
    r"costs $\$0.60$, a $\rightarrow$ b": 2,
    r"$$\begin{equation}x \label{prompt}\end{equation}$$ $\ref{prompt}$": 2,
    r"$\text{<img src=x onerror=alert(1)>}$": 1,
}

NO_FORMULAS = [
    "I have $24000 and you have $40000",
    "from $5-$10, or 25$ and 30$",
    "set $HOME/$USER",
    r"$\href{javascript:alert(1)}{x}$ $\nonsense$ $\def\a{\a\a}\a$",
]


@pytest.mark.slow
def test_formulas_are_typeset_prices_are_not_and_code_has_colors(url, opened):
    code = f'def f(): return "\\(x\\) $y$ &amp; {HOSTILE}"'
    fenced = [f"```{language}\n{code}\n```" for language in ("python", "constructor", HOSTILE.replace(" ", "/"))]
    shown = iter(opened(url).evaluate(SHOWN, [*FORMULAS, *NO_FORMULAS, *fenced]))
    assert {text: next(shown)[:2] for text in FORMULAS} == {text: [count, 0] for text, count in FORMULAS.items()}
    assert [next(shown) for _ in NO_FORMULAS] == [[0, 0, 0, text] for text in NO_FORMULAS]
    assert [(*counts, text.endswith(code)) for *counts, text in shown] == [(0, 0, 2, True), *[(0, 0, 0, True)] * 2]


@pytest.mark.slow
def test_a_full_store_loses_no_older_chat(opened, tmp_path):
    with chat_of("Yes.", path=tmp_path) as served:
        page = opened(url_of(served))
        origin = url_of(served).rstrip("/")
        page.context.new_cdp_session(page).send(
            "Storage.overrideQuotaForOrigin", {"origin": origin, "quotaSize": 10**6}
        )
        answered(page, "older")
        new_chat(page)
        attach(page, "large.txt", base64.b64encode(random.Random(0).randbytes(2 << 20)))
        page.route("**/v1/chat/completions", lambda route: route.fulfill(body="data: [DONE]\n\n"))
        send(page, "newer")
        expect(page.locator("#unsaved")).to_contain_text("the browser's storage is full")
        page.get_by_role("link", name="older").click()
        page.get_by_role("link", name="newer").click()  # It lasts as long as the tab.
        with page.expect_download() as saved:
            page.locator("#export-unsaved").click()
        assert json.loads(Path(saved.value.path()).read_text())[0]["content"].endswith("newer")
        other = opened(url_of(served), beside=page)
        expect(other.locator("#chats a")).to_have_text(["older"])
        other.get_by_role("link", name="older").click()
        expect(other.locator(".answer")).to_have_text("Yes.")


@pytest.mark.slow
def test_many_tabs_work_and_share_their_chats(opened, tmp_path):
    with chat_of("Yes.", path=tmp_path) as served:
        first = opened(url_of(served))
        answered(first, "one")
        tabs = [opened(first.url, beside=first) for _ in range(8)]
        for tab in tabs:
            expect(tab.locator("#state")).to_contain_text("serving")
        answered(tabs[-1], "two")
        expect(first.locator(".answer")).to_have_count(2)
        answered(first, "three")
        expect(tabs[0].locator(".answer")).to_have_count(3)
        expect(tabs[0].locator("#chats a")).to_have_text(["one"])


@pytest.mark.slow
def test_of_two_tabs_that_write_one_chat_at_once_one_gets_a_copy(url, opened):
    saved = opened(url).evaluate(
        """async () => {
          const { listChats, loadChat, saveChat } = await import("/page/store.js");
          const chat = await saveChat({ id: "a", title: "T", revision: 0, exchanges: [], settings: {} });
          await Promise.all(["x", "y"].map((text) => saveChat({ ...chat, exchanges: [{ text }], settings: {} })));
          const chats = await Promise.all((await listChats()).map(({ id }) => loadChat(id)));
          return chats.map(({ title, exchanges }) => [title, exchanges[0].text]);
        }"""
    )
    assert sorted(saved) == [["T", "x"], ["T (copy)", "y"]]


@pytest.mark.slow
def test_the_chat_of_an_earlier_release_is_taken_over(url, opened):
    page = opened(url)
    exchange = {"model": "", "mode": "chat", "text": "Old?", "images": [], "answer": "Old.", "reasoning": ""}
    page.evaluate("kept => sessionStorage.setItem('meshmoe-chat', kept)", json.dumps([exchange]))
    for _ in range(2):
        page.reload()
        expect(page.locator(".answer")).to_have_text("Old.")
        expect(page.locator("#chats a")).to_have_text(["Old?"])


def store_chat(page, exchanges):
    """Store a chat as an earlier visit would have, and open it."""
    blank = {"model": "", "mode": "chat", "images": [], "files": [], "reasoning": ""}
    chat = {"id": "a", "title": "Old", "revision": 0, "exchanges": [blank | one for one in exchanges], "settings": {}}
    page.evaluate("async (chat) => (await import('/page/store.js')).saveChat(chat)", chat)
    page.get_by_role("link", name="Old").click()
    expect(page.locator(".answer")).to_have_count(len(exchanges))


@pytest.mark.slow
def test_a_chat_with_images_goes_on_with_a_model_that_reads_only_text(opened, tmp_path):
    with chat_of("Black.", path=tmp_path) as served:
        page = opened(url_of(served))
        store_chat(page, [{"text": "What is it?", "images": ["data:image/png;base64,AAAA"], "answer": "A cat."}])
        answered(page, "Which color?")
        assert "A cat." in served.service.prompt()
        expect(page.locator("#notice")).to_contain_text("reads only text")
        page.reload()
        expect(page.locator(".mine img")).to_have_count(1)


@pytest.mark.slow
def test_an_answer_stays_if_it_cannot_be_regenerated(opened, tmp_path):
    with chat_of("New.", path=tmp_path) as served:
        page = opened(url_of(served))
        store_chat(page, [{"text": "Why?", "answer": "Old."}])
        refusal = 'data: {"error": {"message": "start laptop"}}\n\n'
        page.route("**/v1/chat/completions", lambda route: route.fulfill(body=refusal), times=1)
        page.get_by_role("button", name="Regenerate").click()
        expect(page.locator(".after")).to_have_text("start laptop")
        other = opened(page.url, beside=page)
        for tab in (page, other):
            expect(tab.locator(".answer")).to_have_text("Old.")
        page.get_by_role("button", name="Regenerate").click()
        expect(page.locator(".answer")).to_have_text("New.")


@pytest.mark.slow
def test_a_long_chat_opens_whole(url, opened):
    answer = "Text with $x^2$.\n\n```python\ndef f(): return 1\n```\n\n" * 3
    page = opened(url)
    store_chat(page, [{"text": f"Question {number}", "answer": answer} for number in range(150)])
    expect(page.locator(".formula")).to_have_count(450)
    expect(page.locator(".answer").last).to_be_in_viewport()


def sent_file(page):
    """Send the attached file, and return the text that the model has got of it."""
    answered(page, "Why?")
    return page.locator(".file pre").last.text_content()


@pytest.mark.slow
def test_a_legacy_file_is_read_and_its_encoding_is_named(opened, tmp_path):
    table = "имя;город\nИван;Москва\nОльга;Санкт-Петербург"
    with chat_of("Yes.", path=tmp_path) as served:
        page = opened(url_of(served))
        attach(page, "a.csv", table.encode("cp1251"))
        expect(page.get_by_text("a.csv: The encoding was guessed to be Windows-1251")).to_be_visible()
        assert sent_file(page).startswith(table)


@pytest.mark.slow
def test_pdf_and_word_files_are_attached_as_their_text(opened, tmp_path):
    with chat_of("Yes.", path=tmp_path) as served:
        served.service.context_tokens = 4096
        page = opened(url_of(served))
        for name in ("chromium.pdf", "libreoffice.docx"):
            attach(page, name, (FILES / name).read_bytes())
            assert CHINESE in sent_file(page)
        assert served.service.prompt().count(CHINESE) == 2
        attach(page, "b.pdf", pdf_of(text_at(50, 700, "Sales") + "q 99 0 0 99 50 500 cm /I Do Q"))
        expect(page.locator("#shown")).to_contain_text("b.pdf: An image or drawing has been left out.")
        attach(page, "a.pdf", (FILES / "encrypted.pdf").read_bytes())
        expect(page.locator("#notice")).to_have_text("a.pdf is encrypted: save a copy without the password.")
        assert "400" in opened.problems.pop()
