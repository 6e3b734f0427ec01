"""Chooses the *cut* of the usual route by the load: the layers at which one node hands over to the next.

A single response does not care where the cut is, because it waits for all stages. Prompts and concurrent responses go
at the pace of the slowest stage, and they disagree about which that is: only responses need the output head, which can
take the home node as long as several layers. The router offers the cuts that the nodes' experts allow
(`meshmoe.mesh.placement.cuts`). A change moves the KV cache of the layers in between, so the cut stays where it is
until the work that is waiting repays that.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from meshmoe.engine.kvcache.layout import BLOCK_TOKENS, ROWS_MAX
from meshmoe.engine.kvcache.remote import Route
from meshmoe.engine.pipeline.plan import decode_plan, efficient_rows
from meshmoe.routes.stages import PipelineCosts, Stage

_GAIN_SHARE = 0.02
_GAIN_SHARE_MAX = 0.1
"""Besides repaying itself and the way back, a change must save this share of the time, and as much again for each
request that it moves. Many requests soon bring a load that calls for the opposite change."""

_APART_S = 0.03
"""What it costs that requests cannot share their steps until all of them have moved."""


class Work(NamedTuple):
    """What one request means for the choice.

    Attributes:
        cached_tokens: The tokens whose KV cache a change would copy.
        prompt_tokens: The tokens that it has yet to prefill.
        response_tokens: The decode steps that it is expected to take from now on.
    """

    cached_tokens: int
    prompt_tokens: int
    response_tokens: float


class Cut(NamedTuple):
    """A candidate.

    Attributes:
        costs: Its predicted costs.
        copy_s: The time per token to copy the KV cache that it moves from the usual route. It may be infinite.
    """

    costs: PipelineCosts
    copy_s: float = 0.0


def choose_cut(cuts: Mapping[Route, Cut], present: Route, measured: PipelineCosts, work: Sequence[Work]) -> Route:
    """Return the cut on which the work ends first.

    Args:
        cuts: The candidates, including the present one.
        present: The cut in use.
        measured: Its costs as measured, which correct the nodes' speeds in the other candidates.
        work: The requests of the usual route.
    """
    predicted = cuts[present].costs
    responses = sum(one.response_tokens > 0 for one in work)
    size = max(1, decode_plan(measured, responses).size)
    # The first request of a burst is alone for a moment, and must not take the others to a cut that noise has favored.
    measured_decode = measured.decode if responses > 1 else predicted.decode
    cached_tokens = sum(one.cached_tokens for one in work)
    gain_share = min(_GAIN_SHARE_MAX, _GAIN_SHARE * (1 + sum(one.cached_tokens > 0 for one in work)))
    recomputed_s = sum(one.cached_tokens % BLOCK_TOKENS for one in work) * _prefill_row_s(measured)
    # A prompt that has not begun would fill the new cut at once.
    drained_s = _refill_s(measured, min((one.cached_tokens for one in work if one.prompt_tokens), default=0))

    def time_s(route: Route) -> float:
        costs, copy_s = cuts[route]
        decode = _corrected(costs.decode, predicted.decode, measured_decode, size)
        prefill = _corrected(costs.prefill, predicted.prefill, measured.prefill, ROWS_MAX)
        work_s = _work_s(costs._replace(decode=decode, prefill=prefill), work)
        if route == present:
            return (1 - gain_share) * work_s
        copied_s = cached_tokens * max(copy_s, cuts[present].copy_s) if cached_tokens else 0.0
        return work_s + 2 * (drained_s + recomputed_s + copied_s + _APART_S * bool(cached_tokens))

    return min([present, *cuts], key=time_s)


def _work_s(costs: PipelineCosts, work: Sequence[Work]) -> float:
    """Predict when the work ends."""
    responses = [one.response_tokens for one in work if one.response_tokens > 0]
    rounds = sum(responses) / max(1, len(responses))
    prefill_s = sum(one.prompt_tokens for one in work) * _prefill_row_s(costs)
    return prefill_s + rounds * decode_plan(costs, len(responses)).round_s


def _prefill_row_s(costs: PipelineCosts) -> float:
    return max((stage.time_s(ROWS_MAX) for stage in costs.prefill), default=0.0) / ROWS_MAX


def _refill_s(costs: PipelineCosts, sent_tokens: int) -> float:
    """Return what a prompt loses if the chunks that it has sent must end before the next one begins."""
    if not costs.prefill or not sent_tokens:
        return 0.0
    rows = min(ROWS_MAX, efficient_rows(costs), sent_tokens / costs.in_flight_max)
    times_s = [stage.time_s(rows) for stage in costs.prefill]
    return sum(times_s) - max(times_s)


def _corrected(
    stages: Sequence[Stage], predicted: Sequence[Stage], measured: Sequence[Stage], rows: int
) -> tuple[Stage, ...]:
    """Scale each node's times by how wrong the prediction for steps of so many rows is on another cut."""
    pairs = zip(predicted, measured, strict=True)
    factors = {
        before.node: after.time_s(rows) / before.time_s(rows)
        for before, after in pairs
        if before.time_s(rows) > 0  # A node whose speed is not measured yet has no prediction.
    }
    return tuple(stage.scaled(factors.get(stage.node, 1.0)) for stage in stages)
