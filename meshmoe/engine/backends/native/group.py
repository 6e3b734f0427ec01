"""Tensor parallelism on the leader of a group: it schedules as a single node does, and its followers replay its passes.

``native/source/group/shares.h`` explains how the members divide a layer, and `meshmoe.engine.scheduler.follower` is the
other side. For each *run* of layers, the leader sends a `GroupRun`, all members vote, and then they compute. A decode
pass is one run. A prefill pass is one run per layer, so that decode passes can come between.

A follower that lacks a sequence's KV cache declines, and is then *left out* of that sequence. If a follower fails, the
leader finishes the pass alone, with remote calls for the experts that it lacks. Neither changes a result.

A loop of layers is never split between runs, because followers cannot resume it. For the same reason they are left out
if the group lacks one of its experts.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from ctypes import addressof
from itertools import count
from time import perf_counter
from typing import Annotated, Protocol

import msgspec
import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import CHUNK_ROWS_MAX, STEP_ROWS_MAX, LayerIndex, NodeName, SequenceRows
from meshmoe.engine.backends.batch import Columns, Run, sequence_rows
from meshmoe.engine.kvcache.blocks import BLOCK_TOKENS, KvSequence, Replica
from meshmoe.native.exchange import MEMBERS_MAX, Exchange
from meshmoe.native.library import ModelTable, WorkspaceTable, locked_library

_SHARE_MAX = 1000
SHARE_MIN = 30
"""The share of the fastest member, and the least share of any other."""

_SPEED_HALF_LIFE_S = 0.5
"""After this much compute time, a member's earlier speed counts half."""

_WINDOW_S = 5.0
_WINDOW_STEPS = 32
"""The speedup is measured over decode runs that take at least this long, and are at least this many."""

_GAIN_STEPS = 256
"""The gain of whole decode steps is reported for this many of the latest, once there are `_WINDOW_STEPS`."""

_OWNED_ROWS_MIN = 16
"""The rows per member from which a prefill is divided by rows. Each member then reads the whole trunk."""

type _Work = Annotated[int, Meta(ge=0, lt=1 << 32)]


class GroupPass(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The rows of a forward pass, of which the group computes the layers from ``begin`` up to ``end``."""

    begin: LayerIndex
    end: LayerIndex
    sequences: Annotated[list[tuple[NodeName, bool, SequenceRows]], Meta(min_length=1, max_length=STEP_ROWS_MAX)]
    """Each with its home node, and whether the group sees it for the first time."""
    tokens: Annotated[list[Annotated[int, Meta(ge=-1)]], Meta(max_length=CHUNK_ROWS_MAX)]
    logits: Annotated[list[bool], Meta(max_length=CHUNK_ROWS_MAX)]
    decode: bool


class GroupRun(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Tells followers to compute a pass's layers from ``begin`` up to ``end``. With no layers, it abandons the pass."""

    number: int
    """Identifies the pass."""
    begin: LayerIndex = 0
    end: LayerIndex = 0
    shares: Annotated[list[Annotated[int, Meta(ge=0, le=_SHARE_MAX)]], Meta(max_length=MEMBERS_MAX)] = []
    exchange_work: _Work = 0
    byte_work: _Work = 0
    opens: GroupPass | None = None
    """Sent with a pass's first run."""
    hidden: bytes = b""
    """The float32 input of layer ``begin``, unless the followers have computed it themselves."""
    by_rows: bool = False
    """Whether the members divide the rows instead of the matrices; see ``native/source/group/rows.h``."""


class Layers(Protocol):
    """The part of `meshmoe.engine.backends.native.residents.ResidentExperts` that a group uses."""

    model: ModelTable

    def run(self, workspace: WorkspaceTable, begin: int, end: int) -> int:
        """Compute layers for a batch: see ``meshmoe_run``."""


def compute_run(exchange: Exchange, residents: Layers, workspace: WorkspaceTable | None, run: GroupRun) -> int | None:
    """Vote on a run, and compute it. A follower declines by passing no workspace.

    Returns:
        The result of ``meshmoe_run``. None if nothing was computed, because the group has failed, nobody takes part, or
        no member holds an expert of a loop.
    """
    table = exchange.table
    table.shares[: table.size] = run.shares
    table.exchange_work = run.exchange_work
    table.byte_work = run.byte_work
    table.by_rows = run.by_rows
    voted = exchange.vote(addressof(residents.model), run.begin, run.end, takes_part=workspace is not None)
    if not voted or workspace is None or not any(table.shares[1 : table.size]):
        return None
    model = residents.model
    if model.loop_end and not locked_library().meshmoe_group_holds_loop(
        exchange.address, addressof(model), run.begin, run.end
    ):
        return None
    stop = workspace.stop
    workspace.stop = None
    workspace.group = exchange.address
    try:
        return residents.run(workspace, run.begin, run.end)
    finally:
        workspace.stop = stop
        workspace.group = None


class StepGain:
    """Measures how much faster a group makes the whole decode steps of a response.

    A step lasts from one pass of a sequence to its next. It includes what the group does not divide: the output head,
    sampling, and the other stages of a pipeline.

    Attributes:
        speedup: The estimated time of recent steps without the followers, divided by their measured time. None until
            there were enough.
    """

    def __init__(self) -> None:
        self.speedup: float | None = None
        self._saved_s = 0.0
        self._steps: deque[tuple[float, float]] = deque()
        """The measured time of each recent step, and the time that the group has saved in it."""
        self._steps_s = 0.0
        self._steps_saved_s = 0.0

    def save(self, saved_s: float) -> None:
        """Record by how much the followers have shortened a run."""
        self._saved_s += saved_s

    def mark(self, now_s: float, before: tuple[float, float] | None) -> tuple[float, float]:
        """Record that a sequence begins a decode step. ``before`` is the result for its previous one, if any."""
        if before is not None:
            self._add(now_s - before[0], self._saved_s - before[1])
        return now_s, self._saved_s

    def _add(self, step_s: float, saved_s: float) -> None:
        self._steps.append((step_s, saved_s))
        self._steps_s += step_s
        self._steps_saved_s += saved_s
        if len(self._steps) > _GAIN_STEPS:
            step_s, saved_s = self._steps.popleft()
            self._steps_s -= step_s
            self._steps_saved_s -= saved_s
        if len(self._steps) >= _WINDOW_STEPS and self._steps_s > 0:
            self.speedup = 1 + self._steps_saved_s / self._steps_s


class Leader:
    """Leads a group. It belongs to the compute thread, but other threads may read its attributes.

    Attributes:
        exchange: The connections.
        members: The members' names, beginning with this node's.
        layers: The layers that the group computes.
        shares: Each member's share of the work, which follows its measured speed.
        speedup: The estimated time of recent decode runs on this node alone, divided by their measured time. None until
            there were enough.
        speedup_min: Below this, a pipeline would be faster. It is less than 1 if that needs slower nodes too.
        gain: The speedup of whole decode steps, which is what a user gets.
        bypassed_until_s: The ``perf_counter()`` time until which new requests bypass the group.
    """

    def __init__(
        self,
        exchange: Exchange,
        members: Sequence[NodeId],
        layers: range,
        speeds: Sequence[float],
        link: tuple[float, float],
        on_trouble: Callable[[], None],
    ) -> None:
        """Begin to lead. ``speeds`` has the bytes/s at which each member is expected to read weights.

        ``link`` has the seconds per exchange and per byte on the slowest link; zeros make the group divide everything.
        ``on_trouble`` is called after each run once an exchange has failed, or while the group `is_too_slow`.
        """
        self.exchange = exchange
        self.members = tuple(members)
        self.layers = layers
        self.speedup: float | None = None
        self.speedup_min = 1.0
        self.gain = StepGain()
        self.bypassed_until_s = 0.0
        self._link = link
        self._on_trouble = on_trouble
        self._numbers = count()
        self._speeds = list(speeds)
        self._reported = [(0, 0)] * len(members)
        self._window: deque[tuple[float, float]] = deque()
        """The measured time of each recent decode run, and its estimated time on this node alone."""
        self._took_s = self._alone_s = 0.0
        self._cold_runs = 0
        """The decode runs that are still to be left out of the window."""
        self.shares = self._shares()

    @property
    def followers(self) -> int:
        """The mask of the followers' ranks."""
        return (1 << len(self.members)) - 2

    @property
    def is_too_slow(self) -> bool:
        """Whether the measured speedup is below ``speedup_min``."""
        return self.speedup is not None and self.speedup < self.speedup_min

    def forget_speedup(self) -> None:
        """Measure the speedup anew, after some runs that bring new weights into memory. Any thread may call this."""
        self._cold_runs = _WINDOW_STEPS
        self.speedup = None

    def bypass(self, duration_s: float) -> None:
        """Have new requests bypass the group for a while, and measure its speedup anew. Any thread may call this."""
        self.bypassed_until_s = perf_counter() + duration_s
        self._cold_runs = 1
        self.speedup = None

    def open(
        self, columns: Columns, runs: Sequence[Run], begin: int, end: int, loop: range = range(0)
    ) -> SharedPass | None:
        """Begin a pass in which this node computes these layers. Returns None if the group has none of them."""
        layers = range(max(begin, self.layers.start), min(end, self.layers.stop))
        if layers.stop in loop[1:]:
            layers = range(layers.start, loop.start)
        return SharedPass(self, next(self._numbers), columns, runs, layers) if layers else None

    def lacks(self, sequence: KvSequence) -> bool:
        """Return whether a follower is without the KV cache of a sequence that this node has computed."""
        return any(one.group is not self or one.followers != self.followers for one in sequence.replicas.values())

    def terms(self, followers: int) -> tuple[list[int], int, int]:
        """Return the ``shares``, ``exchange_work`` and ``byte_work`` of a run with the followers in a mask."""
        shares = [share * ((followers | 1) >> rank & 1) for rank, share in enumerate(self.shares)]
        exchange_work, byte_work = (min((1 << 32) - 1, round(seconds * self._speeds[0])) for seconds in self._link)
        return shares, exchange_work, byte_work

    def measure(self, took_s: float, alone_s: float, *, decode: bool) -> None:
        """Record a run, and adapt the shares to the speeds that the members have reported in their votes."""
        if self.exchange.table.failure or self.is_too_slow:
            self._on_trouble()
        for rank, (work, work_ns) in enumerate(self._reported):
            member = self.exchange.table.members[rank]
            self._reported[rank] = member.work, member.work_ns
            if member.work > work and (worked_s := (member.work_ns - work_ns) / 1e9) > 0:
                weight = 1 - 0.5 ** (worked_s / _SPEED_HALF_LIFE_S)
                self._speeds[rank] += weight * ((member.work - work) / worked_s - self._speeds[rank])
        self.shares = self._shares()
        self.gain.save(alone_s - took_s)
        if self._cold_runs > 0:
            self._cold_runs -= decode
            self._window.clear()
            self._took_s = 0.0
            self._alone_s = 0.0
        elif decode:
            self._window.append((took_s, alone_s))
            self._took_s += took_s
            self._alone_s += alone_s
            while len(self._window) > _WINDOW_STEPS and self._took_s > _WINDOW_S:
                self.speedup = self._alone_s / self._took_s
                took_s, alone_s = self._window.popleft()
                self._took_s -= took_s
                self._alone_s -= alone_s

    def _shares(self) -> list[int]:
        fastest = max(self._speeds)
        return [max(SHARE_MIN, round(_SHARE_MAX * speed / fastest)) for speed in self._speeds]


class SharedPass:
    """The leader's side of one forward pass in a group. It must be closed.

    Attributes:
        known_layer: The layer whose input the followers have; -1 for none.
        followers_share: The fraction of the last run's work that the followers did.
        own_bytes, own_s: The weights that this node has read in that run, and its time for them; 0 unless it decoded.
    """

    def __init__(self, leader: Leader, number: int, columns: Columns, runs: Sequence[Run], layers: range) -> None:
        self._leader = leader
        self._number = number
        self._columns = columns
        self._runs = runs
        self._layers = layers
        self._replicas: list[Replica] = []
        self._followers = 0
        self._next = layers.start
        self.followers_share = 0.0
        self.own_bytes = 0
        self.own_s = 0.0
        self.known_layer = 0 if min(columns.token) >= 0 else -1

    def run(
        self,
        residents: Layers,
        workspace: WorkspaceTable,
        begin: int,
        end: int,
        hidden: Callable[[], NDArray[np.float32]],
    ) -> int:
        """Compute some layers like `Layers.run`. ``hidden`` returns the input of the first."""
        leader = self._leader
        layers = self._layers
        table = self._leader.exchange.table
        self.followers_share = 0.0
        self.own_bytes = 0
        self.own_s = 0.0
        if begin < layers.start:
            return residents.run(workspace, begin, min(end, layers.start))
        # A loop may return to the first layer.
        opens = self._describe() if begin == layers.start and not self._replicas else None
        decode = self._columns.decode[0]
        if table.failure or not self._followers or begin >= layers.stop:
            return residents.run(workspace, begin, end)
        model = residents.model
        next_cut = model.loop_end if model.loop_begin <= begin < model.loop_end else begin + 1
        run = GroupRun(
            self._number,
            begin,
            min(end, layers.stop) if decode else next_cut,
            *leader.terms(self._followers),
            opens,
            b"" if begin == self.known_layer else hidden().tobytes(),
            not decode and len(self._columns.token) >= _OWNED_ROWS_MIN * (1 + self._followers.bit_count()),
        )
        began_s = perf_counter()
        before = (table.own_work, table.all_work, table.own_ns, table.waited_ns)
        sent_bytes = table.sent_bytes
        leader.exchange.trade(msgspec.msgpack.encode(run), to=self._followers)
        found = compute_run(leader.exchange, residents, workspace, run)
        took_s = perf_counter() - began_s
        self._columns.stats[0].sent_bytes += table.sent_bytes - sent_bytes
        own, total, own_ns, waited_ns = (
            now - then
            for now, then in zip((table.own_work, table.all_work, table.own_ns, table.waited_ns), before, strict=True)
        )
        alone_s = took_s + (own_ns * (total - own) / max(1, own) - waited_ns) / 1e9
        leader.measure(took_s, alone_s, decode=decode and found is not None)
        self._keep(0 if table.failure else sum(1 << rank for rank in range(1, table.size) if table.shares[rank]))
        if found is None:
            self.close()
            return residents.run(workspace, begin, end)
        if decode:
            self.own_bytes = own
            self.own_s = own_ns / 1e9
        self.followers_share = (total - own) / max(1, total)
        self.known_layer = found
        self._next = abs(found)
        if self._next > run.end:  # Memory ran out, and the followers are in the middle of a layer.
            leader.exchange.interrupt()
        return found

    def close(self) -> None:
        """End the pass. If it has not reached the group's last layer, the followers drop its sequences."""
        if self._followers and self._next != self._layers.stop:
            self._leader.exchange.trade(msgspec.msgpack.encode(GroupRun(self._number)), to=self._followers)
            self._keep(0)

    def _describe(self) -> GroupPass:
        """Describe the pass, and keep the followers that have all of its sequences."""
        leader = self._leader
        columns = self._columns
        key = (self._layers.start, self._layers.stop)
        followers = 0 if any(columns.ahead) else leader.followers
        sequences: list[tuple[str, bool, SequenceRows]] = []
        for sequence, first, last, position in self._runs:
            replica = sequence.replicas.get(key)
            is_new = replica is None or replica.group is not leader
            if replica is None or is_new:
                replica = sequence.replicas[key] = Replica(leader, leader.followers)
            # Draft tokens may be taken back, so a decode step names only the blocks of the steps that have ended.
            named = sequence.length if columns.decode[0] else position + last - first
            digests = sequence.digests[replica.digests_sent : named // BLOCK_TOKENS]
            sent = replica.digests_sent
            replica.digests_sent += len(digests)
            home, name = sequence.origin or (leader.members[0], sequence.name)
            sequences.append((home, is_new, sequence_rows(sequence, name, position, last - first, sent, digests)))
            replica.step_mark = leader.gain.mark(perf_counter(), replica.step_mark) if columns.decode[0] else None
            self._replicas.append(replica)
            followers &= replica.followers
        self._keep(followers)
        return GroupPass(*key, sequences, list(columns.token), list(columns.logits), columns.decode[0])

    def _keep(self, followers: int) -> None:
        """Leave all followers outside a mask out of the pass, and out of its sequences."""
        self._followers = followers
        for replica in self._replicas:
            replica.followers &= followers
