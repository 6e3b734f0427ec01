"""Fit the tests into a time limit, as CI must on a slow machine.

Every test function first runs with one of its parameters. The other parameters follow, file by file, until the time is
up. A seed chooses that parameter and the order of the files, so that successive runs leave out different tests.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from random import Random

import pytest

REASON = "the time limit has passed"


def further_parameters(items: Sequence[pytest.Item], seed: str) -> list[pytest.Item]:
    """Return all items but one of each test function, in the order in which they should run."""
    by_function = defaultdict(list)
    for item in items:
        by_function[item.nodeid.partition("[")[0]].append(item)
    chosen = {Random(f"{seed} {name}").choice(variants).nodeid for name, variants in by_function.items()}
    further = [item for item in items if item.nodeid not in chosen]
    return sorted(further, key=lambda item: Random(f"{seed} {item.nodeid.partition('::')[0]}").random())
