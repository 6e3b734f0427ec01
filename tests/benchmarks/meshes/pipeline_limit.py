"""``python -m tests.benchmarks.meshes.pipeline_limit MODEL``: two nodes against what two cores can give at all.

Cores of one machine share caches and memory, so two do less than twice the work of one. The limit is measured with two
separate nodes that each hold the whole model. Each gets half of the responses, as in a perfectly balanced pipeline, or
a prompt of its own. The limit for one response is the speed of one node.

They alternate with one of them alone, and with two meshes whose nodes hold 60% of the experts. One has default flags,
and so forms a group if that is faster. The other has ``--groups off``, and so forms a pipeline, as on a slow link.
The nodes on one core share their packed weights, because only one of them computes at a time.

``--trace FILE`` writes the nodes' timelines (`tests.benchmarks.meshes.timeline`), and prints where their time went.
Perfetto opens that file. With the model of docs/benchmarks.md, it shows what keeps the nodes from their limit:

- A pipeline fills and drains once per prompt, with 60 ms per chunk and 2.7 ms per row on each node.
- The output head reads as many bytes as seven layers, and one cut serves both prompts and bursts. So in one of the two,
  a stage waits for the other.
- A group waits whenever either member lacks its core, which the leader did for 9% to 27% of the time.

Six layers of Gemma 4 (``python -m tests.replicas.models gemma-4 DIR 6``, without its other two files) have only two
runs, on the Xeon at ``ecd49fe5``. In the order of `ROWS`, the pipeline reached 78-97%, 82-97%, 89-106%, 59-70% and
58-63% of the limit, and the group 64-73%, 77-79%, 136-157%, 84-110% and 70-82%.
"""

import argparse
import shlex
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import perf_counter

import psutil
import trio

from meshmoe.lab.bench.servers.client import Client
from meshmoe.lab.bench.servers.machines import Hardware, divide_cores
from meshmoe.lab.bench.servers.mesh_server import MeshOptions, MeshServer
from tests.benchmarks.meshes import timeline

ROWS = {
    "prefill of 512": (512, 1, 1),
    "prefill of 2,048": (2048, 1, 1),
    "1 response": (4, 48, 1),
    "4 responses": (4, 32, 4),
    "16 responses": (4, 32, 16),
}
"""The tokens of each prompt and of each response, and the number of requests."""

MESHES = {"pipeline": ["--capacity", "60%", "--groups", "off"], "group": ["--capacity", "60%"]}

NODES = {"limit": ("first", "second"), "pipeline": ("home", "peer"), "group": ("leader", "follower")}

WARM_UP_S = 5.0
IDLE_PERCENT = 15
IDLE_WAIT_S_MAX = 5


async def tokens_per_s(clients, prompt_tokens, response_tokens, requests):
    """Divide the requests among the clients, and return the speed until the last has ended. Each gets at least one."""
    each = max(1, requests // len(clients))
    began_s = trio.current_time()
    async with trio.open_nursery() as nursery:
        for client in clients:
            nursery.start_soon(client.time_requests, prompt_tokens, response_tokens, each)
    return len(clients) * each * max(prompt_tokens, response_tokens) / (trio.current_time() - began_s)


def make_cases(options, directory):
    """Return the clients of the two separate nodes as the case ``limit``, and then the client of each mesh."""
    cores = divide_cores(2, 1)
    caches = [[f"XDG_CACHE_HOME={(options.caches or directory).absolute() / f'cache-{at}'}"] for at in range(2)]
    module = timeline.__name__ if options.trace else MeshOptions.module

    def client(names, places, flags):
        hardware = Hardware(len(places), [cores[at] for at in places], names=names)
        common = [[f"TIMELINE={directory}"], flags, shlex.split(options.join)]
        nodes = MeshOptions(common, dict(enumerate(caches[at] for at in places)), module=module)
        return Client(MeshServer("meshmoe", options.model.absolute(), hardware, nodes), {})

    separate = [client([name], [at], []) for at, name in enumerate(NODES["limit"])]
    return {"limit": separate} | {name: [client(NODES[name], [0, 1], MESHES[name])] for name in options.mesh or MESHES}


async def start(client):
    """Start a case's nodes, and use them until they have timed their cores and placed their experts."""
    await client.server.start()
    await client.server.wait_until_loaded()
    warm_at_s = trio.current_time() + WARM_UP_S
    while trio.current_time() < warm_at_s:
        await client.time_requests(64, 32)
    await client.server.wait_until_loaded()


async def wait_until_idle():
    """A node times its core and saves its KV cache once its requests have ended, which would slow the next case."""
    psutil.cpu_percent()
    for _ in range(IDLE_WAIT_S_MAX):
        await trio.sleep(1)
        if psutil.cpu_percent() < IDLE_PERCENT:
            return


async def has_group(client):
    status = await client.server.nodes[0].status()
    return bool(status["groups"]["groups"])


async def measure_row(name, cases, turns):
    """Print a row's speeds, and return a span for each measurement."""
    _, response_tokens, requests = ROWS[name]
    speeds = {}
    spans = []
    for turn in range(turns):
        timed = {"one node": [cases["limit"][turn % 2]], **cases}
        if requests == 1 and response_tokens > 1:
            del timed["limit"]
        for case, clients in timed.items():
            await wait_until_idle()
            began_s = perf_counter()
            speeds.setdefault(case, []).append(await tokens_per_s(clients, *ROWS[name]))
            spans.append(timeline.span("benchmark", case, name, began_s, perf_counter()))
        print(f"  {name}: " + ", ".join(f"{case} {own[-1]:.1f}" for case, own in speeds.items()), flush=True)
    one = median(speeds["one node"])
    limit = median(speeds.get("limit", [one]))
    results = [f"one node {one:.1f} tokens/s", f"limit {limit / one:.2f}×"]
    for case in filter(cases.__contains__, MESHES):
        speed = median(speeds[case])
        results.append(f"{case} {speed / one:.2f}× ({speed / limit:.0%} of the limit)")
    if "group" in cases and not await has_group(*cases["group"]):
        results.append("but those nodes are in no group now")
    print(f"{name}: " + ", ".join(results), flush=True)
    return spans


async def measure(options, directory):
    cases = make_cases(options, directory)
    clients = [client for own in cases.values() for client in own]
    spans = []
    async with AsyncExitStack() as stack:
        for at, client in enumerate(clients):
            await stack.enter_async_context(client.server.installed(directory / str(at)))
        for case, own in cases.items():  # Nodes time their cores, so no two may start on the same one.
            began_s = perf_counter()
            async with trio.open_nursery() as nursery:
                for client in own:
                    nursery.start_soon(start, client)
            print(f"  {case}: ready after {perf_counter() - began_s:.0f} s", flush=True)
        for name in options.row or ROWS:
            spans += await measure_row(name, cases, options.turns)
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
    parser.add_argument("--mesh", action="append", choices=list(MESHES), help="by default both")
    parser.add_argument("--row", action="append", choices=list(ROWS), help="by default all")
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--caches", type=Path, help="a directory that keeps the packed weights for the next run")
    parser.add_argument("--trace", type=Path, help="a file for the timelines")
    return parser.parse_args()


if __name__ == "__main__":
    with TemporaryDirectory(prefix="mm-") as temporary:
        trio.run(measure, parse_options(), Path(temporary))
