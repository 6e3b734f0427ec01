"""``python -m tests.benchmarks.meshes.overload MODEL [FLAGS]``: two unequal nodes that both generate all the time.

Each node has its own core and the whole model. Run this under `tests.benchmarks.half_speed`, so that the second node is
slow and first sends its layers to the other. It compares the throughput before and after the nodes count as saturated.
``FLAGS`` are passed to ``meshmoe join``.
"""

import sys
import tempfile
from itertools import count
from pathlib import Path

import trio

from meshmoe.lab.bench.turns import short_prompt
from meshmoe.lab.local_mesh import open_local_mesh

BEFORE_S = range(15, 55)
AFTER_S = range(75, 115)


async def generate(node, began_s, seconds):
    """Generate one request after another, and record the second in which each token arrives."""
    for number in count():
        body = {"model": "default", "prompt": short_prompt("prose", number), "max_tokens": 128, "ignore_eos": True}
        async for chunk in node.stream(body):
            for choice in chunk["choices"]:
                seconds += [int(trio.current_time() - began_s)] * len(choice.get("meshmoe", {}).get("token_ids", ()))


async def measure(directory, model, flags):
    async with open_local_mesh(directory) as mesh:
        for at, name in enumerate(("fast", "slow")):
            peer = ["--peer", await mesh.join_token("fast")] if at else []
            own = "--no-discovery", "--capacity", "100%", "--threads", "1", "--groups", "off"
            node = mesh.add(name, *own)
            node.start("--model", model, "--drafts", "off", "-v", *flags, *peer)
            node.pin(at, 2)
        await mesh.wait_serving()
        await mesh.wait_settled()
        seconds = {name: [] for name in mesh.nodes}
        with trio.move_on_after(AFTER_S.stop):
            async with trio.open_nursery() as nursery:
                for name, node in mesh.nodes.items():
                    nursery.start_soon(generate, node, trio.current_time(), seconds[name])
        for name, node in mesh.nodes.items():
            routes = [line for line in node.log_path.read_text().splitlines() if "layers computed elsewhere" in line]
            print(f"routes of {name}:", *routes, sep="\n  ")
    return seconds


def main():
    with tempfile.TemporaryDirectory(prefix="mm-", ignore_cleanup_errors=True) as directory:
        seconds = trio.run(measure, Path(directory), sys.argv[1], sys.argv[2:])
    seconds["both"] = seconds["fast"] + seconds["slow"]
    print("| node | before, tokens/s | after | ratio |\n|---|---|---|---|")
    for name, arrivals in seconds.items():
        before = sum(second in BEFORE_S for second in arrivals) / len(BEFORE_S)
        after = sum(second in AFTER_S for second in arrivals) / len(AFTER_S)
        print(f"| {name} | {before:.1f} | {after:.1f} | {after / before:.2f} |")


if __name__ == "__main__":
    main()
