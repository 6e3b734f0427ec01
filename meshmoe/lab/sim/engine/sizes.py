"""Scales the engine's size thresholds down, so that short requests reach what otherwise needs thousands of tokens."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from random import Random
from unittest import mock

SMALL_CONTEXT_TOKENS = 384
"""The longest request with small thresholds."""

_PACKAGES = ("meshmoe.engine.", "meshmoe.sharing.remote.", "meshmoe.lab.workload")


def draw_thresholds(rng: Random) -> dict[str, int]:
    """Draw values for the product's constants, by name. Some seeds get none, and keep the product's own."""
    if rng.random() < 0.15:
        return {}
    snapshot_tokens = rng.choice((32, 64))
    return {
        "SNAPSHOT_TOKENS": snapshot_tokens,
        "LASTING_TOKENS": snapshot_tokens * rng.choice((2, 3)),
        "TAIL_TOKENS": snapshot_tokens,
        "LONG_BLOCKS": rng.choice((2, 4)),
        "LEAD_TOKENS": 64,
        "ROWS_FOLLOWING_MAX": rng.choice((24, 48, 128)),
        "CHUNK_BYTES": rng.choice((1 << 14, 1 << 20)),
        "UNUSED_PASSES": snapshot_tokens // 8,
        "_LOOK_PASSES": 2,
    }


@contextmanager
def with_thresholds(values: dict[str, int]) -> Iterator[None]:
    """Replace constants in every module that defines or imports them, for the duration of the block."""
    modules = [module for name, module in list(sys.modules.items()) if name.startswith(_PACKAGES)]
    with ExitStack() as stack:
        for name, value in values.items():
            users = [module for module in modules if name in vars(module)]
            assert users, f"the engine has no constant {name}"
            for module in users:
                stack.enter_context(mock.patch.object(module, name, value))
        yield
