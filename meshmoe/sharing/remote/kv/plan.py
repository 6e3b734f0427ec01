"""Chooses which peer each missing KV block comes from, and encodes what a node holds. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import groupby
from typing import NamedTuple

from meshmoe.core.errors import WireError
from meshmoe.core.ids import NodeId
from meshmoe.engine.kvcache.layout import DIGEST_BYTES
from meshmoe.engine.kvcache.store import Holdings, Layers
from meshmoe.transport.codec import Frame
from meshmoe.transport.kv_messages import KV_BLOCKS_MAX, KV_READ_BLOCKS_MAX, KV_RUNS_MAX, LayerRun
from meshmoe.transport.messages import CHUNK_BYTES


class Copy(NamedTuple):
    """The same layers of some blocks, from one peer. They are checked and published together.

    Attributes:
        peer: The source.
        state: Whether this is the recurrent state at the end of a block.
        layers: The mask of the layers.
        blocks: The blocks' indices, ascending.
        size_bytes: The size on the wire.
    """

    peer: NodeId
    state: bool
    layers: int
    blocks: tuple[int, ...]
    size_bytes: int


def plan_copies(
    layers: Layers, own: Holdings, peers: Mapping[NodeId, Holdings], size_of: Callable[[bool, int], int]
) -> tuple[int, list[Copy]]:
    """Plan the transfer of the longest prefix that this node and its peers hold together.

    Args:
        layers: The layers that this node needs.
        own: What it holds.
        peers: What its peers hold, the preferred source first.
        size_of: Returns the bytes of one block, given whether it is a state and its layers.

    Returns:
        The prefix's length in blocks, and the copies. They are in the order of the blocks, so that a transfer that ends
        early still leaves a usable prefix.
    """
    count = layers.reach([own, *peers.values()])
    places = [(False, at, needed) for at, needed in enumerate(layers.needed(count))]
    if count > 0:
        places.append((True, count - 1, layers.states))
    streams: dict[tuple[NodeId, bool, int], list[int]] = {}
    for state, at, needed in places:
        lacking = needed & ~own[state][at]
        for peer, holdings in peers.items():
            if offered := lacking & holdings[state][at]:
                streams.setdefault((peer, state, offered), []).append(at)
                lacking &= ~offered
    copies = []
    for (peer, state, mask), blocks in streams.items():
        size_bytes = size_of(state, mask)
        together = max(1, min(KV_READ_BLOCKS_MAX, CHUNK_BYTES // size_bytes))
        for begin in range(0, len(blocks), together):
            some = tuple(blocks[begin : begin + together])
            copies.append(Copy(peer, state, mask, some, len(some) * size_bytes))
    return count, sorted(copies, key=lambda copy: (copy.state, copy.blocks[0]))


def pack_mask(mask: int) -> bytes:
    """Encode a set of layers as a little-endian bitmap."""
    return mask.to_bytes(-(-mask.bit_length() // 8), "little")


def unpack_mask(bitmap: bytes) -> int:
    """Undo `pack_mask`."""
    return int.from_bytes(bitmap, "little")


def pack_runs(masks: Sequence[int]) -> list[LayerRun]:
    """Run-length encode each block's layers. If there are too many runs, the last blocks are left out."""
    return [LayerRun(len(list(run)), pack_mask(mask)) for mask, run in groupby(masks)][:KV_RUNS_MAX]


def unpack_runs(runs: Sequence[LayerRun], count: int) -> list[int]:
    """Undo `pack_runs` for ``count`` blocks. Raises `WireError` if the runs describe more."""
    if sum(run.blocks for run in runs) > count:
        raise WireError("a list of KV blocks that is longer than the probe")
    masks = [mask for run in runs for mask in [unpack_mask(run.layers)] * run.blocks]
    return masks + [0] * (count - len(masks))


def unpack_digests(payload: Sequence[Frame]) -> list[bytes]:
    """Split a message's one frame into digests or names. Raises `WireError` if it is not a list of them."""
    if len(payload) != 1 or len(payload[0]) % DIGEST_BYTES or len(payload[0]) > KV_BLOCKS_MAX * DIGEST_BYTES:
        raise WireError("a malformed list of KV blocks")
    data = bytes(payload[0])
    return [data[at : at + DIGEST_BYTES] for at in range(0, len(data), DIGEST_BYTES)]
