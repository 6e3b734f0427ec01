"""A grammar accepts the valid turns that a published template renders, and only calls that fit their schemas."""

from itertools import product
from random import Random

import pytest

from meshmoe.chat.tools.model_formats import tool_format_of
from tests.chat.templates.published import can_write, tokenizers
from tests.chat.templates.turns import Talk, damaged

pytestmark = pytest.mark.agents

SEEDS = range(2)


def talks():
    """Yield a template's name, a chat and its randomness. The second chat's vocabulary has no added tokens."""
    for name, tokenizer in tokenizers():
        form = tool_format_of(tokenizer)
        if form is not None and form.calls_tools:
            for seed in SEEDS:
                rng = Random(f"{name} {seed}")
                yield name, Talk(tokenizer, rng, adds_tokens=seed != 1), rng


def test_a_grammar_accepts_every_valid_turn():
    found = []
    for name, talk, _ in talks():
        for text, count, reasoning in product(("", "1 < 2, {so} wait."), range(3), (None, "Hm.")):
            calls = talk.calls(count)
            if not all(can_write(name, arguments) for _, arguments in calls) or not (text or calls):
                continue
            opening, turn = talk.turn(text, calls, reasoning)
            choices = ["auto", *["required"] * (not text), *["none"] * (not calls)]
            if reasoning and "Apriel" in name:  # Its reasoning has no markers that we know, so it counts as text.
                choices = ["auto"]
            refusals = {choice: talk.refusal(opening, turn, choice) for choice in choices}
            found += [(name, choice, end, turn) for choice, end in refusals.items() if end is not None]
    assert found == []


def test_every_call_that_a_grammar_accepts_fits_its_schema():
    found = []
    checked = 0
    for name, talk, rng in talks():
        for text, wrong in product(("", "Wait."), (0.0, 0.15, 0.15)):
            opening, turn = talk.turn(text, talk.calls(2, wrong))
            outputs = [turn] if wrong else [turn, *(damaged(rng, turn) for _ in range(12))]
            for output, choice, is_spelled in product(outputs, ("auto", "required"), (False, True)):
                if talk.refusal(opening, output, choice, is_spelled=is_spelled) is None:
                    calls = talk.parsed(opening, output)
                    checked += len(calls)
                    found += [(name, choice, is_spelled, call, output) for call in calls if not talk.fits(*call)]
    assert found == []
    assert checked > 1000
