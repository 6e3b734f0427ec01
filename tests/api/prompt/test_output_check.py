"""A constraint holds, or the request fails."""

import json
import re

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from meshmoe.chat.schema.normalize import normalize
from meshmoe.chat.tools.output_check import OutputCheck
from meshmoe.core.errors import RequestError
from tests.api.chatting import ChattingService
from tests.api.engine_service import engine_service
from tests.api.serving import Served

ZIP = {"type": "string", "pattern": "^(?!00000)[0-9]{5}$"}
SCHEMA = {"type": "object", "properties": {"zip": ZIP}, "required": ["zip"]}
FORMAT = {"type": "json_schema", "json_schema": {"name": "a", "strict": True, "schema": SCHEMA}}
MESSAGES = [{"role": "user", "content": "A postal code?"}]
FUNCTION = {"name": "send", "parameters": SCHEMA, "strict": True}
CALL = '<tool_call>{"name": "send", "arguments": {"zip": "ZIP"}}</tool_call>'
ANSWER = '<think>Hm.</think>{"zip": "ZIP"}'
PLAIN = '{"zip": "ZIP"}'


@pytest.fixture(scope="module")
def chatty(tmp_path_factory):
    with Served(ChattingService(""), tmp_path_factory.mktemp("api") / "m.sock") as served:
        yield served


@pytest.fixture(scope="module")
def real(tmp_path_factory):
    with Served(None, tmp_path_factory.mktemp("engine") / "m.sock", opened=engine_service) as served:
        yield served


def post(served, path, **body):
    with served.client() as client:
        return client.post(path, json=body)


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(
    ("path", "body", "output"),
    [
        ("/v1/chat/completions", {"messages": MESSAGES, "response_format": FORMAT}, ANSWER),
        ("/v1/chat/completions", {"messages": MESSAGES, "tools": [{"type": "function", "function": FUNCTION}]}, CALL),
        ("/v1/completions", {"prompt": "a", "max_tokens": 99, "response_format": FORMAT}, PLAIN),
        ("/v1/responses", {"input": "a", "text": {"format": {"type": "json_schema", "schema": SCHEMA}}}, ANSWER),
        ("/v1/responses", {"input": "a", "tools": [{"type": "function", **FUNCTION}]}, CALL),
        (
            "/v1/messages",
            {"messages": MESSAGES, "tools": [{"name": "send", "input_schema": SCHEMA, "strict": True}]},
            CALL,
        ),
        ("/api/chat", {"messages": MESSAGES, "format": SCHEMA}, ANSWER),
        ("/api/generate", {"prompt": "a", "raw": True, "format": SCHEMA}, PLAIN),
    ],
)
def test_a_value_that_has_escaped_its_grammar_fails_the_request(chatty, path, body, output, stream):
    chatty.service.answers = [output.replace("ZIP", "60200"), output.replace("ZIP", "00000")]
    right = post(chatty, path, **body, stream=stream)
    assert (right.status_code, "does not fit" in right.text) == (200, False)
    wrong = post(chatty, path, **body, stream=stream)
    assert "does not fit its schema at /zip" in wrong.text
    assert stream or wrong.status_code == 400


@pytest.mark.parametrize("choice", ["auto", "required"])
@pytest.mark.parametrize(
    "of",
    [ZIP, {"uniqueItems": True}, {"pattern": "(a"}, {"type": 5}, {"required": True}, {"$ref": "#/no"}, {"enum": []}, 7],
)
def test_a_tool_that_is_not_strict_is_never_refused_and_its_call_is_passed_on(chatty, of, choice):
    chatty.service.answers = [CALL.replace("ZIP", "00000")]
    function = {"name": "send", "parameters": {"type": "object", "properties": {"zip": of}, "required": ["zip"]}}
    tools = [{"type": "function", "function": function}]
    answer = post(chatty, "/v1/chat/completions", messages=MESSAGES, tools=tools, tool_choice=choice)
    assert answer.json()["choices"][0]["message"]["tool_calls"][0]["function"]["arguments"] == '{"zip": "00000"}'


@pytest.mark.parametrize("stream", [False, True])
def test_a_strict_schema_is_refused_before_the_first_token(chatty, stream):
    schema = {"properties": {"tags": {"type": "array", "uniqueItems": True}}}
    bodies = {
        "tools": [{"type": "function", "function": {**FUNCTION, "parameters": schema}}],
        "response_format": {"type": "json_schema", "schema": schema},
    }
    served = len(chatty.service.requests)
    for field, value in bodies.items():
        answer = post(chatty, "/v1/chat/completions", messages=MESSAGES, stream=stream, **{field: value})
        assert (answer.status_code, answer.json()["error"]["param"]) == (400, field)
        assert "uniqueItems at #/properties/tags can be enforced only for" in answer.text
    assert len(chatty.service.requests) == served


def test_a_stop_string_cannot_leave_half_a_document(chatty):
    chatty.service.answers = [PLAIN]
    body = {"messages": MESSAGES, "response_format": {"type": "json_object"}}
    error = post(chatty, "/v1/chat/completions", **body, stop=["ZIP"]).json()["error"]
    assert error["param"] == "stop"
    assert error["message"].endswith("remove it from the request, or from the model's Modelfile")
    assert post(chatty, "/v1/chat/completions", **body, stop=["other"]).status_code == 200
    assert post(chatty, "/v1/chat/completions", **body, stop=["other"], max_tokens=3).status_code == 200


def test_a_pattern_with_a_lookahead_is_enforced(real):
    answer = post(real, "/v1/chat/completions", messages=MESSAGES, response_format=FORMAT, seed=1, n=3, temperature=2)
    codes = [json.loads(choice["message"]["content"])["zip"] for choice in answer.json()["choices"]]
    assert all(re.search(ZIP["pattern"], code) for code in codes)


def test_a_pattern_with_lookaheads_combines_with_a_format_and_a_length(real):
    pattern = r"^(?!\.)(?!.*\.\.)([A-Za-z0-9_'+\-\.]*)[A-Za-z0-9_+-]@([A-Za-z0-9][A-Za-z0-9\-]*\.)+[A-Za-z]{2,}$"
    schema = {"type": "string", "format": "email", "pattern": pattern, "maxLength": 12}
    form = {"type": "json_schema", "json_schema": {"schema": schema}}
    answer = post(real, "/v1/chat/completions", messages=MESSAGES, response_format=form, temperature=0)
    assert answer.status_code == 200, answer.text
    address = json.loads(answer.json()["choices"][0]["message"]["content"])
    assert re.search(pattern, address)
    assert len(address) <= 12


def test_an_object_may_have_hundreds_of_optional_members(real):
    schema = {"type": "object", "properties": {f"field_{at}": {"type": "string"} for at in range(600)}}
    form = {"type": "json_schema", "json_schema": {"schema": schema}}
    answer = post(real, "/v1/chat/completions", messages=MESSAGES, response_format=form, seed=1, max_tokens=40)
    assert answer.status_code == 200, answer.text


def fits(value, schema):
    try:
        OutputCheck(normalize(schema, is_strict=True)).finish("stop", json.dumps(value))
    except RequestError as error:
        assert error.code == "schema_violation"
        return False
    return True


@pytest.mark.parametrize(
    ("schema", "right", "wrong"),
    [
        ({**ZIP, "nullable": True}, None, "00000"),
        ({"items": [ZIP], "additionalItems": False}, ["60200"], ["00000"]),
        ({"$id": "#/a", "definitions": {"zip": ZIP}, "items": {"$ref": "#/definitions/zip"}}, ["60200"], ["00000"]),
        ({"properties": {"title": ZIP, "a": {"minimum": 1, "exclusiveMinimum": True}}}, {"a": 2}, {"title": "0"}),
        ({"items": {"enum": [1, 2]}, "uniqueItems": True}, [1, 2], [1, 1]),
        ({"items": {"anyOf": [{"format": "date"}]}}, ["2027-01-31"], ["Monday"]),
        ({"format": "path", "pattern": "^(?=a)(a|aa)+(?=c)"}, "ac", "a" * 90),
    ],
)
def test_schemas_as_people_write_them(schema, right, wrong):
    assert (fits(right, schema), fits(wrong, schema)) == (True, False)


@settings(max_examples=100, derandomize=True, deadline=None)
@given(
    st.sampled_from(["a", "pattern", "default", "enum", "const", "$ref", "$id", "properties"]),
    st.sampled_from(["#/$defs/zip", "#code", "urn:x:root#code", "urn:x:root#/$defs/zip", "urn:x:other"]),
    st.sampled_from([1, {"$ref": "#/$defs/zip"}, [{"pattern": "a", "title": "b"}]]),
)
@example("a", "#code", {"$ref": "#/$defs/zip"})
def test_the_check_follows_any_reference_and_takes_no_name_or_constant_for_a_keyword(name, reference, constant):
    schema = {
        "$id": "urn:x:root",
        "$defs": {"zip": {**ZIP, "$anchor": "code"}, "other": {**ZIP, "$id": "urn:x:other"}},
        "properties": {name: {"$ref": reference}, "fixed": {"const": constant}},
    }
    assert fits({name: "60200", "fixed": constant}, schema)
    assert not fits({name: "00000", "fixed": constant}, schema)


def test_a_schema_cannot_make_the_check_take_exponential_time():
    definitions = {f"d{at}": {"anyOf": 2 * [{"$ref": f"#/$defs/d{at + 1}"}]} for at in range(60)}
    schema = {"$defs": {**definitions, "d60": ZIP}, "$ref": "#/$defs/d0"}
    assert fits("60200", schema)
    assert not fits("00000", schema)
    lists = {"anyOf": [{"items": {"$ref": "#"}, "maxItems": most, "type": "array"} for most in (1, 2)]}
    assert not fits(json.loads("[" * 90 + "1" + "]" * 90), lists)


def test_the_regular_expression_of_a_custom_tool_holds(chatty):
    grammar = {"type": "grammar", "syntax": "regex", "definition": "^[0-9]{5}$"}
    body = {"input": "a", "tools": [{"type": "custom", "name": "send", "format": grammar}]}
    chatty.service.answers = [CALL.replace("zip", "input").replace("ZIP", text) for text in ("60200", "Brno")]
    assert [post(chatty, "/v1/responses", **body).status_code for _ in range(2)] == [200, 400]
    assert "[0-9]{5,5}" in chatty.service.requests[-1].sampling.json_schema


@pytest.mark.parametrize(
    ("definition", "text", "problem"),
    [
        ('start: "+" /[0-9é]+/', "+1é", None),
        ('start: "+" /[0-9é]+/', "+", "does not follow its grammar"),
        ('start: "+" /[0-9é]+/', "+1x", "does not follow its grammar"),
        ("start: MISSING", "+1", "is not valid Lark"),
    ],
)
@pytest.mark.parametrize("path", ["/v1/chat/completions", "/v1/responses"])
def test_a_custom_tools_input_follows_its_lark_grammar_or_the_request_fails(chatty, path, definition, text, problem):
    tool = {"name": "add", "format": {"type": "grammar", "syntax": "lark", "definition": definition}}
    chatty.service.answers = [f"<tool_call>{json.dumps({'name': 'add', 'arguments': {'input': text}})}</tool_call>"]
    if path == "/v1/responses":
        response = post(chatty, path, input="Add.", tools=[{"type": "custom", **tool}])
    else:
        response = post(chatty, path, messages=MESSAGES, tools=[{"type": "custom", "custom": tool}])
    assert response.status_code == (400 if problem else 200)
    assert (problem or text) in response.text
