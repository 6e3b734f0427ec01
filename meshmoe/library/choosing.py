"""Helps to choose a model: says which recommended ones fit a mesh or this machine, and predicts a model's speed.

``recommended.json`` has what the headers of the recommended models give, so none of this needs the hub or torch.
``python -m tests.replicas.outlines`` writes that file.
"""

from __future__ import annotations

__lazy_modules__ = [
    "meshmoe.mesh.placement.cost.from_graph",
    "meshmoe.mesh.placement.cost.request_time",
    "meshmoe.mesh.placement.search.plan",
    "networkx",
]

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache
from importlib import resources
from itertools import combinations
from typing import TYPE_CHECKING, Any

import msgspec
import networkx as nx
import numpy as np

from meshmoe.core.errors import CapacityError
from meshmoe.core.ids import NodeId
from meshmoe.library.mesh_fit import MeshFit, machine_fit, offers_of, running_fit
from meshmoe.library.recommended import RECOMMENDED, RecommendedModel
from meshmoe.memory.division import holdable_bytes, usable_offer
from meshmoe.memory.needs import MemoryOffer, ModelNeeds
from meshmoe.mesh.placement.cost.from_graph import mesh_of
from meshmoe.mesh.placement.cost.inputs import MACHINE_KEY, READ_BYTES_PER_S, UNKNOWN, Machine, ModelBytes
from meshmoe.mesh.placement.cost.request_time import request_times
from meshmoe.mesh.placement.search.plan import best_plan, own_choice
from meshmoe.status.schema import NodeStatus, PeerStatus

if TYPE_CHECKING:
    from meshmoe.model.store.source import WeightSource

_LARGER = 1.2
"""A model is suggested in place of the mesh's only if it is this many times as large."""

_NAMES_LISTED = 4


class ModelOutline(msgspec.Struct, frozen=True):
    """What decides whether a model fits and how fast it is. ``context_tokens`` is the model's own limit."""

    needs: ModelNeeds
    sizes: ModelBytes
    context_tokens: int


def read_outline(source: WeightSource, weights: str = "published", dtype: str = "auto") -> ModelOutline:
    """Describe a model from its headers, for nodes with these options. Raises `CheckpointError`."""
    from meshmoe.library.needs import needs_of, placement_sizes  # it imports torch

    needs = needs_of(source, weights, dtype)
    sizes = placement_sizes(source)
    if sizes.total_bytes != needs.expert_bytes:  # the options make the experts smaller or larger
        scaled = sizes.expert_bytes * (needs.expert_bytes / sizes.total_bytes)
        sizes = replace(sizes, expert_bytes=scaled.astype(np.int64))
    return ModelOutline(needs, replace(sizes, needs=needs), source.context_length)


def _decode(kind: type, value: Any) -> Any:
    """Decode a range from its ends, and an array from its runs of equal numbers."""
    if kind is range:
        return range(*value)
    numbers, counts = zip(*value["runs"], strict=True)
    return np.repeat(numbers, counts).reshape(value["shape"])


@cache
def _outlines() -> dict[str, ModelOutline]:
    content = resources.files(__package__).joinpath("recommended.json").read_bytes()
    return msgspec.json.decode(content, type=dict[str, ModelOutline], dec_hook=_decode)


def outline_of(model: RecommendedModel) -> ModelOutline:
    """Return a recommended model's sizes."""
    return _outlines()[model.name]


def fit_of(model: RecommendedModel, status: NodeStatus | None = None) -> MeshFit:
    """Decide whether a model fits a running mesh, or this machine if there is no status or it lacks the memory."""
    needs = outline_of(model).needs
    return (status and running_fit(status, needs, is_on_hub=True)) or machine_fit(needs)


def suggestions(fit: Callable[[RecommendedModel], MeshFit], offers: Sequence[MemoryOffer]) -> list[RecommendedModel]:
    """List the recommended models that fit and are fast enough, the best one first.

    A model that needs a GPU must fit there as a whole, because every token reads all of its weights. The GPUs are those
    of the ``offers`` that would compute it.
    """

    def is_fast(model: RecommendedModel) -> bool:
        needs = outline_of(model).needs
        usable = (usable_offer(offer, needs) for offer in offers)
        vram_bytes = sum(offer.vram_bytes or offer.gpu_bytes or 0 for offer in usable)
        return not model.needs_gpu or needs.trunk_bytes + needs.expert_bytes <= vram_bytes

    return [model for model in reversed(RECOMMENDED) if is_fast(model) and fit(model).fits]


def _suggestions_for(status: NodeStatus | None) -> list[RecommendedModel]:
    offers = [] if status is None else [offer for _, offer in offers_of(status)]
    return suggestions(lambda model: fit_of(model, status), offers)


def what_fits(status: NodeStatus | None = None) -> str:
    """Name the best recommended models that fit a mesh, or else this machine, as a clause of an error message."""
    found = _suggestions_for(status)
    if not found:
        return f"the smallest recommended model, {RECOMMENDED[0].name}, needs more free memory"
    names = ", ".join(f"{model.name} ({model.download})" for model in found[:_NAMES_LISTED])
    return f"these fit {'this machine' if status is None else 'this mesh'}: {names}"


def best_for(status: NodeStatus | None) -> RecommendedModel | None:
    """Return the best recommended model that fits a mesh, or else this machine."""
    return next(iter(_suggestions_for(status)), None)


def better_than_served(status: NodeStatus) -> RecommendedModel | None:
    """Return the best recommended model that fits a mesh, if it is clearly larger than the one that the mesh serves."""
    best = best_for(status)
    if status.model is None or best is None:
        return None
    needs = outline_of(best).needs
    served_bytes = status.model.trunk_bytes + status.model.expert_bytes_total
    return best if needs.trunk_bytes + needs.expert_bytes > _LARGER * served_bytes else None


def predicted_tokens_per_s(status: NodeStatus, outline: ModelOutline) -> float | None:
    """Predict the decode speed of a request at this node, from the speeds that the nodes and links have measured.

    It uses the planner and its cost model, and leaves out groups and speculative decoding. It blocks for a planning
    pass. Returns None if the model does not fit in memory, or if this node has not measured its speed yet.
    """
    offers = offers_of(status)
    if not offers or not offers[0][0].is_self or not offers[0][0].read_bytes_per_s:
        return None
    graph: nx.Graph[NodeId] = nx.Graph()
    try:
        for peer, offer in offers:
            graph.add_node(NodeId(peer.node), **{MACHINE_KEY: _machine(status, peer, offer, outline.needs)})
    except CapacityError:
        return None
    links = {frozenset(link.nodes): link for link in status.links}
    for pair in combinations(graph, 2):
        link = links.get(frozenset(pair))
        rtt_s = link.rtt_ms / 1e3 if link and link.rtt_ms else UNKNOWN[0]
        graph.add_edge(*pair, rtt_s=rtt_s, rate_bytes_per_s=(link and link.rate_bytes_per_s) or UNKNOWN[1])
    mesh = mesh_of(outline.sizes, graph)
    held = np.zeros((len(graph), *outline.sizes.expert_bytes.shape), bool)
    for node in range(len(graph)):
        held[node] = own_choice(mesh, held, node)[node]
    if len(graph) > 1:
        held, _ = best_plan(mesh, held, np.random.default_rng(0))
    return 1 / float(request_times(mesh, held).decode.token_s[0]) if mesh.is_complete(held) else None


def _machine(status: NodeStatus, peer: PeerStatus, offer: MemoryOffer, needs: ModelNeeds) -> Machine:
    """Describe a node for the cost model. Raises `CapacityError` if it could not take part."""
    has_gpu = offer.gpu_bytes is not None
    offer = usable_offer(offer, needs)
    memory_bytes = holdable_bytes(offer, needs)
    fast_s = 1 / (peer.read_bytes_per_s or READ_BYTES_PER_S)
    ram_bytes_per_s = status.gpu.memory_bytes_per_s if peer.is_self and status.gpu else 0  # peers do not report it
    read_s = max(fast_s, 1 / (ram_bytes_per_s or READ_BYTES_PER_S)) if has_gpu else fast_s
    if offer.gpu_bytes is None:
        return Machine(memory_bytes, read_s, math.inf, offer=offer)
    gpu_bytes = offer.vram_bytes or (memory_bytes if peer.gpu_unified_bytes else offer.gpu_bytes - needs.trunk_bytes)
    return Machine(
        memory_bytes, read_s, math.inf, gpu_bytes=max(0, min(gpu_bytes, memory_bytes)), gpu_s=fast_s, offer=offer
    )
