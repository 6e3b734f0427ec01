"""CI's runner, with stand-ins for the stages."""

import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.ci.reports import WORK
from tests.ci.runner import Runner
from tests.ci.stages import SETUP, Stage, all_stages

ROOT = Path(__file__).parents[2]

REPORT = """<testsuites><testsuite>
<testcase classname="a" name="test_one@mesh"/>
<testcase classname="a" name="test_many[1]@a.py"/>
<testcase classname="a" name="test_many[2]@a.py"/>
<testcase classname="a" name="test_other"><skipped message="it is about Windows"/></testcase>
</testsuite></testsuites>"""

MAIN = """
import pathlib, signal
from tests.ci import __main__ as ci
from tests.ci.stages import Stage

signal.signal(signal.SIGHUP, signal.{hangup})
ci._ROOT = pathlib.Path({root!r})
ci.SETUP = ()
ci.all_stages = lambda *_, **__: {stages!r}
ci.main()
"""


def run(root, stages):
    return [result.name for result in Runner(root, 7).run(stages) if not result.passed]


def run_main(root, stages, *arguments, hangup=signal.SIG_DFL):
    """Run the command line with these stages, until every process that shares its output has ended."""
    program = MAIN.format(root=str(root), stages=stages, hangup=hangup.name)
    return subprocess.run([sys.executable, "-c", program, *arguments], cwd=ROOT, capture_output=True, text=True)


def test_later_stages_run_after_a_failure_and_the_summary_says_what_ran(tmp_path):
    (tmp_path / "report.xml").write_text(REPORT)
    stages = [
        Stage("bad", "exit 77"),
        Stage("good", "cp report.xml build/ci/good.xml; true", counts_tests=True),
        Stage("costly", "touch ran", prepare="touch ran", only_for_release=True),
    ]
    done = run_main(tmp_path, stages)
    assert done.returncode == 1
    assert not (tmp_path / "ran").exists()
    assert re.sub(r" +\d+ s *| +", " ", done.stdout).splitlines()[-4:] == [
        "bad FAILED ",
        "good passed ran 3 tests of 2 functions, and skipped 1",
        "not run: costly",
        "stages: 1 passed, 1 failed",
    ]
    assert "not run" not in run_main(tmp_path, stages, "--release").stdout
    assert (tmp_path / "ran").exists()


def test_a_run_removes_the_earlier_reports_of_its_own_stages_only(tmp_path):
    (tmp_path / WORK).mkdir(parents=True)
    for name in ("runs", "runs.part", "runs-not"):
        (tmp_path / WORK / f"{name}.xml").write_text(REPORT)
    run(tmp_path, [Stage("runs", "true")])
    assert [path.name for path in (tmp_path / WORK).glob("*.xml")] == ["runs-not.xml"]


def test_a_stage_is_prepared_after_the_setup_and_beside_earlier_stages(tmp_path):
    download = "test -e installed && touch began; until [ -e first ]; do sleep 0.01; done; sleep 0.3; touch downloaded"
    stages = [
        Stage("setup", "sleep 0.1; touch installed", is_setup=True),
        Stage("first", "until [ -e began ]; do sleep 0.01; done; touch first"),
        Stage("second", "test -e downloaded", prepare=download),
        Stage("third", "true", prepare="exit 1"),
    ]
    assert run(tmp_path, stages) == []


def test_an_early_preparation_runs_once_and_beside_the_setup(tmp_path):
    stages = [
        Stage("setup", "until [ -e compiled ]; do sleep 0.01; done; touch installed", is_setup=True),
        Stage("first", "test -e downloaded", prepare="test -e installed && touch downloaded"),
        Stage("second", "true", prepare="echo once >>compiled", prepares_early=True),
    ]
    assert run(tmp_path, stages) == []
    assert (tmp_path / "compiled").read_text() == "once\n"


def test_the_sanitized_library_compiles_without_an_installed_package():
    subprocess.run([sys.executable, "-S", "-c", "import tests.ci.sanitized"], cwd=ROOT, check=True)


def test_the_stages_name_targets_that_exist():
    targets = re.findall(r"^([.\w/-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    for stage in (*SETUP, *all_stages(1, is_release=False)):
        program, *arguments = stage.command.split()
        assert arguments[0] in targets if program == "make" else (ROOT / program).exists(), stage.name


def test_the_slow_tests_that_ci_selects_exist():
    (slow,) = (stage for stage in all_stages(1, is_release=False) if stage.name == "slow")
    paths = re.findall(r"tests/[\w/.]+", slow.command)
    assert paths
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_the_runner_needs_no_installed_package_and_refuses_an_unknown_stage():
    done = subprocess.run([sys.executable, "-S", "-m", "tests.ci", "wine"], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 2
    assert "there is no stage wine; choose from lint," in done.stderr


def test_the_callers_options_for_make_and_pytest_do_not_reach_a_stage(tmp_path, monkeypatch):
    monkeypatch.setenv("MAKEFLAGS", "i")  # as under `make --ignore-errors release-check`
    monkeypatch.setenv("PYTEST_ADDOPTS", "-k one")
    (tmp_path / "Makefile").write_text("fails:\n\tfalse\n")
    stages = [Stage("make", "make fails"), Stage("pytest", 'test -z "$PYTEST_ADDOPTS"')]
    assert run(tmp_path, stages) == ["make"]


def test_no_process_outlives_its_stage(tmp_path):
    done = run_main(tmp_path, [Stage("crashes", "(sleep 20; touch survived) & exit 1")], "crashes")
    assert "0 passed, 1 failed" in done.stdout
    assert not (tmp_path / "survived").exists()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["TERM", "HUP"])
def test_a_signal_to_the_runner_ends_the_stage(tmp_path, name):
    done = run_main(tmp_path, [Stage("long", f"sleep 1; kill -{name} $PPID; sleep 20; touch survived")], "long")
    assert not (tmp_path / "survived").exists()
    assert (done.returncode, done.stderr) == (1, "terminated\n")


def test_a_run_under_nohup_survives_a_hangup(tmp_path):
    assert run_main(tmp_path, [Stage("long", "kill -HUP $PPID")], "long", hangup=signal.SIG_IGN).returncode == 0
