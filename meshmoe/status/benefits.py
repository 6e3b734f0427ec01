"""Says in plain words what each machine adds to the mesh, and what the last move of weights saved.

The status and the page show the same sentences. The speeds in them are predictions of the cost model.
"""

from __future__ import annotations

from collections import Counter
from itertools import groupby

from meshmoe.core.ids import in_runs
from meshmoe.core.units import format_duration, format_size
from meshmoe.mesh.gossip.values import PlanMove
from meshmoe.mesh.placement.settings import SETTINGS
from meshmoe.status.schema import NodeStatus, PeerStatus

_SAVED_SHARE_MIN = 0.01


def add_benefits(status: NodeStatus) -> None:
    """Fill in `PeerStatus.adds` for the running nodes, if there are several and they hold the whole model."""
    coverage = status.coverage
    if coverage is None or coverage.covered < coverage.total or sum(one.state == "alive" for one in status.peers) < 2:
        return
    only_layers = [set[int]() for _ in status.peers]
    second_copies = Counter[int]()
    for layer, experts in enumerate(coverage.holders_by_layer):
        for holders, alike in groupby(experts):
            if len(holders) == 1:
                only_layers[holders[0]].add(layer)
            elif len(holders) == 2:
                second_copies.update(dict.fromkeys(holders, len(list(alike))))
    for at, peer in enumerate(status.peers):
        if peer.state == "alive":
            peer.adds = _benefit(status, peer, only_layers[at], second_copies[at] / coverage.total)


def _benefit(status: NodeStatus, peer: PeerStatus, only_layers: set[int], copied_share: float) -> str:
    """Describe one node, given the layers in which it is some expert's only holder, and its share of second copies."""
    copies = f"a second copy of {max(0.01, copied_share):.0%} of the {status.part}s" if copied_share else ""
    if peer.standby and not only_layers:
        what = f"{copies}, but no speed" if copies else "no speed"
        return f"adds {what}, because {peer.standby}"
    if peer.short_bytes_without:
        memory = f"memory (the others alone would be {format_size(peer.short_bytes_without)} short)"
        return f"adds {', '.join([memory, *_speedups(status, peer)])}"
    if only_layers:  # The speeds without it are those of paging, which would end once the others had taken over.
        layers = f"layer{'s' if len(only_layers) > 1 else ''} {in_runs(sorted(only_layers))}"
        return f"holds {status.part}s of {layers} that the others could take over"
    if parts := [*_speedups(status, peer), *filter(None, [copies])]:
        return f"adds {', '.join(parts)}"
    return f"holds only {status.part}s that two others have" if peer.experts_held else f"holds no {status.part}s"


def _speedups(status: NodeStatus, peer: PeerStatus) -> list[str]:
    """Describe how much faster the reporting node's requests are with a peer, where that is more than noise."""
    ours = status.placement
    if ours is None or not (ours.tokens_per_s and ours.first_token_s):
        return []
    if not (peer.tokens_per_s_without and peer.first_token_s_without):
        return []
    factors = {
        "decode": ours.tokens_per_s / peer.tokens_per_s_without,
        "prefill": peer.first_token_s_without / ours.first_token_s,
    }
    return [f"{factor:.1f}× in {phase}" for phase, factor in factors.items() if SETTINGS.is_faster(1.0, factor)]


def describe_move(move: PlanMove) -> str:
    """Say what a change of plan saves, and how many weights it has moved."""
    moved = f"by moving {format_size(move.moved_bytes)}" if move.moved_bytes else "without moving weights"
    if not move.before_ns:
        return f"gave all weights a holder {moved}"
    share = 1 - move.after_ns / move.before_ns
    if share < _SAVED_SHARE_MIN:
        what = "adds second copies or frees memory" if move.moved_bytes else "frees memory"
        return f"saves no time, but {what} {moved}"
    return f"saves about {format_duration(move.saved_s)} per token ({share:.0%}) {moved}"
