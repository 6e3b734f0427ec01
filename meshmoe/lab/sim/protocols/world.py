"""The simulated mesh: nodes that run the real membership and gossip on virtual processes, and their network.

A scenario subclasses `Node` for its further state machines. Whatever it is, the world checks these invariants:

- S5: a gossip entry has one writer, so each version of it has one value.
- No node believes that another has left before it has, or yields its name to a generation that does not exist.
- No node sends a message of membership or gossip before it has connected.
"""

from __future__ import annotations

import gc
import hashlib
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from random import Random
from typing import Any, Literal, NamedTuple

import msgspec

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Endpoints, Message
from meshmoe.core.virtual_clock import Clock
from meshmoe.lab.sim import InvariantError, Outcome
from meshmoe.lab.sim.protocols.firewalls import Firewalls
from meshmoe.lab.sim.protocols.process import Alarm, Network, Process
from meshmoe.mesh.gossip.config import DEFAULT
from meshmoe.mesh.gossip.machine import Gossip, GossipEvent, Publish
from meshmoe.mesh.gossip.messages import GOSSIP_MESSAGES, GossipDelta, GossipPush
from meshmoe.mesh.gossip.roster import Views
from meshmoe.mesh.gossip.values import Value
from meshmoe.mesh.membership import events
from meshmoe.mesh.membership.config import LAN
from meshmoe.mesh.membership.machine import Membership
from meshmoe.mesh.membership.messages import MEMBERSHIP_MESSAGES

_HELLO_S = 0.5
_LOG_LINES = 60

_GC_THRESHOLD = 200_000
"""A mesh has so many messages in flight that garbage collection would otherwise take up to a third of the time."""

type Phase = Literal["joining", "serving", "leaving", "parting", "gone"]
type Say = Callable[[str], None] | None


class _Packed(NamedTuple):
    """A message as it was sent, its size on the wire, and as it arrives."""

    sent: Message | None
    size_bytes: int
    decoded: Message


class World[N: Node]:
    """The nodes by name, their network, and the operations on them.

    Attributes:
        rng: The source of all randomness.
        nodes: The latest process run of each node.
        firewalls: Which node can dial which; None if all can dial each other.
        is_quiet: Whether the mesh has settled without faults. From then on, no node may be suspected.
        counts: How often each noteworthy event has happened.
        log: A line for each event. ``say`` receives them as they are written.
        last_change_s: When a node last started, crashed or left.
    """

    def __init__(self, rng: Random, say: Say = None) -> None:
        self.rng = rng
        self.clock = Clock()
        self.network = Network(self.clock, rng)
        self.nodes: dict[NodeId, N] = {}
        self.firewalls: Firewalls | None = None
        self.is_quiet = False
        self.counts = Counter[str]()
        self.log: list[str] = []
        self.last_change_s = 0.0
        self._say = say
        self._ports = count(1024)
        self._listeners: dict[Endpoints, N] = {}
        self._last_packed = _Packed(None, 0, Message())
        self._written: dict[tuple[str, int, str, int], bytes | None] = {}
        self._farewells: set[tuple[NodeId, int]] = set()

    def living(self) -> list[N]:
        """Return the nodes whose process exists, running or paused."""
        return [node for node in self.nodes.values() if node.alive]

    # -- running a seed ------------------------------------------------------------------------------------------------

    def note(self, text: str) -> None:
        """Add a line to the log."""
        line = f"{self.clock.now:8.3f} {text}"
        self.log.append(line)
        if self._say is not None:
            self._say(line)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Turn any exception in the block into an `InvariantError` that ends with the log."""
        thresholds = gc.get_threshold()
        gc.set_threshold(_GC_THRESHOLD)
        try:
            yield
        except Exception as error:  # an exception in a state machine is a failure like any other
            what = str(error) if isinstance(error, AssertionError) else f"{type(error).__name__}: {error}"
            log = "\n".join(self.log[:1] + self.log[1:][-_LOG_LINES:])
            raise InvariantError(f"{what}\nat {self.clock.now:.3f} s, after these events:\n{log}") from error
        finally:
            gc.set_threshold(*thresholds)

    def outcome(self, **settled_s: float) -> Outcome:
        """Return the result of a seed that has passed."""
        counts = self.counts + Counter(messages=self.network.carried)
        digest = hashlib.sha256(repr((self.log, self.network.carried)).encode()).hexdigest()[:16]
        return Outcome(f"{len(self.nodes)} nodes", counts, digest, settled_s)

    def look(self) -> None:
        """Check the scenario's invariants that must hold at every moment."""

    def run_until(self, end_s: float) -> None:
        """Let time pass, and then check the invariants."""
        self.clock.run_until(end_s)
        self.look()

    def wait(self, seconds: float, step_s: float) -> None:
        """Let time pass, and check the invariants after each step."""
        end_s = self.clock.now + seconds
        while self.clock.now < end_s:
            self.run_until(min(end_s, self.clock.now + step_s))

    def settle(self, problem: Callable[[float], str | None], *, step_s: float, rest_s: float, limit_s: float) -> float:
        """Run until there has been no problem for ``rest_s``, and return the seconds until that rest began.

        ``problem`` describes what is still wrong. It is called after each step, with the length of the rest so far.

        Raises:
            InvariantError: There still is a problem after ``limit_s``.
        """
        began_s = self.clock.now
        since_s = None
        while since_s is None or self.clock.now < since_s + rest_s:
            self.run_until(self.clock.now + step_s)
            if found := problem(0.0 if since_s is None else self.clock.now - since_s):
                since_s = None
                if self.clock.now > began_s + limit_s:
                    raise InvariantError(found)
            elif since_s is None:
                since_s = self.clock.now
        return since_s - began_s

    # -- starts, ends and faults ---------------------------------------------------------------------------------------

    def endpoints_for(self, name: NodeId, *, moves: bool = False) -> Endpoints:
        """Return where a node's next process listens: where its last one did, unless it ``moves``."""
        last = self.nodes.get(name)
        return last.endpoints if last is not None and not moves else Endpoints("10.0.0.1", next(self._ports))

    def add(self, node: N) -> None:
        """Have a new process listen, and join the others."""
        self.last_change_s = self.clock.now
        self.nodes[node.name] = node
        self._listeners[node.endpoints] = node
        others = [other for other in self.nodes if other != node.name]
        if others and self.firewalls is not None:  # The only member that it can reach may start later.
            others = [other for other in self.firewalls.names if other != node.name]
        self.rng.shuffle(others)
        node.join(others)

    def crash(self, node: N) -> None:
        """End a node's process without warning."""
        self.note(f"{node.name} crashes")
        self._end(node)

    def says_farewell(self, node: N) -> None:
        """Record that a node has begun to announce its departure."""
        self.last_change_s = self.clock.now
        self._farewells.add((node.name, node.generation))

    def departed(self, node: N) -> None:
        """End the process of a node that has said farewell."""
        self.note(f"{node.name} has left")
        self._end(node)

    def _end(self, node: N) -> None:
        self.last_change_s = self.clock.now
        node.process.end()

    def pause(self, node: N, duration_s: float) -> None:
        """Stop a node's process for a while."""
        self.counts["pauses"] += 1
        self.note(f"{node.name} is paused for {duration_s:.1f} s")
        node.process.pause(duration_s)

    def split(self, duration_s: float, *, one_way: bool) -> None:
        """Cut the mesh in two at random for a while, in one direction or both."""
        self.counts["splits"] += 1
        self.note(f"the network is split for {duration_s:.1f} s{', in one direction' if one_way else ''}")
        self.network.split(sorted(self.nodes), self.clock.now + duration_s, one_way=one_way)

    def heal(self) -> None:
        """End the faults of the network and of the running processes."""
        self.note("all is healed")
        self.network.heal()
        for node in self.living():
            node.process.lag_s = 0.0
            node.process.resume()

    # -- the network ---------------------------------------------------------------------------------------------------

    def carry(self, sender: N, peer: NodeId, endpoints: Endpoints, message: Message) -> None:
        """Deliver a message to the node that is listening at ``endpoints`` when it arrives."""
        if message is not self._last_packed.sent:  # the same message to several peers is packed and checked once
            data = msgspec.msgpack.encode(message)
            self._last_packed = _Packed(message, len(data), msgspec.msgpack.decode(data, type=type(message)))
            self._check_entries(self._last_packed.decoded)
        received = events.Received(sender.name, sender.generation, self._last_packed.decoded)

        def deliver() -> None:
            node = self._listeners[endpoints]
            if node.alive and node.name == peer:
                node.process.run(partial(node.receive, received))

        self._cross(sender, peer, deliver)

    def _cross(self, sender: N, peer: NodeId, deliver: Callable[[], None], size_bytes: int = 0) -> None:
        """Take a message over the links between two nodes, one after the other."""
        hops = [(sender.name, peer)] if self.firewalls is None else self.firewalls.hops(sender, peer, self.nodes)
        for hop in reversed(hops):
            deliver = partial(self.network.carry, hop, deliver, size_bytes)
        if hops:
            deliver()

    def carry_hello(self, newcomer: N, peer: NodeId) -> None:
        """Bring a newcomer's introduction to the node that is called ``peer`` now, and bring that node's back."""
        introduce = newcomer.introduction()

        def answer(member: N) -> None:
            introduce(member)
            deliver = partial(newcomer.process.run, partial(newcomer.welcome, member.introduction()))
            if self.firewalls is not None and (newcomer.name, peer) in self.firewalls.dials:
                self.network.carry((peer, newcomer.name), deliver)  # It calls back on the connection of the hello.
            else:
                self._cross(member, newcomer.name, deliver)

        def arrive() -> None:
            if (member := self.nodes.get(peer)) is not None:
                member.process.run(partial(answer, member))

        if peer in self.nodes:
            self._cross(newcomer, peer, arrive)

    # -- invariants ----------------------------------------------------------------------------------------------------

    def _check_entries(self, message: Message) -> None:
        if isinstance(message, GossipPush | GossipDelta):
            for delta in message.deltas:
                for entry in delta.entries:
                    version = (delta.node, delta.generation, entry.key, entry.version)
                    if self._written.setdefault(version, entry.value) != entry.value:
                        raise InvariantError(f"S5: two values of {entry.key} of {delta.node}, version {entry.version}")

    def check_news(self, node: N, effect: object) -> None:
        """Check a membership change that a node reports."""
        match effect:
            case events.MemberLeft(member=member) if (member.node, member.generation) not in self._farewells:
                raise InvariantError(f"membership: {node.name} believes that {member.node} has left, which it has not")
            case events.MemberDead(member=member) | events.MemberSuspect(member=member) if self.is_quiet:
                raise InvariantError(f"membership: {node.name} accuses {member.node}, and nothing is wrong")
            case events.NameConflict(yields=True):
                raise InvariantError(f"membership: {node.name} is told to yield to a generation that does not exist")


class Node:
    """One process run of one node. It drives membership and gossip as `MembershipDriver` and `GossipDriver` do.

    Attributes:
        connections: Where it has connected to each peer.
        view_s: How long a change of its gossip view waits for further ones.
        greet_again_s: How often it says hello to the peers that are not present.
    """

    view_s = 0.0
    greet_again_s = 20.0

    def __init__(self, world: World[Any], name: NodeId, generation: int, endpoints: Endpoints, rate: float) -> None:
        """Start the process, whose clock runs at a ``rate`` relative to true time. `World.add` then has it join."""
        self.world = world
        self.name = name
        self.generation = generation
        self.endpoints = endpoints
        self.process = Process(world.clock, world.rng, rate)
        self.phase: Phase = "joining"
        self.connections: dict[NodeId, Endpoints] = {}
        self.membership = Membership(LAN, name, generation, endpoints, Random(world.rng.random()), self.process.now_s)
        self.gossip = Gossip(DEFAULT, name, generation, Random(world.rng.random()), self.process.now_s)
        self._peers: list[NodeId] = []
        self._seen_version = 0
        self._view_is_news = False
        tick = events.Tick()
        self._membership_alarm = Alarm(self.process, self.membership.next_deadline, partial(self._to_membership, tick))
        self._gossip_alarm = Alarm(self.process, self.gossip.next_deadline, partial(self._to_gossip, tick))
        self._membership_alarm.set()
        self._gossip_alarm.set()

    @property
    def alive(self) -> bool:
        """Whether the process exists, running or paused."""
        return self.process.alive

    @property
    def views(self) -> Views:
        """What it knows of each node, itself included."""
        return self.gossip.view.nodes

    # -- joining and leaving -------------------------------------------------------------------------------------------

    def join(self, peers: list[NodeId]) -> None:
        """Say hello to one peer after the other until one answers; with no peers, begin a mesh."""
        self._peers = self._peers or peers
        if not peers:
            self._begin()
        elif self.phase == "joining":
            peer, *others = peers
            self.world.carry_hello(self, peer)
            self.process.after(_HELLO_S, lambda: self.join([*others, peer]))

    def introduction(self) -> Callable[[Any], None]:
        """Return what this node's hello, or its answer to one, does to the node that receives it."""
        return lambda peer: peer._to_membership(events.Learned(self.name, self.generation, self.endpoints))

    def welcome(self, introduce: Callable[[Node], None]) -> None:
        """Handle a member's answer to a hello."""
        introduce(self)
        if self.phase == "joining":
            self._begin()
            self.process.after(self.greet_again_s, self._greet_again)

    def _begin(self) -> None:
        """Start the scenario's own state machines."""
        self.phase = "serving"
        self._note_view_change()

    def _greet_again(self) -> None:
        """Say hello to peers that are not present here: they may be a mesh apart (`meshmoe.node.node`)."""
        if self.phase == "serving":
            members = self.membership.members
            for peer in self._peers:
                if peer not in members or not members[peer].state.present:
                    self.world.carry_hello(self, peer)
            self.process.after(self.greet_again_s, self._greet_again)

    def say_farewell(self) -> None:
        """Announce the departure. The process ends when membership has told all peers."""
        self.phase = "parting"
        self.world.says_farewell(self)
        self._to_membership(events.Farewell())

    # -- membership and gossip -----------------------------------------------------------------------------------------

    def send(self, peer: NodeId, message: Message, *, must_be_connected: bool) -> None:
        """Post on the control lane."""
        endpoints = self.connections.get(peer)
        if endpoints is None:
            assert not must_be_connected, f"{self.name} sends {type(message).__name__} to {peer}, unconnected"
            return
        self.world.carry(self, peer, endpoints, message)

    def receive(self, received: events.Received) -> None:
        """Handle a message; see `Process.run` for when that happens."""
        if isinstance(received.message, MEMBERSHIP_MESSAGES):
            self._to_membership(received)
        elif isinstance(received.message, GOSSIP_MESSAGES):
            self._to_gossip(received)

    def publish(self, *values: Value) -> None:
        """Publish values about this node."""
        self._to_gossip(Publish(values))

    def _to_membership(self, event: events.MembershipEvent) -> None:
        for effect in self.membership.handle(event, self.process.now_s):
            match effect:
                case events.Send(peer, message):
                    self.send(peer, message, must_be_connected=True)
                case events.Connect(peer, endpoints):
                    self.connections[peer] = endpoints
                case events.Disconnect(peer):
                    del self.connections[peer]
                case events.FarewellFinished():
                    self.phase = "gone"
                    self.world.departed(self)
                case events.NameConflict():
                    self.world.check_news(self, effect)
                case _:
                    self.world.check_news(self, effect)
                    self._to_gossip(effect)
        self._membership_alarm.set()

    def _to_gossip(self, event: GossipEvent) -> None:
        for effect in self.gossip.handle(event, self.process.now_s):
            self.send(effect.peer, effect.message, must_be_connected=True)
        self._gossip_alarm.set()
        if self.gossip.view.version != self._seen_version:
            self._seen_version = self.gossip.view.version
            self._note_view_change()

    def _note_view_change(self) -> None:
        def show() -> None:
            self._view_is_news = False
            self._view_changed()

        if self.phase != "joining" and not self._view_is_news:
            self._view_is_news = True
            self.process.after(self.view_s, show)

    def _view_changed(self) -> None:
        """Pass `views` to the scenario's own state machines."""
