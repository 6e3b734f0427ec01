"""Waits for local models, and computes the tokens that they must generate."""

import trio

from meshmoe.engine.generation import SamplingParams
from tests.node.support import READY_TIMEOUT_S, written_alone


async def until(condition):
    with trio.fail_after(READY_TIMEOUT_S):
        while not condition():
            await trio.sleep(0.02)


def loaded(node):
    return [entry.key.name for entry in node.models.table.local_entries]


async def expected_tokens(path, model):
    greedy = SamplingParams(max_tokens=8, ignore_eos=True, logprobs=0)
    (tokens,) = await written_alone(path, [tuple(model.tokenizer.encode("Hello"))], [greedy])
    return [token for token, _ in tokens]
