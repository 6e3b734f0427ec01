"""GPUs pool their memory, get large chunks, and are sent nothing that they would refuse."""

from dataclasses import replace

import numpy as np
import pytest

from meshmoe.mesh.placement.cost.gpu_memory import expert_times, usual_miss_shares
from meshmoe.mesh.placement.cost.request_time import request_times
from meshmoe.mesh.placement.router import Router
from meshmoe.node.measure.gpu_misses import GpuMisses
from meshmoe.planning.responses import load_exchanges
from tests.mesh.placement.unequal_meshes import FRONT, MODEL, WHOLE, holding, machine, mesh_with, pc
from tests.planning.simulated_gpu import SimulatedGpu

BACK = range(4, 8)


def chunk_rows(*machines, tokens=32_000):
    router = Router("a", WHOLE)
    routes = router.update(mesh_with(*machines), holding(FRONT, BACK), [])
    assert set(routes.decode) == {"a", "b"}
    return router.chunks[routes.decode].rows(tokens)


def test_second_copies_in_ram_cost_no_time():
    spare = request_times(mesh_with(pc(0.52), pc(0.52)), holding(WHOLE, WHOLE))
    tight = request_times(mesh_with(pc(0.52, 0.52), pc(0.52, 0.52)), holding(FRONT, BACK))
    assert spare.decode.at.tolist() == tight.decode.at.tolist()
    assert spare.decode.token_s == pytest.approx(tight.decode.token_s)
    assert spare.prefill_s == pytest.approx(tight.prefill_s)


def test_each_node_expects_other_layers_on_its_gpu():
    routers = [Router(name, WHOLE) for name in "ab"]
    for router in routers:
        router.update(mesh_with(pc(0.5), pc(0.5)), holding(WHOLE, WHOLE), [])
    assert [router.gpu_shares for router in routers] == [(1,) * 4 + (0,) * 4, (0,) * 4 + (1,) * 4]


def test_nodes_that_page_keep_the_same_layers_in_ram_and_on_the_gpu():
    costs = request_times(mesh_with(pc(0.25, 0.5), pc(0.25, 0.5)), holding(WHOLE, WHOLE)).costs
    by_node = sorted(zip(costs.paged.tolist(), costs.on_gpu.tolist(), strict=True))
    assert by_node == [([0] * 4 + [1] * 4, [0.5] * 4 + [0] * 4), ([1] * 4 + [0] * 4, [0] * 4 + [0.5] * 4)]


def test_a_node_leaves_layers_that_are_in_its_ram_to_a_peers_gpu_for_a_small_gain():
    held = holding(WHOLE, WHOLE)
    home = replace(pc(0.05), read_s=1 / 200e9)
    mesh = mesh_with(home, pc(1.0))
    alone_s = request_times(mesh_with(home), holding(WHOLE)).decode.token_s[0]
    away_s = request_times(mesh, held).decode.token_s[1]
    hop_s = (0.85 * alone_s - away_s) / 2 * (1 - np.eye(2))
    assert request_times(replace(mesh, hop_s=hop_s), held).decode.at[0].tolist() == [1] * 8


def test_gpus_are_not_pooled_over_a_link_that_costs_more():
    times = request_times(mesh_with(pc(0.5), pc(0.5), rate_bytes_per_s=0.1e6), holding(WHOLE, WHOLE))
    assert times.decode.at.tolist() == [[0] * 8, [1] * 8]
    assert np.allclose(times.costs.on_gpu, 0.5)


def test_a_pipeline_gets_large_chunks_if_its_gpus_copy_experts_from_ram():
    assert chunk_rows(pc(0.1, 0.52), pc(0.1, 0.52)) == 4096
    whole = pc(0.52, 0.52)
    assert chunk_rows(whole, whole, tokens=1000) < chunk_rows(whole, whole), "the second node starts sooner"
    assert chunk_rows(machine(0.52), machine(0.52)) <= 1024


@pytest.mark.parametrize("limited", [0, 1], ids=["the home node", "the peer"])
@pytest.mark.parametrize("rows_max", [256, 700])
def test_no_chunk_is_larger_than_a_node_of_its_route_accepts(limited, rows_max):
    machines = [pc(0.1, 0.52, rows_max=rows_max if at == limited else 4096) for at in range(2)]
    assert rows_max / 2 < chunk_rows(*machines) <= rows_max


@pytest.mark.parametrize(("kv_tokens", "node"), [(16_384, "b"), (4096, "a")])
def test_no_route_goes_through_a_peer_whose_kv_cache_is_too_small(kv_tokens, node):
    mesh = mesh_with(machine(1.0), pc(1.0, kv_tokens=kv_tokens))
    routes = Router("a", WHOLE).update(mesh, holding(WHOLE, WHOLE), [])
    assert set(routes.decode) == {node} and routes.prefill is None


def missed_share(on_gpu, model=MODEL, **changes):
    """The share of the calls that the cost model gives to the CPU beside a very fast GPU."""
    mesh = mesh_with(pc(on_gpu, gpu_s=1e-15, **changes), model=model)
    return expert_times(mesh, np.full((1, 8), on_gpu))[0, 0] / mesh.gpus.cpu_expert_s[0]


def test_the_misses_of_a_gpu_follow_its_measurement_up_to_those_of_fixed_experts():
    usual = missed_share(0.5)
    assert usual < 0.15
    assert missed_share(0.5, gpu_miss_factor=2.0) == pytest.approx(2 * usual)
    assert missed_share(0.5, gpu_miss_factor=100.0) == pytest.approx(0.5, abs=0.05)


def test_the_more_experts_a_token_calls_the_more_of_them_miss():
    missed = [missed_share(0.5, replace(MODEL, top_k=top_k)) for top_k in (2, 4, 8, 32)]
    assert missed == sorted(set(missed))
    assert missed[-1] == pytest.approx(0.5)


def test_the_routes_and_the_gpus_own_policy_leave_each_other_alone():
    """Each GPU keeps the layers that its router expects. What it measures there does not change the routes."""
    routers = [Router(name, WHOLE) for name in "ab"]
    gpus = [SimulatedGpu(8, 32, 0.25) for _ in routers]
    misses = [GpuMisses() for _ in routers]
    tokens = np.concatenate([one.response[:, :8, :2] for one in load_exchanges("granite-3.1-1b").values()])
    plans = set()
    for minute in range(4):
        mesh = mesh_with(*(pc(0.25, gpu_miss_factor=one.miss_percent / 100) for one in misses))
        for name, router, gpu, own in zip("ab", routers, gpus, misses, strict=True):
            is_here = np.array(router.update(mesh, holding(WHOLE, WHOLE), []).decode) == name
            plans.add((name, router.routes.decode, router.gpu_shares))
            gpu.policy.expect(router.gpu_shares)
            expected = float(usual_miss_shares(MODEL, np.array(max(router.gpu_shares))))
            for second in range(60 * minute, 60 * minute + 60):
                tally = gpu.step(np.where(is_here[:, None], tokens[second], -1)[None])
                own.add(1 - tally.miss_share, expected, second)
            assert is_here.sum() == 4
            assert not gpu.inside[~is_here].any()
    assert len(plans) == len(routers)
    assert all(one.miss_percent != 100 for one in misses)


@pytest.mark.parametrize("disk_bytes_per_s", [0.1e9, 3e9])
def test_a_gpu_that_holds_every_expert_needs_no_peer_for_its_lack_of_ram(disk_bytes_per_s):
    one = pc(1.0, 0.55, disk_s=1 / disk_bytes_per_s)
    mesh = mesh_with(one, one)
    assert mesh.capacity_bytes.tolist() == [MODEL.total_bytes] * 2
    routes = Router("a", WHOLE).update(mesh, holding(WHOLE, WHOLE), [])
    assert (set(routes.decode), routes.paging) == ({"a"}, set())
