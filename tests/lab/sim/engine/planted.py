"""``python -m tests.lab.sim.engine.planted [--seed N] [NAME...]``: how soon the simulation finds one-line faults.

Each fault is planted in the memory of a forked process, which runs seeds until one fails. The time is CPU time, without
loading the models. A failing seed counts only if it passes without the fault.

With ``--seed 20000``, it finds 17 of them within two minutes each, on one core of an EPYC with AVX-512. It misses a
refused request that is not woken, and a recurrent state that goes back too far.
"""

import argparse
import gc
import sys
import time
from itertools import count

import meshmoe.model.quick_imports  # noqa: F401 - must precede the imports that it speeds up
from meshmoe.lab.sim import InvariantError
from meshmoe.lab.sim.engine.models import KINDS, load_kind
from meshmoe.lab.sim.engine.seed import run_seed
from tests.lab.planting import forked, plant

FAULTS = {
    "cancel-wakes-nobody": (
        "engine/scheduler/scheduler.py",
        "self._compute.job_loop.tell(self._abandon_steps, None)\n            self.wake_workers()",
        "self._compute.job_loop.tell(self._abandon_steps, None)",
    ),
    "decode-into-full-queue": (
        "engine/scheduler/step_planner.py",
        "if not request.busy and request.has_event_capacity]",
        "if not request.busy]",
    ),
    "busy-request-preempted": (
        "engine/scheduler/block_account.py",
        "reversed(younger) if not one.busy)",
        "reversed(younger))",
    ),
    "refused-request-not-woken": (
        "engine/scheduler/block_account.py",
        "self._refused[request] = grounds\n        self._is_wanted = True",
        "self._refused[request] = grounds",
    ),
    "repair-from-wrong-rows": (
        "engine/scheduler/request.py",
        "repair.inputs[begin - repair.tokens.start :][:count]",
        "repair.inputs[:count]",
    ),
    "peer-step-overtakes": ("engine/scheduler/layer_server.py", "passed = set(self._busy)", "passed = set()"),
    "no-copy-on-write": ("engine/kvcache/pool.py", "if not self.is_shared(block):", "if True:"),
    "missing-layers-shared": (
        "engine/kvcache/pool.py",
        "own is not None and not layers & self.layout.present & ~own.layers",
        "own is not None",
    ),
    "shared-block-stays-evictable": (
        "engine/kvcache/pool.py",
        "(not own.users or idle & ~windowed):",
        "True:",
    ),
    "layers-not-merged": ("engine/kvcache/pool.py", "self._copy_layers(block, source, layers)", "pass"),
    "state-goes-back-too-far": ("engine/kvcache/state.py", "length = length if length >= self.firm else 0", "pass"),
    "snapshot-one-token-early": ("engine/kvcache/state.py", "copies[position - 1] =", "copies[position - 2] ="),
    "resumed-snapshot-leaks": ("engine/kvcache/state.py", "pool.give(theirs, layers)", "pass"),
    "pipeline-slot-leaks": ("sharing/remote/server.py", "self._room.leave(home, size_bytes)", "pass"),
    "expert-call-never-ends": (
        "sharing/remote/client.py",
        "for asked, _ in pending:\n                self._calls.end(asked.id)",
        "for asked, _ in pending:\n                pass",
    ),
    "rows-not-renumbered": ("network/transfers/calls.py", "[position[row] for row in numbers]", "list(numbers)"),
    "failed-pull-stays-announced": ("sharing/remote/kv/pull.py", "for copy in list(self._coming):", "for copy in ():"),
    "silent-call-not-failed": (
        "sharing/remote/progress.py",
        "self._calls.settle(number, call.nodes[0], error)",
        "pass",
    ),
    "release-not-sent": (
        "sharing/remote/releases.py",
        "self._messenger.try_post(node, Lane.DATA, message)",
        "pass",
    ),
}
"""Each fault's file, the text that it replaces, and the replacement."""


def problem_of(seed):
    try:
        run_seed(seed)
    except InvariantError as error:
        lines = str(error).splitlines()
        return lines[0] if len(lines) == 1 else f"{lines[0][:100]} ... {lines[-1]}"
    return ""


def search(name, first, limit_s):
    """Run seeds with a fault until one fails. Returns the last seed, its problem if any, and the CPU time."""
    plant(*FAULTS[name])
    began_s = time.process_time()
    for seed in count(first):
        problem = problem_of(seed)
        took_s = time.process_time() - began_s
        if problem or took_s > limit_s:
            break
    return seed, problem, took_s


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME")
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--limit-s", type=float, default=120.0, help="CPU time for each fault")
    options = parser.parse_args()
    for kind in KINDS:
        load_kind(kind)
    gc.freeze()
    names = options.names or list(FAULTS)
    found = 0
    for name in names:
        seed, problem, took_s = forked(search, name, options.seed, options.limit_s)
        if not problem or took_s > options.limit_s:
            verdict = "NOT FOUND"
        elif forked(problem_of, seed):
            verdict = "FAILS WITHOUT THE FAULT"
        else:
            verdict = "found"
            found += 1
        sys.stdout.write(f"{name}: {verdict} after {took_s:.0f} s, seed {seed} {problem[:200]}\n")
        sys.stdout.flush()
    sys.stdout.write(f"{found} of {len(names)} found\n")


if __name__ == "__main__":
    main()
