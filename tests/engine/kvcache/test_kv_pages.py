"""A published block holds exactly the layers that it claims, and their bytes depend on nothing but its tokens."""

import pytest
import torch

from meshmoe.engine.kvcache.layout import ALL_LAYERS, BlockLayout, block_name
from meshmoe.engine.kvcache.pool import BlockPool
from meshmoe.engine.kvcache.records import BadRecordError, RecordFormat
from meshmoe.engine.loaded_model import load_model
from meshmoe.lab.models.tiny import make_tiny_checkpoint
from meshmoe.model.checkpoint import Checkpoint
from tests.engine.batches import IDS, Bench, digests_of
from tests.engine.support import pool_of

LAYOUT = BlockLayout([0, 4, 4, 12, 16])
"""Layer 1 has no page."""

KINDS = "deepseek_v3", "glm_moe_dsa", "minimax_m3_vl_text", "nemotron_h", "lfm2_moe", "kimi_linear", "qwen4_exp_text"
KINDS += ("inkling2_loop_text",)


@pytest.mark.parametrize(
    "family", ["qwen3_next", "deepseek_v4", *(pytest.param(family, marks=pytest.mark.slow) for family in KINDS)]
)
def test_no_stale_byte_is_published(family, tmp_path):
    checkpoint = Checkpoint.open(make_tiny_checkpoint(family, tmp_path, seed=5))
    model, found = load_model(checkpoint, torch.bfloat16), []
    for stale, chunks in ((0x11, (250, 10)), (0x22, (100, 160))):
        bench = Bench(model, pool_of(checkpoint, model, model.experts), 8 << 20)
        pools = [pool for pool in (bench.engine.blocks, bench.engine.blocks.states) if pool is not None]
        for pool in pools:
            pool.memory._bytes.fill_(stale)
        sequence = bench.engine.sequence()
        for count in chunks:
            bench.read(sequence, IDS[sequence.length :][:count], decode=False, logits=False)
        sequence.publish(digests := digests_of(IDS[:260]))
        names = [block_name(False, digest) for digest in digests]
        found.append([pool.pages(name, -1) for pool in pools for name in (names if pool is pools[0] else names[-1:])])
    assert all(found[0]) and found[0] == found[1]


def small_pool(blocks):
    pool = BlockPool(16, 16 * blocks)
    pool.layout = LAYOUT
    return pool


def pages_of(pool, name):
    return {layer: bytes(page) for layer, page in pool.pages(name, ALL_LAYERS).items()}


@pytest.mark.parametrize("in_use", [False, True])
def test_layers_of_one_name_gather_in_one_block(in_use):
    pool = small_pool(2)
    assert pool.store(b"x", {0: memoryview(b"abcd")}, (), received=True)
    assert pool.knows(b"x", 0b0011) and not pool.knows(b"x", 0b0101) and pool.share(b"x") is None
    if in_use:
        pool.share(b"x", 0b0001)
    block = pool.take()
    pool.fill(block, torch.tensor([*b"STALefghijklSTAL"], dtype=torch.uint8))
    pool.publish(block, b"x", 0b0100)
    pool.give(block)
    assert pages_of(pool, b"x") == {0: b"abcd", 2: b"efghijkl"}
    assert pool.received(b"x") == 0b0001 and pool.available == 2 - in_use


def test_an_evicted_block_keeps_none_of_its_layers():
    pool = small_pool(1)
    pool.store(b"x", {0: memoryview(b"abcd")}, (), received=True)
    pool.store(b"y", {3: memoryview(b"mnop")}, (), received=False)
    assert (pages_of(pool, b"x"), pages_of(pool, b"y"), pool.received(b"y")) == ({}, {3: b"mnop"}, 0)


def test_a_copy_takes_no_block_from_a_running_request_or_from_its_own_prefix():
    pool, pages = small_pool(3), {0: memoryview(b"abcd")}
    pool.take()
    pool.take()
    pool.lent_bytes, pool.reclaim = pool.block_bytes, lambda: pytest.fail("a peer's request was evicted")
    assert pool.store(b"x", pages, {b"x", b"y"}, received=True)
    assert not pool.store(b"y", pages, {b"x", b"y"}, received=True)
    assert pool.fits([b"x", b"y"], beside_lent=False) and not pool.fits([b"x", b"y"], beside_lent=True)


def test_a_copy_evicts_the_least_recently_used_prefix_of_a_full_cache():
    pool, pages = small_pool(2), {0: memoryview(b"abcd")}
    for name in (b"used", b"old"):
        pool.store(name, pages, (), received=False)
    pool.touch([b"used"])
    assert pool.fits([b"copy"], beside_lent=True) and pool.store(b"copy", pages, {b"copy"}, received=True)
    assert [pool.knows(name, 1) for name in (b"used", b"old", b"copy")] == [True, False, True]


def test_the_record_format_is_fixed_and_every_change_of_a_record_is_detected():
    records, pages = RecordFormat("model", LAYOUT, state=False), {0: memoryview(b"abcd"), 3: memoryview(b"mnop")}
    data = b"".join(records.encode(b"x", pages))
    assert (data[:4], data[20:36]) == (b"MKV1", bytes.fromhex("00000000 04000000 11cd82ed") + b"abcd")
    assert records.decode(b"x", 0b1001, memoryview(data)) == pages
    changed = [data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] for at in range(len(data))]
    cases = [(records, b"x", one) for one in (*changed, data[:-1], data + b"\0", data[36:] + data[:36], b"")]
    cases += [(records, b"y", data), (RecordFormat("other", LAYOUT, state=False), b"x", data)]
    for reader, name, one in [*cases, (RecordFormat("model", LAYOUT, state=True), b"x", data)]:
        with pytest.raises(BadRecordError):
            reader.decode(name, 0b1001, memoryview(one))


def test_a_range_of_bytes_names_the_records_that_it_overlaps():
    records = RecordFormat("model", LAYOUT, state=False)  # of 36, 40 and 36 bytes
    found = [records.layers_within(0b1101, *pair) for pair in ((-9, 1), (35, 37), (36, 76), (80, 999))]
    assert found == [(0b0001, 0), (0b0101, 0), (0b0100, 36), (0b1000, 76)]
