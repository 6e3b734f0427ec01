"""Encodes messages as frames and decodes them; the only module that depends on the wire format.

A parcel is a list of frames. The first is the message: a msgpack map with the struct's fields, its tag ``t``, the
protocol version ``v``, and, if the parcel has a tensor, its description ``x``. The tensor's frame comes next, followed
by any payload frames. This module does not import torch, so code that only routes or counts parcels need not load it.

msgpack reads and writes the map under tight limits, and msgspec converts the dict into a typed struct and checks its
bounds. The struct type is looked up by tag here rather than through a Union, because msgspec rebuilds its tables for a
Union on every call (25 us per message) but caches those of a struct (1 us).

For any input, `Codec.decode` either returns a valid message or raises `WireError` with a one-line text. The memory that
a hostile header can take is bounded too. msgpack allocates a list as soon as it reads its length, so the worst case is
a header nested as deep as msgpack allows (1024) in lists that each declare `_ITEMS_MAX` items: briefly 64 MiB.
"""

from __future__ import annotations

import reprlib
import struct
import threading
from collections.abc import Iterable, Sequence
from typing import Annotated, Any, Literal, NamedTuple

import msgpack
import msgspec
from msgspec import Meta

from meshmoe.core.errors import WireError
from meshmoe.core.messages import HEADER_BYTES_MAX, PARCEL_BYTES_MAX, Message
from meshmoe.mesh.admission.member_list import ADMISSION_MESSAGES
from meshmoe.mesh.custody.messages import CUSTODY_MESSAGES
from meshmoe.mesh.gossip.messages import GOSSIP_MESSAGES
from meshmoe.mesh.membership.messages import MEMBERSHIP_MESSAGES
from meshmoe.mesh.placement.messages import PLAN_MESSAGES
from meshmoe.transport.group_messages import GROUP_MESSAGES
from meshmoe.transport.kv_messages import KV_MESSAGES
from meshmoe.transport.messages import CALL_ROWS_MAX, PROTOCOL_VERSION, RUNTIME_MESSAGES, Hello, Introduction
from meshmoe.transport.tunnel_messages import TUNNEL_MESSAGES

# msgpack ships no types; what crosses this name is annotated where it is used.
_msgpack: Any = msgpack

_TAG_KEY = "t"
_VERSION_KEY = "v"
_TENSOR_KEY = "x"

_ITEMS_MAX = CALL_ROWS_MAX
"""Maximum items of one list or map in a header. The rows of a call are the longest list in any message."""

_MSGPACK_DEPTH_MAX = 1024
"""msgpack's own limit. It does not recurse, and `msgspec.convert` goes only as deep as a message's type."""

# bytes stay bytes (msgspec would otherwise write base64), and keys of maps are always text.
_BUILTIN_TYPES = (bytes,)

type Frame = bytes | bytearray | memoryview
"""One contiguous run of bytes. A memoryview has format ``B`` and one dimension, so that its ``len`` is its size."""

FRAMES_MAX = 16
"""Maximum number of frames in a parcel, including the message frame."""

type TensorDtype = Literal["f32", "f16", "bf16"]

ITEM_BYTES: dict[TensorDtype, int] = {"f32": 4, "f16": 2, "bf16": 2}


class TensorHeader(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Describes a frame of ``rows x columns`` little-endian values, row by row without gaps."""

    dtype: TensorDtype
    rows: Annotated[int, Meta(ge=1, lt=1 << 20)]
    columns: Annotated[int, Meta(ge=1, lt=1 << 20)]

    @property
    def size_bytes(self) -> int:
        """Exact length of the frame."""
        return self.rows * self.columns * ITEM_BYTES[self.dtype]


class TensorFrame(NamedTuple):
    """A tensor in wire form. `meshmoe.network.transfers.calls` converts it from and to torch."""

    header: TensorHeader
    data: Frame


class VersionError(WireError):
    """A message of a node that speaks another version of the protocol.

    Attributes:
        sender: The node that has introduced itself, if the message is a hello.
    """

    def __init__(self, ours: int, theirs: int, sender: Introduction | None = None) -> None:
        self.ours = ours
        self.theirs = theirs
        self.sender = sender
        super().__init__(self.advice("the peer"))

    def advice(self, peer: str) -> str:
        """Say which machine to upgrade, given the other node's name."""
        older = peer if self.theirs < self.ours else "this machine"
        return f"{peer} speaks protocol version {self.theirs}, this node speaks {self.ours}: upgrade meshmoe on {older}"


class Decoded[M: Message](msgspec.Struct, frozen=True):
    """A decoded parcel.

    Attributes:
        message: The validated message.
        payload: The frames after the message (and after the tensor, if there is one), untouched.
        tensor: The tensor's description and its bytes, whose sizes match; None if the parcel has no tensor.
    """

    message: M
    payload: list[Frame]
    tensor: TensorFrame | None


class Codec:
    """Encodes and decodes a closed set of message types, on any thread."""

    def __init__(self, message_types: Iterable[type[Message]], *, version: int = PROTOCOL_VERSION) -> None:
        """Make a codec for structs with distinct tags. ``version`` is in every message, and the only one accepted."""
        self._version = version
        self._type_of_tag: dict[Any, type[Message]] = {}
        for message_type in message_types:
            config = message_type.__struct_config__
            names = set(message_type.__struct_encode_fields__)
            assert config.tag_field == _TAG_KEY, f"{message_type.__name__} is not tagged with {_TAG_KEY!r}"
            assert config.tag not in self._type_of_tag, f"two messages have the tag {config.tag!r}"
            assert not names & {_TAG_KEY, _VERSION_KEY, _TENSOR_KEY}, f"{message_type.__name__} uses a reserved field"
            self._type_of_tag[config.tag] = message_type
        for kind in (TensorHeader, *self._type_of_tag.values()):
            msgspec.msgpack.Decoder(kind)  # msgspec crashes where two threads meet a type at the same time
        self._packers = threading.local()

    @property
    def message_types(self) -> tuple[type[Message], ...]:
        """The message types of this codec, in the order given."""
        return tuple(self._type_of_tag.values())

    def encode(self, message: Message, *payload: Frame, tensor: TensorFrame | None = None) -> list[Frame]:
        """Make the frames of a parcel.

        Args:
            message: An instance of one of the codec's types.
            payload: Frames that follow the message as they are.
            tensor: From `meshmoe.network.transfers.calls.pack_tensor`; travels between the message and the payload.

        Raises:
            WireError: The parcel would break a bound that every receiver enforces.
        """
        fields: dict[str, Any] = msgspec.to_builtins(message, builtin_types=_BUILTIN_TYPES, str_keys=True)
        fields[_VERSION_KEY] = self._version
        if tensor is not None:
            described, data = tensor
            fields[_TENSOR_KEY] = (described.dtype, described.rows, described.columns)
            payload = (data, *payload)
        packer = getattr(self._packers, "packer", None)
        if packer is None:
            packer = self._packers.packer = _msgpack.Packer(use_bin_type=True)
        header: bytes = packer.pack(fields)
        frames: list[Frame] = [header, *payload]
        if len(header) > HEADER_BYTES_MAX:
            raise WireError(f"{type(message).__name__} takes {len(header)} bytes, the limit is {HEADER_BYTES_MAX}")
        _check_bounds(frames)
        return frames

    def decode(self, frames: Sequence[Frame]) -> Decoded[Message]:
        """Decode and validate a parcel.

        Raises:
            VersionError: The sender speaks another version.
            WireError: The frames are not a valid message, for any other reason.
        """
        if not frames:
            raise WireError("empty parcel: no message frame")
        _check_bounds(frames)
        header, *payload = frames
        fields = _unpack(header)
        self._check_version(fields.pop(_VERSION_KEY, None), fields)
        tensor = None
        if (described := fields.pop(_TENSOR_KEY, None)) is not None:
            if not payload:
                raise WireError("tensor described, but its frame is missing")
            tensor = _tensor_frame(described, payload.pop(0))
        return Decoded(self._message(fields), payload, tensor)

    def _check_version(self, version: object, fields: dict[str, Any]) -> None:
        if type(version) is not int:
            raise WireError(f"message without a protocol version (found {_short(version)})")
        if version != self._version:
            raise VersionError(self._version, version, _introduction_in(fields))

    def _message(self, fields: dict[str, Any]) -> Message:
        tag = fields.get(_TAG_KEY)
        message_type = self._type_of_tag.get(tag) if type(tag) is str else None
        if message_type is None:
            raise WireError(f"unknown message type {_short(tag)}")
        try:
            return msgspec.convert(fields, message_type, builtin_types=_BUILTIN_TYPES, str_keys=True)
        except Exception as error:
            # Any exception: messages may validate themselves (``__post_init__``), and callers expect only WireError.
            raise WireError(f"invalid {message_type.__name__}: {_short(error)}") from None


def _check_bounds(frames: Sequence[Frame]) -> None:
    if len(frames) > FRAMES_MAX:
        raise WireError(f"parcel of {len(frames)} frames, the limit is {FRAMES_MAX}")
    total_bytes = sum(map(len, frames))
    if total_bytes > PARCEL_BYTES_MAX:
        raise WireError(f"parcel of {total_bytes} bytes, the limit is {PARCEL_BYTES_MAX}")


def _introduction_in(fields: dict[str, Any]) -> Introduction | None:
    if fields.get(_TAG_KEY) != Hello.__struct_config__.tag:
        return None
    try:
        return msgspec.convert(fields, Introduction, builtin_types=_BUILTIN_TYPES, str_keys=True)
    except msgspec.ValidationError:
        return None


def _unpack(header: Frame) -> dict[str, Any]:
    if len(header) > HEADER_BYTES_MAX:
        raise WireError(f"message frame of {len(header)} bytes, the limit is {HEADER_BYTES_MAX}")
    try:
        fields = _msgpack.unpackb(
            header,
            raw=False,
            strict_map_key=True,
            max_str_len=HEADER_BYTES_MAX,
            max_bin_len=HEADER_BYTES_MAX,
            max_array_len=_ITEMS_MAX,
            max_map_len=_ITEMS_MAX,
            # Refuses extension types and timestamps: the shortest of them has a length of one.
            max_ext_len=0,
            ext_hook=_refuse_extension,
        )
    except _msgpack.StackError:
        raise WireError(f"message frame is nested more than {_MSGPACK_DEPTH_MAX} levels deep") from None
    except (ValueError, TypeError) as error:
        raise WireError(f"message frame is not msgpack: {type(error).__name__} {_short(error)}") from None
    if type(fields) is not dict:
        raise WireError(f"message frame is not a map but {_short(fields)}")
    return fields


def _refuse_extension(code: int, data: bytes) -> object:
    raise ValueError(f"extension type {code} of {len(data)} bytes")


def _tensor_frame(described: object, data: Frame) -> TensorFrame:
    try:
        header = msgspec.convert(described, TensorHeader)
    except (msgspec.MsgspecError, ValueError, TypeError) as error:
        raise WireError(f"invalid tensor description: {_short(error)}") from None
    if len(data) != header.size_bytes:
        raise WireError(f"tensor frame of {len(data)} bytes where {header} needs {header.size_bytes}")
    return TensorFrame(header, data)


def _short(value: object) -> str:
    """Format a value from a peer in at most 120 characters, so that a peer cannot flood the log through errors."""
    text = str(value) if isinstance(value, Exception) else reprlib.repr(value)
    return text if len(text) <= 120 else text[:117] + "..."


CODEC = Codec(
    (
        *RUNTIME_MESSAGES,
        *KV_MESSAGES,
        *GROUP_MESSAGES,
        *TUNNEL_MESSAGES,
        *ADMISSION_MESSAGES,
        *MEMBERSHIP_MESSAGES,
        *GOSSIP_MESSAGES,
        *CUSTODY_MESSAGES,
        *PLAN_MESSAGES,
    )
)
"""The codec for all message types of a node."""


ENVELOPE_BYTES_MAX = 1 + 4 * (FRAMES_MAX - 1)
"""One byte for the number of frames, four for the length of each but the last."""


def seal(frames: Sequence[Frame]) -> bytes:
    """Pack frames into a single-frame ZeroMQ message: their lengths, followed by their contents.

    ZeroMQ's multipart messages are not safe to interrupt. If a socket is closed (a peer leaves or moves) while libzmq's
    I/O thread is between two frames, libzmq fails an assertion and aborts the process. A single frame cannot be
    interrupted that way. The price is one copy of each outgoing parcel, about 0.1 ms per MiB.
    """
    sizes = [len(frame) for frame in frames[:-1]]
    return b"".join((struct.pack(f"<B{len(sizes)}I", len(frames), *sizes), *frames))


def unseal(message: memoryview) -> list[memoryview] | None:
    """Undo `seal`, returning views of the frames. Returns None if the message is malformed."""
    if not len(message):
        return None
    count = message[0]
    begin = 1 + 4 * (count - 1)
    if not 1 <= count <= FRAMES_MAX or begin > len(message):
        return None
    frames = []
    for size in struct.unpack_from(f"<{count - 1}I", message, 1):
        if begin + size > len(message):
            return None
        frames.append(message[begin : begin + size])
        begin += size
    return [*frames, message[begin:]]
