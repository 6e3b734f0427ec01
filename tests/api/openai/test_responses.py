"""``/v1/responses`` through the official client, with a model whose answers are written down (see `chatting`)."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx2
import openai
import pydantic
import pytest

from meshmoe.api.openai import response_store
from meshmoe.client.answer import NO_TLS
from meshmoe.core.errors import ExpertUnavailableError
from tests.api.chatting import ChattingService
from tests.api.serving import Served

WEATHER: Any = {
    "type": "function",
    "name": "get_weather",
    "parameters": {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]},
}
CALL = '<tool_call>{"name": "get_weather", "arguments": {"city": "Oslo"}}</tool_call>'


@pytest.fixture
def chatty(tmp_path: Path) -> Iterator[Served]:
    with Served(ChattingService(f"<think>Hm.</think>\n\nI look.\n{CALL}"), tmp_path / "m.sock") as served:
        yield served


@pytest.fixture
def client(chatty: Served) -> Iterator[openai.OpenAI]:
    http_client = httpx2.Client(transport=httpx2.HTTPTransport(verify=NO_TLS, uds=str(chatty.path)))
    with openai.OpenAI(base_url="http://localhost/v1", api_key="x", max_retries=0, http_client=http_client) as made:
        yield made


def test_a_conversation_with_a_tool(client: openai.OpenAI, chatty: Served) -> None:
    asked: list[Any] = [{"role": "user", "content": "Cold in Oslo?"}]
    first = client.responses.create(model="chatty", instructions="Be brief.", input=asked, tools=[WEATHER])
    reasoning, said, call = first.output
    assert (reasoning.type, said.type, call.type) == ("reasoning", "message", "function_call")
    assert (first.output_text, first.status) == ("I look.", "completed")
    assert (call.name, call.arguments) == ("get_weather", '{"city": "Oslo"}')
    assert first.usage is not None
    assert first.usage.output_tokens_details.reasoning_tokens >= 3
    assert first.usage.total_tokens == first.usage.input_tokens + first.usage.output_tokens

    chatty.service.answers = ["Yes."]
    result = {"type": "function_call_output", "call_id": call.call_id, "output": "-3"}
    second = client.responses.create(model="chatty", input=[*asked, *first.output, result], tools=[WEATHER])
    assert second.output_text == "Yes."
    told = '<think>Hm.</think>\nI look.<tool_call>{"name": "get_weather", "arguments": {"city": "Oslo"}}</tool_call>'
    assert f"assistant\n{told}<|im_end|>\n<|im_start|>tool\n-3<|im_end|>" in chatty.service.prompt()
    assert "<|im_start|>system\nBe brief.<|im_end|>" in chatty.service.prompt(0)


def test_functions_in_a_namespace(client: openai.OpenAI, chatty: Served) -> None:
    chatty.service.answers = [CALL.replace("get_weather", "sky__get_weather")]
    tools: Any = [{"type": "namespace", "name": "sky", "description": "Up there", "tools": [WEATHER]}]
    (call,) = client.responses.create(model="chatty", input="Cold?", tools=tools).output
    assert call.type == "function_call"
    assert (call.namespace, call.name) == ("sky", "get_weather")
    client.responses.create(model="chatty", input=["Cold?", call][1:], tools=tools)
    assert '<tool_call>{"name": "sky__get_weather"' in chatty.service.prompt()


def test_what_runs_at_openai_is_left_out(client: openai.OpenAI, chatty: Served) -> None:
    """Codex always brings the first of these; the model does without."""
    others: Any = [
        {"type": "web_search", "external_web_access": False},
        {"type": "shell", "environment": {"type": "container_auto"}},
    ]
    answer = client.responses.create(model="chatty", input="Cold?", tools=[*others, WEATHER])
    assert [tool.to_dict() for tool in answer.tools] == [WEATHER]
    assert "get_weather" in chatty.service.prompt()
    assert "shell" not in chatty.service.prompt()


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(
    ("tool", "arguments", "called"),
    [
        (
            {
                "type": "custom",
                "name": "patch",
                "format": {"type": "grammar", "syntax": "lark", "definition": 'start: "*** Begin"'},
            },
            {"input": "*** Begin"},
            {"type": "custom_tool_call", "input": "*** Begin"},
        ),
        ({"type": "shell"}, {"commands": ["ls"]}, {"type": "shell_call", "action": {"commands": ["ls"]}}),
        (
            {"type": "tool_search", "execution": "client", "parameters": {"type": "object"}},
            {"query": "x"},
            {"type": "tool_search_call", "execution": "client", "arguments": {"query": "x"}},
        ),
        ({"type": "local_shell"}, {"command": ["ls"]}, {"type": "local_shell_call"}),
        (
            {"type": "apply_patch"},
            {"type": "delete_file", "path": "a"},
            {"type": "apply_patch_call", "operation": {"type": "delete_file", "path": "a"}},
        ),
    ],
)
def test_tools_that_the_client_runs(
    client: openai.OpenAI, chatty: Served, stream: bool, tool: Any, arguments: Any, called: dict[str, Any]
) -> None:
    name = tool.get("name", tool["type"])
    chatty.service.answers = [f"<tool_call>{json.dumps({'name': name, 'arguments': arguments})}</tool_call>"]
    asked: Any = {"model": "chatty", "input": "Do it.", "tools": [tool], "tool_choice": {"type": tool["type"]}}
    asked["tool_choice"] |= {"name": name} if "name" in tool else {}
    if stream:
        with client.responses.stream(**asked) as events:
            answer = events.get_final_response()
    else:
        answer = client.responses.create(**asked)
    (call,) = answer.output
    told = call.to_dict(exclude_none=True)
    assert called.items() <= told.items()
    assert told["call_id"]
    assert "start: " in chatty.service.prompt() or tool["type"] != "custom"
    chatty.service.answers = ["Done."]
    result = {"type": f"{told['type']}_output", "call_id": told["call_id"], "output": "fine"}
    client.responses.create(model="chatty", input=[{"role": "user", "content": "Do it."}, told, result])
    prompt = chatty.service.prompt()
    assert f'<tool_call>{{"name": "{name}", "arguments": {{' in prompt
    assert "<|im_start|>tool\nfine<|im_end|>" in prompt


def test_tools_that_came_up_in_the_conversation(client: openai.OpenAI, chatty: Served) -> None:
    asked: Any = [
        {"role": "user", "content": "Cold?"},
        {"type": "tool_search_call", "call_id": "c", "execution": "client", "arguments": {"query": "weather"}},
        {"type": "tool_search_output", "call_id": "c", "execution": "client", "tools": [WEATHER]},
        {"type": "additional_tools", "role": "developer", "tools": [{"type": "custom", "name": "patch"}]},
    ]
    answer = client.responses.create(model="chatty", input=asked)
    assert answer.output[-1].type == "function_call"
    prompt = chatty.service.prompt()
    assert [f'"name": "{name}", "description"' in prompt for name in ("get_weather", "patch")] == [True, True]
    search: Any = [{"type": "tool_search", "execution": "client"}]
    for count in (1, 4):
        client.responses.create(model="chatty", input=asked[:count], tools=search)
    assert chatty.service.prompt().startswith(chatty.service.prompt(-2))
    assert '"name": "patch", "description"' in chatty.service.prompt()


def test_a_conversation_can_go_on_at_openai(client: openai.OpenAI) -> None:
    answer = client.responses.create(model="chatty", input="Cold?", tools=[WEATHER])
    assert [item.id.partition("_")[0] for item in answer.output] == ["rs", "msg", "fc"]


def test_some_tools_are_allowed(client: openai.OpenAI, chatty: Served) -> None:
    other = {**WEATHER, "name": "other"}
    choice: Any = {"type": "allowed_tools", "mode": "required", "tools": [{"type": "function", "name": "get_weather"}]}
    client.responses.create(model="chatty", input="Cold?", tools=[WEATHER, other], tool_choice=choice)
    grammar = chatty.service.requests[0].sampling.json_schema
    assert "get_weather" in grammar
    assert "other" not in grammar


def test_input_items_come_in_pages(client: openai.OpenAI) -> None:
    answer = client.responses.create(model="chatty", input=[{"role": "user", "content": str(at)} for at in range(23)])
    assert len(client.responses.input_items.list(answer.id).data) == 20
    pages = client.responses.input_items.list(answer.id, order="asc", limit=10)
    assert [len(page.data) for page in pages.iter_pages()] == [10, 10, 3]
    assert [item.content[0].text for item in pages] == list(map(str, range(23)))
    with pytest.raises(openai.BadRequestError, match="limit"):
        client.responses.input_items.list(answer.id, limit=0)
    with pytest.raises(openai.NotFoundError, match="no input item"):
        client.responses.input_items.list(answer.id, after="msg_other")
    with pytest.raises(openai.BadRequestError, match="background"):
        client.responses.retrieve(answer.id, stream=True)


@pytest.mark.parametrize(("asked", "served"), [("flex", "flex"), ("auto", "default"), (None, None)])
def test_responses_name_their_service_tier(client: openai.OpenAI, asked: Any, served: Any) -> None:
    chat: Any = {"model": "chatty", "messages": [{"role": "user", "content": "Hi"}], "service_tier": asked}
    answers = [
        client.responses.create(model="chatty", input="Cold?", service_tier=asked),
        client.chat.completions.create(**chat),
        list(client.chat.completions.create(**chat, stream=True))[-1],
    ]
    assert [answer.service_tier for answer in answers] == [served] * 3


def test_stored_responses(client: openai.OpenAI) -> None:
    answer = client.responses.create(model="chatty", input="Cold?")
    assert client.responses.retrieve(answer.id) == answer
    second = client.responses.create(model="chatty", input="And?", previous_response_id=answer.id)
    asked = list(client.responses.input_items.list(second.id, order="asc"))
    assert [item.type for item in asked] == ["message", *(item.type for item in answer.output), "message"]
    assert [asked[at].content[0].text for at in (0, -1)] == ["Cold?", "And?"]
    assert [item.id for item in client.responses.input_items.list(second.id)] == [item.id for item in asked][::-1]
    client.responses.delete(answer.id)
    with pytest.raises(openai.NotFoundError, match="was not found"):
        client.responses.retrieve(answer.id)
    with pytest.raises(openai.BadRequestError, match="was not found"):
        client.responses.create(model="chatty", input="And?", previous_response_id=answer.id)
    unstored = client.responses.create(model="chatty", input="Cold?", store=False)
    with pytest.raises(openai.NotFoundError):
        client.responses.retrieve(unstored.id)


def test_tokens_are_counted_and_old_turns_left_out(client: openai.OpenAI, chatty: Served) -> None:
    said: Any = [{"role": ("user", "assistant")[at % 2], "content": f"{at:02}" * 50} for at in range(9)]
    chatty.service.context_tokens = 10_000
    count = client.responses.input_tokens.count(model="chatty", input=said).input_tokens
    client.responses.create(model="chatty", input=said)
    assert count == len(chatty.service.requests[0].prompt_ids)
    chatty.service.context_tokens = count - 1
    with pytest.raises(openai.BadRequestError, match="maximum context length"):
        client.responses.create(model="chatty", input=said)
    client.responses.create(model="chatty", input=said, truncation="auto")
    assert said[0]["content"] not in chatty.service.prompt()
    assert said[-1]["content"] in chatty.service.prompt()


def test_streamed(client: openai.OpenAI) -> None:
    with client.responses.stream(model="chatty", input="Cold in Oslo?", tools=[WEATHER]) as stream:
        events = list(stream)
        final = stream.get_final_response()
    whole = client.responses.create(model="chatty", input="Cold in Oslo?", tools=[WEATHER])
    assert [event.sequence_number for event in events] == sorted({event.sequence_number for event in events})
    assert [event.type for event in events[:3]] == [
        "response.created",
        "response.in_progress",
        "response.output_item.added",
    ]
    assert events[-1].type == "response.completed"
    assert "".join(event.delta for event in events if event.type == "response.output_text.delta") == "I look."
    assert "".join(event.delta for event in events if event.type == "response.reasoning_text.delta") == "Hm."
    kinds = [item.type for item in whole.output]
    assert [item.type for item in final.output] == kinds == ["reasoning", "message", "function_call"]
    assert final.output_text == whole.output_text


def test_an_answer_in_a_schema(client: openai.OpenAI, chatty: Served) -> None:
    class Cold(pydantic.BaseModel):
        degrees: int

    chatty.service.answers = ['{"degrees": -3}']
    answer = client.responses.parse(model="chatty", input="Cold in Oslo?", text_format=Cold)
    assert answer.output_parsed == Cold(degrees=-3)
    assert "degrees" in chatty.service.requests[0].sampling.json_schema


@pytest.mark.parametrize("name", ["max_output_tokens", "max_tokens", "max_completion_tokens"])
def test_what_ends_early(client: openai.OpenAI, chatty: Served, name: str) -> None:
    chatty.service.answers = ["A long answer."]
    answer = client.responses.create(model="chatty", input="?", extra_body={name: 6})
    assert (answer.output_text, answer.status) == ("A long", "incomplete")
    assert answer.incomplete_details is not None
    assert answer.incomplete_details.reason == "max_output_tokens"


@pytest.mark.parametrize(
    ("more", "param"),
    [
        ({"previous_response_id": "resp_1"}, "previous_response_id"),
        ({"input": [{"type": "item_reference", "id": "x"}]}, "input[0].id"),
        ({"background": True}, "background"),
    ],
)
def test_what_is_not_here_is_refused_by_name(client: openai.OpenAI, more: dict[str, Any], param: str) -> None:
    with pytest.raises(openai.BadRequestError) as refused:
        client.responses.create(**{"model": "chatty", "input": "?", **more})
    assert refused.value.param == param


@pytest.mark.parametrize("stream", [False, True])
def test_what_was_said_can_be_named(client: openai.OpenAI, chatty: Served, stream: bool) -> None:
    """By the last response, and by each item, as Vercel's AI SDK does."""
    asked: Any = {"role": "user", "content": "Cold in Oslo?"}
    if stream:
        with client.responses.stream(model="chatty", input=[asked], tools=[WEATHER]) as events:
            first = events.get_final_response()
    else:
        first = client.responses.create(model="chatty", instructions="Be brief.", input=[asked], tools=[WEATHER])
    chatty.service.answers = ["Yes."]
    result: Any = {"type": "function_call_output", "call_id": first.output[2].call_id, "output": "-3"}
    named: Any = [{"type": "item_reference", "id": item.id} for item in first.output]
    second = client.responses.create(model="chatty", input=[result], previous_response_id=first.id, tools=[WEATHER])
    client.responses.create(model="chatty", input=[asked, *named, result], tools=[WEATHER])
    client.responses.create(model="chatty", input=[asked, *first.output, result], tools=[WEATHER])
    by_response, by_items, whole = (chatty.service.prompt(request) for request in (1, 2, 3))
    assert by_response == by_items == whole
    client.responses.create(model="chatty", input="And?", previous_response_id=second.id)
    assert "-3<|im_end|>\n<|im_start|>assistant\nYes.<|im_end|>\n<|im_start|>user\nAnd?" in chatty.service.prompt()


def test_what_is_not_stored_or_long_ago(client: openai.OpenAI, chatty: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(response_store, "KEPT_BYTES_MAX", 2_000)
    chatty.service.answers = ["x" * 300]
    unstored = client.responses.create(model="chatty", input="?", store=False)
    first, *_, last = (client.responses.create(model="chatty", input="?") for _ in range(9))
    client.responses.create(model="chatty", input="?", previous_response_id=last.id)
    for gone in (unstored, first):
        with pytest.raises(openai.BadRequestError, match="send the whole conversation as input"):
            client.responses.create(model="chatty", input="?", previous_response_id=gone.id)


def test_hints_are_taken(client: openai.OpenAI) -> None:
    text: Any = {"verbosity": "low"}
    assert client.responses.create(model="chatty", input="?", text=text, reasoning={"effort": "low"}).output_text


def test_an_error_in_a_stream_is_raised(client: openai.OpenAI, chatty: Served) -> None:
    chatty.service.fail_after_answer = ExpertUnavailableError("expert 3/17 is gone")
    with pytest.raises(openai.APIError, match="expert 3/17 is gone"):
        list(client.responses.create(model="chatty", input="?", stream=True))
