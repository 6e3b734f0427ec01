"""Builds the grammar of a value from its normalized schema: in JSON, or in a model's variant of it.

The members of an answer come in the schema's order, which lets a client put a reason before a conclusion. Those of a
tool call may come in any order. Some templates show the model a schema with sorted keys, and any model may skip ahead,
so a fixed order would silently drop the optional arguments that it had passed.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from functools import reduce
from itertools import takewhile
from typing import NamedTuple

from meshmoe.chat.grammar.lark import LarkWriter, literal, one_of
from meshmoe.chat.schema.languages import ANYTHING, Language, complement, exactly, intersection, quoted
from meshmoe.chat.schema.numbers import terminal_of
from meshmoe.chat.schema.shapes import (
    UNORDERED_MAX,
    Array,
    Constants,
    Number,
    Object,
    Scalar,
    Schema,
    Shape,
    Text,
)


class Key(NamedTuple):
    """The name of a listed member, or the language of the ``names`` that unlisted members may have."""

    name: str | None
    names: Language = ANYTHING


type WriteMember = Callable[[Key, Schema], str]
"""Returns the expression for one member, or an empty string if the syntax cannot express it."""


def answer_grammar(schema: Schema) -> str:
    """Return the complete grammar for an output that is nothing but a JSON document."""
    lark = LarkWriter({})
    return lark.grammar(ValueGrammar(lark).expression(schema))


class ValueGrammar:
    """Writes the rules for JSON with the spacing of `json.dumps`. With free spacing, a weak model may never stop."""

    comma = '", "'
    colon = '": "'
    is_ordered = True

    def __init__(self, lark: LarkWriter) -> None:
        self._lark = lark
        self._names: dict[Schema, str] = {}
        self._shapes: dict[Shape, str] = {}
        self._undefined: list[Schema] = []

    def expression(self, schema: Schema) -> str:
        """Add all rules for a schema, and return the expression for its values."""
        found = self._value(schema)
        self._define_rules()
        return found

    def _define_rules(self) -> None:
        while self._undefined:
            schema = self._undefined.pop()
            self._lark.define(self._names[schema], " | ".join(map(self._shape, schema.shapes)))

    def _value(self, schema: Schema) -> str:
        """Match a value. The rule for one with children is defined later, so that a schema may contain itself."""
        if schema not in self._names:
            if any(isinstance(shape, Array | Object) for shape in schema.shapes):
                self._names[schema] = self._lark.new_name()
                self._undefined.append(schema)
            else:
                first, *more = map(self._shape, schema.shapes)
                self._names[schema] = self._lark.rule(one_of([first, *more])) if more else first
        return self._names[schema]

    def _shape(self, shape: Shape) -> str:
        if shape not in self._shapes:
            self._shapes[shape] = self._new_shape(shape)
        return self._shapes[shape]

    def _new_shape(self, shape: Shape) -> str:
        match shape:
            case Constants():
                return self._constants(shape.values)
            case Number():
                return self._lark.lexeme(terminal_of(shape))
            case Text():
                return self._string(shape)
            case Array():
                return f'"[" {self._items(shape, self._value, self.comma)} "]"'
            case Object():
                return f'"{{" {self._members(shape, self._member, self.comma)} "}}"'

    def _constants(self, values: Sequence[Scalar]) -> str:
        return self._lark.lexeme(" | ".join(literal(each) for value in values for each in self._spellings(value)))

    def _spellings(self, value: Scalar) -> list[str]:
        return [json.dumps(value, ensure_ascii=False)]

    def _string(self, shape: Text) -> str:
        return self._lark.lexeme(quoted(shape.language, '"'))

    def _key(self, key: Key) -> str:
        if key.name is None:
            return self._string(Text(languages=(key.names,)))
        return self._constants([key.name])

    def _member(self, key: Key, schema: Schema) -> str:
        return f"{self._key(key)} {self.colon} {self._value(schema)}"

    def _members(self, shape: Object, member: WriteMember, comma: str) -> str:
        """Match the members of an object, with ``comma`` between them. Returns "" if the syntax lacks a needed one."""
        written = {name: member(Key(name), schema) for name, schema in shape.members.items() if schema.shapes}
        written = {name: self._lark.rule(each) for name, each in written.items() if each}
        others = [
            member(Key(None, intersection(names, complement(exactly(shape.members)))), schema)
            for names, schema, is_generated in shape.others
            if is_generated and schema.shapes
        ]
        other = self._lark.rule(one_of(filter(None, others))) if any(others) else ""
        if not shape.required <= written.keys() or shape.least > len(written) + bool(other):
            return ""
        if shape.most == 0 or not written:
            return self._repeated([], other if shape.most != 0 else "", comma, shape.least, shape.most)
        is_counted = shape.least > 1 or (shape.most is not None and (other or shape.most < len(written)))
        if is_counted or (not self.is_ordered and len(written) <= UNORDERED_MAX):
            return self._in_any_order(shape, written, other, comma)
        orders = [list(written)]
        if not self.is_ordered:  # Templates show a schema in one of these orders.
            orders += [sorted(written), sorted(written, key=str.lower)]
        return one_of(self._in_order(shape, {name: written[name] for name in names}, other, comma) for names in orders)

    def _in_any_order(self, shape: Object, written: dict[str, str], other: str, comma: str) -> str:
        """Match each required member once, each optional one at most once, and ``other`` any number of times.

        The parameter of a rule has a bit for each listed member that has been written. It cannot count the others, so
        they come last if the number of members is limited.
        """
        members = [written[name] for name in sorted(written, key=lambda name: name not in shape.required)]
        needed = len(shape.required)
        if shape.most == needed:
            members = members[:needed]
        has_room = []
        if shape.most is not None and shape.most < len(members):
            has_room.append(f"bit_count_lt([{needed}:{len(members)}], {shape.most - needed})")
        is_complete = [f"is_ones([0:{needed}])"] if needed else []
        is_enough = [f"bit_count_ge(_, {shape.least})"] if shape.least > 1 else []
        rest = self._lark.new_name()
        first = [] if needed or shape.least else ['""']
        more = [f'"" {_only_if([*is_complete, *is_enough])}']
        for bit, each in enumerate(members):
            is_allowed = [f"bit_clear({bit})", *(has_room if bit >= needed else [])]
            first.append(f"{each} {rest}::{1 << bit:#x}")
            more.append(f"{comma} {each} {rest}::set_bit({bit}) {_only_if(is_allowed)}")
        if other and shape.most is None and not is_enough:
            first.append(f"{other} {rest}::0x0")
            more.append(f"{comma} {other} {rest}::_")
        elif other:
            # The names of others may repeat, so all of them together count as one toward the minimum.
            for count in range(max(needed, shape.least - 1), min(len(members) + 1, shape.most or UNORDERED_MAX + 1)):
                others = self._repeated([], other, comma, 1, None if shape.most is None else shape.most - count)
                if count:
                    more.append(f"{comma} {others} {_only_if([*is_complete, f'bit_count_eq(_, {count})'])}")
                else:
                    first.append(others)
        self._lark.define(f"{rest}::_", " | ".join(more))
        return self._lark.rule(" | ".join(first))

    def _in_order(self, shape: Object, written: dict[str, str], other: str, comma: str) -> str:
        """Match the required members and any of the optional ones in the order of ``written``, and then others."""
        some = self._lark.rule(f"{other} ({comma} {other})*") if other else ""
        may_end = True
        for name, member in reversed(written.items()):
            rest = f"({comma} {some}){'?' if may_end else ''}" if some else ""
            is_optional = name not in shape.required
            some = self._lark.rule(f"{member} {rest} | {some}" if is_optional and some else f"{member} {rest}")
            may_end &= is_optional
        return f"{some}?" if may_end and not shape.least else some

    def _items(self, shape: Array[Schema], item: Callable[[Schema], str], comma: str) -> str:
        """Match the items of an array. Returns "" if ``item`` does so for a needed one."""
        if shape.is_unique and shape.rest.shapes:
            values = Constants(shape.rest.constants).values
            written = [item(Schema([Constants([value])])) for value in values]
            return self._distinct(list(filter(None, written)), comma, shape.least, shape.most)
        written = [item(schema) if schema.shapes else "" for schema in (*shape.first, shape.rest)]
        usable = list(takewhile(bool, written))
        later = usable.pop() if len(usable) == len(written) else ""
        if not later and len(usable) < shape.least:
            return ""
        return self._repeated(usable, later, comma, shape.least, shape.most)

    def _distinct(self, items: Sequence[str], comma: str, least: int, most: int | None) -> str:
        """Match ``least`` to ``most`` of some items in any order, each at most once."""
        if len(items) < max(least, 1):
            return "" if least else '""'
        rest = self._lark.new_name()
        has_room = [f"bit_count_lt(_, {most})"] if most is not None and most < len(items) else []
        choices = [f'"" {_only_if([f"bit_count_ge(_, {least})"])}']
        for bit, each in enumerate(items):
            choices.append(f"{comma} {each} {rest}::set_bit({bit}) {_only_if([f'bit_clear({bit})', *has_room])}")
        self._lark.define(f"{rest}::_", " | ".join(choices))
        first = [f"{each} {rest}::{1 << bit:#x}" for bit, each in enumerate(items)]
        return self._lark.rule(" | ".join(first if least else ['""', *first]))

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


def _only_if(conditions: Sequence[str]) -> str:
    """Return what ends an alternative of a rule that applies only under all of some conditions on its parameter."""
    return "%if " + reduce(lambda first, second: f"and({first}, {second})", conditions) if conditions else ""
