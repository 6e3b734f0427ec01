"""How plans settle on mixed machines after changes.

Run it with ``python -m tests.benchmarks.placement.placement_over_time [NODES ...]``.

The nodes are grouped in sites of four, can hold the model twice in total, and mismeasure each other by 10 %. Four
events happen in order: the nodes start, one dies, another joins, and the workload of all changes.
"""

import sys
import time

import numpy as np

from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.inputs import OwnUse
from meshmoe.mesh.placement.cost.token_time import token_times
from meshmoe.planning.agreed import PlannedMesh
from tests.mesh.placement.meshes import graph_of, model_of

MODEL = model_of()


def calls(seed):
    """Tokens that prefer a third of the experts."""
    rng = np.random.default_rng(seed)
    liked = 2.0 * (rng.random((12, 24)) < 1 / 3)
    return np.argsort(-(liked + rng.gumbel(size=(512, 12, 24))), axis=2)[:, :, :4].astype(np.int16)


def main():
    print("| nodes | event | covered after | settled after | changes per node | ms/token | longest planning pass |")
    print("|---|---|---|---|---|---|---|")
    for count in [int(word) for word in sys.argv[1:]] or [3, 8, 16, 64]:
        rng = np.random.default_rng(count)
        machines = " ".join(rng.choice(["pi", "mini", "desktop"], count + 1))
        share = (rng.uniform(0.7, 1.3, count + 1) * min(0.9, max(2.2 / count, 0.2))).tolist()
        graph = graph_of(MODEL, machines, share, 0.3, 10.0, [at // 4 for at in range(count + 1)])
        names, mesh, longest_s = list(graph), PlannedMesh(MODEL, graph, noise=0.1, seed=count), 0.0
        feed = mesh._feed

        def timed(name, event, feed=feed):
            nonlocal longest_s
            started_s = time.thread_time()
            feed(name, event)
            longest_s = max(longest_s, time.thread_time() - started_s)

        mesh._feed = timed

        def start(mesh=mesh, names=names):
            for name in names[:-1]:
                mesh.join(name, OwnUse(calls(0)))

        deeds = {
            "start": start,
            "death": lambda mesh=mesh, names=names: mesh.leave(names[1]),
            "one more": lambda mesh=mesh, names=names: mesh.join(names[-1], OwnUse(calls(0))),
            "other use": lambda mesh=mesh: mesh.used({name: OwnUse(calls(1), version=1) for name in mesh.planners}),
        }
        for what, do in deeds.items():
            longest_s, began_s, changes = 0.0, mesh.now, len(mesh.changes)
            do()
            while not mesh.held().any(axis=0).all():
                mesh.wait(0.1)
            covered_s = mesh.now - began_s
            mesh.rest()
            present = graph.subgraph(mesh.planners).copy()
            known = mesh_of(MODEL, present, calls(what == "other use"), prompt_rows=0.0)
            held = np.stack([mesh.planners[name].held for name in present])
            print(
                f"| {count} | {what} | {covered_s:.1f} s | {mesh.now - began_s:.0f} s "
                f"| {(len(mesh.changes) - changes) / len(mesh.planners):.1f} "
                f"| {1e3 * token_times(known, held).mean_s(known):.1f} | {longest_s:.2f} s |",
                flush=True,
            )


if __name__ == "__main__":
    main()
