"""Says whether a node would serve a request, and takes the snapshot of its status."""

from __future__ import annotations

import time
from typing import Protocol

from meshmoe import __version__
from meshmoe.core.errors import MeshmoeError
from meshmoe.network.network import Network
from meshmoe.node.local.registry import ModelRegistry
from meshmoe.node.reporting import add_needs, model_status, with_network, with_worker
from meshmoe.node.served_model import switching_error
from meshmoe.node.serving.key_usage import UsageBook
from meshmoe.node.switch.driver import SwitchDriver
from meshmoe.node.switch.waiting import add_turn_needs
from meshmoe.node.table.shared import SharedDriver
from meshmoe.node.worker import Worker
from meshmoe.sharing.weights.source import ModelSource
from meshmoe.state.phase import Phase
from meshmoe.state.security import Security
from meshmoe.state.settings import NodeSettings, rss_bytes
from meshmoe.status.schema import NodeStatus, ServingStatus, TransferStatus
from meshmoe.status.slowdowns import find_slowdowns


class _Node(Protocol):
    """The part of `meshmoe.node.node.Node` that its status describes."""

    settings: NodeSettings
    generation: int
    began_s: float
    reading: list[TransferStatus]
    security: Security | None
    usage: UsageBook
    switcher: SwitchDriver
    shared: SharedDriver
    models: ModelRegistry
    network: Network | None
    model_source: ModelSource | None
    worker: Worker | None

    @property
    def phase(self) -> str:
        """What it is doing."""

    @property
    def is_resting(self) -> bool:
        """Whether it takes requests although no shared model is loaded."""

    def own_problem(self) -> MeshmoeError | None:
        """Return why the loaded model cannot serve now, or None if it can."""

    def join_token(self) -> str:
        """Return the ``--peer`` value for other nodes."""


def refusal(node: _Node) -> MeshmoeError | None:
    """Return why a node does not serve now, or None if it does. Waking a model and taking turns are no reason."""
    if (departure := node.models.departure()) is not None:
        return departure
    shared = node.shared
    shared.update()
    return shared.table.machine.refusal(
        once_woken=lambda: None if shared.dormant is None else shared.dormant.problem(),
        now_open=lambda: node.own_problem() or (None if node.switcher.gate.accepting else switching_error()),
    )


def status_of(node: _Node) -> NodeStatus:
    """Return a snapshot of a node's status."""
    problem = refusal(node)
    is_asleep = node.is_resting and node.shared.is_asleep
    source = node.model_source
    security = node.security
    word = node.join_token()
    known = security.member_list if security is not None else None
    status = NodeStatus(
        node=node.settings.node,
        generation=node.generation,
        software=__version__,
        uptime_s=time.monotonic() - node.began_s,
        phase=str(Phase.ASLEEP if is_asleep and node.worker is None else node.phase),
        rss_bytes=rss_bytes(),
        model=model_status(source, node.worker) if source is not None else None,
        peers=[],
        coverage=None,
        serving=ServingStatus(ready=problem is None, reason=str(problem or "")),
        transfers=node.reading if node.phase == Phase.STARTING else [],
        experts_wanted=0,
        faults={},
        join_command=f"meshmoe join {'--insecure ' * node.settings.insecure}--peer {word}" if word else "",
        secured=not node.settings.insecure,
        members=len(known.records) if known is not None else 0,
        encoders=node.models.encoder_backends(),
        local_models=node.models.status(),
        shared_models=node.models.shared_status(),
        switch=node.switcher.status(),
        model_warning=node.switcher.model_warning(),
    )
    if node.network is not None:
        status = with_network(status, node.network, node.worker, node.models.only_models())
        if node.worker is not None:
            status = with_worker(status, node.network, node.worker, problem)
        elif (dormant := node.shared.dormant) is not None:
            add_needs(status, node.network, dormant.availability, dormant.on_disk, {})
        add_turn_needs(status.peers, node.switcher.ledger.waiting_models, node.network.gossip.view.nodes)
    if status.model is not None and node.worker is not None and (backend := node.worker.serving.vision.backend):
        status.encoders[status.model.name] = backend
    status.serving.latency = node.usage.shared_models.latency()
    status.usage = node.usage.of_mesh(node.network)
    status.usage_since_s = node.usage.since_s
    status.chats = sum(node.usage.count_chats().values())
    status.slowdowns = find_slowdowns(status)
    return status
