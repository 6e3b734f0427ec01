"""The queue model, for plans: the steps of several nodes' requests delay each other.

A node batches its own requests, so it has at most one step under way and never waits for itself. A layer on a node
waits for as many layers as other nodes' steps are expected there, as in mean value analysis. A step that waits for the
network delays nobody. The estimate therefore changes gradually even in an overloaded mesh.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from meshmoe.mesh.placement.cost.inputs import Floats, Ints, MeshCosts
from meshmoe.mesh.placement.cost.prefill import row_times
from meshmoe.mesh.placement.cost.routing import choose_routes

_ITERATIONS = 8
"""Queues and the time that steps spend in them depend on each other, and converge within this many iterations."""


class RouteChoices(NamedTuple):
    """The arguments of `routing.choose_routes` for all home nodes, and the time of their heads."""

    layer_s: Floats
    asks: Floats
    own: Floats
    head_s: Floats


class Queues(NamedTuple):
    """The routes of all home nodes, and their queues.

    Attributes:
        routes: ``[homes, layers]``, the node that computes each layer.
        token_s: ``[homes]``, the seconds per token, including the queues and the head.
        wait_s: ``[homes, nodes]``, how long a layer waits on each node.
    """

    routes: Ints
    token_s: Floats
    wait_s: Floats


def queues(mesh: MeshCosts, choices: RouteChoices) -> Queues:
    """Let all nodes choose their routes, and predict the queues on those."""
    nodes = len(mesh.nodes)
    work_s = mesh.trunk_s + mesh.model.mean_reads * mesh.expert_s
    # A GPU's memory goes to the layers that it computes, so those are its fastest.
    work_s = np.where(mesh.has_gpu, np.minimum(work_s, choices.layer_s.min(axis=(0, 2))), work_s)
    routes = choose_routes(range(nodes), mesh.hop_s, *choices[:3], mesh.model.begins)
    homes = np.arange(nodes)
    is_there = routes[:, None] == homes[:, None]  # [home, node, layer]
    layer_s = np.where(is_there, choices.layer_s, 0.0)
    places = np.column_stack([homes, routes, homes])
    unqueued_s = mesh.hop_s[places[:, :-1], places[:, 1:]].sum(axis=1) + layer_s.sum(axis=1).sum(axis=1)
    unqueued_s += choices.head_s
    layers = is_there.sum(axis=2)
    worked_s = np.minimum(layer_s, work_s[:, None]).sum(axis=2)
    asked_per_s = mesh.tokens_per_s * mesh.share * _work_per_token(mesh)
    wait_s = np.zeros((nodes, nodes))
    for _ in range(_ITERATIONS if asked_per_s.any() else 0):
        waited_s = layers * wait_s
        token_s = unqueued_s + waited_s.sum(axis=1)
        # The share of the time that each home node's step spends on each node.
        steps = (worked_s + waited_s) * np.minimum(asked_per_s, 1 / token_s)[:, None]
        wait_s = work_s * (steps.sum(axis=0) - steps)
    return Queues(routes, unqueued_s + (layers * wait_s).sum(axis=1), wait_s)


def _work_per_token(mesh: MeshCosts) -> float:
    """Return the work that a generated token and its share of the prompt cause, in decode steps."""
    row = row_times(mesh)
    decode_s = mesh.trunk_s + mesh.model.mean_reads * mesh.expert_s
    return 1 + mesh.prefill.rows * float(np.mean((row.trunk_s + row.experts_s.mean(axis=1)) / decode_s))
