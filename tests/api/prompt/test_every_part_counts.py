"""Changing any one part of a request changes what the model gets, or is refused. Earlier requests change nothing.

The exceptions are the fields that the docs list as ignored, and those that only shape the response.
"""

import base64
import copy
import hashlib
import re
from contextlib import ExitStack
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshmoe.api.anthropic import MessagesBody
from meshmoe.api.ollama import GenerateBody, OllamaChatBody
from meshmoe.api.openai.completions import CompletionBody
from meshmoe.api.openai.response_input import ResponsesBody
from meshmoe.chat.chat_body import ChatBody
from meshmoe.chat.images import PreparedImage
from meshmoe.core.errors import RequestError
from tests.api.chatting import CHATML, ChattingService, chat_tokenizer
from tests.api.serving import Served

REFERENCE = (Path(__file__).parents[3] / "docs/reference.md").read_text(encoding="utf-8")
IGNORED = set(re.findall(r"`(\w+)`", REFERENCE.partition("## Ignored request fields")[2].partition("##")[0]))
OF_THE_RESPONSE = {"stream", "stream_options", "return_progress", "store", "keep_alive", "echo"}
OF_LONG_PROMPTS = {"truncate", "truncation"}
OF_OTHER_TOKENIZERS = {"add_special_tokens"}

CONTENT = (
    "{% if message.content is string %}{{ message.content }}{% else %}"
    "{% for part in message.content %}{{ part.text or '<img>' }}{% endfor %}{% endif %}"
    "{{ message.tool_call_id }}{{ message.name if message.role == 'tool' }}"
    "{% for call in message.tool_calls or [] %}{{ call.id }}{% endfor %}"
)
TEMPLATE = "{{ style }}{{ reasoning_effort }}" + CHATML.replace("{{ message.content }}", CONTENT)


class Vision:
    """Shows an image as its digest."""

    unsupported_reason = ""
    places = ()

    async def mark(self):
        return "<img>"

    async def look(self, data):
        if not data.startswith(b"\x89PNG"):
            raise RequestError("an image cannot be read")
        return PreparedImage(b"", hashlib.sha256(data).hexdigest(), 1, {})

    def place(self, request, looks):
        return request


class Encoded(str):
    """A file's content in base64, after a prefix."""

    __slots__ = ("content", "prefix")

    def __new__(cls, content, prefix=""):
        encoded = super().__new__(cls, prefix + base64.b64encode(content).decode())
        encoded.content = content
        encoded.prefix = prefix
        return encoded


def image(name, prefix="data:image/png;base64,"):
    return Encoded(b"\x89PNG\0" + name.encode(), prefix)


FILE = Encoded(b"Net 900", "data:text/plain;base64,")
SCHEMA = {"type": "object", "properties": {"city": {"type": "string", "description": "Where"}}, "required": ["city"]}
FUNCTION = {"name": "weather", "description": "Tells it", "parameters": SCHEMA}
CALL = {"name": "weather", "arguments": '{"city": "Brno"}'}
RICH = {
    "/v1/chat/completions": {
        "messages": [
            {"role": "system", "content": "Be brief."},
            {"role": "user", "name": "Ada", "content": [{"type": "image_url", "image_url": {"url": image("a")}}]},
            {
                "role": "assistant",
                "content": "Wait.",
                "reasoning_content": "Hm.",
                "tool_calls": [{"id": "a", "function": CALL}],
            },
            {"role": "tool", "tool_call_id": "a", "content": "Rain"},
            {"role": "assistant", "content": "Wet."},
            {
                "role": "user",
                "content": [
                    {"type": "file", "file": {"filename": "a.txt", "file_data": FILE}},
                    {"type": "image_url", "image_url": {"url": image("b")}},
                    {"type": "text", "text": "And?"},
                ],
            },
        ],
        "tools": [
            {"type": "function", "function": FUNCTION},
            {"type": "custom", "custom": {"name": "note", "description": "Keeps it"}},
        ],
    },
    "/v1/responses": {
        "instructions": "Be brief.",
        "input": [
            {"role": "user", "content": [{"type": "input_image", "image_url": image("a")}]},
            {"type": "reasoning", "summary": [{"text": "Hm."}]},
            {"type": "function_call", "call_id": "a", **CALL},
            {"type": "function_call_output", "call_id": "a", "output": "Rain"},
            {"role": "assistant", "content": [{"type": "output_text", "text": "Wet."}]},
            {"role": "user", "content": [{"type": "input_file", "filename": "a.txt", "file_data": FILE}]},
        ],
        "tools": [{"type": "function", **FUNCTION}, {"type": "web_search"}],
    },
    "/v1/messages": {
        "system": [{"type": "text", "text": "Be brief."}],
        "messages": [
            {"role": "user", "content": [{"type": "image", "source": {"data": image("a", "")}}]},
            {
                "role": "assistant",
                "content": [
                    {"type": "thinking", "thinking": "Hm."},
                    {"type": "tool_use", "id": "a", "name": "weather", "input": {"city": "Brno"}},
                ],
            },
            {
                "role": "user",
                "content": [{"type": "tool_result", "tool_use_id": "a", "content": "Rain", "is_error": True}],
            },
            {"role": "assistant", "content": "Wet."},
            {
                "role": "user",
                "content": [{"type": "document", "title": "A", "source": {"type": "text", "data": "Net"}}],
            },
        ],
        "tools": [
            {"name": "weather", "description": "Tells it", "input_schema": SCHEMA},
            {"type": "web_search_20260318"},
        ],
    },
    "/api/chat": {
        "messages": [
            {"role": "system", "content": "Be brief."},
            {"role": "user", "content": "See", "images": [image("a", "")]},
            {
                "role": "assistant",
                "thinking": "Hm.",
                "tool_calls": [{"function": {"name": "weather", "arguments": {"city": "Brno"}}}],
            },
            {"role": "tool", "tool_name": "weather", "content": "Rain"},
            {"role": "assistant", "content": "Wet."},
            {"role": "user", "content": "And?", "images": [image("b", "")]},
        ],
        "tools": [{"type": "function", "function": FUNCTION}],
        "options": {"seed": 1, "num_predict": 9, "stop": ["a"], "top_k": 3, "repeat_penalty": 1.5, "repeat_last_n": 5},
    },
    "/api/generate": {"system": "Be brief.", "prompt": "See", "images": [image("a", "")], "format": SCHEMA},
    "/v1/completions": {"prompt": ["One", "Two"], "stop": ["a", "b"], "logit_bias": {"5": 1}, "seed": 1},
}
BODIES = dict(
    zip(RICH, (ChatBody, ResponsesBody, MessagesBody, OllamaChatBody, GenerateBody, CompletionBody), strict=True)
)

OTHER_SCHEMA = {"type": "boolean"}
VALUES = {
    "model": "another",
    "temperature": 0.3,
    "top_p": 0.3,
    "top_k": 7,
    "min_p": 0.3,
    "frequency_penalty": 0.3,
    "presence_penalty": 0.3,
    "repetition_penalty": 1.3,
    "repeat_last_n": 7,
    "logit_bias": {"7": 2},
    "n": 2,
    "max_tokens": 7,
    "max_completion_tokens": 7,
    "max_output_tokens": 7,
    "num_predict": 7,
    "stop": ["z"],
    "stop_sequences": ["z"],
    "stop_token_ids": [7],
    "seed": 7,
    "ignore_eos": True,
    "skip_special_tokens": False,
    "cache_salt": "z",
    "meshmoe": {"drafts": "off"},
    "logprobs": True,
    "top_logprobs": 2,
    "response_format": {"type": "json_schema", "schema": OTHER_SCHEMA},
    "format": OTHER_SCHEMA,
    "text": {"format": {"type": "json_schema", "schema": OTHER_SCHEMA}},
    "output_config": {"format": {"schema": OTHER_SCHEMA}},
    "output_format": {"schema": OTHER_SCHEMA},
    "options": {"temperature": 0.3},
    "chat_template_kwargs": {"style": "terse"},
    "tool_choice": "required",
    "parallel_tool_calls": False,
    "continue_final_message": True,
    "add_generation_prompt": False,
    "previous_response_id": "resp_7",
    "system": "Be kind.",
    "prompt": "Three",
    "suffix": "z",
    "raw": True,
    "context": [7],
    "template": "{{ .Prompt }}",
    "compaction": {},
    "thread": {},
    "disable_thinking": True,
    "resumption": {"token": "z"},
}
"""A value for every field that differs from its default."""

ONLY_WITH = {
    "parallel_tool_calls": {"tool_choice": "required"},
    "top_logprobs": {"logprobs": True},
    "disable_thinking": {"thinking": True},
}
"""The fields that limit what another one asks for."""


def switches(is_on):
    values = {"reasoning_effort": "high" if is_on else "none", "reasoning": {"enabled": is_on}}
    values |= {"extra_body": {"thinking": is_on}}
    return values | dict.fromkeys(("think", "thinking", "enable_thinking"), is_on)


@pytest.fixture(scope="module")
def serve(tmp_path_factory):
    """Starts a server, and returns a function that gives the outcome of a request."""
    tokenizer = copy.copy(chat_tokenizer())
    tokenizer.chat_template = TEMPLATE

    def start(vision):
        service = ChattingService("true", tokenizer=tokenizer)
        service.vision = vision
        served = stack.enter_context(Served(service, tmp_path_factory.mktemp("api") / "m.sock"))
        client = stack.enter_context(served.client())

        def outcome(path, body):
            service.requests.clear()
            answer = client.post(path, json={**body, "stream": False})
            assert answer.status_code < 500, answer.text
            return sorted(service.requests, key=repr) or answer.status_code

        return outcome

    with ExitStack() as stack:
        yield start


def changes(value, where=""):
    """Yield every way to change one value or to remove one item, each with its place."""
    if isinstance(value, dict):
        for name, member in value.items():
            if name != "type" or value[name] in ("object", "string"):  # A part's type follows from its fields.
                for place, changed in changes(member, f"{where}.{name}"):
                    yield place, {**value, name: changed}
    elif isinstance(value, list):
        for at, item in enumerate(value):
            yield f"{where}[{at}] removed", [*value[:at], *value[at + 1 :]]
            for place, changed in changes(item, f"{where}[{at}]"):
                yield place, [*value[:at], changed, *value[at + 1 :]]
    elif isinstance(value, Encoded):
        yield where, Encoded(value.content + b"1", value.prefix)
        yield f"{where} damaged", Encoded(b"\0", value.prefix)
    elif isinstance(value, bool):
        yield where, not value
    else:
        yield where, value + type(value)(1)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("path", RICH)
def test_every_message_image_file_and_tool_counts(serve, path):
    outcome = serve(Vision())
    first = outcome(path, RICH[path])
    assert isinstance(first, list)
    assert [place for place, body in changes(RICH[path]) if outcome(path, body) == first] == []


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("path", RICH)
def test_every_field_counts_unless_the_docs_list_it_as_ignored(serve, path):
    outcome = serve(Vision())
    body = {name: value for name, value in RICH[path].items() if name not in ("options", "format")}
    body["max_tokens"] = 2
    assert isinstance(outcome(path, body), list)
    values = VALUES | switches(path == "/v1/messages")
    fields = set(BODIES[path].__struct_fields__) - IGNORED - OF_THE_RESPONSE - OF_LONG_PROMPTS - OF_OTHER_TOKENIZERS
    assert fields - values.keys() - body.keys() == set()

    def counts(name):
        other = body | {key: value for key, value in ONLY_WITH.get(name, {}).items() if key in fields}
        return outcome(path, other) != outcome(path, other | {name: values[name]})

    assert [name for name in sorted(fields & values.keys()) if not counts(name)] == []


REQUESTS = [(path, body) for path, rich in RICH.items() for body in (rich, *(one for _, one in changes(rich)))]


@pytest.mark.slow
@pytest.mark.parametrize("vision", [None, Vision()], ids=["text", "vision"])
def test_earlier_requests_change_nothing(serve, vision):
    forwards = serve(vision)
    expected = [forwards(*request) for request in REQUESTS]
    backwards = serve(vision)
    assert [backwards(*request) for request in reversed(REQUESTS)] == expected[::-1]

    @settings(max_examples=30, derandomize=True, deadline=None)
    @given(st.lists(st.integers(0, len(REQUESTS) - 1), min_size=2, max_size=4))
    def in_any_order(order):
        assert [backwards(*REQUESTS[at]) for at in order] == [expected[at] for at in order]

    in_any_order()
