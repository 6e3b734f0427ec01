"""``python -m tests.benchmarks.added_node_planned [MESHES] [FIRST]``: check that adding a node never slows a mesh.

Random meshes of up to six machines on up to three sites agree on a plan, and then one more machine joins. The predicted
time per token of the original nodes must not grow. Prints every mesh where it does.
"""

import sys

import numpy as np

from meshmoe.lab.placement.agreed import PlannedMesh
from meshmoe.placement.mesh import mesh_of
from meshmoe.placement.token_time import token_times
from tests.placement.meshes import graph_of, model_of

TOLERANCE = 1.02
MODEL = model_of()


def random_graph(seed, most=6):
    rng = np.random.default_rng(seed)
    count = int(rng.integers(2, most + 1))
    machines = rng.choice(["pi", "mini", "desktop", "card"], count + 1, p=[0.3, 0.4, 0.2, 0.1])
    room = rng.uniform(0.5, 1.5, count + 1)
    share = np.minimum(1.0, room * rng.uniform(1.15, 3) / room[:-1].sum())
    near_ms, far_ms = np.exp(rng.uniform(np.log([0.1, 3]), np.log([3, 30])))
    return graph_of(
        MODEL, " ".join(machines), share.tolist(), near_ms, far_ms, rng.integers(3, size=count + 1).tolist()
    )


def before_and_after(seed, most=6):
    """Return the original nodes' seconds per token, without and with the added node."""
    graph = random_graph(seed, most)
    *first, last = graph
    mesh = PlannedMesh(MODEL, graph, seed=seed)
    for name in first:
        mesh.join(name)
        mesh.wait(1.0)
    mesh.rest()
    less = mesh_of(MODEL, graph.subgraph(first).copy(), prompt_rows=0.0)
    before_s = token_times(less, mesh.held()[:-1]).token_s.mean()
    mesh.join(last)
    mesh.rest()
    after_s = token_times(mesh_of(MODEL, graph, prompt_rows=0.0), mesh.held()).token_s[:-1].mean()
    return before_s, after_s


def main():
    count, first = (int(word) for word in (*sys.argv[1:], *("100", "0")[len(sys.argv) - 1 :]))
    slower = 0
    for seed in range(first, first + count):
        before_s, after_s = before_and_after(seed)
        if after_s > TOLERANCE * before_s:
            slower += 1
            print(f"mesh {seed}: {1e3 * before_s:.2f} ms/token before, {1e3 * after_s:.2f} after", flush=True)
    print(f"{slower} of {count} meshes are slower with another node")
    sys.exit(slower > 0)


if __name__ == "__main__":
    main()
