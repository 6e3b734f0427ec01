"""A route is blamed, and counts load, only where a request really runs. Virtual time."""

from collections import Counter
from dataclasses import replace
from itertools import pairwise

import pytest
import trio

from meshmoe.routes.balance import RouteOffer, RouteSpeed
from meshmoe.sharing.drivers.routes import pipelines_of
from tests.engine.scheduler.virtual_mesh import CPU, note_tokens, tokens

pytestmark = pytest.mark.xdist_group("engine simulation")

LAPTOP_AND_TWO_DESKTOPS = [50, 1, 1]


def route(engine, name):
    return pipelines_of("n0", [name] * len(engine.backend.sizes.moe))


def offer(engine, *names):
    """Offer these machines as routes, the first as the usual one."""
    layer_s, row_share = CPU
    offers = {}
    for name in (*names, "n0"):
        step_s = len(engine.backend.sizes.moe) * layer_s * LAPTOP_AND_TWO_DESKTOPS[int(name[1])]
        speed = RouteSpeed(row_share * step_s, (1 + row_share) * step_s, row_share * step_s, 1e-5)
        offers[route(engine, name)] = RouteOffer(speed)
    engine.backend.routes = replace(engine.backend.routes, usual=route(engine, names[0]), offers=offers)


def running(engine):
    return Counter({name: int(load.requests) for name, load in engine.routed_load("n0").items()})


async def begin_responses(nursery, engine, seeds, prompt_tokens):
    """Start long responses, and return the times of their tokens once each has one."""
    times_s = [[] for _ in seeds]
    for seed, own_s in zip(seeds, times_s, strict=True):
        nursery.start_soon(note_tokens, engine, own_s, 900, tokens(seed, prompt_tokens))
    while not all(times_s):
        await trio.sleep(0.5)
    return times_s


@pytest.mark.parametrize("count, after_s", [(6, 0.25), (2, 3)], ids=["during a move", "beside an idle route"])
def test_a_crash_does_not_blame_the_route_to_which_requests_are_moving(on_a_mesh, count, after_s):
    async def case(engine, mesh):
        offer(engine, "n1")
        async with trio.open_nursery() as nursery:
            await begin_responses(nursery, engine, range(count), 100)
            offer(engine, "n1", "n2")
            await trio.sleep(after_s)
            mesh.network.detach("n1")
            mesh.members["n1"].life.cancel()
            await trio.sleep(1)
            mesh.declare_dead("n1")
            offer(engine, "n2")
            await trio.sleep(5)
            assert engine.backend.health.avoided(trio.current_time()).routes == {route(engine, "n1")}
            assert running(engine) == {"n2": count}
            nursery.cancel_scope.cancel()

    on_a_mesh(case, LAPTOP_AND_TWO_DESKTOPS)


def test_responses_whose_kv_cache_cannot_be_copied_count_where_they_are(on_a_mesh):
    async def case(engine, mesh):
        for node in mesh.members.values():
            node.engine.backend.remote_cache._source._offers = False
        offer(engine, "n1")
        async with trio.open_nursery() as nursery:
            await begin_responses(nursery, engine, range(6), 200)
            offer(engine, "n1", "n2")
            await trio.sleep(6)
            for seed in range(6, 11):
                await begin_responses(nursery, engine, [seed], 16)
            assert running(engine) == {"n1": 6, "n2": 5}
            nursery.cancel_scope.cancel()

    on_a_mesh(case, LAPTOP_AND_TWO_DESKTOPS)


def test_steps_that_wait_for_a_slow_peer_do_not_delay_a_request_on_another_route(on_a_mesh):
    async def case(engine, mesh):
        offer(engine, "n1")
        async with trio.open_nursery() as nursery:
            mesh.network.delay("n1", "n0", 8)
            for seed in range(3):
                nursery.start_soon(note_tokens, engine, [], 4, tokens(seed, 600))
            await trio.sleep(1)
            offer(engine, "n2")
            times_s = [trio.current_time()]
            await note_tokens(engine, times_s, 16)
            nursery.cancel_scope.cancel()
        return max(later - earlier for earlier, later in pairwise(times_s))

    assert on_a_mesh(case, LAPTOP_AND_TWO_DESKTOPS) < 1
