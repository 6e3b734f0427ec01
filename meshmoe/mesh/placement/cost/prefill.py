"""The time that a node computes on a chunk of a prompt. Plans, routes, groups and queues all derive from this.

A chunk reads each expert that it calls once, and multiplies it by all rows that call it. A CPU mostly overlaps the two,
so it gains little beyond some dozens of rows per expert. A GPU computes so fast that it needs thousands of rows, above
all if some experts are only in RAM: it then copies those over its bus once per chunk, unless the CPU is faster.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from meshmoe.mesh.placement.cost.inputs import CHUNK_ROWS, Floats, MeshCosts

_EXPOSED_SHARE = 0.25
"""The share of the shorter of reading and multiplying that a CPU does not hide behind the longer."""


class ComputeTimes(NamedTuple):
    """Seconds per layer, on a node that holds all of its experts.

    Attributes:
        trunk_s: ``[nodes]``, the layer without its experts.
        experts_s: ``[nodes, layers]``, all of the called experts.
    """

    trunk_s: Floats
    experts_s: Floats


def chunk_times(mesh: MeshCosts, rows: float | Floats, prompt_tokens: float, on_gpu: Floats | None) -> ComputeTimes:
    """Return the times of a chunk in the middle of a prompt.

    Args:
        mesh: The mesh's costs.
        rows: The chunk's size, or one size for each node.
        prompt_tokens: The prompt's length, on which the time of attention depends.
        on_gpu: ``[nodes, layers]``, the share of a node's experts that is on its GPU. None if no node has a GPU.
    """
    model = mesh.model
    experts = model.exists.sum(axis=1)
    calls = model.layer_reads * np.reshape(rows, (-1, 1))
    called = experts * model.expert_scale * (1 - (1 - model.layer_top_k / experts) ** np.reshape(rows, (-1, 1)))
    row_bytes = model.prefill_bytes(prompt_tokens) - model.mean_reads * model.mean_expert_bytes
    trunk_s = rows * row_bytes * mesh.prefill.byte_s
    gpus = mesh.gpus
    if gpus is None or on_gpu is None:
        experts_s = _overlapped(called * mesh.expert_s[:, None], calls * mesh.prefill.expert_s[:, None])
        return ComputeTimes(np.maximum(mesh.trunk_s, trunk_s), experts_s)
    cpu_s = _overlapped(called * gpus.cpu_expert_s[:, None], calls * gpus.cpu_row_s[:, None])
    gpu_s = called * gpus.expert_s[:, None] + calls * mesh.prefill.expert_s[:, None]
    divided_s = np.maximum(on_gpu * gpu_s, (1 - on_gpu) * cpu_s)
    streamed_s = gpu_s + (1 - on_gpu) * called * gpus.copy_s[:, None]
    return ComputeTimes(
        np.where(gpus.present, mesh.trunk_s + trunk_s, np.maximum(mesh.trunk_s, trunk_s)),
        np.where(gpus.present[:, None], np.minimum(divided_s, streamed_s), cpu_s),
    )


def _overlapped(read_s: Floats, multiply_s: Floats) -> Floats:
    times_s: Floats = np.maximum(read_s, multiply_s) + _EXPOSED_SHARE * np.minimum(read_s, multiply_s)
    return times_s


def row_times(mesh: MeshCosts, on_gpu: Floats | None = None) -> ComputeTimes:
    """Return the times per row of a mean prompt, in the chunks that suit each node.

    Without ``on_gpu``, a GPU has its share of all the experts for which its node has capacity.
    """
    tokens = max(1.0, mesh.prefill.prompt_tokens)
    rows = np.full(len(mesh.nodes), min(tokens, CHUNK_ROWS))
    if mesh.gpus is not None:
        rows = np.where(mesh.gpus.present, np.minimum(tokens, mesh.rows_max), rows)
        if on_gpu is None:
            on_gpu = mesh.gpus.shares_of(mesh.capacity_bytes)[:, None]
    trunk_s, experts_s = chunk_times(mesh, rows, tokens, on_gpu)
    return ComputeTimes(trunk_s / rows, experts_s / rows[:, None])
