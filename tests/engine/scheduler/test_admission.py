"""Who is let in and how requests leave: overload, leaving early, cancellation, slow readers."""

from __future__ import annotations

import gc
import random
import weakref

import pytest
import torch
import trio
import trio.testing
from msgspec.structs import replace

from meshmoe.engine.backends.transformers import backend as backend_module
from meshmoe.engine.engine import open_engine
from meshmoe.engine.generation import Sender, TokenEvent
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.loaded_model import load_model
from meshmoe.engine.scheduler.scheduler import Scheduler
from tests.engine.support import Scattered, complete, edge, edge_pool, request, subset, until, with_engine


def test_programs_take_turns_in_the_engines_queue():
    async def test(engine):
        order = []

        async def one(program):
            async with engine.generate(replace(request(max_tokens=1), sender=Sender(program=program))) as events:
                await anext(events)
                order.append(program)

        first = engine.generate(request(max_tokens=500, ignore_eos=True))
        async with trio.open_nursery() as nursery, first as events:
            await anext(events)
            for number, program in enumerate("aaaabc", 1):
                nursery.start_soon(one, program)
                await until(lambda queued=number: engine.stats().queued == queued)
            assert engine.stats().active == 1
        assert "".join(order) == "abcaaa"
        assert engine.stats().queued == 0

    with_engine(test, active_max=1)


def test_leaving_early_ends_everything_at_once():
    async def test(engine):
        async with engine.generate(request(max_tokens=1000, ignore_eos=True)) as events:
            async for event in events:
                assert isinstance(event, TokenEvent)
                break
        assert engine.stats().active == 0
        await until(lambda: engine.compute.live == 0)
        written = engine.stats().tokens_written
        await trio.sleep(0.05)
        assert engine.stats().tokens_written == written

    with_engine(test)


def test_a_consumers_exception_comes_out_as_it_is():
    async def test(engine):
        with pytest.raises(ZeroDivisionError):
            async with engine.generate(request(max_tokens=1000)) as events:
                await anext(events)
                raise ZeroDivisionError
        assert engine.stats().active == 0

    with_engine(test)


@pytest.mark.parametrize("decode", ["lean", "generic"])
def test_cancellation_at_random_points_leaves_nothing_behind(decode, monkeypatch):
    model, whole = load_model(edge()[0], torch.float32, decode), edge_pool()
    caches = weakref.WeakSet()
    new_cache = backend_module.new_cache

    def watched(*arguments):
        cache = new_cache(*arguments)
        caches.add(cache)
        return cache

    monkeypatch.setattr(backend_module, "new_cache", watched)

    async def main():
        rng = random.Random(5)
        rest = [expert for expert in model.experts if rng.random() < 0.5]
        here = subset(whole, [expert for expert in model.experts if expert not in rest])
        async with open_engine(model, subset(whole, rest)) as peer:
            remote = Scattered([peer], 0.003)
            async with open_engine(model, here, remote, EngineLimits(active_max=4)) as engine:

                async def one(number):
                    options = {"max_tokens": 200, "ignore_eos": True}
                    with trio.move_on_after(rng.random() * 0.4):
                        if number % 3:
                            await complete(engine, tuple(range(3, 3 + 40 * (number % 5) + 1)), **options)
                        else:
                            async with engine.generate(request(**options)) as events:
                                async for _ in events:
                                    if rng.random() < 0.2:
                                        break

                with trio.fail_after(60):
                    while len(remote.calls) <= 20:  # a slow machine may end all 24 before their first layers
                        async with trio.open_nursery() as nursery:
                            for number in range(24):
                                nursery.start_soon(one, number)
                assert engine.stats().active == engine.stats().queued == 0
                await until(lambda: engine.compute.live == 0)
                assert engine.backend.blocks.used_bytes == 0
                assert not engine.compute.job_loop.jobs
                await until(lambda: remote.running == 0)  # an abandoned call ends a moment later
                await until(lambda: peer.compute.live == 0)
                await complete(engine, "still", max_tokens=2)
        remote.calls.clear()

    trio.run(main)
    gc.collect()
    assert not list(caches)


def test_a_slow_consumer_pauses_only_itself():
    async def test(engine):
        async with engine.generate(request(max_tokens=1000, ignore_eos=True)) as slow:
            await anext(slow)
            generation = engine._running[0]
            other = await complete(engine, "def read(self", max_tokens=40, ignore_eos=True)
            assert len(other.ids) == 40
            await until(lambda: generation.stats.completion_tokens >= 8)
            await trio.sleep(0.1)
            assert generation.stats.completion_tokens <= 1 + 8 + 1
            taken = [await anext(slow) for _ in range(30)]
            assert all(isinstance(event, TokenEvent) for event in taken)
        whole = await complete(engine, "The history of the", max_tokens=31, ignore_eos=True)
        assert [event.token_id for event in taken] == whole.ids[1:]

    with_engine(test, events_max=8)


def test_another_keys_prompt_passes_a_batch_in_steps_of_its_own_with_the_same_tokens(monkeypatch):
    steps = []
    forward = Scheduler._forward

    def noting(scheduler, batch, step):
        if step.chunks:
            steps.append({one.sender.key for one in step.requests})
        return forward(scheduler, batch, step)

    async def test(engine):
        async def tokens_of(key, seed, length):
            ids = tuple(random.Random(seed).choices(range(3, 288), k=length))
            asked = replace(request(max_tokens=4, ignore_eos=True), prompt_ids=ids, sender=Sender(key), cache_salt=key)
            async with engine.generate(asked) as events:
                return [event.token_id async for event in events if isinstance(event, TokenEvent)]

        alone = await tokens_of("alone", 0, 100)
        monkeypatch.setattr(Scheduler, "_forward", noting)
        async with trio.open_nursery() as nursery:
            for seed in range(1, 1000):
                nursery.start_soon(tokens_of, "batch", seed, 100)
            await until(lambda: steps)
            assert await tokens_of("chat", 0, 100) == alone
            assert engine.stats().queued > 0
            nursery.cancel_scope.cancel()
        assert {frozenset(keys) for keys in steps} == {frozenset(["batch"]), frozenset(["chat"])}

    with_engine(test)
