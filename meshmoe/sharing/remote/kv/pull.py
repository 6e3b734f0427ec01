"""Fills this node's KV cache with the longest part of a prefix that exists anywhere in the mesh.

A *pull* probes the peers for the blocks that this node lacks, and reads each from the fastest peer that has it. Blocks
are checked and published as they arrive, so a pull that fails keeps what it has fetched.

When a request waits for a pull, copying competes with recomputing. The pull does not start if the measured bandwidth
makes it the slower one. It also stops as soon as it is more than a grace period behind where prefill would be.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import NamedTuple

import trio

from meshmoe.core.errors import MeshmoeError, PeerError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Lane
from meshmoe.engine.kvcache.layout import BLOCK_TOKENS, Pages, Prefix
from meshmoe.engine.kvcache.records import BadRecordError
from meshmoe.engine.kvcache.store import Holdings
from meshmoe.sharing.remote.kv.link import KvLink
from meshmoe.sharing.remote.kv.plan import Copy, pack_mask, plan_copies, unpack_runs
from meshmoe.transport.codec import Frame
from meshmoe.transport.kv_messages import KvData, KvHeld, KvProbe, KvProblem, KvRead
from meshmoe.transport.messages import CHUNK_BYTES

logger = logging.getLogger(__name__)

WORTH_S = 0.05
"""Tokens that prefill computes faster than this are not looked for on other nodes."""

GRACE_S_MIN = 0.25
GRACE_S_MAX = 2.0
"""Limits of how far a pull may fall behind prefill. Between them, it is a quarter of the prefill time."""

CREDIT = 6
"""Pieces in flight. A source copies them out of its cache between two of its own steps."""

_ATTEMPTS = 3
"""How often a source may lack blocks that it has just offered before a pull stops asking it."""

_RATE_KEPT_S = 30.0
"""How long a measured bandwidth is trusted. Without one, copying is tried, and so measured again."""

DECODE_SHARE = 0.03
"""The share of the time that standby copies may take while either end decodes. They run beside every long request."""

_PREFILL_SHARE = 0.1
"""The same while either end prefills on a CPU. On a GPU they wait, because that recomputes quickly what is missing."""

_LOOK_S = 0.05

_DEFERRED_S = 0.25
"""The pause before a source whose GPU was prefilling is asked again."""


class Want(NamedTuple):
    """A prefix that a node should have in its cache.

    Attributes:
        prefix: The blocks.
        layers: The mask of the layers.
        token_s: The prefill time per token that copying must beat; None if no request waits for it.
        paced: Whether this is a standby copy, which may use only spare bandwidth.
    """

    prefix: Prefix
    layers: int
    token_s: float | None = None
    paced: bool = False


def is_worth_copying(blocks: int, token_s: float | None) -> bool:
    """Return whether this many missing blocks justify a probe."""
    return blocks > 0 and (token_s is None or blocks * BLOCK_TOKENS * token_s >= WORTH_S)


class _FullError(MeshmoeError):
    """The cache has no block to spare."""


class _SourceError(MeshmoeError):
    """A peer did not deliver. ``evicted`` is set if it only no longer has the blocks."""

    def __init__(self, peer: NodeId, text: str, *, evicted: bool = False) -> None:
        super().__init__(text)
        self.peer = peer
        self.evicted = evicted


class Puller:
    """Runs a node's pulls. If the node does not receive blocks, they only report what it has.

    Attributes:
        link: The connection to peers.
        source_decoding: Whether the source of the latest piece was generating tokens.
        coming: The layers that unpaced pulls are about to fetch, by whether it is a state and by name.
    """

    def __init__(self, link: KvLink, *, receives: bool) -> None:
        self.link = link
        self._receives = receives
        self.source_decoding = False
        self._source_computing = False
        self.coming: dict[tuple[bool, bytes], int] = {}

    async def pull(self, want: Want) -> KvProblem:
        """Fetch as much of a prefix as is worthwhile. Returns why some of it was not fetched although it exists."""
        names = want.prefix.names()
        usable = self.link.store.usable(names, want.layers)
        if not is_worth_copying(len(names) - usable, want.token_s):
            return ""
        if not self._receives:
            return "closed"
        try:
            return await _Pull(self, want, names, usable).run()
        except _FullError:
            return "full"
        except MeshmoeError as error:
            logger.info("cannot fetch KV blocks: %s", error)
            return "failed"

    async def probe(
        self,
        names: Sequence[bytes],
        peers: Sequence[NodeId],
        timeout_s: float,
        lacks: Callable[[dict[NodeId, Holdings]], bool] = lambda _: True,
    ) -> dict[NodeId, Holdings]:
        """Ask peers which of the named blocks they hold. Returns those that hold any, the fastest first.

        This ends early once ``lacks`` is false for the answers so far, unless a faster peer has yet to answer.
        """
        link = self.link
        found = dict[NodeId, Holdings]()
        payload = b"".join(names)

        async def ask(peer: NodeId) -> None:
            with suppress(MeshmoeError):
                held, _ = await link.call(peer, Lane.DATA, partial(KvProbe, basis=link.basis), KvHeld, payload)
                holdings = Holdings(unpack_runs(held.blocks, len(names)), unpack_runs(held.states, len(names)))
                if any(holdings.blocks) or any(holdings.states):
                    found[peer] = holdings
                    if not lacks(found) and self.rate(peer) >= max(map(self.rate, peers)):
                        nursery.cancel_scope.cancel()

        with trio.move_on_after(timeout_s):
            async with trio.open_nursery() as nursery:
                for peer in peers:
                    nursery.start_soon(ask, peer)
        return {peer: found[peer] for peer in sorted(peers, key=lambda one: -self.rate(one)) if peer in found}

    def standby_share(self) -> float:
        """Return the share of the time that standby copies may take now."""
        if self.source_decoding or self.link.decoding():
            return DECODE_SHARE
        return max(DECODE_SHARE, _PREFILL_SHARE) if self._source_computing or self.link.computing() else 1.0

    def note_source(self, reply: KvData) -> None:
        """Record what the source of a piece is busy with."""
        self.source_decoding = reply.decoding
        self._source_computing = reply.computing

    def rate(self, peer: NodeId) -> float:
        """Return the recent bandwidth from a peer in bytes/s, or infinity if it is unknown."""
        return self.link.rates.recent(peer, _RATE_KEPT_S) or math.inf

    def measured(self, peer: NodeId, size_bytes: int, took_s: float) -> None:
        """Record a transfer."""
        self.link.rates.observe(peer, size_bytes, took_s)


class _Pull:
    """One pull. Block indices count from the first block that this node cannot use yet."""

    def __init__(self, puller: Puller, want: Want, names: Sequence[bytes], usable: int) -> None:
        self._puller = puller
        self._link = puller.link
        self._store = puller.link.store
        self._want = want
        self._all_names = names
        self._spared = frozenset(names)
        self._names = names[usable:]
        self._digests = want.prefix.digests[usable:]
        self._layers = self._store.layers(want.layers, usable)
        self._block_s = math.inf if want.token_s is None else BLOCK_TOKENS * want.token_s
        self._grace_s = min(GRACE_S_MAX, max(GRACE_S_MIN, len(self._names) * self._block_s / 4))
        self._scope = trio.CancelScope()
        self._byte_worth_s = 0.0
        """The prefill time that each byte of the current plan saves."""
        self._received: Counter[NodeId] = Counter()
        self._coming: set[Copy] = set()

    async def run(self) -> KvProblem:
        misses = Counter[NodeId]()

        def lacks(found: dict[NodeId, Holdings]) -> bool:
            return self._lacks({peer: held for peer, held in found.items() if not misses[peer]})

        if self._want.token_s is not None:
            self._scope.deadline = trio.current_time() + self._grace_s
        with self._scope:
            while True:
                failed = {peer for peer, count in misses.items() if count >= _ATTEMPTS}
                peers = [peer for peer in self._link.peers.sources() if peer not in failed]
                found = await self._puller.probe(self._names, peers, self._grace_s / 2, lacks)
                # A source that has not delivered is read only for the blocks that no other one has.
                holders = {peer: found[peer] for peer in sorted(found, key=lambda peer: misses[peer])}
                try:
                    return await self._copy_from(holders) or ("failed" if failed and self._lacks(holders) else "")
                except _SourceError as error:
                    logger.info("fetching KV blocks: %s", error)
                    misses[error.peer] += 1 if error.evicted else _ATTEMPTS
        logger.info("copying KV blocks is slower than prefill, so the rest is recomputed")
        return "slow"

    def _lacks(self, holders: dict[NodeId, Holdings]) -> bool:
        return self._layers.reach([self._store.holdings(self._names), *holders.values()]) < len(self._names)

    async def _copy_from(self, holders: dict[NodeId, Holdings]) -> KvProblem:
        formats = self._link.formats
        while True:
            own = self._store.holdings(self._names)
            count, copies = plan_copies(self._layers, own, holders, lambda state, mask: formats[state].size_bytes(mask))
            if not copies:
                return ""
            sizes = Counter[NodeId]()
            for copy in copies:
                sizes[copy.peer] += copy.size_bytes
            saved_s = (count - self._layers.reach([own])) * self._block_s
            if max(size_bytes / self._puller.rate(peer) for peer, size_bytes in sizes.items()) > saved_s:
                return "slow"
            self._byte_worth_s = saved_s / sizes.total()
            if not await self._wait_for_other_pulls(copies):
                break
        prefix = self._all_names[: len(self._all_names) - len(self._names) + count]
        with self._announced(copies):
            # A waiting request gains from a part of its prefix. A standby copy must fit whole to evict anything.
            if not await self._store.touch(prefix, beside_lent=self._want.paced, layers=self._want.layers):
                raise _FullError("the KV cache is full")
            with self._measured(list(sizes)):
                await self._fetch(copies)
        await self._store.touch(prefix)
        if self._want.token_s is None and not self._want.paced:  # In a rolling restart, this node leaves next.
            await self._store.remember(self._want.prefix)
        return ""

    def _progress(self, size_bytes: int) -> None:
        if size_bytes > 0:
            self._scope.deadline += size_bytes * self._byte_worth_s

    async def _wait_for_other_pulls(self, copies: Sequence[Copy]) -> bool:
        """Wait while other pulls fetch some of the same blocks, such as a system prompt. Returns whether any did."""
        coming = self._puller.coming

        def shared_bytes() -> int:
            shared = (one for one in copies if coming.get((one.state, self._names[one.blocks[0]]), 0) & one.layers)
            return sum(one.size_bytes for one in shared)

        first = left = shared_bytes()
        while left:
            await trio.sleep(_LOOK_S)
            before = left
            left = shared_bytes()
            self._progress(before - left)
        return first > 0

    @contextmanager
    def _announced(self, copies: Sequence[Copy]) -> Iterator[None]:
        """Let other pulls wait for these copies, unless they are paced."""
        self._coming = set() if self._want.paced else set(copies)
        for copy in self._coming:
            for at in copy.blocks:
                key = copy.state, self._names[at]
                self._puller.coming[key] = self._puller.coming.get(key, 0) | copy.layers
        try:
            yield
        finally:
            for copy in list(self._coming):
                self._withdraw(copy)

    def _withdraw(self, copy: Copy) -> None:
        if copy in self._coming:
            self._coming.remove(copy)
            for at in copy.blocks:
                key = copy.state, self._names[at]
                if left := self._puller.coming.pop(key, 0) & ~copy.layers:
                    self._puller.coming[key] = left

    @contextmanager
    def _measured(self, peers: Sequence[NodeId]) -> Iterator[None]:
        """Measure the bandwidth of a transfer that is long enough to tell, or that falls behind."""
        began_s = trio.current_time()
        self._received.clear()
        try:
            yield
        finally:
            if not self._want.paced and (self._received.total() >= 2 * CHUNK_BYTES or self._scope.cancel_called):
                for peer in peers:
                    self._puller.measured(peer, self._received[peer], trio.current_time() - began_s)

    async def _fetch(self, copies: Sequence[Copy]) -> None:
        """Read the copies piece by piece, and publish each once it is complete."""
        pieces = ((copy, offset) for copy in copies for offset in range(0, copy.size_bytes, CHUNK_BYTES))
        arrived: dict[Copy, dict[int, Frame]] = {}
        problems: list[MeshmoeError] = []

        async def work() -> None:
            try:
                for copy, offset in pieces:
                    if self._has(copy):  # Another pull has fetched it meanwhile.
                        continue
                    piece = await self._read(copy, offset)
                    parts = arrived.setdefault(copy, {})
                    parts[offset] = piece
                    if sum(map(len, parts.values())) == copy.size_bytes:
                        await self._publish(copy, arrived.pop(copy))
            except MeshmoeError as error:
                problems.append(error)
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for _ in range(1 if self._want.paced else CREDIT):
                nursery.start_soon(work)
        if problems:
            raise problems[0]

    def _has(self, copy: Copy) -> bool:
        return not any(copy.layers & ~self._store.held(self._names[at], state=copy.state) for at in copy.blocks)

    async def _read(self, copy: Copy, offset: int) -> Frame:
        link = self._link
        peer = copy.peer
        length = min(CHUNK_BYTES, copy.size_bytes - offset)
        read = partial(
            KvRead,
            basis=link.basis,
            digests=[self._digests[at] for at in copy.blocks],
            layers=pack_mask(copy.layers),
            offset=offset,
            length=length,
            long=self._want.prefix.long,
            state=copy.state,
            paced=self._want.paced,
        )
        share = self._puller.standby_share if self._want.paced else lambda: 1.0
        while True:
            await self._yield_to_prefill()
            async with link.pacer.piece(("KV cache", peer), length, share, link.peers.rtt_s(peer)):
                try:
                    reply, frames = await link.call(peer, Lane.BULK, read, KvData)
                except PeerError as error:
                    raise _SourceError(peer, str(error)) from None
                self._puller.note_source(reply)
            if not (reply.deferred and self._want.paced):
                break
            await trio.sleep(_DEFERRED_S)
        if not frames:
            raise _SourceError(peer, f"{peer} no longer has them", evicted=True)
        if len(frames) != 1 or len(frames[0]) != length:
            raise self._rejected(peer, f"a piece has {len(frames[0])} bytes instead of {length}")
        link.counts["received_bytes"] += length
        self._received[peer] += length
        self._progress(length)
        return frames[0]

    async def _yield_to_prefill(self) -> None:
        """Hold a standby copy while a GPU prefills here. It would end a pass early, and take the link from chunks."""
        while self._want.paced and self._link.prefilling_on_gpu():  # noqa: ASYNC110 - no event announces its end
            await trio.sleep(_LOOK_S)

    async def _publish(self, copy: Copy, parts: dict[int, Frame]) -> None:
        records = self._link.formats[copy.state]
        size_bytes = copy.size_bytes // len(copy.blocks)
        names = [self._names[at] for at in copy.blocks]

        def decode() -> dict[bytes, Pages]:
            data = memoryview(parts[0] if len(parts) == 1 else b"".join(parts[offset] for offset in sorted(parts)))
            return {
                name: records.decode(name, copy.layers, data[at * size_bytes : (at + 1) * size_bytes])
                for at, name in enumerate(names)
            }

        try:
            blocks = await trio.to_thread.run_sync(decode)
        except BadRecordError as error:
            raise self._rejected(copy.peer, str(error)) from None
        await self._yield_to_prefill()
        # A state may replace older snapshots of the same prefix.
        if not await self._store.write(blocks, () if copy.state else self._spared, state=copy.state):
            raise _FullError("the KV cache is full")
        self._withdraw(copy)

    def _rejected(self, peer: NodeId, problem: str) -> _SourceError:
        self._link.counts["rejected"] += 1
        self._link.messenger.blame(peer, "bad_kv_block", problem)
        return _SourceError(peer, f"{peer} sent a bad KV block: {problem}")
