"""Works out from a tool's JSON schema which types and values an argument may have.

Some models emit each argument separately, not as one JSON document, and leave strings unquoted. Only the schema then
decides whether ``12`` is a number or a string, and schemas can express the same thing in many ways. For example,
pydantic turns an ``Enum`` into a reference and an optional value into ``anyOf``.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Sequence
from functools import cache, lru_cache
from typing import Any
from urllib.parse import unquote

from llguidance import LLMatcher, LLTokenizer

from meshmoe.core.nesting import parse_lenient_json

_JSON_TYPES = {str: "string", bool: "boolean", int: "integer", float: "number", type(None): "null"}
_TYPE_NAMES = {name: name for name in (*_JSON_TYPES.values(), "array", "object")}
_TYPE_NAMES |= {"str": "string", "bool": "boolean", "int": "integer", "float": "number"}
_TYPE_NAMES |= {"list": "array", "dict": "object"}
"""JSON's types by their own names and by Python's, which handwritten schemas use."""
_CHOICES = ("anyOf", "oneOf")
_VALUES = ("enum", "const", "default", "examples")
_MAPS = {"properties", "patternProperties", "dependentSchemas", "dependentRequired", "dependencies"}
_MAPS |= {"$defs", "definitions"}
"""The keywords whose value has names of the user's choice."""

_DEPTH_MAX = 8
"""How many levels of references and alternatives are followed."""


def simple_schemas(schema: Any, whole: dict[str, Any], depth: int = 0) -> list[dict[str, Any]]:
    """Expand a schema into alternatives that have no references, no nested alternatives, and at most one type each.

    References are resolved against the root schema ``whole``.
    """
    if schema is False:
        return []
    if not isinstance(schema, dict) or depth > _DEPTH_MAX:
        return [{}]
    if isinstance(reference := schema.get("$ref"), str):
        found = referenced(reference, whole)
        rest = {key: value for key, value in schema.items() if key != "$ref"}
        return simple_schemas(_combined(found, rest), whole, depth + 1) if found is not False else []
    for name in _CHOICES:
        if choices := schema.get(name):
            rest = {key: value for key, value in schema.items() if key != name}
            both = [_combined(rest, each) if isinstance(each, dict) else each for each in choices]
            return [simple for each in both for simple in simple_schemas(each, whole, depth + 1)]
    if parts := [part for part in schema.get("allOf") or () if isinstance(part, dict)]:
        merged = {key: value for key, value in schema.items() if key != "allOf"}
        if len(parts) == 1:  # the usual way to annotate a reference
            return simple_schemas(_combined(merged, parts[0]), whole, depth + 1)
        for part in parts:
            (simple, *_) = simple_schemas(part, whole, depth + 1) or [{}]
            merged = _combined(merged, simple)
        return [merged]
    types = schema.get("type")
    if schema.get("nullable") is True and types and "null" not in types:
        types = [*([types] if isinstance(types, str) else types), "null"]
    if schema.get("nullable") is True and isinstance(schema.get("enum"), list):
        schema = {**schema, "enum": [*schema["enum"], None]}
    return [{**schema, "type": each} for each in types] if isinstance(types, list) else [schema]


def referenced(reference: Any, whole: dict[str, Any]) -> Any:
    """Return the part of a root schema that a JSON pointer in ``$ref`` names, or None if there is none."""
    if not isinstance(reference, str) or (reference != "#" and not reference.startswith("#/")):
        return None
    found: Any = whole
    for step in unquote(reference).split("/")[1:]:
        if isinstance(found, list):
            found = {str(index): item for index, item in enumerate(found)}
        found = found.get(step.replace("~1", "/").replace("~0", "~")) if isinstance(found, dict) else None
    return found


def with_subschemas(schema: dict[str, Any], convert: Callable[[Any], Any]) -> dict[str, Any]:
    """Convert what a schema's keywords contain, except for values such as a ``const``, and the names of members."""

    def converted(keyword: str, value: Any) -> Any:
        if keyword in _VALUES:
            return value
        if keyword in _MAPS and isinstance(value, dict):
            return {name: convert(each) for name, each in value.items()}
        return list(map(convert, value)) if isinstance(value, list) else convert(value)

    return {keyword: converted(keyword, value) for keyword, value in schema.items()}


class RootSchema:
    """A schema whose parts may refer to each other, by a JSON pointer, an ``$id`` or an ``$anchor``."""

    def __init__(self, whole: dict[str, Any]) -> None:
        self._whole = whole
        self._named = dict[str, dict[str, Any]]()
        self._note_names(whole)

    def standalone(self, part: dict[str, Any]) -> dict[str, Any]:
        """Return a part as a schema of its own, with definitions for all that it refers to."""
        targets = list[str]()

        def moved(schema: Any) -> Any:
            if not isinstance(schema, dict):
                return schema
            found = with_subschemas(schema, moved)
            found.pop("$id", None)  # The new pointers would be relative to it.
            if isinstance(reference := schema.get("$ref"), str) and self._target(reference) is not None:
                if reference not in targets:
                    targets.append(reference)
                found["$ref"] = f"#/$defs/{targets.index(reference)}"
            return found

        found = moved(part)
        definitions = {str(at): moved(self._target(target)) for at, target in enumerate(targets)}  # it grows meanwhile
        return {**found, "$defs": definitions} if definitions else dict(found)

    def with_pointers(self) -> dict[str, Any]:
        """Return the schema with only the references that `referenced` follows."""
        return self.standalone(self._whole) if self._named else self._whole

    def _note_names(self, schema: Any) -> None:
        if isinstance(schema, dict):
            for keyword, prefix in (("$id", ""), ("$anchor", "#")):
                if isinstance(name := schema.get(keyword), str):
                    self._named.setdefault(prefix + name.removesuffix("#"), schema)
            with_subschemas(schema, self._note_names)

    def _target(self, reference: str) -> Any:
        name, _, fragment = reference.partition("#")
        resource = self._named.get(name) if name else self._whole
        if resource is None:
            return None
        if fragment and not fragment.startswith("/"):
            return self._named.get(f"#{fragment}")
        return referenced(f"#{fragment}", resource)


def with_sorted_members(schema: Any) -> Any:
    """Return a schema in which the keys of every object are sorted."""
    return json.loads(json.dumps(schema, sort_keys=True))


def _combined(first: Any, second: Any) -> Any:
    """Return one schema for two that both apply. It has the members of both, and otherwise the second prevails."""
    if not isinstance(first, dict) or not isinstance(second, dict):
        return first if second is True else second
    both = first | second
    if isinstance(first.get("properties"), dict) and isinstance(second.get("properties"), dict):
        members = first["properties"]
        added = {name: _combined(members.get(name, True), one) for name, one in second["properties"].items()}
        both["properties"] = members | added
    if isinstance(first.get("required"), list) and isinstance(second.get("required"), list):
        both["required"] = first["required"] + [name for name in second["required"] if name not in first["required"]]
    return both


def values_of(simple: dict[str, Any]) -> list[Any] | None:
    """Return the values that a result of `simple_schemas` allows, or None if it does not list them."""
    values = [simple["const"]] if "const" in simple else simple.get("enum")
    if values is None:
        return None
    declared = simple.get("type")
    kinds = {declared, "integer"} if declared == "number" else {declared}
    return [value for value in values if declared is None or json_type(value) in kinds]


def json_type(value: Any) -> str:
    """Return the JSON Schema type name of a value."""
    return _JSON_TYPES.get(type(value), "array" if isinstance(value, list) else "object")


def types_of(schema: Any, whole: dict[str, Any]) -> set[str]:
    """Return the JSON types that a schema allows. The set is empty if the schema does not restrict the type."""
    types: set[str] = set()
    for simple in simple_schemas(schema, whole):
        declared = _TYPE_NAMES.get(str(simple.get("type")).lower()) or _implied_type(simple)
        types |= {declared} if declared else {json_type(value) for value in values_of(simple) or ()}
    return types


def possible_types(schema: Any, whole: dict[str, Any]) -> set[str]:
    """Like `types_of`, but returns all types if the schema or one of its alternatives does not restrict the type."""
    is_open = any(not types_of(simple, whole) for simple in simple_schemas(schema, whole))
    return {*_JSON_TYPES.values(), "array", "object"} if is_open else types_of(schema, whole)


def members_of(schema: Any, whole: dict[str, Any]) -> dict[str, Any]:
    """Return the schemas of the members that an object's schema names, in any of its alternatives."""
    found: dict[str, list[Any]] = {}
    for simple in simple_schemas(schema, whole):
        for name, member in simple.get("properties", {}).items():
            found.setdefault(name, []).append(member)
    return {name: members[0] if len(members) == 1 else {"anyOf": members} for name, members in found.items()}


def member_schema(schema: Any, whole: dict[str, Any], name: str) -> Any:
    """Return the schema of an object's member, whether or not the object's schema names it."""
    others = (simple.get("additionalProperties") for simple in simple_schemas(schema, whole))
    return members_of(schema, whole).get(name, next((other for other in others if isinstance(other, dict)), {}))


def item_schemas(simple: dict[str, Any]) -> tuple[list[Any], Any]:
    """Return the schemas of an array's first items, as in a tuple, and the schema of all later ones."""
    items = simple.get("items", True)
    if isinstance(items, list):  # the spelling before draft 2020-12
        return items, simple.get("additionalItems", True)
    return simple.get("prefixItems", []), items


def item_schema(simple: dict[str, Any], index: int) -> Any:
    """Return the schema of one item of an array."""
    first, rest = item_schemas(simple)
    return first[index] if index < len(first) else rest


def is_spelling_of(text: str, value: Any) -> bool:
    """Return whether a template may write exactly this text for a value. ``1.10`` and ``{a: 1}`` are only strings."""
    if text in (json.dumps(value), str(value)):
        return True
    try:
        return isinstance(value, list | dict) and text == text.strip() and parse_lenient_json(text) == value
    except ValueError:
        return False


def _implied_type(simple: dict[str, Any]) -> str | None:
    """Return the type of a schema that omits ``type``, but describes members, items or text."""
    if simple.keys() & {"pattern", "minLength", "maxLength"}:
        return "string"
    if "properties" in simple:
        return "object"
    return "array" if simple.keys() & {"items", "prefixItems"} else None


def parameters_of(function: dict[str, Any]) -> dict[str, Any]:
    """Return the root schema of a tool's arguments."""
    return RootSchema(function.get("parameters") or {}).with_pointers()


def typed(tools: Sequence[dict[str, Any]]) -> list[Any]:
    """Return the tools with each parameter reduced to an explicit list of JSON types."""
    return [_typed(tool["function"]) for tool in tools]


def _typed(function: dict[str, Any]) -> dict[str, Any]:
    schema = parameters_of(function)
    properties = {}
    for name, parameter in schema.get("properties", {}).items():
        types = types_of(parameter, schema)
        # transformers parses a number as a float, which rounds integers above 2**53, so try an integer first.
        properties[name] = {"type": sorted(types | {"integer"} if "number" in types else types)}
    return {"type": "function", "function": {"name": function["name"], "parameters": {"properties": properties}}}


def without_annotations(schema: Any) -> Any:
    """Remove what a grammar cannot enforce: unknown formats, and the assertions in patterns; see `_relaxed`.

    pydantic emits the formats ``path`` and ``password``, OpenAPI has ``binary``, and zod adds a lookahead pattern to
    ``email``. OpenAPI's ``nullable`` is converted to its JSON Schema equivalent.
    """
    if not isinstance(schema, dict):
        return schema
    if isinstance(schema.get("pattern"), str):
        schema = {**schema, "pattern": _relaxed(schema["pattern"])}
    found = {
        name: value
        for name, value in with_subschemas(schema, without_annotations).items()
        if name not in ("format", "pattern") or not isinstance(value, str) or _is_known(name, value)
    }
    if found.get("nullable") is True and not found.keys() & {"$defs", "definitions"}:
        return {"anyOf": [{**found, "nullable": False}, {"type": "null"}]}
    return found


_PATTERN_PARTS = re.compile(r"\\.|\[(?:\\.|[^\]\\])*\]|\(\?<?[=!]|.", re.DOTALL)
"""An escape, a character class, the start of a lookahead or lookbehind, or any other character."""


def _relaxed(pattern: str) -> str:
    """Remove lookaheads, lookbehinds and word boundaries, so that a grammar can enforce the rest of a pattern.

    The result matches all that the pattern does, and more. `meshmoe.chat.tools.output_check` refuses the latter.
    """
    kept = list[str]()
    depth = 0
    for part in _PATTERN_PARTS.findall(pattern):
        if depth:
            depth += part.startswith("(") - (part == ")")
        elif part.startswith("(?") or part in (r"\b", r"\B"):
            kept.append("(?:)")
            depth = int(part.startswith("("))
        else:
            kept.append(part)
    return pattern if depth else "".join(kept)


@lru_cache(maxsize=256)
def _is_known(keyword: str, value: str) -> bool:
    """Return whether a grammar can enforce a format or pattern. An invalid pattern is reported when it is compiled."""
    try:
        wrong = LLMatcher.validate_grammar(LLMatcher.grammar_from_json_schema({"type": "string", keyword: value}))
    except ValueError as error:
        wrong = str(error)
    return "Unknown format" not in wrong and "not supported" not in wrong


def text_patterns(simple: dict[str, Any]) -> list[str]:
    """Return the regular expressions, without anchors, that a string value must match in full.

    ``simple`` is a result of `simple_schemas`. A pattern is `_relaxed`, or omitted if that does not suffice.
    """
    found = []
    if "minLength" in simple or "maxLength" in simple:
        found.append(f"(?s:.{{{simple.get('minLength', 0)},{simple.get('maxLength', '')}}})")
    if isinstance(pattern := simple.get("pattern"), str):
        pattern = _relaxed(pattern)
        begin = pattern.startswith("^")
        end = pattern.endswith("$") and not pattern.endswith("\\$")
        inner = re.sub(r"(?<!\\)((?:\\\\)*)/", r"\1\/", pattern[begin : len(pattern) - end])
        found.append(f"{'' if begin else '(?s:.*)'}(?:{inner}){'' if end else '(?s:.*)'}")
    return [each for each in found if _is_regex(each)]


@lru_cache(maxsize=256)
def _is_regex(pattern: str) -> bool:
    return not LLMatcher.validate_grammar(LLMatcher.grammar_from_lark(f"start: /{pattern}/"))


def matches(pattern: str, text: str) -> bool:
    """Return whether a text matches one of `text_patterns`. Unlike with `re`, no pattern takes exponential time."""
    matcher = LLMatcher(_byte_tokenizer(), LLMatcher.grammar_from_lark(f"start: /{pattern}/"), log_level=0)
    encoded = list(text.encode(errors="replace"))
    return matcher.try_consume_tokens(encoded) == len(encoded) and matcher.is_accepting()


@cache
def _byte_tokenizer() -> LLTokenizer:
    return LLTokenizer("byte")


def pattern_schemas(simple: dict[str, Any], name: str) -> list[Any]:
    """Return the schemas in an object's ``patternProperties`` that apply to a member."""
    return [
        schema
        for pattern, schema in simple.get("patternProperties", {}).items()
        if any(matches(each, name) for each in text_patterns({"pattern": pattern}))
    ]


_OPEN = {"additionalProperties", "unevaluatedProperties", "patternProperties", "anyOf", "oneOf", "if", "$ref"}
"""Keywords that may allow an object more properties than it lists."""


def closed(schema: dict[str, Any]) -> dict[str, Any]:
    """Forbid additional properties in objects that list their properties and do not mention others.

    This keeps the model from inventing properties. A schema that combines objects with ``allOf`` is left unchanged,
    because each of those objects lists only some of the properties.
    """
    return schema if _joins_objects(schema) else dict(_closed(schema))


def _joins_objects(schema: Any) -> bool:
    """Return whether a schema has an ``allOf`` that combines objects, as opposed to one that annotates a reference."""
    if isinstance(schema, list):
        return any(map(_joins_objects, schema))
    if not isinstance(schema, dict):
        return False
    if isinstance(parts := schema.get("allOf"), list):
        beside = {name: value for name, value in schema.items() if name != "allOf"}
        if sum('"properties"' in part or '"$ref"' in part for part in map(json.dumps, [beside, *parts])) > 1:
            return True
    return any(map(_joins_objects, schema.values()))


def _closed(schema: Any) -> Any:
    if not isinstance(schema, dict):
        return schema
    found = dict(schema)
    for name in ("properties", "$defs", "definitions"):
        if isinstance(found.get(name), dict):
            found[name] = {key: _closed(value) for key, value in found[name].items()}
    for name in ("prefixItems",) if "properties" in found else ("prefixItems", "anyOf", "oneOf"):
        if isinstance(found.get(name), list):
            found[name] = [_closed(each) for each in found[name]]
    if "items" in found:
        found["items"] = _closed(found["items"])
    if found.get("properties") and not found.keys() & _OPEN:
        found["additionalProperties"] = False
    return found
