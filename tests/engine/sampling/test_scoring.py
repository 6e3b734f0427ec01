"""The log probabilities of a prompt are those of generating it, whatever is cached, chunked, remote or lost."""

import shutil
from functools import partial

import pytest
import torch
import trio
from msgspec.structs import replace

from meshmoe.core.errors import RequestError
from meshmoe.engine import validation
from meshmoe.engine.backends.batch import Batch
from meshmoe.engine.engine import open_engine
from meshmoe.engine.generation import GenerationRequest, SamplingParams
from meshmoe.engine.sampling import scoring
from meshmoe.lab.sim.engine import seed as simulated
from meshmoe.lab.sim.engine.models import KINDS, load_kind
from tests.emulated_gpu.device import EmulatedGpu
from tests.engine.backends.gpu.gpu_loading import loaded
from tests.engine.scheduler.virtual_mesh import mesh_runner, tokens
from tests.engine.support import complete, edge, pool_of, request, with_engine


async def events_of(engine, prompt, **sampling):
    async with engine.generate(replace(request(prompt, **sampling), scores_prompt=True)) as events:
        return [event async for event in events]


def limit_rows(monkeypatch, rows, vocabulary_size):
    monkeypatch.setattr(scoring, "_STEP_LOGITS_BYTES_MAX", 4 * rows * vocabulary_size)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("kind", [name for name, kind in KINDS.items() if not kind.switches_rope])
def test_scoring_a_cached_response_gives_the_log_probabilities_with_which_it_was_generated(kind):
    async def case(engine):
        prompt = tokens(1, 70)
        written = await complete(engine, prompt, max_tokens=30, ignore_eos=True, logprobs=0, temperature=1, seed=1)
        (finish,) = await events_of(engine, (*prompt, *written.ids), max_tokens=0)
        assert [token.token_id for token in finish.prompt_scores] == [*prompt, *written.ids]
        assert finish.prompt_scores[0].logprob is None
        assert (finish.reason, finish.stats.completion_tokens, finish.stats.shared_tokens) == ("length", 0, 0)
        found = [token.logprob for token in finish.prompt_scores[70:]]
        is_exact = engine.backend.is_batch_invariant
        assert found == (written.logprobs if is_exact else pytest.approx(written.logprobs, abs=1e-3))

    async def main():
        model = load_kind(kind).plain
        async with open_engine(model, pool_of(model.source, model, model.experts)) as engine:
            await case(engine)

    trio.run(main)


def test_concurrent_prompts_share_the_limit_on_logits_and_fill_the_prefix_cache(monkeypatch):
    rows = []
    execute = Batch.execute

    def counted(batch, own, *arguments):
        rows.append(sum(row.logits for row in own))
        return execute(batch, own, *arguments)

    async def case(engine, _mesh):
        found = {}

        async def one(seed):
            prompt = tokens(0, 40) + tokens(seed, 9 * seed)
            found[seed] = (await events_of(engine, prompt, max_tokens=0, logprobs=2))[0].prompt_scores

        async with trio.open_nursery() as nursery:
            for seed in range(4):
                nursery.start_soon(one, seed)
        assert (await complete(engine, tokens(0, 40), max_tokens=1)).finish.stats.shared_tokens > 0
        return found

    on_a_mesh = mesh_runner(monkeypatch)
    expected = on_a_mesh(case)
    limit_rows(monkeypatch, 13, load_kind("full attention").plain.vocabulary_size)
    monkeypatch.setattr(Batch, "execute", counted)
    assert on_a_mesh(case, [1, 1]) == expected
    assert 13 <= max(rows) <= 13 + 3  # A prompt's last row may come on top, as for any request.


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("g++") is None, reason="emulated cards need g++")
def test_a_gpu_gives_the_cpus_scores(tmp_path):
    async def scores(**how):
        async with open_engine(*loaded("qwen3_moe", tmp_path / str(len(how)), **how)) as engine:
            assert (engine.backend.gpu is not None) == bool(how)
            return (await events_of(engine, tokens(0, 90), max_tokens=0, logprobs=1))[0].prompt_scores

    assert trio.run(partial(scores, device=EmulatedGpu())) == trio.run(scores)


def test_the_limit_holds_for_a_real_vocabulary():
    assert scoring.scored_rows_max(262_144) == 64


def test_only_the_first_event_has_the_scores_and_an_ending_token_is_scored():
    async def test(engine):
        first, second, finish = await events_of(engine, "The history of the", max_tokens=2, logprobs=1)
        assert "".join(token.text for token in first.prompt_scores).endswith("The history of the")
        assert not second.prompt_scores and not finish.prompt_scores and finish.end_token is None
        (stop,) = await events_of(engine, "The history of the", logprobs=1, stop_token_ids=(first.token_id,))
        assert stop.prompt_scores == first.prompt_scores
        assert (stop.end_token.token_id, stop.end_token.logprob) == (first.token_id, first.logprob)

    with_engine(test)


def test_a_token_that_the_model_rules_out_has_a_finite_log_probability():
    scores = scoring.PromptScores(edge()[1].tokenizer, (0, 1), 1)
    scores.add(0, [torch.tensor([0.0, -torch.inf, 0.0])])
    assert scores.tokens[1].logprob == -9999.0


@pytest.mark.slow
def test_a_prompt_that_cannot_be_divided_is_refused_if_its_logits_are_too_large(monkeypatch):
    model = load_kind("transformers with linear attention").plain
    monkeypatch.setattr(validation, "_UNDIVIDED_LOGITS_BYTES_MAX", 4 * 50 * model.vocabulary_size)
    asked = partial(GenerationRequest, sampling=SamplingParams(max_tokens=0), scores_prompt=True)
    assert validation.check_request(asked(prompt_ids=tokens(0, 50)), model, 1000) == 0
    with pytest.raises(RequestError, match="log probabilities for at most 50; shorten"):
        validation.check_request(asked(prompt_ids=tokens(0, 51)), model, 1000)


@pytest.mark.parametrize(
    "seeds", [pytest.param(range(4), marks=pytest.mark.slow), pytest.param(range(4, 150), marks=pytest.mark.soak)]
)
def test_simulated_meshes_with_faults_give_a_plain_nodes_scores(monkeypatch, seeds):
    """The simulation repeats each request on a plain node, so every prompt is scored at least twice."""
    first_scores = {}
    repeats = []
    add = simulated._add

    def scored(*, prompt_ids, sampling, **fields):
        return GenerationRequest(
            prompt_ids=prompt_ids, sampling=sampling, scores_prompt=sampling.seed % 3 > 0, **fields
        )

    def compared(response, event):
        if scores := event.prompt_scores:
            prompt = tuple(token.token_id for token in scores)
            repeats.append(prompt in first_scores)
            assert first_scores.setdefault(prompt, scores) == scores
        add(response, event)

    monkeypatch.setattr(simulated, "GenerationRequest", scored)
    monkeypatch.setattr(simulated, "_add", compared)
    for seed in seeds:
        first_scores.clear()
        limit_rows(monkeypatch, (7, 64, 4096)[seed % 3], load_kind("full attention").plain.vocabulary_size)
        simulated.run_seed(seed)
    assert sum(repeats) >= len(seeds)
