"""The rules of `ExpertPolicy`, and its misses on recorded routing."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from meshmoe.engine.backends.native.offload.policy import ExpertPolicy
from meshmoe.planning.responses import Exchange, load_exchanges
from tests.planning.simulated_gpu import NARROW_BUS, WIDE_BUS, Bus, SimulatedGpu

LAYERS = 3
EXPERTS = 8
SIZES = np.ones(LAYERS, np.int64)


def even(tokens, seed, layers=12, experts=64, top_k=4):
    return np.random.default_rng(seed).random((tokens, layers, experts)).argsort(axis=2)[:, :, :top_k].astype(np.int32)


def first_response(model):
    (exchange,) = load_exchanges(model).values()
    return exchange


def unrelated(routing, seed):
    """The same routing with other experts, as for a text that has nothing in common with the recorded one."""
    return np.random.default_rng(seed).permutation(128).astype(np.int32)[routing]


def calling(*experts, layers=LAYERS):
    return np.tile(np.array(experts, np.int32), (layers, 1, 1))


def decoded(gpu, response):
    tallies = [gpu.step(token[None]) for token in response]
    return sum(tally.misses for tally in tallies) / sum(tally.calls for tally in tallies)


def prefill(gpu, prompt):
    gpu.step(prompt, np.ones(len(prompt), bool))


@pytest.mark.parametrize("model", ["gemma-4-26b", "qwen3-30b"])
@pytest.mark.parametrize(("share", "most"), [(0.5, 0.10), (0.25, 0.28)])
def test_few_calls_of_a_first_response_miss_the_gpu(model, share, most):
    exchange = first_response(model)
    tally = SimulatedGpu(exchange.prompt.shape[1], 128, share).serve([exchange])
    assert tally.miss_share <= most
    assert tally.uploads <= 0.08 * tally.calls


@pytest.mark.parametrize("model", ["gemma-4-26b", "qwen3-30b"])
def test_a_narrow_slot_still_halves_the_misses(model):
    exchange = first_response(model)
    assert SimulatedGpu(exchange.prompt.shape[1], 128, 0.5, NARROW_BUS).serve([exchange]).miss_share < 0.25


@pytest.mark.parametrize(("concurrency", "factor"), [(1, 0.9), (4, 1.05)])
def test_changing_topics_cost_about_what_the_best_fixed_experts_would_or_less(concurrency, factor):
    """Those are chosen with hindsight and uploaded for free. Granite calls a quarter of its experts for each token."""
    exchanges = list(load_exchanges("granite-3.1-1b").values())
    responses = np.concatenate([exchange.response for exchange in exchanges])
    counts = np.sort(np.bincount((responses + 32 * np.arange(24)[:, None]).ravel()))
    fixed_miss_share = counts[: len(counts) // 2].sum() / counts.sum()
    tally = SimulatedGpu(24, 32, 0.5).serve(exchanges, concurrency)
    assert (tally.misses + WIDE_BUS.upload_cost * tally.uploads) / tally.calls < factor * fixed_miss_share


@pytest.mark.parametrize("concurrency", [1, 4])
def test_even_routing_soon_causes_no_uploads_and_a_real_text_resumes_them(concurrency):
    gpu = SimulatedGpu(30, 128, 0.5, Bus(64, 0.3))
    exchanges = [Exchange(even(40, seed, 30, 128, 6), even(40, 50 + seed, 30, 128, 6)) for seed in range(5)]
    gpu.serve(exchanges[:1])
    assert gpu.serve(exchanges[1:], concurrency).uploads == 0
    assert gpu.serve([first_response("gemma-4-26b")]).miss_share < 0.2


def test_a_long_prompt_leaves_a_running_response_its_experts():
    prompt, response = first_response("gemma-4-26b")
    chunk = np.tile(unrelated(response, 0), (4, 1, 1))
    gpu = SimulatedGpu(30, 128, 0.5)
    prefill(gpu, prompt)
    decoded(gpu, response[:64])
    for token in response[64:96]:
        gpu.step(np.concatenate([token[None], chunk]), np.arange(1 + len(chunk)) > 0)
    assert decoded(gpu, response[96:]) < 0.10


def test_a_long_prompt_that_calls_all_experts_leaves_those_of_the_last_response():
    exchange = first_response("gemma-4-26b")
    gpu = SimulatedGpu(30, 128, 0.5)
    gpu.serve([exchange])
    for seed in range(16):
        prefill(gpu, even(256, seed, 30, 128, 6))
    assert decoded(gpu, exchange.response[:16]) < 0.10


def test_the_end_of_a_prompt_prepares_its_response():
    prompt, response = first_response("qwen3-30b")
    prepared = SimulatedGpu(48, 128, 0.5)
    for at in range(0, len(prompt), 2):
        prefill(prepared, prompt[at : at + 2])
    assert decoded(prepared, response[:8]) < 0.7 * decoded(SimulatedGpu(48, 128, 0.5), response[:8])


def test_restored_scores_keep_the_ranking_and_give_way_to_a_new_text():
    prompt, response = first_response("gemma-4-26b")
    before = SimulatedGpu(30, 128, 0.5)
    before.serve([Exchange(prompt, response[:64])])
    scores = before.policy.scores
    gpu = SimulatedGpu(30, 128, 0.5)
    gpu.policy.restore(scores)
    assert np.array_equal(gpu.policy.scores, scores)
    gpu.policy.note(response[64][:, None], 0)
    assert np.corrcoef(gpu.policy.scores.ravel(), scores.ravel())[0, 1] > 0.8
    assert decoded(gpu, unrelated(response, 0)) < 0.15


def test_a_step_that_is_noted_layer_by_layer_counts_as_one():
    whole = ExpertPolicy(12, 64)
    parts = ExpertPolicy(12, 64)
    for token in even(40, 0):
        whole.note(token[:, None], 0)
        for layer, chosen in enumerate(token):
            parts.note(chosen[None, None], layer)
    assert np.array_equal(whole.scores, parts.scores)


def test_a_layer_that_is_no_longer_called_loses_its_place():
    policy = ExpertPolicy(LAYERS, EXPERTS)
    for _ in range(100):
        policy.note(calling(0), 0)
    for step in range(400):
        policy.note(calling(step % 3, layers=2), 0)
    assert policy.scores[2].max() < policy.scores[:2, :3].min()


def test_the_layers_that_the_routes_expect_displace_the_others_before_any_call():
    policy = ExpertPolicy(LAYERS, EXPERTS)
    for _ in range(50):
        policy.note(calling(0, 1, layers=1), 0)
    policy.expect((0.0, 0.5, 1.0))
    inside = np.zeros((LAYERS, EXPERTS), bool)
    inside[0] = True
    evicted, uploaded = policy.moves(inside, ~inside, SIZES, 0, 100, 3.0)
    assert sorted(evicted) == list(range(EXPERTS))
    assert sorted(uploaded) == list(range(2 * EXPERTS, 3 * EXPERTS))


def test_an_unexpected_layer_gets_its_experts_once_it_is_called():
    """A request takes another route than the usual one when a peer fails."""
    policy = ExpertPolicy(LAYERS, EXPERTS)
    policy.expect((0.0, 1.0, 1.0))
    inside = np.zeros((LAYERS, EXPERTS), bool)
    inside[1] = True
    for _ in range(3):
        policy.note(calling(5, layers=1), 0)
    assert policy.moves(inside, ~inside, SIZES, 0, 1, 1.0).uploaded == [5]


@st.composite
def histories(draw):
    """A policy after any mix of passes, routes and restarts."""
    policy = ExpertPolicy(LAYERS, EXPERTS)
    random = np.random.default_rng(draw(st.integers(0, 1000)))
    for event in draw(st.lists(st.sampled_from(["decode", "decode", "mixed", "expect", "restore"]), max_size=12)):
        if event == "expect":
            policy.expect(draw(st.tuples(*[st.sampled_from([0.0, 0.5, 1.0])] * LAYERS)))
        elif event == "restore":
            policy.restore(draw(arrays(np.float64, (LAYERS, EXPERTS), elements=st.floats(-1e300, 1e300))))
        else:
            first = draw(st.integers(0, LAYERS - 1))
            rows = draw(st.sampled_from([0, 1, 5, 20, 3000]))
            chosen = random.integers(-1, draw(st.integers(0, EXPERTS)), (LAYERS - first, rows, 2), np.int32)
            policy.note(chosen, first, random.random(rows) < 0.5 if event == "mixed" else None)
    return policy


@given(
    policy=histories(),
    places=arrays(np.int8, (LAYERS, EXPERTS), elements=st.integers(0, 2), fill=st.nothing()),
    sizes=arrays(np.int64, LAYERS, elements=st.integers(1, 5)),
    free_bytes=st.integers(0, 10),
    budget_bytes=st.integers(0, 40),
    cost=st.floats(0, 3),
)
@settings(max_examples=60, deadline=None)
def test_moves_fit_and_only_replace_experts_by_better_ones(policy, places, sizes, free_bytes, budget_bytes, cost):
    inside = places == 0
    outside = places == 1
    scores = policy.scores.ravel()
    evicted, uploaded = policy.moves(inside, outside, sizes, free_bytes, budget_bytes, cost)
    size_of = np.repeat(sizes, EXPERTS)
    assert np.isfinite(scores).all()
    assert np.array_equal(scores, policy.scores.ravel())
    assert len({*evicted, *uploaded}) == len(evicted) + len(uploaded)
    assert inside.ravel()[evicted].all() and outside.ravel()[uploaded].all()
    assert size_of[uploaded].sum() <= min(budget_bytes, free_bytes + size_of[evicted].sum())
    assert not evicted or size_of[uploaded].sum() > free_bytes + size_of[evicted[:-1]].sum(), "no needless eviction"
    assert scores[uploaded].tolist() == sorted(scores[uploaded], reverse=True)
    assert not evicted or scores[evicted].max() < scores[uploaded[0]]
    dearer = policy.moves(inside, outside, sizes, free_bytes, budget_bytes, cost + 1)
    assert dearer.uploaded == uploaded[: len(dearer.uploaded)]


@given(histories(), arrays(bool, (LAYERS, EXPERTS), fill=st.nothing()), st.floats(0, 3))
@settings(max_examples=30, deadline=None)
def test_without_new_calls_no_move_follows_the_first_ones(policy, inside, cost):
    evicted, uploaded = policy.moves(inside, ~inside, SIZES, 0, 100, cost)
    inside.put(evicted, False)
    inside.put(uploaded, True)
    assert policy.moves(inside, ~inside, SIZES, 0, 100, cost) == ([], [])
