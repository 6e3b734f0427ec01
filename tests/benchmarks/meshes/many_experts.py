"""What the number of experts costs a mesh.

Run it with ``python -m tests.benchmarks.meshes.many_experts [--experts N] [--width N]``.

Three nodes on loopback serve a narrow model with Kimi-K2's 60 layers of 384 experts. The first has the file, and each
has capacity for half of the experts. From a width of 320, an expert is large enough to be mapped from a file.
"""

import argparse
import json
import sys
import tempfile
import threading
import time
from dataclasses import replace
from pathlib import Path

import psutil
import trio

from meshmoe.core.system import system
from meshmoe.lab.local_mesh import open_local_mesh
from meshmoe.lab.models.random_gguf import GGUF_SHAPES, _attention, _experts, _norms, make_random_gguf
from meshmoe.mesh.gossip.machine import Gossip

LAYERS = 60
HIDDEN = 512
NODE = "node"
"""The first argument of a node's process."""

POLL_S = 2.0
CALM_S = 10.0
"""A mesh has settled at the first of a series of polls that is this long, and in which nothing moves."""


def write_model(path, experts, width):
    moe = GGUF_SHAPES["qwen3-30b"]
    settings = {"expert_count": experts, "expert_feed_forward_length": width}
    settings |= {"attention.head_count": 2, "attention.head_count_kv": 1}
    shape = replace(
        moe,
        vocabulary=4096,
        hidden=HIDDEN,
        settings={**moe.settings, **settings},
        attention=_attention(HIDDEN, 256, 128, 256) | _norms(attn_q_norm=128, attn_k_norm=128),
        experts=_experts(experts, width, HIDDEN) | _norms(attn_norm=HIDDEN, ffn_norm=HIDDEN),
    )
    return make_random_gguf(path, shape, "Q4_0", LAYERS)


def launch(prefix, arguments, environment, log_path, stdin):
    with log_path.open("ab") as log:
        command = [sys.executable, "-m", __spec__.name, NODE, str(log_path.with_name("gossip")), *arguments]
        return system.start_child(command, log, environment, stdin)


def run_node():
    """Run a node that writes the bytes of gossip that it has sent to a file, because its status lacks them."""
    from meshmoe.cli.main import main

    file = Path(sys.argv[2])
    del sys.argv[1:3]
    create = Gossip.__init__

    def report(gossip):
        while True:
            file.with_suffix(".part").write_text(str(gossip.sent_bytes))
            file.with_suffix(".part").replace(file)
            time.sleep(1.0)

    def create_and_report(gossip, *arguments):
        create(gossip, *arguments)
        threading.Thread(target=report, args=(gossip,), daemon=True).start()

    Gossip.__init__ = create_and_report
    main()


def totals(nodes):
    """Return each node's CPU time and gossip bytes so far."""
    cpu_s = [sum(psutil.Process(node.pid).cpu_times()[:2]) for node in nodes]
    return cpu_s, [int((node.directory / "gossip").read_text()) for node in nodes]


def is_at_rest(status):
    custody = status["custody"]
    if not custody or not status["serving"]["ready"] or not status["placement"]["quiet"]:
        return False
    return not custody["intakes"] and not custody["migrations"]


async def wait_calm(nodes, limit_s):
    """Return the time from which nothing has moved, and the `totals` then. None if weights move for too long."""
    before = None
    while True:
        statuses = [await node.wait_status(bool, "answering") for node in nodes]
        state = [
            (one["coverage"]["holder_map_digest"], one["custody"]["experts"]) for one in statuses if is_at_rest(one)
        ]
        if len(state) < len(nodes) or state != before:
            progress = [
                (one["placement"]["plan_version"], one["custody"]["experts"], is_at_rest(one)) for one in statuses
            ]
            print(f"plan, claims, at rest: {progress}", file=sys.stderr)
            if trio.current_time() > limit_s:
                return None
            before = state
            since_s = trio.current_time()
            used = totals(nodes)
        elif trio.current_time() >= since_s + CALM_S:
            return since_s, used
        await trio.sleep(POLL_S)


def show(name, figure):
    print(f"{name}: {json.dumps(figure)}", flush=True)


async def measure(directory, options):
    model = write_model(directory / "model.gguf", options.experts, options.width)
    async with open_local_mesh(directory) as mesh:
        nodes = []
        for name in "abc":
            homes = {f"XDG_{kind}_HOME": str(directory / name / kind.lower()) for kind in ("CACHE", "DATA")}
            nodes.append(mesh.add(name, "--capacity", "50%", "--threads", "1", "--no-discovery", environment=homes))
            nodes[-1].launch = launch
        began_s = trio.current_time()
        nodes[0].start("--model", str(model))
        token = await mesh.join_token("a")
        for node in nodes[1:]:
            node.start("--peer", token)
        await mesh.wait_serving()
        show("s until all serve", round(trio.current_time() - began_s))
        show("CPU s until then", [round(one) for one in totals(nodes)[0]])
        calm = await wait_calm(nodes, began_s + options.limit_s)
        settled_s, (cpu_s, sent_bytes) = calm or (trio.current_time(), totals(nodes))
        show("s until settled" if calm else "s without settling", round(settled_s - began_s))
        show("CPU s until then", [round(one) for one in cpu_s])
        show("MB of gossip until then", [round(one / 1e6, 1) for one in sent_bytes])
        cpu_s, sent_bytes = totals(nodes)
        await trio.sleep(options.idle_s)
        later_s, later_bytes = totals(nodes)
        show(
            "idle % of a core", [round(100 * (b - a) / options.idle_s, 1) for a, b in zip(cpu_s, later_s, strict=True)]
        )
        show(
            "idle gossip, bytes/s",
            [round((b - a) / options.idle_s) for a, b in zip(sent_bytes, later_bytes, strict=True)],
        )
        show("open files", [psutil.Process(node.pid).num_fds() for node in nodes])
        await nodes[0].complete({"model": "default", "prompt": "A telescope is", "max_tokens": 32, "temperature": 1})


if __name__ == "__main__":
    if sys.argv[1:2] == [NODE]:
        run_node()
    else:
        parser = argparse.ArgumentParser()
        parser.add_argument("--experts", type=int, default=384, help="per layer")
        parser.add_argument("--width", type=int, default=32, help="of an expert; a multiple of 32")
        parser.add_argument("--limit-s", type=float, default=600.0, help="for settling")
        parser.add_argument("--idle-s", type=float, default=30.0)
        with tempfile.TemporaryDirectory(prefix="mm-") as temporary:
            trio.run(measure, Path(temporary), parser.parse_args())
