"""Requests never take more than the free memory, wait for each other, and always end."""

from contextlib import suppress
from random import Random
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from meshmoe.core.errors import CapacityError, OverloadedError
from meshmoe.core.system import Memory
from meshmoe.node.serving import request_memory
from meshmoe.node.serving.request_memory import WAIT_S_MAX, RequestMemory

MIB = 1 << 20


@pytest.fixture
def machine(monkeypatch):
    """A limit of 2 GiB, of which 500 MiB are free and 100 MiB are promised to models."""
    state = SimpleNamespace(free_bytes=500 * MIB, is_limited=True)
    monkeypatch.setattr(request_memory, "memory", lambda: Memory(2048 * MIB, state.free_bytes))
    monkeypatch.setattr(request_memory, "is_memory_limited", lambda: state.is_limited)
    monkeypatch.setattr(request_memory, "gc", SimpleNamespace(collect=lambda: None))
    monkeypatch.setattr(request_memory, "system", SimpleNamespace(release_free_memory=lambda: None))
    state.memory = RequestMemory(lambda: 100 * MIB)
    return state


def run_all(*tasks):
    async def main():
        async with trio.open_nursery() as nursery:
            for task in tasks:
                nursery.start_soon(task)

    trio.run(main, clock=MockClock(autojump_threshold=0))


@pytest.mark.parametrize("seed", range(5))
def test_a_crowd_is_answered_within_the_free_memory(machine, seed):
    rng = Random(seed)
    promised = []

    async def ask():
        with machine.memory.lease() as lease:
            await lease.for_reading(rng.randrange(24 * MIB))
            await trio.sleep(rng.random())
            async with lease.grown(rng.randrange(150 * MIB)):
                promised.append(machine.memory.promised_bytes)
                await trio.sleep(rng.random())
            await trio.sleep(20 * rng.random())

    run_all(*[ask] * 200)
    assert (len(promised), machine.memory.promised_bytes) == (200, 0)
    assert 200 * MIB < max(promised) <= 400 * MIB


def test_a_long_response_gets_large_requests_refused_and_delays_no_small_one(machine):
    async def respond():
        with machine.memory.lease() as lease:
            await lease.for_reading(40 * MIB)
            await trio.sleep(1000)

    async def ask():
        await trio.sleep(1)
        with machine.memory.lease() as lease, pytest.raises(OverloadedError):
            await lease.for_reading(40 * MIB)
        assert trio.current_time() == 1 + WAIT_S_MAX

    async def ask_briefly():
        await trio.sleep(2)
        with machine.memory.lease() as lease:
            await lease.for_reading(10_000)
        assert trio.current_time() == 2

    run_all(respond, ask, ask, ask_briefly)


def test_requests_that_all_want_more_do_not_wait_for_each_other(machine):
    answered = []

    async def ask():
        with machine.memory.lease() as lease, suppress(OverloadedError):
            await lease.for_reading(20 * MIB)
            await trio.sleep(1)
            await lease.grow(300 * MIB)
            answered.append(trio.current_time())

    run_all(ask, ask)
    assert answered == [1]


@pytest.mark.parametrize("is_limited", [False, True])
def test_only_a_limit_refuses_a_lone_request(machine, is_limited):
    machine.is_limited = is_limited
    machine.free_bytes = 0
    refusals = []

    async def ask():
        with machine.memory.lease() as lease:
            await lease.for_reading(20 * MIB)  # Paged weights leave nothing free, and must not stop all requests.
            try:
                await lease.for_decoding(b"[" + b"{}," * (2 * MIB) + b"{}]")
            except CapacityError as error:
                refusals.append("raise --memory" in str(error))

    run_all(ask)
    assert refusals == [True] * is_limited
