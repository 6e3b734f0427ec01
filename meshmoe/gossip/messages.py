"""What nodes tell about themselves, and the messages that carry it. All travel on the control lane.

A node's state is several *entries*, so that a change sends only what changed: a load report does not drag along the
holdings, one migrated expert sends one layer's bitmap. Each kind of entry is a typed struct; kinds that exist once a
layer have the layer in their key. Values travel as msgpack bytes inside entries: relays pass them on unopened, their
size is known exactly, and a key of a later software version does no harm.

Entries travel in *deltas*. A `NodeDelta` says of one owner: "these are all its entries with a version in
``(after, upto]`` that still hold". That is what lets a receiver know that it misses nothing up to ``upto``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Annotated, Literal

import msgspec
import numpy as np
from msgspec import Meta
from numpy.typing import ArrayLike, NDArray

from meshmoe.core.ids import ExpertId
from meshmoe.core.messages import (
    ByteCount,
    Digest,
    Endpoints,
    ExpertIndex,
    Generation,
    LayerIndex,
    Message,
    NodeName,
    ShortText,
)

VALUE_BYTES_MAX = 8192
"""Of one entry: a bitmap of the 65,536 experts that a layer may have at most."""

LINKS_MAX = 256
STRANDED_MAX = 64

Micros = Annotated[int, Meta(ge=0, lt=1 << 40)]
PerSecond = Annotated[int, Meta(ge=0, lt=1 << 50)]
Bitmap = Annotated[bytes, Meta(max_length=8192)]


class Hardware(msgspec.Struct, frozen=True, array_like=True):
    """A node's devices and memory, for ``meshmoe status``. A value is 0 or empty if it is absent or not reported."""

    cpu_cores: Annotated[int, Meta(ge=0, lt=1 << 32)] = 0
    ram_bytes: ByteCount = 0
    gpu_name: ShortText = ""
    gpu_memory_bytes: ByteCount = 0


class NodeInfo(msgspec.Struct, frozen=True, array_like=True):
    """What a node is; changes seldom. Key ``node``."""

    state: Literal["starting", "serving", "leaving"]
    endpoints: Endpoints
    software: ShortText
    model_digest: Digest | None = None
    capacity_bytes: ByteCount = 0
    """What it offers for routed experts."""
    expert_call_us: Micros = 0
    """Measured time to compute one expert for one row; 0 when not yet measured."""
    expert_rows_per_s: PerSecond = 0
    """Measured rows a second through one expert in a large batch."""
    api_address: ShortText | None = None
    """Where its HTTP API listens, if beyond the box."""
    stores_model: bool = False
    """Whether it has all of the model's files on disk, so that any unit can be fetched from it."""
    spans: bool = False
    """Whether it computes runs of layers for others."""
    read_bytes_per_s: PerSecond = 0
    """Measured: weights of experts that it computes with, for one row; 0 when not yet measured."""
    maps: bool = False
    """Whether its experts lie in mapped files, so that it may hold more than its memory, if need be."""
    card_bytes: ByteCount = 0
    """Room for experts on its card, with which ``read_bytes_per_s`` is measured then."""
    memory_bytes_per_s: PerSecond = 0
    """Of a box with a card: the same with experts that lie in its memory; 0 when not yet measured."""
    arithmetic: ShortText = ""
    """What it computes in (`meshmoe.node.cluster.compatibility`); empty until its model is loaded."""
    relays: bool = False
    """Whether steps can come and go by the C library (`meshmoe.engine.backends.native.relay`)."""
    stranded: Annotated[tuple[tuple[LayerIndex, ExpertIndex], ...], Meta(max_length=STRANDED_MAX)] = ()
    """Experts on its disk that it has no room for, and of which it knows no other source; the first few."""
    hardware: Hardware = Hardware()
    """Only for display. Older nodes omit this field and ignore it."""


class Load(msgspec.Struct, frozen=True, array_like=True):
    """How busy and how full a node is; changes all the time. Key ``load``."""

    free_bytes: ByteCount
    """Of its capacity, not occupied or reserved."""
    expert_bytes_held: ByteCount
    queue_calls: Annotated[int, Meta(ge=0, lt=1 << 32)] = 0
    """Expert calls that wait."""
    queue_us: Micros = 0
    """How long a call that arrives now would wait."""


class Link(msgspec.Struct, frozen=True, array_like=True):
    """One measured link from the entry's owner."""

    peer: NodeName
    rtt_us: Micros
    rate_bytes_per_s: PerSecond = 0
    """From real transfers; 0 when there were none."""
    least_us: Micros = 0
    """The shortest round trip of late, and what calls usually take besides: for plans; 0 where it is not told."""


class Links(msgspec.Struct, frozen=True, array_like=True):
    """A node's measured links. Key ``links``."""

    links: Annotated[list[Link], Meta(max_length=LINKS_MAX)]


class Agreement(msgspec.Struct, frozen=True, array_like=True):
    """The digest of the holder map that a node sees. Key ``agreement``; published by the gossip machine itself."""

    digest: Annotated[bytes, Meta(min_length=16, max_length=16)]


class Holdings(msgspec.Struct, frozen=True, array_like=True):
    """The experts of one layer that are resident at a node. Key ``holdings/<layer>``."""

    layer: LayerIndex
    resident: Bitmap

    @classmethod
    def of(cls, layer: int, indices: Iterable[int]) -> Holdings:
        """From expert indices."""
        return cls(layer, pack_bitmap(indices))

    def indices(self) -> list[int]:
        """Ascending."""
        return list(unpack_bitmap(self.resident))


class Claims(msgspec.Struct, frozen=True, array_like=True):
    """The claims that a node has minted for experts of one layer. Key ``claims/<layer>``."""

    layer: LayerIndex
    claimed: Bitmap
    epochs: Annotated[bytes, Meta(max_length=8192)]
    """LEB128, one number for each bit of ``claimed``."""

    @classmethod
    def of(cls, layer: int, epoch_of: Mapping[int, int]) -> Claims:
        """From the epoch of each claimed expert."""
        indices = sorted(epoch_of)
        return cls(layer, pack_bitmap(indices), pack_numbers(epoch_of[index] for index in indices))

    def epoch_of(self) -> dict[int, int]:
        """The epoch of each claimed expert.

        Raises:
            ValueError: The two fields do not fit together.
        """
        return dict(zip(unpack_bitmap(self.claimed), unpack_numbers(self.epochs), strict=True))


class Demand(msgspec.Struct, frozen=True, array_like=True):
    """Decayed rates at which a node's own requests call the experts of one layer. Key ``demand/<layer>``."""

    layer: LayerIndex
    rates: Annotated[bytes, Meta(max_length=8192)]
    """One byte an expert (see `RATES`), trailing zeros cut off."""

    @classmethod
    def of(cls, layer: int, rates_per_s: ArrayLike) -> Demand:
        """From the rate of each expert, in calls a second."""
        return cls(layer, pack_rates(rates_per_s).tobytes().rstrip(b"\0"))


class Plan(msgspec.Struct, frozen=True, array_like=True):
    """What a node is to hold, as agreed. Key ``plan``."""

    version: Annotated[int, Meta(ge=0, lt=1 << 62)]
    held: Bitmap
    """Of all experts, compressed: see `meshmoe.placement.mesh.pack_held`."""


Value = NodeInfo | Load | Links | Agreement | Holdings | Claims | Demand | Plan

_SINGLE: dict[str, type[Value]] = {
    "node": NodeInfo,
    "load": Load,
    "links": Links,
    "agreement": Agreement,
    "plan": Plan,
}
_LAYERED: dict[str, type[Holdings | Claims | Demand]] = {
    "holdings": Holdings,
    "claims": Claims,
    "demand": Demand,
}
_NAME_OF = {kind: name for name, kind in (*_SINGLE.items(), *_LAYERED.items())}
_DECODERS = {kind: msgspec.msgpack.Decoder(kind) for kind in _NAME_OF}
_ENCODER = msgspec.msgpack.Encoder()


def key_of(value: Value) -> str:
    """The key under which a value is kept."""
    name = _NAME_OF[type(value)]
    return f"{name}/{value.layer}" if isinstance(value, Holdings | Claims | Demand) else name


def pack(value: Value) -> bytes:
    """A value's bytes in its entry.

    Raises:
        ValueError: It is too large to be gossiped.
    """
    data = _ENCODER.encode(value)
    if len(data) > VALUE_BYTES_MAX:
        raise ValueError(f"{key_of(value)} takes {len(data)} bytes, the limit is {VALUE_BYTES_MAX}")
    return data


def unpack(key: str, data: bytes) -> Value | None:
    """The value of an entry; None for a key of a later version, or for bytes that are not what the key promises."""
    name, _, layer = key.partition("/")
    kind = _LAYERED.get(name) if layer else _SINGLE.get(name)
    if kind is None:
        return None
    try:
        value: Value = _DECODERS[kind].decode(data)
        if isinstance(value, Claims):
            value.epoch_of()
    except (msgspec.MsgspecError, ValueError):
        return None
    return value if key_of(value) == key else None


class HoldingsNews:
    """What a node has told of its holdings."""

    def __init__(self) -> None:
        self._told: dict[int, frozenset[int]] = {}

    def of_one(self, expert: ExpertId, resident: bool) -> list[Holdings]:
        """What there is to tell when one expert has come or gone; looks at its layer only.

        Args:
            expert: Which.
            resident: Whether it is resident now.
        """
        before = self._told.get(expert.layer, frozenset())
        now = before | {expert.index} if resident else before - {expert.index}
        if now == before:
            return []
        self._told[expert.layer] = now
        return [Holdings.of(expert.layer, now)]


RATE_UNIT = 1e-4
"""The least rate above zero that a byte tells, in calls a second: one call in three hours."""

RATE_STEPS = 8
"""Steps a factor of two: neighbouring values differ by 9 %, so a quantised rate is off by at most 4.5 %."""


def pack_bitmap(indices: Iterable[int]) -> bytes:
    """The set of ``indices`` as a bitmap, least significant bit first, without trailing zero bytes."""
    bits = 0
    for index in indices:
        bits |= 1 << index
    return bits.to_bytes((bits.bit_length() + 7) // 8, "little")


def unpack_bitmap(bitmap: bytes) -> Iterator[int]:
    """The indices in a bitmap, ascending."""
    for place, byte in enumerate(bitmap):
        while byte:
            low = byte & -byte
            yield place * 8 + low.bit_length() - 1
            byte ^= low


def pack_numbers(numbers: Iterable[int]) -> bytes:
    """Non-negative numbers as LEB128: seven bits a byte, the eighth says that more follow."""
    out = bytearray()
    for number in numbers:
        while number > 0x7F:
            out.append(number & 0x7F | 0x80)
            number >>= 7
        out.append(number)
    return bytes(out)


def unpack_numbers(data: bytes) -> Iterator[int]:
    """The numbers of `pack_numbers`.

    Raises:
        ValueError: The last number is cut off, or one exceeds 63 bits.
    """
    number = shift = 0
    for byte in data:
        number |= (byte & 0x7F) << shift
        if byte & 0x80:
            shift += 7
            if shift > 56:
                raise ValueError("number of more than 63 bits")
            continue
        yield number
        number = shift = 0
    if shift:
        raise ValueError("number is cut off")


def pack_rates(rates_per_s: ArrayLike) -> NDArray[np.uint8]:
    """Rates as bytes: 0 below half the unit, else ``1 + RATE_STEPS * log2(rate / RATE_UNIT)`` within 1 .. 255."""
    rates = np.asarray(rates_per_s, np.float64)
    steps = 1 + np.rint(RATE_STEPS * np.log2(np.maximum(rates, RATE_UNIT / 4) / RATE_UNIT))
    return np.where(rates < RATE_UNIT / 2, 0, np.clip(steps, 1, 255)).astype(np.uint8)


RATES = (0.0, *(RATE_UNIT * 2 ** ((byte - 1) / RATE_STEPS) for byte in range(1, 256)))
"""The rate that each byte stands for, in calls a second; the greatest is 361,000."""


KEY_MAX = 32
ENTRIES_MAX = 4096
"""Entries in one delta: all keys of an owner with 1,000 layers."""

NODES_MAX = 512
"""Owners in one message; digests of larger meshes are cut into ranges of names."""

Key = Annotated[str, Meta(pattern=r"^[a-z]{1,16}(/[0-9]{1,5})?\Z", max_length=KEY_MAX)]
Version = Annotated[int, Meta(ge=0, lt=1 << 53)]
PositiveVersion = Annotated[int, Meta(ge=1, lt=1 << 53)]


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """One key of one owner at one version. Keys are written anew, and never removed."""

    key: Key
    version: PositiveVersion
    value: Annotated[bytes, Meta(max_length=VALUE_BYTES_MAX)]


class NodeDelta(msgspec.Struct, frozen=True, array_like=True):
    """All entries of one owner that hold, with a version in ``(after, upto]``, ascending by version.

    Attributes:
        node: The owner.
        generation: Its life.
        unused: Always 0, and not looked at.
        after: Excluded.
        upto: Included.
        entries: May be fewer than the versions in the range, since a later write of a key hides an earlier one.
    """

    node: NodeName
    generation: Generation
    unused: Version
    after: Version
    upto: Version
    entries: Annotated[list[Entry], Meta(max_length=ENTRIES_MAX)]

    def __post_init__(self) -> None:
        """Checked at decoding too."""
        previous = self.after
        for entry in self.entries:
            if not previous < entry.version <= self.upto:
                raise ValueError("versions in a delta must ascend within (after, upto]")
            previous = entry.version


class NodeDigest(msgspec.Struct, frozen=True, array_like=True):
    """How much of one owner's state the sender has: everything up to ``upto``."""

    node: NodeName
    generation: Generation
    upto: Version


Deltas = Annotated[list[NodeDelta], Meta(max_length=NODES_MAX)]
Digests = Annotated[list[NodeDigest], Meta(max_length=NODES_MAX)]


class GossipPush(Message, frozen=True, tag="gossip"):
    """News, unasked or asked for."""

    deltas: Deltas
    relay: bool = True
    """Whether receivers should pass on what is new to them; not if all nodes were told directly."""
    urgent: bool = False
    """Whether to pass it on at once."""


class GossipDigest(Message, frozen=True, tag="digest"):
    """What the sender has, of all owners with ``first <= name < until`` (None: no bound on that side)."""

    digests: Digests
    first: NodeName | None = None
    until: NodeName | None = None

    def covers(self, node: str) -> bool:
        """Whether the sender would have listed ``node`` if it had anything of it."""
        return (self.first is None or self.first <= node) and (self.until is None or node < self.until)


class GossipDelta(Message, frozen=True, tag="delta"):
    """Answer to `GossipDigest`: what you lack, and what I lack of what you have (answered with `GossipPush`)."""

    deltas: Deltas = msgspec.field(default_factory=list)
    wants: Digests = msgspec.field(default_factory=list)
    more: bool = False
    """Whether there was more than fits: ask again soon."""


GOSSIP_MESSAGES = (GossipPush, GossipDigest, GossipDelta)

MESSAGE_OVERHEAD_BYTES = 48
"""Of a message without its lists, tag, version and field names included."""


def entry_bytes(entry: Entry) -> int:
    """An upper estimate of an entry's size in msgpack."""
    return len(entry.key) + len(entry.value) + 14


def delta_overhead_bytes(node: str) -> int:
    """An upper estimate of a delta's size without its entries."""
    return len(node) + 42


def digest_bytes(digest: NodeDigest) -> int:
    """An upper estimate of a digest's size."""
    return len(digest.node) + 30


def delta_bytes(delta: NodeDelta) -> int:
    """An upper estimate of a delta's size."""
    return delta_overhead_bytes(delta.node) + sum(entry_bytes(entry) for entry in delta.entries)


def message_bytes(message: GossipPush | GossipDigest | GossipDelta) -> int:
    """An upper estimate of a message's size in msgpack."""
    size = MESSAGE_OVERHEAD_BYTES
    match message:
        case GossipPush(deltas):
            size += sum(map(delta_bytes, deltas))
        case GossipDigest(digests):
            size += sum(map(digest_bytes, digests)) + 2 * 66
        case GossipDelta(deltas, wants):
            size += sum(map(delta_bytes, deltas)) + sum(map(digest_bytes, wants))
    return size
