"""Fast and slow machines for the tests of a request's time."""

from dataclasses import replace

import networkx as nx
import numpy as np

from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.inputs import Machine, ModelBytes
from meshmoe.planning.gpu_speeds import with_gpu

MODEL = ModelBytes(np.full((8, 32), 10_000_000), 10_000_000, 4096, 2, kv_bytes=16_384)


def machine(share, bytes_per_s=10e9, disk_bytes_per_s=1e9):
    return Machine(int(share * MODEL.total_bytes), 1 / bytes_per_s, 1 / disk_bytes_per_s)


def pc(on_gpu, share=1.0, **changes):
    return replace(with_gpu(machine(share), int(on_gpu * MODEL.total_bytes), 1000e9), **changes)


def mesh_with(*machines, prompt_tokens=8192, rate_bytes_per_s=125e6, model=MODEL, exchange=None):
    graph = nx.complete_graph("abcd"[: len(machines)])
    nx.set_node_attributes(graph, dict(zip(graph, machines, strict=True)), "box")
    nx.set_edge_attributes(graph, 0.3e-3, "rtt_s")
    nx.set_edge_attributes(graph, rate_bytes_per_s, "rate_bytes_per_s")
    if exchange is not None:
        nx.set_edge_attributes(graph, exchange, "exchange")
    return mesh_of(model, graph, prompt_rows=prompt_tokens / 256)


def holding(*ranges):
    held = np.zeros((len(ranges), 8, 32), bool)
    for own, layers in zip(held, ranges, strict=True):
        own[layers] = True
    return held


WHOLE = range(8)
FRONT = range(4)
