"""``python -m tests.benchmarks.meshes.added_node [TURNS [FLAGS]]``: the time per token before and after a node joins.

Each mesh runs twice on this machine over emulated links: once as it is, and once after another node has joined. The
original nodes generate without drafts on both meshes, in interleaved turns. ``FLAGS`` are passed to ``meshmoe join``.
Exits with 1 if the new node made any of them slower.
"""

import sys
import tempfile
from contextlib import AsyncExitStack
from itertools import count
from pathlib import Path
from statistics import median

import msgspec
import trio

from meshmoe.lab.bench.turns import short_prompt
from meshmoe.lab.local_mesh import Use, adapt, open_local_mesh
from meshmoe.planning.topology import parse_topology

TOKENS, ADAPT_S = 48, 60.0
NOISE = 1.15
"""Two measurements of the same mesh have medians that differ by less than this factor."""

MESHES = {  # the last node joins
    "one machine, plus an equal one": """
        default_link.preset = "lan"
        nodes.a = {capacity = "100%", threads = 1}
        nodes.b = {capacity = "100%", threads = 1}
    """,
    "a fast machine, plus a slow one": """
        default_link.preset = "lan"
        nodes.a = {capacity = "100%", threads = 2}
        nodes.b = {capacity = "50%", threads = 1}
    """,
    "two machines at one site, plus a distant one": """
        default_link.preset = "wan"
        links = [{between = ["a", "b"], preset = "lan"}]
        nodes.a = {capacity = "60%", threads = 1}
        nodes.b = {capacity = "60%", threads = 1}
        nodes.c = {capacity = "60%", threads = 1}
    """,
}


async def start(stack, text, flags, joins):
    """Start a mesh, adding its last node only if ``joins``. Returns the original nodes, adapted and settled."""
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mm-", ignore_cleanup_errors=True)))
    mesh, file = await stack.enter_async_context(open_local_mesh(directory)), directory / "mesh.toml"
    file.write_text(text)
    whole = parse_topology(text, file.name)
    *first, last = whole.nodes.items()
    await mesh.start_nodes(msgspec.structs.replace(whole, nodes=dict(first)), str(file), flags)
    await mesh.wait_settled()
    nodes = list(mesh.nodes.values())
    if joins:
        word = await mesh.join_token(nodes[0].name)
        await mesh.start_nodes(msgspec.structs.replace(whole, nodes=dict([last])), str(file), flags, ["--peer", word])
        await mesh.wait_settled()
    await adapt([Use(node, (short_prompt("prose", number) for number in count(1000))) for node in nodes], ADAPT_S)
    return nodes


async def measure(text, flags, turns):
    """Return the ms/token of each original node, as ``{node: (before, after)}``."""
    async with AsyncExitStack() as stack:
        meshes = [await start(stack, text, flags, joins) for joins in (False, True)]
        found = {node.name: ([], []) for node in meshes[0]}
        for turn in range(turns):
            for nodes in zip(*meshes, strict=True):
                for after in (0, 1) if turn % 2 else (1, 0):
                    body = {"model": "default", "prompt": short_prompt("prose", turn), "max_tokens": TOKENS}
                    answer = await nodes[after].complete({**body, "ignore_eos": True})
                    found[nodes[after].name][after].append(1e3 / answer["meshmoe"]["tokens_per_s"])
    return {name: tuple(map(median, ms)) for name, ms in found.items()}


def main():
    turns, flags, slower = int((*sys.argv, "25")[1]), ("--drafts", "off", *sys.argv[2:]), 0
    print("| mesh | node | before, ms/token | after | ratio |\n|---|---|---|---|---|", flush=True)
    for mesh, text in MESHES.items():
        for name, (before_ms, after_ms) in trio.run(measure, text, flags, turns).items():
            slower += after_ms > NOISE * before_ms
            ratio = after_ms / before_ms
            print(f"| {mesh} | {name} | {before_ms:.1f} | {after_ms:.1f} | {ratio:.2f} |", flush=True)
    sys.exit(slower > 0)


if __name__ == "__main__":
    main()
