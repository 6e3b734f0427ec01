"""Describes a model family's tool call syntax."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal

type Ending = Literal["tag", "stop", "length"]
"""What ended the text of a call: its end tag, or else the end of the output, with this finish reason."""

_FIRST_TAG = re.compile(r"<[^<>]*>?|\[[A-Z_]+\]")


@dataclass(frozen=True)
class ReasoningMarks:
    """The text that delimits a model's reasoning.

    Attributes:
        begin: Begins the reasoning.
        end: Ends it.
        headers: What else may precede the answer, besides whitespace.
        is_open: Whether the prompt ends inside the reasoning.
    """

    begin: str
    end: str
    headers: tuple[str, ...] = ()
    is_open: bool = False


@dataclass(frozen=True)
class ToolCallFormat:
    """The syntax that one model family uses for reasoning and tool calls.

    Attributes:
        marks: Strings that identify the format. A chat template must contain all of them.
        template: The transformers response template that divides the output into regions.
        call: The text before and after the arguments of a call. NAME stands for its name and INDEX for a number.
        around: The text before the first call, between two calls, and after the last.
        parameter: The text before and after each argument, where KEY stands for its name. None if the arguments are
            one JSON object.
        comma: The text between two arguments.
        nested: Whether objects and lists inside arguments use the same syntax, with list elements named ``item``.
        thoughts: The text before and after the reasoning.
        after_thoughts: The text between the reasoning and the rest.
        answer: The text before an answer that is not a call.
        result_role: The role of a tool result, for templates that print whatever role a message has.
        more_marks: Markers that occur only inside calls.
        marked: Whether calls have markers. If not, text that looks like a call is one if the request has tools.
        slip: The format of the region ``slipped_calls``, if that has another syntax than JSON.
        other_calls: Other spellings of ``call`` that published templates have. IDENTIFIER stands for a call's id.
        other_answers: Other spellings of ``answer``.
        before_calls: What a template writes before the calls of a turn without text.
        parallel: Whether a turn may have several calls.
        sorts_keys: Whether the template shows the model a schema with sorted keys.
        starts: See `call_starts`, if they are not the first tags of ``around`` and ``call``.
        unmarked_start: A regular expression for the start of a call that has no marker.
        calls_end_thoughts: Whether the start of a call also ends the reasoning.
    """

    marks: tuple[str, ...]
    template: dict[str, Any]
    call: tuple[str, str]
    around: tuple[str, str, str] = ("", "\n", "")
    parameter: tuple[str, str] | None = None
    comma: str = ""
    nested: bool = False
    thoughts: tuple[str, str] = ("<think>", "</think>")
    after_thoughts: str = ""
    answer: str = ""
    result_role: str = "tool"
    more_marks: tuple[str, ...] = ()
    marked: bool = True
    slip: ToolCallFormat | None = None
    other_calls: tuple[tuple[str, str], ...] = ()
    other_answers: tuple[str, ...] = ()
    before_calls: str = ""
    parallel: bool = True
    sorts_keys: bool = False
    starts: tuple[str, ...] = ()
    unmarked_start: str = ""
    calls_end_thoughts: bool = False

    def reasons(self, tokenizer: Any) -> bool:
        """Return whether the model may reason before it answers."""
        return self.thoughts[1] in tokenizer.added_tokens_encoder or self.thoughts[1] in str(tokenizer.chat_template)

    def written(self, calls: Sequence[dict[str, Any]]) -> str:
        """Render calls, each with ``name`` and ``arguments``, in the model's syntax."""
        first, between, last = self.around
        return first + between.join(self._call(at, **call) for at, call in enumerate(calls)) + last

    def _call(self, index: int, name: str, arguments: Any) -> str:
        begin, end = (part.replace("NAME", name).replace("INDEX", str(index)) for part in self.call)
        if self.parameter is None or not isinstance(arguments, dict):
            text = arguments if isinstance(arguments, str) else json.dumps(arguments, ensure_ascii=False)
            return begin + text + end
        return begin + self.comma.join(self._argument(*each) for each in arguments.items()) + end

    def _argument(self, key: str, value: Any) -> str:
        assert self.parameter is not None
        begin, end = (part.replace("KEY", key) for part in self.parameter)
        is_text = isinstance(value, str)
        text = value if is_text and end else json.dumps(value, ensure_ascii=False)
        return begin.replace("IS_STRING", "true" if is_text else "false") + text + end

    @property
    def call_starts(self) -> tuple[str, ...]:
        """The markers of which every call has at least one, even if the model omits its outer tag."""
        lines = [line for text in (self.around[0], self.call[0].partition("NAME")[0]) for line in text.splitlines()]
        tags = [tag[0] for tag in map(_FIRST_TAG.match, lines) if tag]
        return self.starts or tuple(dict.fromkeys(tags))

    @property
    def has_end_tag(self) -> bool:
        """Whether a tag follows the last call."""
        return "<" in self.call[1] + self.around[2]

    @property
    def calls_tools(self) -> bool:
        """Whether the format supports tool calls at all."""
        return self.call != ("", "")


GEMMA_QUOTE = '<|"|>'
MINIMAX_TAG = "]<]minimax[>["
LENIENT_JSON = json.JSONDecoder(strict=False)  # models put unescaped newlines into strings
