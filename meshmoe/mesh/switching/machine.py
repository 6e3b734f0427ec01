"""The state machine with which a mesh switches its model. It does no I/O, and every node runs the same steps.

    preparing   The old model serves. Each node reports its capacity. If the sum is enough, each fetches the trunk and a
                share of the experts to its disk, and loads the trunk on trial.
      -> refused     by any node: too little memory, a node cannot load the model, weights are missing, or no progress
      -> loading     by any node that sees every present node ready, and every expert on some node's disk
    loading     The decision has changed the mesh's `meshmoe.mesh.switching.target.Target`, so the nodes drain and close
                the old model, and open the new one. The old weights and claims stay on disk.
      -> reverted    by any node that cannot load the model, or sees that the mesh cannot hold it: all return
      -> held        by any node that sees every expert in some node's memory

No stage is stored: it follows from whether the switch has been decided, and from its outcome.

A model that no node has is downloaded first: see `meshmoe.mesh.switching.download`.

The mesh remembers the models that users have shared. A request for one of them starts a switch too, a *turn*, for which
the nodes use the weights and the plans that they had before. It waits for a node that has joined since only if the
others cannot do without it.

The nodes stay members throughout. Gossip hides the holdings and claims of a peer that has another model, and calls name
their model, so a node never mixes two. A node that was away merges the ledger on its return, finds that it has the
wrong model, and takes the same way from ``loading``.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from meshmoe.core.ids import NodeId
from meshmoe.core.units import format_size
from meshmoe.memory.division import missing_bytes
from meshmoe.mesh.switching.records import (
    NO_MODEL,
    Failure,
    Ledger,
    ModelRef,
    Outcome,
    Preparation,
    SharedRef,
    Switch,
    SwitchId,
    SwitchReport,
)
from meshmoe.mesh.switching.shares import missing_experts, share_of


@dataclass(frozen=True, slots=True)
class SwitchConfig:
    """The protocol's time limits.

    Attributes:
        refuse_s: How long memory or weights must be missing before a proposal is refused. With less, a node that has
            just restarted would refuse before it has seen the others.
        revert_s: How long the mesh must be unable to hold the new model before it returns to the old one. With more, a
            node that crashed has longer to come back, but requests wait for longer.
        stall_s: How long a switch may make no visible progress. It must cover loading a large trunk on a slow machine.
    """

    refuse_s: float = 5.0
    revert_s: float = 30.0
    stall_s: float = 300.0


DEFAULT = SwitchConfig()


# -- events ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Propose:
    """A user asks this node to switch the mesh from ``previous`` to ``model``. ``wall_ms`` is the Unix time."""

    model: ModelRef
    previous: ModelRef
    wall_ms: int
    forced: bool = False
    may_sleep: bool = False
    is_turn: bool = False


@dataclass(frozen=True, slots=True)
class MakeDefault:
    """A user makes one of the shared models the default one."""

    model: SharedRef
    wall_ms: int


@dataclass(frozen=True, slots=True)
class Unshare:
    """A user stops sharing a model. If it is the current one, the mesh then serves none."""

    model: ModelRef
    wall_ms: int


@dataclass(frozen=True, slots=True)
class LedgerReceived:
    """A member's ledger has arrived, by gossip or in the join handshake."""

    ledger: Ledger


@dataclass(frozen=True, slots=True)
class PeersChanged:
    """The other present nodes, each with its report, or None if it has not published one."""

    reports: Mapping[NodeId, SwitchReport | None]


@dataclass(frozen=True, slots=True)
class ModelDropped:
    """The node has closed its model, and has not chosen the next one yet."""


@dataclass(frozen=True, slots=True)
class ModelChosen:
    """The node has settled on its model."""

    digest: str


@dataclass(frozen=True, slots=True)
class Prepared:
    """This node has made progress on a proposal."""

    preparation: Preparation


@dataclass(frozen=True, slots=True)
class Failed:
    """This node cannot prepare for a switch or load its model, or a user has cancelled it."""

    switch: SwitchId
    reason: str
    outcome: Outcome = Outcome.FAILED
    damaged_file: str = ""


@dataclass(frozen=True, slots=True)
class Coverage:
    """How much of this node's model the mesh holds.

    Attributes:
        progress: Any value that changes while the node fetches or loads.
        complete: Whether every expert is in some node's memory.
        obstacle: Why the present nodes can never hold all experts, or None if they may.
    """

    progress: object
    complete: bool = False
    obstacle: Failure | None = None


@dataclass(frozen=True, slots=True)
class Wake:
    """The time from `SwitchMachine.next_deadline` has come."""


type SwitchEvent = (Propose | MakeDefault | Unshare | LedgerReceived | PeersChanged | ModelDropped) | (
    ModelChosen | Prepared | Failed | Coverage | Wake
)


# -- effects -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Share:
    """Write the ledger to disk if it has changed, and publish both values. Peers repair a write that is lost."""

    ledger: Ledger
    report: SwitchReport


@dataclass(frozen=True, slots=True)
class Prepare:
    """Stop any earlier preparation. If there is a proposal, report capacity and stored weights for it."""

    switch: Switch | None


@dataclass(frozen=True, slots=True)
class Fetch:
    """Fetch the trunk and these experts, in their numbering layer by layer, and report when ready."""

    experts: tuple[int, ...]


type SwitchEffect = Share | Prepare | Fetch


class _Timer:
    """Measures for how long a value has been the same. None stops it."""

    def __init__(self, limit_s: float) -> None:
        self._limit_s = limit_s
        self._value: object = None
        self.due_s = math.inf

    def has_lasted(self, value: object, now: float) -> bool:
        """Record the current value, and return whether it has been there for the whole limit."""
        if value != self._value:
            self._value = value
            self.due_s = math.inf if value is None else now + self._limit_s
        return now >= self.due_s


class Watch:
    """Decides when the preparation for a proposal has failed."""

    def __init__(self, config: SwitchConfig) -> None:
        self._stall_s = config.stall_s
        self._unfit = _Timer(config.refuse_s)
        self._stalled = _Timer(config.stall_s)

    @property
    def due_s(self) -> float:
        """When `failure` returns one, unless something changes."""
        return min(self._unfit.due_s, self._stalled.due_s)

    def failure(
        self, obstacle: Failure | None, reported: Mapping[NodeId, Preparation], late: Sequence[NodeId], now: float
    ) -> Failure | None:
        """Return an obstacle that has lasted, or blame the ``late`` nodes if no report has changed for too long."""
        progress = None if any(one.awaits_hub for one in reported.values()) else reported
        if self._unfit.has_lasted(True if obstacle else None, now) or self._stalled.has_lasted(progress, now):
            return obstacle or Failure(Outcome.FAILED, f"no progress for {self._stall_s:.0f} s on {', '.join(late)}")
        return None


class SwitchMachine:
    """One node's part in switching the mesh's model.

    Attributes:
        ledger: This node's copy of the ledger.
        peers: The reports of the other present nodes.
    """

    def __init__(self, config: SwitchConfig, node: NodeId, ledger: Ledger) -> None:
        """Start from the ledger on disk."""
        self._config = config
        self._node = node
        self.ledger = ledger
        self._shared: Share | None = None
        self.peers: Mapping[NodeId, SwitchReport | None] = {}
        self._drop_model()
        # The command that made this proposal has reported an error, so the switch must not happen by surprise later.
        # Earlier releases also stored downloads here.
        if (own := ledger.preparing) is not None and (own.by == node or own.is_download):
            self._fail(own.id, f"{node} stopped during the switch")

    def _drop_model(self) -> None:
        self._model_digest: str | None = None
        self._preparing: SwitchId | None = None
        self._preparation: Preparation | None = None
        self._coverage = Coverage(progress=0)
        self._fetching = False
        self._shared = None
        config = self._config
        self._watch = Watch(config)
        self._unheld = _Timer(config.revert_s)
        self._load_stalled = _Timer(config.stall_s)

    @property
    def report(self) -> SwitchReport:
        """This node's own report."""
        return SwitchReport(self._model_digest, self._preparation)

    @property
    def is_outdated(self) -> bool:
        """Whether this node has chosen another model than the ledger names."""
        return self._model_digest is not None and not self._has_right_model()

    def preparations(self) -> dict[NodeId, Preparation | None]:
        """Return each present node's progress on the current proposal by name, or None if it has reported none."""
        reports = {**self.peers, self._node: self.report}
        found = {node: report.preparation if report is not None else None for node, report in sorted(reports.items())}
        return {node: one if one is not None and one.switch == self._preparing else None for node, one in found.items()}

    def next_deadline(self) -> float:
        """When to `Wake` next."""
        return min(self._watch.due_s, self._unheld.due_s, self._load_stalled.due_s)

    def handle(self, event: SwitchEvent, now: float) -> list[SwitchEffect]:
        """Handle one event at ``now``, in monotonic seconds, and return the effects to carry out in order."""
        self._take_in(event)
        out: list[SwitchEffect] = []
        self._judge_loading(now)
        self._drop_unshared()
        self._follow_proposal(out)
        self._judge_proposal(now, out)
        self._follow_proposal(out)
        share = Share(self.ledger, self.report)
        if share != self._shared:
            self._shared = share
            out.insert(0, share)
        return out

    def _take_in(self, event: SwitchEvent) -> None:
        match event:
            case Propose(model, previous, wall_ms, forced, may_sleep, is_turn):
                number = max(wall_ms, self.ledger.last_id[0] + 1)
                switch = Switch(number, self._node, model, previous, forced, may_sleep=may_sleep, is_turn=is_turn)
                self._record(Ledger(proposed=switch))
            case MakeDefault(shared, wall_ms):
                self.ledger = self.ledger.with_default((max(wall_ms, self.ledger.last_id[0] + 1), self._node), shared)
            case Unshare(model, wall_ms):
                number = max(wall_ms, self.ledger.last_id[0] + 1)
                self.ledger = self.ledger.without((number, self._node), model)
                if self.ledger.model_digest in (None, model.digest):
                    self._record(Ledger(Switch(number, self._node, NO_MODEL, model, outcome=Outcome.HELD)))
            case LedgerReceived(ledger):
                self._record(ledger)
            case PeersChanged(reports):
                self.peers = reports
            case ModelDropped():
                self._drop_model()
            case ModelChosen(digest):
                self._model_digest = digest
            case Prepared(preparation):
                if preparation.switch == self._preparing:
                    self._preparation = preparation
            case Failed(switch, reason, outcome):
                self._fail(switch, reason, outcome)
            case Coverage():
                self._coverage = event
            case Wake():
                pass

    def _record(self, ledger: Ledger) -> None:
        self.ledger = self.ledger.merged(ledger)

    def _fail(self, switch: SwitchId, reason: str, outcome: Outcome = Outcome.FAILED) -> None:
        if (proposed := self.ledger.preparing) is not None and proposed.id == switch:
            self._record(Ledger(proposed=proposed.failed(outcome, reason)))
        elif (decided := self.ledger.loading) is not None and decided.id == switch:
            self._record(Ledger(decided.failed(outcome, reason)))

    # -- before the decision -------------------------------------------------------------------------------------------

    def _follow_proposal(self, out: list[SwitchEffect]) -> None:
        """Prepare for the latest proposal. One that arrives while a model is loading waits for the outcome of that."""
        proposal = self.ledger.preparing if self.ledger.loading is None and self._has_right_model() else None
        switch = proposal.id if proposal is not None else None
        if switch != self._preparing:
            self._preparing = switch
            self._preparation = None
            self._fetching = False
            self._watch = Watch(self._config)
            out.append(Prepare(proposal))

    def _judge_proposal(self, now: float, out: list[SwitchEffect]) -> None:
        proposal = self.ledger.preparing
        if proposal is None or proposal.id != self._preparing:
            return
        everyone = self.preparations()
        reported = {node: one for node, one in everyone.items() if one is not None}
        late = [node for node, one in everyone.items() if one is None or not one.ready]
        all_reported = len(reported) == len(everyone)
        obstacle = obstacle_to(proposal.model, reported, forced=proposal.forced) if all_reported else None
        if proposal.is_turn and all_reported and _suffice_with_trunks(proposal, reported):
            late = []
        if (failure := self._watch.failure(obstacle, reported, late, now)) is not None:
            self._fail(proposal.id, failure.text, failure.outcome)
        elif obstacle or not all_reported:
            return
        elif not late:
            previous = self.ledger.model or proposal.previous
            decided = replace(proposal, previous=previous, previous_may_sleep=self.ledger.may_sleep)
            self._record(Ledger(decided))
        elif not self._fetching:
            self._fetching = True
            capacities = {node: one.space_bytes for node, one in reported.items()}
            out.append(Fetch(share_of(self._node, capacities, proposal.model)))

    # -- after the decision --------------------------------------------------------------------------------------------

    def _has_right_model(self) -> bool:
        return self._model_digest is not None and self.ledger.model_digest in (None, self._model_digest)

    def _judge_loading(self, now: float) -> None:
        switch = self.ledger.loading
        coverage = self._coverage
        if switch is not None and self._has_right_model():
            if coverage.complete:
                self._record(Ledger(replace(switch, outcome=Outcome.HELD)))
            elif self._unheld.has_lasted(switch.id if coverage.obstacle else None, now) and coverage.obstacle:
                self._fail(switch.id, coverage.obstacle.text, coverage.obstacle.outcome)
            elif self._load_stalled.has_lasted((switch.id, coverage.progress), now):
                self._fail(switch.id, f"loading made no progress for {self._config.stall_s:.0f} s on {self._node}")
            else:
                return
        self._unheld.has_lasted(None, now)
        self._load_stalled.has_lasted(None, now)

    def _drop_unshared(self) -> None:
        """Serve no model if another node has unshared the current one meanwhile. All nodes derive the same record."""
        decided = self.ledger.decided
        model = self.ledger.model
        if decided is not None and model is not None and self.ledger.serves_unshared:
            self._record(Ledger(Switch(decided.number + 1, decided.by, NO_MODEL, model, outcome=Outcome.HELD)))


def _suffice_with_trunks(proposal: Switch, nodes: Mapping[NodeId, Preparation]) -> bool:
    """Return whether the nodes that have a model's trunk are ready, and can serve it without those that lack it."""
    equipped = {node: one for node, one in nodes.items() if one.has_trunk}
    are_ready = all(one.ready for one in equipped.values())
    return are_ready and not obstacle_to(proposal.model, equipped, forced=proposal.forced)


def obstacle_to(model: ModelRef, nodes: Mapping[NodeId, Preparation], *, forced: bool) -> Failure | None:
    """Return why some nodes cannot serve a model, or None if nothing speaks against it yet.

    If it is ``forced``, their memory is not checked.
    """
    lacking_bytes = missing_bytes((one.capacity_bytes for one in nodes.values()), model.needs)
    if lacking_bytes and not forced:
        return Failure(
            Outcome.NO_CAPACITY,
            f"it needs {format_size(model.expert_bytes_total)} of capacity, and the mesh has "
            f"{format_size(model.expert_bytes_total - lacking_bytes)}: start another node, or raise --capacity",
        )
    if not any(one.has_trunk for one in nodes.values()):
        return Failure(Outcome.NO_FILES, "no running node has its files")
    by_arithmetic = {one.arithmetic: node for node, one in nodes.items() if one.arithmetic}
    if len(by_arithmetic) > 1:
        one, other = list(by_arithmetic.values())[:2]
        words = f"{one} and {other} would compute it differently: give them the same --dtype, --decode and release"
        return Failure(Outcome.FAILED, words)
    if all(one.ready for one in nodes.values()) and (missing := missing_experts(nodes.values(), model).bit_count()):
        return Failure(Outcome.NO_FILES, f"no running node has {missing} of its {model.experts} experts")
    return None
