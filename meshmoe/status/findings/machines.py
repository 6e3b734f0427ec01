"""Findings on the members of a mesh."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Sequence

from meshmoe.core.ids import in_words
from meshmoe.core.units import format_age, format_size
from meshmoe.status.schema import FindingStatus, NodeStatus, PeerStatus

_ABSENT_SHOWN_MAX = 3
"""Further absent members are details."""


def machine_findings(status: NodeStatus) -> Iterator[FindingStatus]:
    """Say who is absent, what each machine adds, how it is connected, and what switching it off would cost."""
    yield from _absent(status)
    for peer in status.peers:
        if peer.adds:
            yield FindingStatus("Machines", f"{peer.node} {peer.adds}", is_detail=True)
    if connections := describe_connections(status.peers):
        yield FindingStatus("Network", connections, is_detail=True)
    yield from _switching_off(status)
    if outdated := _outdated(status):
        yield FindingStatus("Warning", outdated, "warning")


def losses_without(status: NodeStatus, peer: PeerStatus, name: str) -> list[str]:
    """Say what a mesh lacks without an absent member, or would lack after a running one has left.

    The clauses call the member by ``name``.
    """
    losses = []
    if peer.needed_experts:
        losses.append(f"{name} has {peer.needed_experts:,} of the model's {status.part}s that no running node has")
    if peer.short_bytes_without:
        losses.append(
            f"without {name}, the others lack {format_size(peer.short_bytes_without)} of memory for the model, "
            "so they must page it from disk or refuse requests"
        )
    if peer.last_seen_s is not None and peer.turn_needs:
        losses.append(f"{name} may be needed for {in_words(list(peer.turn_needs))}, which the others cannot serve")
    elif too_large := [model for model, lack in peer.turn_needs.items() if lack == "memory"]:
        losses.append(f"without {name}, the others lack the memory for {in_words(too_large)}")
    if peer.only_models and peer.last_seen_s is not None:  # Other absent members may have them too.
        losses.append(f"{name} has {in_words(peer.only_models)}, which no running node has")
    elif peer.only_models and len(status.peers) > 1:
        losses.append(f"only {peer.node} has {in_words(peer.only_models)}")
    if peer.gateway_for:
        losses.append(
            f"without {name}, {in_words(peer.gateway_for)} cannot reach all other nodes, unless another machine's "
            "ports are opened"
        )
    return losses


def _absent(status: NodeStatus) -> Iterator[FindingStatus]:
    """Say when each absent member was last seen, what needs it, and what to do. The most needed come first."""
    absent = [peer for peer in status.peers if peer.last_seen_s is not None]
    absent.sort(key=lambda peer: (-len(peer.gateway_for), -peer.needed_experts, -len(peer.only_models)))
    for number, peer in enumerate(absent):
        age = format_age(time.time() - (peer.last_seen_s or 0))
        clauses = filter(None, [*losses_without(status, peer, "it"), peer.advice])
        text = f"{peer.node}, last seen {age}: {'; '.join(clauses)}".removesuffix(": ")
        yield FindingStatus("Absent", text, "warning", is_detail=number >= _ABSENT_SHOWN_MAX)


def describe_connections(peers: Sequence[PeerStatus]) -> str:
    """Say which nodes only dial out, and which members nodes depend on. Empty if all can dial each other."""
    alike: dict[tuple[bool, tuple[str, ...]], list[str]] = {}
    for peer in peers:
        if peer.dials_out_only or peer.depends_on:
            alike.setdefault((peer.dials_out_only, tuple(peer.depends_on)), []).append(peer.node)
    sentences = []
    for (dials_out_only, members), names in alike.items():
        ending = "s" if len(names) == 1 else ""
        facts = [f"only dial{ending} out"] if dials_out_only else []
        facts += [f"depend{ending} on {in_words(members)}"] if members else []
        sentences.append(f"{in_words(names)} {', and '.join(facts)}")
    return "; ".join(sentences)


def _switching_off(status: NodeStatus) -> Iterator[FindingStatus]:
    """Say why some nodes must stay on, and why the others would be missed. For a single node, that is obvious."""
    running = [peer for peer in status.peers if peer.switch_off]
    if len(running) < 2:
        return
    for peer in running:
        if peer.switch_off in ("service", "models"):
            yield FindingStatus("Keep on", f"{peer.node}: {peer.switch_off_note}", is_detail=True)
        if peer.switch_off == "service" and peer.only_models:
            yield FindingStatus("Keep on", f"only {peer.node} has {in_words(peer.only_models)}", is_detail=True)
    for peer in running:
        if peer.switch_off == "speed":
            yield FindingStatus("If off", f"{peer.node}: {peer.switch_off_note}", is_detail=True)


def _outdated(status: NodeStatus) -> str:
    """Name the running nodes whose version is older than the newest in the mesh. Empty if there are none."""
    running = [peer for peer in status.peers if peer.software and peer.state not in ("dead", "left")]
    if not running:
        return ""
    newest = max(running, key=_release)
    older = [peer.node for peer in running if _release(peer) < _release(newest)]
    if not older:
        return ""
    verb = "runs" if len(older) == 1 else "run"
    fact = f"{in_words(older)} {verb} an older meshmoe than {newest.node} ({newest.software})"
    return f"{fact}: use one version everywhere"


def _release(peer: PeerStatus) -> tuple[int, ...]:
    """Return the numbers of a node's version, without the commit's hash."""
    return tuple(map(int, re.findall(r"[0-9]+", peer.software.partition("+")[0])))
