"""What two optional mechanisms gain, each where it should be best.

Run it with ``python -m tests.benchmarks.meshes.shortcuts relay|spreading MODEL``. Two meshes run on this machine over
loopback, one with the mechanism and one without, and answer in interleaved turns.

- ``relay``: one request decodes without drafts on a pipeline, with the C relay and with ``MESHMOE_RELAY=off``. The
  relay saves a fixed time per node and token, so it gains most with many nodes and a fast model.
- ``spreading``: a burst for a model that the mesh does not share arrives at one node. That node is alone, or has peers
  with the same files. Every node has cores of its own, and the same number of threads.
"""

import argparse
import shlex
import tempfile
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from random import Random
from statistics import median
from unittest import mock

import msgspec
import trio

from meshmoe.core.files import cache_dir
from meshmoe.lab.bench.meshes.chain import ROUTES_S, chain_parts, start_chain, warm_up
from meshmoe.lab.bench.openai_stream import ServerError, ask, node_server
from meshmoe.lab.local_mesh import open_local_mesh
from meshmoe.library.needs import placement_sizes
from meshmoe.model.bundled import bundled_model_dir
from meshmoe.model.checkpoint import Checkpoint

FLAGS = "--drafts", "off", "--kv-cache-disk", "off", "--groups", "off"

OFFERS_S = 1.0
"""Nodes announce a model that they have loaded within this time."""


async def answer(node, model, prompt, max_tokens):
    server = msgspec.structs.replace(node_server(node.name, node.socket_path), model=model)
    found = await ask(server, prompt, max_tokens)
    if found.error:
        raise ServerError(f"{node.name}: {found.error}; log: {node.last_words()}")
    return found


async def start_pipeline(mesh, options, *, has_mechanism):
    """Return a function that measures a turn: its tokens/s, and its tokens."""
    sizes = placement_sizes(Checkpoint.open(options.model, cache_dir=cache_dir()))
    parts = chain_parts(sizes, options.nodes, "layers")
    flags = ["--model", str(options.model), *FLAGS, *options.join]
    with mock.patch.dict("os.environ", MESHMOE_RELAY="on" if has_mechanism else "off"):
        await start_chain(mesh, sizes, parts, flags, print, pinned=True)
    first, *_, last = mesh.nodes.values()
    await warm_up(first, ROUTES_S)

    async def measure(turn):
        before = (await last.status())["serving"]["relay_steps"]
        found = await answer(first, "default", f"{turn}.", options.max_tokens)
        relayed = (await last.status())["serving"]["relay_steps"] - before
        if bool(relayed) != has_mechanism:
            raise ServerError(f"{relayed} of {options.max_tokens} steps were relayed")
        return found.report["decode_tokens"] / found.report["decode_s"], found.ids

    return measure


async def start_copies(mesh, options, *, has_mechanism):
    """Return a function that measures a turn: its tokens/s, and its tokens."""
    flags = ["--no-discovery", "--local-model", str(options.model), *FLAGS, *options.join]
    for at in range(options.nodes if has_mechanism else 1):
        mesh_flags = ["--peer", await mesh.join_token("node-0")] if at else ["--model", str(bundled_model_dir())]
        node = mesh.add(f"node-{at}", *flags)
        node.start(*mesh_flags)
        node.pin(at, options.nodes)
    await mesh.wait_serving()
    first = mesh.nodes["node-0"]
    names = (model["name"] for model in (await first.status())["local_models"])
    name = next(name for name in names if name.lower() in options.model.name.lower())
    for node in mesh.nodes.values():
        await answer(node, name, "0.", 2)
    await trio.sleep(OFFERS_S)

    async def measure(turn):
        ids = {}

        async def one(number):
            prompt = Random(f"{turn} {number}").choices(range(10, 250), k=options.tokens)
            ids[number] = (await answer(first, name, prompt, options.max_tokens)).ids

        began_s = trio.current_time()
        async with trio.open_nursery() as nursery:
            for number in range(options.requests):
                nursery.start_soon(one, number)
        return options.requests * options.max_tokens / (trio.current_time() - began_s), ids

    return measure


async def compare(options):
    start = partial({"relay": start_pipeline, "spreading": start_copies}[options.mechanism], options=options)
    async with AsyncExitStack() as stack:
        measures = []
        for has_mechanism in (True, False):
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="mm-", ignore_cleanup_errors=True))
            mesh = await stack.enter_async_context(open_local_mesh(Path(directory)))
            measures.append(await start(mesh, has_mechanism=has_mechanism))
        gains = []
        for turn in range(options.turns):
            (with_rate, with_ids), (without_rate, without_ids) = [await measure(turn) for measure in measures]
            gains.append(with_rate / without_rate)
            tokens = "the same" if with_ids == without_ids else "DIFFERENT"
            print(f"{with_rate:.1f} tokens/s with it, and {without_rate:.1f} without; tokens: {tokens}", flush=True)
    print(f"{options.mechanism}, {options.nodes} nodes: {median(gains):.2f}x ({min(gains):.2f} to {max(gains):.2f})")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("mechanism", choices=["relay", "spreading"])
    parser.add_argument("model", type=Path)
    parser.add_argument("--nodes", type=int, default=2)
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--max-tokens", type=int, default=64)
    parser.add_argument("--requests", type=int, default=8, help="in a burst")
    parser.add_argument("--tokens", type=int, default=128, help="in each of its prompts")
    parser.add_argument("--join", type=shlex.split, default=["--threads", "1"], help="flags for all nodes")
    trio.run(compare, parser.parse_args())


if __name__ == "__main__":
    main()
