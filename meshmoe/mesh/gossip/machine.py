"""The gossip state machine. It does no I/O: it takes events and the time, updates the view, and returns messages.

Updates travel in three ways (epidemics after Demers et al. 1987, digests after scuttlebutt, van Renesse et al. 2008):

1. *Push*: fresh entries are sent each interval. In a small mesh they go directly to all peers. In a larger one they go
   to a few random peers, which forward once what is new to them. Urgent changes do not wait for the interval.
2. *Ask*: a push that leaves a gap, because an earlier one was lost, is answered with a request for the missing entries.
3. *Sync*: each node regularly compares digests with one random peer, and both repair what they lack.

Everything except urgent pushes stays within a byte budget (`meshmoe.mesh.gossip.config`). The runtime forwards
membership's changes, each after the `Connect` that preceded it::

    gossip = Gossip(DEFAULT, node, generation, random.Random(), now)
    gossip.handle(Publish((NodeInfo(...), Holdings.of(3, {1, 5}))), now)
    gossip.handle(effect_of_membership, now)      # MemberAlive and the like
    gossip.handle(Tick(), now)                    # at gossip.next_deadline()
    gossip.view.holders(ExpertId(3, 5))
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from random import Random

import msgspec

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Message
from meshmoe.core.token_bucket import TokenBucket
from meshmoe.mesh.gossip.config import GossipConfig
from meshmoe.mesh.gossip.messages import (
    MESSAGE_OVERHEAD_BYTES,
    NODES_MAX,
    GossipDelta,
    GossipDigest,
    GossipPush,
    NodeDelta,
    NodeDigest,
    delta_bytes,
    digest_bytes,
    message_bytes,
)
from meshmoe.mesh.gossip.store import Replica, Store
from meshmoe.mesh.gossip.values import Agreement, Claims, Holdings, Links, NodeInfo, Plan, Value, key_of, pack
from meshmoe.mesh.gossip.view import View
from meshmoe.mesh.membership.events import MemberAlive, MemberChange, MemberDead, MemberSuspect, Received, Send, Tick
from meshmoe.mesh.switching.records import Ledger, SwitchReport
from meshmoe.mesh.switching.target import RunnerReport

_PART_BYTES_MIN = 1024
"""With less budget than this, a message is postponed instead of being split into tiny ones."""

_LOOSE_MAX = 1024
"""The most deltas with a gap before them that wait to be forwarded."""


class Publish(msgspec.Struct, frozen=True):
    """Set some of this node's own entries. Values that are already published cost nothing.

    Attributes:
        values: The entries, which are set in one step and travel together.
        urgent: Whether to push them at once. None does so for the changes that other nodes wait for.
    """

    values: tuple[Value, ...]
    urgent: bool | None = None


class Withdraw(msgspec.Struct, frozen=True):
    """This node has closed its shared model: void its entries about that, and set ``values`` in the same step.

    Publishing a `NodeInfo` with another model does that too.
    """

    values: tuple[Value, ...] = ()


type GossipEvent = Tick | Received | MemberChange | Publish | Withdraw


class _Backlog:
    """One owner's entries that remain to be pushed: those above ``after``, or one delta as it was received."""

    __slots__ = ("after", "delta", "done", "replica")

    def __init__(self, replica: Replica, after: int, delta: NodeDelta | None = None) -> None:
        self.replica = replica
        self.after = after
        self.done = False
        self.delta = delta

    def take(self, size_max: int) -> tuple[NodeDelta, int]:
        """The next delta, of at most ``size_max`` bytes if its first entry allows, and its size."""
        if self.delta is not None:
            self.done = True
            return self.delta, delta_bytes(self.delta)
        delta, size, cut = self.replica.delta(self.after, size_max)
        self.after = delta.upto
        self.done = not cut
        return delta, size


class Gossip:
    """One node's gossip state machine. The module's docstring shows how to drive it."""

    def __init__(
        self,
        config: GossipConfig,
        node: NodeId,
        generation: int,
        rng: Random,
        now: float,
        is_idle: Callable[[], bool] = lambda: False,
    ) -> None:
        """Start without peers or entries. ``now`` is in monotonic seconds.

        ``config`` must be the same on all nodes, and ``generation`` the same as membership's. ``is_idle`` returns
        whether nothing has happened lately, so that there is little to repair.
        """
        self._config = config
        self._rng = rng
        self._is_idle = is_idle
        self._now = now
        self._out: list[Send] = []
        self._store = Store(config, node, generation)
        self._own = self._store.own
        self._push_at_s = now + rng.uniform(0, config.interval_s)
        self._sync_at_s = now + rng.uniform(0, config.sync_interval_s)
        self._agree_at_s = now
        self._checked_holders_version = -1
        self._links_at_s = now
        rate = config.budget_bytes_per_s(1)
        self._budget = TokenBucket(rate, rate * config.burst_s, now)
        self._haste = TokenBucket(config.urgent_per_s, config.urgent_burst, now)
        self._forward_haste = TokenBucket(config.urgent_per_s, config.urgent_burst, now)
        self._urgent_at_s = math.inf
        self.sent_bytes = 0
        """All bytes sent so far, by the machine's own (upper) estimate."""
        self._own_once = self._own_twice = 0
        """Own entries up to these versions have been pushed, and pushed twice."""
        self._passed: dict[NodeId, tuple[int, int]] = {}
        """By owner, the generation and version up to which entries need no forwarding."""
        self._grown: dict[NodeId, None] = {}
        """The owners that may have later ones."""
        self._loose: deque[NodeDelta] = deque(maxlen=_LOOSE_MAX)
        self._asked_s: dict[NodeId, float] = {}
        """By owner, when its missing entries were last requested."""

    @property
    def view(self) -> View:
        """The view of all nodes, which is always the same object."""
        return self._store.view

    def next_deadline(self) -> float:
        """When to call `handle` with a `Tick`: for a push only if there is, or may be, something to push."""
        peers = self._store.peers
        idle = not peers or (self._own.upto <= self._own_twice and self._tells_directly(peers))
        return self._sync_at_s if idle else min(self._urgent_at_s, self._push_at_s, self._sync_at_s)

    def handle(self, event: GossipEvent, now: float) -> list[Send]:
        """Handle one event, and return the messages to send, in order.

        ``now`` is in monotonic seconds and never decreases. Messages go only to present members, which are connected.
        """
        self._out = []
        self._now = now
        holders_version = self.view.holders_version
        match event:
            case Received(sender, _, message):
                self._received(sender, message)
            case MemberChange():
                self._member_changed(event)
            case Publish(values, urgent):
                self._publish(values, urgent)
            case Withdraw(values):
                self._withdraw()
                self._publish(values, urgent=True)
            case Tick():
                pass
        if self.view.holders_version != holders_version:  # An idle node's next comparison may be seconds away.
            self._sync_at_s = min(self._sync_at_s, now + 1.25 * self._config.sync_interval_s)
        if now >= self._urgent_at_s:
            self._haste.overdraw(self._config.urgent_cost(len(self._store.peers) + 1), now)
            self._push_at_once()
        if now >= self._push_at_s:
            self._push_at_s = now + self._config.interval_s
            self._store.expire(now)
            self._agree()
            self._push()
        if now >= self._sync_at_s:
            interval_s = self._config.idle_sync_interval_s if self._is_idle() else self._config.sync_interval_s
            self._sync_at_s = now + interval_s * self._rng.uniform(0.75, 1.25)
            self._sync()
        return self._out

    def _member_changed(self, event: MemberChange) -> None:
        member = event.member
        now = self._now
        match event:
            case MemberAlive() | MemberSuspect():
                suspect = isinstance(event, MemberSuspect)
                came = self._store.appear(member.node, member.generation, suspect=suspect)
                if came and len(self._store.peers) == 1:
                    self._sync_at_s = now  # this node was alone until now: it has everything to learn
            case MemberDead():
                self._store.die(member.node, member.generation, now)
            case _:  # it has left, or is forgotten
                self._store.depart(member.node, member.generation, now)
                self._passed.pop(member.node, None)
                self._grown.pop(member.node, None)
                self._asked_s.pop(member.node, None)
        rate = self._config.budget_bytes_per_s(len(self._store.peers) + 1)
        self._budget.set_rate(rate, rate * self._config.burst_s, now)

    # -- own entries ---------------------------------------------------------------------------------------------------

    def _publish(self, values: Iterable[Value], urgent: bool | None) -> None:
        needs_haste = False
        has_moved = False
        for value in values:
            key = key_of(value)
            data = pack(value)
            known = self._own.entries.get(key)
            if known is not None and known.value == data:
                continue
            if isinstance(value, Links) and not self._take_links_turn():
                continue
            if isinstance(value, NodeInfo):
                has_moved |= self._write_info(value, data)
            else:
                self._store.write(key, data)
            leaving = isinstance(value, NodeInfo) and value.state == "leaving"
            needs_haste = needs_haste or leaving or isinstance(value, Plan)
            has_moved = has_moved or isinstance(value, Holdings | Claims | Ledger | SwitchReport | RunnerReport)
        if needs_haste if urgent is None else urgent:
            self._push_at_once()
        elif has_moved and urgent is None:
            self._urgent_at_s = min(self._urgent_at_s, self._haste.ready_at_s(self._now))

    def _take_links_turn(self) -> bool:
        """Return whether new links may be published now. Otherwise their owner offers them again later."""
        if self._now < self._links_at_s:
            return False
        peers = self._store.peers
        if not self._tells_directly(peers):
            self._links_at_s = self._now + self._config.links_s_per_node * len(peers)
        return True

    def _write_info(self, info: NodeInfo, data: bytes) -> bool:
        """Set this node's `NodeInfo`, and return whether its state or its model has changed."""
        before = self.view.nodes[self._own.node].info
        has_other_model = before is not None and before.model_digest != info.model_digest
        if has_other_model:
            self._withdraw()
        self._store.write(key_of(info), data)
        if before is None or has_other_model:
            self._store.follow_own_model()
        return has_other_model or (before is not None and before.state != info.state)

    def _withdraw(self) -> None:
        """Begin a new session, with the entries that a node has even without a model."""
        own = self.view.nodes[self._own.node]
        self._store.start_session()
        for value in (own.info and own.info.without_weights(), own.runner):
            if value is not None:
                self._store.write(key_of(value), pack(value))

    def _agree(self) -> None:
        """Publish the digest of this node's holder map, if it has changed."""
        if self._now < self._agree_at_s:
            return
        # Every node would publish a digest after each step of a move, and every node would forward all of them.
        if not self._tells_directly(self._store.peers) and self._checked_holders_version != self.view.holders_version:
            self._checked_holders_version = self.view.holders_version
            self._agree_at_s = self._now + self._config.agreement_s
            return
        digest = self.view.holder_digest()
        if self.view.nodes[self._own.node].agreement != digest:
            self._agree_at_s = self._now + self._config.agreement_s
            self._publish([Agreement(digest)], urgent=False)

    def _outlive(self, generation: int, version: int) -> None:
        """Continue above ``version``, up to which others hold entries of an earlier run of this node."""
        if generation != self._own.generation or version <= self._own.upto:
            return
        entries = list(self._own.entries.values())
        self._own.upto = version
        for entry in entries:
            self._own.write(entry.key, entry.value)
        self._push_at_once()

    # -- pushing -------------------------------------------------------------------------------------------------------
    #
    # A node pushes its own changes in two consecutive intervals, against loss. In a mesh too large to reach every node
    # directly, it forwards others' changes once. A delta is valid by itself, so it is forwarded even if this node
    # misses an earlier one.

    def _push(self) -> None:
        """Do an interval's push: own changes first, because no other node has them, then forwarded ones."""
        peers = self._store.peers
        if not peers:
            return
        direct = self._tells_directly(peers)
        chosen = peers if direct else self._rng.sample(peers, min(self._config.fanout, len(peers)))
        own = _Backlog(self._own, self._own_twice)
        once_before = self._own_once
        backlogs = [own] if self._own.upto > own.after else []
        if not direct:
            backlogs += self._from_others()
        self._push_all(backlogs, chosen, forward=not direct, urgent=False)
        self._own_once = max(once_before, own.after)
        self._own_twice = min(once_before, own.after)

    def _push_at_once(self) -> None:
        """Push own changes regardless of the budget. The interval's push repeats them."""
        self._urgent_at_s = math.inf
        peers = self._store.peers
        if not peers or self._own.upto <= self._own_once:
            return
        direct = self._tells_directly(peers)
        chosen = peers
        if not direct:
            chosen = self._rng.sample(peers, min(self._config.urgent_peers(len(peers) + 1), len(peers)))
        own = _Backlog(self._own, self._own_once)
        self._push_all([own], chosen, forward=not direct, urgent=True)
        self._own_once = own.after

    def _pass_on_at_once(self, fresh: Iterable[Replica]) -> None:
        """Forward another node's urgent change. If there are too many, the interval's push forwards them together."""
        peers = self._store.peers
        if not self._forward_haste.try_take(1, self._now):
            return
        chosen = self._rng.sample(peers, min(self._config.fanout, len(peers)))
        shareable = (self._store.shareable(replica.node) for replica in fresh)
        self._push_all(self._backlogs(shareable), chosen, forward=True, urgent=True)

    def _tells_directly(self, peers: Sequence[NodeId]) -> bool:
        """Return whether changes go directly to all peers, so that no node forwards them."""
        return len(peers) <= self._config.direct_max

    def _from_others(self) -> list[_Backlog]:
        """Return the entries to forward, starting at a random owner so that a tight budget starves none."""
        replicas = filter(None, map(self._store.replicas.get, self._grown))
        self._grown = {replica.node: None for replica in replicas if replica.upto > self._passed_upto(replica)}
        backlogs = self._backlogs(map(self._store.shareable, self._grown))
        for delta in self._loose:
            replica = self._store.shareable(NodeId(delta.node))
            if replica is not None and replica.generation == delta.generation:
                backlogs.append(_Backlog(replica, delta.after, delta))
        self._loose.clear()
        turn = self._rng.randrange(len(backlogs)) if backlogs else 0
        return backlogs[turn:] + backlogs[:turn]

    def _backlogs(self, replicas: Iterable[Replica | None]) -> list[_Backlog]:
        return [
            _Backlog(replica, self._passed_upto(replica))
            for replica in replicas
            if replica is not None and replica is not self._own and replica.upto > self._passed_upto(replica)
        ]

    def _passed_upto(self, replica: Replica) -> int:
        generation, upto = self._passed.get(replica.node, (-1, 0))
        return upto if generation == replica.generation else 0

    def _push_all(self, backlogs: list[_Backlog], peers: Sequence[NodeId], *, forward: bool, urgent: bool) -> None:
        """Send the backlogs in as many messages as needed; unless urgent, only as far as the budget allows."""
        reserve = self._config.sync_reserve * self._budget.rate_per_s
        waiting = deque(backlogs)
        while waiting:
            size_max = self._config.message_bytes
            if not urgent:
                size_max = min(size_max, int((self._budget.level(self._now) - reserve) / len(peers)))
                if size_max < _PART_BYTES_MIN:
                    return
            deltas = self._fill(waiting, size_max)
            owners = {delta.node for delta in deltas}
            self._send([peer for peer in peers if peer not in owners], GossipPush(deltas, forward, urgent))
            for peer in peers:
                if peer in owners and len(owners) > 1:  # nobody needs its own entries
                    self._send([peer], GossipPush([delta for delta in deltas if delta.node != peer], forward, urgent))

    def _fill(self, waiting: deque[_Backlog], size_max: int) -> list[NodeDelta]:
        """Take the deltas for one message, and remove exhausted backlogs from ``waiting``."""
        deltas: list[NodeDelta] = []
        room = size_max - MESSAGE_OVERHEAD_BYTES
        while waiting and len(deltas) < NODES_MAX and (not deltas or room >= _PART_BYTES_MIN // 4):
            backlog = waiting[0]
            delta, size = backlog.take(room)
            deltas.append(delta)
            room -= size
            if backlog.delta is None and backlog.replica is not self._own:
                self._passed[backlog.replica.node] = (backlog.replica.generation, backlog.after)
            if not backlog.done:
                break
            waiting.popleft()
        return deltas

    def _send(self, peers: Sequence[NodeId], message: GossipPush | GossipDigest | GossipDelta) -> None:
        """Send a message to some peers, and count it against the budget."""
        size_bytes = len(peers) * message_bytes(message)
        self.sent_bytes += size_bytes
        # Loading thousands of experts sends megabytes at once. That debt would silence everything else for minutes.
        credit_bytes = self._budget.level(self._now) + self._budget.rate_per_s * self._config.burst_s
        self._budget.overdraw(min(size_bytes, max(0.0, credit_bytes)), self._now)
        self._out += [Send(peer, message) for peer in peers]

    # -- receiving -----------------------------------------------------------------------------------------------------

    def _received(self, sender: NodeId, message: Message) -> None:
        match message:
            case GossipPush(deltas, forward, urgent):
                fresh, gaps = self._absorb(deltas, forward=forward)
                if urgent and forward and fresh:
                    self._pass_on_at_once(fresh)
                self._ask(sender, gaps)
            case GossipDigest(digests):
                for digest in digests:
                    if digest.node == self._own.node:
                        self._outlive(digest.generation, digest.upto)
                self._answer(sender, message)
            case GossipDelta(deltas, wants, more):
                self._absorb(deltas, forward=False)
                self._serve(sender, wants)
                if more:
                    self._sync_at_s = min(self._sync_at_s, self._now + self._config.interval_s)
            case _:
                raise AssertionError(f"not a gossip message: {type(message).__name__}")

    def _absorb(self, deltas: Iterable[NodeDelta], *, forward: bool) -> tuple[list[Replica], list[NodeId]]:
        """Merge deltas; returns the replicas that grew and the owners of whom something is missing."""
        fresh: list[Replica] = []
        gaps: list[NodeId] = []
        for delta in deltas:
            node = NodeId(delta.node)
            if node == self._own.node:
                self._outlive(delta.generation, delta.upto)
                continue
            outcome = None if self._store.has(delta) else self._store.absorb(delta, self._now)
            if outcome is None:
                continue
            replica = self._store.replicas[node]
            if outcome.gap:
                gaps.append(node)
                if forward and outcome.changed:
                    self._loose.append(delta)
            elif replica.upto > outcome.had_upto:
                fresh.append(replica)
                self._grown[node] = None
                if not forward and self._passed_upto(replica) >= outcome.had_upto:
                    # It was sent to all nodes, or is an old update that this node missed, so it needs no forwarding.
                    self._passed[node] = (replica.generation, replica.upto)
        return fresh, gaps

    # -- comparing -----------------------------------------------------------------------------------------------------
    #
    # Anti-entropy: two nodes compare what they have and repair what either lacks (scuttlebutt's push-pull).
    #
    #     asker                                answerer
    #       |--- GossipDigest: what I have ------->|
    #       |<-- GossipDelta: what you lack, ------|
    #       |    what I lack ("wants")             |
    #       |--- GossipPush: what you lack ------->|
    #
    # A `GossipDelta` with wants alone also serves to ask for what came before a push that left a gap.

    def _sync(self) -> None:
        """Send digests to one random peer."""
        peers = self._store.peers
        if peers and self._room():
            digests, first, until = self._store.digests(self._rng.random())
            self._send([self._rng.choice(peers)], GossipDigest(digests, first, until))

    def _room(self) -> int:
        """Return the size that the budget allows a message now; 0 if that is too little for one."""
        available = min(self._config.message_bytes, int(self._budget.level(self._now)))
        return available if available >= _PART_BYTES_MIN else 0

    def _answer(self, sender: NodeId, message: GossipDigest) -> None:
        """Send what the sender lacks, and ask for what it has and this node lacks."""
        room = self._room()
        if not room or not self._store.is_peer(sender):
            return
        wants = self._behind(message.digests)
        room -= sum(map(digest_bytes, wants))
        theirs = {digest.node: digest for digest in message.digests}
        asked = [
            (replica, theirs.get(replica.node))
            for replica in self._store.all_shareable()
            if replica.missing_after(theirs.get(replica.node)) is not None
            and replica.node != sender
            and message.covers(replica.node)
        ]
        self._rng.shuffle(asked)  # when not all fits, different answerers send different parts
        deltas, more = _missing(asked, room)
        if deltas or wants:
            self._send([sender], GossipDelta(deltas, wants, more))

    def _behind(self, digests: Iterable[NodeDigest]) -> list[NodeDigest]:
        """Digests of this node's own state where it lacks something that others have."""
        behind: list[NodeDigest] = []
        for digest in digests:
            node = NodeId(digest.node)
            ours = self._store.replicas.get(node)
            if ours is None or ours.generation < digest.generation:
                behind.append(NodeDigest(node, digest.generation, 0))
            elif ours.generation == digest.generation and ours.upto < digest.upto:
                behind.append(ours.digest())
        others = (digest for digest in behind if digest.node != self._own.node)
        return [digest for digest in others if not self._store.refuses(NodeId(digest.node), digest.generation)]

    def _serve(self, sender: NodeId, wants: Iterable[NodeDigest]) -> None:
        """Send what a peer asked for."""
        room = self._room()
        if not room or not self._store.is_peer(sender):
            return
        found = ((self._store.shareable(NodeId(want.node)), want) for want in wants)
        deltas, _ = _missing(((replica, want) for replica, want in found if replica is not None), room)
        if deltas:
            self._send([sender], GossipPush(deltas, forward=False))

    def _ask(self, sender: NodeId, gaps: Iterable[NodeId]) -> None:
        """Ask the sender of a push for what came before it, once an interval for each owner."""
        wants: list[NodeDigest] = []
        for node in gaps:
            if self._now - self._asked_s.get(node, -self._config.interval_s) >= self._config.interval_s:
                self._asked_s[node] = self._now
                wants.append(self._store.replicas[node].digest())
        if wants and self._store.is_peer(sender):
            self._send([sender], GossipDelta(wants=wants))


def _missing(asked: Iterable[tuple[Replica, NodeDigest | None]], room: int) -> tuple[list[NodeDelta], bool]:
    """Deltas that bring the given digests up to the replicas beside them, and whether something did not fit."""
    deltas: list[NodeDelta] = []
    for replica, digest in asked:
        after = replica.missing_after(digest)
        if after is None:
            continue
        if room < _PART_BYTES_MIN // 4 or len(deltas) == NODES_MAX:
            return deltas, True
        delta, size, cut = replica.delta(after, room)
        deltas.append(delta)
        room -= size
        if cut:
            return deltas, True
    return deltas, False
