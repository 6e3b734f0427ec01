"""The table of members, and how each update changes it.

All state changes go through `MemberTable.hear` (another node's report) or `MemberTable.convict` (this node's own
verdict). The invariants are:

- A member's record only rises in the order of `MemberReport`.
- Every suspect has a `Suspicion` and two timers (verify, judge).
- Every member that is alive, suspect or dead is connected. One that left is connected only during a visit.
- A node declares a suspect dead only if its own probes of it have failed during the suspicion, or its port is closed.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable
from random import Random
from statistics import median

import msgspec

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Endpoints
from meshmoe.mesh.membership.config import MembershipConfig
from meshmoe.mesh.membership.context import Local, Timer, TimerKind
from meshmoe.mesh.membership.events import (
    Connect,
    Disconnect,
    MemberAlive,
    MemberChange,
    MemberDead,
    MemberForgotten,
    MemberLeft,
    MemberSuspect,
    NameConflict,
    Send,
)
from meshmoe.mesh.membership.messages import (
    ACCUSERS_MAX,
    SYNC_MEMBERS_MAX,
    Member,
    MemberNews,
    MemberReport,
    MemberState,
    MemberSync,
    MemberUpdate,
    hear,
)

ALIVE, SUSPECT, DEAD, LEFT = MemberState


class MemberTable:
    """All members except this node."""

    def __init__(self, local: Local) -> None:
        self.members: dict[NodeId, Member] = {}
        self.meters: dict[NodeId, RttMeter] = {}
        self.suspicions: dict[NodeId, Suspicion] = {}
        self.rotation = Rotation(local.rng)
        self.present_count = 1
        """Members alive or suspect, this node included: the ``n`` of all formulas."""
        self.upheaval = False
        """Set when somebody was met or came back from the dead; whoever reacts to it resets it."""
        self._local = local
        self._connected: dict[NodeId, Endpoints] = {}
        self._life_since_s: dict[NodeId, float] = {}
        self._conflicts: dict[NodeId, int] = {}
        self._visited: NodeId | None = None
        self._parted: dict[NodeId, int] = {}
        """By node, the last process run that is no longer accepted."""

    def present(self, *, but: NodeId | None = None, alive_only: bool = False) -> list[NodeId]:
        """Names of the members that count as here, in the order in which they were met."""
        worst = ALIVE if alive_only else SUSPECT
        return [node for node, member in self.members.items() if member.state <= worst and node != but]

    def present_run(self, node: NodeId, generation: int) -> Member | None:
        """Return a member, unless this run of it is unknown or has ended."""
        member = self.members.get(node)
        return member if member is not None and member.generation == generation and member.state.present else None

    def can_send_to(self, peer: NodeId) -> bool:
        """Whether a message to ``peer`` can go out."""
        return peer in self._connected

    def update_of(self, node: NodeId) -> MemberUpdate:
        """Return this node's record of a member as an update to send."""
        return self._update(self.members[node])

    def hear(self, update: MemberUpdate, now: float, *, spread: bool = True) -> None:
        """Apply one update, and queue it for other nodes if ``spread`` is set."""
        node = NodeId(update.node)
        if node == self._local.node:
            self._hear_of_me(update)
            return
        known = self.members.get(node)
        if (known is not None and _is_old(known, update)) or update.generation <= self._parted.get(node, -1):
            return
        news = MemberReport(update.generation, update.incarnation, update.state)
        accusers = [NodeId(accuser) for accuser in update.accusers]
        merged = hear(known.report if known else None, news)
        if merged is None:
            if known is not None and known.state is SUSPECT and news.rank >= known.report.rank:
                self._accuse(known, accusers, now)
            return
        is_later_life = known is not None and known.generation != merged.generation
        if is_later_life and merged.state.present and update.endpoints is None:
            return  # the update has no endpoints, so those of the earlier run would stay forever
        endpoints = update.endpoints or (known.endpoints if known else None)
        if endpoints is None or (known is None and not self._make_room()):
            return
        since_s = known.since_s if known and known.state is merged.state else now
        member = Member(node, merged.generation, merged.incarnation, merged.state, endpoints, since_s)
        self._enter(known, member, accusers, now, spread=spread)

    def locate(self, own_word: MemberUpdate) -> None:
        """Use the endpoints that a member has just reported itself, in a hello, a welcome or a probe.

        The order of reports cannot decide this, because a hello has no incarnation and an ack has no endpoints. If the
        endpoints were outdated, the member's next probe corrects them.
        """
        node = NodeId(own_word.node)
        endpoints = own_word.endpoints
        known = self.members.get(node)
        if known is None or known.generation != own_word.generation or known.state is LEFT:
            return
        if endpoints is None or endpoints == known.endpoints == self._connected.get(node):
            return
        self.members[node] = msgspec.structs.replace(known, endpoints=endpoints)
        self._connect(node, endpoints)
        if known.state is ALIVE:
            self._local.out.append(MemberAlive(self.members[node]))

    def answered(self, node: NodeId, generation: int, incarnation: int, now: float) -> None:
        """Record that a member answered a probe at ``incarnation``, which may refute its suspicion or death."""
        member = self.members.get(node)
        if member is None or member.generation != generation:
            return
        self.hear(MemberUpdate(node, generation, incarnation, ALIVE, member.endpoints), now)
        if node in self.suspicions:
            # It answered before it received the accusation, but that still refutes everything until now.
            self._suspect(self.members[node], [], now)

    def accuse(self, node: NodeId, generation: int, now: float) -> None:
        """This node's own probe of a member has failed."""
        member = self.present_run(node, generation)
        if member is None:
            return
        if member.state is ALIVE:
            accused = msgspec.structs.replace(member, state=SUSPECT, since_s=now)
            self._enter(member, accused, [self._local.node], now, spread=True)
        self.suspicions[node].verified = True
        self._accuse(self.members[node], [self._local.node], now)

    def judge(self, node: NodeId, now: float) -> None:
        """Convict a suspect if its time is over and this node has itself found it silent, else look again later."""
        suspicion = self.suspicions[node]
        scale = 1 + self._local.awareness.lag(now)
        over = now >= suspicion.deadline_s(self._local.config, self.present_count, scale)
        if over and suspicion.verified:
            self.convict(node, now)
        else:
            # Our loop was late, which passes; or our own probe is still on its way.
            self._local.timers.set(Timer(TimerKind.JUDGE, node), now + self._local.config.probe_retry_s)

    def convict(self, node: NodeId, now: float) -> None:
        """Declare a member dead."""
        member = self.members[node]
        accusers = self.suspicions[node].accusers if node in self.suspicions else [self._local.node]
        self._enter(member, msgspec.structs.replace(member, state=DEAD, since_s=now), accusers, now, spread=True)

    def part(self, node: NodeId, generation: int, now: float) -> None:
        """Treat one run of a node as ended, whatever others report. They find that out for themselves."""
        if (member := self.present_run(node, generation)) is not None:
            self._enter(member, msgspec.structs.replace(member, state=DEAD, since_s=now), [], now, spread=False)
        self._parted[node] = generation

    def reunite(self) -> None:
        """Undo every `part`. Those members stay dead until they refute that."""
        self._parted.clear()

    def has_parted(self, member: Member) -> bool:
        """Return whether that run of a member is no longer accepted."""
        return member.generation <= self._parted.get(member.node, -1)

    def restart_suspicions(self, now: float) -> None:
        """After a pause: what was counted while this node stood still proves nothing."""
        for node in list(self.suspicions):
            self._suspect(self.members[node], [], now)

    def forget(self, node: NodeId) -> None:
        """Drop a member that has been gone for long."""
        member = self.members.pop(node)
        self.rotation.remove(node)
        self.meters.pop(node, None)
        self._life_since_s.pop(node, None)
        self._conflicts.pop(node, None)
        self._local.queue.discard(node)
        self._local.timers.cancel(Timer(TimerKind.FORGET, node))
        self._disconnect(node)
        self._local.out.append(MemberForgotten(member))

    def note_earlier_run(self, node: NodeId, generation: int, now: float) -> None:
        """Handle a message from an earlier run than the known one: it was in flight, or two nodes share a name."""
        member = self.members[node]
        settled = now - self._life_since_s[node] > self._local.config.conflict_grace_s
        if member.state.present and settled and self._conflicts.get(node) != generation:
            self._conflicts[node] = generation
            self._local.out.append(NameConflict(node, generation, member))

    def report_later_run(self, node: NodeId, endpoints: Endpoints) -> None:
        """Notify a node that its generation is below that of an ended run, because its clock was set back."""
        self._connect(node, endpoints)
        self._local.out.append(Send(node, MemberNews([self.update_of(node)])))

    def visit(self, node: NodeId) -> None:
        """Connect to a member that left, until `end_visit`."""
        self._visited = node
        self._connect(node, self.members[node].endpoints)

    def end_visit(self) -> None:
        """End a visit. The connection stays only if a later run has answered."""
        node = self._visited
        self._visited = None
        if node is not None and node in self.members and self.members[node].state is LEFT:
            self._disconnect(node)

    def sync(self, peer: NodeId, *, wants_reply: bool) -> None:
        """Send the whole table, in as many messages as it takes."""
        updates = [self._local.update(), *(self._update(member) for member in self.members.values())]
        for start in range(0, len(updates), SYNC_MEMBERS_MAX):
            part = updates[start : start + SYNC_MEMBERS_MAX]
            last = start + SYNC_MEMBERS_MAX >= len(updates)
            self._local.out.append(Send(peer, MemberSync(part, wants_reply=wants_reply and last)))

    def _enter(
        self, known: Member | None, member: Member, accusers: Iterable[NodeId], now: float, *, spread: bool
    ) -> None:
        """Store ``member``, and update timers, connections and effects to match."""
        node = member.node
        out = self._local.out
        new_life = known is None or known.generation != member.generation
        was = None if known is None or new_life else known.state
        if new_life:
            self._begin_life(known, member, now)
        self.members[node] = member
        self.present_count += member.state.present - (was is not None and was.present)
        if member.state is not LEFT and (new_life or self._connected.get(node) != member.endpoints):
            self._connect(node, member.endpoints)
        if member.state is not SUSPECT:
            self._end_suspicion(node)
        if member.state is SUSPECT:
            self._suspect(member, accusers, now)
        if was is not member.state or (known is not None and known.endpoints != member.endpoints):
            out.append(_NOTICE[member.state](member))
        self._local.timers.cancel(Timer(TimerKind.FORGET, node))
        if not member.state.present:
            retain_s = self._local.config.left_retain_s if member.state is LEFT else self._local.config.dead_retain_s
            self._local.timers.set(Timer(TimerKind.FORGET, node), now + retain_s)
        if member.state is LEFT:
            self._disconnect(node)
        if spread:
            self._local.queue.put(self._update(member, accusers))
        if member.state.present and (was is DEAD or (new_life and node == self._visited)):
            # A partition may have healed, or two meshes have met. Compare whole tables, so that every node that was
            # wrongly declared dead on either side finds out.
            self.upheaval = True
            self.sync(node, wants_reply=True)

    def _begin_life(self, known: Member | None, member: Member, now: float) -> None:
        node = member.node
        self._life_since_s[node] = now
        self.meters[node] = RttMeter()
        if known is None:
            self.rotation.add(node)
            return
        self._end_suspicion(node)
        if known.state.present:
            self.present_count -= 1
            if known.endpoints != member.endpoints and node in self._connected:
                # If the earlier run is in fact alive, this is our last message to it, and makes it yield.
                self._local.out.append(Send(node, MemberNews([self._update(member)])))
            self._local.out.append(MemberDead(msgspec.structs.replace(known, state=DEAD, since_s=now)))

    def _accuse(self, member: Member, accusers: Iterable[NodeId], now: float) -> None:
        suspicion = self.suspicions[member.node]
        if suspicion.accuse(accusers):
            self._judge_at(member.node)
            self._local.queue.put(self._update(member))

    def _suspect(self, member: Member, accusers: Iterable[NodeId], now: float) -> None:
        """Start or restart a suspicion."""
        suspicion = Suspicion(now, accusers, min(ACCUSERS_MAX, self._local.config.confirmations + 1))
        self.suspicions[member.node] = suspicion
        self._judge_at(member.node)
        # Spread over half a window, or a whole mesh would probe the suspect at the same moment.
        delay_s = self._local.rng.uniform(0, self._local.config.probe_window_s / 2)
        self._local.timers.set(Timer(TimerKind.VERIFY, member.node), now + delay_s)

    def _end_suspicion(self, node: NodeId) -> None:
        if self.suspicions.pop(node, None) is not None:
            self._local.timers.cancel(Timer(TimerKind.JUDGE, node))
            self._local.timers.cancel(Timer(TimerKind.VERIFY, node))

    def _judge_at(self, node: NodeId) -> None:
        """Set the time to judge, as if this node's loop were never late: whether it was is seen then."""
        at_s = self.suspicions[node].deadline_s(self._local.config, self.present_count, scale=1)
        self._local.timers.set(Timer(TimerKind.JUDGE, node), at_s)

    def _update(self, member: Member, accusers: Iterable[NodeId] = ()) -> MemberUpdate:
        suspicion = self.suspicions.get(member.node)
        named = list(suspicion.accusers if suspicion else accusers)[:ACCUSERS_MAX]
        if member.state is DEAD and not named:
            named = [self._local.node]  # the verdict rests on this node's own probes
        return MemberUpdate(
            member.node,
            member.generation,
            member.incarnation,
            member.state,
            member.endpoints if member.state is not LEFT else None,
            [str(accuser) for accuser in named],
        )

    def _connect(self, node: NodeId, endpoints: Endpoints) -> None:
        self._connected[node] = endpoints
        self._local.out.append(Connect(node, endpoints))

    def _disconnect(self, node: NodeId) -> None:
        if self._connected.pop(node, None) is not None:
            self._local.out.append(Disconnect(node))

    def _make_room(self) -> bool:
        if len(self.members) < self._local.config.members_max - 1:
            return True
        gone = [member for member in self.members.values() if not member.state.present]
        if not gone:
            return False
        self.forget(min(gone, key=lambda member: (member.since_s, member.node)).node)
        return True

    def _hear_of_me(self, update: MemberUpdate) -> None:
        local = self._local
        if local.leaving or update.generation < local.generation:
            return
        if update.generation > local.generation or update.state is LEFT:
            # A later run has our name, or there is a farewell in our name that cannot be refuted.
            endpoints = update.endpoints or local.endpoints
            local.yield_name(Member(local.node, update.generation, update.incarnation, update.state, endpoints, 0.0))
            return
        if update.state is ALIVE:
            if update.incarnation <= local.incarnation:
                return
        elif update.incarnation < local.incarnation:
            return
        else:
            local.awareness.accused()
        local.incarnation = update.incarnation + 1
        local.queue.put(local.update())


_NOTICE: dict[MemberState, type[MemberChange]] = {
    ALIVE: MemberAlive,
    SUSPECT: MemberSuspect,
    DEAD: MemberDead,
    LEFT: MemberLeft,
}


def _is_old(known: Member, update: MemberUpdate) -> bool:
    """Check cheaply whether `hear` would change nothing, as is true of most updates."""
    if update.generation != known.generation or update.state is LEFT:
        return update.generation < known.generation
    return update.incarnation < known.incarnation or (update.incarnation == known.incarnation and update.state is ALIVE)


def least_s(config: MembershipConfig, n: int) -> float:
    """The time to refute when enough accusers agree, at ``n`` members; see `MembershipConfig`."""
    return config.probe_window_s * (config.suspicion_mult + config.suspicion_log_mult * math.log10(max(1, n)))


def timeout_s(confirmations: int, wanted: int, least: float, most: float) -> float:
    """The time to refute after ``confirmations`` of the ``wanted`` accusers beyond the first.

    ``most - (most - least) * log(confirmations + 1) / log(wanted + 1)``: the first confirmations count most. When
    none can be had (``wanted`` is 0) the least time holds.
    """
    if wanted <= 0 or confirmations >= wanted:
        return least
    share = math.log(confirmations + 1) / math.log(wanted + 1)
    return max(least, most - share * (most - least))


class Suspicion:
    """The suspicion of one member: how long it has to refute, and how accusers shorten that time.

    Lifeguard (arXiv 1707.00788, section IV-B, LHA-Suspicion): a suspicion starts with a long timeout, and each
    independent accuser shortens it on a logarithmic scale, down to the least one. A node whose own links or loop are
    sick hears neither the refutation nor other accusers, so its suspicions last longest: it is the last to convict
    anybody.

    Attributes:
        started_s: When this node began to suspect.
        accusers: The nodes that found the member silent, in the order received, at most ``limit`` of them.
        verified: Whether this node's own probe has failed since then: without that it passes no verdict.
    """

    __slots__ = ("_limit", "accusers", "started_s", "verified")

    def __init__(self, started_s: float, accusers: Iterable[NodeId], limit: int) -> None:
        """``limit`` accusers are remembered; more cannot shorten the time."""
        self.started_s = started_s
        self.accusers: list[NodeId] = []
        self.verified = False
        self._limit = limit
        self.accuse(accusers)

    def accuse(self, accusers: Iterable[NodeId]) -> bool:
        """Add accusers, and return whether that is worth spreading."""
        before = len(self.accusers)
        for accuser in accusers:
            if len(self.accusers) < self._limit and accuser not in self.accusers:
                self.accusers.append(accuser)
        return len(self.accusers) > before

    def deadline_s(self, config: MembershipConfig, n: int, scale: int) -> float:
        """When the time to refute is over, at ``n`` members, for a node whose own lag multiplies times by ``scale``."""
        least = least_s(config, n) * scale
        wanted = min(config.confirmations, n - 2)
        confirmations = max(0, len(self.accusers) - 1)
        return self.started_s + timeout_s(confirmations, wanted, least, least * config.suspicion_max_mult)


class Rotation:
    """The order of probes: round robin over a shuffled list.

    SWIM, section 4.3: probing in a random permutation, reshuffled after each round, bounds the time until a given node
    probes a given member by ``2n - 1`` intervals, where independent random choice has no bound. Newcomers are put at a
    random place of the current round, or the bound would not hold for them.
    """

    __slots__ = ("_names", "_place", "_rng")

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._names: list[NodeId] = []
        self._place = 0

    def add(self, node: NodeId) -> None:
        """Put a newcomer at a random place among those still to come in this round."""
        self._names.insert(self._rng.randint(self._place, len(self._names)), node)

    def remove(self, node: NodeId) -> None:
        """Take a member out, keeping everybody's turn."""
        index = self._names.index(node)
        del self._names[index]
        if index < self._place:
            self._place -= 1

    def next(self, eligible: Callable[[NodeId], bool]) -> NodeId | None:
        """The next member for which ``eligible`` holds; None when there is none."""
        for _ in range(2 * len(self._names)):  # the rest of this round and all of the next
            if self._place >= len(self._names):
                self._rng.shuffle(self._names)
                self._place = 0
            node = self._names[self._place]
            self._place += 1
            if eligible(node):
                return node
        return None


_WINDOW = 16
"""Round trips that median and least look back on: a moved laptop's old link is forgotten after so many probes."""


class RttEstimate(msgspec.Struct, frozen=True):
    """The round-trip time to a member in milliseconds, from the latest measurements of its current run."""

    median_ms: float
    min_ms: float


class RttMeter:
    """Round-trip times to one member, from its acks.

    The median is what to expect, because one scheduling delay on a busy machine moves a mean but not a median. The
    minimum shows the link without queues. Karn's rule holds by construction: each sending of a probe carries its own
    attempt number, so an ack is never matched with the wrong sending.
    """

    __slots__ = ("_recent_ms", "estimate")

    def __init__(self) -> None:
        self._recent_ms: deque[float] = deque(maxlen=_WINDOW)
        self.estimate: RttEstimate | None = None
        """The present figures; None before the first sample."""

    def add(self, rtt_s: float) -> None:
        """Take in one measured round trip."""
        self._recent_ms.append(max(0.0, rtt_s * 1000))
        self.estimate = RttEstimate(median(self._recent_ms), min(self._recent_ms))
