"""Drafts in a pipeline: whatever is drafted, delayed or lost, tokens and cached blocks are a plain run's."""

from __future__ import annotations

import random
from contextlib import AsyncExitStack
from itertools import count
from time import perf_counter

import msgspec
import pytest
import torch
import trio
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import LayerRange
from meshmoe.engine.engine import open_engine
from meshmoe.engine.generation import GenerationRequest, TokenEvent
from meshmoe.engine.kvcache.layout import block_name
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.loaded_model import load_model
from meshmoe.engine.remote_interface import PeerStep, PipelineError
from meshmoe.engine.runtime.job import Priority
from meshmoe.engine.scheduler.request import block_digests
from meshmoe.engine.speculative import OFF, DraftMode, DraftSequence
from meshmoe.model.checkpoint import Checkpoint
from tests.engine.support import pool_of
from tests.model.mtp_layers import make_with_mtp
from tests.node.support import SEEDED, generating
from tests.sharing.remote import groups
from tests.sharing.remote.kv.conftest import patient  # noqa: F401
from tests.sharing.remote.kv.support import LONG, SHORT, ask, expected, is_protected, long_model, run_mesh, until
from tests.sharing.remote.pipelines import run_pipelines

DRAFTS = DraftMode("fixed", 3)
HOME, PEER = NodeId("home"), NodeId("peer")
PROMPT, SAMPLING = SHORT[:27], msgspec.structs.replace(SEEDED, max_tokens=75)


class Guesser(DraftSequence):
    """A draft model that knows the right tokens, and is wrong at random."""

    def __init__(self, text, vocabulary, right, rng):
        self.text, self.vocabulary, self.right, self.rng = text, vocabulary, right, rng

    def sequence(self):
        return self

    def logits(self, ids, ahead):
        at, logits = len(ids) + len(ahead), torch.zeros(self.vocabulary)
        is_right = at < len(self.text) and self.rng.random() < self.right
        logits[self.text[at] if is_right else self.rng.randrange(3, 200)] = 100.0
        return logits

    def close(self):
        pass


class UnreliableLink:
    """Carries steps to a peer's engine. It delays them and their replies, and may reorder and lose some."""

    def __init__(self, peer, pipelines, nursery, rng, trouble):
        self.peer, self.pipelines, self.nursery, self.rng, self.trouble = peer, pipelines, nursery, rng, trouble
        self.numbers, self.pending = count(1), set()
        self.token, self.sent = trio.lowlevel.current_trio_token(), trio.Event()
        self.sent.set()

    def run_pipeline(self, pipeline, rows, hidden, done):
        number = next(self.numbers)
        self.pending.add(number)

        def end():
            try:
                self.pending.remove(number)
            except KeyError:
                return False
            return True

        self.token.run_sync_soon(self.send, number, pipeline[0], rows, hidden, lambda found: end() and done(found))
        return end

    def send(self, *step):
        before, self.sent = self.sent, trio.Event()
        self.nursery.start_soon(self.carry, before, self.sent, *step)

    async def carry(self, before, sent, number, layers, rows, hidden, done):
        results, arrived, luck = [], trio.Event(), self.rng.random()

        def answer(result):
            results.append(result)
            self.token.run_sync_soon(arrived.set)

        await before.wait()
        if luck < self.trouble:  # Later steps overtake it.
            sent.set()
        await trio.sleep(self.rng.choice((0, 0, 0.002)) + 0.01 * (luck < self.trouble))
        if luck < self.trouble / 3:
            return done(PipelineError("lost"))
        step = PeerStep(HOME, layers.begin, layers.end, rows, hidden, perf_counter() + 600, answer, number)
        self.peer.compute_layers(step)
        sent.set()
        await arrived.wait()
        await trio.sleep(self.rng.choice((0, 0.001, 0.003)))
        return done(results[0])


def plain_run(directory, prompt=PROMPT, sampling=SAMPLING):
    """A model with its experts, and the tokens and KV blocks of a run on one node without drafts."""
    checkpoint = Checkpoint.open(directory)
    model = load_model(checkpoint, mtp=True)
    pool = pool_of(checkpoint, model, model.experts)

    async def main():
        async with open_engine(model, pool, limits=EngineLimits(drafts=OFF, kv_cache_bytes=8 << 20)) as engine:
            return (await ask(engine, prompt, sampling)).tokens, engine.backend.blocks

    return model, pool, *trio.run(main)


@pytest.fixture(scope="module", params=["qwen3_moe", "qwen3_next"])
def plain(request, tmp_path_factory):
    return plain_run(long_model(request.param, tmp_path_factory.mktemp("model"), torch.bfloat16))


def check_blocks(blocks, plain_blocks):
    """Compare a node's prefix cache with that of a plain run, and return the number of its blocks."""
    for name in blocks._published:
        assert blocks.pages(name, blocks.held(name)) == plain_blocks.pages(name, blocks.held(name))
    return len(blocks._published)


def check_run(plain, seed, right, trouble, begin):
    model, pool, tokens, plain_blocks = plain
    text, rng, layers = [*PROMPT, *(token for token, _ in tokens)], random.Random(seed), len(model.sizes.moe)
    limits = EngineLimits(drafts=DRAFTS, kv_cache_bytes=8 << 20)

    async def main():
        async with AsyncExitStack() as stack:
            peer = await stack.enter_async_context(open_engine(model, pool, limits=limits))
            peer.serve_layers()
            nursery = await stack.enter_async_context(trio.open_nursery())
            link = UnreliableLink(peer, [(LayerRange(PEER, begin, layers - seed % 2),)], nursery, rng, trouble)
            async with open_engine(model, pool, limits=limits, remote_layers=link) as home:
                if home.backend.mtp is None:
                    home.backend.draft_model = Guesser(text, model.vocabulary_size, right, rng)
                with trio.fail_after(120):
                    return await ask(home, PROMPT, SAMPLING), (home.backend.blocks, peer.backend.blocks)

    answer, pools = trio.run(main)
    assert answer.tokens == tokens
    names = [block_name(False, digest) for digest in block_digests(text, [])]
    assert all(blocks._published.keys() <= set(names) for blocks in pools)
    assert sum(check_blocks(blocks, plain_blocks) for blocks in pools) >= 2
    assert trouble or pools[1]._published.keys() >= set(names[:-1])
    assert pools[0].used_bytes == 0
    return answer.stats


CASES = st.integers(0, 999), st.sampled_from([0.3, 0.8, 0.95]), st.sampled_from([0, 0.03, 0.1]), st.integers(0, 1)


@pytest.mark.slow_after(1)
@settings(max_examples=4, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))
@given(case=st.tuples(*CASES))
def test_tokens_and_cached_blocks_do_not_depend_on_drafts(plain, case):
    check_run(plain, *case)


@pytest.mark.slow
@settings(max_examples=30, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))
@given(case=st.tuples(*CASES))
def test_many_more_runs(plain, case):
    check_run(plain, *case)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_an_mtp_layer_drafts_in_a_pipeline(tmp_path, seed):
    stats = check_run(plain_run(make_with_mtp("glm4_moe", tmp_path)), seed, 0, 0, 1)
    assert stats.drafted_tokens > 0


@pytest.mark.slow
def test_real_nodes_draft_with_groups_as_stages(tmp_path, monkeypatch):
    model = long_model("qwen3_moe", tmp_path / "model", torch.bfloat16)
    monkeypatch.setattr("meshmoe.native.exchange.PATIENCE_S", 60.0)

    async def case(_, a, b, c):
        await groups.formed(a, b)
        await until(lambda: c.worker.engine.backend.peer_groups)
        tokens = await expected(model, PROMPT, SAMPLING)
        text = [*PROMPT, *(token for token, _ in tokens)]
        for home, stage in ((c, LayerRange(NodeId("a"), 1, 3)), (a, LayerRange(NodeId("c"), 2, 3))):
            before = groups.passes(b)
            run_pipelines(home, ((stage,),))
            vocabulary = home.worker.model.vocabulary_size
            home.worker.engine.backend.draft_model = Guesser(text, vocabulary, 0.8, random.Random(1))
            answer = await ask(home, PROMPT, SAMPLING)
            assert answer.tokens == tokens
            assert answer.stats.retries == 0
            assert groups.passes(b) - before >= answer.stats.decode_steps
            assert 0 < answer.stats.accepted_tokens < answer.stats.drafted_tokens
            assert not home.status().faults.get("late_replies")

    groups.run(tmp_path, model, case, "abc", a={"drafts": DRAFTS}, c={"groups": "off", "drafts": DRAFTS})


@pytest.mark.slow
def test_standby_copies_hold_only_verified_tokens(tmp_path):
    model = long_model("qwen3_moe", tmp_path / "model", torch.bfloat16)
    sampling = msgspec.structs.replace(SEEDED, max_tokens=300)
    loaded, _, tokens, plain_blocks = plain_run(model, LONG, sampling)

    async def case(_, a, b, c):
        run_pipelines(a, ((LayerRange(NodeId("b"), 1, 3),),))
        text, found = [*LONG, *(token for token, _ in tokens)], []
        a.worker.engine.backend.draft_model = Guesser(text, loaded.vocabulary_size, 0.7, random.Random(1))
        async with generating(a, GenerationRequest(prompt_ids=LONG, sampling=sampling)) as events:
            async for event in events:
                if isinstance(event, TokenEvent):
                    found.append((event.token_id, event.logprob))
                if len(found) == 200:
                    await until(lambda: is_protected(a, len(LONG) + 1))
                    for node in (a, b, c):
                        blocks = node.worker.engine.backend.blocks
                        await node.worker.engine.compute.run(
                            Priority.DECODE, lambda _, own: check_blocks(own, plain_blocks), blocks
                        )
        assert found == tokens

    run_mesh(tmp_path, model, case, "abc", a={"drafts": DRAFTS})
