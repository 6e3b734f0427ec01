"""Checks whether a value fits a JSON schema, in a limited number of steps."""

from __future__ import annotations

from typing import Any

import jsonschema_rs

from meshmoe.chat.tools.alternatives import KEYWORDS
from meshmoe.chat.tools.schemas import standalone

_CHECKED = KEYWORDS - {"nullable"} | {"$defs", "minContains", "maxContains"}
_MAPS = {"properties", "patternProperties", "dependentSchemas", "dependentRequired", "dependencies", "$defs"}
"""The keywords whose value has names of the user's choice."""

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
        return text if misfit(value, schema, whole) and not misfit(text, schema, whole) else value
    except ValueError:
        return value


def misfit(value: Any, part: dict[str, Any], whole: dict[str, Any], *, checks_formats: bool = False) -> str:
    """Return where and why a value does not fit a part of the root schema ``whole``, or an empty string.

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

    schema = _standard(standalone(part, whole))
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
    if isinstance(schema, list):
        return list(map(_standard, schema))
    if not isinstance(schema, dict):
        return schema
    found = {name: _standard_value(name, value) for name, value in schema.items() if name in _CHECKED}
    if isinstance(found.get("items"), list):
        found["prefixItems"] = found["items"]
        found["items"] = found.pop("additionalItems", True)
    for exclusive, inclusive in (("exclusiveMinimum", "minimum"), ("exclusiveMaximum", "maximum")):
        if isinstance(found.get(exclusive), bool) and found.pop(exclusive) and inclusive in found:
            found[exclusive] = found.pop(inclusive)
    if schema.get("nullable") is True:
        return {"$defs": found.pop("$defs", {}), "anyOf": [found, {"type": "null"}]}
    return found


def _standard_value(keyword: str, value: Any) -> Any:
    if keyword in _MAPS and isinstance(value, dict):
        return {name: _standard(each) for name, each in value.items()}
    return value if keyword in ("enum", "const") else _standard(value)


def error_line(error: Exception) -> str:
    """Shorten the validator's message to one line."""
    return str(error).partition("\n")[0][-REASON_CHARS_MAX:]
