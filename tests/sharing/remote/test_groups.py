"""Groups of real nodes: they form by themselves, and give one node's tokens whatever happens to a member."""

from __future__ import annotations

import sys
from contextvars import ContextVar

import msgspec
import pytest
import torch
import trio

from meshmoe.core.ids import NodeId
from meshmoe.core.messages import LayerRange
from meshmoe.engine.backends.native.group import Leader, StepGain
from meshmoe.engine.generation import GenerationRequest, TokenEvent
from meshmoe.engine.kvcache.layout import BLOCK_TOKENS
from meshmoe.engine.kvcache.remote import PrefillRoute
from meshmoe.engine.loaded_model import load_model
from meshmoe.engine.routing.choice import Reason
from meshmoe.engine.scheduler.kv_transfers import TAIL_TOKENS
from meshmoe.engine.speculative import DraftMode
from meshmoe.model.checkpoint import Checkpoint
from meshmoe.routes.balance import RouteOffer, RouteSpeed
from meshmoe.sharing.drivers.group import timing
from meshmoe.sharing.drivers.group.leading import Leading
from meshmoe.sharing.remote import group_links
from tests.node.support import generating
from tests.sharing.remote.groups import formed, led, passes, run
from tests.sharing.remote.kv.conftest import patient  # noqa: F401
from tests.sharing.remote.kv.support import ENDLESS, LONG, SHORT, ask, expected, full_blocks, long_model, until
from tests.sharing.remote.pipelines import fix_routes, run_pipelines

slow = pytest.mark.slow


@pytest.fixture(autouse=True)
def _patient(monkeypatch):
    monkeypatch.setattr("meshmoe.native.exchange.PATIENCE_S", 60.0)  # A loaded machine must not end a group.


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return long_model("qwen3_moe", tmp_path_factory.mktemp("model"), torch.bfloat16)


@pytest.fixture(scope="module", params=["qwen3_moe", "qwen3_next"])
def either_model(request, tmp_path_factory):
    return long_model(request.param, tmp_path_factory.mktemp("model"), torch.bfloat16)


def kept(node):
    return len(node.worker.engine._layer_server.sequences)


def reasons(node):
    return [[route.reason for route in request.routes] for request in node.status().placement.requests]


def on_b(node, begin=0):
    return ((LayerRange(NodeId("b"), begin, len(node.worker.model.sizes.moe)),),)


async def regrouped(node):
    """Wait until the node's only request has moved to its group. It is paused, so it may not have started there."""
    running = node.worker.engine._running
    await until(lambda: len(running) == 1 and (not running[0].running or running[0].followers))


@pytest.mark.slow
def test_a_burst_uses_the_members_as_copies_and_the_last_request_returns_to_the_group(
    tmp_path, either_model, monkeypatch
):
    monkeypatch.setattr(Leader, "_shares", lambda leader: [1000] * len(leader.members))
    prompts = [SHORT[at:] for at in range(4)]

    async def case(_, a, b):
        await formed(a, b)
        alone = RouteOffer(RouteSpeed(0.01, 0.1, 0.1))
        fix_routes(a, offers={(): RouteOffer(RouteSpeed(0.01, 0.06, 0.1))}, ungrouped={(): alone, on_b(a): alone})
        engine = a.worker.engine
        is_spread = trio.Event()

        async def further(prompt):
            assert (await ask(a, prompt, ENDLESS, is_spread.wait)).tokens == await expected(
                either_model, prompt, ENDLESS
            )

        async def burst():
            assert engine._running[0].followers
            async with trio.open_nursery() as nursery:
                for prompt in prompts[1:]:
                    nursery.start_soon(further, prompt)
                await until(lambda: len(engine._running) == 4 and all(one.decoding for one in engine._running))
                assert sorted(one.route.destination.queue for one in engine._running) == [(), (), on_b(a), on_b(a)]
                assert not any(one.followers for one in engine._running)
                is_spread.set()
            await regrouped(a)

        answer = await ask(a, prompts[0], ENDLESS, burst)
        assert answer.tokens == await expected(either_model, prompts[0], ENDLESS)
        assert [Reason.SPLIT.value] in reasons(a)
        assert answer.stats.expert_calls_remote > answer.stats.expert_calls_local / 3  # It ended in the group.
        assert not a.status().groups.failures
        await until(lambda: not kept(b))

    run(tmp_path, either_model, case)


@pytest.mark.slow
def test_a_long_prompt_takes_a_pipeline_through_the_members_and_decodes_in_the_group(tmp_path, either_model):
    async def case(_, a, b):
        await formed(a, b)
        route = PrefillRoute(on_b(a, 2), lambda tokens, usual_tokens: 2.0 * usual_tokens - tokens - 500)
        fix_routes(a, prefill=route, prefill_bypasses_group=True, prefill_decodes_slowly=False)
        answer = await ask(a, LONG, ENDLESS, lambda: regrouped(a))
        assert answer.tokens == await expected(either_model, LONG, ENDLESS)
        assert answer.stats.recomputed_tokens <= TAIL_TOKENS and not answer.stats.retries
        await until(lambda: reasons(a))
        assert reasons(a) == [[Reason.LONG_PROMPT.value, Reason.USUAL.value]]
        await until(lambda: not kept(b))

    run(tmp_path, either_model, case)


@pytest.mark.slow
def test_two_nodes_form_a_group_that_serves_both(tmp_path, model, monkeypatch):
    monkeypatch.setattr(Leader, "_shares", lambda leader: [1000] * len(leader.members))  # not those of a busy machine

    async def case(_, a, b):
        await formed(a, b)
        tokens = await expected(model, SHORT)
        first = await ask(a, SHORT)
        assert (first.tokens, first.stats.decode_rounds) == (tokens, 0)
        assert min(first.stats.expert_calls_local, first.stats.expert_calls_remote, first.stats.sent_bytes) > 0
        await until(lambda: passes(b) == len(tokens) - 1 and not kept(b))
        again = await ask(a, SHORT)
        assert (again.tokens, again.stats.shared_tokens) == (tokens, full_blocks(SHORT))
        await until(lambda: passes(b) == 2 * (len(tokens) - 1))
        status = a.status().groups
        assert [(sorted(group.members), group.layers) for group in status.groups] == [(["a", "b"], "0-2")]
        assert (status.failures, status.reasons) == (0, {})
        assert status.waited_s > 0
        run_pipelines(b, ((LayerRange(NodeId("a"), 0, len(a.worker.model.sizes.moe)),),))
        assert (await ask(b, SHORT[:70])).tokens == await expected(model, SHORT[:70])
        await until(lambda: not kept(b))
        assert passes(a) == len(tokens) - 1

    run(tmp_path, model, case)


@slow
@pytest.mark.skipif(not group_links.has_fast_aegis(), reason="this CPU has no AES instructions")
@pytest.mark.parametrize(("offers", "tag_bytes"), [(True, 32), (False, 16)])
def test_a_group_uses_aegis_only_if_every_member_offers_it(tmp_path, model, monkeypatch, offers, tag_bytes):
    async def accept(links, leader, invite):
        of_c.set(links._node == "c")
        await accept_as_usual(links, leader, invite)

    of_c = ContextVar("of_c", default=False)
    accept_as_usual = group_links.GroupLinks._accept
    monkeypatch.setattr(group_links.GroupLinks, "_accept", accept)
    monkeypatch.setattr(group_links, "has_fast_aegis", lambda: offers or not of_c.get())

    async def case(_, a, b, c):
        await formed(a, b, c)
        assert (await ask(a, SHORT)).tokens == await expected(model, SHORT)
        assert (led(a).exchange.table.tag_bytes, led(a).exchange.failure) == (tag_bytes, None)

    run(tmp_path, model, case, "abc")


@slow
def test_a_follower_with_a_small_kv_cache_does_not_shorten_the_cached_prefix(tmp_path, model):
    async def case(_, a, b):
        await formed(a, b)
        await until(lambda: a.worker.engine.backend.routes.peer_tokens_max)
        tokens = await expected(model, LONG)
        assert (await ask(a, LONG)).tokens == tokens
        again = await ask(a, LONG)
        assert (again.tokens, again.stats.shared_tokens) == (tokens, full_blocks(LONG))

    token_bytes = load_model(Checkpoint.open(model)).cache.token_bytes
    run(tmp_path, model, case, b={"kv_cache_bytes": 700 * token_bytes})


@slow
def test_concurrent_requests_with_drafts_on_members_that_each_lack_experts(tmp_path, either_model):
    async def case(_, *nodes):
        await until(lambda: any(led(node) for node in nodes))
        prompts = [(SHORT[at : at + 9] * 12)[: 30 + 11 * at] for at in range(6)]
        wanted = [await expected(either_model, prompt, ENDLESS) for prompt in prompts]

        async def one(at):
            assert (await ask(nodes[at % 3], prompts[at], ENDLESS)).tokens == wanted[at]

        async with trio.open_nursery() as nursery:
            for at in range(6):
                nursery.start_soon(one, at)
        assert sum(node.status().groups.waited_s > 0 for node in nodes) >= 2

    run(tmp_path, either_model, case, "abc", 0.6, drafts=DraftMode("lookup", 3))


@slow
@pytest.mark.parametrize(
    ("how", "family"), [("stops", "qwen3_moe"), ("evicts", "qwen3_next"), ("is cut off", "qwen3_moe")]
)
def test_a_request_continues_when_a_follower(tmp_path, how, family):
    model = long_model(family, tmp_path / "model", torch.bfloat16)
    long = msgspec.structs.replace(ENDLESS, max_tokens=400)
    # A shorter prompt may be recomputed whole, if the request restarts before the group has lost the follower.
    prompt = LONG[: TAIL_TOKENS + 2 * BLOCK_TOKENS]

    async def case(mesh, a, b, c):
        await formed(a, b, c)
        follower, others = (b, 1) if how == "stops" else (c, 2)
        found, stage = [], "in the group"
        async with generating(a, GenerationRequest(prompt_ids=prompt, sampling=long)) as events:
            async for event in events:
                if not isinstance(event, TokenEvent):
                    break
                found.append((event.token_id, event.logprob))
                if len(found) == 4:
                    (request,) = a.worker.engine._running
                    await until(lambda: not (request.has_event_capacity or request.busy) and kept(c))  # noqa: B023
                    sequence = request.sequence
                    if how == "stops":
                        await mesh.remove(c)
                    elif how == "evicts":
                        c.worker.engine.release_layers(NodeId("a"), None)
                    else:
                        led(a).exchange.interrupt()
                    stage = "left out"
                elif stage == "left out" and request.sequence is not sequence and len(request.followers) == others:
                    stage, before = "refilled", passes(follower) - len(found)
                elif stage == "left out":
                    await trio.sleep(0.1)  # The request must not end before it has moved.
        assert found == await expected(model, prompt, long)
        assert stage == "refilled", a.status().groups
        assert passes(follower) > before + len(found) - 100
        assert request.stats.recomputed_tokens < len(prompt)

    run(tmp_path, model, case, "abc")


@slow
def test_a_request_continues_from_a_follower_when_the_leader_stops(tmp_path, either_model, monkeypatch):
    # The fixed route keeps the stopped leader, so the request would return to it after a stall of a second.
    monkeypatch.setattr("meshmoe.engine.routing.health._NODE_S_MIN", 600.0)

    async def case(mesh, a, b, c):
        await formed(a, b)
        await until(lambda: c.worker.engine.backend.peer_groups)
        run_pipelines(c, ((LayerRange(NodeId("a"), 0, len(a.worker.model.sizes.moe)),),))
        answer = await ask(c, SHORT, ENDLESS, lambda: mesh.remove(a))
        assert answer.tokens == await expected(either_model, SHORT, ENDLESS)
        assert answer.stats.retries >= 1
        assert answer.stats.recomputed_tokens < 128

    run(tmp_path, either_model, case, "abc", c={"groups": "off"})


@slow
def test_a_blocked_port_is_named_and_one_open_direction_is_enough(tmp_path, model, monkeypatch):
    blocked, dial, attempts = {"all"}, trio.open_tcp_stream, []

    async def through_firewall(host, port):
        if "group_links" not in sys._getframe(1).f_code.co_filename:
            return await dial(host, port)
        attempts.append(port)
        if blocked or len(attempts) % 2:
            raise ConnectionRefusedError
        return await dial(host, port)

    monkeypatch.setattr(trio, "open_tcp_stream", through_firewall)
    monkeypatch.setattr(group_links, "CONNECT_S", 1.0)
    monkeypatch.setattr(timing, "PROBE_S", 0.5)

    async def case(_, a, b):
        await until(lambda: "no connection to b: open TCP port" in a.status().groups.reasons["b"])
        assert a.status().groups.blocked == ["b"]
        assert (await ask(a, SHORT)).tokens == await expected(model, SHORT)
        blocked.clear()
        await until(lambda: led(a) or led(b))

    run(tmp_path, model, case)


@slow
@pytest.mark.parametrize(
    ("changes", "reason"),
    [({"groups": "off"}, "--groups off"), ({"spans": False}, "--no-spans"), ({"spot_check": 0.5}, "--spot-check")],
)
def test_options_keep_a_node_out_of_groups(tmp_path, model, changes, reason):
    async def case(_, a, b):
        assert (await ask(a, SHORT)).tokens == await expected(model, SHORT)
        assert b.status().groups.disabled == f"this node runs with {reason}"
        assert "groups turned off" in a.status().groups.reasons["b"]
        assert led(a) is None

    run(tmp_path, model, case, b=changes)


def test_the_reported_gain_is_that_of_whole_steps():
    gain = StepGain()
    marks = [None, None]
    for step in range(300):  # The layers of two requests take 30 ms instead of 45, and the rest of a step takes 20.
        assert (gain.speedup is None) == (step <= 16)
        marks = [gain.mark(0.05 * step, mark) for mark in marks]
        gain.save(0.015)
    assert gain.speedup == pytest.approx(65 / 50)


@slow
def test_the_status_reports_a_gain_after_a_long_response(tmp_path, model):
    async def case(_, a, b):
        await formed(a, b)
        await ask(a, SHORT, msgspec.structs.replace(ENDLESS, max_tokens=80))
        assert a.status().groups.groups[0].speedup == led(a).gain.speedup > 0

    run(tmp_path, model, case)


@slow
def test_a_group_is_not_judged_while_a_node_loads_weights(tmp_path, model):
    async def case(mesh, a, b):
        await formed(a, b)
        leader = led(a)
        leader.speedup = 0.5  # ignored for now, because of --groups always
        await mesh.add("c", model, 1.0, groups="off")
        await until(lambda: leader.speedup is None)
        assert led(a) is leader

    run(tmp_path, model, case)


@pytest.fixture
def _judged(monkeypatch):
    """Groups form although the model is tiny, and yet are judged by their measured speed."""
    monkeypatch.setattr(Leading, "_is_forced", lambda *_: False)


@slow
@pytest.mark.usefixtures("_judged")
def test_new_requests_bypass_a_group_that_is_held_up_and_then_return_to_it(tmp_path, model, monkeypatch):
    monkeypatch.setattr("meshmoe.sharing.drivers.group.leading.HELD_UP_S", 3600.0)

    async def case(_, a, b):
        await formed(a, b)
        leader = led(a)
        fix_routes(a, fallback=on_b(a, 1))
        while not a.worker.engine.backend.is_group_held_up:
            leader.speedup = 0.01
            a.worker.groups._wake()
            await trio.sleep(0.05)
        tokens = await expected(model, SHORT)
        assert (await ask(a, SHORT)).tokens == tokens
        leader.bypassed_until_s = 0.0
        assert (await ask(a, SHORT)).tokens == tokens
        await until(lambda: len(reasons(a)) == 2)
        assert reasons(a) == [[Reason.HELD_UP.value], [Reason.USUAL.value]]
        assert led(a) is leader

    run(tmp_path, model, case)


@slow
@pytest.mark.usefixtures("_judged")
def test_a_group_that_stays_slower_ends_and_stays_away(tmp_path, model, monkeypatch):
    monkeypatch.setattr("meshmoe.mesh.placement.group_machine.LASTING_S", 1.0)

    async def case(_, a, b):
        await formed(a, b)
        while (leader := led(a)) is not None:  # The leader forgets its speed whenever an expert arrives.
            leader.speedup = 0.01
            a.worker.groups._wake()
            await trio.sleep(0.05)
        await until(lambda: not b.status().groups.groups)
        reason = a.status().groups.reasons["b"]
        assert reason.startswith("the group measured 0.01× the speed of one node; next try in ")
        await until(lambda: not b.worker.placement.planner_view().graph.edges["a", "b"].get("exchange"))

    run(tmp_path, model, case)


@slow
@pytest.mark.parametrize("mover", [0, 1], ids=["leader", "follower"])
def test_a_group_is_formed_again_when_a_member_is_reached_at_another_address(tmp_path, model, monkeypatch, mover):
    async def case(_, *nodes):
        await formed(*nodes)
        first = led(nodes[0])
        groups = nodes[mover].worker.groups
        monkeypatch.setattr(groups._timer._transport, "address_of", lambda _: "tcp://localhost:1")
        groups._wake()
        await until(lambda: any(led(node) not in (None, first) for node in nodes))
        assert (await ask(nodes[0], SHORT)).tokens == await expected(model, SHORT)
        assert nodes[0].status().groups.failures == 0

    run(tmp_path, model, case)
