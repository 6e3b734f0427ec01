"""Check that adding a node never slows a request.

Run it with ``python -m tests.benchmarks.placement.added_node_planned [MESHES] [FIRST]``.

Random meshes of up to four of the machines in ``nodes/`` agree on a plan for a large model, while the first one gets
chats or an agent's prompts. Then one more machine joins. The predicted time per request must not grow by more than 5%.
Prints every mesh where it does.
"""

import sys
from dataclasses import replace
from pathlib import Path

import networkx as nx
import numpy as np

from meshmoe.core.config import parse_profile
from meshmoe.mesh.placement.cost.inputs import MACHINE_KEY, ModelBytes, OwnUse, count_calls
from meshmoe.mesh.placement.cost.request_time import request_times
from meshmoe.mesh.placement.view import PlannerView
from meshmoe.planning.agreed import PlannedMesh
from meshmoe.planning.forecast import allow_groups, machine_of
from meshmoe.planning.topology import LINK_PRESETS

TOLERANCE = 1.05
FILES = [path for path in sorted((Path(__file__).parents[3] / "nodes").glob("*.toml")) if path.stem != "third"]
PROFILES = {path.stem: parse_profile(path.read_text(), path.name) for path in FILES}

# Published models in about 4 bits: layers, experts, top-k, and the bytes of an expert, a layer's trunk, a hidden state,
# the head and a token's KV cache.
MODELS = {
    "Qwen3-30B-A3B": (48, 128, 8, 2.86e6, 11.7e6, 4096, 255e6, 98_304),
    "GLM-4.5-Air": (46, 128, 8, 9.7e6, 70e6, 8192, 510e6, 188_416),
    "gpt-oss-120b": (36, 128, 4, 13.3e6, 28.6e6, 5760, 615e6, 36_864),
    "MiniMax-M2": (62, 256, 8, 8.5e6, 26e6, 6144, 505e6, 253_952),
}
MERGED = 4
"""So many experts count as one, which a token reads as many bytes of. That makes the simulation quick."""

LENGTHS = {"chat": (300, 400), "agent": (8000, 200)}


def model_of(name):
    layers, experts, top_k, expert, trunk, row, head, kv = MODELS[name]
    sizes = np.full((layers, experts // MERGED), int(MERGED * expert))
    return ModelBytes(sizes, int(trunk), row, top_k // MERGED, int(head), 1, 150_000, kv_bytes=kv, attention_bytes=4900)


def random_mesh(seed, most=4):
    """Return a model, the machines in the order in which they join, and a description."""
    rng = np.random.default_rng(seed)
    name = rng.choice(list(MODELS))
    model = model_of(name)
    kinds = rng.choice(list(PROFILES), rng.integers(2, most + 2))
    links = rng.choice(["lan", "wifi"], len(kinds), p=[0.7, 0.3])
    workload = rng.choice(list(LENGTHS))
    graph = nx.Graph()
    for at, (kind, link) in enumerate(zip(kinds, links, strict=True)):
        machine = machine_of(PROFILES[kind], PROFILES[kind].parsed_capacity(), model)
        graph.add_node(f"n{at}", **{MACHINE_KEY: machine})
        for other in range(at):
            shape = LINK_PRESETS["wifi" if "wifi" in (link, links[other]) else "lan"]
            graph.add_edge(f"n{at}", f"n{other}", rtt_s=shape.rtt_s, rate_bytes_per_s=shape.rate_bytes_per_s)
    allow_groups(graph.subgraph(name for name, link in zip(graph, links, strict=True) if link == "lan"))
    prompt_tokens, response_tokens = LENGTHS[workload]
    first = graph.nodes["n0"]
    lengths = {"prompt_tokens": prompt_tokens, "response_tokens": response_tokens}
    first[MACHINE_KEY] = replace(first[MACHINE_KEY], stores_model=True, tokens_per_s=1.0, **lengths)
    machines = ", ".join(f"{kind} ({link})" for kind, link in zip(kinds, links, strict=True))
    return model, graph, f"{name}, {workload}: {machines}"


def before_and_after(seed, most=4):
    """Return the seconds per request at the first node, without and with the added one."""
    model, graph, _ = random_mesh(seed, most)
    rng = np.random.default_rng(seed)
    luck = rng.normal(0, 0.7, model.exists.shape) + rng.gumbel(size=(512, *model.exists.shape))
    calls = np.argsort(-luck, axis=2)[:, :, : model.top_k].astype(np.int16)
    mesh = PlannedMesh(model, graph, seed=seed)
    mesh.demand["n0"] = count_calls(model, calls) / len(calls)

    def request_s():
        mesh.rest()
        names = list(mesh.planners)
        costs = PlannerView(graph.subgraph(names).copy(), {}, mesh.demand, OwnUse(calls), whole=True).mesh(model)
        return request_times(costs, mesh.held()[: len(names)]).token_s(costs)[0] * costs.prefill.response_tokens

    *first, last = graph
    for name in first:
        mesh.join(name, OwnUse(calls) if name == "n0" else None)
        mesh.wait(1.0)
    before_s = request_s()
    mesh.join(last)
    return before_s, request_s()


def main():
    count, first = (int(word) for word in (*sys.argv[1:], *("200", "0")[len(sys.argv) - 1 :]))
    ratios = []
    for seed in range(first, first + count):
        before_s, after_s = before_and_after(seed)
        ratios.append(after_s / before_s)
        if after_s > TOLERANCE * before_s:
            print(f"mesh {seed}, {random_mesh(seed)[2]}: {before_s:.1f} s before, {after_s:.1f} s after", flush=True)
    slower = sum(ratio > TOLERANCE for ratio in ratios)
    print(f"{slower} of {count} meshes are slower with another node")
    print(f"time per request with it: median {np.median(ratios):.2f}x, at most {max(ratios):.3f}x")
    sys.exit(1 if slower else 0)


if __name__ == "__main__":
    main()
