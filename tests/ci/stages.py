"""The stages of CI and of the release check. The Makefile says what each target does."""

import math
import shlex
import sys
from dataclasses import dataclass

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
        further_s: How long after its start the stage may begin further parameters of its test functions, until CI's
            soft limit at most. With None, all parameters run.
        leaves_s: How much earlier than CI's soft limit they stop, to leave time for the last one and later stages.
        sources: The files and directories that it tests, if it runs only when those change and otherwise in turn.
        is_setup: Whether it must end before the other preparations begin.
        only_for_release: Whether CI leaves it to ``make release-check``.
    """

    name: str
    command: str
    prepare: str = ""
    prepares_early: bool = False
    counts_tests: bool = False
    further_s: float | None = None
    leaves_s: float = 0
    sources: tuple[str, ...] = ()
    is_setup: bool = False
    only_for_release: bool = False


SETUP = (Stage("packages", ".ci/packages", is_setup=True), Stage("install", "make .venv/cross-compiler", is_setup=True))
"""These come before any other stage."""

_TOOLS = ".ci/replica-tools"
_COMPILE_SANITIZED = shlex.join([sys.executable, "-m", "tests.ci.sanitized"])

_ABLATION_SOURCES = (
    "meshmoe/core/pace.py",
    "meshmoe/core/slowdown.py",
    "meshmoe/mesh/custody",
    "meshmoe/lab/sim",
    "meshmoe/mesh/placement",
    "tests/mesh/custody",
    "tests/lab/sim",
    "tests/mesh/placement",
)
_WINDOWS_SOURCES = (
    ".ci/test-windows",
    ".ci/wine",
    "constraints.txt",
    "hatch_build.py",
    "meshmoe/core/system",
    "meshmoe/model/store",
    "meshmoe/native/build.py",
    "meshmoe/native/packed_files.py",
    "meshmoe/native/source/group/exchange.h",
    "meshmoe/native/source/system.h",
    "meshmoe/transport/splice.py",
    "tests/system",
)
_AGENT_SOURCES = (
    ".ci/test-agents",
    "meshmoe/api/anthropic.py",
    "meshmoe/api/openai",
    "meshmoe/api/prompt",
    "meshmoe/chat/tools",
    "meshmoe/cli/launch",
    "meshmoe/engine/sampling/grammar.py",
    "tests/agents",
    "tests/chat/templates",
)
_VULKAN_SOURCES = (
    ".ci/vulkan",
    "meshmoe/engine/backends/native/gpu_blocks.py",
    "meshmoe/native/gpu.py",
    "meshmoe/native/gpu_model.py",
    "meshmoe/native/gpu_sources.py",
    "meshmoe/native/gpu_probe.py",
    "meshmoe/native/kernels",
    "meshmoe/native/source/gpu_host",
    "meshmoe/native/vulkan",
    "tests/vulkan",
)


def all_stages(seed, *, is_release):
    """Return the stages after `SETUP`, in order. For a release, some of them do more."""
    agents = "" if is_release else "claude codex"
    chaos = "" if is_release else "DURATION=40s OPTIONS=--nodes=3"
    simulation = "" if is_release else "COUNT=400 LIMIT=60s"
    sanitizers = f"SEED={seed} MARKERS='slow or not slow' MUTATIONS=20000" if is_release else ""
    return [
        Stage("lint", "make lint"),
        Stage("lint-page", "make lint-page"),
        Stage("test", "make test", counts_tests=True),
        Stage("late", f"make test-late SEED={seed}"),
        Stage("sim-engine", f"make sim-engine SEED={seed} {simulation}"),
        Stage("chaos", f"make chaos SEED={seed} {chaos}"),
        Stage("sanitizers", f"make sanitize-cpu {sanitizers}", _COMPILE_SANITIZED, prepares_early=True),
        Stage("ablation", "make ablation", sources=_ABLATION_SOURCES),
        Stage("windows", f"make test-windows REPORTS={WORK}", ".ci/wine build/wine", sources=_WINDOWS_SOURCES),
        Stage(
            "agents",
            f"make test-agents AGENTS='{agents}'",
            f".ci/test-agents --install {agents}",
            counts_tests=True,
            sources=_AGENT_SOURCES,
        ),
        Stage("vulkan", "make test-vulkan", ".ci/vulkan true", counts_tests=True, further_s=0, sources=_VULKAN_SOURCES),
        # These are last in CI, so that their further parameters take only the time that remains.
        Stage("slow", f"{_TOOLS} && make slow", _TOOLS, counts_tests=True, further_s=math.inf, leaves_s=600),
        Stage("benchmarks", "make benchmarks", counts_tests=True, further_s=150, leaves_s=480),
        Stage("replicas", "make test-replicas", _TOOLS, counts_tests=True, further_s=math.inf, leaves_s=180),
        Stage("soak-tests", "make test-soak", _TOOLS, counts_tests=True, only_for_release=True),
        Stage("transport-soak", f"make soak SEED={seed}", only_for_release=True),
        Stage("failover", "make failover", only_for_release=True),
        Stage("gpu-sanitizer", "make sanitize", only_for_release=True),
        Stage("fuzzers", "make fuzz TARGET=all", only_for_release=True),
        # mypy uses one core, so it fills its cache whenever the stages above leave one idle.
        Stage("types", "make types", "make types"),
        Stage("census", ".venv/bin/python -m tests.ci.census"),
    ]
