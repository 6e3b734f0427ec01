"""Assembles a node's status from the state of its components."""

from __future__ import annotations

import time
from collections.abc import Mapping, Set
from itertools import islice
from pathlib import Path

import trio
from msgspec.structs import asdict, replace

from meshmoe.core.errors import MeshmoeError
from meshmoe.core.ids import ExpertId, NodeId, in_runs
from meshmoe.engine.scheduler.route_queues import RouteRecord
from meshmoe.loading.source import ModelSource
from meshmoe.mesh.availability import Availability, OwnState, start_advice
from meshmoe.mesh.gossip.roster import stored_bitmaps
from meshmoe.mesh.gossip.view import NodeView
from meshmoe.mesh.gossip.whereabouts import MemberRecord, Standing
from meshmoe.mesh.membership.messages import Member, MemberState
from meshmoe.mesh.placement.cost.request_time import Contributions
from meshmoe.mesh.placement.settings import SETTINGS
from meshmoe.network.network import Network
from meshmoe.node.served_model import usable_context
from meshmoe.node.worker import Worker
from meshmoe.sharing.drivers.custody.driver import now_s
from meshmoe.state.phase import Phase
from meshmoe.status.benefits import add_benefits
from meshmoe.status.connections import add_connections
from meshmoe.status.schema import (
    DISK_FULL,
    AgreementStatus,
    CustodyStatus,
    GpuStatus,
    LinkStatus,
    MigrationEndStatus,
    MigrationStatus,
    ModelStatus,
    NodeStatus,
    PeerStatus,
    PlacementStatus,
    SpotCheckStatus,
    TransferStatus,
    WaitStatus,
)
from meshmoe.status.weights import RequestRoutes, RouteStatus
from meshmoe.transport.messages import UnitChunk

_MIGRATIONS_SHOWN_MAX = 32
_LOST_SHOWN_MAX = 64
"""The status names at most this many lost experts, but counts all of them."""

WAIT_SHOWN_S = 1.0
"""Shorter waits for other nodes are normal, and the status leaves them out."""

_PAGED_SHARE_MIN = 0.05
"""A node that exceeds its capacity by less than this share, as during a migration, does not count as paging."""


def model_status(source: ModelSource, worker: Worker | None, unloaded_tokens: int) -> ModelStatus:
    """Describe the model that is served. ``unloaded_tokens`` is its context without a worker, if that is known."""
    weights = source.source
    return ModelStatus(
        name=source.name,
        digest=source.manifest.model_digest,
        family=weights.family,
        dtype=worker.model.numbers if worker is not None else str(weights.dtype).removeprefix("torch."),
        moe_layers=len(weights.layers),
        experts=sum(layer.n_experts for layer in weights.layers),
        expert_bytes_total=source.manifest.expert_bytes_total,
        trunk_bytes=weights.trunk_bytes,
        context_tokens=usable_context(worker.engine) if worker is not None else unloaded_tokens,
        dense=weights.architecture.dense,
        path=str(Path(weights.origin).absolute()),
        formats=weights.formats,
        model_context_tokens=weights.context_length if worker is None else worker.engine.model.context_length,
    )


# -- the mesh --------------------------------------------------------------------------------------------------------


def with_network(
    status: NodeStatus, network: Network, worker: Worker | None, only_models: Mapping[NodeId, list[str]]
) -> NodeStatus:
    """Add the fields that are available as soon as the node is listening. See `ModelRegistry.only_models`."""
    incoming = [
        TransferStatus(
            what=str(one),
            source=one.peer,
            done_bytes=one.done_bytes,
            total_bytes=one.total_bytes,
            experts=len(one.experts) or int(one.unit.kind == "expert"),
        )
        for one in network.unit_client.transfers.values()
    ]
    return replace(
        status,
        peers=_peers(status, network, worker, only_models),
        links=_links(network),
        waits=_waits(network, worker),
        transfers=status.transfers + incoming,
        weights_received_bytes=network.messenger.received_bytes[UnitChunk],
        faults=dict(network.messenger.faults),
        faults_by_peer=network.messenger.offences.by_peer(),
        loop_late_p99_ms=round(1e3 * network.membership.loop_late_p99_s(), 3),
    )


def _waits(network: Network, worker: Worker | None) -> list[WaitStatus]:
    """List the long waits for other nodes, the longest first."""
    now = trio.current_time()
    waits = [(call.what, call.peers, call.sent_s) for call in network.calls.pending()]
    if worker is not None:
        waits += [(what, (), began_s) for what, began_s in worker.client.retrying()]
    return [
        WaitStatus(what=what, peers=list(peers), waited_s=round(now - began_s, 1))
        for what, peers, began_s in sorted(waits, key=lambda wait: wait[2])
        if now - began_s >= WAIT_SHOWN_S
    ]


def _peers(
    status: NodeStatus, network: Network, worker: Worker | None, only_models: Mapping[NodeId, list[str]]
) -> list[PeerStatus]:
    """List all known nodes: this one first, then the others by name."""
    own = network.gossip.view.nodes.get(network.peers.node)
    me = PeerStatus(
        node=status.node,
        state="joining" if worker is None and not _is_dormant(own) else "alive",
        is_self=True,
        address=network.endpoints.address(),
        capacity_bytes=worker.custody.budget.memory_bytes if worker is not None else 0,
        held_bytes=worker.pool.used_bytes if worker is not None else 0,
        model_bytes=worker.serving.account.usage().size_bytes if worker is not None else 0,
        experts_held=len(worker.pool.resident) if worker is not None else 0,
    )
    me = replace(_with_gossip(me, own), software=status.software)
    members = network.membership.machine.members
    absent = {record.node: record for record in network.peers.roster.absent(network.gossip.view.nodes)}
    peers = [me]
    for name in network.peers.listed():
        peers.append(_peer(network, members[name]) if name in members else _absent_peer(absent[name]))
        if name in absent:
            peers[-1].last_seen_s = absent[name].seen_s
            start = start_advice(network.peers.roster, network.gossip.view.nodes, [name], is_one_enough=False)
            peers[-1].advice = f"{start}, with `meshmoe start` there. If it is gone for good: `meshmoe forget {name}`"
    gateways = network.peers.roster.gateways(network.gossip.view.nodes)
    for peer in peers:
        peer.only_models = only_models.get(NodeId(peer.node), [])
        peer.gateway_for = list(gateways.get(NodeId(peer.node), ()))
        if status.phase == Phase.ASLEEP and (view := network.gossip.view.nodes.get(NodeId(peer.node))) is not None:
            counts = [int.from_bytes(bitmap).bit_count() for bitmap in stored_bitmaps(view)]
            peer.experts_stored = sum(counts)
            peer.stored_layers = in_runs(layer for layer, count in enumerate(counts) if count)
    add_connections(peers, network.peers.node, network.gossip.view.nodes)
    if worker is not None:
        planner = worker.placement.planner
        for peer in peers:
            saves_s = worker.placement.worth_s.get(NodeId(peer.node))
            peer.layers = planner.layers(NodeId(peer.node))
            peer.saves_ms = None if saves_s is None else round(1e3 * saves_s, 3)
            _add_contribution(peer, worker.placement.contributions)
            peer.expert_calls = worker.client.calls_by_peer[NodeId(peer.node)]
            if (relay := worker.engine.backend.relay) is not None:
                sent_bytes, received_bytes = relay.traffic(NodeId(peer.node))
                peer.sent_bytes += sent_bytes
                peer.received_bytes += received_bytes
    return peers


def _is_dormant(view: NodeView | None) -> bool:
    """Return whether a node has started, although it has no shared model loaded now."""
    return view is not None and view.takes_requests and view.runner is not None and view.runner.is_dormant


def _absent_peer(record: MemberRecord) -> PeerStatus:
    """Describe a member that only the roster knows."""
    return PeerStatus(
        node=record.node,
        state="left" if record.standing is Standing.LEFT else "dead",
        is_self=False,
        address=record.address,
        capacity_bytes=0,
        held_bytes=0,
        experts_held=0,
    )


def _add_contribution(peer: PeerStatus, found: Contributions | None) -> None:
    if found is None or peer.state != "alive":
        return
    peer.standby = found.unused.get(peer.node, "")
    if (speeds := found.without.get(peer.node)) is not None:
        peer.first_token_s_without = round(speeds.first_token_s, 3)
        peer.tokens_per_s_without = round(1 / speeds.token_s, 2)


def _peer(network: Network, member: Member) -> PeerStatus:
    name = member.node
    view = network.gossip.view.nodes.get(name)
    info, load = (view.info, view.load) if view is not None else (None, None)
    rtt = network.membership.machine.rtt(name)
    traffic = network.messenger.transport.stats(name)
    state = member.state.name.lower()
    if member.state is MemberState.ALIVE and not _is_dormant(view) and (info is None or info.state != "serving"):
        state = "leaving" if info is not None and info.state == "leaving" else "joining"
    peer = PeerStatus(
        node=name,
        state=state,
        is_self=False,
        address=network.messenger.transport.address_of(name) or member.endpoints.address(),
        capacity_bytes=info.capacity_bytes if info else 0,
        held_bytes=load.expert_bytes_held if load else 0,
        model_bytes=load.model_bytes if load else 0,
        experts_held=view.held_count if view else 0,
        rtt_ms=round(rtt.median_ms, 3) if rtt else None,
        rtt_min_ms=round(rtt.min_ms, 3) if rtt else None,
        rate_bytes_per_s=network.peers.rate_bytes_per_s(name),
        sent_bytes=traffic.sent_bytes,
        received_bytes=traffic.received_bytes,
    )
    return _with_gossip(peer, view)


def _with_gossip(peer: PeerStatus, view: NodeView | None) -> PeerStatus:
    """Add what a node has announced about its software, speed, hardware and load."""
    if view is None or (info := view.info) is None:
        return peer
    if (load := view.load) is not None:
        excess_bytes = peer.held_bytes * info.compact_percent // 100 - peer.capacity_bytes
        peer = replace(
            peer,
            loading_bytes=load.loading_bytes,
            loading_bytes_per_s=load.loading_bytes_per_s,
            paged_bytes=excess_bytes if excess_bytes > _PAGED_SHARE_MIN * peer.capacity_bytes else 0,
            cpu_taken_percent=load.cpu_taken_percent,
            disk_bytes=load.disk_bytes,
            disk_problem=load.disk_problem,
            slow_paths=list(load.slow_paths),
            memory_offer=load.offer,
            gpu_served_share=None if load.gpu_served_percent is None else load.gpu_served_percent / 100,
        )
    if (disk := view.disk) is not None:
        problem = peer.disk_problem or (DISK_FULL if disk.is_full else "")
        peer = replace(peer, stored_models=list(disk.stores), disk_problem=problem)
    speed = {
        "expert_call_us": info.expert_call_us,
        "read_bytes_per_s": info.read_bytes_per_s,
        "ram_bytes_per_s": info.memory_bytes_per_s,
        "disk_bytes_per_s": info.disk_bytes_per_s,
        "expert_rows_per_s": info.expert_rows_per_s,
    }
    peer = replace(peer, software=info.software, can_page=info.maps, slowdown=info.slowdown_percent / 100)
    return replace(peer, **speed, **asdict(info.hardware))


def _links(network: Network) -> list[LinkStatus]:
    """List the links between running nodes. This node's own measurements take precedence over those of peers."""
    view = network.gossip.view
    me = network.peers.node
    found: dict[tuple[str, str], LinkStatus] = {}
    for name in (me, *sorted(view.nodes.keys() - {me})):
        for peer, link in view.nodes[name].links.items():
            pair = (min(name, peer), max(name, peer))
            if peer in view.nodes and pair not in found:
                # The published bandwidth holds still for plans, and so is late if the link has become slower.
                latest = network.peers.rate_bytes_per_s(peer) if name == me else None
                rate = round(latest or link.rate_bytes_per_s) or None
                found[pair] = LinkStatus(nodes=pair, rtt_ms=link.rtt_us / 1000, rate_bytes_per_s=rate)
            elif pair in found and found[pair].rate_bytes_per_s is None and link.rate_bytes_per_s:
                found[pair].rate_bytes_per_s = link.rate_bytes_per_s
    return [found[pair] for pair in sorted(found)]


# -- the node's own work ---------------------------------------------------------------------------------------------


def with_worker(status: NodeStatus, network: Network, worker: Worker, problem: MeshmoeError | None) -> NodeStatus:
    """Add the fields that are available once the model is loaded. ``problem`` is why the node cannot serve, if any."""
    custody = worker.custody
    machine = worker.custody.machine
    view = network.gossip.view
    placement = worker.placement
    planner = worker.placement.planner
    lost = custody.availability.lost(view.nodes, OwnState(custody.on_disk, network.peers.lost))
    slowdowns = _slowdowns_without(network.peers.node, worker)
    absent_total = add_needs(status, network, custody.availability, custody.on_disk, slowdowns)
    gpu = worker.engine.backend.gpu
    others = (node for node in view.disagreeing() if node != network.peers.node)  # its own digest is published late
    differ = [str(node) for node in others]
    checks = worker.client.checks
    speeds = None if placement.contributions is None else placement.contributions.together
    status = replace(
        status,
        coverage=replace(worker.coverage.status(worker.missing_bytes()), paged_bytes=_paged_bytes(status, worker)),
        serving=worker.serving.status(problem, worker.server.rows_served, worker.client),
        experts_wanted=len(custody.wanted),
        migrations=_migrations(network, worker),
        migrations_ended=_migrations_ended(worker),
        custody=CustodyStatus(
            experts=len(machine.custody),
            intakes=machine.intakes,
            migrations=sum(len(move.experts) for move in machine.moves),
            lost=[str(expert) for expert in lost.first(_LOST_SHOWN_MAX)],
            lost_total=len(lost),
            absent_total=absent_total,
            given=custody.history.given,
            taken=custody.history.taken,
            spare_bytes=0 if worker.spares is None else worker.spares.size_bytes,
            compact_layers=len(custody.reloader.conditions.compact_layers),
        ),
        placement=PlacementStatus(
            rule="exchange" if custody.settled else "guardian",
            plan_version=planner.version,
            quiet=planner.quiet,
            settled=custody.settled,
            adapted=placement.is_adapted,
            last_move=placement.last_move(),
            use_by_layer=placement.use_by_layer(),
            decision_ms_max=round(1e3 * placement.longest_pass_s, 3),
            # Convert with the current wall clock, which may have been adjusted since the change.
            exchanges=[replace(each, at_s=each.at_s + time.time() - time.monotonic()) for each in placement.changes],
            expected_ms=round(1e3 * worker.routes.expected_s, 3) if worker.routes is not None else 0.0,
            first_token_s=None if speeds is None else round(speeds.first_token_s, 3),
            tokens_per_s=None if speeds is None else round(1 / speeds.token_s, 2),
            requests=list(map(_request_routes, worker.engine.recent_routes)),
        ),
        kv_cache=None if worker.kv is None else worker.kv.status(),
        memory=worker.memory.status(),
        groups=worker.groups.status(),
        gpu=None
        if gpu is None
        else GpuStatus(
            **gpu._asdict(),
            memory_bytes_per_s=worker.rates.memory_bytes_per_s,
            served_share=worker.engine.backend.gpu_served_share,
        ),
        agreement=AgreementStatus(digest=view.holder_digest().hex(), equal=not differ, differ=differ),
        spot_checks=None
        if checks is None
        else SpotCheckStatus(
            made=checks.made, differing_bits=checks.differing_bits, disagreements=checks.disagreements
        ),
    )
    add_benefits(status)
    return status


def add_needs(
    status: NodeStatus,
    network: Network,
    availability: Availability,
    on_disk: Set[ExpertId],
    slowdowns: Mapping[NodeId, float],
) -> int:
    """Record what each member is needed for, and return the number of experts that only absent members have."""
    views = network.gossip.view.nodes
    absent_total, needs = availability.needs(views, on_disk)
    only_models = {NodeId(peer.node): peer.only_models for peer in status.peers}
    effects = availability.switch_off(views, slowdowns, only_models)
    for peer in status.peers:
        peer.needed_experts = needs.get(peer.node, 0)
        peer.short_bytes_without = availability.short_bytes_without(views, NodeId(peer.node))
        if (effect := effects.get(NodeId(peer.node))) is not None:
            peer.switch_off = effect.cost
            peer.switch_off_note = effect.note
    return absent_total


def _request_routes(record: RouteRecord) -> RequestRoutes:
    routes = [
        RouteStatus(
            ranges=[(one.node, one.begin, one.end) for pipeline in choice.pipelines for one in pipeline],
            followers=sorted({one.node for one in choice.followers}),
            reason=choice.reason.value,
        )
        for choice in record.choices
    ]
    return RequestRoutes(prompt_tokens=record.prompt_tokens, routes=routes)


def _slowdowns_without(me: NodeId, worker: Worker) -> dict[NodeId, float]:
    """Return the nodes without which requests would be noticeably slower, each with the predicted factor."""
    found = worker.placement.contributions
    if found is None:
        return {}
    now = found.together
    factors = {
        NodeId(node): max(speeds.token_s / now.token_s, speeds.first_token_s / now.first_token_s)
        for node, speeds in found.without.items()
        if speeds is not None
    }
    factors[me] = 1 + (worker.placement.worth_s.get(me) or 0.0) / now.token_s  # for the other nodes' requests
    return {node: factor for node, factor in factors.items() if SETTINGS.is_faster(1.0, factor)}


def _paged_bytes(status: NodeStatus, worker: Worker) -> int:
    """Return the memory that the mesh lacks if nodes make up for it by holding more than their capacity."""
    alive = [peer for peer in status.peers if peer.state == "alive"]
    if not any(peer.held_bytes > peer.capacity_bytes for peer in alive):
        return 0
    least_bytes = worker.placement.model.total_bytes * worker.compact_percent // 100
    return max(0, least_bytes - sum(peer.capacity_bytes for peer in alive))


def _migrations(network: Network, worker: Worker) -> list[MigrationStatus]:
    """List the first experts whose custody is passing to or from this node, each with the progress of its batch."""
    moves = ((expert, move) for move in worker.custody.machine.moves for expert in move.experts)
    found = []
    for expert, move in islice(moves, _MIGRATIONS_SHOWN_MAX):
        transfer = next((one for one in network.unit_client.transfers.values() if expert in one.experts), None)
        found.append(
            MigrationStatus(
                expert=str(expert),
                peer=move.peer,
                direction=move.direction,
                state="fetching" if move.direction == "taking" else "confirming",
                done_bytes=transfer.done_bytes if transfer is not None else 0,
                total_bytes=transfer.total_bytes if transfer is not None else 0,
            )
        )
    return found


def _migrations_ended(worker: Worker) -> list[MigrationEndStatus]:
    """List the most recent migrations, newest first."""
    now = now_s()
    return [
        MigrationEndStatus(
            expert=str(move.expert), peer=move.peer, outcome=move.outcome, ago_s=round(now - move.at_s, 1)
        )
        for move in reversed(worker.custody.history.moved)
    ]
