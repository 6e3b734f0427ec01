"""Where a text of a prescribed form may end."""

from __future__ import annotations

import json
from typing import Any

import pytest
import torch
import trio

from meshmoe.core.errors import RequestError
from meshmoe.engine.sampling.grammar import Grammars
from meshmoe.lab.models.tiny import byte_tokenizer


def test_any_token_is_none_that_ends_a_text() -> None:
    tokenizer = byte_tokenizer()
    (mark,), eos, size = tokenizer.encode("!", add_special_tokens=False), tokenizer.eos_token_id, len(tokenizer)

    async def allowed() -> list[bool]:
        constraint = await Grammars(tokenizer, size, {eos}).constraint(f"start: <[^{mark}]>* <[{mark}]>")
        found = []
        for token_id in (*tokenizer.encode("ab!", add_special_tokens=False), None):
            found.append(bool(constraint.allow(torch.zeros(size))[eos] == 0))
            if token_id is not None:
                constraint.accept(token_id)
        return found

    assert trio.run(allowed) == [False, False, False, True]


def test_a_refusal_does_not_quote_the_grammar_that_was_built_for_the_tools():
    with pytest.raises(RequestError) as refused:
        generate('start: "a" value\nvalue: %json {"type": "array", "uniqueItems": true}', "a")
    assert str(refused.value) == (
        'tools, response_format: failed to compile JSON schema: Unimplemented keys: ["uniqueItems"]'
    )


def generate(grammar: str | dict[str, Any], preferred: str) -> str:
    """Play a model that always takes the first character of ``preferred`` that the grammar allows."""
    tokenizer = byte_tokenizer()
    tokenizer.add_tokens(["<think>"])
    eos, scores = tokenizer.eos_token_id, torch.zeros(len(tokenizer))
    scores[eos] = 0.5
    for rank, token_id in enumerate(reversed(tokenizer.encode(preferred, add_special_tokens=False))):
        scores[token_id] = rank + 1
    grammars = Grammars(tokenizer, len(tokenizer), {eos})
    constraint = trio.run(grammars.constraint, grammar if isinstance(grammar, str) else json.dumps(grammar))
    ids: list[int] = []
    while not constraint.complete and (token_id := int(constraint.allow(scores).argmax())) != eos:
        assert len(ids) < 200
        constraint.accept(token_id)
        ids.append(token_id)
    assert not {*ids} & {*tokenizer.added_tokens_decoder}
    return str(tokenizer.decode(ids))


@pytest.mark.parametrize(
    ("schema", "preferred", "expected"),
    [
        ({"type": "integer", "minimum": 1}, "01", "1" + "0" * 63),
        ({"type": "number", "minimum": 0, "maximum": 1}, "0.", "0." + "0" * 63),
        ({"type": "number"}, "e0", "0e" + "0" * 63),
        ({"type": "number", "exclusiveMinimum": 0, "maximum": 1}, "0.1", "0." + "0" * 63 + "1"),
        ({"type": "integer", "minimum": 1, "multipleOf": 100}, "1", "1" * 64 + "00"),
        ({"type": "array", "items": {"type": "integer"}, "maxItems": 2}, "9,", f"[{'9' * 64}, {'9' * 64}]"),
        ({"type": "string", "pattern": "^[0-9]+$"}, "7", f'"{"7" * 64}"'),
        # Strings and fixed lengths are not numbers, and keep all their digits.
        ({"type": "string", "maxLength": 100}, "7", f'"{"7" * 100}"'),
        ({"type": "string", "pattern": "^[0-9a-f]{1,100}$"}, "0", f'"{"0" * 100}"'),
        ({"type": "string", "pattern": "^[0-9]{68}$"}, "7", f'"{"7" * 68}"'),
    ],
    ids=lambda value: str(value)[:60],
)
def test_a_number_ends(schema: dict[str, Any], preferred: str, expected: str) -> None:
    assert generate(schema, preferred) == expected


def test_a_number_in_a_tool_call_ends() -> None:
    assert generate('start: "n:" /-?[0-9]+/ "}"', "5") == f"n:{'5' * 64}}}"


@pytest.mark.parametrize("value", ["</s>", "<think>", "a <s>b</s> ä"])
def test_a_schema_may_spell_a_control_token(value: str) -> None:
    schema = {"properties": {value: {"const": value}}, "required": [value], "additionalProperties": False}
    assert json.loads(generate({"type": "object", **schema}, "")) == {value: value}
    assert json.loads(generate({"type": "string", "pattern": f"^{value}$"}, "")) == value
