"""Rendezvous hashing: for each expert, an order of the nodes that every node can compute from their names.

Every (expert, node) pair gets a pseudo-random score, and the highest comes first (Thaler & Ravishankar 1998). Adding or
removing a node does not reorder the others. With the weighted score ``-weight / ln(u)`` of Schindelhauer & Schomaker
(2005), each node comes first for a share of the experts that is proportional to its weight.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from meshmoe.core.ids import ExpertId, NodeId


def rendezvous_scores(
    experts: Sequence[ExpertId], nodes: Sequence[NodeId], weights: Sequence[int]
) -> NDArray[np.float64]:
    """``[experts, nodes]`` weighted rendezvous scores; larger is better."""
    node_seed = np.array(
        [int.from_bytes(hashlib.blake2b(node.encode(), digest_size=8).digest(), "big") for node in nodes],
        dtype=np.uint64,
    )
    expert_seed = np.array([(e.layer << 32) | e.index for e in experts], dtype=np.uint64)
    mixed = _mix(_mix(expert_seed)[:, None] ^ node_seed[None, :])
    uniform = (mixed >> np.uint64(11)).astype(np.float64) * 2.0**-53 + 2.0**-54  # never 0, never 1
    scores: NDArray[np.float64] = -np.array(weights, dtype=np.float64)[None, :] / np.log(uniform)
    return scores


def _mix(values: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """SplitMix64's finaliser (Steele, Lea & Flood 2014): a good hash of 64-bit integers, vectorised."""
    with np.errstate(over="ignore"):
        z = values + np.uint64(0x9E3779B97F4A7C15)
        z = (z ^ (z >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
        z = (z ^ (z >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
        return z ^ (z >> np.uint64(31))
