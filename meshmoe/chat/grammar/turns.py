"""Builds grammars for constrained decoding: required or strict tool calls, and JSON answers that follow reasoning.

The engine samples only tokens that the grammar allows. The grammar uses the model's own syntax for a turn, so the
output is parsed like any other answer. Text around the calls is free, except that nothing in it may begin a call.

`meshmoe.chat.schema` says what a schema means. The syntax of a call narrows that further:

- A string that is not escaped cannot contain a tag that would end it or begin the next argument.
- If a string that is not quoted has a pattern or a limit on its length, and its argument may also be a list or an
  object, it cannot begin like one.
- The keys of a JSON answer have the schema's order, unless their number is limited. Those of a call may have any,
  except in an object with more than 64 members.
- After 64 digits, a number ends as soon as its schema allows. The same applies to a string whose pattern allows digits
  but no letters. Strings and arrays are limited only by ``maxLength``, ``maxItems`` and ``max_tokens``.
- A number with bounds has no exponent. One that rounding could make invalid has at most 15 digits.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from meshmoe.chat.chat_body import FunctionTool
from meshmoe.chat.errors import wrong
from meshmoe.chat.grammar.arguments import argument_grammar
from meshmoe.chat.grammar.lark import ANY_TEXT, LarkWriter, literal, one_of
from meshmoe.chat.grammar.values import ValueGrammar, answer_grammar
from meshmoe.chat.schema.shapes import ANY_OBJECT, Schema
from meshmoe.chat.tools.call_syntax import ToolCallFormat
from meshmoe.chat.tools.compiling import GRAMMAR_BYTES_MAX, GRAMMAR_RULES_MAX

_SPACES = r"/\s{1,16}/?"
"""Whitespace between the parts of a turn. Without a limit, a weak model could generate it forever."""

_LENIENT_BYTES_MAX = GRAMMAR_BYTES_MAX // 4
_LENIENT_RULES_MAX = GRAMMAR_RULES_MAX // 2
"""Tools that are not strict get rules only up to this size of the grammar, so that it is never refused for them."""


def grammar(
    tokenizer: Any,
    form: ToolCallFormat | None,
    opening: str,
    tools: Sequence[FunctionTool],
    schema: Schema | None,
    *,
    required: bool,
    one_call: bool,
    is_subset: bool = False,
) -> str | None:
    """Return the Lark grammar that the output must follow, or None if it is unconstrained.

    Args:
        tokenizer: The model's tokenizer.
        form: The model's output format.
        opening: The start of the message that the chat template has already emitted.
        tools: The tools that may be called.
        schema: The schema for an answer that is not a tool call.
        required: Whether a tool call is required.
        one_call: Whether at most one call is allowed.
        is_subset: Whether the prompt lists other tools too, which must not be called.

    Raises:
        RequestError: A strict tool's schema cannot be enforced.
    """
    if schema is not None and (form is None or (not tools and not form.reasons(tokenizer))):
        return answer_grammar(schema)
    tools = tools if form is not None and form.calls_tools else ()
    is_limited = any(required or tool.strict or is_subset for tool in tools)
    if form is None or not (schema is not None or is_limited):
        return None
    turn = _Turn(tokenizer, form, opening, tools, one_call=one_call)
    if required and tools:
        return turn.grammar(f"{_SPACES} {turn.thoughts()} {turn.only_calls()}")
    if schema is not None:
        answers = [turn.document(schema), *([turn.only_calls()] if tools else [])]
        return turn.grammar(f"{turn.thoughts()} {one_of(answers)}")
    return turn.grammar(turn.blocks() if form.answer else turn.text_with_calls())


def without_calls(tokenizer: Any, form: ToolCallFormat, opening: str) -> str | None:
    """Return a grammar for any output except a call, or None if no token marks the start of one. See `grammar`."""
    turn = _Turn(tokenizer, form, opening, (), one_call=False)
    if form.answer:
        return turn.grammar(turn.blocks())
    marks = {turn.first_mark(start) for start in form.call_starts} - {None, tokenizer.eos_token}
    return turn.grammar(turn.free_text(form.call_starts)) if marks else None


class _Turn(LarkWriter):
    """Builds the expressions for the parts of a model's turn. `grammar` describes the arguments."""

    def __init__(
        self, tokenizer: Any, form: ToolCallFormat, opening: str, tools: Sequence[FunctionTool], *, one_call: bool
    ) -> None:
        super().__init__(tokenizer.added_tokens_encoder)
        self._form = form
        self._opening = opening
        self._reasons = form.reasons(tokenizer)
        self._writer = argument_grammar(self, form)
        self._any_arguments: str | None = None
        self._arguments = {tool.name: self.rule(self._arguments_of(tool)) for tool in tools}
        self._one_call = one_call or not form.parallel

    def _arguments_of(self, tool: FunctionTool) -> str:
        """Match a tool's arguments. Unless it is strict, any will do where its schema cannot be followed."""
        before = self.checkpoint()
        found = self._writer.expression(tool.schema())
        if tool.strict and not found:
            problem = "required at # names a parameter whose name or values this model's call format cannot express"
            raise wrong("tools", f"in the parameters of {tool.name}, {problem}; avoid tags, quotes and brackets")
        has_room = self.size_bytes <= _LENIENT_BYTES_MAX and self.rule_count <= _LENIENT_RULES_MAX
        if tool.strict or (found and has_room):
            return found
        self.roll_back(before)
        self._writer = argument_grammar(self, self._form)  # The old one refers to the removed rules.
        if self._any_arguments is None:
            self._any_arguments = self._writer.expression(ANY_OBJECT)
        return self._any_arguments

    def document(self, schema: Schema) -> str:
        """Match an answer that is a JSON document."""
        return f"{self.text(self._form.answer)} {ValueGrammar(self).expression(schema)}"

    def thoughts(self) -> str:
        """Match the reasoning, if the model may still start it or the prompt ends inside it."""
        begin, end = self._form.thoughts
        opening = self._opening
        if begin.strip() not in opening and not self._reasons:
            return ""
        rest = f"{self._up_to(end)} {self.text(self._form.after_thoughts)} {_SPACES}"
        if begin.strip() in opening:
            return "" if end in opening[opening.rindex(begin.strip()) :] else rest
        if end in opening:
            return ""
        # Some models skip their reasoning by only ending it.
        is_hidden = end in self._form.template["fields"]["unseen"]["open"] and not self._form.answer
        skipped = [f"{self.text(end)} {_SPACES}"] if is_hidden else []
        return f"{one_of([f'{self.text(begin)} {rest}', *skipped])}?"

    def _up_to(self, end: str) -> str:
        """Match reasoning up to and including ``end``."""
        mark = self.first_mark(end)
        stops = [end, *(self._form.call_starts if self._form.calls_end_thoughts else ())]
        if mark is None:
            return self.lexeme(f"{ANY_TEXT} {literal(end)}", is_lazy=True)
        return f"{self.any_token(stops)}* {self.text(end[end.index(mark) :])}"

    def only_calls(self) -> str:
        """Match the calls of a turn that has no text. Some templates repeat the outer tags for each."""
        form = self._form
        before = f"({self.text(form.before_calls)})?" if form.before_calls else ""
        is_repeatable = form.has_end_tag and not form.answer and not self._one_call
        more = f"({_SPACES} {self._calls()})*" if is_repeatable else ""
        return f"{before} {self._calls()} {more}"

    def _calls(self, written: int = 0) -> str:
        """Match one or more calls, without the first ``written`` characters."""
        first, _, _ = self._form.around
        return self.rule(f"{self._call(first, written)} {self._more_calls()}")

    def _call(self, before: str, written: int = 0) -> str:
        """Match one call and the text ``before`` it, without the first ``written`` characters."""
        found = []
        for opening, closing in (self._form.call, *self._form.other_calls):
            begin, rest = opening.split("NAME", 1)
            named = (
                f"{literal(name)} {self.text(rest, NAME=literal(name))} {arguments}"
                for name, arguments in self._arguments.items()
            )
            # What precedes a name forms one literal. Otherwise the lexer confuses it with the text after the last call.
            found.append(f"{self.text((before + begin)[written:])} {self.rule(one_of(named))} {self.text(closing)}")
        return self.rule(one_of(found))

    def _more_calls(self) -> str:
        """Match all that follows the first call."""
        _, between, last = self._form.around
        return self.text(last) if self._one_call else f"{self._call(between)}* {self.text(last)}"

    def blocks(self) -> str:
        """Match a turn of a format with channels: blocks of reasoning and text, and then any calls."""
        form = self._form
        begin, end = form.thoughts
        headers = (form.answer, *form.other_answers)
        block = self.rule(self.up_to(end, form.call_starts))
        gap = self.text(form.after_thoughts)
        last = [block, self.free_text([end, *form.call_starts])]
        if self._arguments:
            last.append(f"{block} {gap} {self._calls()}")
        from_text = f"({block} {gap} {one_of(map(self.text, (*headers, begin)))})* {one_of(last)}"
        latest = self._opening.rpartition(end)[2]
        if any(header.strip() in latest for header in headers):
            return from_text
        starts = [f"{one_of(map(self.text, headers))} {from_text}", *([self._calls()] if self._arguments else [])]
        return f"{self.thoughts()} {one_of(starts)}"

    def text_with_calls(self) -> str:
        """Match any text with calls in it."""
        form = self._form
        patterns = [f"/{form.unmarked_start}/"] if form.unmarked_start else []
        text = self.free_text(form.call_starts, patterns)
        calls = self._text_and_unmarked_calls(patterns) if patterns else self._text_and_calls()
        if not form.has_end_tag:  # Later text would be parsed as further calls.
            token = self.added_token(form.call_starts)
            return f"{text} | {calls} {_SPACES} ({token} {_SPACES})?" if token else f"{text} | {calls} {_SPACES}"
        return f"({calls}){'?' if self._one_call else '*'} {text}"

    def _text_and_calls(self) -> str:
        """Match text and then calls. One lexeme must take the text and whatever plain text begins the calls."""
        form = self._form
        opening = form.around[0] + form.call[0]
        start = min((each for each in form.call_starts if each in opening), key=opening.index)
        mark = self.first_mark(start)
        written = opening.index(start) + (len(start) if mark is None else start.index(mark))
        *_, ending = ["", *self.parts(opening[:written])]
        text = self.free_text(form.call_starts, ending=None if ending in self.marks else ending.lstrip())
        return f"{text} {self._calls(written)}"

    def _text_and_unmarked_calls(self, patterns: Sequence[str]) -> str:
        """Like `_text_and_calls`, for a format in which only the name and what follows it show that a call begins."""
        opening = self._form.around[0] + self._form.call[0]
        found = [
            f'{self.free_text((), patterns, opening.replace("NAME", name).rstrip())} " "? {arguments}'
            for name, arguments in self._arguments.items()
        ]
        return f"{one_of(found)} {self.text(self._form.call[1])} {self._more_calls()}"
