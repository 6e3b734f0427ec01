"""Where a text of a prescribed form may end."""

from __future__ import annotations

import json
from typing import Any
from unittest.mock import Mock

import pytest
import torch
import trio
from llguidance import LLParserLimits
from trio.testing import MockClock

from meshmoe.chat.tools import compiling
from meshmoe.core.errors import MeshmoeError, RequestError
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


def test_a_refusal_names_the_keyword_and_does_not_quote_a_grammar():
    with pytest.raises(RequestError, match=r"^response_format, tools: contains at # cannot be enforced$"):
        generate({"type": "array", "contains": {"const": 1}}, "a")
    with pytest.raises(RequestError, match="too complex") as refused:
        generate('start: "secret" missing', "a")
    assert "secret" not in str(refused.value)


class Cache:
    """A cache of grammars whose lexers have room for few states. It counts how often it compiles."""

    def __init__(self, monkeypatch):
        monkeypatch.setattr(compiling, "_LIMITS", LLParserLimits(max_lexer_states=100))
        self.compile = Mock(wraps=compiling.compile_grammar)
        monkeypatch.setattr("meshmoe.engine.sampling.grammar.compile_grammar", self.compile)
        self._tokenizer = byte_tokenizer()
        self._grammars = Grammars(self._tokenizer, len(self._tokenizer), {self._tokenizer.eos_token_id})

    def begin(self):
        grammar = "start: /(" + "|".join(f"{letter}{{1,500}}" for letter in "abcd") + ")!/"
        return trio.run(self._grammars.constraint, grammar, clock=MockClock())

    def follow(self, constraint, text):
        """Generate a text, and return whether that completes the output."""
        for token_id in self._tokenizer.encode(text, add_special_tokens=False):
            assert constraint.allow(torch.zeros(len(self._tokenizer)))[token_id] == 0
            constraint.accept(token_id)
        return constraint.complete


def test_a_repeated_grammar_is_compiled_once(monkeypatch):
    cache = Cache(monkeypatch)
    assert all(cache.follow(cache.begin(), "aa!") for _ in range(3))
    assert cache.compile.call_count == 1


def test_a_request_that_exceeds_the_lexers_limits_harms_no_other(monkeypatch):
    cache = Cache(monkeypatch)
    running = cache.begin()
    cache.follow(running, "bb")
    with pytest.raises(RequestError, match="too complex"):
        cache.follow(cache.begin(), "a" * 400)
    assert cache.follow(running, "bbb!")
    cache.compile.reset_mock()
    assert all(cache.follow(cache.begin(), "cc!") for _ in range(3))
    assert cache.compile.call_count == 1


def test_the_lexer_states_of_requests_do_not_add_up(monkeypatch):
    cache = Cache(monkeypatch)
    assert all(cache.follow(cache.begin(), letter * 60 + "!") for letter in "abcd")
    assert cache.compile.call_count > 1, "a shared lexer has been full"


def outcomes_in_a_queue(monkeypatch, compile_s):
    """Ask for some grammars at once, each of which takes the given virtual time to compile."""
    tokenizer = byte_tokenizer()
    grammars = Grammars(tokenizer, len(tokenizer), {tokenizer.eos_token_id})
    outcomes = {}

    async def run_slowly(function, *arguments, **_):
        await trio.sleep(compile_s[json.loads(arguments[0])["const"]] if arguments else 0)
        return function(*arguments)

    async def ask(number):
        await trio.sleep(number / 1000)
        try:
            await grammars.constraint(json.dumps({"const": number}))
            outcomes[number] = 200
        except MeshmoeError as error:
            outcomes[number] = error.http_status

    async def ask_all():
        async with trio.open_nursery() as nursery:
            for number in range(len(compile_s)):
                nursery.start_soon(ask, number)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_slowly)
    trio.run(ask_all, clock=MockClock(autojump_threshold=0))
    return [outcomes[number] for number in range(len(compile_s))]


@pytest.mark.parametrize(
    ("compile_s", "statuses"),
    [([9, 9, 9, 9], [200] * 4), ([9, 9, 9, 9, 0], [200, 200, 200, 200, 429]), ([11, 0], [400, 200])],
)
def test_only_its_own_compiling_counts_against_a_schema(monkeypatch, compile_s, statuses):
    assert outcomes_in_a_queue(monkeypatch, compile_s) == statuses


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
        ({"type": "number"}, "e0", "0e00"),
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
