"""A test function without a run fails the release check, unless it skipped itself or needs a GPU."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.ci.census import reasons_without_run
from tests.ci.reports import WORK

ROOT = Path(__file__).parents[2]


def write_report(root, stage, **outcomes):
    """Write a report in which each function has the given list of XML contents, one for each parameter."""
    cases = [
        f'<testcase classname="tests.test_a" name="{name}[{at}]@tests/test_a.py">{content}</testcase>'
        for name, contents in outcomes.items()
        for at, content in enumerate(contents)
    ]
    (root / WORK).mkdir(parents=True, exist_ok=True)
    (root / WORK / f"{stage}.xml").write_text(f"<testsuite>{''.join(cases)}</testsuite>")


def skipped(reason):
    return f'<skipped message="{reason}"/>'


def reasons(root, **markers):
    found = reasons_without_run(root, {f"tests.test_a.{name}": names for name, names in markers.items()})
    return {function.rpartition(".")[2]: reason for function, reason in found.items()}


def test_a_run_in_any_stage_counts_and_only_a_functions_own_skips_excuse_it(tmp_path):
    windows = skipped("it is about Windows")
    write_report(tmp_path, "test", wine=[windows], windows=[windows], late=["<error/>"])
    write_report(tmp_path, "slow", some=[windows, ""])
    write_report(tmp_path, "windows.wine", wine=[""])
    names = ("wine", "windows", "late", "some", "unselected")
    assert reasons(tmp_path, **dict.fromkeys(names, frozenset())) == {
        "windows": "skipped: it is about Windows",
        "late": None,
        "unselected": None,
    }


def test_only_the_need_for_a_gpu_excuses_a_function(tmp_path):
    write_report(tmp_path, "vulkan", other=[""])
    assert reasons(tmp_path, a={"agents"}, g={"gpu"}, v={"vulkan"}, r={"replicas"}) == {
        "a": None,
        "g": "needs an NVIDIA GPU (make gpu)",
        "v": None,
        "r": None,
    }


@pytest.fixture
def python(tmp_path):
    def python(*arguments):
        environment = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        command = [sys.executable, "-m", *arguments]
        return subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)

    return python


@pytest.mark.slow
def test_a_function_that_pytest_did_not_select_is_named_and_fails(tmp_path, python):
    (tmp_path / "deep").mkdir()
    (tmp_path / "deep/test_it.py").write_text("def test_one(): pass\nclass TestIt:\n    def test_two(self): pass\n")
    python("pytest", f"--junitxml={WORK}/test.xml", "-k", "two")
    done = python("tests.ci.census")
    assert done.returncode == 1
    assert done.stdout.splitlines()[-2:] == [
        "1 of 2 test functions have run.",
        "NO STAGE HAS RUN deep.test_it.test_one",
    ]
    python("pytest", f"--junitxml={WORK}/slow.xml", "-k", "one")
    assert python("tests.ci.census").returncode == 0


@pytest.mark.slow
def test_a_module_that_skips_itself_on_import_is_named_and_fails(tmp_path, python):
    (tmp_path / "test_runs.py").write_text("def test_one(): pass\n")
    (tmp_path / "test_skips.py").write_text("import pytest\npytest.importorskip('absent')\ndef test_two(): pass\n")
    python("pytest", f"--junitxml={WORK}/test.xml")
    done = python("tests.ci.census")
    assert done.returncode == 1
    assert done.stdout.splitlines()[-1] == "NO STAGE HAS RUN test_skips.py"


@pytest.mark.slow
def test_an_expected_failure_counts_only_if_pytest_runs_it(tmp_path, python):
    functions = [f"@pytest.mark.xfail(run={run})\ndef test_{run}(): assert False\n" for run in (True, False)]
    (tmp_path / "test_it.py").write_text("import pytest\n" + "".join(functions))
    python("pytest", f"--junitxml={WORK}/test.xml")
    assert python("tests.ci.census").stdout.splitlines()[-2:] == [
        "1 of 2 test functions have run.",
        "NO STAGE HAS RUN test_it.test_False",
    ]


def test_a_report_that_belongs_to_no_stage_does_not_count(tmp_path):
    write_report(tmp_path, "former-name", old=[""])
    assert reasons(tmp_path, old=set()) == {"old": None}
