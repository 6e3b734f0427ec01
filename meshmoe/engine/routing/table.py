"""The candidates for a request's route. `meshmoe.sharing.drivers.routes` builds the table, and `choice` picks from it.

- The *usual* route decodes a single request fastest.
- *Spare* routes share no node with it or with each other, and take the further requests of a burst.
- The *prefill* route is the fastest for a long prompt, as a rule a pipeline through all nodes that have its layers.
- *Former* routes were the usual one, and keep the requests that are running on them.
- *Overflow* routes have larger KV caches than the usual one, however slow they are. They take what fits on no other.

If this node leads a group, the usual route computes with it. The followers are then candidates only while this node
*bypasses* its group: as spare routes in ``ungrouped``, or as stages of the prefill route or of the *fallback*.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field

from meshmoe.core.ids import NodeId
from meshmoe.engine.kvcache.remote import PrefillRoute, Route
from meshmoe.routes.balance import RouteOffer
from meshmoe.routes.stages import RESPONSE_TOKENS, PipelineCosts


@dataclass(frozen=True, kw_only=True)
class RouteTable:
    """The routes of a node's requests. It is replaced whole, so any thread may read it. The default is a lone node's.

    Attributes:
        usual: The usual route.
        offers: The speed and load of the usual route, and then of each spare route. It may be empty if there is
            nothing to compare the usual route with.
        ungrouped: The same while this node bypasses its group; empty if that frees no further route.
        former: The former routes.
        fallback: The route of new requests while this node's group is held up; None if it leads none.
        prefill: The route for long prompts, if they have one of their own.
        prefill_bypasses_group: Whether that route uses this node's followers as stages.
        prefill_decodes_slowly: Whether a response should leave that route at once, so that its KV cache must be copied
            while the prompt is still being prefilled.
        costs: The predicted stages of each planned route that uses a peer.
        chunk_rows: If this node is a planned route, a function from a prompt's uncached tokens to its chunks' size.
        compute_bound: The planned routes whose chunks wait only for CPUs, and so may shrink if they take too long.
        home_heads: The routes whose last node is too slow for the output head, so that this node computes it.
        prefill_token_s: An estimate of the prefill time per token, until requests have shown it. By default a CPU's.
        response_tokens: The expected length of a response.
        peer_tokens_max: The longest sequence with all layers that fits on each peer that has published it.
        peer_kv_bytes: The budget for KV blocks of those peers that spend it only on the layers that they compute.
        gpu_shares: For each MoE layer, the share of its experts that the routes expect on this node's GPUs.
        overflow: The overflow routes, the fastest first.
    """

    usual: Route = ()
    offers: Mapping[Route, RouteOffer] = field(default_factory=dict)
    ungrouped: Mapping[Route, RouteOffer] = field(default_factory=dict)
    former: tuple[Route, ...] = ()
    fallback: Route | None = None
    prefill: PrefillRoute | None = None
    prefill_bypasses_group: bool = False
    prefill_decodes_slowly: bool = True
    costs: Mapping[Route, PipelineCosts] = field(default_factory=dict)
    chunk_rows: Callable[[int], int] | None = None
    compute_bound: Collection[Route] = ()
    home_heads: Collection[Route] = ()
    prefill_token_s: float = 0.01
    response_tokens: float = RESPONSE_TOKENS
    peer_tokens_max: Mapping[NodeId, int] = field(default_factory=dict)
    peer_kv_bytes: Mapping[NodeId, int] = field(default_factory=dict)
    gpu_shares: tuple[float, ...] = ()
    overflow: tuple[Route, ...] = ()

    @property
    def width(self) -> int:
        """The most routes that can compute at the same time."""
        return max(1, len(self.offers), len(self.ungrouped))

    @property
    def has_peers(self) -> bool:
        """Whether any candidate is a pipeline."""
        return bool(self.usual) or self.prefill is not None or self.fallback is not None or self.width > 1

    def offered(self, *, bypasses_group: bool) -> Mapping[Route, RouteOffer]:
        """Return the routes among which requests are spread. They include the usual one, unless there are none."""
        offers = self.ungrouped if bypasses_group and self.ungrouped else self.offers
        return offers if self.usual in offers else {}

    def __contains__(self, route: Route) -> bool:
        is_for_prompts = self.prefill is not None and route == self.prefill.pipelines
        others = *self.offers, *self.ungrouped, *self.former, *self.overflow
        return is_for_prompts or route in (self.usual, self.fallback, *others)
