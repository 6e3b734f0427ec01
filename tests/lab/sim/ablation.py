"""``python -m tests.lab.sim.ablation [NAME...]``: whether a test needs each rule for moving weights.

Each rule of `tests.lab.sim.rules` is disabled in the memory of a forked process, which then runs the tests that the
rule names. If they pass, either remove the rule or name the test that needs it.
"""

import argparse
import gc
import multiprocessing
import os
import re
import sys
from importlib import import_module
from pathlib import Path

import pytest

import tests.conftest  # It limits NumPy to one thread, so it must be imported first.
import tests.forked  # noqa: F401 - imported once, for all forked processes
from tests.lab.planting import plant
from tests.lab.sim.rules import RULES

_TESTS = Path(__file__).parents[2]
_PATTERNS = (
    "mesh/placement/**/test_*.py",
    "mesh/test_speed_classes.py",
    "sharing/weights/test_weight_pacer.py",
    "mesh/custody/test_policy.py",
    "lab/sim/test_*.py",
)


def _named_tests(rule):
    paths = sorted(path for pattern in _PATTERNS for path in _TESTS.glob(pattern))
    functions = {path: re.findall(r"^def (test_\w+)", path.read_text(encoding="utf-8"), re.M) for path in paths}
    return [f"{path}::{name}" for path, names in functions.items() for name in names if rule.needed_by in name]


def _import_tests(names):
    """Import the rules' tests once. Some import torch, which takes far longer than they run."""
    for name in names:
        for test in _named_tests(RULES[name]):
            path = Path(test.partition("::")[0]).relative_to(_TESTS.parent)
            import_module(".".join(path.with_suffix("").parts))


def _is_needed(name):
    rule = RULES[name]
    named = _named_tests(rule)
    assert named, f"{name}: no test's name contains {rule.needed_by}"
    plant(rule.file, rule.text, rule.without)
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    code = pytest.main(["-x", "--tb=no", "--assert=plain", "-m", "not soak", "-p", "no:cacheprovider", *named])
    assert code in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED), f"{name}: pytest ended with {code!r}"
    return code == pytest.ExitCode.TESTS_FAILED


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME")
    parser.add_argument("--jobs", type=int, default=1, help="number of processes")
    options = parser.parse_args()
    names = options.names or list(RULES)
    os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"  # They take longer to import than most of these tests to run.
    _import_tests(names)
    gc.freeze()
    needed = 0
    with multiprocessing.get_context("fork").Pool(options.jobs, maxtasksperchild=1) as pool:
        for name, is_needed in zip(names, pool.imap(_is_needed, names), strict=True):
            needed += is_needed
            sys.stdout.write(f"{name}: {'needed' if is_needed else 'NO TEST FAILS'}\n")
            sys.stdout.flush()
    sys.stdout.write(f"{needed} of {len(names)} rules are needed\n")
    sys.exit(needed < len(names))


if __name__ == "__main__":
    main()
