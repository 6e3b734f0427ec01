"""Builds the grammar of a tool call's arguments from their JSON schema, in the syntax of the model's format.

The members of an object may come in any order. Some templates show the model a schema with sorted keys, and any model
may skip ahead, so a fixed order would silently drop the optional arguments that it had passed.

Objects, arrays and combinations of schemas are therefore expanded here, and strings and numbers are left to
llguidance's own compiler of schemas. So is a part of a strict schema that cannot be expanded exactly. llguidance then
either says why it cannot be enforced, or keeps the members of its objects in a fixed order.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Sequence
from functools import reduce
from itertools import takewhile
from typing import Any

from meshmoe.chat.chat_body import FunctionTool
from meshmoe.chat.lark import ANY_TEXT, LarkWriter, literal, one_of, without
from meshmoe.chat.tools.alternatives import (
    COMBINING,
    KEYWORDS,
    OF_SCALARS,
    UNENFORCEABLE,
    Rewriter,
    is_well_formed,
    unlisted_schema,
)
from meshmoe.chat.tools.call_syntax import GEMMA_QUOTE, ToolCallFormat
from meshmoe.chat.tools.schemas import (
    RootSchema,
    closed,
    item_schemas,
    pattern_schemas,
    possible_types,
    referenced,
    simple_schemas,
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

_NUMBER = r"/-?[0-9]+(\.[0-9]+)?([eE][-+]?[0-9]+)?/"
_FIRST_CHARACTERS = {"object": "{", "array": "[", "string": "\"'", "boolean": "tfTF", "null": "nN"}
_FIRST_CHARACTERS |= dict.fromkeys(("integer", "number"), "-0123456789")


def arguments_grammar(lark: LarkWriter, form: ToolCallFormat, tool: FunctionTool) -> str:
    """Match the arguments of a call, between the two parts of `ToolCallFormat.call`."""
    schema = RootSchema(tool.parameters or {"type": "object", "properties": {}}).with_pointers()
    if schema.get("properties") == {} and not schema.keys() & (COMBINING | UNENFORCEABLE | {"patternProperties"}):
        schema = {"additionalProperties": False, **schema}
    return _Arguments(lark, form, schema, is_strict=bool(tool.strict)).grammar()


class _Arguments:
    """Builds the rules for one tool. A keyword that cannot be enforced is an error if it is strict, or else ignored."""

    def __init__(self, lark: LarkWriter, form: ToolCallFormat, schema: dict[str, Any], *, is_strict: bool) -> None:
        self._lark = lark
        self._form = form
        self._whole = schema
        self._root = RootSchema(schema)
        self._rewriter = Rewriter(schema)
        self._is_strict = is_strict
        self._is_gemma = GEMMA_QUOTE in form.more_marks
        self._is_exact = is_strict and not self._is_gemma
        """Whether what cannot be expanded exactly is left to llguidance, which cannot write Gemma's syntax."""
        self._allows_python = form.parameter is not None and not self._is_gemma
        """Whether a value may be spelled as in Python, as many templates do that write each argument separately."""
        self._names: dict[str, str] = {}
        self._undefined: list[tuple[str, Any]] = []

    def grammar(self) -> str:
        """Add all rules, and return the expression for the arguments."""
        if self._form.parameter is None:
            is_typed = self._whole.keys() & (COMBINING | {"type"})
            found = self._value(self._whole if is_typed else {**self._whole, "type": "object"})
        else:
            alternatives = self._alternatives(self._whole) or [{}]
            objects = [simple for simple in alternatives if "object" in possible_types(simple, self._whole)]
            found = one_of(self._members(simple, self._parameter) for simple in objects or alternatives)
        while self._undefined:
            name, schema = self._undefined.pop()
            self._lark.define(name, self._expand(schema))
        return found

    def _alternatives(self, schema: Any) -> list[dict[str, Any]]:
        """Return a schema's alternatives, which are exact if possible. A malformed schema allows anything."""
        return self._rewriter.alternatives(schema) or self._guessed_alternatives(schema)

    def _guessed_alternatives(self, schema: Any) -> list[dict[str, Any]]:
        try:
            found = simple_schemas(schema, self._whole)
        except (TypeError, AttributeError):
            return [{}]
        return [simple if is_well_formed(simple) else {} for simple in found]

    def _value(self, schema: Any) -> str:
        """Match a value. Its rule is defined later, so that a schema may refer to itself."""
        if isinstance(schema, dict):
            schema = {name: value for name, value in schema.items() if name in KEYWORDS}
        key = json.dumps(schema)
        if key not in self._names:
            self._names[key] = self._lark.new_name()
            self._undefined.append((self._names[key], {} if schema is True else schema))
        return self._names[key]

    def _expand(self, schema: Any) -> str:
        if not is_well_formed(schema):
            return self._value({}) if self._is_gemma else self._compiled(schema)
        if schema.keys() == {"$ref"} and isinstance(target := referenced(schema["$ref"], self._whole), dict):
            return self._value(target)
        if schema.keys() == {"anyOf"} or (schema.keys() == {"allOf"} and len(schema["allOf"]) == 1):
            (choices,) = schema.values()
            if choices := [choice for choice in choices if choice is not False]:
                return one_of(map(self._value, choices))
        alternatives = self._rewriter.alternatives(schema)
        if not alternatives and not self._is_exact:
            alternatives = self._guessed_alternatives(schema)
        found = [each for simple in alternatives or () for each in self._spellings(simple)]
        return one_of(found) if found else self._compiled(schema)

    def _spellings(self, simple: dict[str, Any]) -> list[str]:
        """Match the values that one of the `_alternatives` allows."""
        values = values_of(simple)
        if self._is_exact and (simple.keys() & UNENFORCEABLE or not _can_count_members(simple)):
            return [self._compiled(simple)]
        if values is not None and simple.keys() & OF_SCALARS and not self._is_gemma:
            return [self._compiled(simple)]
        if values is not None:
            return [self._constant(value) for value in values]
        return [self._of_type(simple, kind) for kind in sorted(possible_types(simple, self._whole))]

    def _of_type(self, simple: dict[str, Any], kind: str) -> str:
        match kind:
            case "object":
                return f'"{{" {self._members(simple, self._member, _COMMA)} "}}"'
            case "array":
                return f'"[" {self._items(simple, self._value, _COMMA)} "]"'
            case "string":
                return self._string(simple)
            case "boolean":
                return one_of(map(self._constant, (True, False)))
            case "null":
                return self._constant(None)
        return self._scalar(simple, kind)

    def _scalar(self, simple: dict[str, Any], kind: str) -> str:
        return self._compiled({name: value for name, value in simple.items() if name in OF_SCALARS} | {"type": kind})

    def _compiled(self, schema: Any) -> str:
        """Leave a schema to llguidance, which matches JSON with the members of each object in the schema's order."""
        schema = self._root.standalone(schema if isinstance(schema, dict) else {"allOf": [schema]})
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
        if not simple.keys() & OF_SCALARS:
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
        required = simple.get("required", [])
        schemas = _named_members(simple)
        written = {name: member(name, literal(name), of) for name, of in schemas.items() if of is not False}
        written = {name: self._lark.rule(each) for name, each in written.items() if each}
        if len(written) > _UNORDERED_MAX:
            orders = (list(written), sorted(written), sorted(written, key=str.lower))  # as templates show a schema
            return one_of(self._in_order({name: written[name] for name in names}, required, comma) for names in orders)
        needed = [each for name, each in written.items() if name in required]
        optional = [each for name, each in written.items() if name not in required]
        conditions = [_QUOTED_KEY if self._form.parameter is None else _PLAIN_KEY]
        if schemas:
            conditions.append(f"~{one_of(map(literal, schemas))}")
        others = [member("", f"({' & '.join([*conditions, *names])})", of) for names, of in _unnamed_members(simple)]
        other = one_of(filter(None, others)) if any(others) else ""
        counted = simple if _can_count_members(simple) else {}
        least = counted.get("minProperties", 0)
        most = counted.get("maxProperties")
        if most is not None and most <= len(needed):
            optional = []
        if most == 0 or not (needed or optional or other):
            return '""'
        if not needed and not optional:
            return self._repeated([], other, comma, least, most)
        return self._in_any_order(needed, optional, other, comma, least, most)

    def _in_any_order(
        self, needed: Sequence[str], optional: Sequence[str], other: str, comma: str, least: int, most: int | None
    ) -> str:
        """Match each ``needed`` member once, each ``optional`` one at most once, and ``other`` any number of times.

        The parameter of a rule has a bit for each member that has been written. ``least`` and ``most`` limit their
        number; see `_can_count_members`.
        """
        members = [*needed, *optional]
        rest = self._lark.new_name()
        first = [f"{each} {rest}::{1 << bit:#x}" for bit, each in enumerate(members)]
        more = []
        for bit, each in enumerate(members):
            is_allowed = [f"bit_clear({bit})"]
            if bit >= len(needed) and most is not None and most < len(members):
                is_allowed.append(f"bit_count_lt([{len(needed)}:{len(members)}], {most - len(needed)})")
            more.append(f"{comma} {each} {rest}::set_bit({bit}) {_only_if(is_allowed)}")
        if other:
            first.append(f"{other} {rest}::0x0")
            more.append(f"{comma} {other} {rest}::_")
        is_complete = [f"is_ones([0:{len(needed)}])"] if needed else []
        if least > 1:
            is_complete.append(f"bit_count_ge(_, {least})")
        self._lark.define(f"{rest}::_", " | ".join([f'"" {_only_if(is_complete)}', *more]))
        return self._lark.rule(" | ".join(first if needed or least else ['""', *first]))

    def _in_order(self, members: dict[str, str], required: Sequence[str], comma: str) -> str:
        """Match the ``required`` members and any of the others, all in the order of ``members``."""
        first = '""'
        rest = '""'
        for name, member in reversed(members.items()):
            first = self._lark.rule(f"{member} {rest}" if name in required else f"{member} {rest} | {first}")
            rest = self._lark.rule(f"({comma} {member}){'' if name in required else '?'} {rest}")
        return first

    def _items(self, simple: dict[str, Any], item_of: Callable[[Any], str], comma: str) -> str:
        """Match the items of an array, as many as its schema allows."""
        schemas, rest = item_schemas(simple)
        most = simple.get("maxItems")
        first = [item_of(schema) for schema in takewhile(lambda schema: schema is not False, schemas[:most])]
        has_more = rest is not False and len(first) == len(schemas) and len(first) != most
        return self._repeated(first, item_of(rest) if has_more else "", comma, simple.get("minItems", 0), most)

    def _repeated(self, first: Sequence[str], later: str, comma: str, least: int, most: int | None) -> str:
        """Match ``least`` to ``most`` parts: one for each expression in ``first``, and then ``later`` ones."""
        if later and not first:
            first = [later]
        found = '""'
        if later and len(first) != most:
            found = f"({comma} {later}){{{max(0, least - len(first))},{'' if most is None else most - len(first)}}}"
        for at, part in reversed(list(enumerate(first))):
            found = self._lark.rule(f"({comma if at else ''} {part} {found}){'' if at < least else '?'}")
        return found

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
        constants = list[Any]()
        strings = list[list[str]]()
        others = list[dict[str, Any]]()
        for simple in self._alternatives(schema):
            kinds = possible_types(simple, self._whole)
            values = [None] if kinds == {"null"} else values_of(simple)
            if values is not None:
                constants += values
                continue
            if "string" in kinds:
                strings.append([f"/{pattern}/" for pattern in text_patterns(simple)])
            others += [{**simple, "type": kind} for kind in sorted(kinds - {"string"})]
        if [] in strings and "IS_STRING" not in begin and not self._form.nested:  # That covers all other values.
            return [self._unquoted([], name, key)], []
        texts = [value for value in constants if isinstance(value, str)]
        words = [each for value in constants if not isinstance(value, str) for each in self._constant_spellings(value)]
        if "IS_STRING" in begin:  # The start tag has already told strings from other values.
            strings = [self._beside(patterns, texts, ()) for patterns in strings]
        else:
            strings = [self._beside(patterns, [*texts, *words], others) for patterns in strings]
        start = literal(padding) if padding else ""
        as_text = [f"{start} {literal(text)} {last}" for text in texts]
        as_text += [self._unquoted(patterns, name, key) for patterns in strings]
        as_json = [f"{start} {literal(word)} {last}" for word in words]
        as_json += [f"{self._lark.text(padding)} {self._element(simple, depth)} {last}" for simple in others]
        return as_text, as_json

    def _beside(self, patterns: list[str], words: Sequence[str], others: Sequence[dict[str, Any]]) -> list[str]:
        """Narrow a string's ``patterns``, so that the argument can also be one of some words or other values.

        The lexer follows a string for as long as it may still fit, and cannot go back to another value afterwards. So
        the string must not begin like a list or an object, nor with a word that is no valid string and an end tag.
        """
        assert self._form.parameter is not None
        if not patterns:
            return patterns
        scalars = list(map(literal, words))
        starts = list[str]()
        for simple in others:
            if simple["type"] in ("integer", "number"):
                scalars.append(_NUMBER)
            elif simple["type"] == "boolean":
                scalars += map(literal, [*self._constant_spellings(True), *self._constant_spellings(False)])
            elif simple["type"] == "object":
                starts += map(literal, ('{"', "{'", "{}"))
            elif simple["type"] == "array":
                first, rest = item_schemas(simple)
                kinds = possible_types(first[0] if first else rest, self._whole)
                starts += [literal(f"[{char}") for kind in sorted(kinds) for char in _FIRST_CHARACTERS[kind]]
                starts.append(literal("[]"))
        if scalars:
            starts.append(f"({one_of(scalars)} & ~({' & '.join(patterns)})) {literal(self._form.parameter[1][0])}")
        return [*patterns, f"~({one_of(starts)} {ANY_TEXT})"] if starts else patterns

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
        start = ""
        if patterns and padding:  # The padding is not part of the value.
            start = literal(padding)
            value = f"{value} {start}"
        return f"{start} {self._lark.lexeme(f'{value} {literal(tag)}', is_lazy=True)} {self._lark.text(after)}"

    def _element(self, simple: dict[str, Any], depth: int) -> str:
        """Match a value that is not a string. Some formats write lists and objects as they write arguments."""
        if not self._form.nested or depth > _NESTED_MAX:
            return self._value(simple)

        def inner(name: str, key: str, schema: Any) -> str:
            return self._parameter(name, key, schema, depth + 1)

        if simple["type"] == "array":
            return self._items(simple, lambda schema: inner("item", literal("item"), schema), "")
        return self._members(simple, inner) if simple.get("properties") else self._value(simple)


def _named_members(simple: dict[str, Any]) -> dict[str, Any]:
    """Return the schemas of the members that an object lists or requires."""
    listed = simple.get("properties", {})
    found = dict[str, Any]()
    for name in dict.fromkeys([*listed, *simple.get("required", ())]):
        schemas = pattern_schemas(simple, name)
        if name in listed:
            schemas.append(listed[name])
        first, *more = schemas or [unlisted_schema(simple) or True]
        if any(schema is False for schema in schemas):
            found[name] = False
        else:
            found[name] = {"allOf": schemas} if more else first
    return found


def _unnamed_members(simple: dict[str, Any]) -> list[tuple[list[str], Any]]:
    """Return the kinds of further members of an object, each with the conditions for its names and its schema.

    A name that matches two of the ``patternProperties`` is never generated.
    """
    schemas = {
        f"/{each}/": schema
        for pattern, schema in simple.get("patternProperties", {}).items()
        for each in text_patterns({"pattern": pattern}) or ["(?s:.*)"]
    }
    found = [([own, *(f"~{other}" for other in schemas if other != own)], schema) for own, schema in schemas.items()]
    found.append(([f"~{pattern}" for pattern in schemas], unlisted_schema(simple)))
    return [(names, schema) for names, schema in found if schema is not False]


def _can_count_members(simple: dict[str, Any]) -> bool:
    """Return whether an object's limits on its number of members can be expanded.

    A rule's parameter counts only the named members, and a repetition only the others.
    """
    least: int = simple.get("minProperties", 0)
    most: int | None = simple.get("maxProperties")
    if not least and most is None:
        return True
    named = sum(schema is not False for schema in _named_members(simple).values())
    required = len(set(simple.get("required", ())))
    if named > _UNORDERED_MAX or (most is not None and most < max(least, required)):
        return False
    if not _unnamed_members(simple):
        return least <= named
    return not named or (least <= 1 and most is None)


def _only_if(conditions: Sequence[str]) -> str:
    """Return what ends an alternative of a rule that applies only under all of some conditions on its parameter."""
    return "%if " + reduce(lambda first, second: f"and({first}, {second})", conditions) if conditions else ""
