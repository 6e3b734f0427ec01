"""Moves KV caches between nodes, so that a prefix is computed once in the whole mesh.

A KV block has the same bits wherever it is computed, so it is named by its content and any copy will do. There is one
operation: a node is asked to *pull* some layers of a prefix (`meshmoe.sharing.remote.kv.pull`), and reports how many
blocks it then has. It finds the sources itself, by probing its peers (`meshmoe.sharing.remote.kv.source`). Everything
else is a choice of who pulls what:

- Before prefill, and before a request changes its route, every node of the route pulls the layers that it computes.
- To survive a crash, the home node pulls the layers that its peers compute, and one peer pulls the home node's layers.
- A leaving node has a peer pull the layers of its recent conversations that no other node has.

The node that asks polls every `POLL_S`, and a pull that nobody polls any more ends. No state outlives a transfer, and
nothing about the cache is gossiped. Whatever fails, the tokens are recomputed.
"""

from __future__ import annotations

import logging
import math
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from typing import NamedTuple

import trio

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Lane
from meshmoe.engine.kvcache.layout import ALL_LAYERS, BLOCK_TOKENS, Prefix, layers_in
from meshmoe.engine.kvcache.remote import RoutedPrefix, layers_by_node, local_layers
from meshmoe.sharing.remote.kv.link import STALL_S, KvLink
from meshmoe.sharing.remote.kv.plan import pack_mask, unpack_digests, unpack_mask
from meshmoe.sharing.remote.kv.pull import GRACE_S_MAX, Puller, Want, is_worth_copying
from meshmoe.sharing.remote.kv.source import KvSource
from meshmoe.transport.base import Parcel
from meshmoe.transport.codec import Decoded
from meshmoe.transport.kv_messages import KV_BLOCKS_MAX, KvProblem, KvPull, KvPulled

logger = logging.getLogger(__name__)

POLL_S = 1.0
_LEASE_S = 3.0
"""How long a poll waits for a pull to end, and how long a pull continues after its latest poll."""

_PULLS_MAX = 128
"""The most pulls, and the most polls, that a node runs at once for one node."""

ROUNDS_MAX = 8
"""How many times the nodes of a route may shorten a prefix before they give up on agreeing."""

_STANDBY_S = 0.2
STANDBY_RETRY_S = 5.0
"""Interval at which a standby copy catches up with its context, and at which one that is stuck is tried again."""

_REASONS: dict[KvProblem, str] = {
    "full": "has no room in its KV cache",
    "closed": "does not receive KV blocks",
    "failed": "could not fetch it",
    "slow": "could not fetch it",
}


class Outcome(NamedTuple):
    """The state of a pull: the blocks that the node can use, whether the pull has ended, and what stopped it."""

    blocks: int
    finished: bool = True
    problem: KvProblem = ""


@dataclass(slots=True)
class _Running:
    """A pull on this node."""

    lease: trio.CancelScope = field(default_factory=trio.CancelScope)
    ended: trio.Event = field(default_factory=trio.Event)
    problem: KvProblem = "failed"


@dataclass(slots=True)
class Standby:
    """The second copy of some of a context's layers.

    Attributes:
        node: The node that has it; None if no node accepts it.
        blocks: The number of blocks that it has.
        problem: Why it is not complete, unless it is only behind.
    """

    node: NodeId | None = None
    blocks: int = 0
    problem: str = ""


@dataclass(slots=True, eq=False)
class Protection:
    """The standby copies of a long context.

    Attributes:
        tokens: The context's length, in full blocks.
        own: The copy of the layers that this node computes.
        remote: This node's copy of the layers that peers compute.
    """

    tokens: int = 0
    own: Standby = field(default_factory=Standby)
    remote: Standby = field(default_factory=Standby)

    @property
    def protected_tokens(self) -> int:
        """The length of the prefix whose layers are all on two nodes."""
        return min(self.tokens, min(self.own.blocks, self.remote.blocks) * BLOCK_TOKENS)


class KvExchange:
    """Implements `meshmoe.engine.kvcache.remote.RemoteCache`, and serves the peers' side of it.

    Attributes:
        link: The connection to peers.
        protections: The long contexts of this node's requests whose standby copies are being made.
    """

    def __init__(self, link: KvLink, *, offers: bool = True, receives: bool = True) -> None:
        """Register the message handlers.

        Args:
            link: The connection to peers.
            offers: Whether other nodes may read this node's blocks.
            receives: Whether this node fetches blocks, for itself or for others.
        """
        self.link = link
        self._node = link.peers.node
        self._offers = offers
        self._receives = receives
        self._source = KvSource(link, offers=offers)
        self._puller = Puller(link, receives=receives)
        self._all_layers = link.store.layout(state=False).present | link.store.layout(state=True).present
        self._running: dict[tuple[NodeId, int], _Running] = {}
        self._polls: Counter[NodeId] = Counter()
        self.protections: list[Protection] = []
        link.messenger.on(KvPull, self._accept)

    # -- pulls on this node ------------------------------------------------------------------------------------------

    def _accept(self, parcel: Parcel, decoded: Decoded[KvPull]) -> None:
        message = decoded.message
        peer = parcel.sender
        digests = unpack_digests(decoded.payload)
        token_s = None if message.token_us is None else message.token_us / 1e6
        want = Want(Prefix(message.long, digests), unpack_mask(message.layers), token_s, message.paced)
        accepted = message.basis == self.link.basis and self._polls[peer] < _PULLS_MAX
        if accepted and self.link.start(self._answer, peer, message, want):
            self._polls[peer] += 1
        else:
            self.link.messenger.try_post(peer, Lane.DATA, KvPulled(id=message.id, blocks=0, problem="failed"))

    async def _answer(self, peer: NodeId, message: KvPull, want: Want) -> None:
        try:
            outcome = await self._poll(peer, message.transfer, want)
            self.link.messenger.try_post(peer, Lane.DATA, KvPulled(message.id, *outcome))
        finally:
            self._polls[peer] -= 1
            if not self._polls[peer]:
                del self._polls[peer]

    async def _poll(self, owner: NodeId, transfer: int, want: Want) -> Outcome:
        """Start a pull unless it is running, renew its lease, and wait a little for its end."""
        key = owner, transfer
        running = self._running.get(key)
        if running is None:
            running = _Running()
            count = sum(node == owner for node, _ in self._running)
            if count < _PULLS_MAX and self.link.start(self._run_pull, key, running, want):
                self._running[key] = running
            else:
                running.ended.set()
        running.lease.deadline = trio.current_time() + POLL_S + _LEASE_S
        with trio.move_on_after(POLL_S):
            await running.ended.wait()
        blocks = self.link.store.usable(want.prefix.names(), want.layers)
        return Outcome(blocks, True, running.problem) if running.ended.is_set() else Outcome(blocks, False)

    async def _run_pull(self, key: tuple[NodeId, int], running: _Running, want: Want) -> None:
        try:
            with running.lease:
                running.problem = await self._puller.pull(want)
        finally:
            del self._running[key]
            running.ended.set()

    # -- asking a node to pull ---------------------------------------------------------------------------------------

    async def _have_pulled(self, node: NodeId, want: Want, report: Callable[[int], None] | None = None) -> Outcome:
        """Have a node, which may be this one, pull a prefix. ``report`` gets its number of blocks meanwhile."""
        link = self.link
        transfer = random.getrandbits(62)
        want = want._replace(prefix=want.prefix.first(KV_BLOCKS_MAX))
        message = partial(
            KvPull,
            basis=link.basis,
            transfer=transfer,
            layers=pack_mask(want.layers),
            long=want.prefix.long,
            token_us=None if want.token_s is None else min(10**9, round(want.token_s * 1e6)),
            paced=want.paced,
        )
        digests = b"".join(want.prefix.digests)
        while True:
            if node == self._node:
                outcome = await self._poll(node, transfer, want)
            else:
                try:
                    reply, _ = await link.call(node, Lane.DATA, message, KvPulled, digests, wait_s=POLL_S)
                except MeshmoeError as error:
                    logger.info("asking %s to fetch KV blocks: %s", node, error)
                    return Outcome(0, True, "failed")
                outcome = Outcome(min(reply.blocks, len(want.prefix.digests)), reply.finished, reply.problem)
            if outcome.finished:
                return outcome
            if report is not None:
                report(outcome.blocks)

    def _shares(self, context: RoutedPrefix) -> dict[NodeId, int]:
        """Return the layers that each node of a route computes, starting with this node."""
        shares = {self._node: self._all_layers & context.layers & local_layers(context.pipelines)}
        for node, layers in layers_by_node(chain(*context.pipelines, context.followers)).items():
            shares[node] = shares.get(node, 0) | layers
        return shares

    # -- before prefill, and before a change of route ----------------------------------------------------------------

    def cached_here(self, prefix: Prefix, layers: int = ALL_LAYERS) -> int:
        """See `RemoteCache.cached_here`."""
        return self.link.store.usable(prefix.names(), layers)

    def is_worth_asking(self, wanted: RoutedPrefix, token_s: float) -> bool:
        """See `RemoteCache.is_worth_asking`."""
        count = len(wanted.prefix.digests)
        if wanted.pipelines or wanted.followers:  # A local prefix is of use only if the other nodes have their part.
            return count > 0
        if self.link.peers.alone or not self._receives or not is_worth_copying(count, token_s):
            return False
        return is_worth_copying(count - self.cached_here(wanted.prefix), token_s)

    async def gather(self, wanted: RoutedPrefix, token_s: float | None) -> int:
        """See `RemoteCache.gather`."""
        shares = self._shares(wanted)
        count = len(wanted.prefix.digests)
        has = dict[NodeId, int]()

        async def ask(node: NodeId, prefix: Prefix, scope: trio.CancelScope) -> None:
            has[node] = (await self._have_pulled(node, Want(prefix, shares[node], token_s))).blocks
            if has[node] < len(prefix.digests):  # The others need not fetch what this node cannot use.
                scope.cancel()

        # Each pull bounds its own time. This limit is for a node that keeps reporting one that never ends.
        limit_s = math.inf if token_s is None else count * BLOCK_TOKENS * token_s + GRACE_S_MAX + STALL_S
        deadline_s = trio.current_time() + limit_s
        for _ in range(ROUNDS_MAX):
            exact = not self.link.store.resumes_anywhere
            open_nodes = [node for node in shares if node not in has or (exact and has[node] != count)]
            if not count or not open_nodes:
                return count
            async with trio.open_nursery() as nursery:
                nursery.cancel_scope.deadline = deadline_s
                for node in open_nodes:
                    nursery.start_soon(ask, node, wanted.prefix.first(count), nursery.cancel_scope)
            if trio.current_time() >= deadline_s:
                break
            count = min(count, *has.values())
        return 0

    # -- standby copies ----------------------------------------------------------------------------------------------

    async def protect(self, current: Callable[[], RoutedPrefix | None], done: trio.Event) -> None:
        """See `RemoteCache.protect`."""
        protection = Protection()
        self.protections.append(protection)
        try:
            async with trio.open_nursery() as nursery:
                for standby in (protection.own, protection.remote):
                    nursery.start_soon(self._keep_up, protection, standby, current, done)
        finally:
            self.protections.remove(protection)

    async def _keep_up(
        self, protection: Protection, standby: Standby, current: Callable[[], RoutedPrefix | None], done: trio.Event
    ) -> None:
        """Extend a standby copy whenever its context has grown or moved, until the request has ended."""
        copied = None
        retry_s = 0.0
        while True:
            last = done.is_set()
            context = current()
            count = 0 if context is None else len(context.prefix.digests)
            if context is not None:
                protection.tokens = count * BLOCK_TOKENS
                changed = context is not copied and not standby.problem
                if changed or (trio.current_time() >= retry_s and not last):
                    await self._copy(context, standby, own=standby is protection.own)
                    # A peer publishes a block only with the next step, so a copy that is short is retried soon.
                    soon = changed and standby.blocks < count and not standby.problem
                    copied = context
                    retry_s = trio.current_time() + (0 if soon else STANDBY_RETRY_S)
            if last:
                return
            await trio.sleep(max(_STANDBY_S, count / 2000))  # Each round looks up every block.

    async def _copy(self, context: RoutedPrefix, standby: Standby, *, own: bool) -> None:
        """Update the standby copy of this node's own layers, or of all the others."""
        shares = self._shares(context)
        mask = shares[self._node] if own else self._all_layers & context.layers & ~shares[self._node]
        if not mask:
            standby.node = None
            standby.blocks = len(context.prefix.digests)
            standby.problem = ""
            return
        nodes = [self._node]
        problems = []
        if own:
            # The route's nodes come first: they see the request anyway.
            keepers = self.link.peers.keepers() if self._offers else []
            nodes = sorted(keepers, key=lambda node: (node != standby.node, node not in shares))

        if standby.node not in nodes:
            standby.node = None
            standby.blocks = 0

        def report(node: NodeId, blocks: int) -> None:
            standby.node = node
            standby.blocks = blocks
            standby.problem = ""

        for node in nodes:
            outcome = await self._have_pulled(node, Want(context.prefix, mask, paced=True), partial(report, node))
            if not outcome.problem:
                report(node, outcome.blocks)
                if not outcome.blocks:
                    standby.problem = "no node offers its KV blocks"
                return
            problems.append(f"{node} {_REASONS[outcome.problem]}")
            if node == standby.node:
                standby.blocks = outcome.blocks
        alone = "there is no other node" if self._offers else "this node does not offer its KV blocks"
        standby.problem = ", and ".join(problems[:3]) or alone

    # -- leaving -----------------------------------------------------------------------------------------------------

    async def hand_over(self, prefix: Prefix) -> bool:
        """Have a peer fetch the layers of a prefix that only this node has. Returns False if no peer does."""
        store = self.link.store
        keepers = self.link.peers.keepers()
        names = prefix.names()
        own = store.holdings(names)
        mask = 0
        others = await self._puller.probe(names, keepers, STALL_S) if self._offers else {}
        if self._offers:
            for layer in layers_in(self._all_layers):
                one = store.layers(1 << layer)
                if one.reach([own]) > one.reach(others.values()):
                    mask |= 1 << layer
        # A peer that has other layers of these blocks needs no further blocks for them.
        if mask:
            for node in sorted(keepers, key=lambda node: node not in others):
                if (await self._have_pulled(node, Want(prefix, mask))).blocks >= store.usable(names, mask):
                    return True
        return not mask
