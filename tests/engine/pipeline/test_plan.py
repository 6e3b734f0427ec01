"""The plan of a pipeline's steps, its measurements and its cut, as pure functions."""

import math
from collections import deque
from random import Random

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from meshmoe.engine.pipeline.cuts import Cut, Work, choose_cut
from meshmoe.engine.pipeline.plan import chunk_plan, chunk_work, decode_plan, efficient_rows, rows_within
from meshmoe.engine.pipeline.times import RouteTimes, StepTime
from meshmoe.routes.stages import HOME, PipelineCosts, Stage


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


def cut_at(layers, copy_s=1e-5):
    """Twelve layers on two equal nodes. The output head takes as long as six."""
    counts = {"peer": layers, HOME: 12 - layers}
    heads_s = {"peer": 0.0, HOME: 0.008}
    decode = tuple(Stage(node, 6e-4 * count + heads_s[node], 7e-4 * count, count) for node, count in counts.items())
    prefill = tuple(Stage(node, 0.014 * count, 3.5e-4 * count, count) for node, count in counts.items())
    return Cut(PipelineCosts(decode, prefill), copy_s)


@pytest.mark.parametrize(
    "present, work, copy_s, chosen",
    [
        (6, [Work(0, 4, 48)] * 4, 1e-5, 7),
        (7, [Work(0, 2048, 0)], 1e-5, 6),
        (6, [Work(0, 4, 256)], 1e-5, 6),
        (7, [Work(0, 4, 256)], 1e-5, 7),
        (6, [Work(20_000, 0, 256)] * 4, 1e-4, 6),  # Copying would take longer than the cut saves.
        (6, [Work(64, 0, 256)] * 4, math.inf, 6),
        (6, [Work(0, 4, 256)] * 4, math.inf, 7),
        (7, [], 1e-5, 7),
        (7, [Work(512, 1536, 0)], 1e-5, 7),  # The pipeline would run empty for the change.
        (7, [Work(512, 8000, 0)], 1e-5, 6),
    ],
)
def test_the_cut_changes_only_for_work_that_repays_it(present, work, copy_s, chosen):
    cuts = {6: cut_at(6, 0.0), 7: cut_at(7, copy_s)}
    assert choose_cut(cuts, present, cuts[present].costs, work) == chosen


@given(st.floats(0.3, 3), st.sampled_from([5, 6, 7]))
@example(2.0, 5)
def test_a_cut_begins_with_the_latest_times(slower, present):
    cuts = {layers: cut_at(layers) for layers in (5, 6, 7)}
    work = [Work(0, 8000, 0)]
    times = RouteTimes(cuts[present].costs)
    peer, home = cuts[present].costs.prefill
    for _ in range(8):
        add_chunk(times, 256, {"peer": slower * peer.time_s(256)}, home.time_s(256))
    chosen = choose_cut(cuts, present, times.costs, work)
    predicted = cuts[chosen].costs
    later = RouteTimes(predicted)
    add_chunk(later, 256, {"peer": 9.0})
    later.take_over(times)
    carried = later.costs
    assert carried.prefill[0].time_s(256) == pytest.approx(slower * predicted.prefill[0].time_s(256))
    assert choose_cut(cuts, chosen, carried, work) == chosen


def test_a_cut_keeps_its_own_times_if_the_previous_one_has_not_measured_its_nodes():
    two = costs_of(STAGE, STAGE)
    three = costs_of(STAGE, STAGE, STAGE)
    measured = RouteTimes(two)
    add_chunk(measured, 256, {"n0": 1.0, "n1": 1.0})
    times = RouteTimes(three)
    add_chunk(times, 256, {"n0": 1.0, "n1": 1.0, "n2": 8.0})
    times.take_over(measured)
    times.take_over(RouteTimes(three))
    assert times.costs.prefill[2].time_s(256) == pytest.approx(8.0)


def test_a_cut_takes_over_the_fixed_part_that_earlier_chunks_have_shown():
    costs = costs_of(STAGE)
    before = RouteTimes(costs)
    for rows in [64, 512] * 12 + [256] * 24:
        add_chunk(before, rows, {"n0": 1 + 0.004 * rows})
        assert before.costs.prefill
    times = RouteTimes(costs)
    times.take_over(before)
    assert times.costs.prefill[0].fixed_s == pytest.approx(1.0, rel=0.15)


def test_a_peer_that_measures_slower_than_predicted_gets_no_further_layer():
    cuts = {6: cut_at(6, 0.0), 7: cut_at(7)}
    peer, home = cuts[6].costs.decode
    measured = cuts[6].costs._replace(decode=(peer.scaled(1.8), home))
    assert choose_cut(cuts, 6, measured, [Work(0, 4, 256)] * 4) == 6


@given(st.floats(0.3, 3), st.sampled_from([6, 7]))
@example(1.8, 7)
def test_noise_in_the_measured_times_changes_no_cut_for_a_single_response(factor, present):
    cuts = {6: cut_at(6, 0.0), 7: cut_at(7)}
    peer, home = cuts[present].costs.decode
    measured = cuts[present].costs._replace(decode=(peer.scaled(factor), home))
    assert choose_cut(cuts, present, measured, [Work(0, 4, 256)]) == present


@given(st.lists(st.sampled_from([(0.0, 0.0), (0.01, 0.0), (0.0, 0.004), STAGE]), min_size=1, max_size=3))
@example([(0.0, 0.0), STAGE])
def test_a_node_without_a_predicted_time_breaks_no_plan(times_s):
    costs = costs_of(*times_s)
    assert math.isfinite(efficient_rows(costs))
    assert 0 < rows_within(costs, 0.1, 0) < math.inf
    assert decode_plan(costs, 4).size >= 1
    assert sum(chunk_plan(costs, 1000, 256)) == 1000
    present = ("present",)
    cuts = {present: Cut(costs, 0.0), ("other",): Cut(costs_of(STAGE), 0.0)}
    assert choose_cut(cuts, present, costs_of(*[STAGE] * len(times_s)), [Work(100, 100, 0)]) in cuts
