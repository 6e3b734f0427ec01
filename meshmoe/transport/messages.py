"""The messages for joining, expert calls, pipelines and weight transfers.

On the wire, a message is a msgpack map with the tag ``t`` and the protocol version ``v``. `meshmoe.transport.codec`
encodes and validates it. Limits that a type can express are declared here, so that a hostile value fails validation.
Limits that depend on the model, such as the number of experts in a layer, are checked by the message's handler. The
other protocols define their messages in their own packages, and the codec combines them all.

The *control* lane carries joining, probes and gossip, the *data* lane carries calls and their replies, and the *bulk*
lane carries weights and files.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from meshmoe.core.messages import (
    CHUNK_ROWS_MAX,
    SAMPLING_BYTES_MAX,
    STEP_ROWS_MAX,
    ByteCount,
    CallId,
    CallMessage,
    Digest,
    Endpoints,
    ExpertIndex,
    Generation,
    LayerIndex,
    LayerRange,
    Message,
    NodeName,
    SequenceRows,
    ShortText,
)
from meshmoe.core.token import TokenId, WallClockS
from meshmoe.mesh.admission.api_keys import KeyName
from meshmoe.mesh.admission.member_list import AdmissionRecord, Digest32, MeshSecret
from meshmoe.mesh.switching.records import EXPERTS_MAX, FileDigests, Ledger

PROTOCOL_VERSION = 7
"""Raise this with every change of a message. Nodes with another version are refused, and nothing is negotiated."""

CALL_ROWS_MAX = 8192
"""Maximum number of rows in one expert call. It is more than any prefill chunk has."""

CHUNK_BYTES = 1 << 20
"""The size of a chunk of weights. It passes a 100 Mbit/s link in 84 ms, and is large enough to saturate 1 GbE."""

PROGRESS_CALLS_MAX = 256
"""Maximum number of calls in one `PipelineProgress`."""

type Rows = Annotated[list[Annotated[int, Meta(ge=0, lt=CALL_ROWS_MAX)]], Meta(max_length=CALL_ROWS_MAX)]

type BasisDigest = Annotated[bytes, Meta(max_length=8)]
"""A digest of the caller's weights and arithmetic (`meshmoe.network.compatibility`).

A receiver with another digest refuses the call. An empty digest is not checked.
"""


class JoinProof(msgspec.Struct, frozen=True, array_like=True):
    """A new node's proof that it has a join token's secret (`meshmoe.mesh.admission.member_list`)."""

    token: TokenId
    expires_s: WallClockS
    proof: Digest32


class Hello(Message, frozen=True, tag="hello"):
    """A node introduces itself, either to join or to reconnect. Control lane."""

    node: NodeName
    generation: Generation
    endpoints: Endpoints
    software: ShortText
    model_digest: Digest | None = None
    """The model whose files the sender has, or null if it will adopt the mesh's model."""
    proof: JoinProof | None = None
    """Sent by a new node with a token. Members need no proof."""
    weights: ShortText = "published"
    """The sender's ``--weights``. All nodes of a mesh must use the same value, or their tokens would differ."""
    ledger: Ledger | None = None
    """The sender's record of its mesh's model switches. Absent if there has been none, and ignored from a new node."""


class Introduction(msgspec.Struct, frozen=True):
    """The fields that a `Hello` has in every version of the protocol, so that its sender can always be refused."""

    node: NodeName
    generation: Generation
    endpoints: Endpoints


class Welcome(Message, frozen=True, tag="welcome"):
    """Accepts a `Hello`, and describes the replying node and the mesh's model. Control lane."""

    node: NodeName
    generation: Generation
    endpoints: Endpoints
    software: ShortText
    model_digest: Digest
    """All zeros if the mesh shares no model."""
    model_name: ShortText
    """The name under which every node of the mesh lists the model."""
    manifest_bytes: ByteCount
    admission: tuple[MeshSecret, AdmissionRecord] | None = None
    """The mesh's secret and the replying node's record, or null in an insecure mesh."""
    weights: ShortText = "published"
    """As in `Hello`."""
    hub_name: ShortText = ""
    """The model's ``owner/name`` if it has come from a cache, from which nothing may be downloaded again."""
    arithmetic: ShortText = ""
    """The id of the sender's arithmetic (`meshmoe.network.compatibility`), or empty until its model is loaded."""
    model_origin: ShortText = ""
    """The model's source on the hub as ``owner/name[:tag]@commit``, or empty if it was not downloaded from there."""
    model_files: FileDigests = FileDigests()
    """The publisher's digests of that download."""
    encoder_digest: Digest | None = None
    """The digest of the model's vision encoder, which the model's digest does not cover. Absent if the model has no
    encoder to transfer, or the sender does not have its digest."""
    ledger: Ledger | None = None
    """As in `Hello`."""


class Restarting(Message, frozen=True, tag="restarting"):
    """The sender is about to stop and start again, and keeps its weights. Control lane, to every peer."""


class KeepExperts(Message, frozen=True, tag="keep"):
    """The sender is leaving, and asks the receiver to copy some experts of a waiting model to its disk. Control lane.

    ``experts`` is a bitmap, numbered layer by layer. The message is repeated until gossip shows the copies.
    """

    model: Digest
    experts: Annotated[bytes, Meta(max_length=EXPERTS_MAX // 8)]


class Refusal(Message, frozen=True, tag="refusal"):
    """Rejects a `Hello`, with an explanation for the user. Control lane.

    It is also sent, unsolicited, to a member that is expelled.
    """

    node: NodeName
    generation: Generation
    reason: Literal["other_model", "name_taken", "not_admitted", "expelled", "other_version", "full"]
    text: ShortText
    ledger: Ledger | None = None
    """As in `Hello`, and sent only to a member. It tells one that was away which model the mesh has switched to."""


class ExpertRows(msgspec.Struct, array_like=True, frozen=True):
    """One expert of a call, and the rows of the call's tensor that it computes. An empty list means all rows."""

    index: ExpertIndex
    rows: Rows = []


class ExpertCall(CallMessage, frozen=True, tag="call"):
    """Requests some experts of one layer. Data lane, with one tensor ``[U, H]`` of the distinct hidden states.

    The reply's tensor has the experts' outputs concatenated, in the requested order of experts and rows. Router weights
    are not sent, because the caller applies them and sums the outputs.
    """

    layer: LayerIndex
    experts: Annotated[list[ExpertRows], Meta(min_length=1, max_length=1024)]
    budget_ms: Annotated[int, Meta(ge=1, le=600_000)]
    """How long the caller will wait. A call that cannot finish in that time is not worth starting."""
    decode: bool = True
    """True for a decode step, and false for prefill."""
    basis: BasisDigest = b""


class ExpertReply(CallMessage, frozen=True, tag="reply"):
    """The outputs of an `ExpertCall`. Data lane, with one tensor ``[sum of rows, H]``."""

    compute_us: Annotated[int, Meta(ge=0, lt=1 << 40)] = 0
    """The time from arrival to reply at the holder, so that the caller can separate it from the network's delay."""


class ExpertMoved(CallMessage, frozen=True, tag="moved"):
    """The callee lacks some of the experts and computed nothing. It names other holders if it knows any. Data lane."""

    lacking: Annotated[list[tuple[ExpertIndex, NodeName | None]], Meta(min_length=1, max_length=1024)]


class CallFailed(CallMessage, frozen=True, tag="failed"):
    """The callee could not serve the call and says why. Data lane."""

    reason: Literal["busy", "bad_call", "stopping", "error"]
    text: ShortText = ""


class CallCancel(CallMessage, frozen=True, tag="cancel"):
    """The caller no longer needs the reply. Data lane."""


type StageMicroseconds = Annotated[tuple[Annotated[int, Meta(ge=0, lt=1 << 40)], ...], Meta(max_length=256)]


class PipelineCall(CallMessage, frozen=True, tag="span", rename={"ranges": "hops", "sequences": "texts"}):
    """Requests layer ranges from a chain of nodes, of which the receiver is the first. Data lane.

    It has one tensor ``[R, H]`` of hidden states. If the first range starts at the model's first layer, it has
    ``tokens`` instead, and the tensor holds only the image rows, whose token is -1. A raw frame holds the experts
    selected so far, as int16 ``[MoE layers, R, k]``. Each node forwards the call to the next, and the last one replies
    to the home node.
    """

    home: NodeName
    ranges: Annotated[list[LayerRange], Meta(min_length=1, max_length=256)]
    sequences: Annotated[list[SequenceRows], Meta(min_length=1, max_length=STEP_ROWS_MAX)]
    budget_ms: Annotated[int, Meta(ge=1, le=3_600_000)]
    tokens: Annotated[list[Annotated[int, Meta(ge=-1, lt=1 << 31)]], Meta(max_length=CHUNK_ROWS_MAX)] = msgspec.field(
        default_factory=list
    )
    decode: bool = True
    wanted: Annotated[list[Annotated[int, Meta(ge=0, lt=CHUNK_ROWS_MAX)]], Meta(max_length=CHUNK_ROWS_MAX)] = (
        msgspec.field(default_factory=list)
    )
    """The rows whose hidden states the last node returns to the home node."""
    basis: BasisDigest = b""
    held_us: Annotated[int, Meta(ge=0)] = 0
    """The time that the call has spent on the nodes before the receiver, queued or computing."""
    computed_us: StageMicroseconds = ()
    """The part of that in which each of them computed. A node leaves its own out if the call shared a pass."""
    sampled: Annotated[tuple[Annotated[int, Meta(ge=0, lt=CHUNK_ROWS_MAX)], ...], Meta(max_length=STEP_ROWS_MAX)] = ()
    """The rows for which the last node computes the output head, and returns a token."""
    sampling: Annotated[bytes, Meta(max_length=SAMPLING_BYTES_MAX)] = b""
    """How it samples them: for each, the struct ``Sampling`` of ``native/source/sampling.h`` with its adjustments."""


class PipelineProgress(Message, frozen=True, tag="progress"):
    """The sender has these `PipelineCall`s queued or running. Control lane, to their home node, once per second."""

    calls: Annotated[list[CallId], Meta(min_length=1, max_length=PROGRESS_CALLS_MAX)]


class PipelineReply(CallMessage, frozen=True, tag="spanned"):
    """The result of a `PipelineCall`. Data lane.

    It has one tensor of the wanted rows, if there are any, and the same raw frame of selected experts as the call.
    """

    held_us: Annotated[int, Meta(ge=0)] = 0
    """The time that the call has spent on the nodes. The rest of its duration was on the links."""
    computed_us: StageMicroseconds = ()
    """As in the call."""
    tokens: Annotated[tuple[Annotated[int, Meta(ge=-2, lt=1 << 31)], ...], Meta(max_length=STEP_ROWS_MAX)] = ()
    """Those of the sampled rows. -1 means that a row's logits are not finite, and -2 that memory has run out."""


class PipelineFailed(CallMessage, frozen=True, tag="unspanned"):
    """Reports to the home node that a layer range of a `PipelineCall` could not be computed. Data lane."""

    reason: Literal["forgotten", "busy", "error"]
    """``forgotten`` means that a sequence's KV cache is gone and must be prefilled again."""


DRAFT_TOKENS_MAX = 64

type _DraftTokens = Annotated[tuple[Annotated[int, Meta(ge=0, lt=1 << 31)], ...], Meta(max_length=DRAFT_TOKENS_MAX)]


class DraftCall(CallMessage, frozen=True, tag="draft"):
    """Asks the last node of a pipeline for draft tokens of a Gemma assistant, which reads its KV cache. Data lane.

    It has one tensor ``[1, H]``, the last hidden state of the token before ``position``.
    """

    layers: LayerRange
    sequence: Annotated[int, Meta(ge=0, lt=1 << 62)]
    position: Annotated[int, Meta(ge=1, lt=1 << 32)]
    tokens: _DraftTokens
    """The last verified token, which is at that position, and the drafts that already follow it."""
    count: Annotated[int, Meta(ge=1, le=DRAFT_TOKENS_MAX)]
    sampling: Annotated[bytes, Meta(max_length=SAMPLING_BYTES_MAX)]
    """How to sample the first new token, as in a `PipelineCall`, but without adjustments."""
    basis: BasisDigest = b""


class DraftReply(CallMessage, frozen=True, tag="drafted"):
    """The result of a `DraftCall`. Data lane. It has no tokens if the node cannot draft."""

    tokens: _DraftTokens = ()
    confidences: Annotated[tuple[Annotated[float, Meta(ge=0, le=1)], ...], Meta(max_length=DRAFT_TOKENS_MAX)] = ()
    """The probability that the assistant gave to each token."""
    problem: ShortText = ""
    """Why the node cannot draft for any request, if that is so."""


EXPERTS_PER_CHUNK_MAX = 256


class Unit(msgspec.Struct, array_like=True, frozen=True):
    """Identifies the manifest, a small file, the trunk, an expert, the vision encoder or the MTP layer."""

    kind: Literal["manifest", "file", "trunk", "expert", "tower", "mtp"]
    """``tower`` is the wire name of the vision encoder. Only nodes that announce an ``mtp_digest`` know ``mtp``."""
    name: Annotated[str, Meta(max_length=64)] = ""
    layer: LayerIndex = 0
    index: ExpertIndex = 0


class UnitRequest(CallMessage, frozen=True, tag="want"):
    """Requests a chunk of a unit. Bulk lane. For flow control, the sender keeps only a few requests in flight."""

    unit: Unit
    offset: ByteCount
    length: Annotated[int, Meta(ge=1, le=CHUNK_BYTES)]
    model: Digest | None = None
    """The model that the mesh is preparing to switch to. Absent for the model that it serves."""
    more: Annotated[tuple[ExpertIndex, ...], Meta(max_length=EXPERTS_PER_CHUNK_MAX)] = ()
    """Further experts of the same layer, if the unit is an expert and all fit into one chunk. They follow it there."""
    may_refer: bool = False
    """Whether the answer for a piece of the trunk may name another node that is fetching it."""


class UnitChunk(CallMessage, frozen=True, tag="chunk"):
    """A chunk of a unit. Bulk lane, with one raw frame of bytes."""

    unit: Unit
    offset: ByteCount
    total_bytes: ByteCount
    readers: Annotated[int, Meta(ge=0, le=1024)] = 0
    """If the receiver should yield to the sender's decode steps, the number of nodes that fetch from the sender."""


class UnitLacking(CallMessage, frozen=True, tag="lacking"):
    """The callee does not have the unit, or no longer has it. Bulk lane."""

    unit: Unit
    reader: NodeName | None = None
    """If the callee has it after all, a node that is fetching the same piece, and is to be asked instead."""


class LinkProbe(CallMessage, frozen=True, tag="link_probe"):
    """Measures a link, with one frame of padding. Bulk lane."""

    is_last: bool = True
    """Whether it ends a burst, and is to be confirmed."""
    has_slowed: bool = False
    """Whether the sender has found the link far slower than before, so that the receiver probes its direction too."""


class LinkProbed(CallMessage, frozen=True, tag="link_probed"):
    """Confirms that the last `LinkProbe` of a burst has arrived. Control lane."""


class ForwardedDefaults(msgspec.Struct, array_like=True, frozen=True):
    """The fields of `meshmoe.chat.defaults.RequestDefaults`."""

    system_prompt: str
    reasoning: ShortText | None
    sampling: Annotated[dict[ShortText, int | float], Meta(max_length=32)]


CONTEXT_UNKNOWN = (1 << 40) - 1
"""The context of a copy that has never been loaded."""


class ExpectedModel(msgspec.Struct, array_like=True, frozen=True):
    """A copy of a model that another one is to stand in for. See `meshmoe.node.local.identity`."""

    identity: ShortText
    """Equal for copies whose answers have the same bits. If it is empty, the revision is enough."""
    context_tokens: Annotated[int, Meta(ge=0, le=CONTEXT_UNKNOWN)]
    revision: ShortText = ""
    """Equal for copies with the same files."""


class Patience(IntEnum):
    """What a node may do to get a local model ready for a request."""

    LOADED = 0
    """Nothing: the model must be loaded."""
    LOAD = 1
    """Load it, if no model in use holds the memory."""
    WAIT = 2
    """Also wait for that memory."""


class ResponseOrigin(msgspec.Struct, array_like=True, frozen=True):
    """The random bytes and the Unix time from which a response's seeds, ids and dates follow."""

    nonce: Annotated[bytes, Meta(min_length=16, max_length=16)]
    unix_s: Annotated[int, Meta(ge=0, lt=1 << 37)]


class RequestHead(msgspec.Struct, array_like=True, frozen=True):
    """A forwarded HTTP request: its path, the local model that is to answer it, and the size of its JSON body."""

    path: ShortText
    model: ShortText
    body_bytes: ByteCount
    response_id: ShortText = ""
    """The id that the response must have, because the client may know it before the response begins."""
    defaults: ForwardedDefaults | None = None
    """The defaults of the node that the client talks to."""
    expected: ExpectedModel | None = None
    """Set if the answer must be that of another copy: the sender's own, or the one that has begun the stream."""
    origin: ResponseOrigin | None = None
    """If it is set, a stream is sent with its journal."""
    journal_bytes: ByteCount = 0
    """How many of the ``body_bytes``, at their end, are the journal of a stream that is to be continued."""
    client: ShortText = ""
    """Equal for the requests of one program, so that programs can take turns in a queue."""
    patience: Patience = Patience.LOADED
    context_tokens_min: Annotated[int, Meta(ge=0, le=CONTEXT_UNKNOWN)] = 0
    """The terms of standing in for the ``expected`` copy; see `meshmoe.node.local.ranking.Attempt`."""
    caller_id: ShortText = "anonymous"
    caller_name: KeyName = "anonymous"
    """The client's key, as the sender has identified it (`meshmoe.api.callers`)."""
    waited_s: Annotated[float, Meta(ge=0, le=1e9)] = 0.0
    """How long ago the sender has received it."""


class ResponseHead(msgspec.Struct, array_like=True, frozen=True):
    """The status and the headers of the response to a forwarded request."""

    status: Annotated[int, Meta(ge=200, le=599)]
    headers: Annotated[list[tuple[ShortText, ShortText]], Meta(max_length=32)]
    failure: ShortText = ""
    """The `meshmoe.node.local.ranking.Failure`, if another node might not have this error."""
    copy: ExpectedModel | None = None
    """The copy that has answered as the reference, or is too small for the request."""


type ExchangeId = Annotated[int, Meta(ge=0, lt=1 << 62)]


class ForwardCall(CallMessage, frozen=True, tag="forward"):
    """One step of an API request for a local model of the receiver. Bulk lane, with one raw frame.

    The frame is the next chunk of the request's body. Once that is complete, the call asks for more of the response.
    Only nodes that announce local models receive it.
    """

    exchange: ExchangeId
    """Is the same in all calls for one request."""
    head: RequestHead | None = None
    """Sent in the first call."""


class ForwardReply(CallMessage, frozen=True, tag="forwarded"):
    """Answers a `ForwardCall` within two seconds. Bulk lane, with a raw frame of the response's next bytes, if any."""

    head: ResponseHead | None = None
    """Sent with the first bytes."""
    more: bool = True
    """False if the response is complete."""
    failure: ShortText = ""
    """Why the response cannot be completed."""


class ForwardCancel(Message, frozen=True, tag="unforward"):
    """The sender no longer needs the response to a forwarded request. Bulk lane."""

    exchange: ExchangeId


RUNTIME_MESSAGES = (
    Hello,
    Welcome,
    Refusal,
    Restarting,
    KeepExperts,
    ExpertCall,
    ExpertReply,
    ExpertMoved,
    CallFailed,
    CallCancel,
    PipelineCall,
    PipelineProgress,
    PipelineReply,
    PipelineFailed,
    DraftCall,
    DraftReply,
    UnitRequest,
    UnitChunk,
    UnitLacking,
    LinkProbe,
    LinkProbed,
    ForwardCall,
    ForwardReply,
    ForwardCancel,
)
