import math

import pytest
import trio

from meshmoe.core.ids import ExpertId
from meshmoe.engine.backends.batch import Batch
from meshmoe.engine.engine import open_engine
from meshmoe.engine.runtime.job import Priority
from meshmoe.node.measure import calibration
from meshmoe.node.measure.calibration import ExpertTimes, _compute_run, measure_experts
from tests.engine.support import edge, edge_pool, subset


def test_calls_experts_and_whole_layers_are_timed():
    async def main():
        async with open_engine(edge()[1], edge_pool()) as engine:
            times = await measure_experts(engine)
            assert 0 < times.layer_s < times.call_s + 1 > times.byte_s > 0

    trio.run(main)


def test_of_two_measurements_the_shorter_times_count():
    assert ExpertTimes(3.0, 0.3).least(ExpertTimes(2.0, 0.4, 4.0)) == ExpertTimes(2.0, 0.3, 4.0)


def test_a_single_expert_is_enough():
    async def main():
        async with open_engine(edge()[1], subset(edge_pool(), [ExpertId(3, 7)])) as engine:
            times = await measure_experts(engine)
            assert times.call_s > 0
            assert times.layer_s == math.inf, "no layer is whole here"

    trio.run(main)


@pytest.mark.parametrize("passes", [1, calibration.TOKENS, 2 * calibration.TOKENS + 1])
def test_layers_that_leave_during_a_measurement_are_not_computed_again(passes, monkeypatch):
    pool = subset(edge_pool(), edge_pool().experts())
    computed = []
    compute_layers = Batch.compute_layers

    def compute_and_drop(batch, rows, begin, end, hidden):
        computed.append(range(begin, end))
        found = compute_layers(batch, rows, begin, end, hidden)
        if len(computed) == passes:
            for expert in [expert for expert in pool.experts() if expert.layer < 4]:
                pool.evict(expert)
        return found

    async def main():
        async with open_engine(edge()[1], pool) as engine:
            return [await engine.compute.run(Priority.PREFILL, _compute_run, engine, range(8)) for _ in range(3)]

    monkeypatch.setattr(Batch, "compute_layers", compute_and_drop)
    layers_s = trio.run(main)
    assert computed == [range(8)] * passes
    assert sum(map(math.isfinite, layers_s)) == passes // calibration.TOKENS
