"""A burst at one node uses every node that holds the model, and large chunks hold up nobody.

The real router, scheduler and layer servers run in virtual time.
"""

import math
from dataclasses import replace
from functools import partial
from itertools import pairwise
from random import Random

import pytest
import trio

from meshmoe.engine.generation import GenerationRequest, SamplingParams, TokenEvent
from meshmoe.engine.runtime import job as job_module
from meshmoe.engine.scheduler import kv_transfers, route_queues, step_planner
from meshmoe.engine.scheduler.scheduler import Scheduler
from meshmoe.routes.stages import CHUNK_LAYER_S
from meshmoe.sharing.drivers.routes import pipelines_of
from meshmoe.sharing.remote.kv.exchange import KvExchange
from meshmoe.sharing.remote.server import Server
from tests.engine.scheduler.virtual_mesh import CPU, FAST_CPU, GPU, burst_of, note_tokens, tokens
from tests.engine.support import complete
from tests.sharing.remote.pipelines import in_chunks_of

pytestmark = pytest.mark.xdist_group("engine simulation")  # They share their models.


@pytest.mark.slow
@pytest.mark.parametrize("device", [CPU, GPU], ids=["CPU", "GPU"])
@pytest.mark.parametrize("count", [2, 3, 5, 8])
def test_equal_nodes_serve_a_burst_nearly_as_many_times_as_fast(on_a_mesh, count, device):
    alone_s, expected = on_a_mesh(burst_of(4 * count, 512, 4), device=device)
    together_s, found = on_a_mesh(burst_of(4 * count, 512, 4), [1] * count, device)
    assert found == expected
    assert alone_s / together_s >= 0.8 * count


@pytest.mark.parametrize("peer", ["correct", "too slow for the head", "one token too few", "no such token"])
def test_a_spare_routes_last_node_samples_the_same_tokens(on_a_mesh, monkeypatch, peer):
    """Otherwise the home node samples them, or takes the request back."""
    _, expected = on_a_mesh(burst_of(6))
    sent = []
    send_on = Server._send_on

    def changed(server, call, before, done):
        sent.extend(done.tokens)
        wrong = {"one token too few": done.tokens[1:], "no such token": [1 << 30] * len(done.tokens)}
        send_on(server, call, before, replace(done, tokens=wrong.get(peer, done.tokens)))

    async def case(engine, mesh):
        routes = engine.backend.routes
        if peer == "too slow for the head":
            engine.backend.routes = replace(routes, home_heads=list(routes.offers))
        return await burst_of(6)(engine, mesh)

    monkeypatch.setattr(Server, "_send_on", changed)
    _, found = on_a_mesh(case, [1, 1])
    assert found == expected
    assert len(sent) in {"correct": range(16, 1000), "too slow for the head": [0]}.get(peer, range(1, 8))


def test_a_long_prompt_uses_every_node_that_holds_the_model_and_decodes_at_home(on_a_mesh):
    async def case(engine, mesh):
        found = await burst_of(1, 1500, 16)(engine, mesh)
        return *found, [choice.pipelines for choice in engine.recent_routes[-1].choices]

    alone_s, expected, _ = on_a_mesh(case)
    together_s, found, (prefill, decode) = on_a_mesh(case, [1, 1, 1], with_prefill_route=True)
    assert found == expected
    assert [layers.node for layers in prefill[0]] == ["n1", "n2"] and not decode
    assert alone_s / together_s >= 2.0


def test_the_chunk_times_of_a_remote_route_do_not_size_the_chunks_here(on_a_mesh):
    async def case(engine, mesh):
        backend = engine.backend
        backend.routes = replace(backend.routes, offers={}, usual=pipelines_of("n0", ["n1"] * len(backend.sizes.moe)))
        times_s = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(note_tokens, engine, times_s, 1000)
            await trio.sleep(1)
            await complete(engine, tokens(0, 600), max_tokens=1)  # These chunks take this node no time at all.
            backend.routes = replace(backend.routes, usual=())
            await trio.sleep(3)
            times_s.clear()
            await complete(engine, tokens(2, 1500), max_tokens=1)
            times_s.append(trio.current_time())
            nursery.cancel_scope.cancel()
        return max(later - earlier for earlier, later in pairwise(times_s))

    assert on_a_mesh(case, [1, 1], FAST_CPU) < 0.2


@pytest.mark.parametrize("fast_route", ["withdrawn", "failed"])
def test_a_fast_routes_prefill_time_does_not_make_a_slow_one_recompute_a_prefix(on_a_mesh, fast_route):
    async def case(engine, _mesh):
        backend = engine.backend
        at_home = replace(backend.routes, usual=(), offers={}, prefill_token_s=0.01)
        on_peer = pipelines_of("n0", ["n1"] * len(backend.sizes.moe))
        backend.routes = replace(at_home, usual=on_peer, prefill_token_s=1e-5)
        await complete(engine, tokens(0, 400), max_tokens=1)
        if fast_route == "withdrawn":
            backend.routes = at_home
        else:
            backend.health.node_failed("n1", route_queues.perf_counter())
        result = await complete(engine, tokens(0, 400) + tokens(1, 8), max_tokens=1)
        return result.finish.stats.shared_tokens, engine.recent_routes[-1].choices[0].pipelines

    assert on_a_mesh(case, [1, 0.001]) == (384, ())


@pytest.mark.slow
def test_recomputing_only_a_lost_third_of_the_layers_more_than_halves_the_pause(on_a_mesh, monkeypatch):
    async def case(engine, mesh):
        backend = engine.backend
        backend.routes = replace(backend.routes, offers={}, usual=pipelines_of("n0", ["n0", "n1", "n0"]))
        mesh.members["n1"].engine.backend.remote_cache._source._offers = False  # There is no standby copy.
        request = GenerationRequest(prompt_ids=tokens(0, 1400), sampling=SamplingParams(max_tokens=12, ignore_eos=True))
        times_s = []
        async with engine.generate(request) as events:
            async for _ in events:
                times_s.append(trio.current_time())
                if len(times_s) == 4:
                    mesh.network.detach("n1")
                    mesh.members["n1"].life.cancel()
                    mesh.declare_dead("n1")
                    backend.routes = replace(backend.routes, usual=())
        return max(later - earlier for earlier, later in pairwise(times_s))

    repaired_s = on_a_mesh(case, [1, 1])
    monkeypatch.setattr(kv_transfers, "plan_repair", lambda *_: None)
    assert on_a_mesh(case, [1, 1]) > 2 * repaired_s


def test_requests_that_share_a_cached_prefix_are_spread_too(on_a_mesh):
    system = tokens(0, 1024)

    async def subagents(engine, _mesh):
        await complete(engine, system + tokens(9, 40), max_tokens=1)
        found = {}

        async def one(seed):
            result = await complete(engine, system + tokens(seed, 96), max_tokens=16, ignore_eos=True)
            found[seed] = result.ids, result.logprobs, result.finish.stats.shared_tokens

        began_s = trio.current_time()
        async with trio.open_nursery() as nursery:
            for seed in range(1, 7):
                nursery.start_soon(one, seed)
        return trio.current_time() - began_s, found

    alone_s, expected = on_a_mesh(subagents)
    together_s, found = on_a_mesh(subagents, [1, 1])
    assert found == expected
    assert alone_s / together_s >= 1.4  # Copying the prefix takes an eighth of the time.


def test_a_burst_stays_spread_when_the_usual_route_and_a_spare_one_change_places(on_a_mesh):
    burst = burst_of(4, 96, 60)

    async def with_a_change(engine, mesh):
        async def change():
            await trio.sleep(1)
            (_, usual), (route, spare) = engine.backend.routes.offers.items()
            engine.backend.routes = replace(engine.backend.routes, usual=route, offers={route: spare, (): usual})

        async with trio.open_nursery() as nursery:
            nursery.start_soon(change)
            return await burst(engine, mesh)

    steady_s, expected = on_a_mesh(burst, [1, 1])
    changed_s, found = on_a_mesh(with_a_change, [1, 1])
    assert found == expected
    assert changed_s < 1.2 * steady_s


# Where prefill and decode overlap, the order in which prompts start changes the time by a tenth, also on one node.
@pytest.mark.slow
@pytest.mark.parametrize(("slower", "prompt_tokens", "max_tokens"), [(3, 256, 1), (10, 256, 1), (10, 8, 24)])
def test_a_slow_node_never_makes_a_burst_take_longer(on_a_mesh, slower, prompt_tokens, max_tokens):
    case = burst_of(6, prompt_tokens, max_tokens)
    alone_s, _ = on_a_mesh(case)
    together_s, _ = on_a_mesh(case, [1, slower])
    assert together_s <= 1.01 * alone_s


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("kind", ["full attention", pytest.param("linear attention", marks=pytest.mark.slow)])
@pytest.mark.parametrize("after_s", [0.3, 5.0], ids=["in a chunk", "later"])
def test_a_burst_has_one_nodes_tokens_although_a_spare_route_dies(on_a_mesh, kind, after_s):
    burst = burst_of(4, 300, 40)

    async def with_a_crash(engine, mesh):
        async def crash():
            await trio.sleep(after_s)
            assert "n1" in engine.routed_load("n0")
            mesh.network.detach("n1")
            mesh.members["n1"].life.cancel()
            await trio.sleep(1)
            mesh.declare_dead("n1")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(crash)
            return await burst(engine, mesh)

    assert on_a_mesh(with_a_crash, [1, 1], kind=kind)[1] == on_a_mesh(burst, kind=kind)[1]


@pytest.mark.slow
@pytest.mark.parametrize("moves_kv", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_follow_up_turns_find_their_cache(on_a_mesh, moves_kv):
    hits = []

    async def converse(engine, seed):
        rng = Random(seed)
        prompt = tokens(seed, rng.randrange(200, 600))
        for turn in range(5):
            await trio.sleep(rng.expovariate(1 / 5))
            result = await complete(engine, prompt, max_tokens=12, ignore_eos=True)
            if turn:
                hits.append(result.finish.stats.shared_tokens >= len(prompt) - 100)
            prompt += (*result.ids, *tokens(f"{seed} {turn}", 30))

    async def case(engine, mesh):
        engine.backend.routes = replace(engine.backend.routes, response_tokens=12)
        for node in mesh.members.values():  # A copy of the cache would hide a wrong route.
            node.engine.backend.remote_cache._source._offers = moves_kv
        async with trio.open_nursery() as nursery:
            for seed in range(9):
                nursery.start_soon(converse, engine, seed)
        return mesh.members["n0"].client.calls_by_peer

    assert set(on_a_mesh(case, [1, 1, 1], moves_kv=moves_kv)) == {"n1", "n2"}
    assert sum(hits) > 0.9 * len(hits)


def test_a_running_request_stays_on_a_slower_route_when_the_usual_one_falls_idle(on_a_mesh):
    async def case(engine, _mesh):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: complete(engine, tokens(0, 900), max_tokens=1))
            await trio.sleep(0.1)
            engine.backend.routes = replace(engine.backend.routes, response_tokens=4)
            nursery.start_soon(lambda: complete(engine, tokens(1, 8), max_tokens=300, ignore_eos=True))
            await trio.sleep(2)
            before = set(engine.routed_load("n0"))
            await trio.sleep(15)
            return before, set(engine.routed_load("n0"))

    assert on_a_mesh(case, [1, 3]) == ({"n0", "n1"}, {"n1"})


@pytest.fixture
def large_chunk(monkeypatch):
    """Is set when a step of over 256 rows begins."""
    begun = []
    forward = Scheduler._forward

    def noting(scheduler, batch, step):
        if sum(step.chunks) > 256:
            begun.append(sum(step.chunks))
        return forward(scheduler, batch, step)

    monkeypatch.setattr(Scheduler, "_forward", noting)

    async def wait():
        while not begun:
            await trio.sleep(0.01)

    return wait


def test_chunks_beside_a_response_are_large_enough_to_share_the_experts_reads(on_a_mesh, monkeypatch):
    sizes = []
    forward = Scheduler._forward

    def noting(scheduler, batch, step):
        if step.beside:
            sizes.append(sum(step.chunks))
        return forward(scheduler, batch, step)

    async def case(engine, _mesh):
        times_s = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(note_tokens, engine, times_s, 1000)
            await trio.sleep(0.1)
            await complete(engine, tokens(0, 1000), max_tokens=1)
            nursery.cancel_scope.cancel()
        return max(later - earlier for earlier, later in pairwise(times_s))

    monkeypatch.setattr(Scheduler, "_forward", noting)
    assert on_a_mesh(case, device=(0.005, 1 / 16)) < 0.12
    assert max(sizes) > 128 and len(sizes) < 10


def test_a_short_request_waits_for_one_layer_of_a_large_chunk_and_then_never(on_a_mesh, large_chunk):
    async def case(engine, _mesh):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: complete(engine, tokens(0, 1500), max_tokens=1))
            await large_chunk()
            times_s = [trio.current_time()]
            request = GenerationRequest(
                prompt_ids=tokens(1, 8), sampling=SamplingParams(max_tokens=40, ignore_eos=True)
            )
            async with engine.generate(request) as events:
                times_s += [trio.current_time() async for event in events if isinstance(event, TokenEvent)]
        return [later - earlier for earlier, later in pairwise(times_s)], len(engine.backend.sizes.moe)

    (first_s, *pauses_s), layers = on_a_mesh(case, device=FAST_CPU)
    step_s = layers * FAST_CPU[0]
    assert first_s < 0.5 + 2 * step_s
    assert max(pauses_s) < 1.5 * step_s


@pytest.mark.parametrize("lengths", [(8, 1200), (1200, 8)])
def test_a_short_request_shares_no_large_chunk_with_a_prompt_that_arrives_with_it(on_a_mesh, lengths):
    async def case(engine, _mesh):
        await complete(engine, tokens(9, 300), max_tokens=1)  # The scheduler learns how large a chunk may be.
        began_s = trio.current_time()
        took_s = {}

        async def one(length):
            await complete(engine, tokens(length, length), max_tokens=1)
            took_s[length] = trio.current_time() - began_s

        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: complete(engine, tokens(7, 40), max_tokens=1))
            for length in lengths:
                await trio.sleep(0.01)
                nursery.start_soon(one, length)
        return took_s[8]

    assert on_a_mesh(case, device=FAST_CPU) < 0.5


def test_a_cancelled_request_leaves_a_large_chunk_after_one_layer(on_a_mesh, large_chunk):
    async def case(engine, _mesh):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: complete(engine, tokens(0, 1500), max_tokens=1))
            await large_chunk()
            began_s = trio.current_time()
            nursery.cancel_scope.cancel()
        return trio.current_time() - began_s

    assert on_a_mesh(case, device=FAST_CPU) <= 0.5


@pytest.mark.parametrize("kind", ["full attention", pytest.param("linear attention", marks=pytest.mark.slow)])
def test_the_size_of_chunks_changes_no_bit(on_a_mesh, kind):
    devices = (0.1, 1.0), FAST_CPU, (1e-6, math.ulp(1.0))
    first, *others = (on_a_mesh(burst_of(1, 1500), device=device, kind=kind)[1] for device in devices)
    assert others == [first, first]


async def prefill_until_cancelled(engine, seed, task_status):
    with trio.CancelScope() as scope:
        task_status.started(scope)
        await complete(engine, tokens(seed, 1500), max_tokens=1)


def test_a_cancelled_request_does_not_wait_for_the_responses_that_went_before_it(on_a_mesh, large_chunk):
    async def case(engine, _mesh):
        async with trio.open_nursery() as nursery:
            long = await nursery.start(prefill_until_cancelled, engine, 0)
            await large_chunk()
            nursery.start_soon(note_tokens, engine, [], 1000)
            await trio.sleep(1)
            long.cancel()
            await trio.sleep(0.1)
            active = engine.stats().active
            nursery.cancel_scope.cancel()
        return active

    assert on_a_mesh(case, device=FAST_CPU) == 1


def test_a_large_chunk_does_not_wait_for_all_of_a_long_response(on_a_mesh, large_chunk, monkeypatch):
    monkeypatch.setattr(step_planner, "_LARGE_WAIT_S", 1.0)

    async def case(engine, _mesh):
        async def respond():
            await large_chunk()
            await note_tokens(engine, [], 1000)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(respond)
            await complete(engine, tokens(0, 500), max_tokens=1)
            nursery.cancel_scope.cancel()
        return trio.current_time()

    assert on_a_mesh(case, device=FAST_CPU) < 4  # The prompt alone takes 1 s, and the response 32 s.


def test_a_worker_that_has_computed_a_large_chunk_decodes_beside_the_next_prompt(on_a_mesh, large_chunk, monkeypatch):
    monkeypatch.setattr(step_planner, "_LARGE_WAIT_S", math.inf)
    monkeypatch.setattr(job_module, "_LONG_PREFILL_SHARE", 1 / 8)

    async def case(engine, _mesh):
        times_s = []

        async def respond():
            await large_chunk()
            await note_tokens(engine, times_s, 1000)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(respond)
            await complete(engine, tokens(0, 500), max_tokens=1)
            times_s[:] = [trio.current_time()]
            await complete(engine, tokens(2, 500), max_tokens=1)
            nursery.cancel_scope.cancel()
        return max(later - earlier for earlier, later in pairwise([*times_s, trio.current_time()]))

    assert on_a_mesh(case, device=FAST_CPU) < 0.2


async def send_a_large_chunk_to_the_peer(engine, nursery):
    await nursery.start(prefill_until_cancelled, engine, 0)
    await trio.sleep(0.01)
    scope = await nursery.start(prefill_until_cancelled, engine, 3)
    await trio.sleep(0.3)
    assert "n1" in engine.routed_load("n0")
    return scope


def test_a_cancelled_request_leaves_a_peers_large_chunk_after_one_layer(on_a_mesh):
    async def case(engine, mesh):
        peer = mesh.members["n1"].engine
        async with trio.open_nursery() as nursery:
            scope = await send_a_large_chunk_to_the_peer(engine, nursery)
            scope.cancel()
            await trio.sleep(0.6)
            is_computing = peer.is_computing(within_s=0.0)
            nursery.cancel_scope.cancel()
        return is_computing

    assert not on_a_mesh(case, [1, 1], FAST_CPU)


def test_a_short_request_overtakes_the_large_chunks_that_are_queued_on_a_peer(on_a_mesh):
    async def case(engine, mesh):
        backend = engine.backend
        route = pipelines_of("n0", ["n1"] * len(backend.sizes.moe))
        backend.routes = replace(backend.routes, offers={}, usual=route)
        backend.routes = replace(backend.routes, costs={route: in_chunks_of(320, route)}, compute_bound=())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: complete(engine, tokens(0, 1500), max_tokens=1))
            await trio.sleep(0.05)
            began_s = trio.current_time()
            await complete(engine, tokens(1, 8), max_tokens=2, ignore_eos=True)
            nursery.cancel_scope.cancel()
            return trio.current_time() - began_s, len(backend.sizes.moe)

    took_s, layers = on_a_mesh(case, [1, 1], FAST_CPU)
    layer_s, row_share = FAST_CPU
    assert layers > 2
    assert took_s < 2 * layer_s * (1 + 320 * row_share) + 3 * layers * layer_s


def test_a_peers_own_tokens_wait_for_one_layer_of_a_large_chunk(on_a_mesh):
    async def case(engine, mesh):
        times_s = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(note_tokens, mesh.members["n1"].engine, times_s, 60)
            await send_a_large_chunk_to_the_peer(engine, nursery)
        return max(later - earlier for earlier, later in pairwise(times_s))

    assert on_a_mesh(case, [1, 1], FAST_CPU) < 1.1 * CHUNK_LAYER_S


def decode_batches(monkeypatch):
    """Return a list that receives the number of requests in each decode step."""
    sizes = []
    forward = Scheduler._forward

    def noting(scheduler, batch, step):
        if not step.chunks:
            sizes.append(len(step.requests))
        return forward(scheduler, batch, step)

    monkeypatch.setattr(Scheduler, "_forward", noting)
    return sizes


def arriving(lengths, apart_s):
    async def case(engine, _mesh):
        async with trio.open_nursery() as nursery:
            for seed, length in enumerate(lengths):
                nursery.start_soon(partial(complete, engine, tokens(seed, length), max_tokens=9, ignore_eos=True))
                await trio.sleep(apart_s)

    return case


@pytest.fixture
def held_without_limit(monkeypatch):
    monkeypatch.setattr(step_planner, "HELD_S_MAX", math.inf)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("count", [1, 2])
def test_responses_that_wait_for_the_rest_of_a_burst_get_a_token_every_second(on_a_mesh, monkeypatch, count):
    pauses_s = []

    async def respond(engine, seed):
        times_s = []
        await note_tokens(engine, times_s, 40, tokens(seed, 96))
        pauses_s.extend(later - earlier for earlier, later in pairwise(times_s))

    async def case(engine, _mesh):
        async with trio.open_nursery() as nursery:
            for seed in range(24):
                nursery.start_soon(respond, engine, seed)
        return trio.current_time()

    took_s = on_a_mesh(case, [1] * count)
    assert max(pauses_s) < 3  # A layer of a chunk, and the step itself, come on top.
    monkeypatch.setattr(step_planner, "HELD_S_MAX", math.inf)
    assert took_s < 1.05 * on_a_mesh(case, [1] * count)
    assert max(pauses_s) > 5


@pytest.mark.usefixtures("held_without_limit")
@pytest.mark.parametrize("count", [1, 2])
def test_prompts_that_arrive_together_share_all_decode_steps(on_a_mesh, monkeypatch, count):
    sizes = decode_batches(monkeypatch)
    on_a_mesh(arriving([128] * 6, 0.02), [1] * count)
    assert sizes == [6 // count] * 8 * count


@pytest.mark.usefixtures("held_without_limit")
def test_so_do_many_short_ones(on_a_mesh, monkeypatch):
    sizes = decode_batches(monkeypatch)
    on_a_mesh(arriving([96] * 16, 0.02))
    assert sizes == [16] * 8


@pytest.mark.usefixtures("held_without_limit")
def test_they_do_so_although_peers_are_slow_to_look_for_a_prefix(on_a_mesh, monkeypatch):
    async def gather(*_):
        await trio.sleep(next(waits_s))
        return 0

    waits_s = iter([0.0, 0.0, 5.0])
    monkeypatch.setattr(KvExchange, "is_worth_asking", lambda *_: True)
    monkeypatch.setattr(KvExchange, "gather", gather)
    sizes = decode_batches(monkeypatch)
    on_a_mesh(arriving([128] * 3, 0.02))
    assert sizes == [3] * 8


@pytest.mark.parametrize(
    ("lengths", "apart_s"),
    [((256, 256), 1.2), ((32, 512), 0.02), ((600, 600, 600, 600), 0.02)],
    ids=["a later prompt", "a much longer prompt", "many long prompts"],
)
def test_a_response_does_not_wait_for(on_a_mesh, monkeypatch, lengths, apart_s):
    sizes = decode_batches(monkeypatch)
    on_a_mesh(arriving(lengths, apart_s))
    assert sizes[0] == 1
