"""The speed of a pair of nodes of which only one can dial, relative to a pair that can connect both ways.

Run it with ``python -m tests.benchmarks.network.one_way [--rate 1gbit]``. It needs root and nftables.

Four real nodes run in network namespaces, on links that the kernel limits. The model has two layers of Qwen3-30B-A3B
with random weights and a small vocabulary, so that the network's share of a token is larger than with a whole model.
In each pair the second node fetches the second layer, and the two then form a pipeline. The pairs take turns.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from statistics import median

import numpy as np
import trio

from meshmoe.lab.local_mesh import LocalMesh, LocalNode, open_local_mesh
from meshmoe.lab.models.random_gguf import GGUF_SHAPES, make_random_gguf
from meshmoe.model.checkpoint import Checkpoint
from tests.firewalls import Home, Kind, home_network

TOP_K = 8
VOCABULARY = 4096
ROUNDS = 11
ROUTES_S = 5.0
"""Time for the routes to include the second node."""

ASKED = {"model": "default", "prompt": "ab", "max_tokens": 64, "temperature": 0, "ignore_eos": True}
PAIRS: dict[str, Kind] = {"both": "open", "one": "drop"}


def add(mesh: LocalMesh, home: Home, name: str, kind: Kind) -> LocalNode:
    node = mesh.add(name, "--threads", "1", "--capacity", "55%", "--no-discovery", "--groups", "off")
    home.place(node, kind)
    node.prefix += [sys.executable, "-m", "meshmoe.lab.emulation.fixed_plan", str(mesh.directory / "plan.npz")]
    return node


async def transfer_rate(receiver: LocalNode, experts: int) -> float:
    """Return the bytes/s between the first tenth and the last tenth of the receiver's experts."""
    marks = []
    for share in (0.1, 0.9):
        status = await receiver.wait_status(
            lambda now, share=share: bool(now["peers"]) and now["peers"][0]["experts_held"] >= share * experts, "loaded"
        )
        marks.append((status["uptime_s"], status["peers"][1]["received_bytes"]))
    (began_s, before), (ended_s, after) = marks
    return (after - before) / (ended_s - began_s)


async def decode_rate(node: LocalNode) -> float:
    arrivals_s = [trio.current_time() async for _ in node.stream(ASKED)]
    return (ASKED["max_tokens"] - 1) / (arrivals_s[-1] - arrivals_s[0])


async def measure(directory: Path, home: Home) -> None:
    model = make_random_gguf(
        directory / "model.gguf", replace(GGUF_SHAPES["qwen3-30b"], vocabulary=VOCABULARY), "Q4_K_M", 2
    )
    experts = Checkpoint.open(model).layers[0].n_experts
    layers = np.repeat(np.eye(2, dtype=bool)[:, :, None], experts, axis=2)
    np.savez(directory / "plan.npz", **{f"{pair}{at}": layers[at] for pair in PAIRS for at in (0, 1)})
    async with open_local_mesh(directory) as mesh:
        pairs = {
            pair: (add(mesh, home, f"{pair}0", "open"), add(mesh, home, f"{pair}1", kind))
            for pair, kind in PAIRS.items()
        }
        for first, _ in pairs.values():
            first.start("--model", str(model), "--drafts", "off")
        for first, _ in pairs.values():
            await first.wait_status(lambda now: now["peers"] and now["peers"][0]["experts_held"] >= experts, "loaded")
        weights = {}
        for pair, (first, second) in pairs.items():
            second.start("--peer", await first.join_token())
            weights[pair] = 8e-6 * await transfer_rate(second, experts)
            await first.wait_status(lambda now: now["coverage"]["covered"] == 2 * experts, "complete")
            await mesh.wait_serving(first.name, second.name)
        await trio.sleep(ROUTES_S)
        rounds = [{pair: await decode_rate(first) for pair, (first, _) in pairs.items()} for _ in range(ROUNDS)]
        for pair, (first, _) in pairs.items():
            status = await first.status()
            assert status["peers"][1]["dials_out_only"] == (pair == "one"), status["peers"]
            share = status["peers"][1]["expert_calls"] / (ROUNDS * ASKED["max_tokens"] * TOP_K)
            sys.stdout.write(f"{pair}: the second node has computed its layer {share:.2f} times per token\n")
    decode = {pair: median(one[pair] for one in rounds) for pair in PAIRS}
    for what, unit, found in (("weights", "Mbit/s", weights), ("pipeline", "tokens/s", decode)):
        both = found["both"]
        one = found["one"]
        sys.stdout.write(f"{what}: {both:.1f} {unit} both ways, {one:.1f} one way: {one / both:.3f}\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rate", default="1gbit", help="The links' rate, as tc spells it; empty for no limit.")
    with tempfile.TemporaryDirectory() as directory, home_network(parser.parse_args().rate) as home:
        trio.run(measure, Path(directory), home)


if __name__ == "__main__":
    main()
