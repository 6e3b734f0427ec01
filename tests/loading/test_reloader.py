"""One task brings resident experts into the right form, and replaces damaged ones first. In virtual time."""

from dataclasses import replace
from random import Random
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from meshmoe.core.expert_sets import ExpertSet
from meshmoe.core.ids import ExpertId
from meshmoe.engine.backends.expert_pool import ExpertPool
from meshmoe.loading.reloader import Reloader
from meshmoe.model.store.forms import Conditions, Form, form_of

EXPERTS = [ExpertId(layer, index) for layer in range(2) for index in range(3)]
DOWNLOAD = Conditions("download", "auto", False, True, (10, 10), (5, 7), capacity_bytes=40, ram_bytes=40)


class Node:
    """Plays the model, its files and the intake."""

    stream = None

    def __init__(self, conditions, *, is_computing=False):
        self.experts = EXPERTS
        self.source = None
        self.is_from_peers = False
        self.copies = set()
        self.has_needs = False
        self.reloads = []
        self.pool = ExpertPool(1000)
        self.reloader = Reloader(self, self, self.pool, conditions, lambda: is_computing, lambda: self.has_needs)

    def load_expert(self, _, expert, *, compact, in_ram):
        if compact:
            return SimpleNamespace(form=Form.COMPACT, size_bytes=DOWNLOAD.compact_bytes[expert.layer])
        if not in_ram:
            self.copies.add(expert)
        return SimpleNamespace(form=Form.RAM if in_ram else Form.MAPPED, size_bytes=10)

    def has_copy(self, expert):
        return expert in self.copies

    def has_copies(self):
        return bool(self.copies)

    def are_copies_shared(self):
        return False

    def drop_copies(self, experts):
        self.copies.difference_update(experts)

    async def reload(self, expert, *, is_usable=True):
        self.reloads.append((trio.current_time(), expert, is_usable))
        self.pool.replace(expert, self.reloader.load(expert))

    def follow(self, wanted):
        self.reloader.plan(ExpertSet.of(wanted))
        for expert in EXPERTS:
            if expert not in wanted:
                self.pool.evict(expert)
        for expert in wanted:
            if expert not in self.pool:
                self.pool.add(expert, self.reloader.load(expert))

    def run(self, script):
        async def main():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.reloader.run, self)
                await script()
                nursery.cancel_scope.cancel()

        trio.run(main, clock=MockClock(autojump_threshold=0))


@pytest.fixture(autouse=True)
def no_threads(monkeypatch):
    """Virtual time would jump while a thread works."""

    async def run_here(function):
        return function()

    monkeypatch.setattr(trio.to_thread, "run_sync", run_here)


@pytest.mark.parametrize("seed", range(20))
def test_after_any_plans_every_expert_comes_to_rest_in_its_form(seed):
    rng = Random(seed)
    node = Node(replace(DOWNLOAD, can_page=seed % 2 == 0), is_computing=rng.random() < 0.5)

    async def script():
        for _ in range(6):
            node.follow(rng.sample(EXPERTS, rng.randint(1, 6)))
            await trio.sleep(rng.choice([0, 1, 15.2, 40]))
        await trio.sleep(100)
        node.reloads.clear()
        await trio.sleep(100)

    node.run(script)
    assert not node.reloads
    for expert, weights in node.pool.weights().items():
        assert weights.form is form_of(expert.layer, node.reloader.conditions)
    if form_of(0, node.reloader.conditions) is Form.RAM:
        assert not node.copies


def test_experts_become_compact_at_once_and_expand_only_once_the_plan_has_settled():
    node = Node(replace(DOWNLOAD, can_page=False, packed_copy="off"))

    async def script():
        node.follow(EXPERTS[:4])
        await trio.sleep(1)
        node.follow(EXPERTS[:5])
        await trio.sleep(1)
        node.follow(EXPERTS[:4])
        await trio.sleep(100)

    node.run(script)
    assert [at_s for at_s, *_ in node.reloads] == [1, 1, 1, 17, 17, 17]


@pytest.mark.parametrize(("is_computing", "times_s"), [(False, [15, 15]), (True, [15.5, 16])])
def test_packed_copies_are_written_after_the_requests_have_their_experts(is_computing, times_s):
    node = Node(replace(DOWNLOAD, packed_copy="on"), is_computing=is_computing)
    node.copies.add(EXPERTS[0])
    node.has_needs = True

    async def script():
        node.follow(EXPERTS[:3])
        assert [weights.form for weights in node.pool.weights().values()] == [Form.MAPPED, Form.RAM, Form.RAM]
        await trio.sleep(100)

    node.run(script)
    assert [at_s for at_s, *_ in node.reloads] == times_s
    assert node.copies == set(EXPERTS[:3])


def test_a_damaged_expert_goes_before_those_that_move_slowly_into_ram():
    node = Node(DOWNLOAD, is_computing=True)

    async def script():
        node.follow(EXPERTS)
        node.follow(EXPERTS[:4])
        await trio.sleep(15.7)
        node.reloader.mark_damaged(EXPERTS[3])
        await trio.sleep(1)

    node.run(script)
    assert node.reloads == [(15.5, EXPERTS[0], True), (16, EXPERTS[1], True), (16, EXPERTS[3], False)]
