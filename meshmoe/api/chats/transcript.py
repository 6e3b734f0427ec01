"""Turns the path of a chat that is shown into a request for a model, or into a file for the user."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from meshmoe.api.chats.records import FileContent, Settings, Turn

type Json = dict[str, Any]
type ReadFile = Callable[[int], FileContent]

CONTINUED_TOKENS = 32
"""Unlike an answer, a completion does not end by itself, and a small model soon repeats itself."""

_UNSEEN_IMAGE = "[An image that you cannot see]\n"
_FENCE = re.compile(r"(?P<indent> *+)(?P<item>(?:[-+*]|\d++[.)]) ++)?(?P<marks>`{3,}+|~{3,}+)(?P<info>[^`]*+)")
"""Its quantifiers are possessive, because backtracking over a long line takes quadratic time."""
_RAW_ELEMENTS = "script|style|pre|textarea|title|xmp|iframe|noscript|noembed|noframes|plaintext"
_HTML_ENDS = {"<!--": "-->", "<?": "?>", "<![cdata[": "]]>", "<!": ">"}
_HTML_MARK = re.compile(
    r"\\.|(?<!`)`++[^`]*+`++"  # Escapes and inline code are skipped.
    rf"|(?P<start><!--|<\?|<!\[CDATA\[|<!(?=[a-z])|<(?:{_RAW_ELEMENTS})(?![\w-]))"
    rf"|(?P<end>-->|\?>|]]>|</(?:{_RAW_ELEMENTS})>|>)",
    re.IGNORECASE,
)
"""The starts and ends of the kinds of HTML that go on after a blank line, and that hide or swallow what is inside."""


def request_of(
    path: list[Turn], settings: Settings, read: ReadFile, *, takes_images: bool, is_greedy: bool
) -> tuple[str, Json]:
    """Return the route and the body that generate the answer of a path's last turn, or continue it.

    ``is_greedy`` says that a completion should have temperature 0 by default.
    """
    last = path[-1]
    body: Json = {"stream": True, "stream_options": {"include_usage": True}, "return_progress": True}
    if last.model:
        body["model"] = last.model
    numbers = {name: text for name, text in settings.items() if text and name not in ("system", "reasoning")}
    sampling: Json = {name: _number(text) for name, text in numbers.items()}
    if last.mode == "continue":
        defaults = {"max_tokens": CONTINUED_TOKENS, **({"temperature": 0} if is_greedy else {})}
        return "/v1/completions", {**body, **defaults, **sampling, "prompt": last.text + last.answer}
    body["messages"] = messages_of(path, settings, read, takes_images=takes_images)
    if last.answer:
        body["continue_final_message"] = True
    if effort := settings.get("reasoning"):
        body["reasoning_effort"] = effort
    return "/v1/chat/completions", {**body, **sampling}


def _number(text: str) -> float | str:
    """Parse a number as browsers write it, such as ``.7``, ``007`` or ``1e3``. The API refuses any other text."""
    with suppress(ValueError):
        return int(text)
    with suppress(ValueError, OverflowError):
        number = float(text)
        return int(number) if number == int(number) else number
    return text


def messages_of(
    path: list[Turn], settings: Settings, read: ReadFile, *, takes_images: bool = True, has_errors: bool = False
) -> list[Json]:
    """Return a path as messages in OpenAI's format, which ``meshmoe run --conversation`` reads too.

    A message without an answer is joined to the next one, because many chat templates require the roles to alternate.
    With ``has_errors``, a message has the ``errors`` of the turns that end in it.
    """
    system = settings.get("system", "")
    messages: list[Json] = [{"role": "system", "content": system}] if system.strip() else []
    texts: list[str] = []
    images: list[str] = []
    errors: list[str] = []
    for turn in path:
        if has_errors and turn.is_failed:
            errors.append(turn.note)
        text, own_images = _message(turn, read)
        if takes_images:
            images += own_images
        else:
            text = _UNSEEN_IMAGE * len(own_images) + text
        texts.append(text)
        if turn.answer or turn is path[-1]:
            messages.append(_user_message("\n\n".join(filter(None, texts)), images))
            texts = []
            images = []
        if turn.answer:
            messages.append({"role": "assistant", "content": turn.answer})
        if errors and not texts:
            messages[-1]["errors"] = errors
            errors = []
    return messages


def _user_message(text: str, images: list[str]) -> Json:
    parts: list[Json] = [{"type": "image_url", "image_url": {"url": url}} for url in images]
    return {"role": "user", "content": [*parts, {"type": "text", "text": text}] if images else text}


def _message(turn: Turn, read: ReadFile) -> tuple[str, list[str]]:
    """Return a message's text and its images. The text follows its files, each in a fence that it cannot close."""
    pieces = []
    images = []
    for file in turn.files:
        content = read(file.id)
        images += content.images
        if content.text is not None:
            fence = "`" * (1 + max(map(len, ["``", *re.findall("`+", content.text)])))
            text = content.text.removesuffix("\n")
            pieces.append(f"File: {file.name}\n{fence}\n{text}\n{fence}")
    return "\n\n".join(filter(None, [*pieces, turn.text])), images


def markdown_of(title: str, path: list[Turn], settings: Settings, read: ReadFile) -> str:
    """Return a path as a Markdown document."""
    parts = [_self_contained(f"# {title}")]
    if (system := settings.get("system", "")).strip():
        parts += ["## System", _self_contained(system)]
    for turn in path:
        text, images = _message(turn, read)
        parts += ["## You", *(f"![attached image]({url})" for url in images), _self_contained(text)]
        earlier = [f"{part.model or 'Assistant'} up to “…{part.ending}”" for part in turn.earlier_parts]
        parts += ["## " + ", then ".join([*earlier, turn.model or "Assistant"]), _self_contained(turn.answer)]
        if turn.is_failed:
            parts.append(_self_contained(f"**Error:** {turn.note}"))
    return "\n\n".join(filter(None, parts)) + "\n"


def _self_contained(text: str) -> str:
    """Close a code block or escape HTML that a text leaves open, or all that follows would become part of it."""
    lines = text.splitlines(keepends=True)
    outside_code = []
    marks = ""
    opening_indent = 0
    for number, line in enumerate(lines):
        if (fence := _FENCE.fullmatch(line)) is None:
            if not marks:
                outside_code.append(number)
            continue
        indent = len(fence["indent"]) + len(fence["item"] or "")
        if not marks:
            marks = fence["marks"]
            opening_indent = indent
        elif fence["marks"].startswith(marks) and not fence["item"] and not fence["info"].strip():
            is_content = indent > opening_indent + 3
            marks = marks if is_content else ""
    later_ends: set[str] = set()
    for number in reversed(outside_code):
        lines[number] = _escape_open_html(lines[number], later_ends)
    text = "".join(lines)
    return f"{text}\n{' ' * opening_indent}{marks}" if marks else text


def _escape_open_html(line: str, later_ends: set[str]) -> str:
    """Escape each start of HTML whose end is neither later in the line nor in ``later_ends``, and add the line's ends.

    Closing a comment instead would hide the text inside it.
    """
    if "<" not in line and ">" not in line:
        return line
    characters = list(line)
    for mark in reversed(list(_HTML_MARK.finditer(line))):
        found = mark[0].lower()
        if mark["end"]:
            later_ends.add(found)
        elif mark["start"] and _HTML_ENDS.get(found, f"</{found[1:]}>") not in later_ends:
            characters[mark.start()] = "&lt;"
    return "".join(characters)
