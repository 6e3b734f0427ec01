import math
from types import SimpleNamespace

import pytest
import trio
from hypothesis import example, given, settings
from hypothesis import strategies as st
from trio.testing import MockClock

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


class Loading:
    """A pool whose experts arrive until a time, at once or with gaps."""

    def __init__(self, until_s, gap_s=0.01):
        self._until_s = until_s
        self._gap_s = gap_s

    @property
    def used_bytes(self):
        return int(1 + min(trio.current_time(), self._until_s) // self._gap_s) << 30


@pytest.mark.slow
@settings(derandomize=True, deadline=None, max_examples=20)
@given(loaded_s=st.integers(0, 300), peers_s=st.integers(0, 3000))
@example(loaded_s=40, peers_s=50)
def test_a_disturbed_measurement_is_corrected_when_its_cause_ends_even_during_requests(loaded_s, peers_s):
    engine = SimpleNamespace(pool=Loading(loaded_s), backend=SimpleNamespace(gpu=None), is_computing=lambda **_: True)
    peers = SimpleNamespace(view=SimpleNamespace(nodes={}), nearest_first=list, node="alone")
    engine.model = edge()[1]

    def is_moving():
        return trio.current_time() < loaded_s + peers_s

    async def measure(_):
        slower = 7 if trio.current_time() < loaded_s else 2 if is_moving() else 1
        await trio.sleep(0.7)
        return ExpertTimes(slower, slower)

    async def main():
        found = calibration.measurements(engine, peers, None, is_moving)
        return [(trio.current_time(), times.byte_s) async for times in found]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(calibration, "measure_experts", measure)
        published = trio.run(main, clock=MockClock(autojump_threshold=0))
    assert min(at_s for at_s, slower in published if slower <= 2) < loaded_s + 8
    assert min(at_s for at_s, slower in published if slower == 1) < loaded_s + peers_s + 16


@pytest.mark.parametrize("gap_s", [1.5, 2.5, 10])
def test_a_slow_download_does_not_use_up_the_measurements(gap_s, monkeypatch):
    engine = SimpleNamespace(pool=Loading(500, gap_s), backend=SimpleNamespace(gpu=None), model=edge()[1])
    engine.is_computing = lambda **_: False
    peers = SimpleNamespace(view=SimpleNamespace(nodes={}), nearest_first=list, node="alone")

    def is_moving():
        return trio.current_time() < 500

    async def measure(_):
        slower = 7 if is_moving() else 1
        await trio.sleep(3)
        return ExpertTimes(slower, slower)

    async def main():
        return [times.byte_s async for times in calibration.measurements(engine, peers, None, is_moving)]

    monkeypatch.setattr(calibration, "measure_experts", measure)
    assert trio.run(main, clock=MockClock(autojump_threshold=0))[-1] == 1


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


def test_a_slightly_better_measurement_changes_nothing_that_is_published():
    before = ExpertTimes(1.0, 1.0, 1.0)
    assert before.improved(ExpertTimes(0.98, 0.5, 2.0, 3.0)) == ExpertTimes(1.0, 0.5, 1.0, 3.0)
