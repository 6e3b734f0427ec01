"""Which spare routes a node has, and which route a request takes."""

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshmoe.mesh.gossip.values import Grouping
from meshmoe.mesh.placement.router import Router
from meshmoe.routes.balance import Balancer, RouteLoad, RouteOffer, RouteSpeed
from tests.mesh.placement.unequal_meshes import FRONT, MODEL, WHOLE, holding, machine, mesh_with

SPEED = RouteSpeed(prefill_s=0.01, token_s=0.1, further_s=0.05)
TWO = {"usual": RouteOffer(SPEED), "spare": RouteOffer(SPEED)}
BACK = range(4, 8)


def routes_of(machines, held, router=None):
    router = router or Router("a", WHOLE)
    router.update(mesh_with(*machines), held, [])
    return ["".join(nodes) for nodes in router.speeds]


def digests(name, blocks):
    return [f"{name} {at}".encode() for at in range(blocks)]


def test_each_node_that_holds_the_model_is_a_route():
    assert routes_of([machine(1.0)] * 3, holding(WHOLE, WHOLE, WHOLE)) == ["a" * 8, "b" * 8, "c" * 8]


def test_two_pipelines_are_two_routes():
    usual, spare = routes_of([machine(0.52)] * 4, holding(FRONT, BACK, FRONT, BACK))
    assert {*usual, *spare} == set("abcd") and not set(usual) & set(spare)


def test_a_node_that_would_call_remote_experts_is_no_route():
    assert routes_of([machine(1.0), machine(0.52)], holding(WHOLE, FRONT)) == ["a" * 8]


@pytest.mark.parametrize(
    ("last", "held", "kv_tokens", "overflow"),
    [
        (machine(1.0), (WHOLE, WHOLE, WHOLE), (1000, 1000, 1000), []),
        (machine(1.0, 1e9), (WHOLE, WHOLE, WHOLE), (1000, 2000, 4000), [{"b"}, {"c"}]),
        (machine(1.0), (WHOLE, FRONT, BACK), (1000, 2000, 2000), [{"b", "c"}]),
    ],
)
def test_each_overflow_route_is_the_fastest_with_larger_kv_caches(last, held, kv_tokens, overflow):
    mesh = replace(mesh_with(machine(1.0), machine(1.0), last), kv_tokens=np.array(kv_tokens))
    router = Router("a", WHOLE)
    router.update(mesh, holding(*held), [])
    assert list(map(set, router.overflow)) == overflow


def test_a_far_slower_node_is_no_route():
    assert routes_of([machine(1.0), machine(1.0, 1e9)], holding(WHOLE, WHOLE)) == ["a" * 8]


def test_a_slow_home_node_is_a_spare_route_of_its_own_requests():
    assert routes_of([machine(1.0, 5e9), machine(1.0)], holding(WHOLE, WHOLE)) == ["b" * 8, "a" * 8]


@pytest.mark.parametrize(("peer_bytes_per_s", "is_at_home"), [(10e9, False), (6e9, False), (4.5e9, True)])
def test_the_last_node_computes_the_output_head_unless_it_is_far_slower(peer_bytes_per_s, is_at_home):
    model = replace(MODEL, head_bytes=260_000_000, vocabulary=150_000)
    mesh = mesh_with(machine(1.0), machine(1.0, peer_bytes_per_s), model=model)
    router = Router("a", WHOLE)
    router.update(mesh, holding(WHOLE, WHOLE), [])
    assert ("b",) * 8 in router.speeds
    assert (("b",) * 8 in router.home_heads) == is_at_home
    assert all(nodes[-1] == "b" for nodes in router.home_heads)


def leading(held, *, always=False):
    """Return the router of a node that leads a group of all nodes."""
    mesh = mesh_with(*[machine(1.0)] * len(held), rate_bytes_per_s=1e9, exchange=(40e-6, 1e-9))
    mesh = replace(mesh, always_grouped=frozenset(mesh.nodes if always else ()))
    router = Router("a", WHOLE)
    router.update(mesh, held, [Grouping((), 1 << 30, members=mesh.nodes, begin=0, end=8)])
    return router


def test_a_group_decodes_while_its_members_are_a_pipeline_for_long_prompts_and_copies_for_bursts():
    router = leading(holding(WHOLE, WHOLE, WHOLE, WHOLE))
    assert list(router.speeds) == [("a",) * 8]
    assert [nodes[0] for nodes in router.ungrouped_speeds] == list("abcd")
    assert router.speeds[("a",) * 8].token_s < router.ungrouped_speeds[("a",) * 8].token_s
    assert "".join(router.routes.prefill.nodes) == "aabbccdd" and router.prefill_bypasses_group


def test_a_group_is_not_bypassed_if_it_is_forced_or_its_members_share_each_layer():
    halves = holding(WHOLE, WHOLE)
    halves[0, :, :16] = False
    halves[1, :, 16:] = False
    for router in (leading(halves), leading(holding(WHOLE, WHOLE), always=True)):
        assert not router.ungrouped_speeds and not router.prefill_bypasses_group


def test_noise_does_not_change_a_spare_route():
    router = Router("a", WHOLE)
    held = holding(WHOLE, range(6), range(2, 8))
    found = set()
    for noise in (0.9, 1.1, 0.9):
        noisy = replace(machine(0.8), read_s=noise * machine(0.8).read_s)
        found.add(tuple(routes_of([machine(1.0), noisy, machine(0.8)], held, router)))
    assert [len(routes) for routes in found] == [2]


def test_a_lone_request_takes_the_usual_route():
    nearly = {"usual": RouteOffer(SPEED), "spare": RouteOffer(SPEED._replace(token_s=0.098))}
    assert Balancer(32).choose(nearly, {}, [], 10, 100).route == "usual"


def test_a_request_avoids_the_work_of_other_nodes():
    offers = TWO | {"usual": RouteOffer(SPEED, RouteLoad(1, 0))}
    assert Balancer(32).choose(offers, {}, [], 10, 100).route == "spare"


@given(blocks=st.integers(30, 2000), route=st.sampled_from(list(TWO)))
def test_a_conversation_stays_with_its_cache_beside_another_request(blocks, route):
    balancer = Balancer(32)
    balancer.remember(route, digests("chat", blocks))
    assert (
        balancer.choose(TWO, {route: RouteLoad(1, 100)}, digests("chat", blocks + 1), 32 * blocks + 40, 100).route
        == route
    )


def test_a_short_conversation_does_not_wait_for_a_long_prompt():
    balancer = Balancer(32)
    balancer.remember("usual", digests("chat", 4))
    assert balancer.choose(TWO, {"usual": RouteLoad(1, 20_000)}, digests("chat", 5), 170, 100).route == "spare"


@pytest.mark.parametrize(
    ("copy_s", "is_computed", "choice"),
    [(1e-4, True, ("spare", 3200)), (1e-4, False, ("usual", 3200)), (0.1, True, ("usual", 3200))],
    ids=["cached", "not computed yet", "slow link"],
)
def test_a_common_prefix_is_copied_to_an_idle_route_if_that_is_faster(copy_s, is_computed, choice):
    balancer = Balancer(32)
    balancer.remember("usual", digests("system", 100), is_computed=is_computed)
    offers = dict.fromkeys(TWO, RouteOffer(SPEED._replace(copy_s=copy_s)))
    assert balancer.choose(offers, {"usual": RouteLoad(2, 100)}, digests("system", 100), 3250, 100) == choice


@pytest.mark.parametrize(("later", "cached"), [(16_000, 384), (16_384, 0)])
def test_old_prefixes_are_forgotten_from_their_end(later, cached):
    balancer = Balancer(1)
    balancer.remember("usual", digests("old", 1000))
    balancer.remember("usual", digests("new", later))
    assert balancer.cached_tokens("usual", digests("old", 1000)) == cached


def test_a_burst_is_halved_although_one_of_two_equal_nodes_has_measured_a_slow_prefill():
    offers = {
        "usual": RouteOffer(RouteSpeed(0.0230, 0.0769, 0.0298)),
        "spare": RouteOffer(RouteSpeed(0.0306, 0.0844, 0.0329)),
    }
    counts = dict.fromkeys(offers, 0)
    for _ in range(6):
        loads = {route: RouteLoad(count, 128 * count) for route, count in counts.items()}
        counts[Balancer(32).choose(offers, loads, [], 128, 48).route] += 1
    assert counts == {"usual": 3, "spare": 3}
