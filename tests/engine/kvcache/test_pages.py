"""A pool of pages keeps every byte and stays within its budget, whatever layers its sequences have."""

import hashlib
from itertools import accumulate, pairwise

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from meshmoe.engine.kvcache.blocks import BLOCK_TOKENS, BlockPool, HostMemory, KvSequence, NoBlocksError
from meshmoe.engine.kvcache.layout import ALL_LAYERS, ROWS_MAX, BlockLayout, Windows, layer_mask, layers_in
from meshmoe.engine.kvcache.pages import Region
from meshmoe.engine.scheduler.request import block_digests
from meshmoe.lab.sim.engine.audit import pool_damage
from meshmoe.memory.division import divide_memory
from meshmoe.memory.needs import ContextNeeds, MemoryOffer, ModelNeeds

# Three sizes of pages, and a layer without any.
OFFSETS = [0, 48, 96, 112, 112, 160, 184]
LAYOUT = BlockLayout(OFFSETS, windows=Windows({0: 100, 1: 100, 4: 100}))
MASKS = st.sampled_from([ALL_LAYERS, 0b000111, 0b111000, 0b000011, 0b100100, 0])


def pool_of(budget_bytes, regions=(ALL_LAYERS,)):
    return BlockPool(OFFSETS[-1], budget_bytes, [Region(layers, HostMemory) for layers in regions], LAYOUT)


def page(digest, layer):
    return hashlib.shake_128(digest + bytes([layer])).digest(LAYOUT.page_bytes(layer))


def through_table(pool, sequence, at, layer):
    """Return a view of the page that the kernels would find."""
    address = int(sequence.table[layer * sequence.table_stride + at]) + OFFSETS[layer]
    for slabs in pool.page_store._slabs.values():
        content = slabs.memory._bytes.numpy()
        if 0 <= (place := address - slabs.memory.address) < len(content):
            return content[place : place + LAYOUT.page_bytes(layer)]
    pytest.fail("a block table points outside the cache")


def extend(pool, sequence, tokens):
    """Do what a forward pass does."""
    sequence.reserve(tokens)
    end = sequence.length + tokens
    for at in range(sequence.length // BLOCK_TOKENS, -(-end // BLOCK_TOKENS)):
        for layer in layers_in(sequence.layers & LAYOUT.present):
            through_table(pool, sequence, at, layer)[:] = np.frombuffer(page(sequence.digests[at], layer), np.uint8)
    sequence.length = sequence.reading = end
    sequence.publish_new()


def sequence_of(pool, layers, branch=0, common=0, tokens=4096):
    sequence = KvSequence(pool, layers=layers)
    sequence.digests = block_digests([0] * common + [branch] * (tokens - common), [])
    return sequence


class PagedCache(RuleBasedStateMachine):
    @initialize(budget=st.integers(2000, 9000), regions=st.sampled_from([(ALL_LAYERS,), (0b000111, 0b111000)]))
    def open(self, budget, regions):
        self.pool = pool_of(budget, regions)
        self.sequences = []

    @precondition(lambda self: len(self.sequences) < 3)
    @rule(layers=MASKS, branch=st.integers(1, 3), common=st.sampled_from([0, 320, 700]), blocks=st.integers(0, 60))
    def start(self, layers, branch, common, blocks):
        sequence = sequence_of(self.pool, layers, branch, common)
        sequence.share(sequence.digests[:blocks])
        self.sequences.append(sequence)

    @precondition(lambda self: self.sequences)
    @rule(which=st.integers(0, 2), tokens=st.sampled_from([1, 33, 256, 256]), times=st.integers(1, 4))
    def compute(self, which, tokens, times):
        sequence = self.sequences[which % len(self.sequences)]
        for _ in range(times if sequence.length < 3000 else 0):
            try:
                extend(self.pool, sequence, tokens)
            except NoBlocksError:
                assert len(self.sequences) > 1 or sequence.length + tokens > self.pool.tokens_max(sequence.layers)
                sequence.truncate(sequence.length)

    @precondition(lambda self: self.sequences)
    @rule(which=st.integers(0, 2), tokens=st.sampled_from([5, 40, 600]))
    def roll_back(self, which, tokens):
        sequence = self.sequences[which % len(self.sequences)]
        sequence.truncate(max(0, sequence.length - tokens))

    @precondition(lambda self: self.sequences)
    @rule(which=st.integers(0, 2))
    def end(self, which):
        sequence = self.sequences.pop(which % len(self.sequences))
        sequence.archive()
        sequence.close()

    @rule(layers=MASKS, branch=st.integers(1, 3), blocks=st.integers(1, 40))
    def receive(self, layers, branch, blocks):
        sequence = sequence_of(self.pool, layers, branch)
        for digest, name in zip(sequence.digests[:blocks], sequence._names(sequence.digests), strict=False):
            pages = {layer: memoryview(page(digest, layer)) for layer in layers_in(layers & LAYOUT.present)}
            self.pool.store(name, pages, (), received=True)

    @rule(budget=st.integers(1000, 9000))
    def resize(self, budget):
        self.pool.resize(budget)

    @invariant()
    def sequences_find_their_pages(self):
        assert not pool_damage(self.pool)
        for sequence in self.sequences:
            first = LAYOUT.windows.first_needed(sequence.length)
            for at in range(-(-sequence.length // BLOCK_TOKENS)):
                needed = sequence.layers & LAYOUT.present & (ALL_LAYERS if at >= first else ~LAYOUT.windows.layers)
                for layer in layers_in(needed):
                    found = through_table(self.pool, sequence, at, layer)
                    assert found.tobytes() == page(sequence.digests[at], layer)


TestPagedCache = PagedCache.TestCase
TestPagedCache.settings = settings(max_examples=20, stateful_step_count=30, derandomize=True, deadline=None)


def fill(pool, sequence, tokens):
    while sequence.length < tokens:
        extend(pool, sequence, min(ROWS_MAX, tokens - sequence.length))


@pytest.mark.parametrize("layers", [ALL_LAYERS, 0b000111, 0b100100])
def test_a_sequence_reaches_the_promised_length_beside_a_standby_copy(layers):
    pool = pool_of(7000)
    tokens = pool.tokens_max(layers)
    assert LAYOUT.sequence_bytes(layers, tokens) <= 7000 < LAYOUT.sequence_bytes(layers, tokens + BLOCK_TOKENS)
    sequence = sequence_of(pool, layers, tokens=tokens)
    while sequence.length < tokens:
        extend(pool, sequence, min(ROWS_MAX, tokens - sequence.length))
        digest = sequence.digests[sequence.published - 1]
        others = {layer: memoryview(page(digest, layer)) for layer in layers_in(~layers & LAYOUT.present)}
        pool.store(sequence._names([digest])[0], others, (), received=True)
    assert not pool_damage(pool)


def test_half_of_the_layers_have_twice_the_context():
    layout = BlockLayout(range(0, 401, 100))
    pool = BlockPool(400, 40_000, layout=layout)
    assert (pool.tokens_max(), pool.tokens_max(0b0011)) == (99 * BLOCK_TOKENS, 199 * BLOCK_TOKENS)


@pytest.mark.slow
@settings(max_examples=30, derandomize=True, deadline=None)
@given(cuts=st.sets(st.integers(1, 29), max_size=7), budget_bytes=st.integers(10_000, 300_000))
@example(cuts={15}, budget_bytes=150_000)
def test_several_gpus_give_the_context_of_one_however_they_divide_gemmas_layers(cuts, budget_bytes):
    windows = {layer: 1024 for layer in range(30) if layer % 6 < 5}
    offsets = [0, *accumulate(32 if layer in windows else 16 for layer in range(30))]
    layout = BlockLayout(offsets, windows=Windows(windows))
    regions = [Region(layer_mask(*ends), HostMemory) for ends in pairwise([0, *sorted(cuts), 30])]
    pool = BlockPool(offsets[-1], budget_bytes, regions, layout)
    assert pool.tokens_max() == BlockPool(offsets[-1], budget_bytes, layout=layout).tokens_max()
    converse(pool, [1] * pool.tokens_max())
    assert not pool_damage(pool)


def turn(pool, ids, response=64):
    """Run a request, and return its cached tokens. The response repeats the prompt's last token."""
    sequence = KvSequence(pool)
    sequence.digests = block_digests(ids + ids[-1:] * (response + BLOCK_TOKENS), [])
    cached = sequence.share(sequence.digests[: (len(ids) - 1) // BLOCK_TOKENS])
    fill(pool, sequence, len(ids))
    sequence.archive()
    fill(pool, sequence, len(ids) + response)
    sequence.archive()
    sequence.close()
    return cached


def test_an_agent_finds_its_prompt_cached_after_an_edit_and_after_subagents():
    """The cache holds the full layers of about 14,000 tokens, and a quarter of that with all windows."""
    pool = pool_of(26_000)
    turn(pool, [9] * 12_000)  # a cache is normally full
    history = [1] * 5000
    turn(pool, history)
    history += [1] * 64 + [2] * 300
    assert turn(pool, history) > 0.9 * len(history)
    history = history[:-300] + [3] * 300
    assert turn(pool, history) > 0.9 * len(history)
    subagent = [4] * 1500
    turn(pool, subagent + [5] * 700)
    turn(pool, subagent + [6] * 700)
    assert turn(pool, subagent + [7] * 700) > 0.9 * len(subagent)
    history += [3] * 64 + [8] * 300
    assert turn(pool, history) > 0.9 * len(history)
    assert not pool_damage(pool)


def pool_like_gemma():
    """Return a pool for a context of 64k tokens, in which a window takes as much as 13,000 of them."""
    layout = BlockLayout([0, 160, 176], windows=Windows({0: 1024}))
    return BlockPool(176, layout.sequence_bytes(ALL_LAYERS, 65_536), layout=layout)


def converse(pool, ids):
    """Run a request without writing its pages, and return its cached tokens."""
    sequence = KvSequence(pool)
    sequence.digests = block_digests(ids, [])
    cached = sequence.share(sequence.digests[: (len(ids) - 1) // BLOCK_TOKENS])
    while sequence.length < len(ids):
        tokens = min(ROWS_MAX, len(ids) - sequence.length)
        sequence.reserve(tokens)
        sequence.length = sequence.reading = sequence.length + tokens
        sequence.publish_new()
    sequence.archive()
    sequence.close()
    return cached


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(("tokens", "subagents"), [(20_000, 3), (30_000, 6)])
def test_the_windows_of_short_conversations_do_not_evict_a_long_one(tokens, subagents):
    pool = pool_like_gemma()
    converse(pool, [1] * tokens)
    for subagent in range(subagents):
        converse(pool, [2 + subagent] * 5000)
        assert converse(pool, [2 + subagent] * 5500) > 0.9 * 5500
    assert converse(pool, [1] * (tokens + 500)) > 0.9 * tokens
    assert not pool_damage(pool)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(("tokens", "subagents", "each"), [(45_000, 1, 6000), (30_000, 3, 6000), (20_000, 3, 10_000)])
def test_an_agent_outlasts_its_subagents_in_the_default_cache(tokens, subagents, each):
    context = ContextNeeds(262_144, token_bytes=16 << 10, window_token_bytes=160 << 10, window_tokens=1600)
    (own,) = divide_memory(ModelNeeds(0, 1, 1, 1, context=context), [MemoryOffer(4 << 30)]).nodes
    pool = BlockPool(176, own.blocks_bytes // (BLOCK_TOKENS << 10), layout=pool_like_gemma().layout)
    converse(pool, [1] * tokens)
    for subagent in range(subagents):
        converse(pool, [2 + subagent] * (each - 500))
        assert converse(pool, [2 + subagent] * each) > 0.9 * each
    assert converse(pool, [1] * (tokens + 500)) > 0.9 * tokens


def test_a_long_conversation_that_never_continues_costs_others_at_most_twice_its_length():
    pool = pool_like_gemma()
    converse(pool, [1] * 30_000)
    recomputed = [3000 - converse(pool, [2 + request % 3] * 3000) for request in range(36)]
    assert sum(recomputed) < 2 * 30_000 + 4 * 3000
    assert max(recomputed[-3:]) <= BLOCK_TOKENS
