"""Names each expert's guardians: the nodes that should have custody of it. Nodes with the same view agree on them."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import lru_cache

import numpy as np

from meshmoe.core.expert_sets import NO_EXPERTS, ExpertSet, ExpertSizes
from meshmoe.core.ids import NodeId
from meshmoe.mesh.custody.rule import SLOTS_MAX
from meshmoe.mesh.placement.exchange_space import exchange_bytes
from meshmoe.mesh.rendezvous import rendezvous_scores

_BLOCKS = 512
"""Rendezvous hashing assigns about this many blocks of neighboring experts. More would only take longer."""


@lru_cache(maxsize=65_536)
def succession(layer: int, node: NodeId) -> bytes:
    """Return a node's key in a layer's order of succession, which is by unweighted rendezvous hashing."""
    return hashlib.blake2b(f"{layer}/{node}".encode(), digest_size=8).digest()


class SlotPlan:
    """The guardians of all experts. An expert has one for each wanted slot, and none where capacity runs out.

    Attributes:
        first: By node, the experts whose first guardian it is.
        guarded: By node, the experts of which it is any guardian.
        covered: By rank from 0, the experts that have a guardian of that rank.
        missing_bytes: The memory that the mesh lacks to hold every expert once.
    """

    def __init__(self) -> None:
        self.first: dict[NodeId, ExpertSet] = {}
        self.guarded: dict[NodeId, ExpertSet] = {}
        self.covered = [NO_EXPERTS] * SLOTS_MAX
        self.missing_bytes = 0

    @property
    def doubled(self) -> ExpertSet:
        """The experts that should have two custodians. All others should have one, even without capacity."""
        return self.covered[1]

    def of(self, node: NodeId) -> ExpertSet:
        """Return the experts of which a node is a guardian."""
        return self.guarded.get(node, NO_EXPERTS)

    def name(self, node: NodeId, experts: ExpertSet, rank: int) -> None:
        """Make a node the guardian of some experts that have ``rank`` others."""
        self.guarded[node] = self.of(node) | experts
        self.covered[rank] |= experts
        if rank == 0:
            self.first[node] = self.first.get(node, NO_EXPERTS) | experts

    def copy(self) -> SlotPlan:
        """Return an independent plan with the same guardians."""
        other = SlotPlan()
        other.first = dict(self.first)
        other.guarded = dict(self.guarded)
        other.covered = list(self.covered)
        return other


def planned_slots(
    sizes: ExpertSizes, capacity_bytes: Mapping[NodeId, int], slots: int, planned: Mapping[NodeId, ExpertSet]
) -> SlotPlan:
    """Assign the guardians of all experts: how many slots each has, and which nodes should fill them.

    Planned holders become guardians, so that the copies for speed and for safety coincide where they can. Weighted
    rendezvous hashing within byte budgets assigns guardians to unplanned experts, and second guardians in the memory
    that plans leave. If all slots of every expert fit, planned copies beyond the slots get what is left. If not, some
    crash loses copies anyway, so planned copies get their memory before second guardians, which would otherwise keep
    them out forever.

    Every node that cannot hold all experts keeps `exchange_bytes` free, as long as every expert has a guardian
    without that space.

    Args:
        sizes: The size of every expert.
        capacity_bytes: The gossiped capacity of every participating node. Other planned holders are skipped.
        slots: The most slots that an expert may have.
        planned: Each node's planned experts; empty while nodes have agreed on no plan.
    """
    spare_bytes = {
        node: min(capacity, exchange_bytes(capacity, sizes.largest_bytes)) if capacity < sizes.total_bytes else 0
        for node, capacity in capacity_bytes.items()
    }
    planned = {node: experts & sizes.experts for node, experts in planned.items() if node in capacity_bytes}
    plan = _planned_guardians(planned, slots)
    free_bytes = {
        node: capacity - spare_bytes[node] - sizes.bytes_of(plan.of(node)) for node, capacity in capacity_bytes.items()
    }
    further_bytes = {node: sizes.bytes_of(experts - plan.of(node)) for node, experts in planned.items()}
    preferences = _preferences(sizes, free_bytes)
    _fill(plan, 0, preferences, free_bytes)
    if slots > 1:
        first_plan = plan.copy()
        first_free_bytes = dict(free_bytes)
        _fill(plan, 1, preferences, free_bytes)
        if plan.doubled != sizes.experts and any(further_bytes.values()):
            plan = first_plan
            free_bytes = {node: free - further_bytes.get(node, 0) for node, free in first_free_bytes.items()}
            _fill(plan, 1, preferences, free_bytes)
    _fill(plan, 0, preferences, {node: free + spare_bytes[node] for node, free in free_bytes.items()})
    # A remainder smaller than an expert is unusable, so total bytes alone do not show that everything fits.
    unguarded_bytes = sizes.bytes_of(sizes.experts - plan.covered[0])
    plan.missing_bytes = max(unguarded_bytes, sizes.total_bytes - sum(capacity_bytes.values()), 0)
    return plan


def _planned_guardians(planned: Mapping[NodeId, ExpertSet], slots: int) -> SlotPlan:
    """Make each expert's first planned holders in the order of succession its guardians."""
    plan = SlotPlan()
    rows = [(layer, node, bits) for node in planned for layer, bits in planned[node].layers().items()]
    full: dict[int, int] = {}
    for _, layer, node, bits in sorted((succession(layer, node), layer, node, bits) for layer, node, bits in rows):
        if not bits & ~full.get(layer, 0):  # In a large mesh, most holders of a layer come too late.
            continue
        experts = planned[node].in_layer(layer)
        for rank in range(slots):
            if some := experts - plan.covered[rank]:
                plan.name(node, some, rank)
                experts -= some
        full |= plan.covered[slots - 1].in_layer(layer).layers()
    return plan


type _Preferences = Callable[[SlotPlan, int], Iterator[tuple[int, ExpertSet, Sequence[NodeId]]]]
"""Yields the experts that lack a guardian of some rank, by block: their size, the experts, and the preferred nodes."""


def _preferences(sizes: ExpertSizes, free_bytes: Mapping[NodeId, int]) -> _Preferences:
    nodes = sorted(free_bytes)
    weights = [max(1, free_bytes[node]) for node in nodes]

    def lacking(plan: SlotPlan, rank: int) -> Iterator[tuple[int, ExpertSet, Sequence[NodeId]]]:
        experts = (plan.covered[rank - 1] if rank else sizes.experts) - plan.covered[rank]
        if not experts:  # Plans usually leave nothing to hash.
            return
        blocks = [(size_bytes, block) for size_bytes, block in _blocks(sizes) if block & experts]
        scores = rendezvous_scores([block.lowest() for _, block in blocks], nodes, weights)
        orders = np.array(nodes, object)[(-scores).argsort(axis=1, kind="stable")].tolist()
        for (size_bytes, block), order in zip(blocks, orders, strict=True):
            yield size_bytes, block & experts, order

    return lacking


@lru_cache(maxsize=4)
def _blocks(sizes: ExpertSizes) -> list[tuple[int, ExpertSet]]:
    """Divide the experts into blocks of one size each. Large experts choose first, while there is memory for them."""
    groups = sizes.groups(sizes.experts)
    block_bytes = sizes.total_bytes // _BLOCKS
    return [(size_bytes, block) for size_bytes, experts in groups for block in sizes.batches(experts, block_bytes)]


def _fill(plan: SlotPlan, rank: int, preferences: _Preferences, free_bytes: dict[NodeId, int]) -> None:
    """Give the experts that have ``rank`` guardians one more where there is memory, and take that from the nodes."""
    for size_bytes, block, nodes in preferences(plan, rank):
        lacking = block
        for node in nodes:
            if not lacking:
                break
            if free_bytes[node] >= size_bytes:
                some = (lacking - plan.of(node)).first(free_bytes[node] // size_bytes)
                plan.name(node, some, rank)
                free_bytes[node] -= size_bytes * len(some)
                lacking -= some
