"""Compare the plans that the reference meshes agree on with the best that a search finds.

Run it with ``python -m tests.benchmarks.placement.planning [--mesh NAME] [--candidates N] [--prompt-tokens N]``.

Each mesh gets those of the recommended models that fit in its memory, with their real sizes. One search divides the
layers into ranges, in every order of the machines. It is exhaustive if there are at most N divisions, and otherwise
tries a grid of them and improves the best. The other search is simulated annealing with N steps. All plans are judged
by the cost model's time per request. The exit code is 1 if an agreed plan is over 10% slower than the best.
"""

import argparse
import math
import sys
from dataclasses import replace
from functools import cache
from itertools import combinations_with_replacement, pairwise, permutations
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from meshmoe.lab.bench.placement.compare import annealed
from meshmoe.library.needs import needs_of, placement_sizes
from meshmoe.mesh.placement.cost.inputs import MACHINE_KEY
from meshmoe.mesh.placement.cost.request_time import request_times
from meshmoe.mesh.placement.search.plan import filled, works
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.planning.forecast import OURS, allow_groups, placements, profiles_of, setting_of
from meshmoe.planning.recorded import even_use
from meshmoe.planning.topology import parse_topology
from meshmoe.state.paths import read_data_file
from tests.model.sparse_models import gpt_oss_120b_gguf, minimax_m2_gguf, qwen36_35b_gguf

TOLERANCE = 1.1
MESHES = (
    "three-gpu-servers",
    "two-gpu-pcs",
    "gpu-pc-and-mini",
    "gpu-pc-mini-and-laptop",
    "two-unified-pcs",
    "four-pis",
)
MODELS = {"Qwen3.6-35B-A3B": qwen36_35b_gguf, "gpt-oss-120b": gpt_oss_120b_gguf, "MiniMax-M2": minimax_m2_gguf}


@cache
def sizes_of(model):
    with TemporaryDirectory() as directory:
        checkpoint = Checkpoint.open(MODELS[model](Path(directory)))
        return placement_sizes(checkpoint), needs_of(checkpoint)


def setting_for(name, model, prompt_tokens=1024):
    """Return what ``meshmoe plan`` plans with."""
    sizes, needs = sizes_of(model)
    topology = parse_topology(*read_data_file("topology", name, "--mesh"))
    setting = setting_of(topology, profiles_of(topology), sizes, even_use(sizes), needs)
    allow_groups(setting.graph)
    return replace(setting, prompt_rows=prompt_tokens / setting.response_tokens)


def machines_of(setting):
    return [machine for _, machine in setting.graph.nodes(data=MACHINE_KEY)]


def request_s(mesh, held):
    if not works(mesh, held):
        return math.inf
    return request_times(mesh, held).mean_s(mesh) * mesh.prefill.response_tokens


def best_ranges_s(setting, candidates):
    """Return the time of the best division into layer ranges, with and without second copies in the spare memory."""
    mesh = setting.usual_mesh()
    machines = machines_of(setting)
    layers = len(mesh.model.exists)
    # Swapping two equal machines changes nothing, because those of the reference meshes have equal links too.
    orders = {tuple(machines[node] for node in order): order for order in permutations(range(len(machines)))}.values()

    @cache
    def division_s(order, cuts):
        held = np.zeros((len(machines), *mesh.model.exists.shape), bool)
        for node, (begin, end) in zip(order, pairwise((0, *cuts, layers)), strict=True):
            held[node, begin:end] = mesh.model.exists[begin:end]
        return min(request_s(mesh, held), request_s(mesh, filled(mesh, held, order)))

    for parts in range(layers, 0, -1):
        places = [round(layers * part / parts) for part in range(parts + 1)]
        grid = [(order, cuts) for order in orders for cuts in combinations_with_replacement(places, len(machines) - 1)]
        if len(grid) <= candidates:
            break
    order, cuts = min(grid, key=lambda division: division_s(*division))
    while True:
        moved = [(*cuts[:at], cuts[at] + step, *cuts[at + 1 :]) for at in range(len(cuts)) for step in (-1, 1)]
        valid = [one for one in moved if all(a <= b for a, b in pairwise((0, *one, layers)))]
        best = min([cuts, *valid], key=lambda one: division_s(order, one))
        if best == cuts:
            return division_s(order, cuts)
        cuts = best


def compared(setting, candidates):
    """Return the seconds per request of the agreed plan, the best layer ranges, and the annealed plan."""
    mesh = setting.usual_mesh()
    agreed_s = request_s(mesh, placements(setting, [])[OURS])
    return agreed_s, best_ranges_s(setting, candidates), request_s(mesh, annealed(mesh, candidates))


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--mesh", action="append", choices=MESHES)
    parser.add_argument("--candidates", type=int, default=130)
    parser.add_argument("--prompt-tokens", type=int, default=1024)
    options = parser.parse_args()
    print("| mesh | model | agreed, s per request | layer ranges | annealing | agreed / best |")
    print("|---|---|---|---|---|---|")
    ratios = []
    for name in options.mesh or MESHES:
        for model in MODELS:
            setting = setting_for(name, model, options.prompt_tokens)
            if sum(machine.memory_bytes for machine in machines_of(setting)) < setting.model.total_bytes:
                continue
            agreed_s, ranges_s, annealed_s = compared(setting, options.candidates)
            ratios.append(agreed_s / min(ranges_s, annealed_s))
            cells = " | ".join(f"{value:.2f}" for value in (agreed_s, ranges_s, annealed_s, ratios[-1]))
            print(f"| {name} | {model} | {cells} |", flush=True)
    if max(ratios) > TOLERANCE:
        sys.exit(1)


if __name__ == "__main__":
    main()
