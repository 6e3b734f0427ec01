"""``python -m tests.benchmarks.meshes.pipeline_limit MODEL``: a pipeline against what two cores can give at all.

Cores of one machine share caches and memory, so two do less than twice the work of one. The limit is measured with two
separate nodes that each hold the whole model. Each gets half of the responses, as in a perfectly balanced pipeline, or
a prompt of its own. They take turns with one of them alone, and with a pipeline whose nodes hold 60% of the experts.
The limit for one response is the speed of one node.

``--trace FILE`` writes the nodes' timelines (`tests.benchmarks.meshes.timeline`), and prints where their time went.
"""

import argparse
import shlex
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import perf_counter

import trio

from meshmoe.lab.bench.servers.client import Client
from meshmoe.lab.bench.servers.machines import Hardware, divide_cores
from meshmoe.lab.bench.servers.mesh_server import MeshOptions, MeshServer
from meshmoe.lab.bench.servers.rows import Rows, Workload
from tests.benchmarks.meshes import timeline

ROWS = {
    "prefill of 512": (512, 1, 1),
    "prefill of 2,048": (2048, 1, 1),
    "1 response": (4, 48, 1),
    "4 responses": (4, 32, 4),
    "16 responses": (4, 32, 16),
}
"""The tokens of each prompt and of each response, and the number of requests."""

NODES = {"limit": ("first", "second"), "together": ("home", "peer")}


async def tokens_per_s(clients, prompt_tokens, response_tokens, requests):
    """Divide the requests among the clients, and return the speed until the last has ended. Each gets at least one."""
    each = max(1, requests // len(clients))
    began_s = trio.current_time()
    async with trio.open_nursery() as nursery:
        for client in clients:
            nursery.start_soon(client.time_requests, prompt_tokens, response_tokens, each)
    return len(clients) * each * max(prompt_tokens, response_tokens) / (trio.current_time() - began_s)


def make_clients(options, directory):
    """Return the clients of the two separate nodes, and of the two that compute together."""
    cores = divide_cores(2, 1)
    whole = MeshOptions([shlex.split(options.join)])
    if options.trace:
        whole = MeshOptions([[f"TIMELINE={directory}"], *whole.flags], module=timeline.__name__)
    halves = replace(whole, flags=[*whole.flags, ["--capacity", "60%", "--groups", options.groups]])
    separate = [Hardware(1, [own], names=[name]) for own, name in zip(cores, NODES["limit"], strict=True)]
    meshes = [(hardware, whole) for hardware in separate]
    meshes.append((Hardware(2, cores, names=NODES["together"]), halves))
    return [Client(MeshServer("meshmoe", options.model.absolute(), *mesh), {}) for mesh in meshes]


async def measure_row(name, clients, turns):
    """Print a row's speeds, and return a span for each measurement."""
    first, second, together = clients
    _, response_tokens, requests = ROWS[name]
    speeds = {"one node": [], "limit": [], "together": []}
    spans = []
    for turn in range(turns):
        cases = {"one node": [second if turn % 2 else first], "limit": [first, second], "together": [together]}
        if requests == 1 and response_tokens > 1:
            del cases["limit"]
        for case, some in cases.items():
            began_s = perf_counter()
            speeds[case].append(await tokens_per_s(some, *ROWS[name]))
            spans.append(timeline.span("benchmark", case, name, began_s, perf_counter()))
        print(f"  {name}: " + ", ".join(f"{case} {speeds[case][-1]:.1f}" for case in cases), flush=True)
    one, limit, both = (median(own or speeds["one node"]) for own in speeds.values())
    ratios = f"together {both / one:.2f}×, limit {limit / one:.2f}×, {both / limit:.0%} of the limit"
    print(f"{name}: one node {one:.1f} tokens/s, {ratios}")
    return spans


async def measure(options, directory):
    clients = make_clients(options, directory)
    rows = Rows(options.model.absolute(), Workload((), directory, options.turns, restarts=0, warm_up_s=5.0))
    spans = []
    async with AsyncExitStack() as stack:
        for at, client in enumerate(clients):
            await stack.enter_async_context(client.server.installed(directory / str(at)))
        for group in (clients[:2], clients[2:]):  # Nodes time their cores, so no two may start on the same one.
            async with trio.open_nursery() as nursery:
                for client in group:
                    nursery.start_soon(rows.first_start, client)
        for name in ROWS:
            spans += await measure_row(name, clients, options.turns)
        async with trio.open_nursery() as nursery:
            for client in clients:
                nursery.start_soon(client.server.stop)
    if options.trace:
        print_shares(timeline.merge(directory, options.trace, spans), spans)


def print_shares(events, spans):
    for name in ROWS:
        for case, nodes in NODES.items():
            if periods := [span for span in spans if (span["name"], span["tid"]) == (name, case)]:
                for node in nodes:
                    print(f"{name}, {node}: {timeline.shares(events, node, periods)}")


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", type=Path)
    parser.add_argument("--join", default="", help="further flags for every node")
    parser.add_argument("--groups", default="off", help="with auto, the two nodes may form a group")
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--trace", type=Path, help="a file for the timelines")
    return parser.parse_args()


if __name__ == "__main__":
    with TemporaryDirectory(prefix="mm-") as temporary:
        trio.run(measure, parse_options(), Path(temporary))
