"""Fit the tests into a time limit, without leaving out a test function.

Every test function first runs with one of its parameters. The further parameters follow, file by file, and are skipped
after the soft limit. A seed chooses the order, so that successive runs leave out different ones. A function that has
had no run by the time limit fails.

A parameter that skips itself is no run, so the next one takes its place. The processes of a run therefore share a
directory, the ledger, which has a file for each function that has begun.
"""

from __future__ import annotations

import hashlib
import math
import tempfile
import time
from collections import defaultdict
from collections.abc import Generator, Sequence
from pathlib import Path
from random import Random
from typing import Any

import pytest

from tests.ci.reports import function_name
from tests.skips import LEFT_OUT

_BEGAN_S = time.monotonic()

_IS_FIRST = pytest.StashKey[bool]()


class TimeLimit:
    """The pytest plugin for ``--time-limit``, ``--soft-limit``, ``--order-seed`` and ``--ledger``.

    Attributes:
        is_set: Whether there is a limit.
    """

    def __init__(self, config: pytest.Config) -> None:
        self._limit_s = config.getoption("time_limit")
        self._soft_limit_s = min(self._limit_s, config.getoption("soft_limit"))
        self._seed = config.getoption("order_seed")
        self.is_set = self._soft_limit_s < math.inf
        ledger = getattr(config, "workerinput", {}).get("ledger") or config.getoption("ledger")
        if ledger is None and self.is_set:
            directory = tempfile.TemporaryDirectory()
            config.add_cleanup(directory.cleanup)
            ledger = directory.name
        self._ledger = None if ledger is None else Path(ledger).resolve()
        if self._ledger is not None:
            self._ledger.mkdir(parents=True, exist_ok=True)

    def further_parameters(self, items: Sequence[pytest.Item]) -> list[pytest.Item]:
        """Return all items but one of each function that has not run yet, in the order in which they should run."""
        variants = defaultdict(list)
        for item in items:
            # One of these suites is selected only later, so each needs a first run of its own.
            suite = [item.get_closest_marker(name) is None for name in ("slow", "soak")]
            variants[function_name(item.nodeid), *suite].append(item)
        chosen = {self._random(key[0]).choice(group) for key, group in variants.items()}
        by_file = defaultdict(list)
        for item in items:
            if item not in chosen or self._entry(item).exists():
                by_file[item.nodeid.partition("::")[0]].append(item)
        further = []
        for file in sorted(by_file, key=lambda file: self._random(file).random()):
            # Neighbors often share a costly fixture, so they are rotated and not shuffled.
            start = self._random(f"start of {file}").randrange(len(by_file[file]))
            further += by_file[file][start:] + by_file[file][:start]
        return further

    def shuffled_groups(self, items: Sequence[pytest.Item]) -> list[pytest.Item]:
        """Return the items in the seed's order, with each xdist group in one piece, and the groups first."""

        def place(item: pytest.Item) -> tuple[bool, float]:
            group = item.get_closest_marker("xdist_group")
            return group is None, self._random(item.nodeid if group is None else group.args[0]).random()

        return sorted(items, key=place)

    def _random(self, name: str) -> Random:
        return Random(f"{self._seed} {name}")

    def _entry(self, item: pytest.Item) -> Path:
        return self._ledger / hashlib.blake2b(function_name(item.nodeid).encode(), digest_size=16).hexdigest()

    @pytest.hookimpl(optionalhook=True)  # for runs without xdist
    def pytest_configure_node(self, node: Any) -> None:
        """Give the workers one ledger."""
        if self._ledger is not None:
            node.workerinput["ledger"] = str(self._ledger)

    @pytest.hookimpl(tryfirst=True)  # before any fixture is built
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        """Enter a function's first run in the ledger, and keep to the limits."""
        if self._ledger is None:
            return
        elapsed_s = time.monotonic() - _BEGAN_S
        try:
            self._entry(item).touch(exist_ok=False)
        except FileExistsError:
            # Real meshes all go through one worker, which comes to their further parameters too early.
            if elapsed_s >= self._soft_limit_s or (self.is_set and item.get_closest_marker("mesh")):
                pytest.skip(LEFT_OUT)
            return
        item.stash[_IS_FIRST] = True
        if elapsed_s >= self._limit_s:
            pytest.fail("the time limit has passed, and this test function has not run", pytrace=False)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        """Take a first run out of the ledger again if it was skipped."""
        report = yield
        if report.skipped and item.stash.get(_IS_FIRST, False):
            self._entry(item).unlink(missing_ok=True)
        return report
