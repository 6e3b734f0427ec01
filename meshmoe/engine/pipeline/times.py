"""The one record of what steps have taken on a route. It reads no clock itself.

The scheduler adds each step once. Micro-batches, chunks, drafts, KV transfers and route planning all read the
record, through two estimates that a stalled step does not move: a line of time against rows (`_fit`), and the median
time per row of the latest chunks (`_median_row_s`).
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain
from statistics import median
from typing import NamedTuple

import numpy as np

from meshmoe.engine.kvcache.layout import BLOCK_TOKENS
from meshmoe.engine.kvcache.remote import Route
from meshmoe.engine.pipeline.plan import chunk_work
from meshmoe.routes.stages import HOME, ROW_SHARE, PipelineCosts, Stage

_STEPS_KEPT = 64
_STEPS_FITTED = 24
"""A line through more steps rides out longer disturbances, and follows a growing context later."""

_KNEES = 2.0 ** np.arange(-4, 14, 0.25)
"""The candidates for a line's *knee*: the number of rows that take as long as the fixed part of a step."""

_KNEE_INERTIA = 0.15
"""To change a knee by a factor of e, the steps' relative errors must fall by so much in all."""

_OLDER_WEIGHT = 0.7
"""The weight of a chunk's rows, relative to those of the next one. A lower value follows a growing context sooner."""

_LAYER_S = 1e-3
"""The time of a layer on a route that the router has not described. Only its first step goes by this."""

type _Point = tuple[float, Mapping[str, float]]
"""The size of a step, and what each node has taken for it."""


class StepTime(NamedTuple):
    """What one step has taken.

    Attributes:
        rows: Its rows.
        computed_s: The time in this node's kernels.
        waited_s: The time for which it has waited for peers.
        began_s: When it began.
        ended_s: When its tokens had been sampled.
        peers_s: What each peer of its pipelines has computed, without queues. None unless all have reported that.
        position: For a prefill step, the number of tokens before its first chunk. None for a decode step.
        beside: Whether other requests decoded during this prefill step.
        bypasses_group: Whether this node computed it without its group.
    """

    rows: int
    computed_s: float
    waited_s: float = 0.0
    began_s: float = 0.0
    ended_s: float = 0.0
    peers_s: Mapping[str, float] | None = None
    position: int | None = None
    beside: bool = False
    bypasses_group: bool = False


class _Fit(NamedTuple):
    """Each node's line, the number of steps on which they rest, and the number that had been added by then."""

    lines: Mapping[str | None, Stage] = {}
    points: int = 0
    added: int = 0


def assumed_costs(route: Route, layers: int) -> PipelineCosts:
    """Return costs for a route that the router has not described, as if all nodes were alike."""
    counts = Counter[str]()
    for one in chain(*route):
        counts[one.node] += one.end - one.begin
    counts[HOME] = layers - counts.total()
    times_s = {node: _LAYER_S * max(count, ROW_SHARE) for node, count in counts.items()}
    return PipelineCosts(tuple(Stage(node, own_s, ROW_SHARE * own_s, counts[node]) for node, own_s in times_s.items()))


class RouteTimes:
    """The latest steps of one route. It belongs to the compute thread, unless a method says otherwise.

    Attributes:
        predicted: The route's costs as the router expects them.
    """

    def __init__(self, predicted: PipelineCosts | None = None) -> None:
        self.predicted = predicted or PipelineCosts(())
        self._small_count = 0
        self._small: deque[StepTime] = deque(maxlen=_STEPS_KEPT)
        """A chunk of a few rows calls only some of the experts. So it shows what a larger micro-batch would take."""
        self._chunks: deque[StepTime] = deque(maxlen=_STEPS_KEPT)
        self._chunk_count = 0
        self._fits: dict[str, _Fit] = {}

    def add(self, step: StepTime) -> None:
        """Record a step that has just ended."""
        if step.position is None or step.rows <= BLOCK_TOKENS:
            self._small.append(step)
            self._small_count += 1
        if step.position is not None:
            overlaps_until_s = self._chunks[-1].ended_s if self._chunks else 0.0  # That time counts only once.
            self._chunks.append(step._replace(began_s=max(step.began_s, overlaps_until_s)))
            self._chunk_count += 1

    @property
    def costs(self) -> PipelineCosts:
        """The costs of a route that uses peers: as measured, or else as predicted."""
        predicted = self.predicted
        decode = self._lines("decode", predicted.decode, self._small_count, self._decode_points)
        prefill = self._lines("prefill", predicted.prefill, self._chunk_count, self._prefill_points)
        return predicted._replace(decode=decode, prefill=prefill)

    def decode_step_s(self) -> tuple[float, float]:
        """Return the fixed time of a whole decode step, and its time per row.

        Until steps of two sizes show more, at most half of the time is taken to depend on the rows.
        """
        (line,) = self._lines("whole", [Stage(HOME, 0.5, 0.5)], self._small_count, self._whole_points)
        return line.fixed_s, line.row_s

    @property
    def decode_computed_s(self) -> float:
        """The time that this node computes in a decode step; 0 before the first."""
        return median([step.computed_s for step in self._decode_steps()[-_STEPS_FITTED:]] or [0.0])

    @property
    def prefill_token_s(self) -> float | None:
        """The time that the whole route takes per token of a prompt; None until it has prefilled a KV block."""
        if sum(step.rows for step in self._chunks) < BLOCK_TOKENS:
            return None
        return _median_row_s((step.rows, step.ended_s - step.began_s) for step in self._chunks)

    def chunk_row_s(self, *, beside: bool) -> float | None:
        """Return what this node computes per row of a chunk, or None before the first.

        Chunks are smaller ``beside`` responses, and so take longer per row.
        """
        return _median_row_s((step.rows, step.computed_s) for step in self._chunks if step.beside == beside)

    def single_tokens_s(self, since_s: float) -> list[float]:
        """Return the durations of the decode steps of one row that began after some time. Safe on any thread."""
        return [step.ended_s - step.began_s for step in self._single_steps(since_s)]

    def idle_s(self, since_s: float) -> list[float]:
        """Return for how long no node computed, in each step of `single_tokens_s` that used a pipeline."""
        return [
            step.ended_s - step.began_s - step.computed_s - sum(step.peers_s.values())
            for step in self._single_steps(since_s)
            if step.peers_s
        ]

    def _single_steps(self, since_s: float) -> list[StepTime]:
        steps = (step for step in self._decode_steps() if step.began_s >= since_s and not step.bypasses_group)
        return [step for step in steps if step.rows == 1]

    def _decode_steps(self) -> list[StepTime]:
        return [step for step in self._small.copy() if step.position is None]

    def _decode_points(self) -> list[_Point]:
        points = list[_Point]()
        for step in self._small:
            if step.peers_s:  # Python takes a part of a decode step that matters.
                home_s = step.ended_s - step.began_s - step.waited_s if step.position is None else step.computed_s
                points.append((step.rows, {**step.peers_s, HOME: home_s}))
        return points

    def _prefill_points(self) -> list[_Point]:
        return [
            (chunk_work(self.predicted, step.position or 0, step.rows), {**step.peers_s, HOME: step.computed_s})
            for step in self._chunks
            if step.peers_s and step.rows > BLOCK_TOKENS
        ]

    def _whole_points(self) -> list[_Point]:
        return [(step.rows, {HOME: step.computed_s + step.waited_s}) for step in self._decode_steps()]

    def _lines(
        self, kind: str, predicted: Sequence[Stage], added: int, find_points: Callable[[], list[_Point]]
    ) -> tuple[Stage, ...]:
        """Return the stages with their measured lines, which are fitted again once a quarter of the steps are new."""
        fit = self._fits.get(kind, _Fit())
        if added - fit.added >= max(1, fit.points // 4):
            points = find_points()[-_STEPS_FITTED:]
            before = [fit.lines.get(stage.node, stage) for stage in predicted if stage.node is not None and points]
            lines = {stage.node: _fit(stage, points, is_eager=kind == "whole") for stage in before}
            fit = _Fit(lines or fit.lines, len(points), added)
            self._fits[kind] = fit
        return tuple(fit.lines.get(stage.node, stage) for stage in predicted)


def _fit(before: Stage, points: Sequence[_Point], *, is_eager: bool) -> Stage:
    """Return a node's line with the least absolute relative error.

    Steps of one size show only its speed, so the knee then stays as it was. It also resists as much as the times vary,
    or a machine whose speed varies would seem to have no fixed part at times. A line for drafts ``is_eager`` instead:
    only if it promises a gain are there steps of other sizes, which can correct it.
    """
    rows = np.array([rows for rows, _ in points])
    times_s = np.array([times_s.get(before.node or HOME, 0.0) for _, times_s in points])
    scales = np.sort(np.log(np.maximum(times_s, 1e-7) / (_KNEES[:, None] + rows)), axis=1)
    medians = scales[:, (len(rows) - 1) // 2]
    errors = np.abs(scales - medians[:, None])
    knee = max(before.fixed_s, 1e-9) / max(before.row_s, 1e-12)
    inertia = _KNEE_INERTIA
    if not is_eager:
        inertia = max(inertia, len(rows) * np.median(errors, axis=1).min() / 2)
    elif rows.min() == rows.max():
        knee = max(knee, rows[0])
    best = (errors.sum(axis=1) + inertia * np.abs(np.log(_KNEES / knee))).argmin()
    row_s = float(np.exp(medians[best]))
    return before._replace(fixed_s=float(_KNEES[best]) * row_s, row_s=row_s)


def _median_row_s(chunks: Iterable[tuple[int, float]]) -> float | None:
    """Return the median time of a row, given some chunks' rows and times, oldest first. Later rows count more."""
    weighted = sorted((took_s / rows, rows / _OLDER_WEIGHT**at) for at, (rows, took_s) in enumerate(chunks))
    left = sum(weight for _, weight in weighted) / 2
    for row_s, weight in weighted:
        left -= weight
        if left <= 0:
            return max(row_s, 1e-9)
    return None
