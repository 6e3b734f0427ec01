"""Stored responses and revoked keys, for a model that the asked node runs, and for one that only its peer has."""

import json
from contextlib import asynccontextmanager

import pytest
import trio

from meshmoe.node.serving.requests import Serving
from tests.api.support import api_of, bearer
from tests.node.local.serving_support import until
from tests.node.local.support import client_of, in_trio, install
from tests.node.support import open_test_mesh

pytestmark = pytest.mark.slow

CHAT = {"messages": [{"role": "user", "content": "Hi"}], "max_tokens": 50}


@asynccontextmanager
async def open_home(tiny, directory):
    """Yield the mesh, the node ``desk``, and a client of that node. Only ``attic`` has the model ``small``."""
    install(tiny(seed=1), directory / "models", "Org/Small")
    async with open_test_mesh(directory) as mesh:
        desk = await mesh.add("desk", tiny(), 1.0)
        await add_holder(mesh, "attic", tiny)
        async with api_of(desk) as (_, client):
            yield mesh, desk, client


async def add_holder(mesh, name, tiny):
    await client_of(await mesh.add(name, tiny(), 1.0, models_dir=mesh.directory / "models"), mesh)
    await mesh.settle()
    await until(lambda: name in [model.node for model in mesh.nodes[0].models.status()])


async def new_key(node, name):
    return bearer((await node.keeper().new_key(name, is_admin=False)).key)


def events_of(text):
    return [json.loads(line.removeprefix("data: ")) for line in text.splitlines() if line.endswith("}")]


def texts_of(response):
    return [item["content"] for item in response["output"]]


@in_trio
async def test_a_forwarded_response_is_stored_at_the_node_that_was_asked(tiny, tmp_path):
    async with open_home(tiny, tmp_path) as (mesh, desk, client):
        stranger = await new_key(desk, "bob")
        client.headers.update(await new_key(desk, "anna"))

        async def ask(node="attic", **fields):
            body = {"model": "small", "input": "Hi", "max_output_tokens": 16, "temperature": 0, "ignore_eos": True}
            answer = await client.post("/v1/responses", json=body | fields)
            assert (answer.status_code, answer.headers.get("x-meshmoe-node")) == (200, node), answer.text
            return events_of(answer.text)[-1]["response"] if fields.get("stream") else answer.json()

        for stream in (False, True):
            first = await ask(stream=stream)
            path = f"/v1/responses/{first['id']}"
            assert (await client.get(path)).json() == first
            assert (await client.get(path, headers=stranger)).status_code == 404
            assert [item["role"] for item in (await client.get(f"{path}/input_items")).json()["data"]] == ["user"]

            user = {"role": "user", "content": "Hi"}
            resent = await ask(input=[user, *first["output"], user], store=False)
            assert (await client.get(f"/v1/responses/{resent['id']}")).status_code == 404
            second = await ask(stream=stream, previous_response_id=first["id"])
            assert second["previous_response_id"] == first["id"]
            referring = await ask(input=[user, {"type": "item_reference", "id": first["output"][0]["id"]}, user])
            for response in (second, referring):
                assert texts_of(response) == texts_of(resent)
                assert response["usage"]["input_tokens"] == resent["usage"]["input_tokens"]
            follow_up = {"model": "small", "input": "Hi", "previous_response_id": first["id"]}
            counted = await client.post("/v1/responses/input_tokens", json=follow_up)
            assert counted.json()["input_tokens"] == resent["usage"]["input_tokens"]

            assert (await client.post("/v1/responses", json=follow_up, headers=stranger)).status_code == 400
            assert (await client.delete(path)).json()["deleted"]
            assert (await client.get(path)).status_code == 404
            refused = await client.post("/v1/responses", json=follow_up)
            assert refused.json()["error"]["code"] == "previous_response_not_found"

        await ask(None, model="default", previous_response_id=second["id"])
        await add_holder(mesh, "cellar", tiny)
        await mesh.remove(mesh.nodes[1])
        third = await ask("cellar", previous_response_id=second["id"])
        items = (await client.get(f"/v1/responses/{third['id']}/input_items")).json()["data"]
        assert len(items) == 3 + len(first["output"]) + len(second["output"])


@in_trio
async def test_a_revoked_key_gets_an_error_in_the_format_of_its_api(tiny, tmp_path, monkeypatch):
    monkeypatch.setattr("meshmoe.api.http.middleware._REVOKED_GRACE_S", 3600.0)
    generate = Serving.generate
    held = []

    async def first_only(events):
        yield await anext(events)
        held.append(events)
        try:
            await trio.sleep_forever()
        finally:
            held.remove(events)

    @asynccontextmanager
    async def generate_for_ever(serving, request):
        async with generate(serving, request) as events:
            yield first_only(events)

    bodies = {
        "/v1/completions": {"prompt": "Hi"},
        "/v1/chat/completions": CHAT,
        "/v1/messages": CHAT,
        "/v1/responses": {"input": "Hi"},
        "/api/chat": {"messages": CHAT["messages"]},
    }
    cases = [(path, model, stream) for path in bodies for model in ("default", "small") for stream in (True, False)]
    begun = []
    answers = {}
    async with open_home(tiny, tmp_path) as (mesh, desk, client):
        monkeypatch.setattr(Serving, "generate", generate_for_ever)
        key = await new_key(desk, "anna")

        async def ask(path, model, stream):
            body = bodies[path] | {"model": model, "stream": stream}
            async with client.stream("POST", path, json=body, headers=key) as answer:
                begun.append(path)
                answers[path, model, stream] = answer.status_code, events_of((await answer.aread()).decode())[-1]

        async with trio.open_nursery() as nursery:
            for case in cases:
                nursery.start_soon(ask, *case)
            await until(lambda: len(held) == len(cases) and len(begun) == len(cases) // 2)
            await mesh.nodes[1].keeper().revoke_key("anna")
        await until(lambda: not held)

    for (path, _, stream), (status, last) in answers.items():
        assert status == (200 if stream else 401)
        assert "has been revoked" in (last["error"] if path == "/api/chat" else last["error"]["message"])
        if path == "/v1/messages":
            assert (last["type"], last["error"]["type"]) == ("error", "authentication_error")
        elif path != "/api/chat":
            assert last["error"]["code"] == "invalid_api_key"
