"""Checks whether a value fits a normalized schema."""

from __future__ import annotations

import math
from typing import Any

from meshmoe.chat.schema.languages import LanguageError
from meshmoe.chat.schema.references import pointer_step
from meshmoe.chat.schema.shapes import ANY_VALUE, Array, Constants, Number, Object, Schema, Shape, Text, exact


def misfit(value: Any, schema: Schema) -> str | None:
    """Return the JSON pointer to a part of a value that does not fit its schema, or None if all of it fits."""
    return _Check().misfit(value, schema)


class _Check:
    """Remembers its results, so that nested alternatives cannot take exponential time."""

    def __init__(self) -> None:
        self._results: dict[tuple[int, Schema], str | None] = {}

    def misfit(self, value: Any, schema: Schema) -> str | None:
        if schema is ANY_VALUE:
            return None
        key = id(value), schema
        if key not in self._results:
            deepest: str | None = ""
            for shape in schema.shapes:
                place = self._misfit_of_shape(value, shape)
                if place is None:
                    deepest = None
                    break
                deepest = max(deepest or "", place, key=len)
            self._results[key] = deepest
        return self._results[key]

    def _misfit_of_shape(self, value: Any, shape: Shape) -> str | None:
        try:
            if not _fits_outwardly(value, shape):
                return ""
            parts = []
            if isinstance(shape, Array):
                parts = [(str(index), item, shape.item(index)) for index, item in enumerate(value)]
            elif isinstance(shape, Object):
                parts = [(name, member, shape.member(name)) for name, member in value.items()]
        except LanguageError:  # The lexer's limits say nothing against the value.
            return None
        for step, part, schema in parts:
            if (place := self.misfit(part, schema)) is not None:
                return pointer_step(step) + place
        return None


def _fits_outwardly(value: Any, shape: Shape) -> bool:
    """Return whether a value fits, apart from its items and members."""
    match shape:
        case Constants():
            return not isinstance(value, list | dict) and value in shape
        case Number():
            is_number = type(value) is int or (type(value) is float and math.isfinite(value))
            return is_number and exact(value) in shape
        case Text():
            return isinstance(value, str) and bool(shape.among([value]))
        case Array():
            if not isinstance(value, list):
                return False
            scalars = [item for item in value if not isinstance(item, list | dict)]
            if shape.is_unique and len(Constants(scalars).values) < len(scalars):
                return False
        case Object():
            if not isinstance(value, dict) or not shape.required <= value.keys():
                return False
    return shape.least <= len(value) and (shape.most is None or len(value) <= shape.most)
