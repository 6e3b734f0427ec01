"""Builds grammars for constrained decoding: required or strict tool calls, and JSON answers that follow reasoning.

The engine samples only tokens that the grammar allows. The grammar is written in llguidance's dialect of Lark and uses
the model's own tool call syntax, so the output is parsed like any other answer.

llguidance matches text with ordinary tokens only. Added tokens, which most markers are, must be referenced by id.

For JSON schemas:

- Keywords that cannot be enforced (``not``, ``if``, ``uniqueItems``) are rejected.
- If a schema lists ``properties`` and says nothing about additional ones, none are generated.
- After 64 digits, a number ends as soon as its schema allows. The same applies to a string whose pattern allows digits
  but no letters. Strings and arrays are limited only by ``maxLength``, ``maxItems`` and ``max_tokens``.
- Non-standard formats (``path``, ``binary``) and patterns with lookahead or lookbehind are not enforced.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import Any

from meshmoe.api.prompt.chat_body import FunctionTool
from meshmoe.api.tools.call_syntax import GEMMA_QUOTE
from meshmoe.api.tools.model_formats import ToolCallFormat
from meshmoe.api.tools.schemas import closed, simple_schemas, text_patterns, values_of, without_annotations

_SPACING = {"whitespace_flexible": False, "item_separator": ", ", "key_separator": ": "}
_ANY_OBJECT: dict[str, Any] = {"type": "object"}
_NESTED_MAX = 4
"""How many levels of nested lists and objects are expanded. A limit is needed because a schema may be recursive."""
_SPACES_MAX = 16
"""Whitespace characters allowed after the reasoning. Without a limit, a weak model could generate them forever."""
_GEMMA_VALUES = r"""
value: quoted | number | boolean | null | array | object
integer: /-?[0-9]+/
number: /-?[0-9]+(\.[0-9]+)?/
boolean: "true" | "false"
null: "null"
array: "[" (value ("," value)*)? "]"
object: "{" members "}"
members: (member ("," member)*)?
member: (/[\w$-]+/ | quoted) ":" value
"""


def grammar(
    tokenizer: Any,
    form: ToolCallFormat | None,
    opening: str,
    tools: Sequence[FunctionTool],
    schema: dict[str, Any] | None,
    *,
    required: bool,
    one_call: bool,
    is_subset: bool = False,
) -> str | None:
    """Return the JSON schema or Lark grammar that the output must follow.

    Args:
        tokenizer: The model's tokenizer.
        form: The model's output format.
        opening: The start of the message that the chat template has already emitted.
        tools: The tools that may be called.
        schema: The schema for an answer that is not a tool call.
        required: Whether a tool call is required.
        one_call: Whether at most one call is allowed.
        is_subset: Whether the prompt lists other tools too, which must not be called.

    Returns:
        None if the output is unconstrained, or if the format has no token that marks the start of a call.
    """
    if schema is not None and (form is None or (not tools and not form.reasons(tokenizer))):
        return json.dumps(schema)
    is_limited = any(tool.strict or is_subset for tool in tools)
    if form is None or not (schema is not None or required or is_limited):
        return None
    lark = _Lark(tokenizer, form)
    calls = lark.calls(tools, one_call=one_call) if tools else ""
    if required:
        return lark.grammar(f"{lark.thoughts(opening)} {calls}")
    if schema is not None:
        answer = f"{lark.text(form.answer)} {_json(schema)}"
        return lark.grammar(f"{lark.thoughts(opening)} ({answer}{' | ' * bool(calls)}{calls})")
    if form.answer:
        return lark.grammar(f"{lark.thoughts(opening)} ({lark.text(form.answer)} <[*]>* | {calls})")
    mark = lark.first_mark()
    return None if mark is None else lark.grammar(f"(<[^{mark}]>* {calls}){'?' if one_call else '*'} <[^{mark}]>*")


def without_calls(tokenizer: Any, form: ToolCallFormat, opening: str) -> str | None:
    """Return a grammar for any output except a call, or None if no token marks the start of one. See `grammar`."""
    lark = _Lark(tokenizer, form)
    if form.answer:
        has_begun = form.answer.strip() in opening
        return None if has_begun else lark.grammar(f"{lark.thoughts(opening)} {lark.text(form.answer)} <[*]>*")
    mark = lark.opening_mark() if form.calls_tools else None
    return None if mark in (None, tokenizer.eos_token_id) else lark.grammar(f"<[^{mark}]>*")


class _Lark:
    """Builds a Lark grammar for one model."""

    def __init__(self, tokenizer: Any, form: ToolCallFormat) -> None:
        self._form = form
        self._marks: dict[str, int] = tokenizer.added_tokens_encoder
        longest_first = sorted(self._marks, key=len, reverse=True)
        self._split = re.compile("(" + "|".join(map(re.escape, longest_first)) + ")")
        self._reasons = form.reasons(tokenizer)
        self._rules: list[str] = []
        if GEMMA_QUOTE in self._marks:
            self._rules += [f"quoted: {self.text(GEMMA_QUOTE)} {self.up_to(GEMMA_QUOTE)}", _GEMMA_VALUES]

    def grammar(self, start: str) -> str:
        """Return the complete grammar with ``start`` as its start rule."""
        return "\n".join([f"start: {start}", *self._rules])

    def text(self, text: str, **said: str) -> str:
        """Match a string of the format, with its markers as tokens. ``said`` fills placeholders with plain text."""
        words = {word: json.dumps(value, ensure_ascii=False) for word, value in said.items()}
        words["INDEX"] = "/[0-9]+/"
        pieces = re.split(f"({'|'.join(words)})", text)
        return " ".join(words.get(piece) or " ".join(map(self._part, self._parts(piece))) for piece in pieces)

    def _part(self, part: str) -> str:
        """Match a marker or a literal. Whitespace around a literal is optional, since related models differ in it."""
        if part in self._marks:
            return f"<[{self._marks[part]}]>"
        text = part.strip(" \n")
        before, _, behind = part.partition(text) if text else (part, "", "")
        optional = [[f"{json.dumps(space)}?" for space in spaces] for spaces in (before, behind)]
        literal = [json.dumps(text, ensure_ascii=False)] if text else []
        return " ".join([*optional[0], *literal, *optional[1]])

    def _parts(self, text: str) -> list[str]:
        # The lexer never backtracks, so "to=self" as one literal would rule out a call of the tool "search".
        return [each for part in self._split.split(text) for each in re.split("(?<= to=)", part) if each]

    def up_to(self, end: str, allowed: Sequence[str] = ()) -> str:
        """Match any text up to and including ``end``. The text must match every regular expression in ``allowed``."""
        parts = self._parts(end)
        marks = [at for at, part in enumerate(parts) if part in self._marks]
        if marks and not allowed:
            mark = self._marks[parts[marks[0]]]
            return f"<[^{mark}]>* <[{mark}]> {self.text(''.join(parts[marks[0] + 1 :]))}"
        name = f"until{len(self._rules)}"
        if marks:
            self._rules.append(f"{name}: {' & '.join(f'/{each}/' for each in allowed)}")
            return f"{name} {self.text(end)}"
        escaped = r"\n?" + re.sub(r"([^\w\s<>])", r"\\\1", end.strip("\n"))
        self._rules.append(f"{name}[lazy]: {' & '.join(f'/{each}{escaped}/' for each in allowed or ['(?s:.*)'])}")
        return f"{name} {self.text(end[len(end.rstrip(chr(10))) :])}"

    def thoughts(self, opening: str) -> str:
        """Match the reasoning, if the model may still start it or the prompt ends inside it."""
        begin, end = self._form.thoughts
        if begin.strip() not in opening and not self._reasons:
            return ""
        rest = f"{self.up_to(end)} {self.text(self._form.after_thoughts)} /\\s{{1,{_SPACES_MAX}}}/?"
        if begin.strip() in opening:
            return "" if end in opening[opening.rindex(begin.strip()) :] else rest
        return "" if end in opening else f"({self.text(begin)} {rest})?"

    def first_mark(self) -> int | None:
        """Return the token that every call begins with, if there is one."""
        return self._marks.get(self._parts(self._form.around[0] + self._form.call[0])[0])

    def opening_mark(self) -> int | None:
        """Return the first marker token in the opening of a call. DeepSeek's has plain text before it."""
        opening = (self._form.around[0] + self._form.call[0]).partition("NAME")[0]
        return next((self._marks[part] for part in self._parts(opening) if part in self._marks), None)

    def calls(self, tools: Sequence[FunctionTool], *, one_call: bool) -> str:
        """Match one or more calls of these tools."""
        first, between, last = self._form.around
        begin, rest = self._form.call[0].split("NAME", 1)
        any_call = self._rule(" | ".join(self._call(tool, rest) for tool in tools))
        # The separator and the start of a call form one literal. Otherwise the lexer confuses it with the closing text.
        more = "" if one_call or self._form.answer else f"({self.text(between + begin)} {any_call})*"
        return f"({self.text(first + begin)} {any_call} {more} {self.text(last)})"

    def _rule(self, written: str) -> str:
        name = f"rule{len(self._rules)}"
        self._rules.append(f"{name}: {written}")
        return name

    def _call(self, tool: FunctionTool, rest: str) -> str:
        name = json.dumps(tool.name, ensure_ascii=False)
        return f"{name} {self.text(rest, NAME=tool.name)} {self._arguments(tool)} {self.text(self._form.call[1])}"

    def _arguments(self, tool: FunctionTool) -> str:
        schema: dict[str, Any] = tool.parameters or _ANY_OBJECT
        if self._form.parameter is None:
            return _json(schema, lenient=not tool.strict)
        return self._members(next(iter(simple_schemas(schema, schema)), {}), schema)

    def _members(self, simple: dict[str, Any], whole: dict[str, Any], depth: int = 0) -> str:
        """Match the listed properties of an object, in the schema's order."""
        required = simple.get("required", [])
        listed = simple.get("properties", {}).items()
        written = {name: self._parameter(name, of, whole, depth) for name, of in listed if of is not False}
        comma = self.text(self._form.comma)
        if not comma:
            return " ".join(each if name in required else f"({each})?" for name, each in written.items())
        needed = [each for name, each in written.items() if name in required]
        others = [self._rule(each) for name, each in written.items() if name not in required]
        if needed:
            return f" {comma} ".join(needed) + "".join(f" ({comma} {each})?" for each in others)
        begun = [" ".join([each, *(f"({comma} {one})?" for one in others[at + 1 :])]) for at, each in enumerate(others)]
        if begun:
            return f"({' | '.join(begun)})?"
        return "members" if GEMMA_QUOTE in self._marks else ""

    def _parameter(self, name: str, schema: Any, whole: dict[str, Any], depth: int = 0) -> str:
        """Match one argument. Strings are unquoted, and other values are JSON or use the format's own syntax."""
        assert self._form.parameter is not None
        begin, end = self._form.parameter
        if GEMMA_QUOTE in self._marks:
            return f"{self.text(begin, KEY=name)} {self._gemma_value(schema, whole, depth)}"
        if not end:  # this format quotes its strings
            return f"{self.text(begin, KEY=name)} {_json(_with_definitions(schema, whole), lenient=True)}"
        last = self.text(end, KEY=name)
        texts = list[str]()
        others = list[str]()
        free = list[str]()
        for simple in simple_schemas(schema, whole):
            values = values_of(simple)
            if values is not None:
                texts += [json.dumps(value, ensure_ascii=False) for value in values if isinstance(value, str)]
                others += [json.dumps(json.dumps(value)) for value in values if not isinstance(value, str)]
            elif simple.get("type") in (None, "string"):
                free.append(self.up_to(end.replace("KEY", name), text_patterns(simple)))
            else:
                others.append(
                    self._nested(simple, whole, depth) or _json(_with_definitions(simple, whole), lenient=True)
                )
        as_text = free or ([f"({' | '.join(texts)}) {last}"] if texts else [])
        # If any string is allowed and the format does not state the type, every value is parsed as a string.
        as_json = [f"({' | '.join(others)}) {last}"] if others and ("IS_STRING" in begin or not free) else []
        if "IS_STRING" not in begin:
            return f"{self.text(begin, KEY=name)} ({' | '.join(as_text + as_json)})"
        kinds = [("true", each) for each in as_text] + [("false", each) for each in as_json]
        return "(" + " | ".join(f"{self.text(begin, KEY=name, IS_STRING=tells)} {each}" for tells, each in kinds) + ")"

    def _gemma_value(self, schema: Any, whole: dict[str, Any], depth: int) -> str:
        quote = self.text(GEMMA_QUOTE)
        found = list[str]()
        for simple in simple_schemas(schema, whole):
            kind = simple.get("type")
            values = values_of(simple)
            if values is not None:
                found += [
                    f"{quote} {json.dumps(value, ensure_ascii=False)} {quote}"
                    if isinstance(value, str)
                    else json.dumps(json.dumps(value))
                    for value in values
                ]
            elif kind == "array" and "items" in simple and depth < _NESTED_MAX:
                item = self._gemma_value(simple["items"], whole, depth + 1)
                found.append(f'"[" ({item} ("," {item})*)? "]"')
            elif kind == "object" and simple.get("properties") and depth < _NESTED_MAX:
                found.append(f'"{{" {self._members(simple, whole, depth + 1)} "}}"')
            else:
                known = "quoted" if kind == "string" else str(kind)
                found.append(known if f"\n{known}: " in f"\nquoted: {_GEMMA_VALUES}" else "value")
        return f"({' | '.join(dict.fromkeys(found))})"

    def _nested(self, simple: dict[str, Any], whole: dict[str, Any], depth: int) -> str:
        """Match a list or object in formats that nest their argument syntax. Returns "" for formats that use JSON."""
        if not self._form.nested or depth > _NESTED_MAX:
            return ""
        if simple.get("type") == "array":
            return f"({self._parameter('item', simple.get('items', {}), whole, depth + 1)})*"
        return self._members(simple, whole, depth + 1) if simple.get("properties") else ""


def _with_definitions(schema: Any, whole: dict[str, Any]) -> dict[str, Any]:
    schema = schema if isinstance(schema, dict) else {}
    return {**{name: whole[name] for name in ("$defs", "definitions") if name in whole}, **schema}


def _json(schema: dict[str, Any], *, lenient: bool = False) -> str:
    """Match a JSON document. Keywords that cannot be enforced are an error, or are ignored if ``lenient``."""
    return "%json " + json.dumps(
        {**closed(without_annotations(schema)), "x-guidance": {**_SPACING, "lenient": lenient}}
    )
