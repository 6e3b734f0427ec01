"""Measures the stages of a pipeline. Each peer reports what it has computed on a step, without its time in queues."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping, Sequence
from itertools import chain

import numpy as np

from meshmoe.engine.kvcache.remote import Route
from meshmoe.mesh.placement.cost.inputs import ROW_SHARE
from meshmoe.mesh.placement.cost.stages import HOME, PipelineCosts, Stage

_SAMPLES_KEPT = 24
"""More samples ride out longer disturbances, and follow a growing context later."""

_REFIT_SAMPLES = 6
"""Once there are so many samples, the times are computed again only after so many further ones."""

_KNEES = 2.0 ** np.arange(-4, 14, 0.25)
"""The candidates for a stage's *knee*: the number of rows that take as long as the fixed part of a step."""

_KNEE_INERTIA = 0.15
_KNEE_NOISE_SHARE = 0.5
"""To change a knee by a factor of e, the samples' relative errors must fall by so much in all, and by this share of the
errors that no knee explains. Otherwise a machine whose speed varies would seem to have no fixed part at times."""

_FEW_ROWS = 32

_LAYER_S = 1e-3
"""The time of a layer on a route that the router has not described. Only its first step goes by this."""


def assumed_costs(route: Route, layers: int) -> PipelineCosts:
    """Return costs for a route that the router has not described, as if all nodes were alike."""
    counts = Counter[str]()
    for one in chain(*route):
        counts[one.node] += one.end - one.begin
    counts[HOME] = layers - counts.total()
    times_s = {node: _LAYER_S * max(count, ROW_SHARE) for node, count in counts.items()}
    return PipelineCosts(tuple(Stage(node, own_s, ROW_SHARE * own_s, counts[node]) for node, own_s in times_s.items()))


class MeasuredStages:
    """The nodes' times for one kind of step on one route.

    Steps of one size show only a stage's speed. How its time divides into a fixed part and a part per row then stays as
    it was predicted, or as earlier steps have shown it.
    """

    def __init__(self) -> None:
        self._samples: deque[tuple[float, Mapping[str, float]]] = deque(maxlen=_SAMPLES_KEPT)
        self._unused = 0
        self._fitted: dict[str | None, Stage] = {}

    def add(self, rows: float, times_s: Mapping[str, float]) -> None:
        """Record what every node of the route has taken for a step."""
        self._samples.append((rows, times_s))
        self._unused += 1

    def carried_over(self, own: Sequence[Stage], other: Sequence[Stage]) -> MeasuredStages | None:
        """Return what these samples mean for another cut, given the predicted stages of both.

        Returns None unless they say something about each of its nodes.
        """
        before = {stage.node: stage for stage in own if stage.time_s(1) > 0}
        after = {stage.node: stage for stage in other if stage.node is not None}
        if not self._samples or not after.keys() <= before.keys():
            return None
        carried = MeasuredStages()
        for rows, times_s in self._samples:
            factors = {node: stage.time_s(rows) / before[node].time_s(rows) for node, stage in after.items()}
            carried.add(rows, {node: factor * times_s.get(node, 0.0) for node, factor in factors.items()})
        # The next fit keeps these knees, unless the samples show others.
        known = (stage for stage in self._fitted.values() if stage.node in after)
        carried._fitted = {stage.node: stage._replace(layers=after[stage.node or HOME].layers) for stage in known}
        return carried

    def correct(self, predicted: Sequence[Stage]) -> tuple[Stage, ...]:
        """Return the stages with the measured times of their nodes."""
        if self._unused >= _REFIT_SAMPLES or (self._unused and len(self._samples) <= _REFIT_SAMPLES):
            self._unused = 0
            stages = (self._fitted.get(stage.node, stage) for stage in predicted if stage.node is not None)
            self._fitted = {stage.node: self._fit(stage) for stage in stages}
        return tuple(self._fitted.get(stage.node, stage) for stage in predicted)

    def _fit(self, before: Stage) -> Stage:
        """Return the line with the least absolute relative error, which a stalled step does not move."""
        rows = np.array([rows for rows, _ in self._samples])
        times_s = np.array([times_s.get(before.node or HOME, 0.0) for _, times_s in self._samples])
        scales = np.sort(np.log(np.maximum(times_s, 1e-7) / (_KNEES[:, None] + rows)), axis=1)
        medians = scales[:, (len(rows) - 1) // 2]
        knee_before = max(before.fixed_s, 1e-9) / max(before.row_s, 1e-12)
        errors = np.abs(scales - medians[:, None])
        inertia = max(_KNEE_INERTIA, _KNEE_NOISE_SHARE * len(rows) * np.median(errors, axis=1).min())
        best = (errors.sum(axis=1) + inertia * np.abs(np.log(_KNEES / knee_before))).argmin()
        row_s = float(np.exp(medians[best]))
        return before._replace(fixed_s=float(_KNEES[best]) * row_s, row_s=row_s)


class PipelineTimes:
    """The measured times of one route.

    Attributes:
        decode_steps: The number of decode steps that have been measured.
    """

    def __init__(self) -> None:
        self._decode = MeasuredStages()
        self._prefill = MeasuredStages()
        self.decode_steps = 0

    def decoded(self, rows: int, times_s: Mapping[str, float]) -> None:
        """Record what every node of the route has taken for a decode step."""
        self._decode.add(rows, times_s)
        self.decode_steps += 1

    def prefilled(self, rows: int, work: float, times_s: Mapping[str, float]) -> None:
        """Record the same for a prefill step, given its `meshmoe.engine.pipeline.plan.chunk_work`.

        A few rows call only some of the experts, as a decode step does. So they show what a larger micro-batch would
        take, which no decode step may ever try.
        """
        if rows <= _FEW_ROWS:
            self._decode.add(rows, times_s)
        else:
            self._prefill.add(work, times_s)

    def take_over(self, before: PipelineTimes, predicted_before: PipelineCosts, predicted: PipelineCosts) -> None:
        """Continue from another cut's prefill times. Chunks are too few to replace this cut's older times soon."""
        self._prefill = before._prefill.carried_over(predicted_before.prefill, predicted.prefill) or self._prefill

    def correct(self, predicted: PipelineCosts) -> PipelineCosts:
        """Return the route's costs with what has been measured."""
        decode = self._decode.correct(predicted.decode)
        return predicted._replace(decode=decode, prefill=self._prefill.correct(predicted.prefill))
