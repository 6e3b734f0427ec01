"""The state machine with which nodes agree on one plan. It does no I/O, and `search.plan` does the search.

    new nodes     have their links timed. One of them chooses the experts of all, which best complement the others'
    a restart     resumes the node's last plan, and waits for the other nodes to do the same
    a change      makes the neighborhood's first node search for the best plan, or the next one if that does not:
                    nothing is clearly better:   it tells the others (`searches`), and all wait for the next change
                    only its own experts move:   it applies the plan
                    others' experts move too:    PROPOSAL ->    each node evaluates it with its own view
                                                     <- yes     and waits; or it replies "loss", "busy" or "old"
                                                 DECISION ->    all apply it if all said yes, and otherwise none does

A change is one of the members or their plans, of a class of speed, of a link, or of a node's workload. No timer starts
a search, and every search has the same seed, so equal facts give an equal plan.
While weights move, and after a restart (`restart_hold`), a plan that works is left alone.

Plans are gossiped, so each planning pass starts from the previous result. Views differ, but a proposer must see a gain
of the margin, and each affected node must also see a gain, so the mesh converges.
A plan only says where weights should be. Custody decides when they may be dropped.
"""

from __future__ import annotations

__lazy_modules__ = ["networkx"]

import hashlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial

import msgspec
import networkx as nx
import numpy as np

from meshmoe.core.expert_sets import ExpertSet, union
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import Message
from meshmoe.mesh.gossip.values import Plan, PlanMove
from meshmoe.mesh.membership.events import Send
from meshmoe.mesh.placement.cost.inputs import MACHINE_KEY, Mask, MeshCosts, ModelBytes
from meshmoe.mesh.placement.cost.token_time import layers_held
from meshmoe.mesh.placement.events import (
    Changed,
    Follow,
    MessageReceived,
    PeerRestarting,
    PlannerEffect,
    PlannerEvent,
    PublishPlan,
)
from meshmoe.mesh.placement.judging import awaits_speeds, may_resume, move_of, sees_gain
from meshmoe.mesh.placement.messages import (
    Answer,
    PlanAnswer,
    PlanDecision,
    PlanProposal,
    PlanRow,
    SearchBegan,
    SearchEnded,
    as_set,
    pack_held,
    unpack_held,
)
from meshmoe.mesh.placement.report import PlanReport
from meshmoe.mesh.placement.restart_hold import NodeSnapshot, PlannerSnapshot, RestartHold
from meshmoe.mesh.placement.search.plan import best_plan, cost_s, first_plan, shrunk, works
from meshmoe.mesh.placement.searches import Searches
from meshmoe.mesh.placement.settings import SETTINGS
from meshmoe.mesh.placement.view import PlannerView

_FOLLOW_S = 0.5
"""The minimum interval between two `Follow` effects for changes in other nodes' plans."""

_AGAIN_S = 0.5
"""A proposal is repeated after this long to a node that has not yet received the gossip that it is based on."""


@dataclass
class _Proposal:
    """This node's open proposal.

    Attributes:
        message: What the affected nodes are sent.
        own: This node's experts under it; None if they stay.
        waits: The nodes that have not accepted yet.
        move: Its effect; None for a first plan.
        unasked, ask_s: The nodes that have not been asked yet or have replied "old", and when to ask them.
        until_s: Its deadline, from the first time that it is sent.
    """

    message: PlanProposal
    own: Mask | None
    waits: set[NodeId]
    move: PlanMove | None
    unasked: set[NodeId]
    ask_s: float
    until_s: float = np.inf


@dataclass(frozen=True)
class _Promise:
    """A peer's proposal that this node has accepted, and whose decision it awaits."""

    id: int
    peer: NodeId
    held: Mask
    until_s: float
    move: PlanMove | None


def _search_rng() -> np.random.Generator:
    """Return the source of a search's starts, which is the same on every node and for every search."""
    return np.random.default_rng(0)


def _patience(proposal: PlanProposal) -> float:
    """Return the factor on a proposal's time limits. With more nodes, each takes longer to judge it."""
    return max(1.0, len(proposal.rows) / 4)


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
            rng: Chooses the proposals' ids, and the pauses after a collision.
            now: Monotonic seconds.
            last: The node's experts by the last plan of its previous run, if it has about as much memory as then.
            before: The `snapshot` of that run if it has ended with a requested restart, and otherwise its `settled`.
        """
        # The experts of the last plan are on disk already: test_a_mesh_comes_back_from_a_power_cut_as_it_was.
        self._last = last
        self._node = node
        self._model = model
        self._rng = rng
        self._began_s = now
        self._arrived_s = now
        """When a node last began to serve. Further ones that are starting may then be about to do the same."""
        self._view: PlannerView | None = None
        self._mesh: MeshCosts | None = None
        """The costs of that view, once they have been needed."""
        self._hold = RestartHold()
        if before is not None:
            self._hold.begin(before, now)
        self._nodes: dict[NodeId, NodeSnapshot] = {}
        self._wired: list[list[NodeId]] = []
        """Both are from the latest view in which this node serves."""
        self._cause: tuple[object, ...] = ()
        self._state = b""
        """A digest of the neighborhood's nodes and plans, which is the same on all of them."""
        self._plans_for_others = True
        self._has_awaited_move = False
        """Whether the last pass was put off because weights were moving. The next need not wait for calm again."""
        self._planned_view: PlannerView | None = None
        """The view for which this node last found no better plan. None while a pass is pending."""
        self._planned_cost_s: Callable[[], float] = float
        """Returns the cost of the plan in that view."""
        self._replan_s = self._follow_s = np.inf
        self._proposal: _Proposal | None = None
        self._promise: _Promise | None = None
        self._rows: dict[NodeId, tuple[Plan, ExpertSet]] = {}
        """The other nodes' published plans, each with its experts."""
        self.searches = Searches()
        self.held: Mask = np.zeros(model.expert_bytes.shape, bool)
        self.version = 0
        """Version of this node's plan; 0 without one."""
        self.quiet = False
        """Whether this node or a neighbor has found no better plan since the last change."""
        self.use_version = 0
        """The `OwnUse.version` with which this node last found no better plan."""
        self.settled: PlannerSnapshot | None = None
        """The mesh for which it last found no better plan."""
        self.last_move: tuple[float, PlanMove] | None = None
        """When this node last saw any node's plan change by agreement, and what that achieves."""
        self.report = PlanReport()
        """What the neighbors contribute, as of the last pass that found no better plan; empty after a change."""

    def layers(self, node: NodeId) -> str:
        """Format the layers whose experts a node should hold."""
        if node != self._node and node not in self._rows:
            return ""
        return layers_held(self._held_by(node), self._model.exists)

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
        if self._proposal is not None:
            ends.append(self._proposal.ask_s)
        return min(self._follow_s if self.version else np.inf, *ends, np.inf if ends else self._replan_s)

    def handle(self, event: PlannerEvent, now: float) -> list[PlannerEffect]:
        """Return an event's effects in order, at ``now`` monotonic seconds. Pass a view whenever gossip changes."""
        out: list[PlannerEffect] = []
        match event:
            case PlannerView():
                self._see(event, now)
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
        if self._proposal is not None and now >= self._proposal.ask_s:
            self._ask(self._proposal, now, out)
        if now >= self._replan_s and self._promise is None and self._proposal is None:
            self._replan_s = np.inf
            if self._view is not None and self._node in self._view.graph:
                self._replan(self._view, now, out)
        if self._proposal is None and (now < self._replan_s or self._promise is not None):
            out += self.searches.end(self._state if self.quiet else None)
        if now >= self._follow_s and self.version:
            self._follow_s = np.inf
            out.append(self._follow())
        return out

    # -- when to plan ------------------------------------------------------------

    def _see(self, view: PlannerView, now: float) -> None:
        gone = set() if self._view is None else set(self._view.graph) - set(view.graph)
        if self._view is not None and set(view.graph) - set(self._view.graph):
            self._arrived_s = min(now, self._began_s + SETTINGS.starting_s_max)
        has_lost_plans = not gone.isdisjoint(self._rows.keys() - view.plans.keys())
        self.searches.forget(gone)
        self._view = view
        self._mesh = None
        for name in [name for name in self._rows if name not in view.plans]:
            del self._rows[name]
            self._follow_s = min(self._follow_s, now + _FOLLOW_S)
        for name, plan in view.plans.items():
            known = self._rows.get(name)
            if name != self._node and (known is None or known[0] != plan):  # versions restart with the process
                self._follow_s = min(self._follow_s, now + _FOLLOW_S)
                if name in view.graph:
                    self.report = PlanReport()  # It describes the placement before this plan.
                if known is not None and plan.move is not None:
                    self.last_move = now, plan.move
                self._rows[name] = plan, as_set(self._decoded(plan))
        described = nx.get_node_attributes(view.graph, MACHINE_KEY)
        machines = {name: (one.memory_bytes, one.spans) for name, one in described.items()}
        plans = {name: plan for name, (plan, _) in self._rows.items() if name in machines}
        wired = sorted(map(sorted, nx.get_edge_attributes(view.graph, "exchange")))
        if self._node in machines:
            held = {name: plan.held for name, plan in plans.items()}
            self._nodes = {name: NodeSnapshot(*machine, held.get(name)) for name, machine in machines.items()}
            self._wired = wired
        # A machine measures other speeds after a reboot: test_restarts_in_turn_change_no_plan.
        if has_lost_plans and self.settled is not None and self._hold.before(now) is None:
            self._hold.begin(self.settled, now)
        self._hold.observe(now, is_moving=view.moving)
        # A node that is starting may join another neighborhood, so it concerns only those that wait for it.
        awaits = view.starting and self._last is not None and now < self._began_s + SETTINGS.starting_s_max
        whole = view.whole or (view.starting and self.version > 0)
        timing = view.timing and not self.version
        cause = machines, plans, self.version, whole, awaits, timing, view.unmeasured, wired
        if self.report.mesh is not None and not machines.keys() >= set(self.report.mesh.nodes):
            self.report = PlanReport()  # A standby may now be doing the work of the node that has gone.
        if self._node not in machines:  # it is leaving
            self._cause = ()
            self._replan_s = np.inf
        elif cause != self._cause or (self._replan_s == np.inf and self._is_outdated(view)):
            self._state = self._digest(view)
            is_calm = cause == self._cause and self._has_awaited_move
            self._replan_s = now + self._wait_s(view, now, gone=has_lost_plans, is_calm=is_calm)
            self._cause = cause
            self._planned_view = None
            self.quiet = False
            self._follow_s = min(self._follow_s, now + _FOLLOW_S)

    def _present(self) -> PlannerSnapshot:
        nodes = dict(self._nodes)
        if self.version:
            nodes[self._node] = msgspec.structs.replace(nodes[self._node], held=pack_held(self.held))
        return PlannerSnapshot(nodes, self._wired, self.use_version if self.quiet else None)

    def _digest(self, view: PlannerView) -> bytes:
        state = sorted(self._present().nodes.items()), self._wired, sorted(view.unmeasured)
        return hashlib.blake2b(msgspec.msgpack.encode(state), digest_size=16).digest()

    def _is_outdated(self, view: PlannerView) -> bool:
        """Return whether a pass is needed although the members and their plans are the same."""
        # Moving weights disturb every measurement: test_disturbed_speeds_cause_no_planning_pass_while_weights_move.
        if view.moving:
            return False
        if self._planned_view is None:
            return True
        # Layer ranges cost the same for every workload: test_a_new_workload_is_planned_for_within_a_minute.
        if view.use.version != self.use_version:
            return True
        # A better plan can appear while the current one costs the same: test_only_a_changed_fact_starts_a_search.
        if not view.has_same_facts(self._planned_view):
            return True
        if not view.busy:
            return False
        mesh, current = self._placement(view)
        # Only the experts in demand can have changed the price: test_a_drift_away_from_the_plan_causes_a_planning_pass.
        # Each of the two prices comes from another sample of the demand, so each gets the margin for its noise.
        return SETTINGS.is_faster(self._planned_cost_s(), (1 - SETTINGS.margin) * cost_s(mesh, current, current))

    def _is_back(self, now: float) -> bool:
        """Return whether the nodes and plans are those from before a recent restart."""
        before = self._hold.before(now)
        return before is not None and before.has_same_nodes(self._present())

    def _is_searched(self, view: PlannerView) -> bool:
        """Return whether a neighbor's search has made this node's own unnecessary."""
        # Only a node's own search sees its routing sample: test_a_node_searches_for_the_routing_that_only_it_knows.
        if view.use.version != self.use_version and len(view.busy) <= 1:
            return False
        return self.searches.has_kept(self._state)

    def _wait_s(self, view: PlannerView, now: float, *, gone: bool = False, is_calm: bool = False) -> float:
        """Return the delay until this node's next planning pass, if nothing else changes."""
        if not self.version:
            return 0.0 if self._last is not None else self._first_wait_s(view, now)
        is_back = self._is_back(now) and works(*self._placement(view))
        if is_back or (self._is_searched(view) and not self._is_over(view)):
            return 0.0
        # Requests wait while an expert has no holder: test_experts_without_a_holder_get_one_within_seconds.
        urgent = bool((self._model.exists & ~self._current(view).any(axis=0)).any())
        # Their first plan is about to change everything: test_nodes_that_start_together_get_one_first_plan.
        if self._newcomers(view):
            wait_s = SETTINGS.return_s
        elif urgent:
            wait_s = SETTINGS.urgent_s
        # A node that has gone may be rebooting: test_the_copies_of_a_rebooting_peer_are_not_replaced.
        elif gone:
            wait_s = SETTINGS.return_s
        elif is_calm:
            wait_s = 0.0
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
        # Nodes with requests come first, because they know most about them.
        last = set(view.graph) - set(view.busy)
        # But a search would take the GIL from the nodes that load the lacking experts for them, or supply those:
        # test_an_idle_node_plans_the_repair_after_a_crash.
        if urgent:
            machines = nx.get_node_attributes(view.graph, MACHINE_KEY)
            last = {name for name, machine in machines.items() if machine.stores_model or name not in last}
        names = sorted(view.graph, key=lambda name: (name in last, name))
        # Nodes that planned at the same time would each rely on the other's old plan:
        # test_nodes_that_both_page_everything_do_not_release_the_same_experts.
        return max(wait_s, self.searches.wait_s(now)) + SETTINGS.turn_s * names.index(self._node)

    def _first_wait_s(self, view: PlannerView, now: float) -> float:
        # The first plan cannot account for unknown nodes: test_a_new_node_hears_of_the_others_before_it_chooses.
        until_s = now if view.whole else self._began_s + SETTINGS.hearing_s_max
        # A group needs other experts than a pipeline:
        # test_the_first_plan_waits_for_the_links_to_be_timed_but_not_for_ever.
        if view.timing:
            until_s = self._arrived_s + SETTINGS.first_plan_s_max
        # A node that stores the model loses little by a later change, and others may be waiting for it:
        # test_a_new_node_waits_for_those_that_start_with_it_unless_it_stores_the_model.
        if view.starting and not view.graph.nodes[self._node][MACHINE_KEY].stores_model:
            until_s = self._arrived_s + SETTINGS.first_plan_s_max
        # Nodes that chose at the same time would each search: test_nodes_that_start_together_get_one_first_plan.
        return max(until_s - now, self.searches.wait_s(now)) + SETTINGS.turn_s * self._newcomers(view).index(self._node)

    # -- planning ------------------------------------------------------------

    def _newcomers(self, view: PlannerView) -> list[NodeId]:
        """Return the nodes of the neighborhood that have no plan yet, by name."""
        versions = self._versions()
        return sorted(name for name in view.graph if not versions.get(name))

    def _current(self, view: PlannerView) -> Mask:
        """Return the neighborhood's placement under the current plans."""
        return np.stack([self._held_by(name) for name in view.graph])

    def _held_by(self, node: NodeId) -> Mask:
        row = self._rows.get(node)
        return self.held if node == self._node else self._decoded(row and row[0])

    def _decoded(self, plan: Plan | None) -> Mask:
        """Return the experts of a peer's plan. It has none if it is missing or cannot be read."""
        if plan is not None:
            with suppress(ValueError):
                return unpack_held(plan.held, self._model)
        return np.zeros_like(self.held)

    def _placement(self, view: PlannerView) -> tuple[MeshCosts, Mask]:
        """Return the costs of the latest view, and the `_current` placement."""
        if self._mesh is None:
            self._mesh = view.mesh(self._model)
        return self._mesh, self._current(view)

    def _is_over(self, view: PlannerView) -> bool:
        """Return whether this node's plan exceeds its capacity."""
        mesh, _ = self._placement(view)
        return bool(self._model.expert_bytes[self.held].sum() > mesh.capacity_bytes[mesh.nodes.index(self._node)])

    def _versions(self) -> dict[NodeId, int]:
        return {name: plan.version for name, (plan, _) in self._rows.items()} | {self._node: self.version}

    def _replan(self, view: PlannerView, now: float, out: list[PlannerEffect]) -> None:
        mesh, current = self._placement(view)
        before = self._hold.before(now)
        # Another search would move weights for a restart: test_restarts_in_turn_change_no_plan.
        if before is not None and self._is_back(now) and works(mesh, current):
            if (before.wired, before.use_version) == (self._wired, view.use.version):
                self._rest(view, mesh, current)
            return
        if not self.version and self._last is None:
            self._plan_first(view, now, out)
            return
        me = mesh.nodes.index(self._node)
        is_over = self._is_over(view)
        is_unsure = awaits_speeds(view, mesh, current)
        own = None
        # This node took on more only because its peers were late:
        # test_a_machine_that_comes_back_late_from_a_power_cut_finds_the_old_plan.
        if self._last is not None and (not self.version or (is_over and may_resume(mesh, current, me, self._last))):
            own = self._last
        # A new node may be slower than this one's disk: test_a_fast_machine_keeps_paging_beside_a_slow_one.
        elif is_over and not (is_unsure and works(mesh, current)):
            own = shrunk(mesh, current, me)
        if own is not None:
            had_plan = self.version > 0
            self._adopt(own, None, None, now, out)
            self._see(view, now)
            if had_plan:  # The mesh was calm, and this node knows all of the change.
                self._replan_s = now + self._wait_s(view, now, is_calm=True)
            return
        # Disturbed or missing speeds would move weights for a gain that is not there:
        # test_a_plan_that_works_is_left_alone_while_weights_move_or_a_speed_is_unknown.
        # A peer that exceeds its capacity sees to that in its own turn.
        can_wait = works(mesh, current) or (mesh.is_complete(current) and not is_over)
        self._has_awaited_move = view.moving and can_wait
        if (view.moving or is_unsure) and can_wait:
            return
        self._hold.end()
        # All would find about the same: test_a_change_costs_a_search_or_two_however_many_nodes_there_are.
        if self._is_searched(view):
            self._rest(view, mesh, current)
        elif self._may_search(view, now, out):
            proposed, gain = best_plan(mesh, current, _search_rng())
            # A smaller gain may be an error of measurement: test_a_gain_that_may_be_noise_moves_no_weights.
            if gain < SETTINGS.margin:
                self._rest(view, mesh, current)
            else:
                movers = np.flatnonzero((proposed != current).any(axis=(1, 2)))
                self._propose(
                    {mesh.nodes[at]: proposed[at] for at in movers}, move_of(mesh, current, proposed), now, out
                )

    def _plan_first(self, view: PlannerView, now: float, out: list[PlannerEffect]) -> None:
        """Choose the first experts of this node, and propose those of the other new ones."""
        newcomers = self._newcomers(view) if self._plans_for_others else [self._node]
        if len(newcomers) > 1 and not self._may_search(view, now, out):
            return
        mesh, current = self._placement(view)
        proposed = first_plan(mesh, current, [mesh.nodes.index(name) for name in newcomers], _search_rng())
        rows = zip(mesh.nodes, proposed, current, strict=True)
        # If they do not accept it, this node begins without them: test_a_new_node_does_not_wait_for_a_silent_one.
        self._plans_for_others = False
        self._propose({name: new for name, new, old in rows if name in newcomers or (new != old).any()}, None, now, out)
        if self.version:
            self._see(view, now)

    def _may_search(self, view: PlannerView, now: float, out: list[PlannerEffect]) -> bool:
        """Return whether the neighbors know that this node searches. If not, it tells them and goes on later."""
        if self.searches.is_searching:
            return True
        messages = self.searches.begin(name for name in view.graph if name != self._node)
        if messages:
            out += messages
            self._replan_s = now
        return not messages

    def _propose(
        self, held: Mapping[NodeId, Mask], move: PlanMove | None, now: float, out: list[PlannerEffect]
    ) -> None:
        """Ask the nodes whose experts would change. If that is only this one, apply the plan."""
        versions = self._versions()
        rows = {str(name): PlanRow(versions.get(name, 0), pack_held(each)) for name, each in held.items()}
        message = PlanProposal(int(self._rng.integers(1, 1 << 62)), rows)
        others = held.keys() - {self._node}
        # It is sent at the next event, because a search takes a while, and ``now`` is the time of its start.
        self._proposal = _Proposal(message, held.get(self._node), set(others), move, set(others), now)
        if not others:
            self._decide(self._proposal, now, out, done=True)

    def _ask(self, proposal: _Proposal, now: float, out: list[PlannerEffect]) -> None:
        """Send a proposal unless it is outdated. Repeating it to nodes whose gossip was behind saves a search."""
        if self._view is None or not self._is_current(self._view, proposal.message):
            self._decide(proposal, now, out, done=False)
            return
        out += [Send(peer, proposal.message) for peer in sorted(proposal.unasked)]
        proposal.unasked.clear()
        proposal.ask_s = np.inf
        proposal.until_s = min(proposal.until_s, now + SETTINGS.answer_s * _patience(proposal.message))

    def _is_current(self, view: PlannerView, proposal: PlanProposal) -> bool:
        """Return whether a proposal is based on the nodes and plans that this node sees."""
        versions = self._versions()
        rows = proposal.rows.items()
        return all(name in view.graph and versions.get(NodeId(name), 0) == row.version for name, row in rows)

    def _rest(self, view: PlannerView, mesh: MeshCosts, current: Mask) -> None:
        """Keep the present plan until something changes, and update what the status says about it."""
        self._replan_s = np.inf
        self._planned_view = view
        self._planned_cost_s = cache(partial(cost_s, mesh, current, current))  # An idle node never needs it.
        self.quiet = True
        self.use_version = view.use.version
        self.settled = self._present()
        self.report = PlanReport(self._node, mesh, current)
        self.searches.use_results()

    def _decide(self, proposal: _Proposal, now: float, out: list[PlannerEffect], *, done: bool) -> None:
        """Finish this node's proposal, and send the decision to the affected nodes."""
        self._proposal = None
        movers = sorted(proposal.message.rows.keys() - {self._node})
        out += [Send(NodeId(peer), PlanDecision(proposal.message.id, done)) for peer in movers]
        out += self.searches.end(None) if done else []
        if done and proposal.own is not None:
            self._adopt(proposal.own, None, proposal.move, now, out)
        # Two nodes whose proposals have collided must not try again at the same time.
        apart_s = SETTINGS.turn_s * float(self._rng.uniform(0, len(self._nodes)))
        self._replan_s = now + (SETTINGS.calm_s + apart_s if self.version else SETTINGS.urgent_s)

    def _adopt(
        self, held: Mask, proposer: NodeId | None, move: PlanMove | None, now: float, out: list[PlannerEffect]
    ) -> None:
        """Adopt and publish a new plan for this node."""
        adds = as_set(held & ~self.held)
        drops = as_set(self.held & ~held)
        others = union(experts for _, experts in self._rows.values())
        if self.version:
            self._hold.end()  # Its snapshot has the former plan, which a further restart must not bring back.
        self.held = held
        self.report = PlanReport()
        self.version = self.version + 1
        self._follow_s = -np.inf
        out.append(PublishPlan(Plan(self.version, pack_held(held), move)))
        if move is not None:
            self.last_move = now, move
        gain_s = 0.0 if move is None else move.saved_s
        out.append(Changed(self.version, proposer, adds, drops, len(adds - others), len(drops & others), gain_s))

    # -- messages ------------------------------------------------------------

    def _hear(self, peer: NodeId, message: Message, now: float, out: list[PlannerEffect]) -> None:
        match message:
            case PlanProposal():
                # Both would fail otherwise: test_of_two_proposals_at_once_the_first_by_name_succeeds.
                if self._proposal is not None and peer < self._node:
                    self._decide(self._proposal, now, out, done=False)
                answer = self._answer(peer, message, now)
                out.append(Send(peer, PlanAnswer(message.id, answer)))
            case PlanAnswer() if self._proposal is not None and message.id == self._proposal.message.id:
                self._take_answer(self._proposal, peer, message.answer, now, out)
            case PlanDecision() if (held := self._promise) is not None and (held.id, held.peer) == (message.id, peer):
                self._promise = None
                if message.done:
                    self._adopt(held.held, peer, held.move, now, out)
                    self._replan_s = now + SETTINGS.calm_s  # Until then, the next view brings the others' parts.
            case SearchBegan() | SearchEnded():
                self.searches.hear(peer, message, now)
                # Of two nodes that have announced a search at the same time, the second by name gives way.
                if not self.searches.is_searching or (isinstance(message, SearchBegan) and peer < self._node):
                    self._reschedule(now)

    def _reschedule(self, now: float) -> None:
        """Move this node's next pass behind a neighbor's search, or take over its result."""
        view = self._view
        if view is None or not self._cause:
            return
        if self._replan_s < np.inf or self._is_searched(view):
            self._replan_s = now + self._wait_s(view, now)

    def _take_answer(
        self, proposal: _Proposal, peer: NodeId, answer: Answer, now: float, out: list[PlannerEffect]
    ) -> None:
        if answer == "yes":
            proposal.waits.discard(peer)
            if not proposal.waits:
                self._decide(proposal, now, out, done=True)
        elif answer == "old":
            proposal.unasked.add(peer)
            proposal.ask_s = min(proposal.ask_s, now + _AGAIN_S)
        else:
            self._decide(proposal, now, out, done=False)
        # Asking again would get the same answer. That peer may find a plan that all accept.
        if answer == "loss" and self.version and self._view is not None and self._node in self._view.graph:
            self._rest(self._view, *self._placement(self._view))
            out += self.searches.end(self._state, dissenter=peer)

    def _answer(self, peer: NodeId, proposal: PlanProposal, now: float) -> Answer:
        """Evaluate a proposal against the current plans, using this node's own view."""
        view = self._view
        if self._promise is not None or self._proposal is not None:
            return "busy"
        if view is None or self._node not in proposal.rows or not self._is_current(view, proposal):
            return "old"
        mesh, current = self._placement(view)
        movers = [mesh.nodes.index(NodeId(name)) for name in proposal.rows]
        proposed = current.copy()
        try:
            proposed[movers] = [unpack_held(row.held, self._model) for row in proposal.rows.values()]
        except ValueError:
            return "old"
        if (mesh.held_bytes(proposed) > mesh.limit_bytes)[movers].any():
            return "old"
        me = mesh.nodes.index(self._node)
        # A new node has nothing to lose, and needs experts before it can measure what it would judge by.
        if self.version and not sees_gain(mesh, current, proposed, me):
            return "loss"
        move = move_of(mesh, current, proposed) if self.version else None
        until_s = now + SETTINGS.promise_s * _patience(proposal)
        self._promise = _Promise(proposal.id, peer, proposed[me].copy(), until_s, move)
        return "yes"

    # -- weights ------------------------------------------------------------

    def _follow(self) -> Follow:
        return Follow({name: experts for name, (_, experts) in self._rows.items()} | {self._node: as_set(self.held)})
