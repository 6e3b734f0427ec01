"""Prefill and decode are priced apart, and a node's disk competes with its peers."""

from dataclasses import replace
from itertools import product

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshmoe.mesh.placement.cost.chunks import PromptCosts
from meshmoe.mesh.placement.cost.from_graph import capacities
from meshmoe.mesh.placement.cost.groups import Group, group_times, wired_team
from meshmoe.mesh.placement.cost.inputs import CHUNK_ROWS, COMPACT_SLOWER, Wires
from meshmoe.mesh.placement.cost.paging import paged_shares
from meshmoe.mesh.placement.cost.request_time import contributions, request_times
from meshmoe.mesh.placement.cost.routing import balanced_routes
from meshmoe.mesh.placement.cost.token_time import layer_costs
from meshmoe.mesh.placement.router import Router
from meshmoe.mesh.placement.search.plan import best_plan
from tests.mesh.placement.unequal_meshes import FRONT, MODEL, WHOLE, holding, machine, mesh_with

LAYER_BYTES = 30e6


BACK = range(4, 8)


def test_one_node_prefills_at_the_speed_of_its_arithmetic():
    times = request_times(mesh_with(machine(1.0)), holding(WHOLE))
    assert times.prefill_s[0] == pytest.approx(8192 * 8 * LAYER_BYTES / 10e9 / 8, rel=0.05)


def test_an_mtp_layer_makes_the_last_stage_return_every_row_of_a_prompt():
    def prefill_s(route, *, has_mtp):
        mesh = mesh_with(replace(machine(1.0), mtp_reads_prompts=has_mtp), machine(1.0))
        mesh = replace(mesh, byte_s=(1 - np.eye(2)) / 1e5)  # so slow that the link sets the pace
        chunks = PromptCosts(mesh, layer_costs(mesh, holding(WHOLE, WHOLE)), 8192).sized()
        return chunks.prefill_s(0, np.array(route), 8192)

    on_peer = [1] * 8
    assert prefill_s(on_peer, has_mtp=True) == pytest.approx(8192 * MODEL.row_bytes / 1e5, rel=0.05)
    assert prefill_s(on_peer, has_mtp=False) < prefill_s(on_peer, has_mtp=True) / 5
    ends_at_home = [1] * 4 + [0] * 4
    assert prefill_s(ends_at_home, has_mtp=True) == prefill_s(ends_at_home, has_mtp=False)


def test_a_paging_node_reads_its_disk_once_per_long_chunk_and_for_each_token():
    resident, paging = (request_times(mesh_with(machine(share)), holding(WHOLE)) for share in (1.0, 0.5))
    assert paging.prefill_s[0] - resident.prefill_s[0] == pytest.approx(8 * MODEL.total_bytes / 2 / 1e9, rel=0.1)
    assert paging.decode.token_s[0] - resident.decode.token_s[0] == pytest.approx(8 * 20e6 / 2 / 1e9, rel=0.15)


def test_prompts_that_call_only_what_fits_in_memory_read_nothing():
    narrow = np.broadcast_to(np.arange(32) < 12, (1, 8, 32)).astype(float)
    meshes = (replace(mesh_with(machine(share)), demand=narrow) for share in (1.0, 0.5))
    resident, paging = (request_times(mesh, holding(WHOLE)) for mesh in meshes)
    assert paging.prefill_s[0] == pytest.approx(resident.prefill_s[0], rel=0.01)


def test_a_member_of_a_group_reads_its_disk_even_if_another_has_the_same_experts():
    mesh = mesh_with(machine(0.5, disk_bytes_per_s=0.1e9), machine(0.52))
    wired = replace(mesh, wires=Wires(np.full((2, 2), 50e-6), np.zeros((2, 2))))
    assert group_times(wired, holding(WHOLE, FRONT), [0, 1])[FRONT].min() > 10e6 / 0.1e9


@pytest.mark.parametrize(("slower", "team"), [(3, [0, 1]), (11, [0])])
def test_a_far_slower_node_is_in_no_group(slower, team):
    mesh = mesh_with(machine(0.7), machine(0.7, 10e9 / slower))
    wired = replace(mesh, wires=Wires(np.full((2, 2), 50e-6), np.zeros((2, 2))))
    assert wired_team(wired, [0, 1]) == team
    assert wired_team(replace(wired, always_grouped=frozenset("ab")), [0, 1]) == [0, 1]


@pytest.mark.parametrize("slower", [1, 4])
def test_the_slowest_stage_sets_the_pace(slower):
    mesh = mesh_with(machine(0.52), machine(0.52, 10e9 / slower))
    stage_s = 8192 * 4 * LAYER_BYTES / 10e9 / 8 * slower
    assert stage_s < request_times(mesh, holding(FRONT, BACK)).prefill_s[0] < 1.15 * stage_s


def test_the_layers_that_a_peer_holds_are_the_ones_on_disk():
    mesh = mesh_with(machine(0.5), machine(0.5))
    assert paged_shares(mesh, holding(WHOLE, BACK)).tolist() == [[0] * 4 + [1] * 4, [0] * 8]
    assert paged_shares(mesh, holding(WHOLE, WHOLE)).sum(axis=0).tolist() == [1] * 8


def test_a_slow_disk_gets_little_of_what_does_not_fit():
    memory_bytes = np.array([MODEL.total_bytes // 4] * 2)
    capacity_bytes = capacities(MODEL, memory_bytes, np.array([True, True]), 1 / np.array([3e9, 90e6]))
    nvme_bytes, card_bytes = capacity_bytes - memory_bytes
    assert card_bytes < nvme_bytes / 30 and capacity_bytes.sum() >= MODEL.total_bytes


PC = machine(0.5, disk_bytes_per_s=0.8e9)
LAPTOP = machine(0.52, 10e9 / 6)


@pytest.mark.parametrize("home", [0, 1], ids=["at the PC", "at the laptop"])
def test_a_long_prompt_is_prefilled_by_the_pc_and_decoded_by_both(home):
    held = holding(WHOLE, FRONT)
    times = request_times(mesh_with(PC, LAPTOP), held)
    assert times.decode.at[home].tolist() == [1] * 4 + [0] * 4
    assert (times.prefill_at[home] == 0).sum() >= 6
    short = request_times(mesh_with(PC, LAPTOP, prompt_tokens=100), held)
    assert (short.prefill_at == short.decode.at).all()
    router = Router("ab"[home], WHOLE)
    routes = router.update(mesh_with(PC, LAPTOP), held, [])
    assert routes.prefill.nodes == tuple("ab"[node] for node in times.prefill_at[home])
    assert router.chunks[routes.prefill.nodes].rows(8000) > CHUNK_ROWS
    assert routes.prefill.saved_s(8192, 8192) > 0 > routes.prefill.saved_s(100, 100)
    assert routes.prefill.saved_s(30_000, 2000) < 0, "a prefix that only the usual route has is worth more"


@pytest.mark.parametrize("keeper", [0, 1], ids=["the PC", "the laptop"])
def test_a_request_keeps_its_route_if_a_node_does_not_share_its_kv_cache(keeper):
    machines = [replace(one, moves_kv=at != keeper) for at, one in enumerate([PC, LAPTOP])]
    routes = Router("a", WHOLE).update(mesh_with(*machines), holding(WHOLE, FRONT), [])
    assert routes.prefill is None
    times = request_times(mesh_with(*machines), holding(WHOLE, FRONT))
    assert (times.prefill_at == times.decode.at).all()


def test_a_gpu_does_not_speed_up_the_decode_of_experts_that_its_node_pages():
    cpu = machine(0.5, disk_bytes_per_s=1e15)
    gpu = replace(cpu, gpu_bytes=cpu.memory_bytes, gpu_s=1e-15, gpu_miss_factor=100.0)  # even routing
    meshes = (mesh_with(one, machine(0.52, 1e6)) for one in (cpu, gpu))
    on_cpu, on_gpu = (request_times(mesh, holding(WHOLE, [])) for mesh in meshes)
    # The CPU is left with half of the experts, which are two thirds of a layer.
    assert on_gpu.decode.token_s[0] == pytest.approx(on_cpu.decode.token_s[0] / 3, rel=0.15)


@pytest.mark.parametrize(("slower", "is_long"), [(1, False), (10, True)])
def test_chunks_are_long_if_they_mostly_wait_for_a_peers_experts(slower, is_long):
    held = holding(WHOLE, WHOLE)
    held[0, :, 22:] = False
    held[1, :, :22] = False
    mesh = mesh_with(machine(0.7), machine(0.7, 10e9 / slower))
    router = Router("a", WHOLE)
    routes = router.update(mesh, held, [])
    assert (routes.decode not in router.compute_bound) == is_long
    assert router.chunks[routes.decode].rows(8192) >= 256 or not is_long


@pytest.mark.parametrize(("row_share", "rows"), [(1 / 300, 2048), (1 / 8, 512), (1.0, 128)])
def test_chunks_grow_while_that_saves_reading_and_a_layer_stays_short(row_share, rows):
    router = Router("a", WHOLE)
    routes = router.update(mesh_with(replace(machine(1.0), row_share=row_share)), holding(WHOLE), [])
    assert router.chunks[routes.decode].rows(8192) == rows


def test_a_groups_chunks_are_larger_because_its_layers_are_shorter():
    mesh = mesh_with(*[replace(machine(1.0), row_share=1.0)] * 2)
    mesh = replace(mesh, wires=Wires(np.full((2, 2), 1e-5), np.full((2, 2), 1e-10)))
    alone = PromptCosts(mesh, layer_costs(mesh, holding(WHOLE, WHOLE), []), 8192)
    grouped = PromptCosts(mesh, layer_costs(mesh, holding(WHOLE, WHOLE), [Group((0, 1), range(8))]), 8192)
    route = np.zeros(8, np.int64)
    assert [prompt.allowed(0, route)[-1].rows for prompt in (alone, grouped)] == [128, 256]


def test_a_prompt_stays_where_its_kv_cache_would_take_too_long_to_move():
    times = request_times(mesh_with(PC, LAPTOP, rate_bytes_per_s=0.1e6), holding(WHOLE, FRONT))
    assert (times.prefill_at == times.decode.at).all()


def test_equal_machines_share_a_long_prompt_although_each_decodes_alone():
    times = request_times(mesh_with(machine(1.0), machine(1.0)), holding(WHOLE, WHOLE))
    assert times.decode.at.tolist() == [[0] * 8, [1] * 8]
    assert times.prefill_at.sum(axis=1).tolist() == [4, 4]


def test_a_node_whose_kv_cache_is_slow_to_copy_hides_no_route_through_the_others():
    mesh = mesh_with(*[machine(1.0)] * 3)
    byte_s = mesh.byte_s.copy()
    byte_s[2, :2] = 1 / 0.5e6
    three = request_times(replace(mesh, byte_s=byte_s), holding(WHOLE, WHOLE, WHOLE))
    two = request_times(mesh.part([0, 1]), holding(WHOLE, WHOLE))
    assert three.prefill_s[0] == pytest.approx(two.prefill_s[0])
    assert sorted(three.prefill_at[0]) == [0] * 4 + [1] * 4


@settings(max_examples=30, deadline=None, derandomize=True)
@given(st.integers(0, 10_000))
def test_a_balanced_route_is_close_to_the_best_one_in_its_order(seed):
    rng = np.random.default_rng(seed)
    layer_s = rng.uniform(1, 4, (3, 1)) * rng.uniform(0.8, 1.2, (3, 6))
    hop_s = 0.01 * (1 - np.eye(3))

    def pace_s(route):
        return np.bincount(route, layer_s[route, range(6)]).max()

    best_s = min(pace_s(list(route)) for route in product(range(3), repeat=6) if list(route) == sorted(route))
    assert min(map(pace_s, balanced_routes(0, hop_s, layer_s, range(3)))) <= 3 ** (1 / 8) * best_s


def test_a_node_that_does_not_help_is_named_with_the_reason():
    fast = machine(0.5, disk_bytes_per_s=5e9)
    found = contributions(mesh_with(fast, machine(0.52, 10e9 / 20)), holding(WHOLE, FRONT), 0)
    assert found.unused == {"b": "it takes 20.0× as long as a to decode a layer"}
    assert found.without["b"] == pytest.approx(found.together, rel=0.05)


def test_a_slow_node_that_serves_only_its_own_users_is_named_too():
    mesh = mesh_with(machine(1.0), machine(1.0, 10e9 / 4), rate_bytes_per_s=0.01e6)
    assert request_times(mesh, holding(WHOLE, WHOLE)).decode.at[1].tolist() == [1] * 8
    assert list(contributions(mesh, holding(WHOLE, WHOLE), 0).unused) == ["b"]


def slowed(one, factor=5.0):
    return replace(one, read_s=factor * one.read_s, slowdown=factor)


def test_no_weights_cross_the_network_to_avoid_a_node_that_is_slow_for_now():
    half = replace(machine(0.52), disk_s=np.inf)
    mesh = mesh_with(half, slowed(half), half)
    current = holding(FRONT, BACK, FRONT)
    assert (best_plan(mesh, current, np.random.default_rng(0))[0] == current).all()
    assert best_plan(replace(mesh, slowed={}), current, np.random.default_rng(0))[1] > 0.3


def test_a_slowed_node_does_not_hold_up_a_plan_that_is_better_anyway():
    half = replace(machine(0.52), disk_s=np.inf)
    mesh = mesh_with(half, half, slowed(replace(half, read_s=20 * half.read_s)))
    held, gain = best_plan(mesh, holding(FRONT, FRONT, BACK), np.random.default_rng(0))
    assert gain > 0.5 and held[:2].any(axis=0).all()


def test_without_a_node_the_others_page_its_experts_if_they_can():
    half = machine(0.52)
    found = contributions(mesh_with(half, half), holding(FRONT, BACK), 0)
    assert not found.unused
    assert found.without["b"].token_s > 2 * found.together.token_s
    assert found.without["b"].first_token_s > 2 * found.together.first_token_s
    diskless = replace(half, disk_s=np.inf)
    assert contributions(mesh_with(diskless, diskless), holding(FRONT, BACK), 0).without == {"b": None}


@pytest.mark.parametrize(("memory", "compact_part"), [(1.0, 0.0), (0.75, 0.5), (0.5, 1.0), (0.25, 1.0)])
def test_compact_experts_cost_time(memory, compact_part):
    usual_s = mesh_with(machine(1.0)).expert_s[0]
    compact_s = mesh_with(replace(machine(memory), compact_share=0.5)).expert_s[0]
    assert compact_s == pytest.approx(usual_s * (1 + (COMPACT_SLOWER - 1) * compact_part), rel=0.02)
