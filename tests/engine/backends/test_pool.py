"""The pool never exceeds its budget, and says what changes."""

from __future__ import annotations

import contextlib
import threading
from dataclasses import dataclass

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshmoe.core.errors import CapacityError
from meshmoe.core.ids import ExpertId
from meshmoe.engine.backends.expert_pool import ExpertPool, NotResidentError, PoolChange

A, B = ExpertId(0, 1), ExpertId(2, 3)


@dataclass
class Weights:
    size_bytes: int


weights = Weights


def test_experts_are_added_and_evicted_within_the_budget():
    pool, changes = ExpertPool(100), []
    pool.subscribe(changes.append)
    pool.add(A, weights(60))
    assert (pool.used_bytes, pool.free_bytes) == (60, 40)
    with pytest.raises(CapacityError, match="expert 2/3 of 60 B does not fit: 40"):
        pool.add(B, weights(60))
    with pytest.raises(CapacityError, match="already"):
        pool.add(A, weights(10))
    assert pool.experts() == {A: 60}
    assert pool.evict(A)
    assert not pool.evict(A)
    assert changes == [PoolChange({A}, True), PoolChange({A}, False)]
    assert pool.changes == 2


def test_all_or_none_are_taken():
    pool = ExpertPool(100)
    pool.add(A, weights(8))
    assert len(pool.take([A, A])) == 2
    with pytest.raises(NotResidentError) as caught:
        pool.take([B, A, ExpertId(0, 0)])
    assert caught.value.experts == (ExpertId(0, 0), B)


@given(st.lists(st.tuples(st.booleans(), st.integers(0, 4), st.integers(1, 60))))
@settings(max_examples=200, deadline=None)
def test_the_budget_holds(steps):
    pool = ExpertPool(100)
    for comes, index, size in steps:
        if comes:
            with contextlib.suppress(CapacityError):
                pool.add(ExpertId(0, index), weights(size))
        else:
            pool.evict(ExpertId(0, index))
        assert pool.used_bytes == sum(pool.experts().values()) == 100 - pool.free_bytes


def test_threads_do_not_break_it():
    pool, over = ExpertPool(400), []

    def work(seed):
        for turn in range(200):
            expert = ExpertId(seed, turn % 3)
            with contextlib.suppress(CapacityError):
                pool.add(expert, weights(40))
            if pool.used_bytes > 400:
                over.append(pool.used_bytes)
            pool.evict(expert)

    threads = [threading.Thread(target=work, args=(seed,)) for seed in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not over
    assert pool.used_bytes == 0
    assert pool.used_bytes + pool.free_bytes == pool.capacity_bytes
