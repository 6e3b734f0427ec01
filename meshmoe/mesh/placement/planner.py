"""The state machine with which nodes agree on one plan. It does no I/O, and `search.plan` does the search.

    a new node    has its links timed, and takes the experts that best complement the others, without asking them
    a restart     resumes the node's last plan, and waits for the other nodes to do the same
    every node    in turn, after any change, searches for the best plan for its neighborhood:
                    nothing is clearly better:   it waits for the next change
                    only its own experts move:   it applies the plan
                    others' experts move too:    PROPOSAL ->    each node evaluates it with its own view
                                                     <- yes     and waits; or it replies "loss", "busy" or "old"
                                                 DECISION ->    all apply it if all said yes, and otherwise none does

A node plans when the members or their plans have changed, when its workload has changed or its counts have doubled,
when the predicted time of the present plan has drifted by the margin, and every few minutes while there are requests.
While weights move, and after a requested restart (`restart_hold`), a plan that works is left alone.

Plans are gossiped, so each planning pass starts from the previous result. Views differ, but a proposer must see a gain
of the margin, and each affected node must also see a gain, so the mesh converges.
A plan only says where weights should be. Custody decides when they may be dropped.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property

import msgspec
import networkx as nx
import numpy as np

from meshmoe.core.ids import ExpertId, NodeId
from meshmoe.core.messages import Message
from meshmoe.mesh.gossip.messages import Plan, PlanMove
from meshmoe.mesh.membership.events import Send
from meshmoe.mesh.placement.cost.inputs import MACHINE_KEY, Mask, MeshCosts, ModelBytes, nearest
from meshmoe.mesh.placement.cost.request_time import Contributions, contributions, request_times
from meshmoe.mesh.placement.cost.token_time import layers_held, worth
from meshmoe.mesh.placement.disturbances import Disturbances
from meshmoe.mesh.placement.messages import (
    Answer,
    PlanAnswer,
    PlanDecision,
    PlanProposal,
    PlanRow,
    pack_held,
    unpack_held,
)
from meshmoe.mesh.placement.restart_hold import NodeSnapshot, PlannerSnapshot, RestartHold
from meshmoe.mesh.placement.search.plan import best_plan, cost_s, first_choice, shrunk, works
from meshmoe.mesh.placement.settings import SETTINGS
from meshmoe.mesh.placement.view import PlannerView
from meshmoe.mesh.rendezvous import rendezvous_scores

_FOLLOW_S = 0.5
"""The minimum interval between two `Follow` effects for changes in other nodes' plans."""


@dataclass(frozen=True)
class MessageReceived:
    """An event: a peer's message has arrived."""

    peer: NodeId
    message: Message


@dataclass(frozen=True)
class Wake:
    """An event: the deadline from `Planner.next_deadline` has passed."""


@dataclass(frozen=True)
class PeerRestarting:
    """An event: a peer is restarting. Pass it about once a second, in place of views, until that peer is back."""


@dataclass(frozen=True)
class PublishPlan:
    """An effect: publish this node's plan by gossip."""

    plan: Plan


@dataclass(frozen=True)
class Changed:
    """An effect: report that this node's plan has changed.

    Attributes:
        version: The new version of its plan.
        proposer: The node that proposed the change, or None for this node.
        adds, drops: The experts added to and removed from its plan.
        gained, given: How many added experts had no other planned holder, and how many removed ones still have one.
        gain_s: The predicted saving per token, averaged over the neighborhood.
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
    """An effect: move weights to where the plans say.

    Attributes:
        wants: The experts that this node should hold.
        holders: The planned holders of each expert. The first ones should be its custodians.
    """

    wants: tuple[ExpertId, ...]
    holders: Mapping[ExpertId, tuple[NodeId, ...]]


type PlannerEvent = PlannerView | MessageReceived | Wake | PeerRestarting
type PlannerEffect = Send | PublishPlan | Changed | Follow


@dataclass
class _Proposal:
    """This node's open proposal: each affected node's experts, the missing replies, its deadline and its effect."""

    id: int
    held: dict[NodeId, Mask]
    waits: set[NodeId]
    until_s: float
    move: PlanMove


@dataclass(frozen=True)
class _Promise:
    """A peer's proposal that this node has accepted, and whose decision it awaits."""

    id: int
    peer: NodeId
    held: Mask
    until_s: float
    move: PlanMove


@dataclass
class PlanReport:
    """What each node contributes under a plan. The results take a while, and are computed when they are first read."""

    node: NodeId | None = None
    mesh: MeshCosts | None = None
    held: Mask | None = None

    @cached_property
    def worth_s(self) -> dict[NodeId, float | None]:
        """Each node's contribution to the time per token; see `meshmoe.mesh.placement.cost.token_time.worth`."""
        if self.mesh is None or self.held is None:
            return {}
        return dict(zip(self.mesh.nodes, worth(self.mesh, self.held), strict=True))

    @cached_property
    def contributions(self) -> Contributions | None:
        """What the others contribute to the requests of ``node``. None unless the plan holds the whole model."""
        if self.mesh is None or self.held is None or not self.mesh.is_complete(self.held):
            return None
        return contributions(self.mesh, self.held, self.mesh.nodes.index(self.node))


class Planner:
    """One node's side of the agreement on a plan. It consumes events and returns effects."""

    def __init__(
        self,
        node: NodeId,
        model: ModelBytes,
        rng: np.random.Generator,
        now: float,
        last: Mask | None = None,
        before: PlannerSnapshot | None = None,
    ) -> None:
        """Start without a plan.

        Args:
            node: This node.
            model: The sizes of the model's weights.
            rng: Chooses the search's starts and the proposals' ids.
            now: Monotonic seconds.
            last: The node's experts by the last plan of its previous run, if it has about as much memory as then.
            before: The `snapshot` of that run, if it has ended with a requested restart.
        """
        # The experts of the last plan are on disk already: test_a_mesh_comes_back_from_a_power_cut_as_it_was.
        self._last = last
        self._node = node
        self._model = model
        self._rng = rng
        self._began_s = now
        self._view: PlannerView | None = None
        self._disturbances = Disturbances()
        self._hold = RestartHold()
        if before is not None:
            self._hold.begin(before, now)
        self._nodes: dict[NodeId, NodeSnapshot] = {}
        self._wired: list[list[NodeId]] = []
        """Both are from the latest view in which this node serves."""
        self._cause: tuple[object, ...] = ()
        self._planned_s = -np.inf
        self._planned_cost_s: float | None = None
        """When this node last found no better plan, and the cost of the plan then. None while a pass is pending."""
        self._replan_s = self._follow_s = np.inf
        self._followed: tuple[object, Follow] | None = None
        self._proposal: _Proposal | None = None
        self._promise: _Promise | None = None
        self._rows: dict[NodeId, tuple[Plan, Mask]] = {}
        """The other nodes' published plans, each with its decoded mask."""
        self.held: Mask = np.zeros(model.expert_bytes.shape, bool)
        self.version = 0
        """Version of this node's plan; 0 without one."""
        self.quiet = False
        """Whether this node has found no better plan since the last change."""
        self.use_version = 0
        """The `OwnUse.version` with which this node last found no better plan."""
        self.last_move: tuple[float, PlanMove] | None = None
        """When this node last saw any node's plan change by agreement, and what that achieves."""
        self.report = PlanReport()
        """What the neighbors contribute, as of the last pass that found no better plan; empty after a change."""

    def layers(self, node: NodeId) -> str:
        """Format the layers whose experts a node should hold."""
        held = None
        if node == self._node:
            held = self.held
        elif node in self._rows:
            held = self._rows[node][1]
        return "" if held is None else layers_held(held, self._model.exists)

    def snapshot(self, now: float) -> PlannerSnapshot:
        """Return what a restart must bring back. Restarts that follow each other closely count as one."""
        return self._hold.before(now) or self._present()

    def doubt_snapshot(self, now: float) -> None:
        """Plan once the restart's disturbance is over, because this node's speed may have changed with its settings."""
        if (before := self._hold.before(now)) is not None:
            self._hold.begin(msgspec.structs.replace(before, use_version=None), now)

    def next_deadline(self) -> float:
        """When to `Wake` next."""
        ends = [each.until_s for each in (self._proposal, self._promise) if each is not None]
        return min(self._follow_s if self.version else np.inf, *ends, np.inf if ends else self._replan_s)

    def handle(self, event: PlannerEvent, now: float) -> list[PlannerEffect]:
        """Return an event's effects in order, at ``now`` monotonic seconds. Pass a view whenever gossip changes."""
        out: list[PlannerEffect] = []
        match event:
            case PlannerView():
                # Weights would move and then move back: test_a_short_disturbance_moves_no_weights.
                self._see(self._disturbances.hide(event, now), now)
            case MessageReceived():
                self._hear(event.peer, event.message, now, out)
            case PeerRestarting():
                self._hold.begin(self.snapshot(now), now)
                self._cause = ()  # The next view schedules a pass, which finds out whether anything has changed.
                self._replan_s = np.inf
        if self._promise is not None and now >= self._promise.until_s:
            self._promise = None
        if self._proposal is not None and now >= self._proposal.until_s:
            self._decide(self._proposal, now, out, done=False)
        if now >= self._replan_s and self._promise is None and self._proposal is None:
            self._replan_s = np.inf
            if self._view is not None and self._node in self._view.graph:
                self._replan(self._view, now, out)
        if now >= self._follow_s and self.version:
            self._follow_s = np.inf
            out.append(self._follow())
        return out

    # -- when to plan ------------------------------------------------------------

    def _see(self, view: PlannerView, now: float) -> None:
        before = set(self._rows)
        self._view = view
        for name in [name for name in self._rows if name not in view.plans]:
            del self._rows[name]
        for name, plan in view.plans.items():
            known = self._rows.get(name)
            if name != self._node and (known is None or known[0] != plan):  # versions restart with the process
                self.report = PlanReport()  # It describes the placement before this plan.
                if known is not None and plan.move is not None:
                    self.last_move = now, plan.move
                try:
                    self._rows[name] = plan, unpack_held(plan.held, self._model)
                except ValueError:
                    self._rows[name] = plan, np.zeros_like(self.held)
        described = nx.get_node_attributes(view.graph, MACHINE_KEY)
        machines = {name: (one.memory_bytes, one.spans) for name, one in described.items()}
        plans = {name: plan for name, (plan, _) in self._rows.items()}
        wired = sorted(map(sorted, nx.get_edge_attributes(view.graph, "exchange")))
        if self._node in machines:
            held = {name: plan.held for name, plan in plans.items()}
            self._nodes = {name: NodeSnapshot(*machine, held.get(name)) for name, machine in machines.items()}
            self._wired = wired
        self._hold.observe(now, is_moving=view.moving)
        awaits = view.starting and self._last is not None
        timing = view.timing and not self.version
        cause = machines, plans, self.version, view.whole, awaits, timing, view.unmeasured, wired
        if self.report.mesh is not None and not machines.keys() >= set(self.report.mesh.nodes):
            self.report = PlanReport()  # A standby may now be doing the work of the node that has gone.
        if self._node not in machines:  # it is leaving
            self._cause = ()
            self._replan_s = np.inf
        elif cause != self._cause or (self._replan_s == np.inf and self._is_outdated(view, now)):
            self._replan_s = now + self._wait_s(view, gone=bool(before - machines.keys()), now=now)
            self._cause = cause
            self._planned_cost_s = None
            self.quiet = False
            self._follow_s = min(self._follow_s, now + _FOLLOW_S)

    def _present(self) -> PlannerSnapshot:
        nodes = dict(self._nodes)
        if self.version:
            nodes[self._node] = msgspec.structs.replace(nodes[self._node], held=pack_held(self.held))
        return PlannerSnapshot(nodes, self._wired, self.use_version if self.quiet else None)

    def _is_outdated(self, view: PlannerView, now: float) -> bool:
        """Return whether a pass is needed although the members and their plans are the same."""
        # Moving weights disturb every measurement: test_disturbed_speeds_cause_no_planning_pass_while_weights_move.
        if view.moving:
            return False
        if self._planned_cost_s is None:
            return True
        # Layer ranges cost the same for every workload: test_a_new_workload_is_planned_for_within_a_minute.
        if view.use.version != self.use_version:
            return True
        # A better plan can appear while the current one costs the same:
        # test_a_busy_mesh_plans_again_although_its_plan_costs_the_same.
        if now >= self._planned_s + SETTINGS.review_s and any(rates.any() for rates in view.demand.values()):
            return True
        mesh, current = self._part(view.mesh(self._model))
        # A drift of the predicted time shows that speeds or the workload have changed:
        # test_a_drift_away_from_the_plan_causes_a_planning_pass.
        return SETTINGS.is_faster(*sorted([cost_s(mesh, current, current), self._planned_cost_s]))

    def _wait_s(self, view: PlannerView, *, gone: bool, now: float) -> float:
        """Return the delay until this node's next planning pass, if nothing else changes."""
        names = sorted(view.graph)
        if not self.version and self._last is not None:
            return 0.0
        if not self.version:
            # The first choice cannot account for unknown nodes: test_a_new_node_hears_of_the_others_before_it_chooses.
            hears_s = 0.0 if view.whole else max(0.0, self._began_s + 3 * SETTINGS.first_choice_s - now)
            # A group needs other experts than a pipeline:
            # test_the_first_plan_waits_for_the_links_to_be_timed_but_not_for_ever.
            if view.timing:
                hears_s = max(hears_s, self._began_s + SETTINGS.timing_s_max - now)
            # Nodes that chose at the same time would take the same layers:
            # test_nodes_that_start_together_take_different_layers.
            return hears_s + SETTINGS.first_choice_s * [name for name in names if name not in self._rows].index(
                self._node
            )
        placed = np.any([self.held, *(held for _, held in self._rows.values())], axis=0)
        urgent = bool((self._model.exists & ~placed).any()) and len(self._rows) + 1 == len(names)
        # Requests wait while an expert has no holder: test_experts_without_a_holder_get_one_within_seconds.
        if urgent:
            wait_s = SETTINGS.urgent_s
        # A node that has gone may be rebooting: test_the_copies_of_a_rebooting_peer_are_not_replaced.
        elif gone:
            wait_s = SETTINGS.return_s
        else:
            # Gossip brings a change in parts: test_half_of_an_exchange_between_peers_moves_no_weights.
            wait_s = SETTINGS.calm_s
        # A plan for only the first nodes that are back would move weights in vain:
        # test_a_mesh_comes_back_from_a_power_cut_as_it_was.
        if self._last is not None:
            # Loading a model can take minutes: test_a_restarted_node_waits_for_a_peer_that_is_still_loading_the_model.
            wait_s = max(
                wait_s, self._began_s + (SETTINGS.starting_s_max if view.starting else SETTINGS.return_s) - now
            )
        # Nodes that planned at the same time would each rely on the other's old plan:
        # test_nodes_that_both_page_everything_do_not_release_the_same_experts.
        return wait_s + SETTINGS.turn_s * names.index(self._node)

    # -- planning ------------------------------------------------------------

    def _part(self, mesh: MeshCosts, *others: NodeId) -> tuple[MeshCosts, Mask]:
        """Return the costs of this node's neighborhood, and its placement under the current plans."""
        places = set(nearest(mesh, mesh.nodes.index(self._node), SETTINGS.neighbors))
        part = mesh.part(places | {mesh.nodes.index(name) for name in others})
        nothing = np.zeros_like(self.held)
        rows = {name: held for name, (_, held) in self._rows.items()} | {self._node: self.held}
        return part, np.stack([rows.get(name, nothing) for name in part.nodes])

    def _versions(self) -> dict[NodeId, int]:
        return {name: plan.version for name, (plan, _) in self._rows.items()} | {self._node: self.version}

    def _replan(self, view: PlannerView, now: float, out: list[PlannerEffect]) -> None:
        mesh, current = self._part(view.mesh(self._model))
        before = self._hold.before(now)
        # Another search would move weights for a restart: test_restarts_in_turn_change_no_plan.
        if before is not None and before.has_same_nodes(self._present()) and works(mesh, current):
            if (before.wired, before.use_version) == (self._wired, view.use.version):
                self._rest(view, mesh, current, now)
            return
        me = mesh.nodes.index(self._node)
        is_over = mesh.held_bytes(current)[me] > mesh.capacity_bytes[me]
        is_unsure = _awaits_speeds(view, mesh, current)
        own = None
        # This node took on more only because its peers were late:
        # test_a_machine_that_comes_back_late_from_a_power_cut_finds_the_old_plan.
        if self._last is not None and (not self.version or (is_over and self._may_resume(mesh, current, self._last))):
            own = self._last
        elif not self.version:
            own = first_choice(mesh, current, me, self._rng)
        # A new node may be slower than this one's disk: test_a_fast_machine_keeps_paging_beside_a_slow_one.
        elif is_over and not (is_unsure and works(mesh, current)):
            own = shrunk(mesh, current, me)
        if own is not None:
            self._adopt(own, None, None, now, out)
            self._see(view, now)
            return
        # Disturbed or missing speeds would move weights for a gain that is not there:
        # test_a_plan_that_works_is_left_alone_while_weights_move_or_a_speed_is_unknown.
        if (view.moving or is_unsure) and works(mesh, current):
            return
        self._hold.end()
        proposed, gain = best_plan(mesh, current, self._rng)
        # A smaller gain may be an error of measurement: test_a_gain_that_may_be_noise_moves_no_weights.
        if gain < SETTINGS.margin:
            self._rest(view, mesh, current, now)
            return
        moves = [at for at in range(len(proposed)) if (proposed[at] != current[at]).any()]
        held = {mesh.nodes[at]: proposed[at] for at in moves}
        others = held.keys() - {self._node}
        number = int(self._rng.integers(1, 1 << 62))
        self._proposal = _Proposal(number, held, set(others), now + SETTINGS.answer_s, _move(mesh, current, proposed))
        versions = self._versions()
        rows = {str(name): PlanRow(versions.get(name, 0), pack_held(each)) for name, each in held.items()}
        out += [Send(peer, PlanProposal(number, rows)) for peer in sorted(others)]
        if not others:
            self._decide(self._proposal, now, out, done=True)

    def _rest(self, view: PlannerView, mesh: MeshCosts, current: Mask, now: float) -> None:
        """Keep the present plan until something changes, and update what the status says about it."""
        self._replan_s = np.inf
        self._planned_s = now
        self._planned_cost_s = cost_s(mesh, current, current)
        self.quiet = True
        self.use_version = view.use.version
        self.report = PlanReport(self._node, mesh, current)

    def _may_resume(self, mesh: MeshCosts, current: Mask, last: Mask) -> bool:
        """Return whether this node can go back to its last run's plan, because the other nodes have come late."""
        me = mesh.nodes.index(self._node)
        proposed = current.copy()
        proposed[me] = last
        fits = self._model.expert_bytes[last].sum() <= mesh.capacity_bytes[me]
        if not fits or (proposed.any(axis=0) < current.any(axis=0)).any():
            return False
        return SETTINGS.is_no_slower(cost_s(mesh, proposed, proposed), cost_s(mesh, current, current))

    def _decide(self, proposal: _Proposal, now: float, out: list[PlannerEffect], *, done: bool) -> None:
        """Finish this node's proposal, and send the decision to the affected nodes."""
        self._proposal = None
        movers = sorted(proposal.held.keys() - {self._node})
        out += [Send(peer, PlanDecision(proposal.id, done)) for peer in movers]
        if done and self._node in proposal.held:
            self._adopt(proposal.held[self._node], None, proposal.move, now, out)
        self._replan_s = now + SETTINGS.calm_s + SETTINGS.turn_s * float(self._rng.uniform(0, 1 + len(self._rows)))

    def _adopt(
        self, held: Mask, proposer: NodeId | None, move: PlanMove | None, now: float, out: list[PlannerEffect]
    ) -> None:
        """Adopt and publish a new plan for this node."""
        adds = held & ~self.held
        drops = self.held & ~held
        others = np.any([np.zeros_like(held), *(row for _, row in self._rows.values())], axis=0)
        self.held = held
        self.report = PlanReport()
        self.version = self.version + 1
        self._follow_s = -np.inf
        out.append(PublishPlan(Plan(self.version, pack_held(held), move)))
        if move is not None:
            self.last_move = now, move
        gain_s = 0.0 if move is None else move.saved_s
        gained = int((adds & ~others).sum())
        given = int((drops & others).sum())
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
                    self._refused(message.answer, now)
                elif not self._proposal.waits:
                    self._decide(self._proposal, now, out, done=True)
            case PlanDecision() if (held := self._promise) is not None and (held.id, held.peer) == (message.id, peer):
                self._promise = None
                if message.done:
                    self._adopt(held.held, peer, held.move, now, out)

    def _refused(self, answer: Answer, now: float) -> None:
        """Stop proposing if a peer sees no gain, because asking again would get the same answer."""
        if answer == "loss" and self._view is not None and self._node in self._view.graph:
            self._rest(self._view, *self._part(self._view.mesh(self._model)), now)

    def _answer(self, peer: NodeId, proposal: PlanProposal, now: float) -> Answer:
        """Evaluate a proposal against the current plans, using this node's own view."""
        view = self._view
        if self._promise is not None or self._proposal is not None:
            return "busy"
        movers = [NodeId(name) for name in proposal.rows]
        if view is None or self._node not in movers or not all(name in view.graph for name in movers):
            return "old"
        versions = self._versions()
        if any(versions.get(NodeId(name), 0) != row.version for name, row in proposal.rows.items()):
            return "old"
        mesh, current = self._part(view.mesh(self._model), *movers)
        proposed = current.copy()
        try:
            for name, row in proposal.rows.items():
                proposed[mesh.nodes.index(NodeId(name))] = unpack_held(row.held, self._model)
        except ValueError:
            return "old"
        is_over = mesh.held_bytes(proposed) > mesh.limit_bytes
        if any(is_over[at] for at, name in enumerate(mesh.nodes) if name in movers):
            return "old"
        # The proposer's view may be wrong, and plans must not go back and forth:
        # test_who_sees_no_gain_refuses_and_nothing_happens.
        if cost_s(mesh, proposed, current) >= cost_s(mesh, current, current):
            return "loss"
        me = mesh.nodes.index(self._node)
        # The proposer would ask again after each undoing: test_a_node_fetches_no_layer_only_to_drop_it.
        if _would_undo(mesh, current, proposed, me):
            return "loss"
        held = proposed[me]
        self._promise = _Promise(proposal.id, peer, held, now + SETTINGS.promise_s, _move(mesh, current, proposed))
        return "yes"

    # -- weights ------------------------------------------------------------

    def _follow(self) -> Follow:
        plans = self.version, {name: plan for name, (plan, _) in self._rows.items()}
        if self._followed is None or self._followed[0] != plans:  # mostly, only measurements have changed
            rows = {name: held for name, (_, held) in self._rows.items()} | {self._node: self.held}
            self._followed = plans, Follow(_experts(self.held), in_order_of_succession(rows))
        return self._followed[1]


def in_order_of_succession(held: Mapping[NodeId, Mask]) -> dict[ExpertId, tuple[NodeId, ...]]:
    """Return the holders of each held expert in rendezvous order, given each node's ``[layers, experts]`` mask."""
    names = sorted(held)
    everything = np.stack([held[name] for name in names], axis=2)
    layer, index = np.nonzero(everything.any(axis=2))
    experts = [ExpertId(*place) for place in zip(layer.tolist(), index.tolist(), strict=True)]
    scores = np.where(everything[layer, index], rendezvous_scores(experts, names, [1] * len(names)), -1.0)
    order = np.argsort(-scores, axis=1, kind="stable").tolist()
    counts = (scores > 0).sum(axis=1).tolist()
    return {
        expert: tuple(names[place] for place in places[:count])
        for expert, places, count in zip(experts, order, counts, strict=True)
    }


def _awaits_speeds(view: PlannerView, mesh: MeshCosts, current: Mask) -> bool:
    """Return whether a node has yet to measure its speed with the experts of its plan.

    While no node has measured, all count as equal, and only a move is waited for.
    """
    if view.moving or view.unmeasured >= set(mesh.nodes):
        return view.moving and bool(view.unmeasured)
    return any(name in view.unmeasured and held.any() for name, held in zip(mesh.nodes, current, strict=True))


def _would_undo(mesh: MeshCosts, current: Mask, proposed: Mask, node: int) -> bool:
    """Return whether a node would shrink its part of a plan again, and thereby lose the gain over one that works."""
    if not works(mesh, current) or mesh.held_bytes(proposed)[node] <= mesh.capacity_bytes[node]:
        return False
    kept = shrunk(mesh, proposed, node)
    if kept is None:
        return False
    later = proposed.copy()
    later[node] = kept
    return not SETTINGS.is_faster(cost_s(mesh, later, current), cost_s(mesh, current, current))


def _move(mesh: MeshCosts, current: Mask, proposed: Mask) -> PlanMove:
    """Return what a plan achieves. If it gives an expert its first holder, the current time is only a penalty."""
    moved_bytes = int(mesh.held_bytes(proposed & ~current).sum())
    if (proposed.any(axis=0) & ~current.any(axis=0)).any():
        return PlanMove(0, 0, moved_bytes)
    before_ns, after_ns = (round(1e9 * request_times(mesh, held).mean_s(mesh)) for held in (current, proposed))
    return PlanMove(before_ns, after_ns, moved_bytes)


def _experts(mask: Mask) -> tuple[ExpertId, ...]:
    return tuple(ExpertId(layer, index) for layer, index in np.argwhere(mask).tolist())
