"""Checks finished answers and tool calls against the parts of their schemas that a grammar cannot enforce."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, NamedTuple

import jsonschema_rs
from llguidance import LLMatcher, LLTokenizer

from meshmoe.chat.errors import wrong
from meshmoe.chat.tools.alternatives import KEYWORDS, UNENFORCEABLE
from meshmoe.chat.tools.compiling import LARK_BYTES_MAX, compile_grammar
from meshmoe.chat.tools.partial_calls import is_valid
from meshmoe.chat.tools.schemas import standalone
from meshmoe.core.nesting import NestingError, parse_lenient_json

_INEXACT = UNENFORCEABLE | {"pattern", "patternProperties", "format", "oneOf", "minProperties", "maxProperties"}
"""The keywords that some grammars enforce only in part. A schema without them needs no check."""

_CHECKED = KEYWORDS - {"nullable"} | {"$defs", "minContains", "maxContains"}
_MAPS = {"properties", "patternProperties", "dependentSchemas", "dependentRequired", "dependencies", "$defs"}
"""The keywords whose value has names of the user's choice."""

_STEPS_MAX = 100_000
_EXPLAINING_STEPS_MAX = 1000
"""How many references are followed to check a value, and to find the reason. Either takes under 0.1 s."""

_REASON_CHARS_MAX = 300


class CheckedTool(NamedTuple):
    """A tool whose calls must fit its schema, or whose argument ``input`` must follow the grammar ``lark``.

    Unless it is strict, formats and a malformed schema are not checked.
    """

    name: str
    parameters: dict[str, Any]
    is_strict: bool
    lark: str | None = None


class OutputCheck:
    """Checks one choice of a response.

    Args:
        schema: The schema of an answer that is not a call, as the client sent it; None for any text.
        tools: The tools whose calls are checked.
        has_stops: Whether a stop string or token can end the answer before its grammar does.

    Raises:
        RequestError: A tool's grammar is invalid.
    """

    def __init__(
        self, schema: dict[str, Any] | None = None, tools: Sequence[CheckedTool] = (), *, has_stops: bool = False
    ) -> None:
        self._schema = schema
        self._tools = {tool.name: tool for tool in tools}
        self._matchers = {tool.name: _matcher(tool.name, tool.lark) for tool in tools if tool.lark is not None}
        self._has_stops = has_stops
        self._answer = list[str]()
        self._has_calls = False

    def add_text(self, text: str) -> None:
        """Add a piece of the answer."""
        if self._schema is not None:
            self._answer.append(text)

    def add_call(self, name: str, arguments: str) -> None:
        """Check a call, unless it was cut off. Raises `RequestError` if it does not fit its schema."""
        self._has_calls = True
        tool = self._tools.get(name)
        if tool is None or not is_valid(arguments):
            return
        what = f"the call of {name}"
        value = json.loads(arguments)
        _require_fit(value, tool.parameters, "tools", what, is_strict=tool.is_strict)
        if name in self._matchers and not _follows(value, self._matchers[name].deep_copy()):
            advice = "that cannot be enforced during generation, so try again"
            raise wrong("tools", f"{what} does not follow its grammar; {advice}", "schema_violation")

    def finish(self, reason: str, text: str = "") -> None:
        """Check the answer, which ends with ``text``, unless its finish ``reason`` says that it was cut off.

        Raises:
            RequestError: It does not fit its schema.
        """
        if self._schema is None or self._has_calls or reason != "stop":
            return
        try:
            value = parse_lenient_json("".join(self._answer) + text)
        except NestingError as error:
            problem = f"the answer cannot be checked against its schema: {error}"
            raise wrong("response_format", f"{problem}; try again, or use a flatter schema") from None
        except ValueError:
            if self._has_stops:
                problem = "it ended the answer before the JSON was complete"
                raise wrong("stop", f"{problem}: remove it from the request, or from the model's Modelfile") from None
            return
        _require_fit(value, self._schema, "response_format", "the answer", is_strict=True)


def _matcher(name: str, lark: str) -> LLMatcher:
    """Compile a tool's grammar for UTF-8 bytes. Raises `RequestError` if it is invalid."""
    if len(lark.encode()) > LARK_BYTES_MAX:
        raise wrong("tools", f"the grammar of {name} is larger than {LARK_BYTES_MAX >> 10} KiB: simplify it")
    matcher = compile_grammar(LLTokenizer("byte"), LLMatcher.grammar_from_lark(lark))
    if matcher.is_error():
        reason = matcher.get_error().partition("\n")[0][:_REASON_CHARS_MAX]
        raise wrong("tools", f"the grammar of {name} is not valid Lark: {reason}")
    return matcher


def _follows(arguments: Any, matcher: LLMatcher) -> bool:
    text = arguments.get("input") if isinstance(arguments, dict) else None
    if not isinstance(text, str):
        return False
    return matcher.consume_tokens(list(text.encode(errors="replace"))) and matcher.is_accepting()


def _require_fit(value: Any, schema: dict[str, Any], field: str, what: str, *, is_strict: bool) -> None:
    text = json.dumps(schema)
    if not any(f'"{keyword}":' in text for keyword in _INEXACT):
        return
    try:
        problem = _problem(value, _standard(standalone(schema, schema)), checks_formats=is_strict)
    except ValueError as error:
        if is_strict:
            raise wrong(field, f"{what} cannot be checked against its schema: {_line(error)}") from None
        return
    if problem:
        advice = "that rule cannot be enforced during generation, so state it in the prompt, and try again"
        raise wrong(field, f"{what} does not fit its schema {problem}; {advice}", "schema_violation")


def _problem(value: Any, schema: dict[str, Any], *, checks_formats: bool) -> str:
    """Return where and why a value does not fit a schema, or an empty string.

    Raises:
        ValueError: The schema is invalid, or takes too many steps.
    """
    steps_left = _STEPS_MAX

    class Step:
        """A keyword that fails once the steps are used up. Alternatives of references can take exponential time."""

        def __init__(self, *_: object) -> None:
            pass

        def validate(self, _: object) -> None:
            nonlocal steps_left
            steps_left -= 1
            if steps_left < 0:
                raise ValueError

    definitions = schema.get("$defs", {})
    counted = {name: {"if": {"step": True}, "then": one, "else": False} for name, one in definitions.items()}
    validator = jsonschema_rs.Draft202012Validator(
        {**schema, "$defs": counted}, validate_formats=checks_formats, keywords={"step": Step}, offline=True
    )
    is_fitting = validator.is_valid(value)
    if steps_left < 0:
        raise ValueError("it is too complex, so use fewer alternatives")
    if is_fitting:
        return ""
    steps_left = _EXPLAINING_STEPS_MAX
    error = next(validator.iter_errors(value))
    return "somewhere" if steps_left < 0 else f"at /{'/'.join(map(str, error.instance_path))}: {_line(error)}"


def _standard(schema: Any) -> Any:
    """Keep only the keywords that restrict a value, and convert those of OpenAPI and of older drafts."""
    if isinstance(schema, list):
        return list(map(_standard, schema))
    if not isinstance(schema, dict):
        return schema
    found = {name: _standard_value(name, value) for name, value in schema.items() if name in _CHECKED}
    if isinstance(found.get("items"), list):
        found["prefixItems"] = found["items"]
        found["items"] = found.pop("additionalItems", True)
    for exclusive, inclusive in (("exclusiveMinimum", "minimum"), ("exclusiveMaximum", "maximum")):
        if isinstance(found.get(exclusive), bool) and found.pop(exclusive) and inclusive in found:
            found[exclusive] = found.pop(inclusive)
    if schema.get("nullable") is True:
        return {"$defs": found.pop("$defs", {}), "anyOf": [found, {"type": "null"}]}
    return found


def _standard_value(keyword: str, value: Any) -> Any:
    if keyword in _MAPS and isinstance(value, dict):
        return {name: _standard(each) for name, each in value.items()}
    return value if keyword in ("enum", "const") else _standard(value)


def _line(error: Exception) -> str:
    return str(error).partition("\n")[0][-_REASON_CHARS_MAX:]
