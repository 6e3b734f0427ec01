"""The messages with which nodes find and copy KV blocks (`meshmoe.sharing.remote.kv.exchange`).

A block's *digest* is a hash of all tokens up to its end, and its *name* is a hash of the digest. A probe, which goes to
every peer, carries only names. Reading a block takes its digest.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from meshmoe.core.messages import ByteCount, CallId, CallMessage, Message
from meshmoe.transport.messages import CHUNK_BYTES, BasisDigest

KV_BLOCKS_MAX = 1 << 16
"""Maximum number of blocks in a probe or a pull: two million tokens."""

KV_READ_BLOCKS_MAX = 256
"""Maximum number of blocks in a read."""

KV_RUNS_MAX = 1024
"""Maximum number of runs in each list of a `KvHeld`."""

type BlockCount = Annotated[int, Meta(ge=0, le=KV_BLOCKS_MAX)]

type LayerBitmap = Annotated[bytes, Meta(max_length=64)]
"""A set of layers: bit i of this little-endian number stands for layer i."""

type KvProblem = Literal["", "full", "closed", "slow", "failed"]
"""Why a pull stopped early: the cache is full, the node does not receive, prefill is faster, or the sources failed."""


class LayerRun(msgspec.Struct, array_like=True, frozen=True):
    """Consecutive blocks of which a node holds the same layers."""

    blocks: BlockCount
    layers: LayerBitmap


class KvProbe(CallMessage, frozen=True, tag="kv_probe"):
    """Asks which of some KV blocks the receiver holds. Data lane, with one raw frame of 16-byte names."""

    basis: BasisDigest


class KvHeld(CallMessage, frozen=True, tag="kv_held"):
    """Answers a `KvProbe`, in the order of its names. Blocks after the last run are not held. Data lane."""

    blocks: Annotated[list[LayerRun], Meta(max_length=KV_RUNS_MAX)]
    states: Annotated[list[LayerRun], Meta(max_length=KV_RUNS_MAX)]
    """The snapshots of the recurrent state at the end of each block."""


class KvRead(CallMessage, frozen=True, tag="kv_read"):
    """Requests a range of the concatenated records (`meshmoe.engine.kvcache.records`) of some KV blocks. Bulk lane."""

    basis: BasisDigest
    digests: Annotated[
        list[Annotated[bytes, Meta(min_length=16, max_length=16)]], Meta(min_length=1, max_length=KV_READ_BLOCKS_MAX)
    ]
    layers: LayerBitmap
    offset: ByteCount
    length: Annotated[int, Meta(ge=1, le=CHUNK_BYTES)]
    long: bool = False
    """Whether the sequence uses the long-context RoPE frequencies."""
    state: bool = False
    """Whether the recurrent states at the blocks' ends are meant."""
    paced: bool = False
    """Whether this is for a standby copy, which must not interrupt a GPU's prefill."""


class KvData(CallMessage, frozen=True, tag="kv_data"):
    """Answers a `KvRead`. Bulk lane, with one raw frame of the bytes, or none if the sender lacks any of them."""

    decoding: bool = False
    """Whether the sender is generating tokens, so that standby copies should slow down."""
    computing: bool = False
    """Whether it computes for any request, which slows them down less."""
    deferred: bool = False
    """Whether the read was paced, and must be repeated because the sender's GPU is still prefilling."""


class KvPull(CallMessage, frozen=True, tag="kv_pull"):
    """Asks the receiver to fetch some layers of a prefix from any node. Data lane, with one raw frame of its digests.

    The reply comes within a second. The sender repeats the message until the pull has finished; otherwise it ends.
    """

    basis: BasisDigest
    transfer: CallId
    """The same in all repetitions."""
    layers: LayerBitmap
    long: bool = False
    """As in `KvRead`."""
    token_us: Annotated[int, Meta(ge=0, le=10**9)] | None = None
    """The prefill time per token that copying must beat. Absent if no request waits for it."""
    paced: bool = False
    """Whether this is a standby copy, which may use only spare bandwidth."""


class KvPulled(CallMessage, frozen=True, tag="kv_pulled"):
    """Answers a `KvPull` with the number of blocks that a sequence could resume from now. Data lane."""

    blocks: BlockCount
    finished: bool = True
    problem: KvProblem = ""


class KvRelease(Message, frozen=True, tag="kv_release"):
    """The sender's sequence has ended or moved, so its blocks may be evicted. Data lane, to its pipelines' nodes."""

    sequence: Annotated[int, Meta(ge=0, lt=1 << 62)]


KV_MESSAGES = (KvProbe, KvHeld, KvRead, KvData, KvPull, KvPulled, KvRelease)
