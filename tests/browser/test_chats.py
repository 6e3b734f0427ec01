"""Conversations on the page: keeping, editing and exporting them, attachments, code and formulas, and several tabs."""

from pathlib import Path

import pytest
from markdown_it import MarkdownIt
from playwright.sync_api import expect

from meshmoe.cli.chat.files import read_messages
from tests.api.scripted import TEXT
from tests.browser.support import (
    answered,
    assert_accessible,
    attach,
    chat_of,
    choose,
    data_url,
    edit,
    new_chat,
    png,
    send,
    store_chat,
    url_of,
)
from tests.documents.make_files import CHINESE, FILES
from tests.documents.writing import pdf_of, text_at

HOSTILE = "<img src=x onerror=alert(1)><script>alert(2)</script>"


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
def test_an_exported_answer_that_ends_in_a_code_block_leaves_later_turns_as_text(opened, tmp_path):
    with chat_of("```python\nx = 1", "Yes.", path=tmp_path) as served:
        page = opened(url_of(served))
        answered(page, "Write code.")
        answered(page, "Is that all?")
        with page.expect_download() as saved:
            choose(page, 0, "Export Markdown")
        tokens = MarkdownIt().parse(Path(saved.value.path()).read_text())
    assert [token.content for token in tokens if token.type == "fence"] == ["x = 1\n"]
    assert [token.content for token in tokens if token.type == "inline"][-3:] == ["Is that all?", "Assistant", "Yes."]


@pytest.mark.slow
def test_editing_and_regenerating_add_versions(opened, tmp_path):
    with chat_of("A.", "B.", "C.", "D.", "E.", path=tmp_path) as served:
        page = opened(url_of(served))
        answered(page, "one")
        answered(page, "two")
        edit(page, 1, "three")
        expect(page.locator(".answer")).to_have_text(["A.", "C."])
        assert "three" in served.service.prompt()
        assert "two" not in served.service.prompt()
        page.get_by_role("button", name="Regenerate").first.click()
        expect(page.locator(".answer")).to_have_text(["D."])
        expect(page.locator(".versions")).to_contain_text("2/2")
        page.get_by_role("button", name="Previous version").click()
        expect(page.locator(".answer")).to_have_text(["A.", "C."])
        expect(page.get_by_role("button", name="Next version").first).to_be_focused()
        page.get_by_role("button", name="Previous version").last.click()
        expect(page.locator(".answer")).to_have_text(["A.", "B."])
        page.reload()
        expect(page.locator(".answer")).to_have_text(["A.", "B."])
        expect(page.locator("#chats a")).to_have_text(["one"])


@pytest.mark.slow
def test_an_answer_goes_on_behind_another_chat_and_through_a_reload(url, opened, service):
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
    expect(page.locator("#stop")).to_be_visible()
    service.stays_at = None
    expect(page.locator(".after")).to_contain_text("32 tokens")
    assert (2 * TEXT).startswith(page.locator(".answer").text_content())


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
            answered(page, "Why?")
            assert f"user\nFile: <b>a</b>.txt\n````\n{text}````\n\nWhy?<|im_end|>" in served.service.prompt()
        page.reload()
        expect(page.locator(".file summary")).to_have_text("<b>a</b>.txt")
        assert last_file(page) == text
        assert page.locator("#messages").locator("img, script, b").count() == 0
    opened.problems[:] = [text for text in opened.problems if "status of 400" not in text]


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
def test_many_tabs_work_and_share_their_chats(opened, tmp_path):
    with chat_of("Yes.", path=tmp_path) as served:
        first = opened(url_of(served))
        answered(first, "one")
        tabs = [opened(first.url, beside=first) for _ in range(8)]
        for tab in tabs:
            expect(tab.locator("#state")).to_contain_text(" up")
        answered(tabs[-1], "two")
        expect(first.locator(".answer")).to_have_count(2)
        answered(first, "three")
        expect(tabs[0].locator(".answer")).to_have_count(3)
        expect(tabs[0].locator("#chats a")).to_have_text(["one"])


@pytest.mark.slow
def test_a_chat_with_images_goes_on_with_a_model_that_reads_only_text(opened, tmp_path):
    with chat_of("Black.", path=tmp_path) as served:
        page = opened(url_of(served))
        store_chat(page, [{"text": "What is it?", "images": [data_url(png("black"))], "answer": "A cat."}])
        answered(page, "Which color?")
        assert "A cat." in served.service.prompt()
        expect(page.locator("#notice")).to_contain_text("reads only text")
        page.reload()
        expect(page.locator(".mine img")).to_have_count(1)


def last_file(page):
    page.locator(".file summary").last.click()
    expect(page.locator(".file pre").last).not_to_be_empty()
    return page.locator(".file pre").last.text_content()


def sent_file(page):
    """Send the attached file, and return the text that the model has got of it."""
    answered(page, "Why?")
    return last_file(page)


@pytest.mark.slow
def test_a_guessed_encoding_can_be_changed_and_a_doubtful_one_is_asked_for(opened, tmp_path):
    table = "имя;город\nИван;Москва\nОльга;Санкт-Петербург"
    with chat_of("Yes.", path=tmp_path) as served:
        page = opened(url_of(served), locale="ru-RU")
        menu = page.get_by_label("Encoding of a.csv")
        attach(page, "a.csv", table.encode("cp1251"))
        expect(page.get_by_text("a.csv: The encoding was guessed to be windows-1251")).to_be_visible()
        page.reload()
        expect(menu).to_have_value("windows-1251")
        menu.select_option("koi8-r")
        expect(page.get_by_text("was guessed")).to_have_count(0)
        assert sent_file(page) == table.encode("cp1251").decode("koi8-r")

        attach(page, "a.csv", "Müller;Köln;21°C".encode("cp1252"))
        expect(menu).to_have_value("")
        page.reload()
        expect(page.locator("#shown")).to_contain_text("or in windows-1251, which differ in line 1.")
        expect(menu).to_contain_text("Western European (windows-1252): Müller;Köln;21°C")
        send(page, "Why?")
        expect(page.locator("#notice")).to_have_text("Choose the encoding of a.csv, or remove it.")
        page.set_viewport_size({"width": 360, "height": 700})
        assert_accessible(page)
        menu.select_option("windows-1252")
        assert sent_file(page) == "Müller;Köln;21°C"
        assert "400" in opened.problems.pop()


@pytest.mark.slow
def test_the_menu_of_encodings_begins_with_the_likely_ones_and_keeps_the_focus(opened, tmp_path):
    table = "Oslo;21°C\nRome;30°C\nRiga;18°C"
    with chat_of("Yes.", path=tmp_path) as served:
        page = opened(url_of(served), locale="en-US")
        attach(page, "a.csv", table.encode("cp1252"))
        menu = page.get_by_label("Encoding of a.csv")
        first = menu.locator("optgroup[label=Likely] option").first
        expect(first).to_have_text("Western European (windows-1252): Oslo;21°C")
        menu.focus()
        for key in ("ArrowDown", "ArrowDown", "Home"):
            with page.expect_response("**/files"):
                page.keyboard.press(key)
            expect(page.get_by_text("Reading a.csv")).to_have_count(0)
            expect(menu).to_be_focused()
        assert sent_file(page) == table
    opened.problems[:] = [text for text in opened.problems if "status of 400" not in text]


@pytest.mark.slow
def test_an_action_that_fails_on_a_broken_connection_says_so_until_the_next_one(opened, tmp_path):
    def break_actions(route):
        is_action = route.request.method != "GET" or "/export" in route.request.url
        return route.abort() if is_action and "draft" not in (route.request.post_data or "") else route.fallback()

    def outlasts_polls(selector, words):
        expect(page.locator(selector)).to_contain_text(words)
        for _ in range(2):
            with page.expect_response("**/mesh/chats?*"):
                pass
        assert words in page.locator(selector).inner_text()

    with chat_of("Yes.", path=tmp_path) as served:
        page = opened(url_of(served))
        answered(page, "Hello")
        page.route("**/mesh/chats/**", break_actions)
        page.on("dialog", lambda question: question.accept())
        choose(page, 0, "Export JSON")
        expect(page.locator("#chats-problem")).to_contain_text("Exporting “Hello” has failed")
        choose(page, 0, "Rename")
        page.get_by_label("Title").press("Enter")
        expect(page.locator("#chats-problem")).to_contain_text("Renaming “Hello” has failed")
        choose(page, 0, "Delete")
        outlasts_polls("#chats-problem", "Deleting “Hello” has failed")
        send(page, "Again")
        outlasts_polls("#notice", "Sending your message has failed")
        expect(page.locator("#prompt")).to_have_value("Again")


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
