"""Replies as models really write them: in other scripts, and with marks that Markdown could mistake for its own."""

import random

import pytest
from playwright.sync_api import expect

from tests.browser.support import chat_of, send, url_of

RENDERED = """async (texts) => {
  const { Markdown } = await import("/page/markdown.js");
  return texts.map((text) => {
    const markdown = new Markdown(document.createElement("div"));
    for (const character of text) {
      markdown.text += character;
      markdown.draw();
    }
    markdown.end();
    const all = (selector) => [...markdown.container.querySelectorAll(selector)].map((one) => one.textContent);
    const marked = { cells: all("th, td"), bold: all("strong"), struck: all("del"), formulas: all(".formula") };
    return { text: markdown.container.textContent, ...marked };
  });
}"""

CELLS = {
    "plain": "plain",
    "$P(A|B)$": "P(A|B)",
    r"\(|x|\)": "|x|",
    "$ |y| $": "|y|",
    "`a || b`": "a || b",
    r"`a \| b`": "a | b",
    "$5": "$5",
    "P(A|B)": "P(A|B)",
    "{x | x > 0}": "{x | x > 0}",
    "|x| or a || b": "|x| or a || b",
}
"""What a model writes into a table's cell, and what the page shows there."""


@pytest.fixture
def render(url, opened):
    page = opened(url)
    return lambda *texts: page.evaluate(RENDERED, list(texts))


def table_of(rows):
    lines = [f"| {' | '.join(row)} |" for row in rows]
    return "\n".join(["Before", "", lines[0], "|---" * len(rows[0]) + "|", *lines[1:], "", "After"])


@pytest.mark.slow
def test_a_table_loses_no_text_to_a_vertical_bar(render):
    chance = random.Random(0)
    tables = [[chance.choices(list(CELLS), k=3) for _ in range(2)] for _ in range(12)]
    for rows, shown in zip(tables, render(*map(table_of, tables)), strict=True):
        assert shown["cells"] == [CELLS[cell] for row in rows for cell in row], rows
        assert shown["text"] == "".join(["Before", *shown["cells"], "After"])
    prices, surplus = render(table_of([["$", "x", "$"], ["$$", "y", "$$"]]), table_of([["a", "b"], ["c", "d | e"]]))
    assert prices["cells"] == ["$", "x", "$", "$$", "y", "$$"]
    assert surplus["cells"] == ["a", "b", "c", "d | e"]


@pytest.mark.slow
def test_only_two_tildes_strike_text_out(render):
    ranges, struck = render("5~10 or 20~30, in ~/a and (~/b)", "~~old~~ new")
    assert ranges["text"] == "5~10 or 20~30, in ~/a and (~/b)"
    assert struck["struck"] == ["old"]


@pytest.mark.slow
def test_spaces_may_stand_inside_the_dollar_signs_of_a_formula(render):
    formulas = [r"so $ x = 2 $, and $ \frac{a}{b} $", "if $ n $ is $ v_{max} $."]
    others = ["5 $ a 10 $ b", "$ 5 to $ 10", "type $ make test, and then $ ls", "$ or $", "from $ 5 $ 6"]
    shown = render(*formulas, *others)
    assert [len(one["formulas"]) for one in shown[: len(formulas)]] == [2, 2]
    assert [one["text"] for one in shown[len(formulas) :]] == others


@pytest.mark.slow
def test_chinese_and_japanese_need_no_spaces_around_bold_text_and_formulas(render):
    chinese, japanese = render(r"这是**网格（mesh）**的意思：$x$、\(y\)。", "**「網」です。**次は")
    assert (chinese["bold"], chinese["formulas"]) == (["网格（mesh）"], ["x", "y"])
    assert japanese["bold"] == ["「網」です。"]


@pytest.mark.slow
def test_each_paragraph_runs_in_the_direction_of_its_script(opened, tmp_path):
    with chat_of("שלום `f(x)` $a-b$\n\n- אחד\n\nHello\n\n```\nשלום = 1\n```", path=tmp_path) as served:
        page = opened(url_of(served))
        page.locator("#prompt").fill("מה זה?")
        expect(page.locator("#prompt")).to_have_css("direction", "rtl")
        send(page, "מה זה?")
        expect(page.locator(".after")).to_contain_text("tokens/s")
        expect(page.locator(".mine").get_by_text("מה זה?")).to_have_css("direction", "rtl")
        parts = page.locator(".answer").locator("p, p code, .formula, li, pre")
        directions = parts.evaluate_all("parts => parts.map((part) => getComputedStyle(part).direction)")
        assert directions == ["rtl", "ltr", "ltr", "rtl", "ltr", "ltr"]


@pytest.mark.slow
def test_a_table_on_a_phone_scrolls_and_breaks_no_word(opened, tmp_path):
    words = ["discriminant", "multiplicity", "coefficient", "intersection", "factorization"]
    with chat_of(table_of([words, words]), path=tmp_path) as served:
        page = opened(url_of(served), viewport={"width": 390, "height": 800})
        send(page, "Compare them.")
        expect(page.locator(".after")).to_contain_text("tokens/s")
        count_lines = """(cells) => cells.map((cell) => {
          const range = new Range();
          range.selectNodeContents(cell);
          return new Set([...range.getClientRects()].map(({ top }) => top)).size;
        })"""
        assert page.locator(".answer").locator("th, td").evaluate_all(count_lines) == [1] * 10
        assert page.locator("#messages").evaluate("messages => messages.scrollWidth <= messages.clientWidth")


@pytest.mark.slow
def test_reasoning_is_markdown_and_brackets_stretch(opened, tmp_path):
    matrix = r"$$\begin{pmatrix} 1 \\ 2 \\ 3 \\ 4 \end{pmatrix}$$"
    with chat_of(f"<think>It is **cold**.</think>So:\n\n{matrix}", path=tmp_path) as served:
        page = opened(url_of(served))
        send(page, "Hi")
        expect(page.locator(".after")).to_contain_text("tokens/s")
        expect(page.locator(".thought strong")).to_have_text("cold")
        page.wait_for_function("() => document.fonts.status === 'loaded'")
        bracket, table = (page.locator(f".answer {name}").first.bounding_box()["height"] for name in ("mo", "mtable"))
        assert bracket > 0.8 * table
