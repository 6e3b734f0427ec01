"""The suite on several cores: every file stays in one worker, and what starts real nodes goes through one of them.

A mesh of real processes takes all cores there are; two at once would only make each other late. Those files come first,
because they take longest, while the other workers go through the rest. Many tests wait for time to pass, so there is
one worker more than there are cores.
"""

from __future__ import annotations

import gc
import inspect
import math
import os
import signal
import sys
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

from meshmoe.core.system import system
from tests.certificates import NO_AUTHORITIES
from tests.chance import seed_draws
from tests.late_loop import late_loops
from tests.skips import is_expected
from tests.worker_crashes import WorkerCrashes

TESTS = Path(__file__).parent

_DIRECTORIES = {name: os.environ.get(name) for name in ("XDG_CACHE_HOME", "TMPDIR")}

EARLY = ("remote",)
"""Directories of long files that mostly wait: at the end they would leave the cores idle."""

WAITING = ("sharing", "network", "node", "status", "library", "transport")
"""Directories whose tests use about a third of a core. Workers that all run these would leave the cores half idle."""

WAITING_END = 0.8
"""The share of the other files that have been handed out when the last waiting one is."""

settings.register_profile("meshmoe", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("meshmoe")

for variable in ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ.setdefault(variable, "1")  # before anything imports torch; child processes inherit it

os.environ.setdefault("MESHMOE_GPU_SELF_TEST", "off")  # it takes seconds on an emulated GPU; its own tests turn it on

# The developer's own settings, and the models of their Ollama, must not reach any test or its child processes.
os.environ["MESHMOE_SETTINGS"] = os.devnull
os.environ["OLLAMA_MODELS"] = os.devnull
os.environ["MESHMOE_OLLAMA_REGISTRY"] = "off"

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:  # as in what a script starts in the background
    signal.signal(signal.SIGINT, signal.default_int_handler)

if "PYTEST_XDIST_WORKER" in os.environ:  # it imports all that there is: see `meshmoe.model.quick_imports`
    gc.disable()
    import meshmoe.model.quick_imports  # noqa: F401


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options with which CI notices that tests have not run, and provokes races."""
    parser.addoption("--strict-skips", action="store_true", help="fail on a skip that tests/skips.py does not expect")
    parser.addoption("--expect-skip", action="append", default=[], metavar="REASON", help="expect this reason too")
    parser.addoption("--late-loop", metavar="SEED", help="stall trio's thread; see tests/late_loop.py")
    parser.addoption("--mutations", type=int, default=300, help="the number of mutated inputs for each fuzz target")
    parser.addoption("--fuzz-seed", default="", help="chooses those inputs")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(WorkerCrashes())
    if _leaves_out_slow_tests(config):  # Only slow tests download anything.
        os.environ.update(NO_AUTHORITIES)


def _leaves_out_slow_tests(config: pytest.Config) -> bool:
    return config.getoption("markexpr").startswith("not slow and ")


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_pycollect_makeitem(collector: pytest.Collector, obj: object) -> Generator[None, object, object]:
    """Do not let schemathesis spend seconds on generating cases that will be deselected."""
    made = yield
    if inspect.isfunction(obj) and isinstance(made, pytest.Collector) and _leaves_out_slow_tests(collector.config):
        return [] if any(mark.name == "slow" for mark in getattr(obj, "pytestmark", ())) else made
    return made


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    """With ``--late-loop``, stall each test's event loops in the same way, whichever tests ran before it."""
    seed = item.config.getoption("late_loop")
    name = item.nodeid.partition("@")[0]  # xdist appends the group
    with nullcontext() if seed is None else late_loops(seed, name):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """With ``--strict-skips``, turn an unexpected skip into a failure."""
    report = yield
    if item.config.getoption("strict_skips") and report.skipped and isinstance(report.longrepr, tuple):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not is_expected(reason, item.config.getoption("expect_skip")):
            report.outcome = "failed"
            report.longrepr = f"unexpected skip: {reason}\nInstall what is missing, or list it in tests/skips.py."
    return report


@pytest.hookimpl(optionalhook=True)  # for runs without xdist
def pytest_xdist_auto_num_workers() -> int | None:
    """What ``-n auto`` means: four at most, since each worker takes a gigabyte."""
    return None if "PYTEST_XDIST_AUTO_NUM_WORKERS" in os.environ else min(4, (os.cpu_count() or 1) + 1)


@pytest.hookimpl(tryfirst=True)  # before pytest selects by marker, and xdist reads the groups
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Give every test its group, and put the real meshes first."""
    if repeated := [name for name, count in Counter(item.nodeid for item in items).items() if count > 1]:
        raise pytest.UsageError(f"several tests have the id {repeated[0]}, and xdist would run only one of them")
    _mark_repetitions_slow(items)
    items.sort(key=lambda item: item.path.parent.name not in EARLY)
    places = _interleave(list(dict.fromkeys(item.path for item in items)))
    # Slow tests keep their order, in which few timed protocols run beside tests that compute for minutes.
    items.sort(key=lambda item: 0 if item.get_closest_marker("slow") else places[item.path])
    items.sort(key=lambda item: item.get_closest_marker("mesh") is None)
    for item in items:
        if item.get_closest_marker("replicas"):  # they are grouped by model, which takes seconds to write
            continue
        file = item.nodeid.partition("::")[0]
        item.add_marker(pytest.mark.xdist_group("mesh" if item.get_closest_marker("mesh") else file))


def _mark_repetitions_slow(items: list[pytest.Item]) -> None:
    """Apply ``slow_after``. Parameters that are already slow do not count."""
    seen = Counter[str]()
    for item in items:
        marker = item.get_closest_marker("slow_after")
        if marker is not None and item.get_closest_marker("slow") is None:
            function = item.nodeid.partition("[")[0]
            seen[function] += 1
            if seen[function] > marker.args[0]:
                item.add_marker(pytest.mark.slow)


def _interleave(files: list[Path]) -> dict[Path, float]:
    """Give each file a place between 0 and 1, so that files that wait run beside files that compute."""
    waiting = [path for path in files if path.is_relative_to(TESTS) and path.relative_to(TESTS).parts[0] in WAITING]
    others = [path for path in files if path not in waiting]
    places = {path: at / len(others) for at, path in enumerate(others)}
    return places | {path: WAITING_END * at / len(waiting) for at, path in enumerate(waiting)}


def pytest_collection_finish() -> None:
    """Have no collection of garbage look at a million objects that stay until the end."""
    gc.freeze()
    gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None]:
    """Keep a file from slowing down the files that follow it in the same worker."""
    try:
        return (yield)
    finally:
        if nextitem is None or nextitem.path != item.path:
            _restore_directories()
            gc.collect()
            gc.freeze()  # The file may have imported more modules, and a node that switches models unfreezes all.


def _restore_directories() -> None:
    """Undo what a node in this process has set. With another cache, all GPU kernels would be compiled again."""
    for name, value in _DIRECTORIES.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


@pytest.hookimpl(tryfirst=True)  # before any fixture is built
def pytest_runtest_setup() -> None:
    """Have every test draw the same, whichever ran before it."""
    seed_draws()


@pytest.fixture(scope="module", autouse=True)
def _vram_is_filled_at_once() -> Iterator[None]:
    """Otherwise the machine's speed would decide which experts a GPU has after a refresh."""
    with pytest.MonkeyPatch.context() as patch:
        if gpu := sys.modules.get("meshmoe.engine.backends.native.gpu"):  # importing it would import torch
            patch.setattr(gpu, "_FILL_S", math.inf)
        yield


@pytest.fixture(scope="session", autouse=True)
def _nodes_are_forked() -> Iterator[None]:
    """Nodes of local meshes do not each import torch."""
    if system.name != "Linux":  # Windows cannot fork, and macOS's libraries do not survive it
        yield
        return
    from meshmoe.lab import local_mesh
    from tests.forked import launch

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(local_mesh, "launch", launch)
        yield


@pytest.fixture(scope="session")
def tiny(tmp_path_factory: pytest.TempPathFactory) -> Callable[..., Path]:
    """Tiny checkpoints, each made once a session; leave them as they are."""
    from meshmoe.lab.models.tiny import make_tiny_checkpoint

    made: dict[tuple[object, ...], Path] = {}

    def make(family: str = "qwen3_moe", **options: Any) -> Path:
        key = (family, *sorted(options.items(), key=str))
        if key not in made:
            made[key] = make_tiny_checkpoint(family, tmp_path_factory.mktemp(family) / family, **options)
        return made[key]

    return make
