"""The thread pool covers every loop at any number of threads, and a node finds the number that decodes fastest."""

import random
from collections import Counter

import pytest
import torch

from meshmoe.core.system import system
from meshmoe.native.library import ThreadPool
from meshmoe.native.matrix import pack, plain_matrix
from meshmoe.native.thread_tuner import ThreadTuner
from meshmoe.state.settings import auto_threads, auto_threads_max


@pytest.mark.parametrize("panels", [2, 7, 161, 1003])
def test_every_output_is_computed_while_the_number_of_threads_changes(panels):
    generator = torch.Generator().manual_seed(panels)
    matrix = pack(plain_matrix(torch.randn(16 * panels, 8, generator=generator)))
    with ThreadPool(5) as threads:
        for decode, prefill in ((5, 1), (1, 5), (2, 3), (4, 99), (0, 2)):
            threads.use(decode, prefill)
            for rows in (1, 17, 16):
                x = torch.randn(rows, 8, generator=generator)
                assert torch.equal(matrix(x, threads.address), matrix(x))


def run(tuner, seconds, passes):
    """Return how often each count was used. Passes have one or two rows, 5% of noise, and rare long stalls."""
    rng = random.Random(1)
    used = Counter()
    for _ in range(passes):
        rows = rng.choice((1, 1, 2))
        count = tuner.begin(rows)
        used[count] += 1
        tuner.end(rows * seconds[count] * rng.uniform(0.975, 1.025) * (10 if rng.random() < 0.03 else 1))
    return used


@pytest.mark.parametrize(
    ("seconds", "best"),
    [
        ({16: 0.94, 15: 1, 12: 1.2, 8: 1.8}, 16),
        ({16: 1.3, 15: 1, 12: 1.2, 8: 1.8}, 15),
        ({16: 1.1, 15: 1, 12: 0.8, 8: 0.9}, 12),
        ({16: 1.1, 15: 1, 12: 0.9, 8: 0.7}, 8),
    ],
)
def test_the_fastest_count_is_found_and_nearly_always_used(seconds, best):
    tuner = ThreadTuner(15, 16)
    run(tuner, seconds, 300)
    assert tuner.best == best
    assert run(tuner, seconds, 10_000)[best] > 9800


@pytest.mark.parametrize(("seconds", "best"), [({2: 1, 1: 1.9}, 2), ({2: 1.9, 1: 1}, 1)])
def test_a_clear_difference_takes_few_passes_at_the_slower_count(seconds, best):
    tuner = ThreadTuner(2, 2)
    used = run(tuner, seconds, 1000)
    assert tuner.best == best
    assert used[best] > 980


def test_two_cores_are_both_used_by_default(monkeypatch):
    monkeypatch.setattr(system, "compute_cores", lambda: 2)
    assert auto_threads() < auto_threads_max() == 2  # a range, within which the engine measures


def test_a_change_of_load_is_followed():
    tuner = ThreadTuner(3, 4)
    run(tuner, {4: 0.8, 3: 1, 2: 1.4}, 300)
    assert tuner.best == 4
    run(tuner, {4: 3, 3: 2, 2: 1.4}, 3300)
    assert tuner.best == 2


def test_interrupted_passes_are_not_compared(monkeypatch):
    used = []
    threads = ThreadPool(4)
    monkeypatch.setattr(threads, "use", lambda *counts: used.append(counts))
    threads.tune(3)
    for _ in range(5):
        assert threads.run_pass(lambda: 1, 1, "layers", 2) == 1
    assert set(used) == {(3, 4)}
    for _ in range(2):
        threads.run_pass(lambda: 2, 1, "layers", 2)
    assert used[-2:] == [(4, 4), (3, 4)]
