"""What the API of a real node reports to clients that may move to another node, and ``tool_choice`` on its engine."""

import shutil
import string
from functools import partial

import pytest
import trio

import meshmoe
from meshmoe.api.http.server import serve_api
from meshmoe.status.fallbacks import PATH
from tests.api.chatting import chat_tokenizer
from tests.node.local.support import client_of, in_trio
from tests.node.support import open_test_mesh

pytestmark = pytest.mark.slow

KEY = "0123456789abcdef"


async def wait_for(client, path, text):
    with trio.fail_after(120):
        while text not in (response := await client.get(path)).text:
            await trio.sleep(0.1)
    return response


@in_trio
async def test_health_fails_while_experts_are_lost(tiny, tmp_path):
    async with open_test_mesh(tmp_path) as mesh:
        a = await mesh.add("a", tiny(), 1.0)
        b = await mesh.add("b", None, 0.3)
        client = await client_of(b, mesh)
        await mesh.settle()
        assert (await client.get("/health")).status_code == 200
        await mesh.remove(a)
        assert (await wait_for(client, "/health", "no running node has")).status_code == 503
        await mesh.add("a", tiny(), 1.0)
        await wait_for(client, "/health", '"ok"')


@in_trio
async def test_a_client_continues_at_the_signed_url_of_a_peer(tiny, tmp_path, monkeypatch):
    monkeypatch.setattr("meshmoe.status.fallbacks._is_own_socket", lambda _: False)  # as if on two machines
    home = trio.CancelScope()

    async def serve_home(node, task_status):
        with home:
            await serve_api(node, node.settings.socket_path, api_key=KEY, task_status=task_status)

    async with open_test_mesh(tmp_path) as mesh, trio.open_nursery() as nursery:
        a = await mesh.add("a", tiny(), 1.0)
        b = await mesh.add("b", None, 1.0)
        await nursery.start(serve_home, a)
        await nursery.start(partial(serve_api, b, b.settings.socket_path, http=("127.0.0.1", 0), api_key=KEY))
        await mesh.settle()
        async with meshmoe.connect_async(a.settings.socket_path) as client:
            await wait_for(client._directory.home.http, PATH, KEY)
            first = await client.complete("The", max_tokens=4, seed=1)
            home.cancel()
            while a.settings.socket_path.exists():
                await trio.sleep(0.05)
            second = await client.complete("The", max_tokens=4, seed=1)
        assert first.token_ids == second.token_ids
        nursery.cancel_scope.cancel()


@in_trio
async def test_a_model_that_insists_on_a_call_makes_none_if_tools_are_forbidden(tiny, tmp_path):
    model = shutil.copytree(tiny(), tmp_path / "model")
    tokenizer = chat_tokenizer()
    tokenizer.save_pretrained(model)
    mark = tokenizer.convert_tokens_to_ids("<tool_call>")
    body = {
        "messages": [{"role": "user", "content": "Hi"}],
        "tools": [{"type": "function", "function": {"name": "read"}}],
        "max_tokens": 8,
        "temperature": 0,
        "meshmoe": {"token_ids": True},
    }
    async with open_test_mesh(tmp_path) as mesh:
        client = await client_of(await mesh.add("a", model, 1.0), mesh)
        await mesh.settle()

        async def ask(choice, biases):
            response = await client.post(
                "/v1/chat/completions", json=body | {"tool_choice": choice, "logit_bias": biases}
            )
            (answer,) = response.json()["choices"]
            return answer["meshmoe"]["token_ids"], answer["finish_reason"]

        assert mark in (await ask("auto", {mark: 100}))[0]
        # Random weights also write bytes that are no UTF-8, which a grammar of text rules out.
        letters = dict.fromkeys(tokenizer.convert_tokens_to_ids(list(string.ascii_lowercase)), 50)
        assert await ask("none", letters | {mark: 100}) == await ask("auto", letters | {mark: -100})
        assert (await ask("none", {mark: 100, tokenizer.eos_token_id: 50}))[1] == "stop"
