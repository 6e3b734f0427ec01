"""A machine counts as slow after three slow probes in a row, and as recovered after three fast ones."""

import pytest

from meshmoe.mesh.slowdown import Slowdown


def factors(times_s):
    slowdown = Slowdown()
    found = []
    for took_s in times_s:
        slowdown.add(took_s)
        found.append(slowdown.factor)
    return found


def test_a_slow_machine_is_followed_there_and_back():
    assert factors([1, 5, 5, 5, 5.5, 1, 1, 1]) == [1, 1, 1, 5, 5, 5, 5, 1]


@pytest.mark.parametrize("times_s", [[1, 1.9, 1.9, 1.9, 1.9], [1, 5, 5, 1, 5, 5, 1], [5, 5, 5, 1, 1, 1]])
def test_noise_a_short_burst_and_a_slow_start_change_nothing(times_s):
    assert set(factors(times_s)) == {1}


def test_a_machine_at_the_threshold_does_not_alternate():
    assert factors([1, 2.1, 2.1, 2.1, 1.9, 1.9, 1.9])[3:] == [2.1] * 4


def test_a_failed_gpu_is_not_taken_for_a_busy_machine():
    slowdown = Slowdown()
    slowdown.add(1.0, "GPU")
    for _ in range(3):
        slowdown.add(20.0, "CPU")
    assert slowdown.factor == 1 and not slowdown.is_unsure
