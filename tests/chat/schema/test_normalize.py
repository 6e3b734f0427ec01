"""A normalized schema allows what the original does, or it is refused by keyword and place."""

import re
from fractions import Fraction

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshmoe.chat.schema.fitting import misfit
from meshmoe.chat.schema.languages import LanguageError, matching
from meshmoe.chat.schema.normalize import SchemaError, normalize
from meshmoe.chat.schema.patterns import language_of
from tests.chat.schema.speakers import ANSWER, Speaker

INTEGER = {"type": "integer"}
TEXT = {"type": "string"}
CHAIN = {"type": "object", "properties": {"next": {"$ref": "#/$defs/link"}}, "required": ["next"]}


@pytest.mark.parametrize(
    ("schema", "valid", "invalid"),
    [
        ({"type": "object", "propertyNames": TEXT, "additionalProperties": INTEGER}, [{"ann": 3}], [{"ann": "3"}]),
        ({**INTEGER, "minimum": -(2**63), "maximum": 2**63 - 1}, [42, 2**63 - 1, -(2**63)], [2**63, -(2**63) - 1]),
        ({**INTEGER, "minimum": 0, "maximum": 2**64 - 1}, [2**64 - 1], [-1, 2**64]),
        ({"anyOf": [{"not": {}}, INTEGER]}, [5], ["many"]),
        ({**TEXT, "pattern": r"^\w{6}$"}, ["benoit"], ["benoît"]),
        ({**TEXT, "pattern": r"^\d$"}, ["7"], ["٧"]),
        ({**TEXT, "pattern": r"^[\w-\.]+@([\w-]+\.)+[\w-]{2,4}$"}, ["ann-lee@example.org"], ["ann lee@example.org"]),
        ({**TEXT, "pattern": r"^[^]\u{1F600}\uD83D\uDE00\/\cJ{]$"}, ["\n😀😀/\n{]"], ["😀😀/\n{]"]),
        ({**TEXT, "pattern": r"(?i)\A[a-c]x\z"}, ["BX"], ["dx"]),
        ({**TEXT, "pattern": r"^a.b$"}, ['a"b', "a\\b", "a\tb"], ["a\nb", "a\rb"]),
        ({**TEXT, "format": "date"}, ["2028-02-29", "2000-02-29"], ["2027-02-29", "1900-02-29", "2027-04-31"]),
        ({**TEXT, "format": "path", "uniqueItems": True}, ["a b"], [1]),
        ({**TEXT, "not": {"enum": ["root"]}}, ["roots"], ["root"]),
        ({"oneOf": [{**TEXT, "format": "ipv4"}, {**TEXT, "format": "ipv6"}]}, ["10.0.0.1", "::1"], ["host"]),
        ({"type": "array", "items": {"enum": [1, 2, 3]}, "uniqueItems": True}, [[], [3, 1]], [[1, 2, 1]]),
        ({"properties": {"a": INTEGER, "b": TEXT}, "dependentRequired": {"a": ["b"]}}, [{"a": 1, "b": ""}], [{"a": 1}]),
        (
            {"properties": {"a": INTEGER, "b": TEXT}, "if": {"required": ["a"]}, "else": {"required": ["b"]}},
            [{"a": 1}, {"b": ""}],
            [{}],
        ),
        ({"properties": {"a": INTEGER, "loop": {"$ref": "#/$defs/link"}}, "$defs": {"link": CHAIN}}, [{"a": 1}], []),
        ({"$ref": "#/$defs/a", "$defs": {"a": INTEGER, "unused": {"contains": TEXT}}}, [1], ["a"]),
        ({"type": "object", "properties": [], "required": {}, "additionalProperties": []}, [{}, {"a": 1}], [[]]),
        ({"properties": {"a": None, "b": []}}, [{"a": 1, "b": "x"}], []),
        ({**TEXT, "format": "time", "pattern": r"^\d\d:\d\d(:\d\d)?$"}, ["10:00", "23:59:59"], ["24:00"]),
        ({**TEXT, "format": "time", "pattern": "^10"}, ["10:00:00Z"], ["10:00:00"]),
        (
            {**TEXT, "format": "date-time", "pattern": r"^[\d-]+T[\d:]+$"},
            ["2028-02-29T10:00:00"],
            ["2027-02-29T10:00:00"],
        ),
        ({**TEXT, "format": "uri"}, ["http://a:65535/"], ["http://a:65536/"]),
        ({"const": {"a": None}}, [{"a": None}], [{}]),
    ],
)
def test_the_grammar_and_the_check_agree(schema, valid, invalid):
    speaker = Speaker(ANSWER, schema)
    normal = normalize(schema, is_strict=True)
    assert [value for value in valid + invalid if speaker.admits(value)] == valid
    assert [value for value in valid + invalid if misfit(value, normal) is None] == valid


@pytest.mark.parametrize(
    ("schema", "message"),
    [
        ({"contains": TEXT}, "contains at #/properties/a~1b cannot be enforced"),
        ({"$dynamicRef": "#a"}, "$dynamicRef at #/properties/a~1b cannot"),
        ({"items": TEXT, "uniqueItems": True}, "uniqueItems at #/properties/a~1b can be enforced only"),
        ({"items": {"pattern": r"(a)\1"}}, "pattern at #/properties/a~1b/items has a backreference"),
        ({"pattern": "^(a(?!b)|c)+d"}, "pattern at #/properties/a~1b has an assertion inside a repetition"),
        ({"patternProperties": {"[": {}}}, "patternProperties at #/properties/a~1b is not a regular expression"),
        ({"$ref": "#/properties/a~1b"}, "$ref at #/properties/a~1b refers to itself"),
        ({"$ref": "other.json"}, "$ref at #/properties/a~1b names nothing"),
        ({"type": "object", "minProperties": 2}, "minProperties at #/properties/a~1b needs more members"),
        ({**INTEGER, "multipleOf": 0.123456789}, "multipleOf at #/properties/a~1b has too many digits"),
        ({"oneOf": [TEXT, {**TEXT, "title": "again"}]}, "oneOf at #/properties/a~1b has alternatives that cannot"),
        ({"dependentRequired": {f"k{at}": [f"n{at}"] for at in range(10)}}, "dependentRequired at #/properties/a~1b"),
        ({"type": "number", "minimum": 1e308}, "the schema at #/properties/a~1b allows no value"),
        ({"maxLength": "5"}, "maxLength at #/properties/a~1b has a value of the wrong type"),
        ({**INTEGER, "minimum": 2, "maximum": 1}, "the schema at #/properties/a~1b allows no value"),
    ],
)
def test_only_a_strict_schema_is_refused(schema, message):
    whole = {"type": "object", "properties": {"a/b": schema, "n": INTEGER}, "required": ["a/b"]}
    with pytest.raises(SchemaError, match=re.escape(message)):
        normalize(whole, is_strict=True)
    assert normalize(whole, is_strict=False).member("n").types == {"integer"}, "the rest still counts"


PARTS = [
    "a",
    "b+",
    "[(a]",
    r"\(",
    "(a|b)*",
    "(?!a)",
    "(?=.*(b))",
    "(?<!b)",
    "(?<=a)",
    r"\b",
    "(?![)b](?=a))",
    "(?:ab)?",
]
PARTS += ["^", "$", "|", "(a$|b)", "((?!ab).)*$", r"\B"]
WORDS = ["", *(a + b + c for a in "ab(" for b in ("", *"ab(") for c in ("", *"ab("))]


@settings(max_examples=200, derandomize=True, deadline=None)
@given(st.lists(st.sampled_from(PARTS), max_size=5).map("".join))
def test_a_pattern_keeps_its_meaning(pattern):
    try:
        language = language_of(pattern)
    except LanguageError:
        assert re.search(r"\(\?[<=!]|\\[bB]", pattern)
        return
    words = WORDS[1:] if r"\B" in pattern else WORDS  # Before 3.14, Python's \B does not match an empty string.
    assert matching(language, words) == [word for word in words if re.search(pattern, word)]


NUMBERS = [0, 1, -1, 9, 10, 14, 99, 100, 300, 1005, -120, 0.05, 0.5, 0.55, 1.5, 3, 4.5, -0.25, -1.01, 99.99, 100.001]
BOUNDS = st.dictionaries(
    st.sampled_from(["minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum"]),
    st.sampled_from(NUMBERS),
    max_size=2,
)
STEPS = [None, None, 1, 7, 100, 0.01, 0.25]


@settings(max_examples=120, derandomize=True, deadline=None)
@given(BOUNDS, st.sampled_from([*STEPS, 1.5]), st.sampled_from(STEPS))
def test_a_number_is_admitted_exactly_if_it_is_valid(bounds, step, avoided):
    def is_valid(number):
        is_inside = bounds.get("minimum", -1e9) <= number <= bounds.get("maximum", 1e9)
        is_inside &= bounds.get("exclusiveMinimum", -1e9) < number < bounds.get("exclusiveMaximum", 1e9)
        remainders = [each and Fraction(str(number)) % Fraction(str(each)) for each in (step, avoided)]
        return is_inside and not remainders[0] and remainders[1] != 0

    schema = {"type": ["number", "null"], **bounds, "multipleOf": step}
    speaker = Speaker(ANSWER, schema | ({"not": {"type": "number", "multipleOf": avoided}} if avoided else {}))
    assert list(filter(speaker.admits, NUMBERS)) == list(filter(is_valid, NUMBERS))


def test_a_union_that_refers_to_itself_through_a_required_member():
    base = {"type": "object", "properties": {"next": {"$ref": "#"}}, "required": ["next"]}
    kinds = [{"properties": {"next": {"type": kind}}} for kind in ("object", "null")]
    speaker = Speaker(ANSWER, {"anyOf": [{"type": "null"}, {"allOf": [base, {"anyOf": kinds}]}]})
    assert speaker.admits({"next": {"next": None}})
    assert not speaker.admits({"next": 1})


@pytest.mark.slow
def test_a_tool_that_is_not_strict_gets_a_grammar_however_large_its_schema_is():
    members = {f"member_{at}": {**INTEGER, "maximum": at} for at in range(8000)}
    assert Speaker("hermes", {"properties": members}, strict=False).admits({"member_1": 1})
