"""Random turns with text and calls, as a template renders them, and what a grammar and the parser make of them."""

from __future__ import annotations

import json
import re
from itertools import takewhile
from random import Random
from typing import Any

import jsonschema_rs
from llguidance import LLMatcher
from llguidance.hf import from_tokenizer

from meshmoe.chat.chat_body import CalledFunction, CalledTool, ChatBody, ChatMessage, FunctionTool, Tool, offered
from meshmoe.chat.chat_template import render_chat
from meshmoe.chat.grammar.turns import grammar, without_calls
from meshmoe.chat.tools.model_formats import tool_format_of
from meshmoe.chat.tools.parser import MessageReader
from tests.chat.templates.calls import KEYS, TEXTS

_ENDS = ["</s>", "<turn|>", "<｜end▁of▁sentence｜>", "<seed:eos>", "[e~[", "<SPECIAL_12>", "<end_of_sentence>"]
_ENDS += [f"<|{name}|>" for name in ("im_end", "eot_id", "eom_id", "eot", "call", "return", "end_of_text")]
_ENDS += ["<|tool_response>", "<|content_model_end_sampling|>", "<|END_OF_TURN_TOKEN|>", "</assistant>"]
_ENDS += ["<|ifm|im_end|>", "<|role_end|>", "<sep>", "<｜hy_eos:opensource｜>"]
_END = re.compile(
    "|".join([*map(re.escape, _ENDS), r"(?<=\n)<\|end\|>\s*(?:</s>\s*)?\Z", r"<\|message_sep\|>(?!\n\nfunction call)"])
)
"""The tokens that end a model's output."""

_TOKEN = re.compile(
    r"""<\|[\w"]+\|>|<\|\w+>|<\w+\|>|<｜[\w▁]+｜>|｜DSML｜|\]<\]minimax\[>\[|\[/?[A-Z_]{4,}\]"""
    r"|</?(?:\w+[:|])?(?:think|tool_call|arg_key|arg_value)(?::\w+)?>"
)
"""The markers that published vocabularies have as added tokens."""

_SCALARS = [
    ({"type": "string"}, TEXTS, [7]),
    ({"type": "string", "minLength": 2, "maxLength": 3}, ["ab", "abc"], ["a", "abcd"]),
    ({"type": "string", "pattern": "^[a-c]+$"}, ["cab"], ["bad"]),
    ({"type": "string", "enum": ["slow", "slower"]}, ["slow", "slower"], ["warp"]),
    ({"type": "integer", "minimum": 1, "maximum": 50}, [1, 50], [0, 51, 1.5, "many"]),
    ({"type": "number"}, [-7, 0.5, 1e-07], ["many"]),
    ({"type": "boolean"}, [True, False], [2]),
    ({"anyOf": [{"type": "integer"}, {"type": "null"}]}, [3, None], ["many"]),
    ({"$ref": "#/$defs/Unit"}, ["C"], ["K"]),
    ({"type": ["integer", "string"], "maximum": 99999, "maxLength": 3}, [7, 12345, "abc"], [123456, "abcd"]),
    ({"type": ["integer", "string"], "minLength": 5}, [12, "abcde"], ["abc"]),
]
"""Schemas, each with some valid and some invalid values."""


def random_schema(rng: Random, depth: int = 0) -> dict[str, Any]:
    """Return the schema of a tool's arguments, or at some ``depth`` that of a value."""
    kind = rng.choice(["scalar"] * 4 + ["array", "object"] * (depth < 3)) if depth else "object"
    if kind == "scalar":
        return rng.choice(_SCALARS)[0]
    if kind == "array":
        return {"type": "array", "items": random_schema(rng, depth + 1), "minItems": 1, "maxItems": 2}
    members = {key: random_schema(rng, depth + 1) for key in rng.sample([*KEYS, "Zone"], rng.randint(2, 4))}
    required = rng.sample(list(members), rng.randint(1, 2))
    schema = {"type": "object", "properties": members, "required": required, "additionalProperties": False}
    if depth and rng.random() < 0.5:
        schema |= rng.choice([{"minProperties": 1}, {"anyOf": [{"required": [name]} for name in members]}])
    return schema if depth else schema | {"$defs": {"Unit": {"enum": ["C", "F"]}}}


def random_value(rng: Random, schema: dict[str, Any], wrong: float = 0.0) -> Any:
    """Return a value with its keys in any order. ``wrong`` is the probability that a part of it breaks the schema."""
    is_wrong = rng.random() < wrong
    if "items" in schema:
        return [random_value(rng, schema["items"], wrong) for _ in range(3 if is_wrong else rng.randint(1, 2))]
    if "properties" in schema:
        keys = [key for key in schema["properties"] if key in schema["required"] or rng.random() < 0.7]
        value = {key: random_value(rng, schema["properties"][key], wrong) for key in rng.sample(keys, len(keys))}
        if is_wrong and rng.random() < 0.5:
            del value[schema["required"][0]]
        elif is_wrong:
            value["invented"] = 1
        return value
    ((valid, invalid),) = [values for of, *values in _SCALARS if of == schema]
    return rng.choice(invalid if is_wrong else valid)


class Talk:
    """A chat with two strict tools, for a tokenizer to which this adds the markers of its template as tokens."""

    def __init__(self, tokenizer: Any, rng: Random, *, adds_tokens: bool = True) -> None:
        self._tokenizer = tokenizer
        self._rng = rng
        self.form = tool_format_of(tokenizer)
        self.tools = [FunctionTool(name, "Runs.", random_schema(rng), strict=True) for name in ("run", "run_all")]
        self._body = ChatBody(messages=[ChatMessage("user", "Go.")], tools=[Tool(tool) for tool in self.tools])
        if adds_tokens:
            shown = tokenizer.chat_template + self.turn("Text.", self.calls(2), "Hm.")[1]
            tokenizer.add_special_tokens({"additional_special_tokens": sorted(set(_TOKEN.findall(shown)))})
        self._vocabulary = from_tokenizer(tokenizer, len(tokenizer), [tokenizer.eos_token_id])
        self._matchers = dict[tuple[str, str], LLMatcher]()

    def calls(self, count: int, wrong: float = 0.0) -> list[tuple[str, Any]]:
        """Return the names and the arguments of some calls."""
        tools = self._rng.choices(self.tools, k=count)
        return [(tool.name, random_value(self._rng, tool.parameters, wrong)) for tool in tools]

    def turn(self, text: str, calls: list[tuple[str, Any]], reasoning: str | None = None) -> tuple[str, str]:
        """Render an answer. Returns its part that is in the prompt, and what a model generates before it stops."""
        called = [CalledTool(CalledFunction(*call), f"abcdefgh{at}") for at, call in enumerate(calls)]
        answer = ChatMessage("assistant", text, called or None, reasoning_content=reasoning)
        body = ChatBody(messages=[*self._body.messages, answer], tools=self._body.tools, add_generation_prompt=False)
        whole = render_chat(self._tokenizer, body).text.rpartition("Go.")[2]
        prompt = render_chat(self._tokenizer, self._body)
        asked = prompt.text.rpartition("Go.")[2]
        equal = list(takewhile(lambda pair: pair[0] == pair[1], zip(whole, asked, strict=False)))
        shared = re.sub(r"<[^<>]*\Z", "", whole[: len(equal)])
        begin = len(asked) - len(prompt.opening)
        if self.form.thoughts[0] in shared:
            begin = min(begin, shared.index(self.form.thoughts[0]))
        return shared[begin:], _END.split(whole[len(shared) :])[0].rstrip("\n")

    def refusal(self, opening: str, text: str, choice: str = "auto", *, is_spelled: bool = False) -> str | None:
        """Return the end of as much as a grammar accepts of an output, or None if it accepts all.

        ``choice`` is the request's ``tool_choice``. Markers are ordinary tokens if the output ``is_spelled``.
        """
        if (opening, choice) not in self._matchers:
            if choice == "none":
                written = without_calls(self._tokenizer, self.form, opening) or "start: <[*]>*"
            else:
                options = {"required": choice == "required", "one_call": False}
                written = grammar(self._tokenizer, self.form, opening, self.tools, None, **options)
            self._matchers[opening, choice] = LLMatcher(
                self._vocabulary, LLMatcher.grammar_from_lark(written), log_level=0
            )
        matcher = self._matchers[opening, choice].deep_copy()
        assert not matcher.is_error(), matcher.get_error()
        ids = self._tokenizer.encode(text, add_special_tokens=False, split_special_tokens=is_spelled)
        count = matcher.try_consume_tokens(ids)
        return None if count == len(ids) and matcher.is_accepting() else self._tokenizer.decode(ids[:count])[-60:]

    def parsed(self, opening: str, text: str) -> list[tuple[str, str]]:
        """Return the calls that a client gets for an output."""
        reader = MessageReader(self._tokenizer, self.form, opening, offered(self._body))
        return [part.call for part in reader.finish(text, "stop") if part.call]

    def fits(self, name: str, arguments: str) -> bool:
        """Return whether a call names a tool and fits its schema."""
        try:
            value = json.loads(arguments)
        except ValueError:
            return False
        return any(tool.name == name and jsonschema_rs.is_valid(tool.parameters, value) for tool in self.tools)


def damaged(rng: Random, text: str) -> str:
    """Drop or repeat a tag, or what lies between two tags."""
    pieces = [piece for piece in re.split(f"({_TOKEN.pattern}|<[^<>]*>)", text) if piece]
    at = rng.randrange(len(pieces))
    end = at + rng.randint(1, 3)
    return "".join([*pieces[:at], *pieces[at:end] * rng.choice([0, 0, 2]), *pieces[end:]])
