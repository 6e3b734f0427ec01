"""A schema as it has been read, before its combinations are resolved."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from meshmoe.chat.schema.languages import Language, has_name
from meshmoe.chat.schema.shapes import Array, Constants, Number, Text

type Terms = tuple[Term, ...]
"""Schemas that all apply to one value. An empty tuple means that nothing has been said about the value."""


class Flaw(NamedTuple):
    """A keyword that cannot be enforced, the JSON pointer to its subschema, and the rest of a sentence on why."""

    keyword: str
    place: str
    why: str = "cannot be enforced"

    def __str__(self) -> str:
        return f"{self.keyword} at {self.place[:200]} {self.why}"


@dataclass(frozen=True, eq=False)
class Members:
    """What some schemas say about an object.

    Attributes:
        listed: The complete schemas of the members that they list.
        required: The names that must be present, in the schemas' order.
        rules: Any other member must fit the schemas of every language that has its name.
        names: The schemas for all names.
        least: The minimum number of members.
        most: The maximum number of members.
        is_closed: Whether a member is generated only if it is listed or required, or if a rule describes it.
    """

    listed: dict[str, Terms] = field(default_factory=dict)
    required: tuple[str, ...] = ()
    rules: tuple[tuple[Language, Terms], ...] = ()
    names: Terms = ()
    least: int = 0
    most: int | None = None
    is_closed: bool = False

    def member(self, name: str) -> Terms:
        """Return the schemas of one member."""
        if name in self.listed:
            return self.listed[name]
        return tuple(term for language, terms in self.rules if has_name(language, name) for term in terms)

    def generates(self, name: str) -> bool:
        """Return whether a generated object may have a member."""
        terms = self.member(name)
        return FALSE not in terms and (bool(terms) or name in self.required or not self.is_closed)


type Form = Constants | Number | Text | Array[Terms] | Members
"""A shape whose children are not normalized yet."""


class Exclusion(NamedTuple):
    """A schema that a value must not fit, and the keyword that says so."""

    term: Term
    origin: Flaw


class Case(NamedTuple):
    """The values that fit a form, and none of the ``excluded`` schemas.

    Attributes:
        form: What the values look like.
        excluded: The schemas that have not been subtracted yet.
        flaws: The keywords that apply to these values, and that the form ignores.
        doubts: The keywords that the form enforces too narrowly to be negated.
        is_declared: Whether a ``type``, ``enum`` or ``const`` has named the type.
        is_unintended: Whether a schema without ``type`` has described another type.
    """

    form: Form
    excluded: tuple[Exclusion, ...] = ()
    flaws: tuple[Flaw, ...] = ()
    doubts: tuple[Flaw, ...] = ()
    is_declared: bool = False
    is_unintended: bool = False


@dataclass(eq=False, repr=False)
class Term:
    """One subschema. A value fits if it fits all of its attributes.

    Attributes:
        place: The JSON pointer to it.
        cases: The alternatives that its own keywords allow, or None if they restrict nothing.
        parts: The schemas from ``$ref`` and ``allOf``.
        choices: Lists of alternatives, each with its keyword.
        excluded: The schemas that a value must not fit.
        flaws: The keywords that cannot be enforced, whatever a value's type.
        unevaluated_members: The schemas for members that nothing else in it describes.
        unevaluated_items: The same for items.
    """

    place: str
    cases: list[Case] | None = None
    parts: list[Term] = field(default_factory=list)
    choices: list[tuple[str, list[Term]]] = field(default_factory=list)
    excluded: list[Exclusion] = field(default_factory=list)
    flaws: list[Flaw] = field(default_factory=list)
    unevaluated_members: Terms = ()
    unevaluated_items: Terms = ()


TRUE = Term("#")
FALSE = Term("#", cases=[])

EVERY_CONSTANT = Constants([None, True, False])
EVERY_NUMBER = Number()
EVERY_TEXT = Text()
EVERY_ARRAY: Array[Terms] = Array(())
EVERY_OBJECT = Members()
EVERY_FORM: tuple[Form, ...] = (EVERY_CONSTANT, EVERY_NUMBER, EVERY_TEXT, EVERY_ARRAY, EVERY_OBJECT)
EVERY_CASE = [Case(form) for form in EVERY_FORM]


def joined(first: Terms, second: Terms) -> Terms:
    """Return the schemas of both tuples."""
    return tuple(dict.fromkeys(first + second)) if first and second else first or second
