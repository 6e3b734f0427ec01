"""Splits a model's output into reasoning, content and tool calls while it is being generated.

These slips are repaired, because their meaning is certain:

- in JSON, a raw newline, a backslash that begins no escape, pairs of unescaped quotes, unquoted keys and trailing
  commas; half of a surrogate pair becomes U+FFFD;
- a missing end tag, if the call ends there or another parameter of the tool begins;
- JSON where the format has XML-like arguments, and Qwen3-Coder's syntax where it has JSON;
- in Gemma's syntax, parentheses around the arguments and a missing opening quote;
- end tags that close nothing, which are removed from the content;
- a missing end of the reasoning, if the output ends with valid calls of offered tools.

Any other call is invalid, for example one that is cut off or gives a key two values.

A string argument is streamed as it grows, up to any tag of the format or slip in it, and any other value once it is
complete. Calls in Python's syntax (Llama 4, LFM2, OLMo 3) and in MiniMax-M3's are sent only when they are complete. So
are the second and later calls of a model that lists its calls together, such as Granite 3 and Command.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from copy import deepcopy
from typing import Any, NamedTuple

from meshmoe.chat.schema.normalize import normalize
from meshmoe.chat.schema.shapes import ANY_VALUE, Schema
from meshmoe.chat.tools.call_syntax import Ending, ReasoningMarks, ToolCallFormat
from meshmoe.chat.tools.calls import Calls, calls_in, parse_calls, parser_for
from meshmoe.chat.tools.output_check import OutputCheck
from meshmoe.chat.tools.partial_calls import PartialCall, invalid_arguments, is_valid
from meshmoe.chat.tools.regions import RegionParser, choose_template, has_json_calls
from meshmoe.chat.tools.stray_tags import StrayTagFilter
from meshmoe.core.nesting import check_value

_log = logging.getLogger(__name__)

_REASONING = ("reasoning_content", "thinking", "reasoning")
"""The names that response templates use for the reasoning region."""

_CALLS = ("tool_calls", "slipped_calls")

_MARKER_CHARS = 10
"""How much of the start of a call is looked for in reasoning."""

_NAME_CHARS_MAX = 256
"""Text in reasoning may be a call only if a tool is named this close to its marker."""

_ATTEMPTS_MAX = 32
"""How many of the last markers in the reasoning are tried as the start of its calls."""


class ToolCall(NamedTuple):
    """A tool's name and its JSON arguments. The name may be unknown, and the arguments may be invalid."""

    name: str
    arguments: str


class Part(NamedTuple):
    """A piece of content, a piece of reasoning, or a tool call. Only one field is set."""

    content: str = ""
    reasoning: str = ""
    call: ToolCall | None = None


class MessageReader:
    """Incrementally splits one message into reasoning, content and tool calls.

    transformers' parser finds the regions. This class decides what the client sees: whitespace around the parts is
    trimmed, calls are emitted once they are complete, and anything that cannot be parsed is emitted as text. A stream
    can show a call earlier with `partial_call`. Calls in the reasoning count only if the output ends with them.

    Args:
        tokenizer: The model's tokenizer.
        form: The model's output format, used if the tokenizer has no response template.
        opening: The start of the message that the chat template has already emitted.
        tools: The tools as the template received them. Their schemas give the types of unquoted arguments.
        schemas: The normalized schemas of the tools that may be called.
        is_constrained: Whether the calls follow a grammar. A key that repeats then has its last value, as in JSON.
        going_on: Whether the message continues an assistant prefill.
        one_call: Whether to drop all calls after the first.
        special_tokens: A pattern for the special tokens to hide from the client.
        json_answer: Whether a grammar forces the answer to be one JSON document. Once the answer has begun it is passed
            through unchanged, because a string in it may spell a marker such as ``</think>``.
        forbidden: The names of the tools that must not be called. A call of one is emitted as text.
        check: Gets the answer and the calls before `read_tokens` and `finish` return them, which raise its errors.
    """

    def __init__(
        self,
        tokenizer: Any,
        form: ToolCallFormat | None,
        opening: str,
        tools: Sequence[dict[str, Any]] = (),
        *,
        schemas: Mapping[str, Schema] | None = None,
        is_constrained: bool = False,
        going_on: bool = False,
        one_call: bool = False,
        special_tokens: re.Pattern[str] | None = None,
        json_answer: bool = False,
        forbidden: Container[str] = (),
        check: OutputCheck | None = None,
    ) -> None:
        self._check = check or OutputCheck()
        self._json_answer = json_answer and not going_on
        form = None if form is None or not (form.marked or tools) else form
        template, opening = choose_template(tokenizer, form, opening)
        self._form = form if form is not None and template is form.template else None
        self._template = template
        self._parses_calls = self._form is not None or (template is not None and has_json_calls(template))
        """Whether calls are parsed here. Otherwise only the tokenizer's own template understands them."""
        self._forbidden = forbidden
        self._may_repeat = is_constrained
        self._call_opening: dict[str, Any] | None = None
        """The event that has opened the current tool call region."""
        self._partial: PartialCall | None = None
        self._schemas = _schemas_of([tool["function"] for tool in tools], schemas or {})
        self._tools: list[Any] = [_typed(name, schema) for name, schema in self._schemas.items()]
        self._parser = RegionParser(template, opening, tools=self._tools) if template else None
        self._answer_template = _answer_template(self._form) if self._form and not going_on else None
        """The template to switch to once the answer has begun. None if there is none, or after the switch."""
        self._special = special_tokens
        self._calls_max = 1 if one_call else None
        self._calls = 0
        """The number of calls so far."""
        self._unread = ""
        """The text so far of a tool call region, which is emitted only when it is complete."""
        self._spaces = {"content": "", "reasoning": ""}
        """Trailing whitespace of each kind of text, held back until more text follows."""
        self._begun = {"content": going_on, "reasoning": going_on}
        self._reasoning = False
        """Whether the output is currently inside the reasoning."""
        self.reasoning_tokens = 0
        self._markers = _call_markers(self._form) if self._form and tools else []
        self._stray_tags = StrayTagFilter(self._form) if self._form and tools and not json_answer else None
        self._held = ""
        """The end of the reasoning, which is held back because it may be a call."""
        self.may_reason = self._form is not None and not going_on and _may_reason(tokenizer, self._form, opening)
        """Whether the model may begin its output with reasoning."""
        self._new_reader: Callable[[], MessageReader] = lambda: MessageReader(
            tokenizer, form, "", tools, schemas=self._schemas, one_call=one_call, forbidden=forbidden
        )
        if self._parser is not None:
            self._resume_call(self._parser.initial_events)

    def _resume_call(self, events: list[dict[str, Any]]) -> None:
        """Take over the call that an assistant prefill ends in, if any."""
        closed = [at for at, event in enumerate(events) if event["type"] == "region_close"]
        still_open = events[closed[-1] + 1 :] if closed else events
        self._parts([event for event in still_open if event["field"] in _CALLS])

    @property
    def is_reasoning(self) -> bool:
        """Whether the next text belongs to the reasoning."""
        return self._parser is not None and self._parser.region in _REASONING

    def reasoning_marks(self) -> ReasoningMarks | None:
        """Return what delimits the reasoning, or None if the output cannot begin with any. Call it before reading."""
        if (form := self._form) is not None:
            headers = (form.after_thoughts, form.answer, *form.other_answers)
            marks = ReasoningMarks(*form.thoughts, tuple(filter(None, headers)), self.is_reasoning)
            return marks if self.may_reason or self.is_reasoning else None
        fields = self._template["fields"] if self._template else {}
        for region in filter(None, map(fields.get, _REASONING)):
            if isinstance(region.get("open"), str) and isinstance(region.get("close"), str):
                return ReasoningMarks(region["open"], region["close"], is_open=self.is_reasoning)
        return None

    def read_tokens(self, texts: Sequence[str]) -> list[Part]:
        """Parse the text of several tokens, and count the reasoning tokens among them."""
        parts: list[Part] = []
        for text in texts:
            for part in self.read(text):
                last = parts[-1] if parts else Part()
                if part.call or last.call or bool(part.reasoning) != bool(last.reasoning):
                    parts.append(part)
                else:
                    parts[-1:] = [Part(last.content + part.content, last.reasoning + part.reasoning)]
            self.reasoning_tokens += self._reasoning
        return self._checked(parts)

    def _checked(self, parts: list[Part]) -> list[Part]:
        for part in parts:
            if part.call is None:
                self._check.add_text(part.content)
            else:
                self._check.add_call(*part.call)
        return parts

    def read(self, text: str) -> list[Part]:
        """Parse more text, and return the parts that are now certain."""
        if self._parser is None:
            return [Part(text)] if text else []
        try:
            if not self._json_answer:
                return [part for piece in re.split("(?=<)", text) for part in self._feed(piece)]
            parts: list[Part] = []
            # A special token is fed whole, because it could not be hidden one character at a time.
            for piece in re.finditer(f"{self._special.pattern}|." if self._special else ".", text, re.DOTALL):
                parts += self._feed(piece[0])
                if self._begun["content"]:
                    parts += self._parts(self._parser.finalize()[1])
                    self._parser = None
                    return parts + self.read(self._spaces["content"] + text[piece.end() :])
            return parts
        except Exception as error:  # a tokenizer's own template may raise anything
            return self._give_up(error, text)

    def partial_call(self) -> tuple[PartialCall, str] | None:
        """Return the call that is being generated and the JSON of its arguments that is new since the last time.

        Once a call has been returned, the next part is that call, complete. Returns None outside a call, before its
        name is known, and for Python's syntax. Of several calls in one list, only the first is returned.
        """
        opening = self._call_opening
        may_call = self._calls_max is None or self._calls < self._calls_max
        if self._partial is None and opening is not None and self._parses_calls and may_call:
            form = self._form_of(opening)
            partial = parser_for(self._unread, opening.get("name"), form, self._schemas, may_repeat=self._may_repeat)
            self._partial = None if partial is None or partial.name in self._forbidden else partial
        return None if self._partial is None else (self._partial, self._partial.advance(self._unread))

    def _form_of(self, opening: dict[str, Any]) -> ToolCallFormat | None:
        """Return the format of the call region that an event has opened."""
        return self._form.slip if self._form and opening.get("field") == "slipped_calls" else self._form

    def _feed(self, piece: str) -> list[Part]:
        """Parse a piece of output in which a tag can begin only at the start."""
        assert self._parser is not None
        events = self._parser.feed(piece)
        parts = self._parts(events)
        in_answer = bool(events) and (events[-1]["type"], events[-1]["field"]) == ("region_chunk", "content")
        if self._answer_template and self._begun["content"] and in_answer and not _holds_back(self._parser):
            self._parser = RegionParser(self._answer_template, "", tools=self._tools)
            self._answer_template = None
        return parts

    def finish(self, text: str, reason: str) -> list[Part]:
        """Parse the ``text`` and ``reason`` of a `FinishEvent`, and return the remaining parts."""
        parts = self._checked(self._last_parts(text, reason))
        self._check.finish(reason)
        return parts

    def _last_parts(self, text: str, reason: str) -> list[Part]:
        parts = self.read(text)
        if self._parser is None:
            return parts
        try:
            _, events = self._parser.finalize()
            parts += self._parts(events, "length" if reason == "length" else "stop")
            parts += self._calls_in_reasoning() if reason == "stop" else self._release()
        except Exception as error:
            parts += self._give_up(error, "")
        parts += self._end_content(at_call=False)
        if self._spaces["content"] and not self._calls:
            parts.append(Part(self._spaces["content"]))
        return parts

    def _parts(self, events: list[dict[str, Any]], at_end: Ending = "tag") -> list[Part]:
        parts: list[Part] = []
        for event in events:
            field = event["field"]
            kind = event["type"]
            self._reasoning = field in _REASONING and kind != "region_close"
            if field in _CALLS:
                if kind == "region_open":
                    parts += self._release() + self._end_content(at_call=True)
                    self._call_opening = event
                elif kind == "region_chunk":
                    self._unread += event["text"]
                elif kind == "region_close":
                    # At the token limit, an end tag may be one that a value only mentions.
                    parts += self._called(event, "tag" if event["has_tag"] and at_end != "length" else at_end)
            elif kind == "region_chunk" and field in _REASONING:
                parts += self._reasoned(event["text"])
            elif kind == "region_chunk" and field in ("content", "text"):
                parts += self._release() if event["text"].strip() else []
                parts += self._content(event["text"])
        return parts

    def _called(self, closing: dict[str, Any], ending: Ending) -> list[Part]:
        opening = self._call_opening or {}
        raw = self._unread
        calls: Calls
        if self._parses_calls:
            form = self._form_of(opening)
            calls, rest = parse_calls(
                raw, opening.get("name"), form, self._schemas, ending, may_repeat=self._may_repeat
            )
        else:
            check_value(closing["value"])  # transformers has decoded it
            calls = calls_in(closing["value"], may_repeat=self._may_repeat)
            rest = "" if calls else raw
            if calls and ending == "length":
                calls[-1] = calls[-1][0], invalid_arguments(raw)
        self._call_opening = None
        self._partial = None
        self._unread = ""
        if self._form:
            for marker in self._form.template["fields"]["unseen"]["open"]:
                rest = rest.replace(marker, "")
        allowed = [ToolCall(*call) for call in calls if call[0] not in self._forbidden]
        if len(allowed) < len(calls):
            rest = opening.get("text", "") + raw
        shown = allowed if self._calls_max is None else allowed[: max(0, self._calls_max - self._calls)]
        self._calls += len(allowed)
        return [Part(call=call) for call in shown] + self._content(rest)

    def _reasoned(self, text: str) -> list[Part]:
        """Emit reasoning, up to where a call may begin."""
        self._held += text
        held = self._held
        begin = next(self._possible_calls(), len(held))
        self._held = held[begin:]
        return self._said("reasoning", held[:begin])

    def _possible_calls(self) -> Iterator[int]:
        """Yield the offsets in the held reasoning at which a call may begin."""
        if not self._markers:
            return
        held = self._held
        for found in re.finditer(r"[<\[\]]", held):
            head = held[found.start() : found.start() + _NAME_CHARS_MAX]
            is_marked = any(marker.startswith(head[: len(marker)]) for marker in self._markers)
            if is_marked and (len(head) < _NAME_CHARS_MAX or any(name in head for name in self._schemas)):
                yield found.start()

    def _release(self) -> list[Part]:
        """Emit the held reasoning, which has turned out not to end the output."""
        held = self._held
        self._held = ""
        return self._said("reasoning", held) if held else []

    def _calls_in_reasoning(self) -> list[Part]:
        """Emit the held reasoning, and the calls that it ends with if the model has not answered in another way."""
        if self._calls or self._begun["content"]:
            return self._release()
        for begin in list(self._possible_calls())[-_ATTEMPTS_MAX:]:
            reader = self._new_reader()
            reader._markers = []
            parts = reader.read(self._held[begin:]) + reader.finish("", "stop")
            calls = [part.call for part in parts if part.call and part.call.name in self._schemas]
            is_whole = all(is_valid(call.arguments) for call in calls)
            if calls and len(calls) == len(parts) and is_whole:
                self._held = self._held[:begin]
                self._calls = len(calls)
                return self._release() + parts
        return self._release()

    def _content(self, text: str) -> list[Part]:
        return self._said("content", text if self._stray_tags is None else self._stray_tags.feed(text))

    def _end_content(self, *, at_call: bool) -> list[Part]:
        rest = "" if self._stray_tags is None else self._stray_tags.finish(at_call=at_call)
        return self._said("content", rest) if rest else []

    def _said(self, which: str, text: str) -> list[Part]:
        text = self._spaces[which] + (text if self._special is None else self._special.sub("", text))
        if not self._begun[which]:
            text = text.lstrip()
        shown = text.rstrip()
        self._spaces[which] = text[len(shown) :]
        self._begun[which] |= bool(shown)
        return [Part(shown) if which == "content" else Part(reasoning=shown)] if shown else []

    def _give_up(self, error: Exception, text: str) -> list[Part]:
        """Stop parsing, and pass the rest of the output through as content."""
        _log.warning("the tokenizer's response template cannot parse the model's output: %s", error)
        self._parser = None
        unread = self._unread
        self._unread = ""
        parts = self._release() + self._end_content(at_call=False)
        if self._partial is not None:
            parts.append(Part(call=ToolCall(self._partial.name, self._partial.as_invalid())))
        self._partial = None
        self._call_opening = None
        return parts + ([Part(unread + text)] if unread + text else [])


def _schemas_of(functions: Sequence[dict[str, Any]], known: Mapping[str, Schema]) -> dict[str, Schema]:
    return {
        each["name"]: known.get(each["name"])
        or normalize(each.get("parameters") or {}, is_strict=False, is_arguments=True)
        for each in functions
    }


def _typed(name: str, schema: Schema) -> dict[str, Any]:
    """Describe a tool to transformers' parser, which takes only an explicit list of JSON types for each parameter."""
    properties = {}
    for key in schema.names:
        member = schema.member(key)
        types = set() if member.shapes == ANY_VALUE.shapes else member.types
        # transformers parses a number as a float, which rounds integers above 2**53, so try an integer first.
        properties[key] = {"type": sorted(types | {"integer"} if "number" in types else types)}
    return {"type": "function", "function": {"name": name, "parameters": {"properties": properties}}}


def _may_reason(tokenizer: Any, form: ToolCallFormat, opening: str) -> bool:
    return form.reasons(tokenizer) and form.thoughts[1] not in opening


def _call_markers(form: ToolCallFormat) -> list[str]:
    """Return the ways in which a call begins. Models sometimes omit the outer tag."""
    before_name = (form.around[0] + form.call[0]).partition("NAME")[0]
    starts = [line.strip()[:_MARKER_CHARS] for line in before_name.splitlines()]
    return [start for start in starts if form.marked and len(start) > 1 and start[0] in "<[]"]


def _holds_back(parser: RegionParser) -> bool:
    """Return whether a parser is holding back text that may turn out to be a marker."""
    return any(event["type"] != "region_close" for event in deepcopy(parser).finalize()[1])


def _answer_template(form: ToolCallFormat) -> dict[str, Any] | None:
    """Return the format's template without reasoning, so that an answer can mention tags such as ``<think>``.

    Returns None for formats with channels, in which reasoning may follow an answer.
    """
    begin, end = form.thoughts
    if form.answer or "think" not in begin.lower():
        return None
    fields = {name: field for name, field in form.template["fields"].items() if name not in _REASONING}
    hidden = [marker for marker in fields["unseen"]["open"] if marker != end]
    fields["unseen"] = {**fields["unseen"], "open": hidden or "\0"}
    return {**form.template, "fields": fields}
