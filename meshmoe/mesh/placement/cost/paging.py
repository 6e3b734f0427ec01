"""The cost of holding more experts than fit in memory, which makes a node's disk a place for experts like any other.

Such a node maps all of its experts, and the operating system keeps those in memory that it has used lately. So paging
costs nothing as long as the node computes no more layers than fit. Routes need a time for each layer, and the model
therefore counts some of the node's layers as resident and charges all reads from disk to the others. The resident ones
are those that other nodes can replace least well, because a route leaves them to it.
"""

from __future__ import annotations

import math

import numpy as np

from meshmoe.mesh.placement.cost.inputs import DISK_BYTES_PER_S, Floats, Mask, MeshCosts


def paged_shares(mesh: MeshCosts, held: Mask) -> Floats:
    """Return the share of its experts in each layer that each node has only on disk, as ``[nodes, layers]``."""
    paged = np.zeros(held.shape[:2])
    if mesh.disks is None:
        return paged
    layer_bytes = (held * mesh.model.expert_bytes).sum(axis=2)
    excess_bytes = np.where(mesh.can_page, layer_bytes.sum(axis=1) - mesh.disks.memory_bytes, 0)
    pagers = sorted(np.flatnonzero(excess_bytes > 0).tolist(), key=lambda node: mesh.nodes[node])
    speed = layer_bytes / mesh.model.expert_bytes.sum(axis=1) / mesh.expert_s[:, None]
    paged[pagers] = 1.0
    for node in pagers:
        # Among equals the last layers are resident, because a prefill leaves those in memory.
        order = np.argsort(-(speed * (1 - paged)).sum(axis=0), kind="stable")
        sizes = layer_bytes[node, order]
        paged[node, order] = np.clip(excess_bytes[node] - (np.cumsum(sizes) - sizes), 0, sizes) / np.maximum(1, sizes)
    return paged


def trunk_miss_times(mesh: MeshCosts, held: Mask) -> Floats:
    """Return the time that each node would read each layer's trunk from disk in a step, as ``[nodes, layers]``.

    A node has memory for the layers of which it holds the most experts, up to its limit. A layer that it holds whole
    beyond that is already charged for paging.
    """
    if mesh.layer_limits is None:
        return np.zeros(held.shape[:2])
    parts = held.sum(axis=2) / mesh.model.exists.sum(axis=1)
    rank = np.argsort(-parts, axis=1, kind="stable").argsort(axis=1)
    is_forced = np.array([name in mesh.always_grouped for name in mesh.nodes])
    is_beyond = (rank >= mesh.layer_limits[:, None]) & (parts < 1) & ~is_forced[:, None]
    times_s: Floats = is_beyond * trunk_read_s(mesh)
    return times_s


def trunk_read_s(mesh: MeshCosts) -> float:
    """Return the time to read one layer's trunk from a usual disk."""
    return mesh.model.trunk_bytes / DISK_BYTES_PER_S


def miss_times(mesh: MeshCosts, held: Mask, paged: Floats) -> Floats:
    """Return the time that a decode step waits for the disk per expert that it calls, as ``[nodes, layers]``.

    ``paged`` is the result of `paged_shares`.
    """
    wait_s = np.zeros(len(held))
    if mesh.disks is not None:
        for node in np.flatnonzero(paged.any(axis=1)).tolist():
            wait_s[node] = _paged_call_s(mesh, node, mesh.model.expert_bytes[held[node]].sum())
    return paged * wait_s[:, None]


def chunk_miss_times(mesh: MeshCosts, held: Mask, paged: Floats, rows: float) -> Floats:
    """Return the time that a chunk of a prompt would wait for the disk in a whole layer, as ``[nodes, layers]``.

    A chunk reads an expert once, however many rows call it, and memory keeps the most called ones.
    """
    if mesh.disks is None:
        return np.zeros(paged.shape)
    wait_s = np.zeros(len(held))
    chance = 1 - (1 - np.minimum(1.0, mesh.prompt_calls.mean(axis=0))) ** rows
    for node in np.flatnonzero(paged.any(axis=1)).tolist():
        on_disk = math.ceil(paged[node] @ held[node].sum(axis=1))
        wait_s[node] = mesh.disks.expert_s[node] * np.sort(chance[held[node]])[:on_disk].mean()
    times_s: Floats = paged * mesh.model.exists.sum(axis=1) * mesh.model.expert_scale * wait_s[:, None]
    return times_s


def mean_miss_times(mesh: MeshCosts) -> Floats:
    """Return each node's mean wait for the disk per called expert, if it holds and computes its ``capacity_bytes``."""
    wait_s = np.zeros(len(mesh.nodes))
    if mesh.disks is not None:
        for node in np.flatnonzero(mesh.capacity_bytes > mesh.disks.memory_bytes).tolist():
            paged = 1 - mesh.disks.memory_bytes[node] / mesh.capacity_bytes[node]
            wait_s[node] = paged * _paged_call_s(mesh, node, mesh.capacity_bytes[node])
    return wait_s


def _paged_call_s(mesh: MeshCosts, node: int, held_bytes: int) -> float:
    """Return the wait per call of a paged expert. It is less than a read, because memory keeps the most called ones."""
    assert mesh.disks is not None
    resident = mesh.disks.memory_bytes[node] / held_bytes
    missed = 1 - np.interp(resident, np.linspace(0, 1, len(mesh.hit_shares)), mesh.hit_shares)
    reads = min(1.0, missed / (1 - resident))
    return float(reads * mesh.disks.expert_s[node])


def in_memory_only(mesh: MeshCosts, held: Mask) -> Mask:
    """Return a placement without the layers that its nodes mostly page."""
    return held & (paged_shares(mesh, held) < 0.5)[:, :, None]
