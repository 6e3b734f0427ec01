"""A normalized schema: a choice of shapes, each of which describes values of one type."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from fractions import Fraction
from typing import Any, NamedTuple

from meshmoe.chat.schema.languages import ANYTHING, Language, has_name, intersection, matching, mentions, of_length

type Scalar = str | int | float | bool | None

UNORDERED_MAX = 64
"""The most members or items that a grammar can keep track of, which is the number of bits in a rule's parameter."""

_JSON_TYPES = {str: "string", bool: "boolean", int: "integer", float: "number", type(None): "null", list: "array"}


def json_type(value: Any) -> str:
    """Return the JSON Schema type name of a value."""
    return _JSON_TYPES.get(type(value), "object")


def exact(number: float) -> Fraction:
    """Return the decimal number that a JSON number stands for."""
    return Fraction(repr(number)) if isinstance(number, float) and not number.is_integer() else Fraction(number)


class Constants:
    """Some listed values. As in JSON, 1 equals 1.0 and differs from true."""

    def __init__(self, values: Iterable[Scalar]) -> None:
        self._values = {(isinstance(value, bool), value): value for value in values}
        self.values = list(self._values.values())

    def __contains__(self, value: Scalar) -> bool:
        return (isinstance(value, bool), value) in self._values


class Bound(NamedTuple):
    """One end of a range of numbers. An open bound excludes its value."""

    value: Fraction
    is_open: bool = False


@dataclass(frozen=True)
class Number:
    """The numbers between two bounds that are multiples of ``step``, and of none of the ``avoided_steps``."""

    low: Bound | None = None
    high: Bound | None = None
    step: Fraction | None = None
    avoided_steps: tuple[Fraction, ...] = ()

    @property
    def is_integer(self) -> bool:
        """Whether all its numbers are integers."""
        return self.step is not None and self.step.denominator == 1

    def __contains__(self, number: Fraction) -> bool:
        if self.low and (number < self.low.value or (self.low.is_open and number == self.low.value)):
            return False
        if self.high and (number > self.high.value or (self.high.is_open and number == self.high.value)):
            return False
        return not (self.step and number % self.step) and all(number % step for step in self.avoided_steps)


@dataclass(frozen=True)
class Text:
    """The strings with ``least`` to ``most`` code points that are in all of some ``languages``.

    ``possible`` are the same languages, except that a format has every string that a validator might accept.
    """

    least: int = 0
    most: int | None = None
    languages: tuple[Language, ...] = ()
    possible: tuple[Language, ...] = ()

    @property
    def language(self) -> Language:
        """All its conditions as one language."""
        return intersection(*self.languages, of_length(self.least, self.most))

    def may_contain(self, char: str) -> bool:
        """Return False if evidently none of its strings contains a punctuation mark."""
        return all(mentions(language, char) for language in self.languages)

    def among(self, texts: Iterable[str]) -> list[str]:
        """Return those of some texts that fit. Raises `LanguageError`."""
        found = [text for text in texts if self.least <= len(text) and (self.most is None or len(text) <= self.most)]
        for language in self.languages:
            found = matching(language, found)
        return found


@dataclass(frozen=True, eq=False)
class Array[Child]:
    """Arrays with ``least`` to ``most`` items, of which the ``first`` have their own schemas.

    In a normalized schema, the items of an array that ``is_unique`` are `Constants`.
    """

    rest: Child
    first: tuple[Child, ...] = ()
    least: int = 0
    most: int | None = None
    is_unique: bool = False

    def item(self, index: int) -> Child:
        """Return the schema of one item."""
        return self.first[index] if index < len(self.first) else self.rest


class Others(NamedTuple):
    """The members that an object does not list, and whose names are in one language."""

    names: Language
    schema: Schema
    is_generated: bool = True


@dataclass(frozen=True, eq=False)
class Object:
    """Objects with ``least`` to ``most`` members. Each is one of the listed ``members``, or one of the ``others``."""

    members: dict[str, Schema] = field(default_factory=dict)
    required: frozenset[str] = frozenset()
    others: tuple[Others, ...] = ()
    least: int = 0
    most: int | None = None

    def member(self, name: str) -> Schema:
        """Return the schema of one member. It has no shapes if the member is forbidden."""
        if name in self.members:
            return self.members[name]
        return next((others.schema for others in self.others if has_name(others.names, name)), NO_VALUE)


type Shape = Constants | Number | Text | Array[Schema] | Object


@dataclass(eq=False, repr=False)
class Schema:
    """The values that fit any of some shapes. Schemas may contain each other in cycles, and are shared by requests."""

    shapes: list[Shape]

    @property
    def objects(self) -> list[Object]:
        """The shapes that describe objects."""
        return [shape for shape in self.shapes if isinstance(shape, Object)]

    @property
    def constants(self) -> list[Scalar]:
        """The values that its shapes list."""
        return [value for shape in self.shapes if isinstance(shape, Constants) for value in shape.values]

    @property
    def types(self) -> set[str]:
        """The JSON types of its values."""
        found = set(map(json_type, self.constants))
        for shape in self.shapes:
            if isinstance(shape, Number):
                found.add("integer" if shape.is_integer else "number")
            elif not isinstance(shape, Constants):
                found.add({Text: "string", Array: "array", Object: "object"}[type(shape)])
        return found

    @property
    def names(self) -> set[str]:
        """The members that any of its objects lists and allows."""
        return {name for shape in self.objects for name, member in shape.members.items() if member.shapes}

    def member(self, name: str) -> Schema:
        """Return what a member may be in any of its objects. An unexpected member may be anything."""
        listing = [
            shape for shape in self.objects if name in shape.members or any(o.is_generated for o in shape.others)
        ]
        shapes = [each for shape in listing for each in shape.member(name).shapes]
        return Schema(list(dict.fromkeys(shapes))) if shapes else ANY_VALUE


NO_VALUE = Schema([])
ANY_VALUE = Schema([Constants([None, True, False]), Number(), Text()])
ANY_OBJECT = Schema([Object(others=(Others(ANYTHING, ANY_VALUE),))])
ANY_VALUE.shapes += [Array(ANY_VALUE), *ANY_OBJECT.shapes]
