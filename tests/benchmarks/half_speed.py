"""``python -m tests.benchmarks.half_speed COMMAND...``: run a command while the last core has half its speed.

This process takes half of that core, in slices that are much shorter than a layer. It needs an otherwise idle Linux.
``meshmoe bench chain --split tensors`` puts the last member of a group there.
"""

import os
import subprocess
import sys
import time

SLICE_S = 100e-6


def main():
    with subprocess.Popen(sys.argv[1:]) as command:
        os.sched_setscheduler(command.pid, os.SCHED_IDLE, os.sched_param(0))  # so that it yields to this one at once
        os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
        began_s, before_s = time.perf_counter(), time.process_time()
        while command.poll() is None:
            time.sleep(SLICE_S)
            while time.process_time() - before_s < (time.perf_counter() - began_s) / 2:
                pass
    print(f"took {(time.process_time() - before_s) / (time.perf_counter() - began_s):.0%} of the last core")
    return command.returncode


if __name__ == "__main__":
    sys.exit(main())
