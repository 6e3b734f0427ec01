"""Brings the parts of a download together on one node, which verifies them without storing them.

A file has all experts' first tensors, then all their second ones, and so on, while nodes transfer whole experts. So
each node offers its part once for each tensor of an expert, as a model whose experts consist of only that tensor.
Every byte then crosses the network once.
"""

from __future__ import annotations

import io
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache

import trio

from meshmoe.core.errors import CheckpointError
from meshmoe.core.expert_sets import ExpertSet
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.library.hub.parts import HubParts
from meshmoe.library.hub.staging import Staging
from meshmoe.library.hub.verifying import ExpertPiece, file_checks
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.model.store.unit_names import DIGEST_BYTES, UnitName, digest_of
from meshmoe.network.network import Network
from meshmoe.sharing.weights.unit_server import UnitServer

_UNKNOWN = bytes(DIGEST_BYTES)


class _DigestList:
    """What a node serves of a model that is being downloaded, in place of a manifest.

    That is the layout's digest, followed by that of every expert, which is zero unless the node has it.
    """

    def __init__(self, parts: HubParts, staging: Staging) -> None:
        self._parts = parts
        self._staging = staging
        self._experts = list(parts.weights.experts())

    def has_unit(self, unit: UnitName) -> bool:
        return unit.kind == "manifest"

    def unit_bytes(self, unit: UnitName) -> int:
        return DIGEST_BYTES * (1 + len(self._experts))

    def read_verified(self, unit: UnitName, offset_bytes: int, length_bytes: int) -> memoryview:
        digests = self._staging.digests
        content = b"".join([self._parts.layout_digest, *(digests.get(one, _UNKNOWN) for one in self._experts)])
        return memoryview(content)[offset_bytes : offset_bytes + length_bytes]


class _Pieces:
    """Serves one tensor of each downloaded expert as that expert's unit. The receiver verifies it."""

    def __init__(self, weights: Checkpoint, staging: Staging, number: int) -> None:
        self._layers = weights.layers
        self._staging = staging
        self._number = number

    def has_unit(self, unit: UnitName) -> bool:
        is_here = unit.kind == "expert" and unit.expert_id in self._staging.digests
        return is_here and self._number < len(self._layers[unit.layer].pieces)

    def unit_bytes(self, unit: UnitName) -> int:
        return self._layers[unit.layer].pieces[self._number].spec.size_bytes

    def read_verified(self, unit: UnitName, offset_bytes: int, length_bytes: int) -> memoryview:
        begin = self._layers[unit.layer].pieces[self._number].offset_bytes + offset_bytes
        length_bytes = max(0, min(length_bytes, self.unit_bytes(unit) - offset_bytes))
        return self._staging.read_expert(unit.expert_id, begin, length_bytes)


def _pieces_digest(download: str, number: int) -> str:
    return digest_of(f"{download} piece {number}".encode()).hex()


@contextmanager
def offering_part(server: UnitServer, download: str, parts: HubParts, staging: Staging) -> Iterator[None]:
    """Let peers read this node's part of the download with some stand-in digest, for the duration of the block."""
    count = max(len(layer.pieces) for layer in parts.weights.layers)
    pieces = {_pieces_digest(download, number): _Pieces(parts.weights, staging, number) for number in range(count)}
    server.offer(download, _DigestList(parts, staging))
    for digest, source in pieces.items():
        server.offer(digest, source)
    try:
        yield
    finally:
        for digest in (download, *pieces):
            server.withdraw(digest)


class Gathering:
    """Reads the parts of one download from this node's disk and from its peers."""

    def __init__(self, network: Network, download: str, parts: HubParts, staging: Staging) -> None:
        self._node = network.peers.node
        self._parts = parts
        self._staging = staging
        self._client = network.client_for(download)
        self._client_for = cache(lambda number: network.client_for(_pieces_digest(download, number)))

    async def verify(
        self, heads: Checkpoint, peers: Iterable[NodeId], progress: Callable[[int], None]
    ) -> dict[ExpertId, bytes] | None:
        """Check every file against the publisher's digest, and return the digests of the experts that have passed.

        Args:
            heads: The result of `HubParts.fetch_other_weights`.
            peers: The nodes that have parts, nearest first.
            progress: Receives the number of bytes that have been checked.

        Returns:
            None if some experts are on no node any more.

        Raises:
            DamagedFileError: A file differs from the publisher's.
            PeerError: A peer has gone away, or cannot read its part.
        """
        digests = dict(self._staging.digests)
        holders = dict.fromkeys(digests, self._node)
        for peer in peers:
            theirs = await self._digests_of(peer)
            holders = dict.fromkeys(theirs, peer) | holders
            digests = theirs | digests
        if len(digests) < len(heads.layout.experts()):
            return None
        done_bytes = 0
        for check in await trio.to_thread.run_sync(file_checks, self._parts.listed, heads):
            for window in check.windows():
                pieces = await self._read(window.pieces, holders)
                await trio.to_thread.run_sync(check.add, window, pieces, self._staging)
                done_bytes += window.end - window.begin
                progress(done_bytes)
        return digests

    async def _digests_of(self, peer: NodeId) -> dict[ExpertId, bytes]:
        experts = list(self._parts.weights.experts())
        out = io.BytesIO()
        await self._client.fetch_to(peer, UnitName("manifest"), out, DIGEST_BYTES * (1 + len(experts)))
        content = out.getvalue()
        digests = [content[at : at + DIGEST_BYTES] for at in range(0, len(content), DIGEST_BYTES)]
        if digests[:1] != [self._parts.layout_digest] or len(content) != DIGEST_BYTES * (1 + len(experts)):
            raise CheckpointError(f"{peer} divides the model differently: run the same release on all nodes")
        return {expert: one for expert, one in zip(experts, digests[1:], strict=True) if one != _UNKNOWN}

    async def _read(
        self, wanted: Iterable[ExpertPiece], holders: Mapping[ExpertId, NodeId]
    ) -> dict[ExpertPiece, bytes | memoryview]:
        batches = defaultdict[tuple[NodeId, int, int], list[ExpertId]](list)
        for expert, number in wanted:
            batches[holders[expert], expert.layer, number].append(expert)
        found: dict[ExpertPiece, bytes | memoryview] = {}

        def read_own(experts: list[ExpertId], number: int, offset_bytes: int, size_bytes: int) -> None:
            for expert in experts:
                found[ExpertPiece(expert, number)] = self._staging.read_expert(expert, offset_bytes, size_bytes)

        for (node, layer, number), experts in batches.items():
            piece = self._parts.weights.layers[layer].pieces[number]
            if node == self._node:
                await trio.to_thread.run_sync(read_own, experts, number, piece.offset_bytes, piece.spec.size_bytes)
                continue
            received = await self._client_for(number).fetch_experts(node, ExpertSet.of(experts), piece.spec.size_bytes)
            found |= {ExpertPiece(expert, number): b"".join(frames) for expert, frames in received.items()}
        return found
