"""Reads the keywords of a schema, in the spellings of drafts 4 to 2020-12 and of OpenAPI.

Unknown keywords, and keywords whose value is null, restrict nothing. Only the subschemas that can apply are read.
PHP and Lua cannot tell an empty list from an empty object, so each may stand for the other.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from fractions import Fraction
from typing import Any

from meshmoe.chat.schema import algebra
from meshmoe.chat.schema.formats import FORMATS
from meshmoe.chat.schema.languages import ANYTHING, Language, LanguageError, complement, has_name, is_empty, union
from meshmoe.chat.schema.patterns import language_of
from meshmoe.chat.schema.references import References, pointer_step
from meshmoe.chat.schema.shapes import Array, Bound, Constants, Number, Text, exact
from meshmoe.chat.schema.terms import (
    EVERY_ARRAY,
    EVERY_CASE,
    EVERY_CONSTANT,
    EVERY_NUMBER,
    EVERY_OBJECT,
    EVERY_TEXT,
    FALSE,
    TRUE,
    Case,
    Exclusion,
    Flaw,
    Form,
    Members,
    Term,
    Terms,
)

_COUNT_MAX = 1 << 30
"""No output is this long, so a larger maximum restricts nothing."""

_TYPE_NAMES = {name: name for name in ("null", "boolean", "integer", "number", "string", "array", "object")}
_TYPE_NAMES |= {"bool": "boolean", "int": "integer", "float": "number", "str": "string"}
_TYPE_NAMES |= {"list": "array", "dict": "object"}
"""JSON's types by their own names and by Python's, which handwritten schemas use."""

_OF_NUMBERS = {"minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf"}
_OF_STRINGS = {"minLength", "maxLength", "pattern", "format"}
_OF_ARRAYS = {"items", "prefixItems", "minItems", "maxItems", "uniqueItems", "contains"}
_OF_OBJECTS = {"properties", "patternProperties", "additionalProperties", "required", "propertyNames"}
_OF_OBJECTS |= {"minProperties", "maxProperties"}
_OWN = _OF_NUMBERS | _OF_STRINGS | _OF_ARRAYS | _OF_OBJECTS | {"type"}
_DEPENDENCIES = ("dependencies", "dependentRequired", "dependentSchemas")
_COMBINING = {"$ref", "$dynamicRef", "$recursiveRef", "allOf", "anyOf", "oneOf", "not", "if", *_DEPENDENCIES}
_COMBINING |= {"enum", "const", "unevaluatedProperties", "unevaluatedItems"}

_IMPLIED_TYPES = {"pattern": "string", "minLength": "string", "maxLength": "string", "properties": "object"}
_IMPLIED_TYPES |= {"items": "array", "prefixItems": "array"}


def read(schema: Any) -> Term:
    """Read a whole schema. What is wrong with it is recorded in the terms, and nothing is raised."""
    return _Reader(schema).root


class _Reader:
    """Reads one subschema after another, so that references may form cycles and long chains."""

    def __init__(self, root: Any) -> None:
        self.references = References(root)
        self._terms: dict[int, Term] = {}
        self._waiting: list[tuple[dict[str, Any], Term]] = []
        self.root = self.term(root, "#")
        while self._waiting:
            _Subschema(self, *self._waiting.pop()).read()

    def term(self, schema: Any, place: str) -> Term:
        """Return the term of a subschema, which may not have been read yet."""
        if isinstance(schema, bool):
            return TRUE if schema else FALSE
        if schema is None or schema == []:
            return TRUE
        if not isinstance(schema, dict):
            return Term(place, flaws=[Flaw("the schema", place, "is neither an object nor a boolean")])
        if schema.keys().isdisjoint(_OWN) and schema.keys().isdisjoint(_COMBINING):
            return TRUE
        if id(schema) not in self._terms:
            self._terms[id(schema)] = Term(place)
            self._waiting.append((schema, self._terms[id(schema)]))
        return self._terms[id(schema)]


class _Subschema:
    """Fills in the term of one subschema."""

    def __init__(self, reader: _Reader, schema: dict[str, Any], term: Term) -> None:
        self._reader = reader
        self._original = schema
        self._schema = {name: value for name, value in schema.items() if value is not None or name == "const"}
        self._term = term
        self._flaws = term.flaws
        """Where flaws are recorded. While the keywords of one type are read, they concern only that type."""
        if schema.get("nullable") is True:
            self._term = Term(term.place)
            term.choices.append(
                ("nullable", [self._term, Term(term.place, [Case(Constants([None]), is_declared=True)])])
            )

    def read(self) -> None:
        if not self._schema.keys().isdisjoint(_OWN):
            self._term.cases = self._cases()
        if not self._schema.keys().isdisjoint(_COMBINING):
            self._read_values()
            self._read_references()
            self._read_choices()
            self._read_conditions()
            self._term.unevaluated_members = self._child("unevaluatedProperties")
            self._term.unevaluated_items = self._child("unevaluatedItems")

    def _flaw(self, keyword: str, why: str = "cannot be enforced") -> Flaw:
        return Flaw(keyword, self._term.place, why)

    def _get(self, keyword: str, kind: Any, default: Any = None) -> Any:
        """Return a keyword's value if it has the right type, or else the default."""
        value = self._schema.get(keyword, default)
        if value is default or (isinstance(value, kind) and (kind is bool or not isinstance(value, bool))):
            return value
        if kind not in (list, dict) or value not in ([], {}):
            self._flaws.append(self._flaw(keyword, "has a value of the wrong type"))
        return default

    def _number(self, keyword: str) -> Fraction | None:
        value = self._get(keyword, int | float)
        return None if value is None or (isinstance(value, float) and not math.isfinite(value)) else exact(value)

    def _counts(self, noun: str) -> tuple[int, int | None]:
        least = math.ceil(self._number(f"min{noun}") or 0)
        most = self._number(f"max{noun}")
        if least > _COUNT_MAX:
            self._flaws.append(self._flaw(f"min{noun}", "is too large"))
            least = 0
        return max(least, 0), None if most is None or most > _COUNT_MAX else math.floor(most)

    def _child(self, keyword: str) -> Terms:
        if keyword not in self._schema:
            return ()
        return (self._reader.term(self._schema[keyword], f"{self._term.place}/{keyword}"),)

    def _children(self, keyword: str) -> list[Term]:
        schemas = enumerate(self._get(keyword, list, ()))
        return [self._reader.term(each, f"{self._term.place}/{keyword}/{at}") for at, each in schemas]

    def _named_children(self, keyword: str) -> dict[str, Term]:
        place = f"{self._term.place}/{keyword}"
        schemas = self._get(keyword, dict, {}).items()
        return {name: self._reader.term(each, place + pointer_step(name)) for name, each in schemas}

    def _cases(self) -> list[Case]:
        declared = self._types()
        implied = {kind for keyword, kind in _IMPLIED_TYPES.items() if keyword in self._schema}
        readers: list[tuple[str, set[str], Callable[[], Form], Form]] = [
            ("number", _OF_NUMBERS, self._numbers, EVERY_NUMBER),
            ("string", _OF_STRINGS, self._strings, EVERY_TEXT),
            ("array", _OF_ARRAYS, self._arrays, EVERY_ARRAY),
            ("object", _OF_OBJECTS, self._objects, EVERY_OBJECT),
        ]
        cases = []
        for kind, keywords, read_form, every in readers:
            is_integer = kind == "number" and declared is not None and "number" not in declared
            if declared is not None and ("integer" if is_integer else kind) not in declared:
                continue
            self._flaws = []
            form = every if self._schema.keys().isdisjoint(keywords) else read_form()
            for each in algebra.both(form, Number(step=Fraction(1))) if is_integer else algebra.checked(form):
                is_unintended = bool(implied) and kind not in implied
                cases.append(Case(each, (), tuple(self._flaws), (), declared is not None, is_unintended))
        self._flaws = self._term.flaws
        if declared is None:
            return [*cases, Case(EVERY_CONSTANT, is_unintended=bool(implied))]
        values = [*([None] if "null" in declared else []), *([True, False] if "boolean" in declared else [])]
        return [*cases, Case(Constants(values), is_declared=True)] if values else cases

    def _types(self) -> set[str] | None:
        given = self._get("type", str | list)
        if given is None:
            return None
        names = [_TYPE_NAMES.get(str(name).lower()) for name in ([given] if isinstance(given, str) else given)]
        if None in names:
            self._flaws.append(self._flaw("type", "names no JSON type"))
            return None
        return set(filter(None, names))

    def _numbers(self) -> Number:
        step = self._number("multipleOf")
        if step is not None and step <= 0:
            self._flaws.append(self._flaw("multipleOf", "is not positive"))
            step = None
        low = algebra.higher(*self._bounds("minimum", "exclusiveMinimum"))
        high = algebra.lower(*self._bounds("maximum", "exclusiveMaximum"))
        return Number(low, high, step)

    def _bounds(self, inclusive: str, exclusive: str) -> tuple[Bound | None, Bound | None]:
        is_draft_4 = isinstance(self._schema.get(exclusive), bool)
        first = self._number(inclusive)
        second = None if is_draft_4 else self._number(exclusive)
        return (
            None if first is None else Bound(first, is_open=self._schema.get(exclusive) is True),
            None if second is None else Bound(second, is_open=True),
        )

    def _strings(self) -> Text:
        languages = []
        possible = []
        pattern = self._get("pattern", str)
        language = None if pattern is None else self._language("pattern", pattern)
        if language:
            languages.append(language)
            possible.append(language)
        if known := FORMATS.get(str(self._schema.get("format"))):
            known = known if language is None else known.beside(language)
            languages.append(language_of(known.generated))
            possible.append(language_of(known.possible))
        return Text(*self._counts("Length"), tuple(languages), tuple(possible))

    def _language(self, keyword: str, pattern: str) -> Language | None:
        try:
            language = language_of(pattern)
            is_empty(language)  # It raises unless llguidance can compile the language.
        except LanguageError as error:
            self._flaws.append(self._flaw(keyword, str(error)))
            return None
        return language

    def _arrays(self) -> Array[Terms]:
        is_old_tuple = isinstance(self._schema.get("items"), list)
        first = tuple((term,) for term in self._children("items" if is_old_tuple else "prefixItems"))
        rest = self._child("additionalItems" if is_old_tuple else "items")
        least, most = self._counts("Items")
        if "contains" in self._schema:
            if self._child("contains") == (TRUE,) and self._schema.keys().isdisjoint({"minContains", "maxContains"}):
                least = max(least, 1)
            elif self._schema.get("minContains") != 0 or "maxContains" in self._schema:
                self._flaws.append(self._flaw("contains"))
        return Array(rest, first, least, most, self._get("uniqueItems", bool, False))

    def _objects(self) -> Members:
        rules: list[tuple[Language, Terms]] = []
        patterns = self._named_children("patternProperties")
        for pattern, term in patterns.items():
            if language := self._language("patternProperties", pattern):
                rules.append((language, (term,)))
        listed = {
            name: (term, *(terms[0] for language, terms in rules if has_name(language, name)))
            for name, term in self._named_children("properties").items()
        }
        is_readable = len(rules) == len(patterns)
        further = self._child("additionalProperties") if is_readable else (TRUE,)
        if further:
            rules.append((complement(union(*(language for language, _ in rules))), further))
        required = self._names("required", self._get("required", list, []))
        names = self._child("propertyNames")
        is_closed = bool(listed or patterns)
        return Members(listed, required, tuple(rules), names, *self._counts("Properties"), is_closed)

    def _names(self, keyword: str, given: list[Any]) -> tuple[str, ...]:
        if not all(isinstance(name, str) for name in given):
            self._flaws.append(self._flaw(keyword, "has a value of the wrong type"))
        return tuple(dict.fromkeys(name for name in given if isinstance(name, str)))

    def _read_values(self) -> None:
        if (values := self._get("enum", list)) is not None:
            self._term.parts.append(_listing(values, self._term.place))
        if "const" in self._schema:
            self._term.parts.append(_listing([self._schema["const"]], self._term.place))

    def _read_references(self) -> None:
        if (reference := self._get("$ref", str)) is not None:
            if target := self._reader.references.target(reference, self._original):
                self._term.parts.append(self._reader.term(*target))
            else:
                self._flaws.append(self._flaw("$ref", "names nothing inside this schema"))
        self._flaws += [self._flaw(keyword) for keyword in ("$dynamicRef", "$recursiveRef") if keyword in self._schema]

    def _read_choices(self) -> None:
        self._term.parts += self._children("allOf")
        if choices := self._children("anyOf"):
            self._term.choices.append(("anyOf", choices))
        if choices := self._children("oneOf"):
            origin = self._flaw("oneOf", "has alternatives that cannot be told apart")
            rivals = [Exclusion(choice, origin) for choice in choices]
            only = [
                Term(choice.place, parts=[choice], excluded=rivals[:at] + rivals[at + 1 :])
                for at, choice in enumerate(choices)
            ]
            self._term.choices.append(("oneOf", only))
        for unwanted in self._child("not"):
            if unwanted is TRUE:
                self._term.cases = []
            else:
                self._term.excluded.append(Exclusion(unwanted, self._flaw("not")))

    def _read_conditions(self) -> None:
        place = self._term.place
        if "if" in self._schema and not self._schema.keys().isdisjoint({"then", "else"}):
            (condition,) = self._child("if")
            met = Term(place, parts=[condition, *self._child("then")])
            unmet = Term(place, parts=[*self._child("else")], excluded=[Exclusion(condition, self._flaw("if"))])
            self._term.choices.append(("if", [met, unmet]))
        for keyword in _DEPENDENCIES:
            for name, needed in self._get(keyword, dict, {}).items():
                names = self._names(keyword, needed) if isinstance(needed, list) else ()
                present = Term(place, [Case(Members(required=tuple(dict.fromkeys([name, *names]))))])
                if not isinstance(needed, list):
                    present.parts.append(self._reader.term(needed, f"{place}/{keyword}{pointer_step(name)}"))
                others = [case for case in EVERY_CASE if case.form is not EVERY_OBJECT]
                absent = Term(place, [*others, Case(Members({name: (FALSE,)}))])
                self._term.choices.append((keyword, [absent, present]))


def _listing(values: list[Any], place: str) -> Term:
    """Return the term that allows only some values."""
    forms: list[Form] = []
    if scalars := [value for value in values if not isinstance(value, list | dict)]:
        forms.append(Constants(scalars))
    for value in values:
        if isinstance(value, list):
            items = tuple((_listing([item], place),) for item in value)
            forms.append(Array((), items, least=len(items), most=len(items)))
        elif isinstance(value, dict):
            members: dict[str, Terms] = {name: (_listing([member], place),) for name, member in value.items()}
            forms.append(Members(members, tuple(value), ((ANYTHING, (FALSE,)),), is_closed=True))
    return Term(place, [Case(form, is_declared=True) for form in forms])
