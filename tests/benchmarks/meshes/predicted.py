"""Compare nodes' predicted and measured time per token.

Run it with ``python -m tests.benchmarks.meshes.predicted TOPOLOGY [MODEL]``.

The topology's nodes run on this machine, with real packets over its links (needs root). One node at a time generates
without drafts, and its prediction is read before each request.
"""

import sys
from pathlib import Path

import trio

from meshmoe.lab.bench.meshes.contest import Wanted, open_contestants
from meshmoe.lab.bench.output import show_progress
from meshmoe.lab.bench.turns import short_prompt
from meshmoe.lab.emulation.wires.wires import open_wires
from meshmoe.planning.topology import parse_topology
from meshmoe.state.paths import read_data_file

TEXTS, TOKENS = 4, 64
LOOKS_S = 6.0
"""Nodes update their routes every five seconds."""


async def measure(topology, name, model, wires):
    wanted = Wanted(Path(model) if model else None, "--drafts off", on_every_disk=True)
    async with open_contestants(wanted, topology, name, show_progress, wires) as (mesh,):
        print("| request | node | expected, ms | measured, ms | ratio |\n|---|---|---|---|---|")
        for text in range(TEXTS):
            await trio.sleep(LOOKS_S)
            for place, node in zip(topology.nodes, mesh.nodes, strict=True):
                expected_ms = (await node.status())["placement"]["expected_ms"]
                prompt = short_prompt(topology.nodes[place].domain or "prose", text)
                body = {"model": "default", "prompt": prompt, "max_tokens": TOKENS, "ignore_eos": True}
                took_ms = 1e3 / (await node.complete(body))["meshmoe"]["tokens_per_s"]
                ratio = expected_ms / took_ms
                print(f"| {text + 1} | {place} | {expected_ms:.1f} | {took_ms:.1f} | {ratio:.2f} |", flush=True)


def main():
    name, model = sys.argv[1], sys.argv[2] if len(sys.argv) > 2 else ""
    topology = parse_topology(*read_data_file("topology", name, "TOPOLOGY"))
    with open_wires(topology) as wires:
        trio.run(measure, topology, name, model, wires)


if __name__ == "__main__":
    main()
