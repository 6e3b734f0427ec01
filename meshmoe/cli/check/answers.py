"""Asks a model what any healthy one knows, from 135 million parameters on: facts, a tool, a schema, a text, an image.

All decoding is greedy. A reply that is cut off while the model still reasons is not judged.
"""

from __future__ import annotations

import base64
import io
import json
import re
from statistics import fmean
from typing import Any, NamedTuple

import msgspec
from PIL import Image, ImageDraw, ImageFont

from meshmoe.cli.check.perplexity import bundled_text, predicts_plain_text
from meshmoe.cli.check.subject import Subject
from meshmoe.cli.doctor import Finding
from meshmoe.core.nesting import parse_json

_REPLY_TOKENS = 64
_REASONING_TOKENS = 512
"""The most tokens of a reply, and the further ones for a model that may be unable to stop reasoning."""

_QUOTED_CHARS = 60

_SENTENCES = {
    "The capital of France is the city of": "Paris",
    "The days of the week are Monday, Tuesday, Wednesday,": "Thursday",
    "Romeo and Juliet is a play by William": "Shakespeare",
    "The opposite of hot is": "cold",
    "Water is made of hydrogen and": "oxygen",
    "One, two, three, four, five,": "six",
}

_QUESTIONS = {
    "What is the capital of France?": "Paris",
    "What is the capital of Japan?": "Tokyo",
    "What is the capital of Italy?": "Rome",
    "Who wrote Romeo and Juliet?": "Shakespeare",
    "Which planet is known as the Red Planet?": "Mars",
    "What is the largest ocean on Earth?": "Pacific",
}

_RIGHT_MIN = 4
"""Healthy models get 5 or 6 of either kind. SmolLM2-135M completes 3 sentences with a shuffled layer, and answers
0 to 3 questions with another family's chat template."""

_MARKUP = re.compile(r"<\||\|>|</?s>|\[/?INST\]|<\w+_of_turn>|^\s*(?:user|assistant|model)\b:?\s*$", re.I | re.M)
"""Matches the markers of common chat templates, which a model imitates when it is given another model's."""

_TEMPLATE_MARKER = re.compile(r"<\|[^<>\s]{1,30}>|<\w+_of_\w+>|</s>")
"""Matches what chat templates put around messages, and what their models have tokens for."""

_TOOL = {
    "name": "get_weather",
    "description": "Get the current weather in a city.",
    "parameters": {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]},
}

_SCHEMA = {
    "type": "object",
    "properties": {
        "name": {"type": "string", "maxLength": 24},
        "age": {"type": "integer", "minimum": 0, "maximum": 150},
    },
    "required": ["name", "age"],
    "additionalProperties": False,
}

_CODE = "48213"

_REPEATED_CHARS = 1800
_UNSCORED_CHARS = 300
"""The length of the repetition, and of its beginning, from which the model has to notice that it is one."""

_COPYING_LOSS_MAX = 0.2
"""Granite 3.1 1B-A400M has 0.003, SmolLM2-135M 0.018, Gemma 3 270M 0.037 and SmolVLM-256M 0.057. SmolLM2 has 0.35
with a RoPE base that is ten times too high, and 0.92 with one that is ten times too low."""

_RECURRENT_FAMILIES = ("mamba", "rwkv", "recurrent")

_FOR_CHATS_ONLY = "not judged: models of this family are made for chats only"
_SUSPECT_POSITIONS = "if the perplexity is right, suspect the model's RoPE or sliding window settings"

RECALL_TOKENS_MIN = 2048
RECALL_TOKENS_MAX = 4096
RECALL_SPARE_TOKENS = 768
"""The lengths of the long prompt, and the context that is left for the chat template and the reply."""

_NUMBER = "47"


class _Person(msgspec.Struct, forbid_unknown_fields=True):
    """What `_SCHEMA` describes."""

    name: str
    age: int


class _Reply(NamedTuple):
    """A chat response.

    Attributes:
        text: Its content, without the reasoning.
        calls: The name and the arguments of each tool call.
        has_ended: Whether the model ended it before the token limit.
        is_reasoning: Whether it was cut off before the reasoning ended.
    """

    text: str
    calls: list[dict[str, str]]
    has_ended: bool
    is_reasoning: bool


async def _ask(subject: Subject, content: object, **fields: Any) -> _Reply:
    max_tokens = _REPLY_TOKENS + (_REASONING_TOKENS if "thinking" in subject.abilities else 0)
    (choice,) = (await subject.chat(content, max_tokens, **fields))["choices"]
    message = choice["message"]
    text = message["content"] or ""
    calls = [call["function"] for call in message.get("tool_calls", ())]
    has_ended = choice["finish_reason"] != "length"
    return _Reply(text, calls, has_ended, bool(message.get("reasoning_content")) and not (has_ended or text or calls))


async def _continuation(subject: Subject, prompt: str) -> str:
    return str((await subject.complete(prompt, 10))["choices"][0]["text"])


def _has(text: str, word: str) -> bool:
    return re.search(rf"\b{word}\b", text, re.IGNORECASE) is not None


def _quoted(text: str) -> str:
    return ascii(text.strip()[:_QUOTED_CHARS])


def _still_reasoning(what: str) -> Finding:
    return Finding(what, "note", f"not judged: the model was still reasoning after {_REASONING_TOKENS} tokens")


async def facts(subject: Subject) -> Finding:
    """Have the model complete sentences. No chat template is involved, so this tests the weights alone."""
    wrong = list[str]()
    for beginning, word in _SENTENCES.items():
        if not _has(text := await _continuation(subject, beginning), word):
            wrong.append(f"{beginning!r} continues with {_quoted(text)}")
    right = len(_SENTENCES) - len(wrong)
    words = f"{right} of {len(_SENTENCES)} sentences are completed rightly (at least {_RIGHT_MIN})"
    if right >= _RIGHT_MIN:
        return Finding("facts", "ok", words)
    if not predicts_plain_text(subject):
        return Finding("facts", "note", words, _FOR_CHATS_ONLY)
    return Finding("facts", "fail", words, wrong[0])


async def chat(subject: Subject) -> Finding:
    """Ask questions. With a wrong chat template, a model may know the answers, but does not end its turn cleanly."""
    if not subject.template:
        return Finding("chat", "note", "not judged: it is a base model, or has no chat template")
    markers = sorted(set(_TEMPLATE_MARKER.findall(subject.template)))
    if markers and "eos_token" not in subject.template and not any([await subject.is_token(one) for one in markers]):
        words = f"the vocabulary has none of the chat template's markers, such as {_quoted(markers[0])}"
        return Finding("chat", "fail", words, "the template seems to be another model's")
    wrong = list[str]()
    for question, word in _QUESTIONS.items():
        reply = await _ask(subject, f"{question} Answer in one short sentence.")
        if reply.is_reasoning:
            return _still_reasoning("chat")
        if not _has(reply.text, word) or _MARKUP.search(reply.text):
            wrong.append(f"{question!r} gets {_quoted(reply.text)}")
        elif not reply.has_ended:
            wrong.append(f"{question!r} gets a reply that does not end")
    right = len(_QUESTIONS) - len(wrong)
    words = f"{right} of {len(_QUESTIONS)} questions get a right reply that ends cleanly (at least {_RIGHT_MIN})"
    if right >= _RIGHT_MIN:
        return Finding("chat", "ok", words)
    advice = "if the facts are right, suspect the chat template, or add --base for a model that is not trained to chat"
    return Finding("chat", "fail", words, f"{wrong[0]}; {advice}")


async def tool_call(subject: Subject) -> Finding:
    """Offer a tool. A small model may prefer to answer by itself, so it then has to call the tool."""
    if "tools" not in subject.abilities:
        return Finding("tools", "note", "not judged: the model has no format for tool calls")
    tools = [{"type": "function", "function": _TOOL}]
    got = ""
    for tool_choice in ("auto", "required"):
        reply = await _ask(subject, "What is the weather in Oslo right now?", tools=tools, tool_choice=tool_choice)
        if reply.is_reasoning:
            return _still_reasoning("tools")
        if not any(call["name"] == _TOOL["name"] and _has(call["arguments"], "Oslo") for call in reply.calls):
            got = reply.text or json.dumps(reply.calls)
        elif tool_choice == "auto":
            return Finding("tools", "ok", "the model calls the tool with the right argument")
        else:
            advice = f"left to itself, it writes {_quoted(got)}; that is usual only for a small model"
            return Finding("tools", "note", "the model calls the tool rightly only when it has to", advice)
    return Finding("tools", "fail", f"a question about the weather gets {_quoted(got)} instead of the call")


async def json_schema(subject: Subject) -> Finding:
    """Have the model fill in a schema. The form is enforced and must be right; the values are the model's."""
    task = "Maria is 34 years old. Give her name and her age as JSON."
    form = {"type": "json_schema", "json_schema": {"name": "person", "schema": _SCHEMA}}
    if subject.template:
        reply = await _ask(subject, task, response_format=form)
        if reply.is_reasoning:
            return _still_reasoning("schema")
        text = reply.text
    else:
        text = (await subject.complete(f"{task}\n", _REPLY_TOKENS, response_format=form))["choices"][0]["text"]
    try:
        person = parse_json(text, _Person)
    except msgspec.DecodeError:
        return Finding("schema", "fail", f"the reply {_quoted(text)} does not fit the schema")
    if _has(person.name, "Maria") and person.age == 34:
        return Finding("schema", "ok", "the reply fits the schema, with the right values")
    words = f"the reply fits the schema, but has wrong values: {_quoted(text)}"
    return Finding("schema", "note", words, "that is usual only for a small model")


def _long_text(length_chars: int) -> str:
    """Return the code, and about so many characters of the bundled text, repeated as needed.

    All such texts begin alike, so `recall` finds the prompt of `copying` in the prefix cache.
    """
    text = f"{bundled_text()}\n"
    filler = (text * (length_chars // len(text) + 1))[:length_chars].rpartition(".")[0]
    return f"Remember this: the code for the harbor gate is {_CODE}.\n\n{filler}.\n\n"


def _unless_unable_to_copy(subject: Subject, failure: Finding) -> Finding:
    """Turn a failure into a note if the model may have no attention layer, and so no exact memory."""
    if not any(word in subject.family for word in _RECURRENT_FAMILIES):
        return failure
    return Finding(failure.what, "note", failure.text, "not judged: recurrent models can be bad at this")


async def copying(subject: Subject) -> Finding:
    """Score the repetition of a text from about 1,300 tokens before, which a healthy model predicts almost perfectly.

    This shows a wrong encoding of positions, which changes the perplexity of short texts by only a few percent.
    """
    text = _long_text(len(bundled_text()) + _REPEATED_CHARS)
    scored = (await subject.complete(text, 0, echo=True, logprobs=0))["choices"][0]["logprobs"]
    begin = text.rindex(bundled_text()[:_UNSCORED_CHARS]) + _UNSCORED_CHARS
    rows = zip(scored["text_offset"], scored["token_logprobs"], strict=True)
    loss = -fmean(logprob for offset, logprob in rows if begin <= offset < len(text.rstrip()))
    words = f"a repeated text has a loss of {loss:.3f} nats/token (at most {_COPYING_LOSS_MAX})"
    if loss <= _COPYING_LOSS_MAX:
        return Finding("copying", "ok", words)
    if not predicts_plain_text(subject):
        return Finding("copying", "note", words, _FOR_CHATS_ONLY)
    return _unless_unable_to_copy(subject, Finding("copying", "fail", words, _SUSPECT_POSITIONS))


async def recall(subject: Subject, tokens: int) -> Finding:
    """Ask for a code from the beginning of a prompt of about so many tokens."""
    text = _long_text(tokens * len(bundled_text()) // len(await subject.tokenize(bundled_text())))
    length = len(await subject.tokenize(text))
    replies = list[str]()
    if predicts_plain_text(subject) or not subject.template:
        replies.append(await _continuation(subject, f"{text}Remember this: the code for the harbor gate is"))
    if subject.template and not any(_CODE in reply for reply in replies):
        reply = await _ask(subject, f"{text}What is the code for the harbor gate?")
        if reply.is_reasoning:
            return _still_reasoning("recall")
        replies.append(reply.text)
    if _CODE in replies[-1]:
        return Finding("recall", "ok", f"the model repeats a code from {length} tokens before")
    words = f"after {length} tokens, the code {_CODE} becomes {_quoted(replies[0])}"
    return _unless_unable_to_copy(subject, Finding("recall", "fail", words, _SUSPECT_POSITIONS))


async def image(subject: Subject) -> Finding:
    """Show a red number. Reading it needs the patches in their places, and its color the channels in their order."""
    if "vision" not in subject.abilities:
        return Finding("image", "note", "not judged: the model has no vision encoder here")
    part = {"type": "image_url", "image_url": {"url": _image_url()}}
    for question, word in (("What number is in the image?", _NUMBER), ("What color is the number?", "red")):
        reply = await _ask(subject, [part, {"type": "text", "text": question}])
        if reply.is_reasoning:
            return _still_reasoning("image")
        if not _has(reply.text, word):
            return Finding("image", "fail", f"for a red {_NUMBER}, {question!r} gets {_quoted(reply.text)}")
    return Finding("image", "ok", "the model reads a number and names its color")


def _image_url() -> str:
    drawn = Image.new("RGB", (448, 224), "white")
    ImageDraw.Draw(drawn).text((224, 112), _NUMBER, "red", ImageFont.load_default(160), anchor="mm", stroke_width=3)
    file = io.BytesIO()
    drawn.save(file, "PNG")
    return f"data:image/png;base64,{base64.b64encode(file.getvalue()).decode()}"
