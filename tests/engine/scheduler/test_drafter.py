"""The choice among draft sources, with scripted models and a simulated clock."""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest
import torch

from meshmoe.engine.generation import SamplingParams
from meshmoe.engine.pipeline.times import RouteTimes, StepTime
from meshmoe.engine.sampling.sampler import Sampler
from meshmoe.engine.scheduler import drafter as drafter_module
from meshmoe.engine.scheduler.drafter import MODEL_REQUESTS_MAX, Drafter
from meshmoe.engine.speculative import AUTO, DRAFT_MODEL, DraftLengths, DraftSequence, common_length

VOCABULARY = 1000
TEXT = random.Random(0).choices(range(VOCABULARY), k=1500)
STEP_S, ROW_S = 0.09, 0.01


class Scripted(DraftSequence):
    """Knows `TEXT`, and is right where ``is_right(position)``. If ``honest``, its confidence shows that."""

    def __init__(self, clock, is_right, token_s=0.008, honest=False):
        self.clock, self.is_right, self.token_s, self.honest, self.calls = clock, is_right, token_s, honest, 0

    def sequence(self):
        return self

    def logits(self, ids, ahead):
        self.clock.now_s += self.token_s
        self.calls += 1
        at, logits = len(ids) + len(ahead), torch.zeros(VOCABULARY)
        right = self.is_right(at)
        logits[(TEXT[at] + (not right)) % VOCABULARY] = 20.0 if right or not self.honest else 1.0
        return logits

    def close(self):
        pass


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now_s=0.0)
    monkeypatch.setattr(drafter_module, "perf_counter", lambda: clock.now_s)
    return clock


def drafter_of(model=None, mtp=None, lengths=None):
    backend = SimpleNamespace(draft_model=model, mtp=mtp, draft_lengths=lengths or DraftLengths(), remote_layers=None)
    return Drafter(backend, AUTO, Sampler(SamplingParams(temperature=0.0), ()))


def speedup(clock, drafter, lengths, beside=0, tokens=1000):
    """Generate `TEXT`, and return the throughput relative to that without drafts."""
    length, others, clock.now_s = 1, 0, 0.0
    times = RouteTimes()
    lengths.step_times = times.decode_step_s
    while length < tokens:
        found = drafter.draft(TEXT[:length], lengths, beside, 16)
        rows = beside + 1 + len(found)
        times.add(StepTime(rows, STEP_S + rows * ROW_S))
        lengths.advance(STEP_S + rows * ROW_S)
        clock.now_s += STEP_S + rows * ROW_S
        length += 1 + common_length(found, TEXT[length : length + 16])
        others += beside
    return (length + others) / clock.now_s / ((beside + 1) / (STEP_S + (beside + 1) * ROW_S))


def chance(rate):
    return lambda at: random.Random(at).random() < rate


def test_a_good_model_gains_and_more_if_its_confidence_is_informative(clock):
    lengths = DraftLengths()
    blind = speedup(clock, drafter_of(Scripted(clock, chance(0.7))), lengths)
    assert blind > 1.5
    assert lengths.accepted["model"] / lengths.proposed["model"] == pytest.approx(0.7, abs=0.05)
    assert lengths.draft_s(DRAFT_MODEL) == pytest.approx(0.008)
    assert speedup(clock, drafter_of(Scripted(clock, chance(0.7), honest=True)), DraftLengths()) > 1.15 * blind


@pytest.mark.parametrize(("rate", "token_s", "beside"), [(0.0, 0.008, 0), (0.9, 0.15, 0), (0.6, 0.008, 7)])
def test_a_model_that_does_not_pay_costs_at_most_three_percent(clock, rate, token_s, beside):
    assert speedup(clock, drafter_of(Scripted(clock, chance(rate), token_s)), DraftLengths(), beside) > 0.97


def test_no_model_runs_while_many_requests_do(clock):
    model, lengths = Scripted(clock, chance(1.0)), DraftLengths()
    first, *others = (drafter_of(model, lengths=lengths) for _ in range(MODEL_REQUESTS_MAX + 1))
    assert (first.draft(TEXT[:10], lengths, 0, 2), model.calls) == ([], 0)
    others[0].close()
    assert first.draft(TEXT[:11], lengths, 0, 1) == TEXT[11:12]


def test_a_model_is_tried_again_when_the_text_changes(clock):
    assert speedup(clock, drafter_of(Scripted(clock, lambda at: at > 200)), DraftLengths()) > 2


@pytest.mark.parametrize("better", ["model", "mtp"])
def test_the_better_source_is_used(clock, better):
    sources = {name: Scripted(clock, chance(0.85 if name == better else 0.3)) for name in ("model", "mtp")}
    speedup(clock, drafter_of(**sources), DraftLengths())
    assert sources[better].calls > 0.8 * sum(one.calls for one in sources.values())


def test_a_model_whose_logits_are_not_numbers_drafts_nothing(clock):
    model = Scripted(clock, chance(1.0))
    model.logits = lambda ids, ahead: torch.full((VOCABULARY,), torch.nan)
    assert drafter_of(model).draft(TEXT[:10], DraftLengths(), 0, 4) == []
