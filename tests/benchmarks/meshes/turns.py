"""``python -m tests.benchmarks.meshes.turns DIRECTORY``: what a change between two shared models costs, against a wake.

Two nodes on loopback each hold 60% of two random models in the shape of Qwen3-30B-A3B. The time is that of a request
for one token, after the other model has answered or the mesh has fallen asleep.
"""

import argparse
import statistics
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from meshmoe.lab.local_mesh import open_local_mesh
from meshmoe.lab.models.random_gguf import GGUF_SHAPES, make_random_gguf

NAMES = ("day", "night")


async def first_token_s(node, name):
    began_s = time.perf_counter()
    await node.complete({"model": name, "prompt": [5, 6, 7], "max_tokens": 1, "temperature": 0})
    return time.perf_counter() - began_s


async def put_to_sleep(nodes, name):
    async with nodes[0].client() as client:
        while any([(await node.status())["phase"] != "asleep" for node in nodes]):
            await client.post("/api/generate", json={"model": name, "keep_alive": 0})
            await trio.sleep(0.1)


async def measure(directory, paths, rounds):
    async with open_local_mesh(directory) as mesh:
        flags = "--capacity", "60%", "--threads", "1", "--shared-keep-alive", "1h", "--no-discovery"
        nodes = [mesh.add(name, *flags, environment={"XDG_CACHE_HOME": str(directory / "cache")}) for name in "ab"]
        nodes[0].start("--model", str(paths[0]))
        nodes[1].start("--peer", await mesh.join_token("a"))
        await mesh.wait_serving()
        await mesh.wait_settled()
        async with nodes[0].client() as client:
            (await client.post("/mesh/model", json={"path": str(paths[1])})).raise_for_status()
        await mesh.wait_serving()
        await mesh.wait_settled()
        changes_s = []
        wakes_s = []
        for name in NAMES * rounds:
            changes_s.append(await first_token_s(nodes[0], name))
            await mesh.wait_settled()
            await put_to_sleep(nodes, name)
            wakes_s.append(await first_token_s(nodes[0], name))
            await mesh.wait_settled()
            print(f"{name}: change {changes_s[-1]:.2f} s, wake {wakes_s[-1]:.2f} s", flush=True)
    change_s = statistics.median(changes_s)
    wake_s = statistics.median(wakes_s)
    print(f"median: change {change_s:.2f} s, wake {wake_s:.2f} s, {change_s / wake_s:.2f}×")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--layers", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    paths = [options.directory / f"{options.layers}-layers" / f"{name}.gguf" for name in NAMES]
    for seed, path in enumerate(paths):
        if not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            make_random_gguf(path, GGUF_SHAPES["qwen3-30b"], "Q4_K_M", options.layers, seed)
    with TemporaryDirectory(prefix="mm-") as directory:
        trio.run(measure, Path(directory), paths, options.rounds)


if __name__ == "__main__":
    main()
