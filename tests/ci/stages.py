"""The stages of CI and of the release check. The Makefile says what each target does."""

import shlex
import sys
from dataclasses import dataclass
from functools import partial

from tests.ci.reports import WORK


@dataclass(frozen=True)
class Stage:
    """A command that must succeed.

    Attributes:
        name: Its name on the command line and in the summary.
        command: A line for the shell.
        prepare: A command that downloads or compiles what the stage needs, in the background of earlier stages. The
            stage's own command repeats it, so a failure here does not count.
        prepares_early: Whether ``prepare`` needs nothing installed, and so can use the core that the setup leaves idle.
        counts_tests: Whether the command takes pytest's options as ``OPTIONS=...``.
        is_setup: Whether it must end before the other preparations begin.
        only_for_release: Whether CI leaves it to ``make release-check``.
    """

    name: str
    command: str
    prepare: str = ""
    prepares_early: bool = False
    counts_tests: bool = False
    is_setup: bool = False
    only_for_release: bool = False


SETUP = (Stage("packages", ".ci/packages", is_setup=True), Stage("install", "make .venv/cross-compiler", is_setup=True))
"""These come before any other stage."""

_TOOLS = ".ci/replica-tools"
_COMPILE_SANITIZED = shlex.join([sys.executable, "-m", "tests.ci.sanitized"])

_SLOW_IN_CI = (
    "tests/browser",
    "tests/docs",
    "tests/processes/test_gpu.py",
    "tests/processes/test_groups.py",
    "tests/processes/test_moving.py",
    "tests/processes/test_switching.py",
)
"""The slow tests that CI runs: what users touch, and a few real meshes. All of them would not fit into 35 minutes."""


def all_stages(seed, *, is_release):
    """Return the stages after `SETUP`, in order. For a release, some of them do more."""
    chaos = "" if is_release else "DURATION=40s OPTIONS=--nodes=3"
    simulation = "" if is_release else "COUNT=200"
    sanitizers = f"SEED={seed} MARKERS='slow or not slow' MUTATIONS=20000" if is_release else ""
    slow = "" if is_release else f"TESTS='{' '.join(_SLOW_IN_CI)}'"
    for_release = partial(Stage, only_for_release=True)
    return [
        Stage("lint", "make lint"),
        Stage("lint-page", "make lint-page"),
        Stage("test", "make test", counts_tests=True),
        Stage("oldest-python", "make test-oldest-python", counts_tests=True),
        Stage("sim-engine", f"make sim-engine SEED={seed} {simulation}"),
        Stage("chaos", f"make chaos SEED={seed} {chaos}"),
        Stage("sanitizers", f"make sanitize-cpu {sanitizers}", _COMPILE_SANITIZED, prepares_early=True),
        Stage("slow", f"{_TOOLS} && make slow {slow}", _TOOLS, counts_tests=True),
        # mypy uses one core, so it fills its cache whenever the stages above leave one idle.
        Stage("types", "make types", "make types"),
        for_release("late", f"make test-late SEED={seed}"),
        for_release("ablation", "make ablation"),
        for_release("windows", f"make test-windows REPORTS={WORK}", ".ci/wine build/wine"),
        for_release("agents", "make test-agents", ".ci/test-agents --install", counts_tests=True),
        for_release("vulkan", "make test-vulkan", ".ci/vulkan true", counts_tests=True),
        for_release("benchmarks", "make benchmarks", counts_tests=True),
        for_release("replicas", "make test-replicas", _TOOLS, counts_tests=True),
        for_release("soak-tests", "make test-soak", _TOOLS, counts_tests=True),
        for_release("transport-soak", f"make soak SEED={seed}"),
        for_release("failover", "make failover"),
        for_release("gpu-sanitizer", "make sanitize"),
        for_release("fuzzers", "make fuzz TARGET=all"),
        for_release("census", ".venv/bin/python -m tests.ci.census"),
    ]
