"""Elementary functions in float64 that give the same bits on every machine, for tables and a model's constants.

The last bit of exp, log, pow, sine and cosine differs between torch, numpy and the C libraries of operating systems,
between their versions, and between CPUs. These versions use only operations whose result IEEE 754 defines: addition,
multiplication, division and scaling by powers of two, one numpy call each, so that nothing is fused.

Their errors are a few units in the last place of a float64, so they almost always round to the nearest float32. The
kernels have float32 versions of exp and log in ``source/math/simd.h``.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import factorial, pi, sqrt

import numpy as np
from numpy.typing import ArrayLike, NDArray

type Doubles = NDArray[np.float64]

# Each constant is split so that the products of its leading parts and an integer are exact (Cody and Waite 1980).
_LN_2 = float.fromhex("0x1.62e42feep-1"), float.fromhex("0x1.a39ef35793c76p-33")
_HALF_PI = float.fromhex("0x1.921fb5p0"), float.fromhex("0x1.110b46p-26"), float.fromhex("0x1.1a62633145c07p-54")

# Taylor series.
_EXP = [1 / factorial(n) for n in range(15)]
_COS = [(-1) ** n / factorial(2 * n) for n in range(9)]
_SIN = [(-1) ** n / factorial(2 * n + 1) for n in range(9)]
_ATANH = [1 / (2 * n + 1) for n in range(12)]


def exp(x: ArrayLike) -> Doubles:
    """Return e to the power of x."""
    inside = np.clip(np.asarray(x, np.float64), -750, 710)
    n = np.rint(np.nan_to_num(inside) / _LN_2[0])
    with np.errstate(over="ignore", under="ignore"):
        return np.asarray(np.ldexp(_polynomial(_EXP, inside - n * _LN_2[0] - n * _LN_2[1]), n.astype(np.int32)))


def log(x: ArrayLike) -> Doubles:
    """Return the natural logarithm: -inf for 0, and NaN for a negative number."""
    x = np.asarray(x, np.float64)
    ordinary = (x > 0) & (x < np.inf)
    fraction, n = np.frexp(np.where(ordinary, x, 1.0))
    low = fraction < sqrt(0.5)
    fraction = np.where(low, 2 * fraction, fraction)
    n = n - low
    ratio = (fraction - 1) / (fraction + 1)
    found = 2 * ratio * _polynomial(_ATANH, ratio * ratio) + n * _LN_2[1] + n * _LN_2[0]
    return np.select([ordinary, x == 0, x > 0], [found, -np.inf, np.inf], np.nan)


def power(base: ArrayLike, exponent: ArrayLike) -> Doubles:
    """Return a positive base to the power of an exponent. The error grows with the logarithm of the result."""
    return exp(log(base) * np.asarray(exponent, np.float64))


def cos_sin(angles: ArrayLike) -> tuple[Doubles, Doubles]:
    """Return the cosines and the sines of finite angles in radians. They lose accuracy beyond 10^8."""
    x = np.asarray(angles, np.float64)
    n = np.rint(x / (pi / 2))
    rest = x - n * _HALF_PI[0] - n * _HALF_PI[1] - n * _HALF_PI[2]
    cos = _polynomial(_COS, rest * rest)
    sin = rest * _polynomial(_SIN, rest * rest)
    quadrant = n.astype(np.int64) & 3
    return np.choose(quadrant, [cos, -sin, -cos, sin]), np.choose(quadrant, [sin, cos, -sin, -cos])


def _polynomial(coefficients: Sequence[float], x: Doubles) -> Doubles:
    found = np.full_like(x, coefficients[-1])
    for coefficient in coefficients[-2::-1]:
        found *= x
        found += coefficient
    return found
