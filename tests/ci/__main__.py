"""Run CI's stages, or only the named ones. A stage that fails does not stop the later ones."""

import argparse
import os
import signal
import subprocess
import sys
from datetime import date
from pathlib import Path

from tests.ci.runner import Runner
from tests.ci.stages import SETUP, all_stages

_ROOT = Path(__file__).parents[2]


def _seed():
    """Return a number from the commit's sources, so that each release meets new cases and a failure can be replayed."""
    found = subprocess.run(["git", "rev-parse", "HEAD:meshmoe"], cwd=_ROOT, capture_output=True, text=True)
    return date.today().toordinal() if found.returncode else int(found.stdout[:7], 16)


def _parse_options():
    parser = argparse.ArgumentParser(prog=".ci/run", description=__doc__)
    names = [stage.name for stage in all_stages(0, is_release=True)]
    parser.add_argument("names", nargs="*", metavar="STAGE", help=", ".join(names))
    parser.add_argument("--release", action="store_true", help="run every stage at its full size")
    parser.add_argument("--seed", type=int, help="by default 1, and from the commit for a release")
    options = parser.parse_args()
    if unknown := [name for name in options.names if name not in names]:
        parser.error(f"there is no stage {unknown[0]}; choose from {', '.join(names)}")
    if options.seed is None:
        options.seed = _seed() if options.release else 1
    return options


def main():
    options = _parse_options()
    stages = all_stages(options.seed, is_release=options.release)
    names = options.names or [stage.name for stage in stages if options.release or not stage.only_for_release]
    os.environ["SKIPS"] = "--strict-skips"  # A skipped test fails, unless tests/skips.py expects its reason.
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:  # as SIGHUP is under nohup
            signal.signal(number, lambda *_: sys.exit("terminated"))  # The runner then ends what it has started.
    runner = Runner(_ROOT, options.seed)
    results = runner.run([*SETUP, *(stage for stage in stages if stage.name in names)])
    sys.stdout.write(runner.summary(results, [stage.name for stage in stages if stage.name not in names]))
    sys.exit(not all(result.passed for result in results))


if __name__ == "__main__":
    main()
