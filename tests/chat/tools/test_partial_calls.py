"""A tool call's arguments are streamed while they are generated, and add up to what the parser finds."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest

from meshmoe.chat.tools.model_formats import tool_format_of
from meshmoe.chat.tools.parser import MessageReader
from meshmoe.chat.tools.partial_calls import arguments_object
from tests.chat.tools.format_samples import MARKS, OWN, TEXTS, TOOLS, model

NOT_STREAMED = {"lfm", "llama, python", "olmo", "minimax, tagged"}
FILE = '\n  print("a\\b", {1: "é😀"})\n' * 4


def stream(tokenizer, text, *, size=1, reason="stop", tools=TOOLS, **options):
    """Return for each call: its name, the JSON that came early, and the rest for OpenAI's and Anthropic's clients."""
    reader = MessageReader(tokenizer, tool_format_of(tokenizer), "", tools, **options)
    calls = []
    partial = None
    early = ""
    for at in [*range(0, len(text), size), None]:
        for part in reader.finish("", reason) if at is None else reader.read(text[at : at + size]):
            if partial is not None:
                name, arguments = part.call
                assert name == partial.name
                calls.append(
                    (name, early, partial.rest(arguments), partial.rest_of_object(arguments_object(arguments)))
                )
            elif part.call:
                calls.append((part.call.name, "", part.call.arguments, part.call.arguments))
            partial = None
            early = ""
        if found := reader.partial_call():
            partial, new = found
            early += new
    assert partial is None
    return calls


def call_of(name, arguments):
    if name == "gemma":
        members = (f'{k}:<|"|>{v}<|"|>' if isinstance(v, str) else f"{k}:{v}" for k, v in arguments.items())
        return "<|tool_call>call:get_weather{" + ",".join(members) + "}<tool_call|>"
    return tool_format_of(model(name)).written([{"name": "get_weather", "arguments": arguments}])


@pytest.mark.parametrize("name", TEXTS)
def test_every_format_streams_what_it_parses(name):
    arguments = {"path": "a.py", "days": 3, "near": [1, 2], "city": FILE}
    if name == "minimax, tagged":
        del arguments["near"]
    for size in (1, 7):
        ((called, early, rest, rest_of_object),) = stream(model(name), call_of(name, arguments), size=size)
        assert (called, json.loads(early + rest)) == ("get_weather", arguments)
        if name not in NOT_STREAMED:
            assert early + rest == early + rest_of_object == json.dumps(arguments, ensure_ascii=False)
            assert len(rest) < 60
    calls = stream(model(name), TEXTS[name], size=3)
    assert [json.loads(early + rest) for _, early, rest, _ in calls] == [{"city": "Oslo", "days": 3}] * 2


@pytest.mark.parametrize(
    ("name", "text", "wanted"),
    [
        ("hermes", r'{"a":"\ud83d\ude00\u00e9","b":1.50}', {"a": "😀é", "b": 1.5}),
        ("hermes", '{"a": "raw\nnewline"}', {"a": "raw\nnewline"}),
        ("hermes", '{"a": "say "hi" now"}', {"a": 'say "hi" now'}),
        ("qwen-coder", {"city": "ends with\n</parameter>\nand goes on for a while", "days": 1, "near": []}, None),
        (
            "minicpm",
            {"a": "<![CDATA[a < b, and so on and so forth]]>", "b": "x"},
            {"a": "a < b, and so on and so forth", "b": "x"},
        ),
    ],
)
def test_values_that_are_easy_to_corrupt(name, text, wanted):
    ((_, early, rest, rest_of_object),) = stream(model(name), call_of(name, text))
    assert json.loads(early + rest) == json.loads(early + rest_of_object) == (wanted or text)


def test_a_dropped_call_is_not_announced():
    assert len(stream(model("hermes"), TEXTS["hermes"], one_call=True)) == 1


def test_a_tokenizers_own_template():
    ((name, early, rest, _),) = stream(model(response_template=OWN), '!!{"name": "f", "arguments": {"x": "y"}}??')
    assert (name, early, rest) == ("f", '{"x": "y"', "}")


@pytest.mark.parametrize("family", ["qwen-coder", "seed"])
@pytest.mark.parametrize("padding", ["", "\n"])
def test_newlines_belong_to_a_value_unless_the_template_adds_them(family, padding):
    template = MARKS[family] + (
        "{% for call in messages[-1].tool_calls %}{% for key, value in call.function.arguments | items %}"
        f"{{{{ '<parameter=' ~ key ~ '>{padding}' ~ value ~ '{padding}</parameter>' }}}}{{% endfor %}}{{% endfor %}}"
    )
    values = "".join(f"<parameter={key}>{padding}{FILE}{padding}</parameter>" for key in "ab")
    tokenizer = SimpleNamespace(chat_template=template, added_tokens_encoder={})
    ((_, early, rest, _),) = stream(tokenizer, f"<function=f>{values}</function>")
    assert early + rest == json.dumps({"a": FILE, "b": FILE}, ensure_ascii=False)
