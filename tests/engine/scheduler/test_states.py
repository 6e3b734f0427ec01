"""Recurrent layers: what a state cannot take back, share or have room for costs time and changes no bit."""

from __future__ import annotations

import random

import pytest
import torch
import trio

from meshmoe.core.errors import ExpertUnavailableError
from meshmoe.core.ids import ExpertId
from meshmoe.engine.engine import open_engine
from meshmoe.engine.kvcache.blocks import LASTING_TOKENS, SNAPSHOT_TOKENS, NoBlocksError
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.loaded_model import load_model
from meshmoe.engine.scheduler import step_plan
from meshmoe.engine.scheduler.scheduler import Scheduler
from meshmoe.engine.scheduler.step_planner import StepPlanner
from meshmoe.engine.speculative import OFF, parse_draft_mode
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.native.library import TAKEN_BACK
from tests.engine.batches import Bench, digests_of
from tests.engine.support import complete, pool_of, subset
from tests.variants import slow_except

IDS = random.Random(3).choices(range(3, 288), k=LASTING_TOKENS + 600)


@pytest.fixture(
    scope="module",
    params=slow_except(
        [
            "qwen3_5_moe_text",
            "kimi_linear",
            "nemotron_h",
            "lfm2_moe",
            "deepseek_v4",
            "glm5_next_text",
            "qwen4_exp_text",
            "inkling2_loop_text",
        ],
        "qwen3_5_moe_text",
        "nemotron_h",
        "deepseek_v4",
    ),
)
def model(request, tmp_path_factory):
    checkpoint = Checkpoint.open(make_tiny_checkpoint(request.param, tmp_path_factory.mktemp(request.param), seed=5))
    loaded = load_model(checkpoint, torch.float32, decode="lean")
    return loaded, pool_of(checkpoint, loaded, loaded.experts)


def read(bench, sequence, ids, **kind):
    """In passes as large as may be."""
    return torch.cat([bench.read(sequence, ids[at : at + 250], **kind) for at in range(0, len(ids), 250)])


@pytest.mark.slow
def test_the_last_rows_can_be_taken_back(model):
    bench = Bench(*model)
    whole = read(bench, bench.engine.sequence(), IDS[:120])
    sequence = bench.engine.sequence()
    read(bench, sequence, IDS[:40])
    rng = random.Random(4)
    while sequence.length < 100:
        begin, right = sequence.length, rng.randrange(1, TAKEN_BACK + 1)
        found = bench.read(sequence, IDS[begin : begin + right] + [7] * (TAKEN_BACK - right))
        assert torch.equal(found[:right], whole[begin : begin + right])
        sequence.truncate(begin + right)
        assert sequence.length == begin + right


@pytest.mark.slow_after(2)
def test_what_cannot_be_taken_back_is_read_again(model):
    bench = Bench(*model)
    sequence = bench.engine.sequence()
    whole = bench.read(sequence, IDS[:100])
    sequence.truncate(99)
    assert sequence.length == 0
    assert torch.equal(bench.read(sequence, IDS[:100]), whole)


def test_texts_that_begin_alike_go_on_from_a_snapshot(model):
    bench = Bench(*model)
    ids = IDS[: 2 * SNAPSHOT_TOKENS + 90]
    first = bench.engine.sequence()
    whole = read(bench, first, ids, decode=False)
    first.publish(digests_of(ids))
    for alike, shared in ((len(ids), 2 * SNAPSHOT_TOKENS), (2 * SNAPSHOT_TOKENS - 1, 0), (5, 0)):
        second = bench.engine.sequence()
        assert second.share(digests_of(ids[:alike])) == shared, "only the newest of a prompt is kept"
        assert torch.equal(read(bench, second, ids[shared:]), whole[shared:])
        second.close()
    first.close()
    assert bench.engine.blocks.used_bytes == 0
    assert bench.engine.sequence().share(digests_of(ids)) == 2 * SNAPSHOT_TOKENS


@pytest.mark.slow
def test_long_texts_that_part_late(model):
    bench = Bench(*model)
    first, second = bench.engine.sequence(), bench.engine.sequence()
    for at in range(0, len(IDS), 250):  # Sliding windows last only in blocks that are published, as every chunk's are.
        bench.read(first, IDS[at : at + 250], decode=False)
        first.publish(digests_of(IDS[: at + 250]))
    other = IDS[: LASTING_TOKENS + 50] + [9] * 60
    assert second.share(digests_of(other)) == LASTING_TOKENS
    found = read(bench, second, other[LASTING_TOKENS:])
    assert torch.equal(found, read(bench, bench.engine.sequence(), other)[LASTING_TOKENS:])


def test_as_many_requests_run_as_fit_in_memory(model):
    loaded, pool = model
    bench = Bench(loaded, pool, kv_bytes=6 * loaded.native.state_bytes)
    assert bench.engine.blocks.states.capacity == 3
    texts = [bench.engine.sequence() for _ in range(4)]
    found = [bench.read(text, IDS[:9]) for text in texts[:3]]
    assert texts[3].lacking(9) > bench.engine.blocks.capacity
    with pytest.raises(NoBlocksError):
        bench.read(texts[3], IDS[:9])
    texts[0].close()
    assert torch.equal(bench.read(texts[3], IDS[:9]), found[0])


def test_a_pass_that_fails_halfway(model):
    loaded, whole = model
    last = loaded.experts[-1]
    lacking = Bench(loaded, subset(whole, [e for e in loaded.experts if e.layer < last.layer or e.index % 2]))
    bench = Bench(loaded, whole)
    expected = bench.read(bench.engine.sequence(), IDS[:60])
    sequence, tries = lacking.engine.sequence(), 0
    while sequence.length < 60:
        begin = sequence.length
        try:
            found = lacking.read(sequence, IDS[begin : begin + 3])
        except ExpertUnavailableError:
            tries += 1
            sequence.truncate(begin)
            assert sequence.length == begin, "so few rows can be taken back"
            for expert in loaded.experts:  # it has come
                if expert not in lacking.engine.residents._pool:
                    lacking.engine.residents._pool.add(expert, whole.take([expert])[0])
            found = lacking.read(sequence, IDS[begin : begin + 3])
            lacking.engine.residents._pool.evict(ExpertId(last.layer, 0))
        assert torch.equal(found, expected[begin : begin + 3])
    assert tries


@pytest.mark.slow
def test_drafts_and_company_change_no_text(model):
    loaded, pool = model
    prompts = [tuple(IDS[:8] * 12), tuple(IDS[40:60] * 5), tuple(IDS[:300])]
    bias = tuple((token, 30.0) for token in (5, 6, 7))  # so that texts repeat themselves, if not quite
    options = {"max_tokens": 40, "ignore_eos": True, "logprobs": 0, "logit_bias": bias, "temperature": 1.5, "seed": 3}

    async def texts(mode, together):
        async with open_engine(loaded, pool, None, EngineLimits(drafts=mode)) as engine:
            found = {}

            async def ask(prompt):
                result = await complete(engine, prompt, **options)
                found[prompt] = result.ids, result.logprobs
                return result.finish.stats

            if together:
                async with trio.open_nursery() as nursery:
                    for prompt in prompts:
                        nursery.start_soon(ask, prompt)
                return found, None
            return found, [await ask(prompt) for prompt in prompts]

    alone, _ = trio.run(texts, OFF, False)
    drafted, stats = trio.run(texts, parse_draft_mode("lookup"), False)
    assert drafted == alone
    assert sum(one.drafted_tokens for one in stats) > sum(one.accepted_tokens for one in stats)
    assert trio.run(texts, parse_draft_mode("lookup"), True)[0] == alone


def test_the_next_turn_of_a_chat_goes_on_from_a_snapshot(model):
    loaded, pool = model
    first = tuple(IDS[:300])

    async def main():
        async with open_engine(loaded, pool) as engine, open_engine(loaded, pool) as other:
            answer = (await complete(engine, first, max_tokens=5, ignore_eos=True)).ids
            then = (*first, *answer, *IDS[700:740])
            return [await complete(one, then, max_tokens=5, ignore_eos=True, logprobs=0) for one in (engine, other)]

    again, anew = trio.run(main)
    assert (again.finish.stats.shared_tokens, anew.finish.stats.shared_tokens) == (SNAPSHOT_TOKENS, 0)
    assert (again.ids, again.logprobs) == (anew.ids, anew.logprobs)


def test_requests_whose_shared_steps_keep_failing_go_on_alone(model, monkeypatch):
    prefix = tuple(IDS[: SNAPSHOT_TOKENS + 1])
    prompts = [(*prefix, *IDS[-40:]), (*prefix, *IDS[-90:-50])]
    forward = Scheduler._forward
    schedule = StepPlanner.next_step
    failures = []

    def schedule_both(scheduler):
        return schedule(scheduler) if failures or len(scheduler.queues._requests) == 2 else None

    def fail_when_shared(scheduler, batch, step):
        output = forward(scheduler, batch, step)  # The states advance too far to go back.
        if step.chunks and len(step.requests) > 1 and len(failures) < 10:
            failures.append(step)
            raise MemoryError
        return output

    async def main():
        found = {}
        async with open_engine(*model) as engine:

            async def one(prompt):
                found[prompt] = (await complete(engine, prompt, max_tokens=4, ignore_eos=True)).ids

            await complete(engine, prefix, max_tokens=1)
            with monkeypatch.context() as patch:
                # Both prompts fit in one step, however long the prefix has taken.
                patch.setattr(step_plan, "affordable_rows", lambda backend, *_: backend.rows_max)
                patch.setattr(StepPlanner, "next_step", schedule_both)
                patch.setattr(Scheduler, "_forward", fail_when_shared)
                async with trio.open_nursery() as nursery:
                    for prompt in prompts:
                        nursery.start_soon(one, prompt)
        async with open_engine(*model) as engine:
            for prompt in prompts:
                assert (await complete(engine, prompt, max_tokens=4, ignore_eos=True)).ids == found[prompt]

    trio.run(main)
    assert len(failures) == 1
