"""Random tool calls with their schemas, and their way through a chat template and back."""

from __future__ import annotations

import json
from random import Random
from typing import Any

from meshmoe.chat.chat_body import CalledFunction, CalledTool, ChatBody, ChatMessage, FunctionTool, Tool, offered
from meshmoe.chat.chat_template import render_chat
from meshmoe.chat.schema.shapes import json_type
from meshmoe.chat.tools.model_formats import tool_format_of
from meshmoe.chat.tools.parser import MessageReader
from meshmoe.chat.tools.partial_calls import arguments_object

KEYS = ["path", "-n", "a.b", "$ref", "@type", "größe", "two words", "a/b", "xml:lang", "filter[name]", "1st", "name"]
TEXTS = [
    "a.py",
    "",
    " padded ",
    "x\n\n  y\n",
    'say "hi"',
    "it's",
    "C:\\new\\d",
    "é😀",
    "<b>a</b> & b",
    "{a: 1}",
    "1.10",
]
DOUBTFUL_TEXTS = ["12", "true", "None", '{"a": 1}', "[1]"]
"""Formats without quotes can express these only if the schema allows nothing but a string."""
CONSTANTS = [0, 1, -7, 2**63, 0.5, 1e-07, True, False, None]


def _value(rng: Random, depth: int = 0) -> Any:
    kind = rng.choice(["text", "constant"] + ["array", "object"] * (depth < 2))
    if kind == "array":
        return [_value(rng, depth + 1) for _ in range(rng.randrange(3))]
    if kind == "object":
        return {key: _value(rng, depth + 1) for key in rng.sample(KEYS, rng.randrange(3))}
    return rng.choice(TEXTS if kind == "text" else CONSTANTS)


def random_call(rng: Random) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return arguments, and a schema that allows them."""
    arguments = {key: _value(rng) for key in rng.sample(KEYS, rng.randrange(4))}
    properties = {}
    definitions = {}
    for number, (key, value) in enumerate(arguments.items()):
        exact = {"type": json_type(value)}
        definitions[f"T{number}"] = exact
        ways = [exact, {"anyOf": [exact, {"type": "null"}]}, {"$ref": f"#/$defs/T{number}"}, {"title": "Any"}, None]
        if (way := rng.choice(ways)) is not None:
            properties[key] = way
        if way == {"type": "string"} and rng.random() < 0.5:
            arguments[key] = rng.choice(DOUBTFUL_TEXTS)
    return arguments, {"type": "object", "properties": properties, "$defs": definitions}


def round_trip(tokenizer: Any, arguments: dict[str, Any], schema: dict[str, Any]) -> tuple[str, list[str]]:
    """Return what a template writes for a call, and the canonical JSON of the calls that are parsed from it."""
    tools: Any = [Tool(FunctionTool("run", "Runs.", schema))]
    question = ChatMessage("user", "Go.")

    def written(answer: ChatMessage) -> str:
        body = ChatBody(messages=[question, answer], tools=tools, add_generation_prompt=False)
        return render_chat(tokenizer, body).text.rpartition("Go.")[2]

    text = written(ChatMessage("assistant", "", [CalledTool(CalledFunction("run", arguments), "abcdefghi")]))
    end_of_turn = written(ChatMessage("assistant", "Done.")).partition("Done.")[2]
    text = text.removesuffix(end_of_turn)
    reader = MessageReader(tokenizer, tool_format_of(tokenizer), "", offered(ChatBody(messages=[], tools=tools)))
    parts = reader.finish(text, "stop")
    return text, [canonical(arguments_object(part.call.arguments)) for part in parts if part.call]


def canonical(arguments: dict[str, Any]) -> str:
    """Unlike a comparison of the values, this tells 1 from true."""
    return json.dumps(arguments, sort_keys=True, ensure_ascii=False)
