"""Checks whether a value fits a JSON schema, in a limited number of steps."""

from __future__ import annotations

from typing import Any

import jsonschema_rs

from meshmoe.chat.tools.alternatives import KEYWORDS
from meshmoe.chat.tools.schemas import RootSchema, text_patterns, with_subschemas

_CHECKED = KEYWORDS - {"nullable"} | {"$defs", "minContains", "maxContains"}

_STEPS_MAX = 100_000
_EXPLAINING_STEPS_MAX = 1000
"""How many references are followed to check a value, and to find the reason. Either takes under 0.1 s."""

REASON_CHARS_MAX = 300


def value_or_text(value: Any, text: str, schema: Any, whole: dict[str, Any]) -> Any:
    """Return the ``value`` that has been parsed from an unquoted ``text``, unless only the text fits the schema.

    So ``12`` is a string if the number is above its maximum, and so is ``[1]`` if only a list of strings is allowed.
    """
    if isinstance(value, str) or not isinstance(schema, dict):
        return value
    try:
        typed = _for_types(RootSchema(whole).standalone(schema))
        return text if misfit(value, typed) and not misfit(text, typed) else value
    except ValueError:
        return value


def _for_types(schema: Any) -> Any:
    """Loosen a schema as its author has probably meant it, so that a slip in it turns no value into text.

    The alternatives of a ``oneOf`` may overlap, and a pattern that cannot be compiled is ignored.
    """
    if not isinstance(schema, dict):
        return schema
    found = with_subschemas(schema, _for_types)
    if "oneOf" in found and "anyOf" not in found:
        found["anyOf"] = found.pop("oneOf")
    if "pattern" in found and not text_patterns({"pattern": found["pattern"]}):
        del found["pattern"]
    return found


def misfit(value: Any, schema: dict[str, Any], *, checks_formats: bool = False) -> str:
    """Return where and why a value does not fit a schema, or an empty string.

    Raises:
        ValueError: The schema is invalid, or takes too many steps.
    """
    steps_left = _STEPS_MAX

    class Step:
        """A keyword that fails once the steps are used up. Alternatives of references can take exponential time."""

        def __init__(self, *_: object) -> None:
            pass

        def validate(self, _: object) -> None:
            nonlocal steps_left
            steps_left -= 1
            if steps_left < 0:
                raise ValueError

    schema = _standard(RootSchema(schema).standalone(schema))
    definitions = schema.get("$defs", {})
    if not isinstance(definitions, dict):
        raise ValueError("its $defs is not an object")
    counted = {name: {"if": {"step": True}, "then": one, "else": False} for name, one in definitions.items()}
    validator = jsonschema_rs.Draft202012Validator(
        {**schema, "$defs": counted}, validate_formats=checks_formats, keywords={"step": Step}, offline=True
    )
    is_fitting = validator.is_valid(value)
    if steps_left < 0:
        raise ValueError("it is too complex, so use fewer alternatives")
    if is_fitting:
        return ""
    steps_left = _EXPLAINING_STEPS_MAX
    error = next(validator.iter_errors(value))
    where = "/".join(map(str, error.instance_path))
    return "somewhere" if steps_left < 0 else f"at /{where}: {error_line(error)}"


def _standard(schema: Any) -> Any:
    """Keep only the keywords that restrict a value, and convert those of OpenAPI and of older drafts."""
    if not isinstance(schema, dict):
        return schema
    found = with_subschemas({name: value for name, value in schema.items() if name in _CHECKED}, _standard)
    if isinstance(found.get("items"), list):
        found["prefixItems"] = found["items"]
        found["items"] = found.pop("additionalItems", True)
    for exclusive, inclusive in (("exclusiveMinimum", "minimum"), ("exclusiveMaximum", "maximum")):
        if isinstance(found.get(exclusive), bool) and found.pop(exclusive) and inclusive in found:
            found[exclusive] = found.pop(inclusive)
    if schema.get("nullable") is True:
        return {"$defs": found.pop("$defs", {}), "anyOf": [found, {"type": "null"}]}
    return found


def error_line(error: Exception) -> str:
    """Shorten the validator's message to one line."""
    return str(error).partition("\n")[0][-REASON_CHARS_MAX:]
