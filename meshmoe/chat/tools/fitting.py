"""Decides by its schema whether an unquoted argument is a string, if it may also be another value.

``12`` is a number if that fits. It is a string if the number is above its maximum, and so is ``[1]`` if only a list of
strings is allowed. Keywords that a grammar cannot enforce are ignored.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from fractions import Fraction
from typing import Any

from meshmoe.chat.tools.schemas import (
    item_schema,
    json_type,
    matches,
    pattern_schemas,
    possible_types,
    simple_schemas,
    text_patterns,
    values_of,
)

_OF_NUMBERS: dict[str, Callable[[Any, Any], bool]] = {
    "minimum": operator.ge,
    "maximum": operator.le,
    "exclusiveMinimum": operator.gt,
    "exclusiveMaximum": operator.lt,
    "multipleOf": lambda value, step: Fraction(str(value)) % Fraction(str(step)) == 0,
}


def value_or_text(value: Any, text: str, schema: Any, whole: dict[str, Any]) -> Any:
    """Return the ``value`` that has been parsed from a ``text``, unless only the text fits the schema."""
    if isinstance(value, str):
        return value
    try:
        return text if _fits(text, schema, whole) and not _fits(value, schema, whole) else value
    except (TypeError, AttributeError, ValueError, ArithmeticError):  # the schema is malformed
        return value


def _fits(value: Any, schema: Any, whole: dict[str, Any]) -> bool:
    return any(_fits_simple(value, simple, whole) for simple in simple_schemas(schema, whole))


def _fits_simple(value: Any, simple: dict[str, Any], whole: dict[str, Any]) -> bool:
    kind = json_type(value)
    kinds = possible_types(simple, whole)
    if kind not in kinds and not (kind == "integer" and "number" in kinds):
        return False
    values = values_of(simple)
    if values is not None and value not in values:
        return False
    match kind:
        case "string":
            return all(matches(pattern, value) for pattern in text_patterns(simple))
        case "integer" | "number":
            return all(holds(value, simple[name]) for name, holds in _OF_NUMBERS.items() if name in simple)
        case "array":
            items = ((item, item_schema(simple, index)) for index, item in enumerate(value))
            return _has_size(value, simple, "Items") and all(_fits(item, schema, whole) for item, schema in items)
        case "object":
            members = ((member, schema) for name, member in value.items() for schema in _member_schemas(simple, name))
            is_whole = _has_size(value, simple, "Properties") and value.keys() >= set(simple.get("required", ()))
            return is_whole and all(_fits(member, schema, whole) for member, schema in members)
    return True


def _has_size(value: Any, simple: dict[str, Any], counted: str) -> bool:
    return bool(simple.get(f"min{counted}", 0) <= len(value) <= simple.get(f"max{counted}", len(value)))


def _member_schemas(simple: dict[str, Any], name: str) -> list[Any]:
    found = pattern_schemas(simple, name)
    if name in simple.get("properties", {}):
        found.append(simple["properties"][name])
    return found or [simple.get("additionalProperties", True)]
