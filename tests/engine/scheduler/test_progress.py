"""Which request goes first, and what happens when none can. These tests run one node in virtual time."""

import logging
import math
from dataclasses import replace
from itertools import product
from random import Random

import pytest
import trio

from meshmoe.core.errors import OverloadedError
from meshmoe.core.ids import NodeId
from meshmoe.core.messages import LayerRange
from meshmoe.engine.limits import EngineLimits
from meshmoe.engine.routing.choice import History, Loads, choose
from meshmoe.engine.routing.health import Avoided
from meshmoe.engine.runtime.job import Priority
from meshmoe.engine.scheduler import stall_watch
from meshmoe.engine.scheduler.block_account import BlockAccount
from meshmoe.engine.scheduler.prefill import LEAD_TOKENS
from meshmoe.engine.scheduler.scheduler import Scheduler
from meshmoe.engine.scheduler.stall_watch import StalledError
from meshmoe.engine.scheduler.step_planner import StepPlanner
from meshmoe.engine.speculative import OFF, parse_draft_mode
from meshmoe.lab.sim.engine.models import load_kind
from meshmoe.lab.sim.engine.network import Network
from meshmoe.lab.sim.engine.nodes import Machine, Mesh, Node
from meshmoe.lab.sim.engine.threads import Simulation
from tests.engine.support import complete, request

pytestmark = pytest.mark.xdist_group("engine simulation")  # They share their models.


def tokens(seed, count):
    return tuple(Random(seed).choices(range(3, 259), k=count))


def on_a_node(case, *, kind="full attention", blocks=200, layer_s=0.05, drafts=OFF, kv_cache_bytes=None):
    """Run ``case(engine, nursery)``. At the default speed, a prefill chunk has 64 tokens."""
    model = load_kind(kind)
    simulation = Simulation(0)
    limits = EngineLimits(drafts=drafts, kv_cache_bytes=kv_cache_bytes or blocks * model.plain.native.block_bytes)

    async def main():
        mesh = Mesh(simulation, Network(Random(0), 0.0, math.inf), model, Random(0))
        node = Node(mesh, Machine(NodeId("a"), model.plain, limits, model.plain.experts, layer_s, 0.0))
        async with trio.open_nursery() as outer:
            await outer.start(node.run)
            with trio.fail_after(2000):
                async with trio.open_nursery() as nursery:
                    await case(node.engine, nursery)
            node.life.cancel()

    simulation.run(main)


@pytest.fixture
def chunks(monkeypatch):
    """The prompt length and the size of every prefill chunk, in order."""
    found = []
    forward = Scheduler._forward

    def noting(scheduler, batch, step):
        found.extend((one.stats.prompt_tokens, count) for one, count in zip(step.requests, step.chunks, strict=False))
        return forward(scheduler, batch, step)

    monkeypatch.setattr(Scheduler, "_forward", noting)
    return found


def start(nursery, engine, prompt, max_tokens=1, **sampling):
    nursery.start_soon(lambda: complete(engine, prompt, max_tokens=max_tokens, ignore_eos=True, **sampling))


@pytest.mark.parametrize(("cached", "new"), [(0, 3), (0, 200), (992, 40)])
def test_a_short_prompt_waits_only_for_the_chunk_in_progress(chunks, cached, new):
    async def case(engine, nursery):
        if cached:
            await complete(engine, tokens(2, cached + 1), max_tokens=1)
        start(nursery, engine, tokens(1, 1500))
        await trio.sleep(2)
        chunks.clear()
        await complete(engine, tokens(2, cached + new), max_tokens=1)
        lengths = [length for length, _ in chunks]
        last = max(at for at, length in enumerate(lengths) if length != 1500)
        assert 1500 not in lengths[:last]

    on_a_node(case)


def test_a_short_prompt_passes_a_long_one_that_waits_for_blocks(chunks):
    async def case(engine, nursery):
        for seed, length in enumerate((1400, 1300)):
            start(nursery, engine, tokens(seed, length))
            await trio.sleep(1)
        await complete(engine, tokens(5, 3), max_tokens=1)
        assert sum(count for length, count in chunks if length == 1400) < 500

    on_a_node(case, blocks=50)
    long_ones = [length for length, _ in chunks if length > 3]
    assert long_ones == sorted(long_ones, reverse=True)


@pytest.mark.slow
def test_short_prompts_cannot_starve_a_long_one(chunks):
    async def case(engine, nursery):
        async def flood(client):
            for turn in range(1000):
                await complete(engine, tokens(f"{client} {turn}", 10), max_tokens=1)

        for client in range(20):
            nursery.start_soon(flood, client)
        await trio.sleep(1)
        chunks.clear()
        await complete(engine, tokens(1, 1500), max_tokens=1)
        nursery.cancel_scope.cancel()

    on_a_node(case)
    queued_before = 400
    assert sum(count for length, count in chunks if length == 10) < queued_before + LEAD_TOKENS + 1500


def test_prompts_with_one_long_prefix_compute_it_once(chunks):
    async def case(engine, nursery):
        for seed in (2, 3):
            start(nursery, engine, tokens(1, 1000) + tokens(seed, 100))

    on_a_node(case)
    assert sum(count for _, count in chunks) < 1300


def test_drafts_take_no_block_that_a_token_needs():
    async def case(engine, nursery):
        for at in (0, 1):
            start(nursery, engine, (10 + at,) * (20 + 7 * at), 150, logit_bias=((70, 100.0),))

    on_a_node(case, blocks=7, layer_s=0.001, drafts=parse_draft_mode("lookup"))


@pytest.mark.slow
@pytest.mark.parametrize("output_tokens", [1, 40], ids=["snapshots of prompts", "snapshots of responses"])
def test_a_busy_conversation_does_not_evict_the_snapshot_of_another(output_tokens):
    state_bytes = load_kind("linear attention").plain.native.state_bytes

    async def case(engine, nursery):
        await complete(engine, tokens(1, 300), max_tokens=1)
        prompt = ()
        for turn in range(1, 6):
            prompt += tokens(10 + turn, 256 * turn + (10 if output_tokens == 1 else -10) - len(prompt))
            result = await complete(engine, prompt, max_tokens=output_tokens, ignore_eos=True)
            assert result.finish.stats.shared_tokens == 256 * (turn - 1)
            prompt += tuple(result.ids)
        assert (await complete(engine, tokens(1, 310), max_tokens=1)).finish.stats.shared_tokens == 256

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("meshmoe.engine.kvcache.state.STATES_MAX", 5)
        on_a_node(case, kind="linear attention", layer_s=0.001, kv_cache_bytes=(8 << 20) + 10 * state_bytes)


def test_a_request_that_fits_here_has_room_on_its_route_whatever_the_peers_can_hold(monkeypatch):
    serve = Scheduler.serve
    used = {}

    async def try_routes_and_serve(scheduler, request):
        backend = scheduler._backend
        for peers, blocks in product(["bb", "bc"], range(1, 12)):
            route = ((LayerRange(NodeId(peers[0]), 0, 1),), (LayerRange(NodeId(peers[1]), 2, 3),))
            budgets = dict.fromkeys(peers, blocks * load_kind("full attention").plain.native.block_bytes)
            backend.routes = replace(backend.routes, usual=route, peer_kv_bytes=budgets)
            chosen = choose(backend.routes, request.needs, History(), Loads(), Avoided()).current.pipelines
            assert request.needs.has_room(chosen), (peers, blocks)
            assert request.needs.can_take(route) == (chosen == route)
            used[peers, blocks] = len(chosen)
        backend.routes = replace(backend.routes, usual=())
        monkeypatch.undo()
        await serve(scheduler, request)

    async def case(engine, nursery):
        start(nursery, engine, tokens(1, 300))

    monkeypatch.setattr(Scheduler, "serve", try_routes_and_serve)
    on_a_node(case)
    assert [used["bb", 1], used["bb", 5], used["bc", 5], used["bb", 11]] == [0, 1, 2, 2]


def test_a_stall_is_logged_and_reported_and_fails_only_the_stuck_request(monkeypatch, caplog):
    grant = BlockAccount.grant

    def is_stuck(account):
        return account._requests[0].stats.prompt_tokens == 7

    monkeypatch.setattr(BlockAccount, "grant", lambda account, *rest: not is_stuck(account) and grant(account, *rest))

    async def case(engine, nursery):
        async def stuck():
            with pytest.raises(StalledError, match="no progress for 20 s"):
                await complete(engine, tokens(1, 7), max_tokens=1)

        nursery.start_soon(stuck)
        await trio.sleep(1)
        assert not engine.stall
        assert (await complete(engine, tokens(2, 8), max_tokens=3, ignore_eos=True)).finish.reason == "length"
        assert "a request was failed" in engine.stall
        await trio.sleep(stall_watch.REPORT_S)
        assert not engine.stall

    on_a_node(case)
    (record,) = (one for one in caplog.records if one.levelno >= logging.ERROR)
    assert "200 of 200 KV blocks are available; requests: running with 0 of 7 tokens" in record.getMessage()


def test_a_worker_that_keeps_waking_itself_lets_other_jobs_run(monkeypatch):
    next_step = StepPlanner.next_step
    tries = []
    has_run = []
    threads = []

    def wait_for_another_job(planner):
        if has_run or len(tries) == 1000:
            return next_step(planner)
        if not tries:
            threads[0].submit(Priority.PEER_DECODE, has_run.append, ended=lambda _: None)
        tries.append(None)
        planner._wake_workers()
        return None

    async def case(engine, _nursery):
        threads.append(engine.compute)
        await complete(engine, tokens(0, 8), max_tokens=1)

    monkeypatch.setattr(StepPlanner, "next_step", wait_for_another_job)
    on_a_node(case)
    assert 0 < len(tries) < 1000


@pytest.mark.parametrize("requests", [1, 3])
def test_an_error_outside_a_forward_pass_fails_the_requests_and_frees_their_blocks(monkeypatch, requests):
    def run_out_of_memory(*_, **__):
        raise MemoryError

    async def case(engine, nursery):
        async def doomed(seed):
            with pytest.raises(OverloadedError, match="no memory left"):
                await complete(engine, tokens(seed, 100), max_tokens=500, ignore_eos=True)

        async with trio.open_nursery() as clients:
            for seed in range(requests):
                clients.start_soon(doomed, seed)
            await trio.sleep(10)
            assert engine.backend.blocks.used_bytes
            monkeypatch.setattr(StepPlanner, "_next_decode", run_out_of_memory)
        monkeypatch.undo()
        assert (await complete(engine, tokens(9, 8), max_tokens=3, ignore_eos=True)).finish.reason == "length"
        assert not engine.backend.blocks.used_bytes

    on_a_node(case)


def test_slow_passes_and_slow_clients_are_no_stall():
    async def case(engine, nursery):
        await complete(engine, tokens(1, 70), max_tokens=2, ignore_eos=True)
        assert trio.current_time() > 10 * stall_watch.CHECKS_MAX * stall_watch.CHECK_S
        assert not engine.stall

    on_a_node(case, layer_s=30.0)

    async def paused(engine, nursery):
        async with engine.generate(request(tokens(1, 5), max_tokens=100, ignore_eos=True)) as events:
            await trio.sleep(100)
            assert len([event async for event in events]) == 101

    on_a_node(paused)
