"""The plan of a pipeline's steps and its measurements, as pure functions."""

import math
from collections import deque
from random import Random

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from meshmoe.engine.pipeline.plan import chunk_plan, chunk_work, decode_plan, efficient_rows, rows_within
from meshmoe.engine.pipeline.times import RouteTimes, StepTime
from meshmoe.routes.stages import PipelineCosts, Stage


def costs_of(*times_s, **fields):
    stages = tuple(Stage(f"n{at}", *own_s, 1) for at, own_s in enumerate(times_s))
    return PipelineCosts(stages, stages, **fields)


def add_chunk(times, rows, peers_s, home_s=0.1):
    times.add(StepTime(rows, home_s, peers_s=peers_s, position=0))


STAGE = (0.01, 0.004)
STAGES = st.lists(st.tuples(st.floats(1e-4, 1), st.floats(1e-6, 0.01)), min_size=1, max_size=6)


@pytest.mark.parametrize(
    "costs, responses, steps",
    [
        (costs_of(STAGE, STAGE), 1, 1),
        (costs_of(STAGE, STAGE), 16, 2),
        (costs_of(*[STAGE] * 6), 12, 6),
        (costs_of(STAGE, (0.0005, 0.0)), 16, 1),  # The second stage would save less than reading the weights again.
        (costs_of(STAGE, STAGE, latency_s=0.05), 16, 4),  # The links hold micro-batches too.
    ],
)
def test_there_are_as_many_micro_batches_as_keep_the_slowest_stage_busy(costs, responses, steps):
    assert decode_plan(costs, responses).steps == steps


def test_fewer_do_while_chunks_fill_the_gaps():
    assert decode_plan(costs_of(STAGE, STAGE), 16, beside=True).steps == 1


@settings(max_examples=50)
@given(sizes=st.lists(st.integers(1, 12), min_size=1, max_size=6), nodes=st.integers(2, 6))
@example(sizes=[8, 5, 1, 1], nodes=2)
def test_micro_batches_of_any_sizes_come_to_follow_the_plan(sizes, nodes):
    plan = decode_plan(costs_of(*[STAGE] * nodes), sum(sizes))
    in_flight = deque(sizes)
    idle = 0
    for _ in range(3 * len(sizes) + 3 * nodes):
        idle += in_flight.popleft()
        while size := plan.next_size(idle, len(in_flight)):
            in_flight.append(size)
            idle -= size
    assert len(in_flight) == plan.steps and max(in_flight) <= plan.size and not idle


@settings(max_examples=50, deadline=None)
@given(
    stages=STAGES,
    tokens=st.integers(1, 60_000),
    rows_max=st.integers(8, 4096),
    position=st.integers(0, 100_000),
    attention_tokens=st.sampled_from([500, 6000, math.inf]),
    in_flight=st.lists(st.integers(1, 4096), max_size=4),
)
def test_chunks_cover_their_tokens_within_the_limit(stages, tokens, rows_max, position, attention_tokens, in_flight):
    sizes = chunk_plan(costs_of(*stages, attention_tokens=attention_tokens), tokens, rows_max, position, in_flight)
    assert all(0 < size <= rows_max for size in sizes)
    assert sum(sizes) == min(tokens, 12 * rows_max)


def test_chunks_take_the_shape_that_the_stages_call_for():
    slow = (0.085, 0.002)
    fast = (0.04, 0.001)
    equal = chunk_plan(costs_of(slow, slow), 2048, 1024)
    assert min(equal) >= 256 and max(equal) <= 352
    assert chunk_plan(costs_of(slow), 2048, 1024) == [1024, 1024]
    growing = chunk_plan(costs_of(fast, slow), 2048, 2048)
    assert growing == sorted(growing) and growing[-1] > 2 * growing[0]
    shrinking = chunk_plan(costs_of(slow, fast), 2048, 2048)
    assert shrinking[0] > 2 * shrinking[-1]
    with_attention = chunk_plan(costs_of(slow, slow, attention_tokens=2000), 4096, 1024)
    assert with_attention[0] > 2 * with_attention[-1]


def end_s(costs, sizes):
    free_s = [0.0] * len(costs.prefill)
    for index, rows in enumerate(sizes):
        work = chunk_work(costs, sum(sizes[:index]), rows)
        left_s = 0.0
        for at, stage in enumerate(costs.prefill):
            left_s = max(left_s, free_s[at]) + stage.time_s(work)
            free_s[at] = left_s
    return free_s[-1]


@settings(max_examples=20, deadline=None)
@given(knee=st.integers(5, 60), slower=st.floats(0.5, 2))
@example(knee=12, slower=1.5)
def test_planning_anew_for_each_chunk_loses_little(knee, slower):
    costs = costs_of((0.004 * knee, 0.004), (0.004 * knee * slower, 0.004 * slower), attention_tokens=7000)
    sizes = []
    while sum(sizes) < 2048:
        sizes.append(chunk_plan(costs, 2048 - sum(sizes), 256, sum(sizes), sizes[-3:])[0])
    assert end_s(costs, sizes) < 1.05 * end_s(costs, chunk_plan(costs, 2048, 256))


@pytest.mark.parametrize("seems", [0.8, 0.9, 1.1, 1.25])
def test_chunks_lose_little_if_one_of_two_equal_stages_only_seems_slower(seems):
    """A plan that began with a quarter of the prompt took a tenth longer."""
    true = costs_of((0.06, 0.0027), (0.06, 0.0027), attention_tokens=7000)
    believed = costs_of((0.06 * seems, 0.0027 * seems), (0.06, 0.0027), attention_tokens=7000)
    assert end_s(true, chunk_plan(believed, 2048, 1024)) < 1.01 * end_s(true, chunk_plan(true, 2048, 1024))


@pytest.mark.parametrize("seed", range(5))
def test_a_varying_speed_does_not_hide_the_fixed_part_of_a_step(seed):
    rng = Random(seed)
    true = Stage("peer", 0.12, 0.004)
    times = RouteTimes(PipelineCosts((), (true,)))
    for _ in range(200):
        rows = rng.randrange(96, 256)
        add_chunk(times, rows, {"peer": true.time_s(rows) * rng.uniform(0.7, 1.4)})
        (peer,) = times.costs.prefill
        assert 10 < peer.fixed_s / peer.row_s < 90


def test_measured_times_replace_predicted_ones_and_ignore_a_stall():
    predicted = (Stage("peer", 0.001, 0.01, 6), Stage(None, 0.0, 1e-4))
    times = RouteTimes(PipelineCosts((), predicted))
    for rows in (64, 512, 128, 256, 512, 64):
        add_chunk(times, rows, {"peer": 5.0 if rows == 128 else 0.085 + 0.002 * rows})
    peer, link = times.costs.prefill
    assert (peer.fixed_s, peer.row_s) == pytest.approx((0.085, 0.002), rel=0.15)
    assert link == predicted[1]
    for _ in range(60):  # The node becomes slower, and all chunks have one size.
        add_chunk(times, 256, {"peer": 2 * (0.085 + 0.002 * 256)})
        peer, _ = times.costs.prefill
    assert peer.time_s(256) == pytest.approx(2 * (0.085 + 0.002 * 256))


def test_chunks_that_overlap_in_a_pipeline_count_their_time_once():
    times = RouteTimes()
    assert times.prefill_token_s is None
    for at in range(4):  # All begin at once, and one ends every second.
        times.add(StepTime(100, 0.5, began_s=0.0, ended_s=2.0 + at, position=100 * at))
    assert times.prefill_token_s == pytest.approx(0.01)


def test_drafts_learn_the_cost_of_a_row_from_a_few_larger_steps():
    times = RouteTimes()
    for _ in range(30):
        times.add(StepTime(4, 0.024))
    assert times.decode_step_s() == pytest.approx((0.012, 0.003))
    for rows in [8, 4] * 3:
        times.add(StepTime(rows, 0.020, waited_s=0.001 * rows))
    assert times.decode_step_s() == pytest.approx((0.020, 0.001), rel=0.15)


def test_route_planning_sees_only_single_tokens_since_its_last_change():
    times = RouteTimes()
    step = StepTime(1, 0.1, began_s=5.0, ended_s=5.5)
    for change in ({}, {"began_s": 1.0}, {"rows": 2}, {"position": 0}, {"bypasses_group": True}):
        times.add(step._replace(**change))
    assert times.single_tokens_s(4.0) == [0.5]


@given(st.lists(st.sampled_from([(0.0, 0.0), (0.01, 0.0), (0.0, 0.004), STAGE]), min_size=1, max_size=3))
@example([(0.0, 0.0), STAGE])
def test_a_node_without_a_predicted_time_breaks_no_plan(times_s):
    costs = costs_of(*times_s)
    assert math.isfinite(efficient_rows(costs))
    assert 0 < rows_within(costs, 0.1, 0) < math.inf
    assert decode_plan(costs, 4).size >= 1
    assert sum(chunk_plan(costs, 1000, 256)) == 1000
