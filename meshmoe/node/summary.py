"""Takes the snapshot of a node's status."""

from __future__ import annotations

import time

from meshmoe import __version__
from meshmoe.core.errors import MeshmoeError
from meshmoe.engine.draft_loading import draft_warning
from meshmoe.mesh.table.events import SharedModel
from meshmoe.node.announcing import shared_slow_paths
from meshmoe.node.attachment import Host
from meshmoe.node.reporting import add_needs, model_status, with_network, with_worker
from meshmoe.node.served_model import ServedModel
from meshmoe.node.switch.waiting import add_stored_shares, add_turn_needs
from meshmoe.state.phase import Phase
from meshmoe.state.settings import rss_bytes
from meshmoe.status.schema import NodeStatus, ServingStatus
from meshmoe.status.slowdowns import find_slowdowns


def status_of(node: Host, problem: MeshmoeError | None, address: str) -> NodeStatus:
    """Return a snapshot of a node's status. ``problem`` is its refusal, and ``address`` joins an insecure mesh."""
    shared = node.shared
    network = shared.network
    worker = shared.worker
    source = shared.source
    is_asleep = shared.is_resting and shared.is_asleep
    security = node.security
    known = security.member_list if security is not None else None
    status = NodeStatus(
        node=node.settings.node,
        generation=node.generation,
        software=__version__,
        uptime_s=time.monotonic() - node.began_s,
        phase=str(Phase.ASLEEP if is_asleep and worker is None else shared.phase),
        rss_bytes=rss_bytes(),
        model=model_status(source, worker, shared.context_tokens()) if source is not None else None,
        peers=[],
        coverage=None,
        serving=ServingStatus(ready=problem is None, reason=str(problem or "")),
        transfers=node.reading if shared.phase == Phase.STARTING else [],
        experts_wanted=0,
        faults={},
        join_command=f"meshmoe join --insecure --peer {address}" if address else "",
        secured=not node.settings.insecure,
        members=len(known.records) if known is not None else 0,
        encoders=node.models.encoder_backends(),
        local_models=node.models.status(),
        shared_models=node.models.shared_status(),
        switch=node.shared.commands.status(),
        model_warning=node.shared.commands.model_warning(),
    )
    if network is not None:
        status = with_network(status, network, worker, node.models.only_models())
        if worker is not None:
            status = with_worker(status, network, worker, problem)
        elif (dormant := shared.dormant) is not None:
            add_needs(status, network, dormant.availability, dormant.on_disk, {})
        add_turn_needs(status.peers, shared.switcher.ledger.waiting_models, network.gossip.view.nodes)
        add_stored_shares(status.shared_models, shared.switcher.ledger.waiting_models, network.gossip.view.nodes)
    if status.model is not None and worker is not None and (backend := worker.serving.vision.backend):
        status.encoders[status.model.name] = backend
    for model in status.shared_models:
        model.unloaded_because = str(shared.table.unloaded.get(SharedModel(model.digest, model.name), ""))
    status.usage = node.usage.of_mesh(network)
    node.usage.shared_models.fill_in(status.serving)
    status.usage_since_s = node.usage.since_s
    status.chats = sum(node.usage.count_chats().values())
    _add_slow_paths(status, node)
    status.slowdowns = find_slowdowns(status)
    return status


def _add_slow_paths(status: NodeStatus, node: Host) -> None:
    """Fill in ``gpu_warning`` and this node's ``slow_paths``, for all models that it has loaded."""
    gpu_warnings = list[str]()
    paths = list[str]()
    shared = node.shared
    if shared.worker is not None and shared.network is not None:
        gpu_warnings.append(shared.worker.engine.backend.gpu_warning)
        paths += shared_slow_paths(shared.network, shared.worker)
    for name, model in node.models.loaded_by_name().items():
        if isinstance(model, ServedModel):
            if model.is_loaded:
                backend = model.engine.backend
                gpu_warnings.append(backend.gpu_warning)
                own = [*backend.slow_paths(), draft_warning(backend, model.engine.model)]
                paths += [f"{name}: {text}" for text in own if text]
        elif model.gpu_warning:
            gpu_warnings.append(f"{name}: {model.gpu_warning}")
    status.gpu_warning = "; ".join(dict.fromkeys(filter(None, gpu_warnings)))
    for peer in status.peers:
        if peer.is_self:
            peer.slow_paths = paths
