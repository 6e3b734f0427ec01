"""Runs the membership state machine on real sockets and time, and reports joins and failures to the node."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable
from random import Random

import trio

from meshmoe.core.errors import PeerError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Endpoints, Lane, Message
from meshmoe.mesh.membership.config import MembershipConfig
from meshmoe.mesh.membership.events import (
    Connect,
    Disconnect,
    Doubted,
    Farewell,
    FarewellFinished,
    MemberAlive,
    MemberChange,
    MemberDead,
    MemberLeft,
    MembershipEffect,
    MembershipEvent,
    MemberSuspect,
    NameConflict,
    Parted,
    Received,
    Send,
    Tick,
)
from meshmoe.mesh.membership.machine import Membership
from meshmoe.mesh.membership.messages import MEMBERSHIP_MESSAGES, Member
from meshmoe.transport.base import Parcel
from meshmoe.transport.codec import Decoded
from meshmoe.transport.messenger import Messenger

logger = logging.getLogger(__name__)

ANSWER_S = 2.0
"""How long a member may take to prove that it is alive; enough for several probes in a row."""

_TICKS_KEPT = 100
"""Number of ticks over which the event loop's lateness is reported: about half a minute, unless the node is idle."""


class MembershipDriver:
    """Owns the membership state machine. Pass it events with `feed`."""

    def __init__(
        self,
        messenger: Messenger,
        config: MembershipConfig,
        node: NodeId,
        generation: int,
        endpoints: Endpoints,
        rng: Random,
        *,
        is_idle: Callable[[], bool],
        on_change: Callable[[MemberChange], None],
        on_conflict: Callable[[NameConflict], None],
    ) -> None:
        self._messenger = messenger
        self.node = node
        self.generation = generation
        self.machine = Membership(
            config, node, generation, endpoints, rng, trio.current_time(), self._is_connected, is_idle
        )
        self._ticker = Ticker(self.machine.next_deadline)
        self._left = trio.Event()
        self._heard_s: dict[NodeId, float] = {}
        self._on_change = on_change
        self._on_conflict = on_conflict
        for message_type in MEMBERSHIP_MESSAGES:
            messenger.on(message_type, self._received)

    def feed(self, event: MembershipEvent) -> None:
        """Pass an event to the state machine and carry out its effects."""
        self._carry_out(self.machine.handle(event, trio.current_time()))
        self._ticker.poke()

    def part(self, node: NodeId, generation: int) -> None:
        """Treat this generation of a member as dead. The caller logs the reason."""
        for effect in self.machine.handle(Parted(node, generation), trio.current_time()):
            if isinstance(effect, MemberDead):
                self._on_change(effect)
            else:
                self._carry_out([effect])
        self._ticker.poke()

    def present(self) -> list[NodeId]:
        """Other members that are alive or suspect."""
        return [node for node, member in self.machine.members.items() if member.state.present]

    def loop_late_p99_s(self) -> float:
        """99th percentile of the event loop's lateness in the last half minute."""
        late_s = sorted(self._ticker.late_s)
        return late_s[int(0.99 * (len(late_s) - 1))] if late_s else 0.0

    async def answers(self, member: Member) -> bool:
        """Return whether this generation of a member is still running; no other generation answers its probes.

        A process that has exited is detected at once, because its connection has broken.
        """
        asked_s = trio.current_time()
        self.feed(Doubted(member.node))
        with trio.move_on_after(ANSWER_S):
            while self._messenger.transport.connected(member.node, Lane.CONTROL):
                if self._heard_s.get(member.node, asked_s) > asked_s:
                    return True
                await trio.sleep(0.05)
        return False

    async def run(self) -> None:
        """Tick until cancelled."""
        await self._ticker.run(lambda: self.feed(Tick()))

    async def leave(self, timeout_s: float = 3.0) -> None:
        """Announce that this node is leaving, and wait until that is done or the timeout passes."""
        self.feed(Farewell())
        with trio.move_on_after(timeout_s):
            await self._left.wait()

    def _received(self, parcel: Parcel, decoded: Decoded[Message]) -> None:
        member = self.machine.members.get(parcel.sender)
        if member is not None and member.generation == parcel.generation:
            self._heard_s[parcel.sender] = trio.current_time()
        self.feed(Received(parcel.sender, parcel.generation, decoded.message))

    def _is_connected(self, peer: NodeId) -> bool:
        """A first connection counts while it is being made, because a busy peer is slow to accept it."""
        is_banned = self._messenger.offences.is_banned(peer, trio.current_time())
        return not is_banned and self._messenger.transport.reachable(peer, Lane.CONTROL)

    def _connect(self, peer: NodeId, endpoints: Endpoints) -> None:
        """Open connections to a member. If its address is invalid, it just appears silent to this node."""
        try:
            self._messenger.transport.connect(peer, endpoints)
        except PeerError as error:
            self._messenger.faults["unreachable"] += 1
            logger.debug("cannot connect to %s: %s", peer, error)

    def _carry_out(self, effects: Iterable[MembershipEffect]) -> None:
        for effect in effects:
            match effect:
                case Send(peer, message):
                    self._messenger.try_post(peer, Lane.CONTROL, message)
                case Connect(peer, endpoints):
                    self._connect(peer, endpoints)
                case Disconnect(peer):
                    self._messenger.transport.disconnect(peer)
                case MemberChange():
                    _tell(effect)
                    self._on_change(effect)
                case NameConflict():
                    self._on_conflict(effect)
                case FarewellFinished():
                    self._left.set()


def _tell(change: MemberChange) -> None:
    match change:
        case MemberAlive(member):
            logger.info("%s is here (%s)", member.node, member.endpoints.address())
        case MemberSuspect(member):
            logger.info("%s is silent", member.node)
        case MemberDead(member):
            logger.warning("%s is dead", member.node)
        case MemberLeft(member):
            logger.info("%s has left", member.node)


class Ticker:
    """Ticks a state machine at its next deadline, which may move during the sleep.

    Attributes:
        late_s: How late the event loop was for the most recent deadlines.
    """

    def __init__(self, next_deadline: Callable[[], float]) -> None:
        self._next_deadline = next_deadline
        self._sleep = trio.CancelScope()
        self.late_s: deque[float] = deque(maxlen=_TICKS_KEPT)

    def poke(self) -> None:
        """Reread the deadline. This does not wake the task, since most events do not bring it forward."""
        self._sleep.deadline = self._next_deadline()

    async def run(self, tick: Callable[[], None]) -> None:
        """Call ``tick`` at every deadline, until cancelled."""
        while True:
            self._sleep = trio.CancelScope(deadline=self._next_deadline())
            with self._sleep:
                await trio.sleep_forever()
            self.late_s.append(max(0.0, trio.current_time() - self._sleep.deadline))
            tick()
