"""Finds a good schedule for a pipeline by trying many, on a model that shares no code with the scheduler.

It knows the true time of every step, and the whole workload in advance. It tries every cut that could be the best,
the output head on the last node and on the home node, every number of micro-batches, chunks of equal, growing and
shrinking sizes, and decode steps that do or do not pass chunks. Nothing but computing and the links' latency takes it
any time.
"""

import heapq
import math
from itertools import count, pairwise, product
from typing import NamedTuple

SIZES = (16, 32, 48, 64, 96, 128, 192, 256, 384, 512, 1024)


class Device(NamedTuple):
    """A layer takes ``layer_s * (1 + row_share * rows)``."""

    layer_s: float
    row_share: float


class Arrival(NamedTuple):
    at_s: float
    prompt_tokens: int
    response_tokens: int


class Line(NamedTuple):
    """The nodes of a pipeline, each with the layers that it holds. Every step begins and ends at ``home``.

    On any node, the output head takes ``head_layers`` times its ``layer_s``.
    """

    devices: list[Device]
    held: list[range]
    home: int
    head_layers: float
    hop_s: float

    def head_s(self, node):
        return self.head_layers * self.devices[node].layer_s


def best_time_s(line, arrivals):
    """Return the least mean time from a request's arrival to its end that any of the schedules has."""
    steps = range(1, min(len(arrivals), len(line.devices) + 2) + 1)
    longest = max(one.prompt_tokens for one in arrivals)
    sizes = [size for size in SIZES if size <= longest] or (8, 16, 32, 64)
    growths = (1.0, 1.3, 1 / 1.3) if len(arrivals) == 1 else (1.0,)
    passing = (False, True) if len(arrivals) > 1 else (False,)
    return min(
        _time_s(line, arrivals, head, *policy)
        for head in {line.home, len(line.devices) - 1}
        for policy in product(_cuts(line, head), steps, sizes, growths, passing)
    )


def _cuts(line, head):
    """Return the numbers of layers per node that are best balanced for steps of some size."""
    choices = [range(after.start, before.stop + 1) for before, after in pairwise(line.held)]
    edges = ((0, *inner, line.held[-1].stop) for inner in product(*choices))
    cuts = [tuple(end - begin for begin, end in pairwise(one)) for one in edges]
    cuts = [cut for cut in cuts if min(cut) >= 0]

    def loads_s(cut, rows, head_s):
        times_s = [
            layers * one.layer_s * (1 + one.row_share * rows) for layers, one in zip(cut, line.devices, strict=True)
        ]
        times_s[head] += head_s
        return sorted(times_s, reverse=True)

    steps = [(1, line.head_s(head)), (4, line.head_s(head)), (16, line.head_s(head)), (128, 0.0)]
    return {cut for step in steps for cut in heapq.nsmallest(2, cuts, key=lambda cut, step=step: loads_s(cut, *step))}


def _time_s(line, arrivals, head, cut, steps_max, chunk_rows, growth, decodes_first):
    """Simulate one schedule. A step is a series of visits to nodes, and a node serves one visit at a time."""
    order = count()
    events = [(one.at_s, next(order), "arrives", at) for at, one in enumerate(arrivals)]
    heapq.heapify(events)
    queues = [[] for _ in cut]
    is_busy = [False] * len(cut)
    unsent = {}
    left = [one.response_tokens for one in arrivals]
    idle = []
    decoding = set()
    in_flight = {"chunk": 0, "decode": 0}
    rows_next = chunk_rows
    total_s = 0.0

    def send(kind, rows, sampled):
        visits = []
        for node, (layers, device) in enumerate(zip(cut, line.devices, strict=True)):
            parts = layers if decodes_first and kind == "chunk" else min(1, layers)
            visits += [(node, layers / max(1, parts) * device.layer_s * (1 + device.row_share * rows))] * parts
        visits.append((head, line.head_s(head) if sampled else 0.0))
        if head != line.home:
            visits.append((line.home, 0.0))
        in_flight[kind] += 1
        rank = (decodes_first and kind == "chunk", next(order))
        move(line.home, (rank, kind, visits, sampled))

    def move(node, step):
        if step[2][0][0] == node:
            heapq.heappush(queues[node], step)
        else:
            heapq.heappush(events, (now_s + line.hop_s, next(order), "reaches", step))

    while events:
        now_s, _, event, what = heapq.heappop(events)
        if event == "arrives":
            unsent[what] = arrivals[what].prompt_tokens
        elif event == "reaches":
            heapq.heappush(queues[what[2][0][0]], what)
        else:
            rank, kind, ((node, _), *visits), sampled = what
            is_busy[node] = False
            if visits:
                move(node, (rank, kind, visits, sampled))
            else:
                in_flight[kind] -= 1
                for request in sampled:
                    left[request] -= 1
                    (decoding.add if left[request] else decoding.discard)(request)
                    total_s += 0.0 if left[request] else now_s - arrivals[request].at_s
                idle += [request for request in sampled if left[request]]
        if events and events[0][0] <= now_s:
            continue
        while idle and in_flight["decode"] < steps_max:
            size = math.ceil(len(decoding) / steps_max)
            send("decode", len(idle[:size]), idle[:size])
            del idle[:size]
        while unsent and in_flight["chunk"] < len(cut) + 2:
            rows = 0
            ended = []
            for request in list(unsent):
                taken = min(unsent[request], round(rows_next) - rows)
                rows += taken
                unsent[request] -= taken
                if not unsent[request]:
                    ended.append(request)
                    del unsent[request]
            rows_next = max(min(SIZES[0], chunk_rows), rows_next * growth)
            send("chunk", rows, ended)
        for node, queue in enumerate(queues):
            if queue and not is_busy[node]:
                is_busy[node] = True
                step = heapq.heappop(queue)
                heapq.heappush(events, (now_s + step[2][0][1], next(order), "leaves", step))
    assert not any(left)
    return total_s / len(arrivals)
