"""Python's handle on the connections between the members of a group (``source/group/exchange.h``).

The C library sends and receives during a forward pass. It encrypts with the libsodium that PyNaCl brings, whose
functions it calls by their addresses.
"""

from __future__ import annotations

import ctypes
import hashlib
import socket
from collections.abc import Mapping
from contextlib import suppress
from ctypes import Structure, addressof, c_double, c_int32, c_int64, c_uint8, c_uint64, c_void_p
from functools import cache
from importlib import import_module
from types import ModuleType

from meshmoe.native.build import source_files
from meshmoe.native.library import library

MEMBERS_MAX = 8

PATIENCE_S = 2.0
"""The least time that a member waits for another's frame. It also waits ten times its longest step of the run."""

_HEAD_BYTES = 72
_AEGIS_TAG_BYTES = 32
_CHACHA_TAG_BYTES = 16

_FAILURES = (
    *("", "closed its connection", "did not answer in time"),
    *("sent an invalid frame", "ran out of memory", "sent NaN or infinite values"),
)


class _Direction(Structure):
    _fields_ = (("bytes", c_int64), ("done", c_int64), ("frames", c_uint64), ("at", c_int64))


class _Member(Structure):
    _fields_ = (
        ("socket", c_int64),
        ("latency_ns", c_int64),
        ("byte_ns", c_double),
        ("outgoing", _Direction),
        ("incoming", _Direction),
        ("frame", c_void_p),
        ("frame_capacity", c_int64),
        ("key", c_uint8 * 32),
        ("next_number", c_uint64),
        ("work", c_int64),
        ("work_ns", c_int64),
        ("held", c_void_p),
    )


class GroupTable(Structure):
    """The C struct ``Group``."""

    _fields_ = (
        ("members", _Member * MEMBERS_MAX),
        ("encrypt", c_void_p),
        ("decrypt", c_void_p),
        ("tag_bytes", c_int64),
        *((name, c_int32) for name in ("rank", "size", "failure", "culprit")),
        ("patience_ns", c_int64),
        ("shares", c_int32 * MEMBERS_MAX),
        *((name, c_int64) for name in ("exchange_work", "byte_work", "by_rows")),
        *((name, c_int64) for name in ("own_work", "own_ns", "all_work", "waited_ns", "sent_bytes")),
        ("private", c_int64 * 19),
    )


def _sodium() -> ModuleType:
    import_module("nacl.bindings")  # initializes libsodium, which then picks the fastest code for this CPU
    return import_module("nacl._sodium")


@cache
def has_fast_aegis() -> bool:
    """Return whether this CPU has AES instructions and PyNaCl has AEGIS-256, which is then the faster cipher."""
    try:
        functions = _sodium().lib
        # libsodium offers AES-GCM only with those instructions, whereas its AEGIS falls back to slow software.
        return hasattr(functions, "crypto_aead_aegis256_encrypt") and functions.crypto_aead_aes256gcm_is_available() > 0
    except (ImportError, AttributeError):
        return False


@cache
def cipher(*, aegis: bool = False) -> tuple[int, int]:
    """Return the addresses of the functions that encrypt and decrypt, with AEGIS-256 or else ChaCha20-Poly1305.

    Raises:
        ImportError: PyNaCl is missing.
    """
    sodium = _sodium()
    prefix = "crypto_aead_aegis256" if aegis else "crypto_aead_chacha20poly1305_ietf"

    def address(name: str) -> int:
        function = sodium.ffi.addressof(sodium.lib, f"{prefix}_{name}")
        return int(sodium.ffi.cast("uintptr_t", function))

    return address("encrypt"), address("decrypt")


@cache
def build_digest() -> bytes:
    """Return a digest of the library's sources. Members with other sources might divide the work differently."""
    return hashlib.blake2b(b"".join(path.read_bytes().replace(b"\r", b"") for path in source_files())).digest()


def derive(secret: bytes, purpose: bytes, sender: int, receiver: int) -> bytes:
    """Derive 32 bytes from a group's secret. What is the same for all receivers has the sender in both places."""
    return hashlib.blake2b(bytes([sender, receiver]), digest_size=32, key=secret, person=purpose).digest()


class Exchange:
    """One member's connections to all others. Only one thread may use it at a time, except for `interrupt`.

    Attributes:
        table: The state that the C library works on.
        address: Its address.
        sockets: The connections, by the other member's rank.
    """

    def __init__(self, rank: int, sockets: Mapping[int, socket.socket], secret: bytes, *, aegis: bool = False) -> None:
        """Take over the sockets.

        ``secret`` must never be used for other connections, or nonces would repeat. ``aegis`` chooses the `cipher`, and
        must be the same on all members.
        """
        encrypt, decrypt = cipher(aegis=aegis)
        self.table = GroupTable(encrypt=encrypt, decrypt=decrypt, rank=rank, size=len(sockets) + 1)
        self.table.tag_bytes = _AEGIS_TAG_BYTES if aegis else _CHACHA_TAG_BYTES
        self.table.patience_ns = round(1e9 * PATIENCE_S)
        self.address = addressof(self.table)
        self.sockets = sockets
        self._library = library()
        for other, connection in sockets.items():
            connection.setblocking(False)
            self.table.members[other].socket = connection.fileno()
        for sender in (rank, *sockets):
            self.table.members[sender].key[:] = derive(secret, b"frames", sender, sender)

    @property
    def failure(self) -> tuple[int, str] | None:
        """The rank of the member that ended the group and what it did, or None while the connections work."""
        return (self.table.culprit, _FAILURES[self.table.failure]) if self.table.failure else None

    def emulate(self, other: int, latency_s: float, bytes_per_s: float) -> None:
        """Delay the frames to a member as a link would. ``latency_s`` is one way, and counts as at most a minute."""
        member = self.table.members[other]
        member.latency_ns = round(1e9 * min(60.0, latency_s))
        member.byte_ns = 1e9 / bytes_per_s

    def trade(self, content: bytes, *, to: int, sources: int = 0) -> bool:
        """Send a frame to the members in one mask, and receive one from each in another. False if the group failed."""
        return bool(self._library.meshmoe_group_trade(self.address, to, content, len(content), sources))

    def receive(self, other: int) -> bytes | None:
        """Return the next frame from a member, or None if the group has failed."""
        if not self.trade(b"", to=0, sources=1 << other):
            return None
        frame = self.table.members[other].frame
        return ctypes.string_at(frame + _HEAD_BYTES, ctypes.c_uint32.from_address(frame).value)

    def poll(self, other: int, wait_s: float, stop: int) -> bool:
        """Return whether a member's frame begins to arrive within a time, before the int32 at ``stop`` is set."""
        return bool(self._library.meshmoe_group_ready(self.address, other, round(1e9 * wait_s), stop))

    def vote(self, model: int, begin: int, end: int, *, takes_part: bool) -> bool:
        """See ``meshmoe_group_vote``. ``model`` is the address of the model's table."""
        return bool(self._library.meshmoe_group_vote(self.address, model, begin, end, takes_part))

    def interrupt(self) -> None:
        """End the connections, so that the waits of all members fail. Safe on any thread."""
        for connection in self.sockets.values():
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the sockets and free the buffers. All later calls fail."""
        self._library.meshmoe_group_clear(self.address)
        for connection in self.sockets.values():
            connection.close()
