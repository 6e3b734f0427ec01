"""Findings on the plan, and on the weights that move because of it."""

from __future__ import annotations

import time
from collections.abc import Iterator

from meshmoe.core.ids import in_words
from meshmoe.core.units import format_age, format_duration, format_size, plural
from meshmoe.status.schema import ExchangeStatus, FindingStatus, NodeStatus, PlacementStatus

_PREDICTION_ERROR_MAX = 0.25
"""A prediction that is further than this share from the measured speed gets an explanation."""

_HISTORY_MAX = 6
"""The number of recent migrations, and of recent changes of the plan, that are listed."""


def placement_findings(status: NodeStatus) -> Iterator[FindingStatus]:
    """Describe the moving weights, the plan, and the recent moves, newest first. All of these are details."""
    placement = status.placement
    if movement := _movement(status):
        yield FindingStatus("Placement", movement, is_detail=True)
    if placement is not None:
        for text in _plan(placement, status.serving.decode_tokens_per_s):
            yield FindingStatus("Plan", text, is_detail=True)
        if (move := placement.last_move) is not None:
            yield FindingStatus("Last move", f"{format_age(time.time() - move.at_s)}: {move.text}", is_detail=True)
        for exchange in reversed(placement.exchanges[-_HISTORY_MAX:]):
            yield FindingStatus("History", _exchange(exchange, status.part), is_detail=True)
    for ended in status.migrations_ended[:_HISTORY_MAX]:
        peer = f"{'to' if ended.outcome == 'given' else 'from'} {ended.peer}"
        text = f"{format_age(ended.ago_s)}: {status.part} {ended.expert} {ended.outcome} {peer}"
        yield FindingStatus("History", text, is_detail=True)


def _movement(status: NodeStatus) -> str:
    """Describe the weights that are moving to or from this node; empty if there are none."""
    parts = []
    arriving = [each for each in status.transfers if each.experts]
    taking = [each.peer for each in status.migrations if each.direction == "taking"]
    if incoming := max(len(taking), sum(each.experts for each in arriving)):
        # A transfer has no source until its first piece is due.
        sources = sorted(set(filter(None, [*taking, *(each.source for each in arriving)])))
        parts.append(f"copying {plural(incoming, status.part)} from {in_words(sources or ['a peer'])}")
    if outgoing := [each.peer for each in status.migrations if each.direction == "giving"]:
        parts.append(f"handing {plural(len(outgoing), status.part)} over to {in_words(sorted(set(outgoing)))}")
    if others := [each for each in status.transfers if not each.experts]:
        done = sum(each.done_bytes for each in others)
        total = sum(each.total_bytes for each in others)
        parts.append(
            f"loading {in_words([each.what for each in others])} ({format_size(done)} of {format_size(total)})"
        )
    if not parts and status.agreement is not None and not status.agreement.equal:
        parts.append(f"waiting for updates from {in_words(status.agreement.differ)}")
    return f"changing: {'; '.join(parts)}" if parts else ""


def _plan(placement: PlacementStatus, measured_tokens_per_s: float) -> Iterator[str]:
    if placement.rule != "exchange":
        yield "none yet; weights are placed by the default rule"
        return
    state = "no better placement found" if placement.quiet else "looking for a better placement"
    yield f"version {placement.plan_version}, {state}"
    if not placement.expected_ms:
        return
    expected_s = placement.expected_ms / 1000
    text = f"predicts {format_duration(expected_s)}/token for this node's requests"
    if measured_tokens_per_s and abs(expected_s * measured_tokens_per_s - 1) > _PREDICTION_ERROR_MAX:
        text += (
            f", but the latest took {format_duration(1 / measured_tokens_per_s)}/token. The prediction rests on"
            " earlier tests of each machine's speed, and leaves out speculative decoding"
        )
    yield text


def _exchange(exchange: ExchangeStatus, part: str) -> str:
    """Describe a change of the plan: the time that it saves, and the transfers that it costs."""
    partner = f" with {exchange.partner}" if exchange.partner else ""
    text = f"{format_age(time.time() - exchange.at_s)}: plan {exchange.plan_version}{partner}"
    text += f" adds {plural(len(exchange.adds), part)} here and drops {len(exchange.drops)}"
    if exchange.gain_ms_per_token > 0:
        text += f", saves {format_duration(exchange.gain_ms_per_token / 1000)}/token"
    if exchange.cost_bytes:
        text += f", moves {format_size(exchange.cost_bytes)}"
        if exchange.partner:  # The estimate is for the link to it.
            text += f" in {format_duration(exchange.cost_s)}"
    return text
