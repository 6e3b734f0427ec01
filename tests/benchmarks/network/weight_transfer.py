"""How much of a link a transfer of experts uses.

Run it with ``python -m tests.benchmarks.network.weight_transfer MODEL [--rate 1gbit]``.

Two real nodes run in network namespaces, on a link that the kernel limits, so this needs root. The second node has no
files, and fetches all experts. A model file that does not exist is written first, with random experts of 3 MB.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from pathlib import Path

import psutil
import trio

from meshmoe.lab.local_mesh import LocalNode, open_local_mesh
from meshmoe.lab.models.random_gguf import GGUF_SHAPES, make_random_gguf
from tests.namespaces import two_machines

LAYERS = 4


async def sample(source: LocalNode, receiver: LocalNode, share: float) -> tuple[float, ...]:
    """Wait until a share of the experts has arrived. Returns the time, the bytes, and idle and used CPU seconds."""
    while True:
        status = await receiver.status()
        if status["model"] and status["peers"][0]["experts_held"] >= share * status["model"]["experts"]:
            used_s = [sum(psutil.Process(node.pid).cpu_times()[:2]) for node in (source, receiver)]
            return trio.current_time(), status["peers"][1]["received_bytes"], psutil.cpu_times().idle, *used_s
        await trio.sleep(0.5)


async def measure(model: Path, rate: str, directory: Path) -> None:
    with two_machines() as machines:
        machines.add_link("eth0", "10.77.0", rate)
        async with open_local_mesh(directory) as mesh:
            source, receiver = (mesh.add(name, "--threads", "1", "--capacity", "100%") for name in ("a", "b"))
            machines.place(source, receiver)
            source.start("--model", str(model))
            await mesh.wait_serving("a")
            receiver.start("--peer", await mesh.join_token("a"))
            await receiver.wait_status(lambda status: status["phase"] == "serving", "serving", 120)
            first = await sample(source, receiver, 0.1)
            last = await sample(source, receiver, 0.85)
            known = (await source.status())["peers"][1]["rate_bytes_per_s"] or 0
    took_s, size_bytes, *cpu_s = (after - before for before, after in zip(first, last, strict=True))
    idle, sending, receiving = (seconds / took_s for seconds in cpu_s)
    sys.stdout.write(
        f"{size_bytes / 1e6:.0f} MB in {took_s:.1f} s: {8e-6 * size_bytes / took_s:.0f} Mbit/s. Cores: "
        f"{sending:.2f} sending, {receiving:.2f} receiving, {idle:.2f} idle. "
        f"The receiver takes in {size_bytes / 1e6 / (receiving * took_s):.0f} MB per CPU second. "
        f"The sender's table has {8e-6 * known:.0f} Mbit/s.\n"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", type=Path)
    parser.add_argument("--rate", default="1gbit", help="The link's rate, as tc spells it.")
    arguments = parser.parse_args()
    if not arguments.model.exists():
        make_random_gguf(arguments.model, GGUF_SHAPES["qwen3-30b"], "Q4_K_M", LAYERS)
    with tempfile.TemporaryDirectory() as directory:
        trio.run(measure, arguments.model, arguments.rate, Path(directory))


if __name__ == "__main__":
    main()
