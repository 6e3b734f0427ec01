"""Decides which layers and experts each node holds: one plan for all, agreed between those whose experts would move.

A machine without I/O. `meshmoe.placement.plan` works plans out.

    newcomer    takes what is best for all beside what the others hold, by itself and at once
    everybody   in turn, whenever something has changed: works out the best plan for its neighbourhood
                  nothing clearly better:      rests, until something changes
                  only its own experts move:   does it
                  others' move, too:           PROPOSAL ->     each compares by its own view
                                                   <- yes      and waits for the decision; or "loss", "busy", "old"
                                               DECISION ->     all do it, if all have said yes; else nothing happens

What a node thinks, the next one finds in gossip, so each thought begins where the last one has ended. Views differ:
what the proposer must see (`GAIN`) is more than measurements differ by, and each mover must see a gain, too; so a mesh
comes to rest. A plan says where weights should be. Whether one may be dropped, custody says.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Message
from meshmoe.core.rendezvous import rendezvous_scores
from meshmoe.gossip.messages import Plan
from meshmoe.membership.events import Send
from meshmoe.placement.mesh import Mask, MeshCosts, ModelBytes, PlannerView, nearest, pack_held, unpack_held
from meshmoe.placement.messages import Answer, PlanAnswer, PlanDecision, PlanProposal, PlanRow
from meshmoe.placement.plan import best_plan, cost_s, own_choice
from meshmoe.placement.token_time import layers_held, token_times, worth

GAIN, GAIN_SEEN = 0.05, 0.01
"""The share of a token's time that a plan must save: as its proposer sees it, and as those see it that would move."""

NEIGHBOURS = 12
"""Nodes that a plan is made for, at least."""

STEP_S = 0.5
"""Newcomers choose one after the other: as long as gossip takes to tell of a choice."""

CALM_S, RETURN_S, URGENT_S = 3.0, 15.0, 0.2
"""How long nothing must have changed before a plan is thought over: usually; when a node has gone, which may be back
in a moment; when an expert has no place any more."""

TURN_S = 1.0
"""Then each node has its turn, in the order of names."""

ANSWER_S, PROMISE_S = 6.0, 9.0
"""How long a proposer waits for answers, and who has said yes for the decision."""

FOLLOW_S = 0.5
"""Weights follow changes of plans at most so often."""


@dataclass(frozen=True)
class MessageReceived:
    """A message of a peer."""

    peer: NodeId
    message: Message


@dataclass(frozen=True)
class Wake:
    """A deadline has come."""


@dataclass(frozen=True)
class PublishPlan:
    """Gossip this."""

    plan: Plan


@dataclass(frozen=True)
class Changed:
    """This node is to hold something else, and why.

    Attributes:
        version: Of its plan from now on.
        proposer: Whose idea it was; None if its own.
        adds, drops: Experts.
        gained, given: How many of them nobody else was to hold before, and is to hold from now on without this node.
        gain_s: What a token saves, mean over the neighbourhood.
    """

    version: int
    proposer: NodeId | None
    adds: tuple[ExpertId, ...]
    drops: tuple[ExpertId, ...]
    gained: int
    given: int
    gain_s: float


@dataclass(frozen=True)
class Follow:
    """Weights should be where the plans say.

    Attributes:
        wants: Experts that this node is to hold.
        holders: Who is to hold each expert; the first ones keep it for the mesh.
    """

    wants: tuple[ExpertId, ...]
    holders: Mapping[ExpertId, tuple[NodeId, ...]]


PlannerEvent = PlannerView | MessageReceived | Wake
PlannerEffect = Send | PublishPlan | Changed | Follow


@dataclass
class _Proposal:
    """One under way: what each mover is to hold, who has not answered, when it is given up, and what it gains."""

    id: int
    held: dict[NodeId, Mask]
    waits: set[NodeId]
    until_s: float
    gain_s: float


@dataclass(frozen=True)
class _Promise:
    """A yes: to whom, for what, until when."""

    id: int
    peer: NodeId
    held: Mask
    until_s: float
    gain_s: float


class Planner:
    """One node's. See the module."""

    def __init__(self, node: NodeId, model: ModelBytes, rng: np.random.Generator, now: float) -> None:
        """Start without a plan.

        Args:
            node: This one.
            model: What is served.
            rng: Chooses where thinking starts, and numbers proposals.
            now: Monotonic seconds.
        """
        self._node, self._model, self._rng, self._began_s = node, model, rng, now
        self._sight: PlannerView | None = None
        self._cause: tuple[object, ...] = ()
        self._links: dict[NodeId, float] = {}
        """Round trips from here, as they were when one had clearly changed."""
        self._think_s = self._follow_s = np.inf
        self._proposal: _Proposal | None = None
        self._promise: _Promise | None = None
        self._rows: dict[NodeId, tuple[Plan, Mask]] = {}
        """The layers and experts that other nodes are to hold, as they tell."""
        self.held: Mask = np.zeros(model.expert_bytes.shape, bool)
        self.version = 0
        """Version of this node's plan; 0 without one."""
        self.quiet = False
        """Whether it has found nothing better since something has changed."""
        self.worth_s: dict[NodeId, float | None] = {}
        """Why neighbours hold what they do: see `meshmoe.placement.token_time.worth`."""

    def layers(self, node: NodeId) -> str:
        """The layers of which a node is to hold experts, in words."""
        held = self.held if node == self._node else self._rows[node][1] if node in self._rows else None
        return "" if held is None else layers_held(held, self._model.exists)

    def next_deadline(self) -> float:
        """When to `Wake` next."""
        ends = [each.until_s for each in (self._proposal, self._promise) if each is not None]
        return min(self._follow_s if self.version else np.inf, *ends, np.inf if ends else self._think_s)

    def handle(self, event: PlannerEvent, now: float) -> list[PlannerEffect]:
        """Take in one event.

        Args:
            event: What happened; a `PlannerView` whenever gossip shows something else.
            now: Monotonic seconds.

        Returns:
            What to do about it, in order.
        """
        out: list[PlannerEffect] = []
        match event:
            case PlannerView():
                self._see(event, now)
            case MessageReceived():
                self._hear(event.peer, event.message, now, out)
        if self._promise is not None and now >= self._promise.until_s:
            self._promise = None
        if self._proposal is not None and now >= self._proposal.until_s:
            self._decide(self._proposal, now, out, done=False)
        if now >= self._think_s and self._promise is None and self._proposal is None:
            self._think_s = np.inf
            if self._sight is not None and self._node in self._sight.graph:
                self._replan(self._sight, now, out)
        if now >= self._follow_s and self.version:
            self._follow_s = np.inf
            out.append(self._follow())
        return out

    # -- when to think ------------------------------------------------------------

    def _see(self, sight: PlannerView, now: float) -> None:
        before, self._sight = set(self._rows), sight
        for name in [name for name in self._rows if name not in sight.plans]:
            del self._rows[name]
        for name, plan in sight.plans.items():
            known = self._rows.get(name)
            if name != self._node and (known is None or known[0] != plan):  # a later life counts from 1 again
                try:
                    self._rows[name] = plan, unpack_held(plan.held, self._model)
                except ValueError:
                    self._rows[name] = plan, np.zeros_like(self.held)
        machines = {
            name: (data["box"].memory_bytes, data["box"].spans, round(2 * math.log2(data["box"].read_s)))
            for name, data in sight.graph.nodes(data=True)
        }
        plans = {name: plan for name, (plan, _) in self._rows.items()}
        if self._node in machines:
            links = {peer: float(link["rtt_s"]) for peer, link in sight.graph[self._node].items()}
            if any(_is_other(self._links.get(peer), rtt_s) for peer, rtt_s in links.items()):
                self._links = links
        cause = machines, plans, self.version, sight.use.turn, sight.whole, self._links
        if self._node not in machines:  # it is leaving
            self._cause, self._think_s = (), np.inf
        elif cause != self._cause:
            self._cause, self.quiet = cause, False
            self._follow_s = min(self._follow_s, now + FOLLOW_S)
            self._think_s = now + self._wait_s(sight, gone=bool(before - machines.keys()), now=now)

    def _wait_s(self, sight: PlannerView, *, gone: bool, now: float) -> float:
        """How long until this node should think, if nothing else changes."""
        names = sorted(sight.graph)
        if not self.version:
            # Whom this node has not heard of it cannot reckon with, but it does not wait for ever.
            hears_s = 0.0 if sight.whole else max(0.0, self._began_s + 3 * STEP_S - now)
            return hears_s + STEP_S * [name for name in names if name not in self._rows].index(self._node)
        placed = np.any([self.held, *(held for _, held in self._rows.values())], axis=0)
        urgent = bool((self._model.exists & ~placed).any()) and len(self._rows) + 1 == len(names)
        return (URGENT_S if urgent else RETURN_S if gone else CALM_S) + TURN_S * names.index(self._node)

    # -- thinking ------------------------------------------------------------

    def _part(self, mesh: MeshCosts, *others: NodeId) -> tuple[MeshCosts, Mask]:
        """This node's neighbourhood, and what is to be held there by the present plans."""
        places = set(nearest(mesh, mesh.nodes.index(self._node), NEIGHBOURS))
        part = mesh.part(places | {mesh.nodes.index(name) for name in others})
        nothing = np.zeros_like(self.held)
        rows = {name: held for name, (_, held) in self._rows.items()} | {self._node: self.held}
        return part, np.stack([rows.get(name, nothing) for name in part.nodes])

    def _versions(self) -> dict[NodeId, int]:
        return {name: plan.version for name, (plan, _) in self._rows.items()} | {self._node: self.version}

    def _replan(self, sight: PlannerView, now: float, out: list[PlannerEffect]) -> None:
        mesh, today = self._part(sight.mesh(self._model))
        me = mesh.nodes.index(self._node)
        # Once others have come, a place is to be free, if nothing is lacking then.
        full = self._model.expert_bytes[self.held].sum() > mesh.room_bytes[me]
        alone = own_choice(mesh, today, me) if full or not self.version else today
        if not self.version or (full and (alone.any(axis=0) == today.any(axis=0)).all()):
            self._adopt(alone[me], None, 0.0, out)
            self._see(sight, now)
            return
        then, gain = best_plan(mesh, today, self._rng)
        if gain < GAIN:
            self.quiet = True
            known = sight.mesh(self._model, prompt_rows=0.0)
            known = known.part([known.nodes.index(name) for name in mesh.nodes])
            self.worth_s = dict(zip(known.nodes, worth(known, today), strict=True))
            return
        moves = [at for at in range(len(then)) if (then[at] != today[at]).any()]
        held = {mesh.nodes[at]: then[at] for at in moves}
        others = held.keys() - {self._node}
        number = int(self._rng.integers(1, 1 << 62))
        self._proposal = _Proposal(number, held, set(others), now + ANSWER_S, _saved_s(mesh, today, then))
        versions = self._versions()
        rows = {str(name): PlanRow(versions.get(name, 0), pack_held(each)) for name, each in held.items()}
        out += [Send(peer, PlanProposal(number, rows)) for peer in sorted(others)]
        if not others:
            self._decide(self._proposal, now, out, done=True)

    def _decide(self, proposal: _Proposal, now: float, out: list[PlannerEffect], *, done: bool) -> None:
        """End a proposal of this node's."""
        self._proposal = None
        movers = sorted(proposal.held.keys() - {self._node})
        out += [Send(peer, PlanDecision(proposal.id, done)) for peer in movers]
        if done and self._node in proposal.held:
            self._adopt(proposal.held[self._node], None, proposal.gain_s, out)
        self._think_s = now + CALM_S + TURN_S * float(self._rng.uniform(0, 1 + len(self._rows)))

    def _adopt(self, held: Mask, proposer: NodeId | None, gain_s: float, out: list[PlannerEffect]) -> None:
        """Have another plan from now on."""
        adds, drops = held & ~self.held, self.held & ~held
        others = np.any([np.zeros_like(held), *(row for _, row in self._rows.values())], axis=0)
        self.held, self.version, self._follow_s = held, self.version + 1, -np.inf
        out.append(PublishPlan(Plan(self.version, pack_held(held))))
        gained, given = int((adds & ~others).sum()), int((drops & others).sum())
        out.append(Changed(self.version, proposer, _experts(adds), _experts(drops), gained, given, gain_s))

    # -- messages ------------------------------------------------------------

    def _hear(self, peer: NodeId, message: Message, now: float, out: list[PlannerEffect]) -> None:
        match message:
            case PlanProposal():
                answer = self._answer(peer, message, now)
                out.append(Send(peer, PlanAnswer(message.id, answer)))
            case PlanAnswer() if self._proposal is not None and message.id == self._proposal.id:
                self._proposal.waits.discard(peer)
                if message.answer != "yes":
                    self._decide(self._proposal, now, out, done=False)
                    if message.answer == "loss":
                        self._think_s, self.quiet = np.inf, True
                elif not self._proposal.waits:
                    self._decide(self._proposal, now, out, done=True)
            case PlanDecision() if (held := self._promise) is not None and (held.id, held.peer) == (message.id, peer):
                self._promise = None
                if message.done:
                    self._adopt(held.held, peer, held.gain_s, out)

    def _answer(self, peer: NodeId, proposal: PlanProposal, now: float) -> Answer:
        """Compare what is proposed with what is, by this node's own view."""
        sight = self._sight
        if self._promise is not None or self._proposal is not None:
            return "busy"
        movers = [NodeId(name) for name in proposal.rows]
        if (
            sight is None
            or self._node not in movers
            or self._node not in sight.graph
            or not all(name in sight.graph for name in movers)
        ):
            return "old"
        versions = self._versions()
        if any(versions.get(NodeId(name), 0) != row.version for name, row in proposal.rows.items()):
            return "old"
        mesh, today = self._part(sight.mesh(self._model), *movers)
        then = today.copy()
        try:
            for name, row in proposal.rows.items():
                then[mesh.nodes.index(NodeId(name))] = unpack_held(row.held, self._model)
        except ValueError:
            return "old"
        taken_bytes = (then * self._model.expert_bytes).sum(axis=(1, 2))
        if any(taken_bytes[at] > mesh.room_bytes[at] for at, name in enumerate(mesh.nodes) if name in movers):
            return "old"
        now_s, then_s = cost_s(mesh, today, today), cost_s(mesh, then, today)
        if then_s > (1 - GAIN_SEEN) * now_s:
            return "loss"
        held = then[mesh.nodes.index(self._node)]
        self._promise = _Promise(proposal.id, peer, held, now + PROMISE_S, _saved_s(mesh, today, then))
        return "yes"

    # -- weights ------------------------------------------------------------

    def _follow(self) -> Follow:
        rows = {name: held for name, (_, held) in self._rows.items()} | {self._node: self.held}
        return Follow(_experts(self.held), in_order_of_succession(rows))


def in_order_of_succession(held: Mapping[NodeId, Mask]) -> dict[ExpertId, tuple[NodeId, ...]]:
    """Who has each expert, by what ``[layers, experts]`` every node has; of experts that somebody has."""
    names = sorted(held)
    everything = np.stack([held[name] for name in names], axis=2)
    layer, index = np.nonzero(everything.any(axis=2))
    experts = [ExpertId(*place) for place in zip(layer.tolist(), index.tolist(), strict=True)]
    scores = np.where(everything[layer, index], rendezvous_scores(experts, names, [1] * len(names)), -1.0)
    order, counts = np.argsort(-scores, axis=1, kind="stable").tolist(), (scores > 0).sum(axis=1).tolist()
    return {
        expert: tuple(names[place] for place in places[:count])
        for expert, places, count in zip(experts, order, counts, strict=True)
    }


def _saved_s(mesh: MeshCosts, today: Mask, then: Mask) -> float:
    """Seconds that a plan saves of a token; less than 0 where nodes give back memory that they have used for others."""
    return token_times(mesh, today).mean_s(mesh) - token_times(mesh, then).mean_s(mesh)


def _is_other(before_s: float | None, now_s: float) -> bool:
    """Whether a link is another one than it was: by more than a busy box measures wrongly."""
    return before_s is None or (abs(now_s - before_s) > 1e-3 and not 0.5 < now_s / before_s < 2)


def _experts(mask: Mask) -> tuple[ExpertId, ...]:
    return tuple(ExpertId(layer, index) for layer, index in np.argwhere(mask).tolist())
