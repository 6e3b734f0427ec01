"""Every item and block of a request takes effect, or is refused by its name."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx2
import msgspec
import pytest

from meshmoe.api.anthropic import MessagesBody, as_chat
from tests.api.chatting import ChattingService
from tests.api.serving import Served

RESPONSES = "/v1/responses"
MESSAGES = "/v1/messages"
CHAT = "/v1/chat/completions"
USER = {"role": "user", "content": "And now?"}
ANSWER = {"role": "assistant", "content": "So."}


@pytest.fixture(scope="module")
def chatty(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    directory: Path = tmp_path_factory.mktemp("api")
    with Served(ChattingService("Yes."), directory / "m.sock") as served:
        yield served


def ask(served: Served, path: str, *messages: dict[str, Any], **more: Any) -> httpx2.Response:
    with served.client() as client:
        return client.post(path, json={"input" if path == RESPONSES else "messages": messages, "stream": False, **more})


def read(served: Served, path: str, *messages: dict[str, Any], **more: Any) -> str:
    answer = ask(served, path, *messages, **more)
    assert answer.status_code == 200, answer.text
    return str(served.service.prompt())


def update(**settings: Any) -> dict[str, Any]:
    return {"type": "configuration_update", **settings}


def function(name: str) -> dict[str, Any]:
    return {"type": "function", "name": name, "parameters": {"type": "object"}}


@pytest.mark.parametrize("path", [RESPONSES, MESSAGES, CHAT])
@pytest.mark.parametrize("role", ["system", "user", "assistant"])
@pytest.mark.parametrize("fields", [{}, {"shape": "round"}, {"text": "See", "shape": "round"}])
def test_a_block_of_unknown_type_is_refused_wherever_it_is(chatty, path, role, fields):
    message = {"role": role, "content": [{"type": "hologram", **fields}]}
    answer = ask(chatty, path, USER, message, ANSWER, USER)
    assert (answer.status_code, "'hologram'" in answer.text) == (400, True)


@pytest.mark.parametrize("kind", ["hologram", "hologram_call", "hologram_output", "mcp_approval_response"])
def test_an_item_of_unknown_type_is_refused(chatty, kind):
    error = ask(chatty, RESPONSES, USER, {"type": kind, "call_id": "c", "shape": "round"}).json()["error"]
    assert (error["param"], repr(kind) in error["message"]) == ("input[1].type", True)


def test_an_update_has_the_effect_of_the_same_fields_of_the_request(chatty):
    def generation(*items, **fields):
        assert ask(chatty, RESPONSES, *items, seed=1, **fields).status_code == 200
        return chatty.service.requests[-1]

    text = {"format": {"type": "json_schema", "name": "a", "schema": {"type": "string"}}}
    plain = generation(USER)
    for setting in ({"text": text}, {"reasoning": {"effort": "none"}}):
        assert generation(update(**setting), USER) == generation(USER, **setting) != plain
    undone = update(text={"format": {"type": "text"}}, reasoning={"effort": "high"})
    assert generation(update(text=text), USER, undone, reasoning={"effort": "none"}) == generation(
        USER, reasoning={"effort": "high"}
    )
    replaced = update(tools={"replace": [{"definition": function("new")}]})
    assert generation(replaced, USER, tools=[function("old")]) == generation(USER, tools=[function("new")])


def test_later_updates_change_the_tools_and_keep_the_start_of_the_prompt(chatty):
    tools = [function("first"), {"type": "namespace", "name": "files", "tools": [function("read"), function("write")]}]
    write = {"type": "function", "namespace": "files", "name": "write"}
    start = read(chatty, RESPONSES, USER, tools=tools)
    changed = update(tools={"add": [{"definition": function("late")}], "remove": [write]})
    stored = ask(chatty, RESPONSES, USER, ANSWER, changed, USER, tools=tools).json()["id"]

    def may_call(name, *items):
        choice = {"type": "function", "name": name}
        return ask(
            chatty, RESPONSES, *items, USER, tools=tools, previous_response_id=stored, tool_choice=choice
        ).is_success

    prompt = chatty.service.prompt()
    assert prompt.startswith(start)
    assert 'no longer call the tool files__write.\nYou can now call these tools too:\n{"name": "late"' in prompt
    assert [may_call(name) for name in ("first", "late", "files__read", "files__write")] == [True, True, True, False]
    assert may_call("files__write", update(tools={"add": [{"reference": write}]}))
    assert not may_call("first", update(tools={"replace": []}))


@pytest.mark.parametrize(
    ("item", "named"),
    [
        (update(temperature=0), "only reasoning, text and tools"),
        (update(reasoning={"experimental": {"persistent": {"deadline": "24h"}}}), "experimental"),
        (update(tools={"rename": []}), "rename"),
        (update(tools={"add": [{"reference": {"type": "function", "name": "f"}}]}), "defined before"),
    ],
)
def test_an_update_that_cannot_be_applied_is_refused(chatty, item, named):
    answer = ask(chatty, RESPONSES, USER, item)
    assert (answer.status_code, named in answer.text) == (400, True)


@pytest.mark.parametrize(
    ("item", "shown"),
    [
        ({"type": "current_time_reminder", "current_time": "2027-01-02T09:00:00Z"}, "2027-01-02T09:00:00Z"),
        ({"type": "agent_message", "author": "a", "content": [{"type": "input_text", "text": "Go"}]}, "From a:\nGo"),
        ({"type": "program_output", "call_id": "c", "result": "42"}, "42"),
        ({"type": "apply_patch_call_output", "call_id": "c", "status": "failed"}, "failed"),
        ({"type": "function_call_output", "call_id": "c", "output": [1, 2]}, "[1,2]"),
        ({"type": "computer_call", "call_id": "c", "actions": [{"type": "click"}]}, "click"),
        (
            {"type": "shell_call_output", "call_id": "c", "output": [{"outcome": {"type": "exit", "exit_code": 3}}]},
            "Exit code 3",
        ),
    ],
)
def test_what_an_item_says_reaches_the_model(chatty, item, shown):
    assert shown in read(chatty, RESPONSES, USER, item, USER)


def test_an_item_without_a_result_leaves_no_empty_turn(chatty):
    searched = {"type": "web_search_call", "id": "w", "action": {"type": "search"}}
    assert read(chatty, RESPONSES, USER, searched, USER) == read(chatty, RESPONSES, USER, USER)


def test_anthropics_system_messages_can_expire_and_set_the_effort(chatty):
    reminder = {"role": "system", "content": "Hurry.", "clear_at": "next_user_message"}
    assert "Hurry." in read(chatty, MESSAGES, USER, reminder)
    assert "Hurry." not in read(chatty, MESSAGES, USER, reminder, ANSWER, USER)
    body = {
        "messages": [USER, {"role": "system", "output_config": {"effort": "low"}}],
        "thinking": {"type": "adaptive"},
    }
    assert (
        as_chat(msgspec.convert(body | {"output_config": {"effort": "high"}}, MessagesBody)).reasoning_effort == "low"
    )


def test_anthropics_compaction_keeps_its_tools_and_a_tool_its_examples(chatty):
    tool = {"name": "late", "input_schema": {"type": "object"}, "input_examples": [{"city": "Brno"}]}
    added = {"type": "tool_addition", "tool": {"type": "tool_definition", "definition": tool}}
    summary = {"role": "assistant", "content": [{"type": "compaction", "content": "So far.", "tool_changes": [added]}]}
    prompt = read(chatty, MESSAGES, USER, summary, USER, tool_choice={"type": "tool", "name": "late"})
    assert ("So far." in prompt, "Brno" in prompt) == (True, True)


def test_a_call_in_a_users_message_is_refused(chatty):
    call = {"role": "user", "content": [{"type": "tool_use", "id": "a", "name": "f", "input": {}}]}
    assert "a tool_use block belongs" in ask(chatty, MESSAGES, call).text


@pytest.mark.parametrize("path", [RESPONSES, MESSAGES, CHAT, "/api/chat"])
def test_a_tool_of_unknown_type_is_refused_beside_a_function(chatty, path):
    known = {RESPONSES: function("f"), MESSAGES: {"name": "f"}}.get(
        path, {"type": "function", "function": {"name": "f"}}
    )
    answer = ask(chatty, path, USER, tools=[known, {"type": "hologram", "name": "show"}])
    assert (answer.status_code, "'hologram'" in answer.text) == (400, True)


@pytest.mark.parametrize(
    ("path", "known", "kinds"),
    [
        (
            RESPONSES,
            function("f"),
            (
                "web_search web_search_2025_08_26 web_search_preview file_search tool_search mcp code_interpreter "
                "clock image_generation programmatic_tool_calling computer computer_use_preview video_read"
            ),
        ),
        (
            MESSAGES,
            {"name": "f"},
            (
                "web_search_20260318 web_fetch_20260318 code_execution_20260521 advisor_20260301 mcp_toolset "
                "tool_search_tool_bm25 computer_20251124 computer_toolset_20260801 browser_toolset_20260801"
            ),
        ),
    ],
)
def test_the_vendors_own_tools_are_skipped(chatty, path, known, kinds):
    tools = [known, *({"type": kind} for kind in kinds.split())]
    assert read(chatty, path, USER, tools=tools) == read(chatty, path, USER, tools=[known])
    assert ask(chatty, path, USER, tools=tools).json()["meshmoe"]["dropped"]["tools"] == len(tools) - 1


@pytest.mark.parametrize("role", ["system", "user", "assistant"])
def test_the_model_can_tell_the_authors_of_one_role_apart(chatty, role):
    first = {"role": role, "name": "Ada", "content": "Tea."}
    second = {"role": role, "name": "Ben", "content": "Coffee."}
    prompt = read(chatty, CHAT, USER, first, second, USER)
    assert ("Ada: Tea." in prompt, "Ben: Coffee." in prompt) == (True, True)


def test_the_name_of_a_role_or_of_the_only_assistant_changes_nothing(chatty):
    named = read(chatty, CHAT, USER | {"name": "user"}, ANSWER | {"name": "agent"}, USER)
    assert named == read(chatty, CHAT, USER, ANSWER, USER)


def test_the_audio_of_a_message_is_read_noted_or_refused(chatty):
    def spoken(**audio):
        return {"role": "assistant", "audio": {"id": "audio_1", **audio}}

    assert read(chatty, CHAT, USER, spoken(transcript="So."), USER) == read(chatty, CHAT, USER, ANSWER, USER)
    assert read(chatty, CHAT, USER, ANSWER | {"audio": None}, USER) == read(chatty, CHAT, USER, ANSWER, USER)
    assert "[audio: " in read(chatty, CHAT, USER, spoken(), USER)
    answer = ask(chatty, CHAT, USER | {"audio": {"data": "UklGRg==", "format": "wav"}})
    assert (answer.status_code, "'audio'" in answer.text) == (400, True)


@pytest.mark.parametrize("path", [RESPONSES, MESSAGES, CHAT])
def test_the_items_of_a_tools_result_do_not_run_together(chatty, path):
    items = [{"type": "text", "text": "12"}, {"type": "text", "text": "34"}]
    results = {
        RESPONSES: {"type": "function_call_output", "call_id": "c", "output": items},
        MESSAGES: {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "c", "content": items}]},
        CHAT: {"role": "tool", "tool_call_id": "c", "content": items},
    }
    assert "12\n34" in read(chatty, path, USER, results[path])
