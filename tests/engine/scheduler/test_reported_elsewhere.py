"""Failures of scheduling and load balancing that users of other servers have reported, tried in virtual time."""

import json
from dataclasses import replace
from itertools import pairwise

import pytest
import trio

from meshmoe.engine.generation import GenerationRequest, SamplingParams, TokenEvent
from meshmoe.sharing.drivers.routes import pipelines_of
from tests.engine.scheduler.virtual_mesh import FAST_CPU, burst_of, note_tokens, tokens
from tests.engine.support import complete
from tests.sharing.remote.pipelines import in_chunks_of

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("engine simulation")]

MESHES = pytest.mark.parametrize("nodes", [1, 2], ids=["one node", "two copies"])


@pytest.fixture
def run(on_a_mesh):
    return lambda case, nodes, **more: on_a_mesh(case, [1] * nodes, FAST_CPU, with_prefill_route=True, **more)


async def timed(engine, prompt, max_tokens=1):
    began_s = trio.current_time()
    await complete(engine, prompt, max_tokens=max_tokens, ignore_eos=True)
    return trio.current_time() - began_s


def arriving(prompts, apart_s, max_tokens=1):
    """Return a case whose result is the time until all of these requests have ended."""

    async def case(engine, _mesh):
        began_s = trio.current_time()
        async with trio.open_nursery() as nursery:
            for prompt in prompts:
                nursery.start_soon(timed, engine, prompt, max_tokens)
                await trio.sleep(apart_s)
        return trio.current_time() - began_s

    return case


def use_only_a_pipeline(engine):
    backend = engine.backend
    backend.routes = replace(backend.routes, offers={}, prefill=None, usual=pipelines_of("n0", ["n0", "n1", "n1"]))


@MESHES
def test_a_short_request_does_not_wait_for_a_long_prefill(run, nodes):
    async def case(engine, _mesh):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(timed, engine, tokens(0, 1400))
            await trio.sleep(0.5)
            took_s = await timed(engine, tokens(1, 16))
            nursery.cancel_scope.cancel()
        return took_s

    assert run(case, nodes) < 0.7


@MESHES
@pytest.mark.parametrize("after_s", [0.0, 2.0], ids=["from its start", "later"])
def test_a_steady_stream_of_prompts_does_not_starve_a_response(run, nodes, after_s):
    async def case(engine, mesh):
        times_s = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(note_tokens, engine, times_s, 1000)
            await trio.sleep(after_s)
            await arriving([tokens(seed, 250) for seed in range(2, 22)], 0.1)(engine, mesh)
            nursery.cancel_scope.cancel()
        return max(later - earlier for earlier, later in pairwise([*times_s, trio.current_time()]))

    assert run(case, nodes) < 0.7


@MESHES
def test_a_cached_conversation_is_admitted_beside_a_response_and_a_long_prefill(run, nodes):
    """It waits for one chunk, which may take 0.1 s in each of three layers at half speed, and shares no other."""

    async def case(engine, _mesh):
        history = tokens(5, 1400)
        await timed(engine, history)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(note_tokens, engine, [], 1000)
            await trio.sleep(2)
            nursery.start_soon(timed, engine, tokens(0, 1400))
            await trio.sleep(0.5)
            took_s = await timed(engine, history + tokens(6, 20))
            nursery.cancel_scope.cancel()
        return took_s

    assert run(case, nodes) < 0.9


def test_cancelling_requests_in_a_pipeline_harms_no_other_and_leaks_no_block(run):
    burst = burst_of(2, 200, 30)

    async def cancelled(engine, seed):
        with trio.move_on_after(0.07 * seed):
            await timed(engine, tokens(seed + 10, 400), 100)

    async def case(engine, mesh):
        use_only_a_pipeline(engine)
        async with trio.open_nursery() as nursery:
            for seed in range(1, 16):
                nursery.start_soon(cancelled, engine, seed)
            _, found = await burst(engine, mesh)
        await trio.sleep(2)
        pools = [node.engine.backend.blocks for node in mesh.members.values()]
        return found, [pool.used_bytes + pool.lent_bytes for pool in pools]

    assert run(case, 2) == (run(burst, 1)[1], [0, 0])


def test_chunked_prompts_end_in_a_pipeline_that_has_room_for_only_one(run):
    burst = burst_of(3, 600, 8)

    async def case(engine, mesh):
        use_only_a_pipeline(engine)
        mesh.publishes_budgets = True
        mesh.changed()
        return await burst(engine, mesh)

    assert run(case, 2, blocks=16)[1] == run(burst, 1)[1]


@pytest.mark.parametrize("route", ["a pipeline", "a spare route"])
def test_a_schema_is_followed_wherever_the_last_layer_runs(run, route):
    choices = ["one of a few", "another"]

    async def case(engine, mesh):
        if route == "a pipeline":
            use_only_a_pipeline(engine)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(note_tokens, engine, [], 1000)
            await trio.sleep(0.5)
            result = await complete(engine, "Choose: ", max_tokens=30, json_schema=json.dumps({"enum": choices}))
            assert engine.recent_routes[-1].choices[-1].pipelines
            nursery.cancel_scope.cancel()
        return json.loads(result.text)

    assert run(case, 2) in choices


@MESHES
def test_clients_that_stop_reading_do_not_keep_others_from_being_served(run, nodes):
    async def stalled(engine, seed):
        sampling = SamplingParams(max_tokens=500, ignore_eos=True)
        async with engine.generate(GenerationRequest(prompt_ids=tokens(seed, 64), sampling=sampling)):
            await trio.sleep_forever()

    async def case(engine, mesh):
        idle_s = await arriving([tokens(seed, 64) for seed in range(20, 28)], 0.0, 30)(engine, mesh)
        async with trio.open_nursery() as nursery:
            for seed in range(8):
                nursery.start_soon(stalled, engine, seed)
            await trio.sleep(10)
            took_s = await arriving([tokens(seed, 64) for seed in range(30, 38)], 0.0, 30)(engine, mesh)
            nursery.cancel_scope.cancel()
        return took_s / idle_s

    assert run(case, nodes) < 2


def test_the_progress_of_chunks_in_flight_waits_for_a_client_that_has_stopped_reading(run):
    prompt = tokens(1, 800)

    async def alone(engine, _mesh):
        result = await complete(engine, prompt, max_tokens=4, ignore_eos=True)
        return result.ids

    async def case(engine, _mesh):
        use_only_a_pipeline(engine)
        backend = engine.backend
        route = backend.routes.usual
        backend.routes = replace(backend.routes, costs={route: in_chunks_of(16, route)})
        sampling = SamplingParams(max_tokens=4, ignore_eos=True)
        async with engine.generate(GenerationRequest(prompt_ids=prompt, sampling=sampling, progress=True)) as events:
            await trio.sleep(10)
            found = [event async for event in events]
        assert len(found) > engine.limits.events_max + backend.routes.costs[route].in_flight_max
        return [event.token_id for event in found if isinstance(event, TokenEvent)]

    assert run(case, 2) == run(alone, 1)


@pytest.mark.parametrize(("count", "apart_s"), [(2, 0.3), (6, 0.3), (6, 0.0)])
def test_long_prompts_with_one_token_each_use_all_nodes(run, count, apart_s):
    case = arriving([tokens(seed, 1400) for seed in range(count)], apart_s)
    assert run(case, 1) / run(case, 3) > 2.3


def test_long_responses_to_one_new_prompt_do_not_collapse_onto_one_node(run):
    async def case(engine, mesh):
        async with trio.open_nursery() as nursery:
            prompts = [tokens(0, 256) + tokens(seed, 8) for seed in range(1, 25)]
            nursery.start_soon(arriving(prompts, 0.0, 256), engine, mesh)
            await trio.sleep(3)
            load = engine.routed_load("n0")
            nursery.cancel_scope.cancel()
        return [load[name].requests for name in ("n0", "n1")]

    assert run(case, 2) == [12, 12]


def test_prompts_that_arrive_together_compute_their_common_prefix_once_in_a_pipeline(run):
    shared = []

    async def one(engine, seed):
        result = await complete(engine, tokens(0, 256) + tokens(seed, 8), max_tokens=1)
        shared.append(result.finish.stats.shared_tokens)

    async def case(engine, _mesh):
        use_only_a_pipeline(engine)
        async with trio.open_nursery() as nursery:
            for seed in range(1, 7):
                nursery.start_soon(one, engine, seed)

    run(case, 2)
    assert sorted(shared) == [0] + [256] * 5


def test_a_new_prompt_goes_to_the_idle_node_although_that_has_the_larger_cache(run):
    async def case(engine, mesh):
        await burst_of(6, 500, 1)(engine, mesh)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(note_tokens, engine, [], 1000)
            await trio.sleep(1)
            await timed(engine, tokens(30, 200), 8)
            nursery.cancel_scope.cancel()
            return engine.recent_routes[-1].choices[-1].pipelines

    assert run(case, 2) == pipelines_of("n0", ["n1"] * 3)


def test_a_node_that_has_failed_once_is_used_again(run):
    async def case(engine, mesh):
        async def burst(first):
            return await arriving([tokens(first + seed, 300) for seed in range(4)], 0.0, 8)(engine, mesh)

        before_s = await burst(0)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(burst, 10)
            await trio.sleep(0.3)
            mesh.network.cut("n0", "n1", 1.0)
        assert engine.backend.health._nodes or engine.backend.health._routes
        await trio.sleep(70)
        return await burst(20) / before_s

    assert run(case, 2) < 1.1


def test_concurrent_long_prompts_take_about_as_long_as_one_after_the_other(run):
    prompts = [tokens(seed, 1400) for seed in range(4)]

    async def in_turn(engine, _mesh):
        return sum([await timed(engine, prompt, 64) for prompt in prompts])

    assert run(arriving(prompts, 0.0, 64), 1) < 1.1 * run(in_turn, 1)
