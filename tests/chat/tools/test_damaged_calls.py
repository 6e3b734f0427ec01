"""Valid calls in every format, damaged as models do it and divided into tokens at random, on every API."""

from __future__ import annotations

import json
import re
from random import Random
from types import SimpleNamespace

import msgspec
import pytest

from meshmoe.api import anthropic, ollama
from meshmoe.api.openai import response_input
from meshmoe.api.openai.chat import ChatShape
from meshmoe.api.openai.completions import ChoicesDialect
from meshmoe.api.openai.response_dialect import ResponsesDialect
from meshmoe.api.openai.response_store import ResponseStore
from meshmoe.api.prompt.request_body import decode_body
from meshmoe.api.streaming import ChoiceEvent
from meshmoe.chat.chat_body import ChatBody
from meshmoe.chat.chat_template import render_chat
from meshmoe.chat.tools.model_formats import tool_format_of
from meshmoe.chat.tools.parser import MessageReader
from meshmoe.engine.generation import FinishEvent, GenerationStats, TokenEvent
from meshmoe.lab.models.tiny import byte_tokenizer
from tests.api.chatting import chat_tokenizer
from tests.chat.tools.format_samples import MARKS, model
from tests.variants import slow_except

TYPES = {"path": "string", "text": "string", "append": "boolean", "lines": "array"}
SCHEMA = {"type": "object", "properties": {name: {"type": kind} for name, kind in TYPES.items()}}
TOOLS = [{"type": "function", "function": {"name": "write", "parameters": SCHEMA}}]
TEXTS = ['import re\nprint("hi", 1)\nre.match(r"\\d+", x)', "é😀 {a: [1]} <b>bold</b>", "one line", "x\n\n  y"]
USER = {"role": "user", "content": "Hi"}
SERVICE = SimpleNamespace(model_name="m", fingerprint="")
QUOTE_OR_TAG = re.compile(r'<\|"\|>|(?:\]<\]minimax\[>\[)?<(?!/?b>)[^<>]+>|\[[A-Z_]+\]|"')

STRICT = byte_tokenizer()
STRICT.chat_template = (
    "{% for m in messages %}{{ m.content }}{% for call in m.tool_calls or [] %}"
    "{% for key, value in call.function.arguments.items() %}{{ key }}{{ value | tojson }}{% endfor %}"
    "{% endfor %}{% endfor %}"
)


class Pairs(dict):
    """Arguments that may repeat a key."""

    def __init__(self, pairs):
        super().__init__(pairs)
        self.pairs = pairs

    def items(self):
        return self.pairs


def written(name, calls):
    if name == "gemma":
        members = [
            ",".join(f'{k}:<|"|>{v}<|"|>' if isinstance(v, str) else f"{k}:{json.dumps(v)}" for k, v in call.items())
            for call in calls
        ]
        return "".join(f"<|tool_call>call:write{{{one}}}<tool_call|>" for one in members)
    form = tool_format_of(model(name))
    if name == "harmony":
        return "<|call|><|start|>assistant".join(form.written([{"name": "write", "arguments": one}]) for one in calls)
    return form.written([{"name": "write", "arguments": one} for one in calls])


def damaged(name, rng):
    """Return the output, its finish reason, and the arguments that a valid call may have."""
    calls = []
    for _ in range(rng.choice([1, 1, 2])):
        pairs = [("path", "a.py"), ("text", rng.choice(TEXTS)), ("append", True), ("lines", [1, 2])]
        calls.append(dict(rng.sample(pairs, len(pairs))))
    text = written(name, calls)
    damage = rng.choice(["none", "cut", "stop", "drop", "drop", "double", "double", "escape", "half", "repeat"])
    found = rng.choice(list(QUOTE_OR_TAG.finditer(text)))
    is_escaped = "\\\\d" in written(name, [{"text": "\\d"}])
    if damage in ("cut", "stop"):
        return text[: rng.randrange(len(text))], "length" if damage == "cut" else "stop", calls
    if damage in ("drop", "double") and (is_escaped or found[0] != '"' or text[found.start() - 1] == "="):
        text = text[: found.start()] + found[0] * 2 * (damage == "double") + text[found.end() :]
    elif damage == "escape" and is_escaped:
        text = rng.choice([text.replace("\\\\d", "\\d"), text.replace("\\n", "\n"), text.replace('\\"', '"')])
    elif damage == "half" and is_escaped:
        text = text.replace("😀", "\\ud83d")
        calls = [call | {"text": call["text"].replace("😀", "\ufffd")} for call in calls]
    elif damage == "repeat":
        again = rng.choice(["a.py", "b.py"])
        text = written(name, [Pairs([*calls[0].items(), ("path", again)])])
        calls = calls[:1] if again == "a.py" else []
    elif damage == "none":
        return text, "whole", calls
    return text, "stop", calls


def chat(reader):
    shape = ChatShape(0, None, reader, (), logprobs=False, token_ids=False)
    return ChoicesDialect(SERVICE, ChatBody(messages=[]), "chat.completion.chunk", "c", [shape], 1)


def chat_result(whole, events):
    deltas = [event["choices"][0]["delta"] for event in events]
    streamed = {}
    for call in (call for delta in deltas for call in delta.get("tool_calls", ())):
        streamed[call["index"]] = streamed.get(call["index"], "") + call["function"]["arguments"]
    message = whole["choices"][0]["message"]
    calls = [call["function"]["arguments"] for call in message.get("tool_calls", ())]
    assert list(streamed.values()) == calls
    assert "".join(delta.get("content", "") for delta in deltas) == (message["content"] or "")
    assert events[-1]["choices"][0]["finish_reason"] == whole["choices"][0]["finish_reason"]
    return [closed_by_client(one) for one in calls], sent({"messages": [USER, message, USER]}, ChatBody)


def responses(reader):
    body = response_input.ResponsesBody(input="Hi", tools=[response_input.OfferedTool("function", "write")])
    return ResponsesDialect("m", body, [], reader, ResponseStore())


def responses_result(whole, events):
    done = [event["item"] for event in events if event["type"] == "response.output_item.done"]
    assert without_ids(done) == without_ids(whole["output"]) == without_ids(events[-1]["response"]["output"])
    calls = [item for item in done if item["type"] == "function_call"]
    for call in calls:
        deltas = [event["delta"] for event in events if "delta" in event and event["item_id"] == call["id"]]
        assert "".join(deltas) == call["arguments"]
        assert (call["status"] == "completed") == (closed_by_client(call["arguments"]) is not None)
    body = sent({"input": [USER, *done, USER]}, response_input.ResponsesBody)
    return [closed_by_client(call["arguments"]) for call in calls], response_input.as_chat(body, body.input)


def messages(reader):
    return anthropic.MessagesDialect("m", anthropic.MessagesBody(messages=[]), reader, 1)


def messages_result(whole, events):
    blocks = [event["content_block"] for event in events if event["type"] == "content_block_start"]
    for index, block in enumerate(blocks):
        deltas = [event["delta"] for event in events if "delta" in event and event.get("index") == index]
        if block["type"] == "tool_use":
            block["input"] = json.loads("".join(delta["partial_json"] for delta in deltas))
        else:
            block[block["type"]] = "".join(delta[block["type"]] for delta in deltas)
    assert without_ids(blocks) == without_ids(whole["content"])
    body = sent({"messages": [USER, {"role": "assistant", "content": blocks}, USER]}, anthropic.MessagesBody)
    return [usable(block["input"]) for block in blocks if block["type"] == "tool_use"], anthropic.as_chat(body)


def ollama_chat(reader):
    return ollama.OllamaDialect(SERVICE, ollama.OllamaChatBody(), reader)


def ollama_result(whole, events):
    calls = whole["message"].get("tool_calls", [])
    streamed = [call for event in events for call in event["message"].get("tool_calls", ())]
    assert without_ids(streamed) == without_ids(calls)
    assert "".join(event["message"]["content"] for event in events) == whole["message"]["content"]
    body = sent({"messages": [USER, whole["message"], USER]}, ollama.OllamaChatBody)
    return [usable(call["function"]["arguments"]) for call in calls], ChatBody(messages=ollama._plain(body.messages))


APIS = {chat: chat_result, responses: responses_result, messages: messages_result, ollama_chat: ollama_result}


def sent(body, kind):
    return decode_body(json.dumps(body).encode(), kind)


def without_ids(items):
    return [{key: value for key, value in item.items() if key not in ("id", "call_id")} for item in items]


def usable(arguments):
    """Return the arguments unless they are withdrawn, in which case a tool gets nothing that it knows."""
    if "arguments" not in arguments:
        return arguments
    assert all(value is None for key, value in arguments.items() if key != "arguments")
    return None


def closed_by_client(text):
    """Parse arguments as a client does that closes open JSON. Returns None if that fails."""
    for ending in ("", "}", '"}', "]}"):
        try:
            return json.loads(text + ending)
        except ValueError:
            pass
    return None


def tokens_of(text, rng):
    cuts = sorted(rng.sample(range(len(text) + 1), len(text) // rng.choice([1, 4, 30])))
    return [TokenEvent(token_id=0, text=text[a:b]) for a, b in zip([0, *cuts], [*cuts, None], strict=True)]


def respond(name, api, text, reason, rng, opening=""):
    """Return the arguments of each call or None if it is invalid, after checking the stream and the history."""
    tokenizer = model(name)
    streaming, waiting = (api(MessageReader(tokenizer, tool_format_of(tokenizer), opening, TOOLS)) for _ in range(2))
    finish = FinishEvent(reason=reason, text="", stats=GenerationStats())
    lines = [line for event in [*tokens_of(text, rng), finish] for line in streaming.stream([ChoiceEvent(0, event)])]
    events = [json.loads(line[line.index(b"{") :]) for line in lines]
    whole = json.loads(msgspec.json.encode(waiting.whole([tokens_of(text, rng)], [finish])))
    calls, history = APIS[api](whole, events)
    render_chat(STRICT, history).text.encode()
    return calls


@pytest.mark.slow_after(8)
@pytest.mark.parametrize("rounds", slow_except([2, 20], 2))
@pytest.mark.parametrize("name", MARKS)
def test_a_damaged_call_is_repaired_or_invalid(name, rounds):
    for seed in range(rounds):
        rng = Random(f"{name} {rounds} {seed}")
        text, reason, right = damaged(name, rng)
        results = [respond(name, api, text, "stop" if reason == "whole" else reason, rng) for api in APIS]
        assert all(calls == results[0] for calls in results), text
        # The output of a model that calls a tool without arguments may end after the name.
        assert all(call in [None, *right] or (call == {} and "path" not in text) for call in results[0]), text
        assert reason != "whole" or results[0] == right, text


QWEN = "<tool_call>\n<function=write>\n{}</function>\n</tool_call>"
HARMONY = "<|channel|>commentary to=functions.write<|message|>"
GEMMA = "<|tool_call>call:write{}<tool_call|>"
BOTH = {"text": "x", "append": True}
JSON_CALL = json.dumps({"name": "write", "arguments": BOTH})


@pytest.mark.parametrize(
    ("name", "text", "calls"),
    [
        ("harmony", HARMONY + r'{"text": "a\n(\d+)\n"}', [{"text": "a\n(\\d+)\n"}]),
        ("harmony", HARMONY + '{"text": "print("hi")", append: True,}', [None]),
        ("harmony", HARMONY + '{"text": "print("hi")", "append": True,}', [{"text": 'print("hi")', "append": True}]),
        ("harmony", HARMONY + r'{"path": "C:\dir\new"}', [None]),
        ("harmony", HARMONY + '{"text": "a = "}" + b"}', [None]),
        ("harmony", HARMONY + '{"lines": [NaN]}', [None]),
        ("harmony", HARMONY + '{"lines": ' + "[" * 5000, [None]),
        ("hermes", '<tool_call>{"name": "write", "arguments": {"text": "x"}, "append": true}}</tool_call>', [None]),
        ("hermes", '<tool_call>{"name": "write", "text": "x"}</tool_call>', [None]),
        ("hermes", "<tool_call>{'name': 'write', 'arguments': {'text': 'x', 'append': True}}</tool_call>", [BOTH]),
        ("hermes", '<tool_call>{"name": "write", "arguments": {"text": "x", "append": true}}\n' * 2, [BOTH, BOTH]),
        ("qwen-coder", QWEN.format("<parameter=text>\nx\n<parameter=append>\ntrue\n</parameter>\n"), [BOTH]),
        ("qwen-coder", QWEN.format("<parameter=text>\nx\n</parameter>\n<parameter=append\ntrue\n"), [BOTH]),
        (
            "qwen-coder",
            QWEN.format("<parameter=text>\nLike so:\n<parameter=append>\ntrue\n</parameter>\nSee?\n</parameter>\n"),
            [{"text": "Like so:\n<parameter=append>\ntrue\n</parameter>\nSee?"}],
        ),
        ("minimax", '<invoke name="write"><parameter name="text">x\n<parameter name="append">true\n</invoke>', [BOTH]),
        *((name, f"<tool_call>\n{JSON_CALL}\n</tool_call>" * 2, [BOTH, BOTH]) for name in ("qwen-coder", "glm")),
        ("minimax", f"<minimax:tool_call>{JSON_CALL}</minimax:tool_call>", [BOTH]),
        ("qwen-coder", QWEN.format(json.dumps(BOTH)), [BOTH]),
        ("glm", f"<tool_call>write{json.dumps(BOTH)}</tool_call>", [BOTH]),
        ("hermes", QWEN.format("<parameter=append>\ntrue\n</parameter>\n"), [{"append": True}]),
        ("gemma", GEMMA.format('(text:<|"|>x<|"|>,append:true)'), [BOTH]),
        ("gemma", GEMMA.format('({text:<|"|>x<|"|>,append:true})'), [BOTH]),
        ("gemma", GEMMA.format('(append=True, text="x")'), [BOTH]),
        ("gemma", GEMMA.format('{text:x<|"|>,append:true}'), [BOTH]),
        ("gemma", GEMMA.format('{append:true,text:2 files<|"|>}'), [BOTH | {"text": "2 files"}]),
        ("gemma", GEMMA.format('{path:a,text:x<|"|>}'), [None]),
        ("gemma", GEMMA.format("{text:'x','append':true}"), [BOTH]),
        ("gemma", GEMMA.format("{lines:['a, b',{'c': 'd'},{'e': 1}]}"), [{"lines": ["a, b", {"c": "d"}, {"e": 1}]}]),
        ("gemma", GEMMA.format("{text:'f('a', 'b')'}"), [None]),
        ("gemma", GEMMA.format("{text:'a' or b<|\"|>}"), [{"text": "'a' or b"}]),
        ("lfm", '<|tool_call_start|>[write(path="a, text="b")]<|tool_call_end|>', [None]),
    ],
    ids=lambda value: value[-30:] if isinstance(value, str) else "",
)
def test_slips(name, text, calls):
    for api in APIS:
        assert respond(name, api, text, "stop", Random(0)) == calls


@pytest.mark.parametrize("name", ["hermes", "qwen-coder", "glm", "minimax", "deepseek, markup"])
@pytest.mark.parametrize(
    "value",
    [
        "A call ends with </tool_call> on its own.",
        'def f():\n    return "</parameter>"\n',
        "<parameter>\n  <hello></hello>\n</parameter>",
    ],
)
def test_a_value_may_mention_the_tags_of_a_call(name, value):
    arguments = {"text": value, "path": "a.py"}
    assert respond(name, chat, written(name, [arguments]), "stop", Random(0)) == [arguments]


@pytest.mark.parametrize(
    ("schema", "text", "value"),
    [
        ({"anyOf": [{"type": "object"}, {"type": "null"}]}, '{"a": 1}', {"a": 1}),
        ({"properties": {"a": {"type": "integer"}}}, '{"a": 1}', {"a": 1}),
        ({"items": {"type": "integer"}}, "[1]", [1]),
        ({"title": "Any"}, '{"ports": [80, 443]}', {"ports": [80, 443]}),
        ({"anyOf": [{}, {"type": "null"}]}, "123", 123),
        ({"title": "Any"}, "1.10", "1.10"),
        ({"title": "Any"}, "{a: 1}", "{a: 1}"),
        ({"enum": ["1", 2]}, "1", "1"),
        ({"type": "integer"}, "2026-01-15", "2026-01-15"),
        ({"type": "INTEGER"}, "12", 12),
        ({"type": "dict"}, '{"a": 1}', {"a": 1}),
        ({"type": "any"}, "[1]", [1]),
        ({"pattern": "^[0-9]+$"}, "12", "12"),
        ({"$ref": "#/$defs/Absent", "type": "string"}, "12", "12"),
        ({"$ref": "#code", "$defs": {"Code": {"$anchor": "code", "type": "string"}}}, "12", "12"),
        ({"oneOf": [{"type": "number"}, {"type": "integer"}, {"type": "string"}]}, "3", 3),
        ({"oneOf": [{"properties": {"a": {}}, "type": "object"}, {"type": "object"}, {"type": "string"}]}, "{}", {}),
        (
            {
                "anyOf": [
                    {"items": {"type": "string"}, "type": "array"},
                    {"type": "string", "pattern": r"^[\w-.\[\]]+$"},
                ]
            },
            "[1]",
            "[1]",
        ),
    ],
)
def test_an_unquoted_value_gets_the_type_that_its_schema_implies(schema, text, value):
    tokenizer = model("qwen-coder")
    tools = [{"type": "function", "function": {"name": "write", "parameters": {"properties": {"x": schema}}}}]
    reader = MessageReader(tokenizer, tool_format_of(tokenizer), "", tools)
    (part,) = reader.finish(QWEN.format(f"<parameter=x>\n{text}\n</parameter>\n"), "stop")
    assert json.loads(part.call.arguments) == {"x": value}


@pytest.mark.parametrize("part", [{"properties": {"y": {}}}, {"properties": {"x": {"title": "X"}}}])
@pytest.mark.parametrize("keyword", ["anyOf", "oneOf", "allOf", "$ref"])
def test_a_parameter_keeps_its_type_beside_a_subschema(keyword, part):
    schema = {"properties": {"x": {"$ref": "#/$defs/Zip%20code"}}, "$defs": {"Zip code": {"type": "string"}, "P": part}}
    schema[keyword] = "#/$defs/P" if keyword == "$ref" else [part]
    tokenizer = model("qwen-coder")
    tools = [{"type": "function", "function": {"name": "write", "parameters": schema}}]
    reader = MessageReader(tokenizer, tool_format_of(tokenizer), "", tools)
    (found,) = reader.finish(QWEN.format("<parameter=x>\n12\n</parameter>\n"), "stop")
    assert json.loads(found.call.arguments) == {"x": "12"}


@pytest.mark.parametrize("name", ["hermes", "qwen-coder", "glm", "minimax", "mistral", "gemma", "harmony"])
def test_a_call_without_arguments_has_an_empty_object(name):
    for api in APIS:
        assert respond(name, api, written(name, [{}]), "stop", Random(0)) == [{}]


def test_the_empty_blocks_of_keep_alives_do_not_change_the_next_prompt():
    def prompt(*blocks):
        call = {"type": "tool_use", "id": "a", "name": "write", "input": BOTH}
        history = [USER, {"role": "assistant", "content": [*blocks, call]}, USER]
        return anthropic.as_chat(sent({"messages": history}, anthropic.MessagesBody))

    thought = {"type": "thinking", "thinking": "Hm.", "signature": ""}
    empty = [{"type": "text", "text": ""}, thought | {"thinking": ""}]
    for blocks in ([], [thought], [thought, {"type": "text", "text": "So."}]):
        assert render_chat(chat_tokenizer(), prompt(*empty, *blocks)) == render_chat(chat_tokenizer(), prompt(*blocks))


@pytest.mark.parametrize("name", ["qwen-coder", "hermes", "glm", "minimax", "deepseek", "mistral", "gemma", "harmony"])
def test_a_call_in_the_reasoning_counts_only_if_the_output_ends_with_it(name):
    form = tool_format_of(model(name))
    begin, end = form.thoughts
    call = written(name, [BOTH])
    outputs = {
        (f"So.\n{call}", "stop"): [BOTH],
        (f"So.\n{call}{end}", "stop"): [BOTH],
        (f"So.\n{call}{end}{form.after_thoughts}{form.answer}No.", "stop"): [],
        (f"So.\n{call[:-22]}", "length"): [],
    }
    if name == "harmony":  # its reasoning and its calls end with the same tag
        del outputs[f"So.\n{call}{end}", "stop"]
    for (text, reason), calls in outputs.items():
        assert respond(name, messages, text, reason, Random(0), begin) == calls, text
