"""Records where the time of each node's compute thread goes, in the trace format that https://ui.perfetto.dev opens.

``python -m tests.benchmarks.meshes.timeline join ...`` is ``meshmoe join ...``, except that the node writes its events
to the directory ``$TIMELINE`` when it ends. `merge` joins such files. All nodes must run on one machine, whose clock
they share. A span is either `COMPUTING` or `WAITING` for input, and the gaps between spans are everything else.

The relay computes decode steps in C while the thread waits. Such a span has their total time as ``relayed_s``, and the
home node has a span for each such step, from its call until it can go on, with the times that the reply reports.
"""

import atexit
import json
import os
import resource
import sys
import time
from functools import wraps
from pathlib import Path
from typing import NamedTuple

COMPUTING = "computing"
WAITING = "waiting"


class Shares(NamedTuple):
    """How a node has spent some time, as fractions of it.

    Attributes:
        computing: In the kernels.
        waiting: Without work.
        other: In Python: scheduling, sampling, messages and waiting for the GIL.
        preempted: The part of ``computing`` for which the thread had no core, as when the event loop ran there.
    """

    computing: float
    waiting: float
    other: float
    preempted: float

    def __str__(self):
        return ", ".join(f"{name} {share:.0%}" for name, share in self._asdict().items())


def span(process, track, name, began_s, ended_s, **details):
    """Return a "complete event" of the trace format, which counts microseconds."""
    times = {"ts": 1e6 * began_s, "dur": 1e6 * (ended_s - began_s)}
    return {"ph": "X", "pid": process, "tid": track, "name": name, **times, "args": details}


def merge(directory, path, further_events):
    """Write the events of all nodes that have ended to one file, and return them."""
    events = [event for own in sorted(directory.glob("*.json")) for event in json.loads(own.read_text("utf-8"))]
    path.write_text(json.dumps({"traceEvents": [*events, *further_events]}), "utf-8")
    return events


def shares(events, process, periods):
    """Return how a node has spent some periods, each of which is a `span`."""
    computing = waiting = preempted = 0.0
    for event in events:
        if event["pid"] != process or event["name"] not in (COMPUTING, WAITING):
            continue
        inside = sum(_overlap(event, period) for period in periods)
        if event["name"] == COMPUTING:
            computing += inside
            preempted += inside * max(0.0, 1 - 1e6 * event["args"]["cpu_s"] / event["dur"])
        elif inside:
            relayed = min(inside, 1e6 * event["args"]["relayed_s"])
            computing += relayed
            waiting += inside - relayed
    total = sum(period["dur"] for period in periods)
    return Shares(computing / total, waiting / total, 1 - (computing + waiting) / total, preempted / total)


def _overlap(first, second):
    return max(0.0, min(first["ts"] + first["dur"], second["ts"] + second["dur"]) - max(first["ts"], second["ts"]))


def record(node, events, patch=setattr):
    """Have this process append the events of its compute thread to a list."""
    from meshmoe.engine.backends.native.backend import NativeBatch
    from meshmoe.engine.backends.native.group import SharedPass
    from meshmoe.engine.backends.native.relay import Relay
    from meshmoe.engine.runtime.job import JobLoop
    from meshmoe.engine.scheduler import follower
    from meshmoe.sharing.remote.direct import DirectCalls

    def timed(owner, method, name, describe):
        """``describe`` gets the method's arguments, and returns a function for the span's details at its end."""
        original = getattr(owner, method)

        @wraps(original)
        def wrapper(*arguments):
            details = describe(*arguments)
            began_s = time.perf_counter()
            cpu_s = time.thread_time()
            try:
                return original(*arguments)
            finally:
                cpu_s = time.thread_time() - cpu_s
                events.append(
                    span(node, "compute thread", name, began_s, time.perf_counter(), cpu_s=cpu_s, **details())
                )

        patch(owner, method, wrapper)

    def layers(workspace, begin, end):
        faults = _page_faults()
        return lambda: {"rows": workspace.count, "from": begin, "to": end, "page_faults": _page_faults() - faults}

    def idle(job_loop):
        relay = job_loop.beside
        before_s = relay.computed_s if relay else 0.0
        return lambda: {"relayed_s": relay.computed_s - before_s if relay else 0.0}

    timed(NativeBatch, "_run", COMPUTING, lambda batch, begin, end: layers(batch.workspace, begin, end))
    timed(SharedPass, "run", COMPUTING, lambda _, __, workspace, begin, end, ___: layers(workspace, begin, end))
    timed(follower, "compute_run", COMPUTING, lambda *_: dict)
    timed(Relay, "_serve_queued", COMPUTING, lambda _: dict)
    timed(JobLoop, "_idle", WAITING, idle)
    pass_on = DirectCalls._pass_on

    def relayed(calls, batch, chain, rows):
        began_s = time.perf_counter()
        computed_s = pass_on(calls, batch, chain, rows)
        details = {"rows": rows.size, "computed_s": list(computed_s or ())}
        events.append(span(node, f"batch {id(batch):x}", "relayed step", began_s, time.perf_counter(), **details))
        return computed_s

    patch(DirectCalls, "_pass_on", relayed)


def _page_faults():
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return usage.ru_minflt + usage.ru_majflt


def main():
    from meshmoe.cli.main import main as meshmoe

    node = sys.argv[sys.argv.index("--name") + 1]
    events = []
    record(node, events)
    path = Path(os.environ["TIMELINE"]) / f"{node}.json"
    atexit.register(lambda: path.write_text(json.dumps(events), "utf-8"))
    meshmoe()


if __name__ == "__main__":
    main()
