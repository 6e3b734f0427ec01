"""Finds the part of a schema that a ``$ref`` names, by a JSON pointer, an ``$id`` or an ``$anchor``."""

from __future__ import annotations

from contextlib import suppress
from functools import cached_property
from typing import Any, NamedTuple
from urllib.parse import unquote, urljoin

_VALUES = {"enum", "const", "default", "examples"}
_MAPS = {"properties", "patternProperties", "dependentSchemas", "dependencies", "$defs", "definitions"}
"""The keywords whose value has names of the user's choice."""


class Located(NamedTuple):
    """A subschema, and the JSON pointer to it."""

    schema: Any
    place: str


def pointer_step(name: str) -> str:
    """Return the part of a JSON pointer that leads to one member or item."""
    return "/" + name.replace("~", "~0").replace("/", "~1")


class References:
    """The references inside one schema. Nothing outside it is ever fetched."""

    def __init__(self, root: Any) -> None:
        self._root = Located(root, "#")
        is_old = isinstance(root, dict) and any(f"draft-0{n}" in str(root.get("$schema")) for n in (3, 4))
        self._id_keyword = "id" if is_old else "$id"

    def target(self, reference: str, holder: dict[str, Any]) -> Located | None:
        """Return what the reference in the subschema ``holder`` names, or None if the schema has no such part."""
        named, bases = self._index
        address, _, fragment = reference.partition("#")
        address = _joined(bases.get(id(holder), ""), address)
        fragment = unquote(fragment)
        if fragment and not fragment.startswith("/"):
            return named.get(f"{address}#{fragment}")
        found = _followed(named.get(address), fragment)
        if found is None and reference.startswith("#"):  # Generators give a part an $id, and still point from the root.
            return _followed(self._root, fragment)
        return found

    @cached_property
    def _index(self) -> tuple[dict[str, Located], dict[int, str]]:
        """The subschemas by their addresses, and the base address of each subschema by its `id`."""
        named = {"": self._root}
        bases = {}
        waiting = [(*self._root, "")]
        while waiting:
            schema, place, base = waiting.pop()
            if isinstance(schema, list):
                waiting += [(item, f"{place}/{at}", base) for at, item in enumerate(schema)]
            if not isinstance(schema, dict):
                continue
            anchors = [schema.get("$anchor"), schema.get("$dynamicAnchor")]
            if isinstance(identifier := schema.get(self._id_keyword, schema.get("$id")), str):
                address, _, anchor = identifier.partition("#")
                anchors.append(anchor)
                base = _joined(base, address)
                named.setdefault(base, Located(schema, place))
            for name in filter(None, anchors):
                named.setdefault(f"{base}#{name}", Located(schema, place))
            bases[id(schema)] = base
            for keyword, value in schema.items():
                if keyword in _MAPS and isinstance(value, dict):
                    waiting += [(each, f"{place}/{keyword}{pointer_step(name)}", base) for name, each in value.items()]
                elif keyword not in _VALUES and isinstance(value, dict | list):
                    waiting.append((value, place + pointer_step(keyword), base))
        return named, bases


def _joined(base: str, address: str) -> str:
    with suppress(ValueError):
        return urljoin(base, address) if address else base
    return address


def _followed(start: Located | None, pointer: str) -> Located | None:
    if start is None:
        return None
    found = start.schema
    for step in pointer.split("/")[1:]:
        if isinstance(found, list):
            found = {str(index): item for index, item in enumerate(found)}
        found = found.get(step.replace("~1", "/").replace("~0", "~")) if isinstance(found, dict) else None
    return None if found is None else Located(found, start.place + pointer)
