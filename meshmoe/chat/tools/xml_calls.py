"""Parses the arguments of a tool call that are XML-like elements, as those of Qwen3-Coder, GLM and MiniMax-M2.

Values are not escaped, so a tag in a value is either text, or a sign that the model has omitted or repeated a tag. A
value is streamed up to its first tag. Unless that tag is its end and the next argument follows, the rest waits for the
end of the call, when all tags can be counted.
"""

from __future__ import annotations

import json
import re
from contextlib import suppress
from functools import cache
from typing import Any

from meshmoe.chat.schema.fitting import misfit
from meshmoe.chat.schema.shapes import ANY_VALUE, Array, Object, Schema, json_type
from meshmoe.chat.tools.call_syntax import MINIMAX_TAG, ToolCallFormat
from meshmoe.chat.tools.partial_calls import Parsing, PartialCall, UnreadableCallError, json_value, store
from meshmoe.chat.tools.python_calls import python_value
from meshmoe.core.nesting import parse_lenient_json

_TAG_CHARS_MAX = 32
_CDATA = re.compile(r"<!\[CDATA\[(?P<text>.*)\]\]>", re.DOTALL)
_BLANK = re.compile(r"\s*\Z")
_IN_PROSE = re.compile(r"""(?<=[`'"(])|(?<=\S )""")
"""Matches at a tag that follows a quote or a word, as a tag does that is only mentioned."""
_NOT_ONLY_TEXT = re.compile(r"[{\[\d-]|[Tt]rue|[Ff]alse|null|None")
"""The start of a value that may be something other than a string."""
_HEAD_CHARS = len("false")
_MINIMAX_TAGS = re.compile(r"\]<\]minimax\[>\[<(?P<end>/?)(?P<name>[^>]+)>")
_NESTING_MAX = 64


def _readings(text: str, types: set[str], schema: Schema, *, may_repeat: bool) -> list[Any]:
    """Return what an unquoted text may mean, the most likely first. Only those that fit the schema count, if any do.

    So ``12`` is a string if the number is above its maximum, and so is ``[1]`` if only a list of strings is allowed.
    """
    values = _typed_values(text, types, may_repeat=may_repeat)
    if "string" in types:
        exact = [value for value in values if _is_spelling_of(text, value) and text not in schema.constants]
        values = [*exact, text, *values]
    return (_fitting(values, schema) if len(values) > 1 else values) or values[:1] or [text]


def _fitting(values: list[Any], schema: Schema) -> list[Any]:
    return [value for value in values if misfit(value, schema) is None]


def _is_spelling_of(text: str, value: Any) -> bool:
    """Return whether a template may write exactly this text for a value. ``1.10`` and ``{a: 1}`` are only strings."""
    if text in (json.dumps(value), str(value)):
        return True
    try:
        return isinstance(value, list | dict) and text == text.strip() and parse_lenient_json(text) == value
    except ValueError:
        return False


def _typed_values(text: str, types: set[str], *, may_repeat: bool) -> list[Any]:
    """Convert an unquoted text to those of some JSON types, other than a string, that it can have."""
    word = text.strip()
    values: list[Any] = []
    with suppress(UnreadableCallError):
        value, end = json_value(word.lower() if word.lower() in ("true", "false") else word, may_repeat=may_repeat)
        values += [value] if end == len(word) else []
    if not values and word.startswith(("[", "{")):  # some templates teach Python's syntax
        with suppress(UnreadableCallError):
            values.append(python_value(word, may_repeat=may_repeat))
    if values and isinstance(values[0], float) and values[0].is_integer():
        values.append(int(values[0]))
    if word in ("0", "1"):
        values.append(word == "1")
    allowed = (types | {"integer"} if "number" in types else types) - {"string"}
    return [value for value in values if json_type(value) in allowed]


class PartialXmlCall(PartialCall):
    """A call whose arguments are XML-like elements.

    A missing end tag is repaired if the call ends there, or if another of the tool's parameters begins on its own line.

    Args:
        name: The tool's name.
        form: The model's format.
        schema: The schema of the tool's arguments.
        may_repeat: Whether a key may have several values, of which the last counts.
    """

    def __init__(self, name: str, form: ToolCallFormat, schema: Schema, *, may_repeat: bool) -> None:
        super().__init__(name, 0, may_repeat=may_repeat)
        assert form.parameter is not None
        syntax = form.template["fields"]["tool_calls"]["content_args"]
        begin, end = form.parameter
        stems = "|".join(map(re.escape, re.findall(r"<(?!/)[^=>\"]+?(?==|>| name)", begin)))
        self._key = re.compile(syntax["key"])
        self._tag = re.compile(rf"(?P<end>{syntax['end']})|(?:{stems})(?![\w-])")
        self._next_tag = re.compile(rf"\s*(?:{self._tag.pattern})")
        self._next_argument = re.compile(rf"{syntax['end']}\s*(?={syntax['key']})")
        self._value_tag = begin.strip()[begin.strip().rindex("<") :]
        self._padding: str = syntax["padding"]
        self._has_cdata = begin.startswith("<param ")
        self._separator = "\n" if end.endswith("\n") else ""
        self._schema = schema
        self._parameters = schema.names
        self._undecided: dict[str, list[Any]] = {}
        """The readings of those arguments whose type depends on which of the schema's objects the others fit."""
        self._has_stray_end = False
        """Whether a value contains an end tag that looks real, as if the start of the next argument were missing."""

    def _parse(self) -> Parsing[None]:
        if (yield from self._peek()) == "{":
            yield from self._json_arguments()
        while (yield from self._peek()):
            tag = yield from self._expect(self._key)
            yield from self._argument(tag)
        self._decide()
        if self._ending != "tag" or (self._has_stray_end and self._parameters - self._values.keys()):
            raise UnreadableCallError

    def _decide(self) -> None:
        """Emit the undecided arguments, read so that the call fits one of the schema's objects."""
        candidates = []
        for shape in self._schema.objects if self._undecided else ():
            chosen = {
                key: (_fitting(values, shape.member(key)) or values)[0] for key, values in self._undecided.items()
            }
            candidates.append(self._values | chosen)
        for arguments in (_fitting(candidates, self._schema) or candidates)[:1]:
            for key in self._undecided:
                self._member(key, arguments[key])

    def _json_arguments(self) -> Parsing[None]:
        """Parse arguments that the model has emitted as one JSON object."""
        while self._ending is None:
            yield
        arguments, self._at = json_value(self._text, self._at, may_repeat=self._may_repeat)
        for key, value in arguments.items():
            self._member(key, value)

    def _types(self, key: str, is_string: str | None) -> set[str]:
        """Return the types that an argument may have. ``is_string`` is DeepSeek's attribute, which settles doubts."""
        types = self._schema.member(key).types
        if is_string == "true" and "string" in types:
            return {"string"}
        return types - {"string"} if is_string == "false" else types

    def _argument(self, tag: re.Match[str]) -> Parsing[None]:
        key = _key_of(tag)
        types = self._types(key, tag.groupdict().get("is_string"))
        self._at += len(self._padding) if self._text.startswith(self._padding, self._at) else 0
        begin = self._at
        if self._has_cdata and self._text.startswith("<", begin):
            while self._ending is None:
                yield
        while len(types) > 1 and self._ending is None and len(self._text) < begin + _HEAD_CHARS:
            yield
        is_text = types <= {"string"} or ("string" in types and not _NOT_ONLY_TEXT.match(self._text, begin))
        if self._may_repeat:
            self._undecided.pop(key, None)
        is_new = key not in self._values and key not in self._undecided
        if is_text and is_new and not self._is_cdata(begin):
            self._begin_string(key)
        end, following = yield from self._find_end()
        value = self._text[begin:end].removesuffix(self._separator if end == following else self._padding)
        if self._in_string and end == following and self._separator and value.endswith("\n"):
            raise UnreadableCallError  # the empty line may be the value's, or all that is left of the end tag's
        if self._in_string:
            self._extend_string(value[self._at - begin :])
            self._end_string(key, value)
        else:
            cdata = _CDATA.fullmatch(value) if self._has_cdata else None
            value = value if cdata is None else cdata["text"]
            readings = _readings(value, types, self._schema.member(key), may_repeat=self._may_repeat)
            is_undecided = len(set(map(type, readings))) > 1 and len(self._schema.objects) > 1
            if is_undecided:
                store(self._undecided, key, readings, may_repeat=self._may_repeat)
            else:
                self._member(key, readings[0])
        self._at = following

    def _is_cdata(self, begin: int) -> bool:
        return self._has_cdata and self._text.startswith("<![CDATA[", begin)

    def _find_end(self) -> Parsing[tuple[int, int]]:
        """Stream a value up to its first tag. Returns where the value ends and where the next argument begins."""
        begin = self._at
        searched = begin
        while True:
            tag = self._tag.search(self._text, searched)
            # A tag at the very end may still become a longer word.
            is_found = tag is not None and (self._ending is not None or tag.end() < len(self._text))
            searched = tag.start() if tag else self._certain_end(searched)
            if self._in_string and (certain := searched - len(self._separator)) > self._at:
                self._extend_string(self._text[self._at : certain])
                self._at = certain
            if is_found or self._ending is not None:
                break
            yield
        boundary = yield from self._look(self._next_argument, searched)
        if boundary is not None and not self._is_cdata(begin):
            return boundary.span()
        return self._weigh_tags(begin)

    def _certain_end(self, searched: int) -> int:
        """Return the offset before which no tag can begin, given that none has been found from ``searched`` on."""
        bracket = self._text.find("<", max(searched, len(self._text) - _TAG_CHARS_MAX))
        return len(self._text) if bracket < 0 or self._ending is not None else bracket

    def _weigh_tags(self, begin: int) -> tuple[int, int]:
        """Like `_find_end`, for the complete text of a call. Raises `UnreadableCallError`."""
        text = self._text
        if text.startswith(self._value_tag, begin):
            raise UnreadableCallError
        tags = list(self._tag.finditer(text, max(begin, text.find("]]>", begin)) if self._is_cdata(begin) else begin))
        keys = [None if _IN_PROSE.match(text, tag.start()) else self._key.match(text, tag.start()) for tag in tags]
        spare_ends = sum(bool(tag["end"]) for tag in tags) - sum(key is not None for key in keys)
        nested = 0  # open elements that look like arguments, and whose end tags are there
        mentioned = 0  # other start tags
        for tag, key in zip(tags, keys, strict=True):
            if key is not None and spare_ends <= 0:
                return self._end_before(key)
            if key is not None:
                nested += 1
            elif not tag["end"]:
                mentioned += 1
            elif nested:
                nested -= 1
            elif self._next_argument.match(text, tag.start()) or _BLANK.match(text, tag.end()):
                return tag.span()
            elif mentioned:
                mentioned -= 1
                spare_ends -= 1
            elif self._next_tag.match(text, tag.end()):
                raise UnreadableCallError
            else:
                self._has_stray_end |= self._looks_real(tag)
                spare_ends -= 1
        if self._ending != "tag" or self._has_stray_end or tags:
            raise UnreadableCallError
        return len(text), len(text)

    def _end_before(self, key: re.Match[str]) -> tuple[int, int]:
        """End a value that has no end tag before the start tag ``key``, if that is certainly the next argument."""
        is_known = _key_of(key) in self._parameters or not self._parameters
        if not is_known or self._has_stray_end or not self._text.endswith(self._separator, 0, key.start()):
            raise UnreadableCallError
        return key.start(), key.start()

    def _looks_real(self, end: re.Match[str]) -> bool:
        is_laid_out = self._text.endswith(self._padding, 0, end.start())
        is_laid_out &= self._text.startswith(self._separator, end.end())
        return is_laid_out and not _IN_PROSE.match(self._text, end.start())


def _key_of(tag: re.Match[str]) -> str:
    return str(tag["key"] or tag.groupdict().get("bare_key") or "")


def nested_arguments(written: str, schema: Schema, *, may_repeat: bool) -> str:
    """Convert MiniMax-M3's complete arguments, in which lists and objects are nested elements, to JSON."""

    @cache  # Alternatives that contain each other would otherwise take exponential time.
    def element(text: str, schema: Schema) -> Any:
        inner = _elements(text)
        types = schema.types
        if not inner:
            containers: list[Any] = [] if text.strip() else [{}, []]
            empty = [value for value in containers if json_type(value) in types]
            readings = _readings(text, types, schema, may_repeat=may_repeat)
            candidates = [*readings, *empty] if "string" in types else [*empty, *readings]
        else:
            shapes = schema.shapes if types & {"object", "string"} else [*schema.shapes, *ANY_VALUE.objects]
            arrays = [each for each in shapes if isinstance(each, Array) and all(name == "item" for name, _ in inner)]
            candidates = [
                [element(item, _or_any(array.item(index))) for index, (_, item) in enumerate(inner)] for array in arrays
            ]
            for shape in shapes:
                if isinstance(shape, Object):
                    candidates.append({name: element(each, _or_any(shape.member(name))) for name, each in inner})
        return (_fitting(candidates, schema) or candidates or [text])[0]

    return json.dumps(element(written, schema), ensure_ascii=False)


def _or_any(schema: Schema) -> Schema:
    return schema if schema.shapes else ANY_VALUE


def _elements(text: str) -> list[tuple[str, str]]:
    """Return the name and content of each top-level element in ``text``."""
    found: list[tuple[str, str]] = []
    depth = 0
    name = ""
    begin = 0
    for tag in _MINIMAX_TAGS.finditer(text):
        if tag["end"]:
            depth -= 1
            if depth == 0:
                found.append((name, text[begin : tag.start()]))
        else:
            if depth == 0:
                name = tag["name"]
                begin = tag.end()
            depth += 1
    return [*found, (name, text[begin:])] if depth > 0 else found


def is_well_nested(text: str, *, may_repeat: bool) -> bool:
    """Return whether MiniMax-M3's elements are all closed, have no text between them, and repeat no key wrongly."""
    names: list[str] = []
    siblings = [set[str]()]
    at = 0
    for tag in _MINIMAX_TAGS.finditer(text):
        between = text[at : tag.start()]
        at = tag.end()
        is_value = tag["end"] and not siblings[-1]
        if MINIMAX_TAG in between or (between.strip() and not is_value):
            return False
        if tag["end"]:
            if not names or names.pop() != tag["name"]:
                return False
            siblings.pop()
            continue
        is_repeated = tag["name"] in siblings[-1] - {"item"}
        if (is_repeated and not may_repeat) or len(names) > _NESTING_MAX:
            return False
        siblings[-1].add(tag["name"])
        siblings.append(set())
        names.append(tag["name"])
    return not names and not text[at:].strip()
