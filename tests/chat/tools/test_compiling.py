"""No grammar within the size limits overflows the stack, and none is refused for its depth alone."""

import json
import threading

import pytest
import trio

from meshmoe.chat.schema.shapes import ANY_OBJECT
from meshmoe.chat.tools.compiling import GRAMMAR_RULES_MAX, LARK_BYTES_MAX
from meshmoe.chat.tools.output_check import CheckedTool, OutputCheck
from meshmoe.core.errors import RequestError
from meshmoe.engine.sampling.grammar import Grammars
from meshmoe.lab.models.tiny import byte_tokenizer


def chain(links):
    definitions = {f"d{at}": {"type": "array", "items": {"$ref": f"#/$defs/d{at + 1}"}} for at in range(links)}
    return {"$ref": "#/$defs/d0", "$defs": {**definitions, f"d{links}": {"type": "null"}}}


def syntax_tree(classes):
    node = {"anyOf": [{"$ref": f"#/$defs/c{at}"} for at in range(classes)]}
    children = {"type": "array", "items": {"$ref": "#/$defs/node"}}
    kinds = {f"c{at}": {"properties": {"kind": {"const": at}, "children": children}} for at in range(classes)}
    return {"$ref": "#/$defs/node", "$defs": {"node": node, **kinds}}


SCHEMAS = {
    "a chain": chain(3000),
    "a chain under its own id": {"$ref": "#/$defs/inner", "$defs": {"inner": {"$id": "urn:inner", **chain(3000)}}},
    "classes that contain each other": syntax_tree(200),
}


@pytest.mark.parametrize("name", SCHEMAS)
def test_references_may_nest_as_deeply_as_the_size_allows(name):
    tokenizer = byte_tokenizer()
    grammars = Grammars(tokenizer, len(tokenizer), {tokenizer.eos_token_id})
    assert not trio.run(grammars.constraint, json.dumps(SCHEMAS[name])).complete
    assert threading.stack_size() == 0


@pytest.mark.slow
def test_the_longest_chain_of_rules_is_compiled_and_a_longer_one_is_refused():
    tokenizer = byte_tokenizer()
    grammars = Grammars(tokenizer, len(tokenizer), {tokenizer.eos_token_id})
    schema = {"type": "array", "prefixItems": [{}] * (GRAMMAR_RULES_MAX - 100)}
    assert not trio.run(grammars.constraint, json.dumps(schema)).complete
    with pytest.raises(RequestError, match="too large"):
        trio.run(grammars.constraint, json.dumps({"type": "array", "prefixItems": [{}] * 50_000}))


def test_the_deepest_lark_grammar_is_enforced_and_a_larger_one_is_refused():
    links = LARK_BYTES_MAX // 54
    rules = "".join(f"T{at}:{'(' * 20}T{at + 1}{')' * 20}\n" for at in range(links))
    lark = f'start: T0\n{rules}T{links}: "a"'.ljust(LARK_BYTES_MAX)
    check = OutputCheck(tools=[CheckedTool("f", ANY_OBJECT, lark)])
    check.add_call("f", '{"input": "a"}')
    with pytest.raises(RequestError, match="does not follow its grammar"):
        check.add_call("f", '{"input": "b"}')
    with pytest.raises(RequestError, match="larger than 128 KiB"):
        OutputCheck(tools=[CheckedTool("f", ANY_OBJECT, lark + " ")])
