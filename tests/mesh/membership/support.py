"""One membership machine, driven by hand: a machine with its clock, and peers that answer."""

from random import Random

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Endpoints
from meshmoe.mesh.membership.config import LAN
from meshmoe.mesh.membership.events import Learned, Received, Send, Tick
from meshmoe.mesh.membership.machine import Membership
from meshmoe.mesh.membership.messages import MemberNews, MemberState, MemberUpdate, Probe, ProbeAck

ALIVE, SUSPECT, DEAD, LEFT = MemberState


ME, GENERATION = NodeId("me"), 1000


A, B, C, D, E = (NodeId(name) for name in "abcde")


def address(port):
    return Endpoints("10.0.0.1", port)


def update_of(node, state=ALIVE, *, generation=1, incarnation=0, port=1, accusers=()):
    return MemberUpdate(node, generation, incarnation, state, address(port), list(accusers))


class DrivenMachine:
    """A machine and its clock."""

    def __init__(self, *members, config=LAN):
        self.now = 50.0
        self.connected = set()
        self.machine = Membership(config, ME, GENERATION, address(9), Random(1), self.now, self.connected.__contains__)
        for member in members:
            self.learn(member)

    def do(self, event):
        return self.machine.handle(event, self.now)

    def learn(self, node, generation=1, port=1):
        return self.do(Learned(NodeId(node), generation, address(port)))

    def hear(self, sender, message, generation=1):
        return self.do(Received(NodeId(sender), generation, message))

    def news(self, *updates, sender=A):
        return self.hear(sender, MemberNews(list(updates)))

    def run(self, duration_s, *, answer=lambda peer, message: None):
        """Tick exactly; ``answer`` makes peers' immediate replies."""
        effects, end_s = [], self.now + duration_s
        while self.machine.next_deadline() <= end_s:
            self.now = max(self.now, self.machine.next_deadline())
            pending = self.do(Tick())
            while pending:
                effect = pending.pop(0)
                effects.append(effect)
                reply = answer(effect.peer, effect.message) if isinstance(effect, Send) else None
                if reply is not None:
                    generation = self.machine.members[effect.peer].generation
                    pending += self.hear(effect.peer, reply, generation)
        self.now = end_s
        return effects

    def state(self, node):
        return self.machine.members[node].state


def sent(effects, kind, peer=None):
    return [
        e.message for e in effects if isinstance(e, Send) and isinstance(e.message, kind) and peer in (None, e.peer)
    ]


def kinds(effects):
    return [type(effect) for effect in effects if not isinstance(effect, Send)]


def acks_of(*nodes, incarnation=0):
    """Peers that answer probes."""
    return lambda peer, m: ProbeAck(m.id, incarnation, m.attempt) if isinstance(m, Probe) and peer in nodes else None
