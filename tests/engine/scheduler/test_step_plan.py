"""Which steps may begin. Chunks fill the time that a step may take, whatever rows cost, and do not exceed it."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from meshmoe.core.messages import LayerRange
from meshmoe.engine.kvcache.blocks import BLOCK_TOKENS, GPU_ROWS_MAX, ROWS_MAX, BlockPool, KvSequence
from meshmoe.engine.kvcache.layout import BlockLayout, Windows
from meshmoe.engine.pipeline.times import RouteTimes, StepTime, assumed_costs
from meshmoe.engine.routing.table import RouteTable
from meshmoe.engine.scheduler.block_account import BlockAccount
from meshmoe.engine.scheduler.step_plan import (
    _ROWS_MIN,
    _ROWS_MIN_ALONE,
    WORKERS,
    Prompts,
    Responses,
    StepInFlight,
    affordable_rows,
    plan_step,
)

CPU = SimpleNamespace(
    gpu=None,
    gpu_only=False,
    offloads=False,
    pauses=12,
    rows_max=2048,
    is_batch_invariant=True,
    is_remote=lambda _: False,
    routes=RouteTable(),
)
FIRST_HALF = ((LayerRange("peer", 0, 6),),)
SECOND_HALF = ((LayerRange("peer", 6, 12),),)


def within(times, target_s, beside):
    return affordable_rows(CPU, times, target_s, beside)


def add_chunk(times, rows, took_s, beside):
    times.add(StepTime(rows, took_s, position=0, beside=beside))


def read(times, cost, target_s, beside, tokens, position=0):
    """Read a prompt chunk by chunk; returns what each took."""
    took = []
    while tokens:
        rows = min(within(times, target_s, beside), tokens)
        took.append(cost(rows, position))
        add_chunk(times, rows, took[-1], beside)
        tokens, position = tokens - rows, position + rows
    return took


COMPUTING_CHUNK = StepInFlight((), 128, is_computing=True)
LARGE_CHUNK = StepInFlight((), 1024, is_computing=True, is_large=True)
WAITING_CHUNK = StepInFlight((), 128)


@pytest.mark.parametrize(
    ("route", "in_flight", "beside", "taken"),
    [
        ((), [], False, "any"),
        ((), [COMPUTING_CHUNK], False, "none"),
        ((), [LARGE_CHUNK], False, "short"),
        ((), [WAITING_CHUNK] * 2, False, "any"),
        ((), [WAITING_CHUNK] * 2, True, "none"),
        ((), [WAITING_CHUNK] * WORKERS, False, "none"),
        ((), [WAITING_CHUNK] * (WORKERS - 1) + [LARGE_CHUNK], False, "short"),
        (FIRST_HALF, [COMPUTING_CHUNK._replace(route=FIRST_HALF)], False, "any"),
        (SECOND_HALF, [COMPUTING_CHUNK._replace(route=SECOND_HALF)], False, "none"),
        (FIRST_HALF, [WAITING_CHUNK._replace(route=FIRST_HALF)] * 4, False, "none"),
    ],
)
def test_which_prompts_may_begin_a_step(route, in_flight, beside, taken):
    plan = plan_step(CPU, route, RouteTimes(assumed_costs(route, 12)), Prompts(beside), in_flight)
    assert taken == ("none" if not plan.rows else "short" if plan.overtakes else "any")


def test_a_second_decode_step_begins_here_only_while_the_first_waits():
    assert plan_step(CPU, (), RouteTimes(), Responses(3, [2]), [StepInFlight(())]).rows >= 3
    assert not plan_step(CPU, (), RouteTimes(), Responses(3, [2]), [StepInFlight((), is_computing=True)]).rows


def test_a_pipeline_divides_its_responses_among_its_stages():
    times = RouteTimes(assumed_costs(FIRST_HALF, 12))
    assert plan_step(CPU, FIRST_HALF, times, Responses(16), []).rows == 8
    assert not plan_step(CPU, FIRST_HALF, times, Responses(2, [7, 7]), [StepInFlight(FIRST_HALF)] * 2).rows


@pytest.mark.parametrize("base_ms", [0.1, 1.0, 2.5])
@pytest.mark.parametrize("row_ms", [0.02, 0.1, 0.15])
def test_chunks_come_to_take_what_they_may_and_never_more_before(base_ms, row_ms):
    took = read(RouteTimes(), lambda rows, _: 1e-3 * (base_ms + row_ms * rows), 4e-3, True, 4096)
    assert max(took) <= 4e-3 + 1e-9
    longest = min(ROWS_MAX, int((4 - base_ms) / row_ms))
    assert took[-2] >= 1e-3 * (base_ms + row_ms * (0.8 * longest - 1)), "and they are not shorter than they need be"


def test_a_prompt_whose_later_rows_attend_to_more():
    chunks = RouteTimes()
    for _ in range(3):  # the next prompt begins with cheap rows again
        took = read(chunks, lambda rows, at: 1e-3 * (0.5 + rows * (0.1 + 0.2 * at / 1024)), 4e-3, True, 1024)
        assert max(took) < 1.2 * 4e-3


def test_what_takes_long_whatever_is_done_gets_as_few_rows_as_are_worth_a_step():
    chunks = RouteTimes()
    read(chunks, lambda rows, _: 0.01 + 0.001 * rows, 4e-3, True, 200)
    assert within(chunks, 4e-3, True) == _ROWS_MIN


def test_a_prompts_short_end_says_little_of_whole_pieces():
    chunks = RouteTimes()
    read(chunks, lambda rows, _: 1e-3 * (1 + 0.1 * rows), 4e-3, True, 2000)
    before = within(chunks, 4e-3, True)
    for _ in range(5):  # a single row that takes a millisecond
        add_chunk(chunks, 1, 1.1e-3, True)
    assert within(chunks, 4e-3, True) > 0.5 * before
    first = RouteTimes()
    add_chunk(first, 1, 5e-3, False)
    assert within(first, 0.1, False) == _ROWS_MIN_ALONE


def test_one_stall_does_not_make_chunks_short_and_slowness_that_lasts_does():
    chunks, cost = RouteTimes(), lambda rows, _: 1e-3 * (1 + 0.1 * rows)
    read(chunks, cost, 4e-3, True, 2000)
    before = within(chunks, 4e-3, True)
    add_chunk(chunks, before, 5.0, True)
    assert within(chunks, 4e-3, True) > 0.5 * before
    took = read(chunks, lambda rows, _: 2 * cost(rows, 0), 4e-3, True, 1000)
    assert took[0] > 1.05 * 4e-3 >= max(took[12:])


def test_short_chunks_beside_writers_and_long_ones_alone_are_measured_apart():
    chunks = RouteTimes()
    cost = lambda rows, _: 1e-3 * (2 + 0.05 * rows)  # noqa: E731
    read(chunks, cost, 4e-3, True, 500)
    read(chunks, cost, 0.1, False, 1000)
    assert within(chunks, 0.1, False) > 1000
    assert cost(within(chunks, 4e-3, True), 0) <= 4e-3


def gpu_chunks(copy_s, row_s, *, offloads):
    """Return the sizes of a GPU's first chunks, each of which takes `copy_s` besides its rows."""
    backend = SimpleNamespace(gpu=object(), offloads=offloads, pauses=30, rows_max=GPU_ROWS_MAX, is_remote=bool)
    times = RouteTimes()
    sizes = []
    for _ in range(30):
        sizes.append(plan_step(backend, (), times, Prompts(), []).rows)
        add_chunk(times, sizes[-1], copy_s + row_s * sizes[-1], False)
    return sizes


@given(copy_s=st.floats(0.01, 1.0), row_s=st.floats(1e-5, 1e-3))
@example(copy_s=0.6, row_s=1e-3)  # 7 GB over PCIe 3.0 x16
def test_copying_offloaded_experts_does_not_keep_chunks_small(copy_s, row_s):
    sizes = gpu_chunks(copy_s, row_s, offloads=True)
    assert sizes[-1] == GPU_ROWS_MAX or copy_s < row_s * sizes[-1] / 2
    assert copy_s + row_s * max(sizes) <= 4, "a new request waits for the chunk"


def test_a_gpu_with_all_experts_makes_others_wait_half_a_second():
    assert 450 < max(gpu_chunks(0.001, 1e-3, offloads=False)) <= 500


@pytest.mark.parametrize(("offloads", "chunks"), [(False, 4), (True, 2)])
def test_sliding_windows_divide_a_prompt_less_often_beside_offloaded_experts(offloads, chunks):
    """The cache has Gemma 4's proportions, and a context of 32k tokens."""
    layout = BlockLayout([0, 160, 176], windows=Windows({0: 1024}))
    pool = BlockPool(176, (32_832 * 16 + 1344 * 160) // BLOCK_TOKENS, layout=layout)
    request = SimpleNamespace(sequence=KvSequence(pool), peer_layers={}, running=True)
    rows = BlockAccount(pool, [request], lambda: None).chunk_rows(request, 4096, offloads=offloads)
    assert -(-4096 // rows) == chunks
