"""Parses tool calls in Python's syntax, such as ``[f(a=1, b="x"), g()]``."""

from __future__ import annotations

import ast
import json
import re
from contextlib import suppress
from typing import Any

from meshmoe.chat.tools.partial_calls import (
    UnreadableCallError,
    are_escapes_certain,
    invalid_arguments,
    json_text,
    json_value,
    store,
)

_STRING = r"""'(?:[^'\\]|\\.|'(?!\s*(?:[,)\]}:]|\Z)))*'|"(?:[^"\\]|\\.|"(?!\s*(?:[,)\]}:]|\Z)))*\""""
"""A quoted string. It may contain unescaped quotes, because models forget to escape them."""
_CALL = re.compile(r"[\s\[,]*(?P<name>[\w.-]+)\s*\(")
_CALL_END = re.compile(r"[\s,]*\)")
_KEY = re.compile(r"""[\s,]*+(?P<key>[^=,(){}'"\n]{1,128}?)\s*=\s*""")
_PIECE = re.compile(rf"{_STRING}|[(\[{{]|[)\]}}]|,|[^\"'()\[\]{{}},]+|.", re.DOTALL)
_LITERAL = re.compile(rf"{_STRING}|\b(?:true|false|null)\b", re.DOTALL)
_CONSTANTS = {"true": "True", "false": "False", "null": "None"}
_ESCAPE = r"""\\(?:[\\'"abfnrtv\n0-7]|x[0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|U000[0-9a-fA-F]{5})"""
_IN_STRING = re.compile(rf"""(?P<escape>{_ESCAPE})|[\\'"\n\r]""")
_WORDS = re.compile(r"[\w ./@+-]+")


def python_calls(text: str, *, may_repeat: bool) -> tuple[list[tuple[str, str]], str]:
    """Return the name and JSON arguments of each call, and the text after them. An invalid call is the last one."""
    calls: list[tuple[str, str]] = []
    at = 0
    while call := _CALL.match(text, at):
        try:
            arguments, at = _arguments(text, call.end(), may_repeat=may_repeat)
            if re.match(r"""\s*[,"')]""", text[at:]) and not re.match(r"[\s,]*(?:\]|\Z|[\w.-]+\s*\()", text[at:]):
                raise UnreadableCallError  # the bracket was part of a string
        except UnreadableCallError:
            return [*calls, (call["name"], invalid_arguments(text[call.end() :]))], ""
        calls.append((call["name"], json_text(arguments)))
    return calls, text[at:].lstrip(" \n,]")


def _arguments(text: str, at: int, *, may_repeat: bool) -> tuple[dict[str, Any], int]:
    arguments = dict[str, Any]()
    while key := _KEY.match(text, at):
        at = key.end()
        depth = 0
        while piece := _PIECE.match(text, at):
            depth += (piece[0] in ("(", "[", "{")) - (piece[0] in (")", "]", "}"))
            if depth < 0 or (depth == 0 and piece[0] == ","):
                break
            at = piece.end()
        written = text[key.end() : at].strip()
        try:
            value = python_value(written, may_repeat=may_repeat)
        except UnreadableCallError:
            if not _WORDS.fullmatch(written):
                raise
            value = written
        store(arguments, key["key"], value, may_repeat=may_repeat)
    end = _CALL_END.match(text, at)
    if end is None:
        raise UnreadableCallError
    return arguments, end.end()


def python_value(written: str, *, may_repeat: bool) -> Any:
    """Parse a literal in JSON's or Python's syntax. Raises `UnreadableCallError`."""
    with suppress(UnreadableCallError):
        value, end = json_value(written, may_repeat=may_repeat)
        if end == len(written):
            return value
    try:
        tree = ast.parse(_LITERAL.sub(_strict_literal, written), mode="eval")
        value = ast.literal_eval(tree)
        encoded = json.dumps(value, allow_nan=False)  # raises for values that JSON lacks, such as a set
        objects = [node for node in ast.walk(tree) if isinstance(node, ast.Dict)]
        if not may_repeat and any(len(ast.literal_eval(node)) < len(node.keys) for node in objects):
            raise UnreadableCallError
    except (ValueError, TypeError, SyntaxError, MemoryError, RecursionError):  # ast's signals for deep nesting
        raise UnreadableCallError from None
    return json_value(encoded, may_repeat=may_repeat)[0]


def _strict_literal(found: re.Match[str]) -> str:
    """Rewrite a constant or a string as Python requires it. Raises `UnreadableCallError`."""
    if found[0] in _CONSTANTS:
        return _CONSTANTS[found[0]]
    quote = found[0][0]
    width = 3 if len(found[0]) >= 6 and found[0][:3] == found[0][-3:] == quote * 3 else 1
    inner = found[0][width:-width]
    plain = re.sub(r"\\.|(?<=\w)'(?=\w)", "", inner, flags=re.DOTALL)
    # Unescaped quotes are certain only in pairs, and unless they look like the end of one value and the next's start.
    if width == 1 and (plain.count(quote) % 2 or re.search(rf"{quote}\s+(?:[\w.$-]+\s*=\s*)?{quote}", plain)):
        raise UnreadableCallError
    if any(one[0] == "\\" for one in _IN_STRING.finditer(inner)) and not are_escapes_certain(inner):
        raise UnreadableCallError
    escapes = {"\n": "\\n", "\r": "\\r"}
    return quote + _IN_STRING.sub(lambda one: one["escape"] or escapes.get(one[0], "\\" + one[0]), inner) + quote
