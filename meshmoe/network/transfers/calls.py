"""Calls to peers: converting hidden states to and from frames, and tracking the calls in flight.

Tensors travel as raw frames. The frame of a large outgoing tensor is a view of its memory, so the caller must not write
to the tensor until the transport has released the frame (in practice, never again). Small tensors are copied, which is
faster than making a view. A received frame can have any alignment, and kernels choose their code path by alignment, so
computing on it directly could change the last bits of a result. Received bytes are therefore always copied into fresh
memory aligned to 64 bytes.

An answer is accepted only from a peer that was asked. When a peer dies, all calls to it fail at once, without waiting
for their deadlines.
"""

from __future__ import annotations

import ctypes
import math
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any, NamedTuple, Protocol

import torch
import trio
from torch import Tensor

from meshmoe.core.errors import OverloadedError, PeerError, WireError
from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import PARCEL_BYTES_MAX, Message
from meshmoe.engine.backends.native.relay import RelayAnswer
from meshmoe.engine.remote_interface import LayerCall
from meshmoe.network.transfers.holder_choice import choose_holders
from meshmoe.network.transfers.peer_times import DEADLINE_S_MIN, PeerTimes
from meshmoe.tasks import run_soon
from meshmoe.transport.codec import Decoded, Frame, TensorDtype, TensorFrame, TensorHeader
from meshmoe.transport.messages import ExpertCall, ExpertRows

REPLY_HEADER_BYTES = 48
"""Bytes of a reply besides its tensor, for the statistics."""

_CALL_BYTES_MAX = PARCEL_BYTES_MAX // 2
"""The most hidden states in one reply. A holder refuses a call whose reply exceeds a parcel, and blames the caller."""


def row_bytes(hidden: Tensor) -> int:
    """Return the bytes that one row moves, counting both directions."""
    return 2 * hidden.shape[1] * hidden.element_size()


def split_call(call: LayerCall) -> list[LayerCall]:
    """Divide a call into parts that fit in a message, in order. An expert is divided only if it does not fit alone."""
    rows_max = _CALL_BYTES_MAX // (call.hidden.shape[1] * call.hidden.element_size())
    if sum(map(len, call.rows.values())) <= rows_max:
        return [call]
    parts = list[dict[int, list[int]]]()
    left = 0
    for expert, rows in call.rows.items():
        for first in range(0, len(rows), rows_max):
            piece = rows[first : first + rows_max]
            if len(piece) > left:
                parts.append({})
                left = rows_max
            parts[-1][expert] = piece
            left -= len(piece)
    return [call._replace(rows=rows) for rows in parts]


def rows_to_send(hidden: Tensor, rows: Mapping[int, Sequence[int]]) -> tuple[TensorFrame, list[ExpertRows]]:
    """Select the distinct rows that the experts need, and renumber each expert's rows to match.

    Args:
        hidden: ``[T, H]`` contiguous.
        rows: For each expert its rows of ``hidden``, in the order in which the caller expects their outputs.

    Returns:
        The ``[U, H]`` frame, and the experts with their rows for the message.
    """
    experts = sorted(rows)
    distinct = sorted({row for numbers in rows.values() for row in numbers})
    count = len(distinct)
    wanted = []
    position: dict[int, int] = {}
    for expert in experts:
        numbers = rows[expert]
        if list(numbers) == distinct:  # An empty list stands for all rows, once each and in ascending order.
            wanted.append(ExpertRows(expert, []))
        else:
            position = position or {row: i for i, row in enumerate(distinct)}
            wanted.append(ExpertRows(expert, [position[row] for row in numbers]))
    if count == hidden.shape[0]:
        return pack_tensor(hidden), wanted
    return pack_tensor(hidden[torch.tensor(distinct)]), wanted


def read_outputs(decoded: Decoded[Message], peer: NodeId, counts: Sequence[int], hidden: Tensor) -> list[Tensor]:
    """Validate an `ExpertReply` to a call with input ``[T, H]``, and split it into each expert's ``counts`` rows.

    Raises:
        WireError: The reply does not answer the call.
    """
    if decoded.tensor is None:
        raise WireError(f"reply from {peer} has no tensor")
    outputs = unpack_tensor(decoded.tensor)
    if outputs.shape != (sum(counts), hidden.shape[1]) or outputs.dtype != hidden.dtype:
        raise WireError(f"reply from {peer} is {list(outputs.shape)} {outputs.dtype}, not what was asked for")
    if not is_finite(outputs):
        raise WireError(f"reply from {peer} contains NaN or infinite values")
    if len(counts) == 1:
        return [outputs]
    return list(outputs.split_with_sizes(list(counts)))


ALIGNMENT_BYTES = 64
"""A cache line, and the widest vector register; torch's CPU allocator promises as much (c10::gAlignment)."""

_COPIED_BYTES_MAX = 16 << 10

_DTYPE_OF_CODE: dict[TensorDtype, torch.dtype] = {"f32": torch.float32, "f16": torch.float16, "bf16": torch.bfloat16}
_CODE_OF_DTYPE: dict[torch.dtype, TensorDtype] = {dtype: code for code, dtype in _DTYPE_OF_CODE.items()}

if sys.byteorder != "little":
    raise ImportError("meshmoe.network.transfers.calls: tensors travel little-endian, and this machine is big-endian")


def pack_tensor(tensor: torch.Tensor) -> TensorFrame:
    """Describe a tensor and make its memory a frame, without copying where it is large.

    Args:
        tensor: Two-dimensional, contiguous, on the CPU, of dtype float32, float16 or bfloat16, and not empty.

    Returns:
        The frame, which keeps the tensor's memory alive.

    Raises:
        ValueError: The tensor is not of that kind (a mistake of the caller, not of a peer).
    """
    code = _CODE_OF_DTYPE.get(tensor.dtype)
    plain = tensor.ndim == 2 and tensor.is_contiguous() and tensor.device.type == "cpu" and tensor.numel() > 0
    if code is None or not plain:
        raise ValueError(
            f"cannot send a tensor {tuple(tensor.shape)} of {tensor.dtype} on {tensor.device}, strides"
            f" {tensor.stride()}: it must be contiguous, 2-D, on the CPU, not empty, float32, float16 or bfloat16"
        )
    rows, columns = tensor.shape
    if (size_bytes := tensor.nbytes) <= _COPIED_BYTES_MAX:
        return TensorFrame(TensorHeader(code, rows, columns), ctypes.string_at(tensor.data_ptr(), size_bytes))
    # numpy has no bfloat16, but bytes are bytes: every dtype leaves as uint8.
    view = tensor.detach().view(torch.uint8).numpy().data.cast("B")
    return TensorFrame(TensorHeader(code, rows, columns), view)


def unpack_tensor(frame: TensorFrame) -> torch.Tensor:
    """Copy a received tensor into fresh private memory, aligned to `ALIGNMENT_BYTES`.

    Raises:
        WireError: The frame's length is not what its header says.
    """
    header, data = frame
    if _size_bytes(data) != header.size_bytes:
        raise WireError(f"tensor frame of {_size_bytes(data)} bytes where {header} needs {header.size_bytes}")
    tensor = torch.empty((header.rows, header.columns), dtype=_DTYPE_OF_CODE[header.dtype])
    assert tensor.data_ptr() % ALIGNMENT_BYTES == 0, "torch's CPU allocator aligns to 64 bytes"
    if header.size_bytes <= _COPIED_BYTES_MAX:
        ctypes.memmove(tensor.data_ptr(), bytes(data), header.size_bytes)
    else:
        tensor.view(torch.uint8).numpy().data.cast("B")[:] = data
    return tensor


def is_finite(tensor: torch.Tensor) -> bool:
    """Return whether no value is NaN or infinite. Checking the extremes is ten times faster than `torch.isfinite`."""
    return all(map(math.isfinite, torch.aminmax(tensor)))


def is_of(header: TensorHeader, dtype: torch.dtype) -> bool:
    """Return whether a tensor header describes values of ``dtype``."""
    return _DTYPE_OF_CODE[header.dtype] is dtype


def _size_bytes(data: Frame) -> int:
    return data.nbytes if isinstance(data, memoryview) else len(data)


class MeshKnowledge(Protocol):
    """The view of the mesh that the client and the server need."""

    @property
    def node(self) -> NodeId:
        """This node's name."""

    def holders(self, expert: ExpertId) -> Sequence[NodeId]:
        """Return the reachable peers that hold ``expert``, excluding this node."""

    def is_lost(self, expert: ExpertId) -> bool:
        """Return whether no node has ``expert`` any more."""

    def call_time_s(self, peer: NodeId, payload_bytes: int) -> float:
        """Estimate how long ``peer`` takes to answer a call that moves ``payload_bytes`` in total."""

    async def wait_changed(self) -> None:
        """Wait until anything about holders has changed."""


class Home(NamedTuple):
    """Access to this node's own experts, which may include some that were loaded after a call began."""

    has: Callable[[ExpertId], bool]
    compute: Callable[[LayerCall], Awaitable[dict[int, Tensor]]]


@dataclass(frozen=True, slots=True)
class CallTimeouts:
    """Timeouts for expert calls.

    Attributes:
        attempt_s: How long to wait for one holder to answer a decode call, or four times the expected time if that is
            more. It is well above the pauses of a busy but healthy machine. If another holder exists, the peer's
            measured times give a shorter deadline (`meshmoe.network.transfers.peer_times`). Calls to a dead peer fail
            at once.
        prefill_attempt_s: The same for a prefill chunk, which has hundreds of rows.
        total_s: How long one request may spend, over all its layers, on retries and on waiting for experts without a
            holder. It covers detecting a failure and the repair that follows.
        backoff_s: The pause after every holder has failed, before they are tried again.
    """

    attempt_s: float = 2.0
    prefill_attempt_s: float = 10.0
    total_s: float = 60.0
    backoff_s: float = 0.1


type Holders = Mapping[int, Sequence[NodeId]]
"""For each expert that this node lacks in a layer, the peers that may be asked for it; at least one."""


def plan_calls(
    layer: int,
    counts: Mapping[int, int],
    size_bytes: int,
    holders: Holders,
    mesh: MeshKnowledge,
    times: PeerTimes,
    patience: CallTimeouts,
    *,
    decode: bool,
) -> tuple[dict[NodeId, list[int]], float]:
    """Assign a layer's missing experts to peers, and return the assignment with its timeout in seconds.

    ``counts`` has the number of rows of each expert, and each row moves ``size_bytes``.
    """
    chosen = choose_holders(counts, holders, lambda peer, rows: mesh.call_time_s(peer, rows * size_bytes))
    budget_s = patience.attempt_s if decode else patience.prefill_attempt_s
    # Giving up on a peer early helps only if another one can take over.
    if decode and all(len(mesh.holders(ExpertId(layer, expert))) > 1 for expert in holders):
        budget_s = max(times.deadline_s(peer, budget_s) for peer in chosen)
    for peer, experts in chosen.items():
        budget_s = max(budget_s, 4 * mesh.call_time_s(peer, sum(map(counts.__getitem__, experts)) * size_bytes))
    return chosen, budget_s


class PeerGoneError(PeerError):
    """The peer died or left before it answered."""


class LateError(PeerError):
    """The peer has not answered in time."""


class Question(NamedTuple):
    """A call in flight.

    Attributes:
        peers: The nodes that may answer. The call fails if any of them dies.
        expires_s: The deadline, on trio's clock.
        settle: Called once, on any thread, with the node that answered or failed and the outcome. It must not raise.
        what: What was asked for, as the status shows it.
        sent_s: ``trio.current_time()`` when it was sent.
    """

    peers: Sequence[NodeId]
    expires_s: float
    settle: Callable[[NodeId, Any], None]
    what: str = ""
    sent_s: float = math.inf


class PendingCall:
    """A call whose outcome a trio task waits for with `answer`."""

    def __init__(self, calls: CallTable, peer: NodeId, what: str = "experts") -> None:
        self._trio = trio.lowlevel.current_trio_token()
        self._clock = trio.lowlevel.current_clock()
        self._arrived = trio.Event()
        self._result: Decoded[Message] | PeerError | None = None
        self.peer = peer
        self.sent_s = trio.current_time()
        self.answered_s = math.inf
        self.id = calls.begin(Question([peer], math.inf, self._settle, what, self.sent_s))

    async def answer(self) -> Decoded[Message]:
        """Wait for the answer; the caller bounds the wait.

        Raises:
            PeerGoneError: The peer died or left meanwhile.
        """
        await self._arrived.wait()
        assert self._result is not None
        if isinstance(self._result, PeerError):
            raise self._result
        return self._result

    def _settle(self, _: NodeId, result: Decoded[Message] | PeerError) -> None:
        self._result = result
        self.answered_s = self._clock.current_time()
        run_soon(self._trio, self._arrived.set)


_PENDING_MAX = 4096


class CallTable:
    """All calls in flight, by id. Thread-safe, except for `open` and `expire`, which need the trio thread.

    Attributes:
        basis: The digest of this node's weights and arithmetic, sent with every call; empty until the model is loaded.
    """

    def __init__(self, first_id: int = 1) -> None:
        self.basis = b""
        self._questions: dict[int, Question] = {}
        self._ids = count(first_id)
        self._begun: Callable[[], None] | None = None
        """Wakes `expire` while it is idle."""

    def __len__(self) -> int:
        return len(self._questions)

    def __contains__(self, number: int) -> bool:
        return number in self._questions

    def pending(self) -> list[Question]:
        """Return the calls in flight, oldest first."""
        return list(self._questions.copy().values())

    def open(self, peer: NodeId, what: str = "experts") -> PendingCall:
        """Register a call to ``peer`` that a task can wait for. Always `end` it. Raises like `begin`."""
        return PendingCall(self, peer, what)

    def begin(self, question: Question) -> int:
        """Register a call and return its id.

        Raises:
            OverloadedError: Too many calls are in flight.
        """
        if len(self._questions) >= _PENDING_MAX:
            raise OverloadedError(f"{_PENDING_MAX} calls to peers are under way already: try again in a moment")
        number = next(self._ids)
        self._questions[number] = question
        if (begun := self._begun) is not None:
            begun()
        return number

    def end(self, number: int) -> bool:
        """Remove a call, and return whether it was still pending. A late answer to it is then ignored."""
        return self._questions.pop(number, None) is not None

    def settle(self, number: int, sender: NodeId, outcome: Decoded[Message] | RelayAnswer | PeerError) -> bool:
        """Deliver the outcome of a call.

        Returns:
            False if no call waits for this answer from this sender: it is late, a duplicate, or forged.
        """
        question = self._questions.get(number)
        if question is None or sender not in question.peers or not self.end(number):
            return False
        question.settle(sender, outcome)
        return True

    def message(
        self, number: int, call: LayerCall, experts: Sequence[int], budget_s: float
    ) -> tuple[ExpertCall, TensorFrame]:
        """Build the message and the tensor frame that ask a peer for some of a layer's experts."""
        frame, wanted = rows_to_send(call.hidden, {expert: call.rows[expert] for expert in experts})
        return ExpertCall(number, call.layer, wanted, max(1, int(budget_s * 1000)), call.decode, self.basis), frame

    async def expire(self, on_trio: Callable[[Callable[[], None]], None]) -> None:
        """Fail calls that pass their deadline, until cancelled. ``on_trio`` runs a function on the trio thread."""
        while True:
            begun = trio.Event()
            self._begun = partial(on_trio, begun.set)
            if not self._questions:
                await begun.wait()
            self._begun = None
            while self._questions:
                now_s = trio.current_time()
                first_s = math.inf
                for number, question in list(self._questions.items()):
                    if question.expires_s > now_s:
                        first_s = min(first_s, question.expires_s)
                    else:
                        peer = question.peers[0]
                        self.settle(number, peer, LateError(f"{peer} did not answer in time"))
                await trio.sleep(min(first_s - now_s, DEADLINE_S_MIN))  # no new call can expire sooner

    def fail_peer(self, peer: NodeId, reason: str) -> None:
        """Fail every call that involves ``peer``."""
        for number in list(self._questions):
            self.settle(number, peer, PeerGoneError(f"{peer} {reason}"))


_RECENT_KEPT = 8192


class CallTimes(NamedTuple):
    """The number of recent decode calls, and their median and 99th percentile in seconds (0 if there were none)."""

    calls: int
    p50_s: float
    p99_s: float


class CallLatency:
    """Records the latency of decode calls, for the status."""

    def __init__(self) -> None:
        self._recent: deque[tuple[float, float]] = deque(maxlen=_RECENT_KEPT)

    def note(self, took_s: float, now_s: float) -> None:
        """Record an answered call. Thread-safe."""
        self._recent.append((now_s, took_s))

    def since(self, begin_s: float) -> CallTimes:
        """Summarize the calls answered since ``begin_s``, limited to the last 8,192."""
        took_s = sorted(took_s for at_s, took_s in list(self._recent) if at_s >= begin_s)
        if not took_s:
            return CallTimes(0, 0.0, 0.0)
        return CallTimes(len(took_s), took_s[len(took_s) // 2], took_s[int(0.99 * (len(took_s) - 1))])
