"""Translates the expressions in Ollama's Go templates to Jinja.

Each expression has a *kind*, which stands for its type in Go. That decides which fields it has, what a loop over it
yields, and how it is written. What cannot be translated raises `LookupError` or `ValueError`.

One thing differs on purpose. Since version 0.14, Ollama writes a tool's ``.Function`` and its ``.Parameters`` as Go
prints a structure, although its library's templates put them where JSON belongs. Here they are still JSON.
"""

from __future__ import annotations

import json
import re
from collections import deque
from collections.abc import Mapping
from importlib import resources
from typing import NamedTuple

YESTERDAY = "YESTERDAY"
"""The format for which the API's ``strftime_now`` returns the previous day."""

FIELDS_OF_RESULT = "#."
"""Begins the word with the fields that directly follow a closing parenthesis, as in ``(index .Messages 0).Role``."""


class Expression(NamedTuple):
    """A Jinja expression. Its kind is ``text``, ``value`` for any JSON value, or a key of the tables below."""

    code: str
    kind: str = "value"


_FIELDS = {
    "message": {
        "Role": ("role", "text"),
        "Content": ("content", "text"),
        "Thinking": ("reasoning_content", "text"),
        "Images": ("images", "list"),
        "ToolCalls": ("tool_calls", "calls"),
        "ToolName": ("name", "text"),
        "ToolCallID": ("tool_call_id", "text"),
    },
    "call": {"ID": ("id", "text"), "Function": ("function", "called")},
    "called": {"Name": ("name", "text"), "Arguments": ("arguments", "arguments")},
    "tool": {"Type": ("type", "text"), "Function": ("function", "function")},
    "function": {
        "Name": ("name", "text"),
        "Description": ("description", "text"),
        "Parameters": ("parameters", "parameters"),
    },
    "parameters": {
        "Type": ("type", "text"),
        "Required": ("required", "list"),
        "Properties": ("properties", "properties"),
    },
    "property": {
        "Type": ("type", "types"),
        "Description": ("description", "text"),
        "Enum": ("enum", "list"),
        "Items": ("items", "value"),
        "Required": ("required", "list"),
        "Properties": ("properties", "properties"),
        "AnyOf": ("anyOf", "choices"),
    },
}
"""By kind: Go's fields, each with its key in what a Jinja template receives, and its kind."""

_LISTS = {
    "messages": "message",
    "calls": "call",
    "tool_list": "tool",
    "choices": "property",
    "types": "text",
    "list": "value",
}
_MAPS = {"arguments": "value", "properties": "property"}
"""The kinds of the items of collections."""

_WRITTEN_AS_JSON = ("tool_list", "tool", "function", "parameters", "properties", "property", "arguments")
"""``go_values.jinja`` has a macro for each of these kinds."""

_COMPARISONS = {"ne": "!=", "lt": "<", "le": "<=", "gt": ">", "ge": ">="}
_VERB = re.compile("%(.)")
_FILTERS = {"s": "", "d": "", "v": "", "q": " | tojson"}
"""The verbs of ``printf``."""


def value_macros(*, is_spaced: bool = False, escapes: bool = True, is_template: bool = True) -> str:
    """Return the macros that write values as Ollama does.

    Args:
        is_spaced: Whether JSON has a space after commas and colons.
        escapes: Whether its strings have escapes for ``<``, ``>`` and ``&``, as Go writes by default.
        is_template: Whether properties and arguments are sorted, as they are for Go templates but not for renderers.
    """
    separators = (", ", ": ") if is_spaced else (",", ":")
    settings = {"go_separators": separators, "go_escapes": escapes, "go_is_template": is_template}
    macros = resources.files(__package__).joinpath("go_values.jinja").read_text(encoding="utf-8")
    return "".join(f"{{%- set {name} = {value} -%}}" for name, value in settings.items()) + macros.rstrip("\n")


def literal(text: str) -> Expression:
    """Return a string constant. Double quotes stay as they are, because the API looks for pieces of JSON in it."""
    escaped = text.replace("\\", "\\\\").replace("'", "\\'").replace("\n", "\\n").replace("\r", "\\r")
    return Expression(f"'{escaped}'", "text")


def written(expression: Expression) -> str:
    """Return the code for the text that Go writes for a value."""
    code, kind = expression
    if kind == "text":
        return code
    if kind == "types":
        return f"go_value({code}[0] if {code} | length == 1 else {code} or '')"
    return f"go_{kind if kind in _WRITTEN_AS_JSON else 'value'}({code})"


def loop_over(collection: Expression, name: str) -> tuple[str, Expression, Expression]:
    """Return the statement for a loop whose variable is ``name``, and the loop's key and item."""
    code, kind = collection
    if kind in _MAPS:
        statement = f"for {name} in {code} | sort(case_sensitive=true)"
        return statement, Expression(name, "text"), _item(collection, name)
    statement = f"for {name} in {code}"
    if kind == "messages":  # the last may be a placeholder
        statement += f" if {name}"
    return statement, Expression("loop.index0"), Expression(name, _LISTS[kind])


def _item(collection: Expression, key: str) -> Expression:
    code, kind = collection
    if kind == "properties":  # a schema may be just true
        return Expression(f"({code}[{key}] if {code}[{key}] is mapping else {{}})", "property")
    return Expression(f"{code}[{key}]", (_LISTS | _MAPS)[kind])


def _field(owner: Expression, name: str) -> Expression:
    key, kind = _FIELDS[owner.kind][name]
    code = f"{owner.code}.get('{key}')"
    if kind == "types":
        return Expression(f"([{code}] if {code} is string else {code} or [])", kind)
    if kind == "text":
        return Expression(f"({code} or '')", kind)
    return Expression(f"({code} or {'[]' if kind in _LISTS else '{}'})", kind)


class Scope(NamedTuple):
    """What the names in an expression stand for.

    Attributes:
        root: The fields of the value that Ollama passes to the template.
        variables: The variables by their names. ``.`` is Go's current value, unless that is the root.
    """

    root: Mapping[str, Expression]
    variables: Mapping[str, Expression]

    def translate(self, words: list[str]) -> Expression:
        """Translate the words of a pipeline."""
        rest = deque([*words, ")"])
        expression = self._pipeline(rest)
        if rest:
            raise ValueError("unbalanced parentheses")
        return expression

    def _pipeline(self, words: deque[str]) -> Expression:
        """Translate commands that are joined by ``|``, and consume the words up to their closing parenthesis."""
        piped: list[Expression] = []
        while True:
            function = words.popleft() if words[0].isalpha() and words[0] not in ("true", "false") else ""
            operands = []
            while (word := words.popleft()) not in (")", "|"):
                operands.append(self._pipeline(words) if word == "(" else self._operand(word))
                if word == "(" and words[0].startswith(FIELDS_OF_RESULT):
                    operands[-1] = _fields(operands[-1], words.popleft().split(".")[1:])
            piped = [_call(function, operands + piped)]
            if word == ")":
                return piped[0]

    def _operand(self, word: str) -> Expression:
        if word.startswith('"'):
            return literal(json.loads(word))
        if word.startswith("`"):
            return literal(word[1:-1].replace("\r", ""))
        if word in ("true", "false") or re.fullmatch(r"-?(0|[1-9][0-9]{0,9})", word):
            return Expression(word)
        if word.isalpha():
            return _call(word, [])
        if word in self.variables:
            return self.variables[word]
        owner, first, *others = word.split(".")
        if owner == "$" or (not owner and "." not in self.variables):
            return _fields(self.root[first], others)
        return _fields(self.variables[owner or "."], [first, *others])


def _fields(owner: Expression, names: list[str]) -> Expression:
    for name in names:
        owner = _field(owner, name)
    return owner


def _call(function: str, operands: list[Expression]) -> Expression:
    codes = [operand.code for operand in operands]
    kinds = {operand.kind for operand in operands}
    match function, codes:
        case "", [_]:
            return operands[0]
        case "eq", [first, *others] if others:
            return Expression(f"({first} in [{', '.join(others)}])")
        case _, [first, second] if function in _COMPARISONS:
            return Expression(f"({first} {_COMPARISONS[function]} {second})")
        case "and" | "or", [_, *_]:
            return Expression(f"({f' {function} '.join(codes)})", kinds.pop() if len(kinds) == 1 else "value")
        case "not", [only]:
            return Expression(f"(not {only})")
        case "len", [only]:
            return Expression(f"({only} | length)")
        case "slice", [whole, begin, *end] if len(end) < 2:
            return Expression(f"{whole}[{begin}:{''.join(end)}]", operands[0].kind)
        case "index", [_, key]:
            return _item(operands[0], key)
    return Expression(_text_function(function, operands), "text")


def _text_function(function: str, operands: list[Expression]) -> str:
    match function, operands:
        case "json", [only]:
            return written(only) if only.kind in _WRITTEN_AS_JSON else f"go_json({only.code})"
        case "toTypeScriptType", [Expression(code, "property")]:
            return f"go_typescript({code})"
        case "currentDate", _:
            return "strftime_now('%Y-%m-%d')"
        case "yesterdayDate", _:
            return f"strftime_now('{YESTERDAY}')"
        case "print", [_, *_]:
            return f"({' ~ '.join(map(written, operands))})"
        case "printf", [form, *values] if form.code.startswith("'"):
            return _formatted(form.code, values)
    raise ValueError(f"the function {function} is not translated")


def _formatted(form: str, values: list[Expression]) -> str:
    verbs = [verb for verb in _VERB.findall(form) if verb != "%"]
    texts = [written(value) + _FILTERS[verb] for verb, value in zip(verbs, values, strict=True)]
    plain = _VERB.sub(lambda verb: "%%" if verb[1] == "%" else "%s", form)
    return f"({plain} | format({', '.join(texts)}))"
