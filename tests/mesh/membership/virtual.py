"""Runs the membership machine, and gossip where wanted, on the simulator's clock, network and processes.

Effects are carried out in order, and a `Send` needs an earlier `Connect`, as in a node. A seed repeats a run exactly,
and pytest shows the command for that when a test fails. Bytes are counted as `meshmoe.transport.codec` packs them.
"""

from __future__ import annotations

import itertools
import os
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from random import Random
from typing import Any

import msgpack
import msgspec

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Endpoints, Message
from meshmoe.core.virtual_clock import Clock
from meshmoe.lab.sim.protocols.process import Alarm, Network, Process, Weather
from meshmoe.mesh.gossip.config import GossipConfig
from meshmoe.mesh.gossip.machine import Gossip
from meshmoe.mesh.gossip.messages import GOSSIP_MESSAGES
from meshmoe.mesh.membership.config import LAN, MembershipConfig
from meshmoe.mesh.membership.events import (
    Connect,
    Disconnect,
    Farewell,
    FarewellFinished,
    Learned,
    MemberAlive,
    MemberDead,
    MemberForgotten,
    MemberLeft,
    MemberSuspect,
    Moved,
    Received,
    Send,
    Tick,
)
from meshmoe.mesh.membership.machine import Membership
from meshmoe.mesh.membership.messages import MemberState

NOTICES = (MemberAlive, MemberSuspect, MemberDead, MemberLeft, MemberForgotten)
VERSION_BYTES = 3
"""``"v": 1``, which the codec adds to every message."""


def wire_bytes(message: Message) -> int:
    """Bytes of a message on the wire."""
    return len(msgpack.packb(msgspec.to_builtins(message, builtin_types=(bytes,), str_keys=True))) + VERSION_BYTES


def through_the_wire(message: Message) -> Message:
    """The message as its receiver decodes and validates it."""
    packed = msgpack.packb(msgspec.to_builtins(message, builtin_types=(bytes,), str_keys=True))
    return msgspec.convert(msgpack.unpackb(packed), type(message), builtin_types=(bytes,), str_keys=True)


@dataclass
class Seen:
    """One effect that a node emitted."""

    at_s: float
    node: NodeId
    effect: Any


@dataclass
class VirtualNode:
    """One run of a node's process."""

    node: NodeId
    generation: int
    endpoints: Endpoints
    process: Process
    membership: Membership
    gossip: Gossip | None = None
    connections: dict[NodeId, Endpoints] = field(default_factory=dict)
    alarm: Alarm = field(init=False)
    sent_bytes: Counter[str] = field(default_factory=Counter)
    sent_messages: Counter[str] = field(default_factory=Counter)

    @property
    def running(self) -> bool:
        return self.process.alive

    @property
    def paused(self) -> bool:
        return self.process.paused

    @property
    def active(self) -> bool:
        return self.running and not self.paused

    def next_deadline(self) -> float:
        return min(machine.next_deadline() for machine in (self.membership, self.gossip) if machine is not None)


class VirtualNet:
    """See the module's text."""

    def __init__(
        self,
        seed: int,
        *,
        membership: MembershipConfig = LAN,
        gossip: GossipConfig | None = None,
        weather: Weather | None = None,
        validate: bool = False,
        weigh: bool = True,
    ) -> None:
        """Make an empty network.

        Args:
            seed: Of all chance.
            membership: Config of every node.
            gossip: Config of every node's gossip; None for membership alone.
            weather: The conditions on all links.
            validate: Pass every message through msgpack and validation.
            weigh: Count bytes; without that a run takes a fifth less time.
        """
        self.seed = seed
        self.rng = Random(seed)
        self.clock = Clock()
        self.network = Network(self.clock, self.rng)
        self.network.weather = weather or Weather()
        self.blocked: Callable[[NodeId, NodeId], bool] = lambda sender, receiver: False
        self.nodes: dict[NodeId, VirtualNode] = {}
        self.log: list[Seen] = []
        self.total_messages = 0
        self._last_sized: tuple[Message | None, int] = (None, 0)
        self._membership_config = membership
        self._gossip_config = gossip
        self._validate = validate
        self._weigh = weigh
        self._at: dict[Endpoints, VirtualNode | None] = {}
        self._ports = itertools.count(1)
        test = os.environ.get("PYTEST_CURRENT_TEST", "").removesuffix(" (call)")
        if test:
            sys.stdout.write(f"seed {seed}; replay: .venv/bin/python -m pytest '{test}'\n")

    @property
    def now(self) -> float:
        return self.clock.now

    # -- nodes ------------------------------------------------------------

    def start(self, name: str, *, generation: int | None = None, same_place: bool = False) -> VirtualNode:
        """Start a node that knows nobody: a later life if the name was used before, at new endpoints or the same."""
        node = NodeId(name)
        earlier = self.nodes.get(node)
        if generation is None:
            generation = max(100_000 + int(self.now * 1000), 0 if earlier is None else earlier.generation + 1)
        endpoints = earlier.endpoints if earlier and same_place else Endpoints("10.0.0.1", next(self._ports) % 65536)
        rng = Random(self.rng.random())
        process = Process(self.clock, self.rng, 1.0)
        membership = Membership(self._membership_config, node, generation, endpoints, rng, process.now_s)
        gossip = None
        if self._gossip_config is not None:
            gossip = Gossip(self._gossip_config, node, generation, Random(self.rng.random()), process.now_s)
        fresh = VirtualNode(node, generation, endpoints, process, membership, gossip)
        fresh.alarm = Alarm(process, fresh.next_deadline, lambda: self._tick(fresh))
        self.nodes[node] = self._at[endpoints] = fresh
        fresh.alarm.set()
        return fresh

    def introduce(self, newcomer: VirtualNode, member: VirtualNode) -> None:
        """Hello and Welcome: the two learn of each other."""
        self.feed(member, Learned(newcomer.node, newcomer.generation, newcomer.endpoints))
        self.feed(newcomer, Learned(member.node, member.generation, member.endpoints))

    def mesh(self, count: int, *, settle_s: float = 10.0) -> list[VirtualNode]:
        """Start ``count`` nodes that all know each other, and let them run without faults for a while."""
        nodes = [self.start(f"node-{index:03d}") for index in range(count)]
        for newcomer in nodes[1:]:
            self.introduce(newcomer, nodes[0])
        weather = self.network.weather
        self.network.weather = Weather()
        self.run(settle_s)
        self.network.weather = weather
        assert all(node.membership._table.present_count == count for node in nodes), "the mesh has not formed"
        return nodes

    def crash(self, node: VirtualNode) -> None:
        """SIGKILL."""
        node.process.end()

    def move(self, node: VirtualNode) -> None:
        """Another network: nothing reaches the old place any more."""
        self._at[node.endpoints] = None
        node.endpoints = Endpoints("10.0.0.2", next(self._ports) % 65536)
        self._at[node.endpoints] = node
        self.feed(node, Moved(node.endpoints))

    def pause(self, node: VirtualNode) -> None:
        """SIGSTOP."""
        node.process.paused = True

    def resume(self, node: VirtualNode) -> None:
        """SIGCONT."""
        node.process.resume()

    def leave(self, node: VirtualNode) -> None:
        """`meshmoe leave`."""
        self.feed(node, Farewell())

    def partition(self, *groups: Iterable[VirtualNode]) -> None:
        """Only nodes of one group hear each other; `heal` ends it."""
        group_of = {node.node: index for index, group in enumerate(groups) for node in group}
        self.blocked = lambda sender, receiver: group_of.get(sender) != group_of.get(receiver)

    def heal(self) -> None:
        """End all partitions."""
        self.blocked = lambda sender, receiver: False

    # -- time ------------------------------------------------------------

    def run(self, duration_s: float, *, until: Callable[[], bool] | None = None) -> bool:
        """Let virtual time pass; stops early, and returns True, once ``until`` holds."""
        end_s = self.now + duration_s
        while self.clock.next_s <= end_s:
            self.clock.run_until(self.clock.next_s)
            if until is not None and until():
                return True
        self.clock.run_until(end_s)
        return until is not None and until()

    def at(self, delay_s: float, action: Callable[[], None]) -> None:
        """Do something later."""
        self.clock.after(delay_s, action)

    # -- what was seen ------------------------------------------------------------

    def active(self) -> list[VirtualNode]:
        """Nodes that run now."""
        return [node for node in self.nodes.values() if node.active]

    def seen(self, kind: type[Any], *, of: VirtualNode | None = None, since_s: float = 0.0) -> list[Seen]:
        """Effects of one kind, of all nodes, about ``of``'s present life if given."""
        return [
            entry
            for entry in self.log
            if isinstance(entry.effect, kind)
            and entry.at_s >= since_s
            and (of is None or (entry.effect.member.node, entry.effect.member.generation) == (of.node, of.generation))
        ]

    def false_deaths(self, since_s: float = 0.0) -> list[Seen]:
        """Deaths that were declared of lives that still run."""
        alive = {(node.node, node.generation) for node in self.nodes.values() if node.running}
        deaths = self.seen(MemberDead, since_s=since_s)
        return [entry for entry in deaths if (entry.effect.member.node, entry.effect.member.generation) in alive]

    def believe(self, node: VirtualNode, state: MemberState | None) -> bool:
        """Whether all other active nodes hold a node for ``state`` (None: do not know it)."""
        for other in self.active():
            if other.node == node.node:
                continue
            member = other.membership.members.get(node.node)
            if (member.state if member is not None and member.generation == node.generation else None) != state:
                return False
        return True

    def converged(self) -> bool:
        """Whether all active nodes hold exactly the active nodes for alive."""
        lives = {node.node: node.generation for node in self.active()}
        return all(
            {m.node: m.generation for m in node.membership.members.values() if m.state is MemberState.ALIVE}
            | {node.node: node.generation}
            == lives
            for node in self.active()
        )

    # -- inside ------------------------------------------------------------

    def feed(self, node: VirtualNode, event: Any) -> None:
        """Give one event to a node's membership and carry out what it asks for."""
        if not node.running:
            return
        self._do(node, node.membership.handle(event, node.process.now_s))
        node.alarm.set()

    def tell(self, node: VirtualNode, event: Any) -> None:
        """Give one event to a node's gossip."""
        if not node.running:
            return
        assert node.gossip is not None
        self._do(node, node.gossip.handle(event, node.process.now_s))
        node.alarm.set()

    def _do(self, node: VirtualNode, effects: Iterable[Any]) -> None:
        for effect in effects:
            match effect:
                case Send(peer, message):
                    self._send(node, peer, message)
                case Connect(peer, endpoints):
                    node.connections[peer] = endpoints
                case Disconnect(peer):
                    del node.connections[peer]
                case FarewellFinished():
                    self.log.append(Seen(self.now, node.node, effect))
                    node.process.end()
                case _:
                    self.log.append(Seen(self.now, node.node, effect))
                    if node.gossip is not None and isinstance(effect, NOTICES):
                        self._do(node, node.gossip.handle(effect, node.process.now_s))

    def _send(self, sender: VirtualNode, peer: NodeId, message: Message) -> None:
        endpoints = sender.connections[peer]  # a KeyError here is a machine that sends before it connects
        tag = message.__struct_config__.tag
        self.total_messages += 1
        sender.sent_messages[tag] += 1
        if self._weigh:
            if message is not self._last_sized[0]:  # the same message to several peers is packed once
                self._last_sized = (message, wire_bytes(message))
            sender.sent_bytes[tag] += self._last_sized[1]
        if self.blocked(sender.node, peer):
            return
        if self._validate:
            assert through_the_wire(message) == message
        received = Received(sender.node, sender.generation, message)
        self.network.carry((sender.node, peer), lambda: self._deliver(endpoints, received))

    def _deliver(self, endpoints: Endpoints, received: Received) -> None:
        if (receiver := self._at[endpoints]) is not None:
            receiver.process.run(lambda: self._hand_over(receiver, received))

    def _hand_over(self, node: VirtualNode, received: Received) -> None:
        if isinstance(received.message, GOSSIP_MESSAGES):
            self.tell(node, received)
        else:
            self.feed(node, received)

    def _tick(self, node: VirtualNode) -> None:
        self.feed(node, Tick())
        if node.gossip is not None:
            self.tell(node, Tick())


def bytes_per_s(nodes: Iterable[VirtualNode], before: dict[NodeId, int], duration_s: float) -> list[float]:
    """What each node has sent a second since ``before`` (see `sent_by`)."""
    return [(sum(node.sent_bytes.values()) - before[node.node]) / duration_s for node in nodes]


def sent_by(nodes: Iterable[VirtualNode]) -> dict[NodeId, int]:
    """Bytes that each node has sent so far."""
    return defaultdict(int, {node.node: sum(node.sent_bytes.values()) for node in nodes})
