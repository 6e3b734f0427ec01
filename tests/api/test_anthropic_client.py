"""``/v1/messages`` through Anthropic's client, with a model whose answers are written down (see `chatting`)."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import anthropic
import httpx2
import pytest

from meshmoe.client.answer import NO_TLS
from meshmoe.core.errors import ExpertUnavailableError
from tests.api.chatting import ChattingService
from tests.api.serving import Served

WEATHER: Any = {
    "name": "get_weather",
    "description": "The weather",
    "input_schema": {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]},
}
CALL = '<tool_call>{"name": "get_weather", "arguments": {"city": "Oslo"}}</tool_call>'
ASK: Any = {"model": "chatty", "max_tokens": 200, "messages": [{"role": "user", "content": "Cold in Oslo?"}]}


@pytest.fixture
def chatty(tmp_path: Path) -> Iterator[Served]:
    with Served(ChattingService(f"<think>Hm.</think>\n\nI look.\n{CALL}"), tmp_path / "m.sock") as served:
        yield served


@pytest.fixture
def client(chatty: Served) -> Iterator[anthropic.Anthropic]:
    http_client = httpx2.Client(transport=httpx2.HTTPTransport(verify=NO_TLS, uds=str(chatty.path)))
    with anthropic.Anthropic(base_url="http://localhost", api_key="x", max_retries=0, http_client=http_client) as made:
        yield made


@pytest.mark.parametrize("stream", [False, True])
def test_a_task_with_a_tool(client: anthropic.Anthropic, chatty: Served, stream: bool) -> None:
    def ask(**body: Any) -> anthropic.types.Message:
        if not stream:
            return client.messages.create(**body)
        with client.messages.stream(**body) as events:
            return events.get_final_message()

    asked = {**ASK, "tools": [WEATHER], "system": [{"type": "text", "text": "Be brief."}]}
    first = ask(**asked)
    thinking, said, use = first.content
    assert (thinking.type, said.type, use.type) == ("thinking", "text", "tool_use")
    assert (thinking.thinking, said.text, use.name, use.input) == ("Hm.", "I look.", "get_weather", {"city": "Oslo"})
    assert first.stop_reason == "tool_use"
    assert first.usage.input_tokens == len(chatty.service.requests[0].prompt_ids)
    assert first.usage.output_tokens > 20

    chatty.service.answers = ["Yes."]
    result = {"type": "tool_result", "tool_use_id": use.id, "content": [{"type": "text", "text": "-3"}]}
    history = [*ASK["messages"], {"role": "assistant", "content": first.content}, {"role": "user", "content": [result]}]
    second = ask(**{**asked, "messages": history})
    assert [(block.type, block.text) for block in second.content] == [("text", "Yes.")]
    assert second.stop_reason == "end_turn"
    told = f"<think>Hm.</think>\nI look.{CALL}"
    assert f"assistant\n{told}<|im_end|>\n<|im_start|>tool\n-3<|im_end|>" in chatty.service.prompt()
    assert "<|im_start|>system\nBe brief.<|im_end|>" in chatty.service.prompt()


def test_tokens_are_counted(client: anthropic.Anthropic, chatty: Served) -> None:
    counted = client.messages.count_tokens(model="chatty", messages=ASK["messages"], tools=[WEATHER])
    client.messages.create(**ASK, tools=[WEATHER])
    assert counted.input_tokens == len(chatty.service.requests[0].prompt_ids)


def test_what_is_asked_for(client: anthropic.Anthropic, chatty: Served) -> None:
    client.messages.create(
        **ASK,
        thinking={"type": "disabled"},
        stop_sequences=["END"],
        extra_body={"top_k": 5},
        tools=[WEATHER, {"type": "web_search_20250305", "name": "web_search"}],
        tool_choice={"type": "any", "disable_parallel_tool_use": True},
        system=[{"type": "text", "text": "x-anthropic-billing-header: 1"}, {"type": "text", "text": "Be brief."}],
    )
    sampling, prompt = chatty.service.requests[0].sampling, chatty.service.prompt()
    assert (sampling.max_tokens, sampling.top_k, sampling.stop) == (200, 5, ("END",))
    assert "get_weather" in sampling.json_schema
    assert "<think>\n\n</think>" in prompt
    assert "billing" not in prompt
    assert "web_search" not in prompt


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(
    ("asked", "text", "reason", "sequence"),
    [
        ({"max_tokens": 6}, "A long", "max_tokens", None),
        ({"stop_sequences": ["never", "swer"]}, "A long an", "stop_sequence", "swer"),
        ({"stop_sequences": ["never"]}, "A long answer.", "end_turn", None),
        ({"max_tokens": 10_000}, "A long answer.", "end_turn", None),
        ({"max_tokens": 0}, "", "max_tokens", None),
    ],
)
def test_why_it_ends(
    client: anthropic.Anthropic,
    chatty: Served,
    stream: bool,
    asked: dict[str, Any],
    text: str,
    reason: str,
    sequence: str | None,
) -> None:
    chatty.service.answers = ["A long answer."]
    if stream:
        with client.messages.stream(**{**ASK, **asked}) as events:
            answer = events.get_final_message()
    else:
        answer = client.messages.create(**{**ASK, **asked})
    assert "".join(block.text for block in answer.content) == text
    assert (answer.stop_reason, answer.stop_sequence) == (reason, sequence)
    assert (answer.usage.output_tokens == 0) == (asked.get("max_tokens") == 0)


def test_the_context_is_full(client: anthropic.Anthropic, chatty: Served) -> None:
    chatty.service.answers = ["A long answer."]
    chatty.service.context_tokens = (
        client.messages.count_tokens(model="chatty", messages=ASK["messages"]).input_tokens + 6
    )
    assert client.messages.create(**ASK).stop_reason == "model_context_window_exceeded"


def test_an_answer_that_the_client_begins(client: anthropic.Anthropic, chatty: Served) -> None:
    chatty.service.answers = [" -3 degrees."]
    begun = {"role": "assistant", "content": [{"type": "text", "text": "It has"}]}
    answer = client.messages.create(**{**ASK, "messages": [*ASK["messages"], begun]})
    assert answer.content[0].text == " -3 degrees."
    assert chatty.service.prompt().endswith("<|im_start|>assistant\nIt has")


def test_tools_that_the_client_runs(client: anthropic.Anthropic, chatty: Served) -> None:
    """They are offered by type, without a schema; the model has to be told one."""
    chatty.service.answers = ['<tool_call>{"name": "bash", "arguments": {"command": "ls"}}</tool_call>']
    tools: list[Any] = [
        {"type": "bash_20250124", "name": "bash"},
        {"type": "text_editor_20250728", "name": "str_replace_based_edit_tool"},
        {"type": "memory_20250818", "name": "memory"},
        {"type": "web_search_20260318", "name": "web_search"},
        {"type": "computer_toolset_20260801"},
    ]
    answer = client.messages.create(**ASK, tools=tools, tool_choice={"type": "tool", "name": "bash"})
    assert (answer.content[0].name, answer.content[0].input) == ("bash", {"command": "ls"})
    prompt = chatty.service.prompt()
    assert [name in prompt for name in ("view_range", "/memories", "web_search", "computer")] == [
        True,
        True,
        False,
        False,
    ]
    assert "command" in chatty.service.requests[0].sampling.json_schema


def test_tools_that_come_and_go(client: anthropic.Anthropic, chatty: Served) -> None:
    named = [{**WEATHER, "name": name} for name in ("one", "two", "three")]
    changes = [
        {"type": "tool_removal", "tool": {"type": "tool_reference", "name": "one"}},
        {"type": "tool_removal", "tool": {"type": "tool_reference", "name": "two"}},
        {"type": "tool_addition", "tool": {"type": "tool_reference", "name": "two"}},
        {"type": "tool_addition", "tool": {"type": "tool_definition", "definition": named[2]}},
    ]
    messages: Any = [*ASK["messages"], {"role": "system", "content": changes}, *ASK["messages"]]
    client.messages.create(**{**ASK, "messages": messages}, tools=named[:2])
    prompt = chatty.service.prompt()
    listed, _, later = prompt.partition("<|im_start|>user")
    assert [f'"name": "{name}"' in listed for name in ("one", "two", "three")] == [True, True, False]
    assert "no longer call the tool one" in later
    assert '"name": "three"' in later
    grammar = chatty.service.requests[0].sampling.json_schema
    assert [bool(re.search(rf"\b{name}\b", grammar)) for name in ("one", "two", "three")] == [False, True, True]


def test_a_tool_that_is_loaded_late_leaves_the_prefix_alone(client: anthropic.Anthropic, chatty: Served) -> None:
    search = {**WEATHER, "name": "search"}
    reference = {"type": "tool_reference", "tool_name": WEATHER["name"]}
    found: Any = [
        {"role": "assistant", "content": [{"type": "tool_use", "id": "a", "name": "search", "input": {}}]},
        {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "a", "content": [reference]}]},
    ]
    tools: Any = [{**WEATHER, "defer_loading": True}, search]
    for first_tools in (tools[1:], tools):
        client.messages.create(**ASK, tools=first_tools, thinking={"type": "adaptive"})
        before = chatty.service.prompt()
        client.messages.create(**{**ASK, "messages": ASK["messages"] + found}, tools=tools)
        assert chatty.service.prompt().startswith(before)
        assert f'"name": "{WEATHER["name"]}"' in chatty.service.prompt()


def test_nothing_is_dropped_in_silence(client: anthropic.Anthropic, chatty: Served) -> None:
    with pytest.raises(anthropic.BadRequestError, match="web_search"):
        client.messages.create(**ASK, tools=[{"type": "web_search_20250305", "name": "web_search"}])
    with pytest.raises(anthropic.BadRequestError, match="mcp_servers"):
        client.messages.create(**ASK, extra_body={"mcp_servers": [{"type": "url", "name": "files"}]})
    failed: Any = [{"role": "user", "content": [{"type": "tool_result", "tool_use_id": "a", "is_error": True}]}]
    client.messages.create(**{**ASK, "messages": failed})
    assert "Error" in chatty.service.prompt()


def test_an_effort_without_thinking_means_no_reasoning(client: anthropic.Anthropic, chatty: Served) -> None:
    for thinking, is_off in (({}, True), ({"thinking": {"type": "adaptive"}}, False)):
        client.messages.create(**ASK, extra_body={"output_config": {"effort": "high"}, **thinking})
        assert chatty.service.prompt().endswith("</think>\n\n") == is_off


@pytest.mark.parametrize("field", ["output_format", "output_config"])
def test_an_answer_in_a_schema(client: anthropic.Anthropic, chatty: Served, field: str) -> None:
    form = {"type": "json_schema", "schema": {"type": "object", "properties": {"degrees": {"type": "integer"}}}}
    client.messages.create(**ASK, extra_body={field: form if field == "output_format" else {"format": form}})
    assert "degrees" in chatty.service.requests[0].sampling.json_schema


def test_a_summary_is_refused(client: anthropic.Anthropic) -> None:
    """An answer in its place would be taken for one."""
    with pytest.raises(anthropic.BadRequestError, match="compaction"):
        client.messages.create(**ASK, extra_body={"compaction": {"type": "summarize"}})


def test_models(client: anthropic.Anthropic) -> None:
    (model,) = client.models.list()
    assert (model.type, model.display_name, model.max_input_tokens) == ("model", "chatty", 200_000)
    assert client.models.retrieve("chatty") == model


def test_images(client: anthropic.Anthropic, chatty: Served) -> None:
    image = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": "eA=="}}
    with pytest.raises(anthropic.BadRequestError, match="this model reads text"):
        client.messages.create(**{**ASK, "messages": [{"role": "user", "content": [image]}]})
    result = {"type": "tool_result", "tool_use_id": "a", "content": [image]}
    client.messages.create(**{**ASK, "messages": [{"role": "user", "content": [result]}]})
    assert "[image: this model reads text only]" in chatty.service.prompt(), "after it, the conversation goes on"


def test_a_tools_loop_sends_whole_conversations(client: anthropic.Anthropic, chatty: Served) -> None:
    """It begins with a thread, of which only what is new would follow; told that there are none, it sends all."""

    @anthropic.beta_tool
    def get_weather(city: str) -> str:
        """The weather."""
        return f"-3 in {city}"

    chatty.service.answers = [CALL, "Yes."]
    loop = client.beta.messages.tool_runner(**ASK, tools=[get_weather])
    assert loop.until_done().content[0].text == "Yes."
    assert "Cold in Oslo?" in chatty.service.prompt()
    assert "-3 in Oslo" in chatty.service.prompt()
    with pytest.raises(anthropic.BadRequestError, match="does not store conversations"):
        client.beta.messages.thread(model="chatty", max_tokens=5).send(ASK["messages"][0])


def test_errors_become_the_clients_exceptions(client: anthropic.Anthropic, chatty: Served) -> None:
    with pytest.raises(anthropic.NotFoundError) as unknown:
        client.messages.create(**{**ASK, "model": "claude"})
    assert unknown.value.body["error"]["type"] == "not_found_error"
    chatty.service.context_tokens = 20
    with pytest.raises(anthropic.BadRequestError, match="prompt is too long"):
        client.messages.create(**ASK)
    chatty.service.context_tokens = 20_000
    chatty.service.fail_after_answer = ExpertUnavailableError("expert 3/17 is gone")
    with pytest.raises(anthropic.APIStatusError, match="expert 3/17 is gone"):
        client.messages.create(**ASK)
    with pytest.raises(anthropic.APIStatusError, match="expert 3/17 is gone"), client.messages.stream(**ASK) as events:
        list(events)


def test_a_key(tmp_path: Path) -> None:
    with Served(ChattingService("Yes."), tmp_path / "m.sock", ("127.0.0.1", 0), api_key="right") as served:
        assert served.addresses is not None
        assert served.addresses.http is not None
        url = "http://{}:{}".format(*served.addresses.http)
        with anthropic.Anthropic(base_url=url, api_key="right", max_retries=0) as client:
            assert client.messages.create(**ASK).content[0].text == "Yes."
            with pytest.raises(anthropic.AuthenticationError, match="the API key is wrong"):
                client.with_options(api_key="wrong").messages.create(**ASK)
