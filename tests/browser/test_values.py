"""Rendering never changes a value: what a model writes outside a code fence keeps every digit and operator."""

import random
import re

import pytest
from playwright.sync_api import expect

from tests.browser.support import store_chat

SHOWN = """async (texts) => {
  const { Markdown } = await import("/page/markdown.js");
  return texts.map((text) => {
    const markdown = new Markdown(document.body.appendChild(document.createElement("div")));
    markdown.container.className = "answer";
    for (const piece of text.match(/[^]{1,7}/g)) {
      markdown.text += piece;
      markdown.draw();
    }
    markdown.end();
    const all = (selector) => [...markdown.container.querySelectorAll(selector)];
    for (const item of all("li")) {
      const marker = /"(.*)"/.exec(getComputedStyle(item).listStyleType)?.[1] ?? "";
      (item.firstChild?.localName === "p" ? item.firstChild : item).prepend(marker);
    }
    const shown = {
      text: markdown.container.innerText,
      marked: all("em, strong").map((one) => one.textContent),
      active: all("script, img, iframe, div[class=x], [onclick], [onerror]").length,
    };
    markdown.container.remove();
    return shown;
  });
}"""

VERBATIM = [
    r"Match \[a-z\] here",
    r"\[a-z\]",
    r"Use ^\$\d+$ for prices",
    r"Either \(\d+\) or \$\d+\.\d\d",
    "$5+$.99, or cost=$5,tax=$.50",
    "2*3*4 = 24",
    "2**10 = 1024, 3**2 = 9",
    "2 *3* 4 and 2**-1 * 3**-2",
    "(a+b)*(c+d)*(e+f), a.*b.*c, x*=2, y*=3",
    "长*宽*高",
    "先写 SELECT *，再写 SELECT *。",
    "参数 *args 和 **kwargs，以及 *（星号）",
    "从 ~~1 到 ~~十",
    "100*100/400*56",
    "Pixel *p = img->arr + img->width * i; char* q",
    "Vec<String> -> Option<&T>",
    "__init__.py, __name__, _private and coef_",
    "f(*args, **kwargs), src/**/*.py, lib/*.js, COUNT(*) or COUNT(*)",
    "/* one */ x /* two */",
    "handlers[i](event) and m[1][2]",
    r"\\server\share, C:\_old\*.txt, \d+\.\d+ and \{1, 2\}",
    "make \\\ntest",
    '<div class="x">\n  <b onclick="alert(1)">2*3</b>\n</div>',
    "Write <br> or <img src=x\nonerror=alert(1)> here",
    "\\begin{align}\na_1 &= 2*b \\\\\n- c\n\n&= \\{3\\}\n\\end{align}",
    r"so \begin{matrix} 1 \\ 2 \end{matrix} holds",
    ">>> 1 + 1",
    ">= 5",
    "a\n=\nb",
    "[1]: Smith",
    "resize(2u*n_items*size(kind) + 2u*MB);",
    "Write a * here,\nand a * there.",
    "007. Bond",
    "3) a\n7) b\n7) c",
    "Write &lt; for <, &amp;amp; for &amp;, and &#60; or &#x3c;",
    "<ul>\n  <li>1</li>\n\n    <li>2</li>\n\n  * 3 *a*\n</ul>",
    "if a:\n    b = 1\n\n    c = 2",
    "> 50% pass",
    "Ann <ann@example.org>",
    "It costs 20$ … 100$, or 20$-30$",
    "Price ($) and Tax ($)",
    '$(date)-$(pwd), ${a}:${b} and "$x" or "$"',
    "rated $$ or $$, and $$-$$$",
    "4111-****-****-1234, ***-***-1234 and ***-**-5678",
    "SELECT a.*, b.*",
    "ignore **/node_modules/** and **/*.js, src/**",
    "* * * * *",
    "* 5 * * * backup",
    "* / + -",
    "*",
    "#",
    ">",
    "don`t or can`t",
    "边长**2 + 高**2",
]

EMPHASIZED = {
    "**2*3*4** is *24*.": ("2*3*4 is 24.", ["2*3*4", "24"]),
    "**2**10**, (*so*) **a**/**b**[1]": ("2**10, (so) a/b[1]", ["2**10", "so", "a", "b"]),
    "***Note:*** see **__init__.py** (**Done.**)": (
        "Note: see __init__.py (Done.)",
        ["Note:", "Note:", "__init__.py", "Done."],
    ),
    r"2 \* 3 costs \$6": ("2 * 3 costs $6", []),
    "24[1](https://example.org)": ("24[1]", []),
    "这是**3**个, **bold**는": ("这是3个, bold는", ["3", "bold"]),
    "**bold *and italic***, ***bold** and italic*": (
        "bold and italic, bold and italic",
        ["bold and italic", "and italic", "bold and italic", "bold"],
    ),
    "**/api** has **-5%**, **$5**, **`a*`**, **--flag** and ✅**it**'s": (
        "/api has -5%, $5, a*, --flag and ✅it's",
        ["/api", "-5%", "$5", "a*", "--flag", "it"],
    ),
    "**Ctrl**+**C** at **10**°C": ("Ctrl+C at 10°C", ["Ctrl", "C", "10"]),
    "**kwargs and **use *args here**": ("**kwargs and use *args here", ["use *args here"]),
    '*"Yes,"* she said—*twice.* A non-**bold**-like one': (
        '"Yes," she said—twice. A non-bold-like one',
        ['"Yes,"', "twice.", "bold"],
    ),
    "**注意：**Python很**快**2": ("注意：Python很**快**2", ["注意："]),
    "- * matches *any* name\n- > is greater": ("* matches any name\n> is greater", ["any"]),
    "* first\n* 5 * * * backup": ("first\n* 5 * * * backup", []),
    "## Issue #": ("Issue #", []),
    "见 **「网」**和 *中*。": ("见 「网」和 中。", ["「网」", "中"]),
}

OPERANDS = [
    "2",
    "10",
    "3.5",
    "-1",
    "007",
    "x",
    "n_max",
    "__len__",
    "_a",
    "b_",
    "v[0]",
    "f(y)",
    "5%",
    "π",
    "&lt;",
    "&#38;",
]

FRAMES = {
    "So {} holds.": "So {} holds.",
    "- take {}, then": "take {}, then",
    "01. take {}": "01. take {}",
    "12) take {}": "12) take {}",
    "## Step {} done": "Step {} done",
    "> note {}": "note {}",
    "`{}`": "{}",
    "```\n{}\n```": "{}",
    "<p>{}</p>": "<p>{}</p>",
    "<div>\n  <p>\n\n    {}\n\n  - </p>\n</div>": "<div>\n  <p>\n\n    {}\n\n  - </p>\n</div>",
    "for a in b:\n\t  yield {}": "for a in b:\n\t  yield {}",
    "if a:\n\n    return {}": "    return {}",
}
"""What a model writes around a value, and what of that must be on the screen."""

MARKS = [
    *("\n", "\n", "\n\n", " ", "  ", "    ", "\t", "- ", "+ ", "* ", "> ", "# ", ". ", ") ", "*", "**", "_", "~~", "`"),
    *("```", "|", "\n|-|-|\n", "[", "]", "(", ")", "[ ] ", "!", "\\", "<", "<p>", "</p>", "<!--", "-->", "\n---\n"),
    *("0", "1", "007", "42", "a", "&", "&lt;", "&#49;", ";", "%", "/", "^", "\n[1]: https://example.org\n\n"),
]


VALUES = [
    *("{n}$", "${n}", "${n}.50", "US${n}", "{n} $", "$ {n}", "${n}-${n}", "{n}$/{n}$", "($)", "({n}$)", "$$", "$$$"),
    *("$({w})", "${{{w}}}", "${w}", '"${w}"', "$?", "$@", "^{w}$", "${w}/${w}", "$({w}).$({w})"),
    *(
        "{w}.*",
        "*.{w}",
        "*.*",
        "**/*.{w}",
        "{w}/**",
        "**/{w}/**",
        "^.*$",
        "[a-z]*",
        "*",
        "**",
        "* * * * *",
        "*/5 * * * *",
    ),
    *("{n}-****-****-{n}", "***-**-{n}", "****", "{w}***@{w}", "~{n}", "~/{w}", "{n}~{n}", "#{n}", "P(A|B)", "|{w}|"),
]
"""Prices, shell code, patterns and masked values, with places for a number and a word."""

WORDS = ["and", "or", "costs", "to", "the", "then", "date", "HOME", "über", "цена"]

PLACES = {
    "{}": "{}",
    "- {}": "{}",
    "1. {}": "1. {}",
    "## {}": "{}",
    "> {}": "{}",
    "**Note:** {}, *twice*": "Note: {}, twice",
    "| a | b |\n|---|---|\n| {} | 7 |": "a\tb\n{}\t7",
}
"""Where prose stands in an answer, and what is then on the screen."""


def prose(chance):
    words = [chance.choice(WORDS)]
    for _ in range(chance.randrange(2, 6)):
        value = chance.choice(VALUES).format(n=chance.randrange(200), w=chance.choice(WORDS))
        words.append((value if chance.random() < 0.8 else expression(chance)) + chance.choice(["", "", ",", "."]))
        words.append(chance.choice(WORDS))
    return " ".join(words)


def expression(chance, depth=0):
    if depth > 2 or chance.random() < 0.25:
        return chance.choice(OPERANDS)
    space = chance.choice(["", "", " "])
    operator = chance.choice(["*", "*", "*", "**", "**", "+", "-", "/", "^", "<", ">", "==", "|", "&", "~"])
    joined = space.join([expression(chance, depth + 1), operator, expression(chance, depth + 1)])
    return f"({joined})" if chance.random() < 0.3 else joined


def generated_answer(chance):
    """Return an answer, and the pieces of it that must be on the screen."""
    parts = [(chance.choice(list(FRAMES)), expression(chance)) for _ in range(4)]
    answer = "\n\n".join(frame.format(value) for frame, value in parts)
    return answer, [FRAMES[frame].format(value) for frame, value in parts]


@pytest.fixture
def show(url, opened):
    page = opened(url)
    return lambda *texts: page.evaluate(SHOWN, list(texts))


def test_arithmetic_names_html_and_tex_keep_every_character(show):
    assert [one["text"] for one in show(*VERBATIM)] == VERBATIM
    assert [(one["text"], one["marked"]) for one in show(*EMPHASIZED)] == list(EMPHASIZED.values())
    column, percent = show("100\n- 20\n+ 3\n= 83", "$5% + 3$")
    assert column["text"].split() == ["100", "-", "20", "+", "3", "=", "83"]
    assert re.sub(r"\s", "", percent["text"]) == "5%+3"


@pytest.mark.slow
def test_no_digit_of_a_lists_number_is_cut_off(url, opened):
    page = opened(url)
    store_chat(page, [{"text": "How many?", "answer": "9. a\n100. b\n2024. c\n\nIn all:\n\n123456789."}])
    page.set_viewport_size({"width": 360, "height": 700})
    left_edges = page.locator(".answer li").evaluate_all(
        """(items) => items.map((item) =>
          item.getBoundingClientRect().left - parseFloat(getComputedStyle(item, "::marker").width))"""
    )
    assert [edge >= 0 for edge in left_edges] == [True] * 4, left_edges


@pytest.mark.slow
def test_generated_answers_keep_their_values(show):
    chance = random.Random(0)
    answers = [generated_answer(chance) for _ in range(400)]
    for (text, values), shown in zip(answers, show(*(text for text, _ in answers)), strict=True):
        assert [value for value in values if value not in shown["text"]] == [], text
        assert not shown["active"]


@pytest.mark.slow
def test_no_mixture_of_marks_loses_or_adds_a_digit_or_an_operator(show):
    def values(text):
        return re.sub(r"[^\d&;+%/^<]", "", text)

    chance = random.Random(0)
    texts = ["".join(chance.choices(MARKS, k=14)) for _ in range(2000)]
    pairs = zip(texts, show(*texts), strict=True)
    assert [(text, shown["text"]) for text, shown in pairs if values(shown["text"]) != values(text)] == []


@pytest.mark.slow
def test_prose_with_prices_code_patterns_and_arithmetic_is_shown_as_it_is(show):
    chance = random.Random(0)
    cases = [(chance.choice(list(PLACES)), prose(chance)) for _ in range(1500)]
    cases = [(place, text) for place, text in cases if not (place.startswith("|") and " | " in text)]
    shown = show(*(place.format(text) for place, text in cases))
    pairs = [(PLACES[place].format(text), one["text"].strip()) for (place, text), one in zip(cases, shown, strict=True)]
    assert [pair for pair in pairs if pair[0] != pair[1]] == []


@pytest.mark.slow
def test_an_answer_can_be_shown_as_plain_text_and_a_formula_is_copied_as_its_source(url, opened):
    long = r"\frac{" + "+".join(f"x_{{{number}}}" for number in range(40)) + "}{2}"
    answer = f"So $\\frac{{a}}{{b}}$ is **it**.\n\n$$x^2$$\n\nThen ${long}$ holds."
    page = opened(url, permissions=["clipboard-read", "clipboard-write"])
    store_chat(page, [{"text": "Why?", "answer": answer}])

    def copied(selector):
        page.locator(selector).first.evaluate("part => getSelection().selectAllChildren(part)")
        page.keyboard.press("Control+c")
        return page.evaluate("navigator.clipboard.readText()")

    assert copied(".answer").split() == answer.replace("**", "").split()
    assert copied(".formula mi") == r"$\frac{a}{b}$"
    expect(page.locator(".formula math")).to_have_count(3)

    page.set_viewport_size({"width": 360, "height": 700})
    page.locator(".formula").last.hover()
    page.mouse.wheel(5000, 0)
    expect(page.locator(".formula mn", has_text="39")).to_be_in_viewport(ratio=0.9)
    assert page.locator("#messages").evaluate("messages => messages.scrollWidth <= messages.clientWidth")

    page.get_by_role("button", name="Plain text").click()
    expect(page.locator(".answer")).to_be_hidden()
    assert page.locator(".plain").inner_text() == answer
    page.get_by_role("button", name="Formatted").click()
    expect(page.locator(".answer strong")).to_be_visible()


@pytest.mark.slow
def test_a_selection_is_copied_as_it_is_shown_and_a_buttons_label_returns(url, opened):
    answer = "So $x$ and $y$ differ.\n\n1. one\n2. two $z$\n\nThen:\n\n```bash\nls -l\n```"
    page = opened(url, permissions=["clipboard-read", "clipboard-write"])
    store_chat(page, [{"text": "Why?", "answer": answer}])
    page.locator(".answer").evaluate("part => getSelection().selectAllChildren(part)")
    page.keyboard.press("Control+c")
    lines = page.evaluate("navigator.clipboard.readText()").splitlines()
    assert list(filter(None, lines)) == ["So $x$ and $y$ differ.", "1. one", "2. two $z$", "Then:", "ls -l"]
    expect(page.locator(".answer li").first).to_have_text("one")

    copy = page.locator(".code button")
    for _ in range(2):
        copy.click()
        expect(copy).to_have_text("Copied")
    expect(copy).to_have_text("Copy")
