"""Our own elementary functions are accurate, and their bits are pinned."""

from __future__ import annotations

import hashlib
import math

import numpy as np

from meshmoe.native.elementary import cos_sin, exp, log, power

STEPS = np.arange(1, 20_001) / 20_000
EXPONENTS, ANGLES = 1400 * STEPS - 700, np.concatenate([20 * STEPS - 10, 1e7 * STEPS])
POSITIVE = np.ldexp(STEPS, np.arange(20_000, dtype=np.int32) % 200 - 100)


def test_they_are_accurate():
    np.testing.assert_allclose(exp(EXPONENTS), np.exp(EXPONENTS), rtol=1e-15)
    np.testing.assert_allclose(log(POSITIVE), np.log(POSITIVE), rtol=1e-15)
    np.testing.assert_allclose(power(1e7, STEPS), 1e7**STEPS, rtol=1e-14)
    np.testing.assert_allclose(cos_sin(ANGLES), [np.cos(ANGLES), np.sin(ANGLES)], rtol=0, atol=1e-15)


def test_special_values():
    np.testing.assert_equal(exp([0, -np.inf, -800, 800, np.inf, np.nan]), [1, 0, 0, np.inf, np.inf, np.nan])
    np.testing.assert_equal(log([1, 0, -1, np.inf, np.nan]), [0, -np.inf, np.nan, np.inf, np.nan])
    np.testing.assert_equal(cos_sin(0), (1, 0))


def test_the_bits_are_the_same_on_every_machine():
    """A change of this digest is a change of ``ARITHMETIC``."""
    found = np.concatenate([exp(EXPONENTS), log(POSITIVE), power(1e7, STEPS), *cos_sin(ANGLES)])
    assert hashlib.sha256(found.tobytes()).hexdigest()[:16] == "4318b6ec11885de4"


def test_scales_from_the_systems_pow_round_to_one_float32():
    """transformers computes ``size ** 0.5`` and ``size ** -0.5``, which no error of 8 ulp in pow can change."""
    roots = np.array([math.sqrt(size) for size in range(1, 32_769)])
    for exact in (roots, 1 / roots):
        assert np.array_equal((exact * (1 - 2e-15)).astype(np.float32), (exact * (1 + 2e-15)).astype(np.float32))
