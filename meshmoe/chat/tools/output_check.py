"""Checks finished answers and tool calls against their normalized schemas, and custom tools against their grammars.

Whatever a schema's grammar admits fits. The check matters where no grammar applies, as in a model's own call format.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, NamedTuple

from llguidance import LLMatcher, LLTokenizer

from meshmoe.chat.errors import wrong
from meshmoe.chat.schema.fitting import misfit
from meshmoe.chat.schema.shapes import Schema
from meshmoe.chat.tools.compiling import LARK_BYTES_MAX, compile_grammar
from meshmoe.chat.tools.partial_calls import is_valid
from meshmoe.core.nesting import NestingError, parse_lenient_json

_REASON_CHARS_MAX = 300


class CheckedTool(NamedTuple):
    """A tool whose calls must fit its ``schema``, or whose argument ``input`` must follow the grammar ``lark``."""

    name: str
    schema: Schema
    lark: str | None = None


class OutputCheck:
    """Checks one choice of a response.

    Args:
        schema: The schema of an answer that is not a call, or None for any text.
        tools: The tools whose calls are checked.
        has_stops: Whether a stop string or token can end the answer before its grammar does.

    Raises:
        RequestError: A tool's grammar is invalid.
    """

    def __init__(
        self, schema: Schema | None = None, tools: Sequence[CheckedTool] = (), *, has_stops: bool = False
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
        _require_fit(value, tool.schema, "tools", what)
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
        _require_fit(value, self._schema, "response_format", "the answer")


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


def _require_fit(value: Any, schema: Schema, field: str, what: str) -> None:
    place = misfit(value, schema)
    if place is not None:
        problem = f"{what} does not fit its schema at {place[:_REASON_CHARS_MAX] or '/'}"
        raise wrong(field, f"{problem}; try again", "schema_violation")
