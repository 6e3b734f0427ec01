"""CI's runner, with stand-ins for the stages."""

import math
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.ci.reports import WORK
from tests.ci.runner import Runner
from tests.ci.stages import SETUP, Stage, all_stages
from tests.ci.turns import Turns
from tests.skips import LEFT_OUT

ROOT = Path(__file__).parents[2]

REPORT = f"""<testsuites><testsuite>
<testcase classname="a" name="test_one@mesh"/>
<testcase classname="a" name="test_many[1]@a.py"/>
<testcase classname="a" name="test_many[2]@a.py-later"/>
<testcase classname="a" name="test_many[3]"><skipped message="{LEFT_OUT}"/></testcase>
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


def run(root, stages, waiting=None, soft_limit_s=1000, time_limit_s=2000):
    runner = Runner(root, 7, soft_limit_s, time_limit_s)
    results = runner.run(stages, waiting or {})
    return [result.name for result in results if result.failed], runner.summary(results)


def run_main(root, stages, *arguments, hangup=signal.SIG_DFL):
    """Run the command line with these stages, until every process that shares its output has ended."""
    (root / ".ci").mkdir(exist_ok=True)
    program = MAIN.format(root=str(root), stages=stages, hangup=hangup.name)
    return subprocess.run([sys.executable, "-c", program, *arguments], cwd=ROOT, capture_output=True, text=True)


def test_later_stages_run_after_a_failure_and_the_summary_says_what_ran(tmp_path):
    (tmp_path / "report.xml").write_text(REPORT)
    stages = [
        Stage("bad", "exit 77"),
        Stage("good", "cp report.xml build/ci/good.xml; true", counts_tests=True),
        Stage("costly", "touch ran", prepare="touch ran"),
    ]
    failed, summary = run(tmp_path, stages, waiting={"costly": "not its turn"})
    assert failed == ["bad"]
    assert not (tmp_path / "ran").exists()
    assert re.sub(r" +\d+ s *| +", " ", summary).splitlines()[-4:] == [
        "bad FAILED ",
        "good passed ran: 3 tests of 2 functions; parameters left for another turn: 1; other skips: 1",
        "costly left out: not its turn",
        "stages: 1 passed, 1 failed",
    ]


def test_a_run_removes_the_earlier_reports_of_its_own_stages_only(tmp_path):
    (tmp_path / WORK).mkdir(parents=True)
    for name in ("runs", "runs.part", "waits", "runs-not"):
        (tmp_path / WORK / f"{name}.xml").write_text(REPORT)
    run(tmp_path, [Stage("runs", "true"), Stage("waits", "true")], waiting={"waits": "not its turn"})
    assert [path.name for path in (tmp_path / WORK).glob("*.xml")] == ["runs-not.xml"]


def test_a_time_limit_that_is_too_short_fails(tmp_path):
    stages = [Stage("long", "sleep 600"), Stage("next", "touch ran", prepare="sleep 600")]
    failed, summary = run(tmp_path, stages, time_limit_s=0.3)
    assert failed == ["long", "next"]
    assert "the time limit passed before it began" in summary
    assert not (tmp_path / "ran").exists()


def test_a_stage_is_prepared_after_the_setup_and_beside_earlier_stages(tmp_path):
    download = "test -e installed && touch began; until [ -e first ]; do sleep 0.01; done; sleep 0.3; touch downloaded"
    stages = [
        Stage("setup", "sleep 0.1; touch installed", is_setup=True),
        Stage("first", "until [ -e began ]; do sleep 0.01; done; touch first"),
        Stage("second", "test -e downloaded", prepare=download),
        Stage("third", "true", prepare="exit 1"),
    ]
    assert run(tmp_path, stages, time_limit_s=300)[0] == []


def test_an_early_preparation_runs_once_and_beside_the_setup(tmp_path):
    stages = [
        Stage("setup", "until [ -e compiled ]; do sleep 0.01; done; touch installed", is_setup=True),
        Stage("first", "test -e downloaded", prepare="test -e installed && touch downloaded"),
        Stage("second", "true", prepare="echo once >>compiled", prepares_early=True),
    ]
    assert run(tmp_path, stages, time_limit_s=300)[0] == []
    assert (tmp_path / "compiled").read_text() == "once\n"


def test_the_sanitized_library_compiles_without_an_installed_package():
    subprocess.run([sys.executable, "-S", "-c", "import tests.ci.sanitized"], cwd=ROOT, check=True)


def test_a_stage_gets_what_remains_of_the_limits_and_a_release_has_none(tmp_path):
    stages = [
        Stage(name, f"echo >{name}", counts_tests=True, further_s=further_s, leaves_s=100)
        for name, further_s in {"all": None, "share": 60, "rest": math.inf}.items()
    ]

    def limits(name):
        return [int(number) for number in re.findall(r"-limit=(\S+)", (tmp_path / name).read_text())]

    run(tmp_path, stages)
    assert limits("all") == []
    assert limits("share")[0] == 60 < limits("rest")[0] <= 900 < limits("rest")[1] < 2000
    run(tmp_path, stages, soft_limit_s=math.inf, time_limit_s=math.inf)
    assert limits("share") == limits("rest") == []


def test_a_costly_stage_runs_until_it_has_passed_with_its_sources_and_then_in_turn(tmp_path):
    for name in (".ci", "a", "b/__pycache__"):
        (tmp_path / name).mkdir(parents=True)
    stages = [Stage("always", ""), *(Stage(name, "", sources=(name,)) for name in "abc")]

    def waiting():
        return [Turns(tmp_path, stages).waiting(seed) for seed in range(3)]

    assert waiting() == [set()] * 3
    Turns(tmp_path, stages).record(["always", "a", "b", "c"])
    (tmp_path / "b/__pycache__/one.pyc").write_text("compiled")
    assert waiting() == [{"b", "c"}, {"a", "c"}, {"a", "b"}]
    (tmp_path / "a/new.py").write_text("")
    (tmp_path / "c").write_text("a file")
    assert waiting() == [{"b"}, set(), {"b"}]
    Turns(tmp_path, stages).record(["a"])
    assert waiting() == [{"b"}, {"a"}, {"a", "b"}]
    (tmp_path / ".ci/passed.json").write_text("<<<<<<< HEAD")
    assert waiting() == [set()] * 3


def test_the_stages_name_targets_and_sources_that_exist():
    targets = re.findall(r"^([.\w/-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    for stage in (*SETUP, *all_stages(1, is_release=False)):
        program, *arguments = stage.command.split()
        assert arguments[0] in targets if program == "make" else (ROOT / program).exists(), stage.name
        assert [source for source in stage.sources if not (ROOT / source).exists()] == []


def test_the_runner_needs_no_installed_package_and_refuses_an_unknown_stage():
    done = subprocess.run([sys.executable, "-S", "-m", "tests.ci", "wine"], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 2
    assert "there is no stage wine; choose from lint," in done.stderr


def test_the_callers_options_for_make_and_pytest_do_not_reach_a_stage(tmp_path, monkeypatch):
    monkeypatch.setenv("MAKEFLAGS", "i")  # as under `make --ignore-errors release-check`
    monkeypatch.setenv("PYTEST_ADDOPTS", "-k one")
    (tmp_path / "Makefile").write_text("fails:\n\tfalse\n")
    stages = [Stage("make", "make fails"), Stage("pytest", 'test -z "$PYTEST_ADDOPTS"')]
    assert run(tmp_path, stages)[0] == ["make"]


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


@pytest.mark.slow
@pytest.mark.parametrize("failing", ["a", "census"])
def test_a_failure_is_not_left_for_another_turn_by_the_next_run(tmp_path, failing):
    stages = [Stage(name, f"test ! -e {name}-fails", sources=(name,)) for name in "ab"]
    stages.append(Stage("census", "test ! -e census-fails"))
    assert run_main(tmp_path, stages, "--seed=0").returncode == 0
    assert Turns(tmp_path, stages).waiting(1) == {"a"}
    (tmp_path / f"{failing}-fails").touch()
    assert run_main(tmp_path, stages, "--seed=0").returncode == 1
    assert Turns(tmp_path, stages).waiting(1) == set()
