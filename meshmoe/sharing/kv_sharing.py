"""Connects the exchange of KV blocks (`remote.kv.exchange`) to a node: its peers, its status and its leave."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from functools import partial

import trio

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Lane
from meshmoe.engine.engine import Engine
from meshmoe.engine.kvcache.store import KvStore
from meshmoe.network.network import Network
from meshmoe.sharing.remote.kv.exchange import KvExchange, Protection
from meshmoe.sharing.remote.kv.link import KvLink
from meshmoe.status.kv import ContextStatus, KvCacheStatus
from meshmoe.status.schema import LeaveProgress

logger = logging.getLogger(__name__)

_HANDOVER_TIMEOUT_S = 60.0
"""Maximum time for a leaving node to hand over its KV cache: 7 GiB at 1 Gbit/s."""

_LOOK_S = 0.1

_BETWEEN_CHUNKS_S = 0.5
"""For so long after a peer's step, this node counts as computing, because the next chunk may be on its way."""


class KvSharing:
    """A node's part in the exchange of KV blocks. It implements `meshmoe.sharing.remote.kv.link.KvPeers`."""

    def __init__(self, network: Network, engine: Engine, mode: str) -> None:
        """Make ``engine`` use the exchange. ``mode`` is the value of ``--kv-sharing``."""
        self._peers = network.peers
        self._transport = network.messenger.transport
        self.node = network.peers.node
        self._engine = engine
        self._mode = mode
        store = KvStore(engine.backend.blocks, engine.compute)
        rates = network.peers.rates
        self._link = KvLink(
            network.messenger,
            network.calls,
            self,
            store,
            engine.is_decoding,
            rates,
            network.pacer.queue,
            computing=partial(engine.is_computing, within_s=_BETWEEN_CHUNKS_S),
            prefilling_on_gpu=engine.is_prefilling_on_gpu,
        )
        offers = mode in ("on", "offer")
        receives = mode in ("on", "receive")
        self.exchange = KvExchange(self._link, offers=offers, receives=receives)
        engine.backend.remote_cache = self.exchange

    async def run(self) -> None:
        """Work until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._link.run)
            await self._release_departed()

    async def _release_departed(self) -> None:
        """Close the sequences of home nodes that have gone or have closed their model, because nobody else will."""
        present = set[tuple[NodeId, int, int]]()
        while True:
            before = present
            present = {(node, view.generation, view.session) for node, view in self._peers.view.nodes.items()}
            for node, *_ in before - present:
                self._engine.release_layers(node, None)
            await self._peers.wait_changed()

    @property
    def alone(self) -> bool:
        """See `KvPeers.alone`."""
        return len(self._peers.view.nodes) < 2

    def sources(self) -> list[NodeId]:
        """See `KvPeers.sources`."""
        return self._peers.nearest_first(
            node
            for node, view in self._peers.view.nodes.items()
            if node != self.node
            and view.info is not None
            and view.info.state != "starting"
            and not view.suspect
            and self._transport.reachable(node, Lane.DATA)
        )

    def keepers(self) -> list[NodeId]:
        """See `KvPeers.keepers`."""
        staying = self._peers.serving()
        return [node for node in self.sources() if node in staying]

    def rtt_s(self, peer: NodeId) -> float:
        """See `KvPeers.rtt_s`."""
        return self._peers.rtt_s(peer)

    async def hand_over(self) -> AsyncIterator[LeaveProgress]:
        """Wait for peers' requests to move to other routes, then give the recent conversations to other nodes."""
        deadline_s = trio.current_time() + _HANDOVER_TIMEOUT_S
        engine = self._engine
        if engine.serves_sequences:
            yield LeaveProgress(0, 0, "waiting for running requests to move to other nodes")
        with trio.move_on_at(deadline_s):
            while engine.serves_sequences and self.keepers():  # noqa: ASYNC110 - it changes on the compute thread
                await trio.sleep(_LOOK_S)
        try:
            prefixes = await self._link.store.recent()
        except MeshmoeError as error:
            logger.warning("cannot hand over the KV cache: %s", error)
            return
        left = len(prefixes)
        for at, prefix in enumerate(prefixes if self.keepers() else ()):
            yield LeaveProgress(len(prefixes) - at, len(prefixes), "cached prefixes handed over to other nodes")
            with trio.move_on_at(deadline_s):
                left -= await self.exchange.hand_over(prefix)
        if left and self.keepers():
            text = f"the KV cache of {left} recent requests could not be handed over, and will be recomputed if needed"
            yield LeaveProgress(left, len(prefixes), text, is_warning=True)

    def status(self) -> KvCacheStatus:
        """Return the blocks in use, the traffic so far, and the standby copies of this node's long requests."""
        blocks = self._engine.backend.blocks
        pools = [pool for pool in (blocks, blocks.states) if pool is not None]
        counts = self._link.counts
        return KvCacheStatus(
            sharing=self._mode,
            sent_bytes=counts["sent_bytes"],
            received_bytes=counts["received_bytes"],
            rejected=counts["rejected"],
            contexts=[_context_status(one) for one in self.exchange.protections if one.tokens],
            used_bytes=max(0, blocks.used_bytes),  # A block that two lent sequences share is subtracted twice.
            lent_bytes=sum(pool.lent_bytes for pool in pools),
        )


def _context_status(protection: Protection) -> ContextStatus:
    copies = protection.own, protection.remote
    return ContextStatus(
        tokens=protection.tokens,
        protected_tokens=protection.protected_tokens,
        standbys=[copy.node for copy in copies if copy.node is not None],
        unprotected=", and ".join(dict.fromkeys(copy.problem for copy in copies if copy.problem)),
    )
