"""Wired CPU nodes that may form groups, and skewed routing."""

import networkx as nx
import numpy as np

from meshmoe.mesh.placement.cost.inputs import Machine, ModelBytes
from meshmoe.planning.forecast import allow_groups

MOE = ModelBytes(np.full((48, 128), 2_654_208), 11_665_408, 4096, 8, 255_252_480, 1, 151_936)  # Qwen3-30B-A3B

GBE, WIFI = (0.1e-3, 125e6), (6e-3, 12.5e6)


def graph_of(model, speeds, link, share=0.75):
    graph = nx.complete_graph([f"n{at:02d}" for at in range(len(speeds))])
    for name, bytes_per_s in zip(graph, speeds, strict=True):
        graph.nodes[name]["box"] = Machine(int(share * model.total_bytes), 1 / bytes_per_s)
    for edge in graph.edges.values():
        edge["rtt_s"], edge["rate_bytes_per_s"] = link
    allow_groups(graph)
    return graph


def skewed_calls(model):
    """Experts with low indices are called most."""
    luck = np.random.default_rng(0).gumbel(size=(256, *model.expert_bytes.shape))
    luck -= 0.7 * np.log1p(np.arange(luck.shape[2]))
    return np.argsort(-luck, axis=2)[:, :, : model.top_k].astype(np.int16)
