"""What route planning tells the engine. `meshmoe.node.drivers.routes` builds it, and the scheduler reads it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field

from meshmoe.core.ids import NodeId
from meshmoe.engine.kvcache.remote import PrefillRoute, Route
from meshmoe.placement.balance import RouteOffer
from meshmoe.placement.cost.inputs import RESPONSE_TOKENS


@dataclass(frozen=True, kw_only=True)
class RouteTable:
    """The routes of a node's requests. It is replaced whole, so any thread may read it. The default is a lone node's.

    Attributes:
        offers: The speed and load of the usual route, and then of each spare route; empty if there is no spare one.
        prefill: The route for long prompts, if they have one of their own.
        chunk_rows: For each planned route, a function from a prompt's uncached tokens to the size of its chunks.
        compute_bound: The planned routes whose chunks wait only for CPUs, and so may shrink if they take too long.
        remote_head_rows: For spare routes, the most rows of a step for which their last node computes the output head.
        link_s: The estimated time that a decode step spends on the links of the usual route.
        prefill_token_s: An estimate of the prefill time per token, until requests have shown it. By default a CPU's.
        response_tokens: The expected length of a response.
        peer_tokens_max: The longest sequence with all layers that fits on each peer that has published it.
        peer_kv_bytes: The budget for KV blocks of those peers that spend it only on the layers that they compute.
        gpu_shares: For each MoE layer, the share of its experts that the routes expect on this node's GPUs.
    """

    offers: Mapping[Route, RouteOffer] = field(default_factory=dict)
    prefill: PrefillRoute | None = None
    chunk_rows: Mapping[Route, Callable[[int], int]] = field(default_factory=dict)
    compute_bound: Collection[Route] = ()
    remote_head_rows: Mapping[Route, int] = field(default_factory=dict)
    link_s: float = 0.0
    prefill_token_s: float = 0.01
    response_tokens: float = RESPONSE_TOKENS
    peer_tokens_max: Mapping[NodeId, int] = field(default_factory=dict)
    peer_kv_bytes: Mapping[NodeId, int] = field(default_factory=dict)
    gpu_shares: tuple[float, ...] = ()
