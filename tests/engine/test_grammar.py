"""Where a text of a prescribed form may end."""

from __future__ import annotations

import torch
import trio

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
