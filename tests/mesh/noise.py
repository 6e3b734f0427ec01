"""What other programs do to a machine's measured times."""

from random import Random


def noisy_factors(seed, seconds):
    """Return a factor for each second: times vary by half, and other programs run for up to 30 s at a time."""
    rng = Random(seed)
    factors = []
    while len(factors) < seconds:
        factors += [1.0] * rng.randint(3, 15) + [rng.uniform(2, 30)] * rng.randint(1, 30)
    return [factor * rng.uniform(0.5, 1.5) for factor in factors]
