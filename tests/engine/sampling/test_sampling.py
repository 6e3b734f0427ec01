"""Our filters against transformers' own, and the draw against probability."""

from __future__ import annotations

import hashlib
import math
from itertools import product

import numpy as np
import pytest
import scipy  # It imports `scipy.stats`, which takes seconds, on first use.
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from transformers.generation.logits_process import (
    LogitsProcessorList,
    MinPLogitsWarper,
    RepetitionPenaltyLogitsProcessor,
    TemperatureLogitsWarper,
    TopKLogitsWarper,
    TopPLogitsWarper,
)

from meshmoe.core.errors import MeshmoeError, RequestError
from meshmoe.engine.generation import SamplingParams
from meshmoe.engine.sampling.sampler import (
    Sampler,
    check_params,
)
from meshmoe.native.library import library
from tests.variants import slow_except

# Values without ties and not so close together that rounding could order them differently.
rows = st.lists(st.integers(-4000, 4000), min_size=2, max_size=600, unique=True).map(
    lambda values: torch.tensor(values, dtype=torch.float32) / 256
)
examples = settings(max_examples=150, deadline=None)


def adjusted(logits, sampling):
    """The logits after the penalties, which the library applies in place."""
    scores = logits.clone()
    assert library().meshmoe_sample(sampling, scores.data_ptr(), len(scores)) >= 0
    return scores


def distribution(scores, params):
    """The token ids that temperature, top-k, top-p and min-p leave, and their probabilities, stated plainly."""
    # Relative to the best, so that a tiny temperature cannot overflow.
    scores = (scores - scores.max()) / params.temperature
    ids = torch.arange(len(scores))
    if 0 < params.top_k < len(scores):
        threshold = torch.topk(scores, params.top_k).values[-1]
        ids = torch.nonzero(scores >= threshold).squeeze(1)
    if params.top_p < 1.0:
        best = torch.sort(torch.softmax(scores[ids], dim=0), descending=True, stable=True)
        ids = ids[best.indices[: int(torch.searchsorted(best.values.double().cumsum(0), params.top_p)) + 1]]
    if params.min_p > 0.0:
        probs = torch.softmax(scores[ids], dim=0)
        ids = ids[probs >= params.min_p * probs.max()]
    return ids, torch.softmax(scores[ids].to(torch.float64), dim=0)


@examples
@given(
    logits=rows,
    temperature=st.sampled_from([0.3, 0.7, 1.0, 1.9]),
    top_k=st.sampled_from([0, 1, 2, 5, 50, 1000]),
    top_p=st.sampled_from([0.05, 0.5, 0.9, 0.99, 1.0]),
    min_p=st.sampled_from([0.0, 0.01, 0.3, 1.0]),
    penalty=st.sampled_from([1.0, 0.8, 1.3]),
    data=st.data(),
)
def test_what_is_left_is_what_transformers_leaves(logits, temperature, top_k, top_p, min_p, penalty, data):
    seen = data.draw(st.lists(st.integers(0, len(logits) - 1), max_size=20))
    params = SamplingParams(temperature=temperature, top_k=top_k, top_p=top_p, min_p=min_p, repetition_penalty=penalty)
    scores = adjusted(logits, Sampler(params, seen).describe())
    processors = LogitsProcessorList()
    if penalty != 1.0:
        processors.append(RepetitionPenaltyLogitsProcessor(penalty))
    processors.append(TemperatureLogitsWarper(temperature))
    if top_k:
        processors.append(TopKLogitsWarper(top_k))
    if top_p < 1.0:
        processors.append(TopPLogitsWarper(top_p))
    if min_p:
        processors.append(MinPLogitsWarper(min_p))
    expected = torch.softmax(processors(torch.tensor([seen], dtype=torch.int64), logits[None].clone())[0].double(), 0)
    ids, probs = distribution(scores, params)
    found = torch.zeros(len(logits), dtype=torch.float64)
    found[ids] = probs
    # A token exactly at a filter's edge may fall on either side by rounding: then it weighs next to nothing,
    # or the others share what it weighs. Sets must agree but for one token, and the rest of the distribution too.
    differing = (found > 0) != (expected > 0)
    assert int(differing.sum()) <= 1
    if not differing.any():
        torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-7)


@pytest.mark.parametrize("temperature", [0.0, 1e-320, 1e-45, 1e-9, 0.999e-5])
def test_next_to_no_temperature_takes_the_likeliest(temperature):
    logits = torch.tensor([1.0, 3.0, 2.9999, -1.0])
    sampler = Sampler(SamplingParams(temperature=temperature, seed=1), ())
    assert [sampler.choose(logits).token_id for _ in range(20)] == [1] * 20


@pytest.mark.parametrize("top_p", [1e-6, 1e-12, 1 - 1e-12, 1.0])
def test_the_edges_of_top_p(top_p):
    logits = torch.tensor([1.0, 3.0, 2.0, -1.0])
    ids, probs = distribution(logits, SamplingParams(temperature=1.0, top_p=top_p))
    assert (len(ids), float(probs.sum())) == (1 if top_p < 0.5 else 4, pytest.approx(1))


@examples
@given(logits=rows, ties=st.lists(st.integers(0, 599), min_size=1, max_size=5))
def test_greedy_takes_the_lowest_id_of_equals(logits, ties):
    for tie in ties:
        logits[tie % len(logits)] = 100.0
    choice = Sampler(SamplingParams(), ()).choose(logits)
    assert choice.token_id == min(tie % len(logits) for tie in ties) == int(logits.argmax())
    assert choice.logprob is None


@examples
@given(logits=rows, n=st.integers(0, 20), temperature=st.sampled_from([0.0, 0.8]))
def test_logprobs_are_of_the_unmodified_distribution(logits, n, temperature):
    params = SamplingParams(logprobs=n, temperature=temperature, top_k=3, repetition_penalty=1.5, seed=1)
    choice = Sampler(params, (0, 1)).choose(logits)
    expected = logits.double().log_softmax(0)
    assert choice.logprob == pytest.approx(float(expected[choice.token_id]), abs=1e-4)
    order = sorted(range(len(logits)), key=lambda i: (-float(logits[i]), i))[:n]
    assert [token for token, _ in choice.top] == order
    assert [lp for _, lp in choice.top] == pytest.approx([float(expected[i]) for i in order], abs=1e-4)


def random_bits(seed, n):
    """SplitMix64's n-th outputs."""
    z = seed + (np.atleast_1d(n).astype(np.uint64) + 1) * np.uint64(0x9E3779B97F4A7C15)
    z = (z ^ z >> 30) * np.uint64(0xBF58476D1CE4E5B9)
    z = (z ^ z >> 27) * np.uint64(0x94D049BB133111EB)
    return z ^ z >> 31


def delays(seed, place, size):
    """Every token's delay, of which the library draws only a few."""
    stream, tokens = random_bits(random_bits(np.uint64(seed % 2**64), 0), place), np.arange(size)
    of_tile, own = random_bits(stream, tokens // 128 * 2), random_bits(stream, 2 * tokens + 1)
    shortest, later = (-np.log1p((bits >> 11 | 1) / -(2.0**53)) for bits in (of_tile, own))
    return shortest / 128 + np.where(of_tile % 128 == tokens % 128, 0, later)


@pytest.mark.parametrize("size", slow_except([1, 5, 128, 131, 3000, 20_001], 1, 5, 128, 131, 3000))
@pytest.mark.parametrize("logits_are", ["flat", "peaked", "often equal", "mostly forbidden"])
def test_the_library_finds_the_winner_of_the_definition(size, logits_are):
    rng = np.random.default_rng(size)
    for temperature, top_k, top_p, min_p in product([0.2, 1.3], [0, 1, 20, 700], [1e-6, 0.47, 0.95, 1.0], [0.0, 0.05]):
        logits = torch.from_numpy(rng.standard_normal(size, np.float32)) * (1 if logits_are == "flat" else 4)
        if logits_are == "often equal":
            logits = logits.round()
        if logits_are == "mostly forbidden":
            logits[rng.permutation(size)[9:]] = -math.inf
        seed = int(rng.integers(-(1 << 63), 1 << 63))
        params = SamplingParams(temperature=temperature, top_k=top_k, top_p=top_p, min_p=min_p, seed=seed)
        sampler = Sampler(params, ())
        ids, probs = (part.numpy() for part in distribution(logits, params))
        for place in range(3):
            assert sampler.choose(logits).token_id == ids[np.argmax(probs / delays(seed, place, size)[ids])], params


def test_a_pass_that_gets_the_description_draws_what_the_sampler_would():
    """Also for the rows after draft tokens, which it describes before it has chosen them."""
    logits = torch.randn(6, 40, generator=torch.Generator().manual_seed(1))
    params = SamplingParams(temperature=1.0, top_p=0.9, seed=3, repetition_penalty=1.5, frequency_penalty=1.0)
    own = Sampler(params, (1, 2), never_first=(3,))
    expected = [own.choose(row).token_id for row in logits]
    ahead = Sampler(params, (1, 2), never_first=(3,))
    described = [ahead.describe(expected[:count]) for count in range(len(logits))]
    assert library().meshmoe_is_sampling(b"".join(described), sum(map(len, described)), len(logits), 40)
    assert [
        library().meshmoe_sample(one, row.data_ptr(), 40) for one, row in zip(described, logits, strict=True)
    ] == expected
    assert [ahead.choose(token).token_id for token in expected] == expected
    assert ahead.describe() == own.describe()


def test_tokens_and_logprobs_are_the_same_on_every_machine():
    """A change of this digest is a change of ``ARITHMETIC``."""
    logits = torch.from_numpy((random_bits(np.uint64(1), np.arange(5000)) >> 50).astype(np.float32) / 2048)
    sampler = Sampler(SamplingParams(temperature=0.9, top_p=0.8, min_p=0.01, seed=7, logprobs=2), ())
    choices = [sampler.choose(logits) for _ in range(200)]
    assert hashlib.sha256(repr(choices).encode()).hexdigest()[:16] == "4c9aa9a30d189e7d"


@pytest.mark.parametrize("value", [math.nan, math.inf])
@pytest.mark.parametrize("at", [0, 77, 255, 299])
def test_one_logit_that_is_not_a_number_is_an_error(value, at):
    logits = torch.randn(300)
    logits[at] = value
    with pytest.raises(MeshmoeError, match="not numbers"):
        Sampler(SamplingParams(), ()).choose(logits)


def test_a_seed_repeats_and_seeds_differ():
    logits = torch.randn(500, generator=torch.Generator().manual_seed(0))

    def draw(seed):
        sampler = Sampler(SamplingParams(temperature=1.0, seed=seed), ())
        return [sampler.choose(logits).token_id for _ in range(30)]

    assert draw(7) == draw(7)
    assert draw(7) != draw(8)
    assert draw(None) != draw(None)
    assert draw(-1) == draw(-1)


def test_frequencies_follow_probabilities():
    probs = torch.tensor([0.5, 0.3, 0.15, 0.05])
    sampler = Sampler(SamplingParams(temperature=1.0, seed=3), ())
    n = 4000
    counts = np.bincount([sampler.choose(probs.log()).token_id for _ in range(n)], minlength=4)
    for count, p in zip(counts, probs.tolist(), strict=True):
        assert abs(count - n * p) < 4 * math.sqrt(n * p * (1 - p))


@pytest.mark.slow
@pytest.mark.parametrize("filters", [{}, {"top_p": 0.9}, {"top_k": 300, "top_p": 0.95, "min_p": 0.002}])
def test_the_race_draws_by_probability(filters):
    """Chi-square over 1,000 tokens and 20,000 places. It is sharp enough to notice a temperature that is 5% off."""
    logits = 2 * torch.randn(1000, generator=torch.Generator().manual_seed(5))
    params = SamplingParams(temperature=1.0, seed=11, **filters)
    sampler = Sampler(params, ())
    counts = np.bincount([sampler.choose(logits).token_id for _ in range(20_000)], minlength=1000)
    ids, probs = distribution(logits, params)
    assert counts[ids].sum() == counts.sum()
    assert p_value(counts[ids], probs) > 1e-3
    assert p_value(counts[ids], probs ** (1 / 0.95)) < 1e-3


def test_the_tail_of_a_large_vocabulary_gets_its_share():
    """Each of 151,935 tokens has a probability of two in a million, and the first token has the rest."""
    logits, n = torch.full((151_936,), math.log(2e-6)), 3000
    tail = 151_935 * 2e-6
    logits[0] = math.log(1 - tail)
    sampler = Sampler(SamplingParams(temperature=1.0, seed=3), ())
    tokens = np.array([sampler.choose(logits).token_id for _ in range(n)])
    rare = tokens[tokens > 0]
    assert scipy.stats.binomtest(len(rare), n, tail).pvalue > 1e-3
    for places in (rare % 16, rare * 16 // len(logits)):
        assert scipy.stats.chisquare(np.bincount(places)).pvalue > 1e-3


def p_value(counts, probs):
    """That counts this far from ``probs`` come by chance; rare tokens taken together."""
    expected = probs.double().numpy() / float(probs.double().sum()) * counts.sum()
    rare = expected <= max(10, expected.min())
    observed = [*counts[~rare], counts[rare].sum()]
    return scipy.stats.chisquare(observed, [*expected[~rare], expected[rare].sum()]).pvalue


@examples
@given(logits=rows, ahead=st.lists(st.integers(0, 1), max_size=4), temperature=st.sampled_from([0.0, 0.8]))
def test_a_draft_token_predicts_the_next_sample(logits, ahead, temperature):
    params = SamplingParams(
        temperature=temperature,
        seed=4,
        repetition_penalty=1.3,
        frequency_penalty=0.7,
        presence_penalty=-0.4,
        logit_bias=((1, 0.5),),
    )
    sampler, later = Sampler(params, (0,)), Sampler(params, (0,))
    written = []
    for token in ahead:
        forced = torch.full_like(logits, -1e9)
        forced[token] = 1e9
        written.append(later.choose(forced).token_id)
    assert written == ahead
    guess = sampler.draft(logits, ahead)[0]
    assert guess == sampler.draft(logits, ahead)[0], "guessing changes nothing"
    assert later.choose(logits).token_id == guess


def test_alike_distributions_agree_as_often_as_promised():
    generator = torch.Generator().manual_seed(8)
    logits = 1.5 * torch.randn(200, generator=generator)
    near = logits + 0.5 * torch.randn(200, generator=generator)
    apart = 0.5 * float((torch.softmax(logits, 0) - torch.softmax(near, 0)).abs().sum())
    agreed, n = 0, 3000
    sampler = Sampler(SamplingParams(temperature=1.0, seed=2), ())
    for _ in range(n):
        agreed += sampler.draft(near, ())[0] == sampler.choose(logits).token_id
    assert agreed / n > (1 - apart) / (1 + apart) - 0.03
    assert agreed / n < 1 - apart + 0.03, "no coupling can agree more often"


def test_the_penalty_remembers_what_was_written():
    sampler = Sampler(SamplingParams(repetition_penalty=2.0), (0,))
    logits = torch.tensor([4.0, 3.0, 2.5, -1.0])
    assert [sampler.choose(logits).token_id for _ in range(3)] == [1, 2, 0]


def test_penalties_for_the_last_tokens_only():
    logits = torch.tensor([4.0, 3.0, 2.5, 1.0])
    for last, ids in ((2, [0, 1, 2, 0, 1, 2]), (1, [0, 1, 0, 1, 0, 1]), (0, [0] * 6)):
        for penalty in ({"repetition_penalty": 9.0}, {"presence_penalty": 2.0}):
            sampler = Sampler(SamplingParams(penalty_tokens=last, **penalty), [2, 3, 3])
            assert sampler.draft(logits, ids[:3])[0] == ids[3]
            assert [sampler.choose(logits).token_id for _ in range(6)] == ids


def test_frequency_and_presence_penalty_by_their_definition():
    """OpenAI: mu[j] - c[j] * alpha_frequency - float(c[j] > 0) * alpha_presence, with c of the text written so far."""
    params = SamplingParams(frequency_penalty=0.75, presence_penalty=0.5)
    scores = adjusted(torch.tensor([1.0, 2.0, 3.0]), Sampler(params, ()).describe([0, 0, 2, 0]))
    assert scores.tolist() == [1.0 - 3 * 0.75 - 0.5, 2.0, 3.0 - 0.75 - 0.5]
    logits = torch.tensor([4.0, 3.9, 3.0, -1.0])
    # 4.0 | 3.9 | 2.75 3.0 | ... the prompt's tokens are not counted.
    sampler = Sampler(params, (0, 0, 0, 1))
    assert [sampler.choose(logits).token_id for _ in range(4)] == [0, 1, 2, 0]
    # Without any frequency penalty the third is 3.5 against 3.4 and 3.0, and stays.
    sampler = Sampler(SamplingParams(presence_penalty=0.5), (0,))
    assert [sampler.choose(logits).token_id for _ in range(5)] == [0, 1, 0, 0, 0]


def test_bias_forbids_and_forces_but_is_not_in_the_log_probabilities():
    logits = torch.tensor([4.0, 3.0, 2.0])
    assert Sampler(SamplingParams(logit_bias=((0, -100.0),)), ()).choose(logits).token_id == 1
    choice = Sampler(SamplingParams(logit_bias=((2, 100.0),), temperature=1.0, seed=1, logprobs=0), ()).choose(logits)
    assert choice.token_id == 2
    assert choice.logprob == pytest.approx(float(torch.log_softmax(logits, 0)[2]))


@pytest.mark.parametrize(
    "bad",
    [
        {"logit_bias": ((300, 1.0),)},
        {"logit_bias": ((-1, 1.0),)},
        {"logit_bias": ((1, 101.0),)},
        {"logit_bias": ((1, float("nan")),)},
        {"logit_bias": ((1, 1.0), (1, 2.0))},
        {"frequency_penalty": 2.5},
        {"presence_penalty": float("nan")},
    ],
)
def test_bad_penalties_are_named(bad):
    (name,) = bad
    with pytest.raises(RequestError, match=name):
        check_params(SamplingParams(**bad), 300)


@pytest.mark.parametrize("temperature", [1e-30, 1e-3, 50.0])
def test_extreme_temperatures(temperature):
    logits = torch.tensor([-30.0, 80.0, 79.0, float("-inf")])
    token = Sampler(SamplingParams(temperature=temperature, seed=1), ()).choose(logits).token_id
    assert token == 1 if temperature < 1 else token != 3


@pytest.mark.parametrize("value", [float("nan"), float("-inf")])
@pytest.mark.parametrize("temperature", [0.0, 1.0])
def test_logits_that_are_not_numbers_are_an_error(value, temperature):
    with pytest.raises(MeshmoeError, match="not numbers"):
        Sampler(SamplingParams(temperature=temperature), ()).choose(torch.full((8,), value))


def test_the_nucleus_of_a_large_vocabulary():
    flat, peaked = torch.zeros(50_000), torch.zeros(50_000)
    flat += torch.arange(50_000) * -1e-6
    peaked[123] = 30.0
    params = SamplingParams(temperature=1.0, top_p=0.9)
    assert len(distribution(flat, params)[0]) == pytest.approx(45_000, rel=0.02)
    assert distribution(peaked, params)[0].tolist() == [123]


@examples
@given(values=st.lists(st.sampled_from([-math.inf, -2.0, 0.0, 0.5, 3.0]), max_size=9))
def test_the_highest_is_taken_and_of_equal_ones_the_first(values):
    values = [*values, 0.25]
    assert Sampler(SamplingParams(), ()).choose(torch.tensor(values)).token_id == values.index(max(values))


def test_tokens_that_the_authors_suppress():
    logits = torch.tensor([3.0, 5.0, 4.0, 1.0])
    for temperature in (0.0, 1.0):
        sampler = Sampler(SamplingParams(temperature=temperature, seed=1), (), None, (1,), (2, 0))
        assert sampler.choose(logits).token_id == 3, "the others must not come first"
        assert {sampler.choose(logits).token_id for _ in range(50)} <= {0, 2, 3}
