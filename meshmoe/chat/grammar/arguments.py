"""Builds the grammar of a tool call's arguments from their normalized schema, in the syntax of the model's format."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence

from meshmoe.chat.grammar.lark import LarkWriter, literal, not_starting, one_of, without
from meshmoe.chat.grammar.values import Key, ValueGrammar
from meshmoe.chat.schema.languages import ANYTHING, Language, LanguageError, is_empty, quoted
from meshmoe.chat.schema.shapes import Array, Constants, Number, Object, Scalar, Schema, Shape, Text
from meshmoe.chat.tools.call_syntax import GEMMA_QUOTE, ToolCallFormat

_NESTED_MAX = 4
"""How many levels of XML-like elements are expanded. A limit is needed because a schema may be recursive."""

_PLAIN_KEY = r"/[A-Za-z0-9_$@.\/-]{1,128}/"
_UNQUOTED_NAME = re.compile(r"""(?![\s/])[^<>"\x00-\x1f]+(?<!\s)""")
_BARE_NAME = re.compile(r"""(?!\s)[^<>"'=,(){}\x00-\x1f]{1,128}(?<!\s)""")
"""The names that the parser can read inside a tag, and those that it can read before ``=`` or ``:``."""
_UNMARKED_NAME = re.compile(r"[\w.$@/-][\w .$@/:\[\]-]{0,127}(?<! )")
"""The names by which the parser tells a call from text, in a format that has no marker for calls."""
_COLON_AND_VALUE = re.compile(r":\s*(?:[-\d\[]|[Tt]rue|[Ff]alse|null|None|$)")
_ESCAPE = r"""\\(["\\\/bfnrt]|u[0-9a-fA-F]{4})"""
_JSON_STRING = rf"""/"([^"\\\x00-\x1f]|{_ESCAPE})*"/"""
"""A string that nothing restricts may have any character as an escape."""
_PYTHON_ESCAPE = r"""\\(["'\\bfnrt]|u[0-9a-fA-F]{4})"""
_PYTHON_STRING = (
    rf"""/'([^'\\\r\x00]|[A-Za-z]'[A-Za-z]|{_PYTHON_ESCAPE})*'|"([^"\\\r\x00]|{_PYTHON_ESCAPE})*"/ | {_JSON_STRING}"""
)
"""Some templates escape neither a newline nor an apostrophe."""
_IN_TAG = r"/[^<>\n]+/"
_BEFORE_TAG = r"/[ \t\r\n]*</"
_OUTSIDE_PROSE = r"""/[^`'"( ]|[ \t\n] /"""
"""Precedes a tag that the parser takes for a real one, as opposed to one that a value mentions."""

_NUMBER = r"/-?[0-9]+(\.[0-9]+)?([eE][-+]?[0-9]+)?/"
_FIRST_CHARACTERS = {"object": "{", "array": "[", "string": "\"'", "boolean": "tfTF", "null": "nN"}
_FIRST_CHARACTERS |= dict.fromkeys(("integer", "number"), "-0123456789")


def argument_grammar(lark: LarkWriter, form: ToolCallFormat) -> JsonArguments:
    """Return the writer for a format. Its ``expression`` matches the text between the two parts of a ``call``.

    That is an empty string if the format cannot express any valid arguments.
    """
    if form.parameter is None:
        return JsonArguments(lark, form)
    if GEMMA_QUOTE in form.more_marks:
        return _GemmaArguments(lark, form)
    return _XmlArguments(lark, form) if form.parameter[1] else _PythonArguments(lark, form)


class JsonArguments(ValueGrammar):
    """One JSON object. Templates write it either compactly, or with a space after each comma and colon."""

    comma = "/, ?/"
    colon = "/: ?/"
    is_ordered = False

    def __init__(self, lark: LarkWriter, form: ToolCallFormat) -> None:
        super().__init__(lark)
        self._form = form

    def _spellings(self, value: Scalar) -> list[str]:
        return list(dict.fromkeys([json.dumps(value, ensure_ascii=False), json.dumps(value)]))

    def _string(self, shape: Text) -> str:
        return self._lark.lexeme(_JSON_STRING) if shape == Text() else super()._string(shape)


class _SeparateArguments(JsonArguments):
    """Arguments that are written one by one, as `ToolCallFormat.parameter` describes."""

    def __init__(self, lark: LarkWriter, form: ToolCallFormat) -> None:
        super().__init__(lark, form)
        assert form.parameter is not None
        self._begin, self._end = form.parameter

    def expression(self, schema: Schema) -> str:
        found = [self._members(shape, self._parameter, self._lark.text(self._form.comma)) for shape in schema.objects]
        self._define_rules()
        return one_of(filter(None, found)) if any(found) else ""

    def _parameter(self, key: Key, schema: Schema) -> str:
        """Match one argument. Returns "" if the format cannot express it."""
        name = self._plain_key(key, _BARE_NAME if self._form.marked else _UNMARKED_NAME)
        return name and f"{self._lark.text(self._begin, KEY=name)} {self._value(schema)}"

    def _plain_key(self, key: Key, readable: re.Pattern[str]) -> str:
        """Match a name without quotes. Returns "" if the parser could not read it."""
        if key.name is not None:
            return literal(key.name) if readable.fullmatch(key.name) else ""
        if key.names == ANYTHING:
            return self._lark.lexeme(_PLAIN_KEY)
        return self._lark.lexeme(_PLAIN_KEY, key.names) if _is_possible([_PLAIN_KEY, key.names]) else ""


class _PythonArguments(_SeparateArguments):
    """Keyword arguments. Their values may be spelled as in JSON or as in Python."""

    def _spellings(self, value: Scalar) -> list[str]:
        return list(dict.fromkeys([*super()._spellings(value), repr(value)]))

    def _string(self, shape: Text) -> str:
        terminals = [_PYTHON_STRING] if shape == Text() else [quoted(shape.language, quote) for quote in "\"'"]
        return one_of(self._lark.lexeme(f"({each})", *self._string_conditions(shape)) for each in terminals)

    def _string_conditions(self, shape: Text) -> list[str]:
        """Return what else a quoted string must fit."""
        return []


class _GemmaArguments(_SeparateArguments):
    """Gemma's syntax: keys have no quotes, and a string stands unescaped between two special tokens."""

    def _parameter(self, key: Key, schema: Schema) -> str:
        return self._member(key, schema)

    def _key(self, key: Key) -> str:
        is_plain = key.name is None or not _COLON_AND_VALUE.search(key.name)
        plain = self._plain_key(key, _BARE_NAME) if is_plain else ""
        if key.name is not None:
            return plain or literal(json.dumps(key.name, ensure_ascii=False))
        return plain or self._lark.lexeme(quoted(key.names, '"'))

    def _constants(self, values: Sequence[Scalar]) -> str:
        texts = [value for value in values if isinstance(value, str) and GEMMA_QUOTE not in value]
        words = [json.dumps(value) for value in values if not isinstance(value, str) or GEMMA_QUOTE in value]
        words += ["None"] if "null" in words else []
        found = [self._lark.lexeme(" | ".join(map(literal, words)))] if words else []
        if texts:
            quote = self._lark.text(GEMMA_QUOTE)
            found.append(f"{quote} {self._choice(texts)} {quote}")
        return one_of(found)

    def _choice(self, texts: Sequence[str]) -> str:
        filled = [literal(text) for text in texts if text]
        return f"{self._lark.lexeme(' | '.join(filled))}{'?' if '' in texts else ''}" if filled else ""

    def _string(self, shape: Text) -> str:
        stops = [*self._form.call_starts, self._form.call[1].lstrip("}")]
        patterns = [] if shape == Text() else [shape.language]
        return self._lark.rule(f"{self._lark.text(GEMMA_QUOTE)} {self._lark.up_to(GEMMA_QUOTE, stops, patterns)}")


class _XmlArguments(_PythonArguments):
    """XML-like elements. A string argument is neither quoted nor escaped."""

    def __init__(self, lark: LarkWriter, form: ToolCallFormat) -> None:
        super().__init__(lark, form)
        self._padding = self._begin[len(self._begin.rstrip("\n")) :]
        self._start_tags = re.findall("<(?!/)[^<>]*>", self._begin)
        self._elements: dict[tuple[Key, Schema, int], str] = {}
        call_end = form.call[1].partition("\n")[0]
        tags = [re.split("KEY|IS_STRING", tag)[0] for tag in (self._end.strip("\n"), *self._start_tags)]
        self._tags = [tag.rstrip(">") for tag in (*tags, call_end) if len(tag) > 1]
        """The beginnings of the tags that the parser looks for, also inside a list or an object."""
        # The parser takes the end of a call for real if another tag follows, or if it has a token of its own.
        is_certain = lark.first_mark(call_end) is not None or "｜" in call_end
        self._call_end = literal(call_end) if is_certain else f"{literal(call_end)} {_BEFORE_TAG}"

    def _string_conditions(self, shape: Text) -> list[str]:
        return [without(map(literal, self._tags))] if shape.may_contain("<") else []

    def _parameter(self, key: Key, schema: Schema, depth: int = 0) -> str:
        if (key, schema, depth) not in self._elements:
            self._elements[key, schema, depth] = self._new_parameter(key, schema, depth)
        return self._elements[key, schema, depth]

    def _new_parameter(self, key: Key, schema: Schema, depth: int) -> str:
        name = self._plain_key(key, _UNQUOTED_NAME)
        if not name or (
            key.name is None and "KEY" in self._end
        ):  # A grammar cannot repeat a name that it does not know.
            return ""
        found = []
        for is_text, values in zip(("true", "false"), self._unescaped(key, name, schema, depth), strict=True):
            if values:
                head = self._lark.text(self._begin.rstrip("\n"), KEY=name, IS_STRING=literal(is_text))
                found.append(f"{head} {one_of(values)}")
        return self._lark.rule(one_of(found)) if found else ""

    def _unescaped(self, key: Key, name: str, schema: Schema, depth: int) -> tuple[list[str], list[str]]:
        """Match the strings that an argument may be, and its other values, each with its end tag."""
        strings = [shape for shape in schema.shapes if isinstance(shape, Text)]
        others = [shape for shape in schema.shapes if not isinstance(shape, Constants | Text)]
        is_announced = "IS_STRING" in self._begin  # The start tag tells strings from other values.
        if Text() in strings and not is_announced and not self._form.nested:  # That covers all other values.
            return [self._unquoted([], key, name)], []
        texts = [each for each in schema.constants if isinstance(each, str)]
        texts = [text for text in texts if not any(tag in text for tag in self._tags)]
        words = [each for value in schema.constants if not isinstance(value, str) for each in self._spellings(value)]
        start = literal(self._padding) if self._padding else ""
        last = self._lark.text(self._end, KEY=name)
        as_text = [f"{start} {one_of(map(literal, texts))} {last}"] if texts else []
        for shape in strings:
            rivals = (texts, []) if is_announced else (texts + words, others)
            patterns = self._beside(shape.language, *rivals)
            as_text.append(self._unquoted(patterns, key, name, may_have_tags=shape.may_contain("<")))
        as_json = [f"{start} {one_of(map(literal, words))} {last}"] if words else []
        elements = filter(None, (self._element(shape, depth) for shape in others))
        as_json += [f"{self._lark.text(self._padding)} {element} {last}" for element in elements]
        return as_text, as_json

    def _beside(self, language: Language, words: Sequence[str], others: Sequence[Shape]) -> list[str]:
        """Return the conditions for a string, so that the argument can also be one of some words or other values.

        The lexer follows a string for as long as it may still fit, and cannot go back to another value afterwards. So
        the string must not begin like a list or an object, nor with a word that is no valid string and an end tag.
        """
        if language == ANYTHING:
            return []
        scalars = list(map(literal, words))
        starts = list[str]()
        for shape in others:
            if isinstance(shape, Number):
                scalars.append(_NUMBER)
            elif isinstance(shape, Object):
                starts += map(literal, ('{"', "{'", "{}"))
            elif isinstance(shape, Array):
                kinds = sorted(shape.item(0).types)
                starts += [literal(f"[{char}") for kind in kinds for char in _FIRST_CHARACTERS[kind]]
                starts.append(literal("[]"))
        if scalars:
            starts.append(f"({one_of(scalars)} & ~{language}) {literal(self._end[0])}")
        return [language, not_starting(starts)] if starts else [language]

    def _unquoted(self, patterns: Sequence[str], key: Key, name: str, *, may_have_tags: bool = True) -> str:
        """Match a string that fits all ``patterns``, and its end tag. It has no tag that would begin another value."""
        tag = self._end.strip("\n")
        padding, _, after = self._end.partition(tag)
        first, *rest = self._lark.parts(tag)
        if first in self._lark.marks:
            ending = self._lark.text(self._end.removeprefix(first), KEY=name)
            return f"{self._lark.up_to(first, [*self._start_tags, self._form.call[1]], patterns)} {ending}"
        spelled = [f" {_IN_TAG} ".join(map(literal, re.split("KEY|IS_STRING", each))) for each in self._start_tags]
        start_tag = one_of(spelled)
        is_clean = f"{without([f'{_OUTSIDE_PROSE} {start_tag}'])} & {not_starting([start_tag])}"
        tag = tag.replace("KEY", key.name or "")
        # A model that ends a string too early must not get most of the end tag into it.
        has_no_end = without([literal(tag.rstrip(">") if patterns else tag), self._call_end])
        conditions = [*(patterns or [ANYTHING]), *([is_clean, has_no_end] if may_have_tags else [])]
        value = f"({' & '.join(conditions)})"
        if rest:  # The tag begins with plain text, and goes on with a token.
            return f"{self._lark.lexeme(f'{value} {literal(first)}')} {self._lark.text(self._end.removeprefix(first))}"
        start = ""
        if patterns and padding:  # The padding is not part of the value.
            start = literal(padding)
            value = f"{value} {start}"
        return f"{start} {self._lark.lexeme(f'{value} {literal(tag)}', is_lazy=True)} {self._lark.text(after)}"

    def _element(self, shape: Shape, depth: int) -> str:
        """Match a value that is not a string. Some formats write lists and objects as they write arguments."""

        def inner(key: Key, schema: Schema) -> str:
            return self._parameter(key, schema, depth + 1)

        if isinstance(shape, Number) and self._lark.parts(self._end)[0] in self._lark.marks:
            self._lark.expect_token_after_intersection()
        found = ""
        if self._form.nested and depth <= _NESTED_MAX and isinstance(shape, Array):
            found = self._items(shape, lambda schema: inner(Key("item"), schema), "")
        elif self._form.nested and depth <= _NESTED_MAX and isinstance(shape, Object) and shape.members:
            found = self._members(shape, inner, "")
        return found or self._lark.rule(self._shape(shape))


def _is_possible(conditions: Sequence[str]) -> bool:
    try:
        return not is_empty(" & ".join(conditions))
    except LanguageError:
        return False
