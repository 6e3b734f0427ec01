"""A separate draft model: its predictions, its window, and that no output depends on it."""

from __future__ import annotations

import random
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
import trio

from meshmoe.core.errors import CapacityError, CheckpointError
from meshmoe.engine import draft_loading
from meshmoe.engine.backends.native.drafters.draft_model import PREFILL_ROWS, SINK_TOKENS
from meshmoe.engine.draft_loading import with_draft_model
from meshmoe.engine.engine import open_engine
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.loaded_model import load_model
from meshmoe.engine.speculative import OFF, parse_draft_mode
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from tests.engine.batches import Bench
from tests.engine.support import EDGE_12M, complete, pool_of

IDS = random.Random(6).choices(range(3, 288), k=900)


@pytest.fixture(scope="module", params=["llama", "qwen3_next"])
def pair(request, tmp_path_factory):
    """A model in 8 bits that is its own draft model, and its experts. The second one has recurrent layers."""
    path = make_tiny_checkpoint(request.param, tmp_path_factory.mktemp(request.param), seed=5)
    checkpoint = Checkpoint.open(path)
    model = load_model(checkpoint, weights="8bit")
    return with_draft_model(model, path), pool_of(checkpoint, model, model.experts)


def fresh_logits(bench, ids):
    sequence = bench.engine.sequence()
    logits = bench.read(sequence, ids)[-1]
    sequence.close()
    return logits


def test_it_rolls_back_to_the_common_prefix(pair):
    model, pool = pair
    bench, rng, passes = Bench(model, pool), random.Random(1), []
    drafts = model.draft_model.open(bench.threads, lambda: passes.append(None))
    sequence, ids, ahead = drafts.sequence(), IDS[:20], []
    for _ in range(60):
        passes.clear()
        assert torch.equal(sequence.logits(ids, ahead), fresh_logits(bench, ids + ahead))
        assert len(passes) == 1 or len(ids) == 20
        if len(ahead) < 6 and rng.random() < 0.7:
            ahead = [*ahead, rng.randrange(3, 288)]
        elif ahead and rng.random() < 0.5:  # a pipeline verifies the first while the others stay in flight
            ids, ahead = ids + ahead[:1], ahead[1:]
        else:
            ids, ahead = [*ids, *ahead[: rng.randrange(7)], rng.randrange(3, 288)], []
    sequence.close()
    assert drafts.backend.blocks.used_bytes == 0


def test_a_long_prompt_is_cut_to_the_window_and_prefilled_in_parts(pair):
    model, pool = pair
    bench = Bench(model, pool)
    sequence = replace(model.draft_model, window_tokens=400).open(bench.threads, lambda: None).sequence()
    ids = [*IDS[:550], -7, 1 << 20, *IDS[550:598]]  # with an image row, and a token that it lacks
    assert sequence.logits(ids, []) is None, f"more than {PREFILL_ROWS} rows"
    window = IDS[:SINK_TOKENS] + IDS[500:598]
    assert torch.equal(sequence.logits(ids, []), fresh_logits(bench, window))
    waits = 0
    for token in IDS[:320]:
        ids.append(token)
        waits += (last := sequence.logits(ids, [])) is None
    assert waits == 1, "the window moved once"
    assert torch.equal(last, fresh_logits(bench, ids[:SINK_TOKENS] + ids[797:]))


@pytest.mark.parametrize("difference", [-8, 8])
def test_logits_have_the_size_of_the_served_model(pair, difference):
    model, pool = pair
    bench, size = Bench(model, pool), model.native.logits
    drafts = replace(model.draft_model, served_logits=size + difference).open(bench.threads, lambda: None)
    logits = drafts.sequence().logits(IDS[:9], [])
    assert logits.tolist() == [*fresh_logits(bench, IDS[:9]).tolist(), *[-torch.inf] * 8][: size + difference]


def test_the_same_model_is_always_right_and_changes_nothing(pair):
    model, pool = pair
    options = [{}, {"temperature": 1.0, "seed": 4, "presence_penalty": 1.0}, {"temperature": 0.8, "seed": 1}]

    async def generate(mode):
        limits = EngineLimits(drafts=mode, events_max=100)  # Drafts are shorter while the event queue is nearly full.
        async with open_engine(model, pool, limits=limits) as engine:
            first = await complete(engine, tuple(IDS[:30]), max_tokens=1)
            assert engine.backend.draft_model.backend.routing.take() == [], "the first token does not wait for it"
            found = [
                await complete(engine, tuple(IDS[:30]), max_tokens=41, ignore_eos=True, logprobs=0, **some)
                for some in options
            ]
            assert engine.backend.draft_model.backend.blocks.used_bytes == 0
            return [(one.ids, one.logprobs) for one in (first, *found)], [one.finish.stats for one in found]

    plain, _ = trio.run(generate, OFF)
    assert trio.run(generate, parse_draft_mode("auto"))[0] == plain
    drafted, stats = trio.run(generate, parse_draft_mode("4"))
    assert drafted == plain
    assert [(one.decode_steps, one.drafted_tokens, one.accepted_tokens) for one in stats] == [(8, 32, 32)] * 3


def test_unsuitable_models_are_refused(tmp_path, monkeypatch):
    path = make_tiny_checkpoint("llama", tmp_path)
    model = load_model(Checkpoint.open(path))
    with pytest.raises(CheckpointError, match="its vocabulary differs in"):
        with_draft_model(model, EDGE_12M)
    with pytest.raises(CheckpointError, match="transformers backend"):
        with_draft_model(replace(model, native=None), path)
    monkeypatch.setattr(draft_loading, "memory", lambda: SimpleNamespace(available_bytes=1000))
    with pytest.raises(CapacityError, match="of memory is free"):
        with_draft_model(model, path)
