"""Runs stages one after another, and summarizes what ran."""

import os
import shlex
import signal
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tests.ci.reports import WORK, read_cases, reports_of

_POLL_S = 0.1

_CALLERS_OPTIONS = ("MAKEFLAGS", "PYTEST_ADDOPTS")
"""Stages do not inherit these, which can make a failure pass, or hide a test from both its stage and the census."""


@dataclass(frozen=True)
class Result:
    """How a stage ended."""

    name: str
    passed: bool
    took_s: float
    note: str


@dataclass(frozen=True)
class _Preparation:
    """A command in the background. Its process creates the file when the command ends, and goes on with others."""

    process: subprocess.Popen
    file: Path

    def has_ended(self):
        return self.file.exists() or self.process.poll() is not None


class Runner:
    """One run of CI in a checkout."""

    def __init__(self, root, seed):
        self._root = root
        self._seed = seed
        self._began_s = time.monotonic()
        self._preparing = {}

    def run(self, stages):
        """Run the stages, and return a result for each."""
        self._remove_earlier_files(stages)
        prepared = [stage for stage in stages if stage.prepare]
        results = []
        try:
            for stage in stages:
                self._start_preparations([one.prepare for one in prepared if one.prepares_early or not stage.is_setup])
                results.append(self._run_stage(stage))
                _print(f"==== {_line(results[-1])}")
        finally:
            for process in {preparation.process for preparation in self._preparing.values()}:
                _stop(process)
        return results

    def summary(self, results, left_out):
        """Return the last lines of the output. ``left_out`` names the stages that were not asked for."""
        minutes = (time.monotonic() - self._began_s) / 60
        lines = ["", f"==== Summary: {minutes:.1f} minutes. Replay a stage with: .ci/run --seed {self._seed} STAGE"]
        lines += map(_line, results)
        if left_out:
            lines.append(f"not run: {', '.join(left_out)}")
        passed = sum(result.passed for result in results)
        lines.append(f"stages: {passed} passed, {len(results) - passed} failed")
        return "\n".join(lines) + "\n"

    def _remove_earlier_files(self, stages):
        """Keep only the reports of other stages, so that the census can follow a run in several parts."""
        work = self._root / WORK
        work.mkdir(parents=True, exist_ok=True)
        reports = [report for stage in stages for report in reports_of(self._root, stage.name)]
        for path in (*reports, *work.glob("prepare*")):
            path.unlink()

    def _start(self, command, **streams):
        """Start a line of the shell in a process group of its own, so that all of it can be stopped."""
        environment = {name: value for name, value in os.environ.items() if name not in _CALLERS_OPTIONS}
        return subprocess.Popen(
            command, shell=True, cwd=self._root, env=environment, stdin=subprocess.DEVNULL, process_group=0, **streams
        )

    def _start_preparations(self, commands):
        """Run those commands that have not been started yet, in order and at low priority."""
        new = [command for command in dict.fromkeys(commands) if command not in self._preparing]
        if not new:
            return
        files = {command: f"{WORK}/prepared-{at}" for at, command in enumerate(new, len(self._preparing))}
        lines = [f"nice -n 19 sh -c {shlex.quote(command)}; touch {file}" for command, file in files.items()]
        with (self._root / WORK / "prepare.log").open("ab") as log:
            process = self._start("\n".join(lines), stdout=log, stderr=log)
        self._preparing |= {command: _Preparation(process, self._root / file) for command, file in files.items()}

    def _run_stage(self, stage):
        began_s = time.monotonic()
        while stage.prepare and not self._preparing[stage.prepare].has_ended():
            time.sleep(_POLL_S)
        command = stage.command
        if stage.counts_tests:
            command += " " + shlex.quote(f"OPTIONS=--junitxml={WORK}/{stage.name}.xml")
        _print(f"\n==== {stage.name}: {command}")
        process = self._start(command)
        try:
            code = process.wait()
        finally:
            _stop(process)
        return Result(
            stage.name, code == 0, time.monotonic() - began_s, _count_tests(reports_of(self._root, stage.name))
        )


def _stop(process):
    """End a command and its children, which may outlive it, as the nodes of a crashed test do."""
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def _count_tests(reports):
    """Describe a stage's reports, or return nothing if it has none."""
    cases = read_cases(reports)
    if not cases:
        return ""
    ran = [case.function for case in cases if case.has_run]
    skipped = sum(bool(case.skip_reason) for case in cases)
    return f"ran {len(ran)} tests of {len(set(ran))} functions, and skipped {skipped}"


def _line(result):
    outcome = "passed" if result.passed else "FAILED"
    return f"{result.name:<15}{outcome} {result.took_s:5.0f} s  {result.note}".rstrip()


def _print(line):
    sys.stdout.write(line + "\n")
    sys.stdout.flush()
