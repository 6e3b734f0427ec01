"""Python's side of the relay (``native/source/relay/relay.h``), which handles per-token calls between nodes in C.

When peers compute some of a request's layers or experts, every token pays each peer's overhead between the network and
the kernels. The C library therefore receives these calls, computes them, and replies or forwards the result by itself.
On the request's home node, it builds calls from a batch's workspace and stores the replies there.

For layer ranges, Python hands a sequence to the library after each step that it has run itself (`Relay.prepare`), for
the rest of the current 32-token page. The first step of a page, prefill, forks and all failures go through Python
(`meshmoe.engine.scheduler.layer_server`). The cache of a GPU that offloads experts is updated between the steps.

A sequence belongs either to Python or to the library, never both: `Relay.take_back` undoes `Relay.prepare`. Both run on
the compute thread, so no lock is needed.
"""

from __future__ import annotations

import ctypes
import hashlib
import math
import struct
from array import array
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Sequence
from ctypes import Structure, c_char, c_int32, c_int64, c_void_p
from importlib import import_module
from typing import NamedTuple
from weakref import finalize

import numpy as np
from numpy.typing import NDArray

from meshmoe.core.ids import NodeId
from meshmoe.engine.backends.base import RelayKey
from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.kvcache.blocks import BLOCK_TOKENS, KvSequence
from meshmoe.engine.remote_interface import PassRows, Pipeline
from meshmoe.engine.runtime.job import Job, JobLoop, Wakeup
from meshmoe.native.library import ROW, library, locked_library

RELAY_ROWS_MAX = 64
NODES_MAX = 64
"""The most rows in a relayed step, and the most nodes in its pipeline."""

_NEEDLESS_REPORTS_MAX = 32
"""The expert calls of a step may reach only layers that a GPU holds whole, so reports end only after so many."""

_SEQUENCES = 128
_MAGIC = 0x31594C52
_DONE = 1

_PREPARED = np.dtype(
    [
        ("home", "S64"),
        *((name, "u8") for name in ("name", "call")),
        *((name, "i4") for name in ("begin", "end", "known", "length", "first", "least")),
        ("rows", ROW, BLOCK_TOKENS),
    ]
)
"""The C struct ``PreparedSequence``."""

_HEAD = struct.Struct("<Ii8xQ80x")
"""The C struct ``RelayHead``. Python reads only its magic, kind and call."""
_HOP = struct.Struct("<64sii")
_ROWS = struct.Struct("<Qii")
"""The C struct ``RelaySequence``."""
_OUTCOME = struct.Struct("<ii")
"""The C struct ``RelayOutcome``."""

_ZMQ = "msg_init", "msg_recv", "msg_data", "msg_size", "msg_more", "msg_gets", "msg_close", "send"
"""The functions of libzmq that the relay uses, in the order of the C struct ``Zmq``."""

VERSION = 3
"""The version of the relay's messages. Raise it with any change of them."""


class _Table(Structure):
    """The leading fields of the C struct ``Relay``, which Python reads and writes."""

    _fields_ = (
        ("sequences", c_char * (_SEQUENCES * _PREPARED.itemsize)),
        ("steps_waiting", c_int32),
        ("answers_waiting", c_int32),
        ("steps", c_int64),
        ("refused", c_int64),
        ("computed_ns", c_int64),
        ("pairs", c_int64),
        ("chosen", c_void_p),
        ("chosen_rows", c_int64),
        ("reports_steps", c_int64),
        ("lone_layers", c_int64),
        ("lone_ns", c_int64),
        ("called", c_void_p),
    )


class _Message(Structure):
    """The C struct ``RelayMessage``. The message's content follows it in memory."""

    _fields_ = (("next", c_void_p), ("sender", c_char * 64), ("arrived_ns", c_int64), ("size", c_int64))


class RelayAnswer(NamedTuple):
    """The reply to a relayed call.

    Attributes:
        call: The call's id.
        sender: The node that replied.
        content: The bytes after ``RelayHead``, or None if a node refused the call.
        arrived_s: The ``perf_counter()`` time of arrival, which may be earlier than when the compute thread saw it.
    """

    call: int
    sender: NodeId
    content: bytes | None
    arrived_s: float


class RelayedStep(NamedTuple):
    """What each node of a pipeline has done for a step.

    Attributes:
        pairs: Its number of expert calls.
        computed_s: Its time, as `meshmoe.engine.remote_interface.RangeOutput` has it.
    """

    pairs: list[int]
    computed_s: Sequence[float]


class Relay:
    """A node's relay. It belongs to the compute thread, except for `receive`, `follow`, `traffic` and `admit`.

    Attributes:
        reached: The peers that can be called.
        row_bytes: The bytes that one (row, expert) pair transfers, in both directions together.
        answered: Called with each reply.
        blame: Called with the sender of each malformed message.
    """

    def __init__(self, node: NodeId, basis: bytes, job_loop: JobLoop) -> None:
        """Create the relay.

        ``basis`` is a digest of the weights and arithmetic, which must match between nodes that compute for each other.

        Raises:
            OSError: The installed pyzmq does not expose libzmq's functions.
        """
        self._lib = library()
        self._brief = locked_library()
        self._stop_flag = job_loop.stop_flag  # Kept alive, because the library writes to it whenever a message arrives.
        digest = hashlib.blake2b(bytes([VERSION]) + basis, digest_size=8)
        version = int.from_bytes(digest.digest(), "little")
        functions = (c_void_p * len(_ZMQ))(*_zmq_functions())
        address = self._lib.meshmoe_relay_new(functions, node.encode(), version, self._stop_flag.address)
        if not address:
            raise MemoryError
        self._address = int(address)
        finalize(self, self._lib.meshmoe_relay_free, self._address).atexit = False
        self._table = _Table.from_address(self._address)
        table = (c_char * (_SEQUENCES * _PREPARED.itemsize)).from_address(self._address)
        self._slots: NDArray[np.void] = np.frombuffer(memoryview(table), _PREPARED)
        self._prepared: OrderedDict[RelayKey, tuple[int, KvSequence]] = OrderedDict()
        """Least recently used first."""
        self._free = list(range(_SEQUENCES))
        self._engine: NativeBackend | None = None
        self._bell = Wakeup()
        self._needless_reports = 0
        self._reported_pairs = 0
        self._traffic = defaultdict[NodeId, "ctypes.Array[c_int64]"](c_int64 * 2)
        self.reached: frozenset[NodeId] = frozenset()
        self.row_bytes = 0
        self.answered: Callable[[RelayAnswer], None] = lambda _: None
        self.blame: Callable[[NodeId], None] = lambda _: None

    # -- for the transport, on its threads -------------------------------------------------------------------------

    def receive(self, socket: int) -> bytes:
        """Queue relay messages from a socket until another kind arrives, and return that connection's name.

        The caller must read the remaining frames of that message. Raises `OSError` if the socket fails.
        """
        name = ctypes.create_string_buffer(256)
        size = int(self._lib.meshmoe_relay_receive(self._address, socket, name))
        if size < 0:
            raise OSError("the ZeroMQ socket failed while receiving")
        return name.raw[:size]

    def follow(self, peer: NodeId, socket: int | None) -> bool:
        """Set the socket for sending to a peer, or remove it. The old socket is not used after this returns.

        Returns:
            False if the library's peer table is full.
        """
        self.traffic(peer)  # Collect the counters first, because the peer's slot may be reused.
        found = bool(self._lib.meshmoe_relay_peer(self._address, peer.encode(), socket))
        self.reached = self.reached | {peer} if found and socket else self.reached - {peer}
        return found

    def traffic(self, peer: NodeId) -> tuple[int, int]:
        """Return the total bytes sent to a peer and received from it."""
        counts = self._traffic[peer]
        self._brief.meshmoe_relay_traffic(self._address, peer.encode(), counts)
        return counts[0], counts[1]

    def admit(self, members: Iterable[tuple[str, NodeId]]) -> None:
        """Accept messages only from these members, each given as a key of 64 hex digits and a node id."""
        packed = [struct.pack("65s64s", key.encode(), node.encode()) for key, node in members]
        if not self._lib.meshmoe_relay_members(self._address, b"".join(packed), len(packed)):
            raise MemoryError

    # -- for the job loop ----------------------------------------------------------------------------------------------

    @property
    def waiting(self) -> bool:
        """Whether any calls or replies are queued, or steps must be reported."""
        return bool(self._table.steps_waiting or self._table.answers_waiting or self._has_report)

    @property
    def _has_report(self) -> bool:
        return bool(self._table.reports_steps and self._table.chosen_rows)

    @property
    def computed_s(self) -> float:
        """Total seconds that the library has spent computing for peers."""
        return float(self._table.computed_ns) / 1e9

    @property
    def pairs(self) -> int:
        """The number of (row, expert) pairs computed for peers' expert calls."""
        return int(self._table.pairs)

    @property
    def steps(self) -> int:
        """The number of decode steps computed for peers."""
        return int(self._table.steps)

    def wait(self) -> None:
        """Serve peers' calls until something is `waiting`, or `wake_up` is called."""
        self._lib.meshmoe_relay_wait(self._address)

    def wake_up(self) -> None:
        """Make `wait` return. Safe on any thread."""
        self._lib.meshmoe_relay_rouse(self._address)

    def look(self) -> None:
        """Deliver the queued replies, and wake the job that serves queued calls."""
        while self._table.answers_waiting:
            self._take()
        if self._table.steps_waiting or self._has_report:
            self._bell.ring()

    def _take(self) -> None:
        at = self._brief.meshmoe_relay_take(self._address)
        if not at:
            return None
        message = _Message.from_address(at)
        sender = NodeId(message.sender.decode())
        content = ctypes.string_at(at + ctypes.sizeof(_Message), message.size)
        arrived_s = message.arrived_ns / 1e9
        self._brief.meshmoe_relay_forget(at)
        magic, kind, call = _HEAD.unpack_from(content) if len(content) >= _HEAD.size else (0, 0, 0)
        if magic != _MAGIC:
            return self.blame(sender)
        return self.answered(RelayAnswer(call, sender, content[_HEAD.size :] if kind == _DONE else None, arrived_s))

    # -- computing for peers ---------------------------------------------------------------------------------------

    def attach(self, engine: NativeBackend) -> None:
        """Bind the relay to a backend. This must come before serving or making any call."""
        self._engine = engine
        model = engine.model
        self.row_bytes = 2 * model.expert_hidden * model.dtype.itemsize
        self._numbers = (c_int32 * max(NODES_MAX, RELAY_ROWS_MAX * model.top_k))()
        self._chosen = np.full((len(engine.residents.addresses), RELAY_ROWS_MAX, model.top_k), -1, np.int32)
        self._table.chosen = self._chosen.ctypes.data
        self._called = self._chosen.copy()
        self._table.called = self._called.ctypes.data
        self._table.reports_steps = engine.gpu is not None  # The first report tells whether more are needed.
        self.reset_sequences()

    def serve(self, job: Job) -> None:
        """Serve peers' calls as a job, for when the compute thread is not idle. Runs until cancelled."""
        while True:
            self._serve_queued()
            self._bell.wait(job)

    def _serve_queued(self) -> None:
        self._lib.meshmoe_relay_run(self._address)
        if self._has_report:
            self._report_steps()

    def _report_steps(self) -> None:
        """Let the GPUs follow the experts of the latest steps. Those have been sent on, so nobody waits for this."""
        assert self._engine is not None
        chosen = self._chosen[:, : self._table.chosen_rows]
        self._engine.work = self._engine.work.plus(self._table.lone_ns / 1e9, layers=self._table.lone_layers)
        self._table.chosen_rows = 0
        self._table.lone_layers = 0
        self._table.lone_ns = 0
        layers = np.flatnonzero((chosen >= 0).any(axis=(1, 2))).tolist()
        if layers:
            self._engine.note_relayed(chosen[layers[0] : layers[-1] + 1], layers[0])
            chosen[:] = -1
        follows = self._engine.residents.follows_steps
        self._needless_reports = 0 if follows else self._needless_reports + 1
        has_calls = self.pairs > self._reported_pairs
        self._reported_pairs = self.pairs
        self._table.reports_steps = follows or (has_calls and self._needless_reports < _NEEDLESS_REPORTS_MAX)

    def reset_sequences(self) -> None:
        """Take back all prepared sequences and rebind to the backend, whose device or memory may have changed."""
        for key in list(self._prepared):
            self.take_back(key)
        engine = self._engine
        assert engine is not None
        model = ctypes.addressof(engine.residents.model)
        gpus = engine.residents.gpu_ends
        addresses = (c_void_p * len(gpus))(*gpus)
        ends = (c_int32 * len(gpus))(*gpus.values())
        if not self._lib.meshmoe_relay_compute(
            self._address, model, addresses, ends, len(gpus), engine.threads.address
        ):
            raise MemoryError

    def prepare(self, key: RelayKey, call: int, sequence: KvSequence) -> None:
        """Hand a sequence to the library until its current page is full, or until `take_back`.

        Args:
            key: The sequence's home node, its id there, and the layer range computed here.
            call: The id of its latest step.
            sequence: Its KV cache.
        """
        engine = self._engine
        first = sequence.length // BLOCK_TOKENS * BLOCK_TOKENS
        if engine is None or sequence.lost or sequence.length == first:
            return
        self._table.reports_steps = True  # Each page has at least one report, and that tells whether more are needed.
        if not self._free:
            self.take_back(next(iter(self._prepared)))
        place = self._free.pop()
        slot = self._slots[place]
        rows = self._slots["rows"][place]
        last = first + BLOCK_TOKENS
        engine.place_rows(rows, sequence, first, last)
        rows["snapshot"] = rows["wants_logits"] = 0
        slot["home"] = key[0].encode()
        slot["name"], slot["begin"], slot["end"] = key[1:]
        slot["call"] = call
        slot["length"] = sequence.length
        slot["first"] = first
        slot["least"] = -1 if sequence.state is None else sequence.state.firm
        slot["known"] = 1
        self._prepared[key] = place, sequence

    def length_of(self, key: RelayKey) -> int | None:
        """See `StepRelay.length_of`."""
        found = self._prepared.get(key)
        return None if found is None else int(self._slots["length"][found[0]])

    def take_back(self, key: RelayKey) -> None:
        """Take a sequence back from the library, including the tokens that the library has added to it."""
        found = self._prepared.pop(key, None)
        if found is None:
            return
        place, sequence = found
        slot = self._slots[place]
        slot["known"] = 0
        self._free.append(place)
        if not sequence.lost:
            sequence.length = sequence.reading = int(slot["length"])
            if sequence.state is not None:
                sequence.state.firm = int(slot["least"])

    # -- asking peers ----------------------------------------------------------------------------------------------

    def ask_layers(self, workspace: int, hops: bytes, rows: PassRows, call: int) -> int:
        """Send a batch's rows through a pipeline. The reply arrives as a `RelayAnswer`.

        ``workspace`` is the address of the batch's workspace, and ``hops`` the pipeline as `pack_hops` encodes it.

        Returns:
            The bytes sent, or 0 if the connection did not accept them.
        """
        packed = b"".join([_ROWS.pack(one.name, one.length, one.rows) for one in rows.sequences])
        nodes = len(hops) // _HOP.size
        step = hops, nodes, packed, len(rows.sequences), _outcome_of(rows), rows.sampling
        return int(self._brief.meshmoe_relay_ask_layers(self._address, workspace, *step, call))

    def take_layers(self, workspace: int, hops: bytes, rows: PassRows, content: bytes) -> RelayedStep | None:
        """Store a reply in the workspace. Returns None if it is invalid."""
        nodes = len(hops) // _HOP.size
        fits = self._brief.meshmoe_relay_take_layers(
            self._address, workspace, hops, nodes, _outcome_of(rows), content, len(content), self._numbers
        )
        if not fits:
            return None
        times_s = struct.unpack_from(f"<{nodes}f", content, len(content) - 4 * nodes)
        return RelayedStep(self._numbers[:nodes], times_s if all(0 < one < math.inf for one in times_s) else ())

    def lacking(self, workspace: int, layer: int) -> dict[int, int]:
        """Return the row count of each missing expert of an MoE layer, for a batch of at most `RELAY_ROWS_MAX` rows."""
        counts: dict[int, int] = {}
        for expert in self._numbers[
            : self._brief.meshmoe_relay_lacking(self._address, workspace, layer, self._numbers)
        ]:
            counts[expert] = counts.get(expert, 0) + 1
        return counts

    def ask_experts(self, workspace: int, layer: int, experts: Sequence[int], peer: NodeId, call: int) -> int:
        """Call a peer for some of the experts that `lacking` returned. Otherwise like `ask_layers`."""
        packed = array("i", experts).tobytes()
        return int(
            self._brief.meshmoe_relay_ask_experts(
                self._address, workspace, layer, packed, len(experts), peer.encode(), call
            )
        )

    def take_experts(self, workspace: int, layer: int, experts: Sequence[int], content: bytes) -> float | None:
        """Store experts' outputs in the workspace. Returns the peer's compute seconds, or None for an invalid reply."""
        packed = array("i", experts).tobytes(), len(experts), content, len(content)
        took_ns: int = self._brief.meshmoe_relay_take_experts(self._address, workspace, layer, *packed)
        return None if took_ns < 0 else took_ns / 1e9


def _outcome_of(rows: PassRows) -> bytes:
    return _OUTCOME.pack(len(rows.sampling), bool(rows.wanted))


def pack_hops(pipeline: Pipeline) -> bytes:
    """Encode a pipeline for the relay's messages."""
    return b"".join(_HOP.pack(layers.node.encode(), layers.begin, layers.end) for layers in pipeline)


def _zmq_functions() -> list[int | None]:
    """Return the addresses of the functions in pyzmq's libzmq. Raises `OSError` if they are not exposed."""
    # A search in pyzmq's extension module continues in the libraries that it depends on.
    extension = ctypes.CDLL(import_module("zmq.backend.cython._zmq").__file__)
    try:
        return [ctypes.cast(getattr(extension, f"zmq_{name}"), c_void_p).value for name in _ZMQ]
    except AttributeError:  # Windows wheels link it statically
        raise OSError("the libzmq that pyzmq uses does not expose its functions") from None
