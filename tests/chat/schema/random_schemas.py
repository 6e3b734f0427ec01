"""Seeded random schemas that combine all keywords that a grammar can enforce."""

from meshmoe.chat.schema.formats import FORMATS

_NAMES = ["a", "b", "c", "item", "größe", "x-1"]
_SCALARS = [None, True, False, 0, 1, -3, 2.5, 12, 2**63, "", "a", "ab", "12", "true", "null", "é", "a b", 'it\'s "x"']
_BOUNDS = [0, 1, -1, 0.1, 0.25, -2.5, 10, 99.99, 1000, 2**63 - 1, -(2**63), 2**64, 1e-7, 1.7976931348623157e308]
_PATTERNS = [
    r"^\w{2,4}$",
    r"^\d+$",
    "b",
    "^a|c$",
    r"^[^\d]\W?$",
    r"^(?!a)[a-c]+$",
    r"^(?=.*\d)[a-z0-9]{2,5}$",
    r"^[\t -/]+$",
]
_PATTERNS += [r'^["\\\n\']{1,3}$', r"^\p{Lu}\p{Ll}*$", r"^[a-c-]+(?<!-)$", r"^((?!ab)[abc])*$", r"^(a|b\b) ?c?$", "^$"]
_TYPES = ["null", "boolean", "integer", "number", "string", "array", "object"]


def random_arguments(rng):
    """Return the schema of an object, with definitions that its parts may refer to."""
    schema = _object(rng, 0)
    if rng.random() < 0.3:
        schema = {"type": "object", rng.choice(["anyOf", "oneOf", "allOf"]): [schema, _object(rng, 1)]}
    tree = {"type": "object", "properties": {"a": {"$ref": "#/$defs/tree"}, "b": _schema(rng, 3)}}
    return schema | {"$defs": {"tree": tree, "leaf": _schema(rng, 3)}}


def _some(rng, share, **keywords):
    return {keyword: draw() for keyword, draw in keywords.items() if rng.random() < share}


def _schema(rng, depth):
    makers = [_number, _string, _string, _constants]
    if depth < 3:
        makers += [_array, _object, _combination, _combination, _reference]
    schema = rng.choice(makers)(rng, depth)
    if "type" in schema and rng.random() < 0.15:
        schema["type"] = list(dict.fromkeys([schema["type"], rng.choice(_TYPES)]))
    elif rng.random() < 0.1:
        schema.pop("type", None)
    return schema


def _number(rng, _):
    bounds = dict.fromkeys(["minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum"], lambda: rng.choice(_BOUNDS))
    steps = _some(rng, 0.2, multipleOf=lambda: rng.choice([2, 5, 0.5, 0.01, 1.5]))
    return {"type": rng.choice(["integer", "number"]), **_some(rng, 0.25, **bounds), **steps}


def _string(rng, _):
    lengths = _some(rng, 0.3, minLength=lambda: rng.randrange(4), maxLength=lambda: rng.choice([1, 3, 40, 128]))
    content = rng.choice([{}, {"pattern": rng.choice(_PATTERNS)}, {"format": rng.choice(list(FORMATS))}])
    return {"type": "string", **lengths, **content}


def _constants(rng, _):
    values = rng.sample([*_SCALARS, [1, "a"], [], {"a": None}], rng.randint(1, 4))
    return rng.choice([{"enum": values}, {"enum": values}, {"const": values[0]}, {"type": "boolean"}, {"not": {}}])


def _array(rng, depth):
    schema = {"type": "array", "items": _schema(rng, depth + 1)}
    if "enum" in schema["items"]:
        schema["uniqueItems"] = rng.random() < 0.5
    elif rng.random() < 0.3:
        schema["prefixItems"] = [_schema(rng, depth + 1) for _ in range(rng.randint(1, 2))]
    return schema | _some(rng, 0.4, minItems=lambda: rng.randrange(3), maxItems=lambda: rng.randrange(4))


def _object(rng, depth):
    def inner():
        return _schema(rng, depth + 1)

    names = rng.sample(_NAMES, rng.randint(0 if depth else 1, 3))
    schema = {"type": "object", "properties": {name: inner() for name in names}}
    schema["required"] = [name for name in names if rng.random() < 0.5]
    return schema | _some(
        rng,
        0.12,
        additionalProperties=lambda: rng.choice([False, False, inner()]),
        unevaluatedProperties=lambda: False,
        patternProperties=lambda: {pattern: inner() for pattern in rng.sample(["^x", "b$", r"^[0-9a-f]{9}$"], 2)},
        propertyNames=lambda: rng.choice([{"type": "string"}, {"enum": _NAMES[:4]}, {"maxLength": 4}]),
        minProperties=lambda: rng.randrange(3),
        maxProperties=lambda: rng.randint(1, 3),
        dependentRequired=lambda: {rng.choice(_NAMES): rng.sample(_NAMES, 1)},
        dependentSchemas=lambda: {rng.choice(_NAMES): {"properties": {rng.choice(_NAMES): inner()}}},
    )


def _combination(rng, depth):
    make = rng.choice([_number, _string, _array, _object, _schema, _schema])
    first, second, third = (make(rng, depth + 1) for _ in range(3))
    return rng.choice(
        [
            {"anyOf": [first, second]},
            {"oneOf": [first, second, third]},
            {"allOf": [first, second]},
            {"allOf": [first], "not": second},
            {"if": first, "then": second, "else": third},
        ]
    )


def _reference(rng, _):
    return {"$ref": rng.choice(["#/$defs/tree", "#/$defs/leaf"])}
