"""Fuzz targets for the C code that reads a group's frames, and the votes and results in them."""

import contextlib
import ctypes
import socket
import struct
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from itertools import product

from nacl.bindings import crypto_aead_chacha20poly1305_ietf_encrypt

from meshmoe.engine.backends.native.group import GroupRun, compute_run
from meshmoe.native.exchange import Exchange, derive
from tests.engine.batches import IDS
from tests.fuzz.models import FAMILIES, new_bench

_CASES = list(product(FAMILIES, (False, True), (0, 1)))
"""The model, whether the members divide the rows, and the rank of the member under test."""

_ROWS = 5
_CHANGE = struct.Struct("<BH4s")
"""A frame's number, an offset in its content, and the bytes to put there."""

_Encrypt = ctypes.CFUNCTYPE(ctypes.c_int, *[ctypes.c_void_p] * 3, ctypes.c_uint64, ctypes.c_void_p, ctypes.c_uint64)
_accept = ctypes.CFUNCTYPE(ctypes.c_int)(lambda: 0)


def _received(stream: bytes) -> list[bytes]:
    """Return the frames that the C decoder accepts of a leader's stream."""
    ours, theirs = socket.socketpair()
    with theirs, contextlib.closing(Exchange(1, {0: ours}, bytes(32))) as exchange:
        exchange.table.patience_ns = 1_000_000  # all bytes are there, but a head may ask for a delay
        theirs.sendall(stream)
        theirs.shutdown(socket.SHUT_WR)
        return list(iter(lambda: exchange.receive(0), None))


def _frame(number: int, content: bytes, times: bytes = bytes(12)) -> bytes:
    head = struct.pack("<IIQ2xH12x8s4x4s24x", len(content), 0b10, number, number, times[4:], times[:4])
    key = derive(bytes(32), b"frames", 0, 0)
    return head + crypto_aead_chacha20poly1305_ietf_encrypt(content, head, number.to_bytes(12, "little"), key)


def raw_frames(data: bytes) -> None:
    """Bytes on a group's connection, from someone without its key: only an unchanged frame is accepted."""
    assert _received(data[:4096]) == [b"valid"] * data.startswith(_frame(0, b"valid"))


def frames(data: bytes) -> None:
    """Correctly encrypted frames, divided at each 0xFF. The first 12 bytes are their delay and time of sending."""
    times, contents = data[:12], data[12:4096].split(b"\xff", 8)
    found = _received(b"".join(_frame(number, content, times) for number, content in enumerate(contents)))
    assert found == (contents[: len(found)] if any(times[:4]) else contents)


def group_results(data):
    """A forward pass with a member that has the key, and changes the contents of its frames.

    The first byte chooses the case, and each `_CHANGE` after it is applied. The member under test holds all experts, so
    it must finish the pass unless the vote fails. Returns whether it has accepted all frames.
    """
    family, by_rows, rank = _CASES[sum(data[:1]) % len(_CASES)]
    frames = [(head, bytearray(content)) for head, content in _honest_frames(family, by_rows)[1 - rank]]
    for at in range(1, len(data) - _CHANGE.size + 1, _CHANGE.size):
        number, offset, value = _CHANGE.unpack_from(data, at)
        if content := frames[number % len(frames)][1]:
            offset %= len(content)
            content[offset : offset + 4] = value[: len(content) - offset]
    ours, theirs = socket.socketpair()
    with theirs:
        theirs.sendall(b"".join(head + content for head, content in frames), socket.MSG_DONTWAIT)
        theirs.shutdown(socket.SHUT_WR)
        return _compute(family, by_rows, rank, ours, [])


@cache
def _bench(family, _rank):
    return new_bench(family)


def _compute(family, by_rows, rank, connection, sent):
    """Compute a pass without encryption, and append each frame to ``sent``. Returns whether the group is intact."""

    @_Encrypt
    def copy(to, _size, content, content_bytes, head, head_bytes):
        ctypes.memmove(to, content, content_bytes)
        sent.append((ctypes.string_at(head, head_bytes), ctypes.string_at(content, content_bytes)))
        return 0

    bench = _bench(family, rank)
    run = GroupRun(0, 0, len(bench.engine.sizes.moe), [3, 2], by_rows=by_rows)
    with (
        contextlib.closing(Exchange(rank, {1 - rank: connection}, bytes(32))) as exchange,
        contextlib.closing(bench.engine.sequence()) as sequence,
        bench.batch.reserved(bench.rows(sequence, IDS[:_ROWS], decode=False)),
    ):
        exchange.table.encrypt = ctypes.cast(copy, ctypes.c_void_p)
        exchange.table.decrypt = ctypes.cast(_accept, ctypes.c_void_p)
        exchange.table.tag_bytes = 0
        exchange.table.patience_ns *= 30  # for a busy machine
        assert compute_run(exchange, bench.engine.residents, bench.batch.workspace, run) in (None, run.end)
        return exchange.failure is None


@cache
def _honest_frames(family, by_rows):
    """Return the head and the content of each frame that each of two members sends."""
    sent = ([], [])
    for rank in range(2):
        _bench(family, rank)  # Models are built on one thread.
    with ThreadPoolExecutor(2) as threads:
        ends = enumerate(socket.socketpair())
        members = [threads.submit(_compute, family, by_rows, rank, end, sent[rank]) for rank, end in ends]
    assert all(member.result() for member in members)
    return sent


def result_seeds():
    """Return inputs of `group_results` that put extreme numbers at the start of each frame, where integers are."""
    values = [struct.pack("<i", value) for value in (-1, (1 << 31) - 1)]
    seeds = []
    for case, (family, by_rows, rank) in enumerate(_CASES):
        for number in range(len(_honest_frames(family, by_rows)[1 - rank])):
            seeds += [bytes([case]) + _CHANGE.pack(number, 0, value) for value in values]
    return seeds


def unchanged_results():
    """Return an input of `group_results` without changes for each case."""
    return [bytes([case]) for case in range(len(_CASES))]


def raw_frame_seeds():
    return [_frame(0, b"valid"), _frame(0, b"valid") * 2, struct.pack("<I68x", 256 << 20), b"\xff" * 40]


def frame_seeds():
    return [bytes(12) + b"one\xff\xffthree", b"\xff" * 12 + b"late", struct.pack("<Iq", 0, -(1 << 63))]
