"""Run CI's stages, or only the named ones. A stage that fails does not stop the later ones."""

import argparse
import math
import os
import signal
import subprocess
import sys
from datetime import date
from pathlib import Path

from tests.ci.runner import Runner
from tests.ci.stages import SETUP, all_stages
from tests.ci.turns import Turns

_ROOT = Path(__file__).parents[2]

_SOFT_LIMIT_S = 65 * 60
_TIME_LIMIT_S = 85 * 60


def _seed():
    """Return a number from the commit's sources, so that each change meets new cases and a failure can be replayed."""
    found = subprocess.run(["git", "rev-parse", "HEAD:meshmoe"], cwd=_ROOT, capture_output=True, text=True)
    return date.today().toordinal() if found.returncode else int(found.stdout[:7], 16)


def _parse_options():
    parser = argparse.ArgumentParser(prog=".ci/run", description=__doc__)
    names = [stage.name for stage in all_stages(0, is_release=True)]
    parser.add_argument("names", nargs="*", metavar="STAGE", help=", ".join(names))
    parser.add_argument("--release", action="store_true", help="run every stage and parameter, without a limit")
    parser.add_argument("--seed", type=int, default=_seed(), help="by default from the commit")
    seconds = {"type": float, "metavar": "SECONDS"}
    parser.add_argument("--soft-limit", **seconds, default=_SOFT_LIMIT_S, help="start no further parameter after this")
    parser.add_argument("--time-limit", **seconds, default=_TIME_LIMIT_S, help="fail if a stage has not ended by then")
    options = parser.parse_args()
    if unknown := [name for name in options.names if name not in names]:
        parser.error(f"there is no stage {unknown[0]}; choose from {', '.join(names)}")
    if options.release:
        options.soft_limit = math.inf
        options.time_limit = math.inf
    return options


def main():
    options = _parse_options()
    stages = all_stages(options.seed, is_release=options.release)
    turns = Turns(_ROOT, stages)
    waiting = {}
    if options.names:
        stages = [stage for stage in stages if stage.name in options.names]
    elif not options.release:
        waiting = dict.fromkeys(turns.waiting(options.seed), "not its turn, and its sources have passed before")
        waiting |= {stage.name: "make release-check runs it" for stage in stages if stage.only_for_release}
    os.environ["SKIPS"] = "--strict-skips"  # A skipped test fails, unless tests/skips.py expects its reason.
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:  # as SIGHUP is under nohup
            signal.signal(number, lambda *_: sys.exit("terminated"))  # The runner then ends what it has started.
    runner = Runner(_ROOT, options.seed, options.soft_limit, options.time_limit)
    results = runner.run([*SETUP, *stages], waiting)
    passed = [result.name for result in results if result.passed]
    failed = [result.name for result in results if result.failed]
    if "census" in failed:  # Any stage may have missed the function, and leaving it out next time would excuse that.
        failed += passed
    turns.record(passed, failed)
    sys.stdout.write(runner.summary(results))
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
