"""Runs stages one after another within the time limit, and summarizes what ran."""

import math
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tests.ci.reports import WORK, read_cases, reports_of
from tests.skips import LEFT_OUT

_REPORTING_S = 45
"""pytest's time limit is this much earlier than the runner's, so that it can still name the functions without a run."""

_POLL_S = 0.1

_CALLERS_OPTIONS = ("MAKEFLAGS", "PYTEST_ADDOPTS")
"""Stages do not inherit these, which can make a failure pass, or hide a test from both its stage and the census."""


@dataclass(frozen=True)
class Result:
    """How a stage ended. One that was left for another turn has neither passed nor failed."""

    name: str
    passed: bool = False
    failed: bool = False
    took_s: float = 0.0
    note: str = ""


@dataclass(frozen=True)
class _Preparation:
    """A command in the background. Its process creates the file when the command ends, and goes on with others."""

    process: subprocess.Popen
    file: Path

    def has_ended(self):
        return self.file.exists() or self.process.poll() is not None


class Runner:
    """One run of CI in a checkout. Both limits count from its creation."""

    def __init__(self, root, seed, soft_limit_s, time_limit_s):
        self._root = root
        self._seed = seed
        self._began_s = time.monotonic()
        self._soft_end_s = self._began_s + soft_limit_s
        self._end_s = self._began_s + time_limit_s
        self._preparing = {}

    def run(self, stages, waiting):
        """Run the stages, and return a result for each. ``waiting`` has a reason for each name that is left out."""
        self._remove_earlier_files(stages)
        prepared = [stage for stage in stages if stage.prepare and stage.name not in waiting]
        results = []
        try:
            for stage in stages:
                if stage.name in waiting:
                    results.append(Result(stage.name, note=waiting[stage.name]))
                    continue
                self._start_preparations([one.prepare for one in prepared if one.prepares_early or not stage.is_setup])
                results.append(self._run_stage(stage))
                _print(f"==== {_line(results[-1])}")
        finally:
            for process in {preparation.process for preparation in self._preparing.values()}:
                _stop(process)
        return results

    def summary(self, results):
        """Return the last lines of the output."""
        minutes = (time.monotonic() - self._began_s) / 60
        lines = ["", f"==== Summary: {minutes:.1f} minutes. Replay a stage with: .ci/run --seed {self._seed} STAGE"]
        lines += map(_line, results)
        lines.append(
            f"stages: {sum(one.passed for one in results)} passed, {sum(one.failed for one in results)} failed"
        )
        return "\n".join(lines) + "\n"

    def _remove_earlier_files(self, stages):
        """Keep only the reports of other stages, so that the census can follow a run in several parts."""
        work = self._root / WORK
        shutil.rmtree(work / "ledger", ignore_errors=True)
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
        if stage.prepare:
            self._wait(self._preparing[stage.prepare].has_ended)
        if time.monotonic() >= self._end_s:
            return Result(stage.name, failed=True, note="the time limit passed before it began")
        command = stage.command
        if stage.counts_tests:
            command += " " + shlex.quote(f"OPTIONS=--junitxml={WORK}/{stage.name}.xml {self._limits(stage)}")
        _print(f"\n==== {stage.name}: {command}")
        process = self._start(command)
        try:
            self._wait(lambda: process.poll() is not None)
            code = process.poll()
        finally:
            _stop(process)
        note = "stopped at the time limit" if code is None else _count_tests(reports_of(self._root, stage.name))
        return Result(stage.name, code == 0, code != 0, time.monotonic() - began_s, note)

    def _limits(self, stage):
        """Return the options of tests/time_limit.py for a stage that begins now."""
        options = f"--ledger={WORK}/ledger --order-seed={self._seed}"
        if stage.further_s is None or self._end_s == math.inf:
            return options
        now_s = time.monotonic()
        soft_limit_s = min(stage.further_s, self._soft_end_s - stage.leaves_s - now_s)
        return f"{options} --soft-limit={soft_limit_s:.0f} --time-limit={self._end_s - now_s - _REPORTING_S:.0f}"

    def _wait(self, is_done):
        while not is_done() and time.monotonic() < self._end_s:
            time.sleep(_POLL_S)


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
    reasons = [case.skip_reason for case in cases if case.skip_reason]
    left_out = sum(LEFT_OUT in reason for reason in reasons)
    return (
        f"ran: {len(ran)} tests of {len(set(ran))} functions; parameters left for another turn: {left_out}; "
        f"other skips: {len(reasons) - left_out}"
    )


def _line(result):
    outcome = "passed" if result.passed else "FAILED" if result.failed else "left out:"
    took = f"{result.took_s:5.0f} s  " if result.passed or result.failed else ""
    return f"{result.name:<15}{outcome} {took}{result.note}".rstrip()


def _print(line):
    sys.stdout.write(line + "\n")
    sys.stdout.flush()
