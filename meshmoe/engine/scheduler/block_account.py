"""The one account of KV blocks that admission, preemption and drafts share, and why some request always advances.

A request is *running* from its admission until it ends or is preempted. A running request is *owed* the blocks for the
tokens that it already has: the rest of its prompt, or its latest token. Blocks count by their size, which depends on
the layers that this node computes for the request. Three rules decide who gets blocks, by age:

1. A request is admitted if its prompt fits beside the older running requests and what they are owed. So it is always
   admitted if there are none.
2. A running request gets blocks that no older one is owed. If there are too few, it preempts younger ones.
3. Drafts get only blocks that no request is owed, and never preempt.

The first two also hold for the KV caches of the peers on a route, which may be smaller or have more layers. A peer that
is asked for more would evict the requests in turn, and each would be computed again and again.

**Progress.** Take the oldest running request; by rule 1 there is one. No other request can preempt it or take a block
that it is owed, it can preempt all others, and it fails if it does not fit in the cache alone. So it waits only
for things that end by themselves: a step of a younger request, a peer's step that holds blocks here, a call with a
deadline, or its own client. Each of these wakes the scheduler when it ends. No request is passed over forever, because
each one becomes the oldest in turn.

A preempted request is computed again later. That costs time but does not change its output, because results do not
depend on chunking. This module belongs to the compute thread.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from meshmoe.core.ids import NodeId
from meshmoe.engine.kvcache.blocks import BLOCK_TOKENS, ROWS_MAX, BlockPool
from meshmoe.engine.kvcache.layout import ALL_LAYERS
from meshmoe.engine.kvcache.remote import Route, RoutedPrefix
from meshmoe.engine.routing.choice import Stages
from meshmoe.engine.scheduler.request import Request

_WINDOWS_SHARE = 0.25
"""The share of the cache that a large chunk's sliding-window pages may take, and so evict, until they are released."""

_WINDOWS_SHARE_OFFLOADING = 0.5
"""The same where every chunk copies the offloaded experts to a GPU, so that half as many chunks take half as long."""


class _Grounds(NamedTuple):
    """What an admission depends on, apart from the contents of this node's KV cache."""

    older: dict[Request, Route]
    stages: Stages
    fetched: RoutedPrefix | None
    peer_budgets: Mapping[NodeId, int]


class BlockAccount:
    """Applies the rules of the module's docstring."""

    def __init__(
        self,
        pool: BlockPool,
        requests: Sequence[Request],
        wake: Callable[[], None],
        peer_budgets: Callable[[], Mapping[NodeId, int]] = dict,
    ) -> None:
        """Open the account.

        Args:
            pool: The KV cache.
            requests: The scheduler's own list, oldest first.
            wake: Makes the scheduler look for work.
            peer_budgets: Returns `RouteTable.peer_kv_bytes`.
        """
        self._peer_budgets = peer_budgets
        self._pool = pool
        self._requests = requests
        self._wake = wake
        self._is_wanted = False
        """Whether a request waits for blocks."""
        self._is_probing = False
        self._refused: dict[Request, _Grounds] = {}
        """Requests that did not fit, with the grounds at that time.

        Finding that out again looks up a whole prefix, so a refusal stands until those change, or until `reconsider`.
        """
        for own in (pool, pool.states):
            if own is not None:
                own.on_release = self.reconsider

    def reconsider(self) -> None:
        """Let the waiting requests try again, because blocks have been released or more of a prefix is cached."""
        if self._is_wanted and not self._is_probing:
            self._is_wanted = False
            self._refused.clear()
            self._wake()

    def admit(self, request: Request) -> bool:
        """Start a request from its cached prefix if rule 1 allows it, and return whether it is running."""
        older, younger = self._running_beside(request)
        routes = {one: one.pipelines for one in older}
        grounds = _Grounds(routes, request.route.wanted.stages, request.transfer.fetched, self._peer_budgets())
        if self._refused.get(request) == grounds:
            return False
        self._refused.pop(request, None)
        was_running = request.running
        self._is_probing = True  # Returning the prefix's blocks must not make the workers wake each other forever.
        try:
            request.start()
            if not request.needs.has_room(request.pipelines):
                request.restart()
                request.failure = request.failure or request.needs.no_room_error()
                self._wake()
                return False
            # Each older request that decodes keeps one block in hand, or the newcomer would soon be preempted.
            owed = sum(self._pool.cost_bytes(one.sequence.layers) if one.decoding else _owed(one) for one in older)
            reclaimable = sum(one.sequence.size_bytes for one in younger)
            fits_here = _owed(request) + owed <= self._pool.available_bytes + reclaimable
            if not older or (fits_here and self._fit_on_peers([*older, request], spare_tokens=BLOCK_TOKENS)):
                return True
            request.restart()
        finally:
            self._is_probing = False
        self._refused[request] = grounds
        self._is_wanted = True
        if was_running:  # It is owed nothing any more, so a younger request may fit now.
            self._wake()
        return False

    def grant(self, request: Request, tokens: int) -> bool:
        """Make room for a running request's next tokens by rule 2. Returns False if the request has to wait."""
        sequence = request.sequence
        sequence.slide()
        while needed := sequence.lacking(tokens):
            # It may have outgrown its route, or a cache may have shrunk.
            if not request.busy and not request.needs.has_room(request.pipelines):
                request.restart()
                request.transfer.discard_fetched()
                self._wake()
                return False
            older, younger = self._running_beside(request)
            needed_bytes = needed * self._pool.cost_bytes(sequence.layers) + sum(map(_owed, older))
            if needed_bytes <= self._pool.available_bytes and self._fit_on_peers([*older, request, *younger]):
                break
            victim = next((one for one in reversed(younger) if not one.busy), None)
            if victim is None:
                self._is_wanted = True
                return False
            victim.restart()
        if sequence.state is not None:
            sequence.state.reserve()
        return True

    def chunk_rows(self, request: Request, rows: int, *, offloads: bool = False) -> int:
        """Limit a prefill chunk. All of its rows need sliding-window pages at once, where a small one reuses them.

        For ``offloads``, see `Backend.offloads`.
        """
        pool = self._pool
        layout = pool.layout
        if not layout.windows.layers or rows <= ROWS_MAX:
            return rows
        shares = [(request.sequence.layers, pool.budget_bytes)]
        budgets = self._peer_budgets()
        shares += [(layers, budgets[node]) for node, layers in request.peer_layers.items() if node in budgets]
        share = _WINDOWS_SHARE_OFFLOADING if offloads else _WINDOWS_SHARE
        for layers, budget_bytes in shares:
            if window_bytes := layout.size_bytes(layers & layout.windows.layers):
                spare_bytes = budget_bytes - layout.sequence_bytes(layers, request.sequence.reading + rows)
                rows = min(rows, int(min(spare_bytes, share * budget_bytes)) // window_bytes * BLOCK_TOKENS)
        request.sequence.slide()
        available = (pool.available_bytes - self._owed_to_older(request)) // pool.cost_bytes(request.sequence.layers)
        return max(ROWS_MAX, min(rows, (available - 2) * BLOCK_TOKENS))

    def spare(self, layers: int = ALL_LAYERS) -> int:
        """Return how many blocks with these layers no request is owed. It is negative while some must be preempted."""
        owed_bytes = sum(_owed(one) for one in self._requests if one.running)
        return (self._pool.available_bytes - owed_bytes) // self._pool.cost_bytes(layers)

    def _owed_to_older(self, request: Request) -> int:
        return sum(map(_owed, self._running_beside(request)[0]))

    def _fit_on_peers(self, requests: Sequence[Request], spare_tokens: int = 0) -> bool:
        """Return whether peers have room for these running requests together, each with some more tokens."""
        budgets = self._peer_budgets()
        if len(requests) < 2 or not budgets:
            return True
        layout = self._pool.layout
        sizes = Counter[NodeId]()
        sharing = Counter[NodeId]()
        for at, request in enumerate(requests):
            alike = (one for one in requests[:at] if one.pipelines == request.pipelines)
            shared = max((_common_blocks(one, request) for one in alike), default=0)
            for node, layers in request.peer_layers.items():
                sizes[node] += layout.sequence_bytes(layers, len(request.emitter.ids) + spare_tokens)
                sizes[node] -= shared * layout.cost_bytes(layers & ~layout.windows.layers)
                sharing[node] += 1
        return all(sharing[node] < 2 or size <= budgets.get(node, size) for node, size in sizes.items())

    def _running_beside(self, request: Request) -> tuple[list[Request], list[Request]]:
        """Return the running requests that are older than this one, and those that are younger."""
        at = self._requests.index(request)
        older = [one for one in self._requests[:at] if one.running]
        younger = [one for one in self._requests[at + 1 :] if one.running]
        return older, younger


def draft_room(request: Request, spare: int) -> int:
    """Return how many draft tokens may follow a request's latest token by rule 3, given `BlockAccount.spare`."""
    return -(request.sequence.reading + 1) % BLOCK_TOKENS + max(0, spare) * BLOCK_TOKENS


def _owed(request: Request) -> int:
    return request.sequence.lacking_bytes(max(1, request.pending))


def _common_blocks(older: Request, request: Request) -> int:
    """Return how many blocks a request shares with an older one: their common prefix, as far as it was cached."""
    theirs = older.digests()
    own = request.digests()
    count = min(len(theirs), len(own), request.resumed_tokens // BLOCK_TOKENS)
    return bisect_left(range(count), True, key=lambda at: theirs[at] != own[at])
