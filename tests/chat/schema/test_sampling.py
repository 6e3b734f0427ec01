"""Whatever a strict schema's grammar admits is valid under the original schema, in every format."""

import json
from pathlib import Path
from random import Random

import jsonschema_rs
import pytest

from meshmoe.chat.schema.formats import FORMATS
from meshmoe.chat.schema.normalize import SchemaError
from meshmoe.chat.schema.shapes import json_type
from meshmoe.chat.tools.call_syntax import GEMMA_QUOTE
from meshmoe.core.errors import RequestError
from tests.chat.schema.random_schemas import random_arguments
from tests.chat.schema.speakers import ANSWER, CALL_FORMATS, Speaker

GENERATED = json.loads(Path(__file__).with_name("generated.json").read_text(encoding="utf-8"))
"""What pydantic 2.14 and zod 4.7 generate for a model with the one field ``v``, each with a valid value."""

SYNTAXES = [ANSWER, "qwen-coder", "hermes", "glm", "gemma", "lfm", "deepseek, markup", "minimax, tagged"]


def check_samples(speaker, schema, rng, count):
    """Return how many sampled outputs have been checked."""
    judge = jsonschema_rs.validator_for(schema, validate_formats=True)
    checked = 0
    for text in filter(None, (speaker.sample(rng) for _ in range(count))):
        assert judge.is_valid(json.loads(speaker.read(text))), (schema, text)
        checked += 1
    return checked


@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 20), marks=pytest.mark.slow)], ids=["few", "many"])
@pytest.mark.parametrize("name", [ANSWER, *CALL_FORMATS])
def test_samples_of_random_schemas_are_valid(name, seeds):
    for seed in seeds:
        rng = Random(f"{name} {seed}")
        for _ in range(20):
            schema = random_arguments(rng)
            try:
                speaker = Speaker(name, schema)
            except (RequestError, SchemaError):
                Speaker("hermes" if name == ANSWER else name, schema, strict=False)
                continue
            if check_samples(speaker, schema, rng, 2):
                break
        else:
            pytest.fail("no schema has given a sample")


@pytest.mark.slow_after(2)
@pytest.mark.parametrize("name", SYNTAXES)
def test_what_zod_and_pydantic_generate_works(name):
    for title, (schema, value) in GENERATED.items():
        speaker = Speaker(name, schema)
        if name in SYNTAXES[:4]:  # `Speaker.text_of` writes only JSON and plain XML.
            assert speaker.admits({"v": value}), title
            assert json.loads(speaker.read(speaker.text_of({"v": value}))) == {"v": value}, title
        if name not in SYNTAXES[:2]:
            check_samples(speaker, schema, Random(title), 2)


@pytest.mark.slow
@pytest.mark.parametrize("name", FORMATS)
def test_samples_of_a_format_have_it(name):
    schema = {"type": "string", "format": name}
    assert check_samples(Speaker(ANSWER, schema), schema, Random(name), 25)


@pytest.mark.parametrize("name", ["qwen-coder", "glm", "minimax"])
def test_the_other_arguments_decide_the_type_of_an_unquoted_one(name):
    choices = [{"properties": {"value": {"type": kind}, "kind": {"const": kind}}} for kind in ("integer", "string")]
    speaker = Speaker(name, {"anyOf": choices})
    for arguments in ({"value": 12, "kind": "integer"}, {"value": "12", "kind": "string"}):
        assert json.loads(speaker.read(speaker.text_of(arguments))) == arguments


@pytest.mark.parametrize("name", [ANSWER, *CALL_FORMATS])
@pytest.mark.parametrize("values", [(1, 2), ("a", "b")], ids=str)
@pytest.mark.parametrize("is_nested", [False, True])
def test_the_last_value_of_a_records_repeated_key_counts(name, values, is_nested):
    schema = {"type": "object", "additionalProperties": {"type": json_type(values[0])}}
    written = {"ann": values[0], "bob": values[1]}
    expected = {"ann": values[1]}
    if is_nested:
        schema = {"properties": {"v": schema}}
        written = {"v": written}
        expected = {"v": expected}
    speaker = Speaker(name, schema)
    text = speaker.text_of(written).replace("bob", "ann")
    if name == "gemma":
        text = text.replace('"', GEMMA_QUOTE)
    assert json.loads(speaker.read(text)) == expected


@pytest.mark.slow_after(3)
@pytest.mark.parametrize("name", list(dict.fromkeys([ANSWER, "qwen-coder", "llama, python", *CALL_FORMATS])))
def test_a_name_and_a_constant_may_have_any_character(name):
    for text in (f"a{char}b" for char in "\x00\x1b\x7f\x85\u2028\ufeff\\'\"#%+:[é "):
        for key, value in ((text, 1), ("v", text)):
            schema = {"properties": {key: {"const": value}}, "required": [key]}
            try:
                speaker = Speaker(name, schema)
            except RequestError as error:
                assert "cannot express" in str(error)
                Speaker(name, schema, strict=False)
                continue
            assert json.loads(speaker.read(speaker.sample(Random(0)))) == {key: value}


@pytest.mark.parametrize("name", ["qwen-coder", "glm"])
def test_a_string_cannot_end_too_early_or_swallow_its_end_tag(name):
    speaker = Speaker(name, {"properties": {"name": {"type": "string", "minLength": 3, "maxLength": 128}}})
    assert [speaker.admits({"name": text}) for text in ("A", "Anna", "a" * 129)] == [False, True, False]
