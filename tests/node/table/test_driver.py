"""Loading and unloading, with stand-in models on a simulated clock."""

import gc
import math
import time
import weakref
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import wraps
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import trio
from trio.testing import MockClock

from meshmoe.core.errors import CapacityError, CheckpointError, NotReadyError
from meshmoe.core.resources import Memory
from meshmoe.mesh.table.events import Request
from meshmoe.mesh.table.machine import ModelTable
from meshmoe.node.local.catalog import Weights
from meshmoe.node.serving import account
from meshmoe.node.serving.account import Usage
from meshmoe.node.serving.request_memory import RequestMemory
from meshmoe.node.table import driver
from meshmoe.node.table import runner as running
from meshmoe.node.table.driver import FREE_BYTES_MIN, TableDriver

A, B, C = (Weights(name, Path(name), "generate", 100, 0, "") for name in "abc")
HUGE = Weights("huge", Path(), "generate", 1000, 0, "")
LOAD_S = 2.0


class Machine:
    """Has a table with memory for two of the models, and logs what happens to them."""

    def __init__(self):
        self.log, self.broken, self.promised_bytes, self.total_bytes = [], None, 0, 250
        self.models = TableDriver(ModelTable(300.0, None))
        measure = self.models.measure
        self.models.measure = lambda: replace(measure(), promised_bytes=self.promised_bytes)
        self.used_bytes = 0

    @asynccontextmanager
    async def open(self, runner):
        entry = runner.key
        await runner.reserve(entry.size_bytes)
        await trio.sleep(LOAD_S)
        if self.broken is not None:
            raise self.broken
        self.log.append(f"+{entry.name}")
        self.used_bytes += entry.size_bytes
        try:
            runner.account.track("weights", lambda: Usage(entry.size_bytes, vram_bytes=entry.size_bytes))
            yield SimpleNamespace(name=entry.name)
        finally:
            self.used_bytes -= entry.size_bytes
            self.log.append(f"-{entry.name}")

    async def ask(self, entry, keep_alive_s=None, takes_s=1.0):
        async with self.models.use(Request(entry), keep_alive_s) as model:
            assert model.name == entry.name
            await trio.sleep(takes_s)
            assert self.log.count(f"+{entry.name}") > self.log.count(f"-{entry.name}"), "it was unloaded while in use"


@pytest.fixture
def machine(monkeypatch):
    made = Machine()
    monkeypatch.setattr(driver, "memory", lambda: Memory(0, FREE_BYTES_MIN + made.total_bytes - made.used_bytes))
    monkeypatch.setattr(running, "free_memory", lambda _: None)
    return made


def simulated(test):
    """Run an async test beside its machine's table, on a clock that skips all waiting."""

    async def main(arguments):
        machine = arguments["machine"]
        async with trio.open_nursery() as machine.nursery:
            await machine.nursery.start(machine.models.run, machine.open)
            await test(**arguments)
            machine.nursery.cancel_scope.cancel()

    return wraps(test)(lambda **arguments: trio.run(main, arguments, clock=MockClock(autojump_threshold=0)))


@simulated
async def test_concurrent_requests_share_one_load_even_if_the_first_gives_up(machine):
    async with trio.open_nursery() as requests:
        with trio.move_on_after(LOAD_S / 2):
            await machine.ask(A)
        for _ in range(3):
            requests.start_soon(machine.ask, A)
    assert machine.log == ["+a"]


@simulated
async def test_a_model_is_unloaded_when_it_has_been_idle_for_its_time(machine):
    await machine.ask(A, takes_s=1000)
    await trio.sleep(299)
    await machine.ask(A, keep_alive_s=10)
    await machine.ask(B, keep_alive_s=math.inf)
    assert machine.log == ["+a", "+b"]
    await trio.sleep(8)
    assert machine.log == ["+a", "+b", "-a"]
    await trio.sleep(80_000)
    assert list(map(machine.models.expires_s, machine.models.loaded)) == [None]


@simulated
async def test_a_model_in_use_is_not_reported_as_expired(machine):
    machine.nursery.start_soon(machine.ask, A, None, 1000)
    await trio.sleep(900)
    earliest_s = time.time() + 299
    assert machine.models.expires_s(A) >= earliest_s


@simulated
async def test_a_request_right_after_one_with_no_keep_alive_gets_a_loaded_model(machine):
    for _ in range(3):
        await machine.ask(A, keep_alive_s=0)
    await trio.sleep(1)
    assert not machine.models.machine.entries


@simulated
async def test_the_least_recently_used_model_is_unloaded_first(machine):
    for entry in (A, B, A, C):
        await machine.ask(entry, keep_alive_s=math.inf)
    assert machine.log == ["+a", "+b", "-b", "+c"]


@simulated
async def test_a_model_that_cannot_fit_unloads_nothing_and_names_the_missing_bytes(machine):
    await machine.ask(A)
    with pytest.raises(CapacityError, match=r"\(750 bytes\) are missing"):
        await machine.ask(HUGE)
    assert machine.log == ["+a"]


@simulated
async def test_models_in_use_stay_and_are_named(machine):
    machine.nursery.start_soon(machine.ask, A, None, 100)
    machine.nursery.start_soon(machine.ask, B, None, 100)
    await trio.sleep(10)
    with pytest.raises(CapacityError, match=r"\(50 bytes\) are missing.*requests to (a, b|b, a) to finish"):
        async with machine.models.use(Request(C, may_wait=False)):
            pass
    assert not await machine.models.unload("a")
    await trio.sleep(100)
    assert machine.log[2:] == ["-a"]


@simulated
async def test_a_model_waits_for_busy_ones_and_is_not_overtaken(machine):
    machine.total_bytes = 150
    async with trio.open_nursery() as requests:
        for entry, takes_s in ((A, 100), (B, 1), (A, 1000)):
            requests.start_soon(machine.ask, entry, None, takes_s)
            await trio.sleep(10)
    assert machine.log == ["+a", "-a", "+b", "-b", "+a"]


@simulated
async def test_two_models_that_are_asked_for_at_once_follow_an_idle_one(machine):
    machine.total_bytes = 150
    await machine.ask(A)
    async with trio.open_nursery() as requests:
        for entry in (B, C):
            requests.start_soon(machine.ask, entry)
    assert [step[0] for step in machine.log] == list("+-+-+")


@simulated
async def test_a_small_model_passes_a_large_one_that_waits(machine):
    machine.total_bytes = 150
    machine.nursery.start_soon(machine.ask, A, None, 100)
    await trio.sleep(10)
    machine.nursery.start_soon(machine.ask, B)
    await trio.sleep(10)
    await machine.ask(replace(C, size_bytes=30))
    assert machine.log == ["+a", "+c"]
    await trio.sleep(100)
    assert machine.log[2:] == ["-a", "+b"]


@simulated
async def test_a_load_that_stalls_blocks_only_a_model_that_needs_its_memory(machine):
    @asynccontextmanager
    async def open_model(runner):
        entry = runner.key
        if entry == A:
            await runner.reserve(entry.size_bytes)
            await trio.sleep(200)
        async with machine.open(runner) as model:
            yield model

    machine.models = TableDriver(ModelTable(300.0, None))
    await machine.nursery.start(machine.models.run, open_model)
    for entry in (A, replace(C, size_bytes=200)):
        machine.nursery.start_soon(machine.ask, entry)
        await trio.sleep(1)
    for _ in range(3):
        await machine.ask(B, keep_alive_s=0)
    assert [step for step in machine.log if step != "-b"] == ["+b"] * 3
    await trio.sleep(250)
    assert machine.log[6:] == ["+a", "-a", "+c"]


@simulated
async def test_waiting_requests_take_no_steps(machine, monkeypatch):
    machine.total_bytes = 150
    for entry, count in ((A, 1), (B, 1), (A, 200)):
        for _ in range(count):
            machine.nursery.start_soon(machine.ask, entry, None, 1000)
        await trio.sleep(10)
    woken = set()
    trio.lowlevel.add_instrument(type("Steps", (), {"before_task_step": lambda _, task: woken.add(task)})())
    await trio.sleep(100)
    assert len(woken) < 5


@simulated
async def test_an_idle_model_gives_up_its_vram(machine):
    @asynccontextmanager
    async def open_on_gpu(runner):
        await runner.free_vram(lambda: bool(machine.used_bytes))
        async with machine.open(runner) as model:
            yield model

    machine.models = TableDriver(ModelTable(math.inf, None))
    await machine.nursery.start(machine.models.run, open_on_gpu)
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(trio.to_thread, "run_sync", _at_once)
        await machine.ask(A)
        await machine.ask(B)
    assert machine.log == ["+a", "-a", "+b"]


@simulated
async def test_an_open_model_books_more_within_the_budget(machine):
    runners = {}

    def open_model(runner):
        runners[runner.key] = runner
        return machine.open(runner)

    machine.models = TableDriver(ModelTable(math.inf, 220))
    await machine.nursery.start(machine.models.run, open_model)
    await machine.ask(B)
    async with machine.models.use(Request(A)):
        with patch.object(account, "SMALL_LEASE_BYTES", 0):
            async with runners[A].account.lease("images", 50):
                assert (machine.log, runners[A].entry.memory_bytes) == (["+b", "+a", "-b"], 150)
                with pytest.raises(CapacityError, match=r"\(30 bytes\) are missing: raise --local-memory"):
                    async with runners[A].account.lease("images", 100):
                        pass
    await machine.ask(replace(C, size_bytes=120))
    assert machine.log[3:] == ["+c"]


async def _at_once(function):
    return function()


@simulated
async def test_the_wait_and_the_queue_are_bounded(machine, monkeypatch):
    machine.total_bytes = 150
    machine.nursery.start_soon(machine.ask, A, None, 1000)
    await trio.sleep(10)
    with pytest.raises(NotReadyError, match="b needs memory that requests to a hold, and this request has waited"):
        await machine.ask(B)
    await machine.ask(A)
    assert (machine.log, machine.models.machine.waiting_count) == (["+a"], 0)
    monkeypatch.setattr("meshmoe.mesh.table.machine.WAITING_MAX", 1)
    machine.nursery.start_soon(machine.ask, B)
    await trio.sleep(1)
    with pytest.raises(NotReadyError, match="1 requests are waiting already"):
        await machine.ask(B)


@simulated
async def test_memory_that_the_mesh_will_take_is_left_to_it(machine):
    machine.promised_bytes = 151
    with pytest.raises(CapacityError, match=r"\(1 bytes\) are missing.*--local-memory"):
        await machine.ask(A)


@simulated
async def test_memory_that_is_promised_to_request_bodies_is_left_to_them(machine):
    await machine.ask(A)
    bodies = RequestMemory()
    machine.models.request_bytes = bodies.large_bytes
    machine.total_bytes += 1 << 20
    with bodies.lease() as lease:
        bodies.resize_now(lease, (1 << 20) + 51)
        await machine.ask(B)
    assert machine.log == ["+a", "-a", "+b"]


@simulated
async def test_the_budget_holds_although_more_is_free(machine):
    machine.models = TableDriver(ModelTable(300.0, 150))
    await machine.nursery.start(machine.models.run, machine.open)
    await machine.ask(A)
    await machine.ask(B)
    assert machine.log == ["+a", "-a", "+b"]


@pytest.mark.parametrize(
    ("fault", "error"),
    [(CheckpointError("bad"), CheckpointError), (KeyError(1), CheckpointError), (MemoryError(), CapacityError)],
)
@simulated
async def test_a_failed_load_fails_its_requests_and_is_tried_again(machine, fault, error):
    machine.broken = fault
    with pytest.raises(error):
        await machine.ask(A)
    machine.broken = None
    await machine.ask(A)
    await machine.ask(B)
    assert machine.log == ["+a", "+b"]


@simulated
async def test_a_model_whose_files_are_gone_is_unloaded(machine):
    await machine.ask(A)
    await machine.ask(B)
    machine.models.keep_only([B])
    await trio.sleep(1)
    assert machine.log == ["+a", "+b", "-a"]


def test_a_model_that_was_frozen_with_the_nodes_objects_is_still_freed(monkeypatch):
    calls, marker = [], running._Cycle()
    for name in ("collect", "unfreeze", "freeze"):  # the real ones take a second in a test process
        monkeypatch.setattr(gc, name, lambda name=name: calls.append(name))
    running.free_memory(weakref.ref(marker))
    running.free_memory(lambda: None)
    assert calls == ["collect", "unfreeze", "collect", "freeze", "collect"]


def test_a_model_that_fits_its_budget_with_a_small_context_loads_for_a_request_that_may_not_wait(machine):
    @asynccontextmanager
    async def open_model(runner):
        entry = runner.key
        yield await runner.reserve(2 * entry.size_bytes, least_bytes=entry.size_bytes), runner.entry.memory_bytes

    async def main():
        models = TableDriver(ModelTable(300.0, 150))
        async with trio.open_nursery() as nursery:
            await nursery.start(models.run, open_model)
            async with models.use(Request(A, may_wait=False)) as (spare_bytes, booked_bytes):
                assert (spare_bytes, booked_bytes) == (-50, 150)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0))


@simulated
async def test_each_unloading_has_its_reason(machine, caplog):
    caplog.set_level("INFO")
    await machine.ask(A, keep_alive_s=1)
    await trio.sleep(2)
    for entry in (B, C, replace(HUGE, size_bytes=100)):
        await machine.ask(entry)
    await machine.models.unload("c")
    machine.models.keep_only([])
    await trio.sleep(1)
    reasons = {key.name: unloading.reason for key, unloading in machine.models.unloaded.items()}
    assert reasons == {"a": "idle", "b": "memory", "c": "stopped", "huge": "files"}
    assert "unloaded b, because huge needed its memory on this node" in caplog.text
    await machine.ask(A)
    assert A not in machine.models.unloaded
