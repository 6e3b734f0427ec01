"""A long prompt is prefilled on a route of its own, and then decodes on the usual one with the same tokens."""

import pytest

from meshmoe.engine.kvcache.remote import PrefillRoute
from tests.sharing.remote.kv.prefixes import at, tail_tokens
from tests.sharing.remote.kv.support import (
    ENDLESS,
    LONG,
    SHORT,
    ask,
    expected,
    full_blocks,
    long_model,
    run_mesh,
    until,
)
from tests.sharing.remote.pipelines import run_pipelines, run_prefill_route, slow


def prefill_on(node, pipelines):
    """From now on, prompts with more than 500 uncached tokens are faster on these pipelines."""
    route = PrefillRoute(pipelines, lambda tokens, usual_tokens: 2.0 * usual_tokens - tokens - 500)
    run_prefill_route(node, route)


@pytest.fixture(scope="module", params=["qwen3_moe", *slow("qwen3_next")])
def any_model(request, model, tmp_path_factory):
    return model if request.param == "qwen3_moe" else long_model(request.param, tmp_path_factory.mktemp("kv") / "model")


def test_only_a_long_uncached_prompt_is_prefilled_elsewhere(tmp_path, any_model):
    async def case(_, a, b):
        calls = a.worker.client.calls_by_peer
        prefill_on(a, at(b, 0, 3))
        assert (await ask(a, SHORT)).tokens == await expected(any_model, SHORT)
        assert not calls["b"]

        async def moved():
            (request,) = a.worker.engine._running
            await until(lambda: not (request.running and request.pipelines))

        answer = await ask(a, LONG, ENDLESS, moved)
        assert answer.tokens == await expected(any_model, LONG, ENDLESS)
        assert calls["b"] > len(LONG) and not answer.stats.retries
        assert answer.stats.recomputed_tokens <= tail_tokens(a)

        before = calls["b"]
        answer = await ask(a, LONG + SHORT[:100])
        assert answer.tokens == await expected(any_model, LONG + SHORT[:100])
        assert calls["b"] == before and answer.stats.shared_tokens >= full_blocks(LONG) - tail_tokens(a)

    run_mesh(tmp_path, any_model, case)


@pytest.mark.slow
def test_a_node_prefills_alone_and_decodes_with_a_peer(tmp_path, model):
    async def case(_, a, b):
        run_pipelines(a, at(b))
        prefill_on(a, ())

        async def moved():
            (request,) = a.worker.engine._running
            await until(lambda: request.pipelines or not request.running)

        answer = await ask(a, LONG, ENDLESS, moved)
        assert answer.tokens == await expected(model, LONG, ENDLESS)
        assert 0 < a.worker.client.calls_by_peer["b"] < len(LONG)

    run_mesh(tmp_path, model, case)


@pytest.mark.slow
def test_a_prefill_route_that_fails_costs_only_time(tmp_path, model, monkeypatch):
    monkeypatch.setattr("meshmoe.sharing.remote.kv.link.STALL_S", 1.0)

    async def case(mesh, a, b):
        prefill_on(a, at(b, 0, 3))
        await mesh.remove(b)
        assert (await ask(a, LONG)).tokens == await expected(model, LONG)

    run_mesh(tmp_path, model, case)
