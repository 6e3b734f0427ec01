"""Seeds for what would differ from run to run: a test that fails for one draw in a hundred fails always or never."""

import sys
from random import Random
from types import SimpleNamespace


def seed_draws() -> None:
    """Seed torch, and the seeds of requests that bring none; imports neither. Keys and tokens stay secret."""
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(0)
    if sampling := sys.modules.get("meshmoe.engine.sampling.sampler"):
        sampling.secrets = SimpleNamespace(randbits=Random(0).getrandbits)
