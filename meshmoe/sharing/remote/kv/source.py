"""Offers this node's KV blocks to its peers: answers probes, which name blocks, and reads, which need their digests."""

from __future__ import annotations

import logging
from collections import Counter

import trio

from meshmoe.core.errors import MeshmoeError, WireError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Lane
from meshmoe.engine.kvcache.layout import Prefix
from meshmoe.sharing.remote.kv.link import STALL_S, KvLink
from meshmoe.sharing.remote.kv.plan import pack_runs, unpack_digests, unpack_mask
from meshmoe.transport.base import Parcel
from meshmoe.transport.codec import Decoded
from meshmoe.transport.kv_messages import KvData, KvHeld, KvProbe, KvRead

logger = logging.getLogger(__name__)

_READS_MAX = 64
"""The most reads of one peer that are served at once. Each holds a megabyte or two."""


class KvSource:
    """Serves the blocks that this node has. If it does not offer them, it answers as if it had none."""

    def __init__(self, link: KvLink, *, offers: bool) -> None:
        self._link = link
        self._offers = offers
        self._reading: Counter[NodeId] = Counter()
        link.messenger.on(KvProbe, self._probe)
        link.messenger.on(KvRead, self._accept)

    def _probe(self, parcel: Parcel, decoded: Decoded[KvProbe]) -> None:
        probe = decoded.message
        names = unpack_digests(decoded.payload)
        held = self._link.store.holdings(names if self._offers and probe.basis == self._link.basis else [])
        reply = KvHeld(id=probe.id, blocks=pack_runs(held.blocks), states=pack_runs(held.states))
        self._link.messenger.try_post(parcel.sender, Lane.DATA, reply)

    def _accept(self, parcel: Parcel, decoded: Decoded[KvRead]) -> None:
        read = decoded.message
        peer = parcel.sender
        link = self._link
        if read.paced and link.prefilling_on_gpu():
            link.messenger.try_post(peer, Lane.BULK, KvData(id=read.id, deferred=True))
            return
        if self._offers and read.basis == link.basis and self._reading[peer] < _READS_MAX:
            layers = unpack_mask(read.layers)
            if not layers or layers & ~link.store.layout(state=read.state).present:
                raise WireError("a read of layers that have no KV cache")
            if read.offset >= len(read.digests) * link.formats[read.state].size_bytes(layers):
                raise WireError("a read beyond the end of the KV blocks")
            if link.start(self._serve, peer, read):
                self._reading[peer] += 1
                return
        link.messenger.try_post(peer, Lane.BULK, KvData(id=read.id))

    async def _serve(self, peer: NodeId, read: KvRead) -> None:
        link = self._link
        try:
            with trio.move_on_after(STALL_S):
                piece = await self._piece(read)
                reply = KvData(id=read.id, decoding=link.decoding(), computing=link.computing())
                await link.messenger.send(peer, Lane.BULK, reply, *([piece] if piece else []))
                link.counts["sent_bytes"] += len(piece)
        except MeshmoeError as error:
            logger.info("cannot send KV blocks to %s: %s", peer, error)
            link.messenger.try_post(peer, Lane.BULK, KvData(id=read.id))
        finally:
            self._reading[peer] -= 1
            if not self._reading[peer]:
                del self._reading[peer]

    async def _piece(self, read: KvRead) -> memoryview:
        """Return the requested range of the blocks' records. It is empty if this node lacks any of them."""
        records = self._link.formats[read.state]
        layers = unpack_mask(read.layers)
        size_bytes = records.size_bytes(layers)
        names = Prefix(read.long, read.digests).names()
        wanted = dict[bytes, int]()
        begin = read.offset
        for at in range(read.offset // size_bytes, min(len(names), -(-(read.offset + read.length) // size_bytes))):
            offset = read.offset - at * size_bytes
            wanted[names[at]], first = records.layers_within(layers, offset, offset + read.length)
            begin = min(begin, at * size_bytes + first)
        blocks = await self._link.store.read(wanted, state=read.state)
        if blocks is None:
            return memoryview(b"")

        def encode() -> bytes:
            return b"".join(part for one in zip(wanted, blocks, strict=True) for part in records.encode(*one))

        return memoryview(await trio.to_thread.run_sync(encode))[read.offset - begin :][: read.length]
