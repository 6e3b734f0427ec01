"""Findings on what affects a node's requests."""

from __future__ import annotations

from collections.abc import Iterator

from meshmoe.core.ids import in_words
from meshmoe.core.units import format_duration, format_size, plural
from meshmoe.status.groups import GroupsStatus
from meshmoe.status.schema import FindingStatus, NodeStatus, SwitchStatus

_FAULTS = {
    "unreachable": "messages not sent because the peer was not connected, as while it starts or stops",
    "queue_full": "messages dropped because the link was congested",
    "call_timeouts": "calls that a peer did not answer in time",
    "late_replies": "answers that came after their call had been given up",
    "bulk_busy": "requests for weights that this node was too busy for",
    "bulk_unsent": "weights that could not be sent",
    "bad_message": "invalid messages from peers",
    "unexpected_message": "messages that this node could not use",
    "not_admitted": "messages from nodes that are not members",
    "cut_off": "peers that were disconnected for invalid messages",
    "handler_failed": "errors in this node, which its log has",
    "custody_inbox_full": "messages dropped because this node was busy",
    "exchange_inbox_full": "messages dropped because this node was busy",
}
"""What the counters of faults count."""


def serving_findings(status: NodeStatus) -> Iterator[FindingStatus]:
    """Yield the node's warnings, and describe a switch of the model, waits, standby copies, groups and faults."""
    for warning in (status.model_warning, status.gpu_warning, status.serving.draft_warning):
        if warning:
            yield FindingStatus("Warning", warning, "warning")
    for peer in status.peers:
        if peer.state in ("alive", "joining"):
            where = "" if peer.is_self else f"on {peer.node}: "
            yield from (FindingStatus("Slower", where + text, "warning") for text in peer.slow_paths)
    if not status.secured:
        yield FindingStatus("Warning", "traffic is not encrypted and any node can join (--insecure)", "warning")
    if status.spot_checks is not None and (failed := status.spot_checks.disagreements):
        yield FindingStatus("Warning", f"{plural(failed, 'spot check')} failed; see the log", "error")
    if (switch := status.switch) is not None and switch.stage not in ("held", "refused"):
        text = f"to {switch.model}: {switch_step(switch)}"
        yield FindingStatus("Switch", text, "warning" if switch.failure else "info")
    for number, wait in enumerate(status.waits):
        peers = f" from {in_words(wait.peers)}" if wait.peers else ""
        yield FindingStatus("Waiting", f"{wait.waited_s:.0f} s for {wait.what}{peers}", "warning", is_detail=number > 0)
    if len(status.peers) > 1:
        yield from _standby_copies(status)
        if status.groups is not None:
            yield from _groups(status, status.groups)
    if faults := {name: count for name, count in sorted(status.faults.items()) if count}:
        yield FindingStatus("Faults", _faults(faults), "warning", is_detail=True)


def switch_step(switch: SwitchStatus, *, amounts: bool = True) -> str:
    """Describe what a model switch is doing now, with or without its progress in bytes."""
    amount = f" ({format_size(switch.done_bytes)} of {format_size(switch.total_bytes)})" if amounts else ""
    if switch.failure:
        return f"failed, so the mesh is back on {switch.previous}: {switch.failure}"
    if switch.stage == "checking":
        return f"computing its digest{amount}" if switch.done_bytes < switch.total_bytes else "checking that it loads"
    if switch.progress is not None:
        what = "each node downloads its part" if switch.is_download else "copying it to the other nodes"
        return f"{what} ({switch.progress})" if amounts else what
    if switch.is_download:
        return f"verifying the download{amount}" if switch.done_bytes else "dividing the download"
    if switch.stage == "preparing":
        return f"preparing on {in_words(switch.waiting_for)}" if switch.waiting_for else "checking that it is complete"
    if switch.stage == "draining" and switch.waiting_for:
        return f"waiting for requests to finish on {in_words(switch.waiting_for)}"
    return "loading it"


def _standby_copies(status: NodeStatus) -> Iterator[FindingStatus]:
    """Say whether the KV cache of long requests has a standby copy."""
    contexts = [] if status.kv_cache is None else status.kv_cache.contexts
    if unprotected := [context for context in contexts if context.unprotected]:
        size = f"{plural(len(unprotected), 'context')} of {sum(context.tokens for context in unprotected):,} tokens"
        yield FindingStatus("KV cache", f"{size} unprotected: {unprotected[0].unprotected}", "warning")
    elif contexts:
        protected = sum(context.protected_tokens for context in contexts)
        tokens = sum(context.tokens for context in contexts)
        text = f"{protected:,} of {tokens:,} tokens in {plural(len(contexts), 'long context')} have a standby copy"
        yield FindingStatus("KV cache", text, is_detail=True)


def _groups(status: NodeStatus, groups: GroupsStatus) -> Iterator[FindingStatus]:
    """Describe the groups, and say why this node is in none with the other running peers."""
    for group in groups.groups:
        names = [f"{name} ({share:.0%})" for name, share in zip(group.members, group.shares, strict=False)]
        speed = "" if group.speedup is None else f", {group.speedup:.2f}x one node's speed"
        text = f"{in_words(names or group.members)} compute layers {group.layers} in parallel{speed}"
        yield FindingStatus("Groups", text, is_detail=True)
    if groups.waited_s:
        text = f"this node has spent {format_duration(groups.waited_s)} sending and waiting in exchanges"
        yield FindingStatus("Groups", text, is_detail=True)
    if groups.failures:
        text = f"{plural(groups.failures, 'group')} ended because an exchange failed"
        yield FindingStatus("Groups", text, "warning", is_detail=True)
    if groups.disabled:
        yield FindingStatus("Groups", f"no tensor parallelism, because {groups.disabled}", is_detail=True)

    gone = {peer.node for peer in status.peers if peer.state in ("dead", "left")}
    partners = {name for group in groups.groups if status.node in group.members for name in group.members}
    by_reason: dict[str, list[str]] = {}
    for name, reason in groups.reasons.items():
        if name not in gone | partners:
            by_reason.setdefault(reason, []).append(name)
    for reason, names in by_reason.items():
        text = f"no tensor parallelism with {in_words(names)}: {reason}"
        is_blocked = names[0] in groups.blocked
        yield FindingStatus("Groups", text, "warning" if is_blocked else "info", is_detail=not is_blocked)


def _faults(faults: dict[str, int]) -> str:
    counts = [f"{name} {count}" + (f" ({_FAULTS[name]})" if name in _FAULTS else "") for name, count in faults.items()]
    text = f"since the start: {', '.join(counts)}"
    if any("version" in name for name in faults):
        text += "; nodes with another protocol version are connecting: upgrade them, or this node"
    return text
