from __future__ import annotations

import copy
import json
from typing import Any, ClassVar

import msgspec
import pytest

from meshmoe.api.prompt.request_body import schema_of
from meshmoe.chat.chat_body import ChatBody
from meshmoe.chat.chat_template import render_chat
from meshmoe.chat.control_tokens import encode_escaped
from meshmoe.core.errors import RequestError
from meshmoe.lab.models.tiny import byte_tokenizer
from tests.api.scripted import TEXT, tokenizer
from tests.api.serving import Served, events

HELLO = [{"role": "user", "content": "hello"}]


def test_answers(served: Served) -> None:
    with served.client() as client:
        answer = client.post("/v1/chat/completions", json={"messages": HELLO, "max_completion_tokens": 3}).json()
    assert answer["object"] == "chat.completion"
    assert answer["id"].startswith("chatcmpl-")
    text = tokenizer().decode(tokenizer().encode(TEXT)[:3])
    assert answer["choices"] == [
        {
            "index": 0,
            "message": {"content": text, "role": "assistant", "refusal": None},
            "logprobs": None,
            "finish_reason": "length",
        }
    ]
    assert answer["usage"]["completion_tokens"] == 3


def test_base_models_get_a_transcript(served: Served) -> None:
    messages = [
        {"role": "system", "content": "Be brief."},
        {"role": "user", "content": [{"type": "text", "text": "Hel"}, {"type": "text", "text": "lo."}]},
        {"role": "assistant", "content": "Good day."},
        {"role": "user", "content": "What is a mesh?"},
    ]
    with served.client() as client:
        client.post("/v1/chat/completions", json={"messages": messages, "max_tokens": 1, "stop": "END"})
    (request,) = served.service.requests
    expected = "Be brief.\n\nUser: Hello.\nAssistant: Good day.\nUser: What is a mesh?\nAssistant:"
    assert tokenizer().decode(request.prompt_ids) == expected
    assert request.sampling.stop == ("END", "\nUser:")


def test_without_max_tokens_the_context_is_the_limit(served: Served) -> None:
    with served.client() as client:
        answer = client.post("/v1/chat/completions", json={"messages": HELLO}).json()
    assert answer["usage"]["total_tokens"] == served.service.context_tokens


def test_stream(served: Served) -> None:
    body = {"messages": HELLO, "max_tokens": 3, "stream": True, "stream_options": {"include_usage": True}}
    with served.client() as client, client.stream("POST", "/v1/chat/completions", json=body) as response:
        lines = events(response)
    assert lines[-1] == "[DONE]"
    chunks = [json.loads(line) for line in lines[:-1]]
    assert all(chunk["object"] == "chat.completion.chunk" for chunk in chunks)
    assert chunks[0]["choices"][0]["delta"] == {"role": "assistant", "content": ""}
    *pieces, end, last = chunks[1:]
    pieces = [chunk["choices"][0]["delta"]["content"] for chunk in pieces]
    assert "".join(pieces) == tokenizer().decode(tokenizer().encode(TEXT)[:3])
    assert end["choices"][0] == {"index": 0, "delta": {}, "logprobs": None, "finish_reason": "length"}
    assert last["choices"] == []
    assert last["usage"]["completion_tokens"] == 3
    assert last["meshmoe"]["sent_bytes"] == 1000
    assert all(chunk["usage"] is None for chunk in chunks[:-1])


def test_logprobs(served: Served) -> None:
    body = {"messages": HELLO, "max_tokens": 2, "logprobs": True, "top_logprobs": 2}
    with served.client() as client:
        answer = client.post("/v1/chat/completions", json=body).json()
        with client.stream("POST", "/v1/chat/completions", json={**body, "stream": True}) as response:
            chunks = [json.loads(line) for line in events(response)[:-1]]
    content = answer["choices"][0]["logprobs"]["content"]
    assert [entry["token"] for entry in content] == [tokenizer().decode([i]) for i in tokenizer().encode(TEXT)[:2]]
    assert bytes(content[0]["bytes"]).decode() == content[0]["token"]
    assert [top["logprob"] for top in content[0]["top_logprobs"]] == [-0.5, -1.5]
    streamed = [e for c in chunks for e in (c["choices"][0]["logprobs"] or {"content": []})["content"]]
    assert streamed == content


class Templated:
    """A tokenizer with a template of its own, which insists on the user's beginning and on arguments as text."""

    chat_template = "{{ tools }} {{ enable_thinking }}"
    added_tokens_decoder: ClassVar[dict[int, Any]] = {}
    added_tokens_encoder: ClassVar[dict[str, int]] = {}

    def apply_chat_template(
        self,
        messages: list[dict[str, Any]],
        tools: Any = None,
        tokenize: bool = True,
        add_generation_prompt: bool = False,
        continue_final_message: bool = False,
        **kwargs: Any,
    ) -> str:
        assert tokenize is False
        if messages[0]["role"] != "user":
            raise ValueError("Conversation roles must alternate")
        if "unspeakable" in messages[0]["content"]:
            raise ValueError("A word is not allowed")
        text = "".join(str(sorted(kwargs.items())) * bool(kwargs))
        for message in messages:
            calls = "".join("!" + call["function"]["arguments"] for call in message.get("tool_calls", ()))
            text += f"<{message['role']}>{message['content']}{calls}"
        return text + "<assistant>" * add_generation_prompt + "</end>" * (not continue_final_message)


def chat(*messages: dict[str, Any], **fields: Any) -> ChatBody:
    return msgspec.convert({"messages": messages, **fields}, ChatBody)


HI = {"role": "user", "content": "hi"}


def test_who_had_nothing_to_say() -> None:
    messages = [HI, {"role": "assistant", "content": None, "tool_calls": []}, {"role": "tool", "content": None}, HI]
    assert render_chat(Templated(), chat(*messages)).text.startswith("<user>hi<assistant>(no answer)<tool><user>hi")


def test_images_that_a_tool_returns_are_named() -> None:
    content = [{"type": "text", "text": "See "}, {"type": "image_url", "image_url": {"url": "data:"}}]
    text = render_chat(Templated(), chat(HI, {"role": "tool", "content": content})).text
    assert "<tool>See [image_url: this model reads text only]" in text


@pytest.mark.parametrize(
    "form",
    [
        {"type": "json_schema", "json_schema": {"schema": {"type": "boolean"}}},
        {"type": "json_schema", "schema": {"type": "boolean"}},
        {"type": "json_object", "schema": {"type": "boolean"}},
    ],
)
def test_where_a_schema_may_stand(form: dict[str, Any]) -> None:
    assert schema_of(chat(HI, response_format=form)).constants == [True, False]


def test_a_models_own_template_is_used() -> None:
    prompt = render_chat(Templated(), chat(HI))
    assert (prompt.text, prompt.stops) == ("<user>hi<assistant></end>", ())
    assert render_chat(Templated(), chat(HI, add_generation_prompt=False)).text == "<user>hi</end>"


def test_a_message_is_continued() -> None:
    begun = {"role": "assistant", "content": "Good"}
    assert render_chat(Templated(), chat(HI, begun, continue_final_message=True)).text == "<user>hi<assistant>Good"
    assert render_chat(tokenizer(), chat(HI, begun, continue_final_message=True)).text == "User: hi\nAssistant: Good"


def test_template_variables() -> None:
    kwargs = {"enable_thinking": False, "documents": [1]}
    assert render_chat(Templated(), chat(HI, chat_template_kwargs=kwargs)).text.startswith(str(sorted(kwargs.items())))
    assert "('enable_thinking', False)" in render_chat(Templated(), chat(HI, reasoning_effort="none")).text
    assert "('enable_thinking', True)" in render_chat(Templated(), chat(HI, reasoning_effort="high")).text


def test_arguments_are_text_where_a_template_wants_that() -> None:
    call = {"id": "1", "type": "function", "function": {"name": "f", "arguments": '{"a":1}'}}
    body = chat(HI, {"role": "assistant", "content": None, "tool_calls": [call]})
    assert render_chat(Templated(), body).text == '<user>hi<assistant>!{"a": 1}<assistant></end>'


@pytest.mark.parametrize(
    ("body", "param", "words"),
    [
        (chat({"role": "user", "content": "unspeakable"}), "messages", "is not allowed"),
        (chat(HI, continue_final_message=True), "continue_final_message", "not the assistant's"),
        (
            chat(HI, continue_final_message=True, add_generation_prompt=True),
            "continue_final_message",
            "combined with add_generation_prompt",
        ),
        (chat(HI, chat_template_kwargs={"tokenize": True}), "chat_template_kwargs", "'tokenize' is reserved"),
    ],
)
def test_what_a_template_refuses_is_the_clients_error(body: ChatBody, param: str, words: str) -> None:
    with pytest.raises(RequestError, match=words) as caught:
        render_chat(Templated(), body)
    assert caught.value.param == param


def test_a_template_that_writes_calls_but_lists_no_tools() -> None:
    chosen = copy.copy(tokenizer())
    chosen.chat_template = "{% for m in messages %}<{{ m.role }}>{{ m.content }}{% endfor %}{# <tool_call> #}"
    text = render_chat(chosen, chat({"role": "system", "content": "Be brief."}, HI, tools=[TOOL])).text
    assert text.startswith('<system>Be brief.\n\nYou may call these functions:\n{"name": "f", ')
    assert '<tool_call>\n{"name": "function", "arguments": {"argument": "value"}}\n</tool_call><user>hi' in text


def test_calls_one_at_a_time_where_a_template_knows_no_others() -> None:
    chosen = copy.copy(tokenizer())
    chosen.chat_template = """{% for m in messages %}{% if m.tool_calls and m.tool_calls | length > 1 -%}
{{ raise_exception('This model only supports single tool-calls at once!') }}{% endif %}<{{ m.role }}>{{ m.content }}
{%- for c in m.tool_calls or [] %}{{ c.function.name }}{% endfor %}{% endfor %}{# <tool_call> #}"""
    calls = [{"id": name, "type": "function", "function": {"name": name, "arguments": "{}"}} for name in "fgh"]
    results = [{"role": "tool", "tool_call_id": name, "content": f"of {name}"} for name in "gf"]
    body = chat(HI, {"role": "assistant", "content": "So:", "tool_calls": calls}, *results, HI)
    told = "<user>hi<assistant>So:f<tool>of f<assistant>g<tool>of g<assistant>h<user>hi"
    assert render_chat(chosen, body).text == told


def test_a_template_that_goes_through_tools_that_are_none() -> None:
    chosen = copy.copy(tokenizer())
    chosen.chat_template = "{% for t in tools %}{{ t }}{% endfor %}{% for m in messages %}{{ m.content }}{% endfor %}"
    assert render_chat(chosen, chat(HI)).text == "hi"


STRICT = """{% for m in messages %}{% if m.role == 'system' and not loop.first -%}
{{ raise_exception('A system message may only come first.') }}{% endif %}<{{ m.role }}>{{ m.content }}
{%- for call in m.tool_calls or [] %}{% for name, value in call.function.arguments | items -%}
({{ name }}={{ value }}){% endfor %}{% endfor %}{% endfor %}"""
ALTERNATING = """{% for m in messages %}{% if m.role != ('user', 'assistant')[loop.index0 % 2] -%}
{{ raise_exception('Roles must alternate.') }}{% endif %}<{{ m.role }}>{{ m.content }}{% endfor %}"""
SILENT = """<{{ messages[0].role }}>{{ messages[0].content }}
{%- for m in messages[1:] if m.role != 'system' %}<{{ m.role }}>{{ m.content }}{% endfor %}"""


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        ('{"a": "say "x""}', '(arguments={"a": "say "x""})'),
        ('{"a": 1', '(arguments={"a": 1)'),
        ("[1]", "(arguments=[1])"),
        ('"x"', "(arguments=x)"),
        ("null", ""),
        ("", ""),
        (None, ""),
        ({"a": 1}, "(a=1)"),
        ('{"a": 1}', "(a=1)"),
    ],
)
def test_calls_that_a_model_once_wrote_wrongly(arguments: Any, told: str) -> None:
    strict = copy.copy(tokenizer())
    strict.chat_template = STRICT
    call = {"id": "1", "type": "function", "function": {"name": "f", "arguments": arguments}}
    body = chat(HI, {"role": "assistant", "tool_calls": [call]}, {"role": "system", "content": "Now."}, HI)
    assert render_chat(strict, body).text == f"<user>hi<assistant>{told}<user>Now.<user>hi"


@pytest.mark.parametrize(
    ("template", "roles", "told"),
    [
        (STRICT, "ssu", "<system>0\n\n1<user>2"),
        (STRICT, "sduas", "<system>0\n\n1<user>2<assistant>3<user>4"),
        (STRICT, "suasu", "<system>0<user>1<assistant>2<user>3<user>4"),
        (SILENT, "suasu", "<system>0<user>1<assistant>2<user>3<user>4"),
        (ALTERNATING, "suasu", "<user>0\n\n1<assistant>2<user>3\n\n4"),
        (ALTERNATING, "s", "<user>0"),
        (ALTERNATING, "uaau", "<user>0<assistant>1\n\n2<user>3"),
    ],
)
def test_system_messages_where_a_template_allows_none(template: str, roles: str, told: str) -> None:
    strict = copy.copy(tokenizer())
    strict.chat_template = template
    names = {"s": "system", "d": "developer", "u": "user", "a": "assistant"}
    messages = [{"role": names[role], "content": str(at)} for at, role in enumerate(roles)]
    assert render_chat(strict, chat(*messages)).text == told


CALL = {"id": "1", "type": "function", "function": {"name": "f", "arguments": "{}"}}
TOOL = {"type": "function", "function": {"name": "f"}}


@pytest.mark.parametrize(
    ("message", "fields", "param", "words"),
    [
        ({"role": "tool", "content": "x"}, {}, "messages[0].role", "does not support tools"),
        ({"role": "king", "content": "x"}, {}, "messages[0].role", "is not one of"),
        ({"role": "user"}, {}, "messages[0].content", "no text"),
        ({"role": "assistant", "tool_calls": [CALL]}, {}, "messages[0].role", "does not support tools"),
        ({"role": "user", "content": [{"type": "image_url"}]}, {}, "messages[0].content", "image_url"),
        ({"role": "user", "content": [{"type": "text"}]}, {}, "messages[0].content", "text"),
        (HI, {"tools": [TOOL]}, "tools", "no chat template"),
        (HI, {"tools": [TOOL], "tool_choice": "required"}, "tools", "no chat template"),
        (HI, {"tool_choice": "required"}, "tool_choice", "there are no tools"),
        (HI, {"chat_template_kwargs": {"a": 1}}, "chat_template_kwargs", "no chat template"),
    ],
)
def test_what_a_base_model_cannot(message: dict[str, Any], fields: dict[str, Any], param: str, words: str) -> None:
    with pytest.raises(RequestError, match=words) as caught:
        render_chat(tokenizer(), chat(message, **fields))
    assert caught.value.param == param


def test_calls_in_the_text_where_a_template_knows_none() -> None:
    """Granite's and LFM2's know roles and texts only: the model has to see what it called, and who answers."""
    simple = byte_tokenizer()
    simple.chat_template = (
        "{% for t in tools or [] %}{{ t.function.name }} {% endfor %}{# <|tool_call|> #}"
        "{% for m in messages %}<{{ m.role }}>{{ m.content }}{% endfor %}"
    )
    calls = [{"id": "1", "type": "function", "function": {"name": "f", "arguments": '{"a": "</s>"}'}}]
    called = {"role": "assistant", "content": None, "tool_calls": calls}
    result = {"role": "tool", "tool_call_id": "1", "content": "3"}
    prompt = render_chat(simple, chat({"role": "user", "content": "Hi"}, called, result))
    text = simple.decode(encode_escaped(simple, prompt.text, special_tokens=False))
    assert text == '<user>Hi<assistant><|tool_call|>[{"name": "f", "arguments": {"a": "</s>"}}]<tool_response>3'
