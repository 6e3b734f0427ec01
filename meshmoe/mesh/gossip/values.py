"""The state that nodes publish about themselves: the values of their gossip entries.

A node's state is a set of *entries*, so that only the changed part is sent: a load report does not include the
holdings, and a migrated expert sends one layer's bitmap. Each kind of entry is a typed struct, and per-layer kinds have
the layer in their key.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import reduce
from operator import or_
from typing import Annotated, Literal

import msgspec
import numpy as np
from msgspec import Meta
from numpy.typing import ArrayLike, NDArray

from meshmoe.core.expert_sets import NO_EXPERTS, ExpertSet
from meshmoe.core.messages import (
    CHUNK_ROWS_MAX,
    OTHERS_MAX,
    ByteCount,
    Digest,
    Endpoints,
    LayerIndex,
    NodeName,
    ShortText,
)
from meshmoe.core.nesting import check_msgpack
from meshmoe.memory.needs import MemoryOffer
from meshmoe.mesh.gossip.deletions import Deletions
from meshmoe.mesh.gossip.reach import Reach
from meshmoe.mesh.gossip.usage import Usage
from meshmoe.mesh.gossip.whereabouts import Absent, Stored, Waiting
from meshmoe.mesh.switching.records import DownloadReport, Ledger, SwitchReport
from meshmoe.mesh.switching.removals import DiskReport
from meshmoe.mesh.switching.target import RunnerReport, Unloading

VALUE_BYTES_MAX = 8192
"""Maximum size of one entry's value. It fits a bitmap of 65,536 experts, the most that a layer may have."""

LINKS_MAX = 256
TRUSTED_NETWORKS_MAX = 16

MISS_PERCENT_MAX = 10_000
"""The most that is reported for the cost of paging or the misses of a GPU, in percent of the cost model's estimate."""

type Micros = Annotated[int, Meta(ge=0, lt=1 << 40)]
type PerSecond = Annotated[int, Meta(ge=0, lt=1 << 50)]
type UnixS = Annotated[int, Meta(ge=0, lt=1 << 37)]
type Bitmap = Annotated[bytes, Meta(max_length=8192)]


class Hardware(msgspec.Struct, frozen=True, array_like=True):
    """A node's devices and memory, for ``meshmoe status``. A value is 0 or empty if it is absent or not reported."""

    cpu_cores: Annotated[int, Meta(ge=0, lt=1 << 32)] = 0
    ram_bytes: ByteCount = 0
    gpu_name: ShortText = ""
    gpu_memory_bytes: ByteCount = 0
    gpu_unified_bytes: ByteCount = 0


class ApiAccess(msgspec.Struct, frozen=True, array_like=True):
    """Where a node serves its API, and to whom (`meshmoe.status.fallbacks`). ``port`` is 0 without ``--http``."""

    socket_path: ShortText = ""
    host: ShortText = ""
    port: Annotated[int, Meta(ge=0, lt=1 << 16)] = 0
    has_tls: bool = False
    has_key: bool = False
    signatures: Annotated[tuple[ShortText, ...], Meta(max_length=1 + OTHERS_MAX)] = ()
    trusted_networks: Annotated[tuple[ShortText, ...], Meta(max_length=TRUSTED_NETWORKS_MAX)] = ()


class NodeInfo(msgspec.Struct, frozen=True, array_like=True):
    """A node's properties, which rarely change. Its key is ``node``."""

    state: Literal["starting", "serving", "leaving"]
    endpoints: Endpoints
    software: ShortText
    model_digest: Digest | None = None
    capacity_bytes: ByteCount = 0
    """The memory that the node offers for routed experts."""
    expert_call_us: Micros = 0
    """The measured time to compute one expert for one row, or 0 if not yet measured."""
    expert_rows_per_s: PerSecond = 0
    """The measured throughput of one expert on a large batch."""
    stores_model: bool = False
    """Whether it has all of the model's files on disk, so that any unit can be fetched from it."""
    spans: bool = False
    """Whether it computes layer ranges for other nodes."""
    read_bytes_per_s: PerSecond = 0
    """The measured rate at which it reads expert weights for one row, or 0 if not yet measured."""
    maps: bool = False
    """Whether its experts are memory-mapped, so that it can hold more than fits in its memory."""
    card_bytes: ByteCount = 0
    """The GPU memory for experts. If this is not 0, ``read_bytes_per_s`` was measured on the GPU."""
    memory_bytes_per_s: PerSecond = 0
    """For a node with a GPU, the read rate for experts in RAM, or 0 if not yet measured."""
    arithmetic: ShortText = ""
    """The id of its arithmetic (`meshmoe.network.compatibility`). It is empty until the model is loaded."""
    relays: bool = False
    """Whether its C library can send and receive decode steps (`meshmoe.engine.backends.native.relay`)."""
    hardware: Hardware = Hardware()
    """For display, and to recognize identical GPUs by."""
    mtp_digest: Digest | None = None
    """The digest of the multi-token prediction layer or assistant that peers can fetch from it."""
    compact_percent: Annotated[int, Meta(ge=1, le=100)] = 100
    """How small it can keep experts if its memory is short, in percent of the size that plans count."""
    api: ApiAccess | None = None
    """Its API, for clients that move on from another node."""
    disk_bytes_per_s: PerSecond = 0
    """The measured read rate of the disk that it pages experts from, or 0 if not measured."""
    memory_rows_per_s: PerSecond = 0
    """For a node with a GPU, the same as ``expert_rows_per_s`` for experts in RAM, or 0 if not yet measured."""
    slowdown_percent: Annotated[int, Meta(ge=100, le=100_000)] = 100
    """How long it takes to compute now, in percent of the time at the speeds above."""
    moves_kv: bool = True
    """Whether it both offers and receives KV blocks, so that requests can change their route."""
    chunk_rows_max: Annotated[int, Meta(ge=1, le=CHUNK_ROWS_MAX)] = 256
    """The most rows that it accepts in a pipeline step."""
    kv_tokens_max: Annotated[int, Meta(ge=0, lt=1 << 32)] = 0
    """The longest sequence that its KV cache can hold in all layers; 0 for the model's whole context, or if unknown."""
    bus_bytes_per_s: PerSecond = 0
    """The measured rate at which a prefill copies experts from RAM to its GPU, or 0 if not measured."""
    mtp_reads_prompts: bool = False
    """Whether its MTP layer needs the final hidden states of its requests' prompts, which peers must then return."""
    kv_blocks_bytes: ByteCount = 0
    """The budget of its KV cache, which only the layers that it computes use; 0 if ``kv_tokens_max`` is all it says."""
    memory: MemoryOffer | None = None
    """The memory that it had for this model at its start. ``capacity_bytes`` is the most that experts get of it."""
    gpu_miss_percent: Annotated[int, Meta(ge=1, le=MISS_PERCENT_MAX)] = MISS_PERCENT_MAX
    """The expert calls that miss its GPU, in percent of the cost model's estimate for a GPU that follows the text.
    The default is the cost model's upper limit."""
    cpu_kind: ShortText = ""
    """Its CPU's model and its number of compute threads, to recognize identical machines by; empty if unknown."""
    encoder_digest: Digest | None = None
    """The vision encoder that it takes for the mesh's (`meshmoe.node.serving.encoder_vote`)."""

    def with_speeds_of(self, other: NodeInfo) -> NodeInfo:
        """Return it with another entry's measurements."""
        return msgspec.structs.replace(self, **{name: getattr(other, name) for name in _MEASURED})

    def without_weights(self) -> NodeInfo:
        """Return the entry as it is for a node that offers neither weights nor compute."""
        state = "starting" if self.state == "serving" else self.state
        return NodeInfo(state, self.endpoints, self.software, self.model_digest, hardware=self.hardware, api=self.api)


_MEASURED = (
    *("expert_call_us", "expert_rows_per_s", "memory_rows_per_s", "gpu_miss_percent"),
    *("read_bytes_per_s", "memory_bytes_per_s", "disk_bytes_per_s", "bus_bytes_per_s", "slowdown_percent"),
)

DISK_PROBLEM_CHARS_MAX = 400


ROUTED_NODES_MAX = 16


class RoutedWork(msgspec.Struct, frozen=True, array_like=True):
    """The requests that the entry's owner has routed through one node."""

    node: NodeName
    requests: Annotated[int, Meta(ge=0, lt=1 << 32)]
    prompt_tokens: Annotated[int, Meta(ge=0, lt=1 << 32)]
    """The tokens that they have yet to prefill, rounded down to a power of two."""


ROUTE_STAGES_MAX = 32
SLOW_PATHS_MAX = 4
SLOW_PATH_BYTES_MAX = 300

type SlowPath = Annotated[str, Meta(max_length=SLOW_PATH_BYTES_MAX)]


class LongestRoute(msgspec.Struct, frozen=True, array_like=True):
    """The route on which the entry's owner serves its longest requests."""

    tokens: Annotated[int, Meta(ge=0, lt=1 << 32)]
    """The longest sequence that its KV caches hold, up to the model's context."""
    stages: Annotated[tuple[tuple[NodeName, LayerIndex], ...], Meta(max_length=ROUTE_STAGES_MAX)]
    """Each stage's node and its number of layers, in their order."""


class Load(msgspec.Struct, frozen=True, array_like=True):
    """A node's current load and memory use, which change constantly. Its key is ``load``."""

    free_bytes: ByteCount
    """The part of its capacity that is neither used nor reserved."""
    expert_bytes_held: ByteCount
    queue_calls: Annotated[int, Meta(ge=0, lt=1 << 32)] = 0
    """The number of queued expert calls."""
    queue_us: Micros = 0
    """How long a call that arrives now would wait."""
    context_bytes: ByteCount = 0
    """The KV cache of its running requests and its latest one, in all layers, rounded down to a power of two."""
    loading_bytes: ByteCount = 0
    """The experts that its plan gives it and that it is still loading, or the rest of the trunk while it starts."""
    loading_bytes_per_s: PerSecond = 0
    """The recent rate at which it loads them."""
    cpu_taken_percent: Annotated[int, Meta(ge=0, le=100)] = 0
    """The share of its compute threads for which other programs leave no core. Only for display."""
    disk_problem: Annotated[str, Meta(max_length=DISK_PROBLEM_CHARS_MAX)] = ""
    """Why its disk keeps it from holding experts, if it does. Only for display."""
    offer: MemoryOffer | None = None
    """The memory that it would have for another model, for ``meshmoe show``."""
    prompt_tokens: Annotated[int, Meta(ge=0, lt=1 << 32)] = 0
    response_tokens: Annotated[int, Meta(ge=0, lt=1 << 32)] = 0
    """The rounded mean lengths of its recent requests, without cached prefixes; 0 if it has had none."""
    routed: Annotated[tuple[RoutedWork, ...], Meta(max_length=ROUTED_NODES_MAX)] = ()
    """Where its own requests are computed now, so that other nodes can avoid that work."""
    gpu_served_percent: Annotated[int, Meta(ge=0, le=100)] | None = None
    """The share of its recent expert calls that its GPUs computed from their memory. Only for display."""
    longest_route: LongestRoute | None = None
    """A peer uses it for the requests that its own routes cannot hold. None if the owner is its only node."""
    model_bytes: ByteCount = 0
    """The shared model's memory on it, with the used KV cache rounded down to a power of two. Only for display."""
    slow_paths: Annotated[tuple[SlowPath, ...], Meta(max_length=SLOW_PATHS_MAX)] = ()
    """Why its GPU is unused, and the slower paths that it takes. Only for display."""
    disk_bytes: ByteCount = 0
    """The disk space that the shared model takes on it, with packed copies. Only for display."""


class Link(msgspec.Struct, frozen=True, array_like=True):
    """One measured link from the entry's owner."""

    peer: NodeName
    rtt_us: Micros
    rate_bytes_per_s: PerSecond = 0
    """The bandwidth seen in probes and transfers, or 0 if there were none."""
    least_us: Micros = 0
    """The shortest recent round trip plus the usual overhead of a call, for planning. It is 0 if not reported."""


class Links(msgspec.Struct, frozen=True, array_like=True):
    """A node's measured links. Key ``links``."""

    links: Annotated[list[Link], Meta(max_length=LINKS_MAX)]

    @classmethod
    def of(cls, links: Iterable[Link]) -> Links:
        """Build the entry from the first links, as many as fit."""
        kept: list[Link] = []
        left_bytes = VALUE_BYTES_MAX - 4  # for the headers of two arrays
        for link in links:
            left_bytes -= len(_ENCODER.encode(link))
            if left_bytes < 0 or len(kept) == LINKS_MAX:
                break
            kept.append(link)
        return cls(kept)


KV_EPOCH_MAX = 1 << 62


class KvEpoch(msgspec.Struct, frozen=True, array_like=True):
    """The latest time at which a node found damaged weights; see `meshmoe.sharing.weights.damage`. Key ``damage``."""

    model_digest: Digest
    number: Annotated[int, Meta(ge=1, le=KV_EPOCH_MAX)]
    ends_requests: bool
    """Whether the weights were in use, so that the requests of earlier epochs must fail."""
    is_repairing: bool
    """Whether the entry's owner still has damaged weights loaded."""


class Agreement(msgspec.Struct, frozen=True, array_like=True):
    """The digest of the holder map that a node sees. Key ``agreement``; published by the gossip machine itself."""

    digest: Annotated[bytes, Meta(min_length=16, max_length=16)]


class Holdings(msgspec.Struct, frozen=True, array_like=True):
    """The experts of one layer that are resident at a node. Key ``holdings/<layer>``."""

    layer: LayerIndex
    resident: Bitmap

    @classmethod
    def of(cls, layer: int, indices: Iterable[int]) -> Holdings:
        """Build the entry from expert indices."""
        return cls(layer, pack_bitmap(indices))


class Claims(msgspec.Struct, frozen=True, array_like=True):
    """A node's claims on the experts of one layer. Its key is ``claims/<layer>``.

    Each claim is a positive number (`meshmoe.mesh.custody.rule.stamp_of`), and an expert without one has 0.
    """

    layer: LayerIndex
    digits: Annotated[tuple[Bitmap, ...], Meta(max_length=54)] = ()
    """For each binary digit from the lowest on, the experts whose number has a 1 there."""

    @classmethod
    def of(cls, layer: int, digits: Iterable[bytes]) -> Claims:
        """Build the entry, without the leading digits that no expert needs."""
        needed = list(digits)
        while needed and not needed[-1]:
            needed.pop()
        return cls(layer, tuple(needed))

    @property
    def claimed(self) -> int:
        """The number whose bits are the indices of the claimed experts."""
        return reduce(or_, (int.from_bytes(digit, "little") for digit in self.digits), 0)


class Demand(msgspec.Struct, frozen=True, array_like=True):
    """Decayed rates at which a node's own requests call the experts of one layer. Key ``demand/<layer>``."""

    layer: LayerIndex
    rates: Annotated[bytes, Meta(max_length=8192)]
    """One byte per expert (see `RATES`), without trailing zeros."""

    @classmethod
    def of(cls, layer: int, rates_per_s: ArrayLike) -> Demand:
        """Build the entry from each expert's rate in calls/s."""
        return cls(layer, pack_rates(rates_per_s).tobytes().rstrip(b"\0"))


class PlanMove(msgspec.Struct, frozen=True, array_like=True):
    """What an agreed change of plan achieves."""

    before_ns: Annotated[int, Meta(ge=0, lt=1 << 62)]
    after_ns: Annotated[int, Meta(ge=0, lt=1 << 62)]
    """The predicted time per token, in the mean over the neighborhood. Both are 0 if some expert had no holder."""
    moved_bytes: ByteCount
    """The experts that all nodes together load for it."""

    @property
    def saved_s(self) -> float:
        """The seconds per token that it saves. This is negative when nodes shed experts beyond their capacity."""
        return (self.before_ns - self.after_ns) / 1e9


class Plan(msgspec.Struct, frozen=True, array_like=True):
    """The experts that a node should hold under the agreed plan. Its key is ``plan``."""

    version: Annotated[int, Meta(ge=0, lt=1 << 62)]
    held: Bitmap
    """A compressed bitmap over all experts; see `meshmoe.mesh.placement.messages.pack_held`."""
    move: PlanMove | None = None
    """The change that has led to it, if nodes agreed on one. Only for display."""


class ModelOffer(msgspec.Struct, frozen=True, array_like=True):
    """A loaded local model that may answer for a peer's copy; see `meshmoe.node.local.spreading`."""

    identity: ShortText
    """Equal for copies whose answers have the same bits."""
    step_ns: Annotated[int, Meta(ge=1)]
    token_ns: Annotated[int, Meta(ge=1)]
    """The estimated time of a forward pass, and of each token in it."""
    requests: Annotated[int, Meta(ge=0, lt=1 << 32)]
    """Its running requests, without those that peers have spread to it."""


class LocalModelInfo(msgspec.Struct, frozen=True, array_like=True):
    """A model that one node runs by itself. `meshmoe.status.schema.LocalModelStatus` describes the fields."""

    name: ShortText
    kind: Literal["generate", "embed", "rerank"]
    size_bytes: ByteCount
    modified_s: UnixS
    stamp: Annotated[str, Meta(pattern=r"^[0-9a-f]{16}\Z")]
    memory_bytes: ByteCount = 0
    context_tokens: Annotated[int, Meta(ge=0, lt=1 << 40)] = 0
    expires_s: UnixS | None = None
    offer: ModelOffer | None = None
    is_exact: bool = False
    """Whether neither the owner nor the tag of its name may be left out."""
    precedes_shared: bool = False
    """Whether it is Ollama's, and the mesh shares its weights without its Modelfile. It then keeps its name."""
    unloading: Unloading | None = None


class LocalModels(msgspec.Struct, frozen=True, array_like=True):
    """The local models for which a node accepts forwarded requests. Its key is ``models``."""

    models: tuple[LocalModelInfo, ...]

    @classmethod
    def of(cls, models: Iterable[LocalModelInfo]) -> LocalModels:
        """Build the entry from as many models as fit, about 80. Loaded models come first."""
        kept = sorted(models, key=lambda model: not model.memory_bytes)
        while len(_ENCODER.encode([kept])) > VALUE_BYTES_MAX:
            kept.pop()
        return cls(tuple(kept))


class ExchangeLink(msgspec.Struct, frozen=True, array_like=True):
    """The measured time of an exchange with a peer in a group, and of each further 1,000 bytes."""

    peer: NodeName
    latency_ns: Micros
    kilobyte_ns: Micros


class Grouping(msgspec.Struct, frozen=True, array_like=True):
    """A node's part in tensor parallelism. Its key is ``group``. A node that can be in no group does not publish it."""

    links: Annotated[tuple[ExchangeLink, ...], Meta(max_length=LINKS_MAX)]
    """The peers with which it would be in a group. A link counts only if both ends list it."""
    kv_bytes: ByteCount
    """The size of its KV cache."""
    members: Annotated[tuple[NodeName, ...], Meta(max_length=8)] = ()
    """The group that it leads, beginning with itself, which computes the layers from ``begin`` up to ``end``."""
    begin: LayerIndex = 0
    end: LayerIndex = 0
    always: bool = False
    """Whether it runs with ``--groups always``."""


type Value = (
    NodeInfo
    | Load
    | Links
    | Agreement
    | Holdings
    | Claims
    | Demand
    | Plan
    | LocalModels
    | Ledger
    | SwitchReport
    | RunnerReport
    | Grouping
    | KvEpoch
    | Stored
    | Waiting
    | DiskReport
    | DownloadReport
    | Absent
    | Reach
    | Usage
    | Deletions
)

_SINGLE: dict[str, type[Value]] = {
    "node": NodeInfo,
    "load": Load,
    "links": Links,
    "agreement": Agreement,
    "plan": Plan,
    "models": LocalModels,
    "ledger": Ledger,
    "group": Grouping,
    "damage": KvEpoch,
    "switch": SwitchReport,
    "runner": RunnerReport,
    "stored": Stored,
    "waiting": Waiting,
    "disk": DiskReport,
    "download": DownloadReport,
    "absent": Absent,
    "reach": Reach,
    "usage": Usage,
    "deletions": Deletions,
}
_LAYERED: dict[str, type[Holdings | Claims | Demand]] = {
    "holdings": Holdings,
    "claims": Claims,
    "demand": Demand,
}
_OF_MODEL = frozenset({*_LAYERED, "plan", "group", "damage", "stored"})
_NAME_OF = {kind: name for name, kind in (*_SINGLE.items(), *_LAYERED.items())}
KEY_NAMES = frozenset(_NAME_OF.values())
"""The keys of all kinds of entry, without a layer."""
_DECODERS = {kind: msgspec.msgpack.Decoder(kind) for kind in _NAME_OF}
_ENCODER = msgspec.msgpack.Encoder()


def key_of(value: Value) -> str:
    """The key under which a value is kept."""
    name = _NAME_OF[type(value)]
    return f"{name}/{value.layer}" if isinstance(value, (Holdings, Claims, Demand)) else name


def is_of_model(key: str) -> bool:
    """Return whether an entry means something only to nodes that have its owner's shared model."""
    return key.partition("/")[0] in _OF_MODEL


def is_of_session(key: str) -> bool:
    """Return whether an entry is void once its owner has closed its shared model."""
    return key in ("node", "runner") or is_of_model(key)


def pack(value: Value) -> bytes:
    """Encode a value for its entry.

    Raises:
        ValueError: It is too large to be gossiped.
    """
    data = _ENCODER.encode(value)
    if len(data) > VALUE_BYTES_MAX:
        raise ValueError(f"{key_of(value)} takes {len(data)} bytes, the limit is {VALUE_BYTES_MAX}")
    return data


def unpack(key: str, data: bytes) -> Value | None:
    """Decode an entry's value. Returns None for an unknown key, or for bytes that do not match the key."""
    name, _, layer = key.partition("/")
    kind = _LAYERED.get(name) if layer else _SINGLE.get(name)
    if kind is None:
        return None
    try:
        check_msgpack(data)
        value: Value = _DECODERS[kind].decode(data)
    except (msgspec.MsgspecError, ValueError):
        return None
    return value if key_of(value) == key else None


class HoldingsNews:
    """Tracks the holdings that a node has published, so that it publishes only changes."""

    def __init__(self) -> None:
        self.resident = NO_EXPERTS

    def of(self, resident: ExpertSet) -> list[Holdings]:
        """Return the entries to publish, now that these experts are resident: one for each layer that has changed."""
        changed = (resident ^ self.resident).layers()
        self.resident = resident
        bitmaps = resident.bitmaps()
        return [Holdings(layer, bitmaps[layer] if layer < len(bitmaps) else b"") for layer in changed]


RATE_UNIT = 1e-4
"""The smallest non-zero rate that a byte encodes, in calls/s. It is about one call in three hours."""

_RATE_STEPS = 8
"""Steps per factor of two. Neighboring values differ by 9%, so a quantized rate is off by at most 4.5%."""


def pack_bitmap(indices: Iterable[int]) -> bytes:
    """The set of ``indices`` as a bitmap, least significant bit first, without trailing zero bytes."""
    bits = 0
    for index in indices:
        bits |= 1 << index
    return bits.to_bytes((bits.bit_length() + 7) // 8, "little")


def unpack_bitmap(bitmap: bytes) -> Iterator[int]:
    """The indices in a bitmap, ascending."""
    bits = np.unpackbits(np.frombuffer(bitmap, np.uint8), bitorder="little")
    return iter(bits.nonzero()[0].tolist())


def pack_rates(rates_per_s: ArrayLike) -> NDArray[np.uint8]:
    """Rates as bytes: 0 below half the unit, else ``1 + RATE_STEPS * log2(rate / RATE_UNIT)`` within 1 .. 255."""
    rates = np.asarray(rates_per_s, np.float64)
    steps = 1 + np.rint(_RATE_STEPS * np.log2(np.maximum(rates, RATE_UNIT / 4) / RATE_UNIT))
    return np.where(rates < RATE_UNIT / 2, 0, np.clip(steps, 1, 255)).astype(np.uint8)


RATES = (0.0, *(RATE_UNIT * 2 ** ((byte - 1) / _RATE_STEPS) for byte in range(1, 256)))
"""The rate in calls/s that each byte value encodes. The largest is 361,000."""
