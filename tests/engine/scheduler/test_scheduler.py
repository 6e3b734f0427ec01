"""Requests that advance together write what each writes alone, in whatever room there is."""

from __future__ import annotations

import random
import threading

import pytest
import torch
import trio
import trio.testing

from meshmoe.core.errors import RequestError
from meshmoe.core.ids import ExpertId
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.engine.backends.peer_calls import PeerCalls
from meshmoe.engine.engine import open_engine
from meshmoe.engine.generation import FinishEvent, GenerationRequest
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.runtime.thread import ComputeError
from meshmoe.engine.sampling.sampler import SamplingParams
from meshmoe.engine.scheduler.request import TokenEmitter
from meshmoe.engine.scheduler.scheduler import Scheduler
from meshmoe.engine.speculative import parse_draft_mode
from tests.engine.support import Scattered, complete, edge, edge_pool, subset
from tests.variants import slow_except

RNG = random.Random(8)
PROMPTS = [tuple(RNG.randrange(3, 4096) for _ in range(RNG.choice((1, 5, 30, 100)))) for _ in range(12)]
OPTIONS = {"max_tokens": 24, "ignore_eos": True, "logprobs": 0}


def block_bytes(model):
    return 32 * model.native.token_bytes


def together(dtype, limits, prompts=PROMPTS, pool=None, remote=None):
    """Texts and log-probabilities of requests that come at about the same time, and the engine's last figures."""

    async def main():
        found = {}
        async with open_engine(edge(dtype)[1], pool or edge_pool(dtype), remote, limits) as engine:

            async def one(at):
                await trio.sleep(0.002 * (at % 5))
                result = await complete(engine, prompts[at], **OPTIONS)
                found[at] = (result.ids, result.logprobs, result.finish.stats)

            with trio.fail_after(100):
                async with trio.open_nursery() as nursery:
                    for at in range(len(prompts)):
                        nursery.start_soon(one, at)
            assert engine.backend.blocks.used_bytes == 0
        return [found[at] for at in range(len(prompts))]

    return trio.run(main)


@pytest.fixture(scope="module", params=slow_except([torch.float32, torch.bfloat16], torch.bfloat16))
def alone(request):
    return request.param, together(request.param, EngineLimits(active_max=1))


def same(found, alone):
    return [(ids, logprobs) for ids, logprobs, _ in found] == [(ids, logprobs) for ids, logprobs, _ in alone]


@pytest.mark.slow
def test_all_at_once(alone):
    dtype, expected = alone
    found = together(dtype, EngineLimits(active_max=16, drafts=parse_draft_mode("off")))  # steps are counted
    assert same(found, expected)
    for (ids, _, stats), prompt in zip(found, PROMPTS, strict=True):
        assert stats.decode_tokens == len(ids) - 1 >= stats.decode_steps  # drafts may save some
        assert stats.prompt_tokens == len(prompt)


def test_several_threads_write_the_same_texts(alone):
    dtype, expected = alone
    assert same(together(dtype, EngineLimits(active_max=16, threads=3)), expected)


def test_requests_are_preempted_in_a_small_kv_cache(alone, monkeypatch):
    dtype, expected = alone
    budget = 7 * block_bytes(edge(dtype)[1])
    most = []
    postprocess = Scheduler._postprocess

    def noting(scheduler, output):
        most.append(scheduler._backend.blocks.used_bytes)
        postprocess(scheduler, output)

    monkeypatch.setattr(Scheduler, "_postprocess", noting)
    found = together(dtype, EngineLimits(active_max=16, kv_cache_bytes=budget))
    assert same(found, expected)
    assert 0.5 * budget < max(most) <= budget


@pytest.mark.slow
def test_over_a_mesh(alone):
    dtype, expected = alone
    model, whole = edge(dtype)[1], edge_pool(dtype)
    rng = random.Random(3)
    here = subset(whole, [expert for expert in model.experts if rng.random() < 0.6])

    async def main():
        async with open_engine(model, whole) as peer:
            remote = Scattered([peer], 0.002)
            async with open_engine(model, here, remote, EngineLimits(active_max=16)) as engine:
                found = [None] * len(PROMPTS)

                async def one(at):
                    result = await complete(engine, PROMPTS[at], **OPTIONS)
                    found[at] = (result.ids, result.logprobs, result.finish.stats)

                with trio.fail_after(100):
                    async with trio.open_nursery() as nursery:
                        for at in range(len(PROMPTS)):
                            nursery.start_soon(one, at)
            return found, remote.calls

    found, calls = trio.run(main)
    assert same(found, expected)
    assert max(len(call.hidden) for call in calls if call.decode) > 1, "one call for several requests"
    rounds = sum(stats.decode_rounds for _, _, stats in found)
    assert sum(call.decode for call in calls) < rounds / 2, "each call serves several requests"


def test_a_text_that_begins_like_another_is_not_read_again():
    prompt = PROMPTS[0] * 20 + tuple(range(100, 200))

    async def main():
        async with open_engine(edge()[1], edge_pool()) as engine:
            first = await complete(engine, prompt, **OPTIONS)
            again = await complete(engine, prompt, **OPTIONS)
            longer = await complete(engine, (*prompt, *first.ids, 7), **OPTIONS)
            return first, again, longer, engine.routing.take()

    first, again, longer, steps = trio.run(main)
    assert (again.ids, again.logprobs) == (first.ids, first.logprobs)
    assert first.finish.stats.shared_tokens == 0
    assert again.finish.stats.shared_tokens == (len(prompt) - 1) // 32 * 32
    # Its answer has been read, too, but for the last token.
    assert longer.finish.stats.shared_tokens == (len(prompt) + len(first.ids) - 1) // 32 * 32
    read = sum(len(p) - r.finish.stats.shared_tokens for p, r in ((prompt, first), (prompt, again)))
    read += len(prompt) + len(first.ids) + 1 - longer.finish.stats.shared_tokens
    assert sum(len(step.sets) for step in steps if not step.decode) == read


def test_a_prompt_that_can_never_fit_in_the_kv_cache():
    async def main():
        limits = EngineLimits(kv_cache_bytes=4 * block_bytes(edge()[1]))
        async with open_engine(edge()[1], edge_pool(), None, limits) as engine:
            with pytest.raises(RequestError, match=r"has 100 tokens; .* holds 96 tokens.*--context"):
                await complete(engine, (5,) * 100)
            assert len((await complete(engine, (5,) * 80, ignore_eos=True)).ids) == 16

    trio.run(main)


def test_a_cancel_between_asking_a_peer_and_waiting_for_it_is_not_lost(monkeypatch):
    cancelled, wait, answered = threading.Event(), PeerCalls.wait, []

    def wait_late(*args):
        cancelled.wait(30)
        return wait(*args)

    class Slow:
        asked = trio.Event()

        async def compute(self, call):
            self.asked.set()
            await trio.sleep(20)
            answered.append(call.layer)
            return {}

    async def main():
        async with open_engine(edge()[1], ExpertPool(1 << 20), Slow()) as engine, trio.open_nursery() as nursery:
            nursery.start_soon(complete, engine, PROMPTS[0])
            await Slow.asked.wait()
            nursery.cancel_scope.cancel()
            with trio.CancelScope(shield=True):
                await trio.testing.wait_all_tasks_blocked()
            cancelled.set()

    monkeypatch.setattr(PeerCalls, "wait", wait_late)
    trio.run(main)
    assert not answered


def test_cancelling_all_of_a_step_ends_its_call_to_peers():
    class Never:
        running = 0

        async def compute(self, call):
            self.running += 1
            try:
                await trio.sleep_forever()
            finally:
                self.running -= 1

    async def main():
        remote = Never()
        async with open_engine(edge()[1], ExpertPool(1 << 20), remote) as engine:
            for _ in range(3):
                async with trio.open_nursery() as nursery:
                    for prompt in PROMPTS[:3]:
                        nursery.start_soon(complete, engine, prompt)
                    with trio.fail_after(30):
                        while not remote.running:
                            await trio.sleep(0.01)
                    nursery.cancel_scope.cancel()
                with trio.fail_after(30):
                    while remote.running or engine.compute.live:
                        await trio.sleep(0.01)

    trio.run(main)


def test_a_text_that_the_end_of_the_engine_cuts_off_does_not_end_like_a_whole_one():
    async def main():
        request = GenerationRequest(prompt_ids=PROMPTS[0], sampling=SamplingParams(ignore_eos=True))
        found = []

        async def write(engine):
            with pytest.raises(ComputeError, match="stopping"):
                async with engine.generate(request) as events:
                    async for event in events:
                        found.append(event)

        async with trio.open_nursery() as nursery, open_engine(edge()[1], edge_pool()) as engine:
            nursery.start_soon(write, engine)
            with trio.fail_after(30):
                while not found:
                    await trio.sleep(0.001)
        assert not isinstance(found[-1], FinishEvent)

    trio.run(main)


def test_those_that_cannot_be_sampled_cost_the_others_no_token(monkeypatch):
    take = TokenEmitter.take
    prompts = [tuple(range(10 * i + 3, 10 * i + 8)) for i in range(8)]
    failing = {prompts[3]: 0, prompts[5]: 7}
    """After how many tokens."""

    def fail_for_some(writer, choice, *, last):
        if len(writer.ids) - 5 >= failing.get(tuple(writer.ids[:5]), 100):
            raise RequestError("its form is too complex")
        return take(writer, choice, last=last)

    expected = together(torch.float32, EngineLimits(active_max=1), prompts)
    monkeypatch.setattr(TokenEmitter, "take", fail_for_some)

    async def main():
        found = {}
        async with open_engine(edge()[1], edge_pool()) as engine:

            async def one(at):
                try:
                    result = await complete(engine, prompts[at], **OPTIONS)
                    found[at] = (result.ids, result.logprobs)
                except RequestError as error:
                    found[at] = str(error)

            with trio.fail_after(100):
                async with trio.open_nursery() as nursery:
                    for at in range(len(prompts)):
                        nursery.start_soon(one, at)
        return found

    found = trio.run(main)
    assert found.pop(3) == found.pop(5) == "its form is too complex"
    assert found == {at: (ids, logprobs) for at, (ids, logprobs, _) in enumerate(expected) if at not in (3, 5)}


def test_one_that_fails_does_not_take_the_others_along():
    whole = edge_pool()
    lacking = ExpertId(5, 3)
    pool = subset(whole, [expert for expert in edge()[1].experts if expert != lacking])

    async def main():
        outcomes = []
        async with open_engine(edge()[1], pool) as engine:

            async def one(prompt):
                try:
                    outcomes.append((await complete(engine, prompt, max_tokens=2, ignore_eos=True)).ids)
                except Exception as error:
                    outcomes.append(str(error))

            async with trio.open_nursery() as nursery:
                for prompt in PROMPTS:
                    nursery.start_soon(one, prompt)
        return outcomes

    outcomes = trio.run(main)
    failed = [found for found in outcomes if isinstance(found, str)]
    assert all("experts 5/3" in found for found in failed)
    assert 0 < len(failed) < len(PROMPTS)
