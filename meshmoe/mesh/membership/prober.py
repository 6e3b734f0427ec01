"""Probes: this node's own, and those it makes for others.

One probe of a member, SWIM section 4.1 with Lifeguard's nacks::

    0          retry      timeout                         window * (1 + health)
    |- Probe --|- Probe --|- Probe, ProbeRequest to 3 --- ... -| silent: accuse
                             helper: Probe ... 80 % of the rest: ProbeNack

Any ack ends it, the target's own or a helper's. While the target's connection stands, it is busy rather than silent.
The probe then stays open, and is repeated only once per window, because a connection loses nothing and every message
makes the target busier. There is at most one probe of a member at a time. `Prober` reads in this order: a probe from
its beginning to its end, what its target does, what a helper does.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Message
from meshmoe.mesh.membership.context import Local, Timer, TimerKind
from meshmoe.mesh.membership.events import Send
from meshmoe.mesh.membership.messages import (
    Member,
    MemberNews,
    MemberState,
    MemberUpdate,
    Probe,
    ProbeAck,
    ProbeNack,
    ProbeRequest,
)
from meshmoe.mesh.membership.table import MemberTable

_ATTEMPTS_MAX = 255
_ID_LIMIT = 1 << 32
_OVER_MAX = 64
"""Probes without an answer that are remembered in case it comes late."""


@dataclass(slots=True)
class _OwnProbe:
    target: NodeId
    generation: int
    started_s: float
    ends_s: float
    sent_s: list[float] = field(default_factory=list)
    helpers: frozenset[NodeId] = frozenset()
    nacks: set[NodeId] = field(default_factory=set)
    is_final: bool = False
    heard_s: float = -math.inf


@dataclass(slots=True)
class _IndirectProbe:
    asker: NodeId
    asker_id: int
    target: NodeId
    generation: int
    attempts: int = 0


class Prober:
    """Probes in flight. Ids are unique among own and indirect probes together, so one ack finds its one cause."""

    def __init__(self, local: Local, table: MemberTable) -> None:
        self._local = local
        self._table = table
        self._probes: dict[int, _OwnProbe] = {}
        self._probe_of: dict[NodeId, int] = {}
        self._indirect: dict[int, _IndirectProbe] = {}
        self._over: dict[int, NodeId] = {}
        self._last_id = local.rng.randrange(_ID_LIMIT)

    def interval_s(self, now: float) -> float:
        """Time between the beginnings of two probes: stretched by local health."""
        return self._local.config.probe_interval_s * (1 + self._local.awareness.score(now))

    def window_s(self, now: float) -> float:
        """Time for an answer: stretched by local health."""
        return self._local.config.probe_window_s * (1 + self._local.awareness.score(now))

    def next(self, now: float) -> None:
        """Begin the probe of the member whose turn it is."""
        members = self._table.members
        target = self._table.rotation.next(lambda node: members[node].state.present and node not in self._probe_of)
        if target is not None:
            self.start(members[target], now)

    def start(self, member: Member, now: float) -> None:
        """Begin a probe of a member that has none."""
        if member.node in self._probe_of:
            return
        probe_id = self._next_id()
        probe = _OwnProbe(member.node, member.generation, now, now + self.window_s(now))
        self._probes[probe_id] = probe
        self._probe_of[member.node] = probe_id
        self._local.timers.set(Timer(TimerKind.END, probe_id), probe.ends_s)
        self._send_attempt(probe_id, probe, now)

    def confirm_exit(self, member: Member, now: float) -> None:
        """Give a member whose port is closed one short probe, after which it is dead without a suspicion.

        Helpers are asked at once, because a firewall that rejects only this node looks the same.
        """
        if member.node in self._probe_of:
            self._drop(self._probe_of[member.node])
        self.start(member, now)
        probe_id = self._probe_of[member.node]
        probe = self._probes[probe_id]
        probe.is_final = True
        probe.ends_s = now + self._local.config.probe_timeout_s
        self._local.timers.set(Timer(TimerKind.END, probe_id), probe.ends_s)
        self._ask_helpers(probe_id, probe, now)

    def _send_attempt(self, probe_id: int, probe: _OwnProbe, now: float) -> None:
        self._send_probe(probe_id, probe.target, probe.generation, len(probe.sent_s))
        probe.sent_s.append(now)
        again_s = now + self._local.config.probe_retry_s
        if again_s < probe.ends_s and len(probe.sent_s) < _ATTEMPTS_MAX:
            self._local.timers.set(Timer(TimerKind.RETRY, probe_id), again_s)

    def retry(self, probe_id: int, now: float) -> None:
        """Send an unanswered probe again, and ask for help once its timeout is over, unless its target is busy."""
        probe = self._probes[probe_id]
        if not probe.is_final and self._local.is_connected(probe.target):
            self._local.timers.set(Timer(TimerKind.RETRY, probe_id), now + self._local.config.probe_timeout_s)
            return
        if not probe.helpers and now - probe.started_s >= self._local.config.probe_timeout_s:
            self._ask_helpers(probe_id, probe, now)
        self._send_attempt(probe_id, probe, now)

    def _ask_helpers(self, probe_id: int, probe: _OwnProbe, now: float) -> None:
        candidates = self._table.present(but=probe.target, alive_only=True)
        chosen = self._local.rng.sample(candidates, min(self._local.config.indirect_probes, len(candidates)))
        probe.helpers = frozenset(chosen)
        budget_ms = max(1, int((probe.ends_s - now) * 1000))
        for helper in chosen:
            self.send(helper, ProbeRequest(probe_id, probe.target, probe.generation, budget_ms, self.news()))

    def heard(self, sender: NodeId, now: float) -> None:
        """Any message came. The sender's event loop does not hang then, even if a probe still waits in its backlog."""
        if sender in self._probe_of:
            self._probes[self._probe_of[sender]].heard_s = now

    def acked(self, sender: NodeId, generation: int, ack: ProbeAck, now: float) -> None:
        """An ack came: for an own probe (from the target or a helper), or for one made for somebody else."""
        indirect = self._indirect.get(ack.id)
        if indirect is not None:
            if sender == indirect.target and generation == indirect.generation:
                self.end_indirect(ack.id)
                self.send(indirect.asker, ProbeAck(indirect.asker_id, ack.incarnation, updates=self.news()))
            return
        probe = self._probes.get(ack.id)
        if probe is None:
            self._acked_late(sender, generation, ack, now)
            return
        if not (sender in probe.helpers or (sender == probe.target and generation == probe.generation)):
            return
        if sender == probe.target and ack.attempt < len(probe.sent_s):
            self._table.meters[sender].add(now - probe.sent_s[ack.attempt])
        self._drop(ack.id)
        self._local.awareness.answered()
        self._table.answered(probe.target, probe.generation, ack.incarnation, now)

    def _acked_late(self, sender: NodeId, generation: int, ack: ProbeAck, now: float) -> None:
        """Count a late ack as proof that the member is alive, which revives a dead one."""
        if self._over.get(ack.id) == sender:
            del self._over[ack.id]
            self._table.answered(sender, generation, ack.incarnation, now)

    def nacked(self, sender: NodeId, nack: ProbeNack) -> None:
        """A helper is there, but the target has not answered it either."""
        probe = self._probes.get(nack.id)
        if probe is not None and sender in probe.helpers:
            probe.nacks.add(sender)

    def end(self, probe_id: int, now: float) -> None:
        """Nobody answered. Accuse the target, unless it seems to be only busy."""
        probe = self._probes[probe_id]
        if self._is_busy(probe, now):
            probe.is_final = False
            self._local.timers.set(Timer(TimerKind.END, probe_id), now + self._local.config.probe_timeout_s)
            if now >= probe.ends_s:
                probe.ends_s = now + self.window_s(now)
                self._ask_helpers(probe_id, probe, now)  # The connection for the target's answers may be broken.
                self._send_attempt(probe_id, probe, now)
            return
        self._drop(probe_id)
        self._remember(probe_id, probe.target)
        if probe.is_final and self._table.present_run(probe.target, probe.generation) is not None:
            self._table.convict(probe.target, now)
            return
        self._local.awareness.failed(len(probe.helpers), len(probe.nacks))
        self._table.accuse(probe.target, probe.generation, now)

    def _is_busy(self, probe: _OwnProbe, now: float) -> bool:
        member = self._table.present_run(probe.target, probe.generation)
        if member is None:
            return False
        since_s = probe.started_s if member.state is MemberState.ALIVE else min(probe.started_s, member.since_s)
        is_hung = now - max(since_s, probe.heard_s) >= self._local.config.busy_s_max
        is_hung = is_hung or len(probe.sent_s) >= _ATTEMPTS_MAX
        return not is_hung and self._local.is_connected(probe.target)

    def _drop(self, probe_id: int) -> None:
        probe = self._probes.pop(probe_id)
        del self._probe_of[probe.target]
        self._local.timers.cancel(Timer(TimerKind.RETRY, probe_id))
        self._local.timers.cancel(Timer(TimerKind.END, probe_id))

    def _remember(self, probe_id: int, target: NodeId) -> None:
        self._over[probe_id] = target
        if len(self._over) > _OVER_MAX:
            del self._over[next(iter(self._over))]

    def abandon(self) -> None:
        """Forget all probes without a verdict: this node stood still and cannot tell who answered."""
        for probe_id in list(self._probes):
            self._drop(probe_id)
        for probe_id in list(self._indirect):
            self.end_indirect(probe_id)

    def knock(self, member: Member) -> None:
        """Send one probe without waiting for it. If a dead member receives it, its answer refutes its death."""
        probe_id = self._next_id()
        self._remember(probe_id, member.node)
        self._send_probe(probe_id, member.node, member.generation, 0)

    def answer(self, sender: NodeId, probe: Probe) -> None:
        """This node is the target of somebody's probe."""
        if probe.generation != self._local.generation:
            # The probe is for another run of this node, so report the current one.
            self.send(sender, MemberNews([self._local.update()]))
            return
        known = self._table.members.get(sender)
        accused = known is not None and known.state is not MemberState.ALIVE
        news = self.news(self._table.update_of(sender) if accused else None)
        self.send(sender, ProbeAck(probe.id, self._local.incarnation, probe.attempt, news))

    def asked(self, sender: NodeId, request: ProbeRequest, now: float) -> None:
        """Somebody asks this node to probe for it."""
        member = self._table.members.get(NodeId(request.target))
        known = member is not None and member.generation == request.generation and member.state is not MemberState.LEFT
        if not known or len(self._indirect) >= self._local.config.indirect_probes_max:
            self.send(sender, ProbeNack(request.id, updates=self.news()))
            return
        probe_id = self._next_id()
        self._indirect[probe_id] = _IndirectProbe(sender, request.id, NodeId(request.target), request.generation)
        budget_s = request.budget_ms / 1000
        self._local.timers.set(Timer(TimerKind.NACK, probe_id), now + budget_s * self._local.config.nack_share)
        self._local.timers.set(Timer(TimerKind.INDIRECT_END, probe_id), now + budget_s)
        self.retry_indirect(probe_id, now)

    def retry_indirect(self, probe_id: int, now: float) -> None:
        """Send a probe made for somebody else, again if need be."""
        indirect = self._indirect[probe_id]
        self._send_probe(probe_id, indirect.target, indirect.generation, indirect.attempts)
        indirect.attempts += 1
        if indirect.attempts < _ATTEMPTS_MAX and not self._local.is_connected(indirect.target):
            self._local.timers.set(Timer(TimerKind.INDIRECT_RETRY, probe_id), now + self._local.config.probe_retry_s)

    def nack(self, probe_id: int) -> None:
        """Tell the asker that the target is silent; an ack may still follow."""
        indirect = self._indirect[probe_id]
        self._local.timers.cancel(Timer(TimerKind.INDIRECT_RETRY, probe_id))
        self.send(indirect.asker, ProbeNack(indirect.asker_id, updates=self.news()))

    def end_indirect(self, probe_id: int) -> None:
        """The asker has its answer, or waits no longer."""
        del self._indirect[probe_id]
        for kind in (TimerKind.INDIRECT_RETRY, TimerKind.NACK, TimerKind.INDIRECT_END):
            self._local.timers.cancel(Timer(kind, probe_id))

    def _send_probe(self, probe_id: int, target: NodeId, generation: int, attempt: int) -> None:
        member = self._table.members.get(target)
        if member is None or member.generation != generation:
            return
        # Lifeguard's buddy system: every probe of a suspect carries the accusation, so it can refute at once.
        accusation = self._table.update_of(target) if member.state is not MemberState.ALIVE else None
        news = self.news(accusation)
        self.send(target, Probe(probe_id, generation, self._local.update(), attempt, news))

    def send(self, peer: NodeId, message: Message) -> None:
        """Send to a connected peer; a stranger cannot be answered."""
        if self._table.can_send_to(peer):
            self._local.out.append(Send(peer, message))

    def news(self, first: MemberUpdate | None = None) -> list[MemberUpdate]:
        """Return the updates to piggyback on the next message; ``first`` is always included."""
        limit = self._local.config.retransmits(self._table.present_count)
        return self._local.queue.take(self._local.config.piggyback_bytes, limit, first=first)

    def _next_id(self) -> int:
        self._last_id = (self._last_id + 1) % _ID_LIMIT
        return self._last_id
