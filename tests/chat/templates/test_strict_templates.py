"""Random conversations through small templates, each as strict as a published one."""

import re
from itertools import permutations

import pytest

from meshmoe.chat.chat_body import CalledFunction, CalledTool, ChatBody, ChatMessage
from meshmoe.chat.chat_template import render_chat
from meshmoe.chat.chat_variants import paired
from meshmoe.chat.content import IMAGE
from meshmoe.lab.models.tiny import byte_tokenizer
from tests.api.chatting import CHATML
from tests.chat.templates.conversations import TOOLS, faults_of

ALTERNATES = (
    "{% set turn = namespace(user=true) %}{% for m in messages if not m.tool_calls and m.role != 'tool' %}"
    "{% if not m.content or (m.role == 'system' and not loop.first) %}{{ raise_exception('no') }}{% endif %}"
    "{% if m.role != 'system' %}{% if (m.role == 'user') != turn.user %}{{ raise_exception('alternate') }}{% endif %}"
    "{% set turn.user = not turn.user %}{% endif %}{% endfor %}"
)
HOISTS_SYSTEM = (
    "{% for m in messages if m.role == 'system' %}{{ m.content }}{% endfor %}"
    "{% set messages = messages | rejectattr('role', 'equalto', 'system') | list %}"
)
NEEDS_CALL = (
    "{% for m in messages if m.role != 'system' %}"
    "{% if m.role == 'tool' and (loop.first or not (loop.previtem.tool_calls or loop.previtem.role == 'tool')) %}"
    "{{ raise_exception('no call') }}{% endif %}{% endfor %}"
)
DROPS_REASONING = CHATML.replace(
    "if message.reasoning_content",
    "if message.reasoning_content and (clear_thinking is false or loop.revindex < 3)",
)


def tokenizer_with(template):
    tokenizer = byte_tokenizer()
    tokenizer.chat_template = template
    return tokenizer


@pytest.mark.slow
@pytest.mark.parametrize(
    "template",
    [ALTERNATES + CHATML, HOISTS_SYSTEM + CHATML, DROPS_REASONING],
    ids=["Mistral", "DeepSeek", "GLM"],
)
def test_every_conversation_is_served_and_extends_its_prompt(template):
    tokenizer = tokenizer_with(template)
    assert {seed: faults for seed in range(20) if (faults := faults_of(tokenizer, seed))} == {}


def test_results_find_their_calls():
    calls = [CalledTool(CalledFunction(name, {})) for name in ("read", "write")]
    messages = [
        ChatMessage("tool", "STRAY"),
        ChatMessage("assistant", "", calls),
        ChatMessage("user", "BETWEEN"),
        ChatMessage("tool", "WRITTEN", name="write"),
        ChatMessage("tool", "READ"),
    ]
    named = CHATML.replace("{{ message.content }}", "{{ message.name }}:{{ message.content }}")
    text = render_chat(tokenizer_with(NEEDS_CALL + named), ChatBody(messages=messages, tools=TOOLS)).text
    places = [text.index(part) for part in ("STRAY", "read:READ", "write:WRITTEN", "BETWEEN")]
    assert places == sorted(places)


@pytest.mark.parametrize("count", [1, 2, 3])
def test_a_result_has_the_place_of_its_call_whichever_tool_finishes_first(count):
    tokenizer = tokenizer_with(CHATML)
    calls = [CalledTool(CalledFunction("read", {"path": name}), name) for name in "abc"]
    for finished in permutations("abc", count):
        results = [ChatMessage("tool", f"RESULT-{name}", tool_call_id=name) for name in finished]
        messages = [ChatMessage("user", "Go."), ChatMessage("assistant", "", calls), *results]
        text = render_chat(tokenizer, ChatBody(messages=messages, tools=TOOLS)).text
        expected = [name if name in finished else "" for name in "abc" if name <= max(finished)]
        assert re.findall(r"RESULT-(\w)|\(no result\)", text) == expected


def test_results_with_images_keep_their_order_and_their_calls():
    calls = [{"id": name, "function": {"name": "read"}} for name in "abc"]
    results = [{"role": "tool", "content": IMAGE, "tool_call_id": name} for name in "ca"]
    caller, *ordered = paired([{"role": "assistant", "content": "", "tool_calls": calls}, *results])
    assert [call["id"] for call in caller["tool_calls"]] == ["c", "a", "b"]
    assert [result["tool_call_id"] for result in ordered] == ["c", "a"]
