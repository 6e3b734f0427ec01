"""Estimates whether a model fits a running mesh, given a node's status, or whether it fits this machine."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from meshmoe.core.errors import CapacityError
from meshmoe.core.resources import memory
from meshmoe.core.units import format_size
from meshmoe.memory.division import (
    MEMORY_SHARE,
    expected_tokens,
    expert_memory_bytes,
    holdable_bytes,
    missing_bytes,
    usable_offer,
)
from meshmoe.memory.needs import MemoryOffer, ModelNeeds
from meshmoe.status.schema import NodeStatus, PeerStatus


class MeshFit(msgspec.Struct):
    """How a model fits the running mesh, with the free memory, devices and options that its nodes have now.

    Attributes:
        machines: The number of machines that run a node.
        capacity_bytes: The memory that their nodes have for experts together, beside the trunk and a small context.
        missing_bytes: How much more the experts need, when expanded; 0 if they fit.
        trunk_too_large: The nodes whose memory cannot hold their part of the trunk and one expert.
        survives_a_failure: Whether the experts also fit without the largest machine.
        context_tokens: The context that they give together; 0 if that is not known.
        is_loaded: Whether that is the context that the model has now, and no estimate.
    """

    machines: int
    capacity_bytes: int
    missing_bytes: int
    trunk_too_large: list[str]
    survives_a_failure: bool
    context_tokens: int = 0
    is_loaded: bool = False

    @property
    def fits(self) -> bool:
        """Whether every node can take part, and all weights are in memory."""
        return not self.trunk_too_large and not self.missing_bytes

    def __str__(self) -> str:
        room = f"about {format_size(self.capacity_bytes)} beside the trunk, on {self.machines} machine"
        room += "" if self.machines == 1 else "s"
        if self.trunk_too_large:
            return f"does not fit: the trunk is too large for {', '.join(self.trunk_too_large)}"
        if self.missing_bytes:
            return f"does not fit in memory: {format_size(self.missing_bytes)} is missing ({room})"
        context = "its present context" if self.is_loaded else "an estimated context"
        fits = f"fits with {context} of {self.context_tokens:,} tokens" if self.context_tokens else "fits"
        return f"{fits}, and also if a machine fails ({room})" if self.survives_a_failure else f"{fits} ({room})"


def running_fit(status: NodeStatus, needs: ModelNeeds, *, is_on_hub: bool = False) -> MeshFit | None:
    """Decide whether a model fits a running mesh. Returns None if a node does not report its memory.

    For one that ``is_on_hub``, the memory that the nodes take for its download counts.
    """
    nodes = [(peer.node, _host(peer), own.after_download() if is_on_hub else own) for peer, own in offers_of(status)]
    return _fit(nodes, needs) if nodes else None


def shared_fit(status: NodeStatus, needs: ModelNeeds) -> MeshFit | None:
    """Like `running_fit` for the shared model, whose context is that of the status while it is loaded."""
    fit = running_fit(status, needs)
    if fit is None or status.model is None or not status.model.context_tokens:
        return fit
    return msgspec.structs.replace(fit, context_tokens=status.model.context_tokens, is_loaded=True)


def machine_fit(needs: ModelNeeds, offer: MemoryOffer | None = None) -> MeshFit:
    """Decide whether a model fits one machine: by default this one's free RAM, with default options and no GPU."""
    return _fit([("this machine", "", offer or MemoryOffer(memory().available_bytes, maps_trunk=True))], needs)


def offers_of(status: NodeStatus) -> list[tuple[PeerStatus, MemoryOffer]]:
    """List the running nodes with their memory, this node first. The list is empty if one does not report it."""
    running = _running(status)
    if not all(peer.memory_offer or peer.ram_bytes for peer in running):
        return []
    hosts = [_host(peer) for peer in running]
    return [(peer, peer.memory_offer or _assumed_offer(peer, hosts.count(_host(peer)))) for peer in running]


def _host(peer: PeerStatus) -> str:
    return peer.address.rpartition(":")[0]


def shared_options(status: NodeStatus | None) -> tuple[str, str]:
    """Return the mesh's ``--weights`` and ``--dtype``, or the defaults if they are not known."""
    offers = [peer.memory_offer for peer in _running(status)] if status is not None else []
    offer = next(filter(None, offers), MemoryOffer(0))
    return offer.weights, offer.dtype


def _running(status: NodeStatus) -> list[PeerStatus]:
    return [peer for peer in status.peers if peer.state not in ("dead", "left", "leaving")]


def _assumed_offer(peer: PeerStatus, nodes_there: int) -> MemoryOffer:
    """Stand in for the offer of a node that is still starting: all of its share of its machine."""
    own_bytes = max(0, peer.gpu_memory_bytes - peer.gpu_unified_bytes)
    gpu_bytes = int(MEMORY_SHARE * own_bytes) // nodes_there if peer.gpu_memory_bytes else None
    return MemoryOffer(peer.ram_bytes // nodes_there, gpu_bytes=gpu_bytes)


def _within_memory(offer: MemoryOffer, needs: ModelNeeds) -> MemoryOffer:
    """Drop a ``--capacity`` in percent where that share of this model is more than the machine has memory for."""
    automatic = msgspec.structs.replace(offer, capacity_share=None)
    return min(offer, automatic, key=lambda one: expert_memory_bytes(one, needs))


def _fit(nodes: Sequence[tuple[str, str, MemoryOffer]], needs: ModelNeeds) -> MeshFit:
    """Decide for some nodes, each given by its name, its host and its offer."""
    holdable = list[tuple[str, int]]()
    too_small = []
    offers = [_within_memory(usable_offer(offer, needs), needs) for *_, offer in nodes]
    for at, (name, host, _) in enumerate(nodes):
        try:
            holdable.append((host, holdable_bytes(offers[at], needs, offers[:at] + offers[at + 1 :])))
        except CapacityError:
            too_small.append(name)
    hosts = {host for _, host, _ in nodes}
    without_one = ([size for host, size in holdable if host != failed] for failed in hosts)
    return MeshFit(
        machines=len(hosts),
        capacity_bytes=sum(expert_memory_bytes(offer, needs) for offer in offers),
        missing_bytes=missing_bytes((size for _, size in holdable), needs),
        trunk_too_large=too_small,
        survives_a_failure=not any(missing_bytes(sizes, needs) for sizes in without_one),
        context_tokens=expected_tokens(needs, offers),
    )
