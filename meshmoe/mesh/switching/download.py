"""The state machine with which a mesh downloads a model that no node has. It does no I/O.

A download takes hours, so it is no switch: the shared models go on serving and taking turns. It has a record of its
own, which nodes gossip and do not store, because repeating the command resumes the download.

    preparing   Each node reports its memory and its disk. If they are enough, each downloads a part.
      -> refused     by any node: too little memory or disk, a damaged file, no progress, or a user has cancelled it
      -> held        by the node that has verified the parts. The record then has the model's real digest.

The proposer then begins an ordinary switch to that model (`meshmoe.mesh.switching.machine`), whose events and effects
this machine uses too.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from meshmoe.core.ids import NodeId
from meshmoe.core.units import format_size
from meshmoe.mesh.switching.machine import (
    Failed,
    Fetch,
    Prepare,
    Prepared,
    Propose,
    SwitchConfig,
    Wake,
    Watch,
    obstacle_to,
)
from meshmoe.mesh.switching.records import (
    TEXT_CHARS_MAX,
    DownloadReport,
    Failure,
    ModelRef,
    Outcome,
    Preparation,
    Switch,
    SwitchId,
)


@dataclass(frozen=True, slots=True)
class Downloaded:
    """This node has verified all parts of a download, which has turned out to be ``model``."""

    switch: SwitchId
    model: ModelRef


@dataclass(frozen=True, slots=True)
class ReportsChanged:
    """The other present nodes, each with its report, or None if it has not published one."""

    reports: Mapping[NodeId, DownloadReport | None]


@dataclass(frozen=True, slots=True)
class Finished:
    """Switch the mesh to the model of this download, which this node has proposed."""

    download: Switch


type DownloadEvent = Propose | ReportsChanged | Prepared | Downloaded | Failed | Wake
type DownloadEffect = Prepare | Fetch | Finished


class DownloadMachine:
    """One node's part in the mesh's downloads, of which there is one at a time.

    Attributes:
        latest: The latest download, at whatever stage.
        peers: The reports of the other present nodes.
    """

    def __init__(self, config: SwitchConfig, node: NodeId) -> None:
        self._config = config
        self._node = node
        self.latest: Switch | None = None
        self.peers: Mapping[NodeId, DownloadReport | None] = {}
        self._own: SwitchId | None = None
        self._preparing: SwitchId | None = None
        self._preparation: Preparation | None = None
        self._is_fetching = False
        self._watch = Watch(config)

    @property
    def pending(self) -> Switch | None:
        """The download that is in progress, if there is one."""
        return self.latest if self.latest is not None and self.latest.outcome is None else None

    @property
    def report(self) -> DownloadReport | None:
        """What this node publishes, once there has been a download."""
        return None if self.latest is None else DownloadReport(self.latest, self._preparation)

    def preparations(self) -> dict[NodeId, Preparation | None]:
        """Return each present node's progress by name, or None if it has reported none."""
        reports = {**self.peers, self._node: self.report}
        found = {node: report.preparation if report is not None else None for node, report in sorted(reports.items())}
        return {node: one if one is not None and one.switch == self._preparing else None for node, one in found.items()}

    def next_deadline(self) -> float:
        """When to `Wake` next."""
        return self._watch.due_s

    def handle(self, event: DownloadEvent, now: float) -> list[DownloadEffect]:
        """Handle one event at ``now``, in monotonic seconds, and return the effects to carry out in order."""
        self._take_in(event)
        out: list[DownloadEffect] = []
        self._follow(out)
        self._judge(now, out)
        self._follow(out)
        return out

    def _take_in(self, event: DownloadEvent) -> None:
        pending = self.pending
        match event:
            case Propose(model, previous, wall_ms, forced, may_sleep):
                number = wall_ms if self.latest is None else max(wall_ms, self.latest.number + 1)
                self.latest = Switch(number, self._node, model, previous, forced, may_sleep=may_sleep, is_download=True)
                self._own = self.latest.id
            case ReportsChanged(reports):
                self.peers = reports
                known = [self.latest, *(report.download for report in reports.values() if report is not None)]
                self.latest = max(filter(None, known), key=lambda one: one.rank, default=None)
            case Prepared(preparation) if preparation.switch == self._preparing:
                self._preparation = preparation
            case Downloaded(switch, model) if pending is not None and pending.id == switch:
                self.latest = replace(pending, model=model, outcome=Outcome.HELD)
            case Failed(switch, reason, outcome, damaged_file) if pending is not None and pending.id == switch:
                self.latest = replace(pending.failed(outcome, reason), damaged_file=damaged_file[-TEXT_CHARS_MAX:])

    def _follow(self, out: list[DownloadEffect]) -> None:
        pending = self.pending
        # The command that made this proposal has reported an error, so the switch must not happen by surprise later.
        if pending is not None and pending.by == self._node and pending.id != self._own:
            self.latest = pending.failed(Outcome.FAILED, f"{self._node} stopped: repeat the command to resume")
            pending = None
        switch = None if pending is None else pending.id
        if switch != self._preparing:
            self._preparing = switch
            self._preparation = None
            self._is_fetching = False
            self._watch = Watch(self._config)
            out.append(Prepare(pending))
        if self.latest is not None and self.latest.id == self._own and self.latest.outcome == Outcome.HELD:
            self._own = None
            out.append(Finished(self.latest))

    def _judge(self, now: float, out: list[DownloadEffect]) -> None:
        if (pending := self.pending) is None:
            return
        everyone = self.preparations()
        reported = {node: one for node, one in everyone.items() if one is not None}
        all_reported = len(reported) == len(everyone)
        obstacle = _obstacle_to_download(pending, reported) if all_reported else None
        late = [node for node in everyone if all_reported or node not in reported]
        if (failure := self._watch.failure(obstacle, reported, late, now)) is not None:
            self.latest = pending.failed(*failure)
        elif all_reported and obstacle is None and not self._is_fetching:
            self._is_fetching = True
            out.append(Fetch(()))


def _obstacle_to_download(download: Switch, nodes: Mapping[NodeId, Preparation]) -> Failure | None:
    model = download.model
    if download.by not in nodes:
        return Failure(Outcome.FAILED, f"{download.by} has gone away: repeat the command to resume the download")
    disks = [model.expert_bytes_total if one.disk_bytes is None else one.disk_bytes for one in nodes.values()]
    if sum(disks) >= model.expert_bytes_total:
        return obstacle_to(model, nodes, forced=download.forced)
    lacking_bytes = (model.expert_bytes_total - sum(disks)) * model.expert_file_bytes // model.expert_bytes_total
    words = f"the nodes' disks lack {format_size(lacking_bytes)} for it: free some space, or add a machine"
    return Failure(Outcome.FAILED, words)
