"""What peers compute for each token without Python: ``native/source/relay/relay.h`` as the engine sees it.

Where peers compute some layers of a text, or single experts, each of its tokens waits for everything that stands
between the network and the arithmetic of each of them. So the C library receives such questions, computes and answers
or sends on by itself. For layers Python prepares a text whenever it has had a step of it in hand (`Relay.prepare`), for
the rest of a page of 32 tokens. The step that begins a page, prompts, forks and all that fails go by Python
(`meshmoe.engine.scheduler.layer_server`). At home the library makes questions of a batch's workspace, and
puts answers there.

A text is Python's or the library's, never both: `Relay.take_back` ends what `Relay.prepare` has begun. All of that
happens on the compute thread, so it needs no lock.
"""

from __future__ import annotations

import ctypes
import hashlib
import struct
from array import array
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Sequence
from ctypes import Structure, c_char, c_int32, c_int64, c_void_p
from pathlib import Path
from typing import NamedTuple
from weakref import finalize

import numpy as np
from numpy.typing import NDArray

from meshmoe.core.ids import NodeId
from meshmoe.engine.backends.base import TextKey
from meshmoe.engine.backends.native.backend import NativeBackend
from meshmoe.engine.kvcache.blocks import BLOCK_TOKENS, KvSequence
from meshmoe.engine.remote_interface import Pipeline
from meshmoe.engine.runtime.job import Job, JobLoop, Wakeup
from meshmoe.native.library import ROW, library, locked_library
from meshmoe.transport.messages import SequenceRows

ROWS_MAX, NODES_MAX = 64, 64
"""Of a step, and of its pipeline."""

_TEXTS = 128
_MAGIC, _DONE = 0x31594C52, 1

_TEXT = np.dtype(
    [
        ("home", "S64"),
        *((name, "u8") for name in ("name", "call")),
        *((name, "i4") for name in ("begin", "end", "known", "length", "first", "least")),
        ("rows", ROW, BLOCK_TOKENS),
    ]
)
"""``PreparedText``."""

_HEAD = struct.Struct("<Ii8xQ80x")
"""``RelayHead``, of which Python reads magic, kind and call."""
_HOP = struct.Struct("<64sii")
_ROWS = struct.Struct("<Qii")
"""``RelayText``."""

_ZMQ = "msg_init", "msg_recv", "msg_data", "msg_size", "msg_more", "msg_gets", "msg_close", "send"
"""Functions of libzmq, as ``Zmq`` has them."""

VERSION = 1
"""Of messages: it grows when another node would misread one."""


class _Table(Structure):
    """What of ``Relay`` is for Python."""

    _fields_ = (
        ("texts", c_char * (_TEXTS * _TEXT.itemsize)),
        ("steps_waiting", c_int32),
        ("answers_waiting", c_int32),
        ("steps", c_int64),
        ("refused", c_int64),
        ("computed_ns", c_int64),
        ("pairs", c_int64),
        ("chosen", c_void_p),
        ("chosen_rows", c_int64),
    )


class _Message(Structure):
    """``RelayMessage``; its content follows."""

    _fields_ = (("next", c_void_p), ("sender", c_char * 64), ("arrived_ns", c_int64), ("size", c_int64))


class RelayAnswer(NamedTuple):
    """What has come back for a step.

    Attributes:
        call: Its number.
        sender: Who has answered.
        content: What is behind ``RelayHead``; None where somebody has refused it.
        arrived_s: ``monotonic()`` when it came; the compute thread may have been busy then.
    """

    call: int
    sender: NodeId
    content: bytes | None
    arrived_s: float


class Relay:
    """See the module. Belongs to the compute thread, but for `receive`, `follow`, `traffic` and `admit`.

    Attributes:
        reached: Peers that can be asked.
        row_bytes: What a row for an expert moves, there and back.
        answered: Hears of answers.
        blame: Hears who has sent what is no message.
    """

    def __init__(self, node: NodeId, basis: bytes, hub: JobLoop) -> None:
        """Make one.

        Args:
            node: This one.
            basis: Digest of weights and arithmetic: the same at all that compute for each other.
            hub: Of the compute thread.

        Raises:
            OSError: This pyzmq does not show libzmq's functions.
        """
        self._lib, self._brief = library(), locked_library()
        self._stop_flag = hub.stop_flag  # the library writes to it for as long as messages arrive
        digest = hashlib.blake2b(bytes([VERSION]) + basis, digest_size=8)
        version = int.from_bytes(digest.digest(), "little")
        functions = (c_void_p * len(_ZMQ))(*_zmq_functions())
        address = self._lib.meshmoe_relay_new(functions, node.encode(), version, self._stop_flag.address)
        if not address:
            raise MemoryError
        self._address = int(address)
        finalize(self, self._lib.meshmoe_relay_free, self._address).atexit = False
        self._table = _Table.from_address(self._address)
        table = (c_char * (_TEXTS * _TEXT.itemsize)).from_address(self._address)
        self._texts: NDArray[np.void] = np.frombuffer(memoryview(table), _TEXT)
        self._prepared: OrderedDict[TextKey, tuple[int, KvSequence]] = OrderedDict()
        """The longest unused first."""
        self._free = list(range(_TEXTS))
        self._engine: NativeBackend | None = None
        self._bell = Wakeup()
        self._traffic = defaultdict[NodeId, "ctypes.Array[c_int64]"](c_int64 * 2)
        self.reached: frozenset[NodeId] = frozenset()
        self.row_bytes = 0
        self.answered: Callable[[RelayAnswer], None] = lambda _: None
        self.blame: Callable[[NodeId], None] = lambda _: None

    # -- for the transport, on its threads -------------------------------------------------------------------------

    def receive(self, socket: int) -> bytes:
        """Take what connections of relays bring, until another one has brought something; returns that one's name.

        The other frames of that message are the caller's. Raises `OSError` if the socket fails.
        """
        name = ctypes.create_string_buffer(256)
        size = int(self._lib.meshmoe_relay_receive(self._address, socket, name))
        if size < 0:
            raise OSError("ZeroMQ receives no more")
        return name.raw[:size]

    def follow(self, peer: NodeId, socket: int | None) -> bool:
        """Send to a peer by this socket from now on, or not at all: then nobody uses the old one any more.

        Returns:
            Whether there was a place for it.
        """
        self.traffic(peer)  # the library's counters go with its place
        found = bool(self._lib.meshmoe_relay_peer(self._address, peer.encode(), socket))
        self.reached = self.reached | {peer} if found and socket else self.reached - {peer}
        return found

    def traffic(self, peer: NodeId) -> tuple[int, int]:
        """Bytes that were sent to a peer, and received from it."""
        counts = self._traffic[peer]
        self._brief.meshmoe_relay_traffic(self._address, peer.encode(), counts)
        return counts[0], counts[1]

    def admit(self, members: Iterable[tuple[str, NodeId]]) -> None:
        """Listen to the owners of these keys alone (64 hex digits each)."""
        packed = [struct.pack("65s64s", key.encode(), node.encode()) for key, node in members]
        if not self._lib.meshmoe_relay_members(self._address, b"".join(packed), len(packed)):
            raise MemoryError

    # -- for the hub -----------------------------------------------------------------------------------------------

    @property
    def waiting(self) -> bool:
        """Whether something has arrived."""
        return bool(self._table.steps_waiting or self._table.answers_waiting)

    @property
    def computed_s(self) -> float:
        """Seconds for which the library has computed for peers."""
        return float(self._table.computed_ns) / 1e9

    @property
    def pairs(self) -> int:
        """Of a row and an expert, computed for peers that have asked for single experts."""
        return int(self._table.pairs)

    def wait(self) -> None:
        """Compute for peers until there is something else to do."""
        self._lib.meshmoe_relay_wait(self._address)

    def wake_up(self) -> None:
        """End `wait`; on any thread."""
        self._lib.meshmoe_relay_rouse(self._address)

    def look(self) -> None:
        """Hand answers over, and have steps computed as soon as it is their turn."""
        while self._table.answers_waiting:
            self._take()
        if self._table.steps_waiting:
            self._bell.ring()

    def _take(self) -> None:
        at = self._brief.meshmoe_relay_take(self._address)
        if not at:
            return None
        message = _Message.from_address(at)
        sender, content = NodeId(message.sender.decode()), ctypes.string_at(at + ctypes.sizeof(_Message), message.size)
        arrived_s = message.arrived_ns / 1e9
        self._brief.meshmoe_relay_forget(at)
        magic, kind, call = _HEAD.unpack_from(content) if len(content) >= _HEAD.size else (0, 0, 0)
        if magic != _MAGIC:
            return self.blame(sender)
        return self.answered(RelayAnswer(call, sender, content[_HEAD.size :] if kind == _DONE else None, arrived_s))

    # -- computing for peers ---------------------------------------------------------------------------------------

    def attach(self, engine: NativeBackend) -> None:
        """Compute with an engine, and ask for it; before any of both."""
        self._engine, model = engine, engine.model
        self.row_bytes = 2 * model.expert_hidden * model.dtype.itemsize
        self._numbers = (c_int32 * max(NODES_MAX, ROWS_MAX * model.top_k))()
        self._chosen = np.full((len(engine.residents.addresses), ROWS_MAX, model.top_k), -1, np.int32)
        self._table.chosen = self._chosen.ctypes.data
        self.reset_sequences()

    def serve(self, job: Job) -> None:
        """Compute for peers while others want the thread, too, until cancelled."""
        while True:
            self._lib.meshmoe_relay_run(self._address)
            self._bell.wait(job)

    def reset_sequences(self) -> None:
        """Something else computes from now on, and has other memory: no text is prepared any more."""
        for key in list(self._prepared):
            self.take_back(key)
        engine = self._engine
        assert engine is not None
        model, (function, of) = ctypes.addressof(engine.residents.model), engine.residents.run_by
        self._lib.meshmoe_relay_compute(self._address, model, function, of, engine.threads.address)

    def prepare(self, key: TextKey, call: int, sequence: KvSequence) -> None:
        """Leave a text to the library, until its page is full or `take_back`.

        Args:
            key: Whose text it is, its name there, and the layers that are computed here.
            call: Number of the last step.
            sequence: What has been read of it.
        """
        engine, first = self._engine, sequence.length // BLOCK_TOKENS * BLOCK_TOKENS
        if engine is None or sequence.lost or sequence.length == first:
            return
        if self._table.chosen_rows:
            engine.residents.called(self._chosen, 0)
            self._chosen[:], self._table.chosen_rows = -1, 0
        if not self._free:
            self.take_back(next(iter(self._prepared)))
        place = self._free.pop()
        text, rows, last = self._texts[place], self._texts["rows"][place], first + BLOCK_TOKENS
        engine.place_rows(rows, sequence, first, last)
        rows["snapshot"] = rows["wants_logits"] = 0
        text["home"], text["name"], text["begin"], text["end"] = key[0].encode(), *key[1:]
        text["call"], text["length"], text["first"] = call, sequence.length, first
        text["least"] = -1 if sequence.state is None else sequence.state.firm
        text["known"] = 1
        self._prepared[key] = place, sequence

    def take_back(self, key: TextKey) -> None:
        """Have a text in hand again, with what the library has read of it meanwhile."""
        found = self._prepared.pop(key, None)
        if found is None:
            return
        place, sequence = found
        text = self._texts[place]
        text["known"] = 0
        self._free.append(place)
        if not sequence.lost:
            sequence.length = sequence.reading = int(text["length"])
            if sequence.state is not None:
                sequence.state.firm = int(text["least"])

    # -- asking peers ----------------------------------------------------------------------------------------------

    def ask_layers(self, workspace: int, hops: bytes, texts: Sequence[SequenceRows], call: int) -> int:
        """Send a batch's rows through a pipeline; the answer comes as a `RelayAnswer`.

        Args:
            workspace: Where the batch's lies.
            hops: Of `pack_hops`.
            texts: Whose rows they are.
            call: The question's number.

        Returns:
            Bytes that were sent; 0 if the connection has not taken them.
        """
        told, nodes = b"".join([_ROWS.pack(one.name, one.length, one.rows) for one in texts]), len(hops) // _HOP.size
        return int(self._brief.meshmoe_relay_ask_layers(self._address, workspace, hops, nodes, told, len(texts), call))

    def take_layers(self, workspace: int, hops: bytes, content: bytes) -> list[int] | None:
        """Put the answer into the workspace; returns each node's expert calls, or None if it does not fit the step."""
        nodes = len(hops) // _HOP.size
        fits = self._brief.meshmoe_relay_take_layers(
            self._address, workspace, hops, nodes, content, len(content), self._numbers
        )
        return self._numbers[:nodes] if fits else None

    def lacking(self, workspace: int, layer: int) -> dict[int, int]:
        """The experts of a MoE layer that a batch of `ROWS_MAX` at most needs from elsewhere, and for how many rows."""
        counts: dict[int, int] = {}
        for expert in self._numbers[
            : self._brief.meshmoe_relay_lacking(self._address, workspace, layer, self._numbers)
        ]:
            counts[expert] = counts.get(expert, 0) + 1
        return counts

    def ask_experts(self, workspace: int, layer: int, experts: Sequence[int], peer: NodeId, call: int) -> int:
        """Have a peer compute some of those; otherwise as `ask_layers`."""
        told = array("i", experts).tobytes()
        return int(
            self._brief.meshmoe_relay_ask_experts(
                self._address, workspace, layer, told, len(experts), peer.encode(), call
            )
        )

    def take_experts(self, workspace: int, layer: int, experts: Sequence[int], content: bytes) -> float | None:
        """Put their outputs into the workspace; returns the seconds that they took, or None if they do not fit."""
        told = array("i", experts).tobytes(), len(experts), content, len(content)
        took_ns: int = self._brief.meshmoe_relay_take_experts(self._address, workspace, layer, *told)
        return None if took_ns < 0 else took_ns / 1e9


def pack_hops(pipeline: Pipeline) -> bytes:
    """A pipeline as it travels."""
    return b"".join(_HOP.pack(layers.node.encode(), layers.begin, layers.end) for layers in pipeline)


def _zmq_functions() -> list[int | None]:
    """Where functions of the libzmq are that pyzmq uses. Raises `OSError` if it hides them."""
    mapped = Path("/proc/self/maps").read_text(errors="replace").split("\n")
    path = next((line.split(maxsplit=5)[5] for line in mapped if "/libzmq" in line), None)
    if path is None:
        raise OSError("pyzmq has brought a libzmq whose functions cannot be seen")
    found = ctypes.CDLL(path)
    return [ctypes.cast(getattr(found, f"zmq_{name}"), c_void_p).value for name in _ZMQ]
