"""The KV caches that this node keeps for peers' requests, from their first step until their release."""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from time import perf_counter
from typing import NamedTuple

import numpy as np

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import SequenceRows
from meshmoe.engine.backends.base import Backend
from meshmoe.engine.kvcache.blocks import KvSequence
from meshmoe.engine.kvcache.layout import BLOCK_TOKENS, layer_mask
from meshmoe.engine.remote_interface import PipelineError

_SEQUENCES_MAX = 1024
"""Maximum number of peers' sequences whose KV cache is kept."""

IDLE_S_MAX = 900.0
"""A sequence without a step for this long is closed, in case its release was lost. It exceeds a call's deadline."""

_log = logging.getLogger(__name__)


class SequenceKey(NamedTuple):
    """Identifies a peer's sequence by its home node, its id there, and the layer range computed here."""

    home: NodeId
    name: int
    begin: int
    end: int


class RemoteSequences:
    """The KV caches of peers' sequences, for the layers that this node computes.

    Idle sequences are evicted, least recently used first, whenever the node needs their blocks. The home node finds out
    at its next step, and starts the sequence again. A sequence that is in a running step is never evicted.

    A release can arrive while a step runs, or overtake one that travels through other nodes. So it is remembered, and
    such a sequence is closed when that step ends. At most `_SEQUENCES_MAX` are kept. This object belongs to the compute
    thread.

    Attributes:
        busy: The sequences that are checked out.
    """

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._relay = backend.relay
        self._idle: OrderedDict[SequenceKey, KvSequence] = OrderedDict()
        """The sequences that are between two steps, least recently used first."""
        self._idle_since_s: dict[SequenceKey, float] = {}
        self.busy = set[SequenceKey]()
        self._released: OrderedDict[tuple[NodeId, int], None] = OrderedDict()
        """The home node and the name of the latest sequences that have been released."""
        for own in (backend.blocks, backend.blocks.states):
            if own is not None:
                own.reclaim = self.reclaim

    def __len__(self) -> int:
        return len(self._idle)

    def enter(self, key: SequenceKey, rows: SequenceRows, call: int = 0) -> KvSequence:
        """Check a sequence out for the step of ``call``, until `leave`. One that cannot be prepared is closed.

        Raises:
            PipelineError: Its prefix is not cached, or a later step has overtaken this one.
        """
        is_new = key not in self._idle
        if is_new:
            sequence = self._backend.sequence(rows.long, layers=layer_mask(key.begin, key.end))
            sequence.origin = key.home, key.name
        elif call < self._idle[key].call:  # It was given up, and would overwrite what later calls have written.
            raise PipelineError("a later step of this sequence has been computed")
        else:
            sequence = self._check_out(key)
        try:
            if is_new and rows.length and not rows.first:
                sequence.share(rows.digests[: rows.length // BLOCK_TOKENS])
            _prepare(sequence, rows)
        except BaseException:
            sequence.close()
            raise
        sequence.call = call
        self.busy.add(key)
        return sequence

    def leave(self, key: SequenceKey, sequence: KvSequence, call: int = 0, *, relays: bool = True) -> None:
        """Return a sequence after the step of ``call``, keeping its KV cache. If it ``relays``, the relay gets it."""
        self.busy.discard(key)
        if (key.home, key.name) in self._released:
            _archive_and_close(sequence)
            return
        self._idle[key] = sequence
        self._idle_since_s[key] = perf_counter()
        # The relay would compute the next steps without the group that has a copy.
        if self._relay is not None and relays and not any(one.followers for one in sequence.replicas.values()):
            self._relay.prepare(key, call, sequence)
        sequence.lend(1)
        if len(self._idle) > _SEQUENCES_MAX:
            self.reclaim()

    @contextmanager
    def followed(self, key: SequenceKey, rows: SequenceRows, *, is_new: bool) -> Iterator[KvSequence]:
        """Check a sequence out for a pass of a group's leader. Raises like `enter`.

        A sequence that has missed a pass, or a part of one, may differ from the leader's. So it is closed if the block
        raises, and an earlier one is closed if it ``is_new`` to the group.
        """
        if is_new and key in self._idle:
            self._close(key)
        sequence = self.enter(key, rows)
        try:
            yield sequence
            sequence.publish_new()
        except BaseException:
            self.busy.discard(key)
            sequence.close()
            raise
        self.leave(key, sequence, relays=False)

    def readable(self, key: SequenceKey, tokens: int) -> KvSequence | None:
        """Return a sequence that is between two steps, if a row can attend to its first ``tokens``.

        Read it before the job yields.
        """
        sequence = self._idle.get(key)
        if sequence is None or not sequence.has_window_at(tokens):
            return None
        relayed = None if self._relay is None else self._relay.length_of(key)
        return sequence if tokens <= (sequence.length if relayed is None else relayed) else None

    def reclaim(self) -> bool:
        """Evict the least recently used idle sequence. Returns False if there is none."""
        if not self._idle:
            return False
        self._close(next(iter(self._idle)))
        return True

    def release(self, home: NodeId, name: int | None) -> None:
        """Close a sequence in all of its layer ranges, or with None all sequences of a home node."""
        keys = [key for key in (*self._idle, *sorted(self.busy)) if key.home == home and name in (None, key.name)]
        names = [key.name for key in keys] if name is None else [name]
        for released in names:
            self._released[home, released] = None
        while len(self._released) > _SEQUENCES_MAX:
            self._released.popitem(last=False)
        for key in keys:
            if key in self._idle:
                self._close(key)

    def expire(self) -> None:
        """Close the sequences that have been idle for `IDLE_S_MAX`."""
        oldest_s = perf_counter() - IDLE_S_MAX
        for key in [key for key in self._idle if self._idle_since_s[key] < oldest_s]:
            self._close(key)

    def _check_out(self, key: SequenceKey) -> KvSequence:
        sequence = self._idle.pop(key)
        del self._idle_since_s[key]
        if self._relay is not None:
            self._relay.take_back(key)
        sequence.lend(-1)
        return sequence

    def _close(self, key: SequenceKey) -> None:
        _archive_and_close(self._check_out(key))


def _prepare(sequence: KvSequence, rows: SequenceRows) -> None:
    """Take a sequence back to where a step begins. Raises `PipelineError` if its KV cache does not reach there."""
    if sequence.length >= rows.length:
        sequence.truncate(rows.length)
    if sequence.length != rows.length:
        raise PipelineError("this node no longer has the sequence's KV cache", forgotten=True)
    sequence.set_positions(rows.length, np.array(rows.turned, np.int32).reshape(3, -1))
    if rows.first <= len(sequence.digests):  # After a gap, the digests would name the wrong blocks.
        sequence.digests[rows.first :] = rows.digests
    sequence.publish_new()


def _archive_and_close(sequence: KvSequence) -> None:
    """Close a sequence. No step needs its blocks in the prefix cache, so a failure to put them there is only logged."""
    try:
        sequence.archive()
    except Exception:
        _log.exception("cannot keep a peer's KV blocks in the prefix cache")
    sequence.close()
