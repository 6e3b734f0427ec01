"""Answers and tool arguments that mention the model's own markers, or hold values that are easy to corrupt."""

from __future__ import annotations

import json
import re
from types import SimpleNamespace
from typing import Any

import pytest

from meshmoe.chat.tools.model_formats import tool_format_of
from meshmoe.chat.tools.parser import MessageReader
from meshmoe.chat.tools.partial_calls import arguments_object
from tests.chat.tools.format_samples import MARKS

XML_FORMATS = ["qwen-coder", "glm", "minimax", "seed", "minicpm"]


def tokenizer_of(name: str) -> Any:
    return SimpleNamespace(chat_template=MARKS[name], added_tokens_encoder={})


def parsed(name: str, text: str, properties: dict[str, Any], reason: str = "stop") -> tuple[str, str, list[str]]:
    """The reasoning, the answer and each call's arguments, which must not depend on how the text is cut."""
    tokenizer = tokenizer_of(name)
    tools = [{"type": "function", "function": {"name": "f", "parameters": {"properties": properties}}}]
    results = []
    for size in (1, 3, len(text)):
        reader = MessageReader(tokenizer, tool_format_of(tokenizer), "", tools)
        parts = [part for at in range(0, len(text), size) for part in reader.read(text[at : at + size])]
        parts += reader.finish("", reason)
        reasoning, content = "".join(part.reasoning for part in parts), "".join(part.content for part in parts)
        results.append((reasoning, content, [part.call.arguments for part in parts if part.call]))
    assert results[0] == results[1] == results[2]
    return results[0]


def written(name: str, *arguments: dict[str, Any]) -> str:
    form = tool_format_of(tokenizer_of(name))
    assert form is not None
    return form.written([{"name": "f", "arguments": each} for each in arguments])


@pytest.mark.parametrize("name", [*XML_FORMATS, "hermes", "hunyuan", "nemotron 2"])
def test_an_argument_may_mention_end_tags(name: str) -> None:
    tags = ["tool_call", "function", "parameter", "param", "arg_value", "invoke", "tool_calls", "TOOLCALL"]
    calls = [
        {"a": "".join(f"  it ends with\n</{tag}>, " for tag in tags), "b": "last"},
        {},
        {"a": 'print("</tool_call>")'},
    ]
    _, content, found = parsed(name, written(name, *calls), {"a": {"type": "string"}})
    assert (content, [json.loads(each) for each in found]) == ("", calls)


@pytest.mark.parametrize("name", XML_FORMATS)
def test_a_call_that_is_cut_off_after_a_tag_is_not_valid_json(name: str) -> None:
    text = written(name, {"a": "<p>x</p>"})
    (arguments,) = parsed(name, text[: text.index("</p>") + 4], {}, "length")[2]
    assert arguments.startswith('{"a": "<p>x')
    assert arguments_object(arguments)["arguments"] == arguments


@pytest.mark.parametrize("name", XML_FORMATS)
def test_arguments_keep_their_types_and_digits(name: str) -> None:
    properties = {
        "id": {"type": "number"},
        "half": {"type": "number"},
        "left": {"anyOf": [{"type": "boolean"}, {"type": "null"}]},
        "right": {"$ref": "#/properties/left/anyOf/0"},
    }
    arguments = {"id": 2**63 - 1, "half": 0.5, "left": False, "right": True}
    assert parsed(name, written(name, arguments), properties)[2] == [json.dumps(arguments)]


@pytest.mark.parametrize("name", ["hermes", "qwen-coder", "glm", "kimi"])
@pytest.mark.parametrize("reasoning", ["", "Hm."])
def test_an_answer_may_mention_reasoning_tags(name: str, reasoning: str) -> None:
    answer = "Use `<think>` and `</think>`, or only <think>."
    text = (f"<think>{reasoning}</think>" if reasoning else "") + answer + written(name, {"a": "b"})
    assert parsed(name, text, {}) == (reasoning, answer, ['{"a": "b"}'])


@pytest.mark.parametrize("name", XML_FORMATS)
def test_calls_are_complete_when_the_request_also_has_a_response_schema(name: str) -> None:
    tokenizer = tokenizer_of(name)
    reader = MessageReader(tokenizer, tool_format_of(tokenizer), "", json_answer=True)
    parts = reader.read(written(name, {"a": "x"}, {"a": "y"})) + reader.finish("", "stop")
    assert [part.call and part.call.arguments for part in parts] == ['{"a": "x"}', '{"a": "y"}']


def test_special_tokens_are_hidden_in_the_reasoning_before_a_json_answer() -> None:
    tokenizer = tokenizer_of("hermes")
    reader = MessageReader(tokenizer, tool_format_of(tokenizer), "", special_tokens=re.compile("<x>"), json_answer=True)
    parts = reader.read_tokens(["<think>", "H", "<x>", "m", "</think>", '["<x>"]']) + reader.finish("", "stop")
    assert [(part.reasoning, part.content) for part in parts] == [("Hm", ""), ("", '["<x>"]')]


@pytest.mark.parametrize("name", ["hermes", "mistral"])
@pytest.mark.parametrize("answer", ["<<EOF", "<<<<<<< HEAD", "[[1, 2], [3]]"])
@pytest.mark.parametrize("json_answer", [False, True])
def test_an_answer_may_repeat_the_first_character_of_a_marker(name: str, answer: str, json_answer: bool) -> None:
    tokenizer = tokenizer_of(name)
    for pieces in (list(answer), [answer[:2], answer[2:]]):
        reader = MessageReader(tokenizer, tool_format_of(tokenizer), "", json_answer=json_answer)
        parts = reader.read_tokens(pieces) + reader.finish("", "stop")
        assert "".join(part.content for part in parts) == answer


@pytest.mark.parametrize(
    ("name", "text", "content"),
    [
        ("hermes", "CALL\n</tool_call>\nDone.", "Done."),
        ("hermes", "Done.\n</tool_call>", "Done."),
        ("qwen-coder", "So.\n</function>\nCALL\n</parameter>\n</function>\n</tool_call>", "So."),
        ("glm", "CALL</arg_value></tool_call>", ""),
        ("gemma", "CALL<tool_call|>", ""),
        ("hermes", "A call ends with </tool_call>", "A call ends with </tool_call>"),
        ("qwen-coder", "<function>\nf\n</function>", "<function>\nf\n</function>"),
        ("qwen-coder", "Add\n</function>\nthere.\n</func", "Add\n</function>\nthere.\n</func"),
    ],
)
def test_stray_end_tags_are_not_content(name: str, text: str, content: str) -> None:
    _, found, calls = parsed(name, text.replace("CALL", written(name, {"a": "b"})), {})
    assert (found.rstrip(), len(calls)) == (content, text.count("CALL"))
