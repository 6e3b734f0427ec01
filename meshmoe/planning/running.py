"""Describes the machines and links of a running mesh for ``meshmoe plan``, from a node's status."""

from __future__ import annotations

import math
from dataclasses import replace

import msgspec

from meshmoe.core.config import Capacity, LinkShape, Profile
from meshmoe.core.errors import CapacityError, ConfigError
from meshmoe.core.ids import NodeId
from meshmoe.core.units import parse_rate
from meshmoe.memory.division import expert_memory_bytes, holdable_bytes, usable_offer
from meshmoe.memory.needs import MemoryOffer, ModelNeeds
from meshmoe.mesh.placement.cost.inputs import ModelBytes
from meshmoe.planning.forecast import KnownMachine, machine_of
from meshmoe.planning.gpu_models import parse_gpu
from meshmoe.planning.gpu_speeds import with_gpu
from meshmoe.planning.machines import USUAL_GPU_RATE, USUAL_RATES
from meshmoe.planning.topology import LINK_PRESETS, Topology, TopologyNode
from meshmoe.status.schema import NodeStatus, PeerStatus


class PresentMachines(msgspec.Struct, frozen=True):
    """The machines that could serve a model, before any are imagined.

    Attributes:
        topology: Their names and links. The reporting node comes first, unless it is left out.
        measured: The speeds and memory of those that are running.
        left_out: The other members, each with the reason.
    """

    topology: Topology
    measured: dict[NodeId, KnownMachine]
    left_out: dict[str, str]


def running_mesh(
    status: NodeStatus, model: ModelBytes, needs: ModelNeeds, context_tokens: int | None, *, is_shared: bool
) -> PresentMachines:
    """Describe a mesh as it would be with a model.

    ``context_tokens`` replaces the nodes' ``--context``. ``is_shared`` is whether the mesh serves this model now. Only
    then is it known which nodes cannot page it.
    """
    machines = dict[NodeId, KnownMachine]()
    left_out = dict[str, str]()
    for peer in status.peers:
        if peer.state == "left":
            continue
        if peer.state in ("dead", "leaving") or peer.memory_offer is None:
            left_out[peer.node] = "it is not running" if peer.state in ("dead", "leaving") else "it is still starting"
            continue
        tokens = context_tokens or peer.memory_offer.context_tokens
        offer = usable_offer(msgspec.structs.replace(peer.memory_offer, context_tokens=tokens), needs)
        try:
            holdable_bytes(offer, needs)
        except CapacityError:
            left_out[peer.node] = "it has too little free memory for this model"
            continue
        can_page = peer.can_page or not (is_shared and peer.experts_held)
        machines[NodeId(peer.node)] = _machine(status, peer, offer, model, needs, can_page=can_page)
    nodes = dict.fromkeys(machines, TopologyNode())
    topology = Topology(name="this mesh", description="", nodes=nodes, links=_links(status, machines))
    return PresentMachines(topology, machines, left_out)


def _machine(
    status: NodeStatus, peer: PeerStatus, offer: MemoryOffer, model: ModelBytes, needs: ModelNeeds, *, can_page: bool
) -> KnownMachine:
    """Return a machine with its measured speeds, and with the usual ones where it has measured none."""
    measured = {"memory_rate": peer.ram_bytes_per_s if peer.gpu_name else peer.read_bytes_per_s}
    if can_page:
        measured["disk_rate"] = peer.disk_bytes_per_s
    notes = [f"{key} = {USUAL_RATES[key]} is assumed" for key, rate in measured.items() if not rate]
    rates = {key: f"{rate}B/s" if rate else USUAL_RATES[key] for key, rate in measured.items()}
    capacity = Capacity(size_bytes=expert_memory_bytes(offer, needs))
    machine = replace(machine_of(msgspec.convert(rates, Profile), capacity, model), offer=offer)
    if not can_page:
        machine = replace(machine, disk_s=math.inf)
    if offer.gpu_bytes is not None:
        gpu_bytes = max(1, offer.vram_bytes or offer.gpu_bytes)
        if not peer.gpu_name or not peer.read_bytes_per_s:
            return KnownMachine(with_gpu(machine, gpu_bytes, _data_sheet_rate(peer, notes)), notes)
        machine = replace(machine, gpu_bytes=gpu_bytes, gpu_s=1 / peer.read_bytes_per_s, compact_share=1.0)
    elif peer.gpu_name:
        return KnownMachine(machine, [*notes, "its GPU is unused for this model"])
    if status.model is not None and peer.expert_rows_per_s and peer.read_bytes_per_s:
        expert_bytes = status.model.expert_bytes_total / status.model.experts
        machine = replace(machine, row_share=min(1.0, peer.read_bytes_per_s / expert_bytes / peer.expert_rows_per_s))
    return KnownMachine(machine, notes)


def _data_sheet_rate(peer: PeerStatus, notes: list[str]) -> float:
    """Return the bandwidth in bytes/s of a GPU that has measured nothing, and note where it comes from."""
    try:
        gpu = parse_gpu(peer.gpu_name)
    except ConfigError:
        gpu = None
    if gpu is not None and gpu.bytes_per_s:
        notes.append("its GPU's speed is from the data sheet")
        return gpu.bytes_per_s
    notes.append(f"gpu_rate = {USUAL_GPU_RATE} is assumed")
    return parse_rate(USUAL_GPU_RATE)


def _links(status: NodeStatus, machines: dict[NodeId, KnownMachine]) -> dict[tuple[NodeId, NodeId], LinkShape]:
    """Return the measured links. What has not been measured yet counts as gigabit Ethernet, with a note."""
    lan = LINK_PRESETS["lan"]
    # Load lengthens most round trips, so the planner goes by the shortest.
    shortest_ms = {frozenset((status.node, peer.node)): peer.rtt_min_ms for peer in status.peers}
    links = dict[tuple[NodeId, NodeId], LinkShape]()
    unsure = set[NodeId]()
    for link in status.links:
        one, other = map(NodeId, link.nodes)
        rtt_ms = shortest_ms.get(frozenset(link.nodes)) or link.rtt_ms
        if one in machines and other in machines and rtt_ms:
            rate = link.rate_bytes_per_s or lan.rate_bytes_per_s
            links[one, other] = LinkShape(rtt_s=rtt_ms / 1e3, rate_bytes_per_s=rate)
            unsure.update(() if link.rate_bytes_per_s else (one, other))
    for name in list(machines)[1:]:
        if not any(name in pair for pair in links):
            one, other = sorted((next(iter(machines)), name))
            links[one, other] = lan
            unsure.add(name)
    for name in unsure:
        machines[name].notes.append("1 Gbit/s is assumed for a link whose bandwidth is not known yet")
    return links
