"""A time limit leaves out further parameters, and never a test function. These tests run pytest on stand-ins."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]

CONFTEST = """
import os

os.environ.pop("PYTEST_XDIST_WORKER", None)  # so that workers do not import torch
from tests.conftest import *
"""

STAND_INS = """
import pytest

def test_one():
    pass

@pytest.mark.parametrize("at", range(4))
def test_many(at):
    pass

@pytest.mark.parametrize("at", range(6))
def test_mostly_skipped(at):
    if at != 3:
        pytest.skip("it is about Windows")
"""

WITH_A_FIXTURE = """
import pytest

@pytest.fixture(scope="module", params=range(4))
def shared():
    pass

def note(name):
    with open("order", "a") as file:
        print(name, file=file)

def test_a(shared):
    note("a")

def test_b(shared):
    note("b")

def test_c():
    note("c")
"""


@pytest.fixture
def run(tmp_path):
    (tmp_path / "test_it.py").write_text(STAND_INS)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    environment |= {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    (tmp_path / "conftest.py").write_text(CONFTEST)

    def run(*options):
        """Return pytest's exit code, and the names of the tests that have passed and that have not run in time."""
        command = [sys.executable, "-m", "pytest", "-rpE", "--strict-skips", *options]
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
        names = [re.findall(rf"^{word} test_it.py::(\S+)", done.stdout, re.M) for word in ("PASSED", "ERROR")]
        return done.returncode, *map(sorted, names)

    return run


def functions(names):
    return [name.partition("[")[0] for name in names]


def test_after_the_soft_limit_each_function_runs_once_and_the_seed_chooses_its_parameter(run):
    results = [run("--soft-limit=0", f"--order-seed={seed}") for seed in range(2)]
    for code, passed, late in results:
        assert (code, functions(passed), late) == (0, ["test_many", "test_mostly_skipped", "test_one"], [])
    assert results[0] != results[1]


def test_a_time_limit_that_is_too_short_fails_each_function(run):
    code, passed, late = run("--time-limit=0")
    assert (code, passed, functions(late)) == (1, [], ["test_many", "test_mostly_skipped", "test_one"])


def test_within_the_limits_all_parameters_run_and_a_later_run_counts_them(run):
    code, passed, _ = run("--time-limit=1e9", "--ledger=ledger", "-k", "many")
    assert (code, functions(passed)) == (0, ["test_many"] * 4)
    code, passed, _ = run("--soft-limit=0", "--ledger=ledger")
    assert (code, functions(passed)) == (0, ["test_mostly_skipped", "test_one"])


def test_a_shared_fixture_does_not_pull_further_parameters_before_a_first_run(run, tmp_path):
    (tmp_path / "test_it.py").write_text(WITH_A_FIXTURE)
    run("--time-limit=1e9")
    order = (tmp_path / "order").read_text().split()
    assert (sorted(order[:3]), len(order)) == (["a", "b", "c"], 9)


@pytest.mark.slow
def test_the_workers_share_one_ledger(run):
    code, passed, _ = run("--soft-limit=0", "-p", "xdist.plugin", "-n", "2", "-k", "not skipped")
    assert (code, functions(passed)) == (0, ["test_many", "test_one"])
