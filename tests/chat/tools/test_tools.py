"""Tools and reasoning over the API, with a model whose answers are written down (see `chatting`)."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx2
import openai
import pytest

from meshmoe.client.answer import NO_TLS
from tests.api.chatting import ChattingService
from tests.api.serving import Served, events

WEATHER = {
    "type": "function",
    "function": {
        "name": "get_weather",
        "description": "The weather",
        "parameters": {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]},
    },
}
CALL = '<tool_call>{"name": "get_weather", "arguments": {"city": "Oslo"}}</tool_call>'
ASK = {"messages": [{"role": "user", "content": "Cold in Oslo?"}], "tools": [WEATHER]}


@pytest.fixture
def chatty(tmp_path: Path) -> Iterator[Served]:
    with Served(ChattingService(f"<think>\nHm.\n</think>\n\nI look.\n{CALL}\n{CALL}"), tmp_path / "m.sock") as served:
        yield served


def post(served: Served, **body: Any) -> Any:
    with served.client() as client:
        return client.post("/v1/chat/completions", json={**ASK, **body}).json()


def streamed(served: Served, **body: Any) -> list[dict[str, Any]]:
    with (
        served.client() as client,
        client.stream("POST", "/v1/chat/completions", json={**ASK, **body, "stream": True}) as response,
    ):
        *chunks, done = events(response)
    assert done == "[DONE]"
    return [json.loads(chunk)["choices"][0] for chunk in chunks]


def test_whole(chatty: Served) -> None:
    (choice,) = post(chatty)["choices"]
    message = choice["message"]
    assert (message["reasoning_content"], message["content"]) == ("Hm.", "I look.")
    assert [(call["type"], call["function"]) for call in message["tool_calls"]] == [
        ("function", {"name": "get_weather", "arguments": '{"city": "Oslo"}'})
    ] * 2
    assert len({call["id"] for call in message["tool_calls"]}) == 2
    assert choice["finish_reason"] == "tool_calls"
    assert '"name": "get_weather"' in chatty.service.prompt()
    assert chatty.service.prompt().endswith("<|im_start|>assistant\n")


PATCH = {"type": "custom", "custom": {"name": "patch", "description": "Edits."}}


def test_custom_tools(chatty: Served) -> None:
    chatty.service.answers = ['<tool_call>{"name": "patch", "arguments": {"input": "*** Begin"}}</tool_call>']
    asked: Any = {"tools": [WEATHER, PATCH], "tool_choice": {"type": "custom", "custom": {"name": "patch"}}}
    (call,) = post(chatty, **asked)["choices"][0]["message"]["tool_calls"]
    custom = {"name": "patch", "input": "*** Begin"}
    assert call == {"id": call["id"], "type": "custom", "custom": custom}
    (delta,) = [piece["delta"]["tool_calls"] for piece in streamed(chatty, **asked) if "tool_calls" in piece["delta"]]
    assert [each["custom"] for each in delta] == [custom]
    result = {"role": "tool", "tool_call_id": call["id"], "content": "fine"}
    post(chatty, messages=[*ASK["messages"], {"role": "assistant", "tool_calls": [call]}, result])
    assert '{"name": "patch", "arguments": {"input": "*** Begin"}}</tool_call>' in chatty.service.prompt()


def test_some_tools_are_allowed(chatty: Served) -> None:
    named = {"type": "function", "function": {"name": "get_weather"}}
    choice = {"type": "allowed_tools", "allowed_tools": {"mode": "required", "tools": [named]}}
    post(chatty, tools=[WEATHER, PATCH], tool_choice=choice)
    assert "patch" in chatty.service.prompt()
    assert "patch" not in chatty.service.requests[0].sampling.json_schema
    assert "get_weather" in chatty.service.requests[0].sampling.json_schema


def test_calls_as_they_were_written_before_there_were_several(chatty: Served) -> None:
    called = {"role": "assistant", "content": None, "function_call": {"name": "get_weather", "arguments": "{}"}}
    post(chatty, messages=[*ASK["messages"], called, {"role": "function", "name": "get_weather", "content": "-3"}])
    assert '<tool_call>{"name": "get_weather", "arguments": {}}</tool_call><|im_end|>\n' in chatty.service.prompt()
    assert "<|im_start|>tool\n-3<|im_end|>" in chatty.service.prompt()


def test_usage_in_detail(chatty: Served) -> None:
    usage = post(chatty, verbosity="low", reasoning_effort="low")["usage"]
    assert usage["completion_tokens_details"] == {"reasoning_tokens": len("\nHm.\n") + 1}
    assert usage["prompt_tokens_details"] == {"cached_tokens": 0}


def test_streamed(chatty: Served) -> None:
    chunks = streamed(chatty)
    deltas = [chunk["delta"] for chunk in chunks]
    assert "".join(delta.get("reasoning_content", "") for delta in deltas) == "Hm."
    assert "".join(delta.get("content", "") for delta in deltas) == "I look."
    calls = [call for delta in deltas for call in delta.get("tool_calls", ())]
    for index in (0, 1):
        first, *more = [call for call in calls if call["index"] == index]
        assert first["function"] == {"name": "get_weather", "arguments": ""}
        assert all(call.keys() == {"index", "function"} for call in more)
        assert "".join(call["function"]["arguments"] for call in more) == '{"city": "Oslo"}'
    assert [chunk["finish_reason"] for chunk in chunks][-2:] == [None, "tool_calls"]
    assert deltas[-1] == {}


def test_one_call_at_a_time(chatty: Served) -> None:
    assert len(post(chatty, parallel_tool_calls=False)["choices"][0]["message"]["tool_calls"]) == 1


def test_the_prompt_does_not_depend_on_the_tool_choice(chatty: Served) -> None:
    patch = {"type": "custom", "custom": {"name": "patch"}}
    some = {"type": "allowed_tools", "allowed_tools": {"mode": "auto", "tools": [patch]}}
    for choice in ("auto", "none", some, patch):
        message = post(chatty, tools=[WEATHER, PATCH], tool_choice=choice)["choices"][0]["message"]
        assert ("tool_calls" in message) == (choice == "auto") != ("Oslo" in message["content"])
        assert (chatty.service.requests[-1].sampling.json_schema is None) == (choice == "auto")
    assert len({request.prompt_ids for request in chatty.service.requests}) == 1


def test_a_custom_call_that_is_cut_off_is_an_invalid_function_call(chatty: Served) -> None:
    chatty.service.answers = ['<tool_call>{"name": "patch", "arguments": {"input": "*** Beg']
    (call,) = post(chatty, tools=[PATCH])["choices"][0]["message"]["tool_calls"]
    assert call["function"]["arguments"] == '{"input": "*** Beg", "input": null, "arguments": ""]'
    with chatty.client() as client:
        body = {"input": "Hi", "tools": [{"type": "custom", "name": "patch"}]}
        (item,) = client.post("/v1/responses", json=body).json()["output"]
    assert (item["type"], item["status"]) == ("function_call", "incomplete")


@pytest.mark.parametrize(
    ("fields", "reasons"),
    [
        *(({"reasoning_effort": word}, False) for word in ("off", "None", "disable", "no_think", False)),
        *(
            ({"reasoning": value}, False)
            for value in ({"effort": "none"}, {"enabled": False}, {"max_tokens": 0}, "off")
        ),
        ({"think": "false"}, False),
        ({"thinking": {"type": "enabled", "budget_tokens": 0}}, False),
        ({"chat_template_kwargs": {"enable_thinking": "false"}}, False),
        ({"chat_template_kwargs": {"thinking": False}}, False),
        ({"thinking": {"disabled": True}}, False),
        ({"thinking": {"enabled": False}}, False),
        ({"disable_thinking": True}, False),
        ({"extra_body": {"enable_thinking": False}}, False),
        ({"reasoning": {"effort": "High"}}, True),
        ({"thinking": {"type": "adaptive"}}, True),
        ({"reasoning_effort": "a little"}, None),
        ({"thinking": {"type": "perhaps"}}, None),
        ({"reasoning": {"exclude": True}}, None),
    ],
)
def test_a_reasoning_setting_is_obeyed_or_refused(chatty: Served, fields: Any, reasons: bool | None) -> None:
    chatty.service.answers = ["Yes."]
    with chatty.client() as client:
        for path in ("/v1/chat/completions", "/v1/responses", "/v1/messages", "/api/chat"):
            asked = {"input": "Hi"} if path == "/v1/responses" else {"messages": ASK["messages"]}
            response = client.post(path, json=asked | fields)
            assert response.status_code == (400 if reasons is None else 200)
            assert reasons is None or reasons != chatty.service.prompt().endswith("</think>\n\n")


def test_earlier_calls_reach_the_prompt(chatty: Served) -> None:
    chatty.service.answers = ["Yes."]
    call = {"id": "x1", "type": "function", "function": {"name": "get_weather", "arguments": '{"city": "Oslo"}'}}
    said = {"role": "assistant", "content": None, "tool_calls": [call], "reasoning_content": "Hm."}
    result = {"role": "tool", "tool_call_id": "x1", "content": [{"type": "text", "text": "-3"}]}
    answer = post(chatty, messages=[*ASK["messages"], said, result])
    assert answer["choices"][0]["message"] == {"content": "Yes.", "role": "assistant", "refusal": None}
    assert answer["choices"][0]["finish_reason"] == "stop"
    told = (
        '<think>Hm.</think>\n<tool_call>{"name": "get_weather", "arguments": {"city": "Oslo"}}</tool_call><|im_end|>\n'
    )
    assert f"<|im_start|>assistant\n{told}<|im_start|>tool\n-3<|im_end|>" in chatty.service.prompt()


def test_reasoning_is_switched_off(chatty: Served) -> None:
    chatty.service.answers = ["Yes."]
    for off in ({"chat_template_kwargs": {"enable_thinking": False}}, {"reasoning_effort": "none"}):
        assert post(chatty, **off)["choices"][0]["message"]["content"] == "Yes."
        assert chatty.service.prompt().endswith("<think>\n\n</think>\n\n")


def test_a_call_that_is_cut_off(chatty: Served) -> None:
    chatty.service.answers = [CALL]
    (choice,) = post(chatty, max_tokens=50)["choices"]
    (call,) = choice["message"]["tool_calls"]
    assert choice["finish_reason"] == "length"
    assert call["function"]["arguments"].endswith('"arguments": ""]')


def test_stops_and_log_probabilities_go_on_working(chatty: Served) -> None:
    chatty.service.answers = ["<think>a</think>b<|im_start|>c"]
    (choice,) = post(chatty, stop=["<|im_start|>"], logprobs=True)["choices"]
    assert (choice["message"]["content"], choice["finish_reason"]) == ("b", "stop")
    tokens = [entry["token"] for entry in choice["logprobs"]["content"]]
    assert tokens == ["<think>", "a", "</think>", "b", "<|im_start|>"]
    chunks = streamed(chatty, stop=["<|im_start|>"], logprobs=True)
    assert [entry["token"] for chunk in chunks for entry in (chunk["logprobs"] or {"content": ()})["content"]] == tokens


@pytest.mark.parametrize(
    ("body", "param", "words"),
    [
        ({"tool_choice": {"type": "function", "function": {"name": "f"}}}, "tool_choice", "no tool 'f'"),
        ({"tools": [], "tool_choice": "required"}, "tool_choice", "there are no tools"),
    ],
)
def test_choices_that_cannot_be(chatty: Served, body: dict[str, Any], param: str, words: str) -> None:
    error = post(chatty, **body)["error"]
    assert (error["param"], error["type"]) == (param, "invalid_request_error")
    assert words in error["message"]


@pytest.mark.parametrize("choice", ["auto", "required"])
def test_a_schema_with_nulls_for_what_it_has_not(chatty: Served, choice: str) -> None:
    """As programs in Go write a function without arguments."""
    empty = {"type": "object", "properties": None, "required": None}
    tool = {"type": "function", "function": {"name": "get_weather", "strict": None, "parameters": empty}}
    answer = post(chatty, tools=[tool], tool_choice=choice)
    assert answer["choices"][0]["finish_reason"] == "tool_calls"
    assert '"parameters": {"type": "object"}' in chatty.service.prompt()


def test_the_official_client(chatty: Served) -> None:
    http_client = httpx2.Client(transport=httpx2.HTTPTransport(verify=NO_TLS, uds=str(chatty.path)))
    with openai.OpenAI(base_url="http://localhost/v1", api_key="x", http_client=http_client) as client:
        whole = client.chat.completions.create(model="chatty", **ASK)
        with client.chat.completions.stream(model="chatty", **ASK) as stream:
            final = stream.get_final_completion()
        done = client.chat.completions.create(
            model="chatty",
            messages=[
                *ASK["messages"],
                whole.choices[0].message,
                {"role": "tool", "tool_call_id": "?", "content": "-3"},
            ],
        )
    for answer in (whole, final):
        calls = answer.choices[0].message.tool_calls or []
        assert [(call.function.name, call.function.arguments) for call in calls] == [
            ("get_weather", '{"city": "Oslo"}')
        ] * 2
        assert answer.choices[0].finish_reason == "tool_calls"
        assert answer.choices[0].message.reasoning_content == "Hm."  # type: ignore[attr-defined]
    assert done.choices[0].message.content == "I look."


def test_the_official_client_awaited(chatty: Served) -> None:
    async def names() -> list[str]:
        http_client = httpx2.AsyncClient(transport=httpx2.AsyncHTTPTransport(verify=NO_TLS, uds=str(chatty.path)))
        async with openai.AsyncOpenAI(base_url="http://localhost/v1", api_key="x", http_client=http_client) as client:
            whole = await client.chat.completions.create(model="chatty", **ASK)
            found = [call.function.name for call in whole.choices[0].message.tool_calls or []]
            async for chunk in await client.chat.completions.create(model="chatty", **ASK, stream=True):
                for call in chunk.choices[0].delta.tool_calls or []:
                    found += [call.function.name] if call.function and call.function.name else []
            return found

    assert asyncio.run(names()) == ["get_weather"] * 4
