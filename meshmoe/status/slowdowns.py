"""Answers "why is it slow?" from a node's status, for ``meshmoe status`` and the web page."""

from __future__ import annotations

import math
from collections.abc import Sequence

from meshmoe.core.ids import in_words
from meshmoe.core.units import format_duration, format_rate, format_size
from meshmoe.status.progress import MeshProgress, NodeProgress, mesh_progress
from meshmoe.status.schema import DISK_FULL, NodeStatus, PeerStatus, SlowdownStatus

_LOADING_BYTES_MIN = 256 << 20
_LOADING_S_MIN = 5.0
"""Weights that are less than this, and take less than this, are loaded before a user would notice."""

_LINK_FULL_SHARE = 0.7
"""Loading at this share of a link's bandwidth is limited by the link."""

_ROUND_BYTES = 16 << 10
"""A typical hidden state, there and back."""

_ROUND_S_MIN = 3e-3
"""A shorter round trip is mostly the two nodes' own overhead."""

_NETWORK_SHARE_MIN = 0.25
"""A link is named if round trips take this share of a token's time."""


def find_slowdowns(status: NodeStatus) -> list[SlowdownStatus]:
    """Return what slows the mesh down now."""
    present = [peer for peer in status.peers if peer.state in ("alive", "joining")]
    found = [_disk(status, peer) for peer in present if peer.disk_problem]
    found += [one for one in (_loading(status, present), _paging(status, present), _busy_cpu(present)) if one]
    # Each of the others also lengthens round trips, which would blame a good link.
    if not found and (link := _slow_link(status)):
        found.append(link)
    return found


def paging_note(status: NodeStatus) -> str:
    """Say how much memory is missing if nodes page experts from disk. Returns an empty string if none does."""
    if status.coverage is None or not status.coverage.paged_bytes:
        return ""
    missing = format_size(status.coverage.paged_bytes)
    return f"{missing} of memory is missing, so {status.part}s are paged from disk, which is slower"


def _disk(status: NodeStatus, peer: PeerStatus) -> SlowdownStatus:
    what = "store further weights" if peer.disk_problem == DISK_FULL else f"load some {status.part}s"
    text = f"{peer.node} cannot {what}: {peer.disk_problem}"
    return SlowdownStatus(cause="disk", nodes=[peer.node], text=text)


def loading_progress(status: NodeStatus) -> MeshProgress | None:
    """Return how far the nodes are with loading the shared model. Returns None if none is loading."""
    present = [peer for peer in status.peers if peer.state in ("alive", "joining") and not peer.disk_problem]
    return mesh_progress({peer.node: NodeProgress(peer.loading_bytes, peer.loading_bytes_per_s) for peer in present})


def _loading(status: NodeStatus, peers: Sequence[PeerStatus]) -> SlowdownStatus | None:
    loading = [peer for peer in peers if peer.loading_bytes and not peer.disk_problem]
    times_s = [peer.loading_bytes / peer.loading_bytes_per_s for peer in loading if peer.loading_bytes_per_s]
    progress = loading_progress(status)
    if progress is None or (progress.left_bytes < _LOADING_BYTES_MIN and max(times_s, default=0) < _LOADING_S_MIN):
        return None
    notes = str(progress)
    if rate := max(_limiting_rate(status, peer) for peer in loading):
        notes += f", limited by a link of {format_rate(rate)}"
    names = [peer.node for peer in loading]
    what = f"{status.part}s" if all(peer.state == "alive" for peer in loading) else "weights"
    text = f"slower until {what} are loaded on {in_words(names)}"
    if status.coverage is not None and status.coverage.covered == status.coverage.total:
        text = f"{in_words(names)} {'is' if len(names) == 1 else 'are'} loading more {what}"
    return SlowdownStatus(cause="loading", nodes=names, text=f"{text} ({notes})", left_s=progress.left_s)


def _limiting_rate(status: NodeStatus, peer: PeerStatus) -> float:
    """Return the bandwidth of a node's fastest link if it loads weights at about that rate, and otherwise 0."""
    rate = max((link.rate_bytes_per_s or 0 for link in status.links if peer.node in link.nodes), default=0)
    # At a higher rate than the link's, the weights come from its disk.
    return rate if _LINK_FULL_SHARE * rate <= peer.loading_bytes_per_s <= rate / _LINK_FULL_SHARE else 0


def _paging(status: NodeStatus, peers: Sequence[PeerStatus]) -> SlowdownStatus | None:
    paging = [peer for peer in peers if peer.paged_bytes]
    names = [peer.node for peer in paging]
    text = paging_note(status)
    is_chosen = status.placement is not None and status.placement.quiet  # No plan that uses peers is faster.
    if paging and not text:
        # The mesh has the memory, but not where the experts are now: after a failure, or because a peer is a standby.
        size = format_size(sum(peer.paged_bytes for peer in paging))
        text = f"{size} of {status.part}s are paged from disk on {in_words(names)}, which is slower"
        if is_chosen:
            text += " than memory, but faster than using the other nodes"
    return SlowdownStatus(cause="paging", nodes=names, text=text) if text else None


def _busy_cpu(peers: Sequence[PeerStatus]) -> SlowdownStatus | None:
    if slow := [peer for peer in peers if peer.slowdown > 1]:
        text = in_words([f"{peer.node} takes {peer.slowdown:.1f}× as long as usual" for peer in slow])
        return SlowdownStatus(cause="cpu", nodes=[peer.node for peer in slow], text=text)
    busy = [peer for peer in peers if peer.cpu_taken_percent and (peer.experts_held or peer.is_self)]
    if not busy:
        return None
    names = [peer.node for peer in busy]
    text = f"other programs keep the CPU busy on {in_words(names)}"
    return SlowdownStatus(cause="cpu", nodes=names, text=text)


def _slow_link(status: NodeStatus) -> SlowdownStatus | None:
    """Name the slowest link that this node's tokens spend much of their time on, or the load that delays it."""
    alive = [peer for peer in status.peers if peer.state == "alive"]
    groups = status.groups.groups if status.groups is not None else []
    # A group crosses its links several times in every layer, so any slow one matters.
    members = {member for group in groups if status.node in group.members for member in group.members}
    used = [peer for peer in alive if peer.node in members]
    if calls := sum(peer.expert_calls for peer in alive):
        mean_s = sum(peer.expert_calls * _round_s(peer) for peer in alive) / calls
        rounds_per_s = (status.serving.rounds_per_token or 0) * status.serving.decode_tokens_per_s
        if rounds_per_s * mean_s >= _NETWORK_SHARE_MIN:
            used.append(max(alive, key=lambda peer: peer.expert_calls * _round_s(peer)))
    peer = max(used, key=_round_s, default=None)
    if peer is None or peer.rtt_ms is None or _round_s(peer) < _ROUND_S_MIN:
        return None
    if peer.rtt_min_ms is not None and peer.rtt_min_ms / 1000 + _transfer_s(peer) < _ROUND_S_MIN:
        usual = format_duration(peer.rtt_ms / 1000)
        best = format_duration(peer.rtt_min_ms / 1000)
        text = f"{peer.node} answers in {usual} though its link allows {best}: a CPU or the network is busy"
        return SlowdownStatus(cause="cpu", nodes=[peer.node], text=text)
    rate = f", {format_rate(peer.rate_bytes_per_s)}" if peer.rate_bytes_per_s else ""
    text = f"tokens wait for the slow link to {peer.node} ({format_duration(peer.rtt_ms / 1000)} round trip{rate})"
    return SlowdownStatus(cause="link", nodes=[peer.node], text=text)


def _transfer_s(peer: PeerStatus) -> float:
    return _ROUND_BYTES / (peer.rate_bytes_per_s or math.inf)


def _round_s(peer: PeerStatus) -> float:
    """Estimate the time that a decode step's call to a peer spends in the network."""
    return (peer.rtt_ms or 0) / 1000 + _transfer_s(peer)
