"""One step writes and one reads at a time, but where others wait for peers."""

from __future__ import annotations

import random
import time
from functools import partial

import pytest
import trio

from meshmoe.engine.engine import open_engine
from meshmoe.engine.generation import GenerationRequest, SamplingParams, TokenEvent
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.scheduler import step_plan
from meshmoe.engine.scheduler.scheduler import Scheduler
from tests.engine.support import Scattered, complete, edge, edge_pool, subset

RNG = random.Random(8)
WRITERS = [tuple(RNG.randrange(3, 4096) for _ in range(8)) for _ in range(6)]
LONG = [tuple(RNG.randrange(3, 4096) for _ in range(600)) for _ in range(2)]
TOKENS = dict.fromkeys(WRITERS, 60) | dict.fromkeys(LONG, 2)
"""The number of tokens that are compared, by prompt."""

ENDLESS = 900
UNPAUSED = EngineLimits(events_max=2 * ENDLESS)
"""Requests neither end nor pause while a loaded machine delays the trio thread."""


def wait_for_requests(scheduler, count):
    """Block the compute thread until so many requests have arrived."""
    deadline_s = time.monotonic() + 60
    while len(scheduler._requests) + len(scheduler._arrivals) < count:
        assert time.monotonic() < deadline_s
        time.sleep(0.001)


class Steps:
    """Notes every forward pass: its prompt rows, whether others decoded meanwhile, and how many were under way.

    The compute thread waits for the requests of `write_and_read`, or the first could end before the last arrive.
    """

    def __init__(self, monkeypatch):
        self.under_way = 0
        self.most = 0
        self.wants_long_prompts = False
        self.chunks: list[tuple[int, bool]] = []
        self.seconds: set[tuple[bool, float]] = set()
        forward, within = Scheduler._forward, step_plan.affordable_rows

        def counted(which, batch, step):
            if not self.most:
                wait_for_requests(which, len(WRITERS))
            if not self.wants_long_prompts and all(len(one.emitter.ids) > 12 for one in which._requests):
                self.wants_long_prompts = True
                wait_for_requests(which, len(TOKENS))
            self.under_way += 1
            self.most = max(self.most, self.under_way)
            if step.chunks:
                self.chunks.append((sum(step.chunks), any(request.decoding for request in which._requests)))
            try:
                return forward(which, batch, step)
            finally:
                self.under_way -= 1

        def asked(backend, times, seconds, beside):
            self.seconds.add((beside, seconds))
            return within(backend, times, seconds, beside)

        monkeypatch.setattr(Scheduler, "_forward", counted)
        monkeypatch.setattr(step_plan, "affordable_rows", asked)


async def write_and_read(engine, steps):
    """The first tokens of several requests, which go on decoding until the long prompts have been prefilled."""
    found = {prompt: [] for prompt in TOKENS}

    async def one(prompt, tokens):
        sampling = SamplingParams(max_tokens=tokens, ignore_eos=True)
        async with engine.generate(GenerationRequest(prompt_ids=prompt, sampling=sampling)) as events:
            async for event in events:
                if isinstance(event, TokenEvent):
                    found[prompt].append(event.token_id)

    with trio.fail_after(100):
        async with trio.open_nursery() as nursery:
            for prompt in WRITERS:
                nursery.start_soon(one, prompt, ENDLESS)
            while not steps.wants_long_prompts:
                await trio.sleep(0.001)
            for prompt in LONG:
                nursery.start_soon(one, prompt, TOKENS[prompt])
            while any(len(found[prompt]) < tokens for prompt, tokens in TOKENS.items()):
                await trio.sleep(0.001)
            nursery.cancel_scope.cancel()
    return {prompt: found[prompt][:tokens] for prompt, tokens in TOKENS.items()}


@pytest.fixture(scope="module")
def expected():
    async def main():
        async with open_engine(edge()[1], edge_pool()) as engine:
            return {
                prompt: (await complete(engine, prompt, max_tokens=tokens, ignore_eos=True)).ids
                for prompt, tokens in TOKENS.items()
            }

    return trio.run(main)


def test_prompts_are_read_beside_steps_that_write_one_at_a_time(monkeypatch, expected):
    async def main():
        async with open_engine(edge()[1], edge_pool(), limits=UNPAUSED) as engine:
            return await write_and_read(engine, steps)

    steps = Steps(monkeypatch)
    assert trio.run(main) == expected
    assert steps.most == 2
    beside = [rows for rows, writing in steps.chunks if writing]
    assert sum(beside) > 100, "prompts were read beside writers"
    assert beside[0] < 20, "the first piece, of unknown cost, is short"
    assert step_plan.CHUNK_ALONE_S not in {seconds for beside, seconds in steps.seconds if beside}


@pytest.mark.slow
def test_where_steps_wait_for_peers_another_goes_on_meanwhile(monkeypatch, expected):
    model, whole = edge()[1], edge_pool()
    chance = random.Random(3)
    here = subset(whole, [expert for expert in model.experts if chance.random() < 0.5])

    async def main():
        async with (
            open_engine(model, whole) as peer,
            open_engine(model, here, Scattered([peer], 0.005), UNPAUSED) as engine,
        ):
            return await write_and_read(engine, steps)

    steps = Steps(monkeypatch)
    assert trio.run(main) == expected
    assert 1 < steps.most <= step_plan.WORKERS


def test_a_step_that_is_stuck_does_not_keep_others_from_writing():
    model, whole = edge()[1], edge_pool()
    slow = WRITERS[0]
    stuck = trio.Event()
    free = trio.Event()
    here = subset(whole, [expert for expert in model.experts if expert.layer])

    class Stuck(Scattered):
        """Answers, once asked by the first writer's step, when the others have ended."""

        async def compute(self, call):
            if call.decode and not stuck.is_set():
                stuck.set()
                await free.wait()
            return await super().compute(call)

    async def main():
        async with open_engine(model, whole) as peer, open_engine(model, here, Stuck([peer], 0.0)) as engine:
            with trio.fail_after(60):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(partial(complete, engine, slow, max_tokens=40))
                    await stuck.wait()
                    await complete(engine, WRITERS[1], max_tokens=40)
                    free.set()

    trio.run(main)
