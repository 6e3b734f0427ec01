"""Rewrites a JSON schema as a choice of plain schemas that together allow the same values.

`meshmoe.chat.tools.schemas.simple_schemas` does so for every schema, and guesses where its parts conflict. That
suffices to find an argument's type. A grammar must not allow a value that one of the parts forbids, so this module
never guesses.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from itertools import permutations, product
from typing import Annotated, Any

import msgspec

from meshmoe.chat.tools.schemas import json_type, possible_types, referenced, simple_schemas, values_of

COMBINING = {"$ref", "anyOf", "oneOf", "allOf"}

OF_SCALARS = {"minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf"}
OF_SCALARS |= {"minLength", "maxLength", "pattern", "format"}

UNENFORCEABLE = {"not", "if", "then", "else", "unevaluatedItems", "uniqueItems", "contains", "propertyNames"}
UNENFORCEABLE |= {"unevaluatedProperties", "dependencies", "dependentRequired", "dependentSchemas", "$dynamicRef"}

_OF_MEMBERS = {"properties", "patternProperties", "additionalProperties"}
_OF_ITEMS = {"items", "prefixItems", "additionalItems"}
_LOWER_BOUNDS = {"minimum", "exclusiveMinimum", "minLength", "minItems", "minProperties"}
_UPPER_BOUNDS = {"maximum", "exclusiveMaximum", "maxLength", "maxItems", "maxProperties"}

KEYWORDS = COMBINING | OF_SCALARS | UNENFORCEABLE | _OF_MEMBERS | _OF_ITEMS | _LOWER_BOUNDS | _UPPER_BOUNDS
KEYWORDS |= {"type", "enum", "const", "required", "nullable"}
"""The keywords that restrict a value. All others only describe it."""

_TYPES = ("object", "array", "string", "integer", "number", "boolean", "null")
_DEPTH_MAX = 16

_STEPS_MAX = 30_000
"""Limits the work for one tool, because combining a recursive schema with itself may never end."""

type _Count = Annotated[int, msgspec.Meta(ge=0, le=1 << 16)]
type _Schema = dict[str, Any]


class _Shape(msgspec.Struct, rename="camel"):
    """The keywords that meshmoe interprets. llguidance reports what is wrong with a schema that does not fit this."""

    type: str | list[str] | None = None
    enum: list[Any] | None = None
    properties: dict[str, Any] = {}
    pattern_properties: dict[str, Any] = {}
    required: list[str] = []
    min_properties: _Count = 0
    max_properties: _Count | None = None
    items: dict[str, Any] | list[Any] | bool = True
    prefix_items: list[Any] = []
    min_items: _Count = 0
    max_items: _Count | None = None
    any_of: list[Any] = []
    one_of: list[Any] = []
    all_of: list[Any] = []


def is_well_formed(schema: Any) -> bool:
    """Return whether a schema is an object whose own keywords have values of the right types."""
    try:
        msgspec.convert(schema, _Shape)
    except msgspec.ValidationError:
        return False
    return True


def unlisted_schema(simple: _Schema) -> Any:
    """Return the schema for generated members that an object's schema does not list, so that none are invented."""
    is_open = "if" in simple or not (simple.get("properties") or simple.get("patternProperties"))
    return simple.get("additionalProperties", simple.get("unevaluatedProperties", is_open))


class _InexactError(Exception):
    """A schema cannot be rewritten without changing what it allows, or not within the limits."""


class Rewriter:
    """Rewrites the parts of one root schema."""

    def __init__(self, whole: _Schema) -> None:
        self._whole = whole
        self._steps = 0

    def alternatives(self, schema: Any) -> list[_Schema] | None:
        """Return schemas that have no `COMBINING` keyword and at most one type, or None if they would not be exact."""
        try:
            return self._alternatives(schema, 0)
        except _InexactError:
            return None

    def _spend(self, steps: int) -> None:
        if self._steps + steps > _STEPS_MAX:
            raise _InexactError
        self._steps += steps

    def _alternatives(self, schema: Any, depth: int) -> list[_Schema]:
        if isinstance(schema, bool):
            return [{}] if schema else []
        if not is_well_formed(schema):
            raise _InexactError
        own = {name: value for name, value in schema.items() if name in KEYWORDS - COMBINING - {"nullable"}}
        found = simple_schemas(own, self._whole)
        for part in self._parts(schema):
            found = self._narrowed(found, [part], depth)
        if "anyOf" in schema:
            found = self._narrowed(found, schema["anyOf"], depth)
        if "oneOf" in schema:
            found = self._one_of(found, schema["oneOf"], depth)
        return [*found, {"type": "null"}] if schema.get("nullable") is True else found

    def _narrowed(self, found: Sequence[_Schema], choices: Sequence[Any], depth: int) -> list[_Schema]:
        """Return the alternatives for the values that fit one of ``found`` and one of the ``choices``."""
        self._spend(len(choices))
        if depth > _DEPTH_MAX:
            raise _InexactError
        others = [other for choice in choices for other in self._alternatives(choice, depth + 1)]
        self._spend(len(found) * len(others))
        merged = (_merged(first, second) for first, second in product(found, others))
        return [each for each in merged if each is not None]

    def _one_of(self, found: Sequence[_Schema], choices: Sequence[Any], depth: int) -> list[_Schema]:
        """Like `_narrowed`, but no value may fit two of the choices."""
        groups = [self._narrowed(found, [choice], depth) for choice in _without_each_other(choices)]
        self._spend(sum(map(len, groups)) ** 2)
        for group, others in permutations(filter(None, groups), 2):
            if not all(self._never_fits(simple, other) for simple, other in product(group, others)):
                raise _InexactError
        return [simple for group in groups for simple in group]

    def _never_fits(self, simple: _Schema, other: _Schema) -> bool:
        """Return whether it is evident that no value which is generated for one alternative fits another."""
        if self._have_no_value_in_common(simple, other):
            return True
        kinds = possible_types(simple, self._whole)
        allowed = _allowed_types(other)
        if kinds.isdisjoint(allowed) and not ("number" in kinds and "integer" in allowed):
            return True
        if kinds != {"object"}:
            return False
        required = simple.get("required", [])
        listed = simple.get("properties", {})
        if unlisted_schema(simple) is False and "patternProperties" not in simple:
            generated = {*required, *(name for name, member in listed.items() if member is not False)}
            if not generated.issuperset(other.get("required", ())):
                return True
        return any(self._have_no_value_in_common(listed.get(name, True), _member(other, name)) for name in required)

    def _have_no_value_in_common(self, schema: Any, other: Any) -> bool:
        """Return whether two schemas list different values, as the tags of a discriminated union do."""
        values = self._listed_values(schema, 0)
        others = self._listed_values(other, 0)
        return other is False or (values is not None and others is not None and values.isdisjoint(others))

    def _listed_values(self, schema: Any, depth: int) -> set[Any] | None:
        """Return scalars among which are all values that a schema allows, or None if it does not list any."""
        if depth > _DEPTH_MAX or not is_well_formed(schema) or schema.get("nullable"):
            return None
        values = [schema["const"]] if "const" in schema else schema.get("enum")
        if values is not None:
            return None if any(isinstance(value, list | dict) for value in values) else set(values)
        parts = self._parts(schema)
        self._spend(len(parts))
        listed = [found for part in parts if (found := self._listed_values(part, depth + 1)) is not None]
        return set.intersection(*listed) if listed else None

    def _parts(self, schema: _Schema) -> list[Any]:
        """Return the other schemas that a value must fit as well."""
        targets = [referenced(schema["$ref"], self._whole)] if "$ref" in schema else []
        return [*targets, *schema.get("allOf", ())]


def _allowed_types(simple: _Schema) -> set[str]:
    """Return the types of all values that fit. Unlike `possible_types`, it infers none from other keywords."""
    values = values_of(simple)
    kinds = set(_TYPES) if values is None else set(map(json_type, values))
    if simple.get("type") in _TYPES:
        kinds = {simple["type"]}
    return kinds | {"integer"} if "number" in kinds else kinds


def _without_each_other(choices: Sequence[Any]) -> Sequence[Any]:
    """If a ``oneOf`` only says that exactly one of some members is required, make each choice forbid the others."""
    names: list[str] = []
    for choice in choices:
        if not is_well_formed(choice) or choice.keys() & KEYWORDS != {"required"} or len(choice["required"]) != 1:
            return choices
        names += choice["required"]
    if len(names) ** 2 > _STEPS_MAX:
        raise _InexactError
    return [{"required": [name], "properties": {other: False for other in names if other != name}} for name in names]


def _merged(first: _Schema, second: _Schema) -> _Schema | None:
    """Return one plain schema for two that both apply, or None if no value fits both."""
    if not first or not second:
        return first or second
    both = first | second
    for name in first.keys() & second.keys() - _OF_MEMBERS - _OF_ITEMS - {"type", "enum", "const"}:
        both[name] = _stricter(name, first[name], second[name])
    if first.keys() & _OF_MEMBERS and second.keys() & _OF_MEMBERS:
        both |= _merged_members(first, second)
    if first.keys() & _OF_ITEMS and second.keys() & _OF_ITEMS:
        if both.keys() & _OF_ITEMS != {"items"} or list in (type(first["items"]), type(second["items"])):
            raise _InexactError
        both["items"] = _all_of(first["items"], second["items"])
    kinds = {each["type"] for each in (first, second) if each.get("type")}
    if kinds == {"integer", "number"}:
        both["type"] = "integer"
    elif len(kinds) > 1 and kinds.issubset(_TYPES):
        return None
    elif len(kinds) > 1:
        raise _InexactError
    values = values_of(first)
    others = values_of(second)
    if values is not None and others is not None:
        spelled = {json.dumps(other, sort_keys=True) for other in others}  # Python takes true for 1.
        both["enum"] = [value for value in values if json.dumps(value, sort_keys=True) in spelled]
        both.pop("const", None)
    if values_of(both) == []:
        return None
    if any(_member(both, name) is False for name in both.get("required", ())):
        return None
    return both


def _stricter(name: str, first: Any, second: Any) -> Any:
    """Return the value of a keyword that two schemas have."""
    if first == second:
        return first
    if name == "required":
        return list(dict.fromkeys([*first, *second]))
    if name in _LOWER_BOUNDS | _UPPER_BOUNDS and {type(first), type(second)} <= {int, float}:
        return max(first, second) if name in _LOWER_BOUNDS else min(first, second)
    raise _InexactError


def _merged_members(first: _Schema, second: _Schema) -> _Schema:
    """Return the keywords for the members of an object that fits two schemas."""
    names = first.get("properties", {}) | second.get("properties", {})
    further = [each["additionalProperties"] for each in (first, second) if "additionalProperties" in each]
    # Two closed objects forbid each other's members, which their author cannot have meant.
    is_mistake = further == [False, False] and first.get("properties", {}).keys() != second.get("properties", {}).keys()
    if is_mistake or "patternProperties" in first | second:
        raise _InexactError
    found: _Schema = {"properties": {name: _all_of(_member(first, name), _member(second, name)) for name in names}}
    if len(further) > 1:
        found["additionalProperties"] = _all_of(*further)
    return found


def _member(simple: _Schema, name: str) -> Any:
    """Return a schema that a member must fit. It is False if the member is forbidden."""
    further = True if "patternProperties" in simple else simple.get("additionalProperties", True)
    return simple.get("properties", {}).get(name, further)


def _all_of(first: Any, second: Any) -> Any:
    if first is False or second is True:
        return first
    if second is False or first is True:
        return second
    return {"allOf": [first, second]}
