"""Finds the tool calls in the text of a ``tool_calls`` region, and chooses the parser for their arguments."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from meshmoe.chat.schema.shapes import ANY_OBJECT, Schema
from meshmoe.chat.tools.call_syntax import GEMMA_QUOTE, Ending, ToolCallFormat
from meshmoe.chat.tools.partial_calls import (
    PartialCall,
    PartialGemmaCall,
    PartialJsonCall,
    UnreadableCallError,
    invalid_arguments,
    json_text,
    json_value,
)
from meshmoe.chat.tools.python_calls import python_calls, python_value
from meshmoe.chat.tools.xml_calls import PartialXmlCall, is_well_nested, nested_arguments

type Calls = list[tuple[str, str]]
"""The name and the JSON arguments of each call."""

_ABOUT = r'"(?:type|tool_call_id|call_id|id|index)"\s*:\s*(?:"[^"]*"|\d+)\s*'
_NAME_INSIDE = re.compile(
    rf'[\s\[]*\{{\s*(?:{_ABOUT},\s*)*"(?:tool_)?name"\s*:\s*"(?P<name>[^"\\]+)"\s*'
    r',\s*"(?:arguments|parameters|args)"\s*:\s*(?=\{)'
)
_NAME_BEFORE = re.compile(r"\s*(?P<name>[\w.-]++)\s*(?:\[CALL_ID\]\s*\w+\s*)?(?P<mark>\[ARGS\])?\s*")
_ANY_NAME = re.compile(r"""name["']*\s*:?\s*["']*(?P<name>[\w.-]+)""")
_AFTER_ARGUMENTS = re.compile(rf"(?:\s*,\s*{_ABOUT})*[\s}}\]]*(?:```\s*)?")
_QUOTE = rf'"|{re.escape(GEMMA_QUOTE)}'
_REST_OF_ARGUMENTS = re.compile(
    rf"""["':]|,\s*(?![\s{{]|\Z)|(?![\s,;]*[{{\[]).*(?:{_QUOTE})\s*(?:}}|,\s*")""", re.DOTALL
)
"""Text after the arguments which shows that their closing brace came too early, or was part of a string."""
_HEAD_CHARS_MAX = 512
_CALL_KEYS = {"type", "tool_call_id", "call_id", "id", "index", "name", "tool_name", "arguments", "parameters", "args"}


def _json_call_head(text: str) -> tuple[str, int] | None:
    """Return the name of the call that ``text`` begins with, and where its JSON object of arguments begins."""
    for pattern in (_NAME_INSIDE, _NAME_BEFORE):
        head = pattern.match(text, 0, _HEAD_CHARS_MAX)
        if head and text.startswith("{", head.end()):
            return head["name"], head.end()
    return None


def parser_for(
    text: str, name: str | None, form: ToolCallFormat | None, schemas: Mapping[str, Schema], *, may_repeat: bool
) -> PartialCall | None:
    """Return a parser for the first call of a region, or None if the call cannot be parsed before it is complete.

    Args:
        text: The region's text so far.
        name: The tool's name, if the region's opening has it.
        form: The model's format, or None for plain JSON.
        schemas: The argument schemas by tool name.
        may_repeat: Whether a key may have several values, of which the last counts.
    """
    if name is None:
        head = _json_call_head(text)
        return None if head is None else PartialJsonCall(*head, may_repeat=may_repeat)
    if form is None or form.parameter is None:
        return PartialJsonCall(name, 0, may_repeat=may_repeat)
    if GEMMA_QUOTE in form.more_marks:
        return PartialGemmaCall(name, 0, may_repeat=may_repeat)
    return None if form.nested else PartialXmlCall(name, form, schemas.get(name, ANY_OBJECT), may_repeat=may_repeat)


def parse_calls(
    text: str,
    name: str | None,
    form: ToolCallFormat | None,
    schemas: Mapping[str, Schema],
    ending: Ending,
    *,
    may_repeat: bool,
) -> tuple[Calls, str]:
    """Return the calls of a complete region, and the text after them. See `parser_for`."""
    if name is None:
        return _listed_calls(text, ending, may_repeat=may_repeat)
    parser = parser_for(text, name, form, schemas, may_repeat=may_repeat)
    if parser is None:
        if ending != "tag" or not is_well_nested(text, may_repeat=may_repeat):
            return [(name, invalid_arguments(text))], ""
        return [(name, nested_arguments(text, schemas.get(name, ANY_OBJECT), may_repeat=may_repeat))], ""
    brackets = ("{", "(") if isinstance(parser, PartialGemmaCall) else ("{",)
    if isinstance(parser, PartialJsonCall) and ending != "length" and not text.lstrip().startswith(brackets):
        return [(name, _free_text(text))], ""
    arguments, rest = _finish(parser, text, ending)
    return [(name, arguments)], rest


def _free_text(text: str) -> str:
    """Return the arguments for text that is no JSON object. A model may write the input of a custom tool that way."""
    written = text.strip()
    return invalid_arguments(text) if written.startswith('"') else written or "{}"


def _finish(parser: PartialCall, text: str, ending: Ending) -> tuple[str, str]:
    """Return a call's arguments and the text after the call. All the text belongs to a call that is invalid."""
    end = parser.finish(text, ending)
    if end is not None:
        after = _AFTER_ARGUMENTS.match(text, end)
        assert after is not None
        if not _REST_OF_ARGUMENTS.match(text, after.end()):
            return parser.as_valid(), text[after.end() :]
    return parser.as_invalid(), ""


def _listed_calls(text: str, ending: Ending, *, may_repeat: bool) -> tuple[Calls, str]:
    """Parse calls that name their tools: JSON objects, a name followed by arguments, or Python's syntax."""
    calls: Calls = []
    while text.strip(" \n,;]"):
        head = _json_call_head(text)
        if head is not None:
            arguments, text = _finish(PartialJsonCall(*head, may_repeat=may_repeat), text, ending)
            calls.append((head[0], arguments))
        else:
            more, text = _unusual_calls(text, ending, is_first=not calls, may_repeat=may_repeat)
            if not more:
                return calls, text
            calls += more
        text = text.lstrip(" \n,;")
    return calls, ""


def _unusual_calls(text: str, ending: Ending, *, is_first: bool, may_repeat: bool) -> tuple[Calls, str]:
    """Parse calls that do not begin with a name and a JSON object. Returns no calls if ``text`` names no tool."""
    calls, rest = python_calls(text, may_repeat=may_repeat)
    if calls:
        return calls, rest
    with suppress(UnreadableCallError):
        value, end = json_value(text, may_repeat=may_repeat)
        if not _REST_OF_ARGUMENTS.match(text[end:].lstrip()):
            return _calls_of_value(value), text[end:].lstrip(" \n}]")
    with suppress(UnreadableCallError):
        return _calls_of_value(python_value(text.strip(), may_repeat=may_repeat)), ""
    before = _NAME_BEFORE.match(text) if is_first else None
    if before and before.end() == len(text) and ending != "length":
        return [(before["name"], "{}")], ""
    named = before if before and (before["mark"] or before.end() == len(text)) else None
    named = named or (_ANY_NAME.search(text) if "{" in text and text.lstrip()[0] in "{[<\"'" else None)
    return ([(named["name"], invalid_arguments(text))], "") if named else ([], text)


def _calls_of_value(value: Any) -> Calls:
    """Convert a call in OpenAI's format, or a list of them. Raises `UnreadableCallError`."""
    if isinstance(value, list) and value:
        return [call for item in value for call in _calls_of_value(item)]
    function = value.get("function", value) if isinstance(value, dict) else None
    if not isinstance(function, dict) or function.keys() - _CALL_KEYS:
        raise UnreadableCallError
    name = function.get("tool_name", function.get("name"))
    if not isinstance(name, str) or not name or not name.isprintable():
        raise UnreadableCallError
    arguments = function.get("arguments", function.get("parameters", function.get("args")))
    if isinstance(arguments, str):
        return parse_calls(arguments, name, None, {}, "stop", may_repeat=False)[0]
    written = json_text({} if arguments is None else arguments)
    return [(name, written if written.startswith("{") else invalid_arguments(written))]


def calls_in(value: Any, *, may_repeat: bool) -> Calls:
    """Return the name and JSON arguments of each call that a tokenizer's own response template has parsed.

    ``value`` is an object in OpenAI's format, whose arguments are a string or an object, or else text with JSON in it.
    """
    if isinstance(value, list):
        return [call for item in value for call in calls_in(item, may_repeat=may_repeat)]
    function = value.get("function", value) if isinstance(value, dict) else value
    if isinstance(function, str):
        return _listed_calls(function, "stop", may_repeat=may_repeat)[0]
    if isinstance(function.get("arguments"), str):
        return parse_calls(function["arguments"], str(function["name"]), None, {}, "tag", may_repeat=may_repeat)[0]
    return _calls_of_value({key: each for key, each in function.items() if key in _CALL_KEYS})
