"""The context belongs to the route: each node's KV cache has only its own layers, and of some only a window."""

import threading

import httpx2
import msgspec
import pytest
import torch
import trio

from meshmoe.api.http.server import serve_api
from meshmoe.client.answer import NO_TLS
from meshmoe.core.errors import CapacityError, RequestError
from meshmoe.engine.kvcache.layout import ALL_LAYERS
from meshmoe.engine.loaded_model import load_model
from meshmoe.engine.scheduler.layer_server import LayerServer
from meshmoe.engine.scheduler.remote_sequences import RemoteSequences
from meshmoe.engine.speculative import parse_draft_mode
from meshmoe.model.checkpoint import Checkpoint
from tests.node.support import SEEDED, open_test_mesh, written_alone
from tests.sharing.remote.kv.prefixes import at
from tests.sharing.remote.kv.support import ENDLESS, LONG, ask, expected, is_protected, long_model, run_mesh, until
from tests.sharing.remote.pipelines import run_pipelines


def kv_bytes_for(model, tokens):
    return load_model(Checkpoint.open(model)).native.block_layout.sequence_bytes(ALL_LAYERS, tokens)


async def divide(a, b):
    run_pipelines(a, at(b, 2, 4))
    await until(lambda: "b" in a.worker.engine.backend.routes.peer_kv_bytes)


async def unavailable(node, prompt):
    """Send a completion over HTTP, and return its error, which must have the status 503."""
    transport = httpx2.AsyncHTTPTransport(verify=NO_TLS, uds=str(node.settings.socket_path))
    body = {"model": "default", "prompt": prompt, "max_tokens": 60, "ignore_eos": True}
    async with httpx2.AsyncClient(transport=transport, base_url="http://node", timeout=None) as client:
        answer = await client.post("/v1/completions", json=body)
    assert answer.status_code == 503, answer.text
    return answer.json()["error"]["message"]


@pytest.fixture(scope="module")
def four_layers(tmp_path_factory):
    return long_model("qwen3_moe", tmp_path_factory.mktemp("context") / "model", num_hidden_layers=4)


@pytest.mark.slow
def test_two_nodes_hold_twice_the_context_and_one_says_that_it_cannot(tmp_path, four_layers, monkeypatch):
    monkeypatch.setattr("meshmoe.engine.scheduler.kv_transfers._ROOM_WAIT_S", 0.0)

    async def case(mesh, a, b):
        alone = a.shared.loaded().context_tokens
        await divide(a, b)
        assert a.shared.loaded().context_tokens >= 2 * alone > len(LONG) > alone
        assert (await ask(a, LONG)).tokens == await expected(four_layers, LONG)
        await until(lambda: a.worker.engine.backend.tokens_max_before > alone)

        async def crash():
            await mesh.remove(b)
            run_pipelines(a, ())

        with pytest.raises(CapacityError, match=f"have a KV cache for only {alone}"):
            await ask(a, LONG, ENDLESS, crash)
        with pytest.raises(CapacityError, match="context has shrunk"):
            await ask(a, LONG)
        assert (await ask(a, LONG[:300])).tokens == await expected(four_layers, LONG[:300])

        # Over HTTP too, it is neither the client's fault nor a reason to end a response early.
        async with trio.open_nursery() as nursery:
            await nursery.start(serve_api, a, a.settings.socket_path)
            assert "context has shrunk" in await unavailable(a, LONG)
            assert f"have a KV cache for only {alone}" in await unavailable(a, LONG[: alone - 10])
            nursery.cancel_scope.cancel()
        assert a.status().model.context_tokens == alone

        monkeypatch.setattr("meshmoe.sharing.drivers.context._SHRUNK_S", 0.0)
        await until(lambda: a.shared.loaded().context_tokens == alone)
        with pytest.raises(RequestError, match="shorten the prompt"):
            await ask(a, LONG)

    run_mesh(tmp_path, four_layers, case, kv_cache_bytes=kv_bytes_for(four_layers, 640), kv_sharing="off")


@pytest.mark.slow
@pytest.mark.parametrize("share", [1.0, 0.6], ids=["two copies", "two parts"])
def test_a_node_with_a_small_cache_answers_what_its_peer_would(tmp_path, four_layers, share):
    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            a = await mesh.add("a", four_layers, share, kv_cache_bytes=kv_bytes_for(four_layers, 480))
            b = await mesh.add("b", four_layers, share, kv_cache_bytes=kv_bytes_for(four_layers, 1600))
            await mesh.settle()
            here, there = (node.worker.engine.backend for node in (a, b))
            with trio.fail_after(200):
                await until(lambda: here.tokens_max >= there.blocks.tokens_max())
            # The second prompt fits here, but its response does not.
            for prompt in (LONG, LONG[: here.blocks.tokens_max() - 20]):
                assert (await ask(a, prompt, ENDLESS)).tokens == await expected(four_layers, prompt, ENDLESS)

    trio.run(main)


@pytest.mark.slow
def test_a_node_answers_a_prompt_that_only_its_peers_route_holds(tmp_path, four_layers, monkeypatch):
    size_bytes = kv_bytes_for(four_layers, 640)

    async def main():
        async with open_test_mesh(tmp_path) as mesh:
            a = await mesh.add("a", four_layers, 1.0, kv_cache_bytes=size_bytes)
            b = await mesh.add("b", four_layers, 1.0, kv_cache_bytes=size_bytes)
            await mesh.settle()
            monkeypatch.setattr(b.worker.routes, "_overflow", lambda *_: [("b", "b", "a", "a")])
            here, there = (node.worker.engine.backend for node in (a, b))
            with trio.fail_after(200):
                await until(lambda: here.tokens_max == there.tokens_max > len(LONG) > here.blocks.tokens_max())
            assert (await ask(a, LONG)).tokens == await expected(four_layers, LONG)

    trio.run(main)


@pytest.mark.slow
def test_requests_take_turns_in_a_peers_smaller_cache(tmp_path, four_layers, monkeypatch):
    """The peer evicts no running request. One that its home node preempts may still find its cached prefix gone."""
    sampling = msgspec.structs.replace(SEEDED, max_tokens=40)
    prompts = [LONG[first : first + 300] for first in range(4)]
    evictions = []
    reclaim = RemoteSequences.reclaim

    def recorded(sequences):
        evictions.append(reclaim(sequences))
        return evictions[-1]

    monkeypatch.setattr(RemoteSequences, "reclaim", recorded)

    async def case(mesh, a, b):
        await divide(a, b)
        tokens = {}

        async def one(prompt):
            tokens[prompt] = (await ask(a, prompt, sampling)).tokens

        async with trio.open_nursery() as nursery:
            for prompt in prompts:
                nursery.start_soon(one, prompt)
        assert not any(evictions)
        assert [tokens[prompt] for prompt in prompts] == await written_alone(four_layers, prompts, [sampling])

    run_mesh(tmp_path, four_layers, case, b={"kv_cache_bytes": kv_bytes_for(four_layers, 400)})


def test_a_release_does_not_wait_for_an_event_loop_that_the_next_step_bypasses(tmp_path, four_layers, monkeypatch):
    """If that step came first, a full peer would evict a running request in place of the one that has ended."""
    arrived = threading.Event()
    monkeypatch.setattr(LayerServer, "release", lambda _server, _home, name: name == 7 and arrived.set())

    async def case(mesh, a, b):
        await divide(a, b)
        await ask(a, LONG[:8])
        backend = a.worker.engine.backend
        backend.remote_releases.release(7, backend.routes.usual)
        assert arrived.wait(20)  # Both nodes have this event loop, which is blocked meanwhile.

    run_mesh(tmp_path, four_layers, case)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["gemma4_text", "inkling2_loop_text"])
def test_a_standby_copy_with_only_the_last_window_continues_with_the_same_tokens(tmp_path, family):
    model = long_model(family, tmp_path / "model", torch.bfloat16)
    prompt = (*LONG, *LONG[:500])

    async def case(mesh, a, b):
        native = a.worker.model.native
        begin = max(layer for layer in range(len(native.layers) - 1) if layer not in native.tied)
        run_pipelines(a, at(b, begin, len(native.layers)))

        async def crash():
            await until(lambda: is_protected(a, 1536))
            whole_bytes = native.block_layout.size_bytes(-1 << begin) * 1536 // 32
            assert a.worker.kv.status().received_bytes < whole_bytes + 4 * native.state_bytes
            await mesh.remove(b)

        answer = await ask(a, prompt, ENDLESS, crash)
        assert answer.tokens == await expected(model, prompt, ENDLESS)
        assert answer.stats.retries and answer.stats.recomputed_tokens < 512

    run_mesh(tmp_path, model, case, drafts=parse_draft_mode("lookup"))
