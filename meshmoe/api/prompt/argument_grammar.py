"""Builds the grammar of a tool call's arguments from their JSON schema, in the syntax of the model's format.

The members of an object may come in any order. Some templates show the model a schema with sorted keys, and any model
may skip ahead, so a fixed order would silently drop the optional arguments that it had passed.

Objects, arrays and references are therefore expanded here. Strings and numbers are left to llguidance's own compiler
of schemas, as is any part of a schema with a rarer keyword, whose objects then have a fixed order.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Sequence
from itertools import combinations
from typing import Annotated, Any

import msgspec

from meshmoe.api.prompt.chat_body import FunctionTool
from meshmoe.api.prompt.lark import ANY_TEXT, LarkWriter, literal, one_of, without
from meshmoe.api.tools.call_syntax import GEMMA_QUOTE, ToolCallFormat
from meshmoe.api.tools.schemas import (
    closed,
    possible_types,
    referenced,
    simple_schemas,
    standalone,
    text_patterns,
    values_of,
    with_sorted_members,
    without_annotations,
)

_COMMA = "/, ?/"
_COLON = "/: ?/"
_SPACING = {"whitespace_flexible": False, "item_separator": ", ?", "key_separator": ": ?"}
"""Templates write JSON either compactly, or with a space after each comma and colon."""

_NESTED_MAX = 4
"""How many levels of XML-like elements are expanded. A limit is needed because a schema may be recursive."""

_UNORDERED_MAX = 64
"""The most members that may come in any order, which is the number of bits in the parameter of a rule."""

_EXCLUSIVE_MAX = 256
"""The most choices of a ``oneOf`` that are compared with each other, which takes quadratic time."""

_COMBINING = {"$ref", "anyOf", "oneOf", "allOf"}
_TYPES = ("object", "array", "string", "integer", "number", "boolean", "null")
_EXPANDED = {"type", "enum", "const", "properties", "required", "additionalProperties", "items", "minItems", "maxItems"}
_OF_SCALARS = {"minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf"}
_OF_SCALARS |= {"minLength", "maxLength", "pattern", "format"}
_RARE = {"not", "if", "then", "else", "prefixItems", "additionalItems", "unevaluatedItems", "uniqueItems", "contains"}
_RARE |= {"patternProperties", "propertyNames", "minProperties", "maxProperties", "unevaluatedProperties"}
_RARE |= {"dependencies", "dependentRequired", "dependentSchemas", "$dynamicRef"}
_KEYWORDS = _COMBINING | _EXPANDED | _OF_SCALARS | _RARE | {"nullable"}
"""The keywords that restrict a value. All others only describe it."""

_PLAIN_KEY = r"/[A-Za-z0-9_$@.\/-]+/"
_QUOTED_KEY = r"""/[^"'\\\x00-\x1f]*/"""
_ESCAPE = r"""\\(["\\\/bfnrt]|u[0-9a-fA-F]{4})"""
_PYTHON_STRING = rf"""/'([^'\\\r\x00]|\\'|' ?\w|{_ESCAPE})*'|"([^"\\\r\x00]|{_ESCAPE})*"/"""
"""Some templates escape neither a newline nor an apostrophe."""
_JSON_STRING = rf"""/"([^"\\\x00-\x1f]|{_ESCAPE})*"/"""
"""Unlike llguidance's own, it may have any character as an escape."""
_IN_TAG = r"/[^<>\n]+/"
_UNESCAPED = r"/[^'\\\x00-\x1f]*/"
_OUTSIDE_PROSE = r"""/[^`'"( ]|[ \t\n] /"""
"""Precedes a tag that the parser takes for a real one, as opposed to one that a value mentions."""

_Count = Annotated[int, msgspec.Meta(ge=0, le=1 << 16)]


class _Shape(msgspec.Struct, rename="camel"):
    """The keywords that are expanded here. llguidance reports what is wrong with a schema that does not fit this."""

    type: str | list[str] | None = None
    enum: list[Any] | None = None
    properties: dict[str, Any] = {}
    required: list[str] = []
    items: dict[str, Any] | bool = True
    min_items: _Count = 0
    max_items: _Count | None = None
    any_of: list[Any] = []
    one_of: list[Any] = []
    all_of: list[Any] = []


def _is_well_formed(schema: Any) -> bool:
    try:
        msgspec.convert(schema, _Shape)
    except msgspec.ValidationError:
        return False
    return True


def _are_exclusive(choices: Sequence[Any], whole: dict[str, Any]) -> bool:
    """Return whether no value can fit two choices, so that ``oneOf`` means ``anyOf``. False if that is not evident."""
    schemas = [
        referenced(each["$ref"], whole) if isinstance(each, dict) and "$ref" in each else each for each in choices
    ]
    if len(schemas) > _EXCLUSIVE_MAX or not all(map(_is_well_formed, schemas)):
        return False
    kinds = [schema.get("type") for schema in schemas]
    if not all(kind in _TYPES for kind in kinds) or ("integer" in kinds and "number" in kinds):
        return False
    tagged = zip(kinds, map(_tags, schemas), strict=True)
    return all(
        kind != other_kind or any(tags[name].isdisjoint(other_tags[name]) for name in tags.keys() & other_tags.keys())
        for (kind, tags), (other_kind, other_tags) in combinations(tagged, 2)
    )


def _tags(schema: dict[str, Any]) -> dict[str, set[str]]:
    """Return the required members of an object that must be one of some strings, as in a discriminated union."""
    found: dict[str, set[str]] = {}
    if schema.get("type") != "object":
        return found
    for name in schema.get("required", []):
        member = schema.get("properties", {}).get(name)
        if not _is_well_formed(member) or not isinstance(member.get("type", ""), str):
            continue
        if (values := values_of(member)) and all(isinstance(value, str) for value in values):
            found[name] = set(values)
    return found


def arguments_grammar(lark: LarkWriter, form: ToolCallFormat, tool: FunctionTool) -> str:
    """Match the arguments of a call, between the two parts of `ToolCallFormat.call`."""
    schema = tool.parameters or {"type": "object", "properties": {}}
    if schema.get("properties") == {} and not schema.keys() & (_COMBINING | _RARE):
        schema = {"additionalProperties": False, **schema}
    return _Arguments(lark, form, schema, is_strict=bool(tool.strict)).grammar()


class _Arguments:
    """Builds the rules for one tool. A keyword that cannot be enforced is an error if it is strict, or else ignored."""

    def __init__(self, lark: LarkWriter, form: ToolCallFormat, schema: dict[str, Any], *, is_strict: bool) -> None:
        self._lark = lark
        self._form = form
        self._whole = schema
        self._is_strict = is_strict
        self._is_gemma = GEMMA_QUOTE in form.more_marks
        self._allows_python = form.parameter is not None and not self._is_gemma
        """Whether a value may be spelled as in Python, as many templates do that write each argument separately."""
        self._names: dict[str, str] = {}
        self._undefined: list[tuple[str, Any]] = []

    def grammar(self) -> str:
        """Add all rules, and return the expression for the arguments."""
        if self._form.parameter is None:
            is_typed = self._whole.keys() & (_COMBINING | {"type"})
            found = self._value(self._whole if is_typed else {**self._whole, "type": "object"})
        else:
            alternatives = self._alternatives(self._whole) or [{}]
            found = one_of(self._members(simple, self._parameter) for simple in alternatives)
        while self._undefined:
            name, schema = self._undefined.pop()
            self._lark.define(name, self._expand(schema))
        return found

    def _alternatives(self, schema: Any) -> list[dict[str, Any]]:
        """Return the `simple_schemas`, or one that allows anything if the schema is malformed."""
        try:
            found = simple_schemas(schema, self._whole)
        except (TypeError, AttributeError):
            return [{}]
        return [simple if _is_well_formed(simple) else {} for simple in found]

    def _value(self, schema: Any) -> str:
        """Match a value. Its rule is defined later, so that a schema may refer to itself."""
        if isinstance(schema, dict):
            schema = {name: value for name, value in schema.items() if name in _KEYWORDS}
        key = json.dumps(schema)
        if key not in self._names:
            self._names[key] = self._lark.new_name()
            self._undefined.append((self._names[key], {} if schema is True else schema))
        return self._names[key]

    def _expand(self, schema: Any) -> str:
        if not _is_well_formed(schema):
            return self._value({}) if self._is_gemma else self._compiled(schema)
        if schema.keys() == {"$ref"} and isinstance(target := referenced(schema["$ref"], self._whole), dict):
            return self._value(target)
        if schema.keys() == {"oneOf"} and schema["oneOf"] and _are_exclusive(schema["oneOf"], self._whole):
            return self._value({"anyOf": schema["oneOf"]})
        if schema.keys() == {"anyOf"} or (schema.keys() == {"allOf"} and len(schema["allOf"]) == 1):
            (choices,) = schema.values()
            if choices := [choice for choice in choices if choice is not False]:
                return one_of(map(self._value, choices))
        # Expanding other combinations is not exact, but llguidance cannot write Gemma's syntax.
        if self._is_strict and not self._is_gemma and schema.keys() & _COMBINING:
            return self._compiled(schema)
        found = [each for simple in self._alternatives(schema) for each in self._spellings(simple)]
        return one_of(found) if found else self._compiled(schema)

    def _spellings(self, simple: dict[str, Any]) -> list[str]:
        """Match the values that one of the `_alternatives` allows."""
        values = values_of(simple)
        is_rare = simple.keys() & (_RARE if values is None else _RARE | _OF_SCALARS)
        if is_rare and not self._is_gemma:
            return [self._compiled(simple)]
        if values is not None:
            return [self._constant(value) for value in values]
        return [self._of_type(simple, kind) for kind in sorted(possible_types(simple, self._whole))]

    def _of_type(self, simple: dict[str, Any], kind: str) -> str:
        match kind:
            case "object":
                return f'"{{" {self._members(simple, self._member, _COMMA)} "}}"'
            case "array" if isinstance(first := simple.get("prefixItems"), list):
                return f'"[" {f" {_COMMA} ".join(map(self._value, first))} "]"'
            case "array":
                return f'"[" {_items(simple, self._value, _COMMA)} "]"'
            case "string":
                return self._string(simple)
            case "boolean":
                return one_of(map(self._constant, (True, False)))
            case "null":
                return self._constant(None)
        return self._scalar(simple, kind)

    def _scalar(self, simple: dict[str, Any], kind: str) -> str:
        return self._compiled({name: value for name, value in simple.items() if name in _OF_SCALARS} | {"type": kind})

    def _compiled(self, schema: Any) -> str:
        """Leave a schema to llguidance, which matches JSON with the members of each object in the schema's order."""
        schema = standalone(schema if isinstance(schema, dict) else {"allOf": [schema]}, self._whole)
        schema = closed(without_annotations(schema))
        if self._form.sorts_keys:
            schema = with_sorted_members(schema)
        options = {**_SPACING, "lenient": not self._is_strict}
        return self._lark.rule(f"%json {json.dumps({**schema, 'x-guidance': options})}")

    def _string(self, simple: dict[str, Any]) -> str:
        patterns = [f"/{pattern}/" for pattern in text_patterns(simple)]
        if self._is_gemma:
            stops = [*self._form.call_starts, self._form.call[1].lstrip("}")]
            return f"{self._lark.text(GEMMA_QUOTE)} {self._lark.up_to(GEMMA_QUOTE, stops, patterns)}"
        if not simple.keys() & _OF_SCALARS:
            return self._lark.lexeme(_PYTHON_STRING if self._allows_python else _JSON_STRING)
        if not self._allows_python or "format" in simple:
            return self._scalar(simple, "string")
        quote = literal("'")
        single_quoted = self._lark.lexeme(f"{quote} ({' & '.join([*patterns, _UNESCAPED])}) {quote}")
        return one_of([self._scalar(simple, "string"), single_quoted])

    def _constant(self, value: Any) -> str:
        if isinstance(value, list):
            return f'"[" {f" {_COMMA} ".join(map(self._constant, value))} "]"'
        if isinstance(value, dict):
            members = {name: {"const": each} for name, each in value.items()}
            return self._value({"properties": members, "required": list(value), "additionalProperties": False})
        if isinstance(value, str) and self._is_gemma:
            return self._lark.text(f"{GEMMA_QUOTE}VALUE{GEMMA_QUOTE}", VALUE=literal(value))
        return one_of(map(literal, self._constant_spellings(value)))

    def _constant_spellings(self, value: Any) -> list[str]:
        in_json = [json.dumps(value, ensure_ascii=False), json.dumps(value)]
        return [*in_json, repr(value)] if self._allows_python or (self._is_gemma and value is None) else in_json

    def _members(self, simple: dict[str, Any], member: Callable[[str, str, Any], str], comma: str | None = None) -> str:
        """Match the members of an object.

        Args:
            simple: The object's schema. If it lists members and says nothing about others, there are no others.
            member: Matches one member, given its name, an expression for that, and its schema. The name is empty for
                the members that are not listed.
            comma: Matches what separates them. The default is what separates the arguments of a call.
        """
        comma = self._lark.text(self._form.comma) if comma is None else comma
        listed = simple.get("properties", {})
        required = simple.get("required", [])
        further = simple.get("additionalProperties", not listed)
        schemas = dict.fromkeys(required, further or True) | listed
        written = {name: member(name, literal(name), of) for name, of in schemas.items() if of is not False}
        needed = [each for name, each in written.items() if each and name in required]
        optional = [each for name, each in written.items() if each and name not in required]
        other = ""
        if further is not False:
            pattern = _QUOTED_KEY if self._form.parameter is None else _PLAIN_KEY
            unlisted = [f"~{one_of(map(literal, schemas))}"] if schemas else []
            other = member("", f"({' & '.join([pattern, *unlisted])})", further)
        return self._in_any_order(needed, optional, other, comma)

    def _in_any_order(self, needed: Sequence[str], optional: Sequence[str], other: str, comma: str) -> str:
        """Match each ``needed`` member once, each ``optional`` one at most once, and ``other`` any number of times.

        The parameter of a rule has a bit for each member that has been written.
        """
        members = [self._lark.rule(each) for each in (*needed, *optional)]
        if len(members) > _UNORDERED_MAX:
            return self._in_order(members, len(needed), comma)
        if not members:
            return f"({other} ({comma} {other})*)?" if other else '""'
        rest = self._lark.new_name()
        first = [f"{each} {rest}::{1 << bit:#x}" for bit, each in enumerate(members)]
        more = [f"{comma} {each} {rest}::set_bit({bit}) %if bit_clear({bit})" for bit, each in enumerate(members)]
        if other:
            first.append(f"{other} {rest}::0x0")
            more.append(f"{comma} {other} {rest}::_")
        end = f'"" %if is_ones([0:{len(needed)}])' if needed else '""'
        self._lark.define(f"{rest}::_", " | ".join([end, *more]))
        return self._lark.rule(" | ".join(first if needed else ['""', *first]))

    def _in_order(self, members: Sequence[str], needed: int, comma: str) -> str:
        """Match the first ``needed`` members, and then any of the others, in this order."""
        first = '""'
        rest = '""'
        for at, member in reversed(list(enumerate(members))):
            first = self._lark.rule(f"{member} {rest}" if at < needed else f"{member} {rest} | {first}")
            rest = self._lark.rule(f"({comma} {member}){'' if at < needed else '?'} {rest}")
        return first

    def _member(self, name: str, key: str, schema: Any) -> str:
        """Match a member of an object inside a value. See `_members`."""
        if key != literal(name):
            quotes = ['"', "'"] if self._allows_python else ['"']
            quoted = one_of(self._lark.lexeme(f"{literal(quote)} {key} {literal(quote)}") for quote in quotes)
            key = self._lark.lexeme(key) if self._is_gemma else quoted
        elif not self._is_gemma:
            key = self._constant(name)
        return f"{key} {_COLON} {self._value(schema)}"

    def _parameter(self, name: str, key: str, schema: Any, depth: int = 0) -> str:
        """Match one argument, in a format that writes each separately. See `_members`. Returns "" if it cannot."""
        assert self._form.parameter is not None
        begin, end = self._form.parameter
        if key != literal(name):
            if "KEY" in end:  # A grammar cannot repeat a name that it does not know.
                return ""
            key = self._lark.lexeme(key)
        if not end:  # this format quotes its strings
            return f"{self._lark.text(begin, KEY=key)} {self._value(schema)}"
        head = begin.rstrip("\n")
        as_text, as_json = self._unescaped(name, key, schema, depth)
        kinds = [*(("true", each) for each in as_text), *(("false", each) for each in as_json)]
        found = [f"{self._lark.text(head, KEY=key, IS_STRING=literal(is_text))} {each}" for is_text, each in kinds]
        return one_of(found) if found else ""

    def _unescaped(self, name: str, key: str, schema: Any, depth: int) -> tuple[list[str], list[str]]:
        """Match the strings that an XML-like argument may be, and its other values, each with its end tag."""
        assert self._form.parameter is not None
        begin, end = self._form.parameter
        padding = begin[len(begin.rstrip("\n")) :]
        last = self._lark.text(end, KEY=key)
        as_text = list[str]()
        as_json = list[str]()
        allows_any_text = False
        for simple in self._alternatives(schema):
            kinds = possible_types(simple, self._whole)
            values = [None] if kinds == {"null"} else values_of(simple)
            if values is not None:  # With its padding, a constant is one lexeme and competes with the strings.
                texts = [value for value in values if isinstance(value, str)]
                others = [each for value in values if value not in texts for each in self._constant_spellings(value)]
                as_text += [f"{literal(padding + each)} {last}" for each in texts]
                as_json += [f"{literal(padding + each)} {last}" for each in others]
                continue
            for kind in sorted(kinds):
                if kind == "string":
                    patterns = [f"/{pattern}/" for pattern in text_patterns(simple)]
                    allows_any_text |= not patterns
                    as_text.append(self._unquoted(patterns, name, key))
                else:
                    written = self._element({**simple, "type": kind}, depth)
                    as_json.append(f"{self._lark.text(padding)} {written} {last}")
        is_covered = allows_any_text and "IS_STRING" not in begin and not self._form.nested
        return as_text, [] if is_covered else as_json

    def _unquoted(self, patterns: Sequence[str], name: str, key: str) -> str:
        """Match a string that fits all ``patterns``, and its end tag. It has no tag that would begin another value."""
        assert self._form.parameter is not None
        begin, end = self._form.parameter
        tag = end.strip("\n")
        padding, _, after = end.partition(tag)
        start_tags = re.findall("<(?!/)[^<>]*>", begin)
        first, *rest = self._lark.parts(tag)
        if first in self._lark.marks:
            return (
                f"{self._lark.up_to(first, start_tags, patterns)} {self._lark.text(end.removeprefix(first), KEY=key)}"
            )
        start_tag = one_of(f" {_IN_TAG} ".join(map(literal, re.split("KEY|IS_STRING", each))) for each in start_tags)
        is_clean = f"{without([f'{_OUTSIDE_PROSE} {start_tag}'])} & ~({start_tag} {ANY_TEXT})"
        tag = tag.replace("KEY", name)
        value = f"({' & '.join([*(patterns or [ANY_TEXT]), is_clean, without([literal(tag)])])})"
        if rest:  # The tag begins with plain text, and goes on with a token.
            return f"{self._lark.lexeme(f'{value} {literal(first)}')} {self._lark.text(end.removeprefix(first))}"
        if patterns and padding:  # The padding is not part of the value.
            value = f"{literal(padding)} {value} {literal(padding)}"
        return f"{self._lark.lexeme(f'{value} {literal(tag)}', is_lazy=True)} {self._lark.text(after)}"

    def _element(self, simple: dict[str, Any], depth: int) -> str:
        """Match a value that is not a string. Some formats write lists and objects as they write arguments."""
        if not self._form.nested or depth > _NESTED_MAX:
            return self._value(simple)

        def inner(name: str, key: str, schema: Any) -> str:
            return self._parameter(name, key, schema, depth + 1)

        if simple["type"] == "array":
            return self._lark.rule(_items(simple, lambda schema: inner("item", literal("item"), schema), ""))
        return self._members(simple, inner) if simple.get("properties") else self._value(simple)


def _items(simple: dict[str, Any], item_of: Callable[[Any], str], comma: str) -> str:
    """Match the items of an array, as many as its schema allows."""
    least = simple.get("minItems", 0)
    most = simple.get("maxItems")
    if most == 0 or simple.get("items") is False:
        return '""'
    item = item_of(simple.get("items", True))
    more = "" if most == 1 else f"({comma} {item}){{{max(0, least - 1)},{'' if most is None else most - 1}}}"
    return f"({item} {more}){'' if least else '?'}"
