"""Normalizes a JSON schema. See `meshmoe.chat.schema` for the steps."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import replace
from fractions import Fraction
from functools import lru_cache
from typing import Any

from meshmoe.chat.schema import languages
from meshmoe.chat.schema.combining import Combiner, TooComplexError
from meshmoe.chat.schema.keywords import read
from meshmoe.chat.schema.languages import ANYTHING, Language, LanguageError, complement, intersection, is_empty
from meshmoe.chat.schema.numbers import terminal_of
from meshmoe.chat.schema.shapes import (
    ANY_OBJECT,
    ANY_VALUE,
    NO_VALUE,
    UNORDERED_MAX,
    Array,
    Constants,
    Number,
    Object,
    Others,
    Schema,
    Shape,
    Text,
)
from meshmoe.chat.schema.terms import FALSE, TRUE, Case, Flaw, Members, Term, Terms, joined

SCHEMA_BYTES_MAX = 256 << 10
"""The largest schema that is enforced."""


class SchemaError(ValueError):
    """A strict schema cannot be enforced. The message names the keyword and its place."""


def normalize(schema: Any, *, is_strict: bool, is_arguments: bool = False) -> Schema:
    """Return what a schema means, in the form that grammars, the parser of tool calls and the final check take.

    It can take seconds for a hostile schema, so call it in a worker thread. Recent results are cached.

    Args:
        schema: The schema, as decoded JSON.
        is_strict: Whether every generated value must be valid. If not, what cannot be enforced is ignored.
        is_arguments: Whether the schema describes a tool's arguments, which are always an object.

    Raises:
        SchemaError: The schema is strict, and cannot be enforced.
    """
    text = json.dumps(schema, ensure_ascii=False, separators=(",", ":"))
    if is_strict and len(text.encode(errors="replace")) > SCHEMA_BYTES_MAX:
        raise SchemaError(f"the schema is larger than {SCHEMA_BYTES_MAX >> 10} KiB")
    return (_cached if len(text) < SCHEMA_BYTES_MAX // 8 else _normalized)(text, is_strict, is_arguments)


def _normalized(text: str, is_strict: bool, is_arguments: bool) -> Schema:
    schema = json.loads(text)
    try:
        terms: Terms = (read(schema),)
        if is_arguments:
            # A tool without parameters has an empty list of them, and not a free-form object.
            is_closed = isinstance(schema, dict) and schema.get("properties") in ({}, [])
            terms += (Term("#", [Case(Members(is_closed=is_closed), is_declared=True)]),)
        return _Linker(is_strict=is_strict).link(terms)
    except (TooComplexError, SchemaError) as error:
        problem = str(error)
    except LanguageError as error:
        problem = f"a pattern at # {error}"
    if is_strict:
        raise SchemaError(problem)
    return ANY_OBJECT if is_arguments else ANY_VALUE


_cached = lru_cache(maxsize=256)(_normalized)
"""An agent sends the same tools with every request."""


class _Linker:
    """Builds one `Schema` for each set of terms that applies to some value."""

    def __init__(self, *, is_strict: bool) -> None:
        self._is_strict = is_strict
        self._combiner = Combiner(is_strict=is_strict)
        self._schemas: dict[frozenset[Term], Schema] = {frozenset(): ANY_VALUE}
        self._terms: dict[Schema, Terms] = {}
        self._waiting: list[Schema] = []
        self._flaws: dict[int, tuple[Shape, Flaw]] = {}
        """The flaws of shapes by their `id`. They count only if a shape can be generated."""

    def link(self, terms: Terms) -> Schema:
        root = self._schema(terms)
        converted: dict[Case, list[Shape]] = {}
        while self._waiting:
            schema = self._waiting.pop()
            own = self._terms[schema]
            place = own[0].place
            for case in self._combiner.cases(own):
                if case not in converted:
                    converted[case] = self._shapes(case, place)
                schema.shapes += converted[case]
        possible = _possible(self._terms)
        if root not in possible:
            raise SchemaError(str(self._contradiction(root, possible)))
        for schema in self._terms:
            schema.shapes = [shape for shape in schema.shapes if _is_possible(shape, possible)]
        if self._is_strict:
            self._refuse_flaws(root)
        return root

    def _schema(self, terms: Terms) -> Schema:
        terms = tuple(map(_target, terms))
        if FALSE in terms:
            return NO_VALUE
        terms = tuple(dict.fromkeys(term for term in terms if term is not TRUE))
        key = frozenset(terms)
        if key not in self._schemas:
            self._combiner.spend(10)
            schema = Schema([])
            self._schemas[key] = schema
            self._terms[schema] = terms
            self._waiting.append(schema)
        return self._schemas[key]

    def _shapes(self, case: Case, place: str) -> list[Shape]:
        """Convert one alternative. Returns an empty list if no value fits it."""
        flaws = list(case.flaws)
        shape: Shape | None
        match case.form:
            case Constants() as constants:
                shape = Constants(constants.values) if flaws else constants
            case Number() | Text() as scalar:
                shape = _scalar(replace(scalar) if flaws else scalar, place, flaws)
            case Array() as array:
                shape = self._array(array, place, flaws)
            case Members() as members:
                shape = self._object(members, place, flaws)
        if shape is not None and flaws:
            self._flaws[id(shape)] = shape, flaws[0]
        return [] if shape is None else [shape]

    def _array(self, form: Array[Terms], place: str, flaws: list[Flaw]) -> Array[Schema] | None:
        first = form.first[: form.most]
        most = form.most
        if FALSE in form.rest:
            most = len(first)
        is_unique = form.is_unique and (most is None or most > 1)
        if is_unique:
            forms = [case.form for case in self._combiner.cases(form.rest)]
            lists = [each.values for each in forms if isinstance(each, Constants)]
            count = len(Constants(value for values in lists for value in values).values)
            if first or len(lists) < len(forms) or count > UNORDERED_MAX:
                why = f"can be enforced only for an enum of at most {UNORDERED_MAX} values"
                flaws.append(Flaw("uniqueItems", place, why))
                is_unique = False
            elif count < form.least:
                return None
        rest = NO_VALUE if most == len(first) else self._schema(form.rest)
        return Array(rest, tuple(map(self._schema, first)), form.least, most, is_unique)

    def _object(self, form: Members, place: str, flaws: list[Flaw]) -> Object | None:
        self._combiner.spend(len(form.listed))
        listed = {name: form.member(name) for name in [*form.listed, *form.required]}
        keys, language = self._names(form.names, flaws)
        listed |= {name: form.member(name) for name in keys if name not in listed}
        if form.names:
            allowed = {*keys, *languages.matching(language, list(listed))}
            listed = {name: terms if name in allowed else (FALSE,) for name, terms in listed.items()}
        if not self._is_strict:
            listed |= {name: self._loosened(listed[name]) for name in form.required}
        members = {name: self._schema(terms) for name, terms in listed.items()}
        others = tuple(
            Others(names, self._schema(terms), is_generated=bool(terms) or not form.is_closed)
            for names, terms in self._regions(form, language, listed)
        )

        named = sum(member is not NO_VALUE for member in members.values())
        has_others = any(each.is_generated for each in others)
        least = form.least if form.least > len(form.required) else 0
        most = form.most
        if least > named and others and not has_others:  # Here, only further members can make the object valid.
            others = tuple(each._replace(is_generated=True) for each in others)
            has_others = True
        if has_others and least > named + 1:  # A grammar cannot keep the model from repeating a name.
            flaws.append(Flaw("minProperties", place, "needs more members than the object lists"))
            least = named + 1
        if named > UNORDERED_MAX and (least > 1 or (most is not None and (has_others or most < named))):
            keyword = "minProperties" if most is None else "maxProperties"
            flaws.append(Flaw(keyword, place, f"cannot be enforced for more than {UNORDERED_MAX} properties"))
            least = min(least, 1)
            most = None
        return Object(members, frozenset(form.required), others, least, most)

    def _loosened(self, terms: Terms) -> Terms:
        """Drop schemas from a required member until some value fits, so that one slip does not void the object."""
        while all(_is_void(case) for case in self._combiner.cases(terms)):
            terms = tuple(term for term in terms if term is not FALSE) if FALSE in terms else terms[:-1]
        return terms

    def _names(self, terms: Terms, flaws: list[Flaw]) -> tuple[list[str], Language]:
        """Return the names that ``propertyNames`` lists, and the language of all others that it allows."""
        if not terms:
            return [], ANYTHING
        keys: list[str] = []
        texts = []
        for case in self._combiner.cases(terms):
            if isinstance(case.form, Constants):
                keys += [value for value in case.form.values if isinstance(value, str)]
                flaws += case.flaws
            elif isinstance(case.form, Text):
                texts.append(case.form.language)
                flaws += case.flaws
        return keys, languages.union(*texts)

    def _regions(self, form: Members, allowed: Language, listed: Iterable[str]) -> list[tuple[Language, Terms]]:
        """Divide the names of unlisted members into languages whose members all have the same schemas."""
        regions: list[tuple[Language, Terms]] = [(allowed, ())]
        for language, terms in form.rules:
            divided = [(intersection(names, complement(language)), own) for names, own in regions]
            if FALSE not in terms:
                divided += [(intersection(names, language), joined(own, terms)) for names, own in regions]
            self._combiner.spend(0 if language == ANYTHING else 50 * len(divided))
            regions = [(names, own) for names, own in divided if not is_empty(names)]
        unlisted = complement(languages.exactly(listed)) if regions else ANYTHING
        return [each for each in regions if each[0] == ANYTHING or not is_empty(intersection(each[0], unlisted))]

    def _contradiction(self, schema: Schema, possible: set[Schema]) -> Flaw:
        """Follow the required children to the innermost one that no value fits."""
        seen = {schema}
        while True:
            children = [child for shape in schema.shapes for child in _required_children(shape)]
            inner = next((child for child in children if child in self._terms and child not in possible | seen), None)
            if inner is None:
                break
            schema = inner
            seen.add(schema)
        terms = self._terms.get(schema, (FALSE,))
        if conflict := self._combiner.conflicts.get(frozenset(terms)):
            return conflict
        for shape in schema.objects:
            for name in sorted(shape.required):
                if shape.members[name] not in possible:
                    return Flaw("required", terms[0].place, f"names {name[:100]!r}, for which no value is allowed")
        return Flaw("the schema", terms[0].place, "allows no value")

    def _refuse_flaws(self, root: Schema) -> None:
        seen = {root}
        waiting = [root]
        while waiting:
            schema = waiting.pop()
            terms = self._terms.get(schema, ())
            conflict = self._combiner.conflicts.get(frozenset(terms))
            if conflict and conflict.keyword == "oneOf" and not schema.shapes and not self._combiner.is_negated(terms):
                raise SchemaError(str(conflict))
            for shape in schema.shapes:
                if id(shape) in self._flaws:
                    raise SchemaError(str(self._flaws[id(shape)][1]))
                unseen = [child for child in dict.fromkeys(_children(shape)) if child not in seen]
                seen.update(unseen)
                waiting += reversed(unseen)


def _target(term: Term) -> Term:
    """Return the schema that a mere reference names, so that all references to it share one result."""
    has_more = term.cases is not None or term.choices or term.excluded or term.flaws
    if len(term.parts) != 1 or has_more or term.unevaluated_members or term.unevaluated_items:
        return term
    return term.parts[0]


def _scalar(form: Number | Text, place: str, flaws: list[Flaw]) -> Number | Text | None:
    """Return a form unless no value fits it. If the lexer cannot follow it, it is simplified, and that is a flaw."""
    try:
        if isinstance(form, Text):
            return None if form.languages and is_empty(form.language) else form
        return None if _may_lack_spellings(form) and is_empty(terminal_of(form)) else form
    except LanguageError as error:
        flaws.append(Flaw("pattern" if isinstance(form, Text) else "multipleOf", place, str(error)))
        if isinstance(form, Text):
            return Text(form.least, form.most)
        return Number(form.low, form.high, Fraction(1) if form.is_integer else None)


def _is_void(case: Case) -> bool:
    return isinstance(case.form, Number | Text) and _scalar(case.form, "#", []) is None


def _may_lack_spellings(form: Number) -> bool:
    """Return whether the limits on digits may leave none of some numbers. Ordinary ranges have an ordinary integer."""
    if form.step not in (None, 1) or form.avoided_steps:
        return True
    bounds = [bound.value for bound in (form.low, form.high) if bound]
    nearby = [int(value) + offset for value in bounds if abs(value) < 2**64 for offset in (-1, 0, 1)]
    return not any(Fraction(number) in form for number in [0, *nearby])


def _children(shape: Shape) -> list[Schema]:
    if isinstance(shape, Object):
        return [*shape.members.values(), *(others.schema for others in shape.others)]
    return [*shape.first, shape.rest] if isinstance(shape, Array) else []


def _required_children(shape: Shape) -> list[Schema]:
    if isinstance(shape, Object):
        return [member for name, member in shape.members.items() if name in shape.required]
    return _children(shape)[: shape.least] if isinstance(shape, Array) else []


def _is_possible(shape: Shape, possible: set[Schema]) -> bool:
    """Return whether a value fits a shape, given the schemas that some value fits."""
    if not possible.issuperset(_required_children(shape)):
        return False
    if not isinstance(shape, Object) or not shape.least:
        return True
    has_others = any(others.is_generated and others.schema in possible for others in shape.others)
    return shape.least <= sum(member in possible for member in shape.members.values()) + has_others


def _possible(schemas: Iterable[Schema]) -> set[Schema]:
    """Return those schemas that some value fits. One that always requires itself is not among them."""
    waiting = list(schemas)
    parents = defaultdict(set)
    for schema in waiting:
        for shape in schema.shapes:
            for child in _children(shape):
                parents[child].add(schema)
    possible = {ANY_VALUE}
    while waiting:
        schema = waiting.pop()
        if schema not in possible and any(_is_possible(shape, possible) for shape in schema.shapes):
            possible.add(schema)
            waiting += parents[schema] - possible
    return possible
