"""``python -m tests.benchmarks.meshes.pipeline_limit MODEL``: a pipeline against what two cores can give at all.

Cores of one machine share caches and memory, so two do less than twice the work of one. The limit is measured with two
separate nodes that each hold the whole model. Each gets half of the responses, as in a perfectly balanced pipeline, or
a prompt of its own. They take turns with one of them alone, and with a pipeline whose nodes hold 60% of the experts.
"""

import argparse
import shlex
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import trio

from meshmoe.lab.bench.servers.client import Client
from meshmoe.lab.bench.servers.machines import Hardware, divide_cores
from meshmoe.lab.bench.servers.mesh_server import MeshOptions, MeshServer
from meshmoe.lab.bench.servers.rows import Rows, Workload

ROWS = {
    "prefill of 512": (512, 1, 1),
    "prefill of 2,048": (2048, 1, 1),
    "4 responses": (4, 32, 4),
    "16 responses": (4, 32, 16),
}
"""The tokens of each prompt and of each response, and the number of requests."""


async def tokens_per_s(clients, prompt_tokens, response_tokens, requests):
    """Divide the requests among the clients, and return the speed until the last has ended. Each gets at least one."""
    each = max(1, requests // len(clients))
    began_s = trio.current_time()
    async with trio.open_nursery() as nursery:
        for client in clients:
            nursery.start_soon(client.time_requests, prompt_tokens, response_tokens, each)
    return len(clients) * each * max(prompt_tokens, response_tokens) / (trio.current_time() - began_s)


async def measure(model, flags, turns, directory):
    cores = divide_cores(2, 1)
    halves = MeshOptions([flags, ["--capacity", "60%", "--groups", "off"]])
    servers = [MeshServer("meshmoe", model, Hardware(1, [own]), MeshOptions([flags])) for own in cores]
    servers.append(MeshServer("meshmoe", model, Hardware(2, cores), halves))
    first, second, pipeline = clients = [Client(server, {}) for server in servers]
    rows = Rows(model, Workload((), directory, turns, restarts=0, warm_up_s=5.0))
    async with AsyncExitStack() as stack:
        for at, client in enumerate(clients):
            await stack.enter_async_context(client.server.installed(directory / str(at)))
            await rows.first_start(client)
        for name, row in ROWS.items():
            speeds = []
            for turn in range(turns):
                alone = [second if turn % 2 else first]
                speeds.append([await tokens_per_s(some, *row) for some in (alone, [first, second], [pipeline])])
                print(f"  {name}: " + ", ".join(f"{speed:.1f}" for speed in speeds[-1]), flush=True)
            one, limit, piped = map(median, zip(*speeds, strict=True))
            print(f"{name}: one node {one:.1f} tokens/s, pipeline {piped / one:.2f}×, limit {limit / one:.2f}×")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", type=Path)
    parser.add_argument("--join", default="", help="further flags for every node")
    parser.add_argument("--turns", type=int, default=5)
    options = parser.parse_args()
    with TemporaryDirectory(prefix="mm-") as directory:
        trio.run(measure, options.model.absolute(), shlex.split(options.join), options.turns, Path(directory))


if __name__ == "__main__":
    main()
