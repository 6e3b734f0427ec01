"""What answers may be where a tool has to be called or a schema is to be held to: grammars, tried in llguidance."""

from __future__ import annotations

import json
from itertools import combinations, permutations
from typing import Any

import jsonschema_rs
import msgspec
import pytest
from llguidance import LLMatcher

from meshmoe.chat.chat_body import FunctionTool
from meshmoe.chat.grammar.turns import grammar, without_calls
from meshmoe.chat.schema.normalize import normalize
from meshmoe.chat.tools.model_formats import tool_format_of
from meshmoe.chat.tools.parser import MessageReader
from meshmoe.core.errors import RequestError
from meshmoe.lab.models.tiny import byte_tokenizer
from tests.chat.tools.format_samples import MARKS, together
from tests.chat.tools.vocabularies import model

SCHEMA = {
    "type": "object",
    "properties": {
        "city": {"type": "string"},
        "days": {"type": "integer"},
        "unit": {"enum": ["C", "F"]},
        "near": {"$ref": "#/$defs/Near"},
    },
    "required": ["city", "days"],
    "additionalProperties": False,
    "$defs": {"Near": {"type": "array", "items": {"type": "string"}}},
}
WEATHER = FunctionTool(name="get_weather", parameters=SCHEMA, strict=True)
TIME = FunctionTool(name="get_time", parameters={"type": "object", "properties": {}})


def follows(name: str, text: str, *, opening: str = "", schema: Any = None, **options: Any) -> tuple[str, bool]:
    """As much of a text as the grammar allows, and whether it may end there."""
    tokenizer, known = model(name)
    options = {"tools": [WEATHER, TIME], "required": False, "one_call": False, **options}
    schema = None if schema is None else normalize(schema, is_strict=True)
    written = grammar(tokenizer, tool_format_of(tokenizer), opening, options.pop("tools"), schema, **options)
    assert written is not None
    matcher = LLMatcher(known, LLMatcher.grammar_from_lark(written), log_level=0)
    assert not matcher.is_error(), matcher.get_error()
    ids = tokenizer.encode(text, add_special_tokens=False)
    return tokenizer.decode(ids[: matcher.try_consume_tokens(ids)]), matcher.is_accepting()


ARGUMENTS = '{"city": "Oslo, N", "days": 3, "unit": "C", "near": ["a"]}'
CALLS = {
    "hermes": f'<tool_call>\n{{"name": "get_weather", "arguments": {ARGUMENTS}}}\n</tool_call>',
    "qwen-coder": "<tool_call>\n<function=get_weather>\n<parameter=city>\nOslo, N\n</parameter>\n"
    "<parameter=days>\n3\n</parameter>\n<parameter=unit>\nC\n</parameter>\n"
    '<parameter=near>\n["a"]\n</parameter>\n</function>\n</tool_call>',
    "glm": "<tool_call>get_weather\n<arg_key>city</arg_key>\n<arg_value>Oslo, N</arg_value>\n"
    "<arg_key>days</arg_key>\n<arg_value>3</arg_value>\n<arg_key>unit</arg_key>\n<arg_value>C</arg_value>\n"
    '<arg_key>near</arg_key>\n<arg_value>["a"]</arg_value>\n</tool_call>',
    "minimax": '<minimax:tool_call>\n<invoke name="get_weather">\n<parameter name="city">Oslo, N</parameter>\n'
    '<parameter name="days">3</parameter>\n<parameter name="unit">C</parameter>\n'
    '<parameter name="near">["a"]</parameter>\n</invoke>\n</minimax:tool_call>',
    "minimax, tagged": ']<]minimax[>[<tool_call>\n]<]minimax[>[<invoke name="get_weather">'
    "]<]minimax[>[<city>Oslo, N]<]minimax[>[</city>]<]minimax[>[<days>3]<]minimax[>[</days>"
    "]<]minimax[>[<unit>C]<]minimax[>[</unit>]<]minimax[>[<near>]<]minimax[>[<item>a]<]minimax[>[</item>]<]minimax[>[</near>"
    "]<]minimax[>[</invoke>\n]<]minimax[>[</tool_call>",
    "deepseek": f"<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>get_weather<｜tool▁sep｜>{ARGUMENTS}"
    "<｜tool▁call▁end｜><｜tool▁calls▁end｜>",
    "deepseek, fenced": "<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>function<｜tool▁sep｜>get_weather\n```json\n"
    f"{ARGUMENTS}\n```<｜tool▁call▁end｜><｜tool▁calls▁end｜>",
    "deepseek, markup": '<｜DSML｜function_calls>\n<｜DSML｜invoke name="get_weather">\n'
    '<｜DSML｜parameter name="city" string="true">Oslo, N</｜DSML｜parameter>\n'
    '<｜DSML｜parameter name="days" string="false">3</｜DSML｜parameter>\n'
    '<｜DSML｜parameter name="unit" string="true">C</｜DSML｜parameter>\n'
    '<｜DSML｜parameter name="near" string="false">["a"]</｜DSML｜parameter>\n'
    "</｜DSML｜invoke>\n</｜DSML｜function_calls>",
    "mistral": f"[TOOL_CALLS]get_weather[ARGS]{ARGUMENTS}",
    "mistral, list": f'[TOOL_CALLS] [{{"name": "get_weather", "arguments": {ARGUMENTS}}}]',
    "gemma": '<|tool_call>call:get_weather{city:<|"|>Oslo, N<|"|>,days:3,'
    'unit:<|"|>C<|"|>,near:[<|"|>a<|"|>]}<tool_call|>',
    "harmony": f"<|channel|>commentary to=functions.get_weather <|constrain|>json<|message|>{ARGUMENTS}",
    "kimi": "<|tool_calls_section_begin|><|tool_call_begin|>functions.get_weather:0<|tool_call_argument_begin|>"
    f"{ARGUMENTS}<|tool_call_end|><|tool_calls_section_end|>",
    "lfm": '<|tool_call_start|>[get_weather(city="Oslo, N", days=3, unit="C", near=["a"])]<|tool_call_end|>',
    "granite": f'<|tool_call|>[{{"name": "get_weather", "arguments": {ARGUMENTS}}}]',
}
CALLS |= {
    "llama": f'{{"name": "get_weather", "parameters": {ARGUMENTS}}}',
    "llama, python": CALLS["lfm"].removeprefix("<|tool_call_start|>").removesuffix("<|tool_call_end|>"),
    "cohere": '<|START_ACTION|>[\n    {"tool_call_id": "0", "tool_name": "get_weather", "parameters": '
    f"{ARGUMENTS}}}\n]<|END_ACTION|>",
    "hunyuan": f'<tool_calls>[{{"name": "get_weather", "arguments": {ARGUMENTS}}}]</tool_calls>',
    "hunyuan 3": "<tool_calls:opensource>\n"
    + CALLS["glm"].replace("get_weather", "get_weather<tool_sep>").replace(">", ":opensource>")
    + "\n</tool_calls:opensource>",
    "minimax, text": f'<tool_calls>\n{{"name": "get_weather", "arguments": {ARGUMENTS}}}\n</tool_calls>',
    "nemotron 2": f'<TOOLCALL>[{{"name": "get_weather", "arguments": {ARGUMENTS}}}]</TOOLCALL>',
    "seed": CALLS["qwen-coder"].replace("tool_call>", "seed:tool_call>"),
    "minicpm": '<function name="get_weather"><param name="city">Oslo, N</param><param name="days">3</param>'
    '<param name="unit">C</param><param name="near">["a"]</param></function>',
    "muse": " to=get_weather<|message|>"
    + CALLS["minimax"]
    .replace("minimax:tool_call", "function_calls")
    .replace("<", "<atem:")
    .replace("<atem:/", "</atem:"),
    "inkling": f'get_weather<|content_invoke_tool_json|>{{"name":"get_weather","args":{ARGUMENTS}}}<|end_message|>',
    "olmo": '<function_calls>get_weather(city="Oslo, N", days=3, unit="C", near=["a"])</function_calls>',
    "deepseek 4.1": CALLS["deepseek, markup"].replace("function_", "").replace("DSML｜", "DSML｜ "),
}
CALLS["inkling 2"] = "<|message_model|>" + CALLS["inkling"]
ANSWERS = {
    "harmony": "<|channel|>final<|message|>",
    "muse": " to=user<|message|>",
    "inkling": "<|content_text|>",
    "inkling 2": "<|message_model|><|content_text|>",
}
THOUGHTS = {
    "muse": " to=self<|message|>a {b}\n<|eom|><|start|>assistant",
    "inkling": "<|content_thinking|>a {b}\n<|end_message|><|message_model|>",
    "inkling 2": "<|message_model|><|content_thinking|>a {b}\n<|end_message|>",
    "minimax, tagged": "<mm:think>a {b}\n</mm:think>",
    "harmony": "<|channel|>analysis<|message|>a {b}\n<|end|><|start|>assistant",
    "gemma": "<|channel>thought\na {b}\n<channel|>",
    "mistral": "[THINK]a {b}\n[/THINK]",
    "mistral, list": "",
    "kimi": "",
    "granite": "",
    "llama": "",
    "llama, python": "",
    "cohere": "<|START_THINKING|>a {b}\n<|END_THINKING|>",
    "hunyuan 3": "<think:opensource>a {b}\n</think:opensource>",
    "seed": "<seed:think>a {b}\n</seed:think>",
}


@pytest.mark.parametrize("name", CALLS)
def test_a_required_call(name: str) -> None:
    call, thoughts = CALLS[name], THOUGHTS.get(name, "<think>a {b}\n</think>\n\n")
    assert follows(name, thoughts + call, required=True) == (thoughts + call, True)
    assert follows(name, call, required=True, one_call=True) == (call, True)
    assert follows(name, "No.", required=True)[0] == ""
    wrong = call.replace("get_weather", "get_whether")
    assert follows(name, wrong, required=True)[0] == wrong[: wrong.index("hether")]
    without = call.replace("days", "past")
    assert follows(name, without, required=True)[0] == without[: without.index("past")]
    tokenizer, _ = model(name)
    tools = [{"type": "function", "function": msgspec.to_builtins(WEATHER)}]
    reader = MessageReader(tokenizer, tool_format_of(tokenizer), "", tools)
    ((called, arguments),) = together([*reader.read(call), *reader.finish("", "stop")])[2]
    assert (called, json.loads(arguments)) == ("get_weather", json.loads(ARGUMENTS)), "it is read as it was meant"


@pytest.mark.parametrize("tool", ["search", "user_info", "selfie"])
def test_a_tool_may_begin_like_another_recipient(tool: str) -> None:
    call = CALLS["muse"].replace("get_weather", tool)
    assert follows("muse", call, tools=[msgspec.structs.replace(WEATHER, name=tool)]) == (call, True)


@pytest.mark.parametrize("name", CALLS)
def test_a_strict_tool_leaves_other_text_alone(name: str) -> None:
    said = ANSWERS[name] + "No {need}." if name in ANSWERS else "No <|im_end|> {need}. "
    assert follows(name, said) == (said, True)
    before = "" if name in ANSWERS else said
    assert follows(name, before + CALLS[name])[1]
    wrong = before + CALLS[name].replace("days", "past")
    assert follows(name, wrong)[0] == wrong[: wrong.index("past")]


BETWEEN_BLOCKS = {
    "harmony": "<|end|><|start|>assistant",
    "muse": "<|eom|><|start|>assistant",
    "inkling": "<|end_message|><|message_model|>",
    "inkling 2": "<|end_message|>",
}


@pytest.mark.parametrize("name", ANSWERS)
def test_a_call_after_a_block_of_text_follows_its_schema(name: str) -> None:
    before = ANSWERS[name] + "Wait." + BETWEEN_BLOCKS[name]
    assert follows(name, before + CALLS[name]) == (before + CALLS[name], True)
    wrong = before + CALLS[name].replace("days", "past")
    assert follows(name, wrong)[0] == wrong[: wrong.index("past")]
    rest = wrong.removeprefix(ANSWERS[name])
    assert follows(name, rest, opening=ANSWERS[name])[0] == rest[: rest.index("past")], "the same after a prefill"
    tokenizer, known = model(name)
    written = without_calls(tokenizer, tool_format_of(tokenizer), "")
    ids = tokenizer.encode(before + CALLS[name], add_special_tokens=False)
    allowed = tokenizer.decode(ids[: LLMatcher(known, written, log_level=0).try_consume_tokens(ids)])
    assert allowed.startswith(before) and "get_weather" not in allowed


def test_a_call_cannot_escape_by_omitting_its_outer_tag() -> None:
    assert follows("qwen-coder", CALLS["qwen-coder"].removeprefix("<tool_call>\n"))[0] == "<function"


def is_allowed(name: str, schema: dict[str, Any], arguments: dict[str, Any], *, strict: bool = True) -> bool:
    """Whether a required call may have these arguments, in a format whose calls `ToolCallFormat.written` renders."""
    call = tool_format_of(model(name)[0]).written([{"name": "f", "arguments": arguments}])
    return follows(name, call, tools=[FunctionTool("f", None, schema, strict)], required=True) == (call, True)


NUMBER = {"type": "integer", "maximum": 9}
PAIR = {"type": "object", "properties": {"offset": NUMBER, "limit": NUMBER}, "required": ["offset"]}
MANY = {f"k{at}": NUMBER for at in range(70)}


@pytest.mark.parametrize(
    ("schema", "valid", "invalid"),
    [
        (PAIR, [{"limit": 5, "offset": 7}, {"offset": 7}], [{"limit": 5}, {"offset": 10}, {"offset": 1, "x": 1}]),
        ({"properties": {"a": {"items": PAIR}}}, [{"a": [{"limit": 5, "offset": 7}]}, {}], [{"a": [{"limit": 5}]}]),
        ({"properties": {"a": NUMBER, "b": {"$ref": "#"}}}, [{"b": {"b": {}, "a": 1}}], [{"b": {"b": {"a": 10}}}]),
        (
            {"properties": {"a": PAIR, "b": {"$ref": "#/properties/a", "minProperties": 1}}},
            [{"b": {"offset": 1}}],
            [{"b": {"offset": 10}}],
        ),
        ({"properties": {"a": {**NUMBER, "$anchor": "n"}, "b": {"$ref": "#n"}}}, [{"b": 1}], [{"b": 10}]),
        ({"properties": {"a": NUMBER}, "additionalProperties": True}, [{"x": 10, "a": 1, "ab": 10}], [{"a": 10}]),
        ({"type": "object"}, [{}, {"x": [1, {"y": None}]}], []),
        ({"type": "object", "properties": {}}, [{}], [{"x": 1}]),
        ({"properties": MANY, "required": ["k0"]}, [{"k0": 1, "k69": 2}], [{"k69": 2}]),
        ({"anyOf": [PAIR, {"properties": {"x": NUMBER}}]}, [{"x": 1}, {"offset": 1}], [{"x": 1, "offset": 1}]),
        (
            {"properties": {"a": {"type": ["string", "null"], "minLength": 2, "maxLength": 3}}},
            [{"a": "abc"}, {"a": None}],
            [{"a": "a"}, {"a": "abcd"}],
        ),
        (
            {"properties": {"a": {"type": "array", "minItems": 2, "maxItems": 5000}}},
            [{"a": [1, "b", 3]}],
            [{"a": []}, {"a": [1]}],
        ),
    ],
)
@pytest.mark.parametrize("name", ["hermes", "qwen-coder", "lfm"])
def test_arguments_may_have_any_order_and_must_fit(name, schema, valid, invalid) -> None:
    assert [arguments for arguments in (*valid, *invalid) if is_allowed(name, schema, arguments)] == valid


def tagged(*kinds: str) -> dict[str, Any]:
    properties = {"kind": {"enum": list(kinds)}, **PAIR["properties"]}
    return {"type": "object", "properties": properties, "required": ["kind"]}


def union(*choices: Any) -> dict[str, Any]:
    return {"properties": {"a": {"oneOf": list(choices)}}, "$defs": {"Read": tagged("read")}}


@pytest.mark.parametrize("name", ["hermes", "inkling 2", "qwen-coder"])
def test_the_members_of_a_discriminated_union_may_have_any_order(name: str) -> None:
    schema = union({"$ref": "#/$defs/Read"}, tagged("write"), {"type": "null"})
    for members in permutations({"kind": "read", "offset": 1, "limit": 2}.items()):
        assert is_allowed(name, schema, {"a": dict(members)})
    assert not is_allowed(name, schema, {"a": {"kind": "delete"}})
    assert not is_allowed(name, schema, {"a": {"offset": 1}})


@pytest.mark.parametrize(
    ("choices", "valid", "in_both"),
    [
        ((tagged("read"), tagged("read", "write")), {"kind": "write"}, {"kind": "read"}),
        (({"type": "object"}, tagged("read")), {"kind": "write"}, {"kind": "read"}),
        ((NUMBER, {"type": "number"}), 10, 9),
    ],
)
def test_no_value_fits_two_choices_of_one_of(choices, valid, in_both) -> None:
    assert is_allowed("hermes", union(*choices), {"a": valid})
    assert not is_allowed("hermes", union(*choices), {"a": in_both})


def test_no_argument_is_given_twice() -> None:
    call = CALLS["hermes"].replace('"unit": "C"', '"days": 4')
    assert follows("hermes", call, required=True)[0] == call[: call.rindex("days")]


def matcher_of(name: str, schema: dict[str, Any]) -> LLMatcher:
    tokenizer, known = model(name)
    tools = [FunctionTool("f", None, schema, strict=True)]
    written = grammar(tokenizer, tool_format_of(tokenizer), "", tools, None, required=True, one_call=True)
    matcher = LLMatcher(known, LLMatcher.grammar_from_lark(written), log_level=0)
    assert not matcher.is_error(), matcher.get_error()
    return matcher


def accepted(name: str, schema: dict[str, Any], candidates: list[dict[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return those of some arguments that a strict tool's grammar accepts, by the text of their call."""
    tokenizer, _ = model(name)
    start = matcher_of(name, schema)
    found = {}
    for arguments in candidates:
        call = tool_format_of(tokenizer).written([{"name": "f", "arguments": arguments}])
        ids = tokenizer.encode(call, add_special_tokens=False)
        matcher = start.deep_copy()
        if matcher.try_consume_tokens(ids) == len(ids) and matcher.is_accepting():
            found[call] = arguments
    return found


ABC = {"type": "object", "properties": dict.fromkeys("cab", NUMBER), "additionalProperties": False}
ORDERS = [dict.fromkeys(names, 1) for count in range(4) for names in permutations("abc", count)]
OBJECTS = [*ORDERS, *({first: 5, second: 1} for first, second in combinations("abc", 2)), {"b": 1, "a": 10}]


@pytest.mark.parametrize(
    "of",
    [
        ABC | {"anyOf": [{"required": ["a"]}, {"required": ["b", "c"]}]},
        ABC | {"oneOf": [{"required": ["a"]}, {"required": ["b"]}]},
        ABC | {"required": ["a"], "oneOf": [{"properties": {"a": {"const": 1}}}, {"properties": {"a": {"enum": [5]}}}]},
        ABC | {"allOf": [{"properties": {"a": {"maximum": 99}}}, {"properties": {"b": {"maximum": 2}}}]},
        ABC | {"minProperties": 1},
        ABC | {"minProperties": 2, "maxProperties": 2},
        ABC | {"required": ["b"], "maxProperties": 2},
        ABC | {"required": ["b"], "maxProperties": 1},
        {"$ref": "#/$defs/Abc", "required": ["b"]},
        {"allOf": [{"properties": {"c": NUMBER, "b": NUMBER}}, {"properties": {"a": NUMBER}, "required": ["b"]}]},
        {"type": "object", "additionalProperties": NUMBER, "minProperties": 1, "maxProperties": 2},
        ABC | {"properties": {"b": NUMBER}, "patternProperties": {r"^[ab]\w*$": {"type": "integer", "maximum": 2}}},
        {"type": "object", "properties": dict.fromkeys("cab", NUMBER), "patternProperties": {"^b$": False}},
    ],
)
@pytest.mark.parametrize("name", ["inkling 2", "qwen-coder"])
def test_a_combined_schema_allows_exactly_its_objects_in_any_order(name, of) -> None:
    nested = {"properties": {"x": of}, "$defs": {"Abc": ABC}}
    for schema, candidates in ((of | {"$defs": {"Abc": ABC}}, OBJECTS), (nested, [{"x": each} for each in OBJECTS])):
        valid = list(filter(jsonschema_rs.validator_for(schema).is_valid, candidates))
        assert 0 < len(valid) < len(candidates)
        assert list(accepted(name, schema, candidates).values()) == valid


@pytest.mark.parametrize(
    "of", [{"prefixItems": [NUMBER, PAIR], "items": False}, {"items": [NUMBER, PAIR], "additionalItems": False}]
)
def test_the_objects_of_a_tuple_may_have_any_order(of) -> None:
    pair = {"limit": 5, "offset": 7}
    valid = [{"a": [1]}, {"a": [1, pair]}]
    invalid = [{"a": []}, {"a": [pair]}, {"a": [1, pair, 1]}]
    schema = {"properties": {"a": {"type": "array", "minItems": 1, **of}}}
    assert list(accepted("hermes", schema, valid + invalid).values()) == valid


def test_very_many_members_may_be_sorted() -> None:
    valid = [{"k9": 1, "k10": 2}, {"k10": 2, "k9": 1}]
    schema = {"properties": MANY, "required": ["k10"]}
    assert list(accepted("inkling 2", schema, [*valid, {"k9": 1}]).values()) == valid


def test_a_schema_that_narrows_itself_forever_gets_a_grammar() -> None:
    again = {"$ref": "#", "properties": {"a": {"$ref": "#"}}}
    assert is_allowed("hermes", {"properties": {"a": again}}, {"a": {"a": {}}}, strict=False)


WORDS = {"type": "array", "items": {"type": "string"}}


@pytest.mark.parametrize(
    ("of", "valid", "invalid"),
    [
        ({"type": ["integer", "string"], "maxLength": 3}, [7, -12345, "abc"], ["abcd", 1.255]),
        ({"type": ["number", "boolean", "null", "string"], "minLength": 6}, [12, 0.5, True, None, "12 cats"], ["abc"]),
        ({"type": ["integer", "string"], "pattern": r"\w+@"}, [12, "12@b"], ["12b"]),
        ({"anyOf": [{"const": "auto"}, {"type": "string", "minLength": 6}]}, ["auto", "automat"], ["autom"]),
        ({"anyOf": [WORDS, {"type": "string", "maxLength": 4}]}, [["abc", "def"], [], "[ok]", "[1]"], [[1, 2, 3]]),
        ({"anyOf": [PAIR, {"type": "string", "maxLength": 4}]}, [{"offset": 1}, "{a}"], [{"limit": 1}]),
        ({"anyOf": [NUMBER, WORDS, {"type": "string"}]}, [9, "10", ["a"], "[1]"], []),
    ],
)
@pytest.mark.parametrize("name", ["qwen-coder", "glm", "minimax", "deepseek, markup"])
def test_an_unquoted_string_rules_out_no_other_type_and_is_read_as_one_that_fits(name, of, valid, invalid) -> None:
    tokenizer, _ = model(name)
    schema = {"type": "object", "properties": {"a": of}}
    found = accepted(name, schema, [{"a": value} for value in (*valid, *invalid)])
    assert [arguments["a"] for arguments in found.values()] == valid
    tools = [{"type": "function", "function": {"name": "f", "parameters": schema}}]
    for call, arguments in found.items():
        reader = MessageReader(tokenizer, tool_format_of(tokenizer), "", tools)
        ((_, read),) = together(reader.finish(call, "stop"))[2]
        assert json.loads(read) == arguments


@pytest.mark.parametrize("name", ["hermes", "qwen-coder"])
def test_only_a_strict_tool_is_refused_for_a_keyword_that_cannot_be_enforced(name: str) -> None:
    schema = {"properties": {"a": {"type": "array", "uniqueItems": True}}}
    assert is_allowed(name, schema, {"a": [1]}, strict=False)
    with pytest.raises(RequestError, match="uniqueItems at #/properties/a"):
        is_allowed(name, schema, {"a": [1]})


@pytest.mark.parametrize(
    "of",
    [{"items": 3}, {"minItems": "x"}, {"required": True}, {"anyOf": 5}, {"$ref": 1}, {"enum": 2}, "x", {"type": 1}],
)
@pytest.mark.parametrize("name", ["hermes", "qwen-coder", "gemma", "minimax, tagged"])
def test_a_malformed_schema_gets_a_grammar_unless_it_is_strict(name: str, of: Any) -> None:
    tokenizer, _ = model(name)
    tool = FunctionTool("f", None, {"properties": {"a": {"type": "array", "items": of}}})
    written = grammar(tokenizer, tool_format_of(tokenizer), "", [tool], None, required=True, one_call=False)
    assert not LLMatcher.validate_grammar(written, model(name)[1])
    with pytest.raises(RequestError, match="at #/properties/a/items"):
        msgspec.structs.replace(tool, strict=True).schema()


@pytest.mark.parametrize("name", ["hermes", "gemma", "mistral", *ANSWERS])
def test_a_document_after_reasoning(name: str) -> None:
    begin = ANSWERS.get(name, "")
    for thoughts in (THOUGHTS.get(name, "<think>a {b}\n</think>\n\n"), ""):
        text = thoughts + begin + ARGUMENTS
        assert follows(name, text, schema=SCHEMA, tools=[]) == (text, True)
    assert follows(name, begin + '{"town', schema=SCHEMA, tools=[])[0] == begin + '{"'
    assert follows(name, CALLS[name], schema=SCHEMA)[1], "a call will do as well"


COLOUR = {"type": "string", "enum": ["red", "</s>"]}


@pytest.mark.parametrize(
    ("of", "others"),
    [
        (COLOUR, []),
        ({"$ref": "#/$defs/Colour"}, []),
        ({"allOf": [{"$ref": "#/$defs/Colour"}], "description": "As pydantic says something about a reference"}, []),
        ({"anyOf": [{"$ref": "#/$defs/Colour"}, {"type": "null"}]}, [None]),
        ({"type": ["string", "null"], "enum": ["red", "</s>", None]}, [None]),
        ({"oneOf": [{"const": "red"}, {"const": "</s>"}, {"type": "integer"}]}, [7]),
    ],
)
@pytest.mark.parametrize(
    "name", [name for name in CALLS if "<arg" in CALLS[name] or "name=" in CALLS[name]] + ["gemma"]
)
def test_what_an_argument_may_be(name: str, of: dict[str, Any], others: list[Any]) -> None:
    """However a schema says it; and a value that reads like a control token is text."""
    schema = {"type": "object", "properties": {"unit": of}, "required": ["unit"], "$defs": {"Colour": COLOUR}}
    tool = FunctionTool(name="get_weather", parameters=schema, strict=True)
    tokenizer, _ = model(name)
    call = CALLS[name]
    begin, end = call[: call.index("get_weather")], call[call.index("unit") :]
    written = grammar(tokenizer, tool_format_of(tokenizer), "", [tool], None, required=True, one_call=True)
    assert written is not None
    assert "</s>" in written
    assert f"<[{tokenizer.eos_token_id}]>" not in written
    for value in ("red", "blue", 8.5, *others):
        text = value if isinstance(value, str) else json.dumps(value)
        unit = end[: end.index("C")] + text
        if name == "gemma" and not isinstance(value, str):
            unit = unit.replace('<|"|>', "")
        if "string=" in unit and not isinstance(value, str):
            unit = unit.replace("true", "false")
        head = begin + "get_weather" + call[call.index("get_weather") + 11 :][: _first_argument(call)]
        allowed = follows(name, head + unit, tools=[tool], required=True)[0] == head + unit
        assert allowed == (value in ("red", *others)), (value, head + unit)


def _first_argument(call: str) -> int:
    """How much stands between a tool's name and the name of its first argument."""
    return call.index("city") - call.index("get_weather") - len("get_weather")


def test_where_the_template_has_begun() -> None:
    call = CALLS["hermes"]
    assert follows("hermes", f"a</think>\n\n{call}", required=True, opening="<think>\n")[1]
    assert follows("hermes", call, required=True, opening="<think>\n")[0] == call, "as yet it is a thought"
    assert follows("hermes", f"<think>{call}", required=True, opening="<think>\n\n</think>\n\n")[0] == ""


@pytest.mark.parametrize("name", CALLS)
def test_boolean_schemas(name: str) -> None:
    parameters = {"type": "object", "properties": {"x": True, "no": False}, "required": ["x"]}
    tools, call = [FunctionTool(name="get_weather", parameters=parameters)], CALLS[name]
    begun = follows(name, call, tools=tools, required=True)[0]
    assert call.index("get_weather") + len("get_weather") <= len(begun), "the call may begin"


def test_what_may_be_null_by_openapi() -> None:
    unit = {"type": "string", "enum": ["C"], "nullable": True}
    tool = FunctionTool(name="f", parameters={"type": "object", "properties": {"unit": unit}}, strict=True)
    for value, allowed in (("null", True), ('"C"', True), ("3", False)):
        call = f'<tool_call>\n{{"name": "f", "arguments": {{"unit": {value}}}}}\n</tool_call>'
        assert follows("hermes", call, tools=[tool], required=True)[1] == allowed


def test_a_model_without_thoughts_calls_at_once() -> None:
    tokenizer = byte_tokenizer()
    tokenizer.chat_template = MARKS["granite"]
    written = grammar(tokenizer, tool_format_of(tokenizer), "", [TIME], None, required=True, one_call=True)
    assert written is not None
    assert "think" not in written


def test_there_is_none_where_any_text_will_do() -> None:
    tokenizer, _ = model("hermes")
    assert grammar(tokenizer, tool_format_of(tokenizer), "", [TIME], None, required=False, one_call=False) is None


@pytest.mark.parametrize("name", ["hermes", "qwen-coder", "glm", "minimax", "deepseek", "deepseek, markup"])
def test_no_call_can_begin_if_tools_are_forbidden(name: str) -> None:
    tokenizer, known = model(name)
    written = without_calls(tokenizer, tool_format_of(tokenizer), "")
    assert written is not None
    answer = tokenizer.encode("<think>Hm.</think>1 < 2", add_special_tokens=False)
    call = tokenizer.encode(CALLS[name], add_special_tokens=False)
    matcher = LLMatcher(known, LLMatcher.grammar_from_lark(written), log_level=0)
    assert matcher.try_consume_tokens(answer) == len(answer)
    assert matcher.is_accepting()
    assert tokenizer.decode(call[: matcher.try_consume_tokens(call)]) in ("", "<")
