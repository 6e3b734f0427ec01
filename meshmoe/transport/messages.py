"""The messages of the runtime: joining, expert calls, transfers of weights.

On the wire a message is a msgpack map with the tag ``t`` and the protocol version ``v``; `meshmoe.transport.codec`
packs and validates it. Bounds that a type can state stand here, so that a hostile value fails in validation; bounds
that need the model (does layer 7 have 64 experts?) are checked by whoever serves the message. The messages of
membership and gossip are defined beside their machines and joined to the union in `meshmoe.transport.codec`.

Lanes: *control* carries hello, welcome, refusals, probes and gossip; *data* carries expert calls and their
replies; *bulk* carries weights and files.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from meshmoe.admission.member_list import AdmissionRecord, Digest32, MeshSecret
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import (
    NODE_NAME,
    ByteCount,
    CallId,
    CallMessage,
    Digest,
    Endpoints,
    ExpertIndex,
    Generation,
    LayerIndex,
    Message,
    NodeName,
    ShortText,
)
from meshmoe.core.token import TokenId, WallClockS

PROTOCOL_VERSION = 4
"""Grows with every change that an older node would misread; nodes of another version are refused by name."""

ROWS_MAX = 8192
"""Rows of hidden states in one expert call: more than any prefill chunk."""

CHUNK_BYTES = 1 << 20
"""Bytes of one chunk of weights: small enough that a 100 Mbit/s link passes it in 84 ms, large enough to fill 1 GbE."""

STEP_ROWS_MAX = 256
"""Rows of one step through other nodes."""

PROGRESS_CALLS_MAX = 256
"""Maximum number of calls in one `PipelineProgress`."""

Rows = Annotated[list[Annotated[int, Meta(ge=0, lt=ROWS_MAX)]], Meta(max_length=ROWS_MAX)]

BasisDigest = Annotated[bytes, Meta(max_length=8)]
"""Of the caller's weights and arithmetic (`meshmoe.node.cluster.compatibility`): who has others refuses.
Empty says nothing.
"""


class JoinProof(msgspec.Struct, frozen=True, array_like=True):
    """What a newcomer shows: by which token, and that it has the token's secret (`meshmoe.admission.member_list`)."""

    token: TokenId
    expires_s: WallClockS
    proof: Digest32


class Hello(Message, frozen=True, tag="hello"):
    """A node introduces itself, to join or to renew an acquaintance. Control lane."""

    node: NodeName
    generation: Generation
    endpoints: Endpoints
    software: ShortText
    model_digest: Digest | None = None
    """The model that the sender has files of; None when it will take the mesh's."""
    proof: JoinProof | None = None
    """Of a newcomer with a token; members need none."""
    weights: ShortText = "published"
    """What it rounds plain weights to; all of a mesh have to do the same, or their tokens differ."""


class Welcome(Message, frozen=True, tag="welcome"):
    """Answer to `Hello`: who answers, and which model the mesh serves. Control lane."""

    node: NodeName
    generation: Generation
    endpoints: Endpoints
    software: ShortText
    model_digest: Digest
    model_name: ShortText
    """Under which every node of the mesh lists the model."""
    manifest_bytes: ByteCount
    admission: tuple[MeshSecret, AdmissionRecord] | None = None
    """The mesh's secret, and the record of who answers; None in an insecure mesh."""
    weights: ShortText = "published"
    """As in `Hello`."""
    arithmetic: ShortText = ""
    """What it computes in, once its model is loaded (`meshmoe.node.cluster.compatibility`); empty before."""
    model_origin: ShortText = ""
    """The model's name on the hub that it was fetched from, ``owner/name[:tag]@commit``; empty for others."""
    encoder_digest: Digest | None = None
    """The digest of the model's vision encoder, which the model's digest does not cover. Absent if the model has no
    encoder to transfer, or the sender does not have its digest."""


class Refusal(Message, frozen=True, tag="refusal"):
    """Answer to `Hello` that ends a join, with the reason in words for the person who tried. Control lane.

    A member that is expelled gets one, too, unasked.
    """

    node: NodeName
    generation: Generation
    reason: Literal["other_model", "name_taken", "not_admitted", "expelled"]
    text: ShortText


class ExpertRows(msgspec.Struct, array_like=True, frozen=True):
    """One expert of a call and the rows of the call's tensor that it computes; no rows means all of them."""

    index: ExpertIndex
    rows: Rows = []


class ExpertCall(CallMessage, frozen=True, tag="call"):
    """Compute some experts of one layer. Data lane; one tensor ``[U, H]``: the distinct hidden states.

    The reply's tensor has the experts' outputs one after the other, in the order and with the rows asked for. Router
    weights are not sent: they stay with the caller, who sums.
    """

    layer: LayerIndex
    experts: Annotated[list[ExpertRows], Meta(min_length=1, max_length=1024)]
    budget_ms: Annotated[int, Meta(ge=1, le=600_000)]
    """How long the caller will wait; a call that cannot be served within it is not worth starting."""
    decode: bool = True
    """Whether a person waits for this very token (decode) or for a prompt to be read (prefill)."""
    basis: BasisDigest = b""


class ExpertReply(CallMessage, frozen=True, tag="reply"):
    """Outputs of an `ExpertCall`. Data lane; one tensor ``[sum of rows, H]``."""

    compute_us: Annotated[int, Meta(ge=0, lt=1 << 40)] = 0
    """Time from arrival to reply at the holder, so that the caller can tell link from queue."""


class ExpertMoved(CallMessage, frozen=True, tag="moved"):
    """The callee lacks some experts of the call and computed none of it; it names holders that it knows. Data lane."""

    lacking: Annotated[list[tuple[ExpertIndex, NodeName | None]], Meta(min_length=1, max_length=1024)]


class CallFailed(CallMessage, frozen=True, tag="failed"):
    """The callee could not serve the call and says why. Data lane."""

    reason: Literal["busy", "bad_call", "stopping", "error"]
    text: ShortText = ""


class CallCancel(CallMessage, frozen=True, tag="cancel"):
    """The caller no longer wants the answer. Data lane."""


class LayerRange(msgspec.Struct, array_like=True, frozen=True):
    """Consecutive layers of the model, dense ones counted, from ``begin`` to before ``end``, and who computes them."""

    node: Annotated[NodeId, NODE_NAME]
    begin: LayerIndex
    end: LayerIndex


class SequenceRows(msgspec.Struct, array_like=True, frozen=True):
    """A sequence of which rows are read; its name is known to nobody but its home and those that compute for it."""

    name: Annotated[int, Meta(ge=0, lt=1 << 62)]
    length: Annotated[int, Meta(ge=0, lt=1 << 32)]
    """Tokens before these rows. What a node remembers beyond is not of this sequence any more."""
    rows: Annotated[int, Meta(ge=1, le=STEP_ROWS_MAX)]
    long: bool = False
    first: Annotated[int, Meta(ge=0, lt=1 << 32)] = 0
    """Number of the first block whose digest is told."""
    digests: Annotated[list[Annotated[bytes, Meta(min_length=16, max_length=16)]], Meta(max_length=1 << 16)] = []
    """Of full blocks of 32 tokens: sequences that begin alike share them."""
    turned: Annotated[list[Annotated[int, Meta(ge=0, lt=1 << 31)]], Meta(max_length=3 * STEP_ROWS_MAX)] = []
    """Positions that the rows are rotated by, where these are not their places: all rows' first parts, then the second
    and the third; of the first row alone where the others follow it."""


class PipelineCall(CallMessage, frozen=True, tag="span", rename={"ranges": "hops", "sequences": "texts"}):
    """Compute layer ranges, one node after the other, the first one being the receiver. Data lane.

    One tensor ``[R, H]``: the hidden states. Where the first layer is the model's there are ``tokens``, and a tensor
    only of rows that have none (-1): those of pictures. Each node but the last sends the call on, the last one answers
    the home. Before that, one raw frame: the experts that were chosen so far, int16 ``[MoE layers, R, k]``.
    """

    home: NodeName
    ranges: Annotated[list[LayerRange], Meta(min_length=1, max_length=256)]
    sequences: Annotated[list[SequenceRows], Meta(min_length=1, max_length=STEP_ROWS_MAX)]
    budget_ms: Annotated[int, Meta(ge=1, le=3_600_000)]
    tokens: Annotated[list[Annotated[int, Meta(ge=-1, lt=1 << 31)]], Meta(max_length=STEP_ROWS_MAX)] = msgspec.field(
        default_factory=list
    )
    decode: bool = True
    wanted: Annotated[list[Annotated[int, Meta(ge=0, lt=STEP_ROWS_MAX)]], Meta(max_length=STEP_ROWS_MAX)] = (
        msgspec.field(default_factory=list)
    )
    """Rows whose hidden states the last node sends home."""
    basis: BasisDigest = b""
    progress: bool = False
    """Whether the home node wants `PipelineProgress` messages. Nodes of the first release do not understand them."""


class PipelineProgress(Message, frozen=True, tag="progress"):
    """The sender has these `PipelineCall`s queued or running. Control lane, to their home node, once per second."""

    calls: Annotated[list[CallId], Meta(min_length=1, max_length=PROGRESS_CALLS_MAX)]


class PipelineReply(CallMessage, frozen=True, tag="spanned"):
    """A `PipelineCall` has been computed. Data lane.

    One tensor of the wanted rows, if any, and one raw frame as there.
    """


class PipelineFailed(CallMessage, frozen=True, tag="unspanned"):
    """A layer range of a `PipelineCall` could not be served. Data lane, to the home."""

    reason: Literal["forgotten", "busy", "error"]
    """Whether a sequence is not remembered, so that it has to be read again; or the node cannot do it now."""


class Unit(msgspec.Struct, array_like=True, frozen=True):
    """What can be transferred: the manifest, one of its small files, the trunk, one expert's weights, or the tower."""

    kind: Literal["manifest", "file", "trunk", "expert", "tower"]
    name: Annotated[str, Meta(max_length=64)] = ""
    layer: LayerIndex = 0
    index: ExpertIndex = 0


class UnitRequest(CallMessage, frozen=True, tag="want"):
    """Ask for a piece of a unit. Bulk lane. The asker keeps only a few requests in flight: that is its credit."""

    unit: Unit
    offset: ByteCount
    length: Annotated[int, Meta(ge=1, le=CHUNK_BYTES)]


class UnitChunk(CallMessage, frozen=True, tag="chunk"):
    """A piece of a unit. Bulk lane; one raw frame with the bytes."""

    unit: Unit
    offset: ByteCount
    total_bytes: ByteCount


class UnitLacking(CallMessage, frozen=True, tag="lacking"):
    """The callee does not have the unit (any more). Bulk lane."""

    unit: Unit


RUNTIME_MESSAGES = (
    Hello,
    Welcome,
    Refusal,
    ExpertCall,
    ExpertReply,
    ExpertMoved,
    CallFailed,
    CallCancel,
    PipelineCall,
    PipelineProgress,
    PipelineReply,
    PipelineFailed,
    UnitRequest,
    UnitChunk,
    UnitLacking,
)
