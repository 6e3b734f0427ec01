"""Memory goes to the weights once, then to the context, then to second copies, and every machine adds to it."""

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from meshmoe.library.choosing import outline_of
from meshmoe.library.recommended import recommended_model
from meshmoe.memory.division import (
    divide_memory,
    expert_memory_bytes,
    holdable_bytes,
    kv_bytes_reserved,
    missing_bytes,
)
from meshmoe.memory.machine import CONTEXT_TOKENS_WANTED
from meshmoe.memory.needs import ContextNeeds, MemoryOffer, ModelNeeds

GIB = 1 << 30


def needs_of(trunk_gib, experts_gib, head_gib, context):
    experts = int(experts_gib * GIB)
    return ModelNeeds(int(trunk_gib * GIB), experts, 4 << 20, experts, int(head_gib * GIB), context)


GEMMA = needs_of(2.4, 13.6, 0.73, ContextNeeds(262_144, 20_640, 208_000, 1600, layer_share=1 / 5))
INKLING = needs_of(1.6, 14.7, 0.4, ContextNeeds(1 << 20, 33_792, 168_960, 1600, 25_559_040, 7 / 8))
DENSE = needs_of(6.0, 9.3, 1.0, ContextNeeds(262_144, 66_560, 0, 0, 190 << 20, 1 / 16))
MODELS = st.sampled_from([GEMMA, INKLING, DENSE])


def machine(free_gib, **options):
    return MemoryOffer(int(free_gib * GIB), maps_trunk=True, **options)


def fits(needs, division):
    return not missing_bytes([node.expert_bytes for node in division.nodes], needs)


def used_bytes(needs, node):
    trunk_bytes = needs.head_bytes + node.layers_share * (needs.trunk_bytes - needs.head_bytes)
    return trunk_bytes + min(node.expert_bytes, needs.expert_bytes) + node.kv_bytes


@pytest.mark.parametrize("needs", [GEMMA, INKLING])
def test_two_machines_with_12_gib_free_give_a_coding_agent_its_context(needs):
    division = divide_memory(needs, [machine(12)] * 2)
    assert fits(needs, division) and division.context_tokens >= 64_000


MESHES = st.lists(st.floats(2, 64), min_size=1, max_size=5)


@settings(derandomize=True, deadline=None, max_examples=60)
@given(MODELS, MESHES, st.floats(2, 64))
def test_no_node_exceeds_its_memory_and_a_further_machine_takes_no_context_away(needs, sizes, added):
    offers = [machine(size) for size in sizes]
    division = divide_memory(needs, offers)
    assert fits(needs, division) == (not missing_bytes([expert_memory_bytes(one, needs) for one in offers], needs))
    for offer, node in zip(offers, division.nodes, strict=True):
        assert node.kv_bytes <= 1.01 * kv_bytes_reserved(offer, needs) or node.kv_bytes > offer.usable_bytes / 2
        if fits(needs, division) and node.expert_bytes:
            assert used_bytes(needs, node) <= offer.free_bytes
    more = divide_memory(needs, [*offers, machine(added)])
    if fits(needs, division) and min(*sizes, added) >= 8:
        assert more.context_tokens >= min(CONTEXT_TOKENS_WANTED, division.context_tokens) - 64


def test_the_context_gives_way_to_the_weights_but_not_to_second_copies():
    contexts = [divide_memory(DENSE, [machine(size)] * 2).context_tokens for size in (6, 12, 14, 20)]
    assert 0 < contexts[0] <= 16_384 < contexts[1] < CONTEXT_TOKENS_WANTED <= contexts[3]
    assert contexts == sorted(contexts)


def test_nodes_pay_for_all_layers_only_if_the_memory_suffices():
    assert all(node.layers_share < 0.7 for node in divide_memory(DENSE, [machine(14)] * 2).nodes)
    assert all(node.layers_share == 1 for node in divide_memory(DENSE, [machine(24)] * 2).nodes)


def test_a_machine_with_less_memory_than_the_trunk_takes_a_few_layers():
    assert holdable_bytes(machine(4), DENSE) > GIB
    assert 0 < divide_memory(DENSE, [machine(4), machine(64)]).nodes[0].layers_share < 0.2


def test_a_wish_for_more_context_counts_for_the_mesh_and_one_for_less_for_the_node():
    plain = machine(14)
    more, less = (msgspec.structs.replace(plain, context_tokens=tokens) for tokens in (131_072, 8192))
    assert divide_memory(GEMMA, [more, plain]).context_tokens >= 131_000
    small, usual = divide_memory(GEMMA, [less, plain]).nodes
    assert small.kv_bytes < usual.kv_bytes / 2 and small.expert_bytes > usual.expert_bytes


def test_a_machine_with_a_gpu_also_needs_only_part_of_the_trunk():
    small = machine(5, gpu_bytes=5 * GIB, kv_cache_bytes=GIB)
    assert holdable_bytes(small, DENSE) > GIB
    few, many = (divide_memory(DENSE, [small] * count) for count in (1, 3))
    assert not fits(DENSE, few) and fits(DENSE, many)
    assert many.context_tokens > few.context_tokens > 0


def test_the_default_cache_holds_a_subagent_beside_a_long_conversation():
    context = GEMMA.context
    for node in divide_memory(GEMMA, [machine(12)] * 2).nodes:
        assert node.kv_bytes >= node.layers_share * (context.blocks_bytes(60_000) + context.blocks_bytes(6000))


def with_gpu(vram_gib, free_gib=28, **options):
    return machine(free_gib, **options).with_gpus(int(vram_gib * GIB), int(vram_gib * GIB))


def test_two_gpus_of_12_gb_keep_nearly_all_of_a_dense_model_beside_the_default_context():
    two = divide_memory(DENSE, [with_gpu(10.3)] * 2)
    assert two.context_tokens == CONTEXT_TOKENS_WANTED
    assert sum(node.gpu_expert_bytes for node in two.nodes) >= 0.9 * DENSE.expert_bytes
    shorter = divide_memory(DENSE, [with_gpu(10.3, context_tokens=32_768)] * 2)
    assert sum(node.gpu_expert_bytes for node in shorter.nodes) >= 0.999 * DENSE.expert_bytes


def test_pooled_gpus_each_reserve_a_requested_context_for_their_own_layers():
    one, two = (divide_memory(GEMMA, [with_gpu(10.3, context_tokens=65_536)] * count) for count in (1, 2))
    assert min(one.context_tokens, two.context_tokens) >= 65_536
    assert two.nodes[0].kv_bytes < 0.71 * one.nodes[0].kv_bytes


@settings(derandomize=True, deadline=None, max_examples=20)
@given(MODELS, st.lists(st.tuples(st.floats(4, 96), st.floats(8, 128)), min_size=1, max_size=4))
@example(DENSE, [(4.0, 8.0), (23.0, 8.0)])
def test_only_the_default_context_pushes_weights_off_gpus_that_can_hold_them(needs, sizes):
    offers = [with_gpu(*one) for one in sizes]
    division = divide_memory(needs, offers)
    default_bytes = needs.context.size_bytes(CONTEXT_TOKENS_WANTED)
    for offer, node in zip(offers, division.nodes, strict=True):
        assert (
            0 < node.kv_bytes <= min(max(offer.free_bytes / 2, default_bytes), 1.01 * kv_bytes_reserved(offer, needs))
        )
        assert node.kv_bytes + node.gpu_expert_bytes + needs.head_bytes <= offer.vram_bytes
        has_room = offer.vram_bytes >= needs.trunk_bytes + needs.expert_bytes + default_bytes
        if has_room or (node.pooled_share < 1 and division.context_tokens > CONTEXT_TOKENS_WANTED):
            assert node.gpu_expert_bytes >= 0.999 * node.pooled_share * needs.expert_bytes


def test_a_node_that_computes_a_loop_has_room_for_all_of_its_visits():
    """Inkling 2 has six of its eight passes through full attention in its loop, which one node computes."""
    needs = outline_of(recommended_model("inkling-2-mini")).needs
    assert needs.context.share_of(0.5) == needs.context.share_of(0.25) == 7 / 8
    assert divide_memory(needs, [machine(12)] * 2).context_tokens >= 64_000


def test_a_gpu_of_8_gb_beside_one_of_12_gb_keeps_the_default_context():
    needs = outline_of(recommended_model("gemma4:26b")).needs
    assert divide_memory(needs, [with_gpu(10.8, 32)]).context_tokens == 97_784
    both = divide_memory(needs, [with_gpu(10.8, 32), with_gpu(7.2, 32)])
    assert both.context_tokens >= CONTEXT_TOKENS_WANTED
    assert all(node.pooled_share < 1 for node in both.nodes)


def test_a_gpu_with_a_small_cache_gets_only_the_layers_for_which_it_holds_the_pipelines_context():
    laptops = [machine(14)] * 2
    assert divide_memory(DENSE, laptops).context_tokens >= CONTEXT_TOKENS_WANTED
    assert divide_memory(DENSE, [with_gpu(5.4)]).context_tokens < 16_384
    together = divide_memory(DENSE, [with_gpu(5.4), *laptops])
    gpu = together.nodes[0]
    assert together.context_tokens >= CONTEXT_TOKENS_WANTED
    assert 0 < gpu.expert_bytes <= gpu.layers_share * DENSE.expert_bytes < 0.6 * DENSE.expert_bytes


def test_gpus_that_each_just_hold_the_weights_are_pooled_for_the_context():
    assert divide_memory(DENSE, [with_gpu(18)]).nodes[0].gpu_expert_bytes < DENSE.expert_bytes
    both = divide_memory(DENSE, [with_gpu(18)] * 2)
    assert both.context_tokens >= CONTEXT_TOKENS_WANTED
    assert sum(node.gpu_expert_bytes for node in both.nodes) >= DENSE.expert_bytes
    assert all(node.pooled_share == 1 for node in divide_memory(DENSE, [with_gpu(21.6)] * 2).nodes)
    asked = divide_memory(DENSE, [with_gpu(18, context_tokens=131_072)] * 2)
    assert asked.context_tokens >= 131_072
    assert sum(node.gpu_expert_bytes for node in asked.nodes) >= DENSE.expert_bytes
    large, _ = divide_memory(DENSE, [with_gpu(21.6, context_tokens=131_072)] * 2).nodes
    assert large.pooled_share == 0.5
    assert large.gpu_expert_bytes < DENSE.expert_bytes, "the routes pool only GPUs that cannot hold all experts"


@settings(derandomize=True, deadline=None, max_examples=60)
@given(MODELS, st.lists(st.floats(10, 24), min_size=2, max_size=3), st.floats(2, 10))
@example(INKLING, [10.8, 10.8], 3.5)
def test_a_smaller_gpu_takes_no_context_from_a_pool_in_any_order_of_the_nodes(needs, sizes, added):
    offers = [with_gpu(size) for size in sizes]
    before = divide_memory(needs, offers)
    after = divide_memory(needs, [*offers, with_gpu(added)])
    assert divide_memory(needs, [with_gpu(added), *offers[::-1]]).nodes == after.nodes[::-1]
    if any(node.pooled_share < 1 for node in before.nodes):
        assert after.context_tokens >= min(CONTEXT_TOKENS_WANTED, before.context_tokens) - 64
