"""Meshes to plan for."""

from __future__ import annotations

import networkx as nx
import numpy as np

from meshmoe.core.ids import NodeId
from meshmoe.mesh.membership.events import Send
from meshmoe.mesh.placement.cost.inputs import Machine, ModelBytes
from meshmoe.mesh.placement.events import Changed, Wake
from meshmoe.mesh.placement.messages import PlanProposal
from meshmoe.planning.agreed import PlannedMesh

MODELS = {  # layers, experts, top-k, bytes an expert, bytes of trunk a layer, bytes of a hidden state
    "Qwen3-30B": (48, 128, 8, 2.65e6, 10.6e6, 4096),
    "GLM-4.5-Air": (46, 128, 8, 9.7e6, 40e6, 8192),
    "small": (12, 24, 4, 21.2e6, 42.4e6, 4096),  # as much is read for a token as in Qwen3-30B
}
BOXES = {"pi": 9e9, "mini": 40e9, "desktop": 80e9, "card": 800e9}  # bytes a second from memory

TEN = "card desktop desktop mini mini mini mini mini pi pi"
MESHES = {  # boxes, share of the model that each has room for, round trips in ms: near, and between sites
    "three Pis": ("pi pi pi", [0.44] * 3, 0.3),
    "three desktops": ("desktop desktop desktop", [0.44] * 3, 0.3),
    "two sites of two": ("mini mini mini mini", [0.6] * 4, 0.3, 20, [0, 0, 1, 1]),
    "two sites of four": ("mini " * 8, [0.33] * 8, 0.3, 20, [0] * 4 + [1] * 4),
    "two sites, unequal": ("mini " * 5, [0.42, 0.25, 0.46, 0.63, 0.46], 0.3, 20, [0, 0, 0, 1, 1]),
    "a card, three mini PCs": ("card mini mini mini", [0.39, 0.28, 0.28, 0.28], 0.3),
    "four Pis, one on Wi-Fi": ("pi pi pi pi", [0.35] * 4, 0.3, 5, [0, 0, 0, 1]),
    "the small one is far": ("mini mini mini", [0.63, 0.63, 0.21], 0.3, 20, [0, 0, 1]),
    "two copies: four mini PCs": ("mini mini mini mini", [0.55] * 4, 0.3),
    "two with a card, three without": ("card card mini mini mini", [0.5, 0.5, 0.33, 0.33, 0.33], 0.3),
    "ring of six": ("mini " * 6, [0.27] * 6, 4, 0, None, nx.cycle_graph(6)),
    "star of six": ("mini " * 6, [0.27] * 6, 4, 0, None, nx.star_graph(5)),
    "ten mixed boxes": (TEN, [0.4, 0.3, 0.3, 0.2, 0.2, 0.2, 0.2, 0.2, 0.1, 0.1], 0.5, 5, [0] * 8 + [1, 2]),
}


def model_of(name="small"):
    layers, experts, top_k, expert, trunk, row = MODELS[name]
    return ModelBytes(np.full((layers, experts), int(expert)), int(trunk), row, top_k)


def graph_of(model, machines, share, near_ms, far_ms=0.0, site=None, links=None):
    """Boxes with 1 Gbit/s between them."""
    site, names = site or [0] * len(share), [NodeId(f"n{at:02d}") for at in range(len(share))]
    graph = nx.Graph()
    for name, machine, part in zip(names, machines.split(), share, strict=True):
        graph.add_node(name, box=Machine(int(part * model.total_bytes), 1 / BOXES[machine]))
    for a, b in (links or nx.complete_graph(len(share))).edges:
        rtt_s = (near_ms if site[a] == site[b] else far_ms) / 1e3
        graph.add_edge(names[a], names[b], rtt_s=rtt_s, rate_bytes_per_s=125e6)
    return graph


def handled(planner, event, now):
    """Return the effects of an event, and of all steps that are due at once afterwards."""
    effects = planner.handle(event, now)
    while planner.next_deadline() <= now:
        effects += planner.handle(Wake(), now)
    return effects


def has_proposal(effects):
    return any(isinstance(effect, Send) and isinstance(effect.message, PlanProposal) for effect in effects)


def has_change(effects):
    return has_proposal(effects) or any(isinstance(effect, Changed) for effect in effects)


def agreed_on(graph, model, **chance):
    """All join, one a second, and come to rest."""
    mesh = PlannedMesh(model, graph, **chance)
    for name in graph:
        mesh.join(name)
        mesh.wait(1.0)
    mesh.rest()
    return mesh
