"""What models write, taken apart: whole, and cut at every place.

The texts are in the forms that the models' own documents show (harmony's format guide, MiniMax's tool calling guide,
the chat templates of the others), with one content for all.
"""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import Any

import pytest

from meshmoe.chat.tools import model_formats
from meshmoe.chat.tools.parser import MessageReader
from tests.chat.tools.format_samples import ARGUMENTS, MARKS, OWN, SAID, TEXTS, THOUGHT, TOOLS, model, together
from tests.variants import slow_except

CALLS = [("get_weather", json.loads(ARGUMENTS))] * 2


def read(
    name: str, *pieces: str, reason: str = "stop", opening: str = "", **options: Any
) -> tuple[str, str, list[Any]]:
    tokenizer = model(name)
    reader = MessageReader(tokenizer, model_formats.tool_format_of(tokenizer), opening, TOOLS, **options)
    return together([part for piece in pieces for part in reader.read(piece)] + reader.finish("", reason))


strides = pytest.mark.parametrize("stride", slow_except([1, 11], 11))
"""The distance between the places where a text is cut, in characters."""


@strides
@pytest.mark.parametrize("name", TEXTS)
def test_whole_and_in_pieces(name: str, stride: int) -> None:
    text = TEXTS[name]
    cuts = [(text[:at], text[at:]) for at in range(0, len(text) + 1, stride)]
    for pieces in [*cuts, tuple(text), tuple(text[at : at + 7] for at in range(0, len(text), 7))]:
        reasoning, content, calls = read(name, *pieces)
        assert (reasoning, content) == (THOUGHT, SAID), pieces
        assert [(called, json.loads(arguments)) for called, arguments in calls] == CALLS, pieces


@strides
@pytest.mark.parametrize("name", TEXTS)
def test_half_a_call_is_no_call(name: str, stride: int) -> None:
    """Wherever the text is cut off, what looks complete is complete."""
    text = TEXTS[name]
    for end in range(0, len(text), stride):
        for _, arguments in read(name, text[:end], reason="length")[2]:
            try:
                whole = json.loads(arguments)
            except ValueError:
                continue
            assert whole == json.loads(ARGUMENTS), text[:end]


@pytest.mark.parametrize("name", TEXTS)
def test_what_is_said_without_marks_stays_as_it_is(name: str) -> None:
    text = "1 < 2, [a], {b} and `to=c`\n\n  x\n"
    if name == "harmony":
        assert read(name, *f"<|channel|>final<|message|>{text}") == ("", text, [])
    assert read(name, *text) == ("", text, [])


def test_the_template_may_have_begun_the_reasoning() -> None:
    assert read("hermes", "a</think>b", opening="<|im_start|>assistant\n<think>\n") == ("a", "b", [])
    assert read("hermes", "\nb", opening="<|im_start|>assistant\n<think>\n\n</think>\n\n") == ("", "b", [])
    assert read("hermes", " b", opening="<|im_start|>assistant\na", going_on=True) == ("", " b", [])


def test_one_call_only() -> None:
    assert len(read("hermes", TEXTS["hermes"], one_call=True)[2]) == 1


@pytest.mark.parametrize(
    ("body", "call"),
    [
        ('{"name": "f", "arguments": {"a": "x\ny"}}', ("f", '{"a": "x\\ny"}')),
        ('{"name": "f"}', ("f", "{}")),
        ('{"name": "f", "arguments": "{\\"a\\": 1}"}', ("f", '{"a": 1}')),
        ('{"name": "f", "arguments": {"a": oops}}', ("f", '{"arguments": "oops}}\\n"]')),
    ],
)
def test_calls_with_mistakes(body: str, call: tuple[str, str]) -> None:
    assert read("hermes", f"<tool_call>\n{body}\n</tool_call>")[2] == [call]


@pytest.mark.parametrize(
    ("written", "value"),
    [
        ("True", True),
        ("null", None),
        ("-2.5", -2.5),
        (r'"a\nb, c=d)"', "a\nb, c=d)"),
        ("'it's'", "it's"),
        ("""'print("hi")'""", 'print("hi")'),
        ("{'on': True, \"n\": [1, null]}", {"on": True, "n": [1, None]}),
        ("'a\nb'", "a\nb"),
        ("oslo", "oslo"),
    ],
)
def test_calls_as_in_python(written: str, value: Any) -> None:
    text = f"<|tool_call_start|>[Calendar.add-event(x={written}, y=1), g()]<|tool_call_end|>"
    (name, arguments), other = read("lfm", *text)[2]
    assert (name, json.loads(arguments), other) == ("Calendar.add-event", {"x": value, "y": 1}, ("g", "{}"))


@pytest.mark.parametrize(
    ("city", "near", "wanted"),
    [
        ("<![CDATA[a < b\n]]>", "['x', None]", {"city": "a < b\n", "near": ["x", None]}),
        ("['x']", "no list", {"city": "['x']", "near": "no list"}),
        ("a[b[0]]>", "[]", {"city": "a[b[0]]>", "near": []}),
    ],
)
def test_unquoted_values_in_cdata_or_pythons_syntax(city: str, near: str, wanted: Any) -> None:
    text = f'<function name="get_weather"><param name="city">{city}</param><param name="near">{near}</param></function>'
    assert json.loads(read("minicpm", *text)[2][0][1]) == wanted


def test_kimi_calls_a_tool_while_it_reasons() -> None:
    call = "<|tool_call_begin|>functions.f:0<|tool_call_argument_begin|>{}"
    assert read("kimi", f"<think>So{call}{call}") == ("So", "", [("f", "{}")] * 2)


def test_what_reads_like_a_call_is_text_where_there_are_no_tools() -> None:
    text = '{"name": "Oslo", "parameters": {"a": 1}}'
    tokenizer = model("llama")
    for tools, calls in ((TOOLS, [("Oslo", '{"a": 1}')]), ([], [])):
        reader = MessageReader(tokenizer, model_formats.tool_format_of(tokenizer), "", tools)
        assert together([*reader.read(text), *reader.finish("", "stop")]) == ("", "" if calls else text, calls)


def test_a_bracket_too_many_behind_a_call() -> None:
    assert read("hermes", '<tool_call>{"name": "f", "arguments": {}}}</tool_call>')[2] == [("f", "{}")]


def test_what_is_no_call_is_shown() -> None:
    assert read("hermes", "So:\n<tool_call>[1, 2]</tool_call>") == ("", "So:\n[1, 2]", [])


def test_gemmas_nested_arguments() -> None:
    text = '<|tool_call>call:f{list:[<|"|>a, b:c<|"|>,{x-y:1}],<|"|>k<|"|>:{n:null}}<tool_call|>'
    ((_, arguments),) = read("gemma", *text)[2]
    assert json.loads(arguments) == {"list": ["a, b:c", {"x-y": 1}], "k": {"n": None}}


def test_a_tokenizers_own_template_goes_before() -> None:
    tokenizer = model("hermes", response_template=OWN)
    text = 'a)) b !!{"name": "f", "arguments": {"x": 1}}??'
    for cut in range(len(text)):
        reader = MessageReader(tokenizer, model_formats.tool_format_of(tokenizer), "((<|me|>((")
        parts = [*reader.read(text[:cut]), *reader.read(text[cut:]), *reader.finish("", "stop")]
        assert together(parts) == ("a", "b", [("f", '{"x": 1}')])
    assert OWN["fields"]["content"]["optional"] is False, "it is the tokenizer's"  # type: ignore[index]


def test_a_template_that_fails_loses_nothing(caplog: pytest.LogCaptureFixture) -> None:
    calls = {"open": "!!", "close": "??", "content": "int"}
    template = {"start_anchor": "<|me|>", "fields": {"tool_calls": calls, "content": {"content": "text"}}}
    reader = MessageReader(model(response_template=template), None, "")
    parts = [*reader.read("a !!"), *reader.read("no number"), *reader.read("??b"), *reader.finish(" c", "stop")]
    assert together(parts)[1] == "ano number??b c"
    assert "cannot parse" in caplog.text


NESTED = {
    "type": "object",
    "properties": {
        "tags": {"type": "array", "items": {"type": "string"}},
        "days": {"type": "array", "items": {"$ref": "#/$defs/Day"}},
        "limit": {"anyOf": [{"type": "integer"}, {"$ref": "#/$defs/Day"}, {"type": "null"}]},
        "note": {"type": "string"},
        "any": {},
    },
    "$defs": {"Day": {"type": "object", "properties": {"n": {"type": "integer"}, "name": {"type": "string"}}}},
}


def test_minimax_writes_elements_within_elements() -> None:
    tokenizer = SimpleNamespace(chat_template=MARKS["minimax, tagged"], added_tokens_encoder={})
    tools = [{"type": "function", "function": {"name": "f", "parameters": NESTED}}]

    def read(text: str, reason: str = "stop") -> str:
        reader = MessageReader(tokenizer, model_formats.tool_format_of(tokenizer), "", tools)
        written = f'<tool_call>\n<invoke name="f">{text}'.replace("<", "]<]minimax[>[<")
        return together([*reader.read(written), *reader.finish("", reason)])[2][0][1]

    whole = (
        "<tags><item>a</item><item>12</item></tags><days><item><n>1</n><name>7</name></item></days>"
        "<limit><n>3</n></limit><note> x\ny</note><any><item>1</item></any></invoke>\n</tool_call>"
    )
    assert json.loads(read(whole)) == {
        "tags": ["a", "12"],
        "days": [{"n": 1, "name": "7"}],
        "limit": {"n": 3},
        "note": " x\ny",
        "any": [1],
    }
    assert json.loads(read("<limit>4</limit><tags></tags></invoke></tool_call>")) == {"limit": 4, "tags": []}
    assert json.loads(read('<days>[{"n": 1}]</days></invoke></tool_call>')) == {"days": [{"n": 1}]}
    with pytest.raises(ValueError, match="Expecting"):
        json.loads(read("<tags><item>a</item>", "length"))
